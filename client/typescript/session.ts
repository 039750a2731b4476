/**
 * The client side of a session, which can span several consecutive connections.
 *
 * ```text
 * OPENING   → OPEN      [#onHello]     the server accepted the hello; if not, `open` discards the session
 * OPEN      → DETACHED  [onBroken]     the connection dropped, and there is a grace period
 * DETACHED  → OPEN      [#onHello]     the session was resumed on a new connection
 * OPEN      → ENDED     [onBroken]     the connection dropped, and the session cannot be resumed
 * any other → ENDED     [terminate]    the server ended the session, or broke the protocol
 * any other → ENDED     [#endLocally]  the session timer expired, or a closed client's work has stopped
 * ```
 *
 * Pings restart the _session timer_, which runs for the grace period. The server ends the session soon after
 * it ([P-17] in `docs/internals/protocol.md`). Without a grace period it runs for three heartbeats, and there
 * is also a _validity timer_ if the server guarantees locks only for a limited time ([P-18]). When that
 * expires, the locks are lost but the session continues.
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import { assert } from "./assert.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import { Connection, type ConnectionListener, isSettledFirst, Requests } from "./connection.ts";
import { ConnectionError, isDisconnect, LockError, type LossDetails, rejection, sentence } from "./errors.ts";
import { ExpiryTimer } from "./expiry_timer.ts";
import { builtin } from "./host.ts";
import type { Lock } from "./lock.ts";
import { Locks } from "./locks.ts";
import type { LockSession } from "./session_lock.ts";
import { removePrefix } from "./prefix.ts";
import { isErrorCode } from "../protocol/codes.ts";
import { MISSED_BEATS_MAX } from "../protocol/limits.ts";
import type { ClientProfile, HelloResponse, Push, Resume, ServerMessage } from "../protocol/messages.ts";
import { PROTOCOL_VERSION } from "../protocol/version.ts";
import type { OpenTransport, RenewalId, Renewer } from "./transport/transport.ts";
import type { WatchListener } from "./watch.ts";

/** How long to wait for the server to close the connection after a `bye`. */
const BYE_MS_MAX = 2_000;
/** How long closing waits for the work under the session's locks to stop. */
const STOP_WORK_MS_MAX = 10_000;
/**
 * The pings of a session with a grace period. What is left of it after a ping is the outage that it survives.
 */
const PINGS_PER_GRACE = 10;
const PING_INTERVAL_MS_MAX = 3_000;
/** Another daemon can take over at once, so a long grace period must not delay the move. */
const RESUMABLE_BEAT_MS_MAX = 1_000;

/** An access key, or a callback that returns the current key. */
export type AccessKey = string | (() => string | undefined | PromiseLike<string | undefined>);

export interface SessionOptions {
  /** See `ConnectOptions.prefix`. */
  readonly prefix?: string | undefined;
  readonly client: { readonly [K in keyof ClientProfile]?: ClientProfile[K] | undefined };
  readonly accessKey?: AccessKey | undefined;
  /** Requested grace period. Without one, the session ends with its connection. */
  readonly graceMs?: number | undefined;
  /** Raises {@link graceMs} to the server's default. */
  readonly defaultGrace?: true | undefined;
  /** Declares that the client acquires only the locks of jobs. */
  readonly jobsOnly?: true | undefined;
  /** Declares that the client will not acquire locks, so a draining daemon still accepts it. */
  readonly queryOnly?: true | undefined;
  /** See `ConnectInternals.omitsAdvice`. */
  readonly omitsAdvice?: boolean | undefined;
  readonly clock: Clock;
  readonly events: SessionEvents;
}

/** Callbacks for session state changes. They must not throw. */
export interface SessionEvents {
  /** The connection ended; call {@link Session.resume}. */
  onDetached(session: Session, error: ConnectionError): void;
  /** The server has started draining. */
  onDraining(session: Session, closesInMs: number): void;
  /** The session has ended. Called once, as the last call, and not for a session that never opened. */
  onEnded(session: Session, error: ConnectionError): void;
  /** The release of a disposed lock failed. */
  onReleaseFailed(lock: Lock, error: LockError): void;
}

