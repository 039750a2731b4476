/**
 * Starts the benchmarked servers on loopback: daemon configurations from this or another commit, and the
 * installed alternatives.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { EtcdCluster, NO_ETCD } from "../support/etcd_cluster.ts";
import { POSTGRES, startPostgres } from "../support/fencing/postgres_server.ts";
import { type ServerProcess, startServer } from "../support/fencing/program.ts";
import { REDIS_SERVER, startRedis } from "../support/fencing/redis_server.ts";
import type { ProtocolName, Workload } from "./load.ts";
import { freePorts } from "../support/ports.ts";

export interface Server extends AsyncDisposable, Pick<Workload, "pids" | "ports"> {
  readonly httpPorts?: readonly number[];
}

/** A server configuration. */
interface Kind {
  /** The column heading. */
  readonly title: string;
  /** Overrides the case's protocol. */
  readonly wire?: ProtocolName;
  /** The reason this server is unavailable, if any. */
  readonly missing?: string | undefined;
  /** `root` is the source tree to run a daemon from. */
  readonly start: (root: string) => Promise<Server>;
}

/** Raises the limits to fit the largest case. */
const DAEMON_FLAGS = ["--log-level", "info", "--locks-per-session-max", "100000"];
const NO_REDIS = REDIS_SERVER ? undefined : "Redis is not installed (Debian: redis-server)";
const NO_POSTGRES = POSTGRES ? undefined : "PostgreSQL is not installed (Debian: postgresql)";

const KINDS = {
  directory: { title: "directory", start: (root) => startDaemons(root, { count: 1 }) },
  standalone: {
    title: "`--standalone`",
    start: (root) => startDaemons(root, { count: 1, flags: ["--standalone"] }),
  },
  "two daemons": { title: "two daemons", start: (root) => startDaemons(root, { count: 2 }) },
  etcd: { title: "daemon on etcd", missing: NO_ETCD, start: (root) => startOnEtcd(root) },
  "bare etcd": { title: "etcd, put + delete", wire: "etcd", missing: NO_ETCD, start: () => startOnEtcd() },
  runtime: { title: "bare runtime", wire: "text", start: startRuntime },
  redis: { title: "Redis", wire: "redis", missing: NO_REDIS, start: startRedisPeer },
  "safe redis": { title: "Redis, safe", wire: "redis, safe", missing: NO_REDIS, start: startRedisPeer },
  postgres: { title: "PostgreSQL", wire: "postgres", missing: NO_POSTGRES, start: startPostgresPeer },
} as const satisfies Readonly<Record<string, Kind>>;

export type ServerName = keyof typeof KINDS;

/** All kinds of servers, by name. */
export const SERVERS: Readonly<Record<ServerName, Kind>> = KINDS;

/** Starts daemons that share one directory. */
async function startDaemons(
  root: string,
  { count, flags = [] }: { readonly count: number; readonly flags?: readonly string[] },
): Promise<Server> {
  await using stack = new AsyncDisposableStack();
  const directory = temporary(stack);
  const store = flags.includes("--etcd") ? [] : ["--directory", directory];
  const started: ServerProcess[] = [];
  for (let index = 0; index < count; index++) {
    const ports = ["--address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"];
    const args = [
      "run",
      "-A",
      "--no-check",
      "--quiet",
      `--config=${root}/deno.json`,
      `${root}/server/main.ts`,
    ];
    started.push(
      stack.use(
        await startServer(Deno.execPath(), [...args, ...ports, ...store, ...DAEMON_FLAGS, ...flags], {
          ready: /daemon\.ready.*\n/,
          signal: "SIGKILL",
        }),
      ),
    );
  }
  const ports = (kind: string) =>
    started.map(({ said }) => Number(new RegExp(`"${kind}":"127\\.0\\.0\\.1:(\\d+)"`).exec(said)![1]));
  return serve(stack, { pids: started.map(({ pid }) => pid), ports: ports("tcp"), httpPorts: ports("http") });
}

/** Starts an etcd member. With `root`, also starts a daemon on it and targets the daemon. */
async function startOnEtcd(root?: string): Promise<Server> {
  await using stack = new AsyncDisposableStack();
  const { urls } = stack.use(await EtcdCluster.start({ members: 1 }));
  if (root === undefined) return serve(stack, { pids: [], ports: [Number(new URL(urls).port)] });
  const daemon = stack.use(await startDaemons(root, { count: 1, flags: ["--etcd", urls] }));
  return serve(stack, { pids: daemon.pids, ports: daemon.ports });
}

async function startRuntime(): Promise<Server> {
  await using stack = new AsyncDisposableStack();
  const program = fileURLToPath(new URL("echo.ts", import.meta.url));
  const { pid, said } = stack.use(
    await startServer(Deno.execPath(), ["run", "--quiet", "--allow-net", program], {
      ready: /port \d+\n/,
      signal: "SIGKILL",
    }),
  );
  return serve(stack, { pids: [pid], ports: [Number(said.trim().slice("port ".length))] });
}

async function startRedisPeer(): Promise<Server> {
  await using stack = new AsyncDisposableStack();
  const ports = freePorts(1);
  const flags = ["--port", String(ports[0]), "--bind", "127.0.0.1", "--maxclients", "11000"];
  const { pid } = stack.use(await startRedis(temporary(stack), flags));
  return serve(stack, { pids: [pid], ports });
}

async function startPostgresPeer(): Promise<Server> {
  await using stack = new AsyncDisposableStack();
  const ports = freePorts(1);
  const settings = ["listen_addresses=127.0.0.1", `port=${ports[0]}`, "max_locks_per_transaction=1024"];
  const { pid } = stack.use(await startPostgres(temporary(stack), settings));
  return serve(stack, { pids: [pid], ports });
}

function temporary(stack: AsyncDisposableStack): string {
  const path = Deno.makeTempDirSync({ prefix: "distrilock-bench-" });
  stack.defer(() => Deno.remove(path, { recursive: true }));
  return path;
}

function serve(stack: AsyncDisposableStack, server: Omit<Server, keyof AsyncDisposable>): Server {
  const all = stack.move();
  return { ...server, [Symbol.asyncDispose]: () => all.disposeAsync() };
}
