// Peers that do not read: they cost a bounded amount of memory, and nobody else notices.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { type Client, connect } from "../../client/mod.ts";
import { spareConnections } from "../../server/runtime/limits.ts";
import { EtcdStore } from "../../server/store/etcd/etcd_store.ts";
import { Scheduler } from "../../server/net/connections.ts";
import { testAccessKey, writeAccessKeys } from "../support/access_keys.ts";
import { hasOpenssl, makeCertificates, startTlsDaemon } from "../support/certificates.ts";
import {
  type DaemonProcess,
  startDaemon,
  startDaemonProcess,
  startOnEtcd,
  temporaryDirectory,
} from "../support/daemon.ts";
import { openSockets, socketsBackTo } from "../support/descriptors.ts";
import { eventually, within } from "../support/eventually.ts";
import { FakeEtcd } from "../support/fake_etcd.ts";
import { UPGRADE } from "../support/raw_http.ts";
import { connectRaw, TRANSPORTS } from "../support/raw_peer.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../support/raw_web_socket.ts";
import { RestPeer } from "../support/rest_peer.ts";
import { runTool } from "../support/tools.ts";

const ENCODER = new TextEncoder();
const HELLO = '{"id":1,"op":"hello","version":1}';
const RESUME = {
  id: 1,
  op: "hello",
  version: 1,
  resume: { session: "A".repeat(16), secret: "B".repeat(32) },
};
/** 256 bytes that take 512 in JSON. */
const LONG_TEXT = '"'.repeat(256);

type Ports = Pick<DaemonProcess, "tcpPort" | "httpPort">;

/** A peer that says requests and reads nothing, over TCP or WebSocket. */
interface DeafPeer extends Disposable {
  say(frames: readonly string[]): Promise<void>;
}

const DEAF_PEERS: Readonly<Record<string, (daemon: Ports) => Promise<DeafPeer>>> = {
  async tcp({ tcpPort }) {
    const socket = await Deno.connect({ port: tcpPort });
    return {
      say: (frames) => writeAll(socket, ENCODER.encode(frames.map((frame) => `${frame}\n`).join(""))),
      [Symbol.dispose]: () => socket.close(),
    };
  },
  async websocket(daemon) {
    const peer = await RawWebSocket.connect(daemon);
    const frame = (text: string) => webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) });
    return {
      say: async (frames) => {
        for (const text of frames) await peer.write(frame(text));
      },
      [Symbol.dispose]: () => peer[Symbol.dispose](),
    };
  },
};

async function writeAll(socket: Deno.Conn, bytes: Uint8Array): Promise<void> {
  for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent));
}

/** Holders of the name; eight make the refusal of a wait 12 KiB long. */
async function holdWithLongReasons(
  daemon: Pick<DaemonProcess, "url">,
  name: string,
  holders = 8,
): Promise<AsyncDisposable> {
  const client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
  for (let count = 0; count < holders; count++) {
    await client.acquire(name, { mode: "CR", reason: LONG_TEXT });
  }
  return client;
}

/** Returns the bytes in the kernel's send queue of each socket at these local ports (proc_net(5)). */
function sendQueues(...ports: readonly number[]): number[] {
  const rows = Deno.readTextFileSync("/proc/net/tcp").matchAll(/^ *\d+: \w+:(\w+) \S+ \w+ (\w+):/gm);
  return [...rows].filter(([, port]) => ports.includes(Number(`0x${port}`))).map((row) =>
    Number(`0x${row[2]}`)
  );
}

/** Resident memory of a process in bytes, now or at its peak (proc_pid_status(5)). */
function memoryOf(pid: number, field: "VmRSS" | "VmHWM" = "VmRSS"): number {
  const [, kilobytes] = Deno.readTextFileSync(`/proc/${pid}/status`).match(`${field}:\\s*(\\d+) kB`) ?? [];
  return Number(kilobytes) * 1_024;
}

Deno.test("[P-60] thousands of tiny frames that wait for their turn do not fill the memory", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using polite = await connect(daemon.url);
  using stack = new DisposableStack();
  const peers = [];
  while (peers.length < 300) {
    const peer = stack.use(await RawWebSocket.connect(daemon));
    await peer.say(HELLO);
    await peer.hear();
    peers.push(peer);
  }
  const empty = webSocketBytes({ opcode: OPCODE.text, payload: new Uint8Array(0) });
  const burst = Uint8Array.from({ length: 10_000 * empty.length }, (_, at) => empty[at % empty.length]!);
  const before = memoryOf(daemon.pid);
  await Promise.all(peers.map((peer) => peer.write(burst)));
  for (const peer of peers) equal((await peer.hear())?.opcode, OPCODE.text);
  await polite.who("a");
  // 18 MB were sent; an object for each frame would be 1 GB.
  const grownBy = memoryOf(daemon.pid) - before;
  ok(grownBy < 300_000_000, `${grownBy} bytes`);
});

