/**
 * The checks of `doctor` for an etcd cluster: the assessment that `status` shows, and probes that write a
 * test key and read an old revision.
 *
 * @module
 */
import { EtcdDriver } from "../../store/etcd/etcd_driver.ts";
import { etcdKeys } from "../../store/etcd/traits.ts";
import type { EtcdCalls, PageQuery } from "../../store/etcd/transactions.ts";
import { KvFault, orFault } from "../../store/kv/driver.ts";
import { assessEtcd, type EtcdIssue, type EtcdState } from "../etcd_health.ts";
import { type Finding, findings } from "./finding.ts";
import { checkWrites } from "./kv.ts";

/** More revisions than a busy cluster writes between two compactions. An idle one takes three days. */
const UNCOMPACTED_REVISIONS_MAX = 500_000;
const WRITE_ADVICE = {
  slow: "check the members' disk and network latency",
  denied: "grant the user read and write permission on --etcd-prefix",
  "no-space": "compact, defragment each member, then run etcdctl alarm disarm",
};

/** Presents the assessment of the members. A check without an issue shows what it has found instead. */
export function checkMembers(state: EtcdState): Finding[] {
  const { members, issues } = assessEtcd(state);
  const report = (check: EtcdIssue["check"], otherwise: Finding) => {
    const { warn, fail } = findings(check);
    const found = issues.filter((issue) => issue.check === check);
    if (found.length === 0) return [otherwise];
    return found.map(({ severity, text, advice }) => (severity === "unusable" ? fail : warn)(text, advice));
  };
  const detailed = members.filter(({ version }) => version !== undefined);
  const reportDetail = (check: EtcdIssue["check"], text: string) => {
    const { ok, skip } = findings(check);
    const hidden = "requires a working member, and may require an --etcd-user with the root role";
    return report(check, detailed.length > 0 ? ok(text) : skip(hidden));
  };
  const { ok, warn } = findings("members");
  const count = members.length > 1
    ? ok(`${members.length} members respond, and have a leader`)
    : warn("only one member, which is a single point of failure", "run three members");
  return [
    ...report("members", count),
    ...reportDetail("version", detailed.map(({ version }) => version).join(", ")),
    ...reportDetail(
      "space",
      detailed.map(({ dbBytes = 0 }) => `${Math.ceil(dbBytes / 2 ** 20)} MB`).join(", "),
    ),
    ...reportDetail("errors", "no errors or alarms"),
  ];
}

/** Checks what the members' status does not show. The test key is written under `prefix`. */
export async function checkAccess(
  calls: EtcdCalls & { readonly isUserIgnored?: boolean },
  prefix: string,
): Promise<Finding[]> {
  const key = `${prefix}doctor`;
  const range = { key, end: `${key}\0`, limit: 1 };
  const trial = await checkWrites(new EtcdDriver(calls, etcdKeys(prefix)), WRITE_ADVICE);
  const results = trial.verdict === "fail" ? [trial] : [trial, await checkCompaction(calls, range)];
  if (calls.isUserIgnored) {
    const text = "authentication is disabled in etcd, so --etcd-user has no effect";
    results.push(findings("user").warn(text, "set --etcd-user on all servers, then run etcdctl auth enable"));
  }
  return results;
}

/** Checks that old revisions are gone, by trying to read one. */
async function checkCompaction(calls: EtcdCalls, range: PageQuery): Promise<Finding> {
  const { ok, skip, warn } = findings("compaction");
  const advice = "start etcd with --auto-compaction-retention=1m, or its database will fill up";
  const latest = await orFault(() => calls.list(range));
  if (latest instanceof KvFault) return skip(`not checked: ${latest.message}`);
  const revision = Math.max(1, latest.revision - UNCOMPACTED_REVISIONS_MAX);
  const old = await orFault(() => calls.list({ ...range, revision }));
  if (old instanceof KvFault) {
    return old.reason === "compacted"
      ? ok("old revisions are compacted")
      : skip(`not checked: ${old.message}`);
  }
  if (revision > 1) return warn(`at least ${UNCOMPACTED_REVISIONS_MAX} old revisions are kept`, advice);
  return skip(`etcd has not compacted yet; unless it is managed, ${advice}`);
}
