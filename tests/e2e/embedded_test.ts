// In-process locking with `openDirectory`, alongside daemons and other processes on the same directory.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { mock } from "node:test";
import { fileURLToPath } from "node:url";
import { connect, LockBusyError, LockError, LockLostError, openDirectory } from "../../mod.ts";
import {
  daemonPermissions,
  failDisk,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
} from "../support/daemon.ts";
import { openFilesBelow } from "../support/descriptors.ts";
import { eventually, within } from "../support/eventually.ts";
import { startHolderProcess } from "../support/holder_process.ts";
import { lockedFiles } from "../support/kernel_locks.ts";
import { DIE_WITH_PARENT } from "../support/tools.ts";

const EXAMPLE = fileURLToPath(new URL("../../examples/without_daemon.ts", import.meta.url));

Deno.test("openDirectory supports locks, waits, conversions and watches", async () => {
  using directory = temporaryDirectory();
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
  deepEqual(events, ["granted", "waiting", "gave-up", "converted"]);
  const [listed] = await Array.fromAsync(locks.list());
  equal(listed?.name, "a");
});

Deno.test("openDirectory renews a lock with a TTL and reports an expired lock", async () => {
  using directory = temporaryDirectory();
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
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using client = await connect(daemon.url, { name: "at the daemon" });
  await using locks = await openDirectory(directory.path, { name: "embedded" });
  const mine = await locks.acquire("a");
  equal(await client.tryAcquire("a"), null);
  const waiting = client.acquire("a");
  await mine.release();
  const theirs = await within("the daemon grants the lock", waiting);
  ok(theirs.token > mine.token);
  equal(await locks.tryAcquire("a"), null);
  const holder = async () => (await locks.who("a")).externalHolder?.client?.name;
  await eventually("the external holder is reported", async () => await holder() === "at the daemon");
  await theirs.release();
  await (await locks.acquire("a", { wait: 5_000 })).release();
});

Deno.test("[P-26] a refusal does not name another process's lock on a sibling path", async () => {
  using directory = temporaryDirectory();
  await using one = await openDirectory(directory.path);
  await using other = await openDirectory(directory.path);
  for (const path of ["repo/README.md", "repo/src"]) {
    await one.acquire(path, { tree: true });
    await eventually(
      "the external holder is reported",
      async () => (await other.who(path)).externalHolder !== undefined,
    );
  }
  await rejects(other.acquire("repo/src/a.ts", { tree: true, wait: 0 }), ({ blockedBy }: LockError) => {
    deepEqual(blockedBy.map(({ path }) => path), ["repo/src"]);
    return true;
  });
});

Deno.test("[I-14] openDirectory's locks are released when its process exits", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using client = await connect(daemon.url);
  await using holder = await startHolderProcess(directory.path, { name: "a" });
  equal(await client.tryAcquire("a"), null);
  const waiting = client.acquire("a");
  holder.kill();
  const lock = await within("the lock is granted", waiting);
  ok(lock.token > holder.token);
});

Deno.test("[I-19] closing a directory leaks no lock or file descriptor", async () => {
  using directory = temporaryDirectory();
  const locks = await openDirectory(directory.path);
  const lock = await locks.acquire(["a", "b"]);
  ok(openFilesBelow(directory.path, Deno.pid).length >= 2);
  const waiting = rejects(locks.acquire("a"), LockError);
  await locks.close();
  await waiting;
  ok(lock.signal.reason instanceof LockLostError);
  equal(await locks.closed, null);
  deepEqual(lockedFiles(directory.path), []);
  deepEqual(openFilesBelow(directory.path, Deno.pid), []);
  await rejects(locks.acquire("a"), { code: "SESSION_GONE" });
});

Deno.test("draining an embedded directory closes its client", async () => {
  using directory = temporaryDirectory();
  const locks = await openDirectory(directory.path);
  await locks.administrator.drain();
  equal((await within("the client closes", locks.closed))?.code, "SESSION_GONE");
  await locks.close();
});

Deno.test("openDirectory rejects unusable input and leaks nothing", async () => {
  using directory = temporaryDirectory();
  await rejects(openDirectory(directory.path, { name: "two\nlines" }), { code: "BAD_REQUEST" });
  await rejects(openDirectory(directory.path, { libc: "/no/libc.so" }), /no\/libc\.so/);
  await rejects(openDirectory("/proc/version/locks"));
  deepEqual(openFilesBelow(directory.path, Deno.pid), []);
});

