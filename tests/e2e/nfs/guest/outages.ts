/**
 * A daemon during an outage of the file server. `deno task failures` tests what happens to the locks.
 *
 * @module
 */
import { equal, ok, rejects } from "node:assert/strict";
import { originOf, soon, stopNfsServer } from "./fixture.ts";
import { TwoHosts } from "./two_hosts.ts";

Deno.test("[I-17] health checks and timeouts work while NFS calls hang", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("a");
  const statusOf = async (path: string) => {
    const response = await fetch(originOf("a") + path, { signal: AbortSignal.timeout(2_000) });
    await response.body?.cancel();
    return response.status;
  };
  await using outage = await stopNfsServer();
  const startMs = performance.now();

  await rejects(client.acquire("new", { wait: 1_000 }), { code: "STORE_UNAVAILABLE" });
  ok(performance.now() - startMs < 3_000);
  await soon("the daemon is not ready", async () => await statusOf("/readyz") === 503);
  equal(await statusOf("/livez"), 200);

  await outage.heal();
  await soon("the daemon is ready", async () => await statusOf("/readyz") === 200);
});
