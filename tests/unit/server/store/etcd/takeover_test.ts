/**
 * Session takeover by another daemon. See `tests/support/store_scenario.ts` for the scenario syntax.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Fault } from "../../../../../client/protocol/codes.ts";
import type { EtcdStore } from "../../../../../server/store/etcd/etcd_store.ts";
import { WaitQueue } from "../../../../../server/lock/queue.ts";
import type { SessionId } from "../../../../../server/store/store.ts";
import { eventually } from "../../../../support/eventually.ts";
import {
  adopt,
  countCalls,
  pass,
  runBackgroundTasks,
  takeSortedEffects,
} from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { CLOCK_SKEW_MS, EtcdStage, FakeEtcdStage } from "../../../../support/store_stage.ts";

const LEASE_MS = 10_000;

Deno.test("[P-15] [I-5] EtcdStore takes over a session's locks, waits and conversions, and fences the old daemon", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = stage.stores;
  ok(one && two);
  one.openSession("a" as SessionId, { name: "a" }, 0, { graceMs: 5_000, digest: "d1" });
  stage.move("a", one);
  await playOnStores(
    stage,
    `
    a 1 PR x       -> +a1
    b 1 PR x       -> +b1
    b 2 EX y       -> +b2
    a 2 EX y       ->
    a 3 EX z ttl 900 -> +a3
    a renew 3 ttl 9000 as 4 -> ^a3
    a set 3 text   -> =a3 set
    a conv 1 EX as 7 ->`,
  );
  const before = one.holdingsOf("a" as SessionId);
  equal(await adopt(two, "wrong"), undefined);
  const adopted = await adopt(two, "d1");
  ok(adopted && "graceMs" in adopted);
  deepEqual([adopted.graceMs, adopted.client], [5_000, { name: "a" }]);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["session-gone a"], "the old daemon hangs up, and nothing is lost");
  // Each daemon reports times by its own wall clock.
  const locks = before.locks.map((lock) =>
    lock.expires === undefined ? lock : { ...lock, expires: lock.expires + CLOCK_SKEW_MS }
  );
  deepEqual(two.holdingsOf("a" as SessionId), { ...before, locks });
  equal(one.locksOf("a" as SessionId), 0);
  stage.move("a", two);
  await playOnStores(
    stage,
    `
    b off 2        -> =b2, +a2
    b off 1        -> =b1, ~a7 EX
    a 2 EX y       -> +a2
    a 3 EX z       -> +a3
    a off 3        -> =a3
    c 1 EX z       -> +c1 "text"
    a 4 PR x wait 0 -> -a4 BUSY
    a off 1        -> =a1
    a off 2        -> =a2`,
  );
});

Deno.test("[P-15] EtcdStore reports a lost slot with its name and reason after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = stage.stores;
  ok(one && two);
  one.openSession("a" as SessionId, { name: "a" }, 0, { graceMs: 5_000, digest: "d1" });
  const wanted = { names: ["x"], mode: "EX", take: 1, slots: 2, waitMs: 0 } as const;
  for (const request of [1, 2]) {
    one.acquire({ session: "a" as SessionId, request, ...wanted }, 0);
    await stage.settle();
  }
  const token = one.holdingsOf("a" as SessionId).locks[1]?.token ?? 0;
  one.break({ session: "a" as SessionId, request: 3, name: "x", token, reason: "host is gone" });
  await stage.settle();
  const adopted = await adopt(two, "d1");
  ok(adopted && "lost" in adopted);
  deepEqual(adopted.lost, [{ lock: 2, name: "x", token, reason: "broken", why: "host is gone" }]);
});

Deno.test("[P-53] EtcdStore sends yield notices for existing waiters after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(
    stage,
    "a 1 PR yield -> +a1\na 2 PR -> +a2\na 3 PR y yield -> +a3\nb 1 PR y yield -> +b1",
  );
  one.leaveSession("a" as SessionId);
  await playOnStores(stage, "c 1 EX ->\nc 2 EX ->\nb conv 1 EX as 7 ->");
  ok(await adopt(two, "d1"));
  await stage.settle();
  two.resendYieldNotices("a" as SessionId);
  deepEqual(takeSortedEffects(stage), ["yield a1", "yield a3"]);
});

Deno.test("[P-86] EtcdStore scans a queue once per takeover, however many waits the session has there", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  const waits = Array.from({ length: 50 }, (_, index) => `a ${index + 1} PR ->`);
  await playOnStores(stage, ["b 1 EX -> +b1", ...waits].join("\n"));
  one.leaveSession("a" as SessionId);
  const searches = await countCalls(WaitQueue.prototype, "inOrder", async () => {
    ok(await adopt(two, "d1"));
    await stage.settle();
  });
  ok(searches < 10, `${searches}`);
});

Deno.test("[I-15] EtcdStore grants a lock that became free while no daemon served the session", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(
    stage,
    "b 1 EX -> +b1\na 1 EX ->\na 2 PR y -> +a2\nb 2 PR y -> +b2\na conv 2 EX as 7 ->",
  );
  one.leaveSession("a" as SessionId);
  // Delete the key directly, so that no release promotes the waiter.
  stage.etcd.transact({
    when: [],
    then: [{ do: "delete", key: "t/h/x\x004b.1" }, { do: "delete", key: "t/h/y\x005b.2" }],
    otherwise: [],
  });
  await runBackgroundTasks();
  ok(await adopt(two, "d1"));
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["converted a7", "granted a1", "lost b1 store", "lost b2 store"]);
});

Deno.test("[I-15] EtcdStore deletes an expired wait of a session that no daemon serves", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = openAtFirst(stage);
  await playOnStores(stage, "b 1 EX -> +b1\na 1 EX wait 1000 ->\nc 1 EX ->");
  one.leaveSession("a" as SessionId);
  await stage.at(1_000);
  await playOnStores(stage, "b off 1 -> =b1");
  await stage.at(6_000);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["granted c1"]);
});

Deno.test("[I-15] EtcdStore deletes an expired conversion of a session that no daemon serves", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = openAtFirst(stage);
  await playOnStores(stage, "b 1 PR -> +b1\na 1 PR -> +a1\na conv 1 EX as 7 wait 1000 ->\nc 1 PR ->");
  one.leaveSession("a" as SessionId);
  await stage.at(5_900);
  deepEqual(takeSortedEffects(stage), []);
  await stage.at(6_000);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["granted c1"]);
});

Deno.test("[P-38] EtcdStore does not promote an expired conversion of a session that no daemon serves", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = openAtFirst(stage);
  await playOnStores(stage, "b 1 PR -> +b1\na 1 PR -> +a1\na conv 1 EX as 7 wait 1000 ->\nc 1 PR ->");
  one.leaveSession("a" as SessionId);
  await stage.at(1_000);
  await playOnStores(stage, "b off 1 -> =b1");
  await stage.at(6_000);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["granted c1"]);
});

Deno.test("[I-15] EtcdStore promotes a waiter whose session left and returned during an earlier promotion", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = stage.stores;
  ok(one);
  one.openSession("a" as SessionId, undefined, 0, { graceMs: 5_000, digest: "d1" });
  stage.move("a", one);
  await playOnStores(stage, "b 1 EX -> +b1\na 1 EX ->");
  const gives = (text: string) => /"put","key":"t\/h\/x/.test(text);
  let tries = 0;
  stage.etcd.fate = ({ then }) => gives(JSON.stringify(then)) && ++tries > 0 ? "request-lost" : "fine";
  // Delete the key directly, so that no release promotes the waiter.
  stage.etcd.transact({ when: [], then: [{ do: "delete", key: "t/h/x\x004b.1" }], otherwise: [] });
  // Let the promotion's backoff grow longer than the takeover takes.
  await eventually("it rests", () => tries > 6);
  one.leaveSession("a" as SessionId);
  ok(await adopt(one, "d1"));
  stage.etcd.fate = () => "fine";
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted a1", "lost b1 store"]);
});

Deno.test("[P-25] [I-5] EtcdStore refuses a retry of an ended acquire after a takeover, but grants one that never reached etcd", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(
    stage,
    `
    b 1 EX y       -> +b1
    a 1 EX         -> +a1
    a off 1        -> =a1
    a 3 EX y       ->
    a cancel 3     -> -a3 CANCELLED, was waiting
    a 4 EX y wait 50 ->
    at 50          -> -a4 TIMEOUT`,
  );
  ok(await adopt(two, "d1"));
  await stage.settle();
  stage.move("a", two);
  const ended = `
    a 1 EX         -> -a1 NOT_HELD
    a 3 EX y       -> -a3 NOT_HELD
    a 4 EX y       -> -a4 NOT_HELD`;
  await playOnStores(stage, ended);
  // This acquire has not reached etcd when the session moves, but the next one has.
  stage.etcd.fate = (transaction) => JSON.stringify(transaction).includes("t/h/z") ? "request-lost" : "fine";
  const wish = { session: "a" as SessionId, mode: "EX", waitMs: Infinity } as const;
  two.acquire({ ...wish, request: 5, names: ["z"] }, 50);
  two.acquire({ ...wish, request: 6, names: ["u"] }, 50);
  await runBackgroundTasks();
  ok(await adopt(one, "d1", 2));
  stage.etcd.fate = () => "fine";
  await stage.settle();
  stage.move("a", one);
  await playOnStores(stage, `${ended}\na 5 EX z -> +a5\na 6 EX u -> +a6`);
});

const A = "a" as SessionId;
/** Ways to start ending lock 1 of session a, whose TTL is 900 ms. */
const ENDS: Readonly<Record<string, (store: EtcdStore, stage: FakeEtcdStage) => void>> = {
  release: (store) => store.release({ session: A, request: 2, lock: 1 }),
  releaseAll: (store) => store.releaseAll(A, 2),
  cancel: (store) => store.cancel(A, 2, 1),
  ttl: (_store, stage) => {
    stage.nowMs = 900;
    stage.tick();
  },
};

