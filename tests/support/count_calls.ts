/**
 * Measures work by counting calls.
 *
 * @module
 */

/** Counts calls to a method during `work`, as a deterministic measure of cost. */
export async function countCalls<T>(
  prototype: T,
  name: keyof T,
  work: () => Promise<unknown>,
): Promise<number> {
  const method = prototype[name] as (...values: unknown[]) => unknown;
  let count = 0;
  prototype[name] = function (this: T, ...values: unknown[]) {
    count++;
    return method.apply(this, values);
  } as T[keyof T];
  try {
    await work();
    return count;
  } finally {
    prototype[name] = method as T[keyof T];
  }
}
