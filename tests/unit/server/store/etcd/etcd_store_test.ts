/**
 * The cost of operations, and races between grants, cancels and timeouts. See
 * `tests/support/store_scenario.ts` for the scenario syntax.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { type EtcdCalls, EtcdFault, type Transaction } from "../../../../../server/store/etcd/calls.ts";
import { Mirror } from "../../../../../server/store/etcd/mirror.ts";
import { SESSION_CALLS_MAX } from "../../../../../server/store/etcd/background.ts";
import type { EtcdStore } from "../../../../../server/store/etcd/etcd_store.ts";
import type { SessionId } from "../../../../../server/store/store.ts";
import type { Acquire } from "../../../../../server/lock/commands.ts";
import { Heap } from "../../../../../server/runtime/deadlines.ts";
import { namesOfPaths } from "../../../../../server/lock/paths.ts";
import { WaitQueue } from "../../../../../server/lock/queue.ts";
import { Resource } from "../../../../../server/lock/request.ts";
import { eventually } from "../../../../support/eventually.ts";
import { FakeEtcd } from "../../../../support/fake_etcd.ts";
import { slowTest } from "../../../../support/short_run.ts";
import {
  countCalls,
  pass,
  runBackgroundTasks,
  steps,
  takeSortedEffects,
  turnsPass,
} from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { EtcdStage, FakeEtcdStage } from "../../../../support/store_stage.ts";

/** How many transactions a scenario takes. */
async function cost(stage: FakeEtcdStage, scenario: string): Promise<number> {
  const before = stage.etcd.transactions;
  await playOnStores(stage, scenario);
  return stage.etcd.transactions - before;
}

Deno.test("EtcdStore uses one transaction each for an uncontended acquire and its release", async () => {
  await using stage = new FakeEtcdStage();
  // The first acquire also creates the session.
  await playOnStores(stage, "a 1 EX z -> +a1\nb 1 PR z wait 0 -> -b1 BUSY");
  const costs = [
    await cost(stage, "a 2 EX -> +a2"),
    await cost(stage, "a off 2 -> =a2"),
    await cost(stage, "a 3 PR p,q,r -> +a3"),
    await cost(stage, "b 2 PR q -> +b2"),
    await cost(stage, "a off 3 -> =a3"),
    await cost(stage, "b conv 2 EX as 9 -> ~b9 EX"),
    await cost(stage, "b conv 2 EX as 9 -> ~b9 EX"),
  ];
  deepEqual(costs, [1, 1, 1, 1, 1, 1, 0]);
});

Deno.test("EtcdStore queues in one transaction, and grants several waiters in the release transaction", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 NL -> +b1\nc 1 NL -> +c1\nd 1 NL -> +d1");
  const costs = [
    await cost(stage, "b 2 PR ->"),
    await cost(stage, "c 2 PR ->"),
    await cost(stage, "d 2 EX ->"),
    await cost(stage, "a off 1 -> =a1, +b2, +c2"),
    await cost(stage, "b off 2 -> =b2"),
    await cost(stage, "c off 2 -> =c2, +d2"),
  ];
  deepEqual(costs, [1, 1, 1, 1, 1, 1]);
});

Deno.test("EtcdStore stores a lock's labels once and reports them for each name", async () => {
  await using stage = new FakeEtcdStage();
  const [session, other] = ["a", "b"] as [SessionId, SessionId];
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX z -> +b1");
  const wanted = { session, mode: "EX", waitMs: 0, labels: { app: "billing" } } as const;
  stage.home(session).acquire({ ...wanted, request: 2, names: ["p", "q", "r"] }, 0);
  stage.home(session).renew({ session, request: 3, lock: 2, ttlMs: 60_000 }, 0);
  await stage.settle();
  const values = [...stage.etcd.entries.values()].map(({ value }) => value);
  equal(values.filter((value) => value.includes("billing")).length, 1);
  // Force the other daemon to resync from a listing.
  stage.etcd.cut();
  stage.etcd.compact();
  stage.effects = [];
  for (const [index, name] of ["p", "q", "r"].entries()) stage.home(other).who(other, 2 + index, name, 0);
  await stage.settle();
  const parties = stage.effects.flatMap((effect) => effect.type === "described" ? effect.state.held : []);
  deepEqual(parties.map(({ labels, expires, token }) => [labels?.app, expires !== undefined, token]), [
    ["billing", true, parties[0]?.token],
    ["billing", true, parties[0]?.token],
    ["billing", true, parties[0]?.token],
  ]);
});

Deno.test("EtcdStore wakes the daemon when a wait timeout becomes the earliest deadline", async () => {
  let dueMs = Infinity;
  // Like a daemon, read the next deadline only when woken.
  const wake = () => queueMicrotask(() => dueMs = stage.stores[0]?.nextDueMs ?? 0);
  await using stage: FakeEtcdStage = new FakeEtcdStage({ daemons: 1, wake });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX wait 100 ->");
  equal(dueMs, 100);
  await playOnStores(stage, "a 2 PR y -> +a2\nb 2 PR y -> +b2\nb conv 2 EX as 3 wait 50 ->");
  equal(dueMs, 50);
});

const CROWD = 300;

Deno.test("[I-15] EtcdStore promotes many waiters once each, with limited concurrency", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store] = stage.stores;
  await playOnStores(stage, "holder 1 EX -> +holder1");
  for (let index = 0; index < CROWD; index++) {
    const session = `s${index}` as SessionId;
    stage.home(session).acquire({ session, request: 1, names: ["x"], mode: "PR", waitMs: Infinity }, 0);
  }
  await stage.settle();
  equal(store?.waiterCount, CROWD);
  let asked = 0;
  let most = 0;
  const before = stage.etcd.transactions + 1;
  stage.etcd.fate = () => {
    most = Math.max(most, ++asked - (stage.etcd.transactions - before));
    return "fine";
  };
  // Delete the key directly, so that no release promotes the waiters.
  const key = "t/h/x\x004holder.1";
  stage.etcd.transact({ when: [], then: [{ do: "delete", key }], otherwise: [] });
  for (let turns = 0; (store?.lockCount ?? 0) < CROWD && turns < CROWD; turns++) await runBackgroundTasks();
  await stage.settle();
  deepEqual([store?.lockCount, store?.waiterCount, asked], [CROWD, 0, CROWD]);
  ok(most <= 64, `${most} at a time`);
});

