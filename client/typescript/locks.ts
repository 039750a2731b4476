/**
 * The set of locks in a session.
 *
 * @module
 */
import { keepingAlive } from "./clock.ts";
import type { SentRequest } from "./connection.ts";
import { LockLostError, type LossDetails, rejection, withCallerStack } from "./errors.ts";
import type { AcquireOptions, Lock } from "./lock.ts";
import { BriefWaits, waitOrCancel } from "./response_waits.ts";
import { type LockSession, SessionLock } from "./session_lock.ts";
import { TransientMap } from "./transient_map.ts";
import type { InMs } from "../protocol/duration.ts";
import type { GrantResponse, HelloResponse, Push } from "../protocol/messages.ts";

/** The locks of one session, by id. Acquires locks and routes server pushes to them. */
export class Locks {
  readonly session: LockSession;
  /**
   * The locks whose callback or `await using` block is running, by id. They remain here when they are lost.
   */
  readonly inUse: TransientMap<number, Lock> = new TransientMap();
  onWorkStopped: (id: number) => void = () => {};
  readonly briefWaits: BriefWaits;
  readonly #locks = new TransientMap<number, SessionLock>();

  constructor(session: LockSession) {
    this.session = session;
    this.briefWaits = new BriefWaits(session);
  }

  /** The number of locks, including those that are being released. */
  get size(): number {
    return this.#locks.size;
  }

  ids(): Iterable<number> {
    return this.#locks.keys();
  }

  has(id: number): boolean {
    return this.#locks.has(id);
  }

  /** Returns the milliseconds until the first of the held locks is lost, unless it is renewed. */
  remainingMs(): number {
    let minMs = Infinity;
    for (const lock of this.#locks.values()) minMs = Math.min(minMs, lock.remaining() || Infinity);
    return minMs;
  }

  /**
   * Sends an acquire request. On abort, rejects once the server confirms the cancellation or {@link
   * RESPONSE_MS} passes, and releases any lock granted in the meantime. While disconnected, an abort rejects
   * immediately and the cancel is sent after the resume.
   *
   * @throws {ConnectionError} if `wait` expires and the server does not respond.
   * @throws {LockError} `NOT_HELD` if the lock was granted but ended before the caller received it.
   */
  async acquire(fields: Pick<InMs<AcquireOptions>, "wait">, options: InMs<AcquireOptions>): Promise<Lock> {
    const { ttl = Infinity, maxHold = Infinity, signal } = options;
    signal?.throwIfAborted();
    const { clock, requests } = this.session;
    const sentMs = clock.now();
    const { id, response } = requests.send("acquire", fields, (grant: GrantResponse) => {
      const nowMs = clock.now();
      // Counting from `sentMs` charges the wait to the lock. A renewal restores the TTL but not `maxHold`,
      // hence the tighter threshold for `maxHold`.
      const isLate = nowMs - sentMs > Math.min(ttl / 3, maxHold / 100) || this.session.needsPing();
      const lock = new SessionLock(grant, this, options, {
        sinceMs: isLate ? nowMs : sentMs,
        requestedMs: sentMs,
      });
      this.#locks.set(lock.id, lock);
      lock.delegateRenewal();
      // After a long wait, the client cannot tell when the lock was granted. Renew it to learn the remaining
      // time from a known starting point, once the messages that have arrived with the grant are processed.
      return isLate ? Promise.resolve(lock).then(() => keepingAlive(clock, this.#confirmed(lock))) : lock;
    });
    const wasSent = requests.has(id);
    if (fields.wait !== undefined || signal) {
      response.catch(() => this.session.abandon(id));
      const pending = { id, response };
      const withdraw = () => this.#withdraw(pending);
      const end = await waitOrCancel(this.session, pending, { wait: fields.wait, signal, withdraw });
      if (end) throw end.reason;
    }
    try {
      return (await keepingAlive(clock, response)).handOver();
    } catch (error) {
      if (fields.wait === undefined && !signal) this.session.abandon(id);
      throw wasSent ? withCallerStack(error as Error) : error;
    }
  }

  /** Routes a server push to its lock. */
  onPush(push: Push & { readonly lock: number }): void {
    const lock = this.#locks.get(push.lock);
    switch (push.push) {
      case "lost":
        lock?.lose(push.reason, { why: push.why });
        this.forget(push.lock);
        break;
      case "expiring":
        lock?.expiring();
        break;
      case "yield":
        lock?.yieldTo(push.by);
        break;
    }
  }

  /** Reconciles the locks after a resume. Any lock that the server does not list has ended. */
  onResumed({ locks: held = [], lost = [] }: HelloResponse): void {
    const heldById = new Map(held.map((each) => [each.lock, each]));
    for (const [id, lock] of this.#locks) {
      const now = heldById.get(id);
      const loss = lost.find(({ lock }) => lock === id);
      if (!lock.held && !lock.isKept && !loss) {
        // Retry a failed release. A release that is merely unanswered has already been resent.
        void lock.releaseNow();
      } else if (!now) {
        lock.lose(loss?.reason ?? "session", { why: loss?.why });
        this.forget(id);
      } else if (lock.held) lock.resumed(now);
    }
    this.forEach((lock) => lock.delegateRenewal());
  }

  forEach(run: (lock: SessionLock) => void): void {
    for (const lock of this.#locks.values()) run(lock);
  }

  /** Marks all locks as lost with their session. */
  loseAll(details: LossDetails): void {
    this.forEach((lock) => lock.lose("session", details));
    this.#locks.clear();
    this.briefWaits.stopIfIdle();
  }

  /** Signals all locks as lost because the client is closing, but keeps those that are in use. */
  keepInUse(details: LossDetails): void {
    for (const [id, lock] of [...this.#locks]) {
      if (this.inUse.has(id)) lock.keep(details);
      else this.drop(id, details);
    }
  }

  /** Stops renewing and tracking a lock, which the caller must cancel. A pending release counts as done. */
  drop(id: number, details: LossDetails): void {
    const lock = this.#locks.get(id);
    lock?.limitLossReasons([]);
    lock?.lose("session", details);
    this.forget(id);
  }

  /** Removes a lock that has ended. */
  forget(id: number): void {
    this.#locks.delete(id);
  }

  /** Cancels an acquire, and releases the lock if it was already granted. */
  async #withdraw(pending: SentRequest<SessionLock>): Promise<void> {
    const [cancel, result] = await this.session.requests.withdraw(pending);
    this.forget(pending.id);
    if (result.status === "rejected") return;
    // A successful cancel also releases the lock on the server.
    if (cancel.status === "fulfilled") result.value.markCancelled();
    else await result.value.releaseQuietly();
  }

  /** Confirms a delayed grant by renewing the lock and, if necessary, the session's timers. */
  async #confirmed(lock: SessionLock): Promise<SessionLock> {
    try {
      if (this.session.needsPing()) await this.session.ping();
      await lock.retryOnOutage(() => lock.renew());
      lock.assertHeld();
      return lock;
    } catch (error) {
      await lock.releaseQuietly();
      // The caller never received the lock, so report an outage rather than a lost lock.
      if (this.session.end) throw this.session.end;
      if (!(error instanceof LockLostError) || error.reason !== "store") throw error;
      throw rejection({ code: "STORE_UNAVAILABLE", message: error.message, cause: error });
    }
  }
}
