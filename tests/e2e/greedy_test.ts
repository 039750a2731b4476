// Clients that pipeline as hard as they can cost others some milliseconds, and nobody a lock.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { connect as connectTcp, type Socket } from "node:net";
import { connect as connectTls } from "node:tls";
import { connect } from "../../client/mod.ts";
import type { DaemonStatus } from "../../client/protocol/messages.ts";
import { Scheduler } from "../../server/net/connections.ts";
import { testAccessKey, writeAccessKeys } from "../support/access_keys.ts";
import { hasOpenssl, makeCertificates, startTlsDaemon } from "../support/certificates.ts";
import {
  type DaemonProcess,
  type Place,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
} from "../support/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { eventually, within } from "../support/eventually.ts";
import { countCalls, turnsPass } from "../support/stage_steps.ts";
import { pause } from "../support/storm_players.ts";
import { type Greedy, type GreedyKind, startGreedy } from "../support/greedy.ts";
import { readToEnd } from "../support/hostile_input.ts";
import { NO_SPACES } from "../support/net_spaces.ts";
import { rawHttp, UPGRADE } from "../support/raw_http.ts";
import { connectRaw, type RawPeer, type Transport, TRANSPORTS } from "../support/raw_peer.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "../support/raw_web_socket.ts";
import { RestPeer } from "../support/rest_peer.ts";
import { runTool } from "../support/tools.ts";

const RENEWALS = 9;
const UPGRADE_REQUEST = ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n");

/**
 * How many answers eight greedy clients may have between two of a polite one, in most cases: what takes the
 * daemon some 100 ms. Without shares they have all that there are in some seconds.
 */
const ANSWERS_BETWEEN: Readonly<Record<Exclude<GreedyKind, "connects">, number>> = {
  pairs: 3_000,
  lists: 50,
  strangers: 30_000,
  "empty lines": 20_000,
  "text lines": 1_500,
  gob: 200,
  websocket: 2_000,
  http: 700,
  "health checks": 700,
  "line ends": 70,
  chunks: 12,
};

/** Renews a lock beside greedy clients; fails when it is lost, or when they have too much in between. */
async function staysPolite(
  renew: () => Promise<void>,
  greedy: Greedy,
  kind: keyof typeof ANSWERS_BETWEEN,
): Promise<void> {
  await eventually("the greedy ones are at work", () => greedy.answers > 50);
  const between: number[] = [];
  while (between.length < RENEWALS) {
    const before = greedy.answers;
    await renew();
    between.push(greedy.answers - before);
    await eventually("the greedy ones go on", () => greedy.answers > before);
  }
  const median = between.toSorted((a, b) => a - b)[RENEWALS >> 1] as number;
  ok(median < ANSWERS_BETWEEN[kind], `${between} answers of others between those of the polite client`);
}

for (const kind of Object.keys(ANSWERS_BETWEEN) as (keyof typeof ANSWERS_BETWEEN)[]) {
  Deno.test(`[P-86] eight clients that pipeline hold nobody up (${kind})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path);
    await using client = await connect(daemon.url);
    const names = Array.from({ length: kind === "lists" ? 1_000 : 1 }, (_, index) => `held/${index}`);
    const locks = await Promise.all(names.map((name) => client.acquire(name)));
    const lock = await client.acquire("polite", { ttl: 60_000 });
    using greedy = startGreedy(daemon, kind);
    await staysPolite(() => lock.renew(), greedy, kind);
    for (const path of ["livez", "readyz"]) {
      const response = await within(path, fetch(`http://127.0.0.1:${daemon.httpPort}/${path}`));
      equal(response.status, 200);
      await response.body?.cancel();
    }
    ok([...locks, lock].every(({ held }) => held));
  });
}

Deno.test("[P-86] a flood of connections holds up nobody who is connected", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using client = await connect(daemon.url);
  const lock = await client.acquire("polite", { ttl: 60_000 });
  using greedy = startGreedy(daemon, "connects");
  let most = 0;
  for (let before = 0; before < 20_000; before = greedy.answers) {
    await lock.renew();
    // What is always at work is found more often.
    await pause(50);
    most = Math.max(most, greedy.answers - before);
  }
  ok(most < 5_000, `${most} connections before the answer to a renewal`);
});

