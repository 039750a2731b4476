/**
 * Tests `watch`, `explain` and `status` against a scripted server.
 *
 * @module
 */
import { deepEqual, equal, rejects } from "node:assert/strict";
import { ConnectionError, LockError } from "../../../client/typescript/errors.ts";
import {
  type NameEvent,
  STATUS_EVENTS_MAX,
  StatusEmitter,
  type StatusEvent,
  type Watch,
  WATCH_EVENTS_MAX,
} from "../../../client/typescript/watch.ts";
import { eventually } from "../../support/eventually.ts";
import { openClient, openLock, resumeWith, type ScriptedServer, settle, stateOf } from "./scripted_server.ts";

const party = { session: "s2", request: 2, mode: "EX", since: 1, token: 7 } as const;

function pushGranted(server: ScriptedServer, watch: number, seq: number, name: string): void {
  server.deliver({ push: "event", watch, seq, event: "granted", name, party });
}

Deno.test("Client.watch yields its events in order", async () => {
  const { client, server } = await openClient();
  const watch = client.watch("a/");
  const request = server.take("watch");
  equal(request.prefix, "a/");
  equal(await stateOf(watch.ready), "pending");
  const first = watch.next();
  server.deliver({ id: request.id, ok: true });
  equal(await stateOf(watch.ready), "fulfilled");
  pushGranted(server, request.id, 1, "a/1");
  pushGranted(server, 999, 1, "other");
  server.deliver({
    push: "event",
    watch: request.id,
    seq: 2,
    event: "lost",
    name: "a/2",
    party,
    reason: "session",
  });
  server.deliver({ push: "resync", watch: request.id, seq: 3 });
  deepEqual(await first, { value: { event: "granted", name: "a/1", party }, done: false });
  deepEqual((await watch.next()).value, { event: "lost", name: "a/2", party, reason: "session" });
  deepEqual((await watch.next()).value, { event: "resync" });
  equal(await stateOf(watch.next()), "pending");
});

Deno.test("Client.watch is cancelled by leaving its loop, by its signal, or by its disposal", async () => {
  const stopMethods: readonly ((watch: Watch, abort: () => void) => unknown)[] = [
    async (watch) => {
      for await (const _event of watch) break;
    },
    (_watch, abort) => abort(),
    (watch) => watch[Symbol.asyncDispose](),
  ];
  for (const stop of stopMethods) {
    const { client, server } = await openClient();
    const controller = new AbortController();
    const watch = client.watch("", { signal: controller.signal });
    const { id } = server.take("watch");
    server.deliver({ id, ok: true });
    pushGranted(server, id, 1, "a");
    await settle();
    const stopping = stop(watch, () => controller.abort());
    await settle();
    const cancel = server.take("cancel");
    equal(cancel.request, id);
    server.deliver({ id: cancel.id, ok: true, request: id, was: "watching" });
    await stopping;
    pushGranted(server, id, 2, "b");
    deepEqual(await watch.next(), { value: undefined, done: true });
    await watch.return();
    deepEqual(server.received, [], "the client cancels the watch only once");
  }
});

Deno.test("Client.watch closed before the response is cancelled afterwards", async () => {
  const { client, server } = await openClient();
  const watch = client.watch("");
  const { id } = server.take("watch");
  const stopping = watch.return();
  deepEqual(await watch.next(), { value: undefined, done: true });
  deepEqual(server.received, []);
  server.deliver({ id, ok: true });
  await settle();
  server.deliver({ id: server.take("cancel").id, ok: true, request: id, was: "watching" });
  await stopping;
});

Deno.test("Client.watch and Client.leader close immediately while disconnected and cancel later", async () => {
  const opened = await openClient({ grace: 10_000 });
  const { client, server } = opened;
  const controller = new AbortController();
  const { signal } = controller;
  const [begun, silent] = [client.watch("a/"), client.watch("b/")];
  const leader = client.leader("c", { signal });
  const pendingLeader = leader.next();
  const [first, second, third] = [server.take("watch"), server.take("watch"), server.take("watch")];
  server.deliver({ id: first.id, ok: true });
  server.deliver({ id: third.id, ok: true });
  await settle();
  const who = server.take("who");
  const late = client.leader("d", { signal }).next();
  const fourth = server.take("watch");
  server.disconnect();
  controller.abort();
  for (const end of [begun.return(), silent.return(), pendingLeader, late]) {
    equal(await stateOf(end), "fulfilled");
  }
  await resumeWith(opened);
  const again = opened.network.server;
  for (const { id, op } of [second, who, fourth]) equal(again.take(op).id, id);
  for (const { id } of [third, first]) equal(again.take("cancel").request, id);
  for (const { id } of [second, fourth]) {
    again.deliver({ id, ok: true });
    await settle();
    equal(again.take("cancel").request, id);
  }
  deepEqual(again.received, []);
  await client.close();
});

