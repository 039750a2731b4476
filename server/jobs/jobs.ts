/**
 * Executes the job operations. A job's lock is an ordinary lock, whose holder reads and updates the job's
 * record here. See `docs/internals/design/0038-scheduled-jobs.md`.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { scheduleText } from "../../client/protocol/job_text.ts";
import { WAIT_MS_MAX } from "../../client/protocol/limits.ts";
import type {
  Checked,
  CheckedRequest,
  Job,
  JobStart,
  ResponseByOperation,
} from "../../client/protocol/messages.ts";
import { OPERATIONS } from "../../client/protocol/operations.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Effect } from "../lock/commands.ts";
import { assert } from "../runtime/assert.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import type { Notifier } from "../runtime/notifier.ts";
import { deferred } from "../runtime/portable.ts";
import { Quotas } from "../runtime/quotas.ts";
import { type Access, checkPermission, OPEN_ACCESS } from "../session/access.ts";
import type { AdminCaller } from "../session/administration.ts";
import type { JobOperation, Session, SessionListener } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import {
  type DamagedJob,
  damagedJobName,
  jobKey,
  type JobRecord,
  type JobStore,
  type StoredJob,
} from "../store/job_store.ts";
import { nextAlert, notificationOf } from "./alerts.ts";
import { JobError, JobStoreError, withTypedErrors } from "./errors.ts";
import {
  describeJob,
  expectedStart,
  finishRun,
  type Holder,
  isRunning,
  readInvocation,
  startRun,
  withDeadHolder,
} from "./runs.ts";

const PAGE_JOBS_MAX = 100;
/** A page also ends at this many characters of JSON, because every run can have 2 KB of output. */
const PAGE_LENGTH_MAX = 200_000;
const PENDING_REQUESTS_MAX = 4_000;
const TIMEOUT_MS = 5_000;
/** Shorter, so that a stalled store cannot make a whole scrape fail. */
const METRICS_TIMEOUT_MS = 2_000;
/** How often the daemon looks for overdue jobs and dead holders, if `--notify-url` is set. */
const WATCH_INTERVAL_MS = 10_000;
/** The queue for reading all records. No job has the empty name. */
const ALL_JOBS = "";
/** The verbs of the operators' requests, for error messages and the audit log. */
const VERBS = { pauseJob: "pause", resumeJob: "resume", removeJob: "remove" } as const;

export type JobRequest = Extract<CheckedRequest, { op: JobOperation }>;
type JobResponse = { [O in JobOperation]: Omit<ResponseByOperation[O], "id" | "ok"> }[JobOperation];

export interface JobsOptions {
  readonly records: JobStore;
  readonly sessions: Sessions;
  readonly timers: Timers;
  readonly limits: { readonly jobsMax: number };
  readonly log: Log;
  readonly notifier?: Pick<Notifier, "notify"> | undefined;
  readonly watchIntervalMs?: number | undefined;
  /** Runs work that uses the sessions or timers. */
  readonly batch: (work: () => void) => void;
}

/** The scheduled jobs of one service. The operations on each job run one at a time. */
export class Jobs {
  /** The outcomes that this daemon has recorded. */
  readonly counts = { succeeded: 0, failed: 0, interrupted: 0, "timed-out": 0, died: 0 };
  readonly #options: JobsOptions;
  /** The last queued operation of each job. */
  readonly #queues = new Map<string, Promise<unknown>>();
  readonly #pending = new Quotas("pendingJobRequestsMax", PENDING_REQUESTS_MAX);
  readonly #watchTask: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#startWatch() };
  /** The latest search for overdue jobs and dead holders. */
  #watching = Promise.resolve();
  #isStopped = false;
  /** The damaged files that have been reported, which have no record to remember that in. */
  readonly #reportedDamage = new Set<string>();

  constructor(options: JobsOptions) {
    this.#options = { ...options, records: withTypedErrors(options.records) };
  }

