// Result orderings that only concurrent workers produce. Each test scripts the workers' results and their
// timing.
import { deepEqual, equal, ok } from "node:assert/strict";
import {
  NFS_LEASE_TIMING,
  ScriptedNfsStore as Fixture,
  SESSION,
} from "../../../../../support/scripted_nfs_store.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../../support/store_fixture.ts";
import { MODES } from "../../../../../../client/protocol/modes.ts";
import type { Command, SessionId } from "../../../../../../server/lock/commands.ts";
import type { TableStore } from "../../../../../../server/store/table_store.ts";
import { LOCK_TO_END, LOCK_WRITE } from "../../../../../../ffi/file_calls.ts";
import { NFS_RETRY_MS_MAX } from "../../../../../../server/store/directory/nfs/worker_locks.ts";
import { idleTimeoutMs } from "../../../../../../server/store/directory/nfs/nfs_lease.ts";

Deno.test("a late grant under a lost kernel lock is ignored", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "CR");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  fixture.acquire(2, "CW");
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  // The heartbeat reports the loss just before the grant of request 2 arrives.
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  fixture.pool.respond("admit", fixture.granted(2));
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1", "lost 1"]);
  const { workerIndex } = fixture.pool.find("drop");
  equal(
    workerIndex,
    fixture.pool.find("await").workerIndex,
    "the same worker drops the kernel lock before requesting it again",
  );
  fixture.pool.completeVoidJobs();
  fixture.tick(100);
  fixture.pool.respond("admit", fixture.granted(3));
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 2"]);
});

Deno.test("a result wakes the daemon once and is delivered in the next batch", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  equal(fixture.woken, 0);
  fixture.pool.respond("admit", fixture.granted(1));
  equal(fixture.woken, 1);
  deepEqual(fixture.takeEffects(), []);
  equal(fixture.store.nextDueMs, 0);
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1"]);
});

Deno.test("a heartbeat on a closed descriptor does not count as a loss", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: ["closed"] });
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1"]);
  fixture.tick(NFS_LEASE_TIMING.validMs);
  deepEqual(fixture.takeEffects(), ["lost 1"], "the heartbeat did not extend the validity either");
});

Deno.test("while one worker hangs, heartbeats keep its locks and other workers keep serving", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "CR");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  // During its grace period, an NFS server serves reads but no new locks.
  fixture.acquire(2, "PW");
  for (let ms = 0; ms < 6 * NFS_LEASE_TIMING.nfsLeaseMs; ms += 250) {
    fixture.tick(250);
    if (fixture.pool.open.some(({ job }) => job.operation.op === "heartbeat")) {
      equal(fixture.pool.find("heartbeat").workerIndex, fixture.pool.workerCount);
      fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: [fixture.nowMs] });
    }
  }
  deepEqual(fixture.takeEffects(), ["granted 1"]);
  fixture.pool.respond("admit", fixture.granted(2));
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 2"]);
});

Deno.test("[P-18] validForMs is the remaining validity of a session's locks, capped by that of future grants", () => {
  const fixture = new Fixture();
  const validForMs = () => fixture.store.validForMs(SESSION, fixture.nowMs);
  const promisedMs = idleTimeoutMs(NFS_LEASE_TIMING);
  equal(validForMs(), promisedMs, "a session without locks gets the default validity");
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  equal(
    validForMs(),
    promisedMs,
    "the validity is capped, because the next grant may have an older proof",
  );
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  equal(validForMs(), promisedMs);
  // The server is unavailable. The validity must not end earlier than first promised.
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  equal(validForMs(), NFS_LEASE_TIMING.validMs - 2 * NFS_LEASE_TIMING.heartbeatIntervalMs);
  ok(validForMs() < promisedMs);
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: [fixture.nowMs] });
  fixture.tick();
  equal(validForMs(), promisedMs);
  fixture.nowMs += 2 * NFS_LEASE_TIMING.nfsLeaseMs;
  ok(validForMs() < 0, "the validity ends even before the daemon notices the loss");
});

