// Lease races that cannot be triggered reliably over a socket, keys and idempotent retries. The clock is
// manual, and cancellations simulate disconnects.
import { doesNotMatch, equal, match, notEqual, rejects, throws } from "node:assert/strict";
import { inspect } from "node:util";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { RETENTION_MS } from "../../../../server/session/leases/idempotency_keys.ts";
import {
  type Grant,
  type LeaseCommand,
  Leases,
  type Requester,
} from "../../../../server/session/leases/leases.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { refusedAs } from "../../../support/refusals.ts";
import { countCalls } from "../../../support/count_calls.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";

const HOLDER = { access: OPEN_ACCESS, key: "key" };
const RETRYABLE = { idempotencyKey: "one call" };

class LeaseFixture extends SessionFixture {
  createLeases(keySecret: Uint8Array): Leases {
    const limits = { idempotencyKeysMax: 10, graceMsMax: 60_000 };
    return new Leases({ sessions: this.sessions, batch: (work) => work(), keySecret, limits });
  }

  /** Requests an exclusive lease on `x` as a client that the test can disconnect. */
  request(options: Partial<Requester & LeaseCommand> = {}) {
    const { names = ["x"], ttl = 30_000, wait = 60_000, atLeast, labels, ...requester } = options;
    const pollConnection = () => new Promise<void>((resolve) => setTimeout(resolve, 0));
    let disconnect = () => {};
    const grant = Promise.try(() => {
      const outcome = this.leases.acquire(
        { ...HOLDER, pollConnection, ...requester },
        { op: "acquire", names, mode: "EX", wait, ttl, atLeast, labels },
      );
      if (!("result" in outcome)) return outcome;
      disconnect = () => outcome.cancel();
      return outcome.result;
    });
    // A test may never await a request that fails.
    grant.catch(() => {});
    return { grant, disconnect };
  }

  /** Like {@link request}, for a client that stays connected. */
  acquire(options?: Partial<Requester & LeaseCommand>): Promise<Grant> {
    return this.request(options).grant;
  }

  release({ id }: Grant): void {
    this.leases.release(HOLDER, { leaseId: id });
  }

  /** Locks `x` in another session, until that releases the lock and ends. */
  block(): { release(): void } {
    const holder = this.connect();
    const lock = holder.acquire("x");
    return {
      release() {
        holder.release(lock);
        holder.session.end();
      },
    };
  }

  /** Asserts that no lock, waiter or session remains. */
  checkEmpty(): void {
    // The record of a key may outlive its last lease until the next timer.
    this.pass(0);
    equal(this.sessions.size, 0);
    equal(this.table.lockCount, 0);
    equal(this.table.waiterCount, 0);
  }
}

/** Runs `work` two microtasks from now: after a grant has been processed, but before its response. */
function beforeResponse(work: () => void): void {
  queueMicrotask(() => queueMicrotask(work));
}

Deno.test("[H-7] a lease is released if its client disconnects as it is granted", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const request = fixture.request();

  blocker.release();
  equal(fixture.table.lockCount, 1);
  request.disconnect();

  await rejects(request.grant, refusedAs("CANCELLED"));
  fixture.checkEmpty();
});

Deno.test("[H-7] a lease is released if its client disconnects between the grant and the response", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const request = fixture.request();

  blocker.release();
  beforeResponse(request.disconnect);

  await rejects(request.grant, refusedAs("CANCELLED"));
  fixture.checkEmpty();
});

Deno.test("[H-7] an undelivered grant is released", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.acquire();

  fixture.leases.withdraw(lease);

  fixture.checkEmpty();
});

Deno.test("[H-9] a withdrawn response does not release a lease that another response has reported", async () => {
  using fixture = new LeaseFixture();
  const reported = await fixture.acquire();
  const undelivered = await fixture.acquire();

  fixture.leases.withdraw(undelivered);

  equal(fixture.leases.get(HOLDER, {}).id, reported.id);
});

for (const atLeast of [undefined, 10_000]) {
  const suffix = atLeast ? ", despite its minimum hold" : "";
  Deno.test(`[H-7] [H-9] a grant to a disconnected client is released and can be retried${suffix}`, async () => {
    using fixture = new LeaseFixture();
    const blocker = fixture.block();
    const options = { ...RETRYABLE, atLeast };
    const request = fixture.request(options);
    blocker.release();
    beforeResponse(request.disconnect);
    await rejects(request.grant, refusedAs("CANCELLED"));
    equal(fixture.table.lockCount, 0);

    const retried = await within("the retry is granted", fixture.acquire(options));

    // Once a response has been sent, the client may be relying on the lock.
    fixture.leases.withdraw(await fixture.acquire(options));
    equal((await fixture.acquire(options)).id, retried.id);
  });
}

