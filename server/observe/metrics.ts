/**
 * Defines all metrics and renders them in the Prometheus text format 0.0.4. Values are read at scrape time,
 * so this module adds no cost to lock operations. Pure.
 *
 * Sources: https://prometheus.io/docs/instrumenting/exposition_formats/ and, for names and units,
 * https://prometheus.io/docs/practices/naming/
 *
 * @module
 */
import type { Guarantee, Health, Job } from "../../client/protocol/messages.ts";
import { LIMIT_NAMES, type Limits } from "../runtime/limits.ts";
import { getOrCreate } from "../runtime/portable.ts";
import type { Sessions } from "../session/sessions.ts";
import { type Histogram, KINDS, type LockCounters, RESULTS, type StoreCounters } from "./counters.ts";
import { isUp } from "./health_report.ts";

/** The content type of a `/metrics` response. */
export const EXPOSITION_TYPE = "text/plain; version=0.0.4; charset=utf-8";

/** The sources of the metrics, read at the time of a scrape. */
export interface MetricSources {
  readonly build: { readonly version: string; readonly store: string; readonly guarantee: Guarantee };
  readonly locks: LockCounters;
  readonly census: ReturnType<LockCounters["census"]>;
  readonly operations: StoreCounters;
  /** Event loop lag. */
  readonly lags: Histogram;
  readonly sessions: Sessions;
  readonly connections: {
    /** The number of open connections. */
    readonly size: number;
    readonly counts: Readonly<
      Record<"accepted" | "refused" | "slowReaders" | "longFrames" | "failedAccepts", number>
    >;
  };
  readonly descriptors: { readonly usage: number };
  /** Returns the number of connections that a standby forwards. */
  readonly forwardedCount: () => number;
  /** Returns false on a standby. */
  readonly isActive: () => boolean;
  /** Undefined on a standby. */
  readonly health?: Health | undefined;
  /** The jobs that the scraper may read. */
  readonly jobs: readonly Job[];
  readonly jobRuns: Readonly<Record<string, number>>;
  readonly limits: Limits;
  readonly audit: { readonly written: number; readonly failed: number };
  readonly reloads: { readonly ok: number; readonly failed: number };
  /** Whether `/readyz` succeeds. */
  readonly ready: () => boolean;
  readonly process: () => ProcessStats;
}

export interface ProcessStats {
  readonly cpuSeconds: number;
  readonly residentBytes: number;
  /** Unix time. */
  readonly startSeconds: number;
}

type Labels = Readonly<Record<string, string>>;

/** One labeled series of a metric: a value or a histogram. */
export type Sample =
  | { readonly labels?: Labels; readonly value: number }
  | { readonly labels?: Labels; readonly distribution: Histogram; readonly cell: number };

export interface Metric {
  /** See {@link metricName}. */
  readonly name: string;
  readonly type: "gauge" | "counter" | "histogram";
  readonly labels: readonly string[];
  readonly help: string;
  readonly read: (from: MetricSources) => readonly Sample[];
}

/** Adds the `distrilock_` prefix, except to the standard `process_` metrics. */
export function metricName({ name }: Pick<Metric, "name">): string {
  return name.startsWith("process_") ? name : `distrilock_${name}`;
}

/** Makes a gauge without labels. */
export function gauge(name: string, help: string, read: (from: MetricSources) => number): Metric {
  return { name, type: "gauge", labels: [], help, read: (from) => [{ value: read(from) }] };
}

/** Makes a counter without labels. */
function counter(name: string, help: string, read: (from: MetricSources) => number): Metric {
  return { ...gauge(name, help, read), type: "counter" };
}

/** Defines a counter with one series per key. Zeros are included so that `rate()` sees the first event. */
function counters(
  name: string,
  label: string,
  help: string,
  read: (from: MetricSources) => Readonly<Record<string, number>>,
): Metric {
  return { name, type: "counter", labels: [label], help, read: (from) => byLabel(label, read(from)) };
}

