/**
 * A session validates its client's commands and executes them against the store. This file also implements
 * minimum holds and resume secrets. See `sessions.ts` for the session lifecycle.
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
import { Deadlines, type Timed, type Timers } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";
import { INTERNAL_REQUEST_ID } from "../lock/commands.ts";
import { namesOfPaths, subtreeName, validatePaths } from "../lock/paths.ts";
import type { Acquire, Convert, Effect, RestoredSession, SessionId, Store } from "../store/store.ts";
import { type Access, checkPermission, type Denial, OPEN_ACCESS } from "./access.ts";
import type { WatchEffect, Watches } from "./watches.ts";

/** A validated protocol request that a session executes, from any API. */
export type Command = Exclude<
  CheckedRequest,
  | { readonly op: "hello" | "ping" | "bye" | "sessions" | "kick" | "status" | "drain" }
  | { readonly op: "startJob" | "finishJob" | "jobs" | "removeJob" }
>;

/** What a session needs from its owner. `Sessions` implements and documents these members. */
export interface SessionHost {
  readonly store: Store;
  readonly clock: Clock;
  readonly watches: Watches;
  readonly kept: KeptLocks;
  readonly observer: {
    onAcquire(acquire: Acquire, now: number): void;
    onConvert(command: Convert, now: number): void;
  } | undefined;
  audit(event: string, fields: LogFields): void;
  beginCommand(): number;
  endCommand(): void;
  deliver(effect: Effect): void;
  checkMinimumHold(atLeastMs: number, access: Access): Fault<"LIMIT"> | undefined;
  mayWait(session: Session): boolean;
  detach(session: Session, listener: SessionListener): void;
  end(session: Session): void;
}

/** Verbs for error messages, where the operation's name does not read well after "Cannot". */
const VERBS: Readonly<Partial<Record<Command["op"], string>>> = { acquire: "lock", who: "inspect" };

/** A lock's minimum hold. */
export interface LockTerms {
  /** The monotonic time at which the minimum hold ends. */
  readonly keptUntilMs: number;
}

/** See the state table in `sessions.ts`. */
export type SessionStage = "open" | "detached" | "ended";

