/**
 * The transitions that follow news from other daemons, and from other servers of the database.
 *
 * @module
 */
import type { Head } from "../keys.ts";
import { act, log, type Step } from "./events.ts";
import { type Epoch, type FormerHead, isNews, isSplit, withEpoch } from "./lineage.ts";
import { type PeerReport, type PeerResponse, withReport } from "./peers.ts";
import { FRESH_MS } from "./precedence.ts";
import { distrust, type Now } from "./proof.ts";
import { hasTerm, type State, triedSequenceOf } from "./state.ts";

/** Returns what this daemon tells the others. The list of standbys has no limit, so it is left out. */
export function reportOf(
  state: State,
  own: Pick<PeerReport, "address" | "isServing">,
  nowMs: number,
): PeerReport {
  const { settings: { daemon, name }, lineage: { epoch }, survivor, hasLeft } = state;
  const confirmed = survivor && { ...survivor.head, guard: undefined };
  return {
    ...own,
    daemon,
    name,
    epoch,
    confirmed,
    confirmedAgoMs: survivor && nowMs - survivor.sentAt.ms,
    triedSequence: triedSequenceOf(state),
    yieldedTerm: own.isServing ? undefined : state.yieldedTerm,
    hasLeft,
  };
}

/** Obeys only a standby, because a staging server on a clone has this daemon's peer key too. */
export function onReport(before: State, report: PeerReport, isServing: boolean, now: Now): Step {
  const state = { ...before, peers: withReport(before.peers, report, now.ms) };
  if (state.peers.everLinked.includes(report.daemon)) return onTrusted(state, report, isServing, now);
  const { epoch } = report;
  return epoch && isNews(state.lineage, epoch) ? act(state, { do: "verify", epoch }) : act(state);
}

export function onResponse(state: State, response: PeerResponse, term: string, now: Now): Step {
  if (term !== state.peers.previous?.term) return act(state);
  const peers = { ...state.peers, response: { report: response, atMs: now.ms } };
  if (typeof response !== "object") return act({ ...state, peers });
  return onTrusted({ ...state, peers: withReport(peers, response, now.ms) }, response, hasTerm(state), now);
}

/** Learns a later timeline, or checks what a daemon had confirmed when it stopped because of this one. */
function onTrusted(state: State, report: PeerReport, isActive: boolean, now: Now): Step {
  const { epoch, isServing, confirmed: head, confirmedAgoMs = Infinity } = report;
  const hasStopped = !isServing && epoch?.timeline === state.lineage.epoch?.timeline;
  if (isActive && hasStopped && head) {
    return onFormerHead(state, { head, servedMs: now.ms - confirmedAgoMs }, state.won);
  }
  return epoch ? onEpoch(state, epoch, now) : act(state);
}

/** Refuses the timelines before `epoch` from now on. */
export function onEpoch(state: State, epoch: Epoch, now: Now): Step {
  if (!isNews(state.lineage, epoch)) return act(state);
  return act({ ...state, lineage: withEpoch(state.lineage, epoch, now.ms) }, { do: "end-term" });
}

export function onSuperseded(state: State, head: Head, wasMoving: boolean, now: Now): Step {
  // This daemon's own term has served until its next heartbeat was overdue.
  const ownMs = state.survivor?.head.term === head.term ? state.survivor.sentAt.ms + FRESH_MS : undefined;
  return onFormerHead(state, { head, servedMs: wasMoving ? now.ms : ownMs }, undefined);
}

/** After a split, the next takeover marks a loss, for which no proof is possible. */
function onFormerHead(state: State, last: FormerHead, won: Head | undefined): Step {
  if (!isSplit(state.lineage, last, won)) return act(state);
  const finding =
    "A server has kept granting locks on a former primary of PostgreSQL. It has been stopped, " +
    "and a recovery begins. Stop a former primary before you promote a replica.";
  const lineage = {
    ...state.lineage,
    split: { cause: "failover", progress: last.head, isSplit: true },
  } as const;
  const survivor = distrust(state.survivor);
  return act({ ...state, lineage, survivor }, log("error", "store.split", { finding }), { do: "end-term" });
}
