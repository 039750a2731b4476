/**
 * The worker pool for NFS, and the messages between the main thread (`nfs_arbiter.ts`) and its workers
 * (`worker_host.ts`). Each worker executes its operations in order, so a hung NFS call blocks only that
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
import type { AbandonedNames } from "../../store.ts";
import type { BreakRequest } from "../grace_marks.ts";
import type { Entry } from "../../journal/records.ts";
import type { TakenSession, Weights } from "../takeover.ts";
import { fnv1a } from "../../format/record.ts";

/** One operation for a worker. */
export type Operation =
  /**
   * Upgrade the kernel lock to `union` if necessary, and return a token for a grant in `mode`. With
   * `reportsHolder`, a refusal names a conflicting holder. `isTry` marks a request that does not wait. See
   * `AdmissionRequest` in `kernel_locks.ts` for the other fields.
   */
  | {
    readonly op: "admit";
    readonly name: string;
    readonly mode: Mode;
    readonly union: Mode;
    readonly graceMs: number;
    readonly reportsHolder: boolean;
    readonly from?: Mode;
    readonly competes?: boolean;
    readonly isTry?: boolean;
    readonly isOnly?: boolean;
  }
  /** Restore a dead daemon's lock, if a grace mark of one of `runs` has protected it. */
  | {
    readonly op: "readmit";
    readonly name: string;
    readonly mode: Mode;
    readonly graceMs: number;
    readonly token: number;
    readonly valueOpen: boolean;
    readonly runs: readonly number[];
  }
  /** Downgrade the kernel lock to `union`. */
  | { readonly op: "settle"; readonly name: string; readonly union: Mode }
  /** The holder that set the value block has released the lock, or died. */
  | { readonly op: "close-value"; readonly name: string; readonly how: "released" | "died" }
  /** Release the kernel lock and close the descriptor, in any state. */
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
  /** Check that the file of a kernel lock was not deleted or moved. */
  | { readonly op: "check"; readonly name: string }
  /** Write the holder note. */
  | { readonly op: "note"; readonly name: string; readonly party: Party }
  /** Write the value block. */
  | { readonly op: "value"; readonly name: string; readonly text: string }
  /** Check that the name is held in that mode, and that the token is still valid. */
  | { readonly op: "verify"; readonly name: string; readonly mode: Mode; readonly token: number }
  /** Break the EX locks with this token that are protected only by grace marks. */
  | { readonly op: "break" } & BreakRequest
  /** Read other processes' locks. */
  | { readonly op: "inspect"; readonly name: string }
  /** Write this daemon's roster entry, and read the other entries. */
  | { readonly op: "sign"; readonly text: string }
  /** Append to this daemon's journal, or replace its content if `isSnapshot` is set. */
  | {
    readonly op: "save";
    readonly entries: readonly Entry[];
    readonly isSnapshot: boolean;
    /** Sessions taken over by `find` that are now in the lock table, and therefore covered by `entries`. */
    readonly continued?: readonly string[];
  }
  /** Look up dead daemons' sessions and, if `isTakeover` is set, take them over. */
  | { readonly op: "find"; readonly sessions: readonly string[]; readonly isTakeover: boolean }
  /** List the locks of dead daemons whose clients may still resume. */
  | { readonly op: "abandoned" }
  /** Delete journals that no client can resume from, and return the quota used by the rest. */
  | { readonly op: "tidy" }
  /** Close the journal, and delete it if it `isEmpty`. */
  | { readonly op: "leave"; readonly isEmpty: boolean }
  /** Close everything. */
  | { readonly op: "close" };

