/**
 * Times every feature through every interface that has it, at a usual size and at ten times that size.
 *
 * @module
 */
import { runProgram } from "../clients/typescript/runtimes/toolbox.ts";
import { findProgram } from "../support/fencing/program.ts";
import type { Workload } from "./application.ts";
import type { Feature } from "./features.ts";
import { measure, type System } from "./measure.ts";
import { type Application, type Build, ROOT, type Testbed } from "./processes.ts";
import { format, formatRatio, markdownTable, perSecond, quantile, ratios } from "./report.ts";
import { daemonOf, type Server, wholeOf } from "./servers.ts";

export const CONSUL = findProgram("consul");

interface Column {
  /** Names the feature, and what its size counts. */
  readonly title: string;
  readonly feature: Feature;
  /** The usual size. */
  readonly size: number;
  /** Whether the size is the number of concurrent tasks. Other columns have one task. */
  readonly isTasks?: true;
}

const COLUMNS: readonly Column[] = [
  { title: "Lock, 1 task", feature: "lock", size: 1, isTasks: true },
  { title: "Lock, 64 tasks", feature: "lock", size: 64, isTasks: true },
  { title: "Lease, 64 tasks", feature: "lease", size: 64, isTasks: true },
  { title: "3 names", feature: "names", size: 3 },
  { title: "Tree, 3 levels", feature: "tree", size: 3 },
  { title: "5 of 10 slots at once", feature: "semaphore", size: 10 },
  { title: "1 of 1,000 slots, half held", feature: "slot", size: 1_000 },
  { title: "Value, 100 B", feature: "value", size: 100 },
  { title: "One of 10 jobs", feature: "job", size: 10 },
  { title: "Leader, 20 B", feature: "leader", size: 20 },
  { title: "1 watch", feature: "watch", size: 1 },
  { title: "List of 1,000", feature: "list", size: 1_000 },
];

interface Interface {
  readonly name: string;
  readonly system: System;
  readonly features: readonly Feature[];
  /** For a peer, the interface that it is compared with. */
  readonly peerOf?: string;
  /** How many tasks stand for 64. */
  readonly manyTasks?: number;
}

const IN_EVERY_LIBRARY: readonly Feature[] = ["lock", "lease", "names", "semaphore", "job", "leader"];
const ALL: readonly Feature[] = [...IN_EVERY_LIBRARY, "tree", "value", "watch", "list"];
const IN_PYTHON: readonly Feature[] = [...IN_EVERY_LIBRARY, "value", "watch"];
const IN_CLI = ALL.filter((feature) => feature !== "watch");

/** The server and the libraries of one commit. */
interface Version {
  readonly build: Build;
  readonly startGo: (server: Server) => System;
  readonly startJava: (server: Server) => System;
}

export interface InterfacesOptions {
  readonly current: Version;
  /** Another commit, whose interfaces replace the peers. */
  readonly against: (Version & { readonly name: string }) | undefined;
  readonly applicationPath: string;
  readonly roundMs: number;
  /** Selects the cells whose text `INTERFACE: COLUMN` matches. */
  readonly selection: RegExp;
}

/** Starts the interfaces of one version, each followed by its peers if there are any. */
async function startInterfaces(
  bed: Testbed,
  { build, startGo, startJava }: Version,
  { applicationPath, against }: InterfacesOptions,
): Promise<{ readonly interfaces: Interface[]; readonly holder: Application }> {
  const daemon = daemonOf(await bed.daemon(build));
  const web = { ...daemon, port: daemon.httpPort! };
  const node = (library: Parameters<Testbed["application"]>[1], server: Server, client = build.client) =>
    bed.application(applicationPath, library, server, { ...build, client });
  const [cwd, source] = [bed.directory(), `${ROOT}tests/bench/python`];
  await runProgram("python3", ["-m", "pip", "install", "--target=.", `-r${source}/requirements.txt`], {
    cwd,
  });
  const python = (library: string, style: string, server: Server) => {
    const args = [`PYTHONPATH=${cwd}:${build.root}/client/python`, "python3", `${source}/application.py`];
    return bed.program("env", [...args, library, style, String(server.port)], library, server);
  };
  // Earlier commits have no semaphore of 10,000 slots.
  const inTypeScript: readonly Feature[] = against ? ALL : [...ALL, "slot"];
  const ours: Interface[] = [
    { name: "TypeScript", system: node("distrilock", daemon), features: inTypeScript },
    { name: "WebSocket", system: node("websocket", web), features: inTypeScript },
    { name: "HTTP", system: node("http", web), features: ALL.filter((feature) => feature !== "lease") },
    { name: "Python", system: python("distrilock", "threads", daemon), features: IN_PYTHON, manyTasks: 16 },
    { name: "asyncio", system: python("distrilock", "asyncio", daemon), features: IN_PYTHON },
    { name: "Go", system: startGo(daemon), features: IN_EVERY_LIBRARY },
    { name: "Java", system: startJava(daemon), features: IN_EVERY_LIBRARY },
    { name: "CLI", system: node("cli", daemon, await bed.installCli(build)), features: IN_CLI, manyTasks: 2 },
  ];
  const holder = node("distrilock", daemon);
  if (against) return { interfaces: ours, holder };
  const [redis, consul] = [await bed.redis(), await bed.consul(CONSUL!)];
  const etcd = wholeOf(await bed.deploy({ store: "etcd", servers: 0, etcd: { members: 1 } }));
  const peer = (name: string, peerOf: string, system: System, manyTasks = 64): Interface => {
    return { name, peerOf, system, features: ["lock"], manyTasks };
  };
  const interfaces = withPeers(ours, [
    peer("TCP", "WebSocket", node("distrilock", daemon)),
    peer("etcd's gateway", "HTTP", node("etcd-gateway", etcd)),
    peer("redis-py", "Python", python("redis-py", "threads", redis), 16),
    peer("redis-py, asyncio", "asyncio", python("redis-py", "asyncio", redis)),
    peer("consul lock", "CLI", node("consul", consul, CONSUL), 2),
    peer("etcdctl lock", "CLI", node("etcdctl", etcd), 2),
  ]);
  return { interfaces, holder };
}

