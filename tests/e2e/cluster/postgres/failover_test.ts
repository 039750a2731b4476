// No failover of a real PostgreSQL goes unnoticed [P-176].
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { runCommand } from "../../../support/daemon/command.ts";
import { eventually } from "../../../support/eventually.ts";
import {
  connectToAll,
  FAILOVER_MS,
  LOSSLESS,
  recoveriesOf,
  startOnPostgres,
  tryToTake,
  untilGranting,
  untilGuarded,
  untilLogged,
  untilLost,
} from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { NO_POSTGRES } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined;
const RECOVERY = /"store.recovery"/;

Deno.test(
  "[smoke:postgres] a lossless failover keeps every lock, although the former primary shows later commits",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: true });
    await using first = await startOnPostgres(pair.url, LOSSLESS);
    await using second = await startOnPostgres(pair.url, LOSSLESS);
    await using client = await connectToAll([first, second]);
    await using lock = await client.acquire("a");
    await pair.stopReplication();
    const unreplicated = client.acquire("b");
    let isGranted = false;
    unreplicated.then(() => isGranted = true);
    let cancelled = 0;
    await eventually("commits are cancelled", async () => {
      cancelled += (await pair.primary.query(
        "select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'",
      )).length;
      return cancelled >= 10;
    });
    ok(!isGranted, "nothing is granted without the replica");

    await pair.promote();
    await untilLogged([first, second], /accepts writes too/);
    await pair.other.crash();
    await using _granted = await unreplicated;
    ok(await lock.verify());
    deepEqual([await tryToTake(second, "a"), await tryToTake(second, "b")], [423, 423]);
    deepEqual(recoveriesOf(first, second), []);
  },
);

Deno.test(
  "[smoke:postgres] an asynchronous failover pauses the grants, although every daemon has restarted",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    await using daemon = await startOnPostgres(pair.url);
    await pair.rejoin();
    await pair.stopReplication();
    await using client = await connect(daemon.url);
    const lock = await client.acquire("a");
    daemon.kill("SIGKILL");
    await pair.primary.crash();
    await pair.promote();
    // The head lacks the option, so this daemon's does not count.
    await daemon.restart(["--postgres", pair.url, LOSSLESS]);
    equal((await untilLogged([daemon], RECOVERY)).cause, "failover");
    equal(await tryToTake(daemon, "a"), 503);
    await untilLost(lock);
    match((await runCommand(daemon.url, ["status"])).output, /after a failover of the database/);
    await endPause(daemon.url);
    ok(await client.request("a", ({ token }) => token) > lock.token);
  },
);

Deno.test(
  "a daemon that was deposed in the lost commits does not keep serving its locks",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: true });
    await using survivor = await startOnPostgres(pair.url);
    await using client = await connect(survivor.url);
    const lock = await client.acquire("a");
    survivor.kill("SIGSTOP");
    await using successor = await startOnPostgres(pair.url);
    await pair.stopReplication();
    await pair.primary.configure({ synchronous_standby_names: "" });
    await untilGranting(successor);
    equal(
      (await runCommand(successor.url, ["break", "a", "--token", `${lock.token}`, "--reason=test"])).code,
      0,
    );
    equal(await tryToTake(successor, "a"), 201);
    successor.kill("SIGKILL");
    await pair.primary.crash();
    await pair.promote();
    survivor.kill("SIGCONT");
    equal((await untilLogged([survivor], RECOVERY)).cause, "failover");
    await untilLost(lock);
  },
);

Deno.test("a daemon notices a failover that was wrongly declared lossless", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using daemon = await startOnPostgres(pair.url, LOSSLESS);
  await pair.rejoin();
  await pair.stopReplication();
  equal(await tryToTake(daemon, "a"), 201);
  await pair.primary.crash();
  await pair.promote();
  await untilLogged([daemon], RECOVERY);
  deepEqual([await tryToTake(daemon, "a"), await tryToTake(daemon, "b")], [423, 503]);
});

Deno.test("a daemon refuses a former primary that has returned, until a repair", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using daemon = await startOnPostgres(pair.url);
  await untilGuarded(pair.primary);
  await pair.primary.stop();
  await pair.promote();
  await untilGranting(daemon);
  equal(await tryToTake(daemon, "a"), 201);
  await pair.primary.crash();
  await pair.other.start();
  await untilLogged([daemon], /has seen being replaced.*repair --rolled-back/);
  equal(await tryToTake(daemon, "a"), 503);

  equal((await runCommand("", ["repair", "--rolled-back", "--postgres", pair.url])).code, 0);
  await eventually("a recovery", () => recoveriesOf(daemon).length > 0, FAILOVER_MS);
  equal(await tryToTake(daemon, "b"), 503);
  await endPause(daemon.url);
  await untilGranting(daemon);
});
