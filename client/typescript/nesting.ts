/**
 * Nested locks: decides how a request relates to the locks that enclose it, and tracks those locks through
 * the async context. The server is not involved. See `docs/internals/design/clients.md#nested-locks`.
 *
 * @module
 */
import { invalidRequest, LockError } from "./errors.ts";
import type { Failover } from "./failover.ts";
import { type AsyncContext, builtin } from "./host.ts";
import type { AcquireOptions, Lock } from "./lock.ts";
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
 * `reentrant` for that, because sharing lets nothing run that they would have excluded.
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

/** The lock of one running body. */
interface Scope {
  readonly client: Failover;
  readonly lock: Lock;
  readonly tree: boolean | undefined;
  /** The running inner bodies that share the lock. */
  readonly sharers: Set<Promise<unknown>>;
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

/** Returns the locks of `client` whose bodies the caller runs in. */
export function enclosingLocks(client: Failover): readonly Lock[] {
  return scopesOf(client).map(({ lock }) => lock);
}

/** Runs `body` so that the requests inside it know about `lock`, unless the runtime has no async context. */
export async function runEnclosed<T>(
  { client, lock, tree }: Pick<Scope, "client" | "lock" | "tree">,
  body: Body<T>,
): Promise<Awaited<T>> {
  context ??= newContext();
  if (!context) return await body(lock);
  const scope: Scope = { client, lock, tree, sharers: new Set(), isRunning: true };
  try {
    return await context.run([...currentScopes(), scope], () => body(lock));
  } finally {
    // Nested requests that the body did not await still need the lock.
    while (scope.sharers.size > 0) await Promise.allSettled(scope.sharers);
    scope.isRunning = false;
  }
}

/** Runs `body` under an enclosing lock. Returns undefined if the request needs a lock of its own. */
export function shareEnclosing<T>(
  client: Failover,
  inner: InnerRequest & { readonly reentrant?: boolean | undefined },
  body: Body<T>,
): Promise<Awaited<T>> | undefined {
  const { reentrant = false } = inner;
  if (reentrant && !builtin("async_hooks")) {
    throw invalidRequest('Option "reentrant" requires Node 20.16 or later, Deno or Bun.');
  }
  const scope = scopesOf(client).find(({ lock, tree }) =>
    (reentrant || lock.held) && isShared(outerLock(lock, tree), inner, reentrant)
  );
  return scope && runShared(scope, body);
}

async function runShared<T>({ lock, sharers }: Scope, body: Body<T>): Promise<Awaited<T>> {
  lock.assertHeld();
  const running = Promise.resolve(lock).then(body);
  sharers.add(running);
  try {
    const result = await running;
    lock.signal.throwIfAborted();
    return result;
  } finally {
    sharers.delete(running);
  }
}

/**
 * Throws `DEADLOCK` if a request could wait for an enclosing lock. It does so even without contention, so
 * that the application's tests find the mistake.
 */
export function checkNesting(
  client: Failover,
  names: string | readonly string[],
  options: Omit<InnerRequest, "names">,
): void {
  if (context?.getStore() === undefined) return;
  const inner = { ...options, names: [names].flat() };
  for (const { lock, tree } of scopesOf(client)) {
    const outer = outerLock(lock, tree);
    if (!lock.held || !canWaitFor(outer, inner, client.prefix)) continue;
    const advice = isCovered(outer, inner) ? "Use request() with reentrant: true to share it." : WIDEN_ADVICE;
    const message = `Deadlock: this request could wait for the enclosing lock on "${lock.name}". ${advice} ` +
      "If the body does not wait for this request, start it outside the body's async context.";
    throw new LockError({ code: "DEADLOCK", message });
  }
}

function newContext(): AsyncContext<readonly Scope[]> | undefined {
  const hooks = builtin("async_hooks");
  return hooks && new hooks.AsyncLocalStorage();
}
