/**
 * Tests `Lock` against a scripted server: release, loss, disposal, conversion and values.
 *
 * @module
 */
import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { inspect } from "node:util";
import { LockBusyError, LockError, LockLostError } from "../../../client/typescript/errors.ts";
import type { Lock } from "../../../client/typescript/lock.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { grantedLock, openClient, openLock, settle, stateOf } from "./scripted_server.ts";

Deno.test("Lock.release is idempotent and sends one request", async () => {
  const { server, lock } = await openLock();
  const releases = [lock.release(), lock.release(), lock[Symbol.asyncDispose]()];
  const release = server.take("release");
  equal(release.lock, lock.id);
  equal(server.received.length, 0);
  equal(lock.held, false);
  equal(await stateOf(releases[0]!), "pending");
  server.deliver({ id: release.id, ok: true, lock: lock.id });
  await Promise.all(releases);
  await lock.release();
  equal(server.received.length, 0);
  equal(lock.signal.aborted, false);
});

Deno.test("Lock.release succeeds when the lock is not held any more", async () => {
  const { server, lock } = await openLock();
  const releasing = lock.release();
  server.refuse(server.take("release").id, "NOT_HELD");
  await releasing;
});

Deno.test("Lock.release reports a loss on a disconnect without a grace period", async () => {
  const { server, lock } = await openLock();
  const releasing = lock.release();
  server.disconnect();
  await rejects(releasing, (error) => error instanceof LockLostError && error.reason === "session");
  ok(lock.signal.aborted);
});

Deno.test("Lock.release succeeds on a close before the response or a disconnect after it", async () => {
  const { client, lock } = await openLock();
  const releasing = lock.release();
  await client.close();
  await releasing;
  equal(lock.signal.aborted, false);
  const other = await openLock();
  const confirmed = other.lock.release();
  other.server.deliver({ id: other.server.take("release").id, ok: true, lock: other.lock.id });
  other.server.disconnect();
  await confirmed;
  equal(other.lock.signal.aborted, false);
});

Deno.test("[I-12] Lock is not held after a failed release, which can be retried", async () => {
  const { server, lock } = await openLock();
  const releasing = lock.release();
  server.refuse(server.take("release").id, "STORE_UNAVAILABLE");
  await rejects(releasing, { code: "STORE_UNAVAILABLE" });
  deepEqual([lock.held, lock.remaining()], [false, 0]);
  throws(() => lock.assertHeld(), { code: "NOT_HELD" });
  const again = lock.release();
  server.deliver({ id: server.take("release").id, ok: true, lock: lock.id });
  await again;
  await lock.release();
  equal(server.received.length, 0);
});

Deno.test("Lock.signal aborts when a lost push comes", async () => {
  const { server, lock } = await openLock("a/b");
  server.deliver({ push: "lost", lock: lock.id, name: lock.name, token: lock.token, reason: "broken" });
  equal(lock.held, false);
  const { reason } = lock.signal;
  ok(reason instanceof LockLostError);
  equal(reason.code, "NOT_HELD");
  equal(reason.lockName, "a/b");
  equal(reason.token, lock.token);
  equal(reason.reason, "broken");
});

Deno.test("Lock.signal aborts if the lost push arrives together with the grant", async () => {
  const { client, server } = await openLock();
  const acquiring = client.acquire("b");
  const request = server.take("acquire");
  server.grant(request, 9);
  server.deliver({ push: "lost", lock: request.id, name: "b", token: 9, reason: "store" });
  const lock = await acquiring;
  equal(lock.held, false);
  ok(lock.signal.aborted);
});

Deno.test("Lock.release is rejected with LockLostError after a loss, and disposal is silent", async () => {
  const { server, lock } = await openLock();
  server.disconnect();
  ok(lock.signal.reason instanceof LockLostError);
  equal(lock.signal.reason.reason, "session");
  await rejects(lock.release(), LockLostError);
  await lock[Symbol.asyncDispose]();
});

