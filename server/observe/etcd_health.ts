/**
 * Decides what the state of etcd's members means, for the health report and for `doctor` [P-143]. Pure.
 *
 * Sources: https://etcd.io/docs/v3.5/op-guide/maintenance/ (space quota, compaction, defragmentation), and
 * etcd's postmortem on the data inconsistency in 3.5.0 to 3.5.2.
 *
 * @module
 */
import type { EtcdMemberHealth } from "../../client/protocol/messages.ts";
import type { EndpointStatus, MemberStatus } from "../store/etcd/member_status.ts";
import { UNREACHABLE_ADVICE } from "../store/etcd/traits.ts";

/** etcd's default quota for the database. */
const QUOTA_BYTES = 2 ** 31;
const NEARLY_FULL_FRACTION = 0.8;
/** Fragmentation is reported only for databases above this size. */
const FRAGMENTED_BYTES_MIN = 2 ** 28;

/** What `EtcdProbe` has found. */
export interface EtcdState {
  /** The status of each configured endpoint. */
  readonly endpoints: readonly EndpointStatus[];
  /** The members according to etcd, or the endpoints if none has listed them. */
  readonly members: readonly EtcdMember[];
}

export interface EtcdMember {
  readonly name: string;
  readonly isLearner?: boolean;
  /** Whether it has served a linearizable read in time [P-162]. Only voters with a leader are tested. */
  readonly isCurrent?: boolean | undefined;
  /** Undefined if the member has no known address. */
  readonly status: EndpointStatus | undefined;
}

/** Something about etcd that needs attention. */
export interface EtcdIssue {
  readonly check: "members" | "version" | "space" | "errors";
  /** A degraded cluster still serves. An unusable one cannot, or must not. */
  readonly severity: "warning" | "degraded" | "unusable";
  /** A sentence without its period. Notifications compare it, so it has no figures that keep changing. */
  readonly text: string;
  /** The details and the remedy, which only `doctor` prints. */
  readonly advice?: string | undefined;
}

/** Describes each member, and lists what needs attention. */
export function assessEtcd(state: EtcdState): { members: EtcdMemberHealth[]; issues: EtcdIssue[] } {
  // If no member serves reads, the cause is probably the leader, and the others are not to blame.
  const servesReads = state.members.some(({ isCurrent }) => isCurrent);
  const members = state.members.map((member) => describeMember(member, servesReads));
  const issues = [...clusterIssues(state), ...endpointIssues(state)];
  if (!servesReads && state.members.some(({ isCurrent }) => isCurrent === false)) {
    const advice = "check the leader's disk and network";
    issues.push({
      check: "members",
      severity: "degraded",
      text: "No etcd member serves reads in time",
      advice,
    });
  }
  for (const [index, { name, role, error }] of members.entries()) {
    const { status } = state.members[index]!;
    const subject = `etcd member ${name}`;
    if (role === "learner") continue;
    if (role === "down") {
      issues.push({ check: "members", severity: "degraded", text: `${subject} is down`, advice: error });
    } else if (error !== undefined) {
      issues.push({ check: "errors", severity: "degraded", text: `${subject} reports: ${error}` });
    }
    if (!status || !("version" in status)) continue;
    issues.push(...versionIssues(subject, status), ...spaceIssues(subject, status));
  }
  return { members, issues };
}

function describeMember(
  { name, isLearner, isCurrent, status }: EtcdMember,
  servesReads: boolean,
): EtcdMemberHealth {
  const health = describeStatus(status);
  if (isLearner) return { name, ...health, role: "learner" };
  if (isCurrent !== false || !servesReads) return { name, ...health };
  return { name, ...health, error: health.error ?? "it is behind the leader" };
}

