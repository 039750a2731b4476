import { deepEqual, equal, fail, ok, rejects } from "node:assert/strict";
import { createServer } from "node:http2";
import type { AddressInfo } from "node:net";
import { setImmediate } from "node:timers";
import { CallLimiter, CALLS_MAX } from "../../../server/store/etcd/background.ts";
import { absent, type Change, EtcdFault, get, put, remove } from "../../../server/store/etcd/calls.ts";
import { GrpcCalls } from "../../../server/store/etcd/grpc_calls.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd_cluster.ts";
import { eventually } from "../../support/eventually.ts";

const LEASE = 0x1234_5678_9abc;
/** More concurrent calls than etcd can complete within the call deadline. */
const MANY = 15_000;

Deno.test({
  name: "GrpcCalls compares, puts, reads and deletes in one transaction",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using calls = disposable(new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000 }));
  const txn = {
    when: [absent("a/", "a0")],
    then: [put("a/1", "one"), get("a/", "a0")],
    otherwise: [get("a/1")],
  };
  const first = await calls.transact(txn);
  equal(first.succeeded, true);
  deepEqual(first.results[1]?.entries.map(({ key, value, created }) => [key, value, created]), [[
    "a/1",
    "one",
    first.revision,
  ]]);
  const second = await calls.transact(txn);
  equal(second.succeeded, false);
  equal(second.results[0]?.entries[0]?.modified, first.revision);
  const nested = await calls.transact({
    when: [absent("a/1")],
    then: [],
    otherwise: [{ do: "try", txn: { when: [absent("b")], then: [remove("a/1")], otherwise: [] } }],
  });
  deepEqual([nested.succeeded, nested.results[0]?.branch?.succeeded], [false, true]);
  deepEqual((await calls.list({ key: "a/", end: "a0", limit: 10 })).entries, []);
});

Deno.test({
  name: "CallLimiter bounds concurrency so that every call in a burst meets its deadline",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using calls = disposable(new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000 }));
  const limiter = new CallLimiter(CALLS_MAX);
  const puts = Array.from({ length: MANY }, (_, index) => {
    return limiter.run(() => calls.transact({ when: [], then: [put(`a/${index}`, "v")], otherwise: [] }));
  });
  const outcomes = await Promise.allSettled(puts);
  equal(outcomes.filter(({ status }) => status === "rejected").length, 0);
});

Deno.test({
  name: "[I-15] a watch-only GrpcCalls fails over from a member that responds only to pings",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  // Simulate a member with a hung disk.
  const hanging = createServer().on("stream", (stream) => stream.on("error", () => {}));
  using _closing = { [Symbol.dispose]: () => hanging.close() };
  await new Promise<void>((resolve) => hanging.listen(0, "127.0.0.1", resolve));
  const endpoints = [`http://127.0.0.1:${(hanging.address() as AddressInfo).port}`, cluster.urls];
  using calls = disposable(new GrpcCalls({ endpoints, callMs: 2_000 }));
  for (const expected of ["ended", "begun"]) {
    let heard = "";
    const listener = { started: () => heard = "begun", ended: () => heard = "ended", changed() {} };
    using _watch = calls.watch({ key: "a/", end: "a0" }, listener);
    await eventually(`the watch has ${expected}`, () => heard === expected);
  }
});

Deno.test({
  name: "GrpcCalls renews many leases per iteration of a busy event loop",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using calls = disposable(new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000 }));
  await calls.grantLease(LEASE, 600);
  let [renewals, turns] = [0, 0];
  const stream = calls.keepAlive({ renewed: () => renewals++, ended: (fault) => fail(fault) });
  for (let count = 0; count < 1_000; count++) stream.renew(LEASE);
  for (; renewals < 1_000 && turns < 200; turns++) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 50);
    await new Promise((resolve) => setImmediate(resolve));
  }
  stream.close();
  equal(renewals, 1_000);
});