for (const [how, end] of Object.entries(ENDS)) {
  for (const hasMoved of [false, true]) {
    const when = hasMoved ? `${how}, after a move` : how;
    Deno.test(`[P-25] [I-5] EtcdStore refuses a retried acquire while its lock is being deleted (${when})`, async () => {
      await using stage = new FakeEtcdStage();
      const [one, two] = openAtFirst(stage);
      await playOnStores(stage, "a 1 EX x ttl 900 -> +a1");
      const store = hasMoved ? two : one;
      if (hasMoved) ok(await adopt(two, "d1"));
      await stage.settle();
      takeSortedEffects(stage);
      end(store, stage);
      deepEqual([store.holdingOf(A, 1), store.holdingsOf(A).locks], [undefined, []]);
      store.acquire({ session: A, request: 1, names: ["x"], mode: "EX", waitMs: Infinity, ttlMs: 900 }, 900);
      await stage.settle();
      deepEqual(takeSortedEffects(stage).filter((each) => /^(granted|refused)/.test(each)), [
        "refused a1 NOT_HELD",
      ]);
    });
  }
}

Deno.test("[P-25] EtcdStore repeats the grant of a request whose early release was refused", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(
    stage,
    `
    b 1 EX       -> +b1
    a 1 EX       ->
    a off 1 as 2 -> -a2 NOT_HELD
    b off 1      -> =b1, +a1
    a 1 EX       -> +a1`,
  );
});

