// An operator's limits on semaphores, and large semaphores, in the web UI.
import { deepEqual, doesNotMatch, equal, ok } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { eventually, pause } from "../../support/eventually.ts";
import { browserTests, PHONE } from "./fixture.ts";

const test = browserTests();
const API = { slots: 5 };

test("[H-71] sets, pauses and clears a limit by keyboard on a phone (L3)", async ({ client, visit }) => {
  const name = "api & <b>eu</b>";
  const lock = await client.acquire(name, API);
  const limit = async () => (await client.who(name)).limit;
  const tab = await visit({ ...PHONE, hash: `#lock=${encodeURIComponent(name)}` });
  const press = async (...keys: string[]) => {
    for (const key of keys) await tab.page.keyboard.press(key);
  };
  await tab.shows("#limit-form", /No limit is set\. .* cannot raise the size .* Holders keep their slots/);
  await tab.page.focus("#limit-value");
  await press("3", "Enter");
  await tab.shows("#limit-state", /^The semaphore is limited to 3 by .*127\.0\.0\.1, since [\d:]+\.$/);
  for (const text of ["", "-1", "1.5", "1e3", "two", "10001"]) {
    await tab.page.fill("#limit-value", text);
    await press("Enter");
    await tab.shows("#limit-error", "Enter a whole number from 0 to 10,000");
    equal(await limit(), 3, text);
  }
  await tab.checkAccessibility();
  equal(await tab.page.$eval("#name-dialog", (box) => box.scrollWidth - box.clientWidth), 0);
  await tab.page.fill("#limit-value", "9");
  await press("Enter");
  await tab.shows("#limit-state", "The limit has no effect on a size of 5 slots.");
  equal(await tab.page.isVisible("#limit-error"), false);

  await press("Tab", "Tab", "Enter");
  await tab.shows("#limit-state", "is paused by");
  equal(await limit(), 0);
  equal(lock.signal.aborted, false);
  await lock.release();
  await tab.shows("#name-body", "No holders.");
  await press("Tab", "Enter");
  await tab.shows("#limit-state", "No limit is set.");
  equal(await limit(), undefined);
  equal(await tab.page.evaluate("document.activeElement.textContent"), "Clear");
  await tab.check();
});

test("offers a limit only for a semaphore that the key may break", async ({ client, visit }) => {
  for (const name of ["mine/api", "other"]) await client.setLimit(name, 0);
  await client.acquire("mine/plain");
  const tab = await visit();
  await tab.signIn("ana");
  const open = async (name: string, text: string) => {
    await tab.page.click(`#lock-rows button[title="${name}"]`);
    await tab.shows("#name-dialog", text);
    const isOffered = await tab.page.isVisible("#limit-pause");
    await tab.page.keyboard.press("Escape");
    await tab.page.waitForFunction("location.hash === ''");
    return isOffered;
  };
  equal(await open("mine/api", "paused by shop"), true);
  equal(await open("mine/plain", "Token"), false);
  equal(await open("other", "Changing the limit requires the break permission."), false);
}, { accessKeys: { admin: "read,acquire,break:*", ana: "read:* break:mine/*" } });

test("shows why the server has refused a limit", async ({ client, visit }) => {
  await client.setLimit("api", 2);
  await client.acquire("api");
  const tab = await visit({ hash: "#lock=api" });
  await tab.shows("#limit-state", "The limit has no effect on a lock without slots.");
  await tab.page.click("#limit-pause");
  await tab.shows("#limit-error", "the name is in use as an ordinary lock");
  equal((await client.who("api")).limit, 2);
});

test("lists another operator's limit live, also while nobody uses the name", async ({ open, visit }) => {
  const tab = await visit();
  await tab.live();
  const operator = await open("<i>ana</i>");
  await operator.setLimit("api", 3);
  await tab.shows("#lock-rows", /^api limited to 3 \d+ s ago by <i>ana<\/i>@\S+ not in use$/);
  await (await operator.acquire("api", API)).release();
  await operator.setLimit("api", 0);
  await tab.shows("#lock-rows", /^api paused \d+ s ago by <i>ana<\/i>@\S+ not in use$/);
  await tab.shows("#well", "0 locks held, no waiters, 1 semaphore paused.");
  await tab.checkAccessibility();
  await tab.page.click("#lock-rows button");
  await tab.shows("#limit-state", "paused by <i>ana</i>");
  await tab.page.click("#limit-clear");
  await tab.shows("#locks-empty", "No locks are held.");
  await tab.check();
});

