/**
 * Starts the renewal worker in Node, Deno and Bun. The `browser` field of the npm package replaces this
 * module with `browser/thread.ts`.
 *
 * @module
 */
import process from "node:process";
import { Worker } from "node:worker_threads";
import type { Thread, WorkerReport } from "./messages.ts";

/**
 * Starts the worker from `script`, or from the bundled script by default. Load errors are reported through
 * `onFailure`.
 *
 * @throws {TypeError} if `script` is neither a URL nor a path.
 */
export function startThread(script: string | URL | undefined): Thread {
  const worker = script === undefined ? startBundled() : new Worker(toWorkerLocation(script));
  return {
    post: (command) => worker.postMessage(command),
    listen: (onMessage: (report: WorkerReport) => void) => void worker.on("message", onMessage),
    onFailure(onError) {
      worker.on("error", (error) => {
        // Each runtime words the "module not found" error differently.
        const isMissing = script === undefined && /find module|module ?not ?found/i.test(String(error));
        onError(isMissing ? notFound(error) : error);
      });
      // A worker can exit without an error event, which would leave the client waiting forever.
      worker.on("exit", (code) => onError(new Error(`the worker exited with code ${code}`)));
    },
    unref: () => worker.unref(),
    end: () => void worker.terminate(),
  };
}

function startBundled(): Worker {
  try {
    // Workers inherit `--input-type`, which is invalid for a script file. Drop all flags in that case,
    // because some of the others cannot be passed to a worker explicitly.
    const execArgv = process.execArgv?.some((flag) => flag.startsWith("--input-type")) ? [] : undefined;
    // Bundlers recognise this exact pattern and include the worker script.
    return new Worker(new URL("./distrilock_worker.ts", import.meta.url), { execArgv });
  } catch (cause) {
    // Node's error already names the missing permission.
    if (Object(cause).code === "ERR_ACCESS_DENIED") throw cause;
    // `import.meta.url` is unavailable in a bundle that is not an ES module.
    throw notFound(cause);
  }
}

function notFound(cause: unknown): TypeError {
  const message = "Worker script not found. Set the worker option to its path or URL.";
  return new TypeError(message, { cause });
}

/** Converts a `file:` string to a URL, because Node treats every string as a path. */
function toWorkerLocation(script: string | URL): string | URL {
  return String(script).startsWith("file:") ? new URL(script) : script;
}
