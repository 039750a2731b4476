import { deepEqual, equal, throws } from "node:assert/strict";
import { CronTime } from "cron";
import { periodAt, readSchedule } from "../../../../server/jobs/schedule.ts";
import { berlin, HOUR, MINUTE } from "../../../support/job_calendar.ts";
import { NESTJS_SCHEDULES } from "../../../support/nestjs_schedules.ts";
import { refusedAs } from "../../../support/refusals.ts";

/** A Tuesday. */
const START = Date.parse("2027-03-02T00:00:01Z");

/** Returns the scheduled times after `from`, and checks that each starts a period. */
function timesOf(expression: string, count: number, from = START, localTz = "UTC"): number[] {
  const schedule = readSchedule({ schedule: expression, localTz }, from);
  const times = [periodAt(schedule, from).next];
  while (times.length < count) {
    const { due, next } = periodAt(schedule, times.at(-1)!);
    equal(due, times.at(-1), expression);
    times.push(next);
  }
  return times;
}

Deno.test("[P-122] every schedule constant of NestJS agrees with the cron library that NestJS uses", () => {
  equal(Object.keys(NESTJS_SCHEDULES).length, 83);
  for (const [constant, expression] of Object.entries(NESTJS_SCHEDULES)) {
    for (
      const [zone, from] of [["UTC", START], ["Asia/Kolkata", Date.parse("2028-02-28T16:59:40Z")]] as const
    ) {
      const oracle = new CronTime(expression, zone);
      const expected: number[] = [];
      // The other library looks only eight years ahead.
      while (expected.length < 12 && (expected.at(-1) ?? from) < Date.parse("2032-01-01")) {
        expected.push(oracle.getNextDateFrom(new Date(expected.at(-1) ?? from), zone).toMillis());
      }
      deepEqual(timesOf(expression, expected.length, from, zone), expected, `${constant} in ${zone}`);
    }
  }
});

Deno.test("[P-122] crontab, Kubernetes, Spring and Quartz schedules are due at the same times as in those systems", () => {
  const nextTwo = {
    "0 */5 * * * *": "03-02T00:05 03-02T00:10",
    "0/5 * * * *": "03-02T00:05 03-02T00:10",
    "0 0 12 ? * MON": "03-08T12:00 03-15T12:00",
    "0 0 12 ? * 1": "03-08T12:00 03-15T12:00",
    "0 0 12 * * 7": "03-07T12:00 03-14T12:00",
    "CRON_TZ=UTC 0 8 * * *": "03-02T08:00 03-03T08:00",
    "TZ=Asia/Tokyo @daily": "03-02T15:00 03-03T15:00",
    "@every 1h": "03-02T01:00 03-02T02:00",
    "@every 1h30m": "03-02T01:30 03-02T03:00",
    "0 0 ? * 1": "03-08T00:00 03-15T00:00",
    "0 0/30 8-10 * * *": "03-02T08:00 03-02T08:30",
    "0 0 0 25 12 ?": "12-25T00:00 12-25T00:00",
    "0 0 0 L * *": "03-31T00:00 04-30T00:00",
    "0 0 0 L-3 * *": "03-28T00:00 04-27T00:00",
    "0 0 0 1W * *": "04-01T00:00 05-03T00:00",
    "0 0 0 LW * *": "03-31T00:00 04-30T00:00",
    "0 0 0 * * THUL": "03-25T00:00 04-29T00:00",
    "0 0 0 ? * 5#2": "03-12T00:00 04-09T00:00",
    "0 15 10 ? * FRI#3 *": "03-19T10:15 04-16T10:15",
    "0 0 0 1-7 * +MON": "04-05T00:00 05-03T00:00",
    // A crontab requires either day field to match, but both if one of them starts with "*".
    "0 4 1 * 0": "03-07T04:00 03-14T04:00",
    "0 4 1-7 * */7": "03-07T04:00 04-04T04:00",
    "0 12 * * *; 30 17 * * *": "03-02T12:00 03-02T17:30",
  };
  for (const [expression, expected] of Object.entries(nextTwo)) {
    const times = timesOf(expression, 2).map((time) => new Date(time).toISOString().slice(5, 16));
    equal(times.join(" "), expected, expression);
  }
});

Deno.test("[P-122] an invalid or ambiguous schedule is refused with the reason", () => {
  const reasons = {
    "": /five fields/,
    "daily": /five fields/,
    "2030-01-01T00:00": /five fields/,
    "0 3 * * *;": /five fields/,
    "61 * * * *": /minute: 61/,
    "0 0 30 2 *": /must match/,
    "0 3 * * * /bin/backup": /illegal characters/,
    "@reboot": /not supported/,
    "@every 90": /such as 1h30m/,
    "@every 1h; 0 3 * * *": /cannot be combined/,
    "@every 720h": /months differ/,
    "0 0 0 L-3 * +MON": /L-3/,
    "0 0 0 1-7 * MON": /ambiguous.*"\+MON"/,
    "0 0 */2 * 1": /ambiguous.*"\+1"/,
    "0 12 * * ? *": /AWS/,
    "0 15 10 ? * 6L *": /ambiguous.*names/,
    "0 15 10 * * ? 2020-2040": /indefinitely/,
    "CRON_TZ=UTC 0 3 * * *; CRON_TZ=Asia/Tokyo 0 4 * * *": /two time zones/,
  };
  for (const [schedule, message] of Object.entries(reasons)) {
    throws(() => readSchedule({ schedule }, START), refusedAs("BAD_REQUEST", message), schedule);
  }
});

Deno.test("[P-122] a named zone overrides the host's, and a zone that cannot be read is never taken for UTC", () => {
  const zoneOf = (fields: object) => readSchedule({ schedule: "@daily", ...fields }, START).tz;
  equal(zoneOf({ localTz: "Asia/Tokyo" }), "Asia/Tokyo");
  equal(zoneOf({ localTz: "UTC0" }), "UTC");
  equal(zoneOf({ localTz: "unknown", tz: "Asia/Tokyo" }), "Asia/Tokyo");
  equal(zoneOf({ localTz: "unknown", schedule: "CRON_TZ=Asia/Tokyo @daily" }), "Asia/Tokyo");
  throws(() => zoneOf({ tz: "UTC", schedule: "CRON_TZ=Asia/Tokyo @daily" }), /two time zones/);
  throws(() => zoneOf({ localTz: "CET-1CEST,M3.5.0,M10.5.0/3" }), /this host's time zone/);
  for (const tz of ["Mars/Olympus", "", "BST", "IST", "EST"]) {
    throws(() => zoneOf({ tz }), refusedAs("BAD_REQUEST"), tz);
  }
});

Deno.test("[P-107] each time in a list is due once when the clocks change", () => {
  const autumn = berlin("2027-10-31");
  deepEqual(timesOf("0 2,14 * * *", 2, autumn, "Europe/Berlin"), [
    autumn + 2 * HOUR,
    berlin("2027-10-31T14:00"),
  ]);
  deepEqual(timesOf("30 2,14 * * *", 1, berlin("2027-03-28"), "Europe/Berlin"), [berlin("2027-03-28T03:00")]);
  const halfHours = timesOf("*/30 * * * *", 8, autumn, "Europe/Berlin");
  equal(halfHours.at(-1), autumn + 8 * 30 * MINUTE, "an interval continues through the repeated hour");
});
