// Result orderings that only concurrent workers produce. Each test scripts the workers' results and their
// timing.
import { deepEqual, equal, ok } from "node:assert/strict";
import {
  LEASE_TIMING,
  ScriptedNfsStore as Bench,
  SESSION,
} from "../../../../../support/scripted_nfs_store.ts";
import { type BenchDaemon, StoreBench } from "../../../../../support/store_bench.ts";
import { MODES } from "../../../../../../client/protocol/modes.ts";
import type { Command, SessionId } from "../../../../../../server/lock/commands.ts";
import type { TableStore } from "../../../../../../server/store/table_store.ts";
import { LOCK_TO_END, LOCK_WRITE } from "../../../../../../ffi/file_calls.ts";
import { NFS_RETRY_MS_MAX } from "../../../../../../server/store/directory/nfs/worker_claims.ts";
import { idleTimeoutMs } from "../../../../../../server/store/directory/nfs/lease_validity.ts";

Deno.test("a late grant under a lost claim is ignored", () => {
  const bench = new Bench();
  bench.acquire(1, "CR");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  bench.acquire(2, "CW");
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  bench.pool.answer("admit", bench.granted(2));
  bench.tick();
  deepEqual(bench.said(), ["granted 1", "lost 1"]);
  const { lane } = bench.pool.find("drop");
  equal(
    lane,
    bench.pool.find("await").lane,
    "the claim is dropped before it is asked for again, in the same lane",
  );
  bench.pool.completeVoidJobs();
  bench.tick(100);
  bench.pool.answer("admit", bench.granted(3));
  bench.tick();
  deepEqual(bench.said(), ["granted 2"]);
});

Deno.test("a result wakes the daemon once and is delivered in the next batch", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  equal(bench.store.nextDueMs > 0 || bench.woken === 0, true);
  bench.pool.answer("admit", bench.granted(1));
  equal(bench.woken, 1);
  deepEqual(bench.said(), []);
  equal(bench.store.nextDueMs, 0);
  bench.tick();
  deepEqual(bench.said(), ["granted 1"]);
});

Deno.test("a heartbeat on a closed descriptor does not count as a loss", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: ["closed"] });
  bench.tick();
  deepEqual(bench.said(), ["granted 1"]);
  bench.tick(LEASE_TIMING.validMs);
  deepEqual(bench.said(), ["lost 1"], "but no proof either");
});

Deno.test("while one worker hangs, heartbeats keep its locks and other workers keep serving", () => {
  const bench = new Bench();
  bench.acquire(1, "CR");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  // During its grace period, an NFS server serves reads but no new locks.
  bench.acquire(2, "PW");
  for (let ms = 0; ms < 6 * LEASE_TIMING.leaseMs; ms += 250) {
    bench.tick(250);
    if (bench.pool.open.some(({ job }) => job.operation.op === "heartbeat")) {
      equal(bench.pool.find("heartbeat").lane, bench.pool.workerCount);
      bench.pool.answer("heartbeat", { type: "heartbeat", proofs: [bench.nowMs] });
    }
  }
  deepEqual(bench.said(), ["granted 1"]);
  bench.pool.answer("admit", bench.granted(2));
  bench.tick();
  deepEqual(bench.said(), ["granted 2"]);
});

Deno.test("[P-18] validForMs is the remaining validity of a session's locks, capped by that of future grants", () => {
  const bench = new Bench();
  const validForMs = () => bench.store.validForMs(SESSION, bench.nowMs);
  const promisedMs = idleTimeoutMs(LEASE_TIMING);
  equal(validForMs(), promisedMs, "it holds nothing");
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  equal(
    validForMs(),
    promisedMs,
    "and no more than that, since what is granted next may have been proven earlier",
  );
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  equal(validForMs(), promisedMs);
  // The server is unavailable. The validity must not end earlier than first promised.
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  equal(validForMs(), LEASE_TIMING.validMs - 2 * LEASE_TIMING.heartbeatIntervalMs);
  ok(validForMs() < promisedMs);
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: [bench.nowMs] });
  bench.tick();
  equal(validForMs(), promisedMs);
  bench.nowMs += 2 * LEASE_TIMING.leaseMs;
  ok(validForMs() < 0, "also when nobody has noticed yet");
});

