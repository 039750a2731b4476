// The CLI as a subprocess, against two daemons that share a directory.
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { cpSync } from "node:fs";
import { userInfo } from "node:os";
import { allProcesses, processTreeOf, send } from "../../../client/cli/child.ts";
import { type Client, connect } from "../../../client/mod.ts";
import { type Command, commandArgv, runCommand, startCommand } from "../../support/daemon/command.ts";
import {
  acquiresAfterSessions,
  type DaemonProcess,
  scrape,
  startDaemonProcess,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";
import { DEFAULT_TIMEOUT_MS, eventually, within } from "../../support/eventually.ts";
import { freePorts } from "../../support/ports.ts";

interface Fixture {
  readonly a: DaemonProcess;
  readonly b: DaemonProcess;
  /** The shared lock directory. */
  readonly path: string;
  /** A client of daemon A. */
  readonly client: Client;
  /** Starts `distrilock lock job …` at a daemon. */
  lock(daemon: DaemonProcess, ...args: readonly string[]): Command;
}

function testWithFixture(name: string, body: (fixture: Fixture) => Promise<void>): void {
  Deno.test(name, async () => {
    using directory = temporaryDirectory();
    await using stack = new AsyncDisposableStack();
    const [a, b] = await Promise.all([1, 2].map(() => startDaemonProcess({ directory: directory.path })));
    for (const daemon of [a, b]) stack.use(daemon);
    const client = stack.use(await connect(a!.url));
    const lock = ({ url }: DaemonProcess, ...args: readonly string[]) =>
      stack.use(startCommand(url, ["lock", "job", ...args]));
    await body({ a: a!, b: b!, path: directory.path, client, lock });
  });
}

/** Keeps a shell busy. The loop is bounded so that a failed test leaves no process behind. */
const LOOP = "for i in $(seq 600); do sleep 0.02; done";

/** Waits until the command prints `line`. */
async function printed(command: Command, line: string): Promise<void> {
  await eventually(`${line} in the output`, () => command.output.split("\n").includes(line));
}

async function exitCodeOf(command: Command): Promise<number> {
  return (await within("the command exits", command.status)).code;
}

testWithFixture("lock finds its command without PATH, and sets none", async ({ a }) => {
  const before = ["env", "--default-signal", "-u", "PATH"];
  const { code, output, errors } = await runCommand(a.url, ["lock", "free", "--", "env"], { before });
  deepEqual([code, /^DISTRILOCK_NAME=free$/m.test(output), /^PATH=/m.test(output)], [0, true, false], errors);
});

testWithFixture(
  "lock exits with its command's code, or with its own code on failure",
  async ({ a, b, client }) => {
    await using _held = await client.acquire("held");
    const cases: readonly (readonly [args: string, code: number])[] = [
      ["lock free -- true", 0],
      ["lock free -- sh -c 'exit 7'", 7],
      ["lock free -- sh -c 'kill -TERM $$'", 143],
      ["lock free -m shared --reason why -- true", 0],
      ["lock held -m NL -n -- true", 0],
      ["lock held -n -- echo no", 75],
      ["lock held -w 50ms -- echo no", 75],
      ["lock held -n -E 3 -- echo no", 3],
      ["lock free -- /nowhere/to/be/found", 127],
      ["lock free -- /dev/null", 126],
      ["lock", 64],
      ["lock free", 64],
      ["lock free -m X -- echo no", 64],
      ["lock free -w soon -- echo no", 64],
      ["lock 'a\tb' -- echo no", 64],
      ["lock free echo no", 64],
      ["lock free --steal -- echo no", 64],
      ["dance", 64],
      ["jobs nightly --register", 64],
      ["jobs nightly --every 1d", 64],
      ["ls --server http://127.0.0.1/", 64],
      ["lock free --server distrilock://127.0.0.1:1 --connect-timeout 1s -- echo no", 69],
      ["who held", 0],
      ["--version", 0],
      ["-v", 0],
      ["-V", 0],
      ["lock --help", 0],
    ];
    // Background tests inherit ignored signals, in which case a shell would spawn the command and report
    // errors.
    const before = ["env", "--default-signal"];
    for (const [index, [args, expectedCode]] of cases.entries()) {
      const { code, output, errors } = await runCommand(index % 2 ? a.url : b.url, splitArguments(args), {
        before,
      });
      equal(code, expectedCode, `${args}: ${errors}`);
      if (expectedCode === 0 || expectedCode === 7 || expectedCode === 143) continue;
      equal(output, "", args);
      match(errors, /^distrilock: \S/, `${args}: ${errors}`);
    }
    equal((await client.who("free")).heldCount + (await client.who("free")).waitingCount, 0);
    ok(await client.tryAcquire("free"), "no command left its lock behind");
  },
);

/** Splits a line into arguments, honoring single quotes. */
function splitArguments(line: string): string[] {
  return [...line.matchAll(/'([^']*)'|(\S+)/g)].map(([, quoted, plain]) => quoted ?? plain ?? "");
}

testWithFixture("lock passes lock details and stdin to its command", async ({ a, client }) => {
  const script =
    'echo "$DISTRILOCK_NAME $DISTRILOCK_MODE"; echo "$DISTRILOCK_TOKEN"; echo "$DISTRILOCK_SESSION"; cat';
  // Many containers do not set these variables.
  const environment = { USER: "", LOGNAME: "" };
  await using command = startCommand(a.url, ["lock", "job", "-m", "update", "--", "sh", "-c", script], {
    environment,
  });
  const [held] = await eventually("the lock is granted", async () => {
    const { held } = await client.who("job");
    return held.length > 0 && held;
  });
  await command.feed("line one\nline two without end");
  equal(await exitCodeOf(command), 0);
  deepEqual(command.output.split("\n"), [
    "job PW",
    String(held?.token),
    held?.session,
    "line one",
    "line two without end",
  ]);
  deepEqual([held?.mode, held?.reason, held?.client?.name], ["PW", "sh", userInfo().username]);
  equal((await client.who("job")).heldCount, 0);
});

testWithFixture("non-UTF-8 arguments and variables reach the command unchanged", async ({ a }) => {
  // The runtimes cannot pass non-UTF-8 arguments, so a shell appends one. Shells drop variables with a dot in
  // the name.
  const before = [
    "sh",
    "-c",
    `ODD=$(printf 'a\\351\\n\\200.'); export ODD; exec env dotted.name=1 "$@" "$(printf 'caf\\351.txt')"`,
    "sh",
  ];
  const script =
    `tr '\\0' '\\n' </proc/$$/environ | grep dotted; shift 4000; printf "%s|%s|%s" "$ODD" "$1" "$2" | od -An -tx1`;
  // Exceed the size limit of a single argument in total, as xargs does.
  const many = Array.from({ length: 4_000 }, (_, index) => `somebody's "file" no. ${index} (copy).txt`);
  const args = ["lock", "job", "--", "sh", "-c", script, "sh", ...many, "é\n"];
  await using command = startCommand(a.url, args, { before });
  equal(await exitCodeOf(command), 0);
  equal(
    command.output.replaceAll(/\s+/g, " "),
    "dotted.name=1 61 e9 0a 80 2e 7c c3 a9 0a 7c 63 61 66 e9 2e 74 78 74 ",
  );
});

testWithFixture(
  "[smoke:cli] a second lock waits for the first one, at another daemon",
  async ({ a, b, client, lock }) => {
    const script = ["--", "sh", "-c", 'echo "got $DISTRILOCK_TOKEN"; cat'];
    const first = lock(a, ...script);
    await eventually("the first command holds the lock", () => first.output.startsWith("got "));
    const second = lock(b, ...script);
    await using clientOfB = await connect(b.url);
    await eventually(
      "the second request is queued",
      async () => (await clientOfB.who("job")).waitingCount === 1,
    );
    equal(second.output, "");
    equal((await client.who("job")).heldCount, 1);
    await first.feed("bye\n");
    equal(await exitCodeOf(first), 0);
    await eventually("the second command holds the lock", () => second.output.startsWith("got "));
    const [one, other] = [first, second].map(({ output }) => Number(/\d+/.exec(output)?.[0]));
    ok(one! < other!, "the second holder has a greater token");
    await second.feed("");
    equal(await exitCodeOf(second), 0);
  },
);

testWithFixture("lock reports the blocker unless it is quiet", async ({ a, client, lock }) => {
  const held = await client.acquire("job", { reason: "rebill" });
  const [waiting, quiet] = [lock(a, "--", "true"), lock(a, "--quiet", "--", "true")];
  await eventually("both requests are queued", async () => (await client.who("job")).waitingCount === 2);
  await eventually("the CLI prints a notice", () => waiting.errors !== "");
  match(waiting.errors, /^distrilock: Waiting for "job", held by .* for \ds \(rebill\)\.\n$/);
  // The name is free, but its first waiter is also waiting for another name.
  await using _site = await client.acquire("site");
  await using first = startCommand(a.url, ["lock", "deploy", "site", "--reason", "release7", "--", "true"]);
  await eventually("the request is queued", async () => (await client.who("deploy")).waitingCount === 1);
  await using behind = startCommand(a.url, ["lock", "deploy", "--", "true"]);
  await eventually("both commands report their blockers", () => behind.errors !== "" && first.errors !== "");
  match(
    behind.errors,
    /^distrilock: Waiting for "deploy", behind .*, which has waited for \ds \(release7\)\.\n$/,
  );
  match(first.errors, /^distrilock: Waiting for "site", held by /);
  // Contention that counts as success prints nothing, because cron would mail the output.
  const losers = [
    lock(a, "-n", "-E", "0", "--", "false"),
    lock(a, "-qn", "--", "false"),
    lock(a, "-n", "--", "false"),
  ];
  deepEqual(await Promise.all(losers.map(exitCodeOf)), [0, 75, 75]);
  deepEqual(losers.map(({ errors }) => errors === ""), [true, true, false]);
  // A command that can never run, because the daemon rejects its duration, is still reported.
  const never = lock(a, "-qn", "-E", "0", "--at-least", "2d", "--", "true");
  equal(await exitCodeOf(never), 69);
  match(never.errors, /^distrilock: The minimum hold of \d+ ms exceeds /);
  await held.release();
  deepEqual(await Promise.all([waiting, quiet].map(exitCodeOf)), [0, 0]);
  equal(quiet.errors, "");
});

Deno.test("lock reports a limit even with -E 0, with a different exit code than for a held lock", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--locks-max", "2"] });
  await using client = await connect(daemon.url);
  await using _held = await client.acquire("job");
  equal((await runCommand(daemon.url, ["lock", "job", "-n", "-E", "0", "--", "false"])).code, 0);
  await using _waiting = startCommand(daemon.url, ["lock", "job", "--", "true"]);
  await eventually("the request is queued", async () => (await client.who("job")).waitingCount === 1);
  const { code, errors } = await runCommand(daemon.url, ["lock", "job", "-E", "0", "--", "false"]);
  equal(code, 69);
  match(errors, /^distrilock: Cannot /);
});

