/**
 * The sessions of one daemon: opens, resumes and ends them, and passes the effects of the store to them.
 *
 * | from | to | when |
 * |---|---|---|
 * | – | OPEN | a client sent a hello [open] |
 * | OPEN | DETACHED | its connection ended, and it has a grace [leave] |
 * | DETACHED | OPEN | its client resumed it, within the grace [resume] |
 * | OPEN | OPEN | its client resumed it from another connection: the old one is told, and closed [resume] |
 * | OPEN, DETACHED | ENDED | its client sent a bye, it was kicked, or the daemon stops [end] |
 * | OPEN | ENDED | its connection ended, and it has no grace [leave] |
 * | DETACHED | ENDED | its grace is over [end] |
 * | – | OPEN | its client resumed it, and another daemon had it [admit] |
 * | OPEN, DETACHED | ENDED | another daemon has it, or the store cannot keep it here [deliver] |
 * | OPEN, DETACHED | ENDED | it is left for other daemons, since this one stops [drain, hangUp] |
 *
 * - OPEN: the store has it; its listener is told every effect; it has no deadline.
 * - DETACHED: the store has it, and its locks and waits go on. Effects have no listener: their results are in
 *   the store, and losses are remembered. Its deadline is the end of its grace.
 * - ENDED: the store has removed it, with its locks and waits; its listener is told nothing more; it cannot
 *   be resumed here.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type {
  ClientProfile,
  ExplainedHolder,
  ExplainedName,
  HeldLock,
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
import { Shares } from "../runtime/shares.ts";
import { type Granted, OWN_REQUEST } from "../lock/commands.ts";
import { isBelow, withoutBelow } from "../lock/paths.ts";
import type { ContinuedRequest } from "../lock/request.ts";
import {
  type Acquire,
  type Adopted,
  type Convert,
  type Effect,
  type Happening,
  overtaken,
  type Refused,
  type SessionGone,
  type SessionId,
  type Store,
  type StoreEffect,
} from "../store/store.ts";
import { type Access, type Gate, OPEN_ACCESS } from "./access.ts";
import { isDigestOf, KeptLocks, refusalOfWork, Secret, Session, type SessionListener } from "./session.ts";
import { Watches, type WatchesOptions } from "./watches.ts";

/** Longest interval between two checks for expired accesses, in milliseconds. */
const WITHDRAWAL_LOOK_MS = 60_000;

/**
 * While this share of `outputBytesMax` is unsent, refusals do not say who is in the way: what others write
 * about themselves must not cut a client that does not read for a moment.
 */
const BRIEF_SHARE = 1 / 2;
/** A connection is congested while more than this share of `outputBytesMax` is unsent. */
const CONGESTED_SHARE = 1 / 16;

/** A drain looks at this many sessions per millisecond at most, on average. */
const LOOKED_AT_PER_MS = 100;
/**
 * How long a drain waits for the answers of a session without locks, in milliseconds: longer than etcd may
 * take. Those for a client that does not read are never made.
 */
const OWED_MS = 7_000;

export class Sessions {
  readonly store: Store;
  readonly clock: Clock;
  /** Authenticates clients. */
  readonly gate: Gate;
  readonly audit: SessionsOptions["audit"];
  /** Observes the sessions, for metrics and traces. */
  readonly observer: Observer | undefined;
  /** Counts of events since the start. */
  readonly counts = { opened: 0, resumed: 0, refused: 0, watchesRefused: 0, httpRefused: 0 };
  readonly watches: Watches;
  /** Locks that their holders have released, and that stay taken for a while. */
  readonly kept: KeptLocks;
  readonly #options: SessionsOptions;
  readonly #sessions = new Map<SessionId, Session>();
  readonly #detached: Deadlines<Session>;
  /** The number of detached sessions of each account. */
  readonly #shares: Shares;
  /** The detached sessions, the oldest first. */
  readonly #left = new Set<Session>();
  /** Sessions that were ended for a reason, the oldest first: their clients may not have been told. */
  readonly #dismissed = new Map<SessionId, Session>();
  /**
   * Compared with a secret for an unknown session, so that the check takes the same time as for a known one.
   */
  readonly #decoy: Secret;
  #drainEndsMs: number | undefined;
  /** Whether no other daemon will follow, as far as is known. */
  #isFinal = false;
  /** Sessions that came from another daemon during a drain: that one may be back, and continue them. */
  readonly #guests = new WeakSet<Session>();
  /** Sessions that were opened during a drain, to ask: it only waits for their answers. */
  readonly #visitors = new WeakSet<Session>();
  /** Whether the daemon stops, and has left its sessions to the next one. */
  #hasHungUp = false;
  /** The time of the current command: all its effects happen at that time. */
  #commandMs: number | undefined;
  /** Ends the sessions whose access has expired. */
  readonly #withdrawal: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.endWithdrawn() };
  /** When a drain looks for idle sessions again, and the task that causes a turn then. */
  #nextLookMs = -Infinity;
  readonly #nextLook: Task = { dueMs: Infinity, heapIndex: -1, run: () => {} };

