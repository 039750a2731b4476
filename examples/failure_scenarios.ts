/**
 * Runs the failure scenarios from `docs/internals/invariants.md` against real daemons:
 *
 *     deno run -A examples/failure_scenarios.ts
 *
 * Exits with status 1 if a scenario violates the documented guarantee.
 *
 * @module
 */
import { SCENARIOS } from "./scenarios/scenarios.ts";
import { Fixture } from "./scenarios/fixture.ts";

let failed = 0;
for (const { title, run } of SCENARIOS) {
  console.log(`\n${title}`);
  await using fixture = new Fixture();
  try {
    await run(fixture);
    console.log("  passed");
  } catch (error) {
    failed++;
    console.log(`  FAILED: ${error instanceof Error ? error.message : error}`);
  }
}
console.log(`\n${SCENARIOS.length - failed} scenarios passed, ${failed} failed`);
Deno.exit(failed === 0 ? 0 : 1);
