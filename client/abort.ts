/**
 * Calls functions when a signal aborts, with a single event listener for each signal: Node warns of a leak
 * from the eleventh listener on.
 *
 * @module
 */

// Here, since all that is disposable imports this. Some browsers and sandboxes (jest 29) lack the symbol, and
// a program's own polyfill may come after the library. The key is the one that esbuild falls back to.
if (!Symbol.asyncDispose) Reflect.set(Symbol, "asyncDispose", Symbol.for("Symbol.asyncDispose"));

/** The functions to call when one signal aborts. */
class Listeners extends Set<() => void> {
  handleEvent(): void {
    for (const run of this) run();
  }
}

const LISTENERS = new WeakMap<AbortSignal, Listeners>();

/**
 * Calls `run` when the signal aborts, but not if it has aborted already. Returns a function that removes
 * `run`.
 */
export function onAbort(signal: AbortSignal | undefined, run: () => void): () => void {
  // Plain JavaScript may pass null, as to `fetch`.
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

/** Returns a controller that also aborts with the signal. It listens to that until it is aborted itself. */
export function abortingWith(signal: AbortSignal | undefined): AbortController {
  const controller = new AbortController();
  if (signal?.aborted) controller.abort(signal.reason);
  else onAbort(controller.signal, onAbort(signal, () => controller.abort(signal!.reason)));
  return controller;
}

/** Calls `check` whenever the state of the signal is read: a busy program may run no timers. */
export function checkWhenRead(signal: AbortSignal, check: () => void): void {
  const isAborted = () => {
    check();
    return Reflect.get(AbortSignal.prototype, "aborted", signal);
  };
  const throwIfAborted = () => {
    if (isAborted()) throw signal.reason;
  };
  Object.defineProperties(signal, {
    aborted: { get: isAborted },
    throwIfAborted: { value: throwIfAborted },
  });
}
