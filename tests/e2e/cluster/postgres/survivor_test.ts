// With default options, a server that outlives an asynchronous failover forgets nothing [P-176].
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { runCommand } from "../../../support/daemon/command.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { eventually, pause } from "../../../support/eventually.ts";
import {
  connectToAll,
  FAILOVER_MS,
  headIn,
  LOSSLESS,
  openCalls,
  recoveriesOf,
  startOnPostgres,
  startService,
  tryToTake,
  untilGranting,
  untilGuarded,
  untilLogged,
  untilLost,
} from "../../../support/postgres/daemons.ts";
import { Relay } from "../../../support/faults/relay.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { NO_POSTGRES, PostgresServer, ROLE, urlOf } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined;
const DAILY = { every: "24h" };

Deno.test(
  "[smoke:postgres] switchovers only delay sessions, leases and a running job",
  { ignore },
  async () => {
    await using service = await startService();
    const { pair, standby, daemons } = service;
    await using client = await connectToAll(daemons.toReversed());
    await using lock = await client.acquire("session");
    await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
    const { ran } = await client.once("job", DAILY, async (job) => {
      for (const timeline of [2, 3]) {
        await pair.primary.stop();
        await pair.promote();
        await untilGranting(standby);
        equal((await client.administrator.health()).postgres?.timeline, timeline);
        await pair.rejoin();
        await untilGuarded(pair.primary, 1);
      }
      ok(await job.verify());
    });
    ok(ran && await lock.verify());
    deepEqual([await tryToTake(standby, "session"), await tryToTake(standby, "lease")], [423, 423]);
    deepEqual(recoveriesOf(...daemons), []);
    const { output } = await runCommand(standby.url, ["status"]);
    match(output, /has taken over because the database has failed over. It has proved that nothing was lost/);
    const states = service.active.log.filter(({ event }) => event === "cluster.state").map(({ state }) =>
      state
    );
    match(states.join(), /serving,following,.*taking-over,restoring,(proving,)?serving$/);
  },
);

Deno.test("a replica is asked again while the login to a dead primary hangs", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  using dead = await Relay.open(pair.primary.port);
  dead.partition();
  using calls = openCalls(
    `${urlOf([{ host: "127.0.0.1", port: dead.port }, pair.other])}?connect_timeout=20`,
  );
  const connected = calls.connect();
  await pause(500);
  await pair.promote();
  await connected;
  equal((await calls.readState()).timeline, 2);
});

Deno.test("a switchover of 12 s loses no lock", { ignore }, async () => {
  await using service = await startService();
  const { pair, active, daemons } = service;
  await using client = await connectToAll(daemons);
  await using lock = await client.acquire("a");
  await Promise.all([pair.primary.stop(), pause(12_000)]);
  await pair.promote();
  await untilGranting(active);
  ok(await lock.verify());
  deepEqual(recoveriesOf(...daemons), []);
});

for (const hasProof of [true, false]) {
  const outcome = hasProof ? "with proof" : "without proof";
  Deno.test(`leases, jobs, values and tokens outlive a replica's lag, ${outcome}`, { ignore }, async () => {
    await using service = await startService(...hasProof ? [] : ["--default-grace=2s"]);
    const { pair, active, standby, daemons } = service;
    await pair.stopReplication();
    const lease = await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
    {
      await using client = await connectToAll(daemons);
      ok((await client.once("job", DAILY, () => {})).ran);
      await client.request("value", (lock) => lock.setValue("kept"));
    }
    await pair.primary.crash();
    if (!hasProof) await pause(1_500);
    await pair.promote();
    const { finding } = await untilLogged(daemons, /"store.failover"/);
    if (hasProof) equal(finding, undefined);
    else {
      match(`${finding}`, /requires a --default-grace of \d+ s/);
      await untilLogged(daemons, /"store.recovery"/);
      await endPause(active.url);
    }
    await untilGranting(active);

    // Only the database can tell the standby what has been put back.
    active.kill("SIGKILL");
    await untilGranting(standby);
    await using client = await connect(standby.url);
    equal(await tryToTake(standby, "lease"), 423);
    equal((await client.once("job", DAILY, () => {})).ran, false);
    await using lock = await client.acquire("value");
    deepEqual(lock.value, { text: "kept", valid: hasProof });
    ok(lock.token > lease.token);
  });
}

