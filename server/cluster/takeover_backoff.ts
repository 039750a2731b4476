/**
 * Ends a cycle in which daemons depose each other, because each is too busy after its takeover to write its
 * heartbeat in time.
 *
 * @module
 */

/** A higher factor would let the next real failure outlast the clients' default grace period. */
const FACTOR_MAX = 8;
/** How long another daemon must have served before the cycle counts as ended. */
export const STABLE_MS = 10_000;

/**
 * Multiplies one daemon's takeover delay. Only a daemon that was deposed while it was running knows that the
 * takeover was needless, so failovers after crashes never slow down the next one.
 */
export class TakeoverBackoff {
  #factor = 1;
  #servingSinceMs: number | undefined;

  get factor(): number {
    return this.#factor;
  }

  /** This daemon has been replaced, although it is running. */
  onDeposed(): void {
    this.#factor = Math.min(2 * this.#factor, FACTOR_MAX);
  }

  /** A new term has begun. */
  onTerm(): void {
    this.#servingSinceMs = undefined;
  }

  /** The daemon of the current term, which may be this one, is serving and has confirmed its term. */
  onServing(nowMs: number): void {
    this.#servingSinceMs ??= nowMs;
    if (nowMs - this.#servingSinceMs >= STABLE_MS) this.#factor = 1;
  }
}