/** Connects from an address to a port, so many times. With a timeout of 0 it waits for no answer. */
const CONNECTS = `import socket, sys
source, port, count, timeout = sys.argv[1], *map(int, sys.argv[2:])
for _ in range(count):
    with socket.socket() as one:
        one.settimeout(timeout)
        one.bind((source, 0))
        (one.connect if timeout else one.connect_ex)(("127.0.0.1", port))`;

const hasTools = await runTool("nft", ["--version"]) && await runTool("python3", ["--version"]);
for (const kind of ["tcpPort", "httpPort"] as const) {
  Deno.test({
    name: `[H-23] new connections wait in line, also beside a flood if the firewall gives shares (${kind})`,
    ignore: NO_SPACES !== undefined || !hasTools,
    async fn() {
      using directory = temporaryDirectory();
      const alone = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"];
      await using daemon = await startDaemonProcess(directory.path, [], {}, [], alone);
      const run = async (...words: string[]) =>
        deepEqual(await runTool("nsenter", ["--net", `--target=${daemon.pid}`, ...words]), {
          code: 0,
          text: "",
        });
      const connects = (source: string, count: number, seconds: number) =>
        run("python3", "-c", CONNECTS, source, `${daemon[kind]}`, `${count}`, `${seconds}`);
      daemon.kill("SIGSTOP");
      await connects("127.0.0.2", 600, 10);
      const page = Deno.readTextFileSync(new URL("../../docs/operations.md", import.meta.url));
      const { text } = codeBlocks(page, "sh").find(({ text }) => text.startsWith("nft "))!;
      await run("sh", "-c", text.replace("13123, 13124", `${daemon.tcpPort}, ${daemon.httpPort}`));
      await connects("127.0.0.3", 5_000, 0);
      await connects("127.0.0.2", 100, 10);
    },
  });
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-86] connections that end at once, with many locks, hold nobody up (${transport})`, async () => {
    using directory = temporaryDirectory();
    const keys = `${directory.path}/keys`;
    writeAccessKeys(keys, { anonymous: "acquire:*", polite: "read:*" });
    await using daemon = await startDaemonProcess(`${directory.path}/locks`, ["--access-keys", keys], {}, [
      `--allow-read=${keys}`,
    ]);
    await using polite = await connectRaw(daemon, "tcp", { hello: false });
    await polite.ask({ id: 1, op: "hello", version: 1, accessKey: testAccessKey("polite") });
    const holders = async (id: number) => (await polite.ask({ id, op: "who", name: "n0" })).heldCount;
    const names = Array.from({ length: 32 }, (_, index) => `n${index}`);
    const requests = Array.from(
      { length: 200 },
      (_, id) => ({ id: id + 2, op: "acquire", names, mode: "CR" }),
    );
    const frames = [{ id: 1, op: "hello", version: 1 }, ...requests].map((each) => JSON.stringify(each));
    using greedy = new DisposableStack();
    let id = 1;
    for (let count = 1; count <= 20; count++) {
      if (transport === "tcp") {
        const socket = greedy.use(await Deno.connect({ port: daemon.tcpPort }));
        for (const frame of frames) await socket.write(new TextEncoder().encode(`${frame}\n`));
      } else {
        const socket = greedy.use(await RawWebSocket.connect(daemon));
        for (const frame of frames) await socket.say(frame);
      }
      await eventually("its locks are granted", async () => await holders(++id) === count * requests.length);
    }
    // The daemon finds the ends and the questions together.
    daemon.kill("SIGSTOP");
    greedy.dispose();
    const asking = Array.from({ length: 200 }, () => holders(++id));
    await turnsPass(5);
    daemon.kill("SIGCONT");
    const counts = new Set(await Promise.all(asking));
    ok(counts.size > 2, `the sessions ended in one piece: ${[...counts]}`);
    await eventually("all have ended", async () => await holders(++id) === 0);
  });
}

/** Opens connections to the HTTP port, each of which sends a text. */
async function httpCrowd({ httpPort }: Place, count: number, text = ""): Promise<Socket[] & Disposable> {
  const sockets: Socket[] = [];
  while (sockets.length < count) {
    const socket = connectTcp({ host: "127.0.0.1", port: httpPort });
    await once(socket, "connect");
    socket.write(text);
    sockets.push(socket);
  }
  return Object.assign(sockets, { [Symbol.dispose]: () => sockets.forEach((socket) => socket.destroy()) });
}

/** Returns a request that waits for a lock, whose grant would be kept for a repetition. */
function httpWait(name: string): string {
  const body = JSON.stringify({ name, wait: 300_000, ttl: 300_000 });
  return "POST /v1/locks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" +
    `Idempotency-Key: k\r\nContent-Length: ${body.length}\r\n\r\n${body}`;
}

/** Returns an upgrade and the frames of a wait, whose grant would keep the name taken. */
function webSocketWait(name: string): Buffer {
  const requests = [{ id: 1, op: "hello", version: 1 }, { id: 2, op: "acquire", name, atLeast: 300_000 }];
  const payloads = requests.map((request) => Buffer.from(JSON.stringify(request)));
  const frames = payloads.map((payload) => webSocketBytes({ opcode: OPCODE.text, payload }));
  return Buffer.concat([Buffer.from(UPGRADE_REQUEST), ...frames]);
}

// In these tests the daemon is in this thread, so that the load of the machine does not change the counts.
for (const end of ["destroy", "resetAndDestroy"] as const) {
  Deno.test(`[P-86] HTTP connections that end at once hold nobody up, and none gets a lock (${end})`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemon(directory.path);
    await using polite = await connectRaw(daemon, "tcp");
    let id = 2;
    await polite.ask({ id, op: "acquire", name: "a" });
    const counts = async () =>
      (await polite.ask({ id: ++id, op: "status" })).counts as DaemonStatus["counts"];
    using silent = await httpCrowd(daemon, 900);
    using waiter = await httpCrowd(daemon, 1, httpWait("a"));
    await eventually("it waits", async () => (await counts()).waiters === 1);
    for (const socket of [...silent, ...waiter]) socket[end]();
    const seen = new Set([(await counts()).connections]);
    await polite.ask({ id: ++id, op: "release", lock: 2 });
    await within(
      "all have ended",
      (async () => {
        while (!seen.has(1)) seen.add((await counts()).connections);
      })(),
    );
    ok(seen.size > 5, `they ended in one piece: ${[...seen]}`);
    await eventually("the lock is free", async () => (await counts()).locks === 0);
  });
}

const HANG_UPS = [
  ["ws", "resetAndDestroy"],
  ["wss", "resetAndDestroy"],
  ["https", "destroy"],
  ["https", "resetAndDestroy"],
] as const;
for (const [way, end] of HANG_UPS) {
  Deno.test({
    name: `[H-9] [P-13] a waiter that hangs up behind a crowd of its address leaves no lock (${way}, ${end})`,
    ignore: way !== "ws" && !hasOpenssl(),
    async fn() {
      using directory = temporaryDirectory();
      const tls = way !== "ws" ? makeCertificates(directory.path, "right") : undefined;
      const ca = tls && Deno.readTextFileSync(tls.ca);
      const flags = tls ? ["--tls-cert", tls.cert, "--tls-key", tls.key] : [];
      await using daemon = await startDaemon(`${directory.path}/locks`, flags);
      await using client = await connect(tls ? `distrilocks://localhost:${daemon.tcpPort}` : daemon.url, {
        ca,
      });
      const lock = await client.acquire("a");
      using crowd = await httpCrowd(daemon, 900);
      using waiter = await httpCrowd(daemon, 1);
      const socket = waiter[0]!;
      const stream = ca ? connectTls({ socket, ca, host: "localhost" }).on("error", () => {}) : socket;
      stream.resume().write(way === "https" ? httpWait("a") : webSocketWait("a"));
      await eventually("it waits", async () => (await client.who("a")).waitingCount === 1);
      for (const each of crowd) each.resetAndDestroy();
      await client.who("a");
      socket[end]();
      for (let round = 0; round < 3; round++) await client.who("a");
      await lock.release();
      await eventually("the lock is free", async () => (await client.who("a")).heldCount === 0);
    },
  });
}

