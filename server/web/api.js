/**
 * The web UI's HTTP client. It uses only the daemon's public API (`docs/internals/http.md`).
 *
 * @module
 */
/** @import { Blocker } from "../../client/protocol/messages.ts" */
/** @import { ServerStatus, ErrorBody, Health, Job, Party } from "../../client/protocol/messages.ts" */
/** @import { HistoryPage, SessionState, NameReport, TopPage } from "../../client/protocol/messages.ts" */
/** @import { HistoryOverview } from "../../client/protocol/messages.ts" */
/** @import { NamePage, NameQuery } from "./board.js" */
import { HOLDERS_MAX } from "./board.js";

/** @typedef {Readonly<{ locks: number, waiters: number, grants: number }>} StatisticsSample */
/**
 * @typedef {object} DaemonStatistics Statistics for the last ten minutes, oldest first.
 * @property {number} step Duration of one sample in milliseconds.
 * @property {readonly StatisticsSample[]} samples
 * @property {StatisticsSample} current The interval that has not ended yet.
 */

/** @typedef {"read" | "acquire" | "break" | "monitor" | "admin"} Permission */
/**
 * @typedef {object} CallerAccess See `docs/internals/http.md` [H-70].
 * @property {string | null} subject
 * @property {boolean} anonymous
 * @property {readonly Permission[]} permissions
 * @property {boolean} readsAll
 * @property {string} fingerprint
 */

const REQUEST_TIMEOUT_MS = 10_000;
/** The name that the example command locks. */
export const FIRST_LOCK = "my-first-lock";

/** A failed request. `status` is 0 if the daemon was unreachable. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {object} options
   * @param {number} options.status
   * @param {ErrorBody["code"]} [options.code]
   * @param {unknown} [options.cause]
   */
  constructor(message, { status, code, cause }) {
    super(message, { cause });
    this.name = "ApiError";
    this.status = status;
    this.code = code;
  }

  /** Whether the access key is missing, invalid or lacks the required permission. */
  get isAuthError() {
    return this.status === 401 || this.status === 403;
  }
}

/** A client for the daemon that served the web UI. */
export class Api {
  /** The access key to send, if there is one. @type {string | undefined} */
  #accessKey;
  #inFlight = new AbortController();
  clock = new ServerClock();
  #base;

  /** @param {string} base the URL of the page */
  constructor(base) {
    this.#base = base;
  }

  /**
   * Sets the access key for subsequent requests.
   *
   * @param {string | undefined} accessKey
   */
  setAccessKey(accessKey) {
    this.#accessKey = accessKey;
  }

  /** Aborts the requests in flight, so that their responses are not displayed. */
  abortRequests() {
    this.#inFlight.abort();
    this.#inFlight = new AbortController();
  }

  /** @returns {Promise<CallerAccess>} */
  async access() {
    return await this.#request("v1/access");
  }

