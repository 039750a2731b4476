/**
 * Lock conversions. See `tests/support/model/lock_scenario.ts` for the scenario notation.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../client/protocol/modes.ts";
import { TRY_ADMISSION_MS } from "../../../../server/lock/admission.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import { isNoStronger } from "../../../support/model/lock_model_state.ts";
import { LockPair } from "../../../support/model/lock_pair.ts";
import { runScenario, runScenarioOn, takeLockEvents } from "../../../support/model/lock_scenario.ts";
import { sampleOf, slowTest } from "../../../support/short_run.ts";

Deno.test("[P-38] a downward conversion is immediate, keeps the token and unblocks waiters", () => {
  const fixture = runScenario(`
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
  // The scenario notation hides tokens, so a second table checks that the token is kept.
  const tokenFixture = new LockFixture();
  tokenFixture.open("a");
  tokenFixture.acquire("a", 1, "EX");
  tokenFixture.convert("a", 1, "CR", { request: 2 });
  const [granted, converted] = tokenFixture.effects;
  ok(granted?.type === "granted" && converted?.type === "converted");
  equal(converted.token, granted.fenced[0].token);
  equal(fixture.table.resources.get("x")?.held.size, 1);
});

Deno.test("[P-38] an uncontended upward conversion is immediate and gets a new token", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("a", 1, "PR");
  fixture.convert("a", 1, "EX", { request: 2, waitMs: 0 });
  const [granted, converted] = fixture.effects;
  ok(granted?.type === "granted" && converted?.type === "converted");
  ok(converted.token > granted.fenced[0].token);
  fixture.acquire("b", 1, "CR", { waitMs: 0 });
  const refused = fixture.effects.at(-1);
  ok(refused?.type === "refused" && refused.code === "BUSY");
  equal(refused.blockedBy?.[0]?.token, converted.token);
  fixture.effects = [];
  runScenarioOn(
    fixture,
    `
    a 1 EX         -> -a1 BAD_REQUEST  # it was acquired in PR
    a 1 PR         -> +a1              # a retry returns the converted lock
    a off 1        -> =a1`,
  );
});

Deno.test("[P-39] a later conversion can unblock an earlier conversion", () => {
  runScenario(`
    a 1 NL         -> +a1
    b 1 PR         -> +b1
    c 1 CR         -> +c1
    d 1 PR         -> +d1
    a conv 1 CW as 2 ->              # waits for b and d
    b conv 1 CW as 2 ->              # waits for d
    d off 1        -> =d1, ~b2 CW, ~a2 CW`);
});

Deno.test("[I-7] [P-38] a timed-out, cancelled or busy conversion keeps the old mode", () => {
  runScenario(`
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

Deno.test("[P-26] [P-38] a conversion's BUSY or TIMEOUT error lists its blockers", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c");
  fixture.acquire("a", 1, "PR");
  fixture.acquire("b", 1, "PR");
  fixture.acquire("c", 1, "NL");
  // The upgrade of a waits for b until it times out. The try of c is blocked by that upgrade.
  fixture.convert("a", 1, "EX", { request: 2, waitMs: 9 });
  fixture.convert("c", 1, "PR", { request: 2, waitMs: 0 });
  fixture.timers.run(fixture.now = 9);
  const [busy, timeout] = fixture.effects.slice(-2);
  ok(busy?.type === "refused" && timeout?.type === "refused");
  deepEqual([busy.code, timeout.code], ["BUSY", "TIMEOUT"]);
  deepEqual(busy.blockedBy?.map(({ session, convertingTo }) => [session, convertingTo]), [["a", "EX"]]);
  deepEqual(timeout.blockedBy?.map(({ session }) => session), ["b"]);
  equal(timeout.message, 'Cannot convert "x" from PR to EX: held in PR by b.');
});

Deno.test("[P-38] a conversion's event precedes the grants it causes, and a no-op has no event", () => {
  const fixture = new LockFixture();
  fixture.watch();
  runScenarioOn(
    fixture,
    `
    a 1 EX         -> +a1
    b 1 PR         ->
    a conv 1 EX as 7 -> ~a7 EX
    a conv 1 PR as 8 -> ~a8 PR, +b1
    a conv 1 EX as 9 wait 0 -> -a9 BUSY
    b off 1        -> =b1
    a conv 1 EX as 10 -> ~a10 EX`,
  );
  deepEqual(takeLockEvents(fixture), [
    ...["granted a1 x", "waiting b1 x", "converted a1 x", "granted b1 x", "released b1 x", "converted a1 x"],
  ]);
});

slowTest("[P-39] many waiting conversions are granted together once unblocked", () => {
  const count = 3_000;
  const fixture = new LockFixture();
  fixture.open("h", "s", "t");
  fixture.acquire("h", 1, "EX");
  for (let id = 1; id <= count; id++) fixture.acquire("s", id, "NL");
  for (let id = 1; id <= count; id++) fixture.convert("s", id, "PR", { request: count + id });
  fixture.effects = [];
  fixture.release("h", 1);
  equal(fixture.effects.filter((effect) => effect.type === "converted").length, count);
  fixture.check();
});

Deno.test("[P-42] a convert cannot reuse the id of another active request", () => {
  runScenario(`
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

Deno.test("[P-38] a conversion waits for an external program, and fails on an error", () => {
  runScenario(`
    a 1 PR         -> +a1
    world external ->
    a conv 1 EX as 7 ->
    b 1 PR wait 0  -> -b1 BUSY
    world LIMIT    ->
    retry          -> -a7 LIMIT
    world yes      ->
    b 2 PR         -> +b2`);
});

Deno.test("[P-38] a try-convert waits for a pending lock file, and its refusal unblocks the waiters", () => {
  const fixture = runScenario(`
    a 1 PR         -> +a1
    world pending  ->
    a conv 1 PW as 7 wait 0 ->
    world yes      ->
    retry          -> ~a7 PW
    world pending  ->
    a conv 1 EX as 8 wait 0 ->
    b 1 CR         ->`);
  fixture.admitter.resultFor = ({ mode }) => mode === "EX" ? "external" : "yes";
  runScenarioOn(fixture, "retry -> -a8 BUSY, +b1");
});

Deno.test("[P-23] [P-38] a try-convert whose lock file stays pending is refused after TRY_ADMISSION_MS", () => {
  runScenario(`
    a 1 PR         -> +a1
    world pending  ->
    a conv 1 EX as 7 wait 0 ->
    at ${TRY_ADMISSION_MS - 1} ->
    at ${TRY_ADMISSION_MS} -> -a7 STORE_UNAVAILABLE
    world yes      ->
    b 1 PR         -> +b1`);
});

/**
 * The tests below compare the lock table with the reference model for all 36 conversions, each combined with
 * all 36 mode pairs of two other sessions.
 */
