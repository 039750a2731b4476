/**
 * The active daemon's journal on NFS, for one term. It writes one batch at a time, *then* reads its seal, and
 * releases the batch's output only if the term is still unsealed. The seal rejects no write: either the next
 * daemon has a record, or no client was told about it. See
 * `docs/internals/design/directories.md#safety-argument`.
 *
 * An unreachable NFS server does not end the term, because a restarted server makes a new term wait for its
 * grace period. The daemon withholds its output, and continues if it turns out to be unsealed.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Fault } from "../../../../client/protocol/codes.ts";
import { errnoClass } from "../../../../ffi/errno.ts";
import { assert } from "../../../runtime/assert.ts";
import type { Clock } from "../../../runtime/clock.ts";
import type { Log } from "../../../runtime/log.ts";
import type { JournalHost, RecoverOptions, Term, TermEnd } from "../../election.ts";
import { encodeLine, encodeLines } from "../../journal/codec.ts";
import { JournalDamagedError } from "../../journal/format.ts";
import type { JournalRecord, JournalSink } from "../../journal/records.ts";
import type { Persistence } from "../../store.ts";
import { tokenFloorAt } from "../../token_floor.ts";
import { ClosedError, NfsError, type NfsFile } from "./files.ts";
import { CHUNK_BYTES, type Inheritance, type Stamp, type Status, type Terms } from "./terms.ts";

/** The status is written this often. That records the time, and shows standbys that the daemon is alive. */
export const HEARTBEAT_MS = 500;
/** How old the last confirmation may be while the journal counts as available. */
const AVAILABLE_MS = 2_000;
const RETRY_MS = 200;
/** A segment is compacted once it exceeds this size and has doubled. A takeover reads all of it. */
const COMPACTION_BYTES_MIN = 4 * 2 ** 20;

/** Options of {@link NfsJournal}. */
export interface NfsJournalOptions {
  /** The journal closes their files when the term ends. */
  readonly terms: Terms;
  /** The term that was won, and its file. */
  readonly term: number;
  readonly file: NfsFile;
  readonly identity: Pick<Status, "daemon" | "host">;
  readonly clock: Clock;
  /** Must be throttled. */
  readonly log: Log;
  /** See `Persistence.validForMs`. */
  readonly validForMs: number;
  /** How long clients stay connected without a confirmation. */
  readonly stepDownMs: number;
  /** For tests. */
  readonly compactionBytesMin?: number | undefined;
}

interface Segment {
  readonly number: number;
  readonly file: NfsFile;
  bytes: number;
}

/** The next segment. Once a snapshot has begun, it receives a copy of every batch. */
type Compaction =
  | { readonly state: "none" | "opening" }
  | { readonly state: "ready" | "copying" | "complete"; readonly segment: Segment };

/** Takes over the journal, and then continues it. */
export class NfsJournal implements Term, JournalSink {
  readonly ended: Promise<TermEnd>;
  predecessor: string | undefined;
  readonly #options: NfsJournalOptions;
  readonly #ending = Promise.withResolvers<TermEnd>();
  readonly #watchdog: ReturnType<typeof setInterval>;
  #isEnded = false;
  #isReleasing = false;
  /** Undefined while the table is being restored. */
  #host: JournalHost | undefined;
  /** Undefined until the first snapshot is durable. */
  #segment: Segment | undefined;
  #lastSegment = 0;
  #compaction: Compaction = { state: "none" };
  #compactAtBytes = Infinity;
  #records: JournalRecord[] = [];
  /** The journal's time at monotonic zero, once it is known. The time between two terms does not count. */
  #epochMs: number | undefined;
  #token = 0;
  #writtenToken = 0;
  #beat = 0;
  #beatMs = -Infinity;
  /** When the last read that found the term unsealed was sent. */
  #confirmedMs: number;
  /** Whether the watchdog's previous tick found the confirmation overdue. See {@link #watch}. */
  #wasOverdue = false;
  /** Why a step of the journal has failed, until its retry succeeds. */
  #failure: string | undefined;
  #isBatchRequested = false;
  /** Ends the loop's wait for work. */
  #resume: (() => void) | undefined;

  /** Starts the heartbeats. */
  constructor(options: NfsJournalOptions) {
    this.#options = options;
    this.ended = this.#ending.promise;
    this.#confirmedMs = options.clock.now();
    this.#watchdog = setInterval(() => this.#watch(), HEARTBEAT_MS / 2);
    this.#background(this.#run());
  }