testWithFixture(
  "a break terminates the command, and lock prints the reason",
  async ({ a, client, lock }) => {
    const command = lock(a, "--", "sh", "-c", `echo ready; ${LOOP}`);
    await printed(command, "ready");
    const { held: [holder] } = await client.who("job");
    await client.break("job", { token: holder!.token!, reason: "app3 burnt down" });
    equal(await exitCodeOf(command), 76);
    match(
      command.errors,
      /^distrilock: Lock "job" was lost: an administrator broke it: app3 burnt down\. Terminating/,
    );
  },
);

testWithFixture("killing the CLI passes its lock to the next waiter", async ({ a, b, lock }) => {
  const first = lock(a, "--grace", "0", "--", "sh", "-c", "echo ready; exec cat");
  await printed(first, "ready");
  const second = lock(b, "--", "echo", "mine");
  await using clientOfB = await connect(b.url);
  await eventually(
    "the second request is queued",
    async () => (await clientOfB.who("job")).waitingCount === 1,
  );
  first.kill("SIGKILL");
  equal(await exitCodeOf(second), 0);
  equal(second.output, "mine\n");
});

testWithFixture(
  "signals are forwarded, and the command determines the exit code",
  async ({ a, client, lock }) => {
    const script = `trap 'echo usr1' USR1; trap 'echo hup' HUP; trap 'exit 9' TERM; echo ready; ${LOOP}`;
    const command = lock(a, "--", "sh", "-c", script);
    await printed(command, "ready");
    for (const [signal, line] of [["SIGUSR1", "usr1"], ["SIGHUP", "hup"]] as const) {
      command.kill(signal);
      await printed(command, line);
    }
    equal((await client.who("job")).heldCount, 1);
    command.kill("SIGTERM");
    equal(await exitCodeOf(command), 9);
    equal((await client.who("job")).heldCount, 0);
  },
);

