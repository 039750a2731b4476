/**
 * Decides what the state of the daemons and of their database means [P-143]. Pure.
 *
 * @module
 */
import type { EtcdMemberHealth, Health, ServerHealth } from "../../client/protocol/messages.ts";
import { KvFault } from "../store/kv/driver.ts";
import type { PostgresState } from "../store/postgres/postgres_calls.ts";
import { assessEtcd, type EtcdState } from "./etcd_health.ts";
import type { HostSpeed } from "./host_condition.ts";
import { describePostgresHealth, postgresWarnings } from "./postgres_health.ts";

/** Far more than the time between the reports of one check. */
const CLOCK_DIFFERENCE_MS_MAX = 10_000;
const CERTIFICATE_WARNING_MS = 14 * 24 * 3_600_000;
/** How many recent checks decide on a notification, and how many of them must have a finding. */
export const WINDOW_CHECKS = 6;
const CONFIRMING_CHECKS = 4;

/** What `HostMonitor` has found. Empty on a directory. */
export interface HostReport {
  readonly speed?: HostSpeed | undefined;
  readonly stalledPeers?: readonly string[] | undefined;
}

/** What a daemon reports about itself. The additional fields are only compared between daemons. */
export interface ServerReport extends ServerHealth, HostReport {
  readonly wallMs?: number;
  /** See `Authenticator.fingerprint`. */
  readonly accessKeys?: string;
}

/** What a check of the database has found. Only the kind that is in use is defined. */
export interface DatabaseState {
  readonly etcd?: EtcdState | undefined;
  readonly postgres?: PostgresState | KvFault | undefined;
  /** Why this daemon is the active one. */
  readonly reason?: string | undefined;
  /** The address of a second primary. */
  readonly rival?: string | undefined;
}

export interface Observation extends DatabaseState {
  /** Whether access keys have differed for longer than a rolling restart takes. */
  readonly areKeysOverdue?: boolean;
  readonly servers: readonly ServerReport[];
  /** With managed etcd, the number of hosts. It reveals a daemon that has never reached the active one. */
  readonly hostCount?: number | undefined;
  readonly wallMs: number;
}

/** Findings are compared between checks, so their texts contain no figures that keep changing. */
export function assessHealth(
  { servers: reports, etcd, postgres, reason, rival, hostCount = 0, wallMs, areKeysOverdue }: Observation,
): Health {
  const problems = clockProblems(reports);
  const warnings: string[] = [];
  (areKeysOverdue ? problems : warnings).push(...accessKeyDifferences(reports));
  // If every host is slow, none is to blame, and stopping one makes nothing worse.
  const isAllSlow = reports.every(({ speed }) => speed?.state === "slow");
  if (isAllSlow) warnings.push("Every server has a slow disk or network.");
  const servers = reports.map((report) => describeServer(report, isAllSlow));
  if (servers.length < hostCount) {
    problems.push(`Only ${servers.length} of ${hostCount} servers have joined the cluster.`);
  }
  for (const { name, role, error, certificateExpires = Infinity } of servers) {
    if (role === "down") problems.push(`Server ${name} is down.`);
    if (error !== undefined) problems.push(`Server ${name}: ${error}`);
    if (certificateExpires > wallMs + CERTIFICATE_WARNING_MS) continue;
    const [date] = new Date(certificateExpires).toISOString().split("T");
    if (certificateExpires <= wallMs) problems.push(`A certificate of server ${name} expired on ${date}.`);
    else warnings.push(`A certificate of server ${name} expires on ${date}.`);
  }
  const { members, issues } = etcd ? assessEtcd(etcd) : { members: [], issues: [] };
  for (const { severity, text } of issues) (severity === "warning" ? warnings : problems).push(`${text}.`);
  const voters = members.filter(({ role }) => role !== "learner");
  // Stopping a server also stops its managed member, and a learner cannot stand in for that.
  if (hostCount > 0 && members.length > 1 && voters.length < 3) {
    problems.push("etcd has fewer than three voting members, so it has none to spare.");
  }
  problems.push(...stalledConnections(reports, etcd));
  const primary = postgres instanceof KvFault ? undefined : postgres;
  if (postgres instanceof KvFault) problems.push("PostgreSQL has not responded to the health check.");
  if (rival !== undefined) problems.push(`PostgreSQL has two primaries. The other is at ${rival}.`);
  if (primary) warnings.push(...postgresWarnings(primary).map(({ text }) => `${text}.`));
  const byName = (one: { name: string }, other: { name: string }) => one.name.localeCompare(other.name);
  return {
    state: problems.length > 0 ? "degraded" : "healthy",
    problems,
    warnings,
    failuresTolerated: etcd && failuresTolerated(servers, members),
    servers: servers.toSorted(byName),
    etcdMembers: members.toSorted(byName),
    postgres: primary && { ...describePostgresHealth(primary), reason },
  };
}