Deno.test("[I-15] EtcdStore ignores lock-like keys under a longer prefix", async () => {
  await using stage = new FakeEtcdStage();
  const value = JSON.stringify({ names: ["x"], sinceMs: 1, clock: "other", atMs: 1 });
  const keys = ["t/h/h/x\x004other.1", "t/h/w/x\x004other.2", "t/w/w/x\x004other.3"];
  for (const key of keys) {
    stage.etcd.transact({ when: [], then: [{ do: "put", key, value }], otherwise: [] });
  }
  await playOnStores(
    stage,
    `
    a 1 EX   -> +a1
    b 1 EX   ->
    c 1 EX   ->
    a off 1  -> =a1, +b1`,
  );
  stage.etcd.transact({ when: [], then: [{ do: "delete", key: "t/h/x\x004b.1" }], otherwise: [] });
  await runBackgroundTasks();
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted c1", "lost b1 store"]);
});

Deno.test("[I-15] EtcdStore ends a multi-name lock or wait when any of its keys is deleted", async () => {
  for (const name of ["p", "q"]) {
    await using stage = new FakeEtcdStage();
    const remove = async (key: string) => {
      stage.etcd.transact({ when: [], then: [{ do: "delete", key }], otherwise: [] });
      await runBackgroundTasks();
    };
    await playOnStores(stage, "a 1 EX p,q -> +a1\nb 1 EX p,q ->\nc 1 EX p ->\nd 1 EX q ->");
    await remove(`t/w/${name}\x004b.1`);
    deepEqual(takeSortedEffects(stage), ["refused b1 CANCELLED"]);
    await remove(`t/h/${name}\x004a.1`);
    deepEqual(takeSortedEffects(stage), ["granted c1", "granted d1", "lost a1 store"]);
  }
});

Deno.test("EtcdStore ignores a stored value with a wrongly typed field", async () => {
  const client = { name: "n", host: "h", pid: 1 };
  const moment = { clock: "c", atMs: 1, sinceMs: 1 };
  const terms = { ttlMs: 9, maxHoldMs: 9, atLeastMs: 9, lifeMs: 9, waitMs: 9, token: 1 };
  const labels = { one: "1" };
  const texts = { owner: "o", reason: "r" };
  const wanted = { names: ["x"], paths: ["x"], take: 1, slots: 1, labels, yieldNotice: true, ...texts };
  const values = {
    "s/ID": { run: "r", daemon: "d", client, graceMs: 1, digest: "d", subject: "s", sinceMs: 1, attempt: 1 },
    "h/x\x004ID.1": { ...wanted, ...moment, ...terms },
    "w/x\x004ID.2": { ...wanted, ...moment, ...terms },
    "c/x\x004a.1.1.ID": { ...moment, from: "PR", lock: 1, request: 1, waitMs: 9 },
    "n/ID": { reason: "broken", why: "w", name: "x", token: 1, by: "b" },
    "v/x": { text: "t", valid: true, open: "o" },
    "b/": { clock: "c", atMs: 1, asks: false },
  };
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 PR -> +a1");
  let count = 0;
  for (const [key, value] of Object.entries(values)) {
    for (const field of Object.keys(value)) {
      for (const odd of [5, "odd", null, {}, { a: 5 }, [5], []]) {
        const text = JSON.stringify({ ...value, [field]: odd });
        const then = [{ do: "put", key: `t/${key.replace("ID", `s${++count}`)}`, value: text } as const];
        stage.etcd.transact({ when: [], then, otherwise: [] });
      }
    }
  }
  await runBackgroundTasks();
  const [store, session] = [stage.home("a"), "a" as SessionId];
  store.list(session, 2, { prefix: "", after: "", isVisible: () => true, limit: 9 }, 0);
  store.who(session, 3, "x", 0);
  store.explain(session, 4, "x", 0);
  // The forged keys include conflicting holders, which the invariant check in `stage.settle` would report.
  await stage.stores[0]!.settled();
  deepEqual(takeSortedEffects(stage), ["described a3", "explained a4", "listed a2"]);
});

/** Timings to try: a delay in event loop iterations, and the watch lag. */
const TIMES = [0, 20].flatMap((lagMs) => [0, 1, 2, 3, 4, 5, 6, 7].map((turns) => ({ turns, lagMs })));

Deno.test("[I-4] EtcdStore leaves no keys when a grant, a timeout and a cancel race", async () => {
  for (const { turns, lagMs } of TIMES) {
    await using stage = new FakeEtcdStage();
    stage.etcd.lagMs = lagMs;
    await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX wait 100 ->");
    stage.nowMs = 200;
    stage.effects = [];
    stage.home("a").release({ session: "a" as SessionId, request: 2, lock: 1 }, 200);
    stage.home("b").tick(200);
    await turnsPass(turns);
    stage.home("b").cancel("b" as SessionId, 2, 1, stage.nowMs);
    await stage.settle();
    deepEqual(stage.etcd.keys("t/h/"), [], `${turns} turns, ${lagMs} ms: ${takeSortedEffects(stage)}`);
    deepEqual(stage.etcd.keys("t/w/"), []);
    deepEqual(stage.home("b").lockCount, 0);
  }
});

Deno.test("[I-7] EtcdStore tracks the lock's mode when a conversion races its timeout", async () => {
  for (const { turns, lagMs } of TIMES) {
    await using stage = new FakeEtcdStage();
    stage.etcd.lagMs = lagMs;
    await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 wait 100 ->");
    stage.nowMs = 200;
    stage.effects = [];
    stage.home("b").release({ session: "b" as SessionId, request: 2, lock: 1 }, 200);
    await turnsPass(turns);
    stage.home("a").tick(200);
    await stage.settle();
    const what = `${turns} turns, ${lagMs} ms`;
    const [isDone] = stage.effects.flatMap(({ type }) => {
      return type === "converted" ? [true] : type === "refused" ? [false] : [];
    });
    deepEqual(
      stage.etcd.keys("t/h/"),
      [`t/h/x\0${isDone ? 4 : 5}a.1`],
      `${what}: ${takeSortedEffects(stage)}`,
    );
    await playOnStores(stage, "a off 1 -> =a1");
    deepEqual(stage.etcd.keys("t/h/"), [], what);
  }
});

Deno.test("[P-38] EtcdStore times out a conversion whose lock is being released", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 7 wait 100 ->");
  stage.etcd.turnsOf = () => 50;
  stage.home("a").release({ session: "a" as SessionId, request: 8, lock: 1 }, 0);
  await turnsPass(5);
  stage.nowMs = 100;
  stage.home("a").tick(100);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["refused a7 TIMEOUT", "released a8"]);
});

