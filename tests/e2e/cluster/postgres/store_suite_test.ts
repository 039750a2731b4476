import { STORE_SCENARIOS } from "../../../conformance/store_suite.ts";
import { KvHarness } from "../../../support/daemon/store_harness.ts";
import { runStoreScenario } from "../../../support/daemon/store_scenario.ts";
import { openCalls } from "../../../support/postgres/daemons.ts";
import { PGBOUNCER, startPgBouncer } from "../../../support/postgres/pgbouncer.ts";
import { NO_POSTGRES, PostgresServer } from "../../../support/postgres/server.ts";

Deno.test({
  name:
    "[smoke:postgres] the store suite passes on PostgreSQL through PgBouncer, with a failover after every step",
  ignore: NO_POSTGRES !== undefined || PGBOUNCER === undefined,
  async fn(test) {
    await using server = await PostgresServer.create();
    await using pooler = await startPgBouncer(server);
    for (const [name, scenario] of Object.entries(STORE_SCENARIOS)) {
      await test.step(name, async () => {
        await server.query("drop table if exists distrilock");
        await using fixture = await KvHarness.open({ driver: openCalls(pooler.url), failsOver: true });
        await runStoreScenario(fixture, scenario);
      });
    }
  },
});
