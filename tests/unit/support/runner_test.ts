// Runs a copy of the test runner on a project with one test of each outcome.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync } from "node:fs";
import { startProcess } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { SMOKE_AREAS, SMOKE_TAG } from "../../support/smoke.ts";

const TESTS = `import { slowTest } from "./support/short_run.ts";
Deno.test("passes", () => {});
slowTest("fails in a helper", () => { throw new Error("expected"); });
Deno.test({ name: "lacks a tool", ignore: true, fn() {} });
`;

function openProject(files: Readonly<Record<string, string>>) {
  const directory = temporaryDirectory();
  for (const file of ["run.ts", "runner", "support/smoke.ts", "support/short_run.ts"]) {
    cpSync(new URL(`../../${file}`, import.meta.url), `${directory.path}/tests/${file}`, { recursive: true });
  }
  Deno.mkdirSync(`${directory.path}/tests/e2e`);
  const write = (file: string, text: string) => Deno.writeTextFileSync(`${directory.path}/${file}`, text);
  for (const [file, text] of Object.entries(files)) write(file, text);
  async function run(flags: readonly string[] = [], environment: Record<string, string> = {}) {
    const command = [Deno.execPath(), "run", "-A", `${directory.path}/tests/run.ts`, ...flags];
    await using runner = startProcess(command, { environment });
    return { code: (await runner.status).code, output: runner.output };
  }
  return { ...directory, write, run };
}

Deno.test("the runner names a failed test's file, and lists passed tests only on request", async () => {
  using project = openProject({ "tests/a_test.ts": TESTS });
  for (const flags of [[], ["--reporter=pretty"]]) {
    const { code, output } = await project.run(flags);
    equal(code, 1);
    match(output, /^fails in a helper => tests\/a_test\.ts:3\nerror: Error: expected$/m);
    doesNotMatch(output, /tests\.js/);
    deepEqual(output.match(/^passes \.\.\. ok/gm) ?? [], flags.map(() => "passes ... ok"));
    // `.ci/run` parses these two lines.
    match(output, /^lacks a tool \.\.\. ignored \(.*\)$/m);
    match(output, /^FAILED \| 1 passed \| 1 failed \| 1 ignored/m);
  }
});

Deno.test("the runner fails for a file that crashes or cannot be loaded, and names the slowest", async () => {
  using project = openProject({
    "tests/e2e/crash_test.ts": `Deno.test("crashes", () => Deno.kill(Deno.pid, "SIGKILL"));`,
    "tests/e2e/syntax_test.ts": "Deno.test(",
    "tests/e2e/slow_test.ts": `Deno.test("waits", () => new Promise((done) => setTimeout(done, 500)));`,
  });
  const { code, output } = await project.run();
  equal(code, 1);
  match(output, /^Slowest files:\n(?: +[\d.]+ s {2}tests\/e2e\/\w+\.ts\n){3}/m);
  for (const name of ["crash", "syntax"]) {
    match(output, RegExp(`exited with .* => tests/e2e/${name}_test.ts`));
  }
  match(output, /^FAILED \| 1 passed \| 2 failed/m);
});

Deno.test("a smoke run reports the areas whose test was skipped or does not exist", async () => {
  using project = openProject({
    "tests/e2e/a_test.ts": `Deno.test("${SMOKE_TAG}cli] passes", () => {});
      Deno.test.ignore("${SMOKE_TAG}tls] is skipped", () => {});`,
  });
  const { code, output } = await project.run(["--smoke"]);
  equal(code, 1);
  deepEqual(output.match(/\w+(?=\] is missing)/g), SMOKE_AREAS.filter((area) => area !== "cli"));
});

Deno.test("a continued run leaves out what has passed, unless its file has changed", async () => {
  const test = (name: string, body = "") => `Deno.test("${name}", () => { ${body} });`;
  using project = openProject({
    ".gitignore": "dist",
    "tests/e2e/a_test.ts": test("first"),
    "tests/e2e/b_test.ts": test("second"),
    "tests/e2e/c_test.ts": test("third", "throw new Error()"),
  });
  execFileSync("git", ["init", "--quiet"], { cwd: project.path });
  const run = () => project.run(["--reporter=pretty"], { TEST_RESULTS: `${project.path}/dist/results` });
  const namesIn = (output: string) => output.match(/^\w+(?= \.\.\. )/gm)?.sort();
  deepEqual(namesIn((await run()).output), ["first", "second", "third"]);
  const again = await run();
  deepEqual([again.code, namesIn(again.output)], [1, ["third"]]);
  match(again.output, /^Not run again: 2 that have passed on this tree\.$/m);

  project.write("tests/e2e/b_test.ts", test("edited"));
  project.write("tests/e2e/c_test.ts", test("fixed"));
  const { code, output } = await run();
  deepEqual([code, namesIn(output)], [0, ["edited", "fixed"]]);
  match(
    output,
    /passed on the earlier tree \w{12}:\n {2}tests\/e2e\/a_test\.ts\n\nok \| 3 passed \| 0 failed/,
  );
});

Deno.test("a continued run repeats the static checks, and a test that used the default directory", async () => {
  using project = openProject({
    ".gitignore": "dist",
    "tests/e2e/a_test.ts":
      `Deno.test("strays", () => Deno.mkdirSync(Deno.env.get("XDG_STATE_HOME") + "/distrilock"));`,
  });
  Deno.mkdirSync(`${project.path}/tests/tidy`);
  project.write("tests/tidy/a_test.ts", `Deno.test("checks", () => {});`);
  execFileSync("git", ["init", "--quiet"], { cwd: project.path });
  for (const _ of ["first", "continued"]) {
    const { code, output } = await project.run(["--reporter=pretty"], {
      TEST_RESULTS: `${project.path}/dist/results`,
    });
    equal(code, 1);
    match(output, /^checks \.\.\. ok/m);
    match(output, /default lock directory.* => tests\/e2e\/a_test\.ts/);
  }
});

Deno.test("the runner does not pass without running the tests", async () => {
  using project = openProject({ "tests/a_test.ts": "Deno.exit(0);" });
  equal((await project.run()).code, 1);
  equal((await project.run([], { DENO_JOBS: "" })).code, 64);
  equal((await project.run(["--since=unknown"])).code, 64);
});
