/**
 * A runtime workaround for long-lived maps of short-lived entries.
 *
 * - When V8 rehashes a `Map`, the old table keeps its entries and points to the new table, for the benefit
 *   of iterators. Once one table has reached the old generation, that chain keeps every later table and its
 *   entries alive until the next full collection. Replacing the `Map` from time to time breaks the chain.
 * - A deleted entry stays in its bucket until the next rehash, which is rare in a large `Map`. A key that
 *   comes and goes would make its bucket thousands of entries long, so new keys go into a small `Map`.
 *
 * Source: `OrderedHashTable::Rehash` in V8's `src/objects/ordered-hash-table.cc`.
 *
 * @module
 */

/** The recent entries are copied after this many insertions each, which keeps the amortized cost small. */
const INSERTIONS_PER_ENTRY = 8;
const INSERTIONS_MIN = 32;
const RECENT_MAX = 4_096;

/** Behaves like a `Map`, and stays fast when entries are added and deleted at a high rate. */
export class ChurnMap<K, V extends NonNullable<unknown>> implements Iterable<[K, V]> {
  #recent = new Map<K, V>();
  /** Takes over the recent entries whenever there are too many. */
  #older: Map<K, V> | undefined;
  #insertions = 0;
  /** Entries must not move while an iterator is open. */
  #iterators = 0;

  get size(): number {
    return this.#recent.size + (this.#older?.size ?? 0);
  }

  has(key: K): boolean {
    return this.get(key) !== undefined;
  }

  get(key: K): V | undefined {
    return this.#recent.get(key) ?? this.#older?.get(key);
  }

  set(key: K, value: V): void {
    (this.#older?.has(key) ? this.#older : this.#recent).set(key, value);
    if (this.#iterators > 0) return;
    const { size } = this.#recent;
    if (size > RECENT_MAX) {
      const older = this.#older ??= new Map();
      this.#recent.forEach((value, key) => older.set(key, value));
      this.#recent = new Map();
    } else if (++this.#insertions > INSERTIONS_MIN + INSERTIONS_PER_ENTRY * size) {
      this.#recent = new Map(this.#recent);
      this.#insertions = 0;
    }
  }

  delete(key: K): boolean {
    return this.#recent.delete(key) || (this.#older?.delete(key) ?? false);
  }

  /** Several times faster than an iterator. `visit` must not change the map. */
  forEach(visit: (value: V) => void): void {
    this.#older?.forEach((value) => visit(value));
    this.#recent.forEach((value) => visit(value));
  }

  keys(): Generator<K, undefined> {
    return this.#iterate((map) => map.keys());
  }

  values(): Generator<V, undefined> {
    return this.#iterate((map) => map.values());
  }

  [Symbol.iterator](): Generator<[K, V], undefined> {
    return this.#iterate((map) => map);
  }

  *#iterate<T>(select: (map: Map<K, V>) => Iterable<T>): Generator<T, undefined> {
    this.#iterators++;
    try {
      if (this.#older) yield* select(this.#older);
      yield* select(this.#recent);
    } finally {
      this.#iterators--;
    }
  }
}
