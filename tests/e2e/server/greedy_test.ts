// Clients that pipeline at full speed delay others by milliseconds and cause no lock loss.
import { equal, match, ok } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { connect as connectTcp } from "node:net";
import { connect as connectTls } from "node:tls";
import { connect } from "../../../client/mod.ts";
import { hasOpenssl, makeCertificates, startTlsDaemon } from "../../support/daemon/certificates.ts";
import {
  type DaemonAddress,
  type DaemonProcess,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";
import { eventually, pause, within } from "../../support/eventually.ts";
import { countCalls } from "../../support/count_calls.ts";
import { type Greedy, type GreedyKind, startGreedy } from "../../support/faults/greedy.ts";
import { UPGRADE } from "../../support/daemon/raw_http.ts";
import { connectRaw, type RawPeer, type Transport, TRANSPORTS } from "../../support/daemon/raw_peer.ts";
import { OPCODE, webSocketBytes } from "../../support/daemon/raw_web_socket.ts";

const RENEWALS = 9;
const UPGRADE_REQUEST = ["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n");

/**
 * Typical upper bound on responses to eight greedy clients between two responses to a well-behaved client:
 * about 100 ms of daemon work. Without fair scheduling it would be several seconds' worth.
 */
const RESPONSES_BETWEEN: Readonly<Record<Exclude<GreedyKind, "connects">, number>> = {
  pairs: 3_000,
  lists: 50,
  "text lines": 1_500,
  websocket: 2_000,
  http: 700,
  "health checks": 700,
};

/** Returns the best of several samples, because another test can take the CPU away during any one of them. */
async function measureResponsesPer100Ms(greedy: Greedy): Promise<number> {
  const samples: number[] = [];
  while (samples.length < 3) {
    const [before, sinceMs] = [greedy.responses, performance.now()];
    await pause(300);
    samples.push(100 * (greedy.responses - before) / (performance.now() - sinceMs));
  }
  return Math.max(...samples);
}

/** Renews a lock while greedy clients run. Fails if the lock is lost or the renewals are starved. */
async function assertNotStarved(
  renew: () => Promise<void>,
  greedy: Greedy,
  kind: keyof typeof RESPONSES_BETWEEN,
): Promise<void> {
  await eventually("the greedy clients get responses", () => greedy.responses > 50);
  const between: number[] = [];
  while (between.length < RENEWALS) {
    const before = greedy.responses;
    await renew();
    between.push(greedy.responses - before);
    await eventually("the greedy clients make progress", () => greedy.responses > before);
  }
  const median = between.toSorted((a, b) => a - b)[RENEWALS >> 1] as number;
  // The daemon shares time, not requests, so the bound scales with its speed.
  const per100Ms = await measureResponsesPer100Ms(greedy);
  ok(
    median < Math.max(RESPONSES_BETWEEN[kind], per100Ms),
    `responses to greedy clients during each renewal: ${between}`,
  );
}

for (const kind of Object.keys(RESPONSES_BETWEEN) as (keyof typeof RESPONSES_BETWEEN)[]) {
  Deno.test(`[P-86] eight pipelining clients do not starve others (${kind})`, async () => {
    await using daemon = await startDaemonProcess();
    await using client = await connect(daemon.url);
    const names = Array.from({ length: kind === "lists" ? 1_000 : 1 }, (_, index) => `held/${index}`);
    const locks = await Promise.all(names.map((name) => client.acquire(name)));
    const lock = await client.acquire("polite", { ttl: 60_000 });
    using greedy = startGreedy(daemon, kind);
    await assertNotStarved(() => lock.renew(), greedy, kind);
    for (const path of ["livez", "readyz"]) {
      const response = await within(path, fetch(`http://127.0.0.1:${daemon.httpPort}/${path}`));
      equal(response.status, 200);
      await response.body?.cancel();
    }
    ok([...locks, lock].every(({ held }) => held));
  });
}

Deno.test("[P-86] a connection flood does not starve connected clients", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  const lock = await client.acquire("polite", { ttl: 60_000 });
  using greedy = startGreedy(daemon, "connects");
  let maxBetween = 0;
  for (let before = 0; before < 20_000; before = greedy.responses) {
    await lock.renew();
    // Pause, because a continuously active connection would be polled more often.
    await pause(50);
    maxBetween = Math.max(maxBetween, greedy.responses - before);
  }
  ok(maxBetween < 5_000, `${maxBetween} connections were accepted during one renewal`);
});

Deno.test({
  name: "[P-86] eight pipelining clients do not starve others (pairs, with TLS)",
  ignore: !hasOpenssl(),
  async fn() {
    await using daemon = await startTlsDaemon();
    await using client = await connect(daemon.url, { ca: daemon.ca });
    const lock = await client.acquire("polite", { ttl: 60_000 });
    using greedy = startGreedy(daemon, "pairs", { caCerts: [daemon.ca] });
    await assertNotStarved(() => lock.renew(), greedy, "pairs");
    equal(lock.held, true);
  },
});

