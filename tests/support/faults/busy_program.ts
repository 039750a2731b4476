/**
 * Acquires a lock with a short TTL, prints the token, and blocks the event loop for MS milliseconds:
 * `busy_program.ts URL NAME LIVENESS MS`. With MS = 0, waits for the lock to be lost instead. Then prints
 * JSON: whether the lock was held immediately and shortly afterwards, and the reason for any loss.
 *
 * @module
 */
import { connect, LockLostError } from "../../../client/mod.ts";

const [url = "", name = "", liveness = "", busyMs = ""] = Deno.args;
const client = await connect(url, {
  liveness: liveness as "process" | "event-loop",
  grace: 1_500,
  reconnect: false,
});
const lock = await client.acquire(name, { ttl: 1_000 });
console.log(lock.token);
if (busyMs === "0") {
  await new Promise<void>((resolve) => lock.signal.addEventListener("abort", () => resolve()));
} else {
  const startMs = performance.now();
  while (performance.now() - startMs < Number(busyMs)) {
    // Block timers and messages.
  }
}
const heldAtOnce = lock.held;
await new Promise((resolve) => setTimeout(resolve, 200));
const { reason } = lock.signal;
console.log(JSON.stringify({
  heldAtOnce,
  heldLater: lock.held,
  reason: reason instanceof LockLostError ? reason.reason : null,
}));
await client.close();
