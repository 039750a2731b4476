import { deepEqual, equal, match } from "node:assert/strict";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import type { SessionId } from "../../../../server/store/store.ts";
import { type BenchDaemon, StoreBench } from "../../../support/store_bench.ts";
import { DirectoryStage, FakeEtcdStage, type StoreStage } from "../../../support/store_stage.ts";

const STAGES = {
  "a directory": (options = {}) => new DirectoryStage(options),
  "etcd": (options = {}) => new FakeEtcdStage({ daemons: 1, ...options }),
};

for (const [what, open] of Object.entries(STAGES)) {
  Deno.test(`[P-92] one client cannot fill the memory of a daemon on ${what}: another one finds room for its locks`, async () => {
    // The stage has room for 2,000.
    await using stage = open();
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
    match(refused[0]?.message ?? "", /eve has 1501 of 2000, which is its share of locksMax/);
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
    Deno.test(`[P-93] one client cannot fill the queue of a ${kind} on ${what}: another one may wait`, async () => {
      // A queue of the stage has room for 1,000.
      await using stage = open({ limits: { locksMax: 10_000 } });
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
      match(refused.message, /eve has 75\d of 1000, which is its share of queueLengthMax/);
    });
  }
}

const ON_NFS = (options = {}) => new DirectoryStage({ over: "nfs", ...options });

for (const [what, open] of Object.entries({ ...STAGES, "NFS": ON_NFS })) {
  Deno.test(`[P-92] what was refused on ${what} counts for no limit, however often`, async () => {
    await using stage = open({ limits: { locksMax: 8, lockFilesMax: 8, waitersPerSessionMax: 1 } });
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

for (const [what, open] of Object.entries({ ...STAGES, "NFS": ON_NFS })) {
  Deno.test(`[P-86] [I-17] a wait and a lock on ${what} end before most of another client's overdue waits`, async () => {
    await using stage = open();
    const store = stage.stores[0]!;
    const [ana, eve] = ["ana", "eve"] as [SessionId, SessionId];
    for (const id of [ana, eve]) store.openSession(id, undefined, 0, { graceMs: 0, account: id });
    const startMs = stage.nowMs;
    const lock = (session: SessionId, request: number, name: string, more = {}) =>
      store.acquire({ session, request, names: [name], mode: "EX", waitMs: 100, ...more }, stage.nowMs);
    lock(ana, 1, "x");
    lock(ana, 2, "y", { ttlMs: 150 });
    await stage.settle();
    for (let request = 1; request <= 600; request++) lock(eve, request, "x");
    lock(ana, 3, "x", { waitMs: 150 });
    await stage.settle();
    stage.effects.length = 0;
    for (let turn = 0; turn < 20; turn++) await stage.at(startMs + 200);
    const ends = stage.effects.filter((effect) => effect.type === "refused" || effect.type === "lost");
    equal(ends.length, 602);
    const early = ends.slice(0, 300).filter(({ session }) => session === ana);
    deepEqual(early.map((end) => "code" in end ? end.code : end.reason).sort(), ["TIMEOUT", "expired"]);
  });
}

for (const over of ["local", "nfs"] as const) {
  Deno.test(`[P-86] a name of another daemon is tried before most of another client's, and few in a turn (${over})`, () => {
    using bench = new StoreBench();
    const [here, there] = [bench.daemon({ over }), bench.daemon({ over })];
    for (let id = 1; id <= 401; id++) there.grant(id, "EX", { name: `n${id}` });
    for (let id = 1; id <= 400; id++) here.wait(id, "EX", { name: `n${id}`, session: "eve", account: "eve" });
    bench.nowMs += 100;
    // Without a turn, in which the others would be tried.
    const ana = "ana" as SessionId;
    here.store.openSession(ana, undefined, 0, { account: ana });
    here.store.acquire(
      { session: ana, request: 1, names: ["n401"], mode: "EX", waitMs: Infinity },
      bench.nowMs,
    );
    while (here.courier?.work()) here.store.tick(bench.nowMs);
    const tried: string[] = [];
    here.store.retry = (name) => void tried.push(name);
    bench.nowMs += 100;
    for (let turn = 0; turn < 2; turn++) {
      here.timers.run(bench.nowMs);
      here.store.tick(bench.nowMs);
    }
    deepEqual([tried.includes("n401"), tried.length < 200], [true, true]);
  });
}

/** Lets ten holders on each of 32 names want to know who waits. Returns what begins a wait for all names. */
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
  Deno.test(`[P-53] [P-86] a crowd of holders over many names is told once of many waits on ${what}`, async () => {
    await using stage = open();
    const wait = await withYieldingHolders(stage);
    [1, 2, 3].forEach(wait);
    await stage.settle();
    for (let turn = 0; turn < 10; turn++) stage.tick();
    equal(countYields(stage), 90 + 320, "the first ones at once, and then all");
  });

  Deno.test(`[P-53] a crowd of holders is not told again of earlier waits for other names on ${what}`, async () => {
    await using stage = open();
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

Deno.test("[P-53] [P-86] telling crowds of holders takes a quarter of a daemon's time on etcd at most", async () => {
  let yieldMs = 0;
  await using stage: StoreStage = new FakeEtcdStage({
    daemons: 2,
    deliver: ({ type }) => stage.nowMs += type === "yield" ? yieldMs : 0,
  });
  const wait = await withYieldingHolders(stage);
  // The first holders are told at once.
  wait(1);
  const told = [];
  for (const ms of [0, 49, 50]) {
    yieldMs = 0;
    wait(2 + ms);
    await stage.settle();
    stage.effects = [];
    // 12.5 ms for the hundred of a turn.
    yieldMs = 1 / 8;
    await stage.at(ms);
    told.push(countYields(stage));
  }
  deepEqual(told, [100, 0, 100]);
});

Deno.test("[P-53] a crowd of holders of paths is not told of waits for other paths", async () => {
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

Deno.test("[P-53] [P-86] a crowd of holders is told in turns of a wait at another daemon of the directory", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  for (let lock = 1; lock <= 200; lock++) one.grant(lock, "PR", { terms: { yieldNotice: true } });
  const told = () => one.effects.filter(({ type }) => type === "yield").length;
  other.wait(1, "EX");
  bench.until(() => told() > 0, 1_000);
  equal(told(), 100);
  bench.pass(1_000);
  equal(told(), 200);
});

const YIELDING = { terms: { yieldNotice: true } };

function yieldedLocks({ effects }: BenchDaemon): number[] {
  return effects.flatMap((effect) => effect.type === "yield" ? [effect.lock] : []);
}

Deno.test("[P-53] a holder is told of a stronger wait that follows a weaker one at another daemon", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "PW", YIELDING);
  one.grant(2, "CR", YIELDING);
  other.wait(1, "PR");
  other.wait(2, "EX");
  bench.until(() => yieldedLocks(one).length > 0, 1_000);
  // It is in nobody's way, so nobody is told again.
  one.grant(3, "NL", YIELDING);
  bench.pass(1_000);
  one.release(1);
  bench.until(() => other.holds(1), 1_000);
  other.release(1);
  bench.pass(3_000);
  deepEqual(yieldedLocks(one), [1, 2]);
});

Deno.test("[P-53] a new holder is told of a wait at another daemon, though the last one was told of one", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  for (const lock of [1, 2]) {
    one.acquire(lock, "EX", { ...YIELDING, waitMs: Infinity });
    bench.until(() => one.holds(lock), 1_000);
    other.wait(lock, "EX");
    bench.until(() => yieldedLocks(one).includes(lock), 1_000);
    one.release(lock);
    bench.until(() => other.holds(lock), 1_000);
    other.release(lock);
  }
});

Deno.test("[P-53] a wait at another daemon that has ended before the turn of its name is told to nobody", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  const holding = { session: "s" as SessionId, mode: "PR", waitMs: 0, yieldNotice: true } as const;
  one.grant(1, "PR", YIELDING);
  for (let request = 2; request <= 4_100; request++) {
    one.store.acquire({ ...holding, request, names: [request <= 4_000 ? "x" : "z"] }, bench.nowMs);
  }
  one.work();
  other.wait(1, "EX");
  other.wait(2, "EX", { name: "z", session: "t" });
  bench.until(() => yieldedLocks(one).length > 0, 1_000);
  other.end("t");
  bench.pass(2_000);
  equal(yieldedLocks(one).length, 4_000);
});
