/**
 * The wait-for graph: finds a request's blockers and detects deadlocks.
 *
 * The nodes are *actors*. An actor is either all requests of a session that share an owner, or a single
 * request without an owner. Actor A waits for actor B if one of A's waits is blocked by a lock of B or by a
 * wait of B ahead of it. Only a request that waits or passes other waiters can create a cycle, so each such
 * request is checked first, and refused if it would deadlock.
 *
 * Cycles through an any-of request or a semaphore are not detected here. For nested requests, see
 * `nested_waits.ts`, and for semaphores `stuck_semaphores.ts`.
 *
 * Source: R. C. Holt, "Some Deadlock Properties of Computer Systems", ACM Computing Surveys 4 (3), 1972.
 *
 * @module
 */
import { CONFLICTS, type Mode, MODE_BIT } from "../../client/protocol/modes.ts";
import { drop, find, getOrCreate } from "../runtime/portable.ts";
import { withoutSlot } from "./internal_names.ts";
import { anyConflict } from "./mode.ts";
import { isAhead } from "./queue.ts";
import {
  Conversion,
  type LockRequest,
  type QueueEntry,
  requestOf,
  type Resource,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { isAboveLimit, slotWaiters } from "./slots.ts";

/** One step of a cycle: `waiter` waits for `blocker`, which belongs to the next step's waiter. */
export interface CycleStep {
  readonly waiter: Waiter;
  readonly blocker: QueueEntry;
}

/** For each waiter that a search has reached, the step that has led to it. */
export type Steps = Map<Waiter, { readonly from: Waiter; readonly blocker: QueueEntry }>;

/** A cycle, or "too long" if the search was abandoned after {@link SEARCH_STEPS_MAX} steps. */
export type Cycle = readonly CycleStep[] | "too long";

/** Bounds a search so that it cannot stall the daemon. A lock costs one step, and a wait costs three. */
export const SEARCH_STEPS_MAX = 20_000;

type Actor = LockRequest | string;

/**
 * Returns the cycle that queuing `newcomer` would create, starting at one of its actor's waits, or undefined.
 * A conversion must already be listed on its resource, because other waiters queue behind it.
 *
 * The graph had no cycle before, so a new cycle must use an edge that the newcomer adds. A request at the
 * back of its queues adds only edges from its own actor to its blockers. The search can then start at the
 * newcomer alone, and is needed only if somebody already waits for that actor.
 *
 * A conversion, or a request whose priority passes other waiters, also makes those waiters wait for its
 * actor. Suppose A waits for x, which B holds, and B waits for y. If A now passes B in the queue of y, the
 * two wait for each other, although A's new request is not blocked by B. In that case the search starts at
 * every wait of the actor. A waiter that `isReturning` to its place after it was passed is like a new one,
 * except that a conversion can then be ahead of other conversions.
 */
export function findCycle(newcomer: Waiter, { isReturning = false } = {}): Cycle | undefined {
  if (isAnyOf(newcomer)) return undefined;
  const isConversion = newcomer instanceof Conversion;
  const passing = !isConversion && passesWaiters(newcomer) ? newcomer : undefined;
  if (!passing && !(isConversion && isReturning) && !canBeWaitedFor(newcomer)) return undefined;
  const goal = actorOf(requestOf(newcomer));
  const waitsOfHolder = (holder: LockRequest) => actorOf(holder) === goal ? [newcomer] : waitsOf(holder);
  const isOnlyWait = !find(waitsOf(requestOf(newcomer)), (wait) => wait !== newcomer);
  if (isOnlyWait && isDeadEnd(newcomer, waitsOfHolder)) return undefined;
  const otherWaits = passing || isConversion ? waitsOf(requestOf(newcomer)) : [];
  const frontier = [...new Set([newcomer, ...otherWaits])].filter((each) => !isAnyOf(each));
  return searchFrom(frontier, goal, passing);
}

/**
 * Whether no path of the graph can lead from a new wait back to one of its names. This spares a search that
 * would visit every waiter of a long queue. A waiter that has one name and no other waits leads nowhere but
 * to that name's holders, so a queue of such waiters can be skipped. False only means that a search is
 * needed.
 */
export function isDeadEnd(start: Waiter, waitsOfHolder: (holder: LockRequest) => Iterable<Waiter>): boolean {
  const requested = new Set(waitEntriesOf(start).map(({ resource }) => resource));
  const reached = new Set(requested);
  // Taking more steps than there are waiters to skip would cost more than it saves.
  let stepsLeft = 0;
  for (const { all, name, queue, waiting, branchingCount } of reached) {
    if (branchingCount > 0 || queue?.isForSlots || (queue?.multiNameCount ?? 0) > 0) return false;
    stepsLeft += Math.min(waiting, SEARCH_STEPS_MAX);
    for (const { request } of all.holdersOf(name)) {
      if (--stepsLeft < 0) return false;
      for (const wait of waitsOfHolder(request)) {
        for (const { resource } of waitEntriesOf(wait)) {
          if (requested.has(resource) || --stepsLeft < 0) return false;
          reached.add(resource);
        }
      }
    }
  }
  return true;
}

/** Whether a new request's priority puts it ahead of a waiter that it conflicts with. */
export function passesWaiters(request: LockRequest): boolean {
  return request.entries.some(({ resource, mode }) => resource.queue?.conflictsBehind(mode, request));
}

/** Returns the entry with which a new request is going to block `waiter`, if any. */
function entryPassing(request: LockRequest, waiter: Waiter): QueueEntry | undefined {
  if (waiter instanceof Conversion || !isAhead(request, waiter)) return undefined;
  return request.entries.find(({ resource, mode }) =>
    waiter.entries.some((other) => other.resource === resource && conflict(mode, other.mode))
  );
}

/**
 * Searches breadth first for a path from `frontier`, a list of waits of `goal`, back to `goal`. `passing` is
 * a new request that is not in the table yet, but is going to block the waiters that it passes.
 */
function searchFrom(
  frontier: Waiter[],
  goal: Actor,
  passing: LockRequest | undefined,
): Cycle | undefined {
  const visited = new Set<Actor>();
  const steps: Steps = new Map();
  const walk = new BlockerWalk();
  for (const waiter of frontier) {
    if (walk.count + frontier.length > SEARCH_STEPS_MAX) return "too long";
    const passer = passing && entryPassing(passing, waiter);
    if (passer) return trace({ waiter, blocker: passer }, steps);
    for (const blocker of walk.of(waiter)) {
      if (walk.count + frontier.length > SEARCH_STEPS_MAX) return "too long";
      const actor = actorOf(blocker.request);
      if (actor === goal) return trace({ waiter, blocker }, steps);
      if (visited.has(actor)) continue;
      visited.add(actor);
      for (const next of waitsOf(blocker.request)) {
        if (isAnyOf(next)) continue;
        steps.set(next, { from: waiter, blocker });
        frontier.push(next);
        if (frontier.length > SEARCH_STEPS_MAX) return "too long";
      }
    }
  }
  return undefined;
}

/**
 * Whether this is an any-of or semaphore request. Another name or slot may still become free for it, so a
 * cycle through it need not be a deadlock, and reporting one would refuse a request that could succeed. A
 * request for a semaphore of one slot needs every holder to leave, like an ordinary lock, unless it is
 * paused.
 */
export function isAnyOf(waiter: Waiter): boolean {
  if (waiter instanceof Conversion) return false;
  const { slots } = waiter.command;
  if (slots === undefined) return waiter.requiredCount < waiter.entries.length;
  return slots > 1 || isAboveLimit(waiter);
}

/**
 * Whether anyone could be waiting for the newcomer's actor. That requires the actor to have a lock or wait
 * either on a name that the newcomer requests, or on a name with conflicting waiters. Both are rare, so most
 * waits skip the search. An ownerless acquire is an actor that holds nothing, so nobody waits for it.
 */
function canBeWaitedFor(newcomer: Waiter): boolean {
  const { session, command: { owner } } = requestOf(newcomer);
  const requested = waitEntriesOf(newcomer);
  if (newcomer instanceof Conversion && isConversionContended(newcomer)) return true;
  if (owner === undefined) return false;
  for (const { entries } of session.requestsOfOwner.get(owner) ?? []) {
    for (const entry of entries) {
      if (entry.request === newcomer || (newcomer instanceof Conversion && entry === newcomer.entry)) {
        continue;
      }
      const awaited = awaitedResource(entry.resource);
      if (!awaited) continue;
      if (isContended(entry, awaited) || requested.some(({ resource }) => resource === awaited)) return true;
    }
  }
  return false;
}

/** Whether any waiter is blocked by the old or new mode of this conversion, the newest on its resource. */
function isConversionContended({ resource, entry, mode }: Conversion): boolean {
  const waiting = resource.queue?.modes ?? 0;
  if (anyConflict(MODE_BIT[entry.mode] | MODE_BIT[mode], waiting)) return true;
  return resource.conversions.size > 1 && anyConflict(MODE_BIT[entry.mode], resource.convertingModes);
}

/** Returns the resource in whose queue others wait for this one. A semaphore has one queue for all slots. */
function awaitedResource(resource: Resource): Resource | undefined {
  return resource.slot === 0 ? resource : resource.all.get(withoutSlot(resource.name));
}

function isContended({ mode, request: { conversion, state } }: QueueEntry, resource: Resource): boolean {
  // A sole waiter blocks nobody, although its own mode appears in the queue's modes.
  if (state === "waiting" && resource.queue?.size === 1) return false;
  const modes = MODE_BIT[mode] | (conversion ? MODE_BIT[conversion.mode] : 0);
  return anyConflict(modes, resource.convertingModes | (resource.queue?.modes ?? 0));
}

/** The key is unambiguous because session ids contain no spaces. */
function actorOf(request: LockRequest): Actor {
  const { owner } = request;
  return owner === undefined ? request : `${request.session.id} ${owner}`;
}

/** Returns all waits of the actor of a request, except those that have been passed. */
export function waitsOf(request: LockRequest): Iterable<Waiter> {
  const { owner } = request;
  if (owner !== undefined) return request.session.waitsOfOwner.get(owner) ?? [];
  const wait = request.conversion ?? request;
  return wait.state === "waiting" && !wait.isPassed ? [wait] : [];
}

/** Returns the cycle that a search has followed, given its last step. */
export function trace(
  last: CycleStep,
  steps: Steps,
): CycleStep[] {
  const cycle = [last];
  for (let step = steps.get(last.waiter); step; step = steps.get(step.from)) {
    cycle.unshift({ waiter: step.from, blocker: step.blocker });
  }
  return cycle;
}

/**
 * Yields the entries that block a queued or new request: first the conflicting holders of all its names, then
 * the earlier waiters.
 */
export function* blockersOf(waiter: Waiter): Generator<QueueEntry> {
  if (waiter instanceof Conversion) return yield* blockersOfConversion(waiter);
  const others: Iterable<QueueEntry>[] = [];
  for (const entry of waiter.entries) {
    let holders = 0;
    for (const blocker of blockersAt(entry)) {
      if (blocker.request.state !== "held") {
        others.push(drop(blockersAt(entry), holders));
        break;
      }
      holders++;
      yield blocker;
    }
  }
  for (const blockers of others) yield* blockers;
}

/** Yields the entries that block a request on one name, including a semaphore's slots. */
export function* blockersAt({ resource, mode, request }: QueueEntry): Generator<QueueEntry> {
  if (request.command.slots !== undefined) return yield* blockersOfSlots(request);
  yield* conflictingHolders(resource, mode, request);
  for (const { entry } of resource.conversionsIn(CONFLICTS[mode])) yield entry;
  if (!resource.queue || !anyConflict(MODE_BIT[mode], resource.queue.modes)) return;
  for (const waiter of resource.queue.inOrder(CONFLICTS[mode])) {
    if (!isAhead(waiter.request, request)) return;
    yield waiter;
  }
}

function* blockersOfSlots(request: LockRequest): Generator<QueueEntry> {
  // Neither a release nor the end of another wait would help.
  if (isAboveLimit(request)) return;
  const { resource } = request.entry;
  yield* resource.all.holdersOf(resource.name);
  for (const waiter of slotWaiters(resource)) {
    if (!isAhead(waiter.request, request)) return;
    yield waiter;
  }
}

function* blockersOfConversion({ entry, mode, arrival }: Conversion): Generator<QueueEntry> {
  yield* conflictingHolders(entry.resource, mode, entry.request);
  for (const earlier of entry.resource.conversionsIn(CONFLICTS[mode], arrival)) yield earlier.entry;
}

/** Yields the holders that conflict with `mode`. */
function* conflictingHolders(
  resource: Resource,
  mode: Mode,
  excluded?: LockRequest,
): Generator<QueueEntry> {
  if ((CONFLICTS[mode] & resource.heldModes) === 0) return;
  for (const entry of resource.holdersIn(CONFLICTS[mode])) if (entry.request !== excluded) yield entry;
}

/** The state of a walk for one mode of one name. */
interface Walk<T> {
  /** The conflicting conversions or waiters that were not visited yet. */
  readonly rest: Iterator<T>;
  next: T | undefined;
  /**
   * The holders are listed only for the first conversion that the walk visits, and without that conversion's
   * own lock, which does not block it. That lock does block the next conversion, so it is kept here until
   * then. Otherwise two readers that both convert to EX would wait for each other undetected.
   */
  skippedHolder: QueueEntry | undefined;
}

/**
 * Enumerates the blockers of many waiters in linear rather than quadratic time. For a given name and mode, a
 * later waiter has all the blockers of an earlier waiter, so each entry needs only one visit. The table must
 * not change during the walk.
 */
export class BlockerWalk {
  readonly #requests = new Map<Resource, Map<Mode, Walk<QueueEntry>>>();
  readonly #conversions = new Map<Resource, Map<Mode, Walk<Conversion>>>();
  /** The number of entries visited. Entries in compatible modes are skipped for free and not counted. */
  count = 0;

  /** Yields a waiter's blockers, except those already yielded for the same name and mode. */
  *of(waiter: Waiter): Generator<QueueEntry> {
    if (waiter instanceof Conversion) yield* this.#ofConversion(waiter);
    else for (const entry of waiter.entries) yield* this.#ofEntry(entry);
  }

  *#ofEntry({ resource, mode, request }: QueueEntry): Generator<QueueEntry> {
    const walks = getOrCreate(this.#requests, resource, () => new Map());
    const isFirst = !walks.has(mode);
    const isForSlots = request.command.slots !== undefined;
    const waiters = () => isForSlots ? slotWaiters(resource) : resource.queue?.inOrder(CONFLICTS[mode]) ?? [];
    const walk = getOrCreate(walks, mode, () => startWalk(waiters()));
    this.count++;
    if (isFirst && isForSlots) {
      this.count += resource.all.holderCountOf(resource.name);
      yield* resource.all.holdersOf(resource.name);
    } else if (isFirst) {
      this.count += resource.countIn(CONFLICTS[mode]);
      yield* conflictingHolders(resource, mode);
      for (const { entry } of resource.conversionsIn(CONFLICTS[mode])) yield entry;
    }
    yield* this.#entriesAhead(walk, (next) => isAhead(next.request, request));
  }

  *#ofConversion({ resource, mode, entry, arrival }: Conversion): Generator<QueueEntry> {
    const walks = getOrCreate(this.#conversions, resource, () => new Map());
    const isFirst = !walks.has(mode);
    const walk = getOrCreate(walks, mode, () => startWalk(resource.conversionsIn(CONFLICTS[mode])));
    if (isFirst) {
      walk.skippedHolder = entry;
      this.count += resource.countIn(CONFLICTS[mode]);
      yield* conflictingHolders(resource, mode, entry.request);
    } else if (walk.skippedHolder && walk.skippedHolder !== entry) {
      if (conflict(mode, walk.skippedHolder.mode)) yield walk.skippedHolder;
      walk.skippedHolder = undefined;
    }
    yield* this.#entriesAhead(walk, (next) => next.arrival < arrival);
  }

  /** Yields the unvisited entries that are ahead. */
  *#entriesAhead<T extends Conversion | QueueEntry>(
    walk: Walk<T>,
    isBefore: (next: T) => boolean,
  ): Generator<QueueEntry> {
    for (;;) {
      const { next } = walk;
      if (!next || !isBefore(next)) return;
      this.count++;
      walk.next = walk.rest.next().value;
      yield next instanceof Conversion ? next.entry : next;
    }
  }
}

function startWalk<T>(all: Iterable<T>): Walk<T> {
  const rest = all[Symbol.iterator]();
  return { rest, next: rest.next().value, skippedHolder: undefined };
}

function conflict(one: Mode, other: Mode): boolean {
  return (CONFLICTS[one] & MODE_BIT[other]) !== 0;
}
