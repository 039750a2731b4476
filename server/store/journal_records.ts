/**
 * The records of a session journal, and the interface through which a store writes and recovers them.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ClientProfile, Party } from "../../client/protocol/messages.ts";
import { LOCK_BYTES } from "../runtime/limits.ts";
import type { Acquire } from "../lock/commands.ts";
import { partyOf } from "../lock/responses.ts";
import type { RestoredState } from "../lock/table.ts";
import type { AbandonedNames } from "./store.ts";

/**
 * Upper bounds on a request's heap use, before or after a resume: per name, and per character of its line.
 */
const NAME_BYTES = 2_048;
const CHARACTER_BYTES = 4;

/** The client that is trying to resume a session. */
export interface ResumeCaller {
  readonly id: string;
  readonly account: string;
  /** Returns false once the result is no longer needed. */
  readonly isConnected?: (() => boolean) | undefined;
}

/** A session's journal record. Timestamps are Unix milliseconds. */
export interface SavedSession {
  readonly client?: ClientProfile | undefined;
  readonly graceMs: number;
  readonly digest?: string | undefined;
  readonly subject?: string | undefined;
  readonly account?: string | undefined;
  readonly countsTtl?: boolean | undefined;
  /**
   * On NFS, during a takeover: the runs that owned the session before, whose grace marks still protect its
   * locks.
   */
  readonly earlierRuns?: readonly number[];
  readonly sinceMs: number;
}

/** The journal record of a lock or wait. Timestamps are Unix milliseconds, and null means never. */
export interface SavedRequest {
  readonly wanted: Omit<Acquire, "session" | "request">;
  /** One entry per name, in order. A token of 0 means that the request is waiting. */
  readonly places: RestoredState["places"];
  readonly arrival: number;
  readonly sinceMs: number;
  /** When the wait times out or the lock expires. */
  readonly endsMs: number | null;
  readonly ttlMs: number | null;
  /** The reason, if the lock was broken after its daemon exited. */
  readonly brokenWhy?: string;
}

/** One change: of a session, or of one of its locks. */
export type Entry = readonly [session: string, lock: number | null, value?: SavedSession | SavedRequest];

/** A session taken over from a dead daemon. */
export interface TakenSession {
  /** The run number in the dead daemon's grace marks. */
  readonly run: number;
  /** See {@link RestoredState.generations}. */
  readonly generations: number;
  readonly saved: SavedSession;
  readonly requests: ReadonlyMap<number, SavedRequest>;
  /** The highest id of any acquire request, including finished requests, or 0. */
  readonly highestId: number;
  /** See {@link weightOf}; absent if it was not counted. */
  readonly weight?: number;
}

/** The lock quota that each account's sessions in dead daemons' journals use. */
export type Weights = ReadonlyMap<string, number>;

/** Serializes a session as journal entries. */
export function entriesOf(id: string, { saved, requests, highestId }: TakenSession): Entry[] {
  const entries = [...requests].map(([lock, request]): Entry => [id, lock, request]);
  if (!requests.has(highestId)) entries.unshift([id, highestId]);
  return [[id, null, saved], ...entries];
}

/** The journal operations that {@link SavedSessions} uses. On NFS a worker performs them asynchronously. */
export interface SessionJournals {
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
  append(entries: readonly Entry[]): void;
  /** Creates the journal or replaces its content. Throws like {@link append}. */
  replace(entries: readonly Entry[]): void;
  /**
   * Starts an incremental compaction with these entries. Appends go to both files until {@link
   * finishCompaction} renames the new file into place. A failure or a {@link replace} aborts the compaction.
   * Both methods throw if the disk is full. Absent on NFS, where a rewrite does not block the main thread.
   */
  beginCompaction?(entries: readonly Entry[]): void;
  finishCompaction?(): void;
  /** On NFS, calls `done` once the worker has processed all changes so far. */
  afterWrites?(done: () => void): void;
  /**
   * Takes over a dead daemon's session. `proceed` receives the session if it exists and passes
   * authentication, a fault if the journals are unreadable, and otherwise undefined. Unless `proceed` returns
   * false, the session then belongs to this daemon and no other daemon can find it.
   */
  take(
    session: string,
    isAuthentic: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
    caller?: ResumeCaller,
  ): void;
  /**
   * Lists the abandoned locks: those of dead daemons whose clients may still resume. Calls `done` within one
   * second, with an empty list if the journals cannot be read in time.
   */
  listAbandoned(done: (left: AbandonedNames) => void): void;
  /**
   * Deletes journals that no client can resume from. Calls `done`, possibly later, with the quota used by the
   * rest.
   */
  tidy(done: (weights: Weights) => void): void;
  /** Closes this daemon's journal so that other daemons can take over, or deletes it if `isEmpty`. */
  close(isEmpty: boolean): void;
}

/** One name of a saved request. */
export type SavedPlace = SavedRequest["places"][number];

/** A lock in a journal. `id` is the session id, and `lock` the request id. */
export interface SavedLock {
  readonly id: string;
  readonly lock: number;
  readonly saved: SavedRequest;
  readonly session: SavedSession;
}

/**
 * Returns how much of `locksMax` a session uses until it is resumed [P-92]. A lock with little metadata
 * counts as about a third, so that a client that died with its daemon has enough quota to acquire its locks
 * again.
 */
export function weightOf({ requests }: Pick<TakenSession, "requests">): number {
  let weight = 0;
  for (const request of requests.values()) {
    const names = request.wanted.names.length;
    const bytes = names * NAME_BYTES + JSON.stringify(request).length * CHARACTER_BYTES;
    weight += Math.min(names, bytes / LOCK_BYTES.directory);
  }
  return Math.ceil(weight);
}

/** Describes the holder of one of a lock's names. */
export function holderAt(place: SavedPlace, { id, lock, saved, session }: SavedLock): Party {
  const places = saved.places.map((each) => ({ ...each, resource: each }));
  const endsMs = saved.endsMs ?? Infinity;
  const request = { ...saved, id: lock, session: { id, client: session.client }, places, endsMs };
  return partyOf({ ...place, resource: place, request }, 0);
}

/** Returns a session or request with its times moved by `ms`. */
export function shiftTimes<T extends SavedSession | SavedRequest>(saved: T, ms: number): T {
  const ends = "endsMs" in saved && saved.endsMs !== null ? { endsMs: saved.endsMs + ms } : {};
  return { ...saved, sinceMs: saved.sinceMs + ms, ...ends };
}
