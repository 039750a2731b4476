/**
 * The only file that reads clocks. Everything else takes the time as an argument, so that it can be
 * simulated.
 *
 * @module
 */

/** A source of time. */
export interface Clock {
  /** Returns monotonic milliseconds, with fractions: for durations and deadlines. Its zero is arbitrary. */
  now(): number;
  /** Returns milliseconds since 1970-01-01 UTC: for people and for other processes. This clock may jump. */
  wallMs(): number;
}

/** Difference of the wall clock, in milliseconds, from which on it counts as set. */
const CLOCK_SET_MS = 1_000;

const epochs = new WeakMap<Clock, number>();

/**
 * Returns the wall clock at monotonic zero, in milliseconds since 1970: add it to a monotonic time to show
 * that to people. Call it again for each use, since the wall clock may be set. Between two settings the value
 * stays the same, and so does a time that is shown twice.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * let wallMs = 1_000;
 * const clock = { now: () => 10, wallMs: () => wallMs };
 * equal(epochMsOf(clock), 990);
 * wallMs += 3_600_000;
 * equal(epochMsOf(clock), 3_600_990);
 * ```
 */
export function epochMsOf(clock: Clock): number {
  const known = epochs.get(clock) ?? Infinity;
  if (Math.abs(clock.wallMs() - clock.now() - known) < CLOCK_SET_MS) return known;
  // A stall of the process, in a turn or between the two readings, looks like a setting too.
  const epochMs = zeroMsOf(clock, () => clock.wallMs());
  if (Math.abs(epochMs - known) < CLOCK_SET_MS) return known;
  epochs.set(clock, epochMs);
  return epochMs;
}

/** Returns what another clock showed at monotonic zero, in milliseconds. */
export function zeroMsOf(clock: Clock, otherMs: () => number): number {
  const running = runningOf(clock);
  // A stall can only make one of these smaller.
  return Math.max(otherMs() - running.now(), otherMs() - running.now());
}

/** Returns a clock as it goes on during a turn. */
export function runningOf(clock: Clock): Clock {
  return clock instanceof TurnClock ? clock.running : clock;
}

/**
 * A clock that can stand still for a while: all that happens within a turn happens at the same time. Reading
 * the time is a call of the runtime, and costs as much as finding a lock.
 */
export class TurnClock implements Clock {
  /** Never stands still. */
  readonly running: Clock;
  #turnMs: number | undefined;

  constructor(running: Clock) {
    this.running = running;
  }

  now(): number {
    return this.#turnMs ?? this.running.now();
  }

  wallMs(): number {
    return this.running.wallMs();
  }

  /** Stands still at `nowMs`; undefined: runs again. */
  stand(nowMs: number | undefined): void {
    this.#turnMs = nowMs;
  }
}

/** The clocks of this machine. */
export const SYSTEM_CLOCK: Clock = {
  now: () => performance.now(),
  wallMs: () => Date.now(),
};
