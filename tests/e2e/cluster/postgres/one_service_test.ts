// A former primary, a mistaken promotion or a copy of the database never makes two lock services [P-176].
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import { connect } from "../../../../client/mod.ts";
import type { ActiveDaemon } from "../../../../server/store/election.ts";
import { decodeValue, encodeValue } from "../../../../server/store/kv/keys.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { runCommand } from "../../../support/daemon/command.ts";
import {
  type DaemonProcess,
  startDaemonProcess,
  temporaryDirectory,
} from "../../../support/daemon/daemon.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { eventually, pause } from "../../../support/eventually.ts";
import { NameServers } from "../../../support/faults/name_servers.ts";
import { NO_NAMESPACES } from "../../../support/faults/net_namespaces.ts";
import { Relay } from "../../../support/faults/relay.ts";
import { freePorts } from "../../../support/ports.ts";
import {
  FAILOVER_MS,
  headIn,
  recoveriesOf,
  startOnPostgres,
  tryToTake,
  untilGranting,
  untilGuarded,
  untilLogged,
} from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { NO_POSTGRES, PostgresServer, urlOf } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined;
const withDns = { ignore: ignore || NO_NAMESPACES !== undefined };
const FAKETIME = `/usr/lib/${Deno.build.arch}-linux-gnu/faketime/libfaketimeMT.so.1`;
const withFaketime = { ignore: ignore || !existsSync(FAKETIME) };
const DAILY = { every: "24h" };

/** Resolves to the token of a new lease, or to undefined if it is refused. */
async function tokenOf(daemon: DaemonProcess, name: string): Promise<number | undefined> {
  const options = { body: { name, ttl: 600_000 }, signal: AbortSignal.timeout(1_000) };
  const response = await new RestPeer(daemon).request("POST /v1/locks", options).catch(() => undefined);
  return response?.status === 201 ? response.body.token : undefined;
}

/**
 * Asks all daemons for the same names, until one has granted several on `timeline`. No name may be granted
 * twice, and no token may fall.
 */
async function checkOneService(daemons: readonly DaemonProcess[], current: PostgresServer): Promise<void> {
  let [lastToken, grantsSince] = [0, 0];
  const round = async () => {
    const { timeline = 0, loss } = await headIn(current);
    const name = crypto.randomUUID();
    const tokens = (await Promise.all(daemons.map((daemon) => tokenOf(daemon, name)))).filter(Boolean);
    ok(tokens.length <= 1, "a name has one holder");
    ok((tokens[0] ?? Infinity) > lastToken, "tokens rise");
    lastToken = tokens[0] ?? lastToken;
    if (timeline < 2 || loss) return false;
    if (tokens.length > 0) return ++grantsSince >= 5;
    for (const { url } of daemons.filter((daemon) => recoveriesOf(daemon).length > 0)) {
      await using client = await connect(url);
      await client.administrator.resumeGrants();
    }
    return false;
  };
  await eventually("the new timeline serves", round, FAILOVER_MS, 200);
}

/** Starts a pair whose servers share a port, and a name server that has their host name. */
async function startNamedPair() {
  await using stack = new AsyncDisposableStack();
  const [port] = freePorts(1);
  const places = [{ host: "127.0.0.2", port: port! }, { host: "127.0.0.3", port: port! }] as const;
  const pair = stack.use(await PostgresPair.create({ isSynchronous: false, places }));
  const dns = stack.use(await NameServers.start(stack.use(temporaryDirectory()).path));
  const flags = ["--postgres", urlOf([{ host: "database.test", port: port! }])];
  const start = () => startDaemonProcess({ flags, permissions: ["-A"], through: dns.through });
  const point = (...servers: PostgresServer[]) =>
    dns.records.set("database.test", servers.map(({ host }) => host));
  return Object.assign(stack.move(), { pair, start, point });
}

