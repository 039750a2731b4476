/**
 * Deadlines in binary heaps. Each entry stores its index, so it can be removed in O(log n). Locks, sessions
 * and connections have separate heaps. Each of those is itself an entry in the daemon's {@link Timers} heap,
 * so the daemon needs only one runtime timer.
 *
 * @module
 */
import { assert } from "./assert.ts";

/** How long interruptible work may run before it yields to the event loop, in milliseconds. */
export const WORK_BUDGET_MS = 3;

/** An entry with a deadline. `heapIndex` is -1 while the entry is not in a heap. */
export interface Timed {
  /** When it is due, in monotonic milliseconds. Do not change this while the entry is in a heap. */
  dueMs: number;
  heapIndex: number;
}

/** Scheduled work. */
export interface Task extends Timed {
  /** Does all work that is due. */
  run(now: number): void;
}

/** A heap of entries, ordered by their deadlines. */
export class Heap<T extends Timed> {
  readonly #heap: T[] = [];

  /** The number of entries. */
  get size(): number {
    return this.#heap.length;
  }

  /** Returns the earliest deadline in monotonic milliseconds, or Infinity when there is none. */
  nextMs(): number {
    return this.#heap[0]?.dueMs ?? Infinity;
  }

  /** Adds an entry, which must not already be in a heap. */
  add(entry: T): void {
    assert(entry.heapIndex === -1, "a deadline is in one heap at most");
    assert(Number.isFinite(entry.dueMs), "a deadline is finite");
    this.#heap.push(entry);
    this.#siftUp(this.#heap.length - 1, entry);
  }

  /** Removes an entry. Does nothing if the entry is not in any heap. */
  remove(entry: T): void {
    const index = entry.heapIndex;
    if (index === -1) return;
    assert(this.#heap[index] === entry, "heapIndex matches the entry's position");
    entry.heapIndex = -1;
    const last = this.#heap.pop() as T;
    if (last === entry) return;
    if (index > 0 && last.dueMs < this.#at((index - 1) >> 1).dueMs) this.#siftUp(index, last);
    else this.#siftDown(index, last);
  }

  /** Removes and returns the earliest entry that is due at `now`, or undefined. */
  takeDue(now: number): T | undefined {
    const first = this.#heap[0];
    if (first === undefined || first.dueMs > now) return undefined;
    this.remove(first);
    return first;
  }

  #at(index: number): T {
    return this.#heap[index] as T;
  }

  #place(index: number, entry: T): void {
    this.#heap[index] = entry;
    entry.heapIndex = index;
  }

  #siftUp(index: number, entry: T): void {
    while (index > 0) {
      const parent = (index - 1) >> 1;
      if (this.#at(parent).dueMs <= entry.dueMs) break;
      this.#place(index, this.#at(parent));
      index = parent;
    }
    this.#place(index, entry);
  }

  #siftDown(index: number, entry: T): void {
    const size = this.#heap.length;
    for (;;) {
      let child = 2 * index + 1;
      if (child >= size) break;
      if (child + 1 < size && this.#at(child + 1).dueMs < this.#at(child).dueMs) child++;
      if (this.#at(child).dueMs >= entry.dueMs) break;
      this.#place(index, this.#at(child));
      index = child;
    }
    this.#place(index, entry);
  }
}

/**
 * A daemon's scheduled tasks.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const timers = new Timers();
 * let ran = 0;
 * timers.set({ dueMs: Infinity, heapIndex: -1, run: (now) => void (ran = now) }, 100);
 * timers.run(99);
 * equal(ran, 0);
 * timers.run(100);
 * equal(ran, 100);
 * ```
 */
export class Timers extends Heap<Task> {
  /** Reads the real monotonic time, which keeps advancing during a batch. */
  readonly #runningMs: () => number;
  /** When the running task's work budget is spent. */
  #taskEndsMs = 0;

  /** The default clock never advances, so work is never interrupted. */
  constructor(runningMs: () => number = () => 0) {
    super();
    this.#runningMs = runningMs;
  }

  /** Schedules or reschedules a task. Infinity cancels it. */
  set(task: Task, dueMs: number): void {
    if (task.dueMs === dueMs && (task.heapIndex === -1) === (dueMs === Infinity)) return;
    this.remove(task);
    task.dueMs = dueMs;
    if (dueMs !== Infinity) this.add(task);
  }

  /** Runs all tasks that are due. A task that is due again after it has run waits for the next call. */
  run(now: number): void {
    const due: Task[] = [];
    for (let task = this.takeDue(now); task; task = this.takeDue(now)) due.push(task);
    for (const task of due) {
      this.#taskEndsMs = this.#runningMs() + WORK_BUDGET_MS;
      task.run(now);
    }
  }

  /** Whether both the batch that started at `now` and the running task have spent their work budget. */
  isOverBudget(now: number): boolean {
    return this.#runningMs() >= Math.max(now + WORK_BUDGET_MS, this.#taskEndsMs);
  }
}

/** A heap of deadlines that schedules itself in {@link Timers} for its earliest entry. */
export class Deadlines<T extends Timed> extends Heap<T> implements Task {
  dueMs = Infinity;
  heapIndex = -1;
  readonly #timers: Timers;
  readonly #expire: (entry: T, now: number) => void;

  /** `expire` is called with each entry that is due, after its removal from the heap. */
  constructor(timers: Timers, expire: (entry: T, now: number) => void) {
    super();
    this.#timers = timers;
    this.#expire = expire;
  }

  override add(entry: T): void {
    super.add(entry);
    if (entry.dueMs < this.dueMs) this.#timers.set(this, entry.dueMs);
  }

  override remove(entry: T): void {
    const isFirst = entry.dueMs === this.dueMs;
    super.remove(entry);
    if (isFirst) this.#timers.set(this, this.nextMs());
  }

  /** Expires due entries in order until the work budget is spent. The rest stay due for the next call. */
  run(now: number): void {
    for (let entry = this.takeDue(now); entry; entry = this.takeDue(now)) {
      this.#expire(entry, now);
      if (this.#timers.isOverBudget(now)) break;
    }
    this.#timers.set(this, this.nextMs());
  }
}
