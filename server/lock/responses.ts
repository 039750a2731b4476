/**
 * Builds what a lock table reports: effects for sessions, and lock events for watches.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { BLOCKED_BY_MAX, CYCLE_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type {
  CycleParty,
  Fenced,
  HeldLock,
  HistoryBlocker,
  LossReason,
  Party,
} from "../../client/protocol/messages.ts";
import { durationText } from "../../client/protocol/duration.ts";
import { clientText, limitText } from "../../client/protocol/text.ts";
import type { Admitter } from "./admission.ts";
import type {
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
import { endingOf } from "./observer.ts";
import { pathAt, publicGrants } from "./paths.ts";
import { isSubtreeName, slotOf, withoutSlot, withoutSubtreeSuffix } from "./internal_names.ts";
import { retryAfterMs } from "./retry_after.ts";
import { limitFor, publicName } from "./slots.ts";
import {
  Conversion,
  type LockRequest,
  type QueueEntry,
  requestOf,
  type Resource,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { blockersOf, type Cycle, type CycleStep, SEARCH_STEPS_MAX } from "./wait_graph.ts";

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
  blocked(waiter: Waiter, code: "BUSY" | "TIMEOUT", now: number): Ending {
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
    const limit = limitFor(requestOf(waiter));
    const reasons = limit ? [limitText(limit.slots, limit.by)] : [];
    if (blockedBy.length > 0) reasons.push(describeBlockers(blockedBy, session));
    else if (!limit) reasons.push(isPending ? "the store has not responded yet" : describeNoBlocker(waiter));
    const retryAfter = retryAfterMs(waiter, now);
    const message = `${errorPrefix(waiter)}: ${reasons.join(", and ")}.${retryAdvice(retryAfter)}`;
    const blockedAt = [...new Set(names.map(withoutSlot))];
    return this.#refuseWaiter(waiter, {
      code,
      message,
      blockedBy,
      blockedAt,
      limit: limit?.slots,
      retryAfter,
    });
  }

  /** Describes the first holder or waiter that blocks a request, and the limit, for the history. */
  firstBlocker(waiter: Waiter): HistoryBlocker | undefined {
    const limit = limitFor(requestOf(waiter));
    const limited = limit && { limit: limit.slots, limitedBy: limit.by };
    for (const { request: { session, command, client }, resource, token } of blockersOf(waiter)) {
      const name = pathAt(command, resource.name) ?? withoutSlot(resource.name);
      return { name, session: session.publicId, client, token: token || undefined, ...limited };
    }
    return limited && { name: requestOf(waiter).command.names[0]!, session: "", ...limited };
  }

  /**
   * Refuses a request at its deadline. A try-lock (`waitMs` 0) only times out when the store is slow, so the
   * name may well be free and the error is STORE_UNAVAILABLE.
   */
  timedOut(waiter: Waiter, waitMs: number, now: number): Ending {
    if (waitMs > 0) return this.blocked(waiter, "TIMEOUT", now);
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

export function errorPrefix(waiter: Waiter): string {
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

function waiterFields({ command: { slots, take = slots && 1, priority } }: LockRequest): Partial<Party> {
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
export function keptUntilOf(lock: LockRequest, epochMs: number): number | undefined {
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

/**
 * Rebuilds the message of a refusal without naming other clients. `omission` is a sentence that says why.
 */
export function briefMessage({ cycle, limit, retryAfter }: Refused, omission: string): string {
  const busy = limit === undefined ? "held or requested by others" : limitText(limit);
  const why = cycle ? "deadlock detected" : `it is ${busy}`;
  return `Cannot grant the lock: ${why}.${retryAdvice(retryAfter)} ${omission}`;
}

function retryAdvice(retryAfterMs: number | undefined): string {
  if (retryAfterMs === undefined) return "";
  const unitMs = retryAfterMs > 120_000 ? 60_000 : 1_000;
  const time = durationText(Math.ceil(retryAfterMs / unitMs) * unitMs);
  return ` A minimum hold keeps it locked. Retry in ${time}.`;
}

/** Explains why a request that nothing in the table blocks was not granted. */
function describeNoBlocker(waiter: Waiter): string {
  const isPresent = requestOf(waiter).session.presence === "present";
  return isPresent ? "held by another process" : "this client was disconnected or did not respond";
}

/** Summarizes a request's blockers, of which there is at least one, for an error message. */
function describeBlockers(blockedBy: readonly Party[], session: string): string {
  const first = blockedBy[0]!;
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
export function describeRequest(
  { command: { names: all, paths: names = all, mode, slots, take = 1 } }: Pick<LockRequest, "command">,
): string {
  if (slots !== undefined) return `${take} of ${slots} slots of "${names[0]}"`;
  const shown = names.slice(0, 2).join('", "');
  return `"${shown}"${names.length > 2 ? ` and ${names.length - 2} more` : ""} in ${mode} mode`;
}
