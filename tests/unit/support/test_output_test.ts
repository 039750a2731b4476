// Runs a copy of the test runner on a project with one test of each outcome.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { cpSync } from "node:fs";
import { startProcess } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";

const TESTS = `import { slowTest } from "./support/short_run.ts";
Deno.test("passes", () => {});
slowTest("fails in a helper", () => { throw new Error("expected"); });
Deno.test({ name: "lacks a tool", ignore: true, fn() {} });
`;

Deno.test("the runner names a failed test's file, and lists passed tests only on request", async () => {
  using directory = temporaryDirectory();
  for (const file of ["run.ts", "support/smoke.ts", "support/short_run.ts", "support/test_output.ts"]) {
    cpSync(new URL(`../../${file}`, import.meta.url), `${directory.path}/tests/${file}`);
  }
  Deno.writeTextFileSync(`${directory.path}/tests/a_test.ts`, TESTS);
  for (const flags of [[], ["--reporter=pretty"]]) {
    await using runner = startProcess([
      Deno.execPath(),
      "run",
      "-A",
      `${directory.path}/tests/run.ts`,
      ...flags,
    ]);
    equal((await runner.status).code, 1, runner.errors);
    match(runner.output, /^fails in a helper => tests\/a_test\.ts:3$/m);
    doesNotMatch(runner.output, /part_/);
    deepEqual(runner.output.match(/^passes \.\.\. ok/gm) ?? [], flags.map(() => "passes ... ok"));
    // `.ci/run` parses these two lines.
    match(runner.output, /^lacks a tool \.\.\. ignored \(.*\)$/m);
    match(runner.output, /^FAILED \| 1 passed \| 1 failed \| 1 ignored/m);
  }
});
