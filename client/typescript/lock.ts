/**
 * The public `Lock` interface, and the options of its requests.
 *
 * @module
 */
import type { Duration } from "../protocol/duration.ts";
import type { EnclosingLock, Guarantee, Labels, Party, ValueBlock } from "../protocol/messages.ts";
import type { Mode, ModeName } from "../protocol/modes.ts";
import type { OPERATIONS } from "../protocol/operations.ts";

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
   * Makes the name a semaphore with this many slots (1 to 10,000). The request is granted only if at most
   * this many are then in use, whatever number other clients pass.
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
  "name" | "names" | "yield" | "enclosing" | "traceparent"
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
   * Releases the lock if it is still held. During an outage, waits 2 s and then leaves the release to the
   * background.
   *
   * @throws {LockLostError} if the lock was lost, unless one of its methods or `signal.throwIfAborted()` has
   * already thrown that. If the block has thrown too, `await using` combines both in a `SuppressedError`.
   */
  [Symbol.asyncDispose](): Promise<void>;
}