/** Makes a gauge from the health report. `read` returns a row for each series: its value, then its labels. */
function healthGauge(
  name: string,
  labels: readonly string[],
  help: string,
  read: (health: Health) => [value: number | undefined, ...labels: string[]][],
): Metric {
  return {
    name,
    type: "gauge",
    labels,
    help,
    read({ health }) {
      // Daemons on one host can have the same name, and a series must not repeat.
      const samples = new Map<string, Sample>();
      for (const [value, ...texts] of health ? read(health) : []) {
        const named = Object.fromEntries(labels.map((label, index) => [label, texts[index]!]));
        if (value !== undefined) samples.set(texts.join(), { labels: named, value });
      }
      return [...samples.values()];
    },
  };
}

/** Makes a histogram of durations for each mode and class. */
function durations(name: string, help: string, read: (locks: LockCounters) => Histogram): Metric {
  return {
    name,
    type: "histogram",
    labels: ["mode", "class", "kind"],
    help,
    read({ locks }) {
      const distribution = read(locks);
      return [...distribution.cells()].map((cell) => ({
        labels: cellLabels(locks, cell),
        distribution,
        cell,
      }));
    },
  };
}

/**
 * All metrics, in output order. A test compares this table with `docs/reference/metrics.md`. Label values
 * must never contain lock names or other client input, except for job names, which `jobsMax` bounds.
 */
