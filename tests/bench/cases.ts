/**
 * The benchmark cases, grouped into the tables of `docs/benchmarks.md`.
 *
 * @module
 */
import type { ConnectStats, Result, Workload } from "./load.ts";
import type { ServerName } from "./servers.ts";

/** A workload, run against each server in its table. */
export interface Case extends Partial<Omit<Workload, "ports" | "pids">> {
  readonly title: string;
  readonly show: readonly FigureName[];
  /** The performance goal. */
  readonly target?: string;
  /** Unmeasured background load. */
  readonly beside?: Partial<Workload>;
}

/** Cases on the same servers. */
export interface Table {
  /** Identifies the table for `--only` and in the document's markers. */
  readonly id: string;
  readonly title: string;
  readonly servers: readonly ServerName[];
  /** The baseline for ratios. */
  readonly reference?: ServerName;
  readonly cases: readonly Case[];
}

/** The reported measurements and their units. */
export const FIGURES = {
  pairsPerSecond: { title: "1000 pairs/s", unit: 1_000 },
  cpuMs: { title: "CPU µs a pair", unit: 1 },
  p50Ms: { title: "median ms", unit: 1 },
  p99Ms: { title: "p99 ms", unit: 1 },
  longestMs: { title: "longest ms", unit: 1 },
  mostToFewest: { title: "most / fewest", unit: 1 },
  memoryKb: { title: "KB each", unit: 1 },
} as const satisfies Partial<
  Record<keyof (Result & ConnectStats), { readonly title: string; readonly unit: number }>
>;

export type FigureName = keyof typeof FIGURES;

const SPEED = ["pairsPerSecond", "cpuMs"] as const;

/** The connections, and locks per client address, that fit a limit of 20,000 open files. */
const [MANY, MANY_LOCKS] = [9_500, 7_000];

/** All tables, in document order. */
export const TABLES: readonly Table[] = [
  {
    id: "own-keys",
    title: "64 connections, own keys",
    servers: ["directory", "standalone", "redis", "safe redis", "postgres"],
    cases: [
      { title: "text", show: SPEED, target: "0.60, 0.75" },
      { title: "JSON", wire: "json", show: SPEED, target: "0.50, 0.65" },
      { title: "JSON, grace", wire: "grace", show: SPEED, target: "0.50, 0.65" },
      { title: "text, 16 at once", depth: 16, show: SPEED, target: "0.15, 0.45" },
      { title: "JSON, 16 at once", depth: 16, wire: "json", show: SPEED, target: "0.15, 0.45" },
    ],
  },
  {
    id: "runtime",
    title: "The most that the runtime can do",
    servers: ["runtime", "redis"],
    cases: [
      { title: "text", show: SPEED },
      { title: "text, 16 at once", depth: 16, show: SPEED },
    ],
  },
  {
    id: "one-key",
    title: "One key for all",
    servers: ["directory", "standalone", "redis", "postgres"],
    cases: [{
      title: "64 connections",
      names: 1,
      show: ["pairsPerSecond", "longestMs", "mostToFewest"],
      target: "1.0; 0.2; 1.05",
    }],
  },
  {
    id: "connections",
    title: "Own keys, over connections",
    servers: ["directory", "standalone", "redis"],
    cases: [
      ...[1, 4, 16, 64, 256].map((connections) => ({
        title: `${connections}`,
        connections,
        show: ["pairsPerSecond", "p99Ms"] as const,
      })),
      {
        title: "1,000",
        connections: 1_000,
        show: ["pairsPerSecond", "p99Ms", "mostToFewest"],
        target: "p99 at most 1.5",
      },
    ],
  },
  {
    id: "polite",
    title: "A client that locks every 20 ms, beside eight that pipeline",
    servers: ["directory", "standalone", "redis"],
    cases: (["text", "json"] as const).map((wire) => ({
      title: wire === "text" ? "text lines" : "JSON",
      wire,
      connections: 1,
      pauseMs: 20,
      beside: { wire, connections: 8, depth: 500 },
      show: ["p50Ms", "p99Ms"],
      target: "p99 below 20 ms",
    })),
  },
  {
    id: "memory",
    title: `Memory of ${MANY.toLocaleString("en")} idle connections`,
    servers: ["directory", "redis"],
    cases: [
      { title: "text lines", connections: MANY, show: ["memoryKb"], target: "8" },
      { title: "JSON", wire: "json", connections: MANY, show: ["memoryKb"], target: "8" },
    ],
  },
  {
    id: "release",
    title: "Locks that end with their connection: until the last is another's",
    servers: ["directory", "standalone", "postgres"],
    cases: [1_000, MANY_LOCKS].map((held) => ({
      title: `${held.toLocaleString("en")} locks`,
      held,
      depth: 500,
      show: ["longestMs"],
      target: `${held / 2_500} ms`,
    })),
  },
  {
    id: "two-daemons",
    title: "One key for all, between two daemons of one directory",
    servers: ["directory", "two daemons"],
    reference: "directory",
    cases: [2, 64].map((connections) => ({
      title: `${connections} connections`,
      connections,
      names: 1,
      show: ["pairsPerSecond", "p50Ms", "longestMs", "mostToFewest"],
      ...(connections === 2 && { target: "median 2 ms" }),
    })),
  },
  {
    id: "rest",
    title: "REST",
    servers: ["directory", "standalone", "redis"],
    cases: [{ title: "64 connections, own keys", wire: "rest", show: SPEED, target: "0.5" }],
  },
  {
    id: "etcd",
    title: "Locks in etcd, one member",
    servers: ["etcd", "bare etcd"],
    reference: "bare etcd",
    cases: [1, 64].map((connections) => ({
      title: `${connections} in flight`,
      connections,
      show: ["pairsPerSecond"],
      target: "0.6",
    })),
  },
  {
    id: "names",
    title: "Many names, 64 connections",
    servers: ["directory", "standalone", "redis"],
    cases: [1_000, 10_000, 100_000].map((names) => ({
      title: `${names.toLocaleString("en")} names in turns`,
      names,
      show: ["cpuMs"],
      target: "flat",
    })),
  },
  {
    id: "waiters",
    title: "Many waiters for one key",
    servers: ["directory", "standalone"],
    reference: "directory",
    cases: [10, 100, 1_000, MANY].map((connections) => ({
      title: `${connections.toLocaleString("en")} connections`,
      connections,
      names: 1,
      show: SPEED,
      target: "flat",
    })),
  },
];
