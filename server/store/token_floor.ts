/**
 * The lower bound that the wall clock puts on fencing tokens. It lets tokens keep rising after a store was
 * lost, restored from a backup or replaced by another kind, as long as the clock is right.
 *
 * @module
 */

/** Number of tokens for each second of the wall clock since {@link CLOCK_START_MS}. */
export const TOKENS_PER_SECOND = 2 ** 16;
/** 2026-01-01T00:00:00Z. */
export const CLOCK_START_MS = 1_767_225_600_000;

/** Returns the floor at a Unix time in milliseconds. It is negative before {@link CLOCK_START_MS}. */
export function tokenFloorAt(wallMs: number): number {
  return Math.floor((wallMs - CLOCK_START_MS) / 1_000) * TOKENS_PER_SECOND;
}

/** Allows for clocks that disagree, and for bursts of grants. */
const MARGIN = 3_600 * TOKENS_PER_SECOND;

/**
 * Returns a number above the tokens that a store can have issued by the Unix time `wallMs`, if its counter
 * was `token` at `sinceMs` and has advanced no faster than {@link TOKENS_PER_SECOND} on average [P-142].
 *
 * The result is one hour ahead of the clock, unless the store was further ahead. If margins added up instead,
 * restoring an older backup after a newer one would lower the tokens. A store that was just restored can be
 * slightly further ahead, so the second margin is no larger than that excess.
 */
export function floorAfterLoss(token: number, sinceMs: number, wallMs: number): number {
  const clockAt = (ms: number) => Math.ceil((ms - CLOCK_START_MS) * TOKENS_PER_SECOND / 1_000);
  const excess = Math.max(0, token - clockAt(sinceMs) - MARGIN);
  return clockAt(Math.max(sinceMs, wallMs)) + MARGIN + excess + Math.min(excess, MARGIN);
}
