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
    await client.acquire("invoice/42");
    await client.acquire("secret");
    await using browser = await openBrowser(chromium!);
    const tab = await Visit.open(browser, daemon.httpPort);

    await tab.shows("#state", "No access");
    ok(await tab.page.isVisible("#access-key-dialog"));
    await tab.signIn("nobody");
    await tab.shows("#state", "No access");
    await tab.shows("#access-key-error", "Authentication failed");
    equal(await tab.count("#lock-rows > tr"), 0);

    await tab.signIn("reader");
    await tab.live();
    await tab.shows("#locks-count", /^1$/);
    await tab.shows("#lock-rows", "invoice/42");
    await tab.shows("#sessions-empty", /Not shown\. .*lacks the admin permission/);
    await tab.page.click("#lock-rows button");
    await tab.shows("#name-body", "Breaking requires the break permission.");
    equal(await tab.count("#name-body button"), 0);
    await tab.page.keyboard.press("Escape");
    // After a reload, the UI shows the lock named in the URL.
    await tab.page.waitForFunction("location.hash === ''");
    await tab.page.reload();
    await tab.shows("#state", "No access");

    await tab.signIn("admin", true);
    await tab.live();
    await tab.shows("#locks-count", /^2$/);
    await tab.page.click("[data-link=server]");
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
