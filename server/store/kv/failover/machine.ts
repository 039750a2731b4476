/**
 * The transitions of the state machine in `state.ts`.
 *
 * @module
 */
import { assert } from "../../../runtime/assert.ts";
import type { LogFields } from "../../../runtime/log.ts";
import { hasIdentityChanged, isOtherCluster } from "../identity.ts";
import type { JournalCopy } from "../journal_copy.ts";
import type { Head, Progress } from "../keys.ts";
import { firstHead, stampOf } from "./heads.ts";
import {
  accept,
  type Epoch,
  findLoss,
  type FormerHead,
  isNews,
  isSplit,
  wasReplaced,
  withAcknowledged,
  withEpoch,
} from "./lineage.ts";
import { type PeerReport, type PeerResponse, withPrevious, withReport } from "./peers.ts";
import {
  betterPeer,
  FRESH_MS,
  mustAwaitPutBack,
  mustAwaitSuccessor,
  precedenceAfter,
  SILENT_PEER_MS,
} from "./precedence.ts";
import { afterRead, afterSend, guardWaitMs, type Now, prove, survivorOf, type Verdict } from "./proof.ts";
import { checkInvariants, hasTerm, type Phase, type State, type View } from "./state.ts";

/** The least time that the standbys get to answer a survivor. */
const ANSWER_MS = 2_000;

/** `term` is the id of this daemon's next term. The head of a repair has no address. */
type Read = Pick<View, "identity" | "head" | "tokenFloor"> & {
  readonly term: string;
  readonly hasAddress: boolean;
};

export type TakeoverOutcome = "won" | "refused" | "unknown";

export type Event =
  // Without a term, in this order. Each but the first follows an action.
  | { readonly type: "polling" }
  | { readonly type: "read" } & Read
  | { readonly type: "followed"; readonly isOverdue: boolean }
  | { readonly type: "surveyed"; readonly hasRival: boolean; readonly term: string }
  /** "refused" means that nothing was written, for certain. */
  | { readonly type: "takeover-ended"; readonly outcome: TakeoverOutcome }
  // During a term.
  | { readonly type: "sending"; readonly head: Head }
  /** `copy` has all of the head's chunks. It is undefined until the journal has been restored. */
  | { readonly type: "acknowledged"; readonly head: Head; readonly copy: JournalCopy | undefined }
  /** The journal is restored. This is repeated until the action is "serve". */
  | { readonly type: "restored" }
  | { readonly type: "linked"; readonly standbys: readonly string[] }
  /** The daemon is stopping, and its table has made its last change. */
  | { readonly type: "handing-over" }
  // At any time.
  | { readonly type: "replica-seen" }
  | { readonly type: "report"; readonly report: PeerReport; readonly isServing: boolean }
  /** From the daemon of `term`. */
  | { readonly type: "response"; readonly response: PeerResponse; readonly term: string }
  /** The previous daemon has been told of the new timeline, or could not be. */
  | { readonly type: "told" }
  | { readonly type: "epoch-found"; readonly epoch: Epoch }
  /** `head` was the last on a former primary. `wasMoving` means that its daemon was still writing. */
  | { readonly type: "superseded"; readonly head: Head; readonly wasMoving: boolean }
  | { readonly type: "leaving" };

/** A copy, as of a head. */
export interface PutBack {
  readonly head: Head;
  readonly copy: JournalCopy;
}

export type Action =
  /** Link to the active daemon. With `unlinked`, do not, and assume that state of it instead. */
  | { readonly do: "follow"; readonly unlinked?: "confirmed" | "silent" | "gone" }
  /** End this poll. Clients see `outage`. */
  | { readonly do: "wait"; readonly outage?: string }
  /** Fence the daemons of this database, and look for the current one. */
  | { readonly do: "abandon" }
  /**
   * Look for another server that accepts writes. With `mustProbe`, then rewrite the head unchanged. A
   * takeover that hangs in a stalled database ends with an unknown outcome when that stops, and so prevents a
   * proof.
   */
  | { readonly do: "survey"; readonly mustProbe: boolean }
  | { readonly do: "take-over"; readonly head: Head }
  | {
    readonly do: "start-term";
    readonly putBack: PutBack | undefined;
    /** If set, tell the previous daemon of the new timeline before serving, and keep trying that long. */
    readonly tellMs: number | undefined;
    /** Whether the term must end at once. */
    readonly isOutdated: boolean;
  }
  /** With a verdict, clear the mark, and start a recovery in the same commit unless there is a proof. */
  | { readonly do: "serve"; readonly verdict?: Verdict }
  /** Commit what is pending, and end the term. `isMarked` lets any daemon take over at once. */
  | { readonly do: "release"; readonly isMarked: boolean }
  /** Look for the timeline that an unknown daemon has reported. */
  | { readonly do: "verify"; readonly epoch: Epoch }
  | { readonly do: "write-head" | "end-term" }
  | {
    readonly do: "log";
    readonly level: "info" | "warn" | "error";
    readonly event: string;
    readonly fields: LogFields;
  };

