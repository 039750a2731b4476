// The rules of docs/internals/design/postgres.md, with real daemons on a fake PostgreSQL [P-176].
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { exchangeReports } from "../../../../server/cluster/dial.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { type ActiveDaemon, repairingDaemon } from "../../../../server/store/election.ts";
import { FORMAT } from "../../../../server/store/journal/format.ts";
import { KvFault } from "../../../../server/store/kv/driver.ts";
import { decodeValue, type Head } from "../../../../server/store/kv/keys.ts";
import { accept, findLoss, type Lineage } from "../../../../server/store/kv/failover/lineage.ts";
import { isKvDamaged, repairKv } from "../../../../server/store/kv/repair.ts";
import { Terms } from "../../../../server/store/kv/terms.ts";
import { startOnEtcd } from "../../../support/daemon/daemon.ts";
import { withLimit } from "../../../support/daemon/limits.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { KEYS } from "../../../support/etcd/fake_etcd.ts";
import { takeOver } from "../../../support/etcd/take_over.ts";
import { eventually, pause } from "../../../support/eventually.ts";
import { FakePostgres } from "../../../support/postgres/fake_postgres.ts";

const NEW: Lineage = { formerClusters: [], epochSeenMs: 0, repairedAtMs: 0 };
const at = (timeline: number, clusterId = "a") => ({ clusterId, timeline });

function headOf(fields: Partial<Head> = {}): Head {
  const range = { first: 0, end: 0, snapshotWeight: 0 };
  return {
    ...FORMAT,
    ...at(1),
    ...range,
    term: "t",
    sequence: 5,
    firstSequence: 1,
    token: 9,
    atMs: 0,
    ...fields,
  };
}

Deno.test("[P-176] only a later timeline of the same table, with the option on both sides, is no loss", () => {
  const declared = headOf({ timeline: 2, hasLosslessFailover: true });
  const cases = [
    [true, declared, at(3), undefined],
    [false, declared, at(2), undefined],
    [false, declared, at(3), "failover"],
    [true, headOf(), at(2), "failover"],
    [true, declared, at(1), "failover"],
    [true, declared, at(3, "b"), "rollback"],
  ] as const;
  for (const [index, [hasOption, head, identity, cause]] of cases.entries()) {
    equal(
      findLoss(accept(NEW, identity, head, 0)!, identity, head, hasOption)?.cause,
      cause,
      `case ${index}`,
    );
  }
});

Deno.test("[P-176] a former database is refused until it has a later repair", () => {
  for (const successor of [at(2), at(1, "b")]) {
    let lineage = accept(NEW, at(1), headOf({ repairedAtMs: 1 }), 0)!;
    lineage = accept(lineage, successor, headOf({ ...successor, repairedAtMs: 2 }), 0)!;
    const isAccepted = (repairedAtMs: number) => {
      const next = accept(lineage, at(1), headOf({ repairedAtMs }), 0);
      lineage = next ?? lineage;
      return next !== undefined;
    };
    deepEqual([1, 2, 3, 3].map(isAccepted), [false, false, true, true]);
  }
});

/** Returns a database whose journal has one lease, and no daemon. */
async function withJournal(): Promise<FakePostgres> {
  const postgres = new FakePostgres();
  await using daemon = await startOnEtcd({ etcd: postgres });
  await new RestPeer(daemon).acquire({ name: "a", ttl: 60_000 });
  return postgres;
}

Deno.test("a retry that finds its own head confirms nothing until another write has succeeded", async () => {
  const postgres = new FakePostgres();
  await using daemon = await startOnEtcd({ etcd: postgres });
  const rest = new RestPeer(daemon);
  await rest.acquire({ name: "a", ttl: 60_000 });
  postgres.cancelsCommits = true;
  const responses = [rest.acquire({ name: "b", wait: 5_000 }), rest.request("GET /v1/locks")];
  const early = await Promise.race([...responses, pause(400)]);
  equal(early, undefined);
  postgres.cancelsCommits = false;
  await Promise.all(responses);
});

