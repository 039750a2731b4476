// Installs the Python client and distrilock-server from a git URL, without Node, and runs tools/pypi/tests.
import { match } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { temporaryDirectory } from "../support/daemon/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { installFromGit, VENV_PYTHON } from "../support/python_project.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const TOOLS = ["pytest", "pytest-xdist", "freezegun", "time-machine", "joblib", "distributed"];

Deno.test(
  "pip installs the server and its pytest fixture from git",
  { ignore: !VENV_PYTHON },
  async (test) => {
    using directory = temporaryDirectory();
    const cwd = directory.path;
    const run = await installFromGit(cwd, ["server"], TOOLS);

    await test.step("the command, the fixture and pickled clients pass their tests", async () => {
      await run(["pytest", "repository/tools/pypi/tests"]);
    });

    await test.step("the testing guide's pytest example passes", async () => {
      const [example] = codeBlocks(Deno.readTextFileSync(`${ROOT}docs/guides/testing.md`), "python");
      Deno.writeTextFileSync(`${cwd}/test_locks.py`, example!.text);
      match(await run(["pytest", "test_locks.py"]), /2 passed in/);
    });
  },
);
