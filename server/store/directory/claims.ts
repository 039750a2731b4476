/**
 * The claims of one daemon on a local directory: kernel locks on its lock files, which the kernel grants or
 * refuses at once.
 *
 * **Waiting for other processes.** The kernel does not report a released lock. So a name for which requests
 * wait is tried again, soon at first and then at least every {@link RETRY_MS_MAX}. A try takes a microsecond.
 *
 * **Turns** between daemons are in `WaitNotes` (`notes.ts`); the **graces** of dead daemons are in
 * `grace_marks.ts`.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { SLOTS_MAX } from "../../../client/protocol/limits.ts";
import type { Guarantee, Party, ValueBlock } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import { errnoClass, errnoText, lockRefused } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_READ,
  LOCK_UNLOCK,
  LOCK_WRITE,
  sameFile,
} from "../../../ffi/file_calls.ts";
import type { Libc } from "../../../ffi/libc.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import { Deadlines, type Task, Timers } from "../../runtime/deadlines.ts";
import type { Admission, Candidate, Claims } from "../../lock/claims.ts";
import type { Break, SessionId, SetValue } from "../../lock/commands.ts";
import { compatible, covers, coversAny, MODE_BIT, union as unionOf } from "../../lock/mode.ts";
import { isBelow } from "../../lock/paths.ts";
import type { LockRequest, Place } from "../../lock/request.ts";
import { OTHER_SLOTS, slotNames } from "../../lock/slots.ts";
import { GraceMarks, hasMarks, type Runs, type Slots } from "./grace_marks.ts";
import { Journals, type TakenSession } from "./journal.ts";
import { Ledger, LedgerBusyError, LedgerError } from "./ledger.ts";
import {
  claimRange,
  FIELD,
  lockedByOthers,
  type LockFile,
  LockFiles,
  lockNameOf,
  PRIVATE_DIRECTORY,
  SUFFIX,
} from "./lock_files.ts";
import {
  type HolderNote,
  readHolderNote,
  type Turns,
  ValueBlocks,
  type ValueReader,
  WaitNotes,
  writeHolderNote,
} from "./notes.ts";
import {
  type FileRecord,
  hasValue,
  HEAD_BYTES,
  LINE_BYTES,
  LockFileError,
  readMode,
  readNumber,
  readOrigin,
} from "./record.ts";
import { Tokens, type TokenSource } from "./tokens.ts";

/** First retry of a name that other processes hold, in milliseconds. */
export const RETRY_MS_MIN = 1;
/** How often a lock file is opened again that was removed between opening and locking. */
const REOPEN_TRIES = 100;

/** Number of claims that are released at once, of those that are {@link Claims.settle | one of many}. */
const SETTLED_AT_ONCE = 256;
/** Delay until the next of them, in milliseconds. */
const SETTLED_EVERY_MS = 1;
/**
 * How often a lock is tried without a pause that no other daemon can keep: one that waits for it has it only
 * until it has checked the grace mark. That takes microseconds, unless it is paused or reads a long journal.
 */
const RECLAIM_SPINS = 100;
/** The same for a break on NFS, where that daemon has it for four round trips, and a try takes one. */
const BREAK_TRIES = 10;
/**
 * Longest wait for the locks of a session in all, in milliseconds: the kernel takes some time to close the
 * files of a daemon that had thousands of them.
 */
const RECLAIM_MS_MAX = 500;
/** Time without waits for daemons after one that was in vain, in milliseconds: they hold up all clients. */
const RECLAIM_PAUSE_MS = 10_000;
/** Interval for wiping the marks of former daemons from files that are held, in milliseconds. */
export const FORMER_MARKS_INTERVAL_MS = 600_000;
const SLEEPER = new Int32Array(new SharedArrayBuffer(4));
/**
 * How often it is checked whether other daemons wait for a lock whose holder wants to know, in milliseconds.
 */
const YIELD_LOOK_MS = 500;

/** Options of {@link LocalClaims}. */
export interface LocalClaimsOptions {
  readonly calls: FileCalls;
  /** Absent in a worker. */
  readonly libc?: Pick<Libc, "hasProcessLock">;
  readonly files: LockFiles;
  readonly ledger: TokenSource & Slots;
  readonly clock: Clock;
  /** No other daemon uses the directory, and no kernel locks are taken. */
  readonly sole?: boolean;
  /** Default: those of the daemons of one machine. */
  readonly turns?: Turns;
  /** Absent in a worker, where the main thread decides when to try again. */
  readonly timers?: Timers;
  readonly host?: Pick<ArbiterHost, "retry" | "holderOf" | "awaited">;
}

/** The part of a candidate that matters here. */
type Wanted = Pick<Candidate, "mode" | "graceMs"> & {
  readonly resource: { readonly name: string };
  readonly request?: { readonly wanted: { readonly yieldNotice?: boolean | undefined } };
  /** The present mode of a lock that converts. */
  readonly from?: Mode;
  /** It has waited for other names, so it is no newcomer at this one. */
  readonly competes?: boolean;
  readonly isTry?: boolean;
  /** No other lock here needs the grace mark. Told on NFS, where no journal corrects a long one. */
  readonly isOnly?: boolean;
};

/** A lock that may go on, with its fencing token. */
export type ClaimedLock = Wanted & { readonly token: number; readonly valueOpen: boolean };

/** The claims of one daemon on a local directory. */
export class LocalClaims implements Claims {
  /** Identifies the notes of this daemon. */
  readonly #writer = crypto.randomUUID();
  readonly #calls: FileCalls;
  readonly #libc: LocalClaimsOptions["libc"];
  readonly #files: LockFiles;
  readonly #tokens: Tokens;
  readonly #values: ValueBlocks;
  readonly #notes: WaitNotes;
  readonly #marks: GraceMarks;
  readonly #isSole: boolean;
  readonly #isOnNfs: boolean;
  readonly #unnoted: LockFile[] = [];
  /** Files whose grace mark must be wiped. */
  readonly #marked: LockFile[] = [];
  readonly #host: LocalClaimsOptions["host"];
  readonly #timers: Timers;
  /** Files that other processes hold, with the time of the next try. */
  readonly #retries: Deadlines<LockFile>;
  readonly #notesTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#writeNotes(now) };
  readonly #settleTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#settleSome(now) };
  /** Unused claims that are released in steps. */
  readonly #unsettled: LockFile[] = [];
  /** Files whose claim or grace mark is too strong, since a call has failed. */
  readonly #tooStrong = new Set<LockFile>();
  /** Files whose holders want to know when others wait. */
  readonly #yielding = new Set<LockFile>();
  readonly #yieldTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#tellYielding(now) };
  readonly #head = new Uint8Array(HEAD_BYTES);
  /** How long {@link reclaim} has waited in the present turn, and the time of that turn. */
  readonly #reclaimed = { waitedMs: 0, now: -1 };
  /** From when it waits for other daemons again: monotonic milliseconds. */
  #waitsFromMs = 0;
  /** The files that {@link wipeEndedMarks} still has to read, and when it begins again. */
  #unwiped: { readonly files: LockFile[]; readonly dueMs: number };

