/**
 * Divides a limited resource fairly between clients: a client that has three times as many units as are free
 * gets no more. So one client alone can have three quarters, two can have three sevenths each, and there is
 * always room for another one. Pure.
 *
 * Source: Choudhury and Hahne, Dynamic queue length thresholds for shared-memory packet switches (1998).
 *
 * @module
 */

/** The largest ratio between the units of one client and the free units. */
const SHARE = 3;

/** Whether a client that has `own` units gets one more, of `free` ones. */
export function isWithinShare(own: number, free: number): boolean {
  return own <= SHARE * free;
}

/**
 * Counts the units of each account.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const shares = new Shares("streamsMax", 8);
 * while (!shares.refusal("eve")) shares.add("eve", 1);
 * equal(shares.refusal("eve"), "eve has 7 of 8, which is its share of streamsMax");
 * equal(shares.refusal("ana"), undefined);
 * ```
 */
export class Shares {
  /** The name of the limit. */
  readonly limit: string;
  readonly #most: number;
  readonly #counts = new Map<string, number>();
  /** How many of these units take no room from others, see {@link addPromised}. */
  readonly #extras = new Map<string, number>();
  /** The number of units, without the extra ones. */
  #total = 0;

  constructor(limit: string, most: number) {
    this.limit = limit;
    this.#most = most;
  }

  /** Whether no unit is free. */
  get isFull(): boolean {
    return this.#total >= this.#most;
  }

  /**
   * Returns why an account gets no more units, as the end of a sentence; undefined when it gets `wanted`
   * more.
   */
  refusal(account: string, wanted = 1): string | undefined {
    const own = this.#counts.get(account) ?? 0;
    const free = this.#most - this.#total - wanted + 1;
    if (free < 1) return `${this.#total} of ${this.#most} are taken, which is ${this.limit}`;
    if (isWithinShare(own + wanted - 1, free)) return undefined;
    return `${account} has ${own} of ${this.#most}, which is its share of ${this.limit}`;
  }

  /** Records that an account has that many units more, or less. */
  add(account: string, change: number): void {
    const count = (this.#counts.get(account) ?? 0) + change;
    const extras = change < 0 ? Math.min(-change, this.#extras.get(account) ?? 0) : 0;
    if (extras > 0) this.#extras.set(account, this.#extras.get(account)! - extras);
    this.#total += change + extras;
    if (count > 0) return void this.#counts.set(account, count);
    this.#counts.delete(account);
    this.#extras.delete(account);
  }

  /**
   * Records more units that were promised when the account had fewer. Above its share, they count for the
   * account alone: many promises at once must not use up what others need.
   */
  addPromised(account: string, count = 1): void {
    const areExtra = this.refusal(account, count) !== undefined;
    this.add(account, count);
    if (!areExtra) return;
    this.#total -= count;
    this.#extras.set(account, (this.#extras.get(account) ?? 0) + count);
  }
}
