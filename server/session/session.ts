/**
 * One session: carries out the commands of its client with the store, and keeps the state that they need.
 * `sessions.ts` has its states.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, timingSafeEqual } from "node:crypto";
import type { Fault } from "../../client/protocol/codes.ts";
import type {
  Checked,
  CheckedRequest,
  ClientProfile,
  Done,
  LostLock,
  ValueBlock,
} from "../../client/protocol/messages.ts";
import { OPERATIONS, type Row } from "../../client/protocol/operations.ts";
import { clientText } from "../../client/protocol/text.ts";
import { assertNever } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import { Deadlines, type Timed, type Timers } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import { Shares } from "../runtime/shares.ts";
import { doneOf } from "../lock/answers.ts";
import { OWN_REQUEST } from "../lock/commands.ts";
import { below, faultOfPaths, namesOfPaths } from "../lock/paths.ts";
import { slotNames } from "../lock/slots.ts";
import type { Acquire, Convert, Effect, Refused, SessionId, Store } from "../store/store.ts";
import { type Access, type Denial, denial } from "./access.ts";
import type { WatchEffect, Watches } from "./watches.ts";

/** A command to a session: a checked request of the protocol, from any interface. */
export type Command = Exclude<
  CheckedRequest,
  { readonly op: "hello" | "ping" | "bye" | "sessions" | "kick" | "status" | "drain" }
>;

/** What a session needs from its owner. `Sessions` implements and documents these members. */
export interface SessionHost {
  readonly store: Store;
  readonly clock: Clock;
  readonly watches: Watches;
  readonly kept: KeptLocks;
  readonly observer: {
    asked(wanted: Acquire, now: number): void;
    converts(command: Convert, now: number): void;
  } | undefined;
  audit(event: string, fields: LogFields): void;
  beginCommand(): number;
  endCommand(): void;
  deliver(effect: Effect): void;
  refusalToKeep(atLeastMs: number, access: Access): Fault<"LIMIT"> | undefined;
  mayWait(session: Session): boolean;
  leave(session: Session, listener: SessionListener): void;
  end(session: Session): Promise<Fault | undefined> | void;
}

/** Verbs for the message of a refusal, if the name of the operation is unsuitable. */
const VERBS: Readonly<Partial<Record<Command["op"], string>>> = { acquire: "lock", who: "tell who has" };

/** The terms of a lock, besides its mode. */
export interface LockTerms {
  /** Until when its name stays taken, even if its holder releases it or ends: monotonic milliseconds. */
  readonly keptUntilMs: number;
  /** For work that is due once per period: when the lock was asked for, in milliseconds since 1970. */
  readonly asked: number | undefined;
  /** Whether it was checked that the work was due. */
  readonly isJudged: boolean;
}

/** See the table of `sessions.ts`. */
export type SessionStage = "open" | "detached" | "ended";

/** The fields of a session that are known when it begins. */
type KnownOfSession = Pick<
  Session,
  "id" | "client" | "graceMs" | "secret" | "sinceMs" | "lastAttempt" | "access" | "listener" | "transport"
>;

/**
 * One session. Each {@link do} is answered by one effect, see `Store`, at once or later. Only `Sessions`
 * changes fields that are not readonly.
 */
export class Session implements Timed {
  readonly id: SessionId;
  readonly client: ClientProfile | undefined;
  /** How long the session outlives its connection, in milliseconds; 0 = not at all. */
  readonly graceMs: number;
  /** The secret for resuming it; undefined without a grace. */
  readonly secret: Secret | undefined;
  /** When it was opened: monotonic milliseconds. */
  readonly sinceMs: number;
  /** Whose shares it takes: as at its beginning, also when it is resumed from another address. */
  readonly account: string;
  /** The terms of its locks, besides their modes. */
  readonly terms = new Map<number, LockTerms>();
  /** The last locks that it lost, for a client that may not have been told. Empty without a grace. */
  readonly lost: LostLock[] = [];
  /** The ids of its unanswered commands for which a drain waits. */
  readonly owed = new Set<number>();
  /**
   * Until when a drain waits for these, once it waits for nothing else; Infinity before. No more are added
   * then: it would never end for a client that goes on asking.
   */
  owedUntilMs = Infinity;
  stage: SessionStage = "open";
  /** Why it was ended, if its client did not ask for that. */
  endedWhy: string | undefined = undefined;
  /** Set while it has unanswered releases of all locks. */
  releasing: Releasing | undefined;
  /** The ids of unanswered converts that would wait, but are only tried because of a drain. */
  triedConverts: Set<number> | undefined;
  /** The rights of its client. */
  access: Access;
  /** The listener of its connection; undefined unless it is open. */
  listener: SessionListener | undefined;
  /** The kind of its current or last connection, for people. */
  transport: string;
  /** When its grace ends: monotonic milliseconds; Infinity unless detached. */
  dueMs = Infinity;
  heapIndex = -1;
  /** The id of the hello that last resumed it, 0 before the first. */
  lastAttempt: number;
  #lastReleaseAll = 0;
  readonly #sessions: SessionHost;

