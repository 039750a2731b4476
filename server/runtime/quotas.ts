/**
 * Dynamic per-account quotas on a limited resource. An account is refused once it has more than three times
 * the units that are still free. One account can therefore use three quarters of the limit, and two can use
 * three sevenths each, which leaves room for newcomers.
 *
 * Source: Choudhury and Hahne, Dynamic queue length thresholds for shared-memory packet switches (1998).
 *
 * @module
 */

/** The maximum ratio of one account's units to the free units. */
const QUOTA_RATIO = 3;

/** Whether an account that has `own` units may take another when `free` units remain. */
export function isWithinQuota(own: number, free: number): boolean {
  return own <= QUOTA_RATIO * free;
}

/**
 * Counts the units of each account.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const shares = new Shares("streamsMax", 8);
 * while (!shares.refusal("eve")) shares.add("eve", 1);
 * equal(shares.refusal("eve"), "eve has reached its quota (7 of 8, limit: streamsMax)");
 * equal(shares.refusal("ana"), undefined);
 * ```
 */
export class Quotas {
  /** The limit's name in error messages. Use its flag, if it has one. */
  readonly limit: string;
  readonly #capacity: number;
  readonly #counts = new Map<string, number>();
  /** Each account's units beyond its quota. See {@link forceAdd}. */
  readonly #overage = new Map<string, number>();
  /** The units in use, excluding overage. */
  #total = 0;

  constructor(limit: string, capacity: number) {
    this.limit = limit;
    this.#capacity = capacity;
  }

  /** Whether no unit is free. */
  get isFull(): boolean {
    return this.#total >= this.#capacity;
  }

  /** Returns a clause for an error message if the account may not take `requested` more units. */
  refusal(account: string, requested = 1): string | undefined {
    const own = this.#counts.get(account) ?? 0;
    const free = this.#capacity - this.#total - requested + 1;
    if (free < 1) {
      return `the server is at capacity (${this.#total} of ${this.#capacity}, limit: ${this.limit})`;
    }
    if (isWithinQuota(own + requested - 1, free)) return undefined;
    return `${account} has reached its quota (${own} of ${this.#capacity}, limit: ${this.limit})`;
  }

  /** Adjusts an account's usage. A negative change reduces its overage first. */
  add(account: string, change: number): void {
    const count = (this.#counts.get(account) ?? 0) + change;
    const overage = change < 0 ? Math.min(-change, this.#overage.get(account) ?? 0) : 0;
    if (overage > 0) this.#overage.set(account, this.#overage.get(account)! - overage);
    this.#total += change + overage;
    if (count > 0) return void this.#counts.set(account, count);
    this.#counts.delete(account);
    this.#overage.delete(account);
  }

  /**
   * Adds units that were promised earlier and can no longer be refused. If they exceed the quota, they are
   * overage: they count against this account but not the total, so they cannot starve other accounts.
   */
  forceAdd(account: string, count = 1): void {
    const isOverage = this.refusal(account, count) !== undefined;
    this.add(account, count);
    if (!isOverage) return;
    this.#total -= count;
    this.#overage.set(account, (this.#overage.get(account) ?? 0) + count);
  }
}
