/**
 * The faults that a run injects.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { runRepair } from "../../server/cli/repair.ts";
import { readConfig } from "../../server/config/config.ts";
import { SYSTEM_CLOCK } from "../../server/runtime/clock.ts";
import { repairKv } from "../../server/store/kv/repair.ts";
import { pathOf } from "../../server/store/directory/local/owner.ts";
import { latestTermOf } from "../../server/store/directory/nfs/terms.ts";
import type { Random } from "../support/model/environment.ts";
import type { Cluster, StoreKind } from "./cluster.ts";
import type { Disk, Inode } from "./disk.ts";
import {
  failOverAsynchronously,
  failOverLosslessly,
  failOverWithSlowSurvivor,
  switchOver,
} from "./failovers.ts";
import { allowLoss, chunksOf, type Context, intactJobs, untilCounted } from "./losses.ts";
import { Host, Process } from "./world.ts";

interface Fault {
  readonly name: string;
  /** Default: all stores. */
  readonly stores?: readonly StoreKind[];
  /** Default: true. */
  readonly appliesTo?: (cluster: Cluster) => boolean;
  /** Whether the fault can cost a session with a grace period its locks even if it is brief. */
  readonly isSevere?: true;
  /** Whether sessions with a grace period survive the fault in a cluster, however long it lasts. */
  readonly isSurvivable?: true;
  /** How often the fault is chosen. Default: 1. */
  readonly weight?: number;
  /** Whether no other fault may begin until `inject` has resolved. */
  readonly isExclusive?: true;
  inject(context: Context): unknown;
}

const FILE_STORES = ["directory", "nfs", "local"] as const;
const DATABASES = ["etcd", "postgres"] as const;

const isLossless = ({ database }: Cluster) => database.state.traits.hasLosslessFailover === true;

