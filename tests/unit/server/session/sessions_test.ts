// The session lifecycle (see the table in server/session/sessions.ts), drains and minimum holds, on a
// simulated clock.
import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { inspect } from "node:util";
import { type Access, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { isKeptSession } from "../../../../server/lock/minimum_hold.ts";
import { CATCH_UP_INTERVAL_MS } from "../../../../server/session/watches.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { SessionFixture, type TestClient } from "../../../support/daemon/session_fixture.ts";
import { refusedAs } from "../../../support/refusals.ts";

const GRACE_MS = 10_000;
const WITH_GRACE = { graceMs: GRACE_MS };
const EVE = new PartialAccess("eve", "acquire:*");
const ANA = new PartialAccess("ana", "acquire:*");

/** Opens a session with a grace period, locks `name` if it is given, and disconnects. */
function leaveDetached(fixture: SessionFixture, name?: string, access: Access = OPEN_ACCESS): TestClient {
  const client = fixture.connect({ ...WITH_GRACE, access });
  if (name) client.acquire(name);
  client.dropConnection();
  return client;
}

function assertGracePeriodRefused(fixture: SessionFixture, access = OPEN_ACCESS, message?: RegExp): void {
  throws(() => fixture.connect({ ...WITH_GRACE, access }), refusedAs("LIMIT", message));
}

function assertGracePeriodGranted(fixture: SessionFixture, access = OPEN_ACCESS): void {
  equal(fixture.connect({ ...WITH_GRACE, access }).session.graceMs, GRACE_MS);
}

Deno.test("[P-15] when the grace period expires, the session ends and its locks pass to waiters", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect(WITH_GRACE);
  const waiter = fixture.connect();
  holder.acquire("x");
  waiter.acquire("x");

  holder.dropConnection();
  equal(holder.session.dueMs, fixture.nowMs + GRACE_MS);
  fixture.pass(GRACE_MS - 1);
  deepEqual(waiter.outcomes, []);
  fixture.pass(1);

  deepEqual(waiter.outcomes, ["granted"]);
  equal(holder.session.state, "ended");
  equal(fixture.sessions.size, 1);
  // The next check of the waiters finds none.
  fixture.pass(500);
  equal(fixture.timers.nextMs(), Infinity);
});

Deno.test("[P-15] a resume moves the session to the new connection and stops the grace period", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect(WITH_GRACE);
  const lock = client.acquire("x");
  client.dropConnection();
  fixture.pass(GRACE_MS - 1);

  const resumed = fixture.resume(client, { transport: "websocket" });
  equal(resumed.session, client.session);
  equal(resumed.session.state, "open");
  equal(resumed.session.transport, "websocket");
  equal(client.disconnectReason, undefined);
  fixture.pass(2 * GRACE_MS);
  resumed.release(lock);
  deepEqual(resumed.outcomes, ["released"]);

  // Every disconnect starts a new grace period.
  resumed.dropConnection();
  fixture.pass(GRACE_MS - 1);
  equal(resumed.session.state, "detached");
});

Deno.test("[P-15] recent losses are remembered whether or not the client is connected", () => {
  using fixture = new SessionFixture({ lossesPerSessionMax: 2 });
  const client = fixture.connect(WITH_GRACE);
  const withoutGrace = fixture.connect();
  const first = client.acquire("a", { ttl: 901 });
  const second = client.acquire("b", { ttl: 902 });
  const third = client.acquire("c", { ttl: 2_000 });
  withoutGrace.acquire("x", { ttl: 1_000 });
  const losses = () => client.session.lost.map(({ lock, reason }) => `${lock} ${reason}`);

  fixture.pass(1_000);
  deepEqual(losses(), [`${first} expired`, `${second} expired`]);
  client.dropConnection();
  fixture.pass(1_000);
  deepEqual(losses(), [`${second} expired`, `${third} expired`]);
  deepEqual(withoutGrace.session.lost, []);
});

