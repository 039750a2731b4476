/**
 * The client's error classes. Check the class or `code`; message text may change between versions.
 *
 * ```text
 * LockError                 any other rejection, such as DEADLOCK or SUPERSEDED: see code
 * ├─ LockBusyError          someone else has the lock, with or without waiting
 * ├─ ConnectionError        the server or its store is unavailable
 * ├─ LockLostError          a lock ended before its holder released it
 * ├─ AccessDeniedError      the access key was rejected, or lacks a permission
 * └─ InvalidRequestError    the request is invalid, so retrying cannot help
 * ```
 *
 * An aborted call rejects with `signal.reason` rather than with one of these errors.
 *
 * @module
 */
import { durationText } from "../protocol/duration.ts";
import type { ErrorCode } from "../protocol/codes.ts";
import type { CycleParty, ErrorBody, LossReason, Party } from "../protocol/messages.ts";

/**
 * Marks errors with the names of their classes. Bundlers such as Next.js can load several copies of this
 * module into one process, and an error from one copy must be an instance of the others' classes too.
 */
const CLASSES = Symbol.for("distrilock.errorClasses");

/**
 * A request was rejected. This is the base class of all distrilock errors.
 *
 * ```ts ignore
 * try {
 *   await client.acquire("invoice/42", { wait: 0 });
 * } catch (error) {
 *   if (error instanceof LockBusyError) console.log(error.blockedBy[0]?.client?.name);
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
  /**
   * The return value of the `request` callback, if the callback succeeded but the lock was lost or could not
   * be released.
   */
  declare result?: unknown;
  /** @internal See `ErrorBody.version`. */
  declare readonly version?: number;

  /** @internal Also recognizes the errors of other copies of this package. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    if (Function.prototype[Symbol.hasInstance].call(this, value)) return true;
    const name = PUBLIC_CLASSES.get(this);
    return name !== undefined && !!Object(value)[CLASSES]?.includes(name);
  }

  /** @internal */
  constructor(body: ErrorBody & { readonly cause?: unknown }) {
    const { code, message, blockedBy = [], cycle = [], version, cause } = body;
    super(message, cause === undefined ? undefined : { cause });
    this.code = code;
    this.blockedBy = blockedBy;
    this.cycle = cycle;
    if (version) this.version = version;
  }
}

/**
 * Someone else has the lock. `code` is `BUSY` with `wait: 0`, and `TIMEOUT` if the wait expired. `blockedBy`
 * lists the conflicting holders and waiters.
 */
export class LockBusyError extends LockError {
  override readonly name: string = "LockBusyError";
  /**
   * The milliseconds after which a retry can succeed, if minimum holds (`atLeast`) are what blocks the
   * request. Another client may still be faster.
   */
  readonly retryAfter: number | undefined;

  /** @internal */
  constructor(body: ErrorBody & { readonly cause?: unknown }) {
    super(body);
    this.retryAfter = body.retryAfter;
  }
}

/** A name or an option is invalid, so retrying cannot help. `code` is `BAD_REQUEST`. */
export class InvalidRequestError extends LockError {
  override readonly name: string = "InvalidRequestError";
}

/** The access key is missing or invalid (`UNAUTHENTICATED`), or lacks a permission (`DENIED`). */
export class AccessDeniedError extends LockError {
  override readonly name: string = "AccessDeniedError";
}

export function invalidRequest(message: string): InvalidRequestError {
  return new InvalidRequestError({ code: "BAD_REQUEST", message });
}

/** Additional context for a {@link LockLostError}. */
export interface LossDetails {
  /** The TTL or maximum hold that has ended. */
  readonly limitMs?: number | undefined;
  /** Human-readable explanation, such as the reason an administrator gave for a break or kick. */
  readonly why?: string | undefined;
  readonly cause?: unknown;
  /** The server's error for a lease, which replaces the usual code and message. */
  readonly refusal?: Pick<ErrorBody, "code" | "message">;
}

/**
 * A lock ended before its holder released it. This error becomes `lock.signal.reason`, and `lock.release()`
 * rejects with it. Another client may already hold the lock, with a higher fencing token.
 *
 * For a lease, it means that the key does not hold it. `code` is `NOT_HELD`, or `STALE_TOKEN` if the key has
 * acquired the name again. The server does not remember why a lease ended, so `reason` is always `expired`.
 */
