/**
 * The public `Lock` interface, its implementation, and the set of locks in a session.
 *
 * ```text
 * HELD → RELEASED [#markReleasing]         a release request was sent
 * HELD → RELEASED [markCancelled]          a cancel released the lock before the caller received it
 * HELD → LOST     [lose, lapse]            the lock, its session or its validity ended; the signal aborts
 * RELEASED → LOST [lose]                   the server ended the lock before it received the release
 * ```
 *
 * The client renews a lock only while it is HELD. A lock never returns to HELD, because even a release that
 * failed may have taken effect on the server.
 *
 * @module
 */
import { checkWhenRead, onAbort } from "./abort.ts";
import { assert } from "./assert.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import type { Requests, SentRequest } from "./connection.ts";
import {
  type ConnectionError,
  invalidRequest,
  isDisconnect,
  LockError,
  LockLostError,
  type LossDetails,
  notConnected,
  rejection,
  sentence,
  withCallerStack,
} from "./errors.ts";
import { ExpiryTimer, type ExpiryTimerOptions, roundedUp, STOP_MS_MAX } from "./expiry_timer.ts";
import { warnOfUnits, warnOnce } from "./host.ts";
import { TransientMap } from "./transient_map.ts";
import { type Duration, type InMs, inMs } from "../protocol/duration.ts";
import type {
  EnclosingLock,
  GrantResponse,
  Guarantee,
  HelloResponse,
  Labels,
  LossReason,
  Operation,
  Party,
  Push,
  ResponseByOperation,
  ValueBlock,
} from "../protocol/messages.ts";
import { type Mode, type ModeName, parseMode } from "../protocol/modes.ts";
import type { OPERATIONS } from "../protocol/operations.ts";
import type { Renewer } from "./transport/transport.ts";

/** Callbacks for lock events. As with any event listener, errors that they throw are uncaught. */
export interface LockListeners {
  /**
   * Called when another request, `by`, starts waiting for this lock. If requests are already queued when the
   * lock is granted, it is called for the first.
   */
  readonly onYield?: ((lock: Lock, by: Party) => void) | undefined;
  /**
   * Called when only a third of `ttl` or `maxHold` remains, or when the server has stopped responding and the
   * lock is about to expire. `lock.remaining()` returns the time left.
   */
  readonly onExpiring?: ((lock: Lock) => void) | undefined;
}

/** Options for acquiring a lock. Durations are milliseconds, or strings such as `"30s"`. */
export interface AcquireOptions extends LockListeners {
  /** `"exclusive"` (default), `"shared"`, `"update"`, or one of `NL`, `CR`, `CW`, `PR`, `PW` and `EX`. */
  readonly mode?: ModeName | undefined;
  /**
   * Treats each name as a path and locks its whole subtree. A tree lock on `repo/src` conflicts with tree
   * locks on `repo` and `repo/src/db` if the modes are incompatible. It conflicts with ordinary locks only on
   * the exact name.
   */
  readonly tree?: boolean | undefined;
  /** Acquires only this many of the names, whichever are free first. Earlier names are preferred. */
  readonly any?: number | undefined;
  /**
   * Makes the name a semaphore with this many slots (1 to 1,024). The request competes for slots 0 to
   * `slots - 1`, whatever number other clients use.
   * Requires a single name in exclusive mode. See `Lock.slot`.
   */
  readonly slots?: number | undefined;
  /** Number of semaphore slots to acquire atomically. Default: 1. */
  readonly take?: number | undefined;
  /** Maximum time to wait. 0 fails immediately if the lock is busy. Default: no limit. */
  readonly wait?: Duration | undefined;
  /** Why you need the lock, shown to other clients and operators. At most 256 bytes. */
  readonly reason?: string | undefined;
  /** Up to 8 metadata labels. Keys and values are limited to 64 bytes each. */
  readonly labels?: Labels | undefined;
  /**
   * Identifies the task that requests the lock, for deadlock detection. 1 to 64 bytes. See `Client.owner`.
   */
  readonly owner?: string | undefined;
  /**
   * Time to live (rounded up to 100 ms, at most 366 days). The lock expires this long after its last renewal.
   * Default: the lock lasts as long as the session.
   */
  readonly ttl?: Duration | undefined;
  /**
   * Whether to renew automatically after each third of `ttl`. If false, call `lock.renew()`. Default: true.
   */
  readonly renew?: boolean | undefined;
  /** Maximum hold time (rounded up to 100 ms, at most 366 days). Renewals do not extend it. */
  readonly maxHold?: Duration | undefined;
  /**
   * Minimum hold time. The name stays locked this long after the grant, even if the holder
   * releases it or crashes. Use it to stop a short scheduled job from running again on a host whose clock is
   * behind. Limited by the server's `--grace-max` (24 hours by default).
   */
  readonly atLeast?: Duration | undefined;
  /**
   * Passes the waiters with a lower priority (-1,000 to 1,000). It never affects a holder, and a steady
   * stream of high priorities starves the low ones. Default: 0.
   */
  readonly priority?: number | undefined;
  /**
   * Cancels earlier waiters for the same names that also set `supersede` and have the same subject, so that
   * only the last to arrive runs. They fail with the code `SUPERSEDED`. If the request loses its place in
   * an outage, it fails with a `ConnectionError`, because queuing again could cancel a newer request.
   */
  readonly supersede?: boolean | undefined;
  /** Shows the lock as that of a job or a leader in the tools. `once` and `lead` set it. */
  readonly kind?: "job" | "leader" | undefined;
  /** Cancels the wait. Has no effect once the lock is granted. */
  readonly signal?: AbortSignal | undefined;
  /** @internal Renews more often than after a third of `ttl`, so that the lock outlasts a longer outage. */
  readonly renewEveryMs?: number | undefined;
  /** @internal The locks of the commands around the CLI. Default: those of the async context. */
  readonly enclosing?: readonly EnclosingLock[] | undefined;
}

/** The acquire fields of the protocol that are options under the same name. */
export type LockField = Exclude<
  keyof typeof OPERATIONS.acquire.fields,
  "name" | "names" | "yield" | "enclosing"
>;

/**
 * The options that become request fields. This type is an error if one is missing. Do not use it in public
 * types: `deno pack` omits spread fields from the declaration of `OPERATIONS`, which leaves this type empty.
 */
export type LockParams = Pick<AcquireOptions, LockField>;

/** Options for renewing a lock or lease. */
export interface RenewOptions {
  /** Replaces the minimum hold by one that ends this long from now. */
  readonly atLeast?: Duration | undefined;
}

/** Options for {@link Lock.convert}. */
export interface ConvertOptions {
  /** Maximum time to wait. 0 fails immediately on a conflict. Default: no limit. */
  readonly wait?: Duration | undefined;
  /** Cancels the wait. Does not undo a conversion that has already completed. */
  readonly signal?: AbortSignal | undefined;
}

/**
 * A granted lock. Call `release()`, or declare it with `await using` to release it automatically.
 *
 * ```ts ignore
 * await using lock = await client.acquire("invoice/42", { ttl: 10_000 });
 * await db.query("update … set token = $1 where … and token <= $1 returning …", [lock.token]);
 * lock.assertHeld();
 * ```
 */
