/**
 * The worker side of NFS claims. Operations run sequentially with blocking system calls, so an unresponsive
 * server blocks only this thread. It uses `WorkerClaims` with direct I/O, and adds detection of lost claims.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party } from "../../../../client/protocol/messages.ts";
import { ERRNO, errnoText, lockRefused } from "../../../../ffi/errno.ts";
import type { FileCalls } from "../../../../ffi/file_calls.ts";
import { type Admission, TRY_ADMISSION_MS } from "../../../lock/claims.ts";
import { compatible, covers, MODE_BIT, union as unionOf } from "../../../lock/mode.ts";
import type { AbandonedName } from "../../store.ts";
import { Recovery } from "../recovery.ts";
import { JournalWriter, slotsOfJournals } from "../journal.ts";
import { type Entry } from "../../journal/records.ts";
import { entriesOf, type TakenSession } from "../takeover.ts";
import { type BreakRequest, slotOf, type Slots } from "../grace_marks.ts";
import { Ledger, LedgerBusyError, LedgerError } from "../ledger.ts";
import { LockFiles, PRIVATE_DIRECTORY } from "../lock_files.ts";
import { readHolderNote, writeHolderNote } from "../notes.ts";
import { LINE_BYTES, readMode, readNumber } from "../record.ts";
import type { TokenSource } from "../tokens.ts";
import type { CallSample, Operation, OperationResult, WorkerSetup } from "./worker_pool.ts";
import { type DirectCalls, DirectFiles } from "./direct_files.ts";
import { Roster, RosterError } from "./roster.ts";
import { WorkerClaims } from "./worker_claims.ts";

const DONE: OperationResult = { type: "done" };
const LOST: OperationResult = { type: "lost" };
/** Interval for checking idle and deleted files, and how long idle ones stay open, in milliseconds. */
const CLEANUP_INTERVAL_MS = 1_000;
const IDLE_FILE_MS = 30_000;

type ClaimOperation = Exclude<Extract<Operation, { name: string }>, { op: "look" | "break" | "drop" }>;

/** Options of {@link ClaimHost}. */
export interface ClaimHostOptions extends Omit<WorkerSetup, "libc"> {
  readonly calls: DirectCalls;
  readonly wallMs: () => number;
}

/** Executes one worker's operations. */
export class ClaimHost {
  readonly #calls: DirectFiles;
  readonly #bootMs: () => number;
  readonly #files: LockFiles;
  readonly #claims: WorkerClaims;
  readonly #ledger: ReopeningLedger;
  readonly #roster: Roster;
  readonly #journal: JournalWriter;
  readonly #recovery: Recovery;
  /**
   * Empty journals that reserve additional grace mark slots. They are needed when a daemon that started
   * concurrently took the slot named by our main journal.
   */
  readonly #slotReservations: JournalWriter[] = [];
  /** Sessions taken over but not yet in the lock table. They must be added to every journal snapshot. */
  readonly #taken = new Map<string, readonly Entry[]>();
  readonly #line = new Uint8Array(LINE_BYTES);
  #tidyDueMs = 0;
  /** The number of abandoned locks dropped. Workers cannot log, so the next roster update reports it. */
  #dropped = 0;

