// The web UI with access keys: what each subject can see and do, and where the key is stored.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { openBrowser } from "../runtimes/browser.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon.ts";
import { testAccessKey, writeAccessKeys } from "../../support/access_keys.ts";
import { chromium, Visit } from "./visit.ts";
import { withLimit } from "../../support/limits.ts";

const RULES = {
  admin: "read,acquire,break,admin:*",
  reader: "read:invoice/*",
  worker: "acquire,read:*",
};

Deno.test({
  name: "web UI: prompts for an access key, respects its permissions and stores it only as long as requested",
  ignore: chromium === undefined,
  async fn() {
    using directory = temporaryDirectory();
    using files = temporaryDirectory();
    const path = `${files.path}/access-keys`;
    writeAccessKeys(path, RULES);
    await using daemon = await startDaemon(directory.path, [
      "--access-keys",
      path,
      withLimit("refusalPauseMs", 1),
    ]);
    await using client = await connect(daemon.url, { name: "billing-1", accessKey: testAccessKey("worker") });
    const lock = await client.acquire("invoice/42");
    await client.acquire("secret");
    await using browser = await openBrowser(chromium!);
    const seen = await Visit.open(browser, daemon.httpPort);
    const use = async (subject: string, isKept = false) => {
      await seen.page.fill("#access-key-text", testAccessKey(subject));
      await seen.page.setChecked("#access-key-keep", isKept);
      await seen.page.click("#access-key-form button[type=submit]");
    };

    await seen.shows("#state", "No access");
    ok(await seen.page.isVisible("#access-key-dialog"));
    await use("nobody");
    await seen.shows("#state", "No access");
    await seen.shows("#access-key-why", "Authentication");
    equal(await seen.count("#lock-rows > tr"), 0);

    await use("reader");
    await seen.live();
    await seen.shows("#locks-count", /^1$/);
    await seen.shows("#lock-rows", "invoice/42");
    await seen.shows("#sessions-empty", /Not shown\. .*lacks the admin permission/);
    await seen.page.click("#lock-rows button");
    await seen.page.click("#name-body button");
    await seen.page.fill("#break-name", "invoice/42");
    await seen.page.fill("#break-reason", "may not");
    await seen.page.click("#break-submit");
    await seen.shows("#break-error", /"invoice\/42": \S+ lacks the break permission for this name/);
    ok(!lock.signal.aborted);
    await seen.page.keyboard.press("Escape");
    await seen.page.keyboard.press("Escape");
    // After a reload, the UI shows the lock named in the URL.
    await seen.page.waitForFunction("location.hash === ''");
    await seen.page.reload();
    await seen.shows("#state", "No access");

    await use("admin", true);
    await seen.live();
    await seen.shows("#locks-count", /^2$/);
    await seen.shows("#session-rows", "billing-1");
    await seen.page.reload();
    await seen.live();
    await seen.page.click("#access-key-open");
    await seen.page.click("#access-key-forget");
    await seen.shows("#state", "No access");
    equal(await seen.count("#lock-rows > tr"), 0);
    for (const place of ["#summary-list", "#feed-rows", "#session-rows", "#name-body"]) {
      equal(await seen.page.locator(place).textContent(), "", place);
    }
    await seen.check();
    equal(await seen.page.evaluate("sessionStorage.length + localStorage.length"), 0);
    ok(!seen.page.url().includes("?"));
  },
});