export const METRICS: readonly Metric[] = [
  {
    name: "build_info",
    type: "gauge",
    labels: ["version", "store", "guarantee"],
    help: "Always 1. The labels identify the version and store.",
    read: ({ build }) => [{ labels: { ...build }, value: 1 }],
  },
  gauge("ready", "1 if /readyz passes.", ({ ready }) => Number(ready())),
  gauge("draining", "1 if the server is shutting down.", ({ sessions }) => Number(sessions.drain.hasBegun)),
  gauge(
    "store_available",
    "1 if the store is available.",
    ({ sessions: { store } }) => Number(store.available),
  ),
  gauge(
    "active",
    "0 on a standby, whose lock metrics are then empty. Otherwise 1.",
    ({ isActive }) => Number(isActive()),
  ),
  gauge(
    "forwarded_connections",
    "Connections that a standby forwards to the active server.",
    ({ forwardedCount }) => forwardedCount(),
  ),
  healthGauge(
    "degraded",
    [],
    "1 if status --check would fail.",
    ({ state }) => [[Number(state === "degraded")]],
  ),
  healthGauge(
    "failures_tolerated",
    [],
    "How many more hosts the cluster can lose.",
    ({ failuresTolerated }) => [[failuresTolerated]],
  ),
  healthGauge(
    "server_up",
    ["server", "role", "version"],
    "1 for each server that works, otherwise 0.",
    ({ servers }) =>
      servers.map((server) => [Number(isUp(server)), server.name, server.role, server.version ?? ""]),
  ),
  healthGauge(
    "certificate_expiry_timestamp_seconds",
    ["server"],
    "When the first of each server's certificates expires.",
    ({ servers }) => servers.map(({ name, certificateExpires: ms }) => [ms && ms / 1_000, name]),
  ),
  healthGauge(
    "etcd_member_up",
    ["member", "role", "version"],
    "1 for each etcd member that works, otherwise 0.",
    ({ etcdMembers }) =>
      etcdMembers.map((member) => [Number(isUp(member)), member.name, member.role, member.version ?? ""]),
  ),
  healthGauge(
    "etcd_database_bytes",
    ["member"],
    "The size of each etcd member's database.",
    ({ etcdMembers }) => etcdMembers.map(({ name, dbBytes }) => [dbBytes, name]),
  ),
  healthGauge(
    "etcd_quota_bytes",
    ["member"],
    "The limit on each member's database, from etcd 3.6.",
    ({ etcdMembers }) => etcdMembers.map(({ name, quotaBytes }) => [quotaBytes, name]),
  ),
  healthGauge(
    "postgres_timeline",
    [],
    "The timeline of PostgreSQL's primary, which rises with each failover.",
    ({ postgres }) => [[postgres?.timeline]],
  ),
  healthGauge(
    "postgres_synchronous",
    ["lossless"],
    "1 if PostgreSQL's commits wait for a replica. The label shows --postgres-lossless-failover.",
    ({ postgres }) => postgres ? [[Number(postgres.synchronous), `${postgres.lossless}`]] : [],
  ),
  healthGauge(
    "postgres_table_bytes",
    [],
    "The size of the table in PostgreSQL.",
    ({ postgres }) => [[postgres?.tableBytes]],
  ),
  gauge("connections", "Open connections, including closing ones.", ({ connections }) => connections.size),
  gauge(
    "connection_descriptors_ratio",
    "The used fraction of the file descriptors for connections.",
    ({ descriptors }) => descriptors.usage,
  ),
  counters(
    "connections_total",
    "result",
    "Incoming connections: accepted, refused (during shutdown, or at a limit after being accepted) or failed (accept error).",
    ({ connections: { counts: { accepted, refused, failedAccepts } } }) => ({
      accepted,
      refused,
      failed: failedAccepts,
    }),
  ),
  counter(
    "output_buffer_disconnections_total",
    "Connections closed because their unread output exceeded outputBytesMax.",
    ({ connections }) => connections.counts.slowReaders,
  ),
  {
    name: "sessions",
    type: "gauge",
    labels: ["transport", "state"],
    help: "Sessions by transport and state: connected, or detached (in their grace period).",
    read: ({ sessions }) => countSessions(sessions),
  },
  counter("sessions_opened_total", "Sessions opened.", ({ sessions }) => sessions.counts.opened),
  counter(
    "sessions_resumed_total",
    "Successful session resumes.",
    ({ sessions }) => sessions.counts.resumed,
  ),
  {
    name: "locks_held",
    type: "gauge",
    labels: ["mode", "class", "kind"],
    help: "Locks currently held. A lock on several names counts once, in the class of its first name.",
    read: ({ locks, census }) => byCell(locks, (cell) => census.held.counts[cell]!),
  },
  {
    name: "waiters",
    type: "gauge",
    labels: ["mode", "class", "kind"],
    help: "Waiting requests, including conversions.",
    read: ({ locks, census }) => byCell(locks, (cell) => census.waiting.counts[cell]!),
  },
  {
    name: "oldest_wait_seconds",
    type: "gauge",
    labels: ["class", "kind"],
    help: "Age of the oldest waiting request, or 0 if there is none.",
    read: (sources) => oldest(sources, "waiting"),
  },
  {
    name: "oldest_hold_seconds",
    type: "gauge",
    labels: ["class", "kind"],
    help: "Age of the oldest held lock, or 0 if there is none.",
    read: (sources) => oldest(sources, "held"),
  },
  {
    name: "blocking_hold_seconds",
    type: "gauge",
    labels: ["class", "kind"],
    help: "The greatest age at which a current blocker has made a request fail as busy or time out.",
    read: (sources) => oldest(sources, "blocking"),
  },
  {
    name: "acquires_total",
    type: "counter",
    labels: ["mode", "class", "kind", "result"],
    help: `Acquire requests by result: ${RESULTS.join(", ")}.`,
    read: ({ locks }) =>
      RESULTS.flatMap((result) =>
        byCell(locks, (cell) => locks.resultsIn(cell, result))
          .filter(({ value }) => value > 0)
          .map(({ labels, value }) => ({ labels: { ...labels, result }, value }))
      ),
  },
  durations("acquire_wait_seconds", "Time from request to grant.", ({ waits }) => waits),
  durations("hold_seconds", "Time from grant to release or loss.", ({ holds }) => holds),
  counters(
    "conversions_total",
    "result",
    "Mode conversions, with the same results as acquire requests.",
    ({ locks }) => locks.conversions,
  ),
  counters(
    "deadlocks_total",
    "class",
    "Acquire requests and conversions that failed because of a deadlock.",
    ({ locks }) => Object.fromEntries(locks.deadlocks),
  ),
  {
    name: "losses_total",
    type: "counter",
    labels: ["kind", "reason"],
    help: "Locks lost without a release, by reason: store, broken, expired, max-hold or session.",
    read: ({ locks }) =>
      KINDS.flatMap((kind, index) => byLabel("reason", locks.losses[index]!, kind && { kind })),
  },
  counter("breaks_total", "Successful break requests.", ({ sessions }) => sessions.counts.breaks),
  counters(
    "limit_refusals_total",
    "limit",
    "Rejections by limit: connections, sessions, locks (per session, or lock files), watches, values, streams (of events), frame or output.",
    countLimitRefusals,
  ),
  {
    name: "limit",
    type: "gauge",
    labels: ["limit"],
    help: "Effective limits. The name of each limit gives its unit.",
    read: ({ limits }) => LIMIT_NAMES.map((limit) => ({ labels: { limit }, value: limits[limit] })),
  },
  {
    name: "store_operations_total",
    type: "counter",
    labels: ["operation", "result"],
    help: "Store operations by result: ok, refused (contention with another process) or failed.",
    read: ({ operations }) =>
      [...operations.all].flatMap(([operation, { ok, refused, failed }]) =>
        byLabel("result", { ok, refused, failed }, { operation })
      ),
  },
  {
    name: "store_operation_seconds",
    type: "histogram",
    labels: ["operation"],
    help: "Duration of store operations that can block on a disk or server.",
    read: ({ operations }) =>
      [...operations.all].filter(([, { durations }]) => durations.of(0)).map((
        [operation, { durations }],
      ) => ({ labels: { operation }, distribution: durations, cell: 0 })),
  },
  {
    name: "event_loop_lag_seconds",
    type: "histogram",
    labels: [],
    help: "Event loop lag, sampled twice per second.",
    read: ({ lags }) => [{ distribution: lags, cell: 0 }],
  },
  {
    name: "job_status",
    type: "gauge",
    labels: ["name", "status"],
    help: "Always 1. The status of each job: ok, pending, running, failed, overdue, paused or postdated.",
    read: ({ jobs }) => jobs.map(({ name, status }) => ({ labels: { name, status }, value: 1 })),
  },
  {
    name: "job_last_success_timestamp_seconds",
    type: "gauge",
    labels: ["name"],
    help: "When each job's last successful run started, or 0.",
    read: ({ jobs }) =>
      jobs.map(({ name, lastSuccess }) => ({ labels: { name }, value: (lastSuccess?.start ?? 0) / 1_000 })),
  },
  counters(
    "job_runs_total",
    "outcome",
    "Runs recorded by this server: succeeded, failed, interrupted, timed-out or died.",
    ({ jobRuns }) => jobRuns,
  ),
  counters(
    "audit_records_total",
    "result",
    "Audit records by result: written, or failed (sent to the main log instead).",
    ({ audit: { written, failed } }) => ({ written, failed }),
  ),
  counters(
    "reloads_total",
    "result",
    "Components reloaded, by result: ok, or failed (previous state kept).",
    ({ reloads: { ok, failed } }) => ({ ok, failed }),
  ),
  counter("process_cpu_seconds_total", "User and system CPU time.", ({ process }) => process().cpuSeconds),
  gauge(
    "process_resident_memory_bytes",
    "Resident memory size.",
    ({ process }) => process().residentBytes,
  ),
  gauge(
    "process_start_time_seconds",
    "Process start time since the Unix epoch.",
    ({ process }) => process().startSeconds,
  ),
];

