/**
 * Sets of lock modes, as bit masks.
 *
 * Source: HP OpenVMS Programming Concepts Manual, "Compatibility of Lock Modes";
 * `docs/internals/protocol.md` [P-22].
 *
 * @module
 */
import { CONFLICTS, type Mode, MODE_BIT, MODES } from "../../client/protocol/modes.ts";

const { CW, PR, PW, EX } = MODE_BIT;

/**
 * Returns the weakest mode that covers every mode in the set, or NL for the empty set. This is the strongest
 * member, except that CW and PR, neither of which covers the other, give PW. Those two only occur together
 * during a conversion between them.
 */
export function union(set: number): Mode {
  if ((set & (CW | PR | PW | EX)) === (CW | PR)) return "PW";
  // MODES is ordered by strength, like the bits.
  return MODES[31 - Math.clz32(set | MODE_BIT.NL)]!;
}

/** Whether every mode in `modes` conflicts with at least one mode in `others`. */
export function allConflict(modes: number, others: number): boolean {
  return MODES.every((mode) => (modes & MODE_BIT[mode]) === 0 || (CONFLICTS[mode] & others) !== 0);
}

/** Whether any mode in `modes` conflicts with any mode in `others`. */
export function anyConflict(modes: number, others: number): boolean {
  return MODES.some((mode) => (modes & MODE_BIT[mode]) !== 0 && (CONFLICTS[mode] & others) !== 0);
}
