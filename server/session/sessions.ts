/**
 * A daemon's session registry. Opens, resumes and ends sessions, and routes the store's effects to them.
 * The keys of leases have no session in this sense. See {@link LeaseRegistry}.
 *
 * | from | to | trigger |
 * |---|---|---|
 * | – | OPEN | hello [open] |
 * | OPEN | DETACHED | disconnect, with a grace period [detach] |
 * | DETACHED | OPEN | resume within the grace period [resume] |
 * | OPEN | OPEN | resume on a new connection; the old connection is notified and closed [resume] |
 * | OPEN, DETACHED | ENDED | bye, kick or shutdown [end] |
 * | OPEN | ENDED | disconnect, without a grace period [detach] |
 * | OPEN, DETACHED | ENDED | no message for one grace period [detach, end] |
 * | OPEN | DETACHED | a standby fails; without a grace period, the locks are only withheld [detach] |
 * | – | DETACHED | restart or takeover [restore] |
 * | OPEN, DETACHED | ENDED | shutdown leaves the session for the next daemon [#handOver] |
 *
 * - OPEN: the listener receives every effect. The connection times out if the client is silent.
 * - DETACHED: locks and waits remain until one grace period after the last message, but no wait is granted
 *   (`absent_waiters.ts`). Effects are dropped, because a resume reads the current state from the store. Only
 *   losses are remembered.
 * - ENDED: the session, its locks and its waits are gone from this daemon. The listener receives nothing
 *   more, and the session cannot be resumed here.
 *
 * A *proxied* session belongs to another daemon's client, which cannot reconnect [attachProxy]. On a local
 * directory its grace period is extended for as long as that daemon runs.
 *
 * @module
 */
import type { ClientProfile, LostLock, NameState, Party, Resume } from "../../client/protocol/messages.ts";
import { redact, visibleTo } from "../auth/redaction.ts";
import { assert } from "../runtime/assert.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import { Deadlines, type Task, type Timers } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";
import {
  type Effect,
  type Ending,
  INTERNAL_REQUEST_ID,
  type Refused,
  type SessionId,
} from "../lock/commands.ts";
import { CLOSED, SERVER_STOPPED } from "../lock/observer.ts";
import { briefMessage } from "../lock/responses.ts";
import { Refusal, refuse, SHUTTING_DOWN } from "../runtime/refusal.ts";
import { SortedKeys } from "../runtime/sorted_keys.ts";
import type { RestoredSession, Store } from "../store/store.ts";
import { type Access, accessOfRestored, type Authenticator, KEY_REVOKED } from "../auth/access.ts";
import { AbsentWaiters } from "./absent_waiters.ts";
import { Drain, type DrainHost } from "./drain.ts";
import { EarlyReleases } from "./early_release.ts";
import { LeaseRegistry } from "./leases/registry.ts";
import { type Command, Secret, Session, type SessionInit, type SessionListener } from "./session.ts";
import { Watches, type WatchesOptions } from "./watches.ts";

/** The maximum interval between checks for expired access keys. */
const KEY_EXPIRY_POLL_MS = 60_000;

/**
 * Errors omit their blockers while more than this fraction of `outputBytesMax` is unsent. Otherwise other
 * clients' large metadata could overflow the buffer of a client that pauses briefly.
 */
const BRIEF_FRACTION = 1 / 2;
/** A connection is congested while more than this fraction of `outputBytesMax` is unsent. */
const CONGESTED_FRACTION = 1 / 16;

/** The grace period of a proxied session on a local directory, and so how often its daemon is checked. */
const PROXY_POLL_MS = 100;

