// How `distrilock lock` handles standard streams, ignored signals, environment variables and background
// processes.
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { type Client, connect } from "../../../client/mod.ts";
import {
  type Command,
  commandArgv,
  runCommand,
  startCommand,
  type StartOptions,
} from "../../support/daemon/command.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { Relay } from "../../support/faults/relay.ts";

interface Fixture {
  readonly daemon: DaemonProcess;
  readonly client: Client;
  readonly directory: string;
  lock(args: readonly string[], options?: StartOptions): Command;
}

function testWithFixture(name: string, body: (fixture: Fixture) => Promise<void>): void {
  Deno.test(name, async () => {
    using directory = temporaryDirectory();
    await using stack = new AsyncDisposableStack();
    const daemon = stack.use(await startDaemonProcess());
    const client = stack.use(await connect(daemon.url));
    const lock = (args: readonly string[], options?: StartOptions) =>
      stack.use(startCommand(daemon.url, ["lock", ...args], options));
    await body({ daemon, client, directory: directory.path, lock });
  });
}

async function exitCodeOf(command: Command): Promise<number> {
  return (await within("the command exits", command.status, 30_000)).code;
}

testWithFixture("lock passes large input and output through", async ({ lock }) => {
  const bytes = 8_000_000;
  const writer = lock(["job", "--", "head", "-c", String(bytes), "/dev/zero"]);
  equal(await exitCodeOf(writer), 0);
  equal(writer.output.length, bytes);
  const reader = lock(["job", "--", "wc", "-c"]);
  await reader.feed("x".repeat(bytes));
  equal(await exitCodeOf(reader), 0);
  equal(Number(reader.output), bytes);
});

testWithFixture(
  "ls prints each line once when another program has made its full pipe non-blocking",
  async ({ daemon, client }) => {
    const names = Array.from({ length: 1_000 }, (_, index) => `name/${index}`);
    await Promise.all(names.map((name) => client.acquire(name)));
    const perl = "fcntl(STDOUT, F_SETFL, O_WRONLY | O_NONBLOCK); exec @ARGV";
    const script = `perl -MFcntl -e '${perl}' -- "$@" | { sleep 1; cat; }`;
    const { stdout } = await new Deno.Command("bash", {
      args: ["-c", script, "bash", ...commandArgv(["ls", "-o", "jsonl"])],
      env: { DISTRILOCK_SERVER: daemon.url },
    }).output();
    const lines = new TextDecoder().decode(stdout).trimEnd().split("\n");
    deepEqual(lines.map((line) => JSON.parse(line).name), names.toSorted());
  },
);

testWithFixture(
  "a command with a broken output pipe exits as it would without a lock",
  async ({ daemon, client }) => {
    const script = '"$@" | head -n 1; echo "${PIPESTATUS[0]}"';
    const { stdout } = await new Deno.Command("bash", {
      args: ["-c", script, "bash", ...commandArgv(["lock", "job", "--", "yes"])],
      env: { DISTRILOCK_SERVER: daemon.url },
    }).output();
    equal(new TextDecoder().decode(stdout), "y\n141\n");
    equal((await client.who("job")).heldCount, 0);
  },
);

testWithFixture(
  "a full disk gives a readable error, and commands continue if stderr is unwritable",
  async ({ client, daemon, lock }) => {
    const to = (output: string) => ({ before: ["sh", "-c", `exec "$@" ${output}/dev/full`, "sh"] });
    await using status = startCommand(daemon.url, ["status"], to(">"));
    equal(await exitCodeOf(status), 64);
    match(status.errors, /^distrilock: Cannot write to standard output: ENOSPC\.\n/);
    await using _held = await client.acquire("job");
    equal(await exitCodeOf(lock(["job", "-n", "--", "true"], to("2>"))), 75);
  },
);

/** Runs a program with stderr on a full pipe, like a terminal after Ctrl-S. */
const FULL_PIPE =
  'mkfifo "$0"; exec 2<>"$0"; dd if=/dev/zero of="$0" oflag=nonblock status=none 2>/dev/null; exec "$@"';

