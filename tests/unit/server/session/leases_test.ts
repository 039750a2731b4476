// Lease races that cannot be triggered reliably over a socket, keys and idempotent retries. The clock is
// manual, and abort signals simulate disconnects.
import { deepEqual, equal, match, notEqual, rejects } from "node:assert/strict";
import { inspect } from "node:util";
import { OPEN_ACCESS } from "../../../../server/session/access.ts";
import { RETENTION_MS } from "../../../../server/session/idempotency_keys.ts";
import { type Lease, type LeaseCommand, Leases, type Requester } from "../../../../server/session/leases.ts";
import { Refusal } from "../../../../server/session/refusal.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { PartialAccess } from "../../../support/partial_access.ts";
import { RecordingListener, SessionFixture } from "../../../support/session_fixture.ts";

const HOLDER = { access: OPEN_ACCESS, key: "key" };

class LockFixture extends SessionFixture {
  readonly locks = this.createLeases(new Uint8Array(32).fill(7));

  createLeases(keySecret: Uint8Array): Leases {
    const limits = { leasesMax: 100, idempotencyKeysMax: 10 };
    return new Leases({ sessions: this.sessions, batch: (work) => work(), keySecret, limits });
  }

  /** Requests an exclusive lease on `x` as a client that the test can disconnect. */
  ask(
    { ttl = 30_000, wait = 60_000, atLeast, labels, ...requester }: Partial<Requester & LeaseCommand> = {},
  ): { readonly lock: Promise<Lease>; readonly isNew: Promise<boolean>; leave(): void } {
    const client = new AbortController();
    const grant = this.locks.acquire(
      { op: "acquire", names: ["x"], mode: "EX", wait, ttl, atLeast, labels },
      {
        ...HOLDER,
        signal: client.signal,
        pollConnection: () => new Promise((resolve) => setTimeout(resolve, 0)),
        ...requester,
      },
    );
    const [lock, isNew] = [grant.then(({ lease }) => lease), grant.then(({ isNew }) => isNew)];
    for (const result of [lock, isNew]) result.catch(() => {});
    return { lock, isNew, leave: () => client.abort() };
  }

  /** Asserts that no lock, waiter or session remains. */
  async checkEmpty(): Promise<void> {
    // Sessions end in a microtask after their last lock.
    await Promise.resolve();
    await Promise.resolve();
    this.check();
    const { lockCount, waiterCount } = this.store;
    deepEqual([this.locks.size, this.sessions.size, lockCount, waiterCount], [0, 0, 0, 0]);
  }
}

function refusedAs(code: string): (error: unknown) => boolean {
  return (error) => error instanceof Refusal && error.error.code === code;
}

Deno.test("[H-7] acquire releases a lock whose client disconnects as it is granted", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock, leave } = fixture.ask();
  // The grant and the disconnect happen in the same event loop iteration.
  holder.execute({ id: 2, op: "release", lock: 1 });
  equal(fixture.store.lockCount, 1);
  leave();
  await rejects(lock, refusedAs("CANCELLED"));
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-7] acquire detects a disconnect between the grant and the response", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock, leave } = fixture.ask();
  holder.execute({ id: 2, op: "release", lock: 1 });
  queueMicrotask(() => queueMicrotask(leave));
  await rejects(lock, refusedAs("CANCELLED"));
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-7] acquire takes no lock for a client that has already disconnected", async () => {
  using fixture = new LockFixture();
  const left = AbortSignal.abort();
  const { lock } = fixture.ask({ signal: left });
  await rejects(lock, Refusal);
  await fixture.checkEmpty();
});

/** Stalls the store's journal searches, as during a file server outage. */
function holdSearches({ store }: LockFixture) {
  const searches: { readonly isConnected: (() => boolean) | undefined; findNothing(): void }[] = [];
  Object.defineProperty(store, "savesSessions", { value: true });
  store.adoptSession = (_id, { isConnected }, done) => {
    searches.push({ isConnected, findNothing: () => done(undefined) });
  };
  return searches;
}

Deno.test("[I-17] [I-11] a request stops waiting for a journal search on timeout or disconnect", async () => {
  using fixture = new LockFixture();
  const searches = holdSearches(fixture);
  const leaving = fixture.ask();
  const trying = fixture.ask({ wait: 0 }).lock;
  await rejects(within("the refusal", trying), refusedAs("STORE_UNAVAILABLE"));
  deepEqual(searches.map(({ isConnected }) => isConnected?.()), [true]);
  leaving.leave();
  await rejects(within("the end", leaving.lock), refusedAs("STORE_UNAVAILABLE"));
  equal(searches[0]?.isConnected?.(), false);
  // A skipped search has no result, so the next request starts a new one.
  searches[0]?.findNothing();
  const next = fixture.locks.lookUp(HOLDER, "x");
  equal(searches.length, 2);
  searches[1]?.findNothing();
  equal(await next, undefined);
  await fixture.checkEmpty();
});

