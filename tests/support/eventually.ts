/**
 * Polling and timeout helpers. The timeouts are generous, so a failure indicates a hang rather than load.
 *
 * @module
 */
import { AssertionError } from "node:assert/strict";

/** The default timeout. */
export const DEFAULT_TIMEOUT_MS = 10_000;
const POLL_INTERVAL_MS = 5;

/**
 * Polls until the callback returns something other than false, null or undefined, and returns that value.
 * Fails with `what` on timeout.
 */
export async function eventually<T>(
  what: string,
  probe: () => T | Promise<T>,
  limitMs: number = DEFAULT_TIMEOUT_MS,
  intervalMs: number = POLL_INTERVAL_MS,
): Promise<Exclude<T, false | null | undefined>> {
  for (const endMs = performance.now() + limitMs;;) {
    const value = await probe();
    if (value !== false && value !== null && value !== undefined) {
      return value as Exclude<T, false | null | undefined>;
    }
    if (performance.now() > endMs) {
      throw new AssertionError({ message: `Timed out after ${limitMs} ms waiting for: ${what}` });
    }
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  }
}

/** Fails with `what` if the promise does not settle in time. */
export async function within<T>(
  what: string,
  promise: Promise<T>,
  limitMs: number = DEFAULT_TIMEOUT_MS,
): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise<never>((_resolve, reject) => {
    const message = `Timed out after ${limitMs} ms waiting for: ${what}`;
    timer = setTimeout(() => reject(new AssertionError({ message })), limitMs);
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    clearTimeout(timer);
  }
}

export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
