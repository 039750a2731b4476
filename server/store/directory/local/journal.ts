/**
 * The active daemon's journal in a local directory, for one term. Each batch of changes is one line, and its
 * output is released once that line has been written, so every response survives `kill -9`.
 *
 * ```text
 *   RECOVERING ──▶ WRITING ◀──▶ FAILING
 *        └────────────┴────────────┴──▶ ENDED      [release, close, a failed fsync]
 * ```
 *
 * - FAILING: a write has failed, usually because the disk is full. The lines are kept and retried, and
 *   nothing is granted. Only pongs are released, so that connected holders keep their locks. The file remains
 *   a correct journal of everything that clients were told.
 *
 * A power failure loses or tears the lines that were not synced. Values, jobs and locks with a grace period
 * above {@link UNSYNCED_GRACE_MS_MAX} are synced. For the other locks, the first daemon after a reboot
 * applies the recovery rule (`../../recovery.ts`). So does a daemon that finds unsynced lines missing without
 * a reboot.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import { graceMsOf } from "../../../lock/request.ts";
import { assert, AssertionError } from "../../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../../runtime/clock.ts";
import type { Task, Timers } from "../../../runtime/deadlines.ts";
import type { Log } from "../../../runtime/log.ts";
import type { JournalHost, RecoverOptions, Term, TermEnd } from "../../election.ts";
import { encodeLine } from "../../journal/codec.ts";
import { JournalDamagedError } from "../../journal/format.ts";
import type { JournalRecord, JournalSink, SavedLock } from "../../journal/records.ts";
import type { Replay } from "../../journal/replay.ts";
import { requestRecovery } from "../../recovery.ts";
import type { Persistence } from "../../store.ts";
import { openFile, RecordFile } from "./files.ts";
import { type Boot, downtimeSince, type LocalRecord, LocalReplay, type Timestamp } from "./journal_time.ts";
import { type OwnerFile, pathOf } from "./owner.ts";
import { announce, isRunning } from "./presence.ts";
import { checkExtent, isShorter, readStatus, type Status, writeStatus } from "./status.ts";
import { readFloor, TokenCounter } from "./token_counter.ts";

/** The longest grace period of a lock that is journaled without an fsync. */
export const UNSYNCED_GRACE_MS_MAX = 60_000;
/** How often the journal records the time, and checks that the owner file still exists. */
const TICK_MS = 1_000;
const RETRY_MS = 200;
/** The daemon gives up if this much is waiting to be written. */
const UNWRITTEN_BYTES_MAX = 64 * 2 ** 20;
/** How many records are replayed between two pauses. */
const RECORDS_PER_SLICE = 20_000;

/** Options of {@link LocalJournal}. */
export interface LocalJournalOptions {
  readonly directory: string;
  /** The locked owner file. The journal closes it when the term ends. */
  readonly owner: OwnerFile;
  readonly socket?: string | undefined;
  readonly boot: Boot;
  readonly clock: Clock;
  /** Must be throttled. */
  readonly log: Log;
  /** Opens the journal file. Tests replace it to inject faults. Default: {@link openFile}. */
  readonly openRecordFile?: typeof openFile | undefined;
}

/** Recovers the journal, and then continues it. Methods throw if the daemon must exit. */
export class LocalJournal implements Term, JournalSink {
  readonly socket: string | undefined;
  readonly ended: Promise<TermEnd>;
  readonly #options: LocalJournalOptions;
  readonly #file: RecordFile<LocalRecord>;
  readonly #resources = new DisposableStack();
  readonly #end: (end: TermEnd) => void;
  #state: "recovering" | "writing" | { readonly failure: string } | "ended" = "recovering";
  #host: JournalHost | undefined;
  #timers: Timers | undefined;
  readonly #tick: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#onTick(now) };
  #isWakeScheduled = false;
  /** The records of each line that is still to be written. */
  #unwritten: (readonly LocalRecord[])[] = [];
  /** The size of the lines that were added while FAILING. */
  #unwrittenBytes = 0;
  /** Whether the next changes must be synced. A timestamp may be written before they are appended. */
  #isSyncRequested = false;
  /** Whether the unwritten lines must be synced. */
  #needsSync = false;
  /** The journal's time at monotonic zero. */
  #epochMs = 0;
  #stampedWallMs = -Infinity;
  #stampedLimit = 0;
  #tokens!: TokenCounter;
  /** See `Status`. It is raised here first, and synced before the next line is written. */
  #unsyncedMs = 0;
  #status: Status = { unsyncedMs: NaN, synced: [0, 0], written: [0, 0] };

