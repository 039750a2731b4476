// Which locks a client keeps or reports as lost after disconnects, daemon failures, stalls and clock steps.
import { deepEqual, equal, ok, rejects, throws } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { connect } from "../../../client/typescript/connect.ts";
import { LockLostError } from "../../../client/typescript/errors.ts";
import type { ConnectedEvent, StatusStream } from "../../../client/typescript/watch.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { Relay } from "../../support/faults/relay.ts";

const BUSY_PROGRAM = fileURLToPath(new URL("../../support/faults/busy_program.ts", import.meta.url));

Deno.test("[P-15] a client with a grace period keeps its lock, wait and watch across disconnects", async () => {
  await using daemon = await startDaemonProcess();
  for (const port of [daemon.tcpPort, daemon.httpPort]) {
    using relay = await Relay.open(port);
    await using other = await connect(daemon.url);
    const scheme = port === daemon.tcpPort ? "distrilock" : "ws";
    await using client = await connect(`${scheme}://127.0.0.1:${relay.port}`, { grace: 10_000 });
    const [lock, blocker] = [await client.acquire("a"), await other.acquire("b")];
    const waiting = client.acquire("b");
    const watch = client.watch("b");
    await watch.ready;
    const status = client.status();
    for (let round = 0; round < 3; round++) {
      relay.cut();
      deepEqual(
        (await within("the client reports the disconnect", status.next())).value?.type,
        "disconnected",
      );
      const event = (await within("the client resumes its session", status.next())).value;
      ok(event?.type === "connected" && event.resumed);
    }
    ok(lock.held);
    equal(await other.tryAcquire("a"), null);
    await blocker.release();
    ok((await within("the lock is granted", waiting)).held);
    const names: string[] = [];
    while (!names.includes("granted")) {
      names.push((await within("an event arrives", watch.next())).value?.event ?? "");
    }
    await lock.release();
    ok((await other.tryAcquire("a"))?.held);
  }
});

Deno.test("[I-12] a client with a grace period detects the loss before the next grant when packets are dropped", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--heartbeat", "300ms"] });
  using relay = await Relay.open(daemon.tcpPort);
  await using successor = await connect(daemon.url);
  await using client = await connect(`distrilock://127.0.0.1:${relay.port}`, {
    grace: 1_500,
    connectTimeout: 500,
  });
  const lock = await client.acquire("a");
  const order: string[] = [];
  lock.signal.addEventListener("abort", () => order.push("lost"));
  const inherited = successor.acquire("a").then(() => order.push("granted"));
  relay.freeze();
  relay.mute();
  await within("the lock is granted", inherited);
  deepEqual(order, ["lost", "granted"]);
  ok(lock.signal.reason instanceof LockLostError);
});

Deno.test("when its daemon is killed, a client loses its lock and its wait is granted at another daemon", async () => {
  await using first = await startDaemonProcess();
  await using second = await startDaemonProcess({ directory: first.directory });
  await using other = await connect(second.url);
  await using client = await connect([first.url, second.url], { grace: 0, name: "mover" });
  const lock = await client.acquire("a");
  const blocker = await other.acquire("b");
  const waiting = client.acquire("b");
  first.kill("SIGKILL");
  await eventually("the wait has moved", async () => {
    const { waiting } = await other.who("b");
    return waiting.some((party) => party.client?.name === "mover");
  });
  ok(lock.signal.aborted);
  await blocker.release();
  ok((await within("the lock is granted", waiting)).held);
});

Deno.test("[P-51] a client fails over from a draining daemon and keeps its lock until release", async () => {
  // The draining daemon is the standby, because no daemon opens a session while the active one drains.
  await using second = await startDaemonProcess();
  await using first = await startDaemonProcess({
    directory: second.directory,
    flags: ["--drain-timeout", "30s"],
  });
  await using client = await connect([first.url, second.url], { grace: 0 });
  await using other = await connect(second.url);
  const lock = await client.acquire("a");
  const status = client.status();
  first.kill("SIGTERM");
  equal((await within("the client reports the drain", status.next())).value?.type, "draining");
  const moved = (await within("the client fails over", status.next())).value;
  ok(moved?.type === "connected" && moved.server.includes(String(second.tcpPort)));
  ok(lock.held);
  equal(await other.tryAcquire("a"), null);
  ok((await client.acquire("b")).held);
  const successor = other.acquire("a");
  await lock.release();
  ok((await within("the lock is granted", successor)).token > lock.token);
  equal((await within("the daemon exits", first.status)).code, 0);
});

