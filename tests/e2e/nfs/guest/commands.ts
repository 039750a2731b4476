/**
 * The operator's commands and `openDirectory` on a real file server.
 *
 * @module
 */
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { openDirectory } from "../../../../mod.ts";
import { checkRestored, fillServer, nextToken } from "../../../support/daemon/backup.ts";
import { helpersOf, killHelpers } from "../../../support/daemon/helper_daemons.ts";
import { cutNfs, exportedDirectory, mountOf, program, soon } from "./fixture.ts";
import { TwoHosts } from "./two_hosts.ts";

Deno.test("[P-140] [P-141] a backup restores into another directory, through a standby", async () => {
  await using cleanup = new AsyncDisposableStack();
  const source = cleanup.use(await TwoHosts.start());
  const writer = await source.connect("b");
  const jobs = await fillServer(writer);
  const { file, held } = await writer.request("report", () => writer.administrator.backup());
  deepEqual(held, ["report"]);
  const lastToken = await nextToken(writer);
  await cleanup.disposeAsync();

  await using target = await TwoHosts.start();
  const reader = await target.connect("b");
  await reader.administrator.restore(file, { force: true, upToDate: true });
  await checkRestored(reader, jobs, lastToken);
});

Deno.test("[I-2] [I-21] a damaged journal is reported, and repair keeps the intact locks", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("a");
  await client.lease("kept", { ttl: 600_000 });
  await client.lease("damaged", { ttl: 600_000 });
  await client.lease("last", { ttl: 600_000 });
  await client.close();
  await hosts.stop("b", "SIGKILL");
  await hosts.stop("a", "SIGKILL");
  const segment = `${Deno.env.get("NFS_SRV")}${hosts.directory}/.distrilock/terms/1.1`;
  Deno.writeTextFileSync(segment, Deno.readTextFileSync(segment).replaceAll("damaged", "DAMAGED"));

  await hosts.start("b");
  await soon("the damage is logged", () => hosts.hasLogged("b", "store.journal_damaged"));
  await rejects(hosts.connect("b", { connectTimeout: 2_000 }));
  const { code, text } = await program("host-a", "repair", "--directory", mountOf("a") + hosts.directory);
  equal(code, 0, text);

  const next = await hosts.connect("b", { connectTimeout: 30_000 });
  equal((await next.who("kept")).heldCount, 1);
  equal((await next.who("last")).heldCount, 1);
});

Deno.test("a daemon on the file server refuses to open the export as a local directory", async () => {
  await using hosts = await TwoHosts.start();
  const exported = Deno.env.get("NFS_SRV") + hosts.directory;
  const { code, text } = await program("server", "--directory", exported, "--http-address=off");
  equal(code, 69, text);
  match(text, /NFS/);
});

Deno.test("[I-1] openDirectory connects to the daemon on another host", async () => {
  await using hosts = await TwoHosts.start();
  await using client = await openDirectory(mountOf("b") + hosts.directory, { grace: 30_000 });
  const lock = await client.acquire("job");
  await hosts.stop("a", "SIGKILL");
  equal(await lock.verify(), true);
  equal(await (await hosts.connect("b")).tryAcquire("job"), null);
});

Deno.test("[I-1] openDirectory on two hosts shares one helper, and replaces it when it dies", async () => {
  const directory = exportedDirectory();
  const [onA, onB] = [mountOf("a") + directory, mountOf("b") + directory];
  await using _helpers = {
    [Symbol.asyncDispose]: () => killHelpers(onA).then(() => killHelpers(onB)),
  };
  const options = { grace: 60_000, connectTimeout: 30_000 };
  await using one = await openDirectory(onA, options);
  const lock = await one.acquire("job");
  await using other = await openDirectory(onB, options);
  equal(await other.tryAcquire("job"), null);
  deepEqual(helpersOf(onB), []);

  await killHelpers(onA);
  ok(await lock.verify());
  equal(await other.tryAcquire("job"), null);
});

// This test comes last, because the mount takes a while to recover.
Deno.test("[I-12] a client of openDirectory reports its loss while its own mount hangs", async () => {
  await using hosts = await TwoHosts.start();
  const client = await openDirectory(mountOf("a") + hosts.directory);
  const { signal } = await client.acquire("job/nightly");
  const rival = await hosts.connect("b");

  await using _fault = await cutNfs("a");
  await rival.acquire("job/nightly", { wait: 60_000 });
  ok(signal.aborted);
  await client.close();
});
