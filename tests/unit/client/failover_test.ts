/**
 * Tests failover between scripted servers: server selection, retried requests and lost locks.
 *
 * @module
 */
import { deepEqual, equal, match, notEqual, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { connectWith } from "../../../client/typescript/connect.ts";
import { ConnectionError, LockError, LockLostError } from "../../../client/typescript/errors.ts";
import { BACKOFF_MS_MAX } from "../../../client/typescript/failover.ts";
import type { StatusEvent } from "../../../client/typescript/watch.ts";
import { ManualClientClock } from "./manual_clock.ts";
import {
  acceptReconnect,
  grantedLock,
  openClient,
  type Opened,
  ScriptedNetwork,
  ScriptedServer,
  settle,
  stateOf,
} from "./scripted_server.ts";

const URLS = ["distrilock://one", "distrilock://two", "distrilock://three"];

function openWithServers(): Promise<Opened> {
  return openClient({ reconnect: true }, URLS);
}

/** Collects the client's status events. */
function collectStatus({ client }: Opened): StatusEvent[] {
  const events: StatusEvent[] = [];
  void (async () => {
    for await (const event of client.status()) events.push(event);
  })();
  return events;
}

function eventTypes(events: readonly StatusEvent[]): string[] {
  return events.map((event) =>
    "server" in event ? `${event.type} ${new URL(event.server).hostname}` : event.type
  );
}

Deno.test("connect uses the first reachable server, or reports every failure", async () => {
  const network = new ScriptedNetwork();
  const internals = { dial: network.dial, clock: new ManualClientClock(), random: () => 1 };
  network.faults.set("one", new Error("no route"));
  const opening = connectWith(URLS, {}, internals);
  await settle();
  deepEqual(network.tried, ["one", "two"]);
  network.server.acceptHello();
  await (await opening).close();
  for (const host of ["two", "three"]) network.faults.set(host, new Error(`no ${host}`));
  const failing = rejects(connectWith(URLS, {}, internals), (error) => {
    ok(error instanceof ConnectionError);
    equal(error.code, "UNREACHABLE");
    match(error.message, /no route.*no two.*no three/);
    return true;
  });
  await settle();
  await internals.clock.advance(10_000);
  await failing;
  equal(internals.clock.timers, 0);
  await rejects(connectWith([], {}, internals), RangeError);
});

Deno.test("connect divides its time among the servers", async () => {
  const network = new ScriptedNetwork();
  const clock = new ManualClientClock();
  const options = { connectTimeout: 3_000 };
  const opening = connectWith(URLS, options, { dial: network.dial, clock, random: () => 1 });
  const outcome = rejects(opening, /no response within 1000 ms/);
  await settle();
  await clock.advance(2_500);
  deepEqual(network.tried, URLS.map((url) => new URL(url).hostname));
  await clock.advance(500);
  await outcome;
});

Deno.test("connect reaches the first server despite a slow access key callback", async () => {
  const network = new ScriptedNetwork();
  const clock = new ManualClientClock();
  const accessKey = () => new Promise<string>((resolve) => clock.after(6_000, () => resolve("key")));
  const opening = connectWith(URLS.slice(1), { accessKey }, { dial: network.dial, clock, random: () => 1 });
  await settle();
  await clock.advance(6_000);
  deepEqual(network.tried, ["two", "three"]);
  const [two, three] = network.dialled.map(({ server }) => server);
  two!.acceptHello();
  const client = await opening;
  await clock.advance(6_000);
  equal(three!.received.length, 0, "the client sends no hello to the second server");
  await client.close();
  equal(clock.timers, 0);
});

Deno.test("Client reconnects after a hello response so late that the session has expired", async () => {
  const opened = await openClient({ reconnect: true, grace: 3_000, connectTimeout: 4_000 });
  const { client, network, server, clock } = opened;
  server.disconnect();
  // The grace period expires, and two hellos for a new session queue up at the stalled server.
  const hellos = () => network.dialled.map(({ server }) => server).filter(({ isClosed }) => !isClosed);
  await clock.advance(3_000);
  while (hellos().length < 2) await clock.advance(500);
  const [late, other] = hellos();
  other!.ignoresClose = true;
  late!.acceptHello({ session: "s2" });
  await settle();
  await clock.advance(100);
  other!.disconnect();
  equal(await stateOf(client.closed), "pending");
  await acceptReconnect(opened, "s3");
  ok((await grantedLock(opened, "a")).held);
  await client.close();
  equal(clock.timers, 0);
});

Deno.test("Client reports lost locks and fails over after a disconnect", async () => {
  const opened = await openWithServers();
  const { client, network, server } = opened;
  const events = collectStatus(opened);
  const lock = await grantedLock(opened, "a");
  await opened.clock.advance(BACKOFF_MS_MAX);
  network.faults.set("one", new Error("no route"));
  server.disconnect();
  ok(lock.signal.reason instanceof LockLostError);
  await settle();
  deepEqual(network.tried, ["one", "two"], "the client starts with the next server");
  network.server.acceptHello({ session: "s2" });
  await settle();
  equal(client.session, "s2");
  equal(network.server.received.length, 0, "the client does not reacquire the lost lock");
  ok(await grantedLock(opened, "a"));
  await client.close();
  await settle();
  deepEqual(eventTypes(events), ["disconnected one", "connected two", "closed"]);
});

Deno.test("Client.acquire continues in the next session with its remaining wait", async () => {
  const opened = await openWithServers();
  const [waiting, endless] = [opened.client.acquire("a", { wait: 5_000 }), opened.client.acquire("b")];
  await opened.clock.advance(1_000);
  opened.server.disconnect();
  const late = opened.client.acquire("c", { wait: 5_000 });
  await acceptReconnect(opened);
  const { server } = opened.network;
  const first = server.take("acquire");
  deepEqual(first.names, ["a"]);
  ok(first.wait! < 4_000 && first.wait! > 3_000, `${first.wait}`);
  const second = server.take("acquire");
  equal(second.wait, undefined);
  const third = server.take("acquire");
  ok(third.wait! < 5_000, `${third.wait}`);
  for (const request of [first, second, third]) server.grant(request);
  await Promise.all([waiting, endless, late]);
  await opened.client.close();
});

Deno.test("Client.acquire keeps waiting through a store outage after failover", async () => {
  const opened = await openWithServers();
  const waiting = opened.client.acquire("a");
  opened.server.take("acquire");
  opened.server.disconnect();
  await acceptReconnect(opened);
  const { server } = opened.network;
  for (let tries = 0; tries < 3; tries++) {
    server.refuse(server.take("acquire").id, "STORE_UNAVAILABLE");
    await settle();
    await opened.clock.advance(10_000);
  }
  server.grant(server.take("acquire"));
  equal((await waiting).held, true);
  // A new request is rejected instead of retried.
  const refused = rejects(opened.client.acquire("b"), { code: "STORE_UNAVAILABLE" });
  server.refuse(server.take("acquire").id, "STORE_UNAVAILABLE");
  await refused;
});

Deno.test("[I-17] Client.acquire makes a final attempt at its deadline during a store outage", async () => {
  const opened = await openWithServers();
  const endMs = opened.clock.now() + 5_000;
  const waiting = opened.client.acquire("a", { wait: 5_000 }).catch(({ code }) => code);
  opened.server.take("acquire");
  opened.server.disconnect();
  await acceptReconnect(opened);
  const { server } = opened.network;
  const again = server.take("acquire");
  await opened.clock.advance(endMs - 1 - opened.clock.now());
  server.refuse(again.id, "STORE_UNAVAILABLE");
  await settle();
  await opened.clock.advance(1);
  const last = server.take("acquire");
  equal(last.wait, 0);
  server.refuse(last.id, "BUSY");
  equal(await waiting, "TIMEOUT");
});

Deno.test("[P-106] connect prefers a server with an available store, but falls back to any", async () => {
  for (
    const [unavailableCount, tried] of [[1, ["one", "two"]], [4, ["one", "two", "three", "one"]]] as const
  ) {
    const [network, clock] = [new ScriptedNetwork(), new ManualClientClock()];
    const opening = connectWith(URLS, {}, { dial: network.dial, clock, random: () => 1 });
    for (const [index] of tried.entries()) {
      await settle();
      await clock.advance(100);
      await settle();
      network.server.acceptHello(index < unavailableCount ? { storeUnavailable: true } : {});
    }
    await opening;
    deepEqual(network.tried, tried);
    for (const { server } of network.dialled.slice(0, -1)) server.take("bye");
  }
});

for (const connectTimeout of [2_000, 10_000]) {
  Deno.test(`Client does not time out because its event loop was blocked (${connectTimeout} ms)`, async () => {
    const [network, clock] = [new ScriptedNetwork(), new ManualClientClock()];
    const acceptAfterStall = async () => {
      await settle();
      const { server } = network;
      clock.stall(connectTimeout + 500);
      await clock.advance(1);
      server.acceptHello();
      await settle();
    };
    const internals = { dial: network.dial, clock, random: () => 1 };
    const opening = connectWith("distrilock://one", { connectTimeout }, internals);
    await acceptAfterStall();
    const client = await opening;
    await clock.advance(BACKOFF_MS_MAX);
    network.server.disconnect();
    const acquiring = client.acquire("a");
    await acceptAfterStall();
    network.server.grant(network.server.take("acquire"));
    equal((await acquiring).held, true);
  });
}

Deno.test("Client with unref keeps the process alive while the program waits for the store", async () => {
  const opened = await openWithServers();
  const { client, clock, network } = opened;
  const working = client.once("nightly", { every: "20h" }, () => "report");
  opened.server.deliver({
    id: opened.server.take("jobPeriod").id,
    ok: true,
    due: 0,
    next: 1,
    wait: 3_600_000,
  });
  await settle();
  opened.server.take("acquire");
  opened.server.disconnect();
  await acceptReconnect(opened);
  network.server.refuse(network.server.take("acquire").id, "STORE_UNAVAILABLE");
  await settle();
  ok(clock.isHeld, "the pending acquire keeps the process alive");
  await clock.advance(1_000);
  network.server.grant(network.server.take("acquire"));
  await settle();
  network.server.deliver({ id: network.server.take("startJob").id, ok: true, run: true, due: 0, next: 1 });
  await settle();
  network.server.refuse(network.server.take("finishJob").id, "STORE_UNAVAILABLE");
  await settle();
  ok(clock.isHeld, "the unrecorded run keeps the process alive");
  await clock.advance(1_000);
  for (const op of ["finishJob", "release"] as const) {
    const { id, lock } = network.server.take(op);
    network.server.deliver({ id, ok: true, lock });
    await settle();
  }
  deepEqual(await working, { ran: true, result: "report" });
  ok(!clock.isHeld);
  await client.close();
});

Deno.test("An idle client with unref lets the process exit during an outage", async () => {
  const opened = await openClient({ grace: 600_000 });
  const { client, clock, network } = opened;
  await grantedLock(opened, "a", { ttl: 9_000 });
  const late = rejects(client.acquire("b", { wait: 100 }), { code: "UNREACHABLE" });
  ok(clock.isHeld);
  await clock.advance(5_000);
  await late;
  ok(!clock.isHeld, "a pending renewal and cancel do not keep the process alive");
  opened.server.disconnect();
  await clock.advance(1_000);
  equal(network.server.received[0]?.op, "hello");
  ok(!clock.isHeld);
  await client.close();
});

Deno.test("Client with a long grace period tries the next server after 1 s", async () => {
  const opened = await openClient({ grace: 600_000 }, URLS);
  await grantedLock(opened, "a");
  opened.server.disconnect();
  await opened.clock.advance(999);
  deepEqual(opened.network.tried, ["one", "one"]);
  await opened.clock.advance(101);
  deepEqual(opened.network.tried, ["one", "one", "two"]);
  await opened.client.close();
});

Deno.test("Client retries requests in call order", async () => {
  const opened = await openWithServers();
  const signal = new AbortController().signal;
  const options = [{}, { wait: 5_000 }, { signal }, { wait: 5_000, signal }];
  const names = [...options, ...options].map((_options, index) => `n${index}`);
  const waits = names.map((name, index) => opened.client.acquire(name, options[index % options.length]));
  opened.server.disconnect();
  await acceptReconnect(opened);
  const { server } = opened.network;
  const again = names.map(() => server.take("acquire"));
  deepEqual(again.flatMap(({ names }) => names), names);
  for (const request of again) server.grant(request);
  await Promise.all(waits);
  await opened.client.close();
});

Deno.test("Client.acquire reports an outage if its wait expires between sessions", async () => {
  const opened = await openWithServers();
  for (const host of ["one", "two", "three"]) opened.network.faults.set(host, new Error("no route"));
  const waiting = opened.client.acquire("a", { wait: 3_000 });
  opened.server.disconnect();
  await opened.clock.advance(2_999);
  equal(await stateOf(waiting), "pending");
  await opened.clock.advance(1);
  await rejects(waiting, ConnectionError);
  await opened.client.close();
});

Deno.test("Client.acquire reports the connection error after connectTimeout", async () => {
  const opened = await openWithServers();
  for (const host of ["one", "two", "three"]) opened.network.faults.set(host, new Error(`no ${host}`));
  opened.server.disconnect();
  const requests = [
    opened.client.acquire("a"),
    opened.client.tryAcquire("a"),
    opened.client.who("a"),
    opened.client.list().next(),
  ];
  const outcomes = requests.map((request) =>
    rejects(request, (error) => error instanceof ConnectionError && /no three/.test(error.message))
  );
  await opened.clock.advance(9_999);
  equal(await stateOf(requests[0]!), "pending");
  await opened.clock.advance(1);
  await Promise.all(outcomes);
  await opened.client.close();
  equal(opened.clock.timers, 0);
});

Deno.test("[I-17] Client.tryAcquire ends within two seconds when no server responds", async () => {
  const opened = await openWithServers();
  opened.server.disconnect();
  const trying = opened.client.tryAcquire("a");
  await opened.clock.advance(1_999);
  equal(await stateOf(trying), "pending");
  await opened.clock.advance(1);
  equal(await stateOf(trying), "rejected");
  await rejects(trying, { name: "ConnectionError", code: "UNREACHABLE" });
  await opened.client.close();
});

Deno.test("Client retries all servers with backoff and reports each round", async () => {
  const opened = await openWithServers();
  const events = collectStatus(opened);
  await opened.clock.advance(BACKOFF_MS_MAX);
  for (const host of ["one", "two", "three"]) opened.network.faults.set(host, new Error("no route"));
  opened.server.disconnect();
  await opened.clock.advance(20_000);
  const delays = events.flatMap((event) => event.type === "retrying" ? [event.delay] : []);
  deepEqual(delays.slice(0, 4), [100, 200, 400, 800]);
  equal(delays.at(-1), BACKOFF_MS_MAX);
  equal(opened.network.tried.length, 1 + 3 * delays.length);
  await opened.client.close();
});

Deno.test("Client backs off from a server that ends every session immediately", async () => {
  const opened = await openClient({ reconnect: true });
  const { network, clock } = opened;
  for (let round = 0; round < 8; round++) {
    network.server.disconnect();
    await acceptReconnect(opened, `s${round}`);
  }
  network.server.disconnect();
  const before = network.tried.length;
  await clock.advance(4_000);
  equal(network.tried.length, before);
  await opened.client.close();
});

Deno.test("Client closes when the server no longer supports its protocol", async () => {
  const opened = await openClient({ reconnect: true });
  const code = "UNSUPPORTED";
  const waiting = opened.client.acquire("a");
  const outcome = rejects(waiting, { name: "ConnectionError", code });
  opened.server.disconnect();
  await opened.clock.advance(1_000);
  opened.network.server.refuse(opened.network.server.take("hello").id, code);
  await outcome;
  equal((await opened.client.closed)?.code, code);
  await rejects(opened.client.acquire("b"), { code });
  equal(opened.clock.timers, 0);
});

/** Hello responses from a server or proxy, keyed by the resulting error code. */
const HELLO_FAILURES: Readonly<Record<string, (server: ScriptedServer) => void>> = {
  UNAUTHENTICATED: (server) => server.refuse(server.take("hello").id, "UNAUTHENTICATED"),
  DENIED: (server) => server.refuse(server.take("hello").id, "DENIED"),
  LIMIT: (server) => server.refuse(null, "LIMIT"),
  DRAINING: (server) => server.refuse(server.take("hello").id, "DRAINING"),
  STORE_UNAVAILABLE: (server) => server.refuse(server.take("hello").id, "STORE_UNAVAILABLE"),
  INTERNAL: (server) => server.refuse(server.take("hello").id, "INTERNAL"),
  UNREACHABLE: (server) => server.disconnect(new Error("read ECONNRESET")),
  UNSUPPORTED: (server) => server.deliver("HTTP/1.1 400 Bad Request"),
};

Deno.test("connect retries after a proxy reports an outage", async () => {
  for (const line of ["HTTP/1.1 502 Bad Gateway\r", "HTTP/1.0 503 Service Unavailable", "HTTP/1.1 504"]) {
    const network = new ScriptedNetwork();
    const clock = new ManualClientClock();
    const opening = connectWith("distrilock://one", {}, { dial: network.dial, clock, random: () => 1 });
    await settle();
    network.server.deliver(line);
    await settle();
    await clock.advance(100);
    network.server.acceptHello();
    await (await opening).close();
    equal(network.tried.length, 2, line);
  }
});

Deno.test("A previously connected client reports rejections and keeps retrying", async () => {
  for (const [code, respond] of Object.entries(HELLO_FAILURES)) {
    const opened = await openClient({ reconnect: true });
    const events = collectStatus(opened);
    opened.server.disconnect();
    await opened.clock.advance(200);
    respond(opened.network.server);
    await settle();
    const retrying = events.flatMap((event) => event.type === "retrying" ? [event.error.code] : []);
    deepEqual(retrying, [code]);
    await acceptReconnect(opened);
    equal(opened.client.session, "s2", code);
    await opened.client.close();
  }
});

Deno.test("connect retries only transient errors, until its timeout", async () => {
  for (const [code, respond] of Object.entries(HELLO_FAILURES)) {
    const network = new ScriptedNetwork();
    const clock = new ManualClientClock();
    const opening = connectWith("distrilock://one", {}, { dial: network.dial, clock, random: () => 1 });
    await settle();
    respond(network.server);
    if (["UNAUTHENTICATED", "DENIED", "UNSUPPORTED"].includes(code)) {
      await rejects(opening, {
        name: code === "UNSUPPORTED" ? "ConnectionError" : "AccessDeniedError",
        code,
      });
      equal(network.tried.length, 1);
    } else {
      await settle();
      await clock.advance(100);
      network.server.acceptHello();
      await (await opening).close();
      equal(network.tried.length, 2, code);
    }
    equal(clock.timers, 0, code);
  }
});

Deno.test("connect reports a rejection in preference to timeouts", async () => {
  const urls = ["distrilock://one", "distrilock://two", "distrilock://three", "distrilock://four"];
  for (
    const [count, connectTimeout, code] of [
      [2, 10_000, "UNAUTHENTICATED"],
      [4, 1_000, "UNAUTHENTICATED"],
      [1, 10_000, "STORE_UNAVAILABLE"],
      [2, 10_000, "STORE_UNAVAILABLE"],
    ] as const
  ) {
    const clock = new ManualClientClock();
    const dial = ({ hostname }: URL) => {
      if (hostname !== "one") return Promise.reject(new Error("no route"));
      const server = new ScriptedServer();
      clock.after(500, () => server.isClosed || server.refuse(server.take("hello").id, code));
      return Promise.resolve(server.open);
    };
    const internals = { dial, clock, random: () => 1 };
    const opening = connectWith(urls.slice(0, count), { connectTimeout }, internals);
    const outcome = rejects(opening, { code, message: new RegExp(`one:13123: Cannot do it: ${code}`) });
    await settle();
    await clock.advance(connectTimeout);
    await outcome;
  }
});

Deno.test("connect and requests that find no server are rejected with the caller in the stack", async () => {
  const checkStack = async (call: () => Promise<unknown>, causeFailure: () => unknown) => {
    const calling = (async function caller() {
      await call();
    })();
    const outcome = rejects(calling, (error: Error) => /\bcaller\b/.test(error.stack ?? ""));
    await settle();
    await causeFailure();
    await outcome;
  };
  const network = new ScriptedNetwork();
  const internals = { dial: network.dial, clock: new ManualClientClock() };
  await checkStack(
    () => connectWith("distrilock://one", {}, internals),
    () => network.server.refuse(network.server.take("hello").id, "DENIED"),
  );
  const disconnected = await openClient();
  await checkStack(() => disconnected.client.who("a"), () => disconnected.server.disconnect());
  const closed = await openWithServers();
  await checkStack(() => closed.client.acquire("a"), () => closed.client.close());
  const searching = await openWithServers();
  searching.server.disconnect();
  await checkStack(() => searching.client.acquire("a"), () => searching.client.close());
});

Deno.test("connect accepts an access key as a Buffer", async () => {
  const opened = await openClient({ reconnect: true, accessKey: Buffer.from("key\n") as never });
  opened.server.disconnect();
  await opened.clock.advance(200);
  equal(opened.network.server.take("hello").accessKey, "key");
});

Deno.test("connect calls the access key callback before each hello and trims the result", async () => {
  const keys = ["old\n", Buffer.from("older\n") as never, "new"];
  const opened = await openClient(
    { reconnect: true, accessKey: () => Promise.resolve(keys.shift()) },
    undefined,
    {},
  );
  opened.server.disconnect();
  await opened.clock.advance(200);
  const { server } = opened.network;
  const hello = server.take("hello");
  equal(hello.accessKey, "older");
  server.refuse(hello.id, "UNAUTHENTICATED");
  await settle();
  await opened.clock.advance(1_000);
  equal((opened.network.server.received[0] as typeof hello).accessKey, "new");
  opened.network.server.acceptHello({ session: "s2" });
  await settle();
  equal(opened.client.session, "s2");
  await opened.client.close();
});

Deno.test("connect retries a failing access key callback and times out on a hanging one", async () => {
  const network = new ScriptedNetwork();
  const clock = new ManualClientClock();
  const internals = { dial: network.dial, clock, random: () => 1 };
  let keyCalls = 0;
  const accessKey = () =>
    ++keyCalls === 1 ? Promise.reject(new Error("vault sealed")) : new Promise<string>(() => {});
  const opening = rejects(connectWith("distrilock://one", { accessKey }, internals), { code: "UNREACHABLE" });
  await settle();
  await clock.advance(10_000);
  await opening;
  equal(keyCalls, 3);
  equal(clock.timers, 0);
});

Deno.test("Client keeps its lock if the access key callback throws a protocol error code", async () => {
  const errors: Error[] = [];
  const accessKey = () => errors.length > 0 ? Promise.reject(errors.pop()) : "key";
  const opened = await openClient({ grace: 10_000, accessKey });
  const lock = await grantedLock(opened, "a");
  errors.push(new LockError({ code: "SESSION_GONE", message: "of another client" }));
  opened.server.disconnect();
  await opened.clock.advance(1_000);
  deepEqual([errors, lock.held], [[], true]);
  ok(opened.network.server.take("hello").resume);
});

Deno.test("connect rejects with signal.reason itself, even if it is a ConnectionError", async () => {
  const controller = new AbortController();
  const { signal } = controller;
  const internals = { dial: new ScriptedNetwork().dial, clock: new ManualClientClock(), random: () => 1 };
  const opening = connectWith("distrilock://one", { signal }, internals);
  await settle();
  controller.abort(new ConnectionError("of another client"));
  await rejects(opening, (error) => error === signal.reason);
});

Deno.test("connect retries a single server after a connection hangs", async () => {
  const network = new ScriptedNetwork();
  const clock = new ManualClientClock();
  const opening = connectWith("distrilock://one", {}, { dial: network.dial, clock, random: () => 1 });
  await settle();
  const silent = network.server;
  await clock.advance(6_000);
  notEqual(network.server, silent);
  network.server.acceptHello();
  await (await opening).close();
});

Deno.test("Client recovers from any value thrown by the access key callback", async () => {
  for (const thrown of [new Error("vault sealed"), "vault sealed", { status: 503 }, undefined]) {
    let keyCalls = 0;
    const accessKey = () => ++keyCalls === 2 ? Promise.reject(thrown) : Promise.resolve("key");
    const opened = await openClient({ reconnect: true, accessKey });
    opened.server.disconnect();
    await opened.clock.advance(200);
    equal(keyCalls, 2);
    await acceptReconnect(opened);
    equal(opened.client.session, "s2");
    await opened.client.close();
  }
});

Deno.test("[P-51] Client keeps its locks on a draining server and sends requests elsewhere", async () => {
  const opened = await openWithServers();
  const { client, network, server } = opened;
  const events = collectStatus(opened);
  const lock = await grantedLock(opened, "a");
  const waiting = client.acquire("b", { wait: 60_000 });
  const request = server.take("acquire");
  server.deliver({ push: "draining", closesIn: 30_000 });
  server.refuse(request.id, "DRAINING");
  await settle();
  deepEqual(network.tried, ["one", "two"], "the client does not redial the draining server");
  network.server.acceptHello({ session: "s2" });
  await settle();
  ok(lock.held);
  network.server.grant(network.server.take("acquire"));
  const next = await waiting;
  const releasing = lock.release();
  const release = server.take("release");
  equal(release.lock, lock.id);
  server.deliver({ id: release.id, ok: true, lock: lock.id });
  server.disconnect();
  await releasing;
  ok(next.held);
  equal(client.session, "s2");
  await client.close();
  await settle();
  deepEqual(eventTypes(events), [
    "draining one",
    "connected two",
    "disconnected one",
    "closed",
  ]);
});

Deno.test("[P-51] Client with a single server waits for it to restart after a drain", async () => {
  const opened = await openClient({ reconnect: true });
  const { client, network, server, clock } = opened;
  const waiting = client.acquire("a");
  server.deliver({ push: "draining", closesIn: 30_000 });
  server.refuse(server.take("acquire").id, "DRAINING");
  for (let round = 0; round < 3; round++) {
    for (let tried = 0; tried < 50 && network.dialled.length < round + 2; tried++) await clock.advance(100);
    await settle();
    network.server.refuse(network.server.take("hello").id, "DRAINING");
    await settle();
  }
  await acceptReconnect(opened);
  network.server.grant(network.server.take("acquire"));
  ok((await waiting).held);
  await client.close();
});

Deno.test("Client without reconnect reports DRAINING and closes with its session", async () => {
  const { client, network, server } = await openClient({ reconnect: false }, URLS);
  const waiting = client.acquire("a");
  server.deliver({ push: "draining", closesIn: 30_000 });
  server.refuse(server.take("acquire").id, "DRAINING");
  await rejects(waiting, { code: "DRAINING" });
  server.disconnect();
  ok(await client.closed instanceof ConnectionError);
  equal(network.tried.length, 1);
});

Deno.test("Client.close cleans up at any point in the handshake", async () => {
  for (let microtasks = 0; microtasks < 12; microtasks++) {
    const opened = await openClient({ reconnect: true });
    opened.server.disconnect();
    await opened.clock.advance(1_000);
    opened.network.server.acceptHello({ session: "s2" });
    for (let step = 0; step < microtasks; step++) await Promise.resolve();
    const waiting = opened.client.acquire("a");
    const outcome = rejects(waiting, ConnectionError);
    await opened.client.close();
    await outcome;
    ok(opened.network.server.isClosed, `the connection is closed after ${microtasks} microtasks`);
    await rejects(opened.client.acquire("b"), ConnectionError);
    equal(opened.clock.timers, 0);
  }
});

Deno.test("Client.watch continues in the next session with a resync event", async () => {
  const opened = await openWithServers();
  const watch = opened.client.watch("a/");
  const begun = opened.server.take("watch");
  opened.server.deliver({ id: begun.id, ok: true });
  await watch.ready;
  const party = { session: "s2", request: 2, mode: "EX", since: 1, token: 7 } as const;
  opened.server.disconnect();
  await acceptReconnect(opened);
  const { server } = opened.network;
  const again = server.take("watch");
  equal(again.prefix, "a/");
  server.deliver({ id: again.id, ok: true });
  server.deliver({ push: "event", watch: again.id, seq: 1, event: "granted", name: "a/1", party });
  deepEqual((await watch.next()).value, { event: "resync" });
  deepEqual((await watch.next()).value, { event: "granted", name: "a/1", party });
  const ended = watch.return();
  await settle();
  server.deliver({ id: server.take("cancel").id, ok: true, request: again.id, was: "watching" });
  await ended;
  // A closed watch is not restarted.
  server.disconnect();
  await acceptReconnect(opened, "s3");
  equal(opened.network.server.received.length, 0);
  await opened.client.close();
});

Deno.test("Client.watch fails if the next server rejects it", async () => {
  const opened = await openWithServers();
  const watch = opened.client.watch("");
  opened.server.deliver({ id: opened.server.take("watch").id, ok: true });
  await watch.ready;
  opened.server.disconnect();
  await acceptReconnect(opened);
  opened.network.server.refuse(opened.network.server.take("watch").id, "LIMIT");
  await rejects(watch.next(), { code: "LIMIT" });
  await opened.client.close();
});

Deno.test("Client retries only read-only requests on another server", async () => {
  const opened = await openWithServers();
  const querying = opened.client.who("a");
  const breaking = opened.client.break("a", { token: 7, reason: "gone" });
  const outcome = rejects(breaking, ConnectionError);
  opened.server.disconnect();
  await outcome;
  await acceptReconnect(opened);
  const { server } = opened.network;
  const { id } = server.take("who");
  equal(server.received.length, 0);
  const state = { name: "a", held: [], waiting: [], heldCount: 0, waitingCount: 0, external: null };
  server.deliver({ id, ok: true, ...state });
  deepEqual(await querying, state);
  await opened.client.close();
});

Deno.test("Client retries every query in a new session", async () => {
  const opened = await openWithServers();
  const { client, client: { administrator } } = opened;
  const queries = Object.entries({
    explain: client.explain("a"),
    list: client.list().next(),
    history: client.history(),
    top: client.top(),
    overview: client.overview(),
    jobs: client.jobs(),
    sessions: administrator.sessions().next(),
    status: administrator.status(),
    health: administrator.health(),
  });
  const outcomes = queries.map(([op, query]) => rejects(query, { code: "LIMIT" }, op));
  await settle();
  opened.server.disconnect();
  await acceptReconnect(opened);
  const { server } = opened.network;
  for (const { id } of server.received.splice(0)) server.refuse(id, "LIMIT");
  await Promise.all(outcomes);
  await client.close();
});

Deno.test("Client.close ends at once while no server responds", async () => {
  const opened = await openWithServers();
  const waiting = opened.client.acquire("a");
  const outcome = rejects(waiting, ConnectionError);
  opened.server.disconnect();
  await opened.clock.advance(1_000);
  equal(opened.network.server.received[0]?.op, "hello", "the client is in the middle of a handshake");
  await opened.client.close();
  await outcome;
  ok(opened.network.server.isClosed);
  equal(opened.clock.timers, 0);
  equal(await opened.client.closed, null);
  deepEqual(await opened.client.status().next(), { value: { type: "closed", error: null }, done: false });
});

Deno.test("Client.query returns all holders and waiters of a contended name", async () => {
  const { client, server } = await openClient();
  const querying = client.query("a");
  const party = (request: number) => ({ session: "s2", request, mode: "PR", since: 1 }) as const;
  const listed = { name: "a1", held: [party(1)], waiting: [], heldCount: 1, waitingCount: 0 };
  const crowded = { name: "a2", held: [party(2)], waiting: [party(3)], heldCount: 2, waitingCount: 1 };
  server.deliver({ id: server.take("list").id, ok: true, names: [listed, crowded], next: null });
  await settle();
  const { id, name } = server.take("who");
  equal(name, "a2");
  server.deliver({ id, ok: true, ...crowded, held: [party(2), party(4)], external: null });
  const { held, pending } = await querying;
  deepEqual(held.map(({ name, request }) => [name, request]), [["a1", 1], ["a2", 2], ["a2", 4]]);
  deepEqual(pending.map(({ name, request }) => [name, request]), [["a2", 3]]);
});

Deno.test("Client applies its default reason and labels", async () => {
  const { client, server } = await openClient({ reason: "nightly", labels: { team: "billing" } });
  const acquiring = [client.acquire("a"), client.acquire("b", { reason: "rebill", labels: {} })];
  const [first, second] = [server.take("acquire"), server.take("acquire")];
  deepEqual([first.reason, first.labels], ["nightly", { team: "billing" }]);
  deepEqual([second.reason, second.labels], ["rebill", {}]);
  for (const request of [first, second]) server.grant(request);
  await Promise.all(acquiring);
});
