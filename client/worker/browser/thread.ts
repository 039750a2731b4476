/**
 * Starts the thread of the renewal worker in browsers, in place of `../thread.ts`.
 *
 * @module
 */
import type { Report, Thread } from "../messages.ts";

/**
 * Starts the thread. Its program is beside this file, or at `program`.
 *
 * @throws {Error} without support for workers. `fail` reports a program that cannot be loaded.
 */
export function startThread(program: string | URL | undefined): Thread {
  const worker = program === undefined ? startOwn() : new Worker(program, { type: "module" });
  return {
    post: (order) => worker.postMessage(order),
    listen: (onMessage) => worker.addEventListener("message", ({ data }) => onMessage(data as Report)),
    fail(onError) {
      worker.addEventListener("error", (event) => {
        // Reported to the client alone.
        event.preventDefault();
        onError(new Error(event.message || "the worker could not be started"));
      });
    },
    end: () => worker.terminate(),
  };
}

function startOwn(): Worker {
  try {
    // Bundlers recognise this expression, and include the program.
    return new Worker(new URL("./distrilock_worker.ts", import.meta.url), { type: "module" });
  } catch (cause) {
    // A shared worker or a service worker can start none.
    if (typeof Worker === "undefined") throw new TypeError('Cannot have liveness "process": no Worker here');
    // A bundle that is not a module does not know its own address.
    const advice = "say in the option worker where it is, at the origin of the page";
    throw new TypeError(`Cannot find the program of the worker: ${advice}`, { cause });
  }
}
