/**
 * One client's session, and its resume secret. See `sessions.ts` for the session lifecycle.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, timingSafeEqual } from "node:crypto";
import type { CheckedRequest, ClientProfile, LostLock } from "../../client/protocol/messages.ts";
import type { SessionLocks } from "../lock/request.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Timed } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import { type Effect, INTERNAL_REQUEST_ID, type SessionId } from "../lock/commands.ts";
import { REQUEST_CANCELLED } from "../runtime/refusal.ts";
import type { Store } from "../store/store.ts";
import type { Access } from "../auth/access.ts";
import type { WatchEffect } from "./watches.ts";

/** The operations of a connection, and those of leases, which belong to no session. */
type SessionlessOperation =
  | "hello"
  | "ping"
  | "bye"
  | "lease"
  | "startAttempt"
  | "getLease"
  | "renewLease"
  | "releaseLease";

/** A validated request that a session can execute, from any API. */
export type Command = Exclude<CheckedRequest, { readonly op: SessionlessOperation }>;

/** The response to a request that does not concern the lock table. */
export interface Result {
  readonly type: "result";
  readonly session: SessionId;
  readonly request: number;
  readonly fields: object;
}

/** Everything that a session's listener can receive. */
export type SessionEffect = Effect | WatchEffect | Result;

/** The client on whose behalf a request is made. A {@link Session} is one. */
export interface Caller {
  readonly access: Access;
  /** The caller's session id, if it has a session. */
  readonly id?: SessionId;
  /** How the client appears to other clients. */
  readonly client?: ClientProfile | undefined;
  /** Set if the caller is connected to a standby. */
  readonly forwarding?: Forwarding | undefined;
  /** Aborted when the client disconnects. If the reason is a `Refusal`, a wait fails with it. */
  readonly signal?: AbortSignal | undefined;
}

/** Identifies a caller in the audit log. */
export function auditFields({ id, access, client }: Caller): LogFields {
  return { session: id, subject: access.subject, client };
}

/** What a session needs from its owner. `Sessions` implements and documents these members. */
export interface SessionHost {
  readonly store: Store;
  readonly clock: Clock;
  dispatch(session: Session, command: Command): void;
  readonly absentWaiters: { onWait(session: Session, now: number): void };
  detach(session: Session, listener: SessionListener): void;
  end(session: Session): void;
}

/** See the state table in `sessions.ts`. */
export type LifecycleState = "open" | "detached" | "ended";

/** The fields that are set when a session is created. */
export type SessionInit =
  & Pick<
    Session,
    "locks" | "secret" | "lastResumeId" | "access" | "listener" | "transport"
  >
  & { readonly proxy?: string | undefined };

/**
 * A client's session. Each call to {@link execute} produces one effect in response, possibly later.
 * Only `Sessions` may modify the mutable fields.
 */
export class Session implements Timed, Caller {
  /** The session's part of the lock table. Only the table may modify it. */
  readonly locks: SessionLocks;
  readonly id: SessionId;
  readonly client: ClientProfile | undefined;
  /** How long the session survives without a message. With 0, it ends with its connection. */
  readonly graceMs: number;
  /** The resume secret. Undefined if there is no grace period. */
  readonly secret: Secret | undefined;
  /** The account for quotas. It does not change if the session is resumed from another address. */
  readonly account: string;
  /** For a proxied session, the id of the daemon that has the client's connection. */
  readonly proxy: string | undefined;
  /** Recent losses, replayed on resume in case the client missed them. Empty without a grace period. */
  readonly lost: LostLock[] = [];
  /** The ids of the requests whose responses a drain must wait for. */
  readonly pendingResponses = new Set<number>();
  /**
   * The deadline for those responses, set once they are all that the drain is waiting for. From then on new
   * requests are not tracked, or a busy client could prolong the drain forever.
   */
  responseDeadlineMs = Infinity;
  /**
   * Whether it was opened during a drain for queries or administration. The drain awaits only its responses.
   */
  isVisitor = false;
  state: LifecycleState = "open";
  /** The reason, if the daemon terminated the session. */
  endReason: string | undefined = undefined;
  /** Whether the session is detached because its client's access key is no longer valid. */
  isLockedOut = false;
  /** The client's permissions. */
  access: Access;
  /** Receives the session's effects. Only set while the session is open. */
  listener: SessionListener | undefined;
  /** The transport of the current or most recent connection. */
  transport: string;
  /** The monotonic time at which the grace period expires. Infinity unless detached. */
  dueMs = Infinity;
  heapIndex = -1;
  /** The request id of the last successful resume, or 0. */
  lastResumeId: number;
  /** The request being executed, until its response. Most never need to enter {@link pendingResponses}. */
  #executingRequest: number | undefined;
  readonly #sessions: SessionHost;

  constructor(known: SessionInit, sessions: SessionHost) {
    this.locks = known.locks;
    this.id = known.locks.id;
    this.client = known.locks.client;
    this.graceMs = known.locks.graceMs;
    this.secret = known.secret;
    this.proxy = known.proxy;
    this.lastResumeId = known.lastResumeId;
    this.access = known.access;
    this.account = known.access.account;
    this.listener = known.listener;
    this.transport = known.transport;
    this.#sessions = sessions;
  }

