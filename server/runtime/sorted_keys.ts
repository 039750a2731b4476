/**
 * Reads the keys of a large collection in order, one page at a time. Sorting them all would stall the daemon,
 * and a scan for each page would take quadratic time. So this is a quicksort that runs on demand: a page only
 * partitions the range that it reads. Nothing is kept up to date unless somebody has been reading.
 *
 * Source: S. Idreos, M. Kersten, S. Manegold, "Database Cracking", CIDR 2007.
 *
 * @module
 */

/** A range with more matching keys is partitioned instead of sorted. */
const SORTED_MAX = 512;
const PIVOT_SAMPLES = 32;

/** The unsorted keys from `start` up to the start of the next range. Some may be deleted or repeated. */
interface Range {
  readonly start: string;
  readonly keys: string[];
}

export interface KeyQuery {
  /** Only greater keys are returned. */
  readonly after: string;
  readonly prefix?: string;
  /** Must reject the keys that were deleted from the collection. */
  readonly accepts: (key: string) => boolean;
}

export class SortedKeys {
  readonly #currentKeys: () => string[];
  #ranges: Range[] | undefined;
  /** How many more changes it takes until reading the collection again is cheaper than following it. */
  #changesLeft = 0;

  /** `currentKeys` returns a new array with all keys of the collection. */
  constructor(currentKeys: () => string[]) {
    this.#currentKeys = currentKeys;
  }

  /** Must be called for every key that is added to the collection. */
  added(key: string): void {
    if (!this.#ranges) return;
    this.#ranges[indexOfRange(this.#ranges, key)]!.keys.push(key);
    this.deleted();
  }

  /** Counts a deletion, so that the keys of a collection that has shrunk are freed. */
  deleted(): void {
    if (this.#ranges && --this.#changesLeft <= 0) this.#ranges = undefined;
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
    const keys = this.#currentKeys();
    this.#changesLeft = keys.length / 2;
    return [{ start: "", keys }];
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
