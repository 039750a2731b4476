// Peers that do not read use bounded memory and do not affect other clients.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { type Client, connect } from "../../../client/mod.ts";
import { encodeJson } from "../../../server/cluster/wire.ts";
import { readActive } from "../../../server/store/directory/local/active.ts";
import { Store } from "../../../server/store/store.ts";
import {
  type DaemonProcess,
  startDaemon,
  startDaemonProcess,
  type StartedDaemon,
  startOnEtcd,
} from "../../support/daemon/daemon.ts";
import { openSockets, waitForSocketCount } from "../../support/daemon/descriptors.ts";
import { eventually, within } from "../../support/eventually.ts";
import { connectRaw, TRANSPORTS } from "../../support/daemon/raw_peer.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../../support/daemon/raw_web_socket.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { hasTool, runTool } from "../../support/tools.ts";
import { withLimit } from "../../support/daemon/limits.ts";

const { who: WHO, backlogOf: BACKLOG_OF } = Store.prototype;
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

/** A TCP or WebSocket peer that sends requests and never reads. */
interface NonReadingPeer extends Disposable {
  send(frames: readonly string[]): Promise<void>;
}

const NON_READING_PEERS: Readonly<Record<string, (daemon: Ports) => Promise<NonReadingPeer>>> = {
  async tcp({ tcpPort }) {
    const socket = await Deno.connect({ port: tcpPort });
    return {
      send: (frames) => writeAll(socket, ENCODER.encode(frames.map((frame) => `${frame}\n`).join(""))),
      [Symbol.dispose]: () => socket.close(),
    };
  },
  async websocket(daemon) {
    const peer = await RawWebSocket.connect(daemon);
    const frame = (text: string) => webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) });
    return {
      send: async (frames) => {
        for (const text of frames) await peer.write(frame(text));
      },
      [Symbol.dispose]: () => peer[Symbol.dispose](),
    };
  },
};

async function writeAll(socket: Deno.Conn, bytes: Uint8Array): Promise<void> {
  for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent));
}

/** Adds holders with long reasons. With eight holders, a refusal is 12 KiB long. */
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

/** Resident memory of a process in bytes, now or at its peak (proc_pid_status(5)). */
function memoryOf(pid: number, field: "VmRSS" | "VmHWM" = "VmRSS"): number {
  const [, kilobytes] = Deno.readTextFileSync(`/proc/${pid}/status`).match(`${field}:\\s*(\\d+) kB`) ?? [];
  return Number(kilobytes) * 1_024;
}

const FAKE_CGROUP_SCRIPT = [
  "mount -t tmpfs none /sys/fs/cgroup",
  "mkdir /sys/fs/cgroup/memory",
  `echo ${64 * 2 ** 20} | tee /sys/fs/cgroup/memory.max >/sys/fs/cgroup/memory/memory.limit_in_bytes`,
  'exec "$@"',
].join(" && ");
/** Arguments of `unshare` that make a program see a cgroup memory limit of 64 MiB. */
const SMALL_CONTAINER = ["-rm", "sh", "-c", FAKE_CGROUP_SCRIPT, "sh"];
const canFakeCgroup = (await runTool("unshare", [...SMALL_CONTAINER, "true"]))?.code === 0;

