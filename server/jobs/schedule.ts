/**
 * Divides time into the periods of a job's schedule [P-107]. Times are Unix milliseconds.
 *
 * @module
 */
import { Cron } from "croner";
import type { ErrorCode } from "../../client/protocol/codes.ts";
import { MS_BY_UNIT } from "../../client/protocol/duration.ts";
import type { JobSchedule } from "../../client/protocol/messages.ts";
import { getOrCreate } from "../runtime/portable.ts";

const { h: HOUR_MS, d: DAY_MS } = MS_BY_UNIT;
/** Fixed periods are counted from Monday, 5 January 1970, so that weeks start on Mondays. */
const ORIGIN_MS = 4 * DAY_MS;
const SHORTEST_MONTH_MS = 28 * DAY_MS;

/** A job request was refused. */
export class JobError extends Error {
  override readonly name = "JobError";

  constructor(readonly code: ErrorCode, message: string, options?: ErrorOptions) {
    super(message, options);
  }
}

/** The time from one scheduled time (inclusive) to the next (exclusive). */
export interface Period {
  readonly due: number;
  readonly next: number;
}

/** Validates a schedule, and normalizes its spelling for comparisons. Throws a {@link JobError}. */
export function readSchedule(
  { schedule, every, tz = "UTC" }: { readonly [F in keyof JobSchedule]?: JobSchedule[F] | undefined },
  wallMs: number,
): JobSchedule {
  try {
    tz = formatOf(tz).resolvedOptions().timeZone;
  } catch (cause) {
    const message = `Unknown time zone "${tz}": expected a name such as Europe/Berlin.`;
    throw new JobError("BAD_REQUEST", message, { cause });
  }
  if (every !== undefined) {
    if (every < SHORTEST_MONTH_MS) return { every, tz };
    const message = "A fixed period must be shorter than 28 days, because months differ in length. " +
      'Use a schedule such as "0 3 1 * *".';
    throw new JobError("BAD_REQUEST", message);
  }
  const normalized = { schedule: (schedule ?? "").trim().replace(/\s+/g, " "), tz };
  try {
    // Croner would also accept seconds, years and ISO dates.
    if (!/^(@\w+|[^ :]+( [^ :]+){4})$/.test(normalized.schedule)) {
      throw new Error('expected the five fields of a crontab line, such as "0 3 * * *"');
    }
    periodAt(normalized, wallMs);
  } catch (cause) {
    const why = (cause as Error).message.replace(/^CronPattern: |\.$/g, "");
    throw new JobError("BAD_REQUEST", `Invalid schedule "${schedule}": ${why}.`, { cause });
  }
  return normalized;
}

/** Returns the period that contains `time`. */
export function periodAt({ schedule = "", every, tz }: JobSchedule, time: number): Period {
  if (every !== undefined) return fixedPeriodAt(every, tz, time);
  const cron = new Cron(schedule, { timezone: tz });
  const next = cron.nextRun(new Date(time));
  const [due] = next ? cron.previousRuns(1, next) : [];
  if (!next || !due) throw new Error("no date matches it");
  return { due: due.getTime(), next: next.getTime() };
}

/** Periods of up to an hour ignore daylight saving time, and longer ones follow the local clock. */
function fixedPeriodAt(everyMs: number, tz: string, time: number): Period {
  const isShort = everyMs <= HOUR_MS;
  const offsetMs = offsetAt(tz, time) % (isShort ? HOUR_MS : Infinity);
  const instant = (local: number) => isShort ? local - offsetMs : instantOf(tz, local);
  let local = ORIGIN_MS + Math.floor((time + offsetMs - ORIGIN_MS) / everyMs) * everyMs;
  // A clock change can skip or repeat the boundary.
  if (instant(local) > time) local -= everyMs;
  else if (instant(local + everyMs) <= time) local += everyMs;
  return { due: instant(local), next: instant(local + everyMs) };
}

/** Converts a local time. A skipped or repeated time uses the offset from before the clock change. */
function instantOf(tz: string, local: number): number {
  const [before, after] = [local - offsetAt(tz, local - DAY_MS), local - offsetAt(tz, local + DAY_MS)];
  return [before, after].find((time) => time + offsetAt(tz, time) === local) ?? before;
}

/** Returns how far a zone is ahead of UTC. The test server runs on Node 20, which lacks Temporal. */
function offsetAt(tz: string, time: number): number {
  const [, sign, hours = 0, minutes = 0] = /GMT([+-])(\d+):(\d+)/.exec(formatOf(tz).format(time)) ?? [];
  return (sign === "-" ? -1 : 1) * (Number(hours) * HOUR_MS + Number(minutes) * MS_BY_UNIT.m);
}

/** Formats are slow to create. The number of time zones bounds this cache. */
const FORMATS = new Map<string, Intl.DateTimeFormat>();

function formatOf(timeZone: string): Intl.DateTimeFormat {
  const create = () => new Intl.DateTimeFormat("en-US", { timeZone, timeZoneName: "longOffset" });
  return getOrCreate(FORMATS, timeZone.toLowerCase(), create);
}
