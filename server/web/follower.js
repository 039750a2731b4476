/**
 * Keeps the board up to date: opens the event stream and loads the lists, and repeats both whenever events
 * may be missing.
 *
 * ```text
 *   CONNECTING ──▶ LIVE ◀──▶ STALE        [#follow: stream and lists are loaded; the stream or an answer failed]
 *        └──────────┴──▶ REFUSED          [the daemon requires another access key; start() tries again]
 *                   └──▶ PAUSED           [stop: the page is hidden; start() continues]
 * ```
 *
 * A list and the stream use two connections, so an event may overtake an older list. Events that arrive while
 * a list is being loaded are therefore applied to it again. Applying an event twice does no harm, and after
 * the last one the state of the name is correct.
 *
 * @module
 */
/** @import { NameState } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { Board, BoardEvent } from "./board.js" */
import { ApiError } from "./api.js";

/** Maximum of names that the page loads: a search shows the others. */
export const NAMES_MAX = 20_000;
const PAGE_SIZE = 1_000;
/** Shortest interval between two loads of the lists, even if many events are lost, in milliseconds. */
const RELOAD_INTERVAL_MS = 3_000;
const RETRY_MS_LEAST = 500;
const RETRY_MS_MOST = 8_000;
/** Maximum of names that one update requests individually. */
const DOUBTFUL_MAX = 25;
/** Maximum of names that one update lists to check detached holders. */
const DETACHED_MAX = 100;
const STREAM_ENDED = "The daemon ended the stream of events";
const FAREWELLS = { draining: "The daemon leaves service", closing: "An administrator ended the stream" };

/** @typedef {"connecting" | "live" | "stale" | "refused" | "paused"} Phase */
/**
 * @typedef {object} FollowerOptions
 * @property {Api} api
 * @property {Board} board
 * @property {() => void} onChange Called whenever there is something new to show.
 * @property {(event: BoardEvent) => void} onEvent
 */

/** Follows one daemon. */
export class Follower {
  /** @type {Phase} */
  phase = "connecting";
  /** Why it is not live, for people. */
  why = "";
  /** The steps of the clocks at the last {@link look}. */
  #clockSteps = 0;
  /** When the daemon last answered, in milliseconds since 1970 by the browser's clock. */
  heardMs = Date.now();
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
  /** The events since each list in progress was requested. @type {Set<BoardEvent[]>} */
  #records = new Set();
  /** @type {Promise<void> | undefined} */
  #loading;
  #isLoadWanted = false;
  /** The name up to which detached holders were checked. */
  #checkedUpTo = "";
  #farewell = STREAM_ENDED;

  /** @param {FollowerOptions} options */
  constructor(options) {
    this.#options = options;
  }

  /**
   * Starts, or continues; another prefix starts anew.
   *
   * @param {string} prefix
   */
  start(prefix = this.prefix) {
    this.stop();
    if (prefix !== this.prefix) this.#forget();
    this.prefix = prefix;
    this.#abort = new AbortController();
    this.#become(this.#isLoaded ? "stale" : "connecting");
    this.#follow(this.#abort.signal);
  }

  /** Starts anew, with another access key. */
  restart() {
    this.#forget();
    this.start();
  }

  /** Closes the connection; the data stays. */
  stop() {
    this.#abort.abort();
    this.#isStreaming = false;
    this.#become("paused");
  }

  /**
   * Requests the names that events have left in doubt, and at least one thing, since an answer shows that the
   * daemon lives.
   */
  async look() {
    if (!this.#isLoaded || this.phase === "refused" || this.phase === "paused") return;
    const { api, board } = this.#options;
    try {
      const after = board.beforeDetached(this.#checkedUpTo) ?? board.beforeDetached("");
      if (after !== undefined) await this.#checkDetached(after);
      board.doubtLeft(api.clock.at(Date.now()));
      let name = board.takeDoubtful();
      if (name === undefined) await api.names({ prefix: this.prefix, after: "", limit: 1 });
      for (let count = 1; name !== undefined; count++) {
        await this.#ask(name);
        name = count < DOUBTFUL_MAX ? board.takeDoubtful() : undefined;
      }
      this.#heard();
      if (this.#clockSteps !== api.clock.steps) this.#reload();
      this.#clockSteps = api.clock.steps;
    } catch (error) {
      this.#failed(error);
    }
  }

  /**
   * Checks one page of names: no event tells that the lock of an ended daemon was released at a third one.
   *
   * @param {string} after
   */
  async #checkDetached(after) {
    const { api, board } = this.#options;
    const page = await api.names({ prefix: this.prefix, after, limit: DETACHED_MAX });
    board.doubtReleased(page, after);
    this.#checkedUpTo = page.next ?? "";
  }

  /** @param {string} name */
  async #ask(name) {
    const { api, board } = this.#options;
    try {
      await this.#snapshot(() => api.who(name), (state) => board.put(state));
    } catch (error) {
      // The right to read that name was removed.
      if (error instanceof ApiError && error.status === 403) return board.drop(name);
      board.doubt(name);
      throw error;
    }
  }

  #forget() {
    this.#lastId = undefined;
    this.#isLoaded = false;
    this.isTruncated = false;
    this.#options.board.clear();
  }

