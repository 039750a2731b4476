// Real daemons on a fake etcd: handover, stalls and repair. The simulator covers crashes and races.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { repairKv } from "../../../../server/store/kv/repair.ts";
import { testAccessKey, writeAccessKeys } from "../../../support/daemon/access_keys.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { FakeEtcd } from "../../../support/etcd/fake_etcd.ts";
import { connectRaw } from "../../../support/daemon/raw_peer.ts";
import type { RestGrant } from "../../../support/daemon/rest_peer.ts";
import { KEYS, TestCluster } from "../../../support/etcd/test_cluster.ts";
import { UnstalledClock } from "../../../support/load_proof_time.ts";

const LOCK_INFO = { ID: "9db590f1", Operation: "OperationTypeApply", Who: "ana@app3" };

Deno.test("[H-6] [H-9] HTTP locks are acquired, retried, renewed and released at any daemon", async () => {
  await using cluster = new TestCluster();
  const [one, two, three] = [await cluster.start(), await cluster.start(), await cluster.start()];
  const retry = { headers: { "idempotency-key": "k" } };
  const { lock, key } = await two.rest.acquire({ name: "a" }, retry);
  for (const { rest } of [one, two, three]) {
    equal((await rest.acquire({ name: "a" }, retry)).lock, lock);
    equal((await rest.request(`POST /v1/locks/${lock}/renew`, { key })).status, 200);
    equal((await rest.request("GET /v1/status")).body.counts.locks, 1);
  }
  await three.rest.release({ lock, key });
  // The Terraform and Dutch APIs also work across daemons.
  equal((await two.rest.request("LOCK /terraform/prod", { body: LOCK_INFO })).status, 200);
  equal((await three.rest.request("UNLOCK /terraform/prod", { body: LOCK_INFO })).status, 200);
  const { body: dutchKey } = await three.rest.request("GET /getLock/d");
  equal((await one.rest.request(`GET /releaseLock/d/${dutchKey}`)).body, "released");
});

Deno.test("[I-18] [I-20] a handover keeps every kind of lock, although the next daemon's clock is ahead", async () => {
  await using cluster = new TestCluster();
  const old = await cluster.start();
  const { rest, url } = await cluster.start({
    clock: { ...SYSTEM_CLOCK, wallMs: () => Date.now() + 90_000 },
  });
  // Create state through every API on the first daemon, and then hand over.
  const retry = { headers: { "idempotency-key": "k" } };
  const { lock, key, token } = await old.rest.acquire({ name: "http", ttl: 60_000 }, retry);
  await old.rest.request("LOCK /terraform/prod", { body: LOCK_INFO });
  const { body: dutchKey } = await old.rest.request("GET /getLock/dutch/60");
  await using client = await connect([old.url, url]);
  await client.request("kept", { atLeast: "1m" }, () => {});
  await client.request("value", (held) => held.setValue("v"));
  await client.once("job", { schedule: "@yearly" }, () => {});
  const native = await client.acquire("native");
  await old.daemon.drain();

  for (const name of ["http", "terraform/prod", "dutch", "kept", "native"]) {
    equal(await client.tryAcquire(name), null, name);
  }
  ok(await native.verify());
  const value = await client.acquire("value");
  deepEqual([value.value, value.token > Math.max(token, native.token)], [{ text: "v", valid: true }, true]);
  equal((await client.once("job", { schedule: "@yearly" }, () => {})).ran, false);
  const retried = await rest.acquire({ name: "http", ttl: 60_000 }, retry);
  deepEqual([retried.lock, retried.key, retried.expiresIn > 50_000], [lock, key, true]);
  equal((await rest.request("UNLOCK /terraform/prod", { body: LOCK_INFO })).status, 200);
  equal((await rest.request(`GET /releaseLock/dutch/${dutchKey}`)).body, "released");
});

Deno.test("[I-16] waiters keep their order through a handover, in whatever order they reconnect", async () => {
  await using cluster = new TestCluster();
  const [old, next] = [await cluster.start(), await cluster.start()];
  const holder = await old.rest.acquire({ name: "x" });
  const resumes = [];
  // Three clients queue in order, and resume in reverse order after the handover.
  for (const name of ["first", "second", "third"]) {
    const peer = cluster.use(await connectRaw(old, "tcp", { hello: false }));
    const { session, secret } = await peer.request({
      id: 1,
      op: "hello",
      version: 1,
      grace: 60_000,
      client: { name },
    });
    await peer.send({ id: 2, op: "acquire", name: "x" });
    resumes.push({ session, secret });
    await old.rest.untilWaiting("x", resumes.length);
  }
  await old.daemon.drain();
  for (const resume of resumes.toReversed()) {
    const peer = cluster.use(await connectRaw(next, "tcp", { hello: false }));
    deepEqual((await peer.request({ id: 3, op: "hello", version: 1, resume })).waiting, [2]);
  }
  await next.rest.release(holder);
  const { held, waiting } = (await next.rest.request("GET /v1/who?name=x")).body;
  deepEqual([...held, ...waiting].map(({ client }) => client.name), ["first", "second", "third"]);
});

