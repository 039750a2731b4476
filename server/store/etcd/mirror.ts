/**
 * A local replica of every lock and wait in the cluster. The mirror reuses the lock table's data structures
 * (resources, queues and sessions), but only replays what etcd has decided. `who`, `list`, `explain` and
 * deadlock detection therefore work as in the directory store, across all daemons. Every daemon applies the
 * same revisions in the same order and reaches the same results.
 *
 * All changes of a transaction share a revision, which is how events are inferred. A wait key replaced by a
 * lock key in one revision is a grant. A lock key replaced by one in another mode is a conversion.
 *
 * Invariant: the mirror contains every key of the store as of {@link Mirror.revision}.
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
  QueueEntry,
  removeFrom,
  requestOf,
  type Resource,
  Resources,
  SessionLocks,
  type Waiter,
} from "../../lock/request.ts";
import { firstInLine, firstUncontestedSlot, freeSlots, slotOf, withoutSlot } from "../../lock/slots.ts";
import { type Cycle, findCycle } from "../../lock/wait_graph.ts";
import { type Change, type Entry, type EtcdCalls, EtcdFault } from "./calls.ts";
import {
  type BlockValue,
  type ClockReading,
  type KeyParts,
  type Layout,
  type LossNote,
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
  type Timestamp,
} from "./entries.ts";
import type { Promotion } from "./transactions.ts";

/** An event inferred from key changes. */
export type ClusterEvent =
  | { readonly what: "waiting" | "granted"; readonly request: LockRequest }
  /** `conversion` is set if the conversion had to wait. */
  | {
    readonly what: "converted";
    readonly request: LockRequest;
    readonly conversion: Conversion | undefined;
  }
  /** The holder's daemon has recorded how long the lock has been held. */
  | { readonly what: "aged"; readonly request: LockRequest; readonly heldMs: number }
  /** A wait ended without a grant. `session` is true if its session ended too. */
  | { readonly what: "gave-up"; readonly request: LockRequest; readonly session: boolean }
  | {
    readonly what: "ended";
    readonly request: LockRequest;
    /** Absent for a normal release. */
    readonly reason?: LossReason;
    readonly why?: string;
  }
  | { readonly what: "converting" | "not-converted"; readonly conversion: Conversion }
  /** `waiter`, the newest wait in the cycle, must be withdrawn. */
  | { readonly what: "deadlock"; readonly waiter: Waiter; readonly cycle: Cycle }
  /** The session has a wait whose deadlock search was deferred. See {@link Mirror.unsearched}. */
  | { readonly what: "unsearched"; readonly id: SessionId }
  | { readonly what: "session"; readonly id: SessionId; readonly session: MirroredSession }
  | { readonly what: "session-gone"; readonly id: SessionId }
  | { readonly what: "time"; readonly value: ClockReading };

/** The result of applying a batch of changes to the mirror. */
export interface MirrorUpdate {
  readonly events: readonly ClusterEvent[];
  /** Names whose waiters may have become grantable. */
  readonly touched: ReadonlySet<string>;
  /** Whether events were missed before this update. */
  readonly hasGap?: boolean;
}

/** An etcd entry with its parsed key. */
export interface MirroredKey {
  readonly entry: Entry;
  readonly at: KeyParts;
}

/** A session of any daemon in the cluster. */
export interface MirroredSession {
  readonly locks: SessionLocks;
  readonly value: SessionValue;
  readonly epoch: number;
  readonly lease: number;
  readonly ended: EndedIds;
}

/** How many recently ended request ids are remembered per session. */
const ENDED_IDS_MAX = 100;

/**
 * The ids of a session's requests that reached etcd and have since ended. A client that missed the outcome
 * retries such a request, possibly on another daemon. A high-water mark would not be enough, because a
 * request with a lower id may never have reached etcd.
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

/** The changes to one request's keys within one revision. */
interface RequestDelta {
  /** Lock keys written. */
  readonly holds: MirroredKey[];
  /** Wait keys written. */
  readonly waits: MirroredKey[];
  isHoldGone: boolean;
  isWaitGone: boolean;
}

