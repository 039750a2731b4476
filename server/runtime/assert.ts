/**
 * Assertions stay on in production: a lock manager that continues in a wrong state is worse than one that
 * stops. They are for mistakes of this program only. Wrong input and failures outside are typed errors or
 * refusals.
 *
 * @module
 */

/** A mistake of this program, never of its input. */
export class AssertionError extends Error {
  override readonly name = "AssertionError";
}

/** Throws when `condition` does not hold. The message says what should have been true. */
export function assert(condition: unknown, message: string): asserts condition {
  if (!condition) throw new AssertionError(message);
}

/**
 * Ends an exhaustive switch: compiles only when every case is handled, and throws if the types were wrong.
 */
export function assertNever(value: never, what: string): never {
  throw new AssertionError(`unexpected ${what}: ${JSON.stringify(value)}`);
}
