/**
 * Grace marks protect locks after their daemon dies. A client relies on its lock for the grace period after
 * it last heard from its daemon, but the kernel releases a dead daemon's locks immediately. So while a daemon
 * holds a file for such a session, it keeps a mark in the file: one line (`format/record.ts`) in the daemon's
 * own cell. A mark without a kernel lock shows that its daemon has died, and how long to wait.
 *
 * A mark is never stronger than its kernel lock: it is written after the kernel lock is granted, and
 * downgraded before the kernel lock is. A daemon that acquires a kernel lock and finds a conflicting mark
 * therefore knows that the mark's owner is dead, and waits out the grace period. Normally only its owner
 * writes a cell. Another daemon may clear or move a dead daemon's mark while it holds the file exclusively,
 * or has locked the cell in the ledger.
 *
 * See `docs/internals/design/0020-grace-marks.md` for the rationale.
 *
 * @module
 */
import { LIFE_MS_MAX } from "../../../client/protocol/limits.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { compatible, covers, type Mode, MODE_BIT, MODES } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, runningOf } from "../../runtime/clock.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { union } from "../../lock/mode.ts";
import type { Ledger } from "./ledger.ts";
import {
  cellAt,
  HEAD_BYTES,
  LINE_BYTES,
  LockFileError,
  MARK_CELLS,
  readMode,
  readNumber,
  writeLine,
} from "../format/record.ts";

/** The part of a `LockFile` that grace marks use. */
interface MarkedFile {
  readonly name: string;
  readonly path: string;
  readonly fd: number;
  readonly lockedMode: Mode;
  readonly marks: FileMarks;
  idleMs: number;
  deferUntilMs: number;
  deferredTo: Mode;
  convert(mode: Mode): number;
}

/** Interval for checking whether a mark still exists while waiting out its grace period. */
export const MARK_RETRY_MS = 250;

const LETTER = "G";
const NO_MARK = new Uint8Array(LINE_BYTES);
const ALL_CELLS = Array.from({ length: MARK_CELLS }, (_, cell) => cell);
/** The number of distinct run numbers. Daemons that run concurrently also differ in their cells. */
export const RUNS = 2 ** 14;
/**
 * Each mark of a run has its own serial number. Other daemons may have waited out a mark left by a lost
 * kernel lock, and would treat an identical new mark as already expired.
 */
const SERIALS = 2 ** 18;
/** The multiplier for the grace period in a mark's number. The lower bits hold the run and serial number. */
const GRACE_MULTIPLIER = RUNS * SERIALS;
/**
 * The grace period is stored in ms as a 16-bit mantissa and an exponent. It is exact up to 65 s, then rounded
 * up.
 */
const MANTISSAS = 2 ** 16;
assert(
  encodeGrace(LIFE_MS_MAX) * GRACE_MULTIPLIER + GRACE_MULTIPLIER <= Number.MAX_SAFE_INTEGER,
  "every grace period fits in a mark",
);

/**
 * Picks a random run number, if possible one whose preferred cell ({@link cellOf}) is not in `cellsAvoided`.
 */
export function newRun(cellsAvoided: ReadonlySet<number> = new Set()): number {
  for (let tries = 0;; tries++) {
    const run = Math.floor(Math.random() * RUNS);
    if (tries >= RUNS || !cellsAvoided.has(cellOf(run))) return run;
  }
}

/** Returns a run's preferred cell. On NFS, each worker acquires its cell independently. */
export function cellOf(run: number): number {
  return run % MARK_CELLS;
}

/** What the clients of a dead daemon still hold on a name. */
export interface AbandonedLocks {
  /** The union of the locks' modes, or NL if there are none. */
  readonly mode: Mode;
  /** The maximum remaining time, or Infinity if only the mark limits it. */
  readonly forMs: number;
  /** How long the daemon is known to have been dead. */
  readonly deadForMs: number;
}

export const NOTHING_ABANDONED: AbandonedLocks = { mode: "NL", forMs: 0, deadForMs: 0 };

/** Which locks are to be broken, and why. */
export interface BreakRequest {
  readonly name: string;
  readonly token: number;
  /** A semaphore slot, or undefined for any. */
  readonly slot: number | undefined;
  readonly why: string;
}

