/**
 * A session validates its client's commands and executes them against the store. This file also implements
 * resume secrets. See `sessions.ts` for the session lifecycle.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, timingSafeEqual } from "node:crypto";
import type { Fault } from "../../client/protocol/codes.ts";
import type { Checked, CheckedRequest, ClientProfile, LostLock } from "../../client/protocol/messages.ts";
import { OPERATIONS, type OperationSchema } from "../../client/protocol/operations.ts";
import { assertNever } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Timed } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import {
  type Acquire,
  type Convert,
  type Effect,
  INTERNAL_REQUEST_ID,
  type Renew,
  type SessionId,
} from "../lock/commands.ts";
import { namesOfPaths, subtreeName, validatePaths } from "../lock/paths.ts";
import type { Store } from "../store/store.ts";
import { type Access, callerText, checkPermission, type Denial, OPEN_ACCESS } from "../auth/access.ts";
import type { WatchEffect, Watches } from "./watches.ts";

/** The operations that `server/jobs/` executes. */
export type JobOperation =
  | "jobPeriod"
  | "startJob"
  | "finishJob"
  | "jobs"
  | "pauseJob"
  | "resumeJob"
  | "removeJob";

/** A validated protocol request that a session executes, from any API. */
export type Command =
  | ProtocolCommand
  | AcquireCommand
  | Checked<"renew"> & Pick<Renew, "limitMs" | "extendsOnly" | "changesNothing">;

type AcquireCommand = Checked<"acquire"> & Pick<Acquire, "isKeyGenerated">;

type ProtocolCommand = Exclude<
  CheckedRequest,
  | { readonly op: "hello" | "ping" | "bye" | "sessions" | "kick" | "status" | "drain" }
  | { readonly op: JobOperation | "history" | "top" }
  | { readonly op: "health" | "forget" | "backup" | "restore" }
  | { readonly op: "acquire" | "renew" | "lease" | "getLease" | "renewLease" | "releaseLease" }
>;

/** What a session needs from its owner. `Sessions` implements and documents these members. */
export interface SessionHost {
  readonly store: Store;
  readonly clock: Clock;
  readonly watches: Watches;
  readonly observer: {
    onAcquire(acquire: Acquire, now: number): void;
    onConvert(command: Convert, now: number): void;
  } | undefined;
  audit(event: string, fields: LogFields): void;
  beginCommand(): number;
  endCommand(): void;
  deliver(effect: Effect): void;
  checkMinimumHold(atLeastMs: number): Fault<"LIMIT"> | undefined;
  mayWait(session: Session): boolean;
  detach(session: Session, listener: SessionListener): void;
  end(session: Session): void;
}

/** Verbs for error messages, where the operation's name does not read well after "Cannot". */
const VERBS: Readonly<Partial<Record<Command["op"], string>>> = { acquire: "lock", who: "inspect" };

/** See the state table in `sessions.ts`. */
export type LifecycleState = "open" | "detached" | "ended";

/** The fields that are set when a session is created. */
export type SessionInit =
  & Pick<
    Session,
    "id" | "client" | "graceMs" | "secret" | "sinceMs" | "lastAttempt" | "access" | "listener" | "transport"
  >
  & { readonly proxy?: string | undefined };

/**
 * A client's session. Each call to {@link execute} produces one effect in response, possibly later (see
 * `Store`). Only `Sessions` may modify the mutable fields.
 */
export class Session implements Timed {
  readonly id: SessionId;
  readonly client: ClientProfile | undefined;
  /** How long the session survives a disconnect. With 0, it ends with its connection. */
  readonly graceMs: number;
  /** The resume secret. Undefined if there is no grace period. */
  readonly secret: Secret | undefined;
  /** The monotonic time at which the session was opened. */
  readonly sinceMs: number;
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
  state: LifecycleState = "open";
  /** The reason, if the daemon terminated the session. */
  endReason: string | undefined = undefined;
  /** The ids of pending conversions whose wait was reduced to 0 because of a drain. */
  triedConverts: Set<number> | undefined;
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
  lastAttempt: number;
  /** The request being executed, until its response. Most never need to enter {@link pendingResponses}. */
  #executingRequest: number | undefined;
  readonly #sessions: SessionHost;

  constructor(known: SessionInit, sessions: SessionHost) {
    this.id = known.id;
    this.client = known.client;
    this.graceMs = known.graceMs;
    this.secret = known.secret;
    this.proxy = known.proxy;
    this.sinceMs = known.sinceMs;
    this.lastAttempt = known.lastAttempt;
    this.access = known.access;
    this.account = known.access.account;
    this.listener = known.listener;
    this.transport = known.transport;
    this.#sessions = sessions;
  }

