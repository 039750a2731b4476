/**
 * Builds what a store reports: effects for sessions, lock events for watches, limit errors, the holders and
 * waiters of a name, and explanations of who waits for whom.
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
  ExplainedHolder,
  ExplainedName,
  ExplainedWaiter,
  Fenced,
  HeldLock,
  HistoryBlocker,
  LossReason,
  NameState,
  Party,
  PartyRef,
} from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Quotas } from "../runtime/quotas.ts";
import { take } from "../runtime/portable.ts";
import type { Admitter } from "./admission.ts";
import type {
  Acquire,
  Convert,
  EffectSink,
  Ending,
  Granted,
  LockCommand,
  LockEvent,
  Refused,
  Renewed,
  SessionId,
} from "./commands.ts";
import { maxHoldEndMs, minimumHoldEndMs } from "./expiry.ts";
import type { NestedWaits } from "./nested_waits.ts";
import { endingOf } from "./observer.ts";
import { enclosingSubtrees, isRelated, pathAt, publicGrants } from "./paths.ts";
import { isSubtreeName, slotOf, withoutSlot, withoutSubtreeSuffix } from "./internal_names.ts";
import { publicName, slotsOf } from "./slots.ts";
import {
  Conversion,
  type LockRequest,
  metadataBytes,
  type QueueEntry,
  requestOf,
  type Resource,
  type Resources,
  type SessionLocks,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import {
  blockersAt,
  blockersOf,
  type Cycle,
  type CycleStep,
  SEARCH_STEPS_MAX,
  waitsOf,
} from "./wait_graph.ts";

/**
 * Emits the effects and events of one table. The methods that refuse a waiter return how its wait has ended.
 */
export class Responder {
  readonly #emit: EffectSink;
  readonly #epochMs: () => number;
  /** Receives every lock event. Unset while there are no watches, to avoid the cost of building events. */
  onEvent: ((event: LockEvent) => void) | undefined = undefined;

  readonly #admitter: Pick<Admitter, "outage" | "pauseTextFor" | "isPending">;

  /** `epochMs` returns the Unix time in milliseconds at monotonic zero. */
  constructor(
    emit: EffectSink,
    { epochMs, admitter }: {
      epochMs: () => number;
      admitter: Pick<Admitter, "outage" | "pauseTextFor" | "isPending">;
    },
  ) {
    this.#emit = emit;
    this.#epochMs = epochMs;
    this.#admitter = admitter;
  }

  /** Emits a grant. `isNew` is false when the client has retried an acquire that was already granted. */
  granted(request: LockRequest, isNew: boolean): void {
    const { session, id, entry, entries } = request;
    const fenced: [Fenced, ...Fenced[]] = [toFenced(entry)];
    for (let index = 1; index < entries.length; index++) fenced.push(toFenced(entries[index] as QueueEntry));
    const grant: { -readonly [F in keyof Granted]: Granted[F] } = {
      type: "granted",
      session: session.id,
      request: id,
      mode: entry.mode,
      fenced,
    };
    if (request.endsMs !== Infinity) grant.expires = Math.round(this.#epochMs() + request.endsMs);
    if (!isNew) grant.isRepeat = true;
    this.#emit(grant);
    if (isNew) this.publish("granted", request);
  }

  refused(session: SessionId, request: number, { code, message }: Fault): void {
    this.#emit({ type: "refused", session, request, code, message });
  }

  #refuseWaiter(waiter: Waiter, fault: Omit<Refused, "type" | "session" | "request">): Ending {
    this.#emit({ type: "refused", session: requestOf(waiter).session.id, request: waiter.id, ...fault });
    return endingOf(fault);
  }