Deno.test("[H-9] [H-52] a retry from another host with reordered labels and a shorter wait finds its lease", async () => {
  using fixture = new LeaseFixture();
  const original = { ...RETRYABLE, client: { host: "192.0.2.1" }, wait: 900, labels: { a: "1", b: "2" } };
  const retry = { ...RETRYABLE, client: { host: "192.0.2.2" }, wait: 400, labels: { b: "2", a: "1" } };
  const lease = await fixture.acquire(original);

  equal((await fixture.acquire(retry)).id, lease.id);
  await rejects(fixture.acquire({ ...original, labels: { a: "2", b: "1" } }), refusedAs("BAD_REQUEST"));
});

Deno.test("[P-112] of several calls that share a key, only the first and its retries report the lease as new", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const disconnected = fixture.request({ idempotencyKey: "disconnected" });
  const first = fixture.request({ idempotencyKey: "first" });
  const second = fixture.request({ idempotencyKey: "second" });
  const isNew = async ({ grant }: typeof first) => (await grant).isNew;

  disconnected.disconnect();
  blocker.release();

  equal(await isNew(first), true);
  equal(await isNew(second), false);
  equal(await isNew(fixture.request({ idempotencyKey: "disconnected" })), false);
  equal(await isNew(fixture.request({ idempotencyKey: "first" })), true);
  equal(await isNew(fixture.request({ idempotencyKey: "second" })), false);
  equal(await isNew(fixture.request()), false);
});

Deno.test("[H-9] a wait continues while any of its retries is connected", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const original = fixture.request(RETRYABLE);
  const connected = fixture.request(RETRYABLE);
  const latest = fixture.request(RETRYABLE);

  original.disconnect();
  latest.disconnect();
  // Otherwise disconnected requests would accumulate in memory.
  await rejects(within("the disconnected request is cancelled", original.grant), refusedAs("CANCELLED"));
  equal(fixture.table.waiterCount, 1);

  blocker.release();
  const lease = await connected.grant;
  equal(fixture.table.lockCount, 1);
  fixture.release(lease);
  fixture.checkEmpty();
});

Deno.test("[H-9] immediate retries of an abandoned wait share one new wait", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const abandoned = fixture.request(RETRYABLE);
  abandoned.disconnect();

  // The first retry arrives before the end of the abandoned wait is reported.
  const firstRetry = fixture.acquire(RETRYABLE);
  await rejects(abandoned.grant, refusedAs("CANCELLED"));
  const secondRetry = fixture.acquire(RETRYABLE);
  equal(fixture.table.waiterCount, 1);

  blocker.release();
  const lease = await firstRetry;
  equal((await secondRetry).id, lease.id);
  fixture.release(lease);
  fixture.checkEmpty();
});

Deno.test("[H-9] idempotency keys are scoped to their subject", async () => {
  using fixture = new LeaseFixture();
  const access = new PartialAccess("other", "acquire:*");
  await fixture.acquire(RETRYABLE);

  await rejects(fixture.acquire({ ...RETRYABLE, access, wait: 0 }), refusedAs("BUSY"));
});

Deno.test("[H-9] an idempotency key is remembered for the retention period after its lease has ended", async () => {
  using fixture = new LeaseFixture();
  const options = { ...RETRYABLE, ttl: 1_000 };
  const expired = await fixture.acquire(options);
  fixture.pass(1_000);
  equal(fixture.table.lockCount, 0);

  fixture.pass(RETENTION_MS - 1);
  await rejects(fixture.acquire(options), refusedAs("NOT_HELD"));
  fixture.pass(1);
  const later = await fixture.acquire(options);

  notEqual(later.id, expired.id);
  fixture.release(later);
  fixture.checkEmpty();
});

Deno.test("[H-6] an expired lease closes its session", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.acquire({ ttl: 1_000 });
  equal(fixture.leases.get(HOLDER, { leaseId: lease.id }).id, lease.id);
  fixture.pass(999);
  equal(fixture.leases.get(HOLDER, { leaseId: lease.id }).id, lease.id);

  fixture.pass(1);

  throws(() => fixture.leases.get(HOLDER, { leaseId: lease.id }), refusedAs("NOT_HELD"));
  fixture.checkEmpty();
});

