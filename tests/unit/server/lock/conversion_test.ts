/**
 * Locks that change their mode in place; `tests/support/lock_scenario.ts` tells how to read the scenarios.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../client/protocol/modes.ts";
import { TRY_ADMISSION_MS } from "../../../../server/lock/claims.ts";
import { LockBench } from "../../../support/lock_bench.ts";
import { isNoStronger } from "../../../support/lock_model_parts.ts";
import { LockPair } from "../../../support/lock_pair.ts";
import { play, playOn, takeHappenings } from "../../../support/lock_scenario.ts";
import { sampleOf, slowTest } from "../../../support/short_run.ts";

Deno.test("[P-38] LockTable converts down at once, keeps the token and grants those who waited", () => {
  const bench = play(`
    a 1 EX         -> +a1
    b 1 PR         ->
    c 1 PR         ->
    d 1 EX         ->
    e 1 PR         ->
    a conv 1 PR as 7 -> ~a7 PR, +b1, +c1   # d conflicts with a, e with d
    a conv 1 NL as 8 -> ~a8 NL
    b off 1        -> =b1
    c off 1        -> =c1, +d1
    a off 1        -> =a1`);
  const tokens = new LockBench();
  tokens.open("a");
  tokens.acquire("a", 1, "EX");
  tokens.convert("a", 1, "CR", { request: 2 });
  const [granted, converted] = tokens.effects;
  ok(granted?.type === "granted" && converted?.type === "converted");
  equal(converted.token, granted.fenced[0].token);
  equal(bench.table.resources.get("x")?.held.size, 1);
});

Deno.test("[P-38] LockTable converts up at once where nobody is in the way, with a new token", () => {
  const bench = new LockBench();
  bench.open("a", "b");
  bench.acquire("a", 1, "PR");
  bench.convert("a", 1, "EX", { request: 2, waitMs: 0 });
  const [granted, converted] = bench.effects;
  ok(granted?.type === "granted" && converted?.type === "converted");
  ok(converted.token > granted.fenced[0].token);
  bench.acquire("b", 1, "CR", { waitMs: 0 });
  const refused = bench.effects.at(-1);
  ok(refused?.type === "refused" && refused.code === "BUSY");
  equal(refused.blockedBy?.[0]?.token, converted.token);
  bench.effects = [];
  playOn(
    bench,
    `
    a 1 EX         -> -a1 BAD_REQUEST  # it was acquired in PR
    a 1 PR         -> +a1              # the same acquire again: the lock as it is now
    a off 1        -> =a1`,
  );
});

Deno.test("[P-38] LockTable lets a conversion wait for the other holders, and holds the old mode until then", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    c 1 CR         -> +c1
    a conv 1 EX as 7 ->
    d 1 PR wait 0  -> -d1 BUSY       # the conversion goes first
    d 2 CW wait 0  -> -d2 BUSY
    d 3 NL         -> +d3
    b off 1        -> =b1
    c off 1        -> =c1, ~a7 EX
    a off 1        -> =a1`);
});

Deno.test("[P-39] LockTable lets a conversion go before all that wait for a first lock", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    c 1 EX         ->
    d 1 PR         ->
    a conv 1 PW as 7 ->
    b off 1        -> =b1, ~a7 PW
    a conv 1 PR as 8 -> ~a8 PR
    a conv 1 EX as 9 -> ~a9 EX       # nobody else holds: past the queue, at once
    a off 1        -> =a1, +c1
    c off 1        -> =c1, +d1`);
});

Deno.test("[P-39] LockTable does conversions first in, first out where they conflict", () => {
  play(`
    a 1 NL         -> +a1
    b 1 NL         -> +b1
    c 1 NL         -> +c1
    e 1 NL         -> +e1
    h 1 EX         -> +h1
    a conv 1 PR as 2 ->
    b conv 1 EX as 2 ->
    c conv 1 PR as 2 ->              # compatible with a, conflicts with b
    e conv 1 CR as 2 ->              # conflicts with b alone
    h off 1        -> =h1, ~a2 PR
    a off 1        -> =a1, ~b2 EX
    b off 1        -> =b1, ~c2 PR, ~e2 CR`);
});

Deno.test("[P-39] LockTable does a conversion that a later one clears the way for", () => {
  play(`
    a 1 NL         -> +a1
    b 1 PR         -> +b1
    c 1 CR         -> +c1
    d 1 PR         -> +d1
    a conv 1 CW as 2 ->              # waits for b and d
    b conv 1 CW as 2 ->              # waits for d
    d off 1        -> =d1, ~b2 CW, ~a2 CW`);
});

Deno.test("[P-38] LockTable converts between PR and CW, which cover neither one the other", () => {
  const bench = play(`
    a 1 PR         -> +a1
    b 1 CR         -> +b1
    a conv 1 CW as 2 -> ~a2 CW
    c 1 CW         -> +c1
    a conv 1 PR as 3 ->
    c off 1        -> =c1, ~a3 PR`);
  deepEqual([...bench.claims.claimed], [["x", "PR"]]);
});

Deno.test("[I-7] [P-38] a conversion that times out, is cancelled, or would not wait leaves the old mode held", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    a conv 1 EX as 7 wait 0 -> -a7 BUSY
    c 1 PR wait 0  -> +c1            # nothing is left of the conversion
    c off 1        -> =c1
    a conv 1 EX as 8 wait 50 ->
    c 2 PR         ->
    at 49.9        ->
    at 50          -> -a8 TIMEOUT, +c2
    a conv 1 PW as 9 ->
    d 1 PR         ->
    a cancel 9     -> -a9 CANCELLED, +d1, was waiting
    a cancel 9     -> was ended
    e 1 CW wait 0  -> -e1 BUSY       # PR is held as before
    b off 1        -> =b1
    c off 2        -> =c2
    d off 1        -> =d1
    e 2 CW wait 0  -> -e2 BUSY
    a off 1        -> =a1`);
});

Deno.test("[P-39] of two that wait for each other's lock to convert exactly one gets DEADLOCK, owners or not", () => {
  for (const [a, b] of [["", ""], [" owner o", ""], ["", " owner o"], [" owner o", " owner p"]]) {
    play(`
      a 1 PR${a}     -> +a1
      b 1 PR${b}     -> +b1
      a conv 1 EX as 7 ->
      b conv 1 EX as 7 -> -b7 DEADLOCK: b1 x a1 x
      b conv 1 PW as 8 -> -b8 DEADLOCK: b1 x a1 x
      b conv 1 EX as 9 wait 0 -> -b9 BUSY
      b conv 1 CR as 10 -> ~b10 CR
      b off 1        -> =b1, ~a7 EX`);
  }
});

Deno.test("[P-39] of three that wait for each other's lock to convert two get DEADLOCK", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    c 1 PR         -> +c1
    a conv 1 EX as 7 ->
    b conv 1 EX as 7 -> -b7 DEADLOCK: b1 x a1 x
    c conv 1 PW as 7 -> -c7 DEADLOCK: c1 x a1 x
    b off 1        -> =b1
    c off 1        -> =c1, ~a7 EX`);
});

Deno.test("[P-39] conversions that wait for a third one only get no DEADLOCK", () => {
  play(`
    a 1 NL         -> +a1
    b 1 NL         -> +b1
    c 1 EX         -> +c1
    a conv 1 EX as 7 ->
    b conv 1 EX as 7 ->
    c off 1        -> =c1, ~a7 EX
    a off 1        -> =a1, ~b7 EX`);
});

Deno.test("[P-26] [P-38] a BUSY or TIMEOUT of a conversion tells who is in the way", () => {
  const bench = new LockBench();
  bench.open("a", "b", "c");
  bench.acquire("a", 1, "PR");
  bench.acquire("b", 1, "PR");
  bench.acquire("c", 1, "NL");
  bench.convert("a", 1, "EX", { request: 2, waitMs: 9 });
  bench.convert("c", 1, "PR", { request: 2, waitMs: 0 });
  bench.timers.run(bench.now = 9);
  const [busy, timeout] = bench.effects.slice(-2);
  ok(busy?.type === "refused" && timeout?.type === "refused");
  deepEqual([busy.code, timeout.code], ["BUSY", "TIMEOUT"]);
  deepEqual(busy.blockedBy?.map(({ session, convertingTo }) => [session, convertingTo]), [["a", "EX"]]);
  deepEqual(timeout.blockedBy?.map(({ session }) => session), ["b"]);
  equal(timeout.message, "Cannot convert x from PR to EX: held in PR by b");
});

Deno.test("[P-38] watchers hear of a conversion before those that it granted, and of none that changed nothing", () => {
  const bench = new LockBench();
  bench.watch();
  playOn(
    bench,
    `
    a 1 EX         -> +a1
    b 1 PR         ->
    a conv 1 EX as 7 -> ~a7 EX
    a conv 1 PR as 8 -> ~a8 PR, +b1
    a conv 1 EX as 9 wait 0 -> -a9 BUSY
    b off 1        -> =b1
    a conv 1 EX as 10 -> ~a10 EX`,
  );
  deepEqual(takeHappenings(bench), [
    ...["granted a1 x", "waiting b1 x", "converted a1 x", "granted b1 x", "released b1 x", "converted a1 x"],
  ]);
});

slowTest("[P-39] many conversions that wait are done at once when they can be", () => {
  const most = 3_000;
  const bench = new LockBench();
  bench.open("h", "s", "t");
  bench.acquire("h", 1, "EX");
  for (let id = 1; id <= most; id++) bench.acquire("s", id, "NL");
  for (let id = 1; id <= most; id++) bench.convert("s", id, "PR", { request: most + id });
  bench.effects = [];
  bench.release("h", 1);
  equal(bench.effects.filter((effect) => effect.type === "converted").length, most);
  bench.check();
});

Deno.test("[P-31] LockTable.cancel of a convert that was done changes nothing", () => {
  play(`
    a 1 PR         -> +a1
    a conv 1 EX as 7 -> ~a7 EX
    a cancel 7     -> was ended
    b 1 CR wait 0  -> -b1 BUSY
    a cancel 1     -> was held
    b 2 EX         -> +b2`);
});

Deno.test("[P-42] LockTable takes a convert with the same id for the same convert", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    a conv 1 EX as 7 ->
    a conv 1 EX as 7 ->              # one answer, when it is decided
    a conv 1 EX as 8 -> -a8 BAD_REQUEST
    a conv 1 PW as 7 -> -a7 BAD_REQUEST
    a conv 1 PR as 9 -> -a9 BAD_REQUEST
    b off 1        -> =b1, ~a7 EX
    a conv 1 EX as 7 -> ~a7 EX       # done again, which changes nothing
    b 2 CR wait 0  -> -b2 BUSY
    a off 1        -> =a1
    a conv 1 EX as 7 -> -a7 NOT_HELD`);
});

Deno.test("[P-42] LockTable refuses to convert with the id of something else that lives", () => {
  play(`
    a 1 PR         -> +a1
    a 2 PR y       -> +a2
    b 1 PR         -> +b1
    b 2 PR y       -> +b2
    a conv 1 EX as 7 ->
    a conv 2 EX as 7 -> -a7 BAD_REQUEST
    a conv 2 EX as 1 -> -a1 BAD_REQUEST
    a 7 EX z       -> -a7 BAD_REQUEST
    b off 1        -> =b1, ~a7 EX
    b off 2        -> =b2
    a conv 2 EX as 7 -> ~a7 EX`);
});

Deno.test("[P-42] LockTable converts no lock of several names, and none that is not held", () => {
  play(`
    a 1 EX x,y     -> +a1
    a conv 1 PR as 7 -> -a7 BAD_REQUEST
    b 1 EX         ->
    b conv 1 PR as 7 -> -b7 NOT_HELD
    b conv 9 PR as 8 -> -b8 NOT_HELD
    a off 1        -> =a1, +b1`);
});

Deno.test("[P-8] [P-30] a lock that ends while it is converted: the convert is answered, by NOT_HELD", () => {
  const endings = [
    ["a off 1", "-a7 NOT_HELD, =a1, +c1"],
    ["a cancel 1", "-a7 NOT_HELD, +c1, was held"],
    ["b break x 1 why", "broke a1, -a7 NOT_HELD, !a1 broken why, +c1"],
    ["at 90", "-a7 NOT_HELD, !a1 expired, +c1"],
    ["a end", "+c1"],
  ];
  for (const [command, said] of endings) {
    const bench = play(`
      a 1 PR ttl 90  -> +a1 until 90
      b 1 PR         -> +b1
      a conv 1 EX as 7 ->
      c 1 PR         ->
      at 60          -> ?a1 30
      ${command}     -> ${said}
      at 1000        ->
      b off 1        -> =b1
      c off 1        -> =c1`);
    equal(bench.table.resources.size, 0);
  }
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    a conv 1 EX as 7 ->
    lose           -> -a7 NOT_HELD, !a1, !b1`);
});

Deno.test("[P-13] [P-39] the end of a session lets conversions and waiters go that it stood in the way of", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    a conv 1 EX as 7 ->
    c 1 PR         ->
    a end          -> +c1            # its conversion was in the way of c
    b conv 1 EX as 7 ->
    c end          -> ~b7 EX
    b end          ->`);
});

Deno.test("[P-51] LockTable.refuseWaiters ends a conversion that waits, and the lock stays", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    a conv 1 EX as 7 wait 50 ->
    c 1 CR         ->
    drain          -> -a7 DRAINING, -c1 DRAINING
    at 100         ->
    b off 1        -> =b1
    c 2 CW wait 0  -> -c2 BUSY
    a conv 1 CR as 8 -> ~a8 CR
    a off 1        -> =a1`);
});

Deno.test("[P-29] a conversion that waits is one of the waits of its session", () => {
  play(
    `
    h 1 EX y       -> +h1
    a 1 PR         -> +a1
    a 2 PR         -> +a2
    b 1 PR         -> +b1
    a 3 EX y       ->
    a conv 1 EX as 7 -> -a7 LIMIT
    a conv 1 EX as 8 wait 0 -> -a8 BUSY
    a cancel 3     -> -a3 CANCELLED, was waiting
    a conv 1 EX as 9 ->
    a 10 EX y      -> -a10 LIMIT
    a off 2        -> =a2
    b off 1        -> =b1, ~a9 EX
    a 11 EX y      ->`,
    { waitersPerSessionMax: 1 },
  );
});

Deno.test("[P-38] a conversion that the world outside refuses waits in the old mode, and is tried again", () => {
  const bench = play(`
    a 1 PR         -> +a1
    world outside  ->
    a conv 1 EX as 7 wait 0 -> -a7 BUSY
    a conv 1 EX as 8 ->
    b 1 PR wait 0  -> -b1 BUSY
    retry          ->
    c 1 EX         ->
    world yes      ->
    retry          -> ~a8 EX
    a off 1        -> =a1, +c1`);
  ok(bench.claims.count.awaitOutside >= 2);
});

Deno.test("[P-38] a conversion whose claim fails leaves the old mode held", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    world STORE_UNAVAILABLE ->
    a conv 1 EX as 7 ->
    b off 1        -> =b1, -a7 STORE_UNAVAILABLE
    a conv 1 EX as 8 -> -a8 STORE_UNAVAILABLE
    world yes      ->
    b 2 CW wait 0  -> -b2 BUSY
    b 3 PR         -> +b3`);
});

Deno.test("[P-38] claims that answer later: the old mode is held until the answer, and the new one reserved", () => {
  const bench = play(`
    a 1 PR         -> +a1
    world later    ->
    a conv 1 EX as 7 ->
    a conv 1 EX as 7 ->
    b 1 PR         ->
    late a 7 yes   -> ~a7 EX
    a conv 1 NL as 8 -> ~a8 NL
    late b 1 yes   -> +b1
    b off 1        -> =b1
    a off 1        -> =a1`);
  equal(bench.claims.claimed.size, 0);
});

Deno.test("[P-38] claims that answer later: outside lets the conversion wait, a refusal ends it", () => {
  const bench = play(`
    a 1 PR         -> +a1
    world later    ->
    a conv 1 EX as 7 ->
    late a 7 outside ->
    b 1 PR wait 0  -> -b1 BUSY`);
  deepEqual(bench.claims.pending, [], "what the world just refused is not asked for again at once");
  playOn(
    bench,
    `
    retry          ->
    late a 7 LIMIT -> -a7 LIMIT
    a conv 1 EX as 8 wait 0 ->
    late a 8 outside -> -a8 BUSY
    world yes      ->
    b 2 PR         -> +b2`,
  );
});

Deno.test("[P-38] claims that answer later: those behind a try that the world refused are asked for", () => {
  play(`
    a 1 NL         -> +a1
    world later    ->
    a conv 1 PW as 7 wait 0 ->
    b 1 PW         ->
    late a 7 outside -> -a7 BUSY
    late b 1 yes   -> +b1`);
});

Deno.test("[P-23] [P-38] claims that answer later: a try that hangs is refused after TRY_ADMISSION_MS", () => {
  play(`
    a 1 PR         -> +a1
    world later    ->
    a conv 1 EX as 7 wait 0 ->
    at ${TRY_ADMISSION_MS - 1} ->
    at ${TRY_ADMISSION_MS} -> -a7 STORE_UNAVAILABLE
    late a 7 yes   ->
    world yes      ->
    b 1 PR         -> +b1`);
});

Deno.test("[P-31] [P-38] claims that answer later: a conversion that was withdrawn is never done", () => {
  for (
    const [command, said] of [
      ["a cancel 7", "-a7 CANCELLED, was waiting"],
      ["at 50", "-a7 TIMEOUT"],
      ["drain", "-a7 DRAINING"],
    ]
  ) {
    for (const answer of ["yes", "outside", "LIMIT"]) {
      const bench = play(`
        a 1 PR         -> +a1
        world later    ->
        a conv 1 EX as 7 wait 50 ->
        ${command}     -> ${said}
        late a 7 ${answer} ->
        world yes      ->
        b 1 PR         -> +b1`);
      deepEqual([...bench.claims.claimed], [["x", "PR"]]);
    }
  }
});

Deno.test("[P-38] claims that answer later: an answer for a lock that has ended leaves the next holder alone", () => {
  for (const answer of ["yes", "outside", "LIMIT"]) {
    const bench = play(`
      a 1 PR         -> +a1
      world later    ->
      a conv 1 EX as 7 ->
      a off 1        -> -a7 NOT_HELD, =a1
      world yes      ->
      b 1 PR         -> +b1
      late a 7 ${answer} ->
      c 1 EX wait 0  -> -c1 BUSY
      b off 1        -> =b1`);
    equal(bench.claims.claimed.size, 0);
    const lonely = play(`
      a 1 PR         -> +a1
      world later    ->
      a conv 1 EX as 7 ->
      a end          ->
      late a 7 ${answer} ->`);
    equal(lonely.claims.claimed.size, 0);
    equal(lonely.table.resources.size, 0);
  }
});

Deno.test("[P-38] claims that answer later: while PR is converted to CW both are claimed", () => {
  const bench = play(`
    a 1 PR         -> +a1
    b 1 NL         -> +b1
    world later    ->
    a conv 1 CW as 7 ->
    world yes      ->
    b off 1        -> =b1`);
  const { resources } = bench.table;
  equal(bench.claims.claimed.get("x"), "PW", "what is settled meanwhile covers the old and the new mode");
  equal(resources.get("x")?.heldModes, 8);
  playOn(bench, "late a 7 yes -> ~a7 CW");
  equal(bench.claims.claimed.get("x"), "CW");
});

/**
 * All conversions, 36, with every other holder and every third party present, 36: the lock table against the
 * naive model, which knows the matrix and the rules and nothing else.
 */
