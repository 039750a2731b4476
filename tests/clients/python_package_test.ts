// Builds and installs the Python wheel, type-checks it, and runs the FastAPI example against it.
import { equal } from "node:assert/strict";
import { cpSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon/daemon.ts";
import { runTool } from "../support/tools.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const PYTHON = Deno.env.get("TEST_PYTHON") ?? "python3";
const MODULES = "fastapi, httpx, uvicorn, mypy, setuptools, wheel, pip";

const ignore = (await runTool(PYTHON, ["-c", `import ${MODULES}`]))?.code !== 0;
if (ignore) console.warn(`skipped: the Python package test requires TEST_PYTHON with ${MODULES}`);

Deno.test("the Python wheel installs, passes mypy and serves the FastAPI example", { ignore }, async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await using daemon = await startDaemonProcess();
  const python = async (...args: string[]) => {
    const env = [`PYTHONPATH=${path}/site:${path}/app`, `DISTRILOCK_SERVER=${daemon.url}`];
    const run = await runTool("env", ["-C", path, ...env, PYTHON, ...args]);
    equal(run?.code, 0, run?.text ?? "");
  };
  cpSync(`${ROOT}client/python`, `${path}/source`, { recursive: true });
  cpSync(`${ROOT}examples/fastapi_app.py`, `${path}/app/fastapi_app.py`);
  await python("-m", "pip", "wheel", "--no-index", "--no-build-isolation", "./source");
  const wheel = `distrilock-${SOFTWARE_VERSION}-py3-none-any.whl`;
  await python("-m", "pip", "install", "--no-index", "--target", "site", wheel);
  // This check uses the installed package, so it fails if the wheel lacks py.typed.
  await python("-m", "mypy", "--strict", "app/fastapi_app.py");
  await python("source/tests/check_fastapi.py", `${daemon.pid}`);
});
