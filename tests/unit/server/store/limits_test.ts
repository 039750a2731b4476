// Quotas for locks and lock files, and the number of yield notices.
import { equal, match } from "node:assert/strict";
import type { Acquire } from "../../../../server/lock/commands.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { Values } from "../../../../server/store/values.ts";
import { KvHarness, MemoryHarness, type StoreHarness } from "../../../support/daemon/store_harness.ts";
import { StoreClient } from "./store_client.ts";

const STORE_HARNESSES = {
  "a directory": (options = {}) => new MemoryHarness({ ...options, hasLockFiles: true }),
  "etcd": (options = {}) => KvHarness.open(options),
};

const TRY_SHARED = { mode: "PR", waitMs: 0 } as const;

function refusalMessages({ effects }: StoreHarness): string[] {
  return effects.filter((effect) => effect.type === "refused").map(({ message }) => message);
}

function countYields({ effects }: StoreHarness): number {
  return effects.filter(({ type }) => type === "yield").length;
}

for (const [store, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-92] the lock quota leaves memory for other clients on ${store}`, async () => {
    await using harness = await open({ limits: { locksMax: 2_000 } });
    const ana = new StoreClient(harness, "ana");
    const firstEve = new StoreClient(harness, "eve");
    const secondEve = new StoreClient(harness, "eve");
    const lastEve = new StoreClient(harness, "eve");
    for (const eve of [firstEve, secondEve, lastEve]) {
      for (let count = 0; count < 600; count++) eve.acquire(["x"], TRY_SHARED);
    }
    await harness.settle();
    equal(harness.store.table.lockCount, 1_501);
    match(
      refusalMessages(harness)[0]!,
      /eve has reached its quota \(1501 of 2000, limit: --locks-max, .* memory/,
    );

    ana.acquire(["x"], TRY_SHARED);
    await harness.settle();
    equal(ana.locks.lockCount, 1);
    equal(ana.locks.waiterCount, 0);

    firstEve.end();
    await harness.settle();
    lastEve.acquire(["x"], TRY_SHARED);
    await harness.settle();
    equal(lastEve.locks.lockCount, 302);
  });

  Deno.test(`[P-92] refused requests do not consume quota on ${store}`, async () => {
    await using harness = await open({ limits: { locksMax: 8, lockFilesMax: 8 } });
    const client = new StoreClient(harness, "ana");
    const outcomeOfAcquire = async (names: string[], options: Pick<Acquire, "waitMs" | "owner">) => {
      const request = client.acquire(names, options);
      await harness.settle();
      await harness.at(harness.nowMs + options.waitMs);
      return client.outcomeOf(request);
    };
    equal(await outcomeOfAcquire(["x"], { waitMs: 0, owner: "o" }), "granted");

    for (let round = 0; round < 10; round++) {
      equal(await outcomeOfAcquire(["x", `y${round}`], { waitMs: 0 }), "BUSY");
      equal(await outcomeOfAcquire(["x", `y${round}`], { waitMs: 10 }), "TIMEOUT");
      equal(await outcomeOfAcquire([..."abcdefgh"], { waitMs: 10 }), "LIMIT");
      equal(await outcomeOfAcquire(["x"], { waitMs: 10, owner: "o" }), "DEADLOCK");
      equal(await outcomeOfAcquire(["x"], { waitMs: 10 }), "TIMEOUT");
    }

    equal(await outcomeOfAcquire([..."abcdef"], { waitMs: 0 }), "granted");
  });

  Deno.test(`[P-53] yield notices for earlier waits on other names are not repeated on ${store}`, async () => {
    await using harness = await open();
    const holder = new StoreClient(harness, "holder");
    const waiter = new StoreClient(harness, "waiter");
    const names = Array.from({ length: 32 }, (_, index) => `y${index}`);
    for (const name of names) {
      for (let count = 0; count < 10; count++) holder.acquire([name], { ...TRY_SHARED, yieldNotice: true });
    }
    await harness.settle();

    for (const name of names) {
      waiter.acquire([name]);
      await harness.settle();
      for (let count = 0; count < 10; count++) harness.tick();
    }

    equal(countYields(harness), 320);
  });
}

Deno.test("[P-91] the lock file quota spans an account's sessions and leaves room for others", async () => {
  await using harness = new MemoryHarness({ hasLockFiles: true, limits: { lockFilesMax: 100 } });
  const ana = new StoreClient(harness, "ana");
  const firstEve = new StoreClient(harness, "eve");
  const secondEve = new StoreClient(harness, "eve");
  for (let index = 0; index < 50; index++) {
    firstEve.acquire([`first-${index}`], TRY_SHARED);
    secondEve.acquire([`second-${index}`], TRY_SHARED);
  }
  equal(harness.store.table.lockCount, 76);
  match(
    refusalMessages(harness).at(-1)!,
    /eve has reached its quota \(76 of 100, limit: lockFilesMax.*ulimit -Hn/,
  );

  const nameInUse = secondEve.acquire(["first-0"], TRY_SHARED);
  equal(secondEve.outcomeOf(nameInUse), "granted", "a name that is in use needs no additional file");
  const otherAccount = ana.acquire(["ana"], TRY_SHARED);
  equal(ana.outcomeOf(otherAccount), "granted");
  firstEve.end();
  const withinQuota = secondEve.acquire(["another"], TRY_SHARED);
  equal(secondEve.outcomeOf(withinQuota), "granted");
});

Deno.test("[P-53] path lock holders get no yield notices for other paths", async () => {
  await using harness = new MemoryHarness({ hasLockFiles: true, limits: { lockFilesMax: 1_000 } });
  const holder = new StoreClient(harness, "holder");
  const waiter = new StoreClient(harness, "waiter");

  for (const client of [holder, waiter]) {
    for (let index = 0; index < 100; index++) {
      const paths = [`src/${index}`];
      client.acquire(namesOfPaths(paths), { paths, yieldNotice: true });
      harness.tick();
    }
  }

  equal(countYields(harness), 100);
});

Deno.test("[P-146] the limit on the number of values names its option", () => {
  const values = new Values(new Map(), { locksMax: 0 });
  match(values.set("a", "text", "eve")!.message, /--locks-max, by default based on memory/);
});
