/**
 * Tests the client against a scripted server: waits, responses, aborts and disconnects.
 *
 * @module
 */
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { runInNewContext } from "node:vm";
import { setTimeout as sleep } from "node:timers/promises";
import {
  ConnectionError,
  LockBusyError,
  LockError,
  LockLostError,
} from "../../../client/typescript/errors.ts";
import { grantedLock, openClient, openLock, settle, stateOf } from "./scripted_server.ts";

const party = { session: "s2", request: 2, mode: "EX", since: 1, token: 7 } as const;

Deno.test("Client.acquire sends its options and returns the granted lock", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a/b", { mode: "shared", wait: 5, reason: "why" });
  const request = server.take("acquire");
  deepEqual(JSON.parse(JSON.stringify(request)), {
    id: 2,
    op: "acquire",
    names: ["a/b"],
    mode: "PR",
    wait: 5,
    reason: "why",
  });
  server.grant(request, 42);
  const lock = await acquiring;
  deepEqual(
    [lock.name, lock.mode, lock.token, lock.guarantee, lock.id, lock.held],
    ["a/b", "PR", 42, "local", 2, true],
  );
});

Deno.test("Client rejects options that it would otherwise ignore", async () => {
  const { client, server, lock } = await openLock();
  const acquireCalls = (invalid: never) => [
    client.acquire("a", invalid),
    client.tryAcquire("a", invalid),
    client.request("a", invalid, () => {}),
    client.once("a", invalid, () => {}),
  ];
  const otherCalls = (invalid: never) => [
    client.lead("a", invalid, () => {}),
    client.leader("a", invalid).next(),
    client.list(invalid).next(),
    Promise.try(() => client.watch("a", invalid)),
    lock.convert("PR", invalid),
  ];
  const assertAllReject = (calls: Promise<unknown>[], message: RegExp) =>
    Promise.all(calls.map((each) => rejects(each, { name: "TypeError", message })));
  class Paths {
    get tree() {
      return true;
    }
  }
  for (
    const [invalid, message] of [
      [() => {}, /Options must be an object, got function/],
      [200, /Options must be an object, got number/],
      [null, /Options must be an object, got null/],
      ["a/", /Options must be an object, got string/],
      [new AbortController().signal, /is inherited/],
      [new Paths(), /"tree" is inherited/],
      [Object.create({ tree: true }), /"tree" is inherited/],
    ] as [never, RegExp][]
  ) await assertAllReject([...acquireCalls(invalid), ...otherCalls(invalid)], message);
  await assertAllReject(otherCalls({ timeout: 200 } as never), /option "timeout"\. Expected one of/);
  await assertAllReject(
    acquireCalls({ every: "1h", onExpiring: "log" } as never),
    /"onExpiring" must be a function/,
  );
  for (const name of ["id", "op"]) {
    await assertAllReject(acquireCalls({ every: "1h", [name]: 7 } as never), /Unknown option/);
  }
  const withBody = [client.acquire, client.tryAcquire].map((call) =>
    Reflect.apply(call, client, ["a", {}, () => {}])
  );
  await assertAllReject(withBody, /use request\(name, options, body\)/);
  class Fields {
    tree = true;
  }
  for (const options of [new Fields(), runInNewContext("({ tree: true })")]) {
    const next = client.acquire("b", options);
    const request = server.take("acquire");
    deepEqual([request.names, request.tree], [["b"], true]);
    server.grant(request, 1);
    await next;
  }
});

Deno.test("Client.watch takes a controller as its options", async () => {
  const { client } = await openClient();
  const controller = new AbortController();
  const next = client.watch("a", controller)[Symbol.asyncIterator]().next();
  controller.abort();
  equal((await next).done, true);
});

Deno.test("Client ignores changes to options after the call", async () => {
  const { client, server } = await openClient();
  const options = { ttl: 1_000 };
  const acquiring = client.acquire("a", options);
  options.ttl = 60_000;
  server.grant(server.take("acquire"));
  ok((await acquiring).remaining() <= 1_000);
});