Deno.test("[P-61] [P-92] a daemon in a container takes no more connections and locks than it has memory for", async () => {
  const script = `mount -t tmpfs none /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory &&
    echo ${
    64 * 2 ** 20
  } | tee /sys/fs/cgroup/memory.max >/sys/fs/cgroup/memory/memory.limit_in_bytes && exec "$@"`;
  const contained = ["-rm", "sh", "-c", script, "sh"];
  const tried = await runTool("unshare", [...contained, "true"]);
  if (tried?.code !== 0) return console.log("not tried: mount namespaces cannot be made here");
  using directory = temporaryDirectory();
  const start = (...flags: string[]) =>
    startDaemonProcess(directory.path, flags, {}, [], ["unshare", ...contained]);
  await using daemon = await start();
  await using client = await connect(daemon.url);
  const hoard = async () => {
    for (let count = 0; count < 1_024; count++) await client.acquire("a", { mode: "NL" });
  };
  await rejects(hoard, { code: "LIMIT", message: /of 1024, which is its share of locksMax/ });
  await using told = await start(
    "--connections-max=200",
    "--unsent-bytes-max=9000000",
    "--http-locks-max=900",
  );
  const limitsOf = async (asked: DaemonProcess) => {
    const { body: { limits } } = await new RestPeer(asked).ask("GET /v1/status");
    const ofSessions = [
      limits.detachedSessionsMax,
      limits.lossesPerSessionMax,
      limits.httpLocksMax,
      limits.eventReplayMax,
    ];
    return [limits.connectionsMax, limits.connectionsPerAddressMax, limits.unsentBytesMax, ...ofSessions];
  };
  deepEqual(await limitsOf(daemon), [64, 48, 2 ** 21, 157, 1, 157, 4]);
  deepEqual(await limitsOf(told), [200, 150, 9_000_000, 157, 1, 900, 4]);
});

/** A daemon that ends when its objects take more than 100 MB. */
function startWithSmallHeap(directory: string): Promise<DaemonProcess> {
  return startDaemonProcess(directory, [], { DENO_V8_FLAGS: "--max-old-space-size=100" });
}

/** Sends a request, and resets its connection as soon as the daemon has read its head. */
async function askAndLeave({ httpPort }: Ports, line: string, header: string): Promise<void> {
  using socket = await Deno.connect({ port: httpPort });
  const head = [`${line} HTTP/1.1`, "Host: localhost", "Expect: 100-continue", header, "", ""];
  await writeAll(socket, ENCODER.encode(head.join("\r\n")));
  await socket.read(new Uint8Array(1));
}

/** A header that takes much longer to understand than to read. */
const SLOW_ACCEPT = ",".repeat(15_000);

Deno.test("[I-11] requests whose clients leave before their turn do not fill the memory", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startWithSmallHeap(directory.path);
  let left = 6_000;
  const askOn = async () => {
    while (left-- > 0) await askAndLeave(daemon, "DELETE /v1/locks/a.1", `Accept: ${SLOW_ACCEPT}`);
  };
  await Promise.all(Array.from({ length: 50 }, askOn));
  await new RestPeer(daemon).acquire({ name: "a" });
});

Deno.test("a release over HTTP is carried out, though its client has left before its turn", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  const peer = new RestPeer(daemon);
  const { lock, key } = await peer.acquire({ name: "a", ttl: 600_000 });
  let answers = 0;
  const before = Array.from({ length: 100 }, async () => {
    await peer.ask("DELETE /v1/locks/a.1", { headers: { accept: SLOW_ACCEPT } });
    answers++;
  });
  await eventually("the first of the others are answered", () => answers > 20);
  await askAndLeave(daemon, `DELETE /v1/locks/${lock}`, `Distrilock-Key: ${key}`);
  await Promise.all(before);
  await peer.acquire({ name: "a", wait: 10_000 });
});

function get(path: string): Uint8Array {
  return ENCODER.encode(`GET ${path} HTTP/1.1\r\nHost: localhost\r\n\r\n`);
}

/** Opens an event stream that is not read, and causes 10 MB of events: more than the kernel keeps. */
async function clogEvents({ httpPort }: DaemonProcess, client: Client): Promise<Disposable> {
  const stream = await Deno.connect({ port: httpPort });
  await writeAll(stream, get("/v1/events"));
  await stream.read(new Uint8Array(1));
  for (let count = 0; count < 3_000; count++) {
    await (await client.acquire("a", { reason: LONG_TEXT })).release();
  }
  return stream;
}

Deno.test("[P-60] [H-17] an event stream that is not read counts for unsentBytesMax", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--unsent-bytes-max", "1048576"]);
  await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
  await Promise.all(
    Array.from({ length: 500 }, () => client.acquire("long", { mode: "CR", reason: LONG_TEXT })),
  );
  // Half of the limit waits then.
  using _stream = await clogEvents(daemon, client);
  // An answer of 800 KB is below the limit, if it is alone.
  using other = await Deno.connect({ port: daemon.httpPort });
  for (let count = 0; count < 10; count++) await writeAll(other, get("/v1/names/long"));
  await eventually("a cut", async () => {
    await client.who("a");
    return daemon.log.some(({ reason }) => reason === "its client has most of unsentBytesMax");
  });
});

Deno.test("[H-17] a client that does not read the end of its event stream is cut", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--request-timeout", "1s"]);
  await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
  const sockets = openSockets(daemon.pid);
  using _stream = await clogEvents(daemon, client);
  const sessions = await Array.fromAsync(client.administrator.sessions());
  const { session } = sessions.find(({ transport }) => transport === "http")!;
  await client.administrator.kick(session, "it does not read");
  await socketsBackTo(sockets, daemon.pid);
});