/** The fields that are set when a session is created. */
type SessionInit =
  & Pick<
    Session,
    "id" | "client" | "graceMs" | "secret" | "sinceMs" | "lastAttempt" | "access" | "listener" | "transport"
  >
  & { readonly lastReleaseAll?: number };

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
  /** By lock id, for the locks that have a minimum hold. */
  readonly terms = new Map<number, LockTerms>();
  /** Recent losses, replayed on resume in case the client missed them. Empty without a grace period. */
  readonly lost: LostLock[] = [];
  /** The ids of the requests whose responses a drain must wait for. */
  readonly pendingResponses = new Set<number>();
  /**
   * The deadline for those responses, set once they are all that the drain is waiting for. From then on new
   * requests are not tracked, or a busy client could prolong the drain forever.
   */
  responseDeadlineMs = Infinity;
  stage: SessionStage = "open";
  /** The reason, if the daemon terminated the session. */
  endReason: string | undefined = undefined;
  /**
   * Set during a `releaseAll`: the grants so far, and later effects on those locks. They are delivered after
   * its response, on which the client treats every lock that it knows about as released.
   */
  deferredEffects: Effect[] | undefined;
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
  /** The request id of the last `releaseAll`, or 0. */
  lastReleaseAll: number;
  /** The request being executed, until its response. Most never need to enter {@link pendingResponses}. */
  #unanswered: number | undefined;
  readonly #sessions: SessionHost;

  constructor(known: SessionInit, sessions: SessionHost) {
    this.id = known.id;
    this.client = known.client;
    this.graceMs = known.graceMs;
    this.secret = known.secret;
    this.sinceMs = known.sinceMs;
    this.lastAttempt = known.lastAttempt;
    this.lastReleaseAll = known.lastReleaseAll ?? 0;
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
    this.#unanswered = op === "acquire" || op === "convert" || op === "watch" ? undefined : id;
    const now = sessions.beginCommand();
    const acquire = command.op === "acquire" ? this.#toAcquire(command) : undefined;
    if (acquire) sessions.observer?.onAcquire(acquire, now);
    const refusal = this.#checkPermission(command) ?? this.#validate(command);
    if (refusal && !(acquire && this.#isRetry(id))) this.#refuse(id, refusal);
    else if (acquire) sessions.store.acquire(acquire, now);
    else this.#dispatch(command as Exclude<Command, Checked<"acquire">>, now);
    if (this.#unanswered !== undefined) this.trackResponse(id);
    sessions.endCommand();
  }

  /** Releases a lock whose grant will never reach the client. Produces no response. */
  withdraw(lock: number): void {
    // No minimum hold applies, or a job would run on no host.
    this.terms.delete(lock);
    this.#cancel(INTERNAL_REQUEST_ID, lock, this.#sessions.beginCommand());
    this.#sessions.endCommand();
  }

  /** Refusing the retry of an active acquire would leave a lock that the client is unaware of [P-25]. */
  #isRetry(id: number): boolean {
    return this.#sessions.store.hasRequest(this.id, id) && !this.#sessions.kept.has(this.id, id);
  }

  /** Set while a standby forwards the client's connection. */
  get forwarding(): Forwarding | undefined {
    return this.listener?.forwarding;
  }

  /** Records the response to a request. */
  responded(request: number): void {
    if (request === this.#unanswered) this.#unanswered = undefined;
    if (this.pendingResponses.size > 0) this.pendingResponses.delete(request);
  }

  /** Returns the permissions of a pending request. Over HTTP, each request has its own access key. */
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
    const { right }: OperationSchema = OPERATIONS[command.op];
    if (right === undefined) return undefined;
    const cannot = `Cannot ${VERBS[command.op] ?? command.op}`;
    if ("prefix" in command) {
      if (access.allowsUnderPrefix(right, command.prefix)) return undefined;
      const why = access.ended ?? `${access.subject} lacks the ${right} permission for this prefix`;
      return { code: "DENIED", message: `${cannot} "${command.prefix}*": ${why}.` };
    }
    let denied: Denial | undefined;
    if ("names" in command) {
      const { names, tree } = command;
      for (const name of tree ? [...names, ...names.map(subtreeName)] : names) {
        denied ??= checkPermission(access, { right, name, cannot });
      }
    } else if ("name" in command) denied = checkPermission(access, { right, name: command.name, cannot });
    if (command.op === "break") {
      const { id: request, name, token, slot, reason } = command;
      const caller = { session: this.id, request, subject: access.subject, client: this.client };
      this.#sessions.audit(denied ? "denied.break" : "lock.break", { ...caller, name, token, slot, reason });
    }
    return denied;
  }

  /** Returns an error if the command must be refused before it reaches the store. */
  #validate(command: Command): Fault | undefined {
    const { kept } = this.#sessions;
    const { id, op } = command;
    const lock = op === "acquire" ? id : "lock" in command ? command.lock : undefined;
    if (lock !== undefined && kept.has(this.id, lock)) {
      return { code: "NOT_HELD", message: `Cannot use lock ${lock}: this session does not hold it.` };
    }
    if (op === "convert" && command.mode === "NL") {
      const remainingMs = Math.ceil(
        (this.terms.get(command.lock)?.keptUntilMs ?? 0) - this.#sessions.clock.now(),
      );
      const message = `Cannot convert the lock to NL during its minimum hold. Retry in ${remainingMs} ms.`;
      return remainingMs > 0 ? { code: "BAD_REQUEST", message } : undefined;
    }
    if (op !== "acquire") return undefined;
    const fault = command.tree ? validatePaths(command.names) : undefined;
    if (fault !== undefined) {
      return { code: "BAD_REQUEST", message: `Cannot lock "${command.names[0]}": ${fault}.` };
    }
    const refusal = command.atLeast === undefined
      ? undefined
      : this.#sessions.checkMinimumHold(command.atLeast, this.access);
    if (refusal || this.#sessions.mayWait(this)) return refusal;
    return { code: "DRAINING", message: "The server is shutting down. Retry, or use another server." };
  }

  #dispatch(command: Exclude<Command, Checked<"acquire">>, now: number): void {
    const { id: session } = this;
    const { store, watches } = this.#sessions;
    const { id: request } = command;
    switch (command.op) {
      case "release":
        return this.#release(request, command.lock, now);
      case "releaseAll":
        return this.#releaseAll(request, now);
      case "convert":
        return this.#convert(command, now);
      case "renew":
        return this.#renew(command, now);
      case "verify":
        return store.verify({ session, request, lock: command.lock }, now);
      case "set":
        return store.setValue({
          session,
          request,
          lock: command.lock,
          value: command.value,
        }, now);
      case "cancel":
        return this.#cancel(request, command.request, now);
      case "break": {
        const { name, token, slot, reason } = command;
        return store.break({ session, request, name, token, slot, reason }, now);
      }
      case "who":
        return store.who(session, request, command.name, now);
      case "explain":
        return store.explain(session, request, command.name, now);
      case "watch":
        return watches.begin(session, request, command.prefix, { isLate: request < this.lastAttempt });
      case "list": {
        const { prefix, after = "", limit } = command;
        const shows = (name: string) => this.access.allows("read", name);
        return store.list(session, request, { prefix, after, limit, isVisible: shows }, now);
      }
      default:
        return assertNever(command, "command");
    }
  }

  #toAcquire(request: Checked<"acquire">): Acquire {
    const { id, names, tree, wait, ttl, maxHold, atLeast } = request;
    const { slots, any, take = slots === undefined ? any : 1 } = request;
    const { mode, owner, reason, labels, yield: yieldNotice } = request;
    return {
      session: this.id,
      request: id,
      names: tree ? namesOfPaths(names) : names,
      mode,
      paths: tree ? names : undefined,
      take,
      slots,
      waitMs: wait ?? Infinity,
      owner,
      reason,
      labels,
      ttlMs: ttl,
      maxHoldMs: maxHold,
      yieldNotice,
      atLeastMs: atLeast,
    };
  }

  /** Releases a lock. The name stays locked until any minimum hold has elapsed. */
  #release(request: number, lock: number, now: number): void {
    const isKept = this.#keep(lock, now);
    this.#sessions.store.release({ session: this.id, request, lock, isKept }, now);
  }

  /** Releases all locks. Waiting requests keep waiting. */
  #releaseAll(request: number, now: number): void {
    const { store, kept } = this.#sessions;
    // A retry releases nothing. The client may have received the first response, and may rely on locks that
    // were granted since.
    if (request <= this.lastReleaseAll) {
      return store.releaseAll(this.id, request, now, { isRetained: () => true });
    }
    this.lastReleaseAll = request;
    store.updateSession(this.id, this);
    // Cancel conversions newest first, so that cancelling one cannot grant another.
    const converts = (lock: number) => store.conversionsOf(this.id, lock)[0] ?? 0;
    const locks = [...this.terms.keys()].filter((lock) => lock < request).sort((a, b) =>
      converts(b) - converts(a)
    );
    // Cancelling a kept lock's conversion may grant one of the session's own waits. That new lock is not
    // released, and its grant is delivered after the response.
    const waiting = new Set(locks.length > 0 ? store.holdingsOf(this.id).waiting : []);
    this.deferredEffects = [];
    const keptNow = locks.filter((lock) => this.#keep(lock, now));
    for (const lock of keptNow) {
      store.release({ session: this.id, request: INTERNAL_REQUEST_ID, lock, isKept: true }, now);
    }
    const stays = (lock: number) => kept.has(this.id, lock) || waiting.has(lock);
    store.releaseAll(this.id, request, now, { isRetained: stays, released: keptNow.length });
  }

  #convert({ id: request, lock, mode, wait = Infinity }: Checked<"convert">, now: number): void {
    // A draining daemon waits for its holders, so no new request may wait.
    const waitMs = this.#sessions.mayWait(this) ? wait : 0;
    if (waitMs < wait) (this.triedConverts ??= new Set()).add(request);
    const command = { session: this.id, request, lock, mode, waitMs };
    this.#sessions.observer?.onConvert(command, now);
    this.#sessions.store.convert(command, now);
  }

  /** Renews a lock, at least until the end of its minimum hold. */
  #renew({ id: request, lock, ttl }: Checked<"renew">, now: number): void {
    const minTtlMs = Math.ceil((this.terms.get(lock)?.keptUntilMs ?? now) - now);
    const ttlMs = ttl === undefined ? undefined : Math.max(ttl, minTtlMs);
    this.#sessions.store.renew({ session: this.id, request, lock, ttlMs }, now);
  }

  /** Cancels the acquire, convert or watch with the id `target`. A granted acquire is released. */
  #cancel(request: number, target: number, now: number): void {
    const { store, watches, kept } = this.#sessions;
    if (kept.has(this.id, target)) {
      return this.#sessions.deliver({ type: "cancelled", session: this.id, request, target, was: "ended" });
    }
    const isKept = this.#keep(target, now);
    if (isKept) store.release({ session: this.id, request: INTERNAL_REQUEST_ID, lock: target, isKept }, now);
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
    const validForMs = this.#sessions.store.validForMs(this.id, this.#sessions.clock.now());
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

  /** Keeps a released lock and returns true if its minimum hold has not elapsed. */
  #keep(lock: number, now: number): boolean {
    if (this.terms.size === 0) return false;
    const { store, kept } = this.#sessions;
    const { keptUntilMs = now } = this.terms.get(lock) ?? {};
    this.terms.delete(lock);
    if (keptUntilMs <= now) return false;
    // The store still holds the lock, so it would otherwise grant the pending conversions.
    for (const conversion of store.conversionsOf(this.id, lock)) {
      store.cancel(this.id, INTERNAL_REQUEST_ID, conversion, now);
    }
    kept.keep(this, lock, keptUntilMs);
    return true;
  }

  #refuse(request: number, refusal: Fault): void {
    this.#sessions.deliver({ type: "refused", session: this.id, request, ...refusal });
  }
}