Deno.test("Client rejects a generator body and does not mark the job as done", async () => {
  const { client, server } = await openClient();
  for (const body of [function* () {}, async function* () {}] as (() => unknown)[]) {
    for (
      const call of [
        () => client.request("a", body),
        () => client.once("a", { every: "1h" }, body),
        () => client.lead("a", body),
      ]
    ) {
      const refused = rejects(call(), { name: "TypeError", message: /^Cannot run a generator / });
      if (server.received[0]?.op === "jobPeriod") {
        server.deliver({ id: server.take("jobPeriod").id, ok: true, due: 0, next: 1, wait: 3_600_000 });
        await settle();
      }
      server.grant(server.take("acquire"), 1);
      await settle();
      if (server.received[0]?.op === "startJob") {
        server.deliver({ id: server.take("startJob").id, ok: true, run: true, due: 0, next: 1 });
        await settle();
        const { id, lock, outcome } = server.take("finishJob");
        equal(outcome, "failed");
        server.deliver({ id, ok: true, lock });
        await settle();
      } else {
        server.take("markFailed");
      }
      const release = server.take("release");
      server.deliver({ id: release.id, ok: true, lock: release.lock });
      await refused;
    }
  }
});

Deno.test("Client.once rejects a duration string without a unit", async () => {
  const { client } = await openClient();
  await rejects(client.once("a", { every: "3600000" }, () => {}), {
    name: "InvalidRequestError",
    message: 'Invalid field "every": expected milliseconds or a duration such as "30s", got "3600000".',
  });
});

Deno.test("A store outage is a ConnectionError", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  server.refuse(server.take("acquire").id, "STORE_UNAVAILABLE");
  await rejects(acquiring, { name: "ConnectionError", code: "STORE_UNAVAILABLE" });
});

Deno.test("[P-8] Client accepts responses in any order", async () => {
  const { client, server } = await openClient();
  const waits = [client.acquire("a"), client.acquire("b"), client.acquire("c")];
  const [a, b, c] = [server.take("acquire"), server.take("acquire"), server.take("acquire")];
  server.grant(c);
  server.refuse(b.id, "BUSY", { blockedBy: [party] });
  server.grant(a);
  const [first, second, third] = await Promise.allSettled(waits);
  equal(first?.status === "fulfilled" && first.value.name, "a");
  equal(third?.status === "fulfilled" && third.value.name, "c");
  ok(second?.status === "rejected" && second.reason instanceof LockError);
  deepEqual([second.reason.code, second.reason.blockedBy], ["BUSY", [party]]);
});

Deno.test("Client.acquire maps TIMEOUT to LockBusyError", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a", { wait: 1 });
  server.refuse(server.take("acquire").id, "TIMEOUT", { blockedBy: [party] });
  await rejects(acquiring, (error) => error instanceof LockBusyError && error.blockedBy.length === 1);
});

Deno.test("Client.acquire rejects an invalid request without sending it", async () => {
  const { client, server } = await openClient();
  for (const [name, options] of [["a\tb", {}], ["a", { wait: NaN }], ["a", { reason: "\n" }]] as const) {
    await rejects(client.acquire(name, options), { name: "InvalidRequestError", code: "BAD_REQUEST" });
  }
  await rejects(client.acquire("a", { wait: 5n as never }), {
    name: "InvalidRequestError",
    code: "BAD_REQUEST",
  });
  await rejects(client.acquire(42 as never), { code: "BAD_REQUEST", message: /42 .* not a string/ });
  equal(server.received.length, 0);
});

Deno.test("Client.tryAcquire returns null only for BUSY", async () => {
  const { client, server } = await openClient();
  const busy = client.tryAcquire("a");
  const request = server.take("acquire");
  equal(request.wait, 0);
  server.refuse(request.id, "BUSY");
  equal(await busy, null);
  const draining = client.tryAcquire("a");
  server.refuse(server.take("acquire").id, "DRAINING");
  await rejects(draining, { code: "DRAINING" });
});

Deno.test("Client.acquire with an aborted signal sends nothing", async () => {
  const { client, server } = await openClient();
  await rejects(client.acquire("a", { signal: AbortSignal.abort(new Error("no")) }), { message: "no" });
  equal(server.received.length, 0);
});

