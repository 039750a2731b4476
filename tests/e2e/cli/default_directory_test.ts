// The store that the commands use without `--directory`.
import { deepEqual, equal, match } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { runCommand, startCommand, type StartOptions } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

async function serve(options: StartOptions) {
  const flags = ["--no-lock-files", "--address=127.0.0.1:0", "--http-address=off"];
  const daemon = startCommand("", ["serve", ...flags], options);
  const readyLine = () => /^.*"server\.ready".*\n/m.exec(daemon.errors)?.[0];
  await eventually("the daemon is ready", () => readyLine() !== undefined);
  const { tcp, directory } = JSON.parse(readyLine()!);
  return Object.assign(daemon, { url: `distrilock://${tcp}`, directory });
}

Deno.test("leases, jobs and the history survive a restart from another working directory and port", async () => {
  using home = temporaryDirectory();
  const from = (name: string) => {
    Deno.mkdirSync(`${home.path}/${name}`);
    return { environment: { XDG_STATE_HOME: home.path }, before: ["env", "-C", `${home.path}/${name}`] };
  };
  const runJob = async (url: string) =>
    (await runCommand(url, ["once", "daily", "--every", "1d", "--", "echo", "ran"])).output;
  await using first = await serve(from("one"));
  await using before = await connect(first.url, { grace: 0, reconnect: false });
  await before.lease("leased", { ttl: 600_000 });
  const token = await before.request("finished", (lock) => lock.token);
  equal(await runJob(first.url), "ran\n");
  await before.close();
  first.kill("SIGTERM");
  await first.status;

  await using second = await serve(from("two"));
  await using after = await connect(second.url);
  equal(await after.tryAcquire("leased"), null);
  equal(await runJob(second.url), "");
  deepEqual((await after.history({ name: "finished" })).entries.map((entry) => entry.token), [token]);
  equal(second.directory, Deno.realPathSync(`${home.path}/distrilock`));
});

Deno.test("doctor and repair use the same default directory as serve", async () => {
  using home = temporaryDirectory();
  const options = { environment: { XDG_STATE_HOME: home.path } };
  const run = async (...args: string[]) =>
    (await runCommand("", [...args, "--no-lock-files"], options)).output;
  await (await serve(options))[Symbol.asyncDispose]();
  equal(JSON.parse(await run("doctor", "-o", "json")).directory, `${home.path}/distrilock`);
  match(await run("repair"), /not damaged/);
  match(await run("repair", "--tokens-above=5"), new RegExp(`in ${home.path}/distrilock will exceed 5`));
});

Deno.test("without a home directory, every command that opens a store asks for --directory", async () => {
  for (const args of [["serve"], ["doctor"], ["repair"]]) {
    const { code, errors } = await runCommand("", args, { environment: { HOME: "", XDG_STATE_HOME: "" } });
    equal(code, 64, errors);
    match(errors, /Pass --directory/);
  }
});
