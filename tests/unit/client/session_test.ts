/**
 * Tests sessions against scripted servers: the handshake, resuming within the grace period, and lock
 * validity. A 30 s lifetime has a 1.5 s safety margin: 2% for clock drift and 3% for the holder to stop.
 *
 * @module
 */
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { startJob } from "../../../client/typescript/job.ts";
import type { Clock } from "../../../client/typescript/clock.ts";
import { connectWith } from "../../../client/typescript/connect.ts";
import { Connection } from "../../../client/typescript/connection.ts";
import { ConnectionError, LockBusyError, LockLostError } from "../../../client/typescript/errors.ts";
import type { Lock } from "../../../client/typescript/lock.ts";
import type { HeldLock } from "../../../client/protocol/messages.ts";
import { Session } from "../../../client/typescript/session.ts";
import type { TransportEvents } from "../../../client/typescript/transport/transport.ts";
import { ManualClientClock } from "./manual_clock.ts";
import {
  acceptReconnect,
  grantedLock,
  openClient,
  type Opened,
  resumeWith,
  ScriptedServer,
  settle,
  stateOf,
} from "./scripted_server.ts";
import { slowTest } from "../../support/short_run.ts";

const OPTIONS = {
  client: {},
  clock: new ManualClientClock(),
  events: { onDetached() {}, onDraining() {}, onEnded() {}, onReleaseFailed() {} },
};

Deno.test("Session.open gives up when its signal aborts, and closes the transport", async () => {
  const server = new ScriptedServer();
  const controller = new AbortController();
  const opening = Session.open(server.open, OPTIONS, controller.signal);
  await settle();
  server.take("hello");
  controller.abort(new Error("late"));
  await rejects(opening, { message: "late" });
  ok(server.isClosed);
});

Deno.test("Session.open closes the transport when the hello is refused", async () => {
  const server = new ScriptedServer();
  const opening = Session.open(server.open, OPTIONS, new AbortController().signal);
  await settle();
  server.refuse(server.take("hello").id, "UNSUPPORTED");
  await rejects(opening, { code: "UNSUPPORTED" });
  ok(server.isClosed);
});

Deno.test("Session.open closes a transport that received a fatal error while opening", async () => {
  const server = new ScriptedServer();
  const opening = Session.open(
    async (events) => {
      const transport = await server.open(events);
      server.refuse(null, "LIMIT");
      return transport;
    },
    OPTIONS,
    new AbortController().signal,
  );
  await rejects(opening, { name: "ConnectionError", code: "LIMIT" });
  ok(server.isClosed);
});

Deno.test("connect meets its timeout whenever the connection drops", async () => {
  for (let microtasks = 0; microtasks < 30; microtasks++) {
    const clock = new ManualClientClock();
    const dial = () =>
      Promise.resolve((events: TransportEvents) => {
        const server = new ScriptedServer();
        const opened = server.open(events);
        void (async () => {
          for (let step = 0; step < microtasks; step++) await Promise.resolve();
          server.disconnect();
        })();
        return opened;
      });
    const opening = connectWith("distrilock://one", { connectTimeout: 1_000 }, { dial, clock });
    opening.catch(() => {});
    await settle();
    await clock.advance(1_000);
    equal(await stateOf(opening), "rejected", `after ${microtasks} microtasks`);
    equal(clock.timers, 0);
  }
});

/** Drives a connection's heartbeat timer by hand, and records its pings and its failure. */
class HeartbeatClock implements Clock {
  #due: (() => void) | undefined;
  readonly events: string[] = [];
  readonly connection = new Connection({
    onMessage() {},
    onBroken: (_connection, { message }) => this.events.push(message.slice(message.indexOf(":") + 2)),
  });

  constructor() {
    this.connection.startHeartbeat(this, 100, () => this.events.push("ping"));
  }

  now(): number {
    return 0;
  }

  after(_ms: number, run: () => void): () => void {
    this.#due = run;
    return () => this.#due = undefined;
  }

  beat(times: number): void {
    for (let time = 0; time < times; time++) {
      const run = this.#due;
      this.#due = undefined;
      run?.();
    }
  }
}

Deno.test("[P-17] Connection pings once and fails after three missed heartbeats", () => {
  const beats = new HeartbeatClock();
  // The first interval is not silent, because it includes the hello response.
  beats.beat(1);
  deepEqual(beats.events, []);
  beats.beat(1);
  deepEqual(beats.events, ["ping"]);
  beats.beat(1);
  deepEqual(beats.events, ["ping"]);
  const failure = "no response from the server for 300 ms.";
  beats.beat(1);
  deepEqual(beats.events, ["ping", failure]);
  beats.beat(9);
  deepEqual(beats.events, ["ping", failure]);
});

Deno.test("[P-17] Connection resets the missed heartbeat count on traffic and stops on close", () => {
  const beats = new HeartbeatClock();
  beats.beat(3);
  beats.connection.onMessage('{"push":"ping"}');
  beats.beat(3);
  deepEqual(beats.events, ["ping", "ping"]);
  beats.connection.close();
  beats.beat(9);
  deepEqual(beats.events, ["ping", "ping"]);
});

Deno.test("[P-17] Connection leaves a server that responds only with STORE_UNAVAILABLE", () => {
  const beats = new HeartbeatClock();
  const unavailable = { id: 2, ok: false, error: { code: "STORE_UNAVAILABLE", message: "etcd is down." } };
  beats.beat(3);
  beats.connection.onMessage(JSON.stringify(unavailable));
  beats.beat(1);
  deepEqual(beats.events, ["ping", "no response from the server for 300 ms."]);
});

const GRACE_MS = 10_000;
/** The safety margin is 2% for clock drift and 3% for the holder to stop. */
const USABLE_GRACE_MS = 9_500;
/** The dial error for a closed port. */
const REFUSED = Object.assign(new Error("connect ECONNREFUSED"), { code: "ECONNREFUSED" });

function openWithGrace(): Promise<Opened> {
  return openClient({ grace: GRACE_MS });
}

function heldBy({ id, name, mode, token }: Lock): HeldLock {
  return { lock: id, name, mode, token };
}

Deno.test("[P-15] Client with a grace period keeps its lock through a disconnect", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.server.disconnect();
  ok(lock.held);
  await resumeWith(opened, { locks: [heldBy(lock)] });
  ok(lock.held);
  equal(lock.signal.aborted, false);
  const releasing = lock.release();
  const { server } = opened.network;
  server.deliver({ id: server.take("release").id, ok: true, lock: lock.id });
  await releasing;
  equal(await stateOf(opened.client.closed), "pending");
});

Deno.test("[P-15] Client resends pending requests in order with their original ids", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  const waiting = opened.client.acquire("b");
  const renewing = lock.renew(5_000);
  const before = [opened.server.take("acquire"), opened.server.take("renew")];
  opened.server.disconnect();
  // This request is made while disconnected.
  const later = opened.client.acquire("c");
  await resumeWith(opened, { locks: [heldBy(lock)] });
  const { server } = opened.network;
  const again = [server.take("acquire"), server.take("renew")];
  deepEqual(again, before);
  const third = server.take("acquire");
  deepEqual(third.names, ["c"]);
  server.grant(third);
  server.grant(again[0] as typeof third);
  server.deliver({ id: again[1]!.id, ok: true, lock: lock.id });
  await Promise.all([waiting, renewing, later]);
});

Deno.test("[I-17] Client measures request durations from the call, even if sending is delayed", async () => {
  const opened = await openWithGrace();
  await grantedLock(opened, "a");
  opened.server.disconnect();
  const { client, network } = opened;
  const pending = [{ wait: 8_000 }, { wait: 50 }, { wait: 0 }, {}].map((options, index) => {
    return client.acquire(`n${index}`, options);
  });
  await resumeWith(opened);
  const sent = pending.map(() => network.server.take("acquire"));
  deepEqual(sent.map(({ wait }) => wait), [7_900, 1, 0, undefined]);
  for (const request of sent) network.server.grant(request);
  await Promise.all(pending);
});

Deno.test("[I-17] A resumed wait times out on schedule despite other responses", async () => {
  const opened = await openWithGrace();
  const { client, clock, network } = opened;
  const waiting = client.acquire("a", { wait: 1_000 });
  const outcome = rejects(waiting, { code: "UNREACHABLE" });
  const { id } = opened.server.take("acquire");
  opened.server.disconnect();
  await resumeWith(opened, { waiting: [id] });
  for (let passedMs = 100; passedMs < 3_000; passedMs += 100) {
    void client.break("b", { token: 1, reason: "busy" }).catch(() => {});
    for (const { id } of network.server.received.splice(0)) network.server.refuse(id, "NOT_HELD");
    await clock.advance(100);
  }
  equal(await stateOf(waiting), "rejected");
  await outcome;
});

