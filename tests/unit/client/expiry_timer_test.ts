/**
 * Tests client-side lock expiry. A 30 s TTL has a 1.5 s safety margin: 2% for clock drift and 3% for the
 * holder to stop.
 *
 * @module
 */
import { deepEqual, equal, ok, rejects, throws } from "node:assert/strict";
import { LockLostError } from "../../../client/typescript/errors.ts";
import { ExpiryTimer } from "../../../client/typescript/expiry_timer.ts";
import type { Lock } from "../../../client/typescript/lock.ts";
import { ManualClientClock } from "./manual_clock.ts";
import { openClient, openLock, settle, stateOf } from "./scripted_server.ts";

const EXPIRES = 1_763_724_630_123;

Deno.test("[P-43] Lock is renewed after each third of its TTL", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(9_999);
  equal(server.received.length, 0);
  await clock.advance(1);
  const first = server.take("renew");
  deepEqual([first.lock, first.ttl], [lock.id, undefined]);
  server.deliver({ id: first.id, ok: true, lock: lock.id, expires: EXPIRES });
  await settle();
  equal(lock.expires, EXPIRES);
  equal(lock.remaining(), 28_500);
  await clock.advance(9_999);
  equal(server.received.length, 0);
  await clock.advance(1);
  server.take("renew");
});

Deno.test("Lock.signal aborts before expiry if renewals get no response", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(28_499);
  server.take("renew");
  equal(server.received.length, 0, "only one renewal is in flight");
  ok(!lock.signal.aborted);
  equal(lock.remaining(), 1);
  await clock.advance(1);
  const { reason } = lock.signal;
  ok(reason instanceof LockLostError);
  deepEqual([reason.reason, reason.code, lock.held, lock.remaining()], ["expired", "NOT_HELD", false, 0]);
  equal(clock.timers, 0);
  throws(() => lock.assertHeld(), reason);
  await rejects(lock.renew(), reason);
  await rejects(lock.convert("PR"), reason);
});

Deno.test("Lock.release in the abort listener of a locally expired lock reaches the server", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, renew: false });
  let releasing: Promise<void> | undefined;
  lock.signal.addEventListener("abort", () => releasing = lock.release());
  await clock.advance(28_500);
  const { id } = server.take("release");
  server.deliver({ id, ok: true, lock: lock.id });
  await rejects(releasing!, LockLostError);
});

Deno.test("Lock TTL counts from when the renewal was sent", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(10_000);
  const { id } = server.take("renew");
  await clock.advance(8_000);
  server.deliver({ id, ok: true, lock: lock.id });
  await settle();
  equal(lock.remaining(), 20_500);
});

Deno.test("Lock.held detects expiry before a delayed timer fires", async () => {
  const { clock, lock } = await openLock("a", { ttl: 30_000 });
  clock.stall(60_000);
  equal(lock.remaining(), 0);
  equal(lock.held, false);
  ok(lock.signal.aborted);
});

Deno.test("Lock survives a renewal response that the client reads late", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(20_000);
  const { id } = server.take("renew");
  clock.stall(9_000);
  server.deliver({ id, ok: true, lock: lock.id });
  await settle();
  ok(lock.held);
  equal(lock.remaining(), 9_500);
});

Deno.test("Lock retries a renewal after a transient error", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(10_000);
  server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
  await clock.advance(10_000);
  server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
  await clock.advance(8_500);
  ok(lock.signal.reason instanceof LockLostError);
  equal((lock.signal.reason.cause as { code: string }).code, "STORE_UNAVAILABLE");
});

Deno.test("[P-43] Lock is lost if a renewal returns NOT_HELD", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  await clock.advance(10_000);
  server.refuse(server.take("renew").id, "NOT_HELD");
  await settle();
  ok(lock.signal.reason instanceof LockLostError);
  equal(clock.timers, 0);
});

