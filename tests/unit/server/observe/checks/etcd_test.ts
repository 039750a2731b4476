import { deepEqual, equal, match } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { checkAccess, checkMembers } from "../../../../../server/observe/checks/etcd.ts";
import type { EtcdState } from "../../../../../server/observe/etcd_health.ts";
import { DOWN, etcdState, HIDDEN } from "../../../../support/etcd/etcd_state.ts";
import { FakeEtcd } from "../../../../support/etcd/fake_etcd.ts";

/** Returns the findings that are not `ok`, formatted as `check verdict`. */
function problems(state: EtcdState): string[] {
  const found = checkMembers(state).filter(({ verdict }) => verdict !== "ok");
  return found.map(({ check, verdict }) => `${check} ${verdict}`);
}

Deno.test("doctor accepts three healthy members, and warns about a single one", () => {
  deepEqual(problems(etcdState({}, {}, {})), []);
  deepEqual(problems(etcdState({})), ["members warn"]);
});

Deno.test("doctor warns about a degraded cluster, and fails an unusable one", () => {
  deepEqual(problems(etcdState({}, {}, DOWN)), ["members warn"]);
  deepEqual(problems(etcdState({}, {}, { errors: ["memberID:1 alarm:NOSPACE"] })), ["errors warn"]);
  deepEqual(problems(etcdState({}, {}, { clusterId: "other" })), ["members fail"]);
  deepEqual(problems(etcdState({}, {}, { version: "3.3.27" })), ["version fail"]);
});

Deno.test("doctor lists the checks that it skips when etcd restricts Status to root", () => {
  deepEqual(problems(etcdState(HIDDEN, HIDDEN, HIDDEN)), ["version skip", "space skip", "errors skip"]);
});

Deno.test("the write test fails without permission, and says what to grant", async () => {
  const etcd = new FakeEtcd();
  etcd.faultFor = () => "denied";
  const [trial] = await checkAccess(etcd.calls(), "distrilock/");
  equal(trial?.verdict, "fail");
  equal(trial.advice, "grant the user read and write permission on --etcd-prefix");
});

Deno.test("the write test fails on a full database, and says how to clear the alarm", async () => {
  const etcd = new FakeEtcd();
  etcd.space = "full";
  const [trial] = await checkAccess(etcd.calls(), "distrilock/");
  equal(trial?.verdict, "fail");
  match(trial.advice!, /etcdctl alarm disarm/);
});

Deno.test("the write test warns about slow writes", async () => {
  const calls = new FakeEtcd().calls();
  const transact: typeof calls.transact = (transaction) => sleep(260).then(() => calls.transact(transaction));
  const [trial] = await checkAccess({ ...calls, transact }, "distrilock/");
  equal(trial?.verdict, "warn");
});
