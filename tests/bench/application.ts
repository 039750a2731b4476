/**
 * The benchmarked application: a Node process that runs empty critical sections through one lock library.
 * Reads one JSON command per line, and prints one result for each.
 *
 * Arguments: the library, the servers' ports, and the path of the packed distrilock client or of a CLI.
 *
 * @module
 */
import { createRequire } from "node:module";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client, ConnectOptions, Lock } from "../../client/mod.ts";
import {
  clientFeatures,
  cliFeatures,
  etcdGatewayFeatures,
  type Feature,
  type Features,
  httpFeatures,
  run,
} from "./features.ts";
import { HttpClient } from "./http_client.ts";
import { openEtcdLock, openZooKeeper, type Section } from "./lock_services.ts";

export interface Workload {
  readonly tasks: number;
  readonly names: keyof typeof NAMES;
  /** The tasks take turns on this many connections, which take turns on the servers. Default: 1. */
  readonly connections?: number;
  /** The index of the first of those connections. Default: 0. */
  readonly offset?: number;
  /** Whether each lock has a connection of its own, which is closed afterwards. */
  readonly reconnects?: boolean;
  /**
   * Uses this feature of one of the {@link INTERFACES}, instead of a lock of one of the {@link LIBRARIES}.
   */
  readonly feature?: Feature;
  readonly size?: number;
}

export type Library = keyof typeof LIBRARIES | keyof typeof INTERFACES;
export type Commands = typeof COMMANDS;

const [library, portList, clientPath] = process.argv.slice(2) as [string, string, string];
const ports = portList.split(",").map(Number);
const port = ports[0]!;
const require = createRequire(import.meta.url);
const HOST = "127.0.0.1";
/** The retry delay of libraries that poll. redlock's default of 200 ms would inflate its waits. */
const RETRY_MS = 10;
/** The default limit. */
const LOCKS_PER_SESSION = 10_000;

const body = async () => {};
const openRedis = (options = {}) => new (require("ioredis").Redis)(port, HOST, options);

/** All connections of a workload share one pool, because PostgreSQL limits their number. */
let sharedPool: ReturnType<typeof require>;
function openPool() {
  const address = { host: HOST, port, user: "distrilock", password: "test-password", database: "locks" };
  return sharedPool ??= new (require("pg").Pool)({ ...address, max: 64, idleTimeoutMillis: 0 });
}

function openRedlock(enableAutoPipelining: boolean): Section {
  const options = { retryCount: -1, retryDelay: RETRY_MS, retryJitter: RETRY_MS / 2 };
  const redlock = new (require("redlock").default)([openRedis({ enableAutoPipelining })], options);
  return (name) => redlock.using([name], 10_000, body);
}

/** Opens a client that knows all servers, and prefers the one at `index`. */
function openClient(index: number, options: ConnectOptions = {}): Promise<Client> {
  const urls = ports.map((_, offset) => `distrilock://${HOST}:${ports[(index + offset) % ports.length]}`);
  return require(clientPath).connect(urls, options);
}

const LIBRARIES = {
  async distrilock(index: number): Promise<Section> {
    const client = await openClient(index);
    return Object.assign((name: string) => client.request(name, body), { close: () => client.close() });
  },
  redlock: () => openRedlock(false),
  "pipelined-redlock": () => openRedlock(true),
  "redis-semaphore"(): Section {
    const [{ Mutex }, redis] = [require("redis-semaphore"), openRedis()];
    const section = async (name: string) => {
      const mutex = new Mutex(redis, name, { acquireTimeout: 60_000, retryInterval: RETRY_MS });
      await mutex.acquire();
      await body();
      await mutex.release();
    };
    return Object.assign(section, { close: () => redis.quit() });
  },
  pg(): Section {
    const pool = openPool();
    const call = (name: string) => ({ name, text: `SELECT ${name}(hashtextextended($1, 0))` });
    return async (name) => {
      const connection = await pool.connect();
      await connection.query(call("pg_advisory_lock"), [name]);
      await body();
      await connection.query(call("pg_advisory_unlock"), [name]);
      connection.release();
    };
  },
  /** Takes a row unless it is still locked, and then lets it expire, as ShedLock does. */
  async "pg-row"(): Promise<Section> {
    const pool = openPool();
    await pool.query("CREATE TABLE IF NOT EXISTS locks (name text PRIMARY KEY, until timestamptz NOT NULL)");
    const acquire = {
      name: "acquire",
      text: "INSERT INTO locks VALUES ($1, now() + '30 s') " +
        "ON CONFLICT (name) DO UPDATE SET until = excluded.until WHERE locks.until <= now()",
    };
    const release = { name: "release", text: "UPDATE locks SET until = now() WHERE name = $1" };
    return async (name) => {
      while ((await pool.query(acquire, [name])).rowCount === 0) await sleep(RETRY_MS);
      await body();
      await pool.query(release, [name]);
    };
  },
  "etcd-lock": () => openEtcdLock(HOST, port),
  zookeeper: () => openZooKeeper(HOST, port),
};