Deno.test("[P-42] [I-1] Client does not resend a superseded convert, renew or set", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a", { ttl: 30_000 });
  const earlier = [lock.convert("PW"), lock.renew(1_000), lock.setValue("old")]
    .map((request) => rejects(request, { code: "CANCELLED" }));
  const later = [lock.convert("EX"), lock.renew(60_000), lock.setValue("new")];
  const [convert, ...others] = opened.server.received.splice(0).slice(3);
  opened.server.disconnect();
  await resumeWith(opened, { locks: [{ ...heldBy(lock), mode: "PW" }], waiting: [convert!.id] });
  const { server } = opened.network;
  deepEqual(server.received, others);
  await Promise.all(earlier);
  ok(lock.remaining() < 1_000, "the client assumes the shorter TTL, which the server may have applied");
  server.deliver({ id: convert!.id, ok: true, lock: lock.id, mode: "EX", token: 7 });
  for (const { id } of others) server.deliver({ id, ok: true, lock: lock.id });
  await Promise.all(later);
  deepEqual([lock.mode, lock.remaining() > 1_000], ["EX", true]);
});

Deno.test("[P-38] [P-59] Client adopts the token after converting back to the same mode, and does not resend the value", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  const earlier = [lock.setValue("old"), lock.convert("NL")].map((each) =>
    rejects(each, { code: "CANCELLED" })
  );
  const last = lock.convert("EX");
  const request = opened.server.received.at(-1)!;
  opened.server.disconnect();
  await resumeWith(opened, { locks: [{ ...heldBy(lock), token: 999 }] });
  await Promise.all(earlier);
  deepEqual([opened.network.server.received, lock.token], [[request], 999]);
  opened.network.server.deliver({ id: request.id, ok: true, lock: lock.id, mode: "EX", token: 999 });
  await last;
});

Deno.test("[I-1] Client keeps the mode of an unacknowledged convert after a later convert is rejected", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a", { mode: "PR" });
  const [first, second] = [lock.convert("EX"), rejects(lock.convert("PW"), { code: "BAD_REQUEST" })];
  const request = opened.server.take("convert");
  opened.server.refuse(opened.server.take("convert").id, "BAD_REQUEST");
  await second;
  opened.server.disconnect();
  await resumeWith(opened, { locks: [{ ...heldBy(lock), mode: "EX" }] });
  const { server } = opened.network;
  deepEqual(server.received, [request]);
  server.deliver({ id: request.id, ok: true, lock: lock.id, mode: "EX", token: 7 });
  await first;
  equal(lock.mode, "EX");
});

Deno.test("Client.tryAcquire reports UNREACHABLE during the grace period", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.network.faults.set("one", REFUSED);
  opened.server.disconnect();
  const outcomes = [opened.client.tryAcquire("b"), lock.convert("PR", { wait: 0 })]
    .map((trying) => rejects(trying, { name: "ConnectionError", code: "UNREACHABLE" }));
  await opened.clock.advance(2_000);
  await Promise.all(outcomes);
  ok(lock.held);
});

Deno.test("A detached client fails non-lock requests after connectTimeout", async () => {
  const opened = await openClient({ grace: GRACE_MS, connectTimeout: 2_000 });
  const { client, clock, network } = opened;
  await grantedLock(opened, "a");
  network.faults.set("one", REFUSED);
  opened.server.disconnect();
  const given = [
    client.who("a"),
    client.list().next(),
    client.administrator.status(),
    client.break("a", { token: 7, reason: "gone" }),
  ];
  const outcomes = given.map((request) => rejects(request, { name: "ConnectionError", code: "UNREACHABLE" }));
  const acquiring = client.acquire("b");
  await clock.advance(2_000);
  await Promise.all(outcomes);
  network.faults.clear();
  await acceptReconnect(opened, client.session);
  const { server } = network;
  server.grant(server.take("acquire"));
  ok((await acquiring).held);
  deepEqual(server.received.map(({ op }) => op), ["ping"]);
});

Deno.test("[P-15] [I-4] Client cancels only abandoned requests after a resume", async () => {
  const opened = await openWithGrace();
  const ids: number[] = [];
  for (const name of ["a", "b"]) {
    const refused = rejects(opened.client.acquire(name), { code: "STORE_UNAVAILABLE" });
    const { id } = opened.server.take("acquire");
    ids.push(id);
    opened.server.deliver({ id, ok: false, error: { code: "STORE_UNAVAILABLE", message: "etcd" } });
    await refused;
  }
  const acquiring = [opened.client.acquire("c"), opened.client.acquire("d")];
  const requests = [opened.server.take("acquire"), opened.server.take("acquire")] as const;
  opened.server.disconnect();
  const held = { name: "", mode: "EX", token: 7 } as const;
  const [lock = 0, wait = 0] = ids;
  await resumeWith(opened, {
    locks: [{ ...held, lock }, { ...held, lock: requests[0].id }],
    waiting: [wait, requests[1].id],
  });
  const { server } = opened.network;
  for (const request of ids) {
    const cancel = server.take("cancel");
    equal(cancel.request, request);
    server.deliver({ id: cancel.id, ok: true, request, was: "held" });
  }
  // The other request gets its response without being resent.
  deepEqual(server.take("acquire"), requests[0]);
  for (const request of requests) server.grant(request);
  for (const each of acquiring) ok((await each).held);
  equal(server.received.length, 0);
});

Deno.test("[P-15] [I-1] Client does not restart a conversion that is rejected during a resume", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  const outcome = rejects(lock.convert("PR", { wait: 100 }), { code: "TIMEOUT" });
  const { id } = opened.server.take("convert");
  opened.server.disconnect();
  await resumeWith(opened, { locks: [heldBy(lock)], waiting: [id] });
  opened.network.server.refuse(id, "TIMEOUT");
  await outcome;
  equal(opened.network.server.received.length, 0);
});

Deno.test("[P-15] Client repeats a conversion that the cluster did not store", async () => {
  const opened = await openWithGrace();
  const locks = [await grantedLock(opened, "a"), await grantedLock(opened, "b")] as const;
  const [first, second] = locks.map((lock) => lock.convert("PR"));
  const { id, lock } = opened.server.take("convert");
  opened.server.deliver({ id, ok: true, lock, mode: "PR", token: 7 });
  await first;
  const pending = opened.server.take("convert");
  opened.server.disconnect();
  await resumeWith(opened, { locks: locks.map((lock) => ({ ...heldBy(lock), mode: "EX" as const })) });
  const { server } = opened.network;
  const again = [server.take("convert"), server.take("convert")];
  deepEqual(again.map(({ lock, mode }) => [lock, mode]).sort(), locks.map(({ id }) => [id, "PR"]));
  ok(again.some(({ id }) => id === pending.id));
  for (const { id, lock } of again) server.deliver({ id, ok: true, lock, mode: "PR", token: 7 });
  await second;
  equal(server.received.length, 0);
});

Deno.test("[P-15] Client reports locks missing after a resume as lost, with the reason", async () => {
  const opened = await openWithGrace();
  const [expired, gone, kept] = [
    await grantedLock(opened, "a"),
    await grantedLock(opened, "b"),
    await grantedLock(opened, "c"),
  ];
  opened.server.disconnect();
  const lost = [{ lock: expired.id, name: "a", token: expired.token, reason: "expired" as const }];
  await resumeWith(opened, { locks: [heldBy(kept)], lost });
  deepEqual([expired, gone].map(({ signal }) => (signal.reason as LockLostError).reason), [
    "expired",
    "session",
  ]);
  ok(kept.held);
});

Deno.test("[I-12] Lock.signal aborts before the grace period expires, counted from the last heartbeat", async () => {
  const opened = await openWithGrace();
  const { clock, server, network } = opened;
  const lock = await grantedLock(opened, "a");
  network.faults.set("one", new Error("no route"));
  // The client pings after a tenth of the grace period. This is the last response that it receives.
  await clock.advance(1_000);
  const ping = server.take("ping");
  await clock.advance(500);
  server.deliver({ id: ping.id, ok: true });
  await settle();
  server.disconnect();
  const left = lock.remaining();
  equal(left, USABLE_GRACE_MS - 500);
  await clock.advance(left - 1);
  ok(lock.held);
  await clock.advance(1);
  equal(lock.held, false);
  ok(lock.signal.reason instanceof LockLostError);
  equal(lock.signal.reason.reason, "session");
  match((lock.signal.reason.cause as Error).message, / 10000 ms\.$/);
  match(lock.signal.reason.message, /no response from the server for 10000 ms\.$/);
});

