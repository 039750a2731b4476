/**
 * Health checks for an etcd cluster: reads each member's status, and writes a test key with a lease.
 *
 * Sources: etcd's change logs for 3.4.31 and 3.5.13 (stop a deposed leader from revoking leases), and for
 * 3.4.38, 3.5.23 and 3.6.5 (stop the renewal of a revoked lease from succeeding);
 * https://etcd.io/docs/v3.5/op-guide/maintenance/ (space quota, compaction, defragmentation).
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import {
  type EndpointStatus,
  type EtcdCalls,
  EtcdFault,
  type MemberHealth,
  type MemberStatus,
  put,
  remove,
} from "../etcd/calls.ts";
import type { GrpcCalls } from "../etcd/grpc_calls.ts";
import { type Finding, findings } from "./finding.ts";

/** TTL of the test lease, which cleans up after an interrupted check. */
const TEST_TTL_S = 10;
/** Warning threshold for the write test. Slow writes delay every lock operation. */
const SLOW_MS = 500;
/** etcd's default quota for the database, in bytes. */
const QUOTA_BYTES = 2 ** 31;
/** Warn when the database exceeds this fraction of the quota. */
const QUOTA_FRACTION = 0.8;
/** Fragmentation is reported only for databases above this size. */
const FRAGMENTED_BYTES_MIN = 2 ** 28;
/** For each 3.x minor version, the first patch release without known lease bugs. */
const LEASE_FIX_PATCH: Readonly<Record<number, number>> = { 4: 38, 5: 23, 6: 5 };

/** Checks a cluster. The test key is written under `prefix`. */
export async function checkCluster(
  calls: EtcdCalls & Partial<Pick<GrpcCalls, "isUserIgnored">>,
  prefix: string,
): Promise<Finding[]> {
  const [members, isFull] = await Promise.all([calls.status(), orFault(() => calls.isFull())]);
  const trial = await orFault(async () => {
    const key = `${prefix}doctor/${crypto.randomUUID()}`;
    const lease = Math.floor(Math.random() * Number.MAX_SAFE_INTEGER) + 1;
    const sinceMs = SYSTEM_CLOCK.now();
    await calls.grantLease(lease, TEST_TTL_S);
    await calls.transact({ when: [], then: [put(key, "", lease)], otherwise: [] });
    await calls.transact({ when: [], then: [remove(key)], otherwise: [] });
    await calls.revokeLease(lease);
    return SYSTEM_CLOCK.now() - sinceMs;
  });
  const found = assessCluster({ members, isFull: isFull instanceof EtcdFault ? undefined : isFull, trial });
  if (calls.isUserIgnored) {
    const text = "authentication is disabled in etcd, so --etcd-user has no effect";
    found.push(findings("user").warn(text, "set --etcd-user on all daemons, then run etcdctl auth enable"));
  }
  return found;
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
  /** The duration of the write test (grant, put, delete, revoke) in milliseconds, or its error. */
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
  const advice = major === 3 && minor === 6 ? "use 3.6.5 or later" : "use 3.5.23 or later";
  if (major < 3 || (major === 3 && minor < 4)) return fail(`${text}, which is not supported`, advice);
  if (major > 3 || patch >= (LEASE_FIX_PATCH[minor] ?? 0)) return ok(text);
  return warn(`${text}, which has known lease bugs: renewing a revoked lease may succeed`, advice);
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
    "the database is full: locks can be released but not acquired",
    "compact, defragment each member, then run etcdctl alarm disarm",
  );
}

function assessWriteTest(trial: number | EtcdFault): Finding {
  const { ok, warn, fail } = findings("trial");
  if (typeof trial !== "number") {
    const isDenied = trial.reason === "denied";
    const advice = isDenied ? "grant the user read and write permission on --etcd-prefix" : undefined;
    return fail(`cannot write a test key with a lease: ${trial.message}`, advice);
  }
  const text = `creating and deleting a lease and a key took ${Math.round(trial)} ms`;
  return trial > SLOW_MS ? warn(text, "check the members' disk and network latency") : ok(text);
}

function megabytes(bytes: number): number {
  return Math.ceil(bytes / 2 ** 20);
}