Deno.test("Client.acquire cancels on abort and awaits both responses", async () => {
  const { client, server } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { signal: controller.signal });
  const { id } = server.take("acquire");
  controller.abort(new Error("enough"));
  await settle();
  const cancel = server.take("cancel");
  equal(cancel.request, id);
  server.refuse(id, "CANCELLED");
  equal(await stateOf(acquiring), "pending");
  server.deliver({ id: cancel.id, ok: true, request: id, was: "waiting" });
  await rejects(acquiring, { message: "enough" });
});

Deno.test("Client.acquire rejects when a grant races the abort", async () => {
  const { client, server } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { signal: controller.signal });
  const request = server.take("acquire");
  server.grant(request);
  controller.abort(new Error("enough"));
  await settle();
  const cancel = server.take("cancel");
  equal(await stateOf(acquiring), "pending");
  server.deliver({ id: cancel.id, ok: true, request: request.id, was: "held" });
  await rejects(acquiring, { message: "enough" });
  equal(server.received.length, 0);
});

Deno.test("Client.acquire releases a granted lock whose cancel was refused", async () => {
  const { client, server } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { signal: controller.signal });
  const request = server.take("acquire");
  controller.abort(new Error("enough"));
  await settle();
  server.grant(request);
  server.refuse(server.take("cancel").id, "INTERNAL");
  await settle();
  const release = server.take("release");
  equal(release.lock, request.id);
  equal(await stateOf(acquiring), "pending");
  server.deliver({ id: release.id, ok: true, lock: release.lock });
  await rejects(acquiring, { message: "enough" });
});

Deno.test("Client.acquire ignores an abort after the grant", async () => {
  const { client, server } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { signal: controller.signal });
  server.grant(server.take("acquire"));
  const lock = await acquiring;
  controller.abort();
  await settle();
  ok(lock.held);
  equal(server.received.length, 0);
});

Deno.test("Client rejects an aborted wait at once when the connection ends", async () => {
  const { client, server } = await openClient();
  const controller = new AbortController();
  const acquiring = client.acquire("a", { signal: controller.signal });
  controller.abort(new Error("enough"));
  await settle();
  server.disconnect();
  await rejects(acquiring, { message: "enough" });
});

Deno.test("Client rejects pending and later requests after a disconnect", async () => {
  const { client, server } = await openClient();
  const cause = new Error("cable");
  const waits = [client.acquire("a"), client.who("a"), client.list().next()];
  server.disconnect(cause);
  for (const wait of waits) {
    await rejects(wait, (error) => error instanceof ConnectionError && error.cause === cause);
  }
  await rejects(client.acquire("b"), { name: "ConnectionError", code: "SESSION_GONE" });
  equal((await client.closed)?.cause, cause);
});

Deno.test("Client closes on an invalid frame", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  server.deliver("HTTP/1.1 400 Bad Request");
  await rejects(acquiring, ConnectionError);
  ok(server.isClosed);
});

Deno.test("Client closes on a malformed response", async () => {
  const { client, server } = await openClient();
  const pending = client.who("a");
  server.deliver({ id: server.take("who").id, ok: true, lock: 2 });
  await rejects(pending, ConnectionError);
  ok(server.isClosed);
});

Deno.test("Client closes with the code of a connection-level error", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  server.refuse(null, "LIMIT");
  await rejects(acquiring, { name: "ConnectionError", code: "LIMIT" });
});

Deno.test("[P-9] Client ignores unknown pushes, fields and response ids", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  const { id } = server.take("acquire");
  server.deliver('{"push":"weather","rain":true}');
  server.deliver({ push: "draining", closesIn: 5 });
  server.deliver({ id: 999, ok: true, lock: 999 });
  server.deliver({ push: "lost", lock: 999, name: "z", token: 1, reason: "store" });
  equal(await stateOf(acquiring), "pending");
  server.deliver(
    `{"id":${id},"ok":true,"lock":${id},"name":"a","mode":"EX","token":1,"guarantee":"local","colour":"red"}`,
  );
  equal((await acquiring).token, 1);
});

Deno.test("[P-17] Client replies to a server ping", async () => {
  const { server } = await openClient();
  server.deliver({ push: "ping" });
  const { id } = server.take("ping");
  server.deliver({ id, ok: true });
  server.deliver({ push: "ping" });
  server.disconnect();
});

