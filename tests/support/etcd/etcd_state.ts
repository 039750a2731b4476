/**
 * Builds the input of the assessment of etcd's health.
 *
 * @module
 */
import type { EtcdState } from "../../../server/observe/etcd_health.ts";
import type { EndpointStatus, MemberStatus } from "../../../server/store/etcd/member_status.ts";
import { KvFault } from "../../../server/store/kv/driver.ts";

/** A member that does not respond. */
export const DOWN = "down";
/** A member that shows its details only to etcd's root user. */
export const HIDDEN = "hidden";

/** How a member differs from a healthy one. */
type Difference = Partial<MemberStatus> & { readonly isLearner?: boolean } | typeof DOWN | typeof HIDDEN;

/** Returns a cluster with the members m0, m1 and so on, each of which is a configured endpoint. */
export function etcdState(...differences: Difference[]): EtcdState {
  const members = differences.map((difference, index) => ({
    name: `m${index}`,
    isLearner: typeof difference === "object" && difference.isLearner === true,
    status: statusOf(`http://m${index}:2379`, difference),
  }));
  return { endpoints: members.map(({ status }) => status), members };
}

function statusOf(endpoint: string, difference: Difference): EndpointStatus {
  if (difference === DOWN) {
    return { endpoint, fault: new KvFault("connection refused", { ambiguous: true, reason: "failed" }) };
  }
  const health = { endpoint, clusterId: "abc", hasLeader: true };
  if (difference === HIDDEN) return health;
  return { ...health, version: "3.5.23", dbBytes: 2e7, dbBytesInUse: 1e7, errors: [], ...difference };
}
