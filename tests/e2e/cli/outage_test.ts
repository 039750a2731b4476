// What the CLI does with its default timeouts when the server is unreachable.
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../client/mod.ts";
import { type Command, startCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { HeartbeatTree } from "../../support/faults/heartbeat_tree.ts";
import { NetNamespaces, NO_NAMESPACES } from "../../support/faults/net_namespaces.ts";
import { Relay } from "../../support/faults/relay.ts";

const GRACE_MS = 30_000;
const OUTAGE_MS = 20_000;
const HOLDERS = 16;
/** How long the CLI may outlive its command during an outage, with an allowance for a busy machine. */
const EXIT_MS = 8_000;
/** Runs until the end of its input, and then exits with the code in its argument. */
const UNTIL_FED = ["sh", "-c", 'echo begun; cat; exit "$0"'];

async function untilRunning(...commands: Command[]): Promise<void> {
  await eventually("the commands run", () => commands.every(({ output }) => output === "begun\n"), 30_000);
}

Deno.test("once starts and records its jobs across a restart of 15 s", async () => {
  await using daemon = await startDaemonProcess();
  const once = (name: string, ...command: string[]) =>
    startCommand(daemon.url, ["once", name, "--schedule", "@yearly", "--", ...command]);
  await using succeeding = once("a", ...UNTIL_FED, "0");
  await using failing = once("b", ...UNTIL_FED, "3");
  await untilRunning(succeeding, failing);
  daemon.kill("SIGKILL");
  await daemon.status;
  await using due = once("c", "true");
  await Promise.all([succeeding.feed(""), failing.feed(""), sleep(15_000)]);
  await daemon.restart();
  const statuses = Promise.all([succeeding, failing, due].map(({ status }) => status));
  deepEqual((await within("the commands exit", statuses)).map(({ code }) => code), [0, 3, 0]);
  await using client = await connect(daemon.url);
  const outcomes = (await client.jobs()).map(({ runs }) => runs.map(({ outcome }) => outcome));
  deepEqual(outcomes, [["succeeded"], ["failed"], ["succeeded"]]);
});

Deno.test("lock exits with its command's code within seconds if the server is gone", async () => {
  await using daemon = await startDaemonProcess();
  await using command = startCommand(daemon.url, ["lock", "a", "--", ...UNTIL_FED, "3"]);
  await untilRunning(command);
  daemon.kill("SIGKILL");
  await daemon.status;
  await command.feed("");
  equal((await within("lock exits", command.status, EXIT_MS)).code, 3);
  match(command.errors, /Cannot release "a"/);
});

Deno.test("lock reports no failure if the server is gone after it has confirmed the release", async () => {
  await using daemon = await startDaemonProcess();
  using relay = await Relay.open(daemon.tcpPort);
  const byeLost = relay.partitionAt('"bye"');
  await using command = startCommand(`distrilock://127.0.0.1:${relay.port}`, ["lock", "a", "--", "true"]);
  await within("the CLI ends its session", byeLost, 30_000);
  equal((await within("lock exits", command.status, EXIT_MS)).code, 0);
  doesNotMatch(command.errors, /Cannot release/);
  await using client = await connect(daemon.url);
  equal((await client.who("a")).heldCount, 0);
});

Deno.test("once exits within seconds of a SIGTERM if the server is gone", async () => {
  await using daemon = await startDaemonProcess();
  const args = ["once", "a", "--schedule", "@yearly", "--", ...UNTIL_FED, "0"];
  await using command = startCommand(daemon.url, args);
  await untilRunning(command);
  daemon.kill("SIGKILL");
  await daemon.status;
  command.kill("SIGTERM");
  equal((await within("once exits", command.status, EXIT_MS)).code, 143);
  match(command.errors, /Could not confirm that the run of job "a" was recorded/);
});

Deno.test("[I-6] [I-13] lock survives 20 s of dropped packets, and stops its command in a longer outage", {
  ignore: NO_NAMESPACES !== undefined,
}, async () => {
  using network = new NetNamespaces(3);
  const [server, isolated, host] = network.all;
  const flags = ["--insecure", `--address=${server!.host}:13123`];
  await using daemon = await startDaemonProcess({ through: server!.through, flags, permissions: ["-A"] });
  const url = `distrilock://${server!.host}:13123`;
  await using stack = new AsyncDisposableStack();
  const tree = new HeartbeatTree(daemon.directory, { isStubborn: true });
  await using loser = startCommand(url, ["lock", "lost", "--", ...tree.command], {
    before: isolated!.through,
  });
  await eventually("the process tree runs", () => tree.hasStarted);

  // The worst time for an outage is just before a ping that a grant has postponed. Staggering the holders
  // puts some of them close to that time.
  await using rival = await connect(url);
  const blocker = await rival.acquire("kept");
  const holders: Command[] = [];
  for (let index = 0; index < HOLDERS; index++) {
    const args = ["lock", "kept", "--mode", "shared", "--", ...UNTIL_FED, "0"];
    holders.push(stack.use(startCommand(url, args, { before: host!.through })));
    await sleep(2_000 / HOLDERS);
  }
  await eventually(
    "the holders wait",
    async () => (await rival.who("kept")).waitingCount === HOLDERS,
    30_000,
  );
  await sleep(4_000);
  await blocker.release();
  await sleep(1_000);

  network.partition([isolated!, host!]);
  const takeover = rival.acquire("lost", { wait: GRACE_MS + 2_000 }).then(() => Date.now());
  await sleep(OUTAGE_MS);
  network.partition([isolated!]);
  const grantedMs = await takeover;
  ok(!tree.hasSurvivors && tree.lastBeatMs < grantedMs, "the command has outlived its lock");
  equal((await within("lock exits", loser.status)).code, 76);
  for (const holder of holders) {
    await holder.feed("");
    equal((await within("lock exits", holder.status)).code, 0, holder.errors);
    match(holder.errors, /Reconnected to .* The lock is still held/);
  }
});