Deno.test("[P-59] EtcdStore includes the value when repeating a missed grant after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [, two] = openAtFirst(stage);
  await playOnStores(
    stage,
    `
    b 1 EX         -> +b1
    b set 1 text   -> =b1 set
    a 1 EX         ->
    b off 1        -> =b1, +a1 "text"`,
  );
  ok(await adopt(two, "d1"));
  await stage.settle();
  stage.move("a", two);
  await playOnStores(stage, `a 1 EX -> +a1 "text"`);
});

Deno.test("[P-59] EtcdStore returns the holder's own value for a conversion retried after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [, two] = openAtFirst(stage);
  const conversion = `a conv 1 EX as 7 -> ~a7 EX "own"`;
  await playOnStores(stage, `a 1 PW -> +a1\na set 1 own -> =a1 set\n${conversion}`);
  ok(await adopt(two, "d1"));
  await stage.settle();
  stage.move("a", two);
  await playOnStores(stage, conversion);
});

Deno.test("[P-23] [P-35] [P-38] EtcdStore expires locks and waits on time on a daemon with a different clock", async () => {
  for (const there of [1, 0]) {
    await using stage = new FakeEtcdStage();
    const [one, two] = [stage.stores[1 - there], stage.stores[there]];
    ok(one && two);
    one.openSession("a" as SessionId, undefined, 0, { graceMs: 5_000, digest: "d1" });
    stage.move("a", one);
    await playOnStores(
      stage,
      `
      b 1 EX y       -> +b1
      b 2 PR z       -> +b2
      a 1 EX x hold 50000 -> +a1
      a 2 EX y wait 40000 ->
      a 3 PR z       -> +a3
      a conv 3 EX as 7 wait 30000 ->
      at 20000       ->`,
    );
    one.leaveSession("a" as SessionId);
    ok(await adopt(two, "d1"));
    await stage.settle();
    stage.move("a", two);
    await playOnStores(
      stage,
      `
      at 29900       ->
      at 30100       -> -a7 TIMEOUT
      at 39900       -> ?a1 10100
      at 40100       -> -a2 TIMEOUT
      at 49900       ->
      at 50100       -> !a1 max-hold`,
    );
  }
});