  constructor(known: KnownOfSession, sessions: SessionHost) {
    this.id = known.id;
    this.client = known.client;
    this.graceMs = known.graceMs;
    this.secret = known.secret;
    this.sinceMs = known.sinceMs;
    this.lastAttempt = known.lastAttempt;
    this.access = known.access;
    this.account = known.access.account;
    this.listener = known.listener;
    this.transport = known.transport;
    this.#sessions = sessions;
  }

  /**
   * Carries out a command. One that {@link access} does not allow is refused with `DENIED` and changes
   * nothing.
   */
  do(command: Command): void {
    const sessions = this.#sessions;
    if (!UNOWED.has(command.op)) this.owe(command.id);
    const now = sessions.beginCommand();
    const wanted = command.op === "acquire" ? this.#wanted(command) : undefined;
    if (wanted) sessions.observer?.asked(wanted, now);
    // A copy of a living acquire was accepted before: after a refusal its lock would be nobody's [P-25].
    const isCopy = wanted && sessions.store.repeats(this.id, command.id) &&
      !sessions.kept.has(this.id, command.id);
    const refusal = isCopy
      ? undefined
      : this.#denial(command) ?? this.#refusal(command) ?? (wanted && this.#notDue(wanted));
    if (refusal) this.#refuse(command.id, refusal);
    else if (wanted) sessions.store.acquire(wanted, now);
    else this.#carryOut(command as Exclude<Command, Checked<"acquire">>, now);
    sessions.endCommand();
  }

  /** Returns the rights of an unanswered request: over HTTP each shows an access key. */
  accessOf(request: number): Access {
    return this.listener?.accessOf?.(request) ?? this.access;
  }

  /** Lets a drain wait for the answer to a request. */
  owe(request: number): void {
    if (this.owedUntilMs === Infinity) this.owed.add(request);
  }

