// The web UI in a real browser, against a real daemon.
import { deepEqual, equal, fail, ok } from "node:assert/strict";
import { type Client, connect } from "../../../mod.ts";
import { shareBrowser, type SharedBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { type DaemonFixture, startDaemon } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { openResumable } from "../../support/daemon/resumable_sessions.ts";
import { connectRaw } from "../../support/daemon/raw_peer.ts";
import { chromium, Visit, type VisitOptions } from "./visit.ts";

/** An XSS payload in client metadata, which must be rendered as text. */
const HOSTILE = `<img src=x onerror="violations.push('ran')"><script>violations.push('ran')</script>`;
const ROWS = "#lock-rows > tr";

interface Fixture extends AsyncDisposable {
  readonly daemon: DaemonFixture;
  readonly client: Client;
  readonly visit: (options?: VisitOptions) => Promise<Visit>;
}

let browser: SharedBrowser | undefined;

Deno.test.beforeAll(async () => {
  if (chromium) browser = await shareBrowser(chromium);
});

Deno.test.afterAll(async () => {
  await browser?.[Symbol.asyncDispose]();
});

/** A daemon, a client of it, and a browser. */
async function openFixture(): Promise<Fixture> {
  const stack = new AsyncDisposableStack();
  const daemon = stack.use(await startDaemon());
  const client = stack.use(await connect(daemon.url, { name: "billing-1", host: "app3", pid: 4711 }));
  const context = stack.use(await browser!.open());
  return {
    daemon,
    client,
    visit: (options) => Visit.open(context, daemon.httpPort, options),
    [Symbol.asyncDispose]: () => stack.disposeAsync(),
  };
}

function test(name: string, fn: (fixture: Fixture) => Promise<void>): void {
  Deno.test({
    name: `web UI: ${name}`,
    ignore: chromium === undefined,
    async fn() {
      await using fixture = await openFixture();
      await fn(fixture);
    },
  });
}

test("[smoke:web] the empty state suggests a command, whose lock appears and disappears without a reload", async ({ client, visit }) => {
  const tab = await visit();
  await tab.live();
  await tab.shows("#summary", "Nothing is locked");
  equal(await tab.count(ROWS), 0);
  await tab.page.click("#first-copy");
  await tab.shows("#first-copy", "Copied");
  await tab.page.focus("#search");
  await tab.page.keyboard.press("Control+V");
  const command = await tab.page.inputValue("#search");
  equal(command, await tab.page.locator("#first-command").textContent());
  await tab.page.fill("#search", "");
  const { success } = await new Deno.Command("sh", { args: ["-c", command], stdout: "null", stderr: "null" })
    .output();
  ok(success, command);
  await tab.shows(ROWS, /^my-first-lock .*trying it out \d+ s$/);
  await tab.shows("#summary", "No stuck requests 1 lock held, no waiters.");
  const lock = await client.acquire("invoice/42", { reason: "rebill", labels: { team: "billing" } });
  await tab.shows(ROWS, /^invoice\/42 billing-1 app3, pid 4711 rebill \d+ s$/);
  await tab.shows("#feed-rows", "app3 billing-1 acquired invoice/42");
  await tab.shows("#numbers [data-field=held]", "2");
  await lock.release();
  await tab.shows("#locks-count", /^1$/);
  await tab.shows("#feed-rows", "app3 billing-1 released invoice/42");
  await tab.check();
});

test("shows a wait chain's root blocker at the top, with its age, reason and host", async ({ daemon, client, visit }) => {
  await using deploy = await connect(daemon.url, { name: "deploy", host: "ci1" });
  await using report = await connect(daemon.url, { name: "report-7", host: "app1" });
  const a = await client.acquire("database", { reason: "new index", labels: { contact: "anna" } });
  await deploy.acquire("web", { mode: "PR" });
  await client.acquire("calm");
  const wait = deploy.acquire("database");
  wait.catch(ignoreOutcome);
  report.acquire("web").catch(ignoreOutcome);
  await eventually(
    "the second request is queued",
    async () => (await client.who("web")).waiting.length === 1,
  );
  const tab = await visit({ width: 1_440 });
  await tab.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
  await tab.shows(
    "#summary-list dl",
    /^holds database since [\d:]+, \d+ s ago reason new index host app3, pid 4711 contact anna$/,
  );
  await tab.shows(
    "#summary-list ol",
    /^\d+ s deploy at ci1 waits for database \d+ s report-7 at app1 behind deploy at ci1 waits for web$/,
  );
  equal(await tab.page.title(), `2 stuck · ${await tab.text("#daemon")}`);
  // Names with waiters sort first.
  await tab.shows(`${ROWS}:nth-child(1)`, /^database .* 1 for \d+ s$/);
  await tab.shows(`${ROWS}:nth-child(2)`, /^web deploy shared .* 1 for \d+ s$/);
  await a.release();
  await wait;
  await tab.shows("#summary-list h2", /^deploy at ci1 blocks 1 request$/);
  await tab.check();
});

test("labels cannot override a blocker's details", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url);
  await client.acquire("a", {
    reason: "real",
    atLeast: 60_000,
    labels: { until: "x", host: "y", reason: "z" },
  });
  other.acquire("a").catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows(
    "#summary-list dl",
    /until at least .* reason real host app3, pid 4711 until x host y reason z$/,
  );
});

