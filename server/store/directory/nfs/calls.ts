/**
 * The worker pool for NFS, and the messages between the main thread (`nfs_claims.ts`) and its workers
 * (`claim_host.ts`). Each worker executes its operations in order, so a hung NFS call blocks only that
 * worker. All operations on a name go to the same worker, which preserves their order.
 *
 * Heartbeats have a dedicated worker, because a restarted NFS server may serve reads under existing locks
 * while it delays every new lock for its whole grace period.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../../client/protocol/messages.ts";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { assert } from "../../../runtime/assert.ts";
import type { Clock } from "../../../runtime/clock.ts";
import { addTo, removeFrom } from "../../../lock/request.ts";
import type { LeftNames } from "../../store.ts";
import type { Breaking } from "../grace_marks.ts";
import type { Entry, TakenSession, Weights } from "../journal.ts";
import { fnv1a } from "../record.ts";

/** One operation for a worker. */
export type Operation =
  /**
   * Upgrade the claim to `union` if necessary, and return a token for a grant in `mode`. With
   * `reportsHolder`, a refusal names a conflicting holder. `isTry` marks a request that does not wait. See
   * `ClaimRequest` in `claims.ts` for the other fields.
   */
  | {
    readonly op: "admit";
    readonly name: string;
    readonly mode: Mode;
    readonly union: Mode;
    readonly graceMs: number;
    readonly tells: boolean;
    readonly from?: Mode;
    readonly competes?: boolean;
    readonly isTry?: boolean;
    readonly isOnly?: boolean;
  }
  /** Restore a dead daemon's lock, if a grace mark of one of `runs` has protected it. */
  | {
    readonly op: "reclaim";
    readonly name: string;
    readonly mode: Mode;
    readonly graceMs: number;
    readonly token: number;
    readonly valueOpen: boolean;
    readonly runs: readonly number[];
  }
  /** Downgrade the claim to `union`. */
  | { readonly op: "settle"; readonly name: string; readonly union: Mode }
  /** The holder that set the value block has released the lock, or died. */
  | { readonly op: "close-value"; readonly name: string; readonly how: "released" | "died" }
  /** Release the claim and close the descriptor, in any state. */
  | { readonly op: "drop"; readonly name: string }
  /** Write a wait note, because a request is waiting for another process's lock. */
  | { readonly op: "await"; readonly name: string; readonly mode: Mode }
  /** Clear our wait note. */
  | { readonly op: "clear-wait-note"; readonly name: string }
  /**
   * Heartbeat: prove that these descriptors still hold their locks. Other workers opened them, but all
   * workers share one descriptor table.
   */
  | { readonly op: "heartbeat"; readonly descriptors: readonly number[] }
  /** Check that the file of a claim was not deleted or moved. */
  | { readonly op: "check"; readonly name: string }
  /** Write the holder note. */
  | { readonly op: "note"; readonly name: string; readonly party: Party }
  /** Write the value block. */
  | { readonly op: "value"; readonly name: string; readonly text: string }
  /** Check that the name is held in that mode, and that the token is still valid. */
  | { readonly op: "verify"; readonly name: string; readonly mode: Mode; readonly token: number }
  /** Break the EX locks with this token that are protected only by grace marks. */
  | { readonly op: "break" } & Breaking
  /** Read other processes' locks. */
  | { readonly op: "look"; readonly name: string; readonly withValue: boolean }
  /** Write this daemon's roster entry, and read the other entries. */
  | { readonly op: "sign"; readonly text: string }
  /** Append to this daemon's journal, or replace its content if `isSnapshot` is set. */
  | {
    readonly op: "save";
    readonly entries: readonly Entry[];
    readonly isWhole: boolean;
    /** Sessions taken over by `find` that are now in the lock table, and therefore covered by `entries`. */
    readonly continued?: readonly string[];
  }
  /** Look up dead daemons' sessions and, if `isTakeover` is set, take them over. */
  | { readonly op: "find"; readonly sessions: readonly string[]; readonly isTaken: boolean }
  /** List the locks of dead daemons whose clients may still resume. */
  | { readonly op: "left" }
  /** Delete journals that no client can resume from, and return the quota used by the rest. */
  | { readonly op: "tidy" }
  /** Close the journal, and delete it if it `isEmpty`. */
  | { readonly op: "leave"; readonly isEmpty: boolean }
  /** Close everything. */
  | { readonly op: "close" };

