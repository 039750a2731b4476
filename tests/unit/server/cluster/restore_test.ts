// A takeover restores the journal completely before anything runs, however long that takes.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import type { HistoryStorage } from "../../../../server/history/entries.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";
import { Service } from "../../../../server/service.ts";
import { LeaseRegistry } from "../../../../server/session/leases/registry.ts";
import { LINK } from "../../../../server/store/election.ts";
import { KvFault } from "../../../../server/store/kv/driver.ts";
import { Terms } from "../../../../server/store/kv/terms.ts";
import { KvJournal } from "../../../../server/store/kv/journal.ts";
import { decodeValue, encodeValue, type Head } from "../../../../server/store/kv/keys.ts";
import { repairKv } from "../../../../server/store/kv/repair.ts";
import type { JournalRecord } from "../../../../server/store/journal/records.ts";
import { Store } from "../../../../server/store/store.ts";
import { eventually } from "../../../support/eventually.ts";
import type { FakeEtcd } from "../../../support/etcd/fake_etcd.ts";
import type { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { takeOver } from "../../../support/etcd/take_over.ts";
import { KEYS, TestCluster } from "../../../support/etcd/test_cluster.ts";

/** A daemon that nobody can reach. */
const GHOST = { ...LINK, term: "ghost", name: "ghost", host: "127.0.0.1", port: 1, key: "" };

const DISCARDED_HISTORY: HistoryStorage = {
  write: () => Promise.resolve(),
  endPeriod() {},
  query: () => Promise.resolve(undefined),
  close: () => Promise.resolve(),
};

/** Makes every pause of a restore last `ms`, until the result is disposed. */
function slowRestores(ms: number): Disposable & { readonly pauses: number } {
  const { prototype, prototype: { restoreAll } } = Store;
  const restores = { pauses: 0, [Symbol.dispose]: () => void (prototype.restoreAll = restoreAll) };
  prototype.restoreAll = function (pause) {
    return restoreAll.call(this, () => {
      restores.pauses++;
      return sleep(ms).then(pause);
    });
  };
  return restores;
}

function untilReady(rest: RestPeer): Promise<unknown> {
  return eventually(
    "the daemon is ready",
    async () => (await rest.request("GET /v1/who?name=x")).status === 200,
  );
}

/** Appends records to the journal, in a term of its own. */
async function append(etcd: FakeEtcd, records: readonly JournalRecord[]): Promise<void> {
  const driver = etcd.driver();
  const terms = new Terms(driver);
  const won = (await takeOver(terms, GHOST))!;
  const times = { stepDownMs: Infinity, availableMs: Infinity };
  const journal = new KvJournal({ driver, clock: SYSTEM_CLOCK, log: SILENT_LOG, won, ...times });
  journal.append(records);
  await journal.release();
}

function headOf(etcd: FakeEtcd): Head {
  return decodeValue<Head>(etcd.get(KEYS.head)!.value)!;
}

function valueRecords(count: number): JournalRecord[] {
  const value = { text: "v".repeat(1_000), isReleased: true };
  return Array.from({ length: count }, (_, index) => ({ map: "values", key: `doc/${index}`, value }));
}

Deno.test("[I-1] [I-23] a lock that expires during a restore ends in the journal too", async () => {
  await using cluster = new TestCluster();
  const withHistory = { openHistory: () => DISCARDED_HISTORY };
  const first = await cluster.start(withHistory);
  const second = await cluster.start(withHistory);
  await using reader = await connect(first.url, { grace: "1m" });
  // A restore pauses only after 2,000 locks, and begins with the exclusive ones.
  await Promise.all(Array.from({ length: 2_100 }, (_, index) => reader.acquire(`${index}`, { mode: "PR" })));
  await reader.acquire("report", { ttl: 400, renew: false });
  {
    using _slow = slowRestores(1_200);
    await first.daemon.drain();
    await untilReady(second.rest);
  }
  const successor = await second.rest.acquire({ name: "report", ttl: "10m", wait: 2_000 });
  const third = await cluster.start(withHistory);

  await second.daemon.drain();
  await untilReady(third.rest);

  const { body: { held } } = await third.rest.request("GET /v1/who?name=report");
  deepEqual(held.map(({ token }: { token: number }) => token), [successor.token]);
});

Deno.test("[P-112] [P-59] a restored lease is not new, and has the value that its holder has set", async () => {
  await using cluster = new TestCluster();
  const [first, second] = [await cluster.start(), await cluster.start()];
  const headers = { "distrilock-key": "chosen" };
  const { lock, version } = await first.rest.acquire({ name: "report", ttl: "10m" }, { headers });
  await first.rest.request(`PUT /v1/locks/${lock}/value`, { headers, body: { value: "half done", version } });

  await first.daemon.drain();
  await untilReady(second.rest);

  const { body } = await second.rest.request("POST /v1/locks", { headers, body: { name: "report" } });
  deepEqual([body.lock, body.new, body.value?.text], [lock, false, "half done"]);
});

Deno.test("[I-23] leases are taken over in slices, and expire only once all of them are known", async () => {
  await using cluster = new TestCluster();
  const [first, second] = [await cluster.start(), await cluster.start()];
  await using client = await connect(first.url);
  await Promise.all(Array.from({ length: 2_100 }, (_, index) => client.lease(`${index}`, { ttl: "10m" })));
  await first.rest.acquire({ name: "report", ttl: 2_000 });
  const { restore } = LeaseRegistry.prototype;
  const { open } = Service;
  cluster.defer(() => {
    Service.open = open;
    LeaseRegistry.prototype.restore = restore;
  });
  let table: Store["table"] | undefined;
  // On NFS, a worker may report its work at any time.
  let wake = () => {};
  Service.open = (context, openStore, signal) =>
    open.call(Service, context, async (parts) => {
      wake = parts.wake;
      const opened = await openStore(parts);
      table = opened.store.table;
      return opened;
    }, signal);
  let countAfterPause: number | undefined;
  LeaseRegistry.prototype.restore = function (pause) {
    return restore.call(this, async () => {
      if (countAfterPause === undefined) await sleep(2_500);
      wake();
      await sleep(0);
      countAfterPause ??= table!.lockCount;
      await pause();
    });
  };

  await first.daemon.drain();

  await eventually("the restore has paused", () => countAfterPause);
  equal(countAfterPause, 2_101);
  await eventually("the lease expires", () => table!.lockCount === 2_100);
  await untilReady(second.rest);
});

Deno.test("[I-21] a journal with conflicting locks is reported as damage, and repair keeps the newer lock", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  const old = await cluster.start();
  const older = await old.rest.acquire({ name: "payroll", ttl: "1h" });
  const terms = new Terms(etcd.driver());
  const recordsOfOlder = [...(await terms.replay((await terms.read()).stored!)).records()];
  await old.rest.release(older);
  const newer = await old.rest.acquire({ name: "payroll", ttl: "1h" });
  await old.daemon.stop();
  await append(etcd, recordsOfOlder);

  const { rest } = await cluster.start();
  const refused = await rest.request("POST /v1/locks", { body: { name: "other" } });
  equal(refused.status, 503);
  match(refused.body.detail, /is damaged: two of its locks conflict.* Run "distrilock repair"/);
  equal(refused.body.detail.includes("payroll"), false, "the error reveals no lock name");

  equal((await repairKv(etcd.driver(), SYSTEM_CLOCK))?.kept, 1);
  await cluster.logged("store.recovery");
  const { body: { held } } = await rest.request("GET /v1/who?name=payroll");
  deepEqual(held.map(({ session }: { session: string }) => session), [newer.lock.split(".")[0]]);
});