export class Sessions {
  readonly store: Store;
  readonly clock: Clock;
  readonly authenticator: Authenticator;
  readonly absentWaiters: AbsentWaiters;
  readonly drain: Drain;
  readonly earlyReleases: EarlyReleases;
  readonly leaseRegistry: LeaseRegistry;
  readonly dispatch: SessionsOptions["dispatch"];
  readonly audit: SessionsOptions["audit"];
  /** Counts of events since the start. */
  readonly counts = {
    opened: 0,
    resumed: 0,
    refused: 0,
    breaks: 0,
    watchesRefused: 0,
    streamsRefused: 0,
  };
  readonly watches: Watches;
  readonly #options: SessionsOptions;
  readonly #sessions = new Map<SessionId, Session>();
  readonly #ids = SortedKeys.of(this.#sessions);
  readonly #detached: Deadlines<Session>;
  /** The number of detached sessions of each account. */
  readonly #quotas: Quotas;
  /** The detached sessions, the oldest first. */
  readonly #evictionOrder = new Set<Session>();
  /** Terminated sessions, oldest first, retained so that a resuming client can learn the reason. */
  readonly #terminated = new Map<SessionId, Session>();
  /**
   * Compared with a secret for an unknown session, so that the check takes the same time as for a known one.
   */
  readonly #decoy: Secret;
  /** Ends the sessions whose access key has expired. */
  readonly #keyExpiry: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.terminateRevoked() };
  /** Which daemons were running at one moment, so that thousands of sessions need only one check. */
  #running = { atMs: -Infinity, daemons: new Map<string, boolean>() };

