// What the kernel keeps for the sockets of a daemon: it counts for the memory of its container.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { Libc } from "../../ffi/libc.ts";
import { SILENT_LOG } from "../../server/runtime/log.ts";
import { Orphans } from "../../server/net/orphans.ts";
import { hasOpenssl, startTlsDaemon } from "../support/certificates.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { openSockets, socketsBackTo } from "../support/descriptors.ts";
import { eventually } from "../support/eventually.ts";
import { runTool } from "../support/tools.ts";

/**
 * Asks for a long answer and the end of the connection: once, then 40 times from another address. It reads
 * only afterwards. In Python, since Deno cannot give a socket a small window.
 */
const LATE_READERS = String.raw`
import json, socket, ssl, sys, time
scheme, port, is_tls = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "true"
asks = [b'{"id":1,"op":"hello","version":1}', b'{"id":2,"op":"who","name":"long"}', b'{"id":3,"op":"bye"}']
head = b"GET %s HTTP/1.1\r\nHost: localhost\r\nConnection: %s\r\n\r\n"
upgrade = b"Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: " + 22 * b"A" + b"=="
request = {
    "tcp": b"\n".join(asks) + b"\n",
    "http": head % (b"/v1/names/long", b"close"),
    "websocket": head % (b"/v1/ws", upgrade) + b"".join(bytes([129, 128 + len(a), 0, 0, 0, 0]) + a for a in asks),
}[scheme]

def ask(address):
    peer = socket.socket()
    peer.settimeout(10)
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    peer.bind((address, 0))
    peer.connect(("127.0.0.1", port))
    if is_tls: peer = ssl._create_unverified_context().wrap_socket(peer)
    peer.sendall(request)
    peer.recv(1)
    return peer

def is_reset(peer):
    return peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == 7

first, others = ask("127.0.0.2"), [ask("127.0.0.3") for _ in range(40)]
end = time.monotonic() + 10
while sum(map(is_reset, others)) < int(sys.argv[4]) and time.monotonic() < end: time.sleep(0.01)
print(json.dumps({"holders": first.makefile("rb").read().count(b'"reason"'), "reset": sum(map(is_reset, others))}))
`;

// Of the 41, there is room for `most` and the spare ones: 16 of 10, 21 of 100.
const ROOMS = [["tcp", 10, 15], ["websocket", 10, 15], ["http", 10, 15], ["http", 100, 0]] as const;

for (const [transport, most, tooMany] of ROOMS) {
  for (const isTls of [false, true]) {
    const how = `${transport}${isTls ? ", TLS" : ""}, ${most} connections`;
    Deno.test(`[P-60] closed connections keep unread answers only while there is room (${how})`, {
      ignore: isTls && !hasOpenssl(),
    }, async () => {
      using directory = temporaryDirectory();
      const flags = [`--connections-max=${most}`];
      await using daemon: DaemonProcess & { ca?: string } = isTls
        ? await startTlsDaemon(flags)
        : await startDaemonProcess(directory.path, flags);
      await using client = await connect(daemon.url, { ca: daemon.ca });
      const hold = () => client.acquire("long", { mode: "CR", reason: "r".repeat(250) });
      await Promise.all(Array.from({ length: 100 }, hold));
      const before = openSockets(daemon.pid);
      const port = transport === "tcp" ? daemon.tcpPort : daemon.httpPort;
      const run = await runTool("python3", [
        "-c",
        LATE_READERS,
        transport,
        `${port}`,
        `${isTls}`,
        `${tooMany}`,
      ]);
      if (!run) return;
      equal(run.code, 0, run.text);
      const { holders, reset } = JSON.parse(run.text);
      equal(holders, 100);
      if (tooMany === 0) return equal(reset, 0);
      ok(reset >= tooMany, `${reset} were reset`);
      const line = await eventually(
        "a warning",
        () => daemon.log.find((l) => l.event === "connection.reset"),
      );
      equal(line.peer, "127.0.0.3");
      await socketsBackTo(before, daemon.pid);
    });
  }
}

Deno.test("[P-60] only the short last answers of an address that floods are given up early", async () => {
  using libc = Libc.open();
  let hurried = 0;
  libc.giveUpAfter = () => hurried++;
  using orphans = new Orphans(libc, () => 16, SILENT_LOG);
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const accepted = [];
  while (accepted.length < 60) {
    using _peer = await Deno.connect({ port: listener.addr.port });
    accepted.push(await listener.accept());
  }
  for (const connection of accepted) {
    orphans.followConn(connection, 5_000);
    connection.close();
  }
  equal(hurried, 10);
});

Deno.test("[P-60] closed connections are checked some hundreds at a time, and each has its turn", async () => {
  using libc = Libc.open();
  using orphans = new Orphans(libc, () => 1_000, SILENT_LOG);
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const checked = new Set<number>();
  let [inTurn, most] = [0, 0];
  // All peers read, but slowly.
  libc.socketBytes = () => 100_000;
  libc.sentAgoMs = (fd) => {
    checked.add(fd);
    most = Math.max(most, ++inTurn);
    queueMicrotask(() => inTurn = 0);
    return 0;
  };
  for (let count = 0; count < 500; count++) {
    using _peer = await Deno.connect({ port: listener.addr.port });
    const connection = await listener.accept();
    orphans.followConn(connection, 5_000);
    connection.close();
  }
  await eventually("all were checked", () => checked.size === 500);
  equal(most, 400);
});

Deno.test("[P-60] a peer cannot make the kernel's buffers of its connection grow", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  for (const [scheme, port] of [["distrilock", daemon.tcpPort], ["ws", daemon.httpPort]]) {
    await using client = await connect(`${scheme}://127.0.0.1:${port}`);
    await Promise.all(Array.from({ length: 10_000 }, () => client.who("n".repeat(200))));
    const run = await runTool("ss", ["-Htm", "state", "established", `sport = :${port}`]);
    if (!run) return;
    ok(/\brb131072,.*\btb131072,/.test(run.text), run.text);
  }
});
