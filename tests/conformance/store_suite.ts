/**
 * Scenarios that every store must pass. See `tests/support/daemon/store_scenario.ts` for the syntax.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import type { SessionId } from "../../server/lock/commands.ts";
import { yieldMicrotasks } from "../support/event_loop.ts";
import { runStoreScenario } from "../support/daemon/store_scenario.ts";
import type { StoreHarness } from "../support/daemon/store_harness.ts";

/** Scenarios by test title. */
export const STORE_SCENARIOS: Readonly<Record<string, string>> = {
  "[P-23] grants in the order of arrival": `
    a 1 EX     -> +a1
    b 1 EX     ->
    c 1 EX     ->
    a 2 EX     ->            # two requests of one session conflict like any others
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1
    c off 1    -> =c1, +a2
    a off 2    -> =a2`,
  "[P-23] does not let a new request overtake a conflicting waiter": `
    a 1 PR     -> +a1
    b 1 EX     ->
    c 1 PR     ->            # compatible with the lock in force, but b was first
    d 1 PR wait 0 -> -d1 BUSY
    e 1 NL     -> +e1        # conflicts with nobody, so overtakes nobody
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1`,
  "[P-23] lets a waiter overtake compatible waiters": `
    a 1 PW     -> +a1
    b 1 PR     ->
    c 1 CR     -> +c1        # compatible with PW and with the waiting PR
    d 1 CW     ->
    a off 1    -> =a1, +b1   # d conflicts with b
    e 1 CW     ->
    b off 1    -> =b1, +d1, +e1`,
  "[P-23] grants compatible waiters at the head of the queue together": `
    a 1 EX     -> +a1
    b 1 PR     ->
    c 1 CR     ->
    d 1 PR     ->
    e 1 EX     ->
    f 1 PR     ->
    a off 1    -> =a1, +b1, +c1, +d1
    b off 1    -> =b1
    c off 1    -> =c1
    d off 1    -> =d1, +e1
    e off 1    -> =e1, +f1`,
  "[P-23] [P-31] ends waits on timeout or cancellation": `
    a 1 EX     -> +a1
    b 1 EX wait 50 ->
    c 1 EX     ->
    c cancel 1 -> -c1 CANCELLED, was waiting
    at 49      ->
    at 50      -> -b1 TIMEOUT
    a cancel 1 -> was held
    b 2 EX wait 0 -> +b2
    b cancel 1 -> was ended
    c 1 EX     -> -c1 NOT_HELD
    c cancel 7 -> was ended
    c 7 EX     -> -c7 NOT_HELD`,
  "[P-25] treats a retried acquire as the same lock or wait": `
    a 1 EX     -> +a1
    a 1 EX     -> +a1
    a 1 PR     -> -a1 BAD_REQUEST
    b 1 EX     ->
    b 1 EX     ->
    a off 1    -> =a1, +b1
    a off 1 as 8 -> -a8 NOT_HELD
    a 1 EX     -> -a1 NOT_HELD`,
  "[P-13] [I-14] removes a session's locks and waits when it closes": `
    a 1 EX x   -> +a1
    a 2 EX y   -> +a2
    b 1 EX x   ->
    a 3 EX x   ->
    c 1 PR y   ->
    a end      -> +b1, +c1
    b end      ->
    c end      ->`,
  "[P-38] downgrades immediately and grants unblocked waiters": `
    a 1 EX     -> +a1
    b 1 PR     ->
    c 1 PR     ->
    d 1 EX     ->
    e 1 PR     ->
    a conv 1 PR as 7 -> ~a7 PR, +b1, +c1   # d conflicts with a, e with d
    a conv 1 NL as 8 -> ~a8 NL
    b off 1    -> =b1
    c off 1    -> =c1, +d1
    a off 1    -> =a1`,
  "[P-38] keeps the old mode while a conversion waits for other holders": `
    a 1 PR     -> +a1
    b 1 PR     -> +b1
    c 1 CR     -> +c1
    a conv 1 EX as 7 ->
    d 1 PR wait 0 -> -d1 BUSY       # the conversion goes first
    b off 1    -> =b1
    c off 1    -> =c1, ~a7 EX
    d 2 CR wait 0 -> -d2 BUSY
    a conv 1 PR as 8 -> ~a8 PR
    d 3 PR     -> +d3`,
  "[P-38] keeps the old mode when a conversion times out or is cancelled": `
    a 1 PR     -> +a1
    b 1 PR     -> +b1
    a conv 1 EX as 7 wait 0 -> -a7 BUSY
    a conv 1 EX as 8 wait 50 ->
    at 50      -> -a8 TIMEOUT
    a conv 1 EX as 9 ->
    a cancel 9 -> -a9 CANCELLED, was waiting
    c 1 PR     -> +c1
    a off 1    -> =a1`,
  "[P-39] refuses one of two deadlocked conversions": `
    a 1 PR     -> +a1
    b 1 PR     -> +b1
    a conv 1 EX as 7 ->
    b conv 1 EX as 7 -> -b7 DEADLOCK
    b off 1    -> =b1, ~a7 EX`,
  "[P-42] refuses to convert a multi-name lock or one with a pending conversion": `
    a 1 PR x,y -> +a1
    a conv 1 EX as 7 -> -a7 BAD_REQUEST
    b 1 PR x   -> +b1
    b conv 1 EX as 7 ->
    b conv 1 EX as 7 ->
    b conv 1 PW as 8 -> -b8 BAD_REQUEST
    b conv 5 PW as 8 -> -b8 NOT_HELD
    a off 1    -> =a1, ~b7 EX`,
  "[P-39] responds to a pending conversion when its lock ends": `
    a 1 PR     -> +a1
    b 1 PR     -> +b1
    a conv 1 EX as 7 ->
    a off 1    -> =a1, -a7 NOT_HELD
    c 1 PR wait 0 -> +c1`,
  "[P-32] [I-8] grants all names of a request or none": `
    a 1 EX y   -> +a1
    b 1 EX x,y ->
    c 1 EX x   ->              # x is free, but b was first
    d 1 PR x wait 0 -> -d1 BUSY
    e 1 NL x   -> +e1
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1`,
  "[P-32] never deadlocks multi-name requests with each other": `
    a 1 EX x,y -> +a1
    b 1 EX y,z ->
    c 1 EX z,x ->
    d 1 EX x,y ->
    e 1 EX z   ->              # z is free, but b and c come first
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1
    c off 1    -> =c1, +d1, +e1`,
  "[P-33] [I-9] refuses only the wait that completes a deadlock cycle": `
    a 1 EX x owner o -> +a1
    b 1 EX y owner o -> +b1
    c 1 EX z owner o -> +c1
    a 2 EX y owner o ->
    b 2 EX z owner o ->
    c 2 EX x owner o -> -c2 DEADLOCK
    d 1 EX x owner o ->              # is not part of a cycle
    c off 1    -> =c1, +b2
    b off 1    -> =b1, +a2`,
  "[P-33] [I-9] refuses an immediate conversion that would complete a cycle": `
    a 1 NL x owner o -> +a1
    b 1 EX y owner o -> +b1
    c 1 PR x   -> +c1
    b 2 EX x owner o ->
    a 2 EX y owner o ->
    a conv 1 PR as 7 -> -a7 DEADLOCK
    a cancel 2 -> -a2 CANCELLED, was waiting
    a conv 1 PR as 8 -> ~a8 PR`,
  "[P-33] refuses a wait on a lock with the same owner": `
    a 1 EX owner o -> +a1
    a 2 EX owner o -> -a2 DEADLOCK
    a 3 EX owner o wait 50 -> -a3 DEADLOCK
    a 4 NL owner o -> +a4
    a 5 EX owner p ->
    a off 1    -> =a1, +a5`,
  "[P-33] skips deadlock detection for requests without an owner": `
    a 1 EX x   -> +a1
    b 1 EX y   -> +b1
    a 2 EX y   ->
    b 2 EX x   ->
    a off 1    -> =a1, +b2
    b off 1    -> =b1, +a2`,
  "[P-34] [P-43] expires a lock after its TTL unless it is renewed": `
    a 1 EX ttl 300 -> +a1
    b 1 EX     ->
    at 200     -> ?a1 100
    a renew 1 ttl 300 as 8 -> ^a1
    at 400     -> ?a1 100
    at 500     -> !a1 expired, +b1
    a renew 1 ttl 300 as 9 -> -a9 NOT_HELD`,
  "[P-35] expires a lock at its maximum hold, even if renewed": `
    a 1 EX ttl 300 hold 450 -> +a1
    at 200     -> ?a1 100
    a renew 1 ttl 300 as 8 -> ^a1
    at 450     -> !a1 max-hold
    b 1 EX wait 0 -> +b1`,
  "[P-37] [P-53] sends a yield notice to a holder that opted in": `
    a 1 PR yield -> +a1
    b 1 PR     -> +b1
    c 1 EX     -> %a1 x c1
    b off 1    -> =b1
    a off 1    -> =a1, +c1`,
  "[P-53] notifies a new holder of existing waiters": `
    a 1 EX       -> +a1
    b 1 EX yield ->
    c 1 EX yield ->
    d 1 PR yield ->
    a off 1      -> =a1, +b1, %b1 x c1
    b 1 EX yield -> +b1, %b1 x c1
    b off 1      -> =b1, +c1, %c1 x d1
    c off 1      -> =c1, +d1`,
  "[P-53] notifies a holder of existing waiters blocked by its new mode": `
    a 1 PR       -> +a1
    b 1 NL yield -> +b1
    c 1 EX       ->
    b conv 1 PR as 2 -> ~b2 PR, %b1 x c1
    b conv 1 CR as 3 -> ~b3 CR`,
  "[P-44] breaks the specified lock and never a later one": `
    a 1 EX     -> +a1
    b 1 EX     ->
    c break x of a1 why -> broke a1, !a1 broken why, +b1
    c break x of a1 why -> -c0 STALE_TOKEN
    b off 1    -> =b1
    c break x of a1 why -> -c0 NOT_HELD
    a off 1    -> -a1 NOT_HELD`,
  "[P-39] [P-44] responds to a pending conversion when its lock is broken": `
    b 1 CR         -> +b1
    a 1 PW         -> +a1
    a conv 1 EX as 7 ->
    c break x of a1 why -> broke a1, !a1 broken why, -a7 NOT_HELD`,
  "[P-44] breaks all names of a multi-name lock": `
    a 1 EX x,y -> +a1
    b 1 EX y   ->
    c break x of a1 why -> broke a1, !a1 broken why, +b1`,
  "[P-59] passes a value to later holders and marks it invalid if its writer died": `
    a 1 EX     -> +a1
    a set 1 one -> =a1 set
    a off 1    -> =a1
    b 1 PW     -> +b1 "one"
    b set 1 two -> =b1 set
    c 1 EX     ->
    b end      -> +c1 "two"?
    c set 1 three -> =c1 set
    c conv 1 CR as 7 -> ~c7 CR "two"?
    d 1 PR     -> +d1 "three"
    d set 1 no as 8 -> -d8 BAD_REQUEST`,
  "[P-59] clears the value when an empty one is set": `
    a 1 EX     -> +a1
    a set 1 one -> =a1 set
    a off 1    -> =a1
    b 1 EX     -> +b1 "one"
    b set 1    -> =b1 set
    b off 1    -> =b1
    a 2 EX     -> +a2
    a off 2    -> =a2
    c 1 PR     -> +c1`,
  "[P-59] reports a dead writer's value as invalid and a live writer's as valid, in every mode": `
    a 1 PW     -> +a1
    a set 1 one -> =a1 set
    b 1 CR     -> +b1 "one"
    a end      ->
    c 1 CR     -> +c1 "one"?
    d 1 PR     -> +d1 "one"?
    b 2 CW wait 0 -> -b2 BUSY
    d off 1    -> =d1
    b 3 CW     -> +b3 "one"?`,
  "[P-59] commits a value when its writer converts to a non-writing mode": `
    a 1 EX     -> +a1
    a set 1 one -> =a1 set
    a conv 1 PR as 7 -> ~a7 PR
    a end      ->
    b 1 PR     -> +b1 "one"`,
  "[P-59] keeps a value valid when its writer downgrades and upgrades": `
    a 1 EX     -> +a1
    a set 1 one -> =a1 set
    a conv 1 PR as 7 -> ~a7 PR
    a conv 1 EX as 8 -> ~a8 EX "one"
    a off 1    -> =a1
    b 1 EX     -> +b1 "one"`,
  "[P-59] rereads the value on an upgrade, whether or not it waits": `
    a 1 NL     -> +a1
    b 1 PW     -> +b1
    b set 1 one -> =b1 set
    a conv 1 CR as 7 -> ~a7 CR "one"
    a conv 1 PW as 8 ->
    b set 1 two -> =b1 set
    b end      -> ~a8 PW "two"?
    a conv 1 PW as 8 -> ~a8 PW "two"?
    a set 1 three -> =a1 set
    a conv 1 EX as 9 -> ~a9 EX "three"
    a conv 1 NL as 10 -> ~a10 NL "three"
    c 1 EX     -> +c1 "three"
    c set 1    -> =c1 set
    c off 1    -> =c1
    a conv 1 PR as 11 -> ~a11 PR`,
  "[P-31] [P-59] treats cancelling a held lock as a release, not as a dead writer": `
    a 1 EX     -> +a1
    a set 1 one -> =a1 set
    b 1 EX     ->
    a cancel 1 -> was held, +b1 "one"
    b set 1 two -> =b1 set
    c 1 EX     ->
    b off 1    -> =b1, +c1 "two"`,
  "[P-58] verifies a lock with the store": `
    a 1 EX     -> +a1
    a verify 1 as 8 -> ok a1
    a off 1    -> =a1
    a verify 1 as 9 -> -a9 NOT_HELD`,
};

/** Runs every scenario on a fresh fixture. */
export function storeSuite(what: string, openHarness: () => StoreHarness | Promise<StoreHarness>): void {
  for (const [name, scenario] of Object.entries(STORE_SCENARIOS)) {
    Deno.test(`${what}: ${name}`, async () => {
      await using harness = await openHarness();
      await runStoreScenario(harness, scenario);
    });
  }
  Deno.test(`${what}: [P-43] a renewal grants a full TTL from its response, unless maxHold is near`, async () => {
    await using harness = await openHarness();
    await runStoreScenario(harness, "a 1 EX x ttl 3000 hold 60000 -> +a1");
    for (let request = 2; request < 22; request++) {
      harness.storeOf("a").table.renew(
        { session: "a" as SessionId, request, lock: 1, ttlMs: undefined },
        harness.nowMs,
      );
      await yieldMicrotasks(10);
      harness.nowMs += 71.3;
      await harness.settle();
      deepEqual(harness.effects.splice(0).map((effect) => effect.type === "renewed" && effect.expiresInMs), [
        3_000,
      ]);
    }
  });
}
