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
import type { Effect, SessionId } from "../lock/commands.ts";
import { assert } from "../runtime/assert.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import type { Notifier } from "../observe/notifier.ts";
import { type Access, checkPermission } from "../auth/access.ts";
import type { AdminCaller } from "../session/administration.ts";
import type { JobOperation } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import { JobStore, type StoredJob } from "./records.ts";
import { nextAlert, notificationOf } from "./alerts.ts";
import { JobError } from "./errors.ts";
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
/** How often the daemon looks for overdue jobs and dead holders, if `--notify-url` is set. */
const WATCH_INTERVAL_MS = 10_000;
/** The verbs of the operators' requests, for error messages and the audit log. */
const VERBS = { pauseJob: "pause", resumeJob: "resume", removeJob: "remove" } as const;

export type JobRequest = Extract<CheckedRequest, { op: JobOperation }>;
type JobResponse = { [O in JobOperation]: Omit<ResponseByOperation[O], "id" | "ok"> }[JobOperation];

export interface JobsOptions {
  readonly sessions: Sessions;
  readonly timers: Timers;
  readonly limits: { readonly jobsMax: number };
  readonly log: Log;
  readonly notifier?: Pick<Notifier, "notify"> | undefined;
  readonly watchIntervalMs?: number | undefined;
  /** Runs work that uses the sessions or timers. */
  readonly batch: (work: () => void) => void;
}

/** The scheduled jobs of one service. */
export class Jobs {
  /** The outcomes that this daemon has recorded. */
  readonly counts = { succeeded: 0, failed: 0, interrupted: 0, "timed-out": 0, died: 0 };
  readonly records: JobStore;
  readonly #options: JobsOptions;
  readonly #watchTask: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#watch() };

  constructor(options: JobsOptions) {
    this.#options = options;
    this.records = new JobStore(options.sessions.store);
  }

  /** Returns the response fields or an error. */
  execute(caller: AdminCaller, request: JobRequest): JobResponse | Fault {
    try {
      switch (request.op) {
        case "jobPeriod":
          return this.#period(request);
        case "startJob":
          return this.#start(caller, request);
        case "finishJob":
          return this.#finish(caller, request);
        case "jobs":
          return this.#list(caller.access, request);
        case "pauseJob":
        case "resumeJob":
          return this.#pauseOrResume(caller, request);
        case "removeJob":
          return this.#remove(caller, request.name);
      }
    } catch (error) {
      if (error instanceof JobError) return { code: error.code, message: error.message };
      // A bug does not stop the daemon, because jobs change no locks.
      this.#options.log.error("job.internal_error", { error });
      return { code: "INTERNAL", message: "Internal error. See the server log." };
    }
  }

  /** Returns the jobs that a scraper may read, or none while the store is unavailable. */
  forMetrics(access: Access): readonly Job[] {
    if (!this.#options.sessions.store.available) return [];
    return this.#readable(access).map((job) => this.#describe(job));
  }

  /** Records a run as timed out when its lock reaches `maxHold`, after which its holder no longer can. */
  onEffect(effect: Effect): void {
    if (effect.type !== "lost" || effect.reason !== "max-hold") return;
    const holder = { name: effect.name, id: `${effect.session}.${effect.lock}` };
    const record = this.records.read(holder.name)?.record;
    if (record?.holder === holder.id && isRunning(record)) {
      this.#recordOutcome({ outcome: "timed-out" }, holder);
    }
  }

  /** Starts to search for changes that no request reveals [P-128]. Call it outside a batch. */
  start(): void {
    if (this.#options.notifier) this.#options.batch(() => this.#scheduleWatch());
  }

  stop(): void {
    this.#options.timers.set(this.#watchTask, Infinity);
  }

  #period(request: Checked<"jobPeriod">): JobResponse {
    const { period, now } = readInvocation(request, this.#wallMs);
    return { ...period, wait: Math.min(Math.max(0, period.next - now), WAIT_MS_MAX) };
  }

  #start(caller: AdminCaller, request: Checked<"startJob">): JobStart {
    const { log, limits: { jobsMax } } = this.#options;
    const holder = this.#requireHolder(caller, request.lock);
    const { name } = holder;
    const stored = this.records.read(name);
    const { record, start } = startRun(stored, request, holder, this.#wallMs);
    if (!stored && this.records.size >= jobsMax) {
      throw new JobError(
        "LIMIT",
        `Cannot create job "${name}": the limit of ${jobsMax} jobs (--jobs-max) is reached. Remove retired jobs.`,
      );
    }
    if (record !== stored?.record) {
      this.records.write(record);
      // The previous holder lost its lock without finishing its run.
      if (stored && isRunning(stored.record)) {
        this.#report({ ...stored, record: withDeadHolder(stored.record) });
      }
    }
    const { skipped, warning } = start;
    if (skipped === "postdated") log.warn("job.postdated", { name, warning });
    if (stored && scheduleText(stored.record.schedule) !== scheduleText(record.schedule)) {
      log.warn("job.schedule_changed", { name, warning });
    }
    return start;
  }

  #finish(caller: AdminCaller, request: Checked<"finishJob">): JobResponse {
    this.#recordOutcome(request, this.#requireHolder(caller, request.lock));
    return { lock: request.lock };
  }

  #recordOutcome(outcome: Parameters<typeof finishRun>[1], holder: Pick<Holder, "name" | "id">): void {
    const stored = this.records.read(holder.name);
    const record = finishRun(stored?.record, outcome, holder, this.#wallMs);
    if (!stored || record === stored.record) return;
    this.records.write(record);
    this.#report({ ...stored, record });
  }

  #list(access: Access, { prefix, after = "" }: Checked<"jobs">): JobResponse {
    const { permission } = OPERATIONS.jobs;
    if (!access.allowsUnderPrefix(permission, prefix)) {
      const why = access.ended ?? `${access.subject} lacks the ${permission} permission for this prefix`;
      throw new JobError("DENIED", `Cannot list jobs "${prefix}*": ${why}.`);
    }
    const jobs: Job[] = [];
    let length = 0;
    for (const stored of this.#readable(access)) {
      if (stored.name <= after || !stored.name.startsWith(prefix)) continue;
      if (jobs.length === PAGE_JOBS_MAX || length > PAGE_LENGTH_MAX) return { jobs, next: jobs.at(-1)!.name };
      jobs.push(this.#describe(stored));
      length += JSON.stringify(jobs.at(-1)).length;
    }
    return { jobs, next: null };
  }

  /** Returns the jobs that may be listed, in order of their names. */
  #readable(access: Access): StoredJob[] {
    return this.records.list()
      .filter(({ name }) => access.allows(OPERATIONS.jobs.permission, name))
      .sort((a, b) => a.name < b.name ? -1 : 1);
  }