Deno.test("[I-17] a journal search counts against the wait time", async () => {
  using fixture = new LockFixture();
  fixture.acquire(fixture.open(new RecordingListener()), 1);
  const searches = holdSearches(fixture);
  const { lock } = fixture.ask({ wait: 5_000 });
  fixture.pass(4_000);
  searches[0]?.findNothing();
  await eventually("the request is queued", () => fixture.store.waiterCount === 1);
  fixture.pass(1_000);
  await rejects(within("the refusal", lock), refusedAs("TIMEOUT"));
});

Deno.test("[H-7] an undelivered grant is released", async () => {
  using fixture = new LockFixture();
  fixture.locks.withdraw(await fixture.ask().lock);
  await fixture.checkEmpty();
});

Deno.test("[H-9] a withdrawn response does not release a lease that another response has reported", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask().lock;
  fixture.locks.withdraw(await fixture.ask().lock);
  equal(await fixture.locks.find(HOLDER, {}), lock);
});

for (const atLeast of [undefined, 10_000]) {
  Deno.test(`[H-7] [H-9] a grant to a disconnected client is released and can be retried, atLeast ${atLeast}`, async () => {
    using fixture = new LockFixture();
    const holder = fixture.open(new RecordingListener());
    fixture.acquire(holder, 1);
    const asked = { idempotencyKey: "k", atLeast };
    const { lock, leave } = fixture.ask(asked);
    holder.execute({ id: 2, op: "release", lock: 1 });
    queueMicrotask(() => queueMicrotask(leave));
    await Promise.allSettled([lock]);
    equal(fixture.store.lockCount, 0);
    const again = await within("the retry", fixture.ask(asked).lock);
    // Once a response has been sent, the client may be relying on the lock.
    await Promise.allSettled([fixture.ask({ ...asked, signal: AbortSignal.abort() }).lock]);
    equal(await fixture.ask(asked).lock, again);
  });
}

Deno.test("[H-9] [H-52] a retry from another host with reordered labels and a shorter wait finds its lock", async () => {
  using fixture = new LockFixture();
  const ask = (host: string, wait: number, labels: Record<string, string>) =>
    fixture.ask({ profile: { host }, wait, labels, idempotencyKey: "k" }).lock;
  equal(await ask("192.0.2.1", 900, { a: "1", b: "2" }), await ask("192.0.2.2", 400, { b: "2", a: "1" }));
  await rejects(ask("192.0.2.1", 900, { a: "2", b: "1" }), refusedAs("BAD_REQUEST"));
});

Deno.test("[P-112] of several calls that share a key, only the first and its retries are told that the lease is new", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const calls = ["left", "first", "second"].map((idempotencyKey) => fixture.ask({ idempotencyKey }));
  calls.shift()!.leave();
  holder.end();
  deepEqual(await Promise.all(calls.map(({ isNew }) => isNew)), [true, false]);
  for (const idempotencyKey of ["left", "first", "second", undefined]) {
    equal(await fixture.ask({ idempotencyKey }).isNew, idempotencyKey === "first", idempotencyKey);
  }
});

Deno.test("[H-9] a retry does not get a lock whose release is pending", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask({ idempotencyKey: "k" }).lock;
  const release = fixture.store.release.bind(fixture.store);
  let finishRelease = () => {};
  fixture.store.release = (...command) => void (finishRelease = () => release(...command));
  const released = fixture.locks.release(lock);
  await rejects(fixture.ask({ idempotencyKey: "k" }).lock, refusedAs("NOT_HELD"));
  finishRelease();
  await released;
  await fixture.checkEmpty();
});

Deno.test("[H-9] a wait continues while any of its retries is connected", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const asks = ["one", "two", "three"].map(() => fixture.ask({ idempotencyKey: "k" }));
  asks[0]?.leave();
  asks[2]?.leave();
  // Otherwise disconnected requests would accumulate in memory.
  await rejects(within("the end of a request that has left", asks[0]!.lock), refusedAs("CANCELLED"));
  equal(fixture.store.waiterCount, 1);
  holder.execute({ id: 2, op: "release", lock: 1 });
  const lock = await asks[1]?.lock;
  equal(fixture.locks.size, 1);
  if (lock) await fixture.locks.release(lock);
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-9] immediate retries of an abandoned wait share one new wait", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const given = fixture.ask({ idempotencyKey: "k" });
  given.leave();
  // Before the end of the first wait is reported.
  const again = fixture.ask({ idempotencyKey: "k" });
  await rejects(given.lock, refusedAs("CANCELLED"));
  const third = fixture.ask({ idempotencyKey: "k" });
  equal(fixture.store.waiterCount, 1);
  holder.end();
  const lock = await again.lock;
  equal(await third.lock, lock);
  await fixture.locks.release(lock);
  await fixture.checkEmpty();
});

