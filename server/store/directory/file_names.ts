/**
 * Maps lock names to the names of lock files. A backup identifies values this way too.
 *
 * @module
 */
import { createHash } from "node:crypto";
import { unescape } from "node:querystring";

/** Longest file name that Linux file systems take, in bytes (`NAME_MAX`, limits.h). */
export const FILE_NAME_BYTES_MAX = 255;
export const SUFFIX = ".lck";
const PLAIN_NAME = /^[A-Za-z0-9._-]+$/;
/** Matches the file of a name that is stored only as a hash. */
export const HASHED_NAME = /^=[0-9a-f]{64}\.lck$/;

/** Whether a name has a lock file. These are the only names that the original distrilock accepts. */
export function isPlainName(name: string): boolean {
  return PLAIN_NAME.test(name) && name.length + SUFFIX.length <= FILE_NAME_BYTES_MAX;
}

/**
 * Returns the file name of a valid lock name: `<name>.lck`, with every UTF-8 byte outside `A-Z a-z 0-9 . _ -`
 * percent-encoded, so that a name can never leave the directory. If that exceeds the limit for file names, it
 * is `=` and the SHA-256 of the name instead. No encoded name begins with `=`, since `=` itself is encoded.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockFileName("nightly"), "nightly.lck");
 * equal(lockFileName("invoice/42"), "invoice%2F42.lck");
 * ```
 */
export function lockFileName(name: string): string {
  if (isPlainName(name)) return name + SUFFIX;
  const encoded = encodeURIComponent(name).replace(/[!'()*~]/g, (character) => {
    return "%" + character.charCodeAt(0).toString(16).toUpperCase();
  });
  if (encoded.length + SUFFIX.length <= FILE_NAME_BYTES_MAX) return encoded + SUFFIX;
  return "=" + createHash("sha256").update(name).digest("hex") + SUFFIX;
}

/**
 * Returns the lock name of a file in the directory; undefined for other files, and for a name that is stored
 * only as a hash.
 */
export function lockNameOf(fileName: string): string | undefined {
  const name = unescape(fileName.slice(0, -SUFFIX.length));
  return name !== "" && lockFileName(name) === fileName ? name : undefined;
}

/** Whether {@link lockFileName} can return this name. */
export function isLockFileName(fileName: string): boolean {
  return HASHED_NAME.test(fileName) || lockNameOf(fileName) !== undefined;
}
