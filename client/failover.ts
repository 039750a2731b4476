/**
 * Failover: chooses the server and the session of a client. When the session ends, another one is opened at
 * the next server that answers, and waiting requests are repeated there. A lock that was _held_ is never
 * acquired again: it is lost, and reports it.
 *
 * ```text
 * CONNECTED → SEARCHING [onEnded]      its session has ended; its locks are lost
 * CONNECTED → SEARCHING [onDraining]   its server leaves service; the session lives on for its locks
 * CONNECTED → CONNECTED [#resume]      the connection was lost, and the session resumed over another one
 * SEARCHING → CONNECTED [#search]      a server answered
 * SEARCHING → CLOSED    [#search]      no server supports its protocol any more
 * CONNECTED, SEARCHING → CLOSED [close]
 * ```
 *
 * - CONNECTED: requests go to the current session. While that is being resumed, requests for locks wait for
 *   it, and all others at most `connectTimeoutMs`.
 * - SEARCHING: requests wait for the next one, at most `connectTimeoutMs`; the servers are tried one after
 *   the other, with exponential backoff between the rounds. While one is silent, the next is tried beside it.
 * - CLOSED: requests are rejected; no timer, no connection.
 *
 * @module
 */
import { abortingWith, onAbort } from "./abort.ts";
import type { Dial } from "./address.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import { BROKEN } from "./connection.ts";
import { ConnectionError, LockError } from "./errors.ts";
import { STOP_MS_MAX } from "./lease.ts";
import type { Lock } from "./lock.ts";
import { type ErrorCode, isErrorCode, SESSION_UNKNOWN } from "./protocol/codes.ts";
import type { HelloAnswer } from "./protocol/messages.ts";
import { Session, type SessionEvents, type SessionOptions } from "./session.ts";
import type { OpenTransport } from "./transport/transport.ts";
import { StatusBoard, type WatchListener } from "./watch.ts";

/** Shortest time for another round, in milliseconds. */
export const ROUND_MS_MIN = 100;
/** From this delay of a timer on, the program counts as having been busy, in milliseconds. */
const LATE_MS = 100;
/** Longest delay after the first round, and longest delay at all, in milliseconds. */
const BACKOFF_MS_FIRST = 100;
export const BACKOFF_MS_MAX = 5_000;
/** The longest delay while a session waits to be resumed: its locks are at stake. */
const RESUME_MS_MAX = 1_000;
/**
 * How long a server may be silent before the next one is tried beside it, and the last one before all are
 * tried again, in milliseconds. A resume gives each the longer time: a new hello ends the one before.
 */
export const NEXT_MS = 1_000;
const ROUND_MS = 5_000;
/**
 * How long an attempt then goes on, in milliseconds: each look-up of a name takes 5 s when the first name
 * server is dead, or 20 s at worst.
 */
const BESIDE_MS = 20_000;
/** How long a daemon of a cluster tries to record a request before it refuses that, in milliseconds. */
const RECORD_MS = 5_000;
/**
 * Whether this is a browser. It begins no WebSocket handshake while an earlier one with that server is
 * unanswered (RFC 6455, 4.1).
 */
const IS_BROWSER = /^Mozilla/.test(globalThis.navigator?.userAgent ?? "");
/** Why a search is over, and with it the other attempts. No caller sees it. */
const FOUND = new ConnectionError(BROKEN);

export interface FailoverOptions {
  /** The servers, at least one, in the order in which they are tried. */
  readonly servers: readonly URL[];
  readonly dial: Dial;
  readonly clock: Clock;
  /** Returns a random number from 0 to 1. */
  readonly random: () => number;
  /** What each session tells its server about the client. */
  readonly introduction: Pick<SessionOptions, "client" | "accessKey" | "graceMs" | "visit">;
  /** Time limit for all servers together to answer, in milliseconds. */
  readonly connectTimeoutMs: number;
  /** False: the client ends with its first session. */
  readonly reconnect: boolean;
  /** Called when the client was closed and all its connections have ended. */
  readonly onClosed: () => void;
}

export interface SessionWait {
  /** Time limit in milliseconds; at most `connectTimeoutMs`. */
  readonly limitMs?: number;
  readonly signal?: AbortSignal | undefined;
  /** Place among the waiting callers; last by default. See {@link Failover.nextTurn}. */
  readonly turn?: number;
}

