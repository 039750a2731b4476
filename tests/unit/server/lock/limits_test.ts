// Semaphores under an operator's limit, their yield notices and retry times, and those that can never move.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { LIMITED_NAMES_MAX } from "../../../../client/protocol/limits.ts";
import { HeldSlots } from "../../../../server/lock/held_slots.ts";
import { listNames } from "../../../../server/lock/queries.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import { runScenario, runScenarioOn } from "../../../support/model/lock_scenario.ts";
import { randomFrom } from "../../../support/random.ts";

/** Returns the refusal of a try. */
function refusalOf(fixture: LockFixture, options: object, id = 900) {
  fixture.acquire("c", id, "EX", { waitMs: 0, ...options });
  const effect = fixture.effects.pop();
  ok(effect?.type === "refused", JSON.stringify(effect));
  return effect;
}

Deno.test("[P-207] [I-27] a limit applies to the backlog at once, and takes no slot from a holder (L3)", () => {
  runScenario(`
    a 1 EX slots 3   -> +a1
    a 2 EX slots 3   -> +a2
    a 3 EX slots 3   -> +a3
    b 1 EX slots 3   ->
    b 2 EX slots 3   ->
    b 3 EX slots 3   ->
    b 4 EX slots 3   ->
    limit x 1        ->
    a off 1          -> =a1
    a off 2          -> =a2
    a off 3          -> =a3, +b1
    limit x 0        ->
    b off 1          -> =b1
    limit x 2        -> +b2, +b3
    limit x 9        -> +b4
    c 1 EX slots 3   ->              # a limit never raises the size
    limit x none     ->
    b off 2          -> =b2, +c1`);
});

Deno.test("[P-207] a request above the limit holds up nobody, and has its place when the limit rises", () => {
  runScenario(`
    limit x 2                ->
    a 1 EX slots 8 take 3    ->
    b 1 EX slots 8           -> +b1
    b 2 EX slots 8           -> +b2
    b 3 EX slots 8           ->
    limit x 3                ->
    b off 1                  -> =b1
    b off 2                  -> =b2, +a1
    a off 1                  -> =a1, +b3`);
});

Deno.test("[P-207] taking all slots ignores a pause and needs an empty pool, but one slot can be paused", () => {
  runScenario(`
    a 1 EX slots 9           -> +a1
    limit x 0                ->
    b 1 EX slots 9           ->
    b 2 EX slots 1           ->
    c 1 EX slots 1 take 1    ->
    a off 1                  -> =a1, +c1
    c 2 EX slots 2 take 2    ->
    c off 1                  -> =c1, +c2
    c off 2                  -> =c2`);
});

Deno.test("[P-104] another program's lock on the lock file counts as a holder", () => {
  runScenario(`
    world x external   ->
    a 1 EX slots 2     -> +a1
    a 2 EX slots 2     ->
    world x yes        ->
    retry              -> +a2`);
});

Deno.test("[P-207] a refusal names the limit and who has set it, unless the limit is not in the way", () => {
  const fixture = runScenario(`
    a 1 EX slots 2   -> +a1
    limit x 1        ->`);
  fixture.open("c");
  match(refusalOf(fixture, { slots: 2 }).message, /"x": limited to 1 by ana, and held in EX by a\.$/);
  match(refusalOf(fixture, { slots: 1 }, 901).message, /"x": held in EX by a\.$/);
  runScenarioOn(fixture, "limit x 0 ->");
  const paused = refusalOf(fixture, { slots: 2 }, 902);
  deepEqual([paused.code, paused.blockedBy], ["BUSY", []]);
  match(paused.message, /"x": paused \(limit 0\) by ana\.$/);
});

Deno.test("[P-207] an ordinary lock cannot be limited, and the number of limits is bounded", () => {
  const fixture = runScenario(`
    a 1 EX       -> +a1
    limit x 0    -> BAD_REQUEST`);
  const set = (name: string, slots?: number) =>
    fixture.table.changeLimit({ name, slots, by: "ana", session: "", request: 1 }, 0)?.code;
  for (let index = 0; index < LIMITED_NAMES_MAX; index++) equal(set(`n${index}`, 1), undefined);
  deepEqual(
    [set("more", 1), set("n0", 2), set("n1"), set("more", 1)],
    ["LIMIT", undefined, undefined, undefined],
  );
});

Deno.test("[P-41] [P-207] a listing has the limited names that are not in use", () => {
  const fixture = runScenario(`
    a 1 EX       -> +a1
    limit y 0    ->`);
  const query = { prefix: "", after: "", limit: 9, isVisible: () => true };
  const listed = () =>
    listNames(fixture.table.resources, query, 0).names.map(({ name, limit }) => [name, limit]);
  deepEqual(listed(), [["x", undefined], ["y", 0]]);
  runScenarioOn(fixture, "limit y none ->\n limit w 4 ->");
  deepEqual(listed(), [["w", 4], ["x", undefined]]);
});

