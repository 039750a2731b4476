/**
 * Locks while a host is partitioned from the file server for longer than the lease time.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { leaseValidityOf } from "../../../../server/store/directory/nfs/lease_validity.ts";
import { rowsOf } from "./partition_matrix.ts";
import { codeOf, twoHosts } from "./holds.ts";
import { LEASE_MS, partitionHost, pause, soon } from "./fixture.ts";

const { validMs } = leaseValidityOf(LEASE_MS);

Deno.test("[I-1] [I-3] [P-50] a host partitioned beyond the lease time reports its locks lost before another host gets them, and never reacquires them", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  const rows = await rowsOf(hosts);
  await using cut = await partitionHost("a");
  const cutMs = performance.now();
  for (const row of rows) row.meanwhile();
  const holding = rows.filter(({ here }) => here === "holds" || here === "shares");
  await soon("the loss of all that a held", () => holding.every(({ lost }) => lost?.aborted));
  const lostMs = performance.now() - cutMs;
  equal(await codeOf(a.tryAcquire("new")), "STORE_UNAVAILABLE");
  await Promise.all(rows.map((row) => row.done()));
  const takenMs = Math.min(...holding.map(({ takenMs }) => takenMs)) - cutMs;
  console.log(
    `cut for long: lost after ${lostMs.toFixed(0)} ms, held by the other host after ${takenMs.toFixed(0)} ms`,
  );
  ok(lostMs <= validMs + 1_000, "at the latest when the last proof is worth nothing any more");

  await cut.heal();
  const healMs = performance.now();
  await soon("a is served again", async () => (await codeOf(a.tryAcquire("new"))) === "granted");
  console.log(`healed: served again after ${(performance.now() - healMs).toFixed(0)} ms`);
  await Promise.all(rows.map((row) => row.afterLonger()));
  await a.close();
  await b.close();
  deepEqual(beliefs.faults(), []);
});

Deno.test("[I-14] the locks of a daemon killed during a partition are freed when the lease expires", async () => {
  await using hosts = await twoHosts();
  const { one, a, b, beliefs } = hosts;
  const { lock: { token, signal } } = await beliefs.acquire(a, "x");
  const waiting = beliefs.acquire(b, "x");
  await pause(300);
  await using cut = await partitionHost("a");
  const cutMs = performance.now();
  const since = () => (performance.now() - cutMs).toFixed(0);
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
  await cut.heal();
  await beliefs.end(lock, hold);
  deepEqual(beliefs.faults(), []);
});