/** The result of an operation. */
export type OperationResult =
  /**
   * The kernel lock is held. `provenMs` is when the read that proved it started, in milliseconds since boot.
   */
  | {
    readonly type: "granted";
    readonly descriptor: number;
    readonly token: number;
    readonly value: ValueBlock | undefined;
    readonly provenMs: number;
  }
  | {
    readonly type: "external";
    readonly mode?: Mode | null;
    readonly holder?: Party | undefined;
  }
  /** `isOutdated` is set only for a `save`. See `JournalWriter.isOutdated`. */
  | { readonly type: "refused"; readonly refusal: Fault; readonly isOutdated?: boolean }
  /** The NFS server has dropped the kernel lock, or its file was unlinked. The descriptor has been closed. */
  | { readonly type: "lost" }
  | { readonly type: "heartbeat"; readonly proofs: readonly Proof[] }
  | { readonly type: "verified"; readonly held: boolean; readonly provenMs: number }
  /** The other daemons' roster entries, and the number of abandoned locks dropped since the last update. */
  | { readonly type: "signed"; readonly peers: readonly string[]; readonly dropped?: number }
  /** The journal was written. */
  | { readonly type: "saved"; readonly needsCompaction: boolean }
  | { readonly type: "found"; readonly sessions: ReadonlyMap<string, TakenSession | Fault> }
  | { readonly type: "broken"; readonly left: readonly Party[] | Fault }
  | { readonly type: "abandoned"; readonly left: AbandonedNames }
  | { readonly type: "tidied"; readonly weights: Weights }
  | { readonly type: "done" };

/**
 * A descriptor's heartbeat result: the start time of a successful read, `lost` if its locks are gone, or
 * `closed` if its worker has closed it and will report why.
 */
export type Proof = number | "lost" | "closed";

/** An operation with its id, sent to a worker. */
export interface Job {
  readonly id: number;
  readonly operation: Operation;
}

/** A result with the id of its operation. */
export interface Reply {
  readonly id: number;
  readonly result: OperationResult;
}

/** A metrics sample for one of a worker's system calls. */
export interface CallSample {
  readonly operation: "open" | "close" | "lock" | "query" | "read" | "write" | "sync" | "status" | "unlink";
  /** `refused`: another daemon or program holds a lock. */
  readonly outcome: "ok" | "refused" | "failed";
  readonly seconds: number;
}

/** A worker's result, with samples for the system calls that it made. */
export interface WorkerReply extends Reply {
  readonly calls: readonly CallSample[];
}

/** The first message to a worker. */
export interface WorkerSetup {
  readonly directory: string;
  /** The worker's index. */
  readonly workerIndex: number;
  /** Path of the C library. */
  readonly libc: string;
  /** The run number in this daemon's grace marks. */
  readonly run: number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
}

/** Carries jobs to workers and results back. */
export interface WorkerPool {
  /** The number of workers that lock files. This is also the index of the additional heartbeat worker. */
  readonly workerCount: number;
  /** Called with every result, in order per worker. */
  onReply: (workerIndex: number, reply: Reply) => void;
  send(workerIndex: number, job: Job): void;
  /** Terminates all workers immediately, dropping pending operations. */
  end(): void;
}

const WORKER = new URL("./nfs_worker.ts", import.meta.url);

/** Throws `Deno.errors.NotCapable` if this process lacks permission to read the workers' source files. */
export function checkWorkersAllowed(): void {
  if (Deno.build.standalone) return;
  if (Deno.permissions.querySync({ name: "read", path: fileURLToPath(WORKER) }).state === "granted") return;
  const program = fileURLToPath(new URL("../../../../", import.meta.url));
  throw new Deno.errors.NotCapable(
    `Cannot serve a directory on NFS: the workers need permission to read their source files. Add ${program} to --allow-read.`,
  );
}

/** Options of {@link ThreadPool}. */
export interface ThreadPoolOptions {
  readonly workerCount: number;
  /** Called when a worker has crashed. */
  readonly onBroken: (error: unknown) => void;
  /** Called for each of an operation's system calls when its result arrives. */
  readonly onCall: (note: CallSample) => void;
}

/** A pool of worker threads. They start eagerly, so that the first request does not wait for them. */
export class ThreadPool implements WorkerPool {
  onReply: (workerIndex: number, reply: Reply) => void = () => {};
  readonly workerCount: number;
  readonly #workers: readonly Worker[];