Deno.test("[P-18] no lock is granted with less validity than clients were promised", () => {
  const fixture = new Fixture();
  const proofAgeMsMax = NFS_LEASE_TIMING.validMs - idleTimeoutMs(NFS_LEASE_TIMING);
  // The first proof is just fresh enough. The second is 1 ms too old, so its request is retried.
  for (const [request, ageMs] of [[1, proofAgeMsMax], [2, proofAgeMsMax + 1]] as const) {
    fixture.acquire(request, "CR");
    const response = fixture.granted(request);
    fixture.tick(ageMs);
    fixture.pool.respond("admit", response);
    fixture.tick();
  }
  deepEqual(fixture.takeEffects(), ["granted 1"]);
  fixture.tick(NFS_RETRY_MS_MAX);
  fixture.pool.respond("admit", fixture.granted(3));
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 2"]);
});

Deno.test("[P-18] a multi-name lock is not granted if one name's proof is stale", () => {
  const fixture = new Fixture();
  const names = ["x", "y"];
  fixture.store.acquire({ session: SESSION, request: 1, names, mode: "EX", waitMs: Infinity }, fixture.nowMs);
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  // The first name's proof becomes stale before the second name is admitted.
  fixture.tick(NFS_LEASE_TIMING.validMs - idleTimeoutMs(NFS_LEASE_TIMING) + 1);
  fixture.pool.respond("admit", fixture.granted(2));
  fixture.tick();
  deepEqual(fixture.takeEffects(), []);
  fixture.tick(NFS_RETRY_MS_MAX);
  for (const token of [3, 4]) fixture.pool.respond("admit", fixture.granted(token));
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1"]);
});

Deno.test("close terminates unresponsive workers", async () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  const closed = fixture.store.close();
  fixture.pool.respond("close", { type: "done" });
  for (const { workerIndex, job } of fixture.pool.open.filter(({ job }) => job.operation.op === "close")) {
    fixture.pool.onReply(workerIndex, { id: job.id, result: { type: "done" } });
  }
  await closed;
  ok(fixture.pool.ended);
});

Deno.test("[I-6] a heartbeat for a lost kernel lock does not affect its successor", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  // The name's worker detects the loss before the heartbeat worker does.
  for (const request of [50, 51]) fixture.store.verify({ session: SESSION, request, lock: 1 }, fixture.nowMs);
  for (const _request of [50, 51]) fixture.pool.respond("verify", { type: "lost" });
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1", "lost 1", "refused 50 NOT_HELD", "refused 51 NOT_HELD"]);
  deepEqual(fixture.reports, ["lost 1"], "the loss is reported only once");
  fixture.acquire(2, "EX");
  fixture.pool.respond("drop", { type: "done" });
  fixture.pool.respond("admit", fixture.granted(2));
  fixture.tick();
  // The heartbeat that was sent for lock 1 returns only now.
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 2"]);
  equal(fixture.remainingValidityMs, NFS_LEASE_TIMING.validMs);
});

Deno.test("a heartbeat result after the release reports no loss", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  fixture.release(1);
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: ["lost"] });
  fixture.tick();
  deepEqual(fixture.takeEffects(), ["granted 1", "released 101"]);
  deepEqual(fixture.reports, []);
  ok(!fixture.open.includes("drop"));
});

Deno.test("an out-of-order proof does not shorten the validity", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "CR");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  const beatMs = fixture.bootMs;
  fixture.acquire(2, "CR");
  fixture.tick(100);
  // First, an older heartbeat proof arrives after a newer grant.
  fixture.pool.respond("admit", fixture.granted(1, beatMs + 50));
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: [beatMs] });
  fixture.tick();
  equal(
    fixture.remainingValidityMs,
    NFS_LEASE_TIMING.validMs - 50,
    "the validity counts from the second grant, which is the later proof",
  );
  fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
  const laterMs = fixture.bootMs;
  // Then an older grant arrives after a newer heartbeat proof.
  fixture.acquire(3, "CR");
  fixture.pool.respond("heartbeat", { type: "heartbeat", proofs: [laterMs] });
  fixture.tick();
  fixture.pool.respond("admit", fixture.granted(1, laterMs - 50));
  fixture.tick();
  equal(fixture.remainingValidityMs, NFS_LEASE_TIMING.validMs);
});

