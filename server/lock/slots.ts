/**
 * Semaphores. Each slot is an ordinary lock with its own fencing token. A request waits in the queue of the
 * name itself, and gets the lowest free slots when it is first in line and fits into its size [P-104]. An
 * operator's limit lowers that size [P-207].
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BREAK_LOCKS_MAX, LIMITED_NAMES_MAX } from "../../client/protocol/limits.ts";
import { take } from "../runtime/portable.ts";
import type { Acquire, Break, LimitChange, SlotLimit } from "./commands.ts";
import { isAhead } from "./queue.ts";
import type { LockRequest, QueueEntry, Resource, Resources } from "./request.ts";
import { slotName, slotOf, withoutSlot } from "./internal_names.ts";

/** How many waiters are checked for their size when a semaphore is described. */
const SIZED_WAITERS_MAX = 1_000;

/** Converts an internal name to what clients see: the lock name and, for a semaphore, the slot number. */
export function publicName(
  name: string,
  { slots }: Pick<Acquire, "slots">,
): { readonly name: string; readonly slot?: number } {
  return slots === undefined ? { name } : { name: withoutSlot(name), slot: slotOf(name) };
}

/** Returns the largest size that a semaphore's users requested, or undefined for an ordinary lock. */
export function slotsOf(resources: Resources, name: string): number | undefined {
  if (!isSemaphore(resources, name)) return undefined;
  const users = [...resources.holdersOf(name), ...take(resources.waitersOf(name), SIZED_WAITERS_MAX)];
  return users.reduce((slots, { request }) => Math.max(slots, request.command.slots!), 0);
}

/** Whether a name is in use as a semaphore. */
function isSemaphore(resources: Resources, name: string): boolean {
  if (resources.heldSlots(name)) return true;
  return resources.has(name) && resources.waitersOf(name).next().value?.request.command.slots !== undefined;
}

/** Returns the operator's limit if it lowers the size of a request. Taking all slots ignores the limit. */
export function limitFor({ command: { slots, take, names }, entry }: LockRequest): SlotLimit | undefined {
  if (slots === undefined || take === slots) return undefined;
  const limit = entry.resource.all.limits.get(names[0]!);
  return limit && limit.slots < slots ? limit : undefined;
}

/** Returns how many slots may be in use after a semaphore's request has been granted. */
export function sizeFor(request: LockRequest): number {
  return limitFor(request)?.slots ?? request.command.slots!;
}

/** Whether a request cannot be granted until the limit changes. Such a request holds up nobody. */
export function isAboveLimit(request: LockRequest): boolean {
  return request.requiredCount > sizeFor(request);
}

/** Yields the waiters of a semaphore in queue order, except those above its limit. */
export function slotWaiters(semaphore: Resource): Iterable<QueueEntry> {
  return semaphore.queue?.slotWaiters(limitOf(semaphore)) ?? [];
}

/** Returns the waiter that a semaphore grants next. */
export function firstInLine(semaphore: Resource): QueueEntry | undefined {
  return semaphore.queue?.slotWaiters(limitOf(semaphore)).next().value;
}

/** Returns how many slots the {@link slotWaiters} take together. */
export function slotsWanted(semaphore: Resource): number {
  return semaphore.queue?.slotsWanted(limitOf(semaphore)) ?? 0;
}

/**
 * Returns how many slots the waiters ahead of a request take. A refusal must not visit a long queue, so the
 * result counts the whole queue for a new request, and only the first waiter for one that is queued.
 */
export function slotsWantedBefore(request: LockRequest): number {
  const first = waiterAhead(request);
  if (!first) return 0;
  return request.hasWaited ? first.requiredCount : slotsWanted(request.entry.resource);
}

function limitOf({ all, name }: Resource): number {
  return all.limits.get(name)?.slots ?? Infinity;
}

/** Returns the first waiter in line, if it is ahead of a new or waiting request. */
function waiterAhead(request: LockRequest): LockRequest | undefined {
  const first = firstInLine(request.entry.resource)?.request;
  return first && isAhead(first, request) ? first : undefined;
}

/** Returns how many slots must be freed before `wantedCount` more fit into the size of a request. */
export function missingSlotCount(request: LockRequest, wantedCount: number): number {
  const { all, name } = request.entry.resource;
  return (all.heldSlots(name)?.count ?? 0) + wantedCount - sizeFor(request);
}

/** Whether holders, earlier waiters or the limit keep a new or waiting request from its slots. */
export function areSlotsBlocked(request: LockRequest): boolean {
  return missingSlotCount(request, request.requiredCount) > 0 || waiterAhead(request) !== undefined;
}

/** Returns the internal names of a semaphore's lowest `count` free slots. */
export function freeSlots({ all, name }: Resource, count: number): string[] {
  const slots = all.heldSlots(name)?.lowestFree(count) ?? Array.from({ length: count }, (_, slot) => slot);
  return slots.map((slot) => slotName(name, slot));
}

/** Returns an error if a limit cannot be set. */
export function refuseLimit(resources: Resources, { name, slots }: LimitChange): Fault | undefined {
  if (slots === undefined) return undefined;
  if (!resources.isUnused(name) && !isSemaphore(resources, name)) {
    const message = `Cannot limit "${name}": the name is in use as an ordinary lock. ` +
      "A limit applies only to requests that have slots.";
    return { code: "BAD_REQUEST", message };
  }
  if (resources.limits.has(name) || resources.limits.size < LIMITED_NAMES_MAX) return undefined;
  const message =
    `Cannot limit "${name}": ${LIMITED_NAMES_MAX} names have a limit already. Clear some of them.`;
  return { code: "LIMIT", message };
}

/** Returns an error if a name would be in use both as a semaphore and as an ordinary lock. */
export function refuseSlots(
  resources: Resources,
  { names, slots }: Pick<Acquire, "names" | "slots">,
): Fault | undefined {
  for (const name of names) {
    if (resources.isUnused(name) || isSemaphore(resources, name) === (slots !== undefined)) continue;
    return otherKindFault(name, { hasSlots: slots !== undefined });
  }
  return undefined;
}

/** Returns the error for a request that has slots while its name is an ordinary lock, or the reverse. */
export function otherKindFault(name: string, { hasSlots }: { readonly hasSlots: boolean }): Fault {
  const [ours, theirs] = hasSlots ? ["with", "an ordinary lock"] : ["without", "a semaphore"];
  const message = `Cannot lock "${name}" ${ours} slots: the name is in use as ${theirs}. ` +
    "Either all clients or none must specify slots. To close a semaphore, take all of its slots.";
  return { code: "BAD_REQUEST", message };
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
  for (const entry of resources.holdersOf(name)) {
    if (targets.size === BREAK_LOCKS_MAX) break;
    if (entry.mode === "NL" || !isInSlot(entry.resource.name, slot)) continue;
    if (entry.token === token) targets.set(entry.request, entry);
    else other ??= entry;
  }
  return { targets: [...targets.values()], other };
}
