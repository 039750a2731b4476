/**
 * Releases that are answered before they are committed [P-200].
 *
 * A failover can forget such a release. That only keeps the lock for longer, until the daemon that has
 * answered it, or else its client, repeats it. This module excludes the locks for which it would do more harm
 * than that.
 *
 * @module
 */
import { INTERNAL_REQUEST_ID, type SessionId } from "../lock/commands.ts";
import type { SessionLocks } from "../lock/request.ts";
import type { LockTable } from "../lock/table.ts";

/** If the client dies along with the daemon, a forgotten release blocks the name for this long at most. */
const GRACE_MS_MAX = 60_000;

/** Whether the release of a session's lock may be forgotten. Call it before the release. */
export function mayForgetRelease({ nestedWaits }: LockTable, session: SessionLocks, id: number): boolean {
  const lock = session.held(id);
  if (!lock || session.graceMs === 0 || session.graceMs > GRACE_MS_MAX) return false;
  // These releases record something: the end of a run, the start of a minimum hold, or that a value is valid.
  if (lock.kind === "job" || lock.command.atLeastMs !== undefined) return false;
  if (lock.entries.some(({ valueOpen }) => valueOpen)) return false;
  // A restored lock would seem to be held by someone who waits, and could close a cycle that does not exist.
  const isOwnerWaiting = lock.owner !== undefined && session.waitsOfOwner.has(lock.owner);
  return !isOwnerWaiting && !nestedWaits.encloses(lock);
}

export type EarlyRelease = readonly [session: SessionId, lock: number];

/** The releases that one term has answered, and may not have committed. */
export class EarlyReleases {
  readonly #table: LockTable;
  #committing: EarlyRelease[] = [];
  #pending: EarlyRelease[] = [];

  constructor(table: LockTable) {
    this.#table = table;
  }

  get unconfirmed(): EarlyRelease[] {
    return [...this.#committing, ...this.#pending];
  }

  add(release: EarlyRelease): void {
    this.#pending.push(release);
  }

  /** A commit begins only after the previous one has succeeded. */
  onCommit(): void {
    [this.#committing, this.#pending] = [this.#pending, []];
  }

  /**
   * Repeats the releases of an earlier term. A session never uses a lock's id again, so that is always safe.
   */
  repeat(releases: readonly EarlyRelease[], now: number): void {
    for (const [session, lock] of releases) {
      if (!this.#table.sessions.get(session)?.held(lock)) continue;
      this.#table.release({ session, request: INTERNAL_REQUEST_ID, lock }, now);
      this.add([session, lock]);
    }
  }
}
