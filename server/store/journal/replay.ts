/**
 * Replays journal records into the state that they describe. Every store reads its journal through this.
 *
 * @module
 */
import { CONFLICTS, MODE_BIT } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";
import { getOrCreate } from "../../runtime/portable.ts";
import { SmallMap } from "../../runtime/small_map.ts";
import { checkRecord } from "./format.ts";
import {
  isEntry,
  type JournalRecord,
  type MapName,
  type SavedLock,
  type SavedRequest,
  type SavedSession,
} from "./records.ts";
import { upgradeRecord } from "./upgrade.ts";

/** A session in a journal. */
export interface ReplayedSession {
  saved: SavedSession;
  readonly requests: SmallMap<number, SavedRequest>;
  /** The highest id of any acquire request, including finished requests, or 0. */
  highestId: number;
}

/** The state after the records so far. A later record supersedes an earlier one with the same key. */
export class Replay {
  readonly sessions = new Map<string, ReplayedSession>();
  /** The rows of each map, by key. */
  readonly maps = new Map<MapName, Map<string, unknown>>();
  /** The highest token in any record, including those of locks that have ended. */
  highestToken = 0;
  readonly #isSalvage: boolean;
  /** The sessions that {@link #adoptOrphan} has made up, until their real record appears. */
  readonly #standIns = new Set<string>();

  /** A _salvage_ reads a journal that lacks some records. */
  constructor({ isSalvage = false } = {}) {
    this.#isSalvage = isSalvage;
  }

  /**
   * Applies one record. A record without a value is a deletion. Requests of unknown sessions are ignored.
   * Throws a NewerFormatError.
   */
  apply(stored: object): void {
    const record = upgradeRecord(stored);
    checkRecord(record);
    if (!isEntry(record)) {
      const rows = getOrCreate(this.maps, record.map, () => new Map());
      if (record.value === undefined) rows.delete(record.key);
      else rows.set(record.key, record.value);
      return;
    }
    const [id, lock, value] = record;
    if (lock !== null) return this.#applyRequest(id, lock, value as SavedRequest | undefined);
    const session = this.sessions.get(id);
    this.#standIns.delete(id);
    if (!value) this.sessions.delete(id);
    else if (session) session.saved = value as SavedSession;
    else this.sessions.set(id, { saved: value as SavedSession, requests: new SmallMap(), highestId: 0 });
  }

  #applyRequest(id: string, lock: number, request: SavedRequest | undefined): void {
    for (const { token } of request?.entries ?? []) this.highestToken = Math.max(this.highestToken, token);
    const isOrphan = this.#isSalvage && (!this.sessions.has(id) || this.#standIns.has(id));
    if (isOrphan && request) {
      const ttlMs = request.ttlMs ?? request.command.atLeastMs;
      // Any other lock lasts only for its session's grace period. That is unknown, so only the pause covers
      // it.
      if (!ttlMs) return;
      request = { ...request, ttlMs };
      this.#adoptOrphan(id, ttlMs, request.sinceMs);
    }
    const session = this.sessions.get(id);
    if (!session) return;
    session.highestId = Math.max(session.highestId, lock);
    if (request) session.requests.set(lock, request);
    else session.requests.delete(lock);
  }

  /**
   * Makes up a session for a lock with a TTL or a minimum hold, whose session record was in the damaged part
   * of the journal.
   *
   * A replay normally ignores such a lock. But it may be a lease, whose holder can rely on it for days
   * without any connection. The recovery pause lasts about a minute, after which the name would be granted to
   * a second holder. As a lease of this stand-in session, the lock reserves its names for its TTL, or else
   * for its minimum hold.
   */
  #adoptOrphan(id: string, ttlMs: number, sinceMs: number): void {
    this.apply([id, null, { graceMs: ttlMs, isConnectionless: true, sinceMs }]);
    this.#standIns.add(id);
  }

  /** Yields every lock and wait. */
  *requests(): Generator<SavedLock> {
    for (const [id, { saved: session, requests }] of this.sessions) {
      for (const [lock, saved] of requests) yield { id, lock, saved, session };
    }
  }

  /** Yields the records that recreate this state. */
  *records(): Generator<JournalRecord> {
    for (const [id, { saved, requests, highestId }] of this.sessions) {
      yield [id, null, saved];
      // This deletion carries the highest id, so that a resent acquire that has ended is not granted again.
      yield [id, highestId];
      for (const [lock, request] of requests) yield [id, lock, request];
    }
    for (const [map, rows] of this.maps) for (const [key, value] of rows) yield { map, key, value };
  }

  /** Whether two locks conflict. No daemon restores such a state. */
  get hasConflict(): boolean {
    return !this.#superseded().next().done;
  }

  /**
   * Makes the state usable after records were lost. If two locks conflict, a lost record had ended the older.
   */
  reconcile(): void {
    for (const { id, lock } of this.#superseded()) this.apply([id, lock]);
    assert(!this.hasConflict, "a reconciled journal can be restored");
  }

  /** Yields the locks that conflict with a newer lock. */
  *#superseded(): Generator<SavedLock> {
    const tokenOf = ({ saved }: SavedLock) => saved.entries[0]!.token;
    const newestFirst = [...this.requests()].filter((lock) => tokenOf(lock) > 0)
      .sort((one, other) => tokenOf(other) - tokenOf(one));
    const heldModes = new Map<string, number>();
    for (const lock of newestFirst) {
      const { entries } = lock.saved;
      if (entries.some(({ name, mode }) => (heldModes.get(name) ?? 0) & CONFLICTS[mode])) {
        yield lock;
        continue;
      }
      for (const { name, mode } of entries) heldModes.set(name, (heldModes.get(name) ?? 0) | MODE_BIT[mode]);
    }
  }
}
