// What the lock table does with the waits of a client that is absent [P-206].
import { deepEqual, match, ok } from "node:assert/strict";
import { nameState } from "../../../../server/lock/queries.ts";
import { runScenario, runScenarioOn } from "../../../support/model/lock_scenario.ts";

for (const options of ["", "slots 1", "slots 2 take 2"]) {
  Deno.test(`[P-206] [I-14] an absent waiter is not granted, and is then passed ${options}`, () => {
    runScenario(`
      a 1 EX ${options}   -> +a1
      b 1 EX ${options}   ->
      c 1 EX ${options}   ->
      b absent            ->
      a off 1             -> =a1
      a 2 EX ${options}   ->
      b passed            -> +c1
      b present           ->
      c off 1             -> =c1, +b1`);
  });

  Deno.test(`[P-206] [I-16] a waiter that is back in time is granted first ${options}`, () => {
    runScenario(`
      a 1 EX ${options}   -> +a1
      b 1 EX ${options}   ->
      c 1 EX ${options}   ->
      b absent            ->
      a off 1             -> =a1
      b present           -> +b1`);
  });
}

Deno.test("[P-206] a waiter leaves all of its queues together, and gets free names when it returns", () => {
  runScenario(`
    a 1 EX y      -> +a1
    b 1 EX x,y    ->
    c 1 EX x      ->
    b absent      ->
    b passed      -> +c1
    a off 1       -> =a1
    c off 1       -> =c1
    b present     -> +b1`);
});

Deno.test("[P-206] the readers behind an absent reader are granted when it is passed or ends", () => {
  for (const ending of ["passed", "end"]) {
    runScenario(`
      a 1 EX        -> +a1
      b 1 PR        ->
      c 1 PR        ->
      b absent      ->
      a off 1       -> =a1
      b ${ending}   -> +c1`);
  }
});

Deno.test("[P-206] a conversion is passed too, and returns ahead of later conversions", () => {
  runScenario(`
    a 1 PR              -> +a1
    b 1 NL              -> +b1
    c 1 NL              -> +c1
    b conv 1 EX as 2    ->
    a 2 PR              ->
    b absent            ->
    b passed            -> +a2
    c conv 1 EX as 2    ->
    b present           ->
    a off 1             -> =a1
    a off 2             -> =a2, ~b2 EX`);
  runScenario(`
    a 1 PR              -> +a1
    b 1 PR              -> +b1
    b conv 1 EX as 2    ->
    b absent            ->
    a off 1             -> =a1
    b passed            ->
    a 2 PR              -> +a2
    a off 2             -> =a2
    b present           -> ~b2 EX`);
});

Deno.test("[P-206] [I-9] a cycle through a passed waiter refuses only that waiter, when it returns", () => {
  runScenario(`
    a 1 EX x owner o    -> +a1
    b 1 EX y owner o    -> +b1
    b 2 EX x owner o    ->
    b absent            ->
    b passed            ->
    a 2 EX y owner o    ->
    b present           -> -b2 DEADLOCK: b2 x a2 y
    b off 1             -> =b1, +a2`);
  runScenario(`
    a 1 PR              -> +a1
    b 1 PR              -> +b1
    b conv 1 EX as 2    ->
    b absent            ->
    b passed            ->
    a conv 1 EX as 2    ->
    b present           -> -b2 DEADLOCK: b1 x a1 x`);
  runScenario(`
    a 1 EX x            -> +a1
    b 1 EX y            -> +b1
    b 2 EX x in b1      ->
    b absent            ->
    b passed            ->
    a 2 EX y in a1      ->
    b present           -> -b2 DEADLOCK: b2 x a2 y`);
});

Deno.test("[P-206] [I-19] a passed waiter is listed last, and can be superseded or time out", () => {
  const fixture = runScenario(`
    a 1 EX            -> +a1
    b 1 EX wait 50    ->
    c 1 EX            ->
    b absent          ->
    b passed          ->`);
  const { waiting, waitingCount } = nameState(fixture.table.resources, "x", { holdersMax: 9 }, 0);
  deepEqual([waiting.map(({ session }) => session), waitingCount], [["c", "b"], 2]);
  runScenarioOn(fixture, "c end ->\n a end ->");
  fixture.timers.run(50);
  const timeout = fixture.effects.pop();
  ok(timeout?.type === "refused");
  match(timeout.message, /this client was disconnected or did not respond/);
  deepEqual(fixture.table.resources.size, 0);

  const newer = runScenario("a 1 EX -> +a1");
  newer.open("b", "c");
  newer.acquire("b", 1, "EX", { supersedes: true });
  runScenarioOn(newer, "b absent ->\n b passed ->");
  newer.acquire("c", 1, "EX", { supersedes: true });
  deepEqual(newer.effects.map((effect) => effect.type === "refused" && effect.code), ["SUPERSEDED"]);
});
