/**
 * Outages of the file server, which affect both hosts.
 *
 * @module
 */
import { equal, ok, rejects } from "node:assert/strict";
import { fillDisk, NFS_LEASE_MS, originOf, pause, soon, stopNfsServer } from "./fixture.ts";
import { TwoHosts, Workload } from "./two_hosts.ts";

Deno.test("[I-1] [I-6] a short restart of the file server loses no lock, and causes no takeover", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  await using outage = await stopNfsServer();
  await pause(5_000);
  await outage.heal();
  await workload.check("restart of the file server");
  equal(hosts.terms, 1);
});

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

Deno.test("[I-6] a full file server refuses new locks, and connected holders keep theirs", async () => {
  await using hosts = await TwoHosts.start();
  const holder = await hosts.connect("b", { grace: NFS_LEASE_MS });
  const other = await hosts.connect("a");
  const held = await holder.acquire("held");
  await using disk = await fillDisk();

  // The journal's last block has room for a few more records.
  const exhaustJournal = async () => {
    for (let index = 0;; index++) await other.acquire(`new/${index}`, { wait: 1_000 });
  };
  await rejects(exhaustJournal, { code: "STORE_UNAVAILABLE" });
  await pause(1.5 * NFS_LEASE_MS);
  await disk.heal();

  await soon("new locks are granted", () => other.tryAcquire("new").catch(() => null));
  held.signal.throwIfAborted();
  equal(await held.verify(), true);
  equal(hosts.terms, 1);
});
