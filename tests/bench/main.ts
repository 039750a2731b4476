/**
 * Measures distrilock and its alternatives from a Node application. `docs/benchmarks.md` describes the method
 * and the options.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { dependenciesOf, javac } from "../clients/drivers/java.ts";
import { buildBurst, BURST_CLIENTS, BURST_COUNTS } from "../support/daemon/gob_burst.ts";
import type { LoopbackSpec } from "../support/deployment/loopback/loopback.ts";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { NO_ETCDCTL } from "../support/etcd/etcd_operator.ts";
import { hasGo } from "../support/go.ts";
import { REDIS_SERVER } from "../support/fencing/redis_server.ts";
import { NO_POSTGRES, POSTGRES } from "../support/postgres/server.ts";
import { hasTool } from "../support/tools.ts";
import type { Library, Workload } from "./application.ts";
import { measureHistoryQueries } from "./history.ts";
import { CONSUL, measureInterfaces } from "./interfaces.ts";
import { measureLeases } from "./leases.ts";
import { measure as measureAt, type System, type TitledWorkload } from "./measure.ts";
import { type Application, type Build, HAS_ZOOKEEPER, ROOT, Testbed } from "./processes.ts";
import {
  comparisonTable,
  format,
  markdownTable,
  perSecond,
  type Row,
  saveChart,
  saveSection,
  withSpread,
} from "./report.ts";
import { countCommits, countWalBytes, daemonOf, memoryMb, type Server, wholeOf } from "./servers.ts";

const NEW_NAMES = { title: "64 tasks, a new name every time", tasks: 64, names: "new" } as const;
const CONNECTIONS = { ...NEW_NAMES, title: "64 connections", connections: 64 };
const ONE_TASK = { title: "1 task, a new name every time", tasks: 1, names: "new" } as const;
const FOUR_TASKS = { ...ONE_TASK, title: "4 tasks, a new name every time", tasks: 4 };
const HOT_NAME = { title: "16 tasks, one hot name", tasks: 16, names: "hot" } as const;
const RECONNECTING = { ...ONE_TASK, title: "Connect, lock and close", reconnects: true };
const WORKLOADS: readonly TitledWorkload[] = [
  { title: "64 tasks, one name each", tasks: 64, names: "own" },
  NEW_NAMES,
  ONE_TASK,
  HOT_NAME,
];
/** These names have lock files. */
const PLAIN_WORKLOADS: readonly TitledWorkload[] = [
  { title: "64 tasks, one plain name each", tasks: 64, names: "ownPlain" },
  { title: "64 tasks, a new plain name every time", tasks: 64, names: "newPlain" },
];
const DATABASE_WORKLOADS = [NEW_NAMES, CONNECTIONS, FOUR_TASKS, ONE_TASK, HOT_NAME];
const JAVA_LOCKS = 10_000;
const JAVA_OUTAGE_MS = 6_000;
const IDLE_SESSIONS = 200;
const IDLE_MS = 15_000;
const BURSTS = 5;
/** Differences of a few percent show only if the systems alternate faster than the machine's speed varies. */
const FINE_SLICES = 5;

function measure(
  systems: Record<string, System>,
  workloads = WORKLOADS,
  slices = options.against ? FINE_SLICES : 1,
): Promise<Row[]> {
  const selected = workloads.filter(({ title }) => new RegExp(options.workloads).test(title));
  return measureAt(systems, selected, { roundMs, slices });
}

function start(bed: Testbed, library: Library, server: Server, build = current): Application {
  return bed.application(applicationPath, library, server, build);
}

async function startWithDaemon(bed: Testbed, flags: string[], build = current): Promise<Application> {
  return start(bed, "distrilock", daemonOf(await bed.daemon(build, flags)), build);
}

/** Starts daemons on a new database, whose processes count as the server's too. */
async function startOn(bed: Testbed, spec: LoopbackSpec, build: Build): Promise<Application> {
  return start(bed, "distrilock", wholeOf(await bed.deploy({ ...spec, root: build.root })), build);
}

/** Starts the same database without daemons, for a library that takes its locks there. */
async function startPeerOn(bed: Testbed, spec: LoopbackSpec, library: Library): Promise<Application> {
  return start(bed, library, wholeOf(await bed.deploy({ ...spec, servers: 0 })));
}

/** Starts distrilock and its peers. With `--against`, the other commit is the only peer. */
async function lineUp(
  ours: (build: Build) => Promise<Application>,
  peers: () => Promise<Record<string, Application>>,
): Promise<Record<string, Application>> {
  return {
    distrilock: await ours(current),
    ...other ? { [options.against!]: await ours(other) } : await peers(),
  };
}

