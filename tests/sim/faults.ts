/**
 * The faults that a run injects.
 *
 * @module
 */
import type { Cluster, Server, StoreKind } from "./cluster.ts";
import { type Application, GRACE_MS } from "./workload.ts";
import type { Process, Random } from "./world.ts";

/** The randomly chosen targets and duration of a fault. */
interface Context {
  readonly cluster: Cluster;
  readonly server: Server;
  readonly application: Application;
  readonly random: Random;
  readonly untilMs: number;
}

interface Fault {
  readonly name: string;
  /** Default: all stores. */
  readonly stores?: readonly StoreKind[];
  /** Whether the fault can cost a session with a grace period its locks even if it is brief. */
  readonly isSevere?: true;
  /** How often the fault is chosen. Default: 1. */
  readonly weight?: number;
  inject(context: Context): void;
}

const FILE_STORES = ["directory", "nfs", "standalone"] as const;

export const FAULTS: readonly Fault[] = [
  {
    name: "daemon crash",
    weight: 5,
    async inject({ cluster: { world, network }, server, application, random, untilMs }) {
      const crash = (process: Process, calls: number) => {
        application.checker.crashesAtMs.push(world.nowMs);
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
  { name: "daemon restart", weight: 2, inject: ({ server }) => server.terminate() },
  { name: "daemon pause", inject: ({ server, untilMs }) => server.process.pausedUntilMs = untilMs },
  { name: "daemon partition", inject: ({ server, untilMs }) => server.host.offlineUntilMs = untilMs },
  { name: "client crash", inject: ({ application }) => application.process.kill() },
  { name: "client pause", inject: ({ application, untilMs }) => application.process.pausedUntilMs = untilMs },
  {
    name: "client partition",
    inject: ({ application, untilMs }) => application.process.host.offlineUntilMs = untilMs,
  },
  {
    name: "connection resets",
    weight: 2,
    inject({ cluster, random }) {
      for (const connection of cluster.network.connections) if (random.oneIn(2)) connection.reset();
    },
  },
  {
    name: "clock step",
    isSevere: true,
    inject({ server, application, random }) {
      const host = random.pick([server.host, server.host, application.process.host]);
      host.wallOffsetMs += random.pick([-1, 1]) * random.pick([2_000, 30_000, 3_600_000]);
      host.world.hadWrongClock ||= Math.abs(host.wallOffsetMs) > 300_000;
    },
  },
  {
    name: "store partition",
    weight: 4,
    stores: ["nfs", "etcd"],
    inject({ cluster: { world, disk, store }, server: { host }, untilMs }) {
      host.storeOfflineUntilMs = Math.max(host.storeOfflineUntilMs, untilMs);
      if (store !== "nfs" || untilMs < world.nowMs + disk.nfsLeaseMs) return;
      world.root.after(disk.nfsLeaseMs, () => disk.expireLease(host));
    },
  },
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
    stores: ["directory", "standalone"],
    isSevere: true,
    inject({ cluster: { world, servers, disk, store }, server, application }) {
      for (const each of servers) {
        // The directory store requires the operator to wait out the longest grace period.
        if (store === "directory") each.downUntilMs = world.nowMs + GRACE_MS;
        each.process.kill();
      }
      server.host.bootAtMs = world.nowMs;
      disk.losePower();
      application.checker.mayLoseValues = true;
    },
  },
  {
    name: "etcd errors",
    weight: 2,
    stores: ["etcd"],
    inject: ({ cluster, untilMs }) => cluster.etcd.flakyUntilMs = untilMs,
  },
  {
    name: "etcd outage",
    stores: ["etcd"],
    inject: ({ cluster, untilMs }) => cluster.etcd.process.pausedUntilMs = untilMs,
  },
  {
    name: "etcd watch lag",
    weight: 2,
    stores: ["etcd"],
    inject: ({ cluster, server, untilMs }) => cluster.etcd.watchLagUntilMs.set(server.host, untilMs),
  },
  {
    name: "etcd disconnect",
    stores: ["etcd"],
    inject({ cluster: { etcd }, random }) {
      etcd.disconnect();
      if (random.oneIn(2)) etcd.process.after(random.ms(100), () => etcd.state.compact());
    },
  },
  {
    name: "full etcd",
    weight: 2,
    stores: ["etcd"],
    isSevere: true,
    inject: ({ cluster, untilMs }) => cluster.etcd.fullUntilMs = untilMs,
  },
];
