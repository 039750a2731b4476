// `openDirectory` and its helper daemon, alongside regular daemons and other processes on the same directory.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { existsSync } from "node:fs";
import { mock } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import {
  AccessDeniedError,
  connect,
  LockBusyError,
  LockError,
  LockLostError,
  openDirectory,
} from "../../../mod.ts";
import { encodeJson } from "../../../server/cluster/wire.ts";
import { readActive } from "../../../server/store/directory/local/active.ts";
import { PresenceProbe } from "../../../server/store/directory/local/presence.ts";
import { testAccessKey, writeAccessKeys } from "../../support/daemon/access_keys.ts";
import { commandArgv } from "../../support/daemon/command.ts";
import { startDaemon, startDaemonProcess } from "../../support/daemon/daemon.ts";
import { openFilesBelow } from "../../support/daemon/descriptors.ts";
import { eventually, within } from "../../support/eventually.ts";
import { helperDirectory, helpersOf, killHelpers } from "../../support/daemon/helper_daemons.ts";
import { startHolderProcess } from "../../support/daemon/holder_process.ts";
import { lockedFiles } from "../../support/daemon/kernel_locks.ts";
import { DIE_WITH_PARENT } from "../../support/tools.ts";

const EXAMPLE = fileURLToPath(new URL("../../../examples/without_daemon.ts", import.meta.url));

Deno.test("openDirectory supports locks, waits, conversions and watches", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path, { name: "embedded", reason: "test" });
  await using watch = locks.watch("a");
  await watch.ready;
  const lock = await locks.acquire("a", { mode: "PR" });
  deepEqual(lockedFiles(directory.path), ["a.lck"]);
  equal(await locks.tryAcquire("a"), null);
  await rejects(locks.acquire("a", { wait: 10 }), LockBusyError);
  const { held } = await locks.who("a");
  deepEqual(held.map(({ client, reason }) => [client?.name, client?.pid, reason]), [[
    "embedded",
    Deno.pid,
    "test",
  ]]);
  await lock.convert("EX");
  await lock.setValue("seven");
  const waiting = locks.acquire("a");
  await lock.release();
  const second = await within("the lock is granted", waiting);
  ok(second.token > lock.token);
  equal(second.value?.text, "seven");
  const events: string[] = [];
  for await (const { event } of watch) {
    if (events.push(event) === 4) break;
  }
  deepEqual(events, ["granted", "waiting", "abandoned", "converted"]);
  const [listed] = await Array.fromAsync(locks.list());
  equal(listed?.name, "a");
});

Deno.test("openDirectory renews a lock with a TTL and reports an expired lock", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path);
  const kept = await locks.acquire("kept", { ttl: 2_000 });
  const first = kept.expires!;
  const left = await locks.acquire("left", { ttl: 150, renew: false });
  await eventually("a lock that nobody renews is lost", () => left.signal.aborted);
  ok(left.signal.reason instanceof LockLostError);
  await eventually("the other lock is renewed", () => kept.expires! > first);
  ok(kept.held);
});

Deno.test("[smoke:embedded] [I-1] openDirectory and a daemon on the same directory exclude each other", async () => {
  await using directory = helperDirectory();
  await using daemon = await startDaemonProcess({ directory: directory.path });
  await using client = await connect(daemon.url, { name: "at the daemon" });
  await using locks = await openDirectory(directory.path, { name: "embedded" });
  const mine = await locks.acquire("a");
  equal(await client.tryAcquire("a"), null);
  const waiting = client.acquire("a");
  await mine.release();
  const theirs = await within("the daemon grants the lock", waiting);
  ok(theirs.token > mine.token);
  equal(await locks.tryAcquire("a"), null);
  equal((await locks.who("a")).held[0]?.client?.name, "at the daemon");
  deepEqual(helpersOf(directory.path), []);
  await theirs.release();
  await (await locks.acquire("a", { wait: 5_000 })).release();
});