  /** @param {AbortSignal} signal */
  async #follow(signal) {
    for (let retryMs = RETRY_MS_LEAST; !signal.aborted; retryMs = Math.min(2 * retryMs, RETRY_MS_MOST)) {
      try {
        const stream = await this.#options.api.events({ prefix: this.prefix, lastId: this.#lastId, signal });
        this.#isStreaming = true;
        this.#farewell = STREAM_ENDED;
        if (this.#lastId === undefined || this.#isLoadWanted) this.#reload();
        else this.#heard();
        retryMs = RETRY_MS_LEAST;
        await this.#read(stream, signal);
        throw new ApiError(this.#farewell, { status: 0 });
      } catch (error) {
        if (signal.aborted) return;
        this.#isStreaming = false;
        this.#failed(error);
        if (this.phase === "refused") return;
      }
      // Pages that lost the same daemon must not all reconnect at the same moment.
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
      for (const event of events) this.#take(event);
      this.#lastId = lastId ?? this.#lastId;
      this.#heard();
    }
  }

  /** @param {{ readonly type: string, readonly data: string }} event */
  #take({ type, data }) {
    const { board, onEvent } = this.#options;
    if (type === "resync") return this.#reload();
    if (type === "draining" || type === "closing") {
      // The stream cannot be resumed.
      this.#lastId = undefined;
      this.#farewell = FAREWELLS[type];
      return;
    }
    /** @type {BoardEvent} */
    const event = JSON.parse(data);
    for (const record of this.#records) record.push(event);
    board.apply(event);
    onEvent(event);
  }

  /** Loads the lists soon; a call during a load repeats it. */
  #reload() {
    this.#isLoadWanted = true;
    this.#loading ??= this.#loadWhileWanted().finally(() => this.#loading = undefined);
  }

  async #loadWhileWanted() {
    while (this.#isLoadWanted && !this.#abort.signal.aborted) {
      this.#isLoadWanted = false;
      const { prefix } = this;
      try {
        await this.#load(prefix);
      } catch (error) {
        this.#isLoadWanted = true;
        this.#failed(error);
      }
      if (this.#isLoadWanted && prefix === this.prefix) await pause(RELOAD_INTERVAL_MS, this.#abort.signal);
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
        return this.#heard();
      }
      after = next;
    }
  }

  /**
   * Makes a request, stores its answer, and applies the events since the request again.
   *
   * @template T
   * @param {() => Promise<T>} ask
   * @param {(answer: T) => void} take
   * @returns {Promise<T>}
   */
  async #snapshot(ask, take) {
    const { board, onChange } = this.#options;
    /** @type {BoardEvent[]} */
    const record = [];
    this.#records.add(record);
    try {
      const answer = await ask();
      take(answer);
      for (const event of record) board.apply(event);
      onChange();
      return answer;
    } finally {
      this.#records.delete(record);
    }
  }

  #heard() {
    this.heardMs = Date.now();
    if (this.phase === "paused" || this.phase === "refused") return;
    if (this.#isStreaming && this.#isLoaded) this.#become("live");
    else this.#options.onChange();
  }

  /** @param {unknown} error */
  #failed(error) {
    if (!(error instanceof Error)) throw error;
    if (this.phase === "paused") return;
    const isRefusal = error instanceof ApiError && error.isRefusal;
    if (isRefusal) this.#abort.abort();
    this.#become(isRefusal ? "refused" : this.#isLoaded ? "stale" : "connecting", error.message);
  }

  /**
   * @param {Phase} phase
   * @param {string} why
   */
  #become(phase, why = "") {
    this.phase = phase;
    this.why = why;
    this.#options.onChange();
  }
}

/** Silence after which the stream counts as dead, in milliseconds: three heartbeats by default. */
const SILENCE_MS_MAX = 45_000;

/**
 * Yields the events of a stream, with the id for resuming it. Throws when nothing arrived for too long, not
 * even a heartbeat.
 *
 * @param {ReadableStream<string>} stream
 * @returns {AsyncGenerator<{ readonly events: readonly StreamEvent[], readonly lastId: string | undefined }>}
 */
async function* readEvents(stream) {
  const text = new EventText();
  const reader = stream.getReader();
  try {
    for (;;) {
      const { value, done } = await beforeSilence(reader.read());
      if (done) return;
      yield { events: text.read(value), lastId: text.lastId };
    }
  } finally {
    // If the stream is broken already, there is nothing to cancel.
    reader.cancel().catch(() => {});
  }
}

/**
 * Rejects when nothing arrives for too long.
 *
 * @template T
 * @param {Promise<T>} reading
 * @returns {Promise<T>}
 */
async function beforeSilence(reading) {
  const { promise, reject } = Promise.withResolvers();
  const timer = setTimeout(() => {
    reject(new ApiError(`The daemon was silent for ${SILENCE_MS_MAX / 1_000} s`, { status: 0 }));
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
export async function pause(ms, signal) {
  const { promise, resolve } = Promise.withResolvers();
  const timer = setTimeout(resolve, ms);
  signal.addEventListener("abort", resolve, { once: true });
  await promise;
  clearTimeout(timer);
  signal.removeEventListener("abort", resolve);
}

/** @typedef {{ readonly type: string, readonly data: string }} StreamEvent */

/**
 * Parses the text of an event stream, in pieces of any length. (`EventSource` cannot send an access key, so
 * the page parses the stream itself.) Pure.
 *
 * Source: WHATWG HTML section 9.2.5 (Parsing an event stream) and 9.2.6 (Interpreting an event stream).
 */
export class EventText {
  /** The id of the last event, for resuming the stream. @type {string | undefined} */
  lastId;
  #rest = "";
  #type = "";
  /** @type {string[]} */
  #data = [];

  /**
   * Takes the next piece, and returns the events that it completes.
   *
   * @param {string} piece
   * @returns {StreamEvent[]}
   */
  read(piece) {
    const lines = (this.#rest + piece).split("\n");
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
