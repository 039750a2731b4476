/**
 * Keeps locks from being granted to waiters whose client may be dead [P-206]. Such a grant would block the
 * name for the rest of the session's grace period, which is ten minutes for a job.
 *
 * This module decides when a session changes its `Presence`, and the lock table does the rest. Being passed
 * is always safe, so these times only weigh the order of a queue against the delay of the other waiters.
 *
 * @module
 */
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { Store } from "../store/store.ts";
import type { Session } from "./session.ts";

/** A client with a grace period pings at least every 3 s [P-17]. Other clients respond to our ping. */
const SILENCE_MS = 5_000;
/** How long an absent waiter holds up its queues. An ordinary reconnect takes less. */
const HOLD_UP_MS = 5_000;
/** The same after a takeover or an outage, when clients are backing off, and all of them resume at once. */
const HOLD_UP_AFTER_OUTAGE_MS = 10_000;
const CHECK_INTERVAL_MS = 500;
/** A check that is this late shows that the daemon was not running, so resumes may be waiting unread. */
const SUSPENDED_MS = 1_000;

export interface AbsentWaitersOptions {
  readonly store: Pick<Store, "table" | "available">;
  readonly timers: Timers;
}

export class AbsentWaiters {
  readonly #store: AbsentWaitersOptions["store"];
  readonly #timers: Timers;
  /** The sessions that may have waits in a queue, and when those are passed. Infinity while present. */
  readonly #passAtMs = new Map<Session, number>();
  readonly #task: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#check(now) };

  constructor({ store, timers }: AbsentWaitersOptions) {
    this.#store = store;
    this.#timers = timers;
  }

  /** Starts watching a connected session that has a wait. */
  onWait(session: Session, now: number): void {
    if (!this.#passAtMs.has(session)) this.#watch(session, Infinity, now);
  }

  /** Stops granting to a session whose client has disconnected or is silent. */
  onAbsent(session: Session, now: number): void {
    const { locks, proxy } = session;
    // A proxied session only tries locks, and its proxy is there to receive the result.
    if (locks.waiterCount === 0 || locks.presence !== "present" || proxy !== undefined) return;
    this.#store.table.suspendWaits(locks);
    this.#watch(session, now + HOLD_UP_MS, now);
  }

  /** Handles a sign that the client is alive. Its waits may be granted or refused during this call. */
  onPresent(session: Session, now: number): void {
    this.#watch(session, Infinity, now);
    this.#store.table.resumeWaits(session.locks, now);
  }

  /** Gives the absent clients more time, because they could not resume their sessions until now. */
  onOutageOver(now: number): void {
    for (const [session, passAtMs] of this.#passAtMs) {
      if (passAtMs < Infinity) this.#passAtMs.set(session, now + HOLD_UP_AFTER_OUTAGE_MS);
    }
  }

  /** Stops watching a session. */
  forget(session: Session): void {
    this.#passAtMs.delete(session);
    if (this.#passAtMs.size === 0) this.#timers.set(this.#task, Infinity);
  }

  #watch(session: Session, passAtMs: number, now: number): void {
    if (this.#passAtMs.size === 0) this.#timers.set(this.#task, now + CHECK_INTERVAL_MS);
    this.#passAtMs.set(session, passAtMs);
  }

  #check(now: number): void {
    if (!this.#store.available || now - this.#task.dueMs > SUSPENDED_MS) this.onOutageOver(now);
    this.#timers.set(this.#task, now + CHECK_INTERVAL_MS);
    for (const [session, passAtMs] of this.#passAtMs) {
      if (session.locks.waiterCount === 0) this.forget(session);
      else if (passAtMs === Infinity) this.#checkSilence(session, now);
      else if (now >= passAtMs) {
        this.forget(session);
        this.#store.table.passWaits(session.locks, now);
      }
    }
  }

  /** A host that has died closes no connection. */
  #checkSilence(session: Session, now: number): void {
    const { listener } = session;
    if (!listener?.heartbeat || now - (listener.lastHeardMs ?? now) < SILENCE_MS) return;
    this.onAbsent(session, now);
    listener.ping?.();
  }
}
