/**
 * All locks and waits of the cluster at one revision, in the data structures of the lock table: the same
 * resources, queues and sessions. They follow the decisions of etcd instead of deciding. So who, list,
 * explain and the search for deadlocks work as in the directory store, but for all daemons. Every daemon
 * applies the same revisions in the same order, so all come to the same results.
 *
 * All changes of one transaction have the same revision. So a wait that disappears together with a new lock
 * was granted, and a lock that disappears together with one in another mode was converted.
 *
 * Invariant: the mirror has all keys of the store as of {@link Mirror.revision}.
 *
 * @module
 */
import type { LossReason, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { SessionId } from "../../lock/commands.ts";
import { allConflict, compatible, CONFLICTS, MODE_BIT } from "../../lock/mode.ts";
import { modeAt } from "../../lock/paths.ts";
import {
  addTo,
  Conversion,
  LockRequest,
  Place,
  removeFrom,
  requestOf,
  Resource,
  SessionLocks,
  type Waiter,
} from "../../lock/request.ts";
import { type Cycle, findCycle } from "../../lock/wait_graph.ts";
import { type Change, type Entry, type EtcdCalls, EtcdFault } from "./calls.ts";
import {
  type BlockValue,
  type KeyParts,
  type Layout,
  type Moment,
  type NoteValue,
  parseBlock,
  parseConversion,
  parseNote,
  parseRequest,
  parseSession,
  parseTime,
  requestId,
  type RequestValue,
  type SessionValue,
  splitId,
  type TimeValue,
} from "./entries.ts";
import type { Promotion } from "./transactions.ts";

/** An event in the cluster. */
export type ClusterEvent =
  | { readonly what: "waiting" | "granted"; readonly request: LockRequest }
  /** `conversion`: the wait for it, if there was one. */
  | {
    readonly what: "converted";
    readonly request: LockRequest;
    readonly conversion: Conversion | undefined;
  }
  /** The daemon of a lock has written for how long it counts it as held. */
  | { readonly what: "aged"; readonly request: LockRequest; readonly heldMs: number }
  /** A wait ended without a grant; `session`: together with its session. */
  | { readonly what: "gave-up"; readonly request: LockRequest; readonly session: boolean }
  | {
    readonly what: "ended";
    readonly request: LockRequest;
    /** Absent: its holder released it. */
    readonly reason?: LossReason;
    readonly why?: string;
  }
  | { readonly what: "converting" | "not-converted"; readonly conversion: Conversion }
  /** A deadlock: the last request that began to wait must be withdrawn. */
  | { readonly what: "circle"; readonly waiter: Waiter; readonly cycle: Cycle }
  /** A wait of this session has to be searched for a deadlock: see {@link Mirror.unsearched}. */
  | { readonly what: "unsearched"; readonly id: SessionId }
  | { readonly what: "session"; readonly id: SessionId; readonly session: KnownSession }
  | { readonly what: "session-gone"; readonly id: SessionId }
  | { readonly what: "time"; readonly value: TimeValue };

/** The changes that a mirror has applied. */
export interface News {
  readonly events: readonly ClusterEvent[];
  /** Names at which a wait may now be possible to grant. */
  readonly touched: ReadonlySet<string>;
  /** Whether events before them are unknown. */
  readonly hasGap?: boolean;
}

/** One existing key of the store. */
export interface Known {
  readonly entry: Entry;
  readonly at: KeyParts;
}

/** The data of a session in the cluster. */
export interface KnownSession {
  readonly locks: SessionLocks;
  readonly value: SessionValue;
  readonly epoch: number;
  readonly lease: number;
  readonly ended: EndedIds;
}

/** Number of ids of ended requests that are remembered for each session: the last ones. */
const ENDED_IDS_MAX = 100;

/**
 * The ids of a session's requests that were in etcd and have ended. A client that was not told of the end
 * repeats such a request, maybe at another daemon. A request that never reached etcd may have a lower id.
 */
class EndedIds {
  readonly #ids = new Set<number>();
  #droppedMax = 0;

  add(id: number): void {
    this.#ids.add(id);
    if (this.#ids.size <= ENDED_IDS_MAX) return;
    const [oldest = 0] = this.#ids;
    this.#ids.delete(oldest);
    this.#droppedMax = Math.max(this.#droppedMax, oldest);
  }

  has(id: number): boolean {
    return id <= this.#droppedMax || this.#ids.has(id);
  }
}

/** The changes of one request at one revision. */
interface Fate {
  /** Its new lock keys. */
  readonly holds: Known[];
  /** Its new wait keys. */
  readonly waits: Known[];
  isHoldGone: boolean;
  isWaitGone: boolean;
}

/** One revision while it is being applied. */
interface Step {
  readonly events: ClusterEvent[];
  readonly touched: Set<string>;
  readonly fates: Map<string, Fate>;
  readonly conversions: Known[];
  readonly conversionsGone: string[];
  readonly sessionsGone: SessionId[];
}

/** How many locks and waits are searched for a deadlock when a wait begins. */
const SEARCHED_AT_ONCE_MAX = 64;

/** The state of the cluster at one revision. */
export class Mirror {
  readonly layout: Layout;
  /** All keys of the store. */
  readonly keys = new Map<string, Known>();
  /** The ids in the cluster of the locks that have a {@link note}, by their sessions. */
  readonly notes = new Map<string, Set<string>>();
  readonly resources = new Map<string, Resource>();
  readonly sessions = new Map<SessionId, KnownSession>();
  /** Locks and waits, by their ids in the cluster. */
  readonly requests = new Map<string, LockRequest>();
  /** Waits that caused a deadlock: their daemons withdraw them, and until then they block no others. */
  readonly victims = new Set<Waiter>();
  /**
   * Waits that need a long {@link search} for a deadlock, by their sessions. That is left to their own
   * daemon, for when it has time: thousands may begin at once.
   */
  readonly unsearched = new Map<SessionId, Set<Waiter>>();
  revision = 0;
  readonly #run: string;
  readonly #monotonic: (moment: Moment) => number;
  /** Waiting conversions, by their keys. */
  readonly #conversions = new Map<string, Conversion>();
  /** The same the other way round. */
  readonly #keyOf = new Map<Waiter, string>();

  /** `run` identifies the run of its daemon, and `monotonic` converts times to its clock. */
  constructor(layout: Layout, run: string, monotonic: (moment: Moment) => number) {
    this.layout = layout;
    this.#run = run;
    this.#monotonic = monotonic;
  }

  /** Converts the times of all locks and waits again, since the clock of another host has become known. */
  retime(): void {
    for (const { entry, at } of this.keys.values()) {
      const request = "id" in at ? this.requests.get(at.id) : undefined;
      const value = request && parseRequest(entry.value);
      if (!value) continue;
      request.sinceMs = this.#monotonic(value);
      request.endsMs = request.sinceMs + (value.lifeMs ?? Infinity);
    }
  }

  /** Returns the key of one place, and its content in etcd. */
  known(section: "h" | "w", { request, resource, mode }: Place): Entry | undefined {
    const id = requestId(request.session.id, request.id, request.wanted.slots);
    return this.keys.get(this.layout.request(section, resource.name, mode, id))?.entry;
  }

  /** Returns the key of a wait; for several names, the first. */
  waitOf(waiter: Waiter): Entry | undefined {
    if (!(waiter instanceof Conversion)) return this.known("w", waiter.place);
    return this.keys.get(this.#keyOf.get(waiter) ?? "")?.entry;
  }

  /** Returns the data for the transaction that grants a wait, once `leaving` has ended. */
  promotionOf(waiter: Waiter, leaving?: LockRequest): Promotion | undefined {
    const isConversion = waiter instanceof Conversion;
    const { place, session, id, wanted } = isConversion ? waiter.request : waiter;
    const wait = this.waitOf(waiter);
    const entry = isConversion ? this.known("h", place) : wait;
    const value = parseRequest(entry?.value);
    if (!wait || !entry || !value) return undefined;
    const { created, modified } = entry;
    const places = isConversion
      ? [place]
      : waiter.enough === waiter.places.length
      ? waiter.places
      : waiter.places.filter((place) => isFree(place, leaving)).slice(0, waiter.enough);
    return {
      lease: entry.lease,
      value,
      key: requestId(session.id, id, wanted.slots),
      mode: isConversion ? waiter.mode : place.mode,
      names: places.map(({ resource }) => resource.name),
      paths: value.paths,
      created: wait.created,
      ...(isConversion ? { converts: { from: place.mode, created, modified, key: wait.key } } : {}),
    };
  }

  /** Returns why a lock ended, if that was recorded. */
  note(id: string): NoteValue | undefined {
    return parseNote(this.keys.get(this.layout.note(id))?.entry.value);
  }

  /** Returns the value block of a name. */
  blockOf(name: string): BlockValue | undefined {
    return parseBlock(this.keys.get(this.layout.value(name))?.entry.value);
  }

  /** Returns the value for a grant on a name; `text`: as etcd answered it. */
  valueFor(
    name: string,
    { mode, key }: { readonly mode: Mode; readonly key: string },
    text?: string,
  ): ValueBlock | undefined {
    const block = text === undefined ? this.blockOf(name) : parseBlock(text);
    if (!block) return undefined;
    const { open } = block;
    const isWriting = () => {
      const writer = this.requests.get(open ?? "");
      if (writer?.state !== "held" || writer.isKept) return false;
      return writer.places.some(({ resource }) => resource.name === name);
    };
    const isDone = open === undefined || open === key || (mayBeWritten(block, { mode }) && isWriting());
    return { text: block.text, valid: block.valid && isDone };
  }

  /**
   * Applies changes in the order of their revisions; those up to the mirror's revision are skipped. The
   * mirror then has the revision of the last change. The revision in a message is not used: etcd reports that
   * of the cluster, even to a watch that still lacks earlier changes.
   */
  apply(changes: readonly Change[]): News {
    const news = { events: [], touched: new Set<string>() };
    const fresh = changes.filter((change) => revisionOf(change) > this.revision);
    for (const [revision, ofRevision] of Map.groupBy(fresh, revisionOf)) {
      this.#apply(ofRevision, news);
      this.revision = revision;
    }
    return news;
  }

  /**
   * Updates the mirror to a full list at a revision, in one step. The events in between are unknown, but the
   * result for each lock and wait is not.
   */
  applyListing(entries: readonly Entry[], revision: number): News {
    const news = { events: [], touched: new Set<string>(), hasGap: this.revision > 0 };
    const listed = new Set(entries.map(({ key }) => key));
    const gone = [...this.keys.keys()].filter((key) => !listed.has(key));
    const changed = entries.filter(({ key, modified }) => this.keys.get(key)?.entry.modified !== modified)
      // The time in that key has passed.
      .filter(({ key }) => key !== this.layout.barrier)
      .toSorted((one, other) => one.created - other.created);
    this.#apply(
      [...gone.map((deleted) => ({ deleted, revision })), ...changed.map((put) => ({ put }))],
      news,
    );
    this.revision = revision;
    return news;
  }

  #apply(changes: readonly Change[], news: Pick<Step, "events" | "touched">): void {
    const step: Step = { ...news, fates: new Map(), conversions: [], conversionsGone: [], sessionsGone: [] };
    for (const change of changes) {
      if ("put" in change) this.#putKey(change.put, step);
      else this.#deleteKey(change.deleted, step);
    }
    for (const key of step.conversionsGone) this.#endConversion(key, step);
    // Ends are applied first, since they make room for new locks.
    const begins = ([, { holds, waits }]: [string, Fate]) => Number(holds.length + waits.length > 0);
    const fates = [...step.fates].sort((one, other) => begins(one) - begins(other));
    const waits = step.conversions.map((known) => ({
      known,
      begin: () => this.#beginConversion(known, step),
    }));
    for (const [id, fate] of fates) {
      const [known] = fate.waits;
      if (known) waits.push({ known, begin: () => this.#applyFate(id, fate, step) });
      else this.#applyFate(id, fate, step);
    }
    // Also those of a list in the order in which they began: the last one of a circle is its victim.
    waits.sort((one, other) => one.known.entry.created - other.known.entry.created);
    for (const { begin } of waits) begin();
    for (const id of step.sessionsGone) {
      this.sessions.delete(id);
      step.events.push({ what: "session-gone", id });
    }
  }

  #putKey(entry: Entry, { events, fates, conversions, touched }: Step): void {
    const at = this.layout.parse(entry.key);
    if (!at) return;
    if (at.section === "b") {
      const value = parseTime(entry.value);
      return void (value && events.push({ what: "time", value }));
    }
    const known = { entry, at };
    this.keys.set(entry.key, known);
    if (at.section === "s") {
      const id = at.id as SessionId;
      const session = this.#putSession(id, entry);
      if (session) events.push({ what: "session", id, session });
    } else if (at.section === "h") fateOf(fates, at.id).holds.push(known);
    else if (at.section === "w") fateOf(fates, at.id).waits.push(known);
    else if (at.section === "c") conversions.push(known);
    else if (at.section === "n") this.notes.getOrInsert(splitId(at.id).session, new Set()).add(at.id);
    if ("mode" in at) touched.add(at.name);
  }

  #deleteKey(key: string, { fates, conversionsGone, sessionsGone, touched }: Step): void {
    const at = this.keys.get(key)?.at;
    if (!at) return;
    this.keys.delete(key);
    if (at.section === "h") fateOf(fates, at.id).isHoldGone = true;
    else if (at.section === "w") fateOf(fates, at.id).isWaitGone = true;
    else if (at.section === "c") conversionsGone.push(key);
    else if (at.section === "s") sessionsGone.push(at.id as SessionId);
    else if (at.section === "n") {
      const { session } = splitId(at.id);
      const notes = this.notes.get(session);
      if (notes?.delete(at.id) && notes.size === 0) this.notes.delete(session);
    }
    if ("mode" in at) touched.add(at.name);
  }

  #putSession(id: SessionId, { value: text, modified: epoch, lease }: Entry): KnownSession | undefined {
    const value = parseSession(text);
    if (!value) return undefined;
    const before = this.sessions.get(id);
    const { locks, ended } = before ??
      { locks: new SessionLocks(id, value.client, 0, value.account), ended: new EndedIds() };
    locks.daemon = value.run === this.#run ? undefined : value.daemon;
    const session = { locks, value, epoch, lease, ended };
    this.sessions.set(id, session);
    return session;
  }

  /** Of the four possible changes of a request, at most two happen together. */
  #applyFate(id: string, { holds, waits, isHoldGone, isWaitGone }: Fate, step: Step): void {
    const { events } = step;
    const request = this.requests.get(id);
    if (!request) {
      const isHeld = waits.length === 0;
      const begun = this.#begin(isHeld ? holds : waits, isHeld);
      if (begun) events.push({ what: isHeld ? "granted" : "waiting", request: begun });
      if (begun && !isHeld) this.#findCircle(begun, events);
    } else if (holds.length === 0) {
      if (isHoldGone || isWaitGone) this.#end(id, request, step);
    } else if (request.state === "waiting") {
      this.#dequeue(request);
      this.#hold(request, holds);
      events.push({ what: "granted", request });
    } else {
      const at = holds[0]?.at;
      const { conversion } = request;
      if (isHoldGone && conversion) this.#dropConversion(conversion);
      if (isHoldGone && at && "mode" in at) request.place.resource.change(request.place, at.mode);
      const heldMs = this.#refresh(request, holds)?.heldMs;
      if (isHoldGone) events.push({ what: "converted", request, conversion });
      else if (heldMs !== undefined) events.push({ what: "aged", request, heldMs });
    }
  }

  /** Adds a lock or wait; returns undefined when its keys belong to another program. */
  #begin(entries: readonly Known[], isHeld: boolean): LockRequest | undefined {
    // The value is at the first name, and only there a path lock has the mode that was asked for.
    const first = entries.find(({ entry }) => entry.value !== "");
    const value = parseRequest(first?.entry.value);
    if (!first || !value) return undefined;
    const { at, entry: { created } } = first;
    // Another prefix may begin with ours: the keys below it are for other names.
    if (!("mode" in at) || !value.names.includes(at.name)) return undefined;
    const { id, mode } = at;
    const { session, request: number } = splitId(id);
    const locks = this.sessions.get(session)?.locks ?? new SessionLocks(session, undefined);
    const wanted = { ...value, session, request: number, mode, waitMs: Infinity };
    const request = new LockRequest(locks, wanted, created, this.#monotonic(value));
    request.places = value.names.map((name) => {
      const resource = this.resources.getOrInsertComputed(name, () => new Resource(name));
      return new Place(request, resource, modeAt(wanted, name));
    });
    this.requests.set(id, request);
    locks.add(request);
    if (isHeld) this.#hold(request, entries);
    else {
      request.hasWaited = true;
      for (const place of request.places) place.resource.enqueue(place);
      locks.waits(request);
    }
    return request;
  }

  #hold(request: LockRequest, entries: readonly Known[]): void {
    const at = entries[0]?.at;
    request.state = "held";
    if (request.enough < request.places.length) this.#chooseAmong(request, entries);
    for (const place of request.places) {
      // A list may have a lock that was converted since its grant.
      if (at && "mode" in at && request.places.length === 1) place.mode = at.mode;
      place.resource.hold(place);
    }
    this.#refresh(request, entries);
  }

  /** Leaves a lock that takes any of several names those that it has. */
  #chooseAmong(request: LockRequest, entries: readonly Known[]): void {
    const held = new Set(entries.map(({ at }) => "name" in at ? at.name : ""));
    const { places } = request;
    request.places = places.filter(({ resource }) => held.has(resource.name));
    for (const { resource } of places) {
      if (resource.empty && !held.has(resource.name)) this.resources.delete(resource.name);
    }
  }

  /** Copies the current values of a lock's keys. Returns that of its first name. */
  #refresh(request: LockRequest, entries: readonly Known[]): RequestValue | undefined {
    let first: RequestValue | undefined;
    for (const { entry, at } of entries) {
      const place = request.places.find(({ resource: { name } }) => "name" in at && at.name === name);
      if (!place) continue;
      const value = parseRequest(entry.value);
      place.token = value?.token ?? entry.created;
      if (!value) continue;
      first = value;
      request.isKept = value.isKept ?? false;
      request.sinceMs = this.#monotonic(value);
      request.endsMs = request.sinceMs + (value.lifeMs ?? Infinity);
    }
    return first;
  }

  #dequeue(request: LockRequest): void {
    for (const place of request.places) place.resource.queue?.remove(place);
    this.#waitedEnough(request);
  }

  #waitedEnough(waiter: Waiter): void {
    const { session } = requestOf(waiter);
    removeFrom(this.unsearched, session.id, waiter);
    if (!this.victims.delete(waiter)) session.waitedEnough(waiter);
  }

  #end(id: string, request: LockRequest, { events, touched, sessionsGone }: Step): void {
    const { session, state, conversion, places } = request;
    if (conversion) {
      this.#dropConversion(conversion);
      events.push({ what: "not-converted", conversion });
    }
    if (state === "held") { for (const place of places) place.resource.drop(place); }
    else this.#dequeue(request);
    request.state = "ended";
    session.remove(request);
    this.sessions.get(session.id)?.ended.add(request.id);
    this.requests.delete(id);
    for (const { resource } of places) {
      // All of its names are free now, or will be when its session has ended.
      touched.add(resource.name);
      if (resource.empty) this.resources.delete(resource.name);
    }
    const known = this.sessions.get(session.id)?.value;
    const isSessionGone = sessionsGone.includes(session.id) || !known || known.hasEnded === true;
    if (state === "waiting") return void events.push({ what: "gave-up", request, session: isSessionGone });
    const { reason, why } = this.note(id) ?? { reason: isSessionGone ? "session" as const : undefined };
    const ended = { what: "ended", request, ...(reason === undefined ? {} : { reason }) } as const;
    events.push(why === undefined ? ended : { ...ended, why });
  }

  #beginConversion({ entry, at }: Known, { events }: Step): void {
    const value = parseConversion(entry.value);
    if (!value || !("mode" in at) || this.#conversions.has(entry.key)) return;
    const request = this.requests.get(requestId(splitId(at.id).session, value.lock));
    if (request?.state !== "held" || request.conversion) return;
    const { request: id } = value;
    const sinceMs = this.#monotonic(value);
    const conversion = new Conversion(request.place, id, at.mode, Infinity, entry.created, sinceMs);
    request.conversion = conversion;
    request.session.conversions.set(id, conversion);
    request.session.waits(conversion);
    conversion.resource.addConversion(conversion);
    this.#conversions.set(entry.key, conversion);
    this.#keyOf.set(conversion, entry.key);
    events.push({ what: "converting", conversion });
    this.#findCircle(conversion, events);
  }

  #endConversion(key: string, { events, fates }: Step): void {
    const conversion = this.#conversions.get(key);
    if (!conversion) return;
    const { session, id } = conversion.request;
    // The change of the lock itself shows the result.
    if (fates.get(requestId(session.id, id))?.isHoldGone) return;
    this.#dropConversion(conversion);
    events.push({ what: "not-converted", conversion });
  }

  #dropConversion(conversion: Conversion): void {
    const { request, resource, id } = conversion;
    conversion.state = "ended";
    request.conversion = undefined;
    request.session.conversions.delete(id);
    this.#waitedEnough(conversion);
    resource.removeConversion(conversion);
    this.#conversions.delete(this.#keyOf.get(conversion) ?? "");
    this.#keyOf.delete(conversion);
  }

  /** Marks a new wait as a victim if it closes a short cycle: for others it then no longer waits. */
  #findCircle(waiter: Waiter, events: ClusterEvent[]): void {
    const cycle = findCycle(waiter, { most: SEARCHED_AT_ONCE_MAX });
    const { session } = requestOf(waiter);
    if (cycle === "too long") {
      addTo(this.unsearched, session.id, waiter);
      events.push({ what: "unsearched", id: session.id });
    } else if (cycle) {
      this.victims.add(waiter);
      session.waitedEnough(waiter);
      events.push({ what: "circle", waiter, cycle });
    }
  }

  /** Returns the cycle of a wait that is {@link unsearched}. It marks no victim: all mirrors must agree. */
  search(waiter: Waiter, isOver: (waiter: Waiter) => boolean): Cycle | undefined {
    removeFrom(this.unsearched, requestOf(waiter).session.id, waiter);
    return findCycle(waiter, { isOver });
  }
}

