// Simulates a year of cron on three hosts. The expected times come from Temporal, not from the cron library.
import { deepEqual, equal } from "node:assert/strict";
import { berlin, DAY, HOUR, MINUTE, SimulatedJob } from "../support/job_calendar.ts";

const CASES: readonly [terms: object, periods: number, fires: (time: Temporal.ZonedDateTime) => boolean][] = [
  [{ schedule: "0 * * * *" }, 8_760, () => true],
  [{ every: HOUR }, 8_760, () => true],
  [{ schedule: "0 3 * * *" }, 365, ({ hour }) => hour === 3],
  // 02:00 is skipped in spring and repeated in autumn. Cron starts such a job once on both days.
  [{ schedule: "0 2 * * *" }, 365, (time) => time.hour >= 2 && time.subtract({ hours: 1 }).hour < 2],
  [{ every: DAY }, 365, ({ hour }) => hour === 0],
  [{ schedule: "0 9 * * 1-5" }, 261, ({ hour, dayOfWeek }) => hour === 9 && dayOfWeek <= 5],
  [{ schedule: "0 0 1 * *" }, 12, ({ hour, day }) => hour === 0 && day === 1],
];

for (const [terms, periods, fires] of CASES) {
  Deno.test(`[P-107] a year has exactly one success per period: ${JSON.stringify(terms)}`, () => {
    const hours = Array.from({ length: 8_760 }, (_, hour) => berlin("2027-01-01") + hour * HOUR);
    const dues = hours.filter((ms) =>
      fires(Temporal.Instant.fromEpochMilliseconds(ms).toZonedDateTimeISO("Europe/Berlin"))
    );
    equal(dues.length, periods);
    const job = new SimulatedJob(terms);
    const succeeded = dues.flatMap((due, index) => {
      const starts = [-MINUTE, 0, MINUTE].map((skew, host) => {
        const now = due + index * (host + 3) % 11 * MINUTE;
        return { now, wallMs: now - skew };
      }).sort((a, b) => a.wallMs - b.wallMs);
      // In some periods the first host fails or dies, and in others the other two are down.
      return starts.slice(0, index % 5 === 2 ? 1 : 3).flatMap(({ now, wallMs }, order) => {
        const outcome = order === 0 && (["failed", "running"] as const)[index % 5] || "succeeded";
        return job.invoke(wallMs, { now }, outcome) && outcome === "succeeded"
          ? job.record!.lastSuccess!.due
          : [];
      });
    });
    deepEqual(succeeded, dues);
  });
}
