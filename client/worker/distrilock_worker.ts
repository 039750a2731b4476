/**
 * The program of the renewal worker for Node, Deno and Bun. A bundle looks for it by this name among its own
 * files, where `worker.js` may be a program of the user.
 *
 * @module
 */
import { parentPort } from "node:worker_threads";
import { dialer } from "../address.ts";
import { STEADY_CLOCK } from "../clock.ts";
import { RenewalWorker } from "./renewals.ts";

const port = parentPort!;

new RenewalWorker({
  port: {
    post: (report) => port.postMessage(report),
    listen: (onMessage) => void port.on("message", onMessage),
  },
  dialWith: dialer,
  clock: STEADY_CLOCK,
});
