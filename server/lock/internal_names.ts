/**
 * The names that the lock table adds for semaphores and path locks. Clients cannot request them, because they
 * contain control characters. Slot 0 of `api` is the name itself, and the others are `api\x1f1`, `api\x1f2`
 * and so on. The subtree of `repo/src` is `repo/src/\x1e`.
 *
 * @module
 */
import { INTERNAL_SEPARATOR } from "../../client/protocol/names.ts";

const SLOT = new RegExp(`${INTERNAL_SEPARATOR}(\\d+)$`);
const SUBTREE_SUFFIX = "/\x1e";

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

/** Returns the internal name that represents a path's subtree. */
export function subtreeName(path: string): string {
  return path + SUBTREE_SUFFIX;
}

/** Whether `name` is an internal subtree name rather than a client's lock name. */
export function isSubtreeName(name: string): boolean {
  return name.endsWith(SUBTREE_SUFFIX);
}

/** Returns the path of a subtree name. Other names are returned unchanged. */
export function withoutSubtreeSuffix(name: string): string {
  return isSubtreeName(name) ? name.slice(0, -SUBTREE_SUFFIX.length) : name;
}

/** Formats a name for a message: a subtree name becomes `PATH/*`, and a slot name `NAME*SLOT`. */
export function displayName(name: string): string {
  return isSubtreeName(name) ? `${withoutSubtreeSuffix(name)}/*` : name.replace(INTERNAL_SEPARATOR, "*");
}
