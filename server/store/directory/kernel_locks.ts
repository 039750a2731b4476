/**
 * One daemon's kernel locks in a directory: `fcntl` locks on lock files, which exclude other daemons.
 * This file has the steps that are the same on every file system. `local_arbiter.ts` completes them for a
 * local directory, and `nfs/worker_locks.ts` for NFS.
 *
 * See `WaitNotes` in `notes.ts` for fairness between daemons, and `grace_marks.ts` for how locks stay
 * protected after their daemon dies.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { SLOTS_MAX } from "../../../client/protocol/limits.ts";
import type { ValueBlock } from "../../../client/protocol/messages.ts";
import { covers, type Mode, MODES } from "../../../client/protocol/modes.ts";
import { errnoText, lockRefused } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Admission, Candidate } from "../../lock/admission.ts";
import type { SetValue } from "../../lock/commands.ts";
import { displayName, isSubtreeName } from "../../lock/paths.ts";
import { OTHER_SLOTS, slotName } from "../../lock/slot_names.ts";
import { type Cells, GraceMarks, type Runs } from "./grace_marks.ts";
import { LedgerError } from "../format/ledger.ts";
import { LedgerBusyError } from "./ledger.ts";
import { lockedByOthers, type LockFile, LockFiles } from "./lock_files.ts";
import { type FairnessTiming, readHolderNote, ValueBlocks, type ValueReader, WaitNotes } from "./notes.ts";
import { hasValue, HEAD_BYTES, LINE_BYTES, LockFileError, readNumber, readOrigin } from "../format/record.ts";
import { Tokens, type TokenSource } from "./tokens.ts";
import { type ExternalLocks, NO_EXTERNAL_LOCKS, unknownExternalLocks, type Verdict } from "../arbiter.ts";

/** Maximum attempts to reopen a lock file that was deleted between opening and locking it. */
const REOPEN_TRIES = 100;

/** Options of {@link KernelLocks}. */
export interface KernelLocksOptions {
  readonly calls: FileCalls;
  readonly files: LockFiles;
  readonly ledger: TokenSource & Cells;
  readonly clock: Clock;
}

/** The fields of a `Candidate` that a kernel lock depends on. */
export type AdmissionRequest = Pick<Candidate, "mode" | "graceMs"> & {
  /** For a conversion, the lock's current mode. */
  readonly from?: Mode;
  /**
   * The request has already waited for other names, so it need not defer to daemons waiting for this name.
   */
  readonly competes?: boolean;
  readonly isTry?: boolean;
  /**
   * No other local lock needs the grace mark, so the mark may be shortened. Set on NFS, where journals do not
   * override a mark that is too long.
   */
  readonly isOnly?: boolean;
};

/** A dead daemon's lock that is to be restored, with its fencing token. */
export type AdmittedLock = AdmissionRequest & { readonly token: number; readonly valueOpen: boolean };

/** The operations on locked files. All are synchronous, and none sets a timer. */
export abstract class KernelLocks {
  /** Identifies the notes of this daemon. */
  protected readonly writer = crypto.randomUUID();
  protected readonly calls: FileCalls;
  protected readonly files: LockFiles;
  protected readonly notes: WaitNotes;
  protected readonly marks: GraceMarks;
  protected readonly head = new Uint8Array(HEAD_BYTES);
  readonly #tokens: Tokens;
  readonly #values: ValueBlocks;
  /** The number of missing slot files after which a search for a semaphore's holders stops. */
  protected abstract readonly missingSlotsMax: number;
  /**
   * Whether a token and a grace mark may share one write. That write erases a wait note that has arrived
   * since the file was read, until its daemon renews it.
   */
  protected abstract readonly combinesWrites: boolean;

  constructor({ calls, files, ledger, clock }: KernelLocksOptions, fairness: FairnessTiming) {
    this.calls = calls;
    this.files = files;
    this.#tokens = new Tokens(calls, files, ledger);
    this.#values = new ValueBlocks(calls);
    this.notes = new WaitNotes(calls, clock, fairness);
    this.marks = new GraceMarks(calls, clock, ledger);
    files.beforeClosing = (file) => this.marks.clearBeforeClosing(file);
  }

  /**
   * Locks a file for a lock whose grace mark is intact. Returns "external" if another daemon may have the
   * file locked, and "foreign" if another program has.
   */
  protected abstract lockToRestore(
    file: LockFile,
    union: Exclude<Mode, "NL">,
    now: number,
  ): KernelRefusal | "foreign" | undefined;

