/**
 * Parses human-readable durations such as `30s`, `1.5h` or `1h30m`.
 *
 * @module
 */
import { WAIT_MS_MAX } from "./limits.ts";

const PART = /(\d+(?:\.\d+)?)(ms|s|m|h|d)/g;

/** Matches a duration with units: one or more parts, which are added up. */
export const DURATION_SYNTAX: RegExp = new RegExp(`^(?:${PART.source})+$`);

/** The units of a duration, in milliseconds. */
export const MS_BY_UNIT = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 } as const;

/**
 * Parses a duration into milliseconds. The units are `ms`, `s`, `m`, `h` and `d`, and a bare number is in
 * seconds. Returns undefined if the string is invalid or the duration exceeds `msMax`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(parseDuration("30"), 30_000);
 * equal(parseDuration("1m30s"), 90_000);
 * equal(parseDuration("soon"), undefined);
 * ```
 */
export function parseDuration(text: string, msMax: number = WAIT_MS_MAX): number | undefined {
  const ms = durationMs(/^[\d.]+$/.test(text) ? `${text}s` : text);
  return ms !== undefined && ms <= msMax ? ms : undefined;
}

/** A number of milliseconds, or a string with a unit: `"500ms"`, `"30s"`, `"5m"`, `"1h30m"` or `"7d"`. */
export type Duration = number | string;

/** The request fields that hold durations. */
export const DURATION_FIELDS = ["wait", "ttl", "maxHold", "atLeast", "every", "waited"] as const;

/** `T` with its durations in milliseconds. */
export type InMs<T> = {
  [K in keyof T]: K extends typeof DURATION_FIELDS[number] ? Exclude<T[K], string> : T[K];
};

/**
 * Converts a {@link Duration} to milliseconds, or returns undefined for an invalid string. A string needs a
 * unit, because the CLI reads `30` as seconds whereas numbers are milliseconds.
 */
export function durationMs(duration: Duration): number | undefined {
  if (typeof duration !== "string") return duration;
  if (!DURATION_SYNTAX.test(duration)) return undefined;
  let ms = 0;
  for (const [, count, unit] of duration.matchAll(PART)) {
    ms += Number(count) * MS_BY_UNIT[unit as keyof typeof MS_BY_UNIT];
  }
  return Math.round(ms);
}

/** Copies `fields` with its durations in milliseconds. Throws `invalid(message)` for an invalid string. */
export function inMs<T extends object>(fields: T, invalid: (message: string) => Error): InMs<T> {
  const copy = { ...fields } as Record<string, unknown>;
  for (const field of DURATION_FIELDS) {
    const text = copy[field];
    if (typeof text !== "string") continue;
    copy[field] = durationMs(text);
    if (copy[field] !== undefined) continue;
    const shown = JSON.stringify(text.slice(0, 40));
    throw invalid(
      `Invalid field "${field}": expected milliseconds or a duration such as "30s", got ${shown}.`,
    );
  }
  return copy as InMs<T>;
}
