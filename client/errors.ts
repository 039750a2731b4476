/**
 * Errors of the client. Programs check the class or `code`, never the message.
 *
 * ```text
 * LockError                 a request was refused: see code, blockedBy and cycle
 * ├─ LockTimeoutError       TIMEOUT: the wait has expired
 * ├─ LockLostError          NOT_HELD: a lock ended before its holder released it
 * └─ ConnectionError        there is no session: no server was reached, or the connection ended
 * ```
 *
 * An abort by the caller is none of these errors: it rejects with the reason of the caller's signal.
 *
 * @module
 */
import type { ErrorCode } from "./protocol/codes.ts";
import type { CycleParty, Done, ErrorBody, LossReason, Party } from "./protocol/messages.ts";

/**
 * The server refused a request. The base class of all errors here.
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
  /** The reason, for programs. */
  readonly code: ErrorCode;
  /**
   * The parties that block the request, holders first, at most 8; empty when the refusal is not about others.
   */
  readonly blockedBy: readonly Party[];
  /**
   * With the code `DEADLOCK`: the cycle of waiting parties, beginning with the refused request; else empty.
   * Of a longer cycle it has the first 100.
   */
  readonly cycle: readonly CycleParty[];
  /** With the code `DONE`: when the work was done, and by whom. */
  declare readonly done?: Done;
  /**
   * The result of the body of a `request`, if the body succeeded before this error: the lock was lost
   * meanwhile, or could not be released.
   */
  declare result?: unknown;

  /** @internal Errors are made by the client. */
  constructor(
    { code, message, blockedBy = [], cycle = [], done, cause }: ErrorBody & { readonly cause?: unknown },
  ) {
    super(message, cause === undefined ? undefined : { cause });
    this.code = code;
    this.blockedBy = blockedBy;
    this.cycle = cycle;
    if (done) this.done = done;
  }
}

/**
 * `wait` expired; `blockedBy` names the parties that blocked the request. When no server answered, or let the
 * client in, its `cause` is a {@link ConnectionError}.
 */
export class LockTimeoutError extends LockError {
  override readonly name: string = "LockTimeoutError";
}

/** Details of a loss besides its reason. */
export interface LossDetails {
  /** Why the lock was broken or its session ended, in the words of the administrator. */
  readonly why?: string | undefined;
  readonly cause?: unknown;
}

/**
 * A lock ended before its holder released it. This is the reason of `lock.signal`, and a later release is
 * rejected with it. From now on another client may hold the lock; its fencing token tells the two apart.
 */
export class LockLostError extends LockError {
  override readonly name: string = "LockLostError";
  /** Name of the lock. */
  readonly lockName: string;
  /** Its fencing token. */
  readonly token: number;
  /** What ended the lock; `session` when the connection ended, or the client was closed. */
  readonly reason: LossReason;

  /** @internal Errors are made by the client. */
  constructor(
    lock: { readonly name: string; readonly token: number },
    reason: LossReason,
    { why, cause }: LossDetails = {},
  ) {
    const state = `${LOSS_TEXTS[reason] ?? reason}${why === undefined ? "" : `: ${why}`}`;
    super({ code: "NOT_HELD", message: `Cannot keep ${lock.name}: ${state}`, cause });
    this.lockName = lock.name;
    this.token = lock.token;
    this.reason = reason;
  }
}

/**
 * There is no session: no server could be reached, the server refused the client, or the connection ended.
 * All locks and waiting requests of the client have ended with it. Its code is `UNREACHABLE` when no server
 * could be reached, and `SESSION_GONE` when the session ended, unless the server gave another code.
 */
export class ConnectionError extends LockError {
  override readonly name: string = "ConnectionError";

  /** @internal Errors are made by the client. */
  constructor(message: string, { code = "SESSION_GONE", cause }: { code?: ErrorCode; cause?: unknown } = {}) {
    super({ code, message, cause });
  }
}

const LOSS_TEXTS: { readonly [R in LossReason]: string } = {
  store: "the store lost it",
  broken: "an administrator broke it",
  expired: "its time to live ran out",
  "max-hold": "it was held as long as allowed",
  session: "its session ended",
};

/** Makes the error for a refusal or a lost connection, with the stack of `call`, an error of the caller. */
export function errorFrom(body: ErrorBody, { stack = "" }: Error): LockError {
  const error = body instanceof ConnectionError
    ? new ConnectionError(body.message, body)
    : body.code === "TIMEOUT"
    ? new LockTimeoutError(body)
    : new LockError(body);
  // The first line is the name of the other error: replace it by ours.
  error.stack = `${error}${stack.slice(stack.indexOf("\n"))}`;
  return error;
}

/** Gives an error the stack of the caller: that of a loss has only a timer, or a socket. */
export function thrownHere(error: Error): Error {
  (Error as { captureStackTrace?(error: Error): void }).captureStackTrace?.(error);
  return error;
}
