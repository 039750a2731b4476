/** The defaults, errors and nested locks that a new user of the client or the CLI meets first. */
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { hostname } from "node:os";
import { connect, ConnectionError, InvalidRequestError, LockBusyError } from "../../../mod.ts";
import { hasOpenssl, makeCertificates } from "../../support/daemon/certificates.ts";
import { commandArgv, runCommand } from "../../support/daemon/command.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";

/** Runs a script that has imported `connect`, and returns its output. */
async function runScript(
  directory: string,
  text: string,
  env: Record<string, string>,
  flag = "-A",
): Promise<string> {
  const path = `${directory}/billing.ts`;
  Deno.writeTextFileSync(
    path,
    `import { connect } from "${import.meta.resolve("../../../client/mod.ts")}";${text}`,
  );
  const { stdout, stderr } = await new Deno.Command(Deno.execPath(), { args: ["run", "-q", flag, path], env })
    .output();
  equal(new TextDecoder().decode(stderr), "");
  return new TextDecoder().decode(stdout).trim();
}

Deno.test("busy, invalid and unavailable are distinct error classes", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  const lock = await client.acquire("a");
  for (const wait of [0, "20ms"]) await rejects(client.acquire("a", { wait }), LockBusyError);
  await lock.release();
  await rejects(client.acquire(""), InvalidRequestError);
  for (const wait of ["soon", "5"]) await rejects(client.acquire("a", { wait }), InvalidRequestError);
  await daemon[Symbol.asyncDispose]();
  await rejects(client.request("a", { wait: 200 }, () => {}), ConnectionError);
});

Deno.test("the client and the REST API accept durations as strings", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url, { grace: "1m", connectTimeout: "5s" });
  equal(client.grace, 60_000);
  const lock = await client.acquire("a", { ttl: "20s", maxHold: "1h", atLeast: "100ms" });
  ok(lock.remaining() > 10_000 && lock.remaining() <= 20_000);
  await lock.renew("40s");
  ok(lock.remaining() > 20_000);
  await lock.convert("EX", { wait: "1s" });
  const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/v1/locks`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ name: "b", ttl: "4h", wait: "1s" }),
  });
  equal((await response.json()).ttl, 14_400_000);
});

Deno.test("by default, a lock neither delays a restart nor is lost in it", async () => {
  await using first = await startDaemonProcess();
  await using client = await connect(first.url);
  const lock = await client.acquire("a");
  first.kill("SIGTERM");
  await first.status;
  await using _second = await startDaemonProcess({
    directory: first.directory,
    flags: [`--address=127.0.0.1:${first.tcpPort}`],
  });
  ok(await lock.verify());
});

Deno.test(
  { name: "connect() reads the environment and identifies the program", ignore: !hasOpenssl() },
  async () => {
    using directory = temporaryDirectory();
    const { cert, key, ca } = makeCertificates(directory.path, "right");
    await using daemon = await startDaemon({ flags: ["--tls-cert", cert, "--tls-key", key] });
    const env = { DISTRILOCK_SERVER: `distrilocks://localhost:${daemon.tcpPort}`, DISTRILOCK_CA_FILE: ca };
    const text = `const client = await connect();
    await client.acquire("a", { wait: "2s" });
    const { name, host } = (await client.who("a")).held[0].client;
    console.log([name, host, client.grace].join());
    process.exit(0);`;
    // The second run shows that the first released its lock on exit.
    for (const _ of [1, 2]) {
      equal(
        await runScript(directory.path, text, env),
        `billing.ts,${hostname()},30000`,
      );
    }
    const failing = "await connect().catch(({ message }) => console.log(message));";
    match(
      await runScript(directory.path, failing, { ...env, DISTRILOCK_ACCESS_KEY_FILE: "missing" }),
      /cannot read DISTRILOCK_ACCESS_KEY_FILE: ENOENT/,
    );
  },
);

const SIGNAL_RECIPE = /^for \(const signal [^]*?^}/m.exec(
  Deno.readTextFileSync(new URL("../../../docs/guides/node.md", import.meta.url)),
)![0];

