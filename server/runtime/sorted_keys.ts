/**
 * Reads the keys of a large collection in order, one page at a time. Sorting them all would stall the daemon,
 * and a scan for each page would take quadratic time. So this is a quicksort that runs on demand: a page only
 * partitions the range that it reads. A small collection costs nothing unless somebody has been reading. A
 * large one is partitioned as it grows, because even one pass over its keys would be a stall.
 *
 * Source: S. Idreos, M. Kersten, S. Manegold, "Database Cracking", CIDR 2007.
 *
 * @module
 */

/** A range with more matching keys is partitioned instead of sorted. */
const SORTED_MAX = 512;
const PIVOT_SAMPLES = 32;
/** No range grows beyond this, so it bounds the work of one step. */
const RANGE_MAX = 16_384;
/** How many keys are checked for deleted ones, for each deletion. */
const SWEPT_PER_DELETION = 4;

/** The unsorted keys from `start` up to the start of the next range. Some may be deleted or repeated. */
interface Range {
  readonly start: string;
  keys: string[];
}

export interface Collection {
  count(): number;
  has(key: string): boolean;
  /** May repeat a key. */
  keys(): Iterable<string>;
}

export interface KeyQuery {
  /** Only greater keys are returned. */
  readonly after: string;
  readonly prefix?: string;
  /** Must reject the keys that were deleted from the collection. */
  readonly accepts: (key: string) => boolean;
}

export class SortedKeys {
  readonly #collection: Collection;
  #ranges: Range[] | undefined;
  /** The range from which deleted keys are removed next, once the deletions have paid for it. */
  #sweptIndex = 0;
  #sweepCredit = 0;
  /** Until a key is deleted, as during a restore, no key needs to be looked up. */
  #hasDeleted = false;

  static of(keyed: ReadonlySet<string> | ReadonlyMap<string, unknown>): SortedKeys {
    return new SortedKeys({
      count: () => keyed.size,
      has: (key) => keyed.has(key),
      keys: () => keyed.keys(),
    });
  }

  constructor(collection: Collection) {
    this.#collection = collection;
  }

  /** Must be called after every key that is added to the collection. */
  added(key: string): void {
    if (!this.#ranges && this.#collection.count() < RANGE_MAX) return;
    const ranges = this.#ranges ??= this.#load();
    const index = indexOfRange(ranges, key);
    const range = ranges[index]!;
    if (range.keys.push(key) > RANGE_MAX) {
      if (this.#hasDeleted) this.#removeDeleted(range);
      if (range.keys.length > RANGE_MAX / 2) ranges.splice(index, 1, ...partition(range, range.keys));
    }
  }

  /** Must be called after every deletion, so that deleted keys are freed. */
  deleted(): void {
    if (!this.#ranges) return;
    this.#hasDeleted = true;
    this.#sweep(this.#ranges);
  }

  /** Returns the first `count` distinct keys that match, ordered by code unit. */
  first(count: number, { after, prefix = "", accepts }: KeyQuery): string[] {
    const ranges = this.#ranges ??= this.#load();
    const isMatch = (key: string) => key > after && key.startsWith(prefix) && accepts(key);
    const found: string[] = [];
    let index = indexOfRange(ranges, after > prefix ? after : prefix);
    while (index < ranges.length && found.length < count) {
      const range = ranges[index]!;
      if (range.start > prefix && !range.start.startsWith(prefix)) break;
      const matches = someMatches(range.keys, isMatch);
      if (matches.length > SORTED_MAX) {
        ranges.splice(index, 1, ...partition(range, matches));
        continue;
      }
      found.push(...matches.sort());
      index++;
    }
    return found.slice(0, count);
  }

  #load(): Range[] {
    return [{ start: "", keys: [...this.#collection.keys()] }];
  }

  #removeDeleted(range: Range): void {
    range.keys = [...new Set(range.keys.filter((key) => this.#collection.has(key)))];
  }

  /** Visits the ranges in turn. After a whole round, a small collection is no longer followed. */
  #sweep(ranges: Range[]): void {
    const range = ranges[this.#sweptIndex]!;
    this.#sweepCredit += SWEPT_PER_DELETION;
    if (this.#sweepCredit < range.keys.length) return;
    this.#sweepCredit = 0;
    this.#removeDeleted(range);
    if (range.keys.length === 0 && this.#sweptIndex > 0) ranges.splice(this.#sweptIndex, 1);
    else this.#sweptIndex++;
    if (this.#sweptIndex < ranges.length) return;
    this.#sweptIndex = 0;
    if (this.#collection.count() < RANGE_MAX / 2) this.#ranges = undefined;
  }
}

/** Returns the distinct keys that match, but stops once there are too many to sort. */
function someMatches(keys: readonly string[], isMatch: (key: string) => boolean): string[] {
  const matches = new Set<string>();
  for (const key of keys) {
    if (isMatch(key) && matches.add(key).size > SORTED_MAX) break;
  }
  return [...matches];
}

/** Splits a range near its median. Two of the `distinct` keys are sampled, so that neither half is empty. */
function partition({ start, keys }: Range, distinct: readonly string[]): [Range, Range] {
  const samples = new Set(distinct.slice(0, 2));
  for (let index = 0; index < PIVOT_SAMPLES; index++) {
    samples.add(keys[Math.floor(index * keys.length / PIVOT_SAMPLES)]!);
  }
  const pivot = [...samples].sort()[samples.size >> 1]!;
  const lower: Range = { start, keys: [] };
  const upper: Range = { start: pivot, keys: [] };
  for (const key of keys) (key < pivot ? lower : upper).keys.push(key);
  return [lower, upper];
}

function indexOfRange(ranges: readonly Range[], key: string): number {
  let [low, high] = [0, ranges.length - 1];
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (ranges[middle]!.start <= key) low = middle;
    else high = middle - 1;
  }
  return low;
}
