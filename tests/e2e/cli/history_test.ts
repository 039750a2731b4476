// Investigating an incident with the CLI and the web UI, and the history of a cluster on real etcd.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { eventually } from "../../support/eventually.ts";
import { type Incident, simulateIncident } from "../../support/faults/incident.ts";
import { openBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { chromium, Visit } from "../web/visit.ts";

Deno.test("[smoke:history] [P-135] an incident can be investigated after a crash", async (test) => {
  await using incident = await simulateIncident(100);
  await test.step("with the CLI", () => investigateWithCli(incident));
  await test.step({ name: "with the web UI", ignore: !chromium, fn: () => investigateInBrowser(incident) });
});

async function investigateWithCli({ daemon, convoyMs, brokenToken }: Incident): Promise<void> {
  const run = (...args: string[]) => runCommand(daemon.url, args, { environment: { TZ: "Asia/Kolkata" } });
  match((await run("top")).output, /\nledger\/eu +\S+ +\S+ +9 +1 +2 .*\norder\/\* .* 120 /);
  const localTime = new Date(convoyMs).toLocaleTimeString("sv", { timeZone: "Asia/Kolkata" });
  match(
    (await run("history", "ledger/eu", "--at", localTime)).output,
    /billing@app1\S+ +\S+s +export@batch1/,
  );
  match(
    (await run("history", "ledger/eu", `--token=${brokenToken}`)).output,
    /reconcile@batch1.* broken by anna@laptop/,
  );
  const { output } = await run("history", "ledger/eu", "--since=5m");
  match(output, /import@batch2.* client disconnected[^]*before it failed[^]*started serving/);
  equal(output.match(/reports@app1/g)?.length, 1, "the hold that survived the crash is one entry");
  match((await run("explain", "ledger/eu")).output, /last held by reports@app1.*released/);
  equal(JSON.parse((await run("history", "order/4100", "-o", "json")).output).entries.length, 1);
  equal((await run("history", "--at", "25:00")).code, 64);
}

async function investigateInBrowser({ daemon }: Incident): Promise<void> {
  await using browser = await openBrowser(chromium!);
  const tab = await Visit.open(browser, daemon.httpPort);
  await tab.shows("#feed-rows", "reports released ledger/eu");
  await tab.shows("#recent", /2 locks lost.*crashed/);
  await tab.page.click("#views >> text=History");
  await tab.page.click("#top-rows >> text=ledger/eu");
  await tab.shows("#entry-count", /^10$/);
  const counts = [".lane", ".mark.lost", ".mark.failed", ".outage"].map((part) =>
    tab.count(`#timeline ${part}`)
  );
  deepEqual(await Promise.all(counts), [8, 2, 1, 1]);
  await tab.page.locator("#timeline .mark.lost").last().hover();
  await tab.shows("#timeline-caption", /reconcile at batch1.*broken by anna/);
  await tab.checkAccessibility();

  const { x, y, width } = (await tab.page.locator("#timeline .bar.hold").first().boundingBox())!;
  await tab.page.mouse.move(x, y);
  await tab.page.mouse.down();
  await tab.page.mouse.move(x + 0.95 * width, y);
  await tab.page.mouse.up();
  await tab.shows("#entry-count", /^5, holders first$/);
  await tab.check();

  const { hash } = new URL(tab.page.url());
  const phone = await Visit.open(browser, daemon.httpPort, { hash, width: 375, colorScheme: "dark" });
  await phone.shows("#entry-count", /^5, holders first$/);
  equal(await phone.page.evaluate("document.documentElement.scrollWidth"), 375);
  await phone.checkAccessibility();
}

Deno.test("[P-135] a cluster's history spans a failover, and names a daemon that is down", {
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using etcd = await EtcdCluster.start({ members: 1 });
  using directory = temporaryDirectory();
  const start = (name: string) =>
    startDaemonProcess({
      directory: directory.path,
      flags: ["--etcd", etcd.urls, `--server-name=${name}`, `--history-directory=${directory.path}/${name}`],
    });
  await using one = await start("one");
  await using two = await start("two");
  await using client = await connect(two.url, { grace: "1m" });
  await client.request("before", () => {});
  const lock = await client.acquire("across");
  const { granted } = (await client.history({ name: "across" })).entries[0]!;
  one.kill("SIGKILL");
  await lock.release();
  const partial = await client.history();
  deepEqual(partial.entries.map(({ name }) => name), ["across"]);
  match(partial.gaps[0]!.message, /server one are missing/);

  await using restarted = await start("one");
  await using reader = await connect(restarted.url);
  await eventually(
    "the standby contributes its entries",
    async () => (await reader.history()).periods[0]?.state !== "unknown",
  );
  const { entries, periods } = await reader.history();
  deepEqual(entries.map(({ name, outcome }) => `${name} ${outcome}`), ["before released", "across released"]);
  equal(entries[1]!.granted, granted);
  const atGrant = await reader.history({ name: "across", since: granted, until: granted });
  deepEqual(atGrant.entries, [entries[1]], "a time before the failover finds the whole hold");
  match((await reader.history()).gaps[0]!.message, /one crashed/);
  deepEqual(periods.map(({ server, state }) => `${server} ${state}`), ["one crashed", "two running"]);
  ok((await reader.top()).names.every(({ grants }) => grants === 1), "a restored lock is not counted again");
});

Deno.test("a daemon serves locks although its history cannot start", async () => {
  // The bundle does not read its worker from that folder.
  const main = `${import.meta.dirname}/../../../server/main.ts`;
  await using daemon = await startDaemonProcess({ main, permissions: ["--deny-read=server/history"] });
  await eventually(
    "the daemon logs a warning",
    () => daemon.log.some(({ event }) => event === "history.failed"),
  );
  await using client = await connect(daemon.url);
  await client.request("a", () => {});
  match((await client.history()).gaps[0]!.message, /cannot read its history/);
});

Deno.test("the history pauses on an almost full disk, and then records the current holders", {
  ignore: Deno.uid() !== 0,
}, async () => {
  using directory = temporaryDirectory();
  const mount = 'mount -t tmpfs -o size=24m tmpfs "$0" && fallocate -l 20m "$0/ballast" && exec "$@"';
  const through = ["unshare", "--mount", "sh", "-c", mount, directory.path];
  await using daemon = await startDaemonProcess({
    directory: directory.path,
    flags: ["--force"],
    permissions: ["-A"],
    through,
  });
  await using client = await connect(daemon.url);
  await client.acquire("deploy");
  const { entries, gaps } = await client.history();
  deepEqual(entries, []);
  match(gaps[0]!.message, /could not be written/);
  Deno.removeSync(`/proc/${daemon.pid}/root${directory.path}/ballast`);
  equal((await client.history()).entries[0]?.outcome, "held");
});

Deno.test("[P-134] a lease that is released just before a crash is never shown beside its successor", async () => {
  using directory = temporaryDirectory();
  const start = () => startDaemonProcess({ directory: directory.path, permissions: ["-A"] });
  await using first = await start();
  await using holder = await connect(first.url);
  const lease = await holder.lease("deploy", { ttl: "1h" });
  await holder.history();
  await lease.release();
  first.kill("SIGKILL");
  await first.status;
  await using second = await start();
  await using successor = await connect(second.url, { name: "successor" });
  await successor.lease("deploy", { ttl: "1h" });

  const now = await runCommand(second.url, ["history", "deploy", "--at", "1ms", "-o", "jsonl"]);
  equal(now.output.trim().split("\n").length, 1);
  const { output, errors } = await runCommand(second.url, ["history", "deploy"]);
  match(output, /lease .* (unknown after a server failure|released)\n[^]*lease .*successor.* still held/);
  match(errors, /Incomplete from .* crashed or was replaced/);
  match((await runCommand(second.url, ["who", "deploy"])).output, /KIND .* LAST USED\ndeploy +lease +held/);
  match((await runCommand(second.url, ["history", "--overview"])).output, /HOLDS +WAITS +FAILURES +LOSSES\n/);
  for (const filter of ["--client=successor", "--token=1", "--at=1ms", "--notable"]) {
    const { errors } = await runCommand(second.url, ["history", "--overview", filter]);
    match(errors, new RegExp(`Cannot combine --overview with ${filter.split("=")[0]}\\.`));
  }
  match((await runCommand(second.url, ["sessions"])).output, / lease +\d/);

  equal((await runCommand(second.url, ["lock", "slow", "--max-hold=2s", "--", "sleep", "10"])).code, 76);
  match((await runCommand(second.url, ["history", "slow"])).output, /timed out at maxHold/);
});