Deno.test("a client waits for a replacement daemon and reconnects", async () => {
  using directory = temporaryDirectory();
  const first = await startDaemonProcess({ directory: directory.path });
  const port = first.tcpPort;
  await using client = await connect(first.url, { grace: 0 });
  const lock = await client.acquire("a");
  first.kill("SIGKILL");
  await first[Symbol.asyncDispose]();
  const waiting = client.acquire("a");
  await using _second = await startDaemonProcess({
    directory: directory.path,
    flags: ["--address", `127.0.0.1:${port}`],
  });
  const next = await within("the lock is granted", waiting);
  ok(next.token > lock.token);
  ok(lock.signal.aborted);
});

/** A child process that has acquired its lock. */
interface BusyProgram {
  readonly token: number;
  readonly pid: number;
  /** The result that the process prints before it exits. */
  readonly end: Promise<{ heldAtOnce: boolean; heldLater: boolean; reason: string | null }>;
}

async function startBusyProgram(...args: readonly string[]): Promise<BusyProgram> {
  const child = new Deno.Command(Deno.execPath(), {
    args: ["run", "--no-prompt", "--quiet", "-A", BUSY_PROGRAM, ...args],
    stdin: "null",
    stdout: "piped",
    stderr: "inherit",
  }).spawn();
  const lines = child.stdout.pipeThrough(new TextDecoderStream()).getReader();
  const token = Number((await lines.read()).value);
  const end = async () => {
    const { value } = await lines.read();
    await lines.cancel();
    await child.status;
    return JSON.parse(value!);
  };
  return { token, pid: child.pid, end: end() };
}

for (const liveness of ["process", "event-loop"] as const) {
  const isKept = liveness === "process";
  Deno.test(`A program that is busy for 5 s with liveness ${liveness} ${isKept ? "keeps" : "loses"} its lock`, async () => {
    await using daemon = await startDaemonProcess({ flags: ["--heartbeat", "300ms"] });
    await using successor = await connect(daemon.url);
    const outcomes = [daemon.url, daemon.webSocketUrl].map(async (url, index) => {
      const { token, end } = await startBusyProgram(url, `job/${index}`, liveness, "5000");
      const inherited = successor.acquire(`job/${index}`);
      const { heldAtOnce, heldLater, reason } = await end;
      ok((await within("the lock is granted", inherited)).token > token);
      deepEqual([heldAtOnce, heldLater, reason === null], [isKept, isKept, isKept]);
    });
    await Promise.all(outcomes);
  });

  Deno.test(`a suspended program with liveness ${liveness} loses its lock and detects that on resume`, async () => {
    await using daemon = await startDaemonProcess({ flags: ["--heartbeat", "300ms"] });
    await using successor = await connect(daemon.url);
    const { token, pid, end } = await startBusyProgram(daemon.url, "job", liveness, "0");
    Deno.kill(pid, "SIGSTOP");
    const next = await within("the lock is granted", successor.acquire("job"));
    ok(next.token > token);
    Deno.kill(pid, "SIGCONT");
    const { heldAtOnce, heldLater, reason } = await within("the program exits", end);
    deepEqual([heldAtOnce, heldLater], [false, false]);
    ok(reason === "expired" || reason === "session", `${reason}`);
  });
}

Deno.test("[P-95] a program that stalls for over three heartbeats treats its lock as lost", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--heartbeat", "300ms"] });
  await using client = await connect(daemon.url, { grace: 0 });
  const lock = await client.acquire("a");
  ok(lock.held);
  // Block the thread, including its timers.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_500);
  equal(lock.signal.aborted, true);
  throws(() => lock.assertHeld(), LockLostError);
  ok((await within("the lock is granted again", client.acquire("a"))).token > lock.token);
});

Deno.test("[P-95] a program treats its lock as lost after system sleep", async () => {
  await using daemon = await startDaemonProcess();
  for (const grace of [undefined, 60_000]) {
    await using client = await connect(daemon.url, { grace });
    const lock = await client.acquire("a");
    ok(lock.held);
    const { now } = Date;
    try {
      // Simulate system sleep: the wall clock advances but the monotonic clock does not.
      Date.now = () => now() + 600_000;
      throws(() => lock.assertHeld(), LockLostError);
      equal(lock.held, false);
    } finally {
      Date.now = now;
    }
    await client.close();
  }
});

Deno.test("[I-6] a client with a grace period keeps its lock across a proxy restart", async () => {
  await using daemon = await startDaemonProcess();
  const before = await Relay.open(daemon.tcpPort);
  const { port } = before;
  await using client = await connect(`distrilock://127.0.0.1:${port}`, { grace: 30_000 });
  const lock = await client.acquire("a");
  const status = client.status();
  before[Symbol.dispose]();
  equal((await within("the client reports the disconnect", status.next())).value?.type, "disconnected");
  // The port is closed now.
  equal((await within("a reconnect attempt fails", status.next())).value?.type, "retrying");
  using _after = await Relay.open(daemon.tcpPort, port);
  const back = await within("the client resumes its session", nextConnected(status));
  ok(back.resumed);
  ok(lock.held);
  ok(await lock.verify());
});

