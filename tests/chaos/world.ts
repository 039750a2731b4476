/**
 * The workload's environment in real time. All applications run in this process, and so share one clock.
 *
 * @module
 */
import { type Process, Random, type World } from "../support/model/environment.ts";

/** Enough for heartbeats, etcd leases, grace periods and TTLs to expire one after the other. */
const RECOVERY_MS = 180_000;
/** A poll that takes longer counts as this much, because this process may have been stalled. */
const POLL_MS_MAX = 5_000;

export class RealWorld implements World, Process, Disposable {
  readonly world = this;
  readonly current = this;
  readonly host = { rate: 1 };
  readonly isAlive = true;
  /** A busy machine can stall this process at any time, so a late response proves nothing. */
  readonly pausedUntilMs = Infinity;
  readonly random: Random;
  readonly violations: string[] = [];
  readonly #violated = Promise.withResolvers<void>();
  readonly #timers = new Set<ReturnType<typeof setTimeout>>();
  readonly #write: (line: string) => void;

  /** `write` receives the history, line by line. */
  constructor(seed: number, write: (line: string) => void = () => {}) {
    this.random = new Random(seed);
    this.#write = write;
  }

  get nowMs(): number {
    return performance.now();
  }

  /** Resolves at the first violation. */
  get violated(): Promise<void> {
    return this.#violated.promise;
  }

  after(ms: number, run: () => void): void {
    const timer = setTimeout(() => {
      this.#timers.delete(timer);
      run();
    }, ms);
    this.#timers.add(timer);
  }

  sleep(ms: number): Promise<void> {
    return new Promise((resolve) => this.after(ms, resolve));
  }

  /** Lines carry the wall time, so that they can be merged with the logs of the daemons and etcd. */
  log(text: string): void {
    this.#write(`${new Date().toISOString()} ${text}\n`);
  }

  check(condition: unknown, violation: string): void {
    if (condition) return;
    this.log(`VIOLATION ${violation}`);
    this.violations.push(violation);
    this.#violated.resolve();
  }

  uncaught(error: unknown): void {
    this.check(false, `Uncaught ${error instanceof Error ? error.stack : error}`);
  }

  /** Polls until nothing is `remaining`, and reports a violation if that takes longer than a recovery may. */
  async awaitNone(
    violation: string,
    remaining: () => readonly string[] | Promise<readonly string[]>,
  ): Promise<void> {
    for (let waitedMs = 0;;) {
      const startMs = this.nowMs;
      const left = await remaining();
      if (left.length === 0) return;
      if (waitedMs > RECOVERY_MS) return this.check(false, `${violation}: ${left.slice(0, 10).join(", ")}`);
      await this.sleep(250);
      waitedMs += Math.min(this.nowMs - startMs, POLL_MS_MAX);
    }
  }

  [Symbol.dispose](): void {
    for (const timer of this.#timers) clearTimeout(timer);
  }
}