Deno.test("[P-53] only as many holders are asked to yield as the waiters need, the oldest first (L5)", () => {
  runScenario(`
    c 1 EX slots 4          -> +c1
    a 1 EX slots 4 yield    -> +a1
    a 2 EX slots 4 yield    -> +a2
    c off 1                 -> =c1
    a 3 EX slots 4 yield    -> +a3      # the newest holder has the lowest slot
    c 2 EX slots 4          -> +c2
    b 1 EX slots 4          -> %a1 x b1
    b cancel 1              -> -b1 CANCELLED, was waiting
    b 2 EX slots 4          -> %a1 x b2
    a off 1                 -> =a1, +b2
    b 3 EX slots 4 yield    -> %a2 x b3
    b 4 EX slots 4          -> %a3 x b4
    b 5 EX slots 4          ->
    a off 2                 -> =a2, +b3, %b3 x b4`);
});

Deno.test("[P-53] a lower limit asks for the slots that a waiter needs, and a pause asks for none", () => {
  runScenario(`
    a 1 EX slots 3 yield    -> +a1
    a 2 EX slots 3 yield    -> +a2
    a 3 EX slots 3 yield    -> +a3
    limit x 0               ->
    b 1 EX slots 3          ->
    limit x 2               -> %a1 x b1, %a2 x b1`);
});

Deno.test("[P-53] a resume repeats the yield notices of the holders that were asked, and no others", () => {
  const fixture = runScenario(`
    a 1 EX slots 2 yield    -> +a1
    a 2 EX slots 2 yield    -> +a2
    b 1 EX slots 2          -> %a1 x b1`);
  fixture.table.resendYieldNotices(fixture.table.sessions.keys().next().value!);
  deepEqual(fixture.effects.map((effect) => effect.type === "yield" && effect.lock), [1]);
});

Deno.test("[P-208] a refused request learns when enough minimum holds end (L4)", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c");
  const rate = { slots: 3, atLeastMs: 60_000 };
  for (const id of [1, 2, 3]) {
    fixture.now = id * 1_000;
    fixture.acquire("a", id, "EX", rate);
  }
  fixture.release("a", 2);
  let id = 0;
  const retryAfter = (options = {}) => refusalOf(fixture, { ...rate, ...options }, ++id).retryAfter;
  deepEqual([retryAfter(), retryAfter({ take: 2 }), retryAfter({ slots: 1 })], [58_000, 59_000, 60_000]);
  match(refusalOf(fixture, rate, ++id).message, / Retry in 58s\.$/);
  fixture.acquire("b", 1, "EX", rate);
  equal(retryAfter(), 59_000, "a waiter is ahead");
  equal(retryAfter({ priority: 1 }), 58_000);
  fixture.cancel("b", 1);
  fixture.table.renew({ session: "a" as never, request: 9, lock: 1, atLeastMs: 90_000 }, fixture.now);
  equal(retryAfter(), 59_000, "the first minimum hold has been extended");
  runScenarioOn(Object.assign(fixture, { effects: [] }), "limit x 0 ->");
  equal(retryAfter(), undefined, "only an operator can end a pause");
});

Deno.test("[P-208] there is no time to retry if a holder could make room at any moment", () => {
  const fixture = new LockFixture();
  fixture.open("a", "c");
  fixture.acquire("a", 1, "EX", { slots: 2, atLeastMs: 60_000 });
  fixture.acquire("a", 2, "EX", { slots: 2 });
  equal(refusalOf(fixture, { slots: 2 }, 1).retryAfter, undefined);
  equal(refusalOf(fixture, { slots: 2, take: 2 }, 2).retryAfter, 60_000);
  fixture.acquire("a", 3, "EX", { name: "soon", atLeastMs: 1_000 });
  fixture.acquire("a", 4, "EX", { name: "late", atLeastMs: 9_000 });
  fixture.acquire("a", 5, "EX", { name: "lease", ttlMs: 5_000 });
  equal(refusalOf(fixture, { name: "lease" }, 3).retryAfter, undefined);
  equal(refusalOf(fixture, { names: ["soon", "late"] }, 4).retryAfter, 9_000);
  equal(refusalOf(fixture, { names: ["late", "soon"], take: 1 }, 5).retryAfter, 1_000);
  equal(refusalOf(fixture, { names: ["late", "lease"], take: 1 }, 6).retryAfter, undefined);
  fixture.now = 9_000;
  equal(refusalOf(fixture, { name: "late" }, 7).retryAfter, undefined, "the holder has stayed longer");
});

/** Returns each lasting cycle as its waiters. */
function cyclesOf({ table }: LockFixture, now = 5_000): string[] {
  return table.lastingCycles(now).map(({ waiters }) =>
    waiters.map(({ session, request, name }) => `${session}${request} ${name}`).join(", ")
  );
}

