/**
 * Job records, and the maps of the journal that keep them.
 *
 * @module
 */
import type { JobRun, JobSchedule } from "../../client/protocol/messages.ts";

/** What a job has done in its latest periods. Times are Unix milliseconds, by the callers' clocks. */
export interface JobProgress {
  /** When the latest run was invoked. Without a run, when the job was registered, or 0. */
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
  /** The fencing token of the lock under which the record was written, or 0 after a registration. */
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
  readonly state: "failed" | "overdue" | "postdated" | "recovered";
  readonly lastSuccessStart?: number | undefined;
  /** Set when the job is resumed. That clears its status, so the same state is then news again. */
  readonly isCleared?: true;
}

/** The parts of a job that are written without its lock. */
export interface JobNotes {
  readonly pause?: JobPause | undefined;
  readonly alert?: JobAlert | undefined;
}

/** A job's record together with its notes. */
export interface StoredJob extends JobNotes {
  readonly name: string;
  readonly record: JobRecord;
}

/** The jobs of a store. Every response waits until the journal has their changes. */
export class JobStore {
  readonly #records: Map<string, JobRecord>;
  readonly #notes: Map<string, JobNotes>;

  constructor(store: { map<T>(name: string): Map<string, T> }) {
    this.#records = store.map("jobs");
    this.#notes = store.map("job-notes");
  }

  get size(): number {
    return this.#records.size;
  }

  read(name: string): StoredJob | undefined {
    const record = this.#records.get(name);
    return record && { name, record, ...this.#notes.get(name) };
  }

  list(): StoredJob[] {
    return [...this.#records.keys()].map((name) => this.read(name)!);
  }

  write(record: JobRecord): void {
    this.#records.set(record.name, record);
  }

  /** Replaces the given notes, and keeps the others. */
  writeNotes(name: string, notes: JobNotes): void {
    this.#notes.set(name, { ...this.#notes.get(name), ...notes });
  }

  remove(name: string): void {
    this.#records.delete(name);
    this.#notes.delete(name);
  }
}
