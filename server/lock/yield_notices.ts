/**
 * Yield notices. A holder that has opted in is notified when its lock blocks a waiter. Any holder of a
 * semaphore can make room, so only as many are notified as the waiters need, the oldest first [P-53].
 *
 * @module
 */
import { compatible, CONFLICTS, type Mode, MODE_BIT } from "../../client/protocol/modes.ts";
import { getOrCreate, take } from "../runtime/portable.ts";
import type { EffectSink } from "./commands.ts";
import { pathAt } from "./paths.ts";
import {
  Conversion,
  type LockRequest,
  type QueueEntry,
  type Resource,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { partyOf } from "./responses.ts";
import { isSubtreeName, withoutSlot } from "./internal_names.ts";
import { SlotHolders } from "./slot_holders.ts";
import { firstInLine, missingSlotCount, slotsWanted } from "./slots.ts";

/** Sends the yield notices of one store. */
export class YieldNotices {
  readonly #emit: EffectSink;
  readonly #epochMs: () => number;
  /** By the name of the semaphore. */
  readonly #slotHolders = new Map<string, SlotHolders>();

  /** `epochMs` returns the Unix time at monotonic zero. */
  constructor(emit: EffectSink, epochMs: () => number) {
    this.#emit = emit;
    this.#epochMs = epochMs;
  }

  /** Notifies the holders that block a new waiter. */
  onWait(waiter: Waiter): void {
    if (!(waiter instanceof Conversion) && waiter.command.slots !== undefined) {
      return this.askForSlots(waiter.entry.resource, waiter.entry);
    }
    for (const entry of waitEntriesOf(waiter)) {
      const { mode } = waiter instanceof Conversion ? waiter : entry;
      for (const holder of holdersToYield(entry.resource, mode, entry)) this.#notify(holder, entry);
    }
  }

  /** Notifies each of `locks` that blocks an existing waiter, after a grant, an upgrade or a resume. */
  onHold(locks: Iterable<LockRequest> = []): void {
    const yielding = [...locks].filter(({ command, state }) => command.yieldNotice && state === "held");
    const ordinary = yielding.filter(({ command }) => command.slots === undefined);
    for (const [holder, waiter] of locksToYield(ordinary)) this.#notify(holder, waiter);
    for (const lock of yielding) {
      const { command: { names: [name] }, entry } = lock;
      const semaphore = this.#slotHolders.get(name!)?.isAsked(lock) && entry.resource.all.get(name!);
      const first = semaphore && firstInLine(semaphore);
      if (first) this.#notify(entry, first);
    }
  }

  /** Records a semaphore's new holder, if it has opted in. */
  addSlotHolder(lock: LockRequest): void {
    if (!lock.command.yieldNotice) return;
    getOrCreate(this.#slotHolders, lock.command.names[0]!, () => new SlotHolders()).add(lock);
  }

  /** Reverses {@link addSlotHolder}. */
  removeSlotHolder(lock: LockRequest): void {
    if (!lock.command.yieldNotice) return;
    const name = lock.command.names[0]!;
    const holders = this.#slotHolders.get(name)!;
    holders.remove(lock);
    if (holders.isEmpty) this.#slotHolders.delete(name);
  }

  /** Notifies further holders of a semaphore, until those that were notified can make room for its queue. */
  askForSlots(semaphore: Resource, newcomer?: QueueEntry): void {
    const holders = this.#slotHolders.size > 0 ? this.#slotHolders.get(semaphore.name) : undefined;
    if (!holders) return;
    const first = firstInLine(semaphore);
    const missingCount = first ? missingSlotCount(first.request, slotsWanted(semaphore)) : 0;
    // A holder may ignore a notice, so the next waiter starts with the oldest holder again.
    if (!first || missingCount <= 0) return holders.startOver();
    for (const lock of holders.askFor(missingCount)) this.#notify(lock.entry, newcomer ?? first);
  }

  #notify({ request: { session, id, command }, resource }: QueueEntry, waiter: QueueEntry): void {
    const by = partyOf(waiter, this.#epochMs());
    const name = pathAt(command, resource.name) ?? withoutSlot(resource.name);
    this.#emit({ type: "yield", session: session.id, lock: id, name, by });
  }
}

/** Whether `holder` has opted in to yield notices and blocks `waiter`, which requests `mode`. */
function needsYieldNotice(holder: QueueEntry, waiter: QueueEntry, mode: Mode): boolean {
  const { state, command } = holder.request;
  if (!command.yieldNotice || state !== "held" || holder === waiter) return false;
  if ((CONFLICTS[mode] & MODE_BIT[holder.mode]) === 0) return false;
  // Two locks on the same path conflict on both the path and its subtree, so skip the subtree to avoid a
  // duplicate notice. CR and PW are the exception: they conflict only on the subtree.
  const { name } = holder.resource;
  if (!isSubtreeName(name)) return true;
  const other = waiter.request.command;
  return compatible(command.mode, other.mode) || pathAt(command, name) !== pathAt(other, name);
}

/** Returns the holders to notify of a new wait in `mode`. */
function holdersToYield({ yielding, heldModes }: Resource, mode: Mode, waiter: QueueEntry): QueueEntry[] {
  if (!yielding || (CONFLICTS[mode] & heldModes) === 0) return [];
  return [...yielding].filter((holder) => needsYieldNotice(holder, waiter, mode));
}

/** Yields each lock that is due a yield notice, together with its first waiter. */
function* locksToYield(
  locks: readonly LockRequest[],
): Generator<readonly [holder: QueueEntry, waiter: QueueEntry]> {
  // A search may scan thousands of waiters, so equivalent locks share the result. Two waiters are cached
  // because the first may be the holder's own conversion.
  const firstTwo = new Map<string, QueueEntry[]>();
  for (const { command, entries } of locks) {
    for (const holder of entries) {
      const { name } = holder.resource;
      const key = `${holder.mode} ${name}\0${pathAt(command, name)}`;
      const waiters = getOrCreate(firstTwo, key, () => take(waitersFor(holder), 2));
      const waiter = waiters.find((entry) => entry !== holder);
      if (!waiter) continue;
      yield [holder, waiter];
      break;
    }
  }
}

/** Yields the waiters that conflict with `holder`, starting with conversions (including its own). */
function* waitersFor(holder: QueueEntry): Generator<QueueEntry> {
  const { conversions, convertingModes, queue } = holder.resource;
  const conflicting = CONFLICTS[holder.mode];
  if (conflicting & convertingModes) {
    for (const { entry, mode } of conversions) if (conflicting & MODE_BIT[mode]) yield entry;
  }
  for (const entry of queue?.inOrder(conflicting) ?? []) {
    if (needsYieldNotice(holder, entry, entry.mode)) yield entry;
  }
}
