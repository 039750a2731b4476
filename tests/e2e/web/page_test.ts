// The web UI in a real browser, against a real daemon.
import { deepEqual, equal, fail, ok } from "node:assert/strict";
import { type Client, connect } from "../../../mod.ts";
import { shareBrowser, type SharedBrowser } from "../runtimes/browser.ts";
import {
  startDaemon,
  startDaemonProcess,
  type StartedDaemon,
  temporaryDirectory,
} from "../../support/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { graceful } from "../../support/graceful.ts";
import { connectRaw } from "../../support/raw_peer.ts";
import { RestPeer } from "../../support/rest_peer.ts";
import { chromium, Visit, type VisitOptions } from "./visit.ts";

/** An XSS payload in client metadata, which must be rendered as text. */
const HOSTILE = `<img src=x onerror="violations.push('ran')"><script>violations.push('ran')</script>`;
const ROWS = "#lock-rows > tr";

interface Fixture extends AsyncDisposable {
  readonly daemon: StartedDaemon;
  readonly client: Client;
  readonly directory: string;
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
  const directory = stack.use(temporaryDirectory());
  const daemon = stack.use(await startDaemon(directory.path));
  const client = stack.use(await connect(daemon.url, { name: "billing-1", host: "app3", pid: 4711 }));
  const context = stack.use(await browser!.open());
  return {
    daemon,
    client,
    directory: directory.path,
    visit: (options) => Visit.open(context, daemon.httpPort, options),
    [Symbol.asyncDispose]: () => stack.disposeAsync(),
  };
}

function test(name: string, fn: (stage: Fixture) => Promise<void>): void {
  Deno.test({
    name: `web UI: ${name}`,
    ignore: chromium === undefined,
    async fn() {
      await using stage = await openFixture();
      await fn(stage);
    },
  });
}

test("[smoke:web] the empty state suggests a command, whose lock appears and disappears without a reload", async ({ client, visit }) => {
  const seen = await visit();
  await seen.live();
  await seen.shows("#summary", "Nothing is locked");
  equal(await seen.count(ROWS), 0);
  await seen.page.click("#first-copy");
  await seen.shows("#first-copy", "Copied");
  await seen.page.focus("#search");
  await seen.page.keyboard.press("Control+V");
  const command = await seen.page.inputValue("#search");
  equal(command, await seen.page.locator("#first-command").textContent());
  await seen.page.fill("#search", "");
  const { success } = await new Deno.Command("sh", { args: ["-c", command], stdout: "null", stderr: "null" })
    .output();
  ok(success, command);
  await seen.shows(ROWS, /^my-first-lock .*trying it out \d+ s$/);
  await seen.shows("#summary", "No stuck requests 1 lock held, no waiters.");
  const lock = await client.acquire("invoice/42", { reason: "rebill", labels: { team: "billing" } });
  await seen.shows(ROWS, /^invoice\/42 billing-1 app3, pid 4711 rebill \d+ s$/);
  await seen.shows("#feed-rows", "app3 billing-1 acquired invoice/42");
  await seen.shows("#numbers [data-field=held]", "2");
  await lock.release();
  await seen.shows("#locks-count", /^1$/);
  await seen.shows("#feed-rows", "app3 billing-1 released invoice/42");
  await seen.check();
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
  await eventually("the second waits", async () => (await client.who("web")).waiting.length === 1);
  const seen = await visit({ width: 1_440 });
  await seen.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
  await seen.shows(
    "#summary-list dl",
    /^holds database since [\d:]+, \d+ s ago reason new index host app3, pid 4711 contact anna$/,
  );
  await seen.shows(
    "#summary-list ol",
    /^\d+ s deploy at ci1 waits for database \d+ s report-7 at app1 behind deploy at ci1 waits for web$/,
  );
  equal(await seen.page.title(), `2 stuck · ${await seen.text("#daemon")}`);
  // Names with waiters sort first.
  await seen.shows(`${ROWS}:nth-child(1)`, /^database .* 1 for \d+ s$/);
  await seen.shows(`${ROWS}:nth-child(2)`, /^web deploy shared .* 1 for \d+ s$/);
  await a.release();
  await wait;
  await seen.shows("#summary-list h2", /^deploy at ci1 blocks 1 request$/);
  await seen.check();
});

