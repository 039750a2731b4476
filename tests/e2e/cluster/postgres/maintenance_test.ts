// With default options, what an operator does on a planned day ends no lock [P-176].
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { eventually, pause } from "../../../support/eventually.ts";
import { Relay } from "../../../support/faults/relay.ts";
import {
  connectToAll,
  FAILOVER_MS,
  headIn,
  LOSSLESS,
  recoveriesOf,
  startOnPostgres,
  startService,
  tryToTake,
  untilGranting,
  untilGuarded,
  untilLogged,
} from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { NO_POSTGRES, type PostgresServer, urlOf } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined;
const DAILY = { every: "24h" };

Deno.test("a survivor that reaches the new primary 20 s late is awaited", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  using late = await Relay.open(pair.other.port);
  late.refuse();
  await using active = await startOnPostgres(urlOf([pair.primary, { host: "127.0.0.1", port: late.port }]));
  await using standby = await startOnPostgres(pair.url);
  await untilGuarded(pair.primary, 1);
  await pair.stopReplication();
  await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
  {
    await using client = await connect(standby.url);
    ok((await client.once("job", DAILY, () => {})).ran);
    await client.request("value", (lock) => lock.setValue("kept"));
  }
  await pair.primary.crash();
  await pair.promote();
  await pause(20_000);
  const readiness = await (await fetch(`http://127.0.0.1:${standby.httpPort}/readyz?verbose`)).text();
  match(readiness, /the server \S+ has the latest commits, and has not reached the new primary/);
  await late.listen();
  match(`${(await untilLogged([active], /"store.failover"/)).finding}`, /it took \d+ s/);
  await untilLogged([active], /"store.recovery"/);
  await endPause(active.url);
  await untilGranting(standby);
  await using client = await connect(standby.url);
  equal(await tryToTake(standby, "lease"), 423);
  equal((await client.once("job", DAILY, () => {})).ran, false);
  equal(await client.request("value", ({ value }) => value?.text), "kept");
});

const STALLS: Record<string, (primary: PostgresServer) => Promise<void>> = {
  "is read-only": (primary) => primary.configure({ default_transaction_read_only: "on" }),
  "waits for its synchronous replica": (primary) =>
    primary.configure({ synchronous_standby_names: "missing" }),
};

for (const [name, stall] of Object.entries(STALLS)) {
  Deno.test(`a primary that ${name} before a switchover ends no lock`, { ignore }, async () => {
    await using service = await startService();
    const { pair, standby, daemons } = service;
    await using client = await connectToAll(daemons);
    await using lock = await client.acquire("a");
    // The standby first tries to take over after 2 s, so one switchover falls into that attempt.
    for (const stallMs of [4_000, 2_900]) {
      await stall(pair.primary);
      await pause(stallMs);
      await pair.primary.stop();
      await pair.promote();
      await untilGranting(standby);
      ok(await lock.verify());
      await pair.rejoin();
      await untilGuarded(pair.primary, 1);
    }
    deepEqual(recoveriesOf(...daemons), []);
  });
}

Deno.test(
  "[smoke:postgres] draining the node of the primary and the active server ends no lock",
  { ignore },
  async () => {
    await using service = await startService();
    const { pair, active, standby, daemons } = service;
    await using client = await connectToAll(daemons);
    await using lock = await client.acquire("a");
    await pair.primary.stop();
    active.kill("SIGTERM");
    await pause(3_000);
    await pair.promote();
    equal((await active.status).code, 0);
    await untilGranting(standby);
    ok(await lock.verify());
    deepEqual(recoveriesOf(...daemons), []);
    await untilLogged([standby], /"serving","reason":"the previous server has handed over"/);
  },
);

Deno.test("draining each node in turn ends no lock, whenever the primary stops", { ignore }, async () => {
  await using service = await startService();
  const { pair, daemons } = service;
  await using client = await connectToAll(daemons);
  await using lock = await client.acquire("a");
  for (const [round, afterMs] of [0, 10, 30, 500].entries()) {
    const [drained, other] = [daemons[round % 2]!, daemons[1 - round % 2]!];
    drained.kill("SIGTERM");
    await pause(afterMs);
    await pair.primary.stop();
    await pair.promote();
    await drained.status;
    await untilGranting(other);
    ok(await lock.verify());
    deepEqual(recoveriesOf(...daemons), []);
    await Promise.all([drained.restart(), pair.rejoin()]);
    await untilGuarded(pair.primary, 1);
  }
});

Deno.test(
  "a lone server that is drained with the primary finishes the failover, and releases",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    await using daemon = await startOnPostgres(pair.url);
    await untilGuarded(pair.primary);
    await using client = await connect(daemon.url);
    await using lock = await client.acquire("a");
    await pair.primary.stop();
    daemon.kill("SIGTERM");
    await pause(3_000);
    await pair.promote();
    await daemon.status;
    equal((await headIn(pair.primary)).isReleased, true);
    await daemon.restart();
    await untilGranting(daemon);
    ok(await lock.verify());
  },
);

Deno.test("a stopping server gives up on a database that stays down", { ignore }, async () => {
  await using service = await startService("--drain-timeout=4s");
  const { pair, active } = service;
  await pair.primary.stop();
  active.kill("SIGTERM");
  equal((await active.status).code, 0);
  await untilLogged([active], /"server.staying"/);
  await untilLogged([active], /--drain-timeout has passed without a handover/);
});

Deno.test(
  "a stopping server whose standby does not take over releases the head itself",
  { ignore },
  async () => {
    await using service = await startService();
    const { pair, active, standby } = service;
    standby.kill("SIGSTOP");
    active.kill("SIGTERM");
    await active.status;
    equal((await headIn(pair.primary)).isReleased, true);
    await untilLogged([active], /"awaiting-successor"/);
  },
);

for (const successor of ["the same server", "the standby"]) {
  Deno.test(
    `[P-200] ${successor} completes the release of a client that has closed meanwhile`,
    { ignore },
    async () => {
      await using pair = await PostgresPair.create({ isSynchronous: true });
      using toReplica = await Relay.open(pair.other.port);
      const flags = successor === "the standby" ? [LOSSLESS] : [];
      const url = urlOf([pair.primary, { host: "127.0.0.1", port: toReplica.port }]);
      await using active = await startOnPostgres(url, ...flags);
      await using standby = await startOnPostgres(pair.url, ...flags);
      await untilLogged([active], /"cluster.standby_joined"/);
      if (successor === "the standby") toReplica.refuse();
      else await untilGuarded(pair.primary, 1);
      await using client = await connect(active.url, { grace: "1m" });
      const lock = await client.acquire("a");
      pair.primary.signal("SIGSTOP");
      await lock.release();
      await Promise.all([client.close(), pair.primary.crash()]);
      await pair.promote();
      await untilGranting(standby);
      if (successor === "the standby") await toReplica.listen();
      const isFree = async () => await tryToTake(standby, "a") === 201;
      await eventually("the lock is free long before its grace period ends", isFree, FAILOVER_MS / 2, 100);
      deepEqual(recoveriesOf(active, standby), []);
    },
  );
}