async function measureApplication(bed: Testbed): Promise<string> {
  const systems = await lineUp((build) => startWithDaemon(bed, [], build), async () => {
    const redis = await bed.redis();
    const postgres = wholeOf(await bed.deploy({ store: "postgres", servers: 0 }));
    return {
      "redis-semaphore": start(bed, "redis-semaphore", redis),
      redlock: start(bed, "redlock", redis),
      "redlock, pipelined": start(bed, "pipelined-redlock", redis),
      PostgreSQL: start(bed, "pg", { ...postgres, countCommits: undefined }),
    };
  });
  const first = (count: number) => Object.fromEntries(Object.entries(systems).slice(0, count));
  const rows = await measure(systems);
  if (options.write) await saveChart(rows);
  rows.push(...await measure(first(3), PLAIN_WORKLOADS), ...await measure(first(2), [RECONNECTING]));
  return comparisonTable(rows);
}

/** Times the slowest response in a burst of the original's clients, at servers that have just started. */
async function measureBurst(outer: Testbed): Promise<string> {
  const burst = await buildBurst(outer.directory());
  const times = builds.map(([name, build]) => ({ name, build, slowestMs: [] as number[] }));
  for (let round = 0; round < BURSTS; round++) {
    for (const { build, slowestMs } of times) {
      await using bed = new Testbed();
      const { servers: [active, standby] } = await bed.deploy({
        store: "directory",
        servers: 2,
        root: build.root,
      });
      const result = await burst(active!.tcpPort, standby!.tcpPort);
      deepEqual(result.counts, BURST_COUNTS);
      slowestMs.push(result.slowestMs);
    }
  }
  const rows = times.map((
    { name, slowestMs },
  ) => [name, withSpread(slowestMs), format(Math.max(...slowestMs))]);
  return markdownTable(
    [`${format(BURST_CLIENTS)} clients at once`, "Slowest response, ms", "Worst run"],
    rows,
  );
}

type Starter = (library: string, server: Server) => Application;

async function goStarter(bed: Testbed, build = current): Promise<Starter> {
  const path = await bed.buildGoApplication(build);
  return (library, server) => bed.program(path, [library, String(server.port)], library, server);
}

async function javaStarter(bed: Testbed, { root } = current): Promise<Starter> {
  const sources = [
    `${root}/client/java/src/main/java/distrilock/*.java`,
    `${ROOT}tests/bench/java/Bench.java`,
  ];
  const classPath = await javac(sources, await dependenciesOf(`${ROOT}tests/bench/java`));
  return (library, server) =>
    bed.program("java", ["-cp", classPath, "Bench", library, String(server.port)], library, server);
}

async function measureFeatures(bed: Testbed): Promise<string> {
  const libraries = async (build: Build) => {
    const [startGo, startJava] = [await goStarter(bed, build), await javaStarter(bed, build)];
    return {
      build,
      startGo: (server: Server) => startGo("distrilock", server),
      startJava: (server: Server) => startJava("distrilock", server),
    };
  };
  return await measureInterfaces(bed, {
    current: await libraries(current),
    against: other && { name: options.against!, ...await libraries(other) },
    applicationPath,
    roundMs,
    selection: new RegExp(options.workloads),
  });
}

async function measureGo(bed: Testbed): Promise<string> {
  const startGo = await goStarter(bed);
  const daemon = daemonOf(await bed.daemon(current));
  const rows = await measure({
    distrilock: startGo("distrilock", daemon),
    redsync: startGo("redsync", await bed.redis()),
  });
  return comparisonTable(rows);
}

async function measureJava(bed: Testbed): Promise<string> {
  const startJava = await javaStarter(bed);
  const [server, redis] = [await bed.daemon(current), await bed.redis()];
  const daemon = daemonOf(server);
  const systems = { distrilock: startJava("distrilock", daemon), Redisson: startJava("redisson", redis) };
  // The JVM needs longer than the others to compile its hot code.
  for (const system of Object.values(systems)) await system.call("run", NEW_NAMES, 15 * roundMs);
  const rows = await measure(systems);

  console.error("… holding locks through a restart");
  const [ours, theirs] = [startJava("distrilock", daemon), startJava("redisson", redis)];
  for (const holder of [theirs, ours]) await holder.call("hold", JAVA_LOCKS, 1, {});
  const threads = [await ours.call("threads")];
  await server.kill();
  await sleep(JAVA_OUTAGE_MS);
  threads.push(await ours.call("threads"));
  await server.launch();
  // A release returns after 2 s even without a server, so let a session that has not resumed expire first.
  await sleep(30_000);
  threads.push(await ours.call("threads"));
  const held = markdownTable(
    [`With ${JAVA_LOCKS.toLocaleString("en")} locks held`, "Result"],
    [
      ["Threads of the library", `${Math.max(...threads)} (Redisson: ${await theirs.call("threads")})`],
      [
        `Locks lost after SIGKILL and ${JAVA_OUTAGE_MS / 1_000} s of outage`,
        `${JAVA_LOCKS - await ours.call("resume")}`,
      ],
    ],
  );
  return `${comparisonTable(rows)}\n\n${held}`;
}