Deno.test("[P-87] others are answered while many event streams are told of many events", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using client = await connect(daemon.url);
  await using polite = await connectRaw(daemon, "tcp");
  const names = Array.from({ length: 640 }, (_, index) => `n${index}`);
  await Promise.all(names.map((name) => client.acquire(name)));
  using streams = await httpCrowd(daemon, 150, "GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n");
  await Promise.all(streams.map((socket) => once(socket, "data")));
  const told = new Set<Socket>();
  for (const socket of streams) socket.on("data", (bytes) => bytes.includes("n300") && told.add(socket));
  const closed = client.close();
  const seen = new Set<number>();
  await within(
    "all are told",
    (async () => {
      for (let id = 2; told.size < streams.length; seen.add(told.size)) {
        await polite.ask({
          id: id++,
          op: "ping",
        });
      }
    })(),
  );
  await closed;
  ok(seen.size > 5, `they were told in one piece: ${[...seen]}`);
});

Deno.test("[P-86] an access key has one share of the time, however its header is written", async () => {
  using directory = temporaryDirectory();
  const keys = `${directory.path}/keys`;
  writeAccessKeys(keys, { greedy: "read,acquire:a", polite: "read,acquire:b" });
  const flags = ["--access-keys", keys];
  await using daemon = await startDaemonProcess(`${directory.path}/locks`, flags, {}, [
    `--allow-read=${keys}`,
  ]);
  await using holder = await connect(daemon.url, { accessKey: testAccessKey("greedy") });
  // To explain the name takes some milliseconds.
  await Promise.all(Array.from({ length: 3_000 }, (_, index) => {
    return holder.acquire("a", { mode: "PR", owner: `owner ${index}` });
  }));
  const ask = async (path: string, subject: string, spaces: number) => {
    const headers = { authorization: `Bearer${" ".repeat(spaces)}${testAccessKey(subject)}` };
    const response = await fetch(`http://127.0.0.1:${daemon.httpPort}${path}`, { headers });
    equal(response.status, 200, await response.text());
  };
  let answers = 0;
  const greedy = Array.from({ length: 60 }, async (_, index) => {
    await ask("/v1/explain/a", "greedy", 1 + index);
    answers++;
  });
  await eventually("the greedy ones are at work", () => answers > 3);
  const before = answers;
  await ask("/v1/explain/b", "polite", 1);
  ok(answers - before < 20, `${answers - before} answers of the greedy ones before that of the polite one`);
  await Promise.all(greedy);
});