test("blames the pause for the requests behind it, and not a holder", async ({ client, open, visit }) => {
  const lock = await client.acquire("api", API);
  await (await open("ana")).setLimit("api", 0);
  (await open("report")).acquire("api", API).catch(() => {});
  await eventually("the request waits", async () => (await client.who("api")).waitingCount === 1);
  const tab = await visit();
  const headline =
    /^api is paused, with 1 request waiting name api paused by ana@.* report at app1 waits for/;
  await tab.page.locator("#summary").waitFor();
  ok(headline.test(await tab.text("#summary")), await tab.text("#summary"));
  doesNotMatch(await tab.text("#summary"), /shop/);
  await tab.checkAccessibility();
  await lock.release();
  await tab.shows("#lock-rows .holder", /^0 of 5 slots$/);
  await tab.shows("#summary", headline);
  await client.clearLimit("api");
  await tab.shows("#lock-rows .holder", /^1 of 5 slots: report/);
  await tab.shows("#summary", /^No stuck requests/);
  await tab.check();
});

test("the history shows the changes of a limit, and the waits behind it", async ({ client, open, visit }) => {
  const operator = await open("<i>ana</i>");
  await operator.setLimit("api", 0);
  await client.acquire("api", { ...API, wait: 200 }).catch(() => {});
  await operator.setLimit("api", 1);
  await client.acquire("api", API);
  await (await open("report")).acquire("api", { ...API, wait: 0 }).catch(() => {});
  await pause(100);
  await operator.clearLimit("api");
  const tab = await visit({ hash: "#view=history" });
  await tab.shows("#entry-rows tr", /api operator limit cleared by <i>ana<\/i>@/);
  await tab.shows("#entry-rows", /api operator limited to 1 by <i>ana.* api operator paused by <i>ana/);
  await tab.shows("#entry-rows tr:has(.bad)", /shop .* ms, paused by <i>ana<\/i>@\S+ timed out/);
  await tab.shows("#entry-rows tr:has-text('report')", /limited to 1 by \S+, first behind shop at app1 busy/);
  const drawn = [".mark.limit", ".mark.failed", ".bar.hold", ".bar.wait", ".lane"];
  deepEqual(await Promise.all(drawn.map((kind) => tab.count(`#timeline-lanes ${kind}`))), [3, 1, 1, 2, 3]);
  await tab.page.locator("#timeline-lanes .mark.limit").first().hover();
  await tab.shows("#timeline-caption", /^api: paused by <i>ana<\/i>@\S+ at /);
  await tab.checkAccessibility();
  await tab.check();
});

test("a change of a limit stays in a history with too many entries", async ({ client, visit }) => {
  await client.setLimit("api", 2);
  await Promise.all(Array.from({ length: 600 }, (_, at) => client.request(`order/${at}`, () => {})));
  const tab = await visit({ hash: "#view=history" });
  await tab.shows("#entry-count", "limits");
  await tab.shows("#entry-rows tr", /api operator limited to 2 by shop/);
});

test("never loads all holders of a semaphore with 10,000 slots", async ({ daemon, visit }) => {
  await using worker = await connect(daemon.url, { name: "worker" });
  const take = (count: number) => worker.acquire("pool", { slots: 10_000, take: count });
  await Promise.all(Array.from({ length: 40 }, () => take(249)));
  const tab = await visit({ hash: "#lock=pool" });
  await tab.shows("#name-body", /^Held: 9,960 of 10,000 slots .* and 9,956 more slots/);
  const lock = await take(40);
  await tab.shows("#lock-rows", "10,000 of 10,000 slots");
  await lock.release();
  await tab.shows("#lock-rows", "9,960 of 10,000 slots");
  const urls = await tab.page.evaluate<string[]>("performance.getEntries().map(({ name }) => name)");
  ok(urls.some((url) => url.includes("/v1/names")));
  deepEqual(urls.filter((url) => url.includes("/v1/who")), []);
  ok(await tab.count("*") < 2_000);
  await tab.check();
});