for (const reason of ["broken", "store", "expired", "max-hold"] as const) {
  const isLost = reason === "broken" || reason === "store";
  Deno.test(`Lock.release racing a loss (${reason}) ${isLost ? "reports the loss" : "succeeds"}`, async () => {
    const { server, lock } = await openLock();
    const releasing = lock.release();
    const release = server.take("release");
    server.lose(lock, reason);
    server.refuse(release.id, "NOT_HELD");
    if (isLost) await rejects(releasing, (error) => error === lock.signal.reason);
    else await releasing;
    equal(lock.signal.aborted, isLost);
  });
}

Deno.test("Lock disposal never masks the body's error", async () => {
  const { server, lock } = await openLock();
  const work = async () => {
    await using _lock = lock;
    await Promise.resolve();
    throw new Error("body");
  };
  const working = work();
  await settle();
  server.refuse(server.take("release").id, "INTERNAL");
  await rejects(working, { message: "body" });
});

Deno.test("An unawaited Lock.release causes no unhandled rejection", async () => {
  const { server, lock } = await openLock();
  const unhandled: unknown[] = [];
  const onUnhandled = (event: PromiseRejectionEvent) => {
    event.preventDefault();
    unhandled.push(event.reason);
  };
  globalThis.addEventListener("unhandledrejection", onUnhandled);
  try {
    server.disconnect();
    void lock.release();
    // Unhandled rejections are reported in a later event loop iteration.
    await new Promise((resolve) => setTimeout(resolve, 0));
    equal(unhandled.length, 0);
  } finally {
    globalThis.removeEventListener("unhandledrejection", onUnhandled);
  }
});

Deno.test("Lock.toJSON returns the fields for logging", async () => {
  const { server, lock } = await openLock();
  const { name, mode, token, guarantee } = lock;
  const logged = () => JSON.parse(JSON.stringify({ lock })).lock;
  deepEqual(logged(), { names: [name], mode, token, guarantee, held: true });
  const releasing = lock.release();
  server.deliver({ id: server.take("release").id, ok: true, lock: lock.id });
  await releasing;
  equal(logged().held, false);
});

Deno.test("Lock shows its name, mode and token on a console, and whether it is held", async () => {
  const { lock } = await openLock("a");
  const shown = `Lock { name: "a", mode: "EX", token: ${lock.token}, held: true }`;
  equal(Deno.inspect(lock), shown);
  equal(inspect(lock), shown.replaceAll('"', "'"));
  equal(Deno.inspect([lock]), `[ ${shown} ]`);
  // Chai 4 and Vitest 3 omit the `inspect` argument.
  const custom = Reflect.get(lock, inspect.custom) as (depth: number, options: object) => string;
  match(custom.call(lock, 2, {}), /^Lock \{"name":"a","mode":"EX","token":\d+,"held":true\}$/);
});

const party: Party = { session: "s2", request: 2, mode: "PR", since: 1, owner: "job" };

Deno.test("[P-38] Lock.convert updates the mode and token", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const converting = lock.convert("exclusive", { wait: 5 });
  const { id, ...fields } = server.take("convert");
  deepEqual(fields, { op: "convert", lock: lock.id, mode: "EX", wait: 5 });
  equal(lock.mode, "PR");
  server.deliver({ id, ok: true, lock: lock.id, mode: "EX", token: 999 });
  equal(lock.mode, "EX");
  await converting;
  deepEqual([lock.token, lock.tokens.get("a")], [999, 999]);
});

Deno.test("[P-38] Lock.convert keeps the old mode if rejected", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const { token } = lock;
  const late = lock.convert("EX", { wait: 5 });
  server.refuse(server.take("convert").id, "TIMEOUT", { blockedBy: [party] });
  await rejects(late, (error) => error instanceof LockBusyError && error.blockedBy.length === 1);
  const stuck = lock.convert("EX");
  const cycle = [{ ...party, name: "a" }, { ...party, session: "s1", name: "a" }];
  server.refuse(server.take("convert").id, "DEADLOCK", { cycle });
  await rejects(stuck, (error) => {
    ok(error instanceof LockError);
    deepEqual([error.code, error.cycle, error.blockedBy], ["DEADLOCK", cycle, []]);
    return true;
  });
  deepEqual([lock.held, lock.mode, lock.token], [true, "PR", token]);
});

