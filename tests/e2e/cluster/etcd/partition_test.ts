/**
 * Partitions between etcd members, each of which stays reachable by the daemons.
 *
 * @module
 */
import { deepEqual, equal } from "node:assert/strict";
import { type Client, connect, LockError } from "../../../../client/mod.ts";
import { startDaemon } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { NetNamespaces, NO_NAMESPACES } from "../../../support/faults/net_namespaces.ts";
import { eventually, pause, within } from "../../../support/eventually.ts";
import { checkHistory, type History, type Hold } from "../../../support/model/history.ts";
import { withLimit } from "../../../support/daemon/limits.ts";

const VALIDITY_MS = 3_000;
const LONG_MS = 30_000;

/** Repeatedly acquires and releases a lock, and records the results. */
async function runWorkload(client: Client, history: History, isOver: () => boolean): Promise<void> {
  while (!isOver()) {
    try {
      const lock = await client.acquire("contended");
      const { name, mode, token, signal } = lock;
      const hold: Hold = {
        name,
        mode,
        token,
        lives: [],
        fromMs: performance.now(),
        toMs: Infinity,
        lost: false,
      };
      signal.addEventListener("abort", () => hold.toMs = Math.min(hold.toMs, performance.now()));
      history.holds.push(hold);
      await pause(2);
      hold.toMs = Math.min(hold.toMs, performance.now());
      await lock.release();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      await pause(20);
    }
  }
}

/** Temporarily isolates the leader while the other members continue without it. */
async function isolateLeader(cluster: EtcdCluster, network: NetNamespaces, history: History): Promise<void> {
  const leader = cluster.members.indexOf(await cluster.leader());
  const fromMs = performance.now();
  network.partition([network.all[leader]!]);
  // A grant after this time cannot have come from the old leader.
  const isServed = () => history.holds.some((hold) => hold.fromMs > fromMs + 1_000);
  await Promise.all([pause(3_000), eventually("the majority grants locks", isServed)]);
  network.partition([]);
  await pause(1_500);
  const times = history.holds.map((hold) => hold.fromMs).filter((ms) => ms > fromMs);
  const gapMs = Math.max(...times.map((ms, index) => ms - (times[index - 1] ?? fromMs)));
  console.log(
    `leader cut off from its peers: ${times.length} locks, service gap ${Math.round(gapMs)} ms`,
  );
}

Deno.test({
  name:
    "[I-1] [I-2] [I-6] an isolated leader grants nothing and loses no lock; a fully partitioned cluster grants nothing and recovers",
  ignore: (NO_ETCD ?? NO_NAMESPACES) !== undefined,
  async fn() {
    using network = new NetNamespaces(3);
    await using cluster = await EtcdCluster.start({ spaces: network.all });
    const flags = [
      "--etcd",
      cluster.urls,
      "--cluster-validity",
      `${VALIDITY_MS}ms`,
      withLimit("storeCallMs", 1_000),
      "--heartbeat",
      "1s",
    ];
    await using one = await startDaemon({ flags });
    await using two = await startDaemon({ flags });
    const history: History = { holds: [], requests: [] };
    let isOver = false;
    await using holder = await connect([one.url, two.url], { grace: 15_000 });
    const kept = await holder.acquire("kept");
    const clients = await Promise.all([one, two, one, two].map(({ url }) => connect(url, { grace: 15_000 })));
    const workloads = Promise.all(clients.map((client) => runWorkload(client, history, () => isOver)));
    await pause(500);

    await isolateLeader(cluster, network, history);
    equal(kept.signal.aborted, false);

    network.partition(network.all);
    await pause(1_500);
    const partitionMs = performance.now();
    await pause(2_500);
    const granted = history.holds.filter((hold) => hold.fromMs > partitionMs);
    deepEqual(granted, [], "nothing is granted without a majority");
    network.partition([]);
    const healedMs = performance.now();
    const recoveryMs = await within(
      "locks are granted again",
      (async () => {
        while (!history.holds.some((hold) => hold.fromMs > healedMs)) await pause(20);
        return performance.now() - healedMs;
      })(),
      LONG_MS,
    );
    console.log(`all members cut off from each other for 4 s: in service ${Math.round(recoveryMs)} ms after`);
    equal(kept.signal.aborted, false, "a session with a grace period has kept its lock");
    isOver = true;
    await within("the workloads finish", workloads, LONG_MS);
    deepEqual(
      checkHistory({ ...history, holds: history.holds.map((hold) => ({ ...hold, lost: false })) }),
      [],
    );
    await kept.release();
    for (const client of clients) await client.close();
  },
});
