/**
 * The daemon's fair queue. Requests run as they arrive until they have used up the work budget. Further work
 * then waits in a FIFO queue until the runtime has polled its sockets, which renews the budget.
 *
 * A connection waits for its queued work before it submits more, so the FIFO order is a round-robin over
 * connections. See `docs/internals/design/request-path.md#scheduling`.
 *
 * @module
 */
import type { BatchClock } from "./clock.ts";
import { WORK_BUDGET_MS } from "./deadlines.ts";

/** Bounds the polls between two budgets, so that a steady stream of arrivals cannot stall the queue. */
const POLLS_MAX = 8;

export class Scheduler {
  readonly #clock: BatchClock;
  /** Resolves when the runtime has polled its sockets. */
  readonly nextPoll: () => Promise<void>;
  /** Empty unless the budget is used up or the queue is being drained. */
  readonly #queue: (() => void)[] = [];
  #budgetMs = WORK_BUDGET_MS;
  /** The monotonic time at which the running work will have used up the budget. */
  #deadlineMs = 0;

  constructor(clock: BatchClock, nextPoll: () => Promise<void>) {
    this.#clock = clock;
    this.nextPoll = nextPoll;
  }

  /** Whether the running work may continue. If not, it should submit the remainder to {@link run}. */
  get hasTime(): boolean {
    return this.#clock.running.now() < this.#deadlineMs;
  }

  /**
   * Runs `work` now and returns undefined, or queues it and returns a promise of its completion. `work` must
   * neither throw nor call this method.
   */
  run(work: () => void): Promise<void> | undefined {
    if (this.#budgetMs > 0) return void this.#execute(work);
    return new Promise((resolve) => this.#queue.push(() => resolve(void work())));
  }

  #execute(work: () => void): void {
    const now = this.#clock.running.now();
    this.#deadlineMs = now + this.#budgetMs;
    this.#clock.freeze(now);
    work();
    this.#clock.freeze(undefined);
    this.#budgetMs = this.#deadlineMs - this.#clock.running.now();
    if (this.#budgetMs <= 0) void this.#pollAndDrain();
  }

  async #pollAndDrain(): Promise<void> {
    // One poll completes at most 128 reads and writes, not necessarily the oldest. Polling until no more work
    // arrives moves the runtime's backlog into our queue, where the order is fair.
    for (let polls = 0, queued = -1; polls < POLLS_MAX && this.#queue.length > queued; polls++) {
      queued = this.#queue.length;
      await this.nextPoll();
    }
    this.#budgetMs = WORK_BUDGET_MS;
    while (this.#budgetMs > 0 && this.#queue.length > 0) this.#execute(this.#queue.shift()!);
  }
}
