/**
 * The lock table's data structures: requests, conversions, sessions and resources (lock names). They share a
 * file because they all refer to each other.
 *
 * A request represents one acquire, of one or more names, for its whole lifetime:
 *
 * ```text
 *   acquire ──▶ WAITING ──▶ HELD ──▶ ENDED
 *      │           └─────────▲────────▲
 *      └─────────────────────┘
 * ```
 *
 * - WAITING [LockTable.#enqueue]: its entries reserve nothing. They are queued on their resources, unless the
 *   request has been passed (see {@link Presence}).
 * - HELD [#grant]: the lock is held, and every entry has a token.
 * - ENDED [#end]: removed from its session and its resources.
 *
 * @module
 */
import type { ClientProfile, EnclosingLock, LockKind, ValueBlock } from "../../client/protocol/messages.ts";
import { CONFLICTS, type Mode, MODE_BIT, MODES } from "../../client/protocol/modes.ts";
import { assert } from "../runtime/assert.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import type { Timed } from "../runtime/deadlines.ts";
import type { Quotas } from "../runtime/quotas.ts";
import { getOrCreate } from "../runtime/portable.ts";
import { SmallMap } from "../runtime/small_map.ts";
import { SortedKeys } from "../runtime/sorted_keys.ts";
import type { Acquire, SessionId, SessionParams, SlotLimit } from "./commands.ts";
import { HeldSlots } from "./held_slots.ts";
import { isKeptSession, publicSessionId } from "./minimum_hold.ts";
import { union } from "./mode.ts";
import { EntryList, WaitQueue } from "./queue.ts";
import { isSubtreeName, slotOf, withoutSlot } from "./internal_names.ts";

/** See the diagram above. */
export type RequestState = "waiting" | "held" | "ended";

/**
 * Whether a session's client is there to receive a grant [P-206].
 *
 * ```text
 *   PRESENT ──▶ ABSENT ──▶ PASSED      [LockTable.suspendWaits, passWaits]
 *      ▲──────────┴──────────┘         [resumeWaits]
 * ```
 *
 * - ABSENT: its waits are not granted, but keep their places, and so hold up the waiters behind them.
 * - PASSED: its waits have left their queues and the wait-for graph. They can still time out.
 */
export type Presence = "present" | "absent" | "passed";

/** A request's entry for one name. It is in either the holder list or the wait queue of its resource. */
export class QueueEntry {
  /** Fencing token; 0 until the admission is granted. */
  token = 0;
  /** The value block as of the grant or the last upward conversion. */
  value: ValueBlock | undefined = undefined;
  /** Whether the holder has set a value that is not final yet. */
  valueOpen = false;
  /** Neighbours in the list. */
  previous: QueueEntry | undefined = undefined;
  next: QueueEntry | undefined = undefined;

  constructor(
    readonly request: LockRequest,
    readonly resource: Resource,
    /** The held or requested mode. */
    public mode: Mode,
  ) {}
}

const NO_ENTRIES: readonly QueueEntry[] = [];

/**
 * One acquire. Only code in `server/lock` may modify its fields, except those of the journal and the lease.
 */
export class LockRequest implements Timed {
  state: RequestState = "waiting";
  /** Whether the request has been written to the journal. */
  isSaved = false;
  /** Whether the request has changed since the journal's last commit. */
  isDirty = false;
  /** For a lease, what `LeaseRegistry` knows about it. A field is much cheaper than a large `Map`. */
  lease: object | undefined = undefined;
  /** A search hint: the index of the entry that was blocked at the last check. */
  blockedAt = 0;
  /** One entry per name, sorted. A semaphore request has one while it waits, and then one per slot taken. */
  entries: readonly QueueEntry[] = NO_ENTRIES;
  /** When the wait began or, once held, when the lock was granted: monotonic milliseconds. */
  sinceMs: number;
  /** The next monotonic deadline, or Infinity: the wait timeout or, once held, the warning or the expiry. */
  dueMs: number;
  heapIndex = -1;
  /** Whether the request was ever WAITING, in which case watches have seen a `waiting` event. */
  hasWaited = false;
  /** Whether it is waiting outside its queues. See {@link Presence}. */
  isPassed = false;
  /** The pending conversion, if any. */
  conversion: Conversion | undefined = undefined;
  /** The monotonic expiry time, or Infinity. */
  endsMs = Infinity;
  /** Time to live from grant or renewal, in milliseconds. */
  ttlMs: number;
  /**
   * Rises with every renewal, conversion and value [P-147]. It starts at the id, which is different for each
   * lease of a key, so that the version of an ended lease does not match its successor.
   */
  version: number;
  /** Chosen by the client; identifies the lock within its session. */
  readonly id: number;
  readonly priority: number;
  /** See {@link metadataBytes}. */
  readonly metadataBytes: number;