  /** Resolves to the response fields or an error. Never rejects. */
  execute(caller: AdminCaller, request: JobRequest): Promise<JobResponse | Fault> {
    return this.#guard<JobResponse>(caller.access, TIMEOUT_MS, () => {
      switch (request.op) {
        case "jobPeriod":
          return Promise.resolve(this.#period(request));
        case "startJob":
          return this.#start(caller, request);
        case "finishJob":
          return this.#finish(caller, request);
        case "jobs":
          return this.#list(caller.access, request).then(firstPage);
        case "pauseJob":
        case "resumeJob":
          return this.#pauseOrResume(caller, request);
        case "removeJob":
          return this.#remove(caller, request.name);
      }
    });
  }

  /** Returns the jobs that a scraper may read, or none while the store is unavailable. */
  async forMetrics(access: Access): Promise<readonly Job[]> {
    if (!this.#options.sessions.store.available) return [];
    const jobs = await this.#guard(access, METRICS_TIMEOUT_MS, async () => {
      const all: Job[] = [];
      for await (const job of await this.#list(access, { prefix: "" })) all.push(job);
      return all;
    });
    return "code" in jobs ? [] : jobs;
  }

  /** Records a run as timed out when its lock reaches `maxHold`, after which its holder no longer can. */
  onEffect(effect: Effect): void {
    if (effect.type !== "lost" || effect.reason !== "max-hold") return;
    const holder = { name: effect.name, id: `${effect.session}.${effect.lock}` };
    const record = async () => {
      const stored = await this.#options.records.read(holder.name);
      if (!stored || "damage" in stored || stored.record.holder !== holder.id) return;
      if (isRunning(stored.record)) await this.#recordOutcome(stored, { outcome: "timed-out" }, holder);
    };
    void this.#guard(OPEN_ACCESS, TIMEOUT_MS, () => this.#enqueue(holder.name, record));
  }

  /** Schedules the next search for changes that no request reveals [P-128]. Call it outside a batch. */
  scheduleWatch(): void {
    const { notifier, timers, sessions, batch, watchIntervalMs = WATCH_INTERVAL_MS } = this.#options;
    if (notifier) batch(() => timers.set(this.#watchTask, sessions.clock.now() + watchIntervalMs));
  }

  /** Stops searching, and resolves once the queued operations have completed. */
  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#watching;
    await Promise.all(this.#queues.values());
  }

  #period(request: Checked<"jobPeriod">): JobResponse {
    const { period, now } = readInvocation(request, this.#wallMs);
    return { ...period, wait: Math.min(Math.max(0, period.next - now), WAIT_MS_MAX) };
  }

  #start(caller: AdminCaller, request: Checked<"startJob">): Promise<JobStart> {
    const { records, log } = this.#options;
    const { name } = this.#requireHolder(caller, request.lock);
    return this.#enqueue(name, async () => {
      const stored = await this.#readIntact(name);
      // The lock may have ended during the read.
      const { record, start } = startRun(
        stored,
        request,
        this.#requireHolder(caller, request.lock),
        this.#wallMs,
      );
      const isChanged = record !== stored?.record;
      if (!stored) {
        await this.#enqueue(ALL_JOBS, () => this.#create(record));
      } else if (start.run || isChanged) {
        // Write for a retry too, because an attempt must be durable before it begins.
        await records.write(record);
      }
      // The previous holder lost its lock without finishing its run.
      if (stored && isChanged && isRunning(stored.record)) {
        await this.#report({ ...stored, record: withDeadHolder(stored.record) });
      }
      const { skipped, warning } = start;
      if (skipped === "postdated") log.warn("job.postdated", { name, warning });
      if (stored && scheduleText(stored.record.schedule) !== scheduleText(record.schedule)) {
        log.warn("job.schedule_changed", { name, warning });
      }
      // If the lock ended during the write, the next holder may not have counted this attempt.
      if (start.run) this.#requireHolder(caller, request.lock);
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
    const holder = this.#requireHolder(caller, request.lock);
    return this.#enqueue(holder.name, async () => {
      await this.#recordOutcome(await this.#readIntact(holder.name), request, holder);
      // If the lock ended during the write, the next holder may not have seen the outcome.
      this.#requireHolder(caller, request.lock);
      return { lock: request.lock };
    });
  }

  async #recordOutcome(
    stored: StoredJob | undefined,
    outcome: Parameters<typeof finishRun>[1],
    holder: Pick<Holder, "name" | "id">,
  ): Promise<void> {
    const record = finishRun(stored?.record, outcome, holder, this.#wallMs);
    // Write for a retry too, because the first attempt may be visible without having been synced.
    await this.#options.records.write(record);
    if (stored && record !== stored.record) await this.#report({ ...stored, record });
  }

  /** Returns the jobs in order of their names. Each is checked for a dead holder when it is consumed. */
  async #list(
    access: Access,
    { prefix, after = "" }: Pick<Checked<"jobs">, "prefix" | "after">,
  ): Promise<AsyncIterable<Job>> {
    const { permission } = OPERATIONS.jobs;
    if (!access.allowsUnderPrefix(permission, prefix)) {
      const why = access.ended ?? `${access.subject} lacks the ${permission} permission for this prefix`;
      throw new JobError("DENIED", `Cannot list jobs "${prefix}*": ${why}.`);
    }
    // A damaged record has lost its name, but the name's hash shows whether the prefix is that name.
    const placeholder = damagedJobName(jobKey(prefix));
    const found = (await this.#readAll())
      .map((job) => "damage" in job && job.name === placeholder ? { ...job, name: prefix } : job)
      .filter(({ name }) => name > after && name.startsWith(prefix) && access.allows(permission, name))
      .sort((a, b) => a.name < b.name ? -1 : 1);
    return this.#describeAll(found);
  }

  async *#describeAll(found: readonly (StoredJob | DamagedJob)[]): AsyncIterable<Job> {
    for (const job of found) {
      yield describeJob("damage" in job ? job : await this.#detectDeadHolder(job), this.#wallMs);
    }
  }

  #pauseOrResume(caller: AdminCaller, { op, name }: Checked<"pauseJob" | "resumeJob">): Promise<JobResponse> {
    const { records } = this.#options;
    this.#authorize(caller, op, name);
    return this.#enqueue(name, async () => {
      const stored = await this.#readIntact(name);
      if (!stored) return { found: false };
      const isPaused = stored.pause?.state === "paused";
      const at = this.#wallMs;
      if (op === "pauseJob" && !isPaused) {
        const by = clientText(caller.client, caller.access.subject);
        await records.writeNotes(name, { pause: { state: "paused", at, by } });
      } else if (op === "resumeJob" && isPaused) {
        const expected = expectedStart(stored.record.schedule, at);
        const alert = stored.alert && { ...stored.alert, isCleared: true as const };
        await records.writeNotes(name, { pause: { state: "resumed", at, expected }, alert });
      }
      return { found: true };
    });
  }

  #remove(caller: AdminCaller, name: string): Promise<JobResponse> {
    const { records } = this.#options;
    this.#authorize(caller, "removeJob", name);
    return this.#enqueue(name, async () => {
      // A damaged job can also be removed under the placeholder name with which it is listed.
      const job = await records.read(name) ?? (await records.list()).find((job) => job.name === name);
      if (!job) return { removed: false };
      if ("record" in job && isRunning((await this.#detectDeadHolder(job)).record)) {
        throw new JobError("BUSY", `Cannot remove job "${name}" while it is running.`);
      }
      await records.remove(name);
      return { removed: true };
    });
  }

  /** Checks the permission for an operator's request, and audits the request. */
  #authorize({ access, id: session, client }: AdminCaller, op: keyof typeof VERBS, name: string): void {
    const verb = VERBS[op];
    const denied = checkPermission(access, {
      permission: OPERATIONS[op].permission,
      name,
      cannot: `Cannot ${verb} job`,
    });
    const fields = { session, subject: access.subject, client, name };
    this.#options.sessions.audit(denied ? `denied.${op}` : `job.${verb}`, fields);
    if (denied) throw new JobError(denied.code, denied.message);
  }

  /** Reads a job. A damaged record is an error, because treating the job as new would run it again. */
  async #readIntact(name: string): Promise<StoredJob | undefined> {
    const job = await this.#options.records.read(name);
    if (!job || "record" in job) return job;
    this.#reportDamage(job);
    throw new JobError(
      "INTERNAL",
      `The record of job "${name}" is damaged. Restore it, or delete it with "distrilock jobs NAME --remove".`,
    );
  }

  async #readAll(): Promise<readonly (StoredJob | DamagedJob)[]> {
    const jobs = await this.#enqueue(ALL_JOBS, () => this.#options.records.list());
    for (const job of jobs) if ("damage" in job) this.#reportDamage(job);
    return jobs;
  }

  /** Describes the caller's lock. Throws unless the lock is held and excludes all other runs. */
  #requireHolder({ id = "" }: AdminCaller, lock: number): Holder {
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
  async #detectDeadHolder(job: StoredJob): Promise<StoredJob> {
    if (!isRunning(job.record) || await this.#isHeld(job.record)) return job;
    // The run may have finished normally since the record was read.
    const again = await this.#options.records.read(job.name);
    const latest = again && "record" in again ? again : job;
    if (latest.record.holder !== job.record.holder) return latest;
    return { ...latest, record: withDeadHolder(latest.record) };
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
          const { external, state: { held } } = effect;
          resolve(
            external !== null || held.some(({ session, request }) => `${session}.${request}` === holder),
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

  /** Counts, logs and announces the outcome of a job's latest run. */
  async #report(job: StoredJob): Promise<void> {
    const { log } = this.#options;
    const { name, runs: [run] } = job.record;
    assert(run && run.outcome !== "running", "a reported run has ended");
    const { outcome, exitCode, attempt, by, duration: durationMs } = run;
    this.counts[outcome]++;
    if (outcome === "succeeded") log.info("job.succeeded", { name, attempt, by, durationMs });
    else {
      // A callback has no exit code, and a dead holder has no duration either.
      const known = Object.entries({ exitCode, durationMs }).filter(([, value]) => value !== undefined);
      log.warn("job.failed", { name, outcome, attempt, by, ...Object.fromEntries(known) });
    }
    // The outcome is already durable, so its request must not fail. The next search repeats the announcement.
    await this.#announce(job).catch((error) => this.#logFailure(error));
  }

  #reportDamage(job: DamagedJob): void {
    const { log, notifier } = this.#options;
    if (this.#reportedDamage.has(job.damage)) return;
    this.#reportedDamage.add(job.damage);
    log.error("job.damaged", { name: job.name, path: job.damage });
    notifier?.notify(notificationOf(describeJob(job, this.#wallMs), { state: "damaged" }));
  }

  /** Sends a notification if the job's status has changed since the last one. Runs in the job's queue. */
  async #announce(stored: StoredJob): Promise<void> {
    const { records, notifier } = this.#options;
    assert(this.#queues.has(stored.name), "an announcement runs in its job's queue");
    if (!notifier) return;
    const job = describeJob(stored, this.#wallMs);
    const alert = nextAlert(job, stored.alert);
    if (!alert) return;
    await records.writeNotes(job.name, { alert });
    notifier.notify(notificationOf(job, alert));
  }

  #startWatch(): void {
    if (!this.#isStopped) this.#watching = this.#watch();
  }

  /** Announces every job whose status has changed, and schedules the next search. */
  async #watch(): Promise<void> {
    await this.#guard(OPEN_ACCESS, TIMEOUT_MS, async () => {
      if (!this.#options.sessions.store.available) return;
      for (const job of await this.#readAll()) {
        if ("damage" in job) continue;
        if (!nextAlert(describeJob(await this.#detectDeadHolder(job), this.#wallMs), job.alert)) continue;
        // A request may have changed the job since it was listed.
        await this.#enqueue(job.name, async () => {
          const latest = await this.#options.records.read(job.name);
          if (latest && "record" in latest) await this.#announce(await this.#detectDeadHolder(latest));
        });
      }
    });
    if (!this.#isStopped) this.scheduleWatch();
  }

  /** Runs `work` after the job's earlier operations, whether or not they succeed. */
  #enqueue<T>(name: string, work: () => Promise<T>): Promise<T> {
    const result = (this.#queues.get(name) ?? Promise.resolve()).then(work);
    const forget = () => {
      if (this.#queues.get(name) === last) this.#queues.delete(name);
    };
    const last: Promise<void> = result.then(forget, forget);
    this.#queues.set(name, last);
    return result;
  }

  /** Applies the quota and the timeout. Work that has timed out continues, and counts until it completes. */
  async #guard<T>({ account }: Access, timeoutMs: number, work: () => Promise<T>): Promise<T | Fault> {
    const { timers, sessions, batch } = this.#options;
    const refusal = this.#pending.refusal(account);
    if (refusal) return { code: "LIMIT", message: `Too many pending job requests: ${refusal}.` };
    this.#pending.forceAdd(account);
    const { promise: outcome, resolve, reject } = deferred<T>();
    const timeout: Task = {
      dueMs: Infinity,
      heapIndex: -1,
      run: () => reject(new JobStoreError(`The store did not respond within ${timeoutMs} ms.`)),
    };
    // The caller may be inside a batch, so set the timer after that batch.
    void Promise.resolve().then(() => batch(() => timers.set(timeout, sessions.clock.now() + timeoutMs)));
    // Turns a synchronous exception into a rejection.
    const start = async () => await work();
    start().finally(() => this.#pending.add(account, -1)).then(resolve, reject);
    try {
      return await outcome;
    } catch (error) {
      if (error instanceof JobError) return { code: error.code, message: error.message };
      return this.#logFailure(error);
    } finally {
      timers.set(timeout, Infinity);
    }
  }

  /**
   * Logs a store failure or a bug, and returns the error for the client. A bug does not stop the daemon,
   * because jobs change no locks.
   */
  #logFailure(error: unknown): Fault {
    const { log } = this.#options;
    if (error instanceof JobStoreError) {
      log.warn("job.store_failed", { error });
      return { code: "STORE_UNAVAILABLE", message: "Cannot access the job records. See the server log." };
    }
    log.error("job.internal_error", { error });
    return { code: "INTERNAL", message: "Internal error. See the server log." };
  }

  get #wallMs(): number {
    return Math.round(this.#options.sessions.clock.wallMs());
  }
}

async function firstPage(all: AsyncIterable<Job>): Promise<JobResponse> {
  const jobs: Job[] = [];
  let length = 0;
  for await (const job of all) {
    if (jobs.length === PAGE_JOBS_MAX || length > PAGE_LENGTH_MAX) return { jobs, next: jobs.at(-1)!.name };
    jobs.push(job);
    length += JSON.stringify(job).length;
  }
  return { jobs, next: null };
}
