/**
 * Manages this daemon's sessions in etcd. Each session has a lease and a key. The key's mod revision is the
 * session's *epoch*, and every transaction of the session is conditional on it.
 *
 * Rewriting the key bumps the epoch, which is called *fencing*. Fencing locks out the previous daemon when a
 * session is taken over, and prevents a transaction whose response was lost from being applied later.
 *
 * ```text
 *   LOCAL ──▶ OPENING ──▶ ACTIVE ◀──▶ SUSPENDED
 *     │          │          │             │
 *     └──────────┴──────────┴─────────────┴──▶ OVER
 * ```
 *
 * - LOCAL: not in etcd yet. The session has sent no command and cannot be resumed on another daemon.
 * - OPENING: the lease and key are being created, or the first renewal after a takeover is pending.
 * - ACTIVE: `validUntilMs` is in the future, so no other session can have acquired this session's locks.
 * - SUSPENDED: `validUntilMs` has passed, and the client has been notified that its locks are lost. Waiters
 *   stay queued for one more lease period, in case the lease is still alive.
 * - OVER: the session was ended, its lease expired, or another daemon took it over.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile } from "../../../client/protocol/messages.ts";
import type { Clock } from "../../runtime/clock.ts";
import { Heap, type Timed } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import type { SessionId } from "../../lock/commands.ts";
import { refuseStaleResume, type SessionTerms } from "../store.ts";
import { type BackgroundWork, batched, CallLimiter, CALLS_MAX } from "./background.ts";
import {
  type EtcdCalls,
  EtcdFault,
  get,
  hasChanged,
  type KeepAliveStream,
  type Outcome,
  put,
  remove,
  type Transaction,
  unchanged,
} from "./calls.ts";
import { type Layout, parseSession, type SessionValue } from "./entries.ts";
import { EtcdSession, type SessionStage } from "./requests.ts";
import type { Guard } from "./transactions.ts";

/** Every command gets a response within this time, even if etcd is unresponsive. */
export const RESPONSE_TIMEOUT_MS = 5_000;
/** Lease ids are random, and must fit in a JavaScript number. */
const LEASE_ID_MAX = Number.MAX_SAFE_INTEGER;

/** Options of {@link EtcdSessions}. */
export interface EtcdSessionsOptions {
  readonly calls: EtcdCalls;
  readonly clock: Clock;
  readonly times: {
    /** How long a session stays valid after a lease renewal. */
    readonly leaseMs: number;
    /** Timeout of one etcd call. */
    readonly callMs: number;
    /** Initial backoff between retries. */
    readonly backoffMs: number;
  };
  /** The run id, unique to this daemon process. */
  readonly run: string;
  /** The daemon's display name. */
  readonly daemon: string;
  readonly log: Log;
  /** Called after an effect is emitted outside a batch, so that the daemon flushes it. */
  readonly wake: () => void;
}

/** Receives session state changes. */
export interface SessionsListener {
  /** Called when lease validity has run out, so other sessions may have acquired the session's locks. */
  suspended(session: EtcdSession): void;
  /** Called when the session can hold locks again. */
  active(session: EtcdSession): void;
  /** Called when the session's lease has expired, or the daemon `movedTo` has taken the session over. */
  gone(session: EtcdSession, movedTo: string | undefined): void;
}

/** A client's request to resume a session that another daemon served. */
export interface ResumeRequest {
  /** Increases with each of the client's resume attempts. */
  readonly attempt: number;
  readonly isAuthentic: (digest: string, subject: string) => boolean;
  /**
   * Returns false once the client has disconnected. A daemon that was paused may read resume requests that
   * their clients abandoned long ago.
   */
  readonly isConnected: () => boolean;
  /** See {@link SessionTerms}. */
  readonly account?: string;
}

/** Retry interval while etcd denies access. It is long because each login costs etcd a password hash. */
const DENIED_RETRY_MS = 1_000;

/** The response to kicking a session that has been resumed on another daemon. */
const RESUMED_ELSEWHERE: Fault = {
  code: "SESSION_GONE",
  message: "Cannot end the session: it was resumed on another server. Send the request there.",
};

