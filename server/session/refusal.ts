/**
 * The exception for a request that fails with one of the protocol's error codes.
 *
 * @module
 */
import type { ErrorBody } from "../../client/protocol/messages.ts";

/** Thrown by promise-based code. The API that catches it sends `error` to the client. */
export class Refusal extends Error {
  override readonly name = "Refusal";

  constructor(readonly error: ErrorBody) {
    super(error.message);
  }
}