  /** Executes a command. If {@link access} does not permit it, fails with DENIED and changes nothing. */
  execute(command: Command): void {
    const sessions = this.#sessions;
    const { op, id } = command;
    // A drain refuses waits itself, and a watch never completes.
    this.#executingRequest = op === "acquire" || op === "convert" || op === "watch" ? undefined : id;
    const now = sessions.beginCommand();
    const acquire = command.op === "acquire" ? toAcquire(this.id, command) : undefined;
    if (acquire) sessions.observer?.onAcquire(acquire, now);
    const refusal = this.#checkPermission(command) ?? this.#validate(command);
    // Refusing the retry of an active acquire would leave a lock that the client is unaware of [P-25].
    if (refusal && !(acquire && sessions.store.hasRequest(this.id, id))) this.#refuse(id, refusal);
    else if (acquire) sessions.store.acquire(acquire, now);
    else this.#dispatch(command as Exclude<Command, Checked<"acquire">>, now);
    if (this.#executingRequest !== undefined) this.trackResponse(id);
    sessions.endCommand();
  }

  /** Releases a lock whose grant will never reach the client. Produces no response. */
  withdraw(lock: number): void {
    const { store } = this.#sessions;
    if (!store.holdingOf(this.id, lock)) return;
    const command = { session: this.id, request: INTERNAL_REQUEST_ID, lock, isWithdrawn: true };
    store.release(command, this.#sessions.beginCommand());
    this.#sessions.endCommand();
  }

  /** Whether the session has no connection: it holds leases, or serves one HTTP request. */
  get isConnectionless(): boolean {
    return isConnectionless(this.transport);
  }

  /** Set while a standby forwards the client's connection. */
  get forwarding(): Forwarding | undefined {
    return this.listener?.forwarding;
  }

  /** Records the response to a request. */
  responded(request: number): void {
    if (request === this.#executingRequest) this.#executingRequest = undefined;
    if (this.pendingResponses.size > 0) this.pendingResponses.delete(request);
  }

  /**
   * Returns the permissions of a pending request. Without a connection, each request has its own access key.
   */
  accessOf(request: number): Access {
    return this.listener?.accessOf?.(request) ?? this.access;
  }

  /** Makes a drain wait for the response to this request. */
  trackResponse(request: number): void {
    if (this.responseDeadlineMs === Infinity) this.pendingResponses.add(request);
  }

  /** Checks the permission that `OPERATIONS` requires for the command, and audits every break attempt. */
  #checkPermission(command: Command): Denial | undefined {
    const access = this.accessOf(command.id);
    if (access.allows === OPEN_ACCESS.allows && command.op !== "break") return undefined;
    const { permission }: OperationSchema = OPERATIONS[command.op];
    if (permission === undefined) return undefined;
    const cannot = `Cannot ${VERBS[command.op] ?? command.op}`;
    if ("prefix" in command) {
      if (access.allowsUnderPrefix(permission, command.prefix)) return undefined;
      const why = access.ended ?? `${access.subject} lacks the ${permission} permission for this prefix`;
      return { code: "DENIED", message: `${cannot} "${command.prefix}*": ${why}.` };
    }
    let denied: Denial | undefined;
    if ("names" in command) {
      const { names, tree } = command;
      for (const name of tree ? [...names, ...names.map(subtreeName)] : names) {
        denied ??= checkPermission(access, { permission, name, cannot });
      }
    } else if ("name" in command) {
      denied = checkPermission(access, { permission, name: command.name, cannot });
    }
    if (command.op === "break") {
      const { id: request, name, token, slot, reason } = command;
      const caller = { session: this.id, request, subject: access.subject, client: this.client };
      this.#sessions.audit(denied ? "denied.break" : "lock.break", { ...caller, name, token, slot, reason });
    }
    return denied;
  }

  /** Returns an error if the command must be refused before it reaches the store. */
  #validate(command: Command): Fault | undefined {
    const refusal = "atLeast" in command && command.atLeast
      ? this.#sessions.checkMinimumHold(command.atLeast)
      : undefined;
    if (refusal || command.op !== "acquire") return refusal;
    const fault = command.tree ? validatePaths(command.names) : undefined;
    if (fault !== undefined) {
      return { code: "BAD_REQUEST", message: `Cannot lock "${command.names[0]}": ${fault}.` };
    }
    if (this.#sessions.mayWait(this)) return undefined;
    return { code: "DRAINING", message: "The server is shutting down. Retry, or use another server." };
  }

  #dispatch(command: Exclude<Command, Checked<"acquire">>, now: number): void {
    const { id: session } = this;
    const { store, watches } = this.#sessions;
    const { id: request } = command;
    switch (command.op) {
      case "release":
        return store.release({ session, request, lock: command.lock }, now);
      case "convert":
        return this.#convert(command, now);
      case "renew": {
        const { lock, ttl: ttlMs, atLeast: atLeastMs, limitMs, extendsOnly, changesNothing } = command;
        return store.renew(
          { session, request, lock, ttlMs, atLeastMs, limitMs, extendsOnly, changesNothing },
          now,
        );
      }
      case "verify":
        return store.verify({ session, request, lock: command.lock });
      case "set":
        return store.setValue({ session, request, lock: command.lock, value: command.value });
      case "cancel":
        return this.#cancel(request, command.request, now);
      case "break": {
        const { name, token, slot, reason } = command;
        const by = callerText(this.accessOf(request), this.client);
        return store.break({ session, request, name, token, slot, reason, by }, now);
      }
      case "who":
        return store.who(session, request, command.name);
      case "explain":
        return store.explain(session, request, command.name);
      case "watch":
        return watches.begin(session, request, command.prefix, { isLate: request < this.lastAttempt });
      case "list": {
        const { prefix, after = "", limit } = command;
        const isVisible = (name: string) => this.access.allows("read", name);
        return store.list(session, request, { prefix, after, limit, isVisible });
      }
      default:
        return assertNever(command, "command");
    }
  }

  #convert({ id: request, lock, mode, wait = Infinity }: Checked<"convert">, now: number): void {
    // A draining daemon waits for its holders, so no new request may wait.
    const waitMs = this.#sessions.mayWait(this) ? wait : 0;
    if (waitMs < wait) (this.triedConverts ??= new Set()).add(request);
    const command = { session: this.id, request, lock, mode, waitMs };
    this.#sessions.observer?.onConvert(command, now);
    this.#sessions.store.convert(command, now);
  }