  /**
   * Throws an {@link ApiError} unless the daemon accepts an access key. The current key stays in use.
   *
   * @param {string} accessKey
   */
  async checkAccessKey(accessKey) {
    const trial = new Api(this.#base);
    trial.setAccessKey(accessKey);
    await trial.access();
  }

  /**
   * Whether the access key has a permission for a name.
   *
   * @param {Permission} permission
   * @param {string} name
   * @returns {Promise<boolean>}
   */
  async allows(permission, name) {
    return (await this.#request("v1/access", { query: { name } })).permissions.includes(permission);
  }

  /** An example curl command that acquires a lock on this daemon. */
  get firstLockCommand() {
    const lock = JSON.stringify({ name: FIRST_LOCK, ttl: 60_000, reason: "trying it out" });
    const key = this.#accessKey === undefined ? "" : ` -H 'Authorization: Bearer …'`;
    return `curl${key} -H content-type:application/json -d '${lock}' ${this.#url("v1/locks", {})}`;
  }

  /**
   * @param {NameQuery} query
   * @returns {Promise<NamePage>}
   */
  async names(query) {
    return await this.#request("v1/names", { query });
  }

  /**
   * @param {string} name
   * @returns {Promise<NameReport & { readonly free: boolean }>}
   */
  async who(name) {
    return await this.#request("v1/who", { query: { name } });
  }

  /**
   * Like {@link who}, but returns only the totals and the first few holders and waiters of a semaphore with
   * more than {@link HOLDERS_MAX} holders. All of them can take megabytes, which is too much to poll.
   *
   * @param {string} name
   * @returns {ReturnType<Api["who"]>}
   */
  async whoBounded(name) {
    const { names: [state] } = await this.names({ prefix: name, after: "", limit: 1 });
    const isLarge = state?.name === name && state.slots !== undefined && state.heldCount > HOLDERS_MAX;
    return isLarge ? { ...state, external: null, free: false } : await this.who(name);
  }

  /**
   * @param {string} name
   * @param {number} limit
   */
  async setLimit(name, limit) {
    await this.#request("v1/limit", { method: "PUT", body: { name, limit } });
  }

  /** @param {string} name */
  async clearLimit(name) {
    await this.#request("v1/limit", { method: "DELETE", query: { name } });
  }

  /**
   * @param {{ readonly after: string, readonly limit: number }} query
   * @returns {Promise<{ readonly sessions: readonly SessionState[], readonly next: string | null }>}
   */
  async sessions(query) {
    return await this.#request("v1/sessions", { query });
  }

  /**
   * @param {Readonly<Record<string, string | number>>} query
   * @returns {Promise<HistoryPage>}
   */
  async history(query) {
    return await this.#request("v1/history", { query });
  }

  /**
   * @param {Readonly<Record<string, string | number>>} query
   * @returns {Promise<TopPage>}
   */
  async top(query) {
    return await this.#request("v1/top", { query });
  }

  /**
   * @param {Readonly<Record<string, string | number>>} query
   * @returns {Promise<HistoryOverview>}
   */
  async overview(query) {
    return await this.#request("v1/overview", { query });
  }

  /**
   * Returns the latest holds that match a pattern, or none if the history is unavailable.
   *
   * @param {string} name
   * @param {number} limit
   * @param {{ readonly notable?: boolean }} [options] With `notable`, the latest losses take precedence.
   */
  async latestHolds(name, limit, { notable = false } = {}) {
    try {
      return (await this.history({ name, limit, granted: "true", notable: String(notable) })).entries;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      return [];
    }
  }

  /** @returns {Promise<{ readonly blockers: readonly Blocker[], readonly blockerCount: number }>} */
  async blockers() {
    return await this.#request("v1/blockers");
  }

  /** @returns {Promise<Job[]>} */
  async jobs() {
    const jobs = [];
    for (let after = ""; after !== null;) {
      const page = await this.#request("v1/jobs", { query: { after } });
      jobs.push(...page.jobs);
      after = page.next;
    }
    return jobs;
  }

  /**
   * @param {"pause" | "resume"} action
   * @param {string} name
   */
  async controlJob(action, name) {
    await this.#request(`v1/jobs/${action}`, { query: { name }, body: {} });
  }

  /** @returns {Promise<Health>} */
  async health() {
    return await this.#request("v1/health");
  }

  /** @returns {Promise<ServerStatus>} */
  async status() {
    return await this.#request("v1/status");
  }

  /**
   * Reads the `store` check of `/readyz`, which needs no key. Returns undefined if the request fails.
   *
   * @returns {Promise<{ isDown: boolean, warning: string } | undefined>}
   */
  async storeCheck() {
    try {
      const response = await fetch(this.#url("readyz", {}), {
        signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
      });
      const text = await response.text();
      const [, warning = ""] = /^\[\+\]store ok, but (.*)/m.exec(text) ?? [];
      return { isDown: /^\[-\]store /m.test(text), warning };
    } catch (error) {
      if (!(error instanceof TypeError || error instanceof DOMException)) throw error;
      return undefined;
    }
  }

  /** @returns {Promise<DaemonStatistics>} */
  async statistics() {
    return await this.#request("v1/statistics");
  }

  /**
   * @param {Readonly<{ name: string, token: number, slot: number | undefined, reason: string }>} body
   * @returns {Promise<{ readonly broken: readonly Party[] }>}
   */
  async breakLock(body) {
    return await this.#request("v1/break", { body });
  }

  /**
   * Opens the stream of events.
   *
   * @param {{ readonly prefix: string, readonly lastId: string | undefined, readonly signal: AbortSignal }}
   *   options
   */
  async events({ prefix, lastId, signal }) {
    const headers = {
      accept: "text/event-stream",
      ...(lastId === undefined ? {} : { "last-event-id": lastId }),
    };
    const { response } = await this.#fetch(this.#url("v1/events", { prefix }), { headers, signal });
    if (!response.body) throw new ApiError("The event stream response has no body.", { status: 0 });
    return response.body.pipeThrough(new TextDecoderStream());
  }

  /**
   * @param {string} path
   * @param {object} [options]
   * @param {Readonly<Record<string, string | number>>} [options.query]
   * @param {object} [options.body]
   * @param {string} [options.method]
   */
  async #request(path, { query = {}, body, method = body ? "POST" : "GET" } = {}) {
    const signal = AbortSignal.any([AbortSignal.timeout(REQUEST_TIMEOUT_MS), this.#inFlight.signal]);
    const headers = { accept: "application/json", ...(body ? { "content-type": "application/json" } : {}) };
    const sentMs = Date.now();
    const { response, receivedMs } = await this.#fetch(this.#url(path, query), {
      method,
      body: body ? JSON.stringify(body) : null,
      headers,
      signal,
    });
    this.clock.record({ dateMs: Date.parse(response.headers.get("date") ?? ""), sentMs, receivedMs });
    try {
      return await response.json();
    } catch (cause) {
      throw new ApiError(`Invalid server response: ${messageOf(cause)}`, { status: 0, cause });
    }
  }

