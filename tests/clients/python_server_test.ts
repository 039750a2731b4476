// Installs the Python client and distrilock-server from a git URL, without Node, and runs tools/pypi/tests.
import { match } from "node:assert/strict";
import { cpSync, existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { temporaryDirectory } from "../support/daemon/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { runTool } from "../support/tools.ts";
import { runProgram } from "./typescript/runtimes/toolbox.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const TOOLS = ["pytest", "pytest-xdist", "freezegun", "time-machine", "joblib", "distributed"];

async function findPython(): Promise<string | undefined> {
  const check = "import ensurepip, sys; sys.exit(sys.version_info < (3, 10))";
  for (const program of [Deno.env.get("TEST_PYTHON") ?? "python3", "python3", "/usr/bin/python3"]) {
    if ((await runTool(program, ["-c", check]))?.code === 0) return program;
  }
  console.warn("skipped: the tests of distrilock-server require Python 3.10 or later with venv");
  return undefined;
}

/** Commits the working tree to a new repository, because pip installs only what is committed. */
async function commitWorkingTree(cwd: string): Promise<void> {
  const list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!tests"];
  for (const path of (await runProgram("git", list, { cwd: ROOT })).split("\0")) {
    if (path !== "" && existsSync(ROOT + path)) cpSync(ROOT + path, `${cwd}/${path}`);
  }
  const commit = "git -c user.name=test -c user.email=test@example.invalid commit --no-gpg-sign -qm test";
  await runProgram("sh", ["-ec", `git init -q; git add .; ${commit}`], { cwd });
}

const python = await findPython();

Deno.test("pip installs the server and its pytest fixture from git", { ignore: !python }, async (test) => {
  using directory = temporaryDirectory();
  const cwd = directory.path;
  await commitWorkingTree(`${cwd}/repository`);
  await runProgram(python!, ["-m", "venv", "venv"], { cwd });
  // The path has only the virtual environment and git.
  await runProgram("sh", ["-c", 'ln -s "$(command -v git)" venv/bin/'], { cwd });
  const env = { PATH: `${cwd}/venv/bin`, PYTHONDONTWRITEBYTECODE: "1" };
  const run = (...args: string[]) => runProgram(`${cwd}/venv/bin/python`, ["-m", ...args], { cwd, env });
  const url = `git+file://localhost${cwd}/repository#subdirectory=`;
  await run("pip", "install", `distrilock[server] @ ${url}client/python`, `${url}tools/pypi`, ...TOOLS);

  await test.step("the command, the fixture and pickled clients pass their tests", async () => {
    await run("pytest", "repository/tools/pypi/tests");
  });

  await test.step("the testing guide's pytest example passes", async () => {
    const [example] = codeBlocks(Deno.readTextFileSync(`${ROOT}docs/guides/testing.md`), "python");
    Deno.writeTextFileSync(`${cwd}/test_locks.py`, example!.text);
    match(await run("pytest", "test_locks.py"), /2 passed in/);
  });
});
