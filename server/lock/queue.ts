/**
 * The waiters of one name, first in first out. A waiter may pass only those that do not conflict with it. So
 * among the requests for this name alone, the next one to grant is always the first of its mode. With one
 * list for each mode, finding it takes a check of six heads, however many wait. Requests for several names
 * have lists of their own: another name may block the first of them, but not one behind it.
 *
 * @module
 */
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { allConflict, CONFLICTS, MODE_BIT } from "./mode.ts";

/** What a queue needs to know about a place (see `Place` in `request.ts`). */
export interface Queueable<P> {
  previous: P | undefined;
  next: P | undefined;
  readonly mode: Mode;
  readonly request: {
    readonly arrival: number;
    readonly places: readonly unknown[];
    readonly session: { readonly account: string };
  };
}

/**
 * A doubly linked list through the places themselves, in the order of arrival: adding and removing allocate
 * no memory.
 */
export class PlaceList<P extends Queueable<P>> implements Iterable<P> {
  first: P | undefined = undefined;
  last: P | undefined = undefined;
  size = 0;
  /** The last place that was inserted: the next one is mostly of the same client, and belongs near it. */
  #inserted: P | undefined;

  /** Adds a place that is in no list at the end. */
  push(place: P): void {
    this.#link(place, this.last, undefined);
  }

  /**
   * Adds a place in the order of arrival. New requests go to the end at once. It takes a search for one that
   * returns because its claim was refused late, or that waited at a daemon that has ended.
   */
  insert(place: P): void {
    const { arrival } = place.request;
    if (!this.last || this.last.request.arrival < arrival) return this.push(place);
    let before = this.#inserted;
    while (before && before.request.arrival >= arrival) before = before.previous;
    let after = before ? before.next : this.first;
    while (after && after.request.arrival < arrival) after = after.next;
    this.#link(place, after?.previous, after);
    this.#inserted = place;
  }

  /** Removes a place that is in this list. */
  remove(place: P): void {
    if (place === this.#inserted) this.#inserted = place.previous;
    if (place.previous) place.previous.next = place.next;
    else this.first = place.next;
    if (place.next) place.next.previous = place.previous;
    else this.last = place.previous;
    place.previous = place.next = undefined;
    this.size--;
  }

  *[Symbol.iterator](): Iterator<P> {
    for (let place = this.first; place; place = place.next) yield place;
  }

  #link(place: P, before: P | undefined, after: P | undefined): void {
    place.previous = before;
    place.next = after;
    if (before) before.next = place;
    else this.first = place;
    if (after) after.previous = place;
    else this.last = place;
    this.size++;
  }
}

/** The waiters of one name. */
export class WaitQueue<P extends Queueable<P>> {
  readonly #single = listsByMode<P>();
  readonly #several = listsByMode<P>();
  readonly #counts: Record<Mode, number> = { NL: 0, CR: 0, CW: 0, PR: 0, PW: 0, EX: 0 };
  readonly #accounts = new Map<string, number>();
  /** The set of modes of all waiters. */
  modes = 0;
  /** The number of waiters. */
  size = 0;
  /** The number of those that wait for several names. */
  severalSize = 0;
  /** Whether it was searched for waiters to grant since anything has {@link ended} that blocked one here. */
  isSearched = true;

  /** Adds a waiter in the order of its arrival. */
  add(place: P): void {
    this.#listOf(place).insert(place);
    if (place.request.places.length > 1) this.severalSize++;
    this.modes |= MODE_BIT[place.mode];
    this.#counts[place.mode]++;
    this.#countAccount(place, 1);
    this.size++;
  }

  /** Removes a waiter. */
  remove(place: P): void {
    this.#listOf(place).remove(place);
    if (place.request.places.length > 1) this.severalSize--;
    if (--this.#counts[place.mode] === 0) this.modes &= ~MODE_BIT[place.mode];
    this.#countAccount(place, -1);
    this.size--;
    this.ended(place.mode);
  }

  /** Notes that a lock, a conversion or a wait in `mode` has ended at this name. */
  ended(mode: Mode): void {
    if (CONFLICTS[mode] & this.modes) this.isSearched = false;
  }

  /** The number of waiters of an account. */
  sizeOf(account: string): number {
    return this.#accounts.get(account) ?? 0;
  }

  /** Whether a waiter that arrived before `arrival` has a mode that conflicts with `mode`. */
  conflictsBefore(mode: Mode, arrival: number): boolean {
    const conflicting = CONFLICTS[mode] & this.modes;
    if (conflicting === 0) return false;
    for (const other of MODES) {
      if ((conflicting & MODE_BIT[other]) === 0) continue;
      for (const { first } of [this.#single[other], this.#several[other]]) {
        if (first && first.request.arrival < arrival) return true;
      }
    }
    return false;
  }

  /**
   * Yields the waiters that conflict neither with the modes in `held` nor with an earlier waiter, and for
   * which `ready` is true, in the order of arrival. Modes in `passed` are skipped (but still block others).
   * The caller removes each of them, and may add it again. Then earlier waiters may have become free: search
   * again until none is found.
   */
  *free(held: () => number, passed: () => number, ready: (place: P) => boolean): Generator<P> {
    if (this.severalSize > 0) return yield* this.#freeInOrder(held, passed, ready);
    for (let next = this.#next(held(), passed()); next; next = this.#next(held(), passed())) yield next;
  }

  #next(held: number, passed: number): P | undefined {
    let found: P | undefined;
    for (const mode of MODES) {
      if ((this.modes & ~passed & MODE_BIT[mode]) === 0 || CONFLICTS[mode] & held) continue;
      const head = this.#single[mode].first as P;
      if (found && found.request.arrival < head.request.arrival) continue;
      if (!this.conflictsBefore(mode, head.request.arrival)) found = head;
    }
    return found;
  }

  /** The waiters in these modes, in the order of arrival. */
  *inOrder(modes = this.modes): Generator<P> {
    const heads: (P | undefined)[] = [];
    for (const mode of MODES) {
      if (modes & MODE_BIT[mode]) heads.push(this.#single[mode].first, this.#several[mode].first);
    }
    for (;;) {
      let earliest = -1;
      heads.forEach((head, index) => {
        if (!head) return;
        const best = heads[earliest];
        if (!best || head.request.arrival < best.request.arrival) earliest = index;
      });
      const place = heads[earliest];
      if (!place) return;
      heads[earliest] = place.next;
      yield place;
    }
  }

  *#freeInOrder(
    held: () => number,
    passed: () => number,
    ready: (place: P) => boolean,
  ): Generator<P> {
    let ahead = 0;
    for (const place of this.inOrder()) {
      const { mode } = place;
      const free = (CONFLICTS[mode] & (held() | ahead)) === 0 && (passed() & MODE_BIT[mode]) === 0;
      if (free && ready(place)) yield place;
      ahead |= MODE_BIT[mode];
      if (allConflict(this.modes & ~passed(), held() | ahead)) return;
    }
  }

  #countAccount({ request: { session: { account } } }: P, change: 1 | -1): void {
    const count = this.sizeOf(account) + change;
    if (count > 0) this.#accounts.set(account, count);
    else this.#accounts.delete(account);
  }

  #listOf(place: P): PlaceList<P> {
    return (place.request.places.length > 1 ? this.#several : this.#single)[place.mode];
  }
}

function listsByMode<P extends Queueable<P>>(): Readonly<Record<Mode, PlaceList<P>>> {
  return {
    NL: new PlaceList(),
    CR: new PlaceList(),
    CW: new PlaceList(),
    PR: new PlaceList(),
    PW: new PlaceList(),
    EX: new PlaceList(),
  };
}