export interface Lock extends AsyncDisposable {
  /** The lock name; for several names, the first of {@link names}. */
  readonly name: string;
  /** All locked names, sorted. With `any`, the granted names in request order. */
  readonly names: readonly string[];
  /** The current mode in its two-letter form, such as `EX`. {@link convert} changes it. */
  readonly mode: Mode;
  /**
   * The fencing token for {@link name}. Send it with each write, and with each read that a write depends on.
   * The protected resource must store the highest token it has seen, and reject lower ones. Upgrading the
   * mode issues a new token, so do not cache it.
   */
  readonly token: number;
  /** Fencing tokens by name. For a semaphore, the token of the first slot. */
  readonly tokens: ReadonlyMap<string, number>;
  /** The zero-based semaphore slot (the first, if several were taken). Undefined for other locks. */
  readonly slot: number | undefined;
  /** Fencing tokens by semaphore slot. The protected resource must track each slot's token separately. */
  readonly slots: ReadonlyMap<number, number>;
  /** The mechanism that enforces mutual exclusion. See {@link Guarantee}. */
  readonly guarantee: Guarantee;
  /** The id of the lock within its session. */
  readonly id: number;
  /**
   * The id of the session that holds the lock. After a server drains, this can differ from `client.session`.
   */
  readonly session: string;
  /** True until you call `release()` or the lock is lost. Each read checks for expiry. See {@link signal}. */
  readonly held: boolean;
  /**
   * Aborts with a {@link LockLostError} if the lock is lost, or the client is closed. A normal release does
   * not abort it.
   *
   * The client tracks expiry on its own clock, so the signal aborts shortly before the server can expire the
   * lock. That happens when `ttl` or `maxHold` runs out, or when the server has not responded for the grace
   * period (without one, for three heartbeats: 45 s by default). Reading `aborted` is accurate even if timers
   * are delayed.
   */
  readonly signal: AbortSignal;
  /**
   * Expiry time in Unix milliseconds on the server's clock, as of the grant or last renewal. Undefined if the
   * lock does not expire. Use it for logging only; {@link remaining} is not affected by clock differences.
   */
  readonly expires: number | undefined;
  /**
   * The value that a previous holder stored on {@link name}, if any. It is read at the grant and at each mode
   * upgrade, and may be stale after {@link setValue}.
   */
  readonly value: ValueBlock | undefined;
  /** Stored values by name. Names without a value are omitted. */
  readonly values: ReadonlyMap<string, ValueBlock>;
  /**
   * Returns the milliseconds until {@link signal} aborts, assuming no further renewal succeeds. Returns 0 if
   * the lock is not held, and `Infinity` if it has no deadline, as on a server with heartbeats disabled.
   */
  remaining(): number;
  /**
   * Throws if the lock is no longer held. Call it before an irreversible step.
   *
   * @throws {LockLostError} if the lock was lost.
   * @throws {LockError} `NOT_HELD` if the lock was released.
   */
  assertHeld(): void;
  /**
   * Changes the mode without releasing the lock. An upgrade also refreshes {@link value}. Until the promise
   * settles, do only what both modes allow.
   *
   * If the conversion is rejected, times out or is aborted, you keep the old mode. However, an unresponsive
   * server may still apply it later, and {@link mode} and {@link token} then change. After requesting a
   * downgrade, always assume the weaker mode.
   *
   * ```ts ignore
   * await lock.convert("EX", { wait: 5_000 });
   * ```
   *
   * @throws {LockBusyError} if a conflict outlasts `wait`, or at once while another request shares the lock
   * without having received it as `within`.
   * @throws {LockError} `DEADLOCK` if two conversions wait for each other (see `cycle`), or `BAD_REQUEST` for
   * a multi-name lock.
   * @throws {LockLostError} if the lock was lost. While disconnected, this can take until the end of the
   * grace period, whereas {@link signal} aborts immediately.
   * @throws `signal.reason` once the server confirms the cancellation or is unresponsive for 2 s, and no
   * later than 2 s after `wait`. While disconnected, an abort rejects immediately.
   */
  convert(mode: ModeName, options?: ConvertOptions): Promise<void>;
  /**
   * Extends the lock by `ttl` from now (rounded up; default: the current TTL). You need this
   * only with `renew: false`, or to change the TTL or the minimum hold.
   *
   * ```ts ignore
   * await lock.renew(60_000);
   * ```
   *
   * @throws {LockLostError} if the lock was lost. Renewing never reacquires a lock.
   * @throws {LockError} `STORE_UNAVAILABLE`, or `CANCELLED` if a later call with a `ttl` superseded this call
   * during a reconnect. In both cases the shorter TTL applies. Overlapping {@link convert} and {@link
   * setValue} calls can be superseded too, and a superseded value may or may not be stored.
   */
  renew(ttl?: Duration, options?: RenewOptions): Promise<void>;
  /**
   * Asks the server to check the lock against its store. Resolves to whether the lock is still held, and
   * never reacquires it.
   *
   * @throws {LockError} `STORE_UNAVAILABLE` if the store is unavailable for 30 s. The lock is unaffected.
   */
  verify(): Promise<boolean>;
  /**
   * Stores a string of up to 1,024 UTF-8 bytes for later holders. Requires a single name in mode `PW` or
   * `EX`. If this holder dies without releasing the lock, later holders see `valid: false`.
   *
   * ```ts ignore
   * await lock.setValue(JSON.stringify({ cursor: 42 }));
   * ```
   *
   * @throws {LockError} `BAD_REQUEST` if the string is too long or the lock does not support values. That
   * includes locks with `tree` or `slots`.
   */
  setValue(text: string): Promise<void>;
  /**
   * Releases the lock. Idempotent: repeated calls share the first call's result. While disconnected, waits
   * until the session is resumed or its grace period expires. Await the release before you block the event
   * loop, because the request may not be sent until your code yields.
   *
   * While a nested `request` shares the lock, the call returns at once, and the lock stays held until that
   * request has finished. While a request uses this object as `within`, it stays held until all the bodies
   * that have the object have finished, because the call may come from any of them.
   *
   * @throws {LockLostError} if the lock was already lost, so part of your work ran unprotected.
   * @throws {LockError} if the release failed, for example with `STORE_UNAVAILABLE`. You no longer hold the
   * lock, but it may still block others, so call `release()` again.
   */
  release(): Promise<void>;
  /** Returns the fields for a log entry. `JSON.stringify` and loggers call it. */
  toJSON(): Pick<Lock, "names" | "mode" | "token" | "guarantee" | "held" | "expires">;
  /**
   * Releases the lock if it is still held. Never throws a {@link LockError}, which could mask an error from
   * the block. Use {@link signal} or {@link assertHeld} to detect a loss. During an outage, waits 2 s and
   * then leaves the release to the background.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** Sends a request about a held lock, and retries for 30 s while the store is unavailable. */
export function sendForLock<O extends Operation>(
  lock: Lock,
  op: O,
  fields: () => object,
): Promise<ResponseByOperation[O]> {
  return (lock as SessionLock).send(op, fields);
}

/**
 * Sends a request about a lock that the server may still count as held, even if it has expired locally. Waits
 * {@link RESPONSE_MS} for the response, and then leaves the request to the background.
 */
export function reportForLock(lock: Lock, op: Operation, fields: object): Promise<void> {
  return (lock as SessionLock).report(op, fields);
}

/** Like `lock.release()`, but leaves the release to the background after {@link RESPONSE_MS}. */
export function releaseAfterWork(lock: Lock): Promise<void> {
  return lock instanceof SessionLock ? lock.releaseAfterWork() : lock.release();
}

/** Gives up a lock that is about to expire, so that its release counts as a loss. */
export function giveUp(lock: Lock): void {
  if (lock.held) (lock as SessionLock).lose("expired", {}, { isExpiredLocally: true });
}

/** Records that work is running under a lock until its release, which closing the client waits for. */
export function markInUse(lock: Lock): void {
  if (lock instanceof SessionLock) lock.setInUse(true);
}

/** A lock under which the bodies of several requests can run. See `nesting.ts`. */
export interface ShareableLock extends Lock {
  /** False once the bodies that have this object have given up the lock, even if other readers keep it. */
  readonly isActive: boolean;
  /** The lock as the server knows it. */
  readonly granted: SessionLock;
  /** Records whether the body that the lock was acquired for is running. */
  setBodyRunning(isRunning: boolean): void;
  /** Keeps the lock for a request with `within`. The returned function performs a deferred release. */
  addSharer(): () => Promise<void>;
}

/** Returns undefined if `value` is not a lock of a session. */
export function asShareable(value: unknown): ShareableLock | undefined {
  return value instanceof SessionLock || value instanceof Share ? value : undefined;
}

/** Throws unless `lock` is held, and its bodies have not given it up. */
export function assertActive({ granted, isActive, name }: ShareableLock): void {
  granted.assertHeld();
  if (!isActive) throw alreadyReleased(name);
}

function alreadyReleased(name: string): LockError {
  return new LockError({ code: "NOT_HELD", message: `Lock "${name}" was already released.` });
}

/** Whether `options` limit the hold or listen to the lock, which cannot apply to just one of its sharers. */
export function hasHoldOptions({ maxHold, ttl, onYield, onExpiring }: AcquireOptions): boolean {
  return (maxHold ?? ttl ?? onYield ?? onExpiring) !== undefined;
}

/** Release callbacks by lock. Leader election needs them because `lock.signal` does not abort on release. */
export const ON_RELEASE: WeakMap<Lock, () => void> = new WeakMap();

/** The part of `Session` that locks depend on. */
export interface LockSession {
  readonly hello: Pick<HelloResponse, "session">;
  readonly clock: Clock;
  readonly omitsAdvice?: boolean | undefined;
  readonly requests: Requests;
  readonly isConnected: boolean;
  /** The error that ended the session, if any. */
  readonly end: ConnectionError | undefined;
  /** The error from the most recent rejected resume, if any. */
  readonly refusal: LockError | undefined;
  /** The renewal worker. Defined only with `liveness: "process"`. */
  readonly renewer: Renewer | undefined;
  /** Returns the time left on the session timer, and fires it if none is left. */
  remainingMs(): number;
  /** Returns the time left on the validity timer, and fires it if none is left. */
  validMs(): number;
  /** Whether either timer is overdue for renewal, for example after a process stall. */
  needsPing(): boolean;
  /** Pings the server to renew both timers. */
  ping(): Promise<void>;
  /** Renews the session timer, because the server has responded to a request that was sent at `sentMs`. */
  confirm(sentMs: number): void;
  /** Cancels a failed acquire if the session has ended only locally, so that it cannot block the retry. */
  abandon(request: number): void;
  /** Reports that the release of a disposed lock failed. */
  releaseFailed(lock: Lock, error: LockError): void;
}

/** Customizes `console.log` output in Node, Deno and Bun. */
const INSPECT = Symbol.for("nodejs.util.inspect.custom");

/** Total duration and retry interval of {@link SessionLock.retryOnOutage}. */
const STORE_RETRY_MS = 30_000;
const STORE_RETRY_INTERVAL_MS = 500;

type GrantTimes = Pick<ExpiryTimerOptions, "sinceMs" | "requestedMs">;

type State =
  | { readonly name: "held" }
  /** While the release is in flight, one of `lossReasons` can show that the lock was lost first. */
  | { readonly name: "released"; lossReasons: readonly LossReason[] }
  /** If the lock has expired only on the client's clock, the server may still consider it held. */
  | { readonly name: "lost"; readonly error: LockLostError; isExpiredLocally: boolean };

/** A {@link Lock}, with the methods that only its session may call. */
class SessionLock implements ShareableLock {
  readonly name: string;
  readonly names: readonly string[];
  readonly tokens: Map<string, number> = new Map();
  readonly slot: number | undefined;
  readonly slots: Map<number, number> = new Map();
  readonly values: Map<string, ValueBlock> = new Map();
  readonly guarantee: Guarantee;
  readonly id: number;
  // Mutable state uses private fields so that the lock still works after `Object.freeze`.
  #mode: Mode;
  #expires: number | undefined;
  readonly #locks: Locks;
  readonly #session: LockSession;
  readonly #options: InMs<AcquireOptions>;
  /** Undefined for a lock that lasts as long as its session. */
  #timer: ExpiryTimer | undefined;
  /** Created when {@link signal} is first read, because signals are expensive. */
  #controller: AbortController | undefined;
  #state: State = { name: "held" };
  /** The result of the pending or completed release. */
  #released: Promise<void> | undefined;
  /** The id of the latest release request, or 0. */
  #releaseId = 0;
  /** Yield notices that arrived before the caller received the lock. Undefined after `handOver`. */
  #earlyYields: Party[] | undefined = [];
  /** Cancels the delayed release scheduled by {@link lapse}. */
  #stopRelease = () => {};
  /** Whether the holder's own work is running, as opposed to that of a sharer. */
  #isInUse = false;
  #isBodyRunning = false;
  /** The number of running requests that have passed this object as `within`. */
  #sharerCount = 0;
  /** The number of active {@link Share}s. */
  #shareCount = 0;
  /** A release is "requested" while it waits for bodies with this object, and "due" if only shares remain. */
  #deferredRelease: "requested" | "due" | undefined;

