/**
 * The clock of the client: monotonic, so that no change of the wall clock lengthens a lock. A monotonic clock
 * may stop while the computer sleeps or a virtual machine is frozen, and other hosts go on. The time that the
 * wall clock gained on it is therefore added. Setting the wall clock forward ages the leases here, as a sleep
 * would; setting it back changes nothing.
 *
 * Source: clock_gettime(2): CLOCK_MONOTONIC "does not count time that the system is suspended".
 *
 * @module
 */

/** Tells the time, and runs timers. */
export interface Clock {
  /** Returns the milliseconds since an arbitrary moment; never decreases. */
  now(): number;
  /**
   * Calls `run` once after `ms` milliseconds, without an upper limit. Returns a function that cancels the
   * timer.
   */
  after(ms: number, run: () => void): () => void;
  /** Keeps the process alive until the returned function is called. Absent if every timer keeps it alive. */
  hold?(): () => void;
}

/** Waits for a promise on behalf of the program: the process stays alive until it settles. */
export async function keepingAlive<T>(clock: Clock, promise: Promise<T>): Promise<T> {
  const letGo = clock.hold?.();
  try {
    return await promise;
  } finally {
    letGo?.();
  }
}

/**
 * By how much the wall clock may run ahead before the difference counts, in milliseconds. The clocks are read
 * one after the other, and in whole milliseconds. Up to this much of a sleep is missed.
 */
const AHEAD_MS_MAX = 100;
/** Longest time between two checks for a sleep, in milliseconds. */
const SLICE_MS = 2_000;

/** Combines a monotonic clock that may stop during sleep with a wall clock. The result counts sleep. */
export function countingSleep(monotonic: () => number, wall: () => number): () => number {
  let sleptMs = 0;
  let aheadMs = wall() - monotonic();
  return () => {
    // A stall between two readings is no sleep: the wall clock is read between two of the other.
    const beforeMs = monotonic();
    const wallMs = wall();
    const nowMs = monotonic();
    const jumpMs = Math.max(0, wallMs - nowMs - aheadMs - AHEAD_MS_MAX);
    sleptMs += jumpMs;
    // `aheadMs` follows down at once, but up only at a distance, so that no reading counts twice.
    aheadMs = Math.min(wallMs - beforeMs, aheadMs + jumpMs);
    return nowMs + sleptMs;
  };
}

const now = countingSleep(() => performance.now(), () => Date.now());

function after(ms: number, run: () => void, isIdle = false): () => void {
  const dueMs = now() + ms;
  let timer: ReturnType<typeof setTimeout>;
  const sleep = (leftMs: number) => {
    timer = setTimeout(wake, Math.min(leftMs, SLICE_MS));
    // Browsers have no processes: there `setTimeout` returns a number.
    if (isIdle) (timer as { unref?(): void }).unref?.();
  };
  const wake = () => {
    // The timers of a runtime may be a little early.
    const leftMs = dueMs - now();
    if (leftMs > 0) sleep(leftMs);
    else run();
  };
  sleep(Math.max(0, ms));
  return () => clearTimeout(timer);
}

/** The clock of the runtime. */
export const RUNTIME_CLOCK: Clock = { now, after };

/** The same, but its time does not count sleep: so it is never ahead of that of another thread. */
export const STEADY_CLOCK: Clock = { now: () => performance.now(), after };

/** The clock of the runtime, with timers that do not keep the process alive. */
export const IDLE_CLOCK: Clock = {
  now,
  after: (ms, run) => after(ms, run, true),
  hold: () => after(Infinity, () => {}),
};
