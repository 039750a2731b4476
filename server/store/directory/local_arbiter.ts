/**
 * Kernel locks on a local directory, where the kernel grants or refuses a lock immediately, and their timers.
 *
 * The kernel does not notify us when another process releases a lock, so a name with waiters is polled with
 * exponential backoff, capped at {@link RETRY_MS_MAX}. Each attempt takes about a microsecond.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../client/protocol/messages.ts";
import { compatible, covers, type Mode, MODE_BIT } from "../../../client/protocol/modes.ts";
import { errnoClass } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_READ,
  LOCK_UNLOCK,
  LOCK_WRITE,
  sameFile,
} from "../../../ffi/file_calls.ts";
import type { Libc } from "../../../ffi/libc.ts";
import type { Clock } from "../../runtime/clock.ts";
import { Deadlines, type Task, Timers } from "../../runtime/deadlines.ts";
import type { Admission, Prospect } from "../../lock/admission.ts";
import type { Break } from "../../lock/commands.ts";
import { coversAny, union as unionOf } from "../../lock/mode.ts";
import { isCompound, SLOT_PROBES_MAX } from "../../lock/slots.ts";
import { hasMarks } from "./grace_marks.ts";
import { Recovery } from "./recovery.ts";
import { Ledger } from "./ledger.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { FIELD, type LockFile, LockFiles, lockRange } from "./lock_files.ts";
import { lockNameOf, SUFFIX } from "../file_names.ts";
import { type FairnessTiming, writeHolderNote } from "./notes.ts";
import { LockFileError } from "../format/record.ts";
import type { Arbiter, ArbiterHost, ExternalLookup, OnBroken, Verdict } from "../arbiter.ts";
import {
  type AdmissionRequest,
  type AdmittedLock,
  checkToken,
  KernelLocks,
  type KernelRefusal,
  type KnownLock,
} from "./kernel_locks.ts";

/** Initial delay before retrying a name that another process holds. */
export const RETRY_MS_MIN = 1;
/** Maximum delay between retries of a name that another local daemon holds. */
export const RETRY_MS_MAX = 25;
/** How long a daemon may keep using a kernel lock while another one waits, in milliseconds. */
export const TIME_SLICE_MS = 20;
/**
 * How long a daemon backs off after its time slice. Longer than any retry delay, so that a waiting daemon
 * gets the name.
 */
export const YIELD_BACKOFF_MS = 2 * RETRY_MS_MAX;
/** Wait notes older than this, by the wall clock, are ignored. */
export const NOTE_FRESH_MS = 250;

/** Fairness timing for daemons on one host. */
const LOCAL_FAIRNESS: FairnessTiming = {
  timeSliceMs: TIME_SLICE_MS,
  yieldBackoffMs: YIELD_BACKOFF_MS,
  noteFreshMs: NOTE_FRESH_MS,
  noteRenewMs: 50,
  noteAge: "by clock",
};

/** Kernel locks released per batch during a {@link Arbiter.settle | bulk release}. */
const RELEASE_BATCH_SIZE = 256;
const RELEASE_INTERVAL_MS = 1;
/**
 * Attempts to readmit a lock before starting to sleep between them. A competing daemon holds the kernel lock
 * only until it has checked the grace mark, which takes microseconds unless it is paused or reading a long
 * journal.
 */
const READMIT_SPINS = 100;
/**
 * Maximum total wait to readmit a session's locks. The kernel needs some time to close the files of a dead
 * daemon that had thousands open.
 */
const READMIT_MS_MAX = 500;
/**
 * After a readmission times out, later ones do not wait for this long, because waiting blocks all clients.
 */
const READMIT_PAUSE_MS = 10_000;
/** Interval for clearing dead daemons' grace marks from files that are still held. */
export const STALE_MARKS_INTERVAL_MS = 600_000;
const SLEEPER = new Int32Array(new SharedArrayBuffer(4));
/** Interval for polling for waiters on other daemons, for holders that requested a yield notice. */
const YIELD_POLL_MS = 500;

/** Interval for checking idle and deleted files, in milliseconds. */
export const CLEANUP_INTERVAL_MS = 1_000;
/** Interval for writing holder notes, in milliseconds. */
export const NOTE_INTERVAL_MS = 50;
/** How long a lock must be held before its holder note is written. */
const HOLDER_NOTE_DELAY_MS = 100;
/** How long a file stays open without a lock, in milliseconds. */
export const IDLE_FILE_MS = 10_000;
/** Interval for scanning the directory for files left by dead daemons. */
export const SWEEP_INTERVAL_MS = 3_600_000;
/** The sweep interval while the file system is full. */
const FULL_SWEEP_INTERVAL_MS = 5_000;
/** Files checked per batch, which takes a few milliseconds. */
const SWEEP_BATCH_SIZE = 256;