Deno.test("[P-10] Client.now follows changes to the server's clock", async () => {
  const { client, clock, server } = await openClient({ grace: GRACE_MS }, undefined, { now: 1_000_000 });
  equal(client.now(), 1_000_000);
  await clock.advance(GRACE_MS / 4);
  equal(client.now(), 1_000_000 + GRACE_MS / 4);
  server.deliver({ id: server.take("ping").id, ok: true, now: 5_000 });
  await settle();
  equal(client.now(), 5_000);
});

Deno.test("[I-12] Lock.held detects the end of the grace period before a delayed timer fires", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.clock.stall(USABLE_GRACE_MS);
  equal(lock.held, false);
  ok(lock.signal.aborted);
});

Deno.test("Lock.remaining does not shrink when an old ping completes after a resume", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  await opened.clock.advance(GRACE_MS / 9 + GRACE_MS / 9);
  opened.server.take("ping");
  opened.server.disconnect();
  await resumeWith(opened, { locks: [heldBy(lock)] });
  const left = lock.remaining();
  opened.network.server.deliver({ id: opened.network.server.take("ping").id, ok: true });
  await settle();
  equal(lock.remaining(), left);
});

Deno.test("Client extends its session by pinging after each third of the grace period", async () => {
  const opened = await openWithGrace();
  const { clock, server } = opened;
  const lock = await grantedLock(opened, "a");
  for (let elapsed = 0; elapsed < 5 * GRACE_MS; elapsed += 100) {
    await clock.advance(100);
    while (server.received.length > 0) server.deliver({ id: server.take("ping").id, ok: true });
  }
  ok(lock.held);
  ok(lock.remaining() > GRACE_MS / 2);
});

slowTest(
  "[P-17] Client prioritizes heartbeats and renewals over a backlog, and preserves order",
  async () => {
    const opened = await openClient({ grace: 10_000 });
    const { client, server, clock } = opened;
    const lock = await grantedLock(opened, "a", { ttl: 9_000 });
    const pending = Array.from({ length: 3_000 }, (_, index) => client.acquire(`b/${index}`));
    const renewal = lock.renew();
    for (const each of [...pending, renewal]) each.catch(() => {});
    const sent = server.received.splice(0);
    ok(sent.length < 1_000, `flow control limits the requests in flight, but ${sent.length} were sent`);
    const pings = sent.filter(({ op }) => op === "ping");
    equal(pings.length, 1);
    // A third of the grace period has elapsed.
    await clock.advance(3_400);
    const heartbeats = server.received.splice(0);
    ok(heartbeats.length > 0);
    ok(heartbeats.every(({ op }) => op === "ping"));
    for (const { id } of [...pings, ...heartbeats]) server.deliver({ id, ok: true });
    await settle();
    equal(server.received[0]!.op, "renew");
    // Unanswered requests are resent first, followed by the queued requests.
    server.disconnect();
    await resumeWith(opened, {
      locks: [{ lock: lock.id, name: "a", mode: "EX", token: lock.token }] as HeldLock[],
    });
    const ids: number[] = [];
    for (const next = opened.network.server; next.received.length > 0; await settle()) {
      for (const { id, op } of next.received.splice(0)) {
        if (op === "acquire") ids.push(id);
        if (op === "ping") next.deliver({ id, ok: true });
      }
    }
    equal(ids.length, 3_000);
    deepEqual(ids, ids.toSorted((one, other) => one - other));
    await client.close();
  },
);

Deno.test("A lost lock reports why the resume was rejected", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.server.disconnect();
  for (let elapsed = 0; elapsed < GRACE_MS; elapsed += 100) {
    const { server } = opened.network;
    if (server.received.length > 0) server.refuse(server.take("hello").id, "UNAUTHENTICATED");
    await opened.clock.advance(100);
  }
  match(String(lock.signal.reason.cause), /Cannot do it: UNAUTHENTICATED/);
  await opened.client.close();
});

slowTest("[P-17] Client closes normally with thousands of queued requests", async () => {
  for (const end of ["close", "silence"]) {
    const { client, server, clock } = await openClient({ grace: 10_000 });
    const pending = Promise.allSettled(
      Array.from({ length: 3_000 }, (_, index) => client.acquire(`b/${index}`)),
    );
    if (end === "close") {
      void client.close();
      server.disconnect();
    } else await clock.advance(20_000);
    const reasons = (await pending).map((result) => result.status === "rejected" && result.reason.code);
    deepEqual([...new Set(reasons)], ["SESSION_GONE"]);
    await client.close();
  }
});

Deno.test("Client detects a dead server in time to resume within the grace period", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  const isDialled = () => opened.network.dialled.length === 2;
  let elapsed = 0;
  for (; elapsed < GRACE_MS && !isDialled(); elapsed += 100) await opened.clock.advance(100);
  ok(elapsed < GRACE_MS / 2, `the client redialled after ${elapsed} ms`);
  opened.network.server.acceptHello({
    resumed: true,
    grace: GRACE_MS,
    locks: [heldBy(lock)],
    waiting: [],
    lost: [],
  });
  await settle();
  ok(lock.held);
  ok(opened.server.isClosed);
});

Deno.test("Client tries an unresponsive daemon last", async () => {
  const cases = [["etcd", true, "two"], ["etcd", false, "one"], ["local", true, "two"]] as const;
  for (const [guarantee, isSilent, next] of cases) {
    const opened = await openClient({ grace: GRACE_MS }, ["distrilock://one", "distrilock://two"], {
      guarantee,
    });
    await grantedLock(opened, "a");
    if (!isSilent) opened.server.disconnect();
    while (opened.network.dialled.length < 2) await opened.clock.advance(100);
    equal(opened.network.dialled[1]?.address, next);
    await opened.client.close();
  }
});

Deno.test("onExpiring fires when a third of the grace period remains", async () => {
  const opened = await openWithGrace();
  let warned = 0;
  await grantedLock(opened, "a", { onExpiring: () => warned++ });
  opened.network.faults.set("one", new Error("no route"));
  opened.server.disconnect();
  await opened.clock.advance(6_500);
  equal(warned, 0);
  await opened.clock.advance(400);
  equal(warned, 1);
});

Deno.test("Client retries a failed release after a resume", async () => {
  const opened = await openClient({ grace: 10_000 });
  const { server, network } = opened;
  const lock = await grantedLock(opened, "a");
  const releasing = lock.release();
  server.refuse(server.take("release").id, "STORE_UNAVAILABLE");
  await rejects(releasing, { code: "STORE_UNAVAILABLE" });
  server.disconnect();
  await resumeWith(opened, { locks: [{ lock: lock.id, name: "a", mode: "EX", token: lock.token }] });
  equal(network.server.take("release").lock, lock.id);
  equal(network.server.received.length, 0);
});

Deno.test("Client.request reports a break if its body finished during the outage", async () => {
  const opened = await openClient({ grace: 10_000 });
  const requesting = opened.client.request("a", () => opened.server.disconnect());
  const refused = rejects(requesting, (error) => error instanceof LockLostError && error.reason === "broken");
  const { id: lock } = opened.server.received[0]!;
  opened.server.grant(opened.server.take("acquire"), 7);
  await settle();
  await resumeWith(opened, { lost: [{ lock, name: "a", token: 7, reason: "broken", why: "gone" }] });
  opened.network.server.refuse(opened.network.server.take("release").id, "NOT_HELD");
  await refused;
});

Deno.test("Client.request reports a kick if its body finished during the outage", async () => {
  const opened = await openClient({ grace: 10_000 });
  const refused = rejects(opened.client.request("a", () => opened.server.disconnect()), LockLostError);
  opened.server.grant(opened.server.take("acquire"));
  await settle();
  await opened.clock.advance(100);
  opened.network.server.refuse(opened.network.server.take("hello").id, "SESSION_GONE");
  await refused;
});