/** The sessions of this daemon. */
export class EtcdSessions {
  readonly all = new Map<SessionId, EtcdSession>();
  /** The newest revision of this daemon's own writes. */
  writtenRevision = 0;
  /** Monotonic time of the last successful transaction or lease grant. */
  lastResponseMs = -Infinity;
  /** Set if the last write failed because the database is full. Cleared when the watch is lost. */
  noSpace: EtcdFault | undefined;
  /**
   * Set from when etcd denies this daemon's user until it accepts a write again. Meanwhile the daemon behaves
   * as if partitioned. It stops renewing leases even if etcd would allow that, because renewals would
   * preserve keys that the daemon cannot delete.
   */
  denied: EtcdFault | undefined;
  /** Set if etcd rejected the last call for a transient reason, such as overload. */
  #overload: EtcdFault | undefined;
  readonly #options: EtcdSessionsOptions;
  readonly #layout: Layout;
  readonly #work: BackgroundWork;
  readonly #listener: SessionsListener;
  readonly #limiter = new CallLimiter(CALLS_MAX);
  /** Keeps the resumes of a reconnect storm from filling the shared queue ahead of renewals. */
  readonly #resumes = new CallLimiter(CALLS_MAX / 4);
  readonly #leases: LeaseRenewal;
  /** Sessions that have ended locally but still exist in etcd. */
  readonly #ending = new Set<SessionId>();
  readonly #byLease = new Map<number, EtcdSession>();
  /** While etcd rejects new sessions, only this session retries, on behalf of possibly thousands. */
  #retryingSession: EtcdSession | undefined;
  /** The earliest time at which a session may need to be suspended or abandoned. */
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

