/**
 * Checks free texts of the native protocol (`docs/internals/protocol.md` [P-14], [P-28]): at most 256 bytes of UTF-8
 * without control characters, so that any terminal and any log line can show them. Characters that embed,
 * override or isolate a text direction are refused as well: they change the order in which later text is
 * shown (Unicode Standard Annex 9, section 2).
 *
 * @module
 */
import { ACCESS_KEY_BYTES_MAX, TEXT_BYTES_MAX } from "./limits.ts";
import type { ClientProfile } from "./messages.ts";

const CONTROL_CHARACTER = /[\p{Cc}\u202a-\u202e\u2066-\u2069]/u;

/**
 * Returns what is wrong with a free text, as the second half of a sentence, or undefined when it is valid.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(textFault("nightly rebill"), undefined);
 * equal(textFault("two\nlines"), "it has a control character");
 * ```
 */
export function textFault(text: string, bytesMax: number = TEXT_BYTES_MAX): string | undefined {
  // A UTF-16 unit takes at most three bytes of UTF-8, so most texts need no count.
  if (text.length * 3 > bytesMax && new TextEncoder().encode(text).length > bytesMax) {
    return `it is longer than ${bytesMax} bytes`;
  }
  if (CONTROL_CHARACTER.test(text)) return "it has a control character";
  // JSON can escape half of a surrogate pair, which no UTF-8 text has.
  if (!text.isWellFormed()) return "it has half of a surrogate pair";
  return undefined;
}

/**
 * Whether a text may be an access key: printable ASCII without a space, so that it fits into a header and a
 * line.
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

/**
 * Formats a client for people. One with neither name nor process id has `unnamed` in place of its name.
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
