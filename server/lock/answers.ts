/**
 * Turns the decisions of a store into values: effects for the sessions concerned, events for watches,
 * refusals with their limits, names with their holders and waiters, and explanations of who waits for whom.
 * Both stores use it, so their answers are the same.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import {
  BLOCKED_BY_MAX,
  CYCLE_PARTIES_MAX,
  EXPLAIN_PARTIES_MAX,
  LIST_PAGE_PARTIES_MAX,
} from "../../client/protocol/limits.ts";
import type {
  CycleParty,
  Done,
  ExplainedHolder,
  ExplainedName,
  ExplainedWaiter,
  HeldLock,
  LossReason,
  NameState,
  Party,
  PartyRef,
  ValueBlock,
} from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import { clientText, textFault } from "../../client/protocol/text.ts";
import { isWithinShare, type Shares } from "../runtime/shares.ts";
import type { Claims } from "./claims.ts";
import type {
  Acquire,
  Convert,
  EffectSink,
  Fenced,
  Happening,
  LockCommand,
  Renewed,
  SessionId,
} from "./commands.ts";
import { compatible, CONFLICTS, MODE_BIT } from "./mode.ts";
import { isBelow, isRelated, meetingPoints, modeAt, pathAt } from "./paths.ts";
import { named, resourcesOf, slotOf, slotsOf, withoutSlot } from "./slots.ts";
import {
  Conversion,
  type LockRequest,
  type Place,
  placesOf,
  requestOf,
  type Resource,
  type SessionLocks,
  type Waiter,
} from "./request.ts";
import { blockersAt, blockersOf, type Cycle, type CycleStep, SEARCHED_MAX, waitsOf } from "./wait_graph.ts";

const NOT_IN_TIME = "it was not granted in time";

/** Emits the effects and events for the locks and waits of one store. */
export class Answers {
  readonly #emit: EffectSink;
  readonly #epochMs: () => number;
  /** Called with each event of a name; absent without a watch, since describing costs time. */
  onHappening: ((happening: Happening) => void) | undefined = undefined;

  readonly #world: Pick<Claims, "available" | "outsideHolder">;

  /**
   * `epochMs` returns the wall clock at monotonic zero, in milliseconds since 1970; `world` knows the holders
   * at other daemons.
   */
  constructor(
    emit: EffectSink,
    { epochMs, world }: { epochMs: () => number; world: Pick<Claims, "available" | "outsideHolder"> },
  ) {
    this.#emit = emit;
    this.#epochMs = epochMs;
    this.#world = world;
  }

