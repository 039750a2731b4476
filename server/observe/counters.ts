/**
 * The counters and histograms behind the lock and store metrics. Pure.
 *
 * @module
 */
import type { ErrorCode } from "../../client/protocol/codes.ts";
import type { LossReason } from "../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { ERRNO, lockRefused } from "../../ffi/errno.ts";
import type { FileCalls, FileStatus, LockType, OpenMode } from "../../ffi/file_calls.ts";
import { assert } from "../runtime/assert.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import type { Clock } from "../runtime/clock.ts";
import type { RestoredRequest } from "../lock/request.ts";
import type { Observer } from "../session/sessions.ts";
import type { Acquire, Convert, Effect, SessionId } from "../lock/commands.ts";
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
  TIMEOUT: "timeout",
  BUSY: "busy",
  CANCELLED: "cancelled",
  SUPERSEDED: "superseded",
  DEADLOCK: "deadlock",
  DENIED: "denied",
  UNAUTHENTICATED: "denied",
  LIMIT: "limit",
  DRAINING: "draining",
  STORE_UNAVAILABLE: "unavailable",
};

/** Maps an error code to a result label. `error` covers invalid requests and internal errors. */
export function resultOf(code: ErrorCode): Result {
  return RESULT_OF[code] ?? "error";
}

/** Histogram bucket bounds for wait and hold times, in seconds. */
const WAIT_BOUNDS = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 1_800];
const HOLD_BOUNDS = [0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 1_800, 3_600, 86_400];

const MODE_INDEX = Object.fromEntries(MODES.map((mode, index) => [mode, index])) as Record<Mode, number>;
const MODE_COUNT = MODES.length;

/** A waiting request or a held lock. */
interface TrackedRequest {
  readonly isConvert: boolean;
  isHeld: boolean;
  /** The index of the {@link Cell} that currently counts this request. */
  cell: number;
  /** When the wait, or the hold, began. */
  sinceMs: number;
}

/** One combination of the `mode` and `class` labels. */
export interface Cell {
  readonly mode: Mode;
  readonly className: string;
}

/**
 * Counts lock activity by observing session requests and their effects, which works the same for every store
 * and protocol. A lock on several names counts once, in the class of its first name.
 *
 * ```text
 *   request ──▶ WAITING ──▶ HELD ──▶ removed      [granted; then released, lost, cancelled or session closed]
 *                  └───────────────▶ removed      [refused, converted or session closed]
 * ```
 *
 * The requests of a session that was restored from the journal start in the state that they had before.
 */
export class LockCounters implements Observer {
  /** Time from request to grant, per cell. */
  readonly waits = new Histogram(WAIT_BOUNDS);
  /** Time from grant to release or loss, in the cell of the lock's final mode. */
  readonly holds = new Histogram(HOLD_BOUNDS);
  /** Locks that ended without a release, by reason. */
  readonly losses: Record<LossReason, number> = {
    store: 0,
    broken: 0,
    expired: 0,
    "max-hold": 0,
    session: 0,
  };
  /** Number of conversions, by result. */
  readonly conversions = byResult(() => 0);
  /** Number of successful breaks. */
  breaks = 0;
  /** All cells, in the order of their indices. */
  readonly cells: readonly Cell[];
  readonly #classes: NameClasses;
  readonly #held: Int32Array;
  readonly #waiting: Int32Array;
  readonly #results: Readonly<Record<Result, Float64Array>>;
  readonly #requests = new Map<SessionId, ChurnMap<number, TrackedRequest>>();

  constructor(classes: NameClasses = new NameClasses([])) {
    this.#classes = classes;
    this.cells = classes.names.flatMap((className) => MODES.map((mode) => ({ mode, className })));
    const { length } = this.cells;
    this.#held = new Int32Array(length);
    this.#waiting = new Int32Array(length);
    this.#results = byResult(() => new Float64Array(length));
  }

  /** All classes, in the order of their indices. */
  get classNames(): readonly string[] {
    return this.#classes.names;
  }