  constructor(
    readonly session: SessionLocks,
    /** Replaced only by a renewal that changes the minimum hold. */
    public command: Acquire,
    /** A sequence number that orders all requests and conversions in the table. */
    readonly arrival: number,
    now: number,
  ) {
    this.sinceMs = now;
    this.dueMs = now + command.waitMs;
    this.ttlMs = command.ttlMs ?? Infinity;
    this.id = this.version = command.request;
    this.priority = command.priority ?? 0;
    this.metadataBytes = metadataBytes(command);
  }

  /** Whether the request fails instead of waiting for other holders. */
  get isTry(): boolean {
    return this.command.waitMs === 0;
  }

  /** How long the holder may rely on the lock without a server, in milliseconds. */
  get graceMs(): number {
    return graceMsOf(this.session, this.ttlMs, this.command.atLeastMs);
  }

  /** Whether the holder is gone, and the lock only remains for its minimum hold. */
  get isKept(): boolean {
    return this.session.isKept;
  }

  /** Undefined for an ordinary lock. */
  get kind(): LockKind | undefined {
    return this.command.kind ?? (this.session.isConnectionless ? "lease" : undefined);
  }

  /** The client that has made the request. */
  get creator(): ClientProfile | undefined {
    return this.command.creator ?? this.session.client;
  }

  /** The client that has used the lock last. Only a lease can pass from one client to another. */
  get client(): ClientProfile | undefined {
    return this.command.user ?? this.creator;
  }

  /** The owner for deadlock detection. */
  get owner(): string | undefined {
    return this.command.owner;
  }

  /** The locks around a nested request, while it waits. */
  get enclosing(): readonly EnclosingLock[] | undefined {
    return this.command.enclosing;
  }

  /** How many of the entries must be granted. */
  get requiredCount(): number {
    return this.command.take ?? this.entries.length;
  }

  /** The first entry. Most requests have no other. */
  get entry(): QueueEntry {
    return this.entries[0] as QueueEntry;
  }
}

/** A conversion of a held lock. Until it succeeds, the old mode is held. */
export class Conversion implements Timed {
  state: "waiting" | "ended" = "waiting";
  /** Whether watches have seen a `waiting` event for this conversion. */
  hasWaited = false;
  /** See {@link LockRequest.isPassed}. */
  isPassed = false;
  heapIndex = -1;
  readonly request: LockRequest;
  dueMs: number;

  constructor(
    /** The held entry to convert. */
    readonly entry: QueueEntry,
    /** The id of the convert, unique within its session. */
    readonly id: number,
    /** The new mode. */
    readonly mode: Mode,
    readonly waitMs: number,
    readonly arrival: number,
    readonly sinceMs: number,
    /** The locks that the caller holds around the conversion. */
    readonly enclosing?: readonly EnclosingLock[],
  ) {
    this.request = entry.request;
    this.dueMs = sinceMs + waitMs;
  }

  get resource(): Resource {
    return this.entry.resource;
  }

  /** The old mode, which stays held until the conversion succeeds. */
  get from(): Mode {
    return this.entry.mode;
  }

  /** Whether the conversion fails immediately instead of waiting. */
  get isTry(): boolean {
    return this.waitMs === 0;
  }
}

/** Computes {@link LockRequest.graceMs} from a lock's session, TTL and minimum hold. */
export function graceMsOf(
  { graceMs, isConnectionless }: {
    readonly graceMs: number;
    readonly isConnectionless?: boolean | undefined;
  },
  ttlMs: number,
  atLeastMs = 0,
): number {
  return Math.max(isConnectionless ? Math.min(graceMs, ttlMs) : graceMs, atLeastMs);
}

