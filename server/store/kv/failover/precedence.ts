/**
 * Decides who takes over first after a loss. The first takeover outdates every other daemon's copy of the
 * journal, so the daemon with the latest copy should be the one. These waits never decide whether a proof is
 * valid. They only keep leases, job records and values from being forgotten.
 *
 * @module
 */
import { UNKNOWN_GRACE_MS } from "../../recovery.ts";
import { isOtherCluster } from "../identity.ts";
import type { Head } from "../keys.ts";
import { lossPauseMsAfter } from "./heads.ts";
import type { SuspectedLoss } from "./lineage.ts";
import { type PeerReport, reportFrom } from "./peers.ts";
import { claimOf, isOvertaken } from "./proof.ts";
import { type State, viewOf } from "./state.ts";

/** How long a takeover waits for a daemon that is silent, or still serves another database. */
export const SILENT_PEER_MS = 5_000;
/** A daemon without a copy waits longer, so that one that has a copy but no proof goes first. */
const WITHOUT_COPY_MS = 8_000;
/** How long a daemon that has handed over waits for a standby, before it takes over again. */
const SUCCESSOR_MS = 2_000;
/** A report that is older may not show what its daemon is doing. */
export const FRESH_MS = 1_500;

export interface Precedence {
  readonly mustWait: boolean;
  readonly reason: string;
  /** The name of a daemon that is still writing to another database, of which this one is a clone. */
  readonly original?: string;
}

/** Decides whether to take over the database that was last read, in which `loss` was found. */
export function precedenceAfter(state: State, loss: SuspectedLoss, nowMs: number): Precedence {
  const { survivor } = state;
  const { head, identity, lossSinceMs = nowMs } = viewOf(state);
  if (loss.isSplit) return { mustWait: false, reason: "a server has kept serving on a former primary" };
  if (head && isOtherCluster(head, identity)) return { mustWait: false, reason: "the database was moved" };
  const waitedMs = nowMs - lossSinceMs;
  const better = betterPeer(state, head, nowMs);
  if (better?.isServing) {
    const [mustWait, reason] = [
      waitedMs < SILENT_PEER_MS,
      `the server ${better.name} writes to another database`,
    ];
    return mustWait ? { mustWait, reason } : { mustWait, reason, original: better.name };
  }
  if (better) {
    const reason = `the server ${better.name} has the latest commits, and has not reached the new primary`;
    return { mustWait: waitedMs < survivorWaitMs(state, head), reason };
  }
  if (loss.cause === "failover" && "obstacle" in claimOf(survivor)) {
    // A daemon that is known only to the lost commits may have served. A pause follows anyway.
    if (waitedMs < (survivor ? SILENT_PEER_MS : WITHOUT_COPY_MS)) {
      return { mustWait: true, reason: "another server may have later commits than the new primary" };
    }
  } else if (waitedMs < SILENT_PEER_MS && isAwaitingPeer(state, lossSinceMs)) {
    return { mustWait: true, reason: "another server has not said yet whether it has later commits" };
  }
  return {
    mustWait: false,
    reason: "the database may have lost commits, and no other server has later ones",
  };
}

/** Whether the daemon that has marked `head` may still put its journal back. It was overdue at `sinceMs`. */
export function mustAwaitPutBack(state: State, head: Head, sinceMs: number, nowMs: number): boolean {
  if (betterPeer(state, head, nowMs)) return nowMs < sinceMs + survivorWaitMs(state, head);
  const { previous, response } = state.peers;
  return previous !== undefined && response?.report !== "absent" && nowMs < sinceMs + SILENT_PEER_MS;
}

/** Whether a listed standby may still replace `head`, with which this daemon has handed over at `sinceMs`. */
export function mustAwaitSuccessor(
  { peers, yieldedTerm }: State,
  head: Head,
  sinceMs: number,
  nowMs: number,
): boolean {
  if (head.term !== yieldedTerm || nowMs >= sinceMs + SUCCESSOR_MS) return false;
  return (head.guard?.standbys ?? []).some((standby) => !reportFrom(peers, standby)?.report.hasLeft);
}

/**
 * Whether a daemon that is shutting down should first see a successor take over. Until then, the next
 * failover would depend on it.
 */
export function mustStay({ survivor }: State): boolean {
  return survivor?.head.guard !== undefined && !survivor.head.isReleased;
}

/**
 * A survivor that responds is awaited for as long as the pause without it would last. Holders may expire
 * meanwhile, but they would lose their locks in that recovery too.
 */
function survivorWaitMs({ settings }: State, head: Head | undefined): number {
  return Math.max(UNKNOWN_GRACE_MS, lossPauseMsAfter(head, settings.graceMs));
}

/** Returns the report of a daemon that has recently responded, and has later commits than this one. */
export function betterPeer(
  { peers, survivor }: State,
  head: Head | undefined,
  nowMs: number,
): PeerReport | undefined {
  const found = peers.reports.find(({ atMs, report: { confirmed, hasLeft } }) => {
    if (nowMs >= atMs + SILENT_PEER_MS || hasLeft || !confirmed) return false;
    return confirmed.sequence > (survivor?.head.sequence ?? 0) && !isOvertaken(confirmed, head);
  });
  return found && { ...found.report, isServing: found.report.isServing && nowMs < found.atMs + FRESH_MS };
}

/** Whether a daemon that may have been active later than this one has not said so either way. */
function isAwaitingPeer({ peers, peers: { previous, response }, survivor }: State, sinceMs: number): boolean {
  if (!survivor) {
    return previous !== undefined && (!response || response.report === "silent" || response.atMs < sinceMs);
  }
  return (survivor.head.guard?.standbys ?? []).some((standby) => {
    const received = reportFrom(peers, standby);
    return !received || (!received.report.hasLeft && received.atMs < sinceMs - FRESH_MS);
  });
}