function overHttp(featuresOf: (http: HttpClient) => Features): [Features, () => unknown] {
  const http = new HttpClient(HOST, port);
  return [featuresOf(http), () => http.close()];
}

function overClient(client: Client): [Features, () => unknown] {
  return [clientFeatures(client), () => client.close()];
}

/** Each opens an interface, and returns its features and a function that closes it. */
const INTERFACES = {
  distrilock: async () => overClient(await openClient(0)),
  websocket: async () =>
    overClient(await require(clientPath).connect(`ws://${HOST}:${port}`, { webSocket: require("ws") })),
  http: () => overHttp(httpFeatures),
  "etcd-gateway": () => overHttp(etcdGatewayFeatures),
  cli: () => [cliFeatures(clientPath, `${HOST}:${port}`), body],
  consul: () => [
    { lock: () => (name) => run(clientPath, "lock", `-http-addr=${HOST}:${port}`, name, "true") },
    body,
  ],
  etcdctl: () => [
    { lock: () => (name) => run("etcdctl", `--endpoints=${HOST}:${port}`, "lock", name, "true") },
    body,
  ],
} satisfies Record<string, () => [Features, () => unknown] | Promise<[Features, () => unknown]>>;

let prepared: { readonly key: string; readonly section: Section; readonly close: () => unknown } | undefined;

/** Each workload gets new connections, so that its watches do not outlive it. */
async function sectionOf(feature: Feature, size: number): Promise<Section> {
  const key = `${feature} ${size}`;
  if (prepared?.key === key) return prepared.section;
  await prepared?.close();
  const [features, close] = await INTERFACES[library as keyof typeof INTERFACES]();
  prepared = { key, section: await (features as Features)[feature]!(size), close };
  return prepared.section;
}

function openLibrary(index: number): Section | Promise<Section> {
  return LIBRARIES[library as keyof typeof LIBRARIES](index);
}

function concurrently<T>(count: number, task: (index: number) => Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length: count }, (_, index) => task(index)));
}

let serial = 0;
const NAMES = {
  own: (task: number) => `task/${task}`,
  new: () => `order/${serial++}`,
  hot: () => "hot",
  ownPlain: (task: number) => `task-${task}`,
  newPlain: () => `order-${serial++}`,
};
const sections: Section[] = [];
/** The locks that `hold` acquired, by client. */
const held: Lock[][] = [];

async function onNewConnection(name: string, task: number): Promise<void> {
  const section = await openLibrary(0);
  await section(name, task);
  await section.close!();
}

const COMMANDS = {
  /** Runs a workload for `ms`. */
  async run({ tasks, names, connections = 1, offset = 0, reconnects, feature, size }: Workload, ms: number) {
    if (feature) sections[0] = await sectionOf(feature, size!);
    while (sections.length < offset + connections) sections.push(await openLibrary(sections.length));
    const [startMs, startCpu] = [performance.now(), process.cpuUsage()];
    let [count, worstMs] = [0, 0];
    await concurrently(tasks, async (task) => {
      const section = reconnects ? onNewConnection : sections[offset + task % connections]!;
      for (let nowMs = performance.now(); nowMs < startMs + ms; count++) {
        const calledMs = nowMs;
        await section(NAMES[names](task), task);
        nowMs = performance.now();
        worstMs = Math.max(worstMs, nowMs - calledMs);
      }
    });
    const { user, system } = process.cpuUsage(startCpu);
    return { count, worstMs, elapsedMs: performance.now() - startMs, cpuMicros: user + system };
  },
  /** Acquires `count` locks, divided among `sessions`, and keeps them. */
  async hold(count: number, sessions: number, options: ConnectOptions) {
    const share = Math.ceil(count / sessions);
    for (let first = 0; first < count; first += share) {
      const client = await openClient(held.length, options);
      const acquire = () => client.acquire(`held/${serial++}`);
      held.push(await concurrently(Math.min(share, count - first), acquire));
    }
    return count;
  },
  /**
   * Acquires `count` locks or leases from 64 tasks. Both last a minute, beyond which a directory would sync
   * them.
   */
  async fill(count: number, kind: "lock" | "lease") {
    const open = (index: number) => openClient(index, { grace: "1m" });
    const clients = await concurrently(Math.ceil(count / LOCKS_PER_SESSION), open);
    let next = 0;
    await concurrently(64, async () => {
      while (next < count) {
        const [client, name] = [clients[Math.floor(next / LOCKS_PER_SESSION)]!, `held/${next++}`];
        await (kind === "lock" ? client.acquire(name) : client.lease(name, { ttl: "1m" }));
      }
    });
    return count;
  },
  /** Waits until every holder has resumed or lost its session. Returns the number of locks still held. */
  async resume() {
    await Promise.all(held.map(([lock]) => lock!.verify()));
    return held.flat().filter((lock) => lock.held).length;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...args] = JSON.parse(line) as [keyof Commands, ...unknown[]];
  console.log(JSON.stringify(await Reflect.apply(COMMANDS[command], undefined, args)));
}
process.exit();
