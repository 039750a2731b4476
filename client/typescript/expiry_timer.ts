/**
 * Client-side tracking of a lock's TTL or a session's lifetime. Schedules renewals, warns before expiry, and
 * expires locally before the server can grant the lock to another client.
 *
 * The client counts from when it _sent_ the request. The server starts counting later, so its deadline is
 * later too. A safety margin further allows for clock drift and gives the holder time to stop.
 *
 * @module
 */
import type { Clock } from "./clock.ts";
import { LockError, type LossDetails } from "./errors.ts";
import { LIFE_MS_MIN } from "../protocol/limits.ts";
import type { LossReason } from "../protocol/messages.ts";

/** Fraction of the lifetime reserved for clock drift. Client and server may each drift by 1%. */
const DRIFT_FRACTION = 0.02;
/** Fraction of the lifetime reserved for the holder to stop, capped at `STOP_MS_MAX`. */
const STOP_FRACTION = 0.03;
export const STOP_MS_MAX = 1_000;
/** A timer that is late by more than this fraction of the TTL shows that the process was paused. */
const PAUSE_FRACTION = 0.1;

/** Durations and callbacks of a timer. Timestamps are on `clock`. */
export interface ExpiryTimerOptions {
  readonly clock: Clock;
  /** The time from which the lifetime is counted. */
  readonly sinceMs: number;
  /** When the request was sent, if the lifetime may have started before `sinceMs`. */
  readonly requestedMs?: number;
  /** Lifetime from the start or the last renewal. If absent, no renewal is needed. */
  readonly ttlMs?: number | undefined;
  /** Maximum lifetime, regardless of renewals. */
  readonly maxHoldMs?: number | undefined;
  /** Whether to renew automatically. */
  readonly renews: boolean;
  /** The time between renewals, if it is shorter than a third of the TTL. */
  readonly renewEveryMs?: number | undefined;
  /** Leaves out the advice on `liveness` when a pause is to blame for the expiry. */
  readonly omitsAdvice?: boolean | undefined;
  /** Sends a renewal, and calls {@link ExpiryTimer.renewed}. */
  readonly renew: () => Promise<void>;
  /** Called when a third of the lifetime is left. */
  readonly warn: () => void;
  /** Returns when the renewal worker sent its last successful renewal; -Infinity when there is none. */
  readonly confirmedMs: () => number;
  /**
   * Called on expiry by this client's clock. `cause` is why the last renewal failed, and `why` is set if this
   * process was paused.
   */
  readonly lose: (reason: LossReason, details: LossDetails) => void;
}

/** A time at which a lock or session expires. */
interface Deadline {
  sinceMs: number;
  readonly lifeMs: number;
  readonly reason: LossReason;
  isWarned: boolean;
}

/** The deadline that a pending TTL change would set. */
export type PendingTtl = Deadline;

/** Renews one lock or one session, until it expires or is stopped. */
export class ExpiryTimer {
  readonly #options: ExpiryTimerOptions;
  readonly #maxHold: Deadline | undefined;
  /** A lower bound on when the server's maximum hold expires. */
  #holdEndMsMin: number;
  #ttl: Deadline | undefined;
  /** Pending TTL changes. The server may already have applied them, so the shortest applies. */
  readonly #pendingTtls = new Set<PendingTtl>();
  #renewalMs = Infinity;
  #isRenewing = false;
  /** Why the last renewal failed. */
  #cause: unknown;
  #isStopped = false;
  #disarm = () => {};
  /** When the timer should fire, or Infinity. */
  #dueMs = Infinity;
  /** When the timer was last found to be overdue, and by how much. */
  #overdue = { atMs: -Infinity, byMs: 0 };

  constructor(options: ExpiryTimerOptions) {
    const { sinceMs, requestedMs = sinceMs, ttlMs, maxHoldMs } = this.#options = options;
    this.#holdEndMsMin = requestedMs + (maxHoldMs ?? Infinity);
    if (maxHoldMs !== undefined) this.#maxHold = deadline(sinceMs, maxHoldMs, "max-hold");
    if (ttlMs !== undefined) this.#resetTtl(sinceMs, ttlMs);
    this.#arm();
  }

