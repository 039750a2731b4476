/**
 * Measures distrilock and its alternatives from a Node application. `docs/benchmarks.md` describes the method
 * and the options.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { compiledCore, dependenciesOf, javac } from "../clients/drivers/java.ts";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { NO_ETCDCTL } from "../support/etcd/etcd_operator.ts";
import { hasGo } from "../support/go.ts";
import { type ManagedHost, ManagedHosts } from "../support/etcd/managed_hosts.ts";
import { POSTGRES } from "../support/fencing/postgres_server.ts";
import { REDIS_SERVER } from "../support/fencing/redis_server.ts";
import { NO_POSTGRES } from "../support/postgres/server.ts";
import { hasTool } from "../support/tools.ts";
import type { Commands, Library, Workload } from "./application.ts";
import { measureHistoryQueries } from "./history.ts";
import {
  type Application,
  cpuMicros,
  HAS_ZOOKEEPER,
  memoryMb,
  ROOT,
  type Server,
  Testbed,
} from "./processes.ts";
import { comparisonTable, format, markdownTable, type Row, saveChart, saveSection } from "./report.ts";

const NEW_NAMES = { title: "64 tasks, a new name every time", tasks: 64, names: "new" } as const;
const CONNECTIONS = { ...NEW_NAMES, title: "64 connections", connections: 64 };
const ONE_TASK = { title: "1 task, a new name every time", tasks: 1, names: "new" } as const;
const WORKLOADS: readonly (Workload & { readonly title: string })[] = [
  { title: "64 tasks, one name each", tasks: 64, names: "own" },
  NEW_NAMES,
  ONE_TASK,
  { title: "16 tasks, one hot name", tasks: 16, names: "hot" },
];
/** These names have lock files. */
const PLAIN_WORKLOADS: typeof WORKLOADS = [
  { title: "64 tasks, one plain name each", tasks: 64, names: "ownPlain" },
  { title: "64 tasks, a new plain name every time", tasks: 64, names: "newPlain" },
];
const JAVA_LOCKS = 10_000;
const JAVA_OUTAGE_MS = 6_000;
const ROUNDS = 5;
/** Differences of a few percent show only if the systems alternate faster than the machine's speed varies. */
const FINE_SLICES = 5;
/** New processes get this many rounds to compile their hot code, and each later workload gets one. */
const WARM_UP_ROUNDS = 5;

/** The part of an {@link Application} that {@link measure} uses. */
interface System {
  readonly server: Server;
  call(command: "run", workload: Workload, ms: number): ReturnType<Commands["run"]>;
}

/** One run of a workload on one system. */
type Round = Awaited<ReturnType<Commands["run"]>> & { system: string; serverCpuMicros: number };

/**
 * Runs each workload in rounds that alternate between the systems, so that noise affects them equally.
 * `slices` divides each round into that many shorter ones.
 */
async function measure(
  systems: Record<string, System>,
  workloads = WORKLOADS,
  slices = 1,
): Promise<Row[]> {
  const rows: Row[] = [];
  for (const workload of workloads) {
    console.error(`… ${workload.title}`);
    const warmUpMs = roundMs * (rows.length === 0 ? WARM_UP_ROUNDS : 1);
    for (const application of Object.values(systems)) await application.call("run", workload, warmUpMs);
    const rounds: Round[] = [];
    for (let round = 0; round < ROUNDS * slices; round++) {
      for (const [system, application] of Object.entries(systems)) {
        const startMicros = cpuMicros(application.server);
        const result = await application.call("run", workload, roundMs / slices);
        rounds.push({ ...result, system, serverCpuMicros: cpuMicros(application.server) - startMicros });
      }
    }
    for (const [system, own] of Map.groupBy(rounds, ({ system }) => system)) {
      rows.push({ workload: workload.title, system, ...summarize(own) });
    }
  }
  return rows;
}

/**
 * CPU time is averaged over all rounds. The kernel reports it in steps of 10 ms, and a single round may or
 * may not contain a garbage collection or a write to the history.
 */
function summarize(rounds: readonly Round[]): Omit<Row, "workload" | "system"> {
  const total = (field: "count" | "cpuMicros" | "serverCpuMicros") =>
    rounds.reduce((sum, round) => sum + round[field], 0);
  const rates = rounds.map(({ count, elapsedMs }) => count * 1_000 / elapsedMs).sort((a, b) => a - b);
  return {
    perSecond: rates[Math.floor(rates.length / 2)]!,
    worstMs: Math.max(...rounds.map(({ worstMs }) => worstMs)),
    clientMicros: total("cpuMicros") / total("count"),
    serverMicros: total("serverCpuMicros") / total("count"),
  };
}