Deno.test("Lock with renew: false is renewed only manually", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, renew: false });
  await clock.advance(15_000);
  equal(server.received.length, 0);
  const renewing = lock.renew(60_000);
  const { id, ttl } = server.take("renew");
  equal(ttl, 60_000);
  server.deliver({ id, ok: true, lock: lock.id, expires: EXPIRES });
  await renewing;
  equal(lock.remaining(), 57_800);
  await clock.advance(57_800);
  ok(lock.signal.aborted);
  equal(server.received.length, 0);
});

Deno.test("Lock.renew applies a shorter TTL before the response", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, renew: false });
  await clock.advance(1_000);
  const renewing = lock.renew(1_000);
  equal(lock.remaining(), 950);
  server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
  await rejects(renewing, { code: "STORE_UNAVAILABLE" });
  // The renewal may still have taken effect.
  equal(lock.remaining(), 950);
  const bad = lock.renew(-5);
  ok(lock.held);
  await rejects(bad, { code: "BAD_REQUEST" });
  const again = lock.renew(1_000);
  server.deliver({ id: server.take("renew").id, ok: true, lock: lock.id });
  await again;
  await clock.advance(950);
  ok(lock.signal.aborted);
});

Deno.test("[P-43] [I-12] Lock uses the shorter TTL after STORE_UNAVAILABLE", async () => {
  for (const [ttl, newTtl] of [[30_000, 3_000], [undefined, 3_000], [3_000, 30_000]] as const) {
    const { server, clock, lock } = await openLock("a", ttl === undefined ? {} : { ttl });
    const renewing = lock.renew(newTtl);
    server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
    await rejects(renewing, { code: "STORE_UNAVAILABLE" });
    await clock.advance(1_000);
    server.deliver({ id: server.take("renew").id, ok: true, lock: lock.id });
    await settle();
    equal(lock.remaining(), 2_850);
  }
});

Deno.test("[P-35] Lock expires shortly before maxHold despite renewals", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, maxHold: 40_000 });
  for (let third = 1; third <= 3; third++) {
    await clock.advance(10_000);
    server.deliver({ id: server.take("renew").id, ok: true, lock: lock.id });
    await settle();
  }
  equal(lock.remaining(), 8_200);
  await clock.advance(8_200);
  ok(lock.signal.reason instanceof LockLostError);
  equal(lock.signal.reason.reason, "max-hold");
});

Deno.test("Lock without ttl or maxHold never expires and sets no timer", async () => {
  const { clock, lock } = await openLock();
  equal(lock.remaining(), Infinity);
  equal(lock.expires, undefined);
  equal(clock.timers, 0);
});

Deno.test("onExpiring fires once when a third of the TTL remains", async () => {
  const warned: Lock[] = [];
  const onExpiring = (lock: Lock) => warned.push(lock);
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, onExpiring });
  await clock.advance(19_999);
  equal(warned.length, 0);
  await clock.advance(1);
  deepEqual(warned, [lock]);
  server.deliver({ push: "expiring", lock: lock.id, expiresIn: 9_000 });
  await settle();
  equal(warned.length, 1);
  server.deliver({ id: server.take("renew").id, ok: true, lock: lock.id });
  await settle();
  // The renewal was sent 20 s ago, so the next is due immediately.
  await clock.advance(0);
  server.deliver({ id: server.take("renew").id, ok: true, lock: lock.id });
  await clock.advance(19_999);
  equal(warned.length, 1);
});

Deno.test("[P-52] onExpiring fires on an expiring push", async () => {
  let warnings = 0;
  const onExpiring = () => warnings++;
  const { server, clock, lock } = await openLock("a", { maxHold: 30_000, onExpiring });
  clock.stall(15_000);
  server.deliver({ push: "expiring", lock: lock.id, expiresIn: 10_000 });
  server.deliver({ push: "expiring", lock: 999, expiresIn: 10_000 });
  await settle();
  equal(warnings, 1);
  await clock.advance(10_000);
  equal(warnings, 1);
});

Deno.test("Client.acquire renews a late grant before returning it", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { ttl: 3_000 });
  const request = server.take("acquire");
  await clock.advance(60_000);
  server.grant(request, 7, EXPIRES);
  await settle();
  const { id } = server.take("renew");
  equal(await stateOf(acquiring), "pending");
  await clock.advance(500);
  server.deliver({ id, ok: true, lock: request.id, expires: EXPIRES + 500 });
  const lock = await acquiring;
  equal(lock.remaining(), 2_350);
  equal(lock.expires, EXPIRES + 500);
});