Deno.test("[P-35] [I-12] EtcdStore does not shorten a maximum hold after a slow grant and a takeover", async () => {
  await using stage = new FakeEtcdStage({ daemons: 2 });
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX y -> +a1");
  stage.etcd.fate = (transaction) => {
    if (JSON.stringify(transaction).includes("t/h/x")) stage.nowMs = 1_500;
    return "fine";
  };
  one.acquire({ session: A, request: 2, names: ["x"], mode: "EX", waitMs: Infinity, maxHoldMs: 30_000 }, 0);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["granted a2"]);
  equal(one.holdingsOf(A).locks[1]?.expires, stage.clock.wallMs() + 30_000);
  one.leaveSession(A);
  ok(await adopt(two, "d1"));
  await stage.settle();
  stage.move("a", two);
  await playOnStores(stage, "at 31400 -> ?a2 100\nat 31600 -> !a2 max-hold");
});

Deno.test("[P-35] [I-12] EtcdStore does not shorten a maximum hold if it stalls during a takeover", async () => {
  for (let stallAt = 0, readings = 1; stallAt < readings; stallAt++) {
    await using stage = new FakeEtcdStage({ daemons: 2 });
    const [one, two] = openAtFirst(stage);
    await playOnStores(stage, "a 1 EX x hold 30000 -> +a1");
    one.leaveSession(A);
    readings = 0;
    Object.defineProperty(stage, "nowMs", { get: () => readings++ < stallAt ? 0 : 500 });
    ok(await adopt(two, "d1"));
    Object.defineProperty(stage, "nowMs", { value: 500, writable: true });
    await stage.settle();
    stage.move("a", two);
    await stage.at(29_900);
    equal(two.holdingsOf(A).locks.length, 1, `reading ${stallAt}`);
  }
});

Deno.test("[P-35] [I-12] EtcdStore counts a maximum hold from when the holder was notified", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "b 1 EX -> +b1\na 1 EX x hold 30000 ->");
  // The waiter's daemon sees the grant 4 s late.
  stage.etcd.deaf = 0;
  stage.home("b").release({ session: "b" as SessionId, request: 2, lock: 1 }, stage.nowMs);
  await runBackgroundTasks();
  stage.nowMs = 4_000;
  stage.etcd.deaf = undefined;
  stage.etcd.cut();
  await eventually("the grant", () => takeSortedEffects(stage).includes("granted a1"));
  one.renew({ session: "a" as SessionId, request: 2, lock: 1, ttlMs: undefined });
  await stage.settle();
  deepEqual(stage.effects.map((effect) => effect.type === "renewed" && effect.expiresInMs), [30_000]);
  takeSortedEffects(stage);
  one.leaveSession("a" as SessionId);
  ok(await adopt(two, "d1"));
  await stage.settle();
  stage.move("a", two);
  await playOnStores(stage, "at 24000 -> ?a1 10000\nat 33900 ->\nat 34100 -> !a1 max-hold");
});

Deno.test("[P-18] [I-12] EtcdStore keeps the lease duration of the daemon that opened the session", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  await using longer = new EtcdStage({ daemons: 2, leaseMs: 6 * LEASE_MS, calls: () => stage.etcd.calls() });
  const [[one], two] = [openAtFirst(stage), longer.stores[1] as EtcdStore];
  await playOnStores(stage, "a 1 EX -> +a1");
  one.leaveSession("a" as SessionId);
  ok(await adopt(two, "d1"));
  equal(two.validForMs("a" as SessionId, 0), 14_500);
  await longer.at(LEASE_MS / 2);
  await eventually("a renewal", () => two.validForMs("a" as SessionId, longer.nowMs) === 14_500);
});