/** The result of an operation. */
export type Answer =
  /** The claim is held. `provenMs` is when the read that proved it started, in milliseconds since boot. */
  | {
    readonly type: "granted";
    readonly descriptor: number;
    readonly token: number;
    readonly value: ValueBlock | undefined;
    readonly provenMs: number;
  }
  | {
    readonly type: "outside";
    readonly mode?: Mode | null;
    readonly holder?: Party | undefined;
    readonly value?: ValueBlock | undefined;
  }
  /** `isOutdated` is set only for a `save`. See `Journals.isOutdated`. */
  | { readonly type: "refused"; readonly refusal: Fault; readonly isOutdated?: boolean }
  /** The NFS server has dropped the claim, or its file was unlinked. The descriptor has been closed. */
  | { readonly type: "lost" }
  | { readonly type: "heartbeat"; readonly proofs: readonly Proof[] }
  | { readonly type: "verified"; readonly held: boolean; readonly provenMs: number }
  /** The other daemons' roster entries, and the number of abandoned locks dropped since the last update. */
  | { readonly type: "signed"; readonly peers: readonly string[]; readonly dropped?: number }
  /** The journal was written. */
  | { readonly type: "saved"; readonly isLong: boolean }
  | { readonly type: "found"; readonly sessions: ReadonlyMap<string, TakenSession | Fault> }
  | { readonly type: "broken"; readonly left: readonly Party[] | Fault }
  | { readonly type: "left"; readonly left: LeftNames }
  | { readonly type: "tidied"; readonly weights: Weights }
  | { readonly type: "done" };

/**
 * A descriptor's heartbeat result: the start time of a successful read, `lost` if its locks are gone, or
 * `closed` if its worker has closed it and will report why.
 */
export type Proof = number | "lost" | "closed";

/** An operation with its id, sent to a worker. */
export interface Errand {
  readonly id: number;
  readonly operation: Operation;
}

/** A result with the id of its operation. */
export interface Reply {
  readonly id: number;
  readonly answer: Answer;
}

/** A metrics sample for one of a worker's system calls. */
export interface CallNote {
  readonly operation: "open" | "close" | "lock" | "query" | "read" | "write" | "sync" | "status" | "unlink";
  /** `refused`: another daemon or program holds a lock. */
  readonly outcome: "ok" | "refused" | "failed";
  readonly seconds: number;
}

/** A worker's result, with samples for the system calls that it made. */
export interface WorkerReply extends Reply {
  readonly calls: readonly CallNote[];
}

/** The first message to a worker. */
export interface WorkerSetup {
  readonly directory: string;
  /** The worker's index. */
  readonly lane: number;
  /** Path of the C library. */
  readonly libc: string;
  /** The run number in this daemon's grace marks. */
  readonly run: number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
}

/** Carries jobs to workers and results back. */
export interface Courier {
  /** The number of claim workers. This is also the index of the additional heartbeat worker. */
  readonly lanes: number;
  /** Called with every result, in order per worker. */
  onReply: (lane: number, reply: Reply) => void;
  send(lane: number, errand: Errand): void;
  /** Terminates all workers immediately, dropping pending operations. */
  end(): void;
}

const WORKER = new URL("./claim_worker.ts", import.meta.url);

/** Throws `Deno.errors.NotCapable` if this process lacks permission to read the workers' source files. */
export function checkWorkersAllowed(): void {
  if (Deno.build.standalone) return;
  if (Deno.permissions.querySync({ name: "read", path: fileURLToPath(WORKER) }).state === "granted") return;
  const program = fileURLToPath(new URL("../../../../", import.meta.url));
  throw new Deno.errors.NotCapable(
    `Cannot serve a directory on NFS: the workers need permission to read their source files. Add ${program} to --allow-read.`,
  );
}

/** Options of {@link WorkerCourier}. */
export interface WorkerCourierOptions {
  readonly lanes: number;
  /** Called when a worker has crashed. */
  readonly onBroken: (error: unknown) => void;
  /** Called for each of an operation's system calls when its result arrives. */
  readonly onCall: (note: CallNote) => void;
}

/** A pool of worker threads. They start eagerly, so that the first request does not wait for them. */
export class WorkerCourier implements Courier {
  onReply: (lane: number, reply: Reply) => void = () => {};
  readonly lanes: number;
  readonly #workers: readonly Worker[];

  constructor(setup: Omit<WorkerSetup, "lane">, { lanes, onBroken, onCall }: WorkerCourierOptions) {
    this.lanes = lanes;
    this.#workers = Array.from({ length: lanes + 1 }, (_, lane) => {
      const worker = new Worker(WORKER.href, { type: "module" });
      worker.onmessage = ({ data: { calls, ...reply } }: MessageEvent<WorkerReply>) => {
        calls.forEach(onCall);
        this.onReply(lane, reply);
      };
      worker.onerror = (event) => {
        event.preventDefault();
        onBroken(new Error(`NFS worker ${lane} crashed: ${event.message}`));
      };
      worker.postMessage({ ...setup, lane } satisfies WorkerSetup);
      return worker;
    });
  }

  send(lane: number, errand: Errand): void {
    this.#workers[lane]?.postMessage(errand);
  }

  end(): void {
    for (const worker of this.#workers) worker.terminate();
  }
}

