/**
 * Atomic multi-name requests. See `tests/support/model/lock_scenario.ts` for the scenario notation.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import {
  runScenario,
  runScenarioOn,
  takeFormattedEffects,
  takeLockEvents,
} from "../../../support/model/lock_scenario.ts";

Deno.test("[P-32] all names are granted together, sorted and with tokens, and one release frees them", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  fixture.acquire("a", 1, "EX", { names: ["z", "x", "y"] });
  const [grant] = fixture.effects;
  ok(grant?.type === "granted");
  deepEqual(grant.fenced.map(({ name }) => name), ["x", "y", "z"]);
  equal(new Set(grant.fenced.map(({ token }) => token)).size, 3);
  ok(grant.fenced.every(({ token }) => token > 0));
  fixture.effects = [];
  runScenarioOn(
    fixture,
    `
    a 1 EX y,z,x   -> +a1          # a retry may list the names in any order
    a 1 EX x,y     -> -a1 BAD_REQUEST
    b 1 EX x       ->
    b 2 EX y       ->
    b 3 EX z wait 0 -> -b3 BUSY
    a off 1        -> =a1, +b1, +b2`,
  );
});

Deno.test("[P-26] [P-32] a multi-name error lists the holders of every name", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c");
  fixture.acquire("a", 1, "EX", { name: "x" });
  fixture.acquire("b", 1, "EX", { name: "z" });
  fixture.acquire("c", 1, "EX", { names: ["z", "y", "x"], waitMs: 0 });
  const refused = fixture.effects.at(-1);
  ok(refused?.type === "refused");
  deepEqual(refused.blockedBy?.map(({ session }) => session), ["a", "b"]);
  equal(refused.message, 'Cannot lock "z", "y" and 1 more in EX mode: held in EX by a and 1 more.');
});

Deno.test("[P-26] a multi-name error lists all holders before any waiter", () => {
  const fixture = new LockFixture();
  fixture.open("holder", "waiter", "late");
  fixture.acquire("holder", 1, "EX", { name: "y" });
  fixture.acquire("waiter", 1, "EX", { names: ["x", "y"] });
  fixture.acquire("late", 1, "EX", { names: ["x", "y"], waitMs: 0 });
  const refused = fixture.effects.at(-1);
  ok(refused?.type === "refused");
  deepEqual(refused.blockedBy?.map(({ session }) => session), ["holder", "waiter"]);
});

Deno.test("a request for any of several names reports a store failure, and does not wait", () => {
  const fixture = new LockFixture();
  runScenarioOn(fixture, "world STORE_UNAVAILABLE ->");
  fixture.open("a");
  fixture.acquire("a", 1, "EX", { names: ["x", "y"], take: 1 });
  deepEqual(takeFormattedEffects(fixture), ["-a1 STORE_UNAVAILABLE"]);
  fixture.check();
});

Deno.test("[P-104] when a waiter for several slots leaves, every waiter behind it that fits is granted", () => {
  const fixture = new LockFixture();
  fixture.open("holder", "large", "a", "b");
  for (const [session, take] of [["holder", 1], ["large", 3], ["a", 1], ["b", 1]] as const) {
    fixture.acquire(session, 1, "EX", { slots: 3, take });
  }
  deepEqual(takeFormattedEffects(fixture), ["+holder1"]);
  runScenarioOn(fixture, "large cancel 1 -> -large1 CANCELLED, +a1, +b1, was waiting");
});

Deno.test("[P-32] watches get an event for every name of a request", () => {
  const fixture = new LockFixture();
  fixture.watch();
  runScenarioOn(
    fixture,
    `
    a 1 EX y       -> +a1
    b 1 EX x,y     ->
    a off 1        -> =a1, +b1
    b off 1        -> =b1`,
  );
  deepEqual(takeLockEvents(fixture), [
    ...["granted a1 y", "waiting b1 x", "waiting b1 y", "released a1 y"],
    ...["granted b1 x", "granted b1 y", "released b1 x", "released b1 y"],
  ]);
});

Deno.test("[P-32] immediately refused multi-name requests leak no state", () => {
  const fixture = new LockFixture();
  const names = ["x", "y", "z"];
  fixture.open("h", "s");
  fixture.acquire("h", 1, "EX", { names });
  for (let id = 1; id <= 5_000; id++) fixture.acquire("s", id, "EX", { names });
  // After the release, the store refuses each of the waiters in turn.
  fixture.admitter.resultFor = () => "STORE_UNAVAILABLE";
  fixture.release("h", 1);
  equal(fixture.effects.filter((effect) => effect.type === "refused").length, 5_000);
  equal(fixture.table.resources.size, 0);
});

Deno.test("[P-32] a request holds none of its names while the lock file of one is pending", () => {
  const fixture = runScenario(`
    world y pending ->
    a 1 EX x,y wait 0 ->`);
  equal(fixture.admitter.admitted.size, 0);
  fixture.admitter.resultFor = () => "yes";
  runScenarioOn(fixture, "retry y -> +a1");
});

Deno.test("[P-86] a path lock skips waiters on sibling paths, but grants the waiters it blocked", () => {
  const fixture = new LockFixture();
  fixture.open("ana", "eve");
  const lock = (session: string, id: number, mode: Mode, path: string) =>
    fixture.acquire(session, id, mode, { names: namesOfPaths([path]), paths: [path] });
  lock("eve", 1, "EX", "repo/eve");
  for (let id = 2; id <= 2_000; id++) lock("eve", id, "PR", "repo/eve");
  const accesses = fixture.countAccesses(() => {
    lock("ana", 1, "EX", "repo/ana");
    fixture.release("ana", 1);
  });
  ok(accesses < 100, `${accesses} accesses`);
  // Request 3 waits for both EX locks below "repo", and is granted when the second is released.
  lock("ana", 2, "EX", "repo/ana");
  lock("ana", 3, "PR", "repo");
  fixture.release("eve", 1);
  fixture.effects = [];
  fixture.release("ana", 2);
  fixture.timers.run(fixture.now);
  ok(fixture.effects.some((effect) => effect.type === "granted" && effect.request === 3));
});
