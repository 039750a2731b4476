/**
 * Joins a cluster through a real etcd. Loaded on demand, so that other stores start faster.
 *
 * @module
 */
import type { Libc } from "../../ffi/libc.ts";
import { type Config, managedCluster, peerAddressOf } from "../config/config.ts";
import { PROBE_TIMEOUT_MS } from "../observe/health_monitor.ts";
import type { ServiceContext } from "../service.ts";
import { EtcdElection, type EtcdElectionOptions } from "../store/etcd/election.ts";
import { GrpcMembership } from "../store/etcd/grpc_calls.ts";
import { Keys } from "../store/etcd/keys.ts";
import { EtcdProbe } from "../observe/etcd_probe.ts";
import { openCluster } from "./etcd_client.ts";
import { HostMonitor } from "./host_monitor.ts";
import { EtcdRoster } from "./managed/roster.ts";
import { ClusterNode, stepDownMsOf } from "./node.ts";

/** The connection to etcd, which the node closes when it stops. */
export interface EtcdConnection extends Pick<EtcdElectionOptions, "calls" | "sizes"> {
  /** Absent with a simulated etcd, which has no members. */
  readonly probe?: EtcdProbe;
  readonly monitor?: Pick<HostMonitor, keyof HostMonitor> | undefined;
  /** Present with managed etcd. */
  readonly membership?: GrpcMembership;
}

/** See `ClusterNode.start`. Also rejects if a credential file cannot be read. */
export async function joinCluster(context: ServiceContext, libc: Libc | undefined): Promise<ClusterNode> {
  const { config, clock, limits, log } = context;
  const calls = openCluster(config, limits.etcdCallMs, { log, tune: (port) => libc?.tuneSocket(port, 0) });
  const key = new Keys(config.etcdPrefix).head;
  const probe = new EtcdProbe({ ...calls.options, callMs: PROBE_TIMEOUT_MS }, key);
  const cluster = managedCluster(config);
  const monitor = new HostMonitor({ calls, isManaged: cluster !== undefined, key, clock, log });
  if (!cluster) return await joinThrough(context, { calls, probe, monitor });
  const membership = new GrpcMembership(calls.options);
  const roster = new EtcdRoster(cluster, membership);
  return await joinThrough({ ...context, roster }, { calls, probe, monitor, membership });
}

/** Like {@link joinCluster}, with a given connection. */
export async function joinThrough(
  context: ServiceContext,
  { probe, monitor, membership, ...connection }: EtcdConnection,
): Promise<ClusterNode> {
  const { config, clock, limits, log } = context;
  const tls = usesTls(config) ? (await import("../net/certificates.ts")).createPeerCertificate() : undefined;
  const keys = new Keys(config.etcdPrefix);
  const stepDownMs = stepDownMsOf(limits.clusterValidityMs);
  const roundTripMs = () => monitor?.roundTripMs ?? 0;
  const election = new EtcdElection({ ...connection, keys, clock, limits, log, stepDownMs, roundTripMs });
  election.resources.use(probe);
  election.resources.use(monitor);
  election.resources.use(membership);
  const certificateExpires = () =>
    Math.min(context.certificateExpires(), probe?.certificateExpires() ?? Infinity);
  const member = monitor && config.etcdManaged ? { memberFault: () => monitor.memberFault } : {};
  return await ClusterNode.start({ ...context, ...member, certificateExpires }, {
    election,
    peer: peerAddressOf(config),
    tls,
    monitor,
    readEtcd: probe && (() => probe.read()),
  });
}

/** Forwarded traffic is encrypted if the traffic to clients or to etcd is. */
function usesTls({ tlsCert, etcd }: Config): boolean {
  return tlsCert !== null || (etcd ?? []).some((url) => url.startsWith("https:"));
}
