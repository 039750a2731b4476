/**
 * The transitions of a daemon without a term, from a read to the outcome of its takeover.
 *
 * @module
 */
import { assert } from "../../../runtime/assert.ts";
import { hasIdentityChanged, isOtherCluster } from "../identity.ts";
import type { Head } from "../keys.ts";
import { acknowledgedBy, startTerm, withSent, withSurvivor } from "./active.ts";
import { act, type Action, enter, log, type Read, type Step, type TakeoverOutcome } from "./events.ts";
import { firstHead, stampOf } from "./heads.ts";
import { accept, findLoss, wasReplaced, withAcknowledged } from "./lineage.ts";
import { withPrevious } from "./peers.ts";
import { FRESH_MS, mustAwaitPutBack, mustAwaitSuccessor, precedenceAfter } from "./precedence.ts";
import { afterRead, distrust, guardWaitMs, type Now } from "./proof.ts";
import { hasTerm, type State, triedSequenceOf, viewOf } from "./state.ts";

/** Ends the term, if any. The next read must show whatever the previous daemon has reported as confirmed. */
export function onPolling(state: State): Step {
  const report = state.peers.response?.report;
  const confirmed = typeof report === "object" ? report.confirmed : undefined;
  const isOurs = confirmed && !isOtherCluster(confirmed, state.view?.identity ?? {});
  const next = isOurs ? { ...state, lineage: withAcknowledged(state.lineage, confirmed) } : state;
  return hasTerm(state) ? enter(next, { name: "following" }, "its term has ended") : act(next);
}

export function onRead(before: State, read: Read, now: Now): Step {
  assert(!hasTerm(before), "a daemon reads only without a term");
  const { identity, head } = read;
  const lineage = accept(before.lineage, identity, head, now.ms);
  if (!lineage) return enter(before, { name: "replaced" }, "the database is a former one", { do: "abandon" });
  const state = withRead({ ...before, lineage }, read, now);
  // An earlier takeover with an unknown outcome has succeeded.
  if (head?.term === read.term) return startTerm(state, head, undefined, now);
  const loss = findLoss(lineage, identity, head, state.settings.hasLosslessFailover);
  const lossSinceMs = loss && (viewOf(state).lossSinceMs ?? now.ms);
  const next = { ...state, view: { ...viewOf(state), lossSinceMs } };
  if (!loss) return follow(next, now);
  const { mustWait, reason, original } = precedenceAfter(next, loss, now.ms);
  const outage = `a failover of the database is in progress, and ${reason}.`;
  if (mustWait) return enter(next, { name: "deferring" }, reason, { do: "wait", outage });
  // Even a draining daemon deposes any that serves the older state, or nobody might know of the loss.
  const warnings = original === undefined ? [] : [copyWarning(original)];
  return enter(next, { name: "taking-over", loss }, reason, ...warnings, { do: "survey", mustProbe: false });
}

function withRead(state: State, { identity, head, tokenFloor, hasAddress }: Read, now: Now): State {
  const { settings, peers, lineage } = state;
  // This timeline is known to have had a head, and has none here. So two replicas were promoted in turn, and
  // the standbys' answers may be about the other one.
  const isTwin = head && hasIdentityChanged(head, identity) && lineage.epoch?.timeline === identity.timeline;
  const survivor = isTwin ? distrust(state.survivor) : state.survivor;
  const last = state.view && !hasIdentityChanged(state.view.identity, identity) ? state.view : undefined;
  const isSameHead = last && last.head?.term === head?.term && last.head?.sequence === head?.sequence;
  const isLive = last !== undefined && (last.isLive || !isSameHead);
  const headSinceMs = isSameHead ? last.headSinceMs : now.ms;
  const isOthers = settings.hasReplicas && head && head.daemon !== settings.daemon;
  return {
    ...withReplicaSeen(state, head?.replicaSeenAtMs),
    view: { ...last, identity, head, tokenFloor, isLive, headSinceMs },
    peers: isOthers ? withPrevious(peers, head, hasAddress) : peers,
    survivor: survivor && afterRead(survivor, identity, head, now),
  };
}

export function withReplicaSeen(state: State, wallMs: number | undefined): State {
  if (wallMs === undefined) return state;
  return { ...state, replicaSeenAtMs: Math.max(state.replicaSeenAtMs ?? 0, Math.floor(wallMs)) };
}

function follow(before: State, now: Now): Step {
  const { settings: { daemon, hasReplicas }, peers: { response } } = before;
  const { head, isLive } = viewOf(before);
  const state = {
    ...before,
    lineage: withAcknowledged(before.lineage, head && acknowledgedBy(before, head)),
  };
  if (head && hasYielded(state, head)) return act(state, { do: "follow", unlinked: "gone" });
  if (!hasReplicas || isLive || !head || head.isReleased || head.daemon === daemon) {
    return act(state, { do: "follow" });
  }
  // Until the head has moved, the database may be a clone, whose active daemon serves the original.
  const isServing = typeof response?.report === "object" && response.report.isServing;
  return act(state, {
    do: "follow",
    unlinked: isServing && now.ms < response.atMs + FRESH_MS ? "confirmed" : "silent",
  });
}

/** Whether the daemon of `head` has said that it has ended its term, and expects a standby to take over. */
function hasYielded({ peers: { response } }: State, head: Head): boolean {
  return typeof response?.report === "object" && response.report.yieldedTerm === head.term;
}

