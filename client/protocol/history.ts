/**
 * The outcomes in the lock history.
 *
 * @module
 */

/** Every outcome of a hold or a wait, and the changes of a limit, with their descriptions. */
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
  "superseded": "superseded by a newer request",
  "replaced": "replaced",
  "failed": "failed",
  "limit-set": "limit set",
  "limit-cleared": "limit cleared",
} as const;

/**
 * How a hold or a wait ended. `held` and `waiting` mean that it has not ended yet. A job's hold ends
 * as `failed` or `timed-out` if its run did.
 */
export type HistoryOutcome = keyof typeof HISTORY_OUTCOMES;

/** Whether an entry records the change of an operator's limit, instead of a hold or a wait. */
export function isLimitChange({ outcome }: { readonly outcome: HistoryOutcome }): boolean {
  return outcome === "limit-set" || outcome === "limit-cleared";
}

/** The columns by which `top` can sort, each in descending order. */
export const RANKING_ORDERS = [
  "waited",
  "longestWait",
  "grants",
  "notGranted",
  "losses",
  "longestHold",
] as const;

/** The column by which `top` sorts, in descending order. */
export type RankingOrder = typeof RANKING_ORDERS[number];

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

/**
 * Rates how a request has ended. A failure is a job's failed run, or a wait that has run into a timeout, a
 * deadlock or an error. A standby and a job's other callers may stop waiting in any way.
 */
export function severityOf(
  { granted, outcome, kind }: {
    readonly granted?: number | undefined;
    readonly outcome: HistoryOutcome;
    readonly kind?: string | undefined;
  },
): "loss" | "failure" | undefined {
  if (granted === undefined && (kind === "leader" || kind === "job")) return undefined;
  if (granted !== undefined && LOSS_OUTCOMES.includes(outcome)) return "loss";
  return outcome === "failed" || outcome === "timed-out" || outcome === "deadlock" ? "failure" : undefined;
}
