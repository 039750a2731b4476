/**
 * The interface for storing job records, and its implementation on a map.
 *
 * @module
 */
import { createHash } from "node:crypto";
import type { JobRun, JobSchedule } from "../../client/protocol/messages.ts";

/** What a job has done in its latest periods. Times are Unix milliseconds, by the callers' clocks. */
export interface JobProgress {
  /** When the latest run was invoked, or 0. */
  readonly invoked: number;
  /** The number of runs in the period that contains `invoked`. */
  readonly attempts: number;
  /**
   * All periods that began by this time are complete. Usually the latest invocation that succeeded, or 0.
   * It never decreases.
   */
  readonly covered: number;
}

/** When a job's next run is due, and when it is overdue. Stored so that listing evaluates no schedules. */
export interface ExpectedStart {
  readonly due: number;
  readonly overdue: number;
}

/** The part of a job that is written under the job's lock. */
export interface JobRecord extends JobProgress {
  readonly name: string;
  /** The fencing token of the lock under which the record was written. */
  readonly token: number;
  /** The most recent caller's schedule, and a host that uses it. */
  readonly schedule: JobSchedule;
  readonly scheduledBy: string;
  /** The lock of the latest run, as `SESSION.REQUEST`. */
  readonly holder?: string | undefined;
  readonly expected: ExpectedStart;
  readonly lastSuccess?: JobRun | undefined;
  /** Newest first. */
  readonly runs: readonly JobRun[];
}

/** The latest pause of a job, or its end. */
export type JobPause =
  | { readonly state: "paused"; readonly at: number; readonly by: string }
  | { readonly state: "resumed"; readonly at: number; readonly expected: ExpectedStart };

/** The latest change of a job that was sent to `--notify-url`. */
export interface JobAlert {
  readonly state: "failed" | "overdue" | "postdated" | "damaged" | "recovered";
  readonly lastSuccessStart?: number | undefined;
  /** Set when the job is resumed. That clears its status, so the same state is then news again. */
  readonly isCleared?: true;
}

/**
 * The parts of a job that are written without its lock. Each is stored separately, because another daemon may
 * be rewriting the record at the same time.
 */
export interface JobNotes {
  readonly pause?: JobPause | undefined;
  readonly alert?: JobAlert | undefined;
}

/** A job's record together with its notes. */
export interface StoredJob extends JobNotes {
  readonly name: string;
  readonly record: JobRecord;
}

/** A job with a file that cannot be parsed [P-127]. */
export interface DamagedJob {
  /** A placeholder from {@link damagedJobName} if the real name is lost. */
  readonly name: string;
  /** The path of the file. */
  readonly damage: string;
}

/** Reads see every completed write of every daemon. Methods reject if the store fails. */
export interface JobStore {
  read(name: string): Promise<StoredJob | DamagedJob | undefined>;
  list(): Promise<readonly (StoredJob | DamagedJob)[]>;
  /**
   * Resolves once the record is durable. A write can outlast its lock, so it never replaces a record with a
   * higher token.
   */
  write(record: JobRecord): Promise<void>;
  /** Replaces the given notes, and resolves once they are durable. */
  writeNotes(name: string, notes: JobNotes): Promise<void>;
  remove(name: string): Promise<void>;
}

/** Returns an identifier that is safe as a file name. */
export function jobKey(name: string): string {
  return createHash("sha256").update(name).digest("hex");
}

/** Returns the name under which a job is listed if only its {@link jobKey} is known. */
export function damagedJobName(key: string): string {
  return `damaged-${key.slice(0, 12)}`;
}

/** Keeps the jobs in tables of the store. With a journal, every response waits until they are durable. */
export function jobTables(store?: { table<T>(name: string): Map<string, T> }): JobStore {
  const records = store?.table<JobRecord>("jobs") ?? new Map<string, JobRecord>();
  const notes = store?.table<JobNotes>("job-notes") ?? new Map<string, JobNotes>();
  const storedJob = (record: JobRecord) => ({ name: record.name, record, ...notes.get(record.name) });
  return {
    read(name) {
      const record = records.get(name);
      return Promise.resolve(record && storedJob(record));
    },
    list: () => Promise.resolve([...records.values()].map(storedJob)),
    write(record) {
      if (record.token >= (records.get(record.name)?.token ?? 0)) records.set(record.name, record);
      return Promise.resolve();
    },
    writeNotes(name, changed) {
      notes.set(name, { ...notes.get(name), ...changed });
      return Promise.resolve();
    },
    remove(name) {
      records.delete(name);
      notes.delete(name);
      return Promise.resolve();
    },
  };
}
