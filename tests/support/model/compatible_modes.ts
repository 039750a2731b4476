/**
 * An independent copy of the compatibility matrix [P-22], so tests do not rely on the code under test.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";

/** The modes that can be held concurrently with each mode. */
export const COMPATIBLE_MODES: Readonly<Record<Mode, readonly Mode[]>> = {
  NL: ["NL", "CR", "CW", "PR", "PW", "EX"],
  CR: ["NL", "CR", "CW", "PR", "PW"],
  CW: ["NL", "CR", "CW"],
  PR: ["NL", "CR", "PR"],
  PW: ["NL", "CR"],
  EX: ["NL"],
};