/** Idle files closed per batch, and the delay between batches. */
const CLOSE_BATCH_SIZE = 64;
const CLOSE_INTERVAL_MS = 5;

/** Options of {@link LocalArbiter}. */
export interface LocalArbiterOptions {
  readonly calls: FileCalls;
  readonly libc: Pick<Libc, "list" | "hasProcessLock">;
  /** The directory; it exists and is writable. */
  readonly directory: string;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
  /** Lock files are never removed. */
  readonly keepFiles: boolean;
  /** Called if other daemons occupy all grace mark cells. Grace periods then do not outlast this daemon. */
  readonly onCellsExhausted?: (() => void) | undefined;
  /** See `RecoveryOptions.onDropped`. */
  readonly onDropped?: ((locks: number) => void) | undefined;
}

/** The name of a request, and whether its holder wants yield notices. */
interface Named {
  readonly resource: { readonly name: string };
  readonly request?: { readonly command: { readonly yieldNotice?: boolean | undefined } };
}

/** The arbiter for a local directory, where every system call completes immediately. */
export class LocalArbiter extends KernelLocks implements Arbiter {
  readonly guarantee = "local";
  protected readonly missingSlotsMax = SLOT_PROBES_MAX;
  protected readonly combinesWrites = true;
  readonly #ledger: Ledger;
  readonly #host: ArbiterHost;
  readonly #options: LocalArbiterOptions;
  readonly #timers: Timers;
  /** Files locked by other processes, ordered by next retry time. */
  readonly #retries: Deadlines<LockFile>;
  readonly #pendingHolderNotes: LockFile[] = [];
  readonly #notesTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#writeNotes(now) };
  readonly #settleTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#releaseBatch(now) };
  /** Unused kernel locks that are waiting to be released in batches. */
  readonly #pendingReleases: LockFile[] = [];
  /** Files whose kernel lock or grace mark could not be downgraded because a system call failed. */
  readonly #failedDowngrades = new Set<LockFile>();
  /** Files whose holders requested a yield notice. */
  readonly #yieldSubscribers = new Set<LockFile>();
  readonly #yieldTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#sendYieldNotices(now) };
  /** How long {@link readmit} has slept in the current batch, which is identified by its timestamp. */
  readonly #readmitWait = { waitedMs: 0, now: -1 };
  /** The monotonic time from which readmissions may wait for other daemons again. */
  #waitsFromMs = 0;
  /** The files that {@link clearFinishedMarks} has yet to check, and when its next pass starts. */
  #staleMarkScan: { readonly files: LockFile[]; readonly dueMs: number };
  readonly #cleanupTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#cleanUp(now) };
  readonly #closeTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#closeIdle(now) };
  readonly #sweepTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#beginSweep(now) };
  readonly #sweepStep: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#sweepBatch(now) };
  /** When the last sweep began. */
  #sweptMs = 0;
  /** The next batch of file names to sweep, and an iterator over the rest of the directory. */
  #unswept: string[] = [];
  #unlisted: Generator<string, void> | undefined;

