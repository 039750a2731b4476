/**
 * How requests fail. A failure is a {@link Fault}: one of the protocol's error codes, with a message. Code
 * that executes a request throws it as a {@link Refusal}. The lock table, the store and watches cannot throw,
 * because their requests can fail long after the call, so they emit the fault in a `refused` effect.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../client/protocol/codes.ts";
import type { ErrorBody } from "../../client/protocol/messages.ts";

/** A request has failed. The API that catches this sends `error` to the client. */
export class Refusal extends Error {
  override readonly name = "Refusal";

  constructor(readonly error: ErrorBody, options?: ErrorOptions) {
    super(error.message, options);
  }
}

/** Throws a {@link Refusal}. */
export function refuse(code: ErrorCode, message: string, options?: ErrorOptions): never {
  throw new Refusal({ code, message }, options);
}

/** Returns the fault of a caught {@link Refusal}. Any other error is a bug, and is thrown again. */
export function faultOf(error: unknown): ErrorBody {
  if (error instanceof Refusal) return error.error;
  throw error;
}

/**
 * Runs `work` in a batch, and returns its result. A batch treats every exception as a bug, so a
 * {@link Refusal} is thrown only after the batch has ended.
 */
export function inBatch<T>(batch: (work: () => void) => void, work: () => T): T {
  let outcome: { readonly result: T } | Refusal | undefined;
  batch(() => {
    try {
      outcome = { result: work() };
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      outcome = error;
    }
  });
  if (outcome === undefined) throw new Refusal(INTERNAL_ERROR);
  if (outcome instanceof Refusal) throw outcome;
  return outcome.result;
}

/** Returns the error of a request whose signal is aborted. */
export function refusalOfAbort({ reason }: AbortSignal): Refusal {
  return reason instanceof Refusal ? reason : new Refusal(REQUEST_CANCELLED);
}

/** Returns the error of a request whose session the daemon has ended. There is no `reason` at shutdown. */
export function sessionClosed(reason: string | undefined): Fault {
  return reason === undefined
    ? SHUTTING_DOWN
    : { code: "SESSION_GONE", message: `Session closed: ${reason}.` };
}

export const SHUTTING_DOWN = {
  code: "DRAINING",
  message: "The server is shutting down. Retry, or use another server.",
} as const satisfies Fault;

export const REQUEST_CANCELLED: Fault = { code: "CANCELLED", message: "The request was cancelled." };

export const INTERNAL_ERROR: Fault = { code: "INTERNAL", message: "Internal error. See the server log." };

/** Returns the error for a request that cannot be served. `outage` is a sentence that explains why. */
export function unavailable(outage: string): Fault {
  return { code: "STORE_UNAVAILABLE", message: `The service is unavailable: ${outage} Retry later.` };
}
