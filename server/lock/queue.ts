/**
 * The wait queue of one name, ordered by priority and then by arrival. A waiter may only overtake waiters
 * that it does not conflict with, so the next single-name request to be granted is always the first of its
 * mode. With one list per mode, finding it means checking six list heads, regardless of queue length.
 * Multi-name requests have separate lists, because the first may be blocked on another name while a later
 * one can be granted. The waiters of a semaphore have one list for each number of slots that they take, so
 * that those above an operator's limit can be skipped without visiting them.
 *
 * @module
 */
import { CONFLICTS, type Mode, MODE_BIT, MODES } from "../../client/protocol/modes.ts";
import { getOrCreate } from "../runtime/portable.ts";
import { allConflict } from "./mode.ts";

/** What determines a request's position in every queue. */
export interface Rank {
  readonly priority: number;
  readonly arrival: number;
}

/** Whether `one` is served before `other`: by higher priority, and then by earlier arrival. */
export function isAhead(one: Rank, other: Rank): boolean {
  return one.priority === other.priority ? one.arrival < other.arrival : one.priority > other.priority;
}

/** The fields that the queue needs from a `QueueEntry` (see `request.ts`). */
export interface Queueable<E> {
  previous: E | undefined;
  next: E | undefined;
  readonly mode: Mode;
  readonly request: Rank & {
    readonly entries: readonly unknown[];
    readonly command: { readonly slots?: number | undefined; readonly take?: number | undefined };
  };
}

/** An intrusive doubly linked list. Adding and removing entries does not allocate. */
export class EntryList<E extends Queueable<E>> implements Iterable<E> {
  first: E | undefined = undefined;
  last: E | undefined = undefined;
  size = 0;
  /**
   * Where a search starts: the entry of each priority that was inserted last, or one of its neighbours.
   * Created for the first entry that is not appended.
   */
  #inserted: Map<number, E> | undefined;

  /** Appends an entry, which must not be in any list. */
  push(entry: E): void {
    this.#link(entry, this.last, undefined);
  }

  /**
   * Inserts an entry in queue order. Most requests are appended in O(1). A search is needed for one that has
   * a higher priority, is requeued after its admission failed, or is restored after a restart.
   */
  insert(entry: E): void {
    const { request } = entry;
    if (!this.last || isAhead(this.last.request, request)) this.push(entry);
    else {
      let before = this.#startFor(request.priority);
      while (before && !isAhead(before.request, request)) before = before.previous;
      let after = before ? before.next : this.first;
      while (after && isAhead(after.request, request)) after = after.next;
      this.#link(entry, after?.previous, after);
    }
    this.#inserted?.set(request.priority, entry);
  }

  /** Returns an entry of this priority, or else of the next higher one. */
  #startFor(priority: number): E | undefined {
    const inserted = this.#inserted ??= new Map([...this].map((entry) => [entry.request.priority, entry]));
    if (inserted.has(priority)) return inserted.get(priority);
    let nearest = Infinity;
    for (const other of inserted.keys()) if (other > priority) nearest = Math.min(nearest, other);
    return inserted.get(nearest);
  }

  /** Removes an entry, which must be in this list. */
  remove(entry: E): void {
    const { priority } = entry.request;
    if (this.#inserted?.get(priority) === entry) {
      const neighbour = [entry.previous, entry.next].find((other) => other?.request.priority === priority);
      if (neighbour) this.#inserted.set(priority, neighbour);
      else this.#inserted.delete(priority);
    }
    if (entry.previous) entry.previous.next = entry.next;
    else this.first = entry.next;
    if (entry.next) entry.next.previous = entry.previous;
    else this.last = entry.previous;
    entry.previous = entry.next = undefined;
    this.size--;
  }

  *[Symbol.iterator](): Iterator<E> {
    for (let entry = this.first; entry; entry = entry.next) yield entry;
  }

  #link(entry: E, before: E | undefined, after: E | undefined): void {
    entry.previous = before;
    entry.next = after;
    if (before) before.next = entry;
    else this.first = entry;
    if (after) after.previous = entry;
    else this.last = entry;
    this.size++;
  }
}

/** The waiters of one name. */
export class WaitQueue<E extends Queueable<E>> {
  readonly #single = listsByMode<E>();
  readonly #multi = listsByMode<E>();
  readonly #counts: Record<Mode, number> = { NL: 0, CR: 0, CW: 0, PR: 0, PW: 0, EX: 0 };
  /** The waiters of a semaphore, by {@link slotKeyOf}, without empty lists. Created lazily. */
  #forSlots: Map<number, EntryList<E>> | undefined;
  /** The set of modes of all waiters. */
  modes = 0;
  /** The number of waiters. */
  size = 0;
  /** The number of multi-name waiters. */
  multiNameCount = 0;
  /** False if a blocker has left since the last search for grantable waiters. See {@link blockerRemoved}. */
  isSearched = true;

  /** Whether its waiters are those of a semaphore. A queue never has waiters of both kinds. */
  get isForSlots(): boolean {
    return this.#forSlots !== undefined && this.#forSlots.size > 0;
  }

  /** Adds a waiter in queue order. */
  add(entry: E): void {
    this.#listOf(entry).insert(entry);
    if (dependsOnOthers(entry)) this.multiNameCount++;
    this.modes |= MODE_BIT[entry.mode];
    this.#counts[entry.mode]++;
    this.size++;
  }