Deno.test("Lock.convert rejects on abort once the cancel is confirmed", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const controller = new AbortController();
  const converting = lock.convert("EX", { signal: controller.signal });
  const { id } = server.take("convert");
  controller.abort(new Error("enough"));
  await settle();
  const cancel = server.take("cancel");
  equal(cancel.request, id);
  server.refuse(id, "CANCELLED");
  equal(await stateOf(converting), "pending");
  server.deliver({ id: cancel.id, ok: true, request: id, was: "waiting" });
  await rejects(converting, { message: "enough" });
  deepEqual([lock.held, lock.mode], [true, "PR"]);
});

Deno.test("Lock.convert succeeds if it completed before the abort", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const controller = new AbortController();
  const converting = lock.convert("EX", { signal: controller.signal });
  const { id } = server.take("convert");
  controller.abort(new Error("enough"));
  await settle();
  server.deliver({ id, ok: true, lock: lock.id, mode: "EX", token: 999 });
  server.deliver({ id: server.take("cancel").id, ok: true, request: id, was: "ended" });
  await converting;
  equal(lock.mode, "EX");
});

Deno.test("Lock.convert with an aborted signal sends nothing", async () => {
  const { server, lock } = await openLock();
  await rejects(lock.convert("PR", { signal: AbortSignal.abort(new Error("no")) }), { message: "no" });
  await rejects(lock.convert("ex" as "EX"), { code: "BAD_REQUEST" });
  equal(server.received.length, 0);
});

Deno.test("Lock.convert reports a loss that immediately follows the grant", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const converting = lock.convert("EX");
  server.deliver({ id: server.take("convert").id, ok: true, lock: lock.id, mode: "EX", token: 999 });
  server.lose(lock, "expired");
  await rejects(converting, LockLostError);
});

Deno.test("Lock.convert reports a lost lock", async () => {
  const { server, lock } = await openLock("a", { mode: "PR" });
  const converting = lock.convert("EX");
  const { id } = server.take("convert");
  server.lose(lock, "broken");
  server.refuse(id, "NOT_HELD");
  await rejects(converting, (error) => error instanceof LockLostError && error.reason === "broken");
});

Deno.test("Pending lock operations reject with LockLostError on a disconnect", async () => {
  const { server, lock } = await openLock();
  const pending = [lock.renew(), lock.setValue("x"), lock.convert("PR")];
  const verified = lock.verify();
  server.disconnect();
  for (const result of await Promise.allSettled(pending)) {
    ok(result.status === "rejected" && result.reason instanceof LockLostError, inspect(result));
  }
  equal(await verified, false);
});

Deno.test("Lock methods reject a released lock", async () => {
  const { server, lock } = await openLock();
  lock.assertHeld();
  const releasing = lock.release();
  server.deliver({ id: server.take("release").id, ok: true, lock: lock.id });
  await releasing;
  throws(() => lock.assertHeld(), { name: "LockError", code: "NOT_HELD" });
  await rejects(lock.convert("PR"), { code: "NOT_HELD" });
  await rejects(lock.renew(), { code: "NOT_HELD" });
  equal(lock.remaining(), 0);
  equal(server.received.length, 0);
});

Deno.test("[P-32] Client.acquire returns one lock with a token per name", async () => {
  const { client, server } = await openClient();
  const acquiring = client.tryAcquire(["b", "a"], { mode: "PW" });
  const request = server.take("acquire");
  deepEqual([request.names, request.mode, request.wait], [["b", "a"], "PW", 0]);
  server.grant(request, 7);
  const lock = (await acquiring)!;
  deepEqual([lock.name, lock.token, lock.names], ["a", 7, ["a", "b"]]);
  deepEqual([...lock.tokens], [["a", 7], ["b", 8]]);
  await rejects(client.acquire([]), { code: "BAD_REQUEST" });
  await rejects(client.acquire(["a", ""]), { code: "BAD_REQUEST" });
});

Deno.test("Client.acquire sends owner, labels, durations and yield", async () => {
  const { client, server } = await openClient();
  const labels = { team: "billing" };
  void client.acquire("a", { owner: "o", labels, ttl: 1_000, maxHold: 2_000, onYield: () => {} });
  const { owner, labels: sent, ttl, maxHold, yield: requestsYield } = server.take("acquire");
  deepEqual([owner, sent, ttl, maxHold, requestsYield], ["o", labels, 1_000, 2_000, true]);
  void client.acquire("a");
  equal(server.take("acquire").yield, undefined);
});

