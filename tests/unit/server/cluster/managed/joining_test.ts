import { deepEqual, equal, rejects } from "node:assert/strict";
import { join, mayBootstrap, MEMBERS_PATH, Peers } from "../../../../../server/cluster/managed/member.ts";
import type { ManagedCluster } from "../../../../../server/config/managed_cluster.ts";
import { EtcdFault } from "../../../../../server/store/etcd/calls.ts";
import type { ClusterMember, Membership } from "../../../../../server/store/etcd/grpc_calls.ts";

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
      return { id, name, peerUrls: [`http://${host}:2380`] };
    });
  }

  list(): Promise<ClusterMember[]> {
    return Promise.resolve(this.members);
  }

  add(peerUrl: string): Promise<ClusterMember[]> {
    this.calls.push(`add ${peerUrl}`);
    this.members = [...this.members, { id: "new", name: "", peerUrls: [peerUrl] }];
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

Deno.test("join removes nothing for a new host, and names members that have not started", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2", ""]);
  const { members } = joinOnce(fake);
  deepEqual((await members).map(({ name }) => name), ["10.0.0.1", "member-b", "10.0.0.3:2379"]);
  deepEqual(fake.calls, ["add http://10.0.0.3:2380"]);
});

Deno.test("join reports why it is waiting, and lists members missing from --etcd-managed", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2"], ["d", "10.0.0.4"]);
  fake.add = () => Promise.reject(new EtcdFault("unhealthy cluster", { ambiguous: true, reason: "failed" }));
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, [
    "the cluster to add this member: unhealthy cluster. The cluster has members that are not in --etcd-managed: " +
    "http://10.0.0.4:2380 (etcdctl member remove d).",
  ]);
});

Deno.test("join does not suggest --bootstrap once any member has responded", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2"]);
  const fail = () => Promise.reject(new EtcdFault("no", { ambiguous: true, reason: "failed" }));
  fake.add = () => {
    fake.list = fail;
    return fail();
  };
  const [abort, waitReasons] = [new AbortController(), [] as string[]];
  const onWait = (reason: string) => {
    waitReasons.push(reason);
    if (waitReasons.length === 2) abort.abort();
  };
  await rejects(join(CLUSTER, { membership: fake, onWait, signal: abort.signal }), { name: "AbortError" });
  deepEqual(waitReasons.map((reason) => reason.includes("Start any that are down")), [true, true]);
});

Deno.test("join reports the role that its user lacks", async () => {
  const fake = new FakeMembership(["a", "10.0.0.1"], ["b", "10.0.0.2"]);
  fake.add = () => Promise.reject(new EtcdFault("denied", { ambiguous: false, reason: "denied" }));
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, [
    "the cluster to add this member: denied. Joining requires an --etcd-user with the root role.",
  ]);
});

Deno.test("join suggests --bootstrap if there may never have been a cluster", async () => {
  const fake = new FakeMembership();
  fake.list = () => Promise.reject(new EtcdFault("nobody there", { ambiguous: true, reason: "failed" }));
  const { members, waitReasons } = joinOnce(fake);
  await rejects(members, { name: "AbortError" });
  deepEqual(waitReasons, [
    "the cluster to add this member: nobody there. Only if the cluster has never existed, start all hosts with --bootstrap.",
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
  equal(await mayBootstrap(cluster, { peers, onWait: () => {}, signal }), false);
});
