/**
 * Test cases that block the thread, and therefore run one at a time.
 *
 * @module
 */
import { LockLostError } from "@distrilock/client";
import { equal, failure, ok } from "./check.ts";
import type { Cases, ConnectionFixture } from "./fixture.ts";

const TTL_MS = 2_000;
/** Longer than the lifetime of any lock in these cases, in milliseconds. */
const STALL_MS = 2_500;

/** Blocked thread cases. */
export const STALL_CASES: Cases<ConnectionFixture> = {
  "a blocked thread loses its lock and is notified": async (fixture) => {
    const lock = await (await fixture.open()).acquire(fixture.name(), { ttl: TTL_MS });
    stall();
    ok(!lock.held, "the lock has expired by the client's clock");
    ok(lock.signal.reason instanceof LockLostError, "the signal aborts with a LockLostError");
    equal(lock.signal.reason.reason, "expired");
  },

  "a blocked thread keeps its lock with process liveness": async (fixture) => {
    const { worker, webSocket } = fixture.setting;
    const liveness = "process" as const;
    if (webSocket !== undefined) {
      const error = await failure(fixture.open("case", { liveness }), TypeError);
      return ok(error.message.includes("a class cannot be passed to a worker"), error.message);
    }
    const client = await fixture.open("case", { liveness, worker });
    const lock = await client.acquire(fixture.name(), { ttl: TTL_MS });
    stall();
    ok(lock.held && !lock.signal.aborted, "the worker has renewed the lock");
    ok(await lock.verify(), "the server confirms the lock's state");
    const other = await fixture.open();
    equal(await other.tryAcquire(fixture.name()), null);
    await lock.release();
    await (await other.acquire(fixture.name(), { wait: 5_000 })).release();
  },
};

/** Blocks the current thread. */
function stall(): void {
  const endMs = performance.now() + STALL_MS;
  // A page's main thread cannot use `Atomics.wait`.
  if (!("document" in globalThis)) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, STALL_MS);
  }
  while (performance.now() < endMs);
}
