/**
 * Finds what is directly in the way of one request.
 *
 * @module
 */
import type { BlockerCause, LockKind } from "../../../client/protocol/messages.ts";
import { take } from "../../runtime/portable.ts";
import { withoutSlot, withoutSubtreeSuffix } from "../internal_names.ts";
import { pathAt } from "../paths.ts";
import { type LockRequest, type QueueEntry, requestOf, waitEntriesOf, type Waiter } from "../request.ts";
import { isAboveLimit } from "../slots.ts";
import { blockersOf } from "../wait_graph.ts";

/** How many of a request's blockers are considered. A name can have any number of readers. */
const CANDIDATES_MAX = 8;

export interface Obstacle {
  readonly cause: BlockerCause;
  /** The name or path that is held, limited or paused. */
  readonly name: string;
  /**
   * The name or path of the blocked request that leads to the obstacle. A tree lock can block other paths.
   */
  readonly requested: string;
  /** The holders and earlier waiters that conflict with the request, holders first. Only the first few. */
  readonly entries: readonly QueueEntry[];
}

/** Whether the store grants nothing for a name, as after a recovery. */
export type IsPaused = (name: string, kind: LockKind | undefined) => boolean;

/**
 * Returns the obstacle of a blocked request. If `prefers` accepts one of several blockers, it comes first.
 */
export function obstacleOf(
  waiter: Waiter,
  isPaused: IsPaused,
  prefers?: (blocker: LockRequest) => boolean,
): Obstacle {
  const request = requestOf(waiter);
  const own = waitEntriesOf(waiter)[0]!;
  const name = nameAt(request, own);
  const onOwnName = (cause: BlockerCause, entries: readonly QueueEntry[] = []) => {
    return { cause, name, requested: name, entries };
  };
  const isSemaphore = request.command.slots !== undefined;
  if (isSemaphore && isAboveLimit(request)) return onOwnName("limit");
  if (isPaused(own.resource.name, request.kind)) return onOwnName("pause");
  const entries = take(blockersOf(waiter), prefers ? CANDIDATES_MAX : 1);
  const entry = (prefers && entries.find(({ request }) => prefers(request))) ?? entries[0];
  if (!entry) return onOwnName("external");
  if (isSemaphore) {
    const held = own.resource.all.heldSlots(name);
    const isRate = held !== undefined && held.minimumHoldCount === held.count;
    return onOwnName(isRate ? "minimum-hold" : "slots", entries);
  }
  return {
    cause: causeOf(entry.request),
    name: nameAt(entry.request, entry),
    requested: nameAt(request, entry),
    entries: [entry, ...entries.filter((other) => other !== entry)],
  };
}

/**
 * Returns the lock or earlier wait in the way, unless the obstacle is a whole semaphore or has no request.
 */
export function blockingRequestOf({ entries: [entry] }: Obstacle): LockRequest | undefined {
  return entry?.request.command.slots === undefined ? entry?.request : undefined;
}

function causeOf({ isKept, command }: LockRequest): BlockerCause {
  if (command.formerToken !== undefined) return "reservation";
  return isKept ? "minimum-hold" : "holder";
}

/** Returns the name or path of `request` that involves an entry's resource. */
export function nameAt({ command }: LockRequest, { resource }: QueueEntry): string {
  return pathAt(command, resource.name) ?? withoutSubtreeSuffix(withoutSlot(resource.name));
}

/** Long waits are normal for the standbys of a leader, and for the other hosts of a job. */
export function isStandby(waiter: Waiter): boolean {
  const { kind } = requestOf(waiter);
  return kind === "leader" || kind === "job";
}
