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
import type { Store } from "../../../../server/store/store.ts";
import { yieldEventLoop } from "../../../support/event_loop.ts";
import { DirectoryHarness, type StoreHarness } from "../../../support/store_harness.ts";

const [A, B, Z] = ["a", "b", "z"] as unknown as readonly [SessionId, SessionId, SessionId];
/** The TTL or maximum hold of a lock that is meant to expire. */
const LIFETIME_MS = 300;
const GRACE = { graceMs: 5_000, digest: "d1" };

/** A way in which a lock can end. */
interface End<Harness extends StoreHarness> {
  /** The options for the acquire. */
  readonly params?: { readonly ttlMs: number } | { readonly maxHoldMs: number };
  /** The session ends, so its pending commands get no response. */
  readonly endsSession?: true;
  end(harness: Harness, store: Store): void | Promise<void>;
}

const release = (store: Store, now: number) => store.release({ session: A, request: 9, lock: 1 }, now);

const ENDS: Readonly<Record<string, End<StoreHarness>>> = {
  "it is released": { end: ({ nowMs }, store) => release(store, nowMs) },
  "all are released": { end: ({ nowMs }, store) => store.releaseAll(A, 9, nowMs) },
  "it is cancelled": { end: ({ nowMs }, store) => store.cancel(A, 9, 1, nowMs) },
  "its TTL expires": { params: { ttlMs: LIFETIME_MS }, end: (harness) => advanceToExpiry(harness) },
  "its maxHold expires": { params: { maxHoldMs: LIFETIME_MS }, end: (harness) => advanceToExpiry(harness) },
  "it is broken": {
    async end(harness, store) {
      const breaker = harness.stores.at(-1) as Store;
      const [held] = store.holdingsOf(A).locks;
      const command = { session: Z, request: 8, name: "x", reason: "hangs" };
      breaker.break({ ...command, token: held?.token ?? 0 }, harness.nowMs);
      await harness.settle();
      // A conversion may have changed the token in the meantime.
      const token = store.holdingsOf(A).locks[0]?.token;
      if (token !== undefined) breaker.break({ ...command, token }, harness.nowMs);
    },
  },
  "its session ends": { endsSession: true, end: ({ nowMs }, store) => void store.endSession(A, nowMs) },
  "it is released in a drain": {
    end({ nowMs }, store) {
      store.drain(nowMs);
      release(store, nowMs);
    },
  },
};

/** The commands sent before the lock ends. */
const COMMANDS: Readonly<Record<string, (store: Store, now: number) => void>> = {
  "converted up": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: Infinity }, now),
  "converted down": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "CR", waitMs: Infinity }, now),
  "converted up with a timeout": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: LIFETIME_MS }, now),
  "renewed": (store, now) => store.renew({ session: A, request: 7, lock: 1, ttlMs: undefined }, now),
};

/** Whether another session shares the lock, and whether it releases at the same moment. */
const OTHERS = ["alone", "shared", "shared until then"] as const;

/** Advances time until the lock expires. */
function advanceToExpiry(harness: StoreHarness): void {
  harness.nowMs += LIFETIME_MS;
  harness.tick();
}

/** Runs one combination and returns any violations. */
async function runCase<Harness extends StoreHarness>(
  harness: Harness,
  { params, endsSession, end }: End<Harness>,
  { send, others, begin }: {
    readonly send: (store: Store, now: number) => void;
    readonly others: typeof OTHERS[number];
    /** Lets the pending command make progress. */
    readonly begin: () => Promise<void>;
  },
): Promise<string[]> {
  const [first, last] = [harness.stores[0], harness.stores.at(-1)] as [Store, Store];
  first.openSession(A, undefined, 0, endsSession ? GRACE : undefined);
  for (const session of [B, Z]) last.openSession(session, undefined, 0);
  const plain = { names: ["x"], waitMs: Infinity } as const;
  first.acquire({ session: A, request: 1, mode: "PR", ...plain, ...params }, 0);
  await harness.settle();
  if (others !== "alone") last.acquire({ session: B, request: 1, mode: "PR", ...plain }, 0);
  await harness.settle();
  last.acquire({ session: Z, request: 1, mode: "EX", ...plain }, 0);
  await harness.settle();
  const releaseSharer = () => last.release({ session: B, request: 2, lock: 1 }, harness.nowMs);
  send(first, harness.nowMs);
  if (others === "shared until then") releaseSharer();
  await begin();
  await end(harness, first);
  await harness.settle();
  if (others === "shared") releaseSharer();
  await harness.settle();
  // A drain refuses waiters.
  if (harness.effects.some((effect) => effect.type === "refused" && effect.code === "DRAINING")) {
    last.acquire({ session: Z, request: 5, mode: "EX", ...plain, waitMs: 0 }, harness.nowMs);
  }
  const holds = () => last.holdingsOf(Z).locks.length === 1;
  for (let turn = 0; turn < 50 && !holds(); turn++) await yieldEventLoop(1).then(() => harness.settle());
  const responses = harness.effects.filter((effect) => {
    return effect.session === A && "request" in effect && effect.request === 7;
  });
  const hasOneResponse = responses.length === 1 || (endsSession && responses.length === 0);
  return [
    ...(holds() ? [] : ["z waits"]),
    ...(hasOneResponse ? [] : [`${responses.length} responses`]),
  ];
}

/** Runs every combination of command and sharing concurrently, and reports the failures. */
async function runAllCases(
  run: (send: (store: Store, now: number) => void, others: typeof OTHERS[number]) => Promise<string[]>[],
): Promise<void> {
  const faults = Object.entries(COMMANDS).flatMap(([what, send]) =>
    OTHERS.flatMap((others) =>
      run(send, others).map(async (result) => (await result).map((fault) => `${what}, ${others}: ${fault}`))
    )
  );
  deepEqual((await Promise.all(faults)).flat(), []);
}

for (const over of ["local", "nfs"] as const) {
  for (const [what, end] of Object.entries(ENDS)) {
    Deno.test(`[P-34] [P-35] [I-15] DirectoryStore (${over}): a lock is freed when ${what}, whatever command is pending`, async () => {
      await runAllCases((send, others) =>
        [false, true].map(async (isSettled) => {
          await using harness = new DirectoryHarness({ over });
          const begin = () => isSettled ? harness.settle() : Promise.resolve();
          return await runCase(harness, end, { send, others, begin });
        })
      );
    });
  }
}