Deno.test("[P-31] [I-7] EtcdStore does not roll back a completed conversion that is retried and cancelled", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 PR -> +a1\na conv 1 EX as 7 -> ~a7 EX");
  const session = "a" as SessionId;
  stage.home(session).convert({ session, request: 7, lock: 1, mode: "EX", waitMs: Infinity }, 0);
  stage.home(session).cancel(session, 8, 7, 0);
  await stage.settle();
  const effects = stage.effects.map((effect) => effect.type === "cancelled" ? effect.was : effect.type);
  deepEqual(effects, ["converted", "ended"]);
  stage.effects = [];
  await playOnStores(stage, "b 1 PR wait 0 -> -b1 BUSY");
  // A lock whose release is in flight does not count as held.
  stage.home(session).release({ session, request: 9, lock: 1 }, 0);
  stage.home(session).convert({ session, request: 10, lock: 1, mode: "EX", waitMs: Infinity }, 0);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["refused a10 NOT_HELD", "released a9"]);
});

Deno.test("[P-59] EtcdStore does not return a deleted value that is still in the mirror", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1\na set 1 one -> =a1 set\nb 1 EX z -> +b1\na set 1 -> =a1 set");
  stage.etcd.lagMs = 20;
  stage.home("a").release({ session: "a" as SessionId, request: 2, lock: 1 }, stage.nowMs);
  await turnsPass(5);
  await playOnStores(stage, "b 2 EX -> +b2");
  deepEqual(stage.etcd.keys("t/v/"), []);
});

Deno.test("[P-27] [I-4] EtcdStore does not grant an expired wait whose withdrawal is stalled", async () => {
  for (const daemons of [1, 3]) await playExpiredWait(daemons);
});

Deno.test("[P-27] EtcdStore honours the full wait timeout after the daemon's host was suspended", async () => {
  await using stage = new FakeEtcdStage({ daemons: 2 });
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.hosts[1]!.zeroMs -= 60_000;
  await playOnStores(
    stage,
    `
    b 1 EX wait 20000 ->
    at 10000          ->
    at 19000          ->
    a off 1           -> =a1, +b1
    `,
  );
});

async function playExpiredWait(daemons: number): Promise<void> {
  await using stage = new FakeEtcdStage({ daemons });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX wait 100 ->\nc 1 EX ->");
  const withdraws = ({ then }: Transaction) => then.length === 1 && JSON.stringify(then).includes("t/w/");
  stage.etcd.fate = (transaction) => withdraws(transaction) ? "request-lost" : "fine";
  for (const ms of [100, 1_100]) {
    stage.nowMs = ms;
    stage.home("b").tick(ms);
    await turnsPass(5);
  }
  deepEqual(takeSortedEffects(stage), ["refused b1 TIMEOUT"]);
  // The client missed the response and retries.
  deepEqual(stage.home("b").holdingsOf("b" as SessionId).waiting, []);
  const again = { request: 1, names: ["x"], mode: "EX", waitMs: 100 } as const;
  stage.home("b").acquire({ session: "b" as SessionId, ...again }, stage.nowMs);
  deepEqual(takeSortedEffects(stage), ["refused b1 TIMEOUT"]);
  stage.happenings = [];
  stage.home("a").release({ session: "a" as SessionId, request: 2, lock: 1 }, 1_100);
  await turnsPass(30);
  stage.etcd.fate = () => "fine";
  await stage.settle();
  deepEqual(stage.happenings.map(({ what, party }) => `${what} ${party.session}`), [
    "released a",
    "gave-up b",
    "granted c",
  ]);
}

for (const verb of ["renew", "verify"] as const) {
  Deno.test(`[I-7] EtcdStore treats a lock as held at every step of its conversion (${verb})`, async () => {
    for (let count = 0; count < 40; count += 2) {
      await using stage = new FakeEtcdStage();
      await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 7 ->");
      stage.home("b").release({ session: "b" as SessionId, lock: 1, request: 2 }, stage.nowMs);
      await steps(count);
      stage.home("a")[verb]({ session: "a" as SessionId, lock: 1, request: 8 }, stage.nowMs);
      await stage.settle();
      const answers = ["converted a7", "released b2", verb === "renew" ? "renewed a8" : "verified a8"];
      deepEqual(takeSortedEffects(stage), answers.sort(), `after ${count} steps`);
    }
  });
}

for (const [from, to] of [["PR", "EX"], ["EX", "PR"]] as const) {
  for (const why of ["cancelled", "draining"] as const) {
    Deno.test(`[I-7] EtcdStore drops a convert from ${from} to ${to} that ended while queued: ${why}`, async () => {
      await using stage = new FakeEtcdStage({ daemons: 1 });
      await playOnStores(stage, `a 1 ${from} -> +a1`);
      const [session, store] = ["a" as SessionId, stage.home("a")];
      store.renew({ session, request: 2, lock: 1, ttlMs: undefined }, 0);
      store.convert({ session, request: 3, lock: 1, mode: to, waitMs: Infinity }, 0);
      deepEqual(store.holdingsOf(session).waiting, [3]);
      deepEqual(store.conversionsOf(session, 1), [3]);
      if (why === "draining") store.drain(0);
      else store.cancel(session, 4, 3, 0);
      deepEqual(store.holdingsOf(session).waiting, []);
      await stage.settle();
      const answers = why === "draining" ? ["refused a3 DRAINING"] : ["cancelled a4", "refused a3 CANCELLED"];
      deepEqual(takeSortedEffects(stage), [...answers, "renewed a2"]);
      equal(store.holdingsOf(session).locks[0]?.mode, from);
      await playOnStores(stage, from === "PR" ? "b 1 PR -> +b1" : "b 1 PR wait 0 -> -b1 BUSY");
    });
  }
}

Deno.test("[P-45] EtcdStore releases a hundred locks in a few transactions and promotes their waiters", async () => {
  await using stage = new FakeEtcdStage();
  const ids = Array.from({ length: 100 }, (_, index) => index + 1);
  await playOnStores(stage, ids.map((id) => `a ${id} EX n${id} -> +a${id}`).join("\n"));
  await playOnStores(stage, "b 1 EX n7 ->\nb 2 PR n70,other ->");
  const before = stage.etcd.transactions;
  stage.home("a").releaseAll("a" as SessionId, 101, stage.nowMs);
  await stage.settle();
  equal(stage.etcd.transactions - before, 4);
  deepEqual(takeSortedEffects(stage), ["granted b1", "granted b2", "released-all a101"]);
  deepEqual(stage.etcd.keys("t/h/").length, 3);
});

const MANY = Array.from({ length: 32 }, (_, index) => `n${index}`);