  /** Cancels the acquire, convert or watch with the id `target`. A granted acquire is released. */
  #cancel(request: number, target: number, now: number): void {
    const { store, watches } = this.#sessions;
    const wasWatching = watches.end(this.id, target);
    if (!wasWatching || store.hasRequest(this.id, target)) return store.cancel(this.id, request, target, now);
    this.responded(request);
    this.listener?.onEffect({ type: "cancelled", session: this.id, request, target, was: "watching" });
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
    const validForMs = this.#sessions.store.validForMs(this.id);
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

  #refuse(request: number, refusal: Fault): void {
    this.#sessions.deliver({ type: "refused", session: this.id, request, ...refusal });
  }
}

/** See {@link Session.isConnectionless}. */
export function isConnectionless(transport: string | undefined): boolean {
  return transport === "lease" || transport === "http";
}

/** Translates a request for the store. An option that is missing on either side is a type error. */
function toAcquire(
  session: SessionId,
  request: AcquireCommand,
): Acquire & Required<Pick<Acquire, StoreField>> {
  const { names, tree, slots } = request;
  return {
    session,
    request: request.id,
    names: tree ? namesOfPaths(names) : names,
    mode: request.mode,
    paths: tree ? names : undefined,
    take: request.take ?? (slots === undefined ? request.any : 1),
    slots,
    waitMs: request.wait ?? Infinity,
    owner: request.owner,
    reason: request.reason,
    labels: request.labels,
    ttlMs: request.ttl,
    maxHoldMs: request.maxHold,
    yieldNotice: request.yield,
    atLeastMs: request.atLeast,
    priority: request.priority,
    supersedes: request.supersede,
    isKeyGenerated: request.isKeyGenerated,
  };
}

/** The field of {@link Acquire} that carries each field of the protocol. The journal saves all of them. */
type StoreField = {
  name: "names";
  names: "names";
  mode: "mode";
  tree: "paths";
  any: "take";
  slots: "slots";
  take: "take";
  wait: "waitMs";
  owner: "owner";
  reason: "reason";
  labels: "labels";
  ttl: "ttlMs";
  maxHold: "maxHoldMs";
  yield: "yieldNotice";
  atLeast: "atLeastMs";
  priority: "priority";
  supersede: "supersedes";
}[keyof typeof OPERATIONS.acquire.fields];

/**
 * Cancels a session's waits from the back of each queue, conversions last, so that none of them is granted.
 */
export function cancelWaits(store: Store, session: SessionId, now: number): void {
  const { locks, waiting } = store.holdingsOf(session);
  const conversions = new Set(locks.flatMap(({ lock }) => store.conversionsOf(session, lock)));
  const rank = (id: number) => conversions.has(id) ? 0 : 1;
  for (const target of waiting.toSorted((a, b) => rank(b) - rank(a) || b - a)) {
    store.cancel(session, INTERNAL_REQUEST_ID, target, now);
  }
}

/**
 * A session's resume secret. After {@link reveal}, only the digest remains. Both are stored in private fields
 * so that they cannot leak into logs.
 */
export class Secret {
  readonly #digest: Buffer;
  #text: string | undefined;

  /** Takes the plaintext, or the {@link digest} that a journal has kept. */
  constructor(secret: string | { readonly digest: string }) {
    this.#digest = typeof secret === "string" ? digestOf(secret) : Buffer.from(secret.digest, "hex");
    this.#text = typeof secret === "string" ? secret : undefined;
  }

  /** The hex-encoded digest, which can verify the secret but does not reveal it. */
  get digest(): string {
    return this.#digest.toString("hex");
  }

  /** Returns the plaintext on the first call, and undefined afterwards. */
  reveal(): string | undefined {
    const text = this.#text;
    this.#text = undefined;
    return text;
  }

  /** Compares `text` with the secret in constant time. */
  matches(text: string): boolean {
    return timingSafeEqual(this.#digest, digestOf(text));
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
  /** The size of the output buffer. Absent in protocols without watches. */
  readonly unsentBytes?: number;
  /** Returns the permissions of a pending request. Absent if all requests use those of the session. */
  accessOf?(request: number): Access | undefined;
  /** Handles an effect for the session. */
  onEffect(effect: Effect | WatchEffect): void;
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