export const FAULTS: readonly Fault[] = [
  {
    name: "daemon crash",
    weight: 5,
    isSurvivable: true,
    async inject({ cluster: { world, network }, server, random, untilMs }) {
      const crash = (process: Process, calls: number) => {
        process.callsLeft = random.below(calls);
        world.root.after(300, () => process.kill());
      };
      server.downUntilMs = Math.max(server.downUntilMs, untilMs);
      crash(server.process, random.pick([4, 8, 30]));
      // Sometimes the daemon that takes over a session crashes too.
      const resume = random.oneIn(3) && await network.nextFrame('"resume"', 1_000);
      if (resume) crash(resume.server, random.pick([10, 60]));
    },
  },
  {
    name: "crash after a release",
    weight: 12,
    stores: DATABASES,
    isSurvivable: true,
    isExclusive: true,
    inject: crashAfterRelease,
  },
  { name: "daemon restart", weight: 2, inject: ({ server }) => server.terminate() },
  {
    name: "two restarts",
    weight: 3,
    isSevere: true,
    async inject({ cluster, cluster: { world }, server, random }) {
      // The second takeover reads whatever the first one has left in the journal.
      const { process } = cluster.active ?? server;
      (cluster.active ?? server).terminate();
      await world.sleep(cluster.restoreMsMax + random.below(3_000));
      if (cluster.active?.process !== process) cluster.active?.terminate();
    },
  },
  {
    name: "daemon pause",
    weight: 2,
    isSurvivable: true,
    inject: ({ server, untilMs }) => server.process.pause(untilMs),
  },
  { name: "daemon partition", inject: ({ server, untilMs }) => server.host.offlineUntilMs = untilMs },
  { name: "client crash", inject: ({ application }) => application.process.kill() },
  { name: "client pause", inject: ({ application, untilMs }) => application.process.pause(untilMs) },
  {
    name: "client partition",
    inject: ({ application, untilMs }) => application.process.host.offlineUntilMs = untilMs,
  },
  {
    name: "connection resets",
    weight: 2,
    inject({ cluster, random }) {
      const { connections, endpoints } = cluster.network;
      for (const connection of [...connections, ...endpoints]) if (random.oneIn(2)) connection.reset();
    },
  },
  {
    name: "clock step",
    isSevere: true,
    inject({ cluster: { world }, server, application, random }) {
      const host = random.pick([server.host, server.host, application.process.host]);
      host.wallOffsetMs += random.pick([-1, 1]) * random.pick([2_000, 30_000, 3_600_000]);
      application.checker.clockSteppedAtMs = world.nowMs;
    },
  },
  {
    name: "step of all clocks",
    weight: 2,
    isSevere: true,
    inject({ cluster: { world }, application, random }) {
      world.wallOffsetMs += random.pick([-1, -1, 1]) * random.pick([2_000, 900_000, 86_400_000]);
      application.checker.clockSteppedAtMs = world.nowMs;
    },
  },
  {
    name: "store partition",
    weight: 4,
    isSurvivable: true,
    stores: ["nfs", ...DATABASES],
    inject: ({ cluster, server: { host }, untilMs }) => cutFromStore(cluster, host, untilMs),
  },
  {
    name: "NFS outage",
    stores: ["nfs"],
    inject: ({ cluster, untilMs }) =>
      cluster.servers.forEach(({ host }) => cutFromStore(cluster, host, untilMs)),
  },
  { name: "overlapping terms", weight: 8, stores: ["nfs"], inject: overlapTerms },
  {
    name: "full disk",
    stores: FILE_STORES,
    isSevere: true,
    inject: ({ cluster, untilMs }) => cluster.disk.fullUntilMs = untilMs,
  },
  {
    name: "disk errors",
    stores: FILE_STORES,
    isSevere: true,
    inject: ({ cluster, untilMs }) => cluster.disk.flakyUntilMs = untilMs,
  },
  {
    name: "power failure",
    weight: 2,
    stores: ["directory", "local"],
    isSevere: true,
    inject({ cluster, cluster: { world, servers, disk }, server, application }) {
      // Fresh damage can pass for a torn tail (docs/internals/design/directories.md).
      if (cluster.journal === "damaged") return;
      cluster.hasLostState = true;
      for (const each of servers) each.process.kill();
      server.host.bootAtMs = world.nowMs;
      disk.losePower();
      application.checker.powerLostAtMs = world.nowMs;
    },
  },
  {
    name: "database errors",
    weight: 2,
    stores: DATABASES,
    inject: ({ cluster, untilMs }) => cluster.database.flakyUntilMs = untilMs,
  },
  {
    name: "database outage",
    stores: DATABASES,
    inject: ({ cluster, untilMs }) => cluster.database.process.pause(untilMs),
  },
  {
    name: "etcd compaction",
    stores: ["etcd"],
    inject: ({ cluster: { database }, random }) =>
      database.process.after(random.ms(3_000), () => database.state.compact()),
  },
  {
    name: "host partition",
    weight: 2,
    stores: ["nfs", ...DATABASES],
    isSurvivable: true,
    inject({ cluster, server: { host }, untilMs }) {
      host.offlineUntilMs = untilMs;
      cutFromStore(cluster, host, untilMs);
    },
  },
  {
    name: "wrong clock at a takeover",
    stores: ["nfs", ...DATABASES],
    inject({ cluster, server, random }) {
      for (const other of cluster.servers) {
        if (other !== server) other.host.wallOffsetMs = random.pick([-9e4, 9e4]);
      }
      server.process.kill();
    },
  },
  { name: "journal damage", weight: 2, isSevere: true, inject: damageJournal },
  {
    name: "etcd rollback",
    weight: 8,
    stores: ["etcd"],
    isSevere: true,
    isExclusive: true,
    inject: rollBackEtcd,
  },
  {
    name: "full database",
    weight: 2,
    stores: DATABASES,
    isSevere: true,
    inject: ({ cluster, untilMs }) => cluster.database.fullUntilMs = untilMs,
  },
  {
    name: "cancelled synchronous commits",
    weight: 4,
    stores: ["postgres"],
    inject: ({ cluster, untilMs }) => cluster.database.cancelsUntilMs = untilMs,
  },
  {
    name: "lossless failover",
    weight: 16,
    stores: ["postgres"],
    appliesTo: isLossless,
    inject: failOverLosslessly,
  },
  {
    name: "switchover",
    weight: 16,
    stores: ["postgres"],
    appliesTo: (cluster) => !isLossless(cluster),
    isExclusive: true,
    inject: switchOver,
  },
  {
    name: "failover with a slow survivor",
    weight: 8,
    stores: ["postgres"],
    appliesTo: (cluster) => !isLossless(cluster),
    isSevere: true,
    isExclusive: true,
    inject: failOverWithSlowSurvivor,
  },
  {
    name: "asynchronous failover",
    weight: 32,
    stores: ["postgres"],
    appliesTo: (cluster) => !isLossless(cluster),
    isSevere: true,
    isExclusive: true,
    inject: failOverAsynchronously,
  },
];

