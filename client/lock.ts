/**
 * A lock: the options of its request, the methods for its holder, and how it ends.
 *
 * ```text
 * HELD → RELEASED [releasing]          the server was asked to release it
 * HELD → RELEASED [withdrawn]          a cancel released it before its caller got it
 * HELD → LOST     [lose, #over, lapse] the signal is aborted: the lock, its session or its guarantee ended
 * RELEASED → LOST [lose]               the same: the server had ended it before it heard of the release
 * ```
 *
 * The client renews its lease only while it is HELD. A lock is never HELD again: after a failed release, the
 * server may have released it all the same.
 *
 * @module
 */
import { checkWhenRead } from "./abort.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import { type Asked, isSettledFirst, type Requests } from "./connection.ts";
import {
  ConnectionError,
  LockError,
  LockLostError,
  LockTimeoutError,
  type LossDetails,
  thrownHere,
} from "./errors.ts";
import { Lease, type LeaseOptions, STOP_MS_MAX } from "./lease.ts";
import type {
  AnswerByOperation,
  GrantAnswer,
  Guarantee,
  HelloAnswer,
  Labels,
  LossReason,
  Operation,
  Party,
  Push,
  ValueBlock,
} from "./protocol/messages.ts";
import type { Mode, ModeName } from "./protocol/modes.ts";
import type { Renewer } from "./transport/transport.ts";

/**
 * Listeners for the events of a lock. An error that a listener throws is not caught, as with any event
 * listener.
 */
export interface LockListeners {
  /** Called when `by` begins to wait for a name of the lock, or is the first who waits at its grant. */
  readonly onYield?: ((lock: Lock, by: Party) => void) | undefined;
  /**
   * Called when a third of the lock's `ttl` or `maxHold` is left, because it is not or cannot be renewed, or
   * the server is silent. `lock.remaining()` returns the time that is left to stop.
   */
  readonly onExpiring?: ((lock: Lock) => void) | undefined;
}

/** Options of a lock request. */
export interface AcquireOptions extends LockListeners {
  /** Default `EX`. */
  readonly mode?: ModeName | undefined;
  /**
   * Takes the names as paths, and locks everything below them too: a lock on `repo/src` keeps out path locks
   * on `repo` and on `repo/src/db`, as their modes say. Other locks meet it only at the very same name.
   */
  readonly tree?: boolean | undefined;
  /** Takes this many of the names, whichever are free first, the earlier ones rather than the later ones. */
  readonly any?: number | undefined;
  /**
   * Lets this many hold the name at once, 1 to 64, each in a slot of its own: see `Lock.slot`. All requests
   * for the name must give the same number. For one name in `EX`.
   */
  readonly slots?: number | undefined;
  /** Takes this many slots, all or none. Default 1. */
  readonly take?: number | undefined;
  /** Milliseconds until the server gives up: 0 = try once, absent = wait without limit. */
  readonly wait?: number | undefined;
  /** Tells waiters why the lock is held: at most 256 bytes. */
  readonly reason?: string | undefined;
  /** Labels that are shown with the lock: at most 8, names and values at most 64 bytes each. */
  readonly labels?: Labels | undefined;
  /** Names the flow of control that requests the lock, 1 to 64 bytes: see `Client.owner`. */
  readonly owner?: string | undefined;
  /**
   * Ends the lock this many milliseconds after its last renewal, 100 to 366 days. Absent: it ends with the
   * session only.
   */
  readonly ttl?: number | undefined;
  /**
   * False: the lock is renewed by calls of `lock.renew` only. Default: the client renews a lock with a `ttl`
   * whenever a third of the `ttl` has passed.
   */
  readonly renew?: boolean | undefined;
  /** Ends the lock this many milliseconds after its grant, renewed or not, 100 to 366 days. */
  readonly maxHold?: number | undefined;
  /**
   * Keeps the names taken for at least this many milliseconds after the grant, even if the holder releases
   * them, ends or dies. For work that is shorter than the clock difference of its hosts. At most an hour
   * (`--grace-max`).
   */
  readonly atLeast?: number | undefined;
  /**
   * Refuses the lock with `DONE` when `lock.markDone` was called within this many milliseconds. For one name
   * in `EX`. See `Client.once`.
   */
  readonly every?: number | undefined;
  /**
   * With `every`: for how many milliseconds the work has been due already; 0 by default. The period counts
   * from then, not from when a server was reached.
   */
  readonly overdue?: number | undefined;
  /** Ends the wait only: it has no effect on a lock that was granted. */
  readonly signal?: AbortSignal | undefined;
}