  constructor(options: SessionsOptions) {
    this.#options = options;
    this.audit = options.audit;
    this.#quotas = new Quotas(
      "detachedSessionsMax, which a higher --connections-max raises",
      options.limits.detachedSessionsMax,
    );
    this.authenticator = options.authenticator;
    this.dispatch = options.dispatch;
    const leases = this.leaseRegistry = new LeaseRegistry({ ...options, counts: this.counts });
    this.drain = new Drain({ ...options, leases, all: () => this.all(), handOver: this.#handOver });
    this.store = options.store;
    this.absentWaiters = new AbsentWaiters(options);
    this.earlyReleases = new EarlyReleases(options.store.table);
    this.store.isCongested = (id) =>
      (this.#sessions.get(id)?.listener?.unsentBytes ?? 0) >
      CONGESTED_FRACTION * options.limits.outputBytesMax;
    this.#detached = new Deadlines(
      options.timers,
      (session, now) => this.#onGracePeriodOver(session, now),
    );
    this.watches = new Watches({
      limits: options.limits,
      timers: options.timers,
      emit: (effect) => {
        if (effect.type === "refused" && effect.code === "LIMIT") this.counts.watchesRefused++;
        this.#sessions.get(effect.session)?.listener?.onEffect(effect);
      },
      unsentBytes: (session) => this.#unsentBytes(session),
      clock: options.clock,
      mayRead: (id, name) => visibleTo(this.#sessions.get(id)!.access)(name),
      table: options.store.table,
    });
    this.clock = options.clock;
    this.#scheduleKeyExpiry();
    this.#decoy = new Secret(options.newSecret());
  }

  /** The number of sessions as operators see them: including detached ones, and the keys of leases. */
  get size(): number {
    return this.#sessions.size + this.leaseRegistry.keyCount;
  }

  /** Whether a client is connected or may still resume. A lease needs no daemon until it is used again. */
  get hasClients(): boolean {
    return this.#sessions.size > 0;
  }

  /** The number of detached sessions. */
  get detachedCount(): number {
    return this.#detached.size;
  }

  /** Returns all sessions, in no order. */
  all(): Iterable<Session> {
    return this.#sessions.values();
  }

  /** Returns the first `count` sessions whose ids are greater than `after`, in order of their ids. */
  firstAfter(after: string, count: number): Session[] {
    const accepts = (id: string) => this.find(id) !== undefined;
    return this.#ids.first(count, { after, accepts }).map((id) => this.find(id)!);
  }

  find(id: string): Session | undefined {
    return this.#sessions.get(id as SessionId);
  }

  /** Whether a holder's client is connected to another daemon than the client of `session`. */
  isAtOtherDaemon(holder: string, session: Session): boolean {
    const daemon = this.#daemonOf(this.find(holder));
    return daemon !== undefined && daemon !== this.#daemonOf(session);
  }

  /** Returns the id of the daemon that has the connection of a session's client, if there is one. */
  #daemonOf(session: Session | undefined): string | undefined {
    if (session?.proxy !== undefined) return session.proxy;
    if (session?.state !== "open" || session.transport === "http") return undefined;
    return session.forwarding?.standby.daemon ?? this.#options.daemons?.ownId;
  }

  /**
   * Opens a session for a listener, and may evict idle detached sessions to make room. Throws a
   * {@link Refusal} at shutdown or at the limit.
   */
  open(listener: SessionListener, client: ClientProfile | undefined, options: OpenOptions): Session {
    const { access, transport = "tcp", isQueryOnly = false, isJobsOnly } = options;
    const { defaultGraceMs, graceMsMax } = this.#options.limits;
    const requestedMs = Math.max(options.graceMs ?? 0, options.hasDefaultGrace ? defaultGraceMs : 0);
    const graceMs = Math.min(requestedMs, graceMsMax);
    if (!this.drain.accepts(listener, { graceMs, transport, isQueryOnly })) throw new Refusal(SHUTTING_DOWN);
    // The limit is only checked on open, because a granted grace period is always honored. Detached sessions
    // can therefore exceed the limit by up to the number of connections.
    const excess = graceMs > 0 ? this.#makeRoom(access.account) : undefined;
    if (excess !== undefined) {
      this.counts.refused++;
      refuse("LIMIT", `Cannot open a session with a grace period: too many detached sessions; ${excess}.`);
    }
    const id = this.#options.newId() as SessionId;
    const session = this.#create({
      id,
      client,
      access,
      listener,
      transport,
      isJobsOnly,
      lastResumeId: 0,
      graceMs,
    });
    session.isVisitor = isQueryOnly && this.drain.remainingMs(listener) !== undefined;
    return session;
  }

  /**
   * Resumes a proxied session, or opens it if it is unknown. Its grace period is not the client's choice, so
   * neither `graceMsMax` nor the quota of detached sessions applies. Returns undefined for a stale resume,
   * and at shutdown.
   */
  attachProxy(listener: SessionListener, client: ClientProfile, options: ProxyOptions): Session | undefined {
    const { daemon: proxy, resumeId: lastResumeId, access, transport } = options;
    const id = options.session as SessionId;
    const session = this.#sessions.get(id);
    // A hello from a link that has since been replaced must not take the session back.
    if (this.drain.hasDisconnected || (session && lastResumeId <= session.lastResumeId)) return undefined;
    if (session) return this.#attach(session, listener, options);
    const graceMs = this.#options.daemons?.isRunning ? PROXY_POLL_MS : options.validityMs;
    return this.#create({ id, client, access, listener, transport, graceMs, lastResumeId, proxy });
  }

  #create(
    fields:
      & Omit<SessionInit, "locks" | "secret">
      & Pick<Session, "id" | "client" | "graceMs">
      & Pick<OpenOptions, "isJobsOnly">,
  ): Session {
    const { id, client, access: { subject, account }, graceMs, proxy, isJobsOnly } = fields;
    const secret = graceMs > 0 ? new Secret(this.#options.newSecret()) : undefined;
    const locks = this.store.table.openSession(id, client, this.clock.now(), {
      graceMs,
      digest: secret?.digest,
      subject,
      account,
      proxy,
      isJobsOnly,
    });
    const session = new Session(Object.assign(fields, { locks, secret }), this);
    this.counts.opened++;
    this.#sessions.set(id, session);
    this.#ids.added(id);
    return session;
  }

  /**
   * Attaches `listener` to a session and disconnects the previous listener, or throws a {@link Refusal}. An
   * unknown session, a wrong secret and a wrong subject all get the same error, so that an attacker cannot
   * probe for sessions.
   */
  resume(listener: SessionListener, resume: Resume, options: ResumeOptions): Session {
    const { resumeId, access } = options;
    const session = this.#authenticate(resume, access);
    if (!session && this.drain.hasDisconnected) throw new Refusal(SHUTTING_DOWN);
    if (!session) refuse("SESSION_GONE", "Session not found. It has ended, or belongs to another store.");
    const { endReason, lastResumeId } = session;
    if (endReason !== undefined) refuse("SESSION_GONE", `Cannot resume the session: ${endReason}.`);
    if (resumeId > lastResumeId) return this.#attach(session, listener, options);
    // A hello can sit in the socket buffer of a suspended daemon while the client resumes elsewhere, and
    // would steal the session back once processed.
    const message =
      `Cannot resume the session: request id ${resumeId} must be greater than ${lastResumeId}, the last resume id.`;
    throw new Refusal({ code: "BAD_REQUEST", message, lastResumeId });
  }

  #attach(
    session: Session,
    listener: SessionListener,
    { resumeId, access, transport }: ResumeOptions,
  ): Session {
    session.lastResumeId = resumeId;
    const before = session.listener;
    this.counts.resumed++;
    this.#cancelGracePeriod(session);
    session.state = "open";
    session.access = access;
    session.isLockedOut = false;
    session.listener = listener;
    session.transport = transport;
    this.store.updateSession(session.locks, session);
    this.watches.onResume(session.id, this.clock.now());
    before?.disconnect("the session was resumed by another connection");
    return session;
  }

  /** A dry run of {@link resume}. */
  resumable(resume: Resume, { resumeId, access }: ResumeOptions): Session | undefined {
    const session = this.#authenticate(resume, access);
    return session && session.endReason === undefined && resumeId > session.lastResumeId
      ? session
      : undefined;
  }

  /**
   * Records that a resume has failed because of its access key. After a restart, nothing else reveals that
   * the key of a restored session has been removed [P-211].
   */
  onKeyRefused({ session: id, secret }: Resume): void {
    const session = this.find(id);
    const isAuthentic = (session?.secret ?? this.#decoy).matches(secret);
    if (isAuthentic && session?.state === "detached") session.isLockedOut = true;
  }

  /** Returns the session if both the secret and the subject match. */
  #authenticate({ session: id, secret }: Resume, access: Access): Session | undefined {
    const session = this.#sessions.get(id as SessionId) ?? this.#terminated.get(id as SessionId);
    const isAuthentic = (session?.secret ?? this.#decoy).matches(secret);
    // A leaked secret is useless without an access key of the same subject.
    return isAuthentic && session?.secret && session.access.subject === access.subject ? session : undefined;
  }

  /**
   * Registers a session that the store has restored. A session that was connected gets a full grace period,
   * because its client may have received a pong just before its daemon failed.
   */
  restore(state: RestoredSession): void {
    const { id, graceMs, digest, subject = "", account = "" } = state;
    const { dueMs = Infinity, validForMs = 0 } = state;
    const session = new Session({
      lastResumeId: 0,
      ...state,
      locks: this.store.table.sessions.get(id)!,
      secret: digest === undefined ? undefined : new Secret({ digest }),
      access: accessOfRestored(this.authenticator, subject, account),
      listener: undefined,
      transport: "tcp",
    }, this);
    this.#sessions.set(id, session);
    this.#ids.added(id);
    this.#startGracePeriod(session, Math.min(dueMs, this.clock.now() + (graceMs || validForMs)));
  }

  /** Starts granting, once all sessions are restored. */
  finishRestore(): void {
    const now = this.clock.now();
    this.absentWaiters.onOutageOver(now);
    // Only a client that can resume still expects its waits. Any other would never learn of a grant, which
    // would block the name until the session expires.
    const unresumable = [...this.all()].filter(({ graceMs, proxy }) => graceMs === 0 || proxy !== undefined);
    const keys = this.leaseRegistry.waitingOrEmptyKeys();
    this.store.table.refuseWaits([...unresumable.map(({ locks }) => locks), ...keys], SHUTTING_DOWN, now);
    for (const key of keys) this.leaseRegistry.closeIfEmpty(key);
    this.store.table.retryAll(now);
    for (const session of unresumable) if (session.locks.isEmpty) this.end(session);
  }

  /** Passes an effect of the store to its session. */
  readonly deliver = (effect: Effect): void => {
    const session = this.#sessions.get(effect.session);
    if (effect.type === "broken") {
      this.counts.breaks++;
      this.audit("lock.broken", breakRecord(effect));
    }
    // The registry ignores the effects of kept locks, and of sessions that have ended.
    if (!session) return this.leaseRegistry.deliver(effect);
    if ("request" in effect && effect.request === INTERNAL_REQUEST_ID) return;
    // Remember the loss even if the client seems connected, because the connection may already be dead.
    if (effect.type === "lost" && session.graceMs > 0) this.#remember(session, effect);
    this.#send(session, effect);
  };

  #send(session: Session, effect: Effect): void {
    if ("request" in effect) session.responded(effect.request);
    // The most frequent responses reveal nothing about other clients.
    if (effect.type === "granted" || effect.type === "released") return session.listener?.onEffect(effect);
    const visible = redact(mapParties(effect, this.withGrace), session.access);
    if (visible.type === "yield") return this.watches.notifyYield(visible, this.clock.now());
    const isBrief = visible.type === "refused" &&
      this.#unsentBytes(session.id) > BRIEF_FRACTION * this.#options.limits.outputBytesMax;
    session.listener?.onEffect(isBrief ? withoutBlockers(visible) : visible);
  }

  /** See {@link Session.detach}. */
  detach(session: Session, listener: SessionListener): void {
    // The old connection may close only after the client has resumed the session on a new one.
    if (session.listener !== listener) return;
    const now = this.clock.now();
    // A proxy opens its session again if it has to, so a session without locks need not be kept.
    const isAbandoned = session.proxy !== undefined &&
      (session.locks.isEmpty || this.#isProxyRunning(session, now) === false);
    if (isAbandoned) return this.end(session, SERVER_STOPPED);
    if (session.graceMs > 0) {
      // The grace period counts from the last message, so that it also bounds how long a frozen client blocks
      // others. The client counts from when it sent that message, and so gives up first.
      const dueMs = (listener.lastHeardMs ?? now) + session.graceMs;
      if (dueMs > now) return this.#startGracePeriod(session, dueMs);
      return this.end(session, { outcome: "silent", why: `for ${session.graceMs / 1_000} s` });
    }
    const outcome = listener.hasTimedOut ? "silent" : "disconnected";
    if (!listener.forwarding?.isBroken) return this.end(session, { outcome });
    // The link to the client's standby broke, not the client's own connection. The client may still be
    // relying on its locks, for as long as the last pong has promised.
    this.#startGracePeriod(session, now + (session.validForMs ?? 0));
    session.cancelWaits();
    if (session.locks.isEmpty) this.end(session);
  }

  #startGracePeriod(session: Session, dueMs: number): void {
    assert(session.state === "open", "only an open session is detached");
    session.state = "detached";
    session.listener = undefined;
    session.dueMs = dueMs;
    this.#detached.add(session);
    this.#quotas.forceAdd(session.account);
    this.#evictionOrder.add(session);
    this.absentWaiters.onAbsent(session, this.clock.now());
    this.store.updateSession(session.locks, session);
  }

  #onGracePeriodOver(session: Session, now: number): void {
    if (!this.#isProxyRunning(session, now)) return this.end(session, endingAfterGracePeriod(session));
    // A frozen daemon cannot disconnect its clients, so they still rely on their locks.
    session.dueMs = now + PROXY_POLL_MS;
    this.#detached.add(session);
  }

  /** Returns undefined unless the session is proxied, and the store knows which daemons are running. */
  #isProxyRunning({ proxy }: Session, now: number): boolean | undefined {
    const isRunning = this.#options.daemons?.isRunning;
    if (proxy === undefined || !isRunning) return undefined;
    if (this.#running.atMs !== now) this.#running = { atMs: now, daemons: new Map() };
    const { daemons } = this.#running;
    if (!daemons.has(proxy)) daemons.set(proxy, isRunning(proxy));
    return daemons.get(proxy);
  }

  /** See {@link Session.end}. */
  end(session: Session, ending = CLOSED): void {
    const wasRegistered = this.#forget(session);
    if (wasRegistered) this.store.table.endSession(session.id, this.clock.now(), { ending });
  }

  /** Like {@link end}, but gives the client a reason, either now or when it tries to resume. */
  terminate(session: Session, why: string, by?: string): void {
    const { listener, graceMs, id } = session;
    this.end(session, { outcome: "kicked", by, why });
    session.endReason = why;
    if (graceMs > 0) this.#terminated.set(id, session);
    const [oldest] = this.#terminated.keys();
    if (oldest && this.#terminated.size > this.#options.limits.detachedSessionsMax) {
      this.#terminated.delete(oldest);
    }
    listener?.disconnect(why);
  }

  /**
   * Terminates the sessions whose access key was revoked or has expired. A session that can be resumed with
   * another key of the same subject is only disconnected.
   */
  terminateRevoked(): void {
    this.#scheduleKeyExpiry();
    for (const session of [...this.#sessions.values()]) {
      const { listener, id, client, graceMs, access } = session;
      const { subject, ended } = access;
      if (ended === undefined) continue;
      // The subject has another valid key, as in a rotation, and the client keeps its locks if it resumes
      // with that. A proxy resumes with its client's old key, is refused, and then disconnects that client.
      if (graceMs > 0 && access.isReplaced) {
        if (!listener) continue;
        session.isLockedOut = true;
        session.detach(listener);
        listener.disconnect();
        continue;
      }
      this.audit("session.revoked", { session: id, subject, client, reason: ended });
      this.terminate(session, ended);
    }
    this.leaseRegistry.terminateRevoked();
  }

  /** Throws an AssertionError if a session violates the state descriptions in the module header. */
  checkInvariants(): void {
    let detached = 0;
    for (const session of this.all()) {
      const { id, state, listener, heapIndex, dueMs, graceMs, secret } = session;
      assert(this.find(id) === session, "sessions are keyed by id");
      assert(state !== "ended", "ended sessions are removed");
      assert((state === "open") === (listener !== undefined), "exactly the open sessions have a listener");
      assert((state === "detached") === (heapIndex !== -1), "exactly the detached sessions have a deadline");
      assert(state === "open" || Number.isFinite(dueMs), "a detached session expires");
      assert((graceMs > 0) === (secret !== undefined), "exactly the resumable sessions have a secret");
      if (state === "detached") detached++;
    }
    assert(detached === this.detachedCount, "detached sessions are counted");
    this.leaseRegistry.checkInvariants();
  }

  /** Keys expire by the wall clock, which can be stepped, so the check runs at least once a minute. */
  #scheduleKeyExpiry(): void {
    const remainingMs = this.authenticator.nextExpiryWallMs - this.clock.wallMs();
    const dueMs = remainingMs === Infinity
      ? Infinity
      : this.clock.now() + Math.min(remainingMs, KEY_EXPIRY_POLL_MS);
    this.#options.timers.set(this.#keyExpiry, dueMs);
  }

  /** See {@link DrainHost.handOver}. */
  readonly #handOver: DrainHost["handOver"] = (session, { isLeft }) => {
    const { listener } = session;
    if (isLeft) this.#forget(session);
    else this.end(session, SERVER_STOPPED);
    listener?.disconnect();
  };

  /** Adds `detachedUntil` to a holder or waiter. The store does not know which sessions are detached. */
  readonly withGrace = (party: Party): Party => {
    const { state, dueMs = 0 } = this.#sessions.get(party.session as SessionId) ?? {};
    if (state !== "detached") return party;
    return { ...party, detachedUntil: Math.round(epochMsOf(this.clock) + dueMs) };
  };

  /** Records a loss, to be replayed when the client resumes. */
  #remember({ lost }: Session, { lock, name, token, reason, why }: LostLock): void {
    lost.push({ lock, name, token, reason, why });
    if (lost.length > this.#options.limits.lossesPerSessionMax) lost.shift();
  }

  /** Unregisters a session that has ended or moved. Returns false if it was already unregistered. */
  #forget(session: Session): boolean {
    // Compare objects, because a proxy can open a new session with the same id.
    if (this.#sessions.get(session.id) !== session) return false;
    this.watches.endSession(session.id);
    this.absentWaiters.forget(session);
    this.#sessions.delete(session.id);
    this.#ids.deleted();
    this.#cancelGracePeriod(session);
    session.state = "ended";
    session.listener = undefined;
    return true;
  }

  /** Evicts idle detached sessions until the account is within its quota. Returns the reason on failure. */
  #makeRoom(account: string): string | undefined {
    if (!this.#quotas.refusal(account)) return undefined;
    for (const session of this.#evictionOrder) {
      if (!(this.#quotas.isFull || session.account === account) || !session.locks.isEmpty) continue;
      this.end(session);
      if (!this.#quotas.refusal(account)) return undefined;
    }
    return this.#quotas.refusal(account);
  }

  #unsentBytes(id: SessionId): number {
    const listener = this.#sessions.get(id)?.listener;
    return listener ? listener.unsentBytes ?? 0 : Infinity;
  }

  #cancelGracePeriod(session: Session): void {
    if (session.dueMs !== Infinity) this.#quotas.add(session.account, -1);
    this.#evictionOrder.delete(session);
    this.#detached.remove(session);
    session.dueMs = Infinity;
  }
}