Deno.test("[P-50] locks are lost after a suspend that outlasts their validity", () => {
  const fixture = new Fixture();
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick(10);
  fixture.sleptMs = NFS_LEASE_TIMING.validMs;
  fixture.tick(1);
  deepEqual(fixture.takeEffects(), ["granted 1", "lost 1"]);
});

Deno.test("unheld names get no heartbeats and keep no state", () => {
  const fixture = new Fixture();
  // A cancelled request, a released lock and an NL lock: none needs a kernel lock.
  fixture.acquire(1, "EX");
  fixture.store.cancel(SESSION, 90, 1, fixture.nowMs);
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  fixture.acquire(3, "EX");
  fixture.pool.respond("admit", fixture.granted(3));
  fixture.tick();
  fixture.release(3);
  fixture.acquire(4, "NL");
  fixture.pool.respond("admit", fixture.granted(3));
  fixture.tick();
  for (let ms = 0; ms < 3 * NFS_LEASE_TIMING.nfsLeaseMs; ms += 250) {
    fixture.tick(250);
    for (const op of ["settle", "note", "sign"] as const) {
      if (fixture.open.includes(op)) fixture.pool.respond(op, { type: "done" });
    }
    ok(!fixture.open.includes("heartbeat"));
  }
  deepEqual(fixture.reports, []);
  fixture.release(4);
  fixture.tick(250);
  equal(fixture.arbiter?.size, 0);
});

Deno.test("a roster write failure is logged once per cause and is not fatal", () => {
  const fixture = new Fixture();
  // Completes one roster write, which fails if given a message, and returns what was logged.
  const sign = (message?: string) => {
    fixture.tick(NFS_LEASE_TIMING.heartbeatIntervalMs);
    const refusal = { code: "STORE_UNAVAILABLE", message: message ?? "" } as const;
    fixture.pool.respond("sign", message ? { type: "refused", refusal } : { type: "signed", peers: [] });
    fixture.tick();
    return fixture.reports.splice(0);
  };
  deepEqual(["full", "full", "EIO", undefined, "full"].map(sign), [["full"], [], ["EIO"], [], ["full"]]);
});

Deno.test("two compatible waiters do not busy-poll a name that another host holds", () => {
  for (const modes of [["PW", "CR"], ["CR", "PW"], ["PR", "CR"]] as const) {
    const fixture = new Fixture();
    modes.forEach((mode, index) => fixture.acquire(index + 1, mode));
    let attempts = 0;
    const refuseAll = () => {
      for (; fixture.open.includes("admit") && attempts < 100; attempts++) {
        fixture.pool.completeVoidJobs();
        fixture.pool.respond("admit", { type: "external" });
        fixture.tick();
      }
    };
    refuseAll();
    ok(attempts <= 4, `${modes}: ${attempts} attempts before the first retry`);
    // The retry sends an admission for each waiter.
    const before = attempts;
    fixture.tick(NFS_RETRY_MS_MAX);
    refuseAll();
    ok(attempts > before && attempts <= before + 4, `${modes}: ${attempts - before} attempts at a retry`);
    fixture.tick(NFS_RETRY_MS_MAX);
    for (let token = 1; fixture.open.includes("admit"); token++) {
      fixture.pool.respond("admit", fixture.granted(token));
      fixture.tick();
    }
    deepEqual(fixture.takeEffects().sort(), ["granted 1", "granted 2"]);
  }
});

Deno.test("[I-11] a name released before its holder note is written keeps no state", () => {
  const fixture = new Fixture();
  fixture.tick(1_000);
  fixture.pool.respond("sign", { type: "signed", peers: [] });
  fixture.tick();
  fixture.acquire(1, "EX");
  fixture.pool.respond("admit", fixture.granted(1));
  fixture.tick();
  fixture.release(1);
  fixture.pool.respond("settle", { type: "done" });
  fixture.tick();
  fixture.tick(1_000);
  equal(fixture.arbiter?.size, 0);
});

Deno.test("two waiters do not busy-poll after a stronger waiter ahead of them gives up", () => {
  const fixture = new Fixture();
  (["EX", "PR", "CR"] as const).forEach((mode, index) => fixture.acquire(index + 1, mode));
  fixture.pool.respond("admit", { type: "external" });
  fixture.tick();
  fixture.store.cancel(SESSION, 99, 1, fixture.nowMs);
  let attempts = 0;
  for (; fixture.open.includes("admit") && attempts < 100; attempts++) {
    fixture.pool.completeVoidJobs();
    fixture.pool.respond("admit", { type: "external" });
    fixture.tick();
  }
  ok(attempts <= 4, `${attempts} attempts before the first retry`);
});

