/**
 * Entry point of the renewal worker for browsers.
 *
 * @module
 */
import { WORKER_CLOCK } from "../../clock.ts";
import { unsupported } from "../../transport/transport.ts";
import { webSocketOpener } from "../../transport/websocket.ts";
import type { WorkerCommand, WorkerReport } from "../messages.ts";
import { RenewalWorker } from "../renewals.ts";

/** The part of a worker's global object that is used here. */
interface WorkerScope {
  postMessage(message: WorkerReport): void;
  addEventListener(type: "message", listener: (event: { readonly data: WorkerCommand }) => void): void;
}

const scope = globalThis as unknown as WorkerScope;

new RenewalWorker({
  port: {
    post: (report) => scope.postMessage(report),
    listen: (onMessage) => scope.addEventListener("message", ({ data }) => onMessage(data)),
  },
  // Avoid `dialer`: its dynamic import splits the worker into chunks, which Vite before version 8 rejects.
  dialWith: () => (address, signal) => {
    return address.protocol.startsWith("ws")
      ? Promise.resolve(webSocketOpener(address, signal))
      : Promise.reject(unsupported("this runtime does not support TCP sockets"));
  },
  clock: WORKER_CLOCK,
});