  /**
   * Returns why its rights do not allow a command, or undefined: the row of the operation names the right.
   */
  #denial(command: Command): Denial | undefined {
    const access = this.accessOf(command.id);
    const { right }: Row = OPERATIONS[command.op];
    if (right === undefined) return undefined;
    const cannot = `Cannot ${VERBS[command.op] ?? command.op}`;
    if ("prefix" in command) {
      if (access.allowsBelow(right, command.prefix)) return undefined;
      const why = access.ended ?? `${access.subject} lacks the right ${right} for all such names`;
      return { code: "DENIED", message: `${cannot} ${command.prefix}*: ${why}` };
    }
    let denied: Denial | undefined;
    if ("names" in command) {
      const { names, tree } = command;
      for (const name of tree ? [...names, ...names.map(below)] : names) {
        denied ??= denial(access, { right, name, cannot });
      }
    } else if ("name" in command) denied = denial(access, { right, name: command.name, cannot });
    if (command.op === "break") {
      const { id: request, name, token, slot, reason } = command;
      const asker = { session: this.id, request, subject: access.subject, client: this.client };
      this.#sessions.audit(denied ? "denied.break" : "lock.break", { ...asker, name, token, slot, reason });
    }
    return denied;
  }

  /** Returns why a command is refused before it reaches the store, or undefined. */
  #refusal(command: Command): Fault | undefined {
    const { kept } = this.#sessions;
    const { id, op } = command;
    const lock = op === "acquire" ? id : "lock" in command ? command.lock : undefined;
    if (lock !== undefined && kept.has(this.id, lock)) {
      return { code: "NOT_HELD", message: `Cannot go on with ${lock}: the session holds no such lock` };
    }
    if (op === "set" && command.value !== undefined && this.terms.get(command.lock)?.asked !== undefined) {
      const message = "Cannot set the value of the lock: it is where its work is recorded";
      return { code: "BAD_REQUEST", message };
    }
    if (op === "convert" && command.mode === "NL") {
      const restMs = Math.ceil((this.terms.get(command.lock)?.keptUntilMs ?? 0) - this.#sessions.clock.now());
      const message = `Cannot convert the lock to NL: its name stays taken for another ${restMs} ms`;
      return restMs > 0 ? { code: "BAD_REQUEST", message } : undefined;
    }
    if (op !== "acquire") return undefined;
    const fault = command.tree ? faultOfPaths(command.names) : undefined;
    if (fault !== undefined) {
      return { code: "BAD_REQUEST", message: `Cannot lock ${command.names[0]}: ${fault}` };
    }
    const refusal = command.atLeast === undefined
      ? undefined
      : this.#sessions.refusalToKeep(command.atLeast, this.access);
    if (refusal || this.#sessions.mayWait(this)) return refusal;
    return { code: "DRAINING", message: "Cannot lock: the daemon leaves service" };
  }

  /**
   * Returns a refusal of a try if the store knows without a lock that the work is not due. A lock for that
   * question would keep out others who try at the same time.
   */
  #notDue({ names: [name = ""], waitMs, everyMs, askedWallMs: asked = 0 }: Acquire) {
    const { store, clock } = this.#sessions;
    if (everyMs === undefined || waitMs > 0) return undefined;
    return refusalOfWork(name, store.knownValue(name), { everyMs, wallMs: clock.wallMs(), asked });
  }

  #carryOut(command: Exclude<Command, Checked<"acquire">>, now: number): void {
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
          value: command.value ?? this.#doneNow(command.lock),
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
        return store.list(session, request, { prefix, after, limit, shows }, now);
      }
      default:
        return assertNever(command, "command");
    }
  }

  #wanted({ id, names, tree, wait, ttl, maxHold, atLeast, every, ...request }: Checked<"acquire">): Acquire {
    const { overdue = 0 } = request;
    const { slots, any, take = slots === undefined ? any : 1 } = request;
    const { mode, owner, reason, labels, yield: yieldNotice } = request;
    return {
      session: this.id,
      request: id,
      names: tree ? namesOfPaths(names) : slots === undefined ? names : slotNames(names[0] ?? "", slots),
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
      everyMs: every,
      askedWallMs: every === undefined ? undefined : this.#sessions.clock.wallMs() - overdue,
    };
  }

  /** Releases a lock. Its name stays taken until the minimum hold is over. */
  #release(request: number, lock: number, now: number): void {
    const isKept = this.#keep(lock, now);
    this.#sessions.store.release({ session: this.id, request, lock, isKept }, now);
  }

  /** Releases all locks. Waiting requests keep waiting. */
  #releaseAll(request: number, now: number): void {
    const { store, kept } = this.#sessions;
    const releasing = this.releasing ??= new Releasing();
    // A copy ends nothing more: its client may have had the answer, and have taken a grant since for its own.
    if (request <= this.#lastReleaseAll) {
      releasing.add(request, { isCopy: true });
      return store.releaseAll(this.id, request, now, { stays: () => true });
    }
    this.#lastReleaseAll = request;
    // The last conversion is cancelled first, so that none is granted.
    const converts = (lock: number) => store.conversionsOf(this.id, lock)[0] ?? 0;
    const locks = [...this.terms.keys()].filter((lock) => lock < request).sort((a, b) =>
      converts(b) - converts(a)
    );
    // The end of a kept lock's conversion may grant a wait: that stays, and is told after the answer.
    const waiting = new Set(locks.length > 0 ? store.holdingsOf(this.id).waiting : []);
    releasing.add(request);
    const keptNow = locks.filter((lock) => this.#keep(lock, now));
    for (const lock of keptNow) {
      store.release({ session: this.id, request: OWN_REQUEST, lock, isKept: true }, now);
    }
    const stays = (lock: number) => kept.has(this.id, lock) || waiting.has(lock);
    store.releaseAll(this.id, request, now, { stays, released: keptNow.length });
  }

  #convert({ id: request, lock, mode, wait = Infinity }: Checked<"convert">, now: number): void {
    // A draining daemon waits for its holders, so no new request may wait.
    const waitMs = this.#sessions.mayWait(this) ? wait : 0;
    if (waitMs < wait) (this.triedConverts ??= new Set()).add(request);
    const command = { session: this.id, request, lock, mode, waitMs };
    this.#sessions.observer?.converts(command, now);
    this.#sessions.store.convert(command, now);
  }

  /** Renews a lock, at least until the end of its minimum hold. */
  #renew({ id: request, lock, ttl }: Checked<"renew">, now: number): void {
    const leastMs = Math.ceil((this.terms.get(lock)?.keptUntilMs ?? now) - now);
    const ttlMs = ttl === undefined ? undefined : Math.max(ttl, leastMs);
    this.#sessions.store.renew({ session: this.id, request, lock, ttlMs }, now);
  }

  /**
   * Cancels the acquire or convert `target`, so that it neither is nor becomes a grant; or ends the watch
   * `target`.
   */
  #cancel(request: number, target: number, now: number): void {
    const { store, watches, kept } = this.#sessions;
    if (kept.has(this.id, target)) {
      return this.#sessions.deliver({ type: "cancelled", session: this.id, request, target, was: "ended" });
    }
    const isKept = this.#keep(target, now);
    if (isKept) store.release({ session: this.id, request: OWN_REQUEST, lock: target, isKept }, now);
    const wasWatching = watches.end(this.id, target);
    if (!wasWatching || store.repeats(this.id, target)) return store.cancel(this.id, request, target, now);
    this.owed.delete(request);
    this.listener?.hear({ type: "cancelled", session: this.id, request, target, was: "watching" });
  }

  /** Returns the record that the work of a lock is done now. */
  #doneNow(lock: number): string {
    const by = clientText(this.client, `session ${this.id}`);
    const [at, asked] = [this.#sessions.clock.wallMs(), this.terms.get(lock)?.asked];
    // The clock may have been set back since: a record from the future would not count.
    return recordOf({ at, by, ...(asked === undefined ? {} : { due: Math.min(asked, at) }) });
  }

  /** Checks whether the store still guarantees the session; if not, its listener is told, or disconnected. */
  check(): void {
    this.#sessions.store.checkSession?.(this.id, this.#sessions.clock.now());
  }

  /**
   * Returns what to wait for before a session whose client sends no more is ended, see `Store.deferEnd`. One
   * with a grace does not end then.
   */
  lastAnswers(): Promise<void> | undefined {
    const { promise, resolve } = Promise.withResolvers<void>();
    return this.graceMs === 0 && this.#sessions.store.deferEnd?.(this.id, resolve) ? promise : undefined;
  }

  /** What to wait for before more commands are read: see `Store.backlogOf`. */
  get backlog(): Promise<void> | undefined {
    return this.#sessions.store.backlogOf?.(this.id) ?? this.releasing?.backlog;
  }

  /**
   * For how many milliseconds the store guarantees all present and future locks of the session, unless it
   * tells the client otherwise; undefined if it does as long as the session lives.
   */
  get validForMs(): number | undefined {
    const validForMs = this.#sessions.store.validForMs(this.id, this.#sessions.clock.now());
    return validForMs === Infinity ? undefined : Math.max(0, Math.floor(validForMs));
  }

  /**
   * Handles the end of the connection of `listener`: the session ends, unless it has a grace or another
   * connection by now.
   */
  leave(listener: SessionListener): void {
    this.#sessions.leave(this, listener);
  }

  /**
   * Ends the session with its locks and waits, without its grace; does nothing when it has ended. A promise
   * resolves when others can have the locks.
   */
  end(): Promise<Fault | undefined> | void {
    return this.#sessions.end(this);
  }

  /** Keeps a lock that its client has released, if its minimum hold is not over; returns whether it does. */
  #keep(lock: number, now: number): boolean {
    const { store, kept } = this.#sessions;
    const { keptUntilMs = now } = this.terms.get(lock) ?? {};
    this.terms.delete(lock);
    if (keptUntilMs <= now) return false;
    // The store still holds the lock, and would carry out its conversions.
    for (const conversion of store.conversionsOf(this.id, lock)) {
      store.cancel(this.id, OWN_REQUEST, conversion, now);
    }
    kept.keep(this, lock, keptUntilMs);
    return true;
  }

  #refuse(request: number, refusal: Pick<Refused, "code" | "message" | "done">): void {
    this.#sessions.deliver({ type: "refused", session: this.id, request, ...refusal });
  }
}

