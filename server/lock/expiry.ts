/**
 * Lock expiry for every store: the TTL, the maximum hold, and the warning that precedes either.
 *
 * @module
 */
import type { Heap } from "../runtime/deadlines.ts";
import type { EffectSink } from "./commands.ts";
import type { LockRequest } from "./request.ts";

/** A holder gets an expiry warning when this fraction of its TTL or maximum hold remains. */
const WARNING_FRACTION = 1 / 3;

/** What {@link Expiry} needs from the lock table. */
export interface ExpiryHost {
  /** The table passes each lock that it takes from this heap to {@link Expiry.onDue}. */
  readonly deadlines: Pick<Heap<LockRequest>, "add" | "remove">;
  readonly emit: EffectSink;
  lose(lock: LockRequest, reason: "expired" | "max-hold", now: number): void;
}

/**
 * Schedules and handles the deadlines of held locks. A lock's `dueMs` is first its warning, then its expiry.
 */
export class Expiry {
  readonly #host: ExpiryHost;

  constructor(host: ExpiryHost) {
    this.#host = host;
  }

  /** Restarts the TTL after a grant or renewal, but never beyond the maximum hold or `latestMs`. */
  restart(lock: LockRequest, now: number, latestMs = Infinity): void {
    this.#schedule(lock, Math.min(now + lock.ttlMs, maxHoldEndMs(lock), latestMs), now);
  }

  /** Restores an expiry time that a previous daemon saved. */
  restore(lock: LockRequest, endsMs: number, now: number): void {
    // Both times were rounded when saved, so treat an expiry within 1 ms of the maximum hold as equal to it.
    const lastMs = maxHoldEndMs(lock);
    this.#schedule(lock, endsMs > lastMs - 1 ? lastMs : endsMs, now);
  }

  /** Expires a lock, or warns the holder that it is about to expire. */
  onDue(lock: LockRequest, now: number): void {
    const { endsMs, command: { session, request: id } } = lock;
    if (lock.dueMs < endsMs) {
      // Reschedule even if the lock is already overdue, so that deadlines are handled in order.
      lock.dueMs = endsMs;
      this.#host.deadlines.add(lock);
      if (now >= endsMs) return;
      this.#host.emit({ type: "expiring", session, lock: id, expiresInMs: Math.round(endsMs - now) });
    } else this.#host.lose(lock, endsMs === maxHoldEndMs(lock) ? "max-hold" : "expired", now);
  }

  #schedule(lock: LockRequest, endsMs: number, now: number): void {
    this.#host.deadlines.remove(lock);
    lock.dueMs = lock.endsMs = endsMs;
    if (endsMs === Infinity) return;
    const { ttlMs, command: { maxHoldMs = Infinity } } = lock;
    lock.dueMs = Math.max(now, endsMs - Math.min(ttlMs, maxHoldMs) * WARNING_FRACTION);
    this.#host.deadlines.add(lock);
  }
}

/** Returns when a lock reaches its maximum hold, or Infinity. */
export function maxHoldEndMs({ sinceMs, command: { maxHoldMs = Infinity } }: LockRequest): number {
  return sinceMs + maxHoldMs;
}

/** Returns when a lock's minimum hold ends, or -Infinity. */
export function minimumHoldEndMs(
  { sinceMs, command: { atLeastMs, atLeastFromMs = 0 } }: LockRequest,
): number {
  return atLeastMs ? sinceMs + atLeastFromMs + atLeastMs : -Infinity;
}
