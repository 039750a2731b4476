/**
 * The public client API: acquiring, inspecting and breaking locks, and administering a server.
 *
 * @module
 */
import { keepingAlive, STEADY_CLOCK } from "./clock.ts";
import { inWholeMs, QUEUE_POSITION_LOST } from "./connection.ts";
import {
  ConnectionError,
  invalidRequest,
  isDisconnect,
  LockBusyError,
  LockError,
  LockLostError,
  rejection,
  withCallerStack,
} from "./errors.ts";
import { backoffMs, type Failover, pause } from "./failover.ts";
import {
  acquireInPeriod,
  beginWhenDue,
  failJob,
  finishJob,
  hasTimedOut,
  type JobClient,
  resultOfError,
  skippedResult,
  startJob,
} from "./job.ts";
import {
  lead,
  LEAD_OPTIONS,
  type Leader,
  leader,
  type LeadOptions,
  type TermBody,
  termTimes,
} from "./leadership.ts";
import {
  type AttemptOptions,
  type Lease,
  LeaseCall,
  type LeaseOptions,
  releaseLatest,
  restoreLease,
  type RestoreLeaseOptions,
} from "./lease.ts";
import type { AcquireOptions, Lock, LockParams } from "./lock.ts";
import { checkedOptions, checkUnits, rejectGenerators } from "./option_checks.ts";
import { RESPONSE_MS } from "./response_waits.ts";
import { markFailed, markInUse, releaseAfterWork, releaseQuietly } from "./session_lock.ts";
import {
  type Body,
  explainingWait,
  likelyEnclosing,
  runEnclosed,
  seemsEnclosed,
  shareExplicitly,
  shareOrAcquire,
} from "./nesting.ts";
import { checkRequest } from "../protocol/codec.ts";
import { type Duration, durationMs, type InMs, inMs } from "../protocol/duration.ts";
import type { RankingOrder } from "../protocol/history.ts";
import { BACKUP_CHUNK_BYTES, BREAK_LOCKS_MAX, LIST_NAMES_MAX } from "../protocol/limits.ts";
import type {
  BackupSummary,
  ExplainedName,
  Guarantee,
  Health,
  HistoryOverview,
  HistoryPage,
  Job,
  JobRun,
  JobSkipReason,
  Labels,
  NameReport,
  NameState,
  Party,
  RecoveryStatus,
  ResponseByOperation,
  ServerStatus,
  SessionState,
  TopPage,
} from "../protocol/messages.ts";
import type { Session } from "./session.ts";
import { currentTraceparent } from "./tracing.ts";
import { type StatusStream, Watch, type WatchOptions } from "./watch.ts";

/** Options for {@link Requester.tryAcquire}: the acquire options without `wait`. */
export type TryOptions = Omit<AcquireOptions, "wait">;

/** Options for {@link Requester.request}. */
export interface RequestOptions extends AcquireOptions {
  /**
   * Runs the body under this lock, which you already hold, instead of waiting for it. The body receives that
   * lock, whose options apply, and which stays held until the body has finished. Bodies that share a lock do
   * not exclude each other.
   *
   * The lock must belong to this client, and have all the requested names or slots in the same or a stronger
   * mode. Otherwise the request fails with `BAD_REQUEST`, or with `NOT_HELD` if the lock has ended. A shared
   * request inside the body of a shared lock needs no option.
   *
   * ```ts ignore
   * await client.request("invoice/42", (lock) => client.request("invoice/42", { within: lock }, save));
   * ```
   */
  readonly within?: Lock | undefined;
}

/** Options for {@link Requester.once}. */
export interface OnceOptions
  extends Omit<AcquireOptions, "mode" | "tree" | "any" | "slots" | "take" | "atLeast"> {
  /**
   * A cron expression such as `"0 3 * * *"`, or several. Six fields start with the second. Either this or
   * `every` is required.
   */
  readonly schedule?: string | readonly string[] | undefined;
  /** A fixed period below 28 days. `"1h"` starts on the hour, `"1d"` at midnight, and `"7d"` on Monday. */
  readonly every?: Duration | undefined;
  /** The time zone of the schedule, such as `"Europe/Berlin"`. Default: this host's. */
  readonly tz?: string | undefined;
  /** The most runs in one period, on all clients together. 1 means at most once. Default: 3. */
  readonly attempts?: number | undefined;
  /** Makes a new job wait for its next scheduled time, instead of running for a period that began earlier. */
  readonly startNext?: boolean | undefined;
  /** Also records the message of an exception, which anyone who can list the job sees. Default: its type. */
  readonly capture?: boolean | undefined;
  /** Runs the job even if it would be skipped. */
  readonly force?: boolean | undefined;
}

/** Describes a run to the body of {@link Requester.once}. */
export interface JobContext {
  /** The start of the period, in Unix milliseconds. The same for every attempt, so a good idempotency key. */
  readonly due: number;
  /** Counts the runs of this period, from 1. */
  readonly attempt: number;
  readonly lastSuccess: JobRun | undefined;
}

/** The result of {@link Requester.once}. */
export type JobResult<T> =
  | { readonly ran: true; readonly result: T }
  | {
    readonly ran: false;
    readonly skipped: JobSkipReason;
    /** Undefined if there is none, and if the client stopped waiting for the lock. */
    readonly lastSuccess: JobRun | undefined;
    /** The start of the next period, in Unix milliseconds. */
    readonly nextDue: number;
  };

/** Options for {@link Client.break}. */
export interface BreakOptions {
  /** The fencing token of the locks to break. */
  readonly token: number;
  /** Break the lock only if it holds this semaphore slot. Default: any slot. */
  readonly slot?: number | undefined;
  /** Explanation that is sent to the holders and written to the audit log. */
  readonly reason: string;
}

/** Options of {@link Client.top} and {@link Client.overview}. */
export interface TopOptions {
  /**
   * A name pattern: `*` matches any text, a backslash escapes `*`, `/` or itself, and a trailing `/`
   * selects everything below it. Default: all names.
   */
  readonly name?: string | undefined;
  /** The start of the time range, in Unix milliseconds. */
  readonly since?: number | undefined;
  /** The end of the time range, in Unix milliseconds. */
  readonly until?: number | undefined;
  /** The maximum number of results, up to 1,000. Default: 100. */
  readonly limit?: number | undefined;
}

