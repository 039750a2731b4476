/**
 * Atomic multi-name requests. See `tests/support/lock_scenario.ts` for the scenario notation.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { nameState } from "../../../../server/lock/responses.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { LockBench } from "../../../support/lock_bench.ts";
import { play, playOn, takeLockEvents } from "../../../support/lock_scenario.ts";

Deno.test("[P-32] all names are granted together, sorted and with tokens, and one release frees them", () => {
  const bench = new LockBench();
  bench.open("a");
  bench.acquire("a", 1, "EX", { names: ["z", "x", "y"] });
  const [grant] = bench.effects;
  ok(grant?.type === "granted");
  deepEqual(grant.fenced.map(({ name }) => name), ["x", "y", "z"]);
  equal(new Set(grant.fenced.map(({ token }) => token)).size, 3);
  ok(grant.fenced.every(({ token }) => token > 0));
  bench.effects = [];
  playOn(
    bench,
    `
    a 1 EX y,z,x   -> +a1          # in whatever order it is asked for again
    a 1 EX x,y     -> -a1 BAD_REQUEST
    b 1 EX x       ->
    b 2 EX y       ->
    b 3 EX z wait 0 -> -b3 BUSY
    a off 1        -> =a1, +b1, +b2`,
  );
});

Deno.test("[I-8] [P-32] a waiting request holds none of its names", () => {
  const bench = play(`
    a 1 EX y       -> +a1
    b 1 EX x,y,z   ->
    c 1 NL x       -> +c1`);
  for (const name of ["x", "z"]) equal(bench.table.resources.get(name)?.held.size, name === "x" ? 1 : 0);
  deepEqual([...bench.claims.claimed.keys()], ["y"]);
  const { resources } = bench.table;
  deepEqual(
    [...resources.keys()].map((one) => nameState(resources, one, 9, 0)).map((
      { name, heldCount, waitingCount },
    ) => `${name} ${heldCount} ${waitingCount}`).sort(),
    ["x 1 1", "y 1 1", "z 0 1"],
  );
});

Deno.test("[P-32] [P-23] a conflicting request cannot overtake a multi-name waiter on any name", () => {
  play(`
    a 1 EX y       -> +a1
    b 1 EX x,y     ->
    c 1 EX x       ->              # x is free, but b was first
    d 1 PR x wait 0 -> -d1 BUSY
    e 1 NL x       -> +e1
    a off 1        -> =a1, +b1
    b off 1        -> =b1, +c1`);
});

Deno.test("[P-32] a compatible request can overtake a multi-name waiter", () => {
  play(`
    a 1 EX y       -> +a1
    b 1 PR x,y     ->              # kept by y
    c 1 EX x       ->              # conflicts with b at x
    d 1 CR x       ->              # only c is in its way
    c cancel 1     -> -c1 CANCELLED, +d1, was waiting
    e 1 PR x       -> +e1
    a off 1        -> =a1, +b1`);
});

Deno.test("[P-32] a waiter is granted behind a multi-name request that is blocked elsewhere", () => {
  play(`
    a 1 EX y       -> +a1
    h 1 EX x       -> +h1
    b 1 PR x,y     ->
    c 1 PR x       ->
    d 1 EX x       ->
    e 1 PR x       ->
    h off 1        -> =h1, +c1     # b is kept by y; d conflicts with b, e with d
    a off 1        -> =a1, +b1
    b off 1        -> =b1
    c off 1        -> =c1, +d1
    d off 1        -> =d1, +e1`);
});

Deno.test("[P-32] multi-name requests never deadlock with each other", () => {
  play(`
    a 1 EX x,y     -> +a1
    b 1 EX y,z     ->
    c 1 EX z,x     ->
    d 1 EX x,y     ->
    e 1 EX z       ->              # z is free, but b and c come first
    a off 1        -> =a1, +b1
    b off 1        -> =b1, +c1
    c off 1        -> =c1, +d1, +e1`);
  // Every rotation of a cycle of names, requested in opposite orders.
  const bench = new LockBench();
  const names = ["p", "q", "r", "s"];
  bench.open(...names, "h");
  bench.acquire("h", 1, "EX", { names });
  names.forEach((session, index) => {
    const order = [...names.slice(index), ...names.slice(0, index)];
    bench.acquire(session, 1, "EX", { names: index % 2 ? order.reverse() : order });
  });
  bench.release("h", 1);
  for (const session of names) bench.release(session, 1);
  const granted = bench.effects.filter((effect) => effect.type === "granted").map((effect) => effect.session);
  deepEqual(granted, ["h", ...names]);
  equal(bench.table.resources.size, 0);
});

Deno.test("[P-32] cancelling a multi-name request unblocks the waiters on every name", () => {
  play(`
    a 1 EX y       -> +a1
    b 1 EX x,y,z   ->
    c 1 EX x       ->
    d 1 PR z       ->
    e 1 EX y       ->
    b cancel 1     -> -b1 CANCELLED, +c1, +d1, was waiting
    a off 1        -> =a1, +e1`);
});

Deno.test("[P-32] [P-23] a multi-name timeout unblocks the waiters on every name", () => {
  play(`
    a 1 EX y       -> +a1
    b 1 EX x,y,z wait 50 ->
    c 1 EX x       ->
    d 1 PR z       ->
    at 50          -> -b1 TIMEOUT, +c1, +d1
    a off 1        -> =a1`);
});

Deno.test("[P-32] [P-13] ending a session frees all names of its requests", () => {
  play(`
    a 1 EX x,y     -> +a1
    b 1 EX y,z     ->
    c 1 EX x       ->
    d 1 EX z       ->
    b end          -> +d1
    a end          -> +c1
    c end          ->
    d end          ->`);
});

Deno.test("[P-32] [P-50] losing one name revokes the whole lock", () => {
  play(`
    a 1 EX x,y     -> +a1
    b 1 EX y       ->
    c 1 EX x       ->
    lose y         -> !a1, +c1, +b1
    a off 1        -> -a1 NOT_HELD`);
});

Deno.test("[P-29] [P-32] each held or awaited name counts toward the session's limits", () => {
  play(
    `
    a 1 PR x,y,z   -> +a1
    a 2 PR u,v     -> -a2 LIMIT
    a 3 PR u       -> +a3
    b 1 EX x,y     ->
    b 2 EX x       -> -b2 LIMIT
    b cancel 1     -> -b1 CANCELLED, was waiting
    b 3 EX x       ->
    b 4 EX y       ->
    b 5 EX y       -> -b5 LIMIT
    b 6 EX q       -> +b6
    a off 1        -> =a1, +b3, +b4
    b 7 EX u       ->`,
    { locksPerSessionMax: 4, waitersPerSessionMax: 2 },
  );
  play(
    `
    a 1 EX x       -> +a1
    b 1 EX x       ->
    c 1 EX y,x     -> -c1 QUEUE_FULL
    c 2 EX y       -> +c2`,
    { queueLengthMax: 1 },
  );
});

Deno.test("[P-26] [P-32] a multi-name error lists the holders of every name", () => {
  const bench = new LockBench();
  bench.open("a", "b", "c");
  bench.acquire("a", 1, "EX", { name: "x" });
  bench.acquire("b", 1, "EX", { name: "z" });
  bench.acquire("c", 1, "EX", { names: ["z", "y", "x"], waitMs: 0 });
  const refused = bench.effects.at(-1);
  ok(refused?.type === "refused");
  deepEqual(refused.blockedBy?.map(({ session }) => session), ["a", "b"]);
  equal(refused.message, 'Cannot lock "z", "y" and 1 more in EX mode: held in EX by a and 1 more.');
});

Deno.test("[P-26] a multi-name error lists all holders before any waiter", () => {
  const bench = new LockBench();
  bench.open("holder", "waiter", "late");
  bench.acquire("holder", 1, "EX", { name: "y" });
  bench.acquire("waiter", 1, "EX", { names: ["x", "y"] });
  bench.acquire("late", 1, "EX", { names: ["x", "y"], waitMs: 0 });
  const refused = bench.effects.at(-1);
  ok(refused?.type === "refused");
  deepEqual(refused.blockedBy?.map(({ session }) => session), ["holder", "waiter"]);
});

Deno.test("[P-32] watches get an event for every name of a request", () => {
  const bench = new LockBench();
  bench.watch();
  playOn(
    bench,
    `
    a 1 EX y       -> +a1
    b 1 EX x,y     ->
    a off 1        -> =a1, +b1
    b off 1        -> =b1`,
  );
  deepEqual(takeLockEvents(bench), [
    ...["granted a1 y", "waiting b1 x", "waiting b1 y", "released a1 y"],
    ...["granted b1 x", "granted b1 y", "released b1 x", "released b1 y"],
  ]);
});

Deno.test("[P-32] immediately refused multi-name requests leak no state", () => {
  const bench = new LockBench();
  const names = ["x", "y", "z"];
  bench.open("h", "s");
  bench.acquire("h", 1, "EX", { names });
  for (let id = 1; id <= 5_000; id++) bench.acquire("s", id, "EX", { names });
  bench.claims.answer = () => "STORE_UNAVAILABLE";
  bench.release("h", 1);
  equal(bench.effects.filter((effect) => effect.type === "refused").length, 5_000);
  equal(bench.table.resources.size, 0);
});

Deno.test("[P-32] an externally held name blocks the request and leaves no name claimed", () => {
  const bench = play(`
    world y outside ->
    a 1 EX x,y,z wait 0 -> -a1 BUSY
    a 2 EX x,y,z   ->
    b 1 EX x       ->              # behind a
    c 1 NL x       -> +c1`);
  deepEqual([...bench.claims.claimed.keys()], []);
  deepEqual([...bench.claims.awaited], ["y"]);
  playOn(
    bench,
    `
    world yes      ->
    retry y        -> +a2
    a off 2        -> =a2, +b1`,
  );
});

Deno.test("[P-32] a failed claim refuses the request and rolls back the earlier names", () => {
  play(`
    world y LIMIT  ->
    a 1 EX x,y     -> -a1 LIMIT
    b 1 EX x       -> +b1
    a 2 EX x,y     ->
    a 3 EX z       -> +a3
    a 4 PR x,z     ->
    c 1 EX z       ->
    b off 1        -> =b1, -a2 LIMIT
    a off 3        -> =a3, +a4
    a off 4        -> =a4, +c1`);
});

Deno.test("[P-32] refusing a multi-name waiter unblocks the waiters on its other names", () => {
  play(`
    h 1 EX x       -> +h1
    world y LIMIT  ->
    a 1 EX x,y,z   ->
    b 1 EX z       ->
    c 1 EX x       ->
    h off 1        -> =h1, -a1 LIMIT, +c1, +b1`);
});

Deno.test("[P-32] async claims: the request is granted when the last claim succeeds", () => {
  play(`
    world later    ->
    a 1 EX x,y,z   ->
    b 1 EX y wait 0 -> -b1 BUSY
    late a 1 yes z ->
    late a 1 yes x ->
    b 2 EX x wait 0 -> -b2 BUSY
    late a 1 yes y -> +a1
    a off 1        -> =a1`);
});

Deno.test("[P-32] async claims: an external holder rolls back both granted and pending claims", () => {
  play(`
    world later    ->
    a 1 EX x,y,z   ->
    late a 1 yes x ->
    late a 1 outside y ->          # x is given back, z will be
    b 1 PR x wait 0 -> -b1 BUSY    # a waits there
    c 1 NL z       ->
    late c 1 yes   -> +c1
    world outside  ->
    late a 1 yes z ->              # nobody wants it any more
    c off 1        -> =c1
    world yes      ->
    retry y        -> +a1
    a off 1        -> =a1`);
});

Deno.test("[P-32] async claims: an error on one name unblocks the waiters on the others", () => {
  for (const code of ["STORE_UNAVAILABLE", "LIMIT"]) {
    play(`
    world later    ->
    a 1 EX x,y,z   ->
    world yes      ->
    b 1 EX x       ->
    c 1 EX z       ->
    late a 1 yes x ->
    late a 1 ${code} y -> -a1 ${code}, +b1
    late a 1 yes z -> +c1
    b off 1        -> =b1
    c off 1        -> =c1`);
  }
  play(`
    world later    ->
    a 1 EX x,y wait 0 ->
    world yes      ->
    b 1 EX x       ->
    late a 1 yes x ->
    late a 1 outside y -> -a1 BUSY, +b1`);
});

Deno.test("[P-32] async claims: a refused request with no waiters behind it leaks no state", () => {
  const bench = play(`
    world later    ->
    a 1 EX x,y     ->
    late a 1 yes x ->
    late a 1 LIMIT y -> -a1 LIMIT`);
  equal(bench.table.resources.size, 0);
  equal(bench.claims.claimed.size, 0);
});

Deno.test("[P-32] async claims: after a cancel or session end, names are freed as claims complete", () => {
  for (const [command, said] of [["cancel 1", "-a1 CANCELLED, was waiting"], ["end", ""]]) {
    const bench = play(`
    world later    ->
    a 1 EX x,y     ->
    world yes      ->
    b 1 EX x       ->
    c 1 EX y       ->
    late a 1 yes x ->
    a ${command}   -> ${said?.replace(", was", ", +b1, was") || "+b1"}
    late a 1 yes y -> +c1
    b off 1        -> =b1
    c off 1        -> =c1`);
    equal(bench.claims.claimed.size, 0);
  }
});

Deno.test("[P-32] [P-50] a claim that is lost while others are pending is not used for the grant", () => {
  const bench = play(`
    world later    ->
    a 1 EX x,y     ->
    late a 1 yes x ->
    lose x         ->
    late a 1 yes y ->
    late a 1 yes x ->
    late a 1 yes y -> +a1`);
  deepEqual([...bench.claims.claimed].sort(), [["x", "EX"], ["y", "EX"]]);
});

Deno.test("[P-24] [P-32] a delayed request's token is not lower than that of a grant that overtook it", () => {
  const bench = new LockBench();
  bench.open("a", "b", "c");
  bench.claims.answer = ({ resource: { name } }) => name === "y" ? "later" : "yes";
  bench.acquire("a", 1, "PR", { names: ["x", "y"] });
  bench.acquire("b", 1, "PR", { name: "x" });
  const [asked] = bench.claims.pending;
  ok(asked);
  bench.admitted(asked, "yes");
  bench.release("a", 1);
  bench.release("b", 1);
  bench.acquire("c", 1, "EX", { name: "x" });
  const grants = bench.effects.filter((effect) => effect.type === "granted");
  const tokens = grants.map(({ session, fenced }) => ({ session, token: fenced[0].token }));
  deepEqual(tokens.map(({ session }) => session), ["b", "a", "c"]);
  const [b, a, c] = tokens.map(({ token }) => token) as [number, number, number];
  ok(a >= b && c > a, `${tokens}`);
});

Deno.test("[P-32] [P-53] an orphaned entry does not cause a duplicate yield notice", () => {
  play(`
    world x later  ->
    a 1 PR x,y yield ->
    world yes      ->
    lose y         -> +a1            # both were asked for anew; the first answer for x is still to come
    b 1 EX x       -> %a1 x b1
    lose x         -> !a1
    late a 1 yes x -> +b1`);
});

Deno.test("[P-86] a path lock skips waiters on sibling paths, but grants the waiters it blocked", () => {
  const bench = new LockBench();
  bench.open("ana", "eve");
  const lock = (session: string, id: number, mode: Mode, path: string) =>
    bench.acquire(session, id, mode, { names: namesOfPaths([path]), paths: [path] });
  lock("eve", 1, "EX", "repo/eve");
  for (let id = 2; id <= 2_000; id++) lock("eve", id, "PR", "repo/eve");
  const looks = bench.countAccesses(() => {
    lock("ana", 1, "EX", "repo/ana");
    bench.release("ana", 1);
  });
  ok(looks < 100, `${looks} looks`);
  lock("ana", 2, "EX", "repo/ana");
  lock("ana", 3, "PR", "repo");
  bench.release("eve", 1);
  bench.effects = [];
  bench.release("ana", 2);
  bench.timers.run(bench.now);
  ok(bench.effects.some((effect) => effect.type === "granted" && effect.request === 3));
});
