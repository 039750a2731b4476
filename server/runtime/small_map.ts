/**
 * A map for owners that number in the hundreds of thousands, and usually have one entry. An empty `Map`
 * takes about 200 bytes in V8, which is five times as much as this object.
 *
 * @module
 */
import { ChurnMap } from "./churn_map.ts";

/** Keeps its first entry inline, and becomes a {@link ChurnMap} for good when it gets a second one. */
export class SmallMap<K, V extends NonNullable<unknown>> implements Iterable<[K, V]> {
  #key: K | undefined;
  #value: V | undefined;
  #all: ChurnMap<K, V> | undefined;

  get size(): number {
    return this.#all?.size ?? (this.#value === undefined ? 0 : 1);
  }

  has(key: K): boolean {
    return this.get(key) !== undefined;
  }

  get(key: K): V | undefined {
    if (this.#all) return this.#all.get(key);
    return key === this.#key ? this.#value : undefined;
  }

  set(key: K, value: V): void {
    if (!this.#all && this.#value !== undefined && key !== this.#key) {
      this.#all = new ChurnMap();
      this.#all.set(this.#key!, this.#value);
      this.#key = this.#value = undefined;
    }
    if (this.#all) return this.#all.set(key, value);
    this.#key = key;
    this.#value = value;
  }

  delete(key: K): void {
    if (this.#all) this.#all.delete(key);
    else if (key === this.#key) this.#key = this.#value = undefined;
  }

  values(): Iterable<V> {
    return this.#all?.values() ?? (this.#value === undefined ? [] : [this.#value]);
  }

  *[Symbol.iterator](): Generator<[K, V], undefined> {
    if (this.#all) yield* this.#all;
    else if (this.#value !== undefined) yield [this.#key!, this.#value];
  }
}