/** Whether a value is open and its writer may live: not beside a lock that excludes writers. */
export function mayBeWritten(block: BlockValue | undefined, { mode }: { readonly mode: Mode }): boolean {
  return block?.open !== undefined && compatible(mode, "PW");
}

function fateOf(fates: Map<string, Fate>, id: string): Fate {
  return fates.getOrInsertComputed(id, () => {
    return { holds: [], waits: [], isHoldGone: false, isWaitGone: false };
  });
}

function revisionOf(change: Change): number {
  return "put" in change ? change.put.modified : change.revision;
}

/**
 * Returns the waits that can be granted at a name after `leaving` has ended: conversions first, then waiters
 * in the order of arrival, unless something before them conflicts. Waits that others block at another name
 * are left out. These are the rules of the directory store's queue.
 */
export function* grantable(resource: Resource, leaving?: LockRequest): Generator<Waiter> {
  let held = heldModes(resource, leaving);
  let converting = 0;
  for (const conversion of resource.conversions) {
    const { place, mode } = conversion;
    const others = heldModes(resource, leaving, place);
    if ((CONFLICTS[mode] & (others | converting)) === 0 && conversion.request !== leaving) {
      held |= MODE_BIT[mode];
      yield conversion;
    }
    converting |= MODE_BIT[mode];
  }
  const { queue } = resource;
  if (!queue?.size) return;
  let ahead = held | converting;
  for (const place of queue.inOrder()) {
    const { mode, request } = place;
    const isAlone = request.places.length === 1;
    if ((CONFLICTS[mode] & ahead) === 0 && (isAlone || hasEnough(request, leaving))) yield request;
    ahead |= MODE_BIT[mode];
    if (allConflict(queue.modes, ahead)) return;
  }
}

