/**
 * Reports the names that are still reserved after a recovery [P-198]. Pure.
 *
 * @module
 */

/** It names no lock, because reading the health does not require the `read` permission. */
const WARNING = 'Some names are still reserved for leases from before a recovery. See "distrilock status".';
const NOTIFICATION_NAMES_MAX = 10;

/** Returns the warnings for the health report. */
export function reservationWarnings(names: readonly string[]): readonly string[] {
  return names.length > 0 ? [WARNING] : [];
}

/** Returns the sentences to append to a notification. */
export function reservationNotes(names: readonly string[]): readonly string[] {
  if (names.length === 0) return [];
  const shown = names.slice(0, NOTIFICATION_NAMES_MAX).map((name) => `"${name}"`);
  const more = names.length > shown.length ? ` and ${names.length - shown.length} more` : "";
  return [`Reserved: ${shown.join(", ")}${more}.`];
}