  constructor({ calls, directory, workerIndex, run, wallMs, limits }: ClaimHostOptions) {
    const direct = this.#calls = new DirectFiles(calls);
    const slot = slotOf(run);
    const bootMs = this.#bootMs = () => calls.bootMs();
    const files = this.#files = new LockFiles({ calls: direct, directory, ...limits, keepFiles: true });
    const path = `${directory}/${PRIVATE_DIRECTORY}`;
    const ledger = this.#ledger = new ReopeningLedger(direct, {
      path: `${path}/ledger`,
      wallMs,
      bootMs,
      workerIndex,
      slot,
      slotsAvoided: () => {
        try {
          return slotsOfJournals(directory, run);
        } catch (error) {
          throw new LedgerError(`Cannot read ${path}: ${error instanceof Error ? error.message : error}`);
        }
      },
      onOtherSlot: (taken) => {
        const journal = journalIn(taken, () => 0);
        journal.replace([]);
        this.#slotReservations.push(journal);
      },
    });
    const clock = { now: bootMs, wallMs };
    this.#claims = new WorkerClaims({ calls: direct, files, ledger, clock });
    this.#claims.runs = { run, slotsOfJournals: () => slotsOfJournals(directory) };
    const common = { calls: direct, directory, clock };
    const journalIn = (slot: number, generation: () => number) =>
      new JournalWriter({ ...common, run: { run, slot, isOnNfs: true }, generation });
    this.#journal = journalIn(slot, () => this.#recovery.generation());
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
    const wasIdle = file?.claim === "NL";
    let answer = this.#perform(operation, now);
    // The server may invalidate the handle of a deleted file. Without a claim nothing is lost, so reopen and
    // retry.
    if (wasIdle && (answer === LOST || this.#calls.isBroken(file.fd))) {
      this.#files.discard(file.name);
      answer = this.#perform(operation, now);
    }
    if (now >= this.#tidyDueMs) {
      this.#tidyDueMs = now + CLEANUP_INTERVAL_MS;
      this.#claims.clearStaleNotes(now);
      this.#files.closeIdle(now, IDLE_FILE_MS);
      this.#ledger.tidy();
    }
    return answer;
  }

  #perform(operation: Operation, now: number): OperationResult {
    switch (operation.op) {
      case "heartbeat":
        return {
          type: "heartbeat",
          proofs: operation.descriptors.map((fd) => this.#calls.prove(fd, this.#line)),
        };
      case "look": {
        const { fault, mode, holder } = this.#claims.externalLocks(operation.name);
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
      case "left":
        return this.#listAbandoned();
      case "tidy": {
        let answer = DONE;
        this.#recovery.tidy((weights) => answer = { type: "tidied", weights });
        return answer;
      }
      case "leave":
        this.#journal.close(operation.isEmpty);
        this.#recovery.close();
        return DONE;
      case "close":
        this.#files.close();
        this.#ledger.close();
        this.#roster.close();
        for (const journal of this.#slotReservations) journal.close(false);
        return DONE;
      case "drop":
        this.#files.discard(operation.name);
        return DONE;
      default: {
        const isDeleted = this.#isDeleted(operation, now);
        if (typeof isDeleted === "object") return { type: "refused", refusal: isDeleted };
        if (!isDeleted) {
          const answer = this.#performOnClaim(operation, now);
          const file = this.#files.get(operation.name);
          if (!file || !this.#calls.isBroken(file.fd)) return answer;
        }
        this.#files.discard(operation.name);
        return LOST;
      }
    }
  }

  /** Whether an already claimed file has been unlinked. `WorkerClaims` checks this only for new claims. */
  #isDeleted({ op, name }: ClaimOperation, now: number): boolean | Fault {
    const file = this.#files.get(name);
    if (!file || file.claim === "NL") return false;
    // A claim with frequent grants needs no heartbeats, so it never gets the `check` that follows one.
    const isDue = op === "admit" && now >= Math.max(file.claimedMs, file.checkedMs) + CLEANUP_INTERVAL_MS;
    if (!isDue && op !== "check" && op !== "verify") return false;
    const links = this.#calls.links(file.fd);
    if (links < 0) {
      return { code: "STORE_UNAVAILABLE", message: `Cannot look up ${file.path}: ${errnoText(-links)}.` };
    }
    file.checkedMs = now;
    return links === 0;
  }

  #performOnClaim(operation: ClaimOperation, now: number): OperationResult {
    const { name } = operation;
    const file = this.#files.get(name);
    switch (operation.op) {
      case "admit": {
        const admission = this.#claims.admit(name, operation, operation.union, now);
        return this.#admitted(name, admission, operation);
      }
      case "reclaim":
        return this.#admitted(name, this.#reclaim(operation, now), { reportsHolder: false });
      case "settle": {
        const { union } = operation;
        // An earlier upgrade may have failed without the main thread knowing yet. Never upgrade here.
        if (!file || file.claim === union || !covers(file.claim, union)) return DONE;
        // Unlocking resets the kernel's lost-lock flag, so check the flag with a read before a partial
        // unlock.
        if (union !== "NL" && this.#calls.read(file.fd, this.#line, 0) < 0) return DONE;
        this.#claims.downgrade(file, union, now);
        return DONE;
      }
      case "check":
        return DONE;
      case "close-value":
        this.#claims.closeValue(name, operation.how);
        return DONE;
      case "await":
        this.#claims.beginAwaiting(name, operation.mode, now);
        return DONE;
      case "clear-wait-note":
        this.#claims.endAwaiting(name);
        return DONE;
      case "note":
        if (file && file.claim !== "NL") writeHolderNote(this.#calls, file.fd, operation.party);
        return DONE;
      case "value": {
        if (!file || !covers(file.claim, "PW")) return LOST;
        const refusal = this.#claims.setValue({ value: operation.text }, name);
        return refusal ? { type: "refused", refusal } : DONE;
      }
      case "verify": {
        const held = this.#claims.verdict(name, operation);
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

  #reclaim({ name, runs, ...lock }: Extract<Operation, { op: "reclaim" }>, now: number): Admission {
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
    // Only the worker knows the actual claim. The main thread's view includes refused requests.
    const claim = unionOf(MODE_BIT[file.claim] | MODE_BIT[lock.mode]);
    try {
      for (const run of runs) {
        const isHeld = this.#claims.reclaimFile(file, lock, run, claim, now);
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
        const wiped = entry.mode === "EX" && this.#claims.clearMarksOf(entry, run, now);
        if (typeof wiped === "object") return wiped;
        isFreed ||= wiped;
      }
      return isFreed;
    });
    if ("code" in broken || broken.length > 0 || slot > 0) return broken;
    // A lock is in no journal if its daemon lost the claim, or died right after granting it.
    const { holder, fault } = this.#claims.externalLocks(name);
    if (holder?.token !== token) return fault ?? [];
    const wiped = this.#claims.clearMarksOf(breaking, undefined, now);
    return wiped === true ? [holder] : wiped || [];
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
    const found = new Map<string, TakenSession | Fault>();
    const faults = this.#recovery.takeAll(sessions, (saved, id) => {
      if (!isTakeover) found.set(id, { saved, run: 0, generations: 0, requests: new Map(), highestId: 0 });
      return isTakeover;
    }, (taken) => {
      const copies = [...taken].map(([id, session]) => {
        const saved = { ...session.saved, earlierRuns: [session.run, ...session.saved.earlierRuns ?? []] };
        return { id, session, entries: entriesOf(id, { ...session, saved }) };
      });
      const answer = this.#save({
        op: "save",
        isSnapshot: false,
        entries: copies.flatMap((one) => one.entries),
      });
      const refusal = answer.type === "refused" ? answer.refusal : undefined;
      for (const { id, session, entries } of copies) {
        found.set(id, refusal ?? session);
        if (!refusal) this.#taken.set(id, entries);
      }
      return !refusal;
    });
    return { type: "found", sessions: new Map([...found, ...faults]) };
  }

  #listAbandoned(): OperationResult {
    const left = new Map<string, AbandonedName>();
    this.#recovery.listAbandoned((found) => {
      for (const name of found.keys()) {
        const locks = found.get(name);
        if (locks) left.set(name, locks);
      }
    });
    return { type: "left", left };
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