const LIMITS = { locksPerSessionMax: 9 };
const pairsOfModes = MODES.flatMap((one) => MODES.map((other) => [one, other] as const));

/** Sets up a table and a model in which session a holds the lock, and b and c share it or wait for it. */
function setUp(modes: readonly [Mode, Mode, Mode], owner?: string): LockPair {
  const pair = new LockPair(LIMITS);
  ["a", "b", "c"].forEach((session, index) => {
    pair.open(session);
    const mode = modes[index] as Mode;
    pair.acquire({ session, id: 1, names: ["x"], mode, wait: Infinity, owner });
  });
  return pair;
}

/** Releases locks that have no pending conversion until none remain. */
function releaseAll(pair: LockPair): void {
  for (;;) {
    const releasable = pair.model.requests.find((one) => one.state === "held" && !one.conversion);
    if (!releasable) return;
    pair.release(releasable.command.session, 1, 9);
  }
}

function stateOf(pair: LockPair, session: string): string {
  const request = pair.model.find(session, 1);
  return request ? `${request.state} ${request.mode}` : "gone";
}

Deno.test("[P-38] [P-39] all 36 × 36 conversion cases match the model, and every waiter is served", () => {
  let immediate = 0;
  let waited = 0;
  for (const [from, to] of pairsOfModes) {
    for (const [other, third] of pairsOfModes) {
      const pair = setUp([from, other, third]);
      pair.convert("a", { id: 7, lock: 1, mode: to, wait: Infinity });
      if (stateOf(pair, "a") === `held ${to}`) immediate++;
      else waited++;
      if (isNoStronger(to, from)) equal(stateOf(pair, "a"), `held ${to}`, `${from} to ${to} is done at once`);
      else if (!pair.model.find("a", 1)?.conversion) equal(stateOf(pair, "a"), `held ${to}`);
      else equal(stateOf(pair, "a"), `held ${from}`, "a waiting conversion keeps the old mode");
      for (const session of ["b", "c"]) {
        if (stateOf(pair, session).startsWith("held")) pair.release(session, 1, 9);
      }
      equal(stateOf(pair, "a"), `held ${to}`, `${from} to ${to} is done when ${other} and ${third} are gone`);
      releaseAll(pair);
      deepEqual([...pair.fixture.table.resources.keys()], [], "every waiter was served");
    }
  }
  deepEqual([immediate, waited], [1_019, 277]);
});

