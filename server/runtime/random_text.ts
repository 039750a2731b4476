/**
 * Random texts that cannot be guessed and never repeat.
 *
 * Source: RFC 4648 section 5 (base64url).
 *
 * @module
 */
/**
 * Returns random bytes as text of `A–Z a–z 0–9 - _`. It does not begin with `-`: people give such texts to
 * commands, which would take them for options.
 *
 * ```ts
 * import { match } from "node:assert/strict";
 *
 * match(randomText(12), /^[A-Za-z0-9_-]{16}$/);
 * ```
 */
export function randomText(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return noOption(random.toBase64({ alphabet: "base64url", omitPadding: true }));
}

/** Replaces a `-` at the beginning of a text in base64url. */
export function noOption(text: string): string {
  return text.replace(/^-/, "_");
}