Deno.test("[P-18] no lock is granted with less validity than clients were promised", () => {
  const bench = new Bench();
  const staleMs = LEASE_TIMING.validMs - idleTimeoutMs(LEASE_TIMING);
  for (const [request, ageMs] of [[1, staleMs], [2, staleMs + 1]] as const) {
    bench.acquire(request, "CR");
    const answer = bench.granted(request);
    bench.tick(ageMs);
    bench.pool.answer("admit", answer);
    bench.tick();
  }
  deepEqual(bench.said(), ["granted 1"]);
  bench.tick(NFS_RETRY_MS_MAX);
  bench.pool.answer("admit", bench.granted(3));
  bench.tick();
  deepEqual(bench.said(), ["granted 2"]);
});

Deno.test("[P-18] a multi-name lock is not granted if one name's proof is stale", () => {
  const bench = new Bench();
  const names = ["x", "y"];
  bench.store.acquire({ session: SESSION, request: 1, names, mode: "EX", waitMs: Infinity }, bench.nowMs);
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  bench.tick(LEASE_TIMING.validMs - idleTimeoutMs(LEASE_TIMING) + 1);
  bench.pool.answer("admit", bench.granted(2));
  bench.tick();
  deepEqual(bench.said(), []);
  bench.tick(NFS_RETRY_MS_MAX);
  for (const token of [3, 4]) bench.pool.answer("admit", bench.granted(token));
  bench.tick();
  deepEqual(bench.said(), ["granted 1"]);
});

Deno.test("close terminates unresponsive workers", async () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  const closed = bench.store.close();
  bench.pool.answer("close", { type: "done" });
  for (const { lane, job } of bench.pool.open.filter(({ job }) => job.operation.op === "close")) {
    bench.pool.onReply(lane, { id: job.id, answer: { type: "done" } });
  }
  await closed;
  ok(bench.pool.ended);
});

Deno.test("[I-6] a heartbeat for a lost claim does not affect its successor", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  // The name's worker detects the loss before the heartbeat worker does.
  for (const request of [50, 51]) bench.store.verify({ session: SESSION, request, lock: 1 }, bench.nowMs);
  for (const _request of [50, 51]) bench.pool.answer("verify", { type: "lost" });
  bench.tick();
  deepEqual(bench.said(), ["granted 1", "lost 1", "refused 50 NOT_HELD", "refused 51 NOT_HELD"]);
  deepEqual(bench.reports, ["lost 1"], "once, however often the worker says so");
  bench.acquire(2, "EX");
  bench.pool.answer("drop", { type: "done" });
  bench.pool.answer("admit", bench.granted(2));
  bench.tick();
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  bench.tick();
  deepEqual(bench.said(), ["granted 2"]);
  equal(bench.leaseValidityMs, LEASE_TIMING.validMs);
});

Deno.test("a heartbeat result after the release reports no loss", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  bench.release(1);
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  bench.tick();
  deepEqual(bench.said(), ["granted 1", "released 101"]);
  deepEqual(bench.reports, []);
  ok(!bench.open.includes("drop"));
});

Deno.test("an out-of-order proof does not shorten the validity", () => {
  const bench = new Bench();
  bench.acquire(1, "CR");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  const beatMs = bench.bootMs;
  bench.acquire(2, "CR");
  bench.tick(100);
  bench.pool.answer("admit", bench.granted(1, beatMs + 50));
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: [beatMs] });
  bench.tick();
  equal(
    bench.leaseValidityMs,
    LEASE_TIMING.validMs - 50,
    "the beat began before the read under the second grant",
  );
  bench.tick(LEASE_TIMING.heartbeatIntervalMs);
  const laterMs = bench.bootMs;
  bench.acquire(3, "CR");
  bench.pool.answer("heartbeat", { type: "heartbeat", proofs: [laterMs] });
  bench.tick();
  bench.pool.answer("admit", bench.granted(1, laterMs - 50));
  bench.tick();
  equal(bench.leaseValidityMs, LEASE_TIMING.validMs);
});

