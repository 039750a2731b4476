/**
 * Decides whether a job runs, what is recorded, and which status it has. Pure. Times are Unix milliseconds.
 *
 * @module
 */
import { scheduleText } from "../../client/protocol/job_text.ts";
import type { Checked, Job, JobRun, JobStart } from "../../client/protocol/messages.ts";
import type { JobRecord } from "../store/job_store.ts";
import { JobError, periodAt, readSchedule } from "./schedule.ts";

const RUNS_MAX = 10;
/** The largest accepted difference between the clocks of a client and its daemon. */
const CLOCK_SKEW_MS_MAX = 300_000;
/** An application's timer can fire just before the scheduled time. */
const EARLY_MS_MAX = 1_000;
/** A start may be late by a quarter of its period, within these bounds, before the job is overdue. */
const [LATE_MS_MIN, LATE_MS_MAX] = [120_000, 3_600_000];

/** The holder of a job's lock. */
export interface Holder {
  readonly name: string;
  /** Identifies the lock across daemons. */
  readonly id: string;
  readonly token: number;
  readonly by: string;
  readonly host: string | undefined;
}

/** Decides whether `holder` runs the job. Returns `old` itself if nothing needs to be written. */
export function startRun(
  old: JobRecord | undefined,
  request: Omit<Checked<"startJob">, "id" | "op" | "lock">,
  { name, id, token, by, host }: Holder,
  wallMs: number,
): { readonly record: JobRecord; readonly start: JobStart } {
  const schedule = readSchedule(request, wallMs);
  const { now = wallMs, waited = 0, every = Infinity, force } = request;
  if (Math.abs(now - wallMs) > CLOCK_SKEW_MS_MAX) {
    const skew = `${Math.round(Math.abs(now - wallMs) / 60_000)} minutes ${
      now > wallMs ? "ahead of" : "behind"
    }`;
    throw new JobError(
      "BAD_REQUEST",
      `Cannot start job "${name}": this host's clock is ${skew} the server's. Synchronize the clocks.`,
    );
  }
  // The client's clock selects the period, because that is the clock by which cron started the client.
  const invoked = now - waited + Math.floor(Math.min(EARLY_MS_MAX, every / 20));
  const period = periodAt(schedule, invoked);
  const [own, known] = [scheduleText(schedule), scheduleText(old?.schedule ?? schedule)];
  const warning = own === known
    ? undefined
    : `Job "${name}" has the schedule "${own}" here, but "${known}" on ${old?.scheduledBy}. ` +
      "Use the same schedule and time zone on every host.";
  const start = { ...period, run: true, lastSuccess: old?.lastSuccess, warning };
  if (old?.holder === id && isRunning(old)) return { record: old, start };
  // A success in the future was recorded while the daemon's clock was wrong, and must not block the job.
  const covered = old && old.covered <= wallMs + 2 * CLOCK_SKEW_MS_MAX ? old.covered : 0;
  const common = {
    name,
    schedule,
    scheduledBy: host ?? by,
    token: Math.max(token, old?.token ?? 0),
    covered,
  };
  if (old && covered >= period.due && !force) {
    const record = warning || isRunning(old) ? { ...withDeadHolder(old), ...common } : old;
    return { record, start: { ...start, run: false } };
  }
  const run: JobRun = { outcome: "running", due: period.due, start: wallMs, by, host };
  const runs = [run, ...old ? withDeadHolder(old).runs.slice(0, RUNS_MAX - 1) : []] as const;
  return { record: { ...old, ...common, holder: id, invoked, runs }, start };
}

/** Records the outcome of `holder`'s run. A repeated request keeps the first outcome. */
export function finishRun(
  old: JobRecord | undefined,
  { outcome, exitCode }: Pick<Checked<"finishJob">, "outcome" | "exitCode">,
  { name, id }: Holder,
  wallMs: number,
): JobRecord {
  if (old?.holder !== id) {
    throw new JobError("BAD_REQUEST", `Cannot finish job "${name}": this lock has not started a run.`);
  }
  if (!isRunning(old)) return old;
  const [started, ...earlier] = old.runs;
  const run = { ...started, outcome, exitCode, duration: Math.max(0, wallMs - started.start) };
  const success = outcome === "succeeded" &&
    { lastSuccess: run, covered: Math.max(old.covered, old.invoked) };
  return { ...old, ...success, runs: [run, ...earlier] };
}

export function isRunning({ runs }: JobRecord): boolean {
  return runs[0].outcome === "running";
}

/** Closes an unfinished run whose lock has ended. */
export function withDeadHolder(record: JobRecord): JobRecord {
  const [latest, ...earlier] = record.runs;
  return isRunning(record) ? { ...record, runs: [{ ...latest, outcome: "died" }, ...earlier] } : record;
}

/** Returns a job's public description [P-108]. */
export function describeJob(record: JobRecord, wallMs: number): Job {
  const { name, schedule, invoked, covered, lastSuccess, runs } = record;
  const { outcome } = runs[0];
  const { next } = periodAt(schedule, Math.max(invoked, covered));
  const isOverdue = () => {
    const lengthMs = periodAt(schedule, next).next - next;
    // A fixed period does not say when within it the job starts, so the whole period has to pass.
    const lateMs = schedule.every ? lengthMs : Math.min(lengthMs / 4, LATE_MS_MAX);
    return wallMs > next + Math.max(lateMs, LATE_MS_MIN);
  };
  const healthy = outcome === "succeeded" ? "ok" : outcome === "running" ? "running" : undefined;
  const status = healthy === undefined ? "failed" : wallMs > next && isOverdue() ? "overdue" : healthy;
  return { name, status, ...schedule, nextDue: next, lastSuccess, runs };
}