export class LockLostError extends LockError {
  override readonly name: string = "LockLostError";
  /** Name of the lock. */
  readonly lockName: string;
  /** Fencing token of the lost lock, or 0 for a lease whose token is unknown. */
  readonly token: number;
  /** Why the lock was lost. `session` covers both a lost connection and a closed client. */
  readonly reason: LossReason;

  /** @internal */
  constructor(
    lock: { readonly name: string; readonly token: number },
    reason: LossReason,
    { why, cause, refusal, limitMs }: LossDetails = {},
  ) {
    const limit = limitMs === undefined ? "" : ` (${durationText(limitMs)})`;
    const state = `${LOSS_DESCRIPTIONS[reason] ?? reason}${limit}${why === undefined ? "" : `: ${why}`}`;
    const { code = "NOT_HELD", message = sentence(`Lock "${lock.name}" was lost: ${state}`) } = refusal ?? {};
    super({ code, message, cause });
    this.lockName = lock.name;
    this.token = lock.token;
    this.reason = reason;
  }
}

/**
 * The server or its store is unavailable, so the lock may well be free. `code` is `UNREACHABLE` (no server
 * responds), `SESSION_GONE` (the session ended), `STORE_UNAVAILABLE`, `DRAINING`, `STORE_MISMATCH` (the
 * servers do not share a store), or the code with which the server rejected the connection, such as
 * `UNSUPPORTED`.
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

/** The names are written out, because minifiers rename classes. */
const PUBLIC_CLASSES = new Map<{ readonly prototype: object }, string>([
  [LockError, "LockError"],
  [LockBusyError, "LockBusyError"],
  [InvalidRequestError, "InvalidRequestError"],
  [AccessDeniedError, "AccessDeniedError"],
  [LockLostError, "LockLostError"],
  [ConnectionError, "ConnectionError"],
]);
for (const [{ prototype }, name] of PUBLIC_CLASSES) {
  Object.defineProperty(prototype, CLASSES, { value: ["LockError", name] });
}

/** An outage that the server reported in a response. The session and its locks continue. */
class ReportedOutage extends ConnectionError {}

/** Whether `error` means that the connection or session has ended, as opposed to one request failing. */
export function isDisconnect(error: unknown): boolean {
  return error instanceof ConnectionError && !(error instanceof ReportedOutage);
}

/** Creates the error for a rejected request, with the class that belongs to its code. */
export function rejection(body: ErrorBody & { readonly cause?: unknown }): LockError {
  const { code, message } = body;
  if (code === "BUSY" || code === "TIMEOUT") return new LockBusyError(body);
  if (code === "STORE_UNAVAILABLE" || code === "DRAINING") return new ReportedOutage(message, body);
  if (code === "UNAUTHENTICATED" || code === "DENIED") return new AccessDeniedError(body);
  return code === "BAD_REQUEST" ? new InvalidRequestError(body) : new LockError(body);
}

/** Creates the error for a call that found no connection. A rejected access key is not an outage. */
export function notConnected(message: string, { code, cause }: Pick<LockError, "code" | "cause">): LockError {
  return code === "UNAUTHENTICATED"
    ? new AccessDeniedError({ code, message, cause })
    : new ConnectionError(message, { code, cause });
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

/** Creates the error for a failed request. `call`, if given, supplies the caller's stack trace. */
export function errorFrom(body: ErrorBody, call: Error | undefined): LockError {
  const stack = call?.stack;
  const error = isDisconnect(body) ? new ConnectionError(body.message, body) : rejection(body);
  // The first line of a stack trace holds the name and message, so replace it with the new error's.
  if (stack) error.stack = `${error}${stack.slice(stack.indexOf("\n"))}`;
  return error;
}

/**
 * Recaptures the stack trace, which then includes the async functions that await the current one. Losses and
 * rejections are detected in a timer or socket callback, whose stack does not help the user.
 */
export function withCallerStack(error: Error): Error {
  (Error as { captureStackTrace?(error: Error): void }).captureStackTrace?.(error);
  return error;
}
