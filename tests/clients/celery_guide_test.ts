// Builds a Django project from the Celery guide's code, and runs it where pip has installed everything.
import { match } from "node:assert/strict";
import { cpSync } from "node:fs";
import { temporaryDirectory } from "../support/daemon/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { REDIS_SERVER, startRedis } from "../support/fencing/redis_server.ts";
import { installFromGit, VENV_PYTHON } from "../support/python_project.ts";

const GUIDE = Deno.readTextFileSync(new URL("../../docs/guides/celery.md", import.meta.url));
const TOOLS = ["redis", "django", "pytest", "pytest-django", "sqlalchemy", "alembic", "temporalio"];

Deno.test("the Celery guide's application works without Node (Y3, Y5, Y6)", {
  ignore: !VENV_PYTHON || !REDIS_SERVER,
}, async (test) => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await using _redis = await startRedis(path);
  const run = await installFromGit(path, ["celery", "server"], TOOLS);
  cpSync(new URL("celery_guide/", import.meta.url), path, { recursive: true });
  for (const { text } of codeBlocks(GUIDE, "python")) {
    Deno.writeTextFileSync(`${path}/${/^# ([\w/.]+)/.exec(text)![1]}`, `${text}\n`, { append: true });
  }
  Deno.writeTextFileSync(`${path}/migrate.sh`, codeBlocks(GUIDE, "sh")[0]!.text);
  const pytest = (broker: string, ...args: string[]) =>
    run(["pytest", ...args], { DJANGO_SETTINGS_MODULE: "settings", CELERY_BROKER_URL: broker });

  await test.step("migrations, workers and two beats", async () => {
    match(await pytest(`redis+socket://${path}/redis.sock`, "-p", "no:django", "test_fleet.py"), /3 passed/);
  });
  await test.step("the application's tests", async () => {
    match(await pytest("memory://", "test_billing.py"), /3 passed/);
  });
  await test.step("SQLAlchemy, the decorator and Temporal", async () => {
    match(await pytest("memory://", "test_recipes.py"), /3 passed/);
  });
});