function describeServer(report: ServerReport, isAllSlow: boolean): ServerHealth {
  const { wallMs: _wallMs, accessKeys: _accessKeys, stalledPeers: _stalledPeers, speed, ...server } = report;
  return speed?.state === "slow" && !isAllSlow ? { ...server, error: `its ${speed.part} is slow.` } : server;
}

/** Two members that work only through the leader would have no quorum without it [P-162]. */
function stalledConnections(servers: readonly ServerReport[], etcd: EtcdState | undefined): string[] {
  // A member that is down is reported as such, and is not the fault of those that cannot reach it.
  const working = etcd?.members.filter(({ status }) => status && "hasLeader" in status && status.hasLeader) ??
    [];
  return working.flatMap(({ name, status }) =>
    servers.filter(({ stalledPeers }) => stalledPeers?.includes(status!.endpoint)).map((server) =>
      `The connection from server ${server.name} to etcd member ${name} was interrupted, and may not have recovered.`
    )
  );
}

function clockProblems(servers: readonly ServerReport[]): string[] {
  return wrongClocks(servers).map(({ name }) =>
    `The clock of server ${name} differs from the others by over ${CLOCK_DIFFERENCE_MS_MAX / 1_000} s.`
  );
}

/** Describes the servers whose access keys are not those of the active server [P-164]. */
export function accessKeyDifferences(servers: readonly ServerReport[]): string[] {
  const active = servers.find(({ role }) => role === "active");
  if (!active) return [];
  return servers.filter(({ accessKeys }) => accessKeys !== undefined && accessKeys !== active.accessKeys)
    .map(({ name }) =>
      `The access keys of server ${name} differ from those of the active server, ${active.name}.`
    );
}

/** Returns the servers whose clock no majority agrees with. Of two that differ, either may be wrong. */
export function wrongClocks(servers: readonly ServerReport[]): ServerReport[] {
  const times = servers.flatMap(({ wallMs }) => wallMs ?? []);
  return servers.filter(({ wallMs }) => {
    if (wallMs === undefined) return false;
    const agreeing = times.filter((otherMs) => Math.abs(otherMs - wallMs) <= CLOCK_DIFFERENCE_MS_MAX);
    return agreeing.length <= times.length / 2;
  });
}

/** Whether a daemon or etcd member can be relied on. */
export function isUp({ role, error }: ServerHealth | EtcdMemberHealth): boolean {
  return role !== "down" && error === undefined;
}

/** The service needs one daemon, and a majority of etcd's voting members. */
function failuresTolerated(servers: readonly ServerHealth[], members: readonly EtcdMemberHealth[]): number {
  const voters = members.filter(({ role }) => role !== "learner");
  const majority = Math.floor(voters.length / 2) + 1;
  const spareVoters = voters.filter(isUp).length - majority;
  const spareServers = servers.filter(isUp).length - 1;
  return Math.max(0, Math.min(spareVoters, spareServers));
}

/**
 * Returns the known servers that are not running. A server with a new name replaces a missing one, as when a
 * container is recreated. Names can repeat, because daemons on one host have the same default name.
 *
 * With managed etcd, there are no more servers than `members`, so a removed member takes its server along.
 */
export function missingServers(
  known: readonly string[],
  running: readonly string[],
  members: readonly string[] = [],
): string[] {
  const missing = [...known];
  for (const name of running) {
    if (missing.includes(name)) missing.splice(missing.indexOf(name), 1);
  }
  // A server's default name is its host name without the domain.
  const hosts = members.map((member) => member.split(/[.:]/)[0]);
  missing.sort((one, other) => Number(hosts.includes(other)) - Number(hosts.includes(one)));
  const expected = Math.min(known.length, members.length || Infinity);
  return missing.slice(0, Math.max(0, expected - running.length));
}

/**
 * Returns the findings to announce, given those of the recent checks. A finding is added once most checks
 * have it, and removed once none has. A restart then causes no notification, and a crash loop only one.
 */
export function lastingFindings(
  announced: readonly string[],
  recent: readonly (readonly string[])[],
): string[] {
  const lasting = [...new Set([...announced, ...recent.flat()])].filter((finding) => {
    const count = recent.filter((findings) => findings.includes(finding)).length;
    if (announced.includes(finding)) return count > 0 || recent.length < WINDOW_CHECKS;
    return count >= CONFIRMING_CHECKS;
  });
  // The parts of a host recover seconds apart. Announcing the remainder would report a problem that is over.
  const isRecovering = lasting.some((finding) => !recent.at(-1)?.includes(finding));
  const hasNewFinding = lasting.some((finding) => !announced.includes(finding));
  return isRecovering && !hasNewFinding ? [...announced] : lasting;
}
