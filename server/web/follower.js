/**
 * Keeps the board in sync with the daemon. Opens the event stream, loads the name list, and repeats both
 * whenever events may have been missed.
 *
 * ```text
 *   CONNECTING ──▶ LIVE ◀──▶ STALE        [stream and list loaded; the stream or a request failed]
 *        └──────────┴──▶ REFUSED          [a different access key is required; start() retries]
 *                   └──▶ PAUSED           [stop(): the tab is hidden; start() resumes]
 * ```
 *
 * Lists and events arrive on different connections, so an event can overtake an older list response. Events
 * received during a list request are therefore replayed on top of the response. This converges because
 * applying an event is idempotent.
 *
 * @module
 */
/** @import { Api } from "./api.js" */
/** @import { Board, BoardEvent } from "./board.js" */
import { ApiError } from "./api.js";
import { HOLDERS_MAX } from "./board.js";

/** The maximum number of names to load. The rest are reachable by prefix search. */
const NAMES_MAX = 20_000;
const PAGE_SIZE = 1_000;
/** Rate limit for reloading the list when events keep being dropped. */
const RELOAD_INTERVAL_MS = 3_000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 8_000;
/** The maximum number of stale names to refetch per poll. */
const REFETCH_MAX = 25;
/** The page size for checking detached holders, one page per poll. */
const DETACHED_MAX = 100;
const STREAM_ENDED = "The server closed the event stream";
const CLOSE_MESSAGES = {
  draining: "The server is shutting down",
  closing: "An administrator closed the stream",
};

/** @typedef {"connecting" | "live" | "stale" | "refused" | "paused"} Phase */
/**
 * @typedef {object} FollowerOptions
 * @property {Api} api
 * @property {Board} board
 * @property {() => void} onChange Called whenever there is something new to show.
 * @property {(event: BoardEvent) => void} onEvent
 */

export class Follower {
  /** @type {Phase} */
  phase = "connecting";
  /** The message to display while the phase is not "live". */
  why = "";
  /** The number of clock steps seen by the last {@link poll}. */
  #clockSteps = 0;
  /** The time of the daemon's last response, in Unix milliseconds by the browser's clock. */
  lastResponseMs = Date.now();
  /** Whether there are more names than the page loads. */
  isTruncated = false;
  /** The prefix of all names on the board. */
  prefix = "";
  #options;
  #abort = new AbortController();
  /** @type {string | undefined} */
  #lastId;
  #isStreaming = false;
  #isLoaded = false;
  /** For each in-flight request, the events received since it was sent. @type {Set<BoardEvent[]>} */
  #replayBuffers = new Set();
  /** @type {Promise<void> | undefined} */
  #loading;
  #needsLoad = false;
  /** The name up to which detached holders were checked. */
  #checkedUpTo = "";
  #closeMessage = STREAM_ENDED;

  /** @param {FollowerOptions} options */
  constructor(options) {
    this.#options = options;
  }

  /**
   * Starts or resumes syncing. Changing the prefix discards the loaded data.
   *
   * @param {string} prefix
   */
  start(prefix = this.prefix) {
    this.stop();
    if (prefix !== this.prefix) this.#reset();
    this.prefix = prefix;
    this.#abort = new AbortController();
    this.#setPhase(this.#isLoaded ? "stale" : "connecting");
    this.#follow(this.#abort.signal);
  }

  /** Discards all data and starts again, after the access key has changed. */
  restart() {
    this.#reset();
    this.start();
  }

  /** Disconnects but keeps the loaded data. */
  stop() {
    this.#abort.abort();
    this.#isStreaming = false;
    this.#setPhase("paused");
  }

