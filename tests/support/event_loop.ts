/**
 * Waiting for the event loop in tests.
 *
 * @module
 */

/** Lets so many turns of the event loop go by. */
export async function turnsPass(count: number): Promise<void> {
  for (let turn = 0; turn < count; turn++) await new Promise((resolve) => setImmediate(resolve));
}
