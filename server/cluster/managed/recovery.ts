/**
 * Turns the last member of a managed cluster into a cluster of its own. The daemon does this while it starts,
 * at the request of `distrilock cluster recover`. See `docs/internals/design/cluster.md#lost-quorum`.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Config } from "../../config/config.ts";
import {
  bootstrapMembers,
  clientUrl,
  listenHost,
  type ManagedCluster,
  memberArguments,
  MemberError,
} from "../../config/managed_cluster.ts";
import { bindAddress } from "../../net/dual_stack.ts";
import { assert } from "../../runtime/assert.ts";
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import { GrpcCalls } from "../../store/etcd/grpc_calls.ts";
import { repairKv } from "../../store/kv/repair.ts";
import { describeRepair } from "../../store/repair.ts";
import { clusterOptions, withEtcd } from "../etcd_client.ts";
import { checkPorts, EtcdProcess, hasHistory, type MemberDirectory } from "./etcd_process.ts";
import { Markers } from "./markers.ts";
import { Peers } from "./member.ts";

const START_TIMEOUT_MS = 60_000;
const POLL_MS = 100;

/** Returns why this host must not be recovered, as a clause with advice, or undefined if it may be. */
export async function recoveryObstacle(cluster: ManagedCluster): Promise<string | undefined> {
  if (!hasHistory(cluster)) return "this server has no data. Run this on a server that has";
  const markers = new Markers(cluster);
  if (markers.has("removed")) return "this server was removed from the cluster, so its data is outdated";
  if (markers.has("learner")) return "this server had not finished joining. Run this on a server that had";
  const peers = new Peers(cluster);
  const own = await peers.query(cluster.self);
  if (!(own instanceof Error) && own.voterCount === 1) return "this server is already its only voting member";
  const [other] = await peers.withHistory();
  return other && `${other} is running with its data. If it cannot form a majority, stop it for good first`;
}

/** Runs a requested or interrupted recovery [P-168]. Throws a {@link MemberError} or a KvFault. */
export async function recoverIfRequested(
  config: Config,
  cluster: ManagedCluster,
  { directory, log }: { readonly directory: MemberDirectory; readonly log: Log },
): Promise<void> {
  const markers = new Markers(cluster);
  const request = markers.read("recover");
  if (request !== undefined) {
    // The other members may have returned since the request was made.
    const obstacle = await recoveryObstacle(cluster);
    if (obstacle) log.error("etcd.recovery_refused", { finding: `Cannot recover the cluster: ${obstacle}.` });
    else markers.write("recovering", request);
    markers.remove("recover");
  }
  const token = markers.read("recovering");
  if (token === undefined || !directory.hasHistory) return;
  checkPorts(cluster);
  // No daemon knows this port, so none can take over before the journal has been repaired.
  const port = freePort(cluster);
  const plan = { state: "existing", members: bootstrapMembers(cluster), recoveryPort: port } as const;
  const process = new EtcdProcess(memberArguments(cluster, plan), log);
  let report: string;
  try {
    directory.writePid(process.pid);
    const isolated = { ...config, etcd: [clientUrl(cluster, { ...cluster.self, port })] };
    await untilAlone(isolated, process);
    const options = { cause: "quorum", tokensAbove: token === "" ? undefined : Number(token) } as const;
    const repaired = await withEtcd(
      isolated,
      (driver) => repairKv(driver, SYSTEM_CLOCK, options),
    );
    assert(repaired !== undefined, "a repair with a cause rewrites the journal");
    report = describeRepair("the journal in etcd", repaired);
  } finally {
    await process.stop();
  }
  markers.write("starting");
  markers.write("recovered", report);
  markers.remove("recovering");
  log.warn("etcd.recovered", { finding: report });
}

/** Waits until the member has dropped the others and elected itself. */
async function untilAlone(config: Config, process: EtcdProcess): Promise<void> {
  const calls = new GrpcCalls(clusterOptions(config, config.limits.storeCallMs));
  try {
    for (
      const endMs = performance.now() + START_TIMEOUT_MS;
      performance.now() < endMs;
      await sleep(POLL_MS)
    ) {
      if (process.hasExited) break;
      const status = await calls.status();
      if ("hasLeader" in status && status.hasLeader && (await calls.members()).length === 1) return;
    }
  } finally {
    calls.close();
  }
  const { output } = await process.stop();
  throw new MemberError(`Cannot recover the cluster: etcd did not become its only member. ${output}`);
}

function freePort({ self }: ManagedCluster): number {
  using listener = Deno.listen({ hostname: bindAddress(listenHost(self)), port: 0 });
  return listener.addr.port;
}