Deno.test("EtcdStore fences a daemon that was paused during a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  // Sent before the takeover, but reaches etcd after it.
  stage.etcd.fate = (transaction) => JSON.stringify(transaction).includes("run-1") ? "fine" : "late";
  one.acquire({ session: "a" as SessionId, request: 2, names: ["y"], mode: "EX", waitMs: Infinity }, 0);
  one.release({ session: "a" as SessionId, request: 3, lock: 1 });
  await runBackgroundTasks();
  const adopted = await adopt(two, "d1");
  ok(adopted && "graceMs" in adopted);
  stage.etcd.deliver();
  stage.etcd.fate = () => "fine";
  await stage.settle();
  deepEqual(stage.etcd.keys("t/h/"), ["t/h/x\x004a.1"]);
  one.endSession("a" as SessionId);
  await stage.settle();
  equal(stage.etcd.leases.size, 1, "it is not its to end");
});

Deno.test("EtcdStore cannot modify a session that was resumed elsewhere without its knowledge", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.deaf = 0;
  const adopted = await adopt(two, "d1");
  ok(adopted && "graceMs" in adopted);
  const revoked = one.revokeSecret("a" as SessionId);
  await runBackgroundTasks();
  one.release({ session: "a" as SessionId, request: 2, lock: 1 });
  equal((await revoked)?.code, "SESSION_GONE");
  stage.etcd.deaf = undefined;
  stage.etcd.cut();
  await stage.settle();
  deepEqual(stage.etcd.keys("t/h/"), ["t/h/x\x004a.1"]);
});

Deno.test("EtcdStore hands off only sessions with a grace period on shutdown", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = stage.stores;
  ok(one && two);
  one.openSession("a" as SessionId, undefined, 0, { graceMs: 5_000, digest: "d1" });
  one.openSession("b" as SessionId, undefined, 0);
  stage.move("a", one);
  stage.move("b", one);
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX y -> +b1");
  deepEqual([one.leaveSession("a" as SessionId), one.leaveSession("b" as SessionId)], [true, false]);
  const adopted = await adopt(two, "d1");
  ok(adopted && "graceMs" in adopted);
  equal(two.holdingsOf("a" as SessionId).locks.length, 1);
});

Deno.test("EtcdStore hands off a session with a grace period, and its locks, when etcd times out", async () => {
  await using stage = new FakeEtcdStage({ leaseMs: LEASE_MS });
  const [one, two] = openAtFirst(stage);
  await playOnStores(
    stage,
    "a 1 EX -> +a1\nb 1 EX y -> +b1\na 2 EX y ->\na 3 PR z -> +a3\nc 1 PR z -> +c1\na conv 3 EX as 7 ->",
  );
  stage.etcd.isDown = true;
  stage.etcd.cut();
  // No timer fires here, so the check on the next message must be enough.
  stage.nowMs += LEASE_MS;
  one.checkSession("a" as SessionId, stage.nowMs);
  deepEqual(stage.effects.map((effect) => effect.type === "session-gone" && effect.isResumable), [true]);
  stage.etcd.isDown = false;
  await pass(stage, 3_000);
  const adopted = await adopt(two, "d1");
  ok(adopted && "graceMs" in adopted);
  const { locks, waiting } = two.holdingsOf("a" as SessionId);
  deepEqual([locks.map(({ lock }) => lock), waiting], [[1, 3], [2, 7]]);
});

Deno.test("[P-15] EtcdStore completes a takeover whose first response is lost", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  let lost = 0;
  const moves = (text: string) => text.includes("run-1");
  stage.etcd.fate = ({ then }) => moves(JSON.stringify(then)) && lost++ === 0 ? "answer-lost" : "fine";
  const adopted = await adopt(two, "d1", 5);
  ok(adopted && "graceMs" in adopted, JSON.stringify(adopted));
  deepEqual(two.holdingsOf("a" as SessionId).locks.map(({ lock }) => lock), [1]);
  deepEqual(await adopt(one, "d1", 5), {
    code: "BAD_REQUEST",
    message: "Cannot resume the session: request id 5 must be greater than 5, the last resume id.",
    lastResumeId: 5,
  });
});

Deno.test("[I-1] [I-12] EtcdStore does not resume a session whose lease expires during the takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1\nb 1 EX ->");
  one.leaveSession("a" as SessionId);
  const [lease] = [...stage.etcd.entries.values()].flatMap(({ key, lease }) =>
    key === "t/s/a" ? [lease] : []
  );
  // The lease lasts long enough for the takeover, but not for the renewal.
  const moves = (text: string) => text.includes("run-1");
  stage.etcd.fate = ({ then }) => {
    if (moves(JSON.stringify(then))) setImmediate(() => setImmediate(() => stage.etcd.endLease(lease ?? 0)));
    return "fine";
  };
  equal(await adopt(two, "d1"), undefined);
  deepEqual(two.holdingsOf("a" as SessionId).locks, []);
  await stage.settle();
  deepEqual(stage.etcd.keys("t/h/"), ["t/h/x\x004b.1"]);
});