  #describe(job: StoredJob): Job {
    return describeJob(this.#detectDeadHolder(job), this.#wallMs);
  }

  #pauseOrResume(caller: AdminCaller, { op, name }: Checked<"pauseJob" | "resumeJob">): JobResponse {
    this.#authorize(caller, op, name);
    const stored = this.records.read(name);
    if (!stored) return { found: false };
    const isPaused = stored.pause?.state === "paused";
    const at = this.#wallMs;
    if (op === "pauseJob" && !isPaused) {
      const by = clientText(caller.client, caller.access.subject);
      this.records.writeNotes(name, { pause: { state: "paused", at, by } });
    } else if (op === "resumeJob" && isPaused) {
      const expected = expectedStart(stored.record.schedule, at);
      const alert = stored.alert && { ...stored.alert, isCleared: true as const };
      this.records.writeNotes(name, { pause: { state: "resumed", at, expected }, alert });
    }
    return { found: true };
  }

  #remove(caller: AdminCaller, name: string): JobResponse {
    this.#authorize(caller, "removeJob", name);
    const job = this.records.read(name);
    if (!job) return { removed: false };
    if (isRunning(this.#detectDeadHolder(job).record)) {
      throw new JobError("BUSY", `Cannot remove job "${name}" while it is running.`);
    }
    this.records.remove(name);
    return { removed: true };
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
  #detectDeadHolder(job: StoredJob): StoredJob {
    const { store } = this.#options.sessions;
    const [id = "", lock] = job.record.holder?.split(".") ?? [];
    const isHeld = store.holdingOf(id as SessionId, Number(lock));
    return isHeld ? job : { ...job, record: withDeadHolder(job.record) };
  }

  /** Counts, logs and announces the outcome of a job's latest run. */
  #report(job: StoredJob): void {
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
    this.#announce(job);
  }

  /** Sends a notification if the job's status has changed since the last one. */
  #announce(stored: StoredJob): void {
    const { notifier } = this.#options;
    if (!notifier) return;
    const job = describeJob(stored, this.#wallMs);
    const alert = nextAlert(job, stored.alert);
    if (!alert) return;
    this.records.writeNotes(job.name, { alert });
    notifier.notify(notificationOf(job, alert));
  }

  #scheduleWatch(): void {
    const { timers, sessions, watchIntervalMs = WATCH_INTERVAL_MS } = this.#options;
    timers.set(this.#watchTask, sessions.clock.now() + watchIntervalMs);
  }

  /** Announces every job whose status has changed. */
  #watch(): void {
    if (this.#options.sessions.store.available) {
      for (const job of this.records.list()) this.#announce(this.#detectDeadHolder(job));
    }
    this.#scheduleWatch();
  }

  get #wallMs(): number {
    return Math.round(this.#options.sessions.clock.wallMs());
  }
}
