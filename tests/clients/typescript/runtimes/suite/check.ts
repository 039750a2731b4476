/**
 * Assertions that work in every runtime, because browsers have no `node:assert`.
 *
 * @module
 */

/** Timeout for any wait in a test case, in milliseconds. */
export const CASE_TIMEOUT_MS = 30_000;
const POLL_INTERVAL_MS = 5;

/** Fails with `what` unless the value is truthy. */
export function ok(value: unknown, what: string): asserts value {
  if (!value) throw new Error(`Assertion failed: ${what}`);
}

/** Asserts that both values are equal as JSON, which ignores undefined fields. */
export function equal(actual: unknown, expected: unknown, what = "value"): void {
  const [left, right] = [JSON.stringify(actual), JSON.stringify(expected)];
  if (left !== right) throw new Error(`${what} is ${left}, expected ${right}`);
}

/** Asserts that a promise rejects, and returns the reason. */
export async function rejection(promise: Promise<unknown>): Promise<unknown> {
  let value: unknown;
  try {
    value = await within("the promise rejects", promise);
  } catch (reason) {
    return reason;
  }
  throw new Error(`fulfilled with ${value}, expected a rejection`);
}

/** Asserts that a promise rejects with the given error class, and returns the error. */
export async function failure<E extends Error>(
  promise: Promise<unknown>,
  kind: abstract new (...given: never) => E,
): Promise<E> {
  const reason = await rejection(promise);
  if (reason instanceof kind) return reason;
  throw new Error(`rejected with ${reason}, expected a ${kind.name}`, { cause: reason });
}

/** Fails with `what` when a promise is not settled in time. */
export async function within<T>(what: string, promise: Promise<T>): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise<never>((_resolve, reject) => {
    timer = setTimeout(
      () => reject(new Error(`Timed out after ${CASE_TIMEOUT_MS} ms waiting until ${what}`)),
      CASE_TIMEOUT_MS,
    );
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    clearTimeout(timer);
  }
}

/** Polls until the condition holds. */
export async function eventually(what: string, probe: () => boolean | Promise<boolean>): Promise<void> {
  for (const endMs = performance.now() + CASE_TIMEOUT_MS; !(await probe());) {
    if (performance.now() > endMs) {
      throw new Error(`Timed out after ${CASE_TIMEOUT_MS} ms waiting until ${what}`);
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

/** Resolves when a signal is aborted, to its reason. */
export function aborted(signal: AbortSignal): Promise<unknown> {
  return within(
    "the signal aborts",
    new Promise((resolve) => {
      if (signal.aborted) return resolve(signal.reason);
      signal.addEventListener("abort", () => resolve(signal.reason), { once: true });
    }),
  );
}
