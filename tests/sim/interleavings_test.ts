// No failover keeps the locks unless it has lost nothing [P-176].
import { deepEqual } from "node:assert/strict";
import { stampOf } from "../../server/store/kv/failover/heads.ts";
import { step } from "../../server/store/kv/failover/machine.ts";
import { reportOf } from "../../server/store/kv/failover/news.ts";
import { initialState } from "../../server/store/kv/failover/state.ts";
import { slowTest } from "../support/short_run.ts";
import { explore, type Scenario } from "./interleavings.ts";
import { SCENARIOS } from "./scenarios.ts";

for (const [name, scenario] of Object.entries<Scenario>(SCENARIOS)) {
  slowTest(`[P-176] no interleaving loses a grant unnoticed: ${name}`, () => {
    const { violation, provenTimelines } = explore({ initialState, step, reportOf, stampOf }, scenario);
    deepEqual(violation, undefined);
    // A machine that never finds a proof would be safe too.
    const expected = scenario.hasSeenReplica === false
      ? []
      : [2, 3].slice(0, scenario.isTwin ? 1 : scenario.promotions);
    deepEqual(provenTimelines, expected);
  });
}
