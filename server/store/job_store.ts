/**
 * The interface for storing job records, and its implementation on a map.
 *
 * @module
 */
import { createHash } from "node:crypto";
import type { JobRun, JobSchedule } from "../../client/protocol/messages.ts";

/** Everything that is stored about a job. Times are Unix milliseconds. */
export interface JobRecord {
  readonly name: string;
  /** The fencing token of the lock under which the record was written. */
  readonly token: number;
  /** The most recent caller's schedule, and a host that uses it. */
  readonly schedule: JobSchedule;
  readonly scheduledBy: string;
  /** The lock of the latest run, as `SESSION.REQUEST`. */
  readonly holder: string;
  /** When the latest run was invoked, by its host's clock. */
  readonly invoked: number;
  /** The latest invocation that succeeded, or 0. All periods that began by then are complete. */
  readonly covered: number;
  readonly lastSuccess?: JobRun | undefined;
  /** Newest first. */
  readonly runs: readonly [JobRun, ...JobRun[]];
}

/** Reads see every completed write of every daemon. Methods reject if the store fails. */
export interface JobStore {
  read(name: string): Promise<JobRecord | undefined>;
  list(): Promise<readonly JobRecord[]>;
  /**
   * Resolves once the record is durable. A write can outlast its lock, so it never replaces a record with a
   * higher token.
   */
  write(record: JobRecord): Promise<void>;
  remove(name: string): Promise<void>;
}

/** Returns an identifier that is safe as a file name. */
export function jobKey(name: string): string {
  return createHash("sha256").update(name).digest("hex");
}

/** Keeps the records in a table of the store. In a cluster, every response waits until they are durable. */
export function jobTable(records: Map<string, JobRecord>): JobStore {
  return {
    read: (name) => Promise.resolve(records.get(name)),
    list: () => Promise.resolve([...records.values()]),
    write(record) {
      if (record.token >= (records.get(record.name)?.token ?? 0)) records.set(record.name, record);
      return Promise.resolve();
    },
    remove: (name) => Promise.resolve(void records.delete(name)),
  };
}
