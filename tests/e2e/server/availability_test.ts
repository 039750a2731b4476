// Despite each kind of misbehaving client, a holder keeps its lock and the daemon's memory stays bounded.
import { equal, ok } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../client/mod.ts";
import { writeAll } from "../../../server/runtime/write_all.ts";
import { isDisconnect } from "../../../server/net/socket.ts";
import { type DaemonAddress, startDaemonProcess } from "../../support/daemon/daemon.ts";
import { startGreedy } from "../../support/faults/greedy.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../../support/daemon/raw_web_socket.ts";

const TTL_MS = 4_000;
const GROWTH_MB_MAX = 150;
const HELLO = '{"id":1,"op":"hello","version":1}';
const STATUS = '{"id":2,"op":"status"}';
const get = (path: string) => `GET ${path} HTTP/1.1\r\nHost: localhost\r\n\r\n`;

/** Repeats a write in the background until the connection closes. */
function repeat(write: () => Promise<void>): void {
  const loop = async () => {
    for (;;) await write();
  };
  loop().catch((error) => ok(isDisconnect(error), error));
}

async function sendForever(port: number, first: string, repeated: string): Promise<Disposable> {
  const socket = await Deno.connect({ port });
  await writeAll(socket, Buffer.from(first));
  const bytes = Buffer.from(repeated.repeat(1_000));
  repeat(() => writeAll(socket, bytes));
  return socket;
}

const MISBEHAVIOURS: Record<string, (daemon: DaemonAddress) => Disposable | Promise<Disposable>> = {
  "eight pipelining TCP clients": (daemon) => startGreedy(daemon, "pairs"),
  "eight pipelining WebSocket clients": (daemon) => startGreedy(daemon, "websocket"),
  "a TCP client that never reads": ({ tcpPort }) => sendForever(tcpPort, `${HELLO}\n`, `${STATUS}\n`),
  "an HTTP client that never reads": ({ httpPort }) => sendForever(httpPort, "", get("/v1/openapi.json")),
  "endless HTTP requests behind a wait": ({ httpPort }) =>
    sendForever(httpPort, get("/getlock?lockname=job&timeout=60"), get("/livez")),
  "endless HTTP requests behind an event stream": ({ httpPort }) =>
    sendForever(httpPort, get("/v1/events"), get("/livez")),
  "a WebSocket client that never reads": async (daemon) => {
    const peer = await RawWebSocket.connect(daemon);
    await peer.sendText(HELLO);
    const bytes = Buffer.concat(
      Array(1_000).fill(webSocketBytes({ opcode: OPCODE.text, payload: Buffer.from(STATUS) })),
    );
    repeat(() => peer.write(bytes));
    return peer;
  },
  "more idle connections than the limit": async ({ tcpPort, httpPort }) => {
    const sockets = new DisposableStack();
    for (let count = 0; count < 900; count++) {
      const socket = sockets.use(await Deno.connect({ port: count % 3 ? httpPort : tcpPort }));
      if (count % 3 === 1) await socket.write(Buffer.from(get("/livez")));
    }
    return sockets;
  },
  "an endless fragmented WebSocket message": async (daemon) => {
    const peer = await RawWebSocket.connect(daemon);
    const fragment = (opcode: number) =>
      webSocketBytes({ opcode, payload: Buffer.alloc(30_000, " "), last: false });
    await peer.sendText(HELLO);
    await peer.write(fragment(OPCODE.text));
    repeat(() => peer.write(fragment(OPCODE.continuation)));
    return peer;
  },
};

function peakMb(pid: number): number {
  return Number(/VmHWM:\s*(\d+)/.exec(Deno.readTextFileSync(`/proc/${pid}/status`))![1]) / 1_024;
}

for (const [name, start] of Object.entries(MISBEHAVIOURS)) {
  Deno.test(`[P-86] [I-6] [I-11] holders keep their locks despite ${name}`, async () => {
    await using daemon = await startDaemonProcess({ flags: ["--connections-max", "100"] });
    await using tcp = await connect(daemon.url);
    await using webSocket = await connect(daemon.webSocketUrl);
    const locks = await Promise.all(
      [tcp, webSocket].map((client) => client.acquire("job", { mode: "PR", ttl: TTL_MS })),
    );
    const before = peakMb(daemon.pid);
    using _misbehaving = await start(daemon);
    await sleep(1.25 * TTL_MS);
    for (const lock of locks) ok(await lock.verify());
    equal(await (await fetch(`http://127.0.0.1:${daemon.httpPort}/livez`)).text(), "ok\n");
    const growth = peakMb(daemon.pid) - before;
    ok(growth < GROWTH_MB_MAX, `memory grew by ${growth} MB`);
  });
}
