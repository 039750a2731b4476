/**
 * AbortSignal helpers. Callbacks share one event listener per signal, because Node prints a leak warning
 * above 10 listeners.
 *
 * @module
 */

// Polyfill `Symbol.asyncDispose` for browsers and sandboxes (Jest 29) that lack it. The application's
// polyfill may load too late, and every disposable class imports this module. The key matches esbuild's
// fallback.
if (!Symbol.asyncDispose) Reflect.set(Symbol, "asyncDispose", Symbol.for("Symbol.asyncDispose"));

/** The functions to call when one signal aborts. */
class Listeners extends Set<() => void> {
  handleEvent(): void {
    for (const run of this) run();
  }
}

const LISTENERS = new WeakMap<AbortSignal, Listeners>();

/** Calls `run` when the signal aborts, unless it is already aborted. Returns an unsubscribe function. */
export function onAbort(signal: AbortSignal | undefined, run: () => void): () => void {
  // JavaScript callers may pass null, which `fetch` also accepts.
  if (!signal) return () => {};
  const listeners = LISTENERS.get(signal) ?? new Listeners();
  LISTENERS.set(signal, listeners.add(run));
  // Adding the same listener again has no effect.
  signal.addEventListener("abort", listeners);
  return () => {
    listeners.delete(run);
    // A signal with a listener is not garbage-collected.
    if (listeners.size === 0) signal.removeEventListener("abort", listeners);
  };
}

/** Returns a child controller that aborts when `signal` does. Abort the child to remove its listener. */
export function childController(signal: AbortSignal | undefined): AbortController {
  const controller = new AbortController();
  if (signal?.aborted) controller.abort(signal.reason);
  else onAbort(controller.signal, onAbort(signal, () => controller.abort(signal!.reason)));
  return controller;
}

/**
 * Runs `check` before each `signal.aborted` or `throwIfAborted()`, so that expiry is detected even when a
 * blocked event loop delays timers. Runs `onThrow` when `throwIfAborted()` throws.
 */
export function checkWhenRead(signal: AbortSignal, check: () => void, onThrow?: () => void): void {
  const isAborted = () => {
    check();
    return Reflect.get(AbortSignal.prototype, "aborted", signal);
  };
  const throwIfAborted = () => {
    if (!isAborted()) return;
    onThrow?.();
    throw signal.reason;
  };
  Object.defineProperties(signal, {
    aborted: { get: isAborted },
    throwIfAborted: { value: throwIfAborted },
  });
}