/** Kills the active daemon between its response to a release and the commit of that release [P-200]. */
async function crashAfterRelease({ cluster, application: { checker }, untilMs }: Context): Promise<void> {
  const { world, network } = cluster;
  // A standby passes the response on too late: the commit has started by then.
  for (const endMs = world.nowMs + 1_500; world.nowMs < endMs;) {
    const connection = await network.nextAnswer('"op":"release"', endMs - world.nowMs);
    const { active } = cluster;
    if (!active || connection?.server !== active.process) continue;
    active.downUntilMs = Math.max(active.downUntilMs, untilMs);
    checker.faultsUntilMs = Math.max(checker.faultsUntilMs, world.nowMs + 300);
    world.root.after(0, () => connection.server.kill());
    break;
  }
  // The promise has resolved in the daemon's process, which is about to die.
  await world.sleep(0, world.root);
}

function cutFromStore({ world, disk, store }: Cluster, host: Host, untilMs: number): void {
  host.storeOfflineUntilMs = Math.max(host.storeOfflineUntilMs, untilMs);
  if (store !== "nfs" || untilMs < world.nowMs + disk.nfsLeaseMs) return;
  world.root.after(disk.nfsLeaseMs, () => disk.expireNfsLease(host));
}

/**
 * Stalls the active daemon between two NFS calls, and lets it continue in the middle of the next daemon's
 * takeover. That daemon may stall too, until a third one takes over. Random timing rarely gets there.
 */
async function overlapTerms({ cluster, application: { checker }, random }: Context): Promise<void> {
  const { world, servers, active } = cluster;
  if (!active || servers.length === 1 || servers.some(({ host }) => host.isStoreStalled)) return;
  checker.faultsUntilMs = Math.max(checker.faultsUntilMs, world.nowMs + 9_000);
  const stalled = [active.host];
  await nfsCall(cluster, stalled, countdown(random.below(8)), 500);
  active.host.isStoreStalled = true;
  for (let takeovers = random.pick([1, 1, 2]); takeovers > 0; takeovers--) {
    const terms = termCount(cluster.disk);
    const others = servers.map(({ host }) => host).filter((host) => !stalled.includes(host));
    const next = await nfsCall(cluster, others, () => termCount(cluster.disk) > terms, 4_000);
    if (!next) break;
    await nfsCall(cluster, [next], countdown(random.below(random.pick([4, 16]))), 500);
    next.isStoreStalled = true;
    stalled.push(next);
  }
  for (const host of random.oneIn(4) ? stalled.reverse() : stalled) {
    host.isStoreStalled = false;
    await world.sleep(random.below(300), world.root);
  }
}

/** Resolves to the first host that makes an NFS call after which `isDone` holds, or to undefined in time. */
function nfsCall(
  { world }: Cluster,
  hosts: readonly Host[],
  isDone: () => boolean,
  timeoutMs: number,
): Promise<Host | undefined> {
  return new Promise((resolve) => {
    const finish = (found?: Host) => {
      cancel();
      for (const host of hosts) host.onNfsCall = undefined;
      resolve(found);
    };
    const cancel = world.root.after(timeoutMs, finish);
    for (const host of hosts) host.onNfsCall = () => isDone() && finish(host);
  });
}

function countdown(count: number): () => boolean {
  return () => count-- <= 0;
}

function termCount(disk: Disk): number {
  return latestTermOf(disk.list(pathOf("/locks", "terms")));
}

/**
 * Makes etcd forget its latest writes. Either the daemons keep running, all of which have seen some of those
 * writes, or they crash, and only a new cluster id shows the loss.
 */