  /** Returns the number of locks in a cell. */
  heldIn(cell: number): number {
    return this.#held[cell] ?? 0;
  }

  /** Returns the number of waiting requests in a cell, including conversions. */
  waitingIn(cell: number): number {
    return this.#waiting[cell] ?? 0;
  }

  /** Returns how many acquires in a cell had the given result. */
  resultsIn(cell: number, result: Result): number {
    return this.#results[result][cell] ?? 0;
  }

  get grants(): number {
    return this.#results.granted.reduce((sum, count) => sum + count, 0);
  }

  /** Returns the age of the oldest waiter or held lock for each class index, or 0 if there is none. */
  oldestMs(what: "waiting" | "held", now: number): number[] {
    const oldest = this.classNames.map(() => 0);
    if (!this.#countsOf(what === "held").some((count) => count > 0)) return oldest;
    for (const requests of this.#requests.values()) {
      for (const { isHeld, cell, sinceMs } of requests.values()) {
        const index = Math.floor(cell / MODE_COUNT);
        if (isHeld === (what === "held")) oldest[index] = Math.max(oldest[index] ?? 0, now - sinceMs);
      }
    }
    return oldest;
  }

  onAcquire({ session, request, names, mode }: Acquire, now: number): void {
    const cell = this.#cellOf(names, mode);
    this.#begin(session, request, { isConvert: false, isHeld: false, cell, sinceMs: now });
  }

  onRestore(session: SessionId, requests: readonly RestoredRequest[]): void {
    for (const { request, names, mode, isConvert, isHeld, sinceMs } of requests) {
      this.#begin(session, request, { isConvert, isHeld, cell: this.#cellOf(names, mode), sinceMs });
    }
  }

  onConvert({ session, request, lock, mode }: Convert, now: number): void {
    const held = this.#requests.get(session)?.get(lock);
    if (!held?.isHeld) return;
    const cell = held.cell - held.cell % MODE_COUNT + MODE_INDEX[mode];
    this.#begin(session, request, { isConvert: true, isHeld: false, cell, sinceMs: now });
  }

  onEffect(effect: Effect, now: number): void {
    const { session } = effect;
    switch (effect.type) {
      case "granted": {
        const tracked = this.#requests.get(session)?.get(effect.request);
        // A grant repeated for a retry has already been counted.
        if (!tracked || tracked.isHeld) return;
        this.#recordResult(tracked, "granted");
        this.waits.record(tracked.cell, (now - tracked.sinceMs) / 1_000);
        tracked.isHeld = true;
        tracked.sinceMs = now;
        (this.#held[tracked.cell] as number)++;
        return;
      }
      case "refused":
        return this.#endWait(session, effect.request, resultOf(effect.code));
      case "converted": {
        this.#endWait(session, effect.request, "granted");
        const tracked = this.#requests.get(session)?.get(effect.lock);
        if (!tracked?.isHeld) return;
        (this.#held[tracked.cell] as number)--;
        tracked.cell += MODE_INDEX[effect.mode] - tracked.cell % MODE_COUNT;
        (this.#held[tracked.cell] as number)++;
        return;
      }
      case "released":
        return this.#endHold(session, effect.lock, now);
      case "cancelled":
        return effect.was === "held" ? this.#endHold(session, effect.target, now) : undefined;
      case "lost":
        this.losses[effect.reason]++;
        return this.#endHold(session, effect.lock, now);
      case "broken":
        this.breaks++;
    }
  }

  onSessionEnd(session: SessionId, now: number, isResumable: boolean): void {
    for (const [request, { isHeld, cell }] of [...this.#requests.get(session) ?? []]) {
      if (isResumable) {
        (this.#countsOf(isHeld)[cell] as number)--;
        continue;
      }
      if (isHeld) this.losses.session++;
      this.#endHold(session, request, now);
      this.#endWait(session, request, "session_ended");
    }
    this.#requests.delete(session);
  }

  /** Asserts that the gauges match the tracked requests. */
  checkInvariants(): void {
    const requests = [...this.#requests.values()].flatMap((ofSession) => [...ofSession.values()]);
    this.cells.forEach((_, cell) => {
      const here = requests.filter((tracked) => tracked.cell === cell);
      assert(this.heldIn(cell) === here.filter(({ isHeld }) => isHeld).length, "held locks are counted");
      assert(this.waitingIn(cell) === here.filter(({ isHeld }) => !isHeld).length, "waits are counted");
    });
    assert(
      !requests.some(({ isConvert, isHeld }) => isConvert && isHeld),
      "completed conversions are not tracked",
    );
  }

  /** Adds a request, unless it is a retry. */
  #begin(session: SessionId, request: number, tracked: TrackedRequest): void {
    let requests = this.#requests.get(session);
    if (!requests) this.#requests.set(session, requests = new ChurnMap());
    if (requests.has(request)) return;
    requests.set(request, tracked);
    (this.#countsOf(tracked.isHeld)[tracked.cell] as number)++;
  }

  #countsOf(isHeld: boolean): Int32Array {
    return isHeld ? this.#held : this.#waiting;
  }

  #cellOf(names: readonly string[], mode: Mode): number {
    return this.#classes.of(names[0] ?? "") * MODE_COUNT + MODE_INDEX[mode];
  }

  #recordResult({ cell, isConvert }: TrackedRequest, result: Result): void {
    (this.#waiting[cell] as number)--;
    if (isConvert) this.conversions[result]++;
    else (this.#results[result][cell] as number)++;
  }

  /** Records the result of a waiting request that does not become a held lock, and stops tracking it. */
  #endWait(session: SessionId, request: number, result: Result): void {
    const requests = this.#requests.get(session);
    const tracked = requests?.get(request);
    if (!tracked || tracked.isHeld) return;
    requests?.delete(request);
    this.#recordResult(tracked, result);
  }

  /** Records a lock's hold time and stops tracking it. Ignores requests that hold no lock. */
  #endHold(session: SessionId, lock: number, now: number): void {
    const requests = this.#requests.get(session);
    const tracked = requests?.get(lock);
    if (!tracked?.isHeld) return;
    requests?.delete(lock);
    (this.#held[tracked.cell] as number)--;
    this.holds.record(tracked.cell, (now - tracked.sinceMs) / 1_000);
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
 * Counters for a small, fixed set of store operations such as `sync`. A store looks up each operation's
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
const CALLS = ["open", "close", "lock", "query", "read", "write", "sync", "status", "unlink"] as const;

/**
 * Wraps a directory store's system calls to count them. Only calls that may block on the disk are timed. For
 * the rest, reading the clock twice would cost as much as the call.
 */
export class CountedCalls implements FileCalls {
  readonly #calls: FileCalls;
  readonly #clock: Clock;
  readonly #counts: Readonly<Record<typeof CALLS[number], OperationCounters>>;

  constructor(calls: FileCalls, counters: StoreCounters, clock: Clock) {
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

  conflicting(...args: Parameters<FileCalls["conflicting"]>): number {
    return count(this.#counts.query, this.#calls.conflicting(...args));
  }

  read(fd: number, into: Uint8Array<ArrayBuffer>, offset: number): number {
    return count(this.#counts.read, this.#calls.read(fd, into, offset));
  }

  write(fd: number, from: Uint8Array<ArrayBuffer>, offset: number): number {
    return count(this.#counts.write, this.#calls.write(fd, from, offset));
  }

  sync(fd: number): number {
    const startMs = this.#clock.now();
    const result = this.#calls.sync(fd);
    return this.#timed(this.#counts.sync, startMs, result, result);
  }

  statusAt(path: string, into: FileStatus): number {
    const result = this.#calls.statusAt(path, into);
    count(this.#counts.status, result === -ERRNO.ENOENT ? 0 : result);
    return result;
  }

  status(fd: number, into: FileStatus): number {
    return count(this.#counts.status, this.#calls.status(fd, into));
  }

  links(fd: number): number {
    return count(this.#counts.status, this.#calls.links(fd));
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
