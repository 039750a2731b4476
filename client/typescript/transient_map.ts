/**
 * A map for entries that come and go quickly, such as pending requests.
 *
 * When V8 rehashes a `Map`, the old table keeps its entries and points to the new one. Once a table has
 * reached the old generation, it keeps every later table, and their deleted entries, alive until a major
 * collection. That took a third of the client's CPU time. Starting a new `Map` whenever this one is empty
 * ends the chain.
 *
 * @module
 */

/** Unlike in a `Map`, an iterator does not visit the entries that are added after the map has been empty. */
export class TransientMap<K, V> {
  #entries = new Map<K, V>();

  get size(): number {
    return this.#entries.size;
  }

  has(key: K): boolean {
    return this.#entries.has(key);
  }

  get(key: K): V | undefined {
    return this.#entries.get(key);
  }

  set(key: K, value: V): void {
    this.#entries.set(key, value);
  }

  delete(key: K): void {
    const wasPresent = this.#entries.delete(key);
    if (wasPresent && this.#entries.size === 0) this.#entries = new Map();
  }

  clear(): void {
    this.#entries.clear();
  }

  keys(): IterableIterator<K> {
    return this.#entries.keys();
  }

  values(): IterableIterator<V> {
    return this.#entries.values();
  }

  [Symbol.iterator](): IterableIterator<[K, V]> {
    return this.#entries[Symbol.iterator]();
  }
}