Deno.test("[P-15] the detached session limit only refuses sessions that request a grace period", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 1 });
  const first = fixture.connect(WITH_GRACE);
  const second = fixture.connect(WITH_GRACE);
  first.acquire("a");
  second.acquire("b");
  assertGracePeriodGranted(fixture);

  first.dropConnection();
  assertGracePeriodRefused(fixture);
  equal(fixture.connect().session.state, "open");

  // A grace period that was already granted is honored.
  second.dropConnection();
  equal(second.session.state, "detached");
  equal(fixture.sessions.detachedCount, 2);
  fixture.pass(GRACE_MS);
  assertGracePeriodGranted(fixture);
});

Deno.test("[P-90] detached sessions without locks are evicted oldest first", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 2 });
  const oldest = leaveDetached(fixture);
  const holder = leaveDetached(fixture, "a");
  const newer = leaveDetached(fixture);
  const newest = leaveDetached(fixture);

  equal(oldest.session.state, "ended");
  equal(holder.session.state, "detached");
  equal(newer.session.state, "ended");
  equal(newest.session.state, "detached");
  leaveDetached(fixture, "b");
  assertGracePeriodRefused(fixture);
});

Deno.test("[P-90] evicting an idle detached session makes room for only one session", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  // Twenty sessions detach, far above eve's quota of seven. Only the last is idle.
  const clients = Array.from({ length: 20 }, () => fixture.connect({ ...WITH_GRACE, access: EVE }));
  for (const client of clients.slice(0, -1)) client.acquire("x", { mode: "PR", ttl: 100 });
  for (const client of clients) client.dropConnection();
  assertGracePeriodRefused(fixture, EVE);

  // Sessions that became idle after detaching can be evicted too.
  fixture.pass(100);
  assertGracePeriodGranted(fixture, EVE);
  equal(fixture.sessions.detachedCount, 6);
});

Deno.test("[P-90] a session resumed from another address stays on its original account", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  for (let count = 0; count < 20; count++) {
    const client = fixture.connect({ ...WITH_GRACE, access: { ...OPEN_ACCESS, account: "10.0.0.1" } });
    const resumed = fixture.resume(client, { access: { ...OPEN_ACCESS, account: "10.0.0.2" } });
    equal(resumed.session, client.session);
    resumed.dropConnection();
  }

  // One account's quota is seven of the eight detached sessions.
  equal(fixture.sessions.detachedCount, 7);
});

Deno.test("[P-90] the detached session quota leaves room for other subjects", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  for (let index = 0; index < 7; index++) leaveDetached(fixture, `n${index}`, EVE);

  assertGracePeriodRefused(
    fixture,
    EVE,
    /eve has reached its quota \(7 of 8.*detachedSessionsMax.*--connections-max/,
  );
  assertGracePeriodGranted(fixture, ANA);
});

Deno.test("[P-90] sessions that detach beyond their quota do not starve other clients", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 40 });
  // Two subjects open their sessions first and detach them together, which exceeds the limit.
  for (const access of [EVE, new PartialAccess("mal", "acquire:*")]) {
    const clients = Array.from({ length: 45 }, () => fixture.connect({ ...WITH_GRACE, access }));
    for (const client of clients) client.acquire("x", { mode: "PR" });
    for (const client of clients) client.dropConnection();
    assertGracePeriodRefused(fixture, access);
  }
  equal(fixture.sessions.detachedCount, 90);
  assertGracePeriodGranted(fixture, ANA);

  fixture.pass(GRACE_MS);
  // One batch expires only some of the sessions.
  fixture.pass(0);
  equal(fixture.sessions.detachedCount, 0);
  assertGracePeriodGranted(fixture, EVE);
});

Deno.test("[P-15] the grace period is capped at graceMsMax", () => {
  using fixture = new SessionFixture({ graceMsMax: 5_000 });
  equal(fixture.connect(WITH_GRACE).session.graceMs, 5_000);
});

Deno.test("[P-15] no session can be resumed if graceMsMax is 0", () => {
  using fixture = new SessionFixture({ graceMsMax: 0 });
  const { session } = fixture.connect(WITH_GRACE);
  equal(session.graceMs, 0);
  equal(session.secret, undefined);
});

