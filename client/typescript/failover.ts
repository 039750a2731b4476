/**
 * Selects the server and session for a client. When a session ends, the client opens a new session on the
 * next reachable server and retries pending requests there. Locks that were already held are reported as lost
 * and are never reacquired automatically.
 *
 * ```text
 * IDLE      → SEARCHING [open, session]     the first request needs a session
 * SEARCHING → IDLE      [#connectOnDemand]  there has never been a session, and no request waits for one
 * SEARCHING → CONNECTED [#openSession]      a server accepted a new session
 * CONNECTED → CONNECTED [#resume]           the connection dropped and the session was resumed
 * CONNECTED → SEARCHING [#failOver]         the session ended, or its server is draining
 * any other → CLOSED    [#shutDown]         the application closed the client, or it cannot reconnect
 * ```
 *
 * @module
 */
import { childController, onAbort } from "./abort.ts";
import type { Dial } from "./address.ts";
import { assert } from "./assert.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import { CONNECTION_LOST } from "./connection.ts";
import {
  AccessDeniedError,
  ConnectionError,
  isDisconnect,
  LockError,
  notConnected,
  sentence,
} from "./errors.ts";
import { STOP_MS_MAX } from "./expiry_timer.ts";
import { KnownStores } from "./known_stores.ts";
import type { Lock } from "./lock.ts";
import { type ErrorCode, isErrorCode } from "../protocol/codes.ts";
import type { HelloResponse, Operation, ResponseByOperation } from "../protocol/messages.ts";
import { Session, type SessionEvents, type SessionOptions } from "./session.ts";
import { proxyAdvice } from "./host.ts";
import { type OpenTransport, PENDING_LOOKUPS } from "./transport/transport.ts";
import { type ConnectedEvent, StatusEmitter, type WatchListener } from "./watch.ts";

/** Minimum remaining time that justifies another round of connection attempts. */
const ROUND_MS_MIN = 100;
/** A timer that fires this late indicates that the event loop was blocked. */
const LATE_MS = 100;
/** Upper bounds for the first backoff delay and for all later delays. */
const BACKOFF_MS_FIRST = 100;
export const BACKOFF_MS_MAX = 5_000;
/** Backoff cap during a resume. It is lower than usual because held locks are about to expire. */
const RESUME_MS_MAX = 1_000;
/**
 * How long to wait for a server before trying the next in parallel, and for the last server before starting a
 * new round.
 */
const HEAD_START_MS = 1_000;
const ROUND_MS = 5_000;
/**
 * How long a slow attempt continues in the background. With a dead name server, each DNS lookup takes
 * 5 to 20 s.
 */
const BACKGROUND_ATTEMPT_MS = 20_000;
/** Browsers allow only one pending WebSocket handshake per server (RFC 6455, 4.1). */
const IS_BROWSER = /^Mozilla/.test(globalThis.navigator?.userAgent ?? "");
/** Internal abort reason that cancels the remaining attempts once one has succeeded. */
const FOUND = new ConnectionError(CONNECTION_LOST);
/** A shared abort reason, because the default reason costs a stack trace each time. */
const NO_LONGER_NEEDED = new ConnectionError(CONNECTION_LOST);

/** Operations that are safe to retry in another session. */
const REPEATABLE: ReadonlySet<Operation> = new Set([
  ...["who", "explain", "list", "history", "top", "overview"] as const,
  ...["jobs", "sessions", "status", "health"] as const,
  ...["startAttempt", "getLease", "renewLease", "releaseLease", "registerJob"] as const,
]);

export interface FailoverOptions {
  /** The servers, at least one, in the order in which they are tried. */
  readonly servers: readonly URL[];
  readonly dial: Dial;
  readonly clock: Clock;
  /** Returns a random number from 0 to 1. */
  readonly random: () => number;
  /** Client details sent in the hello of each session. */
  readonly helloFields: Pick<
    SessionOptions,
    "client" | "accessKey" | "graceMs" | "defaultGrace" | "jobsOnly" | "queryOnly" | "omitsAdvice"
  >;
  /** See `ConnectOptions.prefix`. */
  readonly prefix?: string | undefined;
  /** Total connection timeout across all servers. */
  readonly connectTimeoutMs: number;
  /** If false, the client closes when its first session ends. */
  readonly reconnect: boolean;
  /** Called when the client was closed and all its connections have ended. */
  readonly onClosed: () => void;
}

export interface SessionWait {
  /** Time limit in milliseconds; at most `connectTimeoutMs`. */
  readonly limitMs?: number;
  readonly signal?: AbortSignal | undefined;
  /** Position among the waiting callers. Defaults to last. See {@link Failover.nextSequence}. */
  readonly sequence?: number;
  /** Whether to give up once every server has failed. */
  readonly isTry?: boolean;
}

/** A live session and its server. */
interface LiveSession {
  readonly session: Session;
  address: URL;
  /** When the current connection was opened. */
  sinceMs: number;
}

