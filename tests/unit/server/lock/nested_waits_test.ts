/**
 * Deadlocks between nested requests. See `tests/support/model/lock_scenario.ts` for the scenario notation.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import fc from "fast-check";
import type { Mode } from "../../../../client/protocol/modes.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { LASTING_CYCLE_MS } from "../../../../server/lock/nested_waits.ts";
import { SEARCH_STEPS_MAX } from "../../../../server/lock/wait_graph.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import { ModelRequest, ModelState } from "../../../support/model/lock_model_state.ts";
import { formatCycle, runScenario, runScenarioOn } from "../../../support/model/lock_scenario.ts";
import { IS_SHORT } from "../../../support/short_run.ts";

const TWO_HOLDERS = `
  a 1 EX x -> +a1
  b 1 EX y -> +b1`;

function lastingCycles({ table }: LockFixture, now = LASTING_CYCLE_MS): string[] {
  return table.lastingCycles(now).map(({ waiters }) => formatCycle(waiters));
}

Deno.test("[P-195] of two requests that nest in opposite order, the second is refused", () => {
  const { table } = runScenario(`${TWO_HOLDERS}
    a 2 EX y in a1 ->
    b 2 EX x in b1 -> -b2 DEADLOCK: b2 x a2 y
    b off 1        -> =b1, +a2`);
  equal(table.lockOf({ session: "a" as SessionId, lock: 2 })?.command.enclosing, undefined);
});

Deno.test("[P-195] a cycle can pass through other sessions, a queue, an owner and a conversion", () => {
  runScenario(`${TWO_HOLDERS}
    c 1 EX y in a1 ->
    d 1 EX x in b1 -> -d1 DEADLOCK: d1 x c1 y`);
  runScenario(`
    a 1 PR x       -> +a1
    b 1 EX y       -> +b1
    c 1 EX x       ->
    a 2 EX y in a1 ->
    b 2 PR x in b1 -> -b2 DEADLOCK: b2 x c1 x a2 y`);
  runScenario(`
    a 1 EX x owner o -> +a1
    b 1 EX y         -> +b1
    a 2 EX y owner o ->
    b 2 EX x in b1   -> -b2 DEADLOCK: b2 x a2 y`);
  const readers = `
    a 1 PR x -> +a1
    b 1 EX y -> +b1
    b 2 PR x -> +b2`;
  runScenario(`${readers}
    a 2 EX y in a1         ->
    b conv 2 EX as 3 in b1 -> -b3 DEADLOCK: b2 x a2 y`);
  runScenario(`${readers}
    b conv 2 EX as 3 in b1 ->
    a 2 EX y in a1         -> -a2 DEADLOCK: a2 y b2 x
    b cancel 3             -> -b3 CANCELLED, was waiting
    a 3 EX y in a1         ->`);
});

Deno.test("[I-9] a cycle that can dissolve by itself has no victim", () => {
  const cases = {
    "the first wait is not proven": `${TWO_HOLDERS}\n a 2 EX y in a1? ->\n b 2 EX x in b1 ->`,
    "the second wait is not proven": `${TWO_HOLDERS}\n a 2 EX y in a1 ->\n b 2 EX x in b1? ->`,
    "the first wait has a limit": `${TWO_HOLDERS}\n a 2 EX y in a1 wait 50 ->\n b 2 EX x in b1 ->`,
    "the first wait has ended": `${TWO_HOLDERS}
      a 2 EX y in a1 ->
      a cancel 2     -> -a2 CANCELLED, was waiting
      b 2 EX x in b1 ->`,
    "a lock has a maximum hold": `
      a 1 EX x hold 90 -> +a1 until 90
      b 1 EX y         -> +b1
      a 2 EX y in a1   ->
      b 2 EX x in b1   ->`,
    "a holder may yield": `
      a 1 EX x yield -> +a1
      b 1 EX y       -> +b1
      a 2 EX y in a1 ->
      b 2 EX x in b1 -> %a1 x b2`,
    "the writer between two readers gives up first": `
      a 1 PR x                -> +a1
      b 1 EX y                -> +b1
      c 1 EX x wait 50        ->
      a 2 EX y in a1          ->
      b 2 PR x in b1 wait 500 ->
      at 50                   -> -c1 TIMEOUT, +b2`,
  };
  for (const scenario of Object.values(cases)) runScenario(scenario);
});

Deno.test("[I-9] a request that another name can satisfy is no part of a deadlock", () => {
  const fixture = runScenario(`${TWO_HOLDERS}\n c 1 EX z -> +c1`);
  const enclosing = [{ session: "a", lock: 1, proven: true }];
  fixture.acquire("a", 2, "EX", { names: ["y", "z"], take: 1, enclosing });
  runScenarioOn(fixture, "b 2 EX x in b1 ->\n c off 1 -> =c1, +a2");
});

Deno.test("[P-195] a request with a limit fails at once instead of at its timeout", () => {
  runScenario(`${TWO_HOLDERS}
    a 2 EX y in a1 wait 50 ->
    at 10                  ->
    b 2 EX x in b1 wait 50 -> -b2 DEADLOCK: b2 x a2 y
    b 3 EX x in b1 wait 0  -> -b3 BUSY`);
});

Deno.test("[P-195] a request cannot claim the lock of another subject", () => {
  const fixture = new LockFixture();
  fixture.table.openSession("m" as SessionId, undefined, 0, { subject: "other" });
  runScenarioOn(
    fixture,
    `${TWO_HOLDERS}
    m 1 EX y in a1 ->
    b 2 EX x in b1 ->`,
  );
  deepEqual(lastingCycles(fixture), []);
});

Deno.test("[P-195] a search that is too long leaves the request waiting", () => {
  const fixture = runScenario("a 1 EX y -> +a1");
  fixture.open("r");
  const last = SEARCH_STEPS_MAX + 2;
  for (let id = 1; id <= last; id++) fixture.acquire("r", id, "PR");
  // Only the last reader of x is part of the cycle.
  fixture.acquire("r", last + 1, "EX", {
    name: "y",
    enclosing: [{ session: "r", lock: last, proven: true }],
  });
  fixture.effects = [];
  fixture.acquire("a", 2, "EX", { enclosing: [{ session: "a", lock: 1, proven: true }] });
  deepEqual([fixture.effects, fixture.table.nestedWaits.size], [[], 2]);
});

Deno.test("[P-196] a cycle without proof is reported once all its waits have lasted", () => {
  const fixture = runScenario(`${TWO_HOLDERS}
    a 2 EX y in a1? ->
    at 100          ->
    b 2 EX x in b1? ->`);
  deepEqual(lastingCycles(fixture, LASTING_CYCLE_MS + 99), []);
  deepEqual(lastingCycles(fixture, LASTING_CYCLE_MS + 100), ["a2 y b2 x"]);
  runScenarioOn(fixture, "b off 1 -> =b1, +a2");
  deepEqual(lastingCycles(fixture, 10 * LASTING_CYCLE_MS), []);
});

/** Threads that nest locks, on the table and on the reference model's naive graph. */
class Threads {
  readonly #fixture = new LockFixture();
  readonly #state = new ModelState();
  #lastId = 0;
  deadlockCount = 0;

