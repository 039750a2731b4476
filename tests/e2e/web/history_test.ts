// The History view: its rankings, its age, and who held a lock at a given time.
import { doesNotMatch, equal, match } from "node:assert/strict";
import type { Client } from "../../../mod.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { pause } from "../../support/eventually.ts";
import { browserTests } from "./fixture.ts";

const test = browserTests();
const TIME = String.raw`\d\d:\d\d:\d\d`;

/** Has `waiters` wait for about `ms`. */
async function contend(holder: Client, name: string, ms: number, waiters: readonly Client[]): Promise<void> {
  const lock = await holder.acquire(name);
  const waits = waiters.map((waiter) => waiter.request(name, () => {}));
  await pause(ms);
  await lock.release();
  await Promise.all(waits);
}

/** Leaves `ledger` with the longest wait, and ten names that have more time waited. */
async function hideLongestWait(holder: Client, waiters: readonly Client[]): Promise<void> {
  await Promise.all([
    contend(holder, "ledger", 1_500, waiters.slice(0, 1)),
    ...[..."abcdefghij"].map((name) => contend(holder, name, 600, waiters)),
  ]);
  await holder.request("ledger", () => {});
}

const rangeOf = (from: number, to: number) =>
  `#view=history&name=ledger&from=${new Date(from).toISOString()}&to=${new Date(to).toISOString()}`;

test("[P-218] a ranking can be sorted, says what it omits, and leads to the entry", async (fixture) => {
  const { daemon, client, open, visit } = fixture;
  await hideLongestWait(client, await Promise.all(["report", "b", "c", "d", "e"].map(open)));
  const tab = await visit({ hash: "#view=history" });
  await tab.shows("#top-more", "Only the first 10 names by time waited are shown.");
  doesNotMatch(await tab.text("#top-rows"), /ledger/);
  await tab.page.selectOption("#top-sort", "longestWait");
  await tab.shows("#top-rows", /^ledger /);
  await tab.page.click("#top-rows tr:first-child td:nth-child(3) a");
  await tab.shows("#history-notes", /^Only waits of at least \d\.\d\ss are shown\. Show all$/);
  equal(await tab.count("#entry-rows tr"), 1);
  await tab.shows("#entry-rows", /ledger report /);
  await tab.check();
  await tab.page.click("#history-notes >> text=Show all");
  await tab.shows("#entry-count", /^3$/);

  const top = await runCommand(daemon.url, ["top", "--sort", "longest-wait", "--limit", "1"]);
  match(top.output, /\nledger /);
  match(top.errors, /first 1 names by longest-wait/);
  const [, waited] = top.errors.match(/distrilock history 'ledger' --min-wait (\d+ms)/)!;
  const { output } = await runCommand(daemon.url, ["history", "ledger", "--min-wait", waited!]);
  match(output, /^REQUESTED.*\n.* report@app1.*\n$/);
  equal((await client.history({ minHold: 1_400 })).entries.map(({ name }) => name).join(), "ledger");
  equal((await runCommand(daemon.url, ["top", "--sort", "name"])).code, 64);
});

test("the history shows its age, and can be refreshed", async ({ client, visit }) => {
  const lock = await client.acquire("ledger");
  const tab = await visit({ hash: "#view=history" });
  await tab.shows("#entry-rows", new RegExp(`still held as of ${TIME}$`));
  await lock.release();
  await tab.shows("#history-age", new RegExp(`^As of ${TIME}, [2-9]\\ss ago\\.$`));
  await tab.page.click("#history-refresh");
  await tab.shows("#entry-rows", /released/);
  await tab.check();
});

test("each holder in a range has its times, and a lock without one was free", async (fixture) => {
  const { daemon, client, open, visit } = fixture;
  const startMs = Date.now();
  await client.request("ledger", () => {});
  await pause(50);
  const freeMs = Date.now();
  await pause(50);
  await (await open("report")).acquire("ledger");
  const tab = await visit({ hash: rangeOf(startMs, Date.now() + 10) });
  await tab.shows(
    "#history-notes",
    new RegExp(
      `^shop at app1 held ledger .* from ${TIME} to ${TIME}\\. report at app1 has held .* since ${TIME}\\.$`,
    ),
  );
  await (await visit({ hash: rangeOf(freeMs, freeMs + 1) })).shows("#history-notes", /^ledger was free/);
  const time = new Date(freeMs).toISOString();
  const { errors } = await runCommand(daemon.url, ["history", "ledger", "--since", time, "--until", time]);
  match(errors, /"ledger" was free/);
});

test("a part of a name finds the names that contain it (U9)", async ({ client, visit }) => {
  for (const name of ["deploy", "ledger"]) await (await client.acquire(name)).release();
  const tab = await visit({ hash: "#view=history&name=dep" });
  await tab.shows("#entry-rows", /^(?!.*ledger).*deploy/);
  await tab.shows("#history-notes", "Showing the names that contain it.");
});