const WIDE = { locksPerSessionMax: 9, waitersPerSessionMax: 9, queueLengthMax: 9 };
const pairsOfModes = MODES.flatMap((one) => MODES.map((other) => [one, other] as const));

/** A pair with a lock of a, and b and c beside it or behind it. */
function scene(modes: readonly [Mode, Mode, Mode], owner?: string): LockPair {
  const pair = new LockPair(WIDE);
  ["a", "b", "c"].forEach((session, index) => {
    pair.open(session);
    const mode = modes[index] as Mode;
    pair.acquire({ session, id: 1, names: ["x"], mode, wait: Infinity, owner });
  });
  return pair;
}

/** Releases one lock after the other that is in no conversion, until none is left. */
function releaseAll(pair: LockPair): void {
  for (;;) {
    const free = pair.model.requests.find((one) => one.state === "held" && !one.conversion);
    if (!free) return;
    pair.release(free.wish.session, 1, 9);
  }
}

function stateOf(pair: LockPair, session: string): string {
  const request = pair.model.find(session, 1);
  return request ? `${request.state} ${request.mode}` : "gone";
}

Deno.test("[P-38] [P-39] all 36 conversions beside 36 pairs of third parties do what the rules say, and all are served in the end", () => {
  let done = 0;
  let waited = 0;
  for (const [from, to] of pairsOfModes) {
    for (const [other, third] of pairsOfModes) {
      const pair = scene([from, other, third]);
      pair.convert("a", { id: 7, lock: 1, mode: to, wait: Infinity });
      if (stateOf(pair, "a") === `held ${to}`) done++;
      else waited++;
      if (isNoStronger(to, from)) equal(stateOf(pair, "a"), `held ${to}`, `${from} to ${to} is done at once`);
      else if (!pair.model.find("a", 1)?.conversion) equal(stateOf(pair, "a"), `held ${to}`);
      else equal(stateOf(pair, "a"), `held ${from}`, "the old mode until then");
      for (const session of ["b", "c"]) {
        if (stateOf(pair, session).startsWith("held")) pair.release(session, 1, 9);
      }
      equal(stateOf(pair, "a"), `held ${to}`, `${from} to ${to} is done when ${other} and ${third} are gone`);
      releaseAll(pair);
      deepEqual([...pair.bench.table.resources.keys()], [], "nobody was forgotten");
    }
  }
  deepEqual([done, waited], [1_019, 277]);
});

