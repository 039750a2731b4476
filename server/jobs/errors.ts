/**
 * The expected failures of a job request. Any other exception is a bug.
 *
 * @module
 */
import type { ErrorCode } from "../../client/protocol/codes.ts";

/** A job request was refused. The client receives the code and the message. */
export class JobError extends Error {
  override readonly name = "JobError";

  constructor(readonly code: ErrorCode, message: string, options?: ErrorOptions) {
    super(message, options);
  }
}