/** A session that has not ended, and its server. */
interface Entry {
  readonly session: Session;
  address: URL;
  /** When its connection was opened. */
  sinceMs: number;
  /** The servers that may still read a hello for it: one that was paused can take it at a later restart. */
  readonly asked: Set<URL>;
}

/** Why each server could not be reached, or refused the client. */
type Failures = Map<URL, ConnectionError>;

/** The attempts of a search whose transports are not open yet. */
type Opening = Map<URL, AbortController>;

/** Where a session may be while it is resumed. */
interface Doubt {
  /** The servers that were asked for it, and may have taken it. */
  readonly mayHave: Set<URL>;
  /** Whether its own server has said that it does not know it. */
  isGoneAtHome: boolean;
}

interface Waiter {
  readonly turn: number;
  /** Undefined: there is none in time, or the client was closed. */
  resolve(session: Session | undefined): void;
  reject(reason: unknown): void;
}

/** A watch that continues in the next session when its own has ended. */
interface StandingWatch {
  readonly prefix: string;
  readonly listener: WatchListener;
  /** The session in which it runs, or is being started. */
  session: Session;
  /** Its id in that session; undefined until it has started. */
  id: number | undefined;
}

/** Keeps one client connected to one of its servers. */
export class Failover implements SessionEvents {
  readonly status: StatusBoard = new StatusBoard();
  readonly clock: Clock;
  readonly #options: FailoverOptions;
  readonly #entries = new Map<Session, Entry>();
  readonly #waiters = new Set<Waiter>();
  readonly #watches = new Set<StandingWatch>();
  readonly #tasks = new Set<Promise<void>>();
  readonly #closing = new AbortController();
  /** Aborted when the program closes the client. */
  readonly #quitting = new AbortController();
  #current: Entry | undefined;
  /** The current session, or the last one. */
  #last: Session | undefined;
  /** Index of the server to try first. */
  #next = 0;
  /** Number of failed rounds since a connection lasted. */
  #rounds = 0;
  #turns = 0;
  /** Why the last round of the search failed. */
  #failure: ConnectionError | undefined;
  #end: ConnectionError | undefined;
  #shutting: Promise<void> | undefined;
  #resolveClosed!: (error: ConnectionError | null) => void;

