/**
 * The outcomes in the lock history.
 *
 * @module
 */

/** Every outcome of a hold or a wait, with its description. */
export const HISTORY_OUTCOMES = {
  "held": "still held",
  "waiting": "still waiting",
  "released": "released",
  "converted": "converted",
  "closed": "session closed",
  "expired": "expired",
  "max-hold": "exceeded maxHold",
  "died": "client died",
  "broken": "broken",
  "kicked": "session terminated",
  "server-stopped": "server stopped",
  "busy": "busy",
  "timed-out": "timed out",
  "deadlock": "deadlock",
  "cancelled": "cancelled",
  "superseded": "superseded",
  "failed": "failed",
} as const;

/** How a hold or a wait ended. `held` and `waiting` mean that it has not ended yet. */
export type HistoryOutcome = keyof typeof HISTORY_OUTCOMES;

/** The outcomes with which a holder loses its lock. */
export const LOSS_OUTCOMES: readonly HistoryOutcome[] = [
  "expired",
  "max-hold",
  "died",
  "broken",
  "kicked",
  "failed",
];
