// The gob of the original distrilock (docs/internals/compatibility.md section 2): vectors that Go wrote, and connections.
import { deepEqual, equal } from "node:assert/strict";
import { Libc } from "../../ffi/libc.ts";
import { GobAnswers, GobRequests } from "../../server/api/compat/original.ts";
import { startDaemon, temporaryDirectory } from "../support/daemon.ts";
import { eventually, within } from "../support/eventually.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../support/raw_web_socket.ts";
import { writeAccessKeys } from "../support/access_keys.ts";
import { joinBytes, readVectors } from "./vectors.ts";
import { withLimit } from "../support/limits.ts";

interface GobVector {
  readonly kind: "requests" | "answers";
  readonly name: string;
  readonly messages: readonly unknown[];
  readonly hex: string;
}

const VECTORS = readVectors<GobVector>("legacy_gob.json");
const SESSION = VECTORS.find(({ name }) => name === "a connection from acquire to peek")!;

/** How the answers to those requests end: each repeats its request before that. */
const SESSION_OUTCOMES = [
  { Result: 2, Reason: "", IsLocked: true },
  { Result: 2, Reason: "", IsLocked: true },
  { Result: 2, Reason: "", IsLocked: false },
  { Result: 2, Reason: "", IsLocked: false },
];

function bytesOf({ hex }: Pick<GobVector, "hex">): Uint8Array<ArrayBuffer> {
  return joinBytes([{ hex }]);
}

/** What Go would have written for the answers to those requests. */
function sessionAnswers(): Uint8Array<ArrayBuffer> {
  const answers = SESSION.messages.map((request, index) => ({
    ...request as object,
    ...SESSION_OUTCOMES[index],
  }));
  return encoded(...answers);
}

/** Encodes the answers of one stream. */
function encoded(...answers: readonly unknown[]): Uint8Array<ArrayBuffer> {
  const stream = new GobAnswers();
  return Uint8Array.from(answers.flatMap((answer) => [...stream.encode(JSON.stringify(answer))]));
}

for (const vector of VECTORS.filter(({ kind }) => kind === "requests")) {
  Deno.test(`[L-13] GobRequests reads ${vector.name}, however it is cut`, () => {
    const bytes = bytesOf(vector);
    const read = (...parts: Uint8Array[]) => {
      const requests = new GobRequests();
      const messages = parts.flatMap((part) => requests.push(part)).map((text) => JSON.parse(text));
      deepEqual([messages, requests.fault], [vector.messages, undefined]);
    };
    read(bytes);
    read(...Array.from(bytes, (byte) => Uint8Array.of(byte)));
    for (let cut = 1; cut < bytes.length; cut++) read(bytes.subarray(0, cut), bytes.subarray(cut));
  });
}

for (const vector of VECTORS.filter(({ kind }) => kind === "answers")) {
  Deno.test(`[L-13] GobAnswers writes ${vector.name} as Go does`, () => {
    deepEqual(encoded(...vector.messages), bytesOf(vector));
  });
}

Deno.test("[L-14] GobRequests gives nothing after a message that is no request, whatever it is", () => {
  const good = bytesOf(SESSION);
  for (let at = 0; at < good.length; at++) {
    for (const byte of [0x00, 0x01, 0x7f, 0x80, 0xf8, 0xff]) {
      const bad = good.slice();
      bad[at] = byte;
      const requests = new GobRequests();
      const count = requests.push(bad).length;
      if (requests.fault) deepEqual(requests.push(good), []);
      else equal(count <= SESSION.messages.length, true);
    }
  }
});

Deno.test("[L-14] GobRequests refuses a number of more than 8 bytes, as a length and as a type", () => {
  for (let first = 0x80; first < 0xf8; first++) {
    const long = [first, ...new Array(0x100 - first).fill(0xff)];
    for (const bytes of [long, [0xff, long.length, ...long]]) {
      const requests = new GobRequests();
      deepEqual(requests.push(Uint8Array.from(bytes)), []);
      equal(requests.fault?.code, bytes === long ? "LIMIT" : "BAD_REQUEST");
    }
  }
});

Deno.test("[L-13] GobAnswers repeats a name of any length", () => {
  const answer = { ...SESSION.messages[0] as object, LockName: "a".repeat(500_000), ...SESSION_OUTCOMES[0] };
  equal(
    encoded(answer).filter((byte) => byte === 0x61).length > 500_000,
    true,
  );
});

async function readCount(socket: Deno.TcpConn, count: number): Promise<Uint8Array> {
  const bytes = new Uint8Array(count);
  for (let read = 0; read < count;) {
    const more = await socket.read(bytes.subarray(read));
    if (more === null) return bytes.subarray(0, read);
    read += more;
  }
  return bytes;
}

