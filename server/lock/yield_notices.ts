/**
 * Yield notices. A holder that has opted in is notified when its lock blocks a waiter.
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

/** Sends the yield notices of one store. */
export class YieldNotices {
  readonly #emit: EffectSink;
  readonly #epochMs: () => number;

  /** `epochMs` returns the Unix time at monotonic zero. */
  constructor(emit: EffectSink, epochMs: () => number) {
    this.#emit = emit;
    this.#epochMs = epochMs;
  }

  /** Notifies the holders that block a new waiter. */
  onWait(waiter: Waiter): void {
    for (const entry of waitEntriesOf(waiter)) {
      const { mode } = waiter instanceof Conversion ? waiter : entry;
      for (const holder of holdersToYield(entry.resource, mode, entry)) this.#notify(holder, entry);
    }
  }

  /** Notifies each of `locks` that blocks an existing waiter, after a grant, an upgrade or a resume. */
  onHold(locks: Iterable<LockRequest> | undefined): void {
    for (const [holder, waiter] of locksToYield(locks)) this.#notify(holder, waiter);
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
function holdersToYield(resource: Resource, mode: Mode, waiter: QueueEntry): QueueEntry[] {
  const slots = waiter.request.command.slots;
  const holders: QueueEntry[] = [];
  for (const { yielding, heldModes } of slots ? resource.all.withSlots(resource.name, slots) : [resource]) {
    if (!yielding || (CONFLICTS[mode] & heldModes) === 0) continue;
    for (const holder of yielding) if (needsYieldNotice(holder, waiter, mode)) holders.push(holder);
  }
  return holders;
}

/** Yields each lock that is due a yield notice, together with its first waiter. */
function* locksToYield(
  locks: Iterable<LockRequest> = [],
): Generator<readonly [holder: QueueEntry, waiter: QueueEntry]> {
  // A search may scan thousands of waiters, so equivalent locks share the result. Two waiters are cached
  // because the first may be the holder's own conversion.
  const firstTwo = new Map<string, QueueEntry[]>();
  for (const { command, entries, state } of locks) {
    if (!command.yieldNotice || state !== "held") continue;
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
  const { conversions, convertingModes, all, name, slot } = holder.resource;
  const queue = slot === 0 ? holder.resource.queue : all.get(withoutSlot(name))?.queue;
  const conflicting = CONFLICTS[holder.mode];
  if (conflicting & convertingModes) {
    for (const { entry, mode } of conversions) if (conflicting & MODE_BIT[mode]) yield entry;
  }
  for (const entry of queue?.inOrder(conflicting) ?? []) {
    if (slot < (entry.request.command.slots ?? 1) && needsYieldNotice(holder, entry, entry.mode)) yield entry;
  }
}