testWithFixture("a guard blocked on stderr does not keep the lock", async ({ client, directory, lock }) => {
  const before = ["sh", "-c", FULL_PIPE, `${directory}/messages`];
  const script = "exec 2>/dev/null; trap 'echo signalled; exit' TERM; echo ready; sleep 20 & wait";
  const command = lock(["job", "--grace", "3s", "--kill-after", "1s", "--", "sh", "-c", script], { before });
  await eventually("the command is running", () => command.output === "ready\n");
  await using messages = await Deno.open(`${directory}/messages`);
  command.kill("SIGSTOP");
  await eventually("the guard terminates the command", () => command.output === "ready\nsignalled\n");
  command.kill("SIGCONT");
  try {
    await within("the lock is granted", client.acquire("job"));
  } finally {
    await messages.read(new Uint8Array(65_536));
  }
  equal(await exitCodeOf(command), 76);
});

testWithFixture("a stalled stderr reader blocks neither lock nor its command", async (fixture) => {
  const { client, daemon, directory } = fixture;
  const relay = await Relay.open(daemon.tcpPort);
  const { port } = relay;
  const before = ["sh", "-c", FULL_PIPE, `${directory}/messages`];
  const args = ["lock", "job", "--grace", "20s", "--", "cat"];
  await using command = startCommand(`distrilock://127.0.0.1:${port}`, args, { before });
  const holder = async () => (await client.who("job")).held[0];
  await eventually("the CLI holds the lock", holder);
  relay[Symbol.dispose]();
  await eventually("the CLI's session is detached", async () => (await holder())?.detachedUntil);
  using _relay = await Relay.open(daemon.tcpPort, port);
  await eventually("the CLI has reconnected", async () => (await holder())?.detachedUntil === undefined);
  await command.feed("");
  equal(await exitCodeOf(command), 0);
});

testWithFixture("signals that are ignored stay ignored, as under nohup", async ({ lock }) => {
  const script = "kill -HUP $$; kill -INT $$; tr '\\0' '\\n' </proc/$$/environ | grep dotted; cat; exit 4";
  // The shell ignores INT and execs nohup, which ignores HUP. Shells drop variables with a dot in the name.
  const before = ["sh", "-c", "trap '' INT; exec nohup env dotted.name=1 \"$@\"", "sh"];
  const command = lock(["job", "--", "sh", "-c", script], { before });
  await eventually("the command survives its own signals", () => command.output === "dotted.name=1\n");
  command.kill("SIGHUP");
  command.kill("SIGINT");
  await command.feed("");
  equal(await exitCodeOf(command), 4);
});

testWithFixture(
  "lock passes multiple names, labels and times to its command",
  async ({ client, lock, daemon }) => {
    const command = lock([
      ...["b", "a", "--label", "team=ops", "--ttl", "1m", "--max-hold", "1h", "--reason", "why", "--"],
      ...[
        "sh",
        "-c",
        'echo "$DISTRILOCK_NAME|$DISTRILOCK_TOKEN|$DISTRILOCK_EXPIRES|$DISTRILOCK_SERVER"; cat',
      ],
    ]);
    const line = await eventually(
      "the command prints its variables",
      () => /^.*\n/.exec(command.output)?.[0].trim(),
    );
    const [names, tokens, expires, server] = line.split("|");
    const held = await Promise.all(["a", "b"].map(async (name) => (await client.who(name)).held[0]));
    equal(names, "a\tb");
    deepEqual(tokens, held.map((party) => party?.token).join(" "));
    equal(Number(expires), held[0]?.expires);
    equal(server, daemon.url);
    deepEqual([held[0]?.labels, held[0]?.reason], [{ team: "ops" }, "why"]);
    await command.feed("");
    equal(await exitCodeOf(command), 0);
  },
);

testWithFixture(
  "background processes outlive the command without delaying the release",
  async (fixture) => {
    const { client, directory, lock } = fixture;
    const script =
      `(for i in $(seq 50); do sleep 0.02; done; echo late >${directory}/late) </dev/null >/dev/null 2>&1 & exit 2`;
    const command = lock(["job", "--", "sh", "-c", script]);
    equal(await exitCodeOf(command), 2);
    ok(await client.tryAcquire("job"));
    await eventually("the background process finishes", () => {
      try {
        return Deno.readTextFileSync(`${directory}/late`) === "late\n";
      } catch (error) {
        if (!(error instanceof Deno.errors.NotFound)) throw error;
        return false;
      }
    });
  },
);

