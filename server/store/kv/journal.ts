/**
 * The active daemon's journal in a database, for one term. It sends one transaction at a time, each
 * conditional on the head that the previous one wrote, and releases the output that each transaction
 * confirms. The safety argument is in `docs/internals/design/cluster.md#the-journal-in-a-database`.
 *
 * ```text
 *   WRITING ◀──▶ FULL
 *      └──────────┴──▶ ENDED      [fenced, no confirmation for too long, release, close]
 * ```
 *
 * - WRITING: batches are committed, or retried until their outcome is known.
 * - FULL: the database refuses writes. Reads keep confirming the term, so that holders keep their locks. A
 *   database whose reads confirm nothing never reaches this state.
 * - ENDED: nothing more is sent. The daemon must discard its table.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Fault } from "../../../client/protocol/codes.ts";
import { Alarm } from "../../runtime/alarm.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import type { JournalHost, TermEnd, TermHeartbeat } from "../election.ts";
import { encodeLines } from "../journal/codec.ts";
import type { JournalRecord, JournalSink } from "../journal/records.ts";
import {
  type Commit,
  type CommitOutcome,
  describeOutage,
  type Entry,
  type FaultReason,
  type KvDriver,
  KvFault,
} from "./driver.ts";
import type { StoredHead } from "./terms.ts";
import { encodeChunk, encodeValue, type Head, weightOf } from "./keys.ts";

/** The head is written at least this often. That records the time, and shows standbys that we are alive. */
export const HEARTBEAT_MS = 500;
/** A standby replaces a running daemon only after two missed heartbeats. This leaves a margin to that. */
const RECENT_MS = 1.5 * HEARTBEAT_MS;
/** A third of etcd's default `--max-request-bytes`. */
const CHUNK_BYTES_MAX = 512 * 1_024;
/** A snapshot starts when the journal exceeds this weight, and twice that of the last snapshot. */
const SNAPSHOT_WEIGHT_MIN = 2 * 2 ** 20;
/** etcd elects a leader within this time. Timeouts that go on for longer suggest a slow database. */
const ELECTION_MS = 2_500;
const RETRY_PAUSE_MS = 50;
const FULL_PAUSE_MS = 200;

type Outcome = CommitOutcome | "unchanged" | "full" | "failed";

/** Options of {@link KvJournal}. */
export interface KvJournalOptions {
  readonly driver: KvDriver;
  readonly clock: Clock;
  readonly log: Log;
  /** The head with which the term was won. */
  readonly won: StoredHead;
  /** How long to keep trying without any confirmation of the term. */
  readonly stepDownMs: number;
  /** How old the last confirmation may be while the journal counts as available. */
  readonly availableMs: number;
  /** Returns the network's latest round trip to the database, or 0 if it is unknown. */
  readonly roundTripMs?: (() => number) | undefined;
  readonly observer?: JournalObserver | undefined;
  /** For tests. */
  readonly sizes?: { readonly chunkBytesMax: number; readonly snapshotWeightMin: number } | undefined;
}

/** Follows a journal's writes, to keep a copy of it. */
export interface JournalObserver {
  /** Returns fields for the next head. */
  stamp(): Partial<Head>;
  onChunk(position: number, value: Uint8Array): void;
  /** Called before a head is first sent. */
  onSend(head: Head): void;
  /** Called before any output that the head confirms is released. */
  onAcknowledged(head: Head): void;
}

/** Lines as they are stored, before they have a position. */
export interface Chunk {
  readonly value: Uint8Array;
  readonly weight: number;
}

export function chunkOf(bytes: Uint8Array): Chunk {
  return { value: encodeChunk(bytes), weight: weightOf(bytes) };
}