/** Working state while one revision is applied. */
interface RevisionState {
  readonly events: ClusterEvent[];
  readonly touched: Set<string>;
  readonly deltas: Map<string, RequestDelta>;
  readonly conversions: MirroredKey[];
  readonly conversionsGone: string[];
  readonly sessionsGone: SessionId[];
}

/** Maximum locks and waits visited by the inline deadlock search for a new wait. */
const INLINE_SEARCH_MAX = 64;

/** The state of the cluster at one revision. */
export class Mirror {
  readonly layout: Layout;
  /** All keys of the store. */
  readonly keys = new Map<string, MirroredKey>();
  /** For each session, the cluster-wide ids of the locks that have a loss {@link note}. */
  readonly notes = new Map<string, Set<string>>();
  readonly resources: Resources = new Resources();
  readonly sessions = new Map<SessionId, MirroredSession>();
  /** Locks and waits by cluster-wide id. */
  readonly requests = new Map<string, LockRequest>();
  /**
   * Deadlock victims that their daemons have yet to withdraw. Deadlock searches no longer count them as
   * waiting.
   */
  readonly victims = new Set<Waiter>();
  /**
   * For each session, the waits whose deadlock {@link search} was too long to run inline. Thousands can
   * arrive at once, so only the session's own daemon searches them, in the background.
   */
  readonly unsearched = new Map<SessionId, Set<Waiter>>();
  revision = 0;
  readonly #run: string;
  readonly #monotonic: (moment: Timestamp) => number;
  /** Waiting conversions, by their keys. */
  readonly #conversions = new Map<string, Conversion>();
  /** The reverse index of `#conversions`. */
  readonly #keyOf = new Map<Waiter, string>();

  /** `run` is this daemon's run id. `monotonic` converts a stored timestamp to this daemon's clock. */
  constructor(layout: Layout, run: string, monotonic: (moment: Timestamp) => number) {
    this.layout = layout;
    this.#run = run;
    this.#monotonic = monotonic;
  }

  /** Recomputes the times of all locks and waits after learning another host's clock offset. */
  recomputeTimes(): void {
    for (const { entry, at } of this.keys.values()) {
      const request = "id" in at ? this.requests.get(at.id) : undefined;
      const value = request && parseRequest(entry.value);
      if (!value) continue;
      request.sinceMs = this.#monotonic(value);
      request.endsMs = request.sinceMs + (value.lifeMs ?? Infinity);
    }
  }

  /** Returns the etcd entry that backs a queue entry. */
  known(section: "h" | "w", { request, resource, mode }: QueueEntry): Entry | undefined {
    const id = requestId(request.session.id, request.id, request.wanted.slots);
    return this.keys.get(this.layout.request(section, resource.name, mode, id))?.entry;
  }

  /** Returns the etcd entry of a wait: that of the first name, if there are several. */
  waitOf(waiter: Waiter): Entry | undefined {
    if (!(waiter instanceof Conversion)) return this.known("w", waiter.place);
    return this.keys.get(this.#keyOf.get(waiter) ?? "")?.entry;
  }

  /** Returns the promotion that would grant `waiter` once `leaving` is released. */
  promotionOf(waiter: Waiter, leaving?: LockRequest): Promotion | undefined {
    const isConversion = waiter instanceof Conversion;
    const { place, session, id, wanted } = isConversion ? waiter.request : waiter;
    const wait = this.waitOf(waiter);
    const entry = isConversion ? this.known("h", place) : wait;
    const value = parseRequest(entry?.value);
    if (!wait || !entry || !value) return undefined;
    const { created, modified } = entry;
    return {
      lease: entry.lease,
      value,
      key: requestId(session.id, id, wanted.slots),
      mode: isConversion ? waiter.mode : place.mode,
      names: isConversion ? [place.resource.name] : namesToGrant(waiter, leaving),
      paths: value.paths,
      created: wait.created,
      ...(isConversion ? { converts: { from: place.mode, created, modified, key: wait.key } } : {}),
    };
  }

  /** Returns a lock's loss note, if it has one. */
  note(id: string): LossNote | undefined {
    return parseNote(this.keys.get(this.layout.note(id))?.entry.value);
  }

  /** Returns the value block of a name. */
  blockOf(name: string): BlockValue | undefined {
    return parseBlock(this.keys.get(this.layout.value(name))?.entry.value);
  }

  /**
   * Returns the value block to deliver with a grant. `text`, a block read from etcd, overrides the mirror's
   * copy.
   */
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
    const isDone = open === undefined || open === key || (mayHaveLiveWriter(block, { mode }) && isWriting());
    return { text: block.text, valid: block.valid && isDone };
  }

