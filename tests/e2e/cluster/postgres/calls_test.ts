// The traps of docs/internals/design/postgres.md, on real servers.
import { deepEqual, equal, notEqual, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { type AddressInfo, createServer } from "node:net";
import { dirname } from "node:path";
import postgres from "postgres";
import { type KvDriver, orFault } from "../../../../server/store/kv/driver.ts";
import { postgresWarnings } from "../../../../server/observe/postgres_health.ts";
import { eventually } from "../../../support/eventually.ts";
import { Relay } from "../../../support/faults/relay.ts";
import { openCalls } from "../../../support/postgres/daemons.ts";
import { PostgresPair } from "../../../support/postgres/pair.ts";
import { PGBOUNCER, startPgBouncer } from "../../../support/postgres/pgbouncer.ts";
import {
  DATABASE,
  NO_POSTGRES,
  POSTGRES,
  PostgresServer,
  ROLE,
  runSql,
  urlOf,
} from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined || PGBOUNCER === undefined;
const WAITING = "from pg_stat_activity where wait_event = 'SyncRep'";

/** Replaces the head of any database. The head is missing if `before` is undefined. */
function swap(calls: KvDriver, before: string | undefined, after: string, timeoutMs = 2_000, identity = {}) {
  const expected = before === undefined ? undefined : Buffer.from(before);
  return calls.commit({ identity, expected, head: Buffer.from(after) }, timeoutMs);
}

async function headOf(calls: KvDriver): Promise<string> {
  return `${(await calls.read()).head}`;
}

Deno.test(
  "of several daemons that race on a new database, one wins, and the others see its head",
  { ignore },
  async () => {
    await using server = await PostgresServer.create();
    using all = new DisposableStack();
    const clients = [..."abcdef"].map(() => all.use(openCalls(server.url)));
    await Promise.all(clients.map((calls) => calls.connect()));
    let head: string | undefined;
    for (let round = 0; round < 20; round++) {
      const outcomes = await Promise.all(
        clients.map((calls, index) => swap(calls, head, `${round}.${index}`, 5_000)),
      );
      equal(outcomes.filter((outcome) => outcome === "acknowledged").length, 1);
      const winner = `${round}.${outcomes.indexOf("acknowledged")}`;
      equal(await headOf(clients[0]!), winner);
      // Those that lose the race for one and the same head must see the winner's.
      const { identity } = await clients[0]!.read();
      head = `${winner} again`;
      const repeats = await Promise.all(clients.map((calls) => swap(calls, winner, head!, 5_000, identity)));
      deepEqual(repeats.toSorted(), ["acknowledged", ...Array(5).fill("visible")]);
    }
  },
);

Deno.test("[smoke:postgres] a commit that its synchronous replica has not confirmed never succeeds", {
  ignore,
}, async (test) => {
  await using server = await PostgresServer.create();
  await using pooler = await startPgBouncer(server);
  // Each of these would hide the warning, or skip the wait.
  await server.query(`alter role ${ROLE} set client_min_messages = error`);
  await server.query(`alter role ${ROLE} set synchronous_commit = off`);
  using reader = openCalls(server.url);
  await swap(reader, undefined, "first");
  await server.configure({ synchronous_standby_names: "missing" });
  const interruptions = {
    cancellation: () => server.query(`select pg_cancel_backend(pid) ${WAITING}`),
    termination: () => server.query(`select pg_terminate_backend(pid) ${WAITING}`),
    shutdown: () => server.stop().then(() => server.start()),
  };
  for (const [route, url] of Object.entries({ directly: server.url, "through PgBouncer": pooler.url })) {
    for (const [name, interrupt] of Object.entries(interruptions)) {
      await test.step(`${name}, ${route}`, async () => {
        using calls = openCalls(url);
        const next = `${name} ${route}`;
        const failed = rejects(swap(calls, await headOf(reader), next, 20_000), { ambiguous: true });
        await eventually(
          "the commit waits",
          async () => (await server.query(`select ${WAITING}`)).length > 0,
        );
        await interrupt();
        await failed;
        equal(await headOf(reader), next, "the commit is visible nevertheless");
      });
    }
  }

  await test.step("calls that time out leave one backend, and name the cause", async () => {
    using calls = openCalls(server.url);
    const head = await headOf(calls);
    await rejects(swap(calls, head, "stalled", 300), /no response within 300 ms/);
    for (let count = 0; count < 3; count++) {
      await rejects(swap(calls, head, "stalled", 1_200), { reason: "unreplicated" });
    }
    equal(
      (await server.query(
        `select from pg_stat_activity where wait_event in ('SyncRep', 'transactionid', 'tuple')`,
      )).length,
      1,
    );
  });
});

Deno.test("a write is refused on another timeline, or in another table", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: true });
  using calls = openCalls(pair.url);
  await swap(calls, undefined, "first");
  const before = await calls.read();
  const others = { key: "other", end: "otherz" };
  const write = (expected: typeof before.identity) => calls.set("other", Buffer.from("x"), expected);
  await pair.primary.crash();
  await pair.promote();
  equal(await write(before.identity), false);
  equal(await swap(calls, "first", "second", 2_000, before.identity), "replaced");
  const { identity, list } = await calls.read();
  deepEqual(identity, { ...before.identity, timeline: 2 });
  await rejects(before.list(others, 1), { reason: "compacted" });
  deepEqual(await list(others, 1), []);
  ok(await write(identity));

  await runSql(pair.primary.url, "drop table distrilock");
  equal(await write(identity), false);
  notEqual((await calls.read()).identity.clusterId, identity.clusterId);
});

