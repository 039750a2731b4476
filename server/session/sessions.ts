/**
 * A daemon's session registry. Opens, resumes and ends sessions, and routes the store's effects to them.
 *
 * | from | to | trigger |
 * |---|---|---|
 * | – | OPEN | hello [open] |
 * | OPEN | DETACHED | disconnect, with a grace period [detach] |
 * | DETACHED | OPEN | resume within the grace period [resume] |
 * | OPEN | OPEN | resume on a new connection; the old connection is notified and closed [resume] |
 * | OPEN, DETACHED | ENDED | bye, kick or shutdown [end] |
 * | OPEN | ENDED | disconnect, without a grace period [detach] |
 * | DETACHED | ENDED | the grace period expires [end] |
 * | OPEN | DETACHED | a standby fails; without a grace period, the locks are only reserved [detach] |
 * | – | DETACHED, or OPEN for leases | restart or takeover [restore] |
 * | OPEN, DETACHED | ENDED | shutdown leaves the session for the next daemon [drain, disconnect] |
 *
 * - OPEN: the listener receives every effect. There is no deadline.
 * - DETACHED: locks and waits stay active until the grace period expires. Effects are dropped, because a
 *   resume reads the current state from the store. Only losses are remembered.
 * - ENDED: the session, its locks and its waits are gone from this daemon. The listener receives nothing
 *   more, and the session cannot be resumed here.
 *
 * A *proxied* session belongs to another daemon's client, which cannot reconnect [attachProxy]. On a local
 * directory its grace period is extended for as long as that daemon runs.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { LIFE_MS_MAX } from "../../client/protocol/limits.ts";
import type {
  ClientProfile,
  ExplainedHolder,
  ExplainedName,
  LostLock,
  NameState,
  Party,
  PartyRef,
  Resume,
} from "../../client/protocol/messages.ts";
import { assert } from "../runtime/assert.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import { Deadlines, type Task, type Timers } from "../runtime/deadlines.ts";
import type { LogFields } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";
import {
  type Acquire,
  type Convert,
  type Effect,
  type Ending,
  INTERNAL_REQUEST_ID,
  type LockEvent,
  type Refused,
  type SessionId,
} from "../lock/commands.ts";
import { CLOSED, SERVER_STOPPED } from "../lock/observer.ts";
import { isSubtreeName, withoutSubtreeSuffix } from "../lock/paths.ts";
import type { RestoredRequest } from "../lock/request.ts";
import { refuseStaleResume, type RestoredSession, type Store } from "../store/store.ts";
import { type Access, accessOfRestored, type Gate, OPEN_ACCESS } from "../auth/access.ts";
import {
  cancelWaits,
  isConnectionless,
  Secret,
  Session,
  type SessionInit,
  type SessionListener,
  type Standby,
} from "./session.ts";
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

/** Limits the average rate at which a drain scans sessions. */
const SCANNED_PER_MS = 100;
/**
 * How long a drain waits for the pending responses of a session without locks. It is longer than a job
 * request may take, but finite, because responses for a client that does not read are never built.
 */
const DRAIN_RESPONSE_TIMEOUT_MS = 7_000;

export class Sessions {
  readonly store: Store;
  readonly clock: Clock;
  /** Authenticates clients. */
  readonly gate: Gate;
  readonly audit: SessionsOptions["audit"];
  /** Observes the sessions, for metrics and traces. */
  readonly observer: Observer | undefined;
  /** Counts of events since the start. */
  readonly counts = {
    opened: 0,
    resumed: 0,
    refused: 0,
    watchesRefused: 0,
    streamsRefused: 0,
  };
  readonly watches: Watches;
  readonly #options: SessionsOptions;
  readonly #sessions = new Map<SessionId, Session>();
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
  #drainEndsMs: number | undefined;
  /** Whether the drain is a final shutdown, with no restart expected. */
  #isFinal = false;
  /** Sessions opened during a drain for queries or administration. The drain only awaits their responses. */
  readonly #querySessions = new WeakSet<Session>();
  /** Whether shutdown has disconnected the sessions and left them for the next daemon. */
  #hasDisconnected = false;
  /** The start time of the current command, used as the timestamp of all its effects. */
  #commandMs: number | undefined;
  /** Ends the sessions whose access key has expired. */
  readonly #keyExpiry: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.terminateRevoked() };
  /** When the drain next scans for idle sessions. The no-op task wakes the daemon at that time. */
  #nextScanMs = -Infinity;
  readonly #nextScan: Task = { dueMs: Infinity, heapIndex: -1, run: () => {} };
  /** Which daemons were running at one moment, so that thousands of sessions need only one check. */
  #running = { atMs: -Infinity, daemons: new Map<string, boolean>() };

