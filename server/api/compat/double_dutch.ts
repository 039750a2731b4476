/**
 * DoubleDutch's two APIs (`docs/internals/compatibility.md` section 3): the old one in plain text and the new
 * one in JSON. Every failure returns the "not acquired" body, because clients of the old API treat any other
 * body as a lease key.
 *
 * @module
 */
import { LIFE_MS_MAX, LIFE_MS_MIN } from "../../../client/protocol/limits.ts";
import { lockNameFault } from "../../../client/protocol/names.ts";
import { formatValue } from "../../../client/protocol/codec.ts";
import { visibleTo } from "../../auth/redaction.ts";
import { constantTimeEqual } from "../../runtime/constant_time.ts";
import { randomString } from "../../runtime/random_string.ts";
import type { Access } from "../../auth/access.ts";
import { inBatch, Refusal } from "../../runtime/refusal.ts";
import { grantTimeoutMs } from "../protocol_handler.ts";
import { acquireOverHttp, KEY_BYTES } from "../rest/leases.ts";
import { badRequest, ownStatusOf, retryAfter, STATUS_OF } from "../rest/problem.ts";
import { authenticate, ESCAPES, type HttpRequest, percentDecoded, TTL_MS_DEFAULT } from "../rest/request.ts";
import { type HttpResponse, json } from "../rest/response.ts";
import type { HttpContext, Routes } from "../rest/context.ts";

/** Returns the handlers of `/getLock`, `/releaseLock`, `/getlock`, `/releaselock` and `/status`. */
export function dutchRoutes(context: HttpContext): Routes {
  const { serverName: servername } = context;
  const dutch = new DutchLocks(context);
  return {
    "GET /getLock/:name/:lifetime?": (request) => {
      const { name = "", lifetime } = request.params;
      const timeout = new URLSearchParams(request.query).get("timeout");
      return textResponse(() => dutch.acquire(request, { name, lifetime, timeout }));
    },
    "GET /releaseLock/:name/:key": (request) => {
      const { name = "", key = "" } = request.params;
      return textResponse(() => dutch.release(request, { name, key }));
    },
    "GET /getlock": (request) => {
      const query = queryOf(request);
      const name = query.get("lockname") ?? "";
      const lifetime = query.get("lifetime") ?? undefined;
      const timeout = query.get("timeout");
      const body = { servername, lockname: name, sessiontoken: "", lockacquired: false };
      return jsonResponse(body, async () => {
        return {
          sessiontoken: await dutch.acquire(request, { name, lifetime, timeout }),
          lockacquired: true,
        };
      });
    },
    "DELETE /releaselock": (request) => {
      const query = queryOf(request);
      const [name, key] = [query.get("lockname") ?? "", query.get("token") ?? ""];
      return jsonResponse({ servername, lockname: name, lockreleased: false }, () => {
        dutch.release(request, { name, key });
        return { lockreleased: true };
      });
    },
    "GET /status": (request) =>
      jsonResponse({ servername, status: "error" }, () => ({ status: "ok", locks: dutch.list(request) })),
  };
}

const TEXT = { "content-type": "text/plain; charset=utf-8", "cache-control": "no-store" };

/** Builds an old-API response: the result, or `false`. Errors are rethrown for {@link errorAsFalse}. */
async function textResponse(work: () => string | Promise<string>): Promise<HttpResponse> {
  try {
    return { status: 200, headers: TEXT, body: await work() };
  } catch (error) {
    if (!(error instanceof Refusal) || (error.error.code !== "NOT_HELD" && statusOf(error) !== 200)) {
      throw error;
    }
    return { status: 200, headers: TEXT, body: "false" };
  }
}

/**
 * Whether a path or request line belongs to DoubleDutch's old API, whose clients treat every body other than
 * `false` as a lease key [D-1].
 */
export function isPlainTextApi(request: string): boolean {
  // A misconfigured base URL may add a prefix. Under /v1 and /terraform the text is part of a lock name.
  return !/^([A-Z]+ )?\/(v1|terraform)\//.test(request) && /\/(get|release)Lock([/? ]|$)/.test(request);
}

/** Replaces the body of any error on an old-API path with `false`, including errors raised before routing. */
export function errorAsFalse(path: string, response: HttpResponse): HttpResponse {
  if (response.status < 400 || !isPlainTextApi(path)) return response;
  return { ...response, headers: { ...response.headers, ...TEXT }, body: "false" };
}