testWithFixture("lock propagates every exit code of its command", async ({ daemon }) => {
  for (const code of [1, 64, 75, 76, 128, 255]) {
    const ended = await runCommand(daemon.url, ["lock", "job", "--", "sh", "-c", `exit ${code}`]);
    deepEqual([ended.code, ended.errors], [code, ""]);
  }
  for (const [signal, code] of [["KILL", 137], ["HUP", 129], ["SEGV", 139]] as const) {
    const ended = await runCommand(daemon.url, ["lock", "job", "--", "sh", "-c", `kill -${signal} $$`]);
    equal(ended.code, code);
  }
});

testWithFixture(
  "lock fails over between servers and reads its access key from a file",
  async ({ daemon, directory }) => {
    const servers = `distrilock://127.0.0.1:1,${daemon.url}`;
    equal((await runCommand(servers, ["lock", "job", "--", "true"])).code, 0);
    equal((await runCommand(servers, ["who", "job", "--server", "distrilock://127.0.0.1:1"])).code, 69);
    const empty = `${directory}/empty`;
    Deno.writeTextFileSync(empty, "\n");
    const tooLong = `${directory}/long`;
    Deno.writeTextFileSync(tooLong, "k".repeat(513));
    for (const path of [`${directory}/none`, empty, tooLong]) {
      const { code, errors } = await runCommand(daemon.url, ["ls", "--access-key-file", path]);
      equal(code, 64);
      match(
        errors,
        new RegExp(`^distrilock: (Cannot read the access key|Invalid access key file) ${path}: `),
      );
    }
    Deno.writeTextFileSync(empty, "s3cret\n");
    const printKeyFile = [
      "lock",
      "job",
      "--access-key-file",
      empty,
      "--",
      "sh",
      "-c",
      'echo "$DISTRILOCK_ACCESS_KEY_FILE"',
    ];
    equal((await runCommand(daemon.url, printKeyFile)).output, `${empty}\n`);
    // The remaining cases are validated by the daemon.
    const result = await runCommand(daemon.url, ["ls", "--access-key-file", empty]);
    doesNotMatch(result.errors, /Cannot read|Invalid access key file/);
  },
);

Deno.test("lock reports a grace period that is too short for its command", async () => {
  const cases = [[
    "1s",
    69,
    /^distrilock: The server guarantees lock "job" .* or raise the server's --grace-max\.\n$/,
  ], [
    "0s",
    5,
    /^distrilock: The server allows no grace period\. /,
  ]] as const;
  for (const [graceMax, expectedCode, message] of cases) {
    await using daemon = await startDaemonProcess({ flags: ["--grace-max", graceMax] });
    const lock = ["lock", "job", "--kill-after", "4s", "--", "sh", "-c", "exit 5"];
    const { code, errors } = await runCommand(daemon.url, lock);
    equal(code, expectedCode, errors);
    match(errors, message);
    await using client = await connect(daemon.url);
    equal((await client.who("job")).heldCount, 0);
  }
});

testWithFixture("lock reports an inaccessible working directory", async ({ directory, lock }) => {
  const closed = `${directory}/closed`;
  Deno.mkdirSync(closed);
  // Root bypasses directory permissions unless it drops those capabilities.
  const dropCapabilities = Deno.uid() === 0 ? ["setpriv", "--bounding-set=-all"] : [];
  const before = [...dropCapabilities, "sh", "-c", 'cd "$0" && chmod 0 . && exec "$@"', closed];
  const command = lock(["job", "--", "true"], { before });
  equal(await exitCodeOf(command), 126);
  equal(
    command.errors,
    `distrilock: Cannot run "true": permission denied for the working directory ${closed}. Change directory first (cd /).\n`,
  );
  Deno.chmodSync(closed, 0o700);
});
