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

  /** Rings once at `dueMs`, instead of any earlier deadline. With Infinity, it does not ring. */
  set(dueMs: number): void {
    this.#dueMs = dueMs;
    if (dueMs >= this.#timerMs) return;
    clearTimeout(this.#timer);
    this.#timerMs = dueMs;
    this.#timer = setTimeout(this.#onTimer, Math.min(Math.max(0, dueMs - this.#now()), TIMER_MS_MAX));
  }

  /** Cancels the deadline, and also the timer, which would keep the process alive. */
  stop(): void {
    clearTimeout(this.#timer);
    this.#dueMs = this.#timerMs = Infinity;
  }

  readonly #onTimer = (): void => {
    this.#timerMs = Infinity;
    if (this.#dueMs > this.#now()) return this.set(this.#dueMs);
    this.#dueMs = Infinity;
    this.#ring();
  };
}
