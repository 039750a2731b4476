/**
 * Finds out who blocks whom, and detects deadlocks.
 *
 * Deadlocks are searched among *actors*: an owner (all requests of a session with its name), or a single
 * request without an owner. An actor waits for another one if any of its waits is blocked by a lock or an
 * earlier wait of the other. A wait that closes a cycle would never end, so it is refused before it begins.
 * Only a new wait can close a cycle, so checking then is enough.
 *
 * This covers the sessions of one table: one daemon of a directory. A cycle through two daemons is not found,
 * nor one through a request that takes any of several names.
 *
 * Source: R. C. Holt, "Some Deadlock Properties of Computer Systems", ACM Computing Surveys 4 (3), 1972.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import { anyConflict, CONFLICTS, MODE_BIT } from "./mode.ts";
import {
  Conversion,
  type LockRequest,
  type Place,
  placesOf,
  requestOf,
  type Resource,
  type Waiter,
} from "./request.ts";

/** One step of a cycle: `waiter` waits for `blocker`, which belongs to the next step's waiter. */
export interface CycleStep {
  readonly waiter: Waiter;
  readonly blocker: Place;
}

/** A cycle; "too long": the search for one was given up after {@link SEARCHED_MAX} steps. */
export type Cycle = readonly CycleStep[] | "too long";

/** The most steps of a search, so that none stops the daemon for long. A lock takes one, a wait three. */
export const SEARCHED_MAX = 20_000;
/** The same for each wait of a queue that goes on after a restart, where only its place can close a cycle. */
const SEARCHED_AGAIN_MAX = 1_000;

type Actor = LockRequest | string;

interface Search {
  /** How many steps it may take. */
  readonly most?: number;
  /** Whether a wait is about to end: it is left out. */
  readonly isOver?: ((waiter: Waiter) => boolean) | undefined;
}

/**
 * Returns the cycle that would exist if `newcomer` waited, beginning with a wait of its actor; undefined when
 * there is none. A conversion must be in the list of its resource already, since others wait for it there. A
 * request without an owner holds nothing for which others could wait, so it is never refused. A conversion
 * has its lock, so it may be, with or without an owner.
 */
export function findCycle(newcomer: Waiter, { most = SEARCHED_MAX, isOver }: Search = {}): Cycle | undefined {
  const { session, wanted: { owner = "" } } = requestOf(newcomer);
  if (hasChoice(newcomer)) return undefined;
  if (most < SEARCHED_MAX && (session.requestsOfOwner.get(owner)?.size ?? 0) > most) return "too long";
  if (!canBeWaitedFor(newcomer)) return undefined;
  // Nobody waits behind a new request. A conversion passes others, so any wait of its actor may lead back.
  const waits = new Set([newcomer, ...newcomer instanceof Conversion ? waitsOf(newcomer.request) : []]);
  const frontier = [...waits].filter((each) => !hasChoice(each) && !isOver?.(each));
  return searchFrom(frontier, actorOf(requestOf(newcomer)), { most, isOver });
}

/**
 * Returns a cycle that begins with a wait that has got its place back after a restart. Unlike a newcomer, it
 * may have others behind it.
 */
export function findCycleThrough(request: LockRequest): Cycle | undefined {
  const { places, wanted: { owner } } = request;
  // Those behind a wait for one name, in its mode, are blocked by all that blocks it in any case.
  const isInTheWay = (place: Place) =>
    isWanted(place) && (places.length > 1 || place.resource.queue?.modes !== MODE_BIT[place.mode]);
  if (owner === undefined || hasChoice(request)) return undefined;
  if (canBeWaitedFor(request)) return searchFrom([request], actorOf(request));
  if (!places.some(isInTheWay)) return undefined;
  const cycle = searchFrom([request], actorOf(request), { most: SEARCHED_AGAIN_MAX });
  return cycle === "too long" ? undefined : cycle;
}

