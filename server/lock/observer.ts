/**
 * How the lock table reports the life of each request to the history. Unlike lock events, these calls pass
 * the table's own objects, so an observer pays only for what it reads. It must not modify them.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { HistoryBlocker } from "../../client/protocol/messages.ts";
import type { Ending } from "./commands.ts";
import type { Conversion, LockRequest, Waiter } from "./request.ts";

/** Every waiter that is passed to another method is eventually passed to `onEnd` or `onConvert`. */
export interface TableObserver {
  /** A request cannot be granted at once. It is about to be queued or refused. */
  onBlocked?(waiter: Waiter, blocker: HistoryBlocker | undefined): void;
  /** A lock was granted, or is kept for its minimum hold. */
  onGrant?(lock: LockRequest): void;
  /** A lock or wait of an earlier daemon was put back into the table. */
  onRestore?(request: LockRequest): void;
  /** A lock is about to change its mode. Only an upward change has a `conversion`. */
  onConvert?(lock: LockRequest, conversion?: Conversion): void;
  /** A lock is about to end, or a request has failed. */
  onEnd(waiter: Waiter, ending: Ending): void;
}

export const RELEASED: Ending = { outcome: "released" };
export const CLOSED: Ending = { outcome: "closed" };
export const SERVER_STOPPED: Ending = { outcome: "server-stopped" };
export const BUSY: Ending = { outcome: "busy" };
export const TIMED_OUT: Ending = { outcome: "timed-out" };
export const DEADLOCK: Ending = { outcome: "deadlock" };
export const CANCELLED: Ending = { outcome: "cancelled" };

/** Describes a wait that ends with an error. It omits the message, which may name other locks. */
export function endingOf({ code }: Fault): Ending {
  if (code === "CANCELLED") return CANCELLED;
  if (code === "DRAINING") return SERVER_STOPPED;
  return code === "SUPERSEDED" ? { outcome: "superseded" } : { outcome: "failed", why: code };
}
