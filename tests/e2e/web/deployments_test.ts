// The web UI on PostgreSQL, over TLS, and with a history that is days old.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { openHistory } from "../../../server/history/open.ts";
import { SYSTEM_CLOCK } from "../../../server/runtime/clock.ts";
import { openBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { hasOpenssl, startTlsDaemon } from "../../support/daemon/certificates.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, pause } from "../../support/eventually.ts";
import { startOnPostgres } from "../../support/postgres/daemons.ts";
import { NO_POSTGRES, PostgresServer } from "../../support/postgres/server.ts";
import { chromium, Visit } from "./visit.ts";

const DAY_MS = 86_400_000;

/** Breaks the only lock, which is named `ledger`, and finds that break in the history. */
async function breakLedger(tab: Visit): Promise<void> {
  await tab.page.click("#lock-rows button");
  await tab.page.click("#name-body button");
  await tab.page.fill("#break-name", "ledger");
  await tab.page.fill("#break-reason", "hung");
  await tab.page.click("#break-submit");
  await tab.shows("#name-outcome", "Broke 1 lock on ledger");
  await tab.page.click("#name-history");
  await tab.shows("#entry-rows", /ledger .* broken by .* \(hung\)/);
}

Deno.test("web UI: a standby on PostgreSQL shows and breaks a lock, and reports the database's outage", {
  ignore: chromium === undefined || NO_POSTGRES !== undefined,
}, async () => {
  await using postgres = await PostgresServer.create();
  await using active = await startOnPostgres(postgres.url, "--server-name=lock1");
  await using client = await connect(active.url, { grace: 0 });
  const lock = await client.acquire("ledger");
  await using standby = await startOnPostgres(postgres.url, "--server-name=lock2");
  await using browser = await openBrowser(chromium!);
  const tab = await Visit.open(browser, standby.httpPort);
  await breakLedger(tab);
  await eventually("the holder is notified", () => lock.signal.aborted);
  await tab.page.click("[data-link=server]");
  await tab.shows("#health", /lock1 active .*lock2 standby .*PostgreSQL server .* primary/);
  await tab.page.click("[data-link=locks]");
  await tab.page.waitForSelector("#well");
  await postgres.stop();
  await tab.shows("#state", /Store down|Not live/);
  equal(await tab.page.isVisible("#well"), false);
  await tab.check();
});

Deno.test("web UI: works over TLS", { ignore: chromium === undefined || !hasOpenssl() }, async () => {
  await using daemon = await startTlsDaemon();
  await using client = await connect(daemon.url, { ca: daemon.ca });
  await using browser = await openBrowser(chromium!);
  // Chromium cannot be given the test's CA.
  const context = await browser.browser()!.newContext({ ignoreHTTPSErrors: true });
  const tab = await Visit.open(context, daemon.httpPort, { scheme: "https" });
  await tab.shows("#first-command", `https://127.0.0.1:${daemon.httpPort}/v1/locks`);
  await client.acquire("ledger");
  await breakLedger(tab);
  await tab.check();
});

Deno.test("web UI: a history that is days old has dates, also for a hold that ends after midnight", {
  ignore: chromium === undefined,
}, async () => {
  using directory = temporaryDirectory();
  const midnight = new Date(Date.now() - 3 * DAY_MS);
  midnight.setHours(0, 0, 0, 0);
  {
    const offsetMs = midnight.getTime() - 3_000 - Date.now();
    const clock = { ...SYSTEM_CLOCK, wallMs: () => SYSTEM_CLOCK.wallMs() + offsetMs };
    await using earlier = await startDaemon({
      directory: directory.path,
      requires: "one server",
      openHistory,
      clock,
    });
    await using client = await connect(earlier.url, { name: "nightly", host: "app1" });
    const lock = await client.acquire("ledger");
    ok(clock.wallMs() < midnight.getTime(), "the hold starts before midnight");
    await pause(midnight.getTime() + 1_000 - clock.wallMs());
    await lock.release();
  }
  await using daemon = await startDaemon({ directory: directory.path, requires: "one server", openHistory });
  await using browser = await openBrowser(chromium!);
  const [before, after] = [-1, 1].map((ms) => new Date(midnight.getTime() + ms).toLocaleDateString("sv"));
  const tab = await Visit.open(browser, daemon.httpPort, { hash: "#view=history" });
  await tab.shows("#history-notes", "No holds or waits match");
  await tab.page.selectOption("#history-last", "7d");
  await tab.shows(
    "#entry-rows",
    new RegExp(`^23:59:\\d\\d ${before} ledger nightly .* released ${after} 00:00:\\d\\d$`),
  );
  await tab.page.fill("#history-from", `${after}T00:00`);
  await tab.page.fill("#history-to", `${after}T00:00`);
  await tab.page.click("#history-form [type=submit]");
  await tab.shows("#history-notes", new RegExp(`^nightly at app1 held ledger .* from ${before} 23:59:`));
  await tab.check();
});