  /** Whether a lock is still held, or a negative errno. */
  protected abstract isHeld(file: LockFile, lock: KnownLock): boolean | number;

  /** Raises the kernel lock to `union`, and returns the token for a grant unless it must wait or fails. */
  protected admitTo(file: LockFile, candidate: AdmissionRequest, union: Mode, now: number): Admission {
    const { mode, graceMs: sessionMs, from = "NL", competes = false } = candidate;
    // NL conflicts with no other mode.
    const graceMs = mode === "NL" ? 0 : sessionMs;
    const before = file.lockedMode;
    const covered = before !== "NL" && covers(before, union);
    if (!covered) {
      if (this.notes.isDeferring(file, { from, union }, now)) return "external";
      const refused = this.upgrade(file, union, now);
      if (refused) return refused;
    }
    try {
      this.readHead(file);
      const mustWait = this.marks.blocksGrant(file, this.head, { mode, graceMs }, now) ||
        this.notes.mustDefer(file, this.head, { from, mode, before, covered, competes, now });
      if (mustWait) {
        if (!covered) file.convert(before);
        return "external";
      }
      const canStage = this.combinesWrites && graceMs > 0 && mode === "EX" && before === "NL";
      const staged = canStage ? this.marks.stage(file, this.head, graceMs) : undefined;
      const token = this.#tokens.next(file, mode, this.head, staged);
      if (!covered) this.notes.clear(file);
      file.value = this.#valueFor(file, { mode });
      if (candidate.isOnly && file.marks.graceMs > graceMs) this.marks.weaken(file, "NL");
      if (graceMs > 0 && !staged) this.marks.ensureMark(file, this.head, { mode, graceMs });
      if (file.isNew) this.files.creationFailure = undefined;
      file.isNew = false;
      return token;
    } catch (error) {
      if (error instanceof LedgerBusyError) {
        // Another daemon is in a ledger transaction. Retry as if that daemon held the lock.
        if (before === "NL") this.marks.weaken(file, "NL");
        if (!covered) file.convert(before);
        return candidate.isTry && error.isStalled
          ? { code: "STORE_UNAVAILABLE", message: error.message }
          : "external";
      }
      if (error instanceof LockFileError || error instanceof LedgerError) {
        return this.#fail(file, before, error.message);
      }
      throw error;
    }
  }