/** Places that were enough to block a wait for several names when it was looked at last. */
const blockedAt = new WeakMap<LockRequest, readonly Place[]>();

/** Whether enough places of a waiter are free. It is asked at each of its names, and after each change. */
function hasEnough(request: LockRequest, leaving?: LockRequest): boolean {
  if (blockedAt.get(request)?.every((place) => !isFree(place, leaving))) return false;
  const spare = request.places.length - request.enough;
  const blocked = request.places.filter((place) => !isFree(place, leaving));
  if (blocked.length > spare) blockedAt.set(request, blocked.slice(0, spare + 1));
  return blocked.length <= spare;
}

/** Whether nothing blocks a waiter at a name, once `leaving` has ended. */
function isFree({ resource, mode, request: { arrival } }: Place, leaving?: LockRequest): boolean {
  const modes = heldModes(resource, leaving) | resource.convertingModes;
  return (CONFLICTS[mode] & modes) === 0 && !resource.queue?.conflictsBefore(mode, arrival);
}

/** Returns the modes in which a name is held, without a request that ends and a place that is converted. */
function heldModes(resource: Resource, leaving?: LockRequest, converted?: Place): number {
  const own = leaving?.places.find((place) => place.resource === resource);
  const [one, other] = [own?.mode, converted === own ? undefined : converted?.mode];
  const count = one === other ? 2 : 1;
  const gone = (mode?: Mode) => mode && resource.countOf(mode) === count ? MODE_BIT[mode] : 0;
  return resource.heldModes & ~(gone(one) | gone(other));
}

