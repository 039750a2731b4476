/**
 * Measures of time that other processes cannot inflate, for tests that put an upper bound on a duration.
 *
 * @module
 */
import { threadCpuUsage } from "node:process";
import type { Clock } from "../../server/runtime/clock.ts";
import { pause } from "./eventually.ts";

const TICK_MS = 5;
/** A longer gap between two readings of the clock means that the process was stalled. */
const GAP_MS_MAX = 20;

/** Returns this thread's CPU time for `work`. Use it if no call can be counted, as in a regex. */
export function cpuMsOf(work: () => unknown): number {
  const beforeMs = threadCpuMs();
  work();
  return threadCpuMs() - beforeMs;
}

function threadCpuMs(): number {
  const { user, system } = threadCpuUsage();
  return (user + system) / 1_000;
}

/**
 * A clock that follows real time, but skips the stalls of this process. Give it to the daemons, and measure
 * with it. Unlike `steppingClock`, it keeps pace with real time on an idle machine, so bounds stay tight.
 * A stall counts while this thread computes, but not while it blocks in a system call.
 */
export class UnstalledClock implements Clock, Disposable {
  readonly #startWallMs = Date.now();
  readonly #timer = setInterval(() => this.now(), TICK_MS);
  #readMs = performance.now();
  #cpuMs = threadCpuMs();
  #nowMs = 0;

  now(): number {
    const [realMs, cpuMs] = [performance.now(), threadCpuMs()];
    this.#nowMs += Math.min(realMs - this.#readMs, Math.max(GAP_MS_MAX, cpuMs - this.#cpuMs));
    [this.#readMs, this.#cpuMs] = [realMs, cpuMs];
    return this.#nowMs;
  }

  wallMs(): number {
    return this.#startWallMs + Math.floor(this.now());
  }

  /** Resolves once this clock has advanced by `ms`. */
  async sleep(ms: number): Promise<void> {
    const endMs = this.now() + ms;
    while (this.now() < endMs) await pause(TICK_MS);
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer);
  }
}
