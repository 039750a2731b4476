/**
 * The records of a journal. `writer.ts` produces them, `codec.ts` stores them and `replay.ts` reads them.
 *
 * Timestamps are milliseconds of the *journal's time*. Each daemon continues the time of the previous one, so
 * a wrong clock never shortens a lock.
 *
 * @module
 */
import type { ClientProfile } from "../../../client/protocol/messages.ts";
import { MODES } from "../../../client/protocol/modes.ts";
import type { Acquire } from "../../lock/commands.ts";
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
  readonly isJobsOnly?: boolean | undefined;
  readonly sinceMs: number;
  /** When the grace period ends, if the session is detached. */
  readonly detachedUntilMs?: number | undefined;
  /** Set while its waits are outside their queues. Put back unchecked, they could complete a deadlock. */
  readonly areWaitsPassed?: true | undefined;
  /** See `Store.validForMs`. */
  readonly validForMs?: number | undefined;
  /** The request id of the last resume, which makes its retry harmless. */
  readonly lastResumeId?: number;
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
}

/** One change: of a session, or of one of its locks. */
export type Entry = readonly [session: string, lock: number | null, value?: SavedSession | SavedRequest];

/** Other state that must survive its daemon, such as a value or a job. Without a value, it is a deletion. */
export interface Row {
  /** The name of the map that has the row. See `Store.map`. */
  readonly map: MapName;
  readonly key: string;
  readonly value?: unknown;
}

/** The maps that a journal can have. Adding one changes the format (`format.ts`). */
export const MAP_NAMES = [
  "doubledutch",
  "health",
  "idempotency",
  "job-notes",
  "jobs",
  "limits",
  "recovery",
  "revoked",
  "secrets",
  "terms",
  "values",
] as const;
export type MapName = typeof MAP_NAMES[number];

/** The map of the names' values. */
export const VALUES_MAP = "values";

/** One change in a journal. */
export type JournalRecord = Entry | Row;

/** Whether a record describes a session or a request, rather than a row or a store's header. */
export function isEntry(record: object): record is Entry {
  return Array.isArray(record);
}

/** Where a `JournalWriter` writes. On NFS and etcd, the writes complete asynchronously. */
export interface JournalSink {
  /** Whether the journal is mostly obsolete, and no compaction is running. */
  readonly needsCompaction: boolean;
  /** Appends changes. The journal retries a failed write itself. */
  append(records: readonly JournalRecord[]): void;
  /**
   * Starts an incremental compaction. The new journal consists of all later appends, and
   * {@link finishCompaction} switches to it atomically.
   */
  beginCompaction(): void;
  /**
   * Appends records that change nothing, to the new journal alone. In the old one they would only prolong a
   * restore. Absent if the two journals share their appends.
   */
  appendCopies?(records: readonly JournalRecord[]): void;
  finishCompaction(): void;
  /** False if the journal has given up the running compaction. */
  readonly isCompacting?: boolean;
  /** Makes the next append survive a power failure. Absent if every append does. */
  requestSync?(): void;
}

/** A lock in a journal. `id` is the session id, and `lock` the request id. */
export interface SavedLock {
  readonly id: string;
  readonly lock: number;
  readonly saved: SavedRequest;
  readonly session: SavedSession;
}

/** Orders requests for restoring: held locks from strongest to weakest, then waits in arrival order. */
export function compareForRestore(one: SavedRequest, other: SavedRequest): number {
  return strengthOf(other) - strengthOf(one) || one.arrival - other.arrival;
}

function strengthOf({ entries }: SavedRequest): number {
  const { token, mode } = entries[0]!;
  return token === 0 ? -1 : MODES.indexOf(mode);
}