Deno.test("connect and distrilock lock wait for a restarting daemon", async () => {
  using relay = await Relay.open(1);
  const { port } = relay;
  relay[Symbol.dispose]();
  const url = `distrilock://127.0.0.1:${port}`;
  const connecting = connect(url, { connectTimeout: 60_000 });
  const args = ["lock", "job", "--connect-timeout", "60s", "--", "sh", "-c", "exit 5"];
  const running = runCommand(url, args);
  // A client that does not retry would have failed by the end of this timeout.
  await rejects(connect(url, { connectTimeout: 300 }), { code: "UNREACHABLE" });
  await using _daemon = await startDaemonProcess({ flags: ["--address", `127.0.0.1:${port}`] });
  await using client = await within("the client connects", connecting);
  ok((await client.acquire("a")).held);
  equal((await within("the command exits", running)).code, 5);
});

/** Waits for the client's next connection. */
async function nextConnected(status: StatusStream): Promise<ConnectedEvent> {
  for (;;) {
    const { value } = await status.next();
    if (value === undefined || value.type === "connected") return value!;
  }
}

Deno.test("[I-12] a wall clock step seen only by the worker does not extend a lock", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess();
  const worker = `${directory.path}/worker.mjs`;
  Deno.writeTextFileSync(
    worker,
    `import "${import.meta.resolve("../../../client/typescript/worker/distrilock_worker.ts")}";
    let aheadMs = 0;
    const { now } = Date;
    Date.now = () => now() + aheadMs;
    setInterval(() => aheadMs += 3_600_000, 100);`,
  );
  await using client = await connect(daemon.url, { liveness: "process", worker });
  const lock = await client.acquire("a", { ttl: 4_000 });
  // The worker renews after a quarter of the ttl.
  await new Promise((resolve) => setTimeout(resolve, 1_300));
  ok(lock.held && lock.remaining() < 4_000, `${lock.remaining()}`);
});

for (const when of ["before", "after"] as const) {
  Deno.test(`a try just ${when} a stall is not blocked by the session that the stall expired`, async () => {
    await using daemon = await startDaemonProcess();
    await using client = await connect(daemon.url, { grace: 3_000 });
    const held = await client.acquire("held");
    const early = when === "before" ? client.tryAcquire("a") : undefined;
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3_000);
    // A grant with a minimum hold could not be undone.
    const lock = await (early ?? client.tryAcquire("a", { atLeast: 30_000 }));
    deepEqual([held.held, lock?.held], [false, true]);
  });
}

Deno.test("[P-61] a client keeps its lock at the connection limit while its dead connection still counts", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--connections-per-address-max", "1"] });
  using relay = await Relay.open(daemon.tcpPort);
  await using client = await connect(`distrilock://127.0.0.1:${relay.port}`, { grace: 4_000 });
  const lock = await client.acquire("a");
  relay.freeze();
  equal(await lock.verify(), true);
});

Deno.test("[P-61] a client reports that the connection limit prevented its resume", async () => {
  await using home = await startDaemonProcess();
  // A daemon that knows the session would exempt the resume from the limit.
  await using full = await startDaemonProcess({ flags: ["--connections-per-address-max", "1"] });
  await using _other = await connect(full.url);
  await using client = await connect([home.url, full.url], { grace: 4_000 });
  const lock = await client.acquire("a");
  await home[Symbol.asyncDispose]();
  await eventually("the lock is lost", () => !lock.held);
  throws(() => lock.assertHeld(), /--connections-per-address-max/);
});

Deno.test("[P-59] an upgrade reads a value that was set or cleared at another daemon", async () => {
  await using one = await startDaemonProcess();
  await using two = await startDaemonProcess({ directory: one.directory });
  await using client = await connect(one.url, { grace: 0 });
  await using writer = await connect(two.url, { grace: 0 });
  await using lock = await client.acquire("a", { mode: "CR" });
  for (const text of ["one", "two", undefined]) {
    await writer.request("a", { mode: "PW" }, (own) => own.setValue(text ?? ""));
    for (const mode of ["EX", "CR"] as const) {
      await lock.convert(mode);
      equal(lock.value?.text, text);
    }
  }
});

Deno.test("[P-59] converting from NL to CR reads the value even if the token is unchanged", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url, { grace: 0 });
  await using writer = await client.acquire("a", { mode: "PW" });
  await using lock = await client.acquire("a", { mode: "NL" });
  await writer.setValue("new");
  await lock.convert("CR");
  equal(lock.value?.text, "new");
});