Deno.test("[P-43] Client.acquire takes the remaining maxHold of a late grant from the server", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { maxHold: 10_000 });
  const request = server.take("acquire");
  await clock.advance(60_000);
  server.grant(request, 7, EXPIRES);
  await settle();
  const { id, ttl } = server.take("renew");
  equal(ttl, undefined);
  await clock.advance(100);
  server.deliver({ id, ok: true, lock: request.id, expires: EXPIRES, expiresIn: 4_000 });
  // The margin for 10 s is 500 ms, and the server may have measured at either end of the 100 ms round trip.
  equal((await acquiring).remaining(), 3_400);
});

Deno.test("Client.acquire rounds times up to whole milliseconds", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a", { wait: 0.5, ttl: 10_000 / 3, maxHold: 5_000.1 });
  const request = server.take("acquire");
  deepEqual([request.wait, request.ttl, request.maxHold], [1, 3_334, 5_001]);
  server.grant(request);
  const lock = await acquiring;
  void lock.renew(99.5);
  equal(server.take("renew").ttl, 100);
  ok(lock.remaining() < 100);
});

Deno.test("[P-35] waiting does not shorten maxHold", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { maxHold: 30_000 });
  const request = server.take("acquire");
  await clock.advance(9_000);
  server.grant(request);
  await settle();
  server.deliver({
    id: server.take("renew").id,
    ok: true,
    lock: request.id,
    expires: EXPIRES,
    expiresIn: 30_000,
  });
  equal((await acquiring).remaining(), 28_500);
});

Deno.test("[P-35] a slow renewal does not shorten maxHold", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 27_000, maxHold: 30_000 });
  await clock.advance(17_000);
  server.deliver({
    id: server.take("renew").id,
    ok: true,
    lock: lock.id,
    expires: EXPIRES,
    expiresIn: 13_000,
  });
  await settle();
  equal(lock.remaining(), 11_500);
});

Deno.test("[P-35] a slow renewal does not shorten maxHold after a wait", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { ttl: 30_000, maxHold: 30_000 });
  const request = server.take("acquire");
  const confirmRenewal = async (expiresIn: number) => {
    await settle();
    server.deliver({ id: server.take("renew").id, ok: true, lock: request.id, expires: EXPIRES, expiresIn });
    await settle();
  };
  await clock.advance(60_000);
  server.grant(request);
  await confirmRenewal(30_000);
  await clock.advance(22_000);
  await confirmRenewal(8_000);
  equal((await acquiring).remaining(), 6_500);
});

Deno.test("[P-43] Lock adopts a shorter remaining maxHold from a renewal response", async () => {
  const { server, lock } = await openLock("a", { maxHold: 30_000 });
  const renewing = lock.renew();
  server.deliver({
    id: server.take("renew").id,
    ok: true,
    lock: lock.id,
    expires: EXPIRES,
    expiresIn: 4_000,
  });
  await renewing;
  equal(lock.remaining(), 2_500);
});

Deno.test("Client.acquire rejects if the grant expired in transit", async () => {
  const { client, server, clock } = await openClient();
  const acquiring = client.acquire("a", { ttl: 3_000 });
  const request = server.take("acquire");
  await clock.advance(60_000);
  server.grant(request);
  await settle();
  server.refuse(server.take("renew").id, "NOT_HELD");
  await rejects(acquiring, LockLostError);
  equal(server.received.length, 0);
  equal(clock.timers, 0);
});

