// How a job request reports a store failure and a bug.
import { deepEqual, ok } from "node:assert/strict";
import { Jobs } from "../../../../server/jobs/jobs.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";
import { OPEN_ACCESS } from "../../../../server/session/access.ts";
import { type JobStore, jobTables, type StoredJob } from "../../../../server/store/job_store.ts";
import { SessionFixture } from "../../../support/session_fixture.ts";

/** Lists the jobs, and returns the error code and the logged events. */
async function failureOf(list: JobStore["list"]) {
  const { sessions, timers } = new SessionFixture();
  const events: string[] = [];
  const record = (event: string) => events.push(event);
  const jobs = new Jobs({
    records: { ...jobTables(), list },
    sessions,
    timers,
    limits: { jobsMax: 1 },
    log: { ...SILENT_LOG, warn: record, error: record },
    batch: (work) => work(),
  });
  const response = await jobs.execute({ access: OPEN_ACCESS }, { id: 1, op: "jobs", prefix: "" });
  ok("code" in response);
  return { code: response.code, events };
}

Deno.test("a failure of the job store is reported as unavailable", async () => {
  const failure = await failureOf(() => Promise.reject(new Error("disk failure")));
  deepEqual(failure, { code: "STORE_UNAVAILABLE", events: ["job.store_failed"] });
});

Deno.test("an exception outside the job store is reported as an internal error", async () => {
  const withoutRecord = { name: "a" } as StoredJob;
  const failure = await failureOf(() => Promise.resolve([withoutRecord]));
  deepEqual(failure, { code: "INTERNAL", events: ["job.internal_error"] });
});
