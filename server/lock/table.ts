/**
 * A daemon's lock table, which tracks holders and waiters and decides who is granted next. It is synchronous
 * and does no I/O: it takes commands and the current time, and emits effects. {@link Admitter} decides
 * whether other processes allow a grant.
 *
 * A request is granted, queued or refused on arrival [#decide]. When a lock or wait ends, its names are
 * re-evaluated [#reevaluate], conversions first and then the queue in order. All state transitions happen in
 * this file. See `request.ts` for the states, and `table_check.ts` for the invariants.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BREAK_LOCKS_MAX } from "../../client/protocol/limits.ts";
import type { CancelledState, ClientProfile, LossReason, Party } from "../../client/protocol/messages.ts";
import { CONFLICTS, covers, type Mode, MODE_BIT } from "../../client/protocol/modes.ts";
import { clientText } from "../../client/protocol/text.ts";
import { assert } from "../runtime/assert.ts";
import { Deadlines, type Task, type Timers } from "../runtime/deadlines.ts";
import { Quotas } from "../runtime/quotas.ts";
import {
  hasSameNames,
  type LockTableLimits,
  partyOf,
  refuseConversion,
  refuseLock,
  refuseMetadata,
  refuseRepeat,
  refuseValue,
  refuseWait,
  refuseWaits,
  renewed,
  Responder,
  superseded,
} from "./responses.ts";
import {
  type Admission,
  type Admitter,
  type Candidate,
  LOCK_FILES_ADVICE,
  TRY_ADMISSION_MS,
} from "./admission.ts";
import {
  type Acquire,
  type Break,
  type Convert,
  type EffectSink,
  type Ending,
  type LockCommand,
  type LockEvent,
  type Release,
  type Renew,
  type SessionId,
  type SessionParams,
  type SetValue,
} from "./commands.ts";
import { Expiry } from "./expiry.ts";
import { keptSessionId, minimumHoldEndMs } from "./minimum_hold.ts";
import { union } from "./mode.ts";
import {
  BUSY,
  CANCELLED,
  CLOSED,
  DEADLOCK,
  endingOf,
  RELEASED,
  type TableObserver,
  TIMED_OUT,
} from "./observer.ts";
import { modeAt, sortNames } from "./paths.ts";
import {
  Conversion,
  LockRequest,
  QueueEntry,
  type Resource,
  Resources,
  SessionLocks,
  type Waiter,
} from "./request.ts";
import { slotOf, withoutSlot } from "./slot_names.ts";
import {
  describeBreak,
  findBreakTargets,
  firstInLine,
  firstUncontestedSlot,
  freeSlots,
  refuseSlots,
  type SlotRange,
} from "./slots.ts";
import { findCycle, findCycleThrough, passesWaiters } from "./wait_graph.ts";
import { YieldNotices } from "./yield_notices.ts";

/** Options of a lock table. */
export interface LockTableOptions {
  readonly admitter: Admitter;
  readonly effects: EffectSink;
  readonly timers: Timers;
  readonly limits: LockTableLimits;
  /** Returns the Unix time in milliseconds at monotonic zero, for reporting wall-clock times. */
  readonly epochMs: () => number;
}

/** The modes and the request that another process has just blocked, and that must not be retried yet. */
interface Blocked {
  readonly modes: number;
  readonly request?: LockRequest | undefined;
  /** Set if this slot of a semaphore is the only one that may have become free. */
  readonly exceptSlot?: number;
}

/**
 * The result of reserving a request's names: all are admitted, some admissions are pending, or one failed.
 */
type ReserveOutcome = "granted" | "later" | Fault;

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
  /** Identifies the previous daemon in its grace marks. */
  readonly run: number;
  /** How many restarts ago the state was saved. Waiters from older generations are served first. */
  readonly generations: number;
}

/** Subtracted from a restored arrival number once per generation, so that older waits sort first. */
const GENERATION_OFFSET = 2 ** 36;
/** The number of fractional tie-breakers for waits that different daemons gave the same arrival number. */
const TIE_BREAKERS = 2 ** 10;
const NONE_BLOCKED: Blocked = { modes: 0 };
/**
 * If more names than this are released at once, admissions are released in batches in case the disk is slow.
 */
const BULK_THRESHOLD = 256;
/** A queue with this many multi-name waiters is searched only after one of their blockers has gone. */
const LONG_QUEUE = 64;

/** The lock table. */
export class LockTable {
  readonly sessions = new Map<SessionId, SessionLocks>();
  /** The names that are held or waited for. */
  readonly resources: Resources = new Resources();
  /** The number of held locks. A multi-name lock counts once. */
  lockCount = 0;
  /** How many values were refused because of a limit. */
  valuesRefused = 0;
  #observer: TableObserver | undefined;
  readonly #admitter: Admitter;
  readonly #emit: EffectSink;
  readonly #responder: Responder;
  readonly #yields: YieldNotices;
  protected readonly expiry: Expiry;
  readonly #limits: LockTableLimits;
  readonly #epochMs: () => number;
  readonly #deadlines: Deadlines<Waiter>;
  readonly #timers: Timers;
  /** Restored waits that have not been checked for deadlocks yet. */
  readonly #unchecked = new Set<LockRequest>();
  readonly #nextCheck: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#checkRestoredWaits(now) };
  /** Distinct names in use, per account. */
  readonly #fileQuotas: Quotas;
  /** Names in use per account, counted once for each lock or wait. */
  readonly #lockQuotas: Quotas;
  /** Bytes of long names and metadata, per account. */
  readonly #metadataQuotas: Quotas;
  /** The part of each account's lock count that is set aside for resumable sessions. See {@link reserve}. */
  protected readonly reserved: Map<string, number> = new Map();
  #arrivals = 0;