  get isConfirmed(): boolean {
    return !this.#isEnded && this.#options.clock.now() - this.#confirmedMs < AVAILABLE_MS;
  }

  get outage(): string | undefined {
    if (this.#isEnded) return "this server is no longer active.";
    return this.#failure ?? (this.isConfirmed ? undefined : "the NFS server is not responding.");
  }

  async recover({ pause }: Pick<RecoverOptions, "pause">): Promise<Persistence> {
    const { terms, term, validForMs } = this.#options;
    try {
      const inherited = await this.#retry(() => terms.inherit(term, { pause })).catch(async (error) => {
        // A later term may have deleted the segment, but only after sealing this term.
        if (error instanceof JournalDamagedError) await this.#retry(() => this.#confirm());
        throw error;
      });
      await this.begin(inherited);
      const outage = () => this.outage;
      return {
        guarantee: "nfs",
        journal: this,
        recovered: inherited.replay,
        damaged: (fault) => terms.damaged(fault),
        epochMs: this.#epochMs!,
        validForMs,
        get outage() {
          return outage();
        },
        nextToken: () => this.#nextToken(),
        raiseTokens: (floor) => this.#token = Math.max(this.#token, floor),
      };
    } catch (error) {
      // This rejects once the node has learned that the term has ended.
      if (error instanceof ClosedError) await pause();
      throw error;
    }
  }

  /** Writes the term's first snapshot. Rejects with a ClosedError. */
  async begin({ replay, atMs, token, predecessor }: Inheritance): Promise<void> {
    const { clock } = this.#options;
    this.predecessor = predecessor;
    this.#epochMs = (atMs ?? clock.wallMs()) - clock.now();
    this.#token = this.#writtenToken = Math.max(token, tokenFloorAt(clock.wallMs()), 0);
    const segment = await this.#retry(() => this.#createSegment());
    const lines = encodeLines(this.#snapshotOf(replay), 0);
    for (const chunk of inChunks(lines)) {
      await this.#retry(() => this.#append(segment, chunk));
    }
    await this.#switchTo(segment);
  }

  /** A generator, because collecting a large table at once would delay the heartbeats. */
  *#snapshotOf(replay: Inheritance["replay"]): Generator<object> {
    yield this.#stamp();
    yield* replay.records();
  }

  #nextToken(): number | Fault {
    if (this.#failure === undefined) return ++this.#token;
    return { code: "STORE_UNAVAILABLE", message: `Cannot grant the lock: ${this.#failure}` };
  }

  serve(host: JournalHost): void {
    assert(!this.#host && this.#segment, "a term has one lock table, which it has recovered");
    this.#host = host;
    this.wake();
  }

  wake(): void {
    this.#isBatchRequested = true;
    this.#resume?.();
  }

  release(): Promise<TermEnd> {
    this.#isReleasing = true;
    this.wake();
    return this.ended;
  }

  close(): void {
    this.#finish("unconfirmed");
  }

  #finish(end: TermEnd): void {
    this.#isEnded = true;
    clearInterval(this.#watchdog);
    this.#options.terms.files[Symbol.dispose]();
    this.#resume?.();
    this.#ending.resolve(end);
  }

  append(records: readonly JournalRecord[]): void {
    if (this.#isEnded || records.length === 0) return;
    this.#records = this.#records.concat(records);
    this.wake();
  }

  get needsCompaction(): boolean {
    return this.#compaction.state === "ready";
  }

  get isCompacting(): boolean {
    return this.#compaction.state === "copying";
  }

  beginCompaction(): void {
    assert(this.#compaction.state === "ready", "a snapshot begins in an empty segment");
    this.#compaction = { ...this.#compaction, state: "copying" };
  }

  finishCompaction(): void {
    assert(this.#compaction.state === "copying", "a snapshot is in progress");
    this.#compaction = { ...this.#compaction, state: "complete" };
    this.wake();
  }

  async #run(): Promise<void> {
    while (!this.#isEnded) {
      if (!this.#isBatchRequested && !this.#isBeatDue) {
        await new Promise<void>((resolve) => this.#resume = resolve);
      }
      if (!this.#isEnded) await this.#commitBatch();
    }
  }

  /** Commits all changes so far, and then releases all output so far. */
  async #commitBatch(): Promise<void> {
    const { clock } = this.#options;
    const [host, segment, isReleasing, startMs] = [this.#host, this.#segment, this.#isReleasing, clock.now()];
    host?.commit();
    assert(!host?.hasChanges, "a batch carries every change that its output depends on");
    this.#isBatchRequested = false;
    const mark = host?.gate.mark ?? 0;
    const compaction = this.#compaction;
    const line = this.#takeLine();
    if (line) await this.#retry(() => this.#append(segment!, encodeLine(line, segment!.bytes)));
    if (compaction.state === "copying" || compaction.state === "complete") {
      // A segment that lacks this batch must never become the journal.
      const hasBatch = line ? await this.#copy(compaction.segment, line) : true;
      if (hasBatch && compaction.state === "complete") await this.#switchTo(compaction.segment);
    }
    // The seal is read after the write. If the term is unsealed now, any later term will find the batch.
    await this.#retry(async () => {
      if (this.#isBeatDue) await this.#writeStatus();
      await this.#confirm();
    });
    if (this.#isEnded) return;
    host?.record?.("ok", (clock.now() - startMs) / 1_000);
    host?.gate.release(mark);
    if (isReleasing) {
      await this.#retry(() => this.#writeStatus(true));
      return this.#finish("released");
    }
    const isLarge = (this.#segment?.bytes ?? 0) > this.#compactAtBytes;
    if (isLarge && this.#compaction.state === "none") this.#background(this.#prepareCompaction());
  }

  /** A batch is one line, so that it is recovered completely or not at all. */
  #takeLine(): readonly object[] | undefined {
    if (this.#records.length === 0 && this.#token === this.#writtenToken) return undefined;
    const line = [this.#stamp(), ...this.#records];
    this.#records = [];
    this.#writtenToken = this.#token;
    return line;
  }

  #stamp(): Stamp {
    return { atMs: Math.floor(this.#epochMs! + this.#options.clock.now()), token: this.#token };
  }

  /** After a failure, the same bytes can be appended again. */
  async #append(segment: Segment, bytes: Uint8Array): Promise<void> {
    const { terms: { files } } = this.#options;
    for (let start = 0; start < bytes.length; start += CHUNK_BYTES) {
      if (start > 0 && this.#isBeatDue) await this.#writeStatus();
      await files.write(segment.file, segment.bytes + start, bytes.subarray(start, start + CHUNK_BYTES));
    }
    segment.bytes += bytes.length;
  }

  async #createSegment(options?: { isBackground: boolean }): Promise<Segment> {
    const { terms, term } = this.#options;
    const number = ++this.#lastSegment;
    return { number, file: await terms.createSegment(term, number, options), bytes: 0 };
  }

  async #prepareCompaction(): Promise<void> {
    this.#compaction = { state: "opening" };
    // If this compaction fails, do not retry it after every batch.
    this.#compactAtBytes = this.#segment!.bytes + this.#compactionBytesMin;
    try {
      this.#compaction = { state: "ready", segment: await this.#createSegment({ isBackground: true }) };
    } catch (error) {
      this.#compaction = { state: "none" };
      throw error;
    }
  }

  get #compactionBytesMin(): number {
    return this.#options.compactionBytesMin ?? COMPACTION_BYTES_MIN;
  }

  /** Appends a batch to the next segment. After a failure, gives up the compaction and resolves to false. */
  async #copy(segment: Segment, line: readonly object[]): Promise<boolean> {
    const { terms: { files }, log } = this.#options;
    try {
      await this.#append(segment, encodeLine(line, segment.bytes));
      return true;
    } catch (error) {
      if (!(error instanceof NfsError)) throw error;
      log.warn("directory.failed", { error });
      this.#compaction = { state: "none" };
      this.#background(files.close(segment.file).then(() => files.unlink(segment.file.path)));
      return false;
    }
  }

  /** Makes a complete segment the current one, and deletes the older ones. */
  async #switchTo(segment: Segment): Promise<void> {
    const { terms, term, file } = this.#options;
    await this.#retry(() => terms.writePointer(file, { segment: segment.number, bytes: segment.bytes }));
    // A later term that has read the old pointer has sealed this term before, and still needs the old
    // segment.
    await this.#retry(() => this.#confirm());
    const closed = this.#segment ? terms.files.close(this.#segment.file) : Promise.resolve();
    this.#segment = segment;
    this.#compaction = { state: "none" };
    this.#compactAtBytes = Math.max(this.#compactionBytesMin, 2 * segment.bytes);
    this.#background(closed.then(() => terms.deleteBefore(term, segment.number)));
  }

  get #isBeatDue(): boolean {
    return this.#options.clock.now() >= this.#beatMs + HEARTBEAT_MS;
  }

  async #writeStatus(isReleased?: true): Promise<void> {
    const { terms, file, identity, clock } = this.#options;
    const stamp = this.#epochMs === undefined ? undefined : this.#stamp();
    this.#beatMs = clock.now();
    const written = this.#segment && { segment: this.#segment.number, bytes: this.#segment.bytes };
    await terms.writeStatus(file, { ...identity, ...stamp, written, beat: ++this.#beat, isReleased });
  }

  /** Reads the seal. If there is one, ends the term and rejects with a ClosedError. */
  async #confirm(): Promise<void> {
    const { terms, file, clock } = this.#options;
    const sentMs = clock.now();
    if (await terms.isSealed(file)) {
      this.#finish("fenced");
      throw new ClosedError();
    }
    this.#confirmedMs = Math.max(this.#confirmedMs, sentMs);
  }

  /** Repeats a step until it succeeds. Rejects with a ClosedError once the term has ended. */
  async #retry<T>(step: () => Promise<T>): Promise<T> {
    for (let hasFailed = false;; hasFailed = true) {
      try {
        const result = await step();
        if (hasFailed) this.#failure = undefined;
        return result;
      } catch (error) {
        if (!(error instanceof NfsError)) throw error;
        await this.#keepAlive(error);
      }
    }
  }

  /** Lets connected holders keep their locks while a write fails, and pauses before the next attempt. */
  async #keepAlive(cause: NfsError): Promise<void> {
    const { clock, log, stepDownMs } = this.#options;
    const mark = this.#host?.gate.mark ?? 0;
    try {
      // The cause may be that a later term has deleted the segment.
      await this.#confirm();
      this.#host?.gate.releasePongs(mark);
      if (this.#isBeatDue) await this.#writeStatus();
    } catch (error) {
      if (!(error instanceof NfsError)) throw error;
      // The descriptor may be beyond repair.
      if (clock.now() >= this.#confirmedMs + stepDownMs) this.#finish("unconfirmed");
    }
    log.warn("store.journal_write_failed", { error: cause });
    this.#host?.record?.("failed", 0);
    const isFull = errnoClass(cause.errno) === "space";
    this.#failure = isFull ? "the NFS server's disk is full." : "the server cannot write its journal.";
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }

  /**
   * Requests heartbeats, and disconnects the clients before a later term can have given their locks away.
   *
   * While the NFS server hangs, this daemon cannot tell whether it has been replaced. Clients of the older
   * protocols rely on a lock until their connection closes, so it must close within `stepDownMs` of the last
   * confirmation. But a confirmation is also overdue if this process was merely paused, and disconnecting
   * then would end every such lock for nothing. So the first overdue tick, which comes up to a heartbeat
   * early, only lets the heartbeat above try. The clients are disconnected if the next tick is still overdue.
   */
  #watch(): void {
    const { clock, stepDownMs } = this.#options;
    if (this.#isBeatDue) this.#resume?.();
    const isOverdue = clock.now() + HEARTBEAT_MS >= this.#confirmedMs + stepDownMs;
    if (isOverdue && this.#wasOverdue) this.#host?.disconnect?.();
    this.#wasOverdue = isOverdue;
  }

  /** Work on files that nothing waits for. An internal error ends the daemon. */
  #background(work: Promise<void>): void {
    work.catch((error) => {
      if (error instanceof NfsError) this.#options.log.warn("directory.failed", { error });
      else if (!(error instanceof ClosedError)) this.#ending.reject(error);
    });
  }
}

/** Joins lines into pieces of about {@link CHUNK_BYTES}. */
function* inChunks(lines: Iterable<Uint8Array>): Generator<Uint8Array> {
  let taken: Uint8Array[] = [];
  let bytes = 0;
  for (const line of lines) {
    taken.push(line);
    bytes += line.length;
    if (bytes < CHUNK_BYTES / 2) continue;
    yield Buffer.concat(taken);
    taken = [];
    bytes = 0;
  }
  if (bytes > 0) yield Buffer.concat(taken);
}