Deno.test("[P-50] locks are lost after a suspend that outlasts their validity", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick(10);
  bench.sleptMs = LEASE_TIMING.validMs;
  bench.tick(1);
  deepEqual(bench.said(), ["granted 1", "lost 1"]);
});

Deno.test("unheld names get no heartbeats and keep no state", () => {
  const bench = new Bench();
  bench.acquire(1, "EX");
  bench.store.cancel(SESSION, 90, 1, bench.nowMs);
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  bench.acquire(3, "EX");
  bench.pool.answer("admit", bench.granted(3));
  bench.tick();
  bench.release(3);
  bench.acquire(4, "NL");
  bench.pool.answer("admit", bench.granted(3));
  bench.tick();
  for (let ms = 0; ms < 3 * LEASE_TIMING.leaseMs; ms += 250) {
    bench.tick(250);
    for (const op of ["settle", "note", "sign"] as const) {
      if (bench.open.includes(op)) bench.pool.answer(op, { type: "done" });
    }
    ok(!bench.open.includes("heartbeat"));
  }
  deepEqual(bench.reports, []);
  bench.release(4);
  bench.tick(250);
  equal(bench.claims?.size, 0);
});

Deno.test("a roster write failure is logged once per cause and is not fatal", () => {
  const bench = new Bench();
  const sign = (message?: string) => {
    bench.tick(LEASE_TIMING.heartbeatIntervalMs);
    const refusal = { code: "STORE_UNAVAILABLE", message: message ?? "" } as const;
    bench.pool.answer("sign", message ? { type: "refused", refusal } : { type: "signed", peers: [] });
    bench.tick();
    return bench.reports.splice(0);
  };
  deepEqual(["full", "full", "EIO", undefined, "full"].map(sign), [["full"], [], ["EIO"], [], ["full"]]);
});

Deno.test("two compatible waiters do not busy-poll a name that another host holds", () => {
  for (const modes of [["PW", "CR"], ["CR", "PW"], ["PR", "CR"]] as const) {
    const bench = new Bench();
    modes.forEach((mode, index) => bench.acquire(index + 1, mode));
    let asked = 0;
    const answerAll = () => {
      for (; bench.open.includes("admit") && asked < 100; asked++) {
        bench.pool.completeVoidJobs();
        bench.pool.answer("admit", { type: "outside" });
        bench.tick();
      }
    };
    answerAll();
    ok(asked <= 4, `${modes}: ${asked} asked before the first retry`);
    // The retry sends an admission for each waiter.
    const before = asked;
    bench.tick(NFS_RETRY_MS_MAX);
    answerAll();
    ok(asked > before && asked <= before + 4, `${modes}: ${asked - before} asked at a retry`);
    bench.tick(NFS_RETRY_MS_MAX);
    for (let token = 1; bench.open.includes("admit"); token++) {
      bench.pool.answer("admit", bench.granted(token));
      bench.tick();
    }
    deepEqual(bench.said().sort(), ["granted 1", "granted 2"]);
  }
});

Deno.test("[I-11] a name released before its holder note is written keeps no state", () => {
  const bench = new Bench();
  bench.tick(1_000);
  bench.pool.answer("sign", { type: "signed", peers: [] });
  bench.tick();
  bench.acquire(1, "EX");
  bench.pool.answer("admit", bench.granted(1));
  bench.tick();
  bench.release(1);
  bench.pool.answer("settle", { type: "done" });
  bench.tick();
  bench.tick(1_000);
  equal(bench.claims?.size, 0);
});

Deno.test("two waiters do not busy-poll after a stronger waiter ahead of them gives up", () => {
  const bench = new Bench();
  (["EX", "PR", "CR"] as const).forEach((mode, index) => bench.acquire(index + 1, mode));
  bench.pool.answer("admit", { type: "outside" });
  bench.tick();
  bench.store.cancel(SESSION, 99, 1, bench.nowMs);
  let asked = 0;
  for (; bench.open.includes("admit") && asked < 100; asked++) {
    bench.pool.completeVoidJobs();
    bench.pool.answer("admit", { type: "outside" });
    bench.tick();
  }
  ok(asked <= 4, `${asked} asked before the first retry`);
});

