/**
 * Locks while a host is partitioned from the file server for longer than the NFS lease time.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { nfsLeaseTimingOf } from "../../../../server/store/directory/nfs/nfs_lease.ts";
import { rowsOf } from "./partition_matrix.ts";
import { codeOf, twoHosts } from "./holds.ts";
import { NFS_LEASE_MS, partitionHost, pause, soon } from "./fixture.ts";

const { validMs } = nfsLeaseTimingOf(NFS_LEASE_MS);

Deno.test("[I-1] [I-3] [P-50] a host partitioned beyond the NFS lease time reports its locks lost before another host gets them, and never reacquires them", async () => {
  await using hosts = await twoHosts();
  const { a, b, recorder } = hosts;
  const rows = await rowsOf(hosts);
  await using partition = await partitionHost("a");
  const partitionMs = performance.now();
  for (const row of rows) row.meanwhile();
  const holding = rows.filter(({ state }) => state === "holds" || state === "shares");
  await soon("host A reports all its locks lost", () => holding.every(({ lost }) => lost?.aborted));
  const lostMs = performance.now() - partitionMs;
  equal(await codeOf(a.tryAcquire("new")), "STORE_UNAVAILABLE");
  await Promise.all(rows.map((row) => row.done()));
  const takenMs = Math.min(...holding.map(({ takenMs }) => takenMs)) - partitionMs;
  console.log(
    `long partition: lost after ${lostMs.toFixed(0)} ms, held by the other host after ${
      takenMs.toFixed(0)
    } ms`,
  );
  ok(lostMs <= validMs + 1_000, "the loss is reported within the NFS lease validity");

  await partition.heal();
  const healMs = performance.now();
  await soon("host A grants locks again", async () => (await codeOf(a.tryAcquire("new"))) === "granted");
  console.log(`healed: served again after ${(performance.now() - healMs).toFixed(0)} ms`);
  await Promise.all(rows.map((row) => row.afterLonger()));
  await a.close();
  await b.close();
  deepEqual(recorder.faults(), []);
});

Deno.test("[I-14] the locks of a daemon killed during a partition are freed when the NFS lease expires", async () => {
  await using hosts = await twoHosts();
  const { one, a, b, recorder } = hosts;
  const { lock: { token, signal } } = await recorder.acquire(a, "x");
  const waiting = recorder.acquire(b, "x");
  await pause(300);
  await using partition = await partitionHost("a");
  const partitionMs = performance.now();
  const since = () => (performance.now() - partitionMs).toFixed(0);
  // The process cannot exit until the file server responds, so its clients see no disconnect and must time
  // out.
  one.kill("SIGKILL");
  const gone = new Promise((resolve) => signal.addEventListener("abort", resolve)).then(() => {
    console.log(`killed while cut off: its client gives the lock up after ${since()} ms`);
  });
  const { lock, hold } = await waiting;
  console.log(`killed while cut off: held by the other host after ${since()} ms`);
  ok(lock.token > token);
  await gone;
  await partition.heal();
  await recorder.end(lock, hold);
  deepEqual(recorder.faults(), []);
});
