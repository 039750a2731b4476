/**
 * One session at a server, over one connection after another.
 *
 * ```text
 * OPENING  → OPEN      [open]            the server answered the hello
 * OPENING  → ENDED     [open]            it refused, or the connection ended before
 * OPEN     → DETACHED  [onBroken]        the connection ended, and the session has a grace
 * DETACHED → OPEN      [resume]          the server resumes it, over another connection
 * OPEN     → ENDED     [onBroken]        the connection ended, and the session has no grace
 * OPEN     → ENDED     [#leave]          the server was silent for the grace, or for three heartbeats
 * DETACHED → ENDED     [#leave, over]    the grace is over by our own clock, or no server will resume it
 * OPEN, DETACHED → ENDED [close]         the program closed its client
 * ```
 *
 * - OPEN: requests are sent at once.
 * - DETACHED: requests are kept until the session is resumed. Its locks count as held until their leases end.
 * - ENDED: every request was rejected, every lock lost, and later requests are rejected at once.
 *
 * Two leases are renewed by pings. That of the _session_ lasts for its grace, or, without one, for three
 * heartbeats, after which the server ends the session, too ([P-17] of `docs/internals/protocol.md`). The _validity_
 * ([P-18]) is the time for which the server guarantees the locks, if it limits that: after it they are lost,
 * and the session goes on.
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import { Connection, type ConnectionListener, isSettledFirst, Requests } from "./connection.ts";
import { ConnectionError, LockError } from "./errors.ts";
import { Lease } from "./lease.ts";
import { type Lock, Locks, type LockSession } from "./lock.ts";
import { isErrorCode } from "./protocol/codes.ts";
import { SILENT_BEATS_MAX } from "./protocol/limits.ts";
import type { ClientProfile, HelloAnswer, Push, Resume, ServerMessage } from "./protocol/messages.ts";
import { PROTOCOL_VERSION } from "./protocol/version.ts";
import type { LeaseId, OpenTransport, Renewer } from "./transport/transport.ts";
import type { WatchListener } from "./watch.ts";

/** How long a server may take to hang up after a bye, in milliseconds. */
const BYE_MS_MAX = 1_000;

/** Authenticates the client: an access key, or a function that returns the current one. */
export type AccessKey = string | (() => string | undefined | PromiseLike<string | undefined>);

export interface SessionOptions {
  readonly client: { readonly [K in keyof ClientProfile]?: ClientProfile[K] | undefined };
  readonly accessKey?: AccessKey | undefined;
  /** How long the session should outlive a connection, in milliseconds; undefined = not at all. */
  readonly graceMs?: number | undefined;
  /** Whether the client only asks, so that a daemon which drains accepts it. */
  readonly visit?: true | undefined;
  readonly clock: Clock;
  readonly events: SessionEvents;
}

/** Listens to the state of a session. None of these methods may throw. */
export interface SessionEvents {
  /** The connection ended; call {@link Session.resume}. */
  onDetached(session: Session, error: ConnectionError): void;
  /** The server leaves service. */
  onDraining(session: Session, closesInMs: number): void;
  /** The session has ended. Called once, as the last call, and not for a session that never opened. */
  onEnded(session: Session, error: ConnectionError): void;
  /** The release of a disposed lock failed. */
  onReleaseFailed(lock: Lock, error: LockError): void;
}