/** Options of {@link Client.history}. */
export interface HistoryOptions extends TopOptions {
  /** Only the holds with this fencing token. */
  readonly token?: number | undefined;
  /** Only clients whose `name@host` contains this text. */
  readonly client?: string | undefined;
  /** Only requests that were granted. */
  readonly granted?: boolean | undefined;
  /** Only losses, failed waits, and requests that took a second or longer. */
  readonly notable?: boolean | undefined;
  /** Only requests that waited for at least this many milliseconds. */
  readonly minWait?: number | undefined;
  /** Only holds of at least this many milliseconds. */
  readonly minHold?: number | undefined;
}

/** Options for {@link Client.top}. */
export interface RankingOptions extends TopOptions {
  /** The column to sort by, in descending order. Default: `waited`. */
  readonly sort?: RankingOrder | undefined;
}

/** Options for {@link Client.list}. */
export interface ListOptions {
  /** Lists only names with this prefix. */
  readonly prefix?: string | undefined;
  /** Lists only names that match this pattern. See {@link TopOptions.name}. */
  readonly name?: string | undefined;
}

/** A lock or a waiting request, with its lock name. */
export interface NamedParty extends Party {
  readonly name: string;
}

/** All locks and all waiting requests. */
export interface Snapshot {
  /** Locks, by name. */
  readonly held: readonly NamedParty[];
  /** Waiting requests, by name and in queue order. */
  readonly pending: readonly NamedParty[];
}

/** Defaults for all requests of a requester. */
export interface RequestDefaults {
  readonly owner?: string | undefined;
  readonly reason?: string | undefined;
  readonly labels?: Labels | undefined;
}

/** Sends a request for a lock or lease in one session. */
type SendAcquire<T> = (
  session: Session,
  fields: InMs<LockParams>,
  options: InMs<AcquireOptions>,
) => Promise<T>;

const sendAcquire: SendAcquire<Lock> = ({ locks, hello }, fields, options) => {
  const enclosing = (options.enclosing ?? likelyEnclosing())?.slice(0, hello.limits.enclosingMax ?? 0);
  const sent = enclosing?.length ? { ...fields, enclosing } : fields;
  return locks.acquire(sent, options);
};

/** Requests locks for a client, or for one owner within it (see `Client.owner`). */
export class Requester {
  readonly #failover: Failover;
  readonly #defaults: RequestDefaults;

