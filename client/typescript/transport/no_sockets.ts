/**
 * Browser stub for `sockets.ts`, selected by the `browser` field of the npm package.
 *
 * @module
 */
import type { OpenTransport } from "./transport.ts";

/** Returns a function that always rejects. */
export function socketOpener({ protocol, host }: URL): OpenTransport {
  const message =
    `Browsers and edge runtimes cannot open TCP connections to ${protocol}//${host}. Use a ws:// or wss:// address.`;
  // Importing `unsupported` would make bundlers emit an extra shared chunk.
  return () => Promise.reject(Object.assign(new Error(message), { code: "UNSUPPORTED" }));
}
