import { deepEqual, equal } from "node:assert/strict";
import {
  assessHealth,
  lastingFindings,
  missingServers,
  type ServerReport,
} from "../../../../server/observe/health_report.ts";
import { DOWN, etcdState, HIDDEN } from "../../../support/etcd/etcd_state.ts";

const DAY_MS = 86_400_000;

Deno.test("[P-143] the scarcer of daemons and etcd voters decides how many failures are tolerated", () => {
  const tolerated = (daemons: number, ...members: Parameters<typeof etcdState>) => {
    const servers = Array(daemons).fill({ name: "a", role: "standby" });
    return assessHealth({ servers, etcd: etcdState(...members), wallMs: 0 }).failuresTolerated;
  };
  equal(tolerated(3, {}, {}, {}), 1);
  equal(tolerated(1, {}, {}, {}), 0);
  equal(tolerated(3, {}, {}, { isLearner: true }), 0);
  equal(tolerated(3, HIDDEN, HIDDEN, HIDDEN, DOWN), 0);
  equal(tolerated(3, HIDDEN, HIDDEN, HIDDEN, HIDDEN, HIDDEN), 2);
});

Deno.test("[P-143] certificates and etcd's disk are warnings before they are problems", () => {
  const { problems, warnings } = assessHealth({
    servers: [
      { name: "a", role: "active", certificateExpires: 0 },
      { name: "b", role: "standby", certificateExpires: 14 * DAY_MS },
      { name: "c", role: "standby", certificateExpires: 16 * DAY_MS },
    ],
    etcd: etcdState(
      { dbBytes: 2e9, dbBytesInUse: 2e9 },
      { dbBytes: 2e9, dbBytesInUse: 2e9, quotaBytes: 8e9 },
      { errors: ["NOSPACE"] },
    ),
    wallMs: DAY_MS,
  });
  deepEqual(problems, [
    "A certificate of server a expired on 1970-01-01.",
    "etcd member m2 reports: NOSPACE.",
  ]);
  deepEqual(warnings, [
    "A certificate of server b expires on 1970-01-15.",
    "etcd member m0 uses over 80% of the default quota.",
  ]);
});

Deno.test("[P-144] a new server replaces a missing one, and equal names count separately", () => {
  deepEqual(missingServers(["a", "b", "c"], ["a", "c", "d"]), []);
  deepEqual(missingServers(["a", "a", "a"], ["a", "a"]), ["a"]);
  deepEqual(missingServers(["a", "b", "c"], ["a"], ["a.example:2379", "c.example:2379"]), ["c"]);
  deepEqual(missingServers(["a", "b"], ["a"], ["10.0.0.1:2379"]), []);
});

Deno.test("[P-145] a restart is not announced, and a crash loop stays announced", () => {
  const checks = (pattern: string) => [...pattern].map((mark) => mark === "x" ? ["down"] : []);
  deepEqual(lastingFindings([], checks("..xxx.")), []);
  deepEqual(lastingFindings([], checks("xx.x.x")), ["down"]);
  deepEqual(lastingFindings(["down"], checks("x.....")), ["down"]);
  deepEqual(lastingFindings(["down"], checks("......")), []);
});

Deno.test("[P-144] a managed cluster is degraded until every host's daemon has joined", () => {
  const { problems } = assessHealth({
    servers: [{ name: "a", role: "active" }],
    etcd: etcdState({}, {}, {}),
    hostCount: 3,
    wallMs: 0,
  });
  deepEqual(problems, ["Only 1 of 3 servers have joined the cluster."]);
});

Deno.test("a host whose etcd member recovers before its server causes no second alert", () => {
  const announced = ["server", "member"];
  deepEqual(lastingFindings(announced, [["server"], [], [], [], [], []]), announced);
  deepEqual(lastingFindings(announced, Array(6).fill([])), []);
  deepEqual(lastingFindings(announced, Array(6).fill(["server"])), ["server"]);
});

const SLOW = { state: "slow", part: "disk" } as const;

/** Assesses the servers a, b and so on, of which the first is active. */
function assessServers(differences: Partial<ServerReport>[], etcd = etcdState({}, {}, {})) {
  const servers = differences.map((difference, index): ServerReport => ({
    name: "abc"[index]!,
    role: index === 0 ? "active" : "standby",
    ...difference,
  }));
  return assessHealth({ servers, etcd, wallMs: 0 });
}

Deno.test("[P-161] one slow server is a problem, and all being slow is a warning", () => {
  deepEqual(assessServers([{}, { speed: SLOW }, {}]).problems, ["Server b: its disk is slow."]);
  const { problems, warnings } = assessServers([{ speed: SLOW }, { speed: SLOW }]);
  deepEqual(problems, []);
  deepEqual(warnings, ["Every server has a slow disk or network."]);
});

Deno.test("[P-162] a member that serves no read is blamed only if another one does", () => {
  const problemsWith = (...reads: boolean[]) => {
    const { endpoints, members } = etcdState({}, {}, {});
    const tested = members.map((member, index) => ({ ...member, isCurrent: reads[index] }));
    return assessServers([{}], { endpoints, members: tested }).problems;
  };
  deepEqual(problemsWith(true, true, true), []);
  deepEqual(problemsWith(true, false, true), ["etcd member m1 reports: it is behind the leader."]);
  deepEqual(problemsWith(false, false, false), ["No etcd member serves reads in time."]);
});

Deno.test("[P-162] a stalled connection is a problem, unless its member is down anyway", () => {
  const servers = [{}, { stalledPeers: ["http://m2:2379"] }];
  deepEqual(assessServers(servers).problems, [
    "The connection from server b to etcd member m2 was interrupted, and may not have recovered.",
  ]);
  deepEqual(assessServers(servers, etcdState({}, {}, DOWN)).problems, ["etcd member m2 is down."]);
});

Deno.test("[P-164] the clock that disagrees with the majority is named, or both of two", () => {
  const named = (...times: number[]) =>
    assessServers(times.map((wallMs) => ({ wallMs }))).problems.map((text) => text.split(" ")[4]);
  deepEqual(named(0, 9_000, 1_000), []);
  deepEqual(named(600_000, 0, 0), ["a"]);
  deepEqual(named(0, 600_000), ["a", "b"]);
});

Deno.test("[P-162] a managed cluster is degraded while its third member is only a learner", () => {
  const problemsWith = (hostCount: number, ...members: Parameters<typeof etcdState>) => {
    const servers = Array(3).fill({ name: "a", role: "standby" });
    return assessHealth({ servers, etcd: etcdState(...members), hostCount, wallMs: 0 }).problems.length;
  };
  equal(problemsWith(3, {}, {}, { isLearner: true }), 1);
  equal(problemsWith(3, {}, {}, {}, { isLearner: true }), 0);
  equal(problemsWith(1, {}), 0);
  equal(problemsWith(0, {}, {}), 0);
});