export interface SessionContext {
  readonly sessions: Sessions;
  /**
   * Runs `work`, which must not throw, in a batch. Every call into a session needs one, see
   * `server/net/connections.ts`.
   */
  readonly batch: (work: () => void) => void;
}

export interface SessionsOptions {
  readonly store: Store;
  readonly timers: Timers;
  readonly clock: Clock;
  readonly authenticator: Authenticator;
  /** Executes the commands of all sessions. See `server/api/dispatcher.ts`. */
  readonly dispatch: (session: Session, command: Command) => void;
  /** Returns an id that was never used and cannot be guessed. */
  readonly newId: () => string;
  /** Returns a secret that cannot be guessed. */
  readonly newSecret: () => string;
  readonly limits: WatchesOptions["limits"] & {
    readonly defaultGraceMs: number;
    readonly graceMsMax: number;
    readonly detachedSessionsMax: number;
    readonly lossesPerSessionMax: number;
  };
  /** What proxied sessions need. Absent if there can be no other daemons. */
  readonly daemons?: Daemons | undefined;
  /** Writes the actions of administrators to the audit log. */
  readonly audit: (event: string, fields: LogFields) => void;
}

/** What the active daemon knows about the daemons of its store. */
export interface Daemons {
  readonly ownId: string;
  /** See `Term.isRunning`. */
  readonly isRunning: ((daemon: string) => boolean) | undefined;
}