Deno.test("[P-61] [P-92] a daemon limits connections and locks to fit its container's memory", {
  ignore: !canFakeCgroup,
}, async () => {
  const start = (...flags: string[]) =>
    startDaemonProcess({ flags, through: ["unshare", ...SMALL_CONTAINER] });
  await using daemon = await start();
  await using client = await connect(daemon.url);
  const hoard = async () => {
    for (let count = 0; count < 1_024; count++) await client.acquire("a", { mode: "NL" });
  };
  await rejects(hoard, { code: "LIMIT", message: /reached its quota \(\d+ of 1024, limit: --locks-max/ });
  await using configured = await start("--connections-max=200");
  const limitsOf = async (server: DaemonProcess) => {
    const { body: { limits } } = await new RestPeer(server).request("GET /v1/status");
    return [limits.connectionsMax, limits.connectionsPerAddressMax];
  };
  deepEqual(await limitsOf(daemon), [64, 48]);
  deepEqual(await limitsOf(configured), [200, 150]);
});

/** Starts a daemon that crashes if its heap exceeds 100 MB. */
function startWithSmallHeap(): Promise<DaemonProcess> {
  return startDaemonProcess({ environment: { DENO_V8_FLAGS: "--max-old-space-size=100" } });
}

/** Sends a request and disconnects without waiting for the response. */
async function sendAndDisconnect({ httpPort }: Ports, line: string, header: string): Promise<void> {
  using socket = await Deno.connect({ port: httpPort });
  const head = [`${line} HTTP/1.1`, "Host: localhost", header, "", ""];
  await writeAll(socket, ENCODER.encode(head.join("\r\n")));
}

/** A header that is expensive to parse. */
const SLOW_ACCEPT = ",".repeat(15_000);

Deno.test("a queued HTTP release is executed even if its client has disconnected", async () => {
  await using daemon = await startDaemonProcess();
  const peer = new RestPeer(daemon);
  const { lock, key } = await peer.acquire({ name: "a", ttl: 600_000 });
  let responseCount = 0;
  const before = Array.from({ length: 100 }, async () => {
    await peer.request("DELETE /v1/locks/a.1", { headers: { accept: SLOW_ACCEPT } });
    responseCount++;
  });
  await eventually("the daemon is working on the backlog", () => responseCount > 20);
  await sendAndDisconnect(daemon, `DELETE /v1/locks/${lock}`, `Distrilock-Key: ${key}`);
  await Promise.all(before);
  await peer.acquire({ name: "a", wait: 10_000 });
});

function get(path: string): Uint8Array {
  return ENCODER.encode(`GET ${path} HTTP/1.1\r\nHost: localhost\r\n\r\n`);
}

/** Opens an event stream without reading it, and overflows the socket buffers with 10 MB of events. */
async function clogEvents({ httpPort }: DaemonProcess, client: Client): Promise<Disposable> {
  const stream = await Deno.connect({ port: httpPort });
  await writeAll(stream, get("/v1/events"));
  await stream.read(new Uint8Array(1));
  for (let count = 0; count < 3_000; count++) {
    await (await client.acquire("a", { reason: LONG_TEXT })).release();
  }
  return stream;
}

Deno.test("[H-17] a client that does not read the end of its event stream is disconnected", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("requestTimeoutMs", 1_000)] });
  await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
  const sockets = openSockets(daemon.pid);
  using _stream = await clogEvents(daemon, client);
  const sessions = await Array.fromAsync(client.administrator.sessions());
  const { session } = sessions.find(({ transport }) => transport === "http")!;
  await client.administrator.kick(session, "it does not read");
  await waitForSocketCount(sockets, daemon.pid);
});

Deno.test("[P-60] a text protocol wait does not retain its whole input line", async () => {
  await using daemon = await startWithSmallHeap();
  await using client = await connect(daemon.url);
  const names = Array.from({ length: 2_500 }, (_, index) => `a-name-of-some-length-${index}`);
  await Promise.all(names.map((name) => client.acquire(name)));
  using peer = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(peer, ENCODER.encode("HELLO 1 n\n"));
  for (const name of names) {
    await writeAll(peer, ENCODER.encode(`ON ${name} ${"0".repeat(60_000)}1000 a-nonce-of-some-length\n`));
  }
  await eventually(
    "all requests are queued",
    async () => (await client.who(names.at(-1)!)).waitingCount === 1,
  );
});

for (const [transport, connectNonReader] of Object.entries(NON_READING_PEERS)) {
  Deno.test(`[P-60] a client that does not read is disconnected, and its lock passes on (${transport})`, async () => {
    await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
    await using client = await connect(daemon.url);
    using nonReader = await connectNonReader(daemon);
    await nonReader.send([HELLO, '{"id":2,"op":"acquire","name":"job"}']);
    await eventually(
      "the non-reading peer holds its lock",
      async () => (await client.who("job")).heldCount === 1,
    );
    const waiter = client.acquire("job");
    // 30 MB of unread grants overflows the socket buffers on both sides.
    const configs = await Promise.all([..."01234"].map((digit) => client.acquire(`config${digit}`)));
    for (const config of configs) await config.setValue("\u0001".repeat(1_024));
    await nonReader.send(Array.from({ length: 5_000 }, (_, index) => {
      return `{"id":${index + 3},"op":"acquire","name":"config${index % 5}","mode":"PR"}`;
    }));
    await eventually(
      "the peer's requests are queued",
      async () => (await client.who("config4")).waitingCount === 1_000,
    );
    for (const config of configs) await config.release();
    equal((await within("the lock is granted", waiter)).held, true);
    equal((await client.who("config0")).heldCount, 0);
    ok(daemon.log.some(({ event, reason }) => event === "connection.dropped" && reason === "slow reader"));
    const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
    match(metrics, /^distrilock_output_buffer_disconnections_total 1$/m);
  });
}

