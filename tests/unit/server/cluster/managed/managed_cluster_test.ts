import { deepEqual, equal } from "node:assert/strict";
import {
  bootstrapMembers,
  type ManagedCluster,
  memberArguments,
  otherHosts,
} from "../../../../../server/config/managed_cluster.ts";

const HOSTS = [{ host: "10.0.0.1", port: 2379 }, { host: "::1", port: 7000 }, { host: "db3", port: 2379 }];

function cluster(self: number, more: Partial<ManagedCluster> = {}): ManagedCluster {
  return { hosts: HOSTS, self: HOSTS[self]!, directory: "/d", bootstrap: true, tls: undefined, ...more };
}

/** Returns etcd's arguments, keyed by flag. */
function flags(given: ManagedCluster): Readonly<Record<string, string>> {
  const args = memberArguments(given, { state: "new", members: bootstrapMembers(given) });
  return Object.fromEntries(args.map((arg) => [arg.split("=")[0], arg.slice(arg.indexOf("=") + 1)]));
}

Deno.test("memberArguments sets the same member list on every host, and each host's listen URLs", () => {
  const all = [0, 1, 2].map((index) => flags(cluster(index)));
  const initial = "10.0.0.1:2379=http://10.0.0.1:2380,[::1]:7000=http://[::1]:7001,db3:2379=http://db3:2380";
  deepEqual(all.map((each) => each["--initial-cluster"]), [initial, initial, initial]);
  deepEqual(all.map((each) => [each["--name"], each["--listen-client-urls"], each["--listen-peer-urls"]]), [
    ["10.0.0.1:2379", "http://10.0.0.1:2379", "http://10.0.0.1:2380"],
    ["[::1]:7000", "http://[::1]:7000", "http://[::1]:7001"],
    // A host name may resolve to an address that is not local.
    ["db3:2379", "http://0.0.0.0:2379", "http://0.0.0.0:2380"],
  ]);
  deepEqual(all.map((each) => [each["--advertise-client-urls"], each["--initial-advertise-peer-urls"]]), [
    ["http://10.0.0.1:2379", "http://10.0.0.1:2380"],
    ["http://[::1]:7000", "http://[::1]:7001"],
    ["http://db3:2379", "http://db3:2380"],
  ]);
});

Deno.test("memberArguments enables compaction and keeps the data in the member's directory", () => {
  const { "--data-dir": data, "--wal-dir": log, ...rest } = flags(cluster(0));
  deepEqual([data, log], ["/d/etcd", "/d/etcd/member/wal"]);
  deepEqual([rest["--auto-compaction-mode"], rest["--auto-compaction-retention"]], ["periodic", "1m"]);
});

Deno.test("memberArguments enables pre-vote", () => {
  deepEqual(flags(cluster(0))["--pre-vote"], "true");
});

Deno.test("memberArguments requires client and peer certificates with TLS", () => {
  const tls = { ca: "ca.pem", cert: "cert.pem", key: "key.pem" };
  const secured = flags(cluster(0, { tls }));
  for (const whose of ["--", "--peer-"]) {
    equal(secured[`${whose}trusted-ca-file`], "ca.pem");
    equal(secured[`${whose}cert-file`], "cert.pem");
    equal(secured[`${whose}key-file`], "key.pem");
    equal(`${whose}client-cert-auth` in secured, true);
  }
  equal(secured["--listen-peer-urls"], "https://10.0.0.1:2380");
});

Deno.test("otherHosts excludes this host, comparing by value", () => {
  deepEqual(otherHosts(cluster(1, { self: { ...HOSTS[1]! } })), [HOSTS[0], HOSTS[2]]);
});
