/**
 * Assertions stay enabled in production, because a lock manager with corrupt state is worse than one that
 * crashes. Use them only for bugs. Invalid input and environmental failures are typed errors.
 *
 * @module
 */

/** Indicates a bug in distrilock, never invalid input. */
export class AssertionError extends Error {
  override readonly name = "AssertionError";
}

/** Throws when `condition` does not hold. The message says what should have been true. */
export function assert(condition: unknown, message: string): asserts condition {
  if (!condition) throw new AssertionError(message);
}

/** For the default case of an exhaustive switch. Fails to compile if a case is missing. */
export function assertNever(value: never, what: string): never {
  throw new AssertionError(`unexpected ${what}: ${JSON.stringify(value)}`);
}