Deno.test("[I-14] [P-160] openDirectory's locks are released when its process exits", async () => {
  await using directory = helperDirectory();
  await using daemon = await startDaemon({ directory: directory.path });
  await using client = await connect(daemon.url);
  await using holder = await startHolderProcess(directory.path, { name: "a" });
  equal(await client.tryAcquire("a"), null);
  const waiting = client.acquire("a");
  holder.kill();
  const lock = await within("the lock is granted well within the grace period", waiting, 3_000);
  ok(lock.token > holder.token);
});

Deno.test("[P-160] a holder keeps its lock when the daemon is killed, and still loses it at once on exit", async () => {
  await using directory = helperDirectory();
  await using holder = await startHolderProcess(directory.path, { name: "a" });
  await killHelpers(directory.path);
  await using locks = await openDirectory(directory.path);
  equal(await locks.tryAcquire("a"), null);
  await eventually("the holder has resumed", async () => {
    return (await Array.fromAsync(locks.administrator.sessions())).every(({ state }) => state !== "detached");
  });
  await sleep(200);
  holder.kill();
  await locks.acquire("a", { wait: 3_000 });
});

Deno.test("[P-160] a blocked thread keeps its locks beyond the grace period and the heartbeat timeout", async () => {
  await using directory = helperDirectory();
  await using daemon = await startDaemonProcess({ directory: directory.path, flags: ["--heartbeat=200ms"] });
  await using locks = await openDirectory(directory.path, { grace: 1_000 });
  const lock = await locks.acquire("a");
  block(2_500);
  ok(lock.held);
  daemon.kill("SIGSTOP");
  await sleep(1_500);
  daemon.kill("SIGCONT");
  ok(await lock.verify());
});

/** Blocks this thread, as synchronous work does. */
function block(ms: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Starts a program that waits for the lock "a", and creates the file `granted` once it has it. */
async function startRival(directory: string): Promise<Deno.ChildProcess> {
  const rival = startProgram(
    directory,
    `const locks = await openDirectory(".");
    await locks.acquire("a");
    Deno.writeTextFileSync("granted", "");`,
  );
  await using locks = await openDirectory(directory);
  await eventually("the rival waits", async () => (await locks.who("a")).waiting.length === 1);
  return rival;
}

for (const signal of ["SIGTERM", "SIGKILL"] as const) {
  Deno.test(`[I-12] [P-160] a blocked program never holds a lock that has passed on after ${signal}`, async () => {
    await using directory = helperDirectory();
    await using daemon = await startDaemonProcess({ directory: directory.path });
    await using locks = await openDirectory(directory.path, { grace: 1_000 });
    const lock = await locks.acquire("a");
    await using rival = await startRival(directory.path);

    daemon.kill(signal);
    for (let steps = 0; !existsSync(`${directory.path}/granted`); steps++) {
      ok(steps < 1_000, "the rival gets the lock");
      block(20);
    }
    equal(lock.held, false);
    await rival.output();
  });
}

Deno.test("[P-160] a program that is blocked for less than its grace period keeps its lock through a restart", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path, { grace: 5_000 });
  const lock = await locks.acquire("a");
  block(5_000);
  ok(lock.held);
  Deno.kill(helpersOf(directory.path)[0]!, "SIGKILL");
  block(500);
  ok(lock.held);
  ok(await lock.verify());
});

Deno.test("[P-160] a blocked program stops relying on a connection that a running daemon has closed", async () => {
  await using directory = helperDirectory();
  await using daemon = await startDaemonProcess({ directory: directory.path });
  await using locks = await openDirectory(directory.path, { grace: 1_000 });
  const lock = await locks.acquire("a");
  const { session } = (await locks.who("a")).held[0]!;

  const [program, ...args] = commandArgv(["kick", "--server", daemon.url, "--reason=test", session]);
  equal(new Deno.Command(program, { args, stderr: "inherit" }).outputSync().code, 0);
  block(1_000);
  equal(lock.held, false);
});