function unitOf(command: Command) {
  return processTreeOf(allProcesses() ?? [], ({ pid }) => pid === command.pid);
}

/** Sends a signal as systemd does: to the main process, then to its whole control group. */
function signalUnit(command: Command, signal: NodeJS.Signals): void {
  for (const { pid } of unitOf(command)) send(pid, signal);
}

testWithFixture("a signal for all processes of a unit reaches the command once", async ({ a, lock }) => {
  const script = `count=0; trap 'count=$((count + 1)); echo "term $count"' TERM; trap 'exit $count' USR1
    echo ready; while :; do sleep 0.02 & wait $!; done`;
  const command = lock(a, "--", "bash", "-c", script);
  await printed(command, "ready");
  signalUnit(command, "SIGTERM");
  await printed(command, "term 1");
  command.kill("SIGUSR1");
  equal(await exitCodeOf(command), 1);
  equal(command.output, "ready\nterm 1\n");
});

for (const target of ["lock alone", "all processes"]) {
  testWithFixture(
    `[I-13] a signal for ${target} terminates a shell, and its child keeps the lock during cleanup`,
    async (fixture) => {
      const step = "trap 'echo signalled; read line; exit' TERM; echo ready; read line";
      const command = fixture.lock(fixture.a, "--", "sh", "-c", 'sh -c "$0"; echo next', step);
      await printed(command, "ready");
      if (target === "lock alone") command.kill("SIGTERM");
      else signalUnit(command, "SIGTERM");
      await eventually(
        "the CLI reports waiting for subprocesses",
        () => /Waiting for its subprocesses \d+,/.test(command.errors),
      );
      equal((await fixture.client.who("job")).heldCount, 1);
      await command.feed("\n");
      equal(await exitCodeOf(command), 143);
      equal(command.output, "ready\nsignalled\n");
    },
  );
}

