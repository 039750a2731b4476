/**
 * Fencing middleware for Fetch API servers (`Deno.serve`, `Bun.serve`, Hono, `@hono/node-server`). Lock
 * holders send a header such as `Fencing-Token: 1805234567` with reads as well as writes. A read stores the
 * token, so that an old holder cannot write between the next holder's read and write. Such a read must not be
 * served from a cache. Authenticate requests first, because a forged high token blocks every holder.
 *
 * Checking the token is not enough, because an old holder's request may still be running when the next
 * holder's arrives. Requests are therefore serialized per lock name. This only works within one process. If
 * several servers share the data, check the token in the shared database, as in `postgres.ts`.
 *
 * @module
 */
import { StaleTokenError } from "./stale_token_error.ts";

/** The request header that carries the token. */
export const FENCING_TOKEN_HEADER = "fencing-token";

/** Maximum running and queued requests per lock name. Further requests get a 503. */
export const REQUESTS_PER_NAME_MAX = 100;

/** A Fetch API request handler. */
export type Handler = (request: Request) => Response | Promise<Response>;

/** Options for {@link fenced}. */
export interface FencedOptions {
  /** Returns the name of the lock that the request requires, or undefined if it needs none. */
  readonly nameOf: (request: Request) => string | undefined;
  /** Durably records a token or throws {@link StaleTokenError}. See `SqliteFence.raise`. */
  readonly raise: (name: string, token: number) => void | Promise<void>;
}

/**
 * Wraps a handler with a token check. Responds with 428 (RFC 6585) if the token is missing, 400 if it is
 * malformed, and 412 if it is stale. GET and HEAD requests without a token skip the check, for clients that
 * only display data. Give the handler a timeout: if it hangs, it blocks all later requests for that lock
 * name.
 */
export function fenced(handler: Handler, { nameOf, raise }: FencedOptions): Handler {
  const queues = new Map<string, { last: Promise<unknown>; length: number }>();
  return (request) => {
    const name = nameOf(request);
    if (name === undefined) return handler(request);
    const header = request.headers.get(FENCING_TOKEN_HEADER);
    if (header === null && ["GET", "HEAD"].includes(request.method)) return handler(request);
    if (header === null) return problem(428, "BAD_REQUEST", `"${name}" requires a Fencing-Token header.`);
    const token = Number(header);
    if (!/^\d{1,16}$/.test(header) || !Number.isSafeInteger(token)) {
      return problem(400, "BAD_REQUEST", `Fencing-Token must be an integer from 0 to 2^53 - 1: "${header}".`);
    }
    const checkAndHandle = async () => {
      try {
        await raise(name, token);
      } catch (error) {
        if (error instanceof StaleTokenError) return problem(412, "STALE_TOKEN", error.message);
        throw error;
      }
      return await handler(request);
    };
    const queue = queues.get(name) ?? { last: Promise.resolve(), length: 0 };
    if (queue.length === REQUESTS_PER_NAME_MAX) {
      return problem(503, "LIMIT", `"${name}" has ${REQUESTS_PER_NAME_MAX} pending requests. Retry later.`);
    }
    const response = queue.last.then(checkAndHandle);
    // Errors reach the caller through `response`. The next request only waits for completion.
    queue.last = response.catch(() => {}).then(() => {
      if (--queue.length === 0) queues.delete(name);
    });
    queue.length++;
    queues.set(name, queue);
    return response;
  };
}

/** Builds an RFC 9457 problem response with a distrilock error code. */
function problem(status: number, code: string, title: string): Response {
  const headers = { "content-type": "application/problem+json" };
  return new Response(JSON.stringify({ status, code, title }), { status, headers });
}
