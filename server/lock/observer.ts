/**
 * How the lock table reports the life of each request: to the history, metrics, tracing, jobs and the log of
 * losses. Unlike lock events, these calls pass the table's own objects, so an observer pays only for what it
 * reads. It must not modify them, or call the table.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { LOSS_OUTCOMES } from "../../client/protocol/history.ts";
import type { HistoryBlocker } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Acquire, Convert, Ending, LimitChange } from "./commands.ts";
import { type Conversion, type LockRequest, requestOf, type Waiter } from "./request.ts";

export type RefusedCommand = Pick<Acquire, "names" | "mode" | "kind"> | Convert;

/** Every waiter that is passed to another method is eventually passed to `onEnd` or `onConvert`. */
export interface TableObserver {
  /** A command was refused before it entered the table, for example because of a limit or a permission. */
  onRefused?(command: RefusedCommand, fault: Fault): void;
  /** An acquire has entered the table. It has no entries yet. */
  onRequest?(request: LockRequest): void;
  /** A request cannot be granted at once. It is about to be queued or refused. */
  onBlocked?(waiter: Waiter, blocker: HistoryBlocker | undefined): void;
  /** A lock was granted, or is kept for its minimum hold. */
  onGrant?(lock: LockRequest, waitedMs: number): void;
  /** A lock or wait of an earlier daemon was put back into the table. */
  onRestore?(request: LockRequest): void;
  /** A lock is about to change to `mode`. Only an upward change has a `conversion`. */
  onConvert?(lock: LockRequest, mode: Mode, conversion?: Conversion): void;
  /** A lease is about to get the tokens of a new attempt. */
  onAttempt?(lock: LockRequest): void;
  /** Another client has used a lease. */
  onPassed?(lock: LockRequest): void;
  /** A lock is about to end, or a request has failed. */
  onEnd?(waiter: Waiter, ending: Ending): void;
  /** Follows `onEnd` if the holder has lost the lock. */
  onLoss?(lock: LockRequest, ending: Ending): void;
  /** An operator has set or cleared a limit. */
  onLimit?(change: LimitChange): void;
}

/** Passes each call on to several observers, in the order in which they were added. */
export class Observers implements TableObserver {
  #all: readonly TableObserver[] = [];

  /** Returns a function that removes the observer. */
  add(observer: TableObserver): () => void {
    this.#all = [...this.#all, observer];
    return () => this.#all = this.#all.filter((other) => other !== observer);
  }

  onRefused(command: RefusedCommand, fault: Fault): void {
    for (const observer of this.#all) observer.onRefused?.(command, fault);
  }

  onRequest(request: LockRequest): void {
    for (const observer of this.#all) observer.onRequest?.(request);
  }

  onBlocked(waiter: Waiter, blocker: HistoryBlocker | undefined): void {
    for (const observer of this.#all) observer.onBlocked?.(waiter, blocker);
  }

  onGrant(lock: LockRequest, waitedMs: number): void {
    for (const observer of this.#all) observer.onGrant?.(lock, waitedMs);
  }

  onConvert(lock: LockRequest, mode: Mode, conversion?: Conversion): void {
    for (const observer of this.#all) observer.onConvert?.(lock, mode, conversion);
  }

  onAttempt(lock: LockRequest): void {
    for (const observer of this.#all) observer.onAttempt?.(lock);
  }

  onPassed(lock: LockRequest): void {
    for (const observer of this.#all) observer.onPassed?.(lock);
  }

  onEnd(waiter: Waiter, ending: Ending): void {
    if (waiter.state === "held" && (ending === RELEASED || ending === CLOSED)) {
      ending = requestOf(waiter).command.reportedAs ?? ending;
    }
    for (const observer of this.#all) observer.onEnd?.(waiter, ending);
    if (ending === RELEASED || waiter.state !== "held" || !LOSS_OUTCOMES.includes(ending.outcome)) return;
    for (const observer of this.#all) observer.onLoss?.(requestOf(waiter), ending);
  }

  onLimit(change: LimitChange): void {
    for (const observer of this.#all) observer.onLimit?.(change);
  }
}

export const RELEASED: Ending = { outcome: "released" };
export const CLOSED: Ending = { outcome: "closed" };
export const SERVER_STOPPED: Ending = { outcome: "server-stopped" };
export const REVOKED: Ending = {
  outcome: "revoked",
  why: "its lock file was deleted, or locked by another program",
};
export const WORK_FAILED: Ending = { outcome: "failed", why: "the holder's work ended with an error" };
export const CANCELLED: Ending = { outcome: "cancelled" };

const ENDINGS: Partial<Record<Fault["code"], Ending>> = {
  BUSY: { outcome: "busy" },
  TIMEOUT: { outcome: "timed-out" },
  DEADLOCK: { outcome: "deadlock" },
  SUPERSEDED: { outcome: "superseded" },
  CANCELLED,
  DRAINING: SERVER_STOPPED,
};

/** Describes a wait that ends with an error. It omits the message, which may name other locks. */
export function endingOf({ code }: Fault): Ending {
  return ENDINGS[code] ?? { outcome: "failed", why: code };
}