Deno.test(
  "a former primary that reboots serves nobody, although the new one is slow",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    using slow = await Relay.open(pair.other.port);
    const url = urlOf([pair.primary, { host: "127.0.0.1", port: slow.port }]);
    await using first = await startOnPostgres(url);
    await using second = await startOnPostgres(url);
    await untilGuarded(pair.primary, 1);
    await pair.primary.crash();
    await pair.promote();
    await untilGranting(first);
    slow.delayConnections(2_000);
    await pair.other.start();
    slow.cut();
    await second.restart();
    await checkOneService([first, second], pair.primary);
    await untilGranting(second);
    await eventually("the former head is marked", async () => (await headIn(pair.other)).isSuperseded);

    await using late = await startOnPostgres(pair.other.url);
    await untilLogged([late], /has seen being replaced/);
    equal(await tryToTake(late, "a"), 503);
  },
);

Deno.test(
  "a server follows a DNS name that has moved, once another has taken over there",
  withDns,
  async () => {
    await using named = await startNamedPair();
    const { pair, start, point } = named;
    point(pair.primary);
    await using first = await start();
    await using second = await start();
    await untilGuarded(pair.primary, 1);
    await pair.promote();
    point(pair.primary);
    await second.restart();
    await checkOneService([first, second], pair.primary);
    for (const daemon of [first, second]) await untilGranting(daemon);
  },
);

Deno.test(
  "the active server stops when its standby reaches only the promoted replica",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    using toOld = await Relay.open(pair.primary.port);
    await using first = await startOnPostgres(pair.primary.url);
    await using second = await startOnPostgres(urlOf([{ host: "127.0.0.1", port: toOld.port }, pair.other]));
    await untilGuarded(pair.primary, 1);
    toOld.partition();
    await pair.promote();
    await checkOneService([first, second], pair.primary);
    await untilLogged([first], /has seen being replaced/);
    await eventually("the former head is marked", async () => (await headIn(pair.other)).isSuperseded);
    equal(await tryToTake(first, "a"), 503);
  },
);

Deno.test(
  "a former primary that another synchronous replica keeps writable is left",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: true });
    await using third = new PostgresServer();
    await third.follow(pair.primary);
    await using first = await startOnPostgres(pair.url);
    await untilGuarded(pair.primary);
    await pair.promote();
    await pair.other.untilReplicated();
    await using second = await startOnPostgres(pair.primary.url);
    await checkOneService([first, second], pair.primary);
    for (const daemon of [first, second]) await untilGranting(daemon);
    ok((await headIn(pair.other)).isSuperseded);
  },
);

Deno.test("a standby that has taken over on the former primary stops", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  using toOld = await Relay.open(pair.primary.port);
  await using first = await startOnPostgres(urlOf([{ host: "127.0.0.1", port: toOld.port }, pair.other]));
  await using second = await startOnPostgres(pair.primary.url);
  await untilGuarded(pair.primary, 1);
  await pair.stopReplication();
  toOld.partition();
  await untilLogged([second], /"cluster.active"/);
  await pair.promote();
  await untilLogged([second], /has seen being replaced/);
  await checkOneService([first, second], pair.primary);
});

/** Starts a daemon whose wall clock is an hour behind. */
function startBehind(url: string): Promise<DaemonProcess> {
  const environment = { LD_PRELOAD: FAKETIME, FAKETIME: "-1h", FAKETIME_DONT_FAKE_MONOTONIC: "1" };
  return startDaemonProcess({ flags: ["--postgres", url], permissions: ["-A"], environment });
}

