/**
 * The internal names of semaphore slots. Slot 0 of `api` is the name itself. The others are `api\x1f1`,
 * `api\x1f2` and so on, which clients cannot request directly.
 *
 * @module
 */
import { INTERNAL_SEPARATOR } from "../../client/protocol/names.ts";

const SLOT = new RegExp(`${INTERNAL_SEPARATOR}(\\d+)$`);

/** Returns the internal name of a semaphore's slot. */
export function slotName(name: string, slot: number): string {
  return slot === 0 ? name : name + INTERNAL_SEPARATOR + slot;
}

/** Returns the slot number in an internal name, or 0 if it has no suffix. */
export function slotOf(name: string): number {
  return name.includes(INTERNAL_SEPARATOR) ? Number(SLOT.exec(name)?.[1] ?? 0) : 0;
}

/** Strips the slot suffix, if any. */
export function withoutSlot(name: string): string {
  return name.includes(INTERNAL_SEPARATOR) ? name.replace(SLOT, "") : name;
}
