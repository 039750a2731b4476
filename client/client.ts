/**
 * The client of a daemon: requests locks, lists holders and waiters, and breaks locks.
 *
 * @module
 */
import { keepingAlive } from "./clock.ts";
import { ConnectionError, LockError, LockLostError, LockTimeoutError, thrownHere } from "./errors.ts";
import { backoffMs, type Failover, pause, type SessionWait } from "./failover.ts";
import { lead, LEAD_OPTIONS, type Leader, leader, type LeadOptions, type TermBody } from "./leadership.ts";
import { type AcquireOptions, ANSWER_MS, checkedOptions, type Lock, refusingGenerator } from "./lock.ts";
import { parseDuration } from "./protocol/duration.ts";
import { BREAK_LOCKS_MAX, LIFE_MS_MAX } from "./protocol/limits.ts";
import type {
  AnswerByOperation,
  DaemonStatus,
  Done,
  ExplainedName,
  Guarantee,
  Labels,
  ListAnswer,
  NameReport,
  NameState,
  Operation,
  Party,
  SessionState,
} from "./protocol/messages.ts";
import type { Session } from "./session.ts";
import { type StatusStream, Watch, type WatchOptions } from "./watch.ts";

/** Options of {@link Requester.tryAcquire}: those of an acquire that never waits. */
export type TryOptions = Omit<AcquireOptions, "wait">;

/** Options of {@link Requester.once}. */
export interface OnceOptions extends Omit<AcquireOptions, "mode" | "every"> {
  /**
   * The time from one run to the next: milliseconds, or a text such as `"24h"`, `"30m"`, `"7d"`. A run may
   * come 5 % early.
   */
  readonly every: number | string;
}

/** The result of work that is due once per period. */
export type OnceResult<T> =
  | { readonly ran: true; readonly result: T }
  /** The work had already been done: when, and by whom. */
  | { readonly ran: false; readonly done: Done };

/** Options of {@link Client.break}. */
export interface BreakOptions {
  /** The fencing token of the locks to break. */
  readonly token: number;
  /** The slot whose token it is, since two slots of a name can have the same. Default: any. */
  readonly slot?: number | undefined;
  /** The reason, which is told to the holders and written to the audit log. */
  readonly reason: string;
}

/** Options of {@link Client.list}. */
export interface ListOptions {
  /** Lists only names that begin with this text. */
  readonly prefix?: string | undefined;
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

/** Runs while a lock is held. */
type Body<T> = (lock: Lock) => T | PromiseLike<T>;

/** Requests locks for a client, or for one owner within it (see `Client.owner`). */
export class Requester {
  readonly #failover: Failover;
  readonly #defaults: RequestDefaults;

