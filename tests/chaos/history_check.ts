/**
 * Compares the servers' history with what the clients saw [P-134]. A difference is allowed only inside a gap
 * that the history declares, and a gap for load or space excuses only a missing entry of its kind.
 *
 * @module
 */
import type { Client, HistoryEntry, HistoryGap } from "../../client/mod.ts";
import { conflict } from "../support/model/checker.ts";

/** All processes share one clock, but each reads its offset from the wall clock separately. */
export const TOLERANCE_MS = 25;
/** A hold of this length is kept under load, with a margin. */
const LONG_MS = 1_100;
/** How an administrator's action may end a lock while its holder releases it. */
const REVOCATIONS = ["broken", "kicked"];

/** A span of Unix milliseconds. */
export type Span = readonly [from: number, to: number];

/** One token of one name, as its holder saw it. */
export interface Sighting {
  readonly name: string;
  readonly token: number;
  /** From the request until the response. */
  readonly granted: Span;
  /** Whether the lock was converted with this token. */
  isConverted?: true;
  /**
   * Each conversion starts a new entry, and NL has none. This is the longest time in one mode, if there were
   * several.
   */
  longestModeMs?: number;
  /** From the call of `release` until it succeeded, or Infinity. */
  released?: Span;
  /** When the holder learned of a loss, if it has not given up by itself. */
  lost?: { readonly at: number; readonly reason: string };
}

export interface RecordedHistory {
  readonly entries: readonly HistoryEntry[];
  readonly gaps: readonly HistoryGap[];
}

/** Reads all entries, from the latest page to the earliest. */
export async function readHistory(client: Client, name: string): Promise<RecordedHistory> {
  const entries = new Map<string, HistoryEntry>();
  let page = await client.history({ name, limit: 1_000 });
  const { gaps } = page;
  for (;; page = await client.history({ name, limit: 1_000, until: page.entries[0]!.requested })) {
    const { size } = entries;
    for (const entry of page.entries) entries.set(JSON.stringify(entry), entry);
    if (!page.more || entries.size === size) return { entries: [...entries.values()], gaps };
  }
}

/** Returns the differences. All clients must have ended. */
export function compareHistory(sightings: Iterable<Sighting>, { entries, gaps }: RecordedHistory): string[] {
  const byToken = Map.groupBy(entries, ({ name, token }) => `${name} ${token}`);
  const failures = gaps.filter(({ message }) => !/of the load|to make room/.test(message));
  const isDeclared = (span: Span) => failures.some((gap) => overlaps(gap, span));
  const differences = [...sightings].flatMap((sighting) => {
    const found = byToken.get(`${sighting.name} ${sighting.token}`);
    const fault = found
      ? faultOf(sighting, found, isDeclared)
      : !mayBeMissing(sighting, gaps) && "is missing";
    return fault ? [`${JSON.stringify(sighting)} ${fault}: ${JSON.stringify(found ?? [])}`] : [];
  });
  for (const entry of entries) {
    const { ended, outcome } = entry;
    if (ended === undefined) differences.push(`${JSON.stringify(entry)} has not ended`);
    else if (outcome === "unknown" && !isDeclared([ended, ended])) {
      differences.push(`${JSON.stringify(entry)} has an unknown ending outside all gaps`);
    }
  }
  return [...differences, ...overlappingHolds(entries)];
}

function faultOf(
  { granted, isConverted, released, lost }: Sighting,
  entries: readonly HistoryEntry[],
  isDeclared: (span: Span) => boolean,
): string | undefined {
  const sorted = entries.toSorted((one, other) => one.granted! - other.granted! || one.ended! - other.ended!);
  const own = sorted.filter(({ kept }) => !kept);
  const [first, last] = [own[0], own.at(-1)];
  // Under load, the rest of a minimum hold, or one side of a conversion, may be all that is left.
  if (!first || !last) return undefined;
  if (first.granted! < granted[0] - TOLERANCE_MS && !isDeclared(granted)) return "began too early";
  const isAfterConversion = first.granted === first.requested && isConverted;
  if (first.granted! > granted[1] + TOLERANCE_MS && !isDeclared(granted) && !isAfterConversion) {
    return "began too late";
  }
  if (last.outcome === "unknown" || last.outcome === "converted") return undefined;
  if (released && released[1] < Infinity) {
    if (last.ended! > released[1] + TOLERANCE_MS && !isDeclared(released)) return "ended too late";
    if (REVOCATIONS.includes(last.outcome)) return undefined;
    if (last.ended! < released[0] - TOLERANCE_MS && !isDeclared(released)) return "ended too early";
  }
  if (!released && lost && last.outcome === "released") return "was not released";
  if (lost?.reason === "broken" && last.outcome !== "broken") return "was broken";
  return undefined;
}

function mayBeMissing(
  { granted, released, lost, longestModeMs }: Sighting,
  gaps: readonly HistoryGap[],
): boolean {
  const isLong = released !== undefined && (longestModeMs ?? released[0] - granted[1]) > LONG_MS;
  return gaps.some((gap) => {
    if (!overlaps(gap, [granted[0], released?.[1] ?? lost?.at ?? Infinity])) return false;
    return !(isLong && /^(Short|Holds and waits of under)/.test(gap.message));
  });
}

/** The history must never show two holders, whatever is missing from it. */
function overlappingHolds(entries: readonly HistoryEntry[]): string[] {
  const holds = entries.filter(({ granted }) => granted !== undefined);
  return [...Map.groupBy(holds, ({ name, slot }) => `${name} ${slot}`).values()].flatMap((ofName) => {
    let open: HistoryEntry[] = [];
    return ofName.sort((one, other) => one.granted! - other.granted! || one.ended! - other.ended!).flatMap(
      (hold) => {
        open = open.filter(({ ended = Infinity }) => ended > hold.granted! + TOLERANCE_MS);
        const rival = open.find(({ mode }) => conflict(mode, hold.mode));
        open.push(hold);
        return rival ? [`${JSON.stringify(rival)} overlaps ${JSON.stringify(hold)}`] : [];
      },
    );
  });
}

function overlaps({ from, to }: HistoryGap, [start, end]: Span): boolean {
  return from <= end + TOLERANCE_MS && to >= start - TOLERANCE_MS;
}