Deno.test("a standby that stops with the primary gives its answer as it leaves", { ignore }, async () => {
  await using service = await startService();
  const { pair, active, standby } = service;
  await using client = await connect(active.url);
  await using lock = await client.acquire("a");
  await pair.primary.stop();
  standby.kill("SIGTERM");
  await standby.status;
  await pair.promote();
  await untilGranting(active);
  ok(await lock.verify());
});

Deno.test("a listed standby that gives no answer prevents the proof", { ignore }, async () => {
  await using service = await startService();
  const { pair, active, standby } = service;
  await using client = await connect(active.url);
  const lock = await client.acquire("a");
  standby.kill("SIGSTOP");
  await pair.primary.stop();
  await pair.promote();
  match(`${(await untilLogged([active], /"store.failover"/)).finding}`, /a standby has not responded/);
  await untilLost(lock);
});

Deno.test("a server that its standby has replaced in the lost commits has no proof", { ignore }, async () => {
  await using service = await startService();
  const { pair, active, standby, daemons } = service;
  await pair.stopReplication();
  active.kill("SIGSTOP");
  await untilGranting(standby);
  await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
  await pair.primary.crash();
  await pair.promote();
  active.kill("SIGCONT");
  await untilLogged(daemons, /"store.failover"/);
  for (const daemon of daemons) {
    const isHeld = async () => {
      const status = await tryToTake(daemon, "lease").catch(() => 503);
      ok(status !== 201, "the lease is not granted again");
      return status === 423;
    };
    await eventually("the lease is known", isHeld, FAILOVER_MS, 100);
  }
});

Deno.test("a standby that has taken over in the lost commits says so as it leaves", { ignore }, async () => {
  await using service = await startService("--default-grace=60s", "--drain-timeout=1s");
  const { pair, active, standby } = service;
  await pair.stopReplication();
  active.kill("SIGSTOP");
  await untilGranting(standby);
  await pair.primary.crash();
  active.kill("SIGCONT");
  await untilLogged([standby], /"cluster.stepped_down"/);
  standby.kill("SIGTERM");
  await standby.status;
  await pair.promote();
  match(`${(await untilLogged([active], /"store.failover"/)).finding}`, /has tried to take over/);
  equal(await tryToTake(active, "a"), 503);
});

/** Returns a URL that leads to the replica only through a relay. */
async function relayToReplica({ primary, other }: PostgresPair) {
  const relay = await Relay.open(other.port);
  return Object.assign(relay, { url: urlOf([primary, { host: "127.0.0.1", port: relay.port }]) });
}

Deno.test(
  "a standby leaves the survivor time if the response to its takeover is lost",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    using relay = await relayToReplica(pair);
    await using active = await startOnPostgres(relay.url);
    await using standby = await startOnPostgres(pair.url);
    await untilGuarded(pair.primary, 1);
    await pair.stopReplication();
    await new RestPeer(standby).acquire({ name: "lease", ttl: 600_000 });
    relay.dropResponsesAfter('"failover"');
    await pair.primary.crash();
    await pair.promote();
    await eventually("the takeover is sent", () => relay.sent.includes('"failover"'), FAILOVER_MS);
    relay.dropResponsesAfter("");
    equal((await untilLogged([active, standby], /"store.failover"/)).putBack, true);
    await untilGranting(standby);
    equal(await tryToTake(standby, "lease"), 423);
  },
);

for (const signal of ["SIGKILL", "SIGSTOP"] as const) {
  Deno.test(
    `a server that was replaced after ${signal} lets a slower survivor go first`,
    { ignore },
    async () => {
      await using pair = await PostgresPair.create({ isSynchronous: false });
      using relay = await relayToReplica(pair);
      await using former = await startOnPostgres(pair.url, "--default-grace=10s");
      await untilGuarded(pair.primary);
      await pair.stopReplication();
      former.kill(signal);
      await using survivor = await startOnPostgres(relay.url, "--default-grace=10s");
      await untilGranting(survivor);
      await new RestPeer(survivor).acquire({ name: "lease", ttl: 600_000 });
      relay.delayConnections(1_500);
      await pair.primary.crash();
      if (signal === "SIGKILL") await former.restart();
      await pair.promote();
      former.kill("SIGCONT");
      equal((await untilLogged([former, survivor], /"store.failover"/)).putBack, true);
      await untilLogged([survivor], /"store.failover"/);
      equal(await tryToTake(survivor, "lease"), 423);
    },
  );
}

