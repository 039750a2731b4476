/**
 * Lock files on a real file server, with an external program on the standby's host.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { ForeignLocker } from "../../../support/faults/foreign_locker.ts";
import { runTool } from "../../../support/tools.ts";
import { cutNfs, mountOf, pause, soon } from "./fixture.ts";
import { TwoHosts } from "./two_hosts.ts";

function openLocker({ directory }: TwoHosts, name: string): Promise<ForeignLocker> {
  return ForeignLocker.open(`${mountOf("b")}${directory}/${name}.lck`);
}

Deno.test("[I-1] clients and an external program exclude each other, as readers and writers", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("b");
  await using program = await openLocker(hosts, "job");

  const writer = await client.acquire("job");
  equal(await program.lock("shared"), "busy");
  await writer.release();
  await soon("the program gets a read lock", async () => await program.lock("shared") === "locked");
  equal(await client.tryAcquire("job"), null);
  const reader = await client.acquire("job", { mode: "PR" });
  equal(await program.lock("exclusive"), "busy");
  await reader.release();
  await soon("the program gets a write lock", async () => await program.lock("exclusive") === "locked");
  equal(await client.tryAcquire("job", { mode: "PR" }), null);
  equal((await client.who("job")).external, "EX");

  const waiting = client.acquire("job", { wait: 20_000 });
  await pause(500);
  await program.lock("none");
  await waiting;
});

Deno.test("[I-1] status names a dead host that blocks lock files, and the next daemon locks them", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("b");
  const lock = await client.acquire("job");
  const problems = async () => (await client.administrator.health()).problems.join("\n");
  await using _fault = await cutNfs("a");

  await soon("host B takes over", () => hosts.terms === 2);
  await soon("status reports the lock files", async () => /lock files/.test(await problems()));
  match(await problems(), /The previous active server, host-a\S*, still has lock files locked/);
  await soon("the NFS lease of host A expires", async () => !/lock files/.test(await problems()));

  await using program = await openLocker(hosts, "job");
  equal(await program.lock("shared"), "busy");
  equal(await lock.verify(), true);
});

Deno.test("[I-1] a holder is revoked if a program takes its file while the only daemon is cut off", async () => {
  await using hosts = await TwoHosts.start();
  await hosts.stop("b", "SIGKILL");
  const client = await hosts.connect("a", { grace: 120_000 });
  const taken = await client.acquire("taken");
  const untouched = await client.acquire("untouched");
  await using program = await openLocker(hosts, "taken");

  await using fault = await cutNfs("a");
  await soon("the NFS lease of host A expires", async () => await program.lock("exclusive") === "locked");
  await fault.heal();

  await soon("the holder is notified", () => taken.signal.aborted);
  await using other = await openLocker(hosts, "untouched");
  equal(await other.lock("shared"), "busy");
  equal(untouched.held, true);
  // The kernel lock was missing for a while, which `verify` reports if it knows [P-58]. Only the term that
  // had the kernel lock knows, and that term ends if the NFS client returns errors during the outage.
  equal(await untouched.verify(), hosts.terms > 1);
});

Deno.test("[I-1] the documented cleanup removes only old files of free names", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("a");
  const path = mountOf("b") + hosts.directory;
  await client.acquire("held");
  await client.acquire("shared", { mode: "PR" });
  await client.request("free", () => {});
  await client.request("recent", () => {});
  await pause(500);
  for (const name of ["held", "shared", "free"]) Deno.utimeSync(`${path}/${name}.lck`, 0, 0);

  const page = Deno.readTextFileSync(new URL("../../../../docs/deployment/nfs.md", import.meta.url));
  const [command] = /^find \/srv\/locks.*/m.exec(page)!;
  equal((await runTool("sh", ["-c", command.replace("/srv/locks", path)]))?.code, 0);
  const files = [...Deno.readDirSync(path)].map(({ name }) => name).filter((name) => name.endsWith(".lck"));
  deepEqual(files.sort(), ["held.lck", "recent.lck", "shared.lck"]);

  ok(await client.tryAcquire("free"));
  await using program = await openLocker(hosts, "free");
  equal(await program.lock("shared"), "busy");
});
