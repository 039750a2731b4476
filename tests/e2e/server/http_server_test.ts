// HTTP connection handling: idle connections are evicted for active ones, and renewals are always served.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { once } from "node:events";
import { Socket } from "node:net";
import { connect as connectTls } from "node:tls";
import { connect } from "../../../client/mod.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { hasOpenssl, startTlsDaemon } from "../../support/daemon/certificates.ts";
import { type DaemonAddress, startDaemon, startDaemonProcess } from "../../support/daemon/daemon.ts";
import { openSockets, waitForSocketCount } from "../../support/daemon/descriptors.ts";
import { eventually, within } from "../../support/eventually.ts";
import { readToEnd } from "../../support/faults/hostile_input.ts";
import { rawHttp, UPGRADE } from "../../support/daemon/raw_http.ts";
import { connectRaw, type Transport, TRANSPORTS } from "../../support/daemon/raw_peer.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../../support/daemon/raw_web_socket.ts";
import type { RestGrant } from "../../support/daemon/rest_peer.ts";
import { hasTool, runTool } from "../../support/tools.ts";
import { withLimit } from "../../support/daemon/limits.ts";

const HELLO = { id: 1, op: "hello", version: 1 };

/** Acquires an HTTP lock, using a new connection for each request. */
async function lockOverHttp({ httpPort }: DaemonAddress, name: string) {
  const request = async (method: string, path: string, { key = "", body = {} } = {}) => {
    const lines = [`${method} ${path} HTTP/1.1`, "Host: localhost", "Content-Type: application/json"];
    const { status, text } = await rawHttp(
      httpPort,
      key ? [...lines, `Distrilock-Key: ${key}`] : lines,
      JSON.stringify(body),
    );
    return { status, body: text.slice(text.indexOf("\r\n\r\n") + 4) };
  };
  const { lock, key } = JSON.parse(
    (await request("POST", "/v1/locks", { body: { name, ttl: 60_000 } })).body,
  );
  return {
    request,
    renew: async () => (await request("POST", `/v1/locks/${lock}/renew`, { key })).status,
    release: async () => (await request("DELETE", `/v1/locks/${lock}`, { key })).status,
  };
}

Deno.test("[P-88] [I-11] thousands of idle connections block no client, because the oldest are evicted", async () => {
  await using daemon = await startDaemonProcess({
    flags: ["--connections-max", "300", withLimit("helloTimeoutMs", 3_600_000)],
  });
  await using holder = await connectRaw(daemon, "tcp");
  await using page = await connectRaw(daemon, "websocket");
  await holder.request({ id: 2, op: "acquire", name: "held" });
  await page.request({ id: 2, op: "acquire", name: "on-page" });
  const http = await lockOverHttp(daemon, "over-http");
  const silent: Deno.TcpConn[] = [];
  for (let round = 0; round < 20; round++) {
    const ports = [daemon.httpPort, daemon.tcpPort];
    silent.push(
      ...await Promise.all(
        Array.from({ length: 100 }, (_, index) => Deno.connect({ port: ports[index % 2]! })),
      ),
    );
  }
  equal((await http.request("GET", "/livez")).status, 200);
  equal(await http.renew(), 200);
  await using late = await connectRaw(daemon, "tcp");
  equal((await late.request({ id: 2, op: "acquire", name: "late" })).ok, true);
  for (const [peer, name] of [[holder, "held"], [page, "on-page"]] as const) {
    equal((await peer.request({ id: 3, op: "who", name })).heldCount, 1);
  }
  const dropLines = daemon.log.filter(({ event }) => event === "connection.dropped");
  ok(dropLines.length > 0 && dropLines.length < 1_000, "evictions are logged, at a limited rate");
  for (const socket of silent) socket.close();
});

