/**
 * What the locks of sessions and leases have in common between a validated request and the lock table.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Checked } from "../../client/protocol/messages.ts";
import type { OPERATIONS } from "../../client/protocol/operations.ts";
import type { Acquire, Convert, SessionId } from "../lock/commands.ts";
import { namesOfPaths, validatePaths } from "../lock/paths.ts";
import type { LockTable } from "../lock/table.ts";
import { SHUTTING_DOWN } from "../runtime/refusal.ts";

/** The fields of a request for a lock or a lease. */
export type LockFields = Omit<Checked<"acquire">, "id" | "op">;

interface GraceLimit {
  readonly graceMsMax: number;
}

/** Returns the error for a request that is well-formed, but that this server cannot grant to anybody. */
export function checkLockFields({ names, tree, atLeast }: LockFields, limits: GraceLimit): Fault | undefined {
  const invalid = tree ? validatePaths(names) : undefined;
  if (invalid === undefined) return checkMinimumHold(atLeast, limits);
  return { code: "BAD_REQUEST", message: `Cannot lock "${names[0]}": ${invalid}.` };
}

export function checkMinimumHold(
  atLeastMs: number | undefined,
  { graceMsMax }: GraceLimit,
): Fault | undefined {
  if (atLeastMs === undefined || atLeastMs <= graceMsMax) return undefined;
  const message = `The minimum hold of ${atLeastMs} ms exceeds the server's --grace-max (${graceMsMax} ms).`;
  return { code: "LIMIT", message };
}

/** A draining daemon waits for its holders, so a conversion may succeed but must not wait. */
export function convertDuringDrain(table: LockTable, convert: Convert, now: number): void {
  if (convert.waitMs === 0) return table.convert(convert, now);
  table.convert({ ...convert, ifBlocked: SHUTTING_DOWN }, now);
  // It could still be waiting for an external program.
  table.refuseWaits([table.sessions.get(convert.session)!], SHUTTING_DOWN, now);
}

/** Translates a request for the lock table. An option that is missing on either side is a type error. */
export function toAcquire(
  session: SessionId,
  id: number,
  request: LockFields,
  lease?: Pick<Acquire, "isKeyGenerated" | "creator">,
): Acquire & Required<Pick<Acquire, TableField>> {
  const { names, tree, slots } = request;
  return {
    session,
    request: id,
    names: tree ? namesOfPaths(names) : names,
    mode: request.mode,
    paths: tree ? names : undefined,
    take: request.take ?? request.any,
    slots,
    waitMs: request.wait ?? Infinity,
    owner: request.owner,
    enclosing: request.enclosing,
    reason: request.reason,
    labels: request.labels,
    ttlMs: request.ttl,
    maxHoldMs: request.maxHold,
    yieldNotice: request.yield,
    atLeastMs: request.atLeast,
    priority: request.priority,
    supersedes: request.supersede,
    kind: request.kind,
    isKeyGenerated: lease?.isKeyGenerated,
    creator: lease?.creator,
  };
}

/** The field of {@link Acquire} that carries each option of a lock. The journal saves all of them. */
type TableField = {
  name: "names";
  names: "names";
  mode: "mode";
  tree: "paths";
  any: "take";
  slots: "slots";
  take: "take";
  wait: "waitMs";
  owner: "owner";
  enclosing: "enclosing";
  reason: "reason";
  labels: "labels";
  ttl: "ttlMs";
  maxHold: "maxHoldMs";
  yield: "yieldNotice";
  atLeast: "atLeastMs";
  priority: "priority";
  supersede: "supersedes";
  kind: "kind";
}[Exclude<keyof typeof OPERATIONS.acquire.fields, "traceparent">];
