/**
 * Executes the job operations. A job's lock is an ordinary lock, whose holder reads and updates the job's
 * record here. See `docs/internals/design/0038-scheduled-jobs.md`.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Checked, CheckedRequest, Job, JobStart } from "../../client/protocol/messages.ts";
import { OPERATIONS } from "../../client/protocol/operations.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";
import { type Access, checkPermission, OPEN_ACCESS } from "../session/access.ts";
import type { AdminCaller } from "../session/administration.ts";
import type { Session, SessionListener } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import type { JobRecord, JobStore } from "../store/job_store.ts";
import { describeJob, finishRun, type Holder, isRunning, startRun, withDeadHolder } from "./runs.ts";
import { JobError } from "./schedule.ts";

const PAGE_JOBS_MAX = 100;
const PENDING_REQUESTS_MAX = 4_000;
const TIMEOUT_MS = 5_000;
/** Shorter, so that a stalled store cannot make a whole scrape fail. */
const METRICS_TIMEOUT_MS = 2_000;
/** The queue for reading all records. No job has the empty name. */
const ALL = "";

export type JobRequest = Extract<CheckedRequest, { op: "startJob" | "finishJob" | "jobs" | "removeJob" }>;
type JobPage = { readonly jobs: readonly Job[]; readonly next: string | null };
type JobResponse = JobStart | JobPage | { readonly lock: number } | { readonly removed: boolean };

export interface JobsOptions {
  readonly records: JobStore;
  readonly sessions: Sessions;
  readonly timers: Timers;
  readonly limits: { readonly jobsMax: number };
  readonly log: Log;
  /** Runs work that uses the sessions or timers. */
  readonly batch: (work: () => void) => void;
}

export class Jobs {
  /** The outcomes that this daemon has recorded. */
  readonly counts = { succeeded: 0, failed: 0, interrupted: 0, died: 0 };
  readonly #options: JobsOptions;
  /** The last queued operation of each job. */
  readonly #queues = new Map<string, Promise<unknown>>();
  readonly #pending = new Quotas("pendingJobRequestsMax", PENDING_REQUESTS_MAX);

  constructor(options: JobsOptions) {
    this.#options = options;
  }