Deno.test("a helper hands over to a regular daemon and back, and the holder keeps its lock", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path);
  const lock = await locks.acquire("a");
  await using daemon = await startDaemonProcess({ directory: directory.path });
  ok(daemon.log.some(({ event }) => event === "cluster.active"), "the daemon is active once it is ready");
  await eventually("the helper has exited", () => helpersOf(directory.path).length === 0);
  ok(await lock.verify());
  daemon.kill("SIGTERM");
  await daemon.status;
  ok(await lock.verify());
  equal(helpersOf(directory.path).length, 1);
});

Deno.test("clients that open a new directory at once start one helper", async () => {
  await using directory = helperDirectory();
  await using clients = new AsyncDisposableStack();
  const seen = new Set<number>();
  const watching = setInterval(() => helpersOf(directory.path).forEach((pid) => seen.add(pid)), 20);
  clients.defer(() => clearInterval(watching));
  const granted = await Promise.all(Array.from({ length: 20 }, async () => {
    return await clients.use(await openDirectory(`${directory.path}/new`)).tryAcquire("a");
  }));
  equal(granted.filter(Boolean).length, 1);
  equal(seen.size, 1);
});

Deno.test("a helper outlasts an idle client, then exits, and its leases survive", async () => {
  await using directory = helperDirectory();
  await using first = await openDirectory(directory.path);
  await first.lease("a", { ttl: "1h" });
  const helpers = helpersOf(directory.path);
  await sleep(4_000);
  deepEqual(helpersOf(directory.path), helpers);
  await first.close();
  await eventually("the helper has exited", () => helpersOf(directory.path).length === 0);
  const lines = Deno.readTextFileSync(`${directory.path}/.distrilock/helper.log`).trimEnd().split("\n");
  const records = lines.map((line) => JSON.parse(line));
  const { tcp, http } = records.find(({ event }) => event === "server.ready");
  deepEqual([tcp, http, records.at(-1).event], [null, null, "server.stopped"]);
  await using second = await openDirectory(directory.path);
  equal(await second.tryAcquire("a"), null);
});

Deno.test("a helper exits when its directory is deleted", async () => {
  await using parent = helperDirectory();
  const path = `${parent.path}/locks`;
  await (await openDirectory(path)).close();
  Deno.removeSync(path, { recursive: true });
  await eventually("the helper has exited", () => helpersOf(path).length === 0, 2_000);
  deepEqual([...Deno.readDirSync(parent.path)], []);
});

Deno.test("[I-10] openDirectory needs an access key if the daemon does, and never replaces that daemon", async () => {
  await using directory = helperDirectory();
  const [path, keys] = [`${directory.path}/locks`, `${directory.path}/keys`];
  writeAccessKeys(keys, { ana: "read,acquire:*" });
  const start = () =>
    startDaemonProcess({ directory: path, flags: ["--access-keys", keys], permissions: ["-A"] });
  await using first = await start();
  await rejects(openDirectory(path), AccessDeniedError);
  await using locks = await openDirectory(path, { accessKey: testAccessKey("ana") });
  const lock = await locks.acquire("a");
  await first[Symbol.asyncDispose]();
  await rejects(openDirectory(path, { connectTimeout: 1_000 }), /requires access keys, and is not running/);
  await using _second = await start();
  ok(await lock.verify());
});

Deno.test("the peer port refuses a client without the key from the directory", async () => {
  await using directory = helperDirectory();
  await using _locks = await openDirectory(directory.path);
  const { port, key } = readActive(directory.path)!;
  for (const [presented, responseBytes] of [[key, 1], ["guessed", null]] as const) {
    using connection = await Deno.connect({ hostname: "127.0.0.1", port });
    await connection.write(encodeJson({ kind: "client", key: presented, isLocal: true }));
    equal(await connection.read(new Uint8Array(8)), responseBytes);
  }
});

