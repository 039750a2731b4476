/**
 * The records of the lock table, which all refer to each other: requests, conversions, sessions and
 * resources (lock names).
 *
 * A request is one acquire, from its arrival to its end, for one name or for several at once:
 *
 * ```text
 *               acquire
 *                  |
 *      +-----------+-----------+
 *      v           v           v
 *   WAITING --> ADMITTING --> HELD
 *      |           |           |
 *      v           v           v
 *    ENDED <-------+-----------+
 * ```
 *
 * - WAITING [LockTable.#wait]: its places are in the queues of their resources; it reserves nothing; its
 *   session lists it.
 * - ADMITTING [#awaitClaims]: every place reserves its mode; at least one claim has not answered; its session
 *   lists it.
 * - HELD [#grant]: the lock is held, and every place has a token; its session lists it.
 * - ENDED [#end]: in no list, except places whose claim has not answered. Those are *orphans*, and keep their
 *   reservation until it does.
 *
 * @module
 */
import type { ClientProfile, ValueBlock } from "../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { assert } from "../runtime/assert.ts";
import type { Timed } from "../runtime/deadlines.ts";
import type { Shares } from "../runtime/shares.ts";
import type { Acquire, SessionId } from "./commands.ts";
import { CONFLICTS, MODE_BIT } from "./mode.ts";
import { PlaceList, WaitQueue } from "./queue.ts";

/** A holder is warned when this share of the lock's time is left. */
export const WARNING_SHARE = 1 / 3;

/** See the diagram above. */
export type RequestState = "waiting" | "admitting" | "held" | "ended";

/** One name of a request. It is in one list of its resource: the held ones, or the queue. */
export class Place {
  /** Fencing token; 0 until the claim is granted. */
  token = 0;
  /** The value block at its grant, or at its last conversion upward. */
  value: ValueBlock | undefined = undefined;
  /** Whether its holder has set the value, and may set another one. */
  valueOpen = false;
  /** The claim was requested, and has not answered. */
  asked = false;
  /** The claim was requested, but the request has ended meanwhile. */
  orphan = false;
  /** Neighbours in the list. */
  previous: Place | undefined = undefined;
  next: Place | undefined = undefined;

  constructor(
    readonly request: LockRequest,
    readonly resource: Resource,
    /** The mode in which it is held, or for which it waits. */
    public mode: Mode,
  ) {}

  /** See {@link LockRequest.graceMs}. */
  get graceMs(): number {
    return this.request.graceMs;
  }

  /** Whether it does not wait. */
  get isTry(): boolean {
    return this.request.wanted.waitMs === 0;
  }

  /** Whether its claim was granted or requested: then it is in the list of holders. */
  get reserved(): boolean {
    return this.asked || this.token > 0;
  }
}

/** One acquire. Only this folder changes its fields. */
export class LockRequest implements Timed {
  state: RequestState = "waiting";
  /** Whether the journal of the daemon has it. */
  isSaved = false;
  /** Whether its session has released it, though its names stay taken. */
  isKept = false;
  /** The index of a place that blocked it when it was looked at last: a hint. */
  blockedAt = 0;
  /** Its names, sorted. */
  places: readonly Place[] = [];
  /** When the wait began or, once held, when the lock was granted: monotonic milliseconds. */
  sinceMs: number;
  /**
   * When the wait ends; once held, when the holder is to be warned, or the lock ends. Monotonic milliseconds,
   * or Infinity.
   */
  dueMs: number;
  heapIndex = -1;
  /** Whether it has been WAITING: then watches were told of it. */
  hasWaited = false;
  /** The present conversion of a held lock. */
  conversion: Conversion | undefined = undefined;
  /** When the lock ends by itself: monotonic milliseconds, or Infinity. */
  endsMs = Infinity;
  /** Time to live from grant or renewal, in milliseconds. */
  ttlMs: number;
  /** Chosen by the client; identifies the lock within its session. */
  readonly id: number;

  constructor(
    readonly session: SessionLocks,
    readonly wanted: Acquire,
    /** Orders the requests and conversions of a table. */
    readonly arrival: number,
    now: number,
  ) {
    this.sinceMs = now;
    this.dueMs = now + wanted.waitMs;
    this.ttlMs = wanted.ttlMs ?? Infinity;
    this.id = wanted.request;
  }