test("labels cannot override a blocker's details", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url);
  await client.acquire("a", {
    reason: "real",
    atLeast: 60_000,
    labels: { until: "x", host: "y", reason: "z" },
  });
  other.acquire("a").catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows(
    "#summary-list dl",
    /until at least .* reason real host app3, pid 4711 until x host y reason z$/,
  );
});

test("shows a waiter for a free name as blocked by a multi-name request", async ({ daemon, client, visit }) => {
  await using both = await connect(daemon.url, { name: "both", host: "app1" });
  await using last = await connect(daemon.url, { name: "last", host: "app1" });
  await client.acquire("nightly");
  both.acquire(["nightly", "report"]).catch(ignoreOutcome);
  await eventually("the first waits", async () => (await client.who("report")).waiting.length === 1);
  last.acquire("report").catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
  await seen.shows("#summary-list dl", /^holds nightly since/);
  await seen.shows(
    "#summary-list ol",
    /^\d+ s both at app1 waits for nightly \d+ s last at app1 behind both at app1 waits for report$/,
  );
  equal(await seen.count("#summary-list h2"), 1);
});

test("shows when a disconnected holder's lock expires", async ({ daemon, client, visit }) => {
  const { peer } = await graceful(() => connectRaw(daemon, "tcp", { hello: false }), 600_000);
  await peer.request({ id: 2, op: "acquire", name: "nightly" });
  client.acquire("nightly").catch(ignoreOutcome);
  const seen = await visit({ width: 1_100, hash: "#lock=nightly" });
  await seen.shows("#name-body", "Expires when the session closes");
  peer.end();
  await seen.shows("#name-body", /Expires in 9 min \d+ s, because the client is disconnected/);
  await seen.shows("#summary-list dl", /expires in 9 min, because the client is disconnected/);
  await seen.page.keyboard.press("Escape");
  await seen.page.click("#views >> text=Server");
  await seen.shows("#session-rows", /detached, expires in 9 min/);
  const isCut =
    "[...document.querySelectorAll('#session-rows .state')].some((e) => e.scrollWidth > e.clientWidth)";
  equal(await seen.page.evaluate(isCut), false);
  await seen.check();
});

test("shows mutual waits as a cycle", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
  await client.acquire("a");
  await other.acquire("b");
  for (const wait of [client.acquire("b"), other.acquire("a")]) wait.catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows(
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
  const seen = await visit();
  await seen.shows("#summary-list", /waits for a/);
  await seen.shows("#summary-list h2", /^build has 2 slots, with 1 request waiting$/);
});

test("names the blocker of a path lock or conversion", async ({ daemon, directory, client, visit }) => {
  await using other = await startDaemon(directory);
  await using far = await connect(other.url, { name: "far-away", host: "db2" });
  await using near = await connect(daemon.url, { name: "near" });
  await far.acquire("docs", { tree: true });
  await near.acquire("site/a", { tree: true });
  await near.acquire("x", { mode: "PR" });
  const lock = await client.acquire("x", { mode: "PR" });
  const seen = await visit();
  await seen.shows("#summary-title", /^No stuck requests$/);
  for (const path of ["docs/a", "site"]) client.acquire(path, { tree: true }).catch(ignoreOutcome);
  lock.convert("EX").catch(ignoreOutcome);
  await seen.shows("body", /is waiting for a conversion of x/);
  await seen.shows(
    "#summary-list",
    /^near .* blocks 2 requests holds x ?site\/a .*far-away .* holds docs since/,
  );
});

test("finds a conversion even if lists omit its holder", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url);
  for (let count = 0; count < 5; count++) await client.acquire("x", { mode: "PR" });
  (await other.acquire("x", { mode: "PR" })).convert("EX").catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows("#summary-list h2", /^billing-1 at app3 blocks 1 request$/);
});

test("a wait for any of several names is not a deadlock while one holder can proceed", async ({ daemon, client, visit }) => {
  await using a = await connect(daemon.url);
  await using b = await connect(daemon.url);
  await Promise.all([a.acquire("p1"), client.acquire("p2"), b.acquire("job")]);
  b.acquire(["p1", "p2"], { any: 1 }).catch(ignoreOutcome);
  a.acquire("job").catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows("#summary-list h2", /^billing-1 at app3 blocks 2 requests$/);
});