/** The session receives messages only from the `connection` of its state. */
type State =
  /** `connection` is waiting for the response to the first hello. */
  | { readonly name: "opening"; connection: Connection | undefined }
  /** Requests are sent immediately. */
  | { readonly name: "open"; readonly connection: Connection }
  /**
   * Requests are queued, and locks count as held until they expire. `connection` is waiting for the response
   * to a resume. `wasSilent` means that a heartbeat timeout ended the previous connection.
   */
  | { readonly name: "detached"; connection: Connection | undefined; readonly wasSilent: boolean }
  /** Locks are lost and requests are rejected. After a local expiry, `connection` stays for the `bye`. */
  | { readonly name: "ended"; connection: Connection | undefined; readonly error: ConnectionError };

/** A session with its requests, locks and watches. */
export class Session implements ConnectionListener, LockSession {
  readonly clock: Clock;
  readonly omitsAdvice: boolean | undefined;
  readonly requests: Requests;
  readonly locks: Locks = new Locks(this);
  readonly #options: SessionOptions;
  readonly #watches = new Map<number, { readonly prefix: string; readonly listener: WatchListener }>();
  /** The connections that have not ended yet. */
  readonly #connections = new Set<Connection>();
  #state: State = { name: "opening", connection: undefined };
  #helloId = 0;
  #hello: HelloResponse | undefined;
  /** Server time minus the client's monotonic time. */
  #serverOffsetMs: number | undefined;
  #identity: Resume | undefined;
  /** Set if the session has a grace period, and sent with each hello ([P-200]). */
  #earlyRelease: true | undefined;
  /** Set if the server may delay a background ping, and the pings are sent that much sooner ([P-201]). */
  #background: true | undefined;
  /** The session timer. Undefined if there is no grace period and heartbeats are disabled. */
  #timer: ExpiryTimer | undefined;
  /** The validity timer. Undefined if the server guarantees locks for the lifetime of the session. */
  #validity: ExpiryTimer | undefined;
  /** The error from the most recent rejected resume. */
  refusal: LockError | undefined;
  isDraining = false;
  /** Set if the client was closed while work was running. `isAwaited` until {@link close} stops waiting. */
  #closing: { readonly error: ConnectionError; isAwaited: boolean } | undefined;
  #resolveEnded!: () => void;