  /** Passes a command to the dispatcher, which checks its permission and executes it. */
  execute(command: Command): void {
    const { op, id } = command;
    // A drain refuses waits itself, and a watch never completes.
    this.#executingRequest = op === "acquire" || op === "convert" || op === "watch" ? undefined : id;
    this.#sessions.dispatch(this, command);
    if (this.locks.waiterCount > 0) this.#sessions.absentWaiters.onWait(this, this.#sessions.clock.now());
    const isPending = this.#executingRequest !== undefined;
    if (isPending && this.responseDeadlineMs === Infinity) this.pendingResponses.add(id);
  }

  /** Releases a lock whose grant will never reach the client. Produces no response. */
  withdraw(lock: number): void {
    const { store, clock } = this.#sessions;
    if (!this.locks.held(lock)) return;
    store.table.release(
      { session: this.id, request: INTERNAL_REQUEST_ID, lock, isWithdrawn: true },
      clock.now(),
    );
  }

  /** Cancels all waits, so that none of them is granted. */
  cancelWaits(): void {
    const { store, clock } = this.#sessions;
    store.table.refuseWaits([this.locks], REQUEST_CANCELLED, clock.now());
  }

  /** Set while a standby forwards the client's connection. */
  get forwarding(): Forwarding | undefined {
    return this.listener?.forwarding;
  }

  /** Sends the response to a request that does not concern the lock table. */
  respond(request: number, fields: object): void {
    this.responded(request);
    this.listener?.onEffect({ type: "result", session: this.id, request, fields });
  }

  /** Records the response to a request. */
  responded(request: number): void {
    if (request === this.#executingRequest) this.#executingRequest = undefined;
    if (this.pendingResponses.size > 0) this.pendingResponses.delete(request);
  }

  /** Backpressure: a promise to await before reading more commands. See `Store.backlogOf`. */
  get backlog(): Promise<void> | undefined {
    return this.#sessions.store.backlogOf(this.id);
  }

  /**
   * How long the store guarantees the session's current and future locks, unless it reports a loss. Undefined
   * if they are guaranteed for the session's lifetime.
   */
  get validForMs(): number | undefined {
    const validForMs = this.#sessions.store.validForMs(this.locks);
    return validForMs === Infinity ? undefined : Math.max(0, Math.floor(validForMs));
  }

  /**
   * Handles a closed connection. The session is detached if it has a grace period, and usually ended
   * otherwise. Does nothing if the session has already moved to another connection.
   */
  detach(listener: SessionListener): void {
    this.#sessions.detach(this, listener);
  }

  /** Ends the session with its locks and waits, skipping the grace period. Idempotent. */
  end(): void {
    this.#sessions.end(this);
  }
}

/**
 * A session's resume secret. After {@link reveal}, only the digest remains. Both are stored in private fields
 * so that they cannot leak into logs.
 */
export class Secret {
  /** The hex-encoded digest, which can verify the secret but does not reveal it. */
  readonly digest: string;
  #text: string | undefined;

  /** Takes the plaintext, or the {@link digest} that a journal has kept. */
  constructor(secret: string | { readonly digest: string }) {
    this.digest = typeof secret === "string" ? digestOf(secret).toString("hex") : secret.digest;
    this.#text = typeof secret === "string" ? secret : undefined;
  }

  /** Returns the plaintext on the first call, and undefined afterwards. */
  reveal(): string | undefined {
    const text = this.#text;
    this.#text = undefined;
    return text;
  }

  /** Compares `text` with the secret in constant time. */
  matches(text: string): boolean {
    return timingSafeEqual(Buffer.from(this.digest, "hex"), digestOf(text));
  }
}

function digestOf(text: string): Buffer {
  return createHash("sha256").update(text).digest();
}

/** A standby of the cluster, as the active daemon sees it. */
export interface Standby {
  /** A random id of the standby's process. */
  readonly daemon: string;
  readonly name: string;
  /** When the standby's drain times out, or undefined if it is not draining. */
  readonly drainEndsMs: number | undefined;
  /** Makes the standby shut down gracefully. */
  requestDrain(): void;
}

/** How a client's connection reaches the active daemon. */
export interface Forwarding {
  readonly standby: Standby;
  /** Whether the connection broke on the way, so that the client may not know that it has ended. */
  readonly isBroken: boolean;
}

/** Encodes a session's effects and sends them to the client. Must not re-enter the session. */
export interface SessionListener {
  /** Set if a standby forwards the client's connection. */
  readonly forwarding?: Forwarding | undefined;
  /** When the client last sent something. Absent if the grace period counts from the disconnect. */
  readonly lastHeardMs?: number | undefined;
  /** Set if the client responds to {@link ping}. */
  readonly heartbeat?: object | undefined;
  /** Prompts the client to send something. */
  ping?(): void;
  /** Set if the connection was closed because the client had stopped sending. */
  readonly hasTimedOut?: boolean;
  /** The size of the output buffer. Absent in protocols without watches. */
  readonly unsentBytes?: number;
  /** Handles an effect for the session. */
  onEffect(effect: SessionEffect): void;
  /**
   * Announces a drain. The connection closes when its last lock is released, or after `closesInMs` at the
   * latest. Absent in protocols without server push, whose clients only see their waits refused.
   */
  drain?(closesInMs: number): void;
  /**
   * Flushes and closes the connection, because the session has ended or moved to another connection. `reason`
   * is human-readable, and absent on shutdown.
   */
  disconnect(reason?: string): void;
}
