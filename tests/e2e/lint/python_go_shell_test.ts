// Runs the linters of Python, Go and shell scripts, and Python's type checker.
import { deepEqual, equal } from "node:assert/strict";
import { dirname } from "node:path";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { hasGo } from "../../support/go.ts";
import { hasTool, runTool } from "../../support/tools.ts";
import { filesWith, isExcluded, ROOT, shellScripts } from "./files.ts";

const PYTHON = Deno.env.get("TEST_PYTHON") ?? "python3";
const STATICCHECK = "honnef.co/go/tools/cmd/staticcheck@v0.7.0";
const STATICCHECK_GO_MINOR = 25;

const hasModules = async (modules: string) =>
  (await runTool(PYTHON, ["-c", `import ${modules}`]))?.code === 0;

/** Runs a program in the root, or in `directory` below it. */
async function run(command: readonly string[], directory = ""): Promise<{ code: number; text: string }> {
  return (await runTool("env", ["-C", ROOT + directory, ...command]))!;
}

async function expectToPass(...command: string[]): Promise<string> {
  const { code, text } = await run(command);
  equal(code, 0, text);
  return text;
}

Deno.test("Python passes ruff", { ignore: !await hasModules("ruff") }, async () => {
  const config = "--config=client/python/pyproject.toml";
  await expectToPass(PYTHON, "-m", "ruff", "check", "--no-cache", config, ...filesWith(".py"));
});

Deno.test(
  "Python outside the tests passes mypy",
  { ignore: !await hasModules("mypy, fastapi") },
  async () => {
    using cache = temporaryDirectory();
    const sources = filesWith(".py").filter((path) => !/(?:^|\/)tests\//.test(path));
    await expectToPass(PYTHON, "-m", "mypy", "--strict", `--cache-dir=${cache.path}`, ...sources);
  },
);

Deno.test("Go passes gofmt, vet and staticcheck", { ignore: !hasGo(STATICCHECK_GO_MINOR) }, async () => {
  const files = filesWith(".go");
  equal(await expectToPass("gofmt", "-l", ...files), "");
  for (const [directory, own] of Map.groupBy(files, dirname)) {
    const isInModule = (await run(["go", "env", "GOMOD"], directory)).text.trim().endsWith("go.mod");
    const targets = isInModule ? ["."] : own.map((path) => ROOT + path);
    for (const tool of [["go", "vet"], ["go", "run", STATICCHECK]]) {
      const { code, text } = await run([...tool, ...targets], directory);
      // A package can also have an excluded file, whose findings do not count.
      const findings = text.match(/^\S+\.go(?=:\d)/gm)?.map((file) =>
        `${directory}/${file.replace("./", "")}`
      );
      if (code !== 0) deepEqual(findings?.filter((path) => !isExcluded(path)), [], text);
    }
  }
});

Deno.test("shell scripts pass shellcheck", { ignore: !hasTool("shellcheck") }, async () => {
  for (const path of shellScripts()) await expectToPass("shellcheck", path);
});
