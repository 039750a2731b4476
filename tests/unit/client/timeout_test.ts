// The default timeout, closing with work that does not stop, and requests during an outage, on a manual
// clock.
import { deepEqual, equal, fail, match, ok, rejects, throws } from "node:assert/strict";
import process from "node:process";
import { GRACE_MS_DEFAULT } from "../../../client/protocol/limits.ts";
import { acceptReconnect, grantedLock, openClient, type Opened, settle, stateOf } from "./scripted_server.ts";

const REFUSED = new Error("connection refused");
const UNREACHABLE = { name: "ConnectionError", code: "UNREACHABLE", message: /connection refused/ };

/** Lets time pass with a server that answers pings and sends other traffic. Returns the number of pings. */
async function passWithTraffic({ clock, network: { server } }: Opened, ms: number): Promise<number> {
  let pings = 0;
  for (let passedMs = 0; passedMs < ms; passedMs += 100) {
    await clock.advance(100);
    server.deliver({ push: "resync", watch: 99, seq: 0 });
    pings += server.received.length;
    for (const { id } of server.received.splice(0)) server.deliver({ id, ok: true });
    await settle();
  }
  return pings;
}

for (const [graceMs, intervalMs] of [[10_000, 1_000], [GRACE_MS_DEFAULT, 3_000], [600_000, 3_000]] as const) {
  Deno.test(`[P-17] with a grace period of ${graceMs} ms, the client pings every ${intervalMs} ms`, async () => {
    const opened = await openClient({ grace: graceMs });

    equal(await passWithTraffic(opened, 5 * intervalMs), 5);

    await opened.client.close();
  });
}

Deno.test("[P-17] a thread that blocks for 20 s just before a ping keeps its lock", async () => {
  const opened = await openClient({ grace: GRACE_MS_DEFAULT });
  const lock = await grantedLock(opened, "a");
  await passWithTraffic(opened, 5_900);

  opened.clock.stall(20_000);
  await passWithTraffic(opened, GRACE_MS_DEFAULT);

  ok(lock.held);
  equal(opened.network.dialled.length, 1);
  await opened.client.close();
});

Deno.test("[I-12] a thread that blocks for the whole grace period is told why, and what to do", async () => {
  const opened = await openClient({ grace: GRACE_MS_DEFAULT });
  const lock = await grantedLock(opened, "a");

  opened.clock.stall(GRACE_MS_DEFAULT);

  equal(lock.held, false);
  match(lock.signal.reason.message, /event loop was blocked.*liveness: "process"/);
  await opened.client.close();
});

for (const canUnref of [true, false]) {
  const outcome = canUnref ? "keeps the lock in the background" : "disconnects a transport without unref";
  Deno.test(`closing waits 10 s for work that does not stop, then warns and ${outcome}`, async () => {
    const opened = await openClient({ grace: GRACE_MS_DEFAULT });
    const { client, clock, server } = opened;
    if (canUnref) Object.assign(server, { unref() {} });
    const idle = await grantedLock(opened, "idle");
    await using busy = await grantedLock(opened, "busy");
    const warnings: string[] = [];
    const { emitWarning } = process;
    using restore = new DisposableStack();
    restore.defer(() => process.emitWarning = emitWarning);
    process.emitWarning = (warning) => void warnings.push(String(warning));

    const closing = client.close();
    equal(server.take("cancel").request, idle.id);
    equal(await passWithTraffic(opened, 9_900), 3);
    await clock.advance(99);

    equal(await stateOf(closing), "pending");
    await clock.advance(1);
    await closing;
    equal(server.isClosed, !canUnref);
    deepEqual(server.received, []);
    match(warnings.join(), canUnref ? /"busy" was in use.* stays held/ : /"busy" was in use.* after a crash/);
    throws(() => busy.assertHeld(), { name: "LockLostError" });
    await rejects(client.who("busy"), { name: "ConnectionError" });
    await rejects(busy.release(), { name: "LockLostError" });
    deepEqual(server.received.map(({ op }) => op), canUnref ? ["bye"] : []);
  });
}

Deno.test("a body does not start if the client is closed just after the grant", async () => {
  const { client, server } = await openClient({ grace: GRACE_MS_DEFAULT });
  const request = rejects(client.request("a", () => fail("the body has started")), { name: "LockLostError" });

  server.grant(server.take("acquire"));
  await client.close();

  await request;
});

for (const grace of [0, GRACE_MS_DEFAULT]) {
  Deno.test(`a request with wait: 0 fails at once during a known outage (grace ${grace})`, async () => {
    const opened = await openClient({ grace, reconnect: true });
    const { client, clock, network } = opened;
    network.faults.set("one", REFUSED);
    network.server.disconnect();
    await clock.advance(500);

    const during = client.tryAcquire("a");

    equal(await stateOf(during), "rejected");
    await rejects(during, UNREACHABLE);
    network.faults.clear();
    await acceptReconnect(opened, client.session);
    await grantedLock(opened, "a", { wait: 0 });
    await client.close();
  });
}

Deno.test("a request with wait: 0 fails when the first round of reconnecting has failed", async () => {
  const { client, clock, network } = await openClient({ reconnect: true });
  network.faults.set("one", REFUSED);
  network.server.disconnect();

  const outcome = rejects(client.tryAcquire("a"), UNREACHABLE);
  await clock.advance(500);

  equal(await stateOf(outcome), "fulfilled");
  await client.close();
});

Deno.test("requests with wait: 0 make the client reconnect within a second, even after a long outage", async () => {
  const { client, clock, network } = await openClient({ reconnect: true });
  network.faults.set("one", REFUSED);
  network.server.disconnect();
  await clock.advance(60_000);
  const triedBefore = network.tried.length;

  for (let count = 0; count < 3; count++) {
    await rejects(client.tryAcquire("a"), UNREACHABLE);
    await clock.advance(1_000);
  }

  equal(network.tried.length, triedBefore + 3);
  await client.close();
});

Deno.test("a session that has expired locally is not ended on the server while its work runs", async () => {
  const opened = await openClient({ grace: GRACE_MS_DEFAULT });
  await using lock = await grantedLock(opened, "a");
  opened.clock.stall(GRACE_MS_DEFAULT);
  throws(() => lock.assertHeld(), { name: "LockLostError" });

  await opened.client.close();

  deepEqual(opened.server.received, []);
  ok(opened.server.isClosed);
});
