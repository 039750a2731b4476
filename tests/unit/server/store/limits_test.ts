import { equal, match } from "node:assert/strict";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { EtcdHarness, MemoryHarness, type StoreHarness } from "../../../support/daemon/store_harness.ts";

const STORE_HARNESSES = {
  "a directory": (options = {}) => new MemoryHarness({ ...options, hasLockFiles: true }),
  "etcd": (options = {}) => EtcdHarness.open(options),
};

for (const [what, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-92] the lock quota leaves memory for other clients on ${what}`, async () => {
    // The fixture allows 2,000 locks.
    await using harness = await open();
    const { store } = harness;
    const [ana, ...eves] = ["ana", "eve1", "eve2", "eve3"] as SessionId[];
    for (const id of eves) store.table.openSession(id, undefined, 0, { graceMs: 0, account: "eve" });
    store.table.openSession(ana!, undefined, 0, { graceMs: 0, account: "ana" });
    const lock = (session: SessionId, request: number) => {
      store.table.acquire({ session, request, names: ["x"], mode: "PR", waitMs: 0 }, harness.nowMs);
    };
    for (const id of eves) for (let request = 1; request <= 600; request++) lock(id, request);
    await harness.settle();
    equal(store.table.lockCount, 1_501);
    const refused = harness.effects.filter((effect) => effect.type === "refused");
    match(refused[0]?.message ?? "", /eve has reached its quota \(1501 of 2000, limit: --locks-max/);
    lock(ana!, 1);
    await harness.settle();
    equal(store.table.sessions.get(ana!)?.lockCount, 1);
    equal(store.table.waiterCount, 0);
    store.table.endSession(eves[0]!, harness.nowMs);
    await harness.settle();
    lock(eves[2]!, 601);
    await harness.settle();
    equal(store.table.sessions.get(eves[2]!)?.lockCount, 302);
  });
}

for (const [what, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-92] refused requests do not consume quota on ${what}`, async () => {
    await using harness = await open({ limits: { locksMax: 8, lockFilesMax: 8 } });
    const [store, session] = [harness.storeOf("a"), "a" as SessionId];
    let request = 0;
    const acquire = async (names: string[], more: { waitMs: number; owner?: string }) => {
      store.table.acquire({ session, request: ++request, names, mode: "EX", ...more }, harness.nowMs);
      await harness.settle();
      await harness.at(harness.nowMs + more.waitMs);
      return harness.effects.splice(0).map((effect) => "code" in effect ? effect.code : effect.type).join();
    };
    equal(await acquire(["x"], { waitMs: 0, owner: "o" }), "granted");
    for (let round = 0; round < 10; round++) {
      equal(await acquire(["x", `y${round}`], { waitMs: 0 }), "BUSY");
      equal(await acquire(["x", `y${round}`], { waitMs: 10 }), "TIMEOUT");
      equal(await acquire([..."abcdefgh"], { waitMs: 10 }), "LIMIT");
      equal(await acquire(["x"], { waitMs: 10, owner: "o" }), "DEADLOCK");
      equal(await acquire(["x"], { waitMs: 10 }), "TIMEOUT");
    }
    equal(await acquire([..."abcdef"], { waitMs: 0 }), "granted");
  });
}

Deno.test("[P-91] the lock file quota spans an account's sessions and leaves room for others", async () => {
  // The fixture allows 100 lock files.
  await using harness = STORE_HARNESSES["a directory"]();
  const { store, effects } = harness;
  const [ana, first, second] = ["ana", "eve1", "eve2"] as [SessionId, SessionId, SessionId];
  for (const id of [ana, first, second]) {
    store.table.openSession(id, undefined, 0, { account: id.slice(0, 3) });
  }
  let request = 0;
  const lock = (session: SessionId, name: string) => {
    store.table.acquire({ session, request: ++request, names: [name], mode: "PR", waitMs: 0 }, 0);
    return effects.at(-1)?.type;
  };
  for (let index = 0; index < 50; index++) for (const id of [first, second]) lock(id, `${id}-${index}`);
  equal(store.table.lockCount, 76);
  match(JSON.stringify(effects.at(-1)), /eve has reached its quota \(76 of 100, limit: lockFilesMax/);
  equal(lock(second, "eve1-0"), "granted", "a name that is in use needs no additional file");
  equal(lock(ana, "ana-0"), "granted");
  store.table.endSession(first, 0);
  equal(lock(second, "another"), "granted");
});

/** Gives 32 names ten holders each, with yield notices. Returns a function that waits for all the names. */
async function withYieldingHolders(harness: StoreHarness): Promise<(request: number) => void> {
  const names = Array.from({ length: 32 }, (_, index) => `y${index}`);
  const session = "holder" as SessionId;
  for (let request = 1; request <= 320; request++) {
    const params = { session, request, names: [names[request % 32]!], waitMs: 0, yieldNotice: true };
    harness.storeOf(session).table.acquire({ ...params, mode: "PR" }, 0);
  }
  await harness.settle();
  const wait = { session: "eve" as SessionId, names, mode: "EX", waitMs: Infinity } as const;
  return (request) => harness.storeOf("eve").table.acquire({ ...wait, request }, harness.nowMs);
}

function countYields({ effects }: StoreHarness): number {
  return effects.splice(0).filter(({ type }) => type === "yield").length;
}

for (const [what, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-53] yield notices for earlier waits on other names are not repeated on ${what}`, async () => {
    await using harness = await open();
    await withYieldingHolders(harness);
    const wait = { session: "eve" as SessionId, mode: "EX", waitMs: Infinity } as const;
    for (let index = 0; index < 32; index++) {
      harness.storeOf("eve").table.acquire({ ...wait, request: 1 + index, names: [`y${index}`] }, 0);
      await harness.settle();
      for (let turn = 0; turn < 10; turn++) harness.tick();
    }
    equal(countYields(harness), 320);
  });
}

Deno.test("[P-53] path lock holders get no yield notices for other paths", async () => {
  await using harness = STORE_HARNESSES["a directory"]({ limits: { lockFilesMax: 1_000 } });
  for (const session of ["holder", "waiter"] as SessionId[]) {
    for (let request = 1; request <= 100; request++) {
      const paths = [`src/${request}`];
      const params = {
        session,
        request,
        paths,
        names: namesOfPaths(paths),
        waitMs: Infinity,
        yieldNotice: true,
      };
      harness.storeOf(session).table.acquire({ ...params, mode: "EX" }, 0);
      harness.tick();
    }
  }
  equal(countYields(harness), 100);
});
