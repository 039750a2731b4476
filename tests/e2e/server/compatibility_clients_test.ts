// GoDistLock, DoubleDutch and original distrilock clients contend for one lock. Each retries until it has the
// lock, releases it, and reconnects after a disconnect.
import { deepEqual, equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { joinBytes, readVectors } from "../../conformance/vectors.ts";
import { LinePeer } from "../../conformance/scenario.ts";
import { GobEncoder } from "../../../server/api/compat/gob.ts";
import { type DaemonAddress, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { RawWebSocket } from "../../support/daemon/raw_web_socket.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { hasTool, runTool } from "../../support/tools.ts";

const TURNS = 5;

/** Tries once to acquire `nightly` and runs `work` while holding it. Returns false if it was not acquired. */
type Try = (daemon: DaemonAddress, work: () => Promise<void>) => Promise<boolean>;

/** Reuses its connection between attempts until it is disconnected. */
function textClient(): Try & Disposable {
  let peer: LinePeer | undefined;
  const request = async (line: string) => {
    await peer!.send(peer!.encode(line), "whole");
    const response = await peer!.receive();
    if (response === undefined) throw new Deno.errors.UnexpectedEof();
    return response;
  };
  const tryOnce: Try = async ({ tcpPort }, work) => {
    peer ??= new LinePeer(await Deno.connect({ port: tcpPort }));
    try {
      if (!(await request("TRY nightly 60000 n")).startsWith("GIVE")) return false;
      await work();
      return await request("OFF nightly n") === "NO n";
    } catch (error) {
      peer.disconnect();
      peer = undefined;
      if (Object.values(Deno.errors).some((kind) => error instanceof kind)) return false;
      throw error;
    }
  };
  return Object.assign(tryOnce, { [Symbol.dispose]: () => peer?.disconnect() });
}

/** Opens a connection per attempt and releases explicitly. */
const jsonClient: Try = async (daemon, work) => {
  using peer = await RawWebSocket.connect(daemon, "/distrilock");
  const request = async (Command: number) => {
    await peer.sendText(JSON.stringify({ VersionMajor: 0, VersionMinor: 1, Command, LockName: "nightly" }));
    return JSON.parse(new TextDecoder().decode((await peer.receive())?.payload)).Result === 2;
  };
  if (!await request(2)) return false;
  await work();
  return await request(3);
};

/** Releases by disconnecting. */
const gobClient: Try = async ({ tcpPort }, work) => {
  const { hex, messages: [request] } = readVectors<
    { name: string; hex: string; messages: readonly object[] }
  >(
    "original_gob.json",
  ).find(({ name }) => name === "a stream from a program that has already encoded 100 types")!;
  const success = new GobEncoder().encode(
    JSON.stringify({ ...request, Result: 2, Reason: "", IsLocked: true }),
  );
  using socket = await Deno.connect({ port: tcpPort });
  await socket.write(joinBytes([{ hex }]));
  const response = new Uint8Array(success.length);
  for (let read = 0; read < response.length;) read += await socket.read(response.subarray(read)) ?? Infinity;
  if (!success.every((byte, index) => byte === response[index])) return false;
  await work();
  return true;
};

const dutchClient: Try = async (daemon, work) => {
  const peer = new RestPeer(daemon);
  const { body: key } = await peer.request("GET /getLock/nightly");
  if (key === "false") return false;
  await work();
  return (await peer.request(`GET /releaseLock/nightly/${key}`)).body === "released";
};

Deno.test("[T-1] [L-13] [D-1] clients of all compatibility protocols exclude each other, even after the daemon is killed", async () => {
  using directory = temporaryDirectory();
  using text = textClient();
  const clients = Object.entries({ text, json: jsonClient, gob: gobClient, dutch: dutchClient });
  let [holders, turns] = [0, 0];
  const work = async () => {
    equal(++holders, 1);
    await new Promise((resolve) => setTimeout(resolve, 0));
    holders--;
    turns++;
  };
  const runAll = (daemon: DaemonAddress) =>
    Promise.all(clients.map(async ([kind, tryOnce]) => {
      for (let turn = 0; turn < TURNS; turn++) {
        await eventually(`the ${kind} client gets the lock`, () => tryOnce(daemon, work));
      }
    }));
  for (let round = 1; round <= 2; round++) {
    await using daemon = await startDaemonProcess({ directory: directory.path });
    await runAll(daemon);
    equal(turns, round * clients.length * TURNS);
    daemon.kill("SIGKILL");
  }
});

Deno.test("[L-13] a Go client acquires locks and loses them on disconnect", {
  ignore: !hasTool("go"),
}, async () => {
  await using daemon = await startDaemonProcess();
  const program = fileURLToPath(new URL("../../support/gob_client.go", import.meta.url));
  const requested = ["1 a", "2 a", "2 a", "2 b", "1 a", "4 a", "3 a", "3 a", "2 a/b", "9 a"];
  for (let round = 0; round < 2; round++) {
    const run = await runTool("go", [
      "run",
      program,
      `127.0.0.1:${daemon.tcpPort}`,
      ...requested.flatMap((args) => args.split(" ")),
    ]);
    deepEqual(run?.text.trimEnd().split("\n"), [
      "1 a 2  false",
      "2 a 2  true",
      "2 a 2 no-op true",
      "2 b 2  true",
      "1 a 2  true",
      "4 a 2  true",
      "3 a 2  false",
      "3 a 1 lock not found false",
      "2 a/b 3 invalid lock name false",
      "9 a 3 unknown command false",
    ]);
  }
});
