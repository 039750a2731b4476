/**
 * Nested locks: decides how a request relates to the locks that enclose it.
 *
 * The async context is only a hint that a request is nested. Queues, pools and event emitters run one task in
 * the context of another, so an unrelated request can inherit the context of a body. The hint therefore never
 * rejects a request, and never shares a lock that conflicts with it. This requires the option `within`. See
 * `docs/internals/design/clients.md#nested-locks`.
 *
 * @module
 */
import type { Clock } from "./clock.ts";
import { ConnectionError, invalidRequest, LockBusyError, sentence } from "./errors.ts";
import type { Failover } from "./failover.ts";
import { type AsyncContext, builtin } from "./host.ts";
import type { AcquireOptions, Lock } from "./lock.ts";
import { asShareable } from "./session_lock.ts";
import { assertActive, type GrantedLock, hasHoldOptions, type ShareableLock } from "./share.ts";
import type { InMs } from "../protocol/duration.ts";
import { PRIORITY_MAX } from "../protocol/limits.ts";
import type { EnclosingLock } from "../protocol/messages.ts";
import { compatible, covers, type Mode, parseMode } from "../protocol/modes.ts";

/** A lock that encloses a request. */
export interface OuterLock {
  readonly names: readonly string[];
  readonly mode: Mode;
  readonly tree: boolean;
  /** The number of semaphore slots held, or 0 for an ordinary lock. */
  readonly slotCount: number;
}

export interface InnerRequest extends Pick<AcquireOptions, "mode" | "tree" | "any" | "slots" | "take"> {
  readonly names: readonly string[];
}

export function outerLock({ names, mode, slots }: Lock, tree = false): OuterLock {
  return { names, mode, tree, slotCount: slots.size };
}

/** Whether `outer` already provides everything that `inner` requests. */
export function isCovered(outer: OuterLock, inner: InnerRequest): boolean {
  const { names, tree, any = names.length, slots, take = 1 } = inner;
  const mode = parseMode(inner.mode ?? "EX");
  if (!mode || !covers(outer.mode, mode) || (tree && !outer.tree)) return false;
  if (slots ? outer.slotCount < take : outer.slotCount > 0) return false;
  const isHeld = (name: string) =>
    outer.names.some((held) => held === name || (tree && name.startsWith(`${held}/`)));
  return any > 0 && names.filter(isHeld).length >= any;
}

/**
 * Whether `inner` uses `outer` instead of a lock of its own. Two locks that could be held together need no
 * `isReentrant` for that, because sharing lets nothing run that they would have excluded.
 */
export function isShared(outer: OuterLock, inner: InnerRequest, isReentrant: boolean): boolean {
  if (!isCovered(outer, inner) || outer.mode === "NL") return false;
  return isReentrant || compatible(outer.mode, parseMode(inner.mode ?? "EX")!);
}

/**
 * Whether `inner` could wait until `outer` is released. The two need not conflict: `inner` would queue behind
 * a third request that waits for `outer`, such as a writer between two readers. All paths with the same first
 * segment have a queue in common. `prefix` is the client's.
 */
export function canWaitFor(outer: OuterLock, inner: InnerRequest, prefix = ""): boolean {
  const { names, any = names.length } = inner;
  const mode = parseMode(inner.mode ?? "EX");
  if (!mode || mode === "NL" || outer.mode === "NL") return false;
  const queueOf = (name: string) => inner.tree && outer.tree ? /^\/?[^/]*/.exec(prefix + name)![0] : name;
  const outerQueues = outer.names.map(queueOf);
  return names.filter((name) => !outerQueues.includes(queueOf(name))).length < any;
}

/** The advice for a request that could wait for an enclosing lock which does not cover it. */
export const WIDEN_ADVICE = "Acquire all the names or slots in the outer lock, in the strongest mode needed.";

/** Runs while a lock is held. */
export type Body<T> = (lock: Lock) => T | PromiseLike<T>;

/** A request as the caller has made it. */
type RequestParams = Omit<InnerRequest, "names">;

/** How long a request that seems nested waits before the client warns about it. */
const WARNING_MS = 2_000;

/** How long a reader waits for a lock of its own before it shares a lock whose holder is done. */
const OWN_LOCK_WAIT_MS = 2_000;

/** The granted locks that a warning has named. */
const WARNED = new WeakSet<Lock>();