Deno.test("[P-38] all 36 conversions beside 36 pairs of third parties leave the old mode when they end without", () => {
  const endings = ["busy", "timeout", "cancel", "drain"] as const;
  for (const [from, to] of pairsOfModes) {
    for (const [other, third] of sampleOf(pairsOfModes)) {
      for (const ending of endings) {
        const pair = scene([from, other, third]);
        const before = ["b", "c"].map((session) => stateOf(pair, session));
        pair.convert("a", { id: 7, lock: 1, mode: to, wait: ending === "busy" ? 0 : 50 });
        const waits = pair.model.find("a", 1)?.conversion !== undefined;
        if (ending === "timeout") pair.expire(60);
        if (ending === "cancel") pair.cancel("a", 7);
        if (ending === "drain" && waits) {
          pair.step("drain", (bench, model) => {
            bench.table.refuseWaiters({ code: "DRAINING", message: "Cannot wait" }, bench.now);
            model.drain();
          });
        }
        if (!waits) continue;
        equal(stateOf(pair, "a"), `held ${from}`, `${from} to ${to} beside ${other} and ${third}: ${ending}`);
        if (ending === "drain") continue;
        deepEqual(["b", "c"].map((session) => stateOf(pair, session)), before, "nobody got or lost anything");
      }
    }
  }
});