/** Information from the journals about daemon runs. A run is one lifetime of a daemon process. */
export interface Runs {
  /** The current run's number: random, and below {@link RUNS}. */
  readonly run: number;
  /** Flushes pending changes to this run's journal. */
  commit?(): void;
  /**
   * Returns what a dead run's clients still hold on `name`, or undefined if the mark is the only evidence.
   * Absent if journals are not consulted.
   */
  abandonedOn?(cell: number, run: number, name: string): AbandonedLocks | undefined;
  /** Whether all locks of the run have expired, on every name. */
  isFinished?(cell: number, run: number): boolean;
  /** Returns the cells of all runs that have a journal. May throw an OS error. */
  cellsOfJournals?(): ReadonlySet<number>;
  /** Returns a holder of `name` in a dead run. */
  holderOf?(name: string, run: number): Party | undefined;
  /** Breaks dead daemons' locks and returns their holders. See `Recovery.break`. */
  break?(
    breaking: BreakRequest,
    free: (entry: { readonly name: string }) => boolean | Fault,
  ): readonly Party[] | Fault;
}

/** The ledger, which assigns the cells. */
export type Cells = Pick<Ledger, "cell" | "whileFree">;

/** A grant to be made. */
interface PendingGrant {
  readonly mode: Mode;
  /** The session's grace period. */
  readonly graceMs: number;
}

/** Writes this daemon's grace marks and evaluates those of other daemons. */
export class GraceMarks {
  readonly #calls: FileCalls;
  readonly #clock: Clock;
  readonly #ledger: Cells;
  readonly #line = new Uint8Array(LINE_BYTES);
  #staged = new Uint8Array(0);
  #serial = 0;
  runs: Runs = { run: newRun() };

  constructor(calls: FileCalls, clock: Clock, ledger: Cells) {
    this.#calls = calls;
    // Use the live clock: a daemon may have died since the batch started, and its grace period must not start
    // earlier than its death.
    this.#clock = runningOf(clock);
    this.#ledger = ledger;
  }

  /**
   * Whether a dead daemon's grace period blocks a grant. If so, starts a backoff on the file. Also clears
   * expired marks. `head` must have been read under the current kernel lock. Throws a LockFileError.
   */
  blocksGrant(file: MarkedFile, head: Uint8Array, { mode, graceMs }: PendingGrant, now: number): boolean {
    file.marks.forgetGone(head);
    if (!hasLines(head)) return false;
    let isBlocked = false;
    const expiredCells: number[] = [];
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = file.marks.isOwn(cell) ? undefined : readMark(head, cell);
      if (!mark) continue;
      // In our own cell even a compatible mark blocks the grant, because we would overwrite it.
      const isOverwritten = graceMs > 0 && cell === this.#ledger.cell;
      // In any other cell, a compatible mark may belong to a live daemon.
      if (compatible(mark.mode, mode) && !isOverwritten) continue;
      const untilMs = file.marks.untilMs(cell, mark, this.#clock.now());
      const { mode: abandonedMode, deadForMs } = untilMs <= now
        ? NOTHING_ABANDONED
        : this.#abandonedLocks(cell, mark, file.name);
      if (abandonedMode === "NL" || deadForMs > graceOf(mark)) {
        expiredCells.push(cell);
        continue;
      }
      if (compatible(abandonedMode, mode) && !isOverwritten) continue;
      isBlocked = true;
      file.deferredTo = abandonedMode;
      file.deferUntilMs = Math.min(untilMs, now + MARK_RETRY_MS);
      // Keep the file open, or we would forget when we first saw the mark.
      file.idleMs = Math.max(file.idleMs, untilMs);
    }
    // A leftover mark would let its expired lock be restored after this grant.
    if (expiredCells.length > 0 && !this.#clear(file, head, expiredCells)) {
      throw new LockFileError(
        `Cannot write ${file.path}: clearing an expired grace mark failed. Check the server's disk.`,
      );
    }
    return isBlocked;
  }

