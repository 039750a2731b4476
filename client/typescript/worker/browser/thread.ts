/**
 * Starts the thread of the renewal worker in browsers, in place of `../thread.ts`.
 *
 * @module
 */
import type { Thread, WorkerReport } from "../messages.ts";

/**
 * Starts the worker from `script`, or from the bundled script by default. Load errors are reported through
 * `onFailure`.
 *
 * @throws {Error} if workers are not supported.
 */
export function startThread(script: string | URL | undefined): Thread {
  const worker = script === undefined ? startBundled() : new Worker(script, { type: "module" });
  return {
    post: (command) => worker.postMessage(command),
    listen: (onMessage) => worker.addEventListener("message", ({ data }) => onMessage(data as WorkerReport)),
    onFailure(onError) {
      worker.addEventListener("error", (event) => {
        // Keep the error from also reaching the page's global error handler.
        event.preventDefault();
        onError(new Error(event.message || "the worker could not be started"));
      });
    },
    end: () => worker.terminate(),
  };
}

function startBundled(): Worker {
  try {
    // Bundlers recognise this exact pattern and include the worker script.
    return new Worker(new URL("./distrilock_worker.ts", import.meta.url), { type: "module" });
  } catch (cause) {
    // Shared workers and service workers cannot start workers.
    if (typeof Worker === "undefined") {
      throw new TypeError('Option liveness: "process" requires the Worker API.');
    }
    // `import.meta.url` is unavailable in a bundle that is not an ES module.
    const advice = "Set the worker option to its URL, on the same origin as the page.";
    throw new TypeError(`Worker script not found. ${advice}`, { cause });
  }
}
