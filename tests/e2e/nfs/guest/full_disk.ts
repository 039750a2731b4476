/**
 * Locks when the file server's disk is full.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { LockError } from "../../../../client/mod.ts";
import { twoHosts } from "./holds.ts";
import { exportedDirectory, fillDisk, mountOf, NFS_LEASE_MS, pause, serve } from "./fixture.ts";

Deno.test("[I-2] [I-6] a full file server keeps locks and allows releases, but refuses new names until space is freed", async () => {
  await using hosts = await twoHosts();
  const { a, b, recorder } = hosts;
  const held = await recorder.acquire(a, "held");
  const known = await recorder.acquire(a, "known");
  await recorder.end(known.lock, known.hold);
  const next = recorder.acquire(b, "held");
  await pause(300);
  const elsewhere = exportedDirectory();
  await using disk = await fillDisk();
  const fullMs = performance.now();
  for (const client of [a, b]) {
    const refusal = await client.acquire("new", { wait: 1_000 }).then(() => undefined, (error) => error);
    ok(refusal instanceof LockError, `refused: ${refusal}`);
    equal(refusal.code, "STORE_UNAVAILABLE");
    match(refusal.message, /ENOSPC|the disk is full/);
  }
  // A name with an existing file still works, because its record is overwritten in place.
  const again = await recorder.acquire(b, "known");
  ok(again.lock.token > known.lock.token);
  const { code, text } = await serve("host-a", mountOf("a") + elsewhere);
  equal(code, 69, text);
  match(text, /ENOSPC|No space left on device/);
  await pause(fullMs + NFS_LEASE_MS - performance.now());
  equal(await held.lock.verify(), true, "NFS heartbeats need no disk space");
  await recorder.end(held.lock, held.hold);
  const granted = await next;
  ok(granted.lock.token > held.lock.token);

  await disk.free();
  const startMs = performance.now();
  const fresh = await recorder.acquire(a, "new");
  console.log(
    `disk no longer full: a new name is given after ${(performance.now() - startMs).toFixed(0)} ms`,
  );
  for (const { lock, hold } of [again, granted, fresh]) await recorder.end(lock, hold);
  await a.close();
  await b.close();
  deepEqual(recorder.faults(), []);
});