/** Searches for a way from some waits of the actor `goal` back to it, breadth first. */
function searchFrom(
  frontier: Waiter[],
  goal: Actor,
  { most = SEARCHED_MAX, isOver }: Search = {},
): Cycle | undefined {
  const seen = new Set<Actor>();
  const steps = new Map<Waiter, { readonly from: Waiter; readonly blocker: Place }>();
  const walk = new BlockerWalk();
  for (const waiter of frontier) {
    if (walk.count + frontier.length > most) return "too long";
    for (const blocker of walk.of(waiter)) {
      if (walk.count + frontier.length > most) return "too long";
      const actor = actorOf(blocker.request);
      if (actor === goal) return trace({ waiter, blocker }, steps);
      if (seen.has(actor)) continue;
      seen.add(actor);
      for (const next of waitsOf(blocker.request)) {
        if (hasChoice(next) || isOver?.(next)) continue;
        steps.set(next, { from: waiter, blocker });
        if (frontier.push(next) > most) return "too long";
      }
    }
  }
  return undefined;
}

/** Whether a waiter takes any of several names: a cycle through one of them need not be a deadlock. */
function hasChoice(waiter: Waiter): boolean {
  return !(waiter instanceof Conversion) && waiter.enough < waiter.places.length;
}

/**
 * Whether others may wait for the actor: for one of its locks or waits where the newcomer is to wait, or
 * where others wait for conflicting modes. That is rare, so most waits need no search.
 */
function canBeWaitedFor(newcomer: Waiter): boolean {
  const { session, wanted: { owner } } = requestOf(newcomer);
  const wantedNow = placesOf(newcomer);
  if (newcomer instanceof Conversion && isConversionWanted(newcomer)) return true;
  for (const { places } of (owner === undefined ? undefined : session.requestsOfOwner.get(owner)) ?? []) {
    for (const place of places) {
      if (place.request === newcomer || (newcomer instanceof Conversion && place === newcomer.place)) {
        continue;
      }
      if (isWanted(place) || wantedNow.some(({ resource }) => resource === place.resource)) return true;
    }
  }
  return false;
}

/** Whether others wait for the lock to be converted, or behind its conversion, which is the last one. */
function isConversionWanted({ resource, place, mode }: Conversion): boolean {
  const waiting = resource.queue?.modes ?? 0;
  if (anyConflict(MODE_BIT[place.mode] | MODE_BIT[mode], waiting)) return true;
  return resource.conversions.size > 1 && anyConflict(MODE_BIT[place.mode], resource.convertingModes);
}

function isWanted({ resource, mode, request: { conversion, state } }: Place): boolean {
  // The only waiter of a name: its mode is that of the queue, but nobody is behind it.
  if (state === "waiting" && resource.queue?.size === 1) return false;
  const modes = MODE_BIT[mode] | (conversion ? MODE_BIT[conversion.mode] : 0);
  return anyConflict(modes, resource.convertingModes | (resource.queue?.modes ?? 0));
}

/** Ids of sessions contain no space. */
function actorOf(request: LockRequest): Actor {
  const { owner } = request;
  return owner === undefined ? request : `${request.session.id} ${owner}`;
}

/** Returns all waits of the actor of a request. */
export function waitsOf(request: LockRequest): Iterable<Waiter> {
  const { owner } = request;
  if (owner !== undefined) return request.session.waitsOfOwner.get(owner) ?? [];
  if (request.conversion) return [request.conversion];
  return request.state === "waiting" ? [request] : [];
}

function trace(
  last: CycleStep,
  steps: Map<Waiter, { readonly from: Waiter; readonly blocker: Place }>,
): CycleStep[] {
  const circle = [last];
  for (let step = steps.get(last.waiter); step; step = steps.get(step.from)) {
    circle.unshift({ waiter: step.from, blocker: step.blocker });
  }
  return circle;
}

/**
 * Yields the places that block a waiter, or a new request that is about to wait: the holders that are in
 * its way at any of its names, then the earlier waiters.
 */
export function* blockersOf(waiter: Waiter): Generator<Place> {
  if (waiter instanceof Conversion) return yield* blockersOfConversion(waiter);
  const others: Iterable<Place>[] = [];
  for (const place of waiter.places) {
    let holders = 0;
    for (const blocker of blockersAt(place)) {
      if (blocker.request.state !== "held") {
        others.push(blockersAt(place).drop(holders));
        break;
      }
      holders++;
      yield blocker;
    }
  }
  for (const blockers of others) yield* blockers;
}

/** Yields the places that block one name of a request. */
export function* blockersAt({ resource, mode, request }: Place): Generator<Place> {
  yield* conflictingHolders(resource, mode, request);
  for (const { place } of resource.conversionsIn(CONFLICTS[mode])) yield place;
  if (!resource.queue || !anyConflict(MODE_BIT[mode], resource.queue.modes)) return;
  for (const waiter of resource.queue.inOrder(CONFLICTS[mode])) {
    if (waiter.request.arrival >= request.arrival) return;
    yield waiter;
  }
}

