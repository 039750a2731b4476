import { deepEqual, equal, match } from "node:assert/strict";
import { assessCluster, type ClusterState } from "../../../../../server/observe/checks/etcd.ts";
import { EtcdFault, type MemberStatus } from "../../../../../server/store/etcd/calls.ts";

const MB = 2 ** 20;
const HEALTHY: MemberStatus = {
  endpoint: "http://one:2379",
  clusterId: "abc",
  version: "3.5.23",
  dbBytes: 20 * MB,
  dbBytesInUse: 10 * MB,
  revision: 7,
  hasLeader: true,
  errors: [],
};
const DOWN = new EtcdFault("connection refused", { ambiguous: true, reason: "failed" });

/** Returns the findings that are not `ok`, formatted as `check verdict`. */
function problems({ members = [{}, {}, {}], isFull = false, trial = 5 }: {
  members?: readonly (Partial<MemberStatus> | EtcdFault)[];
  isFull?: boolean | undefined;
  trial?: ClusterState["trial"];
} = {}): string[] {
  const state: ClusterState = {
    members: members.map((one) =>
      one instanceof EtcdFault ? { endpoint: "e", fault: one } : { ...HEALTHY, ...one }
    ),
    isFull,
    trial,
  };
  return assessCluster(state).filter(({ verdict }) => verdict !== "ok").map(({ check, verdict }) =>
    `${check} ${verdict}`
  );
}

Deno.test("assessCluster accepts three healthy members", () => {
  deepEqual(problems(), []);
});

Deno.test("assessCluster counts the responding members", () => {
  deepEqual(problems({ members: [{}, {}, DOWN] }), ["members warn"]);
  deepEqual(problems({ members: [DOWN, DOWN] }), ["members fail"]);
  deepEqual(problems({ members: [{}] }), ["members warn"]);
  deepEqual(problems({ members: [{ hasLeader: false }, DOWN, DOWN] }), ["members fail"]);
  const silent = assessCluster({ members: [{ endpoint: "e", fault: DOWN }], isFull: undefined, trial: DOWN });
  match(
    silent[0]?.advice ?? "",
    /https.*--etcd-cert/,
    "the advice mentions TLS, since a rejected certificate looks like an outage",
  );
});

Deno.test("assessCluster detects an endpoint of another cluster, even if others are down", () => {
  deepEqual(problems({ members: [{}, {}, { clusterId: "abd" }] }), ["members fail"]);
  deepEqual(problems({ members: [{}, { clusterId: "abd" }, DOWN] }), ["members fail"]);
});

Deno.test("assessCluster flags unsupported and unknown versions", () => {
  const verdicts = ["3.3.27", "3.4.23", "3.5.23", "3.6.5", "4.0.1", "dev"].map(
    (version) => {
      return problems({ members: [{ version }, {}, {}] }).join();
    },
  );
  deepEqual(verdicts, ["version fail", "", "", "", "", "version warn"]);
});

Deno.test("assessCluster lists the checks that it skips when etcd restricts Status to root", () => {
  const members = ["a", "b", "c"].map((endpoint) => ({ endpoint, clusterId: "abc", hasLeader: true }));
  deepEqual(
    assessCluster({ members, isFull: false, trial: 5 }).map(({ check, verdict }) => `${check} ${verdict}`),
    ["members ok", "version skip", "space skip", "errors skip", "alarm ok", "trial ok"],
  );
});

Deno.test("assessCluster checks the database size", () => {
  deepEqual(problems({ members: [{ dbBytes: 1_900 * MB, dbBytesInUse: 1_900 * MB }, {}, {}] }), [
    "space warn",
  ]);
  deepEqual(problems({ members: [{ dbBytes: 600 * MB }, {}, {}] }), ["space warn"]);
  deepEqual(problems({ isFull: true }), ["alarm fail"]);
  deepEqual(problems({ members: [{ errors: ["memberID:1 alarm:NOSPACE"] }, {}, {}] }), ["errors warn"]);
});

Deno.test("assessCluster reports the write test and missing permissions", () => {
  deepEqual(problems({ trial: DOWN }), ["trial fail"]);
  deepEqual(problems({ trial: 900 }), ["trial warn"]);
  const denied = new EtcdFault("permission denied", { ambiguous: false, reason: "denied" });
  const [finding] = assessCluster({ members: [], isFull: undefined, trial: denied }).slice(-1);
  equal(finding?.advice, "grant the user read and write permission on --etcd-prefix");
});
