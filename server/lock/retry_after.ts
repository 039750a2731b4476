/**
 * Works out when a blocked request should be repeated [P-208]. Only a minimum hold tells the table how long a
 * name stays locked: a TTL can be renewed, and any other lock can be released at any moment.
 *
 * @module
 */
import { BLOCKED_BY_MAX } from "../../client/protocol/limits.ts";
import { take } from "../runtime/portable.ts";
import { minimumHoldEndMs } from "./expiry.ts";
import { Conversion, type LockRequest, type QueueEntry, type Waiter } from "./request.ts";
import { isAboveLimit, missingSlotCount, slotsWantedBefore } from "./slots.ts";
import { blockersAt, blockersOf } from "./wait_graph.ts";

/** Returns the milliseconds until the minimum holds that block a request have ended, if there are any. */
export function retryAfterMs(waiter: Waiter, now: number): number | undefined {
  const endMs = unblockedAtMs(waiter, now);
  return endMs > now ? Math.ceil(endMs - now) : undefined;
}

function unblockedAtMs(waiter: Waiter, now: number): number {
  if (waiter instanceof Conversion) return lastEndMs(blockersOf(waiter));
  if (waiter.command.slots !== undefined) return slotsFreeAtMs(waiter, now) ?? -Infinity;
  const endsMs = waiter.entries.map((entry) => Math.max(now, lastEndMs(blockersAt(entry))));
  return endsMs.sort((one, other) => one - other)[waiter.requiredCount - 1]!;
}

/** Considers only the first blockers, because a name can have any number of readers. */
function lastEndMs(blockers: Iterable<QueueEntry>): number {
  const holders = take(blockers, BLOCKED_BY_MAX).filter(({ request }) => request.state === "held");
  return Math.max(...holders.map(({ request }) => minimumHoldEndMs(request)));
}

function slotsFreeAtMs(request: LockRequest, now: number): number | undefined {
  const { all, name } = request.entry.resource;
  const held = all.heldSlots(name);
  if (!held || isAboveLimit(request)) return undefined;
  const missingCount = missingSlotCount(request, slotsWantedBefore(request) + request.requiredCount);
  // Holders without a minimum hold can release at any moment, and then the others do not matter.
  const awaitedCount = missingCount - (held.count - held.minimumHoldCount);
  return awaitedCount > 0 ? held.minimumHoldsEndMs(awaitedCount, now) : undefined;
}