Deno.test("[P-88] connections that never start or finish the TLS handshake block no client", {
  ignore: !hasOpenssl(),
}, async () => {
  await using daemon = await startTlsDaemon([
    "--connections-max",
    "300",
    withLimit("helloTimeoutMs", 3_600_000),
  ]);
  await using holder = await connect(daemon.url, { ca: daemon.ca });
  const held = await holder.acquire("held");
  // Each request has a new connection.
  using client = Deno.createHttpClient({ caCerts: [daemon.ca], poolMaxIdlePerHost: 0 });
  const request = async (path: string, init: RequestInit = {}) => {
    const response = await fetch(`https://localhost:${daemon.httpPort}${path}`, { client, ...init });
    const text = await response.text();
    ok(response.ok, `${path}: ${text}`);
    return text;
  };
  const headers = { "content-type": "application/json" };
  const body = JSON.stringify({ name: "over-http", ttl: 60_000 });
  const { lock, key } = JSON.parse(await request("/v1/locks", { method: "POST", headers, body }));
  using silent = new DisposableStack();
  for (let count = 0; count < 2_000; count++) {
    const socket = silent.use(await Deno.connect({ port: count % 2 ? daemon.httpPort : daemon.tcpPort }));
    // The head of a handshake record (RFC 8446 section 5.1).
    if (count % 4 < 2) await socket.write(Uint8Array.of(22, 3, 1, 2, 0));
  }
  // Connect this client first because it retries: until the backlog is accepted, a newer connection from the
  // same address can be evicted.
  await using late = await connect(daemon.url, { ca: daemon.ca });
  ok(await late.tryAcquire("late"));
  await request("/livez");
  await request(`/v1/locks/${lock}/renew`, { method: "POST", headers: { "distrilock-key": key } });
  ok(await held.verify());
  ok(daemon.log.some(({ event }) => event === "connection.dropped"), "idle connections were evicted");
});

Deno.test("[P-88] clients that request assets endlessly without reading are evicted", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--connections-max", "4"] });
  const nonReader = await Promise.all(
    Array.from({ length: 8 }, () => Deno.connect({ port: daemon.httpPort })),
  );
  // Overflow the kernel's socket buffers.
  const lines = ["GET /web/board.js HTTP/1.1", "Host: localhost", "Distrilock-Key: any", "", ""];
  const requests = new TextEncoder().encode(lines.join("\r\n").repeat(1_000));
  await Promise.all(nonReader.map((socket) => socket.write(requests)));
  equal((await rawHttp(daemon.httpPort, ["GET /v1/status HTTP/1.1", "Host: localhost"])).status, 200);
  await using peer = await connectRaw(daemon, "tcp");
  equal((await peer.request({ id: 2, op: "acquire", name: "a" })).ok, true);
  for (const socket of nonReader) socket.close();
});

Deno.test("[H-23] a daemon at its connection limit still serves health checks, renewals and releases", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-max", "3"] });
  const http = await lockOverHttp(daemon, "a");
  const state = { body: { ID: "1" } };
  equal((await http.request("LOCK", "/terraform/prod", state)).status, 200);
  await using _one = await connectRaw(daemon, "tcp");
  await using _two = await connectRaw(daemon, "websocket");
  await using _three = await connectRaw(daemon, "tcp");
  await using fourth = await connectRaw(daemon, "tcp", { hello: false });
  equal((await fourth.request(HELLO)).error.code, "LIMIT");
  equal((await http.request("POST", "/v1/locks", { body: { name: "b" } })).status, 429);
  equal((await http.request("POST", "/v1/locks", { key: "any", body: { name: "b" } })).status, 429);
  equal((await http.request("UNLOCK", "/terraform/prod", state)).status, 200);
  equal((await http.request("GET", "/livez")).status, 200);
  equal((await http.request("GET", "/metrics")).status, 200);
  equal(await http.renew(), 200);
  equal(await http.release(), 200);
});

Deno.test("[H-23] [P-88] waiting requests with lease keys cannot exceed the connection limit", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--connections-max", "3"] });
  const http = await lockOverHttp(daemon, "a");
  const locks: RestGrant[] = [];
  while (locks.length < 30) {
    const { body } = await http.request("POST", "/v1/locks", {
      body: { name: "a", mode: "NL", ttl: 60_000 },
    });
    locks.push(JSON.parse(body));
  }
  let disconnected = 0;
  const waits: Deno.TcpConn[] = [];
  for (const { lock, key, version } of locks) {
    const wait = JSON.stringify({ mode: "EX", wait: 600_000, version });
    const socket = await Deno.connect({ port: daemon.httpPort });
    const head = [`POST /v1/locks/${lock}/convert HTTP/1.1`, "Host: localhost", `Distrilock-Key: ${key}`];
    const type = ["Content-Type: application/json", `Content-Length: ${wait.length}`];
    await socket.write(new TextEncoder().encode([...head, ...type, "", wait].join("\r\n")));
    // Reads on the surviving sockets stay pending until they are closed below.
    void readToEnd(socket).then(() => disconnected++, () => {});
    waits.push(socket);
    equal((await http.request("GET", "/livez")).status, 200);
  }
  // 16 connections beyond `connectionsMax` are reserved for these requests.
  await eventually("the excess connections are closed", () => disconnected >= 30 - 3 - 16);
  equal(await http.renew(), 200);
  for (const socket of waits) socket.close();
});