  constructor(options: SessionsOptions) {
    this.#options = options;
    this.audit = options.audit;
    this.#quotas = new Quotas("detachedSessionsMax", options.limits.detachedSessionsMax);
    this.gate = options.gate;
    this.observer = options.observer;
    this.store = options.store;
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
      accessOf: (session) => this.#sessions.get(session)?.access,
      store: options.store,
      resendYieldNotices: (session) => options.store.resendYieldNotices(session),
      listen: (isEnabled) => options.store.watch(isEnabled ? this.#onEvent : undefined),
    });
    this.clock = options.clock;
    this.#scheduleKeyExpiry();
    this.#decoy = new Secret(options.newSecret());
  }

  /** The number of sessions, including detached ones. */
  get size(): number {
    return this.#sessions.size;
  }

  /** The number of detached sessions. */
  get detachedCount(): number {
    return this.#detached.size;
  }

  /** Whether a drain has started. */
  get draining(): boolean {
    return this.#drainEndsMs !== undefined;
  }

  /** Whether shutdown has reached the point where a session unknown here may be resumable elsewhere. */
  get isShuttingDown(): boolean {
    return this.#hasDisconnected;
  }

  /** Whether a standby or the restarted daemon takes over, so that a drain concerns only some sessions. */
  get #hasSuccessor(): boolean {
    return this.store.restoresSessions && !this.#isFinal;
  }

  /** Begins a command, and returns its time. */
  beginCommand(): number {
    return this.#commandMs = this.clock.now();
  }

  endCommand(): void {
    this.#commandMs = undefined;
  }

  /** Returns all sessions, in no order. */
  all(): Iterable<Session> {
    return this.#sessions.values();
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
    if (session?.state !== "open" || session.isConnectionless) return undefined;
    return session.forwarding?.standby.daemon ?? this.#options.daemons?.ownId;
  }

  /** Caps a requested grace period at the configured maximum. */
  graceFor(requestedMs: number | undefined): number {
    return Math.min(requestedMs ?? 0, this.#options.limits.graceMsMax);
  }

  /**
   * Returns an error if this session cannot be opened now. May evict idle detached
   * sessions to make room.
   */
  refusal(listener: SessionListener, options: OpenOptions): Fault | undefined {
    const { access: { account }, transport, isQueryOnly } = options;
    const graceMs = this.graceFor(options.graceMs);
    const isAllowedDuringDrain = (isQueryOnly && graceMs === 0) ||
      (this.#hasSuccessor && (graceMs > 0 || isConnectionless(transport)));
    if (this.#hasDisconnected || (!isAllowedDuringDrain && this.drainsInMsFor(listener) !== undefined)) {
      return { code: "DRAINING", message: "The server is shutting down. Retry, or use another server." };
    }
    // The limit is only checked on open, because a granted grace period is always honored. Detached sessions
    // can therefore exceed the limit by up to the number of connections.
    const refusal = graceMs > 0 ? this.#makeRoom(account) : undefined;
    if (!refusal) return undefined;
    this.counts.refused++;
    const message = `Cannot open a session with a grace period: too many detached sessions; ${refusal}.`;
    return { code: "LIMIT", message };
  }

  /** Returns an error if the minimum hold is too long. */
  checkMinimumHold(atLeastMs: number): Fault<"LIMIT"> | undefined {
    const { graceMsMax } = this.#options.limits;
    if (atLeastMs <= graceMsMax) return undefined;
    const message =
      `The minimum hold of ${atLeastMs} ms exceeds the server's --grace-max (${graceMsMax} ms).`;
    return { code: "LIMIT", message };
  }

  /** Opens a session for a listener; returns undefined when there is a {@link refusal}. */
  open(
    listener: SessionListener,
    client: ClientProfile | undefined,
    options: OpenOptions,
  ): Session | undefined {
    if (this.refusal(listener, options)) return undefined;
    const { access, transport = "tcp", lease, isQueryOnly } = options;
    // A lease session is never detached. Its grace period makes the store protect each lease for its whole
    // TTL.
    const leaseGraceMs = this.store.restoresSessions ? LIFE_MS_MAX : 0;
    const graceMs = lease ? leaseGraceMs : this.graceFor(options.graceMs);
    const id = (lease?.sessionId ?? this.#options.newId()) as SessionId;
    const session = this.#create({ id, client, access, listener, transport, graceMs, lastAttempt: 0 });
    if (this.drainsInMsFor(listener) !== undefined && isQueryOnly) this.#querySessions.add(session);
    return session;
  }

  /**
   * Resumes a proxied session, or opens it if it is unknown. Its grace period is not the client's choice, so
   * neither `graceMsMax` nor the quota of detached sessions applies. Returns undefined for a stale attempt,
   * and at shutdown.
   */
  attachProxy(listener: SessionListener, client: ClientProfile, options: ProxyOptions): Session | undefined {
    const { daemon: proxy, attempt: lastAttempt, access, transport } = options;
    const id = options.session as SessionId;
    const session = this.#sessions.get(id);
    if (this.#hasDisconnected || (session && lastAttempt <= session.lastAttempt)) return undefined;
    if (session) return this.#attach(session, listener, options);
    const graceMs = this.#options.daemons?.isRunning ? PROXY_POLL_MS : options.validityMs;
    return this.#create({ id, client, access, listener, transport, graceMs, lastAttempt, proxy });
  }

  #create(fields: Omit<SessionInit, "secret" | "sinceMs">): Session {
    const { client, access, transport, graceMs, proxy } = fields;
    const secret = graceMs > 0 ? new Secret(this.#options.newSecret()) : undefined;
    const session = new Session({ ...fields, secret, sinceMs: this.clock.now() }, this);
    this.counts.opened++;
    this.#sessions.set(session.id, session);
    const params = {
      graceMs,
      digest: session.secret?.digest,
      subject: access.subject,
      account: access.account,
      isConnectionless: isConnectionless(transport),
      proxy,
    };
    this.store.openSession(session.id, client, this.clock.now(), params);
    return session;
  }

  /**
   * Attaches `listener` to a session and disconnects the previous listener. Returns undefined if the session
   * is unknown, or the secret or subject does not match. Returns an error for a stale attempt, or after
   * {@link terminate}.
   */
  resume(
    listener: SessionListener,
    resume: Resume,
    options: ResumeOptions,
  ): Session | undefined | Fault {
    const { attempt, access } = options;
    const session = this.#authenticate(resume, access);
    if (!session) return undefined;
    const { endReason: why } = session;
    if (why !== undefined) return { code: "SESSION_GONE", message: `Cannot resume the session: ${why}.` };
    return refuseStaleResume(attempt, session.lastAttempt) ?? this.#attach(session, listener, options);
  }

  #attach(
    session: Session,
    listener: SessionListener,
    { attempt, access, transport }: ResumeOptions,
  ): Session {
    session.lastAttempt = attempt;
    const before = session.listener;
    this.counts.resumed++;
    this.#cancelGracePeriod(session);
    session.state = "open";
    session.access = access;
    session.listener = listener;
    session.transport = transport;
    this.store.updateSession(session.id, session);
    this.watches.onResume(session.id, this.clock.now());
    before?.disconnect("the session was resumed by another connection");
    return session;
  }

  /** A dry run of {@link resume}. */
  resumable(resume: Resume, { attempt, access }: ResumeOptions): Session | undefined {
    const session = this.#authenticate(resume, access);
    return session && session.endReason === undefined && attempt > session.lastAttempt ? session : undefined;
  }

  /** Returns the session if both the secret and the subject match. */
  #authenticate({ session: id, secret }: Resume, access: Access): Session | undefined {
    const session = this.#sessions.get(id as SessionId) ?? this.#terminated.get(id as SessionId);
    const isAuthentic = (session?.secret ?? this.#decoy).matches(secret);
    // A leaked secret is useless without an access key of the same subject.
    return isAuthentic && session?.secret && session.access.subject === access.subject ? session : undefined;
  }

  /**
   * Registers the sessions that the store has restored, and starts granting. A session that was connected
   * gets a full grace period, because its client may have received a pong just before its daemon failed.
   */
  restore(restored: readonly RestoredSession[]): void {
    const now = this.clock.now();
    for (const state of restored) {
      const { id, graceMs, digest, subject = "", account = "", isConnectionless } = state;
      const { dueMs = Infinity, validForMs = 0 } = state;
      const session = new Session({
        lastAttempt: 0,
        ...state,
        secret: digest === undefined ? undefined : new Secret({ digest }),
        access: accessOfRestored(this.gate, subject, account),
        listener: NO_LISTENER,
        transport: isConnectionless ? "lease" : "tcp",
      }, this);
      this.#sessions.set(id, session);
      this.observer?.onRestore(id, this.store.restoredRequestsOf(id));
      if (!isConnectionless) this.#startGracePeriod(session, Math.min(dueMs, now + (graceMs || validForMs)));
    }
    // Only a client that can resume still expects its waits. This also grants the waiters that are free.
    const canResume = (session?: Session) =>
      session?.state === "detached" && session.graceMs > 0 && session.proxy === undefined;
    this.store.drain(now, (id) => canResume(this.#sessions.get(id)));
    for (const session of [...this.all()]) {
      if (!canResume(session) && this.usedBy(session) === 0) this.end(session);
    }
  }

  /** The time left until the drain deadline, or undefined if the daemon is not draining. */
  get drainsInMs(): number | undefined {
    return this.drainsInMsFor(undefined);
  }

  /** Like {@link drainsInMs}, but also considers the standby that forwards a client. */
  drainsInMsFor(client: Pick<SessionListener, "forwarding"> | undefined): number | undefined {
    const endsMs = Math.min(
      this.#drainEndsMs ?? Infinity,
      client?.forwarding?.standby.drainEndsMs ?? Infinity,
    );
    return endsMs === Infinity ? undefined : Math.max(0, Math.round(endsMs - this.clock.now()));
  }

  /** Passes an effect of the store to its session. */
  readonly deliver = (effect: Effect): void => {
    const session = this.#sessions.get(effect.session);
    const wouldWait = session?.triedConverts && "request" in effect &&
      session.triedConverts.delete(effect.request);
    if (wouldWait && effect.type === "refused" && effect.code === "BUSY") {
      const message = "Cannot wait for the conversion: the server is shutting down. Retry later.";
      effect = {
        type: "refused",
        session: effect.session,
        request: effect.request,
        code: "DRAINING",
        message,
      };
    }
    this.observer?.onEffect(effect, this.#commandMs ?? this.clock.now());
    if (effect.type === "broken") this.audit("lock.broken", breakRecord(effect));
    // An asynchronous effect may arrive after its session has ended, and a kept lock has no client.
    if (!session || ("request" in effect && effect.request === INTERNAL_REQUEST_ID)) return;
    // Remember the loss even if the client seems connected, because the connection may already be dead.
    if (effect.type === "lost" && session.graceMs > 0) this.#remember(session, effect);
    this.#send(session, effect);
  };

  #send(session: Session, effect: Effect): void {
    if ("request" in effect) session.responded(effect.request);
    // The most frequent responses reveal nothing about other clients.
    if (effect.type === "granted" || effect.type === "released") return session.listener?.onEffect(effect);
    const access = "request" in effect ? session.accessOf(effect.request) : session.access;
    const visible = redact(mapParties(effect, this.#withGrace), access);
    if (visible.type === "yield") return this.watches.notifyYield(visible, this.clock.now());
    const isBrief = visible.type === "refused" &&
      this.#unsentBytes(session.id) > BRIEF_FRACTION * this.#options.limits.outputBytesMax;
    session.listener?.onEffect(isBrief ? withoutBlockers(visible) : visible);
  }

  /** See {@link Session.detach}. */
  detach(session: Session, listener: SessionListener): void {
    if (session.listener !== listener) return;
    const now = this.clock.now();
    // A proxy opens its session again if it has to, so a session without locks need not be kept.
    const isAbandoned = session.proxy !== undefined &&
      (this.usedBy(session) === 0 || this.#isProxyRunning(session, now) === false);
    if (isAbandoned) return this.end(session, SERVER_STOPPED);
    if (session.graceMs > 0) return this.#startGracePeriod(session, now + session.graceMs);
    if (!listener.forwarding?.isBroken) return this.end(session, { outcome: "died", why: "disconnected" });
    // The client may still be relying on its locks, for as long as the last pong has promised.
    this.#startGracePeriod(session, now + (session.validForMs ?? 0));
    cancelWaits(this.store, session.id, now);
    if (this.usedBy(session) === 0) this.end(session);
  }

  #startGracePeriod(session: Session, dueMs: number): void {
    assert(session.state === "open", "only an open session is detached");
    session.state = "detached";
    session.listener = undefined;
    session.dueMs = dueMs;
    this.#detached.add(session);
    this.#quotas.forceAdd(session.account);
    this.#evictionOrder.add(session);
    this.store.updateSession(session.id, session);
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
    if (this.#forget(session)) this.store.endSession(session.id, this.clock.now(), { ending });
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
    const now = this.clock.now();
    this.#scheduleKeyExpiry();
    for (const session of [...this.#sessions.values()]) {
      const { listener, id, client, graceMs, access } = session;
      const { subject, ended } = access;
      if (session.isConnectionless && (ended === undefined || access.isReplaced)) {
        const { locks, waiting } = this.store.holdingsOf(id);
        // These requests are authenticated individually, so cancel only the waits whose own key is invalid.
        const revoked = waiting.filter((request) => session.accessOf(request).ended !== undefined);
        if (ended === undefined || locks.length > 0 || revoked.length < waiting.length) {
          for (const target of revoked) this.store.cancel(id, INTERNAL_REQUEST_ID, target, now);
          continue;
        }
      } else if (ended === undefined) {
        continue;
      } else if (graceMs > 0 && access.isReplaced) {
        if (!listener) continue;
        session.detach(listener);
        listener.disconnect();
        continue;
      }
      this.audit("session.revoked", { session: id, subject, client, reason: ended });
      this.terminate(session, ended);
    }
  }

  /**
   * Stops accepting sessions and refuses waits. Sessions keep their locks for up to `closesInMs`, or until
   * the next daemon restores them. `isFinal` means that no restart is expected. A second call can turn a
   * restart into a final shutdown.
   */
  drain(closesInMs: number, isFinal = true): void {
    const now = this.clock.now();
    const unnotified = [...this.all()].filter((session) => !this.draining || this.survivesDrain(session));
    this.#drainEndsMs = now + closesInMs;
    this.#isFinal = isFinal;
    // Announce the drain before refusing waits, so that clients know to retry them at another daemon.
    for (const session of unnotified) {
      if (!this.survivesDrain(session)) session.listener?.drain?.(closesInMs);
    }
    this.#refuseDrainedWaits();
  }

  #refuseDrainedWaits(): void {
    this.store.drain(this.clock.now(), (id) => {
      const session = this.#sessions.get(id);
      return session !== undefined && this.mayWait(session);
    });
  }

  /**
   * Whether the session will be resumed after the restart or at another daemon. Its client is not notified of
   * the drain, and may keep locking and waiting. A notified client would open a second session for new
   * requests, and deadlocks between the two sessions would go undetected.
   */
  survivesDrain(session: Session): boolean {
    // A proxy drains its client itself, when its own daemon shuts down.
    if (session.proxy !== undefined) return true;
    return this.#hasSuccessor &&
      (session.graceMs > 0 || session.isConnectionless || session.state === "detached");
  }

  /** Whether the session may lock and wait now. A lease survives a shutdown, but its wait cannot. */
  mayWait(session: Session): boolean {
    if (this.drainsInMsFor(session) === undefined) return true;
    return this.survivesDrain(session) && !(session.isConnectionless && this.#hasDisconnected);
  }

  /** Like {@link drain}, but only for the clients of one standby, whose drain deadline is already set. */
  drainStandby(standby: Standby): void {
    for (const session of this.#drainedBy(standby)) session.listener?.drain?.(this.drainsInMsFor(session)!);
    this.#refuseDrainedWaits();
  }

  /** Disconnects a draining standby's idle sessions, and returns whether the others can all move. */
  isStandbyDrained(standby: Standby): boolean {
    return this.#disconnect(this.#drainedBy(standby), "idle") === 0;
  }

  #drainedBy(standby: Standby): Session[] {
    return [...this.all()].filter((session) =>
      session.forwarding?.standby === standby && !this.survivesDrain(session)
    );
  }

  /**
   * Disconnects idle sessions and returns whether the drain is complete. Call after every batch. Scans are
   * rate-limited, so with thousands of sessions most calls only set a timer.
   */
  isDrained(): boolean {
    const now = this.clock.now();
    if (now < this.#nextScanMs) {
      this.#options.timers.set(this.#nextScan, this.#nextScanMs);
      return false;
    }
    this.#nextScanMs = now + Math.floor(this.size / SCANNED_PER_MS);
    return this.disconnect("idle") === 0;
  }

  /**
   * Disconnects the selected sessions, and returns how many remain that cannot move to another daemon.
   * "connected" spares saved leases, which are served until the HTTP port closes. Their waits are still
   * refused, because such a wait cannot outlive its request.
   */
  disconnect(scope: "idle" | "connected" | "all"): number {
    // Refuse waits before ending sessions, or the freed locks would go to requests that are about to fail.
    const stays = (id: SessionId) => !hasSavedLeases(this.#sessions.get(id));
    if (scope !== "idle") this.store.drain(this.clock.now(), stays);
    this.#hasDisconnected ||= scope !== "idle";
    return this.#disconnect([...this.all()], scope);
  }

  #disconnect(sessions: readonly Session[], scope: "idle" | "connected" | "all"): number {
    let remaining = 0;
    const querySessions: Session[] = [];
    for (const session of sessions) {
      if (scope === "idle" && this.#querySessions.has(session)) {
        querySessions.push(session);
        continue;
      }
      const survives = this.survivesDrain(session);
      const shouldDisconnect = scope === "idle"
        ? this.#isDone(session, { isIdle: this.usedBy(session) === 0 && !survives })
        : scope === "all" || !hasSavedLeases(session);
      if (shouldDisconnect) this.#handOver(session);
      else if (!survives) remaining++;
    }
    // A query session's break or kick may have released the last lock, and still needs its response.
    const awaited = querySessions.filter((session) => !this.#isDone(session, { isIdle: remaining === 0 }));
    return remaining || awaited.length;
  }

  /** Whether the drain can stop waiting for a session. `isIdle` means that only responses may be pending. */
  #isDone(session: Session, { isIdle }: { readonly isIdle: boolean }): boolean {
    if (!isIdle) {
      session.responseDeadlineMs = Infinity;
      return false;
    }
    const now = this.clock.now();
    const untilMs = Math.min(session.responseDeadlineMs, now + DRAIN_RESPONSE_TIMEOUT_MS);
    session.responseDeadlineMs = untilMs;
    if (session.pendingResponses.size === 0 || now >= untilMs) return true;
    const scan = this.#nextScan;
    if (scan.heapIndex === -1 || untilMs < scan.dueMs) this.#options.timers.set(scan, untilMs);
    return false;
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
  }

  /** Keys expire by the wall clock, which can be stepped, so the check runs at least once a minute. */
  #scheduleKeyExpiry(): void {
    const remainingMs = this.gate.nextExpiryWallMs - this.clock.wallMs();
    const dueMs = remainingMs === Infinity
      ? Infinity
      : this.clock.now() + Math.min(remainingMs, KEY_EXPIRY_POLL_MS);
    this.#options.timers.set(this.#keyExpiry, dueMs);
  }

  readonly #onEvent = (event: LockEvent): void => {
    this.watches.publish(event, this.clock.now());
  };

  /**
   * Disconnects a session at shutdown. The session stays in the store if the client can resume it elsewhere,
   * or can rely on its locks for the grace period. Otherwise it ends.
   */
  #handOver(session: Session): void {
    const { listener, graceMs } = session;
    const isRestored = this.#hasSuccessor || session.proxy !== undefined;
    const isLeft = isRestored ? this.survivesDrain(session) : graceMs > 0 && this.usedBy(session) > 0;
    if (isLeft) this.#forget(session, true);
    else this.end(session, SERVER_STOPPED);
    listener?.disconnect();
  }

  /** Counts the session's locks and waits. */
  usedBy({ id }: Session): number {
    return this.store.locksOf(id);
  }

  /** Adds `detachedUntil` to a holder or waiter. The store does not know which sessions are detached. */
  readonly #withGrace = (party: Party): Party => {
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
  #forget(session: Session, isResumable = false): boolean {
    // Compare objects, because a lease key can have a new session with the same id.
    if (this.#sessions.get(session.id) !== session) return false;
    this.watches.endSession(session.id);
    this.#sessions.delete(session.id);
    this.#cancelGracePeriod(session);
    session.state = "ended";
    session.listener = undefined;
    this.observer?.onSessionEnd(session.id, this.clock.now(), isResumable);
    return true;
  }

  /** Evicts idle detached sessions until the account is within its quota. Returns the reason on failure. */
  #makeRoom(account: string): string | undefined {
    if (!this.#quotas.refusal(account)) return undefined;
    for (const session of this.#evictionOrder) {
      if (!(this.#quotas.isFull || session.account === account) || this.usedBy(session) > 0) continue;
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

export interface SessionsOptions {
  readonly store: Store;
  readonly timers: Timers;
  readonly clock: Clock;
  /** Authenticates clients. */
  readonly gate: Gate;
  /** Returns an id that was never used and cannot be guessed. */
  readonly newId: () => string;
  /** Returns a secret that cannot be guessed. */
  readonly newSecret: () => string;
  readonly limits: WatchesOptions["limits"] & {
    readonly graceMsMax: number;
    readonly detachedSessionsMax: number;
    readonly lossesPerSessionMax: number;
  };
  /** What proxied sessions need. Absent if there can be no other daemons. */
  readonly daemons?: Daemons | undefined;
  /** Writes the actions of administrators to the audit log. */
  readonly audit: (event: string, fields: LogFields) => void;
  /** Observes the sessions, for metrics and traces. */
  readonly observer?: Observer | undefined;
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
  /** The connection's transport. Defaults to "tcp". */
  readonly transport?: string;
  /** Whether the session is for queries or administration, and so is accepted during a drain. */
  readonly isQueryOnly?: boolean | undefined;
  /** For the session of a lease key: its id, which must be unused. */
  readonly lease?: { readonly sessionId: string } | undefined;
}

export interface ResumeOptions {
  /** The id of the hello. */
  readonly attempt: number;
  readonly access: Access;
  /** The new connection's transport. */
  readonly transport: string;
}

/** A proxied session, or one without a grace period, is detached only if a daemon has failed. */
function endingAfterGracePeriod({ graceMs, proxy }: Session): Ending {
  if (graceMs === 0 || proxy !== undefined) return SERVER_STOPPED;
  return { outcome: "died", why: `disconnected for ${graceMs / 1_000} s` };
}

/** Whether a session holds leases that survive this daemon. */
function hasSavedLeases(session: Session | undefined): boolean {
  return session?.transport === "lease" && session.graceMs > 0;
}

/** Stands in for the listener of a restored lease session until `Leases` has attached its own. */
const NO_LISTENER: SessionListener = { onEffect() {}, disconnect() {} };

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

/**
 * Removes the holders and waiters of names for which `access` lacks the `read` permission. Does not modify
 * `effect`.
 */
function redact(effect: Effect, access: Access): Effect {
  if (access.allows === OPEN_ACCESS.allows) return effect;
  const mayRead = (name: string) => access.allows("read", name);
  switch (effect.type) {
    case "refused":
      return redactRefusal(effect, mayRead);
    case "yield": {
      const { name, by } = effect;
      return mayRead(name) && mayRead(by.path ?? name) ? effect : { ...effect, by: anonymize(by) };
    }
    case "explained":
      return { ...effect, names: redactExplained(effect.names, mayRead) };
    case "described": {
      const { paths, ...described } = effect;
      const shown = paths?.filter(({ path = "" }) => mayRead(path)) ?? [];
      return shown.length === 0 ? described : { ...described, paths: shown };
    }
    // Other effects concern the session's own locks, or a name whose permission was already checked. The
    // store filters lists.
    default:
      return effect;
  }
}

/** Removes unreadable names and path locks, and all references to their holders and waiters. */
function redactExplained(
  explained: readonly ExplainedName[],
  mayRead: (name: string) => boolean,
): ExplainedName[] {
  const isShown = ({ path }: Party) => path === undefined || mayRead(path);
  const names = explained.filter(({ name }) => mayRead(name)).map((state) => ({
    ...state,
    held: state.held.filter(isShown),
    waiting: state.waiting.filter(isShown),
  })).filter(({ name, held, waiting }) => {
    // A subtree name would reveal its path.
    return held.length + waiting.length > 0 || mayRead(withoutSubtreeSuffix(name));
  });
  const keyOf = ({ session, request }: PartyRef) => `${session} ${request}`;
  const shown = new Set(names.flatMap(({ held, waiting }) => [...held, ...waiting].map(keyOf)));
  const refer = <P extends ExplainedHolder>(party: P): P =>
    party.blockedBy ? { ...party, blockedBy: party.blockedBy.filter((ref) => shown.has(keyOf(ref))) } : party;
  return names.map((state) => ({
    ...state,
    held: state.held.map(refer),
    waiting: state.waiting.map(refer),
  }));
}

function redactRefusal(refused: Refused, mayRead: (name: string) => boolean): Refused {
  const { blockedBy, blockedAt, cycle, ...rest } = refused;
  if (!blockedBy && !cycle) return refused;
  // Only path locks say which name they block, so the client must be able to read every contended name.
  const seesBlockers = (blockedAt?.every((name) => isSubtreeName(name) || mayRead(name)) ?? false) &&
    (blockedBy ?? []).every(({ path }) => path === undefined || mayRead(path));
  const steps = cycle?.filter(({ name, path = name }) => mayRead(name) && mayRead(path));
  if ((!blockedBy || seesBlockers) && steps?.length === cycle?.length) return refused;
  const why = cycle ? "deadlock detected" : "it is held or requested by others";
  return {
    ...rest,
    message: `Cannot grant the lock: ${why}. Details require the read permission.`,
    ...(blockedBy && seesBlockers ? { blockedBy } : {}),
    ...(steps ? { cycle: steps } : {}),
  };
}

/** Strips the blockers and the cycle from an error, to save space in the output buffer. */
function withoutBlockers(refused: Refused): Refused {
  const { blockedBy, cycle, blockedAt: _, ...rest } = refused;
  if (!blockedBy && !cycle) return refused;
  const why = cycle ? "deadlock detected" : "it is held or requested by others";
  const message = `Cannot grant the lock: ${why}. Details omitted: too many unread responses.`;
  return { ...rest, message };
}

/** Strips the identity from a holder or waiter. */
function anonymize({ mode, since }: Party): Party {
  return { session: "hidden", request: 0, mode, since };
}

/**
 * Observes requests and effects for metrics and tracing. It sees every API and every store, as well as errors
 * from the session layer. An observer must not re-enter the sessions. Times are monotonic milliseconds.
 */
export interface Observer {
  /** Called for each acquire, including retries, which repeat an active id. The result is an effect. */
  onAcquire(command: Acquire, now: number): void;
  /** Called for each convert. The result is an effect. */
  onConvert(command: Convert, now: number): void;
  /** Called for each effect, whether or not the session is connected. */
  onEffect(effect: Effect, now: number): void;
  /** Called when a session is restored from the journal, with its locks and waits. */
  onRestore(session: SessionId, requests: readonly RestoredRequest[]): void;
  /** Called when a session is removed. If `isResumable`, its locks and waits survive for another daemon. */
  onSessionEnd(session: SessionId, now: number, isResumable: boolean): void;
}

/** Combines several observers into one, which calls them in their order. */
export function observers(first: Observer, ...others: readonly Observer[]): Observer {
  if (others.length === 0) return first;
  const all = [first, ...others];
  return {
    onAcquire: (command, now) => all.forEach((each) => each.onAcquire(command, now)),
    onConvert: (command, now) => all.forEach((each) => each.onConvert(command, now)),
    onEffect: (effect, now) => all.forEach((each) => each.onEffect(effect, now)),
    onRestore: (session, requests) => all.forEach((each) => each.onRestore(session, requests)),
    onSessionEnd: (session, now, isResumable) =>
      all.forEach((each) => each.onSessionEnd(session, now, isResumable)),
  };
}
