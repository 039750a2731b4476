// Runs the pytest suite in celery_app/ against a real daemon and Redis. Arguments after `--` go to pytest.
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon/daemon.ts";
import { REDIS_SERVER, startRedis } from "../support/fencing/redis_server.ts";
import { DIE_WITH_PARENT, runTool } from "../support/tools.ts";

const PYTHON = Deno.env.get("TEST_PYTHON") ?? "python3";
const ignore = !REDIS_SERVER || (await runTool(PYTHON, ["-c", "import celery, pytest, redis"]))?.code !== 0;

for (
  const [title, file] of [
    ["Celery's tasks are declared, called and scheduled (Y3)", "test_calls.py"],
    ["Celery's workers respect locks, limits and uniqueness, also when killed (Y3)", "test_workers.py"],
  ] as const
) {
  Deno.test(title, { ignore }, async () => {
    using directory = temporaryDirectory();
    await using _redis = await startRedis(directory.path);
    await using daemon = await startDaemonProcess({ flags: ["--default-grace", "4s"] });
    await using guarded = await startDaemonProcess({
      accessKeys: { web: "read,acquire:*", worker: "read,acquire:*" },
    });
    const [program = "", ...before] = [...DIE_WITH_PARENT, PYTHON];
    const { code } = await new Deno.Command(program, {
      args: [...before, "-B", "-m", "pytest", "-v", "-p", "no:cacheprovider", file, ...Deno.args],
      cwd: new URL("celery_app/", import.meta.url),
      env: {
        PYTHONPATH: fileURLToPath(new URL("../../client/python/", import.meta.url)),
        PYTHONDONTWRITEBYTECODE: "1",
        DISTRILOCK_SERVER: daemon.url,
        TEST_SERVER_PID: `${daemon.pid}`,
        TEST_GUARDED: guarded.url,
        TEST_ACCESS_KEYS: JSON.stringify({ web: testAccessKey("web"), worker: testAccessKey("worker") }),
        TEST_REDIS: `${directory.path}/redis.sock`,
      },
      stdin: "null",
    }).spawn().status;
    equal(code, 0);
  });
}
