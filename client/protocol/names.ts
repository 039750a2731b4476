/**
 * Checks lock names (`docs/internals/protocol.md` [P-20]): 1 to 200 bytes of `A-Z a-z 0-9 . _ - : / @ ~ + =`,
 * not beginning with `/`, without a `.` or `..` path segment.
 *
 * The Web Locks, GoDistLock and DoubleDutch interfaces accept arbitrary strings as names. For them, each
 * disallowed UTF-16 code unit is escaped as `~XX`, or `~uXXXX` above U+00FF, so even strings with lone
 * surrogates map to distinct names. The empty string maps to `~`.
 *
 * @module
 */
import { LOCK_NAME_BYTES_MAX } from "./limits.ts";

/**
 * Separates a lock name from the suffix of an internal name (a semaphore slot or a subtree). It is a control
 * character, so an internal name never equals a client's name.
 */
export const INTERNAL_SEPARATOR = "\x1f";

const NAME_CHARACTERS = /^[A-Za-z0-9._\-:/@~+=]+$/;
/** Fast path for validation: most names contain no dot. */
const PLAIN_NAME = /^[A-Za-z0-9_\-:@~+=][A-Za-z0-9_\-:/@~+=]*$/;
const DOT_SEGMENT = /(?:^|\/)\.{1,2}(?:\/|$)/;
/** Fast path for escaping: most strings need no escapes. */
const TEXT_WITHOUT_ESCAPES = /^[A-Za-z0-9_\-:@+=][A-Za-z0-9_\-:/@+=]*$/;
/** A `~` is escaped only where it would be read as the beginning of an escape. */
const TO_ESCAPE = /[^A-Za-z0-9._\-:/@~+=]|~(?=u[0-9a-f]{4}|[0-9a-f]{2})|^~$|^\//g;
const DOT_TO_ESCAPE = /(^|\/)\.(?=\.?(?:\/|$))/g;
const ESCAPE = /~(?:u([0-9a-f]{4})|([0-9a-f]{2}))/g;
const EMPTY = "~";

/**
 * Validates a lock name. Returns a clause for an error message, or undefined if the name is valid.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockNameFault("invoice/42"), undefined);
 * equal(lockNameFault("/etc"), "it begins with /");
 * ```
 */
export function lockNameFault(name: string): string | undefined {
  if (name.length <= LOCK_NAME_BYTES_MAX && PLAIN_NAME.test(name)) return undefined;
  if (name.length === 0) return "it is empty";
  const fault = lockPrefixFault(name);
  if (fault) return fault;
  if (name.charCodeAt(0) === 0x2f) return "it begins with /";
  if (name.includes(".") && DOT_SEGMENT.test(name)) return "it has a . or .. segment";
  return undefined;
}

/** Like {@link lockNameFault} for a name prefix, which may be empty or end in the middle of a segment. */
export function lockPrefixFault(prefix: string): string | undefined {
  if (prefix.length === 0) return undefined;
  if (prefix.length > LOCK_NAME_BYTES_MAX) return `it is longer than ${LOCK_NAME_BYTES_MAX} bytes`;
  if (!NAME_CHARACTERS.test(prefix)) return "it has a character outside A-Z a-z 0-9 . _ - : / @ ~ + =";
  return undefined;
}

/**
 * Escapes an arbitrary string as a lock name. The result may exceed the length limit, because truncating it
 * could make two strings collide.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockNameOf("invoice/42"), "invoice/42");
 * equal(lockNameOf("my résumé ☃"), "my~20r~e9sum~e9~20~u2603");
 * equal(lockNameOf("/etc/../a~20"), "~2fetc/~2e./a~7e20");
 * ```
 */
export function escapeLockName(text: string): string {
  if (TEXT_WITHOUT_ESCAPES.test(text)) return text;
  if (text === "") return EMPTY;
  return text.replace(TO_ESCAPE, escaped).replace(
    DOT_TO_ESCAPE,
    (_dot, before: string) => before + escaped("."),
  );
}

/**
 * Like {@link lockNameFault}, applied after escaping with {@link escapeLockName}. Rejects the empty string.
 */
export function escapedNameFault(text: string): string | undefined {
  const name = text && escapeLockName(text);
  const fault = lockNameFault(name);
  return fault && name !== text ? `${fault} when it is escaped` : fault;
}

/**
 * The inverse of {@link escapeLockName}. Returns undefined if the name is not a canonical escaped form.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(textOf("my~20r~e9sum~e9"), "my résumé");
 * equal(textOf("~61"), undefined);
 * ```
 */
export function unescapeLockName(lockName: string): string | undefined {
  const text = lockName === EMPTY
    ? ""
    : lockName.replace(ESCAPE, (_escape, four?: string, two?: string) =>
      String.fromCharCode(Number.parseInt(four ?? two!, 16)));
  return escapeLockName(text) === lockName ? text : undefined;
}

function escaped(character: string): string {
  const hex = character.charCodeAt(0).toString(16);
  return hex.length > 2 ? `~u${hex.padStart(4, "0")}` : `~${hex.padStart(2, "0")}`;
}
