/**
 * The watches of all sessions, and the events that each was told. A watch is in one of these states:
 *
 * ```text
 *   begin ──▶ FOLLOWING ◀──▶ BEHIND      [#fallBehind: too many events or bytes wait; #resync]
 *                 └────┬────────┘
 *                      ▼
 *                    ENDED               [end, endSession]
 * ```
 *
 * - FOLLOWING: it is told every event of its names, in order.
 * - BEHIND: events are dropped, none is kept; when it follows again, a resync says so first.
 *
 * So a slow client costs no memory, and is not disconnected because of events. Nor is a holder because many
 * wait for its locks: while it does not read, only the newest `yield` for each lock is kept.
 *
 * One event may concern thousands of watches, and must not delay requests. So events are kept in one list,
 * and sessions are told in *rounds*, some sessions at each {@link Watches.tick}. A session is told all new
 * events in one write. The same happens before it is sent any other message, so that it gets all in order;
 * when one turn has messages for very many sessions, the later ones fall behind instead. After a round the
 * watches pause for as long as it took.
 *
 * Pure: time is an argument.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { YieldWish } from "../lock/commands.ts";
import type { Happening, Refused, SessionId, Store } from "../store/store.ts";
import { type Access, OPEN_ACCESS } from "./access.ts";

export interface WatchEvent {
  readonly type: "event";
  readonly session: SessionId;
  readonly watch: number;
  readonly seq: number;
  /** The same object for all watches that are told. */
  readonly happening: Happening;
}

/** Tells a watch that it missed events. */
export interface WatchResync {
  readonly type: "resync";
  readonly session: SessionId;
  readonly watch: number;
  readonly seq: number;
}

/** A watch has started, now or before its retry. */
export interface Watching {
  readonly type: "watching";
  readonly session: SessionId;
  /** The id of the watch. */
  readonly request: number;
}

export type WatchEffect = Watching | WatchEvent | WatchResync;

type Rights = Pick<Access, "keyId" | "allows" | "account">;

export interface WatchesOptions {
  readonly limits: {
    readonly watchesPerSessionMax: number;
    readonly outputBytesMax: number;
  };
  readonly timers: Timers;
  /** Takes the effects for sessions. It must not call back. */
  readonly tell: (effect: WatchEffect | Refused | YieldWish) => void;
  /** Returns the number of bytes that wait to be sent to a session; Infinity while it has no listener. */
  readonly unsentBytes: (session: SessionId) => number;
  /** Returns the present rights of a session. */
  readonly accessOf: (session: SessionId) => Rights | undefined;
  /** Emits a `yield` for each lock of a session for which others wait, if its holder wants to know that. */
  readonly tellOfWaiters: (session: SessionId) => void;
  /** Knows which locks a session has. */
  readonly store: Pick<Store, "holdingOf" | "locksOf">;
  /** Called when the first watch begins and when the last one ends: describing events costs time. */
  readonly listen: (isWanted: boolean) => void;
}

/** A watch falls behind when this share of `outputBytesMax` is unsent, so that other messages still fit. */
const BEHIND_SHARE = 1 / 4;
/** It has caught up when at most this share is unsent. */
const CAUGHT_UP_SHARE = 1 / 16;
/** Interval for checking watches that are behind, in milliseconds. */
export const CATCH_UP_INTERVAL_MS = 50;

/** Most events that wait to be told: with more, watches of their names fall behind. */
export const UNTOLD_MAX = 10_000;
/**
 * Limit of work for the watches in one tick, in checks whether a watch is to be told an event: about a
 * millisecond.
 */
const LOOKS_PER_TICK = 3_000;
/** The cost of sending to one session, in such checks. */
const LOOKS_PER_SESSION = 60;
/** Limit of work between two ticks for sessions that cannot wait for their round, in such checks. */
export const EARLY_LOOKS_MAX = 60_000;
/** Limit of work for one account in one round, if others have watches too: its further ones fall behind. */
export const ROUND_LOOKS_MAX = 700_000;

interface Watcher {
  readonly session: SessionId;
  readonly account: string | undefined;
  readonly watches: Map<number, Watch>;
  /** The number of events before it was told last. */
  toldCount: number;
}