test("shows a waiter for a free name as blocked by a multi-name request", async ({ daemon, client, visit }) => {
  await using both = await connect(daemon.url, { name: "both", host: "app1" });
  await using last = await connect(daemon.url, { name: "last", host: "app1" });
  await client.acquire("nightly");
  both.acquire(["nightly", "report"]).catch(ignoreOutcome);
  await eventually(
    "the first request is queued",
    async () => (await client.who("report")).waiting.length === 1,
  );
  last.acquire("report").catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
  await tab.shows("#summary-list dl", /^holds nightly since/);
  await tab.shows(
    "#summary-list ol",
    /^\d+ s both at app1 waits for nightly \d+ s last at app1 behind both at app1 waits for report$/,
  );
  equal(await tab.count("#summary-list h2"), 1);
});

test("shows when a disconnected holder's lock expires", async ({ daemon, client, visit }) => {
  const { peer } = await openResumable(() => connectRaw(daemon, "tcp", { hello: false }), 600_000);
  await peer.request({ id: 2, op: "acquire", name: "nightly" });
  client.acquire("nightly").catch(ignoreOutcome);
  const tab = await visit({ width: 1_100, hash: "#lock=nightly" });
  await tab.shows("#name-body", "Expires when the session closes");
  peer.end();
  await tab.shows("#name-body", /Expires in 9 min \d+ s, because the client is disconnected/);
  await tab.shows("#summary-list dl", /expires in 9 min, because the client is disconnected/);
  await tab.page.keyboard.press("Escape");
  await tab.page.click("#views >> text=Server");
  await tab.shows("#session-rows", /detached, expires in 9 min/);
  const isTruncated =
    "[...document.querySelectorAll('#session-rows .state')].some((e) => e.scrollWidth > e.clientWidth)";
  equal(await tab.page.evaluate(isTruncated), false);
  await tab.check();
});

test("shows mutual waits as a cycle", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
  await client.acquire("a");
  await other.acquire("b");
  for (const wait of [client.acquire("b"), other.acquire("a")]) wait.catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows(
    "#summary-list",
    /^(billing-1 at app3 and report-7 at app1|report-7 at app1 and billing-1 at app3) are deadlocked Each holds/,
  );
});

test("shows that a semaphore has too few free slots", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url);
  for (let slot = 0; slot < 2; slot++) await client.acquire("build", { slots: 2 });
  await other.acquire("a");
  other.acquire("build", { slots: 2 }).catch(ignoreOutcome);
  await using third = await connect(daemon.url);
  third.acquire("a").catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows("#summary-list", /waits for a/);
  await tab.shows("#summary-list h2", /^build has 2 slots, with 2 requests waiting$/);
});