Deno.test("[P-33] Client.owner returns a view whose requests share an owner", async () => {
  const { client, server } = await openClient();
  const job = client.owner("job-7");
  void job.acquire("a");
  void job.tryAcquire("b", { mode: "PR" });
  void job.request("c", () => {});
  void job.acquire("d", { owner: "step-1" });
  void client.acquire("e");
  const owners = [1, 2, 3, 4, 5].map(() => server.take("acquire").owner);
  deepEqual(owners, ["job-7", "job-7", "job-7", "step-1", undefined]);
  await rejects(client.owner("").acquire("a"), { code: "BAD_REQUEST" });
});

Deno.test("[P-44] Client.break returns the affected holders", async () => {
  const { client, server } = await openClient();
  const breaking = client.break("a", { token: 7, reason: "host is gone" });
  const { id, ...request } = server.take("break");
  deepEqual(request, { op: "break", name: "a", token: 7, reason: "host is gone" });
  server.deliver({ id, ok: true, broken: [party] });
  deepEqual(await breaking, [party]);
  const late = client.break("a", { token: 7, reason: "again" });
  server.refuse(server.take("break").id, "STALE_TOKEN");
  await rejects(late, { code: "STALE_TOKEN" });
  await rejects(client.break("a", { token: 7, reason: "" }), { code: "BAD_REQUEST" });
});

Deno.test("[P-44] Client.break continues in batches but stops at newer locks", async () => {
  const { client, server } = await openClient({}, undefined, { now: 5_000 });
  const breaking = client.break("a", { token: 7, reason: "too many" });
  for (let batch = 0; batch < 2; batch++) {
    server.deliver({ id: server.take("break").id, ok: true, broken: Array(1_000).fill(party) });
    await settle();
  }
  server.refuse(server.take("break").id, "NOT_HELD");
  equal((await breaking).length, 2_000);
  const again = client.break("a", { token: 7, reason: "they come back" });
  const later = { ...party, since: 5_001 };
  server.deliver({ id: server.take("break").id, ok: true, broken: Array(1_000).fill(later) });
  equal(await stateOf(again), "fulfilled");
});

Deno.test("[P-47] Administrator.kick validates its request before sending", async () => {
  const { client: { administrator }, server } = await openClient();
  for (const reason of ["", "x".repeat(100_000)]) {
    await rejects(administrator.kick("s2", reason), { code: "BAD_REQUEST" });
  }
  equal(server.received.length, 0);
});

Deno.test("[P-53] onYield receives the waiter, even if the notice arrives with the grant", async () => {
  const { client, server, clock } = await openClient();
  const notices: unknown[] = [];
  const onYield = (lock: Lock, by: Party) => notices.push([lock.id, by]);
  const acquiring = client.acquire("a", { onYield });
  const request = server.take("acquire");
  server.grant(request);
  server.deliver({ push: "yield", lock: request.id, name: "a", by: party });
  const lock = await acquiring;
  await clock.advance(0);
  deepEqual(notices, [[lock.id, party]]);
  void lock.release();
  server.deliver({ push: "yield", lock: request.id, name: "a", by: party });
  await settle();
  equal(notices.length, 1);
});

Deno.test("[P-53] onYield is deferred until acquire returns a late grant", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { ttl: 3_000, onYield: (lock) => void lock.release() });
  const request = server.take("acquire");
  await clock.advance(2_000);
  server.grant(request);
  server.deliver({ push: "yield", lock: request.id, name: "a", by: party });
  await clock.advance(0);
  await settle();
  server.deliver({ id: server.take("renew").id, ok: true, lock: request.id });
  ok((await acquiring).held);
  await clock.advance(0);
  equal(server.take("release").lock, request.id);
});

