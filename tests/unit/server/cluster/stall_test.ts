// While etcd stalls, a grant is replaced by "unavailable". It must be withdrawn unless another response
// reports it.
import { deepEqual, equal } from "node:assert/strict";
import { connect, LockError } from "../../../../client/mod.ts";
import { eventually } from "../../../support/eventually.ts";
import { connectRaw } from "../../../support/daemon/raw_peer.ts";
import type { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { TestCluster } from "../../../support/etcd/test_cluster.ts";

const KEY = "job-42";

/** Makes etcd stall. Resolves once the daemon has granted the lock that `send` requests. */
async function stallAtGrant({ etcd }: TestCluster, rest: RestPeer, send: () => void): Promise<void> {
  etcd.isDown = true;
  send();
  // A daemon serves its own metrics without etcd.
  const isGranted = async () =>
    /^distrilock_locks_held\S* 1$/m.test((await rest.request("GET /metrics")).body);
  await eventually("the lock is granted", isGranted);
}

async function rivalStatus(rest: RestPeer, name: string): Promise<number> {
  const { status } = await rest.request("POST /v1/locks", { body: { name } });
  return status;
}

for (const line of ["POST /v1/lease/renew", "GET /v1/lease"]) {
  Deno.test(`[I-22] [P-109] a lease that ${line} has reported is kept, although its acquire has failed`, async () => {
    await using cluster = new TestCluster();
    const { rest } = await cluster.start();
    const acquire = Promise.withResolvers<{ status: number }>();
    const body = { name: "payroll", ttl: "10m" };
    await stallAtGrant(
      cluster,
      rest,
      () => acquire.resolve(rest.request("POST /v1/locks", { key: KEY, body })),
    );

    const report = rest.request(line, { key: KEY });
    equal((await acquire.promise).status, 503);
    cluster.etcd.isDown = false;

    equal((await report).status, 200);
    equal(await rivalStatus(rest, "payroll"), 423);
  });
}

Deno.test("[I-22] [P-109] a lease that a worker has restored is kept, although its acquire has failed", async () => {
  await using cluster = new TestCluster();
  const { rest, url } = await cluster.start();
  await using producer = await connect(url);
  await using worker = await connect(url);
  const acquire = Promise.withResolvers<unknown>();
  const options = { key: KEY, ttl: "10m", wait: 0 };
  await stallAtGrant(
    cluster,
    rest,
    () => acquire.resolve(producer.lease("payroll", options).catch((error) => error)),
  );

  const restored = worker.restoreLease("payroll", KEY);
  equal((await acquire.promise as LockError).code, "STORE_UNAVAILABLE");
  cluster.etcd.isDown = false;

  equal((await restored).name, "payroll");
  equal(await rivalStatus(rest, "payroll"), 423);
});

const PIPELINED = [
  { op: "verify", lock: 2 },
  { op: "renew", lock: 2, ttl: 600_000 },
  { op: "set", lock: 2, value: "v" },
  { op: "convert", lock: 2, mode: "PW" },
  { op: "startJob", lock: 2, every: 86_400_000 },
];

for (const request of PIPELINED) {
  Deno.test(`[I-22] [P-109] a lock that a pipelined ${request.op} has reported is kept, although its acquire has failed`, async () => {
    await using cluster = new TestCluster();
    const daemon = await cluster.start();
    await using peer = await connectRaw(daemon, "tcp");
    cluster.etcd.isDown = true;

    const acquire = peer.request({ id: 2, op: "acquire", name: "payroll", wait: 0 });
    const report = peer.request({ id: 3, ...request });
    equal((await acquire).error.code, "STORE_UNAVAILABLE");
    cluster.etcd.isDown = false;

    equal((await report).ok, true);
    equal(await rivalStatus(daemon.rest, "payroll"), 423);
  });
}

Deno.test("[I-22] [P-25] a lock that a repeated acquire has reported is kept, although the first one has failed", async () => {
  await using cluster = new TestCluster();
  const daemon = await cluster.start();
  await using peer = await connectRaw(daemon, "tcp");
  const acquire = { id: 2, op: "acquire", name: "payroll", wait: 0 };
  cluster.etcd.isDown = true;

  await peer.send(acquire);
  await peer.send(acquire);
  equal((await peer.receive()).error.code, "STORE_UNAVAILABLE");
  cluster.etcd.isDown = false;

  equal((await peer.receive()).ok, true);
  equal(await rivalStatus(daemon.rest, "payroll"), 423);
});

Deno.test("[P-109] a request about another lock does not keep a grant from being withdrawn", async () => {
  await using cluster = new TestCluster();
  const daemon = await cluster.start();
  await using peer = await connectRaw(daemon, "tcp");
  await peer.request({ id: 2, op: "acquire", name: "other" });
  cluster.etcd.isDown = true;

  const acquire = peer.request({ id: 3, op: "acquire", name: "payroll", wait: 0 });
  const verify = peer.request({ id: 4, op: "verify", lock: 2 });
  equal((await acquire).error.code, "STORE_UNAVAILABLE");
  cluster.etcd.isDown = false;
  await verify;

  equal(await rivalStatus(daemon.rest, "payroll"), 201);
});

Deno.test("[P-8] [P-109] a resume lists a waiter whose error was not journaled, so that the client can cancel it", async () => {
  await using cluster = new TestCluster();
  const old = await cluster.start({ name: "old" });
  const next = await cluster.start();
  const holder = await old.rest.acquire({ name: "payroll" });
  await using before = await connectRaw(old, "tcp", { hello: false });
  const { session, secret } = await before.request({ id: 1, op: "hello", version: 1, grace: 60_000 });
  const acquire = before.request({ id: 2, op: "acquire", name: "payroll", wait: 60_000 });
  await old.rest.untilWaiting("payroll", 1);
  cluster.etcd.faultFor = (_, daemon) => daemon === "old" ? "request-lost" : "fine";
  await before.send({ id: 3, op: "cancel", request: 2 });
  equal((await acquire).error.code, "STORE_UNAVAILABLE");
  await eventually(
    "the standby has taken over",
    () => cluster.log.filter(({ event }) => event === "cluster.active")[1],
  );

  await using after = await connectRaw(next, "tcp", { hello: false });
  const { waiting } = await after.request({ id: 4, op: "hello", version: 1, resume: { session, secret } });
  deepEqual(waiting, [2]);
  equal((await after.request({ id: 5, op: "cancel", request: 2 })).was, "waiting");
  await next.rest.release(holder);
  equal(await rivalStatus(next.rest, "payroll"), 201);
});
