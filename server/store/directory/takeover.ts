/**
 * The interface through which a daemon takes over the sessions in dead daemons' journals.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { LOCK_BYTES } from "../../runtime/limits.ts";
import type { Entry, JournalSink, SavedRequest, SavedSession } from "../journal/records.ts";
import type { AbandonedNames } from "../store.ts";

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

/** A session taken over from a dead daemon. */
export interface TakenSession {
  /** The run number in the dead daemon's grace marks. */
  readonly run: number;
  /** See `RestoredState.generations`. */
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

/** This daemon's journal and those of dead daemons. On NFS a worker accesses them asynchronously. */
export interface SessionJournals extends JournalSink {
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
  listAbandoned(done: (abandoned: AbandonedNames) => void): void;
  /**
   * Deletes journals that no client can resume from. Calls `done`, possibly later, with the quota used by the
   * rest.
   */
  tidy(done: (weights: Weights) => void): void;
}

/** Serializes a session as journal entries. */
export function entriesOf(id: string, { saved, requests, highestId }: TakenSession): Entry[] {
  const entries = [...requests].map(([lock, request]): Entry => [id, lock, request]);
  if (!requests.has(highestId)) entries.unshift([id, highestId]);
  return [[id, null, saved], ...entries];
}

/**
 * Returns how much of `locksMax` a session uses until it is resumed [P-92]. A lock with little metadata
 * counts as about a third, so that a client that died with its daemon has enough quota to acquire its locks
 * again.
 */
export function weightOf({ requests }: Pick<TakenSession, "requests">): number {
  let weight = 0;
  for (const request of requests.values()) {
    const names = request.command.names.length;
    const bytes = names * NAME_BYTES + JSON.stringify(request).length * CHARACTER_BYTES;
    weight += Math.min(names, bytes / LOCK_BYTES);
  }
  return Math.ceil(weight);
}