Deno.test(
  "two writable servers prevent a takeover, and two poolers of one server do not",
  { ignore },
  async () => {
    await using pair = await PostgresPair.create({ isSynchronous: false });
    await using pooler = await startPgBouncer(pair.primary);
    using pooled = openCalls(urlOf([pooler, ...pair.servers]));
    await pooled.checkSolePrimary();
    await pair.promote();
    await rejects(pooled.checkSolePrimary(), { reason: "two-primaries", message: /accepts writes too/ });
  },
);

Deno.test(
  "a session that keeps the head locked is terminated if it has the same role",
  { ignore },
  async () => {
    await using server = await PostgresServer.create();
    using calls = openCalls(server.url);
    await swap(calls, undefined, "first");
    const administrator = {
      host: server.directory,
      port: server.port,
      username: "postgres",
      database: DATABASE,
    };
    for (
      const [sql, isOwn] of [
        [postgres({ ...administrator, max: 1 }), false],
        [postgres(server.url, { max: 1 }), true],
      ] as const
    ) {
      await sql.unsafe("begin; update distrilock set value = 'abandoned'");
      await rejects(swap(calls, "first", "second"), /another session has locked the table/);
      const second = await orFault(() => swap(calls, "first", "second"));
      equal(second === "acknowledged", isOwn);
      await sql.end({ timeout: 0 });
    }
  },
);

Deno.test(
  "the health check names an old transaction that keeps the head's versions",
  { ignore },
  async () => {
    await using server = await PostgresServer.create({ synchronous_commit: "off" });
    using calls = openCalls(server.url);
    await swap(calls, undefined, "first");
    const dump = postgres({
      host: server.directory,
      port: server.port,
      username: "postgres",
      database: DATABASE,
      max: 1,
      connection: { application_name: "pg_dump" },
    });
    await dump.unsafe("begin isolation level repeatable read; select 1");
    deepEqual(postgresWarnings(await calls.readState()), []);
    // Short chains of versions are quicker to make than one long one.
    await server.query(`do $$ begin for i in 1 .. 21000 loop
    insert into distrilock values (i::text, ''); delete from distrilock where key = i::text; commit; end loop; end $$`);
    const [warning] = await eventually("the statistics are current", async () => {
      const warnings = postgresWarnings(await calls.readState());
      return warnings.length > 0 && warnings;
    });
    ok(/An old transaction in PostgreSQL \(process \d+, pg_dump\)/.test(warning!.text), warning!.text);
    await dump.end({ timeout: 0 });
    await eventually("the warning ends", async () => postgresWarnings(await calls.readState()).length === 0);
  },
);

