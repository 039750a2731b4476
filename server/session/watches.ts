/**
 * Delivers lock events to watches, and yield notices to holders. A watch is in one of these states:
 *
 * ```text
 *   begin ──▶ FOLLOWING ◀──▶ BEHIND      [#fallBehind: too many unsent bytes; #resync]
 *                 └────┬────────┘
 *                      ▼
 *                    ENDED               [end, endSession]
 * ```
 *
 * - FOLLOWING: the watch receives every matching event, in order.
 * - BEHIND: events are dropped. Once the client catches up, a `resync` notifies it of the gap.
 *
 * Events therefore never pile up for a slow client, or get it disconnected. Likewise, only the latest yield
 * notice per lock is buffered for a holder that is not reading.
 *
 * Events are delivered synchronously, so they stay in order with the responses on the same connection.
 *
 * @module
 */
import { NamePattern } from "../../client/protocol/pattern.js";
import type { LockTable } from "../lock/table.ts";
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import { getOrCreate } from "../runtime/portable.ts";
import type { LockEvent, Refused, SessionId, YieldNotice } from "../lock/commands.ts";
import { addTo, removeFrom } from "../lock/request.ts";

export interface WatchEvent {
  readonly type: "event";
  readonly session: SessionId;
  readonly watch: number;
  readonly seq: number;
  /** Shared by all watches that receive the event. */
  readonly event: LockEvent;
}

/** Notifies a watch that it missed events. */
export interface WatchResync {
  readonly type: "resync";
  readonly session: SessionId;
  readonly watch: number;
  readonly seq: number;
}

/** A watch has started. Emitted again if the request is retried. */
export interface Watching {
  readonly type: "watching";
  readonly session: SessionId;
  /** The id of the watch. */
  readonly request: number;
}

export type WatchEffect = Watching | WatchEvent | WatchResync;

export interface WatchesOptions {
  readonly limits: {
    readonly watchesPerSessionMax: number;
    readonly outputBytesMax: number;
  };
  readonly timers: Timers;
  /** Delivers an effect to its session. Must not re-enter {@link Watches}. */
  readonly emit: (effect: WatchEffect | Refused | YieldNotice) => void;
  /** Returns the size of a session's output buffer, or Infinity while it is detached. */
  readonly unsentBytes: (session: SessionId) => number;
  /** Whether a session may currently see a name. */
  readonly mayRead: (session: SessionId, name: string) => boolean;
  readonly clock: Clock;
  readonly table: Pick<LockTable, "sessions" | "lockOf" | "resendYieldNotices" | "watch">;
}

/** A watch falls behind when this fraction of `outputBytesMax` is unsent, leaving room for responses. */
const BEHIND_FRACTION = 1 / 4;
/** A watch has caught up when at most this fraction is unsent. */
const CAUGHT_UP_FRACTION = 1 / 16;
/** Interval for checking watches that are behind, in milliseconds. */
export const CATCH_UP_INTERVAL_MS = 50;

/** Selects the names that start with `prefix` and match the pattern `name`. */
export interface NameFilter {
  readonly prefix: string;
  readonly name?: string | undefined;
}

export function isSameFilter(a: NameFilter, b: NameFilter): boolean {
  return a.prefix === b.prefix && a.name === b.name;
}

interface Watch extends NameFilter {
  /** The text with which all selected names start. */
  readonly start: string;
  readonly session: SessionId;
  readonly id: number;
  readonly pattern: NamePattern | undefined;
  seq: number;
}

export class Watches {
  readonly #options: WatchesOptions;
  readonly #bySession = new Map<SessionId, Map<number, Watch>>();
  /**
   * FOLLOWING watches, indexed by the length of their start, and then by it: an event costs one lookup per
   * length.
   */
  readonly #following: (Map<string, Set<Watch>> | undefined)[] = [];
  readonly #behind = new Set<Watch>();
  /** For each slow holder, the latest yield notice per lock. */
  readonly #yields = new Map<SessionId, Map<number, YieldNotice>>();
  /** Resumed sessions, which may have missed yield notices while disconnected. */
  readonly #resumed = new Set<SessionId>();
  readonly #catchUp: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#resync(now) };

  constructor(options: WatchesOptions) {
    this.#options = options;
  }

