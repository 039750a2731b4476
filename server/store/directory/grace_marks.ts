/**
 * Grace marks. The client of a session with a grace relies on its lock for that long after it last heard from
 * its daemon. But the kernel releases the locks of a dead daemon at once. So the daemon leaves a mark in the
 * lock file while it holds it for such a session: one line (`record.ts`) in its own *slot*. A mark without a
 * claim tells others that its daemon died, and how long to wait.
 *
 * A mark is never stronger than its claim: it is written after the claim is granted, and weakened before the
 * claim is. So a conflicting mark under a claim that was just granted is of a dead daemon: the new one waits
 * for its grace as for a holder. Only its owner writes a slot. The mark of a dead daemon is wiped or moved by
 * one that has the whole file, or that keeps the slot from others meanwhile.
 * `docs/internals/design/0020-grace-marks.md` gives the reasons.
 *
 * @module
 */
import { LIFE_MS_MAX } from "../../../client/protocol/limits.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, runningOf } from "../../runtime/clock.ts";
import { isOfSystem } from "../../runtime/system_error.ts";
import { compatible, covers, MODE_BIT, union } from "../../lock/mode.ts";
import type { Ledger } from "./ledger.ts";
import {
  HEAD_BYTES,
  LINE_BYTES,
  LockFileError,
  MARK_SLOTS,
  readMode,
  readNumber,
  slotAt,
  writeLine,
} from "./record.ts";

/** The part of a `LockFile` that grace marks use. */
interface MarkedFile {
  readonly name: string;
  readonly path: string;
  readonly fd: number;
  readonly claim: Mode;
  readonly marks: FileMarks;
  idleMs: number;
  leaveUntilMs: number;
  leftTo: Mode;
  move(mode: Mode): number;
}

/**
 * Interval in which a daemon that waits for a grace checks whether the mark is still there, in milliseconds.
 */
export const MARK_RETRY_MS = 250;

const LETTER = "G";
const ALL_SLOTS = Array.from({ length: MARK_SLOTS }, (_, slot) => slot);
/** How many runs of daemons a mark can tell apart; its slot tells apart those that live together. */
export const RUNS = 2 ** 14;
/**
 * The marks of a run differ. Others may have waited out one that stayed when its claim was lost, and would
 * take the grace of an equal one for over.
 */
const SERIALS = 2 ** 18;
/** What stands beside the grace in the number of a mark. */
const BESIDE = RUNS * SERIALS;
/** A mark has its grace in milliseconds as 16 bits and an exponent, rounded up: exact up to 65 s. */
const MANTISSAS = 2 ** 16;
assert(encodeGrace(LIFE_MS_MAX) * BESIDE + BESIDE <= Number.MAX_SAFE_INTEGER, "every grace fits into a line");

/**
 * Returns a number for a run of a daemon, which is in its marks. `slotsAvoided`: not one that prefers one of
 * these slots ({@link slotOf}).
 */
export function newRun(slotsAvoided: ReadonlySet<number> = new Set()): number {
  for (let tries = 0;; tries++) {
    const run = Math.floor(Math.random() * RUNS);
    if (tries >= RUNS || !slotsAvoided.has(slotOf(run))) return run;
  }
}

/** Returns the slot that a run prefers where its workers choose theirs separately. */
export function slotOf(run: number): number {
  return run % MARK_SLOTS;
}

/** What clients still have of the locks on a name that a dead daemon held. */
export interface Left {
  /** Excludes all that these locks exclude; NL if there is none. */
  readonly mode: Mode;
  /** For how long at most, in milliseconds; Infinity if no longer than the mark says. */
  readonly forMs: number;
  /** For how long its daemon is known to be dead, in milliseconds. */
  readonly deadForMs: number;
}

export const NOTHING_LEFT: Left = { mode: "NL", forMs: 0, deadForMs: 0 };

/** Which locks are to be broken, and why. */
export interface Breaking {
  readonly name: string;
  readonly token: number;
  /** A slot of the name, not of the marks; undefined: any. */
  readonly slot: number | undefined;
  readonly why: string;
}