  #valueFor(file: LockFile, reader: ValueReader): ValueBlock | undefined {
    if (!hasValue(readOrigin(this.head, 0))) return undefined;
    return this.#values.read(file, reader, () => {
      const markedMode = this.marks.strongest(file, this.head)?.mode ?? "NL";
      if (covers(markedMode, "PW")) return true;
      const locked = lockedByOthers(this.calls, file.fd);
      return typeof locked === "string" && covers(locked, "PW");
    });
  }

  /** Sets the source of information about other daemon runs. */
  set runs(runs: Runs) {
    this.marks.runs = runs;
  }

  /** Restores a lock of the dead run `run`. Returns false if the lock is lost. */
  readmitTo(file: LockFile, entry: AdmittedLock, run: number, union: Mode, now: number): boolean | Fault {
    const before = file.lockedMode;
    try {
      if (!this.#isIntact(file, entry, run)) return false;
      // An earlier request may have started a backoff because of this lock's own grace mark.
      file.deferUntilMs = 0;
      const refused = union === "NL" || covers(before, union)
        ? undefined
        : this.lockToRestore(file, union, now);
      if (refused === "foreign") return false;
      if (refused) {
        // Other daemons respect the mark, so let the client retry. Dropping the lock would free the name
        // while its holder is still working.
        const busy = `Cannot lock ${file.path}: another process has it locked. Retry later.`;
        return { code: "STORE_UNAVAILABLE", message: refused === "external" ? busy : refused.message };
      }
      if (!this.#isIntact(file, entry, run)) {
        if (this.marks.weaken(file, before) && file.lockedMode !== before) file.convert(before);
        return false;
      }
      file.value = this.#valueFor(file, entry);
      // This comes last because it may clear the old mark, which a retry after a failure would need.
      this.marks.takeOver(file, this.head, run, entry);
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return this.#fail(file, before, error.message);
    }
    if (entry.valueOpen) this.#values.restoreWriter(file);
    return true;
  }

  /**
   * Whether a dead daemon's token and grace mark are intact, which proves that no conflicting lock has been
   * granted since.
   */
  #isIntact(file: LockFile, entry: AdmittedLock, run: number): boolean {
    const head = this.readHead(file);
    return this.marks.covers(head, run, entry.mode) && hasToken(head, entry);
  }

  /** Reads the head of a file. Throws a LockFileError. */
  protected readHead({ fd, path }: LockFile): Uint8Array {
    const bytes = this.calls.read(fd, this.head, 0);
    if (bytes < 0) throw new LockFileError(`Cannot read ${path}: ${errnoText(-bytes)}.`);
    return this.head.fill(0, bytes);
  }

  /** Lowers the grace mark and the kernel lock to `union`. After an I/O error, either may stay as it was. */
  downgrade(file: LockFile, union: Mode, now: number): void {
    if (file.value && !covers(union, "PW")) this.#values.forgetWriter(file);
    if (
      union === "NL" && file.marks.hasSeenDeadMarks && this.calls.read(file.fd, this.head.fill(0), 0) > 0
    ) {
      this.marks.clearExpired(file, this.head);
    }
    if (this.marks.weaken(file, union)) file.convert(union);
    if (union === "NL") file.idleMs = Math.max(file.idleMs, now);
    this.notes.yield(file, union, now);
  }

  setValue({ value: text }: Pick<SetValue, "value">, name: string): Fault | undefined {
    const file = this.files.get(name);
    assert(file && covers(file.lockedMode, "PW"), "setting a value requires a PW or EX kernel lock");
    try {
      // With this order, a failure leaves either the old value or no value.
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
    const file = this.files.get(name);
    const isEmpty = file && this.#values.close(file, how);
    // If the kernel lock was lost, the record must not be rewritten: other daemons may have issued newer
    // tokens.
    if (!isEmpty || !covers(file.lockedMode, "PW")) return;
    file.value = undefined;
    try {
      this.#tokens.markValue(file, "removed");
    } catch (error) {
      // The name then has an empty value, and keeps its file.
      if (!(error instanceof LockFileError)) throw error;
    }
  }

  /**
   * Verifies with the kernel that this daemon holds the name in `mode`, and with the file that `token` is
   * still valid.
   */
  verdict(name: string, lock: KnownLock): Verdict {
    const file = this.files.get(name);
    // A file with only NL locks is idle, and may have been closed.
    if (!file) return lock.mode === "NL";
    const verdict = this.isHeld(file, lock);
    if (typeof verdict === "boolean") return verdict;
    return {
      code: "STORE_UNAVAILABLE",
      message: `Cannot verify lock "${displayName(name)}": ${errnoText(-verdict)}.`,
    };
  }

  /**
   * Records that a local request is waiting for a name held by another process. This daemon writes a wait
   * note and from then on competes with other waiting daemons.
   */
  beginAwaiting(name: string, mode: Mode, now: number): void {
    const file = this.files.get(name);
    if (!file) return;
    file.awaiting = true;
    this.notes.announce(file, mode, now);
  }

  /** Records that no request waits for the name any more. */
  endAwaiting(name: string): void {
    const file = this.files.get(name);
    if (!file) return;
    file.awaiting = false;
    this.notes.clear(file);
  }

  /**
   * Returns the locks that other processes hold on a name, including those of dead daemons within their grace
   * period.
   */
  externalLocks(name: string): ExternalLocks {
    if (name.endsWith(OTHER_SLOTS)) return this.#externalLocksInSlots(name.slice(0, -OTHER_SLOTS.length));
    const locks = this.files.inspect(name, (fd) => this.#externalLocksIn(fd, name));
    if (typeof locks !== "number") return locks ?? NO_EXTERNAL_LOCKS;
    return unknownExternalLocks(name, `reading its file failed: ${errnoText(-locks)}`);
  }

  /** Returns the first semaphore slot after slot 0 that another process holds. */
  #externalLocksInSlots(name: string): ExternalLocks {
    for (let number = 1, missing = 0; number < SLOTS_MAX && missing < this.missingSlotsMax; number++) {
      const slot = slotName(name, number);
      const locks = this.files.inspect(slot, (fd) => this.#externalLocksIn(fd, slot));
      if (typeof locks === "number") {
        return unknownExternalLocks(name, `reading a semaphore slot's file failed: ${errnoText(-locks)}`);
      }
      if (!locks) missing++;
      if (locks?.mode) return locks;
    }
    return NO_EXTERNAL_LOCKS;
  }

  /** Reads other processes' locks from an open file. Returns a negative errno on failure. */
  #externalLocksIn(fd: number, name: string): ExternalLocks | number {
    const bytes = this.calls.read(fd, this.head.fill(0), 0);
    if (bytes < 0) return bytes;
    const marked = this.marks.strongest(this.files.get(name) ?? { name }, this.head);
    const locked = lockedByOthers(this.calls, fd);
    if (typeof locked === "number") return locked;
    // A mark stronger than the kernel lock belongs to a dead daemon, whose client may still resume.
    const deadMark = marked && MODES.indexOf(marked.mode) > MODES.indexOf(locked) ? marked : undefined;
    const mode = deadMark?.mode ?? locked;
    if (mode === "NL") return NO_EXTERNAL_LOCKS;
    const party = readHolderNote(this.calls, fd, this.writer);
    // The kernel is authoritative. A note that contradicts it was left by an earlier holder.
    const isConsistent = party &&
      (isSubtreeName(name) || party.mode === mode || (party.mode !== "EX" && mode !== "EX"));
    let holder: ExternalLocks["holder"];
    if (isConsistent) holder = party;
    else if (marked) holder = this.marks.runs.holderOf?.(name, marked.run);
    const keptUntil = deadMark?.untilWallMs;
    return { mode, holder: holder && keptUntil !== undefined ? { ...holder, keptUntil } : holder };
  }

  /** Upgrades the kernel lock on a file, and checks that the file has not been unlinked. */
  protected upgrade(file: LockFile, union: Mode, now: number): KernelRefusal | undefined {
    // Neither of CW and PR covers the other, so a switch between them first lowers the mark to CR. That is
    // safe, because the remaining holders have CR at most.
    const isWeaker = !covers(union, file.lockedMode) || !covers(union, file.marks.mode);
    if (isWeaker && !this.marks.weaken(file, "CR")) {
      return {
        code: "STORE_UNAVAILABLE",
        message: `Cannot write ${file.path}: updating its grace mark failed. Check the server's disk.`,
      };
    }
    for (let tries = REOPEN_TRIES; tries > 0; tries--) {
      const wasUnlocked = file.lockedMode === "NL";
      const result = file.convert(union);
      if (result < 0) {
        if (lockRefused(-result)) return "external";
        return { code: "STORE_UNAVAILABLE", message: `Cannot lock ${file.path}: ${errnoText(-result)}.` };
      }
      if (!wasUnlocked) return undefined;
      file.lockedMs = now;
      if (this.calls.links(file.fd) > 0) return undefined;
      // Reset our grace mark, which the replacement file will not contain.
      this.marks.weaken(file, "NL");
      file.convert("NL");
      const refusal = this.files.reopen(file);
      if (refusal) return refusal;
    }
    return {
      code: "STORE_UNAVAILABLE",
      message: `Cannot lock ${file.path}: another process keeps deleting the file.`,
    };
  }

  #fail(file: LockFile, before: Mode, message: string): Fault {
    if (file.isNew) this.files.creationFailure = "the disk may be full";
    if (this.marks.weaken(file, before) && file.lockedMode !== before) file.convert(before);
    return { code: "STORE_UNAVAILABLE", message };
  }
}

/** Why a kernel lock was not granted: another process has a conflicting lock, or a system call failed. */
export type KernelRefusal = "external" | Fault;

/** A lock as known to its holder. */
export interface KnownLock {
  readonly mode: Mode;
  readonly token: number;
}

/** Whether the token is still valid according to the file, which begins with `head`. */
function hasToken(head: Uint8Array, { mode, token }: KnownLock): boolean {
  // An NL lock excludes nobody, so its file may have been removed.
  if (mode === "NL") return true;
  // An EX grant stores its token plus one. Concurrent NL grants may raise the record after a restart.
  return readNumber(head, 0, "T") >= (mode === "EX" ? token + 1 : token);
}

/** Like {@link hasToken}, but reads the file. Returns a negative errno on failure. */
export function checkToken(calls: FileCalls, file: LockFile, lock: KnownLock): boolean | number {
  const line = new Uint8Array(LINE_BYTES);
  const bytes = lock.mode === "NL" ? 0 : calls.read(file.fd, line, 0);
  return bytes < 0 ? bytes : hasToken(line, lock);
}