function countSessions(sessions: Sessions): Sample[] {
  const byTransport = new Map<string, { connected: number; detached: number }>();
  byTransport.set("lease", { connected: sessions.leaseRegistry.keyCount, detached: 0 });
  for (const { transport, state } of sessions.all()) {
    const counts = getOrCreate(byTransport, transport, () => ({ connected: 0, detached: 0 }));
    counts[state === "detached" ? "detached" : "connected"]++;
  }
  return [...byTransport].flatMap(([transport, counts]) =>
    Object.entries(counts).map(([state, value]) => ({ labels: { transport, state }, value }))
  ).filter(({ value }) => value > 0);
}

function countLimitRefusals(
  { connections: { counts }, sessions, locks }: MetricSources,
): Record<string, number> {
  return {
    connections: counts.refused,
    sessions: sessions.counts.refused,
    locks: locks.cells.reduce(
      (sum, _, cell) => sum + locks.resultsIn(cell, "limit"),
      locks.conversions.limit,
    ),
    watches: sessions.counts.watchesRefused,
    values: sessions.store.table.valuesRefused,
    streams: sessions.counts.streamsRefused,
    frame: counts.longFrames,
    output: counts.slowReaders,
  };
}

function byLabel(label: string, values: Readonly<Record<string, number>>, more: Labels = {}): Sample[] {
  return Object.entries(values).map(([key, value]) => ({ labels: { ...more, [label]: key }, value }));
}