  /**
   * Applies changes in revision order, skipping those already applied, and advances to the revision of the
   * last change. The revision in the watch response header cannot be used: it is the cluster's current
   * revision, even while the watch is still catching up.
   */
  apply(changes: readonly Change[]): MirrorUpdate {
    const news = { events: [], touched: new Set<string>() };
    const fresh = changes.filter((change) => revisionOf(change) > this.revision);
    for (const [revision, ofRevision] of Map.groupBy(fresh, revisionOf)) {
      this.#apply(ofRevision, news);
      this.revision = revision;
    }
    return news;
  }

  /**
   * Resynchronizes the mirror from a full listing in one step. Intermediate events are lost, but the net
   * change to each lock and wait is reported.
   */
  applyListing(entries: readonly Entry[], revision: number): MirrorUpdate {
    const news = { events: [], touched: new Set<string>(), hasGap: this.revision > 0 };
    const listed = new Set(entries.map(({ key }) => key));
    const gone = [...this.keys.keys()].filter((key) => !listed.has(key));
    const changed = entries.filter(({ key, modified }) => this.keys.get(key)?.entry.modified !== modified)
      // The clock reading in the barrier key is stale.
      .filter(({ key }) => key !== this.layout.barrier)
      .toSorted((one, other) => one.created - other.created);
    this.#apply(
      [...gone.map((deleted) => ({ deleted, revision })), ...changed.map((put) => ({ put }))],
      news,
    );
    this.revision = revision;
    return news;
  }

  #apply(changes: readonly Change[], news: Pick<RevisionState, "events" | "touched">): void {
    const step: RevisionState = {
      ...news,
      deltas: new Map(),
      conversions: [],
      conversionsGone: [],
      sessionsGone: [],
    };
    for (const change of changes) {
      if ("put" in change) this.#putKey(change.put, step);
      else this.#deleteKey(change.deleted, step);
    }
    for (const key of step.conversionsGone) this.#endConversion(key, step);
    // Apply removals first, because new locks may conflict with the locks they replace.
    const begins = ([, { holds, waits }]: [string, RequestDelta]) => Number(holds.length + waits.length > 0);
    const deltas = [...step.deltas].sort((one, other) => begins(one) - begins(other));
    const waits = step.conversions.map((known) => ({
      known,
      begin: () => this.#beginConversion(known, step),
    }));
    for (const [id, delta] of deltas) {
      const [known] = delta.waits;
      if (known) waits.push({ known, begin: () => this.#applyDelta(id, delta, step) });
      else this.#applyDelta(id, delta, step);
    }
    // A listing spans many revisions. Add waits in creation order, because the newest wait in a cycle is the
    // deadlock victim.
    waits.sort((one, other) => one.known.entry.created - other.known.entry.created);
    for (const { begin } of waits) begin();
    for (const id of step.sessionsGone) {
      this.sessions.delete(id);
      step.events.push({ what: "session-gone", id });
    }
  }

  #putKey(entry: Entry, { events, deltas, conversions, touched }: RevisionState): void {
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
    } else if (at.section === "h") deltaOf(deltas, at.id).holds.push(known);
    else if (at.section === "w") deltaOf(deltas, at.id).waits.push(known);
    else if (at.section === "c") conversions.push(known);
    else if (at.section === "n") this.notes.getOrInsert(splitId(at.id).session, new Set()).add(at.id);
    if ("mode" in at) touched.add(withoutSlot(at.name));
  }

  #deleteKey(key: string, { deltas, conversionsGone, sessionsGone, touched }: RevisionState): void {
    const at = this.keys.get(key)?.at;
    if (!at) return;
    this.keys.delete(key);
    if (at.section === "h") deltaOf(deltas, at.id).isHoldGone = true;
    else if (at.section === "w") deltaOf(deltas, at.id).isWaitGone = true;
    else if (at.section === "c") conversionsGone.push(key);
    else if (at.section === "s") sessionsGone.push(at.id as SessionId);
    else if (at.section === "n") {
      const { session } = splitId(at.id);
      const notes = this.notes.get(session);
      if (notes?.delete(at.id) && notes.size === 0) this.notes.delete(session);
    }
    if ("mode" in at) touched.add(withoutSlot(at.name));
  }

  #putSession(id: SessionId, { value: text, modified: epoch, lease }: Entry): MirroredSession | undefined {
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

  /** Applies one request's key changes. At most two of the four kinds of change occur together. */
  #applyDelta(id: string, { holds, waits, isHoldGone, isWaitGone }: RequestDelta, step: RevisionState): void {
    const { events } = step;
    const request = this.requests.get(id);
    if (!request) {
      const isHeld = waits.length === 0;
      const begun = this.#addRequest(isHeld ? holds : waits, isHeld);
      if (begun) events.push({ what: isHeld ? "granted" : "waiting", request: begun });
      if (begun && !isHeld) this.#detectDeadlock(begun, events);
    } else if (holds.length === 0) {
      if (isHoldGone || isWaitGone) this.#removeRequest(id, request, step);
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

  /** Adds a lock or wait. Returns undefined if the keys do not belong to this store. */
  #addRequest(entries: readonly MirroredKey[], isHeld: boolean): LockRequest | undefined {
    // Only the first name's key has the value and, for a path lock, the requested mode.
    const first = entries.find(({ entry }) => entry.value !== "");
    const value = parseRequest(first?.entry.value);
    if (!first || !value) return undefined;
    const { at, entry: { created } } = first;
    // Another deployment's prefix may start with ours. Its keys then parse to names that are not in the
    // value.
    if (!("mode" in at) || !value.names.includes(withoutSlot(at.name))) return undefined;
    const { id, mode } = at;
    const { session, request: number } = splitId(id);
    const locks = this.sessions.get(session)?.locks ?? new SessionLocks(session, undefined);
    const wanted = { ...value, session, request: number, mode, waitMs: Infinity };
    const request = new LockRequest(locks, wanted, created, this.#monotonic(value));
    request.places = value.names.map((name) => this.#entryFor(request, name));
    this.requests.set(id, request);
    locks.add(request);
    if (isHeld) this.#hold(request, entries);
    else {
      request.hasWaited = true;
      for (const place of request.places) place.resource.enqueue(place);
      locks.addWait(request);
    }
    return request;
  }

  #entryFor(request: LockRequest, name: string): QueueEntry {
    const resource = this.resources.get(name) ?? this.resources.create(name);
    return new QueueEntry(request, resource, modeAt(request.wanted, name));
  }

  #hold(request: LockRequest, entries: readonly MirroredKey[]): void {
    const at = entries[0]?.at;
    request.state = "held";
    if (request.requiredCount < request.places.length || request.wanted.slots) {
      this.#narrowToGranted(request, entries);
    }
    for (const place of request.places) {
      // After a listing, the lock may have been both granted and converted since it was last seen.
      if (at && "mode" in at && request.places.length === 1) place.mode = at.mode;
      place.resource.hold(place);
    }
    this.#refresh(request, entries);
  }

  /** Narrows an any-of or semaphore request to the names or slots that it was granted. */
  #narrowToGranted(request: LockRequest, entries: readonly MirroredKey[]): void {
    const held = new Set(entries.map(({ at }) => "name" in at ? at.name : ""));
    const { places } = request;
    request.places = request.wanted.slots === undefined
      ? places.filter(({ resource }) => held.has(resource.name))
      : [...held].sort((a, b) => slotOf(a) - slotOf(b)).map((slot) => this.#entryFor(request, slot));
    for (const { resource } of places) {
      if (!held.has(resource.name)) this.resources.removeIfEmpty(resource);
    }
  }

  /** Updates a lock from its keys. Returns the value stored at its first name. */
  #refresh(request: LockRequest, entries: readonly MirroredKey[]): RequestValue | undefined {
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
    this.#stopWaiting(request);
  }

  #stopWaiting(waiter: Waiter): void {
    const { session } = requestOf(waiter);
    removeFrom(this.unsearched, session.id, waiter);
    if (!this.victims.delete(waiter)) session.removeWait(waiter);
  }

  #removeRequest(id: string, request: LockRequest, { events, touched, sessionsGone }: RevisionState): void {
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
      // Any key of the request that remains in etcd is deleted with the session at the latest.
      touched.add(withoutSlot(resource.name));
      this.resources.removeIfEmpty(resource);
    }
    const known = this.sessions.get(session.id)?.value;
    const isSessionGone = sessionsGone.includes(session.id) || !known || known.hasEnded === true;
    if (state === "waiting") return void events.push({ what: "gave-up", request, session: isSessionGone });
    const { reason, why } = this.note(id) ?? { reason: isSessionGone ? "session" as const : undefined };
    const ended = { what: "ended", request, ...(reason === undefined ? {} : { reason }) } as const;
    events.push(why === undefined ? ended : { ...ended, why });
  }

  #beginConversion({ entry, at }: MirroredKey, { events }: RevisionState): void {
    const value = parseConversion(entry.value);
    if (!value || !("mode" in at) || this.#conversions.has(entry.key)) return;
    const request = this.requests.get(requestId(splitId(at.id).session, value.lock));
    if (request?.state !== "held" || request.conversion) return;
    const { request: id } = value;
    const sinceMs = this.#monotonic(value);
    const conversion = new Conversion(request.place, id, at.mode, Infinity, entry.created, sinceMs);
    request.conversion = conversion;
    request.session.conversions.set(id, conversion);
    request.session.addWait(conversion);
    conversion.resource.addConversion(conversion);
    this.#conversions.set(entry.key, conversion);
    this.#keyOf.set(conversion, entry.key);
    events.push({ what: "converting", conversion });
    this.#detectDeadlock(conversion, events);
  }

  #endConversion(key: string, { events, deltas }: RevisionState): void {
    const conversion = this.#conversions.get(key);
    if (!conversion) return;
    const { session, id } = conversion.request;
    // The lock key was deleted in the same revision, so #applyDelta reports the outcome.
    if (deltas.get(requestId(session.id, id))?.isHoldGone) return;
    this.#dropConversion(conversion);
    events.push({ what: "not-converted", conversion });
  }

  #dropConversion(conversion: Conversion): void {
    const { request, resource, id } = conversion;
    conversion.state = "ended";
    request.conversion = undefined;
    request.session.conversions.delete(id);
    this.#stopWaiting(conversion);
    resource.removeConversion(conversion);
    this.#conversions.delete(this.#keyOf.get(conversion) ?? "");
    this.#keyOf.delete(conversion);
  }

  /** Marks a new wait as a deadlock victim if it closes a short cycle. Longer searches are deferred. */
  #detectDeadlock(waiter: Waiter, events: ClusterEvent[]): void {
    const cycle = findCycle(waiter, { stepsMax: INLINE_SEARCH_MAX });
    const { session } = requestOf(waiter);
    if (cycle === "too long") {
      addTo(this.unsearched, session.id, waiter);
      events.push({ what: "unsearched", id: session.id });
    } else if (cycle) {
      this.victims.add(waiter);
      session.removeWait(waiter);
      events.push({ what: "deadlock", waiter, cycle });
    }
  }

  /**
   * Runs the deferred deadlock search for an {@link unsearched} wait. Does not mark a victim, because only
   * this daemon searches and all mirrors must stay identical.
   */
  search(waiter: Waiter, isOver: (waiter: Waiter) => boolean): Cycle | undefined {
    removeFrom(this.unsearched, requestOf(waiter).session.id, waiter);
    return findCycle(waiter, { isEnding: isOver });
  }
}

