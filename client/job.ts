/**
 * The requests that `Client.once` and `distrilock once` send while they hold a job's lock.
 *
 * @module
 */
import { localTime, STEADY_CLOCK } from "./clock.ts";
import { type Lock, sendForLock } from "./lock.ts";
import type { Checked, JobOutcome, JobStart } from "./protocol/messages.ts";

export type JobTerms = Pick<Checked<"startJob">, "schedule" | "every" | "tz" | "force">;

/**
 * Starts a run if the job is due. `invokedMs` is a time of `STEADY_CLOCK`, because a booting host may step
 * its wall clock while it waits. Releases the lock unless the caller should run the job.
 */
export async function startJob(lock: Lock, terms: JobTerms, invokedMs: number): Promise<JobStart> {
  try {
    const start = await sendForLock(lock, "startJob", () => {
      const { now, tz } = localTime();
      return { ...terms, tz: terms.tz ?? tz, now, waited: Math.round(STEADY_CLOCK.now() - invokedMs) };
    });
    if (start.run) lock.assertHeld();
    else await lock[Symbol.asyncDispose]();
    return start;
  } catch (error) {
    await lock[Symbol.asyncDispose]();
    throw error;
  }
}

/** Resolves once the outcome is durable. */
export async function finishJob(lock: Lock, outcome: JobOutcome, exitCode?: number): Promise<void> {
  await sendForLock(lock, "finishJob", () => ({ outcome, exitCode }));
}