Deno.test("the secret is revealed once and never appears when a session is printed", () => {
  using fixture = new SessionFixture();
  const listener = { onEffect() {}, disconnect() {} };
  const session = fixture.sessions.open(listener, undefined, { ...WITH_GRACE, access: OPEN_ACCESS });
  const printed = () => inspect(session, { depth: 9, showHidden: true }) + JSON.stringify(session.secret);

  ok(!printed().includes("secret of"));
  match(session.secret?.reveal() ?? "", /^secret of /);
  equal(session.secret?.reveal(), undefined);
  ok(!printed().includes("secret of"));
});

// Slow readers

Deno.test("[P-53] a slow or detached holder later gets a yield notice for each lock", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect(WITH_GRACE);
  holder.acquire("x", { yield: true });
  holder.acquire("y", { yield: true });
  const addWaiter = (name: string) => {
    const waiter = fixture.connect();
    waiter.acquire(name);
    return waiter.session.id;
  };
  const announcedWaiters = (client: TestClient) => client.take("yield").map(({ by }) => by.session);

  // While the holder is slow, only the latest notice for each lock is kept.
  holder.unsentBytes = 1_000_000;
  const firstForX = addWaiter("x");
  const secondForX = addWaiter("x");
  const firstForY = addWaiter("y");
  fixture.pass(1_000);
  deepEqual(announcedWaiters(holder), []);
  holder.unsentBytes = 0;
  fixture.pass(CATCH_UP_INTERVAL_MS);
  deepEqual(announcedWaiters(holder), [secondForX, firstForY]);

  // Notices are immediate once the holder has caught up.
  const thirdForX = addWaiter("x");
  const secondForY = addWaiter("y");
  deepEqual(announcedWaiters(holder), [thirdForX, secondForY]);

  // A resume repeats the notices, which may have been lost.
  holder.dropConnection();
  addWaiter("x");
  fixture.pass(1_000);
  const resumed = fixture.resume(holder);
  fixture.pass(0);
  deepEqual(announcedWaiters(resumed), [firstForX, firstForY]);
});

Deno.test("[P-53] [I-11] a slow holder's buffered yield notices are dropped once their locks end", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  holder.unsentBytes = 1_000_000;
  for (let index = 0; index < 9; index++) {
    const lock = holder.acquire(`released/${index}`, { yield: true });
    waiter.acquire(`released/${index}`);
    holder.release(lock);
  }
  const held = holder.acquire("held", { yield: true });
  waiter.acquire("held");
  fixture.pass(CATCH_UP_INTERVAL_MS);

  // Make every lock appear to be held, so that any notice that is still buffered gets delivered.
  fixture.table.lockOf = () => holder.session.locks.held(held);
  holder.unsentBytes = 0;
  fixture.pass(CATCH_UP_INTERVAL_MS);
  deepEqual(holder.take("yield").map(({ name }) => name), ["held"]);
});

Deno.test("[P-53] a resumed holder gets exactly one yield notice for each of many locks", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect(WITH_GRACE);
  const waiter = fixture.connect();
  const names = Array.from({ length: 70 }, (_, index) => `x${index}`);
  for (const name of names) {
    holder.acquire(name, { yield: true });
    waiter.acquire(name);
  }
  holder.dropConnection();
  const resumed = fixture.resume(holder);
  // Each message takes 10 kB of the output buffer until the client reads it.
  Object.defineProperty(resumed, "unsentBytes", { get: () => 10_000 * resumed.effects.length });

  const notified: string[] = [];
  for (let round = 0; round < 20; round++) {
    fixture.pass(CATCH_UP_INTERVAL_MS);
    ok(resumed.effects.length < 30, "the notices stay within the output buffer limit");
    notified.push(...resumed.take("yield").map(({ name }) => name));
  }
  deepEqual(notified, names);
});

