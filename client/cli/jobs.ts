/**
 * `distrilock jobs`: shows, checks and removes the jobs that `once` has recorded.
 *
 * @module
 */
import { outcomeText, scheduleText } from "../protocol/job_text.ts";
import type { Job } from "../protocol/messages.ts";
import { EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import { age, printMessage, printResult, table, type TableOptions } from "./output.ts";
import { withClient } from "./session.ts";

export async function jobs(args: ParsedArgs): Promise<number> {
  const [name] = args.operands;
  if (args.has("remove")) {
    if (name === undefined) throw new UsageError("Missing NAME, the job to remove.");
    if (args.has("check")) throw new UsageError("Cannot combine --remove with --check.");
    return await withClient(args, (client) => client.removeJob(name)) ? EXIT_CODES.ok : notFound(name);
  }
  return await withClient(args, async (client) => {
    const found = (await client.jobs({ prefix: name })).filter((job) => job.name === (name ?? job.name));
    const [first] = found;
    if (name !== undefined && !first) return notFound(name);
    if (args.has("check")) {
      const unhealthy = found.filter(({ status }) => status === "failed" || status === "overdue");
      await printResult(args, unhealthy, (options) => jobTable(unhealthy, options), client.now());
      return unhealthy.length > 0 ? EXIT_CODES.nothing : EXIT_CODES.ok;
    }
    if (!first) {
      printMessage('No jobs are visible to you. A job appears when "distrilock once" first runs it.');
    }
    const one = name === undefined ? undefined : first;
    const format = (options: TableOptions) =>
      jobTable(found, options) + (one ? `\n${runTable(one, options)}` : "");
    await printResult(args, one ?? found, format, client.now());
    return EXIT_CODES.ok;
  });
}

function notFound(name: string): number {
  printMessage(`Job "${name}" was not found.`);
  return EXIT_CODES.nothing;
}

function jobTable(found: readonly Job[], options: TableOptions): string {
  const { nowMs } = options;
  const relative = (time: number) => time > nowMs ? `in ${age(time - nowMs)}` : `${age(nowMs - time)} ago`;
  const rows = found.map((job) => ({
    NAME: job.name,
    STATUS: job.status,
    "LAST SUCCESS": job.lastSuccess ? `${age(nowMs - job.lastSuccess.start)} ago` : "never",
    "NEXT DUE": relative(job.nextDue),
    SCHEDULE: scheduleText(job),
  }));
  return table(["NAME", "STATUS", "LAST SUCCESS", "NEXT DUE", "SCHEDULE"], rows, options);
}

function runTable({ runs, tz }: Job, options: TableOptions): string {
  const rows = runs.map((run) => ({
    // The Swedish locale formats dates as in ISO 8601.
    STARTED: new Date(run.start).toLocaleString("sv", { timeZone: tz }),
    DURATION: run.outcome === "died" ? "" : age(run.duration ?? options.nowMs - run.start),
    OUTCOME: outcomeText(run),
    BY: run.by,
  }));
  return table(["STARTED", "DURATION", "OUTCOME", "BY"], rows, options);
}