for (
  const [what, wanted] of Object.entries({
    "32 names": { names: MANY },
    "31 of 32 names": { names: MANY, take: 31 },
    "32 of 62 slots": { names: ["x"], slots: 62, take: 32 },
  })
) {
  Deno.test(`[P-32] [P-104] EtcdStore grants ${what} to a waiting request, immediately or once they are free`, async () => {
    await using stage = new FakeEtcdStage();
    const [a, b] = ["a", "b"] as SessionId[];
    ok(a && b);
    for (const session of [a, b]) {
      stage.home(session).acquire({ session, request: 1, mode: "EX", waitMs: 5_000, ...wanted }, 0);
      await stage.settle();
    }
    deepEqual(takeSortedEffects(stage), ["granted a1"]);
    stage.home(a).release({ session: a, request: 2, lock: 1 }, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["granted b1", "released a2"]);
    stage.home(b).release({ session: b, request: 2, lock: 1 }, 0);
    await stage.settle();
    deepEqual(stage.etcd.keys().filter((key) => /^t\/[hwc]/.test(key)), []);
  });
}

Deno.test("[P-32] EtcdStore names etcd's setting if a request or its later release would be too large", async () => {
  const names = Array.from({ length: 256 }, (_, index) => `n${index}`);
  for (
    const wanted of [{ names }, { names: names.slice(0, 120), take: 20 }, {
      names: ["x"],
      slots: 99,
      take: 63,
    }]
  ) {
    await using stage = new FakeEtcdStage();
    const acquire = { session: "a" as SessionId, mode: "EX", waitMs: 5_000, ...wanted } as const;
    stage.home("a").acquire({ ...acquire, request: 1 }, 0);
    await stage.settle();
    ok(
      stage.effects.some((effect) =>
        effect.type === "refused" && effect.message.includes("--max-txn-ops=1024")
      ),
    );
    deepEqual(takeSortedEffects(stage), ["refused a1 LIMIT"]);
    stage.etcd.operationsMax = 1_024;
    stage.home("a").acquire({ ...acquire, request: 2 }, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["granted a2"]);
  }
});

Deno.test("[P-86] EtcdStore does not delay renewals while another session releases a thousand locks", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store] = stage.stores as [EtcdStore];
  const [a, b] = ["a", "b"] as [SessionId, SessionId];
  const ids = Array.from({ length: 1_000 }, (_, index) => index + 1);
  const acquire = (session: SessionId, request: number) => {
    const names = [`${session}/${request}`];
    store.acquire({ session, request, names, mode: "EX", waitMs: Infinity }, stage.nowMs);
  };
  for (const session of [a, b]) store.openSession(session, undefined, stage.nowMs);
  for (const id of ids) acquire(a, id);
  acquire(b, 1);
  await stage.settle();
  equal(store.lockCount, 1_001);
  for (const lock of ids) store.release({ session: a, request: 1_000 + lock, lock });
  store.renew({ session: b, request: 2, lock: 1, ttlMs: 10_000 });
  const isRenewed = () => stage.effects.some(({ type }) => type === "renewed");
  while (!isRenewed() && store.lockCount > 1) await turnsPass(1);
  ok(store.lockCount > 500, `${store.lockCount} locks were left when it was answered`);
  await stage.settle();
  equal(store.lockCount, 1);
});

Deno.test("[P-104] EtcdStore grants only one of concurrent requests with and without slots", async () => {
  for (const [one, other] of [[undefined, 3], [3, undefined], [undefined, 1], [1, undefined]] as const) {
    for (const mode of ["EX", "PR", "NL"] as const) {
      for (const waitMs of [0, Infinity]) {
        await using stage = new FakeEtcdStage();
        await playOnStores(stage, "a 1 EX y -> +a1\nb 1 EX z -> +b1");
        for (const [session, slots] of [["a", one], ["b", other]] as const) {
          const wanted = slots === undefined
            ? { names: ["x"], mode }
            : { names: ["x"], mode: "EX", slots, take: 1 } as const;
          const id = session as SessionId;
          stage.home(session).acquire({ session: id, request: 2, waitMs, ...wanted }, 0);
        }
        await stage.settle();
        const what = `${one ?? "no"} and ${other ?? "no"} slots, ${mode}, wait ${waitMs}`;
        const [granted = "", refused] = takeSortedEffects(stage);
        const first = granted === "granted a2" ? "a" : "b";
        deepEqual([granted, refused], [
          `granted ${first}2`,
          `refused ${first === "a" ? "b" : "a"}2 BAD_REQUEST`,
        ], what);
        stage.home(first).release({ session: first as SessionId, request: 3, lock: 2 }, 0);
        await stage.settle();
        deepEqual(stage.etcd.keys().filter((key) => /^t\/[hwc]\/x/.test(key)), [], what);
      }
    }
  }
});

Deno.test("[P-86] EtcdStore does not let a try-lock delay other try-locks or shared locks", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 PR -> +a1\nb 1 EX z -> +b1\nc 1 EX y -> +c1");
  for (let request = 2; request <= 101; request++) {
    const names = [request <= 51 ? "x" : "free"];
    stage.home("b").acquire({ session: "b" as SessionId, request, names, mode: "EX", waitMs: 0 }, 0);
  }
  stage.home("c").acquire({ session: "c" as SessionId, request: 2, names: ["x"], mode: "PR", waitMs: 0 }, 0);
  await runBackgroundTasks();
  const answers = takeSortedEffects(stage);
  deepEqual(answers.filter((each) => !each.endsWith("BUSY")), ["granted b52", "granted c2"]);
  equal(answers.length, 101);
});

Deno.test("EtcdStore serves reads for a session whose acquire failed on a full database", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [session, store] = ["a" as SessionId, stage.home("a")];
  stage.etcd.fate = () => "full";
  store.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0 }, 0);
  await turnsPass(3);
  stage.nowMs = 1_000;
  stage.tick();
  deepEqual(takeSortedEffects(stage), ["refused a1 STORE_UNAVAILABLE"]);
  store.who(session, 2, "x", stage.nowMs);
  await turnsPass(3);
  deepEqual(takeSortedEffects(stage), ["described a2"]);
  stage.etcd.fate = () => "fine";
  await stage.settle();
});

Deno.test("[P-86] EtcdStore serves a thousand reads with a few calls, and none after a disconnect", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [a, b] = ["a", "b"] as [SessionId, SessionId];
  const read = async (session: SessionId) => {
    const before = stage.etcd.transactions;
    for (let id = 2; id < 1_002; id++) stage.home(session).who(session, id, "x", stage.nowMs);
    if (session === b) stage.home(b).endSession(b, stage.nowMs);
    await stage.settle();
    return stage.etcd.transactions - before;
  };
  await playOnStores(stage, "a 1 EX -> +a1");
  const calls = await read(a);
  ok(calls <= 20, `${calls} calls`);
  equal(takeSortedEffects(stage).length, 1_000);
  equal(await read(b), 0);
});