Deno.test("a multi-name waiter backs off between attempts, whatever mode waited before it", () => {
  const modes = MODES.filter((mode) => mode !== "NL");
  for (const [earlierMode, mode] of modes.flatMap((one) => modes.map((other) => [one, other] as const))) {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over: "nfs" });
    fixture.daemon({ over: "nfs" }).grant(1, "EX");
    daemon.wait(1, earlierMode, { session: SESSION });
    daemon.store.cancel(SESSION, 2, 1, fixture.nowMs);
    daemon.store.acquire(
      { session: SESSION, request: 3, names: ["x", "y"], mode, waitMs: Infinity },
      fixture.nowMs,
    );
    // The clock is frozen, so a waiter that backs off soon leaves the worker idle.
    for (let round = 0; daemon.pool?.work(); round++) {
      ok(round < 10, `${mode} after ${earlierMode}`);
      daemon.store.tick(fixture.nowMs);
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
      { account: "unauthenticated", isAuthentic: () => false },
      () => {},
    ),
};

for (const [what, send] of Object.entries(FLOODS)) {
  Deno.test(`[P-86] on NFS backpressure bounds how long a grant waits behind pipelined ${what} requests`, () => {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over: "nfs", saves: true });
    daemon.grant(1, "EX");
    // With the worker stopped, one session floods until it is paused. Another then requests a lock.
    daemon.pool!.cutOff = true;
    let request = 1;
    while (request < 299 && !daemon.store.backlogOf(SESSION)) {
      send(daemon.store, { session: SESSION, request: ++request });
    }
    daemon.wait(1, "EX", { session: "polite", name: "polite", graceMs: 5_000 });
    daemon.pool!.cutOff = false;
    for (let step = 0; step < 100; step++) {
      daemon.pool!.work(1);
      daemon.store.tick(0);
    }
    ok(daemon.holds(1, "polite"));
    daemon.work();
    const responses = daemon.effects.filter((one) => one.type !== "refused" && one.session === SESSION);
    equal(responses.length, what === "resume" ? 1 : request);
  });
}

Deno.test("[P-86] [I-11] on NFS, a session with thousands of queries is paused, and timed-out queries are dropped", async () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ over: "nfs" });
  const { store, pool } = daemon;
  daemon.grant(1, "EX");
  daemon.grant(1, "EX", { session: "polite", name: "polite" });
  for (let request = 2; !store.backlogOf(SESSION); request++) {
    ok(request < 10_000);
    store.verify({ session: SESSION, request, lock: 1 }, 0);
  }
  equal(store.backlogOf("polite" as SessionId), undefined);
  const backlog = store.backlogOf(SESSION);
  // The queued queries time out before the worker runs.
  fixture.nowMs += 1_000;
  daemon.work();
  await backlog;
  ok(pool!.performed.filter(({ op }) => op === "verify").length < 10);
  ok(daemon.holds(1));
});

for (const what of ["list", "acquire"]) {
  Deno.test(`[P-86] on NFS a session that was paused for ${what} requests is read again in an outage`, async () => {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over: "nfs", saves: true });
    daemon.grant(1, "EX");
    daemon.pool!.cutOff = true;
    for (let request = 2; request < 100; request++) {
      FLOODS[what]!(daemon.store, { session: SESSION, request });
    }
    const backlog = daemon.store.backlogOf(SESSION);
    ok(backlog);
    // After a second without a result, the store treats the delay as an outage.
    daemon.store.tick(fixture.nowMs += 1_000);
    await backlog;
    equal(daemon.store.backlogOf(SESSION), undefined);
  });
}

Deno.test("[P-60] on NFS the responses to reads wait while the connection is congested", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ over: "nfs", saves: true });
  daemon.store.openSession(SESSION);
  // One unread response is enough to congest the connection.
  daemon.store.isCongested = () => daemon.effects.length > 0;
  for (const request of [1, 2]) daemon.store.list(SESSION, request, LIST);
  daemon.work();
  equal(daemon.effects.splice(0).length, 1);
  fixture.pass(10);
  equal(daemon.effects.length, 1);
});