Deno.test("[P-26] errors omit the blockers while more than half of the output buffer is unsent", () => {
  using fixture = new SessionFixture({ outputBytesMax: 1_000 });
  const client = fixture.connect();
  fixture.connect().acquire("x");
  const blockersOfTimeout = () => {
    const request = client.acquire("x", { wait: 10 });
    fixture.pass(10);
    equal(client.outcomeOf(request), "TIMEOUT");
    return client.responseTo(request, "refused").blockedBy;
  };

  client.unsentBytes = 500;
  equal(blockersOfTimeout()?.length, 1);
  client.unsentBytes = 501;
  equal(blockersOfTimeout(), undefined);
  client.unsentBytes = 0;
  equal(blockersOfTimeout()?.length, 1);
});

// Minimum holds

const MINIMUM_HOLD_MS = 60_000;
const WITH_MINIMUM_HOLD = { atLeast: MINIMUM_HOLD_MS };

/** Counts the sessions that exist only for a minimum hold. */
function keptCount({ table }: SessionFixture): number {
  return [...table.sessions.keys()].filter(isKeptSession).length;
}

/** The requests with which a holder can give up its lock, and their responses. */
const RELEASES = [
  {
    how: "releases it",
    response: "released",
    end: (holder: TestClient, lock: number) => holder.release(lock),
  },
  {
    how: "cancels its acquire",
    response: "cancelled",
    end: (holder: TestClient, lock: number) => holder.cancel(lock),
  },
];
const SESSION_ENDS = [
  { how: "loses its connection", end: (holder: TestClient) => holder.dropConnection() },
  { how: "says bye", end: (holder: TestClient) => holder.session.end() },
];

for (const { how, end } of [...RELEASES, ...SESSION_ENDS]) {
  Deno.test(`[P-59] [P-100] the minimum hold applies when the holder ${how}, and the next holder gets the value`, () => {
    using fixture = new SessionFixture();
    const holder = fixture.connect();
    const waiter = fixture.connect();
    const lock = holder.acquire("x", WITH_MINIMUM_HOLD);
    holder.setValue(lock, "page 7");
    end(holder, lock);
    const wasReleased = holder.session.state === "open";
    holder.session.end();

    const wait = waiter.acquire("x");
    fixture.pass(MINIMUM_HOLD_MS - 1);
    deepEqual(waiter.outcomes, []);
    fixture.pass(1);

    deepEqual(waiter.grantOf(wait).value, { text: "page 7", valid: wasReleased });
    equal(keptCount(fixture), 0);
    equal(fixture.table.lockCount, 1);
  });
}

Deno.test("[P-59] [P-100] of an exited writer's kept locks, only the released one has a valid value", () => {
  using fixture = new SessionFixture();
  const writer = fixture.connect();
  const released = writer.acquire("released", { atLeast: 500 });
  const abandoned = writer.acquire("abandoned", { atLeast: 500 });
  writer.setValue(released, "done");
  writer.setValue(abandoned, "half");
  writer.release(released);
  writer.session.end();
  fixture.pass(500);

  const reader = fixture.connect();
  const afterRelease = reader.acquire("released");
  const afterExit = reader.acquire("abandoned");
  deepEqual(reader.grantOf(afterRelease).value, { text: "done", valid: true });
  deepEqual(reader.grantOf(afterExit).value, { text: "half", valid: false });
});

Deno.test("[P-100] a lock is released immediately once its minimum hold has elapsed", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  const lock = holder.acquire("x", WITH_MINIMUM_HOLD);
  waiter.acquire("x");
  fixture.pass(MINIMUM_HOLD_MS);
  deepEqual(waiter.outcomes, []);

  holder.release(lock);

  deepEqual(holder.outcomes, ["granted", "released"]);
  deepEqual(waiter.outcomes, ["granted"]);
});

Deno.test("[P-100] a lock cannot be converted to NL during its minimum hold", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const lock = holder.acquire("x", WITH_MINIMUM_HOLD);

  equal(holder.outcomeOf(holder.convert(lock, "NL")), "BAD_REQUEST");
  equal(holder.outcomeOf(holder.convert(lock, "PR")), "converted");
  fixture.pass(MINIMUM_HOLD_MS);
  equal(holder.outcomeOf(holder.convert(lock, "NL")), "converted");
});