testWithFixture(
  "a signal that terminates a shell spares its background processes",
  async ({ a, client, lock }) => {
    const server = "echo ready; head -n 1 <&3";
    for (const [start, signal] of [["setsid", "SIGTERM"], ["nohup", "SIGHUP"]] as const) {
      const command = lock(a, "--", "sh", "-c", `exec 3<&0; ${start} sh -c "$0" & wait`, server);
      await printed(command, "ready");
      command.kill(signal);
      await eventually("the lock is released", async () => (await client.who("job")).heldCount === 0);
      await command.feed("alive\n");
      await printed(command, "alive");
    }
  },
);

testWithFixture(
  "a command with a signal handler controls what its children receive, until the next signal",
  async ({ a, lock }) => {
    // The child stops itself, so the CLI must also continue it.
    const step = "trap 'echo signalled; exit' TERM; echo ready; kill -STOP $$";
    const script = `trap 'exit 143' TERM; sh -c "$0" & wait`;
    const command = lock(a, "--", "sh", "-c", script, step);
    await printed(command, "ready");
    command.kill("SIGTERM");
    await eventually(
      "the CLI reports waiting for subprocesses",
      () => command.errors.includes("Waiting for its subprocesses"),
    );
    equal(command.output, "ready\n");
    command.kill("SIGTERM");
    equal(await exitCodeOf(command), 143);
    equal(command.output, "ready\nsignalled\n");
  },
);

testWithFixture(
  "[I-13] a child that ignores signals during cleanup keeps the lock",
  async ({ a, client, lock }) => {
    const step = `trap 'trap "" HUP; read line; exit' HUP; echo ready; read line`;
    const command = lock(a, "--", "sh", "-c", `sh -c 'sh -c "$0"; :' "$0"; :`, step);
    await printed(command, "ready");
    command.kill("SIGHUP");
    await eventually(
      "the CLI reports waiting for subprocesses",
      () => command.errors.includes("Waiting for its subprocesses"),
    );
    equal((await client.who("job")).heldCount, 1);
  },
);

testWithFixture(
  "a signal to the CLI's process group, as from timeout(1), also reaches the running child",
  async ({ a, lock }) => {
    const script = "trap 'echo cleaned; exit 3' TERM; sh -c 'echo ready; kill -STOP $$; exec cat'; echo next";
    const command = lock(a, "--", "sh", "-c", script);
    await printed(command, "ready");
    send(-command.pid, "SIGTERM");
    equal(await exitCodeOf(command), 3);
    equal(command.output, "ready\ncleaned\n");
  },
);

testWithFixture(
  "lock forwards signals when it alone is continued after its process group was stopped",
  async ({ a, lock }) => {
    const command = lock(a, "--", "sh", "-c", "echo ready; exec cat");
    await printed(command, "ready");
    send(-command.pid, "SIGSTOP");
    for (const signal of ["SIGCONT", "SIGTERM"] as const) command.kill(signal);
    equal(await exitCodeOf(command), 143);
  },
);