/** Keeps one session, with its requests, locks and watches. */
export class Session implements ConnectionListener, LockSession {
  readonly clock: Clock;
  readonly requests: Requests;
  readonly locks: Locks = new Locks(this);
  readonly #options: SessionOptions;
  readonly #watches = new Map<number, { readonly prefix: string; readonly listener: WatchListener }>();
  /** The connections that have not ended yet. */
  readonly #connections = new Set<Connection>();
  #connection: Connection | undefined;
  /** A connection on which the hello was sent, but not answered yet. */
  #arriving: Connection | undefined;
  #helloId = 0;
  #hello: HelloAnswer | undefined;
  /** What the server's clock is ahead of that of this client, in milliseconds. */
  #aheadMs: number | undefined;
  #identity: Resume | undefined;
  /** Undefined if neither grace nor heartbeats end the session. */
  #lease: Lease | undefined;
  /** Undefined if the server guarantees the locks as long as the session lives. */
  #validity: Lease | undefined;
  /** The server's last refusal to resume the session. */
  refusal: LockError | undefined;
  isDraining = false;
  /** Whether its last connection was given up because the server was silent. */
  wasSilent = false;
  #end: ConnectionError | undefined;

  private constructor(options: SessionOptions) {
    this.#options = options;
    this.clock = options.clock;
    this.requests = new Requests(options.clock, (frame) => this.#connection?.send(frame) ?? false);
  }

  /**
   * Opens a connection and sends the hello.
   *
   * @throws {LockError} when the server refuses the hello.
   * @throws the error of the transport when it cannot be opened.
   * @throws the reason of `signal`.
   */
  static async open(
    openTransport: OpenTransport,
    options: SessionOptions,
    signal: AbortSignal,
  ): Promise<Session> {
    const session = new Session(options);
    const { client, graceMs: grace, visit } = options;
    await session.#greet(openTransport, { client, grace, visit }, signal);
    return session;
  }

  /**
   * Resumes the session over another connection.
   *
   * @throws {LockError} when the server refuses: with `SESSION_GONE` it does not know the session.
   * @throws {ConnectionError} when the session has ended meanwhile.
   * @throws the error of the transport when it cannot be opened.
   * @throws the reason of `signal`.
   */
  async resume(openTransport: OpenTransport, signal: AbortSignal): Promise<void> {
    await this.#greet(openTransport, { resume: this.#identity! }, signal);
  }

  /** The server's answer when the session was opened or last resumed. */
  get hello(): HelloAnswer {
    return this.#hello!;
  }

  /** The time by the server's clock, in milliseconds since 1970; undefined: the server does not tell. */
  get serverMs(): number | undefined {
    return this.#aheadMs === undefined ? undefined : Math.round(this.clock.now() + this.#aheadMs);
  }

  /** The credentials to resume the session; undefined without a grace. */
  get identity(): Resume | undefined {
    return this.#identity;
  }

  /** What ended the session; undefined while it lives. */
  get end(): ConnectionError | undefined {
    return this.#end;
  }

  get isConnected(): boolean {
    return this.#connection !== undefined;
  }

  /** Whether a hello was sent, and has no answer yet. */
  get isArriving(): boolean {
    return this.#arriving !== undefined;
  }

  /** Whether nothing is held or waited for; in a cluster, waiting requests may have been granted by now. */
  get isIdle(): boolean {
    return this.locks.size === 0 && !this.requests.isWaiting;
  }

  get renewer(): Renewer | undefined {
    return this.#connection?.renewer;
  }

  /** The longest time for which a sign of life guarantees the locks, in milliseconds. */
  get guaranteedMs(): number {
    return Math.min(this.#lease?.renewedLifeMs ?? Infinity, this.#validity?.renewedLifeMs ?? Infinity);
  }

  remainingMs(): number {
    return this.#end === undefined ? this.#lease?.remainingMs() ?? Infinity : 0;
  }

  validMs(): number {
    const validMs = this.#validity?.remainingMs() ?? Infinity;
    // After it has expired, the lease is stopped until the next confirmation.
    if (validMs > 0 && this.#end === undefined) this.#validity?.resume();
    return validMs;
  }

  needsProof(): boolean {
    return this.validMs() === 0 || !!this.#lease?.isStale || !!this.#validity?.isStale;
  }

  async prove(): Promise<void> {
    const sentMs = this.clock.now();
    await this.requests.send("ping", {}, (answer) => {
      this.#hearTime(answer);
      this.#proved(sentMs, answer.validFor);
    }).answer;
  }

  abandon(request: number): void {
    if (this.#end) this.#cancel(request);
  }

  /** Sends a cancel at once, whose answer nobody awaits. */
  #cancel(request: number): void {
    this.#connection?.send(JSON.stringify({ id: this.#helloId, op: "cancel", request }));
  }

  releaseFailed(lock: Lock, error: LockError): void {
    this.#options.events.onReleaseFailed(lock, error);
  }

  /**
   * Starts a watch; its listener is told all events after the answer. Resolves to the id of the watch.
   * `onBegun` is called when the answer arrives.
   */
  watch(prefix: string, listener: WatchListener, onBegun?: () => void): Promise<number> {
    return this.requests.send("watch", { prefix }, ({ id }) => {
      this.#watches.set(id, { prefix, listener });
      onBegun?.();
      return id;
    }).answer;
  }

  /** Stops a watch. Awaits no answer: its listener is told nothing more, and the server may be away. */
  unwatch(id: number): void {
    this.#watches.delete(id);
    this.requests.ask("cancel", { request: id }).catch(() => {});
  }

  /**
   * Ends the session, with all its locks and waiting requests, also at the server. Resolves when the
   * connection has ended, too.
   */
  async close(error: ConnectionError): Promise<void> {
    const connection = this.#connection;
    this.#connection = undefined;
    // Tells the holders first: after the bye, others get the locks.
    this.#leave(error);
    if (connection !== undefined) {
      connection.send(JSON.stringify({ id: this.#helloId, op: "bye" }));
      // The server hangs up when the session has ended. If the client did, a proxy might end the wait sooner.
      const stop = this.clock.after(BYE_MS_MAX, () => connection.close());
      void connection.ended.then(stop);
    }
    await keepingAlive(this.clock, Promise.all([...this.#connections].map(({ ended }) => ended)));
  }

  /**
   * Ends the session here, for a reason that this client found or that its owner knows; `why` is told
   * with the lost locks.
   */
  over(error: ConnectionError, why?: string): void {
    if (this.#end !== undefined) return;
    this.#connection?.close();
    this.#connection = undefined;
    this.#lose(error, why);
  }

  /**
   * Ends the session unasked by the server, which may keep it until {@link close}: locks that are being
   * released were held until then.
   */
  #leave(error: ConnectionError, why?: string): void {
    if (this.#end !== undefined) return;
    this.locks.forEach(({ earlierEnds }) => earlierEnds.clear());
    // Pings are not sent any more.
    this.#connection?.unwatch();
    this.#lose(error, why);
  }

  #lose(error: ConnectionError, why: string | undefined): void {
    this.#end = error;
    this.#lease?.stop();
    this.#validity?.stop();
    this.locks.loseAll({ cause: error, why });
    this.#watches.clear();
    this.requests.end(error);
    this.#arriving?.close();
    this.#arriving = undefined;
    if (this.#hello !== undefined) this.#options.events.onEnded(this, error);
  }

  /** Called by connections alone. */
  onMessage(connection: Connection, message: ServerMessage): void {
    if (connection !== this.#connection && connection !== this.#arriving) return;
    if ("push" in message) return this.#onPush(message);
    // A watch that is sent again after a resume may be refused.
    if (!message.ok) this.#watches.get(message.id!)?.listener.end(new LockError(message.error));
    if (this.requests.answered(message)) {
      // A server that hears requests asks for no sign of life, and the timers of a hidden tab are late.
      this.#lease?.renewIfDue();
      return this.#validity?.renewIfDue();
    }
    connection.close();
    this.over(gone("an answer does not fit its request", "UNSUPPORTED"));
  }

  /** Called by connections alone. */
  onBroken(connection: Connection, error: ConnectionError): void {
    if (connection === this.#arriving) {
      this.#arriving = undefined;
      return this.requests.fail(this.#helloId, error);
    }
    if (connection !== this.#connection) return;
    // The worker's renewals are forgotten with the connection.
    this.#lease?.look();
    this.#validity?.look();
    this.locks.forEach((lock) => lock.look());
    this.#connection = undefined;
    this.wasSilent = connection.wasSilent;
    // A server that speaks another protocol will not change; a draining one has no locks of ours.
    const isDone = error.code === "UNSUPPORTED" || (this.isDraining && this.isIdle);
    if (this.#identity === undefined || isDone) this.over(error);
    else {
      // A release that was sent may have been done. Only a break would then be told of.
      this.locks.forEach(({ earlierEnds }) => {
        earlierEnds.delete("session");
        earlierEnds.delete("store");
      });
      this.#options.events.onDetached(this, error);
    }
  }

  /** Sends the hello over a new connection. */
  async #greet(openTransport: OpenTransport, fields: object, signal: AbortSignal): Promise<void> {
    const accessKey = await currentAccessKey(this.#options.accessKey, signal);
    const connection = new Connection(this);
    this.#connections.add(connection);
    void connection.ended.then(() => this.#connections.delete(connection));
    let helloId: number | undefined;
    const unlisten = onAbort(signal, () => {
      // Closes the connection only if the session did not open on it.
      if (this.#connection !== connection) connection.close();
      if (helloId !== undefined) this.requests.fail(helloId, signal.reason);
    });
    try {
      await connection.open(openTransport);
      signal.throwIfAborted();
      // The connection may have ended since: then no answer would ever arrive.
      if (connection.error !== undefined) throw connection.error;
      // Of several attempts to resume, one may succeed: for the server the newest hello counts ([P-16]).
      const isElsewhere = gone("it is resumed over another connection");
      if (this.#connection !== undefined) throw isElsewhere;
      this.#arriving?.close();
      this.requests.fail(this.#helloId, isElsewhere);
      this.#arriving = connection;
      // Before the hello: a grant may follow its answer at once.
      if (connection.renewer) this.requests.announceTo(connection.renewer);
      const sentMs = this.clock.now();
      const hello = { version: PROTOCOL_VERSION, accessKey, ...fields };
      const welcome = (answer: HelloAnswer) => this.#welcomed(connection, answer, sentMs);
      const { id, answer } = this.requests.send("hello", hello, welcome, connection);
      this.#helloId = helloId = id;
      await answer;
    } catch (error) {
      if (error instanceof LockError && !(error instanceof ConnectionError)) this.refusal = error;
      if (this.#arriving === connection) this.#arriving = undefined;
      connection.close();
      await connection.ended;
      throw error;
    } finally {
      unlisten();
    }
  }

  /** Continues on a connection, when the server answers its hello. */
  #welcomed(connection: Connection, hello: HelloAnswer, sentMs: number): void {
    const isNew = this.#hello === undefined;
    this.#arriving = undefined;
    this.refusal = undefined;
    this.#connection?.close();
    this.#connection = connection;
    this.#hello = hello;
    this.#hearTime(hello);
    const { session, secret, grace, heartbeatMs, validFor } = hello;
    if (grace !== undefined) {
      // Silence has to be detected early enough to resume within the grace. Without a grace, it ends the
      // session.
      const beatMs = Math.min(heartbeatMs || Infinity, grace / SILENT_BEATS_MAX ** 2);
      connection.watch(this.clock, beatMs, () => this.#showLife());
    }
    if (isNew) {
      if (secret !== undefined) this.#identity = { session, secret };
      this.#beginLeases(hello, sentMs);
    } else {
      const waiting = new Set(hello.waiting);
      const held = new Set(hello.locks?.map(({ lock }) => lock));
      // What was given up without a connection would keep out its own next attempt.
      for (const id of [...held, ...waiting]) {
        if (!this.locks.has(id) && !this.requests.has(id)) this.#cancel(id);
      }
      // Before a listener is told of a loss: it may send new requests, and ids must rise.
      this.requests.repeat(waiting, held);
      // Another daemon does not know them, nor does the same one if it was restarted.
      for (const [id, { prefix }] of this.#watches) {
        connection.send(JSON.stringify({ id, op: "watch", prefix }));
      }
      this.#proved(sentMs, validFor);
      this.locks.onResumed(hello);
    }
    if (this.#lease !== undefined) this.renewer?.keep("session", this.#lease.renewedLifeMs!);
    if (this.#validity !== undefined) this.renewer?.keep("validity", this.#validity.renewedLifeMs!);
  }

  #beginLeases({ grace, heartbeatMs, validFor }: HelloAnswer, sinceMs: number): void {
    const begin = (id: LeaseId, ttlMs: number | undefined, lose: (cause: unknown) => void) =>
      ttlMs === undefined ? undefined : new Lease({
        clock: this.clock,
        sinceMs,
        ttlMs,
        renews: true,
        renew: () => this.prove(),
        warn: () => this.locks.forEach((lock) => lock.warn()),
        confirmedMs: () => this.renewer?.confirmedMs(id) ?? -Infinity,
        lose: (_reason, cause) => lose(cause),
      });
    const lifeMs = grace ?? (heartbeatMs ? SILENT_BEATS_MAX * heartbeatMs : undefined);
    this.#lease = begin("session", lifeMs, () => {
      const why = this.refusal?.message ?? `nothing was heard of the server for ${lifeMs} ms`;
      this.#leave(gone(why), why);
    });
    this.#validity = begin("validity", validFor, (cause) => this.locks.forEach((lock) => lock.lapse(cause)));
  }

  /**
   * Records an answered ping that was sent at `sentMs`; the server guarantees the locks for `validFor` ms.
   */
  #proved(sentMs: number, validFor: number = 0): void {
    this.#lease?.renewed(sentMs);
    // Shifts the start back if the server guarantees the locks for less time than at first.
    this.#validity?.renewed(sentMs + validFor - this.#validity.renewedLifeMs!);
    this.validMs();
  }

  #hearTime({ now }: Pick<HelloAnswer, "now">): void {
    if (now !== undefined) this.#aheadMs = now - this.clock.now();
  }

  /** Sends a ping. The connection notices a missing answer. */
  #showLife(): void {
    this.prove().catch(() => {});
  }

  #onPush(push: Push): void {
    switch (push.push) {
      case "lost":
      case "expiring":
      case "yield":
        this.locks.onPush(push);
        break;
      case "ping":
        this.#showLife();
        break;
      case "event":
      case "resync":
        this.#watches.get(push.watch)?.listener.tell(push);
        break;
      case "draining":
        this.isDraining = true;
        this.#options.events.onDraining(this, push.closesIn);
        break;
      case "closing":
        this.over(gone(`the server ended it: ${push.reason}`), push.reason);
        break;
    }
  }
}

function gone(why: string, code: "SESSION_GONE" | "UNSUPPORTED" = "SESSION_GONE"): ConnectionError {
  return new ConnectionError(`Cannot go on with the session: ${why}`, { code });
}

/** Returns the access key for the next hello. Rejects with the error of the program's function. */
async function currentAccessKey(
  accessKey: AccessKey | undefined,
  signal: AbortSignal,
): Promise<string | undefined> {
  // A file that was read without an encoding is a `Buffer`.
  if (typeof accessKey !== "function") return accessKey?.toString().trim();
  const asked = new Promise<string | undefined>((resolve) => resolve(accessKey())).catch((cause) => {
    // Its code would be taken for the answer of the server.
    throw isErrorCode(cause?.code) ? new Error(cause.message, { cause }) : cause;
  });
  if (!await isSettledFirst(asked, signal)) throw signal.reason;
  return (await asked)?.toString().trim();
}
