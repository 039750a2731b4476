// When a daemon on a shared directory crashes or exits, clients with a grace period must report their locks
// as lost before the locks are granted again.
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../client/connect.ts";
import type { Lock } from "../../client/mod.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { eventually, within } from "../support/eventually.ts";
import { Relay } from "../support/relay.ts";

const GRACE_MS = 1_500;
/** Far longer than any test timeout, so a passing test cannot have waited for this grace period. */
const LONG_GRACE_MS = 600_000;

/** Connects a client with a grace period through a relay. */
async function connectThrough(relay: Relay) {
  const url = `distrilock://127.0.0.1:${relay.port}`;
  return await connect(url, { grace: GRACE_MS });
}

/** Isolates the client, so that it can rely only on its own clock. */
function isolate(relay: Relay): void {
  relay.freeze();
  relay.mute();
}

/** Asserts that `lock` is reported lost before `next` is granted. */
async function assertLostBeforeGrant(lock: Lock, next: Promise<Lock>): Promise<void> {
  // Starting the next daemon may have taken longer than the grace period.
  const order = lock.signal.aborted ? ["lost"] : [];
  lock.signal.addEventListener("abort", () => order.push("lost"));
  const { token } = await within(
    "the lock is granted",
    next.then((granted) => {
      order.push("granted");
      return granted;
    }),
  );
  ok(token > lock.token);
  deepEqual(order, ["lost", "granted"]);
}

for (
  const [what, flags, signal] of [
    ["is killed", [], "SIGKILL"],
    ["exits before notifying its client", ["--drain-timeout", "100ms"], "SIGTERM"],
  ] as const
) {
  Deno.test(`[I-12] when a daemon ${what}, its lock is reported lost before another daemon grants it`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, flags);
    await using other = await startDaemonProcess(directory.path);
    using relay = await Relay.open(daemon.tcpPort);
    await using client = await connectThrough(relay);
    await using successor = await connect(other.url);
    const lock = await client.acquire("a");
    const next = successor.acquire("a");
    await eventually("the request is queued", async () => (await successor.who("a")).waiting.length === 1);
    isolate(relay);
    daemon.kill(signal);
    await assertLostBeforeGrant(lock, next);
  });
}

Deno.test("[I-12] after a kill and restart, a lock is reported lost before the new daemon grants it", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  using relay = await Relay.open(daemon.tcpPort);
  await using client = await connectThrough(relay);
  const lock = await client.acquire("a");
  isolate(relay);
  daemon.kill("SIGKILL");
  await daemon.status;
  await using again = await startDaemonProcess(directory.path, [
    "--address",
    `127.0.0.1:${daemon.tcpPort}`,
  ]);
  await using successor = await connect(again.url);
  await assertLostBeforeGrant(lock, successor.acquire("a"));
});

Deno.test("after a drain, no waiter has to wait out a grace period", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  await using other = await startDaemonProcess(directory.path);
  await using client = await connect(daemon.url, { grace: LONG_GRACE_MS });
  await using successor = await connect(other.url);
  const lock = await client.acquire("a");
  const next = successor.acquire("a");
  await client.administrator.drain();
  await eventually(
    "the daemon is draining",
    () => daemon.log.some(({ event }) => event === "daemon.draining"),
  );
  await lock.release();
  ok((await within("the lock is granted", next)).token > lock.token);
  equal((await within("the daemon exits", daemon.status)).code, 0);
});
