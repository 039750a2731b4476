/**
 * The records of a journal. `recorder.ts` produces them, `codec.ts` stores them and `replay.ts` reads them.
 *
 * Timestamps are milliseconds of the *journal's time*. In a shared directory that is the wall clock. The
 * other stores continue the time of the journal's previous writer, so a wrong clock never shortens a lock.
 *
 * @module
 */
import type { ClientProfile, Party } from "../../../client/protocol/messages.ts";
import { MODES } from "../../../client/protocol/modes.ts";
import type { Acquire } from "../../lock/commands.ts";
import { partyOf } from "../../lock/responses.ts";
import type { RestoredState } from "../../lock/table.ts";

/** A session's journal record. */
export interface SavedSession {
  readonly client?: ClientProfile | undefined;
  readonly graceMs: number;
  readonly digest?: string | undefined;
  readonly subject?: string | undefined;
  readonly account?: string | undefined;
  readonly isConnectionless?: boolean | undefined;
  readonly proxy?: string | undefined;
  /**
   * On NFS, during a takeover: the runs that owned the session before, whose grace marks still protect its
   * locks.
   */
  readonly earlierRuns?: readonly number[];
  readonly sinceMs: number;
  /**
   * When the grace period ends, if the session is detached. A shared directory omits the last four fields.
   */
  readonly detachedUntilMs?: number | undefined;
  /** See `Store.validForMs`. */
  readonly validForMs?: number | undefined;
  /** The request ids of the last resume and the last `releaseAll`, which make their retries harmless. */
  readonly lastAttempt?: number;
  readonly lastReleaseAll?: number;
}

/** The journal record of a lock or wait. A time of null means never. */
export interface SavedRequest {
  readonly command: Omit<Acquire, "session" | "request">;
  /** One entry per name, in order. A token of 0 means that the request is waiting. */
  readonly entries: RestoredState["entries"];
  readonly arrival: number;
  readonly sinceMs: number;
  /** When the wait times out or the lock expires. */
  readonly endsMs: number | null;
  readonly ttlMs: number | null;
  /** See `RestoredState`. */
  readonly version?: number | undefined;
  /** The reason, if the lock was broken after its daemon exited. */
  readonly brokenWhy?: string;
}

/** One change: of a session, or of one of its locks. */
export type Entry = readonly [session: string, lock: number | null, value?: SavedSession | SavedRequest];

/** Other state that must survive its daemon, such as a value or a job. Without a value, it is a deletion. */
export interface Row {
  readonly table: string;
  readonly key: string;
  readonly value?: unknown;
}

/** The table of the names' values. */
export const VALUES_TABLE = "values";

/** One change in a journal. */
export type JournalRecord = Entry | Row;

/** Whether a record describes a session or a request, rather than a row or a store's header. */
export function isEntry(record: object): record is Entry {
  return Array.isArray(record);
}

/** Where a `Recorder` writes. On NFS and etcd, the writes complete asynchronously. */
export interface JournalSink {
  /** Whether this daemon's journal is mostly obsolete and should be compacted with {@link replace}. */
  readonly needsCompaction: boolean;
  /**
   * On NFS, receives the errors that would otherwise be thrown. `isFirst` means that the previous write
   * succeeded.
   */
  onFailed?: (error: Error, how: { readonly isFirst: boolean }) => void;
  /**
   * Appends changes, and throws if the journal cannot grow. The journal is then void until it is replaced.
   */
  append(records: readonly JournalRecord[]): void;
  /** Creates the journal or replaces its content. Throws like {@link append}. */
  replace(records: readonly JournalRecord[]): void;
  /**
   * Starts an incremental compaction. The new journal consists of these records and all later appends, and
   * {@link finishCompaction} switches to it atomically. A failure or a {@link replace} aborts the compaction.
   * Both methods throw if the disk is full. Absent on NFS, where a rewrite does not block the main thread.
   */
  beginCompaction?(records: readonly JournalRecord[]): void;
  finishCompaction?(): void;
  /** False if the journal has given up the running compaction. */
  readonly isCompacting?: boolean;
  /** Makes the next append survive a power failure. Absent if every append does. */
  requestSync?(): void;
  /** On NFS, calls `done` once the worker has processed all changes so far. */
  afterWrites?(done: () => void): void;
  /** Closes this daemon's journal so that other daemons can take over, or deletes it if `isEmpty`. */
  close(isEmpty: boolean): void;
}

/** One name of a saved request. */
export type SavedEntry = SavedRequest["entries"][number];

/** A lock in a journal. `id` is the session id, and `lock` the request id. */
export interface SavedLock {
  readonly id: string;
  readonly lock: number;
  readonly saved: SavedRequest;
  readonly session: SavedSession;
}

/** Describes the holder of one of a lock's names. */
export function holderAt(entry: SavedEntry, { id, lock, saved, session }: SavedLock): Party {
  const entries = saved.entries.map((each) => ({ ...each, resource: each }));
  const endsMs = saved.endsMs ?? Infinity;
  const request = { ...saved, id: lock, session: { id, client: session.client }, entries, endsMs };
  return partyOf({ ...entry, resource: entry, request }, 0);
}

/** Returns a session or request with its times moved by `ms`. */
export function shiftTimes<T extends SavedSession | SavedRequest>(saved: T, ms: number): T {
  const ends = "endsMs" in saved && saved.endsMs !== null ? { endsMs: saved.endsMs + ms } : {};
  return { ...saved, sinceMs: saved.sinceMs + ms, ...ends };
}

/** Orders requests for restoring: held locks from strongest to weakest, then waits in arrival order. */
export function compareForRestore(one: SavedRequest, other: SavedRequest): number {
  return strengthOf(other) - strengthOf(one) || one.arrival - other.arrival;
}

function strengthOf({ entries }: SavedRequest): number {
  const { token, mode } = entries[0]!;
  return token === 0 ? -1 : MODES.indexOf(mode);
}