  /** Refuses a request that is blocked by other requests or an external program, or whose file is pending. */
  blocked(waiter: Waiter, code: "BUSY" | "TIMEOUT"): Ending {
    const blockedBy: Party[] = [];
    const named = new Set<LockRequest>();
    let isHeld = false;
    for (const blocker of blockersOf(waiter)) {
      if (named.has(blocker.request)) continue;
      named.add(blocker.request);
      isHeld ||= blocker.request.state === "held";
      blockedBy.push(partyOf(blocker, this.#epochMs()));
      if (blockedBy.length === BLOCKED_BY_MAX) break;
    }
    const session = requestOf(waiter).session.id;
    const names = waitEntriesOf(waiter).map(({ resource }) => resource.name);
    const outage = this.#admitter.outage ??
      names.map((name) => this.#admitter.pauseTextFor?.(name, requestOf(waiter).kind)).find(Boolean);
    if (!isHeld && outage !== undefined) {
      const message = `${errorPrefix(waiter)}. ${outage}`;
      return this.#refuseWaiter(waiter, { code: "STORE_UNAVAILABLE", message });
    }
    const isPending = blockedBy.length === 0 && names.some((name) => this.#admitter.isPending(name));
    const why = isPending ? "the store has not responded yet" : describeBlockers(blockedBy, session);
    const message = `${errorPrefix(waiter)}: ${why}.`;
    const blockedAt = [...new Set(names.map(withoutSlot))];
    return this.#refuseWaiter(waiter, { code, message, blockedBy, blockedAt });
  }

  /** Describes the first holder or waiter that blocks a request, for the history. */
  firstBlocker(waiter: Waiter): HistoryBlocker | undefined {
    for (const { request: { session, command, client }, resource, token } of blockersOf(waiter)) {
      const name = pathAt(command, resource.name) ?? withoutSlot(resource.name);
      return {
        name,
        session: session.publicId,
        client,
        token: token || undefined,
      };
    }
    return undefined;
  }

  /**
   * Refuses a request at its deadline. A try-lock (`waitMs` 0) only times out when the store is slow, so the
   * name may well be free and the error is STORE_UNAVAILABLE.
   */
  timedOut(waiter: Waiter, waitMs: number): Ending {
    if (waitMs > 0) return this.blocked(waiter, "TIMEOUT");
    const why = this.#admitter.outage === undefined ? "is slow or overloaded" : "is not responding";
    const message = `${errorPrefix(waiter)}: the store ${why}. Retry later.`;
    return this.#refuseWaiter(waiter, { code: "STORE_UNAVAILABLE", message });
  }

  /** Refuses a request that would deadlock, or for which deadlock detection hit its step limit. */
  deadlocked(waiter: Waiter, steps: Cycle): Ending {
    const subject = errorPrefix(waiter);
    if (steps === "too long") {
      const message =
        `${subject}: deadlock detection exceeded ${SEARCH_STEPS_MAX} steps. Retry when there is less contention.`;
      return this.#refuseWaiter(waiter, { code: "LIMIT", message });
    }
    const cycle = describeCycle(steps.slice(0, CYCLE_PARTIES_MAX), this.#epochMs());
    const message =
      `${subject}: deadlock detected (cycle of length ${steps.length}). Release your locks and retry.`;
    return this.#refuseWaiter(waiter, { code: "DEADLOCK", message, cycle });
  }

  /** Emits the success response to a convert request. */
  converted(request: number, { request: { session, id }, mode, token, value }: QueueEntry): void {
    this.#emit({ type: "converted", session: session.id, request, lock: id, mode, token, value });
  }

  /** Notifies the holder that its lock was lost. `entry` identifies the name that caused the loss. */
  lost(entry: QueueEntry, reason: LossReason, why?: string, isPlanned = false): void {
    const { request } = entry;
    const { session, id, command } = request;
    const { resource, token } = command.paths ? request.entry : entry;
    const name = withoutSlot(resource.name);
    const loss = { type: "lost", session: session.id, lock: id, name, token, reason } as const;
    this.#emit(why === undefined ? loss : { ...loss, why });
    if (isPlanned) this.publish("released", request);
    else this.publish(reason === "broken" ? "broken" : "lost", request, why ?? reason);
  }

  /** Publishes an `abandoned` event, provided that watches have seen the request waiting. */
  abandoned(request: LockRequest, reason?: string): void {
    if (request.hasWaited) this.publish("abandoned", request, reason);
  }

  /** Publishes a lock event for each name of the request. */
  publish(what: LockEvent["what"], request: LockRequest, reason?: string): void {
    if (!this.onEvent) return;
    const { entries, hasWaited, state, command: { names, mode } } = request;
    // An any-of request also stops waiting for the names that were not chosen.
    const endsWait = hasWaited && (what === "granted" || (what === "abandoned" && state !== "held"));
    for (const name of endsWait && entries.length < names.length ? names : []) {
      if (entries.some(({ resource }) => resource.name === name)) continue;
      const party = partyOf({ request, resource: { name }, mode, token: 0 }, this.#epochMs());
      this.onEvent({ what: "abandoned", name, party });
    }
    let last: string | undefined;
    for (const entry of entries) {
      const name = withoutSlot(entry.resource.name);
      // A semaphore request has an entry per slot, but gets only one event.
      if (isSubtreeName(name) || name === last) continue;
      last = name;
      const event = { what, name, party: partyOf(entry, this.#epochMs()) };
      this.onEvent(reason === undefined ? event : { ...event, reason });
    }
  }
}

export function toFenced({ resource: { name }, token, value, request: { command } }: QueueEntry): Fenced {
  if (command.slots !== undefined) {
    return { ...publicName(name, command), token, ...(value ? { value } : {}) };
  }
  return value === undefined ? { name, token } : { name, token, value };
}

function errorPrefix(waiter: Waiter): string {
  if (!(waiter instanceof Conversion)) return `Cannot lock ${describeRequest(waiter)}`;
  const { entry: { resource, mode: from }, mode } = waiter;
  return `Cannot convert "${resource.name}" from ${from} to ${mode}`;
}

/** Describes a holder or waiter. `epochMs` is the Unix time in milliseconds at monotonic zero. */
export function partyOf(
  entry: Pick<QueueEntry, "request" | "mode" | "token"> & { readonly resource: Pick<Resource, "name"> },
  epochMs: number,
): Party {
  const { request, resource } = entry;
  const { session, id, conversion } = request;
  const path = pathAt(request.command, resource.name);
  // For a path lock, report the mode and token of the path itself, not those of an ancestor.
  const { mode, token } = path === undefined
    ? entry
    : request.entries.find((other) => other.resource.name === path) ?? entry;
  const expires = wallTime(request.endsMs, epochMs);
  const isAtMaxHold = expires !== undefined && request.endsMs === maxHoldEndMs(request);
  return {
    session: session.publicId,
    request: id,
    mode,
    since: Math.round(epochMs + request.sinceMs),
    ...(token > 0 ? holderFields(request, resource.name, token, epochMs) : waiterFields(request)),
    ...metadataFields(request),
    ...(expires === undefined ? {} : { expires }),
    ...(isAtMaxHold ? { atMaxHold: true } : {}),
    ...(conversion ? { convertingTo: conversion.mode } : {}),
    ...(path === undefined ? {} : { path }),
  };
}

function holderFields(lock: LockRequest, name: string, token: number, epochMs: number): Partial<Party> {
  const { session, sinceMs, command: { slots, usedAfterMs = 0 } } = lock;
  const keptUntil = keptUntilOf(lock, epochMs);
  return {
    token,
    ...(session.isConnectionless ? { usedAt: Math.round(epochMs + sinceMs + usedAfterMs) } : {}),
    ...(keptUntil === undefined ? {} : { keptUntil }),
    ...(slots === undefined ? {} : { slot: slotOf(name) }),
  };
}

function waiterFields({ command: { take, priority } }: LockRequest): Partial<Party> {
  return { ...(take === undefined ? {} : { take }), ...(priority ? { priority } : {}) };
}

function metadataFields({ kind, client, creator, command }: LockRequest): Partial<Party> {
  const { owner, reason, labels, user } = command;
  return {
    ...(kind ? { kind } : {}),
    ...(client ? { client } : {}),
    ...(user && creator ? { creator } : {}),
    ...(owner === undefined ? {} : { owner }),
    ...(reason === undefined ? {} : { reason }),
    ...(labels ? { labels } : {}),
  };
}

/** Describes a lock to its holder. */
export function heldLock(lock: LockRequest, epochMs: number): HeldLock {
  const { id, entry, entries, endsMs, command } = lock;
  const keptUntil = keptUntilOf(lock, epochMs);
  const expires = wallTime(endsMs, epochMs);
  const all = publicGrants(
    entries.map(({ resource: { name }, token }) => ({ ...publicName(name, command), token })),
  );
  return {
    lock: id,
    ...publicName(entry.resource.name, command),
    mode: entry.mode,
    token: entry.token,
    ...(expires === undefined ? {} : { expires }),
    ...(all ? { all } : {}),
    ...(keptUntil === undefined ? {} : { keptUntil }),
  };
}

/** Returns the end of a lock's minimum hold in Unix milliseconds, or undefined if it has none. */
function keptUntilOf(lock: LockRequest, epochMs: number): number | undefined {
  return lock.command.atLeastMs ? Math.round(epochMs + minimumHoldEndMs(lock)) : undefined;
}

/** Builds the response to a renewal. `endsMs`, the new expiry time, and `now` are both monotonic. */
export function renewed(
  { session, request, lock }: LockCommand,
  { endsMs }: Pick<LockRequest, "endsMs">,
  { now, epochMs }: { readonly now: number; readonly epochMs: number },
): Renewed {
  const expires = wallTime(endsMs, epochMs);
  const response = { type: "renewed", session, request, lock } as const;
  // Round down, so that the holder never overestimates its time. The epsilon keeps floating-point error from
  // shortening a full TTL, which the client would take to mean that `maxHold` is near [P-43].
  const expiresInMs = Math.max(0, Math.floor(endsMs - now + 0.001));
  return expires === undefined ? response : { ...response, expires, expiresInMs };
}

/** Converts a monotonic time to Unix milliseconds. Returns undefined for Infinity. */
export function wallTime(ms: number, epochMs: number): number | undefined {
  return ms === Infinity ? undefined : Math.round(epochMs + ms);
}

/** Describes a name, listing up to `limit` holders and up to `limit` waiters. */
export function nameState(all: Resources, name: string, limit: number, epochMs: number): NameState {
  return stateOf(all.withSlots(name), name, limit, epochMs);
}

/** Like {@link nameState}, for a caller that has already looked up the name's resources. */
export function stateOf(
  resources: readonly Resource[],
  name: string,
  limit: number,
  epochMs: number,
): NameState {
  const heldCount = resources.reduce((sum, { held }) => sum + held.size, 0);
  const waitingCount = resources[0]?.waiting ?? 0;
  const held = shownHolders(resources, limit).map((entry) => partyOf(entry, epochMs));
  const waiting = take(pendingEntries(resources), limit).map((entry) => partyOf(entry, epochMs));
  const slots = slotsOf(resources);
  return { name, held, waiting, heldCount, waitingCount, ...(slots === undefined ? {} : { slots }) };
}

/**
 * Returns up to `limit` holders. The result always includes a non-NL holder with the highest token, if any,
 * because callers use the list to determine whether the name is free and who holds it.
 */
function shownHolders(found: readonly Resource[], limit: number): QueueEntry[] {
  const shown = take(heldEntries(found), limit);
  let newest: QueueEntry | undefined;
  // Plain loops, because a generator is too slow for a name with 100,000 holders.
  for (const { held } of found) {
    for (const entry of held) {
      if (entry.token > (newest?.token ?? 0) && entry.mode !== "NL") newest = entry;
    }
  }
  return newest && !shown.includes(newest) ? shown.with(-1, newest) : shown;
}

/** Returns the waiters for a name and its slots, which are all queued on the name itself. */
function pendingEntries([first]: readonly Resource[]): Iterable<QueueEntry> {
  return first?.queue?.inOrder() ?? [];
}

/**
 * Lists up to `limit` distinct path locks on the ancestors and descendants of a name, with NL holders last.
 * `epochMs` is the Unix time in milliseconds at monotonic zero.
 */
export function pathHolders(
  resources: Resources,
  name: string,
  { limit, epochMs }: { readonly limit: number; readonly epochMs: number },
): Party[] {
  const found: QueueEntry[] = [];
  const inNl: QueueEntry[] = [];
  const parties = () => [...found, ...inNl].slice(0, limit).map((entry) => partyOf(entry, epochMs));
  const seen = new Set<LockRequest>();
  for (const subtree of enclosingSubtrees(name)) {
    for (const { request } of resources.get(subtree)?.held ?? []) {
      if (seen.has(request)) continue;
      seen.add(request);
      const entry = request.entries.find(({ resource }) => isRelated(resource.name, name));
      if (entry?.mode === "NL") inNl.push(entry);
      else if (entry) found.push(entry);
      if (found.length === limit) return parties();
    }
  }
  return parties();
}

/** Removes duplicates, which arise when a multi-name lock is found through more than one of its names. */
export function distinct(parties: readonly Party[]): Party[] {
  return [...new Map(parties.map((party) => [`${party.session} ${party.request}`, party])).values()];
}

/** Describes each waiter in a deadlock cycle, together with the name it is waiting for. */
export function describeCycle(cycle: readonly CycleStep[], epochMs: number): CycleParty[] {
  return cycle.map(({ waiter, blocker }) => {
    const name = withoutSubtreeSuffix(withoutSlot(blocker.resource.name));
    if (waiter instanceof Conversion) {
      return { ...partyOf(waiter.entry, epochMs), name, convertingTo: waiter.mode };
    }
    const entry = waiter.entries.find(({ resource }) => resource === blocker.resource) ?? waiter.entry;
    return { ...partyOf(entry, epochMs), name };
  });
}

/** Summarizes a request's blockers for an error message. An empty list implies an external process. */
function describeBlockers(blockedBy: readonly Party[], session: string): string {
  const first = blockedBy[0];
  if (!first) return "held by another process";
  const who = first.session === session
    ? "this client itself"
    : clientText(first.client, `session ${first.session}`);
  const why = first.reason === undefined ? "" : ` (${first.reason})`;
  const isHeld = (party: Party) => party.token !== undefined;
  const sameState = blockedBy.filter((party) => isHeld(party) === isHeld(first)).length;
  // The list may be truncated, in which case the last count is only a lower bound.
  const atLeast = blockedBy.length < BLOCKED_BY_MAX ? "" : "at least ";
  const waiterCount = blockedBy.length - sameState;
  const othersPrefix = waiterCount > 0 ? "" : atLeast;
  const others = sameState > 1 ? ` and ${othersPrefix}${sameState - 1} more` : "";
  const waiting = waiterCount > 0 ? `, with ${atLeast}${waiterCount} waiting` : "";
  const what = isHeld(first) ? "held" : "requested earlier";
  const where = first.path === undefined ? "" : `${first.path} is `;
  return `${where}${what} in ${first.mode} by ${who}${why}${others}${waiting}`;
}

/** Formats a request for a message: `"a", "b" and 3 more in EX mode`, or `2 of 5 slots of "a"`. */
function describeRequest(
  { command: { names: all, paths: names = all, mode, slots, take } }: Pick<LockRequest, "command">,
): string {
  if (slots !== undefined) return `${take} of ${slots} slots of "${names[0]}"`;
  const shown = names.slice(0, 2).join('", "');
  return `"${shown}"${names.length > 2 ? ` and ${names.length - 2} more` : ""} in ${mode} mode`;
}

/** The limits that a store enforces. */
export interface LockTableLimits {
  /** Held and awaited names per session, combined. */
  readonly locksPerSessionMax: number;
  /** Distinct names in use across all sessions. Absent if the store needs no file per name. */
  readonly lockFilesMax?: number;
  /** Held and awaited names across all sessions, counted once per request. */
  readonly locksMax?: number;
  /** The capacity of the quotas for values and for long names and metadata. */
  readonly dataBytesMax?: number;
}

/**
 * Checks a new request against the account's quota and the session's limit. `used` counts the names of all
 * sessions.
 */
export function refuseLock(
  session: { readonly names: number; readonly account: string },
  command: Acquire,
  { locksPerSessionMax }: LockTableLimits,
  used: Quotas,
): Fault | undefined {
  const refusal = used.refusal(session.account, command.names.length);
  if (refusal) {
    const message = `Cannot lock "${command.names[0]}": too many locks and waits; ${refusal}.`;
    return { code: "LIMIT", message };
  }
  if (session.names + command.names.length <= locksPerSessionMax) return undefined;
  const message = `Cannot lock "${command.names[0]}": the session would exceed --locks-per-session-max ` +
    `(${session.names} of ${locksPerSessionMax} names in use, ${command.names.length} requested).`;
  return { code: "LIMIT", message };
}

/** Checks a new request's names and metadata against the account's quota [P-146]. */
export function refuseMetadata(
  { account }: { readonly account: string },
  command: Acquire,
  used: Quotas,
): Fault | undefined {
  const bytes = metadataBytes(command);
  const refusal = bytes > 0 ? used.refusal(account, bytes) : undefined;
  if (refusal === undefined) return undefined;
  const message = `Cannot lock "${
    command.names[0]
  }": no space is left for long names and metadata; ${refusal}.`;
  return { code: "LIMIT", message };
}

/**
 * Checks an acquire whose id is in use, or is not the session's highest so far. That is only valid as a retry
 * of the `existing` request. `isConversionId` is true if a conversion has the id.
 */
export function refuseRepeat(
  command: Acquire,
  existing: Pick<LockRequest, "command"> | undefined,
  { isConversionId }: { readonly isConversionId: boolean },
): Fault | undefined {
  const subject = `Cannot lock "${command.names[0]}" with request id ${command.request}`;
  if (!existing && isConversionId) {
    return { code: "BAD_REQUEST", message: `${subject}: the id is in use for a conversion.` };
  }
  if (!existing) {
    const fault = "the request has already finished, or the id is out of order";
    return { code: "NOT_HELD", message: `${subject}: ${fault}. Use a higher id.` };
  }
  const { mode, slots } = existing.command;
  if (mode === command.mode && slots === command.slots && hasSameNames(existing.command, command)) {
    return undefined;
  }
  return { code: "BAD_REQUEST", message: `${subject}: the id is in use for ${describeRequest(existing)}.` };
}

/** Whether two acquires request the same names, in any order. */
export function hasSameNames(one: Acquire, other: Acquire): boolean {
  return one.names.toSorted().join("\n") === other.names.toSorted().join("\n");
}

/** Builds the error for a waiter that a newer request replaces. */
export function superseded(waiter: LockRequest): Fault {
  return { code: "SUPERSEDED", message: `${errorPrefix(waiter)}: a newer request has superseded this one.` };
}

/** Returns an error if the lock cannot be converted. `isUsed` is true if the request id is already taken. */
export function refuseConversion(
  held: LockRequest,
  { request, mode }: Convert,
  { isUsed, now }: { readonly isUsed: boolean; readonly now: number },
): Fault | undefined {
  const subject = `Cannot convert ${nameOf(held)} to ${mode}`;
  if (!held.conversion && isUsed) {
    return { code: "BAD_REQUEST", message: `${subject}: request id ${request} is already in use.` };
  }
  if (held.entries.length > 1 || held.command.slots !== undefined) {
    return { code: "BAD_REQUEST", message: `${subject}: not supported for ${describeKind(held)}.` };
  }
  const keptMs = Math.ceil(minimumHoldEndMs(held) - now);
  if (mode === "NL" && keptMs > 0) {
    return { code: "BAD_REQUEST", message: `${subject} during its minimum hold. Retry in ${keptMs} ms.` };
  }
  if (!held.conversion) return undefined;
  return { code: "BAD_REQUEST", message: `${subject}: a conversion to ${held.conversion.mode} is pending.` };
}

/** Returns an error unless a lock held in `mode` is allowed to set a value. */
export function refuseValue(held: LockShape, mode: Mode): Fault | undefined {
  const subject = `Cannot set the value of ${nameOf(held)}`;
  if (held.entries.length > 1 || held.command.slots !== undefined) {
    return { code: "BAD_REQUEST", message: `${subject}: not supported for ${describeKind(held)}.` };
  }
  if (mode === "PW" || mode === "EX") return undefined;
  return { code: "BAD_REQUEST", message: `${subject}: requires PW or EX mode, but it is held in ${mode}.` };
}

/** The fields that distinguish plain, multi-name, path and semaphore locks. */
interface LockShape {
  readonly entries: { readonly length: number };
  readonly command: Pick<Acquire, "names" | "paths" | "slots">;
}

/** Formats a lock's name for a message, as the client requested it. */
function nameOf({ command: { names, paths = names } }: LockShape): string {
  return paths.length > 1 ? `the lock on "${paths[0]}" and others` : `"${paths[0]}"`;
}

/** Names the kind of a lock that supports neither conversions nor values. */
function describeKind({ entries, command: { paths, slots } }: LockShape): string {
  if (slots !== undefined) return "a semaphore";
  return paths ? "a path lock" : `a lock on ${entries.length} names`;
}

/** The input of {@link explain}. */
export interface ExplanationOptions {
  readonly resources: Resources;
  readonly nestedWaits: Pick<NestedWaits, "inside">;
  /** Unix time in milliseconds at monotonic zero. */
  readonly epochMs: number;
  /** Maximum number of names in the result. */
  readonly namesMax: number;
  /** The mode in which other processes hold a name. */
  readonly external: (name: string) => Mode | null;
}

/**
 * Explains why requests for a name are waiting. Lists the name's holders and waiters, then the names that
 * those holders are waiting for, and so on, breadth first.
 */
export function explain(name: string, options: ExplanationOptions): ExplainedName[] {
  const { resources, nestedWaits, epochMs, namesMax, external } = options;
  const names = new Set([name, ...enclosingSubtrees(name).filter((each) => resources.has(each))]);
  const explained: ExplainedName[] = [];
  let parties = 0;
  const visited = new Set<SessionLocks | string>();
  // Set iteration also visits the names that the loop adds.
  for (const each of names) {
    const found = resources.withSlots(each);
    const holders = shownHolders(found, EXPLAIN_PARTIES_MAX);
    const nested = holders.map(({ request }) => take(nestedWaits.inside(request), BLOCKED_BY_MAX));
    const state = explainHolders(
      found,
      holders,
      nested,
      nameState(resources, each, EXPLAIN_PARTIES_MAX, epochMs),
    );
    explained.push({ ...state, external: external(each) });
    parties += state.held.length + state.waiting.length;
    if (explained.length === namesMax || parties >= LIST_PAGE_PARTIES_MAX) break;
    for (const next of nested.flat().flatMap((waiter) => [...namesOf(waiter)])) names.add(next);
    for (const next of blockingNames(found, holders, visited)) names.add(next);
  }
  return explained;
}

function explainHolders(
  found: readonly Resource[],
  holders: readonly QueueEntry[],
  nestedByHolder: readonly (readonly Waiter[])[],
  state: NameState,
): Omit<ExplainedName, "external"> {
  const waiters = take(pendingEntries(found), EXPLAIN_PARTIES_MAX);
  const blockers = (waiter: QueueEntry) => {
    return isFreeHere(waiter) ? blockersOf(waiter.request) : blockersAt(waiter);
  };
  return {
    ...state,
    held: state.held.map((party, index): ExplainedHolder => {
      const conversion = holders[index]?.request.conversion;
      const nested = refs(nestedByHolder[index]?.flatMap(waitEntriesOf) ?? []);
      return {
        ...party,
        ...conversion && { blockedBy: refs(blockersOf(conversion)) },
        ...nested.length > 0 && { nested },
      };
    }),
    waiting: state.waiting.map((party, index): ExplainedWaiter => {
      return { ...party, position: index + 1, blockedBy: refs(blockers(waiters[index] as QueueEntry)) };
    }),
  };
}

/** Whether the waiter has no blocker on this name, and so must be waiting for another of its names. */
function isFreeHere(waiter: QueueEntry): boolean {
  return blockersAt(waiter).next().done === true;
}

/** Yields the entries that `nameState` counts as holders. */
function* heldEntries(found: readonly Resource[]): Generator<QueueEntry> {
  for (const { held } of found) yield* held;
}

function refs(entries: Iterable<QueueEntry>): PartyRef[] {
  const found = new Set<LockRequest>();
  for (const { request } of entries) {
    found.add(request);
    if (found.size === BLOCKED_BY_MAX) break;
  }
  return [...found].map(({ session, id }) => ({ session: session.publicId, request: id }));
}

/**
 * Yields the names to explain next: those that the holders are waiting for, and those of waiters that are
 * only blocked elsewhere. A holder's waits are the waits of its owner or, since most programs set no owner,
 * the ownerless waits of its session. `visited` avoids rescanning an owner or session, which may have
 * thousands of waits.
 */
function* blockingNames(
  found: readonly Resource[],
  holders: readonly QueueEntry[],
  visited: Set<SessionLocks | string>,
): Generator<string> {
  for (const waiter of take(pendingEntries(found), EXPLAIN_PARTIES_MAX)) {
    if (isFreeHere(waiter)) yield* namesOf(waiter.request);
  }
  const sessions: SessionLocks[] = [];
  for (const { request } of holders) {
    const { session, owner } = request;
    const actor = owner === undefined ? session : `${session.id} ${owner}`;
    if (visited.has(actor)) continue;
    visited.add(actor);
    if (owner === undefined) sessions.push(session);
    else for (const waiter of waitsOf(request)) yield* namesOf(waiter);
  }
  for (const { waiterCount, requests } of sessions) {
    if (waiterCount === 0) continue;
    for (const request of requests.values()) {
      if (request.command.owner === undefined) {
        for (const waiter of waitsOf(request)) yield* namesOf(waiter);
      }
    }
  }
}

function* namesOf(waiter: Waiter): Generator<string> {
  if (waiter instanceof Conversion) yield waiter.entry.resource.name;
  else for (const { resource } of waiter.entries) yield withoutSlot(resource.name);
}