  constructor(setup: Omit<WorkerSetup, "workerIndex">, { workerCount, onBroken, onCall }: ThreadPoolOptions) {
    this.workerCount = workerCount;
    this.#workers = Array.from({ length: workerCount + 1 }, (_, workerIndex) => {
      const worker = new Worker(WORKER.href, { type: "module" });
      worker.onmessage = ({ data: { calls, ...reply } }: MessageEvent<WorkerReply>) => {
        calls.forEach(onCall);
        this.onReply(workerIndex, reply);
      };
      worker.onerror = (event) => {
        event.preventDefault();
        onBroken(new Error(`NFS worker ${workerIndex} crashed: ${event.message}`));
      };
      worker.postMessage({ ...setup, workerIndex } satisfies WorkerSetup);
      return worker;
    });
  }

  send(workerIndex: number, job: Job): void {
    this.#workers[workerIndex]?.postMessage(job);
  }

  end(): void {
    for (const worker of this.#workers) worker.terminate();
  }
}

/**
 * A busy worker counts as stalled after this long without a result. Requests are then refused as soon as they
 * time out.
 */
export const STALLED_MS = 800;

/** Options of {@link Dispatcher}. */
export interface DispatcherOptions {
  readonly pool: WorkerPool;
  readonly clock: Clock;
  /** The NFS server counts as down after this long without a result from any worker. */
  readonly downMs: number;
  /** Called when a result arrives. The caller must then run {@link Dispatcher.deliver}. */
  readonly wake: () => void;
}

/** Called with the result of an operation. */
export type OnResult = (result: OperationResult, now: number) => void;

/**
 * Client operations in flight per worker: enough to keep it busy, few enough that urgent operations run soon.
 */
const IN_FLIGHT_MAX = 4;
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
  readonly isNeeded?: () => boolean;
}

interface Queued extends Queueing {
  readonly operation: Operation;
  readonly onResult: OnResult;
  /** Operations with the same name are never reordered. */
  readonly name: string | undefined;
}

/** One worker's queue: first in, first out, with urgent operations ahead of the rest. */
class WorkerQueue {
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

function backlogLimit({ lastMs }: WorkerState, now: number): number {
  return now - lastMs >= STALLED_MS ? STALLED_QUEUED_MAX : QUEUED_MAX;
}

interface WorkerState {
  readonly index: number;
  readonly queue: WorkerQueue;
  /** Number of operations in flight. */
  inFlight: number;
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
 * | busy | Every busy worker has made progress within {@link STALLED_MS}. |
 * | stalled | Some worker has not. Hanging requests are refused when they time out. |
 * | down | No worker has responded for `downMs`, so all kernel locks have expired. Requests fail immediately. |
 *
 * `check` enters the state `down`, and any result in `deliver` leaves it.
 */
export class Dispatcher {
  readonly #options: DispatcherOptions;
  readonly #workerStates: readonly WorkerState[];
  readonly #sent = new Map<number, { readonly worker: WorkerState; readonly onResult: OnResult }>();
  #inbox: Reply[] = [];
  /** The time of the last result from any worker, or of the first operation after all were idle. */
  #lastMs = 0;
  #isDown = false;
  #lastId = 0;

  constructor(options: DispatcherOptions) {
    this.#options = options;
    const { pool, wake } = options;
    this.#workerStates = Array.from(
      { length: pool.workerCount + 1 },
      (_, index) => ({ index, queue: new WorkerQueue(), inFlight: 0, lastMs: 0, used: false }),
    );
    pool.onReply = (_workerIndex, reply) => {
      this.#inbox.push(reply);
      if (this.#inbox.length === 1) wake();
    };
  }

  /** Whether results are waiting for {@link deliver}. */
  get hasResults(): boolean {
    return this.#inbox.length > 0;
  }

  /** Whether any busy worker is stalled. */
  get stalled(): boolean {
    const now = this.#options.clock.now();
    return this.#workerStates.some((worker) => worker.inFlight > 0 && now - worker.lastMs >= STALLED_MS);
  }

  /** Whether the server counts as down. */
  get down(): boolean {
    return this.#isDown;
  }

