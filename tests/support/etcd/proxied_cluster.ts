/**
 * Three daemons with short timeouts, which reach three etcd members through partitionable proxies.
 *
 * @module
 */
import { type DaemonProcess, startDaemonProcess } from "../daemon/daemon.ts";
import { EtcdCluster } from "./etcd_cluster.ts";
import { Relay } from "../faults/relay.ts";
import { withLimit } from "../daemon/limits.ts";

const FLAGS = [
  ...["--cluster-validity", "3s", withLimit("storeCallMs", 1_000)],
  ...["--heartbeat", "500ms", "--drain-timeout", "5s"],
];

export interface ProxiedDaemon {
  readonly daemon: DaemonProcess;
  readonly etcdProxies: readonly Relay[];
}

export interface ProxiedCluster extends AsyncDisposable {
  readonly etcd: EtcdCluster;
  /** The first daemon is active. */
  readonly daemons: readonly ProxiedDaemon[];
  readonly urls: readonly string[];
}

export async function startProxiedCluster(): Promise<ProxiedCluster> {
  await using stack = new AsyncDisposableStack();
  const etcd = stack.use(await EtcdCluster.start());
  const ports = etcd.members.map(({ url }) => Number(new URL(url).port));
  const start = async () => {
    const etcdProxies = await Promise.all(ports.map(async (port) => stack.use(await Relay.open(port))));
    return {
      daemon: stack.use(await startDaemonProcess({ flags: flagsFor(etcdProxies) })),
      etcdProxies,
    };
  };
  const daemons = [await start(), ...await Promise.all([start(), start()])];
  const started = stack.move();
  const urls = daemons.map(({ daemon }) => daemon.url);
  return { etcd, daemons, urls, [Symbol.asyncDispose]: () => started.disposeAsync() };
}

function flagsFor(etcdProxies: readonly Relay[]): string[] {
  return ["--etcd", etcdProxies.map(({ port }) => `http://127.0.0.1:${port}`).join(","), ...FLAGS];
}