Deno.test("openDirectory logs its lifecycle", async () => {
  using directory = temporaryDirectory();
  const lines: string[] = [];
  await openDirectory(directory.path, { log: (line) => void lines.push(line) }).then((locks) =>
    locks.close()
  );
  const events = lines.map((line) => JSON.parse(line).event);
  deepEqual([events.includes("daemon.ready"), events.at(-1)], [true, "daemon.stopped"]);
  match(lines[0] ?? "", /\n$/);
});

Deno.test("openDirectory needs a daemon's permissions except network access, and lets its process exit", async () => {
  using directory = temporaryDirectory();
  const permissions = daemonPermissions(directory.path).filter((flag) => !flag.startsWith("--allow-net"));
  const command = new Deno.Command(Deno.execPath(), {
    args: ["run", "--no-prompt", "--quiet", ...permissions, EXAMPLE, directory.path],
    stdin: "null",
  });
  const { code, stdout, stderr } = await within("the process exits", command.output());
  equal(code, 0, new TextDecoder().decode(stderr));
  match(new TextDecoder().decode(stdout), /^holding nightly with token \d+\na second try gets null\n$/);
});

/** Starts a script in `cwd` with `openDirectory` imported. */
function startProgram(cwd: string, text: string): Deno.ChildProcess {
  const module = new URL("../../mod.ts", import.meta.url);
  const config = fileURLToPath(new URL("../../deno.json", import.meta.url));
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
  using directory = temporaryDirectory();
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
  using directory = temporaryDirectory();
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
  using directory = temporaryDirectory();
  const script = `import { openDirectory } from "${new URL("../../mod.ts", import.meta.url)}";
    await (await openDirectory(Deno.args[0])).acquire("x", { atLeast: 60_000 });
    Deno.kill(Deno.pid, "SIGKILL");`;
  const killed = await new Deno.Command(Deno.execPath(), { args: ["eval", script, directory.path] }).output();
  equal(killed.signal, "SIGKILL");
  await using locks = await openDirectory(directory.path);
  equal((await locks.tryAcquire("x"))?.token, undefined);
});

Deno.test("[I-1] after a disk failure, openDirectory grants nothing unjournaled and notifies holders", async () => {
  using directory = temporaryDirectory();
  await using program = startProgram(
    directory.path,
    `Deno.addSignalListener("SIGXFSZ", () => {});
    const failed = new Promise((resolve) => Deno.addSignalListener("SIGUSR2", resolve));
    const alive = setInterval(() => {}, 60_000);
    const locks = await openDirectory(".");
    const acquire = () => locks.acquire("x", { mode: "PR", atLeast: 60_000 });
    const first = await acquire();
    console.log("ready");
    await failed;
    clearInterval(alive);
    // A second reader needs no write to the lock file.
    const second = await acquire().then(() => "granted", ({ code, message }) => code + " " + message);
    console.log("held:", String(first.held), second);`,
  );
  const output = program.stdout.pipeThrough(new TextDecoderStream()).values();
  equal((await within("the first lock is granted", output.next())).value, "ready\n");
  using _failed = failDisk(program, directory.path);
  program.kill("SIGUSR2");
  const reported = (await within("the process exits", Array.fromAsync(output))).join("");
  match(reported, /^held: false SESSION_GONE .*neither written nor deleted/);
  equal((await program.status).code, 0);
});

Deno.test("openDirectory lets timers run during a loop that awaits nothing but locks", async () => {
  using directory = temporaryDirectory();
  await using locks = await openDirectory(directory.path);
  const lock = await locks.acquire("a");
  setTimeout(() => void lock.release(), 0);
  for (let tries = 0; await locks.tryAcquire("a") === null; tries++) {
    ok(tries < 100_000, "the timer never ran");
  }
});

Deno.test("openDirectory keeps working with fake timers", async () => {
  using directory = temporaryDirectory();
  await using locks = await openDirectory(directory.path);
  const pause = () => new Promise((resolve) => setTimeout(resolve, 50));
  await pause();
  mock.timers.enable({ apis: ["setTimeout"] });
  const acquired = locks.acquire("a");
  mock.timers.reset();
  await pause();
  await within("the lock is released", (await acquired).release());
});
