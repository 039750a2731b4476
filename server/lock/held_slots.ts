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
  /** The end of each slot's minimum hold, or -Infinity. */
  readonly #endsBySlot: number[] = [];
  readonly #ends = new SortedTimes();

  /** The number of slots whose lock has a minimum hold, which may have passed. */
  get minimumHoldCount(): number {
    return this.#ends.size;
  }

  /** Takes a free slot. `minimumHoldEndMs` is -Infinity for a lock without a minimum hold. */
  add(slot: number, holder: E, minimumHoldEndMs: number): void {
    assert(this.#holders[slot] === undefined, "a slot has one holder");
    const index = Math.floor(slot / WORD_BITS);
    // A restore takes slots in any order, and V8 would turn an array with large gaps into a hash table.
    while (this.#holders.length < slot) this.#holders.push(undefined);
    while (this.#endsBySlot.length < slot) this.#endsBySlot.push(-Infinity);
    while (this.#words.length <= index) this.#words.push(0);
    this.#holders[slot] = holder;
    this.#words[index]! |= 1 << (slot % WORD_BITS);
    this.count++;
    this.#endsBySlot[slot] = minimumHoldEndMs;
    if (minimumHoldEndMs > -Infinity) this.#ends.add(minimumHoldEndMs);
  }

  /** Frees a slot that is in use. */
  remove(slot: number): void {
    assert(this.#holders[slot] !== undefined, "only a held slot is freed");
    this.#holders[slot] = undefined;
    this.#words[Math.floor(slot / WORD_BITS)]! &= ~(1 << (slot % WORD_BITS));
    this.count--;
    const endMs = this.#endsBySlot[slot]!;
    if (endMs > -Infinity) this.#ends.remove(endMs);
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
    return this.#ends.nthAfter(now, count);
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
}

/** A sorted list of times. Minimum holds mostly end in the order of their grants, which moves no element. */
class SortedTimes {
  #times: number[] = [];
  /** The elements before this index have been removed. */
  #start = 0;

  get size(): number {
    return this.#times.length - this.#start;
  }

  add(ms: number): void {
    this.#times.splice(this.#indexAfter(ms), 0, ms);
  }

  remove(ms: number): void {
    if (this.#times[this.#start] === ms) this.#start++;
    else this.#times.splice(this.#indexAfter(ms) - 1, 1);
    if (this.#start <= this.size) return;
    this.#times = this.#times.slice(this.#start);
    this.#start = 0;
  }

  /** Returns the `n`th time after `ms`, counted from 1, or else the last one after it. */
  nthAfter(ms: number, n: number): number | undefined {
    const { length } = this.#times;
    const first = this.#indexAfter(ms);
    return first === length ? undefined : this.#times[Math.min(first + n, length) - 1];
  }

  #indexAfter(ms: number): number {
    let [low, high] = [this.#start, this.#times.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.#times[middle]! <= ms) low = middle + 1;
      else high = middle;
    }
    return low;
  }
}
