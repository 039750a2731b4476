/**
 * Nested locks: decides how a request relates to the locks that enclose it. The server is not involved.
 *
 * The async context is only a hint that a request is nested. Queues, pools and event emitters run one task in
 * the context of another, so an unrelated request can inherit the context of a body. The hint therefore never
 * rejects a request, and never shares a lock that conflicts with it. That takes the option `within`. See
 * `docs/internals/design/clients.md#nested-locks`.
 *
 * @module
 */
import type { Clock } from "./clock.ts";
import { invalidRequest, LockBusyError, sentence } from "./errors.ts";
import type { Failover } from "./failover.ts";
import { type AsyncContext, builtin } from "./host.ts";
import { type AcquireOptions, asShareable, type Lock, type ShareableLock } from "./lock.ts";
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

/** The lock of one running body. */
interface Scope {
  readonly client: Failover;
  readonly lock: ShareableLock;
  /**
   * False for a body that has used `within`. Its lock may come from `acquire`, whose holder has no protection
   * against an unrelated task that releases the lock.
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
export function shareExplicitly<T>(
  client: Failover,
  within: Lock,
  inner: InnerRequest,
  body: Body<T>,
): Promise<Awaited<T>> {
  const lock = asShareable(within);
  if (!lock) {
    throw invalidRequest('Invalid option "within": expected a lock, such as the argument of a body.');
  }
  lock.assertHeld();
  const invalid = `Invalid option "within": the ${lock.mode} lock on ${quoted(lock.names)}`;
  if (!client.root.sessions.some(({ hello }) => hello.session === lock.session)) {
    throw invalidRequest(`${invalid} belongs to another client. Use the client that has acquired it.`);
  }
  if (!isCovered(outerLock(lock, lock.isTree), inner)) {
    throw invalidRequest(`${invalid} does not cover the request for ${quoted(inner.names)}. ${WIDEN_ADVICE}`);
  }
  return runShared({ client, lock, sharesImplicitly: false, isRunning: true }, body);
}

/**
 * Runs `body` under a lock of the async context that could be held beside the requested one, as that of a
 * reader can. Returns undefined if the request needs a lock of its own.
 */
export function shareImplicitly<T>(
  client: Failover,
  names: string | readonly string[],
  params: RequestParams,
  owner: string | undefined,
  body: Body<T>,
): Promise<Awaited<T>> | undefined {
  const scope = scopesOf(client).find(({ lock, sharesImplicitly }) =>
    sharesImplicitly && lock.admitsUnrelated(owner) &&
    isShared(outerLock(lock, lock.isTree), { ...params, names: [names].flat() }, false)
  );
  return scope && runShared({ ...scope }, body);
}

async function runShared<T>(scope: Scope, body: Body<T>): Promise<Awaited<T>> {
  const { lock } = scope;
  const leave = lock.addSharer({ isImplicit: scope.sharesImplicitly });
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
  // An aborted request rejects with its signal's reason, which may be the timeout of another request.
  const explain = () => params.signal?.aborted ? undefined : describeNesting(scopes, inner, client.prefix);
  return explain() === undefined ? acquiring : awaitExplaining(client.clock, acquiring, explain);
}

async function awaitExplaining<T>(
  clock: Clock,
  acquiring: Promise<T>,
  explain: () => string | undefined,
): Promise<T> {
  const disarm = clock.after(WARNING_MS, () => {
    const hint = explain();
    if (hint) builtin("process")?.emitWarning(`distrilock: ${hint}`);
  });
  try {
    return await acquiring;
  } catch (error) {
    if (!(error instanceof LockBusyError) || error.code !== "TIMEOUT") throw error;
    const hint = explain();
    throw hint ? new LockBusyError({ ...error, message: `${sentence(error.message)} ${hint}` }) : error;
  } finally {
    disarm();
  }
}

/** Returns undefined unless `inner` could wait for one of the bodies that are still running. */
function describeNesting(scopes: readonly Scope[], inner: InnerRequest, prefix = ""): string | undefined {
  for (const { lock, isRunning } of scopes) {
    const outer = outerLock(lock, lock.isTree);
    if (!isRunning || !lock.held || !canWaitFor(outer, inner, prefix)) continue;
    const advice = isCovered(outer, inner)
      ? "To share the outer lock, pass it to request() as { within: lock }."
      : WIDEN_ADVICE;
    return `The request for ${quoted(inner.names)} seems to be nested in the body that holds ` +
      `${quoted(lock.names)}. If that body awaits the request, they wait for each other. ${advice}`;
  }
  return undefined;
}

function quoted(names: readonly string[]): string {
  return names.map((name) => `"${name}"`).join(", ");
}

function newContext(): AsyncContext<readonly Scope[]> | undefined {
  const hooks = builtin("async_hooks");
  return hooks && new hooks.AsyncLocalStorage();
}