Deno.test("[P-3] an oversized WebSocket message is refused before its end, and the peer is disconnected", async () => {
  await using daemon = await startDaemon();
  using peer = await RawWebSocket.connect(daemon);
  // The header and the first 2.2 MB of a 60 MB message.
  await peer.write(Uint8Array.of(0x81, 0xff, 0, 0, 0, 0, 3, 0x93, 0x87, 0, 0, 0, 0, 0));
  await peer.write(new Uint8Array(2_200_000));
  const { messages, status } = await within("the request is refused", peer.receiveAll());
  deepEqual([messages.map((text) => JSON.parse(text).error.code), status], [["LIMIT"], 1009]);
  equal(await within("the daemon closes the connection", peer.receive()), undefined);
});

Deno.test("[P-3] days of WebSocket pings do not add up to an oversized message", async () => {
  let nowMs = 0;
  const clock = { now: () => nowMs, wallMs: () => Date.now() };
  await using daemon = await startDaemon({ flags: [withLimit("frameBytesMax", 65_536)], clock });
  using peer = await RawWebSocket.connect(daemon, "/distrilock");
  for (let count = 0; count < 1_200; count++, nowMs += 300_000) {
    await peer.write(webSocketBytes({ opcode: OPCODE.ping, payload: new Uint8Array(125) }));
    equal((await peer.receive())?.opcode, OPCODE.pong);
  }
});

Deno.test("[I-10] the inner listener refuses direct connections, even from the source port of a relay", {
  ignore: !hasTool("ss"),
}, async () => {
  await using daemon = await startDaemonProcess();
  await using _relayed = await connectRaw(daemon, "websocket");
  const sockets = async (...args: string[]) =>
    (await runTool("ss", ["-Htnp", ...args]))!.text.split("\n")
      .filter((line) => line.includes(`pid=${daemon.pid},`)).map((line) => Number(/:(\d+)/.exec(line)![1]));
  const relayed = (await runTool("ss", ["-Htnp"]))!.text;
  const port = (await sockets("-l")).find((port) =>
    port !== daemon.tcpPort && port !== daemon.httpPort && relayed.includes(`:${port} `)
  )!;
  equal((await rawHttp(port, ["GET /v1/status HTTP/1.1", "Host: localhost"])).status, 403);
  equal((await rawHttp(port, ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE])).status, 403);
  const [localPort] = await sockets(`dport = :${port}`);
  const forged = new Socket().connect({ host: "127.0.0.1", port, localAddress: "127.0.0.2", localPort });
  forged.write("GET /v1/status HTTP/1.0\r\nHost: localhost\r\n\r\n");
  match((await forged.toArray()).join(""), /^HTTP\/1.\d 403 /);
});

Deno.test("[I-10] a lock shows the client's address, whatever its headers claim", async () => {
  await using daemon = await startDaemonProcess();
  const socket = new Socket().connect({
    host: "127.0.0.1",
    port: daemon.httpPort,
    localAddress: "127.0.0.2",
  });
  socket.write("GET /getLock/a HTTP/1.0\r\nX-Forwarded-For: 192.0.2.1\r\nForwarded: for=192.0.2.1\r\n\r\n");
  await socket.toArray();
  await using peer = await connectRaw(daemon, "tcp");
  equal((await peer.request({ id: 2, op: "who", name: "a" })).held[0].client.host, "127.0.0.2");
  equal((await rawHttp(daemon.httpPort, ["GET /livez HTTP/1.1", "Host: localhost/v1/status?"])).status, 400);
});

Deno.test("HttpServer closes connections with incomplete requests, but not active ones", async () => {
  await using daemon = await startDaemon({ flags: [withLimit("requestTimeoutMs", 200)] });
  await using inUse = await connectRaw(daemon, "websocket");
  const slow = await Promise.all(
    ["GET /", "GET /v1/status HTTP/1.1\r\nHost: loc", "POST /v1/status HTTP/1.1\r\n"].map(async (begun) => {
      const socket = await Deno.connect({ port: daemon.httpPort });
      await socket.write(new TextEncoder().encode(begun));
      return socket;
    }),
  );
  const trickle = setInterval(() => {
    // Writes are expected to fail once the daemon disconnects.
    for (const socket of slow) void socket.write(new TextEncoder().encode("x")).catch(() => {});
  }, 50);
  const ends = slow.map((socket) => readToEnd(socket));
  for (const end of ends) equal(await within("the daemon closes the connection", end), "");
  clearInterval(trickle);
  for (const socket of slow) socket.close();
  equal((await inUse.request({ id: 2, op: "acquire", name: "a" })).ok, true);
  equal((await rawHttp(daemon.httpPort, ["GET /v1/status HTTP/1.1", "Host: localhost"])).status, 200);
});