async function measureEtcd(): Promise<string> {
  const rows: Row[] = [];
  for (const size of [1, 3] as const) {
    await using bed = new Testbed();
    const spec = { store: "etcd", servers: size, etcd: { members: size } } as const;
    const systems = await lineUp(
      (build) => startOn(bed, spec, build),
      async () => ({
        "etcd's lock": await startPeerOn(bed, spec, "etcd-lock"),
        ...size === 1 && HAS_ZOOKEEPER && { ZooKeeper: start(bed, "zookeeper", await bed.zooKeeper()) },
      }),
    );
    const threeHosts = { ...CONNECTIONS, title: "64 connections, three hosts" };
    rows.push(...await measure(systems, size === 1 ? DATABASE_WORKLOADS : [threeHosts]));
  }
  return comparisonTable(rows);
}

async function measurePostgres(bed: Testbed, hasReplica: boolean): Promise<string> {
  const postgres = { replication: hasReplica ? "synchronous" : undefined } as const;
  const spec = { store: "postgres", servers: 1, postgres } as const;
  const systems = await lineUp((build) => startOn(bed, spec, build), async () => ({
    "advisory locks": await startPeerOn(bed, spec, "pg"),
    "a row per lock": await startPeerOn(bed, spec, "pg-row"),
  }));
  return comparisonTable(
    await measure(systems, hasReplica ? [NEW_NAMES, FOUR_TASKS, ONE_TASK] : DATABASE_WORKLOADS),
  );
}

/** Counts what PostgreSQL has to write for sessions that each hold a lock, and do nothing else. */
async function measureIdle(): Promise<string> {
  const rows: string[][] = [];
  for (const [name, build] of builds) {
    await using bed = new Testbed();
    const deployment = await bed.deploy({ store: "postgres", servers: 1, root: build.root });
    await start(bed, "distrilock", wholeOf(deployment), build).call("hold", IDLE_SESSIONS, IDLE_SESSIONS, {});
    const read = async () => [await countCommits(deployment), await countWalBytes(deployment)] as const;
    const before = await sleep(IDLE_MS / 3).then(read);
    const after = await sleep(IDLE_MS).then(read);
    const rate = (index: 0 | 1) => (after[index] - before[index]) * 1_000 / IDLE_MS;
    rows.push([name, format(rate(0)), format(rate(1) * 86_400 / 1e6)]);
  }
  return markdownTable([`${IDLE_SESSIONS} idle sessions`, "Commits/s", "WAL, MB a day"], rows);
}

async function measureHistory(bed: Testbed): Promise<string> {
  const cost = await compareHistory(bed, "directory");
  return `${cost}\n\n${measureHistoryQueries(bed.directory())}`;
}

function measurePostgresHistory(bed: Testbed): Promise<string> {
  return compareHistory(bed, "postgres");
}

/** Compares two daemons that each have a new store, with the default history and with none. */
async function compareHistory(bed: Testbed, store: "directory" | "postgres"): Promise<string> {
  const startDaemon = async (...flags: string[]) =>
    daemonOf((await bed.deploy({ store, servers: 1 }, flags)).servers[0]!);
  const [on, off] = [await startDaemon(), await startDaemon("--history-size", "off")];
  // One process drives both daemons, because two Node processes can differ by more than the history costs.
  const application = start(bed, "distrilock", { ...on, otherPorts: [off.port] });
  const atSecondDaemon = (command: "run", workload: Workload, ms: number) =>
    application.call(command, { ...workload, offset: 1 }, ms);
  const systems = { "history on": application, "history off": { server: off, call: atSecondDaemon } };
  return comparisonTable(await measure(systems, WORKLOADS, FINE_SLICES));
}