for (const problem of ["after a HUP for all processes", "with a PATH that has no tools"]) {
  testWithFixture(`[I-13] the guard terminates the command of a stopped CLI, ${problem}`, async ({ a }) => {
    const script = "trap '' HUP; trap 'echo signalled; exit' TERM; echo ready; read line";
    const environment = problem.includes("PATH") ? { PATH: "/nowhere" } : {};
    const args = ["lock", "job", "--grace", "4", "--", "/bin/sh", "-c", script];
    await using command = startCommand(a.url, args, { environment });
    await printed(command, "ready");
    await eventually("the guard waits", () => unitOf(command).some(({ program }) => program === "timeout"));
    if (problem.includes("HUP")) signalUnit(command, "SIGHUP");
    command.kill("SIGSTOP");
    await printed(command, "signalled");
  });
}

testWithFixture("lead restarts a command killed by a SIGHUP sent only to the command", async ({ a }) => {
  await using command = startCommand(a.url, ["lead", "job", "--", "sh", "-c", "echo ran; exit 129"]);
  await eventually("the command has run twice", () => command.output.startsWith("ran\nran\n"));
});

testWithFixture("a signal cancels the wait and leaves no waiter", async ({ a, client, lock }) => {
  const held = await client.acquire("job");
  for (const [signal, code] of [["SIGINT", 130], ["SIGTERM", 143]] as const) {
    const command = lock(a, "--", "echo", "no");
    await eventually("the request is queued", async () => (await client.who("job")).waitingCount === 1);
    command.kill(signal);
    equal(await exitCodeOf(command), code);
    equal(command.output, "");
    equal((await client.who("job")).waitingCount, 0);
  }
  await held.release();
  equal((await client.who("job")).heldCount, 0);
});

testWithFixture(
  "[I-13] a command gets one SIGTERM even if the CLI resumes while the guard is terminating it",
  async ({ a, lock }) => {
    const script = `trap 'echo signalled' TERM; echo ready; ${LOOP}`;
    const command = lock(a, "--grace", "6s", "--kill-after", "3s", "--", "sh", "-c", script);
    await printed(command, "ready");
    command.kill("SIGSTOP");
    await printed(command, "signalled");
    command.kill("SIGCONT");
    equal(await exitCodeOf(command), 76);
    equal(command.output, "ready\nsignalled\n");
  },
);

testWithFixture(
  "[I-13] a resumed CLI releases only after its guard has killed the orphans",
  async ({ a, b, lock }) => {
    const orphan = `trap 'echo signalled; sleep 1; date +%s%3N; exit' TERM; echo ready; ${LOOP}`;
    const args = ["sh", "-c", 'env -i setsid sh -c "$0" & wait', orphan];
    const command = lock(a, "--grace", "6s", "--kill-after", "3s", "--", ...args);
    await printed(command, "ready");
    await using successor = await connect(b.url);
    const inherited = successor.acquire("job").then(() => Date.now());
    command.kill("SIGSTOP");
    await printed(command, "signalled");
    command.kill("SIGCONT");
    equal(await exitCodeOf(command), 76);
    const [, lastMs] = /signalled\n(\d+)/.exec(command.output) ?? [];
    ok(Number(lastMs) <= await inherited, command.output);
  },
);

testWithFixture("[I-13] the guard kills processes spawned just before its SIGKILL", async ({ a, lock }) => {
  const script = `trap 'env -i setsid sh -c "sleep 5; echo left"' TERM; echo ready; ${LOOP}`;
  const command = lock(a, "--kill-after", "900ms", "--", "sh", "-c", script);
  await printed(command, "ready");
  command.kill("SIGKILL");
  await exitCodeOf(command);
  equal(command.output, "ready\n");
});

testWithFixture("a command under nested locks sees the inner lock, and keeps its slot", async ({ a }) => {
  const inner = commandArgv(["lock", "inner", "--", "sh", "-c", "env | grep ^DISTRILOCK"]);
  const outer = ["lock", "outer", "--slots", "2", "--max-hold", "1h", "--", ...inner];
  const { output } = await runCommand(a.url, outer);
  match(output, /^DISTRILOCK_NAME=inner$/m);
  match(output, /^DISTRILOCK_SLOT=0$/m);
  doesNotMatch(output, /^DISTRILOCK_EXPIRES=/m);
});

testWithFixture("a command under nested locks gets one SIGTERM from the outer guard", async ({ a, lock }) => {
  const script = `trap 'echo signalled; left=25' TERM; echo ready; left=600
    while [ $left -gt 0 ]; do sleep 0.02; left=$((left - 1)); done`;
  const command = lock(a, "--", ...commandArgv(["lock", "inner", "--", "sh", "-c", script]));
  await printed(command, "ready");
  command.kill("SIGKILL");
  await exitCodeOf(command);
  equal(command.output, "ready\nsignalled\n");
});