Deno.test("[I-23] a takeover reads a large journal in small pages", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  const randomText = () => crypto.getRandomValues(new Uint8Array(750)).toBase64();
  await append(
    etcd,
    valueRecords(6_000).map((row) => ({ ...row, value: { text: randomText(), isReleased: true } })),
  );
  const pageSizes: number[] = [];
  const list = etcd.list.bind(etcd);
  etcd.list = (query) => {
    const page = list(query);
    pageSizes.push(page.entries.reduce((sum, { value }) => sum + value.length, 0));
    return page;
  };

  const { rest } = await cluster.start();
  await untilReady(rest);

  equal((await rest.acquire({ name: "doc/5999" })).value.text.length, 1_000);
  ok(Math.max(...pageSizes) < 2 ** 21, `${pageSizes}`);
});

Deno.test("a replay that fails leaves no unhandled rejection of the page that it has read ahead", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  await append(etcd, valueRecords(3_000));
  const terms = new Terms(etcd.driver());
  const { stored } = await terms.read();
  const pause = () => {
    etcd.isDown = true;
    return sleep(50);
  };

  await rejects(terms.replay(stored!, { pause }), KvFault);
});

Deno.test("[I-21] chunks that a deposed daemon has staged never become part of the journal", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  await append(etcd, valueRecords(1));
  etcd.set(KEYS.chunk(headOf(etcd).end + 100), Buffer.from("the second chunk of an uncommitted batch"));
  const first = await cluster.start();
  const second = await cluster.start();
  const grant = await first.rest.acquire({ name: "payroll" });

  await first.daemon.drain();
  await untilReady(second.rest);

  await second.rest.release(grant);
});