  constructor(options: SessionsOptions) {
    this.#options = options;
    this.audit = options.audit;
    this.#shares = new Shares("detachedSessionsMax", options.limits.detachedSessionsMax);
    this.gate = options.gate;
    this.observer = options.observer;
    this.store = options.store;
    this.store.isCongested = (id) =>
      (this.#sessions.get(id)?.listener?.unsentBytes ?? 0) > CONGESTED_SHARE * options.limits.outputBytesMax;
    this.#detached = new Deadlines(options.timers, (session) => this.end(session));
    this.kept = new KeptLocks(options.store, options.timers, options.limits);
    this.watches = new Watches({
      limits: options.limits,
      timers: options.timers,
      tell: (effect) => {
        if (effect.type === "refused" && effect.code === "LIMIT") this.counts.watchesRefused++;
        this.#sessions.get(effect.session)?.listener?.hear(effect);
      },
      unsentBytes: (session) => this.#unsentBytes(session),
      accessOf: (session) => this.#sessions.get(session)?.access,
      store: options.store,
      tellOfWaiters: (session) => options.store.tellOfWaiters(session),
      listen: (isWanted) =>
        options.store.watch(isWanted ? this.#onHappening : undefined, () => {
          this.watches.missed(this.clock.now());
        }),
    });
    this.clock = options.clock;
    this.#awaitWithdrawal();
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

  /** Whether the daemon leaves service. */
  get draining(): boolean {
    return this.#drainEndsMs !== undefined;
  }

  /** Whether the daemon leaves service, so that a session which is not here may go on at another one. */
  get isLeaving(): boolean {
    return this.#hasHungUp || (this.draining && this.store.isShared === true);
  }

  /** Begins a command, and returns its time. */
  beginCommand(): number {
    return this.#commandMs = this.clock.now();
  }

  /** Ends a command, or a turn of timers: releases the locks for work that was not due. */
  endCommand(): void {
    this.kept.letGo(this.#commandMs ?? this.clock.now());
    this.#commandMs = undefined;
  }

  /** Returns all sessions, in no order. */
  all(): Iterable<Session> {
    return this.#sessions.values();
  }

  find(id: string): Session | undefined {
    return this.#sessions.get(id as SessionId);
  }

  /** Returns the grace for a session that requests `wishedMs`. */
  graceFor(wishedMs: number | undefined): number {
    return Math.min(wishedMs ?? 0, this.#options.limits.graceMsMax);
  }

  get #keepMsMax(): number {
    return this.#options.keepMsMax ?? this.#options.limits.graceMsMax;
  }

  /**
   * Returns why an account cannot open a session with that grace now, or undefined. To make room for a grace
   * it ends detached sessions without locks and waits.
   */
  refusal(graceMs = 0, account = OPEN_ACCESS.account, isVisit = false): Fault | undefined {
    if (this.draining && !(isVisit && graceMs === 0 && !this.#hasHungUp)) {
      return { code: "DRAINING", message: "Cannot open a session: the daemon leaves service" };
    }
    // Checked only here: a promised grace is kept, so there can be more detached sessions, up to the number
    // of connections.
    const refusal = graceMs > 0 ? this.#makeRoom(account) : undefined;
    if (!refusal) return undefined;
    this.counts.refused++;
    return { code: "LIMIT", message: `Cannot open a session with a grace: of detached sessions ${refusal}` };
  }

  /** Returns why no lock with that minimum hold is granted now, or undefined. */
  refusalToKeep(atLeastMs: number, { account }: Access): Fault<"LIMIT"> | undefined {
    if (atLeastMs > this.#keepMsMax) {
      const message =
        `Cannot keep a name for ${atLeastMs} ms: ${this.#keepMsMax} are the most, which is graceMsMax`;
      return { code: "LIMIT", message };
    }
    const refusal = this.kept.refusal(account);
    return refusal ? { code: "LIMIT", message: `Cannot keep a name: of kept locks ${refusal}` } : undefined;
  }

  /** Opens a session for a listener; returns undefined when there is a {@link refusal}. */
  open(
    listener: SessionListener,
    client: ClientProfile | undefined,
    { access, graceMs: wishedMs = 0, transport = "tcp", id: wishedId, isVisit, neverRenews }: OpenOptions,
  ): Session | undefined {
    const graceMs = neverRenews ? Math.min(wishedMs, this.#keepMsMax) : this.graceFor(wishedMs);
    // One of HTTP is never detached: its grace is for a restart, and its locks have a share of their own.
    if (this.refusal(transport === "http" ? 0 : graceMs, access.account, isVisit)) return undefined;
    const { newId, newSecret } = this.#options;
    const id = wishedId as SessionId | undefined;
    // A session that has ended may have locks that are kept.
    const isFree = id !== undefined && !this.#sessions.has(id) && this.store.locksOf(id) === 0;
    const session = new Session({
      id: isFree ? id : newId() as SessionId,
      client,
      access,
      listener,
      transport,
      graceMs,
      secret: graceMs > 0 ? new Secret(newSecret()) : undefined,
      sinceMs: this.clock.now(),
      lastAttempt: 0,
    }, this);
    if (this.draining) this.#visitors.add(session);
    this.counts.opened++;
    this.#sessions.set(session.id, session);
    const terms = {
      graceMs,
      digest: session.secret?.digest,
      subject: access.subject,
      account: access.account,
      countsTtl: transport === "http",
    };
    this.store.openSession(session.id, client, this.clock.now(), terms);
    return session;
  }

  /**
   * Makes `listener` the listener of a session, and disconnects the previous one. Returns undefined when
   * there is no such session, the secret is wrong, or the subject is another one. Refuses a resume after a
   * later one, and that of a session that was {@link dismiss}ed.
   */
  resume(
    listener: SessionListener,
    resume: Resume,
    { attempt, access, transport }: ResumeOptions,
  ): Session | undefined | Fault {
    const session = this.#proven(resume, access);
    // It may be taken over from another daemon next, which no limit refuses.
    if (!session) return void this.#makeRoom(access.account);
    const { endedWhy: why } = session;
    if (why !== undefined) return { code: "SESSION_GONE", message: `Cannot resume the session: ${why}` };
    const refusal = overtaken(attempt, session.lastAttempt);
    if (refusal) return refusal;
    session.lastAttempt = attempt;
    const before = session.listener;
    this.counts.resumed++;
    this.#disarm(session);
    session.stage = "open";
    session.access = access;
    session.listener = listener;
    session.transport = transport;
    this.#checkSoon(access);
    this.watches.heardAgain(session.id, this.clock.now());
    before?.hangUp("the session was resumed by another connection");
    return session;
  }

  /**
   * Makes sure that a session is still here before it is {@link resume}d, since its client may have been at
   * other daemons. Calls `done` once, with a reason when the store cannot tell.
   */
  confirm(resume: Resume, options: ResumeOptions, done: (fault?: Fault) => void): void {
    const session = this.resumable(resume, options);
    if (!session || !this.store.resumed) return done();
    this.store.resumed(session.id, options.attempt, done);
  }

  /** Returns the session that {@link resume} would return now, and changes nothing. */
  resumable(resume: Resume, { attempt, access }: ResumeOptions): Session | undefined {
    const session = this.#proven(resume, access);
    return session && session.endedWhy === undefined && attempt > session.lastAttempt ? session : undefined;
  }

  /** Returns the session if the caller has its secret and is its subject. */
  #proven({ session: id, secret }: Resume, access: Access): Session | undefined {
    const session = this.#sessions.get(id as SessionId) ?? this.#dismissed.get(id as SessionId);
    const isProven = (session?.secret ?? this.#decoy).is(secret);
    // A leaked secret is useless without an access key of the same subject.
    return isProven && session?.secret && session.access.subject === access.subject ? session : undefined;
  }

  /** Adds a session that was taken over from another daemon, with the locks that it lost on the way. */
  admit(session: Session, { lost, kept }: Pick<Adopted, "lost" | "kept">): void {
    this.counts.resumed++;
    this.#sessions.set(session.id, session);
    if (this.#isFinal && session.transport !== "http") this.#guests.add(session);
    this.#checkSoon(session.access);
    this.kept.forgetSession(session.id);
    for (const loss of lost) this.#remember(session, loss);
    // One that was granted while no daemon served the session is judged when its client hears of the grant.
    for (const held of this.store.holdingsOf(session.id).locks) this.#agree(session, held.lock, held, false);
    for (const [lock, untilMs] of kept ?? []) {
      session.terms.delete(lock);
      this.kept.keep(session, lock, untilMs);
    }
    this.observer?.continued(session.id, this.store.continuedOf(session.id));
    this.watches.heardAgain(session.id, this.clock.now());
  }

  /** The time that holders have left during a drain, in milliseconds; undefined in normal service. */
  get drainsInMs(): number | undefined {
    if (this.#drainEndsMs === undefined) return undefined;
    return Math.max(0, Math.round(this.#drainEndsMs - this.clock.now()));
  }

  /** Passes an effect of the store to its session. */
  readonly deliver = (effect: StoreEffect): void => {
    if (effect.type === "session-gone") return this.#lose(effect);
    const session = this.#sessions.get(effect.session);
    const wouldWait = "request" in effect && session?.triedConverts?.delete(effect.request);
    if (wouldWait && effect.type === "refused" && effect.code === "BUSY") {
      const message = "Cannot wait for the conversion: the daemon leaves service";
      effect = {
        type: "refused",
        session: effect.session,
        request: effect.request,
        code: "DRAINING",
        message,
      };
    }
    this.observer?.told(effect, this.#commandMs ?? this.clock.now());
    if (effect.type === "broken") this.audit("lock.broken", breakRecord(effect));
    // A session that ended before a late effect needs no answer.
    if (!session) return effect.type === "lost" ? this.kept.lost(effect.session, effect.lock) : undefined;
    if ("request" in effect) {
      if (effect.request === OWN_REQUEST) return;
    } else if (this.kept.has(session.id, effect.lock)) {
      if (effect.type === "lost") this.kept.lost(session.id, effect.lock);
      return;
    }
    // Also remembers what is told now: the connection may be dead without our knowledge.
    if (effect.type === "lost") {
      session.terms.delete(effect.lock);
      if (session.graceMs > 0) this.#remember(session, effect);
    }
    const judged = effect.type === "granted" ? this.#judge(session, effect) : effect;
    const { releasing } = session;
    if (!releasing) return this.#tell(session, judged);
    for (const each of releasing.pass(judged)) this.#tell(session, each);
    if (!releasing.isAnswered) return;
    session.releasing = undefined;
    releasing.end();
  };

  #tell(session: Session, effect: Effect): void {
    if ("request" in effect) session.owed.delete(effect.request);
    const access = "request" in effect ? session.accessOf(effect.request) : session.access;
    const told = redact(mapParties(effect, this.#withGrace), access);
    if (told.type === "yield") return this.watches.yieldTo(told, this.clock.now());
    const isBrief = told.type === "refused" &&
      this.#unsentBytes(session.id) > BRIEF_SHARE * this.#options.limits.outputBytesMax;
    session.listener?.hear(isBrief ? brief(told) : told);
  }

  /** See {@link Session.leave}. */
  leave(session: Session, listener: SessionListener): void {
    if (session.listener !== listener) return;
    if (session.graceMs === 0) return void this.end(session);
    assert(session.stage === "open", "only an open session is detached");
    session.stage = "detached";
    session.listener = undefined;
    session.dueMs = this.clock.now() + session.graceMs;
    this.#detached.add(session);
    this.#shares.addPromised(session.account);
    this.#left.add(session);
  }

  /** See {@link Session.end}. */
  end(session: Session): Promise<Fault | undefined> | void {
    if (!this.#forget(session)) return;
    return this.kept.endSession(session, this.clock.now());
  }

  /** Ends a session like {@link end}, and tells its client why: now, or when it comes back. */
  dismiss(session: Session, why: string): Promise<Fault | undefined> | void {
    const { listener, graceMs, id } = session;
    const ended = session.end();
    session.endedWhy = why;
    if (graceMs > 0) this.#dismissed.set(id, session);
    const [oldest] = this.#dismissed.keys();
    if (oldest && this.#dismissed.size > this.#options.limits.detachedSessionsMax) {
      this.#dismissed.delete(oldest);
    }
    listener?.hangUp(why);
    // Its client went on at another daemon meanwhile, and may come back.
    if (ended) void ended.then((fault) => fault?.code === "SESSION_GONE" && this.#dismissed.delete(id));
    return ended;
  }

  /**
   * Ends the sessions whose access is over, with their locks, and tells their clients why. Those that can
   * come back with another access key of their subject are only disconnected.
   */
  endWithdrawn(): void {
    const now = this.clock.now();
    this.#awaitWithdrawal();
    for (const session of [...this.#sessions.values()]) {
      const { listener, id, client, graceMs, transport, access } = session;
      const { subject, ended } = access;
      if (transport === "http" && (ended === undefined || access.isReplaced)) {
        const { locks, waiting } = this.store.holdingsOf(id);
        // Each later request about an HTTP lock shows an access key; one that waits has shown its own.
        const over = waiting.filter((request) => session.accessOf(request).ended !== undefined);
        if (ended === undefined || locks.length > 0 || over.length < waiting.length) {
          for (const target of over) this.store.cancel(id, OWN_REQUEST, target, now);
          continue;
        }
      } else if (ended === undefined) continue;
      else if (graceMs > 0 && access.isReplaced) {
        if (!listener) continue;
        session.leave(listener);
        listener.hangUp();
        continue;
      }
      this.audit("session.withdrawn", { session: id, subject, client, reason: ended });
      void this.dismiss(session, ended);
    }
  }

  /**
   * Stops accepting sessions, and ends every wait. Sessions keep their locks for at most `closesInMs`, or
   * until the next daemon continues them; `isFinal`: none will follow. It may be called again to say so.
   */
  drain(closesInMs: number, isFinal = true): void {
    const now = this.clock.now();
    const untold = [...this.all()].filter((session) => !this.draining || this.staysToTheEnd(session));
    this.#drainEndsMs = now + closesInMs;
    this.#isFinal = isFinal;
    // Before the refusals: a client that knows of the drain repeats their requests at another daemon.
    for (const session of untold) {
      if (!this.staysToTheEnd(session)) session.listener?.drain?.(closesInMs);
    }
    this.store.drain(now, (id) => {
      const session = this.#sessions.get(id);
      return session !== undefined && this.mayWait(session);
    });
  }

  /**
   * Whether a session continues at the next daemon, or at another one: so its client is not told of the end,
   * and may lock and wait until then. If it were told, it would open a second session for new requests, and
   * deadlocks between the two are not found.
   */
  staysToTheEnd(session: Session): boolean {
    const { isShared, savesSessions } = this.store;
    const hasNext = !this.#isFinal || this.#guests.has(session);
    return session.graceMs > 0 && (isShared === true || (savesSessions === true && hasNext));
  }

  /** Whether a session may lock and wait now. A wait over HTTP would end with its daemon, unlike a lock. */
  mayWait(session: Session): boolean {
    return !this.draining || (this.staysToTheEnd(session) && session.transport !== "http");
  }

  /**
   * Disconnects the sessions without locks, and returns whether the drain has none left to wait for. Call it
   * after each turn: with thousands of sessions, most calls only set a timer.
   */
  isDrained(): boolean {
    const now = this.clock.now();
    if (now < this.#nextLookMs) {
      this.#options.timers.set(this.#nextLook, this.#nextLookMs);
      return false;
    }
    this.#nextLookMs = now + Math.floor(this.size / LOOKED_AT_PER_MS);
    return this.hangUp("idle") === 0;
  }

  /**
   * Disconnects the sessions without locks, all with a connection, or all. Returns the number of remaining
   * ones that cannot continue at another daemon. HTTP locks with a grace have no connection: requests about
   * them are answered until the port is closed, but a wait ends with its request, so it ends here.
   */
  hangUp(whom: "idle" | "connected" | "all"): number {
    const isUnconnected = (session?: Session) => session?.transport === "http" && session.graceMs > 0;
    // Before other sessions end: their locks would be granted to requests that are refused.
    const stays = (id: SessionId) => !this.store.isShared && !isUnconnected(this.#sessions.get(id));
    if (whom !== "idle") this.store.drain(this.clock.now(), stays);
    this.#hasHungUp ||= whom !== "idle";
    let remaining = 0;
    const visitors: Session[] = [];
    for (const session of [...this.#sessions.values()]) {
      if (whom === "idle" && this.#visitors.has(session)) {
        visitors.push(session);
        continue;
      }
      const isToStay = this.staysToTheEnd(session);
      const isNext = whom === "idle"
        ? this.#isDone(session, { isIdle: this.usedBy(session) === 0 && !isToStay })
        : whom === "all" || !isUnconnected(session);
      if (isNext) this.#part(session);
      // A guest's own daemon may not come back.
      else if (!isToStay || (this.#guests.has(session) && this.usedBy(session) > 0)) remaining++;
    }
    // The break or kick of a visitor may have ended the last lock.
    const awaited = visitors.filter((visitor) => !this.#isDone(visitor, { isIdle: remaining === 0 }));
    return remaining || awaited.length;
  }

  /** Whether a drain need not wait for a session any more. `isIdle`: it waits for answers at most. */
  #isDone(session: Session, { isIdle }: { readonly isIdle: boolean }): boolean {
    const now = this.clock.now();
    const untilMs = session.owedUntilMs = isIdle ? Math.min(session.owedUntilMs, now + OWED_MS) : Infinity;
    if (!isIdle) return false;
    if (session.owed.size === 0 || now >= untilMs) return true;
    const look = this.#nextLook;
    if (look.heapIndex === -1 || untilMs < look.dueMs) this.#options.timers.set(look, untilMs);
    return false;
  }

  /** Throws an AssertionError when an invariant of the header is broken. */
  checkInvariants(): void {
    let detached = 0;
    for (const session of this.all()) {
      const { id, stage, listener, heapIndex, dueMs, graceMs, secret } = session;
      assert(this.find(id) === session, "a session is filed under its id");
      assert(stage !== "ended", "what has ended is forgotten");
      assert((stage === "open") === (listener !== undefined), "somebody speaks for it while it is open");
      assert((stage === "detached") === (heapIndex !== -1), "it has a deadline while it is detached");
      assert(stage === "open" || (graceMs > 0 && Number.isFinite(dueMs)), "who is detached has a grace");
      assert((graceMs > 0) === (secret !== undefined), "who has a grace has a secret");
      if (stage === "detached") detached++;
    }
    assert(detached === this.detachedCount, "detached sessions are counted");
  }

  /** Sends a client away whose access ended while the store was asked for its session. */
  #checkSoon({ ended }: Access): void {
    if (ended !== undefined) this.#options.timers.set(this.#withdrawal, this.clock.now());
  }

  /** An access expires by the wall clock, which may be set: so it is checked at least once a minute. */
  #awaitWithdrawal(): void {
    const restMs = this.gate.nextEndWallMs - this.clock.wallMs();
    const dueMs = restMs === Infinity ? Infinity : this.clock.now() + Math.min(restMs, WITHDRAWAL_LOOK_MS);
    this.#options.timers.set(this.#withdrawal, dueMs);
  }

  readonly #onHappening = (happening: Happening): void => {
    this.watches.happened(happening, this.clock.now());
  };

  /**
   * Disconnects a session. Its client may resume it at another daemon, or rely on its locks for the grace; if
   * neither is possible, the session ends.
   */
  #part(session: Session): void {
    const { listener, id, owed } = session;
    // Its client still holds a kept lock whose release is not answered.
    const used = owed.size > 0 ? this.store.locksOf(id) : this.usedBy(session);
    if (used > 0 && this.store.leaveSession?.(id)) this.#forget(session, true);
    else session.end();
    listener?.hangUp();
  }

  /** Returns the number of locks and waits that its client has. */
  usedBy({ id }: Session): number {
    return this.store.locksOf(id) - this.kept.countOf(id);
  }

  /** Records the terms of a held lock. */
  #agree(
    session: Session,
    lock: number,
    { keptUntil, asked }: Pick<HeldLock, "keptUntil" | "asked">,
    isJudged = true,
  ): void {
    if (keptUntil === undefined && asked === undefined) return;
    const keptUntilMs = keptUntil === undefined ? -Infinity : keptUntil - epochMsOf(this.clock);
    session.terms.set(lock, { keptUntilMs, asked, isJudged });
  }

  /** Returns the grant, or a refusal if the lock is for work that is not due now: then it is released. */
  #judge(session: Session, grant: Granted): Granted | Refused {
    const { request, every, asked = 0, fenced: [{ name, value }] } = grant;
    // A repeated grant was checked before.
    const refusal = every === undefined || session.terms.get(request)?.isJudged
      ? undefined
      : refusalOfWork(name, value, { everyMs: every, wallMs: this.clock.wallMs(), asked });
    if (!refusal) {
      this.#agree(session, request, grant);
      return grant;
    }
    session.terms.delete(request);
    // Released at the end of the command, since the store must not be called back now.
    this.kept.keep(session, request, this.#commandMs ?? this.clock.now());
    return { type: "refused", session: session.id, request, ...refusal };
  }

  /** Adds to a party until when its client can come back, if it is detached: the store does not know. */
  readonly #withGrace = (party: Party): Party => {
    const { stage, dueMs = 0 } = this.#sessions.get(party.session as SessionId) ?? {};
    if (stage !== "detached") return party;
    return { ...party, detachedUntil: Math.round(epochMsOf(this.clock) + dueMs) };
  };

  /** Remembers a loss for a client that may not have been told. */
  #remember({ lost }: Session, { lock, name, token, reason, why }: LostLock): void {
    lost.push({ lock, name, token, reason, why });
    if (lost.length > this.#options.limits.lossesPerSessionMax) lost.shift();
  }

  /** Removes a session that has ended, or lives on elsewhere; returns false when it was gone before. */
  #forget(session: Session, livesOn = false): boolean {
    // One that went to another daemon and came back has the same id.
    if (this.#sessions.get(session.id) !== session) return false;
    this.watches.endSession(session.id);
    this.#sessions.delete(session.id);
    this.#disarm(session);
    session.stage = "ended";
    session.listener = undefined;
    session.releasing?.end();
    session.releasing = undefined;
    this.observer?.ended(session.id, this.clock.now(), livesOn);
    return true;
  }

  /** Handles a session that the store can no longer keep here. */
  #lose({ session: id, message, isResumable }: SessionGone): void {
    const session = this.#sessions.get(id);
    const listener = session?.listener;
    if (session && this.#forget(session, isResumable)) listener?.hangUp(isResumable ? undefined : message);
  }

  /** Ends idle detached sessions until an account has room for another one. Returns why it has none. */
  #makeRoom(account: string): string | undefined {
    if (!this.#shares.refusal(account)) return undefined;
    for (const session of this.#left) {
      if (!(this.#shares.isFull || session.account === account) || this.usedBy(session) > 0) continue;
      this.end(session);
      if (!this.#shares.refusal(account)) return undefined;
    }
    return this.#shares.refusal(account);
  }

  #unsentBytes(id: SessionId): number {
    const listener = this.#sessions.get(id)?.listener;
    return listener ? listener.unsentBytes ?? 0 : Infinity;
  }

  #disarm(session: Session): void {
    if (session.dueMs !== Infinity) this.#shares.add(session.account, -1);
    this.#left.delete(session);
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
  /**
   * `graceMsMax` as it was configured, before NFS lowered it for clients that give their locks up sooner. It
   * limits least holds, and the grace of clients that never renew.
   */
  readonly keepMsMax?: number;
  /** Writes the actions of administrators to the audit log. */
  readonly audit: (event: string, fields: LogFields) => void;
  /** Observes the sessions, for metrics and traces. */
  readonly observer?: Observer | undefined;
}

export interface OpenOptions {
  /**
   * The rights of its client, from the `gate` of the sessions. There is no default, so that no interface can
   * forget the authentication.
   */
  readonly access: Access;
  /** The requested grace, in milliseconds. */
  readonly graceMs?: number | undefined;
  /** Whether its client relies on its locks without ever asking, as Terraform: see `keepMsMax`. */
  readonly neverRenews?: boolean | undefined;
  /** The kind of its connection, for people. */
  readonly transport?: string;
  /** Whether its client has come to ask, and is accepted during a drain. */
  readonly isVisit?: boolean | undefined;
  /** Its id, if that is not in use; absent: a new one. */
  readonly id?: string | undefined;
}

export interface ResumeOptions {
  /** The id of the hello. */
  readonly attempt: number;
  readonly access: Access;
  /** The kind of the new connection, for people. */
  readonly transport: string;
}

/** Makes the audit record of a break: who broke it, and whose locks were broken. */
function breakRecord(
  { session, request, parties }: Extract<Effect, { readonly type: "broken" }>,
): LogFields {
  const holders = parties.map(({ session, request, mode, token, client }) => {
    return { session, lock: request, mode, token, client };
  });
  return { session, request, holders };
}

/** Changes all holders and waiters in an answer about names; returns other effects as they are. */
function mapParties(effect: Effect, change: (party: Party) => Party): Effect {
  switch (effect.type) {
    case "described": {
      const { state, paths } = effect;
      return { ...effect, state: changed(state, change), ...(paths ? { paths: paths.map(change) } : {}) };
    }
    case "explained":
      return { ...effect, names: effect.names.map((state) => changed(state, change)) };
    case "listed":
      return { ...effect, names: effect.names.map((state) => changed(state, change)) };
    default:
      return effect;
  }
}

function changed<S extends NameState>(state: S, change: (party: Party) => Party): S {
  return { ...state, held: state.held.map(change), waiting: state.waiting.map(change) };
}

/**
 * Hides from an effect what `access` may not read: the parties that block it at names without the right
 * `read`. Returns the same object when nothing is hidden.
 */
export function redact(effect: Effect, access: Access): Effect {
  if (access.allows === OPEN_ACCESS.allows) return effect;
  const mayRead = (name: string) => access.allows("read", name);
  switch (effect.type) {
    case "refused":
      return redactRefusal(effect, mayRead);
    case "yield": {
      const { name, by } = effect;
      return mayRead(name) && mayRead(by.path ?? name) ? effect : { ...effect, by: nobody(by) };
    }
    case "explained":
      return { ...effect, names: redactExplained(effect.names, mayRead) };
    case "described": {
      const { paths, ...described } = effect;
      const shown = paths?.filter(({ path = "" }) => mayRead(path)) ?? [];
      return shown.length === 0 ? described : { ...described, paths: shown };
    }
    // All other effects concern the session's own locks, or one name that it was allowed to read. Lists have
    // readable names only.
    default:
      return effect;
  }
}

/** Leaves out names and path locks that may not be read, and who holds or waits for them. */
function redactExplained(
  explained: readonly ExplainedName[],
  mayRead: (name: string) => boolean,
): ExplainedName[] {
  const isShown = ({ path }: Party) => path === undefined || mayRead(path);
  const names = explained.filter(({ name }) => mayRead(name)).map(({ outsideHolder, ...state }) => ({
    ...state,
    ...(outsideHolder && isShown(outsideHolder) ? { outsideHolder } : {}),
    held: state.held.filter(isShown),
    waiting: state.waiting.filter(isShown),
  })).filter(({ name, held, waiting, outsideHolder }) => {
    // The name for all below a path would tell the path.
    return held.length + waiting.length > 0 || outsideHolder || mayRead(withoutBelow(name));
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
  // A party does not say at which of several names it holds or waits, unless it is a path lock.
  const seesBlockers = (blockedAt?.every((name) => isBelow(name) || mayRead(name)) ?? false) &&
    (blockedBy ?? []).every(({ path }) => path === undefined || mayRead(path));
  const steps = cycle?.filter(({ name, path = name }) => mayRead(name) && mayRead(path));
  if ((!blockedBy || seesBlockers) && steps?.length === cycle?.length) return refused;
  const why = cycle
    ? "it would wait for itself, in a circle through names that you may not read"
    : "others hold or wait for it, and you may not read who";
  return {
    ...rest,
    message: `Cannot grant the lock: ${why}`,
    ...(blockedBy && seesBlockers ? { blockedBy } : {}),
    ...(steps ? { cycle: steps } : {}),
  };
}

/** Returns a refusal without the parties that block it. */
function brief(refused: Refused): Refused {
  const { blockedBy, cycle, blockedAt: _, ...rest } = refused;
  if (!blockedBy && !cycle) return refused;
  const why = cycle ? "it would wait for itself" : "others hold or wait for it";
  return { ...rest, message: `Cannot grant the lock: ${why}; many earlier answers were not read yet` };
}

/** Returns a party that shows only that it exists, not who it is. */
function nobody({ mode, since }: Party): Party {
  return { session: "hidden", request: 0, mode, since };
}

/**
 * Observes the requests of sessions and the effects that they are told, for metrics and traces. All
 * interfaces and both stores pass here, and so do refusals by the session itself. It decides nothing and must
 * not call back. Times are monotonic milliseconds.
 */
export interface Observer {
  /**
   * Called when a session requests a lock. The same id again, while it lives, is a retry. An effect has the
   * result.
   */
  asked(wanted: Acquire, now: number): void;
  /** Called when a session requests a conversion. An effect has the result. */
  converts(command: Convert, now: number): void;
  /** Called when a session is told an effect, with or without a listener. */
  told(effect: Effect, now: number): void;
  /** Called when a session is continued here, with its locks and waits. */
  continued(session: SessionId, requests: readonly ContinuedRequest[]): void;
  /** Called when a session has ended, with all its locks and waits; or `livesOn` elsewhere, with them. */
  ended(session: SessionId, now: number, livesOn: boolean): void;
}

/** Combines several observers into one, which calls them in their order. */
export function observers(first: Observer, ...others: readonly Observer[]): Observer {
  if (others.length === 0) return first;
  const all = [first, ...others];
  return {
    asked: (wanted, now) => all.forEach((each) => each.asked(wanted, now)),
    converts: (command, now) => all.forEach((each) => each.converts(command, now)),
    told: (effect, now) => all.forEach((each) => each.told(effect, now)),
    continued: (session, requests) => all.forEach((each) => each.continued(session, requests)),
    ended: (session, now, livesOn) => all.forEach((each) => each.ended(session, now, livesOn)),
  };
}

export interface HandoverOptions extends ResumeOptions {
  readonly listener: SessionListener;
  /** Returns false when the connection has ended meanwhile. */
  readonly isWanted: () => boolean;
  /** Whether the client has proven in another way than by the secret that the session is its own. */
  readonly isProven?: boolean;
}

/**
 * Takes a session that is unknown here over from another daemon. Calls `done` once, maybe later: with
 * undefined when there is no such session, the secret is wrong, or the subject is another one. Returns false
 * when the store's sessions do not outlive their daemons, or others can take it over since this one leaves
 * service; then `done` is not called.
 */
export function adoptSession(
  sessions: Sessions,
  { session, secret: text }: Resume,
  { attempt, access, listener, transport, isWanted, isProven: isKnown = false }: HandoverOptions,
  done: (session: Session | undefined | Fault) => void,
): boolean {
  const { store } = sessions;
  const id = session as SessionId;
  if ((sessions.isLeaving && store.isShared) || !store.adoptSession || sessions.find(id)) return false;
  const isProven = (digest: string, subject: string) =>
    (isKnown || isDigestOf(digest, text)) && subject === access.subject;
  store.adoptSession(id, { attempt, isProven, isWanted, account: access.account }, (adopted) => {
    if (!adopted || "code" in adopted) return done(adopted);
    const { client, graceMs, sinceWallMs } = adopted;
    const sinceMs = sinceWallMs - epochMsOf(sessions.clock);
    const secret = new Secret(text);
    // Its client has the secret already.
    secret.tell();
    const moved = new Session(
      { id, client, access, listener, transport, graceMs, secret, sinceMs, lastAttempt: attempt },
      sessions,
    );
    sessions.admit(moved, adopted);
    done(moved);
  });
  return true;
}