/** Options of a conversion. */
export interface ConvertOptions {
  /** Milliseconds until the server gives up: 0 = try once, absent = wait without limit. */
  readonly wait?: number | undefined;
  /** Ends the wait; a conversion that is already done stays done. */
  readonly signal?: AbortSignal | undefined;
}

/**
 * A lock that was granted. Release it, or dispose of it with `await using`.
 *
 * ```ts ignore
 * await using lock = await client.acquire("invoice/42", { ttl: 10_000 });
 * await db.query("update … where token <= $1", [lock.token]);
 * lock.assertHeld();
 * ```
 */
export interface Lock extends AsyncDisposable {
  /** The lock name; for several names, the first of {@link names}. */
  readonly name: string;
  /** All names of the lock, sorted; with `any`, those that it has, in the order of the request. */
  readonly names: readonly string[];
  /** The current mode, never an alias. {@link convert} changes it. */
  readonly mode: Mode;
  /**
   * The fencing token of {@link name}. Pass it to the resource that the lock guards, which must refuse lower
   * tokens. A conversion upward changes it, so read it when you use it.
   */
  readonly token: number;
  /** The fencing token of each name; with slots, that of the first slot. */
  readonly tokens: ReadonlyMap<string, number>;
  /** The number of its slot, counted from 0; with several, the first. Undefined without `slots`. */
  readonly slot: number | undefined;
  /**
   * The fencing token of each of its slots. A resource that checks tokens must do so for each slot by itself.
   */
  readonly slots: ReadonlyMap<number, number>;
  /** What enforces exclusion: see {@link Guarantee}. */
  readonly guarantee: Guarantee;
  /** The id of the lock within its session. */
  readonly id: number;
  /** The id of its session. After a drain that is not `client.session`, which is that for new requests. */
  readonly session: string;
  /**
   * True until the release of the lock is requested, or the lock is lost, by the clock at this moment: see
   * {@link signal}.
   */
  readonly held: boolean;
  /**
   * Aborts with a {@link LockLostError} when the lock ends before it is released; never on a release. This
   * client's own clock decides, even when its timers are late, so the lock is lost here a little before
   * others can get it. That is before its `ttl` or `maxHold` is over, or after silence of the server for the
   * grace of the session; without a grace, for three heartbeats (45 s by default).
   */
  readonly signal: AbortSignal;
  /**
   * When the lock ends by itself, in milliseconds since 1970 by the server's clock as it went at the grant or
   * last renewal; undefined: never. For logs: {@link remaining} is right also when a clock is set.
   */
  readonly expires: number | undefined;
  /**
   * The value that the last holder left on the name, read at the grant and at each conversion upward;
   * undefined: none. For several names: that of the first. After {@link setValue} do not rely on it until
   * the next conversion upward.
   */
  readonly value: ValueBlock | undefined;
  /** The value of each name that has one. */
  readonly values: ReadonlyMap<string, ValueBlock>;
  /**
   * Returns the milliseconds until {@link signal} aborts if the server stays silent. 0 when the lock is not
   * held, `Infinity` when nothing ends it, as with a server without heartbeats.
   */
  remaining(): number;
  /**
   * Throws unless the lock is held: a check before work that cannot be undone.
   *
   * @throws {LockLostError} when it was lost.
   * @throws {LockError} with the code `NOT_HELD` when it was released.
   */
  assertHeld(): void;
  /**
   * Changes the mode without releasing the lock. Until this is settled, do only what both modes allow. If the
   * conversion is refused, times out or is aborted, the old mode is still held. But if the server has not
   * confirmed that in time, or there is no connection, it may still convert the lock: {@link mode} and
   * {@link token} change when it answers. So after a conversion to a weaker mode, count on that one only.
   * {@link value} is read again by a conversion upward.
   *
   * ```ts ignore
   * await lock.convert("EX", { wait: 5_000 });
   * ```
   *
   * @throws {LockTimeoutError} when `wait` expired.
   * @throws {LockError} with the code `BUSY`, with `DEADLOCK` (see its `cycle`) when this and another
   *   conversion wait for each other, or with `BAD_REQUEST` for a lock of several names.
   * @throws {LockLostError} when the lock was lost, before or meanwhile. Without a connection that may come
   *   as late as the end of the grace: {@link signal} tells at once.
   * @throws the reason of `signal`, once the server confirmed that the old mode is held as before, or was
   *   silent for 2 s; 2 s after `wait` at the latest; at once without a connection.
   */
  convert(mode: ModeName, options?: ConvertOptions): Promise<void>;
  /**
   * Renews the lock for `ttl` milliseconds. Default: the previous ttl. Needed only with `renew: false`, or to
   * change the ttl. A fraction is rounded up, as in all times that are sent.
   *
   * @throws {LockLostError} when the lock has ended: a lost lock is never acquired again.
   * @throws {LockError} with the code `STORE_UNAVAILABLE`: then the shorter of the two ttls counts. So it
   *   does after `CANCELLED`: the connection was lost, and a later call with a `ttl` took its place.
   *   Overlapping calls of {@link convert} and {@link setValue} end in the same way; such a value may or may
   *   not be stored.
   */
  renew(ttl?: number): Promise<void>;
  /**
   * Verifies with the server, and there with the kernel, that the lock is held. Resolves to false when it is
   * not; a lost lock is never acquired again.
   *
   * @throws {LockError} with the code `STORE_UNAVAILABLE` when the store of the server has not answered for
   *   half a minute. The lock stays as it is.
   */
  verify(): Promise<boolean>;
  /**
   * Stores a text of at most 1,024 bytes of UTF-8 for later holders, on a lock of one name in `PW` or `EX`.
   * Later holders see it as invalid if this holder dies before it releases the lock.
   *
   * @throws {LockError} with the code `BAD_REQUEST` for a longer text, or another lock: also one with
   *   `tree`, `slots` or `every`, as that of `once`.
   */
  setValue(text: string): Promise<void>;
  /**
   * Records that the work of the lock is done now, for requests with `every`. `Client.once` calls it. Tries
   * again for half a minute while the store of the server does not answer.
   *
   * @throws {LockLostError} when the lock was lost before.
   */
  markDone(): Promise<void>;
  /**
   * Releases the lock. Idempotent: later calls send nothing and end the same way. Without a connection, a
   * session with a grace waits for the next one, or for the end of the grace.
   *
   * @throws {LockLostError} when the lock was lost before: its work was not guarded to the end.
   * @throws {LockError} when the server could not release it, as with `STORE_UNAVAILABLE`. The lock does not
   *   count as held any more, but may keep others out: call this again.
   */
  release(): Promise<void>;
  /** Returns the fields for a log entry. `JSON.stringify` and loggers call it. */
  toJSON(): Pick<Lock, "names" | "mode" | "token" | "guarantee" | "held" | "expires">;
  /**
   * Releases the lock if it is still held. Never throws a {@link LockError}, which would hide the error of
   * the block. A loss is reported by {@link signal} and {@link assertHeld} alone.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** What to call when a lock is released: its signal tells only of a loss. */
export const ON_RELEASE: WeakMap<Lock, () => void> = new WeakMap();

/** What locks need of their session. */
export interface LockSession {
  readonly hello: Pick<HelloAnswer, "session">;
  readonly clock: Clock;
  readonly requests: Requests;
  readonly isConnected: boolean;
  /** Why it has ended, if it has. */
  readonly end: ConnectionError | undefined;
  /** Why a server has refused to resume it, if one did. */
  readonly refusal: LockError | undefined;
  /** Renews leases while the program is busy; undefined without `liveness: "process"`. */
  readonly renewer: Renewer | undefined;
  /** Returns the milliseconds that the session still lives at least. Expires its lease when that is due. */
  remainingMs(): number;
  /**
   * Returns the milliseconds for which the server guarantees the locks. Expires that lease when that is due.
   */
  validMs(): number;
  /** Whether less of those times is left than usual, as after a pause of the program. */
  needsProof(): boolean;
  /** Asks the server to confirm the locks. */
  prove(): Promise<void>;
  /** Cancels a failed acquire if the session has ended only here: it would keep out its own next attempt. */
  abandon(request: number): void;
  /** Reports that the release of a disposed lock failed. */
  releaseFailed(lock: Lock, error: LockError): void;
}

/** Node's symbol for the text that a console shows; Deno and Bun support it, too. */
const INSPECT = Symbol.for("nodejs.util.inspect.custom");

/** How long {@link SessionLock.insist} tries, and how often, in milliseconds. */
const INSIST_MS = 30_000;
const INSIST_PAUSE_MS = 500;

/** A {@link Lock}, with the methods that only its session may call. */
class SessionLock implements Lock {
  readonly name: string;
  readonly names: readonly string[];
  readonly tokens: Map<string, number> = new Map();
  readonly slot: number | undefined;
  readonly slots: Map<number, number> = new Map();
  readonly values: Map<string, ValueBlock> = new Map();
  readonly guarantee: Guarantee;
  readonly id: number;
  /** During a release: the ends that the server may yet report to have come before it. */
  readonly earlierEnds: Set<LossReason> = new Set();
  // What changes is private, so that a program may freeze the lock.
  #mode: Mode;
  #expires: number | undefined;
  readonly #locks: Locks;
  readonly #session: LockSession;
  readonly #listeners: LockListeners;
  readonly #lease: Lease;
  readonly #controller = new AbortController();
  #held = true;
  /** True when the lock expired by our own clock: the server may still hold it for us. */
  #isForsaken = false;
  #released: Promise<void> | undefined;
  /** Who waits, as told before the caller got the lock; undefined once it has it. */
  #earlyWishes: Party[] | undefined = [];
  /** Stops the timer of {@link lapse}. */
  #stopRelease = () => {};

