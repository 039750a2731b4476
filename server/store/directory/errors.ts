/**
 * The token limit of a directory. `local/token_counter.ts` describes its file.
 *
 * @module
 */
import { tokenFloorAt } from "../token_floor.ts";

/** How far the limit is raised above the top, each time with an fsync. */
export const LIMIT_STEP = 2 ** 24;
/** The highest valid token record. Far above any real token, with headroom below 2^53. */
export const TOKEN_MAX = Number.MAX_SAFE_INTEGER - 4 * LIMIT_STEP;

/** Returns the floor at a start. `highest` is the greatest valid limit, or -1. Throws a LedgerError. */
export function floorOf(
  path: string,
  { highest, isEmpty, wallMs }: Readonly<{ highest: number; isEmpty: boolean; wallMs: number }>,
): number {
  if (highest < 0 && !isEmpty) {
    throw new LedgerError(
      `Cannot use ${path}: the file is corrupt. Delete it to restart fencing tokens from the clock.`,
    );
  }
  const floor = Math.max(highest, tokenFloorAt(wallMs), 0);
  if (floor > TOKEN_MAX) {
    throw new LedgerError(`Cannot use ${path}: fencing tokens are exhausted at ${floor}.`);
  }
  return floor;
}

/** The ledger is unusable; the message says why. */
export class LedgerError extends Error {
  override readonly name: string = "LedgerError";
}

/** The directory cannot be shared in the configured way; the message says why, and what to change. */
export class SharingError extends LedgerError {
  override readonly name = "SharingError";
}