  /**
   * Sets when a held lock ends, and when its holder is warned, for a grant or renewal now. It must be in no
   * heap.
   */
  startLife(now: number): void {
    const { ttlMs, sinceMs, wanted: { maxHoldMs = Infinity } } = this;
    this.endsMs = Math.min(now + ttlMs, sinceMs + maxHoldMs);
    if (this.endsMs === Infinity) return;
    this.dueMs = Math.max(now, this.endsMs - Math.min(ttlMs, maxHoldMs) * WARNING_SHARE);
  }

  /** How long other daemons respect the lock after this daemon has died, in milliseconds. */
  get graceMs(): number {
    const { graceMs, countsTtl } = this.session;
    return Math.max(countsTtl ? Math.min(graceMs, this.ttlMs) : graceMs, this.wanted.atLeastMs ?? 0);
  }

  /** Its owner, until its release: what is kept then ends by time, whatever that owner waits for. */
  get owner(): string | undefined {
    return this.isKept ? undefined : this.wanted.owner;
  }

  /** How many of its places are enough. */
  get enough(): number {
    return this.wanted.take ?? this.places.length;
  }

  /** Its first place, the only one of most requests. */
  get place(): Place {
    return this.places[0] as Place;
  }
}

/**
 * A conversion of a held lock. Until it succeeds, the old mode is held.
 *
 * ```text
 *   WAITING ──▶ ADMITTING ──▶ ENDED      the lock has the new mode
 *      └────────────┴───────▶ ENDED      refused, timed out, cancelled, or the lock ended
 * ```
 *
 * - WAITING: other locks or conversions conflict with the new mode.
 * - ADMITTING: no session here conflicts, and the new mode is reserved; the claim has not answered.
 */
export class Conversion implements Timed {
  state: "waiting" | "admitting" | "ended" = "waiting";
  /** Whether watches were told that it waits. */
  hasWaited = false;
  heapIndex = -1;
  readonly request: LockRequest;
  dueMs: number;

  constructor(
    /** The place to convert. */
    readonly place: Place,
    /** The id of the convert, unique within its session. */
    readonly id: number,
    /** The new mode. */
    readonly mode: Mode,
    readonly waitMs: number,
    readonly arrival: number,
    readonly sinceMs: number,
  ) {
    this.request = place.request;
    this.dueMs = sinceMs + waitMs;
  }

  /** The name of the lock. */
  get resource(): Resource {
    return this.place.resource;
  }

  /** The mode that is held until the new one is. */
  get from(): Mode {
    return this.place.mode;
  }

  /** How long its session outlives its connection, in milliseconds. */
  get graceMs(): number {
    return this.place.graceMs;
  }

  /** Whether it does not wait. */
  get isTry(): boolean {
    return this.waitMs === 0;
  }
}

/** A request or a conversion: both can wait. */
export type Waiter = LockRequest | Conversion;

/** Returns the acquire of a waiter. */
export function requestOf(waiter: Waiter): LockRequest {
  return waiter instanceof Conversion ? waiter.request : waiter;
}

/** Returns the places for which a waiter waits. */
export function placesOf(waiter: Waiter): readonly Place[] {
  return waiter instanceof Conversion ? [waiter.place] : waiter.places;
}

/** A lock or wait that a session brought along, for observers. */
export interface ContinuedRequest {
  /** The id of its acquire or convert. */
  readonly request: number;
  readonly names: readonly string[];
  readonly mode: Mode;
  readonly isHeld: boolean;
  readonly isConvert: boolean;
  /** When the lock was granted, or the wait began: monotonic milliseconds. */
  readonly sinceMs: number;
}

/** The locks and waits of one session. */
export class SessionLocks {
  /** WAITING, ADMITTING and HELD requests by their ids. */
  readonly requests = new Map<number, LockRequest>();
  /** Conversions that have not ended, by their ids. */
  readonly conversions = new Map<number, Conversion>();
  /** The waits of each owner that has any. */
  readonly waitsOfOwner = new Map<string, Set<Waiter>>();
  /** The requests of each owner that has any. */
  readonly requestsOfOwner = new Map<string, Set<LockRequest>>();
  /** The daemon of the session, if it is another one of a cluster. */
  daemon: string | undefined = undefined;
  /** The number of names for which its WAITING requests and conversions wait. */
  waiting = 0;
  /** The number of its waiting requests and conversions. */
  waiterCount = 0;
  /** The number of names of all its requests. */
  names = 0;
  /**
   * The greatest id of all acquires of this session: an id up to here that is not in `requests` has ended.
   */
  highestId = 0;

