/**
 * Substitutes for built-ins that Node 20 lacks. The modules that `server/testing/` imports run inside the
 * user's process, where we must not install polyfills.
 *
 * @module
 */

/** A promise and the functions that settle it. */
export interface Deferred<T = void> {
  readonly promise: Promise<T>;
  readonly resolve: (value: T) => void;
  readonly reject: (reason: unknown) => void;
}

/** Like `Promise.withResolvers`. */
export function deferred<T = void>(): Deferred<T> {
  let resolve!: Deferred<T>["resolve"];
  let reject!: Deferred<T>["reject"];
  const promise = new Promise<T>((onValue, onError) => {
    resolve = onValue;
    reject = onError;
  });
  return { promise, resolve, reject };
}

/** Like `Map.prototype.getOrInsertComputed`. */
export function getOrCreate<K, V extends object>(
  map: { get(key: K): V | undefined; set(key: K, value: V): unknown },
  key: K,
  create: () => NoInfer<V>,
): V {
  let value = map.get(key);
  if (value === undefined) map.set(key, value = create());
  return value;
}

/** Like `Iterator.prototype.take`, but returns an array. */
export function take<T>(items: Iterable<T>, count: number): T[] {
  const taken: T[] = [];
  if (count === 0) return taken;
  for (const item of items) {
    taken.push(item);
    if (taken.length >= count) break;
  }
  return taken;
}

/** Like `Iterator.prototype.drop`. */
export function* drop<T>(items: Iterable<T>, count: number): Generator<T> {
  for (const item of items) {
    if (count > 0) count--;
    else yield item;
  }
}

/** Like `Iterator.prototype.find`. */
export function find<T>(items: Iterable<T>, matches: (item: T) => boolean): T | undefined {
  for (const item of items) if (matches(item)) return item;
  return undefined;
}