/** Parses the query string, with the same Latin-1 fallback as path segments. */
function queryOf({ query }: HttpRequest): URLSearchParams {
  return new URLSearchParams(query.replace(ESCAPES, (run) => encodeURIComponent(percentDecoded(run))));
}

/** Builds a new-API response by merging the result of `work`, or its error, into `body`. */
async function jsonResponse(body: object, work: () => object | Promise<object>): Promise<HttpResponse> {
  try {
    return json({ ...body, ...await work() });
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    const status = statusOf(error);
    if (status === 200) return json(body);
    const { code, message } = error.error;
    // DoubleDutch reports every failed release as 400.
    if (code === "NOT_HELD") return json({ ...body, error: `BAD_REQUEST: ${message}` }, 400);
    return json({ ...body, error: `${code}: ${message}` }, status, retryAfter(status));
  }
}

/** Maps a refusal to an HTTP status. DoubleDutch reports lock contention with 200. */
function statusOf(refusal: Refusal): number {
  const { code } = refusal.error;
  return ownStatusOf(refusal) ?? (code === "BUSY" || code === "TIMEOUT" ? 200 : STATUS_OF[code]);
}

/** What `/status` needs to know about a lease. The key is derived from `seed`, so that it is not stored. */
interface SavedLease {
  readonly id: string;
  readonly seed: string;
  readonly subject: string;
}

/** The leases of DoubleDutch clients. */
class DutchLocks {
  readonly #context: HttpContext;
  /**
   * Held leases by name. All are exclusive, so a name has at most one. The keys are cached because deriving
   * thousands of them in {@link list} would block the event loop.
   */
  readonly #held = new Map<
    string,
    SavedLease & { readonly remainingMs: () => number; readonly key: string }
  >();
  /** The persisted copy of `#held`, from which the next daemon restores it. */
  readonly #saved: Map<string, SavedLease>;

  constructor(context: HttpContext) {
    this.#context = context;
    this.#saved = context.sessions.store.map("doubledutch");
    for (const [name, saved] of [...this.#saved]) {
      if (!this.#track(name, saved)) this.#saved.delete(name);
    }
  }

  #keyOf(seed: string): string {
    return this.#context.leases.derive("doubledutch", seed);
  }

  /** Lists a lease until it ends. Returns false if it has already ended. */
  #track(name: string, saved: SavedLease): boolean {
    const remainingMs = this.#context.leases.follow(saved.id, () => {
      if (this.#held.get(name)?.id !== saved.id) return;
      this.#held.delete(name);
      this.#saved.delete(name);
    });
    if (!remainingMs) return false;
    this.#held.set(name, { ...saved, remainingMs, key: this.#keyOf(saved.seed) });
    this.#saved.set(name, saved);
    return true;
  }

  /** Acquires a lock, and resolves to its key. Rejects with a {@link Refusal}. */
  async acquire(
    request: HttpRequest,
    { name: text, lifetime, timeout }: {
      readonly name: string;
      readonly lifetime: string | undefined;
      readonly timeout: string | null;
    },
  ): Promise<string> {
    const { subject } = this.#authenticate(request);
    const name = readDutchName(text);
    const ttl = readLifetimeMs(lifetime);
    const { httpWaitMsMax } = this.#context.limits;
    const wait = timeout === null ? 0 : Math.min(readSecondsMs("timeout", timeout), httpWaitMsMax);
    // A HEAD response has no body, so the client would hold a lock without knowing its key.
    if (request.method === "HEAD") throw badRequest("A HEAD request cannot acquire a lock. Use GET.", 405);
    const command = { op: "acquire", names: [name], mode: "EX", wait, ttl } as const;
    request.confirmWithinMs = grantTimeoutMs(ttl);
    const seed = randomString(KEY_BYTES);
    const key = this.#keyOf(seed);
    const client = { name: "a DoubleDutch client", host: request.peer };
    const { id } = await acquireOverHttp(request, this.#context, command, { client, key, isKeyNew: true })
      .catch(
        (error) => {
          // The command is already validated, so BAD_REQUEST means that the name is in use as a semaphore.
          // NOT_HELD means that a very short lifetime expired before the response. Report both as contention.
          const isContention = error instanceof Refusal &&
            ["BAD_REQUEST", "NOT_HELD"].includes(error.error.code);
          throw isContention ? new Refusal({ ...error.error, code: "BUSY" }) : error;
        },
      );
    this.#track(name, { id, seed, subject });
    return key;
  }

  /** Releases a lock. Throws a {@link Refusal} if the key is wrong or another subject owns the lock. */
  release(
    request: HttpRequest,
    { name: text, key }: { readonly name: string; readonly key: string },
  ): string {
    this.#authenticate(request);
    const { leases, batch } = this.#context;
    const name = readDutchName(text);
    if (inBatch(batch, () => leases.unlock({ ...request.caller, key }, name))) return "released";
    throw new Refusal({ code: "NOT_HELD", message: `Lock "${name}" is not held with this key.` });
  }

  /**
   * Lists the held locks that the caller may read. Lease keys are included only for the caller's own locks,
   * and only when an API key protects the route.
   */
  list(request: HttpRequest): object[] {
    const caller = this.#authenticate(request);
    const { apiKey } = this.#context;
    const isVisible = visibleTo(caller);
    return [...this.#held].flatMap(([name, { remainingMs, key, subject }]) => {
      if (!isVisible(name)) return [];
      return {
        lockname: name,
        sessiontoken: apiKey !== null && subject === caller.subject ? key : "",
        remaining: Math.max(0, Math.ceil(remainingMs() / 1_000)),
      };
    });
  }

  /** Authenticates the request, or throws a {@link Refusal}. */
  #authenticate(request: HttpRequest): Access {
    const { sessions, apiKey } = this.#context;
    const { headers } = request;
    if (mayBeForged(headers, { requiresApiKey: apiKey !== null })) {
      const message = "Browser request denied: it may be a cross-site request forgery.";
      throw new Refusal({ code: "DENIED", message });
    }
    if (apiKey !== null) {
      const auth = new URLSearchParams(request.query).get("auth");
      if (!auth) throw badRequest("API key required: pass it in the auth parameter.");
      if (!constantTimeEqual(apiKey, auth)) {
        throw new Refusal({ code: "UNAUTHENTICATED", message: "Invalid API key in the auth parameter." });
      }
    }
    // The API key only gates these routes. Permissions come from the access key, or from the rules for
    // anonymous clients.
    return authenticate(request, sessions.authenticator);
  }
}