  /** Emits the grant of a request; `anew` is false for a retry of an acquire that was granted before. */
  granted(request: LockRequest, anew: boolean): void {
    const { session, id, place, places, wanted } = request;
    const expires = wallTime(request.endsMs, this.#epochMs());
    const fenced: [Fenced, ...Fenced[]] = [fencedPlace(place)];
    for (let index = 1; index < places.length; index++) fenced.push(fencedPlace(places[index] as Place));
    const grant = { type: "granted", session: session.id, request: id, mode: place.mode, fenced } as const;
    if (wanted.atLeastMs !== undefined || wanted.everyMs !== undefined) {
      const terms = termsOf(wanted, this.#epochMs() + request.sinceMs);
      this.#emit({ ...grant, ...terms, ...(expires === undefined ? {} : { expires }) });
    } else this.#emit(expires === undefined ? grant : { ...grant, expires });
    if (anew) this.happened("granted", request);
  }

  /** Emits the refusal of a request or of a command. */
  refused(session: SessionId, request: number, { code, message }: Fault): void {
    this.#emit({ type: "refused", session, request, code, message });
  }

  /**
   * Refuses a request that is blocked by others, in this table or outside of it, or whose claim does not
   * answer.
   *
   * @param mayBeFree Whether all that blocked it may be gone, as after a time in which it had no daemon.
   */
  blocked(waiter: Waiter, code: "BUSY" | "TIMEOUT", { mayBeFree = false } = {}): void {
    const blockedBy: Party[] = [];
    const named = new Set<LockRequest>();
    let isHeld = false;
    for (const blocker of blockersOf(waiter)) {
      if (named.has(blocker.request)) continue;
      named.add(blocker.request);
      isHeld ||= blocker.request.state === "held";
      if (blockedBy.push(partyOf(blocker, this.#epochMs())) === BLOCKED_BY_MAX) break;
    }
    const session = requestOf(waiter).session.id;
    if (!isHeld && !this.#world.available) {
      const message = `${whatCannot(waiter)}: the store does not answer`;
      return this.refused(session, waiter.id, { code: "STORE_UNAVAILABLE", message });
    }
    if (!isHeld) {
      const conflicting: Party[] = [];
      const sharing: Party[] = [];
      for (const { resource: { name }, mode } of placesOf(waiter)) {
        const holder = this.#world.outsideHolder(name);
        if (!holder) continue;
        // Its mode is that of its path. Above it, it has an intention, like the path locks beside it.
        const held = holder.path ? modeAt({ mode: holder.mode, paths: [holder.path] }, name) : holder.mode;
        if (!compatible(held, mode)) conflicting.push(holder);
        else if (!isBelow(name)) sharing.push(holder);
      }
      blockedBy.unshift(...distinct(conflicting.length + blockedBy.length > 0 ? conflicting : sharing));
      blockedBy.splice(BLOCKED_BY_MAX);
    }
    let fault = describeBlockers(blockedBy, session);
    if (blockedBy.length === 0) {
      if (waiter.state === "admitting") fault = "the store has not decided yet";
      else if (mayBeFree) fault = NOT_IN_TIME;
    }
    this.#notGranted(waiter, { code, fault, blockedBy });
  }

  /** Refuses a request at its deadline. A try has one only while the store decides: its name may be free. */
  timeIsOver(waiter: Waiter, waitMs: number): void {
    if (waitMs > 0) return this.blocked(waiter, "TIMEOUT");
    const why = this.#world.available
      ? "has not decided in time; it is slow, or many requests came first"
      : "does not answer";
    const message = `${whatCannot(waiter)}: the store ${why}`;
    this.refused(requestOf(waiter).session.id, waiter.id, { code: "STORE_UNAVAILABLE", message });
  }

  /** Refuses a wait whose time ran out while it had no daemon. Who was in its way then is not known. */
  overdue(request: LockRequest): void {
    this.#notGranted(request, { code: "TIMEOUT", fault: NOT_IN_TIME, blockedBy: [] });
  }

  #notGranted(
    waiter: Waiter,
    { code, fault, blockedBy }: { code: "BUSY" | "TIMEOUT"; fault: string; blockedBy: Party[] },
  ): void {
    const session = requestOf(waiter).session.id;
    const names = placesOf(waiter).map(({ resource }) => resource.name);
    const message = `${whatCannot(waiter)}: ${fault}`;
    const blockedAt = [...new Set(names.map(withoutSlot))];
    this.#emit({ type: "refused", session, request: waiter.id, code, message, blockedBy, blockedAt });
  }

  /** Refuses a request that would cause a deadlock, or for which nobody can tell in time. */
  deadlocked(waiter: Waiter, steps: Cycle): void {
    const refused = { type: "refused", session: requestOf(waiter).session.id, request: waiter.id } as const;
    const subject = whatCannot(waiter);
    if (steps === "too long") {
      const message =
        `${subject}: too many locks and waits are before it to rule out a deadlock in ${SEARCHED_MAX} steps`;
      return this.#emit({ ...refused, code: "LIMIT", message });
    }
    const cycle = describeCycle(steps.slice(0, CYCLE_PARTIES_MAX), this.#epochMs());
    const message = `${subject}: it would wait for itself, in a circle of ${steps.length}`;
    this.#emit({ ...refused, code: "DEADLOCK", message, cycle });
  }

  /** Answers the convert with the id `request`: the lock has its new mode. */
  converted(request: number, { request: { session, id }, mode, token, value }: Place): void {
    this.#emit({ type: "converted", session: session.id, request, lock: id, mode, token, value });
  }

  /** Tells a holder that `waiter` waits for its lock. */
  yieldTo(holder: Place, waiter: Place): void {
    this.#yield(holder, partyOf(waiter, this.#epochMs()));
  }

  /**
   * Tells a holder that a request at another daemon waits for its lock; that daemon does not say whose it is.
   */
  yieldToOutside(holder: Place, mode: Mode, now: number): void {
    const client = { name: "a client of another daemon" };
    const since = Math.round(this.#epochMs() + now);
    this.#yield(holder, { session: "unknown", request: 0, mode, since, client });
  }

  #yield({ request: { session, id, wanted }, resource }: Place, by: Party): void {
    const name = pathAt(wanted, resource.name) ?? withoutSlot(resource.name);
    this.#emit({ type: "yield", session: session.id, lock: id, name, by });
  }

  /**
   * Tells the holder that its lock ended before it was released. `place` is the name at which that happened.
   */
  lost(place: Place, reason: LossReason, why?: string): void {
    const { request } = place;
    const { session, id, wanted } = request;
    const { resource, token } = wanted.paths ? request.place : place;
    const name = withoutSlot(resource.name);
    const loss = { type: "lost", session: session.id, lock: id, name, token, reason } as const;
    this.#emit(why === undefined ? loss : { ...loss, why });
    this.happened(reason === "broken" ? "broken" : "lost", request, why ?? reason);
  }

  /** Reports to watches the end of a wait, if the request was waiting. */
  gaveUp(request: LockRequest, reason?: string): void {
    if (request.hasWaited) this.happened("gave-up", request, reason);
  }

  /** Reports an event to watches. */
  happened(what: Happening["what"], request: LockRequest, reason?: string): void {
    if (!this.onHappening) return;
    const { places, hasWaited, state, wanted: { names, mode, slots } } = request;
    // A wait for any of several names ends also at those that were not chosen.
    const endsWait = hasWaited && (what === "granted" || (what === "gave-up" && state !== "held"));
    for (const name of endsWait && slots === undefined && places.length < names.length ? names : []) {
      if (places.some(({ resource }) => resource.name === name)) continue;
      const party = partyOf({ request, resource: { name }, mode, token: 0 }, this.#epochMs());
      this.onHappening({ what: "gave-up", name, party });
    }
    let last: string | undefined;
    for (const place of places) {
      const name = withoutSlot(place.resource.name);
      // A request for slots has several places of one name.
      if (isBelow(name) || name === last) continue;
      last = name;
      const happening = { what, name, party: partyOf(place, this.#epochMs()) };
      this.onHappening(reason === undefined ? happening : { ...happening, reason });
    }
  }
}

function fencedPlace({ resource: { name }, token, value, request: { wanted } }: Place): Fenced {
  if (wanted.slots !== undefined) return { ...named(name, wanted), token, ...(value ? { value } : {}) };
  return value === undefined ? { name, token } : { name, token, value };
}

function whatCannot(waiter: Waiter): string {
  if (!(waiter instanceof Conversion)) return `Cannot lock ${describeWish(waiter)}`;
  const { place: { resource, mode: from }, mode } = waiter;
  return `Cannot convert ${resource.name} from ${from} to ${mode}`;
}

/** What is told of a {@link Place}. */
type ToldPlace = Pick<Place, "mode" | "token"> & { readonly resource: Pick<Resource, "name"> };

/** What is told of its {@link LockRequest}. */
interface ToldRequest extends Pick<LockRequest, "id" | "sinceMs" | "endsMs"> {
  readonly session: { readonly id: string } & Partial<Pick<SessionLocks, "client" | "daemon">>;
  readonly wanted: Omit<Acquire, "session" | "request">;
  readonly places: readonly ToldPlace[];
  readonly conversion?: Pick<Conversion, "mode"> | undefined;
  readonly isKept?: boolean;
}

/**
 * Describes one lock or waiter. `epochMs` is the wall clock at monotonic zero, in milliseconds since 1970.
 */
export function partyOf(place: ToldPlace & { readonly request: ToldRequest }, epochMs: number): Party {
  const { request, resource } = place;
  const { session, id, wanted: { reason, labels, take }, conversion, isKept } = request;
  const owner = isKept ? undefined : request.wanted.owner;
  const path = pathAt(request.wanted, resource.name);
  // At the directories above its path a lock has other modes and tokens.
  const { mode, token } = path === undefined
    ? place
    : request.places.find((other) => other.resource.name === path) ?? place;
  const expires = wallTime(request.endsMs, epochMs);
  const keptUntil = token > 0 ? termsOf(request.wanted, epochMs + request.sinceMs).keptUntil : undefined;
  return {
    session: session.id,
    request: id,
    mode,
    since: Math.round(epochMs + request.sinceMs),
    ...(token > 0 ? { token } : {}),
    ...(session.client ? { client: session.client } : {}),
    ...(owner === undefined ? {} : { owner }),
    ...(reason === undefined ? {} : { reason }),
    ...(labels ? { labels } : {}),
    ...(expires === undefined ? {} : { expires }),
    ...(keptUntil === undefined ? {} : { keptUntil }),
    ...(conversion ? { convertingTo: conversion.mode } : {}),
    ...(session.daemon === undefined ? {} : { daemon: session.daemon }),
    ...(path === undefined ? {} : { path }),
    ...(token > 0 && request.wanted.slots !== undefined ? { slot: slotOf(resource.name) } : {}),
    ...(token === 0 && take !== undefined ? { take } : {}),
  };
}

/** Returns the terms of a lock besides its mode; `sinceWallMs` is when it was granted. */
export function termsOf(
  { atLeastMs, everyMs, askedWallMs }: Pick<Acquire, "atLeastMs" | "everyMs" | "askedWallMs">,
  sinceWallMs: number,
): Pick<HeldLock, "keptUntil" | "every" | "asked"> {
  return {
    ...(atLeastMs === undefined ? {} : { keptUntil: Math.round(sinceWallMs + atLeastMs) }),
    ...(everyMs === undefined ? {} : { every: everyMs, asked: askedWallMs ?? Math.round(sinceWallMs) }),
  };
}

/** Makes the answer to a renew of a lock that now ends at `endsMs`, monotonic like `now`. */
export function renewed(
  { session, request, lock }: LockCommand,
  { endsMs, ttlMs }: Pick<LockRequest, "endsMs" | "ttlMs">,
  { now, epochMs }: { readonly now: number; readonly epochMs: number },
): Renewed {
  const expires = wallTime(endsMs, epochMs);
  const answer = { type: "renewed", session, request, lock, ...ttlMs < Infinity && { ttlMs } } as const;
  // Rounded down, so that a holder never assumes more time than it has. But a whole ttl stays whole, whatever
  // the sum has lost in floating point: less says that `maxHold` is near [P-43].
  const expiresInMs = Math.max(0, Math.floor(endsMs - now + 0.001));
  return expires === undefined ? answer : { ...answer, expires, expiresInMs };
}

/** Converts a monotonic time to milliseconds since 1970; undefined for Infinity. */
export function wallTime(ms: number, epochMs: number): number | undefined {
  return ms === Infinity ? undefined : Math.round(epochMs + ms);
}

const RECORD = /^(?:due (\S+Z), )?done (\S+Z) by (.*)$/s;

/** Reads the record of work that is due once per period ([P-102]); undefined for any other value. */
export function doneOf(value: ValueBlock | undefined): Done | undefined {
  const [, dueTime, time = "", by = ""] = RECORD.exec(value?.text ?? "") ?? [];
  const [at, due] = [Date.parse(time), Date.parse(dueTime ?? time)];
  // A holder can set any value, and people are shown `by`.
  if (!(at >= 0 && due >= 0) || textFault(by, Infinity)) return undefined;
  return { at, by, ...(dueTime === undefined ? {} : { due }) };
}

/** What is known of the names of a store. */
type Resources = ReadonlyMap<string, Resource>;

/** Describes a name with its first `most` holders and its first `most` waiters. */
export function nameState(all: Resources, name: string, most: number, epochMs: number): NameState {
  return stateOf(resourcesOf(all, name), name, most, epochMs);
}

/** Does the same with the resources of that name. */
export function stateOf(
  resources: readonly Resource[],
  name: string,
  most: number,
  epochMs: number,
): NameState {
  const [held, waiting]: [Party[], Party[]] = [[], []];
  let heldCount = 0;
  // Who waits for a slot waits for each.
  let waitingCount = resources[0]?.waiting ?? 0;
  for (const resource of resources) {
    const unanswered = resource.unanswered();
    heldCount += resource.held.size - unanswered.length;
    waitingCount += unanswered.filter(({ orphan }) => !orphan).length;
  }
  for (const place of shownHolders(resources, most)) held.push(partyOf(place, epochMs));
  for (const place of undecided(resources)) {
    if (waiting.length === most) break;
    waiting.push(partyOf(place, epochMs));
  }
  const slots = resources.map(slotsOf).find((count) => count !== undefined);
  return { name, held, waiting, heldCount, waitingCount, ...(slots === undefined ? {} : { slots }) };
}

/**
 * Returns the first `most` holders. One with the greatest token outside NL is never left out: callers tell
 * from the holders whether the name is free, and who has it.
 */
function shownHolders(found: readonly Resource[], most: number): Place[] {
  const shown = heldPlaces(found).take(most).toArray();
  let newest: Place | undefined;
  // No generator: a name may have 100,000 holders.
  for (const { held } of found) {
    for (const place of held) {
      if (place.token > (newest?.token ?? 0) && place.mode !== "NL" && isHolder(place)) newest = place;
    }
  }
  return newest && !shown.includes(newest) ? shown.with(-1, newest) : shown;
}

/** The places of unanswered requests for a name: with slots, one of each that waits. */
function* undecided([first, ...others]: readonly Resource[]): Generator<Place> {
  if (first) yield* first.undecided();
  for (const other of others) yield* other.unanswered().filter(({ orphan }) => !orphan);
}

/**
 * Lists who holds a path above a name, or below it: each once, those in NL last, at most `most`. `epochMs` is
 * the wall clock at monotonic zero, in milliseconds since 1970.
 */
export function pathHolders(
  resources: ReadonlyMap<string, Resource>,
  name: string,
  { most, epochMs }: { readonly most: number; readonly epochMs: number },
): Party[] {
  const [found, inNl]: [Place[], Place[]] = [[], []];
  const parties = () => [...found, ...inNl].slice(0, most).map((place) => partyOf(place, epochMs));
  const seen = new Set<LockRequest>();
  for (const meeting of meetingPoints(name)) {
    for (const { request, orphan } of resources.get(meeting)?.held ?? []) {
      if (request.state !== "held" || orphan || seen.has(request)) continue;
      seen.add(request);
      const place = request.places.find(({ resource }) => isRelated(resource.name, name));
      if (place?.mode === "NL") inNl.push(place);
      else if (place && found.push(place) === most) return parties();
    }
  }
  return parties();
}

/** Leaves out what is there already: a lock of several names may be met at each of them. */
export function distinct(parties: readonly Party[]): Party[] {
  return [...new Map(parties.map((party) => [`${party.session} ${party.request}`, party])).values()];
}

/** Describes a cycle of waits: each party with the name that it waits for. */
export function describeCycle(cycle: readonly CycleStep[], epochMs: number): CycleParty[] {
  return cycle.map(({ waiter, blocker }) => {
    const name = withoutSlot(blocker.resource.name);
    if (waiter instanceof Conversion) {
      return { ...partyOf(waiter.place, epochMs), name, convertingTo: waiter.mode };
    }
    const place = waiter.places.find(({ resource }) => resource === blocker.resource) ?? waiter.place;
    return { ...partyOf(place, epochMs), name };
  });
}

/**
 * Describes the parties that block a session, as the second half of a sentence: another process if none is
 * here.
 */
export function describeBlockers(blockedBy: readonly Party[], session: string): string {
  const first = blockedBy[0];
  if (!first) return "held by another process";
  const who = first.session === session
    ? "this client itself"
    : clientText(first.client, `session ${first.session}`);
  const why = first.reason === undefined ? "" : ` (${first.reason})`;
  const isHeld = (party: Party) => party.token !== undefined;
  const alike = blockedBy.filter((party) => isHeld(party) === isHeld(first)).length;
  // The list may be cut, and the last of its counts with it.
  const last = blockedBy.length < BLOCKED_BY_MAX ? "" : "at least ";
  const others = alike > 1 ? ` and ${alike < blockedBy.length ? "" : last}${alike - 1} more` : "";
  const waiting = alike < blockedBy.length ? `, and ${last}${blockedBy.length - alike} wait for it` : "";
  const what = isHeld(first) ? "held" : "waited for";
  const where = first.path === undefined ? "" : `${first.path} is `;
  return `${where}${what} in ${first.mode} by ${who}${why}${others}${waiting}`;
}

/** Describes a request for a sentence: `a in EX`, `a, b and 3 more in EX`, or `2 of 5 slots of a`. */
export function describeWish(
  { wanted: { names: all, paths: names = all, mode, slots, take } }: Pick<LockRequest, "wanted">,
): string {
  if (slots !== undefined) return `${take} of ${slots} slots of ${names[0]}`;
  const shown = names.slice(0, 2).join(", ");
  return `${shown}${names.length > 2 ? ` and ${names.length - 2} more` : ""} in ${mode}`;
}

/** The limits of a store for its sessions. */
export interface LockTableLimits {
  /** Number of locks and waits of one session together. */
  readonly locksPerSessionMax: number;
  readonly waitersPerSessionMax: number;
  /** Waiters of one name. */
  readonly queueLengthMax: number;
  /** Number of names that are held or waited for, of all sessions; absent if names need no files. */
  readonly lockFilesMax?: number;
  /** Number of names of all locks and waits, of all sessions. */
  readonly locksMax?: number;
}

/**
 * Returns a refusal if the session may not have one more request. `used`: the names of all sessions;
 * `reserved`: how many of these each account has left at earlier daemons.
 */
export function refuseLock(
  session: { readonly names: number; readonly account: string },
  wanted: Acquire,
  { locksPerSessionMax }: LockTableLimits,
  used: Shares,
  reserved?: ReadonlyMap<string, number>,
): Fault | undefined {
  const refusal = used.refusal(session.account, wanted.names.length);
  if (refusal) {
    const left = reserved?.get(session.account);
    const hint = left ? `; ${left} are kept for its sessions from before a restart` : "";
    return { code: "LIMIT", message: `Cannot lock ${wanted.names[0]}: of locks and waits ${refusal}${hint}` };
  }
  if (session.names + wanted.names.length <= locksPerSessionMax) return undefined;
  const fault = `its session has locked or waits for ${session.names} names and slots`;
  const limit =
    `of ${locksPerSessionMax}, which is locksPerSessionMax, and wants ${wanted.names.length} more`;
  return { code: "LIMIT", message: `Cannot lock ${wanted.names[0]}: ${fault} ${limit}` };
}

/** Returns a refusal if a request that cannot be granted now may not wait either. */
export function refuseWait(
  { session, places }: LockRequest,
  limits: LockTableLimits,
): Fault | undefined {
  const subject = `Cannot wait for ${places[0]?.resource.name}`;
  return refuseWaits(session, { subject, limits, names: places.length }) ??
    refuseQueues(places.map(({ resource }) => resource), session.account, limits);
}

/** Returns a refusal if one of the queues is full, or an account has its share of it. */
export function refuseQueues(
  resources: readonly Resource[],
  account: string,
  { queueLengthMax }: LockTableLimits,
): Fault | undefined {
  for (const { name, waiting, queue } of resources) {
    const [own, free] = [queue?.sizeOf(account) ?? 0, queueLengthMax - waiting];
    if (free > 0 && isWithinShare(own, free)) continue;
    const fault = free > 0
      ? `${account} has ${own} of ${queueLengthMax}, which is its share of queueLengthMax`
      : `${waiting} requests do, which is queueLengthMax`;
    return { code: "QUEUE_FULL", message: `Cannot wait for ${name}: ${fault}` };
  }
  return undefined;
}

/** Returns a refusal if the session may not wait for this many further names. */
export function refuseWaits(
  { waiting }: Pick<SessionLocks, "waiting">,
  { subject, limits: { waitersPerSessionMax }, names = 1 }: {
    subject: string;
    limits: LockTableLimits;
    names?: number;
  },
): Fault | undefined {
  if (waiting + names <= waitersPerSessionMax) return undefined;
  const fault = `the session has ${waiting} waits of ${waitersPerSessionMax}, which is waitersPerSessionMax`;
  return { code: "LIMIT", message: `${subject}: ${fault}, and wants ${names} more` };
}

/**
 * Checks an acquire whose id is in use, or not above all earlier ones of its session: it may be the retry of
 * a `living` one. `converts`: the id is in use for a conversion.
 */
export function refuseRepeat(
  wanted: Acquire,
  living: Pick<LockRequest, "wanted"> | undefined,
  { converts }: { readonly converts: boolean },
): Fault | undefined {
  const subject = `Cannot lock ${wanted.names[0]} as request ${wanted.request}`;
  if (!living && converts) {
    return { code: "BAD_REQUEST", message: `${subject}: that id is in use for a conversion` };
  }
  if (!living) {
    const fault = "that request has ended, or its id is below one that was used before";
    return { code: "NOT_HELD", message: `${subject}: ${fault}` };
  }
  const { names, mode } = living.wanted;
  if (mode === wanted.mode && [...names].sort().join() === [...wanted.names].sort().join()) return undefined;
  return { code: "BAD_REQUEST", message: `${subject}: that id is in use for ${describeWish(living)}` };
}

/** Returns a refusal if a held lock may not be converted. `isUsed`: the session has used the id before. */
export function refuseConversion(
  held: Several & { readonly conversion: { readonly mode: Mode } | undefined },
  { request, mode }: Convert,
  { isUsed }: { readonly isUsed: boolean },
): Fault | undefined {
  const subject = `Cannot convert ${nameOf(held)} to ${mode}`;
  if (!held.conversion && isUsed) {
    return { code: "BAD_REQUEST", message: `${subject} as request ${request}: that id is in use` };
  }
  if (held.places.length > 1 || held.wanted.slots !== undefined) {
    return { code: "BAD_REQUEST", message: `${subject}: ${whatHasSeveral(held)}` };
  }
  if (!held.conversion) return undefined;
  return { code: "BAD_REQUEST", message: `${subject}: it is being converted to ${held.conversion.mode}` };
}

/** Returns a refusal if the holder of a lock in `mode` may not set a value. */
export function refuseValue(held: Several, mode: Mode): Fault | undefined {
  const subject = `Cannot set the value of ${nameOf(held)}`;
  if (held.places.length > 1 || held.wanted.slots !== undefined) {
    return { code: "BAD_REQUEST", message: `${subject}: ${whatHasSeveral(held)}` };
  }
  if (mode === "PW" || mode === "EX") return undefined;
  return { code: "BAD_REQUEST", message: `${subject}: it is held in ${mode}, and only PW and EX may` };
}

/** A lock that may have several names. */
interface Several {
  readonly places: { readonly length: number };
  readonly wanted: Pick<Acquire, "names" | "paths" | "slots">;
}

/** Names a lock for a sentence, as it was asked for. */
function nameOf({ wanted: { names, paths = names, slots } }: Several): string {
  return paths.length > 1 && slots === undefined ? `the lock for ${paths[0]} and others` : paths[0]!;
}

/** Why a lock of several names, or of a slot, cannot do what others can, as the second half of a sentence. */
function whatHasSeveral({ places, wanted: { paths, slots } }: Several): string {
  if (slots !== undefined) return "it is a slot";
  return paths ? "it is a path lock" : `it is a lock of ${places.length} names`;
}

/**
 * Whether a holder is to be told that `waiter` waits for a name in `mode`: it wants to be, and blocks it.
 */
function isToYield(holder: Place, waiter: Place | undefined, mode: Mode): boolean {
  const { state, wanted } = holder.request;
  if (!wanted.yieldNotice || state !== "held" || holder.orphan || holder === waiter) return false;
  if ((CONFLICTS[mode] & MODE_BIT[holder.mode]) === 0) return false;
  // Locks of the same path meet at what is below it, and at the path, unless their modes are CR and PW.
  const { name } = holder.resource;
  if (!isBelow(name) || !waiter) return true;
  const other = waiter.request.wanted;
  return compatible(wanted.mode, other.mode) || pathAt(wanted, name) !== pathAt(other, name);
}

/** Returns the holders that get a `yield` for a new wait in `mode`. `waiter` is absent for another daemon. */
export function holdersToYield({ yielding, heldModes }: Resource, mode: Mode, waiter?: Place): Place[] {
  if (!yielding || (CONFLICTS[mode] & heldModes) === 0) return [];
  return [...yielding].filter((holder) => isToYield(holder, waiter, mode));
}

/** Yields the locks whose holders are to be told that somebody waits, each with its first waiter. */
export function* locksToYield(
  locks: Iterable<LockRequest> = [],
): Generator<readonly [holder: Place, waiter: Place]> {
  // A search may pass thousands of waiters, so equal locks share one. It may find their own conversion.
  const firstTwo = new Map<string, Place[]>();
  for (const { wanted, places, state } of locks) {
    if (!wanted.yieldNotice || state !== "held") continue;
    for (const holder of places) {
      const { name } = holder.resource;
      const key = `${holder.mode} ${name} ${pathAt(wanted, name)}`;
      const waiters = firstTwo.getOrInsertComputed(key, () => waitersFor(holder).take(2).toArray());
      const waiter = waiters.find((place) => place !== holder);
      if (!waiter) continue;
      yield [holder, waiter];
      break;
    }
  }
}

/** Yields the places that wait for the mode of a held one: first those of conversions, also its own. */
function* waitersFor(holder: Place): Generator<Place> {
  const { conversions, convertingModes, queue } = holder.resource;
  const conflicting = CONFLICTS[holder.mode];
  if (conflicting & convertingModes) {
    for (const { place, mode } of conversions) if (conflicting & MODE_BIT[mode]) yield place;
  }
  for (const place of queue?.inOrder(conflicting) ?? []) {
    if (isToYield(holder, place, place.mode)) yield place;
  }
}

/** The data for an explanation. */
export interface ExplanationOptions {
  readonly resources: ReadonlyMap<string, Resource>;
  /** Milliseconds since 1970 at monotonic zero. */
  readonly epochMs: number;
  /** Largest number of names in it. */
  readonly namesMax: number;
  /** The mode in which other processes hold a name, and the holder, if known. */
  readonly outside: (name: string) => { readonly mode: Mode | null; readonly holder: Party | undefined };
}

/**
 * Explains why a request waits: the name with its holders and waiters, then the names that its holders wait
 * for, and so on, nearest first.
 */
export function explain(name: string, options: ExplanationOptions): ExplainedName[] {
  const { resources, epochMs, namesMax, outside } = options;
  const isUsed = (each: string) => resources.has(each) || outside(each).mode !== null;
  const names = new Set([name, ...meetingPoints(name).filter(isUsed)]);
  const explained: ExplainedName[] = [];
  let parties = 0;
  const followed = new Set<SessionLocks | string>();
  // The loop includes names that are added during it.
  for (const each of names) {
    const found = resourcesOf(resources, each);
    const holders = shownHolders(found, EXPLAIN_PARTIES_MAX);
    const state = explainHolders(found, holders, nameState(resources, each, EXPLAIN_PARTIES_MAX, epochMs));
    const { mode, holder } = outside(each);
    explained.push({ ...state, outside: mode, ...(holder ? { outsideHolder: holder } : {}) });
    parties += state.held.length + state.waiting.length;
    if (explained.length === namesMax || parties >= LIST_PAGE_PARTIES_MAX) break;
    for (const next of namesBehind(found, holders, followed)) names.add(next);
  }
  return explained;
}

function explainHolders(
  found: readonly Resource[],
  holders: readonly Place[],
  state: NameState,
): Omit<ExplainedName, "outside"> {
  const waiters = first(undecided(found));
  const blockers = (waiter: Place) => {
    return waiter.request.wanted.slots || isFreeHere(waiter)
      ? blockersOf(waiter.request)
      : blockersAt(waiter);
  };
  return {
    ...state,
    held: state.held.map((party, index): ExplainedHolder => {
      const conversion = holders[index]?.request.conversion;
      return conversion ? { ...party, blockedBy: refs(blockersOf(conversion)) } : party;
    }),
    waiting: state.waiting.map((party, index): ExplainedWaiter => {
      return { ...party, position: index + 1, blockedBy: refs(blockers(waiters[index] as Place)) };
    }),
  };
}

/** Whether nobody blocks a waiter at this name: then it waits for another one of its names. */
function isFreeHere(waiter: Place): boolean {
  return blockersAt(waiter).next().done === true;
}

/** The places that `nameState` counts. */
function* heldPlaces(found: readonly Resource[]): Generator<Place> {
  for (const { held } of found) {
    for (const place of held) if (isHolder(place)) yield place;
  }
}

function isHolder({ orphan, request }: Place): boolean {
  return !orphan && request.state !== "admitting";
}

function first(places: Iterable<Place>): Place[] {
  const found: Place[] = [];
  for (const place of places) {
    if (found.length === EXPLAIN_PARTIES_MAX) break;
    found.push(place);
  }
  return found;
}

function refs(places: Iterable<Place>): PartyRef[] {
  const found = new Set<LockRequest>();
  for (const { request } of places) if (found.add(request).size === BLOCKED_BY_MAX) break;
  return [...found].map(({ session, id }) => ({ session: session.id, request: id }));
}

/**
 * Returns the other names that the holders of a name wait for: by the same owner, or, since most programs
 * name none, by the same session without one. Also those of waiters that nobody blocks at this one.
 * `followed` has the owners and sessions whose waits are known already: each may have thousands.
 */
function* namesBehind(
  found: readonly Resource[],
  holders: readonly Place[],
  followed: Set<SessionLocks | string>,
): Generator<string> {
  for (const waiter of first(undecided(found))) if (isFreeHere(waiter)) yield* namesOf(waiter.request);
  const sessions: SessionLocks[] = [];
  for (const { request } of holders) {
    if (request.isKept) continue;
    const { session, owner } = request;
    const actor = owner === undefined ? session : `${session.id} ${owner}`;
    if (followed.has(actor)) continue;
    followed.add(actor);
    if (owner === undefined) sessions.push(session);
    else for (const waiter of waitsOf(request)) yield* namesOf(waiter);
  }
  for (const { waiting, requests } of sessions) {
    if (waiting === 0) continue;
    for (const request of requests.values()) {
      if (request.wanted.owner === undefined) {
        for (const waiter of waitsOf(request)) yield* namesOf(waiter);
      }
    }
  }
}

function* namesOf(waiter: Waiter): Generator<string> {
  if (waiter instanceof Conversion) yield waiter.place.resource.name;
  else for (const { resource } of waiter.places) yield withoutSlot(resource.name);
}