test("names the blocker of a path lock or conversion", async ({ daemon, client, visit }) => {
  await using other = await startDaemon({ directory: daemon.directory });
  await using far = await connect(other.url, { name: "far-away", host: "db2" });
  await using near = await connect(daemon.url, { name: "near" });
  await far.acquire("docs", { tree: true });
  await near.acquire("site/a", { tree: true });
  await near.acquire("x", { mode: "PR" });
  const lock = await client.acquire("x", { mode: "PR" });
  const tab = await visit();
  await tab.shows("#summary-title", /^No stuck requests$/);
  for (const path of ["docs/a", "site"]) client.acquire(path, { tree: true }).catch(ignoreOutcome);
  lock.convert("EX").catch(ignoreOutcome);
  await tab.shows("body", /is waiting for a conversion of x/);
  await tab.shows(
    "#summary-list",
    /^near .* blocks 2 requests holds site\/a ?x .*far-away .* holds docs since/,
  );
});

test("finds a conversion even if lists omit its holder", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url);
  for (let count = 0; count < 5; count++) await client.acquire("x", { mode: "PR" });
  (await other.acquire("x", { mode: "PR" })).convert("EX").catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows("#summary-list h2", /^billing-1 at app3 blocks 1 request$/);
});

test("a wait for any of several names is not a deadlock while one holder can proceed", async ({ daemon, client, visit }) => {
  await using a = await connect(daemon.url);
  await using b = await connect(daemon.url);
  await Promise.all([a.acquire("p1"), client.acquire("p2"), b.acquire("job")]);
  b.acquire(["p1", "p2"], { any: 1 }).catch(ignoreOutcome);
  a.acquire("job").catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
});

test("columns sort by mouse and keyboard", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "a-client" });
  await client.acquire("a");
  await other.acquire("b");
  await client.acquire("c");
  const tab = await visit();
  const names = async () => await tab.page.locator(`${ROWS} th`).allInnerTexts();
  await tab.shows("#locks-count", /^3$/);
  deepEqual(await names(), ["a", "b", "c"]);
  await tabTo(tab, "Held by");
  await tab.page.keyboard.press("Enter");
  deepEqual(await names(), ["b", "a", "c"]);
  equal(await tab.page.getAttribute("#locks [data-order=holder]", "aria-sort"), "ascending");
  await tabTo(tab, "Name");
  await tab.page.keyboard.press("Enter");
  await tab.page.keyboard.press("Enter");
  deepEqual(await names(), ["c", "b", "a"]);
  await tab.check();
});

test("loads recent statistics immediately and does not count as a client", async ({ client, daemon, visit }) => {
  const lock = await client.acquire("a");
  for (let step = 0; step < 100; step++) daemon.statistics.sample();
  await lock.release();
  for (let step = 0; step < 20; step++) daemon.statistics.sample();
  const tab = await visit({ width: 1_100 });
  await tab.shows("#numbers-title", "Last 10 min");
  await eventually("the chart goes from one lock to none", async () => {
    const curve = await tab.page.getAttribute("[data-field=held] .curve", "d");
    return /^M0\.0 2\.0L.* 26\.0$/.test(curve ?? "");
  });
  await tab.page.click("#views >> text=Server");
  await tab.shows("#session-rows", /^billing-1 app3, pid 4711 /);
  await tab.shows("#sessions-count", /^1$/);
  const isTruncated = await tab.page.$eval("#session-rows th", (cell) => cell.scrollWidth > cell.clientWidth);
  equal(isTruncated, false, "the client's name and host are not truncated");
});

test("[H-46] the selected lock and the search are read from and written to the URL", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "db9" });
  await client.acquire("invoice/42", { reason: "Rebill all of May" });
  await other.acquire("report");
  const tab = await visit({ hash: "#lock=invoice/42" });
  await tab.shows("#name-body", "Rebill all of May");
  await tab.shows("#name-body", "Expires when the session closes");
  await tab.page.keyboard.press("Escape");
  await eventually("the URL names no lock", () => !tab.page.url().includes("invoice"));
  for (const search of ["voice", "db9", "REPORT-7", "all may"]) {
    await tab.page.fill("#search", search);
    await tab.shows("#locks-count", /^1 of 2$/);
  }
  ok(tab.page.url().endsWith("/#find=all+may"), tab.page.url());
  await tab.page.reload();
  await tab.shows("#locks-count", /^1 of 2$/);
  await tab.page.click(`${ROWS} button`);
  await tab.shows("#name-title", "invoice/42");
  ok(tab.page.url().endsWith("/#find=all+may&lock=invoice/42"), tab.page.url());
  await tab.page.goBack();
  await eventually("the lock's dialog closes", async () => !await tab.page.isVisible("#name-dialog"));
  await tab.check();
});

