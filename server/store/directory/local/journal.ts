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
 * A power failure loses the lines that were not synced. Values, jobs and locks with a grace period above
 * {@link UNSYNCED_GRACE_MS_MAX} are synced. For the other locks, the first daemon after a reboot starts with
 * a _recovery pause_, in which it grants nothing until their grace periods have passed.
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
import { encodeLine, JournalDamagedError } from "../../journal/codec.ts";
import type { JournalRecord, JournalSink, SavedLock } from "../../journal/records.ts";
import type { Replay } from "../../journal/replay.ts";
import type { Persistence } from "../../store.ts";
import { openFile, parseJson, readAt, RecordFile, writeAt } from "./files.ts";
import { type Boot, downtimeSince, type LocalRecord, LocalReplay, type Timestamp } from "./journal_time.ts";
import { type OwnerFile, pathOf } from "./owner.ts";
import { isRunning } from "./presence.ts";
import { readFloor, TokenCounter } from "./token_counter.ts";

/** The longest grace period of a lock that is journaled without an fsync. */
export const UNSYNCED_GRACE_MS_MAX = 60_000;
/** How often the journal records the time, and checks that the owner file still exists. */
const TICK_MS = 1_000;
const RETRY_MS = 200;
/** The daemon gives up if this much is waiting to be written. */
const UNWRITTEN_BYTES_MAX = 64 * 2 ** 20;
const STATUS_BYTES = 128;
/** How many records are replayed between two pauses. */
const RECORDS_PER_SLICE = 20_000;