Deno.test("[P-100] a kept lock appears released to its former holder", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const lock = holder.acquire("x", WITH_MINIMUM_HOLD);
  holder.release(lock);

  holder.release(lock);
  holder.renew(lock, { ttl: 1_000 });
  holder.convert(lock, "PR", { wait: 0 });
  holder.send({ op: "verify", lock });
  holder.setValue(lock, "late");
  holder.acquire("x", { ...WITH_MINIMUM_HOLD, id: lock });
  fixture.pass(MINIMUM_HOLD_MS);

  deepEqual(holder.outcomes, ["granted", "released", ...Array(6).fill("NOT_HELD")]);
  equal(fixture.table.lockCount, 0);
});

for (const { how, end } of RELEASES) {
  Deno.test(`[P-100] a pending conversion is cancelled when the holder ${how}, leaving the kept lock as is`, () => {
    using fixture = new SessionFixture();
    const holder = fixture.connect();
    const reader = fixture.connect();
    const lock = holder.acquire("x", { ...WITH_MINIMUM_HOLD, mode: "CR" });
    const blocking = reader.acquire("x", { mode: "CR" });
    const pending = holder.convert(lock, "EX");
    // Refused at once, because a conversion is already pending.
    const surplus = holder.convert(lock, "PR");

    end(holder, lock);

    deepEqual(holder.take("refused").map(({ request }) => request), [surplus, pending]);
    reader.release(blocking);
    const sharing = reader.acquire("x", { mode: "CR", wait: 0 });
    equal(reader.outcomeOf(sharing), "granted");
  });
}

Deno.test("[P-100] a session with a kept lock loses its other locks and waits when it ends, and its value is invalid", () => {
  using fixture = new SessionFixture();
  const other = fixture.connect();
  const client = fixture.connect();
  other.acquire("awaited");
  const kept = client.acquire("kept", WITH_MINIMUM_HOLD);
  client.acquire("plain");
  client.acquire("awaited");
  client.setValue(kept, "half");

  client.dropConnection();

  const plain = other.acquire("plain", { wait: 0 });
  equal(other.outcomeOf(plain), "granted");
  equal(fixture.table.waiterCount, 0);
  fixture.pass(MINIMUM_HOLD_MS);
  const next = other.acquire("kept");
  deepEqual(other.grantOf(next).value, { text: "half", valid: false });
});

Deno.test("[P-100] a break overrides the minimum hold, but a shorter TTL does not", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const operator = fixture.connect();
  const lock = holder.acquire("x", { ...WITH_MINIMUM_HOLD, ttl: MINIMUM_HOLD_MS });
  holder.renew(lock, { ttl: 100 });
  fixture.pass(MINIMUM_HOLD_MS - 1);
  holder.release(lock);

  const who = operator.send({ op: "who", name: "x" });
  const kept = operator.responseTo(who, "described").state.held[0]!;
  equal(kept.keptUntil, kept.since + MINIMUM_HOLD_MS);

  operator.break("x", holder.grantOf(lock).token);
  const next = operator.acquire("x", { wait: 0 });
  equal(operator.outcomeOf(next), "granted");
  equal(holder.outcomes.at(-1), "released");
});

Deno.test("[P-100] minimum holds are limited by graceMsMax, also in a renewal", () => {
  using fixture = new SessionFixture({ graceMsMax: MINIMUM_HOLD_MS });
  const client = fixture.connect();
  const tooLong = { atLeast: MINIMUM_HOLD_MS + 1 };

  equal(client.outcomeOf(client.acquire("x", tooLong)), "LIMIT");
  const lock = client.acquire("x", WITH_MINIMUM_HOLD);
  equal(client.outcomeOf(client.renew(lock, tooLong)), "LIMIT");
});

for (const atLeast of [0, 1_000, MINIMUM_HOLD_MS]) {
  Deno.test(`[P-100] a renewal replaces the minimum hold by one of ${atLeast} ms from now`, () => {
    using fixture = new SessionFixture();
    const holder = fixture.connect();
    const lock = holder.acquire("x", { ...WITH_MINIMUM_HOLD, ttl: MINIMUM_HOLD_MS });
    fixture.pass(5_000);

    holder.renew(lock, { atLeast });
    holder.release(lock);

    if (atLeast > 0) {
      fixture.pass(atLeast - 1);
      equal(fixture.table.lockCount, 1, "the name is locked until the new minimum hold ends");
      fixture.pass(1);
    }
    equal(keptCount(fixture), 0);
    equal(fixture.table.lockCount, 0);
  });
}

