/**
 * Examines an etcd cluster: reads the status of each member, and creates a lease with a key.
 *
 * Source: etcd's change logs: 3.4.31 and 3.5.13 (a deposed leader may not end leases), 3.4.38, 3.5.23 and
 * 3.6.5 (a renewal may not succeed for a lease that was revoked);
 * https://etcd.io/docs/v3.5/op-guide/maintenance/ (space quota, compaction, defragmentation).
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import {
  type EndpointStatus,
  EtcdFault,
  type MemberHealth,
  type MemberStatus,
  put,
  remove,
} from "../etcd/calls.ts";
import type { GrpcCalls } from "../etcd/grpc_calls.ts";
import { type Finding, findings } from "./finding.ts";

/** If the trial is interrupted, its lease ends after this many seconds. */
const TRIAL_TTL_S = 10;
/** Warns above this time for a write, which delays every lock, in milliseconds. */
const SLOW_MS = 500;
/** etcd's default quota for the database, in bytes. */
const QUOTA_BYTES = 2 ** 31;
/** Warns above this share of the quota. */
const QUOTA_SHARE = 0.8;
/** Reports a mostly empty database from this size on, in bytes. */
const HOLLOW_BYTES = 2 ** 28;
/** The first patch release with reliable leases, by minor version of version 3. */
const SOUND: Readonly<Record<number, number>> = { 4: 38, 5: 23, 6: 5 };

