/**
 * Health checks for an etcd cluster: reads each member's status, and writes a test key.
 *
 * Sources: https://etcd.io/docs/v3.5/op-guide/maintenance/ (space quota, compaction, defragmentation), and
 * etcd's postmortem on the data inconsistency in 3.5.0 to 3.5.2.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import {
  type EndpointStatus,
  type EtcdCalls,
  EtcdFault,
  type MemberHealth,
  type MemberStatus,
  put,
  QUOTA_BYTES,
  QUOTA_FRACTION,
} from "../../store/etcd/calls.ts";
import type { GrpcCalls } from "../../store/etcd/grpc_calls.ts";
import { type Finding, findings, formatFinding } from "./finding.ts";

/** The first check of a running daemon is delayed, because the etcd members may still be starting. */
const FIRST_CHECK_MS = 5_000;
const CHECK_INTERVAL_MS = 3_600_000;
/** More revisions than a busy cluster writes between two compactions. An idle one takes three days. */
const UNCOMPACTED_REVISIONS_MAX = 500_000;
/** Warning threshold for the write test. Slow writes delay every lock operation. */
const SLOW_MS = 500;
/** Fragmentation is reported only for databases above this size. */
const FRAGMENTED_BYTES_MIN = 2 ** 28;

/** Checks a cluster hourly until disposed, and logs the problems. */
export function watchCluster(calls: EtcdCalls, prefix: string, log: Log): Disposable {
  let isDisposed = false;
  const check = async () => {
    const results = await checkCluster(calls, prefix);
    if (isDisposed) return;
    for (const finding of results) {
      if (finding.verdict === "fail") log.error("etcd.check_failed", { finding: formatFinding(finding) });
      if (finding.verdict === "warn") log.warn("etcd.check_warning", { finding: formatFinding(finding) });
    }
    timer = setTimeout(check, CHECK_INTERVAL_MS);
  };
  let timer = setTimeout(check, FIRST_CHECK_MS);
  return {
    [Symbol.dispose]() {
      isDisposed = true;
      clearTimeout(timer);
    },
  };
}

/** Checks a cluster. The test key is written under `prefix`. */
export async function checkCluster(
  calls: EtcdCalls & Partial<Pick<GrpcCalls, "isUserIgnored">>,
  prefix: string,
): Promise<Finding[]> {
  const [members, isFull] = await Promise.all([calls.status(), orFault(() => calls.isFull())]);
  const key = `${prefix}doctor`;
  const range = { key, end: `${key}\0`, limit: 1 };
  const trial = await orFault(async () => {
    // Read first: reads are retried, so this selects a responsive member for the timed writes.
    await calls.list(range);
    const sinceMs = SYSTEM_CLOCK.now();
    await calls.transact({ when: [], then: [put(key, new Uint8Array())], otherwise: [] });
    await calls.transact({ when: [], then: [{ do: "delete", key }], otherwise: [] });
    return SYSTEM_CLOCK.now() - sinceMs;
  });
  const results = assessCluster({ members, isFull: isFull instanceof EtcdFault ? undefined : isFull, trial });
  if (typeof trial === "number") results.push(await checkCompaction(calls, range));
  if (calls.isUserIgnored) {
    const text = "authentication is disabled in etcd, so --etcd-user has no effect";
    results.push(findings("user").warn(text, "set --etcd-user on all daemons, then run etcdctl auth enable"));
  }
  return results;
}

/** Checks that old revisions are gone, by trying to read one. */
async function checkCompaction(calls: EtcdCalls, range: Parameters<EtcdCalls["list"]>[0]): Promise<Finding> {
  const { ok, skip, warn } = findings("compaction");
  const advice = "start etcd with --auto-compaction-retention=1m, or its database will fill up";
  const latest = await orFault(() => calls.list(range));
  if (latest instanceof EtcdFault) return skip(`not checked: ${latest.message}`);
  const revision = Math.max(1, latest.revision - UNCOMPACTED_REVISIONS_MAX);
  const old = await orFault(() => calls.list({ ...range, revision }));
  if (old instanceof EtcdFault) {
    return old.reason === "compacted"
      ? ok("old revisions are compacted")
      : skip(`not checked: ${old.message}`);
  }
  if (revision > 1) return warn(`at least ${UNCOMPACTED_REVISIONS_MAX} old revisions are kept`, advice);
  return skip(`etcd has not compacted yet; unless it is managed, ${advice}`);
}

async function orFault<T>(work: () => Promise<T>): Promise<T | EtcdFault> {
  try {
    return await work();
  } catch (error) {
    if (error instanceof EtcdFault) return error;
    throw error;
  }
}

/** The state of a cluster. */
export interface ClusterState {
  /** The member status, or the error, for each endpoint. */
  readonly members: readonly EndpointStatus[];
  /** Whether the NOSPACE alarm is raised, or undefined if unknown. */
  readonly isFull: boolean | undefined;
  /** The duration of the write test (put and delete) in milliseconds, or its error. */
  readonly trial: number | EtcdFault;
}