  constructor(grant: GrantResponse, locks: Locks, options: InMs<AcquireOptions>, times: GrantTimes) {
    this.name = grant.name;
    for (const { name, token, slot, value } of grant.all ?? [grant]) {
      if (!this.tokens.has(name)) this.tokens.set(name, token);
      if (slot !== undefined) this.slots.set(slot, token);
      if (value) this.values.set(name, value);
    }
    this.names = [...this.tokens.keys()];
    this.slot = grant.slot;
    this.guarantee = grant.guarantee;
    this.id = grant.lock;
    this.#mode = grant.mode;
    this.#expires = grant.expires;
    this.#locks = locks;
    this.#session = locks.session;
    this.#options = options;
    if ((options.ttl ?? options.maxHold) !== undefined) this.#timer = this.#newTimer(times);
  }

  #newTimer({ sinceMs, requestedMs = sinceMs }: GrantTimes): ExpiryTimer {
    return new ExpiryTimer({
      clock: this.#session.clock,
      sinceMs,
      requestedMs,
      ttlMs: roundedUp(this.#options.ttl),
      maxHoldMs: roundedUp(this.#options.maxHold),
      renews: this.#options.renew ?? true,
      renewEveryMs: this.#options.renewEveryMs,
      omitsAdvice: this.#session.omitsAdvice,
      renew: () => this.#renew(),
      warn: () => this.warn(),
      confirmedMs: () => this.#session.renewer?.confirmedMs(this.id) ?? -Infinity,
      lose: (reason, details) => this.lose(reason, details, { isExpiredLocally: true }),
    });
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  get [Symbol.toStringTag](): string {
    return "Lock";
  }

  /** redlock passes its callback a signal. Plain JavaScript that takes the lock for one would never stop. */
  get aborted(): never {
    throw new TypeError("A lock is not an AbortSignal. Use lock.signal.aborted.");
  }

  get session(): string {
    return this.#session.hello.session;
  }

  get mode(): Mode {
    return this.#mode;
  }

  get expires(): number | undefined {
    return this.#expires;
  }

  get token(): number {
    return this.tokens.get(this.name)!;
  }

  get value(): ValueBlock | undefined {
    return this.values.get(this.name);
  }

  get held(): boolean {
    if (this.#state.name === "held") this.#timer?.remainingMs();
    if (this.#state.name === "held" && this.#sessionMs() === 0) this.lapse();
    return this.#state.name === "held";
  }

  get #loss(): LockLostError | undefined {
    return this.#state.name === "lost" ? this.#state.error : undefined;
  }

  get signal(): AbortSignal {
    if (this.#controller === undefined) {
      this.#controller = new AbortController();
      if (this.#loss) this.#controller.abort(this.#loss);
      // Check for expiry whenever the signal is read, in case timers are delayed.
      checkWhenRead(this.#controller.signal, () => void this.held);
    }
    return this.#controller.signal;
  }

  remaining(): number {
    return this.held ? Math.min(this.#timer?.remainingMs() ?? Infinity, this.#sessionMs()) : 0;
  }

  assertHeld(): void {
    if (this.held) return;
    if (this.#loss) throw withCallerStack(this.#loss);
    throw alreadyReleased(this.name);
  }

  async convert(mode: ModeName, options: ConvertOptions = {}, isShare = false): Promise<void> {
    const { wait, signal } = inMs(checkedOptions(options, ["wait", "signal"]), invalidRequest);
    signal?.throwIfAborted();
    this.assertHeld();
    // The server sees one holder, so it would let a reader become a writer beside the other reader.
    const isAlone = isShare ? this.#shareCount === 1 && !this.isActive : this.#shareCount === 0;
    if (parseMode(mode) !== this.mode && !isAlone) {
      const message = `Cannot convert lock "${this.name}": another request shares it. ` +
        "Retry later, or pass the lock to nested requests as { within: lock }.";
      throw rejection({ code: "BUSY", message });
    }
    const { requests } = this.#session;
    const pending = requests.send("convert", { lock: this.id, mode, wait }, (response) => {
      this.#converted(response);
      if (response.value) this.values.set(this.name, response.value);
      else this.values.delete(this.name);
    });
    const withdraw = () => requests.withdraw(pending);
    const end = await waitOrCancel(this.#session, pending, { wait, signal, withdraw });
    if (end === undefined) await keepingAlive(this.#session.clock, this.#detectLoss(pending.response));
    // If the conversion completed before the cancel arrived, report success.
    else if (end.withdrawn?.[1].status !== "fulfilled") throw end.reason;
    // The process may have stalled since the response was sent, and the lock may have expired meanwhile.
    this.signal.throwIfAborted();
  }

  async renew(ttl?: Duration, options: RenewOptions = {}): Promise<void> {
    this.assertHeld();
    const params = inMs({ ...checkedOptions(options, ["atLeast"]), ttl }, invalidRequest);
    warnOfUnits({ ...options, ttl });
    if (params.ttl !== undefined && params.ttl > (this.#options.maxHold ?? Infinity)) {
      warnOnce("renew() cannot extend a lock beyond its maxHold.");
    }
    await keepingAlive(this.#session.clock, this.#renew(params.ttl, params.atLeast));
  }

  async verify(): Promise<boolean> {
    try {
      if (this.held) await this.retryOnOutage(() => this.#request("verify", {}));
    } catch (error) {
      if (this.held) throw error;
    }
    return this.held;
  }

  async setValue(text: string): Promise<void> {
    this.assertHeld();
    await this.#request("set", { value: text });
  }

  /** See {@link sendForLock}. */
  async send<O extends Operation>(op: O, fields: () => object): Promise<ResponseByOperation[O]> {
    this.assertHeld();
    let response: ResponseByOperation[O] | undefined;
    try {
      await this.retryOnOutage(() => this.#request(op, fields(), (received) => response = received));
    } catch (error) {
      // A loss is more informative than the request's own error.
      this.assertHeld();
      throw error;
    }
    return response!;
  }

  /** See {@link reportForLock}. */
  async report(op: Operation, fields: object): Promise<void> {
    const { requests } = this.#session;
    let lastId = 0;
    const reported = this.retryOnOutage(() => {
      const { id, response } = requests.send(op, { lock: this.id, ...fields }, () => {});
      lastId = id;
      return this.#detectLoss(response);
    });
    await this.#locks.briefWaits.wait(reported, () => requests.moveToBackground(lastId));
  }

  /** Retries a request on `STORE_UNAVAILABLE` while the lock is held. Rejects with the last error. */
  async retryOnOutage(send: () => Promise<void>): Promise<void> {
    const { clock } = this.#session;
    const untilMs = clock.now() + STORE_RETRY_MS;
    for (;;) {
      try {
        return await send();
      } catch (error) {
        const isTransient = error instanceof LockError && error.code === "STORE_UNAVAILABLE";
        if (!isTransient || clock.now() >= untilMs) throw error;
        const interval = new Promise<void>((resolve) => clock.after(STORE_RETRY_INTERVAL_MS, resolve));
        await keepingAlive(clock, interval);
        if (!this.held) throw error;
      }
    }
  }

  get isTree(): boolean {
    return this.#options.tree ?? false;
  }

  get granted(): SessionLock {
    return this;
  }

  get isActive(): boolean {
    return this.#deferredRelease !== "due";
  }

  /** Whether the body that acquired the lock has finished or released it. */
  get isHolderDone(): boolean {
    return !this.#isBodyRunning || this.#deferredRelease !== undefined;
  }

  get hasHoldOptions(): boolean {
    return hasHoldOptions(this.#options);
  }

  /** Whether a request of `owner`, which may come from an unrelated task, can safely share the lock. */
  admitsUnrelated(owner: string | undefined): boolean {
    // A sharer can keep the lock after its owner has moved on. The server would still count the lock as that
    // owner's, and report a deadlock that does not exist.
    const hasOtherOwner = this.#options.owner !== undefined && this.#options.owner !== owner;
    return this.held && !hasOtherOwner && !this.#session.requests.isConverting(this.id);
  }

  setBodyRunning(isRunning: boolean): void {
    this.#isBodyRunning = isRunning;
  }

  addSharer(): () => Promise<void> {
    this.#sharerCount++;
    this.#reportUse();
    return () => {
      this.#sharerCount--;
      // These bodies have the same object, so the call to `release` may have come from a sharer.
      const isLast = this.#sharerCount === 0 && !this.#isBodyRunning;
      if (isLast && this.#deferredRelease) this.#deferredRelease = "due";
      return this.#releaseIfDue();
    };
  }

  /** Returns the lock for a reader that has found it in its async context. */
  share(): Lock {
    this.#shareCount++;
    this.#reportUse();
    return new Share(this, () => {
      this.#shareCount--;
      return this.#releaseIfDue();
    });
  }

  get #isShared(): boolean {
    return this.#sharerCount + this.#shareCount > 0;
  }

  async #releaseIfDue(): Promise<void> {
    if (this.isActive || this.#isShared) this.#reportUse();
    else await this.#dispose();
  }

  setInUse(isInUse: boolean): void {
    this.#isInUse = isInUse;
    this.#reportUse();
  }

  #reportUse(): void {
    const { inUse, onWorkStopped } = this.#locks;
    const isInUse = this.#isInUse || this.#isShared;
    if (isInUse && this.#state.name === "held") inUse.set(this.id, this);
    else if (!isInUse && inUse.has(this.id)) {
      inUse.delete(this.id);
      onWorkStopped(this.id);
    }
  }

  release(): Promise<void> {
    if (!this.#isShared) return this.releaseNow();
    this.#deferredRelease = this.#sharerCount > 0 ? "requested" : "due";
    if (this.held) return Promise.resolve();
    const lost = Promise.reject(withCallerStack(this.#loss!));
    // Avoid an unhandled rejection if the caller does not await the release.
    lost.catch(() => {});
    return lost;
  }

  /**
   * The work has finished, so an outage can no longer affect its result. Waiting for the session to resume or
   * expire would only delay the caller, which may be a process that has seconds left to shut down.
   */
  releaseAfterWork(): Promise<void> {
    const released = this.release();
    return this.#locks.briefWaits.wait(released, () => {
      this.#session.requests.moveToBackground(this.#releaseId);
      released.catch((error) => this.#onReleaseError(error));
      return this.#loss && Promise.reject(this.#loss);
    });
  }

  /** Releases the lock even if it has sharers. */
  releaseNow(): Promise<void> {
    this.setInUse(false);
    const loss = this.held ? undefined : this.#loss;
    if (loss) withCallerStack(loss);
    return this.#released ?? this.#markReleasing(loss ? this.#releaseLost() : this.#sendRelease());
  }

  toJSON(): ReturnType<Lock["toJSON"]> {
    const { names, mode, token, guarantee, held, expires } = this;
    return { names, mode, token, guarantee, held, expires };
  }

  /**
   * Formats the lock as `Lock { name: "a", mode: "EX", token: 7, held: true }`. Some test runners omit the
   * `inspect` argument.
   */
  [INSPECT](_depth: number, options: object, inspect?: (value: object, options: object) => string): string {
    const { name, mode, token, held } = this;
    const shown = { name, mode, token, held };
    return `Lock ${inspect?.(shown, options) ?? JSON.stringify(shown)}`;
  }

  /**
   * `await using` reads this method when its block begins, which shows that work is running until the end.
   */
  get [Symbol.asyncDispose](): () => Promise<void> {
    this.setInUse(true);
    return this.#dispose;
  }

  async #dispose(): Promise<void> {
    try {
      await this.releaseAfterWork();
    } catch (error) {
      this.#onReleaseError(error);
    }
  }

  /** Reports the error of a release that has no caller to throw it to. */
  #onReleaseError(error: unknown): void {
    if (!(error instanceof LockError)) throw error;
    // The signal has already reported a loss.
    if (!(error instanceof LockLostError)) this.#session.releaseFailed(this, error);
  }

  /**
   * Delegates automatic renewal to the worker on the current connection. If the lock should not be renewed,
   * stops the renewals that the worker started when it saw the grant.
   */
  delegateRenewal(): void {
    if (this.#timer === undefined) return;
    const { renewer } = this.#session;
    const lifeMs = this.#state.name === "held" ? this.#timer.renewedLifeMs : undefined;
    if (lifeMs === undefined) renewer?.drop(this.id);
    else renewer?.keep(this.id, lifeMs);
  }

  /**
   * Reconciles with the server's state after a resume. Conversions can change the token even if the mode ends
   * up the same.
   */
  resumed(now: Pick<Lock, "mode" | "token">): void {
    assert(this.#state.name === "held", "the lock is held");
    // A conversion may have succeeded without its response arriving, and the resent request may be rejected.
    if (now.mode === this.mode || this.#session.requests.isConverting(this.id)) this.#converted(now);
    // The daemon acknowledged a conversion that never reached its store, so repeat the conversion.
    else this.convert(this.mode).catch(() => {});
  }

  #converted({ mode, token }: Pick<Lock, "mode" | "token">): void {
    this.#mode = mode;
    this.tokens.set(this.name, token);
  }

  /** Marks the lock as lost and aborts its signal, unless the lock was released first. */
  lose(reason: LossReason, details: LossDetails = {}, { isExpiredLocally = false } = {}): void {
    this.#stopRelease();
    const state = this.#state;
    if (state.name === "lost") return isExpiredLocally ? undefined : this.#endedOnServer();
    if (state.name === "released" && !state.lossReasons.includes(reason)) return;
    const error = new LockLostError(this, reason, { ...details, limitMs: this.#limitMs(reason) });
    this.#end({ name: "lost", error, isExpiredLocally });
    this.#controller?.abort(this.#loss);
  }

  /** Returns the duration that a loss names. It is not rounded up, so that a wrong unit shows. */
  #limitMs(reason: LossReason): number | undefined {
    if (reason === "max-hold") return this.#options.maxHold;
    if (reason !== "expired") return undefined;
    const currentMs = this.#timer?.ttlMs;
    return currentMs === roundedUp(this.#options.ttl) ? this.#options.ttl : currentMs;
  }

  /** From now on, only `reasons` can turn a release that is in flight into a loss. */
  limitLossReasons(reasons: readonly LossReason[]): void {
    if (this.#state.name !== "released") return;
    this.#state.lossReasons = this.#state.lossReasons.filter((reason) => reasons.includes(reason));
  }

  /**
   * Marks the lock as lost because its validity expired. The server may still consider it held, so release it
   * after giving the holder time to stop.
   */
  lapse(details: LossDetails = {}): void {
    if (this.#state.name !== "held") return;
    this.lose("store", details, { isExpiredLocally: true });
    if (this.#released) return;
    this.#stopRelease = this.#session.clock.after(STOP_MS_MAX, () => void this.releaseNow());
  }

  /** Records that a release was sent. If the request fails, `release` can be called again. */
  #markReleasing(response: Promise<unknown>): Promise<void> {
    this.#stopRelease();
    if (this.#state.name === "held") this.#end({ name: "released", lossReasons: [] });
    // The lock and any validity timer were unexpired at this point, so a later expiry is not a loss.
    const hasValidityTimer = this.#session.validMs() < Infinity;
    if (this.#state.name === "released") {
      this.#state.lossReasons = hasValidityTimer ? ["broken", "session"] : ["broken", "session", "store"];
    }
    const finish = (error: Error | undefined) => {
      if (error === undefined) return;
      // Avoid an unhandled rejection if the caller does not await the release. Adding this handler earlier
      // would hide the caller from the stack trace, because V8 stops at a promise with two handlers.
      released.catch(() => {});
      throw error;
    };
    const released: Promise<void> = this.#released = response.then(() => finish(this.#loss), (error) => {
      // The session has ended, which also releases the lock.
      if (isDisconnect(error)) return finish(this.#loss);
      this.#released = undefined;
      this.limitLossReasons([]);
      finish(error);
    });
    ON_RELEASE.get(this)?.();
    return released;
  }

  /** Records that a cancel released the lock. */
  markCancelled(): void {
    assert(this.#earlyYields, "the lock was not handed over");
    if (this.#state.name !== "held") return this.#endedOnServer();
    this.#end({ name: "released", lossReasons: [] });
    this.#released = Promise.resolve();
  }

  /** Updates the timer with the worker thread's renewals. Call before dropping the connection. */
  syncRenewals(): void {
    this.#timer?.syncRenewals();
  }

  /** Handles an `expiring` push from the server. */
  expiring(): void {
    if (this.#state.name === "held") this.#timer?.expiring();
  }

  /** Warns the holder that the lock, or its session, will end soon. */
  warn(): void {
    const { onExpiring } = this.#options;
    if (this.#state.name === "held" && onExpiring) queueMicrotask(() => onExpiring(this));
  }

  /** Delivers a yield notice: `by` is waiting for this lock. */
  yieldTo(by: Party): void {
    const { onYield } = this.#options;
    if (this.#earlyYields !== undefined) this.#earlyYields.push(by);
    else if (this.#state.name === "held" && onYield) queueMicrotask(() => onYield(this, by));
  }

  /**
   * Enables yield notices as the lock is returned. Any earlier, `onYield` could release a lock that the
   * caller has not received yet.
   */
  handOver(): this {
    assert(this.#earlyYields, "the lock was not handed over");
    for (const by of this.#earlyYields) this.#session.clock.after(0, () => this.yieldTo(by));
    this.#earlyYields = undefined;
    return this;
  }

  #sessionMs(): number {
    return Math.min(this.#session.remainingMs(), this.#session.validMs());
  }

  #end(state: Exclude<State, { name: "held" }>): void {
    const { name } = this.#state;
    assert(name === "held" || (name === "released" && state.name === "lost"), "the lock is held or released");
    this.#state = state;
    this.#timer?.stop();
    this.delegateRenewal();
  }

  /** Records that the server no longer holds the lock, so a lost lock needs no release. */
  #endedOnServer(): void {
    if (this.#state.name === "lost") this.#state.isExpiredLocally = false;
  }

  /** Sends a request about the lock. */
  async #request<O extends Operation>(
    op: O,
    fields: object,
    read: (response: ResponseByOperation[O]) => void = () => {},
  ): Promise<void> {
    await this.#detectLoss(this.#session.requests.send(op, { lock: this.id, ...fields }, read).response);
  }

  /** Awaits a response, and reports `NOT_HELD` or the end of the session as a lost lock. */
  async #detectLoss(response: Promise<void>): Promise<void> {
    try {
      await response;
    } catch (error) {
      if (error instanceof LockError && error.code === "NOT_HELD") {
        this.#locks.forget(this.id);
        this.lose("expired", { cause: error });
      } else if (!isDisconnect(error)) throw error;
      throw this.signal.aborted ? withCallerStack(this.signal.reason) : error;
    }
  }

  async #renew(ttl?: number, atLeast?: number): Promise<void> {
    const sentMs = this.#session.clock.now();
    const timer = this.#timer ??= this.#newTimer({ sinceMs: sentMs });
    const { renewedLifeMs } = timer;
    const pending = timer.renewing(ttl);
    // Give the worker the shorter TTL now, because the event loop may be blocked when the response arrives.
    if (timer.renewedLifeMs !== renewedLifeMs) this.delegateRenewal();
    try {
      await this.#request("renew", { ttl, atLeast }, ({ expires, expiresIn }) => {
        if (this.#state.name !== "held") return;
        this.#expires = expires;
        if (this.#options.renewEveryMs) this.#session.confirm(sentMs);
        timer.renewed(sentMs, pending, expiresIn);
        if (pending !== undefined) this.delegateRenewal();
      });
    } catch (error) {
      timer.renewalFailed(error, pending);
      if (pending !== undefined) this.delegateRenewal();
      throw error;
    }
  }

  async #releaseLost(): Promise<void> {
    assert(this.#state.name === "lost", "the lock is lost");
    // The server may still consider the lock held. Release it so that waiters need not wait for expiry.
    if (this.#state.isExpiredLocally) {
      await this.#sendRelease().catch((error) => {
        if (!(error instanceof LockError)) throw error;
      });
    }
    throw this.#loss;
  }

  async #sendRelease(): Promise<void> {
    // Runs synchronously on the response, so that a disconnect right afterwards is not reported as a loss.
    const end = () => {
      this.#endedOnServer();
      this.#locks.forget(this.id);
    };
    try {
      const fields = this.#state.name === "lost" ? { lock: this.id, expired: true } : { lock: this.id };
      const { id, response } = this.#session.requests.send("release", fields, end);
      this.#releaseId = id;
      await response;
    } catch (error) {
      // `NOT_HELD` counts as success. If the lock had been lost, a `lost` push would already have arrived.
      if (!(error instanceof LockError) || error.code !== "NOT_HELD") throw withCallerStack(error as Error);
      end();
    }
  }
}

/**
 * The lock of a reader that shares a lock implicitly. The reader may be unrelated to the holder, so it has an
 * object of its own, whose release gives up only this share.
 */
class Share implements ShareableLock {
  readonly granted: SessionLock;
  readonly #leave: () => Promise<void>;
  #isBodyRunning = false;
  /** The number of running requests that have passed this object as `within`. */
  #sharerCount = 0;
  #released: Promise<void> | undefined;

  constructor(granted: SessionLock, leave: () => Promise<void>) {
    this.granted = granted;
    this.#leave = leave;
  }

  get name(): Lock["name"] {
    return this.granted.name;
  }

  get names(): Lock["names"] {
    return this.granted.names;
  }

  get mode(): Lock["mode"] {
    return this.granted.mode;
  }

  get token(): Lock["token"] {
    return this.granted.token;
  }

  get tokens(): Lock["tokens"] {
    return this.granted.tokens;
  }

  get slot(): Lock["slot"] {
    return this.granted.slot;
  }

  get slots(): Lock["slots"] {
    return this.granted.slots;
  }

  get guarantee(): Lock["guarantee"] {
    return this.granted.guarantee;
  }

  get id(): Lock["id"] {
    return this.granted.id;
  }

  get session(): Lock["session"] {
    return this.granted.session;
  }

  get signal(): Lock["signal"] {
    return this.granted.signal;
  }

  get expires(): Lock["expires"] {
    return this.granted.expires;
  }

  get value(): Lock["value"] {
    return this.granted.value;
  }

  get values(): Lock["values"] {
    return this.granted.values;
  }

  get [Symbol.toStringTag](): string {
    return "Lock";
  }

  get isActive(): boolean {
    return this.#released === undefined;
  }

  get held(): boolean {
    return this.isActive && this.granted.held;
  }

  remaining(): number {
    return this.held ? this.granted.remaining() : 0;
  }

  assertHeld(): void {
    assertActive(this);
  }

  async convert(mode: ModeName, options?: ConvertOptions): Promise<void> {
    this.assertHeld();
    await this.granted.convert(mode, options, true);
  }

  async renew(ttl?: Duration, options?: RenewOptions): Promise<void> {
    this.assertHeld();
    await this.granted.renew(ttl, options);
  }

  async verify(): Promise<boolean> {
    return this.held && await this.granted.verify();
  }

  async setValue(text: string): Promise<void> {
    this.assertHeld();
    await this.granted.setValue(text);
  }

  setBodyRunning(isRunning: boolean): void {
    this.#isBodyRunning = isRunning;
  }

  addSharer(): () => Promise<void> {
    this.#sharerCount++;
    return async () => {
      this.#sharerCount--;
      if (!this.#isBodyRunning) await this[Symbol.asyncDispose]();
    };
  }

  release(): Promise<void> {
    const reportLoss = () => this.signal.throwIfAborted();
    const released = this.#sharerCount > 0
      ? Promise.resolve().then(reportLoss)
      : this.#released ??= this.#leave().then(reportLoss);
    // Avoid an unhandled rejection if the caller does not await the release.
    released.catch(() => {});
    return released;
  }

  [Symbol.asyncDispose](): Promise<void> {
    // The release can fail only with a loss, which the signal has already reported.
    return this.release().catch(() => {});
  }

  toJSON(): ReturnType<Lock["toJSON"]> {
    return { ...this.granted.toJSON(), held: this.held };
  }

  [INSPECT](...args: Parameters<SessionLock[typeof INSPECT]>): string {
    return this.granted[INSPECT].apply(this, args);
  }
}

/**
 * How long to wait for a response after `wait` expires: 1 s for the server ([I-17] in
 * `docs/internals/invariants.md`) and 1 s for the network.
 */
export const RESPONSE_MS = 2_000;
/** Long enough for the event loop to read the responses that have already arrived. */
const READ_MS = 100;

/**
 * Limits waits to {@link RESPONSE_MS}. Concurrent waits share one timer, because a timer for each release
 * would add a third to the CPU time per lock.
 */
class BriefWaits {
  readonly #session: Pick<LockSession, "clock">;
  /** The deadline of each wait, earliest first. */
  readonly #deadlines = new TransientMap<() => void, number>();
  #disarm = () => {};

  constructor(session: Pick<LockSession, "clock">) {
    this.#session = session;
  }

  /** Settles like `promise` or, if that is still pending at the deadline, like the result of `onDeadline`. */
  wait(promise: Promise<void>, onDeadline: () => Promise<void> | void): Promise<void> {
    return new Promise((resolve, reject) => {
      const expire = () => resolve(onDeadline());
      this.#deadlines.set(expire, this.#session.clock.now() + RESPONSE_MS);
      if (this.#deadlines.size === 1) this.#arm();
      promise.then(() => {
        this.#remove(expire);
        resolve();
      }, (error) => {
        this.#remove(expire);
        reject(error);
      });
    });
  }

  #remove(expire: () => void): void {
    this.#deadlines.delete(expire);
    if (this.#deadlines.size === 0) this.#disarm();
  }

  /**
   * Sets the timer for the first wait, in two steps. After the event loop was blocked, an overdue timer can
   * run before the response is read. A block would then return its result although its lock was broken.
   */
  #arm(): void {
    const { clock } = this.#session;
    const [deadlineMs] = this.#deadlines.values();
    if (deadlineMs === undefined) return;
    this.#disarm = clock.after(Math.max(0, deadlineMs - READ_MS - clock.now()), () => {
      const untilMs = clock.now() + READ_MS;
      this.#disarm = clock.after(READ_MS, () => this.#expire(untilMs));
    });
  }

  #expire(untilMs: number): void {
    for (const [expire, deadlineMs] of this.#deadlines) {
      if (deadlineMs > untilMs) break;
      this.#deadlines.delete(expire);
      expire();
    }
    this.#arm();
  }
}

/** The locks of one session, by id. Acquires locks and routes server pushes to them. */
export class Locks {
  readonly session: LockSession;
  /**
   * The locks whose callback or `await using` block is running, by id. They remain here when they are lost.
   */
  readonly inUse: TransientMap<number, Lock> = new TransientMap();
  onWorkStopped: (id: number) => void = () => {};
  readonly briefWaits: BriefWaits;
  readonly #locks = new TransientMap<number, SessionLock>();

  constructor(session: LockSession) {
    this.session = session;
    this.briefWaits = new BriefWaits(session);
  }

  /** The number of locks, including those that are being released. */
  get size(): number {
    return this.#locks.size;
  }

  ids(): Iterable<number> {
    return this.#locks.keys();
  }

  has(id: number): boolean {
    return this.#locks.has(id);
  }

  /** Returns the milliseconds until the first of the held locks is lost, unless it is renewed. */
  remainingMs(): number {
    let minMs = Infinity;
    for (const lock of this.#locks.values()) minMs = Math.min(minMs, lock.remaining() || Infinity);
    return minMs;
  }

  /**
   * Sends an acquire request. On abort, rejects once the server confirms the cancellation or {@link
   * RESPONSE_MS} passes, and releases any lock granted in the meantime. While disconnected, an abort rejects
   * immediately and the cancel is sent after the resume.
   *
   * @throws {ConnectionError} if `wait` expires and the server does not respond.
   * @throws {LockError} `NOT_HELD` if the lock was granted but ended before the caller received it.
   */
  async acquire(fields: Pick<InMs<AcquireOptions>, "wait">, options: InMs<AcquireOptions>): Promise<Lock> {
    const { ttl = Infinity, maxHold = Infinity, signal } = options;
    signal?.throwIfAborted();
    const { clock, requests } = this.session;
    const sentMs = clock.now();
    let isLate = false;
    const { id, response } = requests.send("acquire", fields, (grant: GrantResponse) => {
      const nowMs = clock.now();
      // Counting from `sentMs` charges the wait to the lock. A renewal restores the TTL but not `maxHold`,
      // hence the tighter threshold for `maxHold`.
      isLate = nowMs - sentMs > Math.min(ttl / 3, maxHold / 100) || this.session.needsPing();
      const lock = new SessionLock(grant, this, options, {
        sinceMs: isLate ? nowMs : sentMs,
        requestedMs: sentMs,
      });
      this.#locks.set(lock.id, lock);
      lock.delegateRenewal();
      return lock;
    });
    // After a long wait, the client cannot tell when the lock was granted. Renew it to learn the remaining
    // time from a known starting point.
    const confirmed = response.then((lock) => isLate ? keepingAlive(clock, this.#confirmed(lock)) : lock);
    confirmed.catch(() => this.session.abandon(id));
    const wasSent = requests.has(id);
    if (fields.wait !== undefined || signal) {
      const pending = { id, response: confirmed };
      const withdraw = () => this.#withdraw(pending);
      const end = await waitOrCancel(this.session, pending, { wait: fields.wait, signal, withdraw });
      if (end) throw end.reason;
    }
    try {
      return (await keepingAlive(clock, confirmed)).handOver();
    } catch (error) {
      throw wasSent ? withCallerStack(error as Error) : error;
    }
  }

  /** Routes a server push to its lock. */
  onPush(push: Push & { readonly lock: number }): void {
    const lock = this.#locks.get(push.lock);
    switch (push.push) {
      case "lost":
        lock?.lose(push.reason, { why: push.why });
        this.forget(push.lock);
        break;
      case "expiring":
        lock?.expiring();
        break;
      case "yield":
        lock?.yieldTo(push.by);
        break;
    }
  }

  /** Reconciles the locks after a resume. Any lock that the server does not list has ended. */
  onResumed({ locks: held = [], lost = [] }: HelloResponse): void {
    const heldById = new Map(held.map((each) => [each.lock, each]));
    for (const [id, lock] of this.#locks) {
      const now = heldById.get(id);
      const loss = lost.find(({ lock }) => lock === id);
      if (!lock.held && !loss) {
        // Retry a failed release. A release that is merely unanswered has already been resent.
        void lock.releaseNow();
      } else if (!now) {
        lock.lose(loss?.reason ?? "session", { why: loss?.why });
        this.forget(id);
      } else if (lock.held) lock.resumed(now);
    }
    this.forEach((lock) => lock.delegateRenewal());
  }

  forEach(run: (lock: SessionLock) => void): void {
    for (const lock of this.#locks.values()) run(lock);
  }

  /** Marks all locks as lost with their session. */
  loseAll(details: LossDetails): void {
    this.forEach((lock) => lock.lose("session", details));
    this.#locks.clear();
  }

  /** Removes a lock that has ended. */
  forget(id: number): void {
    this.#locks.delete(id);
  }

  /** Cancels an acquire, and releases the lock if it was already granted. */
  async #withdraw(pending: SentRequest<SessionLock>): Promise<void> {
    const [cancel, result] = await this.session.requests.withdraw(pending);
    this.forget(pending.id);
    if (result.status === "rejected") return;
    // A successful cancel also releases the lock on the server.
    if (cancel.status === "fulfilled") result.value.markCancelled();
    else await result.value[Symbol.asyncDispose]();
  }

  /** Confirms a delayed grant by renewing the lock and, if necessary, the session's timers. */
  async #confirmed(lock: SessionLock): Promise<SessionLock> {
    try {
      if (this.session.needsPing()) await this.session.ping();
      await lock.retryOnOutage(() => lock.renew());
      lock.assertHeld();
      return lock;
    } catch (error) {
      await lock[Symbol.asyncDispose]();
      // The caller never received the lock, so report an outage rather than a lost lock.
      if (this.session.end) throw this.session.end;
      if (!(error instanceof LockLostError) || error.reason !== "store") throw error;
      throw rejection({ code: "STORE_UNAVAILABLE", message: error.message, cause: error });
    }
  }
}

/**
 * Waits for a blocking request, enforcing `wait` and `signal` on the client side. Resolves to undefined if
 * the caller should await the response. On timeout or abort, calls `withdraw` and resolves to the error to
 * throw. After an abort, the result includes the outcome of `withdraw` if it arrived in time.
 */
export async function waitOrCancel<T>(
  session: LockSession,
  { id, response }: { readonly id?: number; readonly response: Promise<unknown> },
  { wait, signal, withdraw }: InMs<ConvertOptions> & { readonly withdraw?: () => Promise<T> },
): Promise<{ readonly reason: unknown; readonly withdrawn?: T | undefined } | undefined> {
  const { clock, requests } = session;
  let isOverdue = false;
  let onOverdue!: () => void;
  let unlisten!: () => void;
  const woken = new Promise<void>((resolve) => {
    const wake = onOverdue = () => resolve();
    response.then(wake, wake);
    unlisten = onAbort(signal, wake);
    if (signal?.aborted) wake();
  });
  let stop = () => {};
  // Extend the deadline while the server is making progress on a backlog. This applies to `wait: 0`, and to a
  // request held back by flow control until the server has read it. An abort stops the extensions.
  const canExtend = wait === 0 || requests.isQueued(id);
  const poll = (readBefore: number) => {
    const readCount = canExtend ? requests.readCount(wait === 0 ? undefined : id) : 0;
    // Never time out on the first poll: the event loop may have been blocked with the response still unread.
    isOverdue = readCount === readBefore || (readBefore >= 0 && !!signal?.aborted);
    if (isOverdue) onOverdue();
    else stop = clock.after(RESPONSE_MS / 2, () => poll(readCount));
  };
  if (typeof wait === "number" && wait >= 0) stop = clock.after(wait + RESPONSE_MS / 2, () => poll(-1));
  try {
    await keepingAlive(clock, woken);
    if (!isOverdue && !signal?.aborted) return undefined;
    const withdrawn = withdraw?.();
    if (signal?.aborted) {
      // Await the cancel like a `wait: 0` request, but not beyond the original deadline.
      const overdue = new AbortController();
      onOverdue = () => overdue.abort();
      const isConfirmed = withdrawn && !isOverdue && session.isConnected &&
        !await waitOrCancel(session, { response: withdrawn }, { wait: 0, signal: overdue.signal });
      return { reason: signal.reason, withdrawn: isConfirmed ? await withdrawn : undefined };
    }
  } finally {
    stop();
    unlisten();
  }
  // Create the error here rather than in the timer, so that its stack trace includes the caller.
  const { code, message: why } = session.refusal?.code === "UNAUTHENTICATED"
    ? session.refusal
    : { code: "UNREACHABLE", message: "the server is not responding" } as const;
  const message = sentence(`Lock not acquired within ${wait} ms: ${why}`);
  return { reason: notConnected(message, { code }) };
}

const OPTIONS_HINTS: Readonly<Record<string, string>> = {
  function: " To run a callback, use request(name, options, body).",
  number: " To limit how long a lock is held, pass { maxHold }. To limit the wait for it, pass { wait }.",
};

/**
 * Throws a TypeError for options that would be silently ignored: a callback or duration in place of the
 * object (as other libraries accept), or inherited properties, which spreading drops. Pass `known` to reject
 * unknown names when request validation will not see them.
 */
export function checkedOptions<T>(options: T, known?: readonly (keyof T & string)[]): T {
  const kind = options === null ? "null" : typeof options;
  if (kind !== "object") {
    const hint = OPTIONS_HINTS[kind] ?? "";
    throw new TypeError(`Options must be an object, got ${kind}.${hint}`);
  }
  let prototype = Object.getPrototypeOf(options);
  while (prototype !== null && prototype !== Object.prototype) {
    // Objects from another realm (in Jest, for example) have a different Object.prototype.
    const name = Object.getOwnPropertyNames(prototype).find((name) => !(name in {}) && name !== "__proto__");
    if (name) throw new TypeError(`Option "${name}" is inherited. Pass a plain object.`);
    prototype = Object.getPrototypeOf(prototype);
  }
  const unknown = known && Object.keys(options!).find((name) => !known.includes(name as never));
  if (unknown) throw new TypeError(`Unknown option "${unknown}". Expected one of: ${known.join(", ")}.`);
  // These would overwrite the request's own `id` and `op`.
  const own = ["id", "op"].find((name) => name in (options as object));
  if (own) throw new TypeError(`Unknown option "${own}".`);
  return options;
}

/** Wraps `body` to throw a TypeError if it returns a generator, which would run only after the release. */
export function rejectGenerators<A, T>(body: (held: A) => T): (held: A) => T {
  return (held) => {
    const result = body(held);
    const tag = Object(result)[Symbol.toStringTag];
    if (tag !== "Generator" && tag !== "AsyncGenerator") return result;
    throw new TypeError(
      "Cannot run a generator under a lock: it would run after the release. Pass a function.",
    );
  };
}