Deno.test("Client.leader pauses during a store outage and then continues", async () => {
  const { client, server } = await openClient();
  const next = client.leader("c").next();
  server.deliver({ id: server.take("watch").id, ok: true });
  await settle();
  server.refuse(server.take("who").id, "STORE_UNAVAILABLE");
  const { id } = await eventually("the client queries the leader again", () => {
    return server.received.length > 0 ? server.take("who") : undefined;
  });
  const none = { name: "c", held: [], waiting: [], heldCount: 0, waitingCount: 0, external: null };
  server.deliver({ id, ok: true, ...none });
  deepEqual(await next, { value: null, done: false });
  await client.close();
});

Deno.test("Client.watch delivers buffered events before an error", async () => {
  const refused = await openClient();
  const none = refused.client.watch("");
  refused.server.refuse(refused.server.take("watch").id, "LIMIT");
  await rejects(none.ready, (error) => error instanceof LockError && error.code === "LIMIT");
  await rejects(none.next(), (error) => error instanceof LockError && error.code === "LIMIT");
  await none.return();
  deepEqual(refused.server.received, []);
  await rejects(
    refused.client.watch("a\tb").next(),
    (error) => error instanceof LockError && error.code === "BAD_REQUEST",
  );
  const disconnected = await openClient();
  const watch = disconnected.client.watch("");
  const { id } = disconnected.server.take("watch");
  disconnected.server.deliver({ id, ok: true });
  pushGranted(disconnected.server, id, 1, "a");
  await settle();
  disconnected.server.disconnect();
  equal(((await watch.next()).value as NameEvent).name, "a");
  await rejects(watch.next(), ConnectionError);
  await rejects(disconnected.client.watch("").ready, ConnectionError);
});

Deno.test("Client.watch bounds its buffer and reports overflow with a resync", async () => {
  const { client, server } = await openClient();
  const watch = client.watch("");
  const { id } = server.take("watch");
  server.deliver({ id, ok: true });
  for (let seq = 1; seq <= WATCH_EVENTS_MAX + 100; seq++) pushGranted(server, id, seq, `n${seq}`);
  const names: string[] = [];
  for (let count = 0; count < WATCH_EVENTS_MAX; count++) {
    names.push(((await watch.next()).value as NameEvent).name);
  }
  deepEqual([names[0], names.at(-1)], ["n1", `n${WATCH_EVENTS_MAX}`]);
  deepEqual((await watch.next()).value, { event: "resync" });
  pushGranted(server, id, 20_000, "again");
  equal(((await watch.next()).value as NameEvent).name, "again");
});

Deno.test("Client.explain returns the names from the server", async () => {
  const { client, server } = await openClient();
  const explaining = client.explain("a");
  const request = server.take("explain");
  equal(request.name, "a");
  const blockedBy = [{ session: "s2", request: 2 }];
  const names = [{
    name: "a",
    held: [party],
    waiting: [{ session: "s3", request: 1, mode: "EX", since: 2, position: 1, blockedBy }],
    heldCount: 1,
    waitingCount: 1,
    external: null,
  }] as const;
  server.deliver({ id: request.id, ok: true, names });
  deepEqual(await explaining, names);
});

function connected(session: string): StatusEvent {
  return { type: "connected", server: "distrilock://one", session, resumed: false };
}

Deno.test("StatusStream keeps the newest events for a consumer that is slow", async () => {
  const emitter = new StatusEmitter();
  const stream = emitter.open();
  for (let count = 0; count < STATUS_EVENTS_MAX + 10; count++) emitter.emit(connected(`s${count}`));
  const { value } = await stream.next();
  equal(value?.type === "connected" && value.session, "s10");
});

Deno.test("StatusStream ends when the consumer stops or the client closes", async () => {
  const emitter = new StatusEmitter();
  const [abandoned, active] = [emitter.open(), emitter.open()];
  emitter.emit(connected("s1"));
  for await (const _event of abandoned) break;
  emitter.emit({ type: "closed", error: null });
  deepEqual(await abandoned.next(), { value: undefined, done: true });
  const types: string[] = [];
  for await (const { type } of active) types.push(type);
  deepEqual(types, ["connected", "closed"]);
  deepEqual((await emitter.open().next()).value, { type: "closed", error: null });
});

Deno.test("Client.status reports a failed release on disposal", async () => {
  const { client, server, lock } = await openLock("a");
  const status = client.status();
  const disposing = lock[Symbol.asyncDispose]();
  server.refuse(server.take("release").id, "STORE_UNAVAILABLE");
  await disposing;
  const { value } = await status.next();
  equal(value?.type === "release-failed" && value.name, "a");
  equal(
    value?.type === "release-failed" && value.error instanceof LockError && value.error.code,
    "STORE_UNAVAILABLE",
  );
});

Deno.test("Client.status omits secrets from server addresses", async () => {
  const opened = await openClient({ reconnect: true }, ["wss://locks.example/v1/ws?key=hush"]);
  const status = opened.client.status();
  opened.server.disconnect();
  const { value } = await status.next();
  equal(value?.type === "disconnected" && value.server, "wss://locks.example/v1/ws");
  await settle();
  await opened.client.close();
});