  /** Resolves when the session has ended locally. Never rejects. */
  readonly ended: Promise<void> = new Promise((resolve) => this.#resolveEnded = resolve);

  private constructor(options: SessionOptions) {
    this.#options = options;
    this.clock = options.clock;
    this.omitsAdvice = options.omitsAdvice;
    const write = (frame: string) => this.#connection?.send(frame) ?? false;
    this.requests = new Requests(options.clock, write, options.prefix);
  }

  /**
   * Opens a connection and sends the hello.
   *
   * @throws {LockError} when the server refuses the hello.
   * @throws the error of the transport when it cannot be opened.
   * @throws `signal.reason` if `signal` aborts.
   */
  static async open(
    openTransport: OpenTransport,
    options: SessionOptions,
    signal: AbortSignal,
  ): Promise<Session> {
    const session = new Session(options);
    const { client, graceMs: grace, defaultGrace, jobsOnly, queryOnly } = options;
    session.#earlyRelease = grace ? true : defaultGrace;
    await session.#handshake(openTransport, { client, grace, defaultGrace, jobsOnly, queryOnly }, signal);
    return session;
  }

  /**
   * Resumes the session over another connection.
   *
   * @throws {LockError} if the server rejects the resume, for example with `SESSION_GONE`.
   * @throws {ConnectionError} when the session has ended meanwhile.
   * @throws the error of the transport when it cannot be opened.
   * @throws `signal.reason` if `signal` aborts.
   */
  async resume(openTransport: OpenTransport, signal: AbortSignal): Promise<void> {
    assert(this.#identity, "the session has a secret");
    await this.#handshake(openTransport, { resume: this.#identity }, signal);
  }

  /** The most recent hello response. */
  get hello(): HelloResponse {
    assert(this.#hello, "the session has opened");
    return this.#hello;
  }

  /** Estimated server time in Unix milliseconds, or undefined if the server does not report its time. */
  get serverMs(): number | undefined {
    return this.#serverOffsetMs === undefined
      ? undefined
      : Math.round(this.clock.now() + this.#serverOffsetMs);
  }

  /** The error that ended the session, or undefined while it is alive. */
  get end(): ConnectionError | undefined {
    return this.#state.name === "ended" ? this.#state.error : undefined;
  }

  /** The connection on which the server has accepted the session. */
  get #connection(): Connection | undefined {
    return this.#state.name === "open" || this.#state.name === "ended" ? this.#state.connection : undefined;
  }

  get hasTimer(): boolean {
    return this.#timer !== undefined && this.#state.name !== "ended";
  }

  get isConnected(): boolean {
    return this.#connection !== undefined;
  }

  /** Whether a resume is awaiting its response. */
  get isHandshaking(): boolean {
    return this.#state.name === "detached" && this.#state.connection !== undefined;
  }

  get wasSilent(): boolean {
    return this.#state.name === "detached" && this.#state.wasSilent;
  }

  get renewer(): Renewer | undefined {
    return this.#connection?.renewer;
  }

  /** The longest time for which one successful ping guarantees the locks. */
  get guaranteedMs(): number {
    return Math.min(this.#timer?.renewedLifeMs ?? Infinity, this.#validity?.renewedLifeMs ?? Infinity);
  }

  remainingMs(): number {
    return this.#state.name === "ended" ? 0 : this.#timer?.remainingMs() ?? Infinity;
  }

  validMs(): number {
    const validMs = this.#validity?.remainingMs() ?? Infinity;
    // The timer stops when it expires. Restart it once the server has confirmed validity again.
    if (validMs > 0 && this.#state.name !== "ended") this.#validity?.resume();
    return validMs;
  }

  needsPing(): boolean {
    return this.validMs() === 0 || !!this.#timer?.isStale || !!this.#validity?.isStale;
  }

  async ping(background?: true): Promise<void> {
    const sentMs = this.clock.now();
    await this.requests.send("ping", { background }, (response) => {
      this.#syncServerTime(response);
      this.#extendTimers(sentMs, response.validFor);
    }).response;
  }

  confirm(sentMs: number): void {
    this.#timer?.renewed(sentMs);
  }

  abandon(request: number): void {
    if (this.#state.name === "ended") this.#cancel(request);
  }

  /** Sends a fire-and-forget cancel, bypassing the request queue. */
  #cancel(request: number): void {
    this.#connection?.send(JSON.stringify({ id: this.#helloId, op: "cancel", request }));
  }

  releaseFailed(lock: Lock, error: LockError): void {
    this.#options.events.onReleaseFailed(lock, error);
  }

  /**
   * Starts a watch and resolves to its id. Calls `onStarted` on the response, before delivering any event.
   */
  watch(prefix: string, listener: WatchListener, onStarted?: () => void): Promise<number> {
    return this.requests.send("watch", { prefix }, ({ id }) => {
      this.#watches.set(id, { prefix, listener });
      onStarted?.();
      return id;
    }).response;
  }

  /** Stops a watch immediately. Does not await the response, since the server may be unreachable. */
  unwatch(id: number): void {
    this.#watches.delete(id);
    this.requests.request("cancel", { request: id }).catch(() => {});
  }

  /**
   * Signals all locks as lost, and ends the session once the work under them has stopped. Resolves when its
   * connections have closed, or when the session has to continue in the background: because the work has not
   * stopped in time, or because its locks can only be freed after a resume.
   */
  async close(error: ConnectionError): Promise<void> {
    if (this.#state.name === "ended" || this.locks.inUse.size === 0) this.#leave(error);
    else if (this.#closing === undefined) await this.#awaitWork(error);
    if (this.#state.name !== "ended") return;
    await keepingAlive(this.clock, Promise.all([...this.#connections].map(({ ended }) => ended)));
  }

  /** Ends the session locally and on the server. If a lock is still in use, leaves the session to expire. */
  #leave(error: ConnectionError): void {
    const connection = this.#connection;
    // Notify holders first, because the `bye` lets other clients acquire their locks.
    if (this.#state.name !== "ended") this.#endLocally(error, undefined, connection);
    if (this.#state.name === "ended") this.#state.connection = undefined;
    if (this.locks.inUse.size > 0) connection?.close();
    else if (connection !== undefined) this.#sendBye(connection);
  }

  /** Frees each lock as soon as it is not in use, and waits for that for a limited time. */
  async #awaitWork(error: ConnectionError): Promise<void> {
    const { inUse } = this.locks;
    this.#closing = { error, isAwaited: true };
    // From now on, only this wait and the work itself keep the process alive.
    this.clock.unref?.();
    let disarm = () => {};
    const stopped = new Promise<void>((resolve) => {
      disarm = this.clock.after(STOP_WORK_MS_MAX, resolve);
      this.locks.onWorkStopped = (id) => {
        this.locks.drop(id, { cause: error });
        this.#free([id]);
        if (inUse.size === 0) resolve();
      };
    });
    const ids = [...this.locks.ids(), ...this.requests.waitIds(), ...this.#watches.keys()];
    this.#watches.clear();
    this.requests.endAllButUpkeep(error);
    // Notify holders first, because a cancel lets other clients acquire their locks.
    this.locks.keepInUse({ cause: error });
    this.#free(ids.filter((id) => !inUse.has(id)));
    await keepingAlive(this.clock, stopped);
    disarm();
    this.#closing.isAwaited = false;
    this.#free([]);
    const fate = this.end ? "ends as after a crash" : "stays held until the work stops";
    for (const { name } of inUse.values()) {
      const advice = "Make the work stop when lock.signal aborts, or release the lock before closing.";
      const message = `The client was closed while lock "${name}" was in use, so the lock ${fate}.`;
      builtin("process")?.emitWarning(`distrilock: ${message} ${advice}`);
    }
  }

  /**
   * Cancels requests of a closing session, and ends the session if it has no more reason to continue. While
   * it is detached, that is left to the resume.
   */
  #free(ids: readonly number[]): void {
    if (this.#state.name !== "open" || this.#closing === undefined) return;
    const { connection } = this.#state;
    const { error, isAwaited } = this.#closing;
    if (this.locks.inUse.size === 0) return this.#leave(error);
    for (const id of ids) this.#cancel(id);
    // The process may be exiting, in which case no more microtasks run.
    connection.flush();
    // Outside a browser, an open WebSocket would keep the process alive for ever if the work never stops.
    if (!isAwaited && !connection.unref() && builtin("os")) this.#leave(error);
  }

  #sendBye(connection: Connection): void {
    connection.send(JSON.stringify({ id: this.#helloId, op: "bye" }));
    // The process may be exiting, in which case no more microtasks run.
    connection.flush();
    // Let the server close the connection, which signals that the session has ended. If the client closed
    // first, a proxy could complete the close before the locks are free.
    const stop = this.clock.after(BYE_MS_MAX, () => connection.close());
    void keepingAlive(this.clock, connection.ended).then(stop);
  }

  /** Ends the session and closes its connection without a `bye`. `why` appears in each `LockLostError`. */
  terminate(error: ConnectionError, why?: string): void {
    if (this.#state.name === "ended") return;
    this.#connection?.close();
    this.#end(error, why);
  }

  /**
   * Ends the session on the client's initiative. The server may keep the session until {@link close}, so
   * locks with a release in flight count as released rather than lost.
   */
  #endLocally(error: ConnectionError, why?: string, keptForBye?: Connection): void {
    this.locks.forEach((lock) => lock.limitLossReasons([]));
    // No more pings will be sent, so silence no longer indicates a dead server.
    keptForBye?.stopHeartbeat();
    this.#end(error, why, keptForBye);
  }

  #end(error: ConnectionError, why: string | undefined, keptForBye?: Connection): void {
    const previous = this.#state;
    assert(previous.name !== "ended", "a session ends once");
    this.#state = { name: "ended", connection: keptForBye, error };
    this.#timer?.stop();
    this.#validity?.stop();
    this.locks.loseAll({ cause: error, why });
    this.#watches.clear();
    this.requests.end(error);
    this.#resolveEnded();
    if (previous.name !== "open") previous.connection?.close();
    if (previous.name !== "opening") this.#options.events.onEnded(this, error);
  }

  onMessage(connection: Connection, message: ServerMessage): void {
    if (connection !== this.#state.connection) return;
    if (this.#options.prefix) removePrefix(this.#options.prefix, message);
    if ("push" in message) return this.#onPush(message);
    assert(message.id !== null, "a response has an id");
    // The server may reject a watch that was resent after a resume.
    if (!message.ok) this.#watches.get(message.id)?.listener.end(rejection(message.error));
    if (this.requests.onResponse(message.id, message)) {
      // Browsers throttle timers in hidden tabs, and the server does not ping an active client. Use each
      // response as a chance to renew.
      this.#timer?.renewIfDue();
      return this.#validity?.renewIfDue();
    }
    connection.close();
    this.terminate(sessionEnded("the server sent a malformed response", "UNSUPPORTED"));
  }

  onBroken(connection: Connection, error: ConnectionError): void {
    if (connection !== this.#state.connection) return;
    if (this.#state.name !== "open") {
      this.#state.connection = undefined;
      return this.requests.fail(this.#helloId, error);
    }
    // Collect the worker's renewals now, because they are discarded with the connection.
    this.#timer?.syncRenewals();
    this.locks.forEach((lock) => lock.syncRenewals());
    // Resuming is pointless after a protocol mismatch, or for an idle session on a draining server. A session
    // with a pending request is not idle, because the server might already have granted it.
    const isDone = error.code === "UNSUPPORTED" ||
      (this.isDraining && this.locks.size === 0 && !this.requests.isWaiting);
    if (this.#identity === undefined || isDone) return this.#end(error, undefined);
    this.#state = { name: "detached", connection: undefined, wasSilent: connection.wasSilent };
    // An in-flight release may already have succeeded. Only a break now proves that the lock was lost first.
    this.locks.forEach((lock) => lock.limitLossReasons(["broken"]));
    this.#options.events.onDetached(this, error);
  }

  /** Sends the hello over a new connection. */
  async #handshake(openTransport: OpenTransport, fields: object, signal: AbortSignal): Promise<void> {
    const accessKey = await currentAccessKey(this.#options.accessKey, signal);
    const connection = new Connection(this);
    this.#connections.add(connection);
    void connection.ended.then(() => this.#connections.delete(connection));
    let helloId: number | undefined;
    const unlisten = onAbort(signal, () => {
      // Keep the connection if the handshake has already succeeded.
      if (this.#connection !== connection) connection.close();
      if (helloId !== undefined) this.requests.fail(helloId, signal.reason);
    });
    try {
      await connection.open(openTransport);
      signal.throwIfAborted();
      // If the connection has already failed, the hello would never get a response.
      if (connection.error !== undefined) throw connection.error;
      const state = this.#state;
      if (state.name === "ended") throw state.error;
      // Only one concurrent resume attempt may win, and the server honours the newest hello ([P-16]).
      const supersededError = sessionEnded("it was resumed on another connection");
      if (state.name === "open") throw supersededError;
      state.connection?.close();
      this.requests.fail(this.#helloId, supersededError);
      state.connection = connection;
      // Register pending acquires before the hello, because a grant can immediately follow its response.
      if (connection.renewer) this.requests.announceTo(connection.renewer);
      const sentMs = this.clock.now();
      const hello = { version: PROTOCOL_VERSION, accessKey, earlyRelease: this.#earlyRelease, ...fields };
      const onHello = (response: HelloResponse) => this.#onHello(connection, response, sentMs);
      const { id, response } = this.requests.send("hello", hello, onHello, connection);
      this.#helloId = helloId = id;
      await response;
    } catch (error) {
      if (error instanceof LockError && !isDisconnect(error)) this.refusal = error;
      if (this.#state.name !== "open" && this.#state.connection === connection) {
        this.#state.connection = undefined;
      }
      connection.close();
      await connection.ended;
      throw error;
    } finally {
      unlisten();
    }
  }

  /** Handles a successful hello response and makes `connection` the active connection. */
  #onHello(connection: Connection, hello: HelloResponse, sentMs: number): void {
    const previous = this.#state;
    assert(previous.name === "opening" || previous.name === "detached", "the session is opening or detached");
    assert(previous.connection === connection, "the hello is the latest");
    this.#state = { name: "open", connection };
    this.refusal = undefined;
    this.#hello = hello;
    this.#syncServerTime(hello);
    const { session, secret, grace } = hello;
    if (grace !== undefined && !connection.isLocal) {
      // Detect a dead connection early enough to resume within the grace period. Without a grace period, the
      // session timer handles this.
      const beatMs = Math.min(grace / PINGS_PER_GRACE, RESUMABLE_BEAT_MS_MAX);
      connection.startHeartbeat(this.clock, beatMs, () => this.#sendHeartbeat());
    }
    if (previous.name === "opening") {
      if (secret !== undefined) this.#identity = { session, secret };
      this.#startTimers(hello, sentMs);
    } else {
      const waiting = new Set(hello.waiting);
      const held = new Set(hello.locks?.map(({ lock }) => lock));
      // Cancel requests that were abandoned while disconnected, and locks whose release a failover has
      // forgotten ([P-200]). Either would block a retry for the same name.
      for (const id of [...held, ...waiting]) {
        if (!this.locks.has(id) && !this.requests.has(id)) this.#cancel(id);
      }
      // Resend before reporting losses: a listener may send new requests, and ids must increase.
      this.requests.resend(waiting, held);
      // Resubscribe, because a different or restarted daemon does not know the watches.
      for (const [id, { prefix }] of this.#watches) {
        connection.send(JSON.stringify({ id, op: "watch", prefix: (this.#options.prefix ?? "") + prefix }));
      }
      this.#timer?.renewed(sentMs);
      this.locks.onResumed(hello);
      // From this request on, the server releases the locks as soon as this process exits ([P-160]).
      if (connection.isLocal) this.#sendHeartbeat();
    }
    if (this.#timer !== undefined) this.renewer?.keep("session", this.#timer.renewedLifeMs!);
    if (this.#validity !== undefined) this.renewer?.keep("validity", this.#validity.renewedLifeMs!);
    // The work may have stopped meanwhile. The caller of `resume` must see its success first.
    if (this.#closing !== undefined) this.clock.after(0, () => this.#free([]));
  }

  #startTimers(hello: HelloResponse, sinceMs: number): void {
    const { grace, heartbeat: heartbeatMs, validFor, pingDelay = 0 } = hello;
    const pingMs = grace && Math.min(grace / PINGS_PER_GRACE, PING_INTERVAL_MS_MAX);
    this.#background = pingMs && pingDelay > 0 && pingDelay <= pingMs / 2 ? true : undefined;
    const begin = (id: RenewalId, ttlMs: number | undefined, lose: (details: LossDetails) => void) =>
      ttlMs === undefined ? undefined : new ExpiryTimer({
        clock: this.clock,
        sinceMs,
        ttlMs,
        renews: true,
        omitsAdvice: this.omitsAdvice,
        renewEveryMs: pingMs && pingMs - (this.#background ? pingDelay : 0),
        renew: () => this.ping(this.#background),
        warn: () => this.locks.forEach((lock) => lock.warn()),
        confirmedMs: () =>
          id === "session" && this.#connection?.isLocal
            ? this.#connection.confirmOpen(this.clock)
            : this.renewer?.confirmedMs(id) ?? -Infinity,
        lose: (_reason, details) => lose(details),
      });
    const lifeMs = grace ?? (heartbeatMs ? MISSED_BEATS_MAX * heartbeatMs : undefined);
    this.#timer = begin("session", lifeMs, ({ why: pause }) => {
      const why = pause ?? this.refusal?.message ?? `no response from the server for ${lifeMs} ms`;
      if (this.#closing !== undefined) this.terminate(sessionEnded(why), why);
      else this.#endLocally(sessionEnded(why), why, this.#connection);
    });
    this.#validity = begin(
      "validity",
      grace === undefined ? validFor : undefined,
      (details) => this.locks.forEach((lock) => lock.lapse(details)),
    );
  }

  /**
   * Extends both timers after a successful ping sent at `sentMs`. `validFor` is the server's guarantee in ms.
   */
  #extendTimers(sentMs: number, validFor: number = 0): void {
    this.#timer?.renewed(sentMs);
    // Backdate the renewal if `validFor` is shorter than the timer's original duration.
    this.#validity?.renewed(sentMs + validFor - this.#validity.renewedLifeMs!);
    this.validMs();
  }

  #syncServerTime({ now }: Pick<HelloResponse, "now">): void {
    if (now !== undefined) this.#serverOffsetMs = now - this.clock.now();
  }

  /** Sends a ping and ignores errors, since the heartbeat monitor detects a missing response. */
  #sendHeartbeat(): void {
    this.ping(this.#background).catch(() => {});
  }

  #onPush(push: Push): void {
    switch (push.push) {
      case "lost":
      case "expiring":
      case "yield":
        this.locks.onPush(push);
        break;
      case "ping":
        this.#sendHeartbeat();
        break;
      case "event":
      case "resync":
        this.#watches.get(push.watch)?.listener.onPush(push);
        break;
      case "draining":
        this.isDraining = true;
        this.#options.events.onDraining(this, push.closesIn);
        break;
      case "closing":
        this.terminate(sessionEnded(`closed by the server: ${push.reason}`), push.reason);
        break;
    }
  }
}

function sessionEnded(why: string, code: "SESSION_GONE" | "UNSUPPORTED" = "SESSION_GONE"): ConnectionError {
  return new ConnectionError(sentence(`Session ended: ${why}`), { code });
}

/** Resolves the access key for the next hello. Rejects if the application's callback throws. */
async function currentAccessKey(
  accessKey: AccessKey | undefined,
  signal: AbortSignal,
): Promise<string | undefined> {
  // `toString` handles a `Buffer` from a key file that was read without an encoding.
  if (typeof accessKey !== "function") return accessKey?.toString().trim();
  const pendingKey = new Promise<string | undefined>((resolve) => resolve(accessKey())).catch((cause) => {
    // Hide a distrilock error code, which would be mistaken for the server's response to the hello.
    throw isErrorCode(cause?.code) ? new Error(cause.message, { cause }) : cause;
  });
  if (!await isSettledFirst(pendingKey, signal)) throw signal.reason;
  return (await pendingKey)?.toString().trim();
}
