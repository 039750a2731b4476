/**
 * A daemon's lock table, which tracks holders and waiters and decides who is granted next. It is synchronous
 * and does no I/O: it takes commands and the current time, and emits effects. {@link Admitter} decides
 * whether external programs allow a grant.
 *
 * A request is granted, queued or refused on arrival [#decide]. When a lock or wait ends, its names are
 * re-evaluated [#reevaluate], conversions first and then the queue in order. All state transitions happen in
 * this file. See `request.ts` for the states, and `table_check.ts` for the invariants.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { CYCLE_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { CancelledState, ClientProfile, LossReason, WaitCycle } from "../../client/protocol/messages.ts";
import { covers, type Mode, MODE_BIT } from "../../client/protocol/modes.ts";
import { isSameClient } from "../../client/protocol/text.ts";
import { assert } from "../runtime/assert.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import { Deadlines, type Timers } from "../runtime/deadlines.ts";
import { Quotas } from "../runtime/quotas.ts";
import { REQUEST_CANCELLED } from "../runtime/refusal.ts";
import {
  hasSameNames,
  type LockTableLimits,
  refuseConversion,
  refuseLock,
  refuseMetadata,
  refuseRepeat,
  refuseValue,
  refuseWait,
  superseded,
} from "./refusals.ts";
import { describeCycle, partyOf, renewed, Responder } from "./responses.ts";
import { type Admission, type Admitter, LOCK_FILES_ADVICE, TRY_ADMISSION_MS } from "./admission.ts";
import {
  type Acquire,
  type Attempt,
  type Break,
  type Convert,
  type EffectSink,
  type Ending,
  type LimitChange,
  type LockCommand,
  type LockEvent,
  type Notes,
  type Release,
  type Renew,
  type SessionId,
  type SessionParams,
  type SetValue,
  type SlotLimit,
} from "./commands.ts";
import { Expiry, maxHoldEndMs, minimumHoldEndMs } from "./expiry.ts";
import { keptSessionId } from "./minimum_hold.ts";
import { union } from "./mode.ts";
import { NestedWaits } from "./nested_waits.ts";
import {
  CANCELLED,
  CLOSED,
  endingOf,
  Observers,
  type RefusedCommand,
  RELEASED,
  REVOKED,
  type TableObserver,
} from "./observer.ts";
import { modeAt, sortNames } from "./paths.ts";
import {
  Conversion,
  LockRequest,
  QueueEntry,
  requestOf,
  type Resource,
  Resources,
  SessionLocks,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { withoutSlot } from "./internal_names.ts";
import {
  areSlotsBlocked,
  describeBreak,
  findBreakTargets,
  firstInLine,
  freeSlots,
  missingSlotCount,
  otherKindFault,
  refuseLimit,
  refuseSlots,
} from "./slots.ts";
import { type Cycle, type CycleStep, findCycle, passesWaiters } from "./wait_graph.ts";
import { YieldNotices } from "./yield_notices.ts";

/** Options of a lock table. */
export interface LockTableOptions {
  readonly admitter: Admitter;
  /** Absent if nothing is saved. */
  readonly journal?: TableJournal | undefined;
  readonly effects: EffectSink;
  readonly timers: Timers;
  readonly limits: LockTableLimits;
  /** The operators' limits by name. The table changes this map, which is how they get into the journal. */
  readonly slotLimits?: Map<string, SlotLimit>;
  /** Returns the Unix time in milliseconds at monotonic zero, for reporting wall-clock times. */
  readonly epochMs: () => number;
}

/** Receives every change that the next daemon needs in order to restore the table. */
export interface TableJournal {
  openSession(session: SessionLocks, params: Partial<SessionParams>): void;
  /** Also covers the session's locks and waits. */
  endSession(session: SessionLocks): void;
  /** The session's waits were passed, or have returned to their queues. */
  changePresence(session: SessionLocks): void;
  /** A request was queued, granted, modified or removed. */
  change(request: LockRequest): void;
}

/**
 * What becomes of an attempt to reserve a request's names. They stay reserved only if it is "granted".
 *
 * - "granted": every name is admitted and has its token.
 * - "blocked": a holder or an earlier waiter in this table conflicts.
 * - "external": the table allows the grant, but the store does not yet. See {@link Admission}.
 * - a fault: the store has failed, and the request fails with it.
 */
type Outcome = "granted" | "blocked" | "external" | Fault;
/** The outcome for a request that nothing in the table blocks. */
type AdmissionOutcome = Exclude<Outcome, "blocked">;

/** The saved state of a lock or wait from a previous daemon. Times are monotonic, or Infinity. */
export interface RestoredState {
  /** One element per name, in order. A token of 0 means that the request was still waiting. */
  readonly entries: readonly {
    readonly name: string;
    readonly mode: Mode;
    readonly token: number;
    readonly valueOpen: boolean;
  }[];
  /** The {@link LockRequest.arrival} assigned by the previous daemon. */
  readonly arrival: number;
  readonly sinceMs: number;
  /** When the wait times out or the lock expires. */
  readonly endsMs: number;
  readonly ttlMs: number;
  /** Absent unless the lock is a lease that has changed. */
  readonly version?: number | undefined;
}

/** A queue with this many multi-name waiters is searched only after one of their blockers has gone. */
const LONG_QUEUE = 64;

/** The lock table. */
export class LockTable {
  readonly sessions: ChurnMap<SessionId, SessionLocks> = new ChurnMap();
  /** The names that are held or waited for. */
  readonly resources: Resources;
  readonly nestedWaits: NestedWaits = new NestedWaits(this.sessions);
  /** The number of held locks. A multi-name lock counts once. */
  lockCount = 0;
  /** How many values were refused because of a limit. */
  valuesRefused = 0;
  readonly #observers = new Observers();
  readonly #admitter: Admitter;
  readonly #journal: TableJournal | undefined;
  readonly #emit: EffectSink;
  readonly #responder: Responder;
  readonly #yields: YieldNotices;
  readonly #expiry: Expiry;
  readonly #limits: LockTableLimits;
  readonly #epochMs: () => number;
  readonly #deadlines: Deadlines<Waiter>;
  /** The waiters, including try-locks, that are queued only because a lock file is pending. */
  readonly #undecided = new Set<Waiter>();
  /** Names with a lock file in use, per account. */
  readonly #fileQuotas: Quotas;
  /** Names in use per account, counted once for each lock or wait. */
  readonly #lockQuotas: Quotas;
  /** Bytes of long names and metadata, per account. */
  readonly #metadataQuotas: Quotas;
  #arrivals = 0;
  /** The conversions, and the waits that have an owner. Without any, `findCycle` cannot find a cycle. */
  #ownedWaitCount = 0;