Deno.test("[P-60] [P-160] a local client that is disconnected for not reading keeps its grace period", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
  await using client = await connect(daemon.url);
  const configs = await Promise.all([..."01234"].map((digit) => client.acquire(`config${digit}`)));
  for (const config of configs) await config.setValue("\u0001".repeat(1_024));
  const { port, key } = readActive(daemon.directory)!;
  using socket = await Deno.connect({ port });
  await socket.write(encodeJson({ kind: "client", key, isLocal: true }));
  await socket.read(new Uint8Array(1));
  const requests = [
    { id: 1, op: "hello", version: 1, grace: 30_000 },
    { id: 2, op: "acquire", name: "job" },
    ...Array.from(
      { length: 5_000 },
      (_, index) => ({ id: index + 3, op: "acquire", name: `config${index % 5}`, mode: "PR" }),
    ),
  ];
  await writeAll(socket, ENCODER.encode(requests.map((request) => `${JSON.stringify(request)}\n`).join("")));
  await eventually(
    "the requests are queued",
    async () => (await client.who("config4")).waitingCount === 1_000,
  );

  for (const config of configs) await config.release();
  await eventually(
    "the peer is dropped",
    () => daemon.log.some(({ event }) => event === "connection.dropped"),
  );
  ok((await client.who("job")).held[0]?.detachedUntil);
});

for (const [transport, connectNonReader] of Object.entries(NON_READING_PEERS)) {
  Deno.test(`others cannot take the lock of a client that does not read for a while (${transport})`, async () => {
    await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
    await using _holders = await holdWithLongReasons(daemon, "busy");
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    using nonReader = await connectNonReader(daemon);
    const waits = Array.from({ length: 1_500 }, (_, index) => {
      return `{"id":${index + 3},"op":"acquire","name":"busy","wait":${500 + index % 500}}`;
    });
    await nonReader.send([HELLO, '{"id":2,"op":"acquire","name":"job","yield":true}', ...waits]);
    await eventually(
      "the peer's requests are queued",
      async () => (await client.who("busy")).waitingCount > 0,
    );
    await eventually(
      "the peer's waits have timed out",
      async () => (await client.who("busy")).waitingCount === 0,
    );
    await beginManyWaits(client, "job");
    equal((await client.who("job")).heldCount, 1);
    ok(daemon.log.every(({ event }) => event !== "connection.dropped"));
  });

  Deno.test(`[P-62] unread events caused by others do not block a client's requests (${transport})`, async () => {
    await using daemon = await startDaemonProcess();
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    using nonReader = await connectNonReader(daemon);
    await nonReader.send([HELLO, '{"id":2,"op":"watch"}']);
    for (const id of [3, 4, 5]) {
      await nonReader.send([`{"id":${id},"op":"acquire","name":"job${id}"}`]);
      await eventually(
        `the peer holds lock ${id}`,
        async () => (await client.who(`job${id}`)).heldCount === 1,
      );
      if (id === 3) await beginManyWaits(client, "job3");
    }
  });

  Deno.test(`one response over outputBytesMax can be buffered along with others (${transport})`, async () => {
    await using daemon = await startDaemonProcess();
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    const labels = Object.fromEntries(
      [..."abcdefgh"].map((letter) => [letter.repeat(64), LONG_TEXT.slice(192)]),
    );
    for (let count = 0; count < 400; count++) {
      await client.acquire("long", { mode: "CR", reason: LONG_TEXT, labels });
    }
    const next = await client.acquire("next");
    using nonReader = await connectNonReader(daemon);
    await nonReader.send([HELLO, '{"id":2,"op":"acquire","name":"job","yield":true}']);
    await nonReader.send(['{"id":3,"op":"acquire","name":"next"}']);
    await eventually("the request is queued", async () => (await client.who("next")).waitingCount === 1);
    // Fill the socket buffers, so that the response is queued in the daemon.
    await beginManyWaits(client, "job");
    await nonReader.send(['{"id":4,"op":"who","name":"long"}']);
    await waitForIdleDaemon(daemon);
    await next.release();
    equal((await client.who("next")).heldCount, 1, JSON.stringify(daemon.log.slice(-3)));
    equal((await client.who("job")).heldCount, 1);
  });
}

