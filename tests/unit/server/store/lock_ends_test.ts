/**
 * Combines every way a lock can end with every state of a pending conversion or renewal. The lock must become
 * free immediately, and every request must get exactly one response.
 *
 * The holder of `x` sends a command, and its lock ends before or after that has completed. Another session
 * may share `x`, and a third waits for it. Once the sharer has released too, the waiter must hold the lock.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { SHUTTING_DOWN } from "../../../../server/runtime/refusal.ts";
import { MemoryHarness, type StoreHarness } from "../../../support/daemon/store_harness.ts";
import { StoreClient } from "./store_client.ts";

/** The TTL or maximum hold of a lock that is meant to expire. */
const LIFETIME_MS = 300;

interface Scene {
  readonly harness: StoreHarness;
  readonly holder: StoreClient;
  readonly waiter: StoreClient;
  readonly lock: number;
}

/** A way in which a lock can end. */
interface End {
  /** The options for the acquire. */
  readonly params?: { readonly ttlMs: number } | { readonly maxHoldMs: number };
  /** The session ends, so its pending commands get no response. */
  readonly endsSession?: true;
  end(scene: Scene): void;
}

const ENDS: Readonly<Record<string, End>> = {
  "it is released": { end: ({ holder, lock }) => holder.release(lock) },
  "it is cancelled": { end: ({ holder, lock }) => holder.cancel(lock) },
  "its TTL expires": { params: { ttlMs: LIFETIME_MS }, end: advanceToExpiry },
  "its maxHold expires": { params: { maxHoldMs: LIFETIME_MS }, end: advanceToExpiry },
  "it is broken": {
    end: ({ holder, waiter, lock }) => waiter.break("x", holder.locks.held(lock)!.entry.token),
  },
  "its session ends": { endsSession: true, end: ({ holder }) => holder.end() },
  "it is released in a drain": {
    end({ harness: { store: { table }, nowMs }, holder, lock }) {
      table.refuseWaits(table.sessions.values(), SHUTTING_DOWN, nowMs);
      holder.release(lock);
    },
  },
};

/** The commands sent before the lock ends. Each returns its request id. */
const COMMANDS: Readonly<Record<string, (scene: Scene) => number>> = {
  "converted up": ({ holder, lock }) => holder.convert(lock, "EX"),
  "converted down": ({ holder, lock }) => holder.convert(lock, "CR"),
  "converted up with a timeout": ({ holder, lock }) => holder.convert(lock, "EX", { waitMs: LIFETIME_MS }),
  "renewed": ({ holder, lock }) => holder.renew(lock),
};

/** Whether another session shares the lock, and whether it releases at the same moment. */
const SHARINGS = ["alone", "shared", "shared until then"] as const;

function advanceToExpiry({ harness }: Scene): void {
  harness.nowMs += LIFETIME_MS;
  harness.tick();
}

async function checkCombination(
  { params, endsSession, end }: End,
  command: string,
  sharing: typeof SHARINGS[number],
): Promise<void> {
  await using harness = new MemoryHarness({ hasLockFiles: true });
  const holder = new StoreClient(harness, "holder");
  const sharer = new StoreClient(harness, "sharer");
  const waiter = new StoreClient(harness, "waiter");
  const lock = holder.acquire(["x"], { mode: "PR", ...params });
  const shared = sharer.acquire(["x"], { mode: "PR" });
  if (sharing === "alone") sharer.release(shared);
  const wait = waiter.acquire(["x"]);
  const scene = { harness, holder, waiter, lock };

  const request = COMMANDS[command]!(scene);
  if (sharing === "shared until then") sharer.release(shared);
  end(scene);
  if (sharing === "shared") sharer.release(shared);
  if (waiter.outcomeOf(wait) === "DRAINING") waiter.acquire(["x"], { waitMs: 0 });

  equal(waiter.locks.lockCount, 1, `${command}, ${sharing}: the waiter does not have the lock`);
  const { length } = holder.responsesTo(request);
  ok(length === 1 || (endsSession && length === 0), `${command}, ${sharing}: ${length} responses`);
}

for (const [how, end] of Object.entries(ENDS)) {
  Deno.test(`[P-34] [P-35] [I-15] a lock is freed when ${how}, whatever command is pending`, async () => {
    for (const command of Object.keys(COMMANDS)) {
      for (const sharing of SHARINGS) await checkCombination(end, command, sharing);
    }
  });
}
