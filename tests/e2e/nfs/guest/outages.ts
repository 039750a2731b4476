/**
 * Locks during short file server outages: a partition, a server restart, or both.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { nfsLeaseTimingOf } from "../../../../server/store/directory/nfs/nfs_lease.ts";
import { LinePeer } from "../../../conformance/scenario.ts";
import { rowsOf } from "./partition_matrix.ts";
import { codeOf, twoHosts } from "./holds.ts";
import { exportedDirectory, NFS_LEASE_MS, partitionHost, pause, run, soon, startOn } from "./fixture.ts";

Deno.test("[I-1] [I-6] [I-14] a partition shorter than the validity period loses no lock or wait", async () => {
  await using hosts = await twoHosts();
  const { a, b, recorder } = hosts;
  // The longer partition blocks a heartbeat of every kernel lock.
  for (const partitionMs of [1_000, 1.4 * nfsLeaseTimingOf(NFS_LEASE_MS).heartbeatIntervalMs]) {
    const rows = await rowsOf(hosts);
    await using partition = await partitionHost("a");
    for (const row of rows) row.meanwhile();
    const hangs = codeOf(a.acquire(`new-${partitionMs}`));
    await pause(partitionMs);
    await partition.heal();
    const healMs = performance.now();
    equal(await hangs, "granted", "the pending request is granted after the partition");
    console.log(
      `partition of ${partitionMs} ms: granted ${(performance.now() - healMs).toFixed(0)} ms after the heal`,
    );
    await Promise.all(rows.map((row) => row.afterShorter()));
  }
  await a.close();
  await b.close();
  deepEqual(recorder.faults(), []);
});

Deno.test("[T-15] an ON after a TRY that is stalled on the file server waits without blocking on itself", async () => {
  await using daemon = await startOn("a", exportedDirectory());
  using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
  await peer.send(peer.encode("ON first 60000 n0"), "whole");
  match(await peer.receive() ?? "", /^GIVE n0 /);
  await using partition = await partitionHost("a");
  await peer.send(peer.encode("TRY a 60000 n1\nON a 60000 n2"), "whole");
  match(await peer.receive() ?? "", /^ERR n1 STORE_UNAVAILABLE /);
  await partition.heal();
  match(await peer.receive() ?? "", /^GIVE n2 /);
});

Deno.test("[I-1] [I-6] a quick file server restart loses no lock and allows no conflicting grant", async () => {
  await using hosts = await twoHosts();
  const { a, b, recorder } = hosts;
  const [ofA, ofB] = [await recorder.acquire(a, "a"), await recorder.acquire(b, "b")];
  const crossed = [recorder.acquire(b, "a"), recorder.acquire(a, "b")];
  await pause(500);
  const stopMs = performance.now();
  await run("nfs-server", "stop");
  await pause(1_000);
  await run("nfs-server", "start");
  await soon(
    "host B grants locks again",
    () => b.acquire("new", { wait: 500 }).then(() => true, () => false),
  );
  console.log(
    `restart with both hosts connected: not served for ${(performance.now() - stopMs).toFixed(0)} ms`,
  );
  await pause(NFS_LEASE_MS);
  for (const { lock } of [ofA, ofB]) {
    lock.signal.throwIfAborted();
    equal(await lock.verify(), true);
  }
  for (const { lock, hold } of [ofA, ofB]) await recorder.end(lock, hold);
  for (const { lock, hold } of await Promise.all(crossed)) await recorder.end(lock, hold);
  deepEqual(recorder.faults(), []);
});

Deno.test("[I-1] [P-50] a file server restarted during a partition regrants locks only after the isolated host reports them lost", async () => {
  await using hosts = await twoHosts();
  const { a, b, recorder } = hosts;
  const held = await recorder.acquire(a, "x");
  const kept = await recorder.acquire(b, "y");
  const waiting = recorder.acquire(b, "x");
  await pause(500);
  await using partition = await partitionHost("a");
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
  await partition.heal();
  await soon(
    "host A grants locks again",
    () => a.tryAcquire("new").then((granted) => granted !== null, () => false),
  );
  equal(await a.tryAcquire("x"), null);
  // The connected host keeps its lock.
  kept.lock.signal.throwIfAborted();
  await recorder.end(lock, hold);
  await recorder.end(kept.lock, kept.hold);
  const again = await recorder.acquire(a, "x");
  await recorder.end(again.lock, again.hold);
  deepEqual(recorder.faults(), []);
});