  get size(): number {
    return [...this.#bySession.values()].reduce((size, watches) => size + watches.size, 0);
  }

  /**
   * Starts a watch and emits `watching` or `refused`. A repeated id is a retry. `isLate` marks a request from
   * before the last resume: if the watch is unknown, it belonged to another daemon and needs a resync.
   */
  begin(session: SessionId, id: number, filter: NameFilter, { isLate = false } = {}): void {
    const { emit, limits: { watchesPerSessionMax } } = this.#options;
    const watches = this.#bySession.get(session);
    const existing = watches?.get(id);
    if (existing && !isSameFilter(existing, filter)) {
      const message = `Cannot watch: request id ${id} is already watching other names.`;
      return emit({ type: "refused", session, request: id, code: "BAD_REQUEST", message });
    }
    if (!existing && (watches?.size ?? 0) >= watchesPerSessionMax) {
      const message =
        `Cannot watch: the session is at its limit of ${watchesPerSessionMax} watches. Cancel one first.`;
      return emit({ type: "refused", session, request: id, code: "LIMIT", message });
    }
    const added = existing ? undefined : this.#add(session, id, filter);
    emit({ type: "watching", session, request: id });
    if (added && isLate) emit({ type: "resync", session, watch: id, seq: ++added.seq });
  }

  /** Ends a watch; returns false when there is none with that id. */
  end(session: SessionId, id: number): boolean {
    const watches = this.#bySession.get(session);
    const watch = watches?.get(id);
    if (!watches || !watch) return false;
    watches.delete(id);
    if (watches.size === 0) this.#bySession.delete(session);
    if (!this.#behind.delete(watch)) removeFrom(this.#indexFor(watch), watch.start, watch);
    if (this.#bySession.size === 0) this.#options.table.watch(undefined);
    return true;
  }

  /** Sends a yield notice, or buffers it until the holder has caught up. */
  notifyYield(effect: YieldNotice, now: number): void {
    const { session, lock } = effect;
    const yields = this.#yields.get(session);
    if (!yields && !this.#isSlow(session)) return this.#options.emit(effect);
    // A detached session gets fresh notices when it resumes.
    if (this.#options.unsentBytes(session) === Infinity) return;
    this.#yields.set(session, (yields ?? new Map<number, YieldNotice>()).set(lock, effect));
    this.#catchUpLater(session, now);
  }

  endSession(session: SessionId): void {
    this.#yields.delete(session);
    this.#resumed.delete(session);
    for (const id of [...this.#bySession.get(session)?.keys() ?? []]) this.end(session, id);
  }

  /** Sends an event to every watch that matches its name and has permission to read it. */
  publish(event: LockEvent, now: number): void {
    for (const watch of this.#watching(event.name)) {
      if (this.#isSlow(watch.session)) this.#fallBehind(watch, now);
      else {
        this.#options.emit({
          type: "event",
          session: watch.session,
          watch: watch.id,
          seq: ++watch.seq,
          event,
        });
      }
    }
  }

  /** Makes the watches of a name reload it, because it has changed in a way that has no event. */
  resyncName(name: string): void {
    for (const watch of this.#watching(name)) this.#fallBehind(watch, this.#options.clock.now());
  }

  /** Schedules a resync for every watch, because their permissions have changed. */
  resyncAll(now: number): void {
    for (const watch of this.#all()) this.#fallBehind(watch, now);
  }

  /** Called when a session is resumed: messages written to its previous connection may have been lost. */
  onResume(session: SessionId, now: number): void {
    for (const watch of this.#bySession.get(session)?.values() ?? []) this.#fallBehind(watch, now);
    this.#resumed.add(session);
    this.#scheduleResync(now);
  }

  /** Throws when the indexes disagree. */
  checkInvariants(): void {
    for (const watch of this.#all()) {
      const follows = this.#indexFor(watch).get(watch.start)?.has(watch) ?? false;
      assert(follows !== this.#behind.has(watch), "a watch is either following or behind");
    }
    const sets = this.#following.flatMap((index) => [...index?.values() ?? []]);
    const indexed = sets.reduce((count, { size }) => count + size, this.#behind.size);
    assert(indexed === this.size, "an ended watch is in no index");
  }

  *#all(): Iterable<Watch> {
    for (const watches of this.#bySession.values()) yield* watches.values();
  }

  #indexFor({ start }: Watch): Map<string, Set<Watch>> {
    return this.#following[start.length] ??= new Map();
  }

  #add(session: SessionId, id: number, { prefix, name }: NameFilter): Watch {
    const { table, clock } = this.#options;
    // Building events is costly, so the table does it only while there is a watch.
    if (this.#bySession.size === 0) table.watch((event) => this.publish(event, clock.now()));
    const pattern = name === undefined ? undefined : new NamePattern(name);
    const start = pattern?.prefix.startsWith(prefix) ? pattern.prefix : prefix;
    const watch: Watch = { session, id, prefix, start, name, pattern, seq: 0 };
    getOrCreate(this.#bySession, session, () => new Map()).set(id, watch);
    addTo(this.#indexFor(watch), watch.start, watch);
    return watch;
  }

  /**
   * Returns the FOLLOWING watches that select a name and may read it. Even a resync would reveal a change.
   */
  #watching(name: string): Watch[] {
    const found: Watch[] = [];
    for (let length = 0; length <= name.length && length < this.#following.length; length++) {
      const watches = this.#following[length]?.get(name.slice(0, length));
      if (!watches) continue;
      for (const watch of watches) {
        const { session, pattern } = watch;
        if ((!pattern || pattern.matches(name)) && this.#options.mayRead(session, name)) found.push(watch);
      }
    }
    return found;
  }

  #isSlow(session: SessionId): boolean {
    const { unsentBytes, limits: { outputBytesMax } } = this.#options;
    return unsentBytes(session) > BEHIND_FRACTION * outputBytesMax;
  }

  #fallBehind(watch: Watch, now: number): void {
    removeFrom(this.#indexFor(watch), watch.start, watch);
    this.#behind.add(watch);
    this.#catchUpLater(watch.session, now);
  }

  /** Schedules the next check of a slow session. A detached session is checked when it is resumed. */
  #catchUpLater(session: SessionId, now: number): void {
    if (this.#options.unsentBytes(session) !== Infinity) this.#scheduleResync(now + CATCH_UP_INTERVAL_MS);
  }

  #scheduleResync(dueMs: number): void {
    if (dueMs < this.#catchUp.dueMs) this.#options.timers.set(this.#catchUp, dueMs);
  }

  /** Sends pending yield notices and `resync` events to sessions whose output buffer has drained. */
  #resync(now: number): void {
    const { emit, table, timers } = this.#options;
    timers.set(this.#catchUp, Infinity);
    for (const session of this.#resumed) {
      if (!this.#hasCaughtUp(session, now)) continue;
      this.#resumed.delete(session);
      table.resendYieldNotices(session);
    }
    for (const [session, yields] of this.#yields) {
      this.#forgetEnded(session, yields);
      if (!this.#hasCaughtUp(session, now)) continue;
      for (const [lock, effect] of yields) {
        yields.delete(lock);
        if (table.lockOf({ session, lock })) emit(effect);
        if (this.#isSlow(session)) break;
      }
      if (yields.size === 0) this.#yields.delete(session);
      else this.#catchUpLater(session, now);
    }
    for (const watch of this.#behind) {
      const { session, id } = watch;
      if (!this.#hasCaughtUp(session, now)) continue;
      this.#behind.delete(watch);
      addTo(this.#indexFor(watch), watch.start, watch);
      emit({ type: "resync", session, watch: id, seq: ++watch.seq });
    }
  }

  /** Prunes notices for released locks once they are the majority, because no limit bounds their number. */
  #forgetEnded(session: SessionId, yields: Map<number, YieldNotice>): void {
    const { table, unsentBytes } = this.#options;
    if (unsentBytes(session) === Infinity) return void this.#yields.delete(session);
    if (yields.size <= 2 * table.sessions.get(session)!.requests.size) return;
    for (const lock of yields.keys()) if (!table.lockOf({ session, lock })) yields.delete(lock);
  }

  /** Whether the session's output buffer has drained enough. If not, schedules another check. */
  #hasCaughtUp(session: SessionId, now: number): boolean {
    const { unsentBytes, limits: { outputBytesMax } } = this.#options;
    if (unsentBytes(session) <= CAUGHT_UP_FRACTION * outputBytesMax) return true;
    this.#catchUpLater(session, now);
    return false;
  }
}
