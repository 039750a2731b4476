/**
 * The kernel locks of one NFS worker. A worker never sleeps and has no timers: the main thread decides when
 * to retry a kernel lock or write a note.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import { covers, type Mode } from "../../../../client/protocol/modes.ts";
import type { Admission } from "../../../lock/admission.ts";
import type { Break } from "../../../lock/commands.ts";
import type { LockFile } from "../lock_files.ts";
import type { FairnessTiming } from "../notes.ts";
import { LockFileError, readMode, readNumber } from "../../format/record.ts";
import {
  type AdmissionRequest,
  checkToken,
  KernelLocks,
  type KernelLocksOptions,
  type KernelRefusal,
  type KnownLock,
} from "../kernel_locks.ts";

/**
 * Lock attempts for a break on NFS. A competing daemon holds the lock for four round trips, and an attempt
 * takes one.
 */
const BREAK_TRIES = 10;

/** Initial delay before retrying a name on NFS. */
export const NFS_RETRY_MS_MIN = 2;
/** Maximum delay between retries on NFS, where each retry is a round trip. */
export const NFS_RETRY_MS_MAX = 50;

/** Fairness timing for NFS, where clocks differ between hosts and every call is a round trip. */
export const NFS_FAIRNESS: FairnessTiming = {
  timeSliceMs: 50,
  yieldBackoffMs: 3 * NFS_RETRY_MS_MAX,
  noteFreshMs: 1_500,
  noteRenewMs: 300,
  noteAge: "by sight",
};

/** Kernel locks on NFS. */
export class WorkerLocks extends KernelLocks {
  /** Slots are tried in order and NFS lock files are never removed, so the first missing file is the end. */
  protected readonly missingSlotsMax = 1;
  /** A round trip separates the read from the write, so too many wait notes would be erased. */
  protected readonly combinesWrites = false;

  constructor(options: KernelLocksOptions) {
    super(options, NFS_FAIRNESS);
  }

  admit(name: string, request: AdmissionRequest, union: Mode, now: number): Admission {
    const file = this.files.open(name, now);
    return "code" in file ? file : this.admitTo(file, request, union, now);
  }

  protected lockToRestore(file: LockFile, union: Mode, now: number): KernelRefusal | undefined {
    return this.upgrade(file, union, now);
  }

  /** A successful read proves that the server still has our lock. */
  protected isHeld(file: LockFile, lock: KnownLock): boolean | number {
    return covers(file.lockedMode, lock.mode) && checkToken(this.calls, file, lock);
  }

  /**
   * Clears all grace marks of a name if they protect an EX lock with this token that no daemon holds, and
   * returns whether they did. Shared locks are not supported, because one mark covers all of them.
   *
   * @param run The run whose journal lists the lock, if any.
   */
  clearMarksOf(
    { name, token }: Pick<Break, "name" | "token">,
    run: number | undefined,
    now: number,
  ): boolean | Fault {
    const file = this.files.open(name, now);
    if ("code" in file) return file;
    if (file.lockedMode !== "NL") return false;
    file.deferUntilMs = 0;
    let refused = this.upgrade(file, "EX", now);
    for (let tries = 1; refused === "external" && tries < BREAK_TRIES; tries++) {
      refused = this.upgrade(file, "EX", now);
    }
    if (typeof refused === "object") return refused;
    try {
      const head = this.readHead(file);
      const mark = this.marks.strongest(file, head);
      // After a restart, an NL grant reinitializes the record, so the token cannot be compared.
      const lastMode = readMode(head, 0);
      const isLatestGrant = lastMode === "NL"
        ? mark?.run === run
        : lastMode === "EX" && readNumber(head, 0, "T") === token + 1;
      if (!isLatestGrant || mark?.mode !== "EX") return false;
      // The mark may belong to a live daemon that holds the lock.
      if (refused && mark.run !== run) return false;
      if (!refused && this.marks.clearPredecessors(file, head)) return true;
      const why = refused ? "another process has its file locked" : `${file.path} cannot be written`;
      return { code: "STORE_UNAVAILABLE", message: `Cannot break lock "${name}": ${why}. Retry later.` };
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return { code: "STORE_UNAVAILABLE", message: error.message };
    } finally {
      file.convert("NL");
    }
  }

  /** See {@link WaitNotes.clearStale}. */
  clearStaleNotes(now: number): void {
    this.notes.clearStale(now);
  }
}
