/**
 * The lock modes, their names on the wire, and their compatibility matrix.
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

/** One bit for each mode; a set of modes is the sum of its bits. */
export const MODE_BIT: Readonly<Record<Mode, number>> = { NL: 1, CR: 2, CW: 4, PR: 8, PW: 16, EX: 32 };

const { CR, CW, PR, PW, EX } = MODE_BIT;

/** For each mode, the set of modes that conflict with it. */
export const CONFLICTS: Readonly<Record<Mode, number>> = {
  NL: 0,
  CR: EX,
  CW: PR | PW | EX,
  PR: CW | PW | EX,
  PW: CW | PR | PW | EX,
  EX: CR | CW | PR | PW | EX,
};

/** Whether two locks of one name may be held at the same time. */
export function compatible(one: Mode, other: Mode): boolean {
  return (CONFLICTS[one] & MODE_BIT[other]) === 0;
}

/** Whether `held` is at least as strong as `requested`: it excludes every mode that `requested` excludes. */
export function covers(held: Mode, requested: Mode): boolean {
  return (CONFLICTS[requested] & ~CONFLICTS[held]) === 0;
}
