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
  for (const options of [...crons.map((schedule) => ({ schedule })), ...fixed]) {
    for (const start of [berlin("2027-03-28"), berlin("2027-10-31")]) {
      const at = (time: number) => periodAt({ ...options, tz: "Europe/Berlin" }, time);
      for (let [time, last] = [start, at(start)]; time < start + 5 * HOUR; time += 10 * MINUTE) {
        const [period, what] = [at(time), JSON.stringify([options, new Date(time)])];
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
  ok(
    !job.invoke(NIGHT + DAY + HOUR, { waited: DAY }),
    "the invocation belongs to the period in which it began to wait",
  );
  ok(!job.invoke(NIGHT + DAY - MINUTE));
  ok(
    job.invoke(NIGHT + DAY - MINUTE, { now: NIGHT + DAY - 2 }),
    "the caller's clock is within 2 ms of the next period",
  );
  ok(!job.invoke(NIGHT + DAY));
});

Deno.test("[P-107] a wrong clock does not block later runs", () => {
  const job = nightly();
  throws(() => job.invoke(NIGHT, { now: NIGHT + HOUR }), {
    code: "BAD_REQUEST",
    message: /60 minutes ahead/,
  });
  throws(() => job.invoke(NIGHT, { now: 0 }), /behind/);
  ok(job.invoke(NIGHT + 400 * DAY), "the job runs while both clocks are 400 days ahead");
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
  equal(job.start?.warning, undefined);
  job.invoke(NIGHT);
  match(job.start!.warning!, /Berlin.* here, but .*UTC.* on app1/);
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

Deno.test("[P-120] the invocations that waited for a slow run cause one catch-up run", () => {
  const job = new SimulatedJob({ schedule: "* * * * *" });
  const endMs = NIGHT + 186_000;
  job.invoke(NIGHT, {}, "succeeded", endMs - NIGHT);
  const results = [1, 2, 3].map((minute) => job.attempt(endMs, { waited: endMs - NIGHT - minute * MINUTE }));
  deepEqual(results, ["missed", "missed", 1]);
  equal(job.start?.due, NIGHT + 3 * MINUTE);
});

Deno.test("[P-120] of the invocations that waited for the server, only the first and the current one run", () => {
  const job = new SimulatedJob({ schedule: "* * * * *" });
  job.invoke(NIGHT);
  const results = [4, 3, 2, 0].map((minutes) =>
    job.attempt(NIGHT + 5 * MINUTE, { waited: minutes * MINUTE })
  );
  deepEqual(results, [1, "missed", "missed", 1]);
});

Deno.test("[P-121] a period has three attempts by default, and the next period has its own", () => {
  const job = nightly();
  const results = Array.from({ length: 12 }, () => job.attempt(NIGHT, {}, "failed"));
  deepEqual(results, [1, 2, 3, ...Array(9).fill("exhausted")]);
  equal(job.status(NIGHT), "failed");
  equal(job.attempt(NIGHT + HOUR, { force: true }, "failed"), 4);
  equal(job.attempt(NIGHT + DAY), 1);
});

Deno.test("[P-121] a host whose clock is behind does not reset the attempts", () => {
  const job = new SimulatedJob({ schedule: "* * * * *", attempts: 1 });
  const results = [0, -MINUTE, 0].map((skewMs) => job.attempt(NIGHT, { now: NIGHT + skewMs }, "failed"));
  deepEqual(results, [1, "missed", "exhausted"]);
});

Deno.test("[P-107] a schedule with seconds runs in every period, even if the timer is slightly early", () => {
  const job = new SimulatedJob({ schedule: "* * * * * *" });
  const dues = [0, 999, 2_400, 3_000].map((ms) => job.invoke(NIGHT + ms) && job.start!.due - NIGHT);
  deepEqual(dues, [0, 1_000, 2_000, 3_000]);
});

Deno.test("[P-123] an edited schedule applies from its next scheduled time", () => {
  const job = new SimulatedJob({ schedule: "0 6 11 * *" });
  ok(job.invoke(berlin("2027-03-10T06:00"), { schedule: "0 6 10 * *" }));
  const results = ["03-20T12:00", "03-20T13:00", "04-10T06:00"].map((time) =>
    job.attempt(berlin(`2027-${time}`))
  );
  deepEqual(results, ["deferred", "deferred", "deferred"]);
  equal(job.status(berlin("2027-04-11T05:00")), "ok");
  ok(job.invoke(berlin("2027-04-11T06:00")));
});

Deno.test("[P-123] an edit loses no run that is due, and grants no further attempts", () => {
  const earlier = nightly();
  earlier.invoke(NIGHT);
  ok(earlier.invoke(NIGHT + DAY - 50 * MINUTE, { schedule: "0 2 * * *" }), "the first run after the edit");
  const forgotten = nightly();
  forgotten.invoke(NIGHT);
  ok(forgotten.invoke(NIGHT + 2 * DAY + 9 * HOUR, { schedule: "0 4 * * *" }), "due by both schedules");
  const mailing = new SimulatedJob({ schedule: "0 3 * * *", attempts: 1 });
  mailing.invoke(NIGHT, {}, "running");
  equal(mailing.attempt(NIGHT + 9 * HOUR, { schedule: "0 4 * * *" }), "exhausted");
});

Deno.test("[P-122] a job with two schedules runs at both times without a warning", () => {
  const job = new SimulatedJob({ schedule: "0 12 * * *;30 17 * * *" });
  ok(job.invoke(berlin("2027-03-15T12:00")));
  ok(!job.invoke(berlin("2027-03-15T17:00")));
  ok(job.invoke(berlin("2027-03-15T17:30"), { schedule: "30 17 * * *; 0 12 * * *" }));
  equal(job.start?.warning, undefined);
});

Deno.test("[P-108] a job for the first Sunday of the month is not overdue on the second", () => {
  const job = new SimulatedJob({ schedule: "0 4 1-7 * */7" });
  job.invoke(berlin("2027-03-07T04:00"));
  deepEqual(["03-14", "04-04"].map((day) => job.status(berlin(`2027-${day}T12:00`))), ["ok", "overdue"]);
});

Deno.test("[P-124] a new job can start with the next period, and is overdue if it then does not", () => {
  const options = { schedule: "0 6 1 * *", startNext: true };
  const job = new SimulatedJob(options);
  deepEqual(["03-15", "03-16"].map((day) => job.attempt(berlin(`2027-${day}`))), ["deferred", "deferred"]);
  deepEqual(["04-01", "04-02"].map((day) => job.status(berlin(`2027-${day}`))), ["ok", "overdue"]);
  ok(job.invoke(berlin("2027-04-02")), "the option affects only the first period");
  ok(
    new SimulatedJob(options).invoke(berlin("2027-04-01T06:00:02")),
    "cron's first call is the scheduled run",
  );
});

Deno.test("[P-125] a pause and its end raise no alert, but the next missed run does", () => {
  const job = nightly();
  job.invoke(NIGHT, {}, "failed");
  job.pause = { state: "paused", at: NIGHT + HOUR, by: "ops" };
  equal(job.attempt(NIGHT + DAY), "paused");
  equal(job.status(NIGHT + 5 * DAY), "paused");
  job.resume(NIGHT + 5 * DAY + 9 * HOUR);
  deepEqual([10, 26].map((hours) => job.status(NIGHT + 5 * DAY + hours * HOUR)), ["ok", "overdue"]);
  job.invoke(NIGHT + 7 * DAY, {}, "failed");
  equal(job.status(NIGHT + 7 * DAY), "failed");
});