export function onFollowed(before: State, isOverdue: boolean, now: Now): Step {
  const { view, settings: { daemon } } = before;
  assert(view && view.lossSinceMs === undefined && !hasTerm(before), "only an intact database is followed");
  const { head, identity, headSinceMs } = view;
  if (!isOverdue) return enter(before, { name: "following" }, "no takeover is due", { do: "wait" });
  if (head && mustAwaitSuccessor(before, head, headSinceMs, now.ms)) {
    return enter(before, { name: "awaiting-successor" }, "it has handed over to its standbys", {
      do: "wait",
    });
  }
  let state = before;
  if (head?.loss && head.daemon !== daemon) {
    const overdue = view.overdue?.term === head.term ? view.overdue : { term: head.term, sinceMs: now.ms };
    state = { ...before, view: { ...view, overdue } };
    const reason = "the server that has taken over the new primary may still put its journal back";
    const mustWait = mustAwaitPutBack(state, head, overdue.sinceMs, now.ms);
    if (mustWait) return enter(state, { name: "awaiting-put-back" }, reason, { do: "wait" });
  }
  if (head && guardWaitMs(daemon, head, identity, now.ms - headSinceMs) > 0) return awaitGuard(state, head);
  const mustProbe = head?.guard !== undefined && !head.isReleased && head.daemon !== daemon;
  return enter(state, { name: "taking-over", loss: undefined }, takeoverReason(state), {
    do: "survey",
    mustProbe,
  });
}

function awaitGuard(state: State, { guard }: Head): Step {
  const reason = "the active server has stopped, and this one was not its standby";
  const finding = `This server takes over after ${guard!.ms / 1_000} s, because ${reason}. ` +
    "The wait lets a failover of the database keep the locks.";
  const notice = log("info", "cluster.guard_wait", { finding });
  const outage = "the active server has crashed, and this one takes over after half of --default-grace.";
  const notices = state.phase.name === "awaiting-guard" ? [] : [notice];
  return enter(state, { name: "awaiting-guard" }, reason, ...notices, { do: "wait", outage });
}

function takeoverReason(state: State): string {
  const { head, identity } = viewOf(state);
  if (!head) return "no server has used this database before";
  if (hasIdentityChanged(head, identity)) return "a failover was declared lossless, so it has kept the locks";
  if (head.isReleased || hasYielded(state, head)) return "the previous server has handed over";
  return head.daemon === state.settings.daemon
    ? "its own previous term has ended"
    : "the previous server has stopped writing";
}

export function onSurveyed(before: State, hasRival: boolean, term: string, now: Now): Step {
  const { phase, survivor, settings, lineage, won } = before;
  assert(phase.name === "taking-over" && !phase.sent, "a takeover is sent once after each read");
  // The former primary still accepts writes, so only a later read can be the proof's first sight.
  if (hasRival) {
    return act({ ...before, survivor: survivor && { ...survivor, sighting: undefined } }, { do: "wait" });
  }
  const view = viewOf(before);
  const { head: last, identity, isLive } = view;
  // This daemon may have reported either since its read, and a survivor relies on that.
  if (before.hasLeft || wasReplaced(lineage, identity)) return act(before, { do: "wait" });
  // A promotion shows that there was a replica, and there will soon be one again.
  const isPromoted = last && !isOtherCluster(last, identity) && hasIdentityChanged(last, identity);
  // The other standbys can then replace this daemon before they have linked to it.
  const standbys = ((survivor?.head ?? last)?.guard?.standbys ?? []).filter((one) => one !== settings.daemon);
  const state = { ...withReplicaSeen(before, isPromoted ? now.wallMs : undefined), standbys };
  const basis = { ...view, loss: phase.loss, graceMs: settings.graceMs, isFirstContact: !isLive && !won };
  const head: Head = {
    ...firstHead(basis, term, Math.floor(now.wallMs)),
    ...stampOf(state, now.wallMs),
    ...survivor && { atMs: Math.max(survivor.head.atMs, last?.atMs ?? 0) },
    acknowledged: last?.acknowledged,
    hasLosslessFailover: settings.hasLosslessFailover || undefined,
  };
  return act({ ...state, sentAt: now, phase: { ...phase, sent: head } }, { do: "take-over", head });
}

export function onTakeoverEnded(before: State, outcome: TakeoverOutcome, now: Now): Step {
  const { phase, lineage, view } = before;
  assert(phase.name === "taking-over" && phase.sent, "only a takeover that was sent has an outcome");
  const ended = { ...before, phase: { name: phase.name, loss: phase.loss } };
  if (outcome === "refused") return act(ended);
  const state = { ...withSent(ended, phase.sent, before.sentAt), triedSequence: triedSequenceOf(before) };
  if (outcome === "unknown") return act(state);
  const split = phase.loss === lineage.split ? undefined : lineage.split;
  const started = startTerm({ ...state, lineage: { ...lineage, split } }, phase.sent, view!.head, now);
  return { ...started, state: withSurvivor(started.state, phase.sent, undefined) };
}

function copyWarning(name: string): Action {
  const finding = `This database is a copy: the active server ${name} is still writing to another one. ` +
    "This server forwards nothing to it, and takes over the copy. Unless you intend that, correct --postgres.";
  return log("warn", "store.copy", { finding });
}