interface Watch {
  readonly watcher: Watcher;
  readonly id: number;
  readonly prefix: string;
  seq: number;
  isBehind: boolean;
  /** All watches of its prefix, while it follows. */
  sharers?: ReadonlySet<Watch>;
}

/** The numbers of the kept events of one prefix, in rising order. */
interface Events {
  all: number[];
  /** Those that each access key may read, of the first `checked` ones. */
  readonly byKey: Map<unknown, { checked: number; readonly readable: number[] }>;
}

/** Watches of one prefix, by their access keys. */
type ByKey = Map<unknown, { readonly rights: Rights | undefined; readonly watches: Watch[] }>;

/** Tells sessions the events before `endCount`. */
interface Round {
  readonly beganMs: number;
  readonly endCount: number;
  readonly watches: Iterator<Watch, undefined>;
  /** The work for each account so far. */
  readonly looks: Map<string | undefined, number>;
}

export class Watches {
  readonly #options: WatchesOptions;
  readonly #bySession = new Map<SessionId, Watcher>();
  /** Watches that follow, by their prefixes. */
  readonly #byPrefix = new PrefixTree<Watch>();
  readonly #behind = new Set<Watch>();
  /** The newest `yield` for each lock of the holders that are behind. */
  readonly #yields = new Map<SessionId, Map<number, YieldWish>>();
  /** Sessions that were away, and may not know who waits for their locks. */
  readonly #unaware = new Set<SessionId>();
  /** When those that are behind are checked next. */
  #catchUpMs = Infinity;
  /** The latest events, and the number of earlier ones. */
  #happenings: Happening[] = [];
  #forgottenCount = 0;
  /** The same for each of {@link #byPrefix}: a session costs no time for events that it is not told. */
  readonly #events = new Map<ReadonlySet<Watch>, Events>();
  /** The number of sessions with watches of each account. */
  readonly #accounts = new Map<string | undefined, number>();
  /** The watches to be told in the next round: some of {@link #byPrefix}. */
  #concerned = new Set<ReadonlySet<Watch>>();
  /** Some of {@link #byPrefix} for which events were dropped in this round. */
  readonly #overrun = new Map<ReadonlySet<Watch>, ByKey>();
  #round: Round | undefined;
  #restEndsMs = 0;
  /** The work of {@link tellAll} since the last tick. */
  #earlyLooks = 0;
  /** The time of the last event or deadline. */
  #nowMs = 0;
  readonly #task: Task = {
    dueMs: Infinity,
    heapIndex: -1,
    run: (now) => {
      this.#tick(now);
      this.#arm();
    },
  };

  constructor(options: WatchesOptions) {
    this.#options = options;
  }

  get size(): number {
    return [...this.#bySession.values()].reduce((size, { watches }) => size + watches.size, 0);
  }

  /** Schedules {@link #tick} for the next work. */
  #arm(): void {
    const hasToTell = this.#round !== undefined || this.#concerned.size > 0;
    const dueMs = Math.min(this.#catchUpMs, hasToTell ? this.#restEndsMs : Infinity);
    this.#options.timers.set(this.#task, this.#earlyLooks > EARLY_LOOKS_MAX / 2 ? this.#nowMs : dueMs);
  }

  /**
   * Starts a watch with the id of its request. The same id again is a retry. Emits `watching` or `refused`.
   * `isLate`: if there is no such watch, it was lost with another daemon, and has missed events.
   */
  begin(session: SessionId, id: number, prefix: string, { isLate = false } = {}): void {
    const { tell, limits: { watchesPerSessionMax } } = this.#options;
    const watches = this.#bySession.get(session)?.watches;
    const living = watches?.get(id);
    if (living && living.prefix !== prefix) {
      const message = `Cannot watch ${prefix}*: the watch ${id} is of ${living.prefix}*`;
      return tell({ type: "refused", session, request: id, code: "BAD_REQUEST", message });
    }
    if (!living && (watches?.size ?? 0) >= watchesPerSessionMax) {
      const message = `Cannot watch: ${watchesPerSessionMax} watches are open, which is watchesPerSessionMax`;
      return tell({ type: "refused", session, request: id, code: "LIMIT", message });
    }
    this.tellAll(session);
    const added = living ? undefined : this.#add(session, id, prefix);
    tell({ type: "watching", session, request: id });
    if (added && isLate) tell({ type: "resync", session, watch: id, seq: ++added.seq });
  }

  /** Ends a watch after telling it all events; returns false when there is none with that id. */
  end(session: SessionId, id: number): boolean {
    const watcher = this.#bySession.get(session);
    const watch = watcher?.watches.get(id);
    if (!watcher || !watch) return false;
    this.tellAll(session);
    watcher.watches.delete(id);
    if (watcher.watches.size === 0) {
      this.#bySession.delete(session);
      this.#countAccount(watcher, -1);
    }
    if (!this.#behind.delete(watch)) this.#byPrefix.delete(watch.prefix, watch);
    if (this.#bySession.size === 0) this.#options.listen(false);
    return true;
  }

  /** Tells a holder that somebody waits for its lock, now or when it has caught up. */
  yieldTo(effect: YieldWish, now: number): void {
    const { session, lock } = effect;
    const yields = this.#yields.get(session);
    if (!yields && !this.#isSlow(session)) return this.#options.tell(effect);
    // It is told anew when it is back.
    if (this.#options.unsentBytes(session) === Infinity) return;
    this.#yields.set(session, (yields ?? new Map<number, YieldWish>()).set(lock, effect));
    this.#nowMs = now;
    this.#catchUpLater(session);
    this.#arm();
  }

  endSession(session: SessionId): void {
    this.#yields.delete(session);
    this.#unaware.delete(session);
    for (const id of [...this.#bySession.get(session)?.watches.keys() ?? []]) this.end(session, id);
  }

  /** Queues an event for the watches of its name, which are told soon and in the order of these calls. */
  happened(happening: Happening, now: number): void {
    this.#nowMs = now;
    const { name } = happening;
    const found = this.#byPrefix.find(name);
    if (found.length === 0) return;
    for (const watches of found) {
      if (this.#happenings.length < UNTOLD_MAX) {
        this.#concerned.add(watches);
        this.#events.getOrInsertComputed(watches, () => ({ all: [], byKey: new Map() })).all.push(
          this.#count,
        );
      } else this.#drop(watches, name);
    }
    if (this.#happenings.length < UNTOLD_MAX) this.#happenings.push(happening);
    this.#arm();
  }

  /**
   * Drops an event: those watches fall behind that may read its name. That is checked once for each access
   * key, since thousands of watches may have one that never hears of anything.
   */
  #drop(sharers: ReadonlySet<Watch>, name: string): void {
    let byKey = this.#overrun.get(sharers);
    if (!byKey) {
      this.#overrun.set(sharers, byKey = new Map());
      for (const watch of sharers) this.#addByKey(byKey, watch);
    }
    for (const [key, { rights, watches }] of byKey) {
      if (!rights?.allows("read", name)) continue;
      byKey.delete(key);
      for (const watch of watches) if (sharers.has(watch)) this.#fallBehind(watch);
    }
  }

  #addByKey(byKey: ByKey, watch: Watch): void {
    const rights = this.#options.accessOf(watch.watcher.session);
    byKey.getOrInsertComputed(keyOf(rights), () => ({ rights, watches: [] })).watches.push(watch);
  }

  /** Tells all watches, soon, that they missed events. */
  missed(now: number): void {
    this.#nowMs = now;
    for (const watcher of this.#bySession.values()) this.#leaveBehind(watcher);
    this.#arm();
  }

  /**
   * Tells a session all events that are new to it, or lets its watches fall behind: call this before sending
   * it any other message.
   */
  tellAll(session: SessionId): void {
    const watcher = this.#bySession.get(session);
    if (!watcher || watcher.toldCount === this.#count) return;
    // Whatever the events are about: nobody may learn of one that it may not read.
    if (this.#earlyLooks > EARLY_LOOKS_MAX) this.#leaveBehind(watcher);
    this.#earlyLooks += this.#tellAll(watcher);
    this.#arm();
  }

  /** Called when a session has a listener again: what was written to the last one may never have arrived. */
  heardAgain(session: SessionId, now: number): void {
    const watcher = this.#bySession.get(session);
    if (watcher) this.#leaveBehind(watcher);
    this.#unaware.add(session);
    this.#catchUpMs = Math.min(this.#catchUpMs, now);
    this.#arm();
  }

  /** Tells some sessions their events, and tells watches that have caught up that they missed some. */
  #tick(now: number): void {
    this.#nowMs = now;
    this.#earlyLooks = 0;
    if (now >= this.#catchUpMs) this.#resync();
    if (now < this.#restEndsMs) return;
    if (!this.#round && this.#concerned.size === 0) return;
    const round = this.#round ??= this.#beginRound(now);
    for (let looks = 0; looks < LOOKS_PER_TICK;) {
      const watcher = round.watches.next().value?.watcher;
      if (!watcher) return this.#endRound(round, now);
      if (watcher.toldCount >= round.endCount) continue;
      const before = round.looks.get(watcher.account) ?? 0;
      if (before > ROUND_LOOKS_MAX && this.#accounts.size > 1) this.#leaveBehind(watcher);
      const told = this.#tellAll(watcher);
      round.looks.set(watcher.account, before + (told > 0 ? LOOKS_PER_SESSION + told : 0));
      looks += LOOKS_PER_SESSION + told;
    }
  }

  /** Throws when a watch is in one list but not in another. */
  checkInvariants(): void {
    const watches = [...this.#bySession.values()].flatMap((watcher) => [...watcher.watches.values()]);
    for (const watch of watches) {
      const follows = this.#byPrefix.find(watch.prefix).at(-1)?.has(watch) ?? false;
      assert(follows !== watch.isBehind, "who follows is found by its prefix");
      assert(this.#behind.has(watch) === watch.isBehind, "who is behind is in the list of those");
    }
    const following = this.#byPrefix.countChecked();
    assert(following + this.#behind.size === watches.length, "nothing is in a list that has ended");
    const isToTell = this.#round !== undefined || this.#concerned.size > 0;
    assert(isToTell || this.#happenings.length === 0, "nothing is kept that all were told");
  }

  /** The number of all events of watched names. */
  get #count(): number {
    return this.#forgottenCount + this.#happenings.length;
  }

  #add(session: SessionId, id: number, prefix: string): Watch {
    if (this.#bySession.size === 0) this.#options.listen(true);
    let watcher = this.#bySession.get(session);
    if (!watcher) {
      const account = this.#options.accessOf(session)?.account;
      watcher = { session, account, watches: new Map(), toldCount: this.#count };
      this.#bySession.set(session, watcher);
      this.#countAccount(watcher, 1);
    }
    const watch: Watch = { watcher, id, prefix, seq: 0, isBehind: false };
    watcher.watches.set(id, watch);
    this.#follow(watch);
    return watch;
  }

  #countAccount({ account }: Watcher, change: 1 | -1): void {
    const count = (this.#accounts.get(account) ?? 0) + change;
    if (count > 0) this.#accounts.set(account, count);
    else this.#accounts.delete(account);
  }

  #beginRound(now: number): Round {
    const watches = this.#concerned.values().flatMap((sharers) => sharers);
    this.#concerned = new Set();
    return { beganMs: now, endCount: this.#count, watches, looks: new Map() };
  }

  #endRound({ beganMs, endCount }: Round, now: number): void {
    this.#round = undefined;
    this.#overrun.clear();
    this.#restEndsMs = now + (now - beganMs);
    this.#happenings = this.#happenings.slice(endCount - this.#forgottenCount);
    this.#forgottenCount = endCount;
    for (const [sharers, events] of this.#events) {
      events.all = events.all.slice(indexFrom(events.all, endCount));
      events.byKey.clear();
      if (events.all.length === 0) this.#events.delete(sharers);
    }
  }

  /** Tells a session all events that are new to it. Returns the number of checks that this took. */
  #tellAll(watcher: Watcher): number {
    const { session, watches, toldCount } = watcher;
    watcher.toldCount = this.#count;
    const rights = this.#options.accessOf(session);
    // A session without the right must not learn of an event by a gap or a resync, nor by this work.
    const news = [...watches.values()].flatMap((watch) => {
      const readable = rights ? this.#readable(watch, rights) : [];
      const index = indexFrom(readable, toldCount);
      return index < readable.length ? [{ watch, readable, index }] : [];
    });
    for (let looks = 0;; looks += news.length) {
      let count = Infinity;
      for (const { watch, readable, index } of news) {
        if (!watch.isBehind) count = Math.min(count, readable[index] ?? Infinity);
      }
      const happening = this.#happenings[count - this.#forgottenCount];
      if (!happening) return looks;
      // The right may have been withdrawn since.
      const mayHear = rights!.allows("read", happening.name);
      for (const each of news) {
        if (each.watch.isBehind || each.readable[each.index] !== count) continue;
        each.index++;
        if (mayHear) this.#tell(each.watch, happening);
      }
    }
  }

  /** Returns the numbers of the kept events that a watch may be told. */
  #readable({ sharers, isBehind }: Watch, rights: Rights): readonly number[] {
    const events = isBehind ? undefined : this.#events.get(sharers!);
    if (!events || rights.allows === OPEN_ACCESS.allows) return events?.all ?? [];
    const own = events.byKey.getOrInsertComputed(keyOf(rights), () => ({ checked: 0, readable: [] }));
    for (const count of events.all.slice(own.checked)) {
      if (rights.allows("read", this.#happenings[count - this.#forgottenCount]!.name)) {
        own.readable.push(count);
      }
    }
    own.checked = events.all.length;
    return own.readable;
  }

  #tell(watch: Watch, happening: Happening): void {
    const { watcher: { session }, id } = watch;
    if (this.#isSlow(session)) return this.#fallBehind(watch);
    this.#options.tell({ type: "event", session, watch: id, seq: ++watch.seq, happening });
  }

  #isSlow(session: SessionId): boolean {
    const { unsentBytes, limits: { outputBytesMax } } = this.#options;
    return unsentBytes(session) > BEHIND_SHARE * outputBytesMax;
  }

  #leaveBehind({ watches }: Watcher): void {
    for (const watch of watches.values()) if (!watch.isBehind) this.#fallBehind(watch);
  }

  #fallBehind(watch: Watch): void {
    this.#byPrefix.delete(watch.prefix, watch);
    watch.isBehind = true;
    this.#behind.add(watch);
    this.#catchUpLater(watch.watcher.session);
  }

  /** Schedules the next check of a session; one without a listener is not checked before it has one again. */
  #catchUpLater(session: SessionId): void {
    if (this.#options.unsentBytes(session) === Infinity) return;
    this.#catchUpMs = Math.min(this.#catchUpMs, this.#nowMs + CATCH_UP_INTERVAL_MS);
  }

  /** Tells sessions that have caught up who waits for their locks, and that their watches missed events. */
  #resync(): void {
    this.#catchUpMs = Infinity;
    const { tell, store } = this.#options;
    for (const session of this.#unaware) {
      if (!this.#hasCaughtUp(session)) continue;
      this.#unaware.delete(session);
      this.#options.tellOfWaiters(session);
      if (this.#goesOnLater()) break;
    }
    for (const [session, yields] of this.#yields) {
      this.#forgetEnded(session, yields);
      if (!this.#hasCaughtUp(session)) continue;
      for (const [lock, effect] of yields) {
        yields.delete(lock);
        if (store.holdingOf(session, lock)) tell(effect);
        if (this.#isSlow(session)) break;
      }
      if (yields.size === 0) this.#yields.delete(session);
      else this.#catchUpLater(session);
      if (this.#goesOnLater()) break;
    }
    for (const watch of this.#behind) {
      const { watcher: { session }, id } = watch;
      if (!this.#hasCaughtUp(session)) continue;
      // Events before the resync must not be told after it.
      this.tellAll(session);
      this.#behind.delete(watch);
      watch.isBehind = false;
      this.#follow(watch);
      tell({ type: "resync", session, watch: id, seq: ++watch.seq });
      if (this.#goesOnLater()) break;
    }
  }

  /** Drops the yields of locks that have ended, once these are most: no limit counts them. */
  #forgetEnded(session: SessionId, yields: Map<number, YieldWish>): void {
    const { store, unsentBytes } = this.#options;
    if (unsentBytes(session) === Infinity) return void this.#yields.delete(session);
    if (yields.size <= 2 * store.locksOf(session)) return;
    for (const lock of yields.keys()) if (!store.holdingOf(session, lock)) yields.delete(lock);
  }

  /** Whether this turn has taken long: then {@link #resync} is due again. */
  #goesOnLater(): boolean {
    const isLate = this.#options.timers.isLate(this.#nowMs);
    if (isLate) this.#catchUpMs = this.#nowMs;
    return isLate;
  }

  /** Whether a session has read enough; if not, it is checked again later. */
  #hasCaughtUp(session: SessionId): boolean {
    const { unsentBytes, limits: { outputBytesMax } } = this.#options;
    if (unsentBytes(session) <= CAUGHT_UP_SHARE * outputBytesMax) return true;
    this.#catchUpLater(session);
    return false;
  }

  #follow(watch: Watch): void {
    watch.sharers = this.#byPrefix.add(watch.prefix, watch);
    const byKey = this.#overrun.get(watch.sharers);
    if (byKey) this.#addByKey(byKey, watch);
  }
}

/** Returns what is the same for all who have the same rights. */
function keyOf(rights: Rights | undefined): unknown {
  return rights?.keyId ?? rights;
}

/** Returns the index of the first of some rising numbers that is at least `least`, or their count. */
function indexFrom(numbers: readonly number[], least: number): number {
  let [low, high] = [0, numbers.length];
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (numbers[middle]! < least) low = middle + 1;
    else high = middle;
  }
  return low;
}

/** A prefix with its members; or one without, at which longer prefixes part. */
interface Branch<T> {
  readonly prefix: string;
  readonly members: Set<T>;
  /** Longer prefixes, by their first character after this one. */
  readonly below: Map<number, Branch<T>>;
}

/**
 * Sets by prefixes, in a radix tree: however many prefixes there are, those of a name are found by reading it
 * once. Source: Morrison, PATRICIA (1968).
 */
class PrefixTree<T> {
  readonly #root = newBranch<T>("");

  /** Returns the sets of all prefixes of a name, the shortest first. None is empty. */
  find(name: string): ReadonlySet<T>[] {
    const found: ReadonlySet<T>[] = [];
    for (const { members } of this.#way(name)) if (members.size > 0) found.push(members);
    return found;
  }

  /** Adds a member; returns the set of its prefix, which stays the same as long as it is not empty. */
  add(prefix: string, member: T): ReadonlySet<T> {
    let last = this.#way(prefix).at(-1)!;
    while (last.prefix.length < prefix.length) {
      const key = prefix.charCodeAt(last.prefix.length);
      const other = last.below.get(key);
      const next = newBranch<T>(other ? prefix.slice(0, firstDifference(prefix, other.prefix)) : prefix);
      if (other) next.below.set(other.prefix.charCodeAt(next.prefix.length), other);
      last.below.set(key, next);
      last = next;
    }
    return last.members.add(member);
  }

  delete(prefix: string, member: T): void {
    const way = this.#way(prefix);
    let last = way.pop()!;
    last.members.delete(member);
    for (let above; (above = way.pop()) && last.members.size === 0 && last.below.size < 2; last = above) {
      const key = prefix.charCodeAt(above.prefix.length);
      const [only] = last.below.values();
      if (only) above.below.set(key, only);
      else above.below.delete(key);
    }
  }

  /** Returns the number of members; throws when a branch is left that is not needed. */
  countChecked({ prefix, members, below } = this.#root): number {
    assert(prefix === "" || members.size > 0 || below.size > 1, "a branch has members, or parts others");
    return below.values().reduce((count, branch) => count + this.countChecked(branch), members.size);
  }

  /** Returns the branches whose prefixes a text begins with, from the root on. */
  #way(text: string): Branch<T>[] {
    const way = [this.#root];
    for (let last = this.#root;;) {
      const { length } = last.prefix;
      const next = last.below.get(text.charCodeAt(length));
      if (!next || firstDifference(next.prefix, text, length + 1) < next.prefix.length) return way;
      way.push(last = next);
    }
  }
}

function newBranch<T>(prefix: string): Branch<T> {
  return { prefix, members: new Set(), below: new Map() };
}

/** Returns the first index, from `at` on, at which two texts differ, or one of them has ended. */
function firstDifference(one: string, other: string, at = 0): number {
  const end = Math.min(one.length, other.length);
  while (at < end && one.charCodeAt(at) === other.charCodeAt(at)) at++;
  return at;
}
