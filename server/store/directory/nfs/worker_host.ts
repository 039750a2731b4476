/**
 * The worker side of locking on NFS. Operations run sequentially with blocking system calls, so an
 * unresponsive server blocks only this thread. It uses `WorkerLocks` with direct I/O, and adds detection of
 * lost kernel locks.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party } from "../../../../client/protocol/messages.ts";
import { ERRNO, errnoText, lockRefused } from "../../../../ffi/errno.ts";
import type { FileCalls } from "../../../../ffi/file_calls.ts";
import { type Admission, TRY_ADMISSION_MS } from "../../../lock/admission.ts";
import { compatible, covers, MODE_BIT } from "../../../../client/protocol/modes.ts";
import { union as unionOf } from "../../../lock/mode.ts";
import type { AbandonedName } from "../../store.ts";
import { Recovery } from "../recovery.ts";
import { cellsOfJournals, JournalWriter } from "../journal.ts";
import { type Entry } from "../../journal/records.ts";
import { entriesOf, type TakenSession } from "../takeover.ts";
import { type BreakRequest, cellOf, type Cells } from "../grace_marks.ts";
import { LedgerError } from "../../format/ledger.ts";
import { Ledger, LedgerBusyError } from "../ledger.ts";
import { PRIVATE_DIRECTORY } from "../../format/private_directory.ts";
import { LockFiles } from "../lock_files.ts";
import { readHolderNote, writeHolderNote } from "../notes.ts";
import { LINE_BYTES, readMode, readNumber } from "../../format/record.ts";
import type { TokenSource } from "../tokens.ts";
import type { CallSample, Operation, OperationResult, WorkerSetup } from "./worker_pool.ts";
import { type DirectCalls, DirectFiles } from "./direct_files.ts";
import { Roster, RosterError } from "./roster.ts";
import { WorkerLocks } from "./worker_locks.ts";

const DONE: OperationResult = { type: "done" };
const LOST: OperationResult = { type: "lost" };
/** Interval for checking idle and deleted files, and how long idle ones stay open, in milliseconds. */
const CLEANUP_INTERVAL_MS = 1_000;
const IDLE_FILE_MS = 30_000;

type FileOperation = Exclude<Extract<Operation, { name: string }>, { op: "inspect" | "break" | "drop" }>;

/** Options of {@link WorkerHost}. */
export interface WorkerHostOptions extends Omit<WorkerSetup, "libc"> {
  readonly calls: DirectCalls;
  readonly wallMs: () => number;
}

/** Executes one worker's operations. */
export class WorkerHost {
  readonly #calls: DirectFiles;
  readonly #bootMs: () => number;
  readonly #files: LockFiles;
  readonly #kernelLocks: WorkerLocks;
  readonly #ledger: ReopeningLedger;
  readonly #roster: Roster;
  readonly #journal: JournalWriter;
  readonly #recovery: Recovery;
  /**
   * Empty journals that reserve additional grace mark cells. They are needed when a daemon that started
   * concurrently took the cell named by our main journal.
   */
  readonly #cellReservations: JournalWriter[] = [];
  /** Sessions taken over but not yet in the lock table. They must be added to every journal snapshot. */
  readonly #taken = new Map<string, readonly Entry[]>();
  readonly #line = new Uint8Array(LINE_BYTES);
  #tidyDueMs = 0;
  /** The number of abandoned locks dropped. Workers cannot log, so the next roster update reports it. */
  #dropped = 0;

