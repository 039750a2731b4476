/**
 * Access to the system clocks. Other modules take a clock or a time as an argument, so that tests can
 * simulate time.
 *
 * @module
 */

/** A source of time. */
export interface Clock {
  /** Returns fractional monotonic milliseconds from an arbitrary origin, for durations and deadlines. */
  now(): number;
  /** Returns Unix milliseconds, for display and for other processes. This clock can jump. */
  wallMs(): number;
}

/** The smallest change in the wall clock's offset that counts as a clock step. */
const CLOCK_STEP_MS = 1_000;

const epochs = new WeakMap<Clock, number>();

/**
 * Returns the Unix time in milliseconds at monotonic zero. Add it to a monotonic time to get a wall-clock
 * time. Do not cache the result, because the wall clock can be stepped. Between steps the result is constant,
 * so reported timestamps do not jitter.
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
  return clock instanceof BatchClock ? clock.epochMs : measureEpochMs(clock);
}

function measureEpochMs(clock: Clock): number {
  const known = epochs.get(clock) ?? Infinity;
  if (Math.abs(clock.wallMs() - clock.now() - known) < CLOCK_STEP_MS) return known;
  // A stall during a batch, or between the two readings, also looks like a step, so measure again.
  const epochMs = zeroMsOf(clock, () => clock.wallMs());
  if (Math.abs(epochMs - known) < CLOCK_STEP_MS) return known;
  epochs.set(clock, epochMs);
  return epochMs;
}

/** Returns another clock's reading at monotonic zero, in milliseconds. */
function zeroMsOf(clock: Clock, otherMs: () => number): number {
  const running = runningOf(clock);
  // A stall between two readings can only lower the difference, so take the larger of two samples.
  return Math.max(otherMs() - running.now(), otherMs() - running.now());
}

/** Returns the underlying clock, which keeps advancing during a batch. */
export function runningOf(clock: Clock): Clock {
  return clock instanceof BatchClock ? clock.running : clock;
}

/**
 * A clock that can be frozen, so that a whole batch shares one timestamp. Reading the real clock is a call
 * into the runtime, which costs as much as looking up a lock.
 */
export class BatchClock implements Clock {
  /** The underlying clock, which is never frozen. */
  readonly running: Clock;
  #frozenMs: number | undefined;
  #frozenEpochMs: number | undefined;

  constructor(running: Clock) {
    this.running = running;
  }

  now(): number {
    return this.#frozenMs ?? this.running.now();
  }

  wallMs(): number {
    return this.running.wallMs();
  }

  /** See {@link epochMsOf}. A batch checks only once whether the wall clock was stepped. */
  get epochMs(): number {
    return this.#frozenMs === undefined ? measureEpochMs(this) : this.#frozenEpochMs ??= measureEpochMs(this);
  }

  /** Freezes the clock at `nowMs`. Pass undefined to unfreeze it. */
  freeze(nowMs: number | undefined): void {
    this.#frozenMs = nowMs;
    this.#frozenEpochMs = undefined;
  }
}

/** The real monotonic and wall clocks. */
export const SYSTEM_CLOCK: Clock = {
  now: () => performance.now(),
  wallMs: () => Date.now(),
};