Deno.test("[H-6] a request fails with NOT_HELD if its lease is released first", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.acquire();
  fixture.release(lease);
  fixture.checkEmpty();

  throws(() => fixture.leases.renew(HOLDER, { leaseId: lease.id }), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] a wrong key and an unknown lease id get different errors", async () => {
  using fixture = new LeaseFixture();
  const { id, session: sessionId, request } = await fixture.acquire();

  throws(() => fixture.leases.get({ ...HOLDER, key: "wrong" }, { leaseId: id }), refusedAs("DENIED"));
  throws(() => fixture.leases.get(HOLDER, { leaseId: `other.${request}` }), refusedAs("NOT_HELD"));
  throws(() => fixture.leases.get(HOLDER, { leaseId: `${sessionId}.${request + 1}` }), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] a lease that is still awaited cannot be found", async () => {
  using fixture = new LeaseFixture();
  fixture.block();
  const request = fixture.request();
  const { request: { session, id } } = [...fixture.table.resources.get("x")!.queue!.inOrder()][0]!;

  throws(() => fixture.leases.get(HOLDER, { leaseId: `${session.id}.${id}` }), refusedAs("NOT_HELD"));
  throws(() => fixture.leases.get(HOLDER, { name: "x" }), refusedAs("NOT_HELD"));
  request.disconnect();
  await rejects(request.grant, refusedAs("CANCELLED"));
});

Deno.test("[H-15] an acquire fails with DRAINING if its session is closed right after the grant", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const request = fixture.request();

  blocker.release();
  fixture.sessions.drain.disconnect();

  await rejects(request.grant, refusedAs("DRAINING"));
  fixture.checkEmpty();
});

Deno.test("[H-15] a saved lease can be released during a drain, and is not granted to waiters", async () => {
  using fixture = new LeaseFixture();
  Object.defineProperty(fixture.store, "isJournaled", { value: true });
  const { id } = await fixture.acquire();
  const wait = fixture.request({ key: "other" });
  await eventually("the request is queued", () => fixture.table.waiterCount === 1);

  fixture.sessions.drain.disconnect();

  await rejects(wait.grant, refusedAs("DRAINING"));
  fixture.leases.release(HOLDER, { leaseId: id });
  fixture.checkEmpty();
});

Deno.test("[H-6] expiresIn is the remaining TTL, rounded down", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.acquire({ ttl: 30_000 });

  fixture.pass(1_000.5);

  equal(fixture.leases.get(HOLDER, { leaseId: lease.id }).state.expiresIn, 28_999);
});

Deno.test("[H-8] derived keys depend on the secret and on every part, and do not reveal the secret", () => {
  using fixture = new LeaseFixture();
  const secret = new Uint8Array(32).fill(7);
  const leases = fixture.createLeases(secret);
  const key = leases.derive("a", "b");

  match(key, /^[A-Za-z0-9_-]{32}$/);
  equal(fixture.createLeases(secret).derive("a", "b"), key);
  notEqual(fixture.createLeases(new Uint8Array(32)).derive("a", "b"), key);
  notEqual(leases.derive("ab", ""), key);
  // The secret's bytes are all 7, which is "BwcH" in base64.
  doesNotMatch(inspect(leases, { showHidden: true, depth: 9 }), /7, 7|BwcH/);
});

Deno.test("[I-22] a lease that a request has found by its id is not withdrawn", async () => {
  using fixture = new LeaseFixture();
  const lease = await fixture.acquire();
  fixture.leases.get(HOLDER, { leaseId: lease.id });

  fixture.leases.withdraw(lease);

  equal(fixture.table.lockCount, 1);
});

Deno.test("[I-22] [P-113] a lease that a second caller has seen keeps its whole TTL after a long wait", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const request = fixture.request({ ttl: 600_000, mustRenewAfterMs: 0 });
  blocker.release();
  const promised = fixture.leases.get(HOLDER, { name: "x" });

  equal((await request.grant).state.expires, promised.state.expires);
});

Deno.test("[I-22] [H-7] a lease that a second caller has seen survives the disconnect of its acquire", async () => {
  using fixture = new LeaseFixture();
  const blocker = fixture.block();
  const request = fixture.request();
  blocker.release();
  fixture.leases.get(HOLDER, { name: "x" });

  request.disconnect();

  await rejects(request.grant, refusedAs("CANCELLED"));
  equal(fixture.table.lockCount, 1);
});

Deno.test("a key's lease is found without visiting its other leases", async () => {
  using fixture = new LeaseFixture();
  const acquire = (name: string) => fixture.acquire({ names: [name] });
  for (let index = 0; index < 100; index++) await acquire(`n${index}`);
  const calls = await countCalls(Array.prototype, "includes", async () => {
    const lease = await acquire("n99");
    equal(lease.isNew, false);
    equal(fixture.leases.get(HOLDER, { name: "n99" }).id, lease.id);
    fixture.release(lease);
    equal((await acquire("n99")).isNew, true);
  });
  equal(calls < 30, true, `${calls} comparisons`);
});

Deno.test("subjects and keys that have the same concatenation do not share a lease", async () => {
  using fixture = new LeaseFixture();
  const as = (subject: string) => ({ ...OPEN_ACCESS, subject });
  await fixture.acquire({ access: as("ab"), key: "c" });
  throws(
    () => fixture.leases.get({ access: as("a"), key: "bc" }, { name: "x" }),
    /is not held with this key/,
  );
});
