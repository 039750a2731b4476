/**
 * Sessions when etcd is unreachable, full or compacted, or expires their leases. See
 * `tests/support/store_scenario.ts` for the scenario syntax.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { SessionId } from "../../../../../server/store/store.ts";
import type { Transaction } from "../../../../../server/store/etcd/calls.ts";
import { eventually } from "../../../../support/eventually.ts";
import { FakeEtcd } from "../../../../support/fake_etcd.ts";
import { pass, runBackgroundTasks, takeSortedEffects } from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { EtcdStage, FakeEtcdStage } from "../../../../support/store_stage.ts";

const LEASE_MS = 10_000;

Deno.test("[I-17] EtcdStore responds on time to try-locks, waits, releases and reads during an outage", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: 60_000 });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX y -> +b1");
  stage.etcd.isDown = true;
  stage.etcd.cut();
  const a = stage.home("a");
  const wish = { session: "a" as SessionId, mode: "EX", names: ["z"] } as const;
  a.acquire({ ...wish, request: 2, waitMs: 0 }, 0);
  a.acquire({ ...wish, request: 3, waitMs: 100, names: ["u"] }, 0);
  a.acquire({ ...wish, request: 4, waitMs: Infinity, names: ["v"] }, 0);
  a.acquire({ ...wish, request: 5, waitMs: 100, names: ["y"] }, 0);
  a.release({ session: wish.session, request: 9, lock: 1 }, 0);
  a.who(wish.session, 10, "x", 0);
  a.break({ session: wish.session, request: 11, name: "y", token: 1, reason: "why" }, 0);
  await pass(stage, 1_000);
  deepEqual(takeSortedEffects(stage), [
    "refused a2 STORE_UNAVAILABLE",
    // No blocker is known, so the failure is attributed to etcd.
    "refused a3 STORE_UNAVAILABLE",
    // The holder in the stale mirror may be gone.
    "refused a5 STORE_UNAVAILABLE",
  ]);
  equal(a.available, false);
  await pass(stage, 4_500);
  deepEqual(takeSortedEffects(stage), [
    "refused a10 STORE_UNAVAILABLE",
    "refused a11 STORE_UNAVAILABLE",
    "refused a4 STORE_UNAVAILABLE",
    "refused a9 STORE_UNAVAILABLE",
  ]);
  stage.etcd.isDown = false;
  await pass(stage, 5_000);
  await stage.settle();
  // The release is eventually applied, and the refused requests hold nothing.
  deepEqual(stage.etcd.keys("t/h/"), ["t/h/y\x004b.1"]);
  deepEqual(stage.etcd.keys("t/w/"), []);
});

Deno.test("[I-15] EtcdStore ends a waiting session after an outage of two lease periods", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->");
  stage.etcd.isDown = true;
  stage.etcd.cut();
  await pass(stage, 1.5 * LEASE_MS);
  deepEqual(takeSortedEffects(stage), ["lost a1 store"]);
  await pass(stage, 0.5 * LEASE_MS);
  deepEqual(takeSortedEffects(stage), ["session-gone b"]);
  stage.etcd.isDown = false;
  await pass(stage, 1_000);
  await stage.settle();
  deepEqual([...stage.etcd.keys("t/h/"), ...stage.etcd.keys("t/w/")], []);
});

Deno.test("[I-15] EtcdStore ends a waiting session even if etcd was full before the outage", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->");
  stage.etcd.fate = () => "full";
  await playOnStores(stage, "b 2 EX y -> -b2 STORE_UNAVAILABLE");
  stage.etcd.isDown = true;
  stage.etcd.cut();
  await pass(stage, 2 * LEASE_MS);
  deepEqual(takeSortedEffects(stage), ["lost a1 store", "session-gone b"]);
  equal(stage.home("b").trouble, undefined);
});

Deno.test("[I-17] EtcdStore ends waits on time during an outage, despite repeated cancels", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: 60_000 });
  await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1");
  stage.etcd.isDown = true;
  const [a, session] = [stage.home("a"), "a" as SessionId];
  a.convert({ session, request: 2, lock: 1, mode: "EX", waitMs: 1_000 }, 0);
  a.acquire({ session, request: 3, names: ["y"], mode: "EX", waitMs: 1_000 }, 0);
  for (let request = 4; stage.nowMs < 2_000;) {
    await pass(stage, 500);
    for (const target of [2, 3]) a.cancel(session, request++, target, stage.nowMs);
  }
  deepEqual(takeSortedEffects(stage).filter((line) => /^refused/.test(line)), [
    "refused a2 CANCELLED",
    "refused a3 CANCELLED",
  ]);
});

Deno.test("[P-51] EtcdStore does not delay a drain for a session whose only request was refused", async () => {
  await using stage = new FakeEtcdStage();
  stage.etcd.isDown = true;
  const [a, session] = [stage.home("a"), "a" as SessionId];
  a.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0 }, 0);
  equal(a.locksOf(session), 1);
  await pass(stage, 1_000);
  deepEqual([takeSortedEffects(stage), a.locksOf(session)], [["refused a1 STORE_UNAVAILABLE"], 0]);
});

for (const end of ["ends", "is suspended"]) {
  Deno.test(`[P-13] EtcdStore frees more locks than fit in one transaction when their session ${end}`, async () => {
    await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
    stage.etcd.operationsMax = 32;
    for (let id = 1; id <= 40; id++) await playOnStores(stage, `a ${id} EX n${id} -> +a${id}`);
    if (end === "ends") void stage.home("a").endSession("a" as SessionId, 0);
    else {
      stage.etcd.renews = false;
      await pass(stage, LEASE_MS);
    }
    await eventually("the locks are free", () => stage.etcd.keys("t/h/").length === 0);
  });
}

Deno.test("[P-106] EtcdStore stays unavailable while its etcd user can delete but not read", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.fate = (transaction) => JSON.stringify(transaction).includes('"get"') ? "denied" : "fine";
  stage.home("a").verify({ session: "a" as SessionId, request: 2, lock: 1 }, 0);
  await pass(stage, LEASE_MS);
  deepEqual(takeSortedEffects(stage), ["lost a1 store", "refused a2 STORE_UNAVAILABLE"]);
  equal(stage.home("a").available, false);
});

for (const [when, scenario] of [["before", "a 1 NL y -> +a1\na off 1 -> =a1"], ["never", ""]]) {
  Deno.test(`[I-15] EtcdStore ends a session whose requests fail for longer than a lease (it has locked ${when})`, async () => {
    await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
    await playOnStores(stage, `b 1 EX z -> +b1\nb off 1 -> =b1\n${scenario}`);
    const store = stage.home("a");
    stage.etcd.isDown = true;
    stage.etcd.cut();
    const ask = async (request: number) => {
      store.acquire({ session: "a" as SessionId, request, mode: "EX", names: ["x"], waitMs: 0 }, stage.nowMs);
      await pass(stage, 1_000);
      return takeSortedEffects(stage);
    };
    deepEqual(await ask(200), ["refused a200 STORE_UNAVAILABLE"]);
    await pass(stage, LEASE_MS);
    deepEqual(await ask(201), ["refused a201 STORE_UNAVAILABLE", "session-gone a"]);
  });
}

Deno.test("[I-6] EtcdStore recovers from many lost responses with a few transactions per request", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1");
  const COUNT = 100;
  let sent = 0;
  stage.etcd.fate = () => ++sent <= COUNT ? "answer-lost" : "fine";
  for (let request = 2; request < 2 + COUNT; request++) {
    const wish = { session: "a" as SessionId, request, mode: "EX", names: [`n${request}`] } as const;
    stage.home("a").acquire({ ...wish, waitMs: Infinity }, 0);
  }
  await stage.settle();
  equal(takeSortedEffects(stage).filter((words) => words.startsWith("granted")).length, COUNT);
  ok(sent < 5 * COUNT, `${sent} transactions`);
});

Deno.test("EtcdStore serves no reads while the watched member is stalled", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX y -> +a1");
  stage.etcd.isDown = true;
  stage.home("a").who("a" as SessionId, 2, "x", 0);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), []);
  stage.etcd.isDown = false;
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["described a2"]);
});

Deno.test("EtcdStore grants a burst of new sessions their locks while etcd responds serially", async () => {
  // The last waiter is served after 7 s.
  for (const [count, waitMs] of [[60, 0], [120, 30_000]] as const) {
    const etcd = new FakeEtcd();
    let last: Promise<unknown> = Promise.resolve();
    const slowly = <T>(ask: () => Promise<T>): Promise<T> => {
      const answer = last.then(async () => {
        stage.nowMs += 20;
        stage.stores[0]?.tick(stage.nowMs);
        return await ask();
      });
      last = answer;
      return answer;
    };
    const calls = () => {
      const quick = etcd.calls();
      return {
        ...quick,
        transact: (transaction: Transaction) => slowly(() => quick.transact(transaction)),
        grantLease: (lease: number, ttlS: number) => slowly(() => quick.grantLease(lease, ttlS)),
      };
    };
    await using stage: EtcdStage = new EtcdStage({ calls, daemons: 1 });
    const [store] = stage.stores;
    await stage.settle();
    const sessions = Array.from({ length: count }, (_, index) => `s${index}` as SessionId);
    for (const session of sessions) {
      store?.openSession(session, undefined, stage.nowMs);
      store?.acquire({ request: 1, mode: "EX", waitMs, session, names: [session] }, stage.nowMs);
    }
    await stage.settle();
    deepEqual(takeSortedEffects(stage), sessions.map((session) => `granted ${session}1`).sort());
  }
});

Deno.test("EtcdStore reports locks as lost before their lease can expire, and keeps waiters queued", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX y -> +b1\na 2 EX y ->\nb 2 PR z -> +b2");
  await pass(stage, 20_000);
  deepEqual(takeSortedEffects(stage), [], "leases are renewed");
  stage.etcd.isDown = true;
  stage.etcd.cut();
  await pass(stage, LEASE_MS * 0.6);
  deepEqual(takeSortedEffects(stage), []);
  await pass(stage, LEASE_MS * 0.4);
  deepEqual(takeSortedEffects(stage), ["lost a1 store", "lost b1 store", "lost b2 store"]);
  deepEqual(stage.stores.map((store) => store.lockCount), [0, 0, 0]);
  // The leases have survived, as they do after a leader election.
  stage.etcd.isDown = false;
  await pass(stage, 5_000);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted a2"], "what was lost is given to whoever waits");
  deepEqual(stage.etcd.keys("t/h/"), ["t/h/y\x004a.2"]);
});

Deno.test("EtcdStore withholds grants while a session's lease renewal is overdue", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX -> +a1\na off 1 -> =a1");
  stage.etcd.renews = false;
  await pass(stage, 7_000);
  const wish = { session: "a" as SessionId, request: 2, mode: "EX", names: ["x"], waitMs: Infinity } as const;
  stage.home("a").acquire(wish, stage.nowMs);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), []);
  stage.etcd.renews = true;
  await pass(stage, LEASE_MS);
  deepEqual(takeSortedEffects(stage), ["granted a2"]);
});

Deno.test("[P-18] EtcdStore.validForMs returns the remaining lease plus grace period, and never retracts it", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  const a = stage.home("a");
  const validForMs = () => a.validForMs("a" as SessionId, stage.nowMs);
  a.openSession("graceful" as SessionId, undefined, stage.nowMs, { graceMs: 60_000, digest: "d" });
  equal(a.validForMs("graceful" as SessionId, stage.nowMs), 69_500);
  a.openSession("a" as SessionId, undefined, stage.nowMs);
  equal(validForMs(), 9_500, "it has no lease, and whichever it gets will be younger");
  let endMs = stage.nowMs + validForMs();
  const said = () => {
    const before = endMs;
    endMs = stage.nowMs + validForMs();
    ok(endMs >= before, `${endMs} after ${before}`);
    return endMs - stage.nowMs;
  };
  await pass(stage, 1_000);
  stage.etcd.isDown = true;
  a.acquire(
    { session: "a" as SessionId, request: 1, names: ["x"], mode: "EX", waitMs: Infinity },
    stage.nowMs,
  );
  equal(said(), 9_500, "its lease is being made");
  await pass(stage, 500);
  said();
  stage.etcd.isDown = false;
  await pass(stage, 1_000);
  await stage.settle();
  equal(a.lockCount, 1);
  for (let round = 0; round < 20; round++) {
    await pass(stage, 1_000);
    ok(said() > LEASE_MS / 2);
  }
  stage.etcd.isDown = true;
  stage.etcd.cut();
  await pass(stage, LEASE_MS / 2);
  ok(said() > 0);
  await pass(stage, LEASE_MS);
  ok(said() < 0);
  equal(a.lockCount, 0);
  stage.etcd.isDown = false;
  await pass(stage, 2_000);
  ok(said() > LEASE_MS / 2, "its lease lives again");
});

Deno.test("[P-18] EtcdStore counts lease validity from the first attempt if its response was lost", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  const [session, names] = ["a" as SessionId, ["x"]];
  const a = stage.home(session);
  a.openSession(session, undefined, stage.nowMs);
  stage.etcd.fate = () => {
    stage.nowMs += 3_000;
    stage.etcd.fate = () => "fine";
    return "answer-lost";
  };
  a.acquire({ session, request: 1, names, mode: "EX", waitMs: Infinity }, stage.nowMs);
  await stage.settle();
  equal(a.lockCount, 1);
  equal(a.validForMs(session, stage.nowMs), 6_500);
});

for (const what of ["lease is gone", "key was deleted by hand"]) {
  Deno.test(`EtcdStore ends a session whose ${what}, and grants its locks to waiters`, async () => {
    await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
    await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->\na 2 EX y -> +a2\nc 1 EX z -> +c1\na 3 EX z ->");
    const [lease] = stage.etcd.leases.keys();
    const removal = { do: "delete", key: "t/s/a" } as const;
    if (what === "lease is gone") stage.etcd.endLease(lease ?? 0);
    else stage.etcd.transact({ when: [], then: [removal], otherwise: [] });
    await stage.settle();
    await runBackgroundTasks();
    await stage.settle();
    deepEqual(takeSortedEffects(stage), [
      "granted b1",
      "lost a1 store",
      "lost a2 store",
      // The wait gets no refusal, because the client retries it in its next session.
      "session-gone a",
    ]);
  });
}

Deno.test("[I-11] EtcdStore keeps only a session's most recent loss notes", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX y -> +a1");
  const session = "a" as SessionId;
  for (let request = 2; request <= 50; request++) {
    stage.home("a").acquire(
      { session, request, names: [`x${request}`], mode: "EX", waitMs: 0, ttlMs: 100 },
      0,
    );
  }
  await stage.settle();
  await stage.at(100);
  equal(stage.home("a").locksOf(session), 1);
  equal(stage.etcd.keys("t/n/").length, 20);
});

Deno.test("EtcdStore allows releases but refuses acquires when etcd is full", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->\nb 2 EX y -> +b2\nb 4 EX u -> +b4");
  stage.etcd.fate = () => "full";
  const [a, b] = [stage.home("a"), stage.home("b")];
  a.release({ session: "a" as SessionId, request: 8, lock: 1 }, 0);
  b.release({ session: "b" as SessionId, request: 9, lock: 2 }, 0);
  b.release({ session: "b" as SessionId, request: 10, lock: 4, isKept: true }, 0);
  b.acquire({ session: "b" as SessionId, request: 5, names: ["z"], mode: "EX", waitMs: 0 }, 0);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), [
    "refused b5 STORE_UNAVAILABLE",
    "released a8",
    "released b10",
    "released b9",
  ]);
  match(b.trouble ?? "", /full/);
  stage.home("c").acquire({ session: "c" as SessionId, request: 1, names: ["z"], mode: "EX", waitMs: 0 }, 0);
  await pass(stage, 5_000);
  const [refusal] = stage.effects;
  match(refusal?.type === "refused" ? refusal.message : "", /^Cannot lock "z" .*full/, "a new session, too");
  stage.effects = [];
  stage.etcd.fate = () => "fine";
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted b1"], "whoever waits has it as soon as there is room");
  equal(b.trouble, undefined);
});

Deno.test("[I-6] EtcdStore renews locks when etcd is full, but not with a longer TTL", async () => {
  await using stage = new FakeEtcdStage();
  const [a, session] = [stage.home("a"), "a" as SessionId];
  for (const [request, name] of [[1, "x"], [2, "y"]] as const) {
    a.acquire({ session, request, names: [name], mode: "EX", waitMs: 0, ttlMs: 1_000 }, 0);
  }
  await stage.settle();
  stage.effects = [];
  stage.etcd.fate = () => "full";
  await stage.at(900);
  a.renew({ session, request: 3, lock: 1 }, 900);
  a.renew({ session, request: 4, lock: 2, ttlMs: 5_000 }, 900);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), [
    "expiring a1",
    "expiring a2",
    "refused a4 STORE_UNAVAILABLE",
    "renewed a3",
  ]);
  await stage.at(1_850);
  deepEqual(takeSortedEffects(stage), ["expiring a1", "expiring a2"], "both have the ttl that they had");
});

for (const verb of ["renew", "verify", "setValue"] as const) {
  Deno.test(`[P-43] EtcdStore treats a lock that expires during an outage as not held (${verb})`, async () => {
    await using stage = new FakeEtcdStage();
    const [a, session] = [stage.home("a"), "a" as SessionId];
    a.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 1_000 }, 0);
    await stage.settle();
    stage.effects = [];
    stage.etcd.fate = () => "request-lost";
    a[verb]({ session, request: 2, lock: 1, value: "" }, 0);
    await runBackgroundTasks();
    stage.nowMs = 1_000;
    stage.tick();
    stage.etcd.fate = () => "fine";
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["lost a1 expired", "refused a2 NOT_HELD"]);
  });
}

Deno.test("EtcdStore recovers from closed streams and from compaction", async () => {
  for (const forgets of [false, true]) {
    await using stage = new FakeEtcdStage();
    await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->\nc 1 EX ->");
    stage.etcd.isDown = true;
    stage.etcd.cut();
    // Change the state externally: a's lock is removed, b is granted, and a third request arrives.
    stage.etcd.isDown = false;
    const wait = stage.etcd.entries.get("t/w/x\x004b.1");
    ok(wait);
    stage.etcd.transact({
      when: [],
      then: [
        { do: "delete", key: "t/h/x\x004a.1" },
        { do: "delete", key: wait.key },
        { do: "put", key: "t/h/x\x004b.1", value: wait.value, lease: wait.lease },
      ],
      otherwise: [],
    });
    if (forgets) stage.etcd.compact();
    stage.effects = [];
    let gaps = 0;
    stage.stores[0]?.watch(() => {}, () => gaps++);
    await eventually("they hear of it", () => stage.effects.some(({ type }) => type === "granted"));
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["granted b1", "lost a1 store"]);
    equal(gaps, Number(forgets), "watches hear of events that nobody knows");
    await playOnStores(stage, "b off 1 -> =b1, +c1");
  }
});

Deno.test("[I-15] EtcdStore shares a lock that was granted and converted in compacted history", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->\nc 1 PR ->");
  stage.etcd.cut();
  const wait = stage.etcd.entries.get("t/w/x\x004b.1");
  ok(wait);
  stage.etcd.transact({
    when: [],
    then: [
      { do: "delete", key: "t/h/x\x004a.1" },
      { do: "delete", key: wait.key },
      { do: "put", key: "t/h/x\x005b.1", value: wait.value, lease: wait.lease },
    ],
    otherwise: [],
  });
  stage.etcd.compact();
  stage.effects = [];
  await eventually("they hear of it", () => stage.effects.some(({ type }) => type === "granted"));
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted b1", "granted c1", "lost a1 store"]);
});

Deno.test("[I-15] EtcdStore responds to a wait that was granted and lost before its daemon saw either", async () => {
  for (const names of ["x", "x,y"]) {
    await using stage = new FakeEtcdStage();
    await playOnStores(stage, `a 1 EX x -> +a1\nb 1 EX ${names} ->\nc 1 EX x ->`);
    stage.etcd.cut();
    const waits = stage.etcd.keys("t/w/").filter((key) => key.endsWith("b.1"));
    const { value, lease } = stage.etcd.entries.get(waits[0]!)!;
    const holds = waits.map((key) => key.replace("t/w/", "t/h/"));
    stage.etcd.transact({
      when: [],
      then: [
        { do: "delete", key: "t/h/x\x004a.1" },
        ...waits.map((key) => ({ do: "delete", key }) as const),
        ...holds.map((key) => ({ do: "put", key, value, lease }) as const),
      ],
      otherwise: [],
    });
    stage.etcd.transact({ when: [], then: [{ do: "delete", key: holds[0]! }], otherwise: [] });
    stage.effects = [];
    await eventually("the next one has it", () => stage.effects.some(({ type }) => type === "granted"));
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["granted c1", "lost a1 store", "refused b1 CANCELLED"]);
    await playOnStores(stage, "d 1 EX y -> +d1");
  }
});

Deno.test("[I-4] EtcdStore does not grant a lock that was lost while its session was suspended", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await playOnStores(stage, "a 1 EX y -> +a1");
  // The lease is overdue but still alive, so grants are withheld until a renewal succeeds.
  stage.nowMs = LEASE_MS;
  const wish = { session: "a" as SessionId, mode: "EX", waitMs: Infinity } as const;
  stage.home("a").acquire({ ...wish, request: 2, names: ["x"] }, LEASE_MS);
  stage.home("a").acquire({ ...wish, request: 3, names: ["z"] }, LEASE_MS);
  await runBackgroundTasks();
  stage.etcd.transact({ when: [], then: [{ do: "delete", key: "t/h/x\x004a.2" }], otherwise: [] });
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["lost a1 store", "refused a2 CANCELLED"]);
  await pass(stage, 1_000);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted a3"]);
});

Deno.test("[P-29] EtcdStore refuses only the wait that exceeds the limit", async () => {
  await using stage = new FakeEtcdStage({ limits: { waitersPerSessionMax: 1, locksPerSessionMax: 3 } });
  const [store] = stage.stores;
  ok(store);
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX y -> +b1");
  const home = stage.home("a");
  for (const request of [2, 3, 4, 5]) {
    const wish = { session: "a" as SessionId, mode: "EX", names: ["y"], waitMs: Infinity } as const;
    home.acquire({ ...wish, request }, 0);
  }
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["refused a3 LIMIT", "refused a4 LIMIT", "refused a5 LIMIT"]);
  await playOnStores(stage, "b off 1 -> =b1, +a2");
});

Deno.test("[P-15] EtcdStore ends a session with a pending bye instead of handing it off", async () => {
  await using stage = new FakeEtcdStage();
  const [store, session] = [stage.stores[0]!, "a" as SessionId];
  store.openSession(session, undefined, 0, { graceMs: 30_000, digest: "d1" });
  stage.move("a", store);
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.isDown = true;
  store.renew({ session, request: 2, lock: 1, ttlMs: undefined });
  ok(store.deferEnd(session, () => void store.endSession(session)));
  store.checkSession(session, Infinity);
  stage.etcd.isDown = false;
  await stage.settle();
  deepEqual(stage.etcd.keys("t/h/"), []);
});
