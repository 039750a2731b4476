// Daemons do not depose each other for ever.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { TakeoverBackoff } from "../../../../server/cluster/takeover_backoff.ts";
import type { Clock } from "../../../../server/runtime/clock.ts";
import { LINK } from "../../../../server/store/election.ts";
import { encodeValue } from "../../../../server/store/kv/keys.ts";
import { Terms } from "../../../../server/store/kv/terms.ts";
import { takeOver } from "../../../support/etcd/take_over.ts";
import { KEYS, TestCluster } from "../../../support/etcd/test_cluster.ts";
import { eventually } from "../../../support/eventually.ts";
import { freePorts } from "../../../support/ports.ts";
import { slowTest } from "../../../support/short_run.ts";
import { UnstalledClock } from "../../../support/load_proof_time.ts";

/** The takeover delay of a {@link TestCluster}. */
const DELAY_MS = 1_000;

Deno.test("the takeover delay doubles each time a daemon is deposed, up to a limit", () => {
  const backoff = new TakeoverBackoff();

  const factors = Array.from({ length: 5 }, () => {
    const { factor } = backoff;
    backoff.onDeposed();
    return factor;
  });

  deepEqual(factors, [1, 2, 4, 8, 8]);
});

Deno.test("the takeover delay is reset once one daemon has served for 10 s", () => {
  const backoff = new TakeoverBackoff();
  backoff.onServing(0);
  backoff.onDeposed();

  backoff.onTerm();
  backoff.onServing(9_000);
  backoff.onServing(18_999);
  equal(backoff.factor, 2);

  backoff.onServing(19_000);
  equal(backoff.factor, 1);
});

/** Lets a daemon that never responds take over, and resolves to the time until it is replaced. */
async function depose(cluster: TestCluster, clock: Clock): Promise<number> {
  const terms = new Terms(cluster.etcd.driver());
  const term = crypto.randomUUID();
  const silent = { ...LINK, term, name: "silent", host: "127.0.0.1", port: 1, key: "" };
  await eventually("it takes over", async () => await takeOver(terms, silent));
  const sinceMs = clock.now();
  await eventually("it is replaced", () => cluster.active.term !== term, 20_000);
  return clock.now() - sinceMs;
}

slowTest("[I-23] a daemon that is deposed again and again gives its successors more time", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  await cluster.start({ clock });

  const [first, second] = [await depose(cluster, clock), await depose(cluster, clock)];

  ok(first >= 2 * DELAY_MS && second >= 4 * DELAY_MS, `${first} and ${second} ms`);
});

slowTest("a daemon that has served for a while has forgotten that it was deposed before", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  await cluster.start({ clock });
  await depose(cluster, clock);
  await depose(cluster, clock);
  await clock.sleep(13_000);

  const ms = await depose(cluster, clock);

  ok(ms < 8 * DELAY_MS, `${ms} ms`);
});

Deno.test("a standby with the active daemon's own peer address leaves it in place, and says why", async () => {
  await using cluster = new TestCluster();
  const [port] = freePorts(1);
  await cluster.start();
  const { active } = cluster;
  // As with two containers on different hosts, which both have the first address of a private network.
  cluster.etcd.set(KEYS.active, encodeValue({ ...active, port }));

  await cluster.start({ flags: ["--peer-address", `${active.host}:${port}`] });

  const { finding } = await cluster.logged("cluster.active_unreachable");
  match(`${finding}`, /has the same address.*--peer-address/);
  equal(cluster.active.term, active.term);
});