  /** The next time at which {@link tick} must run. */
  get nextDueMs(): number {
    return Math.min(this.denied ? Infinity : this.#leases.nextDueMs, this.#checkDueMs);
  }

  /** The error that is causing retries although etcd is reachable. */
  get refusal(): EtcdFault | undefined {
    return this.denied ?? this.#overload;
  }

  /** Builds the fault for a resume that etcd rejected or did not respond to. */
  cannotResume(why = this.refusal?.message ?? "etcd is not responding"): Fault {
    return { code: "STORE_UNAVAILABLE", message: `Cannot resume the session: ${why}.` };
  }

  /**
   * Registers a session. The lease is created on the first command, or immediately if there is a grace
   * period.
   */
  open(id: SessionId, client: ClientProfile | undefined, terms: SessionTerms): void {
    const { clock, times: { leaseMs } } = this.#options;
    const session = new EtcdSession(id, client, { ...terms, sinceMs: clock.wallMs(), leaseMs });
    this.all.set(id, session);
    if (terms.graceMs > 0) this.begin(session);
  }

  /** Creates the session's lease and key, unless that has already started. */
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
    session.validUntilMs = session.validityEndMs(firstMs);
    for (let attempt = 0;; attempt++) {
      if (session.stage !== "opening" || this.#work.isClosed) return;
      if (attempt > 0 && this.#retryingSession !== session && this.#retryingSession?.stage === "opening") {
        await this.#work.backoff(attempt);
        continue;
      }
      try {
        let sentMs = firstMs;
        const ttlS = Math.ceil((leaseMs + graceMs) / 1_000);
        const grant = async () => {
          sentMs = clock.now();
          return session.stage === "opening" && await calls.grantLease(session.lease, ttlS);
        };
        const leaseResult = await this.#limiter.run(grant, { isNew: true });
        if (!leaseResult && attempt === 0) session.lease = 0;
        if (!leaseResult) return;
        if (!this.denied) this.lastResponseMs = clock.now();
        const outcome = await this.transact({
          when: [unchanged(key, 0)],
          then: [put(key, this.#serialize(session), session.lease)],
          otherwise: [get(key)],
        });
        this.#retryingSession = undefined;
        session.epoch = outcome.succeeded ? outcome.revision : outcome.results[0]?.entries[0]?.modified ?? 0;
        // If the session ended during the calls, #end is waiting to clean up the lease and key.
        if (session.stage !== "opening") return;
        // A lease that already existed may date from the first attempt, so count its validity from then.
        const aliveMs = leaseResult === "created" ? sentMs : firstMs;
        this.#byLease.set(session.lease, session);
        this.#leases.add(session.lease, aliveMs, { leaseMs });
        return this.#renewed(session.lease, aliveMs);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (!error.isTransient && !this.#retryingSession) {
          log.error("etcd.request_rejected", { error: error.message });
        }
        if (!error.ambiguous && this.#retryingSession?.stage !== "opening") this.#retryingSession = session;
        this.#recordFault(error);
        await this.#work.backoff(attempt);
      }
    }
  }

  /**
   * Ends a session: deletes `keys` with the session key, then revokes the lease to delete the rest. Resolves
   * when done, or to a fault after the response timeout. Retries continue in the background until the lease
   * would have expired.
   */
  async end(session: EtcdSession, keys: readonly string[]): Promise<Fault | undefined> {
    const { stage } = session;
    this.#forget(session);
    if (stage === "local") return undefined;
    this.#ending.add(session.id);
    session.ended = this.#end(session, keys).finally(() => this.#ending.delete(session.id));
    return await this.#withTimeout(session.ended);
  }

  /** Waits for `ending`, or resolves to a fault after the response timeout while `ending` keeps running. */
  async #withTimeout(ending: Promise<Fault | undefined>): Promise<Fault | undefined> {
    const late = this.#work.pause(RESPONSE_TIMEOUT_MS).then((): Fault => {
      const why = this.noSpace
        ? "etcd's database is full. The session will end once there is space, unless it is resumed first"
        : this.refusal?.message ??
          "etcd is not responding. The session's locks will be released once etcd recovers";
      return { code: "STORE_UNAVAILABLE", message: `Cannot end the session yet: ${why}.` };
    });
    return await Promise.race([this.#work.run(ending), late]);
  }

  async #end(session: EtcdSession, keys: readonly string[]): Promise<Fault | undefined> {
    const { calls, clock, run } = this.#options;
    const key = this.#layout.session(session.id);
    // Wait for a lease grant in flight, so that the lease can be revoked.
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
        const entry = outcome.results[0]?.entries[0];
        if (!entry) {
          await this.#limiter.run(() => calls.revokeLease(session.lease));
          return undefined;
        }
        // Another daemon has taken the session over, so its lease must stay.
        if (parseSession(entry.value)?.run !== run) return RESUMED_ELSEWHERE;
        session.epoch = entry.modified;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // The deletes exceed this cluster's transaction limit. Revoking the lease removes the keys anyway.
        if (error.reason === "invalid") keys = [];
        await this.#work.backoff(attempt);
      }
    }
    return undefined;
  }

  /**
   * Stops serving a session but leaves it in etcd, where another daemon can resume it until the lease
   * expires. Returns false if the session is not resumable.
   */
  leave(session: EtcdSession): boolean {
    if (session.terms.graceMs === 0 || session.stage === "over") return false;
    this.#forget(session);
    return true;
  }

  /** Drops a session whose lease has expired or that another daemon has taken over. Idempotent. */
  gone(session: EtcdSession, movedTo?: string): void {
    if (session.stage === "over") return;
    this.#forget(session);
    session.isSilent = movedTo !== undefined;
    this.#listener.gone(session, movedTo);
  }

  #forget(session: EtcdSession): void {
    session.isSilent = true;
    session.stage = "over";
    session.resolveOpened?.();
    this.all.delete(session.id);
    this.#byLease.delete(session.lease);
    this.#leases.remove(session.lease);
  }

  /**
   * Executes a session's transaction, retrying transient failures and stale epochs. The transaction's
   * `otherwise` branch must start by reading the session key. `build` runs just before each attempt is sent,
   * and can return undefined to abort. Resolves to undefined if aborted, or if the session has ended.
   *
   * - `fences`: after a lost response, bump the epoch before retrying. If a full database prevents that, the
   *   epoch is bumped before the session's next fenced transaction. Without `fences`, delayed and duplicate
   *   attempts must be harmless.
   * - `isNew`: see {@link CallLimiter}.
   * - `waitsForSpace`: if the database is full and an earlier attempt may have been applied, keep retrying
   *   instead of throwing.
   *
   * Throws an {@link EtcdFault} only if the database is full or the transaction is invalid. The fault is
   * ambiguous if an earlier attempt may have been applied.
   */
  async execute(
    session: EtcdSession,
    build: (guard: Guard, isRetry: boolean) => Transaction | undefined,
    { fences = false, isNew = false, waitsForSpace = false } = {},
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
        if (fences && session.epoch <= session.ambiguousEpoch) {
          await this.#fence(session, { above: session.ambiguousEpoch });
          continue;
        }
        const outcome = await this.#callFor(session, send, { isNew: isNew && !isRepeated });
        if (!outcome || outcome.succeeded || this.#isCurrent(session, sentEpoch, outcome)) return outcome;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        const { message, reason, ambiguous } = error;
        if (reason === "lease-gone") return void this.gone(session);
        if (!error.isTransient && !(waitsForSpace && isRepeated && reason === "no-space")) {
          throw isRepeated ? new EtcdFault(message, { ambiguous: true, reason, cause: error }) : error;
        }
        if (ambiguous || reason === "no-space") {
          isRepeated = true;
          if (fences) session.ambiguousEpoch = Math.max(session.ambiguousEpoch, sentEpoch);
        }
        await this.#work.backoff(attempt);
      }
    }
  }

  /** Whether a failed transaction used the current epoch. If not, updates the epoch or drops the session. */
  #isCurrent(session: EtcdSession, epoch: number, { results }: Outcome): boolean {
    if (session.stage === "over") return false;
    const entry = results[0]?.entries[0];
    if (entry?.modified === epoch) return true;
    const value = parseSession(entry?.value);
    if (!entry) this.gone(session);
    else if (session.epoch === epoch) {
      // Either this daemon bumped the epoch and the response was lost, or another daemon took over.
      if (value?.run === this.#options.run) session.epoch = entry.modified;
      else this.gone(session, value?.daemon ?? "another daemon");
    }
    return false;
  }

  /**
   * Bumps the epoch, so that none of the session's earlier transactions can still be applied. Does nothing if
   * the epoch already exceeds `above`: if n requests each fenced separately, they would cause each other n²
   * retries. With `isFull`, when etcd rejects puts, only checks that the session is still ours.
   */
  async #fence(session: EtcdSession, { above = Infinity, isFull = false }): Promise<void> {
    const key = this.#layout.session(session.id);
    const outcome = await this.execute(session, ({ epoch, lease }) => {
      const then = isFull ? [] : [put(key, this.#serialize(session), lease)];
      return epoch > above ? undefined : { when: [unchanged(key, epoch)], then, otherwise: [get(key)] };
    });
    if (outcome?.succeeded && !isFull) session.epoch = Math.max(session.epoch, outcome.revision);
  }

  /** Executes a transaction without retrying, and records the revision of its writes. */
  transact(transaction: Transaction): Promise<Outcome> {
    return this.#limiter.run(() => this.#send(transaction));
  }

  /** Sends a transaction for a session's command, unless it is no longer wanted when a slot is free. */
  transactIf(
    isNeeded: () => boolean,
    transaction: Transaction,
    session?: EtcdSession,
  ): Promise<Outcome | undefined> {
    const send = async () => isNeeded() ? await this.#send(transaction) : undefined;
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
      if (!this.denied) this.lastResponseMs = this.#options.clock.now();
      this.#overload = undefined;
      if (hasChanged(outcome)) this.writtenRevision = Math.max(this.writtenRevision, outcome.revision);
      // A full database rejects any transaction that contains a put, even in the branch not taken. Success
      // therefore proves that there is space.
      if (transaction.then.some((operation) => operation.do === "put")) this.noSpace = undefined;
      return outcome;
    } catch (error) {
      if (error instanceof EtcdFault) this.#recordFault(error);
      throw error;
    }
  }

  #recordFault(fault: EtcdFault): void {
    const { denied, refusal } = this;
    if (fault.reason === "no-space") this.noSpace = fault;
    if (fault.reason === "denied") this.denied = fault;
    this.#overload = fault.reason === "failed" && !fault.ambiguous ? fault : undefined;
    const isNew = this.refusal === fault && fault.reason !== refusal?.reason;
    if (isNew) this.#options.log.error("etcd.request_rejected", { error: fault.message });
    if (this.denied && !denied) void this.#work.run(this.#awaitPermission());
  }

  /**
   * Probes with a read and a no-op delete until etcd permits both. A daemon that is not ready gets no
   * requests, so it would not otherwise notice that access is restored. The probes are separate calls because
   * a full etcd skips the permission check for a transaction that deletes.
   */
  async #awaitPermission(): Promise<void> {
    const key = this.#layout.session("");
    while (!this.#work.isClosed) {
      try {
        for (const probe of [get(key), remove(key)]) {
          await this.transact({ when: [], then: [probe], otherwise: [] });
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
   * Records a local resume in etcd, so that other daemons reject earlier attempts. If another daemon has
   * taken the session over, the session has been dropped here by the time this resolves.
   */
  async resumed(id: SessionId, attempt: number): Promise<Fault | undefined> {
    const session = this.all.get(id);
    if (!session) return undefined;
    session.attempt = Math.max(session.attempt, attempt);
    const record = async () => {
      // If the database is full, just verify ownership. The next write of the session key records the
      // attempt.
      for (const isFull of [false, true]) {
        try {
          return void await this.#fence(session, { isFull });
        } catch (error) {
          if (!(error instanceof EtcdFault)) throw error;
        }
      }
      return this.cannotResume();
    };
    // Concurrent writes would invalidate each other's epoch.
    session.recordResume ??= batched(() => this.#work.run(record()));
    const fault = await Promise.race([
      session.recordResume(),
      this.#work.pause(RESPONSE_TIMEOUT_MS).then(() => this.cannotResume()),
    ]);
    // Thousands of resumes can share one write. Only the latest gets the response that lists all locks.
    return fault ?? (attempt < session.attempt ? refuseStaleResume(attempt, session.attempt) : undefined);
  }

  /**
   * Marks the session key as ended and removes the secret's digest, so that no daemon can resume the session.
   * The session's other transactions wait for this write. Resolves like {@link end}, once the tasks queued
   * behind the write have finished.
   */
  revokeSecret(session: EtcdSession): Promise<Fault | undefined> {
    session.isResumable = false;
    const revoked = this.#revokeSecret(session);
    session.opened = revoked.then(() => {}, () => {});
    return this.#withTimeout(revoked.then(async (fault) => {
      await session.pending;
      // If the session ended in the meantime, those tasks were aborted, so wait for its removal instead.
      return fault ?? await session.ended;
    }));
  }

  async #revokeSecret(session: EtcdSession): Promise<Fault | undefined> {
    const key = this.#layout.session(session.id);
    // Keep retrying even if a long etcd outage makes this daemon stop serving the session.
    for (let attempt = 0; !this.#work.isClosed; attempt++) {
      try {
        const outcome = await this.transact({
          when: [unchanged(key, session.epoch)],
          then: [put(key, this.#serialize(session), session.lease)],
          otherwise: [get(key)],
        });
        const entry = outcome.results[0]?.entries[0];
        if (!outcome.succeeded && !entry) return undefined;
        const { run, daemon } = parseSession(entry?.value) ?? {};
        if (entry && run !== this.#options.run) {
          this.gone(session, daemon ?? "another daemon");
          return RESUMED_ELSEWHERE;
        }
        session.epoch = entry?.modified ?? outcome.revision;
        if (outcome.succeeded) return undefined;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // Without a secret, the mark only tells watchers why the locks ended. That is not worth delaying
        // their release until there is space.
        if (error.reason === "no-space" && session.terms.digest === undefined) return undefined;
        await this.#work.backoff(attempt);
      }
    }
    return undefined;
  }

  /**
   * Takes over another daemon's session by rewriting its key, if the client proves that it has the secret.
   */
  async takeOver(
    id: SessionId,
    client: ResumeRequest,
  ): Promise<EtcdSession | undefined | Fault> {
    const { calls, clock, run } = this.#options;
    const key = this.#layout.session(id);
    const endsMs = clock.now() + RESPONSE_TIMEOUT_MS;
    const read = () => calls.list({ key, end: `${key}\0`, limit: 1 });
    for (let attempt = 0; clock.now() < endsMs && !this.#work.isClosed; attempt++) {
      try {
        const [found] = (await this.#resumes.run(() => this.#limiter.run(read))).entries;
        const value = parseSession(found?.value);
        const isAuthentic = client.isAuthentic(value?.digest ?? "", value?.subject ?? "");
        if (!found || value?.digest === undefined || !isAuthentic || !client.isConnected()) return undefined;
        if (value.run === run && this.#ending.has(id)) return undefined;
        // This daemon may have recorded the resume already: in this loop, or while it still had the session.
        const isOurs = value.run === run && value.attempt === client.attempt;
        const refusal = isOurs ? undefined : refuseStaleResume(client.attempt, value.attempt ?? 0);
        if (refusal) return refusal;
        const session = new EtcdSession(id, value.client, { ...value, account: client.account });
        session.attempt = client.attempt;
        session.lease = found.lease;
        const outcome = await this.transact({
          when: [unchanged(key, found.modified)],
          then: [put(key, this.#serialize(session), found.lease)],
          otherwise: [],
        });
        // Another daemon, or an attempt whose response was lost, rewrote the key. Read it again.
        if (!outcome.succeeded) continue;
        session.epoch = outcome.revision;
        return session;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (error.reason === "lease-gone") return undefined;
        this.#recordFault(error);
        if (error.reason === "no-space") return this.cannotResume("etcd's database is full");
        if (error.reason === "denied") break;
        await this.#work.backoff(attempt);
      }
    }
    return this.cannotResume();
  }

  /**
   * Starts serving a session after a takeover. Renews the lease first, because it may be about to expire.
   * Resolves to ACTIVE on success, OVER if the session has ended, or OPENING if etcd did not respond.
   */
  async admit(session: EtcdSession): Promise<SessionStage> {
    const now = this.#options.clock.now();
    const { leaseMs } = session.terms;
    this.all.set(session.id, session);
    this.#byLease.set(session.lease, session);
    session.stage = "opening";
    const { promise, resolve } = Promise.withResolvers<void>();
    session.opened = promise;
    session.resolveOpened = resolve;
    this.#leases.add(session.lease, now - leaseMs, { leaseMs });
    this.#leases.tick(now);
    await Promise.race([promise, this.#work.pause(RESPONSE_TIMEOUT_MS)]);
    const { stage } = session;
    if (stage === "opening") this.#listener.suspended(session);
    return stage;
  }

  /**
   * Returns how long the client can rely on its current and future locks: within this time, no other session
   * can acquire them before the client is notified of the loss.
   */
  validForMs(session: EtcdSession, now: number): number {
    const untilMs = session.stage === "local" ? session.validityEndMs(now) : session.validUntilMs;
    // The lease's TTL exceeds `validUntilMs` by the grace period, during which the client can resume on
    // another daemon.
    return untilMs + session.terms.graceMs - now;
  }

  /**
   * Suspends a session whose lease was not renewed in time. Timers can fire late, so this check also runs
   * before each of the session's effects.
   */
  check(session: EtcdSession, now: number): void {
    if (session.stage !== "active" || now < session.validUntilMs) return;
    session.stage = "suspended";
    this.#options.log.warn("etcd.session_suspended", { session: session.id });
    this.#leases.renewNow(session.lease);
    this.#listener.suspended(session);
  }

  /**
   * Whether a session can be granted locks now. If not, {@link SessionsListener.active} signals when it can.
   */
  canHold(session: EtcdSession, now: number): boolean {
    this.check(session, now);
    return session.stage === "active" && !this.#isRenewalOverdue(session, now);
  }

  /**
   * Whether so little lease validity remains that a new lock could be lost right after its grant. This
   * happens when etcd has just recovered from an outage and has not renewed the lease yet.
   */
  #isRenewalOverdue(session: EtcdSession, now: number): boolean {
    return this.validForMs(session, now) < session.terms.leaseMs / RENEWALS_PER_LEASE;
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
      else if (session.requests.values().some(({ progress, isPending }) => progress && !isPending)) {
        this.abandon(session, now);
      }
    }
  }

  /**
   * Ends a session that etcd has not confirmed for a whole lease period. If only this daemon is partitioned,
   * the client can then fail over to another daemon.
   */
  abandon(session: EtcdSession, now: number): void {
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
    const wasLate = this.#isRenewalOverdue(session, now);
    session.validUntilMs = Math.max(session.validUntilMs, session.validityEndMs(sentMs));
    this.#checkDueMs = Math.min(this.#checkDueMs, session.validUntilMs);
    if (session.stage === "suspended" && now < session.validUntilMs) {
      session.stage = "active";
      this.#options.log.info("etcd.session_active", { session: session.id });
      this.#listener.active(session);
    } else if (session.stage === "opening") {
      session.stage = "active";
      session.opened = undefined;
      session.resolveOpened?.();
    } else if (session.stage === "active" && wasLate) this.#listener.active(session);
    this.#options.wake();
  }

  /** Returns the value of a session's key. */
  #serialize(session: EtcdSession): string {
    const { client, attempt, isResumable, account } = session;
    const { leaseMs, graceMs, digest, subject, sinceMs } = session.terms;
    const { run, daemon } = this.#options;
    const terms = { leaseMs, graceMs, digest: isResumable ? digest : undefined, subject, account, sinceMs };
    const value: SessionValue = { run, daemon, client, attempt: attempt || undefined, ...terms };
    return JSON.stringify(isResumable ? value : { ...value, hasEnded: true });
  }
}

/** Renewals sent per lease validity period. */
const RENEWALS_PER_LEASE = 3;
/** Backoff after the stream fails or a lease is not found. */
const RETRY_MS = 200;
/** Acknowledged renewals are removed from the queue in batches of this size. */
const ACKNOWLEDGED_MAX = 1_000;
/** A stream that delivers this many responses per call timeout is considered busy rather than stalled. */
const PROGRESS_RESPONSES = 100;

interface Renewal extends Timed {
  readonly lease: number;
  readonly intervalMs: number;
  /** Whether a renewal is awaiting its response. */
  isInFlight: boolean;
}

/** Options of {@link LeaseRenewal}. */
export interface LeaseRenewalOptions {
  readonly calls: Pick<EtcdCalls, "keepAlive">;
  readonly clock: Clock;
  readonly callMs: number;
  /** Reports that the lease was alive at or after the monotonic time `sentMs`. */
  readonly renewed: (lease: number, sentMs: number) => void;
  /** Called when {@link LeaseRenewal.nextDueMs} moves earlier. */
  readonly wake: () => void;
}

/**
 * Renews the leases of all sessions over one stream. Validity is measured from *before* a renewal is sent.
 * etcd restarts the TTL later than that, so the lease always outlasts the validity that the daemon assumes.
 */
export class LeaseRenewal {
  readonly #options: LeaseRenewalOptions;
  readonly #renewals = new Map<number, Renewal>();
  readonly #due: Heap<Renewal>;
  #stream: KeepAliveStream | undefined;
  /** Renewals sent on the stream, in response order. The first `#acknowledged` have received a response. */
  #sent: { readonly renewal: Renewal; readonly sentMs: number }[] = [];
  #acknowledged = 0;
  /** The total response count, and when it last reached a multiple of {@link PROGRESS_RESPONSES}. */
  readonly #progress = { answers: 0, atMs: -Infinity };

  constructor(options: LeaseRenewalOptions) {
    this.#options = options;
    this.#due = new Heap(options.wake);
  }

  /** The next time at which {@link tick} must run. */
  get nextDueMs(): number {
    return Math.min(this.#due.nextMs(), this.#stallDeadlineMs);
  }

  /** Starts renewing a lease that was alive at `sinceMs` and is valid for `leaseMs` after each renewal. */
  add(lease: number, sinceMs: number, { leaseMs }: { leaseMs: number }): void {
    const intervalMs = leaseMs / RENEWALS_PER_LEASE;
    const dueMs = sinceMs + intervalMs;
    const renewal: Renewal = { lease, intervalMs, isInFlight: false, dueMs, heapIndex: -1 };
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
    if (renewal && !renewal.isInFlight) this.#schedule(renewal, this.#options.clock.now());
  }

  tick(now: number): void {
    if (now >= this.#stallDeadlineMs) this.#resetStream(now, "stalled");
    for (let renewal = this.#due.takeDue(now); renewal; renewal = this.#due.takeDue(now)) {
      this.#sendRenewal(renewal, now);
    }
  }

  close(): void {
    for (const renewal of this.#renewals.values()) this.#due.remove(renewal);
    this.#renewals.clear();
    this.#stream?.close();
    this.#forgetStream();
  }

  #sendRenewal(renewal: Renewal, now: number): void {
    renewal.isInFlight = true;
    this.#schedule(renewal, now + renewal.intervalMs);
    this.#stream ??= this.#open();
    this.#sent.push({ renewal, sentMs: now });
    this.#stream.renew(renewal.lease);
  }

  #open(): KeepAliveStream {
    const stream = this.#options.calls.keepAlive({
      renewed: (lease, ttlS) => {
        if (stream === this.#stream) this.#onResponse(lease, ttlS);
      },
      ended: () => {
        if (stream === this.#stream) this.#resetStream(this.#options.clock.now(), "ended");
      },
    });
    return stream;
  }

  #onResponse(lease: number, ttlS: number): void {
    const sent = this.#sent[this.#acknowledged++];
    if (this.#acknowledged === this.#sent.length || this.#acknowledged > ACKNOWLEDGED_MAX) {
      this.#sent.splice(0, this.#acknowledged);
      this.#acknowledged = 0;
    }
    const now = this.#options.clock.now();
    if (sent?.renewal.lease !== lease) return this.#resetStream(now, "stalled");
    if (++this.#progress.answers % PROGRESS_RESPONSES === 0) this.#progress.atMs = now;
    const renewal = this.#renewals.get(lease);
    if (!renewal) return;
    renewal.isInFlight = false;
    if (ttlS > 0) return this.#options.renewed(lease, sent.sentMs);
    // A TTL of 0 is not conclusive: a newly elected leader may not know all leases yet
    // (https://github.com/etcd-io/etcd/issues/13675). If the lease really has expired, the watch reports the
    // deletion of its keys.
    this.#schedule(renewal, now + RETRY_MS);
  }

  /** Discards the stream and reschedules the renewals that were in flight. */
  #resetStream(now: number, why: "stalled" | "ended"): void {
    if (why === "stalled") this.#stream?.abandon();
    this.#forgetStream();
    for (const renewal of this.#renewals.values()) {
      if (!renewal.isInFlight) continue;
      renewal.isInFlight = false;
      this.#schedule(renewal, why === "stalled" ? now : now + RETRY_MS);
    }
  }

  #forgetStream(): void {
    this.#stream = undefined;
    this.#sent = [];
    this.#acknowledged = 0;
  }

  /** The time at which the stream is considered stalled, unless a response arrives first. */
  get #stallDeadlineMs(): number {
    const sentMs = this.#sent[this.#acknowledged]?.sentMs ?? Infinity;
    return Math.max(sentMs, this.#progress.atMs) + this.#options.callMs;
  }

  #schedule(renewal: Renewal, dueMs: number): void {
    this.#due.remove(renewal);
    renewal.dueMs = dueMs;
    this.#due.add(renewal);
  }
}