  constructor({ admitter, effects, timers, limits, epochMs }: LockTableOptions) {
    this.#timers = timers;
    this.#deadlines = new Deadlines(timers, (waiter, now) => this.#expire(waiter, now));
    this.#admitter = admitter;
    this.#emit = effects;
    this.#responder = new Responder(effects, { epochMs, admitter });
    this.#yields = new YieldNotices(effects, epochMs);
    this.expiry = new Expiry({
      deadlines: this.#deadlines,
      emit: effects,
      lose: (lock, reason, now) =>
        lock.isKept ? this.#endMinimumHold(lock, now) : this.#lose([lock.entry], now, reason),
    });
    this.#limits = limits;
    this.#epochMs = epochMs;
    this.#fileQuotas = new Quotas("lockFilesMax", limits.lockFilesMax ?? Infinity);
    this.#lockQuotas = new Quotas("locksMax", limits.locksMax ?? Infinity);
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

  /** Sets or removes the observer, and reports the restored locks and waits to it. */
  observe(observer: TableObserver | undefined): void {
    this.#observer = observer;
    if (!observer?.onRestore) return;
    for (const request of this.allRequests()) {
      observer.onRestore(request);
      if (request.state === "waiting") this.#observeBlocked(request);
    }
  }

  /** Yields all locks and waits. */
  protected *allRequests(): Generator<LockRequest> {
    for (const { requests } of this.sessions.values()) yield* requests.values();
  }

  // Sessions

  /** Registers a session. */
  openSession(id: SessionId, client?: ClientProfile, _now?: number, params?: Partial<SessionParams>): void {
    assert(!this.sessions.has(id), "a session is opened once");
    this.sessions.set(id, new SessionLocks(id, client, params, this.#lockQuotas, this.#metadataQuotas));
  }

  /**
   * Removes a session with all its locks and waits, without emitting effects for that session. Minimum
   * holds remain. With `mayResume`, the locks can still be restored from the journal, so none is kept, and
   * watches get no `lost` events.
   */
  endSession(id: SessionId, now: number, { mayResume = false, ending = CLOSED } = {}): void {
    const session = this.sessions.get(id);
    if (!session) return;
    this.sessions.delete(id);
    const requests = [...session.requests.values()];
    const touched = resourcesOfAll(requests);
    for (const request of requests) {
      const isKept = !mayResume && request.state === "held" && minimumHoldEndMs(request) > now;
      if (request.state !== "held") this.#responder.gaveUp(request, "session");
      else if (!mayResume && !isKept) this.#responder.publish("lost", request, "session");
      if (request.conversion) this.#failConversion(request.conversion, ending);
      this.#end(request, ending);
      if (isKept) this.#keep(request, now);
    }
    const isBulk = touched.size > BULK_THRESHOLD;
    for (const resource of touched) this.#reevaluate(resource, now, NONE_BLOCKED, isBulk);
  }

  /** Sets aside `count` units of an account's `locksMax` quota for sessions that it may still resume. */
  protected reserve(account: string, count: number): void {
    const change = count - (this.reserved.get(account) ?? 0);
    if (change < 0) this.#lockQuotas.add(account, change);
    // Add units one at a time, so that only those beyond the quota count as overage.
    for (let added = 0; added < change; added++) this.#lockQuotas.forceAdd(account);
    if (count > 0) this.reserved.set(account, count);
    else this.reserved.delete(account);
  }

  /** A hook for persistence, called whenever a request is queued, granted, modified or removed. */
  protected changed(_request: LockRequest): void {}

  /** A hook that persists the changes reported to {@link changed}. */
  commit(): void {}

  /**
   * Restores a lock or wait from a previous daemon. Returns false if the lock is no longer held, or an error
   * if it cannot be restored right now.
   */
  protected restore(
    session: SessionLocks,
    command: Acquire,
    saved: RestoredState,
    now: number,
  ): boolean | Fault {
    const { entries, sinceMs, ttlMs, run } = saved;
    const fraction = (++this.#arrivals % TIE_BREAKERS) / TIE_BREAKERS;
    const arrival = Math.floor(saved.arrival) - saved.generations * GENERATION_OFFSET + fraction;
    this.#arrivals = Math.max(this.#arrivals, Math.ceil(arrival));
    const request = new LockRequest(session, command, arrival, now);
    // On NFS a worker has already copied the record, which must be removed before the request is granted.
    request.isSaved = true;
    request.sinceMs = sinceMs;
    request.ttlMs = ttlMs;
    request.version = saved.version ?? request.id;
    request.entries = entries.map(({ name, mode }) => {
      return new QueueEntry(request, this.#resource(name, session.account), mode);
    });
    session.highestId = Math.max(session.highestId, request.id);
    const isWait = entries[0]?.token === 0;
    // Cap the deadline in case the wall clock was stepped back. Use the running clock, because the last
    // renewal may have happened after this batch started.
    const latestMs = Math.max(now, this.#timers.runningMs());
    const endsMs = Math.min(saved.endsMs, latestMs + (isWait ? command.waitMs : ttlMs));
    if (isWait) {
      request.dueMs = endsMs;
      this.#observer?.onRestore?.(request);
      this.#wait(request, undefined, now);
      return true;
    }
    for (const [index, entry] of request.entries.entries()) {
      const { resource, mode } = entry;
      entry.token = entries[index]?.token ?? 0;
      entry.valueOpen = entries[index]?.valueOpen ?? false;
      const modes = union(resource.admittedModes | MODE_BIT[mode]);
      const isHeld = this.#admitter.readmit?.(entry, run, modes, now) ?? false;
      if (isHeld === true) {
        // An open value was written by this holder, so it is not the value that was read at the grant.
        entry.value = entry.valueOpen ? undefined : this.#admitter.value(resource.name);
        resource.newestToken(entry.token);
        resource.hold(entry);
        continue;
      }
      entry.token = 0;
      this.#rollBack(request, now);
      for (const { resource } of request.entries) this.#dropIfEmpty(resource);
      return isHeld;
    }
    request.state = "held";
    session.add(request);
    this.lockCount++;
    this.expiry.restore(request, endsMs, now);
    this.#observer?.onRestore?.(request);
    this.changed(request);
    return true;
  }

  /**
   * Refuses a restored session's expired waits, then checks the others for deadlocks, in batches. Cycles are
   * possible because other requests were queued while this session was absent. The caller must {@link retry}
   * the affected names.
   */
  protected checkWaits({ requests }: SessionLocks, now: number): void {
    for (const request of requests.values()) {
      if (request.state !== "waiting") continue;
      if (request.dueMs > now) this.#unchecked.add(request);
      else {
        this.#responder.overdue(request);
        this.#responder.gaveUp(request);
        this.#end(request, TIMED_OUT);
      }
    }
    this.#checkRestoredWaits(now);
  }

  #checkRestoredWaits(now: number): void {
    for (const request of this.#unchecked) {
      this.#unchecked.delete(request);
      const cycle = request.state === "waiting" ? findCycleThrough(request) : undefined;
      if (cycle) {
        this.#responder.deadlocked(request, cycle);
        this.#responder.gaveUp(request);
        this.#end(request, DEADLOCK);
        for (const { resource } of request.entries) this.#reevaluate(resource, now);
      }
      if (this.#timers.isOverBudget(now)) break;
    }
    if (this.#unchecked.size > 0) this.#timers.set(this.#nextCheck, now);
  }

  /** Sends a yield notice for each of the session's locks that has opted in and blocks a waiter. */
  resendYieldNotices(id: SessionId): void {
    this.#yields.onHold(this.sessions.get(id)?.requests.values());
  }

  // Commands

  /** Grants, queues or refuses a request. The outcome is emitted as an effect, possibly later. */
  acquire(command: Acquire, now: number): void {
    const { session: sessionId, request: id, names } = command;
    const session = this.sessions.get(sessionId);
    if (!session) {
      const message = "Cannot lock: the session has ended. Open a new session.";
      return this.#responder.refused(sessionId, id, { code: "SESSION_GONE", message });
    }
    if (id <= session.highestId || session.conversions.has(id)) return this.#handleRetry(session, command);
    session.highestId = id;
    const isPlain = names.length === 1 && command.take === undefined && command.slots === undefined;
    if (isPlain && this.resources.isUnused(names[0]!)) return this.#acquireUnused(session, command, now);
    const refusal = this.#refuseOverLimit(session, command) ?? refuseSlots(this.resources, command);
    if (refusal) return this.#responder.refused(sessionId, id, refusal);
    const request = new LockRequest(session, command, ++this.#arrivals, now);
    const entries = request.entries = this.#entriesFor(request);
    // A request that passes waiters can close a cycle even if it is granted at once.
    const cycle = !isBlockedLocally(request) && passesWaiters(request) && findCycle(request);
    if (cycle) {
      this.#responder.deadlocked(request, cycle);
      this.#observeRefusal(request, DEADLOCK);
      for (const { resource } of entries) this.#dropIfEmpty(resource);
      return;
    }
    this.#decide(request, entries, this.#reserveNew(request, now), now);
    if (command.supersedes && session.requests.has(id)) this.#supersede(request, now);
  }

  /** Tries to reserve the names of a new request. Returns undefined if this daemon's sessions block it. */
  #reserveNew(request: LockRequest, now: number): ReserveOutcome | QueueEntry | undefined {
    if (request.command.slots === undefined) {
      return isBlockedLocally(request) ? undefined : this.#reserve(request, now);
    }
    return this.#reserveSlots(request, { from: firstUncontestedSlot(request.entry.resource, request) }, now);
  }

  /** Refuses the waiters that a new request replaces [P-111]. */
  #supersede(newer: LockRequest, now: number): void {
    const { command, session: { subject } } = newer;
    const waiters = [...this.resources.get(command.names[0]!)?.queue?.inOrder() ?? []];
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
    if (refusal) return this.#responder.refused(session.id, command.request, refusal);
    const request = new LockRequest(session, command, ++this.#arrivals, now);
    const resource = this.#createResource(command.names[0]!, session.account);
    const entries = request.entries = [new QueueEntry(request, resource, command.mode)];
    const outcome = this.#reserve(request, now);
    if (outcome === "granted") this.#grant(request, now);
    else this.#decide(request, entries, outcome, now);
  }

  /** Releases a lock, if the session holds it. */
  release(command: Release, now: number): void {
    const held = this.#held(command, "release");
    if (!held) return;
    const { session, request, lock } = command;
    this.#end(held, RELEASED);
    this.#emit({ type: "released", session, request, lock });
    if (command.isWithdrawn) this.#responder.publish("released", held);
    else this.#publishOrKeep(held, now);
    const { resource } = held.entry;
    // Usually there is nobody to promote.
    if (held.entries.length === 1 && resource.empty && resource.slot === 0) this.#settle(resource, now);
    else for (const { resource } of held.entries) this.#reevaluate(resource, now);
  }

  /**
   * Releases the session's locks and emits their count. Only locks requested before this command are
   * affected, so a retry cannot release newer locks. Waiting requests stay queued.
   */
  releaseAll(id: SessionId, command: number, now: number): void {
    const requests = [...this.sessions.get(id)?.requests.values() ?? []];
    const held = requests.filter((request) => request.state === "held" && request.id < command);
    for (const request of held) {
      this.#end(request, RELEASED);
      this.#publishOrKeep(request, now);
    }
    const ended = held.map((request) => request.id);
    // Emitted before the session's own waits are granted, so that its client does not count those as
    // released.
    this.#emit({ type: "released-all", session: id, request: command, locks: held.length, ended });
    const touched = resourcesOfAll(held);
    const isBulk = touched.size > BULK_THRESHOLD;
    for (const resource of touched) this.#reevaluate(resource, now, NONE_BLOCKED, isBulk);
  }

  /** Converts a lock atomically: the old mode stays held until the new mode is granted. */
  convert(command: Convert, now: number): void {
    const { session, request: id, mode, waitMs } = command;
    const held = this.#held(command, "convert");
    if (!held) return;
    const { entry, conversion } = held;
    if (conversion?.id === id && conversion.mode === mode) return;
    const { requests, conversions } = held.session;
    const isUsed = requests.has(id) || conversions.has(id);
    const refusal = refuseConversion(held, command, { isUsed, now });
    if (refusal) return this.#responder.refused(session, id, refusal);
    if (!covers(entry.mode, mode)) {
      return this.#convertUp(new Conversion(entry, id, mode, waitMs, ++this.#arrivals, now), now);
    }
    // Converting downward or to the same mode never blocks, and keeps the token.
    if (entry.valueOpen && !covers(mode, "PW")) this.#closeValue(entry, "released");
    // This may be the retry of an upward conversion, whose response needs a value. After a restart, only the
    // value that the holder wrote is available.
    if (entry.valueOpen) entry.value ??= this.#admitter.value(entry.resource.name);
    const changes = entry.mode !== mode;
    if (changes) {
      this.#observer?.onConvert?.(held);
      entry.resource.change(entry, mode);
    }
    this.#raiseVersion(held);
    this.#responder.converted(id, entry);
    if (!changes) return;
    this.#responder.publish("converted", held);
    // Converting to NL releases the admission. Commit first, because a lock still journaled in its old mode
    // could not be restored without that admission.
    if (mode === "NL") this.commit();
    this.#reevaluate(entry.resource, now);
  }

  /** Renews a lock: at least until the end of its minimum hold, but never beyond its `maxHold`. */
  renew(renewal: Renew, now: number): void {
    const held = this.#held(renewal, "renew");
    if (!held) return;
    const refusal = renewal.changesNothing ? undefined : this.#changeLifetime(held, renewal, now);
    if (refusal) return this.#responder.refused(renewal.session, renewal.request, refusal);
    this.#raiseVersion(held);
    this.#observer?.onRenew?.(held);
    this.#emit(renewed(renewal, held, { now, epochMs: this.#epochMs() }));
  }

  /** Applies a renewal's TTL and minimum hold, or changes nothing and returns the store's error. */
  #changeLifetime(held: LockRequest, renewal: Renew, now: number): Fault | undefined {
    const { ttlMs, command } = held;
    const { atLeastMs, limitMs = Infinity, extendsOnly = false } = renewal;
    const keepsMinimumHold = extendsOnly && now + (atLeastMs ?? 0) < minimumHoldEndMs(held);
    if (atLeastMs !== undefined && !keepsMinimumHold) {
      held.command = { ...command, atLeastMs, atLeastFromMs: Math.ceil(now - held.sinceMs) };
    }
    const newTtlMs = Math.max(renewal.ttlMs ?? ttlMs, Math.ceil(minimumHoldEndMs(held) - now));
    const keepsExpiry = extendsOnly && now + newTtlMs < held.endsMs;
    if (!keepsExpiry) held.ttlMs = newTtlMs;
    for (const entry of held.entries) {
      const refusal = this.#admitter.extend?.(entry);
      if (!refusal) continue;
      held.ttlMs = ttlMs;
      held.command = command;
      return refusal;
    }
    if (!keepsExpiry) this.expiry.restart(held, now, Math.max(now + limitMs, minimumHoldEndMs(held)));
    return undefined;
  }

  /** Stores a value for later holders. */
  setValue(command: SetValue): void {
    const held = this.#held(command, "set the value of");
    if (!held) return;
    const refusal = refuseValue(held, held.entry.mode) ??
      this.#admitter.setValue(command, held.entry.resource.name, held.session.account);
    if (typeof refusal === "object") {
      if (refusal.code === "LIMIT") this.valuesRefused++;
      return this.#responder.refused(command.session, command.request, refusal);
    }
    held.entry.valueOpen = true;
    this.#raiseVersion(held);
    if (refusal !== "later") this.valueSet(command, undefined);
  }

  /** Responds to a `set` command. Also called when an asynchronous write completes. */
  valueSet({ session, request, lock }: SetValue, refusal: Fault | undefined): void {
    if (refusal) this.#responder.refused(session, request, refusal);
    else this.#emit({ type: "value-set", session, request, lock });
  }

  /** Returns the lock of a session, if it is held. */
  lockOf({ session, lock }: Pick<LockCommand, "session" | "lock">): LockRequest | undefined {
    const held = this.sessions.get(session)?.requests.get(lock);
    return held?.state === "held" ? held : undefined;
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
    } else this.#abortWait(request, { code: "CANCELLED", message: "The request was cancelled." });
    for (const { resource } of request.entries) this.#reevaluate(resource, now);
    return was;
  }

  /**
   * Breaks the locks on a name that have the given token, in any session. Fails if there are none.
   *
   * @param abandoned The holders at dead daemons whose locks the caller has broken, or the error it hit.
   */
  break(command: Break, now: number, abandoned: readonly Party[] | Fault = []): void {
    const { session, request, name, reason, by } = command;
    const { targets, other } = findBreakTargets(this.resources, command);
    if ("code" in abandoned) return this.#responder.refused(session, request, abandoned);
    if (targets.length + abandoned.length === 0) {
      return this.#responder.refused(session, request, this.#nothingToBreak(command, other));
    }
    const parties = targets.map((entry) => partyOf(entry, this.#epochMs()));
    parties.push(...abandoned.slice(0, BREAK_LOCKS_MAX));
    this.#emit({ type: "broken", session, request, parties });
    this.#lose(targets, now, "broken", { by, why: reason });
    for (const party of abandoned) {
      this.#responder.onEvent?.({ what: "broken", name, party, reason });
      this.#observer?.onAbandonedEnd?.(name, party, { outcome: "broken", by, why: reason });
    }
    if (abandoned.length > 0) this.retry(name, now);
  }

  /** Explains why no lock matches a break. `other` is a local holder with a different token, if any. */
  #nothingToBreak(command: Break, other: QueueEntry | undefined): Fault {
    const { name, slot = 0 } = command;
    const subject = `Cannot break ${describeBreak(command)}`;
    if (other) return { code: "STALE_TOKEN", message: `${subject}: it is held with token ${other.token}.` };
    const holder = slot > 0 ? undefined : this.#admitter.externalHolder(name);
    return { code: "NOT_HELD", message: `${subject}: ${describeExternalHolder(holder)}.` };
  }

  // Callbacks from the Admitter implementation

  /** Re-evaluates a name's waiters, because another process may have released it. */
  retry(name: string, now: number): void {
    const queue = this.resources.get(name)?.queue;
    if (queue) queue.isSearched = false;
    const slot = slotOf(name);
    this.#reevaluate({ name }, now, slot > 0 ? { modes: 0, exceptSlot: slot } : NONE_BLOCKED);
  }

  /** Revokes the locks on a name whose admission was lost, and notifies the holders. Waiters stay queued. */
  lose(name: string, reason: LossReason, now: number): void {
    const resource = this.resources.get(name);
    if (!resource) return;
    const held = [...resource.held];
    this.#lose(held, now, reason);
    // Requeue in arrival order rather than admission order, to preserve FIFO.
    for (const entry of held.sort((a, b) => a.request.arrival - b.request.arrival)) {
      const isAdmitted = entry.request.state === "admitting" && !entry.isAdmissionPending;
      if (isAdmitted) this.#admissionFailed(entry, "external", now);
    }
    this.retry(name, now);
  }

  /** Handles the result of an admission that returned `"later"`. */
  admitted(candidate: Candidate, result: Exclude<Admission, "later">, now: number): void {
    if (candidate instanceof QueueEntry) this.#entryAdmitted(candidate, result, now);
    else this.#conversionAdmitted(candidate, result, now);
  }

  /**
   * Refuses all waiters except those of exempt sessions, and grants those that are then free. Held locks are
   * not affected.
   */
  refuseWaiters(refusal: Fault, now: number, isExempt: (session: SessionId) => boolean = () => false): void {
    const touched = new Set<Resource>();
    for (const resource of this.resources.values()) if (resource.waiting > 0) touched.add(resource);
    for (const { id, requests, conversions } of this.sessions.values()) {
      if (isExempt(id)) continue;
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
    this.changed(lock);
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
    return refuseLock(session, command, this.#limits, this.#lockQuotas, this.reserved) ??
      refuseMetadata(session, command, this.#metadataQuotas) ??
      this.#refuseNames(session, command.names);
  }

  /** Returns an error if the names that are not yet in use would exceed the account's lock file quota. */
  #refuseNames({ account }: SessionLocks, names: readonly string[]): Fault | undefined {
    if (this.#fileQuotas.refusal(account, names.length) === undefined) return undefined;
    let newCount = 0;
    for (const name of names) if (this.#hasLockFile(name) && !this.resources.has(name)) newCount++;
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
    if (this.#hasLockFile(name)) this.#fileQuotas.forceAdd(account);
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
    if (isRemoved && this.#hasLockFile(resource.name)) this.#fileQuotas.add(resource.account, -1);
  }

  #hasLockFile(name: string): boolean {
    return this.#admitter.hasLockFile?.(name) ?? true;
  }

  /**
   * Grants, queues or refuses a new request that has tried to reserve `entries`. Without an outcome, it is
   * blocked by this daemon's sessions.
   */
  #decide(
    request: LockRequest,
    entries: readonly QueueEntry[],
    outcome: ReserveOutcome | QueueEntry | undefined,
    now: number,
  ): void {
    const { session, id } = request;
    if (outcome === "granted") {
      this.#grant(request, now);
      // The grant may mean that an external holder has just left, which could unblock other waiters too.
      for (const { resource } of entries) if (resource.waiting > 0) this.#reevaluate(resource, now);
    } else if (outcome === "later") this.#awaitAdmissions(request, now);
    else if (outcome !== undefined && !(outcome instanceof QueueEntry)) {
      this.#responder.refused(session.id, id, outcome);
      this.#observer?.onEnd(request, endingOf(outcome));
    } else this.#queueOrRefuse(request, outcome, now);
    for (const { resource } of entries) this.#dropIfEmpty(resource);
  }

  /** Handles a new request that is blocked. `external` is the entry blocked by another process, if any. */
  #queueOrRefuse(request: LockRequest, external: QueueEntry | undefined, now: number): void {
    if (request.command.waitMs === 0) {
      this.#responder.blocked(request, "BUSY");
      return this.#observeRefusal(request, BUSY);
    }
    const refusal = refuseWait(request, this.#limits);
    if (refusal) {
      this.#responder.refused(request.session.id, request.id, refusal);
      return this.#observeRefusal(request, endingOf(refusal));
    }
    const cycle = findCycle(request);
    if (!cycle) return this.#wait(request, external, now);
    this.#responder.deadlocked(request, cycle);
    this.#observeRefusal(request, DEADLOCK);
  }

  #observeBlocked(waiter: Waiter): void {
    this.#observer?.onBlocked?.(waiter, this.#responder.firstBlocker(waiter));
  }

  /** Reports a blocked request that is refused instead of queued. */
  #observeRefusal(waiter: Waiter, ending: Ending): void {
    this.#observeBlocked(waiter);
    this.#observer?.onEnd(waiter, ending);
  }

  /**
   * Requests admission for every name of a request, reserving all or none. If another process blocks a name,
   * returns the entry for that name.
   */
  #reserve(request: LockRequest, now: number): ReserveOutcome | QueueEntry {
    const { entries, hasWaited, requiredCount } = request;
    if (requiredCount < entries.length) return this.#reserveSome(request, now);
    const external = (hasWaited || entries.length > 1) &&
      entries.find((entry) => this.#admitter.isBlockedExternally(entry));
    if (external) return external;
    let outcome: ReserveOutcome = "granted";
    for (const entry of entries) {
      const { resource, mode } = entry;
      const admission = this.#admitter.admit(entry, union(resource.admittedModes | MODE_BIT[mode]), now);
      if (typeof admission === "number") entry.token = admission;
      else if (admission === "later") {
        entry.isAdmissionPending = true;
        outcome = "later";
      } else {
        this.#rollBack(request, now);
        return admission === "external" ? entry : admission;
      }
      resource.hold(entry);
    }
    return outcome;
  }

  /**
   * The any-of variant of `#reserve`. Requests admission for the required number of names and drops the other
   * entries from the request, or returns a blocked entry if too few are free. `chosen` lists the leading
   * entries that are already reserved.
   */
  #reserveSome(
    request: LockRequest,
    now: number,
    chosen: QueueEntry[] = [],
  ): ReserveOutcome | QueueEntry {
    const { requiredCount, command: { waitMs } } = request;
    const entries = request.entries.slice(chosen.length);
    let external = entries.find((entry) => this.#admitter.isBlockedExternally(entry)) ?? request.entry;
    const free = entries.filter((entry) =>
      entry.resource.canGrant(entry) && !this.#admitter.isBlockedExternally(entry)
    );
    for (const [index, entry] of free.entries()) {
      if (chosen.length + free.length - index < requiredCount) break;
      const { resource, mode } = entry;
      const admission = this.#admitter.admit(entry, union(resource.admittedModes | MODE_BIT[mode]), now);
      if (admission === "external") {
        external = entry;
        if (waitMs > 0) this.#admitter.awaitExternal(resource.name, mode, now);
        continue;
      }
      if (typeof admission === "object") {
        this.#rollBack(request, now);
        return admission;
      }
      if (typeof admission === "number") entry.token = admission;
      else entry.isAdmissionPending = true;
      resource.hold(entry);
      chosen.push(entry);
      if (chosen.length < requiredCount) continue;
      request.entries = chosen;
      return chosen.some(({ isAdmissionPending }) => isAdmissionPending) ? "later" : "granted";
    }
    this.#rollBack(request, now);
    return external;
  }

  /**
   * The semaphore variant of `#reserve`. Requests admission for the lowest free slots in `range` and makes
   * them the request's entries, or returns undefined if too few are free. `chosen` lists the slots that are
   * already reserved.
   */
  #reserveSlots(
    request: LockRequest,
    range: SlotRange,
    now: number,
    chosen: QueueEntry[] = [],
  ): ReserveOutcome | undefined {
    const { session, command, command: { mode }, requiredCount } = request;
    const candidates: string[] = [];
    let fault: Fault | undefined;
    for (const name of freeSlots(this.resources, command, range)) {
      if (this.#admitter.isBlockedExternally({ resource: { name }, mode, request })) continue;
      candidates.push(name);
      // Request no admission until there are enough candidates.
      if (chosen.length + candidates.length < requiredCount) continue;
      fault = this.#refuseNames(session, candidates);
      for (const slot of candidates.splice(0)) {
        const result: QueueEntry | "external" | Fault = fault ?? this.#reserveSlot(request, slot, now);
        if (result instanceof QueueEntry) chosen.push(result);
        else if (result !== "external") fault = result;
        else if (command.waitMs > 0) this.#admitter.awaitExternal(slot, mode, now);
      }
      if (fault) break;
      if (chosen.length < requiredCount) continue;
      request.entries = chosen;
      return chosen.some(({ isAdmissionPending }) => isAdmissionPending) ? "later" : "granted";
    }
    for (const entry of chosen) this.#unreserve(entry, now);
    return fault;
  }

  /** Requests admission for one slot, and returns its entry if the admission is granted or pending. */
  #reserveSlot(request: LockRequest, name: string, now: number): QueueEntry | "external" | Fault {
    const resource = this.#resource(name, request.session.account);
    const entry = new QueueEntry(request, resource, request.command.mode);
    const admission = this.#admitter.admit(entry, entry.mode, now);
    if (typeof admission === "number") entry.token = admission;
    else if (admission === "later") entry.isAdmissionPending = true;
    else {
      // Slot 0 has the queue, which the caller still needs.
      if (resource.slot > 0) this.#dropIfEmpty(resource);
      return admission;
    }
    resource.hold(entry);
    return entry;
  }

  /** Gives up an entry's reservation. An entry with a pending admission stays behind as an orphan. */
  #unreserve(entry: QueueEntry, now: number): void {
    const { resource } = entry;
    if (entry.isAdmissionPending) entry.orphan = true;
    else resource.drop(entry);
    this.#admitter.settle(resource.name, union(resource.admittedModes), now);
    if (resource.slot > 0) this.#dropIfEmpty(resource);
  }

  /** Rolls back a request's reservations and gives it fresh entries. */
  #rollBack(request: LockRequest, now: number): void {
    request.entries = request.entries.map((entry) => {
      const { resource, reserved, mode } = entry;
      if (reserved) this.#unreserve(entry, now);
      else if (resource.slot > 0) this.#dropIfEmpty(resource);
      return reserved ? new QueueEntry(request, resource, mode) : entry;
    });
    const { names, slots } = request.command;
    if (request.entries.length < names.length || slots !== undefined) {
      request.entries = this.#entriesFor(request);
    }
  }

  /** WAITING or ADMITTING → HELD. */
  #grant(request: LockRequest, now: number): void {
    request.state = "held";
    request.sinceMs = now;
    for (const entry of request.entries) {
      const overtaken = entry.mode === "NL" && entry.resource.holdersIn(MODE_BIT.EX).next().value;
      // This NL lock is overtaking an EX request that has its token but is still awaiting admission for other
      // names. A newer token would raise the EX token to one that the next CR lock also gets, so reuse the EX
      // token.
      if (overtaken && overtaken.request.state === "admitting" && !overtaken.isAdmissionPending) {
        entry.token = overtaken.token;
      }
      entry.token = entry.resource.newestToken(entry.token);
      entry.value = this.#admitter.value(entry.resource.name);
    }
    request.session.add(request);
    this.lockCount++;
    this.expiry.restart(request, now);
    this.changed(request);
    this.#observer?.onGrant?.(request);
    this.#responder.granted(request, true);
    if (request.command.yieldNotice) this.#yields.onHold([request]);
  }

  /** → ADMITTING: the request keeps its reservations while its admissions are pending. */
  #awaitAdmissions(request: LockRequest, now: number): void {
    request.state = "admitting";
    request.session.add(request);
    if (request.heapIndex !== -1) return;
    if (request.command.waitMs === 0) request.dueMs = now + TRY_ADMISSION_MS;
    if (request.dueMs !== Infinity) this.#deadlines.add(request);
  }

  /** → WAITING: queues a request. `external` is the entry blocked by another process, if any. */
  #wait(request: LockRequest, external: QueueEntry | undefined, now: number): void {
    request.state = "waiting";
    request.session.add(request);
    request.session.addWait(request);
    for (const entry of request.entries) entry.resource.enqueue(entry);
    if (request.dueMs !== Infinity && request.heapIndex === -1) this.#deadlines.add(request);
    if (external) this.#admitter.awaitExternal(external.resource.name, external.mode, now);
    this.changed(request);
    if (request.hasWaited) return;
    request.hasWaited = true;
    this.#observeBlocked(request);
    this.#responder.publish("waiting", request);
    this.#yields.onWait(request);
  }

  /** Sends yield notices because another daemon is waiting for `name` in `mode`. NL means no waiter. */
  notifyExternalWait(name: string, mode: Mode, now: number): void {
    const resource = this.resources.get(name);
    if (resource) this.#yields.onExternalWait(resource, mode, now);
  }

  /**
   * → ENDED: unlinks a request, leaving entries with a pending admission as orphans. A value that the holder
   * has set stays valid only if the lock is released.
   */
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
      for (const entry of entries) entry.resource.queue?.remove(entry);
      return session.removeWait(request);
    }
    if (state === "held") this.lockCount--;
    for (const entry of entries) {
      if (entry.valueOpen) this.#closeValue(entry, ending === RELEASED ? "released" : "died");
      if (entry.isAdmissionPending) entry.orphan = true;
      else entry.resource.drop(entry);
    }
  }