Deno.test("HttpServer closes connections that keep sending after a response without starting a request", async () => {
  await using daemon = await startDaemon({ flags: [withLimit("requestTimeoutMs", 1_000)] });
  using socket = await Deno.connect({ port: daemon.httpPort });
  const send = (text: string) => socket.write(new TextEncoder().encode(text));
  await send("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n");
  // Writes fail once the daemon has disconnected.
  const trickle = setInterval(() => void send("\r\n").catch(() => {}), 50);
  match(
    await within("the daemon closes the connection", readToEnd(socket)).finally(() => clearInterval(trickle)),
    /^HTTP\/1.1 200 /,
  );
});

/** Input that ends HTTP processing on a connection while the peer can still send. */
const FINAL_REQUESTS = {
  "no HTTP": "\0\0\0\0\0\r\n\r\n",
  "the preface of HTTP/2": "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
  "a TCP client's hello": '{"id":1,"op":"hello"}\n',
  "a bad header": "GET /nothing HTTP/1.1\r\nHost: localhost\r\nX\0: y\r\n\r\n",
  "a long header": `GET /nothing HTTP/1.1\r\nX: ${"y".repeat(100_000)}`,
  "a bad chunk": "POST /v1/locks HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
  "a refused upgrade": `GET /nothing HTTP/1.1\r\nHost: localhost\r\n${UPGRADE.join("\r\n")}\r\n\r\n`,
};

for (const isTls of [false, true]) {
  Deno.test({
    name: `[I-10] data from a rejected peer never leaks into another client's request${
      isTls ? " (TLS)" : ""
    }`,
    ignore: isTls && !hasOpenssl(),
    async fn() {
      await using daemon = isTls ? await startTlsDaemon() : await startDaemonProcess();
      await using sockets = new AsyncDisposableStack();
      const open = () => {
        const options = { host: "127.0.0.1", port: daemon.httpPort, allowHalfOpen: true };
        const socket = "ca" in daemon
          ? connectTls({ ...options, ca: String(daemon.ca) })
          : new Socket(options).connect(options);
        // The daemon may reset a rejected connection.
        return sockets.adopt(socket.on("error", () => {}), () => void socket.destroy());
      };
      const request = async (socket: Socket, text = "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n") => {
        socket.write(text);
        return String(await within("a response arrives", once(socket, "data"))).slice(0, 12);
      };
      const bystander = open();
      await request(bystander);
      for (const [what, input] of Object.entries(FINAL_REQUESTS)) {
        const rejected = open();
        rejected.write(input);
        // The runtime closes the connection without a response to a malformed body.
        const refusal = new Promise((resolve) =>
          rejected.once("data", resolve).once("end", () => resolve(""))
        );
        match(
          String(await within(what, refusal)),
          what === "a bad chunk" ? /^$/ : /^HTTP\/1.1 40[04]|^{/,
          what,
        );
        const victim = open();
        equal(await request(victim), "HTTP/1.1 200", what);
        // The victim's first line would become the value of this header.
        rejected.end("GET /nothing HTTP/1.1\r\nX: ");
        for (let turn = 0; turn < 5; turn++) await request(bystander);
        equal(await request(victim), "HTTP/1.1 200", what);
      }
    },
  });
}

Deno.test("[I-10] a disconnected peer's partial request never leaks into another client's request", async () => {
  await using daemon = await startDaemon();
  const request =
    "POST /nothing HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nX: y\r\n";
  for (let length = 1; length <= request.length; length++) {
    using socket = await Deno.connect({ port: daemon.httpPort });
    await socket.write(new TextEncoder().encode(request.slice(0, length)));
    await socket.closeWrite();
    await within("the daemon closes the connection", readToEnd(socket));
    equal((await rawHttp(daemon.httpPort, ["GET /livez HTTP/1.1", "Host: localhost"])).status, 200);
  }
});

Deno.test("[smoke:http] HttpServer relays small and large requests and responses unchanged", async () => {
  await using daemon = await startDaemon();
  const large = await rawHttp(daemon.httpPort, [
    "POST /nowhere HTTP/1.1",
    "Host: localhost",
    "Content-Type: application/json",
  ], "x".repeat(1_000_000));
  equal(large.status, 404);
  const pages = await Promise.all(
    Array.from(
      { length: 20 },
      () => rawHttp(daemon.httpPort, ["GET /v1/status HTTP/1.1", "Host: localhost"]),
    ),
  );
  for (const { status, text } of pages) {
    equal(status, 200);
    ok(JSON.parse(text.slice(text.indexOf("\r\n\r\n"))).uptime >= 0);
  }
});

Deno.test("[P-61] a connection over connectionsPerAddressMax gets an error and is closed", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-per-address-max", "2"] });
  for (const transport of ["tcp", "websocket"] as const) {
    await using first = await connectRaw(daemon, transport);
    await using second = await connectRaw(daemon, transport);
    await using third = await connectRaw(daemon, transport, { hello: false });
    const refused = await third.request(HELLO);
    equal(refused.error.code, "LIMIT");
    ok(refused.error.message.includes("--connections-per-address-max"));
    equal(await third.receive(), undefined);
    equal((await first.request({ id: 2, op: "ping" })).ok, true);
    for (const peer of [first, second, third]) peer.end();
    await eventually("the daemon accepts a connection again", async () => {
      await using probe = await connectRaw(daemon, transport, { hello: false });
      return (await probe.request({ id: 1, op: "hello", version: 1 }))?.ok;
    });
  }
});

