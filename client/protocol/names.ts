/**
 * Validates lock names (`docs/internals/protocol.md` [P-20]): 1 to 1,024 bytes of UTF-8 without control
 * characters.
 *
 * @module
 */
import { LOCK_NAME_BYTES_MAX } from "./limits.ts";
import { textFault } from "./text.ts";

/**
 * Separates a lock name from the slot number in a semaphore's internal names. It is a control
 * character, so an internal name never equals a client's name.
 */
export const INTERNAL_SEPARATOR = "\x1f";

/** Fast path: most names are printable ASCII. */
const PLAIN_NAME = /^[ -~]+$/;

/**
 * Validates a lock name. Returns a clause for an error message, or undefined if the name is valid.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockNameFault("city/München"), undefined);
 * equal(lockNameFault("two\nlines"), "it has a control character");
 * ```
 */
export function lockNameFault(name: string): string | undefined {
  if (name.length <= LOCK_NAME_BYTES_MAX && PLAIN_NAME.test(name)) return undefined;
  return name === "" ? "it is empty" : lockPrefixFault(name);
}

/** Like {@link lockNameFault} for a name prefix, which may be empty. */
export function lockPrefixFault(prefix: string): string | undefined {
  return textFault(prefix, LOCK_NAME_BYTES_MAX);
}

/** Like {@link lockNameFault} for a name pattern, in which every character of a name may be escaped. */
export function namePatternFault(pattern: string): string | undefined {
  return pattern === "" ? "it is empty" : textFault(pattern, 2 * LOCK_NAME_BYTES_MAX);
}
