// The file descriptors that connections use, and what happens when they or the memory run out.
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { once } from "node:events";
import { createConnection } from "node:net";
import { connect } from "../../../client/mod.ts";
import { hasOpenssl, startTlsDaemon } from "../../support/daemon/certificates.ts";
import {
  type DaemonProcess,
  scrape,
  startDaemonProcess,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";
import { openSockets } from "../../support/daemon/descriptors.ts";
import { connectGob, connectJson, type OriginalPeer } from "../../support/daemon/original_peer.ts";
import { RawWebSocket } from "../../support/daemon/raw_web_socket.ts";
import { eventually } from "../../support/eventually.ts";

const HELLO = '{"id":1,"op":"hello","version":1}';
const ADVICE = /open file limit, which is 1024 \(ulimit -Hn, or LimitNOFILE= in systemd\)/;

/** A connection, and the response to its first request. */
type Opened = Disposable & { readonly response: string };

function withOpenFiles(count: number) {
  return { through: ["prlimit", `--nofile=${count}`] };
}

async function exchange(socket: Deno.Conn, request: string): Promise<Opened> {
  await socket.write(new TextEncoder().encode(request));
  const buffer = new Uint8Array(4_096);
  const response = new TextDecoder().decode(buffer.subarray(0, await socket.read(buffer) ?? 0));
  return Object.assign(socket, { response });
}

async function peek(peer: OriginalPeer): Promise<Opened> {
  return Object.assign(peer, { response: await peer.request("peek", "a") });
}

const KINDS = {
  "TCP": async ({ tcpPort }) => await exchange(await Deno.connect({ port: tcpPort }), `${HELLO}\n`),
  "WebSocket": async (daemon) => {
    const socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    return Object.assign(socket, { response: new TextDecoder().decode((await socket.receive())?.payload) });
  },
  "HTTP": async ({ httpPort }) =>
    await exchange(await Deno.connect({ port: httpPort }), "GET /status HTTP/1.1\r\nHost: localhost\r\n\r\n"),
  "gob on TCP": async (daemon) => await peek(await connectGob(daemon)),
  "the original's WebSocket": async (daemon) => await peek(await connectJson(daemon)),
} satisfies Record<string, (daemon: DaemonProcess) => Promise<Opened>>;

/** The descriptors of a connection to the active daemon, and those of one to a standby on each daemon. */
const DESCRIPTORS: Record<keyof typeof KINDS, [direct: number, atStandby: number, forwarded: number]> = {
  "TCP": [1, 2, 1],
  "WebSocket": [3, 2, 3],
  "HTTP": [3, 2, 3],
  // All proxies of a standby share one socket.
  "gob on TCP": [1, 1, 0],
  "the original's WebSocket": [3, 3, 0],
};

/** Opens connections, and returns how many sockets each daemon has gained for one. */
async function measure(
  daemons: readonly DaemonProcess[],
  open: () => Promise<Disposable>,
  stack: DisposableStack,
) {
  // So many that the daemons' own short-lived sockets are rounded away.
  const count = 20;
  const before = daemons.map(({ pid }) => openSockets(pid));
  for (let opened = 0; opened < count; opened++) stack.use(await open());
  return daemons.map(({ pid }, index) => Math.round((openSockets(pid) - before[index]!) / count));
}

Deno.test("[I-11] each kind of connection uses the descriptors that the daemon counts for it", async () => {
  await using active = await startDaemonProcess();
  await using standby = await startDaemonProcess({ directory: active.directory });
  using stack = new DisposableStack();
  let expectedCount = 0;
  for (const [kind, open] of Object.entries(KINDS)) {
    const direct = await measure([active], () => open(active), stack);
    const forwarded = await measure([standby, active], () => open(standby), stack);
    deepEqual([...direct, ...forwarded], DESCRIPTORS[kind as keyof typeof KINDS], kind);
    expectedCount += 20 * (direct[0]! + forwarded[1]!);
  }
  const { connectionDescriptorsMax } = await limitsOf(active);
  await eventually("the daemon counts these descriptors, and 3 for the scrape", async () => {
    const ratio = (await scrape(active.httpPort)).get("distrilock_connection_descriptors_ratio")!;
    return Math.round(ratio * connectionDescriptorsMax!) === expectedCount + 3;
  });
});

async function limitsOf({ url }: DaemonProcess) {
  await using client = await connect(url);
  return (await client.administrator.status()).limits;
}

Deno.test("[I-11] TLS uses no further descriptor", { ignore: !hasOpenssl() }, async () => {
  await using daemon = await startTlsDaemon();
  using stack = new DisposableStack();
  const over = (port: number, request: string) => async () =>
    await exchange(await Deno.connectTls({ hostname: "127.0.0.1", port, caCerts: [daemon.ca] }), request);
  deepEqual(await measure([daemon], over(daemon.tcpPort, `${HELLO}\n`), stack), [1]);
  const request = "GET /status HTTP/1.1\r\nHost: localhost\r\n\r\n";
  deepEqual(await measure([daemon], over(daemon.httpPort, request), stack), [3]);
});

/** Opens connections until one is refused. Returns how many were accepted, and the refusal. */
async function fill(open: () => Promise<Opened>, stack: DisposableStack) {
  for (let count = 0;; count++) {
    const { response } = stack.use(await open());
    if (!/"ok":true|^success$/.test(response)) return { count, response };
  }
}

function failedAccepts({ log }: DaemonProcess): unknown[] {
  return log.filter(({ event }) => event.endsWith(".accept_failed"));
}

for (const [kind, expected] of [["TCP", 463], ["WebSocket", 154]] as const) {
  Deno.test(`[P-61] [I-11] ${kind} connections leave the descriptors for lock files and standbys`, async () => {
    const flags = ["--connections-per-address-max=10000"];
    await using daemon = await startDaemonProcess({ ...withOpenFiles(1_024), flags });
    match(String(daemon.log.find(({ event }) => event === "server.ready")!.loweredLimits), ADVICE);
    await using client = await connect(daemon.url);
    using stack = new DisposableStack();
    const { count, response } = await fill(() => KINDS[kind](daemon), stack);
    equal(count, expected);
    match(response, ADVICE);
    doesNotMatch(response, /--connections/);
    for (let idle = 0; idle < 600; idle++) stack.use(await Deno.connect({ port: daemon.tcpPort }));

    // Three quarters of the 443 lock files.
    for (let index = 0; index < 332; index++) await client.acquire(`plain-${index}`);
    await using standby = await startDaemonProcess({ directory: daemon.directory });
    equal((await fetch(`http://127.0.0.1:${standby.httpPort}/readyz`, { method: "HEAD" })).status, 200);
    deepEqual(failedAccepts(daemon), []);
  });
}

Deno.test("[P-61] one address cannot use all descriptors", async () => {
  await using daemon = await startDaemonProcess(withOpenFiles(1_024));
  using stack = new DisposableStack();
  const { count, response } = await fill(() => KINDS.TCP(daemon), stack);
  equal(count, Math.floor(0.9 * 464));
  match(response, /127\.0\.0\.1 has reached its quota/);
  match(response, ADVICE);
  const other = createConnection({ host: "127.0.0.1", port: daemon.tcpPort, localAddress: "127.0.0.2" });
  other.write(`${HELLO}\n`);
  const [welcome] = await once(other, "data");
  await once(other.destroy(), "close");
  match(String(welcome), /"ok":true/);
});

for (const kind of ["TCP", "gob on TCP", "the original's WebSocket"] as const) {
  Deno.test(`[P-61] [I-11] a standby with fewer descriptors than the active daemon survives clients on ${kind}`, async () => {
    await using active = await startDaemonProcess();
    await using standby = await startDaemonProcess({ ...withOpenFiles(1_024), directory: active.directory });
    // The first proxy opens the socket that all proxies share.
    using _first = await KINDS[kind](standby);
    // Twice, because the daemon must get its descriptors back.
    const counts = [];
    for (let round = 0; round < 2; round++) {
      const sockets = openSockets(standby.pid);
      {
        using stack = new DisposableStack();
        const { count, response } = await fill(() => KINDS[kind](standby), stack);
        match(response, ADVICE);
        counts.push(count);
        if (kind.endsWith("WebSocket")) match(response, /127\.0\.0\.1 has reached its quota/);
        ok(openSockets(standby.pid) < 1_024 - 48);
      }
      await eventually("the connections are closed", () => openSockets(standby.pid) <= sockets);
    }
    equal(counts[1], counts[0]);
    deepEqual(failedAccepts(standby), []);
  });
}

Deno.test("[P-61] [I-6] the active daemon admits no more sessions than a standby could take over", async () => {
  const options = { ...withOpenFiles(1_024), flags: ["--connections-per-address-max=10000"] };
  await using active = await startDaemonProcess(options);
  await using standby = await startDaemonProcess({ ...options, directory: active.directory });
  using stack = new DisposableStack();
  const proxied = [];
  for (let index = 0; index < 100; index++) {
    proxied.push(stack.use(await connectJson(standby)));
    equal(await proxied[index]!.request("acquire", `original-${index}`), "success");
  }
  await using clients = new AsyncDisposableStack();
  const locks = [];
  // Each proxied WebSocket will use 3 of the standby's 464 descriptors.
  for (let index = 0; index < 464 - 300; index++) {
    locks.push(await clients.use(await connect([active.url, standby.url])).acquire(`native/${index}`));
  }
  match(stack.use(await KINDS.TCP(active)).response, ADVICE);
  equal(stack.use(await KINDS["gob on TCP"](active)).response, "success", "this client ends with its daemon");

  active.kill("SIGKILL");
  for (const lock of locks) ok(await lock.verify());
  for (const [index, peer] of proxied.entries()) {
    equal(await peer.request("verify", `original-${index}`), "success");
  }
});

Deno.test("[P-61] a limit that is lowered to fit the memory says so, at startup and in the error", {
  // Replacing /proc/meminfo requires a mount namespace.
  ignore: Deno.uid() !== 0,
}, async () => {
  using directory = temporaryDirectory();
  const meminfo = `${directory.path}/meminfo`;
  Deno.writeTextFileSync(meminfo, "MemTotal: 8192 kB\n");
  const through = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"', meminfo];
  await using daemon = await startDaemonProcess({ through });
  match(String(daemon.log.find(({ event }) => event === "server.ready")!.loweredLimits), /8 MB of memory/);
  using stack = new DisposableStack();
  const { response } = await fill(() => KINDS.TCP(daemon), stack);
  match(
    response,
    /6 per address \(the default of --connections-per-address-max, lowered to fit the server's memory/,
  );
});
