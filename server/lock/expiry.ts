/**
 * Lock expiry for every store: the TTL, the maximum hold, and the warning that precedes either.
 *
 * @module
 */
import type { Heap, Timed } from "../runtime/deadlines.ts";
import type { Acquire, EffectSink } from "./commands.ts";

/** A holder gets an expiry warning when this fraction of its TTL or maximum hold remains. */
const WARNING_FRACTION = 1 / 3;

/** A held lock. Times are monotonic, or Infinity. `dueMs` is the time of the warning, then of the expiry. */
export interface ExpiringLock extends Timed {
  readonly command: Acquire;
  /** When the lock was granted. */
  readonly sinceMs: number;
  readonly ttlMs: number;
  endsMs: number;
}

/** What {@link Expiry} needs from a store. */
export interface ExpiryHost<T extends ExpiringLock> {
  /** The store passes each lock that it takes from this heap to {@link Expiry.onDue}. */
  readonly deadlines: Pick<Heap<T>, "add" | "remove">;
  readonly emit: EffectSink;
  lose(lock: T, reason: "expired" | "max-hold", now: number): void;
}

/** Schedules and handles the deadlines of a store's held locks. */
export class Expiry<T extends ExpiringLock> {
  readonly #host: ExpiryHost<T>;

  constructor(host: ExpiryHost<T>) {
    this.#host = host;
  }

  /** Restarts the TTL after a grant or renewal, but never beyond the maximum hold or `latestMs`. */
  restart(lock: T, now: number, latestMs = Infinity): void {
    this.#schedule(lock, Math.min(now + lock.ttlMs, maxHoldEndMs(lock), latestMs), now);
  }

  /** Restores an expiry time that a previous daemon saved. */
  restore(lock: T, endsMs: number, now: number): void {
    // Both times were rounded when saved, so treat an expiry within 1 ms of the maximum hold as equal to it.
    const lastMs = maxHoldEndMs(lock);
    this.#schedule(lock, endsMs > lastMs - 1 ? lastMs : endsMs, now);
  }

  /** Expires a lock, or warns the holder that it is about to expire. */
  onDue(lock: T, now: number): void {
    const { endsMs, command: { session, request: id } } = lock;
    if (lock.dueMs < endsMs) {
      // Reschedule even if the lock is already overdue, so that deadlines are handled in order.
      lock.dueMs = endsMs;
      this.#host.deadlines.add(lock);
      if (now >= endsMs) return;
      this.#host.emit({ type: "expiring", session, lock: id, expiresInMs: Math.round(endsMs - now) });
    } else this.#host.lose(lock, endsMs === maxHoldEndMs(lock) ? "max-hold" : "expired", now);
  }

  #schedule(lock: T, endsMs: number, now: number): void {
    this.#host.deadlines.remove(lock);
    lock.dueMs = lock.endsMs = endsMs;
    if (endsMs === Infinity) return;
    const { ttlMs, command: { maxHoldMs = Infinity } } = lock;
    lock.dueMs = Math.max(now, endsMs - Math.min(ttlMs, maxHoldMs) * WARNING_FRACTION);
    this.#host.deadlines.add(lock);
  }
}

/** Returns when a lock reaches its maximum hold, or Infinity. */
export function maxHoldEndMs(
  { sinceMs, command: { maxHoldMs = Infinity } }: {
    readonly sinceMs: number;
    readonly command: Pick<Acquire, "maxHoldMs">;
  },
): number {
  return sinceMs + maxHoldMs;
}
