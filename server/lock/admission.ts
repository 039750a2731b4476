/**
 * The interface between the lock table and its store. The table arbitrates between this daemon's sessions and
 * does no I/O. Before each grant it needs an *admission*: the store's permission, with a fencing token. A
 * name stays admitted in the union of the modes that the sessions hold. The directory store backs admissions
 * with kernel locks (taken through a worker on NFS), and the other stores need only a token counter.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { SetValue } from "./commands.ts";
import type { Conversion, QueueEntry } from "./request.ts";

/** One name in one mode, up for admission. An asynchronous result refers to this same object. */
export type Candidate = QueueEntry | Conversion;

/** A {@link Candidate}, or a semaphore slot that a request could take. */
export type Prospect = Pick<Candidate, "mode" | "request"> & { readonly resource: { readonly name: string } };

/**
 * The result of {@link Admitter.admit}: a fencing token on success, `"external"` if another process holds the
 * name, `"later"` if the result will be passed to `LockTable.admitted`, or an error.
 */
export type Admission = number | "external" | "later" | Fault;

/** Decides whether other processes allow a grant. */
export interface Admitter {
  /**
   * Admits `candidate` if the admission on its name can be raised to `union`, the union of all modes that
   * would then be held. The admission is unchanged unless the result is a token or `"later"`. If the session
   * has a grace period, the implementation must protect the grant for as long as the client may rely on it.
   */
  admit(candidate: Candidate, union: Mode, now: number): Admission;

  /**
   * Takes over a lock from a daemon that has exited. `entry` carries the mode and token, and `run` identifies
   * that daemon in its grace marks. Returns false if the lock is no longer held. Absent if locks do not
   * survive their daemon.
   */
  readmit?(entry: QueueEntry, run: number, union: Mode, now: number): boolean | Fault;

  /**
   * Protects the lock for its current grace period, which a renewal may have extended. Absent if every lock
   * is protected for the maximum grace period from the start.
   */
  extend?(entry: QueueEntry): Fault | undefined;

  /**
   * Downgrades the admission on a name to exactly `union`, where NL releases it. Never fails. `isBulk` means
   * that many names are being released at once, so releasing an unused admission may be deferred briefly.
   */
  settle(name: string, union: Mode, now: number, isBulk?: boolean): void;

  /** Whether a name counts against `lockFilesMax`. Absent if every name does. */
  hasLockFile?(name: string): boolean;

  /** Returns the value block read by the last successful {@link admit} of the name. */
  value(name: string): ValueBlock | undefined;

  /**
   * Stores a value on a name held in PW or EX, for `account`. An implementation that returns `"later"` is
   * responsible for responding to the command.
   */
  setValue(command: SetValue, name: string, account: string): Fault | "later" | undefined;

  /**
   * Finalizes a name's value after its writer released the lock or died. Precedes the admission's downgrade.
   */
  closeValue(name: string, how: "released" | "died"): void;

  /** Returns a holder at another daemon, if that daemon has published one. For diagnostics only. */
  externalHolder(name: string): Party | undefined;

  /**
   * False while the file server is not responding. A stalled request then fails with STORE_UNAVAILABLE
   * instead of being reported as blocked.
   */
  readonly available: boolean;

  /** A sentence that tells clients why the store is not {@link available}, if it does respond. */
  readonly outage?: string | undefined;

  /**
   * Whether another process is known to block `candidate` until the next retry. The table then skips
   * admission, which prevents two livelocks with asynchronous admissions:
   *
   * - Two waiters with compatible modes would take turns requesting the admission forever.
   * - A multi-name request would be admitted to its other names and roll them back, waking their waiters each
   *   time.
   */
  isBlockedExternally(candidate: Prospect): boolean;

  /**
   * Registers a wait for a name held by another process. The implementation calls `LockTable.retry` when the
   * name may have become available.
   */
  awaitExternal(name: string, mode: Mode, now: number): void;
}

/** How long a try-lock (`wait: 0`) waits for an asynchronous admission. */
export const TRY_ADMISSION_MS = 1_000;

/** What to do if too many names have lock files. */
export const LOCK_FILES_ADVICE =
  'Use names with a "/", which need no lock file, or give the server a higher open file limit or --no-lock-files.';