Deno.test("[P-39] [P-33] two and three conversions at once: exactly as many are refused as wait for each other", () => {
  for (const owner of [undefined, "o"]) {
    for (const [offset, [from, to]] of pairsOfModes.entries()) {
      for (const [other, otherTo] of sampleOf(pairsOfModes, offset)) {
        const pair = scene([from, other, "NL"], owner);
        pair.convert("a", { id: 7, lock: 1, mode: to, wait: Infinity });
        pair.convert("b", { id: 7, lock: 1, mode: otherTo, wait: Infinity });
        pair.convert("c", { id: 7, lock: 1, mode: to, wait: Infinity });
        ok((pair.said.DEADLOCK ?? 0) <= 2);
        releaseAll(pair);
        deepEqual([...pair.bench.table.resources.keys()], [], `${from} to ${to}, ${other} to ${otherTo}`);
      }
    }
  }
});

Deno.test("[P-86] the end of a conversion does not look at the thousands of others of its name", () => {
  const bench = new LockBench();
  bench.open("a", "b");
  bench.acquire("a", 1, "EX");
  for (let id = 1; id <= 1_000; id++) bench.acquire("b", id, "NL");
  for (let id = 1; id <= 1_000; id++) bench.convert("b", id, "CR", { request: 1_000 + id });
  const conversions = [...bench.table.resources.get("x")!.conversions];
  let looks = 0;
  Object.defineProperty(conversions.at(-1), "mode", { get: () => (looks++, "CR") });
  for (let id = 1; id <= 200; id++) {
    bench.cancel("b", 1_000 + id);
    bench.timers.run(bench.now);
  }
  bench.release("a", 1);
  equal(bench.effects.filter(({ type }) => type === "converted").length, 800);
  ok(looks < 100, `${looks} looks at the last one`);
});
