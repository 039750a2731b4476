/**
 * Semaphores. Each slot is an ordinary lock with its own fencing token, and acquiring a semaphore is an
 * any-of request for its slots. Slot 0 of `api` is the name itself. The others have the internal names
 * `api\x1f1`, `api\x1f2` and so on, which clients cannot request directly.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BREAK_LOCKS_MAX, SLOTS_MAX } from "../../client/protocol/limits.ts";
import { INTERNAL_SEPARATOR } from "../../client/protocol/names.ts";
import type { Acquire, Break } from "./commands.ts";
import type { LockRequest, QueueEntry, Resource } from "./request.ts";

const SLOT = new RegExp(`${INTERNAL_SEPARATOR}(\\d+)$`);

/** In a store query, a suffix that matches every slot except slot 0. */
export const OTHER_SLOTS = `${INTERNAL_SEPARATOR}+`;

/** Lists the internal names of a semaphore's slots. */
export function slotNames(name: string, slots: number): string[] {
  return Array.from({ length: slots }, (_, slot) => slot === 0 ? name : name + INTERNAL_SEPARATOR + slot);
}

/** Returns the slot number in an internal name, or 0 if it has no suffix. */
export function slotOf(name: string): number {
  return Number(SLOT.exec(name)?.[1] ?? 0);
}

/** Strips the slot suffix, if any. */
export function withoutSlot(name: string): string {
  return name.includes(INTERNAL_SEPARATOR) ? name.replace(SLOT, "") : name;
}

/** Converts an internal name to what clients see: the lock name and, for a semaphore, the slot number. */
export function publicName(
  name: string,
  { slots }: Pick<Acquire, "slots">,
): { readonly name: string; readonly slot?: number } {
  return slots === undefined ? { name } : { name: withoutSlot(name), slot: slotOf(name) };
}

/**
 * Returns the resources in use for a name, up to one per slot. All slots are checked because, after a
 * restart, a restored slot can coexist with an ordinary lock on the same name.
 */
export function resourcesOf(resources: ReadonlyMap<string, Resource>, name: string): Resource[] {
  return slotNames(name, SLOTS_MAX).flatMap((each) => resources.get(each) ?? []);
}

/** Returns the semaphore size that the resource's users requested, or undefined for an ordinary lock. */
export function slotsOf({ held, queue }: Resource): number | undefined {
  return (held.first ?? queue?.inOrder().next().value)?.request.wanted.slots;
}

/**
 * Lists the slots other than slot 0 that other daemons may hold. The semaphore's size is only known if the
 * name is in use locally.
 */
export function slotsElsewhere(resources: ReadonlyMap<string, Resource>, name: string): string[] {
  const count = resourcesOf(resources, name).map(slotsOf).find((count) => count !== undefined);
  if (count !== undefined) {
    return slotNames(name, count).slice(1).filter((slot) => !resources.get(slot)?.held.first);
  }
  // The wildcard search is slow, and unnecessary if a local holder already shows that the name is taken.
  return resources.get(name)?.blocks("EX") ? [] : [name + OTHER_SLOTS];
}

/**
 * Returns an error if one of the names is in use with a different number of slots. `isSlotted` reports
 * whether any slot other than slot 0 may be in use.
 */
export function refuseSlots(
  resources: ReadonlyMap<string, Resource>,
  { names, slots }: Pick<Acquire, "names" | "slots">,
  isSlotted: (name: string) => boolean,
): Fault | undefined {
  // All slots belong to the same semaphore, so checking the first is enough.
  for (const name of slots === undefined ? names : names.slice(0, 1)) {
    const own = resources.get(name);
    const used = isSlotted(name) ? resourcesOf(resources, name) : own ? [own] : [];
    const other = used.find((resource) => !resource.empty && slotsOf(resource) !== slots);
    if (other === undefined) continue;
    const theirs = slotsOf(other);
    const [ours, others] = [slots, theirs].map((count) => count === undefined ? "without" : `with ${count}`);
    const message = `Cannot lock "${withoutSlot(name)}" ${ours} slots: the name is in use ${others} slots. ` +
      "All clients must use the same number of slots.";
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
  resources: ReadonlyMap<string, Resource>,
  { name, token, slot }: Break,
): { readonly targets: readonly QueueEntry[]; readonly other: QueueEntry | undefined } {
  // Keyed by request, because a lock on several slots may have the same token in each.
  const targets = new Map<LockRequest, QueueEntry>();
  let other: QueueEntry | undefined;
  for (const resource of resourcesOf(resources, name)) {
    if (!isInSlot(resource.name, slot)) continue;
    for (const place of resource.held) {
      if (targets.size === BREAK_LOCKS_MAX) break;
      if (place.request.state !== "held" || place.orphan || place.mode === "NL") continue;
      if (place.token === token) targets.set(place.request, place);
      else other ??= place;
    }
  }
  return { targets: [...targets.values()], other };
}

/** Returns an error if the break is ambiguous because its token matches locks in several slots. */
export function refuseBreak(command: Break, targets: readonly QueueEntry[]): Fault | undefined {
  const slots = new Set(targets.map(({ resource }) => slotOf(resource.name)));
  if (slots.size < 2) return undefined;
  const why = `the token matches slots ${[...slots].join(", ")}. Specify the slot.`;
  return { code: "BAD_REQUEST", message: `Cannot break ${describeBreak(command)}: ${why}` };
}