Deno.test("Client.close is idempotent, ends the locks and resolves closed to null", async () => {
  const { client, server, lock } = await openLock();
  const waiting = client.acquire("b");
  const closing = client.close();
  await rejects(waiting, ConnectionError);
  await closing;
  await client.close();
  await client[Symbol.asyncDispose]();
  ok(server.isClosed);
  equal(await client.closed, null);
  ok(lock.signal.reason instanceof LockLostError);
  equal(lock.signal.reason.reason, "session");
});

Deno.test("Client.request releases the lock and returns the body's result", async () => {
  const { client, server } = await openClient();
  const requesting = client.request("a", (lock) => Promise.resolve(lock.token * 2));
  server.grant(server.take("acquire"), 21);
  await settle();
  const release = server.take("release");
  equal(await stateOf(requesting), "pending");
  server.deliver({ id: release.id, ok: true, lock: release.lock });
  equal(await requesting, 42);
});

Deno.test("Client.request rejects with the body's error even if the release fails", async () => {
  const { client, server } = await openClient();
  for (const code of ["NOT_HELD", "INTERNAL"] as const) {
    const requesting = client.request("a", { wait: 0 }, () => {
      throw new Error("body");
    });
    server.grant(server.take("acquire"));
    await settle();
    server.take("markFailed");
    server.refuse(server.take("release").id, code);
    await rejects(requesting, { message: "body" });
  }
  const requesting = client.request("a", () => {
    server.disconnect();
    throw new Error("body");
  });
  server.grant(server.take("acquire"));
  await rejects(requesting, { message: "body" });
});

Deno.test("Client.request reports a loss even if the body succeeded", async () => {
  const { client, server } = await openClient();
  const requesting = client.request("a", ({ id, name, token }) => {
    server.deliver({ push: "lost", lock: id, name, token, reason: "store" });
  });
  server.grant(server.take("acquire"));
  await rejects(requesting, LockLostError);
  equal(server.received.length, 0);
});

Deno.test("Client.request replaces a Node AbortError with the loss that caused it", async () => {
  const { client, server } = await openClient();
  const sleeping = client.request("a", (lock) => sleep(1_000_000, undefined, { signal: lock.signal }));
  server.grant(server.take("acquire"));
  await settle();
  server.disconnect();
  await rejects(sleeping, LockLostError);
});

Deno.test("Client.list fetches all pages", async () => {
  const { client, server } = await openClient();
  const names: string[] = [];
  const listing = (async () => {
    for await (const { name } of client.list({ prefix: "a" })) names.push(name);
  })();
  const state = (name: string) => ({ name, held: [], waiting: [], heldCount: 0, waitingCount: 0 });
  const first = server.take("list");
  deepEqual([first.prefix, first.after], ["a", undefined]);
  server.deliver({ id: first.id, ok: true, names: [state("a1"), state("a2")], next: "a2" });
  await settle();
  const second = server.take("list");
  equal(second.after, "a2");
  server.deliver({ id: second.id, ok: true, names: [state("a3")], next: null });
  await listing;
  deepEqual(names, ["a1", "a2", "a3"]);
});

/**
 * Whether Vue would wrap the object in a proxy, which breaks private fields.
 *
 * Source: `getTargetType` of `@vue/reactivity` 3.5, `src/reactive.ts`.
 */
function isWrappedByVue(value: object): boolean {
  const kind = Object.prototype.toString.call(value).slice(8, -1);
  return ["Object", "Array", "Map", "Set", "WeakMap", "WeakSet"].includes(kind);
}

Deno.test("A frozen lock can be renewed, converted and released", async () => {
  const opened = await openClient();
  const lock = Object.freeze(await grantedLock(opened, "a"));
  const converting = lock.convert("PR");
  const { id } = opened.server.take("convert");
  opened.server.deliver({ id, ok: true, lock: lock.id, mode: "PR", token: 8 });
  await converting;
  equal(lock.mode, "PR");
  opened.server.disconnect();
  await rejects(lock.release(), LockLostError);
});

Deno.test("Reactive frameworks do not proxy client objects", async () => {
  const opened = await openClient();
  const { client } = opened;
  const objects = {
    Lock: await grantedLock(opened, "a"),
    Client: client,
    Requester: client.owner("job"),
    Administrator: client.administrator,
    StatusStream: client.status(),
    Watch: client.watch(),
  };
  for (const [name, object] of Object.entries(objects)) {
    equal(Object.prototype.toString.call(object), `[object ${name}]`);
    equal(isWrappedByVue(object), false, name);
  }
  await client.close();
});

