/**
 * A runtime workaround for long-lived maps of short-lived entries.
 *
 * When V8 rehashes a `Map`, the old table keeps its entries and points to the new table, for the benefit of
 * iterators. Once one table has reached the old generation, that chain keeps every later table and its
 * entries alive until the next full collection. Replacing the `Map` from time to time breaks the chain.
 *
 * Source: `OrderedHashTable::Rehash` in V8's `src/objects/ordered-hash-table.cc`.
 *
 * @module
 */

/** The map is copied after this many insertions per entry, so copying has a small amortized cost. */
const INSERTIONS_PER_ENTRY = 8;
const INSERTIONS_MIN = 32;
/** A larger map is rarely rehashed, and would take too long to copy. */
const COPIED_SIZE_MAX = 4_096;

/** Behaves like a `Map`, but lets the young generation's collector free its deleted entries. */
export class ChurnMap<K, V> implements Iterable<[K, V]> {
  #map = new Map<K, V>();
  #insertions = 0;
  /** Open iterators, which would miss the changes to a copy. */
  #iterators = 0;

  get size(): number {
    return this.#map.size;
  }

  has(key: K): boolean {
    return this.#map.has(key);
  }

  get(key: K): V | undefined {
    return this.#map.get(key);
  }

  set(key: K, value: V): void {
    const { size } = this.#map;
    const isDue = size <= COPIED_SIZE_MAX && ++this.#insertions > INSERTIONS_MIN + INSERTIONS_PER_ENTRY * size;
    if (isDue && this.#iterators === 0) {
      this.#map = new Map(this.#map);
      this.#insertions = 0;
    }
    this.#map.set(key, value);
  }

  delete(key: K): boolean {
    return this.#map.delete(key);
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
      for (const item of select(this.#map)) yield item;
    } finally {
      this.#iterators--;
    }
  }
}
