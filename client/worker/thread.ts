/**
 * Starts the thread of the renewal worker in Node, Deno and Bun. Bundles for browsers use `browser/thread.ts`
 * instead: the field `browser` of the npm package says so.
 *
 * @module
 */
import process from "node:process";
import { Worker } from "node:worker_threads";
import type { Report, Thread } from "./messages.ts";

/**
 * Starts the thread. Its program is beside this file, or at `program`.
 *
 * @throws {TypeError} for a program that is neither a URL nor a path. `fail` reports one that cannot be
 * loaded.
 */
export function startThread(program: string | URL | undefined): Thread {
  const worker = program === undefined ? startOwn() : new Worker(placeOf(program));
  return {
    post: (order) => worker.postMessage(order),
    listen: (onMessage: (report: Report) => void) => void worker.on("message", onMessage),
    fail(onError) {
      worker.on("error", (error) => {
        // Each runtime has its own words for that.
        const isMissing = program === undefined && /find module|module ?not ?found/i.test(String(error));
        onError(isMissing ? notFound(error) : error);
      });
      // Some ends cause no error event. Without this the client would wait for ever.
      worker.on("exit", (code) => onError(new Error(`the worker ended with code ${code}`)));
    },
    end: () => void worker.terminate(),
  };
}

function startOwn(): Worker {
  try {
    // A worker inherits this flag, which is for the text of a program only. It may not be given all others.
    const execArgv = process.execArgv?.some((flag) => flag.startsWith("--input-type")) ? [] : undefined;
    // Bundlers recognise this expression, and include the program.
    return new Worker(new URL("./distrilock_worker.ts", import.meta.url), { execArgv });
  } catch (cause) {
    // Node's own words name the permission that is missing.
    if (Object(cause).code === "ERR_ACCESS_DENIED") throw cause;
    // A bundle that is not a module does not know its own address.
    throw notFound(cause);
  }
}

function notFound(cause: unknown): TypeError {
  const message = "Cannot find the program of the worker: say in the option worker where it is";
  return new TypeError(message, { cause });
}

/** Node takes strings as paths, also those that begin with `file:`. */
function placeOf(program: string | URL): string | URL {
  return String(program).startsWith("file:") ? new URL(program) : program;
}