  /** @internal */
  constructor(failover: Failover, defaults: RequestDefaults) {
    this.#failover = failover;
    this.#defaults = defaults;
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  get [Symbol.toStringTag](): string {
    return "Requester";
  }

  /**
   * Waits for a lock and returns it. Several names are acquired atomically, as one lock.
   *
   * If the session ends or the server drains, the request is retried in a new session at the back of the
   * queue, within the original `wait`. It is also retried if it was granted or rejected during an outage and
   * is no longer active.
   *
   * `await using` does not throw if the lock was lost. Call `assertHeld()` at the end of the block, or use
   * {@link request}.
   *
   * ```ts ignore
   * await using lock = await client.acquire("invoice/42", { mode: "PR", wait: 5_000 });
   * await db.query(sql, [lock.token]);
   * lock.assertHeld();
   * ```
   *
   * @throws {LockBusyError} if someone else still has the lock when `wait` expires.
   * @throws {ConnectionError} if the client is closed, the store is unavailable, or no server is reachable
   * within `wait` or `connectTimeout` (with `wait: 0`, once every server has failed or after 2 s). A
   * waiting request first allows the session its grace period to resume.
   * @throws {InvalidRequestError} for an invalid name or option.
   * @throws {AccessDeniedError} if the access key was revoked, or lacks the permission.
   * @throws {LockError} for other rejections, such as `SUPERSEDED`, `LIMIT`, or `DEADLOCK` for an owner.
   * @throws {LockLostError} if the lock expired or was broken before it could be returned.
   * @throws {TypeError} if `options` is not a plain object.
   * @throws `signal.reason` once the server confirms the cancellation or is unresponsive for 2 s, and no
   * later than 2 s after `wait`.
   */
  async acquire(names: string | readonly string[], options: AcquireOptions = {}): Promise<Lock> {
    return await this.#acquire(names, options, arguments[2], sendAcquire);
  }

  /**
   * Waits for a lease and returns it. A lease is a lock that belongs to a secret key rather than to this
   * client, so it outlives the process, and another process can renew or release it (see
   * {@link startAttempt} and {@link restoreLease}). Nothing renews it automatically.
   *
   * If the connection drops during the wait, the request is repeated at the back of the queue.
   *
   * ```ts ignore
   * const lease = await client.lease("export/42", { ttl: "10m", wait: 0 });
   * await queue.add("export", { key: lease.key, token: lease.token });
   * ```
   *
   * @throws {InvalidRequestError} if `key` already has a lease on one of the names, with other names or in a
   * weaker mode.
   * @throws the same errors as {@link acquire}. After a `ConnectionError`, or an abort with a `key` of your
   * own, the lease may have been granted. It then expires, unless a retry with the same `key` recovers it.
   * With `onlyNew`, an abort releases it, and a retry is busy: use {@link restoreLease} instead.
   */
  async lease(names: string | readonly string[], options: LeaseOptions): Promise<Lease> {
    const { key, attempt, attemptId, idempotencyKey, ...params } = checkedOptions(options ?? {});
    const unsupported = ["renew", "onYield", "onExpiring"].find((option) => option in params);
    if (unsupported) throw new TypeError(`Option "${unsupported}" does not apply to a lease.`);
    const call = new LeaseCall(this.#failover, { key, attempt, attemptId, idempotencyKey });
    return await this.#acquire(names, params, arguments[2], (...request) => call.send(...request));
  }

  /**
   * Returns the lease that `key` has on `name`, so that you can renew or release it. It must have been
   * acquired with an access key of the same subject. The workers of a job queue need {@link startAttempt}.
   *
   * ```ts ignore
   * await using lease = await client.restoreLease("deploy", key, { token });
   * await lease.renew("10m");
   * ```
   *
   * @throws {LockLostError} `NOT_HELD` if the lease has ended or the key is wrong, or `STALE_TOKEN` if the
   * key holds the name with another token. Once the lease has an attempt, `token` is required.
   * @throws {ConnectionError} if no server is reachable for `connectTimeout`.
   */
  restoreLease(name: string, key: string, options?: RestoreLeaseOptions): Promise<Lease>;
  /** @internal The CLI also accepts a key without a name. */
  restoreLease(name: string | undefined, key: string, options?: RestoreLeaseOptions): Promise<Lease>;
  async restoreLease(
    name: string | undefined,
    key: string,
    options: RestoreLeaseOptions = {},
  ): Promise<Lease> {
    const { token } = checkedOptions(options, ["token"]);
    return await restoreLease(this.#failover, { name, key, token });
  }

  /**
   * Takes over the lease that `key` has on `name`, for one attempt of a queued job. The attempt has a higher
   * fencing token, and earlier attempts can no longer renew or release the lease. No waiter gets in between.
   *
   * Release the lease when the job has succeeded. After a failure it stays held for the retry, which is why
   * `await using` does not release it.
   *
   * ```ts ignore
   * const lease = await client.startAttempt("export/42", job.data.key, { attempt: job.attemptsStarted });
   * await save(lease.token);
   * await lease.release();
   * ```
   *
   * @throws {LockLostError} `STALE_TOKEN` if a later attempt has started, or `NOT_HELD` if the lease has
   *   ended
   * or the key is wrong.
   * @throws {ConnectionError} if no server is reachable for `connectTimeout`. You can call it again.
   */
  startAttempt(name: string, key: string, options: AttemptOptions): Promise<Lease>;
  /** @internal The CLI also accepts a key without a name. */
  startAttempt(name: string | undefined, key: string, options: AttemptOptions): Promise<Lease>;
  async startAttempt(name: string | undefined, key: string, options: AttemptOptions): Promise<Lease> {
    const params = inMs(checkedOptions(options, ["attempt", "token", "ttl"]), invalidRequest);
    if (!this.#failover.omitsAdvice) checkUnits(options);
    return await restoreLease(this.#failover, { ...params, name, key }, "startAttempt");
  }

  /** @internal Releases a lease for the CLI. The server decides whether the key needs a token. */
  async releaseLease(name: string | undefined, key: string, token: number | undefined): Promise<void> {
    await releaseLatest(this.#failover, { name, key, token });
  }

  /**
   * Validates a request, and waits for its lock or lease. Throws synchronously, because each promise costs
   * CPU time while Node tracks async context.
   */
  #acquire<T>(
    names: string | readonly string[],
    options: AcquireOptions,
    body: unknown,
    send: SendAcquire<T>,
  ): Promise<T> {
    // Copy the options, because the caller may mutate them before the lock is granted.
    const params: InMs<AcquireOptions> & { owner?: string | undefined } = inMs(
      checkedOptions(options),
      invalidRequest,
    );
    // `once`, `lead` and the CLI pass milliseconds that they have computed.
    if (params.kind === undefined && !this.#failover.omitsAdvice) checkUnits(options);
    params.owner ??= this.#defaults.owner;
    const fields = this.#fieldsOf(names, params, body);
    return explainingWait(this.#failover, names, params, this.#retry(fields, params, send));
  }

  /** Runs `send` in one session after another, until it succeeds or fails for good. */
  async #retry<T>(
    fields: Record<string, unknown>,
    params: InMs<AcquireOptions>,
    send: SendAcquire<T>,
  ): Promise<T> {
    const { wait, signal } = params;
    const { clock } = this.#failover;
    const startMs = clock.now();
    const sequence = this.#failover.nextSequence();
    const traceparent = currentTraceparent();
    // Pass an invalid `wait` through unchanged, so that validation reports it.
    const isTimed = typeof wait === "number" && wait > 0;
    const isWaiting = wait === undefined || isTimed;
    const left = () => isTimed ? Math.max(0, Math.ceil(startMs + wait - clock.now())) : wait;
    let hasFailedOver = false;
    // Until this time, the request may wait for a session even if none of its `wait` is left.
    let connectUntilMs = startMs + (isWaiting ? 0 : RESPONSE_MS);
    for (let leftMs = wait, failures = 0;; leftMs = left()) {
      // Avoid `await` when a session exists, so that requests are sent in call order.
      let session = this.#failover.current;
      if (wait === 0) this.#failover.throwIfUnreachable();
      if (session === undefined) {
        const limitMs = Math.max(isWaiting ? leftMs ?? Infinity : 0, connectUntilMs - clock.now());
        session = await this.#failover.session({ signal, sequence, limitMs, isTry: wait === 0 });
        leftMs = left();
      }
      fields.wait = leftMs;
      fields.traceparent = session.hello.tracing ? traceparent : undefined;
      try {
        return await send(session, fields, params);
      } catch (error) {
        if (!isRequestError(error, params)) throw error;
        // The last request of a wait is sent with `wait: 0`, so the server reports its timeout as BUSY.
        if (leftMs === 0 && isWaiting && error.code === "BUSY") {
          throw new LockBusyError({ ...error, code: "TIMEOUT", message: error.message });
        }
        const step = this.#nextStep(error, session, { params, hasFailedOver, mayWait: leftMs !== 0 });
        if (step === "resend") {
          if (!isWaiting || left() !== 0) continue;
          const message = `Lock not acquired within ${wait} ms: the request was interrupted.`;
          throw new ConnectionError(message, { code: "UNREACHABLE", cause: error });
        }
        if (step === "back off") {
          const pauseMs = Math.min(backoffMs(failures++, Math.random()), left() ?? Infinity);
          await keepingAlive(clock, pause(clock, pauseMs, signal));
          continue;
        }
        // Being this far past the deadline means that the process stalled, so allow one final attempt.
        if (!hasFailedOver && clock.now() > startMs + (wait ?? 0) + RESPONSE_MS) {
          connectUntilMs = clock.now() + RESPONSE_MS;
        }
        hasFailedOver = true;
      }
    }
  }

  /** Decides how to repeat an acquire that has failed in `session`. Throws if it must not be repeated. */
  #nextStep(
    error: LockError,
    session: Session,
    { params, hasFailedOver, mayWait }: {
      params: InMs<AcquireOptions>;
      hasFailedOver: boolean;
      mayWait: boolean;
    },
  ): "resend" | "back off" | "fail over" {
    const { code } = error;
    const wasGranted = error instanceof LockLostError;
    const isInterrupted = ["NOT_HELD", "DRAINING", "SESSION_GONE"].includes(code) && !wasGranted;
    // Sent again, the request would count as the newest, and supersede one that really is newer.
    if (isInterrupted && params.supersede) {
      throw new ConnectionError(QUEUE_POSITION_LOST, { code: "UNREACHABLE", cause: error });
    }
    // An outage ([P-25]) has ended the request before the caller saw a grant.
    if (isInterrupted && code === "NOT_HELD") return "resend";
    // The store outage that ended the previous session may be ongoing, so keep retrying. A restarting
    // server refuses leases, although it keeps serving the session.
    const isTemporary = code === "DRAINING"
      ? !session.isDraining && this.#failover.current === session
      : hasFailedOver && code === "STORE_UNAVAILABLE";
    if (isTemporary && mayWait) return "back off";
    const isSessionOver = code === "DRAINING" || (isDisconnect(error) && session.end !== undefined);
    if (isSessionOver && this.#failover.hasLeft(session)) return "fail over";
    throw error;
  }

  /** Converts the caller's options to request fields, and applies the requester's defaults. */
  #fieldsOf(
    names: string | readonly string[],
    params: InMs<AcquireOptions>,
    body: unknown,
  ): Record<string, unknown> {
    // The remaining options become request fields, and validation rejects unknown fields.
    const {
      onYield,
      onExpiring,
      signal: _signal,
      renew: _renew,
      renewEveryMs: _interval,
      enclosing: _enclosing,
      ...rest
    } = params;
    checkCallbacks({ onYield, onExpiring }, body);
    if ("within" in rest) throw new TypeError('Option "within" requires a body. Use request().');
    if ("reentrant" in rest) {
      throw invalidRequest(
        'Unknown option "reentrant". To share the outer lock, pass it to request() as { within: lock }.',
      );
    }
    // Assign the fields one by one, because spreading into a larger object is slow in V8.
    const fields: Record<string, unknown> = rest;
    if (typeof names !== "object") fields.name = names;
    else fields.names = Array.isArray(names) ? [...names] : names;
    fields.reason ??= this.#defaults.reason;
    fields.labels ??= this.#defaults.labels;
    fields.yield = onYield ? true : undefined;
    return fields;
  }

  /**
   * Like {@link acquire}, but resolves to null instead of waiting if a holder or waiter conflicts.
   *
   * ```ts ignore
   * await using lock = await client.tryAcquire(["a", "b"]);
   * if (lock === null) return;
   * ```
   *
   * @throws the same errors as {@link acquire}, except `BUSY`.
   */
  async tryAcquire(names: string | readonly string[], options: TryOptions = {}): Promise<Lock | null> {
    try {
      checkCallbacks({}, arguments[2]);
      if (durationMs((checkedOptions(options) as AcquireOptions).wait ?? 0) !== 0) {
        throw invalidRequest('tryAcquire() never waits. For the option "wait", call acquire().');
      }
      return await this.acquire(names, { ...options, wait: 0 });
    } catch (error) {
      if (isRequestError(error, options) && error.code === "BUSY") return null;
      throw error;
    }
  }

  /** Holds a lock while `body` runs, and resolves to its result. See the other overload. */
  request<T>(names: string | readonly string[], body: Body<T>): Promise<Awaited<T>>;
  /**
   * Acquires a lock, runs `body`, releases the lock, and resolves to the result of `body`. If both `body` and
   * the release fail, the error from `body` is thrown. During an outage, waits 2 s for the release and then
   * leaves it to the background.
   *
   * ```ts ignore
   * const total = await client.request("invoice/42", { wait: 30_000, reason: "rebill" }, async (lock) => {
   *   const headers = { "Fencing-Token": String(lock.token) };
   *   const response = await fetch(url, { signal: lock.signal, headers });
   *   return await response.json();
   * });
   * ```
   *
   * @throws {LockLostError} if the lock was lost while `body` ran, so part of the work was unprotected.
   * `error.result` holds the return value of `body`. Also replaces an `AbortError` that `body` throws after
   * the loss.
   * @throws {TypeError} if `body` is a generator, which would run after the release.
   * @throws the same errors as {@link acquire}.
   */
  request<T>(names: string | readonly string[], options: RequestOptions, body: Body<T>): Promise<Awaited<T>>;
  async request<T>(
    names: string | readonly string[],
    ...rest: [Body<T>] | [RequestOptions, Body<T>]
  ): Promise<Awaited<T>> {
    const [options, body] = rest.length === 1 ? [{}, rest[0]] : rest;
    const { within, ...params } = checkedOptions<RequestOptions>(options);
    const client = this.#failover;
    const work = rejectGenerators(body);
    params.signal?.throwIfAborted();
    if (within !== undefined) {
      this.#validate(names, params);
      return await shareExplicitly(client, within, { ...params, names: [names].flat() }, work);
    }
    const lock = seemsEnclosed(client)
      ? await this.#acquireNested(names, params)
      : await this.#acquire(names, params, undefined, sendAcquire);
    return await runHolding(lock, () => runEnclosed(client, lock, work));
  }

  /** Like {@link acquire}, but may return a share of an enclosing lock. */
  #acquireNested(names: string | readonly string[], options: AcquireOptions): Promise<Lock> {
    const { params, fields } = this.#validate(names, options);
    return shareOrAcquire(
      this.#failover,
      names,
      params,
      (wait, priority = params.priority) =>
        this.#retry({ ...fields, priority }, { ...params, wait }, sendAcquire),
    );
  }

  /** Validates a request that may never be sent, because it can share a lock. */
  #validate(names: string | readonly string[], options: AcquireOptions) {
    const params = inMs({ ...options, owner: options.owner ?? this.#defaults.owner }, invalidRequest);
    checkUnits(options);
    const fields = this.#fieldsOf(names, params, undefined);
    const checked = checkRequest(inWholeMs({ id: 1, op: "acquire", ...fields }));
    if ("fault" in checked) throw rejection(checked);
    return { params, fields };
  }

  /**
   * Runs `body` unless it has already succeeded on any client in the current period, which lasts from one
   * scheduled time to the next. If another client is running the job, waits until the period ends (or for
   * `wait`), and takes over if that run fails. The server records each run (see `Client.jobs`). Your own
   * timer or scheduler has to call this method. A call that is up to 5 s early waits instead of skipping.
   *
   * Make `body` idempotent: a run that fails or dies halfway is repeated, up to `attempts` times. If clients
   * disagree about the schedule, or a wrong clock blocks the job, a process warning is emitted. During an
   * outage, a successful run waits until its success is recorded or its lock is lost.
   *
   * ```ts ignore
   * await client.once("invoices", { schedule: "0 6 1 * *" }, async (lock, { due }) => {
   *   await sendInvoices({ idempotencyKey: `invoices-${due}`, signal: lock.signal });
   * });
   * ```
   *
   * @returns `{ ran: true, result }`, or `{ ran: false, skipped, lastSuccess, nextDue }`.
   * @throws any error from `body`. The run is recorded as failed, as interrupted for an `AbortError`, or as
   * timed out after `maxHold`.
   * @throws {InvalidRequestError} for an invalid schedule, or a clock over 5 minutes off the server's.
   * @throws {LockLostError} if `body` succeeded but the lock was lost while it ran.
   * @throws {TypeError} if `body` is a generator.
   * @throws the same errors as {@link acquire}, including `BUSY` with `wait: 0` if the lock is taken.
   */
  async once<T>(
    name: string,
    options: OnceOptions,
    body: (lock: Lock, context: JobContext) => T,
  ): Promise<JobResult<Awaited<T>>> {
    const { schedule, every, tz, attempts, startNext, force, capture = false, ...lockParams } = inMs(
      checkedOptions(options),
      invalidRequest,
    );
    checkUnits(options);
    if ((schedule === undefined) === (every === undefined)) {
      throw invalidRequest('Expected either "schedule", such as "0 3 * * *", or "every", such as "1h".');
    }
    checkCallbacks({ onYield: lockParams.onYield, onExpiring: lockParams.onExpiring }, undefined);
    const params = { schedule, every, tz, attempts, startNext, force };
    const call = { params, invokedMs: STEADY_CLOCK.now(), wait: lockParams.wait, signal: lockParams.signal };
    const acquire = (wait: number | undefined) => this.acquire(name, { ...lockParams, wait, kind: "job" });
    const { lock, start } = await beginWhenDue(call, async (call) => {
      const lock = await acquireInPeriod(this.jobClient, call, acquire);
      return "run" in lock ? { start: lock } : { lock, start: await startJob(lock, params, call.invokedMs) };
    });
    if (start.warning) globalThis.process?.emitWarning?.(start.warning, "DistrilockWarning");
    if (!lock || !start.run) return skippedResult(start);
    const context = { due: start.due, attempt: start.attempt!, lastSuccess: start.lastSuccess };
    const recordingFailure = async () => {
      try {
        return await runEnclosed(this.#failover, lock, rejectGenerators((held: Lock) => body(held, context)));
      } catch (error) {
        await failJob(lock, resultOfError(error, capture));
        throw error;
      }
    };
    const recordSuccess = async () => {
      if (hasTimedOut(lock)) await failJob(lock, { outcome: "timed-out" });
      // Rejects if the lock was lost.
      await finishJob(lock, { outcome: "succeeded" });
    };
    return { ran: true, result: await runHolding(lock, recordingFailure, recordSuccess) };
  }

  /** @internal The CLI runs jobs itself, because it supervises the command. */
  get jobClient(): JobClient {
    return this.#failover;
  }
}

/** Yields the pages of a paginated operation. */
async function* pages<O extends "list" | "jobs" | "sessions">(failover: Failover, op: O, fields: object) {
  let after: string | null | undefined;
  do {
    const page = await failover.request(op, { ...fields, after });
    yield page;
    after = (page as ResponseByOperation["list" | "jobs" | "sessions"]).next;
  } while (after !== null);
}

/** Whether `error` came from this request. An abort reason can also be a LockError, from another request. */
function isRequestError(error: unknown, options: Pick<AcquireOptions, "signal">): error is LockError {
  return error instanceof LockError && error !== options.signal?.reason;
}

/** Throws a TypeError if a listener is not a function, or if a body was passed, which only `request` runs. */
function checkCallbacks(listeners: Record<string, unknown>, body: unknown): void {
  if (typeof body === "function") checkedOptions(body);
  for (const name in listeners) {
    if (listeners[name] && typeof listeners[name] !== "function") {
      throw new TypeError(`Option "${name}" must be a function.`);
    }
  }
}

/**
 * Runs `body`, then `finish`, and releases the lock. If a later step fails, its error carries the result of
 * `body` as `result`.
 */
export async function runHolding<T>(
  lock: Lock,
  body: Body<T>,
  finish?: () => Promise<void>,
): Promise<Awaited<T>> {
  let result: Awaited<T>;
  markInUse(lock);
  try {
    // The client may have been closed since the grant.
    lock.assertHeld();
    result = await body(lock);
  } catch (error) {
    // The LockLostError is more informative than the AbortError that it caused. Check by name, because
    // `instanceof` fails across realms in Jest.
    const isAbortError = Object(error).name === "AbortError";
    const isAborted = isAbortError && lock.signal.aborted;
    // Cancelled work has not failed, and a job records its own outcome.
    if (!isAbortError && !finish) markFailed(lock);
    await releaseQuietly(lock);
    throw isAborted ? withCallerStack(lock.signal.reason) : error;
  }
  try {
    if (finish) await finish();
    await releaseAfterWork(lock);
  } catch (error) {
    await releaseQuietly(lock);
    if (!(error instanceof LockError)) throw error;
    error.result = result;
    throw withCallerStack(error);
  }
  return result;
}

/**
 * A distrilock client, created by `createClient` or `connect`. Locks belong to the client's session. If the
 * session ends, its locks are lost and the client opens a new session.
 *
 * Concurrent tasks can share a client. Two requests from the same client conflict just like requests from
 * different clients. To use a lock that you already hold, pass it to `request` as `within`.
 */
export class Client extends Requester implements AsyncDisposable {
  readonly #failover: Failover;
  readonly #defaults: RequestDefaults;

  /** @internal */
  constructor(failover: Failover, defaults: RequestDefaults = {}) {
    super(failover, defaults);
    this.#failover = failover;
    this.#defaults = defaults;
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  override get [Symbol.toStringTag](): string {
    return "Client";
  }

  /** The public id of the most recent session. It is not a credential. Undefined until connected. */
  get session(): string | undefined {
    return this.#failover.hello?.session;
  }

  /** @internal Returns the session that holds a lock, or undefined if the session has ended. */
  sessionOf({ session }: Lock): Pick<Session, "guaranteedMs" | "hello" | "requests"> | undefined {
    return this.#failover.sessions.find(({ hello }) => hello.session === session);
  }

  /**
   * The effective grace period in milliseconds, or 0 for none. The server may grant less than you requested.
   * Undefined until connected.
   */
  get grace(): number | undefined {
    const { hello } = this.#failover;
    return hello && (hello.grace ?? 0);
  }

  /** The mechanism that enforces mutual exclusion. See {@link Guarantee}. Undefined until connected. */
  get guarantee(): Guarantee | undefined {
    return this.#failover.hello?.guarantee;
  }

  /** The name and version of the daemon. Undefined until connected. */
  get server(): { readonly name: string; readonly version: string } | undefined {
    return this.#failover.hello?.server;
  }

  /**
   * Returns the estimated server time in Unix milliseconds, or undefined if the server does not report it.
   * Use it to compute lock ages without clock skew. Each heartbeat updates the estimate.
   *
   * ```ts ignore
   * const { held } = await client.who("invoice/42");
   * for (const { since } of held) console.log(`held for ${client.now()! - since} ms`);
   * ```
   */
  now(): number | undefined {
    return this.#failover.serverMs;
  }

  /**
   * Resolves to null after {@link close}, or to the error that shut the client down: every server rejected it
   * permanently, or the session ended with `reconnect: false`. Never rejects.
   */
  get closed(): Promise<ConnectionError | null> {
    return this.#failover.closed;
  }

  /**
   * Streams future connection events, such as connects, disconnects, retries and drain notices.
   *
   * ```ts ignore
   * for await (const event of client.status()) console.log(event.type);
   * ```
   */
  status(): StatusStream {
    return this.#failover.status.open();
  }

  /** Administrative operations: list or kick sessions, read the server status, or drain the server. */
  get administrator(): Administrator {
    return new Administrator(this.#failover);
  }

  /**
   * Returns a view of this client that enables deadlock detection for one task, the owner. A request that
   * would deadlock with another owner, or with the owner itself, is rejected with `DEADLOCK`. Requests made
   * directly on the client have no owner and are not checked.
   *
   * ```ts ignore
   * const job = client.owner("job-17");
   * await using from = await job.acquire("account/1");
   * await using to = await job.acquire("account/2");
   * ```
   */
  owner(owner: string): Requester {
    return new Requester(this.#failover, { ...this.#defaults, owner });
  }

  /**
   * Forcibly releases the locks on `name` that have the given token. Use it only when you know that the
   * holder is dead. Get the token and slot from {@link who}; they prevent a delayed break from affecting a
   * later holder. `NL` locks block nothing and are never broken.
   *
   * The request is resent after a reconnect, and then fails with `NOT_HELD` if the first attempt succeeded.
   *
   * ```ts ignore
   * const { held: [holder] } = await client.who("invoice/42");
   * const { token, slot } = holder ?? {};
   * if (token) await client.break("invoice/42", { token, slot, reason: "host is gone" });
   * ```
   *
   * @returns the holders whose locks were broken.
   * @throws {LockError} `STALE_TOKEN` if the name is held with a different token, `NOT_HELD` if it is free,
   * or `BAD_REQUEST` if several slots have the token and `slot` is missing.
   * @throws {ConnectionError} if no server is reachable for `connectTimeout`. The break may still have
   * taken effect.
   */
  async break(name: string, { token, slot, reason }: BreakOptions): Promise<readonly Party[]> {
    const parties: Party[] = [];
    for (let beganMs: number;;) {
      try {
        const { broken } = await this.#failover.request("break", { name, token, slot, reason });
        parties.push(...broken);
        beganMs ??= this.now() ?? 0;
        // Locks are broken oldest first. Stop at locks granted since this call began, because readers that
        // reacquire get the same token and would keep the loop running.
        if (broken.length < BREAK_LOCKS_MAX || broken.some(({ since }) => since > beganMs)) return parties;
      } catch (error) {
        const isNoneLeft = error instanceof LockError && ["NOT_HELD", "STALE_TOKEN"].includes(error.code);
        if (isNoneLeft && parties.length > 0) return parties;
        throw error;
      }
    }
  }

  /**
   * Returns the holders and waiters of a name. `external` reports a lock that another program holds on the
   * lock file.
   *
   * ```ts ignore
   * const { held, waitingCount } = await client.who("invoice/42");
   * ```
   *
   * @throws {LockError} `BAD_REQUEST` for an invalid name, or `DENIED` without the `read` permission.
   * @throws {ConnectionError} if no server is reachable for `connectTimeout`.
   */
  async who(name: string): Promise<NameReport> {
    const { id: _id, ok: _ok, ...report } = await this.#failover.request("who", { name });
    return report as NameReport;
  }

  /**
   * Iterates in sorted order over the names that have holders, waiters or a limit. Results are
   * paginated, so concurrent changes may be missed.
   *
   * ```ts ignore
   * for await (const { name } of client.list({ prefix: "invoice/" })) console.log(name);
   * ```
   *
   * @throws the same errors as {@link who}.
   */
  async *list(options: ListOptions = {}): AsyncGenerator<NameState, void, undefined> {
    const { prefix, name } = checkedOptions(options, ["prefix", "name"]);
    const fields = { prefix, name, limit: LIST_NAMES_MAX };
    for await (const page of pages(this.#failover, "list", fields)) yield* page.names;
  }

  /**
   * Returns the jobs that {@link once} has recorded, sorted by name.
   *
   * ```ts ignore
   * for (const { name, status } of await client.jobs()) console.log(name, status);
   * ```
   *
   * @throws the same errors as {@link who}.
   */
  async jobs(options: ListOptions = {}): Promise<Job[]> {
    const { prefix, name } = checkedOptions(options, ["prefix", "name"]);
    const jobs: Job[] = [];
    for await (const page of pages(this.#failover, "jobs", { prefix, name })) jobs.push(...page.jobs);
    return jobs;
  }

  /**
   * Makes every client skip a job, which raises no alerts until it is resumed. A run in progress continues.
   * Resolves to whether the job exists.
   *
   * @throws {AccessDeniedError} without the `break` permission.
   */
  async pauseJob(name: string): Promise<boolean> {
    return (await this.#failover.request("pauseJob", { name })).found;
  }

  /**
   * Ends a job's pause, and resolves to whether the job exists.
   *
   * @throws {AccessDeniedError} without the `break` permission.
   */
  async resumeJob(name: string): Promise<boolean> {
    return (await this.#failover.request("resumeJob", { name })).found;
  }

  /**
   * Deletes a retired job's record, and resolves to whether it existed.
   *
   * @throws {LockError} `BUSY` while the job is running, or `DENIED` without the `break` permission.
   */
  async removeJob(name: string): Promise<boolean> {
    return (await this.#failover.request("removeJob", { name })).removed;
  }

  /**
   * Lowers the size of a semaphore for all clients, including those that are waiting. A limit of 0 pauses it.
   * Holders keep their slots. Resolves to the previous limit, if any.
   *
   * ```ts ignore
   * await client.setLimit("api", 3);
   * ```
   *
   * @throws {LockError} `BAD_REQUEST` for an ordinary lock, or `DENIED` without the `break` permission.
   */
  async setLimit(name: string, limit: number): Promise<number | undefined> {
    return (await this.#failover.request("setLimit", { name, limit })).previous;
  }

  /**
   * Removes the limit of a semaphore, and resolves to that limit, if there was one.
   *
   * @throws {AccessDeniedError} without the `break` permission.
   */
  async clearLimit(name: string): Promise<number | undefined> {
    return (await this.#failover.request("clearLimit", { name })).previous;
  }

  /**
   * Returns the wait chain for a name: first the name itself, then the names that its holders are waiting
   * for, and so on, up to 20 names.
   *
   * @throws the same errors as {@link who}.
   */
  async explain(name: string): Promise<readonly ExplainedName[]> {
    return (await this.#failover.request("explain", { name })).names;
  }

  /**
   * Returns the latest holds and waits that match, including those that have ended. `gaps` lists what the
   * result may lack.
   *
   * @throws {LockError} `DENIED` without the `read` permission, or `UNSUPPORTED` if the history is off.
   */
  async history(options: HistoryOptions = {}): Promise<HistoryPage> {
    const { entries, more, periods, gaps } = await this.#failover.request("history", { ...options });
    return { entries, more, periods, gaps };
  }

  /**
   * Ranks names by the time spent waiting for them. Without `name`, groups names such as `order/123`.
   *
   * @throws the same errors as {@link history}.
   */
  async top(options: RankingOptions = {}): Promise<TopPage> {
    const { names, more, periods, gaps } = await this.#failover.request("top", { ...options });
    return { names, more, periods, gaps };
  }

  /**
   * Counts holds, waits and losses in at most `limit` intervals, by default over the last 24 hours.
   *
   * @throws the same errors as {@link history}.
   */
  async overview(options: TopOptions = {}): Promise<HistoryOverview> {
    const { step, buckets, periods, gaps } = await this.#failover.request("overview", { ...options });
    return { step, buckets, periods, gaps };
  }

  /**
   * Returns the holders and waiters of all names with `prefix`, up to 1,024 of each per name. As with {@link
   * list}, the result is not an atomic snapshot.
   *
   * @throws the same errors as {@link who}.
   */
  async query(prefix: string = ""): Promise<Snapshot> {
    const held: NamedParty[] = [];
    const pending: NamedParty[] = [];
    for await (const listed of this.list({ prefix })) {
      // `list` truncates the holders and waiters of each name, so fetch the rest with `who`.
      const isComplete = listed.heldCount === listed.held.length &&
        listed.waitingCount === listed.waiting.length;
      const { name, held: holders, waiting } = isComplete ? listed : await this.who(listed.name);
      held.push(...holders.map((party) => ({ ...party, name })));
      pending.push(...waiting.map((party) => ({ ...party, name })));
    }
    return { held, pending };
  }

  /**
   * Streams this server's lock events for names with `prefix`, or for all names by default.
   *
   * ```ts ignore
   * for await (const event of client.watch("invoice/")) console.log(event);
   * ```
   */
  watch(prefix: string = "", options: WatchOptions = {}): Watch {
    // Accept any object with a `signal`, such as an AbortController, a lock or a term.
    if (!options?.signal) checkedOptions(options, ["signal"]);
    return new Watch((prefix, listener) => this.#failover.watch(prefix, listener), prefix, options);
  }

  /** Campaigns for leadership. See the other overload. */
  lead(name: string, body: TermBody): Promise<void>;
  /**
   * Joins the leader election for `name` and runs `body` each time this client is elected. Rejoins when
   * leadership is lost or `body` returns. Resolves when `signal` aborts or the client is closed.
   *
   * When `term.signal` aborts, stop immediately, because another client may already be the leader. This
   * client's next term starts only after `body` has settled. Use `term.token` to fence writes.
   *
   * A leader that crashes, freezes or is cut off is replaced within `failover` (default 15 s).
   *
   * ```ts ignore
   * await client.lead("scheduler", { value: "http://10.0.0.7:8080" }, async (term) => {
   *   while (!term.signal.aborted) await runNextJob(term.token, term.signal);
   * });
   * ```
   *
   * @throws any error from `body`, unless leadership was already lost or the campaign was aborted.
   * @throws {ConnectionError} if every server rejects the client permanently.
   * @throws {LockError} when the name cannot be locked: `BAD_REQUEST`, `DENIED`, …
   */
  lead(name: string, options: LeadOptions, body: TermBody): Promise<void>;
  async lead(name: string, ...rest: [TermBody] | [LeadOptions, TermBody]): Promise<void> {
    const [options = {}, body] = rest.length === 1 ? [{}, rest[0]] : rest;
    checkUnits(checkedOptions<LeadOptions>(options, LEAD_OPTIONS));
    const { ttlMs } = termTimes(options.failover);
    const { graceMs } = this.#failover;
    // Leadership outlasts an outage only as long as its session does, so it gets one with a fitting grace
    // period.
    const isFitting = graceMs === 0 || graceMs === ttlMs;
    const candidate = isFitting ? this : new Client(this.#failover.fork(ttlMs), this.#defaults);
    const work = rejectGenerators(body);
    const enclosed: TermBody = (term) => runEnclosed(this.#failover, term.lock, () => work(term));
    await lead(candidate, name, options, enclosed);
  }

  /**
   * Yields the current leader (null if there is none) and then each change. A slow consumer sees only the
   * latest state. Nothing is yielded while no server is reachable.
   *
   * To stop from outside the loop, abort `signal`. As with any generator, `return()` waits for a pending
   * `next()`.
   *
   * ```ts ignore
   * for await (const found of client.leader("scheduler")) console.log(found?.value ?? "nobody leads");
   * ```
   *
   * @throws {LockError} `BAD_REQUEST` for an invalid name, `DENIED` without the `read` permission, or `LIMIT`
   * if the session has too many watches. Each stream uses one watch, and the default limit is 16.
   * @throws {ConnectionError} if the client is closed, or no server is reachable for `connectTimeout` when
   * the stream starts.
   */
  leader(name: string, options: WatchOptions = {}): AsyncGenerator<Leader | null, void, undefined> {
    return leader(this, name, options);
  }

  /**
   * Closes the client, ending all its locks and pending requests. Leases remain. Idempotent.
   *
   * Every `lock.signal` aborts. A lock whose callback or `await using` block is still running stays held
   * until that has finished. After 10 s this method stops waiting, and the client keeps the lock in the
   * background, which does not keep the process alive. Over WebSocket, only a browser does so, and other
   * runtimes leave the lock to expire. So do all runtimes with idle locks if the client is disconnected.
   *
   * Resolves when the server confirms, or after 2 s without a response. In the async context of a running
   * callback it resolves at once, and {@link closed} resolves when it has finished.
   */
  close(): Promise<void> {
    const isInBody = seemsEnclosed(this.#failover);
    const closing = this.#failover.close();
    // A body that awaits this could never finish. Its lock is still released only when it has finished.
    return isInBody ? Promise.resolve() : closing;
  }

  /** @internal Closes without waiting for running work, for the test server, whose locks end with it. */
  abandon(): Promise<void> {
    for (const { locks } of this.#failover.sessions) locks.inUse.clear();
    return this.#failover.close();
  }

  /** Ends the session, like {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

/** A client that has connected at least once, as `connect` returns it. */
export type ConnectedClient =
  & Client
  & {
    readonly [F in "session" | "grace" | "guarantee" | "server"]: NonNullable<Client[F]>;
  };

/**
 * Server administration, available as `client.administrator`. Methods reject with `DENIED` without the
 * `admin` permission. For `status` and `health`, the `monitor` permission is enough.
 *
 * ```ts ignore
 * for await (const { session, locks } of client.administrator.sessions()) console.log(session, locks);
 * ```
 */
export class Administrator {
  readonly #failover: Failover;

  /** @internal */
  constructor(failover: Failover) {
    this.#failover = failover;
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  get [Symbol.toStringTag](): string {
    return "Administrator";
  }

  /**
   * Iterates over the server's sessions by id. Results are paginated, so concurrent changes may be missed.
   */
  async *sessions(): AsyncGenerator<SessionState, void, undefined> {
    for await (const page of pages(this.#failover, "sessions", { limit: LIST_NAMES_MAX })) {
      yield* page.sessions;
    }
  }

  /**
   * Terminates a session with its locks and pending requests. `reason` is sent to the session's client and
   * written to the audit log.
   *
   * @throws {LockError} `SESSION_GONE` when there is no such session.
   */
  async kick(session: string, reason: string): Promise<void> {
    await this.#failover.request("kick", { session, reason });
  }

  /** Returns the status of the daemon. */
  async status(): Promise<ServerStatus> {
    const { id: _id, ok: _ok, ...status } = await this.#failover.request("status", {});
    return status as ServerStatus;
  }

  /** Checks every server, and their database. This takes a few seconds if one does not respond. */
  async health(): Promise<Health> {
    const { id: _id, ok: _ok, ...health } = await this.#failover.request("health", {});
    return health;
  }

  /**
   * Admits a host to a cluster with managed etcd. Resolves to the name that {@link health} gives its member,
   * which is a learner until the host has started and caught up.
   */
  async addServer(server: string): Promise<string> {
    return (await this.#failover.request("addServer", { server })).member;
  }

  /**
   * Removes a retired server from {@link health} and from a managed etcd cluster. Resolves to false if no
   * server of that name is down.
   */
  async removeServer(server: string): Promise<boolean> {
    return (await this.#failover.request("removeServer", { server })).found;
  }

  /** Backs up the server's values, job records and token floor. `file` is the input of {@link restore}. */
  async backup(): Promise<BackupSummary & { readonly file: Uint8Array }> {
    let binary = "";
    for (;;) {
      const { data, summary } = await this.#failover.request("backup", { offset: binary.length });
      binary += atob(data);
      if (!summary) continue;
      const file = new Uint8Array(binary.length).map((_zero, index) => binary.charCodeAt(index));
      return { ...summary, file };
    }
  }

  /**
   * Restores a backup into a server that has no data and no locks. Grants then pause for 60 s or more, and
   * the values are invalid, unless `upToDate` declares that nothing has changed since the backup. All later
   * fencing tokens exceed `recovery.tokenFloor`, which is at least `tokensAbove`.
   *
   * @throws {LockError} `BAD_REQUEST` if the file is damaged or the server has data. `UNSUPPORTED` if a newer
   * version has written it. `BUSY` if the server has locks, or if locks were held during the backup and
   * `force` is not set.
   */
  async restore(
    file: Uint8Array,
    options: {
      readonly force?: boolean;
      readonly upToDate?: boolean;
      readonly tokensAbove?: number | undefined;
    } = {},
  ): Promise<BackupSummary & { readonly recovery: RecoveryStatus }> {
    const { force, upToDate, tokensAbove } = checkedOptions(options, ["force", "upToDate", "tokensAbove"]);
    for (let offset = 0;; offset += BACKUP_CHUNK_BYTES) {
      const end = offset + BACKUP_CHUNK_BYTES;
      const data = btoa(String.fromCharCode(...file.subarray(offset, end)));
      const { summary, recovery } = await this.#failover.request("restore", {
        offset,
        data,
        more: end < file.length,
        force,
        upToDate,
        tokensAbove,
      });
      if (summary && recovery) return { ...summary, recovery };
    }
  }

  /**
   * Ends the pause after a recovery. Call it only once the holders of any missing locks have stopped.
   * Resolves to false if grants were not paused.
   */
  async resumeGrants(): Promise<boolean> {
    return (await this.#failover.request("resumeGrants", {})).wasPaused;
  }

  /** Starts a graceful server shutdown. Resolves to the maximum milliseconds that holders have to finish. */
  async drain(): Promise<number> {
    return (await this.#failover.request("drain", {})).closesIn;
  }
}