/**
 * A busy worker counts as stalled after this long without a result. Requests are then refused as soon as they
 * time out.
 */
export const SILENT_MS = 800;

/** Options of {@link Lanes}. */
export interface LanesOptions {
  readonly courier: Courier;
  readonly clock: Clock;
  /** The NFS server counts as down after this long without a result from any worker. */
  readonly downMs: number;
  /** Called when a result arrives. The caller must then run {@link Lanes.deliver}. */
  readonly wake: () => void;
}

/** Called with the result of an operation. */
export type Answered = (answer: Answer, now: number) => void;

/**
 * Client operations in flight per worker: enough to keep it busy, few enough that urgent operations run soon.
 */
const SENT_MAX = 4;
/** A session is paused when this many of its requests are queued for one worker. */
const QUEUED_MAX = 32;
/**
 * The limit for a stalled worker. It is higher so that heartbeats and cancels get through during an outage.
 */
const STALLED_QUEUED_MAX = 8_192;

/** Queued operations that are still sent at shutdown. Any others would only delay unlocking. */
const BEFORE_CLOSE: ReadonlySet<Operation["op"]> = new Set([
  "value",
  "close-value",
  "settle",
  "drop",
  "clear-wait-note",
]);

/** How an operation is queued when its worker is busy. */
export interface Queueing {
  /** The session whose backlog the operation counts towards. Absent for retries and housekeeping. */
  readonly session?: string | undefined;
  /** Whether it overtakes ordinary operations on other names. */
  readonly isUrgent?: boolean;
  /** Returns false when the result is no longer needed. */
  readonly isWanted?: () => boolean;
}

interface Queued extends Queueing {
  readonly operation: Operation;
  readonly answered: Answered;
  /** Operations with the same name are never reordered. */
  readonly name: string | undefined;
}

/** One worker's queue: first in, first out, with urgent operations ahead of the rest. */
class LaneQueue {
  readonly #urgent: Queued[] = [];
  readonly #ordinary: Queued[] = [];
  readonly #byName = new Map<string, Set<Queued>>();
  readonly #bySession = new Map<string, Set<Queued>>();
  readonly #paused = new Map<string, PromiseWithResolvers<void>>();

  get isEmpty(): boolean {
    return this.#ordinary.length + this.#urgent.length === 0;
  }