/** Connects as `openDirectory` does, and chooses the connection's id. */
async function connectLocally(directory: string, id: string): Promise<Deno.TcpConn> {
  const { port, key } = readActive(directory)!;
  const connection = await Deno.connect({ hostname: "127.0.0.1", port });
  await connection.write(encodeJson({ kind: "client", key, isLocal: true, id }));
  await connection.read(new Uint8Array(1));
  return connection;
}

Deno.test("[P-160] a connection counts as closed as soon as its session has left it", async () => {
  await using daemon = await startDaemon({ requires: "one server" });
  using connection = await connectLocally(daemon.directory, "id");
  using probe = new PresenceProbe(daemon.directory, "id");
  ok(probe.isPresent());

  await connection.write(Buffer.from('{"id":1,"op":"hello","version":0}\n'));
  await connection.read(new Uint8Array(1_024));
  equal(probe.isPresent(), false, "the socket is still open");
  equal(probe.isPresent(), false, "the result is final");
  equal(new PresenceProbe(daemon.directory, "unknown").isPresent(), false);
});

Deno.test("a connection's id cannot name a file of its choice", async () => {
  await using daemon = await startDaemon({ requires: "one server" });
  Deno.mkdirSync(`${daemon.directory}/.distrilock/daemon-folder`);
  using _connection = await connectLocally(daemon.directory, "folder/../../escaped");
  equal(existsSync(`${daemon.directory}/escaped`), false);
});

Deno.test("[I-19] closing a directory leaks no lock or file descriptor", async () => {
  await using directory = helperDirectory();
  const locks = await openDirectory(directory.path);
  const lock = await locks.acquire(["a", "b"]);
  deepEqual(lockedFiles(directory.path), ["a.lck", "b.lck"]);
  const waiting = rejects(locks.acquire("a"), LockError);
  await locks.close();
  await waiting;
  ok(lock.signal.reason instanceof LockLostError);
  equal(await locks.closed, null);
  deepEqual(lockedFiles(directory.path), []);
  deepEqual(openFilesBelow(directory.path, Deno.pid), []);
  await rejects(locks.acquire("a"), { code: "SESSION_GONE" });
});

Deno.test("openDirectory rejects unusable input and leaks nothing", async () => {
  await using directory = helperDirectory();
  await rejects(openDirectory(directory.path, { name: "two\nlines" }), { code: "BAD_REQUEST" });
  await killHelpers(directory.path);
  await rejects(openDirectory(directory.path, { libc: "/no/libc.so" }), /no\/libc\.so/);
  await rejects(openDirectory(directory.path, { noLockFiles: true }), /its servers have lock files/);
  await rejects(openDirectory("/proc/version/locks"), { message: /^Cannot open \/proc\/version\/locks: / });
  deepEqual(openFilesBelow(directory.path, Deno.pid), []);
});

async function runExample(directory: string, ...permissions: string[]) {
  const files = [`--allow-read=${directory}`, `--allow-write=${directory}`];
  const args = ["run", "--no-prompt", "--quiet", ...files, ...permissions, EXAMPLE, directory];
  const command = new Deno.Command(Deno.execPath(), { args, stdin: "null" });
  const { stdout, stderr } = await within("the process exits", command.output());
  return new TextDecoder().decode(stdout) + new TextDecoder().decode(stderr);
}

Deno.test("openDirectory works with the documented permissions, and names a missing one", async () => {
  await using directory = helperDirectory();
  const net = "--allow-net=127.0.0.1";
  match(await runExample(directory.path, net), /--allow-run.*Run "distrilock serve"/);
  match(await runExample(directory.path, "--allow-run"), /requires --allow-net=127\.0\.0\.1/);
  await killHelpers(directory.path);
  const output = await runExample(directory.path, net, "--allow-run");
  match(output, /^holding nightly with token \d+\na second try gets null\n$/);
});

