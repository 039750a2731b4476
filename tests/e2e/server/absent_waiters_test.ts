// The waiters of a client that is slow to come back, through a restart of the server.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { connectRaw } from "../../support/daemon/raw_peer.ts";
import { openResumable, resumeSession } from "../../support/daemon/resumable_sessions.ts";
import { eventually, pause, within } from "../../support/eventually.ts";

Deno.test("[P-206] [I-16] after a restart, a waiter is not passed for 10 s", async () => {
  await using daemon = await startDaemonProcess();
  await using peers = new AsyncDisposableStack();
  const dial = async () => peers.use(await connectRaw(daemon, "tcp", { hello: false }));
  await using client = await connect(daemon.url);
  const lock = await client.acquire("a");
  const { peer, resume } = await openResumable(dial);
  await peer.send({ id: 2, op: "acquire", name: "a" });
  await peer.request({ id: 3, op: "ping" });
  const later = client.acquire("a");
  await client.who("a");
  await daemon.restart();
  await Promise.all([lock.release(), pause(6_500)]);
  const resumed = await resumeSession(dial, resume);
  const { token } = await within("the first waiter is granted", resumed.peer.response(2));
  await resumed.peer.request({ id: 4, op: "release", lock: 2 });
  ok((await later).token > token);
});

Deno.test("[P-206] [I-9] a waiter that was passed before a restart is still checked for a deadlock", async () => {
  await using daemon = await startDaemonProcess();
  await using peers = new AsyncDisposableStack();
  const dial = async () => peers.use(await connectRaw(daemon, "tcp", { hello: false }));
  await using client = await connect(daemon.url);
  const owner = client.owner("o");
  await owner.acquire("x");
  const { peer, resume } = await openResumable(dial);
  await peer.request({ id: 2, op: "acquire", name: "y", owner: "o" });
  await peer.send({ id: 3, op: "acquire", name: "x", owner: "o" });
  await peer.request({ id: 4, op: "ping" });
  peer.end();
  const isCycle = (error: { code: string }) => error.code === "DEADLOCK";
  await eventually(
    "the waiter is passed",
    async () => !await owner.acquire("y", { wait: "1ms" }).catch(isCycle),
  );
  const waiting = owner.acquire("y");
  await client.who("y");
  await daemon.restart();
  const resumed = await resumeSession(dial, resume);
  equal((await within("it is refused", resumed.peer.response(3))).error.code, "DEADLOCK");
  await resumed.peer.request({ id: 5, op: "release", lock: 2 });
  await waiting;
});