interface KeptLock extends Timed {
  readonly session: SessionId;
  readonly lock: number;
  readonly account: string;
}

/** The session fields that {@link KeptLocks} needs. */
type Owner = Pick<Session, "id" | "account" | "terms">;

/**
 * Enforces minimum holds. If a lock is released or its session ends too early, the lock is *kept*: the store
 * continues to hold it for the session until the minimum hold has elapsed.
 *
 * ```text
 *   HELD ──▶ KEPT ──▶ ENDED
 *   [keep, endSession]  [releaseDue, lost]
 * ```
 *
 * To the client, a kept lock behaves as if it were released. An ended session stays in the store until its
 * last kept lock is gone.
 */
export class KeptLocks {
  readonly #store: Store;
  readonly #due: Deadlines<KeptLock>;
  readonly #bySession = new Map<SessionId, Map<number, KeptLock>>();
  /** Sessions that have ended, but still have kept locks. */
  readonly #ended = new Set<SessionId>();
  readonly #quotas: Quotas;

  constructor(
    store: Store,
    timers: Timers,
    { detachedSessionsMax }: { readonly detachedSessionsMax: number },
  ) {
    this.#store = store;
    this.#due = new Deadlines(timers, (kept, now) => this.#release(kept, now));
    this.#quotas = new Quotas("detachedSessionsMax", detachedSessionsMax);
  }