  constructor({ calls, directory, workerIndex, run, wallMs, limits }: WorkerHostOptions) {
    const direct = this.#calls = new DirectFiles(calls);
    const cell = cellOf(run);
    const bootMs = this.#bootMs = () => calls.bootMs();
    const files = this.#files = new LockFiles({ calls: direct, directory, ...limits, keepFiles: true });
    const path = `${directory}/${PRIVATE_DIRECTORY}`;
    const ledger = this.#ledger = new ReopeningLedger(direct, {
      path: `${path}/ledger`,
      wallMs,
      bootMs,
      workerIndex,
      cell,
      cellsAvoided: () => {
        try {
          return cellsOfJournals(directory, run);
        } catch (error) {
          throw new LedgerError(`Cannot read ${path}: ${error instanceof Error ? error.message : error}`);
        }
      },
      onOtherCell: (otherCell) => {
        const journal = journalIn(otherCell, () => 0);
        journal.replace([]);
        this.#cellReservations.push(journal);
      },
    });
    const clock = { now: bootMs, wallMs };
    this.#kernelLocks = new WorkerLocks({ calls: direct, files, ledger, clock });
    this.#kernelLocks.runs = { run, cellsOfJournals: () => cellsOfJournals(directory) };
    const common = { calls: direct, directory, clock };
    const journalIn = (cell: number, generation: () => number) =>
      new JournalWriter({ ...common, run: { run, cell, isOnNfs: true }, generation });
    this.#journal = journalIn(cell, () => this.#recovery.generation());
    this.#recovery = new Recovery({
      ...common,
      ownRun: () => this.#journal.run,
      onDropped: (locks) => this.#dropped += locks,
    });
    this.#roster = new Roster(direct, `${path}/roster`);
  }

  perform(operation: Operation): OperationResult {
    const now = this.#bootMs();
    const file = "name" in operation ? this.#files.get(operation.name) : undefined;
    const wasIdle = file?.lockedMode === "NL";
    let result = this.#perform(operation, now);
    // The server may invalidate the handle of a deleted file. Without a kernel lock nothing is lost, so
    // reopen and retry.
    if (wasIdle && (result === LOST || this.#calls.isBroken(file.fd))) {
      this.#files.discard(file.name);
      result = this.#perform(operation, now);
    }
    if (now >= this.#tidyDueMs) {
      this.#tidyDueMs = now + CLEANUP_INTERVAL_MS;
      this.#kernelLocks.clearStaleNotes(now);
      this.#files.closeIdle(now, IDLE_FILE_MS);
      this.#ledger.tidy();
    }
    return result;
  }

  #perform(operation: Operation, now: number): OperationResult {
    switch (operation.op) {
      case "heartbeat":
        return {
          type: "heartbeat",
          proofs: operation.descriptors.map((fd) => this.#calls.prove(fd, this.#line)),
        };
      case "inspect": {
        const { fault, mode, holder } = this.#kernelLocks.externalLocks(operation.name);
        if (fault) return { type: "refused", refusal: fault };
        return { type: "external", mode, holder };
      }
      case "break":
        return { type: "broken", left: this.#break(operation, now) };
      case "sign":
        return this.#updateRoster(operation.text, now);
      case "save":
        return this.#save(operation);
      case "find":
        return this.#find(operation);
      case "abandoned":
        return this.#listAbandoned();
      case "tidy": {
        let result = DONE;
        this.#recovery.tidy((weights) => result = { type: "tidied", weights });
        return result;
      }
      case "leave":
        this.#journal.close(operation.isEmpty);
        this.#recovery.close();
        return DONE;
      case "close":
        this.#files.close();
        this.#ledger.close();
        this.#roster.close();
        for (const journal of this.#cellReservations) journal.close(false);
        return DONE;
      case "drop":
        this.#files.discard(operation.name);
        return DONE;
      default: {
        const isDeleted = this.#isDeleted(operation, now);
        if (typeof isDeleted === "object") return { type: "refused", refusal: isDeleted };
        if (!isDeleted) {
          const result = this.#performOnFile(operation, now);
          const file = this.#files.get(operation.name);
          if (!file || !this.#calls.isBroken(file.fd)) return result;
        }
        this.#files.discard(operation.name);
        return LOST;
      }
    }
  }

  /**
   * Whether an already locked file has been unlinked. `WorkerLocks` checks this only for new kernel locks.
   */
  #isDeleted({ op, name }: FileOperation, now: number): boolean | Fault {
    const file = this.#files.get(name);
    if (!file || file.lockedMode === "NL") return false;
    // A kernel lock with frequent grants needs no heartbeats, so it never gets the `check` that follows one.
    const isDue = op === "admit" && now >= Math.max(file.lockedMs, file.checkedMs) + CLEANUP_INTERVAL_MS;
    if (!isDue && op !== "check" && op !== "verify") return false;
    const links = this.#calls.links(file.fd);
    if (links < 0) {
      return { code: "STORE_UNAVAILABLE", message: `Cannot look up ${file.path}: ${errnoText(-links)}.` };
    }
    file.checkedMs = now;
    return links === 0;
  }

  #performOnFile(operation: FileOperation, now: number): OperationResult {
    const { name } = operation;
    const file = this.#files.get(name);
    switch (operation.op) {
      case "admit": {
        const admission = this.#kernelLocks.admit(name, operation, operation.union, now);
        return this.#admitted(name, admission, operation);
      }
      case "readmit":
        return this.#admitted(name, this.#readmit(operation, now), { reportsHolder: false });
      case "settle": {
        const { union } = operation;
        // An earlier upgrade may have failed without the main thread knowing yet. Never upgrade here.
        if (!file || file.lockedMode === union || !covers(file.lockedMode, union)) return DONE;
        // Unlocking resets the kernel's lost-lock flag, so check the flag with a read before a partial
        // unlock.
        if (union !== "NL" && this.#calls.read(file.fd, this.#line, 0) < 0) return DONE;
        this.#kernelLocks.downgrade(file, union, now);
        return DONE;
      }
      case "check":
        return DONE;
      case "close-value":
        this.#kernelLocks.closeValue(name, operation.how);
        return DONE;
      case "await":
        this.#kernelLocks.beginAwaiting(name, operation.mode, now);
        return DONE;
      case "clear-wait-note":
        this.#kernelLocks.endAwaiting(name);
        return DONE;
      case "note":
        if (file && file.lockedMode !== "NL") writeHolderNote(this.#calls, file.fd, operation.party);
        return DONE;
      case "value": {
        if (!file || !covers(file.lockedMode, "PW")) return LOST;
        const refusal = this.#kernelLocks.setValue({ value: operation.text }, name);
        return refusal ? { type: "refused", refusal } : DONE;
      }
      case "verify": {
        const held = this.#kernelLocks.verdict(name, operation);
        if (typeof held === "object") return { type: "refused", refusal: held };
        return { type: "verified", held, provenMs: file ? this.#calls.provenMs(file.fd) : -Infinity };
      }
    }
  }

  /** Converts an admission to a result, optionally naming the conflicting holder. */
  #admitted(
    name: string,
    admission: Admission,
    { reportsHolder }: { readonly reportsHolder: boolean },
  ): OperationResult {
    const file = this.#files.get(name);
    if (typeof admission === "number" && file) {
      const provenMs = this.#calls.provenMs(file.fd);
      return { type: "granted", descriptor: file.fd, token: admission, value: file.value, provenMs };
    }
    if (typeof admission === "object") return { type: "refused", refusal: admission };
    if (!reportsHolder || !file) return { type: "external" };
    return { type: "external", holder: readHolderNote(this.#calls, file.fd) };
  }

  #readmit({ name, runs, ...lock }: Extract<Operation, { op: "readmit" }>, now: number): Admission {
    const file = this.#files.open(name, now);
    if ("code" in file) return file;
    const refusal = this.#files.reopenIfDeleted(file);
    if (refusal) return refusal;
    if (this.#calls.read(file.fd, this.#line.fill(0), 0) < 0) {
      return { code: "STORE_UNAVAILABLE", message: `Cannot read ${file.path}.` };
    }
    // If a daemon died during a takeover, its mark may belong to a later holder, so check the token record.
    // Otherwise check only EX locks, because an abandoned conversion looks the same as a later holder.
    const lastMode = readMode(this.#line, 0);
    const lastToken = readNumber(this.#line, 0, "T") - (lastMode === "EX" ? 1 : 0);
    const hasSuccessor = lastToken > lock.token && !compatible(lastMode, lock.mode);
    if (hasSuccessor && (runs.length > 1 || lock.mode === "EX")) return "external";
    // Only the worker knows the actual kernel lock. The main thread's view includes refused requests.
    const lockedMode = unionOf(MODE_BIT[file.lockedMode] | MODE_BIT[lock.mode]);
    try {
      for (const run of runs) {
        const isHeld = this.#kernelLocks.readmitTo(file, lock, run, lockedMode, now);
        if (isHeld) return isHeld === true ? lock.token : isHeld;
      }
    } catch (error) {
      if (!(error instanceof LedgerError || error instanceof LedgerBusyError)) throw error;
      return { code: "STORE_UNAVAILABLE", message: error.message };
    }
    return "external";
  }

  #break(breaking: BreakRequest, now: number): readonly Party[] | Fault {
    const { name, token, slot = 0 } = breaking;
    const broken = this.#recovery.break(breaking, (target, { entries }, run) => {
      if (target.mode !== "EX") return false;
      let isFreed = false;
      for (const entry of entries) {
        const cleared = entry.mode === "EX" && this.#kernelLocks.clearMarksOf(entry, run, now);
        if (typeof cleared === "object") return cleared;
        isFreed ||= cleared;
      }
      return isFreed;
    });
    if ("code" in broken || broken.length > 0 || slot > 0) return broken;
    // A lock is in no journal if its daemon lost the kernel lock, or died right after granting it.
    const { holder, fault } = this.#kernelLocks.externalLocks(name);
    if (holder?.token !== token) return fault ?? [];
    const cleared = this.#kernelLocks.clearMarksOf(breaking, undefined, now);
    return cleared === true ? [holder] : cleared || [];
  }

  #save({ entries, isSnapshot, continued = [] }: Extract<Operation, { op: "save" }>): OperationResult {
    for (const id of continued) this.#taken.delete(id);
    try {
      // A non-empty append detects a lost lock by itself.
      if (isSnapshot || entries.length === 0) this.#journal.discardIfLost();
      if (isSnapshot) this.#journal.replace(entries.concat(...this.#taken.values()));
      else this.#journal.append(entries);
      return { type: "saved", needsCompaction: this.#journal.needsCompaction };
    } catch (error) {
      const message = error instanceof Error ? error.message : `${error}`;
      const { isOutdated } = this.#journal;
      return { type: "refused", refusal: { code: "STORE_UNAVAILABLE", message }, isOutdated };
    }
  }

  #find({ sessions, isTakeover }: Extract<Operation, { op: "find" }>): OperationResult {
    const sessionsById = new Map<string, TakenSession | Fault>();
    const faults = this.#recovery.takeAll(sessions, (saved, id) => {
      if (!isTakeover) {
        sessionsById.set(id, { saved, run: 0, generations: 0, requests: new Map(), highestId: 0 });
      }
      return isTakeover;
    }, (taken) => {
      const copies = [...taken].map(([id, session]) => {
        const saved = { ...session.saved, earlierRuns: [session.run, ...session.saved.earlierRuns ?? []] };
        return { id, session, entries: entriesOf(id, { ...session, saved }) };
      });
      const result = this.#save({
        op: "save",
        isSnapshot: false,
        entries: copies.flatMap((copy) => copy.entries),
      });
      const refusal = result.type === "refused" ? result.refusal : undefined;
      for (const { id, session, entries } of copies) {
        sessionsById.set(id, refusal ?? session);
        if (!refusal) this.#taken.set(id, entries);
      }
      return !refusal;
    });
    return { type: "found", sessions: new Map([...sessionsById, ...faults]) };
  }

  #listAbandoned(): OperationResult {
    const left = new Map<string, AbandonedName>();
    this.#recovery.listAbandoned((abandoned) => {
      for (const name of abandoned.keys()) {
        const locks = abandoned.get(name);
        if (locks) left.set(name, locks);
      }
    });
    return { type: "abandoned", left };
  }

  #updateRoster(text: string, now: number): OperationResult {
    try {
      const [peers, dropped] = [this.#roster.register(text), this.#dropped];
      this.#dropped = 0;
      const serverMs = this.#calls.changedMs(this.#roster.fd);
      if (serverMs >= 0) this.#journal.recordServerClock(serverMs, now);
      return { type: "signed", peers, dropped };
    } catch (error) {
      if (!(error instanceof RosterError)) throw error;
      return { type: "refused", refusal: { code: "STORE_UNAVAILABLE", message: error.message } };
    }
  }
}