Deno.test("only a new process waits for the guard, and holders outlast that", { ignore }, async () => {
  await using service = await startService("--default-grace=10s");
  const { pair, active, standby, daemons } = service;
  await using client = await connectToAll(daemons);
  await using lock = await client.acquire("a");
  active.kill("SIGKILL");
  await untilGranting(standby);
  ok(!standby.log.some(({ event }) => event === "cluster.guard_wait"));

  standby.kill("SIGKILL");
  await standby.status;
  const crashed = await headIn(pair.primary);
  await active.restart();
  const readiness = async () =>
    await (await fetch(`http://127.0.0.1:${active.httpPort}/readyz?verbose`)).text();
  await eventually(
    "the wait is named",
    async () => /after half of --default-grace/.test(await readiness()),
    FAILOVER_MS,
    100,
  );
  await untilGranting(active);
  match(`${(await untilLogged([active], /"cluster.guard_wait"/)).finding}`, /after 5 s/);
  ok(Date.now() - crashed.writtenAtMs! >= 5_000, "the guard has passed");
  ok(await lock.verify());
});

Deno.test("status and doctor say what the next failover will cost", { ignore }, async () => {
  await using pair = new PostgresPair({ isSynchronous: false });
  await pair.primary.initialize();
  await using daemon = await startOnPostgres(pair.url);
  const expect = async (forecast: RegExp) => {
    const says = async (...argv: string[]) =>
      forecast.test((await runCommand(daemon.url, argv)).output.replace(/\s+/g, " "));
    await eventually(`status says ${forecast}`, () => says("status"), FAILOVER_MS, 250);
    ok(await says("doctor", "--postgres", pair.url));
  };
  const restart = async (flag: string) => {
    daemon.kill("SIGTERM");
    await daemon.status;
    await daemon.restart(["--postgres", pair.url, flag]);
  };
  await expect(/ends all locks and pauses grants, because the active server has seen no replica/);
  await pair.rejoin();
  await expect(/up to 13 s keeps the locks.*--default-grace.*because replication is asynchronous/);
  await restart("--default-grace=70s");
  await expect(/up to 32 s keeps the locks/);
  await restart("--default-grace=2s");
  await expect(/ends all locks and pauses grants, because --default-grace is too short/);
  await restart(LOSSLESS);
  await untilLogged([daemon], /"cluster.active"/);
  match((await runCommand(daemon.url, ["status"])).output, /keeps all locks, because --postgres-lossless/);
});

Deno.test(
  "a switchover by logical replication is a move, which keeps leases reserved",
  { ignore },
  async () => {
    await using blue = await PostgresServer.create({ wal_level: "logical" });
    await using green = await PostgresServer.create();
    await using daemon = await startOnPostgres(blue.url);
    await new RestPeer(daemon).acquire({ name: "lease", ttl: 600_000 });
    daemon.kill("SIGKILL");
    await blue.query("create publication locks for all tables");
    await green.query(
      `set role ${ROLE}; create table distrilock (key text collate "C" primary key, value bytea)`,
    );
    const source = `host=${blue.directory} port=${blue.port} user=postgres dbname=locks`;
    await green.query(`create subscription locks connection '${source}' publication locks`);
    const isCopied = async () => (await green.query("select from distrilock")).length > 0;
    await eventually("the table is copied", isCopied, FAILOVER_MS, 100);
    await green.query("drop subscription locks");
    await daemon.restart(["--postgres", green.url]);
    equal((await untilLogged([daemon], /"store.recovery"/)).cause, "rollback");
    match((await runCommand(daemon.url, ["status"])).output, /rollback or move of the store/);
    deepEqual([await tryToTake(daemon, "lease"), await tryToTake(daemon, "free")], [423, 503]);
  },
);

Deno.test("after a failover without proof, a lease's holder ends its reservation", { ignore }, async () => {
  await using service = await startService("--default-grace=2s");
  const { pair, active, standby, daemons } = service;
  await pair.stopReplication();
  const rest = new RestPeer(standby);
  const { lock, key } = await rest.acquire({ name: "task", ttl: 3_600_000 });
  await Promise.all([pair.primary.crash(), pause(1_500)]);
  await pair.promote();
  await untilLogged(daemons, /"store.recovery"/);
  await endPause(active.url);
  await untilGranting(standby);
  equal(await tryToTake(standby, "task"), 423);
  match((await runCommand(active.url, ["status"])).output, /still reserved[^]*task/);
  equal((await rest.request(`DELETE /v1/locks/${lock}`, { key })).body.code, "NOT_HELD");
  equal(await tryToTake(standby, "task"), 201);
});
