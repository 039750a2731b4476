/**
 * Runs the failure scenarios from `docs/internals/guarantees.md` against real daemons:
 *
 *     deno run -A examples/stories.ts
 *
 * Exits with status 1 if a scenario violates the documented guarantee.
 *
 * @module
 */
import { STORIES } from "./stories/stories.ts";
import { Stage } from "./stories/stage.ts";

let failed = 0;
for (const { title, play } of STORIES) {
  console.log(`\n${title}`);
  await using stage = new Stage();
  try {
    await play(stage);
    console.log("  passed");
  } catch (error) {
    failed++;
    console.log(`  FAILED: ${error instanceof Error ? error.message : error}`);
  }
}
console.log(`\n${STORIES.length - failed} scenarios passed, ${failed} failed`);
Deno.exit(failed === 0 ? 0 : 1);
