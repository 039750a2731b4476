// Lease races that cannot be triggered reliably over a socket, keys and idempotent retries. The clock is
// manual, and abort signals simulate disconnects.
import { deepEqual, equal, match, notEqual, rejects, throws } from "node:assert/strict";
import { inspect } from "node:util";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { Refusal } from "../../../../server/runtime/refusal.ts";
import { RETENTION_MS } from "../../../../server/session/idempotency_keys.ts";
import { type Lease, type LeaseCommand, Leases, type Requester } from "../../../../server/session/leases.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { refusedAs } from "../../../support/refusals.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";

const HOLDER = { access: OPEN_ACCESS, key: "key" };

class LeaseFixture extends SessionFixture {
  createLeases(keySecret: Uint8Array): Leases {
    const limits = { idempotencyKeysMax: 10 };
    return new Leases({ sessions: this.sessions, batch: (work) => work(), keySecret, limits });
  }

  /** Requests an exclusive lease on `x` as a client that the test can disconnect. */
  request(
    { ttl = 30_000, wait = 60_000, atLeast, labels, ...requester }: Partial<Requester & LeaseCommand> = {},
  ): { readonly lock: Promise<Lease>; readonly isNew: Promise<boolean>; disconnect(): void } {
    const client = new AbortController();
    const grant = this.leases.acquire(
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
    return { lock, isNew, disconnect: () => client.abort() };
  }

  /** Asserts that no lock, waiter or session remains. */
  async checkEmpty(): Promise<void> {
    // Sessions end in a microtask after their last lock.
    await Promise.resolve();
    await Promise.resolve();
    this.check();
    const { lockCount, waiterCount } = this.store.table;
    deepEqual([this.leases.size, this.sessions.size, lockCount, waiterCount], [0, 0, 0, 0]);
  }
}

Deno.test("[H-7] acquire releases a lock whose client disconnects as it is granted", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock, disconnect } = fixture.request();
  // The grant and the disconnect happen in the same event loop iteration.
  holder.execute({ id: 2, op: "release", lock: 1 });
  equal(fixture.store.table.lockCount, 1);
  disconnect();
  await rejects(lock, refusedAs("CANCELLED"));
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-7] acquire detects a disconnect between the grant and the response", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock, disconnect } = fixture.request();
  holder.execute({ id: 2, op: "release", lock: 1 });
  // Disconnect two microtasks later, after the grant is processed but before the response.
  queueMicrotask(() => queueMicrotask(disconnect));
  await rejects(lock, refusedAs("CANCELLED"));
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-7] acquire takes no lock for a client that has already disconnected", async () => {
  using fixture = new LeaseFixture();
  const aborted = AbortSignal.abort();
  const { lock } = fixture.request({ signal: aborted });
  await rejects(lock, Refusal);
  await fixture.checkEmpty();
});

Deno.test("[H-7] an undelivered grant is released", async () => {
  using fixture = new LeaseFixture();
  fixture.leases.withdraw(await fixture.request().lock);
  await fixture.checkEmpty();
});

Deno.test("[H-9] a withdrawn response does not release a lease that another response has reported", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request().lock;
  // A second request with the same key returns the same lease, but its response is not delivered.
  fixture.leases.withdraw(await fixture.request().lock);
  equal(await fixture.leases.find(HOLDER, {}), lock);
});

for (const atLeast of [undefined, 10_000]) {
  Deno.test(`[H-7] [H-9] a grant to a disconnected client is released and can be retried, atLeast ${atLeast}`, async () => {
    using fixture = new LeaseFixture();
    const holder = fixture.open(new RecordingListener());
    fixture.acquire(holder, 1);
    const params = { idempotencyKey: "k", atLeast };
    const { lock, disconnect } = fixture.request(params);
    holder.execute({ id: 2, op: "release", lock: 1 });
    // Disconnect between the grant and the response.
    queueMicrotask(() => queueMicrotask(disconnect));
    await Promise.allSettled([lock]);
    equal(fixture.store.table.lockCount, 0);
    const again = await within("the retry is granted", fixture.request(params).lock);
    // Once a response has been sent, the client may be relying on the lock.
    await Promise.allSettled([fixture.request({ ...params, signal: AbortSignal.abort() }).lock]);
    equal(await fixture.request(params).lock, again);
  });
}