Deno.test("[P-86] [H-54] an access key has the same share of the time in whichever header it comes", async () => {
  using directory = temporaryDirectory();
  const keys = `${directory.path}/keys`;
  writeAccessKeys(keys, { ana: "acquire:*" });
  await using daemon = await startDaemon(`${directory.path}/locks`, ["--access-keys", keys]);
  const { run } = Scheduler.prototype;
  using stack = new DisposableStack();
  stack.defer(() => Scheduler.prototype.run = run);
  const chargedFor = async (headers: Record<string, string>) => {
    const accounts = new Set<unknown>();
    Scheduler.prototype.run = function (client, ...rest) {
      accounts.add(client.conversation?.account);
      return run.call(this, client, ...rest);
    };
    equal((await new RestPeer(daemon).ask("LOCK /terraform/a", { headers, body: {} })).status, 400);
    return [...accounts].filter((account) => /ana/.test(String(account)));
  };
  const key = testAccessKey("ana");
  const own = await chargedFor({ authorization: `Bearer ${key}` });
  equal(own.length, 1);
  deepEqual(await chargedFor({ authorization: `Basic ${btoa(`any:${key}`)}` }), own);
  deepEqual(await chargedFor({ "sec-websocket-protocol": `bearer.${key}` }), own);
});

Deno.test("[P-86] [H-23] a health check and a renewal pass the other HTTP requests of their client", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const peer = new RestPeer(daemon);
  const { lock, key } = await peer.acquire({ name: "a", ttl: 60_000 });
  const { run } = Scheduler.prototype;
  using stack = new DisposableStack();
  stack.defer(() => Scheduler.prototype.run = run);
  // The share of the first request gets no turn, as behind thousands of others.
  const turn = Promise.withResolvers<void>();
  let busy: string | undefined;
  Scheduler.prototype.run = function (client, ...rest) {
    const account = client.conversation?.account;
    busy ??= account;
    const goOn = () => run.call(this, client, ...rest);
    return account !== undefined && account === busy ? turn.promise.then(goOn) : goOn();
  };
  stack.defer(turn.resolve);
  const list = peer.ask("GET /v1/names");
  await eventually("it waits for its turn", () => busy);
  for (const request of ["GET /livez", "GET /readyz", `POST /v1/locks/${lock}/renew`]) {
    equal((await within(request, peer.ask(request, { key }))).status, 200);
  }
  turn.resolve();
  equal((await list).status, 200);
});