  constructor(
    grant: GrantAnswer,
    locks: Locks,
    options: AcquireOptions,
    times: Pick<LeaseOptions, "sinceMs" | "askedMs">,
  ) {
    this.name = grant.name;
    for (const { name, token, slot, value } of grant.all ?? [grant]) {
      if (!this.tokens.has(name)) this.tokens.set(name, token);
      if (slot !== undefined) this.slots.set(slot, token);
      if (value) this.values.set(name, value);
    }
    this.names = [...this.tokens.keys()].filter((name) => !name.endsWith("*"));
    this.slot = grant.slot;
    this.guarantee = grant.guarantee;
    this.id = grant.lock;
    this.#mode = grant.mode;
    this.#expires = grant.expires;
    this.#locks = locks;
    this.#session = locks.session;
    this.#listeners = options;
    this.#lease = new Lease({
      clock: this.#session.clock,
      ...times,
      ttlMs: options.ttl,
      maxHoldMs: options.maxHold,
      renews: options.renew ?? true,
      renew: () => this.#renew(),
      warn: () => this.warn(),
      confirmedMs: () => this.#session.renewer?.confirmedMs(this.id) ?? -Infinity,
      lose: (reason, cause) => this.#over(reason, cause),
    });
    // A lock that has expired aborts its signal at the latest when that is read.
    checkWhenRead(this.signal, () => void this.held);
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  get [Symbol.toStringTag](): string {
    return "Lock";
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
    if (this.#held) this.#lease.remainingMs();
    if (this.#held && this.#sessionMs() === 0) this.lapse();
    return this.#held;
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  remaining(): number {
    return this.held ? Math.min(this.#lease.remainingMs(), this.#sessionMs()) : 0;
  }

  assertHeld(): void {
    if (this.held) return;
    throw this.signal.aborted ? thrownHere(this.signal.reason) : new LockError({
      code: "NOT_HELD",
      message: `Cannot go on with ${this.name}: it was released`,
    });
  }

  async convert(mode: ModeName, options: ConvertOptions = {}): Promise<void> {
    const { wait, signal } = checkedOptions(options, ["wait", "signal"]);
    signal?.throwIfAborted();
    this.assertHeld();
    const { requests } = this.#session;
    const asked = requests.send("convert", { lock: this.id, mode, wait }, (answer) => {
      this.#converted(answer);
      if (answer.value) this.values.set(this.name, answer.value);
      else this.values.delete(this.name);
    });
    const withdraw = () => requests.withdraw(asked);
    const end = await endOfWait(this.#session, asked, { wait, signal, withdraw });
    if (end === undefined) await keepingAlive(this.#session.clock, this.#heeding(asked.answer));
    // A conversion that succeeded before its cancel arrived stays done.
    else if (end.withdrawn?.[1].status !== "fulfilled") throw end.reason;
    // The answer may be older than a stall of this program.
    this.signal.throwIfAborted();
  }

  async renew(ttl?: number): Promise<void> {
    this.assertHeld();
    await keepingAlive(this.#session.clock, this.#renew(ttl));
  }

  async verify(): Promise<boolean> {
    try {
      if (this.held) await this.insist(() => this.#ask("verify", {}));
    } catch (error) {
      if (this.held) throw error;
    }
    return this.held;
  }

  async setValue(text: string): Promise<void> {
    this.assertHeld();
    await this.#ask("set", { value: text });
  }

  async markDone(): Promise<void> {
    this.assertHeld();
    await this.insist(() => this.#ask("set", { done: true })).catch((error) => {
      this.assertHeld();
      throw error;
    });
  }

  /** Asks again while the store does not answer, and the lock is held. Rejects with the last refusal. */
  async insist(ask: () => Promise<void>): Promise<void> {
    const { clock } = this.#session;
    for (const untilMs = clock.now() + INSIST_MS;;) {
      try {
        return await ask();
      } catch (error) {
        const isPassing = error instanceof LockError && error.code === "STORE_UNAVAILABLE";
        if (!isPassing || clock.now() >= untilMs) throw error;
        await keepingAlive(clock, new Promise<void>((resolve) => clock.after(INSIST_PAUSE_MS, resolve)));
        if (!this.held) throw error;
      }
    }
  }

  release(): Promise<void> {
    const isLost = this.signal.aborted;
    if (isLost) thrownHere(this.signal.reason);
    if (this.#released === undefined) this.releasing(isLost ? this.#releaseLost() : this.#releaseThere());
    return this.#released!;
  }

  toJSON(): ReturnType<Lock["toJSON"]> {
    const { names, mode, token, guarantee, held, expires } = this;
    return { names, mode, token, guarantee, held, expires };
  }

  /**
   * Returns the text for a console: `Lock { name: "a", mode: "EX", token: 7, held: true }`. Some test runners
   * pass no `inspect`.
   */
  [INSPECT](_depth: number, options: object, inspect?: (value: object, options: object) => string): string {
    const { name, mode, token, held } = this;
    const shown = { name, mode, token, held };
    return `Lock ${inspect?.(shown, options) ?? JSON.stringify(shown)}`;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      await this.release();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      // The signal has already reported a loss.
      if (!(error instanceof LockLostError)) this.#session.releaseFailed(this, error);
    }
  }

  /**
   * Hands the renewals to the worker, over the current connection, if the client renews the lock. If not, the
   * worker ends those that it began at the grant.
   */
  confide(): void {
    const { renewer } = this.#session;
    const lifeMs = this.#held ? this.#lease.renewedLifeMs : undefined;
    if (lifeMs === undefined) renewer?.drop(this.id);
    else renewer?.keep(this.id, lifeMs);
  }

  /** Handles what a resume found: converts may have changed the token, and left the mode as it was. */
  resumed(now: Pick<Lock, "mode" | "token">): void {
    // A convert was done, and its answer is lost. What follows may be a refusal.
    if (now.mode === this.mode || this.#session.requests.isConverting(this.id)) this.#converted(now);
    // The daemon answered a convert when it could not reach its store.
    else this.convert(this.mode).catch(() => {});
  }

  #converted({ mode, token }: Pick<Lock, "mode" | "token">): void {
    this.#mode = mode;
    this.tokens.set(this.name, token);
  }

  /** Marks the lock as lost: the server has ended it. Does nothing after a release that came in time. */
  lose(reason: LossReason, details: LossDetails = {}): void {
    this.#stopRelease();
    this.#isForsaken = false;
    if (!this.#held && !this.earlierEnds.has(reason)) return;
    this.#end();
    this.#controller.abort(new LockLostError(this, reason, details));
  }

  /**
   * Marks the lock as lost, since the server no longer guarantees it, but may still hold it. It is released
   * when its holder had time to stop.
   */
  lapse(cause?: unknown): void {
    if (!this.#held) return;
    this.#over("store", cause);
    this.#stopRelease = this.#session.clock.after(STOP_MS_MAX, () => void this.release());
  }

  /** Records that the server was asked to release the lock. It may be asked again if `answer` is rejected. */
  releasing(answer: Promise<unknown>): void {
    this.#stopRelease();
    this.#end();
    // By our clock its time was not over, nor that for which the store has vouched.
    const isVouched = this.#session.validMs() < Infinity;
    this.earlierEnds.add("broken").add("session");
    if (!isVouched) this.earlierEnds.add("store");
    this.#released = answer.then(() => {}, (error) => {
      // The lock has ended with its session, as wanted.
      if (error instanceof ConnectionError) return;
      this.#released = undefined;
      this.earlierEnds.clear();
      throw error;
    }).then(() => this.signal.throwIfAborted());
    // A caller that does not await the release ignores its error.
    this.#released.catch(() => {});
    ON_RELEASE.get(this)?.();
  }

  /** Records that a cancel released the lock. */
  withdrawn(): void {
    this.#isForsaken = false;
    if (!this.#held) return;
    this.#end();
    this.#released = Promise.resolve();
  }

  /** Reads the renewals of the worker, before its connection is forgotten. */
  look(): void {
    this.#lease.look();
  }

  /** Warns the holder, unless it was warned already: the server says that the lock will end soon. */
  expiring(): void {
    if (this.#held) this.#lease.expiring();
  }

  /** Warns the holder that the lock, or its session, will end soon. */
  warn(): void {
    const { onExpiring } = this.#listeners;
    if (this.#held && onExpiring) queueMicrotask(() => onExpiring(this));
  }

  /** Tells the holder that `by` waits for a name of the lock. */
  yieldTo(by: Party): void {
    const { onYield } = this.#listeners;
    if (this.#earlyWishes !== undefined) this.#earlyWishes.push(by);
    else if (this.#held && onYield) queueMicrotask(() => onYield(this, by));
  }

  /** Called when the caller gets the lock: until it has it, no listener must give it away. */
  handOver(): this {
    for (const by of this.#earlyWishes!) this.#session.clock.after(0, () => this.yieldTo(by));
    this.#earlyWishes = undefined;
    return this;
  }

  #sessionMs(): number {
    return Math.min(this.#session.remainingMs(), this.#session.validMs());
  }

  #end(): void {
    this.#held = false;
    this.#lease.stop();
    this.#session.renewer?.drop(this.id);
  }

  /** Marks the lock as lost by our own clock. */
  #over(reason: LossReason, cause: unknown): void {
    this.lose(reason, { cause });
    this.#isForsaken = true;
  }

  /** Sends a request about the lock. */
  async #ask<O extends Operation>(
    op: O,
    fields: object,
    read: (answer: AnswerByOperation[O]) => void = () => {},
  ): Promise<void> {
    await this.#heeding(this.#session.requests.send(op, { lock: this.id, ...fields }, read).answer);
  }

  /** Waits for an answer. If it says that the lock is not held, or none can come, the lock is lost. */
  async #heeding(answer: Promise<void>): Promise<void> {
    try {
      await answer;
    } catch (error) {
      if (error instanceof LockError && error.code === "NOT_HELD") {
        this.#locks.forget(this.id);
        this.lose("expired", { cause: error });
      } else if (!(error instanceof ConnectionError)) throw error;
      throw this.signal.aborted ? thrownHere(this.signal.reason) : error;
    }
  }

  async #renew(ttl?: number): Promise<void> {
    const sentMs = this.#session.clock.now();
    const { renewedLifeMs } = this.#lease;
    const asked = this.#lease.renewing(ttl);
    // The program may be busy when the answer comes.
    if (this.#lease.renewedLifeMs !== renewedLifeMs) this.confide();
    try {
      await this.#ask("renew", { ttl }, ({ expires, expiresIn }) => {
        if (!this.#held) return;
        this.#expires = expires;
        this.#lease.renewed(sentMs, asked, expiresIn);
        if (asked !== undefined) this.confide();
      });
    } catch (error) {
      this.#lease.notRenewed(error, asked);
      if (asked !== undefined) this.confide();
      throw error;
    }
  }

  async #releaseLost(): Promise<void> {
    // The server may still count it as held: release it now, so that others need not wait.
    if (this.#isForsaken) {
      await this.#releaseThere().catch((error) => {
        if (!(error instanceof LockError)) throw error;
      });
    }
    throw this.signal.reason;
  }

  async #releaseThere(): Promise<void> {
    // At the moment of the answer: the connection may end in the next one.
    const end = () => {
      this.#isForsaken = false;
      this.#locks.forget(this.id);
    };
    try {
      await this.#session.requests.send("release", { lock: this.id }, end).answer;
    } catch (error) {
      // The lock is not held, as wanted. If it was lost before, the server has said so by now.
      if (!(error instanceof LockError) || error.code !== "NOT_HELD") throw error;
      end();
    }
  }
}

/**
 * How long after the end of a wait its answer may arrive, in milliseconds: a second for the server ([I-17] of
 * `docs/internals/guarantees.md`), and one for the network.
 */
export const ANSWER_MS = 2_000;

/** Keeps the locks of one session by their ids: sends their requests, and passes on the server's messages. */
export class Locks {
  readonly session: LockSession;
  readonly #locks = new Map<number, SessionLock>();
  /** The ids of releases of all locks; all unanswered ones are among them. */
  #releasesOfAll: number[] = [];

  constructor(session: LockSession) {
    this.session = session;
  }

  /** The number of locks, including those that are being released. */
  get size(): number {
    return this.#locks.size;
  }

  /** Whether one of them has that id. */
  has(id: number): boolean {
    return this.#locks.has(id);
  }

  /** Returns the milliseconds until the first of the held locks is lost, unless it is renewed. */
  remainingMs(): number {
    let leastMs = Infinity;
    for (const lock of this.#locks.values()) leastMs = Math.min(leastMs, lock.remaining() || Infinity);
    return leastMs;
  }

  /**
   * Sends an acquire with these fields. After an abort, the promise is rejected when the server has confirmed
   * that the request is gone, or is {@link ANSWER_MS} late with that; a lock that was granted meanwhile is
   * released. Without a connection the promise is rejected at once, and the server is told later.
   *
   * @throws {LockTimeoutError} also when the wait is over and the server is silent.
   * @throws {LockError} with the code `NOT_HELD` when it was granted, and ended before its caller got it.
   */
  async acquire(fields: Pick<AcquireOptions, "wait">, options: AcquireOptions): Promise<Lock> {
    const { ttl = Infinity, maxHold = Infinity, signal } = options;
    signal?.throwIfAborted();
    const { clock, requests } = this.session;
    const sentMs = clock.now();
    let isLate = false;
    const { id, answer } = requests.send("acquire", fields, (grant: GrantAnswer) => {
      const nowMs = clock.now();
      // What the wait takes of a `ttl` comes back with the next renewal; what it takes of `maxHold` does not.
      isLate = nowMs - sentMs > Math.min(ttl / 3, maxHold / 100) || this.session.needsProof();
      const lock = new SessionLock(grant, this, options, {
        sinceMs: isLate ? nowMs : sentMs,
        askedMs: sentMs,
      });
      this.#locks.set(lock.id, lock);
      if (this.#releasesOfAll.some((request) => id < request && requests.has(request))) {
        // The server frees it, too ([P-45]): its caller must never get it.
        isLate = true;
        void lock.release();
      }
      lock.confide();
      return lock;
    });
    // After a wait, the delay of the grant's answer is unknown. A renewal starts at a known time, and returns
    // what is left.
    const confirmed = answer.then((lock) => isLate ? keepingAlive(clock, this.#confirmed(lock)) : lock);
    confirmed.catch(() => this.session.abandon(id));
    const asked = { id, answer: confirmed };
    const withdraw = () => this.#withdraw(asked);
    const end = await endOfWait(this.session, asked, { wait: fields.wait, signal, withdraw });
    if (end === undefined) return (await keepingAlive(clock, confirmed)).handOver();
    throw end.reason;
  }

  /** Releases all locks with one request. Resolves to their number at the server. */
  releaseAll(): Promise<number> {
    // This runs when the answer arrives. The request also released what was granted before the answer and
    // requested before it ([P-45]).
    const { id: request, answer } = this.session.requests.send("releaseAll", {}, ({ released }) => {
      for (const [id, lock] of this.#locks) {
        if (id >= request) continue;
        lock.withdrawn();
        this.forget(id);
      }
      return released;
    });
    this.#releasesOfAll = [...this.#releasesOfAll.filter((id) => this.session.requests.has(id)), request];
    for (const lock of this.#locks.values()) if (lock.held) lock.releasing(answer);
    return answer;
  }

  /** Handles a message of the server about a lock. */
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

  /** Compares with what the server still has when the session was resumed: all other locks have ended. */
  onResumed({ locks: held = [], lost = [] }: HelloAnswer): void {
    const heldById = new Map(held.map((each) => [each.lock, each]));
    for (const [id, lock] of this.#locks) {
      const now = heldById.get(id);
      const loss = lost.find(({ lock }) => lock === id);
      if (!lock.held && !loss) {
        // Repeats a release that failed; one without an answer was repeated with the other requests.
        void lock.release();
      } else if (!now) {
        lock.lose(loss?.reason ?? "session", { why: loss?.why });
        this.forget(id);
      } else if (lock.held) lock.resumed(now);
    }
    this.forEach((lock) => lock.confide());
  }

  /** Calls `run` with each lock. */
  forEach(run: (lock: SessionLock) => void): void {
    this.#locks.forEach(run);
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

  /** Cancels an acquire, so that it neither is nor becomes a lock. */
  async #withdraw(asked: Asked<SessionLock>): Promise<void> {
    const [cancel, result] = await this.session.requests.withdraw(asked);
    this.forget(asked.id);
    if (result.status === "rejected") return;
    // The cancel released a lock that was granted before it arrived.
    if (cancel.status === "fulfilled") result.value.withdrawn();
    else await result.value[Symbol.asyncDispose]();
  }

  /** Resolves to the lock when a renewal has shown that it still exists, and the server guarantees it. */
  async #confirmed(lock: SessionLock): Promise<SessionLock> {
    try {
      if (this.session.needsProof()) await this.session.prove();
      await lock.insist(() => lock.renew());
      lock.assertHeld();
      return lock;
    } catch (error) {
      await lock[Symbol.asyncDispose]();
      // Its caller still waits, and has nothing to lose: an outage ends this wait as it ends any other.
      if (this.session.end) throw this.session.end;
      if (!(error instanceof LockLostError) || error.reason !== "store") throw error;
      throw new LockError({ code: "STORE_UNAVAILABLE", message: error.message, cause: error });
    }
  }
}

/**
 * Waits for the answer to a request that waits at the server. Resolves to undefined when it arrived. Else it
 * calls `withdraw`, and resolves to why the wait is over; after an abort also to the result of `withdraw`, if
 * that came in time.
 */
async function endOfWait<T>(
  session: LockSession,
  { id, answer }: { readonly id?: number; readonly answer: Promise<unknown> },
  { wait, signal, withdraw }: ConvertOptions & { readonly withdraw?: () => Promise<T> },
): Promise<{ readonly reason: unknown; readonly withdrawn?: T | undefined } | undefined> {
  const { clock, requests } = session;
  const overdue = new AbortController();
  let stop = () => {};
  // A try has no time of its own that could be over: it waits for its turn while the server answers others.
  // A wait does so only behind hundreds of requests, until the server has read it. An abort ends both.
  const awaitsTurn = wait === 0 || requests.isQueued(id);
  const look = (readBefore: number) => {
    const readCount = awaitsTurn ? requests.readCount(wait === 0 ? undefined : id) : 0;
    // The first look never ends it: this process may have been too busy to hear the answer.
    if (readCount === readBefore || (readBefore >= 0 && signal?.aborted)) overdue.abort();
    else stop = clock.after(ANSWER_MS / 2, () => look(readCount));
  };
  if (typeof wait === "number" && wait >= 0) stop = clock.after(wait + ANSWER_MS / 2, () => look(-1));
  try {
    if (await keepingAlive(clock, isSettledFirst(answer, signal, overdue.signal))) return undefined;
    const withdrawn = withdraw?.();
    if (signal?.aborted) {
      // The cancel is awaited like a try, but no longer than the request would have been.
      const isConfirmed = withdrawn && session.isConnected &&
        !await endOfWait(session, { answer: withdrawn }, { wait: 0, signal: overdue.signal });
      return { reason: signal.reason, withdrawn: isConfirmed ? await withdrawn : undefined };
    }
  } finally {
    stop();
  }
  // Made here, and not by the timer, so that its stack has the caller.
  const { code, message: why } = session.refusal?.code === "UNAUTHENTICATED"
    ? session.refusal
    : { code: "UNREACHABLE", message: "the server does not answer" } as const;
  const message = `Cannot lock within ${wait} ms: ${why}`;
  const cause = new ConnectionError(message, { code });
  // A try has no time that could be over: its caller must not think that another one has the lock.
  return { reason: wait === 0 ? cause : new LockTimeoutError({ code: "TIMEOUT", message, cause }) };
}

/**
 * Returns options of which none would be ignored, or throws a TypeError. Other libraries take a function or a
 * time in their place; a copy would lack inherited ones. `known`: all names, where the server checks none.
 */
export function checkedOptions<T>(options: T, known?: readonly (keyof T & string)[]): T {
  const kind = options === null ? "null" : typeof options;
  if (kind !== "object") {
    const hint = kind === "function" ? ", or request(name, options, body)" : "";
    throw new TypeError(`Cannot take a ${kind} as options: want an object with their names${hint}`);
  }
  for (let at = options; (at = Object.getPrototypeOf(at)) && at !== Object.prototype;) {
    // An object of another realm, as under jest, has another Object.prototype.
    const name = Object.getOwnPropertyNames(at).find((name) => !(name in {}) && name !== "__proto__");
    if (name) throw new TypeError(`Cannot take options that inherit ${name}: want a plain object`);
  }
  const unknown = known && Object.keys(options!).find((name) => !known.includes(name as never));
  if (unknown) throw new TypeError(`Cannot take the option ${unknown}: want one of ${known.join(", ")}`);
  // They would take the place of those of the request.
  const own = ["id", "op"].find((name) => name in (options as object));
  if (own) throw new TypeError(`Cannot take the option ${own}: there is no such option`);
  return options;
}

/** Wraps `body` to throw a TypeError when it is a generator: its work would begin after the release. */
export function refusingGenerator<A, T>(body: (held: A) => T): (held: A) => T {
  return (held) => {
    const result = body(held);
    if (!/ (Async)?Generator]$/.test(Object.prototype.toString.call(result))) return result;
    throw new TypeError("Cannot run a generator under a lock: want a function that does the work");
  };
}
