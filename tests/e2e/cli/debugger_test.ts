// SIGUSR1 opens no debugger, through which any local user could run code.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../client/mod.ts";
import { openDirectory } from "../../../mod.ts";
import { startCommand, startProcess } from "../../support/daemon/command.ts";
import { startDaemon, startDaemonProcess, WITHOUT_FFI } from "../../support/daemon/daemon.ts";
import { helperDirectory, helpersOf } from "../../support/daemon/helper_daemons.ts";
import { eventually } from "../../support/eventually.ts";

/** Deno begins to listen for the signal half a second after its start. */
const ARMED_MS = 800;
/** Time for a debugger to open. */
const OPENING_MS = 300;
const LISTEN_STATE = "0A";

/** Returns the TCP ports on which a process listens, as hexadecimal addresses. See proc_net(5). */
function listeningAddresses(pid: number): string[] {
  const targets = [...Deno.readDirSync(`/proc/${pid}/fd`)].flatMap(({ name }) => {
    try {
      return Deno.readLinkSync(`/proc/${pid}/fd/${name}`);
    } catch (error) {
      if (!(error instanceof Deno.errors.NotFound)) throw error;
      return [];
    }
  });
  const rows = Deno.readTextFileSync(`/proc/${pid}/net/tcp`).split("\n").map((line) =>
    line.trim().split(/\s+/)
  );
  const own = rows.filter((row) => row[3] === LISTEN_STATE && targets.includes(`socket:[${row[9]}]`));
  return own.map((row) => row[1]!).sort();
}

async function expectNoDebugger(pid: number): Promise<void> {
  const before = listeningAddresses(pid);
  for (const pauseMs of [0, ARMED_MS]) {
    await sleep(pauseMs);
    Deno.kill(pid, "SIGUSR1");
    await sleep(OPENING_MS);
    deepEqual(listeningAddresses(pid), before);
  }
}

for (const [title, permissions] of [["with FFI", []], ["without FFI", WITHOUT_FFI]] as const) {
  Deno.test(`a server ${title} survives SIGUSR1, and opens no debugger`, async () => {
    await using daemon = await startDaemonProcess({ permissions: [...permissions] });
    await expectNoDebugger(daemon.pid);
    await using client = await connect(daemon.url);
    await client.request("a", () => {});
  });
}

Deno.test("a helper daemon survives SIGUSR1, and opens no debugger", async () => {
  await using directory = helperDirectory();
  await using client = await openDirectory(directory.path);
  await using lock = await client.acquire("a");
  const pids = helpersOf(directory.path);
  await expectNoDebugger(pids[0]!);
  deepEqual([helpersOf(directory.path), await lock.verify()], [pids, true]);
});

for (const args of [["lock", "a"], ["once", "a", "--every", "1h"], ["lead", "a"]]) {
  Deno.test(`${args[0]} forwards every SIGUSR1 once, and opens no debugger`, async () => {
    await using daemon = await startDaemon();
    const script = "trap 'echo usr1' USR1; trap exit TERM; echo ready; while :; do sleep 0.05; done";
    await using command = startCommand(daemon.url, [...args, "--", "sh", "-c", script]);
    await eventually("the command runs", () => command.output !== "");
    await expectNoDebugger(command.pid);
    await eventually("both signals arrive", () => command.output.endsWith("usr1\nusr1\n"));
    command.kill("SIGTERM");
    await command.status;
    equal(command.output, "ready\nusr1\nusr1\n");
    doesNotMatch(command.errors, /debugger|inspector/i);
  });
}

Deno.test("Deno still needs the workaround in client/cli/debugger_signal.ts", async () => {
  const program =
    'Deno.addSignalListener("SIGUSR1", () => {}); console.log("ready"); setInterval(() => {}, 1e3);';
  await using deno = startProcess([Deno.execPath(), "run", "--no-config", "-"]);
  await deno.feed(program);
  await eventually("the program runs", () => deno.output !== "");
  await eventually(
    "Deno reacts to the signal",
    () => {
      deno.kill("SIGUSR1");
      return deno.errors !== "";
    },
    undefined,
    100,
  );
  // The debugger's port may be in use.
  match(deno.errors, /Debugger listening|Failed to start inspector/);
});
