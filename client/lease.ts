/**
 * The lease of a lock or of a session, as counted by its holder. It is renewed in time, warns before its end,
 * and expires here before the server may grant the lock to another client.
 *
 * A lease counts from when the request that began it was _sent_: the server begins to count later, so its
 * lease ends later. A margin shortens it, for clocks that run at different speeds and for the holder to stop
 * its work.
 *
 * @module
 */
import type { Clock } from "./clock.ts";
import { LockError } from "./errors.ts";
import { LIFE_MS_MIN } from "./protocol/limits.ts";
import type { LossReason } from "./protocol/messages.ts";

/** Share of the lease by which two clocks may differ: each may be wrong by 1 %. */
const DRIFT = 0.02;
/** Share of the lease that is left for the holder to stop, and its maximum in milliseconds. */
const STOP = 0.03;
export const STOP_MS_MAX = 1_000;

/** How long a lease lasts, and whom it calls. */
export interface LeaseOptions {
  readonly clock: Clock;
  /** When the lease began by the clock, or earlier. */
  readonly sinceMs: number;
  /** When it was asked for, if it may have begun before `sinceMs`. */
  readonly askedMs?: number;
  /** Milliseconds from the beginning or the last renewal; absent: the lease needs no renewal. */
  readonly ttlMs?: number | undefined;
  /** Milliseconds from the beginning, renewed or not. */
  readonly maxHoldMs?: number | undefined;
  /** False: the lease is renewed by explicit calls of the program only. */
  readonly renews: boolean;
  /** Asks the server for a renewal, and calls {@link Lease.renewed}. */
  readonly renew: () => Promise<void>;
  /** Called when a third of the lease is left. */
  readonly warn: () => void;
  /** Returns when the renewal worker sent its last successful renewal; -Infinity when there is none. */
  readonly confirmedMs: () => number;
  /** Called when the lease has expired by this client's clock; `cause` is why the last renewal failed. */
  readonly lose: (reason: LossReason, cause: unknown) => void;
}

/** A time at which a lease ends. */
interface Deadline {
  sinceMs: number;
  readonly lifeMs: number;
  readonly reason: LossReason;
  isWarned: boolean;
}

/** A requested renewal that is not answered yet. */
export type AskedLife = Deadline;

/** Renews the lease of one lock or one session, until it expires or is stopped. */
export class Lease {
  readonly #options: LeaseOptions;
  readonly #hold: Deadline | undefined;
  /** Until when `maxHoldMs` lasts at least. */
  #provenMs: number;
  #life: Deadline | undefined;
  /** Renewals without an answer. The shortest of them already limits the lease. */
  readonly #asked = new Set<AskedLife>();
  #renewalMs = Infinity;
  #isRenewing = false;
  /** Why the last renewal failed. */
  #cause: unknown;
  #isStopped = false;
  #disarm = () => {};

  constructor(options: LeaseOptions) {
    const { sinceMs, askedMs = sinceMs, ttlMs, maxHoldMs } = this.#options = options;
    this.#provenMs = askedMs + (maxHoldMs ?? Infinity);
    if (maxHoldMs !== undefined) this.#hold = deadline(sinceMs, maxHoldMs, "max-hold");
    if (ttlMs !== undefined) this.#live(sinceMs, ttlMs);
    this.#arm();
  }