function start(bed: Testbed, library: Library, server: Server, build = current): Application {
  return bed.application(applicationPath, library, server, build);
}

async function startWithDaemon(bed: Testbed, flags: string[], build = current): Promise<Application> {
  return start(bed, "distrilock", await bed.daemon(build, [...flags, "--directory", bed.directory()]), build);
}

async function measureApplication(bed: Testbed): Promise<string> {
  const redis = await bed.redis();
  const main = { distrilock: await startWithDaemon(bed, []), redlock: start(bed, "redlock", redis) };
  const rows = await measure({
    ...main,
    "redlock, pipelined": start(bed, "pipelined-redlock", redis),
    "redis-semaphore": start(bed, "redis-semaphore", redis),
    PostgreSQL: start(bed, "pg", await bed.postgres()),
  });
  if (options.write) await saveChart(rows);
  return comparisonTable([...rows, ...await measure(main, PLAIN_WORKLOADS)], "redlock");
}

async function measureGo(bed: Testbed): Promise<string> {
  const path = await bed.buildGoApplication();
  const startGo = (library: string, server: Server) =>
    bed.program(path, [library, String(server.port)], library, server);
  const daemon = await bed.daemon(current, ["--directory", bed.directory()]);
  const rows = await measure({
    distrilock: startGo("distrilock", daemon),
    redsync: startGo("redsync", await bed.redis()),
  });
  return comparisonTable(rows, "redsync");
}

async function measureJava(bed: Testbed): Promise<string> {
  const libraries = `${await compiledCore()}:${await dependenciesOf(`${ROOT}tests/bench/java`)}`;
  const classPath = await javac([`${ROOT}tests/bench/java/Bench.java`], libraries);
  const startJava = (library: string, server: Server) =>
    bed.program("java", ["-cp", classPath, "Bench", library, String(server.port)], library, server);
  const [flags, redis] = [["--directory", bed.directory()], await bed.redis()];
  const daemon = await bed.daemon(current, flags);
  const systems = { distrilock: startJava("distrilock", daemon), Redisson: startJava("redisson", redis) };
  // The JVM needs longer than the others to compile its hot code.
  for (const system of Object.values(systems)) await system.call("run", NEW_NAMES, 15 * roundMs);
  const rows = await measure(systems);

  console.error("… holding locks through a restart");
  const [ours, theirs] = [startJava("distrilock", daemon), startJava("redisson", redis)];
  for (const holder of [theirs, ours]) await holder.call("hold", JAVA_LOCKS, 1, {});
  const threads = [await ours.call("threads")];
  await daemon[Symbol.asyncDispose]();
  await sleep(JAVA_OUTAGE_MS);
  threads.push(await ours.call("threads"));
  await bed.daemon(current, flags, daemon.port);
  // A release returns after 2 s even without a server, so let a session that has not resumed expire first.
  await sleep(30_000);
  threads.push(await ours.call("threads"));
  const held = markdownTable([`With ${JAVA_LOCKS.toLocaleString("en")} locks held`, "Result"], [
    ["Threads of the library", `${Math.max(...threads)} (Redisson: ${await theirs.call("threads")})`],
    [
      `Locks lost after SIGKILL and ${JAVA_OUTAGE_MS / 1_000} s of outage`,
      `${JAVA_LOCKS - await ours.call("resume")}`,
    ],
  ]);
  return `${comparisonTable(rows, "Redisson")}\n\n${held}`;
}

/** Starts daemons on an etcd of their own, with one member per daemon. */
async function startCluster(bed: Testbed, size: 1 | 3): Promise<Application> {
  const { urls, pids } = await bed.etcd(size);
  const daemons: Server[] = [];
  while (daemons.length < size) daemons.push(await bed.daemon(current, ["--etcd", urls]));
  const [port, ...otherPorts] = daemons.map((daemon) => daemon.port) as [number, ...number[]];
  return start(bed, "distrilock", {
    port,
    otherPorts,
    pids: [...pids, ...daemons.flatMap(({ pids }) => pids)],
  });
}

async function measureEtcd(): Promise<string> {
  const rows: Row[] = [];
  for (const size of [1, 3] as const) {
    await using bed = new Testbed();
    const systems = {
      distrilock: await startCluster(bed, size),
      "etcd's lock": start(bed, "etcd-lock", await bed.etcd(size)),
      ...size === 1 && HAS_ZOOKEEPER && { ZooKeeper: start(bed, "zookeeper", await bed.zooKeeper()) },
    };
    const workloads = size === 1
      ? [NEW_NAMES, CONNECTIONS, ...WORKLOADS.slice(2)]
      : [{ ...CONNECTIONS, title: "64 connections, three hosts" }];
    rows.push(...await measure(systems, workloads));
  }
  return comparisonTable(rows, "etcd's lock");
}