/** Validates a `lockname`. Throws a {@link Refusal}. */
function readDutchName(text: string): string {
  const fault = lockNameFault(text);
  if (fault === undefined) return text;
  throw badRequest(`Invalid lockname ${formatValue(text)}: ${fault}.`);
}

/**
 * Converts a lifetime in seconds to a TTL in milliseconds, clamped to the supported range.
 * Throws a {@link Refusal}.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(readLifetimeMs("1209600"), 14 * 24 * 3_600_000);
 * equal(readLifetimeMs(undefined), 30_000);
 * equal(readLifetimeMs("9999999999"), 366 * 24 * 3_600_000);
 * ```
 */
export function readLifetimeMs(text: string | undefined): number {
  if (text === undefined) return TTL_MS_DEFAULT;
  return Math.min(Math.max(readSecondsMs("lifetime", text), LIFE_MS_MIN), LIFE_MS_MAX);
}

function readSecondsMs(field: string, text: string): number {
  // Accept floats as other languages print them, such as 4.999871 and 1E-05.
  if (/^\d+(\.\d+)?(e[+-]?\d+)?$/i.test(text)) return Math.round(Number(text) * 1_000);
  throw badRequest(`Invalid ${field} ${formatValue(text)}: expected a number of seconds.`);
}

/**
 * Whether a request may be a cross-site forgery. GET acquires locks in this API, so even following a link
 * counts [D-9].
 */
function mayBeForged(
  headers: HttpRequest["headers"],
  { requiresApiKey }: { readonly requiresApiKey: boolean },
): boolean {
  // A prefetch triggered by a page is otherwise indistinguishable from a URL that the user typed.
  if (headers.has("sec-purpose")) return true;
  // The HTTP server has already validated the origin.
  if (headers.has("origin")) return false;
  const site = headers.get("sec-fetch-site");
  if (site) return site !== "none" && site !== "same-origin";
  // Browsers send Sec-Fetch-Site only over HTTPS and to loopback, so fall back to the user agent.
  return !requiresApiKey && /AppleWebKit|Gecko\//.test(headers.get("user-agent") ?? "");
}
