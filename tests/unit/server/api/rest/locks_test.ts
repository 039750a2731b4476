// HTTP lock races that cannot be triggered reliably over a socket, lock keys and idempotent retries. The
// clock is manual, and abort signals simulate disconnects.
import { deepEqual, equal, match, notEqual, rejects, throws } from "node:assert/strict";
import { inspect } from "node:util";
import {
  constantTimeEqual,
  type HttpLock,
  HttpLocks,
  type HttpSessionContext,
  IdempotencyKeys,
  LockKeys,
  type Requester,
  RETENTION_MS,
} from "../../../../../server/api/rest/locks.ts";
import { Refusal } from "../../../../../server/api/rest/problem.ts";
import type { RestAcquire } from "../../../../../server/api/rest/request.ts";
import { OPEN_ACCESS } from "../../../../../server/session/access.ts";
import { within } from "../../../../support/eventually.ts";
import { PartialAccess } from "../../../../support/partial_access.ts";
import { RecordingListener, SessionBench } from "../../../../support/session_bench.ts";

class LockBench extends SessionBench {
  readonly parts: HttpSessionContext = {
    sessions: this.sessions,
    batch: (work) => work(),
  };
  readonly locks = new HttpLocks({
    ...this.parts,
    keySecret: new Uint8Array(32),
    limits: { httpLocksMax: 100, idempotencyKeysMax: 10 },
  });

  /** Requests an exclusive lock on `x` as a client that the test can disconnect. */
  ask(
    { ttl = 30_000, wait = 60_000, atLeast, ...asker }: Partial<Requester> & {
      ttl?: number;
      wait?: number;
      atLeast?: number;
    } = {},
  ): { readonly lock: Promise<HttpLock>; leave(): void } {
    const client = new AbortController();
    const asked: RestAcquire = {
      command: { id: 1, op: "acquire", names: ["x"], mode: "EX", wait, ttl, atLeast },
    };
    const lock = this.locks.acquire(asked, {
      caller: OPEN_ACCESS,
      profile: undefined,
      signal: client.signal,
      ...asker,
    });
    lock.catch(() => {});
    return { lock, leave: () => client.abort() };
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
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const { lock, leave } = bench.ask();
  // The grant and the disconnect happen in the same event loop iteration.
  holder.execute({ id: 2, op: "release", lock: 1 });
  equal(bench.store.lockCount, 1);
  leave();
  await rejects(lock, refusedAs("NOT_HELD"));
  holder.end();
  await bench.checkEmpty();
});

Deno.test("[H-7] acquire detects a disconnect between the grant and the response", async () => {
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const { lock, leave } = bench.ask();
  holder.execute({ id: 2, op: "release", lock: 1 });
  queueMicrotask(() => queueMicrotask(leave));
  await rejects(lock, refusedAs("NOT_HELD"));
  holder.end();
  await bench.checkEmpty();
});

Deno.test("[H-7] acquire takes no lock for a client that has already disconnected", async () => {
  using bench = new LockBench();
  const left = AbortSignal.abort();
  const { lock } = bench.ask({ signal: left });
  await rejects(lock, Refusal);
  await bench.checkEmpty();
});

/** Stalls the store's journal searches, as during a file server outage. */
function holdSearches({ store }: LockBench) {
  const searches: { readonly isConnected: (() => boolean) | undefined; findNothing(): void }[] = [];
  Object.defineProperty(store, "savesSessions", { value: true });
  store.adoptSession = (_id, { isConnected }, done) => {
    searches.push({ isConnected, findNothing: () => done(undefined) });
  };
  return searches;
}

Deno.test("[I-17] [I-11] a request stops waiting for a journal search on timeout or disconnect", async () => {
  using bench = new LockBench();
  const searches = holdSearches(bench);
  const [caller, client] = [OPEN_ACCESS, new AbortController()];
  const leaving = bench.locks.recoverByKey({ caller, signal: client.signal, waitMs: 60_000 }, "job");
  const trying = bench.locks.recoverByKey({ caller, waitMs: 0 }, "job");
  await rejects(within("the refusal", trying), refusedAs("STORE_UNAVAILABLE"));
  deepEqual(searches.map(({ isConnected }) => isConnected?.()), [true]);
  client.abort();
  await rejects(within("the end", leaving), refusedAs("STORE_UNAVAILABLE"));
  equal(searches[0]?.isConnected?.(), false);
  // A skipped search has no result, so the next request starts a new one.
  searches[0]?.findNothing();
  const next = bench.locks.recoverByKey({ caller }, "job");
  equal(searches.length, 2);
  searches[1]?.findNothing();
  equal(await next, undefined);
  await bench.checkEmpty();
});

