/**
 * Entry point of the renewal worker for Node, Deno and Bun. The file name is distinctive because bundles load
 * it by name, and `worker.js` could collide with an application file.
 *
 * @module
 */
import { parentPort } from "node:worker_threads";
import { dialer } from "../address.ts";
import { WORKER_CLOCK } from "../clock.ts";
import { RenewalWorker } from "./renewals.ts";

const port = parentPort!;

new RenewalWorker({
  port: {
    post: (report) => port.postMessage(report),
    listen: (onMessage) => void port.on("message", onMessage),
  },
  dialWith: dialer,
  clock: WORKER_CLOCK,
});
