/**
 * Replays journal records into the state that they describe. Every store reads its journal through this.
 *
 * @module
 */
import { compatible } from "../../../client/protocol/modes.ts";
import { getOrCreate } from "../../runtime/portable.ts";
import {
  isEntry,
  type JournalRecord,
  type SavedEntry,
  type SavedLock,
  type SavedRequest,
  type SavedSession,
  VALUES_TABLE,
} from "./records.ts";

/** A session in a journal. */
export interface ReplayedSession {
  saved: SavedSession;
  readonly requests: Map<number, SavedRequest>;
  /** The highest id of any acquire request, including finished requests, or 0. */
  highestId: number;
}

/** The state after the records so far. A later record supersedes an earlier one with the same key. */
export class Replay {
  readonly sessions = new Map<string, ReplayedSession>();
  /** The rows of each table, by key. */
  readonly tables = new Map<string, Map<string, unknown>>();

  /** Applies one record. A record without a value is a deletion. Requests of unknown sessions are ignored. */
  apply(record: JournalRecord): void {
    if (!isEntry(record)) {
      const rows = getOrCreate(this.tables, record.table, () => new Map());
      if (record.value === undefined) rows.delete(record.key);
      else rows.set(record.key, record.value);
      return;
    }
    const [id, lock, value] = record;
    const session = this.sessions.get(id);
    if (lock === null) {
      if (!value) this.sessions.delete(id);
      else if (session) session.saved = value as SavedSession;
      else this.sessions.set(id, { saved: value as SavedSession, requests: new Map(), highestId: 0 });
    } else if (session) {
      session.highestId = Math.max(session.highestId, lock);
      if (value) session.requests.set(lock, value as SavedRequest);
      else session.requests.delete(lock);
    }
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
      yield [id, highestId];
      for (const [lock, request] of requests) yield [id, lock, request];
    }
    for (const [table, rows] of this.tables) for (const [key, value] of rows) yield { table, key, value };
  }

  /**
   * Makes the state usable after damaged lines were skipped. Any value may be outdated, so all are marked
   * invalid. If two locks conflict, a skipped line recorded the release of the older one.
   */
  reconcile(): void {
    const values = this.tables.get(VALUES_TABLE) ?? new Map();
    for (const [name, value] of values) values.set(name, { ...value, isReleased: false });
    const newestFirst = [...this.requests()].filter(({ saved }) => saved.entries[0]!.token > 0)
      .sort((one, other) => other.saved.entries[0]!.token - one.saved.entries[0]!.token);
    const held = new Map<string, Set<SavedEntry["mode"]>>();
    const conflicts = ({ name, mode }: SavedEntry) =>
      [...held.get(name) ?? []].some((other) => !compatible(mode, other));
    for (const { id, lock, saved: { entries } } of newestFirst) {
      if (entries.some(conflicts)) this.apply([id, lock]);
      else for (const { name, mode } of entries) getOrCreate(held, name, () => new Set()).add(mode);
    }
  }
}
