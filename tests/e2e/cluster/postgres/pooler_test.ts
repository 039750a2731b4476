// A connection to a pooler outlives the server behind it [P-176].
import { deepEqual, equal } from "node:assert/strict";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { pause } from "../../../support/eventually.ts";
import {
  connectToAll,
  openCalls,
  recoveriesOf,
  startOnPostgres,
  tryToTake,
  untilGranting,
  untilGuarded,
} from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { PGBOUNCER, startPgBouncer } from "../../../support/postgres/pgbouncer.ts";
import { NO_POSTGRES, PostgresServer, urlOf } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined || PGBOUNCER === undefined;
const DAILY = { every: "24h" };

Deno.test("two poolers still count as one server after it has restarted", { ignore }, async () => {
  await using server = await PostgresServer.create();
  await using first = await startPgBouncer(server);
  await using second = await startPgBouncer(server);
  using calls = openCalls(urlOf([first, second]));
  await calls.checkSolePrimary();
  await first.whilePaused(() => second.whilePaused(() => server.stop().then(() => server.start())));
  await calls.checkSolePrimary();
});

Deno.test("a restart behind a paused pooler does not prevent a later failover", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using onPrimary = await startPgBouncer(pair.primary);
  await using onReplica = await startPgBouncer(pair.other);
  const url = urlOf([onPrimary, onReplica]);
  await using active = await startOnPostgres(url);
  await using standby = await startOnPostgres(url);
  await untilGuarded(pair.primary, 1);
  await onPrimary.whilePaused(() => pair.primary.stop().then(() => pair.primary.start()));
  await untilGranting(standby);
  // The active server looks for other primaries every 3 s.
  await pause(4_000);
  await pair.stopReplication();
  await using client = await connectToAll([active, standby]);
  await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
  equal((await client.once("job", DAILY, () => {})).ran, true);

  // The pooler stays, and responds no more than a dead host would.
  await pair.primary.crash();
  await pair.promote();
  await untilGranting(standby);
  equal(await tryToTake(standby, "lease"), 423);
  equal((await client.once("job", DAILY, () => {})).ran, false);
  deepEqual(recoveriesOf(active, standby), []);
  deepEqual(active.log.filter(({ event }) => event === "store.two_primaries"), []);
});

Deno.test("a pooler that is down for 12 s ends no lock", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using stack = new AsyncDisposableStack();
  const pooler = await startPgBouncer(pair.primary);
  stack.use(pooler);
  await using active = await startOnPostgres(pooler.url);
  await using standby = await startOnPostgres(pooler.url);
  await untilGuarded(pair.primary, 1);
  await using client = await connectToAll([active, standby]);
  await using lock = await client.acquire("a");
  await Promise.all([stack.disposeAsync(), pause(12_000)]);
  await using _restarted = await startPgBouncer(pair.primary, pooler.port);
  await untilGranting(standby);
  equal(await lock.verify(), true);
  deepEqual(recoveriesOf(active, standby), []);
  await lock.release();
});