Deno.test("[I-17] a journal search counts against the wait time", async () => {
  using bench = new LockBench();
  bench.acquire(bench.open(new RecordingListener()), 1);
  const { lock } = bench.ask({ wait: 5_000, waitedMs: 4_000 });
  bench.pass(1_000);
  await rejects(within("the refusal", lock), refusedAs("TIMEOUT"));
});

Deno.test("[H-7] an undelivered grant is released", async () => {
  using bench = new LockBench();
  bench.locks.releaseUndelivered(await bench.ask().lock);
  await bench.checkEmpty();
});

Deno.test("[H-9] an undelivered grant is kept if it has an idempotency key", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ idempotencyKey: "k" }).lock;
  bench.locks.releaseUndelivered(lock);
  equal(await bench.ask({ idempotencyKey: "k" }).lock, lock);
  await bench.locks.release(lock);
  await bench.checkEmpty();
});

for (const atLeast of [undefined, 10_000]) {
  const outcome = atLeast ? "is kept if it has a minimum hold" : "is released";
  Deno.test(`[H-7] [H-9] a grant to a disconnected client ${outcome}, and can be retried`, async () => {
    using bench = new LockBench();
    const holder = bench.open(new RecordingListener());
    bench.acquire(holder, 1);
    const asked = { idempotencyKey: "k", ...(atLeast && { atLeast }) };
    const { lock, leave } = bench.ask(asked);
    holder.execute({ id: 2, op: "release", lock: 1 });
    queueMicrotask(() => queueMicrotask(leave));
    await Promise.allSettled([lock]);
    equal(bench.locks.size, atLeast ? 1 : 0);
    const again = await within("the repetition", bench.ask(asked).lock);
    // Once a response has been sent, the client may be relying on the lock.
    await Promise.allSettled([bench.ask({ ...asked, signal: AbortSignal.abort() }).lock]);
    equal(await bench.ask(asked).lock, again);
  });
}

Deno.test("[H-9] [H-52] a retry from another host with reordered labels finds its lock", async () => {
  using bench = new LockBench();
  const { signal } = new AbortController();
  const command = { id: 1, op: "acquire", names: ["x"], mode: "EX", wait: 0, ttl: 1_000 } as const;
  const ask = (host: string, labels: Record<string, string>) =>
    bench.locks.acquire(
      { command: { ...command, labels }, client: { host } },
      { caller: OPEN_ACCESS, profile: undefined, signal, idempotencyKey: "k" },
    );
  equal(await ask("192.0.2.1", { a: "1", b: "2" }), await ask("192.0.2.2", { b: "2", a: "1" }));
  await rejects(ask("192.0.2.1", { a: "2", b: "1" }), refusedAs("BAD_REQUEST"));
});

Deno.test("[H-9] a retry does not get a lock whose release is pending", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ idempotencyKey: "k" }).lock;
  const release = bench.store.release.bind(bench.store);
  let finishRelease = () => {};
  bench.store.release = (...command) => void (finishRelease = () => release(...command));
  const released = bench.locks.release(lock);
  await rejects(bench.ask({ idempotencyKey: "k" }).lock, refusedAs("NOT_HELD"));
  finishRelease();
  await released;
  await bench.checkEmpty();
});

Deno.test("[H-9] a wait continues while any of its retries is connected", async () => {
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const asks = ["one", "two", "three"].map(() => bench.ask({ idempotencyKey: "k" }));
  asks[0]?.leave();
  asks[2]?.leave();
  // Otherwise disconnected requests would accumulate in memory.
  await rejects(within("the end of a request that has left", asks[0]!.lock), refusedAs("CANCELLED"));
  equal(bench.store.waiterCount, 1);
  holder.execute({ id: 2, op: "release", lock: 1 });
  const lock = await asks[1]?.lock;
  equal(bench.locks.size, 1);
  if (lock) await bench.locks.release(lock);
  holder.end();
  await bench.checkEmpty();
});

