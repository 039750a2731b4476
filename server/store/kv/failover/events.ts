/**
 * What the state machine receives, and what it tells its driver to do.
 *
 * @module
 */
import type { LogFields } from "../../../runtime/log.ts";
import type { JournalCopy } from "../journal_copy.ts";
import type { Head } from "../keys.ts";
import type { Epoch } from "./lineage.ts";
import type { PeerReport, PeerResponse } from "./peers.ts";
import type { Verdict } from "./proof.ts";
import type { Phase, State, View } from "./state.ts";

/** `term` is the id of this daemon's next term. The head of a repair has no address. */
export type Read = Pick<View, "identity" | "head" | "tokenFloor"> & {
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
  /** Commit what is pending, and end the term. Unless it is released, it is _yielded_ to the standbys. */
  | { readonly do: "hand-over"; readonly isReleased: boolean }
  /** Look for the timeline that an unknown daemon has reported. */
  | { readonly do: "verify"; readonly epoch: Epoch }
  | { readonly do: "write-head" | "end-term" }
  | { readonly do: "log"; readonly level: Level; readonly event: string; readonly fields: LogFields };

type Level = "info" | "warn" | "error";

export interface Step {
  readonly state: State;
  readonly actions: readonly Action[];
}

export function act(state: State, ...actions: Action[]): Step {
  return { state, actions };
}

export function enter(state: State, phase: Phase, reason: string, ...actions: Action[]): Step {
  return { state: { ...state, phase, reason }, actions };
}

export function log(level: Level, event: string, fields: LogFields): Action {
  return { do: "log", level, event, fields };
}
