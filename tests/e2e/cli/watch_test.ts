// The explain and watch commands, run as subprocesses.
import { deepEqual, equal, match } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { connect } from "../../../client/mod.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

Deno.test("explain shows the wait chain in human- and machine-readable form", async () => {
  await using daemon = await startDaemonProcess();
  await using a = await connect(daemon.url, { name: "a", host: "one", pid: 1 });
  await using b = await connect(daemon.url, { name: "b", host: "two", pid: 2 });
  await a.owner("job").acquire("x");
  await b.acquire("y", { reason: "slow" });
  // Each client waits for the other's lock, so explaining x must also show y.
  const waits = [a.owner("job").acquire("y"), b.acquire("x")];
  for (const wait of waits) wait.catch(() => {});
  await eventually("both requests are queued", async () => {
    const names = await Promise.all([a.who("x"), a.who("y")]);
    return names.every(({ waitingCount }) => waitingCount === 1);
  });
  const table = await runCommand(daemon.url, ["explain", "x"]);
  equal(table.code, 0);
  match(
    table.output,
    /^x\n {2}held {2}EX {2}a@one\[1\]\/job {2}since \d+s, token \d+\n {2}1st {3}EX {2}b@two\[2\] {6}for \d+s ← a@one\[1\]\/job\n/,
  );
  match(
    table.output,
    /\n\ny\n {2}held .* slow\n {2}1st {3}EX {2}a@one\[1\]\/job {2}for \d+s ← b@two\[2\]\n\nCycle: /,
  );
  match(
    table.output,
    /\n {2}b@two\[2\] waits for x ← a@one\[1\]\/job\n {2}a@one\[1\]\/job waits for y ← b@two\[2\]\n$/,
  );
  const json = await runCommand(daemon.url, ["explain", "x", "-o", "json"]);
  deepEqual(JSON.parse(json.output).map(({ name }: { name: string }) => name), ["x", "y"]);

  // An unused name is not an error.
  const free = await runCommand(daemon.url, ["explain", "free"]);
  deepEqual([free.code, free.output], [0, "free\n  free\n"]);
  match(free.errors, /Lock "free" has no holders or waiters/);

  // A path lock is shown for related paths, and a path below it is not reported as free.
  await a.acquire("site/assets", { tree: true });
  match((await runCommand(daemon.url, ["explain", "site/other"])).output, /held {2}EX on site\/assets /);
  equal((await runCommand(daemon.url, ["explain", "site/assets/img"])).errors, "");

  // Invalid arguments are usage errors.
  for (
    const args of [["explain"], ["explain", "a", "b"], ["explain", "a\tb"], ["explain", "a", "-o", "yaml"]]
  ) {
    equal((await runCommand(daemon.url, args)).code, 64, args.join(" "));
  }
});

Deno.test("watch prints events until interrupted, across a daemon restart", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url, { grace: 0, name: "a", host: "app1" });
  await using table = startCommand(daemon.url, ["watch", "in/"]);
  await using lines = startCommand(daemon.url, ["watch", "-o", "jsonl"]);
  // Generate events until both watchers print one, which shows that they have started.
  await eventually("both watches print events", async () => {
    await (await client.acquire("in/1", { reason: "why" })).release();
    return table.output.includes("released") && lines.output.includes("released");
  });
  await (await client.acquire("out/1")).release();
  await eventually("the last event is printed", () => lines.output.includes("out/1"));
  match(
    table.output,
    /^TIME +EVENT +NAME +MODE +CLIENT\n\d\d:\d\d:\d\d {2}(granted|released) +in\/1 +EX +a@app1\[\d+\] {2}why\n/,
  );
  equal(table.output.includes("out/1"), false);
  const [first = ""] = lines.output.split("\n");
  const { event, name, party } = JSON.parse(first);
  deepEqual([["granted", "released"].includes(event), name, party.client.name], [true, "in/1", "a"]);
  table.kill("SIGINT");
  equal((await table.status).signal, "SIGINT");
  await daemon.restart();
  await eventually("the watch resumes", async () => {
    await (await client.acquire("later")).release();
    return lines.output.includes("later");
  });
  match(lines.output, /"event":"resync"/);
  lines.kill("SIGTERM");
  equal((await lines.status).signal, "SIGTERM");
  for (const args of [["watch", "a", "b"], ["watch", "a\tb"], ["watch", "-o", "json"]]) {
    equal((await runCommand(daemon.url, args)).code, 64, args.join(" "));
  }
});

Deno.test("watch exits when its output pipe closes", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  const main = fileURLToPath(new URL("../../../server/main.ts", import.meta.url));
  const args = ["-c", '"$0" run -A --quiet "$1" watch | head -n 1', Deno.execPath(), main];
  const shell = new Deno.Command("sh", {
    args: args,
    env: { DISTRILOCK_SERVER: daemon.url },
    stderr: "null",
  });
  let isOver = false;
  const ended = shell.output().finally(() => isOver = true);
  await eventually("the pipeline exits", async () => {
    await (await client.acquire("a")).release();
    return isOver;
  });
  equal((await ended).code, 0);
});
