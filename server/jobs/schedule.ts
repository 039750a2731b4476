/**
 * Reads a job's schedule, and divides time into its periods [P-107] [P-122]. Times are Unix milliseconds.
 *
 * Croner parses and evaluates the expressions. This file selects the options that match the dialect in which
 * an expression is written. See `docs/internals/design/jobs-and-agents.md#schedule-dialects`.
 *
 * @module
 */
import { Cron } from "croner";
import { durationMs, MS_BY_UNIT } from "../../client/protocol/duration.ts";
import { SCHEDULE_SEPARATOR } from "../../client/protocol/job_text.ts";
import { LIFE_MS_MIN } from "../../client/protocol/limits.ts";
import type { Checked, JobSchedule } from "../../client/protocol/messages.ts";
import { getOrCreate } from "../runtime/portable.ts";
import { refuse } from "../runtime/refusal.ts";

const { h: HOUR_MS, d: DAY_MS } = MS_BY_UNIT;
/** Fixed periods are counted from Monday, 5 January 1970, so that weeks start on Mondays. */
const ORIGIN_MS = 4 * DAY_MS;
const SHORTEST_MONTH_MS = 28 * DAY_MS;

/** The prefix with which Kubernetes and Go's cron library name a time zone. */
const ZONE_PREFIX = /^(?:CRON_)?TZ=(\S*) /;
/** The runtime accepts other three-letter zones too, but reads BST as Bangladesh and EST as Panama. */
const UNAMBIGUOUS_ABBREVIATIONS = ["UTC", "UCT", "GMT", "CET", "EET", "MET", "WET", "PRC", "ROC", "ROK"];
/** Spring's and Quartz's `L-3`, limited to the offsets that stay within every month. */
const DAYS_BEFORE_LAST = /^L-(1?\d|2[0-7])$/i;

/** The time from one scheduled time (inclusive) to the next (exclusive). */
export interface Period {
  readonly due: number;
  readonly next: number;
}

type ScheduleFields = Pick<Checked<"jobPeriod">, "schedule" | "every" | "tz" | "cronTz" | "localTz">;

/**
 * Validates a schedule, and normalizes its spelling for comparisons. `jobZone` is the zone of the existing
 * job, if any. Throws a `Refusal`.
 */
export function readSchedule(request: ScheduleFields, wallMs: number, jobZone?: string): JobSchedule {
  const { schedule = "", every } = request;
  if (every !== undefined) return { every: checkedPeriod(every), tz: readZone(request, [], jobZone) };
  const lines = schedule.split(SCHEDULE_SEPARATOR).map((line) => line.trim().replace(/\s+/g, " "));
  const tz = readZone(request, lines.flatMap((line) => ZONE_PREFIX.exec(line)?.[1] ?? []), jobZone);
  const expressions = [...new Set(lines.map((line) => line.replace(ZONE_PREFIX, "")))].sort();
  const interval = expressions.find((expression) => expression.startsWith("@every"));
  if (interval !== undefined) {
    if (expressions.length > 1) refuseSchedule(schedule, "@every cannot be combined with others");
    return { every: checkedPeriod(readInterval(interval)), tz };
  }
  for (const expression of expressions) checkExpression(expression, tz, wallMs);
  return { schedule: expressions.join(`${SCHEDULE_SEPARATOR} `), tz };
}

function refuseSchedule(schedule: string, why: string, options?: ErrorOptions): never {
  refuse("BAD_REQUEST", `Invalid schedule "${schedule}": ${why}.`, options);
}

/**
 * Returns the zone that the caller has named, or else that of the job, or else that of the caller's host. If
 * every host used its own, hosts in two zones would each find a period that has not run.
 */
function readZone(
  { tz, cronTz, localTz = "UTC" }: ScheduleFields,
  prefixZones: readonly string[],
  jobZone: string | undefined,
): string {
  const named = tz === undefined ? prefixZones : [tz, ...prefixZones];
  const [zone, other] = new Set(named.map((name) => canonicalZone(name, `time zone "${name}"`)));
  if (other !== undefined) {
    refuse("BAD_REQUEST", `The schedule has two time zones, ${zone} and ${other}. Specify one.`);
  }
  if (zone !== undefined) return zone;
  if (cronTz !== undefined) return canonicalZone(cronTz, `CRON_TZ "${cronTz}"`);
  return jobZone ?? canonicalZone(localTz, `this host's time zone "${localTz}"`);
}

function canonicalZone(zone: string, subject: string): string {
  const remedy = "Set --tz (tz in code) to a name such as Europe/Berlin.";
  if (/^[a-z]{3}$/i.test(zone) && !UNAMBIGUOUS_ABBREVIATIONS.includes(zone.toUpperCase())) {
    refuse("BAD_REQUEST", `Cannot use ${subject}: abbreviations are ambiguous. ${remedy}`);
  }
  try {
    // POSIX spells UTC with an offset.
    return formatOf(zone === "UTC0" ? "UTC" : zone).resolvedOptions().timeZone;
  } catch (cause) {
    refuse("BAD_REQUEST", `Cannot use ${subject}: no such zone. ${remedy}`, { cause });
  }
}

