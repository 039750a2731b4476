/**
 * The sessions of this daemon in etcd. Each has a lease and a key. The revision at which the key was last put
 * is the session's *epoch*, and every transaction for the session compares it.
 *
 * Raising the epoch (the *fence*) has two effects. When a daemon takes a session over, the previous one is
 * locked out. And after a lost answer, late copies of that transaction are not carried out.
 *
 * ```text
 *   LOCAL ──▶ OPENING ──▶ ACTIVE ◀──▶ SUSPENDED
 *     │          │          │             │
 *     └──────────┴──────────┴─────────────┴──▶ OVER
 * ```
 *
 * - LOCAL: not in etcd: it has sent no command, and cannot be resumed elsewhere.
 * - OPENING: its lease and key are being created; or it was taken over, and its lease was not renewed yet.
 * - ACTIVE: `validUntilMs` is in the future: no other session can have got its locks.
 * - SUSPENDED: `validUntilMs` has passed. Its locks are lost, and its client was told. Its waits keep their
 *   places for the time of another lease, in case its own is still alive.
 * - OVER: it was ended, its lease is gone, or another daemon has it.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile } from "../../../client/protocol/messages.ts";
import type { Clock } from "../../runtime/clock.ts";
import { Heap, type Timed } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import type { SessionId } from "../../lock/commands.ts";
import { overtaken, type SessionTerms } from "../store.ts";
import { type BackgroundWork, batched, CallLimiter, CALLS_MAX } from "./background.ts";
import {
  type EtcdCalls,
  EtcdFault,
  get,
  hasChanged,
  type KeepAlives,
  type Outcome,
  put,
  remove,
  type Transaction,
  unchanged,
} from "./calls.ts";
import { type Layout, parseSession, type SessionValue } from "./entries.ts";
import { EtcdSession, type SessionStage } from "./requests.ts";
import type { Guard } from "./transactions.ts";

/** Time limit for the answer to every command, even when etcd is silent, in milliseconds. */
export const ANSWER_MS = 5_000;
/** Upper limit of the random ids of leases: the greatest safe integer of JavaScript. */
const LEASE_ID_MAX = Number.MAX_SAFE_INTEGER;

/** Options of {@link EtcdSessions}. */
export interface EtcdSessionsOptions {
  readonly calls: EtcdCalls;
  readonly clock: Clock;
  /** In milliseconds. */
  readonly times: {
    /** How long a session is reliable after a renewal of its lease. */
    readonly leaseMs: number;
    /** Deadline of one call to etcd. */
    readonly callMs: number;
    /** Pause before the second attempt; later ones are longer. */
    readonly restMs: number;
  };
  /** Identifies this run of the daemon. */
  readonly run: string;
  /** Name of the daemon, for people. */
  readonly daemon: string;
  readonly log: Log;
  /** Called when an effect was emitted outside of a turn. */
  readonly wake: () => void;
}

/** Listens to changes of sessions. */
export interface SessionsListener {
  /** Called when the locks of the session are lost: others may have got them. */
  suspended(session: EtcdSession): void;
  /** Called when it can hold locks again. */
  active(session: EtcdSession): void;
  /** Called when it has ended without a command: its lease has ended, or the daemon `movedTo` has it. */
  gone(session: EtcdSession, movedTo: string | undefined): void;
}

/** A client that resumes a session of another daemon. */
export interface Resuming {
  /** Rises with every attempt of the client. */
  readonly attempt: number;
  readonly isProven: (digest: string, subject: string) => boolean;
  /**
   * Returns false when the client has disconnected: a daemon that was suspended finds old requests in its
   * sockets.
   */
  readonly isWanted: () => boolean;
  /** See {@link SessionTerms}. */
  readonly account?: string;
}

/** Pause between the tries of a user whom etcd refuses, in milliseconds: each may cost it a password hash. */
const DENIED_RETRY_MS = 1_000;

/** The answer to a kick of a session that its client has resumed elsewhere. */
const IS_ELSEWHERE: Fault = {
  code: "SESSION_GONE",
  message: "Cannot end the session: its client went on at another daemon",
};

