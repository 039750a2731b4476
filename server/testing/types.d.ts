/**
 * The public API of `@distrilock/client/testing`.
 *
 * @module
 */
import type { Client, ConnectOptions } from "@distrilock/client";

/** A lock server inside this process. Disposal calls {@link TestServer.close}. */
export interface TestServer extends AsyncDisposable {
  /**
   * Returns a regular client, with the options and defaults of `connect()`. The options `ca`, `webSocket`,
   * `liveness` and `worker` have no effect, and every access key is accepted.
   *
   * @throws {ConnectionError} if the server is closed, or an outage lasts for `connectTimeout`.
   */
  connect(options?: ConnectOptions): Promise<Client>;
  /**
   * Breaks the locks that are held on `name`, which must include the client's `prefix`. Resolves once their
   * signals have aborted with a `LockLostError`. During an outage, holders find out when they reconnect.
   *
   * @throws {LockError} `NOT_HELD` if nobody holds the name.
   */
  loseLock(name: string): Promise<void>;
  /**
   * Drops all connections and refuses new ones until {@link TestServer.endOutage}. Resolves once the clients
   * have noticed. Each client loses its locks unless it reconnects within its grace period.
   */
  startOutage(): Promise<void>;
  /** Accepts connections again. Clients reconnect at their next retry. */
  endOutage(): void;
  /** Closes the server and all its clients. Safe to call repeatedly. */
  close(): Promise<void>;
}

/**
 * Creates an empty server that runs the real lock table and sessions in memory, without ports or files.
 * Fencing tokens start at 1. If you use fake timers, install them first.
 *
 * ```ts ignore
 * const server = createTestServer();
 * const client = await server.connect();
 * const lock = await client.acquire("invoice/42");
 * await server.loseLock("invoice/42");
 * console.log(lock.signal.aborted); // true
 * await server.close();
 * ```
 */
export function createTestServer(): TestServer;