testWithFixture(
  "[I-13] losing the lock terminates the command with SIGTERM, then SIGKILL",
  async ({ a, lock }) => {
    const script = (
      onTerm: string,
    ) => ["sh", "-c", `trap '${onTerm}' TERM; echo ready; ${LOOP}`];
    const polite = lock(a, "-m", "CR", "--grace", "3s", "--", ...script("echo tidy; exit 5"));
    const stubborn = lock(
      a,
      "-m",
      "CR",
      "--grace",
      "3s",
      "--kill-after",
      "200ms",
      "--",
      ...script("echo never"),
    );
    const brief = lock(a, "-m", "CR", "--grace", "3s", "--on-lost", "kill", "--", ...script("echo never"));
    const ignoring = lock(
      a,
      "-m",
      "CR",
      "--grace",
      "3s",
      "--on-lost",
      "ignore",
      "--",
      "sh",
      "-c",
      "echo ready; cat; exit 4",
    );
    const all = [polite, stubborn, brief, ignoring];
    for (const command of all) await printed(command, "ready");
    a.kill("SIGKILL");
    deepEqual(await Promise.all([polite, stubborn, brief].map(exitCodeOf)), [76, 76, 76]);
    deepEqual(all.map(({ output }) => output), ["ready\ntidy\n", "ready\nnever\n", "ready\n", "ready\n"]);
    for (const { errors } of [polite, stubborn, brief]) {
      match(errors, /^distrilock: (The lock|Lock) .* Terminating the command\.$/m);
    }
    await eventually(
      "the CLI prints a notice",
      () => ignoring.errors.includes('distrilock: Lock "job" was lost: '),
    );
    await ignoring.feed("");
    equal(await exitCodeOf(ignoring), 4);
  },
);

testWithFixture("ls and who list holders and waiters", async ({ a, b, client, lock }) => {
  const lines = async (server: string, ...args: string[]) => {
    const { code, output } = await runCommand(server, args);
    equal(code, 0);
    return output.split("\n").slice(0, -1).map((line) => line.split(/  +/).slice(0, 3).join(" "));
  };
  deepEqual(await lines(a.url, "ls"), []);
  const held = await client.acquire("job", { reason: "because" });
  const waiting = lock(a, "-m", "PR", "--", "true");
  await eventually("the request is queued", async () => (await client.who("job")).waitingCount === 1);
  for (const args of [["ls"], ["ls", "jo*"], ["who", "job"]]) {
    deepEqual(await lines(a.webSocketUrl, ...args), ["NAME STATE MODE", "job held EX", "job waiting PR"]);
  }
  deepEqual(await lines(a.url, "ls", "other"), []);
  deepEqual((await lines(b.url, "who", "job")).slice(1), ["job held EX", "job waiting PR"]);
  await held.release();
  equal(await exitCodeOf(waiting), 0);
});

Deno.test("every command waits for a restarting daemon", async () => {
  using directory = temporaryDirectory();
  // A connection to this listener proves that the command tried once before the daemon started.
  const early = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const { port } = early.addr as Deno.NetAddr;
  await using stack = new AsyncDisposableStack();
  const lines = [["lock", "job", "--", "true"], ["who", "job"], ["status"], ["sessions"], ["ls"]];
  const commands = lines.map((args) =>
    stack.use(
      startCommand(`distrilock://127.0.0.1:${port}`, [
        args[0]!,
        "--connect-timeout",
        "1m",
        ...args.slice(1),
      ]),
    )
  );
  for (const _command of commands) (await early.accept()).close();
  early.close();
  stack.use(
    await startDaemonProcess({ directory: directory.path, flags: ["--address", `127.0.0.1:${port}`] }),
  );
  const codes = await Promise.all(
    commands.map(async ({ status }) => (await within("the command exits", status, 60_000)).code),
  );
  deepEqual(codes, lines.map(() => 0), commands.map(({ errors }) => errors).join(""));
});

Deno.test("--help lists every command and works after each of them", async () => {
  const { output } = await runCommand("", ["--help"]);
  for (const name of ["serve", "doctor", "access-key", "lock"]) match(output, new RegExp(`^  ${name} `, "m"));
  doesNotMatch(output, /client-only/);
  for (
    const args of [
      "serve",
      "doctor",
      "access-key",
      "access-key new",
      "access-key hash",
      "lock",
      "completion",
    ]
  ) {
    const { code, output } = await runCommand("", [...args.split(" "), "--help"]);
    deepEqual([code, output.startsWith("Usage: distrilock ")], [0, true], args);
    // Example commands are not wrapped, so that they can be copied.
    const long = output.split("\n").filter((line) => line.length > 80 && !line.startsWith("  distrilock "));
    deepEqual(long, [], args);
  }
  const [one, other] = await Promise.all(
    [["serve", "--help"], ["help", "serve"]].map((args) => runCommand("", args)),
  );
  equal(one!.output, other!.output);
});