  constructor({ admitter, journal, effects, timers, limits, slotLimits, epochMs }: LockTableOptions) {
    this.resources = new Resources(slotLimits);
    this.#deadlines = new Deadlines(timers, (waiter, now) => this.#expire(waiter, now));
    this.#admitter = admitter;
    this.#journal = journal;
    this.#emit = effects;
    this.#responder = new Responder(effects, { epochMs, admitter });
    this.#yields = new YieldNotices(effects, epochMs);
    this.#expiry = new Expiry({
      deadlines: this.#deadlines,
      emit: effects,
      lose: (lock, reason, now) =>
        lock.isKept ? this.#endMinimumHold(lock, now) : this.#lose([lock.entry], now, reason),
    });
    this.#limits = limits;
    this.#epochMs = epochMs;
    this.#fileQuotas = new Quotas("lockFilesMax", limits.lockFilesMax ?? Infinity);
    this.#lockQuotas = new Quotas("--locks-max, by default based on memory", limits.locksMax ?? Infinity);
    this.#metadataQuotas = new Quotas("--data-bytes-max", limits.dataBytesMax ?? Infinity);
  }

  /** The number of pending deadlines, for the invariants. */
  get deadlineCount(): number {
    return this.#deadlines.size;
  }

  /** Sets the callback for lock events. Pass undefined to remove it. */
  watch(watcher: ((event: LockEvent) => void) | undefined): void {
    this.#responder.onEvent = watcher;
  }

  /** Adds an observer, and reports the restored locks and waits to it. Returns a function that removes it. */
  observe(observer: TableObserver): () => void {
    for (const request of observer.onRestore ? this.allRequests() : []) {
      observer.onRestore?.(request);
      if (request.state === "waiting") observer.onBlocked?.(request, this.#responder.firstBlocker(request));
    }
    return this.#observers.add(observer);
  }

  /** Yields all locks and waits, without conversions. */
  *allRequests(): Generator<LockRequest> {
    for (const { requests } of this.sessions.values()) yield* requests.values();
  }

  /** The number of waiters that are standbys for a leader, or wait for another client's run of a job. */
  get standbyCount(): number {
    let count = 0;
    for (const { waiterCount, requests } of this.sessions.values()) {
      if (waiterCount === 0) continue;
      for (const { state, kind } of requests.values()) {
        if (state === "waiting" && (kind === "leader" || kind === "job")) count++;
      }
    }
    return count;
  }

  /** The number of waiting acquires and conversions. */
  get waiterCount(): number {
    let count = 0;
    for (const { waiterCount } of this.sessions.values()) count += waiterCount;
    return count;
  }

  /** Describes the cycles that have lasted, and are probably deadlocks [P-196]. */
  lastingCycles(now: number): WaitCycle[] {
    return this.lastingCycleSteps(now).map((steps) => {
      return { waiters: describeCycle(steps.slice(0, CYCLE_PARTIES_MAX), this.#epochMs()) };
    });
  }

  /** Returns the waits of the {@link lastingCycles}. */
  lastingCycleSteps(now: number): (readonly CycleStep[])[] {
    if (this.nestedWaits.size === 0 && this.#ownedWaitCount === 0) return [];
    return this.nestedWaits.lastingCycles(this.resources.awaitedSemaphores(), now);
  }

  // Sessions

  /** Registers a new session. */
  openSession(
    id: SessionId,
    client?: ClientProfile,
    now = 0,
    params: Partial<SessionParams> = {},
  ): SessionLocks {
    const session = this.restoreSession(id, client, now, params);
    this.#journal?.openSession(session, params);
    return session;
  }

  /** Registers a session that is already in the journal. */
  restoreSession(
    id: SessionId,
    client: ClientProfile | undefined,
    sinceMs: number,
    params: Partial<SessionParams>,
  ): SessionLocks {
    assert(!this.sessions.has(id), "a session is opened once");
    const session = new SessionLocks(id, client, params, sinceMs, this.#lockQuotas, this.#metadataQuotas);
    this.sessions.set(id, session);
    return session;
  }

  /**
   * Removes a session with all its locks and waits, without emitting effects for that session. Minimum holds
   * remain.
   */
  endSession(id: SessionId, now: number, { ending = CLOSED } = {}): void {
    const session = this.sessions.get(id);
    if (!session) return;
    this.sessions.delete(id);
    this.#journal?.endSession(session);
    const requests = [...session.requests.values()];
    const touched = resourcesOfAll(requests);
    // All requests end before any name is re-evaluated, or the session's own waiter could be granted.
    for (const request of requests) {
      const isKept = request.state === "held" && minimumHoldEndMs(request) > now;
      if (request.state !== "held") this.#responder.abandoned(request, "session");
      else if (!isKept) this.#responder.publish("lost", request, "session");
      if (request.conversion) this.#failConversion(request.conversion, ending);
      this.#end(request, ending);
      if (isKept) this.#keep(request, now);
    }
    for (const resource of touched) this.#reevaluate(resource, now);
  }

  /** Restores a lock or wait from a previous daemon. No waiter is granted, and nothing is journaled. */
  restore(session: SessionLocks, command: Acquire, saved: RestoredState, now: number): void {
    const { entries, arrival, sinceMs, ttlMs } = saved;
    this.#arrivals = Math.max(this.#arrivals, arrival);
    const request = new LockRequest(session, command, arrival, now);
    request.isSaved = true;
    request.sinceMs = sinceMs;
    request.ttlMs = ttlMs;
    request.version = saved.version ?? request.id;
    request.entries = entries.map(({ name, mode, token, valueOpen }) => {
      const entry = new QueueEntry(request, this.#resource(name, session.account), mode);
      return Object.assign(entry, { token, valueOpen });
    });
    session.highestId = Math.max(session.highestId, request.id);
    const isWait = request.entry.token === 0;
    // The journal's time may lag behind its records, which would give the request more than its whole TTL
    // or wait.
    const endsMs = Math.min(saved.endsMs, now + (isWait ? command.waitMs : ttlMs));
    if (isWait) {
      request.dueMs = endsMs;
      this.#enqueue(request);
      if (session.presence !== "passed") return this.#announce(request);
      session.markBlocked(request);
      return this.#pass(request);
    }
    for (const entry of request.entries) {
      const { resource } = entry;
      resource.hold(entry);
      this.#admitter.readmit(entry, union(resource.heldModes));
      // An open value was written by this holder, so it is not the value that was read at the grant.
      entry.value = entry.valueOpen ? undefined : this.#admitter.values.get(resource.name);
    }
    this.#hold(request);
    this.#expiry.restore(request, endsMs, now);
  }

  /** Adds a reservation for a lock in a backup, which must not conflict with any holder. */
  reserve(
    command: Acquire,
    client: ClientProfile | undefined,
    saved: Pick<RestoredState, "entries" | "ttlMs">,
    now: number,
  ): LockRequest {
    const { entries, ttlMs } = saved;
    for (const name of command.names) this.#refuseOtherKind(name, command);
    const session = this.openSession(command.session, client, now, {
      graceMs: ttlMs,
      isConnectionless: true,
    });
    assert(session.isKept, "a reservation is a kept lock");
    const times = { sinceMs: now, endsMs: now + ttlMs, ttlMs };
    this.restore(session, command, { entries, arrival: ++this.#arrivals, ...times }, now);
    const reservation = session.requests.get(command.request)!;
    this.#journal?.change(reservation);
    this.#observers.onGrant(reservation, 0);
    return reservation;
  }

  /**
   * Refuses the waiters that use a name as a semaphore if a reservation does not, or the other way round. A
   * semaphore counts only its own holders, so it would grant a slot beside an ordinary lock.
   */
  #refuseOtherKind(name: string, { slots }: Acquire): void {
    const hasSlots = slots === undefined;
    for (const { request } of [...this.resources.waitersOf(name)]) {
      if ((request.command.slots !== undefined) !== hasSlots) return;
      this.#abortWait(request, otherKindFault(name, { hasSlots }));
    }
    const resource = this.resources.get(name);
    if (resource) this.#dropIfEmpty(resource);
  }

  /** Sends a yield notice for each of the session's locks that has opted in and blocks a waiter. */
  resendYieldNotices(id: SessionId): void {
    this.#yields.onHold(this.sessions.get(id)?.requests.values());
  }

  // Absent clients. See `Presence`.

  /** PRESENT → ABSENT */
  suspendWaits(session: SessionLocks): void {
    assert(session.presence === "present", "only a present session becomes absent");
    session.presence = "absent";
  }

  /** ABSENT → PASSED. All waits leave together, so that a multi-name request holds up none of its names. */
  passWaits(session: SessionLocks, now: number): void {
    assert(session.presence === "absent", "only an absent session is passed");
    session.presence = "passed";
    this.#journal?.changePresence(session);
    const waiters = session.waiters();
    for (const waiter of waiters) this.#pass(waiter);
    for (const resource of resourcesOfWaits(waiters)) this.#reevaluate(resource, now);
  }

  /** ABSENT or PASSED → PRESENT */
  resumeWaits(session: SessionLocks, now: number): void {
    const werePassed = session.presence === "passed";
    session.presence = "present";
    if (werePassed) this.#journal?.changePresence(session);
    const waiters = session.waiters();
    if (werePassed) { for (const waiter of waiters) this.#returnToQueues(waiter); }
    // After a takeover all clients resume at once, and most of them are behind another waiter.
    const unblocked = waiters.filter((waiter) =>
      waiter instanceof Conversion || waiter.state === "ended" || !isBlockedLocally(waiter)
    );
    for (const { name } of resourcesOfWaits(unblocked)) this.retry(name, now);
    if (!werePassed) return;
    for (const waiter of waiters) if (waiter.state === "waiting") this.#yields.onWait(waiter);
  }

  #pass(waiter: Waiter): void {
    this.#leaveQueues(waiter);
    requestOf(waiter).session.pass(waiter);
    for (const { resource } of waitEntriesOf(waiter)) (resource.passed ??= new Set()).add(waiter);
  }

  /** Gives a waiter its place back, unless that would complete a cycle that has formed without it. */
  #returnToQueues(waiter: Waiter): void {
    for (const { resource } of waitEntriesOf(waiter)) resource.passed!.delete(waiter);
    requestOf(waiter).session.unpass(waiter);
    if (waiter instanceof Conversion) waiter.resource.insertConversion(waiter);
    else for (const entry of waiter.entries) entry.resource.enqueue(entry);
    const found = this.#ownedWaitCount > 0 ? findCycle(waiter, { isReturning: true }) : undefined;
    // The waiter was accepted earlier, so a search that takes too long must not cost it its place.
    const cycle = typeof found === "object" ? found : this.nestedWaits.findDeadlock(waiter);
    if (!cycle) return this.nestedWaits.add(waiter);
    const ending = this.#responder.deadlocked(waiter, cycle);
    if (waiter instanceof Conversion) return this.#abortConversion(waiter, ending);
    this.#responder.abandoned(waiter);
    this.#end(waiter, ending);
  }

  // Commands

  /** Sets or clears an operator's limit, which applies to the waiters at once. Holders keep their slots. */
  changeLimit(change: LimitChange, now: number): Fault | undefined {
    const { name, slots, by } = change;
    const refusal = refuseLimit(this.resources, change);
    if (refusal) return refusal;
    const at = Math.round(this.#epochMs() + now);
    this.resources.setLimit(name, slots === undefined ? undefined : { slots, by, at });
    this.#observers.onLimit(change);
    this.#reevaluate({ name }, now);
    return undefined;
  }

  /** Adds a limit from a backup, unless an operator has set one for the name since. */
  importLimit(name: string, limit: SlotLimit): void {
    if (!this.resources.limits.has(name)) this.resources.setLimit(name, limit);
  }

  /** Grants, queues or refuses a request. The outcome is emitted as an effect, possibly later. */
  acquire(command: Acquire, now: number): void {
    const { session: sessionId, request: id, names } = command;
    const session = this.sessions.get(sessionId);
    if (!session) {
      const message = "Cannot lock: the session has ended. Open a new session.";
      return this.refuse(command, { code: "SESSION_GONE", message });
    }
    // A client resends its requests after a reconnect. Treating one as new would grant the lock a second
    // time, even after the client has released or cancelled it, and then nobody would release it.
    if (id <= session.highestId || session.conversions.has(id)) return this.#handleRetry(session, command);
    session.highestId = id;
    const isPlain = names.length === 1 && command.take === undefined && command.slots === undefined;
    if (isPlain && this.resources.isUnused(names[0]!)) return this.#acquireUnused(session, command, now);
    const refusal = this.#refuseOverLimit(session, command) ?? refuseSlots(this.resources, command);
    if (refusal) return this.refuse(command, refusal);
    const request = this.#createRequest(session, command, now);
    const entries = request.entries = this.#entriesFor(request);
    // A request that passes waiters can close a cycle even if it is granted at once.
    const cycle = passesWaiters(request) && !isBlockedLocally(request) && findCycle(request);
    if (cycle) {
      this.#observeRefusal(request, this.#responder.deadlocked(request, cycle));
      for (const { resource } of entries) this.#dropIfEmpty(resource);
      return;
    }
    this.#decide(request, entries, this.#reserveNew(request), now);
    if (command.supersedes && session.requests.has(id)) this.#supersede(request, now);
  }

  /** Refuses an acquire or a conversion before it has entered the table. */
  refuse(command: Acquire | Convert, fault: Fault): void {
    this.reportRefusal(command, fault);
    this.#responder.refused(command.session, command.request, fault);
  }

  /** Tells only the observers about a refusal. */
  reportRefusal(command: RefusedCommand, fault: Fault): void {
    this.#observers.onRefused(command, fault);
  }

  #createRequest(session: SessionLocks, command: Acquire, now: number): LockRequest {
    const request = new LockRequest(session, command, ++this.#arrivals, now);
    this.#observers.onRequest(request);
    return request;
  }

  /** Tries to reserve the names of a new request, unless other sessions block it. */
  #reserveNew(request: LockRequest): Outcome {
    if (isBlockedLocally(request)) return "blocked";
    return request.command.slots === undefined ? this.#reserve(request) : this.#reserveSlots(request);
  }

  /** Refuses the waiters that a new request replaces [P-111]. */
  #supersede(newer: LockRequest, now: number): void {
    const { command, session: { subject } } = newer;
    const waiters = [...this.resources.waitersOf(command.names[0]!)];
    const replaced = waiters.map(({ request }) => request).filter((request) =>
      request !== newer && request.command.supersedes && request.session.subject === subject &&
      hasSameNames(request.command, command)
    );
    for (const request of replaced) this.#abortWait(request, superseded(request));
    for (const resource of resourcesOfAll(replaced)) this.#reevaluate(resource, now);
  }

  /**
   * The common case of {@link acquire}: one name that no session is using, so only its admission can fail.
   */
  #acquireUnused(session: SessionLocks, command: Acquire, now: number): void {
    const refusal = this.#refuseOverLimit(session, command);
    if (refusal) return this.refuse(command, refusal);
    const request = this.#createRequest(session, command, now);
    const resource = this.#createResource(command.names[0]!, session.account);
    const entries = request.entries = [new QueueEntry(request, resource, command.mode)];
    const outcome = this.#reserve(request);
    if (outcome === "granted") this.#grant(request, now);
    else this.#decide(request, entries, outcome, now);
  }

  /** Releases a lock, if the session holds it. */
  release(command: Release, now: number): void {
    const held = this.#held(command, "release");
    if (!held) return;
    const { session, request, lock } = command;
    // A client gives a lock up shortly before the server would expire it, and then releases it. The history
    // would show that loss as an ordinary release.
    if (command.hasExpired && !held.command.reportedAs) {
      const isAtMaxHold = held.endsMs < Infinity && held.endsMs === maxHoldEndMs(held);
      this.annotate(held, { reportedAs: endingOfLoss(held, isAtMaxHold ? "max-hold" : "expired") });
    }
    this.#end(held, RELEASED);
    this.#emit({ type: "released", session, request, lock });
    if (command.isWithdrawn) this.#responder.publish("released", held);
    else this.#publishOrKeep(held, now);
    const { resource } = held.entry;
    // Usually there is nobody to promote.
    if (held.entries.length === 1 && resource.empty && resource.slot === 0) this.#settle(resource);
    else for (const { resource } of held.entries) this.#reevaluate(resource, now);
  }

  /** Releases a reservation on behalf of the lease's former holder. A minimum hold remains. */
  releaseReservation(reservation: LockRequest, now: number): void {
    assert(reservation.isKept && reservation.state === "held", "a reservation is a kept lock");
    this.#end(reservation, RELEASED);
    this.#publishOrKeep(reservation, now);
    this.endSession(reservation.session.id, now);
    for (const { resource } of reservation.entries) this.#reevaluate(resource, now);
  }

  /** Converts a lock atomically: the old mode stays held until the new mode is granted. */
  convert(command: Convert, now: number): void {
    const { request: id, mode, waitMs, ifBlocked, enclosing } = command;
    const held = this.#held(command, "convert");
    if (!held) return;
    const { entry, conversion } = held;
    // A request that was resent after a reconnect gets the response of the original, which is still waiting.
    if (conversion?.id === id && conversion.mode === mode) return;
    const { requests, conversions } = held.session;
    const isUsed = requests.has(id) || conversions.has(id);
    const refusal = refuseConversion(held, command, { isUsed, now });
    if (refusal) return this.refuse(command, refusal);
    if (!covers(entry.mode, mode)) {
      const upward = new Conversion(entry, id, mode, waitMs, ++this.#arrivals, now, enclosing);
      if (ifBlocked && !entry.resource.canConvert(upward)) return this.refuse(command, ifBlocked);
      return this.#convertUp(upward, now);
    }
    // Converting downward or to the same mode never blocks, and keeps the token.
    const mayStillWrite = covers(mode, "PW");
    // A holder that gives up writing has finished its value, which must stay valid if the holder dies later.
    if (entry.valueOpen && !mayStillWrite) this.#closeValue(entry, "released");
    // This may be the retry of an upward conversion, whose response needs a value. After a restart, only the
    // value that the holder wrote is available.
    if (entry.valueOpen) entry.value ??= this.#admitter.values.get(entry.resource.name);
    const changes = entry.mode !== mode;
    if (changes) {
      this.#observers.onConvert(held, mode);
      this.#noteChange(held, now);
      entry.resource.change(entry, mode);
    }
    this.#raiseVersion(held);
    this.#responder.converted(id, entry);
    if (!changes) return;
    this.#responder.publish("converted", held);
    this.#reevaluate(entry.resource, now);
  }

  /** Renews a lock: at least until the end of its minimum hold, but never beyond its `maxHold`. */
  renew(renewal: Renew, now: number): void {
    const held = this.#held(renewal, "renew");
    if (!held) return;
    // The journal decides by the TTL whether to sync, and must not be left with an outdated, longer one.
    this.#journal?.change(held);
    const fault = renewal.attempt === undefined ? undefined : this.#startAttempt(held, renewal.attempt, now);
    if (fault) return this.#responder.refused(renewal.session, renewal.request, fault);
    if (!renewal.changesNothing) this.#changeLifetime(held, renewal, now);
    this.#raiseVersion(held);
    this.#emit(renewed(renewal, held, { now, epochMs: this.#epochMs() }));
  }

  /** Changes what the tools show about a held lock. */
  annotate(held: LockRequest, notes: Notes): void {
    held.command = { ...held.command, ...notes };
    this.#journal?.change(held);
  }

  /** Notes that a client has used a lease. */
  noteUse(held: LockRequest, client: ClientProfile | undefined, now: number): void {
    const hasPassed = !isSameClient(client, held.client);
    const user = isSameClient(client, held.creator) ? undefined : client ?? {};
    this.annotate(held, { user, usedAfterMs: Math.round(now - held.sinceMs) });
    if (hasPassed) this.#observers.onPassed(held);
  }

  /** Notes that a new history entry begins, so that the next active daemon knows its start. */
  #noteChange(held: LockRequest, now: number): void {
    this.annotate(held, { changedAfterMs: Math.round(now - held.sinceMs) });
  }

  /** Gives a lock new tokens. It stays held throughout, so no waiter gets in [P-152]. */
  #startAttempt(held: LockRequest, attempt: Attempt, now: number): Fault | undefined {
    const { entries, command, conversion } = held;
    assert(attempt.number >= (command.attempt?.number ?? 0), "the numbers of attempts never fall");
    const tokens: number[] = [];
    for (const _entry of entries) {
      const token = this.#admitter.nextToken();
      if (typeof token !== "number") return token;
      tokens.push(token);
    }
    this.#observers.onAttempt(held);
    const firstToken = command.attempt?.firstToken ?? Math.min(...entries.map(({ token }) => token));
    held.command = { ...command, attempt: { ...attempt, firstToken } };
    this.#noteChange(held, now);
    for (const [index, entry] of entries.entries()) {
      // The earlier attempt has not finished, like a holder that has died.
      if (entry.valueOpen) this.#closeValue(entry, "died");
      entry.token = tokens[index]!;
      entry.value = this.#admitter.values.get(entry.resource.name);
    }
    this.#responder.publish("converted", held);
    if (conversion) this.#cancel(held.session.id, conversion.id, now);
    return undefined;
  }

  /**
   * Applies a renewal's TTL and minimum hold. A renewal that `extendsOnly` may be an old request that has
   * arrived late, so it must not shorten a time that a later response has promised.
   */
  #changeLifetime(held: LockRequest, renewal: Renew, now: number): void {
    const { ttlMs, command } = held;
    const { atLeastMs, limitMs = Infinity, extendsOnly = false } = renewal;
    const keepsMinimumHold = extendsOnly && now + (atLeastMs ?? 0) < minimumHoldEndMs(held);
    if (atLeastMs !== undefined && !keepsMinimumHold) {
      held.command = { ...command, atLeastMs, atLeastFromMs: Math.ceil(now - held.sinceMs) };
      if (command.slots !== undefined) {
        this.resources.dropSlots(held);
        this.resources.holdSlots(held, minimumHoldEndMs(held));
      }
    }
    const newTtlMs = Math.max(renewal.ttlMs ?? ttlMs, Math.ceil(minimumHoldEndMs(held) - now));
    if (extendsOnly && now + newTtlMs < held.endsMs) return;
    held.ttlMs = newTtlMs;
    this.#expiry.restart(held, now, Math.max(now + limitMs, minimumHoldEndMs(held)));
  }

  /** Stores a value for later holders. */
  setValue(command: SetValue): void {
    const held = this.#held(command, "set the value of");
    if (!held) return;
    const refusal = refuseValue(held, held.entry.mode) ??
      this.#admitter.values.set(held.entry.resource.name, command.value, held.session.account);
    if (refusal) {
      if (refusal.code === "LIMIT") this.valuesRefused++;
      return this.#responder.refused(command.session, command.request, refusal);
    }
    held.entry.valueOpen = true;
    this.#raiseVersion(held);
    this.#emit({ type: "value-set", session: command.session, request: command.request, lock: command.lock });
  }

  /** Returns the lock of a session, if it is held. */
  lockOf({ session, lock }: Pick<LockCommand, "session" | "lock">): LockRequest | undefined {
    return this.sessions.get(session)?.held(lock);
  }

  /** Cancels the acquire or convert `target` and emits its previous state. A granted acquire is released. */
  cancel(session: SessionId, request: number, target: number, now: number): void {
    const was = this.#cancel(session, target, now);
    this.#emit({ type: "cancelled", session, request, target, was });
  }

  #cancel(id: SessionId, target: number, now: number): CancelledState {
    const session = this.sessions.get(id);
    const conversion = session?.conversions.get(target);
    if (conversion) {
      const message = `The conversion of "${conversion.resource.name}" was cancelled.`;
      this.#responder.refused(id, target, { code: "CANCELLED", message });
      this.#abortConversion(conversion, CANCELLED);
      this.#reevaluate(conversion.resource, now);
      return "waiting";
    }
    const request = session?.requests.get(target);
    if (!request) {
      // An acquire that arrives after its own cancel must not be granted either.
      if (session) session.highestId = Math.max(session.highestId, target);
      return "ended";
    }
    const was = request.state === "held" ? "held" : "waiting";
    if (was === "held") {
      this.#end(request, RELEASED);
      this.#publishOrKeep(request, now);
    } else this.#abortWait(request, REQUEST_CANCELLED);
    for (const { resource } of request.entries) this.#reevaluate(resource, now);
    return was;
  }

  /** Breaks the locks on a name that have the given token, in any session. Fails if there are none. */
  break(command: Break, now: number): void {
    const { session, request, reason, by } = command;
    const { targets, other } = findBreakTargets(this.resources, command);
    if (targets.length === 0) {
      return this.#responder.refused(session, request, nothingToBreak(command, other));
    }
    const parties = targets.map((entry) => partyOf(entry, this.#epochMs()));
    this.#emit({ type: "broken", session, request, parties });
    this.#lose(targets, now, "broken", { by, why: reason });
  }

  // Calls from the store

  /** Re-evaluates a name's waiters, because another process may have released it. */
  retry(name: string, now: number): void {
    const resource = this.resources.get(name);
    if (!resource) return;
    if (resource.queue) resource.queue.isSearched = false;
    this.#reevaluate(resource, now);
  }

  /** Re-evaluates all waiters, because the store has begun to admit grants. */
  retryAll(now: number): void {
    const awaited = [...this.resources.values()].filter(({ isAwaited }) => isAwaited);
    for (const { name } of awaited) this.retry(name, now);
  }

  /** Revokes the locks on a name whose admission was lost, and notifies the holders. Waiters stay queued. */
  lose(name: string, now: number): void {
    this.#lose([...this.resources.get(name)?.held ?? []], now, "store");
    this.retry(name, now);
  }

  /**
   * Revokes one lock, because the admission of its `entry` has lapsed. Its holder may learn that a grace
   * period later, so the lock is kept for that long, like a minimum hold.
   */
  loseEntry(entry: QueueEntry, now: number): void {
    const { request: lock } = entry;
    this.#end(lock, REVOKED);
    this.#responder.lost(entry, "store");
    const graceMs = lock.session.isProxied ? 0 : lock.session.graceMs;
    const atLeastMs = Math.ceil(Math.max(graceMs, minimumHoldEndMs(lock) - now));
    lock.command = { ...lock.command, atLeastMs, atLeastFromMs: Math.ceil(now - lock.sinceMs) };
    if (atLeastMs > 0) this.#keep(lock, now);
    for (const { resource } of lock.entries) this.#reevaluate(resource, now);
  }

  /** Refuses the try-locks, and announces the other waits, that their lock files have not let through. */
  conclude(now: number): void {
    for (const waiter of this.#undecided) {
      if (this.#isPending(waiter)) continue;
      this.#undecided.delete(waiter);
      if (!waiter.isTry) {
        this.#announce(waiter);
        continue;
      }
      const ending = this.#responder.blocked(waiter, "BUSY", now);
      this.#observeBlocked(waiter);
      if (waiter instanceof Conversion) this.#abortConversion(waiter, ending);
      else this.#end(waiter, ending);
      for (const { resource } of waitEntriesOf(waiter)) this.#reevaluate(resource, now);
    }
  }

  #isPending(waiter: Waiter): boolean {
    return waitEntriesOf(waiter).some(({ resource }) => this.#admitter.isPending(resource.name));
  }

  /** Refuses the waits of these sessions, so that none of them is granted. Held locks are not affected. */
  refuseWaits(sessions: Iterable<SessionLocks>, refusal: Fault, now: number): void {
    const touched = new Set<Resource>();
    for (const { id, requests, conversions, waiterCount } of sessions) {
      if (waiterCount === 0) continue;
      for (const conversion of [...conversions.values()]) {
        this.#responder.refused(id, conversion.id, refusal);
        this.#abortConversion(conversion, endingOf(refusal));
        touched.add(conversion.resource);
      }
      for (const request of [...requests.values()]) {
        if (request.state === "held") continue;
        this.#abortWait(request, refusal);
        for (const { resource } of request.entries) touched.add(resource);
      }
    }
    for (const resource of touched) this.#reevaluate(resource, now);
  }

  // Requests

  #held({ session, request, lock }: LockCommand, verb: string): LockRequest | undefined {
    const held = this.lockOf({ session, lock });
    if (held) return held;
    const message = `Cannot ${verb} lock ${lock}: this session does not hold it.`;
    this.#responder.refused(session, request, { code: "NOT_HELD", message });
    return undefined;
  }

  /**
   * Records a renewal, conversion or value. One that leaves the lock as it was counts too, because its
   * response is a promise that an older request must not break.
   */
  #raiseVersion(lock: LockRequest): void {
    lock.version++;
    this.#journal?.change(lock);
  }

  /** Handles a reused acquire id. A retry gets the original grant again, or shares the original's wait. */
  #handleRetry(session: SessionLocks, command: Acquire): void {
    const existing = session.requests.get(command.request);
    const refusal = refuseRepeat(command, existing, {
      isConversionId: session.conversions.has(command.request),
    });
    session.highestId = Math.max(session.highestId, command.request);
    if (refusal) return this.#responder.refused(session.id, command.request, refusal);
    if (existing?.state !== "held") return;
    this.#responder.granted(existing, false);
    // Resend yield notices, which the client could not act on before it knew about the grant.
    this.#yields.onHold([existing]);
  }

  #refuseOverLimit(session: SessionLocks, command: Acquire): Fault | undefined {
    return refuseLock(session, command, this.#limits, this.#lockQuotas) ??
      refuseMetadata(session, command, this.#metadataQuotas) ??
      this.#refuseNames(session, command.names);
  }

  /** Returns an error if the names that are not yet in use would exceed the account's lock file quota. */
  #refuseNames({ account }: SessionLocks, names: readonly string[]): Fault | undefined {
    if (this.#fileQuotas.refusal(account, names.length) === undefined) return undefined;
    let newCount = 0;
    for (const name of names) if (this.#admitter.hasLockFile(name) && !this.resources.has(name)) newCount++;
    const refusal = newCount > 0 ? this.#fileQuotas.refusal(account, newCount) : undefined;
    if (refusal === undefined) return undefined;
    return {
      code: "LIMIT",
      message: `Cannot lock "${
        withoutSlot(names[0]!)
      }": too many lock files; ${refusal}. ${LOCK_FILES_ADVICE}`,
    };
  }

  #resource(name: string, account: string): Resource {
    return this.resources.get(name) ?? this.#createResource(name, account);
  }

  #createResource(name: string, account: string): Resource {
    // New requests were already checked, so only requests restored after a restart can exceed the quota.
    if (this.#admitter.hasLockFile(name)) this.#fileQuotas.forceAdd(account);
    return this.resources.create(name, account);
  }

  #entriesFor(request: LockRequest): QueueEntry[] {
    const { session, command } = request;
    return sortNames(command).map((name) => {
      return new QueueEntry(request, this.#resource(name, session.account), modeAt(command, name));
    });
  }

  #dropIfEmpty(resource: Resource): void {
    const isRemoved = this.resources.removeIfEmpty(resource);
    if (isRemoved && this.#admitter.hasLockFile(resource.name)) this.#fileQuotas.add(resource.account, -1);
  }

  /** Grants, queues or refuses a new request that has tried to reserve `entries`. */
  #decide(request: LockRequest, entries: readonly QueueEntry[], outcome: Outcome, now: number): void {
    switch (outcome) {
      case "granted":
        this.#grant(request, now);
        // The grant may mean that an external holder has just left, which could unblock other waiters too.
        for (const { resource } of entries) if (resource.waiting > 0) this.#reevaluate(resource, now);
        break;
      case "blocked":
        this.#queueOrRefuse(request, { isPending: false }, now);
        break;
      case "external":
        this.#queueOrRefuse(request, { isPending: this.#isPending(request) }, now);
        break;
      default:
        this.#refuseNew(request, outcome);
    }
    for (const { resource } of entries) this.#dropIfEmpty(resource);
  }

  #refuseNew(request: LockRequest, fault: Fault): void {
    this.#responder.refused(request.session.id, request.id, fault);
    this.#observers.onEnd(request, endingOf(fault));
  }

  /**
   * Handles a new request that cannot be granted yet. Even a try-lock waits while its lock file `isPending`.
   */
  #queueOrRefuse(request: LockRequest, { isPending }: { readonly isPending: boolean }, now: number): void {
    if (request.isTry && !isPending) {
      return this.#observeRefusal(request, this.#responder.blocked(request, "BUSY", now));
    }
    const refusal = refuseWait(request.session, request.command, this.#limits, this.#lockQuotas);
    // On NFS, even a free name waits for its lock file. Such a request has been counted as a lock.
    if (refusal && !isPending) return this.#refuseNew(request, refusal);
    const cycle = findCycle(request) ?? this.nestedWaits.findDeadlock(request);
    if (cycle) return this.#observeRefusal(request, this.#responder.deadlocked(request, cycle));
    if (request.isTry) request.dueMs = now + TRY_ADMISSION_MS;
    this.#enqueue(request);
    this.#journal?.change(request);
    if (isPending) this.#undecided.add(request);
    else this.#announce(request);
  }

  #observeBlocked(waiter: Waiter): void {
    this.#observers.onBlocked(waiter, this.#responder.firstBlocker(waiter));
  }

  /** Reports a blocked request that is refused instead of queued. */
  #observeRefusal(waiter: Waiter, ending: Ending): void {
    this.#observeBlocked(waiter);
    this.#observers.onEnd(waiter, ending);
  }

  /** Requests admission for every name of a request, reserving all or none. */
  #reserve(request: LockRequest): AdmissionOutcome {
    const { entries, requiredCount } = request;
    if (requiredCount < entries.length) return this.#reserveSome(request);
    for (const entry of entries) {
      const outcome = this.#reserveEntry(entry);
      if (outcome === "granted") continue;
      for (const each of entries) this.#unreserve(each);
      return outcome;
    }
    return "granted";
  }

  /**
   * The any-of variant of `#reserve`. Requests admission for the required number of names, and drops the
   * other entries from the request.
   */
  #reserveSome(request: LockRequest): AdmissionOutcome {
    const { entries, requiredCount } = request;
    const free = entries.filter((entry) => entry.resource.canGrant(entry));
    const chosen: QueueEntry[] = [];
    let fault: Fault | undefined;
    for (const [index, entry] of free.entries()) {
      const canSucceed = chosen.length + free.length - index >= requiredCount;
      if (fault || !canSucceed) break;
      const outcome = this.#reserveEntry(entry);
      if (outcome === "granted") chosen.push(entry);
      else if (outcome !== "external") fault = outcome;
      if (chosen.length === requiredCount) {
        request.entries = chosen;
        return "granted";
      }
    }
    for (const entry of chosen) this.#unreserve(entry);
    return fault ?? "external";
  }

  /**
   * The semaphore variant of `#reserve`, for a request that the table has room for. Requests admission for
   * the lowest free slots, and makes them the request's entries.
   */
  #reserveSlots(request: LockRequest): AdmissionOutcome {
    const { session, command, requiredCount } = request;
    // An external program may have the lock file of slot 0. It then counts as a holder.
    const spareCount = missingSlotCount(request, requiredCount + 1) > 0 ? 0 : 1;
    const free = freeSlots(request.entry.resource, requiredCount + spareCount);
    const chosen: QueueEntry[] = [];
    let outcome: AdmissionOutcome = "external";
    for (const name of free) {
      const entry = new QueueEntry(request, this.#resource(name, session.account), command.mode);
      assert(entry.resource.heldModes === 0, "a free slot has no holder");
      outcome = this.#reserveEntry(entry);
      if (outcome === "granted") chosen.push(entry);
      else this.#unreserve(entry);
      if (chosen.length === requiredCount) {
        request.entries = chosen;
        return "granted";
      }
      // On NFS, the slot may turn out to be free. Taking a higher one now would not give the lowest free
      // slot.
      const isUndecided = outcome === "external" && this.#admitter.isPending(name);
      if (typeof outcome === "object" || isUndecided) break;
    }
    for (const entry of chosen) this.#unreserve(entry);
    return typeof outcome === "object" ? outcome : "external";
  }

  /** Gives an entry its token and adds it to the holders, if it is admitted. */
  #reserveEntry(entry: QueueEntry): AdmissionOutcome {
    const { resource, mode } = entry;
    const admission = this.#admitter.admit(entry, union(resource.heldModes | MODE_BIT[mode]));
    if (typeof admission !== "number") return admission;
    assert(admission > 0, "a fencing token is positive");
    entry.token = admission;
    resource.hold(entry);
    return "granted";
  }

  /** Gives up an entry's reservation, if it has one. */
  #unreserve(entry: QueueEntry): void {
    const { resource } = entry;
    if (entry.token > 0) {
      entry.token = 0;
      resource.drop(entry);
      this.#admitter.settle(resource.name, union(resource.heldModes));
    }
    // Slot 0 has the queue, which the caller still needs.
    if (resource.slot > 0) this.#dropIfEmpty(resource);
  }

  /** → HELD, for a request whose names are reserved. */
  #grant(request: LockRequest, now: number): void {
    const waitedMs = now - request.sinceMs;
    request.sinceMs = now;
    if (request.enclosing) request.command = { ...request.command, enclosing: undefined };
    for (const entry of request.entries) entry.value = this.#admitter.values.get(entry.resource.name);
    this.#hold(request);
    this.#expiry.restart(request, now);
    this.#journal?.change(request);
    this.#observers.onGrant(request, waitedMs);
    this.#responder.granted(request, true);
    if (request.command.yieldNotice) this.#yields.onHold([request]);
  }

  /** Counts a lock whose entries are among the holders of their names. */
  #hold(lock: LockRequest): void {
    lock.state = "held";
    lock.session.add(lock);
    this.lockCount++;
    if (lock.command.slots === undefined) return;
    this.resources.holdSlots(lock, minimumHoldEndMs(lock));
    this.#yields.addSlotHolder(lock);
  }

  /** → WAITING */
  #enqueue(request: LockRequest): void {
    request.session.add(request);
    this.#addWait(request);
    this.nestedWaits.add(request);
    for (const entry of request.entries) entry.resource.enqueue(entry);
    if (request.dueMs !== Infinity) this.#deadlines.add(request);
  }

  #addWait(waiter: Waiter): void {
    requestOf(waiter).session.addWait(waiter);
    if (isOwned(waiter)) this.#ownedWaitCount++;
  }

  #removeWait(waiter: Waiter): void {
    requestOf(waiter).session.removeWait(waiter);
    if (isOwned(waiter)) this.#ownedWaitCount--;
    this.#undecided.delete(waiter);
  }

  /** Unlinks a waiter from its names and its enclosing locks. */
  #leaveQueues(waiter: Waiter): void {
    this.nestedWaits.remove(waiter);
    if (waiter.isPassed) {
      for (const { resource } of waitEntriesOf(waiter)) resource.passed!.delete(waiter);
    } else if (waiter instanceof Conversion) waiter.resource.removeConversion(waiter);
    else for (const entry of waiter.entries) entry.resource.queue!.remove(entry);
  }

  /** Tells watches, the observers and the holders that a request or conversion has to wait. */
  #announce(waiter: Waiter): void {
    requestOf(waiter).session.markBlocked(waiter);
    this.#observeBlocked(waiter);
    this.#responder.publish("waiting", waiter instanceof Conversion ? waiter.request : waiter);
    this.#yields.onWait(waiter);
  }

  /** → ENDED: unlinks a request. A value that the holder has set stays valid only if the lock is released. */
  #end(request: LockRequest, ending: Ending): void {
    const { session, entries, state, conversion } = request;
    assert(state !== "ended", "a request ends only once");
    if (conversion) {
      const message = `Cannot convert "${conversion.resource.name}": lock ${request.id} is no longer held.`;
      this.#responder.refused(session.id, conversion.id, { code: "NOT_HELD", message });
      this.#failConversion(conversion, CANCELLED);
    }
    this.#forget(request, ending);
    if (state === "waiting") {
      this.#leaveQueues(request);
      return this.#removeWait(request);
    }
    this.lockCount--;
    if (request.command.slots !== undefined) {
      this.resources.dropSlots(request);
      this.#yields.removeSlotHolder(request);
    }
    for (const entry of entries) {
      if (entry.valueOpen) this.#closeValue(entry, ending === RELEASED ? "released" : "died");
      entry.resource.drop(entry);
    }
  }

  #forget(request: LockRequest, ending: Ending): void {
    this.#observers.onEnd(request, ending);
    this.#deadlines.remove(request);
    request.session.remove(request);
    request.state = "ended";
    this.#journal?.change(request);
  }

  /** Completes the release of a lock that has just ended. The caller must re-evaluate its names. */
  #publishOrKeep(released: LockRequest, now: number): void {
    if (minimumHoldEndMs(released) > now) this.#keep(released, now);
    else this.#responder.publish("released", released);
  }

  /**
   * Replaces a lock that has just ended by a kept lock (see `minimum_hold.ts`). Its admissions are still in
   * place, because they are only released when a name is re-evaluated.
   */
  #keep(ended: LockRequest, now: number): void {
    const { session: { id: former, client, account }, sinceMs, entries } = ended;
    const arrival = ++this.#arrivals;
    const id = keptSessionId(former, arrival);
    const session = this.openSession(id, client, now, { account });
    // It has no owner, because it expires whatever its former owner is waiting for.
    const command = {
      ...ended.command,
      session: id,
      owner: undefined,
      yieldNotice: undefined,
      ttlMs: undefined,
      kind: ended.kind,
      reportedAs: undefined,
      formerToken: undefined,
      changedAfterMs: Math.round(now - sinceMs),
    };
    const kept = new LockRequest(session, command, arrival, sinceMs);
    kept.entries = entries.map(({ resource, mode, token }) => {
      return Object.assign(new QueueEntry(kept, resource, mode), { token });
    });
    for (const entry of kept.entries) entry.resource.hold(entry);
    session.highestId = kept.id;
    this.#hold(kept);
    this.#expiry.restore(kept, Math.min(minimumHoldEndMs(ended), ended.endsMs), now);
    this.#journal?.change(kept);
    this.#observers.onGrant(kept, 0);
  }

  /** Releases a kept lock at its deadline. */
  #endMinimumHold(kept: LockRequest, now: number): void {
    this.#end(kept, RELEASED);
    this.#responder.publish("released", kept);
    this.endSession(kept.session.id, now);
    for (const { resource } of kept.entries) this.#reevaluate(resource, now);
  }

  /** Refuses a waiting request. */
  #abortWait(request: LockRequest, refusal: Fault): void {
    this.#responder.refused(request.session.id, request.id, refusal);
    this.#responder.abandoned(request);
    this.#end(request, endingOf(refusal));
  }

  /** Finalizes the value that the entry's holder has set. */
  #closeValue(entry: QueueEntry, how: "released" | "died"): void {
    entry.valueOpen = false;
    this.#admitter.values.close(entry.resource.name, how);
  }

  /** Handles the deadline of a wait or of a lock. */
  #expire(due: Waiter, now: number): void {
    if (due instanceof Conversion) {
      this.#abortConversion(due, this.#responder.timedOut(due, due.waitMs, now));
      this.#reevaluate(due.resource, now);
    } else if (due.state === "held") this.#expiry.onDue(due, now);
    else {
      const ending = this.#responder.timedOut(due, due.command.waitMs, now);
      this.#responder.abandoned(due);
      this.#end(due, ending);
      for (const { resource } of due.entries) this.#reevaluate(resource, now);
    }
  }

  /** Revokes the locks that own these entries, including their other names. */
  #lose(
    entries: readonly QueueEntry[],
    now: number,
    reason: LossReason,
    cause?: Omit<Ending, "outcome">,
  ): void {
    for (const entry of entries) {
      const why = reason === "expired" ? `not renewed for ${entry.request.ttlMs / 1_000} s` : undefined;
      const ending = endingOfLoss(entry.request, reason, cause ?? { why });
      this.#end(entry.request, ending);
      this.#responder.lost(entry, reason, cause?.why, ending.outcome === "elapsed");
      if (entry.request.isKept) this.endSession(entry.request.session.id, now);
    }
    for (const resource of resourcesOfAll(entries.map(({ request }) => request))) {
      this.#reevaluate(resource, now);
    }
  }

  // Promotion of waiters

  /**
   * Grants the conversions and waiters of a name that are no longer blocked, then downgrades the admission to
   * the modes still held. Cascades to any other names that this affects.
   */
  #reevaluate({ name }: Pick<Resource, "name">, now: number): void {
    const semaphore = withoutSlot(name);
    // The waiters for a slot are queued on the semaphore's own name.
    if (semaphore !== name && this.resources.get(semaphore)?.waiting) {
      this.#reevaluate({ name: semaphore }, now);
    }
    const resource = this.resources.get(name);
    if (!resource) return;
    const touched = new Set([resource]);
    // Set iteration also visits the resources that the loop adds.
    for (const each of touched) {
      touched.delete(each);
      if (each.conversions.size > 0) this.#promoteConversions(each, now);
      if (each.queue?.isForSlots) this.#promoteSlotWaiters(each, now);
      else if (each.queue?.size && !canSkipSearch(each)) this.#promoteWaiters(each, touched, now);
      if (each.queue) this.#yields.askForSlots(each);
      this.#settle(each);
    }
  }

  /** Downgrades a name's admission to the modes still held, and forgets the name if it is unused. */
  #settle(resource: Resource): void {
    this.#admitter.settle(resource.name, union(resource.heldModes));
    this.#dropIfEmpty(resource);
  }

  /** Grants the next waiters of a name. Names that must be processed again are added to `touched`. */
  #promoteWaiters(resource: Resource, touched: Set<Resource>, now: number): void {
    /** The modes and requests that an external program has just blocked, or whose first waiter is absent. */
    let refusedModes = 0;
    const refused = new Set<LockRequest>();
    const isFree = (entry: QueueEntry) => entry.resource === resource || entry.resource.canGrant(entry);
    const ready = ({ request }: QueueEntry) =>
      isPresent(request) && !refused.has(request) && hasEnough(request, isFree);
    const touchOthers = (entries: readonly QueueEntry[]) => {
      // Deleting and re-adding moves each resource to the end of the work list.
      for (const { resource: other } of entries) {
        touched.delete(other);
        if (other !== resource) touched.add(other);
      }
    };
    const promote = (head: QueueEntry) => {
      const { request } = head;
      const { entries } = request;
      if (!isPresent(request)) {
        refusedModes |= MODE_BIT[head.mode];
        return;
      }
      for (const entry of entries) entry.resource.queue?.remove(entry);
      const outcome = this.#reserve(request);
      if (outcome === "external") {
        // The request keeps its place. It is skipped for the rest of this search, which would never end
        // otherwise. With several names, the refusal may concern another name, and says nothing about this
        // mode.
        for (const entry of entries) entry.resource.enqueue(entry);
        refused.add(request);
        if (entries.length === 1) refusedModes |= MODE_BIT[head.mode];
        return;
      }
      this.#endWait(request, outcome, now);
      // Leaving the queues of names that it did not take may have unblocked the waiters behind this request.
      if (request.state === "ended" || request.entries.length < entries.length) touchOthers(entries);
    };
    resource.queue!.isSearched = false;
    let found: number;
    do {
      found = 0;
      for (const head of resource.queue!.grantable(() => resource.modesAhead, () => refusedModes, ready)) {
        promote(head);
        found++;
      }
    } while (found > 0);
    // The waiters of a skipped mode have not been visited.
    resource.queue!.isSearched = refusedModes === 0;
  }

  /** Grants the next waiters of a semaphore, strictly in order. */
  #promoteSlotWaiters(semaphore: Resource, now: number): void {
    for (let first = firstInLine(semaphore); first; first = firstInLine(semaphore)) {
      const { request } = first;
      if (!isPresent(request) || missingSlotCount(request, request.requiredCount) > 0) return;
      const outcome = this.#reserveSlots(request);
      if (outcome === "external") return;
      semaphore.queue!.remove(first);
      this.#endWait(request, outcome, now);
    }
  }

  /** WAITING → HELD or ENDED, for a request that has left its queues. */
  #endWait(request: LockRequest, outcome: "granted" | Fault, now: number): void {
    this.#removeWait(request);
    this.nestedWaits.remove(request);
    if (outcome === "granted") return this.#grant(request, now);
    this.#responder.refused(request.session.id, request.id, outcome);
    this.#responder.abandoned(request);
    this.#forget(request, endingOf(outcome));
  }

  // Conversions

  /** Converts to a stronger mode, queues the conversion, or refuses it. */
  #convertUp(conversion: Conversion, now: number): void {
    const { resource, isTry } = conversion;
    const isFree = resource.canConvert(conversion);
    if (!isFree && isTry) {
      return this.#observeRefusal(conversion, this.#responder.blocked(conversion, "BUSY", now));
    }
    conversion.request.conversion = conversion;
    this.#addWait(conversion);
    resource.addConversion(conversion);
    // Even an unblocked conversion jumps ahead of the queue, which can create a cycle through another request
    // of the same owner.
    const cycle = findCycle(conversion) ?? this.nestedWaits.findDeadlock(conversion);
    if (cycle) return this.#refuseDeadlocked(conversion, cycle);
    this.nestedWaits.add(conversion);
    const admission = isFree ? this.#admit(conversion) : "external";
    const isPending = isFree && admission === "external" && this.#isPending(conversion);
    if (admission === "external" && isTry && !isPending) {
      this.#abortConversion(conversion, this.#responder.blocked(conversion, "BUSY", now));
    } else if (admission !== "external") this.#decideConversion(conversion, admission, now);
    if (conversion.state === "ended") return this.#reevaluate(resource, now);
    if (isTry) conversion.dueMs = now + TRY_ADMISSION_MS;
    if (conversion.dueMs !== Infinity) this.#deadlines.add(conversion);
    if (isPending) this.#undecided.add(conversion);
    else this.#announce(conversion);
  }

  #admit(conversion: Conversion): Admission {
    // The admission must still cover the old mode, which stays held until the conversion succeeds.
    return this.#admitter.admit(conversion, union(conversion.resource.heldModes | MODE_BIT[conversion.mode]));
  }

  /** Ends a conversion with its token or an error. */
  #decideConversion(conversion: Conversion, admission: number | Fault, now: number): void {
    const { resource, entry, request, id, mode } = conversion;
    if (typeof admission === "object") {
      this.#abortConversion(conversion, endingOf(admission));
      return this.#responder.refused(request.session.id, id, admission);
    }
    this.#endConversion(conversion);
    this.#observers.onConvert(request, mode, conversion);
    this.#noteChange(request, now);
    resource.change(entry, mode);
    entry.token = admission;
    entry.value = this.#admitter.values.get(resource.name);
    this.#raiseVersion(request);
    this.#responder.converted(id, entry);
    this.#responder.publish("converted", request);
    if (request.command.yieldNotice) this.#yields.onHold([request]);
  }

  /** Grants the conversions that are no longer blocked. */
  #promoteConversions(resource: Resource, now: number): void {
    // The modes that an external program blocks, or whose first conversion is absent. Without them, the loop
    // would retry one conversion forever.
    let refusedModes = 0;
    for (;;) {
      const conversion = resource.nextConversion(refusedModes);
      if (!conversion) return;
      const admission = isPresent(conversion.request) ? this.#admit(conversion) : "external";
      if (admission === "external") refusedModes |= MODE_BIT[conversion.mode];
      else this.#decideConversion(conversion, admission, now);
    }
  }

  #refuseDeadlocked(conversion: Conversion, cycle: Cycle): void {
    const ending = this.#responder.deadlocked(conversion, cycle);
    this.#observeBlocked(conversion);
    this.#abortConversion(conversion, ending);
  }

  /** Removes an unsuccessful conversion and notifies watches. The lock stays held. */
  #abortConversion(conversion: Conversion, ending: Ending): void {
    this.#failConversion(conversion, ending);
    if (conversion.hasWaited) this.#responder.publish("abandoned", conversion.request);
  }

  #failConversion(conversion: Conversion, ending: Ending): void {
    this.#observers.onEnd(conversion, ending);
    this.#endConversion(conversion);
  }

  /** Unlinks a conversion without changing the lock's mode. */
  #endConversion(conversion: Conversion): void {
    this.#leaveQueues(conversion);
    this.#removeWait(conversion);
    conversion.state = "ended";
    conversion.request.conversion = undefined;
    this.#deadlines.remove(conversion);
  }
}

