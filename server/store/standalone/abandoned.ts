/**
 * The sessions that earlier daemons left in the journal. Their locks block conflicting grants until their
 * clients resume, or can no longer rely on them. Records use monotonic times here, and Unix times outside.
 *
 * @module
 */
import { LIST_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import type { Break } from "../../lock/commands.ts";
import { compatible } from "../../lock/mode.ts";
import { isInSlot, OTHER_SLOTS, withoutSlot } from "../../lock/slots.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { Deadlines, type Timed, type Timers } from "../../runtime/deadlines.ts";
import { type ExternalLocks, NO_EXTERNAL_LOCKS } from "../arbiter.ts";
import {
  entriesOf,
  type Entry,
  holderAt,
  type SavedPlace,
  type SavedRequest,
  type SavedSession,
  shiftTimes,
  type TakenSession,
  weightOf,
  type Weights,
} from "../journal_records.ts";
import type { AbandonedName, AbandonedNames } from "../store.ts";

/** Minimum time that a session is retained, so that a late client learns why its locks were lost. */
const RETENTION_MS_MIN = 60_000;

/** A session's record, with the fields that are added once it has been abandoned. */
interface SessionRecord extends SavedSession {
  /** How long after `sinceMs` the session was first found abandoned, which starts its grace period. */
  readonly abandonedAfterMs?: number;
  /** See {@link TakenSession.generations}. */
  readonly generations?: number;
}

interface Session extends Timed {
  readonly id: string;
  saved: SessionRecord;
  readonly requests: Map<number, SavedRequest>;
  /** The requests that are still protected. */
  readonly locks: Set<Lock>;
  highestId: number;
  weight: number;
}

interface Lock extends Timed {
  readonly session: Session;
  readonly id: number;
  readonly saved: SavedRequest;
}

/** The abandoned sessions of a standalone directory. */
export class AbandonedSessions implements AbandonedNames {
  /** Called with each change that must be journaled. */
  onChanged: (entry: Entry) => void = () => {};
  /** Called for each name of a lock that has ended. */
  onFreed: (name: string, now: number) => void = () => {};
  readonly #clock: Clock;
  readonly #sessions = new Map<string, Session>();
  /** Locks by name, without the semaphore slot suffix. */
  readonly #names = new Map<string, Map<SavedPlace, Lock>>();
  readonly #deadlines: Deadlines<Lock | Session>;

  /** Replays journal entries, whose times must already be monotonic. */
  constructor(entries: Iterable<Entry>, clock: Clock, timers: Timers) {
    this.#clock = clock;
    this.#deadlines = new Deadlines(timers, (due, now) => {
      const locks = "locks" in due ? this.#remove(due) : [this.#end(due)];
      this.#notifyFreed(locks, now);
    });
    for (const entry of entries) this.#replay(entry);
    const now = clock.now();
    for (const session of this.#sessions.values()) this.#protect(session, now);
  }

  #replay([id, lock, value]: Entry): void {
    const session = this.#sessions.get(id);
    if (lock === null) {
      if (!value) return void this.#sessions.delete(id);
      const empty = { requests: new Map(), locks: new Set<Lock>(), highestId: 0, weight: 0 };
      this.#sessions.set(id, { id, saved: value as SessionRecord, ...empty, dueMs: 0, heapIndex: -1 });
    } else if (session) {
      session.highestId = Math.max(session.highestId, lock);
      if (value) session.requests.set(lock, value as SavedRequest);
      else session.requests.delete(lock);
    }
  }

  #protect(session: Session, now: number): void {
    const { sinceMs, graceMs, countsTtl, abandonedAfterMs = Infinity, generations = 0 } = session.saved;
    const abandonedMs = Math.min(now, sinceMs + abandonedAfterMs);
    session.saved = {
      ...session.saved,
      abandonedAfterMs: abandonedMs - sinceMs,
      generations: generations + 1,
    };
    session.weight = weightOf(session);
    session.dueMs = abandonedMs + Math.max(countsTtl ? 0 : graceMs, RETENTION_MS_MIN);
    for (const [id, saved] of session.requests) {
      if (saved.places[0]?.token === 0 || saved.brokenWhy !== undefined) continue;
      // The TTL caps the expiry in case the wall clock was stepped back.
      const endsMs = Math.min(saved.endsMs ?? Infinity, now + (saved.ttlMs ?? Infinity));
      // An HTTP lock has no connection to lose, so only its TTL ends it.
      const resumableMs = countsTtl && endsMs < Infinity ? endsMs : Math.min(endsMs, abandonedMs + graceMs);
      const dueMs = Math.max(resumableMs, Math.min(saved.sinceMs, now) + (saved.wanted.atLeastMs ?? 0));
      const lock = { session, id, saved, dueMs, heapIndex: -1 };
      session.locks.add(lock);
      session.dueMs = Math.max(session.dueMs, dueMs);
      this.#deadlines.add(lock);
      for (const place of saved.places) {
        this.#names.getOrInsertComputed(withoutSlot(place.name), () => new Map()).set(place, lock);
      }
      if (dueMs <= now) this.#end(lock);
    }
    this.#deadlines.add(session);
  }

  /** Ends a lock. Its record stays, as expired or broken, so that a resume reports the loss. */
  #end(lock: Lock, brokenWhy?: string): Lock {
    const { session, id, saved } = lock;
    this.#unprotect(lock);
    // With a TTL of 0, no later daemon can revive the lock, whatever its clock says.
    const how = brokenWhy === undefined ? { endsMs: lock.dueMs, ttlMs: 0 } : { brokenWhy };
    session.requests.set(id, { ...saved, ...how });
    this.onChanged([session.id, id, this.#toWallTimes({ ...saved, ...how })]);
    return lock;
  }

  #unprotect(lock: Lock): void {
    this.#deadlines.remove(lock);
    lock.session.locks.delete(lock);
    for (const place of lock.saved.places) {
      const name = withoutSlot(place.name);
      const locks = this.#names.get(name);
      if (locks?.delete(place) && locks.size === 0) this.#names.delete(name);
    }
  }

  #remove(session: Session): Lock[] {
    const locks = [...session.locks];
    for (const lock of locks) this.#unprotect(lock);
    this.#deadlines.remove(session);
    this.#sessions.delete(session.id);
    this.onChanged([session.id, null]);
    return locks;
  }

  #notifyFreed(locks: readonly Lock[], now: number): void {
    for (const { saved } of locks) for (const { name } of saved.places) this.onFreed(name, now);
  }

  #toWallTimes<T extends SavedSession | SavedRequest>(saved: T): T {
    // Round down, so that a lock that has just ended is not restored.
    const shifted = shiftTimes(saved, epochMsOf(this.#clock));
    return "ttlMs" in shifted && shifted.ttlMs === 0
      ? { ...shifted, endsMs: Math.floor(shifted.endsMs ?? 0) }
      : shifted;
  }

  #describe({ saved, requests, highestId, weight }: Session): TakenSession {
    const { abandonedAfterMs: _abandonedAfterMs, generations = 1, ...terms } = saved;
    const shifted = new Map(requests.entries().map(([id, request]) => [id, this.#toWallTimes(request)]));
    return { run: 0, generations, saved: this.#toWallTimes(terms), requests: shifted, highestId, weight };
  }

  /** Removes a session and passes it to `restore`, or passes undefined if it is unknown or not authentic. */
  take(
    id: string,
    isAuthentic: (saved: SavedSession) => boolean,
    restore: (taken: TakenSession | undefined) => void,
  ): void {
    const session = this.#sessions.get(id);
    if (!session || !isAuthentic(session.saved)) return restore(undefined);
    const locks = this.#remove(session);
    restore(this.#describe(session));
    // A lock that expired a moment ago has not been restored.
    this.#notifyFreed(locks, this.#clock.now());
  }

  /** Breaks the matching locks, and passes their holders to `done` before any waiter is granted. */
  break({ name, token, slot, reason }: Break, now: number, done: (holders: Party[]) => void): void {
    const holders = new Map<Lock, Party>();
    for (const [place, lock] of this.#names.get(name) ?? []) {
      if (place.token !== token || place.mode === "NL" || !isInSlot(place.name, slot)) continue;
      holders.set(this.#end(lock, reason), this.#holder(place, lock));
    }
    done([...holders.values()]);
    this.#notifyFreed([...holders.keys()], now);
  }

  /** Yields the entries that recreate the sessions in a new journal. */
  *entries(): Generator<Entry> {
    for (const session of this.#sessions.values()) {
      yield* entriesOf(session.id, { ...this.#describe(session), saved: this.#toWallTimes(session.saved) });
    }
  }

  /** Yields each locked name with its mode, and how long its holder may rely on it without a server. */
  *reservations(): Generator<{ readonly name: string; readonly mode: Mode; readonly graceMs: number }> {
    for (const locks of this.#names.values()) {
      for (const [{ name, mode }, { dueMs, session, saved }] of locks) {
        const longestMs = Math.max(session.saved.graceMs, saved.wanted.atLeastMs ?? 0);
        if (mode !== "NL") yield { name, mode, graceMs: Math.min(longestMs, dueMs - this.#clock.now()) };
      }
    }
  }

  weights(): Weights {
    const weights = new Map<string, number>();
    for (const { saved: { account = "" }, weight } of this.#sessions.values()) {
      weights.set(account, (weights.get(account) ?? 0) + weight);
    }
    return weights;
  }

  blocks(name: string, mode: Mode): boolean {
    return this.#names.size > 0 && this.#placesOn(name).some(([place]) => !compatible(place.mode, mode));
  }

  hasWriter(name: string): boolean {
    return this.#placesOn(name).some(([place]) => place.valueOpen);
  }

  locksOn(name: string): ExternalLocks {
    let found = NO_EXTERNAL_LOCKS;
    for (const [place, lock] of this.#placesOn(name)) {
      if (MODES.indexOf(place.mode) <= MODES.indexOf(found.mode ?? "NL")) continue;
      found = { mode: place.mode, holder: { ...this.#holder(place, lock), keptUntil: this.#untilOf(lock) } };
    }
    return found;
  }

  #placesOn(name: string): IteratorObject<[SavedPlace, Lock]> {
    const isAnySlot = name.endsWith(OTHER_SLOTS);
    const locks = this.#names.get(isAnySlot ? name.slice(0, -OTHER_SLOTS.length) : withoutSlot(name));
    return Iterator.from(locks ?? []).filter(([place]) => isAnySlot || place.name === name);
  }

  #holder(place: SavedPlace, { session, id, saved }: Lock): Party {
    return holderAt(place, {
      id: session.id,
      lock: id,
      saved: this.#toWallTimes(saved),
      session: session.saved,
    });
  }

  #untilOf({ dueMs }: Lock): number {
    return Math.round(epochMsOf(this.#clock) + dueMs);
  }

  keys(): Iterable<string> {
    return this.#names.keys();
  }

  has(name: string): boolean {
    return this.#names.has(name);
  }

  get(name: string): AbandonedName | undefined {
    const locks = this.#names.get(name);
    if (!locks) return undefined;
    const shown = [...locks.entries().take(LIST_PARTIES_MAX)];
    const held = shown.map(([place, lock]) => {
      const holder = this.#holder(place, lock);
      return lock.session.saved.graceMs > 0 ? { ...holder, detachedUntil: this.#untilOf(lock) } : holder;
    });
    return { held, heldCount: locks.size, slots: shown[0]?.[1].saved.wanted.slots };
  }
}
