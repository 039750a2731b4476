/**
 * One daemon's claims on a local directory. A claim is a kernel lock on a lock file, which excludes other
 * daemons. The kernel grants or refuses it immediately.
 *
 * The kernel does not notify us when another process releases a lock, so a name with waiters is polled with
 * exponential backoff, capped at {@link RETRY_MS_MAX}. Each attempt takes about a microsecond.
 *
 * See `WaitNotes` in `notes.ts` for fairness between daemons, and `grace_marks.ts` for how locks stay
 * protected after their daemon dies.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { SLOTS_MAX } from "../../../client/protocol/limits.ts";
import type { Party, ValueBlock } from "../../../client/protocol/messages.ts";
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
import type { Admission, Candidate, Claims, Prospect } from "../../lock/claims.ts";
import type { Break, SetValue } from "../../lock/commands.ts";
import { compatible, covers, coversAny, MODE_BIT, union as unionOf } from "../../lock/mode.ts";
import { displayName, isSubtreeName } from "../../lock/paths.ts";
import { isCompound, OTHER_SLOTS, SLOT_PROBES_MAX, slotName } from "../../lock/slots.ts";
import { GraceMarks, hasMarks, type Runs, type Slots } from "./grace_marks.ts";
import { Journals } from "./journal.ts";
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
  type FairnessTiming,
  readHolderNote,
  ValueBlocks,
  type ValueReader,
  WaitNotes,
  writeHolderNote,
} from "./notes.ts";
import {
  hasValue,
  HEAD_BYTES,
  LINE_BYTES,
  LockFileError,
  readMode,
  readNumber,
  readOrigin,
} from "./record.ts";
import { Tokens, type TokenSource } from "./tokens.ts";
import {
  type Arbiter,
  type ArbiterHost,
  type ExternalLocks,
  type ExternalLookup,
  NO_EXTERNAL_LOCKS,
  type OnBroken,
  unknownExternalLocks,
  type Verdict,
} from "../arbiter.ts";

/** Initial delay before retrying a name that another process holds. */
export const RETRY_MS_MIN = 1;
/** Maximum attempts to reopen a lock file that was deleted between opening and locking it. */
const REOPEN_TRIES = 100;

/** Claims released per batch during a {@link Claims.settle | bulk release}. */
const RELEASE_BATCH_SIZE = 256;
const RELEASE_INTERVAL_MS = 1;
/**
 * Attempts to reclaim a lock before starting to sleep between them. A competing daemon holds the kernel lock
 * only until it has checked the grace mark, which takes microseconds unless it is paused or reading a long
 * journal.
 */
const RECLAIM_SPINS = 100;
/**
 * Lock attempts for a break on NFS. A competing daemon holds the lock for four round trips, and an attempt
 * takes one.
 */
const BREAK_TRIES = 10;
/**
 * Maximum total wait to reclaim a session's locks. The kernel needs some time to close the files of a dead
 * daemon that had thousands open.
 */
const RECLAIM_MS_MAX = 500;
/**
 * After a reclaim times out, later reclaims do not wait for this long, because waiting blocks all clients.
 */
const RECLAIM_PAUSE_MS = 10_000;
/** Interval for clearing dead daemons' grace marks from files that are still held. */
export const STALE_MARKS_INTERVAL_MS = 600_000;
const SLEEPER = new Int32Array(new SharedArrayBuffer(4));
/** Interval for polling for waiters on other daemons, for holders that requested a yield notice. */
const YIELD_POLL_MS = 500;

/** Options of {@link LocalClaims}. */
export interface LocalClaimsOptions {
  readonly calls: FileCalls;
  /** Absent in a worker. */
  readonly libc?: Pick<Libc, "hasProcessLock">;
  readonly files: LockFiles;
  readonly ledger: TokenSource & Slots;
  readonly clock: Clock;
  /** Defaults to the timing for daemons on one host. */
  readonly fairness?: FairnessTiming;
  /** Absent in a worker, where the main thread decides when to try again. */
  readonly timers?: Timers;
  readonly host?: Pick<ArbiterHost, "retry" | "holderOf" | "awaited">;
}