Deno.test("[P-60] thousands of tiny lines that wait for their turn do not fill the memory", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startWithSmallHeap(directory.path);
  await using polite = await connect(daemon.url);
  using stack = new DisposableStack();
  const peers = [];
  while (peers.length < 300) {
    const peer = stack.use(await Deno.connect({ port: daemon.tcpPort }));
    await writeAll(peer, ENCODER.encode(`${HELLO}\n`));
    await peer.read(new Uint8Array(4_096));
    peers.push(peer);
  }
  // The long line lets the read buffer grow.
  const burst = ENCODER.encode(`${" ".repeat(61_439)}\n${"abc\n".repeat(16_384)}`);
  await Promise.all(peers.map((peer) => writeAll(peer, burst)));
  for (const peer of peers) {
    for (let bytes = 0; bytes < 1_000;) {
      const count = await peer.read(new Uint8Array(4_096));
      ok(count !== null, "its lines are answered");
      bytes += count;
    }
  }
  ok(await polite.tryAcquire("a"));
});

Deno.test("[P-60] a wait of the text dialect does not keep its whole line in memory", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startWithSmallHeap(directory.path);
  await using polite = await connect(daemon.url);
  const names = Array.from({ length: 2_500 }, (_, index) => `a-name-of-some-length-${index}`);
  await Promise.all(names.map((name) => polite.acquire(name)));
  using peer = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(peer, ENCODER.encode("HELLO 1 n\n"));
  for (const name of names) {
    await writeAll(peer, ENCODER.encode(`ON ${name} ${"0".repeat(60_000)}1000 a-nonce-of-some-length\n`));
  }
  await eventually("all wait", async () => (await polite.who(names.at(-1)!)).waitingCount === 1);
});

