/**
 * Sends malformed input to a daemon, and checks that the daemon survives, keeps an existing lock, and leaks
 * no descriptors.
 *
 * @module
 */
import { deepEqual, equal } from "node:assert/strict";
import { connect, type Lock } from "../../../client/mod.ts";
import { type DaemonProcess, startDaemonProcess, TEST_STORE } from "../daemon/daemon.ts";
import { openSockets, waitForSocketCount } from "../daemon/descriptors.ts";
import { within } from "../eventually.ts";

/** Registers a test that sends input while another client holds the lock `mine`. */
export function testHostileInput(name: string, send: (daemon: DaemonProcess) => Promise<void>): void {
  // `--store` does not apply to a daemon subprocess.
  if (TEST_STORE !== "lone") return;
  Deno.test(name, async () => {
    await using daemon = await startDaemonProcess();
    await using owner = await connect(daemon.url, { name: "owner" });
    const lock = await owner.acquire("mine", { mode: "EX" });
    const before = openSockets(daemon.pid);
    await send(daemon);
    await waitForSocketCount(before, daemon.pid);
    await checkLockIsIntact(daemon, lock);
    deepEqual(daemon.log.filter(({ level }) => level === "error"), []);
  });
}

/** Sends bytes on a new connection and reads lines until EOF. */
export async function sendOverTcp(
  daemon: Pick<DaemonProcess, "tcpPort">,
  parts: readonly Uint8Array[],
): Promise<string> {
  using socket = await Deno.connect({ port: daemon.tcpPort });
  socket.setNoDelay(true);
  const reading = readToEnd(socket);
  try {
    for (const part of parts) {
      for (let sent = 0; sent < part.length;) sent += await socket.write(part.subarray(sent));
    }
    await socket.closeWrite();
  } catch (error) {
    // The daemon may close the connection as soon as it sees invalid input.
    const { BrokenPipe, ConnectionReset, NotConnected } = Deno.errors;
    if (![BrokenPipe, ConnectionReset, NotConnected].some((kind) => error instanceof kind)) throw error;
  }
  return await within("the daemon closes the connection", reading);
}

export async function readToEnd(socket: Deno.TcpConn): Promise<string> {
  let text = "";
  const [buffer, decoder] = [new Uint8Array(65_536), new TextDecoder()];
  try {
    for (let count = await socket.read(buffer); count !== null; count = await socket.read(buffer)) {
      text += decoder.decode(buffer.subarray(0, count), { stream: true });
    }
  } catch (error) {
    if (!(error instanceof Deno.errors.ConnectionReset)) throw error;
  }
  return text;
}

async function checkLockIsIntact(daemon: DaemonProcess, lock: Lock): Promise<void> {
  for (const url of [daemon.url, daemon.webSocketUrl]) {
    await using other = await connect(url);
    equal(await other.tryAcquire("mine", { mode: "CR" }), null);
    const names = await Array.fromAsync(other.list());
    deepEqual(names.map(({ name, heldCount, waitingCount }) => [name, heldCount, waitingCount]), [[
      "mine",
      1,
      0,
    ]]);
    equal(names[0]?.held[0]?.token, lock.token);
    await (await other.acquire("free")).release();
  }
  equal(lock.held, true);
  await lock.release();
}