/** Keys of one page of a list: at first, and after pages were not answered in time. One may have 5 KB. */
const PAGE_KEYS = 1_000;
const PAGE_KEYS_LEAST = 50;
/** Pause before the next attempt, in milliseconds: at first, and at most. */
const RETRY_MS = 100;
const RETRY_MS_MAX = 1_000;

/** Listens to a {@link Follower}. */
export interface FollowerListener {
  /** Called when the mirror has changed. */
  news(news: News): void;
  /** Called when the mirror begins or stops to follow the cluster. */
  following(isFollowing: boolean, fault?: EtcdFault): void;
  /** Called with an internal error. */
  broken(error: unknown): void;
}

/**
 * Keeps a mirror up to date, with a watch and a list. The watch begins first: etcd serves one that begins in
 * the past in rounds of 100 ms until it has caught up. An interrupted watch continues at its last revision;
 * if etcd has compacted that, all keys are listed again.
 */
export class Follower {
  isFollowing = false;
  readonly #calls: EtcdCalls;
  readonly #mirror: Mirror;
  readonly #listener: FollowerListener;
  #watch: Disposable | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #retryMs = RETRY_MS;
  #pageKeys = PAGE_KEYS;
  /** Whether earlier changes are unknown: at first, and when etcd has compacted them. */
  #mustList = true;
  /** The changes during a list. */
  #early: Change[] | undefined;
  #isClosed = false;