test("a name shows path locks on its ancestors and descendants", async ({ client, visit }) => {
  await client.acquire("shop/src", { tree: true, reason: "New schema" });
  const tab = await visit({ hash: "#lock=shop/src/db" });
  await tab.shows("#name-body", "No holders.");
  await tab.shows("#name-body", /shop\/src\b.*New schema/s);
  await tab.check();
});

test("5,000 locks are paginated and searchable", async ({ client, visit }) => {
  const count = 5_000;
  for (let index = 0; index < count; index += 250) {
    await Promise.all(
      Array.from(
        { length: 250 },
        (_, step) => client.acquire(`job/${String(index + step).padStart(5, "0")}`),
      ),
    );
  }
  const startMs = performance.now();
  const tab = await visit();
  await tab.shows(ROWS, "job/00000");
  const rowsMs = performance.now() - startMs;
  await tab.live();
  await tab.shows("#locks-count", "5,000");
  const liveMs = performance.now() - startMs;
  equal(await tab.count(ROWS), 25);
  await tab.page.getByRole("navigation", { name: "Lock pagination" }).getByText("Next").click();
  await tab.shows(ROWS, "job/00025");
  const searchMs = performance.now();
  await tab.page.fill("#search", "job/049");
  await tab.shows("#locks-count", "100 of 5,000");
  await tab.shows(ROWS, "job/04900");
  const heapMiB = await tab.page.evaluate<number>("performance.memory.usedJSHeapSize") / 2 ** 20;
  console.log(
    `5,000 locks: first rows after ${rowsMs.toFixed()} ms, live after ${liveMs.toFixed()} ms, a search ${
      (performance.now() - searchMs).toFixed()
    } ms, ${heapMiB.toFixed(1)} MiB of heap`,
  );
  await tab.page.fill("#search", "nothing/");
  await tab.shows("#locks-empty", "No lock, client, host or reason matches “nothing/”.");
  await tab.check();
});

test("a search in the URL finds a name beyond those initially loaded", async ({ client, visit }) => {
  await client.acquire("zebra");
  // Unfiltered lists stop before they reach this name.
  const before = `{
    const real = fetch;
    globalThis.fetch = async (url, options) =>
      url.pathname === "/v1/names" && !url.searchParams.has("prefix")
        ? Response.json({ names: [], next: url.searchParams.get("after") + "a" })
        : await real(url, options);
  }`;
  const tab = await visit({ hash: "#find=zebra", before });
  await tab.shows(ROWS, /^zebra/);
  await tab.check();
});

test("breaks a lock by keyboard after its name and a reason are entered", async ({ client, visit }) => {
  const lock = await client.acquire("invoice/42", { reason: "rebill" });
  const tab = await visit();
  await tab.live();
  const { keyboard } = tab.page;
  await tabTo(tab, "invoice/42");
  await keyboard.press("Enter");
  await tab.shows("#name-dialog", `Token ${lock.token}`);
  await tabTo(tab, "Break…");
  await keyboard.press("Enter");
  await keyboard.type("invoice/4");
  await keyboard.press("Enter");
  await tab.shows("#break-error", "The name does not match.");
  await keyboard.type("2");
  await keyboard.press("Enter");
  await tab.shows("#break-error", "Enter a reason");
  ok(!lock.signal.aborted);
  await keyboard.type("host is gone");
  await keyboard.press("Enter");
  await tab.shows("#name-outcome", "Broke 1 lock on invoice/42, held by billing-1");
  await eventually("the holder is notified", () => lock.signal.aborted);
  await tab.shows("#summary", "Nothing is locked");
  await keyboard.press("Escape");
  await eventually("the focus returns to the table", async () => {
    return await tab.page.evaluate("document.activeElement.id") === "locks";
  });
  await tab.shows("#feed-rows", /invoice\/42 \(.*host is gone.*\)/);
  await tab.check();
});

