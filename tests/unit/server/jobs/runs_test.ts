import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { periodAt } from "../../../../server/jobs/schedule.ts";
import { berlin, DAY, HOUR, MINUTE, SimulatedJob } from "../../../support/job_calendar.ts";

const NIGHT = berlin("2027-03-15T03:00");
const nightly = () => new SimulatedJob({ schedule: "0 3 * * *" });

Deno.test("[P-107] a monthly job runs in February and in March", () => {
  const job = new SimulatedJob({ schedule: "@monthly" });
  deepEqual(["02-01", "02-28", "03-01"].map((day) => job.invoke(berlin(`2027-${day}`))), [true, false, true]);
  throws(() => new SimulatedJob({ every: 30 * DAY }).invoke(NIGHT), /months differ/);
});

Deno.test("[P-107] a job runs every 12 hours across both clock changes, whatever its start time", () => {
  for (let hour = 0; hour < 12; hour++) {
    const job = new SimulatedJob({ every: 12 * HOUR });
    for (const day of ["03-27", "03-28", "03-29", "10-30", "10-31", "11-01"]) {
      for (const at of [hour, hour + 12]) {
        ok(job.invoke(berlin(`2027-${day}T${String(at).padStart(2, "0")}:30`)));
      }
    }
  }
});

Deno.test("[P-107] late starts skip no hourly run", () => {
  const job = new SimulatedJob({ every: HOUR });
  for (let hour = 0; hour < 60; hour++) ok(job.invoke(NIGHT + hour * HOUR + hour * 7 % 11 * MINUTE));
});

Deno.test("[P-107] a daily job that is invoked hourly runs once a day", () => {
  const job = new SimulatedJob({ every: DAY });
  const ran = Array.from(
    { length: 30 * 24 - 1 },
    (_, hour) => job.invoke(berlin("2027-03-15") + hour * HOUR),
  );
  equal(ran.filter(Boolean).length, 30);
  equal(job.record?.runs.length, 10);
});

Deno.test("[P-107] periods have no gaps or overlaps around a clock change", () => {
  const crons = ["30 2 * * *", "*/20 * * * *", "0 */2 * * *", "0,30 2,3 * * *", "0 0 29 2 *", "0 0 31 * *"];
  const fixed = [20, 90, 120, 150].map((minutes) => ({ every: minutes * MINUTE }));
  for (const terms of [...crons.map((schedule) => ({ schedule })), ...fixed]) {
    for (const start of [berlin("2027-03-28"), berlin("2027-10-31")]) {
      const at = (time: number) => periodAt({ ...terms, tz: "Europe/Berlin" }, time);
      for (let [time, last] = [start, at(start)]; time < start + 5 * HOUR; time += 10 * MINUTE) {
        const [period, what] = [at(time), JSON.stringify([terms, new Date(time)])];
        ok(period.due <= time && time < period.next, what);
        equal(period.due, time < last.next ? last.due : last.next, what);
        last = period;
      }
    }
  }
});

Deno.test("[P-107] the period is that of the invocation, by the caller's clock", () => {
  const job = nightly();
  ok(job.invoke(NIGHT));
  ok(!job.invoke(NIGHT + DAY + HOUR, { waited: DAY }), "waited for a long run");
  ok(!job.invoke(NIGHT + DAY - MINUTE));
  ok(job.invoke(NIGHT + DAY - MINUTE, { now: NIGHT + DAY - 2 }), "a fast clock and an early timer");
  ok(!job.invoke(NIGHT + DAY));
});

Deno.test("[P-107] a wrong clock does not block later runs", () => {
  const job = nightly();
  throws(() => job.invoke(NIGHT, { now: NIGHT + HOUR }), {
    code: "BAD_REQUEST",
    message: /60 minutes ahead/,
  });
  throws(() => job.invoke(NIGHT, { now: 0 }), /behind/);
  ok(job.invoke(NIGHT + 400 * DAY), "the daemon's clock is wrong too");
  deepEqual([job.invoke(NIGHT), job.invoke(NIGHT)], [true, false]);
});

Deno.test("[P-101] a forced run neither reopens its period nor affects the next", () => {
  const job = nightly();
  ok(job.invoke(NIGHT) && job.invoke(NIGHT + HOUR, { force: true }, "failed"));
  deepEqual([job.invoke(NIGHT + 2 * HOUR), job.invoke(NIGHT + DAY)], [false, true]);
});

Deno.test("[P-101] hosts that disagree get a warning, unless only the spelling differs", () => {
  const job = nightly();
  job.invoke(NIGHT, { tz: "Etc/UTC" });
  job.invoke(NIGHT, { tz: "UTC", schedule: " 0  3 * * *" });
  equal(job.warning, undefined);
  job.invoke(NIGHT);
  match(job.warning!, /Berlin.* here, but .*UTC.* on app1/);
});

Deno.test("[P-101] an invalid schedule or time zone is refused", () => {
  for (
    const schedule of ["", "daily", "61 * * * *", "0 0 30 2 *", "@reboot", "* * * * * *", "2030-01-01T00:00"]
  ) {
    throws(() => nightly().invoke(NIGHT, { schedule }), { code: "BAD_REQUEST" }, schedule);
  }
  throws(() => nightly().invoke(NIGHT, { tz: "Mars/Olympus" }), { code: "BAD_REQUEST" });
});

Deno.test("[P-108] a job is overdue once its next start is too late, even if it still runs", () => {
  for (const outcome of ["succeeded", "running"] as const) {
    const job = nightly();
    job.invoke(NIGHT, {}, outcome);
    equal(job.status(NIGHT + DAY + 59 * MINUTE), outcome === "running" ? "running" : "ok");
    equal(job.status(NIGHT + DAY + 61 * MINUTE), "overdue");
  }
  const fixed = new SimulatedJob({ every: DAY });
  fixed.invoke(NIGHT);
  deepEqual([20, 22].map((hours) => fixed.status(NIGHT + DAY + hours * HOUR)), ["ok", "overdue"]);
});