  constructor(calls: EtcdCalls, mirror: Mirror, listener: FollowerListener) {
    this.#calls = calls;
    this.#mirror = mirror;
    this.#listener = listener;
  }

  start(): void {
    if (this.#isClosed) return;
    const { all } = this.#mirror.layout;
    // Not from the next revision: if etcd 3.4 has compacted just that, it leaves out its deletes in silence.
    const range = this.#mustList ? all : { ...all, from: this.#mirror.revision };
    this.#early = this.#mustList ? [] : undefined;
    const watch = this.#watch = this.#calls.watch(range, {
      begun: () => {
        if (watch !== this.#watch) return;
        if (this.#mustList) void this.#list(watch).catch((error) => this.#listener.broken(error));
        else this.#follows();
      },
      changed: (changes) => {
        if (watch === this.#watch) this.#changed(changes);
      },
      ended: (fault) => {
        if (watch === this.#watch) this.#failed(fault);
      },
    });
  }

  close(): void {
    this.#isClosed = true;
    this.#watch?.[Symbol.dispose]();
    this.#watch = undefined;
    clearTimeout(this.#timer);
  }

  async #list(watch: Disposable): Promise<void> {
    const { key, end } = this.#mirror.layout.all;
    const entries: Entry[] = [];
    let revision: number | undefined;
    try {
      for (let from = key, more = true; more;) {
        const query = { key: from, end, limit: this.#pageKeys };
        const page = await this.#calls.list(revision === undefined ? query : { ...query, revision });
        revision ??= page.revision;
        entries.push(...page.entries);
        more = page.more;
        from = `${page.entries.at(-1)?.key ?? key}\0`;
      }
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      if (error.ambiguous) this.#pageKeys = Math.max(PAGE_KEYS_LEAST, Math.floor(this.#pageKeys / 4));
      return watch === this.#watch ? this.#failed(error) : undefined;
    }
    if (watch !== this.#watch) return;
    const early = this.#early ?? [];
    this.#early = undefined;
    this.#mustList = false;
    this.#pageKeys = PAGE_KEYS;
    this.#listener.news(this.#mirror.applyListing(entries, revision ?? 0));
    this.#changed(early);
    this.#follows();
  }

  #changed(changes: readonly Change[]): void {
    if (this.#early) this.#early.push(...changes);
    else this.#listener.news(this.#mirror.apply(changes));
  }

  #follows(): void {
    this.#retryMs = RETRY_MS;
    this.isFollowing = true;
    this.#listener.following(true);
  }

  #failed(fault: EtcdFault): void {
    const wasFollowing = this.isFollowing;
    const isForgotten = fault.reason === "compacted";
    this.#watch?.[Symbol.dispose]();
    this.#watch = undefined;
    this.isFollowing = false;
    if (isForgotten) this.#mustList = true;
    if (wasFollowing || this.#retryMs === RETRY_MS) this.#listener.following(false, fault);
    this.#timer = setTimeout(() => this.start(), isForgotten ? 0 : this.#retryMs);
    this.#retryMs = Math.min(2 * this.#retryMs, RETRY_MS_MAX);
  }
}