type State =
  /** There is no connection and no timer. */
  | { readonly name: "idle" }
  /**
   * Requests wait up to `connectTimeoutMs` for a new session. Servers are tried in order, with exponential
   * backoff between rounds. If a server is slow to respond, the next is tried in parallel.
   */
  | { readonly name: "searching"; readonly search: AbortController }
  /**
   * Requests use the current session. During a resume, lock requests wait for the outcome and other requests
   * wait up to `connectTimeoutMs`.
   */
  | { readonly name: "connected"; readonly current: LiveSession }
  /**
   * Requests are rejected with `error`. Once `closed` resolves, the only timers and connections that remain
   * are those of sessions whose work has outlasted the wait. They do not keep the process alive.
   */
  | { readonly name: "closed"; readonly error: ConnectionError };

/** The latest connection error for each server. */
type Failures = Map<URL, ConnectionError>;

/** Connection attempts that are still opening their transport. */
type Opening = Map<URL, AbortController>;

interface Waiter {
  readonly sequence: number;
  readonly isTry: boolean;
  /** Receives undefined on timeout or when the client closes. */
  resolve(session: Session | undefined): void;
  reject(reason: unknown): void;
}

/** A watch that is restarted in each new session. */
interface PersistentWatch {
  readonly prefix: string;
  readonly listener: WatchListener;
  /** The session in which the watch is running or starting. */
  session: Session;
  /** The watch id in that session, once the server has confirmed the watch. */
  id: number | undefined;
}

/** Keeps one client connected to one of its servers. */
export class Failover implements SessionEvents {
  readonly status: StatusEmitter = new StatusEmitter();
  readonly clock: Clock;
  readonly #options: FailoverOptions;
  readonly #entries = new Map<Session, LiveSession>();
  readonly #waiters = new Set<Waiter>();
  readonly #watches = new Set<PersistentWatch>();
  readonly #tasks = new Set<Promise<void>>();
  /** See {@link fork}. */
  readonly #forks = new Map<number, Failover>();
  readonly #parent: Failover | undefined;
  /** Shared with forks. */
  readonly #stores: KnownStores;
  readonly #closing = new AbortController();
  /** Aborted when the client is closed, and no session keeps a lock for running work any longer. */
  readonly #resuming = new AbortController();
  /** Aborted when the application calls `close`. */
  readonly #quitting = new AbortController();
  #state: State = { name: "idle" };
  /** The most recent session, even if it has ended. */
  #last: Session | undefined;
  /** Index of the server to try first. */
  #next = 0;
  /** Failed rounds since the last stable connection. Determines the backoff delay. */
  #rounds = 0;
  #lastSequence = 0;
  /** Why the last round of the search, or of resuming the current session, failed. */
  #failure: ConnectionError | undefined;
  /** Whether a request has failed without waiting since the last round. */
  #wasNeeded = false;
  #resolveClosed!: (error: ConnectionError | null) => void;

