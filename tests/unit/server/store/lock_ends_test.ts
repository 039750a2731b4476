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
import type { SessionId, Store } from "../../../../server/store/store.ts";
import { yieldEventLoop } from "../../../support/event_loop.ts";
import { DirectoryStage, type StoreStage } from "../../../support/store_stage.ts";

const [A, B, Z] = ["a", "b", "z"] as unknown as readonly [SessionId, SessionId, SessionId];
/** The TTL or maximum hold of a lock that is meant to expire. */
const LIFE_MS = 300;
const GRACE = { graceMs: 5_000, digest: "d1" };

/** A way in which a lock can end. */
interface End<Stage extends StoreStage> {
  /** The options for the acquire. */
  readonly wish?: { readonly ttlMs: number } | { readonly maxHoldMs: number };
  /** The session ends, so its pending commands get no response. */
  readonly endsSession?: true;
  end(stage: Stage, store: Store): void | Promise<void>;
}

const release = (store: Store, now: number) => store.release({ session: A, request: 9, lock: 1 }, now);

const ENDS: Readonly<Record<string, End<StoreStage>>> = {
  "it is released": { end: ({ nowMs }, store) => release(store, nowMs) },
  "all are released": { end: ({ nowMs }, store) => store.releaseAll(A, 9, nowMs) },
  "it is cancelled": { end: ({ nowMs }, store) => store.cancel(A, 9, 1, nowMs) },
  "its time to live is over": { wish: { ttlMs: LIFE_MS }, end: (stage) => advanceToExpiry(stage) },
  "its longest hold is over": { wish: { maxHoldMs: LIFE_MS }, end: (stage) => advanceToExpiry(stage) },
  "it is broken": {
    async end(stage, store) {
      const breaker = stage.stores.at(-1) as Store;
      const [held] = store.holdingsOf(A).locks;
      const command = { session: Z, request: 8, name: "x", reason: "hangs" };
      breaker.break({ ...command, token: held?.token ?? 0 }, stage.nowMs);
      await stage.settle();
      // A conversion may have changed the token in the meantime.
      const token = store.holdingsOf(A).locks[0]?.token;
      if (token !== undefined) breaker.break({ ...command, token }, stage.nowMs);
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
const ASKED: Readonly<Record<string, (store: Store, now: number) => void>> = {
  "converted up": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: Infinity }, now),
  "converted down": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "CR", waitMs: Infinity }, now),
  "converted up for a time": (store, now) =>
    store.convert({ session: A, request: 7, lock: 1, mode: "EX", waitMs: LIFE_MS }, now),
  "renewed": (store, now) => store.renew({ session: A, request: 7, lock: 1, ttlMs: undefined }, now),
};

/** Whether another session shares the lock, and whether it releases at the same moment. */
const OTHERS = ["alone", "shared", "shared until then"] as const;

/** Advances time until the lock expires. */
function advanceToExpiry(stage: StoreStage): void {
  stage.nowMs += LIFE_MS;
  stage.tick();
}

/** Runs one combination and returns any violations. */
async function runCase<Stage extends StoreStage>(
  stage: Stage,
  { wish, endsSession, end }: End<Stage>,
  { asked, others, begin }: {
    readonly asked: (store: Store, now: number) => void;
    readonly others: typeof OTHERS[number];
    /** Lets the pending command make progress. */
    readonly begin: () => Promise<void>;
  },
): Promise<string[]> {
  const [first, last] = [stage.stores[0], stage.stores.at(-1)] as [Store, Store];
  first.openSession(A, undefined, 0, endsSession ? GRACE : undefined);
  for (const session of [B, Z]) last.openSession(session, undefined, 0);
  const plain = { names: ["x"], waitMs: Infinity } as const;
  first.acquire({ session: A, request: 1, mode: "PR", ...plain, ...wish }, 0);
  await stage.settle();
  if (others !== "alone") last.acquire({ session: B, request: 1, mode: "PR", ...plain }, 0);
  await stage.settle();
  last.acquire({ session: Z, request: 1, mode: "EX", ...plain }, 0);
  await stage.settle();
  const letGo = () => last.release({ session: B, request: 2, lock: 1 }, stage.nowMs);
  asked(first, stage.nowMs);
  if (others === "shared until then") letGo();
  await begin();
  await end(stage, first);
  await stage.settle();
  if (others === "shared") letGo();
  await stage.settle();
  // A drain refuses waiters.
  if (stage.effects.some((effect) => effect.type === "refused" && effect.code === "DRAINING")) {
    last.acquire({ session: Z, request: 5, mode: "EX", ...plain, waitMs: 0 }, stage.nowMs);
  }
  const holds = () => last.holdingsOf(Z).locks.length === 1;
  for (let turn = 0; turn < 50 && !holds(); turn++) await yieldEventLoop(1).then(() => stage.settle());
  const answers = stage.effects.filter((effect) => {
    return effect.session === A && "request" in effect && effect.request === 7;
  });
  const isAnswered = answers.length === 1 || (endsSession && answers.length === 0);
  return [
    ...(holds() ? [] : ["z waits"]),
    ...(isAnswered ? [] : [`${answers.length} answers`]),
  ];
}

/** Runs every combination of command and sharing concurrently, and reports the failures. */
async function runAllCases(
  run: (asked: (store: Store, now: number) => void, others: typeof OTHERS[number]) => Promise<string[]>[],
): Promise<void> {
  const faults = Object.entries(ASKED).flatMap(([what, asked]) =>
    OTHERS.flatMap((others) =>
      run(asked, others).map(async (played) => (await played).map((fault) => `${what}, ${others}: ${fault}`))
    )
  );
  deepEqual((await Promise.all(faults)).flat(), []);
}

for (const over of ["local", "nfs"] as const) {
  for (const [what, end] of Object.entries(ENDS)) {
    Deno.test(`[P-34] [P-35] [I-15] DirectoryStore (${over}): a lock is freed when ${what}, whatever command is pending`, async () => {
      await runAllCases((asked, others) =>
        [false, true].map(async (isSettled) => {
          await using stage = new DirectoryStage({ over });
          const begin = () => isSettled ? stage.settle() : Promise.resolve();
          return await runCase(stage, end, { asked, others, begin });
        })
      );
    });
  }
}
