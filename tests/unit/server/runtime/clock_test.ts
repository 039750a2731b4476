// What counts as a setting of the wall clock, and what does not.
import { equal } from "node:assert/strict";
import { epochMsOf, TurnClock } from "../../../../server/runtime/clock.ts";

Deno.test("epochMsOf takes no stall for a setting of the clock, at whichever reading it is", () => {
  for (const isInTurn of [false, true]) {
    for (let stallAt = 0; stallAt < 20; stallAt++) {
      let [ms, readings, epochMs] = [0, 0, 1_000];
      const now = () => ms += readings++ === stallAt ? 4_000 : 0;
      const clock = new TurnClock({ now, wallMs: () => epochMs + now() });
      if (isInTurn) clock.stand(0);
      for (epochMs of [1_000, 1_000, 60_000, 60_000]) equal(epochMsOf(clock), epochMs, `reading ${stallAt}`);
    }
  }
});