/** Explains why no lock matches a break. `other` is a holder with a different token, if any. */
function nothingToBreak(command: Break, other: QueueEntry | undefined): Fault {
  const subject = `Cannot break ${describeBreak(command)}`;
  if (other) return { code: "STALE_TOKEN", message: `${subject}: it is held with token ${other.token}.` };
  return { code: "NOT_HELD", message: `${subject}: it is not held on this server.` };
}

function resourcesOfAll(requests: readonly LockRequest[]): Set<Resource> {
  return new Set(requests.flatMap(({ entries }) => entries.map(({ resource }) => resource)));
}

function resourcesOfWaits(waiters: readonly Waiter[]): Set<Resource> {
  return new Set(waiters.flatMap(waitEntriesOf).map(({ resource }) => resource));
}

function isPresent({ session }: LockRequest): boolean {
  return session.presence === "present";
}

/** Whether the actor of a wait can hold a lock meanwhile. See `wait_graph.ts`. */
function isOwned(waiter: Waiter): boolean {
  return waiter instanceof Conversion || waiter.owner !== undefined;
}

/**
 * Whether a long queue can be skipped because no blocker has left since the last search. Without this check,
 * every path lock would scan all the waiters under each of its ancestors.
 */
function canSkipSearch({ queue, conversions }: Resource): boolean {
  return !!queue?.isSearched && queue.multiNameCount >= LONG_QUEUE && conversions.size === 0;
}