Deno.test("on NFS, shutdown completes queued releases", async () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ over: "nfs" }), fixture.daemon({ over: "nfs" })];
  for (let lock = 1; lock < 10; lock++) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.store.endSession(SESSION, 0);
  await one.store.close();
  for (let lock = 1; lock < 10; lock++) other.grant(lock, "EX", { name: `n${lock}` });
});

/** Runs the given number of worker operations, each taking `ms`. */
function perform(fixture: StoreFixture, daemon: FixtureDaemon, count: number, ms = 0): void {
  daemon.pool!.cutOff = false;
  for (let step = 0; step < count; step++) {
    daemon.pool!.work(1);
    daemon.store.tick(fixture.nowMs += ms);
  }
}

Deno.test("[I-18] [P-86] on NFS a resume does not wait for the requests of a hundred other clients", () => {
  using fixture = new StoreFixture();
  const [one, other] = [
    fixture.daemon({ over: "nfs", saves: true }),
    fixture.daemon({ over: "nfs", saves: true }),
  ];
  for (let lock = 1; lock <= 10; lock++) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.kill();
  other.pool!.cutOff = true;
  for (let index = 0; index < 100; index++) {
    other.wait(1, "CR", { session: `s${index}`, account: `${index}` });
  }
  other.adopt();
  // Fifty operations are too few to serve the hundred earlier requests first.
  perform(fixture, other, 50);
  equal(other.store.countsOf(SESSION).locks, 10);
});

Deno.test("[I-14] [P-86] on NFS a release does not wait for a session that has shared the name", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ over: "nfs" });
  daemon.grant(1, "PR", { session: "polite" });
  daemon.grant(1, "EX", { name: "own" });
  // The default session shares x briefly, and then floods the worker with writes to another name.
  daemon.grant(2, "PR");
  daemon.release(2);
  for (let request = 3; request < 300; request++) FLOODS.set!(daemon.store, { session: SESSION, request });
  daemon.store.endSession("polite" as SessionId, 0);
  perform(fixture, daemon, 10);
  fixture.daemon({ over: "nfs" }).grant(1, "EX");
});

for (const end of ["session", "daemon"]) {
  Deno.test(`[P-86] on NFS only the last value of a session's backlog is written when the ${end} ends`, async () => {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over: "nfs" });
    daemon.grant(1, "EX");
    // Queue 150 value writes and 150 acquires without running the worker.
    for (let request = 2; request <= 300; request += 2) {
      daemon.store.setValue({ session: SESSION, request, lock: 1, value: `${request}` });
      FLOODS.acquire!(daemon.store, { session: SESSION, request: request + 1 });
    }
    if (end === "session") daemon.end();
    else await daemon.store.close();
    ok(daemon.pool!.performed.filter(({ op }) => op === "value" || op === "admit").length < 10);
    const next = fixture.daemon({ over: "nfs" });
    next.grant(1, "EX");
    equal(next.grants()[0]?.value?.text, "300");
  });
}

Deno.test("[I-6] [P-86] on NFS, a client with too many names to heartbeat does not cost others their locks", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ over: "nfs" });
  for (let lock = 1; lock < 700; lock++) daemon.grant(lock, "CR", { name: `n${lock}` });
  daemon.grant(1, "EX", { session: "polite", account: "polite" });
  fixture.pass(1_000);
  // At 400 ms per operation, the heartbeats cannot cover all 700 locks in time.
  perform(fixture, daemon, 25, 400);
  ok(daemon.store.countsOf(SESSION).locks < 699);
  ok(daemon.holds(1, "polite"));
});