/** The sessions of this daemon. */
export class EtcdSessions {
  readonly all = new Map<SessionId, EtcdSession>();
  /** The newest revision of this daemon's own writes. */
  writtenRevision = 0;
  /** When etcd last carried out a transaction or made a lease, in monotonic milliseconds. */
  answeredMs = -Infinity;
  /** Why the last write was refused, if etcd's database is full; forgotten when etcd is away. */
  noSpace: EtcdFault | undefined;
  /**
   * Why etcd refuses this daemon's user, until it accepts a write again. Meanwhile the daemon acts as if it
   * were cut off. It renews no lease, though etcd may allow that: keys that it cannot delete would stay.
   */
  denied: EtcdFault | undefined;
  /** Why the last call was refused, if that may pass by itself, as overload does. */
  #overload: EtcdFault | undefined;
  readonly #options: EtcdSessionsOptions;
  readonly #layout: Layout;
  readonly #work: BackgroundWork;
  readonly #listener: SessionsListener;
  readonly #limiter = new CallLimiter(CALLS_MAX);
  /** Keeps the resumes of a reconnect storm from filling the shared queue ahead of renewals. */
  readonly #resumes = new CallLimiter(CALLS_MAX / 4);
  readonly #leases: LeaseRenewal;
  /** Those that have ended here, and not yet in etcd. */
  readonly #ending = new Set<SessionId>();
  readonly #byLease = new Map<number, EtcdSession>();
  /** While etcd refuses to open sessions: the one that tries again for all, which may be thousands. */
  #trying: EtcdSession | undefined;
  /** When the next session may have to be suspended, or given up. */
  #checkDueMs = Infinity;