Deno.test("[H-9] immediate retries of an abandoned wait share one new wait", async () => {
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const given = bench.ask({ idempotencyKey: "k" });
  given.leave();
  // Before the end of the first wait is reported.
  const again = bench.ask({ idempotencyKey: "k" });
  await rejects(given.lock, refusedAs("CANCELLED"));
  const third = bench.ask({ idempotencyKey: "k" });
  equal(bench.store.waiterCount, 1);
  holder.end();
  const lock = await again.lock;
  equal(await third.lock, lock);
  await bench.locks.release(lock);
  await bench.checkEmpty();
});

Deno.test("[H-9] idempotency keys are scoped to their subject", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ idempotencyKey: "k" }).lock;
  const other = bench.ask({
    idempotencyKey: "k",
    caller: new PartialAccess("other", "acquire:*"),
    wait: 0,
  });
  await rejects(other.lock, refusedAs("BUSY"));
  await bench.locks.release(lock);
});

Deno.test("[H-9] an idempotency key is remembered for the retention period after a release", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ idempotencyKey: "k", ttl: 1_000 }).lock;
  bench.pass(1_000);
  equal(bench.locks.size, 0);
  await Promise.resolve();
  bench.pass(RETENTION_MS - 1);
  await rejects(bench.ask({ idempotencyKey: "k", ttl: 1_000 }).lock, refusedAs("NOT_HELD"));
  bench.pass(1);
  const later = await bench.ask({ idempotencyKey: "k", ttl: 1_000 }).lock;
  equal(later.id === lock.id, false);
  await bench.locks.release(later);
  await bench.checkEmpty();
});

Deno.test("[H-6] an expired lock closes its session", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ ttl: 1_000 }).lock;
  const key = bench.locks.keyOf(lock);
  equal(await bench.locks.find(lock.id, { key, caller: OPEN_ACCESS }), lock);
  bench.pass(999);
  equal(await bench.locks.find(lock.id, { key, caller: OPEN_ACCESS }), lock);
  bench.pass(1);
  await rejects(
    () => bench.locks.find(lock.id, { key, caller: OPEN_ACCESS }),
    refusedAs("NOT_HELD"),
  );
  await bench.checkEmpty();
});

Deno.test("[H-6] a request fails with NOT_HELD if its lock is released first", async () => {
  using bench = new LockBench();
  const lock = await bench.ask().lock;
  await bench.locks.release(lock);
  await bench.checkEmpty();
  throws(() => lock.session.execute("renewed", { op: "renew", lock: lock.request }), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] find distinguishes a wrong key, a missing key and an unknown lock", async () => {
  using bench = new LockBench();
  const lock = await bench.ask().lock;
  const find = (id: string, key: string | null = null) => bench.locks.find(id, { key, caller: OPEN_ACCESS });
  await rejects(find(lock.id), refusedAs("BAD_REQUEST"));
  await rejects(find(lock.id, "x"), refusedAs("DENIED"));
  await rejects(find("other.1", bench.locks.keyOf(lock)), refusedAs("NOT_HELD"));
  await rejects(find(`${lock.session.id}.2`, bench.locks.keyOf(lock)), refusedAs("NOT_HELD"));
});

Deno.test("[H-8] find does not return a pending lock", async () => {
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const { lock, leave } = bench.ask();
  const [session] = [...bench.sessions.all()].filter(({ id }) => id !== holder.id);
  const id = `${session?.id}.1`;
  const key = new LockKeys(new Uint8Array(32)).keyOf(session?.id ?? "");
  await rejects(
    () => bench.locks.find(id, { key, caller: OPEN_ACCESS }),
    refusedAs("NOT_HELD"),
  );
  leave();
  await rejects(lock, Refusal);
});

Deno.test("[H-15] acquire fails with DRAINING if the session is closed right after the grant", async () => {
  using bench = new LockBench();
  const holder = bench.open(new RecordingListener());
  bench.acquire(holder, 1);
  const { lock } = bench.ask();
  holder.end();
  bench.sessions.disconnect("all");
  await rejects(lock, refusedAs("DRAINING"));
  await bench.checkEmpty();
});

Deno.test("[H-15] a persistent lock can be released during a drain, and is not granted to waiters", async () => {
  using bench = new LockBench();
  Object.defineProperty(bench.store, "savesSessions", { value: true });
  const lock = await bench.ask().lock;
  const { lock: wait } = bench.ask();
  bench.sessions.disconnect("connected");
  await rejects(wait, refusedAs("DRAINING"));
  const key = bench.locks.keyOf(lock);
  await bench.locks.release(await bench.locks.find(lock.id, { key, caller: OPEN_ACCESS }));
  await bench.checkEmpty();
});

