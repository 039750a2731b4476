/**
 * The implementation of a `Lock` that a session holds.
 *
 * ```text
 * HELD → RELEASED [#markReleasing]         a release request was sent
 * HELD → RELEASED [markCancelled]          a cancel released the lock before the caller received it
 * HELD → LOST     [lose, lapse]            the lock, its session or its validity ended; the signal aborts
 * HELD → LOST     [keep]                   the client is closing; the signal aborts, but renewals continue
 * RELEASED → LOST [lose]                   the server ended the lock before it received the release
 * ```
 *
 * The client renews a lock only while it is HELD or kept. A lock never returns to HELD, because even a
 * release that failed may have taken effect on the server.
 *
 * @module
 */
import { checkWhenRead } from "./abort.ts";
import { assert } from "./assert.ts";
import { keepingAlive } from "./clock.ts";
import {
  type ConnectionError,
  invalidRequest,
  isDisconnect,
  LockError,
  LockLostError,
  type LossDetails,
  rejection,
  withCallerStack,
} from "./errors.ts";
import { ExpiryTimer, type ExpiryTimerOptions, roundedUp, STOP_MS_MAX } from "./expiry_timer.ts";
import { warnOnce } from "./host.ts";
import type { AcquireOptions, ConvertOptions, Lock, RenewOptions } from "./lock.ts";
import { checkedOptions, checkUnits } from "./option_checks.ts";
import { type BriefWaits, type WaitingSession, waitOrCancel } from "./response_waits.ts";
import {
  alreadyReleased,
  type GrantedLock,
  hasHoldOptions,
  INSPECT,
  Share,
  type ShareableLock,
} from "./share.ts";
import type { TransientMap } from "./transient_map.ts";
import type { Renewer } from "./transport/transport.ts";
import { type Duration, type InMs, inMs } from "../protocol/duration.ts";
import type {
  GrantResponse,
  Guarantee,
  HelloResponse,
  LossReason,
  Operation,
  Party,
  ResponseByOperation,
  ValueBlock,
} from "../protocol/messages.ts";
import { type Mode, type ModeName, parseMode } from "../protocol/modes.ts";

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

/** Tells the history that the work under a lock has failed. Call it directly before the release [P-217]. */
export function markFailed(lock: Lock): void {
  if (lock instanceof SessionLock) lock.markFailed();
}

/** Like `lock.release()`, but leaves the release to the background after {@link RESPONSE_MS}. */
export function releaseAfterWork(lock: Lock): Promise<void> {
  return lock instanceof SessionLock ? lock.releaseAfterWork() : lock.release();
}

/** Like {@link releaseAfterWork}, but never throws a `LockError`, which could mask another error. */
export function releaseQuietly(lock: Lock): Promise<void> {
  return lock instanceof SessionLock ? lock.releaseQuietly() : lock[Symbol.asyncDispose]();
}

/** Gives up a lock that is about to expire, so that its release counts as a loss. */
export function giveUp(lock: Lock): void {
  if (lock.held) (lock as SessionLock).lose("expired", {}, { isExpiredLocally: true });
}

/** Records that work is running under a lock until its release, which closing the client waits for. */
export function markInUse(lock: Lock): void {
  if (lock instanceof SessionLock) lock.setInUse(true);
}

/** Returns undefined if `value` is not a lock of a session. */
export function asShareable(value: unknown): ShareableLock | undefined {
  return value instanceof SessionLock || value instanceof Share ? value : undefined;
}

/** Release callbacks by lock. Leader election needs them because `lock.signal` does not abort on release. */
export const ON_RELEASE: WeakMap<Lock, () => void> = new WeakMap();