function* blockersOfConversion({ place, mode, arrival }: Conversion): Generator<Place> {
  yield* conflictingHolders(place.resource, mode, place.request);
  for (const earlier of place.resource.conversionsIn(CONFLICTS[mode], arrival)) yield earlier.place;
}

/**
 * Yields the holders whose modes conflict with `mode`: first held places, then those whose claim has not
 * answered. Orphans are left out.
 */
function* conflictingHolders(
  resource: Resource,
  mode: Mode,
  but?: LockRequest,
): Generator<Place> {
  if ((CONFLICTS[mode] & resource.heldModes) === 0) return;
  const admitting: Place[] = [];
  for (const place of resource.holdersIn(CONFLICTS[mode])) {
    if (place.orphan || place.request === but) continue;
    if (place.request.state === "held") yield place;
    else admitting.push(place);
  }
  yield* admitting;
}

/** The state of a walk for one mode of one name. */
interface Walk {
  /** The conflicting conversions or waiters that were not visited yet. */
  readonly rest: Iterator<Conversion | Place>;
  next: Conversion | Place | undefined;
  /** The skipped lock: that of the first conversion. */
  own: Place | undefined;
}

/**
 * Visits the places that block many waiters, one waiter after the other, in linear instead of quadratic time.
 * Of two waiters for one name in one mode, the later one is blocked by all that blocks the earlier one, so
 * each place is visited once. Nothing may change meanwhile.
 */
class BlockerWalk {
  readonly #requests = new Map<Resource, Map<Mode, Walk>>();
  readonly #conversions = new Map<Resource, Map<Mode, Walk>>();
  /** How many places were looked at. Locks and waits in compatible modes cost no time, and do not count. */
  count = 0;

  /**
   * Yields the places that block a waiter, except those that blocked an earlier one on the same name in the
   * same mode.
   */
  *of(waiter: Waiter): Generator<Place> {
    if (waiter instanceof Conversion) yield* this.#ofConversion(waiter);
    else for (const place of waiter.places) yield* this.#ofPlace(place);
  }

  *#ofPlace({ resource, mode, request }: Place): Generator<Place> {
    const walks = this.#requests.getOrInsertComputed(resource, () => new Map());
    const isFirst = !walks.has(mode);
    const walk = walks.getOrInsertComputed(mode, () => begin(resource.queue?.inOrder(CONFLICTS[mode]) ?? []));
    this.count++;
    if (isFirst) {
      this.count += resource.countIn(CONFLICTS[mode]);
      yield* conflictingHolders(resource, mode);
      for (const { place } of resource.conversionsIn(CONFLICTS[mode])) yield place;
    }
    yield* this.#before(walk, request.arrival);
  }

  *#ofConversion({ resource, mode, place, arrival }: Conversion): Generator<Place> {
    const walks = this.#conversions.getOrInsertComputed(resource, () => new Map());
    const isFirst = !walks.has(mode);
    const walk = walks.getOrInsertComputed(mode, () => begin(resource.conversionsIn(CONFLICTS[mode])));
    if (isFirst) {
      walk.own = place;
      this.count += resource.countIn(CONFLICTS[mode]);
      yield* conflictingHolders(resource, mode, place.request);
    } else if (walk.own && walk.own !== place) {
      if (conflict(mode, walk.own.mode)) yield walk.own;
      walk.own = undefined;
    }
    yield* this.#before(walk, arrival);
  }

  /** Yields the remaining places that arrived before `arrival`. */
  *#before(walk: Walk, arrival: number): Generator<Place> {
    for (;;) {
      const { next } = walk;
      if (!next || (next instanceof Conversion ? next : next.request).arrival >= arrival) return;
      this.count++;
      walk.next = walk.rest.next().value;
      yield next instanceof Conversion ? next.place : next;
    }
  }
}

function begin(all: Iterable<Conversion | Place>): Walk {
  const rest = all[Symbol.iterator]();
  return { rest, next: rest.next().value, own: undefined };
}

function conflict(one: Mode, other: Mode): boolean {
  return (CONFLICTS[one] & MODE_BIT[other]) !== 0;
}
