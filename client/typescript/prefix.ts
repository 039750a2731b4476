/**
 * Implements the `prefix` option. Names are translated where requests are sent and messages are received, so
 * the rest of the client only sees the application's names.
 *
 * @module
 */
import { type Fields, isFields } from "../protocol/codec.ts";
import type { Operation } from "../protocol/messages.ts";
import { takesPattern } from "../protocol/operations.ts";
import { escapePrefix } from "../protocol/pattern.js";

/** Prepends `prefix` to each lock name, pattern, name prefix and cursor of a valid request, in place. */
export function addPrefix(prefix: string, request: Record<string, unknown>): Fields {
  if (Array.isArray(request.names)) request.names = request.names.map((name) => prefix + name);
  if (request.name !== undefined) {
    request.name = (takesPattern(request.op as Operation) ? escapePrefix(prefix) : prefix) + request.name;
  }
  for (const field of request.prefix === undefined ? [] : ["prefix", "after"]) {
    if (request[field] !== undefined) request[field] = prefix + request[field];
  }
  return request;
}

/** The objects in which `name` and `path` are not lock names. */
const WITHOUT_LOCK_NAMES = ["client", "server", "servers", "etcdMembers", "postgres", "labels"];

/**
 * Removes `prefix` from each lock name in a server message, in place. Names outside the prefix, which a wait
 * chain can lead to, stay complete.
 */
export function removePrefix(prefix: string, message: unknown): void {
  if (Array.isArray(message)) return message.forEach((each) => removePrefix(prefix, each));
  if (!isFields(message)) return;
  // The name in a row of `top` is a pattern.
  const start = "longestWait" in message ? escapePrefix(prefix) : prefix;
  for (const [field, value] of Object.entries(message)) {
    const isName = field === "name" || field === "path" ||
      (field === "next" && ("names" in message || "jobs" in message));
    if (isName && typeof value === "string" && value.startsWith(start)) {
      Object.assign(message, { [field]: value.slice(start.length) });
    } else if (!WITHOUT_LOCK_NAMES.includes(field)) removePrefix(prefix, value);
  }
}
