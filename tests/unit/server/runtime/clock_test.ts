// Detection of wall clock steps.
import { equal } from "node:assert/strict";
import { BatchClock, epochMsOf } from "../../../../server/runtime/clock.ts";

Deno.test("epochMsOf does not mistake a stall at any reading for a clock step", () => {
  for (const isInBatch of [false, true]) {
    for (let stallAt = 0; stallAt < 20; stallAt++) {
      let [ms, readings, epochMs] = [0, 0, 1_000];
      const now = () => {
        if (readings++ === stallAt) ms += 4_000;
        return ms;
      };
      const clock = new BatchClock({ now, wallMs: () => epochMs + now() });
      for (epochMs of [1_000, 1_000, 60_000, 60_000]) {
        if (isInBatch) clock.freeze(0);
        equal(epochMsOf(clock), epochMs, `reading ${stallAt}`);
      }
    }
  }
});
