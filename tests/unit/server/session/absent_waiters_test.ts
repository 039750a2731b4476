// When the waiters of a disconnected or silent client are passed [P-206], on a manual clock.
import { equal } from "node:assert/strict";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { SessionFixture, TestClient } from "../../../support/daemon/session_fixture.ts";

/** Queues a client with a grace period, and another one behind it. */
function setUp(fixture: SessionFixture) {
  const [holder, first, second] = [
    fixture.connect(),
    fixture.connect({ graceMs: 60_000 }),
    fixture.connect(),
  ];
  const lock = holder.acquire("x");
  const [firstWait, secondWait] = [first.acquire("x"), second.acquire("x")];
  return {
    first,
    firstWait,
    release: () => holder.release(lock),
    secondOutcome: () => second.outcomeOf(secondWait),
  };
}

/** Advances the clock as a running daemon sees it. */
function run(fixture: SessionFixture, ms: number): void {
  for (let left = ms; left > 0; left -= 500) fixture.pass(500);
}

/** Gives a client heartbeats, and returns how often it has been pinged. */
function withHeartbeat(client: TestClient, lastHeardMs: number): { count: number } {
  const pings = { count: 0 };
  Object.assign(client, { heartbeat: {}, lastHeardMs, ping: () => pings.count++ });
  return pings;
}

Deno.test("[P-206] [I-14] a disconnected waiter holds up the queue for 5 s (L1)", () => {
  using fixture = new SessionFixture();
  const { first, release, secondOutcome } = setUp(fixture);
  first.dropConnection();
  release();
  run(fixture, 4_500);
  equal(secondOutcome(), "pending");
  run(fixture, 500);
  equal(secondOutcome(), "granted");
  equal(first.session.locks.waiterCount, 1);
});

Deno.test("[P-206] each disconnect has its own 5 s", () => {
  using fixture = new SessionFixture();
  const { first, release, secondOutcome } = setUp(fixture);
  first.dropConnection();
  run(fixture, 4_000);
  const resumed = fixture.resume(first);
  fixture.sessions.absentWaiters.onPresent(resumed.session, fixture.nowMs);
  resumed.dropConnection();
  release();
  run(fixture, 4_500);
  equal(secondOutcome(), "pending");
  run(fixture, 500);
  equal(secondOutcome(), "granted");
});

Deno.test("[P-206] a waiter that is silent for 5 s is pinged, and then counts as disconnected", () => {
  using fixture = new SessionFixture();
  const { first, firstWait, release, secondOutcome } = setUp(fixture);
  const pings = withHeartbeat(first, fixture.nowMs);
  run(fixture, 4_500);
  equal(pings.count, 0);
  run(fixture, 500);
  release();
  run(fixture, 4_500);
  equal([pings.count, first.outcomeOf(firstWait), secondOutcome()].join(), "1,pending,pending");
  run(fixture, 500);
  equal(secondOutcome(), "granted");
});

Deno.test("[P-206] a waiter without heartbeats is never silent", () => {
  using fixture = new SessionFixture();
  const { first, firstWait, release } = setUp(fixture);
  Object.assign(first, { lastHeardMs: fixture.nowMs });
  run(fixture, 20_000);
  release();
  equal(first.outcomeOf(firstWait), "granted");
});

Deno.test("[P-206] the request of a proxied session is granted while its proxy reconnects", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const lock = holder.acquire("x");
  const link = { session: "proxied", daemon: "standby", validityMs: 60_000, transport: "tcp" };
  const proxied = new TestClient((listener) =>
    fixture.sessions.attachProxy(listener, {}, { ...link, resumeId: 1, access: OPEN_ACCESS })!
  );
  proxied.acquire("x");
  proxied.dropConnection();
  holder.release(lock);
  equal(proxied.session.locks.waiterCount, 0);
});

for (const cause of ["an outage of the store", "a pause of the server", "a takeover"]) {
  Deno.test(`[P-206] [I-16] waiters have 10 s to resume after ${cause}`, () => {
    using fixture = new SessionFixture();
    const { first, release, secondOutcome } = setUp(fixture);
    first.dropConnection();
    release();
    if (cause === "a pause of the server") fixture.pass(20_000);
    else if (cause === "a takeover") fixture.sessions.absentWaiters.onOutageOver(fixture.nowMs);
    else {
      Object.defineProperty(fixture.store, "available", { value: false, configurable: true });
      run(fixture, 20_000);
      Reflect.deleteProperty(fixture.store, "available");
    }
    run(fixture, 9_500);
    equal(secondOutcome(), "pending");
    run(fixture, 500);
    equal(secondOutcome(), "granted");
  });
}