  constructor(
    readonly id: SessionId,
    readonly client: ClientProfile | undefined,
    /** How long it outlives its connection, in milliseconds. */
    readonly graceMs = 0,
    /** The account that its names count for. */
    readonly account = "",
    /** Whether its client counts the time to live of each lock itself. */
    readonly countsTtl = false,
    /** Counts {@link names} for all sessions. */
    readonly used?: Shares,
  ) {}

  continued(): ContinuedRequest[] {
    const waiters = [...this.requests.values()].flatMap((request) =>
      [request, request.conversion ?? []].flat()
    );
    return waiters.map((waiter) => ({
      request: waiter.id,
      names: requestOf(waiter).wanted.names,
      mode: waiter instanceof Conversion ? waiter.mode : waiter.place.mode,
      isHeld: waiter.state === "held",
      isConvert: waiter instanceof Conversion,
      sinceMs: waiter.sinceMs,
    }));
  }

  /** Adds a request; does nothing when it is there already. */
  add(request: LockRequest): void {
    if (this.requests.has(request.id)) return;
    this.requests.set(request.id, request);
    this.names += request.wanted.names.length;
    // Only those that go on after a restart are above the share.
    this.used?.addPromised(this.account, request.wanted.names.length);
    addTo(this.requestsOfOwner, request.wanted.owner, request);
  }

  /** Removes a request that has ended. */
  remove(request: LockRequest): void {
    this.requests.delete(request.id);
    this.names -= request.wanted.names.length;
    this.used?.add(this.account, -request.wanted.names.length);
    removeFrom(this.requestsOfOwner, request.wanted.owner, request);
  }

  /** Records that a request or conversion begins to wait. */
  waits(waiter: Waiter): void {
    this.waiterCount++;
    this.waiting += namesOf(waiter);
    addTo(this.waitsOfOwner, requestOf(waiter).wanted.owner, waiter);
  }

  /** Records that a wait is over. */
  waitedEnough(waiter: Waiter): void {
    this.waiterCount--;
    this.waiting -= namesOf(waiter);
    removeFrom(this.waitsOfOwner, requestOf(waiter).wanted.owner, waiter);
  }
}

/** Adds to the set of a key, if there is a key. */
export function addTo<K, T>(sets: Map<K, Set<T>>, key: K | undefined, added: T): void {
  if (key !== undefined) sets.getOrInsertComputed(key, () => new Set()).add(added);
}

/** Removes from the set of a key, and that set when it is empty. */
export function removeFrom<K, T>(sets: Map<K, Set<T>>, key: K | undefined, removed: T): void {
  if (key === undefined) return;
  const set = sets.get(key);
  set?.delete(removed);
  if (set?.size === 0) sets.delete(key);
}

function namesOf(waiter: Waiter): number {
  return waiter instanceof Conversion ? 1 : waiter.wanted.names.length;
}

const NO_CONVERSIONS: ReadonlySet<Conversion> = new Set();
/** So many holders are searched one by one; more of them by their modes. */
const FEW = 64;

/** Holders or conversions by their modes, each in the order in which they got it. */
type ByMode<T> = Record<Mode, Set<T>>;

/**
 * A lock name that is held or waited for.
 *
 * Invariants: the modes of `held` are pairwise compatible; `heldModes` is the set of them; `convertingModes`
 * is the set of the new modes of all conversions.
 */
export class Resource {
  /**
   * Places that reserve their mode, in the order of their grants: those of HELD and ADMITTING requests, and
   * orphans.
   */
  readonly held: PlaceList<Place> = new PlaceList();
  /** The set of their modes. */
  heldModes = 0;
  /** Conversions that could not succeed at once, in the order of their arrival. They precede the queue. */
  conversions = NO_CONVERSIONS;
  /** The set of their new modes. */
  convertingModes = 0;
  /** The held places whose holders want to be told of waiters; created for the first one. */
  yielding: Set<Place> | undefined = undefined;
  /** The waiters; created for the first one, since most names never have any. */
  queue: WaitQueue<Place> | undefined = undefined;
  readonly #counts: Record<Mode, number> = { NL: 0, CR: 0, CW: 0, PR: 0, PW: 0, EX: 0 };
  /** Created when many holders are searched for the first time. */
  #heldByMode: ByMode<Place> | undefined;
  /** The conversions, also by their new modes; created for the first one, like the queue. */
  #converting: { readonly all: Set<Conversion>; readonly byMode: ByMode<Conversion> } | undefined;
  /** Those of them that are ADMITTING; created for the first one. */
  #admitting: ByMode<Conversion> | undefined;
  #newestToken = 0;