Deno.test("Lock.release succeeds if its response is lost and the next daemon knows neither lock nor session", async () => {
  for (const isKnown of [true, false]) {
    const opened = await openClient({ grace: 10_000 });
    const lock = await grantedLock(opened, "a");
    const releasing = lock.release();
    opened.server.disconnect();
    if (isKnown) {
      const { id, name, token } = lock;
      await resumeWith(opened, { lost: [{ lock: id, name, token, reason: "store" }] });
      opened.network.server.refuse(opened.network.server.take("release").id, "NOT_HELD");
    } else {
      await opened.clock.advance(100);
      opened.network.server.refuse(opened.network.server.take("hello").id, "SESSION_GONE");
    }
    await releasing;
    equal(lock.signal.aborted, false);
  }
});

Deno.test("Client.request succeeds if its body finished before the grace period expired", async () => {
  const opened = await openClient({ grace: 10_000 });
  const requesting = opened.client.request("a", () => {
    opened.network.faults.set("one", new Error("no route"));
    opened.server.disconnect();
    return "done";
  });
  opened.server.grant(opened.server.take("acquire"));
  await opened.clock.advance(10_000);
  equal(await requesting, "done");
});

Deno.test("Client ends a session immediately if its server does not know it", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.server.disconnect();
  await opened.clock.advance(100);
  opened.network.server.refuse(opened.network.server.take("hello").id, "SESSION_GONE");
  await settle();
  equal(lock.held, false);
  ok(await opened.client.closed instanceof ConnectionError);
  equal(opened.clock.timers, 0);
});

Deno.test("[P-15] Client retries refused connections for the whole grace period", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.network.faults.set("one", REFUSED);
  opened.server.disconnect();
  await opened.clock.advance(USABLE_GRACE_MS - 300);
  ok(lock.held);
  opened.network.faults.clear();
  await opened.clock.advance(200);
  const resumed = { resumed: true, grace: GRACE_MS, locks: [heldBy(lock)], waiting: [], lost: [] } as const;
  opened.network.server.acceptHello(resumed);
  await settle();
  ok(lock.held);
  opened.network.faults.set("one", REFUSED);
  opened.network.server.disconnect();
  await opened.clock.advance(USABLE_GRACE_MS);
  equal(lock.held, false);
  equal(opened.clock.timers, 0);
});

Deno.test("Client abandons an idle session if its server is unreachable", async () => {
  const opened = await openClient({ grace: GRACE_MS, reconnect: true }, TWO_SERVERS);
  opened.network.faults.set("one", REFUSED);
  opened.server.disconnect();
  await opened.clock.advance(1_000);
  equal(opened.network.dialled.at(-1)?.address, "two");
  opened.network.server.acceptHello({ session: "s2" });
  await settle();
  equal(opened.client.session, "s2");
  await opened.client.close();
});

Deno.test("Client abandons an idle session if its server is unresponsive", async () => {
  const opened = await openClient({ grace: 600_000, reconnect: true }, TWO_SERVERS, { heartbeat: 1_000 });
  for (let seconds = 0; seconds < 20 && opened.network.dialled.at(-1)?.address === "one"; seconds++) {
    await opened.clock.advance(1_000);
  }
  equal(opened.network.dialled.at(-1)?.address, "two");
  opened.network.server.acceptHello({ session: "s2" });
  await settle();
  equal(opened.client.session, "s2");
  await opened.client.close();
});

Deno.test("Client retries its server throughout the grace period", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.network.faults.set("one", new Error("no route"));
  opened.server.disconnect();
  await opened.clock.advance(3_000);
  ok(opened.network.tried.length > 4, `${opened.network.tried.length}`);
  opened.network.faults.clear();
  for (let round = 0; round < 50 && opened.network.dialled.length < 2; round++) {
    await opened.clock.advance(100);
  }
  opened.network.server.acceptHello({
    resumed: true,
    grace: GRACE_MS,
    locks: [heldBy(lock)],
    waiting: [],
    lost: [],
  });
  await settle();
  ok(lock.held);
});

Deno.test("Client keeps a short-TTL lock through repeated disconnects", async () => {
  const opened = await openClient({ grace: 600_000 });
  const { clock, network } = opened;
  const lock = await grantedLock(opened, "a", { ttl: 7_000 });
  for (let disconnects = 1; disconnects <= 12; disconnects++) {
    network.server.disconnect();
    while (network.dialled.length === disconnects) await clock.advance(10);
    network.server.acceptHello({
      resumed: true,
      grace: 600_000,
      locks: [heldBy(lock)],
      waiting: [],
      lost: [],
    });
    await settle();
    ok(lock.held, `the lock is held after ${disconnects} disconnects`);
  }
});

const TWO_SERVERS = ["distrilock://one", "distrilock://two"];

Deno.test("Client resumes despite a slow access key callback", async () => {
  let keyMs = 0;
  const accessKey = () =>
    new Promise<string>((resolve) =>
      keyMs === 0 ? resolve("key") : opened.clock.after(keyMs, () => resolve("key"))
    );
  const opened: Opened = await openClient({ grace: 30_000, accessKey });
  const lock = await grantedLock(opened, "a");
  keyMs = 6_000;
  opened.server.disconnect();
  await opened.clock.advance(6_100);
  keyMs = 0;
  const [, first, second] = opened.network.dialled.map(({ server }) => server);
  const held = { lock: lock.id, name: "a", mode: "EX", token: lock.token } as const;
  first!.acceptHello({ resumed: true, grace: 30_000, locks: [held], waiting: [], lost: [] });
  await opened.clock.advance(10_000);
  deepEqual([lock.held, opened.client.session, second!.received.length], [true, "s1", 0]);
  await opened.client.close();
  equal(opened.clock.timers, 0);
});

Deno.test("Client resumes in a cluster that is slower than the first attempt's timeout", async () => {
  const more = { grace: 10_000 } as const;
  const opened = await openClient({ grace: 10_000 }, [...TWO_SERVERS, "distrilock://three"], more);
  const { client, network, clock } = opened;
  const lock = await grantedLock(opened, "a");
  network.faults.set("one", REFUSED);
  opened.server.disconnect();
  // Wait until the client has kept one connection attempt open for 3.1 s.
  for (let last = opened.server, ms = 0; ms < 3_100; ms += 100) {
    await clock.advance(100);
    if (network.server !== last) [last, ms] = [network.server, 0];
  }
  ok(lock.held);
  network.server.acceptHello({ resumed: true, ...more, locks: [heldBy(lock)], waiting: [], lost: [] });
  await settle();
  ok(lock.held);
  await client.close();
});

Deno.test("Client resumes on another daemon of a cluster", async () => {
  const opened = await openClient({ grace: GRACE_MS }, TWO_SERVERS);
  const { client, network, clock, server } = opened;
  const lock = await grantedLock(opened, "a");
  network.faults.set("one", REFUSED);
  server.disconnect();
  await clock.advance(100);
  equal(network.dialled.at(-1)?.address, "two");
  const more = {
    grace: GRACE_MS,
    locks: [heldBy(lock)],
    waiting: [],
    lost: [],
  } as const;
  network.server.acceptHello({ resumed: true, ...more });
  await settle();
  ok(lock.held);
  await client.close();
});

Deno.test("[P-15] Client resumes an idle session and cancels leftover requests", async () => {
  const opened = await openClient({ grace: GRACE_MS, reconnect: true }, TWO_SERVERS);
  const { client, network, clock, server } = opened;
  const refused = rejects(client.acquire("a", { wait: 100 }), LockBusyError);
  const { id } = server.take("acquire");
  server.refuse(id, "TIMEOUT");
  await refused;
  for (const host of ["one", "two"]) network.faults.set(host, REFUSED);
  server.disconnect();
  await clock.advance(GRACE_MS / 3);
  network.faults.clear();
  while (network.server === server) await clock.advance(100);
  network.server.acceptHello({
    resumed: true,
    grace: GRACE_MS,
    locks: [],
    waiting: [id],
  });
  await settle();
  equal(network.server.received.find((request) => request.op === "cancel")?.request, id);
  await client.close();
});

Deno.test("[P-15] Client trusts SESSION_GONE from any daemon", async () => {
  const opened = await openClient({ grace: GRACE_MS }, TWO_SERVERS);
  const { client, network, clock, server } = opened;
  const lock = await grantedLock(opened, "a");
  network.faults.set("one", REFUSED);
  server.disconnect();
  while (network.dialled.at(-1)?.address !== "two") await clock.advance(10);
  network.server.refuse(network.server.take("hello").id, "SESSION_GONE");
  await settle();
  equal(lock.held, false);
  await client.close();
});

