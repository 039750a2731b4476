// Programs that nest the same locks in opposite order.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { SYSTEM_CLOCK } from "../../../server/runtime/clock.ts";
import { createLog } from "../../../server/runtime/log.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { commandArgv, runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";

const LONG_MS = 30_000;

Deno.test("[P-195] of two lock commands that run each other's lock directly, one fails", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const start = (outer: string, inner: string) => {
    const script = 'echo ready; read -r line; exec "$@"';
    const nested = commandArgv(["lock", inner, "--", "true"]);
    return startCommand(daemon.url, ["lock", outer, "--", "sh", "-c", script, "sh", ...nested]);
  };
  await using first = start("a", "b");
  await using second = start("b", "a");
  await eventually("both hold their outer lock", () => first.output !== "" && second.output !== "", LONG_MS);
  await first.feed("\n");
  await eventually("the first waits", async () => (await client.who("b")).waitingCount === 1, LONG_MS);
  await second.feed("\n");
  equal((await within("the second fails", second.status, LONG_MS)).code, 75);
  match(second.errors, /deadlock detected/);
  equal((await first.status).code, 0);
});

Deno.test("[I-9] a lock command that a script may have left in the background is no victim", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const script = 'echo ready; read -r line; "$@" & wait';
  const nested = commandArgv(["lock", "a", "-w", "200ms", "--", "true"]);
  await using command = startCommand(daemon.url, ["lock", "b", "--", "sh", "-c", script, "sh", ...nested]);
  await eventually("the command holds b", () => command.output !== "", LONG_MS);
  const rival = client.owner("rival");
  await rival.acquire("a");
  const waiting = rival.acquire("b");
  await eventually("the rival waits", async () => (await client.who("b")).waitingCount === 1);
  await command.feed("\n");
  await Promise.all([command.status, waiting]);
  match(command.errors, /Cannot lock "a".*held in EX/);
});

Deno.test("[P-196] a likely deadlock is named in the log, status and explain, and nothing is aborted", async () => {
  const lines: string[] = [];
  const log = createLog({ level: "warn", clock: SYSTEM_CLOCK, write: (line) => lines.push(line) });
  await using daemon = await startDaemon({
    log,
    accessKeys: { app: "read,acquire,monitor:*", ops: "monitor:*" },
  });
  const environment = { DISTRILOCK_ACCESS_KEY_FILE: `${daemon.directory}/key` };
  Deno.writeTextFileSync(environment.DISTRILOCK_ACCESS_KEY_FILE, testAccessKey("app"));
  await using client = await connect(daemon.url, { accessKey: testAccessKey("app") });
  await using monitor = await connect(daemon.url, { accessKey: testAccessKey("ops") });
  // A script may leave the inner command in the background, so its nesting is only likely.
  const script = 'echo ready; read -r line; "$@"; exit $?';
  const args = ["lock", "b", "--", "sh", "-c", script, "sh", ...commandArgv(["lock", "a", "--", "true"])];
  await using command = startCommand(daemon.url, args, { environment });
  await eventually("the command holds b", () => command.output !== "", LONG_MS);
  const giveUp = new AbortController();
  const nested = client.request("a", async () => {
    await command.feed("\n");
    await client.request("b", { signal: giveUp.signal }, () => {});
  }).catch((error: unknown) => error);

  const cycles = await eventually("status has a cycle", async () => {
    return (await client.administrator.status()).cycles;
  }, LONG_MS);
  deepEqual(cycles.map(({ waiters }) => waiters.map(({ name }) => name).sort()), [["a", "b"]]);
  equal((await monitor.administrator.status()).cycles, undefined, "[I-10] the names require read");
  const [status, explain] = await Promise.all([
    runCommand(daemon.url, ["status"], { environment }),
    runCommand(daemon.url, ["explain", "a"], { environment }),
  ]);
  match(status.output, /Warning: .*probably deadlocked/);
  for (const { output } of [status, explain]) {
    match(output, /Cycle: .*\n.* waits for [ab] .*\n.* waits for [ab] /);
  }
  await client.administrator.health();
  const logged = lines.map((line) => JSON.parse(line)).filter(({ event }) => event === "lock.wait_cycle");
  deepEqual(logged.map(({ names }) => names.toSorted()), [["a", "b"]]);

  giveUp.abort();
  equal(await nested, giveUp.signal.reason);
  equal((await command.status).code, 0);
  doesNotMatch((await client.administrator.health()).warnings.join(), /deadlocked/);
});