Deno.test("Client.acquire retries confirming a late grant until it expires", async () => {
  for (const storeRecovers of [true, false]) {
    const { client, server, clock } = await openClient();
    const acquiring = client.acquire("a", { ttl: 3_000, renew: false });
    const request = server.take("acquire");
    await clock.advance(60_000);
    server.grant(request);
    for (let refusals = 0; refusals < (storeRecovers ? 2 : 6); refusals++) {
      await settle();
      server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
      await settle();
      await clock.advance(500);
    }
    server.deliver({ id: server.take(storeRecovers ? "renew" : "release").id, ok: true, lock: request.id });
    if (storeRecovers) ok((await acquiring).held);
    else await rejects(acquiring, { code: "STORE_UNAVAILABLE" });
  }
});

Deno.test("Client.acquire releases a late grant if aborted before confirmation", async () => {
  const { client, server, clock } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { ttl: 3_000, signal: controller.signal });
  const request = server.take("acquire");
  await clock.advance(60_000);
  server.grant(request);
  await settle();
  const renew = server.take("renew");
  controller.abort(new Error("enough"));
  await settle();
  const cancel = server.take("cancel");
  server.deliver({ id: renew.id, ok: true, lock: request.id });
  server.deliver({ id: cancel.id, ok: true, request: request.id, was: "held" });
  await rejects(acquiring, { message: "enough" });
  equal(server.received.length, 0);
  equal(clock.timers, 0);
});

Deno.test("Lock.release after local expiry releases on the server and reports the loss", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, renew: false });
  await clock.advance(28_500);
  const releasing = lock.release();
  const { id } = server.take("release");
  equal(await stateOf(releasing), "pending");
  server.deliver({ id, ok: true, lock: lock.id });
  await rejects(releasing, LockLostError);
  await lock[Symbol.asyncDispose]();
  equal(server.received.length, 0);
});

Deno.test("Lock.release sends nothing after a lost push", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000, renew: false });
  await clock.advance(28_500);
  server.lose(lock, "expired");
  await rejects(lock.release(), LockLostError);
  equal(server.received.length, 0);
});

Deno.test("Lock leaves no timer behind, however it ends", async () => {
  const ttl = 30_000;
  const released = await openLock("a", { ttl });
  const releasing = released.lock.release();
  equal(released.clock.timers, 0);
  released.server.deliver({ id: released.server.take("release").id, ok: true, lock: released.lock.id });
  await releasing;
  equal(released.clock.timers, 0);
  const lost = await openLock("a", { ttl });
  equal(lost.clock.timers, 1);
  lost.server.lose(lost.lock, "broken");
  equal(lost.clock.timers, 0);
  const disconnected = await openLock("a", { ttl });
  await disconnected.clock.advance(10_000);
  disconnected.server.take("renew");
  disconnected.server.disconnect();
  await settle();
  equal(disconnected.clock.timers, 0);
  const closed = await openLock("a", { ttl });
  await closed.client.close();
  equal(closed.clock.timers, 0);
});

Deno.test("Lock is left to expire after a failed release", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 30_000 });
  const releasing = lock.release();
  server.refuse(server.take("release").id, "INTERNAL");
  await rejects(releasing, { code: "INTERNAL" });
  await clock.advance(30_000);
  equal(server.received.length, 0, "the client has stopped renewing the lock");
});

Deno.test("[I-12] Lock counts a shorter TTL from its request, despite other responses", async () => {
  const { server, clock, lock } = await openLock("a", { ttl: 60_000 });
  await clock.advance(20_000);
  const automatic = server.take("renew");
  const shorter = lock.renew(200);
  server.take("renew");
  server.deliver({ id: automatic.id, ok: true, lock: lock.id });
  await settle();
  equal(lock.remaining(), 190);
  await clock.advance(190);
  equal(lock.held, false);
  await rejects(Promise.race([shorter, lock.renew()]), LockLostError);
});

Deno.test("A worker-renewed timer survives a stall inside remainingMs", () => {
  const clock = new ManualClientClock();
  const confirmedMs = () => {
    const beforeStallMs = clock.now();
    clock.stall(60_000);
    return beforeStallMs;
  };
  const calls = { renew: async () => {}, warn() {}, lose() {}, confirmedMs };
  ok(new ExpiryTimer({ clock, sinceMs: 0, ttlMs: 30_000, renews: true, ...calls }).remainingMs() > 0);
});
