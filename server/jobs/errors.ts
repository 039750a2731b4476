/**
 * The expected failures of a job request. Any other exception is a bug.
 *
 * @module
 */
import type { ErrorCode } from "../../client/protocol/codes.ts";
import type { JobStore } from "../store/job_store.ts";

/** A job request was refused. The client receives the code and the message. */
export class JobError extends Error {
  override readonly name = "JobError";

  constructor(readonly code: ErrorCode, message: string, options?: ErrorOptions) {
    super(message, options);
  }
}

/** The store failed or timed out. The details may name files, so only the log receives them. */
export class JobStoreError extends Error {
  override readonly name = "JobStoreError";
}

/** Wraps a store so that it rejects only with a {@link JobStoreError}. */
export function withTypedErrors(store: JobStore): JobStore {
  const fail = (cause: Error): never => {
    throw new JobStoreError(cause.message, { cause });
  };
  return {
    read: (name) => store.read(name).catch(fail),
    list: () => store.list().catch(fail),
    write: (record) => store.write(record).catch(fail),
    writeNotes: (name, notes) => store.writeNotes(name, notes).catch(fail),
    remove: (name) => store.remove(name).catch(fail),
  };
}