/** Commits the records of one term, in batches. */
export class KvJournal implements JournalSink {
  /** The journal's time at monotonic zero. The time between two terms does not count. */
  readonly epochMs: number;
  /** Resolves when the term has ended. Rejects only on an internal error. */
  readonly ended: Promise<TermEnd>;
  readonly heartbeat: TermHeartbeat;
  /** Undefined while the table is being restored. */
  #host: JournalHost | undefined;
  readonly #options: KvJournalOptions;
  readonly #sizes: NonNullable<KvJournalOptions["sizes"]>;
  #state: "writing" | "full" | { readonly end: TermEnd } = "writing";
  #head: Head;
  #headBytes: Uint8Array;
  #token: number;
  /** The chunks, and then the lines, for the next batch. */
  #chunks: Chunk[] = [];
  #lines: Buffer[] = [];
  #isBatchRequested = false;
  #releasing: { readonly isReleased: boolean } | undefined;
  #hasRecovery = false;
  /** Ends the current pause of the loop. */
  #resume: (() => void) | undefined;
  readonly #alarm: Alarm;
  /** Whether the loop is waiting for work. {@link wake} must not shorten a pause between retries. */
  #isIdle = false;
  /** When the last successful transaction, and the last write, were sent. */
  #confirmedMs: number;
  #writtenMs: number;
  /** When the last acknowledged write was first sent. */
  #acknowledgedMs = -Infinity;
  #timeoutMs: number;
  /** Why transactions fail. It is the default while one is merely slow. */
  #failure: FaultReason = "failed";
  /** The number of transactions sent, and whether one is in flight. */
  #sentCount = 0;
  #isInFlight = false;
  /** The running snapshot. `first` is the position of its first chunk, once that is known. */
  #snapshot: { first?: number; isComplete: boolean } | undefined;

  /** Starts the heartbeats. */
  constructor(options: KvJournalOptions) {
    const { won: { head, bytes }, clock, driver: { traits } } = this.#options = options;
    this.#sizes = options.sizes ?? { chunkBytesMax: CHUNK_BYTES_MAX, snapshotWeightMin: SNAPSHOT_WEIGHT_MIN };
    this.#alarm = new Alarm(() => clock.now(), () => this.#resume?.());
    this.#head = head;
    this.#headBytes = bytes;
    this.#timeoutMs = traits.timeoutMsMin;
    this.#token = head.token;
    this.#confirmedMs = this.#writtenMs = clock.now();
    this.epochMs = head.atMs - clock.now();
    const isRecent = () => this.#state === "writing" && clock.now() - this.#acknowledgedMs < RECENT_MS;
    this.heartbeat = {
      intervalMs: HEARTBEAT_MS,
      get isRecent() {
        return isRecent();
      },
    };
    this.ended = this.#run();
  }