for (const [transport, connectDeaf] of Object.entries(DEAF_PEERS)) {
  Deno.test(`[P-60] a client that does not read is cut, and its lock goes on (${transport})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, ["--output-bytes-max", "65536"]);
    await using client = await connect(daemon.url);
    using deaf = await connectDeaf(daemon);
    await deaf.say([HELLO, '{"id":2,"op":"acquire","name":"job"}']);
    await eventually("the deaf peer has its lock", async () => (await client.who("job")).heldCount === 1);
    const waiter = client.acquire("job");
    // Grants of 30 MB in all that nobody reads: more than the kernel keeps for both sides.
    const config = await client.acquire("config");
    await config.setValue("\u0001".repeat(1_024));
    await deaf.say(Array.from({ length: 5_000 }, (_, index) => {
      return `{"id":${index + 3},"op":"acquire","name":"config","mode":"PR"}`;
    }));
    await eventually("its waits", async () => (await client.who("config")).waitingCount === 5_000);
    await config.release();
    equal((await within("the grant", waiter)).held, true);
    equal((await client.who("config")).heldCount, 0);
    ok(daemon.log.some(({ event, reason }) => event === "connection.cut" && reason === "it does not read"));
    const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
    match(metrics, /^distrilock_slow_readers_cut_total 1$/m);
  });
}

for (const transport of ["tcp", "websocket", "http"]) {
  Deno.test(`[P-60] [I-11] a client that reads on none of many connections loses them (${transport})`, async () => {
    using directory = temporaryDirectory();
    const keys = `${directory.path}/keys`;
    writeAccessKeys(keys, { anonymous: "read,acquire:*", ana: "read,acquire:*" });
    const flags = ["--access-keys", keys, "--unsent-bytes-max", "12000000"];
    await using daemon = await startDaemonProcess(directory.path, flags);
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    await Promise.all(Array.from({ length: 500 }, () => {
      return client.acquire("long", { mode: "CR", reason: LONG_TEXT });
    }));
    // 8 MB on each connection: more than the kernel keeps.
    const asks = Array.from({ length: 10 }, (_, index) => `{"id":${index + 3},"op":"who","name":"long"}`);
    using stack = new DisposableStack();
    const ana = stack.use(await DEAF_PEERS.tcp!(daemon));
    const hello = JSON.stringify({ id: 1, op: "hello", version: 1, accessKey: testAccessKey("ana") });
    await ana.say([hello, '{"id":2,"op":"acquire","name":"job"}', ...asks]);
    for (let count = 0; count < 24; count++) {
      if (transport === "http") {
        const request = "GET /v1/names/long HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(asks.length);
        await writeAll(stack.use(await Deno.connect({ port: daemon.httpPort })), ENCODER.encode(request));
      } else await stack.use(await DEAF_PEERS[transport]!(daemon)).say([HELLO, ...asks]);
    }
    const cut = await eventually("a cut", () => daemon.log.find(({ event }) => event === "connection.cut"));
    const most = Math.max(...sendQueues(daemon.tcpPort, daemon.httpPort));
    ok(most > 0 && most < 1_000_000, `the kernel keeps ${most} bytes for one connection`);
    deepEqual([cut.reason, cut.account], ["its client has most of unsentBytesMax", "127.0.0.1"]);
    equal((await client.who("job")).heldCount, 1, "ana reads no more than they do, on one connection");
  });
}

for (const scheme of ["distrilock", "distrilocks", "ws", "wss"]) {
  const [isTls, isWebSocket] = [/[ks]s$/.test(scheme), scheme.startsWith("ws")];
  Deno.test(`[P-60] [I-11] answers are not kept for connections that were cut (${scheme})`, {
    ignore: isTls && !hasOpenssl(),
  }, async () => {
    using directory = temporaryDirectory();
    const how = [["--unsent-bytes-max=10000000"], { DENO_V8_FLAGS: "--max-old-space-size=100" }] as const;
    await using daemon: DaemonProcess & { ca?: string } = isTls
      ? await startTlsDaemon(...how)
      : await startDaemonProcess(directory.path, ...how);
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT, ca: daemon.ca });
    await Promise.all(
      Array.from({ length: 1_000 }, () => client.acquire("long", { mode: "CR", reason: LONG_TEXT })),
    );
    const frame = (text: string) =>
      isWebSocket
        ? webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) })
        : ENCODER.encode(`${text}\n`);
    const place = { hostname: "127.0.0.1", port: isWebSocket ? daemon.httpPort : daemon.tcpPort };
    const upgrade = ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n");
    using stack = new DisposableStack();
    const open = async () => {
      const socket = daemon.ca
        ? await Deno.connectTls({ ...place, caCerts: [daemon.ca] })
        : await Deno.connect(place);
      stack.use(socket);
      for (const bytes of [...isWebSocket ? [ENCODER.encode(upgrade)] : [], frame(HELLO)]) {
        await writeAll(socket, bytes);
        await socket.read(new Uint8Array(4_096));
      }
      return socket;
    };
    const sockets: Deno.Conn[] = [];
    while (sockets.length < 500) sockets.push(...await Promise.all(Array.from({ length: 50 }, open)));
    const before = memoryOf(daemon.pid);
    await Promise.all(sockets.map((socket) => writeAll(socket, frame('{"id":2,"op":"who","name":"long"}'))));
    // Each is answered, or cut.
    await Promise.allSettled(sockets.map((socket) => socket.read(new Uint8Array(1))));
    // The answers have 800 MB.
    const grownBy = memoryOf(daemon.pid, "VmHWM") - before;
    ok(grownBy < 300_000_000, `${grownBy} bytes`);
  });

  Deno.test(`[P-88] [I-11] a connection that has made room waits for no turn any more (${scheme})`, {
    ignore: isTls && !hasOpenssl(),
  }, async () => {
    using directory = temporaryDirectory();
    const tls = isTls && makeCertificates(directory.path, "right");
    const flags = ["--connections-max=1", ...tls ? ["--tls-cert", tls.cert, "--tls-key", tls.key] : []];
    for (const act of ["is silent", "sends", "ends"]) {
      await using daemon = await startDaemon(`${directory.path}/locks`, [...flags, "--hello-timeout=1m"]);
      const place = { hostname: "127.0.0.1", port: isWebSocket ? daemon.httpPort : daemon.tcpPort };
      using socket = tls
        ? await Deno.connectTls({ ...place, caCerts: [Deno.readTextFileSync(tls.ca)] })
        : await Deno.connect(place);
      const upgrade = ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n");
      await writeAll(socket, ENCODER.encode(isWebSocket ? upgrade : '{"id":1,"op":"ping"}\n'));
      await socket.read(new Uint8Array(4_096));
      using turns = withoutTurns();
      if (act === "sends") await writeAll(socket, ENCODER.encode("{"));
      if (act === "ends") await socket.closeWrite();
      if (act !== "is silent") await eventually("it waits for a turn", () => turns.waiting.size > 0);
      using others = new DisposableStack();
      for (let count = 0; count <= spareConnections(1); count++) {
        others.use(await Deno.connect({ port: daemon.tcpPort }));
      }
      await within("it is cut", Promise.allSettled([socket.read(new Uint8Array(1))]));
      await eventually(`nothing is left of one that ${act}`, () => turns.waiting.size === 0);
    }
  });
}

/** Until it is disposed, no work of a daemon in this process gets its turn, as behind a flood. */
function withoutTurns(): Disposable & { readonly waiting: ReadonlySet<unknown> } {
  const { run } = Scheduler.prototype;
  const waiting = new Set<() => void>();
  Scheduler.prototype.run = function (client, work, options) {
    return new Promise((resolve) => {
      const goOn = () => resolve(run.call(this, client, work, options));
      const drop = () => resolve(void waiting.delete(goOn));
      waiting.add(goOn);
      options?.signal?.addEventListener("abort", drop);
      if (options?.signal?.aborted) drop();
    });
  };
  return {
    waiting,
    [Symbol.dispose]() {
      Scheduler.prototype.run = run;
      for (const goOn of waiting) goOn();
    },
  };
}

for (const [transport, connectDeaf] of Object.entries(DEAF_PEERS)) {
  Deno.test(`[P-60] [P-62] events of others cut none of many watchers that do not read (${transport})`, async () => {
    using directory = temporaryDirectory();
    // Half of it is more than all events of one turn.
    await using daemon = await startDaemonProcess(directory.path, ["--unsent-bytes-max", "10000000"]);
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    using stack = new DisposableStack();
    for (let count = 0; count < 40; count++) {
      const asks = ['{"id":2,"op":"watch"}', '{"id":3,"op":"acquire","name":"job","mode":"PR"}'];
      await stack.use(await connectDeaf(daemon)).say([HELLO, ...asks]);
    }
    await eventually("their locks", async () => (await client.who("job")).heldCount === 40);
    await beginManyWaits(client, "job");
    equal((await client.who("job")).heldCount, 40);
  });
}

for (const [transport, connectDeaf] of Object.entries(DEAF_PEERS)) {
  Deno.test(`others cannot take the lock of a client that does not read for a while (${transport})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, ["--output-bytes-max", "65536"]);
    await using _holders = await holdWithLongReasons(daemon, "busy");
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    using deaf = await connectDeaf(daemon);
    const waits = Array.from({ length: 1_500 }, (_, index) => {
      return `{"id":${index + 3},"op":"acquire","name":"busy","wait":${500 + index % 500}}`;
    });
    await deaf.say([HELLO, '{"id":2,"op":"acquire","name":"job","yield":true}', ...waits]);
    await eventually("its waits begin", async () => (await client.who("busy")).waitingCount > 0);
    await eventually("its waits are over", async () => (await client.who("busy")).waitingCount === 0);
    await beginManyWaits(client, "job");
    equal((await client.who("job")).heldCount, 1);
    ok(daemon.log.every(({ event }) => event !== "connection.cut"));
  });

  Deno.test(`[P-62] events of others that a client has not read hold up none of its requests (${transport})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path);
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    using deaf = await connectDeaf(daemon);
    await deaf.say([HELLO, '{"id":2,"op":"watch"}']);
    for (const id of [3, 4, 5]) {
      await deaf.say([`{"id":${id},"op":"acquire","name":"job${id}"}`]);
      await eventually(`its lock ${id}`, async () => (await client.who(`job${id}`)).heldCount === 1);
      if (id === 3) await beginManyWaits(client, "job3");
    }
  });

  Deno.test(`one answer longer than outputBytesMax may wait to be read, and others too (${transport})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path);
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    const labels = Object.fromEntries(
      [..."abcdefgh"].map((letter) => [letter.repeat(64), LONG_TEXT.slice(192)]),
    );
    for (let count = 0; count < 400; count++) {
      await client.acquire("long", { mode: "CR", reason: LONG_TEXT, labels });
    }
    const next = await client.acquire("next");
    using deaf = await connectDeaf(daemon);
    await deaf.say([HELLO, '{"id":2,"op":"acquire","name":"job","yield":true}']);
    await deaf.say(['{"id":3,"op":"acquire","name":"next"}']);
    await eventually("it waits", async () => (await client.who("next")).waitingCount === 1);
    // Enough to fill the sockets, so that the answer waits in the daemon.
    await beginManyWaits(client, "job");
    await deaf.say(['{"id":4,"op":"who","name":"long"}']);
    await daemonRests(daemon);
    await next.release();
    equal((await client.who("next")).heldCount, 1, JSON.stringify(daemon.log.slice(-3)));
    equal((await client.who("job")).heldCount, 1);
  });
}