  constructor(
    readonly name: string,
    /** The account that it counts for: that of its first user. */
    readonly account = "",
  ) {}

  /** Whether it has neither holders nor waiters. */
  get empty(): boolean {
    return this.held.size === 0 && this.waiting === 0;
  }

  /** The number of waiting places, without conversions. */
  get waiting(): number {
    return this.queue?.size ?? 0;
  }

  /** The set of modes that block the queue: held ones, and the new ones of conversions. */
  get modesAhead(): number {
    return this.heldModes | this.convertingModes;
  }

  /**
   * The modes that the claim on the name must cover: all held ones, and those of conversions that are being
   * admitted.
   */
  get claimedModes(): number {
    let modes = this.heldModes;
    if (!this.#admitting) return modes;
    for (const mode of MODES) if (this.#admitting[mode].size > 0) modes |= MODE_BIT[mode];
    return modes;
  }

  /**
   * Whether a new request in that mode would have to wait here: for a lock, a conversion, or an earlier
   * waiter.
   */
  blocks(mode: Mode): boolean {
    return (CONFLICTS[mode] & (this.modesAhead | (this.queue?.modes ?? 0))) !== 0;
  }

  /** Whether nothing here blocks a waiter any more. */
  lets({ mode, request: { arrival } }: Place): boolean {
    return (CONFLICTS[mode] & this.modesAhead) === 0 && !this.queue?.conflictsBefore(mode, arrival);
  }

  /** Whether nothing blocks a new conversion: no other holder, and no earlier conversion. */
  letsConvert({ place, mode }: Conversion): boolean {
    return (CONFLICTS[mode] & (this.heldModesWithout(place) | this.convertingModes)) === 0;
  }

  /**
   * Returns the first conversion that neither another holder nor an earlier conversion blocks. Modes in
   * `passed` are skipped.
   */
  nextConversion(passed: number): Conversion | undefined {
    if (!this.#converting) return undefined;
    // Thousands may wait. What blocks the first one of a mode also blocks the later ones, except that
    // the only holder of a mode does not block itself.
    const found = setsIn(this.#converting.byMode, this.convertingModes)
      .map((sameMode) => sameMode.values().find(({ state }) => state === "waiting"));
    for (const mode of MODES) {
      if (this.#counts[mode] === 1) {
        found.push(this.holdersIn(MODE_BIT[mode]).next().value.request.conversion);
      }
    }
    const isFree = ({ state, mode, place, arrival }: Conversion) =>
      place.resource === this && state === "waiting" && (passed & MODE_BIT[mode]) === 0 &&
      (CONFLICTS[mode] & this.heldModesWithout(place)) === 0 &&
      this.conversionsIn(CONFLICTS[mode], arrival).next().done;
    return found.filter((one) => one !== undefined).sort((a, b) => a.arrival - b.arrival).find(isFree);
  }

  /** Returns the set of modes of all other held places. */
  heldModesWithout({ mode }: Place): number {
    return this.#counts[mode] > 1 ? this.heldModes : this.heldModes & ~MODE_BIT[mode];
  }

  /** The number of held places in a mode. */
  countOf(mode: Mode): number {
    return this.#counts[mode];
  }

  /** The number of held places whose modes are in a set. */
  countIn(modes: number): number {
    return MODES.reduce((sum, mode) => MODE_BIT[mode] & modes ? sum + this.#counts[mode] : sum, 0);
  }

  /**
   * Yields the held places whose modes are in a set. Those in other modes cost no time: the waits that one
   * client lets end at once would otherwise delay all later deadlines.
   */
  *holdersIn(modes: number): Generator<Place> {
    if (this.held.size <= FEW || (this.heldModes & ~modes) === 0) {
      for (const place of this.held) if (MODE_BIT[place.mode] & modes) yield place;
      return;
    }
    if (!this.#heldByMode) {
      this.#heldByMode = noSets();
      for (const place of this.held) this.#heldByMode[place.mode].add(place);
    }
    for (const places of setsIn(this.#heldByMode, modes)) yield* places;
  }

  /** Yields the conversions to a set of modes that arrived before `arrival`, in their order. */
  *conversionsIn(modes: number, arrival = Infinity): Generator<Conversion> {
    if (!this.#converting) return;
    const rests = setsIn(this.#converting.byMode, modes & this.convertingModes).map((set) => set.values());
    const heads = rests.map((rest) => rest.next().value);
    for (;;) {
      let first: Conversion | undefined;
      for (const head of heads) if (head && head.arrival < (first?.arrival ?? arrival)) first = head;
      if (!first) return;
      yield first;
      const index = heads.indexOf(first);
      heads[index] = rests[index]!.next().value;
    }
  }

  /** Reserves the mode of a place. */
  hold(place: Place): void {
    this.held.push(place);
    if (place.request.wanted.yieldNotice) (this.yielding ??= new Set()).add(place);
    this.#count(place);
  }

  /** Removes the reservation of a place. */
  drop(place: Place): void {
    this.held.remove(place);
    this.yielding?.delete(place);
    this.#discount(place);
  }

  /** Changes the mode of a held place. */
  change(place: Place, mode: Mode): void {
    this.#discount(place);
    place.mode = mode;
    this.#count(place);
  }

  /**
   * Returns the token for a grant whose claim got `token`. If other names of the request delayed the grant,
   * that is the newest token granted since. Its holder has a compatible mode, and compatible locks may share
   * a token.
   */
  newestToken(token: number): number {
    assert(Number.isSafeInteger(token) && token > 0, "a fencing token is a positive integer");
    return this.#newestToken = Math.max(this.#newestToken, token);
  }

  /** Adds a place to the queue in the order of arrival. */
  enqueue(place: Place): void {
    (this.queue ??= new WaitQueue<Place>()).add(place);
  }

  /** Adds a conversion that has to wait. */
  addConversion(conversion: Conversion): void {
    const { all, byMode } = this.#converting ??= { all: new Set(), byMode: noSets() };
    this.conversions = all.add(conversion);
    byMode[conversion.mode].add(conversion);
    this.convertingModes |= MODE_BIT[conversion.mode];
  }

  /** Changes the state of a conversion. */
  setState(conversion: Conversion, state: Conversion["state"]): void {
    conversion.state = state;
    if (state === "admitting") (this.#admitting ??= noSets())[conversion.mode].add(conversion);
    else this.#admitting?.[conversion.mode].delete(conversion);
  }

  /** Removes a conversion that has ended. */
  removeConversion(conversion: Conversion): void {
    const converting = this.#converting;
    assert(converting && converting.all.delete(conversion), "a conversion is removed once");
    const sameMode = converting.byMode[conversion.mode];
    sameMode.delete(conversion);
    this.queue?.ended(conversion.mode);
    if (sameMode.size === 0) this.convertingModes &= ~MODE_BIT[conversion.mode];
  }

  /** Returns the places that reserve their mode without a grant: those of ADMITTING requests, and orphans. */
  unanswered(): Place[] {
    const found = [];
    // An iterator takes ten times as long, and there may be 100,000s of holders.
    for (let place = this.held.first; place; place = place.next) {
      if (place.orphan || place.request.state === "admitting") found.push(place);
    }
    return found;
  }

  /** Returns the places of unanswered requests, ADMITTING and WAITING, in the order of arrival. */
  *undecided(): Generator<Place> {
    const waiting = this.queue?.inOrder() ?? [];
    const admitting = this.unanswered().filter(({ orphan }) => !orphan);
    if (admitting.length === 0) yield* waiting;
    else yield* [...admitting, ...waiting].sort((a, b) => a.request.arrival - b.request.arrival);
  }

  #count(place: Place): void {
    this.#heldByMode?.[place.mode].add(place);
    this.#counts[place.mode]++;
    this.heldModes |= MODE_BIT[place.mode];
  }

  #discount(place: Place): void {
    this.#heldByMode?.[place.mode].delete(place);
    this.queue?.ended(place.mode);
    if (--this.#counts[place.mode] === 0) this.heldModes &= ~MODE_BIT[place.mode];
  }
}

function noSets<T>(): ByMode<T> {
  return { NL: new Set(), CR: new Set(), CW: new Set(), PR: new Set(), PW: new Set(), EX: new Set() };
}

function setsIn<T>(byMode: ByMode<T>, modes: number): Set<T>[] {
  return MODES.filter((mode) => MODE_BIT[mode] & modes).map((mode) => byMode[mode]);
}