/** Takes a lock that outlives its connection. Returns a function that releases it, and closes at once. */
async function holdWithGrace(daemon: DaemonAddress & { ca?: string }, transport: Transport, name: string) {
  const { ca, tcpPort, httpPort } = daemon;
  const address = { host: "127.0.0.1", port: transport === "tcp" ? tcpPort : httpPort };
  const socket = ca ? connectTls({ ...address, ca }) : connectTcp(address);
  const frame = (request: object) => {
    const payload = new TextEncoder().encode(JSON.stringify(request) + "\n");
    return transport === "tcp" ? payload : webSocketBytes({ opcode: OPCODE.text, payload });
  };
  const exchange = async (bytes: string | Uint8Array, expected: RegExp) => {
    socket.write(bytes);
    match(String(await once(socket, "data")), expected);
  };
  if (transport === "websocket") await exchange(UPGRADE_REQUEST, /^HTTP\/1.1 101/);
  await exchange(frame({ id: 1, op: "hello", version: 1, grace: 600_000 }), /"ok":true/);
  await exchange(frame({ id: 2, op: "acquire", name }), /"ok":true/);
  return () => {
    // More requests than fit in one batch.
    const before = Array.from({ length: 100 }, (_, index) => frame({ id: 3 + index, op: "who", name }));
    return once(socket.end(Buffer.concat([...before, frame({ id: 999, op: "release", lock: 2 })])), "close");
  };
}

for (const [transport, hasTls] of TRANSPORTS.flatMap((each) => [[each, false], [each, true]] as const)) {
  Deno.test({
    name:
      `[P-13] a busy daemon executes requests received before a disconnect (${transport}, TLS: ${hasTls})`,
    ignore: hasTls && !hasOpenssl(),
    async fn() {
      await using daemon: DaemonProcess & { ca?: string } =
        await (hasTls ? startTlsDaemon() : startDaemonProcess());
      const { url, ca } = daemon;
      await using client = await connect(url, { ca });
      const names = Array.from({ length: 40 }, (_, index) => `last/${index}`);
      const releases = await Promise.all(names.map((name) => holdWithGrace(daemon, transport, name)));
      using greedy = startGreedy(daemon, "pairs", ca ? { caCerts: [ca] } : {});
      await eventually("the greedy clients get responses", () => greedy.responses > 50);
      await Promise.all(releases.map((release) => release()));
      // The runtime closes a WebSocket without waiting for the requests that are still queued.
      const isReleased = async () => (await Array.fromAsync(client.list({ prefix: "last/" }))).length === 0;
      ok(await (transport === "tcp" ? isReleased() : eventually("all locks are released", isReleased)));
    },
  });
}

Deno.test("an event is encoded once for all watchers", async () => {
  await using daemon = await startDaemon();
  await using stack = new AsyncDisposableStack();
  const peers: RawPeer[] = [];
  for (let count = 0; count < 10; count++) peers.push(stack.use(await connectRaw(daemon, "tcp")));
  for (const peer of peers) {
    for (let id = 2; id < 18; id++) await peer.request({ id, op: "watch", prefix: "" });
  }
  await using client = await connect(daemon.url);
  const encodings = await countCalls(JSON, "stringify", async () => {
    await client.acquire("a");
    for (const peer of peers) for (let id = 2; id < 18; id++) equal((await peer.receive())?.push, "event");
  });
  ok(encodings < 10, `${encodings} encodings for 160 watches`);
});

/** Returns a waiting acquire request whose grant would be retained for a retry. */
function httpWait(name: string): string {
  const body = JSON.stringify({ name, wait: 300_000, ttl: 300_000 });
  return "POST /v1/locks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" +
    `Idempotency-Key: k\r\nContent-Length: ${body.length}\r\n\r\n${body}`;
}

/** Returns a WebSocket upgrade and a waiting acquire with a minimum hold. */
function webSocketWait(name: string): Buffer {
  const requests = [{ id: 1, op: "hello", version: 1 }, { id: 2, op: "acquire", name, atLeast: 300_000 }];
  const payloads = requests.map((request) => Buffer.from(JSON.stringify(request)));
  const frames = payloads.map((payload) => webSocketBytes({ opcode: OPCODE.text, payload }));
  return Buffer.concat([Buffer.from(UPGRADE_REQUEST), ...frames]);
}

const DISCONNECTS = [
  ["ws", "resetAndDestroy"],
  ["wss", "resetAndDestroy"],
  ["https", "destroy"],
  ["https", "resetAndDestroy"],
] as const;
for (const [scheme, end] of DISCONNECTS) {
  Deno.test({
    name: `[H-9] [P-13] a waiter that disconnects leaves no lock (${scheme}, ${end})`,
    ignore: scheme !== "ws" && !hasOpenssl(),
    async fn() {
      using directory = temporaryDirectory();
      const tls = scheme !== "ws" ? makeCertificates(directory.path, "right") : undefined;
      const ca = tls && Deno.readTextFileSync(tls.ca);
      const flags = tls ? ["--tls-cert", tls.cert, "--tls-key", tls.key] : [];
      await using daemon = await startDaemon({ flags });
      await using client = await connect(tls ? `distrilocks://localhost:${daemon.tcpPort}` : daemon.url, {
        ca,
      });
      const lock = await client.acquire("a");
      const socket = connectTcp({ host: "127.0.0.1", port: daemon.httpPort });
      await once(socket, "connect");
      const stream = ca ? connectTls({ socket, ca, host: "localhost" }).on("error", () => {}) : socket;
      stream.resume().write(scheme === "https" ? httpWait("a") : webSocketWait("a"));
      await eventually("the request is queued", async () => (await client.who("a")).waitingCount === 1);
      socket[end]();
      for (let round = 0; round < 3; round++) await client.who("a");
      await lock.release();
      await eventually("the lock is free", async () => (await client.who("a")).heldCount === 0);
    },
  });
}