  /** Writes a mark ahead of a grant, unless the existing mark covers it. Throws a LockFileError. */
  ensureMark(file: MarkedFile, head: Uint8Array, { mode, graceMs }: PendingGrant): void {
    const { marks } = file;
    if (marks.number === 0) marks.cell = this.#ledger.cell;
    if (marks.cell < 0) return;
    const isIntact = readMark(head, marks.cell)?.number === marks.number;
    if (isIntact && covers(marks.mode, mode) && marks.graceMs >= graceMs) return;
    marks.mode = union(MODE_BIT[marks.mode] | MODE_BIT[mode]);
    marks.graceMs = Math.max(marks.graceMs, graceMs);
    const written = this.#write(file, marks.mode);
    if (written !== LINE_BYTES) throw writeError(file.path, written);
  }

  /**
   * Prepares the mark of an EX grant in a file without marks or a wait note. Returns the file's new content
   * up to our cell, so that one write can store both the token record and the mark. If that write does not
   * happen, the caller must {@link weaken} the mark.
   */
  stage(
    { marks, lockedMode }: MarkedFile,
    head: Uint8Array,
    graceMs: number,
  ): Uint8Array<ArrayBuffer> | undefined {
    assert(lockedMode === "EX", "no other daemon can write a mark into the cells that are overwritten");
    const { cell } = this.#ledger;
    if (cell < 0 || marks.number !== 0 || hasLines(head, LINE_BYTES)) return undefined;
    if (this.#staged.length !== cellAt(cell + 1)) this.#staged = new Uint8Array(cellAt(cell + 1));
    marks.cell = cell;
    marks.mode = "EX";
    marks.graceMs = graceMs;
    marks.number = this.#format(this.#staged, cellAt(cell), "EX", graceMs);
    return this.#staged;
  }

  /**
   * Before a kernel lock is released, clears dead daemons' marks that have expired or whose locks we took
   * over.
   */
  clearExpired(file: MarkedFile, head: Uint8Array<ArrayBuffer>): void {
    const isObsolete = (cell: number, mark: Mark) => this.#isObsolete(cell, mark, file.name);
    const now = this.#clock.now();
    const expiredCells = file.marks.expiredCells(head, now, isObsolete);
    if (expiredCells.length > 0) this.#clear(file, head, expiredCells);
    // With no marks left, the file need not stay open to track a grace period.
    if (file.idleMs <= now || this.#calls.read(file.fd, head, 0) < 0) return;
    if (file.marks.expiredCells(head, Infinity).length === 0) file.idleMs = now;
  }

  /**
   * Clears expired marks from an idle file. Closing the file forgets that they expired, so a client that
   * tries only occasionally would otherwise restart the grace period every time.
   */
  clearBeforeClosing(file: MarkedFile): void {
    // Hold a kernel lock, so that an NFS server rejects the write if our NFS lease has expired.
    if (!file.marks.hasSeenDeadMarks || file.fd < 0 || file.convert("CR") < 0) return;
    const head = new Uint8Array(HEAD_BYTES);
    const expiredCells = this.#calls.read(file.fd, head, 0) < 0
      ? []
      : file.marks.expiredCells(head, this.#clock.now());
    if (expiredCells.length > 0) this.#clear(file, head, expiredCells);
    // A lock held across several restarts leaves marks that this daemon has never tracked.
    if (!this.runs.abandonedOn || !hasLines(head) || file.convert("EX") < 0) return;
    if (this.#calls.read(file.fd, head, 0) >= 0) this.sweep(file, head);
  }

  /**
   * Clears obsolete marks from a file that no daemon uses, and starts the grace period of marks without a
   * journal. Marks whose locks are still journaled stay: an HTTP lock can be restored whenever its key is
   * used, unless another client has requested the name.
   */
  sweep(file: MarkedFile, head: Uint8Array): void {
    const obsolete: number[] = [];
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = readMark(head, cell);
      if (!mark) continue;
      const abandoned = this.runs.abandonedOn?.(cell, runOf(mark), file.name);
      if (abandoned?.mode === "NL") obsolete.push(cell);
      // Keep the file open, or we would forget when we first saw the mark.
      if (!abandoned) file.idleMs = Math.max(file.idleMs, file.marks.untilMs(cell, mark, this.#clock.now()));
    }
    if (obsolete.length > 0) this.#clear(file, head, obsolete);
  }

  /** Whether all marks in a file belong to finished runs. */
  areFinished(head: Uint8Array): boolean {
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = readMark(head, cell);
      if (mark && !this.runs.isFinished?.(cell, runOf(mark))) return false;
    }
    return true;
  }

  /** Writes our mark for a lock that we take over from a dead run. Throws a LockFileError. */
  takeOver(file: MarkedFile, head: Uint8Array, run: number, grant: PendingGrant): void {
    if (grant.mode === "NL" || file.marks.suffices(grant)) return;
    if (this.#wouldOverwrite(file, head, run) && !this.#relocate(file, head, run)) {
      throw new LockFileError(
        `Cannot write ${file.path}: this server's grace mark cell still protects another lock. Retry later.`,
      );
    }
    const cells = ALL_CELLS.filter((cell) => {
      const mark = readMark(head, cell);
      // Start the old mark's grace period now, so that it can be cleared when the lock is released.
      if (mark && runOf(mark) === run) file.marks.untilMs(cell, mark, this.#clock.now());
      return mark && runOf(mark) === run;
    });
    this.ensureMark(file, head, grant);
    // The old mark normally stays to protect the dead daemon's other locks, and its journal shows when there
    // are none (see {@link Runs}). Without journal lookups, clear it now for EX, which has no co-holders.
    if (grant.mode === "EX" && !this.runs.abandonedOn) {
      this.#clear(file, head, cells.filter((cell) => cell !== file.marks.cell));
    }
  }

  /**
   * Clears marks without a journal from the file of an EX lock that was restored or broken. They cannot
   * protect any other lock, but would block the name after this lock ends. Returns false on an I/O error.
   */
  clearPredecessors(file: MarkedFile, head: Uint8Array): boolean {
    const cells = ALL_CELLS.filter((cell) => {
      const mark = file.marks.isOwn(cell) ? undefined : readMark(head, cell);
      if (!mark) return false;
      return this.runs.isFinished?.(cell, runOf(mark)) ||
        !this.runs.abandonedOn?.(cell, runOf(mark), file.name);
    });
    if (cells.length === 0) return true;
    // Once the old marks are gone, the lock can be restored only from this run's journal.
    this.runs.commit?.();
    return this.#clear(file, head, cells);
  }

  /**
   * Whether our cell contains a valid mark of a dead run other than `run`. A journal normally reserves the
   * cell, so this happens only if that journal was never written, has been deleted, or every cell has a
   * journal.
   */
  #wouldOverwrite({ name, marks }: MarkedFile, head: Uint8Array, run: number): boolean {
    const { cell } = this.#ledger;
    const mark = marks.number === 0 && cell >= 0 ? readMark(head, cell) : undefined;
    if (!mark || runOf(mark) === run || marks.isExpired(cell, mark, this.#clock.now())) return false;
    const { mode, deadForMs } = this.#abandonedLocks(cell, mark, name);
    return mode !== "NL" && deadForMs <= graceOf(mark);
  }

  /**
   * Copies a mark that has no journal from our cell to another cell, where it is equally valid. If no cell is
   * empty, it replaces a mark that it subsumes, but never a mark of `run`. Returns whether it succeeded.
   * Throws a LockFileError.
   */
  #relocate({ fd, name, path }: MarkedFile, head: Uint8Array, run: number): boolean {
    const ownCell = this.#ledger.cell;
    const mark = readMark(head, ownCell) as Mark;
    if (this.runs.abandonedOn?.(ownCell, runOf(mark), name)) return false;
    const spare = this.#spareCells();
    const empty = spare.filter((cell) => !readMark(head, cell));
    const covered = spare.filter((cell) => {
      const other = readMark(head, cell);
      return other && runOf(other) !== run && covers(mark.mode, other.mode) &&
        graceOf(other) <= graceOf(mark);
    });
    let written: number | undefined;
    for (const cell of [...empty, ...covered]) {
      // In this cell, the tombstone of an earlier run with the same number would invalidate the mark.
      if (this.runs.isFinished?.(cell, runOf(mark))) continue;
      this.#ledger.whileFree(cell, () => {
        if (this.#calls.read(fd, this.#line.fill(0), cellAt(cell)) < 0) return;
        // Another daemon may have written its mark since `head` was read.
        if (readNumber(this.#line, 0, LETTER) !== readNumber(head, cellAt(cell), LETTER)) return;
        writeLine(this.#line, 0, { letter: LETTER, ...mark, origin: "d" });
        written = this.#calls.write(fd, this.#line, cellAt(cell));
      }, { isAlone: true });
      if (written === LINE_BYTES) break;
    }
    if (written === undefined) return false;
    if (written !== LINE_BYTES) throw writeError(path, written);
    // On NFS the ledger is reopened after an error, which may have changed our cell.
    return this.#ledger.cell === ownCell;
  }

  /** Returns the other cells that have no journal: no session needs their marks. Throws a LockFileError. */
  #spareCells(): number[] {
    try {
      const reservedCells = this.runs.cellsOfJournals?.();
      return ALL_CELLS.filter((cell) => cell !== this.#ledger.cell && !reservedCells?.has(cell));
    } catch (error) {
      if (!isSystemError(error)) throw error;
      throw new LockFileError(`Cannot list the journals: ${error.message}`);
    }
  }

  /** Clears the marks of finished runs from a held file. */
  clearFinished(file: MarkedFile, head: Uint8Array): void {
    const cells = ALL_CELLS.filter((cell) => {
      const mark = file.marks.isOwn(cell) ? undefined : readMark(head, cell);
      return mark && this.runs.isFinished?.(cell, runOf(mark));
    });
    this.#clear(file, head, cells, { keepsKernelLock: true });
  }

  /**
   * Whether a run's mark covers a lock in `mode`, which proves that no conflicting lock has been granted
   * since. A mark in our own cell is about to be overwritten, so it qualifies only for EX, which has no
   * co-holders to protect.
   */
  covers(head: Uint8Array, run: number, mode: Mode): boolean {
    if (mode === "NL") return true;
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = readMark(head, cell);
      if (!mark || runOf(mark) !== run || !covers(mark.mode, mode)) continue;
      if (mode === "EX" || cell !== this.#ledger.cell) return true;
    }
    return false;
  }

  /**
   * Downgrades our mark before the kernel lock is downgraded to `lockedMode`. Returns false if the write
   * fails. The kernel lock must then stay unchanged, or other daemons would mistake the mark for a dead
   * daemon's. Always returns true for NL, where a leftover mark only causes an unnecessary wait.
   */
  weaken(file: MarkedFile, lockedMode: Mode): boolean {
    const { marks } = file;
    if (lockedMode === "NL" ? marks.number === 0 : covers(lockedMode, marks.mode)) return true;
    // Journal first: after a crash, a lock journaled in a stronger mode than its mark could not be restored.
    if (lockedMode !== "NL") this.runs.commit?.();
    const isDone = this.#write(file, lockedMode) === LINE_BYTES || lockedMode === "NL";
    if (isDone) marks.mode = lockedMode;
    if (lockedMode === "NL") marks.graceMs = 0;
    return isDone;
  }

  /**
   * Returns the strongest mode protected by other daemons' valid marks, with that mark's run and latest
   * expiry in Unix milliseconds, or null if there is none. Pass `marks` if the file is in the cache.
   */
  strongest(
    { name, marks }: { readonly name: string; readonly marks?: FileMarks },
    head: Uint8Array,
  ): { readonly mode: Mode; readonly run: number; readonly untilWallMs: number } | null {
    const now = this.#clock.now();
    let mode: Mode = "NL";
    let [run, untilWallMs] = [0, 0];
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = marks?.isOwn(cell) ? undefined : readMark(head, cell);
      const isStronger = (other: Mode) => MODES.indexOf(other) > MODES.indexOf(mode);
      if (!mark || !isStronger(mark.mode) || marks?.isExpired(cell, mark, now)) continue;
      const abandoned = this.#abandonedLocks(cell, mark, name);
      if (!isStronger(abandoned.mode) || abandoned.deadForMs > graceOf(mark)) continue;
      mode = abandoned.mode;
      run = runOf(mark);
      const forMs = (marks?.latestMs(cell, mark, now) ?? Infinity) - now;
      const graceMs = graceOf(mark) - abandoned.deadForMs;
      untilWallMs = Math.round(this.#clock.wallMs() + Math.max(0, Math.min(forMs, graceMs, abandoned.forMs)));
    }
    return mode === "NL" ? null : { mode, run, untilWallMs };
  }

  /** Whether a mark protects no lock, because the grant never reached a client or has expired. */
  #isObsolete(cell: number, mark: Mark, name: string): boolean {
    return this.#abandonedLocks(cell, mark, name).mode === "NL";
  }

  #abandonedLocks(cell: number, mark: Mark, name: string): AbandonedLocks {
    return this.runs.abandonedOn?.(cell, runOf(mark), name) ??
      { mode: mark.mode, forMs: Infinity, deadForMs: 0 };
  }

  /** Formats a new mark, and returns its number. */
  #format(into: Uint8Array, offset: number, mode: Mode, graceMs: number): number {
    this.#serial = (this.#serial + 1) % SERIALS;
    const number = markNumber(graceMs, this.runs.run, this.#serial);
    writeLine(into, offset, { letter: LETTER, number, mode, origin: "d" });
    return number;
  }

  #write(file: MarkedFile, mode: Mode): number {
    const { marks } = file;
    const number = mode === "NL" ? 0 : this.#format(this.#line, 0, mode, marks.graceMs);
    const written = this.#calls.write(file.fd, mode === "NL" ? NO_MARK : this.#line, cellAt(marks.cell));
    marks.number = written === LINE_BYTES ? number : -1;
    return written;
  }

  /**
   * Clears the dead daemons' marks that `head` shows in these cells. Tries to lock the file exclusively,
   * unless `keepsKernelLock` is set. Otherwise locks each cell in the ledger, since a new owner could be
   * writing to it. Returns false on an I/O error.
   */
  #clear(
    file: MarkedFile,
    head: Uint8Array,
    cells: readonly number[],
    { keepsKernelLock = false } = {},
  ): boolean {
    const before = file.lockedMode;
    const isAlone = before === "EX" || (!keepsKernelLock && file.convert("EX") >= 0);
    let hasFailed = false;
    const clear = (cell: number) => {
      if (before !== "EX") {
        if (this.#calls.read(file.fd, this.#line.fill(0), cellAt(cell)) < 0) hasFailed = true;
        // Another daemon may have written its mark since `head` was read.
        if (readNumber(this.#line, 0, LETTER) !== readMark(head, cell)?.number) return;
      }
      if (this.#calls.write(file.fd, this.#line.fill(0), cellAt(cell)) < LINE_BYTES) hasFailed = true;
    };
    for (const cell of cells) {
      if (isAlone) clear(cell);
      else this.#ledger.whileFree(cell, () => clear(cell));
    }
    if (isAlone && before !== "EX") file.convert(before);
    return !hasFailed;
  }
}

/** `written` is a short byte count or a negative errno. */
function writeError(path: string, written: number): LockFileError {
  return new LockFileError(
    `Cannot write ${path}: ${written < 0 ? errnoText(-written) : "the disk is full"}.`,
  );
}

/** The content of a mark. */
export interface Mark {
  /** The encoded grace period, run number and serial number. */
  readonly number: number;
  readonly mode: Mode;
}

/**
 * Parses the mark in a cell. A line with a bad checksum is ignored: the write never completed, so the lock
 * was never granted.
 */
export function readMark(head: Uint8Array, cell: number): Mark | undefined {
  const at = cellAt(cell);
  const number = readNumber(head, at, LETTER);
  return number < 0 ? undefined : { number, mode: readMode(head, at) };
}

/** Whether any line from an offset on is non-empty. This is the fast path of every acquire. */
function hasLines(head: Uint8Array, from = cellAt(0)): boolean {
  for (let at = from; at < HEAD_BYTES; at += LINE_BYTES) if (head[at] !== 0) return true;
  return false;
}

/** Whether the file has any mark, or any mark of `run` if given. */
export function hasMarks(head: Uint8Array, run?: number): boolean {
  if (!hasLines(head)) return false;
  for (let cell = 0; cell < MARK_CELLS; cell++) {
    const mark = readMark(head, cell);
    if (mark && (run === undefined || runOf(mark) === run)) return true;
  }
  return false;
}

/** Returns a mark's grace period in milliseconds. */
export function graceOf({ number }: Mark): number {
  const grace = Math.floor(number / GRACE_MULTIPLIER);
  return grace % MANTISSAS * 2 ** Math.floor(grace / MANTISSAS);
}

function encodeGrace(ms: number): number {
  if (ms <= MANTISSAS - 1) return Math.ceil(ms);
  let exponent = 0;
  while (ms > (MANTISSAS - 1) * 2 ** exponent) exponent++;
  return exponent * MANTISSAS + Math.ceil(ms / 2 ** exponent);
}

/** Encodes the number of a mark. */
export function markNumber(graceMs: number, run: number, serial: number): number {
  return encodeGrace(graceMs) * GRACE_MULTIPLIER + run * SERIALS + serial;
}

/** Returns the run that wrote a mark. */
export function runOf({ number }: Mark): number {
  return Math.floor(number / SERIALS) % RUNS;
}

/** The known marks in one open file. */
export class FileMarks {
  /** The cell of our current or last mark, or -1 if we have written none. */
  cell = -1;
  /**
   * The mode of our mark. It covers all holders with a grace period (NL if none) and never exceeds the kernel
   * lock.
   */
  mode: Mode = "NL";
  graceMs = 0;
  /**
   * The number in our mark, 0 if there is no mark, or -1 if a failed write left the cell's content unknown.
   */
  number = 0;
  /** Dead daemons' marks by cell, each with its monotonic expiry time. */
  #dead: Map<number, Mark & { readonly untilMs: number }> | undefined;

  /**
   * Returns when a dead daemon's mark expires. If the mark is new to us, its grace period starts at `seenMs`,
   * the current time.
   */
  untilMs(cell: number, mark: Mark, seenMs: number): number {
    const deadMark = this.#deadMark(cell, mark);
    if (deadMark) return deadMark.untilMs;
    const untilMs = seenMs + graceOf(mark);
    (this.#dead ??= new Map()).set(cell, { ...mark, untilMs });
    return untilMs;
  }

  /**
   * Forgets marks that are no longer in the file, so that an identical later mark gets a new grace period.
   */
  forgetGone(head: Uint8Array): void {
    this.#dead?.forEach(({ number }, cell, dead) => {
      if (readMark(head, cell)?.number !== number) dead.delete(cell);
    });
  }

  /** Whether the cell contains our mark. If we have no mark, our former cell may have a new owner. */
  isOwn(cell: number): boolean {
    return this.number !== 0 && cell === this.cell;
  }

  /** Whether our existing mark covers a grant. */
  suffices({ mode, graceMs }: { readonly mode: Mode; readonly graceMs: number }): boolean {
    return this.number > 0 && covers(this.mode, mode) && this.graceMs >= graceMs;
  }

  /** Whether marks of dead daemons were found. */
  get hasSeenDeadMarks(): boolean {
    return this.#dead !== undefined;
  }

  /** Returns the cells whose marks have expired or protect no lock. See {@link Runs}. */
  expiredCells(
    head: Uint8Array,
    now: number,
    isObsolete: (cell: number, mark: Mark) => boolean = () => false,
  ): number[] {
    return [...this.#dead?.keys() ?? []].filter((cell) => {
      const mark = readMark(head, cell);
      return mark !== undefined && (this.isExpired(cell, mark, now) || isObsolete(cell, mark));
    });
  }

  /**
   * Returns when a mark would expire if its daemon were dead. Does not start the grace period, since the
   * daemon may be alive.
   */
  latestMs(cell: number, mark: Mark, now: number): number {
    return this.#deadMark(cell, mark)?.untilMs ?? now + graceOf(mark);
  }

  /** Whether a mark is known to have expired. */
  isExpired(cell: number, mark: Mark, now: number): boolean {
    const deadMark = this.#deadMark(cell, mark);
    return deadMark !== undefined && deadMark.untilMs <= now;
  }

  #deadMark(cell: number, { number, mode }: Mark): { readonly untilMs: number } | undefined {
    const deadMark = this.#dead?.get(cell);
    return deadMark?.number === number && deadMark.mode === mode ? deadMark : undefined;
  }
}
