/**
 * Semaphores. Each slot is an ordinary lock with its own fencing token. A request with N slots competes for
 * slots 0 to N-1. It waits in the queue of the name itself, and its slots are chosen when it is granted.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BREAK_LOCKS_MAX } from "../../client/protocol/limits.ts";
import type { Acquire, Break } from "./commands.ts";
import { CONFLICTS } from "../../client/protocol/modes.ts";
import { isAhead, type Rank } from "./queue.ts";
import type { LockRequest, QueueEntry, Resource, Resources } from "./request.ts";
import { slotName, slotOf, withoutSlot } from "./internal_names.ts";

/** Converts an internal name to what clients see: the lock name and, for a semaphore, the slot number. */
export function publicName(
  name: string,
  { slots }: Pick<Acquire, "slots">,
): { readonly name: string; readonly slot?: number } {
  return slots === undefined ? { name } : { name: withoutSlot(name), slot: slotOf(name) };
}

/** Returns the largest size that a semaphore's users requested, or undefined for an ordinary lock. */
export function slotsOf(resources: readonly Resource[]): number | undefined {
  let slots = 0;
  for (const { held, queue } of resources) {
    slots = Math.max(slots, held.first?.request.command.slots ?? 0, queue?.slotsMax ?? 0);
  }
  return slots || undefined;
}

/**
 * Yields the semaphore waiters that are first in line for some slots, each with the lowest of those slots.
 * Unless the semaphore is being resized, that is only the first waiter.
 */
export function* firstInLine({ queue }: Resource): Generator<readonly [waiter: QueueEntry, from: number]> {
  const slotsMax = queue?.slotsMax;
  if (!slotsMax) return;
  let from = 0;
  for (const waiter of queue.inOrder()) {
    const { slots } = waiter.request.command;
    if (slots !== undefined && slots > from) yield [waiter, from];
    from = Math.max(from, slots ?? 1);
    if (from >= slotsMax) return;
  }
}

/** Returns the lowest slot that no waiter ahead of `rank` competes for. */
export function firstUncontestedSlot(resource: Resource | undefined, rank: Rank): number {
  if (!resource?.queue?.size) return 0;
  const slotsMax = Math.max(1, resource.queue.slotsMax);
  let from = 0;
  for (const { request } of resource.queue.inOrder()) {
    if (!isAhead(request, rank) || from === slotsMax) break;
    from = Math.max(from, request.command.slots ?? 1);
  }
  return from;
}

/** Yields the internal names of a request's slots that nobody holds, lowest first. */
export function* freeSlots(
  resources: Resources,
  { names: [name = ""], slots = 0 }: Pick<Acquire, "names" | "slots">,
  from: number,
): Generator<string> {
  const others = resources.otherSlots(name);
  for (let slot = from; slot < slots; slot++) {
    const resource = slot === 0 ? resources.get(name) : others[slot];
    const isHeld = resource && (resource.modesAhead & CONFLICTS.EX) !== 0;
    if (!isHeld) yield slotName(name, slot);
  }
}

/** Returns an error if a name would be in use both as a semaphore and as an ordinary lock. */
export function refuseSlots(
  resources: Resources,
  { names, slots }: Pick<Acquire, "names" | "slots">,
): Fault | undefined {
  for (const name of names) {
    const own = resources.get(name);
    const user = own?.held.first ?? own?.queue?.inOrder().next().value;
    const isMixed = slots === undefined
      ? user?.request.command.slots !== undefined || resources.otherSlots(name).length > 0
      : user !== undefined && user.request.command.slots === undefined;
    if (!isMixed) continue;
    const [ours, theirs] = slots === undefined ? ["without", "a semaphore"] : ["with", "an ordinary lock"];
    const message = `Cannot lock "${name}" ${ours} slots: the name is in use as ${theirs}. ` +
      "Either all clients or none must specify slots. To close a semaphore, take all of its slots.";
    return { code: "BAD_REQUEST", message };
  }
  return undefined;
}

/** Whether an internal name belongs to `slot`. An undefined slot matches every name. */
export function isInSlot(name: string, slot: number | undefined): boolean {
  return slot === undefined || slot === slotOf(name);
}

/** Formats the target of a break for a message: `"a" with token 7`, or `slot 1 of "a" with token 7`. */
export function describeBreak({ name, token, slot }: Break): string {
  return `${slot === undefined ? "" : `slot ${slot} of `}"${name}" with token ${token}`;
}

/**
 * Returns one entry for each lock that a break targets, and a holder with a different token, if any. NL locks
 * are skipped, because they block nobody and merely share the token of other holders.
 */
export function findBreakTargets(
  resources: Resources,
  { name, token, slot }: Break,
): { readonly targets: readonly QueueEntry[]; readonly other: QueueEntry | undefined } {
  // Keyed by request, because a lock on several slots may have the same token in each.
  const targets = new Map<LockRequest, QueueEntry>();
  let other: QueueEntry | undefined;
  for (const resource of resources.withSlots(name)) {
    if (!isInSlot(resource.name, slot)) continue;
    for (const entry of resource.held) {
      if (targets.size === BREAK_LOCKS_MAX) break;
      if (entry.mode === "NL") continue;
      if (entry.token === token) targets.set(entry.request, entry);
      else other ??= entry;
    }
  }
  return { targets: [...targets.values()], other };
}
