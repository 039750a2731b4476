import { deepEqual, match } from "node:assert/strict";
import { assessEtcd, type EtcdState } from "../../../../server/observe/etcd_health.ts";
import { DOWN, etcdState, HIDDEN } from "../../../support/etcd/etcd_state.ts";

const MB = 2 ** 20;

function issuesOf(state: EtcdState): string[] {
  return assessEtcd(state).issues.map(({ severity, text }) => `${severity}: ${text}`);
}

Deno.test("[P-143] healthy members have no issue, even if their details are hidden", () => {
  deepEqual(issuesOf(etcdState({}, {}, {})), []);
  deepEqual(issuesOf(etcdState({})), []);
  deepEqual(issuesOf(etcdState(HIDDEN, HIDDEN, HIDDEN)), []);
});

Deno.test("[P-143] a dead member degrades the cluster, and is reported once", () => {
  deepEqual(issuesOf(etcdState({}, {}, DOWN)), ["degraded: etcd member m2 is down"]);
});

Deno.test("[P-143] a cluster without a leader is unusable", () => {
  const [issue] = issuesOf(etcdState({ hasLeader: false }, DOWN, DOWN));
  deepEqual(issue, "unusable: etcd has no leader");
});

Deno.test("if no endpoint responds, the advice mentions TLS, since a rejected certificate looks the same", () => {
  const [issue] = assessEtcd(etcdState(DOWN, DOWN)).issues;
  deepEqual(issue?.severity, "unusable");
  match(issue.advice!, /https.*--etcd-cert/);
});

Deno.test("[P-143] an endpoint of another cluster is found, even if others are down", () => {
  const [issue] = issuesOf(etcdState({}, { clusterId: "other" }, DOWN));
  deepEqual(
    issue,
    "unusable: The etcd endpoints belong to different clusters: http://m0:2379; http://m1:2379",
  );
});

Deno.test("[P-143] a daemon needs working endpoints to fail over to", () => {
  const { endpoints, members } = etcdState({}, {}, {}, DOWN);
  const live = members.slice(0, 3);
  deepEqual(issuesOf({ endpoints, members: live }), [
    "warning: etcd endpoint http://m3:2379 does not respond",
  ]);
  deepEqual(issuesOf({ endpoints: endpoints.slice(0, 1), members: live }), [
    "warning: Only one etcd endpoint is configured, which is a single point of failure",
  ]);
});

Deno.test("[P-143] unsupported, unsafe and unknown versions are reported", () => {
  const issuesWith = (version: string) => issuesOf(etcdState({ version })).join();
  match(issuesWith("3.3.27"), /^unusable: .* is not supported/);
  match(issuesWith("3.5.2"), /^warning: .* can lose writes/);
  match(issuesWith("dev"), /^warning: .* is unknown/);
  for (const version of ["3.4.23", "3.5.3", "3.6.5", "4.0.1"]) deepEqual(issuesWith(version), "");
});

Deno.test("[P-145] the issues of a database do not change with its size or the order of its alarms", () => {
  for (const dbBytes of [1_800 * MB, 1_900 * MB]) {
    const full = etcdState({ dbBytes, dbBytesInUse: dbBytes });
    deepEqual(issuesOf(full), ["warning: etcd member m0 uses over 80% of the default quota"]);
  }
  for (const dbBytes of [500 * MB, 600 * MB]) {
    deepEqual(issuesOf(etcdState({ dbBytes })), ["warning: etcd member m0 has a fragmented database"]);
  }
  const alarms = ["memberID:1 alarm:NOSPACE ", "memberID:2 alarm:NOSPACE "];
  for (const errors of [alarms, alarms.toReversed()]) {
    deepEqual(issuesOf(etcdState({ errors })), [
      "degraded: etcd member m0 reports: memberID:1 alarm:NOSPACE, memberID:2 alarm:NOSPACE",
    ]);
  }
});