for (const feed of ["whole", "byte by byte"] as const) {
  Deno.test(`[L-13] a TCP connection that begins in gob has its locks (${feed})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemon(directory.path);
    using socket = await Deno.connect({ port: daemon.tcpPort });
    socket.setNoDelay(true);
    const bytes = bytesOf(SESSION);
    const step = feed === "whole" ? bytes.length : 1;
    for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent, sent + step));
    const wanted = sessionAnswers();
    deepEqual(await readCount(socket, wanted.length), wanted);
  });
}

Deno.test("[L-13] a TCP connection is taken for gob whichever release of Go has written it", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  using socket = await Deno.connect({ port: daemon.tcpPort });
  const vector = VECTORS.find(({ name }) => name === "an acquire as Go 1.26 writes it")!;
  await socket.write(bytesOf(vector));
  const wanted = encoded({ ...vector.messages[0]!, ...SESSION_OUTCOMES[0] });
  deepEqual(await within("an answer", readCount(socket, wanted.length)), wanted);
});

Deno.test("[P-89] gob at the port for HTTP is told the right port in gob", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  using socket = await Deno.connect({ port: daemon.httpPort });
  await socket.write(bytesOf(SESSION));
  const Reason = `This port speaks HTTP/1.1. TCP clients are served on port ${daemon.tcpPort}.`;
  const request = { VersionMajor: 0, VersionMinor: 1, Command: 0, LockName: "" };
  const wanted = encoded({ ...request, Result: 3, Reason, IsLocked: false });
  deepEqual(await within("an answer", readCount(socket, wanted.length + 1)), wanted);
});

Deno.test("[L-13] a WebSocket that is asked in gob answers in gob, and in JSON what is asked in JSON", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  using peer = await RawWebSocket.connect(daemon, "/distrilock");
  // Each message is a stream of its own.
  const payload = bytesOf(VECTORS.find(({ name }) => name === "the longest lock name")!);
  const { messages: [request] } = VECTORS.find(({ name }) => name === "the longest lock name")!;
  for (const Reason of ["", "no-op"]) {
    await peer.write(webSocketBytes({ opcode: OPCODE.binary, payload }));
    const answer = { ...request as object, Result: 2, Reason, IsLocked: true };
    const frame = await peer.hear();
    equal(frame?.opcode, OPCODE.binary);
    deepEqual(frame.payload, encoded(answer));
    await peer.say(JSON.stringify(request));
    const text = await peer.hear();
    deepEqual(JSON.parse(new TextDecoder().decode(text?.payload)), { ...answer, Reason: "no-op" });
  }
});

Deno.test("[L-14] a binary frame that has more than one request is not carried out, but closed", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const one = bytesOf(VECTORS.find(({ name }) => name === "the longest lock name")!);
  const definition = one.subarray(0, one[0]! + 1);
  const frames = {
    "several requests": bytesOf(SESSION),
    "a request and noise": Uint8Array.of(...one, 3, 0xff, 0x82, 0),
    "a request and the start of another": Uint8Array.of(...one, 9, 0xff),
    "hundreds of definitions": Uint8Array.from([...Array(600).fill([...definition]).flat(), ...one]),
  };
  for (const [what, payload] of Object.entries(frames)) {
    using peer = await RawWebSocket.connect(daemon, "/distrilock");
    await peer.write(webSocketBytes({ opcode: OPCODE.binary, payload }));
    deepEqual(await within(`the end after ${what}`, peer.hearToEnd()), { messages: [], status: 1003 });
  }
});

Deno.test("[L-14] a stream of gob that is no request is answered as a bad one, and closed", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  using socket = await Deno.connect({ port: daemon.tcpPort });
  await socket.write(Uint8Array.of(3, 0xff, 0x82, 0));
  const Reason = "Cannot read the gob message: it is no LockRequest of distrilock 0.1";
  const answer = { VersionMajor: 0, VersionMinor: 1, Command: 0, LockName: "", Result: 3, Reason };
  const wanted = encoded({ ...answer, IsLocked: false });
  deepEqual(await readCount(socket, wanted.length + 1), wanted);
});

for (
  const [who, rules] of Object.entries({
    nobody: { app: "acquire:*" },
    all: { anonymous: "read,acquire:n*" },
  })
) {
  Deno.test(`[L-15] a client in gob on TCP has what strangers may, where ${who} may come without a token`, async () => {
    using directory = temporaryDirectory();
    using files = temporaryDirectory();
    const path = `${files.path}/access-keys`;
    writeAccessKeys(path, rules as Record<string, string>);
    await using daemon = await startDaemon(directory.path, [
      "--access-keys",
      path,
      withLimit("refusalPauseMs", 1),
    ]);
    using socket = await Deno.connect({ port: daemon.tcpPort });
    await socket.write(bytesOf(SESSION));
    const wanted = sessionAnswers();
    if (who === "all") return deepEqual(await readCount(socket, wanted.length), wanted);
    const text = new TextDecoder("latin1").decode(await readCount(socket, 4_096));
    deepEqual(text.match(/[A-Z]+: /g), ["UNAUTHENTICATED: "]);
  });
}

for (
  const [what, { sent, answered }] of Object.entries({
    "a bad request": {
      sent: bytesOf(VECTORS.find(({ name }) => name === "a request of zeros")!),
      answered: "UNAUTHENTICATED: ",
    },
    "a part of a request": { sent: bytesOf(SESSION).subarray(0, 20), answered: "TIMEOUT: " },
  })
) {
  Deno.test(`[L-15] [P-12] a stranger in gob on TCP keeps no connection by ${what}`, async () => {
    using directory = temporaryDirectory();
    using files = temporaryDirectory();
    const path = `${files.path}/access-keys`;
    writeAccessKeys(path, { app: "acquire:*" });
    const flags = ["--access-keys", path, withLimit("refusalPauseMs", 1), withLimit("helloTimeoutMs", 200)];
    await using daemon = await startDaemon(directory.path, flags);
    using socket = await Deno.connect({ port: daemon.tcpPort });
    await socket.write(sent);
    const bytes = await within("the end of the connection", readCount(socket, 4_096));
    deepEqual(new TextDecoder("latin1").decode(bytes).match(/[A-Z]+: /g), [answered]);
  });
}

/** In how many seconds the kernel asks after the peer of a connection that was accepted at that port. */
function secondsToKeepAlive(port: number): number | undefined {
  const hexPort = port.toString(16).toUpperCase().padStart(4, "0");
  // proc(5), /proc/net/tcp: state 01 is an open connection; timer 02 is keep-alive, in 1/100 s.
  const connection = new RegExp(`: [0-9A-F]+:${hexPort} \\S+ 01 \\S+ 02:([0-9A-F]+) `);
  const [, hundredths] = connection.exec(Deno.readTextFileSync("/proc/net/tcp")) ?? [];
  return hundredths === undefined ? undefined : Number.parseInt(hundredths, 16) / 100;
}

/** Returns `TCP_USER_TIMEOUT` of the sockets at that port: of the listener, and of accepted connections. */
function userTimeouts(port: number): number[] {
  using found = Libc.open();
  const library = Deno.dlopen(found.path, {
    getsockname: { parameters: ["i32", "buffer", "buffer"], result: "i32" },
    getsockopt: { parameters: ["i32", "i32", "i32", "buffer", "buffer"], result: "i32" },
  });
  const { getsockname, getsockopt } = library.symbols;
  const timeouts = [...Deno.readDirSync("/proc/self/fd")].flatMap(({ name }) => {
    const [address, milliseconds] = [new Uint8Array(28), new Int32Array(1)];
    const isFound = getsockname(Number(name), address, Uint32Array.of(28)) === 0 &&
      new DataView(address.buffer).getUint16(2) === port;
    if (isFound) equal(getsockopt(Number(name), 6, 18, milliseconds, Uint32Array.of(4)), 0);
    return isFound ? [...milliseconds] : [];
  });
  library.close();
  return timeouts;
}

Deno.test("[L-16] the kernel asks after silent peers within half a minute, and gives up those that acknowledge nothing after one, on both ports", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  using tcp = await Deno.connect({ port: daemon.tcpPort });
  await tcp.write(bytesOf(SESSION));
  await readCount(tcp, 1);
  using _webSocket = await RawWebSocket.connect(daemon, "/distrilock");
  for (const port of [daemon.tcpPort, daemon.httpPort]) {
    const seconds = await eventually("all is acknowledged", () => secondsToKeepAlive(port));
    equal(seconds <= 30, true, `${port}: ${seconds}`);
    deepEqual(userTimeouts(port), [60_000, 60_000]);
  }
});

Deno.test("[L-10] [P-13] a WebSocket that ends while its upgrade waits for its turn is closed", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const upgrade = new TextEncoder().encode(
    "GET /distrilock HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n" +
      "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n",
  );
  using all = new DisposableStack();
  const sockets = [];
  for (let count = 0; count < 200; count++) {
    sockets.push(all.use(await Deno.connect({ port: daemon.httpPort })));
  }
  const closed = sockets.map(async (socket) => {
    await socket.write(upgrade);
    await socket.closeWrite();
    await readCount(socket, 1_000);
  });
  await within("the daemon closes all", Promise.all(closed));
  await eventually("no session is left", async () => {
    const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/v1/status`);
    return (await response.json()).counts.sessions === 0;
  });
});