/**
 * How long a successful read proves our ledger locks. The server keeps them for at least one NFS lease time.
 */
const PROOF_MS = 1_000;

/** Options of {@link ReopeningLedger}. */
export interface ReopeningLedgerOptions {
  readonly path: string;
  readonly wallMs: () => number;
  readonly bootMs: () => number;
  /**
   * The worker's index. It handles the same names in every daemon, and has its own set of grace mark cells.
   */
  readonly workerIndex: number;
  /** The preferred cell. */
  readonly cell?: number;
  /** Cells to use only as a last resort. */
  readonly cellsAvoided?: () => ReadonlySet<number>;
  /** Called with the cell we got if the preferred cell was taken. May throw. */
  readonly onOtherCell?: (cell: number) => void;
}

/**
 * The ledger on NFS. Its descriptor can lose its locks like any other, so it is opened on demand and reopened
 * after any error.
 */
export class ReopeningLedger implements TokenSource, Cells {
  readonly #calls: FileCalls;
  readonly #options: ReopeningLedgerOptions;
  #ledger: Ledger | undefined;
  /** Our most recent cell, where our existing marks are, or -1. */
  #cell: number;
  /** When the last read that proved our ledger locks started. */
  #provenMs = -Infinity;

  constructor(calls: FileCalls, options: ReopeningLedgerOptions) {
    this.#calls = calls;
    this.#options = options;
    this.#cell = options.cell ?? -1;
  }