Deno.test("EtcdStore drops a session whose lease it cannot renew after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  one.leaveSession("a" as SessionId);
  stage.etcd.renews = false;
  const adopted = await adopt(two, "d1");
  equal(adopted && "code" in adopted && adopted.code, "STORE_UNAVAILABLE");
  equal(two.lockCount, 0);
  stage.etcd.renews = true;
  const again = await adopt(two, "d1", 2);
  ok(again && "graceMs" in again, JSON.stringify(again));
  deepEqual(two.holdingsOf("a" as SessionId).locks.map(({ lock }) => lock), [1]);
  equal(two.lockCount, 1);
});

Deno.test("[P-16] EtcdStore takes over a session whose lease a new leader does not know yet", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  one.leaveSession("a" as SessionId);
  stage.etcd.notFound = 1;
  const adopted = adopt(two, "d1");
  await eventually("the leader was asked", () => stage.etcd.notFound === 0);
  await runBackgroundTasks();
  await stage.at(stage.nowMs + 200);
  ok(await adopted);
  deepEqual(two.holdingsOf("a" as SessionId).locks.map(({ lock }) => lock), [1]);
});

Deno.test("[P-15] EtcdStore sends no response for a waiting conversion on a second takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "b 1 PR -> +b1\na 1 PR -> +a1\na conv 1 EX as 7 ->");
  one.leaveSession("a" as SessionId);
  ok(await adopt(two, "d1"));
  await stage.settle();
  takeSortedEffects(stage);
  two.leaveSession("a" as SessionId);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), []);
});

Deno.test("[P-16] EtcdStore makes a local resume visible to all daemons", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  one.resumed("a" as SessionId, 7, () => {});
  await stage.settle();
  deepEqual(await adopt(two, "d1", 6), {
    code: "BAD_REQUEST",
    message: "Cannot resume the session: request id 6 must be greater than 7, the last resume id.",
    lastResumeId: 7,
  });
  deepEqual(takeSortedEffects(stage), [], "it stays where it is");
  await playOnStores(stage, "a off 1 -> =a1");
  const adopted = await adopt(two, "d1", 8);
  ok(adopted && "graceMs" in adopted);
});

Deno.test("[P-16] EtcdStore takes a session back for a resume that it recorded before the handoff", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  await new Promise((resolve) => one.resumed("a" as SessionId, 7, resolve));
  one.leaveSession("a" as SessionId);
  const adopted = await adopt(one, "d1", 7);
  ok(adopted && "graceMs" in adopted);
});

Deno.test("[P-15] [I-12] EtcdStore does not resume a session that it is removing from etcd", async () => {
  await using stage = new FakeEtcdStage();
  const [one] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.fate = ({ then }) =>
    then.some((operation) => operation.do === "delete") ? "request-lost" : "fine";
  void one.endSession("a" as SessionId);
  const adopted = await adopt(one, "d1");
  stage.etcd.fate = () => "fine";
  equal(adopted, undefined);
});

Deno.test("[P-16] [P-86] EtcdStore batches concurrent resumes of a session", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  const before = stage.etcd.transactions;
  const resume = (attempt: number) => new Promise((done) => one.resumed("a" as SessionId, attempt, done));
  const first = resume(1);
  await eventually("the first is sent", () => stage.etcd.transactions > before);
  const others = Array.from({ length: 99 }, (_, index) => resume(index + 2));
  // Only the latest resume succeeds and receives the session's locks.
  await first;
  const faults = await Promise.all(others) as (Fault | undefined)[];
  deepEqual(faults.map((fault) => fault?.code), [...Array(98).fill("BAD_REQUEST"), undefined]);
  equal(stage.etcd.transactions - before, 2);
  const refusal = await adopt(two, "d1", 99);
  match(refusal && "message" in refusal ? refusal.message : "", /must be greater than 100/);
});

