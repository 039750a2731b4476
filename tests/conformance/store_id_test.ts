import { equal, notEqual, ok } from "node:assert/strict";
import { connect } from "node:net";
import { createInterface } from "node:readline";
import { type DaemonAddress, startDaemon, temporaryDirectory } from "../support/daemon/daemon.ts";

async function storeIdAt({ tcpPort }: DaemonAddress): Promise<unknown> {
  const socket = connect(tcpPort, "127.0.0.1");
  socket.write('{"id":1,"op":"hello","version":1}\n{"id":2,"op":"bye"}\n');
  const [hello = ""] = await Array.fromAsync(createInterface(socket));
  socket.destroy();
  return JSON.parse(hello).storeId;
}

Deno.test("[P-185] the daemons of a store report one id, which survives a restart", async () => {
  using directory = temporaryDirectory();
  const start = () => startDaemon({ directory: directory.path, requires: "lock files" });
  let storeId;
  {
    await using active = await start();
    await using standby = await start();
    storeId = await storeIdAt(active);
    ok(typeof storeId === "string");
    equal(await storeIdAt(standby), storeId);
  }
  await using restarted = await start();
  await using independent = await startDaemon();
  equal(await storeIdAt(restarted), storeId);
  notEqual(await storeIdAt(independent), storeId);
});