/** What is known of the daemons that left marks. */
export interface Runs {
  /** Names this run of this daemon: a random number below {@link RUNS}. */
  readonly run: number;
  /** Writes down what has changed in this run. */
  commit?(): void;
  /**
   * Returns what is left of the locks on `name` of the run with marks in that slot, which has ended;
   * undefined if only the mark says it. Absent where that is not known.
   */
  leftOn?(slot: number, run: number, name: string): Left | undefined;
  /** Whether nothing is left of that run on any name. */
  isOver?(slot: number, run: number): boolean;
  /** Returns the slots of all runs that have a journal. Throws an error of the operating system. */
  slotsOfJournals?(): ReadonlySet<number>;
  /** Returns a client that has a lock on `name` of a run that has ended. */
  holderOf?(name: string, run: number): Party | undefined;
  /** Ends the locks of such daemons with that token, as `Journals.break`; returns who had them. */
  break?(
    breaking: Breaking,
    free: (place: { readonly name: string }) => boolean | Fault,
  ): readonly Party[] | Fault;
}

/** The ledger, which assigns the slots. */
export type Slots = Pick<Ledger, "slot" | "whileFree">;

/** A grant to be made. */
interface Wanted {
  readonly mode: Mode;
  /** The grace of its session, in milliseconds. */
  readonly graceMs: number;
}

/** The marks of one daemon. */
export class GraceMarks {
  readonly #calls: FileCalls;
  readonly #clock: Clock;
  readonly #ledger: Slots;
  readonly #line = new Uint8Array(LINE_BYTES);
  #serial = 0;
  runs: Runs = { run: newRun() };

  /** `ledger` has the slot of this daemon. */
  constructor(calls: FileCalls, clock: Clock, ledger: Slots) {
    this.#calls = calls;
    // A daemon may have died since this turn began, and its grace must not count from before that.
    this.#clock = runningOf(clock);
    this.#ledger = ledger;
  }

  /**
   * Whether the grace of a dead daemon blocks a grant under the present claim on the file; `head` was read
   * under that claim. The file is then left alone for a while. Expired marks are wiped. Throws a
   * LockFileError.
   */
  keepOut(file: MarkedFile, head: Uint8Array, { mode, graceMs }: Wanted, now: number): boolean {
    file.marks.forgetGone(head);
    if (!hasLines(head)) return false;
    let waits = false;
    const over: number[] = [];
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      const mark = file.marks.isOwn(slot) ? undefined : readMark(head, slot);
      if (!mark) continue;
      // In this daemon's own slot a compatible mark still counts, since it would be overwritten.
      const isOverwritten = graceMs > 0 && slot === this.#ledger.slot;
      // Elsewhere it may be of a living daemon.
      if (compatible(mark.mode, mode) && !isOverwritten) continue;
      const untilMs = file.marks.untilMs(slot, mark, this.#clock.now());
      const { mode: left, deadForMs } = untilMs <= now ? NOTHING_LEFT : this.#left(slot, mark, file.name);
      if (left === "NL" || deadForMs > graceOf(mark)) {
        over.push(slot);
        continue;
      }
      if (compatible(left, mode) && !isOverwritten) continue;
      waits = true;
      file.leftTo = left;
      file.leaveUntilMs = Math.min(untilMs, now + MARK_RETRY_MS);
      // If the file were closed, the time of the first sight would be forgotten.
      file.idleMs = Math.max(file.idleMs, untilMs);
    }
    // By a mark that stays, its lock could go on after this grant as if it had never ended.
    if (over.length > 0 && !this.#wipe(file, head, over)) {
      throw new LockFileError(`Cannot write ${file.path}: an expired grace mark has to be wiped`);
    }
    return waits;
  }

  /**
   * Leaves a mark for a grant that is about to be made, unless the present one is sufficient. Throws a
   * LockFileError.
   */
  leave(file: MarkedFile, head: Uint8Array, { mode, graceMs }: Wanted): void {
    const { marks } = file;
    if (marks.number === 0) marks.slot = this.#ledger.slot;
    if (marks.slot < 0) return;
    const stands = readMark(head, marks.slot)?.number === marks.number;
    if (stands && covers(marks.mode, mode) && marks.graceMs >= graceMs) return;
    marks.mode = union(MODE_BIT[marks.mode] | MODE_BIT[mode]);
    marks.graceMs = Math.max(marks.graceMs, graceMs);
    const written = this.#write(file, marks.mode);
    if (written !== LINE_BYTES) throw writeError(file.path, written);
  }