testWithFixture(
  "lock --slots runs several commands and passes each its slot number",
  async ({ a, client }) => {
    await using stack = new AsyncDisposableStack();
    const script = `echo "slot $DISTRILOCK_SLOT"; ${LOOP}`;
    const commands = [1, 2, 3].map(() =>
      stack.use(startCommand(a.url, ["lock", "api", "--slots", "2", "--", "sh", "-c", script]))
    );
    await eventually("two commands run and one waits", async () => {
      const { slots, heldCount, waitingCount } = await client.who("api");
      return slots === 2 && heldCount === 2 && waitingCount === 1;
    });
    const slots = () => commands.flatMap(({ output }) => /slot (\d)/.exec(output)?.[1] ?? []).sort().join();
    await eventually("both commands print their slots", () => slots() === "0,1");
    commands.find(({ output }) => output.includes("slot 1"))!.kill("SIGTERM");
    await eventually("the third command gets the freed slot", () => slots() === "0,1,1");
  },
);

testWithFixture(
  "lock warns only about daemons that run on a copy of its lock's store",
  async ({ a, b, path }) => {
    // A copy has the store's id, so only the lock itself shows the difference.
    using copy = temporaryDirectory();
    cpSync(path, copy.path, { recursive: true, filter: (source) => !Deno.lstatSync(source).isSocket });
    await using unrelated = await startDaemonProcess({ directory: copy.path });
    await using client = await connect(unrelated.url);
    await client.acquire("taken");
    const down = "distrilock://127.0.0.1:1";
    const servers = [a, b, unrelated].map(({ url }) => url).concat(down).join();
    await using stack = new AsyncDisposableStack();
    const commands = ["free", "taken", "readers -m CR", "tree/path --tree", "slots --slots 2"].map((args) =>
      stack.use(startCommand(servers, ["lock", ...args.split(" "), "--", "cat"]))
    );
    for (const command of commands) {
      await eventually("the CLI prints a warning", () => command.errors.endsWith("\n"));
    }
    // Each command has its own session, and has asked a and b for their store and for its lock. The fixture's
    // client has one more.
    await eventually("the checks of the shared store are over", async () => {
      const scraped = await Promise.all([a, b].map(({ httpPort }) => scrape(httpPort)));
      const total = (name: string) => scraped.reduce((sum, samples) => sum + (samples.get(name) ?? 0), 0);
      return total("distrilock_sessions_opened_total") === 5 * commands.length + 1 &&
        total('distrilock_sessions{transport="tcp",state="connected"}') === commands.length + 1;
    });
    await client.close();
    equal(await acquiresAfterSessions(unrelated, 2 * commands.length + 1), 1, "the checks take no lock");
    for (const command of commands) {
      await command.feed("");
      equal(await exitCodeOf(command), 0);
      equal(
        command.errors,
        `distrilock: ${unrelated.url} cannot see this lock and could grant it to another client. ` +
          "All servers in --server must share a store.\n",
      );
    }
  },
);

interface ModuleGraph {
  readonly roots: readonly string[];
  readonly modules: readonly {
    readonly specifier: string;
    readonly dependencies?: readonly {
      readonly code?: { readonly specifier: string };
      readonly isDynamic?: true;
    }[];
  }[];
}

/** Returns the modules that are loaded before a module of `server/` runs, itself first. */
async function loadedBy(path: string): Promise<string[]> {
  const args = ["info", "--json", new URL(`../../../server/${path}`, import.meta.url).href];
  const { stdout } = await new Deno.Command(Deno.execPath(), { args }).output();
  const graph: ModuleGraph = JSON.parse(new TextDecoder().decode(stdout));
  const modules = new Map(graph.modules.map(({ specifier, dependencies = [] }) => [specifier, dependencies]));
  const loaded = new Set(graph.roots);
  for (const specifier of loaded) {
    for (const { code, isDynamic } of modules.get(specifier) ?? []) {
      if (code && !isDynamic) loaded.add(code.specifier);
    }
  }
  ok(loaded.size > 10, "the graph was read");
  return [...loaded];
}

