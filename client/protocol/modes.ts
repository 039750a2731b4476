/**
 * Lock mode names on the wire. Only the server needs the compatibility matrix: see `server/lock/mode.ts`.
 *
 * Source: HP OpenVMS Programming Concepts Manual, "Lock Modes".
 *
 * @module
 */

/**
 * The six modes, weakest first: null, concurrent read, concurrent write, protected read, protected write,
 * exclusive.
 */
export const MODES = ["NL", "CR", "CW", "PR", "PW", "EX"] as const;

/** One of the six lock {@link MODES}. */
export type Mode = typeof MODES[number];

/** Readable aliases for the common modes. */
export const MODE_ALIASES = { shared: "PR", update: "PW", exclusive: "EX" } as const satisfies Record<
  string,
  Mode
>;

/** A mode or one of its {@link MODE_ALIASES}. */
export type ModeName = Mode | keyof typeof MODE_ALIASES;

const MODE_BY_NAME: ReadonlyMap<string, Mode> = new Map<string, Mode>([
  ...MODES.map((mode) => [mode, mode] as const),
  ...Object.entries(MODE_ALIASES),
]);

/**
 * Parses a mode (upper case) or alias (lower case). Returns undefined for any other string.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(parseMode("shared"), "PR");
 * equal(parseMode("ex"), undefined);
 * ```
 */
export function parseMode(word: string): Mode | undefined {
  return MODE_BY_NAME.get(word);
}
