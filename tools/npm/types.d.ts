/**
 * The public API of the npm package `distrilock`.
 *
 * @module
 */
/// <reference lib="esnext.disposable" />

/** Options of {@link startServer}. */
export interface ServerOptions {
  /** Additional flags for `distrilock serve`, such as `["--allow-origin", "http://localhost:5173"]`. */
  readonly args?: readonly string[] | undefined;
}

/** A running server. Disposal calls {@link Server.stop}. */
export interface Server extends AsyncDisposable {
  /** The address for `connect()` and `DISTRILOCK_SERVER`, such as `distrilock://127.0.0.1:40123`. */
  readonly url: string;
  /** The origin of the HTTP API, WebSocket and the web UI, such as `http://127.0.0.1:40124`. */
  readonly httpUrl: string;
  /** Stops the server without waiting for lock holders, and deletes its data. Safe to call repeatedly. */
  stop(): Promise<void>;
}

/**
 * Starts a disposable server on free loopback ports, with its data in a temporary directory. The server
 * ignores `DISTRILOCK_*` environment variables and never outlives the calling process.
 *
 * ```ts ignore
 * import { connect } from "@distrilock/client";
 * import { startServer } from "distrilock";
 *
 * await using server = await startServer();
 * await using client = await connect(server.url);
 * ```
 *
 * @throws {Error} with `code` `"RUNTIME_UNAVAILABLE"` if Deno cannot run on this system, or `"START_FAILED"`
 * and the server's output if the server exits during startup.
 */
export function startServer(options?: ServerOptions): Promise<Server>;