/** Not in {@link Session.owed}: a drain refuses the first two, and a watch goes on for ever. */
const UNOWED: ReadonlySet<Command["op"]> = new Set(["acquire", "convert", "watch"]);

/** When this much is held back besides the grants themselves, no more commands of the session are read. */
export const HELD_BACK_MAX = 100;

/**
 * The unanswered releases of all locks of a session, and the grants meanwhile. These are told after the
 * answers, for the client takes all that it has heard of before for released.
 */
export class Releasing {
  /** The ids of the releases, each with the locks of {@link #heldBack} that it ends. */
  readonly #requests = new Map<number, readonly number[]>();
  /** Each grant, with what has happened to its lock since. */
  readonly #heldBack = new Map<number, Effect[]>();
  #count = 0;
  readonly #ended = Promise.withResolvers<void>();

  get isAnswered(): boolean {
    return this.#requests.size === 0;
  }

  /** Set while too much is held back: a client could always have one more release under way. */
  get backlog(): Promise<void> | undefined {
    return this.#count >= HELD_BACK_MAX ? this.#ended.promise : undefined;
  }

  add(request: number, { isCopy = false } = {}): void {
    if (isCopy) return void this.#requests.getOrInsert(request, []);
    const locks = [...this.#heldBack.keys().filter((lock) => lock < request)];
    this.#requests.set(request, locks);
    this.#count += locks.length;
  }

  /** Takes the next effect for the session, and returns those to tell it now. */
  pass(effect: Effect): Effect[] {
    const heldBack = this.#heldBack;
    const lock = effect.type === "granted" ? effect.request : "lock" in effect ? effect.lock : undefined;
    const sinceGrant = lock === undefined ? undefined : heldBack.get(lock);
    if (sinceGrant || effect.type === "granted") {
      // Only the newest wish of others counts.
      if (effect.type === "yield" && sinceGrant?.at(-1)?.type === "yield") sinceGrant.pop();
      else if (sinceGrant) this.#count += effect.type === "granted" ? effect.fenced.length : 1;
      if (sinceGrant) sinceGrant.push(effect);
      else heldBack.set(lock!, [effect]);
      return [];
    }
    if (!("request" in effect)) return [effect];
    // A grant that this ends is told before it: after it, the client would take the lock for held.
    const ended = effect.type === "cancelled" ? [effect.target] : this.#requests.get(effect.request) ?? [];
    const before = ended.flatMap((lock) => heldBack.get(lock) ?? []);
    for (const lock of ended) heldBack.delete(lock);
    this.#requests.delete(effect.request);
    return [...before, effect, ...this.isAnswered ? [...heldBack.values()].flat() : []];
  }

  /** Lets the commands be read that wait for it. */
  end(): void {
    this.#ended.resolve();
  }
}

interface KeptLock extends Timed {
  readonly session: SessionId;
  readonly lock: number;
  readonly account: string;
}

/** A session whose locks are kept: see `Session`. */
type Owner = Pick<Session, "id" | "access" | "terms">;

/**
 * Locks that stay taken after their holders released them or ended, since their minimum hold is not over. The
 * store still holds them for their sessions.
 *
 * ```text
 *   HELD ──▶ KEPT ──▶ ENDED
 *   [keep, endSession]  [letGo, lost]
 * ```
 *
 * - KEPT: the store has the lock, but its client has not: commands about it are answered as for a lock that
 *   has ended. The store keeps an ended session as long as one of its locks is kept.
 */
export class KeptLocks {
  readonly #store: Store;
  readonly #due: Deadlines<KeptLock>;
  readonly #bySession = new Map<SessionId, Map<number, KeptLock>>();
  /** Sessions that have ended, but still have kept locks. */
  readonly #ended = new Set<SessionId>();
  readonly #shares: Shares;