  /** Removes a waiter. */
  remove(entry: E): void {
    const list = this.#listOf(entry);
    list.remove(entry);
    if (list.size === 0) this.#forSlots?.delete(slotKeyOf(entry));
    if (dependsOnOthers(entry)) this.multiNameCount--;
    this.#counts[entry.mode]--;
    if (this.#counts[entry.mode] === 0) this.modes &= ~MODE_BIT[entry.mode];
    this.size--;
    this.blockerRemoved(entry.mode);
  }

  /** Records that a lock, conversion or wait in `mode` has left this name, which may unblock waiters. */
  blockerRemoved(mode: Mode): void {
    if (CONFLICTS[mode] & this.modes) this.isSearched = false;
  }

  /** Whether a waiter ahead of `rank` has a mode that conflicts with `mode`. */
  conflictsAhead(mode: Mode, rank: Rank): boolean {
    const conflicting = CONFLICTS[mode] & this.modes;
    if (conflicting === 0) return false;
    for (const other of MODES) {
      if ((conflicting & MODE_BIT[other]) === 0) continue;
      for (const { first } of [this.#single[other], this.#multi[other]]) {
        if (first && isAhead(first.request, rank)) return true;
      }
    }
    return false;
  }

  /** Whether a waiter behind `rank` has a mode that conflicts with `mode`. */
  conflictsBehind(mode: Mode, rank: Rank): boolean {
    if (this.isForSlots) {
      return [...this.#forSlots!.values()].some(({ last }) => isAhead(rank, last!.request));
    }
    for (const other of MODES) {
      if ((CONFLICTS[mode] & this.modes & MODE_BIT[other]) === 0) continue;
      for (const { last } of [this.#single[other], this.#multi[other]]) {
        if (last && isAhead(rank, last.request)) return true;
      }
    }
    return false;
  }

  /**
   * Yields the grantable waiters in queue order: those that are `ready` and conflict with neither the
   * `held` modes nor an earlier waiter. Waiters in `skipped` modes are not yielded, but still block others.
   * The caller removes each waiter and may requeue it. That can unblock earlier waiters, so the caller must
   * repeat the search until it finds nothing.
   */
  *grantable(held: () => number, skipped: () => number, ready: (entry: E) => boolean): Generator<E> {
    if (this.multiNameCount > 0) return yield* this.#grantableInOrder(held, skipped, ready);
    for (let next = this.#next(held(), skipped()); next; next = this.#next(held(), skipped())) yield next;
  }

  #next(held: number, skipped: number): E | undefined {
    let found: E | undefined;
    for (const mode of MODES) {
      if ((this.modes & ~skipped & MODE_BIT[mode]) === 0 || CONFLICTS[mode] & held) continue;
      const head = this.#single[mode].first as E;
      if (found && isAhead(found.request, head.request)) continue;
      if (!this.conflictsAhead(mode, head.request)) found = head;
    }
    return found;
  }

  /** The waiters in these modes, in queue order. */
  inOrder(modes = this.modes): Generator<E, undefined> {
    if (this.isForSlots && modes & MODE_BIT.EX) return this.slotWaiters(Infinity);
    const heads: (E | undefined)[] = [];
    for (const mode of MODES) {
      if (modes & MODE_BIT[mode]) heads.push(this.#single[mode].first, this.#multi[mode].first);
    }
    return merge(heads);
  }

  /** The waiters of a semaphore that could be granted under an operator's `limit`, in queue order. */
  slotWaiters(limit: number): Generator<E, undefined> {
    const heads: (E | undefined)[] = [];
    for (const [key, { first }] of this.#forSlots ?? []) if (key <= limit) heads.push(first);
    return merge(heads);
  }

  /** How many slots the {@link slotWaiters} take together. */
  slotsWanted(limit: number): number {
    let count = 0;
    for (const [key, { size }] of this.#forSlots ?? []) if (key <= limit) count += Math.abs(key) * size;
    return count;
  }

  *#grantableInOrder(
    held: () => number,
    skipped: () => number,
    ready: (entry: E) => boolean,
  ): Generator<E> {
    let ahead = 0;
    for (const entry of this.inOrder()) {
      const { mode } = entry;
      const free = (CONFLICTS[mode] & (held() | ahead)) === 0 && (skipped() & MODE_BIT[mode]) === 0;
      if (free && ready(entry)) yield entry;
      ahead |= MODE_BIT[mode];
      if (allConflict(this.modes & ~skipped(), held() | ahead)) return;
    }
  }

  #listOf(entry: E): EntryList<E> {
    if (entry.request.command.slots === undefined) {
      return (dependsOnOthers(entry) ? this.#multi : this.#single)[entry.mode];
    }
    return getOrCreate(this.#forSlots ??= new Map(), slotKeyOf(entry), () => new EntryList());
  }
}

/** Whether a waiter's grant also depends on other names. */
function dependsOnOthers({ request: { entries, command } }: Queueable<unknown>): boolean {
  return entries.length > 1 && command.slots === undefined;
}

/** The slots that a waiter takes. Negative if it takes all of them, so that it is below every limit. */
function slotKeyOf({ request: { command: { slots, take } } }: Queueable<unknown>): number {
  return take !== undefined && take === slots ? -take : take ?? 1;
}

/** Yields the lists that begin at `heads` in queue order. The caller may remove each entry that it gets. */
function* merge<E extends Queueable<E>>(heads: (E | undefined)[]): Generator<E, undefined> {
  for (;;) {
    let earliest = -1;
    heads.forEach((head, index) => {
      if (!head) return;
      const best = heads[earliest];
      if (!best || isAhead(head.request, best.request)) earliest = index;
    });
    const entry = heads[earliest];
    if (!entry) return;
    heads[earliest] = entry.next;
    yield entry;
  }
}

function listsByMode<E extends Queueable<E>>(): Readonly<Record<Mode, EntryList<E>>> {
  return {
    NL: new EntryList(),
    CR: new EntryList(),
    CW: new EntryList(),
    PR: new EntryList(),
    PW: new EntryList(),
    EX: new EntryList(),
  };
}