Deno.test("[H-6] [P-18] expiresInMs is the remaining TTL, capped by the lease validity", async () => {
  using bench = new LockBench();
  const lock = await bench.ask({ ttl: 30_000 }).lock;
  const { expires } = (await lock.granted)!;
  bench.nowMs += 1_000.5;
  equal(bench.locks.expiresInMs(lock, expires), 28_999);
  bench.store.validForMs = () => 12_345.6;
  equal(bench.locks.expiresInMs(lock, expires), 12_345);
  bench.store.validForMs = () => -1;
  equal(bench.locks.expiresInMs(lock, expires), 0);
});

const SECRET = new Uint8Array(32).fill(7);

Deno.test("[H-8] LockKeys derives a distinct, stable key for each session", () => {
  const keys = new LockKeys(SECRET);
  match(keys.keyOf("s1"), /^[A-Za-z0-9_-]{32}$/);
  equal(keys.keyOf("s1"), new LockKeys(SECRET.slice()).keyOf("s1"));
  notEqual(keys.keyOf("s1"), keys.keyOf("s2"));
  notEqual(keys.keyOf("s1"), new LockKeys(new Uint8Array(32)).keyOf("s1"));
});

Deno.test("[H-8] LockKeys accepts a key only for its own session", () => {
  const keys = new LockKeys(SECRET);
  const key = keys.keyOf("s1");
  equal(keys.matches("s1", key), true);
  for (const wrong of ["", key.slice(1), `${key} `, key.toUpperCase(), keys.keyOf("s2")]) {
    equal(keys.matches("s1", wrong), false, wrong);
  }
  equal(keys.matches("s2", key), false);
  equal(constantTimeEqual("ä", "ä"), true);
});

Deno.test("[H-8] LockKeys does not expose its secret when logged", () => {
  equal(/7, 7|BwcH/.test(inspect(new LockKeys(SECRET), { showHidden: true, depth: 9 })), false);
  equal(JSON.stringify(new LockKeys(SECRET)), "{}");
});

Deno.test("[H-9] IdempotencyKeys finds active and recently ended keys", () => {
  const replays = new IdempotencyKeys({ endedMax: 10 });
  equal(replays.find("k", 0), undefined);
  replays.begin("k", "asked", { id: "lock" });
  deepEqual(replays.find("k", 0), { fingerprint: "asked", active: { id: "lock" } });
  deepEqual(replays.find("k", 10 * RETENTION_MS), { fingerprint: "asked", active: { id: "lock" } });
  replays.end("k", { account: "a", now: 100 });
  deepEqual(replays.find("k", 99 + RETENTION_MS), { fingerprint: "asked", active: undefined });
  equal(replays.find("k", 100 + RETENTION_MS), undefined);
  equal(replays.size, 0);
});

Deno.test("[H-9] IdempotencyKeys evicts the oldest ended keys, and never active ones", () => {
  for (const endedMax of [0, 1, 3]) {
    const replays = new IdempotencyKeys({ endedMax });
    for (let key = 0; key < 10; key++) replays.begin(`${key}`, "asked", { id: `${key}` });
    for (let key = 0; key < 5; key++) replays.end(`${key}`, { account: "a", now: key });
    const known = Array.from({ length: 10 }, (_, key) => key).filter((key) => replays.find(`${key}`, 5));
    deepEqual(known, [...[0, 1, 2, 3, 4].slice(5 - endedMax), 5, 6, 7, 8, 9]);
    equal(replays.size, endedMax + 5);
  }
});

Deno.test("[H-9] [I-11] IdempotencyKeys does not let one client evict another's only key", () => {
  const replays = new IdempotencyKeys({ endedMax: 10 });
  const end = (key: string, account: string) => {
    replays.begin(key, "asked", { id: "lock" });
    replays.end(key, { account, now: 0 });
  };
  end("polite", "ana");
  for (let key = 0; key < 100; key++) end(`${key}`, "eve");
  equal(replays.size, 10);
  deepEqual(["polite", "90", "91", "99"].filter((key) => replays.find(key, 0)), ["polite", "91", "99"]);
});
