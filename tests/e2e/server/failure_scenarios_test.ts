// Runs the example script for the failure scenarios in docs/internals/invariants.md.
import { equal, match } from "node:assert/strict";
import { fileURLToPath } from "node:url";

const SCENARIOS = fileURLToPath(new URL("../../../examples/failure_scenarios.ts", import.meta.url));

Deno.test("[I-3] [I-14] [I-18] the failure scenarios in the guarantees document have the documented outcomes", async () => {
  const { code, stdout } = await new Deno.Command(Deno.execPath(), {
    args: ["run", "--quiet", "-A", SCENARIOS],
    stderr: "inherit",
  }).output();
  const text = new TextDecoder().decode(stdout);
  match(text, /scenarios passed, 0 failed\n$/, text);
  equal(code, 0);
});
