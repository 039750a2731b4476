/**
 * The counters and histograms behind the lock and store metrics. Pure.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../client/protocol/codes.ts";
import { LOSS_OUTCOMES } from "../../client/protocol/history.ts";
import type { LockKind, LossReason } from "../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { ERRNO, lockRefused } from "../../ffi/errno.ts";
import type { FileStatus, LockFileCalls, LockType, OpenMode } from "../../ffi/file_calls.ts";
import type { Streak } from "../lock/blocking/turned_away.ts";
import type { RefusedCommand, TableObserver } from "../lock/observer.ts";
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import { Conversion, type LockRequest, requestOf, type Waiter } from "../lock/request.ts";
import type { Acquire, Ending } from "../lock/commands.ts";
import { NameClasses } from "./name_classes.ts";

/** The possible results of a lock request or a conversion. */
export const RESULTS = [
  "granted",
  "timeout",
  "busy",
  "cancelled",
  "superseded",
  "deadlock",
  "denied",
  "limit",
  "draining",
  "unavailable",
  "session_ended",
  "error",
] as const;

export type Result = typeof RESULTS[number];

const RESULT_OF: Readonly<Partial<Record<ErrorCode, Result>>> = {
  DENIED: "denied",
  LIMIT: "limit",
  DRAINING: "draining",
  STORE_UNAVAILABLE: "unavailable",
};

/** Maps an error code to a result label. `error` covers invalid requests and internal errors. */
export function resultOf(code: ErrorCode): Result {
  return RESULT_OF[code] ?? "error";
}

const RESULT_OF_OUTCOME: Readonly<Partial<Record<Ending["outcome"], Result>>> = {
  "timed-out": "timeout",
  "busy": "busy",
  "cancelled": "cancelled",
  "superseded": "superseded",
  "deadlock": "deadlock",
  "server-stopped": "draining",
};

/** Maps the end of a request that was not granted to a result label. */
export function resultOfWait({ outcome, why }: Ending): Result {
  if (outcome === "failed") return resultOf(why as ErrorCode);
  return RESULT_OF_OUTCOME[outcome] ?? "session_ended";
}

/** Returns why a lock was lost, or undefined if its holder has given it up. */
export function lossOf({ outcome }: Ending): LossReason | undefined {
  if (outcome !== "server-stopped" && !LOSS_OUTCOMES.includes(outcome)) return undefined;
  if (outcome === "broken" || outcome === "expired" || outcome === "max-hold") return outcome;
  return outcome === "revoked" ? "store" : "session";
}

/** Histogram bucket bounds for wait and hold times, in seconds. */
const WAIT_BOUNDS = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 1_800];
const HOLD_BOUNDS = [0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 1_800, 3_600, 86_400];

const MODE_INDEX = Object.fromEntries(MODES.map((mode, index) => [mode, index])) as Record<Mode, number>;
const MODE_COUNT = MODES.length;

/** The values of the `kind` label, which ordinary locks do not have. */
export const KINDS = [undefined, "lease", "job", "leader"] as const;

/** One combination of the `mode`, `class` and `kind` labels. The modes of a class and kind are adjacent. */
export interface Cell {
  readonly mode: Mode;
  readonly className: string;
  readonly kind: LockKind | undefined;
}

/** How many locks or waits there are in each cell, and the age of the oldest. */
export interface Census {
  readonly counts: number[];
  readonly oldestMs: number[];
}

/**
 * Counts what happens in the lock table. A lock on several names counts once, in the class of its first name.
 * A lock that is only kept for its minimum hold does not count.
 */
export class LockCounters implements TableObserver {
  /** Time from request to grant, per cell. */
  readonly waits = new Histogram(WAIT_BOUNDS);
  /** Time from grant to release or loss, in the cell of the lock's final mode. */
  readonly holds = new Histogram(HOLD_BOUNDS);
  /** Locks that ended without a release, by reason, for each of {@link KINDS}. */
  readonly losses = KINDS.map((): Record<LossReason, number> => {
    return { store: 0, broken: 0, expired: 0, "max-hold": 0, session: 0 };
  });
  /** Number of conversions, by result. */
  readonly conversions = byResult(() => 0);
  /** Number of deadlocks, by the class of the request or conversion that failed. */
  readonly deadlocks: Map<string, number>;
  /** All cells, in the order of their indices. */
  readonly cells: readonly Cell[];
  readonly #classes: NameClasses;
  readonly #clock: Clock;
  readonly #results: Readonly<Record<Result, Float64Array>>;

  constructor(clock: Clock, classes: NameClasses = new NameClasses([])) {
    this.#clock = clock;
    this.#classes = classes;
    this.deadlocks = new Map(classes.names.map((className) => [className, 0]));
    this.cells = classes.names.flatMap((className) =>
      KINDS.flatMap((kind) => MODES.map((mode) => ({ mode, className, kind })))
    );
    this.#results = byResult(() => new Float64Array(this.cells.length));
  }