Deno.test("[P-86] requests over HTTP whose bodies end at once have one share of the time", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using client = await connect(daemon.url);
  // To find who blocks a request takes some milliseconds.
  const names = Array.from({ length: 32 }, (_, index) => `a${index}`);
  await using stack = new AsyncDisposableStack();
  for (let count = 0; count < 5; count++) {
    const holder = stack.use(await connect(daemon.url));
    await Promise.all(Array.from({ length: 300 }, () => holder.acquire(names, { mode: "NL" })));
  }
  const polite = await client.acquire(names);
  const body = JSON.stringify({ names, mode: "CR" });
  const head = ["POST /v1/locks HTTP/1.1", "Host: localhost", "Content-Type: application/json"];
  const text = [...head, `Content-Length: ${body.length}`, "Connection: close", "", body].join("\r\n");
  const request = new TextEncoder().encode(text);
  const sockets: Deno.TcpConn[] = [];
  while (sockets.length < 400) {
    sockets.push(stack.use(await Deno.connect({ port: daemon.httpPort })));
    await sockets.at(-1)?.write(request.subarray(0, -1));
  }
  equal((await rawHttp(daemon.httpPort, ["GET /v1/status HTTP/1.1", "Host: localhost"])).status, 200);
  daemon.kill("SIGSTOP");
  await Promise.all(sockets.map((socket) => socket.write(request.subarray(-1))));
  // The answers show in which order the daemon has worked, however slowly they are read.
  const released = polite.release();
  await turnsPass(5);
  daemon.kill("SIGCONT");
  await released;
  const answers = await Promise.all(sockets.map(readToEnd));
  for (const answer of answers) match(answer, /^HTTP\/1.1 201 |"code":"BUSY"/);
  const before = answers.filter((answer) => answer.includes('"code":"BUSY"')).length;
  ok(before < sockets.length / 4, `${before} requests were carried out before the release`);
});

const FIELDS = JSON.stringify(Object.fromEntries(Array.from({ length: 6_000 }, (_, at) => [`f${at}`, 0])));
const LABEL = encodeURI(String.fromCharCode(...Array.from({ length: 850 }, (_, at) => 0x4e00 + at)));

/** Requests that take milliseconds to read: their first line, and what follows the header `Host`. */
const HARD_TO_READ: Readonly<Record<string, readonly string[]>> = {
  bodies: [
    "POST /v1/locks",
    "Content-Type: application/json",
    `Content-Length: ${FIELDS.length}`,
    "",
    FIELDS,
  ],
  addresses: [`GET http://${LABEL}.${LABEL}/`, "", ""],
  upgrades: ["GET /distrilock", ...UPGRADE, `Sec-WebSocket-Protocol: ${",".repeat(15_000)}`, "", ""],
};

for (const [kind, [first, ...rest]] of Object.entries(HARD_TO_READ)) {
  Deno.test(`[P-86] ${kind} that are hard to read, and end at once, have one share of the time`, async () => {
    using directory = temporaryDirectory();
    // In this process: then the daemon cannot work on while the test is held up.
    await using daemon = await startDaemon(directory.path);
    await using client = await connect(daemon.url);
    const lock = await client.acquire("polite", { ttl: 60_000 });
    const request = new TextEncoder().encode([`${first} HTTP/1.1`, "Host: localhost", ...rest].join("\r\n"));
    using stack = new DisposableStack();
    const sockets: Deno.TcpConn[] = [];
    while (sockets.length < 300) {
      const socket = stack.use(await Deno.connect({ port: daemon.httpPort }));
      for (let at = 0; at < request.length - 1;) at += await socket.write(request.subarray(at, -1));
      sockets.push(socket);
    }
    equal((await rawHttp(daemon.httpPort, ["GET /v1/status HTTP/1.1", "Host: localhost"])).status, 200);
    let [answers, most] = [0, 0];
    const answered = Promise.all(sockets.map(async (socket) => {
      await socket.write(request.subarray(-1));
      await socket.read(new Uint8Array(1)).finally(() => answers++);
    }));
    for (let before = 0; before < sockets.length; before = answers) {
      await lock.renew();
      most = Math.max(most, answers - before);
    }
    await answered;
    ok(most < sockets.length / 3, `${most} answers between two of the polite client`);
  });
}

