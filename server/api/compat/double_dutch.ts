/**
 * The routes of DoubleDutch in both forms (`docs/internals/compatibility.md` section 3): plain text in the old one, JSON in
 * the new one. Every failure has the body of a lock that was not acquired, since programs of the old form
 * take any other text for a key.
 *
 * @module
 */
import { LIFE_MS_MAX, LIFE_MS_MIN } from "../../../client/protocol/limits.ts";
import { escapedNameFault, lockNameOf, textOf } from "../../../client/protocol/names.ts";
import { shown } from "../../../client/protocol/codec.ts";
import { epochMsOf } from "../../runtime/clock.ts";
import { type HttpLock, type HttpLocks, isSameText } from "../rest/locks.ts";
import { badRequest, Refusal, retryAfter, STATUS_OF } from "../rest/problem.ts";
import {
  callerOf,
  ESCAPES,
  type HttpClient,
  type HttpRequest,
  percentDecoded,
  TTL_MS_DEFAULT,
} from "../rest/request.ts";
import { type Answer, json } from "../rest/response.ts";
import type { HttpParts, Routes } from "../rest/context.ts";

/** Returns the handlers of `/getLock`, `/releaseLock`, `/getlock`, `/releaselock` and `/status`. */
export function dutchRoutes(parts: HttpParts, locks: HttpLocks): Routes {
  const { serverName: servername } = parts;
  const dutch = new DutchLocks(parts, locks);
  return {
    "GET /getLock/:name/:lifetime?": (request) => {
      const { name = "", lifetime } = request.params;
      const timeout = new URLSearchParams(request.query).get("timeout");
      return answerText(() => dutch.take(request, { name, lifetime, timeout }));
    },
    "GET /releaseLock/:name/:key": (request) => {
      const { name = "", key = "" } = request.params;
      return answerText(() => dutch.release(request, { name, key }));
    },
    "GET /getlock": (request) => {
      const query = queryOf(request);
      const name = query.get("lockname") ?? "";
      const lifetime = query.get("lifetime") ?? undefined;
      const timeout = query.get("timeout");
      const body = { servername, lockname: name, sessiontoken: "", lockacquired: false };
      return answerJson(body, async () => {
        return { sessiontoken: await dutch.take(request, { name, lifetime, timeout }), lockacquired: true };
      });
    },
    "DELETE /releaselock": (request) => {
      const query = queryOf(request);
      const [name, key] = [query.get("lockname") ?? "", query.get("token") ?? ""];
      return answerJson({ servername, lockname: name, lockreleased: false }, async () => {
        await dutch.release(request, { name, key });
        return { lockreleased: true };
      });
    },
    "GET /status": (request) =>
      answerJson({ servername, status: "error" }, () => ({ status: "ok", locks: dutch.list(request) })),
  };
}

const TEXT = { "content-type": "text/plain; charset=utf-8", "cache-control": "no-store" };