Deno.test("[P-90] [P-100] kept locks count against their account's quota, and do not starve others", () => {
  using fixture = new SessionFixture({ locksMax: 20 });
  const eve = fixture.connect({ access: EVE });
  const ana = fixture.connect({ access: ANA });
  // Eve releases each lock at once, but the minimum holds fill her quota.
  for (let count = 0; count < 25; count++) {
    const lock = eve.acquire("x", { ...WITH_MINIMUM_HOLD, mode: "PR" });
    eve.release(lock);
  }

  equal(eve.outcomeOf(eve.acquire("y", WITH_MINIMUM_HOLD)), "LIMIT");
  equal(ana.outcomeOf(ana.acquire("y", WITH_MINIMUM_HOLD)), "granted");
  fixture.pass(MINIMUM_HOLD_MS);
  equal(eve.outcomeOf(eve.acquire("z", WITH_MINIMUM_HOLD)), "granted");
});

Deno.test("only a held lock is reported as lost when its session dies", () => {
  using fixture = new SessionFixture();
  const lost: string[] = [];
  fixture.table.observe({ onLoss: ({ entry }) => lost.push(entry.resource.name) });
  fixture.connect().acquire("busy");
  const client = fixture.connect();
  client.acquire("held");
  client.acquire("busy");

  client.dropConnection();

  deepEqual(lost, ["held"]);
});

Deno.test("a slow response is not sent to the connection that has resumed its session", async () => {
  using fixture = new SessionFixture();
  const client = fixture.connect(WITH_GRACE);
  const request = client.send({ op: "removeServer", server: "gone" });
  const resumed = fixture.resume(client);

  await new Promise((resolve) => setTimeout(resolve));

  equal(resumed.outcomeOf(request), "pending");
  equal(client.session.pendingResponses.size, 0);
});

// Drains

Deno.test("[P-51] a drain ends idle detached sessions and keeps the rest for their grace period", () => {
  using fixture = new SessionFixture();
  const { drain } = fixture.sessions;
  const holder = leaveDetached(fixture, "x");
  const waiter = leaveDetached(fixture, "x");

  fixture.beginDrain();
  equal(drain.isComplete(), false);
  equal(holder.session.state, "detached");
  equal(waiter.session.state, "ended");
  throws(() => fixture.connect(), refusedAs("DRAINING"));
  fixture.pass(4_000);
  equal(drain.remainingMs(), 26_000);

  const resumed = fixture.resume(holder);
  equal(resumed.session, holder.session);
  resumed.dropConnection();
  fixture.pass(GRACE_MS);
  equal(drain.isComplete(), true);
  equal(fixture.sessions.size, 0);
});

Deno.test("[P-51] during a drain, a conversion succeeds at once or is refused", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const other = fixture.connect();
  const lock = client.acquire("x", { mode: "PR" });
  const blocking = other.acquire("x", { mode: "PR", yield: true });
  fixture.beginDrain();

  const blocked = client.convert(lock, "EX");
  equal(client.outcomeOf(blocked), "DRAINING");
  match(client.responseTo(blocked, "refused").message, /^The server is shutting down/);
  fixture.pass(1_000);
  deepEqual(other.take("yield"), []);
  other.release(blocking);
  const free = client.convert(lock, "EX");
  equal(client.outcomeOf(free), "converted");
});

