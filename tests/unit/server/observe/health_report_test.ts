import { deepEqual, equal } from "node:assert/strict";
import { assessHealth, lastingFindings, missingServers } from "../../../../server/observe/health_report.ts";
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