  /** The number of kept locks. */
  get size(): number {
    return this.#due.size;
  }

  /** Returns a clause for an error message if the account has reached its quota of kept locks. */
  refusal(account: string): string | undefined {
    return this.#quotas.refusal(account);
  }

  has(session: SessionId, lock: number): boolean {
    return this.#bySession.size > 0 && (this.#bySession.get(session)?.has(lock) ?? false);
  }

  countOf(session: SessionId): number {
    return this.#bySession.get(session)?.size ?? 0;
  }

  /** Keeps a lock in the store until the monotonic time `untilMs`. */
  keep({ id: session, account }: Omit<Owner, "terms">, lock: number, untilMs: number): void {
    const locks = this.#bySession.get(session);
    if (locks?.has(lock)) return;
    const kept = { session, lock, account, dueMs: untilMs, heapIndex: -1 };
    if (locks) locks.set(lock, kept);
    else this.#bySession.set(session, new Map([[lock, kept]]));
    this.#quotas.forceAdd(account);
    this.#due.add(kept);
  }

  /** Keeps the locks that a store has restored. */
  restore({ id, account, state, kept }: RestoredSession): void {
    for (const { lock, untilMs } of kept) this.keep({ id, account }, lock, untilMs);
    if (!state) this.#ended.add(id);
  }