  /** Resolves to null after `close`, or to the error that shut the client down. Never rejects. */
  readonly closed: Promise<ConnectionError | null> = new Promise((resolve) => this.#resolveClosed = resolve);

  /** Does no I/O. The first call of {@link session} connects. */
  constructor(options: FailoverOptions, parent?: Failover) {
    this.#options = options;
    this.#parent = parent;
    this.#stores = parent ? parent.#stores : new KnownStores();
    this.clock = options.clock;
  }

  /**
   * Opens the initial session on the first server that accepts the client.
   *
   * @throws {ConnectionError} if no server accepts the client within `connectTimeoutMs`.
   * @throws `signal.reason` if `signal` aborts.
   */
  static async open(options: FailoverOptions, signal: AbortSignal): Promise<Failover> {
    const failover = new Failover(options);
    const search = failover.#startSearch(signal);
    const untilMs = options.clock.now() + options.connectTimeoutMs;
    try {
      await failover.#search(search, untilMs);
      // The session may have ended immediately. In that case, wait for its replacement.
      await failover.session({ limitMs: untilMs - options.clock.now(), signal });
      return failover;
    } catch (error) {
      search.abort(NO_LONGER_NEEDED);
      await failover.close();
      if (error === signal.reason || !(error instanceof ConnectionError)) throw error;
      throw forCaller(error);
    }
  }

  /** The hello response of the most recent session, or undefined if the client has never connected. */
  get hello(): HelloResponse | undefined {
    return this.#last?.hello ?? this.#parent?.hello;
  }

  /** See `ConnectInternals.omitsAdvice`. */
  get omitsAdvice(): boolean {
    return this.#options.helloFields.omitsAdvice === true;
  }

  /** The requested grace period: 0 for none, or undefined if the server chooses it. */
  get graceMs(): number | undefined {
    const { graceMs = 0, defaultGrace } = this.#options.helloFields;
    return defaultGrace ? undefined : graceMs;
  }

  /** The client that this one was forked from, or else this one. */
  get root(): Failover {
    return this.#parent ?? this;
  }

  get prefix(): string | undefined {
    return this.#options.prefix;
  }

  /** Returns the client for the same servers that has this grace period. It closes with this one. */
  fork(graceMs: number): Failover {
    const known = this.#forks.get(graceMs);
    if (known && known.#state.name !== "closed") return known;
    const helloFields = { ...this.#options.helloFields, graceMs, defaultGrace: undefined };
    const onClosed = () => {
      if (this.#forks.get(graceMs) === fork) this.#forks.delete(graceMs);
    };
    const fork = new Failover({ ...this.#options, helloFields, onClosed }, this);
    const state = this.#state;
    const { servers } = this.#options;
    fork.#next = state.name === "connected" ? servers.indexOf(state.current.address) : this.#next;
    this.#forks.set(graceMs, fork);
    if (state.name === "closed") void this.closed.then((reason) => fork.#shutDown(state.error, reason));
    return fork;
  }

  /** Estimated server time in Unix milliseconds, or undefined if the server does not report its time. */
  get serverMs(): number | undefined {
    return this.#last?.serverMs;
  }

  /** The session for new requests, or undefined while searching. */
  get current(): Session | undefined {
    // Expire the session if its time ran out during a stall. Otherwise the server would grant it locks that
    // no caller receives.
    if (this.#state.name === "connected") this.#state.current.session.remainingMs();
    return this.#state.name === "connected" ? this.#state.current.session : undefined;
  }

  /** All live sessions: the current session, earlier sessions that still hold locks, and those of forks. */
  get sessions(): readonly Session[] {
    return [...this.#entries.keys(), ...[...this.#forks.values()].flatMap(({ sessions }) => sessions)];
  }

  /** Throws a {@link ConnectionError} if the client is reconnecting, and every server has already failed. */
  throwIfUnreachable(): void {
    if (!this.#failure || this.#state.name === "idle" || this.#state.name === "closed") return;
    this.#wasNeeded = true;
    throw forCaller(this.#failure);
  }

  /**
   * Waits for a usable session. If request order matters, check {@link current} first to avoid an `await`.
   *
   * @throws {ConnectionError} on timeout.
   * @throws `signal.reason` if `signal` aborts.
   */
  async session(
    { limitMs = Infinity, signal, sequence = Infinity, isTry = false }: SessionWait = {},
  ): Promise<Session> {
    signal?.throwIfAborted();
    if (this.#state.name === "closed") throw this.#unreachable(0);
    if (this.#state.name === "connected") return this.#state.current.session;
    let waiter!: Waiter;
    const promise = new Promise<Session | undefined>((resolve, reject) =>
      waiter = { sequence, isTry, resolve, reject }
    );
    const ms = Math.min(limitMs, this.#options.connectTimeoutMs);
    const cancel = this.#startTimeout(ms, () => waiter.resolve(undefined));
    const unlisten = onAbort(signal, () => waiter.reject(signal?.reason));
    this.#waiters.add(waiter);
    if (this.#state.name === "idle") this.#run(this.#connectOnDemand());
    try {
      const session = await keepingAlive(this.clock, promise);
      if (session === undefined) throw this.#unreachable(ms);
      return session;
    } catch (error) {
      throw this.#failure && error === this.#failure ? forCaller(this.#failure) : error;
    } finally {
      cancel();
      unlisten();
      this.#waiters.delete(waiter);
    }
  }

  /**
   * Sends a request on any available session. Some operations are retried in a new session if theirs ends. A
   * request that timed out is never sent later. Calls `onRepeat` if a server may have executed an earlier
   * copy.
   */
  async request<O extends Operation>(
    op: O,
    fields: object,
    onRepeat?: () => void,
  ): Promise<ResponseByOperation[O]> {
    for (;;) {
      // A draining server still serves reads.
      const session = this.current ?? this.sessions.find(({ isConnected }) => isConnected) ??
        await this.session();
      const { hello } = session;
      const { id, response } = session.requests.send(op, fields, (response) => response);
      const stop = this.#onDisconnectTimeout(session, (error) => session.requests.fail(id, error));
      try {
        return await response;
      } catch (error) {
        const isOver = isDisconnect(error) && session.end !== undefined;
        if (isOver || session.hello !== hello) onRepeat?.();
        if (!REPEATABLE.has(op) || !isOver || !this.hasLeft(session)) throw error;
      } finally {
        stop();
      }
    }
  }

  /** Returns the next sequence number, which keeps requests in call order when they move to a new session. */
  nextSequence(): number {
    return ++this.#lastSequence;
  }

  /**
   * Checks `session` every `connectTimeoutMs` and calls `giveUp` if it is disconnected. Returns a cancel
   * function.
   */
  #onDisconnectTimeout(session: Session, giveUp: (error: LockError) => void): () => void {
    const ms = this.#options.connectTimeoutMs;
    let cancel = this.clock.after(ms, () => {
      if (session.isConnected) cancel = this.#onDisconnectTimeout(session, giveUp);
      else if (session.refusal?.code === "UNAUTHENTICATED") giveUp(new AccessDeniedError(session.refusal));
      else giveUp(this.#unreachable(ms));
    });
    return () => cancel();
  }

  /** Whether the client has moved on from `session`, so that its failed requests can be retried elsewhere. */
  hasLeft(session: Session): boolean {
    return this.#options.reconnect && this.#state.name !== "closed" && this.current !== session;
  }

  /**
   * Starts a watch and returns its stop function. Rejects if the server refuses it or the session ends first.
   */
  async watch(prefix: string, listener: WatchListener): Promise<() => void> {
    const session = this.current ?? await this.session();
    const watch: PersistentWatch = { prefix, listener, session, id: undefined };
    this.#watches.add(watch);
    try {
      const id = await session.watch(prefix, listener);
      // The watch may have moved to a new session before the response arrived.
      if (watch.session === session) watch.id = id;
    } catch (error) {
      if (watch.session === session) {
        this.#watches.delete(watch);
        throw error;
      }
    }
    return () => {
      this.#watches.delete(watch);
      if (watch.id !== undefined) watch.session.unwatch(watch.id);
    };
  }

  /** Closes all sessions as `Session.close` does. Idempotent. */
  close(): Promise<void> {
    for (const each of [this, ...this.#forks.values()]) each.#quitting.abort(NO_LONGER_NEEDED);
    return this.#shutDown(new ConnectionError("Session ended: the client was closed."), null);
  }

  onDetached(session: Session, error: ConnectionError): void {
    const entry = this.#entries.get(session);
    if (entry === undefined) return;
    this.#emitDisconnected(entry, error, true);
    const search = childController(this.#resuming.signal);
    this.#run(this.#resume(entry, search).finally(() => search.abort(NO_LONGER_NEEDED)));
  }

  onDraining(session: Session, closesInMs: number): void {
    const entry = this.#entries.get(session);
    if (entry === undefined || this.#state.name === "closed") return;
    this.status.emit({ type: "draining", ...statusFields(entry), closesIn: closesInMs });
    if (this.#options.reconnect) this.#failOver(entry);
  }

  onEnded(session: Session, error: ConnectionError): void {
    const entry = this.#entries.get(session);
    this.#entries.delete(session);
    if (entry === undefined || this.#state.name === "closed") return;
    if (session.isConnected) {
      // The session expired locally (after a stall, say), but the server may have heard from it
      // since. End the session there too, after giving holders time to stop. `close` skips that delay.
      const timeToStop = pause(this.clock, STOP_MS_MAX, this.#quitting.signal);
      this.#run(timeToStop.then(() => session.close(error)));
    }
    this.#emitDisconnected(entry, error, false);
    if (!this.#options.reconnect) return void this.#shutDown(error, error);
    this.#failOver(entry);
  }

  onReleaseFailed({ name }: Pick<Lock, "name">, error: LockError): void {
    this.status.emit({ type: "release-failed", name, error });
  }

  /** If `entry` is the current session, searches for a new one, starting with the next server. */
  #failOver(entry: LiveSession): void {
    if (!this.#isCurrent(entry)) return;
    const { servers } = this.#options;
    this.#next = (servers.indexOf(entry.address) + 1) % servers.length;
    this.#run(this.#reconnect());
  }

  #isCurrent(entry: LiveSession): boolean {
    return this.#state.name === "connected" && this.#state.current === entry;
  }

  /** Enters SEARCHING. Aborting `signal` or the returned controller stops the search. */
  #startSearch(signal: AbortSignal): AbortController {
    const { name } = this.#state;
    assert(name === "idle" || name === "connected", "the client is idle or connected");
    // Clear the last error, or requests with `wait: 0` would fail with it before any server is tried.
    this.#failure = undefined;
    this.#state = { name: "searching", search: childController(signal) };
    return this.#state.search;
  }

  #isSearching(search: AbortController): boolean {
    return this.#state.name === "searching" && this.#state.search === search;
  }

  /**
   * Opens the first session. It gives up when no request waits any more, so that a program whose server is
   * down can still exit. Even a permanent error fails only the waiting requests.
   */
  async #connectOnDemand(): Promise<void> {
    assert(this.#last === undefined, "an idle client has no session");
    const search = this.#startSearch(this.#closing.signal);
    try {
      await this.#search(search, Infinity, () => this.#waiters.size > 0);
    } catch (error) {
      if (!(error instanceof ConnectionError)) throw error;
      if (!this.#isSearching(search)) return;
      this.#state = { name: "idle" };
      this.#failure = error;
      for (const waiter of this.#waiters) waiter.reject(error);
    } finally {
      search.abort(NO_LONGER_NEEDED);
    }
  }

  async #reconnect(): Promise<void> {
    const search = this.#startSearch(this.#closing.signal);
    try {
      if (this.#rounds > 0) await this.#backOff(this.#delayMs(this.#rounds), search.signal);
      await this.#search(search);
    } catch (error) {
      if (!(error instanceof ConnectionError)) throw error;
      void this.#shutDown(error, error);
    } finally {
      search.abort(NO_LONGER_NEEDED);
    }
  }

  /**
   * Tries the servers in rounds until one accepts a new session.
   *
   * @throws {ConnectionError} if every server failed permanently, `untilMs` has passed, or `isNeeded` returns
   * false after a round.
   */
  async #search(search: AbortController, untilMs = Infinity, isNeeded = () => true): Promise<void> {
    const { servers, connectTimeoutMs } = this.#options;
    const failures: Failures = new Map();
    const opening: Opening = new Map();
    let roundMs = connectTimeoutMs;
    // Only the first round skips servers whose store is unavailable.
    let needsStore = servers.length > 1;
    for (;;) {
      const addresses = [...servers.slice(this.#next), ...servers.slice(0, this.#next)];
      for (const [index, address] of addresses.entries()) {
        const headStartMsMax = index < servers.length - 1 ? HEAD_START_MS : ROUND_MS;
        const headStartMs = Math.min(roundMs / servers.length, headStartMsMax);
        try {
          return await this.#tryServer(
            { address, headStartMs, search, failures, opening },
            (open, signal) => this.#openSession({ address, search, needsStore }, open, signal),
          );
        } catch (error) {
          if (search.signal.reason === FOUND) return;
          if (search.signal.aborted || !(error instanceof ConnectionError)) throw error;
        }
      }
      const error = combineFailures(failures);
      const leftMs = untilMs - this.clock.now();
      const areAllPermanent = [...failures.values()].every((failure) => isPermanent(failure, !!this.hello));
      if (areAllPermanent || leftMs < ROUND_MS_MIN) throw error;
      this.#failure = error;
      for (const waiter of this.#waiters) if (waiter.isTry) waiter.reject(error);
      const delayMs = Math.min(this.#delayMs(this.#rounds), leftMs / 2);
      await this.#retryAfter(delayMs, error, search.signal);
      if (!isNeeded()) throw error;
      roundMs = Math.min(connectTimeoutMs, leftMs - delayMs);
      needsStore = false;
      this.#rounds++;
    }
  }

  /**
   * Opens a session and makes it current. With `needsStore`, skips a server whose store is unavailable, since
   * another server may be healthy ([P-106]).
   */
  async #openSession(
    { address, search, needsStore }: { address: URL; search: AbortController; needsStore: boolean },
    openTransport: OpenTransport,
    signal: AbortSignal,
  ): Promise<void> {
    const { helloFields, prefix, clock } = this.#options;
    const options = { ...helloFields, prefix, clock, events: this };
    const session = await Session.open(openTransport, options, signal);
    const mismatch = this.#stores.meet(formatAddress(address), session.hello.storeId);
    if (signal.aborted || mismatch || (needsStore && session.hello.storeUnavailable)) {
      this.#run(session.close(FOUND));
      signal.throwIfAborted();
      throw mismatch ??
        new ConnectionError("the server's store is unavailable", { code: "STORE_UNAVAILABLE" });
    }
    assert(this.#isSearching(search), "the search is current");
    search.abort(FOUND);
    const entry = { session, address, sinceMs: this.clock.now() };
    this.#entries.set(session, entry);
    this.#state = { name: "connected", current: entry };
    this.#last = session;
    this.status.emit({ type: "connected", ...statusFields(entry), resumed: false });
    for (const watch of this.#watches) void this.#moveWatch(watch, session);
    this.#failure = undefined;
    const waiters = [...this.#waiters].sort((one, other) => one.sequence < other.sequence ? -1 : 1);
    for (const waiter of waiters) waiter.resolve(session);
    // Replay state changes that occurred before the session was registered in `#entries`.
    if (session.end !== undefined) this.onEnded(session, session.end);
    else if (session.isDraining) this.onDraining(session, 0);
    else if (!session.isConnected) {
      this.onDetached(session, new ConnectionError(`${CONNECTION_LOST}.`));
    }
  }

  /**
   * Tries to resume a detached session until that succeeds, the grace period expires, or a server confirms
   * that the session is gone. Any daemon of the store can resume a session. An idle session is resumed too,
   * because only a resume reveals whether a request that failed as "unavailable" was granted ([P-109]).
   */
  async #resume(entry: LiveSession, search: AbortController): Promise<void> {
    const { session, address: home } = entry;
    const others = this.#options.servers.filter((address) => address !== home);
    const addresses = session.wasSilent ? [...others, home] : [home, ...others];
    const rounds = this.#rounds;
    // A lock's TTL may be shorter than the grace period, so cap the delay to fit several attempts into it.
    const delayMs = (round: number) =>
      Math.min(this.#delayMs(round), RESUME_MS_MAX, Math.max(session.locks.remainingMs() / 4, ROUND_MS_MIN));
    if (rounds > 0) await pause(this.clock, delayMs(rounds - 1), search.signal);
    const failures: Failures = new Map();
    const opening: Opening = new Map();
    // Each hello cancels the previous one. Double the timeout after an unanswered hello so a slow server can
    // finish.
    let doubledTimeoutMs = 0;
    for (let round = rounds;; round++) {
      for (const address of addresses) {
        if (session.end !== undefined) return;
        const headStartMs = Math.max(
          HEAD_START_MS,
          Math.min(doubledTimeoutMs, session.remainingMs() * 2 / 3),
        );
        try {
          return await this.#tryServer(
            { address, headStartMs, search, failures, opening },
            async (open, signal) => {
              await resumeAt(session, address, open, signal);
              search.abort(FOUND);
              // A resume cannot change stores, so the session continues whatever other addresses have.
              this.#stores.meet(formatAddress(address), session.hello.storeId);
              if (this.#isCurrent(entry)) this.#failure = undefined;
              entry.address = address;
              entry.sinceMs = this.clock.now();
              this.status.emit({ type: "connected", ...statusFields(entry), resumed: true });
            },
          );
        } catch (error) {
          // An earlier attempt has succeeded, or the client is closed.
          if (search.signal.aborted) return;
          if (!(error instanceof ConnectionError)) throw error;
          if (session.isHandshaking) doubledTimeoutMs = 2 * headStartMs;
        }
      }
      const error = combineFailures(failures);
      if (session.end !== undefined) return;
      if (this.#isCurrent(entry) && !session.isConnected && !session.isHandshaking) this.#failure = error;
      await this.#retryAfter(Math.min(delayMs(round), session.remainingMs() / 2), error, search.signal);
    }
  }

  /**
   * Dials a server and runs `work`, which must abort the search with {@link FOUND} on success. After
   * `headStartMs` this method rejects, but the attempt continues in the background, because a retry would be
   * just as slow. Late errors are still recorded in `failures`.
   *
   * @throws {ConnectionError} if the attempt failed or is still pending after `headStartMs`.
   * @throws the reason why the search was aborted.
   */
  async #tryServer(
    { address, headStartMs, search, failures, opening }: {
      readonly address: URL;
      readonly headStartMs: number;
      readonly search: AbortController;
      readonly failures: Failures;
      readonly opening: Opening;
    },
    work: (openTransport: OpenTransport, signal: AbortSignal) => Promise<void>,
  ): Promise<void> {
    search.signal.throwIfAborted();
    const controller = childController(search.signal);
    const { signal } = controller;
    // Keep the previous error if this attempt is too short for a timeout to be informative.
    if (headStartMs >= HEAD_START_MS) failures.delete(address);
    const fail = (failure: ConnectionError) => {
      if (failure.code !== "UNREACHABLE" || !failures.has(address)) failures.set(address, failure);
      return failure;
    };
    const timedOut = () => {
      const from = PENDING_LOOKUPS.has(address.hostname) ? " from DNS" : "";
      const why = `no response${from} within ${Math.round(headStartMs)} ms`;
      const message = `Cannot connect to ${formatAddress(address)}: ${why}.`;
      return fail(new ConnectionError(message, { code: "UNREACHABLE" }));
    };
    let stop = () => {};
    let isSilent = false;
    const silence = new Promise<never>((_resolve, reject) =>
      stop = this.#startTimeout(headStartMs, () => {
        isSilent = true;
        reject(timedOut());
      })
    );
    // After a pause of this process, this timer can be the first to fire, and its reason is then thrown.
    const abandon = () => controller.abort(isSilent ? undefined : timedOut());
    const cancel = this.clock.after(headStartMs + BACKGROUND_ATTEMPT_MS, abandon);
    const connecting = (async () => {
      try {
        const open = await this.#options.dial(address, signal);
        await work(IS_BROWSER ? abortingPrevious(open, { opening, address, controller }) : open, signal);
      } catch (error) {
        throw signal.aborted ? signal.reason : fail(connectError(address, error));
      } finally {
        cancel();
        controller.abort(NO_LONGER_NEEDED);
      }
    })();
    this.#run(connecting.catch(() => {}));
    await Promise.race([connecting, silence]).finally(stop);
  }

  /**
   * Calls `giveUp` after `ms` and returns a cancel function. A late timer means that the event loop was
   * blocked and a response may be unread, so the timeout is then extended by one second.
   */
  #startTimeout(ms: number, giveUp: () => void): () => void {
    const lateMs = this.clock.now() + ms + LATE_MS;
    let cancel = this.clock.after(ms, () => {
      if (this.clock.now() < lateMs) giveUp();
      else cancel = this.clock.after(HEAD_START_MS, giveUp);
    });
    return () => cancel();
  }

  async #moveWatch(watch: PersistentWatch, session: Session): Promise<void> {
    const { prefix, listener, session: before, id: idBefore } = watch;
    if (before === session) return;
    watch.session = session;
    watch.id = undefined;
    // The old session may still be open if its server is draining.
    if (idBefore !== undefined) before.unwatch(idBefore);
    try {
      const resync = () => listener.onPush({ push: "resync", watch: 0, seq: 0 });
      const id = await session.watch(prefix, listener, resync);
      if (watch.session !== session) return;
      watch.id = id;
      if (!this.#watches.has(watch)) session.unwatch(id);
    } catch (error) {
      // If the session has ended, the watch is started again in the next one.
      if (!(error instanceof LockError) || session.end !== undefined || watch.session !== session) return;
      if (this.#watches.delete(watch)) listener.end(error);
    }
  }

  /** Shuts the client down once. Requests fail with `error`, and `closed` resolves to `reason`. */
  async #shutDown(error: ConnectionError, reason: ConnectionError | null): Promise<void> {
    if (this.#state.name === "closed") return void await this.closed;
    this.#state = { name: "closed", error };
    const { sessions } = this;
    const closing = [
      ...[...this.#entries.keys()].map((session) => session.close(error)),
      ...[...this.#forks.values()].map((fork) => fork.#shutDown(error, reason)),
    ];
    this.#closing.abort(error);
    for (const waiter of this.#waiters) waiter.resolve(undefined);
    for (const { listener } of this.#watches) listener.end(error);
    this.#watches.clear();
    const cleanedUp = this.#cleanUp(sessions, error);
    await Promise.all(closing);
    if (sessions.every(({ end }) => end !== undefined)) await cleanedUp;
    this.#resolveClosed(reason);
    this.status.emit({ type: "closed", error: reason });
  }

  /** Stops all background tasks once the last session of a closed client has ended. */
  async #cleanUp(sessions: readonly Session[], error: ConnectionError): Promise<void> {
    await Promise.all(sessions.map(({ ended }) => ended));
    this.#resuming.abort(error);
    await Promise.all([...sessions.map((session) => session.close(error)), ...this.#tasks]);
    assert(this.#entries.size === 0, "a closed client has no sessions");
    this.#options.onClosed();
  }

  /** Runs a background task, which {@link close} waits for. */
  #run(task: Promise<void>): void {
    const watched = task.catch((cause: unknown) => {
      const message = "Internal client error. See the cause for details.";
      const error = new ConnectionError(message, { code: "INTERNAL", cause });
      void this.#shutDown(error, error);
    }).finally(() => this.#tasks.delete(watched));
    this.#tasks.add(watched);
  }

  #delayMs(round: number): number {
    return backoffMs(round, this.#options.random());
  }

  /** Reports that all servers failed, and waits before the next round. */
  async #retryAfter(delayMs: number, error: ConnectionError, signal: AbortSignal): Promise<void> {
    this.status.emit({ type: "retrying", error, delay: delayMs });
    await this.#backOff(delayMs, signal);
  }

  /** Sleeps between rounds, but wakes within a second if a request needs a session. */
  async #backOff(delayMs: number, signal: AbortSignal): Promise<void> {
    for (let leftMs = delayMs; leftMs > 0; leftMs -= RESUME_MS_MAX) {
      await pause(this.clock, Math.min(leftMs, RESUME_MS_MAX), signal);
      if (this.#waiters.size > 0 || this.#wasNeeded) break;
    }
    this.#wasNeeded = false;
  }

  #emitDisconnected(entry: LiveSession, error: ConnectionError, resumable: boolean): void {
    // Count a short-lived connection as a failure, so that a flapping server also triggers backoff.
    this.#rounds = this.clock.now() - entry.sinceMs >= BACKOFF_MS_MAX ? 0 : this.#rounds + 1;
    this.status.emit({ type: "disconnected", ...statusFields(entry), error, resumable });
  }

  /** Creates the "no session" error. Call it on the request path so the stack trace includes the caller. */
  #unreachable(ms: number): LockError {
    const state = this.#state;
    if (state.name === "closed") return new ConnectionError(state.error.message, state.error);
    const { servers } = this.#options;
    // The first attempt may still be running, and so has no error yet.
    const lookup = servers.find(({ hostname }) => PENDING_LOOKUPS.has(hostname));
    const waitsForDns = lookup && `DNS has not responded for ${lookup.hostname}.`;
    const { code = "UNREACHABLE", message = waitsForDns } = this.#failure ?? {};
    const why = message === undefined ? "" : ` ${message}`;
    const advice = this.#failure ? "" : proxyAdvice(servers);
    const text = `No server was available within ${Math.round(ms)} ms.${why}${advice}`;
    return notConnected(text, { code, cause: this.#failure });
  }
}

/** Tries to resume a session on one server. Any daemon's `SESSION_GONE` ends the session ([P-15]). */
async function resumeAt(
  session: Session,
  address: URL,
  open: OpenTransport,
  signal: AbortSignal,
): Promise<void> {
  try {
    await session.resume(open, signal);
  } catch (error) {
    const failure = connectError(address, error);
    if (failure.code === "SESSION_GONE") session.terminate(failure, (error as LockError).message);
    throw error;
  }
}

/**
 * Returns the exponential backoff in milliseconds for a zero-based `round`. `random` (0 to 1) adds jitter, so
 * that the clients of a failed server do not all reconnect together.
 *
 * Source: M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015. Half of each delay is
 * fixed, so that no client retries at once.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(backoffMs(0, 0), 50);
 * equal(backoffMs(2, 1), 400);
 * equal(backoffMs(1_000, 1), BACKOFF_MS_MAX);
 * ```
 */
export function backoffMs(round: number, random: number): number {
  const longest = Math.min(BACKOFF_MS_MAX, BACKOFF_MS_FIRST * 2 ** Math.min(round, 30));
  return longest * (1 + random) / 2;
}

/** Resolves after `ms`, or when the signal aborts. */
export async function pause(clock: Clock, ms: number, signal: AbortSignal | undefined): Promise<void> {
  if (signal?.aborted) return;
  await new Promise<void>((resolve) => {
    const end = () => {
      cancel();
      unlisten();
      resolve();
    };
    const cancel = clock.after(ms, end);
    const unlisten = onAbort(signal, end);
  });
}

/** Wraps `open` to abort any pending handshake with the same address, which would block it in a browser. */
function abortingPrevious(
  open: OpenTransport,
  { opening, address, controller }: { opening: Opening; address: URL; controller: AbortController },
): OpenTransport {
  return async (events) => {
    // Start the new attempt before aborting the old one, so that the browser's DNS lookup continues.
    const transport = open(events);
    opening.get(address)?.abort();
    opening.set(address, controller);
    await transport;
    opening.delete(address);
    return transport;
  };
}

/** Recreates the error of a failed search, so that its stack trace includes the caller. */
function forCaller(error: ConnectionError): LockError {
  return error.code === "DENIED" ? new AccessDeniedError(error) : notConnected(error.message, error);
}

/** Returns the fields that identify a session in status events. */
function statusFields({ address, session }: LiveSession): Pick<ConnectedEvent, "server" | "session"> {
  return { server: formatAddress(address), session: session.hello.session };
}

/** Formats an address for display. Omits the query string, which may contain secrets. */
export function formatAddress({ protocol, host, pathname }: URL): string {
  return `${protocol}//${host}${pathname}`;
}

/** Error codes for which retrying the connection cannot help. */
export const PERMANENT_CODES: ReadonlySet<ErrorCode> = new Set([
  "UNSUPPORTED",
  "UNAUTHENTICATED",
  "DENIED",
  "BAD_REQUEST",
]);

/**
 * Whether a connection error is permanent. A client that has connected before keeps retrying, because its
 * access key may be mid-rotation or a proxy may be responding during an outage. For such a client, only
 * `UNSUPPORTED` from the server itself is permanent.
 */
function isPermanent({ code, cause }: ConnectionError, hasConnected: boolean): boolean {
  if (!hasConnected) return PERMANENT_CODES.has(code);
  return code === "UNSUPPORTED" && cause instanceof LockError && !(cause instanceof ConnectionError);
}

/** Wraps the error of a failed connection attempt with the server address. */
function connectError(address: URL, error: unknown): ConnectionError {
  // The application's `accessKey` callback can throw any value.
  const { code, name, message = String(error) } = Object(error);
  const detail = error instanceof ConnectionError ? error.detail : undefined;
  // If all IP addresses of a host fail, the error has a code but an empty message.
  const why = sentence(detail ?? String(message || (code ?? name)));
  // The server closed the connection during the handshake without sending an error.
  const isSilent = error instanceof ConnectionError && code === "SESSION_GONE";
  const advice = isSilent && address.protocol === "distrilock:"
    ? " Use distrilocks:// if the server requires TLS."
    : "";
  return new ConnectionError(`Cannot connect to ${formatAddress(address)}: ${why}${advice}`, {
    code: isErrorCode(code) && !isSilent ? code : "UNREACHABLE",
    cause: error,
  });
}

/** Combines per-server errors. The code and cause are those of a store mismatch, or of the first response. */
function combineFailures(failures: Failures): ConnectionError {
  const all = [...failures.values()];
  const primary = all.find(({ code }) => code === "STORE_MISMATCH") ??
    all.find(({ code }) => code !== "UNREACHABLE") ?? all[0];
  const advice = primary?.code === "UNREACHABLE" ? proxyAdvice([...failures.keys()]) : "";
  return new ConnectionError(all.map(({ message }) => message).join(" ") + advice, primary);
}
