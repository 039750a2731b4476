// What an operator does in the web UI about a job or a stuck lock.
import { deepEqual, equal, fail, ok } from "node:assert/strict";
import { eventually, pause } from "../../support/eventually.ts";
import { browserTests } from "./fixture.ts";

const test = browserTests();

test("pauses and resumes a failing job", async ({ client, visit }) => {
  await client.once("backup", { schedule: "@yearly" }, () => {});
  await client.once("nightly", { schedule: "@yearly" }, () => fail("disk full")).catch(() => {});
  const tab = await visit();
  await tab.page.click("#job-alerts a");
  const button = (name: string) => tab.page.getByRole("button", { name, exact: true });
  const status = async () => (await client.jobs()).find(({ name }) => name === "nightly")?.status;
  await tab.shows("#job-rows .controls", "Pause Resume");
  ok(await button("Resume").isDisabled());
  await button("Pause").click();
  await tab.shows("#job-rows", /nightly paused .* Paused .* ago by/);
  equal(await status(), "paused");
  ok(await button("Pause").isDisabled());
  await tab.checkAccessibility();
  await button("Resume").click();
  // The row stays where it is, so that a second click cannot reach another job.
  await tab.shows("#job-rows", /^nightly pending .* backup ok/);
  equal(await status(), "pending");
  equal(await tab.page.evaluate("document.activeElement.textContent"), "Resume");
  await tab.check();
});

test("is never green while a failed job is still loading", async ({ client, visit }) => {
  await client.once("nightly", { schedule: "@yearly" }, () => fail()).catch(() => {});
  const before = `{
    const real = fetch;
    const gate = new Promise((resolve) => globalThis.loadJobs = resolve);
    globalThis.fetch = async (url, options) => {
      if (url.pathname === "/v1/jobs") await gate;
      return await real(url, options);
    };
  }`;
  const tab = await visit({ before });
  await tab.shows("#locks-empty", "No locks are held.");
  equal(await tab.page.isVisible("#well"), false);
  await tab.page.evaluate("loadJobs()");
  await tab.shows("#summary", "Job nightly failed");
});

for (
  const [path, text] of [
    ["/v1/jobs", /jobs cannot be loaded/],
    ["/v1/health", /health .* cannot be loaded/],
  ] as const
) {
  test(`is not green while ${path} fails`, async ({ visit }) => {
    const before = `{
      const real = fetch;
      globalThis.isFailing = true;
      globalThis.fetch = (url, options) =>
        isFailing && url.pathname === "${path}" ? Promise.reject(new TypeError("failed")) : real(url, options);
    }`;
    const tab = await visit({ before });
    await tab.shows("#stale", text);
    equal(await tab.page.isVisible("#well"), false);
    await tab.page.evaluate("isFailing = false");
    await tab.shows("#well", /Nothing is locked/);
  });
}

test("finds a name by a part that ends with a slash, in any case", async ({ client, visit }) => {
  for (const name of ["invoice/eu/42", "europe"]) await client.acquire(name);
  const tab = await visit();
  for (const search of ["eu/", "Invoice/"]) {
    await tab.page.fill("#search", search);
    await tab.shows("#locks-count", /^1 of 2$/);
    await tab.shows("#lock-rows", /^invoice\/eu\/42/);
  }
});

test("names the holder that clients with a short wait keep giving up on", async ({ client, open, visit }) => {
  const lock = await client.acquire("ledger", { reason: "hung" });
  const tab = await visit();
  await tab.shows("#summary", "No stuck requests");
  const stop = new AbortController();
  const retrying = ["a", "b", "c"].map(async (name) => {
    const worker = await open(name);
    while (!stop.signal.aborted) {
      await worker.request("ledger", { wait: "2s" }, () => pause(10)).catch(() => {});
    }
  });
  try {
    const headline =
      /^shop at app1 blocks 3 requests and has turned away \d+ requests holds ledger .* reason hung .* for ledger/;
    await tab.shows("#summary", headline);
    ok((await tab.page.title()).startsWith("3 stuck"));
    await tab.checkAccessibility();
    // A page that opens now does not have to watch for another ten seconds.
    const later = await visit();
    await later.page.getByText("has turned away").waitFor({ timeout: 5_000 });
    await lock.release();
    await tab.shows("#summary", /^(No stuck requests|Nothing is locked)/);
    await tab.check();
  } finally {
    stop.abort();
    await Promise.all(retrying);
  }
});