test("names a holder at another daemon", async ({ client, directory, visit }) => {
  await using other = await startDaemon(directory);
  await using far = await connect(other.url, { name: "far-away", host: "db2" });
  await far.acquire("a", { reason: "elsewhere" });
  client.acquire(["a", "free"]).catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows("#summary-list", /^far-away at db2 blocks 1 request .*elsewhere/);
  await eventually("nobody else is blamed", async () => await seen.count("#summary-list h2") === 1);
});

test("columns sort by mouse and keyboard", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "a-client" });
  await client.acquire("a");
  await other.acquire("b");
  await client.acquire("c");
  const seen = await visit();
  const names = async () => await seen.page.locator(`${ROWS} th`).allInnerTexts();
  await seen.shows("#locks-count", /^3$/);
  deepEqual(await names(), ["a", "b", "c"]);
  await tabTo(seen, "Held by");
  await seen.page.keyboard.press("Enter");
  deepEqual(await names(), ["b", "a", "c"]);
  equal(await seen.page.getAttribute("#locks [data-order=holder]", "aria-sort"), "ascending");
  await tabTo(seen, "Name");
  await seen.page.keyboard.press("Enter");
  await seen.page.keyboard.press("Enter");
  deepEqual(await names(), ["c", "b", "a"]);
  await seen.check();
});

test("loads recent statistics immediately and does not count as a client", async ({ client, daemon, visit }) => {
  const lock = await client.acquire("a");
  for (let step = 0; step < 100; step++) daemon.statistics.sample();
  await lock.release();
  for (let step = 0; step < 20; step++) daemon.statistics.sample();
  const seen = await visit({ width: 1_100 });
  await seen.shows("#numbers-title", "Last 10 min");
  await eventually("the chart goes from one lock to none", async () => {
    const curve = await seen.page.getAttribute("[data-field=held] .curve", "d");
    return /^M0\.0 2\.0L.* 26\.0$/.test(curve ?? "");
  });
  await seen.page.click("#views >> text=Server");
  await seen.shows("#session-rows", /^billing-1 app3, pid 4711 /);
  await seen.shows("#sessions-count", /^1$/);
  const isCut = await seen.page.$eval("#session-rows th", (cell) => cell.scrollWidth > cell.clientWidth);
  equal(isCut, false, "its name and host are whole");
});

test("[H-46] the selected lock and the search are read from and written to the URL", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "db9" });
  await client.acquire("invoice/42", { reason: "Rebill all of May" });
  await other.acquire("report");
  const seen = await visit({ hash: "#lock=invoice/42" });
  await seen.shows("#name-body", "Rebill all of May");
  await seen.shows("#name-body", "Expires when the session closes");
  await seen.page.keyboard.press("Escape");
  await eventually("the address is plain", () => !seen.page.url().includes("invoice"));
  for (const search of ["voice", "db9", "REPORT-7", "all may"]) {
    await seen.page.fill("#search", search);
    await seen.shows("#locks-count", /^1 of 2$/);
  }
  ok(seen.page.url().endsWith("/#find=all+may"), seen.page.url());
  await seen.page.reload();
  await seen.shows("#locks-count", /^1 of 2$/);
  await seen.page.click(`${ROWS} button`);
  await seen.shows("#name-title", "invoice/42");
  ok(seen.page.url().endsWith("/#find=all+may&lock=invoice/42"), seen.page.url());
  await seen.page.goBack();
  await eventually("the lock is closed", async () => !await seen.page.isVisible("#name-dialog"));
  await seen.check();
});