Deno.test("a multi-name waiter backs off between attempts, whatever mode waited before it", () => {
  const modes = MODES.filter((mode) => mode !== "NL");
  for (const [before, mode] of modes.flatMap((one) => modes.map((other) => [one, other] as const))) {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over: "nfs" });
    bench.daemon({ over: "nfs" }).grant(1, "EX");
    daemon.wait(1, before, { session: SESSION });
    daemon.store.cancel(SESSION, 2, 1, bench.nowMs);
    daemon.store.acquire(
      { session: SESSION, request: 3, names: ["x", "y"], mode, waitMs: Infinity },
      bench.nowMs,
    );
    for (let round = 0; daemon.pool?.work(); round++) {
      ok(round < 10, `${mode} after ${before}`);
      daemon.store.tick(bench.nowMs);
    }
  }
});

const LIST = { prefix: "", after: "", limit: 1, isVisible: () => true };
/** Requests that need a worker, sent by a session that holds lock 1. */
const FLOODS: Record<string, (store: TableStore, command: Command) => void> = {
  list: (store, { session, request }) => store.list(session, request, LIST),
  who: (store, { session, request }) => store.who(session, request, "polite", 0),
  verify: (store, command) => store.verify({ ...command, lock: 1 }, 0),
  set: (store, command) => store.setValue({ ...command, lock: 1, value: "v" }),
  acquire: (store, command) =>
    store.acquire({ ...command, names: [`n${command.request}`], mode: "EX", waitMs: 0 }, 0),
  resume: (store, { request }) =>
    store.adoptSession(
      `r${request}` as SessionId,
      { account: "stranger", isAuthentic: () => false },
      () => {},
    ),
};

for (const [what, ask] of Object.entries(FLOODS)) {
  Deno.test(`[P-86] on NFS backpressure bounds how long a grant waits behind pipelined ${what} requests`, () => {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over: "nfs", saves: true });
    daemon.grant(1, "EX");
    daemon.pool!.cutOff = true;
    let request = 1;
    while (request < 299 && !daemon.store.backlogOf(SESSION)) {
      ask(daemon.store, { session: SESSION, request: ++request });
    }
    daemon.wait(1, "EX", { session: "polite", name: "polite", graceMs: 5_000 });
    daemon.pool!.cutOff = false;
    for (let step = 0; step < 100; step++) {
      daemon.pool!.work(1);
      daemon.store.tick(0);
    }
    ok(daemon.holds(1, "polite"));
    daemon.work();
    const answers = daemon.effects.filter((one) => one.type !== "refused" && one.session === SESSION);
    equal(answers.length, what === "resume" ? 1 : request);
  });
}

Deno.test("[P-86] [I-11] on NFS, a session with thousands of queries is paused, and timed-out queries are dropped", async () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ over: "nfs" });
  const { store, pool } = daemon;
  daemon.grant(1, "EX");
  daemon.grant(1, "EX", { session: "polite", name: "polite" });
  for (let request = 2; !store.backlogOf(SESSION); request++) {
    ok(request < 10_000);
    store.verify({ session: SESSION, request, lock: 1 }, 0);
  }
  equal(store.backlogOf("polite" as SessionId), undefined);
  const backlog = store.backlogOf(SESSION);
  bench.nowMs += 1_000;
  daemon.work();
  await backlog;
  ok(pool!.performed.filter(({ op }) => op === "verify").length < 10);
  ok(daemon.holds(1));
});

for (const what of ["list", "acquire"]) {
  Deno.test(`[P-86] on NFS a session that was paused for ${what} requests is read again in an outage`, async () => {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over: "nfs", saves: true });
    daemon.grant(1, "EX");
    daemon.pool!.cutOff = true;
    for (let request = 2; request < 100; request++) {
      FLOODS[what]!(daemon.store, { session: SESSION, request });
    }
    const backlog = daemon.store.backlogOf(SESSION);
    ok(backlog);
    daemon.store.tick(bench.nowMs += 1_000);
    await backlog;
    equal(daemon.store.backlogOf(SESSION), undefined);
  });
}

