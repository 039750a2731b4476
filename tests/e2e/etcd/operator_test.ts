/**
 * etcd maintenance under running daemons: member replacement, a full database, compaction and snapshot
 * restore.
 *
 * @module
 */
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { type Client, connect, LockError } from "../../../client/mod.ts";
import { ClusterStorm, GRACE_MS } from "../../support/cluster_storm.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../../support/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd_cluster.ts";
import {
  callGateway,
  compact,
  NO_ETCDCTL,
  reclaimSpace,
  replaceMember,
  restoreSnapshot,
  takeSnapshot,
} from "../../support/etcd_operator.ts";
import { eventually, within } from "../../support/eventually.ts";
import { randomFrom } from "../../support/random.ts";
import { pause } from "../../support/storm_workload.ts";
import { Relay } from "../../support/relay.ts";
import { withLimit } from "../../support/limits.ts";

const LONG_MS = 30_000;
const FLAGS = ["--etcd-lease", "3s", withLimit("etcdCallMs", 1_000), "--heartbeat", "1s"];

Deno.test({
  name: "[I-1] [I-2] [I-6] replacing each member in turn, including the leader, loses no lock or request",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using storm = await ClusterStorm.open(directory.path, randomFrom(1));
    const { players, cluster } = storm;
    await using keeper = await connect(storm.servers(0), { grace: GRACE_MS });
    const kept = await keeper.acquire("kept");
    const playing = Promise.all([0, 1, 2, 3].map((index) => storm.play(index)));
    const fromMs = performance.now();
    const leader = await cluster.leader();
    for (const gone of [leader, cluster.members.find((member) => member !== leader)!]) {
      await gone.kill();
      // The remaining members must elect a leader before they can commit anything.
      await cluster.leader();
      const member = await replaceMember(cluster, gone);
      await eventually("the new one serves", () => serves(member.url), LONG_MS);
    }
    const toMs = performance.now();
    console.log(
      `two members replaced in ${Math.round(toMs - fromMs)} ms: service gap ${
        players.gapMs(fromMs, toMs)
      } ms`,
    );
    players.isOver = true;
    await within("the players end", playing, LONG_MS);
    deepEqual(players.faults(), []);
    equal(kept.signal.aborted, false);
    const { members } = await callGateway(cluster.members[0]!, "cluster/member/list");
    equal(members.length, 3);
    await kept.release();
  },
});

Deno.test({
  name:
    "[I-4] [I-15] a full database allows releases and renewals, and refuses acquires until space is freed",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({
      members: 1,
      flags: ["--quota-backend-bytes", `${2 ** 20}`],
    });
    const [member] = cluster.members;
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, ["--etcd", cluster.urls, ...FLAGS]);
    await using client = await connect(daemon.url, { grace: 15_000 });
    await using other = await connect(daemon.url, { grace: 15_000 });
    const [kept, wanted] = [await client.acquire("kept"), await client.acquire("wanted")];
    const next = other.acquire("wanted");
    next.catch(() => {});
    await eventually("it waits", async () => (await client.who("wanted")).waiting.length === 1);
    const value = btoa("x".repeat(100_000));
    await eventually("the database is full", async () => {
      try {
        await callGateway(member!, "kv/put", { key: btoa("other/filling"), value });
        return false;
      } catch (error) {
        return /space exceeded/.test(String(error));
      }
    });
    await rejects(client.acquire("new"), (error) => {
      return error instanceof LockError && error.code === "STORE_UNAVAILABLE" && /full/.test(error.message);
    });
    await wanted.release();
    // Wait longer than a lease to show that it is still renewed.
    await pause(4_000);
    equal(kept.signal.aborted, false);
    deepEqual((await client.who("wanted")).held, [], "to be given on takes room");
    await reclaimSpace(member!);
    const lock = await within("the next one has it when there is room", next, LONG_MS);
    ok(lock.token > wanted.token);
    await lock.release();
    await (await client.acquire("new")).release();
    await kept.release();
    await eventually("nothing is left", async () => (await Array.fromAsync(other.list())).length === 0);
  },
});