test("a name shows path locks on its ancestors and descendants", async ({ client, visit }) => {
  await client.acquire("shop/src", { tree: true, reason: "New schema" });
  const seen = await visit({ hash: "#lock=shop/src/db" });
  await seen.shows("#name-body", "No holders.");
  await seen.shows("#name-body", /shop\/src\b.*New schema/s);
  await seen.check();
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
  const seen = await visit();
  await seen.shows(ROWS, "job/00000");
  const rowsMs = performance.now() - startMs;
  await seen.live();
  await seen.shows("#locks-count", "5,000");
  const liveMs = performance.now() - startMs;
  equal(await seen.count(ROWS), 25);
  await seen.page.getByRole("navigation", { name: "Lock pagination" }).getByText("Next").click();
  await seen.shows(ROWS, "job/00025");
  const searchMs = performance.now();
  await seen.page.fill("#search", "job/049");
  await seen.shows("#locks-count", "100 of 5,000");
  await seen.shows(ROWS, "job/04900");
  const heapMiB = await seen.page.evaluate<number>("performance.memory.usedJSHeapSize") / 2 ** 20;
  console.log(
    `5,000 locks: first rows after ${rowsMs.toFixed()} ms, live after ${liveMs.toFixed()} ms, a search ${
      (performance.now() - searchMs).toFixed()
    } ms, ${heapMiB.toFixed(1)} MiB of heap`,
  );
  await seen.page.fill("#search", "nothing/");
  await seen.shows("#locks-empty", "No lock, client, host or reason matches “nothing/”.");
  await seen.check();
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
  const seen = await visit({ hash: "#find=zebra", before });
  await seen.shows(ROWS, /^zebra/);
  await seen.check();
});

test("breaks a lock by keyboard after its name and a reason are entered", async ({ client, visit }) => {
  const lock = await client.acquire("invoice/42", { reason: "rebill" });
  const seen = await visit();
  await seen.live();
  const { keyboard } = seen.page;
  await tabTo(seen, "invoice/42");
  await keyboard.press("Enter");
  await seen.shows("#name-dialog", `Token ${lock.token}`);
  await tabTo(seen, "Break…");
  await keyboard.press("Enter");
  await keyboard.type("invoice/4");
  await keyboard.press("Enter");
  await seen.shows("#break-error", "The name does not match.");
  await keyboard.type("2");
  await keyboard.press("Enter");
  await seen.shows("#break-error", "Enter a reason");
  ok(!lock.signal.aborted);
  await keyboard.type("host is gone");
  await keyboard.press("Enter");
  await seen.shows("#name-outcome", "Broke 1 lock on invoice/42, held by billing-1");
  await eventually("the holder knows", () => lock.signal.aborted);
  await seen.shows("#summary", "Nothing is locked");
  await keyboard.press("Escape");
  await eventually("the focus is back", async () => {
    return await seen.page.evaluate("document.activeElement.id") === "locks";
  });
  await seen.shows("#feed-rows", /invoice\/42 \(.*host is gone.*\)/);
  await seen.check();
});

test("focus moves from a panel to the table when its row disappears", async ({ client, visit }) => {
  const seen = await visit();
  await seen.live();
  for (let round = 0; round < 3; round++) {
    const lock = await client.acquire("invoice/42");
    await seen.page.click(`${ROWS} button`);
    await lock.release();
    await seen.shows("#summary", "Nothing is locked");
    await seen.page.focus("#name-link");
    await seen.page.keyboard.press("Escape");
    await eventually("the focus is back", async () => {
      return await seen.page.evaluate("document.activeElement.id") === "locks";
    });
  }
});

test("a break does not affect a later holder", async ({ client, visit }) => {
  const first = await client.acquire("invoice/42");
  const seen = await visit();
  await seen.page.click(`${ROWS} button`);
  await seen.page.click("#name-body button");
  await first.release();
  const second = await client.acquire("invoice/42");
  await seen.page.fill("#break-name", "invoice/42");
  await seen.page.fill("#break-reason", "late");
  await seen.page.click("#break-submit");
  await seen.shows("#break-error", "The lock was not broken: it has a new holder.");
  ok(!second.signal.aborted);
  ok(await second.verify());
});

test("[P-104] a break does not affect another slot with the same token", async ({ client, visit }) => {
  const take = () => client.acquire("api", { slots: 2 });
  let first = await take();
  // New files start three tokens apart, and each grant adds two. A file in between lets the tokens meet.
  await client.request("between", () => {});
  const second = await take();
  while (first.token < second.token) {
    await first.release();
    first = await take();
  }
  equal(first.token, second.token);
  const seen = await visit({ hash: "#lock=api" });
  await seen.page.locator("#name-body button").first().click();
  await seen.page.fill("#break-name", "api");
  await seen.page.fill("#break-reason", "stuck");
  await seen.page.click("#break-submit");
  await seen.shows("#name-outcome", "Broke 1 lock on api");
  deepEqual([await first.verify(), await second.verify()], [false, true]);
});