  constructor(
    store: Store,
    timers: Timers,
    { detachedSessionsMax }: { readonly detachedSessionsMax: number },
  ) {
    this.#store = store;
    this.#due = new Deadlines(timers, (kept, now) => this.#release(kept, now));
    this.#shares = new Shares("detachedSessionsMax", detachedSessionsMax);
  }

  /** The number of kept locks. */
  get size(): number {
    return this.#due.size;
  }

  /** Returns why no more locks are kept for an account, as the end of a sentence, or undefined. */
  refusal(account: string): string | undefined {
    return this.#shares.refusal(account);
  }

  has(session: SessionId, lock: number): boolean {
    return this.#bySession.get(session)?.has(lock) ?? false;
  }

  countOf(session: SessionId): number {
    return this.#bySession.get(session)?.size ?? 0;
  }

  /** Keeps a lock in the store until a point in monotonic time. */
  keep({ id: session, access: { account } }: Owner, lock: number, untilMs: number): void {
    const locks = this.#bySession.get(session);
    if (locks?.has(lock)) return;
    const kept = { session, lock, account, dueMs: untilMs, heapIndex: -1 };
    if (locks) locks.set(lock, kept);
    else this.#bySession.set(session, new Map([[lock, kept]]));
    this.#shares.addPromised(account);
    this.#due.add(kept);
  }