Deno.test("a primary that only answers reads confirms no response, and counts as unavailable", async () => {
  const postgres = new FakePostgres();
  await using daemon = await startOnEtcd({ etcd: postgres, flags: [withLimit("storeCallMs", 300)] });
  const rest = new RestPeer(daemon);
  // The next heartbeat is then half a second away.
  await rest.acquire({ name: "a", ttl: 60_000 });
  postgres.cancelsCommits = true;
  const listing = rest.request("GET /v1/locks");
  equal(await Promise.race([listing, pause(200)]), undefined);
  const readiness = async () =>
    await (await fetch(`http://127.0.0.1:${daemon.httpPort}/readyz?verbose`)).text();
  await eventually(
    "the outage is named",
    async () => /waiting for its synchronous replica/.test(await readiness()),
    4_000,
    50,
  );
  postgres.cancelsCommits = false;
  await listing;
});

Deno.test("a takeover passes on what is known to have been acknowledged", async () => {
  const terms = new Terms((await withJournal()).driver());
  const state = await terms.read();
  const { head } = (await takeOver(terms, repairingDaemon(), { state }))!;
  equal(head.acknowledged?.sequence, state.stored!.head.sequence - 1);
});

Deno.test("a replay fails, and reports no damage, if the journal is compacted or fails over meanwhile", async () => {
  const changes = [
    (postgres: FakePostgres) => repairKv(postgres.driver(), SYSTEM_CLOCK, { cause: "rollback" }),
    (postgres: FakePostgres) => postgres.promote(),
  ];
  for (const change of changes) {
    const postgres = await withJournal();
    const terms = new Terms(postgres.driver());
    const won = (await takeOver(terms, repairingDaemon()))!;
    await change(postgres);
    await rejects(terms.replay(won), (error) => error instanceof KvFault && error.reason === "compacted");
  }
});

Deno.test("doctor reads the journal again if a snapshot has overtaken it", async () => {
  const postgres = await withJournal();
  const calls = postgres.calls();
  let snapshot: Promise<unknown> | undefined;
  const list: typeof calls.list = async (query) => {
    await (snapshot ??= repairKv(postgres.driver(), SYSTEM_CLOCK, { cause: "rollback" }));
    return await calls.list(query);
  };
  equal(await isKvDamaged(postgres.driver({ ...calls, list })), false);
});

Deno.test("a takeover fails if the database has failed over since its read", async () => {
  const postgres = await withJournal();
  const terms = new Terms(postgres.driver());
  const state = await terms.read();
  postgres.promote();
  equal(await takeOver(terms, repairingDaemon(), { state }), undefined);
});

Deno.test("[I-2] tokens that an operator has raised keep rising when a replica lacks their grants", async () => {
  const postgres = await withJournal();
  await repairKv(postgres.driver(), SYSTEM_CLOCK, { tokensAbove: 10 ** 15 });
  const { revision } = postgres;
  let lastToken = 0;
  // Each of the promoted replicas has the operator's floor, and nothing that came after it.
  for (const isFirst of [true, false, false]) {
    if (!isFirst) postgres.promote(revision);
    await using daemon = await startOnEtcd({ etcd: postgres });
    await using client = await connect(daemon.url);
    await client.administrator.resumeGrants();
    const token = await client.request("b", ({ token }) => token);
    ok(token > lastToken, `${token} follows ${lastToken}`);
    lastToken = token;
  }
});

Deno.test("[P-176] a daemon reports a takeover whose response was lost", async () => {
  const postgres = await withJournal();
  const { sequence } = decodeValue<Head>(postgres.get(KEYS.head)!.value)!;
  postgres.faultFor = ({ when }) => {
    if (when.length > 0) postgres.faultFor = () => "fine";
    return when.length > 0 ? "response-lost" : "fine";
  };
  await using daemon = await startOnEtcd({ etcd: postgres });
  await eventually("it serves", () => daemon.daemon.canServe);
  const active = decodeValue<ActiveDaemon>(postgres.get(KEYS.active)!.value)!;
  const own = { daemon: "test", name: "test", epoch: undefined, address: undefined, confirmed: undefined };
  const report = { ...own, isServing: false, triedSequence: -1, hasLeft: true };
  const response = await exchangeReports(active, report, new AbortController().signal);
  equal(typeof response === "object" && response.triedSequence, sequence);
});
