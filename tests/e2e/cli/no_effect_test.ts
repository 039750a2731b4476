// Commands that would do nothing, or not what the operator means, must not report success.
import { equal, match } from "node:assert/strict";
import { runCommand } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";

Deno.test("drain refuses to choose among several servers", async () => {
  await using active = await startDaemon();
  await using standby = await startDaemon({ directory: active.directory });
  const { code, errors } = await runCommand(`${active.url},${standby.url}`, ["drain"]);
  match(errors, /Choose one with --server/);
  equal(code, 64);
});

Deno.test("jobs --check fails if it sees no job to check", async () => {
  await using daemon = await startDaemon();
  const { code, errors } = await runCommand(daemon.url, ["jobs", "--check"]);
  match(errors, /No jobs are visible to you/);
  equal(code, 1);
});

Deno.test("guard refuses to check no files", async () => {
  const { code, errors } = await runCommand("", ["guard"]);
  match(errors, /Pass a PATH or --staged/);
  equal(code, 64);
});

Deno.test("cluster bootstrap refuses a token floor, which it would ignore", async () => {
  const { code, errors } = await runCommand("", ["cluster", "bootstrap", "--tokens-above=5"]);
  match(errors, /--tokens-above applies only to "cluster recover"/);
  equal(code, 64);
});
