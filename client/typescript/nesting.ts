/**
 * Nested locks: decides how a request relates to the locks that enclose it, and implements `reentrant` for
 * `Client.request`. The server is not involved. See `docs/internals/design/clients.md#nested-locks`.
 *
 * @module
 */
import { invalidRequest, LockBusyError, LockError } from "./errors.ts";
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
  const isHeld = (name: string) => outer.names.some((held) => held === name || (tree && isBelow(name, held)));
  return any > 0 && names.filter(isHeld).length >= any;
}

/** Whether `inner` cannot be granted until `outer` is released. */
export function isBlocked(outer: OuterLock, inner: InnerRequest): boolean {
  const { names, any = names.length, slots, take = 1 } = inner;
  const mode = parseMode(inner.mode ?? "EX");
  if (!mode || compatible(outer.mode, mode)) return false;
  if (slots && outer.slotCount > 0 && outer.slotCount + take <= slots) return false;
  const tree = inner.tree && outer.tree;
  const isFree = (name: string) =>
    !outer.names.some((held) => held === name || (tree && (isBelow(name, held) || isBelow(held, name))));
  return names.filter(isFree).length < any;
}

function isBelow(path: string, ancestor: string): boolean {
  return path.startsWith(`${ancestor}/`);
}

/** The advice for a request that an enclosing lock blocks but does not cover. */
export const WIDEN_ADVICE = "Acquire all the names in the outer lock, in the strongest mode needed.";

/** Runs while a lock is held. */
export type Body<T> = (lock: Lock) => T | PromiseLike<T>;

/** The lock of one reentrant `request`. */
interface Scope {
  readonly client: Failover;
  readonly lock: Lock;
  readonly tree: boolean | undefined;
  /** The running bodies that share the lock. Empty once the lock is about to be released. */
  readonly bodies: Set<Promise<unknown>>;
}

/** How long a reentrant request waits before it warns about a missing flag on the outer call. */
const WARN_AFTER_MS = 3_000;
const reentrantLocks = new WeakSet<Lock>();
const warnedClients = new WeakSet<Failover>();

/** Created on first use, because tracking async context slows down every promise in Node 20 and 22. */
let context: AsyncContext<readonly Scope[]> | undefined;

/**
 * Runs `body` under an enclosing reentrant lock of `client` that covers `inner`. If there is none, calls
 * `request` to run the body under a new lock.
 */
export async function requestReentrant<T>(
  client: Failover,
  inner: InnerRequest,
  body: Body<T>,
  request: (body: Body<T>) => Promise<Awaited<T>>,
): Promise<Awaited<T>> {
  const storage = context ??= newContext();
  // A timer inherits the context of the body that set it, and can fire after that body has finished.
  const scopes = (storage.getStore() ?? []).filter(({ bodies }) => bodies.size > 0);
  const find = (test: typeof isCovered) =>
    scopes.find((scope) => scope.client === client && test(outerLock(scope.lock, scope.tree), inner));
  const covering = find(isCovered);
  if (covering) {
    covering.lock.assertHeld();
    const result = await runIn(covering, body);
    covering.lock.signal.throwIfAborted();
    return result;
  }
  const blocking = find(isBlocked)?.lock;
  if (blocking?.held) {
    const message = `Deadlock: an enclosing request holds "${blocking.name}". ${WIDEN_ADVICE}`;
    throw new LockError({ code: "DEADLOCK", message });
  }
  const cancelWarning = client.clock.after(WARN_AFTER_MS, () => {
    const hint = !warnedClients.has(client) && missingFlagHint(client, inner);
    if (!hint) return;
    warnedClients.add(client);
    builtin("process")?.emitWarning(`distrilock: A reentrant request is still waiting. ${hint}`);
  });
  let isGranted = false;
  return await request(async (lock) => {
    isGranted = true;
    cancelWarning();
    reentrantLocks.add(lock);
    const scope: Scope = { client, lock, tree: inner.tree, bodies: new Set() };
    try {
      return await storage.run([...scopes, scope], () => runIn(scope, body));
    } finally {
      // Nested requests that the body did not await still need the lock.
      while (scope.bodies.size > 0) await Promise.allSettled(scope.bodies);
    }
  }).catch((error) => {
    cancelWarning();
    const isBusy = !isGranted && error instanceof LockBusyError;
    const hint = isBusy && missingFlagHint(client, inner);
    throw hint ? new LockBusyError({ ...error, message: `${error.message} ${hint}` }) : error;
  });
}

/**
 * Returns advice if one of the client's own non-reentrant locks blocks `inner`. Such a lock has no async
 * context and may belong to an unrelated task, so the request cannot be rejected as a deadlock.
 */
function missingFlagHint({ sessions }: Failover, inner: InnerRequest): string | undefined {
  const locks: Lock[] = [];
  for (const session of sessions) session.locks.forEach((lock) => locks.push(lock));
  const own = locks.find((lock) => !reentrantLocks.has(lock) && isBlocked(outerLock(lock), inner));
  return own && `This client holds "${own.name}" without "reentrant". ` +
      "If the calls are nested, pass reentrant: true to the outer request too.";
}

async function runIn<T>({ lock, bodies }: Scope, body: Body<T>): Promise<Awaited<T>> {
  const running = Promise.resolve(lock).then(body);
  bodies.add(running);
  try {
    return await running;
  } finally {
    bodies.delete(running);
  }
}

function newContext(): AsyncContext<readonly Scope[]> {
  const hooks = builtin("async_hooks");
  if (hooks) return new hooks.AsyncLocalStorage();
  throw invalidRequest('Option "reentrant" requires Node 20.16 or later, Deno or Bun.');
}