  constructor(options: LocalJournalOptions) {
    const { directory, owner, socket, openRecordFile } = this.#options = options;
    const { promise, resolve } = Promise.withResolvers<TermEnd>();
    this.socket = socket;
    this.ended = promise;
    this.#end = resolve;
    this.#resources.use(owner);
    this.#file = this.#resources.use(new RecordFile(pathOf(directory, "journal"), openRecordFile));
  }

  get isConfirmed(): boolean {
    return this.#state !== "ended";
  }

  get outage(): string | undefined {
    if (this.#state === "ended") return "this server is no longer active.";
    return typeof this.#state === "object" ? this.#state.failure : undefined;
  }

  readonly isRunning = (daemon: string): boolean => isRunning(this.#options.directory, daemon);

  announceConnection(id: string): Disposable | undefined {
    let presence: Disposable | undefined;
    this.#orWarn(() => presence = announce(this.#options.directory, id));
    return presence && { [Symbol.dispose]: () => void this.#orWarn(() => presence![Symbol.dispose]()) };
  }

  /** Also rejects with a DirectoryError. */
  async recover({ timers, pause }: RecoverOptions): Promise<Persistence> {
    const { directory, owner, boot, clock } = this.#options;
    assert(this.#state === "recovering", "a journal is recovered once");
    owner.checkLinked();
    const status = readStatus(owner.file);
    const replay = new LocalReplay();
    let count = 0;
    for (const _step of replay.read(this.#file, status, boot, clock)) {
      count++;
      if (count % RECORDS_PER_SLICE === 0) await pause();
    }
    checkExtent(directory, this.#file.extent, status);
    const isCut = isShorter(this.#file.extent, status?.written);
    this.#file.prepare();
    const tokensPath = pathOf(directory, "tokens");
    const tokensFile = this.#resources.use(openFile(tokensPath));
    const floor = Math.max(readFloor(tokensFile, tokensPath, clock.wallMs()), replay.last?.tokenLimit ?? 0);
    this.#tokens = new TokenCounter(tokensFile, floor);
    this.#resume(replay, status, isCut);
    this.#timers = timers;
    timers.set(this.#tick, clock.now() + TICK_MS);
    return this.#persistence(replay.state);
  }

  /** Continues the journal's time, and requests a recovery if unsynced lines may be missing. */
  #resume(replay: LocalReplay, status: Status | undefined, isCut: boolean): void {
    const { state, last } = replay;
    const { boot, clock } = this.#options;
    const downMs = last && downtimeSince(last, boot, clock);
    this.#epochMs = last ? last.atMs + (downMs ?? 0) - clock.now() : epochMsOf(clock);
    const unsyncedMs = status?.unsyncedMs ?? (last ? UNSYNCED_GRACE_MS_MAX : 0);
    // After a reboot, or if the file is shorter than it was, the unsynced lines may be gone while their
    // holders still rely on their locks. The uptime does not shorten the pause, because the disk may have
    // moved to another host.
    const pauseMs = downMs === undefined || isCut ? unsyncedMs : 0;
    const recovery = pauseMs > 0 ? requestRecovery(state, { cause: "power", pauseMs }) : [];
    // Under its old header, the earlier release would misread this one's records after a rollback. The new
    // file must already request the recovery, because it no longer shows that lines were missing.
    if (this.#file.hasEarlierFormat) this.#file.replace(replay.records());
    // The status keeps the evidence of a loss until the request is synced.
    const written = pauseMs > 0 && status ? status.written : this.#file.extent;
    this.#status = { ...this.#status, written, synced: this.#file.extent };
    this.#unsyncedMs = pauseMs;
    // The first line is synced. Otherwise later damage to it would leave a timestamp of the previous boot as
    // the last one, and would pass for a power failure instead of being reported.
    this.#needsSync = true;
    for (const lock of state.requests()) this.#cover(graceMsOfSaved(lock));
    this.#state = "writing";
    // The request shares a line with the first timestamp of this boot, which hides the reboot from now on.
    this.#appendLine(recovery);
  }

  #persistence(recovered: Replay): Persistence {
    const { directory } = this.#options;
    const outage = () => this.outage;
    return {
      guarantee: "local",
      journal: this,
      recovered,
      damaged: (fault) => new JournalDamagedError(pathOf(directory, "journal"), fault),
      epochMs: this.#epochMs,
      get outage() {
        return outage();
      },
      nextToken: () => this.#nextToken(),
      raiseTokens: (floor) => this.#tokens.raise(floor),
      protect: (graceMs) => {
        this.#cover(graceMs);
        if (graceMs > UNSYNCED_GRACE_MS_MAX) this.requestSync();
      },
    };
  }

  /** Makes the pause after a power failure long enough for a lock with this grace period. */
  #cover(graceMs: number): void {
    // Whole seconds keep slowly growing TTLs from rewriting the status at every grant.
    const unsyncedMs = Math.min(Math.ceil(graceMs / 1_000) * 1_000, UNSYNCED_GRACE_MS_MAX);
    this.#unsyncedMs = Math.max(this.#unsyncedMs, unsyncedMs);
  }

  #nextToken(): number | Fault {
    const { outage } = this;
    if (outage) return { code: "STORE_UNAVAILABLE", message: `Cannot grant the lock: ${outage}` };
    try {
      return this.#tokens.next();
    } catch (error) {
      this.#options.log.warn("directory.failed", { error });
      return { code: "STORE_UNAVAILABLE", message: "Cannot issue a fencing token. See the server log." };
    }
  }

  serve(host: JournalHost): void {
    assert(!this.#host, "a term has one lock table");
    this.#host = host;
    this.wake();
  }

  wake(): void {
    if (this.#isWakeScheduled) return;
    this.#isWakeScheduled = true;
    queueMicrotask(() => this.#confirm());
  }

  /** Commits all changes so far, and then releases all output so far. */
  #confirm(): void {
    const host = this.#host;
    // This microtask can run after the term has ended, when a commit could start a compaction on closed
    // files.
    if (this.#state !== "ended" && host?.hasChanges) host.commit();
    // Cleared only now, so that the commit's own appends schedule no second round.
    this.#isWakeScheduled = false;
    if (!host || this.#state === "ended") return;
    assert(!host.hasChanges, "a batch carries every change that its output depends on");
    if (this.#state === "writing") host.gate.release(host.gate.mark);
    else host.gate.releasePongs(host.gate.mark);
  }

  release(): Promise<TermEnd> {
    this.#confirm();
    this.close();
    return this.ended;
  }

  /** Syncs the journal, so that a reboot after a clean stop needs no pause, and releases the owner file. */
  close(): void {
    if (this.#state === "writing") {
      this.#stampedWallMs = -Infinity;
      this.#appendLine([]);
    }
    if (this.#state === "writing") {
      this.#orWarn(() => {
        this.#file.sync();
        this.#unsyncedMs = 0;
        this.#noteExtent({ isSynced: true });
        this.#syncStatus();
      });
    }
    this.#finish("released");
  }

  #finish(end: TermEnd): void {
    this.#state = "ended";
    this.#timers?.set(this.#tick, Infinity);
    this.#resources.dispose();
    this.#end(end);
  }

  requestSync(): void {
    this.#isSyncRequested = true;
  }

  append(records: readonly JournalRecord[]): void {
    assert(this.#state !== "recovering", "a journal is recovered before it is written");
    if (this.#state === "ended" || records.length === 0) return;
    this.#needsSync ||= this.#isSyncRequested;
    this.#isSyncRequested = false;
    this.#appendLine(records);
  }

  #appendLine(records: readonly JournalRecord[]): void {
    // Use the wall clock, which also advances while the host is suspended, as the uptime does.
    const isStale = Math.abs(this.#options.clock.wallMs() - this.#stampedWallMs) >= TICK_MS;
    const line = isStale || this.#stampedLimit !== this.#tokens.limit ? [this.#stamp(), ...records] : records;
    this.#unwritten.push(line);
    if (this.#state === "writing") return this.#flush();
    this.#unwrittenBytes += encodeLine(line).length;
    if (this.#unwrittenBytes > UNWRITTEN_BYTES_MAX) throw new Error(`Cannot continue: ${this.outage}`);
  }

  #onTick(now: number): void {
    this.#timers?.set(this.#tick, now + TICK_MS);
    this.#options.owner.checkLinked();
    if (this.#state !== "writing") {
      this.#flush();
      this.wake();
    } else if (this.#host?.lockCount) {
      // Without the time, a power failure would extend the locks of an idle daemon by its idle time.
      this.#stampedWallMs = -Infinity;
      this.#appendLine([]);
    }
    if (this.#state === "writing") this.#noteExtent({ isSynced: false });
  }

  /** Writes the status and the waiting lines. The outcome decides between WRITING and FAILING. */
  #flush(): void {
    if (this.#state === "ended") return;
    let count = 0;
    try {
      this.#syncStatus();
      for (const line of this.#unwritten) {
        this.#file.append(line);
        count++;
        if (this.#file.isCompacting) this.#compact(() => this.#file.copy(line));
      }
    } catch (error) {
      if (error instanceof AssertionError) throw error;
      this.#unwritten = this.#unwritten.slice(count);
      return this.#onWriteFailed(error);
    }
    this.#unwritten.length = this.#unwrittenBytes = 0;
    if (this.#needsSync) this.#sync();
    this.#state = "writing";
  }

  #onWriteFailed(error: unknown): void {
    const { clock, log } = this.#options;
    if (this.#file.isCompacting) {
      // The snapshot may have taken the last free space.
      this.#file.abortCompaction();
      return this.#flush();
    }
    if (this.#state === "writing") log.warn("store.journal_write_failed", { error });
    const isFull = error instanceof Error && "code" in error && error.code === "ENOSPC";
    this.#state = { failure: isFull ? "the server's disk is full." : "the server cannot write its journal." };
    this.#timers?.set(this.#tick, clock.now() + RETRY_MS);
  }

  /** A failed fsync cannot be retried, because the kernel may have marked the unwritten pages as clean. */
  #sync(): void {
    try {
      this.#file.sync();
      this.#needsSync = false;
    } catch (error) {
      this.#finish("unconfirmed");
      throw error;
    }
    this.#noteExtent({ isSynced: true });
  }

  /** Makes the status durable if its bound on the unsynced grace periods has changed, or is NaN. */
  #syncStatus(): void {
    if (this.#status.unsyncedMs === this.#unsyncedMs) return;
    const { file } = this.#options.owner;
    const status = { ...this.#status, unsyncedMs: this.#unsyncedMs };
    // After a failure, it is unknown which bound the disk has.
    this.#status = { ...status, unsyncedMs: NaN };
    writeStatus(file, status);
    file.syncDataSync();
    this.#status = status;
  }

  /** Records the journal's length. That needs no sync, because an older length is a lower bound too. */
  #noteExtent({ isSynced }: { readonly isSynced: boolean }): void {
    const { extent } = this.#file;
    if (!isSynced && !isShorter(this.#status.written, extent)) return;
    this.#status = { ...this.#status, written: extent, ...isSynced && { synced: extent } };
    this.#orWarn(() => writeStatus(this.#options.owner.file, this.#status));
  }

  #stamp(): Timestamp {
    const { boot, clock } = this.#options;
    const wallMs = this.#stampedWallMs = clock.wallMs();
    const tokenLimit = this.#stampedLimit = this.#tokens.limit;
    return {
      atMs: this.#epochMs + clock.now(),
      bootId: boot.id,
      uptimeMs: boot.uptimeMs(),
      wallMs,
      tokenLimit,
    };
  }

  get needsCompaction(): boolean {
    return this.#state === "writing" && this.#file.needsCompaction;
  }

  get isCompacting(): boolean {
    return this.#file.isCompacting;
  }

  beginCompaction(): void {
    this.#compact(() => this.#file.beginCompaction([this.#stamp()]));
  }

  appendCopies(records: readonly JournalRecord[]): void {
    assert(this.#state === "writing", "only a journal without unwritten lines is compacted");
    this.#compact(() => this.#file.copy(records));
  }

  finishCompaction(): void {
    this.#compact(() => this.#file.finishCompaction());
    if (this.#state !== "writing") return;
    // The status must durably describe the new file. Otherwise its truncation would go unnoticed, and a power
    // failure that tears its next line would count as damage.
    this.#sync();
    this.#status = { ...this.#status, unsyncedMs: NaN };
    this.#orWarn(() => this.#syncStatus());
  }

  /** Runs a step of a compaction. After a failure, the old file remains the journal. */
  #compact(step: () => void): void {
    const hasSucceeded = this.#orWarn(step);
    if (!hasSucceeded) this.#file.abortCompaction();
  }

  #orWarn(work: () => void): boolean {
    try {
      work();
      return true;
    } catch (error) {
      if (error instanceof AssertionError) throw error;
      this.#options.log.warn("directory.failed", { error });
      return false;
    }
  }
}

/** Returns how long a lock's holder may rely on it without a server. */
function graceMsOfSaved({ session, saved }: SavedLock): number {
  return graceMsOf(session, saved.ttlMs ?? Infinity, saved.command.atLeastMs);
}