/** The fields of a `Candidate` that a claim depends on. */
type ClaimRequest = Pick<Candidate, "mode" | "graceMs"> & {
  readonly resource: { readonly name: string };
  readonly request?: { readonly wanted: { readonly yieldNotice?: boolean | undefined } };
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
export type ClaimedLock = ClaimRequest & { readonly token: number; readonly valueOpen: boolean };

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
  readonly #isOnNfs: boolean;
  readonly #pendingHolderNotes: LockFile[] = [];
  readonly #host: LocalClaimsOptions["host"];
  readonly #timers: Timers;
  /** Files locked by other processes, ordered by next retry time. */
  readonly #retries: Deadlines<LockFile>;
  readonly #notesTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#writeNotes(now) };
  readonly #settleTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#releaseBatch(now) };
  /** Unused claims that are waiting to be released in batches. */
  readonly #pendingReleases: LockFile[] = [];
  /** Files whose claim or grace mark could not be downgraded because a system call failed. */
  readonly #failedDowngrades = new Set<LockFile>();
  /** Files whose holders requested a yield notice. */
  readonly #yieldSubscribers = new Set<LockFile>();
  readonly #yieldTask: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#sendYieldNotices(now) };
  readonly #head = new Uint8Array(HEAD_BYTES);
  /** How long {@link reclaim} has slept in the current batch, which is identified by its timestamp. */
  readonly #reclaimWait = { waitedMs: 0, now: -1 };
  /** The monotonic time from which reclaims may wait for other daemons again. */
  #waitsFromMs = 0;
  /** The files that {@link clearFinishedMarks} has yet to check, and when its next pass starts. */
  #staleMarkScan: { readonly files: LockFile[]; readonly dueMs: number };

  constructor(options: LocalClaimsOptions) {
    const { calls, files, ledger, clock, fairness = LOCAL_FAIRNESS, timers = new Timers() } = options;
    this.#host = options.host;
    this.#isOnNfs = fairness === NFS_FAIRNESS;
    this.#timers = timers;
    this.#retries = new Deadlines(timers, (file, now) => {
      this.#host?.retry(file.name, now);
      // Any request that is still waiting has scheduled another retry by now.
      if (file.heapIndex === -1) this.endAwaiting(file.name);
    });
    this.#staleMarkScan = { files: [], dueMs: clock.now() + STALE_MARKS_INTERVAL_MS };
    this.#calls = calls;
    this.#libc = options.libc;
    this.#files = files;
    this.#tokens = new Tokens(calls, files, ledger);
    this.#values = new ValueBlocks(calls);
    this.#notes = new WaitNotes(calls, clock, fairness);
    this.#marks = new GraceMarks(calls, clock, ledger);
    files.beforeClosing = (file) => this.#marks.clearBeforeClosing(file);
  }

  get available(): boolean {
    return true;
  }

  admit(claimRequest: ClaimRequest, union: Mode, now: number): Admission {
    const { resource, mode, graceMs: sessionMs, request, from = "NL", competes = false } = claimRequest;
    const file = this.#files.open(resource.name, now);
    if ("code" in file) return file;
    if (file.isReleasePending) this.#settle(file, "NL", now);
    // NL conflicts with no other mode.
    const graceMs = mode === "NL" ? 0 : sessionMs;
    const before = file.claim;
    const covered = before !== "NL" && covers(before, union);
    if (!covered) {
      if (this.#notes.isDeferring(file, { from, union }, now)) return "outside";
      const refused = this.#claim(file, union, now);
      if (refused) return refused;
    }
    try {
      this.#readHead(file);
      const waits = this.#marks.blocksGrant(file, this.#head, { mode, graceMs }, now) ||
        this.#notes.mustDefer(file, this.#head, { from, mode, before, covered, competes, now });
      if (waits) {
        if (!covered) file.convert(before);
        return "outside";
      }
      const token = this.#tokens.next(file, mode, this.#head);
      if (!covered) this.#notes.clear(file);
      file.value = this.#valueFor(file, { mode });
      if (claimRequest.isOnly && file.marks.graceMs > graceMs) this.#marks.weaken(file, "NL");
      if (graceMs > 0) this.#marks.ensureMark(file, this.#head, { mode, graceMs });
      this.#scheduleHolderNote(file, now);
      if (request?.wanted.yieldNotice) this.#watchForWaiters(file, mode, now);
      if (file.isNew) this.#files.creationFailure = undefined;
      file.isNew = false;
      return token;
    } catch (error) {
      if (error instanceof LedgerBusyError) {
        // Another daemon is in a ledger transaction. Retry as if that daemon held the lock.
        if (!covered) file.convert(before);
        return claimRequest.isTry && error.isStalled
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
    const found = this.#files.inspect(name, (fd) => this.#values.peek(fd));
    return found && typeof found === "object" ? { text: found.text, valid: found.state === "V" } : undefined;
  }

  /**
   * Opens a file that no local lock uses, so that a dead daemon's file is removed like any other idle file.
   * The file stays until its grace period expires. If a journal still lists its lock, a later sweep removes
   * it.
   */
  sweep(fileName: string): void {
    const name = lockNameOf(fileName);
    if (name === undefined) {
      return this.#files.removeHashed(fileName, (head) => !this.#marks.areFinished(head));
    }
    const file = this.#files.find(name);
    if (!file) return;
    const isFree = file.convert("EX") >= 0 && this.#calls.read(file.fd, this.#head.fill(0), 0) >= 0;
    if (!isFree) return this.#files.discard(name);
    this.#marks.sweep(file, this.#head);
    file.convert("NL");
  }

  /** Sets the source of information about other daemon runs. */
  set runs(runs: Runs) {
    this.#marks.runs = runs;
  }

  reclaim(place: ClaimedLock, run: number, union: Mode, now: number): boolean | Fault {
    const file = this.#files.open(place.resource.name, now);
    if ("code" in file) return { code: "STORE_UNAVAILABLE", message: file.message };
    if (file.isReleasePending) this.#settle(file, "NL", now);
    const before = file.claim;
    // An NFS worker reads the file first, and so has already reopened it.
    const openFault = this.#host && this.#files.reopenIfDeleted(file);
    if (openFault) return { code: "STORE_UNAVAILABLE", message: openFault.message };
    try {
      if (!this.#isIntact(file, place, run)) return false;
      // An earlier request may have started a backoff because of this lock's own grace mark.
      file.deferUntilMs = 0;
      const isClaimed = union === "NL" || covers(before, union) || this.#claimWithRetry(file, union, now);
      if (isClaimed !== true) return isClaimed;
      if (!this.#isIntact(file, place, run)) {
        if (this.#marks.weaken(file, before) && file.claim !== before) file.convert(before);
        return false;
      }
      file.value = this.#valueFor(file, place);
      // This comes last because it may clear the old mark, which a retry after a failure would need.
      this.#marks.takeOver(file, this.#head, run, place);
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return this.#fail(file, before, error.message);
    }
    if (place.valueOpen) this.#values.restoreWriter(file);
    this.#scheduleHolderNote(file, now);
    if (place.request?.wanted.yieldNotice) this.#watchForWaiters(file, place.mode, now);
    return true;
  }

  /**
   * See {@link GraceMarks.clearPredecessors}. Separate from {@link reclaim}, which may still be rolled back.
   */
  clearPredecessorMarks(name: string): void {
    const file = this.#files.get(name);
    // Unreadable marks are left to expire with their grace periods.
    if (!file || this.#calls.read(file.fd, this.#head.fill(0), 0) < 0) return;
    this.#marks.clearPredecessors(file, this.#head);
  }

  /**
   * Clears the marks of finished runs from a batch of held files. A lock may be held for months, but the
   * tombstone that invalidates those marks is kept for only a week.
   */
  protected clearFinishedMarks(now: number): void {
    if (this.#staleMarkScan.files.length === 0 && now >= this.#staleMarkScan.dueMs) {
      this.#staleMarkScan = { files: this.#files.all(), dueMs: now + STALE_MARKS_INTERVAL_MS };
    }
    for (const file of this.#timers.takeBatch(this.#staleMarkScan.files, SWEEP_BATCH_SIZE)) {
      if (file.claim === "NL" || file.fd < 0 || this.#calls.read(file.fd, this.#head.fill(0), 0) < 0) {
        continue;
      }
      this.#marks.clearFinished(file, this.#head);
    }
  }

  extend({ resource, mode, graceMs }: ClaimRequest): Fault | undefined {
    const file = this.#files.get(resource.name);
    if (!file || mode === "NL" || graceMs === 0 || file.marks.suffices({ mode, graceMs })) return undefined;
    try {
      this.#calls.read(file.fd, this.#head.fill(0), 0);
      this.#marks.ensureMark(file, this.#head, { mode, graceMs });
      return undefined;
    } catch (error) {
      if (error instanceof LockFileError) return { code: "STORE_UNAVAILABLE", message: error.message };
      throw error;
    }
  }

  /**
   * Whether a dead daemon's token and grace mark are intact, which proves that no conflicting lock has been
   * granted since.
   */
  #isIntact(file: LockFile, place: ClaimedLock, run: number): boolean {
    const head = this.#readHead(file);
    return this.#marks.covers(head, run, place.mode) && hasToken(head, place);
  }

  /** Reads the head of a file. Throws a LockFileError. */
  #readHead({ fd, path }: LockFile): Uint8Array {
    const bytes = this.#calls.read(fd, this.#head, 0);
    if (bytes < 0) throw new LockFileError(`Cannot read ${path}: ${errnoText(-bytes)}.`);
    return this.#head.fill(0, bytes);
  }

  /** Claims a file for a lock whose grace mark is intact. Returns false if another program has locked it. */
  #claimWithRetry(file: LockFile, union: Exclude<Mode, "NL">, now: number): boolean | Fault {
    const reclaimed = this.#reclaimWait;
    if (reclaimed.now !== now) Object.assign(reclaimed, { now, waitedMs: 0 });
    const { type, start, length } = claimRange(union, FIELD);
    for (let tries = 0;; tries++) {
      const refused = this.#claim(file, union, now);
      if (!refused) return true;
      if (refused !== "outside") return { code: "STORE_UNAVAILABLE", message: refused.message };
      // NFS workers never sleep. The main thread retries instead.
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
    // Other daemons respect the mark, so let the client retry. Dropping the lock would free the name while
    // its holder is still working.
    return {
      code: "STORE_UNAVAILABLE",
      message: `Cannot lock ${file.path}: another process has it locked. Retry later.`,
    };
  }

  /** Starts polling on behalf of a new holder for waiters on other daemons, including existing waiters. */
  #watchForWaiters(file: LockFile, mode: Mode, now: number): void {
    if (!this.#host) return;
    this.#yieldSubscribers.add(file);
    if (!compatible(file.notifiedMode, mode)) file.notifiedMode = "NL";
    if (this.#yieldTask.heapIndex === -1) this.#timers.set(this.#yieldTask, now + YIELD_POLL_MS);
  }

  #scheduleHolderNote(file: LockFile, now: number): void {
    file.grantedMs = now;
    if (file.needsHolderNote || !this.#host) return;
    file.needsHolderNote = true;
    this.#pendingHolderNotes.push(file);
    this.#scheduleNotes(now);
  }

  settle(name: string, union: Mode, now: number, isOneOfMany = false): void {
    const file = this.#files.get(name);
    if (!file || file.claim === union) return;
    if (union === "NL" && isOneOfMany) {
      if (!file.isReleasePending) this.#pendingReleases.push(file);
      file.isReleasePending = true;
      if (this.#settleTask.heapIndex === -1) this.#timers.set(this.#settleTask, now);
    } else this.#settle(file, union, now);
  }

  /** Releases some of the unused claims whose release was delayed. */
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

  /** Completes all deferred releases. */
  protected settleAll(now: number): void {
    this.#releaseBatch(now, this.#pendingReleases.splice(0));
  }

  #settle(file: LockFile, union: Mode, now: number): void {
    file.isReleasePending = false;
    if (file.value && !covers(union, "PW")) this.#values.forgetWriter(file);
    if (
      union === "NL" && file.marks.hasSeenDeadMarks && this.#calls.read(file.fd, this.#head.fill(0), 0) > 0
    ) {
      this.#marks.clearExpired(file, this.#head);
    }
    if (this.#marks.weaken(file, union)) file.convert(union);
    if (union === "NL") file.idleMs = Math.max(file.idleMs, now);
    else this.#scheduleHolderNote(file, now);
    this.#notes.yield(file, union, now);
    if (this.#host && (file.claim !== union || file.marks.number < 0)) this.#failedDowngrades.add(file);
  }

  /** Retries failed downgrades of claims and grace marks in files that are still open. */
  protected retryDowngrades(now: number): void {
    for (const file of [...this.#failedDowngrades]) {
      this.#failedDowngrades.delete(file);
      if (file.fd < 0) continue;
      if (file.marks.mode === "NL") this.#marks.weaken(file, "NL");
      // Only the lock table knows what is held by now.
      if (file.claim !== "NL") this.#host?.retry(file.name, now);
      if (file.marks.number < 0) this.#failedDowngrades.add(file);
    }
  }

  /** Sends yield notices to holders whose lock another daemon is waiting for [P-53]. */
  #sendYieldNotices(now: number): void {
    for (const file of this.#yieldSubscribers) {
      const isHeld = file.fd >= 0 && file.claim !== "NL";
      if (!isHeld) this.#yieldSubscribers.delete(file);
      const bytes = isHeld ? this.#calls.read(file.fd, this.#head, 0) : -1;
      const mode = bytes < 0 ? undefined : this.#notes.awaited(file, this.#head.fill(0, bytes), now);
      // Waiting daemons overwrite each other's notes, so accumulate the modes to avoid repeating a notice.
      if (mode !== undefined && covers(file.notifiedMode, mode)) continue;
      file.notifiedMode = mode === undefined ? "NL" : unionOf(MODE_BIT[file.notifiedMode] | MODE_BIT[mode]);
      this.#host?.awaited(file.name, file.notifiedMode, now);
    }
    this.#timers.set(this.#yieldTask, this.#yieldSubscribers.size > 0 ? now + YIELD_POLL_MS : Infinity);
  }

  /** Makes the next poll repeat the yield notice for a name. */
  resendYieldNotice(name: string): void {
    const file = this.#files.get(name);
    if (file) file.notifiedMode = "NL";
  }

  isBlockedExternally({ resource: { name }, mode, request }: Prospect): boolean {
    // Most requests simply try the kernel lock. Waiters for several names use the cached refusal, because
    // thousands of them would each take and release many claims. So do new semaphore requests that can wait,
    // which would each try hundreds of slots.
    if (!request || !isCompound(request.wanted)) return false;
    if (!request.hasWaited && !(request.wanted.slots && request.wanted.waitMs > 0)) return false;
    const file = this.#files.get(name);
    return file !== undefined && file.heapIndex !== -1 && coversAny(mode, file.refusedModes);
  }

  value(name: string): ValueBlock | undefined {
    return this.#files.get(name)?.value;
  }

  setValue({ value: text }: Pick<SetValue, "value">, name: string): Fault | undefined {
    const file = this.#files.get(name);
    assert(file && covers(file.claim, "PW"), "setting a value requires a PW or EX claim");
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
    const file = this.#files.get(name);
    const isEmpty = file && this.#values.close(file, how);
    // If the claim was lost, the record must not be rewritten: other daemons may have issued newer tokens.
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
    return this.externalLocks(name).holder;
  }

  break({ name, token, slot, reason: why }: Break, now: number, done: OnBroken): void {
    const free = ({ name: each }: { readonly name: string }) => {
      const { mode, fault } = this.externalLocks(each);
      const file = this.#files.get(each);
      if (file && mode !== null) file.deferUntilMs = 0;
      return fault ?? mode !== null;
    };
    done(this.#marks.runs.break?.({ name, token, slot, why }, free) ?? [], now);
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
    const file = this.#files.open(name, now);
    if ("code" in file) return file;
    if (file.claim !== "NL") return false;
    file.deferUntilMs = 0;
    let refused = this.#claim(file, "EX", now);
    for (let tries = 1; refused === "outside" && tries < BREAK_TRIES; tries++) {
      refused = this.#claim(file, "EX", now);
    }
    if (typeof refused === "object") return refused;
    try {
      const head = this.#readHead(file);
      const mark = this.#marks.strongest(file, head);
      // After a restart, an NL grant reinitializes the record, so the token cannot be compared.
      const last = readMode(head, 0);
      const isLast = last === "NL"
        ? mark?.run === run
        : last === "EX" && readNumber(head, 0, "T") === token + 1;
      if (!isLast || mark?.mode !== "EX") return false;
      // The mark may belong to a live daemon that holds the lock.
      if (refused && mark.run !== run) return false;
      if (!refused && this.#marks.clearPredecessors(file, head)) return true;
      const why = refused ? "another process has its file locked" : `${file.path} cannot be written`;
      return { code: "STORE_UNAVAILABLE", message: `Cannot break lock "${name}": ${why}. Retry later.` };
    } catch (error) {
      if (!(error instanceof LockFileError)) throw error;
      return { code: "STORE_UNAVAILABLE", message: error.message };
    } finally {
      file.convert("NL");
    }
  }

  /**
   * Verifies with the kernel that this daemon holds the name in `mode`, and with the file that `token` is
   * still valid.
   */
  verdict(name: string, lock: KnownLock): Verdict {
    const file = this.#files.get(name);
    // A file with only NL locks is idle, and may have been closed.
    if (!file) return lock.mode === "NL";
    // On NFS, a successful read proves that the lock is held.
    const verdict = !this.#host
      ? covers(file.claim, lock.mode) && checkToken(this.#calls, file, lock)
      : isStillOurs(this.#calls, file, lock);
    if (typeof verdict === "boolean") return verdict;
    return {
      code: "STORE_UNAVAILABLE",
      message: `Cannot verify lock "${displayName(name)}": ${errnoText(-verdict)}.`,
    };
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
      const isHeld = file.fd >= 0 && file.claim !== "NL";
      if (isHeld && now < file.grantedMs + HOLDER_NOTE_DELAY_MS) {
        this.#pendingHolderNotes.push(file);
        continue;
      }
      file.needsHolderNote = false;
      const holder = isHeld ? this.#host?.holderOf(file.name) : undefined;
      if (holder) writeHolderNote(this.#calls, file.fd, holder, this.#writer);
    }
    const hasMore = this.#pendingHolderNotes.length > 0;
    this.#timers.set(this.#notesTask, hasMore ? now + NOTE_INTERVAL_MS : Infinity);
  }

  awaitOutside(name: string, mode: Mode, now: number): void {
    const file = this.#files.get(name);
    if (!file) return;
    if (!file.awaiting) file.backoffMs = RETRY_MS_MIN;
    this.beginAwaiting(name, mode, now);
    file.refusedModes = MODE_BIT[mode] | (file.heapIndex === -1 ? 0 : file.refusedModes);
    if (file.heapIndex !== -1) return;
    file.dueMs = Math.max(now + file.backoffMs * (0.5 + Math.random() / 2), file.deferUntilMs);
    file.backoffMs = Math.min(file.backoffMs * 1.5, RETRY_MS_MAX);
    this.#retries.add(file);
  }

  /**
   * Records that a local request is waiting for a name held by another process. This daemon writes a wait
   * note and from then on competes with other waiting daemons.
   */
  beginAwaiting(name: string, mode: Mode, now: number): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.awaiting = true;
    this.#notes.announce(file, mode, now);
  }

  /** Records that no request waits for the name any more. */
  endAwaiting(name: string): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.awaiting = false;
    this.#notes.clear(file);
  }

  /** See {@link WaitNotes.clearStale}. */
  clearStaleNotes(now: number): void {
    this.#notes.clearStale(now);
  }

  /** Whether the file of a name has a grace mark of a run, or cannot be read. */
  mayHaveMark(name: string, run: number): boolean {
    const isIn = (fd: number) => this.#calls.read(fd, this.#head.fill(0), 0) < 0 || hasMarks(this.#head, run);
    return Boolean(this.#files.inspect(name, isIn));
  }

  /**
   * Returns the locks that other processes hold on a name, including those of dead daemons within their grace
   * period.
   */
  externalLocks(name: string): ExternalLocks {
    if (name.endsWith(OTHER_SLOTS)) return this.#externalLocksInSlots(name.slice(0, -OTHER_SLOTS.length));
    const seen = this.#files.inspect(name, (fd) => this.#externalLocksIn(fd, name));
    if (typeof seen !== "number") return seen ?? NO_EXTERNAL_LOCKS;
    return unknownExternalLocks(name, `reading its file failed: ${errnoText(-seen)}`);
  }

  /** Returns the first semaphore slot after slot 0 that another process holds. */
  #externalLocksInSlots(name: string): ExternalLocks {
    for (let number = 1, missing = 0; number < SLOTS_MAX && missing < SLOT_PROBES_MAX; number++) {
      const slot = slotName(name, number);
      const seen = this.#files.inspect(slot, (fd) => this.#externalLocksIn(fd, slot));
      if (typeof seen === "number") {
        return unknownExternalLocks(name, `reading a semaphore slot's file failed: ${errnoText(-seen)}`);
      }
      if (!seen) missing++;
      if (seen?.mode) return seen;
      // Slots are tried in order and NFS lock files are never removed, so the first missing file is the end.
      if (!seen && this.#isOnNfs) break;
    }
    return NO_EXTERNAL_LOCKS;
  }

  /** Reads other processes' locks from an open file. Returns a negative errno on failure. */
  #externalLocksIn(fd: number, name: string): ExternalLocks | number {
    const bytes = this.#calls.read(fd, this.#head.fill(0), 0);
    if (bytes < 0) return bytes;
    const marked = this.#marks.strongest(this.#files.get(name) ?? { name }, this.#head);
    const locked = lockedByOthers(this.#calls, fd);
    if (typeof locked === "number") return locked;
    // A mark stronger than the kernel lock belongs to a dead daemon, whose client may still resume.
    const kept = marked && MODES.indexOf(marked.mode) > MODES.indexOf(locked) ? marked : undefined;
    const mode = kept?.mode ?? locked;
    if (mode === "NL") return NO_EXTERNAL_LOCKS;
    const party = readHolderNote(this.#calls, fd, this.#writer);
    // The kernel is authoritative. A note that contradicts it was left by an earlier holder.
    const isConsistent = party &&
      (isSubtreeName(name) || party.mode === mode || (party.mode !== "EX" && mode !== "EX"));
    const holder = isConsistent ? party : marked ? this.#marks.runs.holderOf?.(name, marked.run) : undefined;
    const keptUntil = kept?.untilWallMs;
    return { mode, holder: holder && keptUntil !== undefined ? { ...holder, keptUntil } : holder };
  }

  /** Upgrades the claim on a file, and checks that the file has not been unlinked. */
  #claim(file: LockFile, union: Mode, now: number): "outside" | Fault | undefined {
    // From CW to PR or back: the remaining holders have CR at most.
    const isWeaker = !covers(union, file.claim) || !covers(union, file.marks.mode);
    if (isWeaker && !this.#marks.weaken(file, "CR")) {
      return {
        code: "STORE_UNAVAILABLE",
        message: `Cannot write ${file.path}: updating its grace mark failed. Check the server's disk.`,
      };
    }
    for (let tries = REOPEN_TRIES; tries > 0; tries--) {
      const fresh = file.claim === "NL";
      const result = file.convert(union);
      if (result < 0) {
        if (lockRefused(-result)) return "outside";
        return { code: "STORE_UNAVAILABLE", message: `Cannot lock ${file.path}: ${errnoText(-result)}.` };
      }
      if (!fresh) return undefined;
      file.claimedMs = now;
      if (this.#calls.links(file.fd) > 0) return undefined;
      // Reset our grace mark, which the replacement file will not contain.
      this.#marks.weaken(file, "NL");
      file.convert("NL");
      const refusal = this.#files.reopen(file);
      if (refusal) return refusal;
    }
    return {
      code: "STORE_UNAVAILABLE",
      message: `Cannot lock ${file.path}: another process keeps deleting the file.`,
    };
  }

  #fail(file: LockFile, before: Mode, message: string): Fault {
    if (file.isNew) this.#files.creationFailure = "the disk may be full";
    if (this.#marks.weaken(file, before) && file.claim !== before) file.convert(before);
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
  /** Called if other daemons occupy all grace mark slots. Grace periods then do not outlast this daemon. */
  readonly onSlotsExhausted?: (() => void) | undefined;
  /** See {@link Journals.onDropped}. */
  readonly onDropped?: ((locks: number) => void) | undefined;
}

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

/** The arbiter for a local directory, where every system call completes immediately. */
export class LocalArbiter extends LocalClaims implements Arbiter {
  readonly guarantee = "local";
  readonly #files: LockFiles;
  readonly #ledger: Ledger;
  readonly #host: ArbiterHost;
  readonly #options: LocalArbiterOptions;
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
      avoidance: Journals.slotsToAvoid(calls, directory, options),
    });
    super({ calls, libc: options.libc, files, ledger, clock, timers, host });
    if (ledger.slot < 0) options.onSlotsExhausted?.();
    this.#files = files;
    this.#ledger = ledger;
    this.#host = host;
    this.#options = options;
    if (!keepFiles) this.#beginSweep(clock.now());
  }

  override get available(): boolean {
    return this.#ledger.usable;
  }

  /** This daemon's grace mark slot, or -1 if none was free. */
  get slot(): number {
    return this.#ledger.slot;
  }

  get trouble(): string | undefined {
    const count = this.#files.countForbidden();
    if (count > 0) {
      return `Permission denied for ${count} lock file(s). Run "distrilock doctor" to see what to chown or chmod.`;
    }
    const { creationFailure } = this.#files;
    return creationFailure &&
      `The last new lock was refused because its file could not be written: ${creationFailure}.`;
  }

  verify(name: string, lock: KnownLock, now: number, answer: (verdict: Verdict, now: number) => void): void {
    answer(this.verdict(name, lock), now);
  }

  inspect(_names: readonly string[], _now: number, done: (outside: ExternalLookup) => void): void {
    done((name) => this.externalLocks(name));
  }

  validForMs(): number {
    return Infinity;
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
    for (const name of this.#files.releaseDeleted()) this.#host.lose(name, now);
    this.retryDowngrades(now);
    this.clearFinishedMarks(now);
    this.#sweepBatch(now);
    this.#closeIdle(now);
    const isNeeded = this.#files.size > 0 || this.#isSweeping || !this.#ledger.usable;
    timers.set(this.#cleanupTask, isNeeded ? now + CLEANUP_INTERVAL_MS : Infinity);
  }

  /** Sweeps the listed files, in several time slices if the disk is slow, then lists the next batch. */
  #sweepBatch(now: number): void {
    const { timers } = this.#options;
    for (const fileName of timers.takeBatch(this.#unswept)) this.sweep(fileName);
    timers.set(this.#sweepStep, this.#unswept.length > 0 ? now + CLOSE_INTERVAL_MS : Infinity);
    if (this.#unswept.length === 0) this.#listBatch();
  }

  /** Closes idle files in steps: each takes some microseconds, most of them in the file system. */
  #closeIdle(now: number): void {
    const { timers } = this.#options;
    const hasMore = this.#files.closeIdle(
      now,
      IDLE_FILE_MS,
      (all) => timers.takeBatch(all, CLOSE_BATCH_SIZE),
    );
    timers.set(this.#closeTask, hasMore ? now + CLOSE_INTERVAL_MS : Infinity);
  }

  unlockAll(): void {
    this.settleAll(this.#options.clock.now());
    this.#files.releaseAll();
  }

  close(): Promise<void> {
    this.#unlisted?.return();
    this.#files.close();
    this.#ledger.close();
    return Promise.resolve();
  }
}

/** A lock as known to its holder. */
export interface KnownLock {
  readonly mode: Mode;
  readonly token: number;
}

/**
 * Checks that this daemon still holds the name in `mode` with `token`, without taking any lock. Returns a
 * negative errno if the check fails.
 *
 * The kernel is queried through a second descriptor, for which our own lock shows up as a conflict
 * (fcntl_locking(2)). The token is compared with the file's record.
 */
function isStillOurs(calls: FileCalls, file: LockFile, lock: KnownLock): boolean | number {
  const isCounted = checkToken(calls, file, lock);
  if (isCounted !== true) return isCounted;
  return file.claim === "NL" ? lock.mode === "NL" : isLocked(calls, file);
}

/** Whether the token is still valid according to the file, which begins with `head`. */
function hasToken(head: Uint8Array, { mode, token }: KnownLock): boolean {
  // An NL lock excludes nobody, so its file may have been removed.
  if (mode === "NL") return true;
  // An EX grant stores its token plus one. Concurrent NL grants may raise the record after a restart.
  return readNumber(head, 0, "T") >= (mode === "EX" ? token + 1 : token);
}

/** Like {@link hasToken}, but reads the file. Returns a negative errno on failure. */
function checkToken(calls: FileCalls, file: LockFile, lock: KnownLock): boolean | number {
  const line = new Uint8Array(LINE_BYTES);
  const bytes = lock.mode === "NL" ? 0 : calls.read(file.fd, line, 0);
  return bytes < 0 ? bytes : hasToken(line, lock);
}

function isLocked(calls: FileCalls, file: LockFile): boolean | number {
  const other = calls.open(file.path, "existing");
  // The lock is lost if the path is missing or has the wrong file type. Other errors, such as EMFILE, say
  // nothing about the lock.
  if (other < 0) return ["gone", "bug"].includes(errnoClass(-other)) ? false : other;
  const [ours, named] = [emptyStatus(), emptyStatus()];
  const failed = Math.min(calls.status(file.fd, ours), calls.status(other, named), 0);
  const { type, start, length } = file.range;
  const found = calls.conflicting(other, type === LOCK_WRITE ? LOCK_READ : LOCK_WRITE, start, length);
  calls.close(other);
  if (failed < 0 || found < 0) return Math.min(failed, found);
  return sameFile(ours, named) && (type === LOCK_WRITE ? found === LOCK_WRITE : found !== LOCK_UNLOCK);
}

/** Maximum delay between retries of a name that another local daemon holds. */
export const RETRY_MS_MAX = 25;
/** How long a daemon may keep using a claim while another one waits, in milliseconds. */
export const TIME_SLICE_MS = 20;
/**
 * How long a daemon backs off after its time slice. Longer than any retry delay, so that a waiting daemon
 * gets the name.
 */
export const YIELD_BACKOFF_MS = 2 * RETRY_MS_MAX;
/** Wait notes older than this, by the wall clock, are ignored. */
export const NOTE_FRESH_MS = 250;

/** Fairness timing for daemons on one host. */
export const LOCAL_FAIRNESS: FairnessTiming = {
  timeSliceMs: TIME_SLICE_MS,
  yieldBackoffMs: YIELD_BACKOFF_MS,
  noteFreshMs: NOTE_FRESH_MS,
  noteRenewMs: 50,
  noteAge: "by clock",
};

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