  constructor(sessions: readonly string[]) {
    this.#fixture.open(...sessions);
  }

  /** Enters a block in a thread, unless the thread is waiting. */
  enter(session: string, names: readonly string[], mode: Mode): void {
    const own = this.#requestsOf(session);
    if (own.some(({ state }) => state === "waiting")) return;
    const id = ++this.#lastId;
    // A thread is what the model calls an owner.
    const request = new ModelRequest({ session, id, names, mode, wait: Infinity, owner: "thread" }, id, 0);
    this.#state.requests.push(request);
    const isDeadlock = this.#state.isInCycle(request.actor);
    const enclosing = own.map(({ command }) => ({ session, lock: command.id, proven: true }));
    this.#fixture.acquire(session, id, mode, { names, enclosing });
    const isRefused = this.#fixture.effects.some(({ type }) => type === "refused");
    equal(isRefused, isDeadlock, "[I-9] exactly the request that closes a cycle is refused");
    if (isRefused) {
      this.#state.requests.pop();
      this.deadlockCount++;
    }
    this.#settle();
  }

  /** Ends a thread's wait, or else its innermost block. */
  leave(session: string): void {
    const request = this.#requestsOf(session).at(-1);
    if (!request) return;
    this.#state.requests = this.#state.requests.filter((other) => other !== request);
    this.#fixture.cancel(session, request.command.id);
    this.#settle();
  }

  #requestsOf(session: string): ModelRequest[] {
    return this.#state.requests.filter(({ command }) => command.session === session);
  }

  #settle(): void {
    for (const effect of this.#fixture.effects.splice(0)) {
      if (effect.type !== "granted") continue;
      this.#state.requests.find(({ command }) => command.id === effect.request)!.state = "held";
    }
    this.#fixture.check();
    deepEqual(this.#state.deadlockedActors(), []);
    deepEqual(lastingCycles(this.#fixture), []);
  }
}

Deno.test("[I-9] threads that nest at random get exactly the deadlocks of the reference model", () => {
  const sessions = ["a", "b", "c", "d"];
  const step = fc.record({
    session: fc.constantFrom(...sessions),
    names: fc.constantFrom(["w"], ["x"], ["y"], ["z"], ["x", "y"], ["w", "z"]),
    mode: fc.constantFrom<Mode>("EX", "EX", "PR", "PR", "PW", "CR"),
    leaves: fc.constantFrom(false, false, true),
  });
  let deadlockCount = 0;
  const property = fc.property(fc.array(step, { minLength: 10, maxLength: 40 }), (steps) => {
    const threads = new Threads(sessions);
    for (const { session, names, mode, leaves } of steps) {
      if (leaves) threads.leave(session);
      else threads.enter(session, names, mode);
    }
    deadlockCount += threads.deadlockCount;
  });
  fc.assert(property, { numRuns: IS_SHORT ? 150 : 2_000 });
  ok(deadlockCount > 0);
});