Deno.test("[P-60] on NFS the responses to reads wait while the connection is congested", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ over: "nfs", saves: true });
  daemon.store.openSession(SESSION);
  daemon.store.isCongested = () => daemon.effects.length > 0;
  for (const request of [1, 2]) daemon.store.list(SESSION, request, LIST);
  daemon.work();
  equal(daemon.effects.splice(0).length, 1);
  bench.pass(10);
  equal(daemon.effects.length, 1);
});

Deno.test("on NFS, shutdown completes queued releases", async () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon({ over: "nfs" }), bench.daemon({ over: "nfs" })];
  for (let lock = 1; lock < 10; lock++) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.store.endSession(SESSION, 0);
  await one.store.close();
  for (let lock = 1; lock < 10; lock++) other.grant(lock, "EX", { name: `n${lock}` });
});

/** Runs the given number of worker operations, each taking `ms`. */
function perform(bench: StoreBench, daemon: BenchDaemon, count: number, ms = 0): void {
  daemon.pool!.cutOff = false;
  for (let step = 0; step < count; step++) {
    daemon.pool!.work(1);
    daemon.store.tick(bench.nowMs += ms);
  }
}

Deno.test("[I-18] [P-86] on NFS a resume does not wait for the requests of a hundred other clients", () => {
  using bench = new StoreBench();
  const [one, other] = [
    bench.daemon({ over: "nfs", saves: true }),
    bench.daemon({ over: "nfs", saves: true }),
  ];
  for (let lock = 1; lock <= 10; lock++) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.kill();
  other.pool!.cutOff = true;
  for (let index = 0; index < 100; index++) {
    other.wait(1, "CR", { session: `s${index}`, account: `${index}` });
  }
  other.adopt();
  perform(bench, other, 50);
  equal(other.store.countsOf(SESSION).locks, 10);
});

Deno.test("[I-14] [P-86] on NFS a release does not wait for a session that has shared the name", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ over: "nfs" });
  daemon.grant(1, "PR", { session: "polite" });
  daemon.grant(1, "EX", { name: "own" });
  daemon.grant(2, "PR");
  daemon.release(2);
  for (let request = 3; request < 300; request++) FLOODS.set!(daemon.store, { session: SESSION, request });
  daemon.store.endSession("polite" as SessionId, 0);
  perform(bench, daemon, 10);
  bench.daemon({ over: "nfs" }).grant(1, "EX");
});

for (const end of ["session", "daemon"]) {
  Deno.test(`[P-86] on NFS only the last value of a session's backlog is written when the ${end} ends`, async () => {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over: "nfs" });
    daemon.grant(1, "EX");
    for (let request = 2; request <= 300; request += 2) {
      daemon.store.setValue({ session: SESSION, request, lock: 1, value: `${request}` });
      FLOODS.acquire!(daemon.store, { session: SESSION, request: request + 1 });
    }
    if (end === "session") daemon.end();
    else await daemon.store.close();
    ok(daemon.pool!.performed.filter(({ op }) => op === "value" || op === "admit").length < 10);
    const next = bench.daemon({ over: "nfs" });
    next.grant(1, "EX");
    equal(next.grants()[0]?.value?.text, "300");
  });
}

Deno.test("[I-6] [P-86] on NFS, a client with too many names to heartbeat does not cost others their locks", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ over: "nfs" });
  for (let lock = 1; lock < 700; lock++) daemon.grant(lock, "CR", { name: `n${lock}` });
  daemon.grant(1, "EX", { session: "polite", account: "polite" });
  bench.pass(1_000);
  perform(bench, daemon, 25, 400);
  ok(daemon.store.countsOf(SESSION).locks < 699);
  ok(daemon.holds(1, "polite"));
});