  get floor(): number {
    return this.#use(({ floor }) => floor);
  }

  /**
   * Our cell, after confirming that we still own it. If the server had dropped our lock, we could overwrite
   * another daemon's marks.
   */
  get cell(): number {
    return this.#use((ledger) => {
      const startMs = this.#options.bootMs();
      if (startMs - this.#provenMs >= PROOF_MS) {
        ledger.prove();
        this.#provenMs = startMs;
      }
      return ledger.cell;
    });
  }

  reserve<T>(initialise: (base: number) => T): T {
    return this.#use((ledger) => ledger.reserve(initialise));
  }

  cover(token: number): void {
    this.#use((ledger) => ledger.cover(token));
  }

  whileFree(...[cell, work, options]: Parameters<Ledger["whileFree"]>): void {
    try {
      this.#use((ledger) =>
        ledger.whileFree(cell, () => {
          // Check for lost locks now, because unlocking the cell resets the kernel's lost-lock flag.
          ledger.prove();
          work();
        }, options)
      );
    } catch (error) {
      // Skip the work, since we cannot tell whether the cell has an owner.
      if (!(error instanceof LedgerError)) throw error;
    }
  }

  /** Tries again to end a stuck transaction. */
  tidy(): void {
    this.#ledger?.retryUnlock();
  }

  close(): void {
    this.#ledger?.close();
    this.#ledger = undefined;
  }

  #open(): Ledger {
    const { path, wallMs, bootMs, workerIndex, cellsAvoided, onOtherCell } = this.#options;
    this.#provenMs = bootMs();
    const avoided = cellsAvoided?.();
    const preference = { cell: this.#cell, avoidance: (cell: number) => avoided?.has(cell) ? 1 : 0 };
    // Wait longer than locally: a transaction takes several round trips, and every worker of every daemon
    // competes.
    const ledger = Ledger.open(this.#calls, path, {
      wallMs,
      workerIndex,
      timeoutMs: TRY_ADMISSION_MS,
      ...preference,
    });
    if (ledger.cell !== this.#cell && ledger.cell >= 0) {
      try {
        onOtherCell?.(ledger.cell);
      } catch (error) {
        ledger.close();
        throw new LedgerError(error instanceof Error ? error.message : `${error}`);
      }
    }
    this.#cell = ledger.cell;
    return ledger;
  }

  #use<T>(use: (ledger: Ledger) => T): T {
    const wasOpen = this.#ledger !== undefined;
    try {
      return use(this.#ledger ??= this.#open());
    } catch (error) {
      if (error instanceof LedgerBusyError) throw error;
      // Closing also releases a transaction that could not be ended.
      this.close();
      // A ledger that lost its locks fails once, and works again after reopening.
      if (wasOpen && error instanceof LedgerError) return this.#use(use);
      throw error;
    }
  }
}