Deno.test("without FFI, openDirectory starts a helper without lock files", async () => {
  await using directory = helperDirectory();
  match(await runExample(directory.path, "--allow-net", "--allow-run", "--deny-ffi"), /^holding nightly/);
  match(Deno.readTextFileSync(`${directory.path}/.distrilock/helper.log`), /"lockFiles":false/);
});

/** Starts a script in `cwd` with `openDirectory` imported. */
function startProgram(cwd: string, text: string): Deno.ChildProcess {
  const module = new URL("../../../mod.ts", import.meta.url);
  const config = fileURLToPath(new URL("../../../deno.json", import.meta.url));
  const code = `import { openDirectory } from "${module}"; ${text}`;
  const [program = "", ...args] = [
    ...DIE_WITH_PARENT,
    Deno.execPath(),
    "eval",
    "--quiet",
    `--config=${config}`,
    code,
  ];
  return new Deno.Command(program, { args, cwd, stdin: "null", stdout: "piped" }).spawn();
}

Deno.test("[I-1] openDirectory is unaffected by a change of working directory", async () => {
  await using directory = helperDirectory();
  Deno.mkdirSync(`${directory.path}/other/locks`, { recursive: true });
  await using locks = await openDirectory(`${directory.path}/locks`);
  await locks.acquire("a");
  await using program = startProgram(
    directory.path,
    `await using locks = await openDirectory("locks");
    Deno.chdir("other");
    console.log(await locks.tryAcquire("a") ? "granted" : "busy");`,
  );
  equal(await within("the program prints its result", new Response(program.stdout).text()), "busy\n");
});

Deno.test("an unclosed directory keeps its process alive only while a request waits", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path);
  const lock = await locks.acquire("a");
  await using program = startProgram(
    directory.path,
    `const locks = await openDirectory(".");
    await locks.acquire("a", { wait: 50 }).catch(({ code }) => console.log(code));
    await locks.acquire("a", { ttl: 3_600_000 });
    console.log("granted");`,
  );
  const output = program.stdout.pipeThrough(new TextDecoderStream()).values();
  equal((await within("the first wait times out", output.next())).value, "TIMEOUT\n");
  await lock.release();
  deepEqual(await within("the process exits", Array.fromAsync(output)), ["granted\n"]);
  equal((await program.status).code, 0);
});

Deno.test("an embedded minimum hold survives a kill right after the grant", async () => {
  await using directory = helperDirectory();
  const script = `import { openDirectory } from "${new URL("../../../mod.ts", import.meta.url)}";
    await (await openDirectory(Deno.args[0])).acquire("x", { atLeast: 60_000 });
    Deno.kill(Deno.pid, "SIGKILL");`;
  const killed = await new Deno.Command(Deno.execPath(), { args: ["eval", script, directory.path] }).output();
  equal(killed.signal, "SIGKILL");
  await killHelpers(directory.path);
  await using locks = await openDirectory(directory.path);
  equal((await locks.tryAcquire("x"))?.token, undefined);
});

Deno.test("openDirectory lets timers run during a loop that awaits nothing but locks", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path);
  const lock = await locks.acquire("a");
  setTimeout(() => void lock.release(), 0);
  for (let tries = 0; await locks.tryAcquire("a") === null; tries++) {
    ok(tries < 100_000, "the timer never ran");
  }
});

Deno.test("openDirectory keeps working with fake timers", async () => {
  await using directory = helperDirectory();
  await using locks = await openDirectory(directory.path);
  const pause = () => new Promise((resolve) => setTimeout(resolve, 50));
  await pause();
  mock.timers.enable({ apis: ["setTimeout"] });
  const acquired = locks.acquire("a");
  mock.timers.reset();
  await pause();
  await within("the lock is released", (await acquired).release());
});
