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
  "a blocked thread loses its lock and is notified": async (stage) => {
    const lock = await (await stage.open()).acquire(stage.name(), { ttl: TTL_MS });
    stall();
    ok(!lock.held, "its time is over, whatever the server says");
    ok(lock.signal.reason instanceof LockLostError, "the signal tells");
    equal(lock.signal.reason.reason, "expired");
  },

  "a blocked thread keeps its lock with process liveness": async (stage) => {
    const { worker, webSocket } = stage.setting;
    const liveness = "process" as const;
    if (webSocket !== undefined) {
      const error = await failure(stage.open("case", { liveness }), TypeError);
      return ok(error.message.includes("a class cannot be passed to a worker"), error.message);
    }
    const client = await stage.open("case", { liveness, worker });
    const lock = await client.acquire(stage.name(), { ttl: TTL_MS });
    stall();
    ok(lock.held && !lock.signal.aborted, "a worker renewed it");
    ok(await lock.verify(), "the server says the same");
    const other = await stage.open();
    equal(await other.tryAcquire(stage.name()), null);
    await lock.release();
    await (await other.acquire(stage.name(), { wait: 5_000 })).release();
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