  /** Removes a lock that the store has lost. */
  lost(session: SessionId, lock: number): void {
    const kept = this.#bySession.get(session)?.get(lock);
    if (!kept) return;
    this.#due.remove(kept);
    if (!this.#ended.has(session)) return this.#forget(kept);
    // Its session may have to end, but the store must not be called back now.
    kept.dueMs = 0;
    this.#due.add(kept);
  }

  /**
   * Ends a session in the store with its waits and its locks, except those whose minimum hold is not over.
   */
  endSession(owner: Owner, now: number): Promise<Fault | undefined> | void {
    const { id: session, terms } = owner;
    for (const [lock, { keptUntilMs }] of terms) {
      if (keptUntilMs > now) this.keep(owner, lock, keptUntilMs);
    }
    if (this.countOf(session) === 0) return this.#store.endSession(session, now);
    this.#ended.add(session);
    const revoked = this.#store.revokeSecret?.(session);
    const { locks, waiting } = this.#store.holdingsOf(session);
    // From the end of the queues, where conversions are first: no cancel may grant another of these waits.
    const conversions = new Set(locks.flatMap(({ lock }) => this.#store.conversionsOf(session, lock)));
    const place = (id: number) => conversions.has(id) ? 0 : 1;
    for (const target of waiting.toSorted((a, b) => place(b) - place(a) || b - a)) {
      this.#store.cancel(session, OWN_REQUEST, target, now);
    }
    const stays = (lock: number) => this.has(session, lock);
    // Those without terms were released by their client.
    for (const { lock } of locks.filter(({ lock }) => stays(lock) && terms.has(lock))) {
      this.#store.release({ session, request: OWN_REQUEST, lock, isKept: true, hasDied: true }, now);
    }
    this.#store.releaseAll(session, OWN_REQUEST, now, { stays, hasDied: true });
    return revoked;
  }

  /**
   * Forgets what was kept for a session that comes back from another daemon: it may have ended here, and have
   * been resumed there before that was known.
   */
  forgetSession(session: SessionId): void {
    this.#ended.delete(session);
    for (const lock of [...this.#bySession.get(session)?.keys() ?? []]) this.lost(session, lock);
  }

  /** Releases the locks whose minimum hold is over. Timers do that as well. */
  letGo(now: number): void {
    // Each command asks for this, and few leave anything to do.
    if (this.#due.nextMs() <= now) this.#due.run(now);
  }

  #release(kept: KeptLock, now: number): void {
    const { session, lock } = kept;
    this.#forget(kept);
    this.#store.release({ session, request: OWN_REQUEST, lock }, now);
    if (this.countOf(session) === 0 && this.#ended.delete(session)) this.#store.endSession(session, now);
  }

  #forget({ session, lock, account }: KeptLock): void {
    this.#shares.add(account, -1);
    const locks = this.#bySession.get(session);
    locks?.delete(lock);
    if (locks?.size === 0) this.#bySession.delete(session);
  }
}

/** How far the clocks of daemons may differ, in milliseconds. */
const CLOCKS_DIFFER_MS_MAX = 600_000;

/**
 * Formats the record of work that is due once per period, which is stored in the value block of the name.
 * People see it in this form, also with `distrilock value`.
 */
export function recordOf({ at, by, due }: Done): string {
  const when = due === undefined ? "" : `due ${new Date(due).toISOString()}, `;
  return `${when}done ${new Date(at).toISOString()} by ${by}`;
}

/**
 * Share of a period by which work may come early: cron is not exact, and a night in spring has 23 hours.
 */
const EARLY = 0.05;

/**
 * Returns a refusal if work that is due once in `everyMs` is not due: it was due within that time, less
 * {@link EARLY}, or was done after this request for it came (`asked`). Else undefined. A record counts even
 * if its writer died after writing it: it is written only when the work is done. Times are milliseconds since
 * 1970.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const value = { text: recordOf({ due: 1_000, at: 1_800, by: "backup on app3" }), valid: true };
 * equal(refusalOfWork("nightly", value, { everyMs: 500, wallMs: 1_900, asked: 1_700 })?.code, "DONE");
 * equal(refusalOfWork("nightly", value, { everyMs: 500, wallMs: 1_900, asked: 1_850 }), undefined);
 * ```
 */
export function refusalOfWork(
  name: string,
  value: ValueBlock | undefined,
  { everyMs, wallMs, asked }: { readonly everyMs: number; readonly wallMs: number; readonly asked: number },
): Pick<Refused, "code" | "message" | "done"> | undefined {
  if (value === undefined || value.text === "") return undefined;
  const done = doneOf(value);
  if (!done) {
    const message = `Cannot tell when the work of ${name} was done: a program left another value on the name`;
    return { code: "BAD_REQUEST", message };
  }
  const { at, due, by } = done;
  // The clocks of hosts may differ, so a record may be slightly in the future. One far in the future comes
  // from a wrong clock, and must not keep the work from being done until then.
  const isRecent = (time: number) =>
    wallMs - time < (1 - EARLY) * everyMs && time - wallMs < CLOCKS_DIFFER_MS_MAX;
  if (!isRecent(due ?? at) && !(isRecent(at) && at >= asked)) return undefined;
  return {
    code: "DONE",
    message: `Not due: ${name} was done at ${new Date(at).toISOString()} by ${by}`,
    done,
  };
}

/**
 * The secret for resuming a session. After {@link tell} only the digest is kept, in a private field, so no
 * log can show it.
 */
export class Secret {
  readonly #digest: Buffer;
  #text: string | undefined;

  constructor(text: string) {
    this.#digest = digestOf(text);
    this.#text = text;
  }

  /** The digest in hexadecimal digits: it is enough to check the secret, but does not reveal it. */
  get digest(): string {
    return this.#digest.toString("hex");
  }

  /** Returns the secret itself, for its owner: only the first call does, later ones return undefined. */
  tell(): string | undefined {
    const text = this.#text;
    this.#text = undefined;
    return text;
  }

  /** Whether `text` is the secret. Takes the same time for every wrong text. */
  is(text: string): boolean {
    return timingSafeEqual(this.#digest, digestOf(text));
  }
}

/**
 * Whether `digest`, in hexadecimal digits, is that of the secret `text`. Takes the same time for every wrong
 * text.
 */
export function isDigestOf(digest: string, text: string): boolean {
  const known = Buffer.alloc(32);
  known.write(digest, "hex");
  return timingSafeEqual(known, digestOf(text)) && digest.length === 64;
}

function digestOf(text: string): Buffer {
  return createHash("sha256").update(text).digest();
}

/**
 * Sends the effects of a session to its client, in the words of its dialect. It must not call back into the
 * session.
 */
export interface SessionListener {
  /** The number of bytes that wait to be sent to the client; absent in a dialect without watches. */
  readonly unsentBytes?: number;
  /**
   * Makes a long answer when the client has read enough, in its share of the time; absent in a dialect with
   * short answers.
   */
  answer?(work: () => void): Promise<void>;
  /** Returns the rights of an unanswered request; absent where all have those of their session. */
  accessOf?(request: number): Access | undefined;
  /** Handles an effect for the session. */
  hear(effect: Effect | WatchEffect): void;
  /**
   * Called when the daemon leaves service. The connection is closed when the last lock is released, at the
   * latest after `closesInMs`. Absent in a dialect without pushes: its waits are refused.
   */
  drain?(closesInMs: number): void;
  /**
   * Called when the session has ended, or has another listener: sends what is left, and closes the
   * connection. `reason` is for people; absent when the daemon leaves service.
   */
  hangUp(reason?: string): void;
}
