// How the web UI classifies the endings in the history.
import { deepEqual, equal } from "node:assert/strict";
import { HISTORY_OUTCOMES, type HistoryOutcome, LOSS_OUTCOMES } from "../../../../client/protocol/history.ts";
import { isFailure, isLoss } from "../../../../server/web/history_text.js";

const OUTCOMES = Object.keys(HISTORY_OUTCOMES) as HistoryOutcome[];

Deno.test("the web UI counts the same outcomes as losses as the server, and only for holds", () => {
  deepEqual(OUTCOMES.filter((outcome) => isLoss({ outcome, granted: 1 })).sort(), LOSS_OUTCOMES.toSorted());
  deepEqual(OUTCOMES.filter((outcome) => isLoss({ outcome })), []);
});

Deno.test("a job's failed run is a failure, and the end of a standby's wait never is", () => {
  equal(isFailure({ outcome: "timed-out", granted: 1, kind: "job" }), true);
  equal(isFailure({ outcome: "timed-out" }), true);
  for (const kind of ["leader", "job"] as const) {
    deepEqual(OUTCOMES.filter((outcome) => isFailure({ outcome, kind })), []);
  }
});
