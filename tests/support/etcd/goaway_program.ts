/**
 * Calls a fake etcd member, which then sends GOAWAY (RFC 9113 section 6.8) on the idle connection and closes
 * it. With the argument "runtime", it calls through plain `node:http2`. Runs as a subprocess because the bug
 * under test crashes the process.
 *
 * @module
 */
import http2 from "node:http2";
import { GrpcCalls } from "../../../server/store/etcd/grpc_calls.ts";

const PREFACE_BYTES = 24;
const HEADER_BYTES = 9;
const HEADERS = 1;
const SETTINGS = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const SETTINGS_ACK = [0, 0, 0, 4, 1, 0, 0, 0, 0];
/** CANCEL for stream 1. */
const RST_STREAM = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8];
/** NO_ERROR, with the maximum stream id. */
const GOAWAY = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0];
const PAUSE_MS = 50;

/** Reads until the client has opened a stream. */
async function waitForRequest(connection: Deno.Conn): Promise<void> {
  const bytes: number[] = [];
  const buffer = new Uint8Array(4_096);
  for (let at = PREFACE_BYTES;;) {
    const count = await connection.read(buffer);
    if (count === null) throw new Error("the client disconnected before its request");
    bytes.push(...buffer.subarray(0, count));
    for (; bytes.length >= at + HEADER_BYTES; at += HEADER_BYTES + (bytes[at + 1]! << 8 | bytes[at + 2]!)) {
      if (bytes[at + 3] === HEADERS) return;
    }
  }
}

using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
const { port } = listener.addr as Deno.NetAddr;
const url = `http://127.0.0.1:${port}`;
const calls = new GrpcCalls({ endpoints: [url], callMs: 5_000 });
const callRuntime = () =>
  new Promise((resolve) => http2.connect(url).request().on("error", () => {}).on("close", resolve).end());
const status = Deno.args[0] === "runtime" ? callRuntime() : calls.status();
using connection = await listener.accept();
await connection.write(Uint8Array.from([...SETTINGS, ...SETTINGS_ACK]));
await waitForRequest(connection);
await connection.write(Uint8Array.from(RST_STREAM));
await status;
// A frame can arrive in pieces.
for (const piece of [GOAWAY.slice(0, 5), GOAWAY.slice(5)]) {
  await connection.write(Uint8Array.from(piece));
  await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
}
const nextStatus = calls.status();
using _nextConnection = await listener.accept();
calls.close();
await nextStatus;
