/**
 * Splits long synchronous work into slices, so that heartbeats and health checks continue meanwhile.
 *
 * @module
 */

/** At some microseconds for each item, a slice takes a few milliseconds. */
export const ITEMS_PER_SLICE = 2_000;

/** Calls `visit` for each item, and awaits `pause` after every `perSlice` items. Rejects if `pause` does. */
export async function forEachInSlices<T>(
  items: Iterable<T>,
  visit: (item: T) => void,
  pause: () => Promise<void>,
  perSlice = ITEMS_PER_SLICE,
): Promise<void> {
  let count = 0;
  for (const item of items) {
    count++;
    if (count % perSlice === 0) await pause();
    visit(item);
  }
}
