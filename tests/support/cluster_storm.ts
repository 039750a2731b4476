/**
 * A stress test cluster: three daemons, three etcd members, partitionable links and random clients.
 *
 * @module
 */
import { connect } from "../../client/mod.ts";
import { type DaemonProcess, startDaemonProcess } from "./daemon.ts";
import { EtcdCluster } from "./etcd_cluster.ts";
import type { Random } from "./random.ts";
import { StormWorkload } from "./storm_workload.ts";
import { Relay } from "./relay.ts";
import { withLimit } from "./limits.ts";

/** The daemons' `--cluster-validity`. */
const STORM_VALIDITY_MS = 3_000;
/** The clients' grace period, long enough for a heavily loaded machine. */
export const GRACE_MS = 15_000;
const FLAGS = [
  ...["--cluster-validity", `${STORM_VALIDITY_MS}ms`, withLimit("etcdCallMs", 1_000)],
  ...["--heartbeat", "500ms", "--drain-timeout", "5s"],
];

/** A daemon that restarts on the same port and reaches etcd through partitionable proxies. */
export class RestartableDaemon {
  daemon: DaemonProcess;
  readonly etcdProxies: readonly Relay[];
  readonly #directory: string;

  private constructor(daemon: DaemonProcess, etcdProxies: readonly Relay[], directory: string) {
    this.daemon = daemon;
    this.etcdProxies = etcdProxies;
    this.#directory = directory;
  }

  static async open(cluster: EtcdCluster, directory: string): Promise<RestartableDaemon> {
    const ports = cluster.members.map(({ url }) => Number(new URL(url).port));
    const etcdProxies = await Promise.all(ports.map((port) => Relay.open(port)));
    const daemon = await startDaemonProcess(directory, flagsFor(etcdProxies));
    return new RestartableDaemon(daemon, etcdProxies, directory);
  }

  /** Restarts the daemon after it has exited. */
  async restart(): Promise<void> {
    const { tcpPort } = this.daemon;
    await this.daemon[Symbol.asyncDispose]();
    this.daemon = await startDaemonProcess(this.#directory, [
      ...flagsFor(this.etcdProxies),
      ...["--address", `127.0.0.1:${tcpPort}`],
    ]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.daemon[Symbol.asyncDispose]();
    for (const proxy of this.etcdProxies) proxy[Symbol.dispose]();
  }
}

/** The cluster and its workload. */
export class ClusterStorm implements AsyncDisposable {
  readonly cluster: EtcdCluster;
  readonly daemons: readonly RestartableDaemon[];
  readonly workload: StormWorkload;

  private constructor(cluster: EtcdCluster, daemons: readonly RestartableDaemon[], random: Random) {
    this.cluster = cluster;
    this.daemons = daemons;
    this.workload = new StormWorkload(random);
  }

  static async open(directory: string, random: Random): Promise<ClusterStorm> {
    const cluster = await EtcdCluster.start();
    const open = () => RestartableDaemon.open(cluster, directory);
    // The first daemon becomes active.
    const daemons = [await open(), ...await Promise.all([open(), open()])];
    return new ClusterStorm(cluster, daemons, random);
  }

  /** Returns the daemon URLs, starting at index `first`. */
  servers(first: number): string[] {
    return [0, 1, 2].map((index) => this.daemons[(first + index) % 3]!.daemon.url);
  }

  /** Runs a random client, initially on daemon `index`, until the test ends. */
  async play(index: number): Promise<void> {
    await using client = await connect(this.servers(index), { name: `player-${index}`, grace: GRACE_MS });
    await this.workload.play(client);
  }

  /** Passes a lock back and forth between two clients until the test ends. */
  async relay(index: number): Promise<void> {
    const open = (at: number) => connect(this.servers(at), { name: `runner-${at}`, grace: GRACE_MS });
    await using one = await open(index);
    await using other = await open(index + 1);
    await this.workload.relay(one, other, `relay/${index}`);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const daemon of this.daemons) await daemon[Symbol.asyncDispose]();
    await this.cluster[Symbol.asyncDispose]();
  }
}

function flagsFor(etcdProxies: readonly Relay[]): string[] {
  return ["--etcd", etcdProxies.map(({ port }) => `http://127.0.0.1:${port}`).join(","), ...FLAGS];
}
