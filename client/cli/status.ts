/**
 * `distrilock status`.
 *
 * @module
 */
import type { EtcdMemberHealth, Health, PostgresHealth, ServerStatus } from "../protocol/messages.ts";
import { compareActiveServers, RIVALS_ADVICE, rivalsText } from "./active_servers.ts";
import { blockersText } from "./blockers_text.ts";
import { EXIT_CODES, type ParsedArgs } from "./command.ts";
import { age, layOut, printResult, table, type TableOptions } from "./output.ts";
import { QUERY_DEFAULTS, readServers, type Servers, withClientOf } from "./session.ts";

/** Shows the status of the daemon and the health of its cluster. */
export async function status(args: ParsedArgs): Promise<number> {
  const servers = readServers(args);
  const [found, ownHealth, nowMs] = await withClientOf(
    servers,
    { ...QUERY_DEFAULTS, comparesStores: true },
    (client) => Promise.all([client.administrator.status(), client.administrator.health(), client.now()]),
  );
  const health = await withRivals(ownHealth, servers);
  await printResult(args, { ...found, health }, (options) => {
    const sections = [
      summaryText(found, health, options),
      ...memberTables(health, options),
      findingsText(health),
      blockersText(found, nowMs ?? options.nowMs),
      recoveryText(found),
    ];
    return sections.filter((text) => text !== "").join("\n");
  });
  return args.has("check") && health.state !== "healthy" ? EXIT_CODES.nothing : EXIT_CODES.ok;
}

/** Adds the problem that no server can see: another address leads to a second active server. */
async function withRivals(health: Health, servers: Servers): Promise<Health> {
  if (servers.addresses.length === 1) return health;
  const { rivals } = await compareActiveServers(servers);
  if (!rivals) return health;
  const problem = `${rivalsText(rivals)}: ${RIVALS_ADVICE}.`;
  return { ...health, state: "degraded", problems: [problem, ...health.problems] };
}

function recoveryText({ recovery }: ServerStatus): string {
  if (!recovery) return "";
  const { at, cause, resumesIn, jobsResumeIn = 0, message, reserved = [], reservedCount = 0 } = recovery;
  let text = `Last recovery: ${new Date(at).toISOString()} (${cause}).`;
  if (resumesIn > 0) text += ` Grants resume in ${age(resumesIn)}.`;
  if (jobsResumeIn > 0) text += ` Jobs resume in ${age(jobsResumeIn)}.`;
  if (resumesIn > 0 || jobsResumeIn > 0) text += `\n${message}`;
  if (reservedCount > 0) text += "\nReserved for former holders, until their locks would have ended:";
  for (const name of reserved) text += `\n  ${name}`;
  if (reservedCount > reserved.length) text += `\n  and ${reservedCount - reserved.length} more`;
  return `${text}\n`;
}

function summaryText(found: ServerStatus, health: Health, { isWide, width }: TableOptions): string {
  const { counts, limits, uptime, draining, recovery: _recovery, cycles: _cycles, ...rest } = found;
  const { blockers: _blockers, blockerCount: _blockerCount, ...plain } = rest;
  const { state, failuresTolerated } = health;
  const rows: Record<string, unknown> = {
    ...plain,
    uptime: age(uptime),
    ...draining && { draining },
    ...counts,
  };
  if (isWide) {
    for (const [name, value] of Object.entries(limits)) rows[`limits.${name}`] = value;
  }
  rows.health = state;
  if (failuresTolerated !== undefined) {
    rows.tolerates = `${failuresTolerated} more ${failuresTolerated === 1 ? "failure" : "failures"}`;
  }
  return layOut([Object.keys(rows), Object.values(rows).map(String)], width);
}

function memberTables(health: Health, options: TableOptions): string[] {
  const { servers, etcdMembers, postgres } = health;
  const isAlone = servers.length === 1 && etcdMembers.length === 0 && !postgres;
  // For a single server without TLS, a table would only repeat the summary.
  if (isAlone && servers[0]?.certificateExpires === undefined) return [];
  const serverRows = servers.map(({ name, role, version, certificateExpires: expires }) => ({
    SERVER: name,
    ROLE: role,
    VERSION: version,
    CERTIFICATE: expires === undefined ? "" : `until ${new Date(expires).toISOString().split("T")[0]}`,
  }));
  const memberRows = etcdMembers.map((member) => ({
    ETCD: member.name,
    ROLE: member.role,
    VERSION: member.version,
    DATABASE: databaseText(member),
    ERROR: member.error,
  }));
  return [
    table(["SERVER", "ROLE", "VERSION", "CERTIFICATE"], serverRows, options),
    table(["ETCD", "ROLE", "VERSION", "DATABASE", "ERROR"], memberRows, options),
    postgres ? postgresTable(postgres, options) : "",
  ];
}

function postgresTable(primary: PostgresHealth, options: TableOptions): string {
  const { lossless, reason, failover, failoverMax } = primary;
  const limited = failoverMax === undefined ? "ends locks" : `keeps locks up to ${failoverMax / 1_000} s`;
  const row = {
    POSTGRES: primary.name,
    VERSION: primary.version,
    TIMELINE: primary.timeline?.toString(),
    SYNCHRONOUS: primary.synchronous ? "yes" : "no",
    FAILOVER: lossless ? "keeps locks" : limited,
    TABLE: megabytes(primary.tableBytes),
  };
  const columns = ["POSTGRES", "VERSION", "TIMELINE", "SYNCHRONOUS", "FAILOVER", "TABLE"] as const;
  const sentences = [reason && `The active server has taken over because ${reason}.`, failover];
  return table(columns, [row], options) + sentences.map((text) => text ? `${text}\n` : "").join("");
}

function megabytes(bytes: number): string {
  return `${Math.ceil(bytes / 2 ** 20)} MB`;
}

function databaseText({ dbBytes, quotaBytes }: EtcdMemberHealth): string {
  const known = [dbBytes, quotaBytes].filter((bytes) => bytes !== undefined);
  return known.map(megabytes).join(" of ");
}

function findingsText({ problems, warnings }: Health): string {
  return [...problems.map((text) => `Degraded: ${text}\n`), ...warnings.map((text) => `Warning: ${text}\n`)]
    .join("");
}