  /** Resolves when the client is closed: to null if by its program, else to the reason. Never rejects. */
  readonly closed: Promise<ConnectionError | null> = new Promise((resolve) => this.#resolveClosed = resolve);

  private constructor(options: FailoverOptions) {
    this.#options = options;
    this.clock = options.clock;
  }

  /**
   * Opens the first session, at the first server that accepts it, within `connectTimeoutMs`.
   *
   * @throws {ConnectionError} when none accepts it.
   * @throws the reason of `signal`.
   */
  static async open(options: FailoverOptions, signal: AbortSignal): Promise<Failover> {
    const failover = new Failover(options);
    const search = abortingWith(signal);
    const untilMs = options.clock.now() + options.connectTimeoutMs;
    try {
      await failover.#search(search, untilMs);
      // If that session has ended at once, the next one is on its way.
      await failover.session({ limitMs: untilMs - options.clock.now(), signal });
      return failover;
    } catch (error) {
      search.abort();
      await failover.close();
      if (error === signal.reason) throw error;
      // Made here, so that its stack has the caller.
      throw error instanceof ConnectionError ? new ConnectionError(error.message, error) : error;
    }
  }

  /** The server's answer when the current session, or the last one, was opened or resumed. */
  get hello(): HelloAnswer {
    return this.#last!.hello;
  }

  /** The time by the server's clock, in milliseconds since 1970; undefined: the server does not tell. */
  get serverMs(): number | undefined {
    return this.#last!.serverMs;
  }

  /** The session for new requests; undefined when there is none now. */
  get current(): Session | undefined {
    // Ends a session whose time ran out during a stall: the server would grant it what nobody gets.
    this.#current?.session.remainingMs();
    return this.#current?.session;
  }

  /** All sessions that have not ended: the current one, and earlier ones that still hold locks. */
  get sessions(): readonly Session[] {
    return [...this.#entries.keys()];
  }

  /**
   * Waits for the session for new requests. Check {@link current} first where the order of requests matters.
   *
   * @throws {ConnectionError} when there is none in time.
   * @throws the reason of `signal`.
   */
  async session({ limitMs = Infinity, signal, turn = Infinity }: SessionWait = {}): Promise<Session> {
    signal?.throwIfAborted();
    if (this.#end !== undefined) throw this.#unreachable(0);
    if (this.#current !== undefined) return this.#current.session;
    let waiter!: Waiter;
    const promise = new Promise<Session | undefined>((resolve, reject) => waiter = { turn, resolve, reject });
    const ms = Math.min(limitMs, this.#options.connectTimeoutMs);
    const cancel = this.#afterSilence(ms, () => waiter.resolve(undefined));
    const unlisten = onAbort(signal, () => waiter.reject(signal!.reason));
    this.#waiters.add(waiter);
    try {
      const session = await keepingAlive(this.clock, promise);
      if (session === undefined) throw this.#unreachable(ms);
      return session;
    } finally {
      cancel();
      unlisten();
      this.#waiters.delete(waiter);
    }
  }

  /** Returns a number above all earlier ones, so that the first caller is served first in every session. */
  nextTurn(): number {
    return ++this.#turns;
  }

  /**
   * Calls `giveUp` when `session` has no connection after `connectTimeoutMs`, or after a multiple of it.
   * Returns the function that prevents that.
   */
  whileAway(session: Session, giveUp: (error: ConnectionError) => void): () => void {
    const ms = this.#options.connectTimeoutMs;
    let cancel = this.clock.after(ms, () => {
      if (session.isConnected) cancel = this.whileAway(session, giveUp);
      else giveUp(this.#unreachable(ms));
    });
    return () => cancel();
  }

  /** Whether requests that ended with `session` may be repeated in another one. */
  hasLeft(session: Session): boolean {
    return this.#options.reconnect && this.#end === undefined && this.current !== session;
  }

  /** Starts a watch; rejected when its session refuses it or ends first. */
  async watch(prefix: string, listener: WatchListener): Promise<() => void> {
    const session = this.current ?? await this.session();
    const watch: StandingWatch = { prefix, listener, session, id: undefined };
    this.#watches.add(watch);
    try {
      const id = await session.watch(prefix, listener);
      // The watch may have moved before its answer arrived.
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

  /**
   * Ends all sessions, with all locks and waiting requests. Idempotent; resolves when all connections are
   * closed.
   */
  close(): Promise<void> {
    this.#quitting.abort();
    return this.#shut(new ConnectionError("Cannot go on with the session: the client was closed"), null);
  }

  /** Called by sessions alone. */
  onDetached(session: Session, error: ConnectionError): void {
    const entry = this.#entries.get(session);
    if (entry === undefined || this.#end !== undefined) return;
    this.#tellDisconnected(entry, error, true);
    const search = abortingWith(this.#closing.signal);
    this.#run(this.#resume(entry, search).finally(() => search.abort()));
  }

  /** Called by sessions alone. */
  onDraining(session: Session, closesInMs: number): void {
    const entry = this.#entries.get(session);
    if (entry === undefined || this.#end !== undefined) return;
    this.status.tell({ type: "draining", ...placeOf(entry), closesInMs });
    if (entry === this.#current && this.#options.reconnect) this.#leave(entry);
  }

  /** Called by sessions alone. */
  onEnded(session: Session, error: ConnectionError): void {
    const entry = this.#entries.get(session);
    this.#entries.delete(session);
    if (entry === undefined || this.#end !== undefined) return;
    if (session.isConnected) {
      // Only its lease is over, as when this program stood still: the server would keep its locks for the
      // grace. Their holders get time to stop first, unless the program closes the client.
      const rest = pause(this.clock, STOP_MS_MAX, this.#quitting.signal);
      this.#run(rest.then(() => session.close(error)));
    }
    this.#tellDisconnected(entry, error, false);
    if (!this.#options.reconnect) return void this.#shut(error, error);
    if (entry === this.#current) this.#leave(entry);
  }

  /** Called by sessions alone. */
  onReleaseFailed({ name }: Lock, error: LockError): void {
    this.status.tell({ type: "release-failed", name, error });
  }

  /** Leaves the current session, and searches for the next one, first at the other servers. */
  #leave({ address }: Entry): void {
    const { servers } = this.#options;
    this.#next = (servers.indexOf(address) + 1) % servers.length;
    this.#current = undefined;
    this.#run(this.#comeBack());
  }

  async #comeBack(): Promise<void> {
    const search = abortingWith(this.#closing.signal);
    try {
      if (this.#rounds > 0) await this.#rest(this.#delayMs(this.#rounds), search.signal);
      await this.#search(search);
    } catch (error) {
      if (!(error instanceof ConnectionError)) throw error;
      void this.#shut(error, error);
    } finally {
      search.abort();
    }
  }

  /**
   * Tries the servers until one of them accepts this client. Later ends of that session start a new search.
   *
   * @throws {ConnectionError} when trying again is useless, or `untilMs` has passed.
   */
  async #search(search: AbortController, untilMs: number = Infinity): Promise<void> {
    const { servers, connectTimeoutMs } = this.#options;
    const failures: Failures = new Map();
    const opening: Opening = new Map();
    for (
      let roundMs = connectTimeoutMs, needsStore = servers.length > 1;;
      this.#rounds++, needsStore = false
    ) {
      const first = this.#next;
      for (let index = 0; index < servers.length; index++) {
        const address = servers[(first + index) % servers.length]!;
        const patienceMs = index < servers.length - 1 ? NEXT_MS : ROUND_MS;
        const aloneMs = Math.min(roundMs / servers.length, patienceMs);
        try {
          return await this.#attempt(
            { address, aloneMs, search, failures, opening },
            (open, signal) => this.#enter({ address, search, needsStore }, open, signal),
          );
        } catch (error) {
          if (search.signal.reason === FOUND) return;
          if (search.signal.aborted || !(error instanceof ConnectionError)) throw error;
        }
      }
      const error = together(failures);
      const leftMs = untilMs - this.clock.now();
      const isVain = [...failures.values()].every((failure) => isLasting(failure, !!this.#last));
      if (isVain || leftMs < ROUND_MS_MIN) throw error;
      this.#failure = error;
      const delayMs = Math.min(this.#delayMs(this.#rounds), leftMs / 2);
      await this.#retryAfter(delayMs, error, search.signal);
      roundMs = Math.min(connectTimeoutMs, leftMs - delayMs);
    }
  }

  /**
   * Opens a session at a server, and makes it the current one. `needsStore`: unless the server does not reach
   * its store, which another one may ([P-106]).
   */
  async #enter(
    { address, search, needsStore }: {
      readonly address: URL;
      readonly search: AbortController;
      readonly needsStore: boolean;
    },
    openTransport: OpenTransport,
    signal: AbortSignal,
  ): Promise<void> {
    const options = { ...this.#options.introduction, clock: this.clock, events: this };
    const session = await Session.open(openTransport, options, signal);
    if (signal.aborted || (needsStore && session.hello.storeAway)) {
      this.#run(session.close(FOUND));
      signal.throwIfAborted();
      throw new ConnectionError("it does not reach its store", { code: "STORE_UNAVAILABLE" });
    }
    search.abort(FOUND);
    const entry = { session, address, sinceMs: this.clock.now(), asked: new Set<URL>() };
    this.#entries.set(session, entry);
    this.#current = entry;
    this.#tellConnected(entry, false);
    for (const watch of this.#watches) void this.#moveWatch(watch, session);
    this.#failure = undefined;
    const waiters = [...this.#waiters].sort((one, other) => one.turn < other.turn ? -1 : 1);
    for (const waiter of waiters) waiter.resolve(session);
    // The session may have ended before it had an entry here.
    if (session.end !== undefined) this.onEnded(session, session.end);
    else if (session.isDraining) this.onDraining(session, 0);
    else if (!session.isConnected) {
      this.onDetached(session, new ConnectionError(BROKEN));
    }
  }

  /**
   * Tries the servers until a session without a connection is resumed or has ended: its grace is over, or a
   * server said that it is gone. In a cluster every daemon can resume it.
   */
  async #resume(entry: Entry, search: AbortController): Promise<void> {
    const { session, address: home } = entry;
    const { servers, reconnect } = this.#options;
    const isCluster = session.hello.guarantee === "quorum";
    const others = servers.filter((address) => address !== home);
    // Another daemon of a directory continues the session only once this one has ended.
    const places = isCluster && session.wasSilent ? [...others, home] : [home, ...others];
    // Until the first request is recorded, others may not know the session. It would get that lock later.
    const knownMs = this.clock.now() + (session.locks.size === 0 && !session.isIdle ? RECORD_MS : 0);
    const rounds = this.#rounds;
    // A lock may have less time than its session: pauses leave it some more attempts.
    const delayMs = (round: number) =>
      Math.min(this.#delayMs(round), RESUME_MS_MAX, Math.max(session.locks.remainingMs() / 4, ROUND_MS_MIN));
    if (rounds > 0) await pause(this.clock, delayMs(rounds - 1), search.signal);
    const failures: Failures = new Map();
    const opening: Opening = new Map();
    const doubt: Doubt = { mayHave: new Set(entry.asked), isGoneAtHome: false };
    // A cluster may only be slow, and each hello ends the one before: so the next one has more time.
    let slowMs = 0;
    for (let round = rounds;; round++) {
      for (const address of places) {
        if (session.end !== undefined) return;
        // Leaves time for a second round. When all have stood still, an answer takes a while.
        const leftMs = session.remainingMs();
        const shareMs = Math.min(Math.max(leftMs / (places.length + 1), NEXT_MS), ROUND_MS);
        const aloneMs = Math.max(shareMs, Math.min(slowMs, leftMs * 2 / 3));
        try {
          return await this.#attempt(
            { address, aloneMs, search, failures, opening },
            async (open, signal) => {
              await this.#resumeAt(entry, { address, doubt, knownMs }, open, signal);
              search.abort(FOUND);
              entry.address = address;
              entry.sinceMs = this.clock.now();
              this.#tellConnected(entry, true);
            },
          );
        } catch (error) {
          // An earlier attempt has succeeded, or the client is closed.
          if (search.signal.aborted) return;
          if (!(error instanceof ConnectionError)) throw error;
          if (isCluster && session.isArriving) slowMs = 2 * aloneMs;
        }
      }
      const error = together(failures);
      // An idle session loses nothing, and the next one may be opened at another server. But a cluster may
      // still have what a daemon has refused: only a resume finds that out ([P-15] of `docs/internals/protocol.md`).
      if (reconnect && session.isIdle && !isCluster) session.over(error);
      if (session.end !== undefined) return;
      await this.#retryAfter(Math.min(delayMs(round), session.remainingMs() / 2), error, search.signal);
    }
  }

  /**
   * Resumes a session at one server, or ends it if that says with authority that it is gone. From `knownMs`
   * on, all of a cluster know the session.
   */
  async #resumeAt(
    { session, address: home, asked }: Entry,
    { address, doubt, knownMs }: { address: URL; doubt: Doubt; knownMs: number },
    open: OpenTransport,
    signal: AbortSignal,
  ): Promise<void> {
    const { mayHave } = doubt;
    try {
      await session.resume(async (events) => {
        const transport = await open(events);
        asked.add(address);
        if (!doubt.isGoneAtHome) mayHave.add(address);
        return transport;
      }, signal);
      asked.delete(address);
    } catch (error) {
      const failure = refusal(address, error);
      if (failure.code === "STORE_UNAVAILABLE") mayHave.add(address);
      if (failure.code !== "SESSION_GONE") throw error;
      const { message } = error as Error;
      asked.delete(address);
      mayHave.delete(address);
      // Another daemon of a directory may have taken it, and its answer was late or lost.
      const isFinal = session.hello.guarantee === "quorum"
        ? address === home || this.clock.now() >= knownMs
        : address === home && !(mayHave.size > 0 && message.startsWith(SESSION_UNKNOWN));
      if (isFinal) session.over(failure, message);
      if (address === home) {
        // It may have been kicked before a restart: from now on, silence is no reason to wait.
        doubt.isGoneAtHome = true;
        mayHave.clear();
      }
      throw error;
    }
  }

  /**
   * Opens a transport to a server, and runs `work` with it, which aborts the search with {@link FOUND} when
   * it succeeds. After `aloneMs` the attempt goes on beside the next one: what is slow now would be so again.
   * Its failure is noted in `failures`, also when it comes that late.
   *
   * @throws {ConnectionError} with the address, when the attempt failed, was refused or goes on.
   * @throws the reason why the search was aborted.
   */
  async #attempt(
    { address, aloneMs, search, failures, opening }: {
      readonly address: URL;
      readonly aloneMs: number;
      readonly search: AbortController;
      readonly failures: Failures;
      readonly opening: Opening;
    },
    work: (openTransport: OpenTransport, signal: AbortSignal) => Promise<void>,
  ): Promise<void> {
    search.signal.throwIfAborted();
    const controller = abortingWith(search.signal);
    const { signal } = controller;
    // What the last attempt found says more than the silence of one that is cut short.
    if (aloneMs >= NEXT_MS) failures.delete(address);
    const fail = (failure: ConnectionError) => {
      if (failure.code !== "UNREACHABLE" || !failures.has(address)) failures.set(address, failure);
      return failure;
    };
    let stop = () => {};
    const silence = new Promise<never>((_resolve, reject) =>
      stop = this.#afterSilence(aloneMs, () => {
        const why = `no answer within ${Math.round(aloneMs)} ms`;
        const message = `Cannot connect to ${shownAddress(address)}: ${why}`;
        reject(fail(new ConnectionError(message, { code: "UNREACHABLE" })));
      })
    );
    const cancel = this.clock.after(aloneMs + BESIDE_MS, () => controller.abort());
    const attempt = (async () => {
      try {
        const open = await this.#options.dial(address, signal);
        await work(IS_BROWSER ? replacing(open, { opening, address, controller }) : open, signal);
      } catch (error) {
        throw signal.aborted ? signal.reason : fail(refusal(address, error));
      } finally {
        cancel();
        controller.abort();
      }
    })();
    this.#run(attempt.catch(() => {}));
    await Promise.race([attempt, silence]).finally(stop);
  }

  /**
   * Calls `giveUp` after `ms`; returns the function that prevents that. If the timer is late, the program was
   * too busy to hear an answer: then the server has one more second.
   */
  #afterSilence(ms: number, giveUp: () => void): () => void {
    const lateMs = this.clock.now() + ms + LATE_MS;
    let cancel = this.clock.after(ms, () => {
      if (this.clock.now() < lateMs) giveUp();
      else cancel = this.clock.after(NEXT_MS, giveUp);
    });
    return () => cancel();
  }

  async #moveWatch(watch: StandingWatch, session: Session): Promise<void> {
    const { prefix, listener, session: before, id: idBefore } = watch;
    if (before === session) return;
    watch.session = session;
    watch.id = undefined;
    // The session of a draining server may live on for its locks.
    if (idBefore !== undefined) before.unwatch(idBefore);
    try {
      const id = await session.watch(
        prefix,
        listener,
        () => listener.tell({ push: "resync", watch: 0, seq: 0 }),
      );
      if (watch.session !== session) return;
      watch.id = id;
      if (!this.#watches.has(watch)) session.unwatch(id);
    } catch (error) {
      // If the session has ended, the watch is started again in the next one.
      if (!(error instanceof LockError) || session.end !== undefined || watch.session !== session) return;
      if (this.#watches.delete(watch)) listener.end(error);
    }
  }

  /** Ends everything; `reason` is what the program is told. */
  #shut(error: ConnectionError, reason: ConnectionError | null): Promise<void> {
    return this.#shutting ??= this.#shutDown(error, reason);
  }

  async #shutDown(error: ConnectionError, reason: ConnectionError | null): Promise<void> {
    this.#end = error;
    this.#current = undefined;
    const ended = this.sessions.map((session) => session.close(error));
    this.#closing.abort(error);
    for (const waiter of this.#waiters) waiter.resolve(undefined);
    for (const { listener } of this.#watches) listener.end(error);
    this.#watches.clear();
    await Promise.all([...ended, ...this.#tasks]);
    this.#options.onClosed();
    this.#resolveClosed(reason);
    this.status.tell({ type: "closed", error: reason });
  }

  /** Runs a background task, which {@link close} waits for. */
  #run(task: Promise<void>): void {
    const watched = task.catch((cause: unknown) => {
      const message = "Cannot go on: the client broke a rule of its own";
      const error = new ConnectionError(message, { code: "INTERNAL", cause });
      void this.#shut(error, error);
    }).finally(() => this.#tasks.delete(watched));
    this.#tasks.add(watched);
  }

  #delayMs(round: number): number {
    return backoffMs(round, this.#options.random());
  }

  /** Reports that all servers failed, and waits before the next round. */
  async #retryAfter(delayMs: number, error: ConnectionError, signal: AbortSignal): Promise<void> {
    this.status.tell({ type: "retrying", error, delayMs });
    await this.#rest(delayMs, signal);
  }

  /** Waits before the next round: about a second at most when requests wait for it. */
  async #rest(delayMs: number, signal: AbortSignal): Promise<void> {
    for (let leftMs = delayMs; leftMs > 0; leftMs -= RESUME_MS_MAX) {
      await pause(this.clock, Math.min(leftMs, RESUME_MS_MAX), signal);
      if (this.#waiters.size > 0) return;
    }
  }

  #tellConnected(entry: Entry, resumed: boolean): void {
    if (entry === this.#current) this.#last = entry.session;
    this.status.tell({ type: "connected", ...placeOf(entry), resumed });
  }

  #tellDisconnected(entry: Entry, error: ConnectionError, resumable: boolean): void {
    // Short-lived connections are opened again with backoff, like failed ones.
    this.#rounds = this.clock.now() - entry.sinceMs >= BACKOFF_MS_MAX ? 0 : this.#rounds + 1;
    this.status.tell({ type: "disconnected", ...placeOf(entry), error, resumable });
  }

  /** Returns why there is no session. Call it where the stack has the caller of the client. */
  #unreachable(ms: number): ConnectionError {
    if (this.#end !== undefined) return new ConnectionError(this.#end.message, this.#end);
    const { code = "UNREACHABLE", message } = this.#failure ?? {};
    const why = message === undefined ? "" : `: ${message}`;
    const told = `Cannot reach a server: no answer within ${Math.round(ms)} ms${why}`;
    return new ConnectionError(told, { code, cause: this.#failure });
  }
}

/**
 * Returns the backoff after `round` failed rounds, in milliseconds; 0 for the first one. It grows, and
 * differs between the clients of a server that went away. `random` is a number from 0 to 1.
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

/** Opens a transport, and ends the earlier attempt that still opens one to that address. */
function replacing(
  open: OpenTransport,
  { opening, address, controller }: { opening: Opening; address: URL; controller: AbortController },
): OpenTransport {
  return async (events) => {
    // In this order, the look-up of the host's name can go on.
    const transport = open(events);
    opening.get(address)?.abort();
    opening.set(address, controller);
    await transport;
    opening.delete(address);
    return transport;
  };
}

/** Returns what status events say about a session. */
function placeOf({ address, session }: Entry): { readonly server: string; readonly session: string } {
  return { server: shownAddress(address), session: session.hello.session };
}

/** Formats an address for people and logs: without its query, which may hold secrets. */
export function shownAddress({ protocol, host, pathname }: URL): string {
  return `${protocol}//${host}${pathname}`;
}

/** Codes that a server, or this runtime, would give again at every attempt. */
export const LASTING_CODES: ReadonlySet<ErrorCode> = new Set([
  "UNSUPPORTED",
  "UNAUTHENTICATED",
  "DENIED",
  "BAD_REQUEST",
]);

/**
 * Whether trying again is useless. A client that was accepted before (`wasIn`) keeps trying: its access key
 * may be in renewal, or a proxy answers while the server is away. Only the server itself can say that it no
 * longer supports the protocol.
 */
function isLasting({ code, cause }: ConnectionError, wasIn: boolean): boolean {
  if (!wasIn) return LASTING_CODES.has(code);
  return code === "UNSUPPORTED" && cause instanceof LockError && !(cause instanceof ConnectionError);
}

/** Makes the error of a failed attempt; its cause is what happened. */
export function refusal(address: URL, error: unknown): ConnectionError {
  // The program's function for the access key may throw anything.
  const { code, name, message = String(error) } = Object(error);
  // An attempt on several IP addresses of one name fails with an error that has a code but no text.
  const why = String(message || (code ?? name)).replace(`${BROKEN}: `, "");
  // The connection ended before there was a session, and the server gave no reason.
  const isSilent = error instanceof ConnectionError && code === "SESSION_GONE";
  const advice = isSilent && address.protocol === "distrilock:"
    ? "; if it speaks TLS, want distrilocks://"
    : "";
  return new ConnectionError(`Cannot connect to ${shownAddress(address)}: ${why}${advice}`, {
    code: isErrorCode(code) && !isSilent ? code : "UNREACHABLE",
    cause: error,
  });
}

/** Combines the failures into one error, with the code and the cause of the first server that answered. */
function together(failures: Failures): ConnectionError {
  const all = [...failures.values()];
  const telling = all.find(({ code }) => code !== "UNREACHABLE") ?? all[0];
  return new ConnectionError(all.map(({ message }) => message).join("; "), telling);
}