test("focus moves from a panel to the table when its row disappears", async ({ client, visit }) => {
  const tab = await visit();
  await tab.live();
  for (let round = 0; round < 3; round++) {
    const lock = await client.acquire("invoice/42");
    await tab.page.click(`${ROWS} button`);
    await lock.release();
    await tab.shows("#summary", "Nothing is locked");
    await tab.page.focus("#name-link");
    await tab.page.keyboard.press("Escape");
    await eventually("the focus returns to the table", async () => {
      return await tab.page.evaluate("document.activeElement.id") === "locks";
    });
  }
});

test("a break does not affect a later holder", async ({ client, visit }) => {
  const first = await client.acquire("invoice/42");
  const tab = await visit();
  await tab.page.click(`${ROWS} button`);
  await tab.page.click("#name-body button");
  await first.release();
  const second = await client.acquire("invoice/42");
  await tab.page.fill("#break-name", "invoice/42");
  await tab.page.fill("#break-reason", "late");
  await tab.page.click("#break-submit");
  await tab.shows("#break-error", "The lock was not broken: it has a new holder.");
  ok(!second.signal.aborted);
  ok(await second.verify());
});

test("renders client input as text", async ({ daemon, visit }) => {
  await using client = await connect(daemon.url, { name: HOSTILE, host: HOSTILE });
  await using waiter = await connect(daemon.url, { name: HOSTILE });
  const lockRequest = { reason: HOSTILE, labels: { "<b>": "<script>" }, owner: "<i>" };
  const lock = await client.acquire("a", lockRequest);
  waiter.acquire("a", lockRequest).catch(ignoreOutcome);
  const tab = await visit();
  await tab.shows(ROWS, HOSTILE);
  await tab.shows("#summary-list", HOSTILE);
  await tab.shows("#summary-list", "<b> <script>");
  await tab.page.click(`${ROWS} button`);
  await tab.shows("#name-body", "<b>=<script>");
  await tab.page.click("#name-body button");
  await tab.shows("#break-what", HOSTILE);
  await tab.page.keyboard.press("Escape");
  await tab.page.keyboard.press("Escape");
  await lock.release();
  await tab.shows("#feed-rows", HOSTILE);
  equal(await tab.count("img[src=x]"), 0);
  equal(await tab.count("script"), 1);
  await tab.check();
});

test("lock details follow renewals, and ages use the daemon's clock", async ({ client, visit }) => {
  const lock = await client.acquire("a", { ttl: 60_000 });
  const tab = await visit({ before: "{ const now = Date.now; Date.now = () => now() + 3_600_000; }" });
  await tab.shows(ROWS, /^a billing-1 app3, pid 4711 \d+ s$/);
  client.acquire("a").catch(ignoreOutcome);
  await tab.shows("#summary-list dl", /expires in (\d\d s|1 min), unless renewed/);
  await lock.renew(600_000);
  await tab.shows("#summary-list dl", /expires in (9|10) min, unless renewed/);
  await tab.page.click(`${ROWS} button`);
  await tab.shows("#name-body", /Expires in (9 min \d+ s|10 min), unless renewed/);
  await tab.check();
});

for (const colorScheme of ["light", "dark"] as const) {
  test(`passes accessibility checks, ${colorScheme}`, async ({ daemon, client, visit }) => {
    await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
    await client.acquire("invoice/42", { reason: "rebill", ttl: 300_000 });
    other.acquire("invoice/42", { mode: "PR" }).catch(ignoreOutcome);
    const tab = await visit({ colorScheme });
    await tab.shows("#summary-list", "invoice/42");
    await tab.live();
    await tab.checkAccessibility();
    await tab.page.click(`${ROWS} button`);
    await tab.shows("#name-body", "Token");
    await tab.checkAccessibility();
    await tab.page.click("#name-body button");
    await tab.page.click("#break-submit");
    await tab.checkAccessibility();
    await tab.check();
  });
}

test("fits a phone screen", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
  await client.acquire("a".repeat(200), { reason: "w".repeat(250), ttl: 300_000 });
  other.acquire("a".repeat(200)).catch(ignoreOutcome);
  const tab = await visit({ width: 360, height: 640 });
  await tab.shows("#summary-list", "aaaa");
  const row = await tab.page.locator(ROWS).boundingBox();
  ok(row && row.height < 40, "a lock's row fits on one line");
  const width = () => tab.page.evaluate<number>("document.documentElement.scrollWidth");
  equal(await width(), 360);
  await tab.page.click(`${ROWS} button`);
  await tab.page.click("#name-body button");
  await tab.shows("#break-what", "aaaa");
  equal(await width(), 360);
  const box = await tab.page.locator("#break-submit").boundingBox();
  ok(box && box.x >= 0 && box.x + box.width <= 360, "the button is on the screen");
  await tab.page.keyboard.press("Escape");
  await tab.page.keyboard.press("Escape");
  await tab.checkAccessibility();
});

