/**
 * Describes local requests: as responses for their clients, and as values for their keys in etcd.
 *
 * @module
 */
import type { ErrorCode } from "../../../client/protocol/codes.ts";
import type { Fenced, HeldLock } from "../../../client/protocol/messages.ts";
import { assert } from "../../runtime/assert.ts";
import type { Command, Effect, EffectSink, Granted, Refused } from "../../lock/commands.ts";
import { publicGrants } from "../../lock/paths.ts";
import { Responder, termsOf, wallTime } from "../../lock/responses.ts";
import { publicName } from "../../lock/slots.ts";
import { type EtcdFault, TRANSACTION_LIMITS } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import { type RequestValue, requestValue } from "./entries.ts";
import type { LocalRequest } from "./requests.ts";

/** Builds an error response. */
export function refused({ session, request }: Command, code: ErrorCode, message: string): Refused {
  return { type: "refused", session, request, code, message };
}

/** Builds the response to a command on a lock that the session does not hold. */
export function notHeld(command: Command, what: string): Refused {
  return refused(command, "NOT_HELD", `Cannot ${what}: this session does not hold it.`);
}

/** Builds the response to a command that etcd rejected or did not respond to. */
export function unavailable(command: Command, what: string, fault?: EtcdFault): Refused {
  const why = fault?.reason === "no-space"
    ? "etcd's database is full"
    : fault?.message ?? "etcd is not responding";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}.`);
}

/** Builds the response to an acquire whose transaction exceeds one of etcd's limits. */
export function tooLarge(command: Command, what: string, { message }: EtcdFault): Refused {
  const flags = Object.entries(TRANSACTION_LIMITS).map(([flag, value]) => `--${flag}=${value}`).join(" ");
  const advice = `Request fewer names or slots at once, or start etcd with ${flags}`;
  return refused(
    command,
    "LIMIT",
    `Cannot ${what}: the request is too large for etcd (${message}). ${advice}.`,
  );
}

/** Builds the response to a command that timed out although etcd is responding to other calls. */
export function storeBusy(command: Command, what: string): Refused {
  const why = "etcd is slow or overloaded. Retry later";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}.`);
}

/** Builds the response to a granted acquire. `epochMs` is the wall clock at monotonic zero. */
export function granted(request: LocalRequest, epochMs: number): Granted {
  const { session, id, reportedMode: mode, places, endsMs, wanted, sinceMs } = request;
  const expires = wallTime(endsMs, epochMs);
  const fenced = places.map(({ name, token, value }) => {
    return { ...publicName(name, wanted), token, ...(value ? { value } : {}) };
  });
  return {
    type: "granted",
    session: session.id,
    request: id,
    mode,
    fenced: fenced as unknown as readonly [Fenced, ...Fenced[]],
    ...(expires === undefined ? {} : { expires }),
    ...termsOf(wanted, epochMs + sinceMs),
  };
}

/** Describes a lock for its own client. */
export function heldLock(request: LocalRequest, epochMs: number): HeldLock {
  const { id, reportedMode: mode, place, places, endsMs, wanted, sinceMs } = request;
  const expires = wallTime(endsMs, epochMs);
  const all = publicGrants(places.map(({ name, token }) => ({ ...publicName(name, wanted), token })));
  return {
    lock: id,
    ...publicName(place.name, wanted),
    mode,
    token: place.token,
    ...(expires === undefined ? {} : { expires }),
    ...(all ? { all } : {}),
    ...termsOf(wanted, epochMs + sinceMs),
  };
}

/** Returns a responder for the mirror's requests. The mirror has every holder, so none is external. */
export function responderOf(time: ClusterTime, emit: EffectSink): Responder {
  const claims = { available: true, outsideHolder: () => undefined };
  return new Responder(emit, { epochMs: () => time.epochMs, claims });
}

/** Returns the refusal that `refuse` would emit, so that it can be sent once the wait has been withdrawn. */
export function refusalFrom(time: ClusterTime, refuse: (responder: Responder) => void): Refused {
  const effects: Effect[] = [];
  refuse(responderOf(time, (effect) => effects.push(effect)));
  const [refusal] = effects;
  assert(refusal?.type === "refused", "the responder emits a refusal");
  return refusal;
}

/** Returns the up-to-date value of a lock's key. */
export function currentValue(lock: LocalRequest, time: ClusterTime): { readonly value: RequestValue } {
  const { token, created } = lock.place;
  return { value: lockValue(lock, time, token === created ? undefined : token) };
}

/** Builds the value of a lock's key. Pass `token` only if it differs from the key's create revision. */
export function lockValue(lock: LocalRequest, time: ClusterTime, token: number | undefined): RequestValue {
  const { wanted, ttlMs, sinceMs, endsMs, isKept } = lock;
  return requestValue({ ...wanted, ttlMs: ttlMs === Infinity ? undefined : ttlMs }, {
    ...time.momentAt(sinceMs),
    lifeMs: endsMs === Infinity ? undefined : endsMs - sinceMs,
    heldMs: wanted.maxHoldMs === undefined ? undefined : Math.floor(time.now - sinceMs),
    token,
    isKept: isKept || undefined,
  });
}