  /**
   * Returns the milliseconds until expiry, or `Infinity`. If none remain, calls `lose` synchronously.
   */
  remainingMs(): number {
    // Read the clock first. In the other order, a stall between the two reads would hide the worker's latest
    // renewals.
    const nowMs = this.#options.clock.now();
    this.syncRenewals();
    let endMs = Math.min(endOf(this.#maxHold), endOf(this.#ttl));
    for (const pendingTtl of this.#pendingTtls) endMs = Math.min(endMs, endOf(pendingTtl));
    if (endMs > nowMs) return endMs - nowMs;
    // The expiry timer may not have fired yet if the event loop is busy.
    this.#wake();
    return 0;
  }

  get ttlMs(): number | undefined {
    return this.#ttl?.lifeMs;
  }

  /** The shortest TTL that an automatic renewal may yield. Undefined if there is no automatic renewal. */
  get renewedLifeMs(): number | undefined {
    const lifeMs = Math.min(
      this.#ttl?.lifeMs ?? Infinity,
      ...[...this.#pendingTtls].map((one) => one.lifeMs),
    );
    return this.#options.renews && lifeMs < Infinity ? lifeMs : undefined;
  }

  /** Whether a renewal is due or in flight. */
  get isStale(): boolean {
    this.syncRenewals();
    return this.#renewalMs <= this.#options.clock.now();
  }

  /** Applies renewals that the worker thread has completed. */
  syncRenewals(): void {
    const confirmedMs = this.#options.confirmedMs();
    if (this.#ttl !== undefined && confirmedMs > this.#ttl.sinceMs) {
      this.#resetTtl(confirmedMs, this.#ttl.lifeMs);
    }
    // The new TTL counts from the TTL change or the worker's renewal, whichever the server processes last.
    for (const pendingTtl of this.#pendingTtls) {
      pendingTtl.sinceMs = Math.max(pendingTtl.sinceMs, confirmedMs);
    }
  }

  /** Records that a renewal is being sent. Returns the pending deadline if the renewal sets a TTL. */
  renewing(ttlMs: number | undefined): PendingTtl | undefined {
    // Ignore a TTL that request validation will reject.
    if (ttlMs === undefined || !(ttlMs > 0)) return undefined;
    const pendingTtl = deadline(this.#options.clock.now(), roundedUp(ttlMs), "expired");
    this.#pendingTtls.add(pendingTtl);
    this.#arm();
    return pendingTtl;
  }

  /** Records that the renewal sent at `sentMs` succeeded. `leftMs` is the server's `expiresIn`. */
  renewed(sentMs: number, pendingTtl?: PendingTtl, leftMs: number = Infinity): void {
    this.syncRenewals();
    if (pendingTtl !== undefined) this.#pendingTtls.delete(pendingTtl);
    this.#cause = undefined;
    const lifeMs = pendingTtl?.lifeMs ?? this.#ttl?.lifeMs;
    // A renewal that was resent after a resume may predate the last successful renewal.
    const isCurrent = pendingTtl !== undefined || sentMs >= (this.#ttl?.sinceMs ?? sentMs);
    if (lifeMs !== undefined && isCurrent) {
      this.#resetTtl(Math.max(sentMs, pendingTtl?.sinceMs ?? sentMs), lifeMs);
    }
    this.#correctMaxHold(sentMs, leftMs, lifeMs ?? Infinity);
    this.#arm();
  }

  /**
   * Corrects the end of the maximum hold with a renewal's `leftMs`.
   *
   * The server counts `maxHold` from the grant, which happened at some time between the request and its
   * response. If that response was delayed, counting from its arrival would keep the holder working after the
   * server has passed the lock on. Counting from the request would waste all the time spent in the queue.
   */
  #correctMaxHold(sentMs: number, leftMs: number, ttlMs: number): void {
    // The server measured `leftMs` after `sentMs`, so the hold lasts at least this long.
    if (leftMs < Infinity) this.#holdEndMsMin = Math.max(this.#holdEndMsMin, sentMs + leftMs);
    const hold = this.#maxHold;
    // Only a remainder below the TTL is that of the maximum hold. It was measured before now.
    if (hold === undefined || leftMs >= ttlMs) return;
    this.#holdEndMsMin = Math.min(this.#holdEndMsMin, this.#options.clock.now() + leftMs);
    hold.sinceMs = this.#holdEndMsMin - hold.lifeMs;
  }

  /** Records that a renewal failed. */
  renewalFailed(cause: unknown, pendingTtl?: PendingTtl): void {
    this.syncRenewals();
    if (pendingTtl !== undefined) this.#pendingTtls.delete(pendingTtl);
    const isUnsure = cause instanceof LockError && ["STORE_UNAVAILABLE", "CANCELLED"].includes(cause.code);
    const { sinceMs = Infinity, lifeMs = Infinity } = this.#ttl ?? {};
    // The server may or may not have applied the new TTL, so assume the shorter of the two ([P-43]). The
    // start is moved back if necessary, so that the lock never outlasts its old deadline either.
    if (isUnsure && pendingTtl !== undefined && pendingTtl.lifeMs < lifeMs) {
      this.#resetTtl(Math.min(pendingTtl.sinceMs, sinceMs + lifeMs - pendingTtl.lifeMs), pendingTtl.lifeMs);
    }
    this.#cause = cause;
    this.#arm();
  }

  /** Handles an `expiring` push: renews if the renewal timer is late, and otherwise warns the holder once. */
  expiring(): void {
    this.syncRenewals();
    const [next] = this.#deadlines().sort(byEnd);
    if (next === this.#ttl && this.#isDue()) void this.#renew();
    else if (next !== undefined) this.#warn(next);
  }

  /** Renews without waiting for the timer, which browsers throttle to once a minute in hidden tabs. */
  renewIfDue(): void {
    this.syncRenewals();
    if (!this.#isStopped && this.#isDue()) void this.#renew();
  }

  /** Stops all timers until {@link resume}. */
  stop(): void {
    this.#isStopped = true;
    this.#dueMs = Infinity;
    this.#disarm();
  }

  /** Restarts the timers after a {@link stop}. */
  resume(): void {
    if (!this.#isStopped) return;
    this.#isStopped = false;
    this.#arm();
  }

  /** Restarts the TTL at `sinceMs`. */
  #resetTtl(sinceMs: number, lifeMs: number): void {
    this.#ttl = deadline(sinceMs, lifeMs, "expired");
    this.#renewalMs = this.#options.renews ? sinceMs + this.#intervalMs(lifeMs) : Infinity;
  }

  #intervalMs(leftMs: number): number {
    return Math.min(leftMs / 3, this.#options.renewEveryMs ?? Infinity);
  }

  #detectPause(nowMs: number): void {
    const byMs = nowMs - this.#dueMs;
    if (byMs > (this.#ttl?.lifeMs ?? Infinity) * PAUSE_FRACTION) this.#overdue = { atMs: nowMs, byMs };
    this.#dueMs = Infinity;
  }

  /** Blames an expiry on this process if its timer was overdue since the last renewal. */
  #describePause({ sinceMs, lifeMs, reason }: Deadline): string | undefined {
    const { atMs, byMs } = this.#overdue;
    if (reason !== "expired" || atMs <= sinceMs || !this.#options.renews) return undefined;
    // No process keeps up with the shortest TTL, which is what a number of seconds is rounded up to.
    if (lifeMs <= LIFE_MS_MIN) return undefined;
    const advice = this.#options.omitsAdvice ? "" : ' (blocking code needs liveness: "process")';
    return `this process was paused, or its event loop was blocked, for at least ${
      Math.round(byMs)
    } ms${advice}`;
  }

  #deadlines(): Deadline[] {
    return [this.#maxHold, this.#ttl, ...this.#pendingTtls].filter((one) => one !== undefined);
  }

  #arm(): void {
    this.#disarm();
    if (this.#isStopped) return;
    const { clock } = this.#options;
    const nowMs = clock.now();
    this.#detectPause(nowMs);
    const dueMs = Math.min(
      this.#isRenewing ? Infinity : this.#renewalMs,
      ...this.#deadlines().map((one) => one.isWarned ? endOf(one) : warningOf(one)),
    );
    if (dueMs === Infinity) return;
    this.#dueMs = Math.max(dueMs, nowMs);
    this.#disarm = clock.after(this.#dueMs - nowMs, () => this.#wake());
  }

  /** Performs any expiry, warning or renewal that is due. */
  #wake(): void {
    if (this.#isStopped) return;
    const nowMs = this.#options.clock.now();
    this.syncRenewals();
    this.#detectPause(nowMs);
    // After a pause, several deadlines may have passed. The earliest is the reason.
    const [expired] = this.#deadlines().filter((one) => endOf(one) <= nowMs).sort(byEnd);
    if (expired !== undefined) {
      this.stop();
      return this.#options.lose(expired.reason, { cause: this.#cause, why: this.#describePause(expired) });
    }
    for (const one of this.#deadlines()) if (warningOf(one) <= nowMs) this.#warn(one);
    if (this.#isDue()) void this.#renew();
    this.#arm();
  }

  #isDue(): boolean {
    return this.#renewalMs <= this.#options.clock.now() && !this.#isRenewing;
  }

  #warn(soon: Deadline): void {
    if (soon.isWarned) return;
    soon.isWarned = true;
    this.#options.warn();
  }

  /** Never throws a {@link LockError}: if renewals keep failing, the timer expires. */
  async #renew(): Promise<void> {
    const startedMs = this.#options.clock.now();
    this.#isRenewing = true;
    try {
      await this.#options.renew();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
    } finally {
      this.#isRenewing = false;
      // Wait a third of the remaining time, so that failed or partial renewals do not cause a tight loop.
      if (this.#ttl !== undefined) {
        const { sinceMs, lifeMs } = this.#ttl;
        this.#renewalMs = startedMs + this.#intervalMs(sinceMs + lifeMs - startedMs);
      }
      this.#arm();
    }
  }
}

/** Rounds a `ttl` or `maxHold` up to the minimum, as request validation does. */
export function roundedUp<T extends number | undefined>(lifeMs: T): number | T {
  return lifeMs && Math.max(lifeMs, LIFE_MS_MIN);
}

function deadline(sinceMs: number, lifeMs: number, reason: LossReason): Deadline {
  return { sinceMs, lifeMs, reason, isWarned: false };
}

function endOf(deadline: Deadline | undefined): number {
  return deadline ? deadline.sinceMs + withoutMargin(deadline.lifeMs) : Infinity;
}

function byEnd(one: Deadline, other: Deadline): number {
  return endOf(one) - endOf(other);
}

/** Returns the usable part of a lifetime in milliseconds, after subtracting the safety margin. */
export function withoutMargin(lifeMs: number): number {
  return lifeMs * (1 - DRIFT_FRACTION) - Math.min(lifeMs * STOP_FRACTION, STOP_MS_MAX);
}

function warningOf({ sinceMs, lifeMs }: Deadline): number {
  return sinceMs + lifeMs * 2 / 3;
}
