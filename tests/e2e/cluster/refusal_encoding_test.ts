// Every protocol gets its refusals in its own encoding, even if the daemon decides on them before the client
// has sent anything.
import { equal } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../client/mod.ts";
import { CLOSE_TIMEOUT_MS } from "../../../server/net/socket.ts";
import { type DaemonAddress, startDaemon, startOnEtcd } from "../../support/daemon/daemon.ts";
import { connectGob, connectGobWebSocket, ORIGINAL_CLIENTS } from "../../support/daemon/original_peer.ts";
import { withLimit } from "../../support/daemon/limits.ts";
import { RawWebSocket } from "../../support/daemon/raw_web_socket.ts";
import { FakeEtcd } from "../../support/etcd/fake_etcd.ts";
import { eventually } from "../../support/eventually.ts";

/** How long a client stays silent, so that the daemon has decided before it knows the encoding. */
const SILENCE_MS = 200;
const HELLO = '{"id":1,"op":"hello","version":1}';

/** A connected client that has sent nothing. */
interface Client extends Disposable {
  /** Sends the first request, and returns the error code in the response, or else the whole response. */
  firstError(): Promise<string>;
}

async function connectLines(port: number, request: string, error: RegExp): Promise<Client> {
  const socket = await Deno.connect({ port });
  return {
    async firstError() {
      await socket.write(new TextEncoder().encode(`${request}\n`));
      const buffer = new Uint8Array(1_024);
      return codeIn(new TextDecoder().decode(buffer.subarray(0, await socket.read(buffer) ?? 0)), error);
    },
    [Symbol.dispose]: () => socket.close(),
  };
}

function codeIn(response: string, error: RegExp): string {
  return error.exec(response)?.[1] ?? response;
}

const NATIVE_ERROR = /^\{.*"code":"(\w+)"/;
const connectText = (port: number) => connectLines(port, "HELLO 1 2", /^ERR \S+ (\w+) /);

const CLIENTS: Record<string, (daemon: DaemonAddress) => Promise<Client>> = {
  "GoDistLock": ({ tcpPort }) => connectText(tcpPort),
  "native on TCP": ({ tcpPort }) => connectLines(tcpPort, HELLO, NATIVE_ERROR),
  "native on a WebSocket": async (daemon) => {
    const socket = await RawWebSocket.connect(daemon);
    return Object.assign(socket, {
      async firstError() {
        await socket.sendText(HELLO);
        return codeIn(new TextDecoder().decode((await socket.receive())?.payload), NATIVE_ERROR);
      },
    });
  },
};
for (const [name, connectPeer] of Object.entries(ORIGINAL_CLIENTS)) {
  CLIENTS[name] = async (daemon) => {
    const peer = await connectPeer(daemon);
    const firstError = async () => codeIn(await peer.request("acquire", "a"), /^internal error: (\w+): /);
    return Object.assign(peer, { firstError });
  };
}

/** Connects a client of each protocol, runs `meanwhile`, and checks the response to each first request. */
async function assertRefusals(
  daemon: DaemonAddress,
  code: string,
  meanwhile: () => Promise<unknown> = () => sleep(SILENCE_MS),
): Promise<void> {
  using clients = new DisposableStack();
  const connected = [];
  for (const [name, open] of Object.entries(CLIENTS)) {
    connected.push({ name, client: clients.use(await open(daemon)) });
  }
  await meanwhile();
  const codes = await Promise.all(
    connected.map(async ({ name, client }) => [name, await client.firstError()]),
  );
  equal(codes.filter(([, actual]) => actual !== code).join("\n"), "");
}

/** Starts two daemons on a fake etcd. `entry` is the one with this role. */
async function startPair(role: "active" | "standby", flags: readonly string[] = []) {
  const stack = new AsyncDisposableStack();
  const etcd = new FakeEtcd();
  const active = stack.use(await startOnEtcd({ etcd, flags }));
  const standby = stack.use(await startOnEtcd({ etcd, flags }));
  return Object.assign(stack, { etcd, active, entry: role === "active" ? active : standby });
}

for (const role of ["active", "standby"] as const) {
  Deno.test(`[P-61] [L-18] every protocol can read LIMIT at the ${role} daemon`, async () => {
    await using pair = await startPair(role, ["--connections-max=1"]);
    await using _holder = await connect(pair.active.url);
    await assertRefusals(pair.entry, "LIMIT");
  });

  Deno.test(`[P-51] [L-18] every protocol can read DRAINING at the ${role} daemon`, async () => {
    await using pair = await startPair(role);
    using holder = await connectGob(pair.entry);
    equal(await holder.request("acquire", "held"), "success");
    // At a standby, a forwarded holder keeps the daemon from stopping early.
    await using client = await connect(pair.entry.url, { grace: 0 });
    await client.acquire("also-held");
    const draining = pair.entry.daemon.drain();
    await sleep(SILENCE_MS);
    await assertRefusals(pair.entry, "DRAINING");
    await pair.entry.daemon.stop();
    await draining;
  });

  Deno.test(`[L-18] every protocol can read STORE_UNAVAILABLE at the ${role} daemon`, async () => {
    await using pair = await startPair(role, ["--cluster-validity=2s"]);
    await using holder = await connect(pair.entry.url, { grace: 0 });
    const lock = await holder.acquire("held");
    await assertRefusals(pair.entry, "STORE_UNAVAILABLE", async () => {
      pair.etcd.isDown = true;
      await eventually("the daemon disconnects its clients", () => lock.signal.aborted);
      await sleep(SILENCE_MS);
    });
  });
}

Deno.test("[P-51] [L-18] every protocol can read DRAINING while the daemon stops", async () => {
  await using daemon = await startDaemon({ requires: "one server" });
  // The daemon waits for this connection to close, and meanwhile accepts new ones.
  using _silent = await connectGob(daemon);
  await sleep(SILENCE_MS);
  void daemon.daemon.stop();
  await assertRefusals(daemon, "DRAINING");
});

Deno.test("[L-12] a binary client can read that the active daemon refuses a key which the standby accepts", async () => {
  await using active = await startDaemon({ accessKeys: { app: "acquire:*" }, requires: "one server" });
  await using standby = await startDaemon({ directory: active.directory, requires: "one server" });
  await assertRefusals(standby, "UNAUTHENTICATED");
});

Deno.test("[L-18] a refusal waits for the first request longer than an ordinary close may take", async () => {
  await using daemon = await startDaemon({ flags: ["--connections-max=1"] });
  await using _holder = await connect(daemon.url);
  await assertRefusals(daemon, "LIMIT", () => sleep(CLOSE_TIMEOUT_MS + SILENCE_MS));
});

Deno.test("[L-18] a refused WebSocket that stays silent is closed without a frame in either encoding", async () => {
  await using daemon = await startDaemon({
    flags: ["--connections-max=1", withLimit("helloTimeoutMs", 500)],
  });
  await using _holder = await connect(daemon.url);
  using peer = await connectGobWebSocket(daemon);
  equal(await peer.receive(), "closed");
});

Deno.test("[P-89] a GoDistLock client can read that it has the wrong port", async () => {
  await using daemon = await startDaemon();
  using client = await connectText(daemon.httpPort);
  equal(await client.firstError(), "BAD_REQUEST");
});

Deno.test("[L-17] a TCP client that has not sent a request keeps its standby through a failover", async () => {
  await using active = await startDaemon({ requires: "one server" });
  await using standby = await startDaemon({ directory: active.directory, requires: "one server" });
  using peer = await connectGob(standby);
  await sleep(SILENCE_MS);
  await active.daemon.stop();
  equal(await peer.request("acquire", "a"), "success");
});
