/**
 * Cryptographically random strings for ids and secrets.
 *
 * Source: RFC 4648 section 5 (base64url).
 *
 * @module
 */
import { Buffer } from "node:buffer";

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
  // The test server runs on Node 20, which lacks `Uint8Array.prototype.toBase64`.
  return withoutLeadingDash(Buffer.from(random).toString("base64url"));
}

/** Replaces a leading `-` in a base64url string with `_`. */
export function withoutLeadingDash(text: string): string {
  return text.replace(/^-/, "_");
}
