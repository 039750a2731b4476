// `distrilock lock` in a terminal: Ctrl-C, Ctrl-Z and prompts work as they do without it.
import { doesNotMatch, equal, match, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import { type Client, connect } from "../../../client/mod.ts";
import { SAME_SIGNAL_MS } from "../../../server/cli/serve.ts";
import { HeartbeatTree } from "../../support/faults/heartbeat_tree.ts";
import { commandArgv } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, pause, within } from "../../support/eventually.ts";
import { openTerminal, type Terminal, terminalMissing } from "../../support/terminal.ts";

const missing = terminalMissing();
if (missing !== undefined) console.warn(`terminals are not tested: ${missing}`);

interface Fixture {
  readonly terminal: Terminal;
  readonly client: Client;
  readonly directory: string;
  /** Waits for terminal output that follows the previous match. */
  shows(text: RegExp): Promise<RegExpExecArray>;
}

function testWithFixture(name: string, body: (fixture: Fixture) => Promise<void>): void {
  Deno.test(name, { ignore: missing !== undefined }, async () => {
    using directory = temporaryDirectory();
    await using stack = new AsyncDisposableStack();
    const daemon = stack.use(
      await startDaemonProcess({ flags: ["--heartbeat", "500ms"] }),
    );
    const client = stack.use(await connect(daemon.url));
    const terminal = stack.use(openTerminal({ DISTRILOCK_SERVER: daemon.url, NO_COLOR: "1" }));
    let matchedLength = 0;
    const shows = async (text: RegExp) => {
      const found = await eventually(
        `${text} on the screen`,
        () => text.exec(terminal.screen.slice(matchedLength)),
        20_000,
      )
        .catch((error) => {
          throw new Error(`${error.message}:\n${terminal.screen}`);
        });
      matchedLength += found.index + found[0].length;
      return found;
    };
    await body({ terminal, client, directory: directory.path, shows });
  });
}

/**
 * Returns a shell line that runs `script` under the lock. The echoed line differs from the script's output.
 */
function line(script: string, ...options: string[]): string {
  const args = [...commandArgv(["lock", "job", ...options, "--"]), "bash", "-c", script];
  return args.map((word) => `'${word.replaceAll("'", "'\\''")}'`).join(" ") + "\n";
}

async function isHeld(client: Client): Promise<boolean> {
  return (await client.who("job")).heldCount === 1;
}

testWithFixture(
  "Ctrl-C reaches the command once, and the command determines the exit code",
  async ({ terminal, client, shows }) => {
    // The shell's `wait` is interrupted immediately, so a second signal is not coalesced with the first.
    const script = `count=0; trap 'count=$((count + 1)); echo "interrupt-$count"' INT; echo "re""ady"
    while [ $count -eq 0 ]; do sleep 0.05 & wait $!; done
    for i in 1 2 3 4 5 6; do sleep 0.05 & wait $!; done; echo "total-$count"; exit $((count + 4))`;
    await terminal.type(line(script));
    await shows(/\nready/);
    await terminal.type("\x03");
    await shows(/interrupt-1/);
    await shows(/total-1\r/);
    await terminal.type("echo code-$?\n");
    await shows(/code-5\r/);
    equal(await isHeld(client), false);
  },
);

testWithFixture(
  "a signal to the job, or to the CLI alone, reaches the command once",
  async ({ terminal, shows }) => {
    const script =
      `count=0; trap 'count=$((count + 1)); echo "term-$count"' TERM; trap 'exit $((count + 4))' USR1
    echo "re""ady"; while :; do sleep 0.05 & wait $!; done`;
    await terminal.type(line(script).trimEnd() + " &\n");
    await shows(/ready\r/);
    // Signal the whole process group, as timeout(1) and shell job control do.
    await terminal.type("kill -TERM %1\n");
    await shows(/term-1\r/);
    // Signals are forwarded in order, so a duplicate TERM would arrive before this USR1.
    await terminal.type("kill -USR1 $!; wait %1; echo code-$?\n");
    await shows(/code-5\r/);
    doesNotMatch(terminal.screen, /term-2/);
  },
);

testWithFixture("Ctrl-C reaches a command in its own process group", async ({ terminal, client, shows }) => {
  await terminal.type(line(`exec timeout 600 sh -c 'echo "re""ady"; exec sleep 600'`));
  await shows(/\nready/);
  await terminal.type("\x03");
  await eventually("the lock is released", async () => !await isHeld(client));
});

testWithFixture("Ctrl-C cancels the wait", async ({ terminal, client, shows }) => {
  await using _lock = await client.acquire("job");
  await terminal.type(line("echo no"));
  await eventually("the request is queued", async () => (await client.who("job")).waitingCount === 1);
  await terminal.type("\x03");
  await eventually("the wait is cancelled", async () => (await client.who("job")).waitingCount === 0);
  await terminal.type("echo code-$?\n");
  await shows(/code-130\r/);
});

testWithFixture(
  "Ctrl-Z suspends the command, and fg resumes it with its lock",
  async ({ terminal, client, shows }) => {
    await terminal.type(line('echo "re""ady"; read -r word; echo "read-$word"; exit 6', "--grace", "20s"));
    await shows(/\nready/);
    await terminal.type("\x1a");
    await shows(/Stopped/);
    equal(await isHeld(client), true);
    await terminal.type("jobs; fg\n");
    await shows(/Stopped[^]*bash -c|Stopped/);
    await terminal.type("hello\n");
    await shows(/read-hello\r/);
    await terminal.type("echo code-$?\n");
    await shows(/code-6\r/);
  },
);