Deno.test({
  name: "[P-86] eight clients that pipeline hold nobody up (pairs, with TLS)",
  ignore: !hasOpenssl(),
  async fn() {
    await using daemon = await startTlsDaemon();
    await using client = await connect(daemon.url, { ca: daemon.ca });
    const lock = await client.acquire("polite", { ttl: 60_000 });
    using greedy = startGreedy(daemon, "pairs", { caCerts: [daemon.ca] });
    await staysPolite(() => lock.renew(), greedy, "pairs");
    equal(lock.held, true);
  },
});

/** Takes a lock that outlives its connection. Returns a function that releases it, and closes at once. */
async function holdWithGrace(daemon: Place & { ca?: string }, transport: Transport, name: string) {
  const { ca, tcpPort, httpPort } = daemon;
  const address = { host: "127.0.0.1", port: transport === "tcp" ? tcpPort : httpPort };
  const socket = ca ? connectTls({ ...address, ca }) : connectTcp(address);
  const frame = (request: object) => {
    const payload = new TextEncoder().encode(JSON.stringify(request) + "\n");
    return transport === "tcp" ? payload : webSocketBytes({ opcode: OPCODE.text, payload });
  };
  const ask = async (bytes: string | Uint8Array, answer: RegExp) => {
    socket.write(bytes);
    match(String(await once(socket, "data")), answer);
  };
  if (transport === "websocket") await ask(UPGRADE_REQUEST, /^HTTP\/1.1 101/);
  await ask(frame({ id: 1, op: "hello", version: 1, grace: 600_000 }), /"ok":true/);
  await ask(frame({ id: 2, op: "acquire", name }), /"ok":true/);
  return () => {
    // More than one turn's work.
    const before = Array.from({ length: 100 }, (_, index) => frame({ id: 3 + index, op: "who", name }));
    return once(socket.end(Buffer.concat([...before, frame({ id: 999, op: "release", lock: 2 })])), "close");
  };
}

for (const [transport, hasTls] of TRANSPORTS.flatMap((each) => [[each, false], [each, true]] as const)) {
  Deno.test({
    name:
      `[P-13] a busy daemon carries out what came before a connection's end (${transport}, TLS: ${hasTls})`,
    ignore: hasTls && !hasOpenssl(),
    async fn() {
      using directory = temporaryDirectory();
      await using daemon: DaemonProcess & { ca?: string } =
        await (hasTls ? startTlsDaemon() : startDaemonProcess(directory.path));
      const { url, ca } = daemon;
      await using client = await connect(url, { ca });
      const names = Array.from({ length: 40 }, (_, index) => `last/${index}`);
      const releases = await Promise.all(names.map((name) => holdWithGrace(daemon, transport, name)));
      using greedy = startGreedy(daemon, "pairs", ca ? { caCerts: [ca] } : {});
      await eventually("the greedy ones are at work", () => greedy.answers > 50);
      await Promise.all(releases.map((release) => release()));
      equal((await Array.fromAsync(client.list({ prefix: "last/" }))).length, 0);
    },
  });
}

Deno.test("an event is encoded once for all who watch", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using stack = new AsyncDisposableStack();
  const peers: RawPeer[] = [];
  for (let count = 0; count < 10; count++) peers.push(stack.use(await connectRaw(daemon, "tcp")));
  for (const peer of peers) for (let id = 2; id < 18; id++) await peer.ask({ id, op: "watch", prefix: "" });
  await using client = await connect(daemon.url);
  const encodings = await countCalls(JSON, "stringify", async () => {
    await client.acquire("a");
    for (const peer of peers) for (let id = 2; id < 18; id++) equal((await peer.hear())?.push, "event");
  });
  ok(encodings < 10, `${encodings} encodings for 160 watches`);
});