Deno.test("Lock.release reports a loss with the caller's stack", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  await settle();
  server.grant(server.take("acquire"));
  const lock = await acquiring;
  server.lose(lock, "broken");
  const caller = () => lock.release();
  await rejects(caller(), (error) => error instanceof LockLostError && / caller /.test(error.stack!));
});

Deno.test("Lock.convert reports a concurrent loss with the caller's stack", async () => {
  const { client, server } = await openClient();
  const acquiring = client.acquire("a");
  await settle();
  server.grant(server.take("acquire"));
  const lock = await acquiring;
  const caller = async () => await lock.convert("PR");
  const converting = caller();
  await settle();
  server.lose(lock, "broken");
  server.refuse(server.take("convert").id, "NOT_HELD");
  await rejects(converting, (error) => error instanceof LockLostError && / caller /.test(error.stack!));
});

for (const ending of ["assertHeld", "return", "abort", "abort in another realm"]) {
  Deno.test(`Client.request reports a loss with the caller's stack (${ending})`, async () => {
    const { client, server } = await openClient();
    async function caller(): Promise<void> {
      await client.request("a", async (lock) => {
        await new Promise((resolve) => setTimeout(() => resolve(server.lose(lock, "broken")), 0));
        if (ending === "assertHeld") lock.assertHeld();
        if (ending === "abort") throw new DOMException("aborted", "AbortError");
        if (ending !== "return") throw runInNewContext("Object.assign(new Error(), { name: 'AbortError' })");
      });
    }
    const outcome = rejects(
      caller(),
      (error) => error instanceof LockLostError && / caller /.test(error.stack!),
    );
    await settle();
    server.grant(server.take("acquire"));
    await outcome;
  });
}

// An abort reason can be a LockError: NOT_HELD from a leadership term, or the first error in a task group.
for (const code of ["BUSY", "NOT_HELD"] as const) {
  Deno.test(`Client does not mistake an abort reason with code ${code} for a response`, async () => {
    const { client, server } = await openClient();
    const reason = new LockError({ code, message: "another's" });
    const controller = new AbortController();
    const { signal } = controller;
    const expectAborts = () =>
      [
        client.acquire("a", { signal }),
        client.tryAcquire("b", { signal }),
        client.once("c", { signal, every: "1h" }, () => {}),
      ].map((pending) => rejects(pending, (error) => error === reason));
    const before = expectAborts();
    const requests = [server.take("acquire").id, server.take("acquire").id];
    server.deliver({ id: server.take("jobPeriod").id, ok: true, due: 0, next: 1, wait: 3_600_000 });
    await settle();
    requests.push(server.take("acquire").id);
    controller.abort(reason);
    await settle();
    for (const request of requests) {
      server.refuse(request, "CANCELLED");
      server.deliver({ id: server.take("cancel").id, ok: true, request, was: "waiting" });
    }
    await Promise.all([...before, ...expectAborts()]);
    deepEqual(server.received, []);
  });
}

for (const options of [{}, { wait: 5_000 }]) {
  for (const op of ["acquire", "release"] as const) {
    Deno.test(`a rejected ${op} has the caller's stack (options ${JSON.stringify(options)})`, async () => {
      const { client, server } = await openClient();
      for (const isScoped of [true, false]) {
        const caller = async () => {
          if (isScoped) await client.request("a", options, () => {});
          else await (await client.acquire("a", options)).release();
        };
        const outcome = rejects(caller(), { stack: /^AccessDeniedError: [^]* caller / });
        if (op === "release") server.grant(server.take("acquire"));
        // `request` retries a failed release once.
        for (let count = isScoped && op === "release" ? 2 : 1; count > 0; count--) {
          await settle();
          server.refuse(server.take(op).id, "DENIED");
        }
        await outcome;
      }
    });
  }
}

Deno.test("Lock.signal is aborted even if it is first read after the loss", async () => {
  const { server, lock } = await openLock();
  server.lose(lock, "broken");
  await rejects(lock.release(), (error) => lock.signal.aborted && error === lock.signal.reason);
});
