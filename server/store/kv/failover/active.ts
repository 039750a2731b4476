/**
 * The transitions of a daemon with a term, from its takeover to its handover.
 *
 * @module
 */
import { assert } from "../../../runtime/assert.ts";
import { hasIdentityChanged } from "../identity.ts";
import type { JournalCopy } from "../journal_copy.ts";
import type { Head, Progress } from "../keys.ts";
import { act, type Action, enter, log, type Step } from "./events.ts";
import { stampOf } from "./heads.ts";
import { accept, withAcknowledged } from "./lineage.ts";
import { betterPeer, SILENT_PEER_MS } from "./precedence.ts";
import { afterSend, type Now, prove, survivorOf, type Verdict } from "./proof.ts";
import { hasTerm, type State, viewOf } from "./state.ts";

/** The least time that the standbys get to answer a survivor. */
const ANSWER_MS = 2_000;

/** `replaced` is the head that `won` has replaced. It is unknown if the takeover's response was lost. */
export function startTerm(before: State, won: Head, replaced: Head | undefined, now: Now): Step {
  const { survivor, peers, settings } = before;
  const { identity, lossSinceMs = -Infinity } = viewOf(before);
  // Another daemon may have reported a later timeline while the takeover was in flight.
  const lineage = accept(before.lineage, identity, won, now.ms);
  const hasAll = replaced && replaced.term === survivor?.head.term &&
    replaced.sequence >= survivor.head.sequence;
  const putBack = won.loss && !hasAll && survivor?.copy
    ? { head: survivor.head, copy: survivor.copy }
    : undefined;
  // A former primary may still confirm the previous daemon's term.
  const mustTell = !survivor && (!replaced || hasIdentityChanged(replaced, won) || won.loss);
  const tellMs = mustTell ? won.lossPauseMs ?? settings.graceMs : undefined;
  const answersDueMs = Math.max(now.ms + ANSWER_MS, lossSinceMs + SILENT_PEER_MS);
  const state: State = {
    ...before,
    phase: { name: "restoring", answersDueMs, isPutBack: putBack !== undefined },
    view: { ...viewOf(before), lossSinceMs: undefined },
    lineage: withAcknowledged(lineage ?? before.lineage, acknowledgedBy(before, won)),
    peers: { ...peers, linked: [] },
    won,
  };
  const isOutdated = !lineage || lineage.split !== undefined;
  return act(state, { do: "start-term", putBack, tellMs, isOutdated });
}

export function onSending(state: State, head: Head, now: Now): Step {
  assert(hasTerm(state), "only a term commits");
  return act(withSent(state, head, now));
}

export function onAcknowledged(state: State, head: Head, copy: JournalCopy | undefined): Step {
  assert(hasTerm(state), "only a term commits");
  const lineage = withAcknowledged(state.lineage, head);
  return act(withSurvivor({ ...state, lineage }, head, copy));
}

export function withSent(state: State, head: Head, now: Now): State {
  return { ...state, sentAt: now, survivor: state.survivor && afterSend(state.survivor, head) };
}

/**
 * Makes an acknowledged head the one that a proof starts from. An earlier copy stays while the head has the
 * mark, and so counts in a second failover too. It also stays until the term has a copy of its own.
 */
export function withSurvivor(state: State, head: Head, copy: JournalCopy | undefined): State {
  const { settings, lineage, survivor } = state;
  if (!settings.hasReplicas || head.loss || lineage.split || (!copy && survivor?.copy)) return state;
  return { ...state, survivor: survivorOf(head, state.sentAt, copy) };
}

export function onRestored(state: State, now: Now): Step {
  const { phase, won } = state;
  assert(won && (phase.name === "restoring" || phase.name === "proving"), "a term is restored once");
  const serve = (reason: string, ...actions: Action[]) =>
    enter(state, { name: "serving" }, reason, ...actions);
  if (!won.loss) return serve(state.reason, { do: "serve" });
  const verdict = verdictOf(state, won.timeline ?? 0, phase.answersDueMs, now);
  if (!verdict) return enter(state, { ...phase, name: "proving" }, "a standby has not answered yet");
  const action: Action = { do: "serve", verdict };
  if (won.loss !== "failover") {
    return serve("the database may have lost commits, so it has begun a recovery", action);
  }
  const fields = { timeline: won.timeline, putBack: phase.isPutBack };
  if (verdict.proven) {
    const reason = "the database has failed over. It has proved that nothing was lost, and kept the locks";
    return serve(reason, log("info", "store.failover", fields), action);
  }
  const finding = `The failover ends all locks, because ${verdict.obstacle}.`;
  const reason = `the database has failed over. That has ended all locks, because ${verdict.obstacle}`;
  return serve(reason, log("warn", "store.failover", { ...fields, finding }), action);
}

/** Returns undefined while the standbys still have time to answer. */
function verdictOf(state: State, timeline: number, answersDueMs: number, now: Now): Verdict | undefined {
  const late = state.survivor ? undefined : betterPeer(state, undefined, now.ms);
  if (late) return { proven: false, obstacle: `the server ${late.name} has not reached the new primary` };
  const verdict = prove(state.survivor, state.peers, timeline, now);
  if (verdict !== "unanswered") return verdict;
  return now.ms < answersDueMs ? undefined : { proven: false, obstacle: "a standby has not responded" };
}

export function onLinked(state: State, linked: readonly string[]): Step {
  assert(hasTerm(state), "only a term has standbys");
  const standbys = linked.filter((daemon) => daemon !== state.settings.daemon);
  const peers = { ...state.peers, linked, everLinked: [...new Set([...state.peers.everLinked, ...linked])] };
  const next = { ...state, peers, standbys };
  return standbys.join() === state.standbys.join() ? act(next) : act(next, { do: "write-head" });
}

/**
 * A released head allows no proof, so a failover just after it would end all locks. The listed standbys can
 * take over without one. If none of them does, this daemon takes over again, and then releases.
 */
export function onHandingOver(state: State, now: Now): Step {
  assert(state.phase.name === "serving", "only a term that serves hands over");
  const hasStandby = (stampOf(state, now.wallMs).guard?.standbys.length ?? 0) > 0;
  const isReleased = !hasStandby || state.yieldedTerm !== undefined;
  const next = isReleased ? state : { ...state, yieldedTerm: state.won!.term };
  return act(next, { do: "hand-over", isReleased });
}

/** Returns the latest write that `head` shows to be durable. PostgreSQL also shows unreplicated heads. */
export function acknowledgedBy({ settings }: State, head: Head): Progress | undefined {
  return settings.hasReplicas ? head.acknowledged : head;
}
