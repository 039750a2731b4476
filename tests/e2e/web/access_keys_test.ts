// The web UI with access keys: what each subject can see and do, and where the key is stored.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { openBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { chromium, Visit } from "./visit.ts";

const RULES = {
  admin: "read,acquire,break,admin:*",
  reader: "read:invoice/*",
  worker: "acquire,read:*",
};

Deno.test({
  name: "web UI: prompts for an access key, respects its permissions and stores it only as long as requested",
  ignore: chromium === undefined,
  async fn() {
    await using daemon = await startDaemon({ accessKeys: RULES });
    await using client = await connect(daemon.url, { name: "billing-1", accessKey: testAccessKey("worker") });
    const lock = await client.acquire("invoice/42");
    await client.acquire("secret");
    await using browser = await openBrowser(chromium!);
    const tab = await Visit.open(browser, daemon.httpPort);
    const use = async (subject: string, isKept = false) => {
      await tab.page.fill("#access-key-text", testAccessKey(subject));
      await tab.page.setChecked("#access-key-keep", isKept);
      await tab.page.click("#access-key-form button[type=submit]");
    };

    await tab.shows("#state", "No access");
    ok(await tab.page.isVisible("#access-key-dialog"));
    await use("nobody");
    await tab.shows("#state", "No access");
    await tab.shows("#access-key-why", "Authentication");
    equal(await tab.count("#lock-rows > tr"), 0);

    await use("reader");
    await tab.live();
    await tab.shows("#locks-count", /^1$/);
    await tab.shows("#lock-rows", "invoice/42");
    await tab.shows("#sessions-empty", /Not shown\. .*lacks the admin permission/);
    await tab.page.click("#lock-rows button");
    await tab.page.click("#name-body button");
    await tab.page.fill("#break-name", "invoice/42");
    await tab.page.fill("#break-reason", "may not");
    await tab.page.click("#break-submit");
    await tab.shows("#break-error", /"invoice\/42": \S+ lacks the break permission for this name/);
    ok(!lock.signal.aborted);
    await tab.page.keyboard.press("Escape");
    await tab.page.keyboard.press("Escape");
    // After a reload, the UI shows the lock named in the URL.
    await tab.page.waitForFunction("location.hash === ''");
    await tab.page.reload();
    await tab.shows("#state", "No access");

    await use("admin", true);
    await tab.live();
    await tab.shows("#locks-count", /^2$/);
    await tab.shows("#session-rows", "billing-1");
    await tab.page.reload();
    await tab.live();
    await tab.page.click("#access-key-open");
    await tab.page.click("#access-key-forget");
    await tab.shows("#state", "No access");
    equal(await tab.count("#lock-rows > tr"), 0);
    for (const selector of ["#summary-list", "#feed-rows", "#session-rows", "#name-body"]) {
      equal(await tab.page.locator(selector).textContent(), "", selector);
    }
    await tab.check();
    equal(await tab.page.evaluate("sessionStorage.length + localStorage.length"), 0);
    ok(!tab.page.url().includes("?"));
  },
});