/** Starts waits with long reasons and cancels them immediately. */
async function beginManyWaits(client: Client, name: string): Promise<void> {
  for (let round = 0; round < 10; round++) {
    const begun = Array.from({ length: 1_000 }, () => new AbortController());
    const over = begun.map(({ signal }) => client.acquire(name, { signal, reason: LONG_TEXT }));
    for (const each of begun) each.abort();
    await Promise.allSettled(over);
  }
}

Deno.test("a WebSocket peer that resumes reading gets its buffered grant without retrying", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--heartbeat=1h"] });
  await using _holders = await holdWithLongReasons(daemon, "long", 400);
  await using client = await connect(daemon.url);
  using peer = await RawWebSocket.connect(daemon);
  for (const text of [HELLO, '{"id":2,"op":"who","name":"long"}', '{"id":3,"op":"acquire","name":"job"}']) {
    await peer.sendText(text);
  }
  await eventually("the peer holds its lock", async () => (await client.who("job")).heldCount === 1);
  for (const id of [1, 2, 3]) {
    const frame = await within(`response ${id} arrives`, peer.receive());
    equal(JSON.parse(new TextDecoder().decode(frame?.payload)).id, id);
  }
});

Deno.test("a peer that does not read gets backpressure and loses no responses", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
  await using _holders = await holdWithLongReasons(daemon, "busy");
  await using client = await connect(daemon.url);
  const before = memoryOf(daemon.pid);
  const socket = await Deno.connect({ port: daemon.tcpPort });
  const ids = Array.from({ length: 10_000 }, (_, index) => index + 2);
  const requests = ids.map((id) => `{"id":${id},"op":"who","name":"busy"}\n`).join("");
  // The responses total 120 MB. Backpressure leaves requests in the socket buffers, so this write completes
  // only once the peer reads.
  const sending = writeAll(socket, ENCODER.encode(`${HELLO}\n${requests}`));
  const receivedIds: number[] = [];
  const { promise: mayRead, resolve: startReading } = Promise.withResolvers<void>();
  const reading = (async () => {
    await mayRead;
    let rest = "";
    const decoder = new TextDecoder();
    for (const buffer = new Uint8Array(1 << 20);;) {
      const count = await socket.read(buffer) ?? 0;
      const lines = (rest + decoder.decode(buffer.subarray(0, count), { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      receivedIds.push(...lines.map((line) => JSON.parse(line).id));
      if (count === 0 || receivedIds.length === ids.length + 1) return;
    }
  })();
  await waitForIdleDaemon(daemon);
  await client.request("other", () => {});
  ok(memoryOf(daemon.pid) - before < 64 * 2 ** 20, "the daemon does not buffer the responses");
  startReading();
  await within("all responses arrive", reading, 30_000);
  await sending;
  deepEqual(receivedIds, [1, ...ids]);
  socket.close();
});

/** Waits until the daemon stops using CPU, which means that backpressure is in effect. */
async function waitForIdleDaemon({ pid }: DaemonProcess): Promise<void> {
  // The utime and stime fields of proc_pid_stat(5).
  const ticks = () =>
    Deno.readTextFileSync(`/proc/${pid}/stat`).split(") ")[1]?.split(" ").slice(11, 13).join();
  let [last, idlePolls] = [ticks(), 0];
  await eventually("the daemon is idle", () => {
    const now = ticks();
    idlePolls = now === last ? idlePolls + 1 : 0;
    last = now;
    return idlePolls > 20;
  }, 30_000);
}

for (const transport of ["tcp", "websocket"] as const) {
  Deno.test(`responses over outputBytesMax reach a peer that reads (${transport})`, async () => {
    await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
    await using _holders = await holdWithLongReasons(daemon, "busy");
    await using client = await connect(daemon.url, { name: LONG_TEXT, host: LONG_TEXT });
    for (let count = 0; count < 100; count++) {
      await client.acquire("long", { mode: "CR", reason: LONG_TEXT });
    }
    await using peer = await connectRaw(daemon, transport);
    for (let id = 2; id < 12; id++) {
      equal((await peer.request({ id, op: "who", name: "long" }))?.heldCount, 100);
    }
    // Too many large requests trigger backpressure.
    for (let id = 12; id < 32; id++) await peer.send({ id, op: "who", name: "long" });
    for (let id = 12; id < 32; id++) equal((await peer.receive())?.id, id);
  });
}

Deno.test("[P-60] a pipelining WebSocket gets backpressure and receives all responses", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
  await using _holders = await holdWithLongReasons(daemon, "busy");
  using peer = await RawWebSocket.connect(daemon);
  const ids = Array.from({ length: 2_000 }, (_, index) => index + 2);
  const frames = [HELLO, ...ids.map((id) => `{"id":${id},"op":"who","name":"busy"}`)].map((text) => {
    return [...webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) })];
  });
  await peer.write(new Uint8Array(frames.flat()));
  await waitForIdleDaemon(daemon);
  for (const id of [1, ...ids]) {
    const frame = await within("the next response arrives", peer.receive());
    equal(JSON.parse(new TextDecoder().decode(frame?.payload)).id, id);
  }
});