  /** Returns how many acquires in a cell had the given result. */
  resultsIn(cell: number, result: Result): number {
    return this.#results[result][cell] ?? 0;
  }

  get grants(): number {
    return this.#results.granted.reduce((sum, count) => sum + count, 0);
  }

  /**
   * Starts a count of the current locks and waits, which include conversions. Pass each request to `count`.
   * `blocking` has the obstacles of `streaks`, with their age when they last turned a request away.
   */
  census(streaks: readonly Streak[]): Readonly<Record<"held" | "waiting" | "blocking", Census>> & {
    count(request: LockRequest): void;
  } {
    const empty = () => ({ counts: this.cells.map(() => 0), oldestMs: this.cells.map(() => 0) });
    const [held, waiting, blocking] = [empty(), empty(), empty()];
    const now = this.#clock.now();
    const add = ({ counts, oldestMs }: Census, cell: number, sinceMs: number, untilMs = now) => {
      counts[cell]!++;
      oldestMs[cell] = Math.max(oldestMs[cell]!, untilMs - sinceMs);
    };
    const count = ({ command, kind, entry, state, sinceMs, conversion, isKept }: LockRequest) => {
      if (isKept || state === "ended") return;
      add(state === "held" ? held : waiting, this.#cellOf(command, kind, entry.mode), sinceMs);
      if (conversion) add(waiting, this.#cellOf(command, kind, conversion.mode), conversion.sinceMs);
    };
    for (const { obstacle, sinceMs, refusals } of streaks) {
      const { waiter, atMs } = refusals.at(-1)!;
      const { command, kind, entry } = obstacle.entries[0]?.request ?? requestOf(waiter);
      add(blocking, this.#cellOf(command, kind, entry.mode), sinceMs, atMs);
    }
    return { held, waiting, blocking, count };
  }

  onRefused(command: RefusedCommand, { code }: Fault): void {
    if ("names" in command) {
      this.#results[resultOf(code)][this.#cellOf(command, command.kind, command.mode)]!++;
    } else this.conversions[resultOf(code)]++;
  }

  onGrant({ command, kind, isKept }: LockRequest, waitedMs: number): void {
    if (isKept) return;
    const cell = this.#cellOf(command, kind, command.mode);
    this.#results.granted[cell]!++;
    this.waits.record(cell, waitedMs / 1_000);
  }

  onConvert(): void {
    this.conversions.granted++;
  }

  onEnd(waiter: Waiter, ending: Ending): void {
    if (ending.outcome === "deadlock") this.#countDeadlock(waiter);
    if (waiter instanceof Conversion) {
      this.conversions[resultOfWait(ending)]++;
      return;
    }
    const { command, kind, entry, state, sinceMs, isKept } = waiter;
    if (state !== "held") this.#results[resultOfWait(ending)][this.#cellOf(command, kind, command.mode)]!++;
    if (state !== "held" || isKept) return;
    this.holds.record(this.#cellOf(command, kind, entry.mode), (this.#clock.now() - sinceMs) / 1_000);
    const loss = lossOf(ending);
    if (loss) this.losses[KINDS.indexOf(kind)]![loss]++;
  }

  /** Counts a lock that a recovery has ended. */
  onRevoked(kind: LockKind | undefined): void {
    this.losses[KINDS.indexOf(kind)]!.store++;
  }

  #countDeadlock(waiter: Waiter): void {
    const className = this.#classes.names[this.#classes.of(requestOf(waiter).command.names[0]!)]!;
    this.deadlocks.set(className, this.deadlocks.get(className)! + 1);
  }

  #cellOf({ names }: Pick<Acquire, "names">, kind: LockKind | undefined, mode: Mode): number {
    return (this.#classes.of(names[0]!) * KINDS.length + KINDS.indexOf(kind)) * MODE_COUNT + MODE_INDEX[mode];
  }
}

function byResult<T>(make: () => T): Record<Result, T> {
  return Object.fromEntries(RESULTS.map((result) => [result, make()])) as Record<Result, T>;
}

/** The histogram of one cell. */
export interface HistogramSnapshot {
  /** Cumulative bucket counts. The last bucket is +Inf. */
  readonly cumulated: readonly number[];
  readonly sum: number;
  readonly count: number;
}

/**
 * A set of duration histograms, indexed by cell (label combination). Recording a value only updates an array,
 * which is cheap enough to do for every lock.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * const waits = new Histogram([0.1, 1]);
 * waits.record(0, 0.05);
 * waits.record(0, 7);
 * deepEqual(waits.of(0), { cumulated: [1, 1, 2], sum: 7.05, count: 2 });
 * ```
 */
export class Histogram {
  /** Upper bucket bounds in seconds, ascending. */
  readonly bounds: readonly number[];
  /** Per cell, allocated on first use: the non-cumulative bucket counts, followed by the sum. */
  readonly #cells: (Float64Array | undefined)[] = [];

  constructor(bounds: readonly number[]) {
    assert(bounds.every((bound, index) => index === 0 || bound > (bounds[index - 1] ?? 0)), "bounds rise");
    this.bounds = bounds;
  }

  /** Adds one duration, in seconds. */
  record(cell: number, seconds: number): void {
    const { bounds } = this;
    const counts = this.#cells[cell] ??= new Float64Array(bounds.length + 2);
    let index = 0;
    while (index < bounds.length && seconds > (bounds[index] as number)) index++;
    (counts[index] as number)++;
    (counts[bounds.length + 1] as number) += seconds;
  }

  /** Returns the histogram of a cell; undefined when it is empty. */
  of(cell: number): HistogramSnapshot | undefined {
    const counts = this.#cells[cell];
    if (!counts) return undefined;
    let count = 0;
    const cumulated = [...counts.subarray(0, -1)].map((between) => count += between);
    return { cumulated, sum: counts[counts.length - 1] ?? 0, count };
  }

  /** The indices of cells with values. */
  *cells(): Generator<number> {
    for (const index of this.#cells.keys()) if (this.#cells[index]) yield index;
  }
}

/** Bucket bounds for store operations, in seconds: from a page cache hit to a near timeout. */
const OPERATION_BOUNDS = [0.000_1, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5];

/** Counters for one kind of store operation. */
export class OperationCounters {
  ok = 0;
  /** Operations that hit another process's lock. This is contention, not an error. */
  refused = 0;
  failed = 0;
  /** Empty for operations that are too cheap to be worth timing. */
  readonly durations = new Histogram(OPERATION_BOUNDS);
}

export interface TimedOperation {
  readonly operation: string;
  readonly outcome: "ok" | "refused" | "failed";
  readonly seconds: number;
}

/**
 * Counters for a small, fixed set of store operations such as `open`. A store looks up each operation's
 * counters once and increments them directly.
 */
export class StoreCounters {
  readonly #operations = new Map<string, OperationCounters>();

  /** Returns the counters for an operation, creating them on first use. */
  operation(kind: string): OperationCounters {
    let operation = this.#operations.get(kind);
    if (!operation) this.#operations.set(kind, operation = new OperationCounters());
    return operation;
  }

  /** Counts an operation that its caller has timed. */
  record({ operation: kind, outcome, seconds }: TimedOperation): void {
    const operation = this.operation(kind);
    operation[outcome]++;
    operation.durations.record(0, seconds);
  }

  get all(): ReadonlyMap<string, OperationCounters> {
    return this.#operations;
  }
}

/** The values of the `operation` label. */
const CALLS = ["open", "close", "lock", "query", "status", "unlink"] as const;

/**
 * Wraps the system calls on lock files to count them. Only calls that may block on the disk are timed. For
 * the rest, reading the clock twice would cost as much as the call.
 */
export class CountedCalls implements LockFileCalls {
  readonly #calls: LockFileCalls;
  readonly #clock: Clock;
  readonly #counts: Readonly<Record<typeof CALLS[number], OperationCounters>>;

  constructor(calls: LockFileCalls, counters: StoreCounters, clock: Clock) {
    this.#calls = calls;
    this.#clock = clock;
    const counts = CALLS.map((call) => [call, counters.operation(call)]);
    this.#counts = Object.fromEntries(counts) as Record<typeof CALLS[number], OperationCounters>;
  }

  open(path: string, mode: OpenMode): number {
    const startMs = this.#clock.now();
    const result = this.#calls.open(path, mode);
    // ENOENT and EEXIST are expected results, not failures.
    const isExpected = result === -ERRNO.ENOENT || result === -ERRNO.EEXIST;
    return this.#timed(this.#counts.open, startMs, isExpected ? 0 : result, result);
  }

  close(fd: number): number {
    return count(this.#counts.close, this.#calls.close(fd));
  }

  tryLock(fd: number, type: LockType, start: number, length: number): number {
    const result = this.#calls.tryLock(fd, type, start, length);
    if (result >= 0) this.#counts.lock.ok++;
    else if (lockRefused(-result)) this.#counts.lock.refused++;
    else this.#counts.lock.failed++;
    return result;
  }

  conflicting(...args: Parameters<LockFileCalls["conflicting"]>): number {
    return count(this.#counts.query, this.#calls.conflicting(...args));
  }

  statusAt(path: string, into: FileStatus): number {
    const result = this.#calls.statusAt(path, into);
    count(this.#counts.status, result === -ERRNO.ENOENT ? 0 : result);
    return result;
  }

  status(fd: number, into: FileStatus): number {
    return count(this.#counts.status, this.#calls.status(fd, into));
  }

  unlink(path: string): number {
    const startMs = this.#clock.now();
    const result = this.#calls.unlink(path);
    return this.#timed(this.#counts.unlink, startMs, result === -ERRNO.ENOENT ? 0 : result, result);
  }

  #timed(operation: OperationCounters, startMs: number, outcome: number, result: number): number {
    count(operation, outcome);
    operation.durations.record(0, (this.#clock.now() - startMs) / 1_000);
    return result;
  }
}

function count(operation: OperationCounters, result: number): number {
  if (result >= 0) operation.ok++;
  else operation.failed++;
  return result;
}
