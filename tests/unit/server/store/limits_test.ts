import { deepEqual, equal, match } from "node:assert/strict";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import type { SessionId } from "../../../../server/store/store.ts";
import { type FixtureDaemon, StoreFixture } from "../../../support/store_fixture.ts";
import { DirectoryStage, EtcdStage, type StoreStage } from "../../../support/store_stage.ts";

const STAGES = {
  "a directory": (options = {}) => new DirectoryStage(options),
  "etcd": (options = {}) => EtcdStage.open(options),
};

for (const [what, open] of Object.entries(STAGES)) {
  Deno.test(`[P-92] the lock quota leaves memory for other clients on ${what}`, async () => {
    // The fixture allows 2,000 locks.
    await using stage = await open();
    const [store] = stage.stores;
    const [ana, ...eves] = ["ana", "eve1", "eve2", "eve3"] as SessionId[];
    for (const id of eves) store?.openSession(id, undefined, 0, { graceMs: 0, account: "eve" });
    store?.openSession(ana!, undefined, 0, { graceMs: 0, account: "ana" });
    const lock = (session: SessionId, request: number) => {
      store?.acquire({ session, request, names: ["x"], mode: "PR", waitMs: 0 }, stage.nowMs);
    };
    for (const id of eves) for (let request = 1; request <= 600; request++) lock(id, request);
    await stage.settle();
    equal(store?.lockCount, 1_501);
    const refused = stage.effects.filter((effect) => effect.type === "refused");
    match(refused[0]?.message ?? "", /eve has reached its quota \(1501 of 2000, limit: locksMax/);
    lock(ana!, 1);
    await stage.settle();
    deepEqual(store?.countsOf(ana!), { locks: 1, waits: 0 });
    void store?.endSession(eves[0]!, stage.nowMs);
    await stage.settle();
    lock(eves[2]!, 601);
    await stage.settle();
    equal(store?.countsOf(eves[2]!).locks, 302);
  });
}

for (const [what, open] of Object.entries(STAGES)) {
  for (const [kind, eves, anas] of [["name", "x", "x"], ["directory", "repo/eve", "repo/ana"]] as const) {
    Deno.test(`[P-93] the queue quota of a ${kind} leaves room for other clients on ${what}`, async () => {
      // The fixture allows 1,000 waiters per queue.
      await using stage = await open({ limits: { locksMax: 10_000 } });
      const [store] = stage.stores;
      const [ana, ...others] = ["ana", "eve1", "eve2", "eve3", "eve4"] as SessionId[];
      for (const id of others) store?.openSession(id, undefined, 0, { graceMs: 0, account: "eve" });
      store?.openSession(ana!, undefined, 0, { graceMs: 0, account: "ana" });
      const lock = (session: SessionId, request: number, name: string) => {
        const wanted = kind === "name" ? { names: [name] } : { names: namesOfPaths([name]), paths: [name] };
        store?.acquire({ session, request, ...wanted, mode: "EX", waitMs: Infinity }, stage.nowMs);
      };
      lock(ana!, 1, anas);
      for (let request = 1; request <= 260; request++) {
        for (const id of others) lock(id, request, eves);
        await stage.settle();
      }
      lock(ana!, 2, anas);
      await stage.settle();
      deepEqual(store?.countsOf(ana!), { locks: 1, waits: 1 });
      const refused = stage.effects.find((effect) => effect.type === "refused");
      equal(refused?.code, "QUEUE_FULL");
      match(refused.message, /eve has reached its quota \(75\d of 1000, limit: --queue-length-max/);
    });
  }
}

const ON_NFS = (options = {}) => new DirectoryStage({ over: "nfs", ...options });

for (const [what, open] of Object.entries({ ...STAGES, "NFS": ON_NFS })) {
  Deno.test(`[P-92] refused requests do not consume quota on ${what}`, async () => {
    await using stage = await open({ limits: { locksMax: 8, lockFilesMax: 8, waitersPerSessionMax: 1 } });
    const [store, session] = [stage.home("a"), "a" as SessionId];
    let request = 0;
    const ask = async (names: string[], more: { waitMs: number; owner?: string }) => {
      store.acquire({ session, request: ++request, names, mode: "EX", ...more }, stage.nowMs);
      await stage.settle();
      await stage.at(stage.nowMs + more.waitMs);
      return stage.effects.splice(0).map((effect) => "code" in effect ? effect.code : effect.type).join();
    };
    equal(await ask(["x"], { waitMs: 0, owner: "o" }), "granted");
    for (let round = 0; round < 10; round++) {
      equal(await ask(["x", `y${round}`], { waitMs: 0 }), "BUSY");
      equal(await ask(["x", `y${round}`], { waitMs: 10 }), "LIMIT");
      equal(await ask(["x"], { waitMs: 10, owner: "o" }), "DEADLOCK");
      equal(await ask(["x"], { waitMs: 10 }), "TIMEOUT");
    }
    equal(await ask([..."abcdef"], { waitMs: 0 }), "granted");
  });
}

/** Gives 32 names ten holders each, with yield notices. Returns a function that waits for all the names. */
async function withYieldingHolders(stage: StoreStage): Promise<(request: number) => void> {
  const names = Array.from({ length: 32 }, (_, index) => `y${index}`);
  const session = "holder" as SessionId;
  for (let request = 1; request <= 320; request++) {
    const wanted = { session, request, names: [names[request % 32]!], waitMs: 0, yieldNotice: true };
    stage.home(session).acquire({ ...wanted, mode: "PR" }, 0);
  }
  await stage.settle();
  const wait = { session: "eve" as SessionId, names, mode: "EX", waitMs: Infinity } as const;
  return (request) => stage.home("eve").acquire({ ...wait, request }, stage.nowMs);
}

function countYields({ effects }: StoreStage): number {
  return effects.splice(0).filter(({ type }) => type === "yield").length;
}

for (const [what, open] of Object.entries(STAGES)) {
  Deno.test(`[P-53] yield notices for earlier waits on other names are not repeated on ${what}`, async () => {
    await using stage = await open();
    await withYieldingHolders(stage);
    const wait = { session: "eve" as SessionId, mode: "EX", waitMs: Infinity } as const;
    for (let index = 0; index < 32; index++) {
      stage.home("eve").acquire({ ...wait, request: 1 + index, names: [`y${index}`] }, 0);
      await stage.settle();
      for (let turn = 0; turn < 10; turn++) stage.tick();
    }
    equal(countYields(stage), 320);
  });
}

Deno.test("[P-53] path lock holders get no yield notices for other paths", async () => {
  await using stage = STAGES["a directory"]({ limits: { lockFilesMax: 1_000 } });
  for (const session of ["holder", "waiter"] as SessionId[]) {
    for (let request = 1; request <= 100; request++) {
      const paths = [`src/${request}`];
      const wanted = {
        session,
        request,
        paths,
        names: namesOfPaths(paths),
        waitMs: Infinity,
        yieldNotice: true,
      };
      stage.home(session).acquire({ ...wanted, mode: "EX" }, 0);
      stage.tick();
    }
  }
  equal(countYields(stage), 100);
});

const YIELDING = { terms: { yieldNotice: true } };

function yieldedLocks({ effects }: FixtureDaemon): number[] {
  return effects.flatMap((effect) => effect.type === "yield" ? [effect.lock] : []);
}

Deno.test("[P-53] a holder gets another yield notice when a remote wait becomes stronger", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "PW", YIELDING);
  one.grant(2, "CR", YIELDING);
  other.wait(1, "PR");
  other.wait(2, "EX");
  fixture.until(() => yieldedLocks(one).length > 0, 1_000);
  // This request blocks nobody, so no notice is repeated.
  one.grant(3, "NL", YIELDING);
  fixture.pass(1_000);
  one.release(1);
  fixture.until(() => other.holds(1), 1_000);
  other.release(1);
  fixture.pass(3_000);
  deepEqual(yieldedLocks(one), [1, 2]);
});

Deno.test("[P-53] a new holder gets a yield notice for a remote wait, even if the previous holder got one", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  for (const lock of [1, 2]) {
    one.acquire(lock, "EX", { ...YIELDING, waitMs: Infinity });
    fixture.until(() => one.holds(lock), 1_000);
    other.wait(lock, "EX");
    fixture.until(() => yieldedLocks(one).includes(lock), 1_000);
    one.release(lock);
    fixture.until(() => other.holds(lock), 1_000);
    other.release(lock);
  }
});
