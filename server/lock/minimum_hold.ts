/**
 * Minimum holds. If a lock is released or its session ends too early, the lock is *kept*: it becomes a lease
 * without a key, which nobody can renew or release, and whose TTL is the rest of the minimum hold. Like every
 * lease it has a session of its own, so its former session is done with it.
 *
 * @module
 */
import type { SessionId } from "./commands.ts";

/** Returns the id of a kept lock's session. `serial` must be unique within the lock table. */
export function keptSessionId(former: SessionId, serial: number): SessionId {
  return `${former}.${serial}` as SessionId;
}

/** Whether a session id is a {@link keptSessionId}. Other ids contain no dot. */
export function isKeptSession(id: string): boolean {
  return id.includes(".");
}

/** Returns the session id that clients see: for a kept lock, that of its former holder. */
export function publicSessionId(id: string): string {
  return isKeptSession(id) ? id.slice(0, id.indexOf(".")) : id;
}