for (const isRestoring of [true, undefined] as const) {
  const outcome = isRestoring
    ? "is given time while it restores a large journal"
    : "is replaced once it has restored";
  Deno.test(`[I-23] a silent daemon ${outcome}`, async () => {
    await using cluster = new TestCluster();
    const { etcd } = cluster;
    await append(etcd, valueRecords(20_000));
    const terms = new Terms(etcd.driver());
    const { head } = (await takeOver(terms, GHOST))!;
    if (!isRestoring) etcd.set(KEYS.head, encodeValue({ ...head, isRestoring }));

    // Starting takes 3 s unless the daemon can serve. It would take over after 1 s, or after 5 s.
    await cluster.start();

    equal(headOf(etcd).term === GHOST.term, isRestoring === true);
  });
}

Deno.test("the head no longer announces a restore once the daemon serves", async () => {
  await using cluster = new TestCluster();
  const { rest } = await cluster.start();

  await rest.acquire({ name: "a" });

  equal(headOf(cluster.etcd).isRestoring, undefined);
});

Deno.test("[I-21] a journal without its last chunk is damaged", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  await append(etcd, valueRecords(1));
  await append(etcd, valueRecords(2));
  etcd.set(etcd.keys(`${KEYS.prefix}log/`).at(-1)!);

  await cluster.start();

  match(`${(await cluster.logged("store.journal_damaged")).finding}`, /last chunk is missing/);
});

Deno.test("[I-21] without a head, repair finds the locks of a journal that has been compacted many times", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  const old = await cluster.start();
  await old.rest.acquire({ name: "payroll", ttl: "1h" });
  await old.daemon.stop();
  for (const key of etcd.keys(`${KEYS.prefix}log/`)) {
    etcd.set(KEYS.chunk(KEYS.positionOf(key) + 2 ** 40), etcd.get(key)!.value);
    etcd.set(key);
  }
  etcd.set(KEYS.head);

  equal((await repairKv(etcd.driver(), SYSTEM_CLOCK))?.kept, 1);
});

Deno.test("a journal that is as large as its last snapshot is not compacted again, even after a takeover", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  await append(etcd, valueRecords(3_000));
  const old = await cluster.start();
  await eventually("the first snapshot is complete", () => headOf(etcd).first > 0);
  const { first } = headOf(etcd);
  const next = await cluster.start();
  await old.daemon.drain();
  await untilReady(next.rest);

  await next.rest.acquire({ name: "a" });
  await sleep(500);

  equal(headOf(etcd).first, first);
});

Deno.test("a daemon that stops during a restore does not finish it", async () => {
  await using cluster = new TestCluster();
  const [old, next] = [await cluster.start(), await cluster.start()];
  await using reader = await connect(old.url, { grace: "1m" });
  await Promise.all(Array.from({ length: 6_100 }, (_, index) => reader.acquire(`${index}`)));
  using restores = slowRestores(500);
  await old.daemon.drain();
  await eventually("the restore has begun", () => restores.pauses > 0);

  await next.daemon.stop();

  ok(restores.pauses < 3, `${restores.pauses} pauses`);
});

Deno.test("[I-21] a loss outlives a term that has not requested its recovery", async () => {
  await using cluster = new TestCluster();
  await (await cluster.start()).daemon.stop();
  cluster.etcd.set(KEYS.head, encodeValue({ ...headOf(cluster.etcd), loss: "rollback" }));
  await append(cluster.etcd, valueRecords(1));

  await cluster.start();
  equal((await cluster.logged("store.recovery")).cause, "rollback");
});
