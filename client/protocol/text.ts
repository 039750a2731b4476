/**
 * Validates free-form text (`docs/internals/protocol.md` [P-14], [P-28]): at most 256 UTF-8 bytes with no
 * control characters, so that it is safe to print in terminals and logs. Bidirectional embedding, override
 * and isolate characters are also rejected, because they reorder the text that follows (Unicode Standard
 * Annex 9, section 2).
 *
 * @module
 */
import { ACCESS_KEY_BYTES_MAX, TEXT_BYTES_MAX } from "./limits.ts";
import type { ClientProfile } from "./messages.ts";

const CONTROL_CHARACTER = /[\p{Cc}\u202a-\u202e\u2066-\u2069]/u;

/**
 * Validates free-form text. Returns a clause for an error message, or undefined if the text is valid.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(textFault("nightly rebill"), undefined);
 * equal(textFault("two\nlines"), "it has a control character");
 * ```
 */
export function textFault(text: string, bytesMax: number = TEXT_BYTES_MAX): string | undefined {
  // A UTF-16 code unit needs at most 3 UTF-8 bytes, so short strings can skip the encoding.
  if (text.length * 3 > bytesMax && new TextEncoder().encode(text).length > bytesMax) {
    return `it is longer than ${bytesMax} bytes`;
  }
  if (CONTROL_CHARACTER.test(text)) return "it has a control character";
  // JSON escapes can produce a lone surrogate, which UTF-8 cannot represent.
  if (!text.isWellFormed()) return "it has half of a surrogate pair";
  return undefined;
}

const INVALID_CHARACTERS = new RegExp(`${CONTROL_CHARACTER.source}|\\p{Cs}`, "gu");

/** Replaces each character that {@link textFault} rejects: control characters and lone surrogates. */
export function replaceInvalidCharacters(text: string, replace: (character: string) => string): string {
  return text.replace(INVALID_CHARACTERS, replace);
}

/**
 * Whether a string has the syntax of an access key: printable ASCII without spaces, which is safe in HTTP
 * headers and line-based protocols.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(isAccessKeyText("dlk_x5bI"), true);
 * equal(isAccessKeyText("two words"), false);
 * ```
 */
export function isAccessKeyText(text: string): boolean {
  return text.length <= ACCESS_KEY_BYTES_MAX && /^[!-~]+$/.test(text);
}

/** Whether two profiles describe the same client. */
export function isSameClient(one: ClientProfile = {}, other: ClientProfile = {}): boolean {
  return one.name === other.name && one.host === other.host && one.pid === other.pid;
}

/**
 * Formats a client for display. Uses `unnamed` if the client has neither a name nor a process id.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(clientText({ name: "billing-1", host: "app3", pid: 4711 }), "billing-1@app3[4711]");
 * ```
 */
export function clientText({ name, host, pid }: ClientProfile = {}, unnamed: string = ""): string {
  const who = name ?? (pid === undefined ? unnamed : "");
  const at = host === undefined ? "" : `@${host}`;
  return `${who}${at}${pid === undefined ? "" : `[${pid}]`}`;
}

/**
 * Describes an operator's limit, and who has set it if that is known.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(limitText(3, "ana@ops1"), "limited to 3 by ana@ops1");
 * equal(limitText(0), "paused (limit 0) by an operator");
 * ```
 */
export function limitText(limit: number, by: string = "an operator"): string {
  return `${limit === 0 ? "paused (limit 0)" : `limited to ${limit}`} by ${by}`;
}