Deno.test("[H-9] [H-52] a retry from another host with reordered labels and a shorter wait finds its lock", async () => {
  using fixture = new LeaseFixture();
  const request = (host: string, wait: number, labels: Record<string, string>) =>
    fixture.request({ client: { host }, wait, labels, idempotencyKey: "k" }).lock;
  equal(
    await request("192.0.2.1", 900, { a: "1", b: "2" }),
    await request("192.0.2.2", 400, { b: "2", a: "1" }),
  );
  await rejects(request("192.0.2.1", 900, { a: "2", b: "1" }), refusedAs("BAD_REQUEST"));
});

Deno.test("[P-112] of several calls that share a key, only the first and its retries report the lease as new", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  // Three calls wait. The earliest disconnects, so "first" is the first to receive the lease.
  const calls = ["left", "first", "second"].map((idempotencyKey) => fixture.request({ idempotencyKey }));
  calls.shift()!.disconnect();
  holder.end();
  deepEqual(await Promise.all(calls.map(({ isNew }) => isNew)), [true, false]);
  for (const idempotencyKey of ["left", "first", "second", undefined]) {
    equal(await fixture.request({ idempotencyKey }).isNew, idempotencyKey === "first", idempotencyKey);
  }
});

Deno.test("[H-9] a wait continues while any of its retries is connected", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const requests = ["one", "two", "three"].map(() => fixture.request({ idempotencyKey: "k" }));
  requests[0]?.disconnect();
  requests[2]?.disconnect();
  // Otherwise disconnected requests would accumulate in memory.
  await rejects(within("the disconnected request is cancelled", requests[0]!.lock), refusedAs("CANCELLED"));
  equal(fixture.store.table.waiterCount, 1);
  holder.execute({ id: 2, op: "release", lock: 1 });
  const lock = await requests[1]?.lock;
  equal(fixture.leases.size, 1);
  if (lock) await fixture.leases.release(lock);
  holder.end();
  await fixture.checkEmpty();
});

Deno.test("[H-9] immediate retries of an abandoned wait share one new wait", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const abandoned = fixture.request({ idempotencyKey: "k" });
  abandoned.disconnect();
  // Before the end of the first wait is reported.
  const again = fixture.request({ idempotencyKey: "k" });
  await rejects(abandoned.lock, refusedAs("CANCELLED"));
  const third = fixture.request({ idempotencyKey: "k" });
  equal(fixture.store.table.waiterCount, 1);
  holder.end();
  const lock = await again.lock;
  equal(await third.lock, lock);
  await fixture.leases.release(lock);
  await fixture.checkEmpty();
});

Deno.test("[H-9] idempotency keys are scoped to their subject", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request({ idempotencyKey: "k" }).lock;
  const other = fixture.request({
    idempotencyKey: "k",
    access: new PartialAccess("other", "acquire:*"),
    wait: 0,
  });
  await rejects(other.lock, refusedAs("BUSY"));
  await fixture.leases.release(lock);
});

Deno.test("[H-9] an idempotency key is remembered for the retention period after a release", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request({ idempotencyKey: "k", ttl: 1_000 }).lock;
  fixture.pass(1_000);
  equal(fixture.leases.size, 0);
  await Promise.resolve();
  fixture.pass(RETENTION_MS - 1);
  await rejects(fixture.request({ idempotencyKey: "k", ttl: 1_000 }).lock, refusedAs("NOT_HELD"));
  fixture.pass(1);
  const later = await fixture.request({ idempotencyKey: "k", ttl: 1_000 }).lock;
  equal(later.id === lock.id, false);
  await fixture.leases.release(later);
  await fixture.checkEmpty();
});

Deno.test("[H-6] an expired lock closes its session", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request({ ttl: 1_000 }).lock;
  equal(fixture.leases.findById(HOLDER, lock.id), lock);
  fixture.pass(999);
  equal(fixture.leases.findById(HOLDER, lock.id), lock);
  fixture.pass(1);
  throws(() => fixture.leases.findById(HOLDER, lock.id), refusedAs("NOT_HELD"));
  await fixture.checkEmpty();
});