/** Ignores the outcome of a wait that exists only to be displayed. */
function ignoreOutcome(): void {}

/** Presses Tab until the element with `text` has focus, asserting that each focused element is visible. */
async function tabTo({ page }: Visit, text: string): Promise<void> {
  const passed: string[] = [];
  for (let step = 0; step < 30; step++) {
    await page.keyboard.press("Tab");
    const { label, isVisible } = await page.evaluate<{ label: string; isVisible: boolean }>(`(() => {
      const { activeElement: focused } = document;
      const { width, height } = focused.getBoundingClientRect();
      return { label: focused.textContent.trim() || focused.id, isVisible: width > 0 && height > 0 };
    })()`);
    passed.push(label);
    ok(isVisible, `an invisible element has the focus: ${passed}`);
    if (label === text) return;
  }
  fail(`the focus never came to ${text}, but to ${passed.join(", ")}`);
}

Deno.test("on load, the web UI shows earlier grants and session states, and no empty Reason column", {
  ignore: !chromium,
}, async () => {
  await using fixture = await openFixture();
  await fixture.client.acquire("invoice/42");
  const tab = await fixture.visit();
  await tab.shows("#feed-rows", "app3 billing-1 acquired invoice/42");
  await tab.page.click("[data-link=server]");
  await tab.shows("#session-rows", "connected");
  await tab.page.click("[data-link=locks]");
  equal(await tab.page.locator("th.reason").isVisible(), false);
  await fixture.client.acquire("invoice/43", { reason: "rebill" });
  await tab.shows("#lock-rows", "rebill");
  equal(await tab.page.locator("th.reason").isVisible(), true);
});

test("a failed job replaces the green headline until it succeeds", async ({ client, visit }) => {
  await client.once(HOSTILE, { schedule: "@yearly", capture: true }, () => fail(`disk full\n${HOSTILE}`))
    .catch(() => {});
  const tab = await visit({ width: 375, colorScheme: "dark" });
  await tab.shows("#summary", `Job ${HOSTILE} failed`);
  ok(await tab.page.locator("#well").isHidden());
  await tab.shows("#summary .cause", /^AssertionError: disk full$/);
  await tab.page.click("#summary a");
  await tab.shows("#job-rows .details:visible", "failed with AssertionError on app3");
  await tab.shows("#job-rows .cause", HOSTILE);
  equal(await tab.page.evaluate("document.documentElement.scrollWidth"), 375);
  await tab.checkAccessibility();
  await client.once(HOSTILE, { schedule: "@yearly" }, () => {});
  await tab.shows("#job-rows .runs", "×✓");
  await tab.shows("#summary", "Nothing is locked");
  await tab.check();
});

test("a paused job needs no attention", async ({ client, visit }) => {
  await client.once("nightly", { schedule: "@yearly" }, () => fail()).catch(() => {});
  await client.pauseJob("nightly");
  const tab = await visit();
  await tab.shows("#job-rows .status", "paused");
  await tab.shows("#summary", "Nothing is locked");
  await tab.page.click("#views >> text=Jobs");
  await tab.page.locator("#job-rows th button").click();
  await tab.shows("#job-rows .details", /Paused .* ago by billing-1@app3/);
  await tab.checkAccessibility();
  await tab.check();
});

test("shows long names in full, and does not suggest renewing past a maximum hold", async ({ client, visit }) => {
  await client.acquire(`tenant/${crypto.randomUUID()}/invoice/4200`, { maxHold: "10m" });
  const tab = await visit({ width: 1_100 });
  await tab.page.click("#lock-rows button");
  equal(await tab.page.$eval("#lock-rows button", (name) => name.scrollWidth - name.clientWidth), 0);
  await tab.shows("#name-body", /Expires in .*, at its maximum hold/);
});
