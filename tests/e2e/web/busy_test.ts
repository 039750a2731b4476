// The web UI on a busy server: kinds of locks, losses among many holds, and the overview.
import { deepEqual, doesNotMatch, equal, ok } from "node:assert/strict";
import type { Client } from "../../../mod.ts";
import { STUCK_MS } from "../../../server/lock/blocking/blockages.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { eventually, pause } from "../../support/eventually.ts";
import { browserTests, PHONE } from "./fixture.ts";

const test = browserTests();

async function loseLock(client: Client, name: string): Promise<void> {
  const { token } = await client.acquire(name);
  await client.break(name, { token, reason: "stuck" });
}

/** Holds `count` different locks at the same time. */
async function holdMany(client: Client, count: number, ms: number, prefix = "order"): Promise<void> {
  await Promise.all(
    Array.from({ length: count }, (_, at) => client.request(`${prefix}/${at}`, () => pause(ms))),
  );
}

test("a loss stays visible after 1,100 slow holds", async ({ client, visit }) => {
  await loseLock(client, "ledger");
  await holdMany(client, 1_100, 1_200);
  const tab = await visit();
  await tab.shows("#recent", "In the last hour: 1 lock lost.");
  await tab.page.click("#recent a");
  await tab.shows("#entry-rows tr", /ledger .* broken by shop/);
  await tab.page.click("#history-notable");
  await tab.shows("#entry-count", /^501\+, failures first$/);
  await tab.shows("#entry-rows tr", /ledger .* broken by shop/);
  await tab.check();
});

test("failed jobs and failed waits are listed before later healthy holds", async ({ client, open, visit }) => {
  await loseLock(client, "ledger");
  await client.once("nightly", { every: "1d" }, () => Promise.reject(new Error("disk full"))).catch(() => {});
  await client.acquire("account");
  await (await open("payments")).acquire("account", { wait: "100ms" }).catch(() => {});
  await holdMany(client, 30, 1_200);
  const failuresFirst =
    /^\S+ \S+ ledger .* broken .* nightly .* failed .* account payments .* timed out .* order/;
  const notable = await visit({ hash: "#view=history&notable=1" });
  await notable.shows("#entry-rows", failuresFirst);
  await holdMany(client, 600, 0);
  const all = await visit({ hash: "#view=history" });
  await all.shows("#entry-rows", failuresFirst);
  await all.shows("#entry-count", "failures first");
});

test("5,000 locks are one screen of overview, which zooms in to the timeline", async ({ client, visit }) => {
  await loseLock(client, "ledger");
  await pause(1_000);
  // At a higher rate, the history would drop entries.
  for (let round = 0; round < 10; round++) await holdMany(client, 500, 500, `order/${round}`);
  const phone = await visit({ ...PHONE, hash: "#view=history", colorScheme: "dark" });
  await phone.shows("#overview", "Holds 5,001 Waits 0 Failures 0 Losses 1");
  const size =
    "[document.documentElement.scrollWidth, document.querySelector('main').getBoundingClientRect().bottom]";
  const [width, height] = await phone.page.evaluate<[number, number]>(size);
  equal(width, PHONE.width);
  ok(height <= PHONE.height + 100, `the page is ${height} px high`);
  const chart = (await phone.page.locator("#overview").boundingBox())!;
  ok(chart.y + chart.height <= PHONE.height, "the overview needs no scrolling");
  equal(await phone.text("#history-notes"), "");
  const first = (await phone.page.locator("#overview .column").first().boundingBox())!;
  ok(first.x < chart.x + chart.width / 2, "the range fits the data");
  await phone.checkAccessibility();
  // A tap beside the columns still zooms in on the nearest.
  await phone.page.mouse.click(chart.x + 5, chart.y + 50);
  await eventually("the range is narrower", () => phone.page.url().includes("from="));
  const route = new URLSearchParams(new URL(phone.page.url()).hash.slice(1));
  ok(Date.now() - Date.parse(route.get("from")!) < 3_600_000);

  const tab = await visit({ hash: "#view=history" });
  await tab.shows("#timeline-kind", "Overview");
  await tab.page.focus("#overview");
  for (let zooms = 0; await tab.text("#timeline-kind") === "Overview"; zooms++) {
    ok(zooms < 4, "a few steps lead to the timeline");
    const range = await tab.text("#timeline-range");
    await tab.page.keyboard.press("End");
    await tab.page.keyboard.press("Home");
    await tab.page.keyboard.press("Enter");
    await eventually("the range changes", async () => await tab.text("#timeline-range") !== range);
  }
  await tab.shows("#entry-rows", /ledger .* broken by shop/);
  equal(await tab.count("#timeline .mark.lost"), 1);
  equal(await tab.page.evaluate("document.activeElement.id"), "history-zoom-out");
  await tab.check();
});

test("the event feed starts with a recent loss of a lock that was acquired long before", async ({ client, visit }) => {
  const { token } = await client.acquire("ledger");
  await holdMany(client, 50, 0);
  await pause(20);
  await client.break("ledger", { token, reason: "stuck" });
  await loseLock(client, "schema");
  const tab = await visit();
  await tab.shows("#feed-rows", /lost schema .* lost ledger .* released order/);
  equal(await tab.count("#feed-rows [data-event=lost]"), 2);
});