slowTest(
  "[P-86] EtcdStore applies backpressure at tens of thousands of outstanding commands",
  async () => {
    await using stage = new FakeEtcdStage({ daemons: 1 });
    const [store] = stage.stores as [EtcdStore];
    const sessions = ["a", "b", "c", "other"] as SessionId[];
    const [a, b, c, other] = sessions as [SessionId, SessionId, SessionId, SessionId];
    for (const id of sessions) {
      store.openSession(id, undefined, 0, { graceMs: 0, account: id === other ? "ana" : "eve" });
      store.acquire({ session: id, request: 1, names: [id], mode: "EX", waitMs: 0 }, 0);
    }
    await stage.settle();
    stage.effects = [];
    // Renewing all locks at once while waiting for another must not trigger backpressure.
    for (let request = 2; request <= 10_001; request++) store.renew({ session: a, request, lock: 1 });
    equal(store.backlogOf(a), undefined);
    for (let request = 2; !store.backlogOf(b) && request < 100_000; request++) store.who(b, request, "x");
    store.renew({ session: other, request: 2, lock: 1 });
    const isHeldUp = () => sessions.map((session) => store.backlogOf(session) !== undefined);
    deepEqual(isHeldUp(), [true, true, false, false], "one command of each session is carried out");
    store.verify({ session: c, request: 2, lock: 1 });
    deepEqual(isHeldUp(), [true, true, true, false]);
    const backlogs = sessions.map((session) => store.backlogOf(session));
    await Promise.all([...backlogs, stage.settle()]);
    deepEqual(isHeldUp(), [false, false, false, false]);
    ok(stage.effects.length < 40_000, `${stage.effects.length} commands were taken`);
  },
);

slowTest(
  "[P-86] EtcdStore counts timed-out commands that are still queued towards backpressure",
  async () => {
    await using stage = new FakeEtcdStage({ daemons: 1 });
    await playOnStores(stage, "a 1 PR -> +a1");
    const [store, session] = [stage.home("a") as EtcdStore, "a" as SessionId];
    stage.etcd.isDown = true;
    store.verify({ session, request: 2, lock: 1 });
    for (let request = 3; request < 70_000; request += 2) {
      store.convert({ session, request, lock: 1, mode: "EX", waitMs: 0 });
      store.cancel(session, request + 1, request);
    }
    await runBackgroundTasks();
    equal(stage.effects.length, 69_998, "all but the first are answered");
    const backlog = store.backlogOf(session);
    ok(backlog);
    stage.etcd.isDown = false;
    await Promise.all([backlog, stage.settle()]);
    equal(store.backlogOf(session), undefined);
  },
);

Deno.test("[P-86] EtcdStore does not count an ended session's reads towards backpressure", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store, a, b] = [stage.stores[0] as EtcdStore, "a" as SessionId, "b" as SessionId];
  for (const session of [a, b]) store.openSession(session, undefined, 0, { graceMs: 0, account: "eve" });
  for (let request = 2; !store.backlogOf(b) && request < 100_000; request++) store.who(b, request, "x");
  await Promise.all([store.endSession(b), stage.settle()]);
  store.who(a, 2, "x");
  equal(store.backlogOf(a), undefined);
  await stage.settle();
});

slowTest("[P-86] EtcdStore does not count waiting conversions towards backpressure", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store] = stage.stores as [EtcdStore];
  const [a, b] = ["a", "b"] as [SessionId, SessionId];
  for (const session of [a, b]) {
    store.openSession(session, undefined, 0, { graceMs: 0, account: "eve" });
    stage.move(session, store);
  }
  await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 ->");
  for (let request = 2; !store.backlogOf(b) && request < 100_000; request++) store.who(b, request, "x");
  equal(store.backlogOf(a), undefined);
  await stage.settle();
});

Deno.test("[P-43] EtcdStore never executes a command that timed out while queued", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const a = "a" as SessionId;
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.isDown = true;
  for (let request = 2; request < 1_002; request++) {
    (stage.home(a) as EtcdStore).renew({ session: a, request, lock: 1 });
  }
  await turnsPass(3);
  stage.nowMs = 5_000;
  await tickAll(stage);
  equal(takeSortedEffects(stage).filter((each) => each.endsWith("STORE_UNAVAILABLE")).length, 1_000);
  stage.etcd.isDown = false;
  const before = stage.etcd.transactions;
  await stage.settle();
  equal(stage.etcd.transactions - before, 2, "the renewal that was under way, and its fence");
});

Deno.test("[P-86] EtcdStore shares one etcd call among many breaks of a free name", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 EX -> +a1");
  const before = stage.etcd.transactions;
  for (let request = 2; request < 502; request++) {
    stage.home("a").break({ session: "a" as SessionId, request, name: "y", token: 1, reason: "r" }, 0);
  }
  await stage.settle();
  equal(takeSortedEffects(stage).filter((each) => each.endsWith("NOT_HELD")).length, 500);
  equal(stage.etcd.transactions - before, 1);
});

Deno.test("[I-6] EtcdStore does not break a lock that gets a new token during the break", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store, a, c] = [stage.home("a"), "a" as SessionId, "c" as SessionId];
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 PR ->\nc 1 PR ->");
  // One transaction grants both readers, so they share a token.
  store.release({ session: a, request: 2, lock: 1 }, 0);
  await stage.settle();
  const { token } = store.holdingOf(c, 1)!;
  store.convert({ session: c, request: 2, lock: 1, mode: "EX", waitMs: Infinity }, 0);
  await stage.settle();
  stage.etcd.responseTurnsOf = ({ then }) => JSON.stringify(then).includes("broken") ? 30 : 0;
  store.break({ session: a, request: 3, name: "x", token, reason: "r" }, 0);
  await stage.settle();
  deepEqual([store.lockCount, store.holdingOf(c, 1)?.mode], [1, "EX"]);
});

Deno.test("[P-43] EtcdStore does not time out queued renewals while etcd is responding", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  let look = await renewMany(stage, 100);
  // Let etcd respond to one more round of calls.
  stage.nowMs = 4_500;
  look();
  look = holdTransactions(stage);
  await runBackgroundTasks();
  stage.nowMs = 5_000;
  stage.tick();
  look();
  await stage.settle();
  deepEqual(takeSortedEffects(stage).map((each) => each.split(" ")[0]), Array(100).fill("renewed"));
});

Deno.test("[P-43] EtcdStore times out renewals that have been queued for a minute", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  let look = await renewMany(stage, 700);
  for (stage.nowMs = 2_000; stage.nowMs <= 62_000; stage.nowMs += 4_000) {
    look();
    look = holdTransactions(stage);
    await runBackgroundTasks();
    stage.tick();
  }
  look();
  await stage.settle();
  const answers = takeSortedEffects(stage).map((each) => each.replace(/ a\d+/, ""));
  deepEqual(new Set(answers), new Set(["renewed", "refused STORE_UNAVAILABLE"]));
  equal(answers.length, 700);
});