for (
  const [how, options, ending, flag] of [
    ["process.exit", {}, "process.exit(0)", "--allow-net"],
    ["Deno.exit", {}, "Deno.exit(0)"],
    ["the end of the script", { unref: true }, ""],
    ["an exit with a renewal worker", { liveness: "process" }, "process.exit(0)"],
    [
      "the guide's signal handler",
      {},
      `function finishRunningJobs() {} ${SIGNAL_RECIPE} Deno.kill(Deno.pid, "SIGUSR2")`,
    ],
  ] as const
) {
  Deno.test(`${how} releases locks without waiting for the grace period`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemon();
    const optionsJson = JSON.stringify({ grace: 60_000, ...options });
    const text = `const client = await connect("${daemon.url}", ${optionsJson});
      await client.acquire("a");
      ${ending}`;
    await runScript(directory.path, text, {}, flag);
    await using client = await connect(daemon.url);
    await client.acquire("a", { wait: 2_000 });
  });
}

Deno.test("a release in the background does not keep a process with unref alive", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess();
  const text = `const client = await connect("${daemon.url}", { unref: true });
    await using outer = await client.acquire("a");
    console.log(await client.request("b", () => (Deno.kill(${daemon.pid}, "SIGSTOP"), "result")));`;
  equal(await within("the process exits", runScript(directory.path, text, {}), 10_000), "result");
});

Deno.test("a block reports a break even if another task blocks the event loop during its release", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess();
  const [program, ...args] = commandArgv(["break", "a", "--reason", "test", "--yes", "--server", daemon.url]);
  const text = `const client = await connect("${daemon.url}", { unref: true });
    async function blockEventLoop() {
      // The release is sent in a microtask.
      for (let count = 0; count < 100; count++) await undefined;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2_500);
    }
    const result = client.request("a", async () => {
      // After a timer callback, Deno runs the overdue timers before it reads from sockets.
      await new Promise((resolve) => setTimeout(resolve));
      new Deno.Command(${JSON.stringify(program)}, { args: ${JSON.stringify(args)} }).outputSync();
      void blockEventLoop();
      return "result";
    });
    console.log(await result.catch(({ reason }) => reason));`;
  equal(await runScript(directory.path, text, {}), "broken");
});

Deno.test("a nested distrilock lock fails at once, or shares the lock with --reentrant", async () => {
  await using daemon = await startDaemon();
  const nest = (outer: string[], inner: string[]) =>
    runCommand(daemon.url, ["lock", ...outer, "--", ...commandArgv(["lock", "-w", "2", ...inner])]);
  const stuck = await nest(["n"], ["n", "--", "true"]);
  equal(stuck.code, 75);
  match(stuck.errors, /^distrilock: Deadlock: an enclosing distrilock command holds "n"\. .*--reentrant/);
  match((await nest(["n"], ["n", "-E", "0", "--", "true"])).errors, /^distrilock: Deadlock/);
  const innermost = commandArgv([
    "lock",
    "n",
    "--reentrant",
    "--",
    "sh",
    "-c",
    "echo $DISTRILOCK_NAME; exit 3",
  ]);
  deepEqual(await nest(["n", "--at-least", "1m"], ["m", "--", ...innermost]), {
    code: 3,
    output: "n\n",
    errors: "",
  });
  equal((await nest(["s", "--slots", "2"], ["s", "--slots", "2", "--", "true"])).code, 75);
});

Deno.test("--reentrant does not share the lock of a command that has exited", async () => {
  await using daemon = await startDaemon();
  const { output } = await runCommand(daemon.url, [
    "lock",
    "n",
    "--at-least",
    "1m",
    "--",
    "printenv",
    "DISTRILOCK_ENCLOSING",
  ]);
  const environment = { DISTRILOCK_ENCLOSING: output };
  equal(
    (await runCommand(daemon.url, ["lock", "n", "-n", "--reentrant", "--", "true"], { environment })).code,
    75,
  );
});

Deno.test("distrilock acquire reserves a lock for hours", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  equal((await runCommand(daemon.url, ["acquire", "staging", "--ttl", "4h"])).code, 0);
  const { since, expires } = (await client.who("staging")).held[0]!;
  equal(Math.round((expires! - since) / 3_600_000), 4);
});