/** `locksMax` alone limits a lock with this much text, so that ordinary locks need no second quota. */
const FREE_METADATA_BYTES = 128;
/** What a name or slot of a lock that has several adds to the journal, besides its text. */
const ENTRY_BYTES = 64;

/** Estimates how much more of the journal a request takes than an ordinary lock [P-146]. */
export function metadataBytes({ names, paths, slots, take = 1, owner, reason, labels }: Acquire): number {
  let bytes = bytesOf(owner) + bytesOf(reason);
  // Each of several names is journaled twice: in the command, and in its entry.
  for (const name of names) bytes += names.length > 1 ? 2 * bytesOf(name) + ENTRY_BYTES : bytesOf(name);
  if (slots !== undefined) bytes += take * (bytesOf(names[0]) + ENTRY_BYTES);
  if (paths) bytes += bytesOf(paths.join());
  if (labels) bytes += bytesOf(JSON.stringify(labels));
  return Math.max(0, bytes - names.length * FREE_METADATA_BYTES);
}

/** Returns an upper bound for the size in UTF-8, which is exact for ASCII. */
function bytesOf(text = ""): number {
  return /[\u0080-\uffff]/.test(text) ? 3 * text.length : text.length;
}

/** A request or a conversion: both can wait. */
export type Waiter = LockRequest | Conversion;

/** Returns the request itself or, for a conversion, the lock being converted. */
export function requestOf(waiter: Waiter): LockRequest {
  return waiter instanceof Conversion ? waiter.request : waiter;
}

/** Returns the entries that a waiter is waiting on. */
export function waitEntriesOf(waiter: Waiter): readonly QueueEntry[] {
  return waiter instanceof Conversion ? [waiter.entry] : waiter.entries;
}

const NO_ENTRIES_BY_KEY: ReadonlyMap<never, never> = new Map<never, never>();

/** The locks and waits of one session. Every lease key has one, so it allocates little until it must. */
export class SessionLocks {
  /** WAITING and HELD requests by their ids. */
  readonly requests: SmallMap<number, LockRequest> = new SmallMap();
  #conversions: Map<number, Conversion> | undefined;
  #waitsOfOwner: Map<string, Set<Waiter>> | undefined;
  #requestsOfOwner: Map<string, Set<LockRequest>> | undefined;
  /** The number of its waiting requests and conversions. */
  waiterCount = 0;
  presence: Presence = "present";
  /** The total number of names in all requests. */
  names = 0;
  /** How many of those belong to requests that are blocked, and not merely waiting for a lock file. */
  awaitedNames = 0;
  /** The highest acquire id so far. Any id up to this one that is not in `requests` counts as finished. */
  highestId = 0;
  /** What the journal's writer knows about the session. Undefined if nothing of it is recorded. */
  journaled: object | undefined = undefined;
  /** Whether this is the session of a lock that only remains for its minimum hold. */
  readonly isKept: boolean;
  /** The id that clients see. For a kept lock it is that of its former holder. */
  readonly publicId: string;
  /** See {@link SessionParams}. */
  readonly graceMs: number;
  readonly subject: string;
  readonly account: string;
  readonly isConnectionless: boolean;
  /** A proxy's grace period covers a failover. Its client has none. */
  readonly isProxied: boolean;
  readonly isJobsOnly: boolean;

  constructor(
    readonly id: SessionId,
    readonly client: ClientProfile | undefined,
    { graceMs = 0, subject = "", account = "", isConnectionless = false, proxy, isJobsOnly = false }: Partial<
      SessionParams
    > = {},
    /** The monotonic time at which the session was opened. */
    readonly sinceMs = 0,
    /** Counts {@link names} for all sessions. */
    readonly used?: Quotas,
    /** Counts the {@link metadataBytes} of all sessions. */
    readonly usedBytes?: Quotas,
  ) {
    this.isKept = isKeptSession(id);
    this.isProxied = proxy !== undefined;
    this.isJobsOnly = isJobsOnly;
    this.publicId = publicSessionId(id);
    this.graceMs = graceMs;
    this.subject = subject;
    this.account = account;
    this.isConnectionless = isConnectionless;
  }

