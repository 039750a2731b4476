/**
 * Fencing tokens in an object store with conditional writes: S3, or, with different headers, Google Cloud
 * Storage (generations) and Azure Blob Storage. The token is stored as object metadata. The object can change
 * between the token check and the write, so the write is conditional on its ETag.
 *
 * Source: Amazon S3 User Guide, "How to prevent object overwrites with conditional writes" (412 when the
 * condition is not met, 409 when another write was under way).
 *
 * @module
 */
import { StaleTokenError } from "./stale_token_error.ts";

/** The S3 metadata header that stores the token. */
export const TOKEN_HEADER = "x-amz-meta-fencing-token";

const ATTEMPTS_MAX = 20;

/** Options for {@link fencedPut}. */
export interface FencedPutOptions {
  readonly body: string;
  readonly token: number;
  /** Signs and sends requests, for example with `aws4fetch`. Defaults to the global `fetch`. */
  readonly fetch?: (request: Request) => Promise<Response>;
}

/**
 * Writes an object.
 *
 * @throws {StaleTokenError} if the object has a higher token. Other failures throw a plain Error.
 */
export async function fencedPut(
  url: string | URL,
  { body, token, fetch = globalThis.fetch }: FencedPutOptions,
): Promise<void> {
  for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
    const found = await fetch(new Request(url, { method: "HEAD" }));
    if (found.status !== 200 && found.status !== 404) throw unexpected(url, found);
    if (Number(found.headers.get(TOKEN_HEADER) ?? 0) > token) throw new StaleTokenError(String(url), token);
    const condition = found.status === 404
      ? { "if-none-match": "*" }
      : { "if-match": found.headers.get("etag")! };
    const headers = { ...condition, [TOKEN_HEADER]: String(token) };
    const written = await fetch(new Request(url, { method: "PUT", body, headers }));
    await written.body?.cancel();
    if (written.ok) return;
    // 412 and 409 indicate a concurrent write. Retry, checking the token again.
    if (written.status !== 412 && written.status !== 409) throw unexpected(url, written);
  }
  throw new Error(`Cannot write ${url}: gave up after ${ATTEMPTS_MAX} conflicts with concurrent writers.`);
}

function unexpected(url: string | URL, { status }: Response): Error {
  return new Error(`Cannot write ${url}: the store returned HTTP ${status}.`);
}
