/**
 * Slots: a name that several may hold, each in a slot of its own. Slot 0 of `api` is the name itself, the
 * others are `api*1`, `api*2` and so on, which no request can name. So a slot is an ordinary lock with its
 * own fencing token, and a request for slots takes any of several names.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BREAK_LOCKS_MAX, SLOTS_MAX } from "../../client/protocol/limits.ts";
import type { Acquire, Break } from "./commands.ts";
import type { LockRequest, Place, Resource } from "./request.ts";

const SLOT = /\*(\d+)$/;

/** After a name it stands for all its slots but the first, in a question to the store: `api*+`. */
export const OTHER_SLOTS = "*+";

/** Lists the names of the slots of a name. */
export function slotNames(name: string, slots: number): string[] {
  return Array.from({ length: slots }, (_, slot) => slot === 0 ? name : `${name}*${slot}`);
}

/** Returns the number of the slot that a name stands for. */
export function slotOf(name: string): number {
  return Number(SLOT.exec(name)?.[1] ?? 0);
}

/** Returns the name whose slot a name stands for: mostly itself. */
export function withoutSlot(name: string): string {
  return name.includes("*") ? name.replace(SLOT, "") : name;
}

/** A name of a lock as its clients see it: of a slot, the name and the number of the slot. */
export function named(
  name: string,
  { slots }: Pick<Acquire, "slots">,
): { readonly name: string; readonly slot?: number } {
  return slots === undefined ? { name } : { name: withoutSlot(name), slot: slotOf(name) };
}

/**
 * Returns what is held or waited for of a name: with slots, that is up to one resource for each. After a
 * restart a slot can go on beside a lock without slots.
 */
export function resourcesOf(resources: ReadonlyMap<string, Resource>, name: string): Resource[] {
  return slotNames(name, SLOTS_MAX).flatMap((each) => resources.get(each) ?? []);
}

/** Returns the number of slots with which a name is in use; undefined without slots. */
export function slotsOf({ held, queue }: Resource): number | undefined {
  return (held.first ?? queue?.inOrder().next().value)?.request.wanted.slots;
}

/** Lists the slots after the first that other daemons may hold. Only users of a name know their number. */
export function slotsElsewhere(resources: ReadonlyMap<string, Resource>, name: string): string[] {
  const count = resourcesOf(resources, name).map(slotsOf).find((count) => count !== undefined);
  if (count !== undefined) {
    return slotNames(name, count).slice(1).filter((slot) => !resources.get(slot)?.held.first);
  }
  // The search takes long, and a name that is held here is not free in any case.
  return resources.get(name)?.blocks("EX") ? [] : [name + OTHER_SLOTS];
}

/**
 * Returns a refusal if others use one of the names with another number of slots. `isSlotted` says whether any
 * slot of a name but the first may be in use.
 */
export function refuseSlots(
  resources: ReadonlyMap<string, Resource>,
  { names, slots }: Pick<Acquire, "names" | "slots">,
  isSlotted: (name: string) => boolean,
): Fault | undefined {
  // With slots all names are of one.
  for (const name of slots === undefined ? names : names.slice(0, 1)) {
    const own = resources.get(name);
    const used = isSlotted(name) ? resourcesOf(resources, name) : own ? [own] : [];
    const other = used.find((resource) => !resource.empty && slotsOf(resource) !== slots);
    if (other === undefined) continue;
    const theirs = slotsOf(other);
    const [ours, others] = [slots, theirs].map((count) => count === undefined ? "without" : `with ${count}`);
    const message = `Cannot lock ${withoutSlot(name)} ${ours} slots: others use it ${others}`;
    return { code: "BAD_REQUEST", message };
  }
  return undefined;
}

/** Whether a name stands for that slot. Without a number every one does. */
export function isInSlot(name: string, slot: number | undefined): boolean {
  return slot === undefined || slot === slotOf(name);
}

/** Describes what a break is to end, for a sentence: `a with token 7`, or `slot 1 of a with token 7`. */
export function breakText({ name, token, slot }: Break): string {
  return `${slot === undefined ? "" : `slot ${slot} of `}${name} with token ${token}`;
}

/**
 * Returns the locks that a break ends, one place of each, and a holder with another token. Locks in NL are
 * skipped: they exclude no other lock, and only share the token of those beside them.
 */
export function toBreak(
  resources: ReadonlyMap<string, Resource>,
  { name, token, slot }: Break,
): { readonly meant: readonly Place[]; readonly other: Place | undefined } {
  // A lock of several slots may have the same token in each.
  const meant = new Map<LockRequest, Place>();
  let other: Place | undefined;
  for (const resource of resourcesOf(resources, name)) {
    if (!isInSlot(resource.name, slot)) continue;
    for (const place of resource.held) {
      if (meant.size === BREAK_LOCKS_MAX) break;
      if (place.request.state !== "held" || place.orphan || place.mode === "NL") continue;
      if (place.token === token) meant.set(place.request, place);
      else other ??= place;
    }
  }
  return { meant: [...meant.values()], other };
}

/** Returns a refusal if a break would end locks in several slots: only one of them can be meant. */
export function refuseBreak(command: Break, meant: readonly Place[]): Fault | undefined {
  const slots = new Set(meant.map(({ resource }) => slotOf(resource.name)));
  if (slots.size < 2) return undefined;
  const why = `slots ${[...slots].join(", ")} have it, want the slot too`;
  return { code: "BAD_REQUEST", message: `Cannot break ${breakText(command)}: ${why}` };
}