Deno.test({
  name: "[I-1] [I-15] a daemon whose watch was down during a compaction relists and misses nothing",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    const [member] = cluster.members;
    using directory = temporaryDirectory();
    using wire = await Relay.open(Number(new URL(cluster.urls).port));
    const start = (url: string) => startDaemonProcess(directory.path, ["--etcd", url, ...FLAGS]);
    await using cutOff = await start(`http://127.0.0.1:${wire.port}`);
    await using daemon = await start(cluster.urls);
    await using waiter = await connect(cutOff.url, { grace: 15_000, name: "waiter" });
    await using holder = await connect(daemon.url, { grace: 0, name: "holder" });
    const [first, second] = [await holder.acquire("first"), await holder.acquire("second")];
    const waits = [waiter.acquire("first"), waiter.acquire("second")];
    for (const name of ["first", "second"]) {
      await eventually("it waits", async () => (await holder.who(name)).waiting.length === 1);
    }
    wire.partition();
    // While the daemon's watch is down, one lock is handed over and another is freed without a handover.
    await first.release();
    await second.release();
    for (let count = 0; count < 20; count++) await (await holder.acquire("other")).release();
    await compact(member!);
    wire.heal();
    for (const [index, lock] of (await within("both are granted", Promise.all(waits), LONG_MS)).entries()) {
      ok(lock.token > [first, second][index]!.token);
      await lock.release();
    }
    await eventually("nothing is left", async () => (await Array.fromAsync(holder.list())).length === 0);
    const followed = cutOff.log.filter(({ event }) => event === "etcd.connected").length;
    ok(followed >= 2, "it found its way back");
    equal(
      cutOff.log.some(({ event, error }) =>
        event === "etcd.disconnected" && /has compacted/.test(`${error}`)
      ),
      true,
    );
  },
});

for (const token of [undefined, "another"]) {
  const how = token === undefined ? "under its old name, so at lower revisions" : "under a new name";
  Deno.test({
    name: `[I-2] a daemon running through a snapshot restore, ${how}, grants nothing until restarted`,
    ignore: NO_ETCD !== undefined || NO_ETCDCTL !== undefined,
    async fn() {
      await using cluster = await EtcdCluster.start({ members: 1 });
      const [member] = cluster.members;
      using directory = temporaryDirectory();
      const start = () => startDaemonProcess(directory.path, ["--etcd", cluster.urls, ...FLAGS]);
      await using daemon = await start();
      await using client = await connect(daemon.url, { grace: 0, reconnect: false });
      const file = `${directory.path}/snapshot`;
      takeSnapshot(member!, file);
      const held = await client.acquire("held");
      const reported = new Promise((resolve) => held.signal.addEventListener("abort", resolve));
      for (let count = 0; count < 10; count++) await (await client.acquire("x")).release();
      const before = await client.acquire("x");
      await restoreSnapshot(member!, file, token);
      await cluster.ready();
      // The daemon may report the outage before it detects the restore.
      const wrong = /cluster was replaced or restored from a snapshot/;
      const isFound = () => findings(daemon).some((finding) => wrong.test(finding));
      await eventually("it says what is wrong", isFound, LONG_MS);
      // The outage may have outlasted the session's lease.
      await rejects(refused(client), /STORE_UNAVAILABLE|SESSION_GONE/);
      await within("holders are notified", reported, LONG_MS);
      await using again = await start();
      await using other = await connect(again.url);
      const { token: lower } = await other.acquire("x");
      console.log(`token ${before.token} before the snapshot was restored ${how}, ${lower} after`);
      ok(lower < before.token, "this is why");
    },
  });
}

async function serves(url: string): Promise<boolean> {
  try {
    const response = await fetch(`${url}/health`, { signal: AbortSignal.timeout(500) });
    return (await response.json()).health === "true";
  } catch {
    // The daemon is not ready yet.
    return false;
  }
}

function findings({ log }: DaemonProcess): string[] {
  return log.filter(({ event }) => event === "etcd.check_failed").map(({ finding }) => String(finding));
}

/** Acquires a lock repeatedly until the request is refused. */
async function refused(client: Client): Promise<void> {
  try {
    for (;;) await (await client.acquire("new")).release();
  } catch (error) {
    throw error instanceof LockError ? new Error(error.code) : error;
  }
}
