/**
 * A virtual environment into which pip has installed the client and the server from a git URL.
 *
 * @module
 */
import { cpSync, existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { runProgram } from "../clients/typescript/runtimes/toolbox.ts";
import { runTool } from "./tools.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));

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

/** A Python that can run the server, if there is one. */
export const VENV_PYTHON: string | undefined = await findPython();

/** Runs a Python module, with further variables, and returns its output. Throws if it fails. */
export type RunModule = (args: readonly string[], env?: Record<string, string>) => Promise<string>;

/** Installs into `cwd`. The path then has only the virtual environment, git and sh, and so no Node. */
export async function installFromGit(
  cwd: string,
  extras: readonly string[],
  tools: readonly string[],
): Promise<RunModule> {
  await commitWorkingTree(`${cwd}/repository`);
  await runProgram(VENV_PYTHON!, ["-m", "venv", "venv"], { cwd });
  await runProgram("sh", ["-c", 'ln -s "$(command -v git)" /bin/sh venv/bin/'], { cwd });
  const common = { PATH: `${cwd}/venv/bin`, PYTHONDONTWRITEBYTECODE: "1" };
  const run: RunModule = (args, env) =>
    runProgram(`${cwd}/venv/bin/python`, ["-m", ...args], { cwd, env: { ...common, ...env } });
  const url = `git+file://localhost${cwd}/repository#subdirectory=`;
  const client = `distrilock[${extras.join()}] @ ${url}client/python`;
  await run(["pip", "install", client, `${url}tools/pypi`, ...tools]);
  return run;
}