Deno.test("[P-86] a drain does not scan thousands of sessions after every request", () => {
  using fixture = new SessionFixture();
  const { sessions } = fixture;
  const holders = Array.from({ length: 500 }, () => fixture.connect());
  const locks = new Map(holders.map((holder) => [holder, holder.acquire("x", { mode: "PR" })]));
  fixture.beginDrain();
  const all = sessions.all.bind(sessions);
  let scans = 0;
  sessions.all = () => {
    scans++;
    return all();
  };

  for (const [holder, lock] of locks) {
    equal(sessions.drain.isComplete(), false);
    holder.release(lock);
  }
  ok(scans <= 2, `the sessions were scanned ${scans} times`);

  // The daemon checks again when the timer fires.
  fixture.pass(fixture.timers.nextMs() - fixture.nowMs);
  equal(sessions.drain.isComplete(), true);
  equal(sessions.size, 0);
});

Deno.test("[P-100] a drain does not wait for kept locks", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect(WITH_GRACE);
  const lock = holder.acquire("x", WITH_MINIMUM_HOLD);
  fixture.beginDrain();
  equal(fixture.sessions.drain.isComplete(), false);

  holder.release(lock);

  equal(fixture.sessions.drain.isComplete(), true);
  equal(fixture.table.lockCount, 1);
});

Deno.test("[P-100] a drain still waits for a held lock after the session's kept lock is broken", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const operator = fixture.connect();
  const kept = holder.acquire("kept", WITH_MINIMUM_HOLD);
  holder.release(kept);
  holder.acquire("held");
  operator.break("kept", holder.grantOf(kept).token);
  operator.session.end();

  fixture.beginDrain();

  equal(fixture.sessions.drain.isComplete(), false);
  equal(keptCount(fixture), 0);
  equal(fixture.table.lockCount, 1);
});

/** Delays the store's responses to `who`, as an NFS worker does. Returns a function that emits them. */
function delayQueries({ store }: SessionFixture): () => void {
  const who = store.who.bind(store);
  const delayed: Parameters<typeof who>[] = [];
  store.who = (...query) => void delayed.push(query);
  return () => delayed.splice(0).forEach((query) => who(...query));
}

for (const isQueryOnly of [false, true]) {
  const kind = isQueryOnly ? "query session" : "client";

  Deno.test(`[P-51] a ${kind} cannot prolong a drain with new requests`, () => {
    using fixture = new SessionFixture();
    const respond = delayQueries(fixture);
    if (isQueryOnly) fixture.beginDrain();
    const client = fixture.connect({ isQueryOnly });
    client.send({ op: "who", name: "awaited" });
    if (!isQueryOnly) fixture.beginDrain();
    equal(fixture.sessions.drain.isComplete(), false);

    respond();
    client.send({ op: "who", name: "too late" });

    equal(fixture.sessions.drain.isComplete(), true);
  });

  Deno.test(`[P-51] a drain waits 7 s for the response to a ${kind}`, () => {
    using fixture = new SessionFixture();
    const { drain } = fixture.sessions;
    delayQueries(fixture);
    if (isQueryOnly) fixture.beginDrain();
    const client = fixture.connect({ isQueryOnly });
    client.send({ op: "who", name: "x" });
    if (!isQueryOnly) fixture.beginDrain();
    equal(drain.isComplete(), false);

    fixture.pass(6_999);
    equal(drain.isComplete(), false);
    equal(fixture.timers.nextMs(), fixture.nowMs + 1);
    fixture.pass(1);
    equal(drain.isComplete(), true);
  });
}

for (const { how, response, end } of RELEASES) {
  for (const atLeast of [undefined, 5_000]) {
    const suffix = atLeast ? " during its minimum hold" : "";
    Deno.test(`[P-51] a drain responds to the last holder when it ${how}${suffix}`, () => {
      using fixture = new SessionFixture();
      const respond = delayQueries(fixture);
      const holder = fixture.connect();
      const lock = holder.acquire("x", { atLeast });
      // A cancelled watch must not count as a pending response.
      const watch = holder.watch("y");
      holder.cancel(watch);
      fixture.beginDrain();
      holder.effects.length = 0;

      end(holder, lock);
      holder.send({ op: "who", name: "x" });
      equal(fixture.sessions.drain.isComplete(), false);
      respond();

      equal(fixture.sessions.drain.isComplete(), true);
      deepEqual(holder.outcomes, [response, "described"]);
    });
  }
}