function withPeers(ours: readonly Interface[], peers: readonly Interface[]): Interface[] {
  return ours.flatMap((own) => [own, ...peers.filter(({ peerOf }) => peerOf === own.name)]);
}

export async function measureInterfaces(bed: Testbed, options: InterfacesOptions): Promise<string> {
  const { against } = options;
  const current = await startInterfaces(bed, options.current, options);
  const other = against && await startInterfaces(bed, against, options);
  const asPeer = (each: Interface) => ({
    ...each,
    name: `${each.name} of ${against!.name}`,
    peerOf: each.name,
  });
  const interfaces = other ? withPeers(current.interfaces, other.interfaces.map(asPeer)) : current.interfaces;
  const holders = other ? [current.holder, other.holder] : [current.holder];
  // Compilers need longer than a round's warm-up.
  const warming = Object.values(systemsFor(interfaces, COLUMNS[1]!, 1, options.selection));
  for (const system of warming) await system.call("run", { tasks: 1, names: "new" }, 2 * options.roundMs);
  const cells = new Map(interfaces.map(({ name }) => [name, COLUMNS.map(() => [] as string[])]));
  for (const [index, column] of COLUMNS.entries()) {
    for (const factor of [1, 10]) {
      const systems = systemsFor(interfaces, column, factor, options.selection);
      if (Object.keys(systems).length === 0) continue;
      for (const holder of column.feature === "list" ? holders : []) {
        await holder.call("hold", column.size * (factor === 1 ? 1 : 9), 1, {});
      }
      const workload = { title: `${column.title} × ${factor}`, tasks: 1, names: "new" } as const;
      const rows = await measure(systems, [workload], { roundMs: options.roundMs / 5, slices: 1 });
      for (const row of rows) {
        const { peerOf } = interfaces.find(({ name }) => name === row.system)!;
        const ours = rows.find(({ system }) => system === peerOf);
        cells.get(row.system)![index]!.push(
          ours ? formatRatio(quantile(ratios(ours, row), 0.5)) : format(perSecond(row)),
        );
      }
    }
  }
  return markdownTable(
    ["Calls/s", ...COLUMNS.map(({ title }) => title)],
    interfaces.map(({ name, peerOf }) => [
      peerOf ? `÷ ${name}` : `**${name}**`,
      ...cells.get(name)!.map((sizes) => sizes.join(" / ")),
    ]),
  );
}

/** Returns the interfaces that have a column's feature, each of which then runs it at its own size. */
function systemsFor(
  interfaces: readonly Interface[],
  { title, feature, size, isTasks }: Column,
  factor: number,
  selection: RegExp,
): Record<string, System> {
  const systems: Record<string, System> = {};
  for (const { name, peerOf = name, system, features, manyTasks = 64 } of interfaces) {
    const tasks = isTasks ? factor * (size === 64 ? manyTasks : size) : 1;
    if (!features.includes(feature) || !selection.test(`${peerOf}: ${title}`)) continue;
    const workload: Workload = { tasks, names: "new", feature, size: size * factor };
    systems[name] = { server: system.server, call: (command, _, ms) => system.call(command, workload, ms) };
  }
  return systems;
}
