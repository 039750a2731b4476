/**
 * Waiting for the event loop in tests.
 *
 * @module
 */

/** Waits for `count` event loop iterations. */
export async function yieldEventLoop(count: number): Promise<void> {
  for (let turn = 0; turn < count; turn++) await new Promise((resolve) => setImmediate(resolve));
}
