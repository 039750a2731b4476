/**
 * Locks during short file server outages: a partition, a server restart, or both.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { leaseValidityOf } from "../../../../server/store/directory/nfs/lease_validity.ts";
import { LinePeer } from "../../../conformance/scenario.ts";
import { rowsOf } from "./partition_matrix.ts";
import { codeOf, twoHosts } from "./holds.ts";
import { exportedDirectory, LEASE_MS, partitionHost, pause, run, soon, startOn } from "./fixture.ts";

Deno.test("[I-1] [I-6] [I-14] a partition shorter than the lease validity loses no lock or wait", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  // The longer partition blocks a heartbeat of every claim.
  for (const cutMs of [1_000, 1.4 * leaseValidityOf(LEASE_MS).heartbeatIntervalMs]) {
    const rows = await rowsOf(hosts);
    await using cut = await partitionHost("a");
    for (const row of rows) row.meanwhile();
    const hangs = codeOf(a.acquire(`new-${cutMs}`));
    await pause(cutMs);
    await cut.heal();
    const healMs = performance.now();
    equal(await hangs, "granted", "what waited is granted when the server is back");
    console.log(`cut of ${cutMs} ms: answered ${(performance.now() - healMs).toFixed(0)} ms after the heal`);
    await Promise.all(rows.map((row) => row.afterShorter()));
  }
  await a.close();
  await b.close();
  deepEqual(beliefs.faults(), []);
});

Deno.test("[T-15] an ON after a TRY that is stalled on the file server waits without blocking on itself", async () => {
  await using daemon = await startOn("a", exportedDirectory());
  using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
  await peer.say(peer.encode("ON first 60000 n0"), "whole");
  match(await peer.hear() ?? "", /^GIVE n0 /);
  await using cut = await partitionHost("a");
  await peer.say(peer.encode("TRY a 60000 n1\nON a 60000 n2"), "whole");
  match(await peer.hear() ?? "", /^ERR n1 STORE_UNAVAILABLE /);
  await cut.heal();
  match(await peer.hear() ?? "", /^GIVE n2 /);
});

Deno.test("[I-1] [I-6] a quick file server restart loses no lock and allows no conflicting grant", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  const [ofA, ofB] = [await beliefs.acquire(a, "a"), await beliefs.acquire(b, "b")];
  const crossed = [beliefs.acquire(b, "a"), beliefs.acquire(a, "b")];
  await pause(500);
  const stopMs = performance.now();
  await run("nfs-server", "stop");
  await pause(1_000);
  await run("nfs-server", "start");
  await soon("b is served again", () => b.acquire("new", { wait: 500 }).then(() => true, () => false));
  console.log(`restart with both there: not served for ${(performance.now() - stopMs).toFixed(0)} ms`);
  await pause(LEASE_MS);
  for (const { lock } of [ofA, ofB]) {
    lock.signal.throwIfAborted();
    equal(await lock.verify(), true);
  }
  for (const { lock, hold } of [ofA, ofB]) await beliefs.end(lock, hold);
  for (const { lock, hold } of await Promise.all(crossed)) await beliefs.end(lock, hold);
  deepEqual(beliefs.faults(), []);
});

Deno.test("[I-1] [P-50] a file server restarted during a partition regrants locks only after the isolated host reports them lost", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  const held = await beliefs.acquire(a, "x");
  const kept = await beliefs.acquire(b, "y");
  const waiting = beliefs.acquire(b, "x");
  await pause(500);
  await using cut = await partitionHost("a");
  await run("nfs-server", "stop");
  await run("nfs-server", "start");
  const startMs = performance.now();
  const { lock, hold } = await waiting;
  const takenMs = performance.now() - startMs;
  ok(held.lock.signal.aborted);
  console.log(
    `restart with one cut off: lost after ${
      (held.hold.toMs - startMs).toFixed(0)
    } ms, held by the other host after ${takenMs.toFixed(0)} ms`,
  );
  ok(lock.token > held.lock.token);
  await cut.heal();
  await soon("a is served again", () => a.tryAcquire("new").then((got) => got !== null, () => false));
  equal(await a.tryAcquire("x"), null);
  // The connected host keeps its lock.
  kept.lock.signal.throwIfAborted();
  await beliefs.end(lock, hold);
  await beliefs.end(kept.lock, kept.hold);
  const again = await beliefs.acquire(a, "x");
  await beliefs.end(again.lock, again.hold);
  deepEqual(beliefs.faults(), []);
});
