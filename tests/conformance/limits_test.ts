// An operator's limits, retry times and absent waiters, as the protocols show them.
import { deepEqual, doesNotMatch, equal, match, ok, rejects } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemon } from "../support/daemon/daemon.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { RestPeer } from "../support/daemon/rest_peer.ts";

rule("[P-207] a limit pauses a backlog, and a watch and the queries show it (L3)", async ({ connect }) => {
  const [operator, worker] = [await connect({ name: "ana" }), await connect()];
  const acquire = { op: "acquire", name: "api", slots: 2 };
  await operator.request({ id: 2, op: "watch", name: "api" });
  await operator.request({ id: 3, op: "watch", name: "other" });
  equal((await operator.request({ id: 4, op: "setLimit", name: "api", limit: 0 })).previous, undefined);
  deepEqual(await operator.receive(), { push: "resync", watch: 2, seq: 1 });
  const [listed] = (await worker.request({ id: 2, op: "list" })).names;
  deepEqual([listed.name, listed.limit, listed.limitedBy, listed.heldCount], ["api", 0, "ana@127.0.0.1", 0]);
  ok(Math.abs(listed.limitedAt - Date.now()) < 60_000);
  const { error } = await worker.request({ id: 3, ...acquire, wait: 0 });
  match(error.message, /paused \(limit 0\) by ana@127\.0\.0\.1\.$/);
  for (const id of [4, 5]) await worker.send({ id, ...acquire });
  equal((await worker.request({ id: 6, op: "explain", name: "api" })).names[0].limit, 0);

  equal((await operator.request({ id: 5, op: "setLimit", name: "api", limit: 1 })).previous, 0);
  equal((await worker.response(4)).slot, 0);
  equal((await worker.request({ id: 7, op: "who", name: "api" })).waitingCount, 1);
  equal((await operator.request({ id: 6, op: "clearLimit", name: "api" })).previous, 1);
  equal((await worker.response(5)).slot, 1);
  deepEqual(await operator.request({ id: 7, op: "clearLimit", name: "api" }), { id: 7, ok: true });
});

rule("[P-207] an invalid limit is refused, and changes nothing", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, op: "setLimit", name: "api", limit: 10_000 });
  for (const limit of [-1, 1.5, 10_001, "3", null, undefined, true]) {
    const { error } = await peer.request({ id: 3, op: "setLimit", name: "api", limit });
    equal(error.code, "BAD_REQUEST", `${limit}`);
    match(error.message, /field "limit": .* is not an integer from 0 to 10000/);
  }
  equal((await peer.request({ id: 4, op: "who", name: "api" })).limit, 10_000);
});

Deno.test("[H-71] [P-207] [P-208] HTTP sets a limit, and tells a refused caller when to retry (L4)", async () => {
  await using daemon = await startDaemon();
  const rest = new RestPeer(daemon);
  const call = () => rest.request("POST /v1/locks", { body: { name: "api", slots: 5_000, atLeast: "1h" } });
  deepEqual((await rest.request("PUT /v1/limit", { body: { name: "api", limit: 1 } })).body, {});
  equal((await call()).status, 201);
  const { status, headers, body } = await call();
  equal(status, 423);
  ok(body.retryAfter > 3_500_000 && body.retryAfter <= 3_600_000, JSON.stringify(body));
  equal(headers.get("retry-after"), String(Math.ceil(body.retryAfter / 1_000)));
  match(body.detail, /limited to 1 by .*127\.0\.0\.1, and held in EX by .* Retry in /);
  deepEqual((await rest.request("DELETE /v1/limit?name=api")).body, { previous: 1 });
  equal((await call()).status, 201);
  await rest.acquire({ name: "plain" });
  equal((await rest.request("POST /v1/locks", { body: { name: "plain" } })).headers.get("retry-after"), null);
});

Deno.test("[I-10] [P-207] [P-208] without the read permission, a refusal has the limit and the time, but no names", async () => {
  await using daemon = await startDaemon({ accessKeys: { ana: "break:*", worker: "acquire:*" } });
  await using operator = await connect(daemon.url, { accessKey: testAccessKey("ana") });
  await operator.setLimit("api", 1);
  await using worker = await connectRaw(daemon, "tcp", { hello: false });
  await worker.request({ id: 1, op: "hello", version: 1, accessKey: testAccessKey("worker") });
  const rate = { name: "api", slots: 2, atLeast: 60_000, wait: 0 };
  ok((await worker.request({ id: 2, op: "acquire", ...rate })).ok);
  for (const fields of [{ op: "acquire" }, { op: "lease", key: "k", ttl: 60_000 }]) {
    const { error } = await worker.request({ id: 3, ...rate, ...fields });
    match(error.message, /it is limited to 1 by an operator\. A minimum hold keeps it locked\. Retry in /);
    ok(error.retryAfter > 0);
    doesNotMatch(JSON.stringify(error), /ana/);
  }
});