/** The part of `Session` that locks depend on. */
export interface LockSession extends WaitingSession {
  readonly hello: Pick<HelloResponse, "session">;
  readonly omitsAdvice?: boolean | undefined;
  /** The error that ended the session, if any. */
  readonly end: ConnectionError | undefined;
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

/** The part of `Locks` that a lock depends on. */
export interface LockOwner {
  readonly session: LockSession;
  readonly inUse: TransientMap<number, Lock>;
  readonly onWorkStopped: (id: number) => void;
  readonly briefWaits: BriefWaits;
  forget(id: number): void;
}

/** Total duration and retry interval of {@link SessionLock.retryOnOutage}. */
const STORE_RETRY_MS = 30_000;
const STORE_RETRY_INTERVAL_MS = 500;

type GrantTimes = Pick<ExpiryTimerOptions, "sinceMs" | "requestedMs">;

type State =
  | { readonly name: "held" }
  /** While the release is in flight, one of `lossReasons` can show that the lock was lost first. */
  | { readonly name: "released"; lossReasons: readonly LossReason[] }
  /** If the lock has expired only on the client's clock, the server may still consider it held. */
  | { readonly name: "lost"; readonly error: LockLostError; isExpiredLocally: boolean; isKept?: boolean };

/** A {@link Lock}, with the methods that only its session may call. */
export class SessionLock implements GrantedLock {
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
  readonly #locks: LockOwner;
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
  /** Whether a call has thrown the loss or will, so that the end of an `await using` block need not. */
  #isLossThrown = false;
  /** The number of running requests that have passed this object as `within`. */
  #sharerCount = 0;
  /** The number of active {@link Share}s. */
  #shareCount = 0;
  /** A release is "requested" while it waits for bodies with this object, and "due" if only shares remain. */
  #deferredRelease: "requested" | "due" | undefined;

  constructor(grant: GrantResponse, locks: LockOwner, options: InMs<AcquireOptions>, times: GrantTimes) {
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
      checkWhenRead(this.#controller.signal, () => void this.held, () => this.#isLossThrown = true);
    }
    return this.#controller.signal;
  }

  remaining(): number {
    return this.held ? Math.min(this.#timer?.remainingMs() ?? Infinity, this.#sessionMs()) : 0;
  }

  assertHeld(): void {
    if (this.held) return;
    this.#isLossThrown = true;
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
    if (end === undefined) await this.#forCaller(this.#detectLoss(pending.response));
    // If the conversion completed before the cancel arrived, report success.
    else if (end.withdrawn?.[1].status !== "fulfilled") throw end.reason;
    // The process may have stalled since the response was sent, and the lock may have expired meanwhile.
    this.signal.throwIfAborted();
  }

  async renew(ttl?: Duration, options: RenewOptions = {}): Promise<void> {
    this.assertHeld();
    const params = inMs({ ...checkedOptions(options, ["atLeast"]), ttl }, invalidRequest);
    checkUnits({ ...options, ttl });
    if (params.ttl !== undefined && params.ttl > (this.#options.maxHold ?? Infinity)) {
      warnOnce("renew() cannot extend a lock beyond its maxHold.");
    }
    await this.#forCaller(this.#renew(params.ttl, params.atLeast));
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
    await this.#forCaller(this.#request("set", { value: text }));
  }

  /** Awaits a request whose error the application receives. */
  async #forCaller(request: Promise<void>): Promise<void> {
    try {
      await keepingAlive(this.#session.clock, request);
    } catch (error) {
      this.#isLossThrown ||= error instanceof LockLostError;
      throw error;
    }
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

  markFailed(): void {
    if (!this.held) return;
    const { requests } = this.#session;
    const { id, response } = requests.send("markFailed", { lock: this.id }, () => {});
    requests.moveToBackground(id);
    // An earlier server does not know the operation, and the release reports any other problem.
    response.catch(() => {});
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
    else await this.releaseQuietly();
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
    this.#isLossThrown = true;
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
    // Throwing the loss again would wrap it in a SuppressedError, which its handler would not recognize.
    const isLossNew = !this.#isLossThrown;
    try {
      await this.releaseAfterWork();
    } catch (error) {
      if (isLossNew && error instanceof LockLostError) throw error;
      this.#onReleaseError(error);
    }
  }

  async releaseQuietly(): Promise<void> {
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
    const lifeMs = this.#isRenewed ? this.#timer.renewedLifeMs : undefined;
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

  /** Reports the lock as lost, but keeps renewing it until {@link lose} is called. */
  keep(details: LossDetails): void {
    if (!this.held) return;
    const error = new LockLostError(this, "session", details);
    this.#state = { name: "lost", error, isExpiredLocally: false, isKept: true };
    this.#controller?.abort(error);
  }

  get isKept(): boolean {
    return this.#state.name === "lost" && this.#state.isKept === true;
  }

  get #isRenewed(): boolean {
    return this.#state.name === "held" || this.isKept;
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
    if (this.#state.name !== "lost") return;
    this.#state.isExpiredLocally = false;
    if (!this.isKept) return;
    this.#state.isKept = false;
    this.#timer?.stop();
    this.delegateRenewal();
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
        if (!this.#isRenewed) return;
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