for (const role of ["active daemon", "standby"]) {
  Deno.test(`[I-18] [P-51] a draining ${role} waits for holders without a grace period, and serves the others`, async () => {
    await using cluster = new TestCluster();
    const daemons = [await cluster.start(), await cluster.start()] as const;
    const [leaving, staying] = role === "standby" ? [daemons[1], daemons[0]] : daemons;
    await using holder = await connectRaw(leaving, "tcp");
    await holder.request({ id: 2, op: "acquire", name: "x" });
    const drained = leaving.daemon.drain();
    equal((await holder.receive()).push, "draining");
    equal((await leaving.rest.request("GET /readyz")).status, 503);
    equal((await staying.rest.request("GET /readyz")).status, 200);
    // The holder keeps the drain open. Meanwhile, other clients can still lock and wait.
    await using client = await connect([leaving.url, staying.url]);
    const lock = await client.acquire("y");
    await leaving.rest.acquire({ name: "z" });
    const waiting = leaving.rest.request("POST /v1/locks", { body: { name: "z", wait: 60_000 } });
    await staying.rest.untilWaiting("z", 1);
    equal((await holder.request({ id: 3, op: "release", lock: 2 })).ok, true);
    await within("the daemon stops", drained);
    const { status, body } = await waiting;
    deepEqual([status, body.code, await lock.verify()], [503, "DRAINING", true]);
  });
}

Deno.test("the first of two concurrent tries from one client wins", async () => {
  await using cluster = new TestCluster();
  await cluster.start();
  await using client = await connect((await cluster.start()).url);
  for (let round = 0; round < 40; round++) {
    const [first, second] = await Promise.all([client.tryAcquire("o"), client.tryAcquire("o")]);
    equal(second, null);
    await first!.release();
  }
});

Deno.test("[P-109] [I-4] [I-17] while etcd stalls, requests fail in time and their grants are withdrawn", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  await cluster.start({ clock });
  const standby = await cluster.start({ clock });
  await using peer = await connectRaw(standby, "tcp");
  // Writes reach etcd but are never confirmed. Even the minimum holds must be withdrawn.
  cluster.etcd.faultFor = () => "response-lost";
  const sinceMs = clock.now();
  const [{ error }, { status }] = await Promise.all([
    peer.request({ id: 2, op: "acquire", name: "a", wait: 0, atLeast: 600_000 }),
    standby.rest.request("POST /v1/locks", { body: { name: "b", atLeast: 20_000 } }),
  ]);
  deepEqual([error.code, status], ["STORE_UNAVAILABLE", 503]);
  ok(clock.now() - sinceMs < 4_000, "the errors do not wait for the daemon to step down");
  cluster.etcd.faultFor = () => "fine";
  await eventually(
    "the names are free",
    async () => (await standby.rest.request("GET /v1/names")).body.names?.length === 0,
  );
  equal(cluster.log.some(({ event }) => event === "cluster.stepped_down"), false);
});

Deno.test("[P-109] a daemon that has been replaced without noticing answers no ping and no read", async () => {
  for (const request of [{ op: "ping" }, { op: "who", name: "a" }]) {
    await using cluster = new TestCluster();
    const { etcd } = cluster;
    await using peer = await connectRaw(await cluster.start(), "tcp");
    await peer.request({ id: 2, op: "acquire", name: "a" });
    // Another daemon's takeover replaces the head. The next heartbeat is still half a second away.
    etcd.set(KEYS.head, Buffer.from("taken"));
    await peer.send({ id: 3, ...request });
    equal((await peer.receive()).error?.code, "STORE_UNAVAILABLE", request.op);
    equal((await cluster.logged("cluster.stepped_down")).reason, "fenced");
  }
});

Deno.test("a daemon refuses to start on the keys of the earlier etcd store", async () => {
  await using cluster = new TestCluster();
  cluster.etcd.set("distrilock/h/invoice", Buffer.from("{}"));
  await rejects(cluster.start(), /earlier version, from before 0\.1\.0, has written it in another format/);
});

