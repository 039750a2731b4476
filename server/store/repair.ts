/**
 * The part of a repair that is the same on every store.
 *
 * @module
 */
import type { Replay } from "./journal/replay.ts";
import { describeLoss, lastRecoveryOf, type Loss, requestRecovery } from "./recovery.ts";
import { floorAfterLoss } from "./token_floor.ts";

/** What an operator knows. */
export interface RepairOptions {
  /** Declares that the store lacks acknowledged state, although its journal may be intact. */
  readonly cause?: "rollback" | "quorum" | undefined;
  /** Makes all later tokens exceed this. */
  readonly tokensAbove?: number | undefined;
  /** The clients' default grace period, which the pause must cover. See also `Head.lossPauseMs`. */
  readonly pauseMsMin?: number | undefined;
}

/** The outcome of a repair. */
export interface Repaired extends Loss {
  /** The number of leases and minimum holds that stay reserved. */
  readonly kept: number;
}

/** What a store knows besides its journal. */
export interface Known extends RepairOptions {
  /** The highest token that it shows. */
  readonly token: number;
  readonly wallMs: number;
}

/** Returns a number above the tokens that the missing part of a journal can have had. */
function floorOfSalvage(replay: Replay, { token, tokensAbove = 0, wallMs }: Known): number {
  const highest = Math.max(token, replay.highestToken, lastRecoveryOf(replay)?.tokenFloor ?? 0);
  return Math.max(floorAfterLoss(highest, wallMs, wallMs), tokensAbove);
}

/** Turns what is left of a journal into the state that replaces it, which requests a recovery. */
export function requestRepair(replay: Replay, known: Known): Repaired {
  replay.reconcile();
  requestRecovery(replay, {
    cause: known.cause ?? "repair",
    tokenFloor: floorOfSalvage(replay, known),
    pauseMsMin: known.pauseMsMin,
  });
  return { ...lastRecoveryOf(replay)!, kept: [...replay.requests()].length };
}

/** Describes a repair to its operator. `what` names the journal. */
export function describeRepair(what: string, repaired: Repaired): string {
  return `Rewrote ${what}, and kept ${repaired.kept} of its locks reserved. ${describeLoss(repaired)}`;
}
