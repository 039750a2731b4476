/**
 * A timer for a deadline that moves with every request, and is rarely reached.
 *
 * Setting and clearing a runtime timer costs as much as granting a lock. An alarm therefore leaves its timer
 * running when the deadline moves back or is cancelled, and checks the deadline when the timer fires.
 *
 * @module
 */

/** Longest delay of the runtime's timer, in milliseconds. */
const TIMER_MS_MAX = 60_000;

export class Alarm {
  readonly #now: () => number;
  readonly #ring: () => void;
  #dueMs = Infinity;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** When the timer fires, or Infinity. */
  #timerMs = Infinity;

  /** `now` returns monotonic milliseconds. */
  constructor(now: () => number, ring: () => void) {
    this.#now = now;
    this.#ring = ring;
  }

  /** Moves the deadline. It rings at `dueMs`, or slightly before, and never with Infinity. */
  set(dueMs: number): void {
    this.#dueMs = dueMs;
    if (dueMs >= this.#timerMs) return;
    const nowMs = this.#now();
    clearTimeout(this.#timer);
    this.#timerMs = Math.min(dueMs, nowMs + TIMER_MS_MAX);
    this.#timer = setTimeout(this.#onTimer, Math.max(0, this.#timerMs - nowMs));
  }

  /** Cancels the deadline, and also the timer, which would keep the process alive. */
  stop(): void {
    clearTimeout(this.#timer);
    this.#dueMs = this.#timerMs = Infinity;
  }

  readonly #onTimer = (): void => {
    const hasMoved = this.#dueMs > this.#timerMs;
    this.#timerMs = Infinity;
    if (hasMoved) return this.set(this.#dueMs);
    this.#dueMs = Infinity;
    this.#ring();
  };
}