export interface Step {
  readonly state: State;
  readonly actions: readonly Action[];
}

export function step(state: State, event: Event, now: Now): Step {
  const next = transition(state, event, now);
  checkInvariants(next.state);
  return next;
}

function transition(state: State, event: Event, now: Now): Step {
  switch (event.type) {
    case "polling":
      return onPolling(state);
    case "read":
      return onRead(state, event, now);
    case "followed":
      return onFollowed(state, event.isOverdue, now);
    case "surveyed":
      return onSurveyed(state, event.hasRival, event.term, now);
    case "takeover-ended":
      return onTakeoverEnded(state, event.outcome, now);
    case "sending":
      assert(hasTerm(state), "only a term commits");
      return act(withSent(state, event.head, now));
    case "acknowledged":
      assert(hasTerm(state), "only a term commits");
      return act(
        withSurvivor(
          { ...state, lineage: withAcknowledged(state.lineage, event.head) },
          event.head,
          event.copy,
        ),
      );
    case "restored":
      return onRestored(state, now);
    case "linked":
      return onLinked(state, event.standbys);
    case "handing-over":
      return onHandingOver(state, now);
    case "replica-seen": {
      const next = withReplicaSeen(state, now.wallMs);
      return stampOf(state, now.wallMs).guard ? act(next) : act(next, { do: "write-head" });
    }
    case "report":
      return onReport(state, event.report, event.isServing, now);
    case "response":
      return onResponse(state, event.response, event.term, now);
    case "told":
      // That daemon may belong to the original of a copied database.
      return act({ ...state, peers: { ...state.peers, previous: undefined, response: undefined } });
    case "epoch-found":
      return onEpoch(state, event.epoch, now);
    case "superseded":
      return onSuperseded(state, event.head, event.wasMoving, now);
    case "leaving":
      return act({ ...state, hasLeft: true });
  }
}

function act(state: State, ...actions: Action[]): Step {
  return { state, actions };
}

function enter(state: State, phase: Phase, reason: string, ...actions: Action[]): Step {
  return { state: { ...state, phase, reason }, actions };
}

// Without a term

/** Ends the term, if any. The next read must show whatever the previous daemon has reported as confirmed. */
function onPolling(state: State): Step {
  const report = state.peers.response?.report;
  const confirmed = typeof report === "object" ? report.confirmed : undefined;
  const isOurs = confirmed && !isOtherCluster(confirmed, state.view?.identity ?? {});
  const next = isOurs ? { ...state, lineage: withAcknowledged(state.lineage, confirmed) } : state;
  return hasTerm(state) ? enter(next, { name: "following" }, "its term has ended") : act(next);
}

function onRead(before: State, read: Read, now: Now): Step {
  assert(!hasTerm(before), "a daemon reads only without a term");
  const { identity, head } = read;
  const lineage = accept(before.lineage, identity, head, now.ms);
  if (!lineage) return enter(before, { name: "replaced" }, "the database is a former one", { do: "abandon" });
  const state = withRead({ ...before, lineage }, read, now);
  // An earlier takeover with an unknown outcome has succeeded.
  if (head?.term === read.term) return startTerm(state, head, undefined, now);
  const loss = findLoss(lineage, identity, head, state.settings.hasLosslessFailover);
  const lossSinceMs = loss && (state.view!.lossSinceMs ?? now.ms);
  const next = { ...state, view: { ...state.view!, lossSinceMs } };
  if (!loss) return follow(next, now);
  const { mustWait, reason, original } = precedenceAfter(next, loss, now.ms);
  const outage = `a failover of the database is in progress, and ${reason}.`;
  if (mustWait) return enter(next, { name: "deferring" }, reason, { do: "wait", outage });
  // Even a draining daemon deposes any that serves the older state, or nobody might know of the loss.
  const warnings = original === undefined ? [] : [copyWarning(original)];
  return enter(next, { name: "taking-over", loss }, reason, ...warnings, { do: "survey", mustProbe: false });
}

