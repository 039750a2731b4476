// What the history, the log and the metrics say after a real PostgreSQL has failed over.
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { type Client, connect } from "../../../../client/mod.ts";
import { openBrowser } from "../../../clients/typescript/runtimes/browser.ts";
import { runCommand } from "../../../support/daemon/command.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { eventually, pause } from "../../../support/eventually.ts";
import {
  FAILOVER_MS,
  startOnPostgres,
  startService,
  untilGranting,
  untilGuarded,
  untilLogged,
  untilLost,
} from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { NO_POSTGRES } from "../../../support/postgres/server.ts";
import { chromium, Visit } from "../../web/visit.ts";

const ignore = NO_POSTGRES !== undefined;

/** Waits until the earlier periods have been loaded. */
function historyOf(client: Client, query: Parameters<Client["history"]>[0]) {
  return eventually("the history is loaded", async () => {
    const page = await client.history(query);
    return !/still being loaded|not been written|missing from the database/.test(JSON.stringify(page.gaps)) &&
      page;
  }, FAILOVER_MS);
}

/** Replaces the primary, and returns a time at which there was none. */
async function failOver(pair: PostgresPair): Promise<number> {
  await pair.primary.stop();
  await pause(500);
  const outageMs = Date.now();
  await pause(2_500);
  await pair.promote();
  return outageMs;
}

Deno.test(
  "[P-215] the history names a failover, and a hold that outlasts it is one hold",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    await using daemon = await startOnPostgres(pair.url);
    await untilGuarded(pair.primary);
    await using client = await connect(daemon.url);
    await using lock = await client.acquire("ledger");
    await historyOf(client, { name: "ledger" });
    const outageMs = await failOver(pair);
    await untilGranting(daemon);

    const { entries, periods } = await historyOf(client, { name: "ledger" });
    deepEqual(entries.map(({ token, outcome }) => [token, outcome]), [[lock.token, "held"]]);
    deepEqual(periods.map(({ cause }) => cause), ["failover", undefined]);
    deepEqual(
      (await historyOf(client, { name: "ledger", since: outageMs, until: outageMs })).entries
        .map(({ token, outcome }) => [token, outcome]),
      [[lock.token, "held"]],
    );
    const { output, errors } = await runCommand(daemon.url, ["history", "ledger"]);
    match(output, /interrupted by a database failover/);
    match(errors, /The database failed over/);
    doesNotMatch(output + errors, /crashed|before it failed/);
  },
);

Deno.test("[P-216] the locks that a failover ends count as losses", { ignore }, async (test) => {
  await using service = await startService();
  const { pair, active, standby } = service;
  await using holder = await connect(active.url);
  const lock = await holder.acquire("ledger/session");
  const rest = new RestPeer(active);
  const lease = await rest.acquire({ name: "ledger/lease", ttl: 600_000 });
  await historyOf(holder, { name: "ledger/*" });
  // A standby that does not respond prevents the proof that nothing was lost.
  standby.kill("SIGSTOP");
  const outageMs = await failOver(pair);
  await untilLost(lock);
  const warnedMs = Date.now();

  await using client = await connect(active.url);
  for (const [name, { token }] of [["ledger/session", lock], ["ledger/lease", lease]] as const) {
    const { entries } = await historyOf(client, { name, since: outageMs, until: outageMs });
    deepEqual(entries.map(({ token, outcome, why }) => [token, outcome, why]), [
      [token, "revoked", "after a failover of the database"],
    ]);
    ok(entries[0]!.ended! > outageMs && entries[0]!.ended! <= warnedMs);
    equal((await untilLogged([active], new RegExp(`"lock.lost".*"${name}"`))).token, token);
  }
  const { names } = await client.top({ name: "ledger/*" });
  deepEqual(names.map(({ grants, losses }) => [grants, losses]), [[1, 1], [1, 1]]);
  const { buckets } = await client.overview({ name: "ledger/*" });
  equal(buckets.reduce((sum, { losses }) => sum + losses, 0), 2);
  const metrics = await (await fetch(`http://127.0.0.1:${active.httpPort}/metrics`)).text();
  equal(metrics.match(/^distrilock_losses_total\{.*reason="store".*\} 1$/gm)?.length, 2);

  await test.step({
    name: "in the web UI",
    ignore: chromium === undefined,
    async fn() {
      await using browser = await openBrowser(chromium!);
      const tab = await Visit.open(browser, active.httpPort, { hash: "#view=history&name=ledger/*" });
      await tab.shows("#timeline-outages", /^The database failed over shortly after /);
      await tab.shows("#entry-rows", /revoked \(after a failover of the database\)/);
      await tab.shows("#recent-text", /2 locks lost, and the database failed over\.$/);
    },
  });
});