  /**
   * @param {string} path
   * @param {Readonly<Record<string, string | number>>} query
   */
  #url(path, query) {
    const url = new URL(path, this.#base);
    for (const [field, value] of Object.entries(query)) {
      if (value !== "") url.searchParams.set(field, String(value));
    }
    return url;
  }

  /**
   * @param {URL} url
   * @param {RequestInit & { readonly headers: Record<string, string> }} options
   */
  async #fetch(url, options) {
    const accessKey = this.#accessKey;
    const headers = {
      ...options.headers,
      ...(accessKey === undefined ? {} : { authorization: `Bearer ${accessKey}` }),
    };
    /** @type {Response} */
    let response;
    try {
      response = await fetch(url, {
        ...options,
        headers,
        cache: "no-store",
        credentials: "same-origin",
        referrerPolicy: "no-referrer",
      });
    } catch (cause) {
      throw new ApiError(`Cannot reach the server: ${messageOf(cause)}`, { status: 0, cause });
    }
    const receivedMs = Date.now();
    if (!response.ok) throw await problemOf(response);
    return { response, receivedMs };
  }
}

/** @param {Response} response */
async function problemOf(response) {
  const { status } = response;
  const { code, detail } = await response.json().catch(() => ({}));
  return new ApiError(typeof detail === "string" ? detail : `The server returned HTTP ${status}.`, {
    status,
    code,
  });
}

/** @param {unknown} error */
function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

const DATE_STEP_MS = 1_000;

/**
 * Estimates the daemon's clock offset, so that lock ages are correct even if the browser's clock is not.
 * Pure.
 *
 * The `Date` header is truncated to seconds: a value D means that the daemon's clock was between D and D + 1
 * s at some point during the request. Each response narrows the bounds on the offset, and a few responses
 * give about 10 ms of precision.
 */
export class ServerClock {
  #minOffsetMs = -Infinity;
  #maxOffsetMs = Infinity;
  /** The number of clock steps detected. A step invalidates timestamps received earlier. */
  steps = 0;

  /** How far the daemon's clock is ahead of the browser's. 0 before the first response. */
  get aheadMs() {
    return this.#maxOffsetMs === Infinity ? 0 : (this.#minOffsetMs + this.#maxOffsetMs) / 2;
  }

  /**
   * Records a response's timing, in Unix milliseconds. `dateMs` is by the daemon's clock, and the other two
   * are by the browser's.
   *
   * @param {{ readonly dateMs: number, readonly sentMs: number, readonly receivedMs: number }} response
   */
  record({ dateMs, sentMs, receivedMs }) {
    if (!Number.isFinite(dateMs)) return;
    const minOffsetMs = dateMs - receivedMs;
    const maxOffsetMs = dateMs + DATE_STEP_MS - sentMs;
    const isConsistent = minOffsetMs <= this.#maxOffsetMs && maxOffsetMs >= this.#minOffsetMs;
    // Contradictory bounds mean that a clock was stepped, so discard the earlier bounds.
    if (!isConsistent) this.steps++;
    this.#minOffsetMs = isConsistent ? Math.max(this.#minOffsetMs, minOffsetMs) : minOffsetMs;
    this.#maxOffsetMs = isConsistent ? Math.min(this.#maxOffsetMs, maxOffsetMs) : maxOffsetMs;
  }

  /**
   * Returns the daemon's time when the browser's clock shows `browserMs`.
   *
   * @param {number} browserMs
   */
  at(browserMs) {
    return browserMs + this.aheadMs;
  }
}