async function measureScale(bed: Testbed): Promise<string> {
  const flags = ["--locks-max", String(2 * lockCount + 1_000)];
  const server = await bed.daemon(current, flags);
  const daemon = daemonOf(server);
  const holder = start(bed, "distrilock", daemon);
  console.error(`… acquiring ${format(lockCount)} locks`);
  await holder.call("hold", lockCount, Math.ceil(lockCount / 10_000), { grace: "2m" });
  const systems = { empty: await startWithDaemon(bed, flags), full: start(bed, "distrilock", daemon) };
  const [empty, full] = await measure(systems, [NEW_NAMES]) as [Row, Row];
  const [residentMb, peakMb] = [memoryMb(daemon, "VmRSS"), memoryMb(daemon, "VmHWM")];
  await server.kill();
  const killedMs = performance.now();
  const elapsed = () => `${((performance.now() - killedMs) / 1_000).toFixed(1)} s`;
  await server.launch();
  const ready = elapsed();
  const kept = await holder.call("resume");
  return markdownTable(
    [`With ${lockCount.toLocaleString("en")} locks held`, "Result"],
    [
      ["Resident memory", `${format(residentMb)} MB (peak: ${format(peakMb)} MB)`],
      ["Locks/s", `${format(perSecond(full))} (empty: ${format(perSecond(empty))})`],
      ["Throughput relative to an empty server", format(perSecond(full) / perSecond(empty))],
      ["Worst wait", `${format(full.worstMs)} ms (empty: ${format(empty.worstMs)} ms)`],
      ["Restart after SIGKILL, until ready", ready],
      ["Restart, until all holders have reconnected", elapsed()],
      ["Peak memory during the restart", `${format(memoryMb(daemonOf(server), "VmHWM"))} MB`],
      ["Locks lost", (lockCount - kept).toLocaleString("en")],
    ],
  );
}

function fail(message: string): never {
  console.error(message);
  Deno.exit(2);
}

const NO_PEERS = "Redis or PostgreSQL is not installed (Debian: redis-server, postgresql)";
const SECTIONS = [
  { name: "application", run: measureApplication, missing: REDIS_SERVER && POSTGRES ? undefined : NO_PEERS },
  {
    name: "go",
    run: measureGo,
    missing: REDIS_SERVER && hasGo(26) ? undefined : "Redis or Go 1.26 is not installed",
  },
  {
    name: "java",
    run: measureJava,
    missing: REDIS_SERVER && hasTool("mvn") ? undefined : "Redis or Maven is not installed",
  },
  {
    name: "interfaces",
    run: measureFeatures,
    missing: REDIS_SERVER && CONSUL && hasGo(26) && hasTool("mvn")
      ? NO_ETCD ?? NO_ETCDCTL
      : "Redis, Consul, Go 1.26 or Maven is not installed",
  },
  { name: "burst", run: measureBurst, missing: hasTool("go") ? undefined : "Go is not installed" },
  { name: "postgres", run: (bed: Testbed) => measurePostgres(bed, false), missing: NO_POSTGRES },
  { name: "replica", run: (bed: Testbed) => measurePostgres(bed, true), missing: NO_POSTGRES },
  { name: "idle", run: measureIdle, missing: NO_POSTGRES },
  { name: "etcd", run: measureEtcd, missing: NO_ETCD },
  { name: "history", run: measureHistory, missing: undefined },
  { name: "postgres-history", run: measurePostgresHistory, missing: NO_POSTGRES },
  { name: "leases", run: () => measureLeases(builds, applicationPath), missing: undefined },
  { name: "scale", run: measureScale, missing: undefined },
];
/** The sections that can compare two commits. */
const COMPARING = ["application", "interfaces", "burst", "postgres", "replica", "idle", "etcd", "leases"];

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    against: { type: "string" },
    workloads: { type: "string", default: "" },
    "round-ms": { type: "string" },
    locks: { type: "string", default: "1000000" },
    write: { type: "boolean", default: false },
  },
});
const roundMs = Number(options["round-ms"] ?? (options.against ? 400 : 1_000));
const lockCount = Number(options.locks);
const sections = positionals.length === 0
  ? SECTIONS.slice(0, options.against ? 1 : undefined)
  : positionals.map((requested) =>
    SECTIONS.find(({ name }) => name === requested) ??
      fail(`Unknown section "${requested}". Expected one of: ${SECTIONS.map(({ name }) => name).join(", ")}.`)
  );
if (!(roundMs > 0 && lockCount > 0)) fail("--round-ms and --locks must be positive numbers.");
if (options.write && (options.against || options.workloads)) {
  fail("--write cannot be combined with --against or --workloads.");
}
if (options.against && positionals.some((name) => !COMPARING.includes(name))) {
  fail(`--against works only for these sections: ${COMPARING.join(", ")}.`);
}

await using workspace = new Testbed();
const [current, other, applicationPath] = await Promise.all([
  workspace.build(),
  options.against ? workspace.build(options.against) : undefined,
  workspace.installApplication(),
]);
const builds = Object.entries<Build>({ distrilock: current, ...other && { [options.against!]: other } });
for (const { name, run, missing } of sections) {
  await using bed = new Testbed();
  const text = missing ? `Skipped: ${missing}` : await run(bed);
  console.log(`\n${name}\n\n${text}\n`);
  if (options.write && !missing) await saveSection(name, text, roundMs);
}
