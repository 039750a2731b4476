/**
 * Checks lock names (`docs/internals/protocol.md` [P-20]): 1 to 200 bytes of `A-Z a-z 0-9 . _ - : / @ ~ + =`, not
 * beginning with `/`, without a `.` or `..` path segment.
 *
 * Some interfaces accept any text as a name: the Web Locks API, GoDistLock, DoubleDutch. Characters that a
 * lock name cannot have are escaped for them: `~XX`, or `~uXXXX` above U+00FF, for each UTF-16 code unit. So
 * a text that is not well-formed has its own name, too. The empty text is `~`.
 *
 * @module
 */
import { LOCK_NAME_BYTES_MAX } from "./limits.ts";

const NAME_CHARACTERS = /^[A-Za-z0-9._\-:/@~+=]+$/;
/** Matches most names in a single check: they have no dot. */
const PLAIN_NAME = /^[A-Za-z0-9_\-:@~+=][A-Za-z0-9_\-:/@~+=]*$/;
const DOT_SEGMENT = /(?:^|\/)\.{1,2}(?:\/|$)/;
/** Most texts need no look at what is to be escaped in them. */
const TEXT_WITHOUT_ESCAPES = /^[A-Za-z0-9_\-:@+=][A-Za-z0-9_\-:/@+=]*$/;
/** A `~` is escaped only where it would be read as the beginning of an escape. */
const TO_ESCAPE = /[^A-Za-z0-9._\-:/@~+=]|~(?=u[0-9a-f]{4}|[0-9a-f]{2})|^~$|^\//g;
const DOT_TO_ESCAPE = /(^|\/)\.(?=\.?(?:\/|$))/g;
const ESCAPE = /~(?:u([0-9a-f]{4})|([0-9a-f]{2}))/g;
const EMPTY = "~";

/**
 * Returns what is wrong with a lock name, as the second half of a sentence, or undefined when it is valid.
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

/**
 * Returns what is wrong with the prefix of a list: like {@link lockNameFault}, but it may be empty and end
 * anywhere.
 */
export function lockPrefixFault(prefix: string): string | undefined {
  if (prefix.length === 0) return undefined;
  if (prefix.length > LOCK_NAME_BYTES_MAX) return `it is longer than ${LOCK_NAME_BYTES_MAX} bytes`;
  if (!NAME_CHARACTERS.test(prefix)) return "it has a character outside A-Z a-z 0-9 . _ - : / @ ~ + =";
  return undefined;
}

/**
 * Returns the lock name for any text: the text itself if it is a lock name without an escape. The result may
 * be too long for a lock name: nothing is cut off, since two texts could then have the same name.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockNameOf("invoice/42"), "invoice/42");
 * equal(lockNameOf("my résumé ☃"), "my~20r~e9sum~e9~20~u2603");
 * equal(lockNameOf("/etc/../a~20"), "~2fetc/~2e./a~7e20");
 * ```
 */
export function lockNameOf(text: string): string {
  if (TEXT_WITHOUT_ESCAPES.test(text)) return text;
  if (text === "") return EMPTY;
  return text.replace(TO_ESCAPE, escaped).replace(
    DOT_TO_ESCAPE,
    (_dot, before: string) => before + escaped("."),
  );
}

/** Returns why a text has no lock name by {@link lockNameOf}, or is empty. */
export function escapedNameFault(text: string): string | undefined {
  const name = text && lockNameOf(text);
  const fault = lockNameFault(name);
  return fault && name !== text ? `${fault} when it is escaped` : fault;
}

/**
 * Returns the text for a lock name, or undefined when {@link lockNameOf} returns that name for no text.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(textOf("my~20r~e9sum~e9"), "my résumé");
 * equal(textOf("~61"), undefined);
 * ```
 */
export function textOf(lockName: string): string | undefined {
  const text = lockName === EMPTY
    ? ""
    : lockName.replace(ESCAPE, (_escape, four?: string, two?: string) =>
      String.fromCharCode(Number.parseInt(four ?? two!, 16)));
  return lockNameOf(text) === lockName ? text : undefined;
}

function escaped(character: string): string {
  const hex = character.charCodeAt(0).toString(16);
  return hex.length > 2 ? `~u${hex.padStart(4, "0")}` : `~${hex.padStart(2, "0")}`;
}