test("the history of one moment leads with the holder, and a long reason hides nothing", async ({ client, open, visit }) => {
  const first = await client.acquire("ledger", { reason: `https://ci.example.com/${"a1b2c3".repeat(36)}` });
  const waiting = (await open("report")).acquire("ledger");
  await (await open("impatient")).acquire("ledger", { wait: 200 }).catch(() => {});
  const to = new Date().toISOString();
  await pause(50);
  await first.release();
  await waiting;
  const tab = await visit({
    width: 1_100,
    hash: `#view=history&from=${new Date(Date.parse(to) - 150).toISOString()}&to=${to}`,
  });
  await tab.shows("#history-notes", /^shop at app1 held ledger with token \d+ from [\d:]+ to [\d:]+\.$/);
  await tab.shows("#entry-rows tr", /ledger shop .* released/);
  await tab.shows(
    "#entry-rows tr:has-text('report')",
    /waiting at that time granted [\d:]+, still held as of [\d:]+$/,
  );
  equal(await tab.page.$eval("#entry-card .sideways", (box) => box.scrollWidth - box.clientWidth), 0);
  await tab.check();
});

test("a renewal leaves the focus and the selection where they are", async ({ client, open, visit }) => {
  const lock = await client.acquire("ledger", { ttl: "1m", reason: "rebill" });
  (await open("report")).acquire("ledger").catch(() => {});
  const tab = await visit();
  const select = (selector: string) => tab.page.locator(selector).getByText("rebill").selectText();
  const selection = () => tab.page.evaluate("String(getSelection())");
  await select("#summary-list");
  await tab.page.focus("#summary-list .line-up button");
  await lock.renew("10m");
  await tab.shows("#summary-list dl", /expires in (9|10) min/);
  ok(await tab.page.evaluate("document.activeElement.matches('.line-up button')"));
  equal(await selection(), "rebill");

  await tab.page.keyboard.press("Enter");
  await select("#name-body");
  await lock.renew("30m");
  await tab.shows("#name-body", /Expires in (29|30) min/);
  equal(await selection(), "rebill");
  await tab.check();
});

test("clearing a search brings back the events that did not match", async ({ client, visit }) => {
  const tab = await visit();
  await tab.live();
  await client.acquire("earlier");
  await tab.shows("#feed-rows", "earlier");
  await tab.page.fill("#search", "wanted");
  for (const name of ["other", "wanted"]) await client.acquire(name);
  await tab.shows("#feed-rows", /^\S+ app1 shop acquired wanted$/);
  await tab.page.fill("#search", "");
  await tab.shows("#feed-rows", /acquired wanted .* acquired other .* acquired earlier$/);
});

test("a process with two slots is one holder", async ({ client, open, visit }) => {
  for (let slot = 0; slot < 2; slot++) await client.acquire("build", { slots: 4 });
  const tab = await visit();
  await tab.shows("#lock-rows .holder", /^2 of 4 slots: shop app1, pid \d+$/);
  await (await open("other")).acquire("build", { slots: 4 });
  await tab.shows("#lock-rows .holder", /^3 of 4 slots: shop and 1 more$/);
});

test("the Break dialog shows a name as it must be typed, and Back closes it", async ({ client, visit }) => {
  const lock = await client.acquire("month  end");
  const tab = await visit();
  await tab.page.click("#lock-rows button");
  await tab.page.click("#name-body button");
  await tab.page.goBack();
  await eventually("both dialogs close", async () => await tab.count("dialog[open]") === 0);
  await tab.page.click("#lock-rows button");
  await tab.page.click("#name-body button");
  await tab.page.fill("#break-name", await tab.page.innerText("#break-what .mono"));
  await tab.page.fill("#break-reason", "stuck");
  await tab.page.click("#break-submit");
  await eventually("the lock is broken", () => lock.signal.aborted);
});

test("an open panel's Break button follows the lock to its next holder", async ({ client, open, visit }) => {
  const first = await client.acquire("index");
  const next = (await open("report")).acquire("index");
  const tab = await visit({ hash: "#lock=index" });
  await tab.shows("#name-body", `Token ${first.token}`);
  await first.release();
  const { token } = await next;
  await tab.shows("#name-body", `Token ${token}`);
  await tab.page.click("#name-body button");
  await tab.shows("#break-what", `index token ${token} report`);
});

test("a client's 2,000 leases are one row", async ({ client, open, visit }) => {
  for (let start = 0; start < 2_000; start += 100) {
    await Promise.all(
      Array.from({ length: 100 }, (_, at) => client.lease(`cart/${start + at}`, { ttl: "1h" })),
    );
  }
  await (await open("report")).lease("export", { ttl: "1h" });
  const tab = await visit({ hash: "#view=server" });
  await tab.shows("#session-rows", /shop app1, pid \d+ 2,000 leases \d+ s 2,000 0/);
  const states = await tab.page.locator("#session-rows .state").allInnerTexts();
  deepEqual(states.map((text) => text.split(", ")[0]).sort(), [
    "2,000 leases",
    "connected",
    "connected",
    "lease",
  ]);
  equal(await tab.page.isVisible("#session-pager"), false);
});
