// The rules of docs/internals/compatibility.md section 2, over real WebSockets against a real daemon.
import { deepEqual, equal } from "node:assert/strict";
import { COMMAND, REASON, RESULT } from "../../server/api/compat/original.ts";
import { type DaemonAddress, startDaemon } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { lockedFiles } from "../support/daemon/kernel_locks.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../support/daemon/raw_web_socket.ts";
import { testScenarios } from "./scenario.ts";
import { withLimit } from "../support/daemon/limits.ts";

testScenarios("original_json.json");

async function connectTo(address: DaemonAddress): Promise<RawWebSocket> {
  return await RawWebSocket.connect(address, "/distrilock");
}

async function send(
  peer: RawWebSocket,
  Command: number,
  LockName: string,
): Promise<{ Result: number; Reason: string; IsLocked: boolean }> {
  await peer.sendText(JSON.stringify({ VersionMajor: 0, VersionMinor: 1, Command, LockName }));
  let frame = await peer.receive();
  while (frame?.opcode === OPCODE.ping) frame = await peer.receive();
  const { Result, Reason, IsLocked } = JSON.parse(new TextDecoder().decode(frame?.payload));
  return { Result, Reason, IsLocked };
}

Deno.test("[L-1] a binary frame closes the connection with 1003 and no response", async () => {
  await using daemon = await startDaemon();
  using peer = await connectTo(daemon);
  await peer.write(webSocketBytes({ opcode: OPCODE.binary, payload: Uint8Array.of(3, 1, 2, 3) }));
  deepEqual(await peer.receiveAll(), { messages: [], status: 1003 });
});

Deno.test("[L-1] /distrilock accepts only WebSockets", async () => {
  await using daemon = await startDaemon();
  const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/distrilock`);
  equal(response.status, 426);
  await response.body?.cancel();
});

Deno.test("[L-1] a peer may stay idle indefinitely, even before its first request", async () => {
  await using daemon = await startDaemon({
    flags: [withLimit("helloTimeoutMs", 50), withLimit("textSilenceMs", 50)],
  });
  using peer = await connectTo(daemon);
  using unauthenticated = await RawWebSocket.connect(daemon);
  // Once a native peer that connected later is dropped, the timeout has passed for both.
  equal((await unauthenticated.receiveAll()).status, 1008);
  deepEqual(await send(peer, COMMAND.acquire, "a"), { Result: RESULT.success, Reason: "", IsLocked: true });
});

Deno.test("[L-10] a busy peer that ignores pings keeps its lock", async () => {
  await using daemon = await startDaemon({
    flags: ["--heartbeat", "200ms", withLimit("requestTimeoutMs", 1_000)],
  });
  using peer = await connectTo(daemon);
  equal((await send(peer, COMMAND.acquire, "a")).Result, RESULT.success);
  await using native = await connectRaw(daemon, "tcp");
  using http = await Deno.connect({ port: daemon.httpPort });
  // Once idle peers that connected later are dropped, all daemon timeouts have passed.
  while (await native.receive() !== undefined);
  while (await http.read(new Uint8Array(1_024)) !== null);
  deepEqual(await send(peer, COMMAND.verify, "a"), { Result: RESULT.success, Reason: "", IsLocked: true });
});

Deno.test("a silent native WebSocket peer keeps its lock as long as --heartbeat allows", async () => {
  await using daemon = await startDaemon({
    flags: ["--heartbeat", "1m", withLimit("requestTimeoutMs", 1_000)],
  });
  using peer = await RawWebSocket.connect(daemon, "/v1/ws");
  const isDone = async (request: object) => {
    await peer.sendText(JSON.stringify(request));
    return JSON.parse(new TextDecoder().decode((await peer.receive())?.payload)).ok;
  };
  equal(await isDone({ id: 1, op: "hello", version: 1 }), true);
  equal(await isDone({ id: 2, op: "acquire", name: "a" }), true);
  using http = await Deno.connect({ port: daemon.httpPort });
  while (await http.read(new Uint8Array(1_024)) !== null);
  equal(await isDone({ id: 3, op: "verify", lock: 2 }), true);
});

Deno.test("[L-5] locks are stored in <name>.lck, including the names . and ..", async () => {
  await using daemon = await startDaemon({ requires: "lock files" });
  using peer = await connectTo(daemon);
  for (const name of ["nightly", "A-b_c.9", ".", ".."]) {
    equal((await send(peer, COMMAND.acquire, name)).Result, RESULT.success);
  }
  const files = await eventually("four files are locked", () => {
    const locked = lockedFiles(daemon.directory);
    return locked.length === 4 && locked;
  });
  deepEqual(files.sort(), ["...lck", "..lck", "A-b_c.9.lck", "nightly.lck"]);
});

Deno.test("[L-6] a stale lock file is not a lock, whatever it contains", async () => {
  await using daemon = await startDaemon();
  using peer = await connectTo(daemon);
  for (const [name, text] of [["empty", ""], ["pid", "4711\n"], ["noise", "\0\xff".repeat(5_000)]] as const) {
    Deno.writeTextFileSync(`${daemon.directory}/${name}.lck`, text);
    deepEqual(await send(peer, COMMAND.peek, name), { Result: RESULT.success, Reason: "", IsLocked: false });
    deepEqual(await send(peer, COMMAND.release, name), {
      Result: RESULT.failed,
      Reason: REASON.notFound,
      IsLocked: false,
    });
    deepEqual(await send(peer, COMMAND.acquire, name), {
      Result: RESULT.success,
      Reason: "",
      IsLocked: true,
    });
  }
});

Deno.test("[L-7] a lock held at another daemon is reported as held by a different process", async () => {
  await using one = await startDaemon();
  await using two = await startDaemon({ directory: one.directory });
  using holder = await connectTo(one);
  using peer = await connectTo(two);
  equal((await send(holder, COMMAND.acquire, "a")).Result, RESULT.success);
  const refused = { Result: RESULT.failed, Reason: REASON.otherProcess, IsLocked: true };
  deepEqual(await send(peer, COMMAND.acquire, "a"), refused);
  deepEqual(await send(peer, COMMAND.peek, "a"), { Result: RESULT.success, Reason: "", IsLocked: true });
  deepEqual(await send(peer, COMMAND.release, "a"), {
    Result: RESULT.failed,
    Reason: REASON.notFound,
    IsLocked: false,
  });
});

Deno.test("[L-9] [L-10] verify fails after the lock file is removed, does not reacquire, and disconnects", async () => {
  await using daemon = await startDaemon({ requires: "lock files" });
  using peer = await connectTo(daemon);
  equal((await send(peer, COMMAND.acquire, "a")).Result, RESULT.success);
  Deno.removeSync(`${daemon.directory}/a.lck`);
  const lost = { Result: RESULT.failed, Reason: REASON.notFound, IsLocked: false };
  deepEqual(await send(peer, COMMAND.verify, "a"), lost);
  deepEqual(await peer.receiveAll(), { messages: [], status: 1008 });
  using next = await connectTo(daemon);
  deepEqual(await send(next, COMMAND.verify, "a"), lost);
  deepEqual(await send(next, COMMAND.peek, "a"), { Result: RESULT.success, Reason: "", IsLocked: false });
});