  constructor(options: LocalClaimsOptions) {
    const { calls, files, ledger, clock, sole = false, turns = LOCAL_TURNS, timers = new Timers() } = options;
    this.#host = options.host;
    this.#isOnNfs = turns === NFS_TURNS;
    this.#timers = timers;
    this.#retries = new Deadlines(timers, (file, now) => {
      this.#host?.retry(file.name, now);
      // Requests that still wait have registered for the next try.
      if (file.heapIndex === -1) this.endAwaiting(file.name);
    });
    this.#unwiped = { files: [], dueMs: clock.now() + FORMER_MARKS_INTERVAL_MS };
    this.#isSole = sole;
    this.#calls = calls;
    this.#libc = options.libc;
    this.#files = files;
    this.#tokens = new Tokens(calls, files, { ledger, isAlone: sole });
    this.#values = new ValueBlocks(calls);
    this.#notes = new WaitNotes(calls, clock, turns);
    this.#marks = new GraceMarks(calls, clock, ledger);
    files.beforeClosing = (file) => this.#marks.wipeBeforeClosing(file);
  }

  get available(): boolean {
    return true;
  }

  admit(wanted: Wanted, union: Mode, now: number): Admission {
    const { resource, mode, graceMs: sessionMs, request, from = "NL", competes = false } = wanted;
    const file = this.#files.open(resource.name, now);
    if ("code" in file) return file;
    if (file.isUnsettled) this.#settle(file, "NL", now);
    // NL conflicts with no other mode.
    const graceMs = mode === "NL" ? 0 : sessionMs;
    const before = file.claim;
    const covered = before !== "NL" && covers(before, union);
    if (!covered) {
      if (this.#notes.staysAway(file, { from, union }, now)) return "outside";
      const refused = this.#claim(file, union, now);
      if (refused) return refused;
    }
    try {
      if (file.record && this.#isPlain(file, file.record, { mode, graceMs })) {
        if (request?.wanted.yieldNotice) this.#lookForWaiters(file, mode, now);
        return this.#tokens.next(file, mode, this.#head);
      }
      this.#readHead(file);
      const waits = this.#marks.keepOut(file, this.#head, { mode, graceMs }, now) ||
        this.#notes.goFirst(file, this.#head, { from, mode, before, covered, competes, now });
      if (waits) {
        if (!covered) file.move(before);
        return "outside";
      }
      const token = this.#tokens.next(file, mode, this.#head);
      if (!covered) this.#notes.wipe(file);
      file.value = this.#valueFor(file, { mode });
      if (wanted.isOnly && file.marks.graceMs > graceMs) this.#marks.weaken(file, "NL");
      if (graceMs > 0) this.#marks.leave(file, this.#head, { mode, graceMs });
      // Marks of other daemons must be checked at every grant.
      if (file.record && file.marks.isBesideOthers(this.#head)) file.record = undefined;
      this.#noteHolder(file, now);
      if (request?.wanted.yieldNotice) this.#lookForWaiters(file, mode, now);
      if (file.isNew) this.#files.cannotMake = undefined;
      file.isNew = false;
      return token;
    } catch (error) {
      if (error instanceof LedgerBusyError) {
        // Another daemon is in a transaction: treat that like a lock that it holds.
        if (!covered) file.move(before);
        return wanted.isTry && error.isLasting
          ? { code: "STORE_UNAVAILABLE", message: error.message }
          : "outside";
      }
      if (error instanceof LockFileError || error instanceof LedgerError) {
        return this.#fail(file, before, error.message);
      }
      throw error;
    }
  }

  #valueFor(file: LockFile, reader: ValueReader): ValueBlock | undefined {
    if (!hasValue(readOrigin(this.#head, 0))) return undefined;
    return this.#values.read(file, reader, () => {
      const kept = this.#marks.strongest(file, this.#head)?.mode ?? "NL";
      if (covers(kept, "PW")) return true;
      const locked = lockedByOthers(this.#calls, file.fd);
      return typeof locked === "string" && covers(locked, "PW");
    });
  }

  knownValue(name: string): ValueBlock | undefined {
    const found = this.#files.look(name, (fd) => this.#values.look(fd));
    return found && typeof found === "object" ? { text: found.text, valid: found.state === "V" } : undefined;
  }

  /**
   * Opens a file without a lock here. The file of a dead daemon is then removed like any idle
   * file, but not before the end of its grace; by a later sweep while a journal has its lock.
   */
  sweep(fileName: string): void {
    const name = lockNameOf(fileName);
    if (name === undefined) return this.#files.removeHashed(fileName, (head) => !this.#marks.areOver(head));
    const file = this.#files.find(name);
    if (!file) return;
    const isFree = file.move("EX") >= 0 && this.#calls.read(file.fd, this.#head.fill(0), 0) >= 0;
    if (!isFree) return this.#files.discard(name);
    this.#marks.sweep(file, this.#head);
    file.move("NL");
  }

  /**
   * Whether a grant need not read the file: it has only tokens, and a grace mark of this daemon that is
   * sufficient.
   */
  #isPlain({ marks }: LockFile, { origin }: FileRecord, wanted: { mode: Mode; graceMs: number }): boolean {
    return !hasValue(origin) && (wanted.graceMs === 0 || marks.suffices(wanted));
  }

  /** Tells what is known of other runs of daemons. */
  set runs(runs: Runs) {
    this.#marks.runs = runs;
  }

  reclaim(place: ClaimedLock, run: number, union: Mode, now: number): boolean | Fault {
    const file = this.#files.open(place.resource.name, now);
    if ("code" in file) return { code: "STORE_UNAVAILABLE", message: file.message };
    if (file.isUnsettled) this.#settle(file, "NL", now);
    const before = file.claim;
    // A worker has opened it again already, since it reads the file first.
    const unopened = this.#host && this.#files.reopenIfDeleted(file);
    if (unopened) return { code: "STORE_UNAVAILABLE", message: unopened.message };
    try {
      if (!this.#isUntaken(file, place, run)) return false;
      // A request that came earlier may have left the file alone for the sake of this very lock.
      file.leaveUntilMs = 0;
      const isClaimed = union === "NL" || covers(before, union) || this.#claimSoon(file, union, now);
      if (isClaimed !== true) return isClaimed;
      if (!this.#isUntaken(file, place, run)) {
        if (this.#marks.weaken(file, before) && file.claim !== before) file.move(before);
        return false;
      }
      file.value = this.#valueFor(file, place);
      // Last, since it may wipe the mark by which the lock could go on later.
      this.#marks.take(file, this.#head, run, place);
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return this.#fail(file, before, error.message);
    }
    if (place.valueOpen) this.#values.goesOn(file);
    this.#noteHolder(file, now);
    if (place.request?.wanted.yieldNotice) this.#lookForWaiters(file, place.mode, now);
    return true;
  }

  /** See {@link GraceMarks.wipeFormer}. Not part of {@link reclaim}, which may still be taken back. */
  wipeFormerMarks(name: string): void {
    const file = this.#files.get(name);
    // Marks that cannot be read stay, and end with their graces.
    if (!file || this.#calls.read(file.fd, this.#head.fill(0), 0) < 0) return;
    this.#marks.wipeFormer(file, this.#head);
  }

  /**
   * Wipes the marks of ended runs from some files that are held. They may be held for months, and after
   * a week it is forgotten that those marks count for nothing.
   */
  protected wipeEndedMarks(now: number): void {
    if (this.#unwiped.files.length === 0 && now >= this.#unwiped.dueMs) {
      this.#unwiped = { files: this.#files.all(), dueMs: now + FORMER_MARKS_INTERVAL_MS };
    }
    for (const file of this.#timers.takeSome(this.#unwiped.files, SWEPT_AT_ONCE)) {
      if (file.claim === "NL" || file.fd < 0 || this.#calls.read(file.fd, this.#head.fill(0), 0) < 0) {
        continue;
      }
      this.#marks.wipeEnded(file, this.#head);
    }
  }

  prolong({ resource, mode, graceMs }: Wanted): Fault | undefined {
    const file = this.#files.get(resource.name);
    if (!file || mode === "NL" || graceMs === 0 || file.marks.suffices({ mode, graceMs })) return undefined;
    try {
      this.#calls.read(file.fd, this.#head.fill(0), 0);
      this.#marks.leave(file, this.#head, { mode, graceMs });
      return undefined;
    } catch (error) {
      if (error instanceof LockFileError) return { code: "STORE_UNAVAILABLE", message: error.message };
      throw error;
    }
  }

  /** Whether nobody was given a name since a dead daemon gave it: its token and grace mark are in place. */
  #isUntaken(file: LockFile, place: ClaimedLock, run: number): boolean {
    const head = this.#readHead(file);
    return this.#marks.covers(head, run, place.mode) && hasToken(file, head, place);
  }

  /** Reads the head of a file. Throws a LockFileError. */
  #readHead({ fd, path }: LockFile): Uint8Array {
    const bytes = this.#calls.read(fd, this.#head, 0);
    if (bytes < 0) throw new LockFileError(`Cannot read ${path}: ${errnoText(-bytes)}`);
    return this.#head.fill(0, bytes);
  }

  /** Claims a file for a lock whose grace mark stands. Returns false when another program has taken it. */
  #claimSoon(file: LockFile, union: Exclude<Mode, "NL">, now: number): boolean | Fault {
    const reclaimed = this.#reclaimed;
    if (reclaimed.now !== now) Object.assign(reclaimed, { now, waitedMs: 0 });
    const { type, start, length } = claimRange(union, FIELD);
    for (let tries = 0;; tries++) {
      const refused = this.#claim(file, union, now);
      if (!refused) return true;
      if (refused !== "outside") return { code: "STORE_UNAVAILABLE", message: refused.message };
      // A worker does not wait: the main thread asks again.
      if (!this.#host) break;
      if (tries < RECLAIM_SPINS) continue;
      const isForeign = this.#libc?.hasProcessLock(file.fd, type, start, length);
      if (!isForeign && now < this.#waitsFromMs) break;
      if (++reclaimed.waitedMs > RECLAIM_MS_MAX) {
        if (isForeign) return false;
        this.#waitsFromMs = now + RECLAIM_PAUSE_MS;
        break;
      }
      Atomics.wait(SLEEPER, 0, 0, 1);
    }
    // A daemon will respect the mark. Ending the lock would free the name while its holder still works.
    return { code: "STORE_UNAVAILABLE", message: `Cannot lock ${file.path} now: another process has it` };
  }

  /** Has a new holder told of waits at other daemons, also of those that have begun already. */
  #lookForWaiters(file: LockFile, mode: Mode, now: number): void {
    if (!this.#host || this.#isSole) return;
    this.#yielding.add(file);
    if (!compatible(file.toldOf, mode)) file.toldOf = "NL";
    if (this.#yieldTask.heapIndex === -1) this.#timers.set(this.#yieldTask, now + YIELD_LOOK_MS);
  }

  #noteHolder(file: LockFile, now: number): void {
    file.grantedMs = now;
    if (file.unnoted || this.#isSole || !this.#host) return;
    file.unnoted = true;
    this.#unnoted.push(file);
    this.#noteSoon(now);
  }

  settle(name: string, union: Mode, now: number, isOneOfMany = false): void {
    const file = this.#files.get(name);
    if (!file || file.claim === union) return;
    if (union === "NL" && isOneOfMany && !this.#isSole) {
      if (!file.isUnsettled) this.#unsettled.push(file);
      file.isUnsettled = true;
      if (this.#settleTask.heapIndex === -1) this.#timers.set(this.#settleTask, now);
    } else this.#settle(file, union, now);
  }

  /** Releases some of the unused claims whose release was delayed. */
  #settleSome(now: number, files = this.#timers.takeSome(this.#unsettled, SETTLED_AT_ONCE)): void {
    for (const file of files) {
      if (file.isUnsettled && file.fd >= 0) this.#settle(file, "NL", now);
    }
    this.#timers.set(this.#settleTask, this.#unsettled.length > 0 ? now + SETTLED_EVERY_MS : Infinity);
  }

  /** Does all releases that were delayed. */
  protected settleAll(now: number): void {
    this.#settleSome(now, this.#unsettled.splice(0));
    this.#wipeMarks(this.#marked.splice(0));
  }

  #settle(file: LockFile, union: Mode, now: number): void {
    file.isUnsettled = false;
    if (file.value && !covers(union, "PW")) this.#values.forgetWriter(file);
    if (union === "NL" && file.marks.knowsDead && this.#calls.read(file.fd, this.#head.fill(0), 0) > 0) {
      this.#marks.wipeExpired(file, this.#head);
    }
    if (this.#isSole && union === "NL") {
      // There is no other daemon that could take the mark for that of a dead one, so it is wiped later with
      // many others.
      if (file.marks.number !== 0 && !file.isMarked) {
        file.isMarked = true;
        this.#marked.push(file);
        this.#noteSoon(now);
      }
      file.move("NL");
    } else if (this.#marks.weaken(file, union)) file.move(union);
    if (union === "NL") file.idleMs = Math.max(file.idleMs, now);
    else this.#noteHolder(file, now);
    this.#notes.yield(file, union, now);
    if (this.#host && (file.claim !== union || file.marks.number < 0)) this.#tooStrong.add(file);
  }

  /** Tries again to weaken the claims and grace marks for which that failed, while their files are open. */
  protected settleAgain(now: number): void {
    for (const file of [...this.#tooStrong]) {
      this.#tooStrong.delete(file);
      if (file.fd < 0) continue;
      if (file.marks.mode === "NL") this.#marks.weaken(file, "NL");
      // Only the lock table knows what is held by now.
      if (file.claim !== "NL") this.#host?.retry(file.name, now);
      if (file.marks.number < 0) this.#tooStrong.add(file);
    }
  }

  /** Tells holders that want to know it that another daemon waits for their lock ([P-53]). */
  #tellYielding(now: number): void {
    for (const file of this.#yielding) {
      const isHeld = file.fd >= 0 && file.claim !== "NL";
      if (!isHeld) this.#yielding.delete(file);
      const bytes = isHeld ? this.#calls.read(file.fd, this.#head, 0) : -1;
      const mode = bytes < 0 ? undefined : this.#notes.awaited(file, this.#head.fill(0, bytes), now);
      // The notes of several daemons take each other's place.
      if (mode !== undefined && covers(file.toldOf, mode)) continue;
      file.toldOf = mode === undefined ? "NL" : unionOf(MODE_BIT[file.toldOf] | MODE_BIT[mode]);
      this.#host?.awaited(file.name, file.toldOf, now);
    }
    this.#timers.set(this.#yieldTask, this.#yielding.size > 0 ? now + YIELD_LOOK_MS : Infinity);
  }

  /** Has the holder of a name told again, soon, that another daemon waits for it. */
  tellAgain(name: string): void {
    const file = this.#files.get(name);
    if (file) file.toldOf = "NL";
  }

  keptOut({ resource: { name }, mode, request }: Candidate): boolean {
    // Others find out at once by a try. But thousands of these would each take and release many claims.
    if (!request?.hasWaited || request.wanted.names.length === 1) return false;
    const file = this.#files.get(name);
    return file !== undefined && file.heapIndex !== -1 && coversAny(mode, file.refusedModes);
  }

  value(name: string): ValueBlock | undefined {
    return this.#files.get(name)?.value;
  }

  setValue({ value: text }: Pick<SetValue, "value">, name: string): Fault | undefined {
    const file = this.#files.get(name);
    assert(file && covers(file.claim, "PW"), "a value is set under a claim that keeps other writers out");
    try {
      // In this order a refusal leaves the old value, or none.
      const record = this.#tokens.recordOf(file);
      this.#values.write(file, text);
      this.#tokens.markValue(file, "set", record);
      return undefined;
    } catch (error) {
      if (error instanceof LockFileError) return { code: "STORE_UNAVAILABLE", message: error.message };
      throw error;
    }
  }

  closeValue(name: string, how: "released" | "died"): void {
    const file = this.#files.get(name);
    const isEmpty = file && this.#values.close(file, how);
    // A claim that was lost meanwhile allows no change of the record: others may have newer tokens.
    if (!isEmpty || !covers(file.claim, "PW")) return;
    file.value = undefined;
    try {
      this.#tokens.markValue(file, "removed");
    } catch (error) {
      // The name then has an empty value, and keeps its file.
      if (!(error instanceof LockFileError)) throw error;
    }
  }

  outsideHolder(name: string): Party | undefined {
    return this.outside(name).holder;
  }

  break({ name, token, slot, reason: why }: Break, now: number, done: OnBroken): void {
    const free = ({ name: each }: { readonly name: string }) => {
      const { mode, fault } = this.outside(each);
      const file = this.#files.get(each);
      if (file && mode !== null) file.leaveUntilMs = 0;
      return fault ?? mode !== null;
    };
    done(this.#marks.runs.break?.({ name, token, slot, why }, free) ?? [], now);
  }

  /**
   * Wipes all grace marks of a name, if they keep it for an EX lock with this token that no daemon holds.
   * Returns whether they did. A shared lock cannot be told from the others under its mark.
   *
   * @param run The run whose journal has the lock, if there is one.
   */
  wipeMarksOf(
    { name, token }: Pick<Break, "name" | "token">,
    run: number | undefined,
    now: number,
  ): boolean | Fault {
    const file = this.#files.open(name, now);
    if ("code" in file) return file;
    if (file.claim !== "NL") return false;
    file.leaveUntilMs = 0;
    let refused = this.#claim(file, "EX", now);
    for (let tries = 1; refused === "outside" && tries < BREAK_TRIES; tries++) {
      refused = this.#claim(file, "EX", now);
    }
    if (typeof refused === "object") return refused;
    try {
      const head = this.#readHead(file);
      const mark = this.#marks.strongest(file, head);
      // After a restart a grant in NL makes the record anew.
      const last = readMode(head, 0);
      const isLast = last === "NL"
        ? mark?.run === run
        : last === "EX" && readNumber(head, 0, "T") === token + 1;
      if (!isLast || mark?.mode !== "EX") return false;
      // Another run may be alive, and hold it.
      if (refused && mark.run !== run) return false;
      if (!refused && this.#marks.wipeFormer(file, head)) return true;
      const why = refused ? "others keep its file busy" : `${file.path} cannot be written`;
      return { code: "STORE_UNAVAILABLE", message: `Cannot break ${name} now: ${why}` };
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return { code: "STORE_UNAVAILABLE", message: error.message };
    } finally {
      file.move("NL");
    }
  }

  /**
   * Whether, according to the kernel, this daemon holds the name in `mode`, and, according to the file,
   * `token` is still valid.
   */
  verdict(name: string, lock: KnownLock): Verdict {
    const file = this.#files.get(name);
    // A file with only NL locks is idle, and may have been closed.
    if (!file) return lock.mode === "NL";
    // A sole daemon takes no kernel locks, and on NFS the read is the proof.
    const verdict = this.#isSole || !this.#host
      ? covers(file.claim, lock.mode) && countsToken(this.#calls, file, lock)
      : isStillOurs(this.#calls, file, lock);
    if (typeof verdict === "boolean") return verdict;
    return { code: "STORE_UNAVAILABLE", message: `Cannot verify a lock on ${name}: ${errnoText(-verdict)}` };
  }

  #noteSoon(now: number): void {
    if (this.#notesTask.heapIndex === -1) this.#timers.set(this.#notesTask, now + NOTE_INTERVAL_MS);
  }

  /**
   * Writes the holder notes of files, for people at other daemons: once for each lock that is {@link
   * NOTED_AFTER_MS} old. Most are released before. Also wipes the grace marks of released files, if that was
   * delayed.
   */
  #writeNotes(now: number): void {
    for (const file of this.#timers.takeSome(this.#unnoted)) {
      const isHeld = file.fd >= 0 && file.claim !== "NL";
      if (isHeld && now < file.grantedMs + NOTED_AFTER_MS) {
        this.#unnoted.push(file);
        continue;
      }
      file.unnoted = false;
      const holder = isHeld ? this.#host?.holderOf(file.name) : undefined;
      if (holder) writeHolderNote(this.#calls, file.fd, holder, this.#writer);
    }
    this.#wipeMarks(this.#timers.takeSome(this.#marked));
    const hasMore = this.#unnoted.length + this.#marked.length > 0;
    this.#timers.set(this.#notesTask, hasMore ? now + NOTE_INTERVAL_MS : Infinity);
  }

  /** Wipes the grace marks that {@link settle} has left. */
  #wipeMarks(files: Iterable<LockFile>): void {
    for (const file of files) {
      file.isMarked = false;
      if (file.claim === "NL" && file.fd >= 0) this.#marks.weaken(file, "NL");
    }
  }

  awaitOutside(name: string, mode: Mode, now: number): void {
    const file = this.#files.get(name);
    if (!file) return;
    if (!file.awaiting) file.backoffMs = RETRY_MS_MIN;
    this.beginAwaiting(name, mode, now);
    file.refusedModes = MODE_BIT[mode] | (file.heapIndex === -1 ? 0 : file.refusedModes);
    if (file.heapIndex !== -1) return;
    file.dueMs = Math.max(now + file.backoffMs * (0.5 + Math.random() / 2), file.leaveUntilMs);
    file.backoffMs = Math.min(file.backoffMs * 1.5, RETRY_MS_MAX);
    this.#retries.add(file);
  }

  /**
   * Records that a request of this daemon waits for a name that others hold: it competes with other waiting
   * daemons, and leaves a wait note.
   */
  beginAwaiting(name: string, mode: Mode, now: number): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.awaiting = true;
    this.#notes.leave(file, mode, now);
  }

  /** Records that no request waits for the name any more. */
  endAwaiting(name: string): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.awaiting = false;
    this.#notes.wipe(file);
  }

  /** See {@link WaitNotes.wipeOld}. */
  wipeOldNotes(now: number): void {
    this.#notes.wipeOld(now);
  }

  /** Whether the file of a name has a grace mark of a run, or cannot be read. */
  mayHaveMark(name: string, run: number): boolean {
    const isIn = (fd: number) => this.#calls.read(fd, this.#head.fill(0), 0) < 0 || hasMarks(this.#head, run);
    return Boolean(this.#files.look(name, isIn));
  }

  /** Returns what other processes hold now, or held when they died, until the end of their graces. */
  outside(name: string): Outside {
    if (name.endsWith(OTHER_SLOTS)) return this.#outsideInSlots(name.slice(0, -OTHER_SLOTS.length));
    const seen = this.#files.look(name, (fd) => this.#outsideIn(fd, name));
    if (typeof seen !== "number") return seen ?? NOTHING_OUTSIDE;
    return unknownOutside(name, `its file cannot be read, ${errnoText(-seen)}`);
  }

  /** Does the same for the first slot after slot 0 that others hold. */
  #outsideInSlots(name: string): Outside {
    for (const slot of slotNames(name, SLOTS_MAX).slice(1)) {
      const seen = this.#files.look(slot, (fd) => this.#outsideIn(fd, slot));
      if (typeof seen === "number") {
        return unknownOutside(name, `the file of a slot cannot be read, ${errnoText(-seen)}`);
      }
      if (seen?.mode) return seen;
      // Slots are tried in order, and on NFS no daemon removes a file: none follows a missing one.
      if (!seen && this.#isOnNfs) break;
    }
    return NOTHING_OUTSIDE;
  }

  /** Does the same with the open file; a negative error number when that fails. */
  #outsideIn(fd: number, name: string): Outside | number {
    const bytes = this.#calls.read(fd, this.#head.fill(0), 0);
    if (bytes < 0) return bytes;
    const marked = this.#marks.strongest(this.#files.get(name) ?? { name }, this.#head);
    const locked = lockedByOthers(this.#calls, fd);
    if (typeof locked === "number") return locked;
    // Its holder was at a dead daemon, and may come back.
    const kept = marked && MODES.indexOf(marked.mode) > MODES.indexOf(locked) ? marked : undefined;
    const mode = kept?.mode ?? locked;
    if (mode === "NL") return NOTHING_OUTSIDE;
    const party = readHolderNote(this.#calls, fd, this.#writer);
    // The kernel is right: a note that contradicts it is of a holder that has released the lock.
    const isFitting = party &&
      (isBelow(name) || party.mode === mode || (party.mode !== "EX" && mode !== "EX"));
    const holder = isFitting ? party : marked ? this.#marks.runs.holderOf?.(name, marked.run) : undefined;
    const keptUntil = kept?.untilWallMs;
    return { mode, holder: holder && keptUntil !== undefined ? { ...holder, keptUntil } : holder };
  }

  /** Strengthens the claim on a file, and ensures that the file still has its name. */
  #claim(file: LockFile, union: Mode, now: number): "outside" | Fault | undefined {
    // From CW to PR or back: the remaining holders have CR at most.
    const isWeaker = !covers(union, file.claim) || !covers(union, file.marks.mode);
    if (isWeaker && !this.#marks.weaken(file, "CR")) {
      return {
        code: "STORE_UNAVAILABLE",
        message: `Cannot write ${file.path}: its grace mark has to change`,
      };
    }
    for (let tries = REOPEN_TRIES; tries > 0; tries--) {
      const fresh = file.claim === "NL";
      const result = file.move(union);
      if (result < 0) {
        if (lockRefused(-result)) return "outside";
        return { code: "STORE_UNAVAILABLE", message: `Cannot lock ${file.path}: ${errnoText(-result)}` };
      }
      if (!fresh) return undefined;
      // No other daemon removes the files of a sole one, so it looks only once in each interval.
      const hasLooked = this.#isSole &&
        Math.floor(now / NOTE_INTERVAL_MS) === Math.floor(file.claimedMs / NOTE_INTERVAL_MS);
      file.claimedMs = now;
      if (hasLooked || this.#calls.links(file.fd) > 0) return undefined;
      // The new file will not have a mark that was left standing.
      this.#marks.weaken(file, "NL");
      file.move("NL");
      const refusal = this.#files.reopen(file);
      if (refusal) return refusal;
    }
    return { code: "STORE_UNAVAILABLE", message: `Cannot lock ${file.path}: it is removed again and again` };
  }

  #fail(file: LockFile, before: Mode, message: string): Fault {
    if (file.isNew) this.#files.cannotMake = "is there room?";
    if (this.#marks.weaken(file, before) && file.claim !== before) file.move(before);
    return { code: "STORE_UNAVAILABLE", message };
  }
}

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
  /**
   * This daemon has the directory to itself: other daemons cannot use it, and other programs are not
   * excluded.
   */
  readonly sole?: boolean;
  /**
   * Called when other daemons have all slots for grace marks: the graces of sessions then end with this
   * daemon.
   */
  readonly onUnmarked?: (() => void) | undefined;
  /** See {@link Journals.onDropped}. */
  readonly onDropped?: ((locks: number) => void) | undefined;
}

/** Interval for checking idle and deleted files, in milliseconds. */
export const TIDY_INTERVAL_MS = 1_000;
/** Interval for writing holder notes, in milliseconds. */
export const NOTE_INTERVAL_MS = 50;
/** Age at which the holder of a lock is noted, in milliseconds. */
const NOTED_AFTER_MS = 100;
/** How long a file stays open without a lock, in milliseconds. */
export const IDLE_FILE_MS = 10_000;
/** Interval for finding files of dead daemons in the directory, in milliseconds. */
export const SWEEP_INTERVAL_MS = 3_600_000;
/** The same while the file system is full. */
const FULL_SWEEP_INTERVAL_MS = 5_000;
/** Number of these files that are checked in one turn: some milliseconds of work. */
const SWEPT_AT_ONCE = 256;

/** Number of idle files that are closed in one turn, and the delay until the next ones, in milliseconds. */
const CLOSED_AT_ONCE = 64;
const CLOSED_EVERY_MS = 5;

/** The arbiter for a directory on this machine: the kernel answers each call at once. */
export class LocalArbiter extends LocalClaims implements Arbiter {
  readonly guarantee = "local";
  readonly #files: LockFiles;
  readonly #ledger: Ledger;
  readonly #host: ArbiterHost;
  readonly #options: LocalArbiterOptions;
  readonly #tidyTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#tidy(now) };
  readonly #closeTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#closeIdle(now) };
  readonly #sweepTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#beginSweep(now) };
  readonly #sweepStep: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#sweepSome(now) };
  /** When the last sweep began. */
  #sweptMs = 0;
  /** The names of files that are checked next, and the rest of the directory. */
  #unswept: string[] = [];
  #unlisted: Generator<string, void> | undefined;

  /** Opens the directory. Throws a LedgerError when it is unusable. */
  constructor(options: LocalArbiterOptions, host: ArbiterHost) {
    const { directory, clock, timers, limits, keepFiles, sole = false } = options;
    const calls = sole ? soleCalls(options.calls) : options.calls;
    const onOpen = () => this.#tidySoon();
    const onFull = () => {
      if (!this.#isSweeping) timers.set(this.#sweepTask, this.#sweptMs + FULL_SWEEP_INTERVAL_MS);
    };
    const files = new LockFiles({ calls, directory, ...limits, keepFiles, onOpen, onFull });
    const path = `${directory}/${PRIVATE_DIRECTORY}/ledger`;
    const wallMs = () => clock.wallMs();
    const ledger = Ledger.open(options.calls, path, {
      wallMs,
      sole,
      avoidance: Journals.slotsToAvoid(options.calls, directory, options),
    });
    super({ calls, libc: options.libc, files, ledger, clock, sole, timers, host });
    if (ledger.slot < 0) options.onUnmarked?.();
    this.#files = files;
    this.#ledger = ledger;
    this.#host = host;
    this.#options = options;
    if (!keepFiles) this.#beginSweep(clock.now());
  }

  override get available(): boolean {
    return this.#ledger.usable;
  }

  /** The slot of this daemon's grace marks; -1: it has none. */
  get slot(): number {
    return this.#ledger.slot;
  }

  get trouble(): string | undefined {
    const count = this.#files.countForbidden();
    if (count > 0) {
      return `lock files (${count}) are closed to this user, or their directory is: distrilock doctor says what to chown or chmod`;
    }
    const { cannotMake } = this.#files;
    return cannotMake && `the last new name was refused, as its file could not be written: ${cannotMake}`;
  }

  verify(name: string, lock: KnownLock, now: number, answer: (verdict: Verdict, now: number) => void): void {
    answer(this.verdict(name, lock), now);
  }

  look(_names: readonly string[], _now: number, done: (outside: Outsiders) => void): void {
    done((name) => this.outside(name));
  }

  validForMs(): number {
    return Infinity;
  }

  #tidySoon(): void {
    if (this.#tidyTask.heapIndex !== -1) return;
    const { timers, clock } = this.#options;
    timers.set(this.#tidyTask, clock.now() + TIDY_INTERVAL_MS);
  }

  #beginSweep(now: number): void {
    this.#sweptMs = now;
    this.#options.timers.set(this.#sweepTask, now + SWEEP_INTERVAL_MS);
    const { libc, directory, keepFiles } = this.#options;
    if (this.#isSweeping || keepFiles) return;
    // After an error, as without a free descriptor, the next sweep finds the files.
    this.#unlisted = libc.list(directory);
    this.#listSome();
    if (this.#isSweeping) this.#tidySoon();
  }

  get #isSweeping(): boolean {
    return this.#unswept.length > 0 || this.#unlisted !== undefined;
  }

  #listSome(): void {
    for (let count = 0; count < SWEPT_AT_ONCE && this.#unlisted; count++) {
      const { done, value } = this.#unlisted.next();
      if (done) this.#unlisted = undefined;
      else if (value.endsWith(SUFFIX)) this.#unswept.push(value);
    }
  }

  #tidy(now: number): void {
    this.#ledger.tidy();
    const { sole, timers } = this.#options;
    const lost = this.#ledger.look() ? this.#files.giveUpAll() : sole ? [] : this.#files.giveUpDeleted();
    for (const name of lost) this.#host.lose(name, now);
    this.settleAgain(now);
    this.wipeEndedMarks(now);
    this.#sweepSome(now);
    this.#closeIdle(now);
    const isNeeded = this.#files.size > 0 || this.#isSweeping || !this.#ledger.usable;
    timers.set(this.#tidyTask, isNeeded ? now + TIDY_INTERVAL_MS : Infinity);
  }

  /** Checks the files that were listed, in steps on a slow disk. Then lists those for the next second. */
  #sweepSome(now: number): void {
    const { timers } = this.#options;
    for (const fileName of timers.takeSome(this.#unswept)) this.sweep(fileName);
    timers.set(this.#sweepStep, this.#unswept.length > 0 ? now + CLOSED_EVERY_MS : Infinity);
    if (this.#unswept.length === 0) this.#listSome();
  }

  /** Closes idle files in steps: each takes some microseconds, most of them in the file system. */
  #closeIdle(now: number): void {
    const { timers } = this.#options;
    const hasMore = this.#files.tidy(now, IDLE_FILE_MS, (all) => timers.takeSome(all, CLOSED_AT_ONCE));
    timers.set(this.#closeTask, hasMore ? now + CLOSED_EVERY_MS : Infinity);
  }

  unlockAll(): void {
    this.settleAll(this.#options.clock.now());
    this.#files.giveUpAll();
  }

  close(): Promise<void> {
    this.#unlisted?.return();
    this.#files.close();
    this.#ledger.close();
    return Promise.resolve();
  }
}

/** The locks of other daemons and programs on a name. */
export interface Outside {
  /** The strongest mode, or null when they have none. */
  readonly mode: Mode | null;
  /** One of the holders, once its daemon has noted it. */
  readonly holder: Party | undefined;
  /** Where files are read by workers: the value of the first name of a `look`. */
  readonly value?: ValueBlock | undefined;
  /** Why they are not known. */
  readonly fault?: Fault;
}

/** Returns the locks of others on a name that was asked about. */
export type Outsiders = (name: string) => Outside;

/** No other process holds the name. */
export const NOTHING_OUTSIDE: Outside = { mode: null, holder: undefined };

/** Returns what is known of a name whose file could not be looked at. */
export function unknownOutside(name: string, why: string): Outside {
  const message = `Cannot tell who holds ${name}: ${why}`;
  return { ...NOTHING_OUTSIDE, fault: { code: "STORE_UNAVAILABLE", message } };
}

/** Whether a lock is held, or why that cannot be found out now. */
export type Verdict = boolean | Fault;

/** Called with those whose locks were broken, or with why that failed. */
export type OnBroken = (left: readonly Party[] | Fault, now: number) => void;

/** The owner of the lock table: it is told what happened to claims. */
export interface ArbiterHost {
  /** The locks of others on the name may have changed. */
  retry(name: string, now: number): void;
  /** The claim on the name was lost. */
  lose(name: string, now: number): void;
  /** The answer to an admission that came `"later"`. */
  admitted(candidate: Candidate, answer: Exclude<Admission, "later">, now: number): void;
  /** Calls `tell` when no journal would contradict a grant to the request: within the call, or later. */
  beforeTelling(request: LockRequest, tell: () => void): void;
  /** The `"later"` answer to a value. */
  valueSet(command: SetValue, refusal: Fault | undefined): void;
  /** Whether a session is still open. */
  hasSession(session: SessionId): boolean;
  /** Returns a holder of the name here, for people at other daemons. */
  holderOf(name: string): HolderNote | undefined;
  /** Handles a request at another daemon that waits for a name in `mode`; NL: none does. */
  awaited(name: string, mode: Mode, now: number): void;
}

/**
 * Decides between this daemon and all others on the same directory: keeps the claims of the lock table, and
 * does the other work on the files. {@link LocalArbiter} is for one kernel and answers at once;
 * `nfs/nfs_claims.ts` has the one for NFS, which answers when its workers have. Answers come through
 * callbacks, within the call or later. Times are monotonic milliseconds.
 */
export interface Arbiter extends Claims {
  /** What enforces exclusion. */
  readonly guarantee: Guarantee;
  /** See {@link Store.trouble}. */
  readonly trouble?: string | undefined;
  /** Calls `answer` with whether the daemon still holds a lock in that mode, with that token. */
  verify(name: string, lock: Place, now: number, answer: (verdict: Verdict, now: number) => void): void;
  /**
   * Ends the locks on a name with that token which daemons have left, and whose clients have not come back:
   * these are told the reason when they do.
   */
  break(command: Break, now: number, done: OnBroken): void;
  /** See {@link LocalClaims.tellAgain}. Absent where nobody is told of waits at other daemons. */
  tellAgain?(name: string): void;
  /** See {@link Store.knownValue}. Absent where files are read by workers. */
  knownValue?(name: string): ValueBlock | undefined;
  /** Reads the locks of others on these names, and calls `done` with them, at the latest after a second. */
  look(names: readonly string[], now: number, done: (outside: Outsiders) => void, session: SessionId): void;
  /** See {@link Store.backlogOf}. */
  backlogOf?(session: SessionId): Promise<void> | undefined;
  /**
   * Returns how long the claims on these names, and all later grants, stay valid if the server is never heard
   * from again, in milliseconds; Infinity if they end only with this kernel.
   */
  validForMs(names: Iterable<string>, now: number): number;
  /**
   * When {@link tick} has something to do, or Infinity. Absent if the arbiter uses only the timers of the
   * daemon.
   */
  readonly nextDueMs?: number;
  /** Does all work that is due. */
  tick?(now: number): void;
  /**
   * Asks for the claims of all locks of a session that is to be continued, and calls `done` when {@link
   * reclaim} can answer; that returns the requests that did not go on. Absent if it always can.
   */
  prepare?(id: string, session: TakenSession, done: () => readonly number[]): void;
  /** See {@link LocalClaims.wipeFormerMarks}. Absent where {@link prepare} does that. */
  wipeFormerMarks?(name: string): void;
  /**
   * Releases all claims before {@link close}, and leaves the grace marks of held locks. Absent where a worker
   * closes the journal, too.
   */
  unlockAll?(): void;
  /** Releases all claims. Resolves when all descriptors are closed, or cannot be. */
  close(): Promise<void>;
}

/**
 * The file calls of a daemon that has its directory to itself. There is no other daemon to exclude, so no
 * lock is taken. Files are still written, for the next daemon.
 */
function soleCalls(calls: FileCalls): FileCalls {
  return {
    open: (path, mode) => calls.open(path, mode),
    close: (fd) => calls.close(fd),
    tryLock: () => 0,
    conflicting: () => LOCK_UNLOCK,
    read: (fd, into, offset) => calls.read(fd, into, offset),
    write: (fd, from, offset) => calls.write(fd, from, offset),
    sync: (fd) => calls.sync(fd),
    status: (fd, into) => calls.status(fd, into),
    links: (fd) => calls.links(fd),
    unlink: (path) => calls.unlink(path),
  };
}

/** A lock as known to its holder. */
export interface KnownLock {
  readonly mode: Mode;
  readonly token: number;
}

/**
 * Checks that this daemon still holds the name in `mode` with `token`; a negative error number when that
 * cannot be found out.
 *
 * The kernel is asked through a second descriptor of the file, for which our own lock is a foreign one
 * (fcntl_locking(2)). The token is compared with the file. Nothing is locked by this.
 */
function isStillOurs(calls: FileCalls, file: LockFile, lock: KnownLock): boolean | number {
  const isCounted = countsToken(calls, file, lock);
  if (isCounted !== true) return isCounted;
  return file.claim === "NL" ? lock.mode === "NL" : isLocked(calls, file);
}

/** Whether the token is still valid according to the file, which begins with `head`. */
function hasToken(file: LockFile, head: Uint8Array, { mode, token }: KnownLock): boolean {
  // It excludes nobody, so its file may be removed.
  if (mode === "NL") return true;
  // EX leaves the number above its own token. NL locks beside it may raise that after a restart.
  return (file.record?.number ?? readNumber(head, 0, "T")) >= (mode === "EX" ? token + 1 : token);
}

/** Does the same, and reads the file if needed; a negative error number when that fails. */
function countsToken(calls: FileCalls, file: LockFile, lock: KnownLock): boolean | number {
  const line = new Uint8Array(LINE_BYTES);
  const bytes = lock.mode === "NL" || file.record ? 0 : calls.read(file.fd, line, 0);
  return bytes < 0 ? bytes : hasToken(file, line, lock);
}

function isLocked(calls: FileCalls, file: LockFile): boolean | number {
  const other = calls.open(file.path, "existing");
  // There is another kind of file at the path, or none. Other errors, such as no free descriptor, say nothing
  // about the lock.
  if (other < 0) return ["gone", "bug"].includes(errnoClass(-other)) ? false : other;
  const [ours, named] = [emptyStatus(), emptyStatus()];
  const failed = Math.min(calls.status(file.fd, ours), calls.status(other, named), 0);
  const { type, start, length } = file.range;
  const found = calls.conflicting(other, type === LOCK_WRITE ? LOCK_READ : LOCK_WRITE, start, length);
  calls.close(other);
  if (failed < 0 || found < 0) return Math.min(failed, found);
  return sameFile(ours, named) && (type === LOCK_WRITE ? found === LOCK_WRITE : found !== LOCK_UNLOCK);
}

/** Longest time between two tries for a name that other daemons of this machine hold, in milliseconds. */
export const RETRY_MS_MAX = 25;
/** How long a daemon may keep using a claim while another one waits, in milliseconds. */
export const TURN_MS = 20;
/**
 * How long a daemon leaves a name to others after its turn: longer than any delay between two tries. In
 * milliseconds.
 */
export const LEAVE_MS = 2 * RETRY_MS_MAX;
/** Age from which on a wait note is ignored, in milliseconds by the wall clock. */
export const NOTE_FRESH_MS = 250;

/** The turns of the daemons of one machine. */
export const LOCAL_TURNS: Turns = {
  turnMs: TURN_MS,
  leaveMs: LEAVE_MS,
  noteFreshMs: NOTE_FRESH_MS,
  noteRenewMs: 50,
  noteAge: "by clock",
};

/** First retry of a name that daemons of other hosts hold, in milliseconds. */
export const NFS_RETRY_MS_MIN = 2;
/** Longest time between two tries for such a name, in milliseconds: each is a call to the file server. */
export const NFS_RETRY_MS_MAX = 50;

/**
 * The turns of daemons on several hosts. Their clocks differ, and each call takes a round trip to the file
 * server.
 */
export const NFS_TURNS: Turns = {
  turnMs: 50,
  leaveMs: 3 * NFS_RETRY_MS_MAX,
  noteFreshMs: 1_500,
  noteRenewMs: 300,
  noteAge: "by sight",
};