async function measurePostgres(bed: Testbed): Promise<string> {
  const database = await bed.postgres();
  const daemon = await bed.daemon(current, ["--postgres", database.url]);
  const systems = {
    distrilock: start(bed, "distrilock", { ...daemon, pids: [...daemon.pids, ...database.pids] }),
    "advisory locks": start(bed, "pg", await bed.postgres()),
    "a row per lock": start(bed, "pg-row", await bed.postgres()),
  };
  const rows = await measure(systems, [NEW_NAMES, CONNECTIONS, ...WORKLOADS.slice(2)]);
  return comparisonTable(rows, "advisory locks");
}

/** What can happen to the host that has both the active daemon and the etcd leader. */
const HOST_FAULTS = {
  "Handover (SIGTERM)": ({ daemon }: ManagedHost) => daemon.kill("SIGTERM"),
  "Host crash": (host: ManagedHost) => host.crash(),
  "Host freeze": ({ daemon, memberPid }: ManagedHost) =>
    [daemon.pid, memberPid].forEach((pid) => Deno.kill(pid, "SIGSTOP")),
};

/** Holds locks in 100 sessions through a fault, and returns the pause and the number of lost locks. */
async function survive(bed: Testbed, server: Server, count: number, fault: () => unknown): Promise<string[]> {
  const [holder, probe] = [start(bed, "distrilock", server), start(bed, "distrilock", server)];
  await holder.call("hold", count, 100, {});
  await probe.call("run", ONE_TASK, roundMs);
  const [{ worstMs }] = await Promise.all([probe.call("run", ONE_TASK, 15_000), sleep(1_000).then(fault)]);
  const lost = count - await holder.call("resume");
  return [count.toLocaleString("en"), `${(worstMs / 1_000).toFixed(1)} s`, lost.toLocaleString("en")];
}

async function surviveKill(
  store: "directory" | "postgres",
  count: number,
  hasStandby: boolean,
): Promise<string[]> {
  await using bed = new Testbed();
  const flags = [`--${store}`, store === "postgres" ? (await bed.postgres()).url : bed.directory()];
  const daemon = await bed.daemon(current, flags);
  const otherPorts = hasStandby ? [(await bed.daemon(current, flags)).port] : [];
  return await survive(bed, { ...daemon, otherPorts }, count, async () => {
    await daemon[Symbol.asyncDispose]();
    if (!hasStandby) await bed.daemon(current, flags, daemon.port);
  });
}

async function measureFailover(): Promise<string> {
  const rows: string[][] = [];
  const cases = [["Handover (SIGTERM)", 2_000], ["Host crash", 2_000], ["Host freeze", 2_000], [
    "Host crash",
    100_000,
  ]] as const;
  for (const [title, count] of cases) {
    console.error(`… ${title}`);
    await using bed = new Testbed();
    const cluster = bed.use(new ManagedHosts(bed.directory(), 3, [], { isTuned: false }));
    await cluster.start("--etcd-bootstrap");
    const host = await cluster.colocateLeaders();
    const otherPorts = cluster.hosts.filter((other) => other !== host).map(({ tcpPort }) => tcpPort);
    const server = { port: host.tcpPort, otherPorts, pids: [] };
    rows.push([title, ...await survive(bed, server, count, () => HOST_FAULTS[title](host))]);
  }
  rows.push(["PostgreSQL: SIGKILL, with a standby", ...await surviveKill("postgres", 2_000, true)]);
  rows.push(["Directory: SIGKILL, with a standby", ...await surviveKill("directory", 2_000, true)]);
  rows.push(["Directory: SIGKILL and restart", ...await surviveKill("directory", 100_000, false)]);
  return markdownTable(["Fault", "Locks held", "Pause", "Locks lost"], rows);
}

async function measureHistory(bed: Testbed): Promise<string> {
  const startDaemon = (size: string) =>
    bed.daemon(current, ["--directory", bed.directory(), "--history-size", size]);
  const [on, off] = [await startDaemon("256MB"), await startDaemon("off")];
  // One process drives both daemons, because two Node processes can differ by more than the history costs.
  const application = start(bed, "distrilock", { ...on, otherPorts: [off.port] });
  const atSecondDaemon = (command: "run", workload: Workload, ms: number) =>
    application.call(command, { ...workload, offset: 1 }, ms);
  const systems = { "history on": application, "history off": { server: off, call: atSecondDaemon } };
  const rows = await measure(systems, WORKLOADS, FINE_SLICES);
  return `${comparisonTable(rows, "history off")}\n\n${measureHistoryQueries(bed.directory())}`;
}