  /**
   * Wipes the marks of dead daemons that have expired while this one had the file, before it leaves it. Also
   * those of locks that it continued.
   */
  wipeExpired(file: MarkedFile, head: Uint8Array<ArrayBuffer>): void {
    const isUntold = (slot: number, mark: Mark) => this.#isUntold(slot, mark, file.name);
    const now = this.#clock.now();
    const over = file.marks.over(head, now, isUntold);
    if (over.length > 0) this.#wipe(file, head, over);
    // The file need not stay open for the grace of a mark that is gone.
    if (file.idleMs <= now || this.#calls.read(file.fd, head, 0) < 0) return;
    if (file.marks.over(head, Infinity).length === 0) file.idleMs = now;
  }

  /**
   * Wipes the expired marks from an idle file. Otherwise their expiry would be forgotten with it: a client
   * that tries once in a while would find them as if for the first time, again and again.
   */
  wipeBeforeClosing(file: MarkedFile): void {
    // Under a claim, so that a file server refuses a write that comes after the lease.
    if (!file.marks.knowsDead || file.fd < 0 || file.move("CR") < 0) return;
    const head = new Uint8Array(HEAD_BYTES);
    const over = this.#calls.read(file.fd, head, 0) < 0 ? [] : file.marks.over(head, this.#clock.now());
    if (over.length > 0) this.#wipe(file, head, over);
    // A lock that was held through several restarts leaves marks that this daemon has never counted.
    if (!this.runs.leftOn || !hasLines(head) || file.move("EX") < 0) return;
    if (this.#calls.read(file.fd, head, 0) >= 0) this.sweep(file, head);
  }

  /**
   * Wipes the marks that count for nothing from a file that no daemon uses, and begins to count the graces of
   * the others. Not where a journal says that clients may come back: an HTTP lock goes on whenever its key is
   * used, unless another client has asked for the name.
   */
  sweep(file: MarkedFile, head: Uint8Array): void {
    const untold: number[] = [];
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      const mark = readMark(head, slot);
      if (!mark) continue;
      const left = this.runs.leftOn?.(slot, runOf(mark), file.name);
      if (left?.mode === "NL") untold.push(slot);
      // If the file were closed, the time of the first sight would be forgotten.
      if (!left) file.idleMs = Math.max(file.idleMs, file.marks.untilMs(slot, mark, this.#clock.now()));
    }
    if (untold.length > 0) this.#wipe(file, head, untold);
  }

  /** Whether all marks in a file are of runs of which nothing is left. */
  areOver(head: Uint8Array): boolean {
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      const mark = readMark(head, slot);
      if (mark && !this.runs.isOver?.(slot, runOf(mark))) return false;
    }
    return true;
  }

  /** Leaves a mark of this daemon for a lock of a dead run that it continues. Throws a LockFileError. */
  take(file: MarkedFile, head: Uint8Array, run: number, wanted: Wanted): void {
    if (wanted.mode === "NL" || file.marks.suffices(wanted)) return;
    if (this.#wouldOverwrite(file, head, run) && !this.#moveAside(file, head, run)) {
      throw new LockFileError(`Cannot write ${file.path}: the slot has the mark of a lock that is not over`);
    }
    const slots = ALL_SLOTS.filter((slot) => {
      const mark = readMark(head, slot);
      // Its time is counted from now, for the day on which the lock is released.
      if (mark && runOf(mark) === run) file.marks.untilMs(slot, mark, this.#clock.now());
      return mark && runOf(mark) === run;
    });
    this.leave(file, head, wanted);
    // The other mark stays for further locks of its daemon. Without one it says nothing, see {@link Runs}.
    if (wanted.mode === "EX" && !this.runs.leftOn) {
      this.#wipe(file, head, slots.filter((slot) => slot !== file.marks.slot));
    }
  }

  /**
   * Wipes the marks that no journal explains from the file of an EX lock that has gone on here, or is broken.
   * No other lock is beside it, but they would count after its end. Returns false when a call failed.
   */
  wipeFormer(file: MarkedFile, head: Uint8Array): boolean {
    const slots = ALL_SLOTS.filter((slot) => {
      const mark = file.marks.isOwn(slot) ? undefined : readMark(head, slot);
      if (!mark) return false;
      return this.runs.isOver?.(slot, runOf(mark)) || !this.runs.leftOn?.(slot, runOf(mark), file.name);
    });
    if (slots.length === 0) return true;
    // From now on the lock can go on only by the journal of this run.
    this.runs.commit?.();
    return this.#wipe(file, head, slots);
  }

  /**
   * Whether a third daemon, which has ended, left a valid mark in this daemon's slot: then its journal, which
   * would have kept the slot, could not be written or is long gone, or all slots have one.
   */
  #wouldOverwrite({ name, marks }: MarkedFile, head: Uint8Array, run: number): boolean {
    const { slot } = this.#ledger;
    const mark = marks.number === 0 && slot >= 0 ? readMark(head, slot) : undefined;
    if (!mark || runOf(mark) === run || marks.isOver(slot, mark, this.#clock.now())) return false;
    const { mode, deadForMs } = this.#left(slot, mark, name);
    return mode !== "NL" && deadForMs <= graceOf(mark);
  }

  /**
   * Copies the mark in this daemon's slot to another one, where it counts as well, if no journal explains it.
   * Without an empty slot it replaces a mark that says no more, but not that of `run`. False: it cannot.
   * Throws a LockFileError.
   */
  #moveAside({ fd, name, path }: MarkedFile, head: Uint8Array, run: number): boolean {
    const own = this.#ledger.slot;
    const mark = readMark(head, own) as Mark;
    if (this.runs.leftOn?.(own, runOf(mark), name)) return false;
    const spare = this.#spareSlots();
    const empty = spare.filter((slot) => !readMark(head, slot));
    const covered = spare.filter((slot) => {
      const other = readMark(head, slot);
      return other && runOf(other) !== run && covers(mark.mode, other.mode) &&
        graceOf(other) <= graceOf(mark);
    });
    let written: number | undefined;
    for (const slot of [...empty, ...covered]) {
      // There it would pass for the mark of an ended run that had the same number.
      if (this.runs.isOver?.(slot, runOf(mark))) continue;
      this.#ledger.whileFree(slot, () => {
        if (this.#calls.read(fd, this.#line.fill(0), slotAt(slot)) < 0) return;
        // Another daemon may have left its own there since.
        if (readNumber(this.#line, 0, LETTER) !== readNumber(head, slotAt(slot), LETTER)) return;
        writeLine(this.#line, 0, { letter: LETTER, ...mark, origin: "d" });
        written = this.#calls.write(fd, this.#line, slotAt(slot));
      }, { isAlone: true });
      if (written === LINE_BYTES) break;
    }
    if (written === undefined) return false;
    if (written !== LINE_BYTES) throw writeError(path, written);
    // On NFS a ledger that failed was opened again, perhaps with another slot.
    return this.#ledger.slot === own;
  }

  /** Returns the other slots that have no journal: no session needs their marks. Throws a LockFileError. */
  #spareSlots(): number[] {
    try {
      const needed = this.runs.slotsOfJournals?.();
      return ALL_SLOTS.filter((slot) => slot !== this.#ledger.slot && !needed?.has(slot));
    } catch (error) {
      if (!isOfSystem(error)) throw error;
      throw new LockFileError(`Cannot list the journals: ${error.message}`);
    }
  }

  /** Wipes the marks of runs of which nothing is left from a file that is held. */
  wipeEnded(file: MarkedFile, head: Uint8Array): void {
    const slots = ALL_SLOTS.filter((slot) => {
      const mark = file.marks.isOwn(slot) ? undefined : readMark(head, slot);
      return mark && this.runs.isOver?.(slot, runOf(mark));
    });
    this.#wipe(file, head, slots, { keepsClaim: true });
  }

  /**
   * Whether the mark of a run covers a lock in `mode`: then no other daemon was given the name in a mode that
   * conflicts with it since. In this daemon's own slot it would be overwritten: that is possible for EX,
   * beside which there is no other lock.
   */
  covers(head: Uint8Array, run: number, mode: Mode): boolean {
    if (mode === "NL") return true;
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      const mark = readMark(head, slot);
      if (!mark || runOf(mark) !== run || !covers(mark.mode, mode)) continue;
      if (mode === "EX" || slot !== this.#ledger.slot) return true;
    }
    return false;
  }

  /**
   * Weakens the mark of this daemon before the claim becomes `claim`. Returns false when the mark cannot be
   * written, and the claim must therefore stay as it is. Otherwise others would take the mark for that of a
   * dead daemon, and wait for it. With NL it is always true: others may then wait without need.
   */
  weaken(file: MarkedFile, claim: Mode): boolean {
    const { marks } = file;
    if (claim === "NL" ? marks.number === 0 : covers(claim, marks.mode)) return true;
    // A lock that the journal has in a stronger mode than the mark could not go on after a death.
    if (claim !== "NL") this.runs.commit?.();
    const isDone = this.#write(file, claim) === LINE_BYTES || claim === "NL";
    if (isDone) marks.mode = claim;
    if (claim === "NL") marks.graceMs = 0;
    return isDone;
  }

  /**
   * Returns the strongest mode that valid marks of others keep in a file, the run of that mark, and when it
   * ends at the latest, in milliseconds since 1970; null when there is none. `marks` has what is known of
   * them, if the file is open.
   */
  strongest(
    { name, marks }: { readonly name: string; readonly marks?: FileMarks },
    head: Uint8Array,
  ): { readonly mode: Mode; readonly run: number; readonly untilWallMs: number } | null {
    const now = this.#clock.now();
    let mode: Mode = "NL";
    let [run, untilWallMs] = [0, 0];
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      const mark = marks?.isOwn(slot) ? undefined : readMark(head, slot);
      const isStronger = (other: Mode) => MODES.indexOf(other) > MODES.indexOf(mode);
      if (!mark || !isStronger(mark.mode) || marks?.isOver(slot, mark, now)) continue;
      const left = this.#left(slot, mark, name);
      if (!isStronger(left.mode) || left.deadForMs > graceOf(mark)) continue;
      mode = left.mode;
      run = runOf(mark);
      const forMs = (marks?.latestMs(slot, mark, now) ?? Infinity) - now;
      const graceMs = graceOf(mark) - left.deadForMs;
      untilWallMs = Math.round(this.#clock.wallMs() + Math.max(0, Math.min(forMs, graceMs, left.forMs)));
    }
    return mode === "NL" ? null : { mode, run, untilWallMs };
  }

  /** Whether no client has a lock of that mark: none was told of one, or its time is over. */
  #isUntold(slot: number, mark: Mark, name: string): boolean {
    return this.#left(slot, mark, name).mode === "NL";
  }

  #left(slot: number, mark: Mark, name: string): Left {
    return this.runs.leftOn?.(slot, runOf(mark), name) ??
      { mode: mark.mode, forMs: Infinity, deadForMs: 0 };
  }

  #write(file: MarkedFile, mode: Mode): number {
    const { marks } = file;
    const serial = this.#serial = (this.#serial + 1) % SERIALS;
    const number = mode === "NL" ? 0 : encodeGrace(marks.graceMs) * BESIDE + this.runs.run * SERIALS + serial;
    if (mode === "NL") this.#line.fill(0);
    else writeLine(this.#line, 0, { letter: LETTER, number, mode, origin: "d" });
    const written = this.#calls.write(file.fd, this.#line, slotAt(marks.slot));
    marks.number = written === LINE_BYTES ? number : -1;
    return written;
  }

  /**
   * Wipes the marks of dead daemons in these slots; `head` has them. If other daemons have claims on the
   * file, new owners of the slots may be writing there, so those are kept free meanwhile. Returns false
   * when a read or write failed. `keepsClaim`: it does not try to have the whole file for that time.
   */
  #wipe(file: MarkedFile, head: Uint8Array, slots: readonly number[], { keepsClaim = false } = {}): boolean {
    const before = file.claim;
    const isAlone = before === "EX" || (!keepsClaim && file.move("EX") >= 0);
    let hasFailed = false;
    const wipe = (slot: number) => {
      if (before !== "EX") {
        if (this.#calls.read(file.fd, this.#line.fill(0), slotAt(slot)) < 0) hasFailed = true;
        // Another daemon may have left its own there since.
        if (readNumber(this.#line, 0, LETTER) !== readMark(head, slot)?.number) return;
      }
      if (this.#calls.write(file.fd, this.#line.fill(0), slotAt(slot)) < LINE_BYTES) hasFailed = true;
    };
    for (const slot of slots) {
      if (isAlone) wipe(slot);
      else this.#ledger.whileFree(slot, () => wipe(slot));
    }
    if (isAlone && before !== "EX") file.move(before);
    return !hasFailed;
  }
}

/** `written`: too few bytes, or a negative errno. */
function writeError(path: string, written: number): LockFileError {
  return new LockFileError(`Cannot write ${path}: ${written < 0 ? errnoText(-written) : "the disk is full"}`);
}

/** The content of a mark. */
export interface Mark {
  /** Grace and run, as in the line. */
  readonly number: number;
  readonly mode: Mode;
}

/**
 * Parses the mark in a slot of a file's head. A line with a wrong check is no mark: it was never finished, so
 * its lock was never granted.
 */
export function readMark(head: Uint8Array, slot: number): Mark | undefined {
  const at = slotAt(slot);
  const number = readNumber(head, at, LETTER);
  return number < 0 ? undefined : { number, mode: readMode(head, at) };
}

/** Whether any slot has content. Every acquire checks this, and mostly finds none. */
function hasLines(head: Uint8Array): boolean {
  for (let at = slotAt(0); at < HEAD_BYTES; at += LINE_BYTES) if (head[at] !== 0) return true;
  return false;
}

/** Whether any slot has a mark; with `run`, one of that run. */
export function hasMarks(head: Uint8Array, run?: number): boolean {
  for (let slot = 0; slot < MARK_SLOTS; slot++) {
    const mark = readMark(head, slot);
    if (mark && (run === undefined || runOf(mark) === run)) return true;
  }
  return false;
}

/** Returns the grace of a mark, in milliseconds. */
export function graceOf({ number }: Mark): number {
  const grace = Math.floor(number / BESIDE);
  return grace % MANTISSAS * 2 ** Math.floor(grace / MANTISSAS);
}

function encodeGrace(ms: number): number {
  let exponent = 0;
  while (ms > (MANTISSAS - 1) * 2 ** exponent) exponent++;
  return exponent * MANTISSAS + Math.ceil(ms / 2 ** exponent);
}

function runOf({ number }: Mark): number {
  return Math.floor(number / SERIALS) % RUNS;
}

/** The known marks in one open file. */
export class FileMarks {
  /** The slot of this daemon's current or last mark; -1: it has left none. */
  slot = -1;
  /**
   * The mode of its own mark: covers all holders with a grace, and never exceeds the claim. NL: no holder has
   * one.
   */
  mode: Mode = "NL";
  graceMs = 0;
  /** The number of its own mark; 0 when there is none, -1 when the content of the slot is unknown. */
  number = 0;
  /** Marks of dead daemons by their slots, and until when each is valid: monotonic milliseconds. */
  #dead: Map<number, Mark & { readonly untilMs: number }> | undefined;

  /**
   * Returns until when the mark of a dead daemon is valid that is in a slot at `seenMs`, the present time:
   * for its grace, counted from when it was first seen.
   */
  untilMs(slot: number, mark: Mark, seenMs: number): number {
    const known = this.#known(slot, mark);
    if (known) return known.untilMs;
    const untilMs = seenMs + graceOf(mark);
    (this.#dead ??= new Map()).set(slot, { ...mark, untilMs });
    return untilMs;
  }

  /** Forgets the marks that the file's head does not have any more: an equal one would be a new one. */
  forgetGone(head: Uint8Array): void {
    this.#dead?.forEach(({ number }, slot, dead) => {
      if (readMark(head, slot)?.number !== number) dead.delete(slot);
    });
  }

  /** Whether the slot has this daemon's own mark. Without one the slot may have another owner by now. */
  isOwn(slot: number): boolean {
    return this.number !== 0 && slot === this.slot;
  }

  /** Whether its own mark, if there is one, is sufficient for a grant. */
  suffices({ mode, graceMs }: { readonly mode: Mode; readonly graceMs: number }): boolean {
    return this.number > 0 && covers(this.mode, mode) && this.graceMs >= graceMs;
  }

  /** Whether the file's head has any mark besides its own. */
  isBesideOthers(head: Uint8Array): boolean {
    for (let slot = 0; slot < MARK_SLOTS; slot++) {
      if (head[slotAt(slot)] !== 0 && !this.isOwn(slot)) return true;
    }
    return false;
  }

  /** Whether marks of dead daemons were found. */
  get knowsDead(): boolean {
    return this.#dead !== undefined;
  }

  /** Returns the slots in the file's head whose marks have expired, or are untold: see {@link Runs}. */
  over(
    head: Uint8Array,
    now: number,
    isUntold: (slot: number, mark: Mark) => boolean = () => false,
  ): number[] {
    return [...this.#dead?.keys() ?? []].filter((slot) => {
      const mark = readMark(head, slot);
      return mark !== undefined && (this.isOver(slot, mark, now) || isUntold(slot, mark));
    });
  }

  /** Returns until when a mark is valid if its daemon is dead. Since that may be alive, nothing is noted. */
  latestMs(slot: number, mark: Mark, now: number): number {
    return this.#known(slot, mark)?.untilMs ?? now + graceOf(mark);
  }

  /** Whether a mark is known to have expired. */
  isOver(slot: number, mark: Mark, now: number): boolean {
    const known = this.#known(slot, mark);
    return known !== undefined && known.untilMs <= now;
  }

  #known(slot: number, { number, mode }: Mark): { readonly untilMs: number } | undefined {
    const known = this.#dead?.get(slot);
    return known?.number === number && known.mode === mode ? known : undefined;
  }
}