Deno.test("[I-6] [P-86] on NFS, many single-lock sessions keep their locks alongside a session with hundreds", () => {
  for (const account of ["", "other"]) {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over: "nfs" });
    for (let lock = 1; lock <= 350; lock++) daemon.grant(lock, "CR", { name: `n${lock}` });
    for (let index = 0; index < 50; index++) {
      daemon.grant(1, "CR", { name: `m${index}`, session: `s${index}`, account });
    }
    bench.pass(1_000);
    while (bench.nowMs < 30_000) {
      const last = daemon.pool!.work(1) ? daemon.pool!.performed.at(-1) : undefined;
      daemon.store.tick(bench.nowMs += 10 * (last?.op === "heartbeat" ? last.descriptors.length : 1));
    }
    equal(daemon.store.lockCount, 400);
  }
});

Deno.test("[I-18] [P-18] on NFS, a slow resume keeps its earliest locks and reports a shorter validity", () => {
  using bench = new StoreBench();
  const [one, other] = [
    bench.daemon({ over: "nfs", saves: true }),
    bench.daemon({ over: "nfs", saves: true }),
  ];
  bench.pass(1);
  for (const lock of [1, 2]) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.kill();
  other.store.adoptSession(SESSION, { isAuthentic: () => true }, () => {});
  perform(bench, other, 3);
  perform(bench, other, 1, 4_000);
  equal(other.store.countsOf(SESSION).locks, 2);
  equal(other.store.validForMs(SESSION, bench.nowMs), LEASE_TIMING.validMs - 4_000);
});

Deno.test("[I-18] on NFS, a name locked by another program does not make a resume's other locks expire", () => {
  using bench = new StoreBench();
  const [one, other] = [
    bench.daemon({ over: "nfs", saves: true }),
    bench.daemon({ over: "nfs", saves: true }),
  ];
  one.grant(1, "EX", { graceMs: 5_000 });
  one.store.acquire({ session: SESSION, request: 2, names: ["job"], mode: "EX", waitMs: 0, ttlMs: 2_000 }, 0);
  one.work();
  one.kill();
  const { calls } = bench.daemon({ over: "nfs" });
  calls.tryLock(calls.open(bench.path("x.lck"), "existing"), LOCK_WRITE, 0, LOCK_TO_END);
  other.adopt();
  bench.pass(1_000);
  deepEqual([other.holds(1), other.holds(2)], [false, true]);
});

Deno.test("[I-18] on NFS, concurrent resumes are batched and each session is restored once", () => {
  using bench = new StoreBench();
  const start = () => bench.daemon({ over: "nfs", saves: true });
  const [one, other, third] = [start(), start(), start()];
  const ids = Array.from({ length: 100 }, (_, index) => `s${index}` as SessionId);
  for (const session of ids) one.grant(1, "EX", { session, name: session, graceMs: 5_000 });
  one.kill();
  const resumeAt = (daemon: BenchDaemon, unproven?: string) => {
    const resumed: string[] = [];
    for (const id of ids) {
      const asker = { account: id, isAuthentic: () => id !== unproven };
      daemon.store.adoptSession(id, asker, (adopted) => adopted && resumed.push(id));
    }
    daemon.work();
    equal(daemon.store.lockCount, resumed.length);
    return resumed;
  };
  deepEqual(resumeAt(other, "s7"), ids.filter((id) => id !== "s7"));
  equal(other.pool!.performed.filter(({ op }) => op === "find").length, 5, "not two for each");
  deepEqual(resumeAt(third), ["s7"]);
});

Deno.test("on NFS, a try-lock on a free name that times out in the queue is not BUSY", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ over: "nfs" });
  daemon.pool!.cutOff = true;
  for (let id = 1; id <= 100; id++) daemon.acquire(id, "EX", { name: `n${id}` });
  perform(bench, daemon, 30, 50);
  daemon.timers.run(bench.nowMs);
  ok(daemon.store.available);
  const codes = daemon.effects.flatMap((effect) => effect.type === "refused" ? effect.code : []);
  deepEqual(new Set(codes), new Set(["STORE_UNAVAILABLE"]));
});