Deno.test("Client treats grace: 0 as no grace period", async () => {
  const opened = await openClient({ grace: 0 });
  const lock = await grantedLock(opened, "a");
  opened.server.disconnect();
  await settle();
  deepEqual([opened.client.grace, lock.held], [0, false]);
  await opened.client.close();
});

Deno.test("A lock granted while the session's renewal is overdue gets the full grace period", async () => {
  const { client, clock, server } = await openClient({ grace: GRACE_MS }, TWO_SERVERS);
  const acquiring = client.acquire("a");
  const { id } = server.take("acquire");
  clock.stall(0.8 * GRACE_MS);
  server.deliver({ id, ok: true, lock: id, name: "a", mode: "EX", token: 1, guarantee: "local" });
  await settle();
  equal(await stateOf(acquiring), "pending");
  for (const op of ["ping", "ping", "renew"] as const) {
    server.deliver({ id: server.take(op).id, ok: true, lock: id });
    await settle();
  }
  ok((await acquiring).remaining() > 0.9 * GRACE_MS);
  await client.close();
});

for (const guarantee of ["nfs", "local"] as const) {
  Deno.test(`Client tries to resume on other daemons of a directory (${guarantee})`, async () => {
    const opened = await openClient({ grace: GRACE_MS }, TWO_SERVERS, { guarantee });
    const { client, network, clock, server } = opened;
    network.faults.set("one", new Error("no route"));
    network.faults.set("two", new Error("no route"));
    server.disconnect();
    await clock.advance(GRACE_MS / 2);
    deepEqual(new Set(network.tried), new Set(["one", "two"]));
    await client.close();
  });
}

Deno.test("[I-5] [P-25] Client resends pending requests before reporting losses", async () => {
  const opened = await openWithGrace();
  const lost = await grantedLock(opened, "a");
  const waiting = opened.client.acquire("b");
  opened.server.take("acquire");
  let reacquiring: Promise<Lock> | undefined;
  lost.signal.addEventListener("abort", () => reacquiring = opened.client.acquire("a"));
  opened.server.disconnect();
  await resumeWith(opened);
  const { server } = opened.network;
  const again = [server.take("acquire"), server.take("acquire")];
  deepEqual(again.map(({ names }) => names), [["b"], ["a"]]);
  for (const request of again) server.grant(request);
  await Promise.all([waiting, reacquiring]);
});

for (
  const { options, leftMs, code, outcome } of [
    { options: {}, leftMs: undefined, code: undefined, outcome: "granted" },
    { options: { wait: 800 }, leftMs: 200, code: "TIMEOUT", outcome: "TIMEOUT" },
    { options: { wait: 0 }, leftMs: 0, code: "BUSY", outcome: "BUSY" },
  ] as const
) {
  Deno.test(`[P-25] Client retries an acquire that ended while disconnected: ${outcome}`, async () => {
    const opened = await openWithGrace();
    const acquiring = opened.client.acquire("a", options).then(() => "granted", ({ code }) => code);
    const first = opened.server.take("acquire");
    opened.server.disconnect();
    await resumeWith(opened, {});
    await opened.clock.advance(500);
    const { server } = opened.network;
    server.refuse(server.take("acquire").id, "NOT_HELD");
    await settle();
    const again = server.take("acquire");
    deepEqual([again.id > first.id, again.wait], [true, leftMs]);
    if (code === undefined) server.grant(again);
    else server.refuse(again.id, code);
    equal(await acquiring, outcome);
  });
}

Deno.test("[P-25] Client does not repeat a superseding acquire that ended while disconnected", async () => {
  const opened = await openWithGrace();
  const acquiring = opened.client.acquire("a", { supersede: true }).catch(({ code }) => code);
  opened.server.take("acquire");
  opened.server.disconnect();
  await resumeWith(opened, {});
  const { server } = opened.network;
  server.refuse(server.take("acquire").id, "NOT_HELD");
  await settle();
  deepEqual(server.received, []);
  equal(await acquiring, "UNREACHABLE");
});

Deno.test("[I-17] Client.acquire does not retry if its wait expired while disconnected", async () => {
  const opened = await openWithGrace();
  const acquiring = opened.client.acquire("a", { wait: 500 }).catch(({ code }) => code);
  opened.server.take("acquire");
  opened.server.disconnect();
  await resumeWith(opened, {});
  await opened.clock.advance(2_000);
  const { server } = opened.network;
  server.refuse(server.take("acquire").id, "NOT_HELD");
  await opened.clock.advance(500);
  equal(await stateOf(acquiring), "fulfilled");
  equal(await acquiring, "UNREACHABLE");
});

Deno.test("Client.acquire rejects an invalid wait even without a session", async () => {
  for (const wait of [-1, "5000" as unknown as number]) {
    const opened = await openClient({ reconnect: true });
    opened.server.disconnect();
    await settle();
    const acquiring = opened.client.acquire("a", { wait }).catch(({ code }) => code);
    await acceptReconnect(opened);
    deepEqual(opened.network.server.received, []);
    equal(await acquiring, "BAD_REQUEST");
  }
});

Deno.test("Client.close sends bye to skip the grace period", async () => {
  const opened = await openWithGrace();
  await grantedLock(opened, "a");
  const closing = opened.client.close();
  equal(opened.server.received.at(-1)?.op, "bye");
  await closing;
  equal(opened.clock.timers, 0);
});

Deno.test("[I-17] Client.acquire times out on schedule despite repeated disconnects", async () => {
  const { client, clock, network } = await openWithGrace();
  const acquiring = client.acquire("a", { wait: 1_000 });
  acquiring.catch(() => {});
  while (clock.now() < 6_000) {
    const { length } = network.dialled;
    network.server.disconnect();
    while (network.dialled.length === length) await clock.advance(50);
    network.server.acceptHello({ resumed: true, grace: GRACE_MS, locks: [], waiting: [], lost: [] });
    await settle();
  }
  equal(await stateOf(acquiring), "rejected");
  await rejects(acquiring, ConnectionError);
  await client.close();
});

for (const closes of [false, true]) {
  const when = closes ? "when the program closes it" : "a second later, when its holders have stopped";
  Deno.test(`[I-12] Client that stalled past its grace period sends bye ${when}`, async () => {
    const opened = await openClient({ grace: 2_000 });
    const { client, clock, server } = opened;
    const { signal } = await grantedLock(opened, "a");
    const hasSentBye = () => server.received.some(({ op }) => op === "bye");
    clock.stall(2_000);
    ok(signal.aborted);
    await clock.advance(STOP_MS - 1);
    equal(hasSentBye(), false);
    const closing = closes ? client.close() : clock.advance(1);
    await settle();
    equal(hasSentBye(), true);
    await Promise.all([closing, client.close()]);
    equal(clock.timers, 0);
  });
}

Deno.test("Client.close waits up to 2 s for the server to disconnect", async () => {
  for (const options of [{}, { grace: 10_000 }]) {
    for (const isSilent of [false, true]) {
      const { client, clock, server } = await openClient(options);
      server.closesAfterBye = false;
      const closing = client.close();
      await clock.advance(1_999);
      equal(await stateOf(closing), "pending");
      ok(clock.isHeld, "the process stays alive with unref");
      if (isSilent) await clock.advance(1);
      else server.disconnect();
      await closing;
      equal(clock.timers, 0);
    }
  }
});

Deno.test("Client.close completes during a resume", async () => {
  const opened = await openWithGrace();
  opened.network.faults.set("one", new Error("no route"));
  opened.server.disconnect();
  await opened.clock.advance(500);
  await opened.client.close();
  equal(opened.clock.timers, 0);
  equal(await opened.client.closed, null);
});

Deno.test("Client.acquire aborted while disconnected rejects immediately and cancels later", async () => {
  const opened = await openWithGrace();
  const controller = new AbortController();
  const acquiring = opened.client.acquire("a", { signal: controller.signal });
  const request = opened.server.take("acquire");
  opened.server.disconnect();
  controller.abort(new Error("enough"));
  await rejects(acquiring, { message: "enough" });
  await resumeWith(opened, { waiting: [request.id] });
  const { server } = opened.network;
  server.grant(request);
  const cancel = server.take("cancel");
  equal(cancel.request, request.id);
  server.deliver({ id: cancel.id, ok: true, request: request.id, was: "held" });
  await settle();
  equal(server.received.length, 0);
});

