/**
 * The metrics of a daemon in one table, and their text format for Prometheus, version 0.0.4. Samples are read
 * at each scrape, so they cost nothing when locks are granted. Pure.
 *
 * Sources: https://prometheus.io/docs/instrumenting/exposition_formats/ and, for names and units,
 * https://prometheus.io/docs/practices/naming/
 *
 * @module
 */
import type { Guarantee } from "../../client/protocol/messages.ts";
import { LIMIT_NAMES, type Limits } from "../runtime/limits.ts";
import type { Sessions } from "../session/sessions.ts";
import { type Distribution, type LockTally, RESULTS, type StoreTally } from "./tallies.ts";

/** The `content-type` of the answer. */
export const EXPOSITION_TYPE = "text/plain; version=0.0.4; charset=utf-8";

/** The sources of the metrics, read at the time of a scrape. */
export interface MetricSources {
  readonly build: { readonly version: string; readonly store: string; readonly guarantee: Guarantee };
  readonly locks: LockTally;
  readonly operations: StoreTally;
  /** The lags of the event loop. */
  readonly lags: Distribution;
  readonly sessions: Sessions;
  readonly connections: {
    /** The number of open connections. */
    readonly size: number;
    readonly counts: Readonly<
      Record<"taken" | "refused" | "slowReaders" | "longFrames" | "failedAccepts", number>
    >;
  };
  readonly limits: Limits;
  readonly audit: { readonly written: number; readonly failed: number };
  readonly reloads: { readonly done: number; readonly failed: number };
  /** Whether `/readyz` succeeds. */
  readonly ready: () => boolean;
  readonly process: () => ProcessFigures;
}

export interface ProcessFigures {
  readonly cpuSeconds: number;
  readonly residentBytes: number;
  /** Seconds since 1970. */
  readonly startSeconds: number;
}

type Labels = Readonly<Record<string, string>>;

/** One value, or the values of one histogram, with the labels that distinguish it within its metric. */
export type Sample =
  | { readonly labels?: Labels; readonly value: number }
  | { readonly labels?: Labels; readonly distribution: Distribution; readonly cell: number };

export interface Metric {
  /** See {@link metricName}. */
  readonly name: string;
  readonly type: "gauge" | "counter" | "histogram";
  readonly labels: readonly string[];
  readonly help: string;
  readonly read: (from: MetricSources) => readonly Sample[];
}

/** Returns the full name of a metric. Those of the process have the standard names. */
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

/**
 * Makes a counter with a sample for each key, also for those that are 0, so that they have a rate from the
 * first event on.
 */
function counters(
  name: string,
  label: string,
  help: string,
  read: (from: MetricSources) => Readonly<Record<string, number>>,
): Metric {
  return { name, type: "counter", labels: [label], help, read: (from) => byLabel(label, read(from)) };
}