test("gaps are marked on the overview, and share one warning", async ({ client, visit }) => {
  await holdMany(client, 600, 0);
  const before = `{
    const real = fetch;
    const gaps = [3, 6, 9].map((hours) => Date.now() - hours * 3_600_000)
      .map((from) => ({ from, to: from + 1, message: "Lost." }));
    globalThis.fetch = async (url, options) =>
      ["/v1/overview", "/v1/history"].includes(url.pathname)
        ? Response.json({ ...await (await real(url, options)).json(), gaps })
        : await real(url, options);
  }`;
  const tab = await visit({ hash: "#view=history", before });
  await tab.shows("#history-notes", /^3 incomplete periods$/);
  equal(await tab.count("#timeline .gap"), 3);
});

test("standbys and waits for a job raise no alarm", async ({ daemon, client, open, visit }) => {
  const stop = new AbortController();
  const untilAborted = (signal: AbortSignal) =>
    new Promise<void>((resolve) => signal.addEventListener("abort", () => resolve()));
  const running = [client, await open("second"), await open("third")].flatMap((each) => [
    each.lead("scheduler", { signal: stop.signal }, (term) => untilAborted(term.signal)),
    each.once("nightly", { every: "1d" }, () => untilAborted(stop.signal)),
  ]);
  try {
    const tab = await visit();
    await pause(STUCK_MS + 1_500);
    await tab.shows("#lock-rows", /^nightly job .* 2 standbys scheduler leader .* 2 standbys$/);
    await tab.shows("#summary", /^No stuck requests 2 locks held, no waiters\.$/);
    await tab.shows("#numbers [data-field=waiting]", /^Waiting 0$/);
    doesNotMatch(await tab.page.title(), /stuck/);
    equal((await new RestPeer(daemon).request("GET /v1/statistics")).body.current.waiters, 0);
    await tab.page.click("#views >> text=History");
    await tab.shows("#entry-rows", "as a standby");
    const counts = [".bar.standby", ".bar.wait", ".mark"].map((part) => tab.count(`#timeline ${part}`));
    deepEqual(await Promise.all(counts), [4, 0, 0]);
    await tab.page.click("#views >> text=Locks");
    client.acquire("scheduler", { signal: stop.signal }).catch(() => {});
    await tab.shows("#summary-list", /blocks 1 request .* kind leader/);
  } finally {
    stop.abort();
    await Promise.all(running);
  }
});

test("a job's runs have the history's time format, and link to the history", async ({ client, visit }) => {
  await client.once("nightly", { every: "1d" }, () => {});
  await client.acquire("other");
  const tab = await visit({ hash: "#view=jobs&job=nightly" });
  await tab.shows("#job-rows .details li", /^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d: succeeded on app1/);
  await tab.page.click("#job-rows .details >> text=History");
  await tab.shows("#entry-rows", "nightly job");
  doesNotMatch(await tab.text("#entry-rows"), /other/);
  await tab.check();
});

test("a lease shows its last user and its creator, and is never connected", async ({ client, open, visit }) => {
  const { key, token } = await client.lease("export", { ttl: "1h" });
  const worker = await open("worker");
  await worker.restoreLease("export", key);
  const tab = await visit({ hash: "#lock=export" });
  await tab.shows("#name-body", /worker .* Kind lease, last used at [\d:]+, created by shop at app1/);
  await tab.page.keyboard.press("Escape");
  await tab.shows("#lock-rows", /^export lease worker/);
  await tab.page.click("#views >> text=Server");
  await tab.shows("#sessions-count", /^3$/);
  equal((await tab.text("#session-rows")).match(/connected/g)?.length, 2);
  equal(await tab.text("#session-rows [data-state=lease]"), "lease");
  await client.break("export", { token, reason: "dead" });
  await tab.page.click("#views >> text=History");
  await tab.shows("#entry-rows", /export lease, created by shop at app1 worker .* broken/);
});

test("[P-170] the search takes patterns, and links to the history escape names", async ({ client, visit }) => {
  for (const name of ["p*", "pay", "top/p"]) await client.acquire(name);
  const tab = await visit();
  for (const [search, count] of [["p*", 2], ["p\\*", 1], ["p", 3], ["p/*", 0]] as const) {
    await tab.page.fill("#search", search);
    await tab.shows("#locks-count", new RegExp(`^${count} of 3$`));
  }
  for (const link of ["#name-history", "#entry-rows >> text=p*", "#top-rows >> text=p\\*"]) {
    const other = await visit({ hash: link === "#name-history" ? "#lock=p*" : "#view=history" });
    await other.page.click(link);
    await other.shows("#entry-count", /^1$/);
    await other.page.close();
  }
  await tab.check();
});

test("a semaphore's slots are legible on a phone, and grants count at once", async ({ client, visit }) => {
  for (let count = 0; count < 5; count++) await client.acquire("build", { slots: 5 });
  const tab = await visit(PHONE);
  await tab.shows("#lock-rows", "5 of 5 slots");
  equal(await tab.page.$eval("#lock-rows .holder", (cell) => cell.scrollWidth - cell.clientWidth), 0);
  await tab.shows("#numbers [data-field=grants]", /\d$/);
  equal(await tab.text("#numbers [data-field=grants]"), "Grants/min 5");
});
