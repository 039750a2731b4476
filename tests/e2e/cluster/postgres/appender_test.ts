// The usual commit, which is a plain statement on a direct connection, keeps the function's guarantees.
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import postgres from "postgres";
import { POSTGRES } from "../../../../server/store/postgres/traits.ts";
import { eventually } from "../../../support/eventually.ts";
import { openCalls } from "../../../support/postgres/daemons.ts";
import { PGBOUNCER, startPgBouncer } from "../../../support/postgres/pgbouncer.ts";
import { NO_POSTGRES, PostgresServer, ROLE, runSql } from "../../../support/postgres/server.ts";

const ignore = NO_POSTGRES !== undefined;

/** Creates the head "0", and returns a function that commits a head with one chunk, as the journal does. */
async function openJournal(url: string) {
  const calls = openCalls(url);
  await calls.set("head", Buffer.from("0"));
  const { identity } = await calls.read();
  const append = (before: number, after = before + 1) => {
    const [expected, head] = [Buffer.from(`${before}`), Buffer.from(`${after}`)];
    const entry = { key: `chunk/${after}`, value: Buffer.from("x") };
    return calls.commit({ identity, expected, head, entry }, POSTGRES.timeoutMsMin);
  };
  // The first commit of a connection shows the shortcut which database to expect.
  await calls.commit({ identity, expected: Buffer.from("0"), head: Buffer.from("0") }, POSTGRES.timeoutMsMin);
  return { append, [Symbol.dispose]: () => calls.close() };
}

async function keysIn(server: PostgresServer): Promise<unknown[]> {
  return (await server.query("select key from distrilock order by key")).map(({ key }) => key);
}

Deno.test("an append writes nothing after another head, or to a restored table", { ignore }, async () => {
  await using server = await PostgresServer.create();
  using journal = await openJournal(server.url);
  equal(await journal.append(0), "acknowledged");
  const [session] = await server.query(`select query from pg_stat_activity where usename = '${ROLE}'`);
  ok(!`${session!.query}`.includes("distrilock_transact"), "the append has taken the shortcut");

  deepEqual([await journal.append(0, 7), await journal.append(0, 1)], ["fenced", "visible"]);

  await runSql(
    server.url,
    `create table copy (like distrilock including all); insert into copy table distrilock;
    drop table distrilock; alter table copy rename to distrilock`,
  );
  equal(await journal.append(1), "replaced");
  deepEqual(await keysIn(server), ["chunk/1", "head"]);
});

Deno.test("an append that its synchronous replica has not confirmed never succeeds", { ignore }, async () => {
  await using server = await PostgresServer.create();
  // Each of these would hide the warning, or skip the wait.
  await server.query(`alter role ${ROLE} set client_min_messages = error`);
  await server.query(`alter role ${ROLE} set synchronous_commit = off`);
  using journal = await openJournal(server.url);
  equal(await journal.append(0), "acknowledged");
  await server.configure({ synchronous_standby_names: "missing" });
  // Connect first, because the append times out soon.
  const canceller = postgres({ host: server.directory, port: server.port, username: "postgres", max: 1 });
  await using _ = { [Symbol.asyncDispose]: () => canceller.end() };
  const cancel = () =>
    canceller.unsafe("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'");
  await cancel();
  await Promise.all([
    rejects(journal.append(1), { ambiguous: true, reason: "unreplicated" }),
    eventually("the wait is cancelled", async () => (await cancel()).length > 0),
  ]);
});

Deno.test("an append names the session that has locked the table", { ignore }, async () => {
  await using server = await PostgresServer.create();
  using journal = await openJournal(server.url);
  equal(await journal.append(0), "acknowledged");
  const blocker = postgres(server.url, { max: 1, connection: { application_name: "blocker" } });
  await using _ = { [Symbol.asyncDispose]: () => blocker.end({ timeout: 0 }) };
  await blocker.unsafe("begin; lock table distrilock");
  await rejects(journal.append(1), /another session has locked the table .*blocker/);
});

Deno.test("appends leave no settings in a pooler's backends", { ignore: ignore || !PGBOUNCER }, async () => {
  await using server = await PostgresServer.create();
  await using pooler = await startPgBouncer(server);
  using journal = await openJournal(pooler.url);
  for (let head = 0; head < 6; head++) equal(await journal.append(head), "acknowledged");
  for (let count = 0; count < 6; count++) {
    deepEqual(await runSql(pooler.url, "show enable_seqscan"), [{ enable_seqscan: "on" }]);
  }
});