Deno.test("[P-86] EtcdStore drops the queued breaks of an ended session", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX y -> +b1");
  const [store, session] = [stage.home("a"), "a" as SessionId];
  const token = store.holdingOf("b" as SessionId, 1)!.token;
  store.break({ session, request: 2, name: "y", token, reason: "r" }, 0);
  void store.endSession(session, 0);
  await stage.settle();
  equal(store.locksOf("b" as SessionId), 1);
});

/** Requests locks from session `a` on the first store, and returns that store. */
function acquireMany(stage: FakeEtcdStage, requests: readonly Pick<Acquire, "names" | "mode" | "waitMs">[]) {
  const [store, session] = [stage.stores[0]!, "a" as SessionId];
  store.openSession(session, undefined, 0);
  for (const [index, wish] of requests.entries()) store.acquire({ session, request: index + 1, ...wish }, 0);
  return { store, session };
}

/** Acquires `count` locks and renews them all, with the renewals stalled by {@link holdTransactions}. */
async function renewMany(stage: FakeEtcdStage, count: number): Promise<() => void> {
  const requests = Array.from({ length: count }, (_, index) => {
    return { names: [`x${index}`], mode: "EX", waitMs: Infinity, ttlMs: 600_000 } as const;
  });
  const { store, session } = acquireMany(stage, requests);
  await stage.settle();
  takeSortedEffects(stage);
  const look = holdTransactions(stage);
  for (let lock = 1; lock <= count; lock++) store.renew({ session, request: count + lock, lock });
  await runBackgroundTasks();
  return look;
}

/** Stalls transactions in etcd until the returned function is called. */
function holdTransactions({ etcd }: FakeEtcdStage): () => void {
  const { promise, resolve } = Promise.withResolvers<void>();
  etcd.gate = promise;
  return () => {
    etcd.gate = undefined;
    resolve();
  };
}

/** Processes a thousand deadlines over several ticks, as a daemon would. */
async function tickAll(stage: FakeEtcdStage): Promise<void> {
  for (let turn = 0; turn < 10; turn++) {
    await turnsPass(2);
    stage.tick();
  }
}

Deno.test("[P-86] EtcdStore discards the unsent acquires of an ended session", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "b 1 EX -> +b1");
  let looks = 0;
  const names = new Proxy(["x", "y"], { get: (...access) => (looks++, Reflect.get(...access)) });
  const { store, session } = acquireMany(stage, Array(100).fill({ names, mode: "PR", waitMs: Infinity }));
  void store.endSession(session);
  looks = 0;
  await stage.settle();
  equal(looks, 0);
});

/**
 * Builds a wait chain in session `a`: 100 owners hold one name each, and all but the last wait for the next.
 */
async function chainOfOwners(stage: FakeEtcdStage) {
  const { store, session } = acquireMany(stage, []);
  const ask = (request: number, owner: number, name: number) => {
    store.acquire(
      { session, request, names: [`${name}`], mode: "EX", waitMs: Infinity, owner: `${owner}` },
      0,
    );
  };
  for (let owner = 1; owner <= 100; owner++) ask(owner, owner, owner);
  await stage.settle();
  for (let owner = 1; owner < 100; owner++) ask(100 + owner, owner, owner + 1);
  await stage.settle();
  takeSortedEffects(stage);
  return ask;
}

Deno.test("[P-33] [P-86] EtcdStore leaves a long deadlock search to the waiter's own daemon", async () => {
  await using stage = new FakeEtcdStage({ daemons: 2 });
  const ask = await chainOfOwners(stage);
  const searches = await countCalls(Mirror.prototype, "search", async () => {
    ask(200, 100, 1);
    await stage.settle();
  });
  deepEqual([takeSortedEffects(stage), searches], [["refused a200 DEADLOCK"], 1]);
});

Deno.test("[I-9] EtcdStore refuses a deadlock victim even if a long search has already broken the cycle", async () => {
  await using stage = new FakeEtcdStage({ daemons: 2 });
  const ask = await chainOfOwners(stage);
  // The first wait is still being withdrawn when the second starts.
  let count = 0;
  stage.etcd.turnsOf = () => ++count === 2 ? 200 : 0;
  ask(200, 100, 1);
  while (count < 2) await turnsPass(1);
  ask(201, 1, 100);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["refused a200 DEADLOCK", "refused a201 DEADLOCK"]);
});

Deno.test("[P-27] EtcdStore does not send an acquire that was cancelled while queued", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 EX -> +a1");
  const [store, session] = [stage.stores[0]!, "a" as SessionId];
  const [look, before] = [holdTransactions(stage), stage.etcd.transactions];
  const ids = Array.from({ length: 200 }, (_, index) => index + 2);
  for (const request of ids) {
    store.acquire({ session, request, names: [`x${request}`], mode: "EX", waitMs: 0 }, 0);
  }
  await runBackgroundTasks();
  for (const target of ids) store.cancel(session, 1_000 + target, target);
  look();
  await stage.settle();
  equal(store.lockCount, 1);
  // Only the acquires that were sent immediately, and their withdrawals.
  ok(stage.etcd.transactions - before <= 2 * SESSION_CALLS_MAX, `${stage.etcd.transactions - before} calls`);
});

for (const isFree of [true, false]) {
  const what = isFree ? "is being granted" : "waits";
  Deno.test(`[I-4] [I-9] EtcdStore removes an acquire that ${what} before confirming its cancel or sending a new acquire`, async () => {
    for (let turns = 0; turns < 6; turns++) {
      await using stage = new FakeEtcdStage({ daemons: 1 });
      const [store, session] = [stage.home("a"), "a" as SessionId];
      await playOnStores(stage, isFree ? "a 1 NL -> +a1" : "a 1 NL -> +a1\nb 1 EX -> +b1");
      const [name = ""] = store.holdingsOf(session).locks.map(({ name }) => name);
      const wish = { session, names: [name], mode: "EX", waitMs: Infinity, owner: "o" } as const;
      store.acquire({ ...wish, request: 2 }, 0);
      await turnsPass(turns);
      // Deletes are slow, so that the new acquire could overtake them.
      stage.etcd.turnsOf = ({ then }) => then.every((step) => step.do === "delete") ? 10 : 0;
      store.cancel(session, 3, 2, 0);
      store.acquire({ ...wish, request: 4 }, 0);
      while (!stage.effects.some(({ type }) => type === "cancelled")) await turnsPass(1);
      deepEqual(stage.etcd.keys().filter((key) => key.endsWith("a.2")), [], `after ${turns} turns`);
      await stage.settle();
      deepEqual(takeSortedEffects(stage).filter((each) => each.includes("a4")), isFree ? ["granted a4"] : []);
    }
  });
}

