/**
 * Invokes a job at simulated times.
 *
 * @module
 */
import type { JobOutcome } from "../../client/protocol/messages.ts";
import { describeJob, finishRun, startRun } from "../../server/jobs/runs.ts";
import type { JobRecord } from "../../server/store/job_store.ts";

export const [MINUTE, HOUR, DAY] = [60_000, 3_600_000, 86_400_000];

type Terms = Parameters<typeof startRun>[1];

/** Converts a local time in Berlin, where the clocks change on 28 March and 31 October 2027. */
export function berlin(time: string): number {
  return Temporal.ZonedDateTime.from(`${time}[Europe/Berlin]`).epochMilliseconds;
}

export class SimulatedJob {
  record: JobRecord | undefined;
  warning: string | undefined;
  readonly #terms: Terms;
  #token = 0;

  constructor(terms: Terms) {
    this.#terms = { tz: "Europe/Berlin", ...terms };
  }

  /** Returns whether the job ran. `wallMs` is the daemon's clock. */
  invoke(wallMs: number, terms: Terms = {}, outcome: JobOutcome | "running" = "succeeded"): boolean {
    const holder = { name: "job", token: ++this.#token, id: `s.${this.#token}`, by: "cron", host: "app1" };
    const { record, start } = startRun(this.record, { ...this.#terms, ...terms }, holder, wallMs);
    this.record = start.run && outcome !== "running"
      ? finishRun(record, { outcome }, holder, wallMs)
      : record;
    this.warning = start.warning;
    return start.run;
  }

  status(wallMs: number): string {
    return describeJob(this.record!, wallMs).status;
  }
}