/** Turns the collected state into findings. No I/O. */
export function assessCluster({ members, isFull, trial }: ClusterState): Finding[] {
  const responding = members.filter((member) => "hasLeader" in member);
  const detailed = members.filter((member) => "version" in member);
  return [
    assessMembers(members, responding),
    ...detailed.map(assessVersion),
    ...detailed.map(assessSpace),
    ...detailed.filter(({ errors }) => errors.length > 0).map(({ endpoint, errors }) =>
      findings("errors").warn(`${endpoint} reports: ${errors.join(", ")}`)
    ),
    ...skippedChecks(responding.filter((member) => !("version" in member))),
    assessAlarm(isFull),
    assessWriteTest(trial),
  ];
}

/** Lists the checks that cannot run on members that denied the `Status` call. */
function skippedChecks(restricted: readonly MemberHealth[]): Finding[] {
  if (restricted.length === 0) return [];
  const endpoints = restricted.map(({ endpoint }) => endpoint).join(", ");
  const text = `requires an --etcd-user with the root role on ${endpoints}`;
  return ["version", "space", "errors"].map((check) => findings(check).skip(text));
}

function assessMembers(members: ClusterState["members"], responding: readonly MemberHealth[]): Finding {
  const { ok, warn, fail } = findings("members");
  const unreachable = members.flatMap((member) =>
    "fault" in member ? [`${member.endpoint} (${member.fault.message})`] : []
  );
  const text = `${responding.length} of ${members.length} endpoints respond`;
  if (responding.length === 0) {
    // A member that rejects a certificate just closes the connection, so the cause is unknown.
    const advice =
      "check that etcd is running, the URL scheme (http or https), and --etcd-ca, --etcd-cert and --etcd-key";
    return fail(`${text}: ${unreachable.join("; ")}`, advice);
  }
  if (!responding.some(({ hasLeader }) => hasLeader)) {
    return fail(`${text}, but the cluster has no leader`, "start a majority of the members");
  }
  const clusters = Map.groupBy(responding, ({ clusterId }) => clusterId);
  if (clusters.size > 1) {
    const parts = [...clusters.values()].map((members) => members.map(({ endpoint }) => endpoint).join(", "));
    return fail(
      `the endpoints belong to different clusters: ${parts.join("; ")}`,
      "list the members of only one cluster: separate clusters would grant the same locks",
    );
  }
  if (unreachable.length > 0) return warn(`${text}; unreachable: ${unreachable.join("; ")}`);
  if (members.length > 1) return ok(text);
  return warn(
    "only one endpoint, which is a single point of failure",
    "run three members, and list them all in --etcd or --etcd-managed",
  );
}

function assessVersion({ endpoint, version }: MemberStatus): Finding {
  const { ok, warn, fail } = findings("version");
  const [, major, minor, patch] = /^(\d+)\.(\d+)\.(\d+)/.exec(version)?.map(Number) ?? [];
  if (major === undefined || minor === undefined || patch === undefined) {
    return warn(`${endpoint} reports the unrecognized version ${JSON.stringify(version)}`);
  }
  const text = `${endpoint} runs ${version}`;
  const advice = "use the latest release of 3.5 or 3.6";
  if (major < 3 || (major === 3 && minor < 4)) return fail(`${text}, which is not supported`, advice);
  if (major === 3 && minor === 5 && patch < 3) {
    return warn(`${text}, which can lose writes in a crash`, advice);
  }
  return ok(text);
}

function assessSpace({ endpoint, dbBytes, dbBytesInUse }: MemberStatus): Finding {
  const { ok, warn } = findings("space");
  const inUse = megabytes(dbBytesInUse);
  const text = `${endpoint} has a ${megabytes(dbBytes)} MB database with ${inUse} MB in use`;
  if (dbBytes > QUOTA_FRACTION * QUOTA_BYTES) {
    return warn(
      `${text}; the default quota is ${megabytes(QUOTA_BYTES)} MB`,
      "compact (--auto-compaction-retention=1m), defragment, or raise --quota-backend-bytes",
    );
  }
  const isFragmented = dbBytes > FRAGMENTED_BYTES_MIN && dbBytesInUse < dbBytes / 4;
  return isFragmented ? warn(text, "defragment one member at a time (etcdctl defrag)") : ok(text);
}

function assessAlarm(isFull: boolean | undefined): Finding {
  const { ok, skip, fail } = findings("alarm");
  if (isFull === undefined) return skip("not checked: the cluster's alarms could not be read");
  if (!isFull) return ok("no NOSPACE alarm");
  return fail(
    "the database is full: sessions keep their locks, but nothing can change",
    "compact, defragment each member, then run etcdctl alarm disarm",
  );
}

function assessWriteTest(trial: number | EtcdFault): Finding {
  const { ok, warn, fail } = findings("trial");
  if (typeof trial !== "number") {
    const isDenied = trial.reason === "denied";
    const advice = isDenied ? "grant the user read and write permission on --etcd-prefix" : undefined;
    return fail(`cannot write a test key: ${trial.message}`, advice);
  }
  const text = `creating and deleting a key took ${Math.round(trial)} ms`;
  return trial > SLOW_MS ? warn(text, "check the members' disk and network latency") : ok(text);
}

function megabytes(bytes: number): number {
  return Math.ceil(bytes / 2 ** 20);
}
