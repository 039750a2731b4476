/**
 * Formats schedules and outcomes for messages and tables.
 *
 * @module
 */
import { MS_BY_UNIT } from "./duration.ts";
import type { JobRun, JobSchedule } from "./messages.ts";

/** Returns text such as `0 3 * * * (Europe/Berlin)` or `every 12h (UTC)`. */
export function scheduleText({ schedule, every = 0, tz }: JobSchedule): string {
  const [unit, ms] = Object.entries(MS_BY_UNIT).findLast(([, ms]) => every % ms === 0)!;
  return `${schedule ?? `every ${every / ms}${unit}`} (${tz})`;
}

/** Returns text such as `failed with exit code 3`. */
export function outcomeText({ outcome, exitCode }: Pick<JobRun, "outcome" | "exitCode">): string {
  if (outcome === "died") return "holder died";
  return outcome === "failed" && exitCode !== undefined ? `failed with exit code ${exitCode}` : outcome;
}