for (const transport of TRANSPORTS) {
  Deno.test(`[P-86] too many pending requests throttle only their own client (${transport})`, async () => {
    const backlogCleared = Promise.withResolvers<void>();
    const whoCallers: string[] = [];
    let isThrottled = true;
    const overrides: Partial<Store> = {
      who(this: Store, ...args) {
        whoCallers.push(args[0]);
        WHO.apply(this, args);
      },
      backlogOf(session: string): Promise<void> | undefined {
        const hasBacklog = whoCallers.filter((caller) => caller === session).length >= 3;
        return hasBacklog && isThrottled ? backlogCleared.promise : undefined;
      },
    };
    await using daemon = await startWithSlowStore(overrides);
    await using peer = await connectRaw(daemon, transport);
    await using other = await connectRaw(daemon, transport);
    const ids = Array.from({ length: 100 }, (_, index) => index + 2);
    for (const id of ids) await peer.send({ id, op: "who", name: "x" });
    for (const id of ids.slice(0, 3)) equal((await peer.receive())?.id, id);
    for (const id of [2, 3]) equal((await other.request({ id, op: "who", name: "x" })).ok, true);
    equal(whoCallers.length, 5);
    isThrottled = false;
    backlogCleared.resolve();
    for (const id of ids.slice(3)) equal((await peer.receive())?.id, id);
  });
}

for (const [transport, connectNonReader] of Object.entries(NON_READING_PEERS)) {
  Deno.test(`[P-17] a paused client loses its lock even while under backpressure (${transport})`, async () => {
    const whoCallers: string[] = [];
    const delayed: (() => void)[] = [];
    const overrides: Partial<Store> = {
      who(this: Store, ...args) {
        whoCallers.push(args[0]);
        // The store responds only after all requests have been read.
        delayed.push(() => WHO.apply(this, args));
        if (delayed.length === 50) delayed.forEach((respond) => respond());
      },
      backlogOf(session: string): Promise<void> | undefined {
        return whoCallers[49] === session ? backlogCleared.promise : undefined;
      },
    };
    const backlogCleared = Promise.withResolvers<void>();
    await using daemon = await startWithSlowStore(overrides, ["--heartbeat=500ms"]);
    using _clearBacklog = { [Symbol.dispose]: backlogCleared.resolve };
    await using _holders = await holdWithLongReasons(daemon, "busy", 80);
    using peer = await connectNonReader(daemon);
    const whos = Array.from({ length: 50 }, (_, index) => `{"id":${index + 3},"op":"who","name":"busy"}`);
    await peer.send([HELLO, '{"id":2,"op":"acquire","name":"job"}', ...whos]);
    await eventually("the peer is throttled", () => whoCallers.length === whos.length);
    await using successor = await connect(daemon.url);
    await successor.acquire("job", { wait: 10_000 });
  });
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-86] all requests pipelined after a resume wait for its response (${transport})`, async () => {
    await using daemon = await startOnEtcd();
    await using peer = await connectRaw(daemon, transport, { hello: false });
    const ids = Array.from({ length: 5_000 }, (_, index) => index + 3);
    await Promise.all([RESUME, { id: 2, op: "hello", version: 1 }, ...ids.map((id) => ({ id, op: "ping" }))]
      .map((request) => peer.send(request)));
    equal((await peer.receive())?.error?.code, "SESSION_GONE");
    for (const id of [2, ...ids]) equal((await peer.receive())?.id, id);
  });
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-60] a reading client receives all responses, including those that wait for etcd (${transport})`, async () => {
    await using daemon = await startOnEtcd({ flags: [withLimit("outputBytesMax", 65_536)] });
    await using _holders = await holdWithLongReasons(daemon, "busy", 80);
    await using peer = await connectRaw(daemon, transport);
    const ids = Array.from({ length: 300 }, (_, index) => index + 2);
    // The responses total 36 MB, and a 1 MB backlog would close the connection.
    await Promise.all(ids.map((id) => peer.send({ id, op: "who", name: "busy" })));
    for (const id of ids) {
      let message;
      // The daemon pings a client that has been silent for half of `--cluster-validity`.
      do message = await within("the next response arrives", peer.receive()); while (
        message?.push === "ping"
      );
      equal(message?.id, id, JSON.stringify(message)?.slice(0, 200));
    }
  });
}