Deno.test("[I-4] A request aborted before reaching the server is not sent after a resume", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "c", { mode: "PR" });
  const controller = new AbortController();
  const { signal } = controller;
  const lost = opened.client.acquire("a", { signal, atLeast: 60_000 });
  const { id } = opened.server.take("acquire");
  opened.server.disconnect();
  const unsent = [opened.client.acquire("b", { signal, atLeast: 60_000 }), lock.convert("EX", { signal })];
  await settle();
  controller.abort(new Error("enough"));
  await Promise.all([lost, ...unsent].map((wait) => rejects(wait, { message: "enough" })));
  await resumeWith(opened, { locks: [{ lock: lock.id, name: "c", mode: "PR", token: lock.token }] });
  const { server } = opened.network;
  deepEqual([server.take("cancel").request, server.received], [id, []]);
  deepEqual([lock.held, lock.mode], [true, "PR"]);
});

Deno.test("[I-4] A request aborted while queued for resending is not sent", async () => {
  const opened = await openWithGrace();
  const controller = new AbortController();
  const { signal } = controller;
  const acquire = (name: string) => opened.client.acquire(name, { signal, atLeast: 60_000 });
  const waits = Array.from({ length: 501 }, (_, index) => acquire(`n${index}`));
  const acquiresSentAfterPong = async (server: typeof opened.server) => {
    server.deliver({ id: server.received.splice(0).find(({ op }) => op === "ping")!.id, ok: true });
    await settle();
    return server.received.filter(({ op }) => op === "acquire").length;
  };
  equal(await acquiresSentAfterPong(opened.server), 1);
  opened.server.disconnect();
  await resumeWith(opened, {});
  controller.abort(new Error("enough"));
  const rejected = Promise.all(waits.map((wait) => rejects(wait, { message: "enough" })));
  await settle();
  equal(await acquiresSentAfterPong(opened.network.server), 0);
  await opened.clock.advance(5_000);
  await rejected;
});

Deno.test("[I-17] Client.acquire times out while disconnected", async () => {
  const opened = await openWithGrace();
  const acquiring = opened.client.acquire("a", { wait: 2_000 });
  opened.network.faults.set("one", new Error("no route"));
  opened.server.disconnect();
  await opened.clock.advance(3_999);
  equal(await stateOf(acquiring), "pending");
  await opened.clock.advance(1);
  await rejects(acquiring, ConnectionError);
});

Deno.test("[P-54] A lock lost to a kick reports the administrator's reason", async () => {
  const opened = await openClient();
  const lock = await grantedLock(opened, "a");
  opened.server.deliver({ push: "closing", reason: "kicked: hangs since noon" });
  equal(lock.signal.reason.message, 'Lock "a" was lost: its session ended: kicked: hangs since noon.');
});

Deno.test("[P-47] A lock lost to a kick while disconnected reports the administrator's reason", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.server.disconnect();
  await opened.clock.advance(100);
  const message = "Cannot resume the session: kicked: hangs since noon";
  opened.network.server.refuse(opened.network.server.take("hello").id, "SESSION_GONE", { message });
  await settle();
  equal(lock.signal.reason.message, `Lock "a" was lost: its session ended: ${message}.`);
});

Deno.test("[P-16] Client ends a session that another connection has resumed", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.server.deliver({ push: "closing", reason: "the session was resumed by another connection" });
  equal(lock.held, false);
  match((await opened.client.closed)?.message ?? "", /resumed/);
  equal(opened.network.tried.length, 1);
});

Deno.test("[I-17] Lock.convert honours wait and signal while disconnected", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  opened.network.faults.set("one", new Error("no route"));
  opened.server.disconnect();
  const controller = new AbortController();
  const aborted = lock.convert("PR", { signal: controller.signal });
  const waiting = lock.convert("PR", { wait: 1_000 });
  controller.abort(new Error("enough"));
  await rejects(aborted, { message: "enough" });
  await opened.clock.advance(2_999);
  equal(await stateOf(waiting), "pending");
  await opened.clock.advance(1);
  await rejects(waiting, ConnectionError);
  equal(lock.mode, "EX");
});

Deno.test("[I-17] Client.acquire times out on a connected but unresponsive server", async () => {
  const opened = await openClient();
  const caller = async () => await opened.client.acquire("a", { wait: 1_000 });
  const acquiring = caller();
  const request = opened.server.take("acquire");
  await opened.clock.advance(2_999);
  equal(await stateOf(acquiring), "pending");
  await opened.clock.advance(1);
  await rejects(acquiring, (error) => error instanceof ConnectionError && / caller /.test(error.stack!));
  // A later grant is released.
  opened.server.grant(request);
  const cancel = opened.server.take("cancel");
  equal(cancel.request, request.id);
  opened.server.deliver({ id: cancel.id, ok: true, request: request.id, was: "held" });
  await settle();
  equal(opened.server.received.length, 0);
});

Deno.test("[I-17] Client.tryAcquire gets its response despite a blocked event loop or a backlog", async () => {
  const opened = await openClient();
  const [first, second] = [opened.client.tryAcquire("a"), opened.client.tryAcquire("b")];
  opened.clock.stall(3_000);
  await opened.clock.advance(0);
  opened.server.grant(opened.server.take("acquire"));
  ok(await first);
  await opened.clock.advance(1_000);
  opened.server.grant(opened.server.take("acquire"));
  ok(await second);
});

Deno.test("[I-17] Waits time out on schedule despite responses to later requests", async () => {
  const opened = await openClient();
  const { client, server, clock } = opened;
  const lock = await grantedLock(opened, "a", { mode: "PR" });
  const waits = [client.acquire("b", { wait: 1_000 }), lock.convert("EX", { wait: 1_000 })];
  for (const wait of waits) wait.catch(() => {});
  server.take("acquire");
  server.take("convert");
  for (let count = 0; count < 6; count++) {
    for (const wait of waits) equal(await stateOf(wait), "pending");
    const verifying = lock.verify();
    server.deliver({ id: server.take("verify").id, ok: true, lock: lock.id, token: lock.token });
    await verifying;
    await clock.advance(500);
  }
  for (const wait of waits) equal(await stateOf(wait), "rejected");
});

Deno.test("[I-17] Waits time out on schedule despite a last-moment response to an earlier request", async () => {
  const opened = await openClient();
  const { client, server, clock } = opened;
  const lock = await grantedLock(opened, "a", { mode: "PR" });
  const verifying = lock.verify();
  const waits = [client.acquire("b", { wait: 1_000 }), lock.convert("EX", { wait: 1_000 })];
  for (const wait of waits) wait.catch(() => {});
  await clock.advance(2_500);
  server.deliver({ id: server.take("verify").id, ok: true, lock: lock.id, token: lock.token });
  await verifying;
  await clock.advance(500);
  for (const wait of waits) equal(await stateOf(wait), "rejected");
});

const VALID_MS = 30_000;
const USABLE_VALID_MS = 28_500;

/** How long a holder has to stop before others get its lock. */
const STOP_MS = 1_000;

function openWithValidity(): Promise<Opened> {
  return openClient({}, ["distrilock://one"], { validFor: VALID_MS });
}

/** Responds to a ping with `validFor`. */
async function confirmValidity({ network: { server } }: Opened, validFor: number): Promise<void> {
  server.deliver({ id: server.take("ping").id, ok: true, validFor });
  await settle();
}

/** Returns a client with unanswered pings, whose lock lost its validity and was released. */
async function openWithExpiredValidity(): Promise<Opened> {
  const opened = await openWithValidity();
  const lock = await grantedLock(opened, "a");
  await opened.clock.advance(USABLE_VALID_MS);
  ok(lock.signal.aborted);
  const { server } = opened.network;
  server.take("ping");
  await opened.clock.advance(STOP_MS);
  server.deliver({ id: server.take("release").id, ok: true, lock: lock.id });
  await settle();
  return opened;
}

Deno.test("[P-42] Lock adopts the mode and token of an unacknowledged conversion whose resend is rejected", async () => {
  const opened = await openClient({ grace: 10_000 });
  const lock = await grantedLock(opened, "a");
  const controller = new AbortController();
  const converting = lock.convert("NL", { signal: controller.signal });
  opened.server.take("convert");
  opened.server.disconnect();
  controller.abort(new Error("enough"));
  await resumeWith(opened, { locks: [{ lock: lock.id, name: "a", mode: "NL", token: 700 }] });
  const { server } = opened.network;
  server.refuse(server.take("convert").id, "CANCELLED");
  const cancel = server.take("cancel");
  server.deliver({ id: cancel.id, ok: true, request: cancel.request, was: "waiting" });
  await rejects(converting, /enough/);
  deepEqual([lock.mode, lock.token], ["NL", 700]);
});