async function measureScale(bed: Testbed): Promise<string> {
  const flags = ["--locks-max", String(2 * lockCount + 1_000)];
  const fullFlags = [...flags, "--directory", bed.directory()];
  const daemon = await bed.daemon(current, fullFlags);
  const holder = start(bed, "distrilock", daemon);
  console.error(`… acquiring ${format(lockCount)} locks`);
  await holder.call("hold", lockCount, Math.ceil(lockCount / 10_000), { grace: "2m" });
  const systems = { empty: await startWithDaemon(bed, flags), full: start(bed, "distrilock", daemon) };
  const [empty, full] = await measure(systems, [NEW_NAMES]) as [Row, Row];
  const [residentMb, peakMb] = [memoryMb(daemon, "VmRSS"), memoryMb(daemon, "VmHWM")];
  await daemon[Symbol.asyncDispose]();
  const killedMs = performance.now();
  const elapsed = () => `${((performance.now() - killedMs) / 1_000).toFixed(1)} s`;
  const restarted = await bed.daemon(current, fullFlags, daemon.port);
  const ready = elapsed();
  const kept = await holder.call("resume");
  return markdownTable([`With ${lockCount.toLocaleString("en")} locks held`, "Result"], [
    ["Resident memory", `${format(residentMb)} MB (peak: ${format(peakMb)} MB)`],
    ["Locks/s", `${format(full.perSecond)} (empty: ${format(empty.perSecond)})`],
    ["Throughput relative to an empty server", (full.perSecond / empty.perSecond).toFixed(2)],
    ["Worst wait", `${format(full.worstMs)} ms (empty: ${format(empty.worstMs)} ms)`],
    ["Restart after SIGKILL, until ready", ready],
    ["Restart, until all holders have reconnected", elapsed()],
    ["Peak memory during the restart", `${format(memoryMb(restarted, "VmHWM"))} MB`],
    ["Locks lost", (lockCount - kept).toLocaleString("en")],
  ]);
}

/** Compares the working copy's client and daemon with those of `commit`. */
async function compareWith(commit: string, isOnPostgres: boolean): Promise<void> {
  const old = await workspace.build(commit);
  await using bed = new Testbed();
  const onPostgres = async (build: typeof old) =>
    start(bed, "distrilock", await bed.daemon(build, ["--postgres", (await bed.postgres()).url]), build);
  const systems = isOnPostgres
    ? { "working copy": await onPostgres(current), [commit]: await onPostgres(old) }
    : {
      "working copy": await startWithDaemon(bed, []),
      "working copy, history off": await startWithDaemon(bed, ["--history-size=off"]),
      [commit]: await startWithDaemon(bed, [], old),
    };
  const rows = await measure(systems, [...WORKLOADS, ...isOnPostgres ? [] : PLAIN_WORKLOADS], FINE_SLICES);
  console.log(`\n${comparisonTable(rows, commit)}\n`);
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
  { name: "postgres", run: measurePostgres, missing: NO_POSTGRES },
  { name: "etcd", run: measureEtcd, missing: NO_ETCD },
  { name: "failover", run: measureFailover, missing: NO_ETCD ?? NO_ETCDCTL ?? NO_POSTGRES },
  { name: "history", run: measureHistory, missing: undefined },
  { name: "scale", run: measureScale, missing: undefined },
];

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    against: { type: "string" },
    "round-ms": { type: "string" },
    locks: { type: "string", default: "1000000" },
    write: { type: "boolean", default: false },
  },
});
const roundMs = Number(options["round-ms"] ?? (options.against ? 400 : 1_000));
const lockCount = Number(options.locks);
const sections = positionals.length === 0
  ? SECTIONS
  : positionals.map((requested) =>
    SECTIONS.find(({ name }) => name === requested) ??
      fail(`Unknown section "${requested}". Expected one of: ${SECTIONS.map(({ name }) => name).join(", ")}.`)
  );
if (!(roundMs > 0 && lockCount > 0)) fail("--round-ms and --locks must be positive numbers.");
if (options.against && (options.write || positionals.some((name) => name !== "postgres"))) {
  fail('--against cannot be combined with --write, or with another section than "postgres".');
}

await using workspace = new Testbed();
const [current, applicationPath] = await Promise.all([workspace.build(), workspace.installApplication()]);
if (options.against) await compareWith(options.against, positionals.length > 0);
else {
  for (const { name, run, missing } of sections) {
    await using bed = new Testbed();
    const text = missing ? `Skipped: ${missing}` : await run(bed);
    console.log(`\n${name}\n\n${text}\n`);
    if (options.write && !missing) await saveSection(name, text);
  }
}
