/**
 * Cryptographically random strings for ids and secrets.
 *
 * Source: RFC 4648 section 5 (base64url).
 *
 * @module
 */
/**
 * Returns random bytes encoded as base64url. The result never starts with `-`, so that it is not mistaken for
 * an option on a command line.
 *
 * ```ts
 * import { match } from "node:assert/strict";
 *
 * match(randomString(12), /^[A-Za-z0-9_-]{16}$/);
 * ```
 */
export function randomString(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return withoutLeadingDash(random.toBase64({ alphabet: "base64url", omitPadding: true }));
}

/** Replaces a leading `-` in a base64url string with `_`. */
export function withoutLeadingDash(text: string): string {
  return text.replace(/^-/, "_");
}
