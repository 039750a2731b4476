/**
 * The entry to the state machine in `state.ts`. The transitions are in `standby.ts`, `active.ts` and
 * `news.ts`.
 *
 * @module
 */
import { onAcknowledged, onHandingOver, onLinked, onRestored, onSending } from "./active.ts";
import { act, type Event, type Step } from "./events.ts";
import { stampOf } from "./heads.ts";
import { onEpoch, onReport, onResponse, onSuperseded } from "./news.ts";
import type { Now } from "./proof.ts";
import { onFollowed, onPolling, onRead, onSurveyed, onTakeoverEnded, withReplicaSeen } from "./standby.ts";
import { checkInvariants, type State } from "./state.ts";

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
      return onSending(state, event.head, now);
    case "acknowledged":
      return onAcknowledged(state, event.head, event.copy);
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
      // That daemon may belong to the original of a cloned database.
      return act({ ...state, peers: { ...state.peers, previous: undefined, response: undefined } });
    case "epoch-found":
      return onEpoch(state, event.epoch, now);
    case "superseded":
      return onSuperseded(state, event.head, event.wasMoving, now);
    case "leaving":
      return act({ ...state, hasLeft: true });
  }
}
