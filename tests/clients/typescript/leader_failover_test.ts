// With default options, a failed leader is replaced within 15 s, and leadership outlasts an 8 s outage. Each
// test runs all clients at once, because it mostly waits.
import { deepEqual, equal, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "../../../client/mod.ts";
import { type Command, startCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { hasPython } from "../../support/faults/foreign_locker.ts";
import { startProgram, startPython } from "../../support/program.ts";
import { Relay } from "../../support/faults/relay.ts";

const FAILOVER_MS = 15_000;
/** Allows for a busy machine. It is smaller than the interval between renewals. */
const SLACK_MS = 900;
const SERVICE = `trap 'echo end; exit 0' TERM; echo start; while :; do sleep 0.05; done`;

/** Each starts a candidate that prints "start" and "end" for each of its terms. */
const CANDIDATES: Readonly<Record<string, (url: string, name: string) => Command>> = {
  cli: (url, name) => startCommand(url, ["lead", name, "--", "sh", "-c", SERVICE]),
  javascript: (url, name) =>
    startProgram(`
      await createClient("${url}").lead("${name}", {}, async ({ signal }) => {
        console.log("start");
        await new Promise((resolve) => signal.addEventListener("abort", resolve));
        console.log("end");
      });`),
  python: (url, name) =>
    startPython(`
import distrilock
def work(lock):
    print("start")
    lock.lost.wait()
    print("end")
distrilock.create_client("${url}").lead("${name}", work)`),
};

/** Starts one leader per client, each on its own name, and waits until all lead. */
async function startLeaders(stack: AsyncDisposableStack, url: string): Promise<[string, Command][]> {
  const leaders: [string, Command][] = [];
  for (const [name, start] of Object.entries(CANDIDATES)) {
    const leader = stack.use(start(url, name));
    await eventually(`${name} leads`, () => leader.output === "start\n");
    leaders.push([name, leader]);
  }
  return leaders;
}

const ignore = !hasPython();

for (const fault of ["frozen", "killed", "cut off"]) {
  Deno.test(`[I-12] [I-14] a leader that is ${fault} is replaced within 15 s`, { ignore }, async () => {
    await using daemon = await startDaemonProcess();
    using relay = await Relay.open(daemon.tcpPort);
    await using stack = new AsyncDisposableStack();
    const leaders = await startLeaders(stack, `distrilock://127.0.0.1:${relay.port}`);
    await using successor = createClient(daemon.url);
    if (fault === "cut off") relay.partition();
    else for (const [, leader] of leaders) leader.kill(fault === "frozen" ? "SIGSTOP" : "SIGKILL");
    await Promise.all(leaders.map(async ([name, leader]) => {
      await successor.acquire(name, { wait: FAILOVER_MS + SLACK_MS });
      if (fault === "cut off") equal(leader.output, "start\nend\n", `${name} has stopped first`);
    }));
  });
}

for (const outage of ["freeze", "restart"]) {
  Deno.test(`leadership outlasts a server ${outage} of 8 s`, { ignore }, async () => {
    await using daemon = await startDaemonProcess();
    using relay = await Relay.open(daemon.tcpPort);
    await using stack = new AsyncDisposableStack();
    const leaders = await startLeaders(stack, `distrilock://127.0.0.1:${relay.port}`);
    const recovery = sleep(8_000);
    if (outage === "freeze") {
      daemon.kill("SIGSTOP");
      await recovery;
      daemon.kill("SIGCONT");
    } else {
      // The relay keeps the outage at 8 s, however long the new daemon takes to start.
      relay.cut();
      relay.mute();
      daemon.kill("SIGKILL");
      await daemon.status;
      stack.use(
        await startDaemonProcess({
          directory: daemon.directory,
          flags: [`--address=127.0.0.1:${daemon.tcpPort}`],
        }),
      );
      await recovery;
      relay.mute(0);
      relay.cut();
    }
    await sleep(FAILOVER_MS - 8_000);
    for (const [name, { output, errors }] of leaders) equal(output, "start\n", `${name}: ${errors}`);
  });
}

Deno.test("the failover option sets the time until a takeover", async () => {
  await using daemon = await startDaemonProcess();
  await using leader = startCommand(daemon.url, ["lead", "a", "--failover", "6s", "--", "sh", "-c", SERVICE]);
  await eventually("the candidate leads", () => leader.output === "start\n");
  await using successor = createClient(daemon.url);
  leader.kill("SIGSTOP");
  deepEqual(await successor.tryAcquire("a"), null);
  ok(await successor.acquire("a", { wait: 6_000 + SLACK_MS }));
});
