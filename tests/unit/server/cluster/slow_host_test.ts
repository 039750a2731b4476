// What daemons do about the speed of their hosts. `deno task failures` measures real slow hosts.
import { deepEqual, equal } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import type { HostSpeed } from "../../../../server/observe/host_condition.ts";
import { KvFault } from "../../../../server/store/kv/driver.ts";
import { TestCluster } from "../../../support/etcd/test_cluster.ts";
import { eventually } from "../../../support/eventually.ts";
import { UnstalledClock } from "../../../support/load_proof_time.ts";

const SLOW: HostSpeed = { state: "slow", part: "disk" };
const FAST: HostSpeed = { state: "fast", member: "f1" };
/** Long enough for a speed to cross a link and be acted on. */
const REACTION_MS = 800;

class FakeMonitor {
  readonly memberFault = undefined;
  stalledPeers: string[] = [];
  roundTripMs = 0;
  readonly leaderTargets = new Set<string | undefined>();
  #isClosed = false;

  constructor(public speed: HostSpeed) {}

  async run(onSample: () => Promise<void>): Promise<void> {
    while (!this.#isClosed) {
      await onSample();
      await sleep(20);
    }
  }

  moveLeader(member: string | undefined): Promise<void> {
    this.leaderTargets.add(member);
    return Promise.resolve();
  }

  [Symbol.dispose](): void {
    this.#isClosed = true;
  }
}

Deno.test("[P-161] a slow daemon hands over only to a fast one, and its holders keep their locks", async () => {
  await using cluster = new TestCluster();
  const [first, second, third] = [new FakeMonitor(SLOW), new FakeMonitor(SLOW), new FakeMonitor(SLOW)];
  const active = await cluster.start({ monitor: first });
  await cluster.start({ monitor: second });
  const successor = await cluster.start({ monitor: third });
  await using client = await connect(active.url);
  const lock = await client.acquire("a");
  const terms = () => cluster.log.filter(({ event }) => event === "cluster.active").length;

  third.speed = { state: "unknown" };
  await sleep(REACTION_MS);
  equal(terms(), 1);
  equal(first.leaderTargets.size + second.leaderTargets.size, 0);

  third.speed = FAST;
  await eventually("the fast daemon is active", () => successor.daemon.isActive);
  await eventually(
    "the leader is moved",
    () => first.leaderTargets.size > 0 && second.leaderTargets.size > 0,
  );
  await sleep(REACTION_MS);
  equal(terms(), 2);
  deepEqual([...first.leaderTargets], ["f1"]);
  deepEqual([...second.leaderTargets], ["f1"]);
  equal(third.leaderTargets.size, 0);
  await lock.release();
});

/** Takes a sample only when the test says so. */
class ManualMonitor extends FakeMonitor {
  sample!: () => Promise<void>;

  override run(onSample: () => Promise<void>): Promise<void> {
    this.sample = onSample;
    return Promise.resolve();
  }
}

Deno.test("[P-161] no role moves if hosts slow down or recover within one sample of each other", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  const monitor = new ManualMonitor(SLOW);
  const active = await cluster.start({ clock, monitor });
  await cluster.start({ clock, monitor: new FakeMonitor(FAST) });
  await clock.sleep(REACTION_MS);

  for (const speed of [SLOW, FAST, SLOW, FAST, SLOW]) {
    monitor.speed = speed;
    await monitor.sample();
  }
  equal(monitor.leaderTargets.size, 0);
  equal(active.daemon.isActive, true);

  await monitor.sample();
  deepEqual([...monitor.leaderTargets], ["f1"]);
  await eventually("the slow daemon has handed over", () => !active.daemon.isActive);
});

/** Lets each transaction suddenly take `slowMs`, and checks that the active daemon keeps its term. */
async function expectTermSurvives(slowMs: number, roundTripMs: number, flags: string[]): Promise<void> {
  await using cluster = new TestCluster();
  const calls = cluster.etcd.calls();
  let [latencyMs, slowCommits] = [0, 0];
  cluster.etcd.calls = () => ({
    ...calls,
    async transact(transaction, timeoutMs = Infinity) {
      await sleep(Math.min(latencyMs, timeoutMs));
      if (latencyMs > timeoutMs) throw new KvFault("no response", { ambiguous: true, reason: "failed" });
      if (latencyMs > 0) slowCommits++;
      return await calls.transact(transaction);
    },
  });
  const monitor = new FakeMonitor(SLOW);
  await cluster.start({ monitor, flags });

  [latencyMs, monitor.roundTripMs] = [slowMs, roundTripMs];
  const hasSteppedDown = () => cluster.log.some(({ event }) => event === "cluster.stepped_down");
  await eventually("two commits succeed", () => slowCommits >= 2 || hasSteppedDown(), 20_000);
  latencyMs = 0;
  equal(hasSteppedDown(), false);
}

Deno.test("[P-161] the active daemon keeps its term when the network suddenly slows down", async () => {
  await expectTermSurvives(1_300, 600, ["--cluster-validity=4s"]);
});

Deno.test("[P-161] a daemon keeps its term when the disks suddenly make each commit take 3 s", async () => {
  await expectTermSurvives(3_000, 0, []);
});

Deno.test("[P-161] a slow standby still takes over if no fast daemon is left", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  const active = await cluster.start({ clock, monitor: new FakeMonitor(FAST) });
  const monitor = new FakeMonitor(SLOW);
  const standby = await cluster.start({ clock, monitor });
  await eventually("the standby knows of a fast host", () => monitor.leaderTargets.size > 0);
  await active.daemon.stop();
  await clock.sleep(REACTION_MS);
  equal(standby.daemon.isActive, false, "it first leaves the takeover to a fast daemon");
  await eventually("the standby is active", () => standby.daemon.isActive);
});