/**
 * For a reader's lock that has passed waiters, the outermost lock around it. Once that lock's holder is done,
 * further readers have to queue, as if they all shared that lock.
 */
const PASSED_FOR = new WeakMap<Lock, GrantedLock>();

/** The lock of one running body. */
interface Scope {
  readonly client: Failover;
  readonly lock: ShareableLock;
  /**
   * False for a body that has passed the holder's lock as `within`. That lock may come from `acquire`, whose
   * holder does not expect other readers to keep it.
   */
  readonly sharesImplicitly: boolean;
  /** A timer inherits the context of the body that set it, and can fire after that body has finished. */
  isRunning: boolean;
}

/** Created by the first body, because tracking async context slows down every promise in Node 20 and 22. */
let context: AsyncContext<readonly Scope[]> | undefined;

function currentScopes(): readonly Scope[] {
  return context?.getStore()?.filter(({ isRunning }) => isRunning) ?? [];
}

function scopesOf({ root }: Failover): readonly Scope[] {
  return currentScopes().filter(({ client }) => client.root === root);
}

/** Whether the caller has the async context of a running body of `client`. */
export function seemsEnclosed(client: Failover): boolean {
  return scopesOf(client).length > 0;
}

/**
 * Returns the locks of the async context, innermost first, or undefined if there are none. They are not
 * proven, so the server only uses them to report a lasting cycle [P-196].
 */
export function likelyEnclosing(): readonly EnclosingLock[] | undefined {
  if (context?.getStore() === undefined) return undefined;
  return currentScopes().map(({ lock }) => ({ session: lock.session, lock: lock.id })).reverse();
}

/** Calls `body` so that the requests inside it know about `scope`, if the runtime has async context. */
function enter<T>(scope: Scope, body: Body<T>): T | PromiseLike<T> {
  context ??= newContext();
  return context ? context.run([...currentScopes(), scope], () => body(scope.lock)) : body(scope.lock);
}

/** Runs the body for which `granted` was acquired. The caller releases the lock afterwards. */
export async function runEnclosed<T>(client: Failover, granted: Lock, body: Body<T>): Promise<Awaited<T>> {
  const lock = asShareable(granted)!;
  const scope = { client, lock, sharesImplicitly: true, isRunning: true };
  lock.setBodyRunning(true);
  try {
    return await enter(scope, body);
  } finally {
    scope.isRunning = false;
    lock.setBodyRunning(false);
  }
}

/** Runs `body` under the lock that the caller has passed as `within`. */
export async function shareExplicitly<T>(
  client: Failover,
  within: Lock,
  inner: InnerRequest,
  body: Body<T>,
): Promise<Awaited<T>> {
  const lock = asShareable(within);
  if (!lock) {
    throw invalidRequest('Invalid option "within": expected a lock, such as the argument of a body.');
  }
  assertActive(lock);
  const invalid = `Invalid option "within": the ${lock.mode} lock on ${quoted(lock.names)}`;
  if (!client.root.sessions.some(({ hello }) => hello.session === lock.session)) {
    throw invalidRequest(`${invalid} belongs to another client. Use the client that has acquired it.`);
  }
  if (!isCovered(outerLock(lock, lock.granted.isTree), inner)) {
    throw invalidRequest(`${invalid} does not cover the request for ${quoted(inner.names)}. ${WIDEN_ADVICE}`);
  }
  const scope = { client, lock, sharesImplicitly: lock !== lock.granted, isRunning: true };
  const leave = lock.addSharer();
  try {
    const result = await enter(scope, body);
    lock.signal.throwIfAborted();
    return result;
  } finally {
    scope.isRunning = false;
    await leave();
  }
}

/**
 * Returns a share of a lock in the async context that could be held beside the requested one, as that of a
 * reader can. If there is none, returns the result of `acquire`.
 *
 * Sharing is the second choice in two cases. Readers that each start the next would keep one grant for ever
 * and starve a writer. A share also has the holder's time limits and listeners, so a reader with its own
 * takes a lock ahead of the waiters.
 */
