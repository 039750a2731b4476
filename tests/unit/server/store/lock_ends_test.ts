/**
 * Combines every way a lock can end with every state of a pending conversion or renewal. The lock must become
 * free immediately, and every request must get exactly one response.
 *
 * Session `a` holds `x` and sends a command, and the lock ends before or after that has completed.
 * Session `b` may share `x`, and `z` waits for it. Once `b` has released too, `z` must hold the lock.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { SHUTTING_DOWN } from "../../../../server/runtime/refusal.ts";
import type { Store } from "../../../../server/store/store.ts";
import { MemoryHarness, type StoreHarness } from "../../../support/daemon/store_harness.ts";

const [A, B, Z] = ["a", "b", "z"] as unknown as readonly [SessionId, SessionId, SessionId];
/** The TTL or maximum hold of a lock that is meant to expire. */
const LIFETIME_MS = 300;

/** A way in which a lock can end. */
interface End {
  /** The options for the acquire. */
  readonly params?: { readonly ttlMs: number } | { readonly maxHoldMs: number };
  /** The session ends, so its pending commands get no response. */
  readonly endsSession?: true;
  end(harness: StoreHarness, store: Store): void;
}

const release = (store: Store, now: number) => store.table.release({ session: A, request: 9, lock: 1 }, now);

const ENDS: Readonly<Record<string, End>> = {
  "it is released": { end: ({ nowMs }, store) => release(store, nowMs) },
  "it is cancelled": { end: ({ nowMs }, store) => store.table.cancel(A, 9, 1, nowMs) },
  "its TTL expires": { params: { ttlMs: LIFETIME_MS }, end: (harness) => advanceToExpiry(harness) },
  "its maxHold expires": { params: { maxHoldMs: LIFETIME_MS }, end: (harness) => advanceToExpiry(harness) },
  "it is broken": {
    end({ nowMs }, store) {
      const token = store.table.lockOf({ session: A, lock: 1 })!.entry.token;
      store.break({ session: Z, request: 8, name: "x", reason: "hangs", token }, nowMs);
    },
  },
  "its session ends": { endsSession: true, end: ({ nowMs }, store) => store.table.endSession(A, nowMs) },
  "it is released in a drain": {
    end({ nowMs }, store) {
      store.table.refuseWaits(store.table.sessions.values(), SHUTTING_DOWN, nowMs);
      release(store, nowMs);
    },
  },
};

/** The commands sent before the lock ends. */
const COMMANDS: Readonly<Record<string, (store: Store, now: number) => void>> = {
  "converted up": (store, now) =>
    store.table.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: Infinity }, now),
  "converted down": (store, now) =>
    store.table.convert({ session: A, request: 7, lock: 1, mode: "CR", waitMs: Infinity }, now),
  "converted up with a timeout": (store, now) =>
    store.table.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: LIFETIME_MS }, now),
  "renewed": (store, now) => store.table.renew({ session: A, request: 7, lock: 1, ttlMs: undefined }, now),
};

/** Whether another session shares the lock, and whether it releases at the same moment. */
const OTHERS = ["alone", "shared", "shared until then"] as const;

/** Advances time until the lock expires. */
function advanceToExpiry(harness: StoreHarness): void {
  harness.nowMs += LIFETIME_MS;
  harness.tick();
}

/** Runs one combination and returns any violations. */
async function runCase(
  { params, endsSession, end }: End,
  send: (store: Store, now: number) => void,
  others: typeof OTHERS[number],
): Promise<string[]> {
  await using harness = new MemoryHarness({ hasLockFiles: true });
  const { store, effects } = harness;
  for (const session of [A, B, Z]) store.table.openSession(session);
  const plain = { names: ["x"], waitMs: Infinity } as const;
  store.table.acquire({ session: A, request: 1, mode: "PR", ...plain, ...params }, 0);
  if (others !== "alone") store.table.acquire({ session: B, request: 1, mode: "PR", ...plain }, 0);
  store.table.acquire({ session: Z, request: 1, mode: "EX", ...plain }, 0);
  const releaseSharer = () => store.table.release({ session: B, request: 2, lock: 1 }, harness.nowMs);
  send(store, harness.nowMs);
  if (others === "shared until then") releaseSharer();
  end(harness, store);
  if (others === "shared") releaseSharer();
  // A drain refuses waiters.
  if (effects.some((effect) => effect.type === "refused" && effect.code === "DRAINING")) {
    store.table.acquire({ session: Z, request: 5, mode: "EX", ...plain, waitMs: 0 }, harness.nowMs);
  }
  const responses = effects.filter((one) => one.session === A && "request" in one && one.request === 7);
  const hasOneResponse = responses.length === 1 || (endsSession && responses.length === 0);
  return [
    ...(store.table.sessions.get(Z)?.lockCount === 1 ? [] : ["z waits"]),
    ...(hasOneResponse ? [] : [`${responses.length} responses`]),
  ];
}

for (const [what, end] of Object.entries(ENDS)) {
  Deno.test(`[P-34] [P-35] [I-15] a lock is freed when ${what}, whatever command is pending`, async () => {
    for (const [command, send] of Object.entries(COMMANDS)) {
      for (const others of OTHERS) deepEqual(await runCase(end, send, others), [], `${command}, ${others}`);
    }
  });
}