  /** Opens the directory. Throws a LedgerError when it is unusable. */
  constructor(options: LocalArbiterOptions, host: ArbiterHost) {
    const { calls, directory, clock, timers, limits, keepFiles } = options;
    const onOpen = () => this.#scheduleCleanup();
    const onFull = () => {
      if (!this.#isSweeping) timers.set(this.#sweepTask, this.#sweptMs + FULL_SWEEP_INTERVAL_MS);
    };
    const files = new LockFiles({ calls, directory, ...limits, keepFiles, onOpen, onFull });
    const path = `${directory}/${PRIVATE_DIRECTORY}/ledger`;
    const wallMs = () => clock.wallMs();
    const ledger = Ledger.open(calls, path, {
      wallMs,
      avoidance: Recovery.cellsToAvoid(options),
    });
    super({ calls, files, ledger, clock }, LOCAL_FAIRNESS);
    if (ledger.cell < 0) options.onCellsExhausted?.();
    this.#ledger = ledger;
    this.#host = host;
    this.#options = options;
    this.#timers = timers;
    this.#retries = new Deadlines(timers, (file, now) => {
      this.#host.retry(file.name, now);
      // Any request that is still waiting has scheduled another retry by now.
      if (file.heapIndex === -1) this.endAwaiting(file.name);
    });
    this.#staleMarkScan = { files: [], dueMs: clock.now() + STALE_MARKS_INTERVAL_MS };
    if (!keepFiles) this.#beginSweep(clock.now());
  }

  get available(): boolean {
    return this.#ledger.usable;
  }

  /** This daemon's grace mark cell, or -1 if none was free. */
  get cell(): number {
    return this.#ledger.cell;
  }

  get problem(): string | undefined {
    const count = this.files.countForbidden();
    if (count > 0) {
      return `Permission denied for ${count} lock file(s). Run "distrilock doctor" to see what to chown or chmod.`;
    }
    const { creationFailure } = this.files;
    return creationFailure &&
      `The last new lock was refused because its file could not be written: ${creationFailure}.`;
  }

  verify(name: string, lock: KnownLock, now: number, done: (verdict: Verdict, now: number) => void): void {
    done(this.verdict(name, lock), now);
  }

  inspect(_names: readonly string[], _now: number, done: (external: ExternalLookup) => void): void {
    done((name) => this.externalLocks(name));
  }

  validForMs(): number {
    return Infinity;
  }

  admit(candidate: AdmissionRequest & Named, union: Mode, now: number): Admission {
    const file = this.files.open(candidate.resource.name, now);
    if ("code" in file) return file;
    if (file.isReleasePending) this.#settle(file, "NL", now);
    const admission = this.admitTo(file, candidate, union, now);
    if (typeof admission === "number") this.#onGranted(file, candidate, now);
    return admission;
  }

  readmit(entry: AdmittedLock & Named, run: number, union: Mode, now: number): boolean | Fault {
    const file = this.files.open(entry.resource.name, now);
    if ("code" in file) return { code: "STORE_UNAVAILABLE", message: file.message };
    if (file.isReleasePending) this.#settle(file, "NL", now);
    const openFault = this.files.reopenIfDeleted(file);
    if (openFault) return { code: "STORE_UNAVAILABLE", message: openFault.message };
    const result = this.readmitTo(file, entry, run, union, now);
    if (result === true) this.#onGranted(file, entry, now);
    return result;
  }

  #onGranted(file: LockFile, { mode, request }: AdmissionRequest & Named, now: number): void {
    this.#scheduleHolderNote(file, now);
    if (request?.command.yieldNotice) this.#watchForWaiters(file, mode, now);
  }

  /**
   * See {@link GraceMarks.clearPredecessors}. Separate from {@link readmit}, which may still be rolled back.
   */
  clearPredecessorMarks(name: string): void {
    const file = this.files.get(name);
    // Unreadable marks are left to expire with their grace periods.
    if (!file || this.calls.read(file.fd, this.head.fill(0), 0) < 0) return;
    this.marks.clearPredecessors(file, this.head);
  }

  /**
   * Clears the marks of finished runs from a batch of held files. A lock may be held for months, but the
   * tombstone that invalidates those marks is kept for only a week.
   */
  #clearFinishedMarks(now: number): void {
    if (this.#staleMarkScan.files.length === 0 && now >= this.#staleMarkScan.dueMs) {
      this.#staleMarkScan = { files: this.files.all(), dueMs: now + STALE_MARKS_INTERVAL_MS };
    }
    for (const file of this.#timers.takeBatch(this.#staleMarkScan.files, SWEEP_BATCH_SIZE)) {
      if (file.lockedMode === "NL" || file.fd < 0 || this.calls.read(file.fd, this.head.fill(0), 0) < 0) {
        continue;
      }
      this.marks.clearFinished(file, this.head);
    }
  }

  extend({ resource, mode, graceMs }: AdmissionRequest & Named): Fault | undefined {
    const file = this.files.get(resource.name);
    if (!file || mode === "NL" || graceMs === 0 || file.marks.suffices({ mode, graceMs })) return undefined;
    try {
      this.calls.read(file.fd, this.head.fill(0), 0);
      this.marks.ensureMark(file, this.head, { mode, graceMs });
      return undefined;
    } catch (error) {
      if (error instanceof LockFileError) return { code: "STORE_UNAVAILABLE", message: error.message };
      throw error;
    }
  }

  protected lockToRestore(
    file: LockFile,
    union: Exclude<Mode, "NL">,
    now: number,
  ): KernelRefusal | "foreign" | undefined {
    const wait = this.#readmitWait;
    if (wait.now !== now) Object.assign(wait, { now, waitedMs: 0 });
    const { type, start, length } = lockRange(union, FIELD);
    for (let tries = 0;; tries++) {
      const refused = this.upgrade(file, union, now);
      if (refused !== "external") return refused;
      if (tries < READMIT_SPINS) continue;
      const isForeign = this.#options.libc.hasProcessLock(file.fd, type, start, length);
      if (!isForeign && now < this.#waitsFromMs) return "external";
      if (++wait.waitedMs > READMIT_MS_MAX) {
        if (isForeign) return "foreign";
        this.#waitsFromMs = now + READMIT_PAUSE_MS;
        return "external";
      }
      Atomics.wait(SLEEPER, 0, 0, 1);
    }
  }

  /**
   * Checks that this daemon still holds the name in `mode` with `token`, without taking any lock. Returns a
   * negative errno if the check fails.
   *
   * The kernel is queried through a second descriptor, for which our own lock shows up as a conflict
   * (fcntl_locking(2)). The token is compared with the file's record.
   */
  protected isHeld(file: LockFile, lock: KnownLock): boolean | number {
    const isTokenValid = checkToken(this.calls, file, lock);
    if (isTokenValid !== true) return isTokenValid;
    return file.lockedMode === "NL" ? lock.mode === "NL" : isLocked(this.calls, file);
  }

  /** Starts polling on behalf of a new holder for waiters on other daemons, including existing waiters. */
  #watchForWaiters(file: LockFile, mode: Mode, now: number): void {
    this.#yieldSubscribers.add(file);
    if (!compatible(file.notifiedMode, mode)) file.notifiedMode = "NL";
    if (this.#yieldTask.heapIndex === -1) this.#timers.set(this.#yieldTask, now + YIELD_POLL_MS);
  }

  #scheduleHolderNote(file: LockFile, now: number): void {
    file.grantedMs = now;
    if (file.needsHolderNote) return;
    file.needsHolderNote = true;
    this.#pendingHolderNotes.push(file);
    this.#scheduleNotes(now);
  }

  settle(name: string, union: Mode, now: number, isOneOfMany = false): void {
    const file = this.files.get(name);
    if (!file || file.lockedMode === union) return;
    if (union === "NL" && isOneOfMany) {
      if (!file.isReleasePending) this.#pendingReleases.push(file);
      file.isReleasePending = true;
      if (this.#settleTask.heapIndex === -1) this.#timers.set(this.#settleTask, now);
    } else this.#settle(file, union, now);
  }

  /** Releases some of the unused kernel locks whose release was delayed. */
  #releaseBatch(
    now: number,
    files = this.#timers.takeBatch(this.#pendingReleases, RELEASE_BATCH_SIZE),
  ): void {
    for (const file of files) {
      if (file.isReleasePending && file.fd >= 0) this.#settle(file, "NL", now);
    }
    this.#timers.set(
      this.#settleTask,
      this.#pendingReleases.length > 0 ? now + RELEASE_INTERVAL_MS : Infinity,
    );
  }

  #settle(file: LockFile, union: Mode, now: number): void {
    file.isReleasePending = false;
    this.downgrade(file, union, now);
    if (union !== "NL") this.#scheduleHolderNote(file, now);
    if (file.lockedMode !== union || file.marks.number < 0) this.#failedDowngrades.add(file);
  }

  /** Retries failed downgrades of kernel locks and grace marks in files that are still open. */
  #retryDowngrades(now: number): void {
    for (const file of [...this.#failedDowngrades]) {
      this.#failedDowngrades.delete(file);
      if (file.fd < 0) continue;
      if (file.marks.mode === "NL") this.marks.weaken(file, "NL");
      // Only the lock table knows what is held by now.
      if (file.lockedMode !== "NL") this.#host.retry(file.name, now);
      if (file.marks.number < 0) this.#failedDowngrades.add(file);
    }
  }

  /** Sends yield notices to holders whose lock another daemon is waiting for [P-53]. */
  #sendYieldNotices(now: number): void {
    for (const file of this.#yieldSubscribers) {
      const isHeld = file.fd >= 0 && file.lockedMode !== "NL";
      if (!isHeld) this.#yieldSubscribers.delete(file);
      const bytes = isHeld ? this.calls.read(file.fd, this.head, 0) : -1;
      const mode = bytes < 0 ? undefined : this.notes.awaited(file, this.head.fill(0, bytes), now);
      // Waiting daemons overwrite each other's notes, so accumulate the modes to avoid repeating a notice.
      if (mode !== undefined && covers(file.notifiedMode, mode)) continue;
      file.notifiedMode = mode === undefined ? "NL" : unionOf(MODE_BIT[file.notifiedMode] | MODE_BIT[mode]);
      this.#host.awaited(file.name, file.notifiedMode, now);
    }
    this.#timers.set(this.#yieldTask, this.#yieldSubscribers.size > 0 ? now + YIELD_POLL_MS : Infinity);
  }

  /** Makes the next poll repeat the yield notice for a name. */
  resendYieldNotice(name: string): void {
    const file = this.files.get(name);
    if (file) file.notifiedMode = "NL";
  }

  isBlockedExternally({ resource: { name }, mode, request }: Prospect): boolean {
    // Most requests simply try the kernel lock. Waiters for several names use the cached refusal, because
    // thousands of them would each take and release many kernel locks. So do new semaphore requests that can
    // wait, which would each try hundreds of slots.
    if (!request || !isCompound(request.command)) return false;
    if (!request.hasWaited && !(request.command.slots && request.command.waitMs > 0)) return false;
    const file = this.files.get(name);
    return file !== undefined && file.heapIndex !== -1 && coversAny(mode, file.refusedModes);
  }

  value(name: string): ValueBlock | undefined {
    return this.files.get(name)?.value;
  }

  externalHolder(name: string): Party | undefined {
    return this.externalLocks(name).holder;
  }

  break({ name, token, slot, reason: why }: Break, now: number, done: OnBroken): void {
    const free = ({ name: entryName }: { readonly name: string }) => {
      const { mode, fault } = this.externalLocks(entryName);
      const file = this.files.get(entryName);
      if (file && mode !== null) file.deferUntilMs = 0;
      return fault ?? mode !== null;
    };
    done(this.marks.runs.break?.({ name, token, slot, why }, free) ?? [], now);
  }

  #scheduleNotes(now: number): void {
    if (this.#notesTask.heapIndex === -1) this.#timers.set(this.#notesTask, now + NOTE_INTERVAL_MS);
  }

  /**
   * Writes holder notes, so that other daemons can show who holds a lock. A note is written once, when the
   * lock is {@link HOLDER_NOTE_DELAY_MS} old; most locks are released sooner.
   */
  #writeNotes(now: number): void {
    for (const file of this.#timers.takeBatch(this.#pendingHolderNotes)) {
      const isHeld = file.fd >= 0 && file.lockedMode !== "NL";
      if (isHeld && now < file.grantedMs + HOLDER_NOTE_DELAY_MS) {
        this.#pendingHolderNotes.push(file);
        continue;
      }
      file.needsHolderNote = false;
      const holder = isHeld ? this.#host.holderOf(file.name) : undefined;
      if (holder) writeHolderNote(this.calls, file.fd, holder, this.writer);
    }
    const hasMore = this.#pendingHolderNotes.length > 0;
    this.#timers.set(this.#notesTask, hasMore ? now + NOTE_INTERVAL_MS : Infinity);
  }

  awaitExternal(name: string, mode: Mode, now: number): void {
    const file = this.files.get(name);
    if (!file) return;
    if (!file.awaiting) file.backoffMs = RETRY_MS_MIN;
    this.beginAwaiting(name, mode, now);
    file.refusedModes = MODE_BIT[mode] | (file.heapIndex === -1 ? 0 : file.refusedModes);
    if (file.heapIndex !== -1) return;
    file.dueMs = Math.max(now + file.backoffMs * (0.5 + Math.random() / 2), file.deferUntilMs);
    file.backoffMs = Math.min(file.backoffMs * 1.5, RETRY_MS_MAX);
    this.#retries.add(file);
  }

  /** Whether the file of a name has a grace mark of a run, or cannot be read. */
  mayHaveMark(name: string, run: number): boolean {
    const mayBeMarked = (fd: number) =>
      this.calls.read(fd, this.head.fill(0), 0) < 0 || hasMarks(this.head, run);
    return Boolean(this.files.inspect(name, mayBeMarked));
  }

  #scheduleCleanup(): void {
    if (this.#cleanupTask.heapIndex !== -1) return;
    const { timers, clock } = this.#options;
    timers.set(this.#cleanupTask, clock.now() + CLEANUP_INTERVAL_MS);
  }

  #beginSweep(now: number): void {
    this.#sweptMs = now;
    this.#options.timers.set(this.#sweepTask, now + SWEEP_INTERVAL_MS);
    const { libc, directory, keepFiles } = this.#options;
    if (this.#isSweeping || keepFiles) return;
    // If listing fails, for example with EMFILE, the next sweep picks up the files.
    this.#unlisted = libc.list(directory);
    this.#listBatch();
    if (this.#isSweeping) this.#scheduleCleanup();
  }

  get #isSweeping(): boolean {
    return this.#unswept.length > 0 || this.#unlisted !== undefined;
  }

  #listBatch(): void {
    for (let count = 0; count < SWEEP_BATCH_SIZE && this.#unlisted; count++) {
      const { done, value } = this.#unlisted.next();
      if (done) this.#unlisted = undefined;
      else if (value.endsWith(SUFFIX)) this.#unswept.push(value);
    }
  }

  #cleanUp(now: number): void {
    this.#ledger.retryUnlock();
    const { timers } = this.#options;
    this.#ledger.checkPath();
    for (const name of this.files.releaseDeleted()) this.#host.lose(name, now);
    this.#retryDowngrades(now);
    this.#clearFinishedMarks(now);
    this.#sweepBatch(now);
    this.#closeIdle(now);
    const isNeeded = this.files.size > 0 || this.#isSweeping || !this.#ledger.usable;
    timers.set(this.#cleanupTask, isNeeded ? now + CLEANUP_INTERVAL_MS : Infinity);
  }

  /** Sweeps the listed files, in several time slices if the disk is slow, then lists the next batch. */
  #sweepBatch(now: number): void {
    const { timers } = this.#options;
    for (const fileName of timers.takeBatch(this.#unswept)) this.#sweep(fileName);
    timers.set(this.#sweepStep, this.#unswept.length > 0 ? now + CLOSE_INTERVAL_MS : Infinity);
    if (this.#unswept.length === 0) this.#listBatch();
  }

  /**
   * Opens a file that no local lock uses, so that a dead daemon's file is removed like any other idle file.
   * The file stays until its grace period expires. If a journal still lists its lock, a later sweep removes
   * it.
   */
  #sweep(fileName: string): void {
    const name = lockNameOf(fileName);
    if (name === undefined) {
      return this.files.removeHashed(fileName, (head) => !this.marks.areFinished(head));
    }
    const file = this.files.find(name);
    if (!file) return;
    const isFree = file.convert("EX") >= 0 && this.calls.read(file.fd, this.head.fill(0), 0) >= 0;
    if (!isFree) return this.files.discard(name);
    this.marks.sweep(file, this.head);
    file.convert("NL");
  }

  /** Closes idle files in steps: each takes some microseconds, most of them in the file system. */
  #closeIdle(now: number): void {
    const { timers } = this.#options;
    const hasMore = this.files.closeIdle(
      now,
      IDLE_FILE_MS,
      (all) => timers.takeBatch(all, CLOSE_BATCH_SIZE),
    );
    timers.set(this.#closeTask, hasMore ? now + CLOSE_INTERVAL_MS : Infinity);
  }

  unlockAll(): void {
    this.#releaseBatch(this.#options.clock.now(), this.#pendingReleases.splice(0));
    this.files.releaseAll();
  }

  close(): Promise<void> {
    this.#unlisted?.return();
    this.files.close();
    this.#ledger.close();
    return Promise.resolve();
  }
}

function isLocked(calls: FileCalls, file: LockFile): boolean | number {
  const probeFd = calls.open(file.path, "existing");
  // The lock is lost if the path is missing or has the wrong file type. Other errors, such as EMFILE, say
  // nothing about the lock.
  if (probeFd < 0) return ["gone", "bug"].includes(errnoClass(-probeFd)) ? false : probeFd;
  const [ours, named] = [emptyStatus(), emptyStatus()];
  const failed = Math.min(calls.status(file.fd, ours), calls.status(probeFd, named), 0);
  const { type, start, length } = file.range;
  const conflict = calls.conflicting(probeFd, type === LOCK_WRITE ? LOCK_READ : LOCK_WRITE, start, length);
  calls.close(probeFd);
  if (failed < 0 || conflict < 0) return Math.min(failed, conflict);
  return sameFile(ours, named) && (type === LOCK_WRITE ? conflict === LOCK_WRITE : conflict !== LOCK_UNLOCK);
}