/** Begins waits with long reasons, and gives them up at once. */
async function beginManyWaits(client: Client, name: string): Promise<void> {
  for (let round = 0; round < 10; round++) {
    const begun = Array.from({ length: 1_000 }, () => new AbortController());
    const over = begun.map(({ signal }) => client.acquire(name, { signal, reason: LONG_TEXT }));
    for (const each of begun) each.abort();
    await Promise.allSettled(over);
  }
}

Deno.test("a WebSocket peer gets the grant that came while it did not read, without asking again", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--heartbeat=1h"]);
  await using _holders = await holdWithLongReasons(daemon, "long", 400);
  await using client = await connect(daemon.url);
  using peer = await RawWebSocket.connect(daemon);
  for (const text of [HELLO, '{"id":2,"op":"who","name":"long"}', '{"id":3,"op":"acquire","name":"job"}']) {
    await peer.say(text);
  }
  await eventually("its lock", async () => (await client.who("job")).heldCount === 1);
  for (const id of [1, 2, 3]) {
    const frame = await within(`answer ${id}`, peer.hear());
    equal(JSON.parse(new TextDecoder().decode(frame?.payload)).id, id);
  }
});

Deno.test("a WebSocket peer that closes gets all answers first, also if it reads them late", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using _holders = await holdWithLongReasons(daemon, "long", 400);
  // The second pause is longer than a peer may take to answer a close frame.
  for (const pauseMs of [0, 1_500]) {
    using peer = await RawWebSocket.connect(daemon);
    const texts = [HELLO, '{"id":2,"op":"who","name":"long"}', '{"id":3,"op":"ping"}'];
    const frames = texts.map((text) => ({ opcode: OPCODE.text, payload: ENCODER.encode(text) }));
    const close = { opcode: OPCODE.close, payload: new Uint8Array(0) };
    await peer.write(Uint8Array.from([...frames, close].flatMap((frame) => [...webSocketBytes(frame)])));
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    const { messages, status } = await peer.hearToEnd();
    deepEqual([pauseMs, messages.map((text) => JSON.parse(text).id), status], [pauseMs, [1, 2, 3], 1_000]);
  }
});