/** Makes a sample for each cell. Only ordinary locks have series that are zero. */
function byCell(locks: LockCounters, read: (cell: number) => number) {
  return locks.cells.map((_, cell) => ({ labels: cellLabels(locks, cell), value: read(cell) }))
    .filter(({ labels, value }) => value > 0 || !labels.kind);
}

function oldest({ locks, census }: MetricSources, what: "waiting" | "held" | "blocking") {
  const samples = byCell(locks, (cell) => census[what].oldestMs[cell]! / 1_000);
  const groups = Map.groupBy(samples, ({ labels }) => `${labels.kind} ${labels.class}`);
  return [...groups.values()].map((group) => {
    const { mode: _mode, ...labels } = group[0]!.labels;
    return { labels, value: Math.max(...group.map(({ value }) => value)) };
  });
}

function cellLabels({ cells }: LockCounters, cell: number): Labels {
  const { mode, className, kind } = cells[cell]!;
  return { mode, class: className, ...kind && { kind } };
}

/** Renders the current values of all metrics. */
export function renderMetrics(sources: MetricSources, metrics: readonly Metric[] = METRICS): string {
  const lines = metrics.flatMap((metric) => {
    const name = metricName(metric);
    const help = metric.help.replaceAll("\\", "\\\\").replaceAll("\n", "\\n");
    const samples = metric.read(sources).flatMap((sample) => renderSample(name, sample));
    return [`# HELP ${name} ${help}`, `# TYPE ${name} ${metric.type}`, ...samples];
  });
  return `${lines.join("\n")}\n`;
}

function renderSample(name: string, sample: Sample): string[] {
  const { labels = {} } = sample;
  if ("value" in sample) return [renderLine(name, labels, sample.value)];
  const { distribution, cell } = sample;
  const { cumulated = [], sum = 0, count = 0 } = distribution.of(cell) ?? {};
  return [
    ...[...distribution.bounds, Infinity].map((bound, index) =>
      renderLine(`${name}_bucket`, { ...labels, le: renderNumber(bound) }, cumulated[index] ?? 0)
    ),
    renderLine(`${name}_sum`, labels, sum),
    renderLine(`${name}_count`, labels, count),
  ];
}

function renderLine(name: string, labels: Labels, value: number): string {
  const pairs = Object.entries(labels).map(([label, text]) => {
    const escaped = text.replaceAll("\\", "\\\\").replaceAll("\n", "\\n").replaceAll('"', '\\"');
    return `${label}="${escaped}"`;
  });
  return `${name}${pairs.length > 0 ? `{${pairs.join(",")}}` : ""} ${renderNumber(value)}`;
}

/** Formats a number for Go's `ParseFloat`. */
function renderNumber(value: number): string {
  if (value === Infinity) return "+Inf";
  if (value === -Infinity) return "-Inf";
  return String(value);
}