/** Whether a block is open and its writer could still hold its lock alongside a holder in `mode`. */
export function mayHaveLiveWriter(block: BlockValue | undefined, { mode }: { readonly mode: Mode }): boolean {
  return block?.open !== undefined && compatible(mode, "PW");
}

function deltaOf(deltas: Map<string, RequestDelta>, id: string): RequestDelta {
  return deltas.getOrInsertComputed(id, () => {
    return { holds: [], waits: [], isHoldGone: false, isWaitGone: false };
  });
}

function revisionOf(change: Change): number {
  return "put" in change ? change.put.modified : change.revision;
}

/**
 * Yields the waiters on a name that are grantable once `leaving` is released, by the same rules as the
 * directory store: conversions first, then requests in arrival order that conflict with nothing ahead of
 * them. Requests that are blocked on another name are skipped.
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
  if (queue.slotsMax > 0) {
    for (const [{ request }] of firstInLine(resource)) {
      if (namesToGrant(request, leaving).length === request.requiredCount) yield request;
    }
    return;
  }
  let ahead = held | converting;
  for (const place of queue.inOrder()) {
    const { mode, request } = place;
    const isAlone = request.places.length === 1;
    if ((CONFLICTS[mode] & ahead) === 0 && (isAlone || hasEnough(request, leaving))) yield request;
    ahead |= MODE_BIT[mode];
    if (allConflict(queue.modes, ahead)) return;
  }
}

/** Returns the names or slots that a waiter would get once `leaving` is released. */
function namesToGrant(waiter: LockRequest, leaving?: LockRequest): string[] {
  const { wanted, places, requiredCount, arrival, place: { resource } } = waiter;
  if (wanted.slots !== undefined) {
    const from = firstUncontestedSlot(resource, arrival);
    return freeSlots(resource.all, wanted, { from }, leaving).take(requiredCount).toArray();
  }
  const free = requiredCount === places.length ? places : places.filter((place) => isFree(place, leaving));
  return free.slice(0, requiredCount).map(({ resource }) => resource.name);
}