Deno.test("the journal stays bounded, and a table larger than an etcd request survives a handover", async () => {
  await using cluster = new TestCluster();
  const [old, next] = [await cluster.start(), await cluster.start()];
  await using client = await connect([old.url, next.url], { grace: 60_000 });
  const reason = () => crypto.getRandomValues(new Uint8Array(192)).toBase64();
  const acquireAll = () =>
    Promise.all(
      Array.from({ length: 9_000 }, (_, index) => client.acquire(`${index}`, { reason: reason() })),
    );
  // Write the table seven times. The journal must end up above one etcd request, but compacted.
  for (let round = 0; round < 6; round++) {
    const locks = await acquireAll();
    await Promise.all(locks.map((lock) => lock.release()));
  }
  const locks = await acquireAll();
  await sleep(500);
  const bytes = cluster.etcd.keys().reduce((sum, key) => sum + cluster.etcd.get(key)!.value.length, 0);
  ok(bytes > 1.6e6 && bytes < 9e6, `${bytes} bytes`);
  await old.daemon.drain();
  ok(await locks[0]!.verify());
  ok(locks.every(({ held }) => held));
});

const DAMAGE: Record<string, (etcd: FakeEtcd, chunk: string) => void> = {
  "a changed byte": (etcd, chunk) => etcd.set(chunk, etcd.get(chunk)!.value.with(20, 0)),
  "a deleted chunk": (etcd, chunk) => etcd.set(chunk),
  "a deleted head": (etcd) => etcd.set(KEYS.head),
  "a changed head": (etcd) => etcd.set(KEYS.head, etcd.get(KEYS.head)!.value.with(20, 0)),
};

for (const [what, damage] of Object.entries(DAMAGE)) {
  Deno.test(`[I-2] [I-21] ${what} in etcd stops all grants until the journal is repaired`, async () => {
    await using cluster = new TestCluster();
    const { etcd } = cluster;
    const old = await cluster.start();
    await old.rest.acquire({ name: "intact" });
    const { token } = await old.rest.acquire({ name: "damaged" });
    await old.daemon.stop();
    // An intact journal needs no repair. Then damage the head, or the chunk with the second lock.
    equal(await repairKv(etcd.driver(), SYSTEM_CLOCK), undefined);
    damage(etcd, etcd.keys().find((key) => Buffer.from(etcd.get(key)!.value).includes('"damaged"'))!);
    const { rest, url } = await cluster.start();
    match(`${(await cluster.logged("store.journal_damaged")).finding}`, /Run "distrilock repair"/);
    const refused = await rest.request("POST /v1/locks", { body: { name: "damaged" } });
    deepEqual([refused.status, /is damaged/.test(refused.body.detail)], [503, true]);
    ok(await repairKv(etcd.driver(), SYSTEM_CLOCK));
    await eventually("the daemon is ready", async () => (await rest.request("GET /readyz")).status === 200);
    await endPause(url);
    ok((await rest.acquire({ name: "new" })).token > token);
    equal((await rest.request("POST /v1/locks", { body: { name: "intact" } })).status, 423);
  });
}

Deno.test("[I-2] repair --tokens-above applies from the next term, and never lowers the floor", async () => {
  await using cluster = new TestCluster();
  const [old, next] = [await cluster.start(), await cluster.start()];
  await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { tokensAbove: 2 ** 50 });
  await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { tokensAbove: 1 });
  await old.daemon.drain();
  equal((await next.rest.acquire({ name: "a" })).token, 2 ** 50 + 1);
});

Deno.test("[I-2] repair --tokens-above works on an empty etcd", async () => {
  await using cluster = new TestCluster();
  equal(await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { tokensAbove: 2 ** 50 }), undefined);
  const { rest } = await cluster.start();
  equal((await rest.acquire({ name: "a" })).token, 2 ** 50 + 1);
});

Deno.test("[I-21] a repair keeps the locks that the active daemon grants meanwhile", async () => {
  await using cluster = new TestCluster();
  const { etcd } = cluster;
  const { rest } = await cluster.start();
  await rest.acquire({ name: "damaged" });
  etcd.set(etcd.keys("distrilock/log/").at(-1)!, Buffer.from("damaged\n"));
  const calls = etcd.calls();
  let late: RestGrant | undefined;
  const transact: typeof calls.transact = async (transaction) => {
    // The repair's first conditional transaction is its takeover.
    if (transaction.when.length > 0) late ??= await rest.acquire({ name: "late" });
    return await calls.transact(transaction);
  };
  await repairKv(etcd.driver({ ...calls, transact }), SYSTEM_CLOCK);
  await eventually(
    "the daemon has restored the journal",
    () => cluster.log.filter(({ event }) => event === "cluster.active")[1],
  );
  equal((await rest.request("GET /v1/who?name=late")).body.heldCount, 1);
});