Deno.test("[P-59] Lock.values contains the stored value of each name", async () => {
  const { server, client } = await openClient();
  const pending = client.acquire(["a", "b"]);
  const { id } = server.take("acquire");
  const value = { text: "page 7", valid: false };
  const all = [{ name: "a", token: 5 }, { name: "b", token: 6, value }];
  server.deliver({ id, ok: true, lock: id, name: "a", mode: "EX", token: 5, guarantee: "local", all });
  const lock = await pending;
  equal(lock.value, undefined);
  deepEqual([...lock.values], [["b", value]]);
});

Deno.test("[P-59] Lock.setValue stores a string, and rejects if the lock is gone", async () => {
  const { server, lock } = await openLock("a");
  const setting = lock.setValue("page 7");
  const { id, ...fields } = server.take("set");
  deepEqual(fields, { op: "set", lock: lock.id, value: "page 7" });
  server.deliver({ id, ok: true, lock: lock.id });
  await setting;
  server.deliver({ push: "lost", lock: lock.id, name: "a", token: lock.token, reason: "broken" });
  await rejects(lock.setValue("page 8"), LockLostError);
});

Deno.test("[P-101] Client.once retries recording completion while the store is unavailable", async () => {
  const { client, clock, server } = await openClient();
  const working = client.once("nightly", { every: "20h" }, () => "report");
  server.deliver({ id: server.take("jobPeriod").id, ok: true, due: 0, next: 1, wait: 3_600_000 });
  await settle();
  server.grant(server.take("acquire"), 9);
  await settle();
  server.deliver({ id: server.take("startJob").id, ok: true, run: true, due: 0, next: 1 });
  await settle();
  server.refuse(server.take("finishJob").id, "STORE_UNAVAILABLE");
  await settle();
  equal(await stateOf(working), "pending");
  await clock.advance(1_000);
  const { id, lock, outcome } = server.take("finishJob");
  equal(outcome, "succeeded");
  server.deliver({ id, ok: true, lock });
  await settle();
  server.deliver({ id: server.take("release").id, ok: true, lock });
  deepEqual(await working, { ran: true, result: "report" });
});

Deno.test("[P-58] Lock.verify returns whether the server holds the lock", async () => {
  const { server, lock } = await openLock("a");
  const verifying = lock.verify();
  const { id, ...fields } = server.take("verify");
  deepEqual(fields, { op: "verify", lock: lock.id });
  server.deliver({ id, ok: true, lock: lock.id, token: lock.token });
  equal(await verifying, true);
  const again = lock.verify();
  server.deliver({ push: "lost", lock: lock.id, name: "a", token: lock.token, reason: "store" });
  server.refuse(server.take("verify").id, "NOT_HELD");
  equal(await again, false);
  equal(await lock.verify(), false);
});

Deno.test("Lock.verify does not treat a server error as a loss", async () => {
  const { server, clock, lock } = await openLock("a");
  const verifying = lock.verify();
  await clock.advance(30_000);
  server.refuse(server.take("verify").id, "STORE_UNAVAILABLE");
  await rejects(verifying, (error) => error instanceof LockError && error.code === "STORE_UNAVAILABLE");
  equal(lock.held, true);
});

for (const isHeld of [true, false]) {
  Deno.test(`Lock.verify waits for a slow store and returns ${isHeld}`, async () => {
    const { server, clock, lock } = await openLock("a");
    const verifying = lock.verify();
    server.refuse(server.take("verify").id, "STORE_UNAVAILABLE");
    equal(await stateOf(verifying), "pending");
    if (!isHeld) {
      server.deliver({ push: "lost", lock: lock.id, name: "a", token: lock.token, reason: "store" });
    }
    await clock.advance(500);
    if (isHeld) server.deliver({ id: server.take("verify").id, ok: true, lock: lock.id, token: lock.token });
    equal(await verifying, isHeld);
  });
}

Deno.test("[P-18] Lock is released after its validity has expired, even if a sharer hangs", async () => {
  const opened = await openClient({}, ["distrilock://one"], { validFor: 9_000 });
  const { client, server, clock } = opened;
  const within = await grantedLock(opened, "a");
  const mayFinish = Promise.withResolvers<void>();
  const sharer = client.request("a", { within }, () => mayFinish.promise);

  await clock.advance(11_000);

  ok(server.received.some(({ op }) => op === "release"));
  mayFinish.resolve();
  await rejects(sharer, LockLostError);
});
