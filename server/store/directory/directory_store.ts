/**
 * The directory store. The lock table arbitrates between this daemon's sessions, and kernel locks on lock
 * files arbitrate between daemons.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { LostLock } from "../../../client/protocol/messages.ts";
import type { SessionId } from "../../lock/commands.ts";
import type { SessionLocks } from "../../lock/request.ts";
import type { LockTableLimits } from "../../lock/responses.ts";
import { withoutSlot } from "../../lock/slot_names.ts";
import { epochMsOf, runningOf } from "../../runtime/clock.ts";
import type { Task } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import type { Arbiter, ArbiterHost } from "../arbiter.ts";
import { Recorder } from "../journal/recorder.ts";
import { compareForRestore, type SavedRequest, type SavedSession } from "../journal/records.ts";
import type { AbandonedNames, Adopted, Adopter } from "../store.ts";
import { TableStore, type TableStoreOptions } from "../table_store.ts";
import { cellsOfJournals, JournalWriter } from "./journal.ts";
import { LocalArbiter, type LocalArbiterOptions } from "./local_arbiter.ts";
import { Recovery } from "./recovery.ts";
import type { SessionJournals, TakenSession, Weights } from "./takeover.ts";

/** Interval for rescanning dead daemons' journals, while this daemon is busy or any such sessions remain. */
const CLEANUP_INTERVAL_MS = 5_000;

/** The options of local and remote directories. */
export interface DirectoryStoreOptions extends Omit<TableStoreOptions, "arbiter"> {
  /**
   * Logs a lock file fault during a resume and returns the version for the client. By default the client gets
   * the full fault.
   */
  readonly report?: (fault: Fault) => Fault;
}

/** Options of {@link DirectoryStore.local}. */
export interface LocalStoreOptions extends Omit<DirectoryStoreOptions, "limits">, LocalArbiterOptions {
  readonly limits: LocalArbiterOptions["limits"] & LockTableLimits;
  /** Must terminate the daemon synchronously. See `JournalWriterOptions.onOutdated`. */
  readonly onBroken?: ((error: Error) => void) | undefined;
  /** Enables the session journal. Without it, sessions do not survive this daemon. */
  readonly saving?:
    | {
      readonly log: Log;
      /** Returns the time since boot, which all daemons share. Defaults to `clock`. */
      readonly bootMs?: () => number;
      /** The kernel's boot id. */
      readonly boot?: string | undefined;
    }
    | undefined;
}

/** The store on a directory: a lock table whose admissions are backed by kernel locks. */
export class DirectoryStore extends TableStore {
  readonly #options: DirectoryStoreOptions;
  /** Undefined if journaling is disabled, and after the store has closed. */
  #journals: SessionJournals | undefined;
  /** Dead daemons' sessions whose takeover is in progress. */
  readonly #restoring = new Set<SessionId>();
  /** Sessions that have been removed from their old journal but are not in the lock table yet. */
  readonly #taken = new Set<TakenSession>();
  #cleanupMs = 0;
  readonly #nextCleanup: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#cleanUp() };

  private constructor(options: DirectoryStoreOptions & Pick<TableStoreOptions, "arbiter">) {
    super(options);
    this.#options = options;
  }

  /** Opens a directory on this machine. Throws a LedgerError or a JournalDamagedError. */
  static local(options: LocalStoreOptions): DirectoryStore {
    const { calls, directory, clock, saving } = options;
    const arbiters: LocalArbiter[] = [];
    const onDropped = (locks: number) => saving?.log.warn("store.locks_dropped", { locks });
    const store = new DirectoryStore({
      ...options,
      arbiter: (host) => arbiters[0] = new LocalArbiter({ ...options, onDropped }, host),
    });
    const [arbiter] = arbiters;
    if (!saving || !arbiter || arbiter.cell < 0) return store;
    const run = Recovery.newRun(calls, directory, arbiter.cell);
    const now = () => runningOf(clock).now();
    // Derive wall time from the daemon's epoch, so that writer and reader agree on whether the clock stepped.
    const wallMs = () => epochMsOf(clock) + now();
    const common = { calls, directory, clock: { now: saving.bootMs ?? now, wallMs } };
    const header = { run, cell: arbiter.cell, boot: saving.boot };
    const recovery = new Recovery({
      ...common,
      ownRun: () => header,
      mayHaveMark: (name, run) => arbiter.mayHaveMark(name, run),
      onDropped,
    });
    recovery.pruneTombstones();
    // Reads the journals of dead daemons, so that damage stops this one before it accepts clients.
    recovery.generation();
    const generation = () => recovery.generation();
    const writer = new JournalWriter({ ...common, run: header, generation, onOutdated: options.onBroken });
    arbiter.runs = {
      run,
      commit: () => store.commit(),
      abandonedOn: (cell, run, name) => recovery.abandonedOn({ cell, run }, name),
      isFinished: (cell, run) => recovery.isFinished({ cell, run }),
      cellsOfJournals: () => cellsOfJournals(directory),
      holderOf: (name, run) => recovery.holderOf(name, run),
      break: (breaking, free) => recovery.break(breaking, free),
    };
    store.#enableJournal(localJournals(writer, recovery), saving.log);
    return store;
  }