/** Makes a histogram of durations for each mode and class. */
function durations(name: string, help: string, read: (locks: LockTally) => Distribution): Metric {
  return {
    name,
    type: "histogram",
    labels: ["mode", "class"],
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
 * All metrics, in the order of the output. `docs/reference/metrics.md` prints this table, and a test compares the two.
 * A lock name is never a label, and no label has a value from a client.
 */
export const METRICS: readonly Metric[] = [
  {
    name: "build_info",
    type: "gauge",
    labels: ["version", "store", "guarantee"],
    help: "1; the labels tell what runs",
    read: ({ build }) => [{ labels: { ...build }, value: 1 }],
  },
  gauge("ready", "1 while /readyz says yes", ({ ready }) => Number(ready())),
  gauge("draining", "1 while the daemon leaves service", ({ sessions }) => Number(sessions.draining)),
  gauge(
    "store_available",
    "1 while the store can arbitrate",
    ({ sessions: { store } }) => Number(store.available),
  ),
  gauge("connections", "open connections, those that are ending too", ({ connections }) => connections.size),
  counters(
    "connections_total",
    "result",
    "connections that came: taken, refused (at a limit, after being taken; or the daemon stops), failed (say, no descriptor left)",
    ({ connections: { counts: { taken, refused, failedAccepts } } }) => ({
      taken,
      refused,
      failed: failedAccepts,
    }),
  ),
  counter(
    "slow_readers_cut_total",
    "connections that were cut since too much waited to be read: outputBytesMax",
    ({ connections }) => connections.counts.slowReaders,
  ),
  {
    name: "sessions",
    type: "gauge",
    labels: ["transport", "state"],
    help: "sessions by what their connection is or was, connected or detached (within their grace)",
    read: ({ sessions }) => countSessions(sessions),
  },
  counter("sessions_opened_total", "sessions that were opened", ({ sessions }) => sessions.counts.opened),
  counter(
    "sessions_resumed_total",
    "how often sessions were resumed",
    ({ sessions }) => sessions.counts.resumed,
  ),
  {
    name: "locks_held",
    type: "gauge",
    labels: ["mode", "class"],
    help: "locks in force; one of several names counts once, in the class of the first",
    read: ({ locks }) => byCell(locks, (cell) => locks.heldIn(cell)),
  },
  {
    name: "waiters",
    type: "gauge",
    labels: ["mode", "class"],
    help: "requests that wait, conversions too",
    read: ({ locks }) => byCell(locks, (cell) => locks.waitingIn(cell)),
  },
  {
    name: "oldest_wait_seconds",
    type: "gauge",
    labels: ["class"],
    help: "how long the request has waited that waits longest; 0 when none does",
    read: (sources) => oldest(sources, "waiting"),
  },
  {
    name: "oldest_hold_seconds",
    type: "gauge",
    labels: ["class"],
    help: "how long the lock has been held that is held longest; 0 when none is",
    read: (sources) => oldest(sources, "held"),
  },
  {
    name: "acquires_total",
    type: "counter",
    labels: ["mode", "class", "result"],
    help: `requests for locks by what came of them: ${RESULTS.join(", ")}`,
    read: ({ locks }) =>
      RESULTS.flatMap((result) =>
        byCell(locks, (cell) => locks.resultsIn(cell, result))
          .filter(({ value }) => value > 0)
          .map(({ labels, value }) => ({ labels: { ...labels, result }, value }))
      ),
  },
  durations("acquire_wait_seconds", "time from a request to its grant", ({ waits }) => waits),
  durations("hold_seconds", "time from a grant to the end of the lock", ({ holds }) => holds),
  counters(
    "conversions_total",
    "result",
    "requests for another mode of a lock by what came of them, as above",
    ({ locks }) => locks.conversions,
  ),
  counters(
    "losses_total",
    "cause",
    "locks of its sessions that ended although their holders did not release them: by the store, broken, expired, max-hold, or with their session",
    ({ locks }) => locks.losses,
  ),
  counter("breaks_total", "breaks that were carried out", ({ locks }) => locks.breaks),
  counters(
    "limit_refusals_total",
    "limit",
    "how often a limit was reached: connections, sessions, locks (of a session, or lock files), queue, watches, http (locks and streams of HTTP clients), frame, output",
    countLimitRefusals,
  ),
  {
    name: "limit",
    type: "gauge",
    labels: ["limit"],
    help: "the limits in force, in the unit of their names",
    read: ({ limits }) => LIMIT_NAMES.map((limit) => ({ labels: { limit }, value: limits[limit] })),
  },
  {
    name: "store_operations_total",
    type: "counter",
    labels: ["operation", "result"],
    help:
      "what the store asked of the files (or servers) behind it: ok, refused (another daemon or program is in the way), failed",
    read: ({ operations }) =>
      [...operations.all].flatMap(([operation, { ok, refused, failed }]) =>
        byLabel("result", { ok, refused, failed }, { operation })
      ),
  },
  {
    name: "store_operation_seconds",
    type: "histogram",
    labels: ["operation"],
    help: "how long operations took that can wait for a disk or a server",
    read: ({ operations }) =>
      [...operations.all].filter(([, { durations }]) => durations.of(0)).map((
        [operation, { durations }],
      ) => ({ labels: { operation }, distribution: durations, cell: 0 })),
  },
  {
    name: "event_loop_lag_seconds",
    type: "histogram",
    labels: [],
    help: "how late the event loop came, looked at twice a second",
    read: ({ lags }) => [{ distribution: lags, cell: 0 }],
  },
  counters(
    "audit_records_total",
    "result",
    "records of the audit stream: written, or failed (and then in the log)",
    ({ audit: { written, failed } }) => ({ written, failed }),
  ),
  counters(
    "reloads_total",
    "result",
    "what was read or opened anew on SIGHUP: done, or failed (and then the old stays)",
    ({ reloads: { done, failed } }) => ({ done, failed }),
  ),
  counter("process_cpu_seconds_total", "CPU time of the process", ({ process }) => process().cpuSeconds),
  gauge(
    "process_resident_memory_bytes",
    "resident memory of the process",
    ({ process }) => process().residentBytes,
  ),
  gauge(
    "process_start_time_seconds",
    "start of the process since 1970",
    ({ process }) => process().startSeconds,
  ),
];

function countSessions(sessions: Sessions): Sample[] {
  const counts = new Map<string, { labels: Labels; value: number }>();
  for (const { transport, stage } of sessions.all()) {
    const state = stage === "detached" ? "detached" : "connected";
    const count = counts.get(`${transport} ${state}`);
    if (count) count.value++;
    else counts.set(`${transport} ${state}`, { labels: { transport, state }, value: 1 });
  }
  return [...counts.values()];
}

function countLimitRefusals(
  { connections: { counts }, sessions, locks }: MetricSources,
): Record<string, number> {
  const sum = (result: "limit" | "queue_full") =>
    locks.cells.reduce((total, _, cell) => total + locks.resultsIn(cell, result), locks.conversions[result]);
  return {
    connections: counts.refused,
    sessions: sessions.counts.refused,
    locks: sum("limit"),
    queue: sum("queue_full"),
    watches: sessions.counts.watchesRefused,
    http: sessions.counts.httpRefused,
    frame: counts.longFrames,
    output: counts.slowReaders,
  };
}

function byLabel(label: string, values: Readonly<Record<string, number>>, more: Labels = {}): Sample[] {
  return Object.entries(values).map(([key, value]) => ({ labels: { ...more, [label]: key }, value }));
}

/** Makes a sample for each mode and class. */
function byCell(locks: LockTally, read: (cell: number) => number) {
  return locks.cells.map((_, cell) => ({ labels: cellLabels(locks, cell), value: read(cell) }));
}

function oldest({ locks, sessions }: MetricSources, what: "waiting" | "held") {
  return locks.oldestMs(what, sessions.clock.now()).map((ms, index) => ({
    labels: { class: locks.classNames[index] ?? "" },
    value: ms / 1_000,
  }));
}

function cellLabels({ cells }: LockTally, cell: number): Labels {
  const { mode = "", className = "" } = cells[cell] ?? {};
  return { mode, class: className };
}

/** Formats the present values of all metrics. */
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
  return Number.isFinite(value) || Number.isNaN(value) ? String(value) : value > 0 ? "+Inf" : "-Inf";
}