Deno.test("[P-61] one address cannot use all connections, even with a low --connections-max", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-max", "8"] });
  await using peers = new AsyncDisposableStack();
  for (let count = 0; count < 6; count++) peers.use(await connectRaw(daemon, "tcp"));
  await using refused = await connectRaw(daemon, "tcp", { hello: false });
  match((await refused.request(HELLO)).error.message, /the limit is 6 per address/);
});

Deno.test("[H-23] [P-88] an address at its connection quota can still renew and check health", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-per-address-max", "2"] });
  const http = await lockOverHttp(daemon, "a");
  await using _first = await connectRaw(daemon, "tcp");
  await using _second = await connectRaw(daemon, "tcp");
  using slow = await Deno.connect({ port: daemon.httpPort });
  deepEqual(await Promise.all([1, 2, 3, 4].map(() => http.renew())), [200, 200, 200, 200]);
  await using third = await connectRaw(daemon, "tcp", { hello: false });
  match((await third.request(HELLO)).error.message, /--connections-per-address-max/);
  equal((await http.request("POST", "/v1/locks", { body: { name: "b" } })).status, 429);
  await slow.write(new TextEncoder().encode("GET /livez HTTP/1.0\r\n\r\n"));
  match(await readToEnd(slow), /^HTTP\/1.0 200 /);
});

Deno.test("[P-61] a full daemon accepts a resume, but not with a wrong secret", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-max", "1"] });
  await using stack = new AsyncDisposableStack();
  const open = async () => stack.use(await connectRaw(daemon, "tcp", { hello: false }));
  const holder = await open();
  const { session, secret } = await holder.request({ ...HELLO, grace: 60_000 });
  await holder.request({ id: 2, op: "acquire", name: "a" });
  holder.end();
  await eventually("another client fills the daemon", async () => (await (await open()).request(HELLO)).ok);
  const resume = async (secret: string) =>
    await (await open()).request({ ...HELLO, id: 3, resume: { session, secret } });
  equal((await resume("x".repeat(secret.length))).error.code, "LIMIT");
  equal((await resume(secret)).locks.length, 1);
});

Deno.test("[P-61] a subject's connection quota applies on every interface", async () => {
  const limits = ["--connections-max", "8", "--connections-per-address-max", "8"];
  await using daemon = await startDaemon({
    accessKeys: { eve: "read,acquire:*", "eve+2": "read,acquire:*", ana: "read,acquire:*" },
    flags: limits,
  });
  await using stack = new AsyncDisposableStack();
  const hello = async (subject: string, transport: Transport) => {
    const peer = stack.use(await connectRaw(daemon, transport, { hello: false }));
    const { error } = await peer.request({
      id: 1,
      op: "hello",
      version: 1,
      accessKey: testAccessKey(subject),
    });
    return { peer, refusal: error && `${error.code} ${error.message}` };
  };
  const { peer: first } = await hello("eve", "tcp");
  await first.request({ id: 2, op: "acquire", name: "a" });
  for (let count = 1; count < 7; count++) equal((await hello("eve", "websocket")).refusal, undefined);

  const excess = "Too many connections: eve has reached its quota (7 of 8, limit: --connections-max).";
  for (const transport of TRANSPORTS) {
    const { peer, refusal } = await hello("eve+2", transport);
    deepEqual([refusal, await peer.receive()], [`LIMIT ${excess}`, undefined]);
  }
  using text = await Deno.connect({ port: daemon.tcpPort });
  await text.write(new TextEncoder().encode(`AUTH ${testAccessKey("eve")} 1\nTRY b 1000 2\n`));
  match(await readToEnd(text), new RegExp(`^ERR 2 .*${RegExp.escape(excess)}$`, "m"));
  const old = new WebSocket(`ws://127.0.0.1:${daemon.httpPort}/distrilock`, [
    "distrilock",
    `bearer.${testAccessKey("eve")}`,
  ]);
  old.onopen = () => old.send('{"VersionMinor":1,"Command":1,"LockName":"a"}');
  const messages: string[] = [];
  // The connection counts toward the quota before its first request.
  old.onmessage = ({ data }) => messages.push(data);
  await within("the WebSocket closes", new Promise((resolve) => old.onclose = resolve));
  match(messages.join(), new RegExp(RegExp.escape(excess)));

  // An HTTP wait is accepted, but can be evicted.
  using waits = await Deno.connect({ port: daemon.httpPort });
  const body = JSON.stringify({ name: "a", wait: 600_000 });
  const head = [
    "POST /v1/locks HTTP/1.1",
    "Host: localhost",
    `Authorization: Bearer ${testAccessKey("eve")}`,
  ];
  const type = ["Content-Type: application/json", `Content-Length: ${body.length}`];
  await waits.write(new TextEncoder().encode([...head, ...type, "", body].join("\r\n")));
  await eventually(
    "the request is queued",
    async () => (await first.request({ id: 3, op: "who", name: "a" })).waitingCount > 0,
  );
  const ana = await hello("ana", "tcp");
  equal(ana.refusal, undefined);

  for (const peer of [first, ana.peer]) await peer.request({ id: 4, op: "bye" });
  await eventually("eve can connect again", async () => (await hello("eve", "tcp")).refusal === undefined);
});

