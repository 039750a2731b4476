/**
 * Decides whether a request starts a new attempt on a lease, resends the current one, or comes too late
 * [P-152] [P-204]. Pure.
 *
 * A queue can redeliver a job without raising its number, as Celery does when a worker stalls. The id of the
 * call tells such a delivery from a resend. Ids have no order, so the attempt remembers every id that its
 * number has had. Otherwise the late resend of a replaced call would revoke the worker that has replaced it.
 *
 * @module
 */
import { createHash } from "node:crypto";
import type { Attempt } from "../../lock/commands.ts";
import { Refusal, refuse } from "../../runtime/refusal.ts";

/** How many calls one number can have. Each renewal journals their digests again. */
const CALLS_MAX = 256;
/** 72 bits. A collision would have to be among the calls of one number. */
const DIGEST_LENGTH = 12;

/** The attempt that a request asks for. */
export interface AttemptRequest {
  readonly attempt: number;
  readonly attemptId?: string | undefined;
}

/** Returns the attempt to start, or `current` itself for a resend. Throws a {@link Refusal}. */
export function nextAttempt(
  current: Attempt | undefined,
  { attempt: number, attemptId }: AttemptRequest,
): Attempt {
  const call = attemptId === undefined ? undefined : digestOf(attemptId);
  if (!current || number > current.number) return { number, calls: call === undefined ? undefined : [call] };
  if (number < current.number) throw superseded(current);
  const { calls = [] } = current;
  if (call === undefined || call === calls.at(-1)) return current;
  if (calls.includes(call)) throw superseded(current);
  if (calls.length >= CALLS_MAX) {
    refuse(
      "LIMIT",
      `Cannot start attempt ${number} again: it has been started ${CALLS_MAX} times. Pass a higher number.`,
    );
  }
  return { number, calls: [...calls, call] };
}

/** Whether `own` is still the lease's `current` attempt. */
export function isSameAttempt(current: Attempt, own: Attempt | undefined): boolean {
  return current.number === own?.number && current.calls?.length === own.calls?.length;
}

/** Returns the error for a request that does not belong to the lease's current attempt. */
export function superseded({ number, calls = [] }: Attempt): Refusal {
  const owner = calls.length > 1 ? `the latest delivery of attempt ${number}` : `attempt ${number}`;
  const message = `The lease now belongs to ${owner}. Only that attempt can use it, with its token, ` +
    "until a later attempt starts.";
  return new Refusal({ code: "STALE_TOKEN", message });
}

function digestOf(attemptId: string): string {
  return createHash("sha256").update(attemptId).digest("base64url").slice(0, DIGEST_LENGTH);
}