  #forget(request: LockRequest, ending: Ending): void {
    this.#observer?.onEnd(request, ending);
    this.#deadlines.remove(request);
    request.session.remove(request);
    request.state = "ended";
    this.changed(request);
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
    this.openSession(id, client, now, { account });
    const session = this.sessions.get(id)!;
    // It has no owner, because it expires whatever its former owner is waiting for.
    const command = {
      ...ended.command,
      session: id,
      owner: undefined,
      yieldNotice: undefined,
      ttlMs: undefined,
    };
    const kept = new LockRequest(session, command, arrival, sinceMs);
    kept.state = "held";
    kept.entries = entries.map(({ resource, mode, token }) => {
      return Object.assign(new QueueEntry(kept, resource, mode), { token });
    });
    for (const entry of kept.entries) entry.resource.hold(entry);
    session.highestId = kept.id;
    session.add(kept);
    this.lockCount++;
    this.expiry.restore(kept, Math.min(minimumHoldEndMs(ended), ended.endsMs), now);
    this.changed(kept);
    this.#observer?.onGrant?.(kept);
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
    this.#responder.gaveUp(request);
    this.#end(request, endingOf(refusal));
  }

  /** Finalizes the value that the entry's holder has set. */
  #closeValue(entry: QueueEntry, how: "released" | "died"): void {
    entry.valueOpen = false;
    this.#admitter.closeValue(entry.resource.name, how);
  }

  /** Handles the deadline of a wait or of a lock. */
  #expire(due: Waiter, now: number): void {
    if (due instanceof Conversion) {
      this.#responder.timedOut(due, due.waitMs);
      this.#abortConversion(due, TIMED_OUT);
      this.#reevaluate(due.resource, now);
    } else if (due.state === "held") this.expiry.onDue(due, now);
    else {
      this.#responder.timedOut(due, due.command.waitMs);
      this.#responder.gaveUp(due);
      this.#end(due, TIMED_OUT);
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
    const ending: Ending = reason === "store" || reason === "session"
      ? { outcome: "failed", why: "the store lost the lock" }
      : { outcome: reason, ...cause };
    const lost = entries.filter(({ request, orphan }) => request.state === "held" && !orphan);
    for (const entry of lost) {
      this.#end(entry.request, ending);
      this.#responder.lost(entry, reason, cause?.why);
      if (entry.request.isKept) this.endSession(entry.request.session.id, now);
    }
    for (const resource of resourcesOfAll(lost.map(({ request }) => request))) {
      this.#reevaluate(resource, now);
    }
  }

  // Promotion of waiters

  /**
   * Grants the conversions and waiters of a name that are no longer blocked, then downgrades the admission to
   * the modes still held. Cascades to any other names that this affects. The `blocked` modes are skipped
   * until the next {@link retry}.
   */
  #reevaluate({ name }: Pick<Resource, "name">, now: number, blocked = NONE_BLOCKED, isBulk = false): void {
    const semaphore = withoutSlot(name);
    // The waiters for a slot are queued on the semaphore's own name.
    if (semaphore !== name && this.resources.get(semaphore)?.waiting) {
      this.#reevaluate({ name: semaphore }, now, blocked, isBulk);
    }
    const resource = this.resources.get(name);
    // An asynchronous admission may complete after the name has gone out of use.
    if (!resource) return this.#admitter.settle(name, "NL", now);
    const touched = new Set([resource]);
    // Set iteration also visits the resources that the loop adds.
    for (const each of touched) {
      touched.delete(each);
      const skipped = each === resource ? blocked : NONE_BLOCKED;
      if (each.conversions.size > 0) this.#promoteConversions(each, now, skipped.modes);
      if (each.queue?.size && !canSkipSearch(each)) {
        this.#promoteWaiters(each, { now, skipped, touched });
      }
      if (each.queue?.slotsMax && this.#promoteSlotWaiter(each, skipped.exceptSlot, now)) {
        // The next waiter may be content with other slots.
        blocked = { modes: blocked.modes, request: blocked.request };
        touched.add(each);
        continue;
      }
      this.#settle(each, now, isBulk);
    }
  }

  /** Downgrades a name's admission to the modes still held, and forgets the name if it is unused. */
  #settle(resource: Resource, now: number, isBulk = false): void {
    this.#admitter.settle(resource.name, union(resource.admittedModes), now, isBulk);
    this.#dropIfEmpty(resource);
  }

  /** Grants the next waiters of a name. Names that must be processed again are added to `touched`. */
  #promoteWaiters(
    resource: Resource,
    { now, skipped, touched }: { now: number; skipped: Blocked; touched: Set<Resource> },
  ): void {
    let { modes } = skipped;
    const tried = new Set([skipped.request]);
    const isBlockedExternally = (entry: QueueEntry) =>
      entry.request.entries.length > 1 && this.#admitter.isBlockedExternally(entry);
    const isFree = (entry: QueueEntry) =>
      (entry.resource === resource || entry.resource.canGrant(entry)) && !isBlockedExternally(entry);
    // An any-of request that is externally blocked here is still found through its other names' queues.
    const ready = (entry: QueueEntry) =>
      entry.request.command.slots === undefined && !tried.has(entry.request) && isFree(entry) &&
      hasEnough(entry.request, isFree);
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
      for (const entry of entries) entry.resource.queue?.remove(entry);
      const outcome = this.#reserve(request, now);
      if (outcome instanceof QueueEntry) {
        for (const entry of request.entries) entry.resource.enqueue(entry);
        tried.add(request);
        this.#admitter.awaitExternal(outcome.resource.name, outcome.mode, now);
        const needsAll = request.requiredCount === entries.length;
        const isRefusedHere = outcome.resource === resource && needsAll && isBlockedExternally(outcome);
        if (request.entries.length === 1 || isRefusedHere) modes |= MODE_BIT[head.mode];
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
      for (const head of resource.queue?.grantable(() => resource.modesAhead, () => modes, ready) ?? []) {
        promote(head);
        found++;
      }
    } while (found > 0);
    resource.queue!.isSearched = true;
  }

  /**
   * Grants or refuses one waiter of a semaphore. Returns false if all must keep waiting. `polled` is a slot
   * that another process held. Each such slot is polled separately, so a poll need not check the others.
   */
  #promoteSlotWaiter(resource: Resource, polled: number | undefined, now: number): boolean {
    for (const [waiter, from] of firstInLine(resource)) {
      const { request } = waiter;
      const isPoll = polled !== undefined && request.requiredCount === 1;
      const range = isPoll ? { from: Math.max(from, polled), end: polled + 1 } : { from };
      const outcome = this.#reserveSlots(request, range, now);
      if (outcome === undefined) continue;
      resource.queue!.remove(waiter);
      this.#endWait(request, outcome, now);
      return true;
    }
    return false;
  }

  /** WAITING → HELD, ADMITTING or ENDED, for a request that has left its queues. */
  #endWait(request: LockRequest, outcome: ReserveOutcome, now: number): void {
    request.session.removeWait(request);
    if (outcome === "granted") this.#grant(request, now);
    else if (outcome === "later") this.#awaitAdmissions(request, now);
    else {
      this.#responder.refused(request.session.id, request.id, outcome);
      this.#responder.gaveUp(request);
      this.#forget(request, endingOf(outcome));
    }
  }

  /** Handles the result of an entry's asynchronous admission. */
  #entryAdmitted(entry: QueueEntry, result: Exclude<Admission, "later">, now: number): void {
    assert(entry.isAdmissionPending, "an admitted entry has a pending admission");
    const { request, resource } = entry;
    entry.isAdmissionPending = false;
    if (entry.orphan) resource.drop(entry);
    else if (typeof result !== "number") {
      resource.drop(entry);
      if (request.command.slots !== undefined) return this.#slotFailed(entry, result, now);
      const mayChoose = result === "external" && request.command.take !== undefined;
      return mayChoose ? this.#chooseAnother(entry, now) : this.#admissionFailed(entry, result, now);
    } else {
      entry.token = result;
      if (!request.entries.some(({ isAdmissionPending }) => isAdmissionPending)) this.#grant(request, now);
    }
    this.#reevaluate(resource, now);
  }

  /**
   * Replaces an externally blocked name of an ADMITTING any-of request with the next candidate. The search
   * continues where it stopped, because restarting from the first name might never reach the last.
   */
  #chooseAnother(blocked: QueueEntry, now: number): void {
    const { request, resource, mode } = blocked;
    const all = this.#entriesFor(request);
    const rest = all.slice(all.findIndex((entry) => entry.resource === request.entries.at(-1)?.resource) + 1);
    const chosen = request.entries.filter((entry) => entry !== blocked);
    request.entries = [...chosen, ...rest];
    const outcome = rest.length > 0 ? this.#reserveSome(request, now, chosen) : blocked;
    if (typeof outcome === "object") {
      return this.#admissionFailed(blocked, outcome instanceof QueueEntry ? "external" : outcome, now);
    }
    if (outcome === "granted") this.#grant(request, now);
    const waits = request.command.waitMs > 0;
    if (waits) this.#admitter.awaitExternal(resource.name, mode, now);
    if (resource.queue) resource.queue.isSearched = false;
    this.#reevaluate(resource, now, { modes: waits ? MODE_BIT[mode] : 0 });
    for (const entry of all) this.#dropIfEmpty(entry.resource);
  }

  /** Handles a slot whose admission failed. If another process holds the slot, tries the higher slots. */
  #slotFailed(failed: QueueEntry, result: "external" | Fault, now: number): void {
    const { request, resource, mode } = failed;
    const { entries, command: { waitMs } } = request;
    if (result !== "external") return this.#admissionFailed(failed, result, now);
    const uncontested = firstUncontestedSlot(this.resources.get(withoutSlot(resource.name)), request);
    const from = Math.max(uncontested, entries.at(-1)!.resource.slot + 1);
    const outcome = this.#reserveSlots(request, { from }, now, entries.filter((entry) => entry !== failed));
    if (typeof outcome !== "string") {
      // The other slots have been rolled back already.
      request.entries = [failed];
      return this.#admissionFailed(failed, outcome ?? "external", now);
    }
    if (outcome === "granted") this.#grant(request, now);
    if (waitMs > 0) this.#admitter.awaitExternal(resource.name, mode, now);
    this.#reevaluate(resource, now, { modes: 0, exceptSlot: resource.slot });
  }

  /** Rolls back an ADMITTING request after one of its admissions failed, then requeues or refuses it. */
  #admissionFailed(entry: QueueEntry, result: "external" | Fault, now: number): void {
    const { request } = entry;
    const waits = result === "external" && request.command.waitMs > 0;
    this.#rollBack(request, now);
    // An any-of request is not marked as tried, so that it can try its other names immediately.
    const tried = request.requiredCount === request.entries.length ? request : undefined;
    request.state = "waiting";
    if (waits) {
      this.#wait(request, entry, now);
      // Conversions that were waiting for this request are now ahead of it, which may create a cycle.
      for (const { resource, mode } of request.entries) {
        for (const conversion of [...resource.conversionsIn(CONFLICTS[mode])]) {
          this.#refuseIfDeadlocked(conversion);
        }
      }
    } else {
      if (result === "external") this.#responder.blocked(request, "BUSY");
      else this.#responder.refused(request.session.id, request.id, result);
      this.#responder.gaveUp(request);
      this.#forget(request, result === "external" ? BUSY : endingOf(result));
    }
    for (const { resource } of request.entries) {
      const modes = waits && resource === entry.resource ? MODE_BIT[entry.mode] : 0;
      if (resource.queue) resource.queue.isSearched = false;
      this.#reevaluate(resource, now, { modes, request: tried });
    }
    if (entry.resource.slot > 0) this.#reevaluate(entry.resource, now);
  }

  // Conversions

  /** Converts to a stronger mode, queues the conversion, or refuses it. */
  #convertUp(conversion: Conversion, now: number): void {
    const { resource, request: { session }, id, waitMs } = conversion;
    const isFree = resource.canConvert(conversion);
    if (!isFree && waitMs === 0) {
      this.#responder.blocked(conversion, "BUSY");
      return this.#observeRefusal(conversion, BUSY);
    }
    const subject = `Cannot convert "${resource.name}"`;
    const refusal = refuseWaits(session, { subject, limits: this.#limits });
    if (!isFree && refusal) return this.#responder.refused(session.id, id, refusal);
    conversion.request.conversion = conversion;
    session.conversions.set(id, conversion);
    session.addWait(conversion);
    resource.addConversion(conversion);
    // Even an unblocked conversion jumps ahead of the queue, which can create a cycle through another request
    // of the same owner.
    if (this.#refuseIfDeadlocked(conversion)) return;
    if (!isFree) {
      if (conversion.dueMs !== Infinity) this.#deadlines.add(conversion);
      this.#conversionWaits(conversion);
      return this.#yields.onWait(conversion);
    }
    const admission = this.#admit(conversion, now);
    const mayWait = admission !== "external" || waitMs === 0 || !refusal;
    this.#decideConversion(conversion, mayWait ? admission : refusal, now);
    if (conversion.state === "ended") this.#reevaluate(resource, now);
  }

  #admit(conversion: Conversion, now: number): Admission {
    // The admission must still cover the old mode, which stays held until the conversion succeeds.
    const modes = conversion.resource.admittedModes | MODE_BIT[conversion.mode];
    return this.#admitter.admit(conversion, union(modes), now);
  }

  /** Decides a WAITING conversion that no other session blocks. */
  #decideConversion(conversion: Conversion, admission: Admission, now: number): void {
    const { resource, entry, request, id, mode, waitMs } = conversion;
    if (admission === "later" || (admission === "external" && waitMs > 0)) {
      if (admission === "external") {
        this.#conversionWaits(conversion);
        this.#admitter.awaitExternal(resource.name, mode, now);
      } else {
        resource.setState(conversion, "admitting");
        request.session.removeWait(conversion);
        if (waitMs === 0) conversion.dueMs = now + TRY_ADMISSION_MS;
      }
      if (conversion.heapIndex === -1 && conversion.dueMs !== Infinity) this.#deadlines.add(conversion);
      return;
    }
    if (typeof admission === "number") this.#endConversion(conversion);
    else this.#abortConversion(conversion, admission === "external" ? BUSY : endingOf(admission));
    if (admission === "external") return this.#responder.blocked(conversion, "BUSY");
    if (typeof admission === "object") return this.#responder.refused(request.session.id, id, admission);
    this.#observer?.onConvert?.(request, conversion);
    resource.change(entry, mode);
    entry.token = resource.newestToken(admission);
    entry.value = this.#admitter.value(resource.name);
    this.#raiseVersion(request);
    this.#responder.converted(id, entry);
    this.#responder.publish("converted", request);
    if (request.command.yieldNotice) this.#yields.onHold([request]);
  }

  /** Grants the conversions that are no longer blocked, skipping those to the `blocked` modes. */
  #promoteConversions(resource: Resource, now: number, blocked: number): void {
    let skipped = blocked;
    for (;;) {
      const conversion = resource.nextConversion(skipped);
      if (!conversion) return;
      const admission = this.#admit(conversion, now);
      if (admission === "external") skipped |= MODE_BIT[conversion.mode];
      this.#decideConversion(conversion, admission, now);
    }
  }

  /** Handles the result of a conversion's asynchronous admission. */
  #conversionAdmitted(conversion: Conversion, result: Exclude<Admission, "later">, now: number): void {
    const { state, mode, resource, request: { session } } = conversion;
    if (state === "admitting") {
      resource.setState(conversion, "waiting");
      session.addWait(conversion);
      this.#decideConversion(conversion, result, now);
    }
    // Skip the mode only if the conversion is still waiting. If it was refused (`wait: 0`), no retry is
    // scheduled, so the conversions behind it must be tried now.
    const modes = conversion.state === "waiting" ? MODE_BIT[mode] : 0;
    this.#reevaluate(resource, now, { modes });
  }

  /** Refuses the conversion and returns true if it would deadlock. */
  #refuseIfDeadlocked(conversion: Conversion): boolean {
    const cycle = findCycle(conversion);
    if (!cycle) return false;
    this.#responder.deadlocked(conversion, cycle);
    this.#observeBlocked(conversion);
    this.#abortConversion(conversion, DEADLOCK);
    return true;
  }

  /** Publishes the conversion's `waiting` event, at most once. */
  #conversionWaits(conversion: Conversion): void {
    if (conversion.hasWaited) return;
    conversion.hasWaited = true;
    this.#observeBlocked(conversion);
    this.#responder.publish("waiting", conversion.request);
  }

  /** Removes an unsuccessful conversion and notifies watches. The lock stays held. */
  #abortConversion(conversion: Conversion, ending: Ending): void {
    this.#failConversion(conversion, ending);
    if (conversion.hasWaited) this.#responder.publish("gave-up", conversion.request);
  }

  #failConversion(conversion: Conversion, ending: Ending): void {
    this.#observer?.onEnd(conversion, ending);
    this.#endConversion(conversion);
  }

  /** Unlinks a conversion without changing the lock's mode. */
  #endConversion(conversion: Conversion): void {
    const { request, resource } = conversion;
    if (conversion.state === "waiting") request.session.removeWait(conversion);
    resource.setState(conversion, "ended");
    request.conversion = undefined;
    request.session.conversions.delete(conversion.id);
    this.#deadlines.remove(conversion);
    resource.removeConversion(conversion);
  }
}

/** Explains why a break failed for a name that has no local holder. */
function describeExternalHolder(holder: Party | undefined): string {
  if (!holder) return "it is not held on this server";
  const { client, session, daemon = "another server", keptUntil } = holder;
  const who = clientText(client, `session ${session}`);
  const until = keptUntil === undefined ? "" : ` (minimum hold until ${new Date(keptUntil).toISOString()})`;
  return `it is held by ${who} through ${daemon}${until}`;
}

function resourcesOfAll(requests: readonly LockRequest[]): Set<Resource> {
  return new Set(requests.flatMap(({ entries }) => entries.map(({ resource }) => resource)));
}

/**
 * Whether a long queue can be skipped because no blocker has left since the last search. Without this check,
 * every path lock would scan all the waiters under each of its ancestors.
 */
function canSkipSearch({ queue, conversions }: Resource): boolean {
  return !!queue?.isSearched && queue.multiNameCount >= LONG_QUEUE && conversions.size === 0;
}

/** Whether this daemon's holders and waiters leave a new request too few of its names. */
function isBlockedLocally({ entries, requiredCount }: LockRequest): boolean {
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
