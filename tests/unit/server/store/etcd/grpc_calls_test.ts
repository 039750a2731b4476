import { equal, throws } from "node:assert/strict";
import { ClusterIdentity } from "../../../../../server/store/etcd/grpc_calls.ts";

const header = (clusterId: bigint, revision: number) => ({ clusterId, revision: BigInt(revision) });

Deno.test("ClusterIdentity accepts a lagging member and an advancing revision", () => {
  const identity = new ClusterIdentity(() => {
    throw new Error("unexpected change of cluster identity");
  });
  identity.check(header(7n, 10), 0);
  // A watch on a lagging member, and responses that arrive out of order.
  identity.check(header(7n, 5));
  identity.check(header(7n, 9), 8);
  identity.check(header(7n, 10), 10);
  equal(identity.revision, 10);
  identity.check(undefined);
  identity.check(header(0n, 0), 10);
  identity.check();
});

Deno.test("ClusterIdentity reports a changed id or a revision rollback once, and keeps failing", () => {
  const cases = [[header(8n, 11), /id changed from 7 to 8/], [
    header(7n, 9),
    /revision went back from 10 to 9/,
  ]] as const;
  for (const [response, expected] of cases) {
    let reports = 0;
    const identity = new ClusterIdentity(() => reports++);
    identity.check(header(7n, 10));
    throws(() => identity.check(response, identity.revision), expected);
    throws(() => identity.check(header(7n, 12), 10), expected);
    throws(() => identity.check(), expected);
    equal(reports, 1);
  }
});