Deno.test("[H-9] idempotency keys are scoped to their subject", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask({ idempotencyKey: "k" }).lock;
  const other = fixture.ask({
    idempotencyKey: "k",
    access: new PartialAccess("other", "acquire:*"),
    wait: 0,
  });
  await rejects(other.lock, refusedAs("BUSY"));
  await fixture.locks.release(lock);
});

Deno.test("[H-9] an idempotency key is remembered for the retention period after a release", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask({ idempotencyKey: "k", ttl: 1_000 }).lock;
  fixture.pass(1_000);
  equal(fixture.locks.size, 0);
  await Promise.resolve();
  fixture.pass(RETENTION_MS - 1);
  await rejects(fixture.ask({ idempotencyKey: "k", ttl: 1_000 }).lock, refusedAs("NOT_HELD"));
  fixture.pass(1);
  const later = await fixture.ask({ idempotencyKey: "k", ttl: 1_000 }).lock;
  equal(later.id === lock.id, false);
  await fixture.locks.release(later);
  await fixture.checkEmpty();
});

Deno.test("[H-6] an expired lock closes its session", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask({ ttl: 1_000 }).lock;
  equal(await fixture.locks.findById(HOLDER, lock.id), lock);
  fixture.pass(999);
  equal(await fixture.locks.findById(HOLDER, lock.id), lock);
  fixture.pass(1);
  await rejects(
    () => fixture.locks.findById(HOLDER, lock.id),
    refusedAs("NOT_HELD"),
  );
  await fixture.checkEmpty();
});

Deno.test("[H-6] a request fails with NOT_HELD if its lock is released first", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask().lock;
  await fixture.locks.release(lock);
  await fixture.checkEmpty();
  await rejects(fixture.locks.renew(lock, {}), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] findById distinguishes a wrong key from an unknown lock", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask().lock;
  await rejects(fixture.locks.findById({ ...HOLDER, key: "wrong" }, lock.id), refusedAs("DENIED"));
  await rejects(fixture.locks.findById(HOLDER, "other.1"), refusedAs("NOT_HELD"));
  await rejects(fixture.locks.findById(HOLDER, `${lock.sessionId}.2`), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] a lease that is still awaited cannot be found", async () => {
  using fixture = new LockFixture();
  fixture.acquire(fixture.open(new RecordingListener()), 1);
  const { lock, leave } = fixture.ask();
  const awaited = await fixture.locks.lookUp(HOLDER, "x");
  await rejects(fixture.locks.findById(HOLDER, awaited!.id), refusedAs("NOT_HELD"));
  await rejects(fixture.locks.find(HOLDER, { name: "x" }), refusedAs("NOT_HELD"));
  leave();
  await rejects(lock, Refusal);
});

Deno.test("[H-15] acquire fails with DRAINING if the session is closed right after the grant", async () => {
  using fixture = new LockFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock } = fixture.ask();
  holder.end();
  fixture.sessions.disconnect("all");
  await rejects(lock, refusedAs("DRAINING"));
  await fixture.checkEmpty();
});

Deno.test("[H-15] a persistent lock can be released during a drain, and is not granted to waiters", async () => {
  using fixture = new LockFixture();
  Object.defineProperty(fixture.store, "savesSessions", { value: true });
  const lock = await fixture.ask().lock;
  const { lock: wait } = fixture.ask({ key: "other" });
  await eventually("the request is queued", () => fixture.store.waiterCount === 1);
  fixture.sessions.disconnect("connected");
  await rejects(wait, refusedAs("DRAINING"));
  await fixture.locks.release(await fixture.locks.findById(HOLDER, lock.id));
  await fixture.checkEmpty();
});

Deno.test("[H-6] [P-18] expiresIn is the remaining TTL, capped by the lease validity", async () => {
  using fixture = new LockFixture();
  const lock = await fixture.ask({ ttl: 30_000 }).lock;
  fixture.nowMs += 1_000.5;
  equal(fixture.locks.describe(lock).expiresIn, 28_999);
  fixture.store.validForMs = () => 12_345.6;
  equal(fixture.locks.describe(lock).expiresIn, 12_345);
  fixture.store.validForMs = () => -1;
  equal(fixture.locks.describe(lock).expiresIn, 0);
});

Deno.test("[H-8] derived keys depend on the secret and on every part, and do not reveal the secret", () => {
  using fixture = new LockFixture();
  const key = fixture.locks.derive("a", "b");
  match(key, /^[A-Za-z0-9_-]{32}$/);
  equal(fixture.createLeases(new Uint8Array(32).fill(7)).derive("a", "b"), key);
  notEqual(fixture.createLeases(new Uint8Array(32)).derive("a", "b"), key);
  notEqual(fixture.locks.derive("ab", ""), key);
  equal(/7, 7|BwcH/.test(inspect(fixture.locks, { showHidden: true, depth: 9 })), false);
});
