/**
 * The clock for client-side expiry. It is monotonic, so setting the wall clock back cannot extend a lock.
 * However, a monotonic clock may stop during system suspend or a VM freeze while the server keeps counting,
 * so any time that the wall clock gains is added. As a side effect, setting the wall clock forward shortens
 * a lock's remaining time.
 *
 * Source: clock_gettime(2): CLOCK_MONOTONIC "does not count time that the system is suspended".
 *
 * @module
 */

/** An injectable time source with timers. */
export interface Clock {
  /** Returns the milliseconds since an arbitrary moment; never decreases. */
  now(): number;
  /** Calls `run` after `ms`, which may exceed the `setTimeout` limit. Returns a cancel function. */
  after(ms: number, run: () => void): () => void;
  /** Keeps the process alive until the returned function is called. Absent if every timer keeps it alive. */
  hold?(): () => void;
  /** Stops all timers from keeping the process alive, within 2 s for those that are running. */
  unref?(): void;
}

/** Awaits a promise and keeps the process alive until it settles. */
export function keepingAlive<T>(clock: Clock, promise: Promise<T>): Promise<T> {
  return clock.hold ? promise.finally(clock.hold()) : promise;
}

/**
 * Wall-clock gain that is ignored as noise from rounding and from reading the two clocks in sequence. Up to
 * this much of a suspend goes uncounted.
 */
const AHEAD_MS_MAX = 100;
/** Long timers wake at this interval to detect a suspend. */
const SLICE_MS = 2_000;

/** Returns a monotonic clock that includes suspended time, which it detects from the wall clock. */
export function suspendAwareClock(monotonic: () => number, wall: () => number): () => number {
  let sleptMs = 0;
  let aheadMs = wall() - monotonic();
  return () => {
    const beforeMs = monotonic();
    const wallMs = wall();
    // A stall between the two readings looks like a suspend, so read the monotonic clock again.
    const nowMs = wallMs - beforeMs > aheadMs + AHEAD_MS_MAX ? monotonic() : beforeMs;
    const jumpMs = Math.max(0, wallMs - nowMs - aheadMs - AHEAD_MS_MAX);
    sleptMs += jumpMs;
    // Lower the offset immediately, but raise it only by the jump just counted, so no time is counted twice.
    aheadMs = Math.min(wallMs - beforeMs, aheadMs + jumpMs);
    return nowMs + sleptMs;
  };
}

const now = suspendAwareClock(() => performance.now(), () => Date.now());

const steadyNow = () => performance.now();

function after(ms: number, run: () => void, isIdle = () => false, read = now): () => void {
  const dueMs = read() + ms;
  let timer: ReturnType<typeof setTimeout>;
  const sleep = (leftMs: number) => {
    timer = setTimeout(wake, Math.min(leftMs, SLICE_MS));
    // In browsers, `setTimeout` returns a number with no `unref`.
    if (isIdle()) (timer as { unref?(): void }).unref?.();
  };
  const wake = () => {
    // Timers can fire slightly early.
    const leftMs = dueMs - read();
    if (leftMs > 0) sleep(leftMs);
    else run();
  };
  sleep(Math.max(0, ms));
  return () => clearTimeout(timer);
}

/** The default clock, which counts suspended time. */
export const RUNTIME_CLOCK: Clock = { now, after };

/** A clock that ignores suspends and steps of the wall clock. */
export const STEADY_CLOCK: Clock = {
  now: steadyNow,
  after: (ms, run) => after(ms, run, undefined, steadyNow),
};

/** Never advances faster than another thread's clock, but its timers fire promptly after a suspend. */
export const WORKER_CLOCK: Clock = { now: steadyNow, after };

/** The clock of the runtime, with timers that do not keep the process alive. */
export const IDLE_CLOCK: Clock = {
  now,
  after: (ms, run) => after(ms, run, () => true),
  hold: () => after(Infinity, () => {}),
};

/** Returns a clock that is like {@link RUNTIME_CLOCK} until `unref`, and then like {@link IDLE_CLOCK}. */
export function unrefableClock(): Clock {
  const isIdle = () => clock.hold !== undefined;
  const clock: Clock = {
    now,
    after: (ms, run) => after(ms, run, isIdle),
    unref: () => clock.hold = IDLE_CLOCK.hold!,
  };
  return clock;
}

/** Returns this host's wall clock, which selects the period of a scheduled job. */
export function wallTime(): number {
  return Date.now();
}