Deno.test("[H-7] a disconnect cancels a wait even with a WebSocket upgrade pipelined behind it", async () => {
  await using daemon = await startDaemonProcess();
  const http = await lockOverHttp(daemon, "a");
  using socket = await Deno.connect({ port: daemon.httpPort });
  const body = JSON.stringify({ name: "a", wait: 600_000 });
  const head = ["POST /v1/locks HTTP/1.1", "Host: localhost", "Content-Type: application/json"];
  const upgrade = ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n");
  await socket.write(
    new TextEncoder().encode([...head, `Content-Length: ${body.length}`, "", body + upgrade].join("\r\n")),
  );
  await socket.closeWrite();
  equal(await within("the daemon closes the connection", readToEnd(socket)), "");
  await eventually(
    "nobody waits",
    async () => JSON.parse((await http.request("GET", "/v1/who?name=a")).body).waitingCount === 0,
  );
});

Deno.test("[P-86] [H-20] thousands of pipelined requests do not block other clients", async () => {
  await using daemon = await startDaemonProcess();
  const http = await lockOverHttp(daemon, "a");
  const request = "GET /x HTTP/1.1\r\nHost: localhost\r\n";
  const many = new TextEncoder().encode(
    `${request}\r\n`.repeat(1_699) + `${request}Connection: close\r\n\r\n`,
  );
  await using stack = new AsyncDisposableStack();
  const readings: Promise<number>[] = [];
  await Promise.all(Array.from({ length: 20 }, async () => {
    const socket = stack.use(await Deno.connect({ port: daemon.httpPort }));
    readings.push(readToEnd(socket).then((text) => text.split("HTTP/1.1 404").length - 1));
    for (let sent = 0; sent < many.length;) sent += await socket.write(many.subarray(sent));
  }));
  let isDone = false;
  const all = Promise.all(readings).finally(() => isDone = true);
  let renewals = 0;
  for (; !isDone; renewals++) equal(await http.renew(), 200);
  deepEqual(await all, readings.map(() => 1_700));
  ok(renewals > 10, `only ${renewals} renewals succeeded during the flood`);
});

Deno.test("an upgrade on an unknown path gets an error and leaks no file descriptor", async () => {
  await using daemon = await startDaemonProcess();
  const before = openSockets(daemon.pid);
  using socket = await Deno.connect({ port: daemon.httpPort });
  const lines = ["GET /nowhere HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""];
  await socket.write(new TextEncoder().encode(lines.join("\r\n")));
  match(await within("the response arrives", readToEnd(socket)), /^HTTP\/1.1 404 /);
  // The client has not closed its end.
  await waitForSocketCount(before, daemon.pid);
});

Deno.test("a client that does not read its responses is disconnected and no longer counts as busy", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("requestTimeoutMs", 1_000)] });
  const before = openSockets(daemon.pid);
  using nonReader = await Deno.connect({ port: daemon.httpPort });
  // Overflow the kernel's socket buffers.
  const requests = "GET /v1/openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(1_000);
  await nonReader.write(new TextEncoder().encode(requests));
  await eventually("the daemon accepts the connection", () => openSockets(daemon.pid) > before);
  await waitForSocketCount(before, daemon.pid);
});

