import { equal, ok, throws } from "node:assert/strict";
import { ClusterIdentity, GrpcCalls } from "../../../../../server/store/etcd/grpc_calls.ts";
import { within } from "../../../../support/eventually.ts";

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

/** An empty SETTINGS frame, which each side of HTTP/2 sends first (RFC 9113 section 3.4). */
const SETTINGS = Uint8Array.of(0, 0, 0, 4, 0, 0, 0, 0, 0);

Deno.test("a status call leaves no connection to a member that is not in use", async () => {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const { port } = listener.addr as Deno.NetAddr;
  const calls = new GrpcCalls({ endpoints: ["http://127.0.0.1:1", `http://127.0.0.1:${port}`], callMs: 200 });
  const pending = calls.status();
  using connection = await listener.accept();
  await connection.write(SETTINGS);
  const ended = (async () => {
    const buffer = new Uint8Array(4_096);
    while (await connection.read(buffer) !== null);
  })();
  const [, response] = await pending;
  ok(response && "fault" in response, "the unresponsive member is reported as a fault");
  equal(await within("the connection ends", ended), undefined);
  calls.close();
});