/** Examines a cluster; `prefix` is that of all keys. */
export async function examineCluster(calls: GrpcCalls, prefix: string): Promise<Finding[]> {
  const [members, isFull] = await Promise.all([calls.status(), orFault(() => calls.isFull())]);
  const trial = await orFault(async () => {
    const key = `${prefix}doctor/${crypto.randomUUID()}`;
    const lease = Math.floor(Math.random() * Number.MAX_SAFE_INTEGER) + 1;
    const sinceMs = SYSTEM_CLOCK.now();
    await calls.grantLease(lease, TRIAL_TTL_S);
    await calls.transact({ when: [], then: [put(key, "", lease)], otherwise: [] });
    await calls.transact({ when: [], then: [remove(key)], otherwise: [] });
    await calls.revokeLease(lease);
    return SYSTEM_CLOCK.now() - sinceMs;
  });
  const found = judgeCluster({ members, isFull: isFull instanceof EtcdFault ? undefined : isFull, trial });
  if (calls.isUserIgnored) {
    const text = "etcd asks for no password, so --etcd-user protects nothing";
    found.push(findings("user").warn(text, "give all daemons their user, then etcdctl auth enable"));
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
  /** The member behind each endpoint, or why it does not answer. */
  readonly members: readonly EndpointStatus[];
  /** Whether the alarm for a full database is raised; undefined: unknown. */
  readonly isFull: boolean | undefined;
  /** The duration of the trial (a lease, a write and their end) in milliseconds; or why it failed. */
  readonly trial: number | EtcdFault;
}

/** Judges the state of a cluster. Pure. */
export function judgeCluster({ members, isFull, trial }: ClusterState): Finding[] {
  const answering = members.filter((member) => "hasLeader" in member);
  const detailed = members.filter((member) => "version" in member);
  return [
    judgeMembers(members, answering),
    ...detailed.map(judgeVersion),
    ...detailed.map(judgeSpace),
    ...detailed.filter(({ errors }) => errors.length > 0).map(({ endpoint, errors }) =>
      findings("errors").warn(`${endpoint} says: ${errors.join(", ")}`)
    ),
    ...skippedChecks(answering.filter((member) => !("version" in member))),
    judgeAlarm(isFull),
    judgeTrial(trial),
  ];
}

/** Lists the checks that cannot run on members that denied the `Status` call. */
function skippedChecks(restricted: readonly MemberHealth[]): Finding[] {
  if (restricted.length === 0) return [];
  const endpoints = restricted.map(({ endpoint }) => endpoint).join(", ");
  const text = `requires an --etcd-user with the root role on ${endpoints}`;
  return ["version", "space", "errors"].map((check) => findings(check).skip(text));
}

function judgeMembers(members: ClusterState["members"], answering: readonly MemberHealth[]): Finding {
  const { ok, warn, fail } = findings("members");
  const silent = members.flatMap((member) =>
    "fault" in member ? [`${member.endpoint} (${member.fault.message})`] : []
  );
  const text = `${answering.length} of ${members.length} endpoints answer`;
  if (answering.length === 0) {
    // A member that refuses a certificate only closes the connection.
    const advice = "are they up, is it http or https, and do --etcd-ca, --etcd-cert and --etcd-key fit?";
    return fail(`${text}: ${silent.join("; ")}`, advice);
  }
  if (!answering.some(({ hasLeader }) => hasLeader)) {
    return fail(`${text}, and they have no leader`, "start a majority of the members");
  }
  const clusters = Map.groupBy(answering, ({ clusterId }) => clusterId);
  if (clusters.size > 1) {
    const parts = [...clusters.values()].map((members) => members.map(({ endpoint }) => endpoint).join(", "));
    return fail(
      `endpoints are of different clusters: ${parts.join("; ")}`,
      "name the members of one cluster: each would give the same locks away",
    );
  }
  if (silent.length > 0) return warn(`${text}, not ${silent.join("; ")}`);
  if (members.length > 1) return ok(text);
  return warn(
    "one endpoint: when it fails nothing works",
    "name all members in --etcd or --etcd-managed, and have three, so that one may fail",
  );
}

function judgeVersion({ endpoint, version }: MemberStatus): Finding {
  const { ok, warn, fail } = findings("version");
  const [, major, minor, patch] = /^(\d+)\.(\d+)\.(\d+)/.exec(version)?.map(Number) ?? [];
  if (major === undefined || minor === undefined || patch === undefined) {
    return warn(`${endpoint} has version ${JSON.stringify(version)}, which is unknown`);
  }
  const text = `${endpoint} has ${version}`;
  const advice = major === 3 && minor === 6 ? "use 3.6.5 or later" : "use 3.5.23 or later";
  if (major < 3 || (major === 3 && minor < 4)) return fail(`${text}, which cannot do what is needed`, advice);
  if (major > 3 || patch >= (SOUND[minor] ?? 0)) return ok(text);
  return warn(`${text}, which has known lease bugs: renewing a revoked lease may succeed`, advice);
}

function judgeSpace({ endpoint, dbBytes, dbBytesInUse }: MemberStatus): Finding {
  const { ok, warn } = findings("space");
  const inUse = megabytes(dbBytesInUse);
  const text = `${endpoint} has ${megabytes(dbBytes)} MB on its disk, ${inUse} MB of it in use`;
  if (dbBytes > QUOTA_SHARE * QUOTA_BYTES) {
    return warn(
      `${text}, and by default ${megabytes(QUOTA_BYTES)} are allowed`,
      "compact (--auto-compaction-retention=1m), defragment, or raise --quota-backend-bytes",
    );
  }
  const isHollow = dbBytes > HOLLOW_BYTES && dbBytesInUse < dbBytes / 4;
  return isHollow ? warn(text, "defragment it (etcdctl defrag), one member after the other") : ok(text);
}

function judgeAlarm(isFull: boolean | undefined): Finding {
  const { ok, skip, fail } = findings("alarm");
  if (isFull === undefined) return skip("the cluster did not say whether it is full");
  if (!isFull) return ok("there is room");
  return fail(
    "the space is used up: locks can be released, none can be had",
    "compact, defragment each member, then etcdctl alarm disarm",
  );
}

function judgeTrial(trial: number | EtcdFault): Finding {
  const { ok, warn, fail } = findings("trial");
  if (typeof trial !== "number") {
    const isDenied = trial.reason === "denied";
    const advice = isDenied ? "give the user read and write rights below --etcd-prefix" : undefined;
    return fail(`a lease with a key cannot be made: ${trial.message}`, advice);
  }
  const text = `a lease, a write and their end took ${Math.round(trial)} ms`;
  return trial > SLOW_MS ? warn(text, "look at the members' disks and network") : ok(text);
}

function megabytes(bytes: number): number {
  return Math.ceil(bytes / 2 ** 20);
}