/** What the journal may lack. It is overwritten in place in the owner file, which needs no free space. */
interface Status {
  /** An upper bound on the grace periods of locks whose changes are not synced. */
  readonly unsyncedMs: number;
  /** The length of the recovery pause, until a daemon has completed it. */
  readonly pauseMs: number;
}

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
  #unwritten: Uint8Array[] = [];
  #unwrittenBytes = 0;
  /** Whether the next changes must be synced. A timestamp may be written before they are appended. */
  #isSyncRequested = false;
  /** Whether the unwritten lines must be synced. */
  #needsSync = false;
  /** The journal's time at monotonic zero. */
  #epochMs = 0;
  #stampedWallMs = -Infinity;
  #status: Status = { unsyncedMs: 0, pauseMs: 0 };
  #writtenStatus: Status | undefined;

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

  /** Also rejects with a DirectoryError. */
  async recover({ timers, pause }: RecoverOptions): Promise<Persistence> {
    const { directory, owner, clock } = this.#options;
    assert(this.#state === "recovering", "a journal is recovered once");
    owner.checkLinked();
    const tokensPath = pathOf(directory, "tokens");
    const tokensFile = this.#resources.use(openFile(tokensPath));
    const tokens = new TokenCounter(tokensFile, readFloor(tokensFile, tokensPath, clock.wallMs()));
    const replay = new LocalReplay();
    let count = 0;
    for (const record of this.#file.recover()) {
      replay.apply(record);
      if (++count % RECORDS_PER_SLICE === 0) await pause();
    }
    this.#resume(replay);
    this.#timers = timers;
    timers.set(this.#tick, clock.now() + TICK_MS);
    return this.#persistence(replay.state, tokens);
  }

  /** Continues the journal's time, and starts a recovery pause if the host has lost power. */
  #resume({ state, last }: LocalReplay): void {
    const { owner, boot, clock, log } = this.#options;
    const { unsyncedMs = 0, pauseMs = 0 } =
      parseJson<Status>(new TextDecoder().decode(readAt(owner.file, 0, STATUS_BYTES))) ?? {};
    const downMs = last && downtimeSince(last, boot, clock);
    this.#epochMs = last ? last.atMs + (downMs ?? 0) - clock.now() : epochMsOf(clock);
    // The previous daemon may have died before a sync, and clients are about to learn of its last changes.
    this.#file.sync();
    // The uptime does not shorten the pause, because the disk may have moved to another host.
    const lostMs = downMs === undefined ? unsyncedMs : 0;
    this.#status = { unsyncedMs: 0, pauseMs: Math.max(pauseMs, lostMs) };
    const tombstones: JournalRecord[] = [];
    for (const lock of state.requests()) {
      const graceMs = graceMsOfSaved(lock);
      this.#cover(graceMs);
      // A lock whose changes were not synced may have passed to another holder in the lines that were lost.
      if (lostMs > 0 && graceMs <= UNSYNCED_GRACE_MS_MAX) tombstones.push([lock.id, lock.lock]);
    }
    for (const tombstone of tombstones) state.apply(tombstone);
    this.#state = "writing";
    // The tombstones share a line with the first timestamp of this boot, which hides the reboot from now on.
    this.#appendLine(tombstones);
    if (this.#pauseText) log.warn("store.recovery_pause", { warning: this.#pauseText });
  }

  #persistence(recovered: Replay, tokens: TokenCounter): Persistence {
    const { directory } = this.#options;
    const outage = () => this.outage ?? this.#pauseText;
    const pauseMs = () => this.#status.pauseMs;
    return {
      guarantee: "local",
      journal: this,
      recovered,
      damaged: (fault) => new JournalDamagedError(pathOf(directory, "journal"), fault),
      epochMs: this.#epochMs,
      get outage() {
        return outage();
      },
      get pauseMs() {
        return pauseMs();
      },
      endPause: () => {
        this.#status = { ...this.#status, pauseMs: 0 };
        this.#flush();
      },
      nextToken: () => this.#nextToken(tokens),
      raiseTokens: (floor) => tokens.raise(floor),
      protect: (graceMs) => {
        this.#cover(graceMs);
        if (graceMs > UNSYNCED_GRACE_MS_MAX) this.requestSync();
      },
    };
  }

  get #pauseText(): string | undefined {
    const { pauseMs } = this.#status;
    if (pauseMs === 0) return undefined;
    return `The server grants no locks for ${Math.ceil(pauseMs / 1_000)} s after starting, ` +
      "because a power failure may have left locks unrecorded.";
  }

  /** Makes the pause after a power failure long enough for a lock with this grace period. */
  #cover(graceMs: number): void {
    // Whole seconds keep slowly growing TTLs from rewriting the status at every grant.
    const unsyncedMs = Math.min(Math.ceil(graceMs / 1_000) * 1_000, UNSYNCED_GRACE_MS_MAX);
    if (unsyncedMs > this.#status.unsyncedMs) this.#status = { ...this.#status, unsyncedMs };
  }

  #nextToken(tokens: TokenCounter): number | Fault {
    const { outage } = this;
    if (outage) return { code: "STORE_UNAVAILABLE", message: `Cannot grant the lock: ${outage}` };
    try {
      return tokens.next();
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
    if (this.#state !== "ended" && host?.hasChanges) host.commit();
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
        this.#status = { ...this.#status, unsyncedMs: 0 };
        this.#writeStatus();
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
    const line = encodeLine(isStale ? [this.#stamp(), ...records] : records);
    this.#unwritten.push(line);
    this.#unwrittenBytes += line.length;
    if (this.#state === "writing") return this.#flush();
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
  }

  /** Writes the status and the waiting lines. The outcome decides between WRITING and FAILING. */
  #flush(): void {
    if (this.#state === "ended") return;
    let count = 0;
    try {
      this.#writeStatus();
      for (const line of this.#unwritten) {
        this.#file.append(line);
        this.#unwrittenBytes -= line.length;
        count++;
        if (this.#file.isCompacting) this.#compact(() => this.#file.copy(line));
      }
    } catch (error) {
      if (error instanceof AssertionError) throw error;
      this.#unwritten = this.#unwritten.slice(count);
      return this.#onWriteFailed(error);
    }
    this.#unwritten.length = 0;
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
  }

  #writeStatus(): void {
    if (this.#writtenStatus === this.#status) return;
    const { owner: { file } } = this.#options;
    const bytes = new TextEncoder().encode(JSON.stringify(this.#status).padEnd(STATUS_BYTES));
    assert(bytes.length === STATUS_BYTES, "a status overwrites exactly the previous one");
    writeAt(file, 0, bytes);
    file.syncDataSync();
    this.#writtenStatus = this.#status;
  }

  #stamp(): Timestamp {
    const { boot, clock } = this.#options;
    const wallMs = this.#stampedWallMs = clock.wallMs();
    return { atMs: this.#epochMs + clock.now(), bootId: boot.id, uptimeMs: boot.uptimeMs(), wallMs };
  }

  get needsCompaction(): boolean {
    return this.#state === "writing" && this.#file.needsCompaction;
  }

  get isCompacting(): boolean {
    return this.#file.isCompacting;
  }

  beginCompaction(records: readonly JournalRecord[]): void {
    this.#compact(() => this.#file.beginCompaction([this.#stamp(), ...records]));
  }

  finishCompaction(): void {
    this.#compact(() => this.#file.finishCompaction());
  }

  /** Runs a step of a compaction. After a failure, the old file remains the journal. */
  #compact(step: () => void): void {
    if (!this.#orWarn(step)) this.#file.abortCompaction();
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
