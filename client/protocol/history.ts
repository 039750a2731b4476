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
  "elapsed": "minimum hold elapsed",
  "expired": "expired",
  "max-hold": "timed out at maxHold",
  "silent": "client went silent",
  "disconnected": "client disconnected",
  "broken": "broken",
  "kicked": "session terminated",
  "revoked": "revoked",
  "server-stopped": "server stopped",
  "unknown": "unknown after a server failure",
  "busy": "busy",
  "timed-out": "timed out",
  "deadlock": "deadlock",
  "cancelled": "cancelled",
  "replaced": "replaced",
  "failed": "failed",
} as const;

/**
 * How a hold or a wait ended. `held` and `waiting` mean that it has not ended yet. A job's hold ends
 * as `failed` or `timed-out` if its run did.
 */
export type HistoryOutcome = keyof typeof HISTORY_OUTCOMES;

/** The outcomes with which a holder loses its lock. */
export const LOSS_OUTCOMES: readonly HistoryOutcome[] = [
  "expired",
  "max-hold",
  "silent",
  "disconnected",
  "broken",
  "kicked",
  "revoked",
];

/** Whether an entry is a lost lock or a failed job. */
export function isIncident(
  { granted, outcome }: { readonly granted?: number | undefined; readonly outcome: HistoryOutcome },
): boolean {
  if (granted === undefined) return false;
  return outcome === "failed" || outcome === "timed-out" || LOSS_OUTCOMES.includes(outcome);
}