/** Caches, for each multi-name waiter, entries that sufficed to block it at the last check. */
const blockedAt = new WeakMap<LockRequest, readonly QueueEntry[]>();

/** Whether enough of a waiter's names are free. Runs for each name after every change, hence the cache. */
function hasEnough(request: LockRequest, leaving?: LockRequest): boolean {
  if (blockedAt.get(request)?.every((place) => !isFree(place, leaving))) return false;
  const spare = request.places.length - request.requiredCount;
  const blocked = request.places.filter((place) => !isFree(place, leaving));
  if (blocked.length > spare) blockedAt.set(request, blocked.slice(0, spare + 1));
  return blocked.length <= spare;
}

/** Whether a queue entry is unblocked once `leaving` is released. */
function isFree({ resource, mode, request: { arrival } }: QueueEntry, leaving?: LockRequest): boolean {
  const modes = heldModes(resource, leaving) | resource.convertingModes;
  return (CONFLICTS[mode] & modes) === 0 && !resource.queue?.conflictsBefore(mode, arrival);
}

/** Returns the bit mask of modes held on a name, excluding the holders `leaving` and `converted`. */
function heldModes(resource: Resource, leaving?: LockRequest, converted?: QueueEntry): number {
  const own = leaving?.places.find((place) => place.resource === resource);
  const [one, other] = [own?.mode, converted === own ? undefined : converted?.mode];
  const count = one === other ? 2 : 1;
  const gone = (mode?: Mode) => mode && resource.countOf(mode) === count ? MODE_BIT[mode] : 0;
  return resource.heldModes & ~(gone(one) | gone(other));
}