function describeStatus(status: EndpointStatus | undefined): Omit<EtcdMemberHealth, "name"> {
  if (!status) return { role: "down", error: "it has not started, or its address is missing from --etcd" };
  if ("fault" in status) return { role: "down", error: status.fault.message };
  if (!status.hasLeader) return { role: "down", error: "it has no leader" };
  if (!("version" in status)) return { role: "voter" };
  const { isLeader, version, dbBytes, quotaBytes, errors } = status;
  // The errors include the cluster's alarms, in a random order.
  const error = errors.map((text) => text.trim()).sort().join(", ") || undefined;
  return { role: isLeader ? "leader" : "follower", version, dbBytes, quotaBytes, error };
}

/** Checks that the endpoints lead to one working cluster. */
function clusterIssues({ endpoints }: EtcdState): EtcdIssue[] {
  const unusable = (text: string, advice: string): EtcdIssue[] => [
    { check: "members", severity: "unusable", text, advice },
  ];
  const responding = endpoints.filter((status) => "hasLeader" in status);
  if (responding.length === 0) {
    return unusable("No etcd endpoint responds", UNREACHABLE_ADVICE);
  }
  if (!responding.some(({ hasLeader }) => hasLeader)) {
    return unusable("etcd has no leader", "start a majority of the members");
  }
  const clusters = Map.groupBy(responding, ({ clusterId }) => clusterId);
  if (clusters.size === 1) return [];
  const lists = [...clusters.values()].map((cluster) => cluster.map(({ endpoint }) => endpoint).join(", "));
  return unusable(
    `The etcd endpoints belong to different clusters: ${lists.join("; ")}`,
    "list the members of only one cluster: separate clusters would grant the same locks",
  );
}

/** Checks that a daemon has other endpoints to fail over to. */
function endpointIssues({ endpoints, members }: EtcdState): EtcdIssue[] {
  const issues: EtcdIssue[] = [];
  const warn = (text: string, advice: string) =>
    issues.push({ check: "members", severity: "warning", text, advice });
  if (endpoints.length === 1 && members.length > 1) {
    warn("Only one etcd endpoint is configured, which is a single point of failure", "list all members");
  }
  for (const status of endpoints) {
    // The endpoint of a member is reported with that member.
    if (!("fault" in status) || members.some((member) => member.status === status)) continue;
    warn(`etcd endpoint ${status.endpoint} does not respond`, status.fault.message);
  }
  return issues;
}

function versionIssues(subject: string, { version }: MemberStatus): EtcdIssue[] {
  const issue = (severity: EtcdIssue["severity"], flaw: string): EtcdIssue[] => [{
    check: "version",
    severity,
    text: `${subject} runs version ${version}, which ${flaw}`,
    advice: "use the latest release of 3.5 or 3.6",
  }];
  const [, major, minor, patch] = /^(\d+)\.(\d+)\.(\d+)/.exec(version)?.map(Number) ?? [];
  if (major === undefined || minor === undefined || patch === undefined) {
    return issue("warning", "is unknown");
  }
  if (major < 3 || (major === 3 && minor < 4)) return issue("unusable", "is not supported");
  return major === 3 && minor === 5 && patch < 3 ? issue("warning", "can lose writes in a crash") : [];
}

function spaceIssues(subject: string, { dbBytes, dbBytesInUse, quotaBytes }: MemberStatus): EtcdIssue[] {
  const warning = (text: string, advice: string): EtcdIssue[] => [
    { check: "space", severity: "warning", text: `${subject} ${text}`, advice },
  ];
  const limit = quotaBytes ?? QUOTA_BYTES;
  // A database that has outgrown the default quota evidently has a larger one.
  if (dbBytes > NEARLY_FULL_FRACTION * limit && dbBytes <= limit) {
    return warning(
      `uses over ${100 * NEARLY_FULL_FRACTION}% of ${quotaBytes ? "its quota" : "the default quota"}`,
      "compact (--auto-compaction-retention=1m), defragment, or raise --quota-backend-bytes",
    );
  }
  if (dbBytes <= FRAGMENTED_BYTES_MIN || dbBytesInUse >= dbBytes / 4) return [];
  return warning("has a fragmented database", "defragment one member at a time (etcdctl defrag)");
}
