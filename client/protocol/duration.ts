/**
 * Parses human-readable durations such as `30s` or `1.5h`.
 *
 * @module
 */
import { WAIT_MS_MAX } from "./limits.ts";

const DURATION = /^(\d+(?:\.\d+)?)(ms|s|m|h|d)?$/;

/** The units of a duration, in milliseconds. */
export const MS_BY_UNIT = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 } as const;

/**
 * Parses a duration into milliseconds. The unit is `ms`, `s` (the default), `m`, `h` or `d`. Returns
 * undefined if the string is invalid or the duration exceeds `msMax`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(parseDuration("30"), 30_000);
 * equal(parseDuration("1.5m"), 90_000);
 * equal(parseDuration("soon"), undefined);
 * ```
 */
export function parseDuration(text: string, msMax: number = WAIT_MS_MAX): number | undefined {
  const match = DURATION.exec(text);
  if (match === null) return undefined;
  const unit = (match[2] ?? "s") as keyof typeof MS_BY_UNIT;
  const ms = Math.round(Number(match[1]) * MS_BY_UNIT[unit]);
  return ms <= msMax ? ms : undefined;
}