Deno.test("[P-31] EtcdStore orders an acquire after the cancel of a wait that was granted at its timeout", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const [store, session] = [stage.home("a"), "a" as SessionId];
  await playOnStores(stage, "b 1 EX -> +b1\na 1 EX wait 50 ->");
  store.release({ session: "b" as SessionId, request: 2, lock: 1 }, 0);
  await steps(50);
  // The release is in flight. Slow down the following deletes, so that the try-lock could overtake them.
  stage.etcd.turnsOf = ({ then }) => then.some((step) => step.do === "put") ? 0 : 10;
  store.tick(stage.nowMs = 50);
  store.cancel(session, 2, 1, 50);
  store.acquire({ session, request: 3, names: ["x"], mode: "EX", waitMs: 0 }, 50);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["cancelled a2", "granted a3", "refused a1 CANCELLED", "released b2"]);
});

/** Counts the etcd calls that complete before the session's next effect. */
async function callsUntil(stage: FakeEtcdStage, session: string): Promise<number> {
  const before = stage.etcd.transactions;
  stage.effects = [];
  while (!stage.effects.some((effect) => effect.session === session)) await turnsPass(1);
  return stage.etcd.transactions - before;
}

for (const what of ["acquires", "releases", "cancels"]) {
  Deno.test(`[P-86] EtcdStore locks a path without waiting for hundreds of ${what} of sibling paths`, async () => {
    await using stage = new FakeEtcdStage({ daemons: 1 });
    const store = stage.stores[0]!;
    const [eve, ann] = ["eve", "ann"] as [SessionId, SessionId];
    const ask = (session: SessionId, request: number, path: string) => {
      const paths = [path];
      store.acquire({ session, request, names: namesOfPaths(paths), paths, mode: "EX", waitMs: Infinity }, 0);
    };
    for (const session of [eve, ann]) store.openSession(session, undefined, 0);
    const ids = Array.from({ length: 200 }, (_, index) => index + 1);
    for (const id of ids) ask(eve, id, `app/eve/${what === "cancels" ? 0 : id}`);
    if (what !== "acquires") await stage.settle();
    if (what === "releases") {
      for (const lock of ids) store.release({ session: eve, request: 200 + lock, lock });
    }
    if (what === "cancels") { for (const id of ids) store.cancel(eve, 200 + id, id); }
    ask(ann, 1, "app/ann");
    const calls = await callsUntil(stage, ann);
    ok(calls < 150, `${calls} came first`);
    await stage.settle();
  });
}

Deno.test("[P-86] EtcdStore does not delay others for a cancelled try-lock in a busy session", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const requests = Array.from(
    { length: 500 },
    (_, index) => ({ names: [`x${index}`], mode: "PR", waitMs: 0 } as const),
  );
  const { store, session } = acquireMany(stage, requests);
  store.cancel(session, 501, 500);
  stage.home("b").acquire({ session: "b" as SessionId, request: 1, ...requests[499]! }, 0);
  const calls = await callsUntil(stage, "b");
  ok(calls < 250, `${calls} came first`);
  await stage.settle();
});

Deno.test("[P-86] EtcdStore renews a lock before hundreds of overdue waits are deleted", async () => {
  await using stage = new FakeEtcdStage({ daemons: 2 });
  const [one, two] = stage.stores as [EtcdStore, EtcdStore];
  const b = "b" as SessionId;
  two.openSession(b, undefined, 0);
  two.acquire({ session: b, request: 1, names: ["x"], mode: "EX", waitMs: 0 }, 0);
  await stage.settle();
  acquireMany(stage, Array(250).fill({ names: ["x"], mode: "PR", waitMs: 1_000 }));
  await stage.settle();
  await one.close();
  stage.nowMs = 6_000;
  two.tick(stage.nowMs);
  two.renew({ session: b, request: 2, lock: 1 });
  const calls = await callsUntil(stage, b);
  ok(calls < 100, `${calls} came first`);
  await two.settled();
  deepEqual(stage.etcd.keys().filter((key) => key.startsWith("t/w/")), []);
});

Deno.test("[P-86] EtcdStore renews a lock before hundreds of resumes of one client are refused", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 EX -> +a1");
  const store = stage.stores[0]!;
  const eve = { attempt: 1, isAuthentic: () => false, isConnected: () => true, account: "eve" };
  let refused = 0;
  for (let id = 0; id < 500; id++) store.adoptSession(`e${id}` as SessionId, eve, () => refused++);
  store.renew({ session: "a" as SessionId, request: 2, lock: 1 });
  await callsUntil(stage, "a");
  ok(refused < 100, `${refused} came first`);
  await stage.settle();
});

Deno.test("[I-14] EtcdStore grants hundreds of waiters that are unblocked at once", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const store = stage.stores[0]!;
  const [holder, eve, ann] = ["holder", "eve", "ann"] as [SessionId, SessionId, SessionId];
  const ask = (session: SessionId, request: number) =>
    store.acquire({ session, request, names: [`x${1_000 + request}`], mode: "EX", waitMs: Infinity }, 0);
  for (const session of [holder, eve, ann]) store.openSession(session, undefined, 0);
  for (let request = 1; request <= 400; request++) ask(holder, request);
  for (let request = 1; request <= 400; request++) ask(request < 400 ? eve : ann, request);
  await stage.settle();
  void store.endSession(holder);
  for (let turn = 0; turn < 1_000 && store.lockCount < 400; turn++) await turnsPass(1);
  equal(store.lockCount, 400);
});

Deno.test("[I-17] EtcdStore reports a late grant as a slow etcd, not as a conflict or an outage", async () => {
  for (const fate of ["answer-lost", "request-lost"] as const) {
    await using stage = new FakeEtcdStage({ daemons: 1 });
    await playOnStores(stage, "a 1 EX y -> +a1\nb 1 EX z -> +b1");
    stage.etcd.fate = (transaction) => JSON.stringify(transaction).includes("t/h/x") ? fate : "fine";
    stage.home("a").acquire(
      { session: "a" as SessionId, request: 2, names: ["x"], mode: "EX", waitMs: 100 },
      0,
    );
    await runBackgroundTasks();
    stage.nowMs = 500;
    stage.home("b").verify({ session: "b" as SessionId, request: 2, lock: 1 }, 500);
    await runBackgroundTasks();
    stage.nowMs = 1_000;
    stage.tick();
    stage.etcd.fate = () => "fine";
    await stage.settle();
    match(
      stage.effects.find((effect) => effect.type === "refused")?.message ?? "",
      /is slow or overloaded/,
    );
  }
});