Deno.test("[P-207] the history has each change of a limit and the waits behind it, and counts no change", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using client = await connect(daemon.url, { name: "ana" });
  await client.setLimit("api", 0);
  await rejects(client.acquire("api", { slots: 2, wait: 0 }), { code: "BUSY" });
  await client.clearLimit("api");
  const { entries } = await client.history({ name: "api" });
  deepEqual(
    entries.map((
      { outcome, limit, by, blocker },
    ) => [outcome, limit ?? blocker?.limit, (by ?? blocker?.limitedBy)?.[0]]),
    [["limit-set", 0, "a"], ["busy", 0, "a"], ["limit-cleared", undefined, "a"]],
  );
  deepEqual((await client.top()).names.map(({ grants, notGranted }) => [grants, notGranted]), [[0, 1]]);
});

Deno.test("[P-207] a backup has the limits, and a restore keeps a newer one", async () => {
  await using old = await startDaemon({ requires: "one server" });
  await using before = await connect(old.url, { name: "ana" });
  await before.setLimit("api", 3);
  await before.setLimit("gpu", 0);
  const { file } = await before.administrator.backup();
  await using fresh = await startDaemon({ requires: "one server" });
  await using after = await connect(fresh.url);
  await after.setLimit("api", 1);
  equal((await after.administrator.restore(file, { upToDate: true })).limits, 2);
  deepEqual(await after.who("gpu"), await before.who("gpu"));
  equal((await after.who("api")).limit, 1);
  await rejects(after.acquire("gpu", { slots: 2, wait: 0 }), /paused \(limit 0\) by ana@/);
});

Deno.test("[P-207] [I-1] a restored ordinary lock refuses the waiters of a paused semaphore", async () => {
  await using old = await startDaemon({ requires: "one server" });
  await using before = await connect(old.url);
  await before.acquire("pool");
  const { file } = await before.administrator.backup();
  await using fresh = await startDaemon({ requires: "one server" });
  await using after = await connect(fresh.url);
  await after.setLimit("pool", 0);
  const waiting = rejects(after.acquire("pool", { slots: 2, wait: "10s" }), /in use as an ordinary lock/);
  while ((await after.who("pool")).waiting.length === 0);
  await after.administrator.restore(file, { upToDate: true, force: true });
  await waiting;
  await after.clearLimit("pool");
  equal((await after.who("pool")).held.length, 1);
});

Deno.test("[P-104] [P-40] a semaphore has 10,000 slots, and who lists every holder (L4)", async () => {
  await using daemon = await startDaemon();
  await using peer = await connectRaw(daemon, "tcp");
  const acquire = { op: "acquire", name: "api", slots: 10_000, wait: 0 };
  for (let id = 2; id < 42; id++) ok((await peer.request({ id, ...acquire, take: 250 })).ok);
  equal((await peer.request({ id: 42, ...acquire })).error.code, "BUSY");
  await using client = await connect(daemon.url);
  const { held } = await client.who("api");
  deepEqual(held.map(({ slot }) => slot), Array.from({ length: 10_000 }, (_, slot) => slot));
});

Deno.test("[P-29] a connection with too many waiting leases still gets a free one (L6)", async () => {
  await using daemon = await startDaemon({ flags: ["--locks-per-session-max", "1"] });
  await using peer = await connectRaw(daemon, "tcp");
  const lease = (id: number, name: string) => ({ id, op: "lease", name, key: `key${id}`, ttl: 60_000 });
  ok((await peer.request(lease(2, "hot"))).ok);
  await peer.send(lease(3, "hot"));
  equal((await peer.request(lease(4, "hot"))).error.code, "LIMIT");
  ok((await peer.request(lease(5, "free"))).ok);
  equal((await peer.request({ id: 6, op: "who", name: "hot" })).waitingCount, 1);
});

Deno.test("[P-206] a silent waiter is pinged, and is granted as soon as it responds", async () => {
  await using daemon = await startDaemon();
  await using holder = await connect(daemon.url);
  const lock = await holder.acquire("a");
  await using waiter = await connectRaw(daemon, "tcp");
  await waiter.send({ id: 2, op: "acquire", name: "a" });
  deepEqual(await waiter.receive(), { push: "ping" });
  await lock.release();
  deepEqual((await holder.who("a")).held, []);
  await waiter.send({ id: 3, op: "ping" });
  ok((await waiter.response(2)).ok);
});

Deno.test("[P-209] [H-72] the native protocol, HTTP and status report the same blocker", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await client.setLimit("api", 0);
  equal(await client.tryAcquire("api", { slots: 2 }), null);
  await using peer = await connectRaw(daemon, "tcp");
  const { blockers } = await peer.request({ id: 2, op: "blockers" });
  deepEqual(
    [blockers.length, blockers[0].cause, blockers[0].names, blockers[0].refusedCount],
    [1, "limit", ["api"], 1],
  );
  const rest = new RestPeer(daemon);
  deepEqual((await rest.request("GET /v1/blockers")).body.blockers[0].requests[0].name, "api");
  equal((await rest.request("GET /v1/blockers?prefix=other")).body.blockerCount, 0);
  equal((await client.administrator.status()).blockers?.[0]?.limit, 0);
});
