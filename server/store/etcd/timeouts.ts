/**
 * The deadlines of the etcd store. They share one heap, so that they are handled in order.
 *
 * @module
 */
import { runningOf } from "../../runtime/clock.ts";
import { Heap, WORK_BUDGET_MS } from "../../runtime/deadlines.ts";
import type { Waiter } from "../../lock/request.ts";
import type { BackgroundWork } from "./background.ts";
import type { LocalConversion, LocalRequest, Reply } from "./requests.ts";
import { type EtcdSessions, type EtcdSessionsOptions, RESPONSE_TIMEOUT_MS } from "./sessions.ts";

/**
 * If etcd is unresponsive, a request gets its response at most this long after its wait timeout, even with
 * `wait: 0`.
 */
export const RESPONSE_SLACK_MS = 900;

/** A local request, conversion or command, or the wait of any daemon (see `Cleanup.watchWait`). */
export type Due = LocalRequest | LocalConversion | Reply | Waiter;

/** Owns the deadline heap. */
export class Timeouts {
  readonly #heap: Heap<Due>;
  /** Requests whose deadline was extended because etcd is busy. They expire once etcd stops responding. */
  readonly #undecided = new Set<Due>();
  /** Set while due deadlines wait for the event loop, because they have spent the work budget. */
  #isYielding = false;
  readonly #options: Pick<EtcdSessionsOptions, "clock" | "wake">;
  readonly #sessions: EtcdSessions;
  readonly #work: BackgroundWork;

  constructor(
    options: Pick<EtcdSessionsOptions, "clock" | "wake">,
    sessions: EtcdSessions,
    work: BackgroundWork,
  ) {
    // etcd responses arrive outside batches, so a new deadline must wake the daemon.
    this.#heap = new Heap(options.wake);
    this.#options = options;
    this.#sessions = sessions;
    this.#work = work;
  }

  get nextDueMs(): number {
    if (this.#isYielding) return Infinity;
    return Math.min(this.#heap.nextMs(), this.#undecided.size > 0 ? this.unresponsiveAtMs : Infinity);
  }

  /** The time at which etcd is considered unresponsive, unless a response arrives first. */
  get unresponsiveAtMs(): number {
    return this.#sessions.lastResponseMs + RESPONSE_SLACK_MS;
  }

  add(entry: Due): void {
    this.#heap.add(entry);
  }

  remove(entry: Due): void {
    this.#heap.remove(entry);
    this.#undecided.delete(entry);
  }

  /** Replaces an entry's deadline. Infinity cancels it. */
  set(entry: Due, dueMs: number): void {
    this.remove(entry);
    entry.dueMs = dueMs;
    if (dueMs !== Infinity) this.add(entry);
  }

  /**
   * Sets the response deadline of a request being withdrawn, without extending an earlier deadline [I-17].
   */
  setResponseDeadline(request: LocalRequest | LocalConversion): void {
    const now = this.#options.clock.now();
    // The wait timeout does not count as a response deadline.
    const hasDeadline = request.dueMs > now && request.dueMs !== request.waitEndsMs;
    this.set(request, Math.min(now + RESPONSE_SLACK_MS, hasDeadline ? request.dueMs : Infinity));
  }

  /**
   * Extends a pending request's deadline, even with `wait: 0`, as long as etcd is responding to other calls.
   * Returns false if the request must get its response now.
   */
  extend(request: LocalRequest | LocalConversion, waitMs: number, now: number): boolean {
    const endMs = request.waitEndsMs + (waitMs === 0 ? RESPONSE_TIMEOUT_MS : RESPONSE_SLACK_MS);
    if (now >= Math.min(endMs, this.unresponsiveAtMs)) return false;
    this.set(request, endMs);
    this.#undecided.add(request);
    return true;
  }

  /** Passes the entries that are due to `onDue`, until the work budget is spent. */
  tick(now: number, onDue: (entry: Due) => void): void {
    if (this.#isYielding) return;
    if (now >= this.unresponsiveAtMs) { for (const request of this.#undecided) this.set(request, now); }
    const clock = runningOf(this.#options.clock);
    const endMs = clock.now() + WORK_BUDGET_MS;
    for (let due = this.#heap.takeDue(now); due; due = this.#heap.takeDue(now)) {
      onDue(due);
      if (clock.now() >= endMs) return void this.#work.run(this.#yield());
    }
  }

  /** Returning from {@link tick} is not enough to yield: every effect causes another tick in a microtask. */
  async #yield(): Promise<void> {
    this.#isYielding = true;
    await this.#work.pause(0);
    this.#isYielding = false;
    this.#options.wake();
  }
}