  /** Refetches stale names. Always sends at least one request, as a liveness check. */
  async poll() {
    if (!this.#isLoaded || this.phase === "refused" || this.phase === "paused") return;
    const { api, board } = this.#options;
    try {
      const after = board.beforeDetached(this.#checkedUpTo) ?? board.beforeDetached("");
      if (after !== undefined) await this.#checkDetached(after);
      board.markExpiredStale(api.clock.at(Date.now()));
      let name = board.takeStale();
      if (name === undefined) await api.names({ prefix: this.prefix, after: "", limit: 1 });
      for (let count = 1; name !== undefined; count++) {
        await this.#refetch(name);
        name = count < REFETCH_MAX ? board.takeStale() : undefined;
      }
      this.#onResponse();
      if (this.#clockSteps !== api.clock.steps) this.#reload();
      this.#clockSteps = api.clock.steps;
    } catch (error) {
      this.#failed(error);
    }
  }

  /**
   * Marks the data as stale, until the next response, if the daemon has sent nothing since a request.
   *
   * @param {number} sentMs The time of the request, by the browser's clock.
   */
  checkResponseSince(sentMs) {
    if (this.phase !== "live" || this.lastResponseMs > sentMs) return;
    this.#setPhase("stale", "The server is not responding");
  }

  /**
   * Checks one page of names for detached holders that are gone. No event is sent when an exited daemon's
   * lock is resumed and released on a third daemon.
   *
   * @param {string} after
   */
  async #checkDetached(after) {
    const { api, board } = this.#options;
    const page = await api.names({ prefix: this.prefix, after, limit: DETACHED_MAX });
    board.markReleasedStale(page, after);
    this.#checkedUpTo = page.next ?? "";
  }

  /** @param {string} name */
  async #refetch(name) {
    const { api, board } = this.#options;
    const isLarge = (board.get(name)?.heldCount ?? 0) > HOLDERS_MAX;
    try {
      await this.#snapshot(() => isLarge ? api.whoBounded(name) : api.who(name), (state) => board.put(state));
    } catch (error) {
      // Permission to read this name was revoked.
      if (error instanceof ApiError && error.status === 403) return board.drop(name);
      board.markStale(name);
      throw error;
    }
  }

  #reset() {
    this.#lastId = undefined;
    this.#isLoaded = false;
    this.isTruncated = false;
    this.#options.board.clear();
  }

  /** @param {AbortSignal} signal */
  async #follow(signal) {
    for (let retryMs = RETRY_MS_MIN; !signal.aborted; retryMs = Math.min(2 * retryMs, RETRY_MS_MAX)) {
      try {
        const stream = await this.#options.api.events({ prefix: this.prefix, lastId: this.#lastId, signal });
        this.#isStreaming = true;
        this.#closeMessage = STREAM_ENDED;
        if (this.#lastId === undefined || this.#needsLoad) this.#reload();
        else this.#onResponse();
        retryMs = RETRY_MS_MIN;
        await this.#read(stream, signal);
        throw new ApiError(this.#closeMessage, { status: 0 });
      } catch (error) {
        if (signal.aborted) return;
        this.#isStreaming = false;
        this.#failed(error);
        if (this.phase === "refused") return;
      }
      // Add jitter so that browsers do not all reconnect at once.
      await pause(retryMs * (0.75 + Math.random() / 2), signal);
    }
  }

  /**
   * @param {ReadableStream<string>} stream
   * @param {AbortSignal} signal
   */
  async #read(stream, signal) {
    for await (const { events, lastId } of readEvents(stream)) {
      if (signal.aborted) return;
      for (const event of events) this.#handleEvent(event);
      this.#lastId = lastId ?? this.#lastId;
      this.#onResponse();
    }
  }

  /** @param {{ readonly type: string, readonly data: string }} event */
  #handleEvent({ type, data }) {
    const { board, onEvent } = this.#options;
    if (type === "resync") return this.#reload();
    if (type === "draining" || type === "closing") {
      // The stream cannot be resumed.
      this.#lastId = undefined;
      this.#closeMessage = CLOSE_MESSAGES[type];
      return;
    }
    /** @type {BoardEvent} */
    const event = JSON.parse(data);
    for (const replayBuffer of this.#replayBuffers) replayBuffer.push(event);
    board.apply(event);
    onEvent(event);
  }

  /** Schedules a reload of the list. A call during a load causes one more load. */
  #reload() {
    this.#needsLoad = true;
    this.#loading ??= this.#loadWhileNeeded().finally(() => this.#loading = undefined);
  }

  async #loadWhileNeeded() {
    while (this.#needsLoad && !this.#abort.signal.aborted) {
      this.#needsLoad = false;
      const { prefix } = this;
      try {
        await this.#load(prefix);
      } catch (error) {
        this.#needsLoad = true;
        this.#failed(error);
      }
      if (this.#needsLoad && prefix === this.prefix) await pause(RELOAD_INTERVAL_MS, this.#abort.signal);
    }
  }

  /** @param {string} prefix */
  async #load(prefix) {
    let after = "";
    for (let count = 0; prefix === this.prefix;) {
      const query = { prefix, after, limit: PAGE_SIZE };
      const { next } = await this.#snapshot(() => this.#options.api.names(query), (page) => {
        if (prefix === this.prefix) this.#options.board.putPage(page, query);
      });
      count += PAGE_SIZE;
      this.isTruncated = next !== null && count >= NAMES_MAX;
      if (next === null || this.isTruncated) {
        this.#isLoaded = true;
        return this.#onResponse();
      }
      after = next;
    }
  }

  /**
   * Fetches and stores a snapshot, then replays the events that arrived during the request.
   *
   * @template T
   * @param {() => Promise<T>} fetchSnapshot
   * @param {(snapshot: T) => void} store
   * @returns {Promise<T>}
   */
  async #snapshot(fetchSnapshot, store) {
    const { board, onChange } = this.#options;
    /** @type {BoardEvent[]} */
    const replayBuffer = [];
    this.#replayBuffers.add(replayBuffer);
    try {
      const snapshot = await fetchSnapshot();
      store(snapshot);
      for (const event of replayBuffer) board.apply(event);
      onChange();
      return snapshot;
    } finally {
      this.#replayBuffers.delete(replayBuffer);
    }
  }

  #onResponse() {
    this.lastResponseMs = Date.now();
    if (this.phase === "paused" || this.phase === "refused") return;
    if (this.#isStreaming && this.#isLoaded) this.#setPhase("live");
    else this.#options.onChange();
  }

  /** @param {unknown} error */
  #failed(error) {
    if (!(error instanceof Error)) throw error;
    if (this.phase === "paused") return;
    const isRefusal = error instanceof ApiError && error.isAuthError;
    if (isRefusal) this.#abort.abort();
    const retryPhase = this.#isLoaded ? "stale" : "connecting";
    this.#setPhase(isRefusal ? "refused" : retryPhase, error.message);
  }

  /**
   * @param {Phase} phase
   * @param {string} why
   */
  #setPhase(phase, why = "") {
    this.phase = phase;
    this.why = why;
    this.#options.onChange();
  }
}

