/**
 * etcd as the database of a cluster.
 *
 * @module
 */
import { type Config, managedCluster, peerAddressOf } from "../config/config.ts";
import { checkAccess, checkMembers } from "../observe/checks/etcd.ts";
import { EtcdProbe } from "../observe/etcd_probe.ts";
import { PROBE_TIMEOUT_MS } from "../observe/health_monitor.ts";
import type { ServiceContext } from "../service.ts";
import { EtcdDriver } from "../store/etcd/etcd_driver.ts";
import { GrpcMembership } from "../store/etcd/grpc_calls.ts";
import { lookUpMembers } from "../store/etcd/member_socket.ts";
import { etcdKeys } from "../store/etcd/traits.ts";
import { openCluster, withEtcd } from "./etcd_client.ts";
import { HostMonitor } from "./host_monitor.ts";
import { type Database, joinThrough } from "./join.ts";
import { EtcdRoster } from "./managed/roster.ts";
import type { ClusterNode } from "./node.ts";

export const ETCD_DATABASE: Database = { name: "etcd", join, examine, withJournal: withEtcd };

async function join(context: ServiceContext): Promise<ClusterNode> {
  const { config, clock, limits, log } = context;
  const calls = openCluster(config, limits.storeCallMs, log);
  const keys = etcdKeys(config.etcdPrefix);
  const probe = new EtcdProbe({ ...calls.options, callMs: PROBE_TIMEOUT_MS }, keys.head);
  const cluster = managedCluster(config);
  const monitor = new HostMonitor({ calls, isManaged: cluster !== undefined, key: keys.head, clock, log });
  const membership = cluster && new GrpcMembership(calls.options);
  const managed = cluster && membership &&
    { roster: new EtcdRoster(cluster, membership), memberFault: () => monitor.memberFault };
  const certificateExpires = () => Math.min(context.certificateExpires(), probe.certificateExpires());
  return await joinThrough(
    { ...context, ...managed, certificateExpires },
    {
      driver: new EtcdDriver(calls, keys),
      peer: peerAddressOf(config),
      isEncrypted: calls.options.endpoints.some((url) => url.startsWith("https:")),
      monitor,
      readDatabase: async () => ({ etcd: await probe.read() }),
      resources: membership ? [probe, membership] : [probe],
    },
  );
}

async function examine(config: Config): ReturnType<Database["examine"]> {
  const calls = openCluster(config, config.limits.storeCallMs);
  try {
    await lookUpMembers(calls.options.endpoints);
    using probe = new EtcdProbe(calls.options, etcdKeys(config.etcdPrefix).head);
    return {
      findings: [...checkMembers(await probe.read()), ...await checkAccess(calls, config.etcdPrefix)],
    };
  } finally {
    calls.close();
  }
}
