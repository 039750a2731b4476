/**
 * Decides whether a client may make a request. `OPERATIONS` names the permission of each operation, and the
 * request's fields say what it is needed for: names, a prefix, a pattern or the whole daemon.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Operation } from "../../client/protocol/messages.ts";
import { OPERATIONS, type OperationSchema, takesPattern } from "../../client/protocol/operations.ts";
import { NamePattern } from "../../client/protocol/pattern.js";
import { displayName, subtreeName } from "../lock/internal_names.ts";
import { assert } from "../runtime/assert.ts";
import { type Access, OPEN_ACCESS, type Permission, WHOLE_DAEMON } from "./access.ts";

export type Denial = Fault<"DENIED">;

/** The fields of a request that its permission depends on. */
export interface Scope {
  readonly op: Operation;
  readonly name?: string | undefined;
  readonly names?: readonly string[] | undefined;
  readonly tree?: boolean | undefined;
  readonly prefix?: string | undefined;
}

/** Verbs for error messages, where the operation's name does not read well after "Cannot". */
const VERBS: Readonly<Partial<Record<Operation, string>>> = {
  acquire: "lock",
  lease: "lock",
  who: "inspect",
  history: "read the history of",
  top: "read the history of",
  overview: "read the history of",
  jobs: "list jobs",
  blockers: "list the blockers of",
  registerJob: "register job",
  pauseJob: "pause job",
  resumeJob: "resume job",
  removeJob: "remove job",
  setLimit: "limit",
  clearLimit: "clear the limit of",
};

/** Returns the permission that an operation requires, or undefined if it concerns only the caller's locks. */
export function permissionOf(op: Operation): Permission | undefined {
  const schema: OperationSchema = OPERATIONS[op];
  return schema.permission;
}

/** Returns an error unless `access` permits the request. */
export function denialOf(access: Access, request: Scope): Denial | undefined {
  if (access.allows === OPEN_ACCESS.allows) return undefined;
  const { op, prefix } = request;
  const permission = permissionOf(op);
  if (permission === undefined) return undefined;
  const lacks = `lacks the ${permission} permission`;
  if (permission === "admin" || permission === "monitor") {
    return allowsOnDaemon(access, permission) ? undefined : deny(access, `run "${op}"`, lacks);
  }
  const verb = VERBS[op] ?? op;
  if (prefix !== undefined && !access.allowsUnderPrefix(permission, prefix)) {
    return deny(access, `${verb} "${prefix}*"`, `${lacks} for this prefix`);
  }
  if (prefix !== undefined && request.name === undefined) return undefined;
  const denied = namesOf(request).find((name) => {
    if (!takesPattern(op)) return !access.allows(permission, name);
    // A pattern needs the permission for some name only, because the results omit the other names.
    const pattern = new NamePattern(name);
    if (pattern.exactName !== undefined) return !access.allows(permission, pattern.exactName);
    return !access.allowsUnderPrefix(permission, pattern.prefix);
  });
  if (denied === undefined) return undefined;
  return deny(access, `${verb} "${displayName(denied)}"`, `${lacks} for this name`);
}

/** Whether `access` has a permission that applies to the whole daemon. */
export function allowsOnDaemon(access: Access, permission: "admin" | "monitor"): boolean {
  return access.allows(permission, WHOLE_DAEMON) || access.allows("admin", WHOLE_DAEMON);
}

/** Metrics reveal the load, so they require the monitor permission, or the read permission for some name. */
export function denialOfScrape(access: Access): Denial | undefined {
  if (allowsOnDaemon(access, "monitor") || access.allowsUnderPrefix("read", "")) return undefined;
  return deny(
    access,
    "read metrics",
    "needs the monitor permission, or the read permission on at least one name",
  );
}

function namesOf({ op, name, names, tree }: Scope): readonly string[] {
  if (names) return tree ? [...names, ...names.map(subtreeName)] : names;
  assert(name !== undefined, `the permission for "${op}" has a scope`);
  return [name];
}

function deny({ subject, ended }: Access, action: string, lack: string): Denial {
  return { code: "DENIED", message: `Cannot ${action}: ${ended ?? `${subject} ${lack}`}.` };
}