function withRead(state: State, { identity, head, tokenFloor, hasAddress }: Read, now: Now): State {
  const { settings, peers, survivor } = state;
  const last = state.view && !hasIdentityChanged(state.view.identity, identity) ? state.view : undefined;
  const isSameHead = last && last.head?.term === head?.term && last.head?.sequence === head?.sequence;
  const isLive = last !== undefined && (last.isLive || !isSameHead);
  const isOthers = settings.hasReplicas && head && head.daemon !== settings.daemon;
  return {
    ...withReplicaSeen(state, head?.replicaSeenAtMs),
    view: {
      ...last,
      identity,
      head,
      tokenFloor,
      isLive,
      headSinceMs: isSameHead ? last.headSinceMs : now.ms,
    },
    peers: isOthers ? withPrevious(peers, head, hasAddress) : peers,
    survivor: survivor && afterRead(survivor, identity, head, now),
  };
}

function withReplicaSeen(state: State, wallMs: number | undefined): State {
  if (wallMs === undefined) return state;
  return { ...state, replicaSeenAtMs: Math.max(state.replicaSeenAtMs ?? 0, Math.floor(wallMs)) };
}

/**
 * PostgreSQL shows a commit whose wait for the replica was interrupted, and a lossless failover may drop it.
 */
function acknowledgedBy({ settings }: State, head: Head): Progress | undefined {
  return settings.hasReplicas ? head.acknowledged : head;
}

