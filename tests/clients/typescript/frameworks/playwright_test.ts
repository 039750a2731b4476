// Runs the testing guide's fixture under Playwright's test runner, which needs no browser for that.
import { equal, match } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { createApplication, recipes } from "./project.ts";

const SPEC = `
import { test } from "./fixtures.js";
test("hangs", async ({ account }) => {
  console.log("holding " + account.name);
  await new Promise(() => {});
});`;

Deno.test("Playwright: a test that times out frees its lock at once", async () => {
  await using daemon = await startDaemonProcess();
  await using rival = await connect(daemon.url);
  using app = await createApplication({ ...recipes("fixtures.js"), "hang.spec.js": SPEC });
  const command = ["node", `${app.packages}/@playwright/test/cli.js`, "test", "--timeout=3000"];
  await using runner = app.start(command, { DISTRILOCK_SERVER: daemon.url });
  await runner.printed(/holding test-account/);
  equal(await rival.tryAcquire("test-account"), null);

  equal((await runner.status).code, 1);
  match(runner.output(), /Test timeout of 3000ms exceeded/);
  await rival.acquire("test-account", { wait: "2s" });
});
