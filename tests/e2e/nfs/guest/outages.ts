/**
 * Outages of the file server, which affect both hosts.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { pause, stopNfsServer } from "./fixture.ts";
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