function follow(before: State, now: Now): Step {
  const { settings: { daemon, hasReplicas }, peers: { response } } = before;
  const { head, isLive } = before.view!;
  const state = {
    ...before,
    lineage: withAcknowledged(before.lineage, head && acknowledgedBy(before, head)),
  };
  if (head && hasYielded(state, head)) return act(state, { do: "follow", unlinked: "gone" });
  if (!hasReplicas || isLive || !head || head.isReleased || head.daemon === daemon) {
    return act(state, { do: "follow" });
  }
  // Until the head has moved, the database may be a copy, whose active daemon serves the original.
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

function onFollowed(before: State, isOverdue: boolean, now: Now): Step {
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
  const notice: Action = { do: "log", level: "info", event: "cluster.guard_wait", fields: { finding } };
  const outage = "the active server has crashed, and this one takes over after half of --default-grace.";
  const notices = state.phase.name === "awaiting-guard" ? [] : [notice];
  return enter(state, { name: "awaiting-guard" }, reason, ...notices, { do: "wait", outage });
}

function takeoverReason(state: State): string {
  const { head, identity } = state.view!;
  if (!head) return "no server has used this database before";
  if (hasIdentityChanged(head, identity)) return "a failover was declared lossless, so it has kept the locks";
  if (head.isReleased || hasYielded(state, head)) return "the previous server has handed over";
  return head.daemon === state.settings.daemon
    ? "its own previous term has ended"
    : "the previous server has stopped writing";
}

function onSurveyed(before: State, hasRival: boolean, term: string, now: Now): Step {
  const { phase, survivor, settings, lineage, won } = before;
  assert(phase.name === "taking-over" && !phase.sent, "a takeover is sent once after each read");
  // The former primary still accepts writes, so only a later read can be the proof's first sight.
  if (hasRival) {
    return act({ ...before, survivor: survivor && { ...survivor, sighting: undefined } }, { do: "wait" });
  }
  const { view, view: { head: last, identity, isLive } } = before as State & { view: View };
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

function onTakeoverEnded(before: State, outcome: TakeoverOutcome, now: Now): Step {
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

/** Includes a takeover that is in flight. */
function triedSequenceOf({ phase, view, triedSequence }: State): number {
  const isInFlight = phase.name === "taking-over" && phase.sent !== undefined;
  return isInFlight ? Math.max(triedSequence, view!.head?.sequence ?? 0) : triedSequence;
}

// During a term

/** `replaced` is the head that `won` has replaced. It is unknown if the takeover's response was lost. */
function startTerm(before: State, won: Head, replaced: Head | undefined, now: Now): Step {
  const { survivor, peers, settings, view, view: { identity, lossSinceMs = -Infinity } = { identity: {} } } =
    before;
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
    view: { ...view!, lossSinceMs: undefined },
    lineage: withAcknowledged(lineage ?? before.lineage, acknowledgedBy(before, won)),
    peers: { ...peers, linked: [] },
    won,
  };
  return act(state, {
    do: "start-term",
    putBack,
    tellMs,
    isOutdated: !lineage || lineage.split !== undefined,
  });
}

function withSent(state: State, head: Head, now: Now): State {
  return { ...state, sentAt: now, survivor: state.survivor && afterSend(state.survivor, head) };
}

/**
 * Makes an acknowledged head the one that a proof starts from. An earlier copy stays while the head has the
 * mark, and so counts in a second failover too. It also stays until the term has a copy of its own.
 */
function withSurvivor(state: State, head: Head, copy: JournalCopy | undefined): State {
  if (!state.settings.hasReplicas || head.loss || (!copy && state.survivor?.copy)) return state;
  return { ...state, survivor: survivorOf(head, state.sentAt, copy) };
}

function onRestored(state: State, now: Now): Step {
  const { phase, survivor, peers, won } = state;
  assert(won && (phase.name === "restoring" || phase.name === "proving"), "a term is restored once");
  if (!won.loss) return enter(state, { name: "serving" }, state.reason, { do: "serve" });
  const { timeline = 0 } = won;
  const absent = betterPeer(state, undefined, now.ms);
  const obstacle = `the last active server, ${absent?.name}, has not reached the new primary`;
  const found = absent && !survivor ? { proven: false, obstacle } as const : prove(survivor, peers, timeline);
  if (found === "unanswered" && now.ms < phase.answersDueMs) {
    return enter(
      state,
      { ...phase, name: "proving" },
      "a standby has not said yet whether it had taken over",
    );
  }
  const verdict: Verdict = found === "unanswered"
    ? { proven: false, obstacle: "a standby has not responded" }
    : found;
  const serve: Action = { do: "serve", verdict };
  if (won.loss !== "failover") return enter(state, { name: "serving" }, "it has begun a recovery", serve);
  const fields = { timeline, putBack: phase.isPutBack };
  const log = { do: "log", event: "store.failover" } as const;
  if (verdict.proven) {
    const reason = "it has proved that the last failover lost nothing, and has kept the locks";
    return enter(state, { name: "serving" }, reason, { ...log, level: "info", fields }, serve);
  }
  const finding = `The failover ends all locks, because ${verdict.obstacle}.`;
  const reason = `it has begun a recovery after a failover without a proof: ${verdict.obstacle}`;
  return enter(
    state,
    { name: "serving" },
    reason,
    { ...log, level: "warn", fields: { ...fields, finding } },
    serve,
  );
}

function onLinked(state: State, linked: readonly string[]): Step {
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
function onHandingOver(state: State, now: Now): Step {
  assert(state.phase.name === "serving", "only a term that serves hands over");
  const hasStandby = (stampOf(state, now.wallMs).guard?.standbys.length ?? 0) > 0;
  if (!hasStandby || state.yieldedTerm !== undefined) return act(state, { do: "release", isMarked: true });
  return act({ ...state, yieldedTerm: state.won!.term }, { do: "release", isMarked: false });
}

// News from other daemons and servers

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

/** A staging server on a copy of the database has this daemon's peer key too, so only a standby is obeyed. */
function onReport(before: State, report: PeerReport, isServing: boolean, now: Now): Step {
  const state = { ...before, peers: withReport(before.peers, report, now.ms) };
  if (state.peers.everLinked.includes(report.daemon)) return onTrusted(state, report, isServing, now);
  const { epoch } = report;
  return epoch && isNews(state.lineage, epoch) ? act(state, { do: "verify", epoch }) : act(state);
}

function onResponse(state: State, response: PeerResponse, term: string, now: Now): Step {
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
function onEpoch(state: State, epoch: Epoch, now: Now): Step {
  if (!isNews(state.lineage, epoch)) return act(state);
  return act({ ...state, lineage: withEpoch(state.lineage, epoch, now.ms) }, { do: "end-term" });
}

function onSuperseded(state: State, head: Head, wasMoving: boolean, now: Now): Step {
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
  const survivor = state.survivor && { ...state.survivor, guard: undefined, sighting: undefined };
  const log: Action = { do: "log", level: "error", event: "store.split", fields: { finding } };
  return act({ ...state, lineage, survivor }, log, { do: "end-term" });
}

function copyWarning(name: string): Action {
  const finding = `This database is a copy: the active server ${name} is still writing to another one. ` +
    "This server forwards nothing to it, and takes over the copy. Unless you intend that, correct --postgres.";
  return { do: "log", level: "warn", event: "store.copy", fields: { finding } };
}