for (const [what, isHidden] of [["a command", false], ["a command without its environment", true]] as const) {
  testWithFixture(
    `[I-13] ${what} that is suspended too long is killed before its lock is granted again`,
    async ({ terminal, client, directory, shows }) => {
      const tree = new HeartbeatTree(directory, { isStubborn: true, isHidden });
      const args = [
        ...commandArgv(["lock", "job", "--grace", "2s", "--kill-after", "300ms", "--"]),
        ...tree.command,
      ];
      await terminal.type(args.map((word) => `'${word.replaceAll("'", "'\\''")}'`).join(" ") + "\n");
      await eventually("the process tree is running", () => tree.hasStarted);
      await terminal.type("\x1a");
      await shows(/Stopped/);
      await within("the successor gets the lock", client.acquire("job"), 20_000);
      const { held: [holder] } = await client.who("job");
      await terminal.type("fg\n");
      await shows(/the command was terminated|Terminating the command/);
      await terminal.type("echo code-$?\n");
      await shows(/code-76\r/);
      ok(tree.lastBeatMs < holder!.since);
    },
  );
}

testWithFixture(
  "the command can prompt on the terminal and run in the background",
  async ({ terminal, client, shows }) => {
    await terminal.type(line('echo "as""king"; read -r word </dev/tty; echo "heard-$word"'));
    await shows(/\nasking/);
    await terminal.type("secret\n");
    await shows(/heard-secret\r/);
    await terminal.type(line('echo "back""ground"; sleep 0.3; exit 3').trimEnd() + " &\n");
    await shows(/background\r/);
    equal(await isHeld(client), true);
    await terminal.type("wait %1; echo code-$?\n");
    const [, code] = await shows(/code-(\d+)\r/);
    match(code ?? "", /^3$/);
  },
);

testWithFixture("a daemon exits when its terminal closes", async ({ terminal, directory, shows }) => {
  const flags = ["--directory", `${directory}/own`, "--address", "127.0.0.1:0", "--http-address", "off"];
  await terminal.type(`sh -c 'echo pid=$$; exec "$@"' sh ${commandArgv(["serve", ...flags]).join(" ")}\n`);
  const [, pid] = await shows(/pid=(\d+)\r/);
  const [, url = ""] = await shows(/Serving locks from \S+\/own at (distrilock:\S+)\r/);
  await using client = await connect(url, { grace: 0, reconnect: false });
  await terminal[Symbol.asyncDispose]();
  await within("the daemon disconnects", client.closed);
  // A zombie has no working directory either.
  await eventually("the daemon exits", () => !existsSync(`/proc/${pid}/cwd`));
});

testWithFixture(
  "on a terminal, a daemon prints its addresses and what its shutdown is waiting for",
  async ({ terminal, directory, shows }) => {
    const flags = [
      "--directory",
      `${directory}/own`,
      "--address",
      "127.0.0.1:0",
      "--http-address",
      "127.0.0.1:0",
    ];
    await terminal.type(commandArgv(["serve", ...flags]).join(" ") + "\n");
    const [, url = ""] = await shows(/Serving locks from \S+\/own at (distrilock:\S+)\r/);
    const [, page = ""] = await shows(/Web UI: (http:\S+)\r\nPress Ctrl-C to stop.\r/);
    match(await (await fetch(page)).text(), /<title>/);
    await using client = await connect(url, { grace: 0, reconnect: false });
    await client.acquire("job");
    // This session can resume at the next daemon.
    await using lasting = await connect(url, { grace: 5_000, reconnect: false });
    await lasting.acquire("lasting");
    await terminal.type("\x03");
    await shows(/Waiting up to 30s until 1 lock is released. Press Ctrl-C again to stop now.\r/);
    await pause(SAME_SIGNAL_MS);
    await terminal.type("\x03");
    await client.closed;
    await terminal.type("echo code-$?\n");
    await shows(/code-0\r/);
    doesNotMatch(terminal.screen, /\{"ts"/);
  },
);

testWithFixture(
  "all columns are shown if the terminal width is unknown",
  async ({ terminal, client, shows }) => {
    await client.acquire("job", { reason: "nightly" });
    await terminal.type(`stty cols 0; ${commandArgv(["who", "job"]).join(" ")}\n`);
    await shows(/job +held +EX .*nightly/);
  },
);

testWithFixture("a slow listing shows its progress only on a terminal, and erases it", async (fixture) => {
  const { terminal, directory, shows } = fixture;
  const output = new URL("../../../client/cli/output.ts", import.meta.url);
  Deno.writeTextFileSync(
    `${directory}/list.ts`,
    `import { collect, printData } from "${output}";
    async function* items() {
      yield* ["a", "b"];
      await new Promise((resolve) => setTimeout(resolve, 1_500));
      yield "c";
    }
    await printData("found " + await collect(items(), "locks") + "\\n");`,
  );
  const list = `'${Deno.execPath()}' run -qA '${directory}/list.ts'`;
  await terminal.type(`${list} 2>'${directory}/errors'; ${list}\n`);
  await shows(/found a,b,c[^]*found a,b,c/);
  const erase = "\r\x1b[K";
  const progress = `${erase}distrilock: Listing locks: 2 so far.${erase}found a,b,c`;
  ok(terminal.screen.includes(progress), terminal.screen);
  equal(Deno.readTextFileSync(`${directory}/errors`), "");
});
