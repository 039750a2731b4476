import { deepEqual, equal, match } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { moveSingleServer } from "../../support/daemon/backup.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { startBehindStandby, startDaemonProcess } from "../../support/daemon/daemon.ts";

Deno.test("[smoke:backup] [P-141] the CLI moves a single server into a cluster", async () => {
  await using cluster = await startBehindStandby();
  await using client = await connect(cluster.url);
  await moveSingleServer({ client, run: (args) => runCommand(cluster.url, args) });
});

Deno.test("backup keeps its file private and intact, and restore lists held locks", async () => {
  await using server = await startDaemonProcess();
  await using client = await connect(server.url);
  const run = (...args: string[]) => runCommand(server.url, args);
  const file = `${server.directory}/locks.backup`;
  const saved = await client.request("deploy", () => run("backup", file));
  match(
    saved.output,
    /^Saved 0 values, 0 jobs and the token floor to .*\n.*held.*\n {2}deploy\n$/,
  );
  equal(Deno.statSync(file).mode! & 0o777, 0o600);

  const before = Deno.readFileSync(file);
  equal((await runCommand("distrilock://127.0.0.1:1", ["backup", file])).code, 69);
  deepEqual(Deno.readFileSync(file), before);
  match((await run("backup", server.directory)).errors, /not a regular file/);
  match((await run("restore", `${file}.missing`)).errors, /Cannot read the backup .*: ENOENT/);

  const refused = await run("restore", file);
  equal(refused.code, 75);
  match(refused.errors, /"deploy".*--force/);
  match(
    (await run("restore", file, "--force")).output,
    /^Restored 0 values.*\n.*\n {2}deploy\nLocks may be missing .* tokens exceed \d+\..*\n$/,
  );
});