  /** Removes a lock that the store has lost. */
  lost(session: SessionId, lock: number): void {
    const kept = this.#bySession.get(session)?.get(lock);
    if (!kept) return;
    this.#due.remove(kept);
    if (!this.#ended.has(session)) return this.#forget(kept);
    // The session may now need removing, but an effect handler must not re-enter the store, so defer it.
    kept.dueMs = 0;
    this.#due.add(kept);
  }

  /** Removes a session's waits and locks from the store, except locks still within their minimum hold. */
  endSession(owner: Owner, now: number): void {
    const { id: session, terms } = owner;
    for (const [lock, { keptUntilMs }] of terms) {
      if (keptUntilMs > now) this.keep(owner, lock, keptUntilMs);
    }
    if (this.countOf(session) === 0) return this.#store.endSession(session, now);
    this.#ended.add(session);
    this.#store.revokeSecret(session);
    const { locks } = this.#store.holdingsOf(session);
    cancelWaits(this.#store, session, now);
    const stays = (lock: number) => this.has(session, lock);
    // Kept locks that are missing from `terms` were already released by the client.
    for (const { lock } of locks.filter(({ lock }) => stays(lock) && terms.has(lock))) {
      this.#store.release({ session, request: INTERNAL_REQUEST_ID, lock, isKept: true, hasDied: true }, now);
    }
    this.#store.releaseAll(session, INTERNAL_REQUEST_ID, now, { isRetained: stays, hasDied: true });
  }

  /**
   * Discards stale kept locks when a session is adopted from another daemon. The session may have ended here
   * just as it was being resumed there.
   */
  forgetSession(session: SessionId): void {
    this.#ended.delete(session);
    for (const lock of [...this.#bySession.get(session)?.keys() ?? []]) this.lost(session, lock);
  }

  /** Releases the locks whose minimum hold has elapsed, without waiting for the timer. */
  releaseDue(now: number): void {
    // This runs after every command and rarely has any work, so check cheaply first.
    if (this.#due.nextMs() <= now) this.#due.run(now);
  }

  #release(kept: KeptLock, now: number): void {
    const { session, lock } = kept;
    this.#forget(kept);
    this.#store.release({ session, request: INTERNAL_REQUEST_ID, lock }, now);
    if (this.countOf(session) === 0 && this.#ended.delete(session)) this.#store.endSession(session, now);
  }

  #forget({ session, lock, account }: KeptLock): void {
    this.#quotas.add(account, -1);
    const locks = this.#bySession.get(session);
    locks?.delete(lock);
    if (locks?.size === 0) this.#bySession.delete(session);
  }
}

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

/** Checks in constant time whether `digest` is the hex-encoded SHA-256 of `text`. */
export function isDigestOf(digest: string, text: string): boolean {
  const known = Buffer.alloc(32);
  known.write(digest, "hex");
  return timingSafeEqual(known, digestOf(text)) && digest.length === 64;
}

function digestOf(text: string): Buffer {
  return createHash("sha256").update(text).digest();
}

/** A standby of the cluster, as the active daemon sees it. */
export interface Standby {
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