Deno.test("a peer that asks and does not read is held up, and loses nothing when it reads", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--output-bytes-max", "65536"]);
  await using _holders = await holdWithLongReasons(daemon, "busy");
  await using client = await connect(daemon.url);
  const before = memoryOf(daemon.pid);
  const socket = await Deno.connect({ port: daemon.tcpPort });
  const ids = Array.from({ length: 10_000 }, (_, index) => index + 2);
  const asks = ids.map((id) => `{"id":${id},"op":"who","name":"busy"}\n`).join("");
  // Answers of 120 MB: the request that is held up stays in the sockets, so this write does not end before
  // somebody reads.
  const saying = writeAll(socket, ENCODER.encode(`${HELLO}\n${asks}`));
  const heardIds: number[] = [];
  const { promise: heldUp, resolve: startReading } = Promise.withResolvers<void>();
  const reading = (async () => {
    await heldUp;
    let rest = "";
    const decoder = new TextDecoder();
    for (const buffer = new Uint8Array(1 << 20);;) {
      const count = await socket.read(buffer) ?? 0;
      const lines = (rest + decoder.decode(buffer.subarray(0, count), { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      heardIds.push(...lines.map((line) => JSON.parse(line).id));
      if (count === 0 || heardIds.length === ids.length + 1) return;
    }
  })();
  await daemonRests(daemon);
  await client.request("other", () => {});
  ok(memoryOf(daemon.pid) - before < 64 * 2 ** 20, "the answers are not kept in the daemon's memory");
  startReading();
  await within("all answers", reading, 30_000);
  await saying;
  deepEqual(heardIds, [1, ...ids]);
  socket.close();
});

/** Waits until a daemon uses no more processor time: whatever holds it up is in effect. */
async function daemonRests({ pid }: DaemonProcess): Promise<void> {
  const ticks = () =>
    Deno.readTextFileSync(`/proc/${pid}/stat`).split(") ")[1]?.split(" ").slice(11, 13).join();
  let [last, still] = [ticks(), 0];
  await eventually("the daemon rests", () => {
    const now = ticks();
    still = now === last ? still + 1 : 0;
    last = now;
    return still > 20;
  }, 30_000);
}

for (const transport of ["tcp", "websocket"] as const) {
  Deno.test(`answers longer than outputBytesMax reach a peer that reads (${transport})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, ["--output-bytes-max", "65536"]);
    await using _holders = await holdWithLongReasons(daemon, "busy");
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    for (let count = 0; count < 100; count++) {
      await client.acquire("long", { mode: "CR", reason: LONG_TEXT });
    }
    await using peer = await connectRaw(daemon, transport);
    for (let id = 2; id < 12; id++) equal((await peer.ask({ id, op: "who", name: "long" }))?.heldCount, 100);
    // Who asks for too much is held up.
    for (let id = 12; id < 32; id++) await peer.say({ id, op: "who", name: "long" });
    for (let id = 12; id < 32; id++) equal((await peer.hear())?.id, id);
  });
}

Deno.test("[P-60] a WebSocket with many requests in one piece is held up, and hears all answers", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--output-bytes-max", "65536"]);
  await using _holders = await holdWithLongReasons(daemon, "busy");
  using peer = await RawWebSocket.connect(daemon);
  const ids = Array.from({ length: 2_000 }, (_, index) => index + 2);
  const frames = [HELLO, ...ids.map((id) => `{"id":${id},"op":"who","name":"busy"}`)].map((text) => {
    return [...webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) })];
  });
  await peer.write(new Uint8Array(frames.flat()));
  await daemonRests(daemon);
  for (const id of [1, ...ids]) {
    const frame = await within("the next answer", peer.hear());
    equal(JSON.parse(new TextDecoder().decode(frame?.payload)).id, id);
  }
});

for (const transport of TRANSPORTS) {
  Deno.test(`[P-86] a client with too many unanswered requests is held up, and others are not (${transport})`, async () => {
    const answered = Promise.withResolvers<void>();
    const asked: string[] = [];
    let isHeldUp = true;
    class BusyStore extends EtcdStore {
      override who(...command: Parameters<EtcdStore["who"]>): void {
        asked.push(command[0]);
        super.who(...command);
      }
      override backlogOf(session: string): Promise<void> | undefined {
        const isMuch = asked.filter((asker) => asker === session).length >= 3;
        return isMuch && isHeldUp ? answered.promise : undefined;
      }
    }
    await using daemon = await startOnEtcd({ Store: BusyStore });
    await using peer = await connectRaw(daemon, transport);
    await using other = await connectRaw(daemon, transport);
    const ids = Array.from({ length: 100 }, (_, index) => index + 2);
    for (const id of ids) await peer.say({ id, op: "who", name: "x" });
    for (const id of ids.slice(0, 3)) equal((await peer.hear())?.id, id);
    for (const id of [2, 3]) equal((await other.ask({ id, op: "who", name: "x" })).ok, true);
    equal(asked.length, 5);
    isHeldUp = false;
    answered.resolve();
    for (const id of ids.slice(3)) equal((await peer.hear())?.id, id);
  });
}

for (const [transport, connectDeaf] of Object.entries(DEAF_PEERS)) {
  Deno.test(`[P-17] a paused client loses its lock, though its unread answers hold it up (${transport})`, async () => {
    const asked: string[] = [];
    class BusyStore extends EtcdStore {
      override who(...command: Parameters<EtcdStore["who"]>): void {
        asked.push(command[0]);
        super.who(...command);
      }
      override backlogOf(session: string): Promise<void> | undefined {
        return asked[49] === session ? answered.promise : undefined;
      }
    }
    const answered = Promise.withResolvers<void>();
    await using daemon = await startOnEtcd({ Store: BusyStore, flags: ["--heartbeat=500ms"] });
    using _atLast = { [Symbol.dispose]: answered.resolve };
    await using _holders = await holdWithLongReasons(daemon, "busy", 80);
    using peer = await connectDeaf(daemon);
    const whos = Array.from({ length: 50 }, (_, index) => `{"id":${index + 3},"op":"who","name":"busy"}`);
    await peer.say([HELLO, '{"id":2,"op":"acquire","name":"job"}', ...whos]);
    await eventually("it is held up", () => asked.length === whos.length);
    await using heir = await connect(daemon.url);
    await heir.acquire("job", { wait: 10_000 });
  });
}

Deno.test("[I-11] [H-23] renewals whose clients have left do not pile up, and hold up no other lock", async () => {
  const begun: (() => void)[] = [];
  let isSlow = true;
  class SlowStore extends EtcdStore {
    override renew(...command: Parameters<EtcdStore["renew"]>): void {
      if (isSlow) begun.push(() => super.renew(...command));
      else super.renew(...command);
    }
    override backlogOf(): Promise<void> | undefined {
      return begun.length >= 300 ? Promise.resolve() : undefined;
    }
  }
  await using daemon = await startOnEtcd({ Store: SlowStore });
  const peer = new RestPeer(daemon);
  const [a, b] = [await peer.acquire({ name: "a" }), await peer.acquire({ name: "b" })];
  const renew = async ({ lock, key }: typeof a) =>
    (await peer.ask(`POST /v1/locks/${lock}/renew`, { headers: { "distrilock-key": key } })).status;
  while (begun.length < 300) {
    await askAndLeave(daemon, `POST /v1/locks/${a.lock}/renew`, `Distrilock-Key: ${a.key}`);
  }
  isSlow = false;
  deepEqual([await renew(a), await renew(b)], [429, 200]);
  for (const goOn of begun) goOn();
  await eventually("it is renewed again", async () => await renew(a) === 200);
});

Deno.test("[I-11] a slow store keeps no HTTP request whose client has left", async () => {
  const program = `
    import { EtcdStore } from "${import.meta.resolve("../../server/store/etcd/etcd_store.ts")}";
    import { startOnEtcd } from "${import.meta.resolve("../support/daemon.ts")}";
    import { eventually } from "${import.meta.resolve("../support/eventually.ts")}";
    import { RestPeer } from "${import.meta.resolve("../support/rest_peer.ts")}";
    let leave;
    class Store extends EtcdStore {}
    const daemon = await startOnEtcd({ Store });
    const { lock, key, session } = await new RestPeer(daemon).acquire({ name: "a", ttl: 600_000 });
    const { status } = await new RestPeer(daemon).ask("LOCK /terraform/own", { body: { ID: "x" } });
    if (status !== 200) throw new Error("Cannot lock: " + status);
    for (const op of ["renew", "verify", "setValue", "convert", "release", "acquire", "who"]) {
      Store.prototype[op] = () => leave();
    }
    const at = "/v1/locks/" + lock;
    const used = () => (gc(), Deno.memoryUsage().heapUsed + Deno.memoryUsage().external);
    const routes = [
      ["POST", at + "/renew"], ["POST", at + "/verify"], ["POST", at + "/done"], ["DELETE", at],
      ["PUT", at + "/value", { value: "v" }], ["POST", at + "/convert", { mode: "PR" }],
      ["POST", "/v1/locks", { name: "b", session }], ["UNLOCK", "/terraform/c"],
      ["UNLOCK", "/terraform/own", { ID: "x" }],
    ];
    for (const [method, path, fields = {}] of routes) {
      const before = used();
      for (let count = 0; count < 100; count++) {
        using socket = await Deno.connect({ port: daemon.httpPort });
        const begun = new Promise((resolve) => leave = resolve);
        await socket.writable.getWriter().write(new TextEncoder().encode([
          method + " " + path + " HTTP/1.1", "Host: localhost", "Distrilock-Key: " + key,
          "Content-Type: application/json", "Content-Length: 60000", "", JSON.stringify(fields).padEnd(60_000),
        ].join("\\r\\n")));
        await begun;
      }
      await eventually("6 MB of bodies are freed: " + method + path, () => used() - before < 3e6);
    }
    Deno.exit();`;
  const run = await runTool(Deno.execPath(), ["eval", "--quiet", "--v8-flags=--expose-gc", program]);
  deepEqual(run, { code: 0, text: "" });
});

Deno.test("[P-90] idle detached sessions make room for those that come from another daemon", async () => {
  const etcd = new FakeEtcd();
  await using one = await startOnEtcd({ etcd });
  await using other = await startOnEtcd({ etcd, run: "other", flags: ["--detached-sessions-max", "2"] });
  for (let count = 0; count < 10; count++) {
    await using first = await connectRaw(one, "tcp", { hello: false });
    const { session, secret } = await first.ask({ id: 1, op: "hello", version: 1, grace: 600_000 });
    await first.ask({ id: 2, op: "acquire", name: "x" });
    await first.ask({ id: 3, op: "release", lock: 2 });
    await using second = await connectRaw(other, "tcp", { hello: false });
    equal((await second.ask({ ...RESUME, id: 4, resume: { session, secret } })).resumed, true);
  }
  await using client = await connect(other.url);
  await eventually("few are left", async () => (await client.administrator.status()).counts.sessions <= 3);
});

for (const transport of TRANSPORTS) {
  Deno.test(`[P-86] requests behind a resume wait for its answer, however many they are (${transport})`, async () => {
    await using daemon = await startOnEtcd({});
    await using peer = await connectRaw(daemon, transport, { hello: false });
    const ids = Array.from({ length: 5_000 }, (_, index) => index + 3);
    await Promise.all([RESUME, { id: 2, op: "hello", version: 1 }, ...ids.map((id) => ({ id, op: "ping" }))]
      .map((request) => peer.say(request)));
    equal((await peer.hear())?.error?.code, "SESSION_GONE");
    for (const id of [2, ...ids]) equal((await peer.hear())?.id, id);
  });

  Deno.test(`[P-15] a peer that leaves before its resume is answered is noticed (${transport})`, async () => {
    const asked = Promise.withResolvers<Parameters<EtcdStore["adoptSession"]>[1]>();
    class SilentStore extends EtcdStore {
      override adoptSession(...[, client]: Parameters<EtcdStore["adoptSession"]>): void {
        asked.resolve(client);
      }
    }
    await using daemon = await startOnEtcd({ Store: SilentStore, flags: ["--hello-timeout", "1h"] });
    await using peer = await connectRaw(daemon, transport, { hello: false });
    await peer.say(RESUME);
    const { isWanted } = await asked.promise;
    peer.end();
    await eventually("its session is left where it is", () => !isWanted());
  });

  Deno.test(`[P-86] a peer whose resumes fail is a stranger, who may not send much (${transport})`, async () => {
    await using daemon = await startOnEtcd({});
    await using peer = await connectRaw(daemon, transport, { hello: false });
    await Promise.all(Array.from({ length: 100 }, () => peer.say(RESUME)));
    let code;
    for (let count = 0; count < 20 && code !== "LIMIT"; count++) code = (await peer.hear())?.error?.code;
    equal(code, "LIMIT");
  });
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-60] a client that reads hears all answers, also when etcd is asked first (${transport})`, async () => {
    await using daemon = await startOnEtcd({ flags: ["--output-bytes-max", "65536"] });
    await using _holders = await holdWithLongReasons(daemon, "busy", 80);
    await using peer = await connectRaw(daemon, transport);
    const ids = Array.from({ length: 300 }, (_, index) => index + 2);
    // 36 MB of answers, while the connection is cut when 1 MB waits.
    await Promise.all(ids.map((id) => peer.say({ id, op: "who", name: "busy" })));
    for (const id of ids) equal((await within("the next answer", peer.hear()))?.id, id);
  });
}

Deno.test("[P-86] many long answers from etcd's data hold no other client up", async () => {
  let lists = 0;
  const begun = Promise.withResolvers<void>();
  await using daemon = await startOnEtcd({
    onEffect: ({ type }) => {
      if (type !== "listed") return;
      lists++;
      begun.resolve();
    },
  });
  await using client = await connect(daemon.url);
  for (let first = 0; first < 960; first += 32) {
    await client.acquire(Array.from({ length: 32 }, (_, index) => `name-${first + index}`));
  }
  const isAlive = async () =>
    (await (await fetch(`http://127.0.0.1:${daemon.httpPort}/livez`)).text()) !== "";
  equal(await isAlive(), true);
  const readers = await Promise.all(Array.from({ length: 100 }, () => connectRaw(daemon, "tcp")));
  const reading = readers.map((reader) => reader.ask({ id: 2, op: "list", limit: 1_000 }));
  await begun.promise;
  equal(await isAlive(), true);
  ok(lists < readers.length, `the other was answered after ${lists} lists`);
  await Promise.all(reading);
  for (const reader of readers) await reader[Symbol.asyncDispose]();
});

Deno.test("a drain is not held up by peers that neither read nor leave", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path, ["--hello-timeout", "1h"]);
  const holders = await holdWithLongReasons(daemon, "busy");
  const whos = Array.from({ length: 3_000 }, (_, index) => `{"id":${index + 2},"op":"who","name":"busy"}`);
  using tcp = await Deno.connect({ port: daemon.tcpPort });
  const saying = writeAll(tcp, ENCODER.encode(`${HELLO}\n${whos.join("\n")}\n`));
  using webSocket = await RawWebSocket.connect(daemon);
  await webSocket.say(HELLO);
  using _stranger = await Deno.connect({ port: daemon.tcpPort });
  using halfHttp = await Deno.connect({ port: daemon.httpPort });
  await halfHttp.write(ENCODER.encode("GET /v1/ws HTTP/1.1\r\nHost: "));
  await daemonRests(daemon);
  await holders[Symbol.asyncDispose]();
  daemon.kill("SIGTERM");
  equal((await within("the exit", daemon.status)).code, 0);
  await saying.catch((error) => match(error.name, /ConnectionReset|BrokenPipe/));
});

