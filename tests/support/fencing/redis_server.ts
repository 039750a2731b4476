/**
 * A private Redis server. Listens on a Unix socket to avoid port conflicts.
 *
 * @module
 */
import { createClient } from "@redis/client";
import { findProgram, startServer } from "./program.ts";

/** The server binary (Debian package `redis-server`), if installed. */
export const REDIS_SERVER = findProgram("redis-server") ?? findProgram("valkey-server");

/** A running server. */
export interface RedisServer extends AsyncDisposable {
  readonly pid: number;
  /** Opens a connection, which closes with the server. */
  connect(): Promise<ReturnType<typeof createClient>>;
}

/** Starts a server in a directory. `flags` override the defaults. */
export async function startRedis(directory: string, flags: readonly string[] = []): Promise<RedisServer> {
  await using stack = new AsyncDisposableStack();
  const path = `${directory}/redis.sock`;
  const args = ["--port", "0", "--unixsocket", path, "--save", "", "--dir", directory, ...flags];
  const { pid } = stack.use(
    await startServer(REDIS_SERVER!, args, { ready: /ready to accept connections/i, signal: "SIGTERM" }),
  );
  const all = stack.move();
  return {
    pid,
    async connect() {
      const client = createClient({ socket: { path, reconnectStrategy: false, tls: false } });
      await client.connect();
      all.defer(() => client.close());
      return client as ReturnType<typeof createClient>;
    },
    [Symbol.asyncDispose]: () => all.disposeAsync(),
  };
}
