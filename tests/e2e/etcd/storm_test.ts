// Stress test with fault injection on three daemons and three etcd members.
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { ClusterStorm, GRACE_MS } from "../../support/cluster_storm.ts";
import { temporaryDirectory } from "../../support/daemon.ts";
import { NO_ETCD } from "../../support/etcd_cluster.ts";
import { eventually, within } from "../../support/eventually.ts";
import { randomFrom } from "../../support/random.ts";
import { pause } from "../../support/storm_workload.ts";

const CLIENTS = 9;
const RELAYS = 3;
const TIMEOUT_MS = 120_000;
/** How long a fault lasts: longer than a call to etcd, shorter than the validity period. */
const FAULT_MS = 2_000;
/** Recovery time after each fault. */
const RECOVERY_MS = 1_500;
/** Length of the final fault-free period. */
const FAULT_FREE_MS = 3_000;

type Fault = (storm: ClusterStorm) => Promise<void>;

/** Faults after which no lock may be lost. */
const SURVIVABLE_FAULTS: Readonly<Record<string, Fault>> = {
  "kill -9 of the leader": async ({ cluster }) => {
    const member = await cluster.leader();
    await member.kill();
    await pause(FAULT_MS);
    member.start();
  },
  "kill -9 of a follower": async ({ cluster }) => {
    const member = await cluster.follower();
    await member.kill();
    await pause(FAULT_MS);
    member.start();
  },
  "SIGSTOP of the leader": async ({ cluster }) => {
    const member = await cluster.leader();
    member.signal("SIGSTOP");
    await pause(FAULT_MS);
    member.signal("SIGCONT");
  },
  "SIGSTOP of a follower": async ({ cluster }) => {
    const member = await cluster.follower();
    member.signal("SIGSTOP");
    await pause(FAULT_MS);
    member.signal("SIGCONT");
  },
  "SIGTERM of the members, one after the other": async ({ cluster }) => {
    for (const member of cluster.members) {
      await member.stop();
      member.start();
      await pause(RECOVERY_MS);
    }
  },
  "network cut between a daemon and one member": async ({ daemons }) => {
    const [proxy] = daemons[0]!.etcdProxies;
    proxy!.partition();
    await pause(FAULT_MS);
    proxy!.heal();
  },
  "kill -9 of a daemon": async ({ daemons }) => {
    const server = daemons[1]!;
    server.daemon.kill("SIGKILL");
    await pause(FAULT_MS / 2);
    await server.restart();
  },
  "SIGSTOP of a daemon": async ({ daemons }) => {
    const { daemon } = daemons[2]!;
    daemon.kill("SIGSTOP");
    await pause(FAULT_MS * 2);
    daemon.kill("SIGCONT");
  },
  "SIGTERM of the daemons, one after the other": async ({ daemons }) => {
    for (const server of daemons) {
      server.daemon.kill("SIGTERM");
      equal((await server.daemon.status).code, 0);
      await server.restart();
      await pause(RECOVERY_MS / 3);
    }
  },
};

Deno.test({
  name:
    "[I-1] [I-2] [I-4] [I-6] [I-8] [I-15] [I-16] [I-18] no single fault among three daemons and three members causes conflicting grants or loses a lock or request",
  ignore: NO_ETCD !== undefined,
  async fn() {
    const seed = Number(Deno.env.get("STORM_SEED") ?? crypto.getRandomValues(new Uint32Array(1))[0]);
    console.log(`storm with seed ${seed} (STORM_SEED=${seed} repeats its choices, not its timing)`);
    using directory = temporaryDirectory();
    await using storm = await ClusterStorm.open(directory.path, randomFrom(seed));
    const { workload, workload: { history, queues } } = storm;
    const watching = new AbortController();
    await using observer = await connect(storm.servers(0), { name: "observer", grace: GRACE_MS });
    const observing = workload.observe(observer, watching.signal);
    const workloads = Promise.all([
      ...Array.from({ length: CLIENTS }, (_, index) => storm.play(index)),
      ...Array.from({ length: RELAYS }, (_, index) => storm.relay(index)),
    ]);
    // Avoid an unhandled rejection if the test fails early.
    for (const ended of [observing, workloads]) ended.catch(() => {});
    // Some locks are held all the time.
    const holders = await Promise.all(
      [0, 1, 2].map((index) => connect(storm.servers(index), { grace: GRACE_MS })),
    );
    const kept = await Promise.all(holders.map((holder, index) => holder.acquire(`kept/${index}`)));
    await pause(RECOVERY_MS);
    for (const [what, fault] of Object.entries(SURVIVABLE_FAULTS)) {
      const fromMs = performance.now();
      const before = history.holds.length;
      await workload.duringFault(async () => {
        await within(what, fault(storm), TIMEOUT_MS);
        await pause(RECOVERY_MS);
        // On a busy machine, recovery may take longer than scheduled.
        await eventually(`locks after ${what}`, () => history.holds.length > before, TIMEOUT_MS);
      });
      const toMs = performance.now();
      const holds = history.holds.slice(before);
      const lost = holds.filter(({ lost }) => lost).length;
      console.log(
        `${what}: ${holds.length} locks, service gap ${workload.gapMs(fromMs, toMs)} ms, ${lost} lost`,
      );
      deepEqual(kept.map(({ signal }) => signal.reason?.message), [undefined, undefined, undefined], what);
    }
    await pause(FAULT_FREE_MS);
    workload.isOver = true;
    await within("the workloads finish", workloads, TIMEOUT_MS);
    watching.abort();
    await observing;
    ok(
      queues.observations.length > history.holds.length / 4,
      "enough queues were observed for a meaningful check",
    );
    console.log(history.holds.length, "locks; failures", Object.fromEntries(workload.failures));
    for (const lock of kept) await lock.release();
    await eventually("no lock remains", async () => {
      const lists = await Promise.all(holders.map((holder) => Array.fromAsync(holder.list())));
      return lists.flat().length === 0;
    });
    await Promise.all(holders.map((holder) => holder.close()));
    // This comes last, because it can block the event loop for longer than the holders' grace period.
    deepEqual(workload.faults(), []);
  },
});