const TWO_PARENTS = `
  a 1 EX slots 2          -> +a1
  b 1 EX slots 2          -> +b1
  a 2 EX slots 2 in a1?   ->`;

Deno.test("[P-196] a semaphore whose holders all wait for its slots is reported after 5 s (L6)", () => {
  const fixture = runScenario(TWO_PARENTS);
  deepEqual(cyclesOf(fixture), [], "the second holder can still finish");
  runScenarioOn(fixture, "b 2 EX slots 2 in b1? ->");
  deepEqual([cyclesOf(fixture, 4_999), cyclesOf(fixture)], [[], ["a2 x, b2 x"]]);
  runScenarioOn(fixture, "limit x 0 ->");
  deepEqual(cyclesOf(fixture), [], "a paused semaphore waits for its operator");
});

Deno.test("[P-196] a semaphore is stuck only if the waits of its holders lead back to it", () => {
  const fixture = runScenario(`${TWO_PARENTS}
    c 1 EX y                -> +c1
    b 2 EX y in b1?         ->`);
  deepEqual(cyclesOf(fixture), []);
  runScenarioOn(fixture, "c 2 EX slots 2 in c1? ->");
  deepEqual(cyclesOf(fixture), ["a2 x, b2 y, c2 x"]);
});

Deno.test("[P-196] a limit can make a semaphore stuck, although other holders still finish", () => {
  const fixture = runScenario(`${TWO_PARENTS}\n limit x 1 ->`);
  deepEqual(cyclesOf(fixture), ["a2 x"]);
});

Deno.test("[P-196] two semaphores in opposite order are one cycle, and in the same order none", () => {
  const fixture = runScenario(`
    a 1 EX x slots 2 take 2    -> +a1
    b 1 EX y slots 2           -> +b1
    c 1 EX y slots 2           -> +c1
    a 2 EX y slots 2 in a1?    ->
    b 2 EX x slots 2 in b1?    ->`);
  deepEqual(cyclesOf(fixture), []);
  runScenarioOn(fixture, "c 2 EX x slots 2 in c1? ->");
  equal(cyclesOf(fixture).length, 1);
});

Deno.test("[P-196] a stuck semaphore of 10,000 slots is reported", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  for (let id = 1; id <= 10_000; id++) fixture.acquire("a", id, "EX", { slots: 10_000 });
  for (let lock = 1; lock <= 10_000; lock++) {
    fixture.acquire("a", 10_000 + lock, "EX", { slots: 10_000, enclosing: [{ session: "a", lock }] });
  }
  deepEqual(fixture.table.lastingCycles(5_000).map(({ waiters }) => waiters.length), [100]);
});

Deno.test("[P-29] waits leave room in the server's quota for free locks (L6)", () => {
  const fixture = new LockFixture({ locksMax: 1_000 });
  fixture.open("a");
  for (let id = 1; id <= 1_000; id++) fixture.acquire("a", id, "EX");
  ok(fixture.effects.some((effect) => effect.type === "refused" && effect.code === "LIMIT"));
  fixture.acquire("a", 1_001, "EX", { name: "free" });
  equal(fixture.effects.at(-1)?.type, "granted");
});

Deno.test("the held slots agree with a plain list", () => {
  const random = randomFrom(1);
  const [slots, ends] = [new HeldSlots<number>(), new Map<number, number>()];
  for (let step = 0; step < 5_000; step++) {
    const slot = random(step % 1_000 < 700 ? 2 : 5) === 0 ? slots.lowestFree(1)[0]! : random(100);
    if (ends.delete(slot)) slots.remove(slot);
    else slots.add(slot, slot, ends.set(slot, random(3) === 0 ? -Infinity : random(20)).get(slot)!);
    deepEqual([...slots], [...ends.keys()].sort((a, b) => a - b));
    const free = Array.from({ length: ends.size + 3 }, (_, index) => index).filter((each) => !ends.has(each));
    deepEqual(slots.lowestFree(3), free.slice(0, 3));
    const future = [...ends.values()].filter((endMs) => endMs > 10).sort((a, b) => a - b);
    equal(slots.minimumHoldsEndMs(4, 10), future[3] ?? future.at(-1));
  }
});

Deno.test("[I-9] a wait for a semaphore of one slot deadlocks with the holder of any slot", () => {
  runScenario(`
    c 1 EX slots 2              -> +c1
    a 1 EX slots 2 owner o      -> +a1
    c off 1                     -> =c1
    a 2 EX slots 1 owner o      -> -a2 DEADLOCK: a2 x
    b 1 EX y owner p            -> +b1
    b 2 EX slots 1 owner p      ->
    a 3 EX y owner o            -> -a3 DEADLOCK: a3 y b2 x`);
});