async function rollBackEtcd(context: Context): Promise<void> {
  const { cluster, random, quietSinceMs } = context;
  const { world, database: etcd, servers } = cluster;
  const { revision } = etcd.state;
  const processes = servers.map(({ process }) => process);
  if (quietSinceMs > world.nowMs || !cluster.active || cluster.journal !== "intact") return;
  etcd.flakyUntilMs = 0;
  await world.sleep(1_500 + random.below(1_500), world.root);
  const areRunning = processes.every(({ isAlive, isTerminating }) => isAlive && !isTerminating);
  if (!areRunning || etcd.state.isCompacted(revision) || world.latencyMsMax > 100) return;
  world.log(`etcd is rolled back to revision ${revision}`);
  etcd.state.rollBack(revision);
  if (random.oneIn(3)) {
    etcd.state.clusterId = `restored-${etcd.state.revision}`;
    for (const process of processes) process.kill();
  }
  allowLoss(context);
  const { recoveries } = cluster;
  await untilCounted(
    cluster,
    () => cluster.recoveries > recoveries,
    "[I-21] No daemon has noticed the rollback.",
  );
}

/** Flips a bit, removes a line that is not the last, or empties the file. */
function damageFile(file: Inode, random: Random): void {
  const lines = Buffer.from(file.bytes).toString("latin1").match(/.*\n/g) ?? [];
  const kind = random.pick(["flip", "flip", "remove", "empty"]);
  if (kind === "empty") return file.resize(0);
  if (kind === "flip" || lines.length < 2) return flipBit(file.bytes, random);
  lines.splice(random.below(lines.length - 1), 1);
  const bytes = Buffer.from(lines.join(""), "latin1");
  file.resize(bytes.length);
  file.bytes.set(bytes);
}

function flipBit(bytes: Uint8Array, random: Random): void {
  bytes[random.below(bytes.length)]! ^= 1 << random.below(8);
}

/** Damages the journal, and crashes the daemon, so that the next one must read it. */
function damageJournal({ cluster, application: { checker }, random }: Context): void {
  const { world, database, database: { state, keys }, disk, store, servers } = cluster;
  const isOnDatabase = store === "etcd" || store === "postgres";
  const config = readConfig(["--directory=/locks"], () => undefined, () => "");
  const key = random.pick([keys.head, ...state.keys(`${keys.prefix}log/`)]);
  const stored = isOnDatabase ? state.get(key)?.value : journalFiles(disk).at(0)?.bytes;
  // Both documented kinds of data loss at once could leave no trace of a lock.
  if (!stored?.length || cluster.journal !== "intact" || state.space !== "free" || disk.hasFailed) {
    return;
  }
  // Before the first start after a power failure, the damage could pass for a torn tail.
  if (checker.powerLostAtMs > -Infinity && !cluster.active) return;
  if (isOnDatabase) {
    const bytes = Uint8Array.from(stored);
    flipBit(bytes, random);
    state.set(key, bytes);
  } else damageFile(journalFiles(disk)[0]!, random);
  cluster.journal = "damaged";
  cluster.hasLostState = true;
  (cluster.active ?? servers[0]!).process.kill();
  // The operator repairs at once. The recovery pause outlasts every grace period and lease of the workload.
  // A local repair runs on the servers' host, because another host's boot id would suggest a power failure.
  const isLocal = store === "local" || store === "directory";
  const operator = new Process(isLocal ? servers[0]!.host : new Host(world, "ops"), "ops");
  operator.after(0, async () => {
    while (cluster.journal !== "reported") await world.sleep(500);
    checker.mayLoseValues = true;
    const journal = isOnDatabase
      ? chunksOf(database)
      : Buffer.concat(journalFiles(disk).map(({ bytes }) => bytes));
    const jobs = intactJobs(journal);
    checker.forgetJobs(({ name, due }) => (jobs.get(name)?.covered ?? 0) >= due);
    const repair = () =>
      isOnDatabase ? repairKv(database.connect(2_000).driver, SYSTEM_CLOCK) : runRepair(config);
    for (;;) {
      try {
        await repair();
        break;
      } catch (error) {
        world.log(`repair fails: ${error}`);
        await world.sleep(1_000);
      }
    }
    world.log("the journal is repaired");
  });
}

/** Returns the local journal, or the segments on NFS, oldest first. */
function journalFiles(disk: Disk): Inode[] {
  return [...disk.paths].filter(([path]) => /\/(journal|terms\/\d+\.\d+)$/.test(path)).map(([, file]) =>
    file
  );
}
