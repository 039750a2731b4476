/**
 * Assertions stay enabled in production. Use them only for bugs in the client: whatever a server sends or an
 * application passes gets a coded error instead.
 *
 * @module
 */

/** Throws when `condition` does not hold. The message says what should have been true. */
export function assert(condition: unknown, message: string): asserts condition {
  if (!condition) throw new Error(`Internal client error: expected that ${message}.`);
}