/** The stream's idle timeout: three default heartbeat intervals. */
const SILENCE_MS_MAX = 45_000;

/**
 * Yields batches of events with the id to resume from. Throws when the idle timeout expires.
 *
 * @param {ReadableStream<string>} stream
 * @returns {AsyncGenerator<{ readonly events: readonly StreamEvent[], readonly lastId: string | undefined }>}
 */
async function* readEvents(stream) {
  const parser = new SseParser();
  const reader = stream.getReader();
  try {
    for (;;) {
      const { value, done } = await withIdleTimeout(reader.read());
      if (done) return;
      yield { events: parser.read(value), lastId: parser.lastId };
    }
  } finally {
    // If the stream is broken already, there is nothing to cancel.
    reader.cancel().catch(() => {});
  }
}

/**
 * Applies the idle timeout to a read.
 *
 * @template T
 * @param {Promise<T>} reading
 * @returns {Promise<T>}
 */
async function withIdleTimeout(reading) {
  const { promise, reject } = Promise.withResolvers();
  const timer = setTimeout(() => {
    reject(new ApiError(`No heartbeat from the server for ${SILENCE_MS_MAX / 1_000} s`, { status: 0 }));
  }, SILENCE_MS_MAX);
  try {
    return await Promise.race([reading, promise]);
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Resolves after `ms` milliseconds, or when the signal is aborted.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 */
async function pause(ms, signal) {
  const { promise, resolve } = Promise.withResolvers();
  const timer = setTimeout(resolve, ms);
  signal.addEventListener("abort", resolve, { once: true });
  await promise;
  clearTimeout(timer);
  signal.removeEventListener("abort", resolve);
}

/** @typedef {{ readonly type: string, readonly data: string }} StreamEvent */

/**
 * An incremental Server-Sent Events parser, needed because `EventSource` cannot send an Authorization header.
 * Pure.
 *
 * Source: WHATWG HTML section 9.2.5 (Parsing an event stream) and 9.2.6 (Interpreting an event stream).
 */
export class SseParser {
  /** The id of the last event, for resuming the stream. @type {string | undefined} */
  lastId;
  #rest = "";
  #type = "";
  /** @type {string[]} */
  #data = [];

  /**
   * Adds a chunk of input and returns the events that are now complete.
   *
   * @param {string} chunk
   * @returns {StreamEvent[]}
   */
  read(chunk) {
    const lines = (this.#rest + chunk).split("\n");
    this.#rest = lines.pop() ?? "";
    return lines.flatMap((line) => this.#readLine(line.endsWith("\r") ? line.slice(0, -1) : line));
  }

  /**
   * @param {string} line
   * @returns {StreamEvent[]}
   */
  #readLine(line) {
    if (line === "") return this.#dispatch();
    const colon = line.indexOf(":");
    const field = colon === -1 ? line : line.slice(0, colon);
    const value = colon === -1 ? "" : line.slice(colon + 1).replace(/^ /, "");
    if (field === "event") this.#type = value;
    if (field === "data") this.#data.push(value);
    if (field === "id") this.lastId = value;
    return [];
  }

  /** @returns {StreamEvent[]} */
  #dispatch() {
    const type = this.#type === "" ? "message" : this.#type;
    const data = this.#data.join("\n");
    this.#type = "";
    this.#data = [];
    return data === "" ? [] : [{ type, data }];
  }
}