  /** Opens a directory on NFS, where the arbiter also provides the journals. */
  static remote(
    options: DirectoryStoreOptions & Pick<LocalStoreOptions, "saving">,
    arbiter: (host: ArbiterHost) => Arbiter & { readonly journals: SessionJournals },
  ): DirectoryStore {
    const arbiters: ReturnType<typeof arbiter>[] = [];
    const store = new DirectoryStore({ ...options, arbiter: (host) => arbiters[0] = arbiter(host) });
    const [{ journals } = {}] = arbiters;
    if (options.saving && journals) store.#enableJournal(journals, options.saving.log);
    return store;
  }

  /** Starts journaling sessions that have a grace period, so that another daemon can restore them. */
  #enableJournal(journal: SessionJournals, log: Log): void {
    const { clock, timers } = this.#options;
    const [epochMs, requests] = [() => epochMsOf(clock), () => this.allRequests()];
    this.#journals = journal;
    this.recorder = new Recorder({ journal, log, clock, timers, epochMs, requests });
    this.recorder.rewrite();
    this.#cleanUp();
  }

  override commit(): void {
    const { clock, timers } = this.#options;
    // Defer the cleanup, because this commit may be part of a takeover from one of those journals.
    if (this.#journals && clock.now() >= this.#cleanupMs) timers.set(this.#nextCleanup, this.#cleanupMs);
    super.commit();
  }

  /** Deletes obsolete journals, and sets aside the quota that the sessions in the others will need. */
  #cleanUp(): void {
    const { timers, clock } = this.#options;
    // Run one cleanup at a time, since the NFS server may hang.
    this.#cleanupMs = Infinity;
    this.#journals?.tidy((weights) => {
      if (!this.#journals) return;
      this.#updateReservations(weights);
      this.#cleanupMs = clock.now() + CLEANUP_INTERVAL_MS;
      if (weights.size > 0) timers.set(this.#nextCleanup, this.#cleanupMs);
    });
  }

  #updateReservations(inJournals: Weights): void {
    const weights = new Map(inJournals);
    for (const { saved: { account = "" }, weight = 0 } of this.#taken) {
      weights.set(account, (weights.get(account) ?? 0) + weight);
    }
    for (const account of this.reserved.keys()) if (!weights.has(account)) this.reserve(account, 0);
    for (const [account, weight] of weights) this.reserve(account, weight);
  }

  override adoptSession(
    id: SessionId,
    { isAuthentic, isConnected, account = "" }: Adopter,
    done: (adopted: Adopted | undefined | Fault) => void,
  ): void {
    // A session that is still in the table has been handed off to the next daemon.
    if (!this.#journals || this.sessions.has(id)) return done(undefined);
    const message = "Cannot resume the session: another resume is still in progress. Retry later.";
    const refuse = () => done({ code: "STORE_UNAVAILABLE", message });
    if (this.#restoring.has(id)) return refuse();
    // Only an authenticated resume may block other attempts.
    let isFirst = false;
    const tryBeginRestore = ({ graceMs, digest = "", subject = "" }: SavedSession) => {
      // A session without a grace period is journaled only for its minimum holds, and cannot be resumed.
      isFirst = graceMs > 0 && !this.#restoring.has(id) && isAuthentic(digest, subject);
      if (isFirst) this.#restoring.add(id);
      return isFirst;
    };
    this.#journals.take(id, tryBeginRestore, (taken) => {
      const isDuplicate = !isFirst && (this.#restoring.has(id) || this.sessions.has(id));
      if (isDuplicate) refuse();
      const isAccepted = !isDuplicate && this.#accept(id, taken, done);
      // Write the session to our journal before it is deleted from the old one.
      if (taken) this.commit();
      return isAccepted;
    }, { id, account, isConnected });
  }

  /** Completes a takeover, on NFS once the kernel locks are acquired. Returns false if it was rolled back. */
  #accept(
    id: SessionId,
    taken: TakenSession | Fault | undefined,
    done: (adopted: Adopted | undefined | Fault) => void,
  ): boolean {
    const proceed = () => {
      this.#restoring.delete(id);
      if (taken && "saved" in taken) return this.#restoreSession(id, taken, done);
      done(taken);
      return true;
    };
    if (!taken || !("saved" in taken) || !this.arbiter.prepare) return proceed();
    this.#taken.add(taken);
    this.arbiter.prepare(id, taken, () => {
      this.#taken.delete(taken);
      proceed();
      this.commit();
      return [...taken.requests.keys()].filter((request) => !this.hasRequest(id, request));
    });
    return true;
  }

  /**
   * Restores a dead daemon's session with its locks and waits, and calls `done`. On a temporary failure, such
   * as a full disk, rolls back and returns false.
   */
  #restoreSession(
    id: SessionId,
    { saved: { client, sinceMs, ...params }, run, generations, requests, highestId, weight = 0 }:
      TakenSession,
    done: (adopted: Adopted | Fault) => void,
  ): boolean {
    const { clock, report } = this.#options;
    const [now, epochMs] = [clock.now(), epochMsOf(clock)];
    this.openSession(id, client, sinceMs - epochMs, params);
    const session = this.sessions.get(id) as SessionLocks;
    const lost: LostLock[] = [];
    const awaitedNames = new Set<string>();
    for (
      const [request, saved] of [...requests].sort(([, one], [, other]) => compareForRestore(one, other))
    ) {
      const { name, token } = saved.entries[0]!;
      const loss = token > 0 ? lossOf(saved, epochMs + now) : undefined;
      const result = !loss && this.restoreSaved(id, request, saved, { epochMs, run, generations }, now);
      if (typeof result === "object") {
        // The rollback must not invalidate value blocks: their writer is alive and may still release cleanly.
        for (const { entry } of session.requests.values()) entry.valueOpen = false;
        this.endSession(id, now, { mayResume: true, ending: { outcome: "server-stopped" } });
        done(report?.(result) ?? result);
        return false;
      }
      if (!result) lost.push({ lock: request, name: withoutSlot(name), token, reason: "store", ...loss });
      for (const name of token === 0 ? saved.command.names : []) awaitedNames.add(name);
    }
    this.reserve(session.account, Math.max(0, (this.reserved.get(session.account) ?? 0) - weight));
    // Over HTTP the daemon assigns request ids, so there are no retransmissions to detect.
    if (!params.isConnectionless && !session.requests.has(highestId)) {
      session.highestId = highestId;
      this.recorder?.recordFinishedId(id, highestId);
    }
    for (const { state, entries } of session.requests.values()) {
      for (const { mode, resource } of state === "held" ? entries : []) {
        if (mode === "EX") this.arbiter.clearPredecessorMarks?.(resource.name);
      }
    }
    done({ client, graceMs: params.graceMs, sinceWallMs: sinceMs, lost });
    // Grant only after the resume response, which lists these requests as waiting.
    this.checkWaits(session, now);
    for (const name of awaitedNames) this.retry(name, now);
    return true;
  }

  protected override listAbandoned(done: (abandoned: AbandonedNames) => void): void {
    if (this.#journals) this.#journals.listAbandoned(done);
    else done(new Map());
  }

  protected override closeJournal(): void {
    this.#journals = undefined;
    this.#options.timers.set(this.#nextCleanup, Infinity);
    this.recorder?.close({ isTaking: this.#restoring.size > 0 });
  }
}

/** Returns why a journaled lock has ended by the Unix time `wallMs`, if it has. */
function lossOf(
  { brokenWhy: why, endsMs, sinceMs, command: { maxHoldMs = Infinity } }: SavedRequest,
  wallMs: number,
): Pick<LostLock, "reason" | "why"> | undefined {
  if (why !== undefined) return { reason: "broken", why };
  if (endsMs === null || endsMs > wallMs) return undefined;
  // Allow 1 ms, because the journal rounds both timestamps.
  return { reason: endsMs >= sinceMs + maxHoldMs - 1 ? "max-hold" : "expired" };
}

function localJournals(writer: JournalWriter, recovery: Recovery): SessionJournals {
  return {
    get needsCompaction() {
      return writer.needsCompaction;
    },
    append: (entries) => writer.append(entries),
    replace: (entries) => writer.replace(entries),
    beginCompaction: (entries) => writer.beginCompaction(entries),
    finishCompaction: () => writer.finishCompaction(),
    take: (session, isAuthentic, proceed) => recovery.take(session, isAuthentic, proceed),
    listAbandoned: (done) => recovery.listAbandoned(done),
    tidy: (done) => recovery.tidy(done),
    close(isEmpty) {
      writer.close(isEmpty);
      recovery.close();
    },
  };
}