/** Keys per page of a listing: initially, and the minimum after timeouts. An entry can be 5 KB. */
const PAGE_KEYS = 1_000;
const PAGE_KEYS_MIN = 50;
/** Initial and maximum backoff before reopening the watch. */
const RETRY_MS = 100;
const RETRY_MS_MAX = 1_000;

/** Listens to a {@link Follower}. */
export interface FollowerListener {
  /** Called when the mirror has changed. */
  updated(news: MirrorUpdate): void;
  /** Called when the watch is established or lost. */
  following(isFollowing: boolean, fault?: EtcdFault): void;
  /** Called with an internal error. */
  internalError(error: unknown): void;
}

/**
 * Keeps a mirror up to date with a watch and an initial listing. The watch starts before the listing, because
 * etcd serves a watch from a past revision in 100 ms rounds until it catches up. An interrupted watch resumes
 * at the mirror's revision. If that revision has been compacted, all keys are listed again.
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
  /** Set at startup and after a compaction, when the watch cannot supply the missing changes. */
  #mustList = true;
  /** Watch events received while a listing is in progress. */
  #buffered: Change[] | undefined;
  #isClosed = false;

  constructor(calls: EtcdCalls, mirror: Mirror, listener: FollowerListener) {
    this.#calls = calls;
    this.#mirror = mirror;
    this.#listener = listener;
  }

  start(): void {
    if (this.#isClosed) return;
    const { all } = this.#mirror.layout;
    // Resume at the last applied revision rather than the next. If etcd 3.4 has compacted at exactly the
    // start revision, it silently omits that revision's deletes.
    const range = this.#mustList ? all : { ...all, from: this.#mirror.revision };
    this.#buffered = this.#mustList ? [] : undefined;
    const watch = this.#watch = this.#calls.watch(range, {
      started: () => {
        if (watch !== this.#watch) return;
        if (this.#mustList) void this.#list(watch).catch((error) => this.#listener.internalError(error));
        else this.#connected();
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
      if (error.ambiguous) this.#pageKeys = Math.max(PAGE_KEYS_MIN, Math.floor(this.#pageKeys / 4));
      return watch === this.#watch ? this.#failed(error) : undefined;
    }
    if (watch !== this.#watch) return;
    const buffered = this.#buffered ?? [];
    this.#buffered = undefined;
    this.#mustList = false;
    this.#pageKeys = PAGE_KEYS;
    this.#listener.updated(this.#mirror.applyListing(entries, revision ?? 0));
    this.#changed(buffered);
    this.#connected();
  }

  #changed(changes: readonly Change[]): void {
    if (this.#buffered) this.#buffered.push(...changes);
    else this.#listener.updated(this.#mirror.apply(changes));
  }

  #connected(): void {
    this.#retryMs = RETRY_MS;
    this.isFollowing = true;
    this.#listener.following(true);
  }

  #failed(fault: EtcdFault): void {
    const wasFollowing = this.isFollowing;
    const isCompacted = fault.reason === "compacted";
    this.#watch?.[Symbol.dispose]();
    this.#watch = undefined;
    this.isFollowing = false;
    if (isCompacted) this.#mustList = true;
    if (wasFollowing || this.#retryMs === RETRY_MS) this.#listener.following(false, fault);
    this.#timer = setTimeout(() => this.start(), isCompacted ? 0 : this.#retryMs);
    this.#retryMs = Math.min(2 * this.#retryMs, RETRY_MS_MAX);
  }
}