  add(queued: Queued): void {
    const { isUrgent, name, session } = queued;
    if (isUrgent && (name === undefined || !this.#byName.has(name))) return void this.#urgent.push(queued);
    this.#ordinary.push(queued);
    addTo(this.#byName, name, queued);
    addTo(this.#bySession, session, queued);
  }

  take(): Queued | undefined {
    const next = this.#urgent.shift() ?? this.#ordinary.shift();
    if (!next) return undefined;
    removeFrom(this.#byName, next.name, next);
    removeFrom(this.#bySession, next.session, next);
    return next;
  }

  /** Pauses a session that has at least `limit` queued operations, until {@link resumeBelow}. */
  backlogOf(session: string, limit: number): Promise<void> | undefined {
    if ((this.#bySession.get(session)?.size ?? 0) < limit) return undefined;
    return this.#paused.getOrInsertComputed(session, () => Promise.withResolvers<void>()).promise;
  }

  resumeBelow(limit: number): void {
    for (const [session, { resolve }] of this.#paused) {
      if (this.backlogOf(session, limit)) continue;
      this.#paused.delete(session);
      resolve();
    }
  }
}

function backlogLimit({ lastMs }: Lane, now: number): number {
  return now - lastMs >= SILENT_MS ? STALLED_QUEUED_MAX : QUEUED_MAX;
}

interface Lane {
  readonly index: number;
  readonly queue: LaneQueue;
  /** Number of operations in flight. */
  open: number;
  /** The monotonic time of the worker's last result, or of its first operation after being idle. */
  lastMs: number;
  used: boolean;
}

/**
 * Dispatches operations to the workers, and delivers their results in batches on the main thread.
 *
 * | State | Meaning |
 * |---|---|
 * | idle | No operation is in flight. |
 * | busy | Every busy worker has made progress within {@link SILENT_MS}. |
 * | stalled | Some worker has not. Hanging requests are refused when they time out. |
 * | down | No worker has responded for `downMs`, so all claims have expired. Requests fail immediately. |
 *
 * `check` enters the state `down`, and any result in `deliver` leaves it.
 */
export class Lanes {
  readonly #options: LanesOptions;
  readonly #lanes: readonly Lane[];
  readonly #sent = new Map<number, { readonly lane: Lane; readonly answered: Answered }>();
  #inbox: Reply[] = [];
  /** The time of the last result from any worker, or of the first operation after all were idle. */
  #lastMs = 0;
  #isDown = false;
  #lastId = 0;

  constructor(options: LanesOptions) {
    this.#options = options;
    const { courier, wake } = options;
    this.#lanes = Array.from(
      { length: courier.lanes + 1 },
      (_, index) => ({ index, queue: new LaneQueue(), open: 0, lastMs: 0, used: false }),
    );
    courier.onReply = (_lane, reply) => {
      this.#inbox.push(reply);
      if (this.#inbox.length === 1) wake();
    };
  }

  /** Whether results are waiting for {@link deliver}. */
  get hasAnswers(): boolean {
    return this.#inbox.length > 0;
  }

  /** Whether any busy worker is stalled. */
  get silent(): boolean {
    const now = this.#options.clock.now();
    return this.#lanes.some((lane) => lane.open > 0 && now - lane.lastMs >= SILENT_MS);
  }

  /** Whether the server counts as down. */
  get down(): boolean {
    return this.#isDown;
  }

  /** The index of the heartbeat worker. */
  get beatLane(): number {
    return this.#options.courier.lanes;
  }

  /**
   * Returns the worker for a name. All daemons must agree on this, because grace mark slots are assigned per
   * worker.
   */
  laneOf(name: string): number {
    const bytes = Uint8Array.from({ length: name.length }, (_, at) => name.charCodeAt(at));
    return fnv1a(bytes, 0, bytes.length) % this.#options.courier.lanes;
  }

  /** See `Store.backlogOf`. */
  backlogOf(session: string): Promise<void> | undefined {
    const now = this.#options.clock.now();
    return this.#lanes.values().map((lane) => lane.queue.backlogOf(session, backlogLimit(lane, now))).find(
      Boolean,
    );
  }

  /**
   * Sends an operation, bypassing the queue unless `queueing` is given. {@link deliver} invokes the callback
   * once if the server ever responds, or with `done` if the operation was dropped as no longer needed.
   */
  send(index: number, operation: Operation, answered: Answered = () => {}, queueing?: Queueing): void {
    const lane = this.#lanes[index];
    assert(lane, "the worker index is in range");
    if (queueing && (lane.open >= SENT_MAX || !lane.queue.isEmpty)) {
      const name = "name" in operation && operation.op !== "look" ? operation.name : undefined;
      return lane.queue.add({ ...queueing, operation, answered, name });
    }
    const now = this.#options.clock.now();
    if (lane.open++ === 0) lane.lastMs = now;
    if (this.#sent.size === 0) this.#lastMs = now;
    lane.used = true;
    const id = ++this.#lastId;
    this.#sent.set(id, { lane, answered });
    this.#options.courier.send(index, { id, operation });
  }

  /** Delivers the results that have arrived since the last call. */
  deliver(now: number): void {
    while (this.#inbox.length > 0) {
      for (const { id, answer } of this.#inbox.splice(0)) {
        const sent = this.#sent.get(id);
        assert(sent, "every result belongs to a pending operation");
        this.#sent.delete(id);
        sent.lane.open--;
        sent.lane.lastMs = this.#lastMs = now;
        this.#isDown = false;
        sent.answered(answer, now);
        this.#sendQueued(sent.lane, now);
      }
    }
  }

  #sendQueued(lane: Lane, now: number): void {
    for (let next; lane.open < SENT_MAX && (next = lane.queue.take());) {
      if (next.isWanted?.() === false) next.answered({ type: "done" }, now);
      else this.send(lane.index, next.operation, next.answered);
    }
    lane.queue.resumeBelow(QUEUED_MAX);
  }

  /** Updates backpressure, and returns whether the NFS server has just gone down. */
  check(now: number): boolean {
    for (const lane of this.#lanes) lane.queue.resumeBelow(backlogLimit(lane, now));
    if (this.#isDown || this.#sent.size === 0) return false;
    return this.#isDown = now - this.#lastMs >= this.#options.downMs;
  }

  /**
   * Has every worker that was used close its files, and resolves when they have. No further results are
   * delivered.
   */
  close(): Promise<void> {
    const { courier } = this.#options;
    const open = new Set<number>();
    const closed = Promise.withResolvers<void>();
    courier.onReply = (_lane, { id }) => {
      if (open.delete(id) && open.size === 0) closed.resolve();
    };
    this.#lanes.forEach(({ used, queue }, index) => {
      if (!used) return;
      for (let next = queue.take(); next; next = queue.take()) {
        if (BEFORE_CLOSE.has(next.operation.op) && next.isWanted?.() !== false) {
          this.send(index, next.operation);
        }
      }
      open.add(++this.#lastId);
      courier.send(index, { id: this.#lastId, operation: { op: "close" } });
    });
    if (open.size === 0) closed.resolve();
    return closed.promise;
  }
}