/** Whether the table's holders and waiters leave a request too few of its names or slots. */
function isBlockedLocally(request: LockRequest): boolean {
  if (request.command.slots !== undefined) return areSlotsBlocked(request);
  const { entries, requiredCount } = request;
  return requiredCount === entries.length
    ? entries.some((entry) => !entry.resource.canGrant(entry))
    : entries.filter((entry) => entry.resource.canGrant(entry)).length < requiredCount;
}

/** Whether enough of a request's entries are free to grant it. */
function hasEnough(request: LockRequest, isFree: (entry: QueueEntry) => boolean): boolean {
  const { entries, requiredCount } = request;
  if (requiredCount < entries.length) return entries.filter(isFree).length >= requiredCount;
  // Fast path: the entry that was blocked last time usually still is.
  const last = entries[request.blockedAt];
  if (last && !isFree(last)) return false;
  request.blockedAt = entries.findIndex((entry) => !isFree(entry));
  return request.blockedAt < 0;
}

function endingOfLoss(lock: LockRequest, reason: LossReason, cause?: Omit<Ending, "outcome">): Ending {
  if (reason === "store" || reason === "session") return REVOKED;
  // A lock whose minimum hold lasts until its expiry is meant to expire, so that is not reported as a loss.
  // The two times can differ slightly, because a client renews a grant that was slow to arrive.
  const isPlanned = reason !== "broken" && lock.kind !== "job" &&
    lock.endsMs - minimumHoldEndMs(lock) < 1_000;
  return isPlanned ? { outcome: "elapsed" } : { outcome: reason, ...cause };
}