Deno.test("[H-6] a request fails with NOT_HELD if its lock is released first", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request().lock;
  await fixture.leases.release(lock);
  await fixture.checkEmpty();
  await rejects(fixture.leases.renew(lock, {}), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] findById distinguishes a wrong key from an unknown lock", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request().lock;
  throws(() => fixture.leases.findById({ ...HOLDER, key: "wrong" }, lock.id), refusedAs("DENIED"));
  throws(() => fixture.leases.findById(HOLDER, "other.1"), refusedAs("NOT_HELD"));
  throws(() => fixture.leases.findById(HOLDER, `${lock.sessionId}.2`), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] a lease that is still awaited cannot be found", async () => {
  using fixture = new LeaseFixture();
  fixture.acquire(fixture.open(new RecordingListener()), 1);
  const { lock, disconnect } = fixture.request();
  const awaited = fixture.leases.lookUp(HOLDER, "x");
  throws(() => fixture.leases.findById(HOLDER, awaited!.id), refusedAs("NOT_HELD"));
  throws(() => fixture.leases.find(HOLDER, { name: "x" }), refusedAs("NOT_HELD"));
  disconnect();
  await rejects(lock, Refusal);
});

Deno.test("[H-15] acquire fails with DRAINING if the session is closed right after the grant", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock } = fixture.request();
  holder.end();
  fixture.sessions.drain.disconnect("all");
  await rejects(lock, refusedAs("DRAINING"));
  await fixture.checkEmpty();
});

Deno.test("[H-15] a persistent lock can be released during a drain, and is not granted to waiters", async () => {
  using fixture = new LeaseFixture();
  Object.defineProperty(fixture.store, "isJournaled", { value: true });
  const lock = await fixture.request().lock;
  const { lock: wait } = fixture.request({ key: "other" });
  await eventually("the request is queued", () => fixture.store.table.waiterCount === 1);
  fixture.sessions.drain.disconnect("connected");
  await rejects(wait, refusedAs("DRAINING"));
  await fixture.leases.release(fixture.leases.findById(HOLDER, lock.id));
  await fixture.checkEmpty();
});

Deno.test("[H-6] expiresIn is the remaining TTL", async () => {
  using fixture = new LeaseFixture();
  const lock = await fixture.request({ ttl: 30_000 }).lock;
  fixture.nowMs += 1_000.5;
  equal(fixture.leases.describe(lock).expiresIn, 28_999);
});

Deno.test("[H-8] derived keys depend on the secret and on every part, and do not reveal the secret", () => {
  using fixture = new LeaseFixture();
  const key = fixture.leases.derive("a", "b");
  match(key, /^[A-Za-z0-9_-]{32}$/);
  equal(fixture.createLeases(new Uint8Array(32).fill(7)).derive("a", "b"), key);
  notEqual(fixture.createLeases(new Uint8Array(32)).derive("a", "b"), key);
  notEqual(fixture.leases.derive("ab", ""), key);
  // The secret's bytes are all 7, which is "BwcH" in base64.
  equal(/7, 7|BwcH/.test(inspect(fixture.leases, { showHidden: true, depth: 9 })), false);
});

Deno.test("[I-22] a lease that a request has found by its id is not withdrawn", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.request().lock;
  fixture.leases.findById(HOLDER, lease.id);

  fixture.leases.withdraw(lease);

  equal(fixture.store.table.lockCount, 1);
});

Deno.test("[I-22] [P-113] a lease that a second caller has seen keeps its whole TTL after a long wait", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.request({ ttl: 600_000 }).lock;
  const promised = fixture.leases.describe(await fixture.leases.find(HOLDER, { name: "x" }));

  await fixture.leases.requireRenewal(lease, 10_000);

  equal(fixture.leases.describe(lease).expires, promised.expires);
});

Deno.test("[I-22] [H-7] a lease that a second caller has seen survives the disconnect of its acquire", async () => {
  using fixture = new LeaseFixture();
  const holder = fixture.open(new RecordingListener());
  fixture.acquire(holder, 1);
  const { lock, disconnect } = fixture.request();
  holder.execute({ id: 2, op: "release", lock: 1 });
  await fixture.leases.find(HOLDER, { name: "x" });

  disconnect();

  await rejects(lock, refusedAs("CANCELLED"));
  equal(fixture.store.table.lockCount, 1);
});