Deno.test("[P-84] revoking a key ends its sessions after a takeover too", async () => {
  await using cluster = new TestCluster();
  const keys = `${cluster.use(temporaryDirectory()).path}/access-keys`;
  writeAccessKeys(keys, { eve: "acquire:*", ana: "acquire:*" });
  const flags = ["--access-keys", keys];
  const [old, next] = [await cluster.start({ flags }), await cluster.start({ flags })];
  const authAs = (subject: string) => ({ headers: { authorization: `Bearer ${testAccessKey(subject)}` } });
  await old.rest.acquire({ name: "stolen" }, authAs("eve"));
  const { lock, key } = await old.rest.acquire({ name: "other" }, authAs("ana"));
  await old.daemon.drain();
  await next.rest.acquire({ name: "new" }, authAs("ana"));
  // Revoke eve's key on the new active daemon, which frees her lock and keeps ana's.
  writeAccessKeys(keys, { ana: "acquire:*" });
  await next.daemon.reload();
  await next.rest.acquire({ name: "stolen" }, authAs("ana"));
  equal((await next.rest.request(`DELETE /v1/locks/${lock}`, { ...authAs("ana"), key })).status, 200);
});

Deno.test("[P-109] a granted conversion waits for etcd, however long that takes", async () => {
  using clock = new UnstalledClock();
  await using cluster = new TestCluster();
  const daemon = await cluster.start({ clock });
  await using peer = await connectRaw(daemon, "tcp");
  await peer.request({ id: 2, op: "acquire", name: "a" });
  const { lock, key, version } = await daemon.rest.acquire({ name: "b" });
  cluster.etcd.isDown = true;
  const converted = Promise.all([
    peer.request({ id: 3, op: "convert", lock: 2, mode: "PR", wait: 0 }),
    daemon.rest.request(`POST /v1/locks/${lock}/convert`, { key, body: { mode: "PR", version } }),
  ]);
  // Outlast the time after which a try-lock would be refused.
  await clock.sleep(1_200);
  cluster.etcd.isDown = false;
  const [{ mode }, { body }] = await converted;
  deepEqual([mode, body.mode], ["PR", "PR"]);
});

Deno.test("a daemon survives more connections than its limit while no daemon is active", async () => {
  await using cluster = new TestCluster();
  cluster.etcd.isDown = true;
  const { tcpPort: port, rest } = await cluster.start({ flags: ["--connections-max", "10"] });
  for (let count = 0; count < 40; count++) cluster.use(await Deno.connect({ port }));
  // Let the connections give up waiting for an active daemon, which takes `WAIT_SLACK_MS`.
  await sleep(1_200);
  cluster.etcd.isDown = false;
  await cluster.logged("cluster.active");
  await rest.acquire({ name: "a" });
});

Deno.test("[P-46] a session keeps its age through several handovers", async () => {
  await using cluster = new TestCluster();
  let daemon = await cluster.start();
  await using first = await connectRaw(daemon, "tcp", { hello: false });
  const { session, secret, now } = await first.request({ id: 1, op: "hello", version: 1, grace: 60_000 });
  for (const id of [2, 3]) {
    await daemon.daemon.stop();
    daemon = await cluster.start();
    const peer = cluster.use(await connectRaw(daemon, "tcp", { hello: false }));
    await peer.request({ id, op: "hello", version: 1, resume: { session, secret } });
  }
  const [{ since }] = (await daemon.rest.request("GET /v1/sessions")).body.sessions;
  ok(Math.abs(since - now) < 10_000, `${since - now}`);
});

Deno.test("[I-18] the active daemon drains hundreds of sessions that release their locks", async () => {
  await using cluster = new TestCluster();
  const old = await cluster.start();
  // With more than 100 sessions, a drain looks for idle ones only in some batches.
  const peers = [];
  for (let index = 0; index < 150; index++) {
    await old.rest.acquire({ name: `lease/${index}` });
    const peer = cluster.use(await connectRaw(old, "tcp"));
    await peer.request({ id: 2, op: "acquire", name: `lock/${index}` });
    peers.push(peer);
  }

  const drained = old.daemon.drain();
  const releases = await Promise.all(peers.map(async (peer, index) => {
    await sleep(3 * index);
    return await peer.request({ id: 3, op: "release", lock: 2 });
  }));

  await within("the daemon stops", drained);
  equal(releases.filter(({ ok }) => ok).length, peers.length);
});