  /**
   * Returns the milliseconds until the lease expires; `Infinity` when it does not end by itself. When it is
   * 0, it expires during this call.
   */
  remainingMs(): number {
    // The clock first: the worker goes on renewing while this thread stalls.
    const nowMs = this.#options.clock.now();
    this.look();
    const leftMs = Math.min(...this.#deadlines().map(endOf)) - nowMs;
    if (leftMs > 0) return leftMs;
    // Timers may be late in a busy program.
    this.#wake();
    return 0;
  }

  /** The least duration that a renewal gives, in milliseconds; undefined when the program renews. */
  get renewedLifeMs(): number | undefined {
    const lifeMs = Math.min(this.#life?.lifeMs ?? Infinity, ...[...this.#asked].map((one) => one.lifeMs));
    return this.#options.renews && lifeMs < Infinity ? lifeMs : undefined;
  }

  /** Whether a renewal is due, or on its way. */
  get isStale(): boolean {
    this.look();
    return this.#renewalMs <= this.#options.clock.now();
  }

  /** Reads the renewals that the worker made. */
  look(): void {
    const confirmedMs = this.#options.confirmedMs();
    if (this.#life !== undefined && confirmedMs > this.#life.sinceMs) {
      this.#live(confirmedMs, this.#life.lifeMs);
    }
    // Whichever of the two the server carries out last, it counts from then.
    for (const asked of this.#asked) asked.sinceMs = Math.max(asked.sinceMs, confirmedMs);
  }

  /** Records that a renewal is sent now. Returns the requested lease, if its duration is new. */
  renewing(ttlMs: number | undefined): AskedLife | undefined {
    // An invalid duration will not be sent either; a fraction is rounded up.
    if (ttlMs === undefined || !(Math.ceil(ttlMs) >= LIFE_MS_MIN)) return undefined;
    const asked = deadline(this.#options.clock.now(), ttlMs, "expired");
    this.#asked.add(asked);
    this.#arm();
    return asked;
  }

  /** Records that the renewal sent at `sentMs` succeeded; `leftMs` is what the server said is left. */
  renewed(sentMs: number, asked?: AskedLife, leftMs: number = Infinity): void {
    this.look();
    if (asked !== undefined) this.#asked.delete(asked);
    this.#cause = undefined;
    const lifeMs = asked?.lifeMs ?? this.#life?.lifeMs;
    // A renewal that was repeated over another connection may be older than the last successful one.
    const isNews = asked !== undefined || sentMs >= (this.#life?.sinceMs ?? sentMs);
    if (lifeMs !== undefined && isNews) this.#live(Math.max(sentMs, asked?.sinceMs ?? sentMs), lifeMs);
    const hold = this.#hold;
    // `leftMs` counts from some moment since `sentMs`. Within those bounds the known end stays.
    if (leftMs < Infinity) this.#provenMs = Math.max(this.#provenMs, sentMs + leftMs);
    // The server counts `maxHold` from the grant, whose answer may have been delayed.
    if (hold !== undefined && leftMs < (lifeMs ?? Infinity)) {
      this.#provenMs = Math.min(this.#provenMs, this.#options.clock.now() + leftMs);
      hold.sinceMs = this.#provenMs - hold.lifeMs;
    }
    this.#arm();
  }

  /** Records that a renewal failed. */
  notRenewed(cause: unknown, asked?: AskedLife): void {
    this.look();
    if (asked !== undefined) this.#asked.delete(asked);
    const isUnsure = cause instanceof LockError && ["STORE_UNAVAILABLE", "CANCELLED"].includes(cause.code);
    const { sinceMs = Infinity, lifeMs = Infinity } = this.#life ?? {};
    // The server may count the old duration or the new one ([P-43] of `docs/internals/protocol.md`).
    if (isUnsure && asked !== undefined && asked.lifeMs < lifeMs) {
      this.#live(Math.min(asked.sinceMs, sinceMs + lifeMs - asked.lifeMs), asked.lifeMs);
    }
    this.#cause = cause;
    this.#arm();
  }

  /**
   * The server says that the end is near: renews the lease if the timer for that is late, else warns the
   * holder, unless it was warned already.
   */
  expiring(): void {
    this.look();
    const [next] = this.#deadlines().sort((one, other) => endOf(one) - endOf(other));
    if (next === this.#life && this.#isDue()) void this.#renew();
    else if (next !== undefined) this.#warn(next);
  }

  /** Renews the lease if that is due: browsers slow the timers of a hidden tab down to one a minute. */
  renewIfDue(): void {
    this.look();
    if (!this.#isStopped && this.#isDue()) void this.#renew();
  }

  /** Stops all timers until {@link resume}. */
  stop(): void {
    this.#isStopped = true;
    this.#disarm();
  }

  /** Restarts the timers after a {@link stop}. */
  resume(): void {
    if (!this.#isStopped) return;
    this.#isStopped = false;
    this.#arm();
  }

  /** Replaces the current lease by a new one. */
  #live(sinceMs: number, lifeMs: number): void {
    this.#life = deadline(sinceMs, lifeMs, "expired");
    this.#renewalMs = this.#options.renews ? sinceMs + lifeMs / 3 : Infinity;
  }

  #deadlines(): Deadline[] {
    return [this.#hold, this.#life, ...this.#asked].filter((one) => one !== undefined);
  }

  #arm(): void {
    this.#disarm();
    if (this.#isStopped) return;
    const { clock } = this.#options;
    const dueMs = Math.min(
      this.#isRenewing ? Infinity : this.#renewalMs,
      ...this.#deadlines().map((one) => one.isWarned ? endOf(one) : warningOf(one)),
    );
    if (dueMs === Infinity) return;
    this.#disarm = clock.after(Math.max(0, dueMs - clock.now()), () => this.#wake());
  }

  /** Warns, renews or expires, as is due now. */
  #wake(): void {
    if (this.#isStopped) return;
    const nowMs = this.#options.clock.now();
    this.look();
    const over = this.#deadlines().find((one) => endOf(one) <= nowMs);
    if (over !== undefined) {
      this.stop();
      return this.#options.lose(over.reason, this.#cause);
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

  /** Never throws a {@link LockError}: if renewals keep failing, the lease expires. */
  async #renew(): Promise<void> {
    const startedMs = this.#options.clock.now();
    this.#isRenewing = true;
    try {
      await this.#options.renew();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
    } finally {
      this.#isRenewing = false;
      // A renewal that failed, or that gave less than a whole lease, is not repeated at once.
      if (this.#life !== undefined) {
        const { sinceMs, lifeMs } = this.#life;
        this.#renewalMs = startedMs + (sinceMs + lifeMs - startedMs) / 3;
      }
      this.#arm();
    }
  }
}

function deadline(sinceMs: number, lifeMs: number, reason: LossReason): Deadline {
  return { sinceMs, lifeMs, reason, isWarned: false };
}

function endOf({ sinceMs, lifeMs }: Deadline): number {
  return sinceMs + withoutMargin(lifeMs);
}

/** Returns for how long a holder counts on a lease of `lifeMs`, in milliseconds. */
export function withoutMargin(lifeMs: number): number {
  return lifeMs * (1 - DRIFT) - Math.min(lifeMs * STOP, STOP_MS_MAX);
}

function warningOf({ sinceMs, lifeMs }: Deadline): number {
  return sinceMs + lifeMs * 2 / 3;
}
