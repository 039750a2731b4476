// Simulates a year of cron on three hosts. The expected times come from Temporal, not from the cron library.
import { deepEqual, equal } from "node:assert/strict";
import { berlin, DAY, HOUR, MINUTE, SimulatedJob } from "../../support/job_calendar.ts";

type Fires = (time: Temporal.ZonedDateTime) => boolean;

const CASES: readonly [options: object, periods: number, fires: Fires][] = [
  [{ schedule: "0 * * * *" }, 8_760, () => true],
  [{ every: HOUR }, 8_760, () => true],
  [{ schedule: "0 3 * * *" }, 365, ({ hour }) => hour === 3],
  // 02:00 is skipped in spring and repeated in autumn. Cron starts such a job once on both days.
  [{ schedule: "0 2 * * *" }, 365, (time) => time.hour >= 2 && time.subtract({ hours: 1 }).hour < 2],
  [{ every: DAY }, 365, ({ hour }) => hour === 0],
  [{ schedule: "0 9 * * 1-5" }, 261, ({ hour, dayOfWeek }) => hour === 9 && dayOfWeek <= 5],
  [{ schedule: "0 0 1 * *" }, 12, ({ hour, day }) => hour === 0 && day === 1],
];

for (const [options, periods, fires] of CASES) {
  Deno.test(`[P-107] a year has exactly one success per period: ${JSON.stringify(options)}`, () => {
    const dues = hoursOfYear(fires);
    equal(dues.length, periods);
    const job = new SimulatedJob(options);
    const succeeded = dues.flatMap((due, index) => {
      const starts = [-MINUTE, 0, MINUTE].map((skew, host) => {
        const now = due + index * (host + 3) % 11 * MINUTE;
        return { now, wallMs: now - skew };
      }).sort((a, b) => a.wallMs - b.wallMs);
      // In some periods the first host fails or dies, and in others the other two are down.
      const firstOutcome = (["failed", "running"] as const)[index % 5] ?? "succeeded";
      const hostsUp = index % 5 === 2 ? 1 : 3;
      return starts.slice(0, hostsUp).flatMap(({ now, wallMs }, order) => {
        const outcome = order === 0 ? firstOutcome : "succeeded";
        const ran = job.invoke(wallMs, { now }, outcome);
        return ran && outcome === "succeeded" ? [job.record!.lastSuccess!.due] : [];
      });
    });
    deepEqual(succeeded, dues);
  });
}

type Run = readonly [due: number, attempt: number, outcome: "succeeded" | "failed"];

const EDITED = berlin("2027-07-20T11:00");
const HOSTS = 5;
const EDITS: readonly [before: string, fires: Fires, after: string, fires: Fires][] = [
  ["0 3 * * *", ({ hour }) => hour === 3, "0 5 * * *", ({ hour }) => hour === 5],
  [
    "0 5 * * *",
    ({ hour }) => hour === 5,
    "0 0 3 ? * MON-FRI",
    (time) => time.hour === 3 && time.dayOfWeek <= 5,
  ],
  ["0 */6 * * *", ({ hour }) => hour % 6 === 0, "0 4 * * *; 0 16 * * *", ({ hour }) => hour % 12 === 4],
  [
    "0 6 10 * *",
    ({ hour, day }) => hour === 6 && day === 10,
    "0 6 11 * *",
    ({ hour, day }) => hour === 6 && day === 11,
  ],
];

function hoursOfYear(fires: Fires): number[] {
  const hours = Array.from({ length: 8_760 }, (_, hour) => berlin("2027-01-01") + hour * HOUR);
  return hours.filter((ms) =>
    fires(Temporal.Instant.fromEpochMilliseconds(ms).toZonedDateTimeISO("Europe/Berlin"))
  );
}

/** What the job does when it runs for the period with this index. A slow run outlasts two more periods. */
function behaviourIn(dues: readonly number[], index: number): { failures: number; slowUntil: number } {
  const isSlow = index % 50 === 1 && index + 3 < dues.length;
  if (isSlow) return { failures: 0, slowUntil: dues[index + 3]! + 20 * MINUTE };
  return { failures: [0, 0, 0, 0, 0, Infinity, 0, 1, 2][index % 9]!, slowUntil: 0 };
}

function expectedRuns(dues: readonly number[]): Run[] {
  let busyUntil = 0;
  return dues.flatMap((due, index) => {
    if ((dues[index + 1] ?? Infinity) <= busyUntil) return [];
    const { failures, slowUntil } = behaviourIn(dues, index);
    busyUntil = slowUntil;
    const attempts = [1, 2, 3].slice(0, failures + 1);
    return attempts.map((attempt): Run => [due, attempt, attempt > failures ? "succeeded" : "failed"]);
  });
}

for (const [before, firesBefore, after, firesAfter] of EDITS) {
  Deno.test(`[P-120] [P-121] [P-123] a year with slow runs, failures and an edit has no other runs: ${before}`, () => {
    const dues = [
      ...hoursOfYear(firesBefore).filter((due) => due < EDITED),
      ...hoursOfYear(firesAfter).filter((due) => due > EDITED),
    ];
    // Every host is started at each scheduled time, and one more every day at 11:00, as a retry.
    const retries = hoursOfYear(({ hour }) => hour === 11).filter((time) => time > dues[0]!);
    const invocations = [...dues.flatMap((due) => Array(HOSTS).fill(due)), ...retries].sort((a, b) => a - b);
    const job = new SimulatedJob({});
    const runs: Run[] = [];
    // Nobody gives up waiting for the lock, so the server alone has to prevent a backlog.
    let lockFreeMs = 0;
    for (const invoked of invocations) {
      const grantMs = Math.max(invoked, lockFreeMs);
      const index = dues.findLastIndex((due) => due <= invoked);
      const { failures, slowUntil } = behaviourIn(dues, index);
      const outcome = runs.filter(([due]) => due === dues[index]).length < failures ? "failed" : "succeeded";
      const durationMs = Math.max(MINUTE, slowUntil - grantMs);
      const options = { schedule: invoked < EDITED ? before : after, waited: grantMs - invoked };
      if (!job.invoke(grantMs, options, outcome, durationMs)) continue;
      runs.push([job.start!.due, job.start!.attempt!, outcome]);
      lockFreeMs = grantMs + durationMs;
    }
    deepEqual(runs, expectedRuns(dues));
  });
}