Deno.test("[P-38] all 36 × 36 conversion cases keep the old mode on failure", () => {
  const endings = ["busy", "timeout", "cancel", "drain"] as const;
  for (const [from, to] of pairsOfModes) {
    for (const [other, third] of sampleOf(pairsOfModes)) {
      for (const ending of endings) {
        const pair = setUp([from, other, third]);
        const before = ["b", "c"].map((session) => stateOf(pair, session));
        pair.convert("a", { id: 7, lock: 1, mode: to, wait: ending === "busy" ? 0 : 50 });
        const waits = pair.model.find("a", 1)?.conversion !== undefined;
        if (ending === "timeout") pair.expire(60);
        if (ending === "cancel") pair.cancel("a", 7);
        if (ending === "drain" && waits) {
          pair.step("drain", (fixture, model) => {
            fixture.drain();
            model.drain();
          });
        }
        if (!waits) continue;
        equal(stateOf(pair, "a"), `held ${from}`, `${from} to ${to} beside ${other} and ${third}: ${ending}`);
        if (ending === "drain") continue;
        deepEqual(
          ["b", "c"].map((session) => stateOf(pair, session)),
          before,
          "the other sessions are unaffected",
        );
      }
    }
  }
});

Deno.test("[P-39] [P-33] concurrent conversions are refused only as needed to prevent deadlock", () => {
  for (const owner of [undefined, "o"]) {
    for (const [offset, [from, to]] of pairsOfModes.entries()) {
      for (const [other, otherTo] of sampleOf(pairsOfModes, offset)) {
        const pair = setUp([from, other, "NL"], owner);
        pair.convert("a", { id: 7, lock: 1, mode: to, wait: Infinity });
        pair.convert("b", { id: 7, lock: 1, mode: otherTo, wait: Infinity });
        pair.convert("c", { id: 7, lock: 1, mode: to, wait: Infinity });
        ok((pair.outcomes.DEADLOCK ?? 0) <= 2);
        releaseAll(pair);
        deepEqual([...pair.fixture.table.resources.keys()], [], `${from} to ${to}, ${other} to ${otherTo}`);
      }
    }
  }
});

Deno.test("[P-86] finishing a conversion does not scan the other conversions of its name", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("a", 1, "EX");
  for (let id = 1; id <= 1_000; id++) fixture.acquire("b", id, "NL");
  for (let id = 1; id <= 1_000; id++) fixture.convert("b", id, "CR", { request: 1_000 + id });
  const conversions = [...fixture.table.resources.get("x")!.conversions];
  let visits = 0;
  // Count reads of the last conversion while 200 earlier ones are cancelled and the rest granted.
  Object.defineProperty(conversions.at(-1), "mode", { get: () => (visits++, "CR") });
  for (let id = 1; id <= 200; id++) {
    fixture.cancel("b", 1_000 + id);
    fixture.timers.run(fixture.now);
  }
  fixture.release("a", 1);
  equal(fixture.effects.filter(({ type }) => type === "converted").length, 800);
  ok(visits < 100, `the last conversion was visited ${visits} times`);
});