  /** Whether it belongs to the key of a lease. A reservation is connectionless too, but has no key. */
  get isLeaseKey(): boolean {
    return this.isConnectionless && !this.isKept;
  }

  /** Pending conversions, by id. */
  get conversions(): ReadonlyMap<number, Conversion> {
    return this.#conversions ?? NO_ENTRIES_BY_KEY;
  }

  /** Waiting requests and conversions that have not been passed, by owner. Empty sets are removed. */
  get waitsOfOwner(): ReadonlyMap<string, ReadonlySet<Waiter>> {
    return this.#waitsOfOwner ?? NO_ENTRIES_BY_KEY;
  }

  /** Requests, by owner, without empty sets. Only deadlock detection needs it, so it is built on demand. */
  get requestsOfOwner(): ReadonlyMap<string, ReadonlySet<LockRequest>> {
    if (this.#requestsOfOwner) return this.#requestsOfOwner;
    const index = this.#requestsOfOwner = new Map();
    for (const request of this.requests.values()) addTo(index, request.command.owner, request);
    return index;
  }

  /** The number of held locks. */
  get lockCount(): number {
    return this.requests.size + this.conversions.size - this.waiterCount;
  }

  /** Whether the session neither holds nor awaits a lock. */
  get isEmpty(): boolean {
    return this.requests.size === 0;
  }

  /** Returns the lock with this id, if it is held. */
  held(id: number): LockRequest | undefined {
    const request = this.requests.get(id);
    return request?.state === "held" ? request : undefined;
  }

  /** Returns all held locks. */
  allHeld(): LockRequest[] {
    return [...this.requests.values()].filter(({ state }) => state === "held");
  }

  /** Returns the waiting acquires and conversions, in the order of their arrival. */
  waiters(): Waiter[] {
    const all = [...this.requests.values(), ...this.conversions.values()];
    return all.filter(({ state }) => state === "waiting").sort((one, other) => one.arrival - other.arrival);
  }

  /** Returns the ids of the waiting acquires and conversions, in ascending order. */
  waitIds(): number[] {
    return this.waiters().map(({ id }) => id).sort((a, b) => a - b);
  }

  /** Adds a request. Idempotent. */
  add(request: LockRequest): void {
    if (this.requests.has(request.id)) return;
    this.requests.set(request.id, request);
    this.names += request.command.names.length;
    // New requests were already checked, so only requests restored after a restart can exceed the quota.
    this.used?.forceAdd(this.account, request.command.names.length);
    this.#countBytes(request.metadataBytes);
    if (this.#requestsOfOwner) addTo(this.#requestsOfOwner, request.command.owner, request);
  }

  /** Removes a request that has ended. */
  remove(request: LockRequest): void {
    this.requests.delete(request.id);
    this.names -= request.command.names.length;
    this.used?.add(this.account, -request.command.names.length);
    this.#countBytes(-request.metadataBytes);
    if (this.#requestsOfOwner) removeFrom(this.#requestsOfOwner, request.command.owner, request);
  }

  #countBytes(change: number): void {
    if (change !== 0) this.usedBytes?.add(this.account, change);
  }

  /** Records that a request or conversion begins to wait. */
  addWait(waiter: Waiter): void {
    this.waiterCount++;
    if (waiter instanceof Conversion) (this.#conversions ??= new Map()).set(waiter.id, waiter);
    this.#indexByOwner(waiter);
  }

  /** Records that a waiter is blocked. */
  markBlocked(waiter: Waiter): void {
    waiter.hasWaited = true;
    if (waiter instanceof LockRequest) this.awaitedNames += waiter.command.names.length;
  }

  /** Records that a wait is over. */
  removeWait(waiter: Waiter): void {
    this.waiterCount--;
    if (waiter instanceof Conversion) this.#conversions!.delete(waiter.id);
    else if (waiter.hasWaited) this.awaitedNames -= waiter.command.names.length;
    if (!waiter.isPassed) this.#unindexByOwner(waiter);
  }

  /** Records that a wait has left its queues. */
  pass(waiter: Waiter): void {
    waiter.isPassed = true;
    this.#unindexByOwner(waiter);
  }

  /** Records that a wait returns to its queues. */
  unpass(waiter: Waiter): void {
    waiter.isPassed = false;
    this.#indexByOwner(waiter);
  }

  #indexByOwner(waiter: Waiter): void {
    const { owner } = requestOf(waiter);
    if (owner === undefined) return;
    const waits = getOrCreate(this.#waitsOfOwner ??= new Map(), owner, () => new Set<Waiter>());
    if (waits.size === 1) countBranching(waits, 1);
    if (waits.size > 0) countBranching([waiter], 1);
    waits.add(waiter);
  }

  #unindexByOwner(waiter: Waiter): void {
    const { owner } = requestOf(waiter);
    if (owner === undefined) return;
    const waits = this.#waitsOfOwner!.get(owner)!;
    removeFrom(this.#waitsOfOwner!, owner, waiter);
    if (waits.size > 0) countBranching([waiter], -1);
    if (waits.size === 1) countBranching(waits, -1);
  }
}

/** Whether a waiter is a request for one name, other than a semaphore. */
export function isSingleName(waiter: Waiter): waiter is LockRequest {
  return waiter instanceof LockRequest && waiter.command.names.length === 1 && !waiter.command.slots;
}

/** Updates {@link Resource.branchingCount}. */
function countBranching(waiters: Iterable<Waiter>, change: 1 | -1): void {
  for (const waiter of waiters) if (isSingleName(waiter)) waiter.entry.resource.branchingCount += change;
}

/** Adds a value to a multimap. Does nothing if the key is undefined. */
export function addTo<K, T>(sets: Map<K, Set<T>>, key: K | undefined, added: T): void {
  if (key !== undefined) getOrCreate(sets, key, () => new Set()).add(added);
}

/** Removes a value from a multimap, and deletes the key once its set is empty. */
export function removeFrom<K, T>(sets: Map<K, Set<T>>, key: K | undefined, removed: T): void {
  if (key === undefined) return;
  const set = sets.get(key);
  set?.delete(removed);
  if (set?.size === 0) sets.delete(key);
}

const NO_CONVERSIONS: ReadonlySet<Conversion> = new Set();
/** Up to this many holders are scanned linearly. Larger lists are indexed by mode. */
const LINEAR_SCAN_MAX = 64;

/** Holders or conversions grouped by mode, in insertion order. */
type ByMode<T> = Record<Mode, Set<T>>;

/**
 * A lock name that is held or waited for.
 *
 * Invariants: the modes of `held` are pairwise compatible; `heldModes` is the set of them; `convertingModes`
 * is the set of the new modes of all conversions.
 */
export class Resource {
  /** The holders, in grant order. */
  readonly held: EntryList<QueueEntry> = new EntryList();
  /** A bit mask of the modes in `held`. */
  heldModes = 0;
  /** Pending conversions in arrival order. They take priority over the queue. */
  conversions = NO_CONVERSIONS;
  /** A bit mask of the target modes in `conversions`. */
  convertingModes = 0;
  /** The holders that have opted in to yield notices. Created lazily. */
  yielding: Set<QueueEntry> | undefined = undefined;
  /** Created lazily, because most names are never contended. */
  queue: WaitQueue<QueueEntry> | undefined = undefined;
  /** The waiters and conversions that have been passed. They only keep the name in use. Created lazily. */
  passed: Set<Waiter> | undefined = undefined;
  /** The number of single-name waiters whose owner has other waits too. */
  branchingCount = 0;
  /** The holders per mode. Created for the second holder; until then, `heldModes` is enough. */
  #counts: Record<Mode, number> | undefined;
  /** Built on the first search of a long holder list. */
  #heldByMode: ByMode<QueueEntry> | undefined;
  /** The pending conversions, with an index by target mode. Created lazily. */
  #converting: { readonly all: Set<Conversion>; readonly byMode: ByMode<Conversion> } | undefined;
  /** The semaphore slot, or 0 for the name itself. */
  readonly slot: number;

  constructor(
    readonly name: string,
    /** The account charged for this name, which is the first account to use it. */
    readonly account = "",
    /** The collection in which to find the other slots of a semaphore. */
    readonly all: Resources = new Resources(),
  ) {
    this.slot = slotOf(name);
  }

  /** Whether it has neither holders nor waiters. */
  get empty(): boolean {
    return this.held.size === 0 && this.waiting === 0 && !this.passed?.size;
  }

  /** The queue length, excluding conversions and passed waiters. */
  get waiting(): number {
    return this.queue?.size ?? 0;
  }

  /** Whether a request or a conversion is waiting for it. */
  get isAwaited(): boolean {
    return this.waiting > 0 || this.conversions.size > 0;
  }

  /** The modes that block the queue: held modes and the target modes of conversions. */
  get modesAhead(): number {
    return this.heldModes | this.convertingModes;
  }

  /** Whether the entry conflicts with no holder, conversion or waiter ahead of it on this name. */
  canGrant({ mode, request }: QueueEntry): boolean {
    return (CONFLICTS[mode] & this.modesAhead) === 0 && !this.queue?.conflictsAhead(mode, request);
  }

  /** Whether a new conversion conflicts with no other holder and no earlier conversion. */
  canConvert({ entry, mode }: Conversion): boolean {
    return (CONFLICTS[mode] & (this.heldModesWithout(entry) | this.convertingModes)) === 0;
  }

  /**
   * Returns the oldest conversion that is not blocked by another holder or an earlier conversion, ignoring
   * conversions to the `skipped` modes.
   */
  nextConversion(skipped: number): Conversion | undefined {
    if (!this.#converting) return undefined;
    // There may be thousands, so check only the oldest of each mode: whatever blocks it also blocks the rest.
    // The exception is the sole holder of a mode, which does not block its own conversion.
    const found = setsIn(this.#converting.byMode, this.convertingModes)
      .map((sameMode) => sameMode.values().next().value);
    for (const mode of MODES) {
      if (this.countOf(mode) === 1) {
        found.push(this.holdersIn(MODE_BIT[mode]).next().value!.request.conversion!);
      }
    }
    const isFree = ({ mode, entry, arrival, isPassed }: Conversion) =>
      !isPassed && entry.resource === this && (skipped & MODE_BIT[mode]) === 0 &&
      (CONFLICTS[mode] & this.heldModesWithout(entry)) === 0 &&
      this.conversionsIn(CONFLICTS[mode], arrival).next().done;
    return found.filter((one) => one !== undefined).sort((a, b) => a.arrival - b.arrival).find(isFree);
  }

  /** Returns the modes of all holders other than the given entry. */
  heldModesWithout({ mode }: QueueEntry): number {
    return this.countOf(mode) > 1 ? this.heldModes : this.heldModes & ~MODE_BIT[mode];
  }

  /** The number of holders in `mode`. */
  countOf(mode: Mode): number {
    return this.#counts?.[mode] ?? Number(this.heldModes === MODE_BIT[mode]);
  }

  /** The number of holders in any of `modes`. */
  countIn(modes: number): number {
    return MODES.reduce((sum, mode) => MODE_BIT[mode] & modes ? sum + this.countOf(mode) : sum, 0);
  }

  /**
   * Yields the holders in any of `modes`. Long lists use an index, because a full scan for each of many
   * simultaneous timeouts would delay all later deadlines.
   */
  *holdersIn(modes: number): Generator<QueueEntry, undefined> {
    if (this.held.size <= LINEAR_SCAN_MAX || (this.heldModes & ~modes) === 0) {
      for (const entry of this.held) if (MODE_BIT[entry.mode] & modes) yield entry;
      return;
    }
    if (!this.#heldByMode) {
      this.#heldByMode = emptyModeSets();
      for (const entry of this.held) this.#heldByMode[entry.mode].add(entry);
    }
    for (const entries of setsIn(this.#heldByMode, modes)) yield* entries;
  }

  /** Yields the conversions to a set of modes that arrived before `arrival`, in their order. */
  *conversionsIn(modes: number, arrival = Infinity): Generator<Conversion> {
    if (!this.#converting) return;
    const iterators = setsIn(this.#converting.byMode, modes & this.convertingModes).map((set) =>
      set.values()
    );
    const heads = iterators.map((rest) => rest.next().value);
    for (;;) {
      let first: Conversion | undefined;
      for (const head of heads) if (head && head.arrival < (first?.arrival ?? arrival)) first = head;
      if (!first) return;
      yield first;
      const index = heads.indexOf(first);
      heads[index] = iterators[index]!.next().value;
    }
  }

  /** Adds an entry to the holder list, reserving its mode. */
  hold(entry: QueueEntry): void {
    this.held.push(entry);
    if (entry.request.command.yieldNotice) (this.yielding ??= new Set()).add(entry);
    this.#count(entry);
  }

  /** Removes an entry from the holder list. */
  drop(entry: QueueEntry): void {
    this.held.remove(entry);
    this.yielding?.delete(entry);
    this.#uncount(entry);
  }

  /** Changes the mode of a held entry. */
  change(entry: QueueEntry, mode: Mode): void {
    this.#uncount(entry);
    entry.mode = mode;
    this.#count(entry);
  }

  /** Queues an entry by priority and arrival. */
  enqueue(entry: QueueEntry): void {
    (this.queue ??= new WaitQueue<QueueEntry>()).add(entry);
  }

  /** Adds a conversion that has to wait, and that has arrived after all others. */
  addConversion(conversion: Conversion): void {
    const { all, byMode } = this.#converting ??= { all: new Set(), byMode: emptyModeSets() };
    this.conversions = all.add(conversion);
    byMode[conversion.mode].add(conversion);
    this.convertingModes |= MODE_BIT[conversion.mode];
  }

  /** Puts a conversion that was passed back into its place. */
  insertConversion(conversion: Conversion): void {
    const later = [...this.conversions].filter(({ arrival }) => arrival > conversion.arrival);
    for (const each of later) this.removeConversion(each);
    for (const each of [conversion, ...later]) this.addConversion(each);
  }

  /** Removes a conversion that has ended or is passed. */
  removeConversion(conversion: Conversion): void {
    const converting = this.#converting;
    assert(converting && converting.all.has(conversion), "a conversion is removed once");
    converting.all.delete(conversion);
    const sameMode = converting.byMode[conversion.mode];
    sameMode.delete(conversion);
    this.queue?.blockerRemoved(conversion.mode);
    if (sameMode.size === 0) this.convertingModes &= ~MODE_BIT[conversion.mode];
  }

  #count(entry: QueueEntry): void {
    this.#heldByMode?.[entry.mode].add(entry);
    if (this.heldModes !== 0 && !this.#counts) {
      this.#counts = { NL: 0, CR: 0, CW: 0, PR: 0, PW: 0, EX: 0 };
      this.#counts[union(this.heldModes)] = 1;
    }
    if (this.#counts) this.#counts[entry.mode]++;
    this.heldModes |= MODE_BIT[entry.mode];
  }

  #uncount(entry: QueueEntry): void {
    this.#heldByMode?.[entry.mode].delete(entry);
    this.queue?.blockerRemoved(entry.mode);
    if (this.#counts) this.#counts[entry.mode]--;
    if (!this.#counts || this.#counts[entry.mode] === 0) this.heldModes &= ~MODE_BIT[entry.mode];
  }
}

/** A store's resources by internal name, with the slots in use and the limit of each semaphore. */
export class Resources extends ChurnMap<string, Resource> {
  readonly #heldSlots = new Map<string, HeldSlots<QueueEntry>>();
  readonly #limits: Map<string, SlotLimit>;
  /** The names that are in use or have a limit, in order and without slot suffixes. */
  readonly names: SortedKeys = new SortedKeys({
    count: () => this.size + this.#limits.size,
    has: (name) => this.isListed(name),
    keys: () => [...Array.from(this.keys(), withoutSlot), ...this.#limits.keys()],
  });

  /** `limits` has the limits by name, and receives their changes. */
  constructor(limits: Map<string, SlotLimit> = new Map()) {
    super();
    this.#limits = limits;
  }

  get limits(): ReadonlyMap<string, SlotLimit> {
    return this.#limits;
  }

  /** Whether nobody holds or waits for the name or any of its slots. */
  isUnused(name: string): boolean {
    return !this.has(name) && (this.#heldSlots.size === 0 || !this.#heldSlots.has(name));
  }

  /** Whether the name is in use or has a limit. */
  isListed(name: string): boolean {
    return !this.isUnused(name) || this.#limits.has(name);
  }

  /** Adds the resource for a name that is not in use. */
  create(name: string, account?: string): Resource {
    const resource = new Resource(name, account, this);
    this.set(name, resource);
    this.names.added(resource.slot === 0 ? name : withoutSlot(name));
    return resource;
  }

  /** Removes a resource that has neither holders nor waiters. Returns whether it was removed. */
  removeIfEmpty({ empty, name }: Resource): boolean {
    if (!empty) return false;
    const wasListed = this.delete(name);
    if (wasListed) this.names.deleted();
    return wasListed;
  }

  /** Sets the limit of a semaphore, or clears it. */
  setLimit(name: string, limit: SlotLimit | undefined): void {
    if (limit) {
      this.#limits.set(name, limit);
      this.names.added(name);
    } else {
      this.#limits.delete(name);
      this.names.deleted();
    }
  }

  /** Records the slots of a semaphore's lock. `minimumHoldEndMs` is -Infinity without a minimum hold. */
  holdSlots({ command: { names: [name] }, entries }: LockRequest, minimumHoldEndMs: number): void {
    const held = getOrCreate(this.#heldSlots, name!, () => new HeldSlots());
    for (const entry of entries) held.add(entry.resource.slot, entry, minimumHoldEndMs);
  }

  /** Reverses {@link holdSlots}. */
  dropSlots({ command: { names: [name] }, entries }: LockRequest): void {
    const held = this.#heldSlots.get(name!)!;
    for (const { resource } of entries) held.remove(resource.slot);
    if (held.count === 0) this.#heldSlots.delete(name!);
  }

  /** Returns the slots of a semaphore that are in use, or undefined if there are none. */
  heldSlots(name: string): HeldSlots<QueueEntry> | undefined {
    return this.#heldSlots.get(name);
  }

  /** Yields the semaphores that have both holders and a queue. */
  *awaitedSemaphores(): Generator<Resource> {
    for (const name of this.#heldSlots.keys()) {
      const resource = this.get(name);
      if (resource?.waiting) yield resource;
    }
  }

  /** Returns the holders of a name, or of its slots in slot order. */
  holdersOf(name: string): Iterable<QueueEntry> {
    return this.#heldSlots.get(name) ?? this.get(name)?.held ?? [];
  }

  /** Returns the number of {@link holdersOf}. */
  holderCountOf(name: string): number {
    return this.#heldSlots.get(name)?.count ?? this.get(name)?.held.size ?? 0;
  }

  /** Yields the requests that wait for a name, in queue order, and then those that have been passed. */
  *waitersOf(name: string): Generator<QueueEntry, undefined> {
    const resource = this.get(name);
    if (resource?.queue) yield* resource.queue.inOrder();
    for (const waiter of resource?.passed ?? []) {
      if (waiter instanceof LockRequest) yield waiter.entries.find((entry) => entry.resource === resource)!;
    }
  }

  /** Returns the number of {@link waitersOf}. */
  waiterCountOf(name: string): number {
    const { waiting = 0, passed = [] } = this.get(name) ?? {};
    return waiting + [...passed].filter((waiter) => waiter instanceof LockRequest).length;
  }
}

function emptyModeSets<T>(): ByMode<T> {
  return { NL: new Set(), CR: new Set(), CW: new Set(), PR: new Set(), PW: new Set(), EX: new Set() };
}

function setsIn<T>(byMode: ByMode<T>, modes: number): Set<T>[] {
  return MODES.filter((mode) => MODE_BIT[mode] & modes).map((mode) => byMode[mode]);
}

/** Returns the names of a lock as its client knows them. */
export function grantedNames({ entries }: LockRequest): string[] {
  return entries.map(({ resource }) => withoutSlot(resource.name)).filter((name) => !isSubtreeName(name));
}