export interface ProxyOptions extends ResumeOptions {
  /** The ids of the session, and of the proxy's daemon. */
  readonly session: string;
  readonly daemon: string;
  /** The session's grace period, unless the store knows which daemons are running. */
  readonly validityMs: number;
}

export interface OpenOptions {
  /** The client's permissions. Deliberately required, so that no API can forget to authenticate. */
  readonly access: Access;
  /** The requested grace period. */
  readonly graceMs?: number | undefined;
  /** Whether to raise {@link graceMs} to the server's default. */
  readonly hasDefaultGrace?: boolean | undefined;
  /** See `SessionParams`. */
  readonly isJobsOnly?: boolean | undefined;
  /** The connection's transport. Defaults to "tcp". */
  readonly transport?: string;
  /** Whether the session is for queries or administration, and so is accepted during a drain. */
  readonly isQueryOnly?: boolean | undefined;
}

export interface ResumeOptions {
  /** The id of the hello. */
  readonly resumeId: number;
  readonly access: Access;
  /** The new connection's transport. */
  readonly transport: string;
}

/** A proxied session, or one without a grace period, is detached only if a daemon has failed. */
function endingAfterGracePeriod({ graceMs, proxy, isLockedOut }: Session): Ending {
  if (graceMs === 0 || proxy !== undefined) return SERVER_STOPPED;
  if (isLockedOut) return { outcome: "kicked", why: KEY_REVOKED };
  return { outcome: "disconnected", why: `for ${graceMs / 1_000} s` };
}