  /** Starts committing the changes of the restored table, and confirming its output. */
  serve(host: JournalHost): void {
    assert(!this.#host, "a term has one lock table");
    this.#host = host;
    this.wake();
  }

  get chunkBytesMax(): number {
    return this.#sizes.chunkBytesMax;
  }

  get hasEnded(): boolean {
    return this.#end !== undefined;
  }

  /** Replaces the whole journal, as one snapshot. Call it before anything is appended. */
  replaceBy(chunks: Chunk[]): void {
    assert(this.#lines.length === 0, "a replaced journal has no pending lines");
    this.beginCompaction();
    this.#chunks = chunks;
    this.finishCompaction();
  }

  /** Appends the request for the recovery that the head calls for. One batch replaces the mark by it. */
  appendRecovery(records: readonly JournalRecord[]): void {
    this.#hasRecovery = true;
    this.append(records);
    this.wake();
  }

  /** Whether the database has recently confirmed that this daemon is active. */
  get isConfirmed(): boolean {
    const { clock, availableMs } = this.#options;
    return !this.#end && clock.now() - this.#confirmedMs < availableMs;
  }

  /** Why nothing can be committed at the moment, if that is the case. */
  get outage(): string | undefined {
    if (this.#end && this.#end !== "unconfirmed") return "this server is no longer active.";
    if (this.#state === "full") return this.#describe("no-space");
    // This failure is permanent, so clients need not wait for the last confirmation to age.
    if (this.#failure === "replaced") return this.#describe(this.#failure);
    return this.isConfirmed ? undefined : this.#describe(this.#failure);
  }

  #describe(reason: FaultReason): string {
    return describeOutage(this.#options.driver.traits, reason);
  }

  get #end(): TermEnd | undefined {
    return typeof this.#state === "object" ? this.#state.end : undefined;
  }

  /** Returns the next fencing token, or a fault while the database is full. The next batch commits it. */
  nextToken(): number | Fault {
    if (this.#state !== "full") return ++this.#token;
    return { code: "STORE_UNAVAILABLE", message: `Cannot grant the lock: ${this.#describe("no-space")}` };
  }

  /** See `Persistence.raiseTokens`. The next batch commits the change, before any response. */
  raiseTokens(floor: number): number {
    return this.#token = Math.max(this.#token, floor);
  }

  append(records: readonly JournalRecord[]): void {
    if (this.#end || records.length === 0) return;
    for (const line of encodeLines(records)) this.#lines.push(line);
    this.wake();
  }

  get needsCompaction(): boolean {
    const { first, end, snapshotWeight } = this.#head;
    return end - first > Math.max(this.#sizes.snapshotWeightMin, 2 * snapshotWeight) && !this.#snapshot;
  }

  beginCompaction(): void {
    assert(!this.#snapshot, "one snapshot runs at a time");
    this.#snapshot = { isComplete: false };
  }

  finishCompaction(): void {
    assert(this.#snapshot, "a snapshot is in progress");
    this.#snapshot.isComplete = true;
    this.wake();
  }

  /** Requests a transaction. It starts after the current task, or after the transaction in flight. */
  wake(): void {
    this.#isBatchRequested = true;
    if (this.#isIdle) this.#resume?.();
  }

  /** Commits what is pending, and ends the term so that any daemon can take over at once if `isReleased`. */
  release(options = { isReleased: true }): Promise<TermEnd> {
    this.#releasing = options;
    this.wake();
    return this.ended;
  }

  /** Ends the term without writing to the database. */
  close(): void {
    this.#finish("unconfirmed");
  }

  #finish(end: TermEnd): void {
    if (!this.#end) this.#state = { end };
    this.#alarm.stop();
    this.#resume?.();
  }

  async #run(): Promise<TermEnd> {
    for (;;) {
      if (!this.#isBatchRequested) {
        this.#isIdle = true;
        await this.#pauseUntil(this.#writtenMs + HEARTBEAT_MS);
        this.#isIdle = false;
      }
      if (!this.#end) await this.#commitBatch();
      if (this.#end) return this.#end;
    }
  }

  /** Commits all changes so far, and then releases all output so far. */
  async #commitBatch(): Promise<void> {
    const { clock, driver } = this.#options;
    const host = this.#host;
    const isHeartbeat = !this.#isBatchRequested || clock.now() >= this.#writtenMs + HEARTBEAT_MS;
    host?.commit();
    assert(!host?.hasChanges, "a batch carries every change that its output depends on");
    this.#isBatchRequested = false;
    const mark = host?.gate.mark ?? 0;
    const sentBefore = this.#sentCount;
    const { puts, end } = this.#takeChunks();
    const endsSnapshot = this.#snapshot?.isComplete === true;
    const [next, isLast] = [this.#nextHead(end), this.#releasing !== undefined];
    const { first, token } = this.#head;
    const isUnchanged = puts.length === 0 && !endsSnapshot && next.token === token && !isLast;
    if (isUnchanged && !isHeartbeat && driver.confirm) await this.#confirm();
    else {
      // The chunks do not count until the last transaction has extended the range.
      for (const entry of puts.slice(0, -1)) await this.#write(this.#head, { entry });
      const { keys } = driver;
      const drop = next.first > first ? { key: keys.chunk(first), end: keys.chunk(next.first) } : undefined;
      let isAcknowledged = await this.#write(next, { entry: puts.at(-1), drop });
      // A retry has found its own head, but that commit may be missing from the synchronous replica. The
      // acknowledgement of a later commit covers it, because the replica receives them in order.
      while (!isAcknowledged && !this.#end) isAcknowledged = await this.#write(this.#head);
    }
    if (this.#end) return;
    assert(this.#sentCount > sentBefore, "output waits for a transaction that was sent after it");
    assert(this.#head.end === end && this.#head.token === next.token, "output waits for its commit");
    if (endsSnapshot) this.#snapshot = undefined;
    host?.gate.release(mark);
    if (isLast) this.#finish("released");
  }

  /** Turns the pending lines into chunks. `end` is the position after them. */
  #takeChunks(): { puts: Entry[]; end: number } {
    const { driver: { keys }, observer } = this.#options;
    const puts: Entry[] = [];
    let { end } = this.#head;
    if (this.#lines.length === 0 && this.#chunks.length === 0) return { puts, end };
    const chunks = this.#chunks;
    const bytes = this.#lines.length === 1 ? this.#lines[0]! : Buffer.concat(this.#lines);
    [this.#chunks, this.#lines] = [[], []];
    const { chunkBytesMax } = this.#sizes;
    for (let start = 0; start < bytes.length; start += chunkBytesMax) {
      chunks.push(chunkOf(bytes.subarray(start, start + chunkBytesMax)));
    }
    for (const { value, weight } of chunks) {
      puts.push({ key: keys.chunk(end), value });
      observer?.onChunk(end, value);
      end += weight;
    }
    return { puts, end };
  }

  /** Returns the head that commits the chunks before `end`. */
  #nextHead(end: number): Head {
    const atMs = Math.floor(this.epochMs + this.#options.clock.now());
    let head: Head = {
      ...this.#head,
      end,
      token: this.#token,
      atMs,
      writtenAtMs: Math.floor(this.#options.clock.wallMs()),
      isRestoring: this.#host ? undefined : true,
      loss: this.#hasRecovery ? undefined : this.#head.loss,
      lossPauseMs: this.#hasRecovery ? undefined : this.#head.lossPauseMs,
    };
    if (this.#snapshot) {
      const first = this.#snapshot.first ??= this.#head.end;
      if (this.#snapshot.isComplete) head = { ...head, first, snapshotWeight: end - first };
    }
    return this.#releasing?.isReleased ? { ...head, isReleased: true } : head;
  }

  /** Confirms the term with a read. */
  async #confirm(): Promise<void> {
    const commit = { identity: this.#head, expected: this.#headBytes, head: this.#headBytes };
    while (!this.#end && await this.#send(commit, "confirm") !== "unchanged");
  }

  /**
   * Replaces the head, and retries unchanged until that has succeeded or the term has ended. Resolves to
   * whether the write was acknowledged.
   */
  async #write(head: Head, changes?: Pick<Commit, "entry" | "drop">): Promise<boolean> {
    const { clock, observer } = this.#options;
    const { term, first, end, token, sequence } = this.#head;
    assert(head.term === term, "a journal writes only heads of its own term");
    assert(head.first >= first && head.end >= end && head.first <= head.end, "the range only moves forward");
    assert(head.token >= token, "the token counter never falls");
    if (this.#end) return false;
    this.#writtenMs = clock.now();
    const next = { ...head, ...observer?.stamp(), sequence: sequence + 1 };
    observer?.onSend(next);
    const commit = { identity: this.#head, expected: this.#headBytes, head: encodeValue(next), ...changes };
    for (;;) {
      let outcome = await this.#send(commit, "commit");
      if (outcome === "full" && !this.#end) outcome = await this.#confirmWhileFull(commit);
      else if (outcome === "acknowledged" && !this.#end) this.#state = "writing";
      if (this.#end) return false;
      if (outcome !== "acknowledged" && outcome !== "visible") continue;
      [this.#head, this.#headBytes] = [next, commit.head];
      if (outcome === "visible") return false;
      this.#acknowledgedMs = this.#writtenMs;
      observer?.onAcknowledged(next);
      return true;
    }
  }

  /** etcd applies the write that fills it up although it reports an error, so this may find the commit. */
  async #confirmWhileFull(commit: Commit): Promise<Outcome> {
    const { clock, log } = this.#options;
    const finding = `${this.#describe("no-space")} See "distrilock doctor".`;
    if (this.#state === "writing") log.error("store.full", { finding });
    this.#state = "full";
    const mark = this.#host?.gate.mark ?? 0;
    const outcome = await this.#send(commit, "confirm");
    if (outcome !== "unchanged" || this.#end) return outcome;
    this.#host?.gate.releasePongs(mark);
    await this.#pauseUntil(clock.now() + FULL_PAUSE_MS);
    return outcome;
  }

  /** Makes one call, and ends the term if that finds another daemon's head or another database. */
  async #send(commit: Commit, method: "commit" | "confirm"): Promise<Outcome> {
    const { driver, clock, log, stepDownMs } = this.#options;
    const { timeoutMsMin } = driver.traits;
    const sentMs = clock.now();
    // After a pause of this process, the time may be up although the database works, so always try once.
    const leftMs = Math.max(this.#confirmedMs + stepDownMs - sentMs, timeoutMsMin);
    // When the network slows down, growing the timeout by failures alone takes nearly until the step-down.
    this.#timeoutMs = Math.max(this.#timeoutMs, 4 * (this.#options.roundTripMs?.() ?? 0));
    assert(!this.#isInFlight, "one transaction is in flight at a time");
    this.#isInFlight = true;
    this.#sentCount++;
    try {
      const outcome = await driver[method]!(commit, Math.min(this.#timeoutMs, leftMs));
      if (outcome === "acknowledged" || outcome === "unchanged") {
        this.#confirmedMs = sentMs;
        this.#failure = "failed";
      }
      this.#host?.record?.(outcome === "full" ? "failed" : "ok", (clock.now() - sentMs) / 1_000);
      if (outcome === "fenced") this.#finish(outcome);
      // Only a new takeover decides whether writes were lost. "fenced" would make this daemon slower to try.
      if (outcome === "replaced") this.#finish("unconfirmed");
      // Follow a slow database's latency, and forget it gradually, because reads are faster than writes.
      this.#timeoutMs = Math.max(timeoutMsMin, 4 * (clock.now() - sentMs), 0.9 * this.#timeoutMs);
      return outcome;
    } catch (error) {
      if (!(error instanceof KvFault)) throw error;
      this.#host?.record?.("failed", (clock.now() - sentMs) / 1_000);
      if (this.#end) return "failed";
      this.#failure = error.reason;
      log.warn("store.call_failed", { error: error.message });
      // Each abandoned write adds to a slow disk's queue, so a timeout that kept growing gently would never
      // catch up before the step-down.
      const growth = clock.now() - this.#confirmedMs < ELECTION_MS ? 1.25 : 2;
      // A timer can fire slightly early by this clock.
      const hasTimedOut = clock.now() - sentMs >= 0.9 * this.#timeoutMs;
      if (hasTimedOut) this.#timeoutMs *= growth;
      else await this.#pauseUntil(clock.now() + RETRY_PAUSE_MS);
      if (clock.now() >= this.#confirmedMs + stepDownMs) this.#finish("unconfirmed");
      return "failed";
    } finally {
      this.#isInFlight = false;
    }
  }

  #pauseUntil(dueMs: number): Promise<void> | undefined {
    if (this.#end) return undefined;
    this.#alarm.set(dueMs);
    return new Promise((resolve) => this.#resume = resolve);
  }
}