for (const finder of ["its report", "the new active server", "the server itself"]) {
  Deno.test(`a clock that is behind does not hide a split from ${finder}`, withFaketime, async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    const [former, promoted] = pair.servers;
    using toFormer = await Relay.open(former.port);
    using toPromoted = await Relay.open(promoted.port);
    const at = ({ port }: Relay) => ({ host: "127.0.0.1", port });
    await using first = await startBehind(urlOf([former, at(toPromoted)]));
    await untilGuarded(former);
    const head = await headIn(former);
    ok(Date.now() - head.writtenAtMs! > 3_000_000, "libfaketime sets the clock back");
    // The second server reaches the first one's peer port only through a relay.
    const [{ value }] = await former.query("select value from distrilock where key = 'active'") as [
      { value: Uint8Array },
    ];
    const active = decodeValue<ActiveDaemon>(value)!;
    using toFirst = await Relay.open(active.port);
    const relayed = encodeValue({ ...active, port: toFirst.port }).toHex();
    await former.query(`update distrilock set value = '\\x${relayed}' where key = 'active'`);
    await using second = await startOnPostgres(urlOf([at(toFormer), promoted]));
    await untilGuarded(former, 1);

    for (const relay of [toFormer, toPromoted, toFirst]) relay.partition();
    await pair.promote();
    await untilLogged([second], /"store.recovery"/);
    await pause(1_000);
    equal(await tryToTake(first, "granted on the former primary"), 201);
    const relays = {
      "its report": toFirst,
      "the new active server": toFormer,
      "the server itself": toPromoted,
    };
    relays[finder as keyof typeof relays].heal();
    await untilLogged([finder === "the server itself" ? first : second], /"store.split"/);
    await eventually("the pause begins again", () => recoveriesOf(first, second).length > 1, FAILOVER_MS);
  });
}

Deno.test("a server whose connection outlasts the move of its address follows it", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  using address = await Relay.open(pair.primary.port);
  const url = urlOf([{ host: "127.0.0.1", port: address.port }]);
  await using first = await startOnPostgres(url);
  await using second = await startOnPostgres(url);
  await untilGuarded(pair.primary, 1);
  await pair.promote();
  address.targetPort = pair.primary.port;
  first.kill("SIGTERM");
  await first.status;
  await first.restart();
  await eventually(
    "the former head is marked",
    async () => (await headIn(pair.other)).isSuperseded,
    FAILOVER_MS,
    100,
  );
  await checkOneService([first, second], pair.primary);
});

Deno.test(
  "a staging server at a local address that production has too does not stop it",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    const [original, clone] = pair.servers;
    // Production cannot log in there, as if that were a pooler on its own host.
    const shared = { host: "127.0.0.1", port: freePorts(1)[0]! };
    await using production = await startOnPostgres(urlOf([original, shared]));
    await untilGuarded(original);
    await clone.promote();
    const rules = `${clone.data}/pg_hba.conf`;
    await clone.query("create role staging login superuser password 'test-password'");
    Deno.writeTextFileSync(rules, `host all distrilock all reject\n${Deno.readTextFileSync(rules)}`);
    await clone.configure({});
    using _pooler = await Relay.open(clone.port, shared.port);
    await using staging = await startOnPostgres(urlOf([shared]).replace("//distrilock", "//staging"));
    await untilLogged([staging], /"store.recovery"/);
    await untilLogged([production], /"store.copy"/);
    equal(await tryToTake(production, "a"), 201);
  },
);

Deno.test(
  "a former primary that falls silent still prevents a takeover, and says so",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    using toOld = await Relay.open(pair.primary.port);
    await using daemon = await startOnPostgres(urlOf([{ host: "127.0.0.1", port: toOld.port }, pair.other]));
    await untilGuarded(pair.primary);
    await pair.stopReplication();
    await new RestPeer(daemon).acquire({ name: "lease", ttl: 600_000 });
    await pair.promote();
    toOld.delayConnections(150);
    toOld.cut();
    await untilLogged([daemon], new RegExp(`${toOld.port} accepts writes too, so no server`));
    toOld.partition();
    await untilLogged([daemon], /no longer responds, so no server takes over/);
    toOld[Symbol.dispose]();
    await untilLogged([daemon], /"store.failover"/);
    equal(await tryToTake(daemon, "lease"), 423);
  },
);

