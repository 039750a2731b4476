/**
 * A fake clock for client tests.
 *
 * @module
 */
import type { Clock } from "../../../client/typescript/clock.ts";

interface Timer {
  readonly dueMs: number;
  readonly run: () => void;
}

/** A clock that advances only when the test advances it. */
export class ManualClientClock implements Clock {
  readonly #timers = new Set<Timer>();
  #nowMs = 0;
  #holds = 0;

  /** The number of pending timers. */
  get timers(): number {
    return this.#timers.size;
  }

  /** Whether a `hold` would keep the process alive despite `unref`. */
  get isHeld(): boolean {
    return this.#holds > 0;
  }

  hold(): () => void {
    this.#holds++;
    return () => this.#holds--;
  }

  now(): number {
    return this.#nowMs;
  }

  after(ms: number, run: () => void): () => void {
    const timer = { dueMs: this.#nowMs + ms, run };
    this.#timers.add(timer);
    return () => this.#timers.delete(timer);
  }

  /** Advances time and runs due timers in order. */
  async advance(ms: number): Promise<void> {
    const endMs = this.#nowMs + ms;
    for (;;) {
      const [next] = [...this.#timers].sort((one, other) => one.dueMs - other.dueMs);
      if (next === undefined || next.dueMs > endMs) break;
      this.#timers.delete(next);
      this.#nowMs = Math.max(this.#nowMs, next.dueMs);
      next.run();
      for (let step = 0; step < 50; step++) await Promise.resolve();
    }
    this.#nowMs = endMs;
  }

  /** Advances time without running timers, to simulate a blocked event loop. */
  stall(ms: number): void {
    this.#nowMs += ms;
  }
}
