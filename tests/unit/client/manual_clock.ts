/**
 * A fake clock for client tests.
 *
 * @module
 */
import type { Clock } from "../../../client/clock.ts";

interface Alarm {
  readonly dueMs: number;
  readonly run: () => void;
}

/** A clock that advances only when the test advances it. */
export class ManualClientClock implements Clock {
  readonly #alarms = new Set<Alarm>();
  #nowMs = 0;
  #holds = 0;

  /** The number of pending timers. */
  get alarms(): number {
    return this.#alarms.size;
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
    const alarm = { dueMs: this.#nowMs + ms, run };
    this.#alarms.add(alarm);
    return () => this.#alarms.delete(alarm);
  }

  /** Advances time and runs due timers in order. */
  async advance(ms: number): Promise<void> {
    const endMs = this.#nowMs + ms;
    for (;;) {
      const [next] = [...this.#alarms].sort((one, other) => one.dueMs - other.dueMs);
      if (next === undefined || next.dueMs > endMs) break;
      this.#alarms.delete(next);
      this.#nowMs = Math.max(this.#nowMs, next.dueMs);
      next.run();
      for (let turn = 0; turn < 50; turn++) await Promise.resolve();
    }
    this.#nowMs = endMs;
  }

  /** Advances time without running timers, to simulate a blocked event loop. */
  stall(ms: number): void {
    this.#nowMs += ms;
  }
}
