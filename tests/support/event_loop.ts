/**
 * Waiting for the event loop in tests.
 *
 * @module
 */

/** Waits for `count` event loop iterations. */
export async function yieldEventLoop(count: number): Promise<void> {
  for (let turn = 0; turn < count; turn++) await new Promise((resolve) => setImmediate(resolve));
}

/** Lets other microtasks run `count` times. */
export async function yieldMicrotasks(count: number): Promise<void> {
  for (let step = 0; step < count; step++) await Promise.resolve();
}
