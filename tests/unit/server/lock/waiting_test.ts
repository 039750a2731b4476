/**
 * Grant order, expiry, breaks and notifications. See `tests/support/lock_scenario.ts` for the notation.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { nameState } from "../../../../server/lock/responses.ts";
import { TRY_ADMISSION_MS } from "../../../../server/lock/claims.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { type AcquireOverrides, LockBench } from "../../../support/lock_bench.ts";
import { play, playOn, takeLockEvents } from "../../../support/lock_scenario.ts";

Deno.test("[P-23] waiters are granted in arrival order", () => {
  play(`
    a 1 EX     -> +a1
    b 1 EX     ->
    c 1 EX     ->
    a 2 EX     ->            # two requests of one session conflict like any others
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1
    c off 1    -> =c1, +a2
    a off 2    -> =a2`);
});

Deno.test("[P-23] a new request cannot overtake a conflicting waiter", () => {
  play(`
    a 1 PR     -> +a1
    b 1 EX     ->
    c 1 PR     ->            # compatible with the lock in force, but b was first
    d 1 PR wait 0 -> -d1 BUSY
    e 1 NL     -> +e1        # conflicts with nobody, so overtakes nobody
    a off 1    -> =a1, +b1
    b off 1    -> =b1, +c1`);
});

Deno.test("[P-23] a request can overtake compatible waiters", () => {
  play(`
    a 1 PW     -> +a1
    b 1 PR     ->
    c 1 CR     -> +c1        # compatible with PW and with the waiting PR
    d 1 CW     ->
    a off 1    -> =a1, +b1   # d conflicts with b
    e 1 CW     ->
    b off 1    -> =b1, +d1, +e1`);
});

Deno.test("[P-23] compatible waiters at the head of the queue are granted together", () => {
  play(`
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

Deno.test("[P-23] a stream of readers cannot starve a writer", () => {
  play(`
    a 1 PR     -> +a1
    w 1 EX     ->
    b 1 PR     ->
    a 2 PR     ->
    a off 1    -> =a1, +w1
    w off 1    -> =w1, +b1, +a2`);
});

Deno.test("[P-23] a wait times out exactly at its deadline and unblocks later waiters", () => {
  play(`
    a 1 PR         -> +a1
    b 1 EX wait 50 ->
    c 1 PR         ->
    at 49.9        ->
    at 50          -> -b1 TIMEOUT, +c1
    at 1000        ->`);
});

Deno.test("[P-23] a waiter can be granted just before it times out", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX wait 50 ->
    at 49.9        ->
    a off 1        -> =a1, +b1
    at 1000        ->`);
});

Deno.test("[P-27] a request is never granted after TIMEOUT", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX wait 50 ->
    at 50          -> -b1 TIMEOUT
    a off 1        -> =a1
    b cancel 1     -> was ended
    b off 1        -> -b1 NOT_HELD
    b 1 EX         -> -b1 NOT_HELD
    a 2 EX wait 0  -> +a2`);
});

Deno.test("[P-27] [P-31] cancel removes a wait, releases a lock, and ignores a finished request", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX         ->
    c 1 EX         ->
    b cancel 1     -> -b1 CANCELLED, was waiting
    b cancel 1     -> was ended
    a cancel 1     -> +c1, was held
    a cancel 1     -> was ended
    b 1 EX         -> -b1 NOT_HELD`);
});

Deno.test("[P-31] cancelling a waiter grants the requests that only it blocked", () => {
  play(`
    a 1 PR         -> +a1
    b 1 EX         ->
    c 1 PR         ->
    d 1 EX         ->
    e 1 PR         ->
    b cancel 1     -> -b1 CANCELLED, +c1, was waiting`);
});

Deno.test("[P-27] [P-31] a cancel that arrives before its acquire prevents the grant", () => {
  play(`
    a 1 CR y       -> +a1
    a cancel 3     -> was ended
    a 3 EX         -> -a3 NOT_HELD
    a 4 EX         -> +a4
    nobody cancel 1 -> was ended`);
});

Deno.test("[P-25] an acquire with a repeated id is treated as a retry", () => {
  play(`
    a 1 EX         -> +a1
    a 1 EX         -> +a1          # held: granted again
    b 1 EX wait 50 ->
    b 1 EX wait 0  ->              # waits: one answer, when it is decided
    a 1 PR         -> -a1 BAD_REQUEST
    a 1 EX y       -> -a1 BAD_REQUEST
    b 1 PR         -> -b1 BAD_REQUEST
    b 1 EX y       -> -b1 BAD_REQUEST
    a off 1        -> =a1, +b1
    a 1 EX         -> -a1 NOT_HELD # has ended
    a 7 PR y       -> +a7
    a 6 PR y       -> -a6 NOT_HELD # never was, but ids rise
    b off 1        -> =b1`);
});

Deno.test("[P-25] the id of a refused request cannot be reused", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX wait 0  -> -b1 BUSY
    a off 1        -> =a1
    b 1 EX wait 0  -> -b1 NOT_HELD
    b 2 EX wait 0  -> +b2`);
});

Deno.test("[P-30] release succeeds once, and only for a lock that the session holds", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX         ->
    b off 1        -> -b1 NOT_HELD   # waits
    a off 7        -> -a7 NOT_HELD   # never was
    a off 1 5      -> =a5 of 1, +b1
    a off 1 6      -> -a6 NOT_HELD
    a 7 PR         ->
    nobody off 1   -> -nobody1 NOT_HELD
    b off 1        -> =b1, +a7
    a off 1        -> -a1 NOT_HELD   # a later lock is not touched
    a off 7        -> =a7`);
});

Deno.test("[P-29] the per-session limits on locks and waits are enforced", () => {
  play(
    `
    a 1 EX         -> +a1
    a 2 EX y       -> +a2
    a 3 EX z       -> +a3
    a 4 EX w       -> -a4 LIMIT
    a 1 EX         -> +a1            # a retry is no new lock
    b 1 EX         ->
    b 2 EX y       ->
    b 3 EX z       -> -b3 LIMIT      # waitersPerSessionMax
    b 4 EX v       -> +b4            # a lock is not a wait
    b 5 EX u       -> -b5 LIMIT      # locks and waits together
    a off 1        -> =a1, +b1       # nothing that was there is touched
    a off 2        -> =a2, +b2`,
    { locksPerSessionMax: 3, waitersPerSessionMax: 2 },
  );
});

Deno.test("[P-29] the queue length limit is enforced", () => {
  play(
    `
    a 1 EX         -> +a1
    b 1 EX         ->
    c 1 EX         ->
    d 1 EX         -> -d1 QUEUE_FULL
    d 2 EX wait 0  -> -d2 BUSY
    d 3 EX y       -> +d3
    b cancel 1     -> -b1 CANCELLED, was waiting
    d 4 EX         ->
    a off 1        -> =a1, +c1`,
    { queueLengthMax: 2 },
  );
});

Deno.test("[P-13] endSession releases the session's locks and cancels its waits", () => {
  play(`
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

Deno.test("[P-50] losing a claim revokes the name's locks, notifies holders and keeps waiters", () => {
  play(`
    a 1 PR         -> +a1
    b 1 PR         -> +b1
    c 1 EX         ->
    d 1 PR         ->
    lose           -> !a1, !b1, +c1
    a off 1        -> -a1 NOT_HELD
    lose           -> !c1, +d1
    d off 1        -> =d1
    lose           ->`);
});

Deno.test("[P-51] LockTable.refuseWaiters ends every wait and keeps every lock", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX wait 50 ->
    c 1 EX y       -> +c1
    a 2 PR y       ->
    drain          -> -a2 DRAINING, -b1 DRAINING
    at 1000        ->
    a off 1        -> =a1
    c off 1        -> =c1`);
});

Deno.test("a request waits for an external holder and is granted on retry", () => {
  play(`
    world outside  ->
    a 1 EX wait 0  -> -a1 BUSY
    a 2 PR         ->
    b 1 PR         ->            # compatible with a, and refused by the world as well
    c 1 EX         ->
    retry          ->
    world yes      ->
    retry          -> +a2, +b1
    a off 2        -> =a2
    b off 1        -> =b1, +c1`);
});

Deno.test("waiters are granted when a new request finds the external holder gone", () => {
  play(`
    world outside  ->
    a 1 PR         ->
    b 1 PR         ->
    world yes      ->
    c 1 PR         -> +c1, +a1, +b1`);
});

Deno.test("a waiter whose claim fails is refused, and the next waiter is tried", () => {
  play(`
    a 1 EX         -> +a1
    b 1 PR         ->
    c 1 EX         ->
    world STORE_UNAVAILABLE ->
    a off 1        -> =a1, -b1 STORE_UNAVAILABLE, -c1 STORE_UNAVAILABLE
    world LIMIT    ->
    d 1 EX         -> -d1 LIMIT
    world yes      ->
    d 2 EX         -> +d2`);
});

Deno.test("async claims: success grants the request", () => {
  play(`
    world later    ->
    a 1 EX wait 50 ->
    b 1 EX wait 0  -> -b1 BUSY        # a has its place already
    a 1 EX         ->                 # a retry is the same wait
    late a 1 yes   -> +a1
    at 1000        ->
    a 1 EX         -> +a1
    a off 1        -> =a1`);
});

Deno.test("async claims: an error refuses the request and tries the next waiter", () => {
  play(`
    world later    ->
    a 1 EX         ->
    b 1 EX         ->
    late a 1 STORE_UNAVAILABLE -> -a1 STORE_UNAVAILABLE
    late b 1 LIMIT -> -b1 LIMIT
    a 1 EX         -> -a1 NOT_HELD`);
});

Deno.test("[P-23] async claims: an externally blocked request regains its queue position", () => {
  play(`
    world later    ->
    a 1 EX         ->
    b 1 EX         ->
    c 1 PR         ->
    late a 1 outside ->
    world yes      ->
    retry          -> +a1
    a off 1        -> =a1, +b1
    b off 1        -> =b1, +c1`);
});

Deno.test("async claims: an externally blocked mode is not retried immediately", () => {
  const bench = play(`
    world later    ->
    a 1 EX         ->
    b 1 EX         ->
    late a 1 outside ->`);
  equal(bench.claims.count.admit, 1);
  equal(bench.claims.count.awaitOutside, 1);
  deepEqual(bench.claims.pending, []);
});

Deno.test("async claims: waiters compatible with a blocked request are still tried", () => {
  play(`
    world later    ->
    a 1 CR         ->
    b 1 PW         ->
    late b 1 outside ->
    late a 1 yes   -> +a1
    retry          ->
    late b 1 yes   -> +b1`);
});

Deno.test("[P-23] async claims: an externally blocked try-lock is refused", () => {
  play(`
    world later    ->
    a 1 EX wait 0  ->
    late a 1 outside -> -a1 BUSY`);
});

Deno.test("[P-23] [P-27] async claims: a stalled try-lock fails after TRY_ADMISSION_MS and is never granted", () => {
  play(`
    world later    ->
    a 1 EX wait 0  ->
    at ${TRY_ADMISSION_MS - 1} ->
    at ${TRY_ADMISSION_MS} -> -a1 STORE_UNAVAILABLE
    b 1 EX         ->                # waits for the answer to a
    late a 1 yes   ->                # b is asked for next
    late b 1 yes   -> +b1
    a off 1        -> -a1 NOT_HELD`);
});

Deno.test("[I-17] [P-27] async claims: a request that timed out is never granted", () => {
  play(`
    world later    ->
    a 1 PR wait 50 ->
    b 1 PR         ->
    at 50          -> -a1 TIMEOUT
    late b 1 yes   -> +b1
    late a 1 yes   ->
    a cancel 1     -> was ended
    b off 1        -> =b1`);
});

Deno.test("[P-27] [P-31] async claims: a cancelled request is never granted", () => {
  play(`
    world later    ->
    a 1 EX         ->
    b 1 EX         ->
    a cancel 1     -> -a1 CANCELLED, was waiting
    a cancel 1     -> was ended
    a 1 EX         -> -a1 NOT_HELD
    late a 1 yes   ->
    late b 1 yes   -> +b1
    b off 1        -> =b1`);
});

Deno.test("[P-13] async claims: a request of an ended session is never granted", () => {
  for (const answer of ["yes", "outside", "STORE_UNAVAILABLE"]) {
    play(`
      world later    ->
      a 1 EX wait 50 ->
      b 1 EX         ->
      a end          ->
      at 100         ->
      late a 1 ${answer} ->
      late b 1 yes   -> +b1
      b end          ->`);
  }
});

Deno.test("[P-51] refuseWaiters refuses a request whose claim is pending", () => {
  play(`
    world later    ->
    a 1 EX         ->
    b 1 EX         ->
    drain          -> -a1 DRAINING, -b1 DRAINING
    late a 1 yes   ->`);
});

Deno.test("[P-50] losing a name does not affect a request whose claim is pending", () => {
  play(`
    a 1 CR         -> +a1
    world later    ->
    b 1 CR         ->
    lose           -> !a1
    late b 1 yes   -> +b1`);
});

Deno.test("[P-29] a request whose claim is pending counts toward the session's limit", () => {
  play(
    `
    world later    ->
    a 1 EX         ->
    a 2 EX y       ->
    a 3 EX z       -> -a3 LIMIT
    late a 1 yes   -> +a1
    late a 2 yes   -> +a2`,
    { locksPerSessionMax: 2 },
  );
});

Deno.test("[P-26] a stalled request's blockers include neither itself nor withdrawn requests", () => {
  const bench = new LockBench();
  bench.open("a", "b", "c");
  bench.claims.answer = () => "later";
  bench.acquire("a", 1, "EX", { waitMs: 50 });
  bench.acquire("b", 1, "EX", { waitMs: 60 });
  bench.timers.run(bench.now = 70);
  bench.acquire("c", 1, "EX", { waitMs: 0 });
  const [first, second, third, ...rest] = bench.effects;
  deepEqual(rest, []);
  ok(first?.type === "refused" && second?.type === "refused" && third?.type === "refused");
  deepEqual(first.blockedBy, []);
  match(first.message, /the store has not responded yet/);
  deepEqual(second.blockedBy, [], "a has gone");
  deepEqual(third.blockedBy, []);
});

Deno.test("[P-40] nameState lists admitting requests as waiters, in arrival order", () => {
  const bench = new LockBench();
  bench.open("a");
  bench.acquire("a", 1, "CR");
  bench.claims.answer = () => "later";
  bench.acquire("a", 2, "PR");
  bench.acquire("a", 3, "EX");
  bench.acquire("a", 4, "EX");
  bench.cancel("a", 4);
  const { held, waiting, heldCount, waitingCount } = nameState(bench.table.resources, "x", 8, 0);
  deepEqual([held, waiting].map((list) => list.map((party) => party.request)), [[1], [2, 3]]);
  deepEqual([heldCount, waitingCount], [1, 2]);
  bench.admitted(bench.claims.pending[0] as never, "yes");
  // The holder with the highest token is always included.
  deepEqual(nameState(bench.table.resources, "x", 1, 0).held.map((party) => party.request), [2]);
  deepEqual(nameState(bench.table.resources, "x", 1, 0).heldCount, 2);
});

Deno.test("[P-34] TTL expiry notifies the holder and grants the next waiter", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    b 1 EX         ->
    at 59.9        ->
    at 60          -> ?a1 30
    at 89.9        ->
    at 90          -> !a1 expired, +b1
    a off 1        -> -a1 NOT_HELD
    a renew 1      -> -a1 NOT_HELD
    at 1000        ->`);
});

Deno.test("[P-34] the TTL starts at the grant, not at the request", () => {
  play(`
    a 1 EX         -> +a1
    b 1 EX ttl 90 wait 500 ->
    at 400         ->
    a off 1        -> =a1, +b1 until 490
    at 460         -> ?b1 30
    b 1 EX         -> +b1 until 490   # asked for again, as it is
    at 490         -> !b1 expired`);
});

Deno.test("[P-43] renew restarts the TTL, and can change it for later renewals", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    at 50          ->
    a renew 1      -> ^a1 until 140
    at 90          ->
    a renew 1 ttl 300 -> ^a1 until 390
    at 200         ->
    a renew 1      -> ^a1 until 500
    at 400         -> ?a1 100
    a renew 1 ttl 9 -> ^a1 until 409
    at 406         -> ?a1 3
    at 409         -> !a1 expired`);
});

Deno.test("[P-43] renewing a lock without a TTL has no effect unless it sets one", () => {
  play(`
    a 1 EX         -> +a1
    a renew 1      -> ^a1
    at 1000        ->
    a renew 1 ttl 90 -> ^a1 until 1090
    at 1089        -> ?a1 1
    b renew 1      -> -b1 NOT_HELD
    b 1 EX         ->
    b renew 1      -> -b1 NOT_HELD    # waits
    at 1090        -> !a1 expired, +b1`);
});

Deno.test("[P-35] [P-43] a lock expires at maxHold despite renewals", () => {
  play(`
    a 1 EX hold 90 -> +a1 until 90
    a renew 1      -> ^a1 until 90
    at 60          -> ?a1 30
    at 90          -> !a1 max-hold
    a 2 EX ttl 60 hold 100 -> +a2 until 150
    at 120         ->
    a renew 2      -> ^a2 until 180
    at 150         ->
    a renew 2 ttl 5000 -> ^a2 until 190
    at 190         -> !a2 max-hold`);
});

Deno.test("[P-34] [P-35] the loss reason names the deadline that came first", () => {
  play(`
    a 1 EX ttl 50 hold 90 -> +a1 until 50
    b 1 EX y ttl 90 hold 50 -> +b1 until 50
    at 1000        -> !a1 expired, !b1 max-hold`);
});

Deno.test("[P-52] a holder is warned when a third of ttl or maxHold remains, whichever is shorter", () => {
  play(`
    a 1 EX x ttl 90 hold 900 -> +a1 until 90
    a 2 EX y ttl 900 hold 90 -> +a2 until 90
    at 59          ->
    at 60          -> ?a1 30, ?a2 30`);
});

Deno.test("[P-52] a holder is warned once per grant or renewal", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    at 60          -> ?a1 30
    at 61          ->
    at 70          ->
    a renew 1      -> ^a1 until 160
    at 129         ->
    at 130         -> ?a1 30
    at 159         ->
    at 160         -> !a1 expired`);
});

Deno.test("[P-34] overdue deadlines are processed in order", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    b 1 EX wait 80 ->
    c 1 EX ttl 60  ->
    at 1000        -> -b1 TIMEOUT, !a1 expired, +c1 until 1060
    at 2000        -> !c1 expired`);
});

Deno.test("[P-34] a lock that is released, or ended with its session, does not expire", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    a off 1        -> =a1
    b 1 EX ttl 90  -> +b1 until 90
    b end          ->
    c 1 EX ttl 90 hold 50 -> +c1 until 50
    at 40          -> ?c1 10
    c cancel 1     -> was held
    at 1000        ->`);
});

Deno.test("[P-34] [P-38] a conversion does not change the expiry time", () => {
  play(`
    a 1 EX ttl 90  -> +a1 until 90
    at 50          ->
    a conv 1 PR as 7 -> ~a7 PR
    at 60          -> ?a1 30
    a conv 1 EX as 8 -> ~a8 EX
    at 90          -> !a1 expired`);
});

Deno.test("[P-32] [P-34] a multi-name lock expires on all its names", () => {
  play(`
    a 1 EX x,y ttl 90 -> +a1 until 90
    b 1 EX y       ->
    c 1 EX x       ->
    at 60          -> ?a1 30
    at 90          -> !a1 expired, +c1, +b1`);
});

Deno.test("[P-44] break revokes the lock with the given token and notifies its holder", () => {
  const bench = new LockBench();
  bench.open("a", "b", "admin");
  bench.watch();
  bench.acquire("a", 1, "EX", { reason: "nightly" });
  bench.acquire("b", 1, "EX");
  const [granted] = bench.effects;
  ok(granted?.type === "granted");
  bench.effects = [];
  const { token } = granted.fenced[0];
  bench.table.break({ session: "admin" as never, request: 9, name: "x", token, reason: "host is gone" }, 0);
  const [broken, lost, next] = bench.effects;
  ok(broken?.type === "broken" && lost?.type === "lost" && next?.type === "granted");
  deepEqual(broken.parties.map(({ session, token, reason }) => [session, token, reason]), [[
    "a",
    token,
    "nightly",
  ]]);
  const why = "host is gone";
  deepEqual(lost, { type: "lost", session: "a", lock: 1, name: "x", token, reason: "broken", why });
  deepEqual([next.session, next.request], ["b", 1]);
  ok(next.fenced[0].token > token, "[P-24] the next one has a greater token");
  deepEqual(takeLockEvents(bench), [
    "granted a1 x",
    "waiting b1 x",
    "broken a1 x host is gone",
    "granted b1 x",
  ]);
  bench.check();
});

Deno.test("[P-44] break does not affect newer locks, other names or waiters", () => {
  play(`
    a 1 EX         -> +a1             # token 1
    z break x 2 why -> -z0 STALE_TOKEN
    z break x 0 why -> -z0 STALE_TOKEN
    z break y 1 why -> -z0 NOT_HELD
    a off 1        -> =a1
    z break x 1 why -> -z0 NOT_HELD
    b 1 EX         -> +b1             # token 2
    c 1 EX         ->
    z break x 1 why -> -z0 STALE_TOKEN
    z break x 2 why -> broke b1, !b1 broken why, +c1
    z break x 2 why -> -z0 STALE_TOKEN`);
});

Deno.test("[P-44] [P-86] one break revokes at most 1,000 readers that share a token", () => {
  const bench = new LockBench({ locksPerSessionMax: 2_000 });
  bench.open("a");
  for (let id = 1; id <= 1_500; id++) bench.acquire("a", id, "PR");
  const [session, name, token] = ["a" as SessionId, "x", 7];
  for (const place of bench.table.resources.get(name)!.held) place.token = token;
  for (const left of [500, 0]) {
    bench.table.break({ session, request: 9_999, name, token, reason: "too many" }, bench.now);
    equal(bench.table.lockCount, left);
  }
});

Deno.test("[P-44] a break with a stale token reports the current token", () => {
  const bench = play("a 1 EX -> +a1");
  bench.table.break({ session: "z" as never, request: 9, name: "x", token: 7, reason: "" }, 0);
  const [refused] = bench.effects;
  ok(refused?.type === "refused");
  match(refused.message, /^Cannot break "x" with token 7: it is held with token 1\.$/);
});

Deno.test("[P-32] [P-44] breaking one name revokes the whole multi-name lock", () => {
  play(`
    a 1 EX x,y     -> +a1             # tokens 1 and 2
    b 1 EX x       ->
    c 1 EX y       ->
    z break y 1 why -> -z0 STALE_TOKEN
    z break y 2 why -> broke a1, !a1 broken why, +b1, +c1`);
});

Deno.test("[P-44] break matches a converting lock by its current token, not an earlier token", () => {
  play(`
    a 1 PR         -> +a1
    a conv 1 EX as 7 -> ~a7 EX        # token 2
    z break x 1 why -> -z0 STALE_TOKEN
    z break x 2 why -> broke a1, !a1 broken why`);
});

Deno.test("[P-44] break skips NL locks, including those with a pending conversion", () => {
  play(`
    a 1 PR         -> +a1             # token 1
    n 1 NL         -> +n1             # shares it
    b 1 EX         ->
    n conv 1 EX as 7 ->
    z break x 1 why -> broke a1, !a1 broken why, ~n7 EX
    n off 1        -> =n1, +b1
    b off 1        -> =b1
    n 8 NL         -> +n8             # token 3
    z break x 3 why -> -z0 NOT_HELD
    n off 8        -> =n8`);
});

Deno.test("[P-37] [P-53] a holder that opted in gets one yield notice per new waiter", () => {
  play(`
    a 1 PR yield   -> +a1
    b 1 PR yield   -> +b1
    c 1 PR         -> +c1             # does not wish it
    d 1 CR wait 0  -> +d1
    e 1 EX wait 0  -> -e1 BUSY        # did not wait
    e 2 EX         -> %a1 x e2, %b1 x e2
    e 2 EX         ->                 # the same wait
    f 1 PR         ->                 # waits for e, not for the holders
    b off 1        -> =b1
    g 1 CW         -> %a1 x g1
    retry          ->`);
});

Deno.test("[P-53] [P-86] finding yield notices takes linear time in locks and waits", () => {
  const COUNT = 200;
  const path = { names: namesOfPaths(["x"]), paths: ["x"] };
  const many = (bench: LockBench, session: string, mode: Mode, wish: AcquireOverrides = {}) => {
    for (let id = 1; id <= COUNT; id++) bench.acquire(session, id, mode, wish);
  };
  const crowds: Record<string, (bench: LockBench) => void> = {
    "its own waits": (bench) => {
      bench.acquire("b", 1, "EX");
      many(bench, "a", "EX", { yieldNotice: true });
    },
    "conversions that it does not block": (bench) => {
      bench.acquire("c", 1, "CW");
      many(bench, "a", "CR", { yieldNotice: true });
      many(bench, "b", "NL");
      for (let id = 1; id <= COUNT; id++) bench.convert("b", id, id < COUNT ? "PR" : "EX", { request: -id });
    },
    "waits for its own path": (bench) => {
      many(bench, "a", "PR", { ...path, yieldNotice: true });
      many(bench, "b", "EX", path);
    },
  };
  for (const [what, crowd] of Object.entries(crowds)) {
    const bench = new LockBench();
    bench.open("a", "b", "c");
    crowd(bench);
    const looks = bench.countAccesses(() => bench.table.resendYieldNotices("a" as SessionId));
    ok(looks < 30 * COUNT, `${what}: ${looks}`);
  }
});

Deno.test("[P-53] a resumed holder gets one yield notice per lock, not per name", () => {
  const bench = new LockBench();
  bench.open("a", "b");
  for (const session of ["a", "b"]) bench.acquire(session, 1, "EX", { names: ["x", "y"], yieldNotice: true });
  bench.effects = [];
  bench.table.resendYieldNotices("a" as SessionId);
  equal(bench.effects.length, 1);
});

Deno.test("[P-53] of two equivalent locks, the converting lock gets no yield notice for itself", () => {
  const bench = new LockBench();
  bench.open("a", "b");
  bench.acquire("b", 1, "PR");
  for (const id of [1, 2]) bench.acquire("a", id, "CR", { yieldNotice: true });
  bench.convert("a", 1, "EX", { request: 3 });
  bench.acquire("b", 2, "EX");
  bench.effects = [];
  bench.table.resendYieldNotices("a" as SessionId);
  const told = bench.effects.map((one) => one.type === "yield" && [one.lock, one.by.session, one.by.request]);
  deepEqual(told, [[1, "b", 2], [2, "a", 1]]);
});

Deno.test("[P-39] [P-53] a holder gets yield notices for other conversions, but not for its own", () => {
  play(`
    a 1 PR yield   -> +a1
    b 1 PR yield   -> +b1
    b conv 1 EX as 7 -> %a1 x b1
    a off 1        -> =a1, ~b7 EX`);
});

Deno.test("[P-32] [P-53] a yield notice for a multi-name lock identifies the contended name", () => {
  play(`
    a 1 EX x,y,z yield -> +a1
    b 1 EX w,y,z   -> %a1 y b1, %a1 z b1`);
});

Deno.test("[P-53] a waiter that is repeatedly blocked externally causes one yield notice", () => {
  const bench = play(`
    a 1 CR yield   -> +a1
    world later    ->
    b 1 PR         ->
    late b 1 outside ->`);
  bench.watch();
  playOn(
    bench,
    `
    c 1 EX         -> %a1 x c1
    retry          ->
    late b 1 outside ->
    retry          ->
    late b 1 outside ->
    world yes      ->
    a off 1        -> =a1, +b1`,
  );
  deepEqual(takeLockEvents(bench), ["waiting c1 x", "released a1 x", "granted b1 x"]);
});

Deno.test("the watcher receives each name's events in order", () => {
  const bench = new LockBench();
  bench.watch();
  playOn(
    bench,
    `
    a 1 EX ttl 90  -> +a1 until 90
    a 1 EX         -> +a1 until 90    # no grant anew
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
  deepEqual(takeLockEvents(bench), [
    ...["granted a1 x", "waiting b1 x", "waiting c1 x", "waiting d2 x", "waiting e1 x", "waiting f1 x"],
    ...["gave-up e1 x", "gave-up f1 x session", "gave-up c1 x", "lost a1 x expired", "granted b1 x"],
    ...["lost b1 x store", "granted d2 x", "waiting g1 x", "gave-up g1 x", "lost d2 x session"],
  ]);
});

Deno.test("a refused request produces an event only if it had waited", () => {
  const bench = new LockBench();
  bench.watch();
  playOn(
    bench,
    `
    a 1 EX         -> +a1
    b 1 EX         ->
    c 1 EX x,y     ->
    world LIMIT    ->
    a off 1        -> =a1, -b1 LIMIT, -c1 LIMIT
    d 1 EX         -> -d1 LIMIT
    world later    ->
    d 2 EX         ->
    d cancel 2     -> -d2 CANCELLED, was waiting
    late d 2 yes   ->
    d 3 EX         ->
    late d 3 LIMIT -> -d3 LIMIT
    d 4 EX         ->
    late d 4 outside ->
    retry          ->
    late d 4 LIMIT -> -d4 LIMIT`,
  );
  deepEqual(takeLockEvents(bench), [
    ...["granted a1 x", "waiting b1 x", "waiting c1 x", "waiting c1 y", "released a1 x"],
    ...["gave-up b1 x", "gave-up c1 x", "gave-up c1 y", "waiting d4 x", "gave-up d4 x"],
  ]);
});

Deno.test("an event includes the public details of the holder or waiter", () => {
  const bench = new LockBench();
  bench.open("a");
  bench.watch();
  bench.now = 5;
  const labels = { job: "nightly" };
  bench.acquire("a", 1, "EX", { owner: "o", reason: "rebill", labels, ttlMs: 90 });
  const [happening] = bench.lockEvents;
  const known = { owner: "o", reason: "rebill", labels, expires: 95, since: 5, token: 1 };
  deepEqual(happening?.party, { session: "a", request: 1, mode: "EX", client: { name: "a" }, ...known });
  bench.table.watch(undefined);
  bench.release("a", 1);
  equal(bench.lockEvents.length, 1);
});

Deno.test("a truncated blocker count is reported as a lower bound", () => {
  for (
    const [mode, says] of [["PR", /and at least 7 more\.$/], ["EX", /, with at least 7 waiting\.$/]] as const
  ) {
    const bench = new LockBench();
    bench.open("a");
    for (let id = 1; id <= 20; id++) bench.acquire("a", id, mode);
    bench.acquire("a", 21, "EX", { waitMs: 0 });
    const refused = bench.effects.at(-1);
    ok(refused?.type === "refused" && says.test(refused.message), JSON.stringify(refused));
  }
});
