/**
 * Grant order, expiry, breaks and notifications. See `tests/support/model/lock_scenario.ts` for the notation.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { nameState } from "../../../../server/lock/queries.ts";
import { TRY_ADMISSION_MS } from "../../../../server/lock/admission.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { type AcquireOverrides, LockFixture } from "../../../support/model/lock_fixture.ts";
import { runScenario, runScenarioOn, takeLockEvents } from "../../../support/model/lock_scenario.ts";

Deno.test("[P-23] compatible waiters at the head of the queue are granted together", () => {
  runScenario(`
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
    e off 1    -> =e1, +f1`);
});

Deno.test("[P-27] [P-31] a cancel that arrives before its acquire prevents the grant", () => {
  runScenario(`
    a 1 CR y       -> +a1
    a cancel 3     -> was ended
    a 3 EX         -> -a3 NOT_HELD
    a 4 EX         -> +a4
    nobody cancel 1 -> was ended`);
});

Deno.test("[P-13] endSession releases the session's locks and cancels its waits", () => {
  runScenario(`
    a 1 EX         -> +a1
    a 2 EX y       -> +a2
    b 1 PR         ->
    b 2 EX y wait 50 ->
    a 3 EX         ->
    c 1 PR         ->
    a end          -> +b1, +c1, +b2
    a end          ->
    a 4 EX z       -> -a4 SESSION_GONE
    b end          ->
    at 1000        ->
    c end          ->`);
});

Deno.test("waiters are granted when a new request finds the external holder gone", () => {
  runScenario(`
    world external  ->
    a 1 PR         ->
    b 1 PR         ->
    world yes      ->
    c 1 PR         -> +c1, +a1, +b1`);
});

Deno.test("[P-23] a try-lock waits for a pending lock file, and the report decides it", () => {
  for (const [report, effect] of [["yes", "+a1"], ["external", "-a1 BUSY"], ["LIMIT", "-a1 LIMIT"]]) {
    runScenario(`
      world pending  ->
      a 1 EX wait 0  ->
      retry          ->
      world ${report} ->
      retry          -> ${effect}`);
  }
});

Deno.test("[P-23] [P-27] a try-lock whose lock file stays pending fails after TRY_ADMISSION_MS and is never granted", () => {
  runScenario(`
    world pending  ->
    a 1 EX wait 0  ->
    at ${TRY_ADMISSION_MS - 1} ->
    at ${TRY_ADMISSION_MS} -> -a1 STORE_UNAVAILABLE
    world yes      ->
    retry          ->
    a off 1        -> -a1 NOT_HELD`);
});

Deno.test("[P-29] a request whose lock file is pending counts toward the session's limit", () => {
  runScenario(
    `
    world pending  ->
    a 1 EX         ->
    a 2 EX y       ->
    a 3 EX z       -> -a3 LIMIT`,
    { locksPerSessionMax: 2 },
  );
});

Deno.test("[P-26] a stalled request's blockers include neither itself nor withdrawn requests", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  // The store never responds, so both time out.
  fixture.admitter.resultFor = () => "pending";
  fixture.acquire("a", 1, "EX", { waitMs: 50 });
  fixture.acquire("b", 1, "EX", { waitMs: 60 });
  fixture.timers.run(fixture.now = 70);
  const [first, second, ...rest] = fixture.effects;
  deepEqual(rest, []);
  ok(first?.type === "refused" && second?.type === "refused");
  deepEqual(first.blockedBy, []);
  match(first.message, /the store has not responded yet/);
  deepEqual(second.blockedBy, [], "the request of a has timed out, and no longer blocks");
});

Deno.test("[P-40] a truncated nameState includes the holder with the highest token", () => {
  const { table } = runScenario(`
    a 1 CR         -> +a1
    a 2 PR         -> +a2`);
  const { held, heldCount } = nameState(table.resources, "x", { holdersMax: 1 }, 0);
  deepEqual([held.map((party) => party.request), heldCount], [[2], 2]);
});

Deno.test("[P-52] a holder is warned when a third of ttl or maxHold remains, whichever is shorter", () => {
  runScenario(`
    a 1 EX x ttl 90 hold 900 -> +a1 until 90
    a 2 EX y ttl 900 hold 90 -> +a2 until 90
    at 59          ->
    at 60          -> ?a1 30, ?a2 30`);
});

Deno.test("[P-44] break revokes the lock with the given token and notifies its holder", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "admin");
  fixture.watch();
  fixture.acquire("a", 1, "EX", { reason: "nightly" });
  fixture.acquire("b", 1, "EX");
  const [granted] = fixture.effects;
  ok(granted?.type === "granted");
  fixture.effects = [];
  const { token } = granted.fenced[0];
  fixture.table.break({ session: "admin" as never, request: 9, name: "x", token, reason: "host is gone" }, 0);
  const [broken, lost, next] = fixture.effects;
  ok(broken?.type === "broken" && lost?.type === "lost" && next?.type === "granted");
  deepEqual(broken.parties.map(({ session, token, reason }) => [session, token, reason]), [[
    "a",
    token,
    "nightly",
  ]]);
  const why = "host is gone";
  deepEqual(lost, { type: "lost", session: "a", lock: 1, name: "x", token, reason: "broken", why });
  deepEqual([next.session, next.request], ["b", 1]);
  ok(next.fenced[0].token > token, "[P-24] the next holder has a greater token");
  deepEqual(takeLockEvents(fixture), [
    "granted a1 x",
    "waiting b1 x",
    "broken a1 x host is gone",
    "granted b1 x",
  ]);
  fixture.check();
});

Deno.test("[P-44] [P-86] one break revokes at most 1,000 readers that share a token", () => {
  const fixture = new LockFixture({ locksPerSessionMax: 2_000 });
  fixture.open("a");
  for (let id = 1; id <= 1_500; id++) fixture.acquire("a", id, "PR");
  const [session, name, token] = ["a" as SessionId, "x", 7];
  for (const entry of fixture.table.resources.get(name)!.held) entry.token = token;
  for (const remainingLocks of [500, 0]) {
    fixture.table.break({ session, request: 9_999, name, token, reason: "too many" }, fixture.now);
    equal(fixture.table.lockCount, remainingLocks);
  }
});

Deno.test("[P-44] a break with a stale token reports the current token", () => {
  const fixture = runScenario("a 1 EX -> +a1");
  fixture.table.break({ session: "z" as never, request: 9, name: "x", token: 7, reason: "" }, 0);
  const [refused] = fixture.effects;
  ok(refused?.type === "refused");
  match(refused.message, /^Cannot break "x" with token 7: it is held with token 1\.$/);
});

Deno.test("[P-53] [P-86] finding yield notices takes linear time in locks and waits", () => {
  const COUNT = 200;
  const path = { names: namesOfPaths(["x"]), paths: ["x"] };
  const acquireMany = (
    fixture: LockFixture,
    session: string,
    mode: Mode,
    overrides: AcquireOverrides = {},
  ) => {
    for (let id = 1; id <= COUNT; id++) fixture.acquire(session, id, mode, overrides);
  };
  const scenarios: Record<string, (fixture: LockFixture) => void> = {
    "its own waits": (fixture) => {
      fixture.acquire("b", 1, "EX");
      acquireMany(fixture, "a", "EX", { yieldNotice: true });
    },
    "conversions that it does not block": (fixture) => {
      fixture.acquire("c", 1, "CW");
      acquireMany(fixture, "a", "CR", { yieldNotice: true });
      acquireMany(fixture, "b", "NL");
      for (let id = 1; id <= COUNT; id++) {
        fixture.convert("b", id, id < COUNT ? "PR" : "EX", { request: -id });
      }
    },
    "waits for its own path": (fixture) => {
      acquireMany(fixture, "a", "PR", { ...path, yieldNotice: true });
      acquireMany(fixture, "b", "EX", path);
    },
  };
  for (const [what, setUp] of Object.entries(scenarios)) {
    const fixture = new LockFixture();
    fixture.open("a", "b", "c");
    setUp(fixture);
    const accesses = fixture.countAccesses(() => fixture.table.resendYieldNotices("a" as SessionId));
    ok(accesses < 30 * COUNT, `${what}: ${accesses}`);
  }
});

Deno.test("[P-53] a resumed holder gets one yield notice per lock, not per name", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  for (const session of ["a", "b"]) {
    fixture.acquire(session, 1, "EX", { names: ["x", "y"], yieldNotice: true });
  }
  fixture.effects = [];
  fixture.table.resendYieldNotices("a" as SessionId);
  equal(fixture.effects.length, 1);
});

Deno.test("[P-53] of two equivalent locks, the converting lock gets no yield notice for itself", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("b", 1, "PR");
  for (const id of [1, 2]) fixture.acquire("a", id, "CR", { yieldNotice: true });
  fixture.convert("a", 1, "EX", { request: 3 });
  fixture.acquire("b", 2, "EX");
  fixture.effects = [];
  fixture.table.resendYieldNotices("a" as SessionId);
  const reported = fixture.effects.map((one) =>
    one.type === "yield" && [one.lock, one.by.session, one.by.request]
  );
  // Lock 1 is notified of b's request, and lock 2 of the conversion of lock 1.
  deepEqual(reported, [[1, "b", 2], [2, "a", 1]]);
});

Deno.test("[P-53] a waiter that is repeatedly blocked externally causes one yield notice", () => {
  const fixture = runScenario(`
    a 1 CR yield   -> +a1
    world external ->
    b 1 PR         ->`);
  fixture.watch();
  runScenarioOn(
    fixture,
    `
    c 1 EX         -> %a1 x c1
    retry          ->
    retry          ->
    world yes      ->
    a off 1        -> =a1, +b1`,
  );
  deepEqual(takeLockEvents(fixture), ["waiting c1 x", "released a1 x", "granted b1 x"]);
});

Deno.test("the watcher receives each name's events in order", () => {
  const fixture = new LockFixture();
  fixture.watch();
  runScenarioOn(
    fixture,
    `
    a 1 EX ttl 90  -> +a1 until 90
    a 1 EX         -> +a1 until 90    # a retry causes no second event
    b 1 PR         ->
    b 1 PR         ->
    c 1 PR wait 50 ->
    d 1 EX wait 0  -> -d1 BUSY
    d 2 EX         ->
    e 1 EX         ->
    f 1 EX         ->
    e cancel 1     -> -e1 CANCELLED, was waiting
    f end          ->
    at 50          -> -c1 TIMEOUT
    at 60          -> ?a1 30
    at 90          -> !a1 expired, +b1
    lose           -> !b1, +d2
    g 1 EX         ->
    drain          -> -g1 DRAINING
    d end          ->`,
  );
  deepEqual(takeLockEvents(fixture), [
    ...["granted a1 x", "waiting b1 x", "waiting c1 x", "waiting d2 x", "waiting e1 x", "waiting f1 x"],
    ...["abandoned e1 x", "abandoned f1 x session", "abandoned c1 x", "lost a1 x expired", "granted b1 x"],
    ...["lost b1 x store", "granted d2 x", "waiting g1 x", "abandoned g1 x", "lost d2 x session"],
  ]);
});

Deno.test("a refused request produces an event only if it had waited", () => {
  const fixture = new LockFixture();
  fixture.watch();
  runScenarioOn(
    fixture,
    `
    a 1 EX         -> +a1
    b 1 EX         ->
    c 1 EX x,y     ->
    world LIMIT    ->
    a off 1        -> =a1, -b1 LIMIT, -c1 LIMIT
    d 1 EX         -> -d1 LIMIT
    world pending  ->
    d 2 EX         ->
    d cancel 2     -> -d2 CANCELLED, was waiting
    d 3 EX         ->
    world LIMIT    ->
    retry          -> -d3 LIMIT
    world pending  ->
    d 4 EX         ->
    world external ->
    retry          ->
    world LIMIT    ->
    retry          -> -d4 LIMIT`,
  );
  deepEqual(takeLockEvents(fixture), [
    ...["granted a1 x", "waiting b1 x", "waiting c1 x", "waiting c1 y", "released a1 x"],
    ...["abandoned b1 x", "abandoned c1 x", "abandoned c1 y", "waiting d4 x", "abandoned d4 x"],
  ]);
});

Deno.test("an event includes the public details of the holder or waiter", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  fixture.watch();
  fixture.now = 5;
  const labels = { job: "nightly" };
  fixture.acquire("a", 1, "EX", { owner: "o", reason: "rebill", labels, ttlMs: 90 });
  const [event] = fixture.lockEvents;
  const details = { owner: "o", reason: "rebill", labels, expires: 95, since: 5, token: 1 };
  deepEqual(event?.party, { session: "a", request: 1, mode: "EX", client: { name: "a" }, ...details });
  fixture.table.watch(undefined);
  fixture.release("a", 1);
  equal(fixture.lockEvents.length, 1);
});

Deno.test("a truncated blocker count is reported as a lower bound", () => {
  for (
    const [mode, expected] of [
      ["PR", /and at least 7 more\.$/],
      ["EX", /, with at least 7 waiting\.$/],
    ] as const
  ) {
    const fixture = new LockFixture();
    fixture.open("a");
    // Twenty holders (PR), or one holder and 19 waiters (EX). An error lists at most eight.
    for (let id = 1; id <= 20; id++) fixture.acquire("a", id, mode);
    fixture.acquire("a", 21, "EX", { waitMs: 0 });
    const refused = fixture.effects.at(-1);
    ok(refused?.type === "refused" && expected.test(refused.message), JSON.stringify(refused));
  }
});