/** The metric for each file call. */
const COUNTED_AS = {
  open: "open",
  openDirect: "open",
  openForReading: "open",
  close: "close",
  tryLock: "lock",
  conflicting: "query",
  read: "read",
  write: "write",
  sync: "sync",
  status: "status",
  statusAt: "status",
  links: "status",
  linksAt: "status",
  changedMs: "status",
  unlink: "unlink",
} as const satisfies Record<Exclude<keyof DirectCalls, "bootMs">, CallSample["operation"]>;

/**
 * Wraps the file calls to collect metrics samples for the main thread. Every call is timed, since each is a
 * round trip.
 */
export function instrumentCalls(calls: DirectCalls, samples: CallSample[]): DirectCalls {
  const wrapped = Object.entries(COUNTED_AS).map(([name, operation]) => {
    const call = calls[name as keyof typeof COUNTED_AS].bind(calls) as (...values: unknown[]) => number;
    return [name, (...values: unknown[]) => {
      const startMs = calls.bootMs();
      const result = call(...values);
      const seconds = (calls.bootMs() - startMs) / 1_000;
      samples.push({ operation, outcome: outcomeOf(operation, result), seconds });
      return result;
    }];
  });
  return { ...Object.fromEntries(wrapped), bootMs: () => calls.bootMs() };
}

function outcomeOf(operation: CallSample["operation"], result: number): CallSample["outcome"] {
  // A missing file is an expected result.
  if (result >= 0 || (operation === "open" && result === -ERRNO.ENOENT)) return "ok";
  return operation === "lock" && lockRefused(-result) ? "refused" : "failed";
}