export async function shareOrAcquire(
  client: Failover,
  names: string | readonly string[],
  params: InMs<AcquireOptions>,
  acquire: (wait: number | undefined, priority?: number) => Promise<Lock>,
): Promise<Lock> {
  const { owner, signal } = params;
  const inner = { ...params, names: [names].flat() };
  const findOuter = () =>
    scopesOf(client).findLast(({ lock: { isActive, granted }, sharesImplicitly }) =>
      sharesImplicitly && isActive && granted.admitsUnrelated(owner) &&
      isShared(outerLock(granted, granted.isTree), inner, false)
    )?.lock.granted;
  let { wait } = params;
  let outer = findOuter();
  // If an owner waited behind a writer that waits for the same owner, the server would report a deadlock.
  const shouldQueue = outer && (PASSED_FOR.get(outer) ?? outer).isHolderDone && owner === undefined;
  if (outer && (shouldQueue || outer.hasHoldOptions || hasHoldOptions(params))) {
    const firstWaitMs = shouldQueue ? Math.min(wait ?? Infinity, OWN_LOCK_WAIT_MS) : 0;
    const startMs = client.clock.now();
    try {
      return await acquire(firstWaitMs);
    } catch (error) {
      throwUnlessRefused(error, signal);
      outer = findOuter();
      if (!outer && wait === firstWaitMs) throw error;
      wait &&= Math.max(1, Math.ceil(startMs + wait - client.clock.now()));
    }
  }
  if (outer && hasHoldOptions(params)) {
    try {
      const own = await acquire(0, PRIORITY_MAX);
      PASSED_FOR.set(own, PASSED_FOR.get(outer) ?? outer);
      return own;
    } catch (error) {
      throwUnlessRefused(error, signal);
      outer = findOuter();
    }
  }
  return outer?.share() ?? await explainingWait(client, names, params, acquire(wait));
}

/** The caller did not choose a reader's short attempts, so neither a holder nor an outage may fail it. */
function throwUnlessRefused(error: unknown, signal: AbortSignal | undefined): void {
  signal?.throwIfAborted();
  if (!(error instanceof LockBusyError || error instanceof ConnectionError)) throw error;
}

/**
 * Returns the result of `acquiring`. While the request could be waiting for a lock of its own async context,
 * a long wait logs a warning, and a timeout explains the likely cause.
 */
export function explainingWait<T>(
  client: Failover,
  names: string | readonly string[],
  params: RequestParams & Pick<AcquireOptions, "signal">,
  acquiring: Promise<T>,
): Promise<T> {
  const scopes = scopesOf(client);
  if (scopes.length === 0) return acquiring;
  const inner = { ...params, names: [names].flat() };
  const findBlocker = () =>
    scopes.find(({ lock, isRunning }) =>
      // An aborted request rejects with its signal's reason, which may be the timeout of another request.
      !params.signal?.aborted && isRunning && lock.isActive && lock.held &&
      canWaitFor(outerLock(lock, lock.granted.isTree), inner, client.prefix)
    )?.lock.granted;
  return findBlocker() ? awaitExplaining(client.clock, acquiring, inner, findBlocker) : acquiring;
}

async function awaitExplaining<T>(
  clock: Clock,
  acquiring: Promise<T>,
  inner: InnerRequest,
  findBlocker: () => ShareableLock | undefined,
): Promise<T> {
  const disarm = clock.after(WARNING_MS, () => {
    const lock = findBlocker();
    if (!lock || WARNED.has(lock)) return;
    WARNED.add(lock);
    builtin("process")?.emitWarning(`distrilock: ${describeNesting(lock, inner)}`);
  });
  try {
    return await acquiring;
  } catch (error) {
    const lock = findBlocker();
    if (!lock || !(error instanceof LockBusyError) || error.code !== "TIMEOUT") throw error;
    throw new LockBusyError({
      ...error,
      message: `${sentence(error.message)} ${describeNesting(lock, inner)}`,
    });
  } finally {
    disarm();
  }
}

function describeNesting(lock: ShareableLock, inner: InnerRequest): string {
  const advice = isCovered(outerLock(lock, lock.granted.isTree), inner)
    ? "To share the outer lock, pass it to request() as { within: lock }."
    : WIDEN_ADVICE;
  return `The request for ${quoted(inner.names)} seems to be nested in the body that holds ` +
    `${quoted(lock.names)}. If that body awaits the request, they wait for each other. ${advice}`;
}

function quoted(names: readonly string[]): string {
  return names.map((name) => `"${name}"`).join(", ");
}

function newContext(): AsyncContext<readonly Scope[]> | undefined {
  const hooks = builtin("async_hooks");
  return hooks && new hooks.AsyncLocalStorage();
}