Deno.test("[P-61] connections that are over leave nothing behind, whether their peers note it or not", async () => {
  using directory = temporaryDirectory();
  const flags = ["--connections-max", "8", "--output-bytes-max", String(64 * 2 ** 20)];
  await using daemon = await startDaemonProcess(directory.path, flags);
  await using _holders = await holdWithLongReasons(daemon, "busy");
  await using client = await connect(daemon.url);
  const before = openSockets(daemon.pid);
  const waits = Array.from({ length: 2_000 }, (_, index) => {
    return JSON.stringify({ id: index + 2, op: "acquire", name: "busy", mode: "EX", wait: 100 });
  });
  // Neither of these two reads its farewell, and the second does not end its own side either.
  using halfClosed = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(halfClosed, ENCODER.encode(`${HELLO}\n${waits.join("\n")}\n`));
  await eventually("the waits begin", async () => (await client.who("busy")).waitingCount > 0);
  await eventually("the waits are over", async () => (await client.who("busy")).waitingCount === 0);
  await halfClosed.closeWrite();
  using faulty = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(faulty, ENCODER.encode("faulty\n"));
  await socketsBackTo(before, daemon.pid);
  for (let round = 0; round < 10; round++) {
    for (const transport of ["tcp", "websocket"] as const) {
      await using peer = await connectRaw(daemon, transport);
      equal((await peer.ask({ id: 2, op: "acquire", name: "job" })).ok, true);
    }
  }
  await socketsBackTo(before, daemon.pid);
});