/** Builds the audit record of a break: who requested it, and who held the locks. */
function breakRecord(
  { session, request, parties }: Extract<Effect, { readonly type: "broken" }>,
): LogFields {
  const holders = parties.map(({ session, request, mode, token, client }) => {
    return { session, lock: request, mode, token, client };
  });
  return { session, request, holders };
}

/** Maps the holders and waiters in a `who`, `explain` or `list` response. Other effects pass through. */
function mapParties(effect: Effect, change: (party: Party) => Party): Effect {
  switch (effect.type) {
    case "described": {
      const { state, paths } = effect;
      return {
        ...effect,
        state: mapNameParties(state, change),
        ...(paths ? { paths: paths.map(change) } : {}),
      };
    }
    case "explained":
      return { ...effect, names: effect.names.map((state) => mapNameParties(state, change)) };
    case "listed":
      return { ...effect, names: effect.names.map((state) => mapNameParties(state, change)) };
    default:
      return effect;
  }
}

function mapNameParties<S extends NameState>(state: S, change: (party: Party) => Party): S {
  return { ...state, held: state.held.map(change), waiting: state.waiting.map(change) };
}

/** Strips the blockers and the cycle from an error and its message, to save space in the output buffer. */
function withoutBlockers(refused: Refused): Refused {
  const { blockedBy, cycle, blockedAt: _, ...rest } = refused;
  if (!blockedBy && !cycle) return refused;
  return { ...rest, message: briefMessage(refused, "Details omitted: too many unread responses.") };
}
