/**
 * The slots of one semaphore that are in use. No operation on the path of a request visits every slot.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";

const WORD_BITS = 32;
const FULL_WORD = -1;

/** Maps slot numbers to their holders, of type `E`. */
export class HeldSlots<E> implements Iterable<E> {
  /** The number of slots in use. */
  count = 0;
  readonly #holders: (E | undefined)[] = [];
  /** One bit for each slot in use. */
  readonly #words: number[] = [];
  /** The end of the minimum hold of each slot that has one, by slot and in ascending order. */
  readonly #endsBySlot = new Map<number, number>();
  readonly #ends: number[] = [];

  /** The number of slots whose lock has a minimum hold, which may have passed. */
  get minimumHoldCount(): number {
    return this.#ends.length;
  }

  /** Takes a free slot. `minimumHoldEndMs` is -Infinity for a lock without a minimum hold. */
  add(slot: number, holder: E, minimumHoldEndMs: number): void {
    assert(this.#holders[slot] === undefined, "a slot has one holder");
    const index = Math.floor(slot / WORD_BITS);
    // A restore takes slots in any order, and V8 would turn an array with large gaps into a hash table.
    while (this.#holders.length < slot) this.#holders.push(undefined);
    while (this.#words.length <= index) this.#words.push(0);
    this.#holders[slot] = holder;
    this.#words[index]! |= 1 << (slot % WORD_BITS);
    this.count++;
    if (minimumHoldEndMs === -Infinity) return;
    this.#endsBySlot.set(slot, minimumHoldEndMs);
    this.#ends.splice(this.#countEndedBy(minimumHoldEndMs), 0, minimumHoldEndMs);
  }

  /** Frees a slot that is in use. */
  remove(slot: number): void {
    assert(this.#holders[slot] !== undefined, "only a held slot is freed");
    this.#holders[slot] = undefined;
    this.#words[Math.floor(slot / WORD_BITS)]! &= ~(1 << (slot % WORD_BITS));
    this.count--;
    const endMs = this.#endsBySlot.get(slot);
    if (endMs === undefined) return;
    this.#endsBySlot.delete(slot);
    this.#ends.splice(this.#countEndedBy(endMs) - 1, 1);
  }

  /** Returns the lowest `count` slots that are free. */
  lowestFree(count: number): number[] {
    const free: number[] = [];
    for (let index = 0; free.length < count; index++) {
      const word = this.#words[index] ?? 0;
      if (word === FULL_WORD) continue;
      for (let bit = 0; bit < WORD_BITS && free.length < count; bit++) {
        if ((word & (1 << bit)) === 0) free.push(index * WORD_BITS + bit);
      }
    }
    return free;
  }

  /** Returns when `count` more minimum holds will have ended, or all of them. Undefined if none remains. */
  minimumHoldsEndMs(count: number, now: number): number | undefined {
    const endedCount = this.#countEndedBy(now);
    if (endedCount === this.#ends.length) return undefined;
    return this.#ends[Math.min(endedCount + count, this.#ends.length) - 1];
  }

  /** Yields the holders in the order of their slots. */
  *[Symbol.iterator](): Generator<E> {
    for (let slot = 0, left = this.count; left > 0; slot++) {
      const holder = this.#holders[slot];
      if (holder === undefined) continue;
      left--;
      yield holder;
    }
  }

  #countEndedBy(ms: number): number {
    let [low, high] = [0, this.#ends.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.#ends[middle]! <= ms) low = middle + 1;
      else high = middle;
    }
    return low;
  }
}