Deno.test("[P-86] [I-17] EtcdStore does not poll queued requests while etcd is responding", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const requests = Array.from({ length: 100 }, (_, index) => {
    return { names: [`x${index}`], mode: "EX", waitMs: Infinity } as const;
  });
  await stage.settle();
  const look = holdTransactions(stage);
  const { store } = acquireMany(stage, requests);
  stage.nowMs = 4_500;
  await runBackgroundTasks();
  stage.nowMs = 5_000;
  stage.tick();
  // Let etcd respond to one more round of calls.
  look();
  const lookAgain = holdTransactions(stage);
  await runBackgroundTasks();
  stage.nowMs = 5_500;
  equal(await countCalls(Heap.prototype, "add", () => Promise.resolve(stage.tick())), 0);
  equal(store.nextDueMs, 5_900);
  stage.nowMs = 5_900;
  stage.tick();
  const refused = takeSortedEffects(stage).filter((each) => each.endsWith("STORE_UNAVAILABLE"));
  ok(refused.length > 0 && refused.length + store.lockCount === 100, `${refused.length} were refused`);
  lookAgain();
  await stage.settle();
});

const RELEASES_OF_ALL = {
  "spares many busy locks, as each copy does": "2_000 + copy, 0, { isRetained: () => true }",
  "is told of many waits": "2_000 + copy, 0, { isRetained: [].includes.bind([...Array(5_000).keys()]) }",
  "follows many others, of which each releases one lock": "2 + copy",
};
for (const [what, parameters] of Object.entries(RELEASES_OF_ALL)) {
  Deno.test(`[P-86] EtcdStore retains little memory for a releaseAll that ${what}`, async () => {
    // Run in a subprocess that can force garbage collection.
    const program = `
    import { FakeEtcdStage } from "${import.meta.resolve("../../../../support/store_stage.ts")}";
    await using stage = new FakeEtcdStage({ daemons: 1 });
    const [store, session] = [stage.stores[0], "a"];
    const used = () => (gc(), gc(), Deno.memoryUsage().heapUsed);
    store.openSession(session, undefined, 0);
    for (let request = 1; request <= 500; request++) {
      store.acquire({ session, request, names: ["x" + request], mode: "EX", waitMs: 0, ttlMs: 600_000 }, 0);
    }
    await stage.settle();
    for (let lock = 1; lock <= 500; lock++) store.renew({ session, request: 500 + lock, lock });
    const before = used();
    for (let copy = 0; copy < 1_000; copy++) store.releaseAll(session, ${parameters});
    for (let turn = 0; turn < 10; turn++) await null;
    console.log(String(used() - before));
    await stage.settle();`;
    const args = ["eval", "--quiet", "--v8-flags=--expose-gc", program];
    const { stdout, stderr } = await new Deno.Command(Deno.execPath(), { args, stdin: "null" }).output();
    const bytes = new TextDecoder().decode(stdout);
    ok(parseInt(bytes) < 10_000_000, `kept: ${bytes}${new TextDecoder().decode(stderr)}`);
  });
}

Deno.test("[P-27] EtcdStore does not time out early while a grant waits for a lease renewal", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.renews = false;
  await stage.at(40_000);
  const wish = { session: "a" as SessionId, request: 2, names: ["y"], mode: "EX", waitMs: Infinity } as const;
  stage.stores[0]!.acquire(wish, stage.nowMs);
  stage.stores[0]!.acquire({ ...wish, request: 3, names: ["z"], waitMs: 0 }, stage.nowMs);
  await stage.settle();
  await stage.at(46_000);
  deepEqual(takeSortedEffects(stage), ["refused a3 STORE_UNAVAILABLE"]);
  stage.etcd.renews = true;
  await pass(stage, 3_000);
  deepEqual(takeSortedEffects(stage), ["granted a2"]);
});

Deno.test("[P-86] EtcdStore checks a multi-name waiter's previous blockers first", async () => {
  await using stage = new FakeEtcdStage();
  const names = Array.from({ length: 20 }, (_, index) => `x${index}`);
  const wait = { names: [...names, "z"], mode: "PR", waitMs: Infinity } as const;
  const locks = [names, ["z"]].map((names) => ({ names, mode: "EX", waitMs: 0 } as const));
  const { store, session } = acquireMany(stage, [...locks, ...Array(10).fill(wait)]);
  await stage.settle();
  const looks = await countCalls(WaitQueue.prototype, "conflictsBefore", () => {
    store.release({ session, request: 99, lock: 1 });
    return stage.settle();
  });
  // The number of checks is linear in each waiter's names, not quadratic.
  ok(looks < 5 * 10 * names.length, `${looks}`);
});

Deno.test("[P-86] EtcdStore does not scan conversions on a release whose mode stays held", async () => {
  await using stage = new FakeEtcdStage();
  const requests = (mode: "NL" | "CR" | "CW", count: number) =>
    Array(count).fill({ names: ["x"], mode, waitMs: 0 });
  const { store, session } = acquireMany(stage, [
    ...requests("NL", 50),
    ...requests("CR", 53),
    ...requests("CW", 1),
  ]);
  await stage.settle();
  for (let lock = 1; lock <= 50; lock++) {
    store.convert({ session, request: 200 + lock, lock, mode: "PR", waitMs: Infinity });
  }
  await stage.settle();
  const looks = await countCalls(Resource.prototype, "countOf", () => {
    for (let lock = 51; lock <= 100; lock++) store.release({ session, request: 200 + lock, lock });
    return steps(20);
  });
  ok(looks < 50 * 10, `${looks}`);
  await stage.settle();
});

Deno.test("[P-45] EtcdStore responds to overlapping releaseAll commands in order, and counts each lock once", async () => {
  await using stage = new FakeEtcdStage();
  const { store, session } = acquireMany(stage, Array(3).fill({ names: ["x"], mode: "PR", waitMs: 0 }));
  await stage.settle();
  stage.effects = [];
  for (const request of [10, 11]) store.releaseAll(session, request);
  await stage.settle();
  deepEqual(stage.effects.map((one) => one.type === "released-all" && [one.request, one.locks]), [[10, 3], [
    11,
    0,
  ]]);
});

Deno.test("[P-15] EtcdStore starts even if large pages of the listing time out", async () => {
  const calls = new FakeEtcd().calls();
  const late = new EtcdFault("the operation timed out", { ambiguous: true, reason: "failed" });
  const list: EtcdCalls["list"] = (query) => query.limit > 100 ? Promise.reject(late) : calls.list(query);
  await using stage = new EtcdStage({ daemons: 1, calls: () => ({ ...calls, list }) });
  await eventually("it follows", () => stage.stores[0]!.available);
});
