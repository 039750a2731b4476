/**
 * The Web Locks API over a client. It works like `navigator.locks` for the tabs of one browser, but between
 * processes and hosts. A lock can be lost, which rejects its request with `AbortError`; `docs/web-locks.md`
 * of the project lists the other differences.
 *
 * ```ts ignore
 * import { connect, WebLocks } from "@distrilock/client";
 *
 * await using client = await connect("wss://locks.example");
 * const locks = new WebLocks(client);
 * await locks.request("invoice/42", async (lock) => {
 *   await db.query(sql, [lock.token]);
 * });
 * ```
 *
 * Sources: W3C Web Locks API, https://w3c.github.io/web-locks/; Web IDL, sections 3.2.17 (dictionaries),
 * 3.2.18 (enumerations) and 3.6 (overloads).
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import { type Client, type NamedParty, runHolding } from "./client.ts";
import { RUNTIME_CLOCK } from "./clock.ts";
import { LockError } from "./errors.ts";
import { pause } from "./failover.ts";
import type { AcquireOptions, Lock } from "./lock.ts";
import type { Party } from "./protocol/messages.ts";
import type { Mode } from "./protocol/modes.ts";
import { lockNameFault, lockNameOf, textOf } from "./protocol/names.ts";

/** The modes of the Web Locks API. */
export type WebLockMode = "exclusive" | "shared";

/** Options beyond the standard: how others see the request, and how long the lock may last. */
type MoreOptions = Pick<AcquireOptions, "reason" | "labels" | "ttl" | "maxHold">;

/** Options of a lock request: those of the standard, and some of `Client.acquire`. */
export interface WebLockOptions extends MoreOptions {
  /** Default `exclusive`. */
  readonly mode?: WebLockMode | undefined;
  /** True: when the lock is not available now, the callback is called with null. */
  readonly ifAvailable?: boolean | undefined;
  /** True: its holders lose the lock, and the request precedes all waiters. */
  readonly steal?: boolean | undefined;
  /** Ends the wait only. */
  readonly signal?: AbortSignal | undefined;
}

/** Options of {@link WebLocks}. */
export interface WebLocksOptions {
  /**
   * The prefix of all lock names here; `query()` returns no others. It separates applications as an origin
   * does in a browser. Default `""`.
   */
  readonly prefix?: string | undefined;
  /**
   * Time limit for a steal, in milliseconds; default {@link STEAL_MS}. Holders at other daemons may not be
   * breakable from here.
   */
  readonly stealMs?: number | undefined;
}

/** The name and the mode of a request or lock. */
interface NameAndMode {
  readonly name: string;
  readonly mode: WebLockMode;
}

/** One request or lock, as `query()` returns it. */
export interface WebLockInfo extends NameAndMode {
  /** The session of the client that made it. */
  readonly clientId: string;
  /** Beyond the standard: the lock name at the daemon. */
  readonly lockName: string;
  /** Beyond the standard: the party that holds or requests the lock, since when, and why. */
  readonly party: Party;
}

/** The result of `query()`. */
export interface WebLockSnapshot {
  readonly held: WebLockInfo[];
  readonly pending: WebLockInfo[];
}

/** The lock that the callback of a request receives. */
export class WebLock {
  /** Beyond the standard: the lock itself. It is released when the callback ends. */
  readonly lock: Lock;
  /** The name that was requested. */
  readonly name: string;
  /** The mode that was requested. */
  readonly mode: WebLockMode;

  /** @internal Made by requests. */
  constructor(lock: Lock, { name, mode }: NameAndMode) {
    this.lock = lock;
    this.name = name;
    this.mode = mode;
  }

  /** Beyond the standard: the fencing token. */
  get token(): number {
    return this.lock.token;
  }

  /** Beyond the standard: aborts when the lock is lost, also when it is stolen. */
  get signal(): AbortSignal {
    return this.lock.signal;
  }

  get [Symbol.toStringTag](): string {
    return "Lock";
  }
}

/** Default of `stealMs`, in milliseconds. */
export const STEAL_MS = 10_000;

/** The lock modes for those of the API. */
const MODES = { exclusive: "EX", shared: "PR" } as const satisfies Record<WebLockMode, Mode>;