/** How long a successful read proves our ledger locks. The server keeps them for at least one lease time. */
const PROOF_MS = 1_000;

/** Options of {@link ReopeningLedger}. */
export interface ReopeningLedgerOptions {
  readonly path: string;
  readonly wallMs: () => number;
  readonly bootMs: () => number;
  /**
   * The worker's index. It handles the same names in every daemon, and has its own set of grace mark slots.
   */
  readonly workerIndex: number;
  /** The preferred slot. */
  readonly slot?: number;
  /** Slots to use only as a last resort. */
  readonly slotsAvoided?: () => ReadonlySet<number>;
  /** Called with the slot we got if the preferred slot was taken. May throw. */
  readonly onOtherSlot?: (slot: number) => void;
}

/**
 * The ledger on NFS. Its descriptor can lose its locks like any other, so it is opened on demand and reopened
 * after any error.
 */
export class ReopeningLedger implements TokenSource, Slots {
  readonly #calls: FileCalls;
  readonly #options: ReopeningLedgerOptions;
  #ledger: Ledger | undefined;
  /** Our most recent slot, where our existing marks are, or -1. */
  #slot: number;
  /** When the last read that proved our ledger locks started. */
  #provenMs = -Infinity;

  constructor(calls: FileCalls, options: ReopeningLedgerOptions) {
    this.#calls = calls;
    this.#options = options;
    this.#slot = options.slot ?? -1;
  }