Deno.test("[P-15] EtcdStore detects on resume that the session has moved, even without a watch event", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.deaf = 0;
  ok(await adopt(two, "d1"));
  const session = "a" as SessionId;
  two.acquire({ session, request: 2, names: ["y"], mode: "EX", waitMs: 0 }, 0);
  two.release({ session, request: 3, lock: 1 });
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["granted a2", "released a3"]);
  equal(await new Promise((resolve) => one.resumed(session, 2, resolve)), undefined);
  deepEqual(takeSortedEffects(stage), ["session-gone a"]);
  stage.etcd.deaf = undefined;
  stage.etcd.cut();
  ok(await adopt(one, "d1", 2));
  deepEqual(one.holdingsOf(session).locks.map(({ lock }) => lock), [2]);
});

Deno.test("[P-15] EtcdStore allows only local resumes when etcd is full", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  await playOnStores(stage, "a 1 EX -> +a1");
  stage.etcd.fate = () => "full";
  equal(await new Promise((resolve) => one.resumed("a" as SessionId, 2, resolve)), undefined);
  deepEqual(one.holdingsOf("a" as SessionId).locks.map(({ lock }) => lock), [1]);
  const refusal = await adopt(two, "d1", 3);
  match(refusal && "message" in refusal ? refusal.message : "", /full/);
});

/** Returns two daemons, with session `a` open on the first. */
function openAtFirst(stage: FakeEtcdStage): [EtcdStore, EtcdStore] {
  const [one, two] = stage.stores;
  ok(one && two);
  one.openSession("a" as SessionId, undefined, 0, { graceMs: 5_000, digest: "d1" });
  stage.move("a", one);
  return [one, two];
}

for (const then of ["fine", "full"] as const) {
  Deno.test(`[P-43] [I-12] a delayed renewal does not undo a longer TTL (then etcd is ${then})`, async () => {
    await using stage = new FakeEtcdStage();
    const [, two] = openAtFirst(stage);
    await playOnStores(stage, "a 1 EX ttl 900 -> +a1");
    let sent = 0;
    stage.etcd.fate = () => sent++ === 0 ? "late" : then;
    await playOnStores(stage, "a renew 1 ttl 900 as 2 -> ^a1");
    stage.etcd.fate = () => "fine";
    await playOnStores(stage, "a renew 1 ttl 9000 as 3 -> ^a1");
    stage.etcd.deliver();
    ok(await adopt(two, "d1"));
    await pass(stage, 2_000);
    deepEqual(two.holdingsOf("a" as SessionId).locks.map(({ lock }) => lock), [1]);
  });
}

Deno.test("[P-100] a delayed renewal does not undo a release during a minimum hold", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  const session = "a" as SessionId;
  const wanted = { names: ["x"], mode: "EX", waitMs: 0, ttlMs: 9_000, atLeastMs: 5_000 } as const;
  one.acquire({ session, request: 1, ...wanted }, 0);
  await stage.settle();
  let sent = 0;
  stage.etcd.fate = () => sent++ === 0 ? "late" : "fine";
  one.renew({ session, request: 2, lock: 1 });
  one.release({ session, request: 3, lock: 1, isKept: true });
  await stage.settle();
  stage.etcd.deliver();
  const adopted = await adopt(two, "d1");
  ok(adopted && "lost" in adopted);
  deepEqual([...adopted.kept?.keys() ?? []], [1]);
});

Deno.test("[P-100] [P-50] breaking a released lock in its minimum hold reports no loss after a takeover", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  const session = "a" as SessionId;
  one.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 5_000 }, 0);
  await stage.settle();
  const { token } = one.holdingOf(session, 1)!;
  one.release({ session, request: 2, lock: 1, isKept: true });
  await stage.settle();
  one.break({ session, request: 3, name: "x", token, reason: "now" });
  await stage.settle();
  const adopted = await adopt(two, "d1");
  ok(adopted && "lost" in adopted);
  deepEqual([adopted.lost, adopted.kept?.size], [[], 0]);
});

Deno.test("[P-100] [P-55] a minimum hold cut short by the end of its session is reported as lost", async () => {
  await using stage = new FakeEtcdStage();
  const [one, two] = openAtFirst(stage);
  const [session, heard] = ["a" as SessionId, [] as string[]];
  two.watch(({ what }) => void heard.push(what), () => {});
  one.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 60_000 }, 0);
  await stage.settle();
  one.release({ session, request: 2, lock: 1, isKept: true });
  await stage.settle();
  await one.endSession(session);
  await stage.settle();
  deepEqual(heard, ["granted", "lost"]);
});
