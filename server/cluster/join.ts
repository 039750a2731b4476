/**
 * Joins a cluster through a real etcd. Loaded on demand, so that other stores start faster.
 *
 * @module
 */
import type { Libc } from "../../ffi/libc.ts";
import { PROBE_TIMEOUT_MS } from "../observe/health_monitor.ts";
import type { ServiceContext } from "../service.ts";
import { openCluster } from "./etcd_client.ts";
import { MemberProbe } from "../store/etcd/member_probe.ts";
import { ClusterNode } from "./node.ts";

/** See `ClusterNode.start`. Also rejects if a credential file cannot be read. */
export async function joinCluster(context: ServiceContext, libc: Libc | undefined): Promise<ClusterNode> {
  const { config, limits, log } = context;
  const calls = openCluster(config, limits.etcdCallMs, { log, tune: (port) => libc?.tuneSocket(port, 0) });
  const probe = new MemberProbe({ ...calls.options, callMs: PROBE_TIMEOUT_MS });
  return await ClusterNode.start(context, { calls, probe });
}