Deno.test({
  name: "GrpcCalls reports changes in a range, including keys deleted with their lease",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using calls = disposable(new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000 }));
  const heard: Change[] = [];
  let begun = false;
  using _watch = calls.watch({ key: "a/", end: "a0" }, {
    started: () => begun = true,
    changed: (changes) => heard.push(...changes),
    ended: (fault) => reportError(fault),
  });
  await eventually("the watch begins", () => begun);
  equal(await calls.grantLease(LEASE, 60), "created");
  equal(await calls.grantLease(LEASE, 60), "existed");
  const { revision } = await calls.transact({
    when: [],
    then: [put("a/1", "one", LEASE), put("b", "no")],
    otherwise: [],
  });
  await eventually("a change is told", () => heard.length === 1);
  deepEqual(heard, [{
    put: { key: "a/1", value: "one", created: revision, modified: revision, lease: LEASE },
  }]);
  const renewals: [number, number][] = [];
  const keepAlives = calls.keepAlive({
    renewed: (...renewal) => renewals.push(renewal),
    ended: (fault) => reportError(fault),
  });
  keepAlives.renew(LEASE);
  await eventually("the lease is renewed", () => renewals.length === 1);
  await calls.revokeLease(LEASE);
  await calls.revokeLease(LEASE);
  keepAlives.renew(LEASE);
  await eventually("the lease is gone", () => renewals.length === 2 && heard.length === 2);
  deepEqual(renewals, [[LEASE, 60], [LEASE, 0]]);
  ok("deleted" in heard[1]! && heard[1].deleted === "a/1");
  keepAlives.close();
});

Deno.test({
  name: "GrpcCalls fails over when a member is killed, and reports unknown outcomes",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start();
  using calls = disposable(new GrpcCalls({ endpoints: cluster.urls.split(","), callMs: 1_500 }));
  const write = () => calls.transact({ when: [], then: [put("k", "v")], otherwise: [] });
  await write();
  const [first] = cluster.members;
  await first?.kill();
  await rejects(write(), (error) => error instanceof EtcdFault && error.ambiguous);
  await eventually("a write works", async () => {
    try {
      await write();
      return true;
    } catch {
      return false;
    }
  });
  const states = await calls.status();
  deepEqual(states.map((state) => "fault" in state), [true, false, false]);
  await rejects(calls.transact({ when: [], then: [put("k", "v", 77)], otherwise: [] }), (error) => {
    return error instanceof EtcdFault && !error.ambiguous && error.reason === "lease-gone";
  });
});

function disposable(calls: GrpcCalls): GrpcCalls & Disposable {
  return Object.assign(calls, { [Symbol.dispose]: () => calls.close() });
}

Deno.test({
  name: "GrpcCalls does not retain delivered watch events",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  // Use a subprocess that can force garbage collection. The watch delivers 30 MB.
  const program = `
    import { GrpcCalls } from "${import.meta.resolve("../../../server/store/etcd/grpc_calls.ts")}";
    const calls = new GrpcCalls({ endpoints: ["${cluster.urls}"], callMs: 20_000 });
    let heard;
    const next = () => new Promise((resolve) => heard = resolve);
    calls.watch({ key: "a", end: "b" }, { started: () => heard(), changed: () => heard(), ended: reportError });
    await next();
    const used = () => (gc(), gc(), Deno.memoryUsage().heapUsed + Deno.memoryUsage().external);
    const before = used();
    const put = { when: [], then: [{ do: "put", key: "a", value: "v".repeat(300_000) }], otherwise: [] };
    for (let count = 0; count < 100; count++) await Promise.all([next(), calls.transact(put)]);
    console.log(String(used() - before));
    Deno.exit();`;
  const args = ["eval", "--quiet", "--v8-flags=--expose-gc", program];
  const cwd = new URL("../../..", import.meta.url);
  const { stdout, stderr } = await new Deno.Command(Deno.execPath(), { args, cwd, stdin: "null" }).output();
  const bytes = new TextDecoder().decode(stdout);
  ok(parseInt(bytes) < 15_000_000, `kept: ${bytes}${new TextDecoder().decode(stderr)}`);
});