Deno.test("a drain is not blocked by peers that neither read nor disconnect", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("helloTimeoutMs", 3_600_000)] });
  const holders = await holdWithLongReasons(daemon, "busy");
  const whos = Array.from({ length: 3_000 }, (_, index) => `{"id":${index + 2},"op":"who","name":"busy"}`);
  using tcp = await Deno.connect({ port: daemon.tcpPort });
  const sending = writeAll(tcp, ENCODER.encode(`${HELLO}\n${whos.join("\n")}\n`));
  using webSocket = await RawWebSocket.connect(daemon);
  await webSocket.sendText(HELLO);
  using _unauthenticated = await Deno.connect({ port: daemon.tcpPort });
  using halfHttp = await Deno.connect({ port: daemon.httpPort });
  await halfHttp.write(ENCODER.encode("GET /v1/ws HTTP/1.1\r\nHost: "));
  await waitForIdleDaemon(daemon);
  await holders[Symbol.asyncDispose]();
  daemon.kill("SIGTERM");
  equal((await within("the daemon exits", daemon.status)).code, 0);
  await sending.catch((error) => match(error.name, /ConnectionReset|BrokenPipe/));
});

Deno.test("[P-61] closed connections leak nothing, whether or not their peers notice", async () => {
  const flags = ["--connections-max", "8", withLimit("outputBytesMax", 64 * 2 ** 20)];
  await using daemon = await startDaemonProcess({ flags });
  await using _holders = await holdWithLongReasons(daemon, "busy");
  await using client = await connect(daemon.url);
  const before = openSockets(daemon.pid);
  const waits = Array.from({ length: 2_000 }, (_, index) => {
    return JSON.stringify({ id: index + 2, op: "acquire", name: "busy", mode: "EX", wait: 100 });
  });
  // Neither peer reads the final message, and the second does not close its side.
  using halfClosed = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(halfClosed, ENCODER.encode(`${HELLO}\n${waits.join("\n")}\n`));
  await eventually("the waits begin", async () => (await client.who("busy")).waitingCount > 0);
  await eventually("the waits have timed out", async () => (await client.who("busy")).waitingCount === 0);
  await halfClosed.closeWrite();
  using faulty = await Deno.connect({ port: daemon.tcpPort });
  await writeAll(faulty, ENCODER.encode("faulty\n"));
  await waitForSocketCount(before, daemon.pid);
  for (let round = 0; round < 10; round++) {
    for (const transport of ["tcp", "websocket"] as const) {
      await using peer = await connectRaw(daemon, transport);
      equal((await peer.request({ id: 2, op: "acquire", name: "job" })).ok, true);
    }
  }
  await waitForSocketCount(before, daemon.pid);
});

Deno.test("[P-60] a peer cannot grow its connection's kernel buffers", {
  ignore: !hasTool("ss"),
}, async () => {
  await using daemon = await startDaemonProcess();
  for (const [scheme, port] of [["distrilock", daemon.tcpPort], ["ws", daemon.httpPort]]) {
    await using client = await connect(`${scheme}://127.0.0.1:${port}`);
    await Promise.all(Array.from({ length: 10_000 }, () => client.who("n".repeat(200))));
    const run = await runTool("ss", ["-Htm", "state", "established", `sport = :${port}`]);
    match(run?.text ?? "", /\brb131072,.*\btb131072,/);
  }
});

/** Starts a daemon whose store has some methods replaced, to imitate an NFS server that responds slowly. */
async function startWithSlowStore(
  overrides: Partial<Store>,
  flags: readonly string[] = [],
): Promise<StartedDaemon> {
  const stack = new AsyncDisposableStack();
  stack.defer(() => void Object.assign(Store.prototype, { who: WHO, backlogOf: BACKLOG_OF }));
  Object.assign(Store.prototype, overrides);
  const daemon = stack.use(await startDaemon({ flags }));
  return { ...daemon, [Symbol.asyncDispose]: () => stack.disposeAsync() };
}