test("breaks a lock whose daemon has exited", async ({ client, directory, visit }) => {
  const gone = await startDaemonProcess(directory);
  const holder = await connect(gone.url, { name: "billing-2", grace: 60_000, reconnect: false });
  await holder.acquire("invoice/42");
  gone.kill("SIGKILL");
  await gone[Symbol.asyncDispose]();
  await holder.close();
  const seen = await visit({ hash: "#lock=invoice/42" });
  await seen.shows("#name-dialog", "billing-2");
  await seen.page.click("#name-body button");
  await seen.page.fill("#break-name", "invoice/42");
  await seen.page.fill("#break-reason", "burnt down");
  await seen.page.click("#break-submit");
  await seen.shows("#name-outcome", "Broke 1 lock on invoice/42, held by billing-2");
  ok(await client.tryAcquire("invoice/42"));
});

test("a lock whose daemon has exited disappears when released at a third daemon", async ({ directory, visit }) => {
  await using third = await startDaemonProcess(directory);
  await using gone = await startDaemonProcess(directory);
  const take = (name: string) => new RestPeer(gone).acquire({ name, ttl: 600_000 });
  const { lock, key } = await take("job");
  await take("kept");
  gone.kill("SIGKILL");
  await gone.status;
  const seen = await visit();
  await seen.shows("#locks-count", /^2$/);
  equal((await new RestPeer(third).request(`DELETE /v1/locks/${lock}`, { key })).status, 200);
  await seen.shows("#locks-count", /^1$/);
  await seen.shows(ROWS, /^kept/);
});

test("does not show a healthy status while the store is unavailable", async ({ client, directory, visit }) => {
  await client.acquire("job");
  const seen = await visit();
  await seen.shows("#summary", "No stuck requests");
  const ledger = `${directory}/.distrilock/ledger`;
  Deno.renameSync(ledger, `${ledger}-away`);
  await seen.shows("#state", "Store down");
  await seen.shows("body", "The store is unavailable");
  equal(await seen.page.isVisible("#well"), false);
  Deno.renameSync(`${ledger}-away`, ledger);
  await seen.live();
  deepEqual([await seen.page.isVisible("#well"), await seen.page.isVisible("#stale")], [true, false]);
  await seen.check();
});

test("renders client input as text", async ({ daemon, visit }) => {
  await using client = await connect(daemon.url, { name: HOSTILE, host: HOSTILE });
  await using waiter = await connect(daemon.url, { name: HOSTILE });
  const lockRequest = { reason: HOSTILE, labels: { "<b>": "<script>" }, owner: "<i>" };
  const lock = await client.acquire("a", lockRequest);
  waiter.acquire("a", lockRequest).catch(ignoreOutcome);
  const seen = await visit();
  await seen.shows(ROWS, HOSTILE);
  await seen.shows("#summary-list", HOSTILE);
  await seen.shows("#summary-list", "<b> <script>");
  await seen.page.click(`${ROWS} button`);
  await seen.shows("#name-body", "<b>=<script>");
  await seen.page.click("#name-body button");
  await seen.shows("#break-what", HOSTILE);
  await seen.page.keyboard.press("Escape");
  await seen.page.keyboard.press("Escape");
  await lock.release();
  await seen.shows("#feed-rows", HOSTILE);
  equal(await seen.count("img[src=x]"), 0);
  equal(await seen.count("script"), 1);
  await seen.check();
});

test("lock details follow renewals, and ages use the daemon's clock", async ({ client, visit }) => {
  const lock = await client.acquire("a", { ttl: 60_000 });
  const seen = await visit({ before: "{ const now = Date.now; Date.now = () => now() + 3_600_000; }" });
  await seen.shows(ROWS, /^a billing-1 app3, pid 4711 \d+ s$/);
  client.acquire("a").catch(ignoreOutcome);
  await seen.shows("#summary-list dl", /expires in (\d\d s|1 min), unless renewed/);
  await lock.renew(600_000);
  await seen.shows("#summary-list dl", /expires in (9|10) min, unless renewed/);
  await seen.page.click(`${ROWS} button`);
  await seen.shows("#name-body", /Expires in (9 min \d+ s|10 min), unless renewed/);
  await seen.check();
});

