import { deepEqual, equal, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { EtcdProbe } from "../../../../server/observe/etcd_probe.ts";
import { get, put } from "../../../../server/store/etcd/transactions.ts";
import { KvFault } from "../../../../server/store/kv/driver.ts";
import { GrpcCalls } from "../../../../server/store/etcd/grpc_calls.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { eventually } from "../../../support/eventually.ts";

const [ONE, TWO] = [Buffer.from("one"), Buffer.from("two")];

Deno.test({
  name: "GrpcCalls compares, puts, reads and deletes in one transaction",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using calls = disposable(new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000 }));
  const create = {
    when: [{ key: "a/1", value: undefined }],
    then: [put("a/1", ONE)],
    otherwise: [get("a/1")],
  };
  const first = await calls.transact(create);
  const { succeeded, found: [entry] } = await calls.transact(create);
  deepEqual([first.succeeded, succeeded], [true, false]);
  deepEqual(Buffer.from(entry!.value), ONE);
  const remove = (value: Buffer) =>
    calls.transact({
      when: [{ key: "a/1", value }],
      then: [{ do: "delete", key: "a/", end: "a0" }],
      otherwise: [],
    });
  deepEqual([(await remove(TWO)).succeeded, (await remove(ONE)).succeeded], [false, true]);
  const range = { key: "a/", end: "a0", limit: 10 };
  deepEqual((await calls.list(range)).entries, []);
  equal((await calls.list({ ...range, revision: first.revision })).entries.length, 1);
});

Deno.test({
  name: "GrpcCalls fails over when a member is killed, and reports unknown outcomes",
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using cluster = await EtcdCluster.start();
  using calls = disposable(new GrpcCalls({ endpoints: cluster.urls.split(","), callMs: 1_500 }));
  const write = () => calls.transact({ when: [], then: [put("k", ONE)], otherwise: [] });
  await write();
  const [first] = cluster.members;
  await first?.kill();
  await rejects(write(), (error) => error instanceof KvFault && error.ambiguous);
  await eventually("a write works", async () => {
    try {
      await write();
      return true;
    } catch {
      return false;
    }
  });
  using probe = new EtcdProbe(calls.options, "key");
  const { endpoints } = await probe.read();
  deepEqual(endpoints.map((status) => "fault" in status), [true, false, false]);
  await rejects(
    calls.transact({ when: [], then: [put("k", new Uint8Array(1_600_000))], otherwise: [] }),
    (error) => {
      return error instanceof KvFault && !error.ambiguous && error.reason === "invalid";
    },
  );
});

function disposable(calls: GrpcCalls): GrpcCalls & Disposable {
  return Object.assign(calls, { [Symbol.dispose]: () => calls.close() });
}
