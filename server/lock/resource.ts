/**
 * A lock name that is held or waited for.
 *
 * Invariants: the modes of `held` are pairwise compatible; `heldModes` is the set of them; `convertingModes`
 * is the set of the new modes of all conversions.
 *
 * @module
 */
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { assert } from "../runtime/assert.ts";
import type { Conversion, Place } from "./request.ts";
import { CONFLICTS, MODE_BIT } from "./mode.ts";
import { PlaceList, WaitQueue } from "./queue.ts";

const NO_CONVERSIONS: ReadonlySet<Conversion> = new Set();
/** So many holders are searched one by one; more of them by their modes. */
const FEW = 64;

/** Holders or conversions by their modes, each in the order in which they got it. */
type ByMode<T> = Record<Mode, Set<T>>;

/** One lock name. */
export class Resource {
  /**
   * Places that reserve their mode, in the order of their grants: those of HELD and ADMITTING requests, and
   * orphans.
   */
  readonly held = new PlaceList();
  /** The set of their modes. */
  heldModes = 0;
  /** Conversions that could not succeed at once, in the order of their arrival. They precede the queue. */
  conversions = NO_CONVERSIONS;
  /** The set of their new modes. */
  convertingModes = 0;
  /** The held places whose holders want to be told of waiters; created for the first one. */
  yielding: Set<Place> | undefined = undefined;
  /** The waiters; created for the first one, since most names never have any. */
  queue: WaitQueue | undefined = undefined;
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
    (this.queue ??= new WaitQueue()).add(place);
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