for (const colorScheme of ["light", "dark"] as const) {
  test(`passes accessibility checks, ${colorScheme}`, async ({ daemon, client, visit }) => {
    await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
    await client.acquire("invoice/42", { reason: "rebill", ttl: 300_000 });
    other.acquire("invoice/42", { mode: "PR" }).catch(ignoreOutcome);
    const seen = await visit({ colorScheme });
    await seen.shows("#summary-list", "invoice/42");
    await seen.live();
    await seen.checkAccessibility();
    await seen.page.click(`${ROWS} button`);
    await seen.shows("#name-body", "Token");
    await seen.checkAccessibility();
    await seen.page.click("#name-body button");
    await seen.page.click("#break-submit");
    await seen.checkAccessibility();
    await seen.check();
  });
}

test("fits a phone screen", async ({ daemon, client, visit }) => {
  await using other = await connect(daemon.url, { name: "report-7", host: "app1" });
  await client.acquire("a".repeat(200), { reason: "w".repeat(250), ttl: 300_000 });
  other.acquire("a".repeat(200)).catch(ignoreOutcome);
  const seen = await visit({ width: 360, height: 640 });
  await seen.shows("#summary-list", "aaaa");
  const row = await seen.page.locator(ROWS).boundingBox();
  ok(row && row.height < 40, "a lock is a line");
  const width = () => seen.page.evaluate<number>("document.documentElement.scrollWidth");
  equal(await width(), 360);
  await seen.page.click(`${ROWS} button`);
  await seen.page.click("#name-body button");
  await seen.shows("#break-what", "aaaa");
  equal(await width(), 360);
  const box = await seen.page.locator("#break-submit").boundingBox();
  ok(box && box.x >= 0 && box.x + box.width <= 360, "the button is on the screen");
  await seen.page.keyboard.press("Escape");
  await seen.page.keyboard.press("Escape");
  await seen.checkAccessibility();
});

/** Ignores the outcome of a wait that exists only to be displayed. */
function ignoreOutcome(): void {}

/** Presses Tab until the element with `text` has focus, asserting that each focused element is visible. */
async function tabTo({ page }: Visit, text: string): Promise<void> {
  const passed: string[] = [];
  for (let step = 0; step < 30; step++) {
    await page.keyboard.press("Tab");
    const { words, isVisible } = await page.evaluate<{ words: string; isVisible: boolean }>(`(() => {
      const { activeElement: focused } = document;
      const { width, height } = focused.getBoundingClientRect();
      return { words: focused.textContent.trim() || focused.id, isVisible: width > 0 && height > 0 };
    })()`);
    passed.push(words);
    ok(isVisible, `the focus is on what nobody sees: ${passed}`);
    if (words === text) return;
  }
  fail(`the focus never came to ${text}, but to ${passed.join(", ")}`);
}

Deno.test("on load, the web UI shows earlier grants and session states, and no empty Reason column", {
  ignore: !chromium,
}, async () => {
  await using stage = await openFixture();
  await stage.client.acquire("invoice/42");
  const seen = await stage.visit();
  await seen.shows("#feed-rows", "app3 billing-1 acquired invoice/42");
  await seen.shows("#session-rows", "connected");
  equal(await seen.page.locator("th.reason").isVisible(), false);
  await stage.client.acquire("invoice/43", { reason: "rebill" });
  await seen.shows("#lock-rows", "rebill");
  equal(await seen.page.locator("th.reason").isVisible(), true);
});

test("a failed job replaces the green headline until it succeeds", async ({ client, visit }) => {
  await client.once(HOSTILE, { schedule: "@yearly" }, () => fail(`disk full\n${HOSTILE}`)).catch(() => {});
  const tab = await visit({ width: 375, colorScheme: "dark" });
  await tab.shows("#summary", `Job ${HOSTILE} failed`);
  ok(await tab.page.locator("#well").isHidden());
  await tab.shows("#summary .cause", /^AssertionError: disk full$/);
  await tab.page.click("#summary a");
  await tab.shows("#job-rows .details:visible", "failed on app3");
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
  await tab.page.locator("#job-rows button").click();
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
