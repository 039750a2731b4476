/**
 * The fault matrix: all pairs of faults, and the table of results.
 *
 * @module
 */
import { FAULT_KINDS, type FaultKind } from "./fault_machines.ts";
import { NO_NAMESPACES } from "./net_namespaces.ts";
import type { Random } from "./random.ts";

const TARGETS = ["leader", "follower", "majority", "daemon", "client"] as const;

/** A fault kind and its target. */
export interface Fault {
  readonly how: FaultKind;
  readonly who: typeof TARGETS[number];
}

/** Two faults at once. */
export type Pair = readonly [Fault, Fault];

/** The measured impact of a fault pair. */
export interface PairResult {
  /** Locks that were granted meanwhile. */
  readonly locks: number;
  /** The longest time without any grant. */
  readonly gapMs: number;
  /** Locks lost by healthy clients. */
  readonly lost: number;
  /** Time from a client fault to the next grant of its lock. The maximum, if both faults hit clients. */
  readonly nextMs: number | undefined;
}

/** The supported faults. Partitions require network namespaces. */
export const FAULTS: readonly Fault[] = FAULT_KINDS.filter((how) =>
  how !== "cut" || NO_NAMESPACES === undefined
)
  .flatMap((how) => TARGETS.map((who) => ({ how, who })));

/** All pairs of distinct faults. */
export const PAIRS: readonly Pair[] = FAULTS.flatMap((one, index) =>
  FAULTS.slice(index + 1).map((other) => [one, other] as const)
);

/** Picks `count` random pairs, each in random order. */
export function samplePairs(random: Random, count: number): Pair[] {
  const left = [...PAIRS];
  return Array.from({ length: Math.min(count, left.length) }, () => {
    const [[one, other]] = left.splice(random(left.length), 1) as [Pair];
    return random(2) === 0 ? [one, other] : [other, one];
  });
}

export function formatFault({ how, who }: Fault): string {
  return `${how} of ${who}`;
}

/** Parses a list such as `kill -9 of leader + cut of daemon; …`. */
export function parsePairs(text: string): Pair[] {
  const find = (name: string) => {
    const fault = FAULTS.find((one) => formatFault(one) === name.trim());
    if (!fault) {
      throw new RangeError(`Unknown fault "${name}": expected one of ${FAULTS.map(formatFault).join(", ")}`);
    }
    return fault;
  };
  return text.split(";").map((pair) => {
    const [one = "", other = ""] = pair.split("+");
    return [find(one), find(other)];
  });
}

/** Formats a triangular table of outages in seconds, with the handover time for client faults. */
export function pairTable(played: readonly (readonly [Pair, PairResult])[]): string {
  const cells = new Map(played.map(([[one, other], measure]) => [key(one, other), measure]));
  const cell = (one: Fault, other: Fault) => {
    const measure = cells.get(key(one, other));
    if (!measure) return "";
    const { gapMs, nextMs, lost } = measure;
    const next = nextMs === undefined ? "" : `/${seconds(nextMs)}`;
    return `${seconds(gapMs)}${next}${lost > 0 ? ` LOST ${lost}` : ""}`;
  };
  const rows = FAULTS.map((one, row) => {
    const others = FAULTS.map((other, column) => column < row ? cell(one, other) : "");
    return `| ${row + 1} ${formatFault(one)} | ${others.slice(0, -1).join(" | ")} |`;
  });
  const numbers = FAULTS.slice(0, -1).map((_, index) => index + 1);
  return [`| | ${numbers.join(" | ")} |`, `|${"---|".repeat(numbers.length + 1)}`, ...rows].join("\n");
}

function key(one: Fault, other: Fault): string {
  return [formatFault(one), formatFault(other)].sort().join(" + ");
}

function seconds(ms: number): string {
  return (ms / 1_000).toFixed(1);
}