  constructor(
    options: EtcdSessionsOptions,
    { layout, work, listener }: {
      readonly layout: Layout;
      readonly work: BackgroundWork;
      readonly listener: SessionsListener;
    },
  ) {
    this.#options = options;
    this.#layout = layout;
    this.#work = work;
    this.#listener = listener;
    const { calls, clock, times, wake } = options;
    this.#leases = new LeaseRenewal({
      calls,
      clock,
      wake,
      callMs: times.callMs,
      renewed: (lease, sentMs) => this.#renewed(lease, sentMs),
    });
  }

  /** When {@link tick} has something to do. */
  get nextDueMs(): number {
    return Math.min(this.denied ? Infinity : this.#leases.nextDueMs, this.#checkDueMs);
  }

  /** Why calls are repeated although etcd answers them. */
  get refusal(): EtcdFault | undefined {
    return this.denied ?? this.#overload;
  }

  /** Makes the answer to a resume that etcd has refused, or left unanswered. */
  cannotResume(why = this.refusal?.message ?? "etcd does not answer"): Fault {
    return { code: "STORE_UNAVAILABLE", message: `Cannot resume the session: ${why}` };
  }

  /** Registers a session. It gets a lease at its first command, or at once if it has a grace. */
  open(id: SessionId, client: ClientProfile | undefined, terms: SessionTerms): void {
    const { clock, times: { leaseMs } } = this.#options;
    const session = new EtcdSession(id, client, { ...terms, sinceMs: clock.wallMs(), leaseMs });
    this.all.set(id, session);
    if (terms.graceMs > 0) this.begin(session);
  }

  /** Creates the lease of a session, unless it has one. */
  begin(session: EtcdSession): void {
    if (session.stage !== "local") return;
    session.stage = "opening";
    session.opened = this.#work.run(this.#begin(session));
  }

  async #begin(session: EtcdSession): Promise<void> {
    const { calls, clock, log } = this.#options;
    const { leaseMs, graceMs } = session.terms;
    const key = this.#layout.session(session.id);
    session.lease = Math.floor(Math.random() * (LEASE_ID_MAX - 1)) + 1;
    const firstMs = clock.now();
    session.validUntilMs = session.reliedUntil(firstMs);
    for (let attempt = 0;; attempt++) {
      if (session.stage !== "opening" || this.#work.isClosed) return;
      if (attempt > 0 && this.#trying !== session && this.#trying?.stage === "opening") {
        await this.#work.rest(attempt);
        continue;
      }
      try {
        let sentMs = firstMs;
        const ttlS = Math.ceil((leaseMs + graceMs) / 1_000);
        const grant = async () => {
          sentMs = clock.now();
          return session.stage === "opening" && await calls.grantLease(session.lease, ttlS);
        };
        const was = await this.#limiter.run(grant, { isNew: true });
        if (!was && attempt === 0) session.lease = 0;
        if (!was) return;
        if (!this.denied) this.answeredMs = clock.now();
        const outcome = await this.transact({
          when: [unchanged(key, 0)],
          then: [put(key, this.#textOf(session), session.lease)],
          otherwise: [get(key)],
        });
        this.#trying = undefined;
        session.epoch = outcome.succeeded ? outcome.revision : outcome.answers[0]?.entries[0]?.modified ?? 0;
        // It may have ended meanwhile: #end waits for this.
        if (session.stage !== "opening") return;
        // A lease that an unanswered attempt created has been running since then.
        const aliveMs = was === "made" ? sentMs : firstMs;
        this.#byLease.set(session.lease, session);
        this.#leases.add(session.lease, aliveMs, { leaseMs });
        return this.#renewed(session.lease, aliveMs);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (!error.isTransient && !this.#trying) log.error("etcd.refuses", { error: error.message });
        if (!error.ambiguous && this.#trying?.stage !== "opening") this.#trying = session;
        this.#noteFault(error);
        await this.#work.rest(attempt);
      }
    }
  }

  /**
   * Ends a session: its lease is revoked, which deletes all its keys; `keys` are deleted at once. Resolves
   * when that is done, or after some seconds to why it is not. It is tried until the lease has ended.
   */
  async end(session: EtcdSession, keys: readonly string[]): Promise<Fault | undefined> {
    const { stage } = session;
    this.#forget(session);
    if (stage === "local") return undefined;
    this.#ending.add(session.id);
    session.ended = this.#end(session, keys).finally(() => this.#ending.delete(session.id));
    return await this.#inTime(session.ended);
  }

  /** Resolves like `ending`, which goes on, or after some seconds to why the session has not ended yet. */
  async #inTime(ending: Promise<Fault | undefined>): Promise<Fault | undefined> {
    const late = this.#work.pause(ANSWER_MS).then((): Fault => {
      const why = this.noSpace
        ? "etcd's database is full; it ends when there is room, unless it is resumed first"
        : this.refusal?.message ?? "etcd does not answer; its locks are free once it does";
      return { code: "STORE_UNAVAILABLE", message: `Cannot end the session yet: ${why}` };
    });
    return await Promise.race([this.#work.run(ending), late]);
  }

  async #end(session: EtcdSession, keys: readonly string[]): Promise<Fault | undefined> {
    const { calls, clock, run } = this.#options;
    const key = this.#layout.session(session.id);
    // If a lease is being created, it will exist in a moment.
    await session.opened;
    if (session.lease === 0) return undefined;
    const endsMs = clock.now() + session.terms.leaseMs + session.terms.graceMs;
    for (let attempt = 0; clock.now() < endsMs && !this.#work.isClosed; attempt++) {
      try {
        const outcome = await this.transact({
          when: [unchanged(key, session.epoch)],
          then: [remove(key), ...keys.map(remove)],
          otherwise: [get(key)],
        });
        const entry = outcome.answers[0]?.entries[0];
        if (!entry) {
          await this.#limiter.run(() => calls.revokeLease(session.lease));
          return undefined;
        }
        // It must not be ended here.
        if (parseSession(entry.value)?.run !== run) return IS_ELSEWHERE;
        session.epoch = entry.modified;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // Too many for this cluster: they end with the lease.
        if (error.reason === "invalid") keys = [];
        await this.#work.rest(attempt);
      }
    }
    return undefined;
  }

  /**
   * Leaves a session to another daemon; it lives until its lease ends. Returns false when no daemon could
   * resume it.
   */
  leave(session: EtcdSession): boolean {
    if (session.terms.graceMs === 0 || session.stage === "over") return false;
    this.#forget(session);
    return true;
  }

  /** Ends a session whose lease has ended, or that another daemon has; does nothing when it has ended. */
  gone(session: EtcdSession, movedTo?: string): void {
    if (session.stage === "over") return;
    this.#forget(session);
    session.isSilent = movedTo !== undefined;
    this.#listener.gone(session, movedTo);
  }

  #forget(session: EtcdSession): void {
    session.isSilent = true;
    session.stage = "over";
    session.proven?.();
    this.all.delete(session.id);
    this.#byLease.delete(session.lease);
    this.#leases.remove(session.lease);
  }

  /**
   * Carries out a transaction for a session, whose `otherwise` begins with a get of the session's key.
   * `build` is called for each attempt, when that is sent; if it returns undefined, the transaction is given
   * up. Late and double copies must be harmless, unless `fences`: then the epoch is raised before another
   * attempt or, if a full database refuses that, before the next such transaction. Resolves to undefined when
   * it was given up, or the session has ended. Throws an {@link EtcdFault} only when the database is full or
   * the transaction invalid; an ambiguous one after an attempt that may have been carried out. With
   * `needsRoom` it then waits for room instead. For `isNew`, see {@link CallLimiter}.
   */
  async decide(
    session: EtcdSession,
    build: (guard: Guard, isRepeated: boolean) => Transaction | undefined,
    { fences = false, isNew = false, needsRoom = false } = {},
  ): Promise<Outcome | undefined> {
    let isRepeated = false;
    let sentEpoch = 0;
    const isOver = () => session.stage === "over" || this.#work.isClosed;
    const send = async () => {
      const guard = { session: session.id, epoch: sentEpoch = session.epoch, lease: session.lease };
      const transaction = isOver() ? undefined : build(guard, isRepeated);
      return transaction && await this.#send(transaction);
    };
    for (let attempt = 0;; attempt++) {
      await session.opened;
      if (isOver()) return undefined;
      try {
        if (fences && session.epoch <= session.doubtfulEpoch) {
          await this.#fence(session, { above: session.doubtfulEpoch });
          continue;
        }
        const outcome = await this.#callFor(session, send, { isNew: isNew && !isRepeated });
        if (!outcome || outcome.succeeded || this.#isCurrent(session, sentEpoch, outcome)) return outcome;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        const { message, reason, ambiguous } = error;
        if (reason === "lease-gone") return void this.gone(session);
        if (!error.isTransient && !(needsRoom && isRepeated && reason === "no-space")) {
          throw isRepeated ? new EtcdFault(message, { ambiguous: true, reason, cause: error }) : error;
        }
        if (ambiguous || reason === "no-space") {
          isRepeated = true;
          if (fences) session.doubtfulEpoch = Math.max(session.doubtfulEpoch, sentEpoch);
        }
        await this.#work.rest(attempt);
      }
    }
  }

  /** Whether a transaction failed for another reason than an old epoch. An old epoch is updated. */
  #isCurrent(session: EtcdSession, epoch: number, { answers }: Outcome): boolean {
    if (session.stage === "over") return false;
    const entry = answers[0]?.entries[0];
    if (entry?.modified === epoch) return true;
    const value = parseSession(entry?.value);
    if (!entry) this.gone(session);
    else if (session.epoch === epoch) {
      // This daemon has raised it, and the answer was lost; or another daemon did.
      if (value?.run === this.#options.run) session.epoch = entry.modified;
      else this.gone(session, value?.daemon ?? "another daemon");
    }
    return false;
  }

  /**
   * Raises the epoch, so that no earlier transaction of a session is carried out any more. Any epoch `above`
   * is enough: if each of n requests needed a fence of its own, they would make each other fail n² times.
   * `isFull`: only finds out whether the session has ended, since etcd refuses puts.
   */
  async #fence(session: EtcdSession, { above = Infinity, isFull = false }): Promise<void> {
    const key = this.#layout.session(session.id);
    const outcome = await this.decide(session, ({ epoch, lease }) => {
      const then = isFull ? [] : [put(key, this.#textOf(session), lease)];
      return epoch > above ? undefined : { when: [unchanged(key, epoch)], then, otherwise: [get(key)] };
    });
    if (outcome?.succeeded && !isFull) session.epoch = Math.max(session.epoch, outcome.revision);
  }

  /** Carries out a transaction once, and records the revision of its writes. */
  transact(transaction: Transaction): Promise<Outcome> {
    return this.#limiter.run(() => this.#send(transaction));
  }

  /** Sends a transaction for a session's command, unless it is no longer wanted when a slot is free. */
  transactIf(
    isWanted: () => boolean,
    transaction: Transaction,
    session?: EtcdSession,
  ): Promise<Outcome | undefined> {
    const send = async () => isWanted() ? await this.#send(transaction) : undefined;
    return session ? this.#callFor(session, send) : this.#limiter.run(send);
  }

  /** Makes a call within the session's limit and the shared one. Drops it if the session is over by then. */
  #callFor<T>(session: EtcdSession, call: () => Promise<T>, { isNew = false } = {}): Promise<T | undefined> {
    if (!isNew) session.queuedCalls++;
    const start = (): Promise<T | undefined> => {
      if (!isNew) session.queuedCalls--;
      return session.isSilent ? Promise.resolve(undefined) : call();
    };
    const own = isNew ? session.acquireCalls : session.otherCalls;
    return own.run(() => session.isSilent ? start() : this.#limiter.run(start, { isNew }));
  }

  async #send(transaction: Transaction): Promise<Outcome> {
    try {
      const outcome = await this.#options.calls.transact(transaction);
      if (!this.denied) this.answeredMs = this.#options.clock.now();
      this.#overload = undefined;
      if (hasChanged(outcome)) this.writtenRevision = Math.max(this.writtenRevision, outcome.revision);
      // A full database refuses every transaction that has a put, even if that would not be done.
      if (transaction.then.some((operation) => operation.do === "put")) this.noSpace = undefined;
      return outcome;
    } catch (error) {
      if (error instanceof EtcdFault) this.#noteFault(error);
      throw error;
    }
  }

  #noteFault(fault: EtcdFault): void {
    const { denied, refusal } = this;
    if (fault.reason === "no-space") this.noSpace = fault;
    if (fault.reason === "denied") this.denied = fault;
    this.#overload = fault.reason === "failed" && !fault.ambiguous ? fault : undefined;
    const isNew = this.refusal === fault && fault.reason !== refusal?.reason;
    if (isNew) this.#options.log.error("etcd.refuses", { error: fault.message });
    if (this.denied && !denied) void this.#work.run(this.#awaitRights());
  }

  /**
   * Tries a read and a write that changes nothing until etcd accepts both: an unready daemon gets no
   * requests. They are two calls, since a full etcd checks no rights of one that deletes.
   */
  async #awaitRights(): Promise<void> {
    const key = this.#layout.session("");
    while (!this.#work.isClosed) {
      try {
        for (const trial of [get(key), remove(key)]) {
          await this.transact({ when: [], then: [trial], otherwise: [] });
        }
        this.denied = undefined;
        return this.#options.wake();
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        await this.#work.pause(DENIED_RETRY_MS);
      }
    }
  }

  /**
   * Records in etcd that a session is resumed here, so that earlier attempts at other daemons are refused. If
   * another daemon has the session, it is gone when this resolves.
   */
  async resumed(id: SessionId, attempt: number): Promise<Fault | undefined> {
    const session = this.all.get(id);
    if (!session) return undefined;
    session.attempt = Math.max(session.attempt, attempt);
    const record = async () => {
      // The next put of the key has the attempt, too.
      for (const isFull of [false, true]) {
        try {
          return void await this.#fence(session, { isFull });
        } catch (error) {
          if (!(error instanceof EtcdFault)) throw error;
        }
      }
      return this.cannotResume();
    };
    // Several at a time would make each other fail.
    session.record ??= batched(() => this.#work.run(record()));
    const fault = await Promise.race([
      session.record(),
      this.#work.pause(ANSWER_MS).then(() => this.cannotResume()),
    ]);
    // Of thousands that were recorded together only the last is answered with all locks of the session.
    return fault ?? (attempt < session.attempt ? overtaken(attempt, session.attempt) : undefined);
  }

  /**
   * Marks the key of a session as ended, and removes the digest of its secret, so that no daemon resumes it.
   * Nothing else is done for the session before that. Resolves as {@link end} does, after the tasks that
   * follow.
   */
  revokeSecret(session: EtcdSession): Promise<Fault | undefined> {
    session.isResumable = false;
    const revoked = this.#revokeSecret(session);
    session.opened = revoked.then(() => {}, () => {});
    return this.#inTime(revoked.then(async (fault) => {
      await session.pending;
      // They are given up if it ends meanwhile.
      return fault ?? await session.ended;
    }));
  }

  async #revokeSecret(session: EtcdSession): Promise<Fault | undefined> {
    const key = this.#layout.session(session.id);
    // Also after etcd was silent for so long that this daemon has left the session to others.
    for (let attempt = 0; !this.#work.isClosed; attempt++) {
      try {
        const outcome = await this.transact({
          when: [unchanged(key, session.epoch)],
          then: [put(key, this.#textOf(session), session.lease)],
          otherwise: [get(key)],
        });
        const entry = outcome.answers[0]?.entries[0];
        if (!outcome.succeeded && !entry) return undefined;
        const { run, daemon } = parseSession(entry?.value) ?? {};
        if (entry && run !== this.#options.run) {
          this.gone(session, daemon ?? "another daemon");
          return IS_ELSEWHERE;
        }
        session.epoch = entry?.modified ?? outcome.revision;
        if (outcome.succeeded) return undefined;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // Without a secret the mark only tells watchers why its locks end: they must not wait for room.
        if (error.reason === "no-space" && session.terms.digest === undefined) return undefined;
        await this.#work.rest(attempt);
      }
    }
    return undefined;
  }

  /** Takes over the key of a session of another daemon, if its client proves to have the secret. */
  async takeOver(
    id: SessionId,
    client: Resuming,
  ): Promise<EtcdSession | undefined | Fault> {
    const { calls, clock, run } = this.#options;
    const key = this.#layout.session(id);
    const endsMs = clock.now() + ANSWER_MS;
    const read = () => calls.list({ key, end: `${key}\0`, limit: 1 });
    for (let attempt = 0; clock.now() < endsMs && !this.#work.isClosed; attempt++) {
      try {
        const [found] = (await this.#resumes.run(() => this.#limiter.run(read))).entries;
        const value = parseSession(found?.value);
        const isProven = client.isProven(value?.digest ?? "", value?.subject ?? "");
        if (!found || value?.digest === undefined || !isProven || !client.isWanted()) return undefined;
        if (value.run === run && this.#ending.has(id)) return undefined;
        // This daemon may have recorded the resume already: in this loop, or while it still had the session.
        const isOurs = value.run === run && value.attempt === client.attempt;
        const refusal = isOurs ? undefined : overtaken(client.attempt, value.attempt ?? 0);
        if (refusal) return refusal;
        const session = new EtcdSession(id, value.client, { ...value, account: client.account });
        session.attempt = client.attempt;
        session.lease = found.lease;
        const outcome = await this.transact({
          when: [unchanged(key, found.modified)],
          then: [put(key, this.#textOf(session), found.lease)],
          otherwise: [],
        });
        // The key was put by another daemon meanwhile, or by a lost attempt: check it again.
        if (!outcome.succeeded) continue;
        session.epoch = outcome.revision;
        return session;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (error.reason === "lease-gone") return undefined;
        this.#noteFault(error);
        if (error.reason === "no-space") return this.cannotResume("etcd's database is full");
        if (error.reason === "denied") break;
        await this.#work.rest(attempt);
      }
    }
    return this.cannotResume();
  }

  /**
   * Begins to serve a session that was taken over, after renewing its lease, which may have been about to
   * end. Resolves to ACTIVE, to OVER when it had ended, or to OPENING when etcd was silent.
   */
  async admit(session: EtcdSession): Promise<SessionStage> {
    const now = this.#options.clock.now();
    const { leaseMs } = session.terms;
    this.all.set(session.id, session);
    this.#byLease.set(session.lease, session);
    session.stage = "opening";
    const { promise, resolve } = Promise.withResolvers<void>();
    session.opened = promise;
    session.proven = resolve;
    this.#leases.add(session.lease, now - leaseMs, { leaseMs });
    this.#leases.tick(now);
    await Promise.race([promise, this.#work.pause(ANSWER_MS)]);
    const { stage } = session;
    if (stage === "opening") this.#listener.suspended(session);
    return stage;
  }

  /**
   * Returns for how long no other session can get its present or future locks before it is told of their
   * loss: in ms.
   */
  validForMs(session: EtcdSession, now: number): number {
    const untilMs = session.stage === "local" ? session.reliedUntil(now) : session.validUntilMs;
    // A lease exceeds the time for which its daemon relies on it by the grace: within that, the session
    // continues elsewhere.
    return untilMs + session.terms.graceMs - now;
  }

  /**
   * Suspends a session whose lease was not renewed in time. Called before each effect for it: a timer may be
   * late.
   */
  check(session: EtcdSession, now: number): void {
    if (session.stage !== "active" || now < session.validUntilMs) return;
    session.stage = "suspended";
    this.#options.log.warn("etcd.session_suspended", { session: session.id });
    this.#leases.renewNow(session.lease);
    this.#listener.suspended(session);
  }

  /** Returns whether a session can be granted locks now. If not, {@link SessionsListener.active} follows. */
  canHold(session: EtcdSession, now: number): boolean {
    this.check(session, now);
    return session.stage === "active" && !this.#isLate(session, now);
  }

  /**
   * Whether the renewal of a lease is so late that locks may be lost soon after their grant, as when etcd
   * serves again after an outage, but has not renewed it yet.
   */
  #isLate(session: EtcdSession, now: number): boolean {
    return this.validForMs(session, now) < session.terms.leaseMs / TRIES;
  }

  tick(now: number): void {
    if (!this.denied) this.#leases.tick(now);
    if (now < this.#checkDueMs) return;
    this.#checkDueMs = Infinity;
    for (const session of this.all.values()) {
      this.check(session, now);
      const { stage, validUntilMs } = session;
      if (stage !== "active" && stage !== "suspended") continue;
      const dueMs = validUntilMs + (stage === "suspended" ? session.terms.leaseMs : 0);
      if (now < dueMs) this.#checkDueMs = Math.min(this.#checkDueMs, dueMs);
      else if (session.requests.values().some(({ state }) => state === "waiting")) this.giveUp(session, now);
    }
  }

  /**
   * Ends a session if etcd has not confirmed it for a lease. Perhaps only this daemon is cut off: then its
   * client can go on at another one.
   */
  giveUp(session: EtcdSession, now: number): void {
    const { stage, validUntilMs } = session;
    if ((stage !== "suspended" && stage !== "opening") || now < validUntilMs) return;
    this.gone(session);
    void this.#work.run(this.#end(session, []));
  }

  close(): void {
    this.#leases.close();
  }

  #renewed(lease: number, sentMs: number): void {
    const session = this.#byLease.get(lease);
    if (!session) return;
    const now = this.#options.clock.now();
    const wasLate = this.#isLate(session, now);
    session.validUntilMs = Math.max(session.validUntilMs, session.reliedUntil(sentMs));
    this.#checkDueMs = Math.min(this.#checkDueMs, session.validUntilMs);
    if (session.stage === "suspended" && now < session.validUntilMs) {
      session.stage = "active";
      this.#options.log.info("etcd.session_active", { session: session.id });
      this.#listener.active(session);
    } else if (session.stage === "opening") {
      session.stage = "active";
      session.opened = undefined;
      session.proven?.();
    } else if (session.stage === "active" && wasLate) this.#listener.active(session);
    this.#options.wake();
  }

  /** Returns the value of a session's key. */
  #textOf(session: EtcdSession): string {
    const { client, attempt, isResumable, account } = session;
    const { leaseMs, graceMs, digest, subject, sinceMs } = session.terms;
    const { run, daemon } = this.#options;
    const terms = { leaseMs, graceMs, digest: isResumable ? digest : undefined, subject, account, sinceMs };
    const value: SessionValue = { run, daemon, client, attempt: attempt || undefined, ...terms };
    return JSON.stringify(isResumable ? value : { ...value, hasEnded: true });
  }
}

/** Number of tries to renew a lease before it stops being reliable. */
const TRIES = 3;
/** Pause after a stream failed or a lease was not found, in milliseconds. */
const RETRY_MS = 200;
/** Number of answered questions that are kept before they are removed. */
const ANSWERED_MAX = 1_000;
/** A stream that gives this many answers within the time for a call is busy, and does not hang. */
const PROGRESS_ANSWERS = 100;

interface Renewal extends Timed {
  readonly lease: number;
  readonly intervalMs: number;
  /** Whether a renewal was requested and not answered. */
  isAsked: boolean;
}

/** Options of {@link LeaseRenewal}. */
export interface LeaseRenewalOptions {
  readonly calls: Pick<EtcdCalls, "keepAlive">;
  readonly clock: Clock;
  readonly callMs: number;
  /** Called when the lease was alive at `sentMs` or later: monotonic milliseconds. */
  readonly renewed: (lease: number, sentMs: number) => void;
  /** Called when {@link LeaseRenewal.nextDueMs} comes nearer. */
  readonly wake: () => void;
}

/**
 * Renews the leases of all sessions over one stream. A lease counts from *before* its renewal was sent: etcd
 * begins to count later, so its lease ends later.
 */
export class LeaseRenewal {
  readonly #options: LeaseRenewalOptions;
  readonly #renewals = new Map<number, Renewal>();
  readonly #due: Heap<Renewal>;
  #stream: KeepAlives | undefined;
  /**
   * The renewals that were sent over the stream, in the order of their answers. Those before `#answered` are
   * answered.
   */
  #questions: { readonly renewal: Renewal; readonly sentMs: number }[] = [];
  #answered = 0;
  /** The number of all answers, and when it last became a multiple of {@link PROGRESS_ANSWERS}. */
  readonly #progress = { answers: 0, atMs: -Infinity };

  constructor(options: LeaseRenewalOptions) {
    this.#options = options;
    this.#due = new Heap(options.wake);
  }

  /** When {@link tick} has something to do. */
  get nextDueMs(): number {
    return Math.min(this.#due.nextMs(), this.#hangsMs);
  }

  /** Renews a lease from now on, within each `leaseMs`; it was alive at `sinceMs`. */
  add(lease: number, sinceMs: number, { leaseMs }: { leaseMs: number }): void {
    const intervalMs = leaseMs / TRIES;
    const dueMs = sinceMs + intervalMs;
    const renewal = { lease, intervalMs, isAsked: false, dueMs, heapIndex: -1 };
    this.#renewals.set(lease, renewal);
    this.#due.add(renewal);
  }

  /** Stops renewing a lease. */
  remove(lease: number): void {
    const renewal = this.#renewals.get(lease);
    if (!renewal) return;
    this.#due.remove(renewal);
    this.#renewals.delete(lease);
    if (this.#renewals.size === 0) this.close();
  }

  /** Renews a lease as soon as possible. */
  renewNow(lease: number): void {
    const renewal = this.#renewals.get(lease);
    if (renewal && !renewal.isAsked) this.#schedule(renewal, this.#options.clock.now());
  }

  tick(now: number): void {
    if (now >= this.#hangsMs) this.#startOver(now, "hangs");
    for (let renewal = this.#due.takeDue(now); renewal; renewal = this.#due.takeDue(now)) {
      this.#ask(renewal, now);
    }
  }

  close(): void {
    for (const renewal of this.#renewals.values()) this.#due.remove(renewal);
    this.#renewals.clear();
    this.#stream?.close();
    this.#forgetStream();
  }

  #ask(renewal: Renewal, now: number): void {
    renewal.isAsked = true;
    this.#schedule(renewal, now + renewal.intervalMs);
    this.#stream ??= this.#open();
    this.#questions.push({ renewal, sentMs: now });
    this.#stream.ask(renewal.lease);
  }

  #open(): KeepAlives {
    const stream = this.#options.calls.keepAlive({
      renewed: (lease, ttlS) => {
        if (stream === this.#stream) this.#heard(lease, ttlS);
      },
      ended: () => {
        if (stream === this.#stream) this.#startOver(this.#options.clock.now(), "ended");
      },
    });
    return stream;
  }

  #heard(lease: number, ttlS: number): void {
    const question = this.#questions[this.#answered++];
    if (this.#answered === this.#questions.length || this.#answered > ANSWERED_MAX) {
      this.#questions.splice(0, this.#answered);
      this.#answered = 0;
    }
    const now = this.#options.clock.now();
    if (question?.renewal.lease !== lease) return this.#startOver(now, "hangs");
    if (++this.#progress.answers % PROGRESS_ANSWERS === 0) this.#progress.atMs = now;
    const renewal = this.#renewals.get(lease);
    if (!renewal) return;
    renewal.isAsked = false;
    if (ttlS > 0) return this.#options.renewed(lease, question.sentMs);
    // Either the lease is over, and the watch tells so by the end of its keys; or this member has just become
    // the leader, and does not know all leases yet (https://github.com/etcd-io/etcd/issues/13675).
    this.#schedule(renewal, now + RETRY_MS);
  }

  /** Opens another stream, and repeats all unanswered renewals. */
  #startOver(now: number, why: "hangs" | "ended"): void {
    if (why === "hangs") this.#stream?.giveUp();
    this.#forgetStream();
    for (const renewal of this.#renewals.values()) {
      if (!renewal.isAsked) continue;
      renewal.isAsked = false;
      this.#schedule(renewal, why === "hangs" ? now : now + RETRY_MS);
    }
  }

  #forgetStream(): void {
    this.#stream = undefined;
    this.#questions = [];
    this.#answered = 0;
  }

  /** When the stream must be closed because it does not answer. */
  get #hangsMs(): number {
    const sentMs = this.#questions[this.#answered]?.sentMs ?? Infinity;
    return Math.max(sentMs, this.#progress.atMs) + this.#options.callMs;
  }

  #schedule(renewal: Renewal, dueMs: number): void {
    this.#due.remove(renewal);
    renewal.dueMs = dueMs;
    this.#due.add(renewal);
  }
}