Deno.test("a client command loads no daemon modules", async () => {
  const [, ...others] = await loadedBy("main.ts");
  deepEqual(others.filter((specifier) => !/\/client\/|^node:/.test(specifier)), []);
});

Deno.test("serve and doctor load no gRPC for a directory", async () => {
  for (const path of ["cli/serve.ts", "cli/doctor.ts"]) {
    deepEqual((await loadedBy(path)).filter((specifier) => specifier.includes("@bufbuild")), [], path);
  }
});

Deno.test("without a terminal, a command reports an unreachable daemon unless cron would mail the message", async () => {
  const server = `distrilock://127.0.0.1:${freePorts(1)[0]}`;
  await using stack = new AsyncDisposableStack();
  const start = (line: string) => stack.use(startCommand(server, line.split(" ")));
  using directory = temporaryDirectory();
  const key = `--key-file ${directory.path}/key`;
  Deno.writeTextFileSync(`${directory.path}/key`, "DISTRILOCK_KEY=secret\n");
  const quiet = ["lock a -q -- true", "acquire a -q --ttl 1m", "once a --every 1d -- true"].map(start);
  const loud = ["lock a -n -- true", "acquire a --ttl 1m", `acquire a --ttl 1m ${key}`, `release ${key}`];
  for (const command of loud.map(start)) {
    await eventually(
      "the CLI prints a message",
      () => command.errors.endsWith("\n"),
      10_000 + DEFAULT_TIMEOUT_MS,
    );
    equal(command.errors, `distrilock: No response yet from ${server}. Still trying.\n`);
  }
  deepEqual(quiet.map(({ errors }) => errors), ["", "", ""]);
});

Deno.test("who and explain take no lock that could conflict with a semaphore request", async () => {
  await using daemon = await startDaemonProcess();
  for (const verb of ["who", "explain"]) {
    match((await runCommand(daemon.url, [verb, "a"])).errors, /Lock "a" has no holders or waiters\.\n$/);
  }
  equal(await acquiresAfterSessions(daemon, 2), 0);
});

Deno.test("lock reports why a lock file cannot be created instead of claiming to wait for a holder", async () => {
  await using daemon = await startDaemonProcess();
  Deno.symlinkSync("nowhere/x", `${daemon.directory}/job.lck`);
  await using command = startCommand(daemon.url, ["lock", "job", "--", "true"]);
  await eventually("the CLI prints a message", () => command.errors.endsWith("\n"));
  match(command.errors, /^distrilock: Cannot open .*job\.lck: .*\. Still trying\.\n$/);
});

Deno.test("lock retries store failures, however long it has already waited for a holder", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  const held = await client.acquire("a");
  Deno.symlinkSync("nowhere/x", `${daemon.directory}/b.lck`);
  await using command = startCommand(daemon.url, "lock a b --connect-timeout 3 -- true".split(" "));
  await eventually("the request is queued", async () => (await client.who("a")).waitingCount === 1);
  await new Promise((resolve) => setTimeout(resolve, 3_000));
  await held.release();
  await eventually("the store refuses the request", async () => (await client.who("a")).waitingCount === 0);
  Deno.removeSync(`${daemon.directory}/b.lck`);
  equal((await within("the command exits", command.status)).code, 0, command.errors);
});

Deno.test("serve --help lists common options first and leaves tuning to --help-all", async () => {
  const brief = await runCommand("", ["serve", "--help"]);
  const full = await runCommand("", ["serve", "--help-all"]);
  deepEqual([brief.code, full.code], [0, 0]);
  match(brief.output, /^Common options\n +--directory [^]*^Security\n +--access-keys [^]*^ +--help-all /m);
  match(brief.output, /^DoubleDutch compatibility\n +--api-key TEXT +DoubleDutch endpoints only/m);
  for (const flag of [/^ +--locks-per-session-max /m, /^ +--heartbeat /m, /^ +--libc /m]) {
    doesNotMatch(brief.output, flag);
    match(full.output, flag);
  }
  deepEqual(brief.output.split("\n").filter((line) => !full.output.includes(line)), []);
});

Deno.test("a command that dies from a real-time signal exits with 128+n, and releases its lock", async () => {
  await using daemon = await startDaemonProcess();
  const { code, errors } = await runCommand(daemon.url, ["lock", "a", "--", "sh", "-c", "kill -35 $$"]);
  deepEqual([code, errors], [128 + 35, ""]);
  equal((await runCommand(daemon.url, ["lock", "a", "-n", "--", "true"])).code, 0);
});