  /** The index of the heartbeat worker. */
  get heartbeatWorker(): number {
    return this.#options.pool.workerCount;
  }

  /**
   * Returns the worker for a name. All daemons must agree on this, because grace mark cells are assigned per
   * worker.
   */
  workerFor(name: string): number {
    const bytes = Uint8Array.from({ length: name.length }, (_, at) => name.charCodeAt(at));
    return fnv1a(bytes, 0, bytes.length) % this.#options.pool.workerCount;
  }

  /** See `Store.backlogOf`. */
  backlogOf(session: string): Promise<void> | undefined {
    const now = this.#options.clock.now();
    return this.#workerStates.values().map((worker) =>
      worker.queue.backlogOf(session, backlogLimit(worker, now))
    )
      .find(
        Boolean,
      );
  }

  /**
   * Sends an operation, bypassing the queue unless `queueing` is given. {@link deliver} invokes the callback
   * once if the server ever responds, or with `done` if the operation was dropped as no longer needed.
   */
  send(index: number, operation: Operation, onResult: OnResult = () => {}, queueing?: Queueing): void {
    const worker = this.#workerStates[index];
    assert(worker, "the worker index is in range");
    if (queueing && (worker.inFlight >= IN_FLIGHT_MAX || !worker.queue.isEmpty)) {
      const name = "name" in operation && operation.op !== "inspect" ? operation.name : undefined;
      return worker.queue.add({ ...queueing, operation, onResult, name });
    }
    const now = this.#options.clock.now();
    if (worker.inFlight++ === 0) worker.lastMs = now;
    if (this.#sent.size === 0) this.#lastMs = now;
    worker.used = true;
    const id = ++this.#lastId;
    this.#sent.set(id, { worker, onResult });
    this.#options.pool.send(index, { id, operation });
  }

  /** Delivers the results that have arrived since the last call. */
  deliver(now: number): void {
    while (this.#inbox.length > 0) {
      for (const { id, result } of this.#inbox.splice(0)) {
        const sent = this.#sent.get(id);
        assert(sent, "every result belongs to a pending operation");
        this.#sent.delete(id);
        sent.worker.inFlight--;
        sent.worker.lastMs = this.#lastMs = now;
        this.#isDown = false;
        sent.onResult(result, now);
        this.#sendQueued(sent.worker, now);
      }
    }
  }

  #sendQueued(worker: WorkerState, now: number): void {
    for (let next; worker.inFlight < IN_FLIGHT_MAX && (next = worker.queue.take());) {
      if (next.isNeeded?.() === false) next.onResult({ type: "done" }, now);
      else this.send(worker.index, next.operation, next.onResult);
    }
    worker.queue.resumeBelow(QUEUED_MAX);
  }

  /** Updates backpressure, and returns whether the NFS server has just gone down. */
  check(now: number): boolean {
    for (const worker of this.#workerStates) worker.queue.resumeBelow(backlogLimit(worker, now));
    if (this.#isDown || this.#sent.size === 0) return false;
    return this.#isDown = now - this.#lastMs >= this.#options.downMs;
  }

  /**
   * Has every worker that was used close its files, and resolves when they have. No further results are
   * delivered.
   */
  close(): Promise<void> {
    const { pool } = this.#options;
    const pendingIds = new Set<number>();
    const closed = Promise.withResolvers<void>();
    pool.onReply = (_workerIndex, { id }) => {
      if (pendingIds.delete(id) && pendingIds.size === 0) closed.resolve();
    };
    this.#workerStates.forEach(({ used, queue }, index) => {
      if (!used) return;
      for (let next = queue.take(); next; next = queue.take()) {
        if (BEFORE_CLOSE.has(next.operation.op) && next.isNeeded?.() !== false) {
          this.send(index, next.operation);
        }
      }
      pendingIds.add(++this.#lastId);
      pool.send(index, { id: this.#lastId, operation: { op: "close" } });
    });
    if (pendingIds.size === 0) closed.resolve();
    return closed.promise;
  }
}