/** Answers in the old form: with the result, or with `false`. Errors are left to {@link errorAsFalse}. */
async function answerText(work: () => Promise<string>): Promise<Answer> {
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
 * `false` as a lock key [D-1].
 */
export function wantsFalse(request: string): boolean {
  // A misconfigured base URL may add a prefix. Under /v1 and /terraform the text is part of a lock name.
  return !/^([A-Z]+ )?\/(v1|terraform)\//.test(request) && /\/(get|release)Lock([/? ]|$)/.test(request);
}

/** Gives any error at a path of the old form the body `false`, also one that no route has seen. */
export function errorAsFalse(path: string, answer: Answer): Answer {
  if (answer.status < 400 || !wantsFalse(path)) return answer;
  return { ...answer, headers: { ...answer.headers, ...TEXT }, body: "false" };
}

/** Returns the parameters of the query, decoded like the parts of a path. */
function queryOf({ query }: HttpRequest): URLSearchParams {
  return new URLSearchParams(query.replace(ESCAPES, (run) => encodeURIComponent(percentDecoded(run))));
}

/** Answers in the new form: `body` with the changes that the work returns, or with its error. */
async function answerJson(body: object, work: () => object | Promise<object>): Promise<Answer> {
  try {
    return json({ ...body, ...await work() });
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    const status = statusOf(error);
    if (status === 200) return json(body);
    const { code, message } = error.error;
    // The original has only one error for a failed release.
    if (code === "NOT_HELD") return json({ ...body, error: `BAD_REQUEST: ${message}` }, 400);
    return json({ ...body, error: `${code}: ${message}` }, status, retryAfter(status));
  }
}

/** Returns the status of a refusal. A lock that another client holds is no error. */
function statusOf({ status, error: { code } }: Refusal): number {
  return status ?? (code === "BUSY" || code === "TIMEOUT" ? 200 : STATUS_OF[code]);
}

/** The locks of DoubleDutch clients at one daemon: HTTP locks that are identified by name and key. */
class DutchLocks {
  readonly #parts: HttpParts;
  readonly #locks: HttpLocks;
  /**
   * The held locks, by their names: they are held in EX, so each name has one. Their keys are kept, since
   * making thousands for {@link list} would hold up all clients.
   */
  readonly #held = new Map<string, { readonly lock: HttpLock; readonly key: string }>();

  constructor(parts: HttpParts, locks: HttpLocks) {
    this.#parts = parts;
    this.#locks = locks;
  }

  /** Acquires a lock, and resolves to its key. Rejects with a {@link Refusal}. */
  async take(
    request: HttpRequest,
    { name: text, lifetime, timeout }: {
      readonly name: string;
      readonly lifetime: string | undefined;
      readonly timeout: string | null;
    },
  ): Promise<string> {
    const client = this.#clientOf(request);
    const name = readDutchName(text);
    const ttl = readLifetimeMs(lifetime);
    const { httpWaitMsMax } = this.#parts.limits;
    const wait = timeout === null ? 0 : Math.min(readSecondsMs("timeout", timeout), httpWaitMsMax);
    // A HEAD would lock the name, and lose the key.
    if (request.method === "HEAD") throw badRequest("Cannot lock by HEAD: nobody would have the key", 405);
    const held: { lock?: HttpLock; hasEnded?: true } = {};
    const onEnd = () => {
      held.hasEnded = true;
      if (this.#held.get(name)?.lock === held.lock) this.#held.delete(name);
    };
    const command = { id: 1, op: "acquire", names: [name], mode: "EX", wait, ttl } as const;
    const lock = held.lock = await this.#locks.acquire({ command }, {
      ...client,
      signal: request.signal,
      onEnd,
      foundBy: null,
    }).catch((error) => {
      // The command is valid: others use the name with slots, which this dialect does not know. Or a very
      // short lifetime was over before the answer.
      const isMissed = error instanceof Refusal && ["BAD_REQUEST", "NOT_HELD"].includes(error.error.code);
      throw isMissed ? new Refusal({ ...error.error, code: "BUSY" }) : error;
    });
    const key = this.#locks.keyOf(lock);
    if (!held.hasEnded) this.#held.set(name, { lock, key });
    request.onUnsent = () => this.#locks.unsent(lock);
    return key;
  }

  /**
   * Releases a lock. Rejects with a {@link Refusal} when the key is wrong, or the lock is another caller's.
   */
  async release(
    request: HttpRequest,
    { name: text, key }: { readonly name: string; readonly key: string },
  ): Promise<string> {
    const { caller } = this.#clientOf(request);
    const name = readDutchName(text);
    const { lock, key: wanted = name } = this.#held.get(name) ?? {};
    // Compared in any case, so that the time reveals nothing.
    const fits = isSameText(wanted, key);
    if (!lock?.session.belongsTo(caller) || !fits) {
      const message = `Cannot release ${name}: nobody holds it with that key`;
      throw new Refusal({ code: "NOT_HELD", message });
    }
    await this.#locks.release(lock);
    return "released";
  }

  /**
   * Lists the held locks with names that the caller may read. It sees the keys of its own locks, and only if
   * it sent the API key.
   */
  list(request: HttpRequest): object[] {
    const { caller } = this.#clientOf(request);
    const { sessions: { clock }, apiKey } = this.#parts;
    const wallMs = epochMsOf(clock) + clock.now();
    return [...this.#held].flatMap(([name, { lock, key }]) => {
      const { expires } = lock.session.holding(lock.request) ?? {};
      if (expires === undefined || !caller.allows("read", name)) return [];
      return {
        lockname: textOf(name) ?? name,
        sessiontoken: apiKey !== null && lock.session.belongsTo(caller) ? key : "",
        remaining: Math.max(0, Math.ceil((expires - wallMs) / 1_000)),
      };
    });
  }

  /** Authenticates the caller. Throws a {@link Refusal} when it has no access. */
  #clientOf(request: HttpRequest): HttpClient {
    const { sessions, apiKey } = this.#parts;
    const { headers, peer: host } = request;
    if (mayBeForged(headers, { wantsSecret: apiKey !== null })) {
      const message = "Cannot answer a browser: a page of another site may have made it ask";
      throw new Refusal({ code: "DENIED", message });
    }
    if (apiKey !== null) {
      const auth = new URLSearchParams(request.query).get("auth");
      if (!auth) throw badRequest("Cannot answer without auth: want the API key");
      if (!isSameText(apiKey, auth)) {
        throw new Refusal({ code: "UNAUTHENTICATED", message: "Cannot answer: auth is not the API key" });
      }
    }
    // The API key only opens these routes. The rights come from the access key, or are those of anonymous
    // clients.
    return { caller: callerOf(request, sessions.gate), profile: { name: "a DoubleDutch client", host } };
  }
}

/** Converts a `lockname`, which may be any text, to a lock name. Throws a {@link Refusal}. */
function readDutchName(text: string): string {
  const fault = escapedNameFault(text);
  if (fault === undefined) return lockNameOf(text);
  throw badRequest(`Cannot read lockname ${shown(text)}: ${fault}`);
}

/**
 * Parses a lifetime in seconds, and returns the nearest possible `ttl` in milliseconds. Throws a {@link
 * Refusal}.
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
  // As programs print a computed number: 4.999871, 1E-05.
  if (/^\d+(\.\d+)?(e[+-]?\d+)?$/i.test(text)) return Math.round(Number(text) * 1_000);
  throw badRequest(`Cannot read ${field} ${shown(text)}: it is not a number of seconds`);
}

/** Whether a page of another site may be behind a request. A GET changes something, so links count [D-9]. */
function mayBeForged(
  headers: HttpRequest["headers"],
  { wantsSecret }: { readonly wantsSecret: boolean },
): boolean {
  // A prefetch that a page has ordered looks like an address that was typed.
  if (headers.has("sec-purpose")) return true;
  // The server has checked it.
  if (headers.has("origin")) return false;
  const site = headers.get("sec-fetch-site");
  if (site) return site !== "none" && site !== "same-origin";
  // Browsers tell the site only over HTTPS, and to `localhost` or its usual numbers.
  return !wantsSecret && /AppleWebKit|Gecko\//.test(headers.get("user-agent") ?? "");
}
