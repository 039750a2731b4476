/**
 * Background tasks with pauses between their attempts. All of them can be awaited, and pauses end when the
 * store closes.
 *
 * @module
 */

/** How often the pause between two attempts is doubled at most. */
const REST_DOUBLINGS_MAX = 5;
/** After so many tasks that are paced, the sockets have a turn. */
const PACED_MAX = 64;

/** The background tasks of one store. */
export class BackgroundWork {
  isClosed = false;
  readonly #restMs: number;
  readonly #onBroken: (error: unknown) => void;
  readonly #running = new Set<Promise<unknown>>();
  readonly #pauses = new Set<() => void>();
  #paced = Promise.resolve();
  #pacedCount = 0;

  /** `restMs` is the first pause; `onBroken` is called with internal errors. */
  constructor(restMs: number, onBroken: (error: unknown) => void) {
    this.#restMs = restMs;
    this.#onBroken = onBroken;
  }

  /** Whether no task is running. */
  get isIdle(): boolean {
    return this.#running.size === 0;
  }

  /** Runs a task. Never rejects. */
  run<T>(work: Promise<T>): Promise<T | undefined> {
    const done = work.catch((error) => {
      if (!this.isClosed) this.#onBroken(error);
      return undefined;
    }).finally(() => this.#running.delete(done));
    this.#running.add(done);
    return done;
  }

  /** Waits before the next attempt, after `attempt` + 1 failed ones: longer each time. */
  rest(attempt: number): Promise<void> {
    const mostMs = this.#restMs * 2 ** Math.min(attempt, REST_DOUBLINGS_MAX);
    return this.pause(mostMs * (0.5 + Math.random() / 2));
  }

  /** Resolves after `ms` milliseconds, or when the store closes. */
  pause(ms: number): Promise<void> {
    if (this.isClosed) return Promise.resolve();
    return new Promise((resolve) => {
      const done = () => {
        clearTimeout(timer);
        this.#pauses.delete(done);
        resolve();
      };
      const timer = setTimeout(done, ms);
      this.#pauses.add(done);
    });
  }

  /** Resolves in the order of the calls, with pauses: thousands of tasks may be able to go on at once. */
  pace(): Promise<void> {
    return this.#paced = this.#paced.then(() => ++this.#pacedCount % PACED_MAX ? undefined : this.pause(1));
  }

  /** Resolves when no task is running. */
  async settled(): Promise<void> {
    while (this.#running.size > 0 && !this.isClosed) await Promise.all(this.#running);
  }

  close(): void {
    this.isClosed = true;
    for (const done of [...this.#pauses]) done();
  }
}
