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
/** How long a fault lasts: longer than a call to etcd, shorter than leases. */
const FAULT_MS = 2_000;
/** Recovery time after each fault. */
const RECOVERY_MS = 1_500;
/** Length of the final fault-free period. */
const FAULT_FREE_MS = 3_000;

type Fault = (storm: ClusterStorm) => Promise<void>;

/** Faults after which no lock may be lost. */
const SURVIVED: Readonly<Record<string, Fault>> = {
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
  "network cut between a daemon and one member": async ({ places }) => {
    const [wire] = places[0]!.wires;
    wire!.partition();
    await pause(FAULT_MS);
    wire!.heal();
  },
  "kill -9 of a daemon": async ({ places }) => {
    const place = places[1]!;
    place.daemon.kill("SIGKILL");
    await pause(FAULT_MS / 2);
    await place.restart();
  },
  "SIGSTOP of a daemon": async ({ places }) => {
    const { daemon } = places[2]!;
    daemon.kill("SIGSTOP");
    await pause(FAULT_MS * 2);
    daemon.kill("SIGCONT");
  },
  "SIGTERM of the daemons, one after the other": async ({ places }) => {
    for (const place of places) {
      place.daemon.kill("SIGTERM");
      equal((await place.daemon.status).code, 0);
      await place.restart();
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
    console.log(`storm of seed ${seed} (STORM_SEED=${seed} repeats its choices, not its timing)`);
    using directory = temporaryDirectory();
    await using storm = await ClusterStorm.open(directory.path, randomFrom(seed));
    const { players, players: { history, queues } } = storm;
    const watching = new AbortController();
    await using observer = await connect(storm.servers(0), { name: "observer", grace: GRACE_MS });
    const seeing = players.observe(observer, watching.signal);
    const playing = Promise.all([
      ...Array.from({ length: CLIENTS }, (_, index) => storm.play(index)),
      ...Array.from({ length: RELAYS }, (_, index) => storm.relay(index)),
    ]);
    // Avoid an unhandled rejection if the test fails early.
    for (const ended of [seeing, playing]) ended.catch(() => {});
    // Some locks are held all the time.
    const keepers = await Promise.all(
      [0, 1, 2].map((index) => connect(storm.servers(index), { grace: GRACE_MS })),
    );
    const kept = await Promise.all(keepers.map((keeper, index) => keeper.acquire(`kept/${index}`)));
    await pause(RECOVERY_MS);
    for (const [what, fault] of Object.entries(SURVIVED)) {
      const fromMs = performance.now();
      const before = history.holds.length;
      await players.problem(async () => {
        await within(what, fault(storm), TIMEOUT_MS);
        await pause(RECOVERY_MS);
        // On a busy machine, recovery may take longer than scheduled.
        await eventually(`locks after ${what}`, () => history.holds.length > before, TIMEOUT_MS);
      });
      const toMs = performance.now();
      const holds = history.holds.slice(before);
      const lost = holds.filter(({ lost }) => lost).length;
      console.log(
        `${what}: ${holds.length} locks, service gap ${players.gapMs(fromMs, toMs)} ms, ${lost} lost`,
      );
      deepEqual(kept.map(({ signal }) => signal.reason?.message), [undefined, undefined, undefined], what);
    }
    await pause(FAULT_FREE_MS);
    players.isOver = true;
    await within("the end of the storm", playing, TIMEOUT_MS);
    watching.abort();
    await seeing;
    ok(queues.sightings.length > history.holds.length / 4, "an observer that sees little shows little");
    console.log(history.holds.length, "locks; failures", Object.fromEntries(players.failures));
    for (const lock of kept) await lock.release();
    await eventually("nothing is left", async () => {
      const lists = await Promise.all(keepers.map((keeper) => Array.fromAsync(keeper.list())));
      return lists.flat().length === 0;
    });
    await Promise.all(keepers.map((keeper) => keeper.close()));
    // This comes last, because it can block the event loop for longer than the keepers' grace period.
    deepEqual(players.faults(), []);
  },
});
