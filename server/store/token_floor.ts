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
/** The highest floor that an operator can set: half of all tokens, so that a mistake cannot exhaust them. */
export const FLOOR_MAX = 2 ** 52;

/** Returns the floor at a Unix time in milliseconds. It is negative before {@link CLOCK_START_MS}. */
export function tokenFloorAt(wallMs: number): number {
  return Math.floor((wallMs - CLOCK_START_MS) / 1_000) * TOKENS_PER_SECOND;
}