  /** @internal Made by clients. */
  constructor(failover: Failover, defaults: RequestDefaults) {
    this.#failover = failover;
    this.#defaults = defaults;
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  get [Symbol.toStringTag](): string {
    return "Requester";
  }

  /**
   * Waits for a lock on one name, or on several. Several names are granted all or none, as one lock.
   *
   * When the session ends or the server leaves service, the request is repeated in the next session, at the
   * end of the queue there. `wait` keeps counting. The same happens when it was decided during an outage, and
   * has ended since.
   *
   * With `await using`, the end of the block reports no loss of the lock. Call `assertHeld` in the last line
   * of the block, or use {@link request}.
   *
   * ```ts ignore
   * await using lock = await client.acquire("invoice/42", { mode: "PR", wait: 5_000 });
   * await db.query(sql, [lock.token]);
   * lock.assertHeld();
   * ```
   *
   * @throws {LockTimeoutError} when `wait` expired.
   * @throws {ConnectionError} when no server could be reached for the client's `connectTimeoutMs`, or for 2 s
   *   with `wait: 0`, or the client was closed. A wait first waits for a session with a `grace`, until that
   *   is over.
   * @throws {LockError} when it was refused otherwise: `BUSY`, `DEADLOCK`, `QUEUE_FULL`, `BAD_REQUEST` for a
   *   bad name, …
   * @throws {LockLostError} when it was granted, but ran out or was broken on the way.
   * @throws {TypeError} when `options` is no object, or inherits some.
   * @throws the reason of `signal`, once the server confirmed that nothing is left of the wait, or was silent
   *   for 2 s; 2 s after `wait` at the latest.
   */
  async acquire(names: string | readonly string[], options: AcquireOptions = {}): Promise<Lock> {
    // A copy: the lock reads them at its grant, and the caller may change its own meanwhile.
    options = { ...checkedOptions(options) };
    // All others are for the server, which refuses those that it does not know.
    const { wait, signal, onYield, onExpiring, renew: _renews, ...asked } = options;
    checkCallbacks({ onYield, onExpiring }, arguments[2]);
    const fields = {
      ...asked,
      ...(typeof names === "object" ? { names: Array.isArray(names) ? [...names] : names } : { name: names }),
      reason: asked.reason ?? this.#defaults.reason,
      labels: asked.labels ?? this.#defaults.labels,
      owner: asked.owner ?? this.#defaults.owner,
      yield: onYield ? true : undefined,
    };
    const { clock } = this.#failover;
    const startMs = clock.now();
    const turn = this.#failover.nextTurn();
    // An invalid `wait` stays as it is, so that it is refused by name before anything is sent.
    const isTimed = typeof wait === "number" && wait > 0;
    const isWaiting = wait === undefined || isTimed;
    const left = () => isTimed ? Math.max(0, Math.ceil(startMs + wait - clock.now())) : wait;
    let [hasMoved, tryEndsMs] = [false, startMs + (isWaiting ? 0 : ANSWER_MS)];
    for (let leftMs = wait, failures = 0;; leftMs = left()) {
      // With a session, requests are sent in the order in which they were made: do not await then.
      let session = this.#failover.current;
      if (session === undefined) {
        const limitMs = Math.max(0, tryEndsMs - clock.now());
        session = await (isWaiting
          ? this.#session({ signal, turn, limitMs: Math.max(leftMs ?? Infinity, limitMs) })
          : this.#failover.session({ signal, turn, limitMs }));
        leftMs = left();
      }
      // Work that is due once per period stays due while no server answers.
      const overdue = asked.every === undefined
        ? asked.overdue
        : Math.round((asked.overdue ?? 0) + clock.now() - startMs);
      const timed = { ...fields, overdue, wait: leftMs };
      try {
        return await session.locks.acquire(timed, options);
      } catch (error) {
        if (!isRefusal(error, options)) throw error;
        if (leftMs === 0 && isWaiting && error.code === "BUSY") {
          throw new LockTimeoutError({ ...error, code: "TIMEOUT", message: error.message });
        }
        // It ended before its caller heard of it: during an outage ([P-25]), or by `releaseAll`.
        if (error.code === "NOT_HELD" && !(error instanceof LockLostError)) {
          if (!isWaiting || left() !== 0) continue;
          throw new LockTimeoutError({
            code: "TIMEOUT",
            message: `Cannot lock within ${wait} ms`,
            cause: error,
          });
        }
        // A wait goes on that an outage has ended: the store may be away for longer than its session lived.
        if (hasMoved && error.code === "STORE_UNAVAILABLE" && leftMs !== 0) {
          const pauseMs = Math.min(backoffMs(failures++, Math.random()), left() ?? Infinity);
          await keepingAlive(clock, pause(clock, pauseMs, signal));
          continue;
        }
        // The session or its server has ended: another one can be asked.
        const isMoved = error.code === "DRAINING" ||
          (error instanceof ConnectionError && session.end !== undefined);
        if (!isMoved || !this.#failover.hasLeft(session)) throw error;
        // It has outlived its time in a stall of this program, not for want of a server: it gets a last try.
        if (!hasMoved && clock.now() > startMs + (wait ?? 0) + ANSWER_MS) tryEndsMs = clock.now() + ANSWER_MS;
        hasMoved = true;
      }
    }
  }

  /**
   * Requests a lock like {@link acquire}, but never waits: resolves to null when another holder or waiter has
   * a conflicting mode.
   *
   * ```ts ignore
   * await using lock = await client.tryAcquire(["a", "b"]);
   * if (lock === null) return;
   * ```
   *
   * @throws like {@link acquire}.
   */
  async tryAcquire(names: string | readonly string[], options: TryOptions = {}): Promise<Lock | null> {
    try {
      checkCallbacks({}, arguments[2]);
      return await this.acquire(names, { ...checkedOptions(options), wait: 0 });
    } catch (error) {
      if (isRefusal(error, options) && error.code === "BUSY") return null;
      throw error;
    }
  }

  /** Holds a lock while `body` runs, and resolves to its result. See the other overload. */
  request<T>(names: string | readonly string[], body: Body<T>): Promise<Awaited<T>>;
  /**
   * Holds a lock while `body` runs, releases it, and resolves to the result of `body`. An error of `body` is
   * never hidden by an error of the release.
   *
   * ```ts ignore
   * const total = await client.request("invoice/42", { wait: 30_000, reason: "rebill" }, async (lock) => {
   *   const response = await fetch(url, { signal: lock.signal, headers: { "Fencing-Token": String(lock.token) } });
   *   return await response.json();
   * });
   * ```
   *
   * @throws {LockLostError} when `body` succeeded but the lock was lost before it ended: its work was not
   *   guarded to the end. The result of `body` is the `result` of the error. Also in place of an `AbortError`
   *   of `body` after the loss.
   * @throws {TypeError} when `body` is a generator: it would run after the release.
   * @throws like {@link acquire}.
   */
  request<T>(names: string | readonly string[], options: AcquireOptions, body: Body<T>): Promise<Awaited<T>>;
  async request<T>(
    names: string | readonly string[],
    ...rest: [Body<T>] | [AcquireOptions, Body<T>]
  ): Promise<Awaited<T>> {
    const [options, body] = rest.length === 1 ? [{}, rest[0]] : rest;
    return await runHolding(await this.acquire(names, options), refusingGenerator(body));
  }

  /**
   * Runs `body` unless it was finished within the last `every`, here or elsewhere. While another client runs
   * it, this call waits, and runs `body` only if that client fails. The server stores the time across
   * restarts. Connect with a `grace`: without one, a restart while `body` runs ends its lock, and the next
   * caller runs it again. Use the name for nothing else.
   *
   * ```ts ignore
   * await client.once("nightly", { every: "24h" }, async (lock) => await backup(lock.signal));
   * ```
   *
   * @throws the error of `body`: the work is then left to the next caller.
   * @throws {LockLostError} when `body` succeeded but the lock was lost before it ended.
   * @throws {TypeError} when `every` is not a duration, or a text without a unit; or `body` is a generator.
   * @throws like {@link acquire}; `BUSY` with `wait: 0` while another client does the work.
   */
  async once<T>(
    name: string,
    options: OnceOptions,
    body: Body<T>,
  ): Promise<OnceResult<Awaited<T>>> {
    const { every } = checkedOptions(options);
    const everyMs = typeof every === "number" ? every : parseDuration(every, LIFE_MS_MAX);
    // The command line takes a text without a unit for seconds, and a number here is milliseconds.
    if (everyMs === undefined || (typeof every === "string" && /\d$/.test(every))) {
      throw new TypeError(`Cannot do work every ${every}: want a time like 30m, 24h, 7d`);
    }
    let lock: Lock;
    try {
      lock = await this.acquire(name, { ...options, every: everyMs });
    } catch (error) {
      if (isRefusal(error, options) && error.done) return { ran: false, done: error.done };
      throw error;
    }
    return { ran: true, result: await runHolding(lock, refusingGenerator(body), () => lock.markDone()) };
  }

  /** Waits for a session for the rest of the wait. */
  async #session(wait: Required<SessionWait>): Promise<Session> {
    const { clock } = this.#failover;
    const untilMs = clock.now() + wait.limitMs;
    try {
      return await this.#failover.session(wait);
    } catch (error) {
      if (!isRefusal(error, wait) || !(error instanceof ConnectionError) || clock.now() < untilMs) {
        throw error;
      }
      throw new LockTimeoutError({ code: "TIMEOUT", message: error.message, cause: error });
    }
  }
}

/** Whether an error is about the request itself. The reason of its abort may be the error of another one. */
function isRefusal(error: unknown, options: Pick<AcquireOptions, "signal">): error is LockError {
  return error instanceof LockError && error !== options.signal?.reason;
}

/** Throws a TypeError for a listener that is no function, and for a body, which only `request` would run. */
function checkCallbacks(listeners: object, body: unknown): void {
  if (typeof body === "function") checkedOptions(body);
  for (const [name, listener] of Object.entries(listeners)) {
    if (listener && typeof listener !== "function") {
      throw new TypeError(`Cannot call ${name}: want a function`);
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
  try {
    result = await body(lock);
  } catch (error) {
    // What the signal has aborted says less than why it did. Not `instanceof`: under jest the errors of the
    // runtime are of another realm.
    const isAborted = Object(error).name === "AbortError" && lock.signal.aborted;
    await lock[Symbol.asyncDispose]();
    throw isAborted ? thrownHere(lock.signal.reason) : error;
  }
  try {
    await finish?.();
    await lock.release();
  } catch (error) {
    await lock[Symbol.asyncDispose]();
    if (error instanceof LockError) error.result = result;
    throw error instanceof LockLostError ? thrownHere(error) : error;
  }
  return result;
}

/**
 * Represents a program at a daemon, or at one of several. Its session owns its locks; when that ends, the
 * client opens another one. Made by `connect`.
 *
 * Any number of tasks may share a client. Their requests conflict with each other, like those of different
 * clients.
 */
export class Client extends Requester implements AsyncDisposable {
  readonly #failover: Failover;
  readonly #defaults: RequestDefaults;

  /** @internal Made by `connect`. */
  constructor(failover: Failover, defaults: RequestDefaults = {}) {
    super(failover, defaults);
    this.#failover = failover;
    this.#defaults = defaults;
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  override get [Symbol.toStringTag](): string {
    return "Client";
  }

  /** The id of the current session, or of the last one, as others see it. It grants no access. */
  get session(): string {
    return this.#failover.hello.session;
  }

  /** @internal Returns the session of a lock; undefined when that has ended. */
  sessionOf({ session }: Lock): Pick<Session, "identity" | "guaranteedMs"> | undefined {
    return this.#failover.sessions.find(({ hello }) => hello.session === session);
  }

  /**
   * How long the session outlives a lost connection, in milliseconds: the requested grace, or less if the
   * server limits it; 0 = not at all.
   */
  get grace(): number {
    return this.#failover.hello.grace ?? 0;
  }

  /** What enforces exclusion: see {@link Guarantee}. */
  get guarantee(): Guarantee {
    return this.#failover.hello.guarantee;
  }

  /** The name and version of the daemon. */
  get server(): { readonly name: string; readonly version: string } {
    return this.#failover.hello.server;
  }

  /**
   * Returns the time by the clock of the daemon, in milliseconds since 1970: count the age of a lock by it,
   * since the clocks of hosts differ. Undefined when the daemon does not tell. If that clock is set, this
   * follows with the next heartbeat.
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
   * Resolves when the client has ended, and never rejects. The value is null after {@link close}, else the
   * error: every server refuses the client for good, or `reconnect` is false.
   */
  get closed(): Promise<ConnectionError | null> {
    return this.#failover.closed;
  }

  /**
   * Opens a stream of connection events from now on: connections made, lost and resumed, and servers that
   * leave service.
   *
   * ```ts ignore
   * for await (const event of client.status()) console.log(event.type);
   * ```
   */
  status(): StatusStream {
    return this.#failover.status.open();
  }

  /** The administration of the daemon: list its sessions, end one, or drain it. */
  get administrator(): Administrator {
    return new Administrator(this.#failover);
  }

  /**
   * Returns a view of this client whose requests share an owner: one flow of control, such as a job. A
   * request that would cause a deadlock between owners, or make an owner wait for itself, is refused with
   * `DEADLOCK`. Requests of the client itself have no owner, and are never refused in this way.
   */
  owner(owner: string): Requester {
    return new Requester(this.#failover, { ...this.#defaults, owner });
  }

  /**
   * Breaks the locks on a name that have this token. Use it when you know that a holder is gone for good.
   * Take the token, and the slot if there is one, from {@link who}, so that a late break hits no later
   * holder. Locks in NL exclude no other lock, and are not broken.
   *
   * If the connection is lost before the answer, the request is sent again. A break that had already
   * succeeded is then refused with `NOT_HELD`.
   *
   * ```ts ignore
   * const { held: [holder] } = await client.who("invoice/42");
   * const { token, slot } = holder ?? {};
   * if (token) await client.break("invoice/42", { token, slot, reason: "host is gone" });
   * ```
   *
   * @returns the parties whose locks were broken.
   * @throws {LockError} with the code `STALE_TOKEN` when the name is held with other tokens, `NOT_HELD` when
   *   it is not held, `BAD_REQUEST` without `slot` when locks in several slots have the token.
   * @throws {ConnectionError} when no server could be reached for `connectTimeoutMs`. If the request had been
   *   sent before, the locks may be broken.
   */
  async break(name: string, { token, slot, reason }: BreakOptions): Promise<readonly Party[]> {
    const parties: Party[] = [];
    for (let beganMs: number;;) {
      try {
        const { broken } = await ask(this.#failover, "break", { name, token, slot, reason });
        parties.push(...broken);
        beganMs ??= this.now() ?? 0;
        // The oldest go first. Readers that come back get the same token, and would keep this going.
        if (broken.length < BREAK_LOCKS_MAX || broken.some(({ since }) => since > beganMs)) return parties;
      } catch (error) {
        const isNoneLeft = error instanceof LockError && ["NOT_HELD", "STALE_TOKEN"].includes(error.code);
        if (isNoneLeft && parties.length > 0) return parties;
        throw error;
      }
    }
  }

  /**
   * Returns the holders and waiters of a name. With the directory store these are the sessions of this
   * daemon; `outside` has what is known of other processes.
   *
   * @throws {LockError} `BAD_REQUEST` for an invalid name, `DENIED` without the right to read it.
   * @throws {ConnectionError} when no server could be reached for `connectTimeoutMs`.
   */
  async who(name: string): Promise<NameReport> {
    const { id: _id, ok: _ok, ...report } = await ask(this.#failover, "who", { name });
    return report as NameReport;
  }

  /**
   * Iterates over all names that are held or waited for at this daemon, sorted. They are fetched page by
   * page, so a name that comes or goes meanwhile may be missed.
   *
   * ```ts ignore
   * for await (const { name, heldCount } of client.list({ prefix: "invoice/" })) console.log(name, heldCount);
   * ```
   *
   * @throws as {@link who}.
   */
  async *list(options: ListOptions = {}): AsyncGenerator<NameState, void, undefined> {
    const { prefix } = checkedOptions(options, ["prefix"]);
    let after: string | null | undefined;
    do {
      const page: ListAnswer = await ask(this.#failover, "list", { prefix, after });
      yield* page.names;
      after = page.next;
    } while (after !== null);
  }

  /**
   * Explains who waits for whom. The first entry is the name, then come the names that its holders wait for,
   * and so on, at most 20. Like {@link who}, it sees the sessions of one daemon only.
   *
   * @throws as {@link who}.
   */
  async explain(name: string): Promise<readonly ExplainedName[]> {
    return (await ask(this.#failover, "explain", { name })).names;
  }

  /**
   * Returns all locks and waiting requests on names that begin with `prefix`; "" for all. Names may be missed
   * as with {@link list}. At most 500 holders and 500 waiters of each name are returned.
   *
   * @throws as {@link who}.
   */
  async query(prefix: string = ""): Promise<Snapshot> {
    const held: NamedParty[] = [];
    const pending: NamedParty[] = [];
    for await (const listed of this.list({ prefix })) {
      // A list has only the first parties of each name.
      const isWhole = listed.heldCount === listed.held.length &&
        listed.waitingCount === listed.waiting.length;
      const { name, held: holders, waiting } = isWhole ? listed : await this.who(listed.name);
      held.push(...holders.map((party) => ({ ...party, name })));
      pending.push(...waiting.map((party) => ({ ...party, name })));
    }
    return { held, pending };
  }

  /**
   * Watches the names that begin with `prefix`, at this daemon; "" for all.
   *
   * ```ts ignore
   * for await (const event of client.watch("invoice/")) console.log(event);
   * ```
   */
  watch(prefix: string = "", options: WatchOptions = {}): Watch {
    // Whatever has a signal will do: a controller, a lock, a term.
    if (!options?.signal) checkedOptions(options, ["signal"]);
    return new Watch((prefix, listener) => this.#failover.watch(prefix, listener), prefix, options);
  }

  /** Campaigns for leadership. See the other overload. */
  lead(name: string, body: TermBody): Promise<void>;
  /**
   * Campaigns for the leadership of `name`, and runs `body` whenever this client leads. Campaigns again when
   * leadership was lost or `body` has returned. Resolves when `signal` was aborted or the client was closed.
   *
   * A lost leadership aborts `term.signal`; the next term begins only after `body` has ended. Another client
   * may lead by then, so stop at once. What the leader writes to should refuse lower tokens.
   *
   * ```ts ignore
   * await client.lead("scheduler", { value: "http://10.0.0.7:8080" }, async (term) => {
   *   while (!term.signal.aborted) await runNextJob(term.token, term.signal);
   * });
   * ```
   *
   * @throws the error of `body`, unless leadership was lost or the campaign ended before it.
   * @throws {ConnectionError} when every server refuses the client for good.
   * @throws {LockError} when the name cannot be locked: `BAD_REQUEST`, `DENIED`, …
   */
  lead(name: string, options: LeadOptions, body: TermBody): Promise<void>;
  async lead(name: string, ...rest: [TermBody] | [LeadOptions, TermBody]): Promise<void> {
    const [options = {}, body] = rest.length === 1 ? [{}, rest[0]] : rest;
    await lead(this, name, checkedOptions<LeadOptions>(options, LEAD_OPTIONS), refusingGenerator(body));
  }

  /**
   * Tells who leads: at once the present leader, or null while there is none, and then every change. A
   * consumer that is slower than the changes is told the last one.
   *
   * With etcd, all changes are pushed. A daemon on a directory pushes those of its own clients; leaders at
   * other daemons of the directory are found within some 1.5 s. While no server can be reached, nothing is
   * told.
   *
   * To end it from outside its loop, abort `signal`: as with any generator, `return()` waits for a pending
   * `next()`.
   *
   * ```ts ignore
   * for await (const found of client.leader("scheduler")) console.log(found?.value ?? "nobody leads");
   * ```
   *
   * @throws {LockError} `BAD_REQUEST` for an invalid name, `DENIED` without the right to read it, `LIMIT`
   *   with too many watches: each stream is one, and a session has 16 by default.
   * @throws {ConnectionError} when the client was closed, or when the stream cannot begin, since no server is
   *   reached for `connectTimeoutMs`.
   */
  leader(name: string, options: WatchOptions = {}): AsyncGenerator<Leader | null, void, undefined> {
    return leader(this, name, options);
  }

  /**
   * Releases all locks of the client, with one request for each session that has some. Waiting requests keep
   * waiting; one that is granted at this moment does so at the end of the queue. A term of {@link lead} ends.
   * The body of a `request` is not told, as after its own `release`: its `lock.held` is false.
   *
   * @returns the number of released locks; a lock on several names counts once.
   */
  async releaseAll(): Promise<number> {
    const holding = this.#failover.sessions.filter(({ locks }) => locks.size > 0);
    const counts = await Promise.all(holding.map(({ locks }) => locks.releaseAll()));
    return counts.reduce((sum, count) => sum + count, 0);
  }

  /**
   * Ends the session, and with it all locks and waiting requests of this client. Idempotent; resolves when
   * the server has ended it, or was silent for 2 s. With etcd the locks are free some milliseconds later:
   * release them first where that matters. Without a connection the server cannot be told: it keeps the locks
   * of a session with a grace until the grace is over.
   */
  close(): Promise<void> {
    return this.#failover.close();
  }

  /** Ends the session, like {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

/** Administers a daemon and its sessions. Available as `client.administrator`. */
export class Administrator {
  readonly #failover: Failover;

  /** @internal Made by clients. */
  constructor(failover: Failover) {
    this.#failover = failover;
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  get [Symbol.toStringTag](): string {
    return "Administrator";
  }

  /**
   * Iterates over the sessions of the daemon, sorted by id. They are fetched page by page, so one that comes
   * or goes meanwhile may be missed.
   */
  async *sessions(): AsyncGenerator<SessionState, void, undefined> {
    let after: string | null | undefined;
    do {
      const page: AnswerByOperation["sessions"] = await ask(this.#failover, "sessions", { after });
      yield* page.sessions;
      after = page.next;
    } while (after !== null);
  }

  /**
   * Ends a session, with its locks and waiting requests. The reason is told to its client and written to the
   * audit log.
   *
   * @throws {LockError} `SESSION_GONE` when there is no such session.
   */
  async kick(session: string, reason: string): Promise<void> {
    await ask(this.#failover, "kick", { session, reason });
  }

  /** Returns the status of the daemon. */
  async status(): Promise<DaemonStatus> {
    const { id: _id, ok: _ok, ...status } = await ask(this.#failover, "status", {});
    return status as DaemonStatus;
  }

  /**
   * Drains the daemon: it leaves service. Resolves to the longest time that holders have left, in
   * milliseconds.
   */
  async drain(): Promise<number> {
    return (await ask(this.#failover, "drain", {})).closesIn;
  }
}

/** Operations that change nothing, so that they can be asked again. */
const READS: ReadonlySet<Operation> = new Set(["who", "explain", "list", "sessions", "status"]);

/**
 * Sends a request that is bound to no session. A read is repeated in the next session when its session ends
 * first. A request that is given up is not sent any more.
 */
async function ask<O extends Operation>(
  failover: Failover,
  op: O,
  fields: object,
): Promise<AnswerByOperation[O]> {
  for (;;) {
    // A server that leaves service can still answer reads.
    const session = failover.current ?? failover.sessions.find(({ isConnected }) => isConnected) ??
      await failover.session();
    const { id, answer } = session.requests.send(op, fields, (answer) => answer);
    const stop = failover.whileAway(session, (error) => session.requests.fail(id, error));
    try {
      return await answer;
    } catch (error) {
      const isOver = error instanceof ConnectionError && session.end !== undefined;
      if (!READS.has(op) || !isOver || !failover.hasLeft(session)) throw error;
    } finally {
      stop();
    }
  }
}
