/**
 * The compatibility matrix of the six lock modes, as bit masks.
 *
 * Source: HP OpenVMS Programming Concepts Manual, "Compatibility of Lock Modes";
 * `docs/internals/protocol.md` [P-22].
 *
 * @module
 */
import { type Mode, MODES } from "../../client/protocol/modes.ts";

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

/**
 * Returns the weakest mode that covers every mode in the set, or NL for the empty set. This is the strongest
 * member, except that CW and PR, neither of which covers the other, give PW. Those two only occur together
 * during a conversion between them.
 */
export function union(set: number): Mode {
  if ((set & (CW | PR | PW | EX)) === (CW | PR)) return "PW";
  for (let index = MODES.length - 1; index > 0; index--) {
    const mode = MODES[index] as Mode;
    if (set & MODE_BIT[mode]) return mode;
  }
  return "NL";
}

/** Whether `held` is at least as strong as `requested`: it excludes every mode that `requested` excludes. */
export function covers(held: Mode, requested: Mode): boolean {
  return (CONFLICTS[requested] & ~CONFLICTS[held]) === 0;
}

/** Whether `mode` covers a mode of the set. */
export function coversAny(mode: Mode, set: number): boolean {
  return MODES.some((other) => (set & MODE_BIT[other]) !== 0 && covers(mode, other));
}

/** Whether every mode in `modes` conflicts with at least one mode in `others`. */
export function allConflict(modes: number, others: number): boolean {
  return MODES.every((mode) => (modes & MODE_BIT[mode]) === 0 || (CONFLICTS[mode] & others) !== 0);
}

/** Whether any mode in `modes` conflicts with any mode in `others`. */
export function anyConflict(modes: number, others: number): boolean {
  return MODES.some((mode) => (modes & MODE_BIT[mode]) !== 0 && (CONFLICTS[mode] & others) !== 0);
}
