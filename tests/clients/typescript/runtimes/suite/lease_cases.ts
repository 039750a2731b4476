/**
 * Test cases for leases and queue control.
 *
 * @module
 */
import { InvalidRequestError, LockBusyError, LockError, LockLostError } from "@distrilock/client";
import { equal, failure, ok, rejection } from "./check.ts";
import type { Cases } from "./fixture.ts";

/** Lease and queue control cases. */
export const LEASE_CASES: Cases = {
  "a lease outlives its client, and another client renews and releases it by key": async (fixture) => {
    const [handler, worker] = [await fixture.open(), await fixture.open()];
    const { name, key, token, isNew } = await handler.lease(fixture.name(), { ttl: "1m" });
    await handler.close();
    equal([isNew, await worker.tryAcquire(name)], [true, null]);
    const lease = await worker.restoreLease(name, key);
    equal([lease.token, lease.isNew], [token, false]);
    await lease.renew("10m");
    ok(lease.remaining() > 60_000, "the renewal has extended the lease");
    await lease.release();
    equal(lease.remaining(), 0);
    ok((await worker.acquire(name, { wait: 5_000 })).token > token, "the next holder has a greater token");
  },

  "a key of the caller's choice makes acquiring a lease idempotent": async (fixture) => {
    const [one, other] = [await fixture.open(), await fixture.open()];
    const options = { ttl: "1m", wait: 0, key: fixture.name("key") };
    const leases = await Promise.all([
      one.lease(fixture.name(), options),
      other.lease(fixture.name(), options),
    ]);
    equal(leases.map(({ isNew }) => isNew).sort(), [false, true]);
    equal(leases[0].token, leases[1].token);
    await failure(other.lease(fixture.name(), { ...options, key: "another" }), LockBusyError);
    await leases[0].release();
    await failure(leases[1].release(), LockLostError);
  },

  "a wrong key, an expired key and a stale token get coded errors": async (fixture) => {
    const client = await fixture.open();
    const [name, key] = [fixture.name(), fixture.name("key")];
    const expired = await client.lease(name, { ttl: 500, key });
    equal((await failure(client.restoreLease(name, "wrong"), LockLostError)).code, "NOT_HELD");
    await (await client.acquire(name)).release();
    equal((await failure(expired.renew(), LockLostError)).code, "NOT_HELD");
    const current = await client.lease(name, { ttl: "1m", key });
    equal((await failure(expired.release(), LockLostError)).code, "STALE_TOKEN");
    await current.release();
  },

  "a lease waits its turn, and an aborted wait leaves no lease": async (fixture) => {
    const client = await fixture.open();
    const holder = await client.acquire(fixture.name());
    const controller = new AbortController();
    const aborted = client.lease(fixture.name(), { ttl: "1m", signal: controller.signal });
    await fixture.waiters(client, fixture.name(), 1);
    const waiting = client.lease(fixture.name(), { ttl: "1m" });
    await fixture.waiters(client, fixture.name(), 2);
    controller.abort("no longer needed");
    equal(await rejection(aborted), "no longer needed");
    await holder.release();
    await (await waiting).release();
    equal((await client.who(fixture.name())).heldCount, 0);
  },

  "a lease's key appears neither in its JSON nor in listings": async (fixture) => {
    const client = await fixture.open();
    const lease = await client.lease([fixture.name("a"), fixture.name("b")], { ttl: "1m" });
    const shown = JSON.stringify([lease, await client.query(), await client.explain(lease.name)]);
    ok(shown.includes(`${lease.token}`) && !shown.includes(lease.key), shown);
    await (await client.restoreLease(fixture.name("b"), lease.key)).release();
  },

  "a lease requires a ttl": async (fixture) => {
    const client = await fixture.open();
    await failure(client.lease(fixture.name(), {} as { ttl: number }), InvalidRequestError);
  },

  "1,024 slots, very short durations and a new minimum hold on renewal are accepted": async (fixture) => {
    const client = await fixture.open();
    await (await client.acquire(fixture.name("ids"), { slots: 1_024 })).release();
    await (await client.acquire(fixture.name("brief"), { atLeast: "5ms" })).release();
    // On a busy machine, such a short lock can expire before its grant arrives.
    const outcome = await client.acquire(fixture.name("short"), { ttl: "50ms" }).catch((error) => error);
    ok(!(outcome instanceof InvalidRequestError), `${outcome}`);
    const lock = await client.acquire(fixture.name(), { ttl: "2m", atLeast: "1m" });
    await lock.renew("2m", { atLeast: 0 });
    await lock.release();
    await (await client.acquire(fixture.name(), { wait: 5_000 })).release();
  },

  "only the newest of the superseding waiters runs, after one with a higher priority": async (fixture) => {
    const client = await fixture.open();
    const name = fixture.name();
    const running = await client.acquire(name, { supersede: true });
    const order: string[] = [];
    const older = rejection(client.acquire(name, { supersede: true }));
    await fixture.waiters(client, name, 1);
    const newest = client.request(name, { supersede: true }, () => order.push("newest"));
    const error = await older;
    ok(error instanceof LockError && error.code === "SUPERSEDED", `${error}`);
    const hotfix = client.request(name, { priority: 1 }, () => order.push("hotfix"));
    await fixture.waiters(client, name, 2);
    await running.release();
    await Promise.all([newest, hotfix]);
    equal(order, ["hotfix", "newest"]);
  },
};
