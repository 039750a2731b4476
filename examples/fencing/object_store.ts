/**
 * Fencing tokens in an object store with conditional writes: S3, or, with different headers, Google Cloud
 * Storage (generations) and Azure Blob Storage. The object can change between the token check and the write,
 * so the write is conditional on its ETag.
 *
 * The object is the JSON document `{ token, value }`. The token cannot be metadata, because S3 computes the
 * ETag from the body alone: an old holder's `If-Match` would still succeed after a new holder stored its
 * token. Every call transfers the whole object, so upload large or binary data under a unique key, and store
 * that key as the value.
 *
 * Source: Amazon S3 User Guide, "How to prevent object overwrites with conditional writes" (412 when the
 * condition is not met, 409 when another write was under way).
 *
 * @module
 */
import { StaleTokenError } from "./stale_token_error.ts";

const ATTEMPTS_MAX = 20;

/** Options for {@link fencedGet} and {@link fencedPut}. */
export interface FencedOptions {
  readonly token: number;
  /** Signs and sends requests, for example with `aws4fetch`. Defaults to the global `fetch`. */
  readonly fetch?: (request: Request) => Promise<Response>;
}

/** The body of an object. An object that was claimed but never written has no value. */
interface Contents {
  readonly token: number;
  readonly value?: string;
}

/**
 * Stores the token, so that earlier holders can no longer write, and returns the object's value. If the
 * object does not exist, creates it with only the token and returns undefined.
 *
 * @throws {StaleTokenError} if the object has a higher token. Other failures throw a plain Error.
 */
export async function fencedGet(url: string | URL, options: FencedOptions): Promise<string | undefined> {
  return await update(url, options, (value) => value);
}

/**
 * Writes an object's value. If the new value depends on the old one, read with {@link fencedGet}.
 *
 * @throws {StaleTokenError} if the object has a higher token. Other failures throw a plain Error.
 */
export async function fencedPut(
  url: string | URL,
  options: FencedOptions & { readonly value: string },
): Promise<void> {
  await update(url, options, () => options.value);
}

/** Atomically checks the token, and stores it with the result of `change`. Returns the stored value. */
async function update(
  url: string | URL,
  { token, fetch = globalThis.fetch }: FencedOptions,
  change: (value: string | undefined) => string | undefined,
): Promise<string | undefined> {
  for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
    const found = await fetch(new Request(url));
    const text = await found.text();
    if (found.status !== 200 && found.status !== 404) throw unexpected(url, found);
    const contents = found.ok ? parseContents(url, text) : undefined;
    if (contents !== undefined && contents.token > token) throw new StaleTokenError(String(url), token);
    const value = change(contents?.value);
    const headers = found.ok ? { "if-match": found.headers.get("etag")! } : { "if-none-match": "*" };
    const body = JSON.stringify({ token, value });
    const written = await fetch(new Request(url, { method: "PUT", body, headers }));
    await written.body?.cancel();
    if (written.ok) return value;
    // 412 and 409 indicate a concurrent write. Retry, checking the token again.
    if (written.status !== 412 && written.status !== 409) throw unexpected(url, written);
  }
  throw new Error(`Cannot update ${url}: gave up after ${ATTEMPTS_MAX} conflicts with concurrent writers.`);
}

/** Rejects objects in other formats, whose data a claim would otherwise erase. */
function parseContents(url: string | URL, text: string): Contents {
  const message = `Cannot update ${url}: expected a JSON object with a numeric token. Use a new object key.`;
  let contents: Contents | null;
  try {
    contents = JSON.parse(text);
  } catch (cause) {
    throw new Error(message, { cause });
  }
  if (typeof contents?.token !== "number") throw new Error(message);
  return contents;
}

function unexpected(url: string | URL, { status }: Response): Error {
  return new Error(`Cannot update ${url}: the store returned HTTP ${status}.`);
}
