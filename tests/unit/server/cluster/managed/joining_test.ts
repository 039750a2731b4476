import { deepEqual, equal, rejects } from "node:assert/strict";
import { join, mayBootstrap, MEMBERS_PATH, Peers } from "../../../../../server/cluster/managed/member.ts";
import type { ManagedCluster } from "../../../../../server/config/managed_cluster.ts";
import { KvFault } from "../../../../../server/store/kv/driver.ts";
import type { ClusterMember, Membership } from "../../../../../server/store/etcd/grpc_calls.ts";
import { within } from "../../../../support/eventually.ts";
import { freePorts } from "../../../../support/ports.ts";

const HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map((host) => ({ host, port: 2379 }));
const CLUSTER: ManagedCluster = {
  hosts: HOSTS,
  self: HOSTS[2]!,
  directory: "/d",
  bootstrap: false,
  tls: undefined,
};

/** A fake cluster that records membership calls. */
class FakeMembership implements Membership {
  readonly calls: string[] = [];
  members: ClusterMember[];

  constructor(...members: [id: string, host: string, name?: string][]) {
    this.members = members.map(([id, host, name = host]) => {
      return { id, name, peerUrls: [`http://${host}:2380`], isLearner: false };
    });
  }

  list(): Promise<ClusterMember[]> {
    return Promise.resolve(this.members);
  }

  promote(): Promise<void> {
    throw new Error("a member that has not started must not be promoted");
  }

  addLearner(peerUrl: string): Promise<ClusterMember[]> {
    this.calls.push(`add ${peerUrl}`);
    this.members = [...this.members, { id: "new", name: "", peerUrls: [peerUrl], isLearner: true }];
    return Promise.resolve(this.members);
  }

  remove(id: string): Promise<void> {
    this.calls.push(`remove ${id}`);
    this.members = this.members.filter((member) => member.id !== id);
    return Promise.resolve();
  }
}

function joinOnce(membership: Membership) {
  const waitReasons: string[] = [];
  const abort = new AbortController();
  const onWait = (reason: string) => {
    waitReasons.push(reason);
    abort.abort();
  };
  return { waitReasons, members: join(CLUSTER, { membership, onWait, signal: abort.signal }) };
}

Deno.test("join removes the host's previous member and adds a new one", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2"], ["c", "10.0.0.3"]);
  const { members } = joinOnce(fake);
  deepEqual(await members, [
    { name: "10.0.0.1", peerUrl: "http://10.0.0.1:2380" },
    { name: "10.0.0.2", peerUrl: "http://10.0.0.2:2380" },
    { name: "10.0.0.3:2379", peerUrl: "http://10.0.0.3:2380" },
  ]);
  deepEqual(fake.calls, ["remove c", "add http://10.0.0.3:2380"]);
});

Deno.test("[P-167] join changes nothing until the host has been added", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2"]);
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, ['an administrator to run "distrilock cluster add 10.0.0.3:2379"']);
  deepEqual(fake.calls, []);
});

Deno.test("join retries after it has removed its entry, and names members that have not started", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2", ""], ["c", "10.0.0.3", ""]);
  fake.addLearner = () => {
    fake.addLearner = FakeMembership.prototype.addLearner;
    return Promise.reject(new KvFault("unhealthy cluster", { ambiguous: true, reason: "failed" }));
  };
  const members = await join(CLUSTER, { membership: fake, onWait() {}, signal: AbortSignal.timeout(5_000) });
  deepEqual(members.map(({ name }) => name), ["10.0.0.1", "member-b", "10.0.0.3:2379"]);
});

Deno.test("join reports why it is waiting, and lists members missing from --etcd-managed", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["c", "10.0.0.3"], ["d", "10.0.0.4"]);
  fake.addLearner = () =>
    Promise.reject(new KvFault("unhealthy cluster", { ambiguous: true, reason: "failed" }));
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, [
    "the cluster to add this member: unhealthy cluster. The cluster has members that are not in --etcd-managed: " +
    'http://10.0.0.4:2380. See "distrilock cluster remove".',
  ]);
});

Deno.test("join reports the role that its user lacks", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["c", "10.0.0.3"]);
  fake.addLearner = () => Promise.reject(new KvFault("denied", { ambiguous: false, reason: "denied" }));
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, [
    "the cluster to add this member: denied. Joining requires an --etcd-user with the root role.",
  ]);
});

Deno.test("[I-1] mayBootstrap does not mistake a restarting member for one without history", async () => {
  const member = { id: 1, peerURLs: ["http://127.0.0.1:2380"], name: "a" };
  // etcd's responses during and after log replay.
  const lists = [[member], [member], [{ ...member, clientURLs: ["http://127.0.0.1:2379"] }]];
  await using server = Deno.serve({ hostname: "127.0.0.1", port: 0, onListen() {} }, ({ url }) => {
    equal(new URL(url).pathname, MEMBERS_PATH);
    return Response.json(lists.length > 1 ? lists.shift() : lists[0], { headers: { connection: "close" } });
  });
  const other = { host: "127.0.0.1", port: server.addr.port - 1 };
  const self = { host: "127.0.0.1", port: -1 };
  const cluster = { ...CLUSTER, hosts: [other, self], self, bootstrap: true };
  const peers = new Peers(cluster);
  const { signal } = new AbortController();
  equal(await mayBootstrap(cluster, { peers, isRequested: () => true, onWait: () => {}, signal }), false);
});

Deno.test("[P-166] the host with the request waits for a host that reaches it late", async () => {
  const ports = freePorts(2);
  const hosts = ports.map((port) => ({ host: "127.0.0.1", port: port - 1 }));
  const [first, second] = hosts.map((self) => ({ ...CLUSTER, hosts, self }));
  const latePeers = new Peers(second!);
  // Longer than a host keeps announcing after its decision.
  const reachableMs = performance.now() + 1_500;
  const query = latePeers.query.bind(latePeers);
  latePeers.query = (host) =>
    performance.now() < reachableMs ? Promise.resolve(new Error("outdated address")) : query(host);
  const abort = new AbortController();
  const waiting = { onWait: () => {}, signal: abort.signal };
  const decisions = Promise.all([
    mayBootstrap(first!, { ...waiting, peers: new Peers(first!), isRequested: () => true }),
    mayBootstrap(second!, { ...waiting, peers: latePeers, isRequested: () => false }),
  ]);
  deepEqual(await within("both hosts decide", decisions).finally(() => abort.abort()), [true, true]);
});