/**
 * How the API shows each lock mode: one that excludes shared locks is exclusive, and one that excludes no
 * other is not shown.
 */
const SHOWN_AS: Readonly<Record<Mode, WebLockMode | undefined>> = {
  NL: undefined,
  CR: "shared",
  PR: "shared",
  CW: "exclusive",
  PW: "exclusive",
  EX: "exclusive",
};

/** Manages locks as `navigator.locks` does. */
export class WebLocks {
  readonly #client: Client;
  readonly #prefix: string;
  readonly #stealMs: number;
  /**
   * The requests that wait for a steal to end, by lock name. It takes several round trips: a request that was
   * sent meanwhile could pass it, and be broken by it.
   */
  readonly #behindSteal = new Map<string, Set<(failure?: unknown) => void>>();

  /** @throws {TypeError} for a prefix with which no lock name can begin. */
  constructor(client: Client, { prefix = "", stealMs = STEAL_MS }: WebLocksOptions = {}) {
    const fault = lockNameFault(`${prefix}x`);
    if (fault !== undefined) throw new TypeError(`Cannot put lock names after ${prefix}: ${fault}`);
    this.#client = client;
    this.#prefix = prefix;
    this.#stealMs = stealMs;
  }

  /** Calls `callback` while it holds the lock. See the next overload. */
  request<T>(name: string, callback: (lock: WebLock) => T): Promise<Awaited<T>>;
  /**
   * Calls `callback` while it holds the lock, and resolves to its result, once the lock is released.
   *
   * @throws {TypeError} for invalid arguments.
   * @throws {DOMException} `NotSupportedError` for options that exclude each other, for a name that begins
   * with `-`, and for one that is too long as a lock name. `AbortError` as soon as the lock is lost, stolen
   * or not: its `cause` says why.
   * @throws the reason of `signal`, when the wait was aborted.
   * @throws {LockError} when the server refused, or cannot be reached.
   * @throws what `callback` throws.
   */
  request<T>(
    name: string,
    options: WebLockOptions & { readonly ifAvailable?: false | undefined },
    callback: (lock: WebLock) => T,
  ): Promise<Awaited<T>>;
  /** With `ifAvailable`, calls `callback` with null when the lock is not available now. */
  request<T>(
    name: string,
    options: WebLockOptions,
    callback: (lock: WebLock | null) => T,
  ): Promise<Awaited<T>>;
  async request<T>(...args: readonly unknown[]): Promise<Awaited<T>> {
    const request = readRequest<(lock: WebLock | null) => T>(args);
    const lock = await this.#acquire(request, this.#stealMs);
    if (lock === null) return await request.callback(null);
    // An abort that came after the grant, but before the callback was called, still counts.
    if (request.signal?.aborted) {
      await lock[Symbol.asyncDispose]();
      throw request.signal.reason;
    }
    return await whileHeld(lock, () => request.callback(new WebLock(lock, request)));
  }