Deno.test("Lock.release succeeds if the store loses a still-valid lock concurrently", async () => {
  const opened = await openWithValidity();
  const lock = await grantedLock(opened, "a");
  const releasing = lock.release();
  const { id } = opened.server.take("release");
  opened.server.lose(lock, "store");
  opened.server.refuse(id, "NOT_HELD");
  await releasing;
  equal(lock.signal.aborted, false);
});

Deno.test("[I-17] An abort ends a wait promptly on an unresponsive server", async () => {
  const opened = await openClient();
  const { client, server, clock } = opened;
  const lock = await grantedLock(opened, "a", { mode: "PR" });
  const controller = new AbortController();
  const waits = [
    client.acquire("b", { signal: controller.signal }),
    lock.convert("EX", { signal: controller.signal }),
    client.lead("c", { signal: controller.signal }, () => {}),
  ];
  controller.abort(new Error("enough"));
  await settle();
  await clock.advance(1_999);
  for (const wait of waits) equal(await stateOf(wait), "pending");
  await clock.advance(1);
  await rejects(waits[0]!, { message: "enough" });
  await rejects(waits[1]!, { message: "enough" });
  await waits[2];
  // The conversion completed before the cancel arrived, so the lock has the new mode.
  server.take("acquire");
  server.deliver({ id: server.take("convert").id, ok: true, lock: lock.id, mode: "EX", token: 999 });
  deepEqual([lock.held, lock.mode, lock.token], [true, "EX", 999]);
});

for (const [waitMs, abortMs] of [[0, 500], [1_000, 500], [1_000, 2_500]] as const) {
  Deno.test(`[I-17] An unconfirmed abort at ${abortMs} ms does not extend a ${waitMs} ms wait`, async () => {
    const opened = await openClient();
    const { client, server, clock } = opened;
    const lock = await grantedLock(opened, "a", { mode: "PR" });
    const controller = new AbortController();
    const options = { wait: waitMs, signal: controller.signal };
    const waits = [client.acquire("b", options), lock.convert("EX", options)];
    const ids = [server.take("acquire").id, server.take("convert").id];
    for (let nowMs = 0; nowMs < waitMs + 2_000; nowMs += 500) {
      if (nowMs === abortMs) {
        controller.abort(new Error("enough"));
        await settle();
        for (const id of ids) equal(server.take("cancel").request, id);
      }
      for (const wait of waits) equal(await stateOf(wait), "pending");
      const verifying = lock.verify();
      server.deliver({ id: server.take("verify").id, ok: true, lock: lock.id, token: lock.token });
      await verifying;
      await clock.advance(500);
    }
    for (const wait of waits) {
      equal(await stateOf(wait), "rejected");
      await rejects(wait, { message: "enough" });
    }
  });
}

Deno.test("[P-18] Lock.signal aborts shortly before validity expires", async () => {
  const opened = await openWithValidity();
  const { client, server, clock } = opened;
  const lock = await grantedLock(opened, "a");
  const waiting = client.acquire("b");
  const wait = server.take("acquire");
  equal(lock.remaining(), USABLE_VALID_MS);
  await clock.advance(USABLE_VALID_MS - 1);
  ok(lock.held);
  equal(server.received.length, 1, "only one ping is in flight");
  await clock.advance(1);
  const { reason } = lock.signal;
  ok(reason instanceof LockLostError);
  deepEqual([reason.reason, lock.held, lock.remaining()], ["store", false, 0]);
  // The server may recover and still consider the lock held, so the client releases it automatically.
  server.take("ping");
  await clock.advance(STOP_MS - 1);
  equal(server.received.length, 0, "the client delays the release so that the holder can stop");
  await clock.advance(1);
  const { id, lock: given } = server.take("release");
  equal(given, lock.id);
  const releasing = lock.release();
  equal(server.received.length, 0, "the client sends only one release");
  server.deliver({ id, ok: true, lock: lock.id });
  await rejects(releasing, reason);
  // The session survives and keeps its queue position.
  equal(await stateOf(waiting), "pending");
  equal(await stateOf(client.closed), "pending");
  server.disconnect();
  await rejects(waiting);
  equal(wait.names[0], "b");
  equal(clock.timers, 0);
});

Deno.test("[P-18] Lock stays valid through pings sent after each third of validFor", async () => {
  const opened = await openWithValidity();
  const lock = await grantedLock(opened, "a");
  for (let third = 0; third < 20; third++) {
    await opened.clock.advance(VALID_MS / 3);
    await confirmValidity(opened, VALID_MS);
  }
  ok(lock.held);
  equal(lock.remaining(), USABLE_VALID_MS);
  await opened.client.close();
  equal(opened.clock.timers, 0);
});

Deno.test("[P-18] Lock validity counts from when the ping was sent", async () => {
  const opened = await openWithValidity();
  const { clock, server } = opened;
  const lock = await grantedLock(opened, "a");
  await clock.advance(10_000);
  const { id } = server.take("ping");
  await clock.advance(2_000);
  // The safety margin is still based on 30 s.
  server.deliver({ id, ok: true, validFor: 25_000 });
  await settle();
  equal(lock.remaining(), 10_000 + 25_000 - 1_500 - 12_000);
  await clock.advance(21_500 - 1);
  ok(lock.held);
  await clock.advance(1);
  equal((lock.signal.reason as LockLostError).reason, "store");
});

Deno.test("Session pings more often as validFor shrinks, up to a limit", async () => {
  const opened = await openWithValidity();
  const { clock, server } = opened;
  const lock = await grantedLock(opened, "a");
  let pings = 0;
  while (!lock.signal.aborted && clock.now() < 2 * VALID_MS) {
    await clock.advance(50);
    for (const { op, id } of server.received.splice(0)) {
      if (op !== "ping") continue;
      pings++;
      // The store is unavailable, so the server does not extend the validity.
      server.deliver({ id, ok: true, validFor: Math.max(0, VALID_MS - clock.now()) });
    }
  }
  ok(clock.now() >= USABLE_VALID_MS && clock.now() < USABLE_VALID_MS + 50, `${clock.now()}`);
  ok(pings > 4 && pings < 12, `${pings} pings`);
});

Deno.test("Lock survives a brief store outage", async () => {
  const opened = await openWithValidity();
  const { clock } = opened;
  const lock = await grantedLock(opened, "a");
  await clock.advance(10_000);
  await confirmValidity(opened, 21_000);
  equal(lock.remaining(), 19_500);
  // The ping comes earlier than the usual third of the validity.
  await clock.advance(7_000);
  await confirmValidity(opened, VALID_MS);
  equal(lock.remaining(), USABLE_VALID_MS);
});

Deno.test("Lock.held detects expired validity before a delayed timer fires", async () => {
  const opened = await openWithValidity();
  const [one, other] = [await grantedLock(opened, "a"), await grantedLock(opened, "b")];
  opened.clock.stall(VALID_MS);
  equal(one.held, false);
  ok(one.signal.aborted && other.signal.aborted);
});

Deno.test("[P-18] Client.acquire confirms a grant that arrives after validity expired", async () => {
  const opened = await openWithExpiredValidity();
  const { client, network: { server } } = opened;
  const acquiring = client.acquire("a");
  server.grant(server.take("acquire"));
  await settle();
  equal(await stateOf(acquiring), "pending");
  ok(opened.clock.isHeld, "the process stays alive with unref");
  await confirmValidity(opened, VALID_MS);
  const { id, lock: request } = server.take("renew");
  server.deliver({ id, ok: true, lock: request });
  const lock = await acquiring;
  ok(lock.held);
  equal(lock.remaining(), USABLE_VALID_MS);
  // The new lock's validity is tracked as usual.
  await opened.clock.advance(USABLE_VALID_MS);
  ok(lock.signal.aborted);
});

Deno.test("[P-18] Client.acquire rejects if the server does not confirm validity", async () => {
  const opened = await openWithExpiredValidity();
  const { client, network: { server } } = opened;
  const acquiring = client.acquire("a");
  const { id } = server.received[0]!;
  server.grant(server.take("acquire"));
  await settle();
  await confirmValidity(opened, 1_000);
  const release = server.take("release");
  equal(release.lock, id);
  server.deliver({ id: release.id, ok: true, lock: id });
  await rejects(acquiring, { code: "STORE_UNAVAILABLE" });
  equal(server.received.length, 0);
});