Deno.test("a request pipelined before a WebSocket upgrade gets its response first", async () => {
  await using daemon = await startDaemon();
  using socket = await Deno.connect({ port: daemon.httpPort });
  const lines = ["GET /v1/status HTTP/1.1", "Host: localhost", "", "GET /v1/ws HTTP/1.1", "Host: localhost"];
  const hello = webSocketBytes({
    opcode: OPCODE.text,
    payload: new TextEncoder().encode('{"id":1,"op":"hello","version":1}'),
  });
  const bye = webSocketBytes({
    opcode: OPCODE.text,
    payload: new TextEncoder().encode('{"id":2,"op":"bye"}'),
  });
  await socket.write(new TextEncoder().encode([...lines, ...UPGRADE, "", ""].join("\r\n")));
  // Send both in one packet: the hello response must precede the close.
  await socket.write(new Uint8Array([...hello, ...bye]));
  const text = await within("the daemon closes the connection", readToEnd(socket));
  match(text, /^HTTP\/1.1 200 [^]*HTTP\/1.1 101 [^]*"id":1,"ok":true/);
});

Deno.test("HttpServer serves a request that offers an upgrade to another protocol", async () => {
  await using daemon = await startDaemon();
  const offer = ["Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAEAAEAAAAIAAAAA"];
  const { status, text } = await rawHttp(daemon.httpPort, [
    "GET /livez HTTP/1.1",
    "Host: localhost",
    ...offer,
  ]);
  equal(status, 200, text);
});

Deno.test("[I-10] [H-20] a request with ambiguous framing is the last on its connection", async () => {
  await using daemon = await startDaemon();
  const post = (path: string, body: string, more = "") =>
    `POST ${path} HTTP/1.1\r\nHost: localhost\r\n${more}Content-Type: application/json\r\n` +
    `Content-Length: ${body.length}\r\n\r\n${body}`;
  const offer = "Connection: upgrade\r\nUpgrade: h2c\r\n";
  const chunked = (version: string, coding: string) =>
    `POST /nothing HTTP/${version}\r\nHost: localhost\r\nConnection: keep-alive\r\n` +
    `Transfer-Encoding: ${coding}\r\n\r\n0\r\n\r\n`;
  const acquire = post("/v1/locks", '{"name":"smuggled"}');
  for (
    const first of [
      post("/nothing", "abc", offer),
      post("/nothing", "abc", `Proxy-${offer}`),
      post("/nothing", "abc", "Connection: upgrade\r\nUpgrade:\r\n"),
      post("/nothing", "abc", "a:b\r\n".repeat(2_100) + offer),
      post("/nothing", "abc", "Transfer-Encoding:\r\n"),
      chunked("1.1", "x, chunked"),
      chunked("1.0", "chunked"),
    ]
  ) {
    for (const rest of [post("/nothing", acquire), acquire]) {
      using socket = await Deno.connect({ port: daemon.httpPort });
      await socket.write(new TextEncoder().encode(first + rest));
      const text = await within("the daemon closes the connection", readToEnd(socket));
      equal(text.match(/HTTP\/1.1 \d+/g)?.length, 1, text);
      match(text, /^connection: close\r$/im);
    }
  }
  await using observer = await connectRaw(daemon, "tcp");
  equal((await observer.request({ id: 2, op: "who", name: "smuggled" })).heldCount, 0);
});

