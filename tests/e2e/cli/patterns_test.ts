// Name patterns in the CLI, and breaking all locks that match one.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { type Client, connect } from "../../../client/mod.ts";
import { openHistory } from "../../../server/history/open.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { commandArgv, runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { openTerminal, terminalMissing } from "../../support/terminal.ts";

async function heldNames(client: Client): Promise<string[]> {
  return (await client.query()).held.map(({ name }) => name);
}

Deno.test("[P-170] [P-172] [P-174] commands share their patterns, durations and addresses", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using client = await connect(daemon.url, { name: "worker" });
  const server = `localhost:${daemon.tcpPort}`;
  await using watch = startCommand(server, ["watch", "*/2"]);
  await eventually("the watch starts", () => watch.errors.includes("Watching"));
  for (const name of ["p*", "invoice/1", "invoice/2", "pay"]) {
    await client.once(name, { every: "1d" }, () => {});
  }
  for (const name of ["pay", "invoice/1"]) await client.acquire(name);
  const run = (...args: string[]) => runCommand("", [...args, "--server", server]);
  const names = async (...args: string[]) =>
    (await run(...args, "-o", "jsonl")).output.trim().split("\n").map((line) => JSON.parse(line).name).sort();
  deepEqual(await names("ls", "p*"), ["pay"]);
  match((await run("ls", "p")).errors, /No active locks match "p"\. For a prefix, use 'p\*'/);
  deepEqual(await names("jobs", "p*"), ["p*", "pay"]);
  match((await run("jobs", "p\\*")).output, /^NAME.*\np\* .*\n\nSTARTED/);
  deepEqual(await names("top", "invoice/", "--since", "1h30m"), ["invoice/1", "invoice/2"]);
  deepEqual(await names("history", "p\\*"), ["p*"]);
  // More than one page of later holds would match the name if it were taken as a pattern.
  for (let index = 0; index < 60; index++) await client.request(`p${index}`, () => {});
  match((await run("explain", "p*")).output, /last held by worker/);
  match(watch.output, /granted +invoice\/2/);
  doesNotMatch(watch.output, /invoice\/1|pay/);
});

Deno.test("the pattern in a hint finds the lock when it is pasted into a shell", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  for (const name of ["unique:App\\Jobs\\Send", "o'brien/$1"]) await client.acquire(name);
  for (const typed of ["unique:App\\Jobs\\*", "unique:App\\Jobs\\", "unique:App\\\\J", "o'brien/$"]) {
    const { errors } = await runCommand(daemon.url, ["ls", typed]);
    const [, hint] = / use ('.*')\.$/m.exec(errors) ?? [];
    const { stdout } = await new Deno.Command("sh", { args: ["-c", `printf %s ${hint}`] }).output();
    const { output } = await runCommand(daemon.url, ["ls", new TextDecoder().decode(stdout)]);
    match(output, typed.startsWith("unique") ? /Send/ : /brien/, errors);
  }
});

Deno.test("break previews 5,000 leases, needs --yes without a terminal, and releases them", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await client.acquire("leaky");
  for (let start = 0; start < 5_000; start += 250) {
    await Promise.all(
      Array.from({ length: 250 }, (_, at) => client.lease(`leak/${start + at}`, { ttl: "1h" })),
    );
  }
  const run = (...args: string[]) => runCommand(daemon.url, ["break", "leak/", ...args]);
  const preview = await run("--dry-run", "--yes", "--reason=bug");
  deepEqual([preview.code, preview.output.match(/^leak\/\d+ +lease +EX +\d+ /gm)?.length], [0, 5_000]);
  const refused = await run("--reason=bug");
  equal(refused.code, 64);
  match(refused.errors, /leak\/4999 [^]*Pass --yes/);
  equal((await heldNames(client)).length, 5_001);
  const { code, output, errors } = await run("--reason=bug", "--yes", "-o", "json");
  deepEqual([code, JSON.parse(output).length], [0, 5_000]);
  match(errors, /Broke 5000 of 5000 locks\.\n$/);
  deepEqual(await heldNames(client), ["leaky"]);
  equal((await run("--reason=bug", "--yes")).code, 1);
});

Deno.test("break counts readers, slots and multi-name locks as broken, and stops at a denial", async () => {
  await using daemon = await startDaemon({ accessKeys: { anonymous: "read,acquire:* break:a/*" } });
  await using client = await connect(daemon.url);
  for (let count = 0; count < 6; count++) await client.acquire("a/shared", { mode: "PR" });
  for (let count = 0; count < 2; count++) await client.acquire("a/slots", { slots: 2 });
  await client.acquire(["a/x", "a/y"]);
  await client.acquire("b");
  const run = (...args: string[]) => runCommand(daemon.url, ["break", "--reason=bug", "--yes", ...args]);
  for (const pattern of ["a/s", "a/*z"]) match((await run(pattern)).errors, /No held lock matches/);
  match((await run("a/slots", "--slot=1")).errors, /Broke 1 of 1 lock\.\n$/);
  match((await run("a/")).errors, /Broke 9 of 9 locks\.\n$/);
  const denied = await run("*");
  equal(denied.code, 77);
  match(denied.errors, /Broke 0 of 1 lock\.\n.*Cannot break "b"/);
});

Deno.test("break asks on a terminal, and spares holders that came after the preview", {
  ignore: terminalMissing() !== undefined,
}, async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await client.acquire("job/stuck");
  const replaced = await client.acquire("job/replaced");
  await using terminal = openTerminal({ DISTRILOCK_SERVER: daemon.url, NO_COLOR: "1" });
  const shows = (text: RegExp) =>
    eventually(`${text} on the screen`, () => text.test(terminal.screen), 20_000);
  const command = `${commandArgv(["break", "job/", "--reason=stuck"]).join(" ")}; echo "exit $?"\n`;
  await terminal.type(command);
  await shows(/job\/replaced [^]*job\/stuck [^]*Break 2 locks\? \[y\/N\]/);
  await terminal.type("\n");
  await shows(/No locks were broken\.\s+exit 1/);
  equal((await heldNames(client)).length, 2);

  await terminal.type(command);
  await shows(/exit 1[^]*Break 2 locks\?/);
  await replaced.release();
  await client.acquire("job/replaced");
  await client.acquire("job/new");
  await terminal.type("y\n");
  await shows(/Broke 1 of 2 locks\.\s+.*Already gone: lock "job\/replaced".*\s+exit 0/);
  deepEqual(await heldNames(client), ["job/new", "job/replaced"]);

  await terminal.type(command);
  await shows(/exit 0[^]*Break 2 locks\?/);
  await client.close();
  await terminal.type("y\n");
  await shows(/Broke 0 of 2 locks\.[^]*exit 1/);
});

Deno.test("break, which connects twice, takes its access key from a pipe", async () => {
  await using daemon = await startDaemon({ accessKeys: { operator: "read,acquire,break:*" } });
  const accessKey = testAccessKey("operator");
  await using holder = await connect(daemon.url, { accessKey });
  await holder.acquire("a");
  const args = ["break", "a", "--yes", "--reason=test", "--access-key-file=/dev/stdin"];
  await using command = startCommand(daemon.url, args);
  await command.feed(accessKey);
  equal((await command.status).code, 0, command.errors);
});
