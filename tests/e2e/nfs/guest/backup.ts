/**
 * Backup and restore on a real file server, with the clients on the other host.
 *
 * @module
 */
import { deepEqual, rejects } from "node:assert/strict";
import { checkRestored, fillServer, nextToken } from "../../../support/backup.ts";
import { twoHosts } from "./holds.ts";

Deno.test("[P-140] [P-141] one host backs up and restores what the other host's clients use", async () => {
  await using source = await twoHosts();
  // Restoring an empty backup puts the tokens ahead of the clock, and so of the target's.
  await source.a.administrator.restore((await source.a.administrator.backup()).file);
  const jobs = await fillServer(source.b);
  const { file, held } = await source.b.request("report", () => source.a.administrator.backup());
  deepEqual(held, ["report"]);
  const lastToken = await nextToken(source.b);

  await using target = await twoHosts();
  const restore = () => target.a.administrator.restore(file, { force: true });
  await nextToken(target.b);
  await target.b.request("own", () => rejects(restore, { code: "BUSY" }));
  await restore();
  await checkRestored(target.b, jobs, lastToken);
});
