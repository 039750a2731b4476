/**
 * The bounds within which `interleavings.ts` explores. One more write costs about five times as much.
 *
 * @module
 */
import type { Scenario } from "./interleavings.ts";

const PAIR = { daemons: ["A", "B"], listed: ["B"], ticks: [], writes: 3, promotions: 1, changes: 0 };

export const SCENARIOS = {
  "two standbys": { ...PAIR, daemons: ["A", "B", "C"], listed: ["B", "C"] },
  "a new daemon": { ...PAIR, daemons: ["A", "B", "C"], ticks: [1, 1] },
  "a change or a lost response": { ...PAIR, ticks: [1, 1], changes: 1 },
  "two changes": { ...PAIR, listed: [], writes: 4, changes: 2 },
  "a slow acknowledgement": { ...PAIR, listed: [], ticks: [2], writes: 4, changes: 1 },
  "a standby's lost response": { ...PAIR, changes: 2 },
  "no replica seen": { ...PAIR, listed: [], hasSeenReplica: false },
  "two promotions": { ...PAIR, writes: 5, promotions: 2 },
  "twin replicas": { ...PAIR, writes: 5, promotions: 2, isTwin: true, startsPromoted: true, changes: 1 },
  "twin replicas and a new daemon": {
    ...PAIR,
    listed: [],
    ticks: [9],
    promotions: 2,
    isTwin: true,
    startsPromoted: true,
  },
} satisfies Record<string, Scenario>;

/** Too large for the default tier. */
export const LARGE_SCENARIO: Scenario = {
  ...PAIR,
  listed: [],
  ticks: [2],
  writes: 5,
  promotions: 2,
  changes: 1,
  startsPromoted: true,
};