Deno.test("a client leaves a deposed primary once its address leads to the new one", { ignore }, async () => {
  await using pair = await PostgresPair.create({ isSynchronous: true });
  // Like a DNS name, it moves without closing any connection.
  using address = await Relay.open(() => pair.primary.port);
  using calls = openCalls(urlOf([{ host: "127.0.0.1", port: address.port }]));
  await swap(calls, undefined, "first");
  await pair.stopReplication();
  await rejects(swap(calls, "first", "second", 300));
  await calls.connect();
  await pair.promote();
  await rejects(swap(calls, "first", "second"), { reason: "unreplicated" });
  equal((await calls.read()).identity.timeline, 2);
});

Deno.test("a table in a later schema is used, although its function is missing", { ignore }, async () => {
  await using server = await PostgresServer.create();
  using calls = openCalls(server.url);
  await swap(calls, undefined, "first");
  await runSql(server.url, `drop function distrilock_transact_v1; create schema ${ROLE}`);
  equal(await headOf(calls), "first");
});

Deno.test(
  "a login method that the driver does not know fails the call, and not the process",
  { ignore },
  async () => {
    const GSSAPI_REQUEST = Buffer.from("520000000800000007", "hex");
    const server = createServer((socket) =>
      socket.on("error", () => {}).once("data", () => socket.end(GSSAPI_REQUEST))
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    using calls = openCalls(
      `${urlOf([{ host: "127.0.0.1", port: (server.address() as AddressInfo).port }])}?sslmode=disable`,
    );
    await rejects(calls.read(), /unsupported response .* use a password/);
    await once(server.close(), "close");
  },
);

Deno.test("only a replica that could be promoted counts as one", { ignore }, async () => {
  await using server = await PostgresServer.create({ wal_level: "logical" });
  using calls = openCalls(server.url);
  const source = `host=${server.host} port=${server.port} user=postgres`;
  await server.query("select pg_create_logical_replication_slot('changes', 'test_decoding')", "postgres");
  const stream = (...args: string[]) => {
    const [name, ...rest] = args;
    const child = new Deno.Command(`${dirname(POSTGRES!)}/${name}`, { args: rest, stdout: "null" }).spawn();
    return { [Symbol.asyncDispose]: async () => (child.kill("SIGKILL"), void await child.status) };
  };
  const logical = `${source} host=${server.directory} dbname=postgres application_name=debezium`;
  await using _logical = stream("pg_recvlogical", "-d", logical, "--slot=changes", "--start", "-f", "-");
  const archive = Deno.makeTempDirSync({ dir: server.directory });
  await using _neon = stream("pg_receivewal", "-d", `${source} application_name=walproposer`, "-D", archive);
  const streaming = "select from pg_stat_replication where state = 'streaming'";
  await eventually("both stream", async () => (await server.query(streaming)).length === 2);
  equal(await calls.servers.hasReplica(), false);

  await using replica = new PostgresServer();
  await replica.follow(server);
  await eventually("the replica counts", () => calls.servers.hasReplica());
});

Deno.test("a takeover has certainly failed only if the server has rolled it back", { ignore }, async () => {
  await using server = await PostgresServer.create();
  using calls = openCalls(server.url);
  await swap(calls, undefined, "first");
  const takeOver = () =>
    calls.takeOver({ identity: {}, expected: Buffer.from("first"), head: Buffer.from("second") });
  await server.configure({ default_transaction_read_only: "on" });
  // The first attempt is on the open connection, and the second fails at its login.
  for (let count = 0; count < 2; count++) {
    await rejects(takeOver(), { ambiguous: false, reason: "read-only" });
  }

  await server.configure({ default_transaction_read_only: "off", synchronous_standby_names: "missing" });
  await rejects(takeOver(), { ambiguous: true });
  // The abandoned one still has the head locked.
  await rejects(takeOver(), { ambiguous: false, reason: "unreplicated" });
});
