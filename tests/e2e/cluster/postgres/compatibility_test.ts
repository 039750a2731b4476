// This version opens the table of every earlier version. The other stores are in
// `tests/conformance/compatibility_test.ts`.
import { decodeValue, encodeValue } from "../../../../server/store/kv/keys.ts";
import { checkJournal, laterClock } from "../../../support/compatibility/checks.ts";
import { fixturesWith } from "../../../support/compatibility/fixtures.ts";
import { startDaemon } from "../../../support/daemon/daemon.ts";
import { NO_POSTGRES, PostgresServer } from "../../../support/postgres/server.ts";

/** A daemon would rightly treat a restored dump as a loss, so the head must name its new database. */
async function adoptHead(server: PostgresServer) {
  const [row] = await server.query(
    "select value, cluster_id from distrilock, distrilock_transact_v1(true) where key like '%head'",
  );
  const head = encodeValue({ ...decodeValue(row!.value as Uint8Array), clusterId: row!.cluster_id });
  await server.query(`update distrilock set value = '\\x${head.toHex()}' where key like '%head'`);
}

for (const { version, folder, readJson } of fixturesWith("postgres.sql")) {
  Deno.test(`[smoke:postgres] the table of version ${version} is restored`, {
    ignore: NO_POSTGRES !== undefined,
  }, async () => {
    await using server = await PostgresServer.create();
    await server.query(Deno.readTextFileSync(`${folder}/postgres.sql`));
    await adoptHead(server);
    await using daemon = await startDaemon({ flags: ["--postgres", server.url], clock: laterClock() });
    await checkJournal(daemon, readJson("postgres.json"));
  });
}
