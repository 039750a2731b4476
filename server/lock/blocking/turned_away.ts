/**
 * Counts the requests that each obstacle has turned away. Clients with a short timeout give up and retry, so
 * none of their waits is ever long enough to show that they are stuck.
 *
 * @module
 */
import { BLOCKED_REQUESTS_MAX } from "../../../client/protocol/limits.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Ending } from "../commands.ts";
import type { TableObserver } from "../observer.ts";
import { type LockRequest, requestOf, type Waiter } from "../request.ts";
import { areSlotsBlocked } from "../slots.ts";
import { blockingRequestOf, type IsPaused, isStandby, type Obstacle, obstacleOf } from "./obstacle.ts";

/** The most obstacles that are tracked. The older ones are kept, because they are more likely to be stuck. */
export const STREAKS_MAX = 10_000;
const SWEEP_AFTER_MIN = 64;
/** A streak ends after this long without a refusal or, if that is longer, after its own length. */
export const STREAK_GAP_MS = 30_000;
/**
 * Only a second refusal shows for how long an obstacle without a single lock has been in the way. So its
 * streak is remembered, unlisted, until a daily cron job has tried again.
 */
const REMEMBER_MS = 25 * 3_600_000;

export interface Refusal {
  readonly waiter: Waiter;
  readonly atMs: number;
}

/** The requests for one name that one obstacle has turned away. Times are monotonic. */
export interface Streak {
  obstacle: Obstacle;
  /** The mode of the blocking lock, which no longer blocks the same requests once it has been converted. */
  readonly mode: Mode | undefined;
  /** When the first of the requests began to wait. */
  readonly firstMs: number;
  /** When the blocking lock was granted. For other obstacles, the same as `firstMs`. */
  readonly sinceMs: number;
  count: number;
  /** The latest few, oldest first. */
  readonly refusals: Refusal[];
}

export class TurnedAway implements TableObserver {
  readonly #clock: Clock;
  readonly #isPaused: IsPaused;
  /** By lock and requested name, because a caller may be allowed to read only some of a lock's names. */
  readonly #byLock = new Map<string, Streak>();
  /** Semaphores, and the obstacles that are not in the table. A grant of the name ends such a streak. */
  readonly #byName = new Map<string, Streak>();
  #addedCount = 0;
  #sweepAfter = SWEEP_AFTER_MIN;

  constructor(clock: Clock, isPaused: IsPaused) {
    this.#clock = clock;
    this.#isPaused = isPaused;
  }

  onEnd(waiter: Waiter, { outcome, why }: Ending): void {
    const isBusy = outcome === "busy" || outcome === "timed-out";
    if ((!isBusy && why !== "STORE_UNAVAILABLE") || isStandby(waiter)) return;
    const obstacle = obstacleOf(waiter, this.#isPaused);
    // Nothing in the table was in the way of a request that has met an outage, or whose client was absent.
    if (isBusy ? requestOf(waiter).session.presence !== "present" : obstacle.cause !== "pause") return;
    const lock = blockingRequestOf(obstacle);
    const streak = lock
      ? this.#streakIn(this.#byLock, `${lock.arrival} ${obstacle.requested}`, obstacle, waiter.sinceMs)
      : this.#streakIn(this.#byName, obstacle.name, obstacle, waiter.sinceMs);
    if (!streak) return;
    streak.obstacle = obstacle;
    streak.count++;
    streak.refusals.push({ waiter, atMs: this.#clock.now() });
    if (streak.refusals.length > BLOCKED_REQUESTS_MAX) streak.refusals.shift();
  }

  onGrant({ command }: LockRequest): void {
    if (this.#byName.size === 0) return;
    for (const name of command.paths ?? command.names) this.#byName.delete(name);
  }

  /** Returns the streaks whose obstacles are still in the way. */
  current(): Streak[] {
    this.#sweep();
    return [...this.#byLock.values(), ...this.#byName.values()].filter((streak) => this.#isRecent(streak));
  }

  #streakIn(
    streaks: Map<string, Streak>,
    key: string,
    obstacle: Obstacle,
    firstMs: number,
  ): Streak | undefined {
    const known = streaks.get(key);
    if (known && !this.#isOver(known)) return known;
    this.#addedCount++;
    if (this.#addedCount >= this.#sweepAfter) this.#sweep();
    if (this.#byLock.size + this.#byName.size >= STREAKS_MAX) return undefined;
    const sinceMs = blockingRequestOf(obstacle)?.sinceMs ?? firstMs;
    const streak = { obstacle, mode: obstacle.entries[0]?.mode, firstMs, sinceMs, count: 0, refusals: [] };
    streaks.set(key, streak);
    return streak;
  }

  /** Releases do not remove their streaks, so that they cost nothing. */
  #sweep(): void {
    for (const streaks of [this.#byLock, this.#byName]) {
      for (const [key, streak] of streaks) if (this.#isOver(streak)) streaks.delete(key);
    }
    this.#addedCount = 0;
    this.#sweepAfter = Math.max(SWEEP_AFTER_MIN, this.#byLock.size + this.#byName.size);
  }

  #isRecent({ sinceMs, refusals }: Streak, gapMs = STREAK_GAP_MS): boolean {
    const { atMs } = refusals.at(-1)!;
    return this.#clock.now() - atMs <= Math.max(gapMs, atMs - sinceMs);
  }

  #isOver(streak: Streak): boolean {
    const { obstacle, mode, refusals } = streak;
    const [request, lock] = [requestOf(refusals.at(-1)!.waiter), blockingRequestOf(obstacle)];
    if (!this.#isRecent(streak, lock ? STREAK_GAP_MS : REMEMBER_MS)) return true;
    if (lock) return lock.state === "ended" || obstacle.entries[0]!.mode !== mode;
    if (obstacle.cause === "pause") return !this.#isPaused(obstacle.name, request.kind);
    return obstacle.cause !== "external" && !areSlotsBlocked(request);
  }
}
