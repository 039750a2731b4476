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

/**
 * Counts the units of each account.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const quotas = new Quotas("streamsMax", 8);
 * while (!quotas.refusal("eve")) quotas.add("eve", 1);
 * equal(quotas.refusal("eve"), "eve has reached its quota (7 of 8, limit: streamsMax)");
 * equal(quotas.refusal("ana"), undefined);
 * ```
 */
export class Quotas {
  /** The limit's name in error messages. Use its flag, if it has one. */
  readonly limit: string;
  readonly #capacity: number;
  /** Each account's units, and how many of them are beyond its quota. See {@link forceAdd}. */
  readonly #usage = new Map<string, { count: number; overage: number }>();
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
    if (this.#capacity === Infinity) return undefined;
    const own = this.#usage.get(account)?.count ?? 0;
    const free = this.#capacity - this.#total - requested + 1;
    if (free < 1) {
      return `the server is at capacity (${this.#total} of ${this.#capacity}, limit: ${this.limit})`;
    }
    if (own + requested - 1 <= QUOTA_RATIO * free) return undefined;
    return `${account} has reached its quota (${own} of ${this.#capacity}, limit: ${this.limit})`;
  }

  /** Adjusts an account's usage. A negative change reduces its overage first. */
  add(account: string, change: number): void {
    if (this.#capacity === Infinity) return;
    let usage = this.#usage.get(account);
    if (!usage) this.#usage.set(account, usage = { count: 0, overage: 0 });
    const overage = change < 0 ? Math.min(-change, usage.overage) : 0;
    usage.count += change;
    usage.overage -= overage;
    this.#total += change + overage;
    if (usage.count <= 0) this.#usage.delete(account);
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
    this.#usage.get(account)!.overage += count;
  }
}
