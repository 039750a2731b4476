/**
 * Periodic sampling, off the request path: recent lock statistics for the web UI, and event loop lag.
 *
 * @module
 */
import type { Clock } from "../runtime/clock.ts";
import { Histogram } from "./counters.ts";

/** 120 samples at 5-second intervals cover ten minutes. */
export const STATISTICS_STEP_MS = 5_000;
export const STATISTICS_SAMPLES_MAX = 120;

export interface StatisticsSample {
  /** Number of locks. */
  readonly locks: number;
  /** Number of waiting requests, without standbys. */
  readonly waiters: number;
  /** Number of grants since the start. */
  readonly grants: number;
}

/** A sliding window of lock statistics. */
export class Statistics implements Disposable {
  readonly #read: () => StatisticsSample;
  readonly #samples: StatisticsSample[] = [];
  readonly #timer: ReturnType<typeof setInterval>;
  #grants: number;

  constructor(read: () => StatisticsSample) {
    this.#read = read;
    this.#grants = read().grants;
    this.#timer = setInterval(() => this.sample(), STATISTICS_STEP_MS);
  }

  /** Oldest first. Here `grants` is the count per interval, not the running total. */
  get samples(): readonly StatisticsSample[] {
    return this.#samples;
  }

  /** The interval that has not ended yet. */
  get current(): StatisticsSample {
    const { locks, waiters, grants } = this.#read();
    return { locks, waiters, grants: grants - this.#grants };
  }

  sample(): void {
    const { current } = this;
    this.#samples.push(current);
    if (this.#samples.length > STATISTICS_SAMPLES_MAX) this.#samples.shift();
    this.#grants += current.grants;
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer);
  }
}

export const LAG_INTERVAL_MS = 500;

/** Histogram bucket bounds, in seconds. */
const LAG_BOUNDS = [0.001, 0.005, 0.01, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10];

/**
 * Measures event loop lag as the delay of a periodic timer. High lag delays responses and heartbeats. The
 * `node:perf_hooks` histogram records nothing on Deno.
 */
export class EventLoopLag implements Disposable {
  /** The measured lags, in a single cell. */
  readonly lags = new Histogram(LAG_BOUNDS);
  readonly #clock: Clock;
  readonly #timer: ReturnType<typeof setInterval>;
  #expectedMs: number;

  constructor(clock: Clock) {
    this.#clock = clock;
    this.#expectedMs = clock.now() + LAG_INTERVAL_MS;
    this.#timer = setInterval(() => this.sample(), LAG_INTERVAL_MS);
  }

  sample(): void {
    const now = this.#clock.now();
    this.lags.record(0, Math.max(0, now - this.#expectedMs) / 1_000);
    this.#expectedMs = now + LAG_INTERVAL_MS;
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer);
  }
}