Deno.test("[I-6] [P-86] on NFS, many single-lock sessions keep their locks alongside a session with hundreds", () => {
  for (const account of ["", "other"]) {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over: "nfs" });
    for (let lock = 1; lock <= 350; lock++) daemon.grant(lock, "CR", { name: `n${lock}` });
    for (let index = 0; index < 50; index++) {
      daemon.grant(1, "CR", { name: `m${index}`, session: `s${index}`, account });
    }
    fixture.pass(1_000);
    // Each operation takes 10 ms, and a heartbeat takes 10 ms per lock.
    while (fixture.nowMs < 30_000) {
      const last = daemon.pool!.work(1) ? daemon.pool!.performed.at(-1) : undefined;
      daemon.store.tick(fixture.nowMs += 10 * (last?.op === "heartbeat" ? last.descriptors.length : 1));
    }
    equal(daemon.store.lockCount, 400);
  }
});

Deno.test("[I-18] [P-18] on NFS, a slow resume keeps its earliest locks and reports a shorter validity", () => {
  using fixture = new StoreFixture();
  const [one, other] = [
    fixture.daemon({ over: "nfs", saves: true }),
    fixture.daemon({ over: "nfs", saves: true }),
  ];
  fixture.pass(1);
  for (const lock of [1, 2]) one.grant(lock, "EX", { name: `n${lock}`, graceMs: 5_000 });
  one.kill();
  other.store.adoptSession(SESSION, { isAuthentic: () => true }, () => {});
  // The first lock is restored at once, and the second takes 4 s.
  perform(fixture, other, 3);
  perform(fixture, other, 1, 4_000);
  equal(other.store.countsOf(SESSION).locks, 2);
  equal(other.store.validForMs(SESSION, fixture.nowMs), NFS_LEASE_TIMING.validMs - 4_000);
});

Deno.test("[I-18] on NFS, a name locked by another program does not make a resume's other locks expire", () => {
  using fixture = new StoreFixture();
  const [one, other] = [
    fixture.daemon({ over: "nfs", saves: true }),
    fixture.daemon({ over: "nfs", saves: true }),
  ];
  one.grant(1, "EX", { graceMs: 5_000 });
  one.store.acquire({ session: SESSION, request: 2, names: ["job"], mode: "EX", waitMs: 0, ttlMs: 2_000 }, 0);
  one.work();
  one.kill();
  // Another program locks x. The resume must give up on x before the TTL of "job" runs out.
  const { calls } = fixture.daemon({ over: "nfs" });
  calls.tryLock(calls.open(fixture.path("x.lck"), "existing"), LOCK_WRITE, 0, LOCK_TO_END);
  other.adopt();
  fixture.pass(1_000);
  deepEqual([other.holds(1), other.holds(2)], [false, true]);
});

Deno.test("[I-18] on NFS, concurrent resumes are batched and each session is restored once", () => {
  using fixture = new StoreFixture();
  const start = () => fixture.daemon({ over: "nfs", saves: true });
  const [one, other, third] = [start(), start(), start()];
  const ids = Array.from({ length: 100 }, (_, index) => `s${index}` as SessionId);
  for (const session of ids) one.grant(1, "EX", { session, name: session, graceMs: 5_000 });
  one.kill();
  const resumeAt = (daemon: FixtureDaemon, unproven?: string) => {
    const resumed: string[] = [];
    for (const id of ids) {
      const requester = { account: id, isAuthentic: () => id !== unproven };
      daemon.store.adoptSession(id, requester, (adopted) => adopted && resumed.push(id));
    }
    daemon.work();
    equal(daemon.store.lockCount, resumed.length);
    return resumed;
  };
  // Session s7 fails authentication here, so it is the only one left for the third daemon.
  deepEqual(resumeAt(other, "s7"), ids.filter((id) => id !== "s7"));
  equal(other.pool!.performed.filter(({ op }) => op === "find").length, 5, "the lookups are batched");
  deepEqual(resumeAt(third), ["s7"]);
});

Deno.test("on NFS, a try-lock on a free name that times out in the queue is not BUSY", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ over: "nfs" });
  daemon.pool!.cutOff = true;
  for (let id = 1; id <= 100; id++) daemon.acquire(id, "EX", { name: `n${id}` });
  // The worker makes steady progress, but completes only 30 operations in 1.5 s.
  perform(fixture, daemon, 30, 50);
  daemon.timers.run(fixture.nowMs);
  ok(daemon.store.available);
  const codes = daemon.effects.flatMap((effect) => effect.type === "refused" ? effect.code : []);
  deepEqual(new Set(codes), new Set(["STORE_UNAVAILABLE"]));
});