  get floor(): number {
    return this.#use(({ floor }) => floor);
  }

  /**
   * Our slot, after confirming that we still own it. If the server had dropped our lock, we could overwrite
   * another daemon's marks.
   */
  get slot(): number {
    return this.#use((ledger) => {
      const startMs = this.#options.bootMs();
      if (startMs - this.#provenMs >= PROOF_MS) {
        ledger.prove();
        this.#provenMs = startMs;
      }
      return ledger.slot;
    });
  }

  reserve<T>(initialise: (base: number) => T): T {
    return this.#use((ledger) => ledger.reserve(initialise));
  }

  cover(token: number): void {
    this.#use((ledger) => ledger.cover(token));
  }

  whileFree(...[slot, work, options]: Parameters<Ledger["whileFree"]>): void {
    try {
      this.#use((ledger) =>
        ledger.whileFree(slot, () => {
          // Check for lost locks now, because unlocking the slot resets the kernel's lost-lock flag.
          ledger.prove();
          work();
        }, options)
      );
    } catch (error) {
      // Skip the work, since we cannot tell whether the slot has an owner.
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
    const { path, wallMs, bootMs, workerIndex, slotsAvoided, onOtherSlot } = this.#options;
    this.#provenMs = bootMs();
    const avoided = slotsAvoided?.();
    const preference = { slot: this.#slot, avoidance: (slot: number) => avoided?.has(slot) ? 1 : 0 };
    // Wait longer than locally: a transaction takes several round trips, and every worker of every daemon
    // competes.
    const ledger = Ledger.open(this.#calls, path, {
      wallMs,
      workerIndex,
      timeoutMs: TRY_ADMISSION_MS,
      ...preference,
    });
    if (ledger.slot !== this.#slot && ledger.slot >= 0) {
      try {
        onOtherSlot?.(ledger.slot);
      } catch (error) {
        ledger.close();
        throw new LedgerError(error instanceof Error ? error.message : `${error}`);
      }
    }
    this.#slot = ledger.slot;
    return ledger;
  }

  #use<T>(use: (ledger: Ledger) => T): T {
    const isOld = this.#ledger !== undefined;
    try {
      return use(this.#ledger ??= this.#open());
    } catch (error) {
      if (error instanceof LedgerBusyError) throw error;
      // Closing also releases a transaction that could not be ended.
      this.close();
      // A ledger that lost its locks fails once, and works again after reopening.
      if (isOld && error instanceof LedgerError) return this.#use(use);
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
      const answer = call(...values);
      const seconds = (calls.bootMs() - startMs) / 1_000;
      samples.push({ operation, outcome: outcomeOf(operation, answer), seconds });
      return answer;
    }];
  });
  return { ...Object.fromEntries(wrapped), bootMs: () => calls.bootMs() };
}

function outcomeOf(operation: CallSample["operation"], answer: number): CallSample["outcome"] {
  // A missing file is an expected result.
  if (answer >= 0 || (operation === "open" && answer === -ERRNO.ENOENT)) return "ok";
  return operation === "lock" && lockRefused(-answer) ? "refused" : "failed";
}
