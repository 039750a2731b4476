/**
 * The interface between the lock table and its store. The table arbitrates between the sessions and does no
 * I/O. Before each grant it needs an *admission*: the store's permission, with a fencing token. The store
 * issues the token, and keeps a kernel lock on the name's lock file, if it has one.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { LockKind, ValueBlock } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Conversion, QueueEntry } from "./request.ts";

/** One name in one mode, up for admission. */
export type Candidate = QueueEntry | Conversion;

/**
 * A fencing token, an error, or `"external"` if something outside the table blocks the name. The store then
 * calls `LockTable.retry` when that may have changed.
 */
export type Admission = number | "external" | Fault;

/** Decides whether a grant that the table allows can be made. */
export interface Admitter {
  /**
   * Admits `candidate`. `union` combines all modes that would then be held on its name. Nothing changes
   * unless the result is a token, which exceeds all earlier ones.
   */
  admit(candidate: Candidate, union: Mode): Admission;

  /** Returns a token above all earlier ones, for a name that has been admitted already. */
  nextToken(): number | Fault;

  /** Takes over a lock from the previous daemon. */
  readmit(entry: QueueEntry, union: Mode): void;

  /** Lowers the admission on a name to `union`, where NL releases it. */
  settle(name: string, union: Mode): void;

  /** Whether a name counts against `lockFilesMax`. */
  hasLockFile(name: string): boolean;

  /**
   * Whether a name is `"external"` only because an NFS worker has not reported on its file yet. The store
   * calls `LockTable.conclude` after each report.
   */
  isPending(name: string): boolean;

  readonly values: ValueStore;

  /**
   * Why nothing can be granted at the moment, if that is the case. A request without a holder ahead of it
   * then fails with STORE_UNAVAILABLE instead of being reported as blocked.
   */
  readonly outage: string | undefined;
  /** Like {@link outage}, while a recovery pauses the grants of a name, or of a kind of request. */
  pauseTextFor?(name: string, kind?: LockKind): string | undefined;
}

/** The values of the names. */
export interface ValueStore {
  get(name: string): ValueBlock | undefined;
  /** Stores a value on a name held in PW or EX, for `account`. */
  set(name: string, text: string, account: string): Fault | undefined;
  /** Finalizes a name's value after its writer has released the lock or died. */
  close(name: string, how: "released" | "died"): void;
}

/** How long a try-lock (`wait: 0`) waits for a pending lock file. */
export const TRY_ADMISSION_MS = 1_000;

/** What to do if too many names have lock files. */
export const LOCK_FILES_ADVICE =
  'Use names with a "/", which need no lock file, or give the server --no-lock-files or a higher open file ' +
  "limit (ulimit -Hn, or LimitNOFILE= in systemd).";
