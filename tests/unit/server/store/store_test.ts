// What the store adds to the lock table: fencing tokens, lock files and the journal.
import { deepEqual, equal, ok } from "node:assert/strict";
import { LOCK_TO_END, LOCK_WRITE } from "../../../../ffi/file_calls.ts";
import { LocalLockFiles } from "../../../../server/store/directory/lock_files/lock_files.ts";
import { isEntry, type JournalRecord, type SavedRequest } from "../../../../server/store/journal/records.ts";
import { LIBC, StoreFixture } from "../../../support/daemon/store_fixture.ts";
import { inertPersistence, MemoryHarness } from "../../../support/daemon/store_harness.ts";
import { StoreClient } from "./store_client.ts";

Deno.test("a grant that fails for lack of a token leaves the lock file to other programs", async () => {
  const persistence = inertPersistence({ code: "STORE_UNAVAILABLE", message: "The disk is full." });
  await using harness = new MemoryHarness({ hasLockFiles: true, persistence });
  await harness.store.restoreAll(() => Promise.resolve());
  const client = new StoreClient(harness, "ana");

  const request = client.acquire(["x"]);

  equal(client.outcomeOf(request), "STORE_UNAVAILABLE");
  const descriptor = LIBC.open(`${harness.directory}/x.lck`, "existing");
  ok(descriptor >= 0);
  const result = LIBC.tryLock(descriptor, LOCK_WRITE, 0, LOCK_TO_END);
  LIBC.close(descriptor);
  equal(result, 0);
});

Deno.test("[I-6] a program that has a lock file during part of a restore revokes only the earlier holders", async () => {
  using fixture = new StoreFixture();
  const session = { id: "reader", graceMs: 30_000 };
  const first = await fixture.restart();
  const earlier = [first.grant("x", { mode: "PR", session }), first.grant("x", { mode: "PR", session })];
  first.kill();
  Deno.writeTextFileSync(fixture.path("x.lck"), "");
  const program = LIBC.open(fixture.path("x.lck"), "existing");
  equal(LIBC.tryLock(program, LOCK_WRITE, 0, LOCK_TO_END), 0);
  const { prototype, prototype: { restore } } = LocalLockFiles;
  using _restore = { [Symbol.dispose]: () => void (prototype.restore = restore) };
  // The program finishes between the two locks.
  prototype.restore = function (name, union) {
    restore.call(this, name, union);
    prototype.restore = restore;
    LIBC.close(program);
  };

  const second = await fixture.restart();
  fixture.pass(1);

  deepEqual(earlier.filter((lock) => second.holds(lock)), []);
  const later = second.grant("x", { session: { id: "writer" } });
  equal(second.verify(later), later.token);
});

Deno.test("the journal saves options that are zero or empty", async () => {
  const records: JournalRecord[] = [];
  await using harness = new MemoryHarness({ persistence: inertPersistence(1, records) });
  await harness.store.restoreAll(() => Promise.resolve());
  const options = { waitMs: 0, owner: "", priority: 0 };

  const lock = new StoreClient(harness, "ana", { graceMs: 1_000 }).acquire(["x"], options);
  harness.store.commit();

  const saved = records.filter(isEntry).find(([, id]) => id === lock)![2] as SavedRequest;
  deepEqual(saved.command, { names: ["x"], mode: "EX", ...options });
});

Deno.test("[I-22] a renewal that shortens a TTL is as durable as the longer TTL that it replaces", async () => {
  const protectedMs: number[] = [];
  const persistence = { ...inertPersistence(), protect: (graceMs: number) => void protectedMs.push(graceMs) };
  await using harness = new MemoryHarness({ persistence });
  await harness.store.restoreAll(() => Promise.resolve());
  const client = new StoreClient(harness, "ana", { graceMs: 3_600_000, isConnectionless: true });
  const lock = client.acquire(["x"], { ttlMs: 600_000 });
  protectedMs.length = 0;

  client.renew(lock, 30_000);

  deepEqual(protectedMs, [600_000, 30_000]);
});
