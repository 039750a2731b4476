/**
 * The client's error classes. Check the class or `code`; message text may change between versions.
 *
 * ```text
 * LockError                 a request was rejected: see code, blockedBy and cycle
 * ├─ LockTimeoutError       TIMEOUT: the lock was not granted within `wait`
 * ├─ LockLostError          NOT_HELD: a lock ended before its holder released it
 * └─ ConnectionError        no server is reachable, or the session ended
 * ```
 *
 * An aborted call rejects with `signal.reason` rather than with one of these errors.
 *
 * @module
 */
import type { ErrorCode } from "./protocol/codes.ts";
import type { CycleParty, Done, ErrorBody, LossReason, Party } from "./protocol/messages.ts";

/**
 * A request was rejected. This is the base class of all distrilock errors.
 *
 * ```ts ignore
 * try {
 *   await client.acquire("invoice/42", { wait: 0 });
 * } catch (error) {
 *   if (error instanceof LockError && error.code === "BUSY") console.log(error.blockedBy[0]?.client?.name);
 * }
 * ```
 */
export class LockError extends Error {
  override readonly name: string = "LockError";
  /** Machine-readable error code, such as `BUSY` or `DENIED`. */
  readonly code: ErrorCode;
  /** Up to 8 holders and waiters that block the request, holders first. Empty if there was no conflict. */
  readonly blockedBy: readonly Party[];
  /**
   * For `DEADLOCK`: the requests in the wait cycle, starting with the rejected request and truncated to 100
   * entries. Empty for other codes.
   */
  readonly cycle: readonly CycleParty[];
  /** For `DONE`: when the job last completed, and which client ran it. */
  declare readonly done?: Done;
  /**
   * The return value of the `request` callback, if the callback succeeded but the lock was lost or could not
   * be released.
   */
  declare result?: unknown;
  /** @internal See `ErrorBody.sessionUnknown`. */
  declare readonly sessionUnknown?: true;
  /** @internal See `ErrorBody.lastResumeId`. */
  declare readonly lastResumeId?: number;

  /** @internal */
  constructor(body: ErrorBody & { readonly cause?: unknown }) {
    const { code, message, blockedBy = [], cycle = [], done, sessionUnknown, lastResumeId, cause } = body;
    super(message, cause === undefined ? undefined : { cause });
    this.code = code;
    this.blockedBy = blockedBy;
    this.cycle = cycle;
    if (done) this.done = done;
    if (sessionUnknown) this.sessionUnknown = sessionUnknown;
    if (lastResumeId !== undefined) this.lastResumeId = lastResumeId;
  }
}

/**
 * The lock was not granted within `wait`. `blockedBy` lists the conflicting holders and waiters. If the wait
 * timed out because no server accepted the connection, `cause` is a {@link ConnectionError}.
 */
export class LockTimeoutError extends LockError {
  override readonly name: string = "LockTimeoutError";
}

/** Additional context for a {@link LockLostError}. */
export interface LossDetails {
  /** Human-readable explanation, such as the reason an administrator gave for a break or kick. */
  readonly why?: string | undefined;
  readonly cause?: unknown;
}

/**
 * A lock ended before its holder released it. This error becomes `lock.signal.reason`, and `lock.release()`
 * rejects with it. Another client may already hold the lock, with a higher fencing token.
 */
export class LockLostError extends LockError {
  override readonly name: string = "LockLostError";
  /** Name of the lock. */
  readonly lockName: string;
  /** Fencing token of the lost lock. */
  readonly token: number;
  /** Why the lock was lost. `session` covers both a lost connection and a closed client. */
  readonly reason: LossReason;

  /** @internal */
  constructor(
    lock: { readonly name: string; readonly token: number },
    reason: LossReason,
    { why, cause }: LossDetails = {},
  ) {
    const state = `${LOSS_DESCRIPTIONS[reason] ?? reason}${why === undefined ? "" : `: ${why}`}`;
    super({ code: "NOT_HELD", message: sentence(`Lock "${lock.name}" was lost: ${state}`), cause });
    this.lockName = lock.name;
    this.token = lock.token;
    this.reason = reason;
  }
}

/**
 * The client has no session: no server is reachable, the server rejected the client, or the connection was
 * lost. A session's locks and pending requests end with it. `code` is the server's error code if it sent one,
 * otherwise `UNREACHABLE` (could not connect) or `SESSION_GONE` (the session ended).
 */
export class ConnectionError extends LockError {
  override readonly name: string = "ConnectionError";
  /** @internal Why the connection failed, without the message prefix, for use in other messages. */
  declare readonly detail?: string;

  /** @internal */
  constructor(
    message: string,
    { code = "SESSION_GONE", cause, detail }: { code?: ErrorCode; cause?: unknown; detail?: string } = {},
  ) {
    super({ code, message, cause });
    if (detail !== undefined) this.detail = detail;
  }
}

const LOSS_DESCRIPTIONS: { readonly [R in LossReason]: string } = {
  store: "the store no longer guarantees it",
  broken: "an administrator broke it",
  expired: "its TTL expired",
  "max-hold": "its maximum hold time was exceeded",
  session: "its session ended",
};

/** Adds a final period, unless the message ends with an embedded message that already has one. */
export function sentence(message: string): string {
  return /[.?!]$/.test(message) ? message : `${message}.`;
}

/** Creates the error for a failed request. The second argument supplies the caller's stack trace. */
export function errorFrom(body: ErrorBody, { stack = "" }: Error): LockError {
  const error = body instanceof ConnectionError
    ? new ConnectionError(body.message, body)
    : body.code === "TIMEOUT"
    ? new LockTimeoutError(body)
    : new LockError(body);
  // The first line of a stack trace holds the name and message, so replace it with the new error's.
  error.stack = `${error}${stack.slice(stack.indexOf("\n"))}`;
  return error;
}

/**
 * Recaptures the stack trace at the call site. A loss is detected in a timer or socket callback, whose stack
 * does not help the user.
 */
export function withCallerStack(error: Error): Error {
  (Error as { captureStackTrace?(error: Error): void }).captureStackTrace?.(error);
  return error;
}