Deno.test("[P-25] Session keeps ids increasing when a resume reveals a loss", async () => {
  const opened = await openWithGrace();
  const { client, network } = opened;
  const lock = await grantedLock(opened, "a");
  const pending = [client.acquire("b").catch(() => {})];
  lock.signal.addEventListener("abort", () => pending.push(client.acquire("c").catch(() => {})));
  network.server.disconnect();

  await resumeWith(opened, { locks: [] });

  const [resent, added] = [network.server.take("acquire"), network.server.take("acquire")];
  deepEqual([resent.names, added.names], [["b"], ["c"]]);
  ok(resent.id < added.id);
  await client.close();
  await Promise.all(pending);
});

Deno.test("Client ignores validFor in pings if the hello had none", async () => {
  const opened = await openClient();
  const lock = await grantedLock(opened, "a");
  opened.server.deliver({ push: "ping" });
  await confirmValidity(opened, 5);
  equal(lock.remaining(), Infinity);
  equal(opened.clock.timers, 0);
});

Deno.test("Session leaves no timer if it ends while confirming a late grant", async () => {
  const { client, server, clock } = await openWithValidity();
  const acquiring = client.acquire("a", { ttl: 1_000 });
  const request = server.take("acquire");
  await clock.advance(5_000);
  server.grant(request);
  server.disconnect();
  await rejects(acquiring, ConnectionError);
  equal(clock.timers, 0);
});

for (const moment of ["with the grant", "before the renewal's response", "between two renewals"]) {
  Deno.test(`Client.acquire retries in the next session if its session ends ${moment}`, async () => {
    const opened = await openClient({ reconnect: true });
    const { client, server, clock, network } = opened;
    const acquiring = client.acquire("a", { ttl: 30_000 });
    await clock.advance(60_000);
    server.grant(server.take("acquire"));
    if (moment !== "with the grant") await settle();
    if (moment === "between two renewals") server.refuse(server.take("renew").id, "STORE_UNAVAILABLE");
    server.disconnect();
    equal(await stateOf(acquiring), "pending");
    await acceptReconnect(opened);
    await clock.advance(500);
    network.server.grant(network.server.take("acquire"));
    const lock = await acquiring;
    deepEqual([lock.held, lock.session], [true, "s2"]);
  });
}

for (const [reason, code] of [["store", "STORE_UNAVAILABLE"], ["broken", "NOT_HELD"]] as const) {
  Deno.test(`Client.acquire rejects with ${code} if the lock is lost before delivery: ${reason}`, async () => {
    const { client, server, clock } = await openClient();
    const acquiring = client.acquire("a", { ttl: 30_000 });
    const request = server.take("acquire");
    await clock.advance(60_000);
    server.grant(request);
    await settle();
    server.deliver({ push: "lost", lock: request.id, name: "a", token: 1, reason });
    server.refuse(server.take("renew").id, "NOT_HELD");
    await rejects(acquiring, { code });
  });
}

for (
  const [kind, options, hello] of [
    ["no grace period", {}, { heartbeat: 15_000 }],
    ["a grace period", { grace: 10_000 }, { heartbeat: 15_000 }],
    ["a validity of 10 s", {}, { guarantee: "etcd", validFor: 10_000 }],
  ] as const
) {
  Deno.test(`[I-6] Lock with a ttl stays held while no timer runs, as in a hidden tab, with ${kind}`, async () => {
    const opened = await openClient(options, undefined, hello);
    const { clock, server } = opened;
    let warnings = 0;
    const lock = await grantedLock(opened, "a", { ttl: 10_000, onExpiring: () => warnings++ });
    for (let round = 0; round < 20; round++) {
      clock.stall(6_700);
      server.deliver({ push: "expiring", lock: lock.id, expiresIn: 3_300 });
      for (let request = server.received.shift(); request !== undefined; request = server.received.shift()) {
        const { id, op } = request;
        server.deliver({ id, ok: true, ...(op === "ping" ? { validFor: 10_000 } : { lock: lock.id }) });
        await settle();
      }
      ok(lock.held, `after ${clock.now()} ms`);
    }
    equal(warnings, 0);
    await opened.client.close();
  });
}

/** Every way to check whether a lock is held. */
const HELD_CHECKS: Readonly<Record<string, (lock: Lock) => boolean>> = {
  held: (lock) => lock.held,
  remaining: (lock) => lock.remaining() > 0,
  assertHeld: (lock) => doesNotFail(() => lock.assertHeld()),
  "signal.aborted": ({ signal }) => !signal.aborted,
  "signal.throwIfAborted": ({ signal }) => doesNotFail(() => signal.throwIfAborted()),
  toJSON: (lock) => lock.toJSON().held,
};

function doesNotFail(check: () => void): boolean {
  try {
    check();
    return true;
  } catch (error) {
    ok(error instanceof LockLostError, `${error}`);
    return false;
  }
}

for (const guarantee of ["local", "nfs", "etcd"] as const) {
  for (const grace of [undefined, 30_000]) {
    const kind = `${guarantee}, ${grace === undefined ? "without" : "with"} a grace period`;
    Deno.test(`[I-12] [P-95] Every held check detects session expiry despite delayed timers (${kind})`, async () => {
      for (const [check, isHeld] of Object.entries(HELD_CHECKS)) {
        const lifeMs = grace ?? 3 * 15_000;
        const more = guarantee === "local" ? {} : { validFor: 57_500 };
        const opened = await openClient({ grace }, undefined, { guarantee, heartbeat: 15_000, ...more });
        const lock = await grantedLock(opened, "a");
        const usableMs = lifeMs - lifeMs * 0.02 - Math.min(lifeMs * 0.03, 1_000);
        opened.clock.stall(usableMs - 1);
        ok(isHeld(lock), check);
        opened.clock.stall(1);
        equal(isHeld(lock), false, check);
        for (const [other, isHeldToo] of Object.entries(HELD_CHECKS)) equal(isHeldToo(lock), false, other);
        equal((lock.signal.reason as LockLostError).reason, "session");
        await opened.client.close();
        equal(opened.clock.timers, 0);
      }
    });
  }
}

Deno.test("[P-15] Client cancels a lost lock listed by a resume before requesting the name again", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a", { owner: "me" });
  opened.server.deliver({ push: "lost", lock: lock.id, name: "a", token: lock.token, reason: "expired" });
  void opened.client.acquire("a", { owner: "me" });
  opened.server.disconnect();
  await resumeWith(opened, { locks: [heldBy(lock)] });
  const { server } = opened.network;
  deepEqual(server.received.map(({ op }) => op), ["cancel", "acquire"]);
  equal(server.take("cancel").request, lock.id);
});

Deno.test("[P-56] Watch fails if it is rejected after a resume", async () => {
  const opened = await openWithGrace();
  const watch = opened.client.watch("a");
  opened.server.deliver({ id: opened.server.take("watch").id, ok: true });
  await watch.ready;
  opened.server.disconnect();
  await resumeWith(opened, {});
  const { server } = opened.network;
  const { id } = server.take("watch");
  server.refuse(id, "DENIED");
  await rejects(watch.next(), { name: "AccessDeniedError", code: "DENIED" });
  equal(server.take("cancel").request, id);
});

Deno.test("[P-107] A delayed startJob reports the current time and keeps its invocation time", async () => {
  const opened = await openWithGrace();
  const lock = await grantedLock(opened, "a");
  const starting = startJob(lock, { every: 60_000 }, performance.now());
  const first = opened.server.take("startJob");
  opened.server.disconnect();
  await resumeWith(opened, { locks: [{ lock: lock.id, name: "a", mode: "EX", token: lock.token }] });
  const { id, now, waited } = opened.network.server.take("startJob");
  deepEqual([now, waited], [first.now! + 100, first.waited! + 100]);
  opened.network.server.deliver({ id, ok: true, run: true, due: 0, next: 1 });
  await starting;
});

Deno.test("[P-15] in a cluster, a long grace period does not delay the move from a frozen daemon", async () => {
  const opened = await openClient({ grace: 600_000, reconnect: true }, TWO_SERVERS);
  const { network, clock, server } = opened;
  await clock.advance(4_100);
  ok(network.server !== server, "the client has reconnected");
  equal(network.dialled.at(-1)?.address, "two");
  await clock.advance(1_200);
  equal(network.dialled.at(-1)?.address, "one", "the client has given up on the second frozen daemon");
  await opened.client.close();
});
