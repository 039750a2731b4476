// The chaos test's comparison of the servers' history with what the clients saw.
import { deepEqual, match } from "node:assert/strict";
import type { HistoryEntry } from "../../../client/mod.ts";
import { compareHistory, type Sighting } from "../../chaos/history_check.ts";

Deno.test("[P-200] a hold may outlast its answered release only if the release falls into a failover", () => {
  const sighting: Sighting = { name: "a", token: 1, granted: [0, 10], released: [1_000, 1_001] };
  const entry = { name: "a", token: 1, mode: "EX", granted: 5, ended: 4_000, outcome: "released" };
  const compare = (from: number, message: string) =>
    compareHistory([sighting], { entries: [entry as HistoryEntry], gaps: [{ from, to: 3_000, message }] });

  deepEqual(compare(900, "The server crashed."), []);
  match(compare(2_000, "The server crashed.").join(), /ended too late/);
  match(compare(900, "Entries were only partly recorded, because of the load.").join(), /ended too late/);
});

Deno.test("a converted hold may be deleted to make room only if it was short in each of its modes", () => {
  const gaps = [{ from: 0, to: 9_000, message: "Short, uncontended holds were deleted to make room." }];
  const hold = { name: "a", token: 1, granted: [0, 10], released: [5_000, 5_010] } as const;
  const sightings: Sighting[] = [hold, { ...hold, longestModeMs: 2_000 }, { ...hold, longestModeMs: 300 }];
  deepEqual(sightings.map((one) => compareHistory([one], { entries: [], gaps }).length), [1, 1, 0]);
});
