import { equal, throws } from "node:assert/strict";
import { ClusterIdentity } from "../../../../../server/store/etcd/grpc_calls.ts";

Deno.test("ClusterIdentity accepts the same id, and responses without one", () => {
  const identity = new ClusterIdentity(() => {
    throw new Error("unexpected change of cluster identity");
  });
  identity.check({ clusterId: 7n });
  identity.check(undefined);
  identity.check({ clusterId: 0n });
  identity.check({ clusterId: 7n });
});

Deno.test("ClusterIdentity reports a changed id once, and keeps failing", () => {
  let reports = 0;
  const identity = new ClusterIdentity(() => reports++);
  const expected = /id changed from 7 to 8/;
  identity.check({ clusterId: 7n });
  throws(() => identity.check({ clusterId: 8n }), expected);
  throws(() => identity.check({ clusterId: 7n }), expected);
  throws(() => identity.check(), expected);
  equal(reports, 1);
});