  /** Resolves to the response fields or an error. Never rejects. */
  execute(caller: AdminCaller, request: JobRequest): Promise<JobResponse | Fault> {
    return this.#guard<JobResponse>(caller.access, TIMEOUT_MS, () => {
      switch (request.op) {
        case "startJob":
          return this.#start(caller, request);
        case "finishJob":
          return this.#finish(caller, request);
        case "jobs":
          return this.#list(caller.access, request, PAGE_JOBS_MAX);
        case "removeJob":
          return this.#remove(caller, request.name);
      }
    });
  }

  /** Returns the jobs that a scraper may read, or none while the store is unavailable. */
  async forMetrics(access: Access): Promise<readonly Job[]> {
    if (!this.#options.sessions.store.available) return [];
    const page = await this.#guard(
      access,
      METRICS_TIMEOUT_MS,
      () => this.#list(access, { prefix: "" }, Infinity),
    );
    return "code" in page ? [] : page.jobs;
  }

  /** Resolves once the queued operations have completed. */
  async settled(): Promise<void> {
    await Promise.all(this.#queues.values());
  }

  #start(caller: AdminCaller, request: Checked<"startJob">): Promise<JobStart> {
    const { records, log } = this.#options;
    const { name } = this.#holder(caller, request.lock);
    return this.#enqueue(name, async () => {
      const old = await records.read(name);
      // The lock may have ended during the read.
      const { record, start } = startRun(old, request, this.#holder(caller, request.lock), this.#wallMs);
      if (!old) await this.#enqueue(ALL, () => this.#create(record));
      else if (record !== old) {
        await records.write(record);
        if (isRunning(old)) this.#report(withDeadHolder(old));
      }
      if (start.warning) log.warn("job.schedule_changed", { name, warning: start.warning });
      return start;
    });
  }

  async #create(record: JobRecord): Promise<void> {
    const { records, limits: { jobsMax } } = this.#options;
    if ((await records.list()).length < jobsMax) return await records.write(record);
    throw new JobError(
      "LIMIT",
      `Cannot create job "${record.name}": the limit of ${jobsMax} jobs (--jobs-max) is reached. Remove retired jobs.`,
    );
  }

  #finish(caller: AdminCaller, request: Checked<"finishJob">): Promise<JobResponse> {
    const { records } = this.#options;
    const holder = this.#holder(caller, request.lock);
    return this.#enqueue(holder.name, async () => {
      const old = await records.read(holder.name);
      const record = finishRun(old, request, holder, this.#wallMs);
      // Write for a retry too, because the first attempt may be visible without having been synced.
      await records.write(record);
      if (record !== old) this.#report(record);
      // If the lock ended during the write, the next holder may not have seen the outcome.
      this.#holder(caller, request.lock);
      return { lock: request.lock };
    });
  }

  #list(
    access: Access,
    { prefix, after = "" }: Pick<Checked<"jobs">, "prefix" | "after">,
    limit: number,
  ): Promise<JobPage> {
    const { right } = OPERATIONS.jobs;
    if (!access.allowsUnderPrefix(right, prefix)) {
      const why = access.ended ?? `${access.subject} lacks the ${right} permission for this prefix`;
      throw new JobError("DENIED", `Cannot list jobs "${prefix}*": ${why}.`);
    }
    return this.#enqueue(ALL, async () => {
      const found = (await this.#options.records.list())
        .filter(({ name }) => name > after && name.startsWith(prefix) && access.allows(right, name))
        .sort((a, b) => a.name < b.name ? -1 : 1);
      const jobs: Job[] = [];
      for (const record of found.slice(0, limit)) {
        jobs.push(describeJob(await this.#checked(record), this.#wallMs));
      }
      return { jobs, next: found.length > limit ? jobs.at(-1)!.name : null };
    });
  }

  #remove({ access, id: session, client }: AdminCaller, name: string): Promise<JobResponse> {
    const { records, sessions } = this.#options;
    const denied = checkPermission(access, {
      right: OPERATIONS.removeJob.right,
      name,
      cannot: "Cannot remove job",
    });
    sessions.audit(denied ? "denied.removeJob" : "job.remove", {
      session,
      subject: access.subject,
      client,
      name,
    });
    if (denied) throw new JobError(denied.code, denied.message);
    return this.#enqueue(name, async () => {
      const record = await records.read(name);
      if (!record) return { removed: false };
      if (isRunning(await this.#checked(record))) {
        throw new JobError("BUSY", `Cannot remove job "${name}" while it is running.`);
      }
      await records.remove(name);
      return { removed: true };
    });
  }

  /** Describes the caller's lock. Throws unless the lock is held and excludes all other runs. */
  #holder({ id = "" }: AdminCaller, lock: number): Holder {
    const { sessions } = this.#options;
    const session = sessions.find(id);
    const held = session && sessions.store.holdingOf(session.id, lock);
    if (!held) throw new JobError("NOT_HELD", `Cannot use lock ${lock}: this session does not hold it.`);
    if (held.mode !== "EX" || held.all || held.slot !== undefined) {
      throw new JobError(
        "BAD_REQUEST",
        'A job requires a lock on a single name in mode EX, without "slots".',
      );
    }
    const by = clientText(session.client, `session ${id}`);
    return { name: held.name, token: held.token, id: `${id}.${lock}`, by, host: session.client?.host };
  }

  /** Shows an unfinished run as dead if its lock has ended. Only the job's next holder may write that. */
  async #checked(record: JobRecord): Promise<JobRecord> {
    if (!isRunning(record) || await this.#isHeld(record)) return record;
    // The run may have finished normally since the record was read.
    const latest = await this.#options.records.read(record.name) ?? record;
    return latest.holder === record.holder ? withDeadHolder(latest) : latest;
  }

  /** Looks the lock up in a temporary session, because another daemon may serve its holder. */
  async #isHeld({ name, holder }: JobRecord): Promise<boolean> {
    const { sessions, batch } = this.#options;
    let session: Session | undefined;
    return await new Promise<boolean>((resolve, reject) => {
      const listener: SessionListener = {
        onEffect(effect) {
          if (effect.type === "refused") reject(new JobError(effect.code, effect.message));
          if (effect.type !== "described") return;
          const { outside, state: { held } } = effect;
          resolve(
            outside !== null || held.some(({ session, request }) => `${session}.${request}` === holder),
          );
        },
        disconnect: () =>
          reject(new JobError("STORE_UNAVAILABLE", `Cannot check job "${name}". Retry later.`)),
      };
      batch(() => {
        session = sessions.open(listener, undefined, {
          access: OPEN_ACCESS,
          transport: "http",
          isQueryOnly: true,
        });
        if (session) session.execute({ id: 1, op: "who", name });
        else listener.disconnect();
      });
    }).finally(() => batch(() => session?.end()));
  }

  #report({ name, runs: [{ outcome, exitCode, by, duration: durationMs }] }: JobRecord): void {
    if (outcome === "running") return;
    const { log } = this.#options;
    this.counts[outcome]++;
    if (outcome === "succeeded") log.info("job.succeeded", { name, by, durationMs });
    else log.warn("job.failed", { name, outcome, exitCode, by, durationMs });
  }

  #enqueue<T>(name: string, work: () => Promise<T>): Promise<T> {
    const result = (this.#queues.get(name) ?? Promise.resolve()).then(work);
    const forget = () => void (this.#queues.get(name) === last && this.#queues.delete(name));
    const last: Promise<void> = result.then(forget, forget);
    this.#queues.set(name, last);
    return result;
  }

  /** Applies the quota and the timeout. Work that has timed out continues, and counts until it completes. */
  async #guard<T>({ account }: Access, timeoutMs: number, work: () => Promise<T>): Promise<T | Fault> {
    const { timers, sessions, batch, log } = this.#options;
    const refusal = this.#pending.refusal(account);
    if (refusal) return { code: "LIMIT", message: `Too many pending job requests: ${refusal}.` };
    this.#pending.forceAdd(account);
    const timeout = { dueMs: Infinity, heapIndex: -1, run() {} };
    try {
      return await new Promise<T>((resolve, reject) => {
        timeout.run = () => reject(new Error(`The store did not respond within ${timeoutMs} ms.`));
        // The caller may be inside a batch, and batches do not nest.
        void Promise.resolve().then(() => batch(() => timers.set(timeout, sessions.clock.now() + timeoutMs)));
        new Promise<T>((settle) => settle(work())).finally(() => this.#pending.add(account, -1)).then(
          resolve,
          reject,
        );
      });
    } catch (error) {
      if (error instanceof JobError) return { code: error.code, message: error.message };
      log.warn("job.store_failed", { error });
      return { code: "STORE_UNAVAILABLE", message: "Cannot access the job records. See the server log." };
    } finally {
      timers.set(timeout, Infinity);
    }
  }

  get #wallMs(): number {
    return Math.round(this.#options.sessions.clock.wallMs());
  }
}
