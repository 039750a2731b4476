/**
 * Decides which commands a lock table refuses, because of its limits or the state of a lock.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Quotas } from "../runtime/quotas.ts";
import type { Acquire, Convert } from "./commands.ts";
import { minimumHoldEndMs } from "./expiry.ts";
import { type LockRequest, metadataBytes, type SessionLocks } from "./request.ts";
import { describeRequest, errorPrefix } from "./responses.ts";

/** The limits that a store enforces. */
export interface LockTableLimits {
  /** A session holds at most this many names before a grant, and holds and awaits as many with a wait. */
  readonly locksPerSessionMax: number;
  /** Distinct names in use across all sessions. Absent if the store needs no file per name. */
  readonly lockFilesMax?: number;
  /** Held and awaited names across all sessions, counted once per request. */
  readonly locksMax?: number;
  /** The capacity of the quotas for values and for long names and metadata. */
  readonly dataBytesMax?: number;
}

/** The part of `locksMax` that waits leave to locks. */
const LOCKS_ONLY_FRACTION = 1 / 50;

type SessionUsage = Pick<SessionLocks, "names" | "awaitedNames" | "account">;

/**
 * Checks a new request against the account's quota and the session's limit. `used` counts the names of all
 * sessions. The session's waits do not count, so that a long backlog leaves its other locks alone [P-29].
 */
export function refuseLock(
  session: SessionUsage,
  command: Acquire,
  { locksPerSessionMax }: LockTableLimits,
  used: Quotas,
): Fault | undefined {
  return refuseOverQuota(session, command, used, 0) ??
    refuseOverSessionLimit(session.names - session.awaitedNames, command, locksPerSessionMax);
}

/** Like {@link refuseLock}, for a request that has to wait. */
export function refuseWait(
  session: SessionUsage,
  command: Acquire,
  { locksPerSessionMax, locksMax = 0 }: LockTableLimits,
  used: Quotas,
): Fault | undefined {
  return refuseOverQuota(session, command, used, Math.floor(LOCKS_ONLY_FRACTION * locksMax)) ??
    refuseOverSessionLimit(session.names, command, locksPerSessionMax);
}

function refuseOverQuota(
  { account }: SessionUsage,
  { names }: Acquire,
  used: Quotas,
  spareCount: number,
): Fault | undefined {
  const refusal = used.refusal(account, names.length + spareCount);
  if (refusal === undefined) return undefined;
  return { code: "LIMIT", message: `Cannot lock "${names[0]}": too many locks and waits; ${refusal}.` };
}

function refuseOverSessionLimit(usedCount: number, { names }: Acquire, countMax: number): Fault | undefined {
  if (usedCount + names.length <= countMax) return undefined;
  const message = `Cannot lock "${names[0]}": the session would exceed --locks-per-session-max ` +
    `(${usedCount} of ${countMax} names in use, ${names.length} requested).`;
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
