/**
 * Holders keep their locks, and contenders never overlap, when the active host fails.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { cutNfs, partitionHost, pause, soon } from "./fixture.ts";
import { TwoHosts, Workload } from "./two_hosts.ts";

Deno.test("[I-1] [I-6] [I-18] a rolling restart loses no lock", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  for (const host of ["a", "b"] as const) {
    await hosts.stop(host, "SIGTERM");
    await workload.progress();
    await hosts.start(host);
  }
  await workload.check("rolling restart");
  equal(hosts.terms, 3);
});

Deno.test("[I-1] [I-6] a crash of the active daemon loses no lock", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  await hosts.stop("a", "SIGKILL");
  await workload.check("crash");
});

Deno.test("[I-1] [I-6] a frozen active daemon is replaced, and grants nothing when it thaws", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  hosts.daemon("a").kill("SIGSTOP");
  await soon("host B takes over", () => hosts.terms === 2);
  await workload.progress("contended/path");
  hosts.daemon("a").kill("SIGCONT");
  await workload.check("freeze");
  equal(hosts.terms, 2);
});

Deno.test("[I-1] [I-6] an active host that loses NFS is replaced, and rejoins as a standby", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  await using fault = await cutNfs("a");
  await soon("host B takes over", () => hosts.terms === 2);
  await workload.progress();
  await fault.heal();
  await pause(2_000);
  await workload.check("loss of NFS");
  equal(hosts.terms, 2);
});

Deno.test("[I-1] [I-6] a partitioned active host is replaced, and rejoins as a standby", async () => {
  await using hosts = await TwoHosts.start();
  await using workload = await Workload.start(hosts);
  await using fault = await partitionHost("a");
  await soon("host B takes over", () => hosts.terms === 2);
  await workload.progress();
  await fault.heal();
  await pause(2_000);
  await workload.check("partition");
  equal(hosts.terms, 2);
});
