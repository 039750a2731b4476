/**
 * Background tasks of the etcd store, and the concurrency limits on its calls. See
 * `docs/internals/design/0017-etcd-store.md` for the reasons.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import { WORK_BUDGET_MS } from "../../runtime/deadlines.ts";

/** Caps the exponential backoff. */
const BACKOFF_DOUBLINGS_MAX = 5;

/** Tracks a store's background tasks so that they can be awaited. Closing it interrupts all sleeps. */
export class BackgroundWork {
  isClosed = false;
  readonly #backoffMs: number;
  readonly #onBroken: (error: unknown) => void;
  readonly #running = new Set<Promise<unknown>>();
  readonly #pauses = new Set<() => void>();
  readonly #clock: Clock;
  #computing = Promise.resolve();
  #computedMs = 0;

  /** `backoffMs` is the initial retry delay. The callback receives internal errors. */
  constructor(clock: Clock, backoffMs: number, onBroken: (error: unknown) => void) {
    this.#clock = clock;
    this.#backoffMs = backoffMs;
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

  /** Runs CPU-bound steps in order, and yields to the event loop whenever they have spent the work budget. */
  compute(step: () => void): Promise<void> {
    return this.#computing = this.run(this.#computing.then(async () => {
      const startMs = this.#clock.now();
      step();
      this.#computedMs += this.#clock.now() - startMs;
      if (this.#computedMs < WORK_BUDGET_MS) return;
      this.#computedMs = 0;
      await this.pause(0);
    }));
  }

  /** Sleeps with exponential backoff and jitter. `attempt` is the zero-based number of the failed attempt. */
  backoff(attempt: number): Promise<void> {
    const maxMs = this.#backoffMs * 2 ** Math.min(attempt, BACKOFF_DOUBLINGS_MAX);
    return this.pause(maxMs * (0.5 + Math.random() / 2));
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

  /** Resolves when no task is running. */
  async settled(): Promise<void> {
    while (this.#running.size > 0 && !this.isClosed) await Promise.all(this.#running);
  }

  close(): void {
    this.isClosed = true;
    for (const done of [...this.#pauses]) done();
  }
}

/**
 * Coalesces concurrent invocations of `call`, so that calls cannot pile up. Only one call runs at a time, and
 * callers that arrive during it share the next. Every caller thus gets the result of a call that started
 * after it arrived.
 */
export function batched<T>(call: () => Promise<T>): () => Promise<T> {
  let last: Promise<unknown> = Promise.resolve();
  let next: Promise<T> | undefined;
  const begin = () => {
    next = undefined;
    return call();
  };
  return () => last = next ??= last.then(begin, begin);
}

/**
 * Maximum concurrent etcd calls. Without a limit, a burst makes every call time out and be retried. This
 * value saturates a healthy cluster, yet lets a slow one respond within the call timeout.
 */
export const CALLS_MAX = 128;
/** Calls that one session may have in each shared queue or in flight, so that it cannot fill the queue. */
export const SESSION_CALLS_MAX = 32;
/** Every n-th free slot goes to a new request, so that new requests cannot starve. */
const NEW_EVERY = 8;

/**
 * A FIFO semaphore for calls. Calls that start a new request queue behind those that continue one, such as
 * renewals and releases. In a reconnect storm each client therefore waits once, not once per call.
 */
export class CallLimiter {
  readonly #continuing: (() => void)[] = [];
  readonly #new: (() => void)[] = [];
  #free: number;
  #handovers = 0;

  constructor(limit: number) {
    this.#free = limit;
  }

  /** Makes a call as soon as a slot is free. */
  async run<T>(call: () => Promise<T>, { isNew = false } = {}): Promise<T> {
    if (this.#free > 0) this.#free--;
    else await new Promise<void>((start) => (isNew ? this.#new : this.#continuing).push(start));
    try {
      return await call();
    } finally {
      const preferred = ++this.#handovers % NEW_EVERY === 0 ? this.#new : this.#continuing;
      const start = preferred.shift() ?? this.#continuing.shift() ?? this.#new.shift();
      if (start) start();
      else this.#free++;
    }
  }
}

/**
 * A map with fast access to its oldest key, for use as a queue. It reuses one iterator, because a new
 * iterator would have to skip all deleted entries. A deleted key must never be inserted again.
 */
export class OrderedMap<K, V> extends Map<K, V> {
  #keys: Iterator<K> | undefined;
  #first: K | undefined;
  #deleted = 0;

  /** The oldest key. The map must not be empty. */
  get firstKey(): K {
    while (!this.has(this.#first as K) && this.size > 0) {
      this.#first = (this.#keys ??= this.keys()).next().value;
    }
    return this.#first as K;
  }

  override delete(key: K): boolean {
    // Drop the iterator periodically: in V8, an idle iterator retains every backing table that the map has
    // had.
    if (++this.#deleted > this.size) [this.#keys, this.#deleted] = [undefined, 0];
    return super.delete(key);
  }
}