  /**
   * Returns the held and requested locks at this daemon. The result combines several answers, so it may miss
   * changes in between.
   */
  async query(): Promise<WebLockSnapshot> {
    const { held, pending } = await this.#client.query(this.#prefix);
    const converting = held.flatMap((party) =>
      party.convertingTo === undefined ? [] : this.#shown(party, party.convertingTo)
    );
    return {
      held: held.flatMap((party) => this.#shown(party, party.mode)),
      pending: [...converting, ...pending.flatMap((party) => this.#shown(party, party.mode))],
    };
  }

  get [Symbol.toStringTag](): string {
    return "LockManager";
  }

  /** Converts a party for `query()`; returns nothing for one that the API does not show. */
  #shown({ name: lockName, ...party }: NamedParty, mode: Mode): WebLockInfo[] {
    const shown = SHOWN_AS[mode];
    if (shown === undefined) return [];
    const rest = lockName.slice(this.#prefix.length);
    return [{ name: textOf(rest) ?? rest, mode: shown, clientId: party.session, lockName, party }];
  }

  #acquire(request: WebLockRequest<unknown>, stealMs: number): Promise<Lock | null> {
    const { name, mode, ifAvailable, steal, signal, more } = request;
    const lockName = this.#prefix + lockNameOf(name);
    const fault = lockNameFault(lockName);
    if (fault !== undefined) throw notSupported(lockName, fault);
    const queue = this.#behindSteal.get(lockName);
    if (queue && !signal?.aborted) {
      if (ifAvailable) return Promise.resolve(null);
      const untilMs = RUNTIME_CLOCK.now() + stealMs;
      return new Promise((resolve, reject) => {
        const resume = (failure?: unknown) => {
          queue.delete(resume);
          stopListening();
          const leftMs = msUntil(untilMs);
          if (steal && failure && leftMs === 0) reject(failure);
          else resolve(this.#acquire(request, leftMs));
        };
        const stopListening = onAbort(signal, resume);
        queue.add(resume);
      });
    }
    if (steal) return this.#holdBackOthers(lockName, stealLock(this.#client, lockName, stealMs, more));
    const options = { mode: MODES[mode], ...more };
    if (ifAvailable) return this.#client.tryAcquire(lockName, options);
    return this.#client.acquire(lockName, { ...options, signal });
  }

  /** Holds back later requests for a name until its steal has ended, and returns that steal. */
  #holdBackOthers(lockName: string, stealing: Promise<Lock>): Promise<Lock> {
    const queue = new Set<(failure?: unknown) => void>();
    this.#behindSteal.set(lockName, queue);
    const end = (failure?: unknown) => {
      this.#behindSteal.delete(lockName);
      for (const resume of queue) resume(failure);
    };
    stealing.then(() => end(), end);
    return stealing;
  }
}

function msUntil(untilMs: number): number {
  return Math.max(0, Math.round(untilMs - RUNTIME_CLOCK.now()));
}

/**
 * Resolves to the result of `body` if the lock was held until `body` ended, and is released. Rejects at once
 * when the lock is lost; does not start `body` after a loss.
 */
async function whileHeld<T>(lock: Lock, body: () => T): Promise<Awaited<T>> {
  const { signal, name } = lock;
  const loss = () => domException("AbortError", `Cannot keep lock ${name}: it was lost`, signal.reason);
  if (signal.aborted) {
    await lock[Symbol.asyncDispose]();
    throw loss();
  }
  let onLost!: () => void;
  const lost = new Promise<never>((_resolve, reject) => onLost = () => reject(loss()));
  signal.addEventListener("abort", onLost);
  try {
    return await Promise.race([lost, runHolding(lock, body)]);
  } finally {
    signal.removeEventListener("abort", onLost);
  }
}

/** A parsed request. */
interface WebLockRequest<C> extends NameAndMode {
  readonly ifAvailable: boolean;
  readonly steal: boolean;
  readonly signal: AbortSignal | undefined;
  readonly more: MoreOptions;
  readonly callback: C;
}

/**
 * Parses the arguments of `request()` as a browser does: first their types (a wrong one is a `TypeError`),
 * then the rules of the specification (a `NotSupportedError`), in its order. The acquire checks last whether
 * the signal is aborted.
 */
function readRequest<C>(args: readonly unknown[]): WebLockRequest<C> {
  if (args.length < 2) throw wrong(`${args.length} arguments given, at least 2 wanted`);
  // Web IDL converts in the order of the arguments, and options in that of their names; a symbol throws here.
  const name = `${args[0]}`;
  const given = args.length === 2 ? undefined : args[1];
  const isObject = typeof given === "object" || typeof given === "function";
  if (given !== undefined && !isObject) throw wrong("the options are not an object");
  const options = (given ?? {}) as Readonly<Record<string, unknown>>;
  const ifAvailable = Boolean(options.ifAvailable);
  const { mode: modeGiven } = options;
  const mode = modeGiven === undefined ? "exclusive" : `${modeGiven}`;
  if (mode !== "exclusive" && mode !== "shared") {
    throw wrong(`the mode is ${mode}, neither exclusive nor shared`);
  }
  const { signal } = options;
  if (signal !== undefined && !(signal instanceof AbortSignal)) {
    throw wrong("the signal is not an AbortSignal");
  }
  const steal = Boolean(options.steal);
  const { reason, labels, ttl, maxHold } = options as WebLockOptions;
  const callback = args.length === 2 ? args[1] : args[2];
  if (typeof callback !== "function") throw wrong("the callback is not a function");
  const fault = name.startsWith("-")
    ? "its name begins with -"
    : steal && ifAvailable
    ? "steal and ifAvailable exclude each other"
    : steal && mode !== "exclusive"
    ? "only an exclusive lock can be stolen"
    : signal !== undefined && (steal || ifAvailable)
    ? "a signal and steal or ifAvailable exclude each other"
    : undefined;
  if (fault !== undefined) throw notSupported(JSON.stringify(name), fault);
  const more = { reason, labels, ttl, maxHold };
  return { name, mode, ifAvailable, steal, signal, more, callback: callback as C };
}

function wrong(why: string): TypeError {
  return new TypeError(`Cannot request a lock: ${why}`);
}

function notSupported(name: string, fault: string): DOMException {
  return domException("NotSupportedError", `Cannot request lock ${name}: ${fault}`);
}

/** Makes a `DOMException` with a cause, which its constructor does not take on some platforms. */
function domException(name: string, message: string, cause?: unknown): DOMException {
  const error = new DOMException(message, name);
  if (cause !== undefined) {
    Object.defineProperty(error, "cause", { value: cause, writable: true, configurable: true });
  }
  return error;
}

/** Shortest and longest time between two checks for holders that block a steal, in milliseconds. */
const LOOK_MS_MIN = 5;
const LOOK_MS_MAX = 200;

/**
 * Takes a lock in EX away from its holders at this daemon, and precedes all waiters.
 *
 * A broken lock goes to the next waiter, so breaking before asking would hit one waiter after the other. But
 * conversions precede waiters. So an NL lock, which is always granted, is converted to EX, and then the
 * holders are broken, each by its token. Of two callers that steal, the later one waits behind the conversion
 * of the earlier one, and breaks it in turn: the last caller gets the lock.
 *
 * @throws {LockTimeoutError} when holders that could not be broken still held it after `waitMs`; `blockedBy`
 *   names them. Also when the server has not answered 2 s after that.
 * @throws {LockError} when the server refused, for instance `DENIED` without the right to break.
 */
async function stealLock(client: Client, name: string, waitMs: number, more: MoreOptions): Promise<Lock> {
  const untilMs = RUNTIME_CLOCK.now() + waitMs;
  const lock = await client.acquire(name, { ...more, mode: "NL", wait: waitMs });
  const attempt = new AbortController();
  const { signal } = attempt;
  try {
    const conversion = lock.convert("EX", { wait: Math.max(1, msUntil(untilMs)), signal });
    breakOthers(client, lock, signal).catch((error) => attempt.abort(error));
    await conversion;
    return lock;
  } catch (error) {
    // Not awaited: the server may be silent.
    void lock[Symbol.asyncDispose]();
    throw error;
  } finally {
    attempt.abort();
  }
}

/** Breaks the other holders of the name of a lock, until `signal` aborts. */
async function breakOthers(client: Client, lock: Lock, signal: AbortSignal): Promise<void> {
  for (let lookMs = LOOK_MS_MIN; !signal.aborted; lookMs = Math.min(2 * lookMs, LOOK_MS_MAX)) {
    const { held, outsideHolder } = await client.who(lock.name);
    const others = held.filter(({ session, request }) => session !== lock.session || request !== lock.id);
    // Its daemon has ended, and it has not come back.
    if (outsideHolder?.keptUntil !== undefined) others.push(outsideHolder);
    // Tokens of locks in NL are harmless here: a break skips these locks.
    for (const token of new Set(others.map(({ token }) => token))) {
      if (token !== undefined && !signal.aborted) await breakToken(client, lock.name, token);
    }
    await pause(RUNTIME_CLOCK, lookMs, signal);
  }
}

async function breakToken(client: Client, name: string, token: number): Promise<void> {
  try {
    await client.break(name, { token, reason: "stolen by a Web Locks request" });
  } catch (error) {
    // The holder released the lock meanwhile: the next check finds the new one.
    const isGone = error instanceof LockError && (error.code === "NOT_HELD" || error.code === "STALE_TOKEN");
    if (!isGone) throw error;
  }
}