Deno.test("health checks that reset their connections log no warning", async () => {
  await using daemon = await startDaemonProcess();
  const sockets = openSockets(daemon.pid);
  const checks = [
    [daemon.tcpPort, ""],
    [daemon.tcpPort, `${JSON.stringify(HELLO)}\n`],
    [daemon.httpPort, ""],
    [daemon.httpPort, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"],
  ] as const;
  const logged = daemon.log.length;
  for (const [port, text] of checks) {
    const socket = new Socket().connect(port, "127.0.0.1");
    await eventually("the daemon accepts the connection", () => openSockets(daemon.pid) > sockets);
    if (text) await Promise.all([once(socket, "data"), socket.write(text)]);
    await once(socket.resetAndDestroy(), "close");
    await waitForSocketCount(sockets, daemon.pid);
  }
  daemon.kill("SIGTERM");
  await eventually(
    "the daemon logs its stop",
    () => daemon.log.some(({ event }) => event === "server.stopped"),
  );
  deepEqual(daemon.log.slice(logged).filter(({ level }) => level !== "info"), []);
});

Deno.test("a wait outlasts the idle timeout, even after a completed request on its connection", async () => {
  await using daemon = await startDaemon({ flags: [withLimit("requestTimeoutMs", 1_000)] });
  const holder = await lockOverHttp(daemon, "a");
  const health = "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n";
  const body = JSON.stringify({ name: "a", mode: "PR", wait: 600_000 });
  const head = ["POST /v1/locks HTTP/1.1", "Host: localhost", "Content-Type: application/json"];
  const wait = [...head, `Content-Length: ${body.length}`, "Connection: close", "", body].join("\r\n");
  using sockets = new DisposableStack();
  const send = async (first: string, second = "") => {
    const socket = sockets.use(await Deno.connect({ port: daemon.httpPort }));
    await socket.write(new TextEncoder().encode(first));
    await socket.read(new Uint8Array(4_096));
    await socket.write(new TextEncoder().encode(second));
    return socket;
  };
  const waiters = [await send(health + wait), await send(health, wait)];
  // Once two later idle connections have timed out in sequence, all HTTP timeouts have passed.
  for (const which of ["first", "second"]) {
    await within(`the ${which} idle connection times out`, readToEnd(await send(health)));
  }
  equal(await holder.release(), 200);
  for (const socket of waiters) {
    match(await within("the waiter gets the lock", readToEnd(socket)), /HTTP\/1.1 201 /);
  }
});

Deno.test("both ports recover from file descriptor exhaustion", async () => {
  await using daemon = await startDaemonProcess();
  const limitFiles = async (softLimit: number) => {
    const args = [`--pid=${daemon.pid}`, `--nofile=${softLimit}:`];
    ok((await new Deno.Command("prlimit", { args }).output()).success);
  };
  await limitFiles(3);
  const late = [await Deno.connect({ port: daemon.httpPort }), await Deno.connect({ port: daemon.tcpPort })];
  await eventually(
    "the daemon logs a failed accept",
    () => daemon.log.some(({ event }) => event === "tcp.accept_failed"),
  );
  await limitFiles(1_024);
  equal(
    (await within("/livez responds", rawHttp(daemon.httpPort, ["GET /livez HTTP/1.1", "Host: localhost"])))
      .status,
    200,
  );
  await using peer = await connectRaw(daemon, "tcp");
  equal((await peer.request({ id: 2, op: "ping" })).ok, true);
  for (const socket of late) socket.close();
});

Deno.test("the HTTP port recovers when the inner listener runs out of descriptors", async () => {
  await using daemon = await startDaemonProcess();
  await using holder = await connectRaw(daemon, "websocket");
  const limitFiles = (soft: number) => runTool("prlimit", [`--pid=${daemon.pid}`, `--nofile=${soft}:`]);
  const used = [...Deno.readDirSync(`/proc/${daemon.pid}/fd`)].map(({ name }) => Number(name));
  // Room for the client's socket and the relay's, but not for the one that `Deno.serve` accepts.
  await limitFiles([...Array(1_024).keys()].filter((fd) => !used.includes(fd))[2]!);
  const health = () => rawHttp(daemon.httpPort, ["GET /livez HTTP/1.1", "Host: localhost"]);
  const during = health();
  await eventually(
    "the daemon logs a failed accept",
    () => daemon.log.some(({ event }) => event === "http.accept_failed"),
  );
  await limitFiles(1_024);
  await during;
  equal((await health()).status, 200);
  equal((await holder.request({ id: 2, op: "ping" })).ok, true);
});

Deno.test("[H-20] a POST that offers h2c, as Java's default client does, acquires its lock", async () => {
  await using daemon = await startDaemon();
  const body = '{"name":"a"}';
  const { status, text } = await rawHttp(daemon.httpPort, [
    "POST /v1/locks HTTP/1.1",
    "Connection: Upgrade, HTTP2-Settings",
    `Content-Length: ${body.length}`,
    "Host: localhost",
    "HTTP2-Settings: AAEAAEAAAAIAAAAA",
    "Upgrade: h2c",
    "Content-Type: application/json",
  ], body);
  equal(status, 201);
  match(text, /^connection: close\r$/m);
});

Deno.test("[H-1] a body close to the size limit is not mistaken for pipelined requests", async () => {
  await using daemon = await startDaemon();
  const head = ["POST /v1/locks HTTP/1.1", "Host: localhost", "Content-Type: application/json"];
  equal((await rawHttp(daemon.httpPort, head, '{"name":"a"}'.padEnd(1_000_000))).status, 201);
});

Deno.test("[H-20] repeated header lines on a keep-alive connection are not mistaken for pipelined requests", async () => {
  await using daemon = await startDaemon();
  using socket = await Deno.connect({ hostname: "127.0.0.1", port: daemon.httpPort });
  const forwarded = "X-Forwarded-For: 10.0.0.1\r\n".repeat(40);
  const request = new TextEncoder().encode(`HEAD /livez HTTP/1.1\r\nHost: localhost\r\n${forwarded}\r\n`);
  const buffer = new Uint8Array(4_096);
  for (let count = 1; count <= 7_000; count++) {
    await socket.write(request);
    ok(await socket.read(buffer), `request ${count} gets a response`);
  }
});