/** Reads `@every 1h30m`. */
function readInterval(expression: string): number {
  const everyMs = durationMs(expression.slice("@every".length).trim()) ?? 0;
  if (everyMs >= LIFE_MS_MIN) return everyMs;
  refuseSchedule(expression, `expected a duration of at least ${LIFE_MS_MIN}ms, such as 1h30m`);
}

function checkedPeriod(everyMs: number): number {
  if (everyMs < SHORTEST_MONTH_MS) return everyMs;
  const message = "A fixed period must be shorter than 28 days, because months differ in length. " +
    'Use a schedule such as "0 3 1 * *".';
  refuse("BAD_REQUEST", message);
}

function checkExpression(expression: string, tz: string, wallMs: number): void {
  const fields = expression.split(" ");
  const hasValidLength = expression.startsWith("@") || (fields.length >= 5 && fields.length <= 7);
  // Croner would read text with a colon as the date of a single run.
  if (!hasValidLength || expression.includes(":")) {
    refuseSchedule(expression, 'expected five fields, such as "0 3 * * *", or six with seconds first');
  }
  try {
    cronPeriodAt(expression, tz, wallMs);
  } catch (cause) {
    const why = (cause as Error).message.replace(/^CronPattern: |\.$/g, "");
    refuseSchedule(expression, why, { cause });
  }
  const fault = fields.length > 5 ? dialectFault(fields) : crontabFault(fields);
  if (fault !== undefined) refuseSchedule(expression, fault);
}

/** Explains why five fields mean different things to cron and Kubernetes, if they do. */
function crontabFault(
  [_minute, _hour, day = "", _month, weekday = ""]: readonly string[],
): string | undefined {
  if (!/^\*\/\d+$/.test(day) || day === "*/1" || /^[*?+]/.test(weekday)) return undefined;
  return "it is ambiguous, because cron requires both the day and the weekday to match, and Kubernetes either. " +
    `Write "+${weekday}" for both, or use two schedules for either`;
}

/** Explains why an expression with seconds means different things to different schedulers, if it does. */
function dialectFault(fields: readonly string[]): string | undefined {
  const [second, minute, hour, day = "", month, weekday = "", year] = fields;
  if ([second, minute, hour, month].includes("?")) {
    return 'the first of six fields is the second, and "?" is only for days. Remove the year of an AWS schedule';
  }
  if (year !== undefined && year !== "*") return 'a job must repeat indefinitely, so the year must be "*"';
  if (year !== undefined && /(^|[,+-])\d/.test(weekday)) {
    return "weekday numbers are ambiguous, because Quartz counts from Sunday. Use names such as MON";
  }
  if (isWildcard(day) || isWildcard(weekday) || weekday.startsWith("+")) return undefined;
  return "it is ambiguous, because Spring requires both the day and the weekday to match, and NestJS either. " +
    `Write "+${weekday}" for both, or use two schedules for either`;
}

function isWildcard(field: string): boolean {
  return field === "*" || field === "?";
}

/** Returns the period that contains `time`. */
export function periodAt({ schedule = "", every, tz }: JobSchedule, time: number): Period {
  if (every !== undefined) return fixedPeriodAt(every, tz, time);
  const periods = schedule.split(SCHEDULE_SEPARATOR).map((line) => cronPeriodAt(line.trim(), tz, time));
  return {
    due: Math.max(...periods.map(({ due }) => due)),
    next: Math.min(...periods.map(({ next }) => next)),
  };
}

function cronPeriodAt(expression: string, tz: string, time: number): Period {
  const cron = cronOf(expression, tz);
  const next = cron.nextRun(new Date(time));
  const [due] = next ? cron.previousRuns(1, next) : [];
  if (!next || !due) throw new Error("it must match both past and future dates");
  return { due: due.getTime(), next: next.getTime() };
}

function cronOf(expression: string, timezone: string): InstanceType<typeof Cron> {
  const fields = expression.split(" ");
  const isCrontab = fields.length === 5;
  const dayIndex = isCrontab ? 2 : 3;
  const [day = "", _month, weekday = ""] = fields.slice(dayIndex);
  // The offset would also move the weekday, so Croner is left to refuse that combination.
  const daysBeforeLast = isWildcard(weekday) ? DAYS_BEFORE_LAST.exec(day)?.[1] : undefined;
  if (daysBeforeLast !== undefined) fields[dayIndex] = "L";
  return new Cron(fields.join(" "), {
    timezone,
    dayOffset: -Number(daysBeforeLast ?? 0),
    // Accepts steps without a range, such as 0/5.
    sloppyRanges: true,
    // As in Vixie cron, each listed time is due once, even if a clock change skips or repeats it.
    fixedTimeRule: "no-wildcard",
    // Vixie cron requires both day fields to match if either starts with "*". See crontab(5).
    domAndDow: isCrontab && (day.startsWith("*") || weekday.startsWith("*")),
  });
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