for (const isPromoted of [false, true]) {
  const copy = isPromoted ? "promoted replica" : "snapshot";
  Deno.test(`a staging server on a ${copy} neither joins production nor stops it`, { ignore }, async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    const [original, clone] = pair.servers;
    await using production = await startOnPostgres(original.url, "--default-grace=6s");
    await using client = await connect(production.url);
    await using lock = await client.acquire("a");
    await untilGuarded(original);
    await pair.rejoin();
    if (isPromoted) await clone.promote();
    else {
      await clone.stop();
      Deno.removeSync(`${clone.data}/standby.signal`);
      await clone.start();
    }
    await using staging = await startOnPostgres(clone.url, "--default-grace=6s");
    match(`${(await untilLogged([staging], /"store.copy"/)).finding}`, /This database is a copy/);
    await untilLogged([staging], /"store.recovery"/);
    await endPause(staging.url);
    await using tester = await connect(staging.url);
    ok((await tester.once("job", DAILY, () => {})).ran);
    ok((await client.once("job", DAILY, () => {})).ran);
    ok(await lock.verify());
    deepEqual(recoveriesOf(production), []);
  });
}

Deno.test("service resumes after a replica was promoted by mistake, and stopped", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using first = await startOnPostgres(pair.url);
  await using second = await startOnPostgres(pair.url);
  await untilGuarded(pair.primary, 1);
  await new RestPeer(first).acquire({ name: "lease", ttl: 600_000 });
  await pair.other.promote();
  await untilLogged([first], /"store.two_primaries"/);
  const { code, output } = await runCommand(first.url, ["status", "--check"]);
  deepEqual([code, /PostgreSQL has two primaries/.test(output)], [1, true]);
  // Both servers look for the primary again, and may find the wrong one first.
  await pair.primary.query(
    "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'distrilock'",
  );
  await second.restart();
  await pause(2_000);
  await pair.other.stop();
  for (const daemon of [first, second]) await untilGranting(daemon);
  equal(await tryToTake(second, "lease"), 423);
  deepEqual(recoveriesOf(first, second), []);
});

Deno.test("[I-2] tokens rise when two replicas are promoted to the same timeline", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: false });
  await using twin = new PostgresServer();
  await using daemon = await startOnPostgres(pair.url);
  await untilGranting(daemon);
  await pair.rejoin();
  await twin.follow(pair.primary);
  daemon.kill("SIGKILL");
  await pair.primary.crash();
  await pair.promote();
  await twin.promote();
  let lastToken = 0;
  for (const server of [pair.primary, twin, pair.primary]) {
    await daemon.restart(["--postgres", server.url, "--default-grace=2s"]);
    await untilLogged([daemon], /"cluster.active"/);
    await using client = await connect(daemon.url);
    await client.administrator.resumeGrants();
    const token = await client.request("a", ({ token }) => token);
    ok(token > lastToken, `${token} follows ${lastToken}`);
    lastToken = token;
  }
});

Deno.test("each address of a host name counts as a server", withDns, async () => {
  await using named = await startNamedPair();
  const { pair, start, point } = named;
  point(pair.other, pair.primary);
  await using daemon = await start();
  await using client = await connect(daemon.url);
  await using lock = await client.acquire("a");
  await untilGuarded(pair.primary);
  await pair.primary.stop();
  await pair.promote();
  await pair.rejoin();
  await untilGranting(daemon);
  ok(await lock.verify());
});

Deno.test(
  "a wrong password is tried five times, and a changed password file at once",
  { ignore },
  async () => {
    await using server = await PostgresServer.create();
    using directory = temporaryDirectory();
    const path = `${directory.path}/password`;
    Deno.writeTextFileSync(path, new URL(server.url).password);
    const flags = ["--postgres", server.url.replace(/:[^:/]*@/, "@"), "--postgres-password-file", path];
    await using daemon = await startDaemonProcess({ flags, permissions: ["-A"] });
    await untilGranting(daemon);
    await server.query("alter role distrilock password 'changed'");
    await server.query("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'distrilock'");
    const denials = () =>
      Deno.readTextFileSync(`${server.directory}/log`).match(/password authentication failed/g)?.length ?? 0;
    await eventually("five logins have failed", () => denials() >= 5, FAILOVER_MS, 100);
    await pause(3_000);
    equal(denials(), 5);
    Deno.writeTextFileSync(path, "changed");
    await untilGranting(daemon);
  },
);
