/**
 * Helpers for stepping stores through etcd faults.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Adopted, SessionId, Store } from "../../server/store/store.ts";
import type { FakeEtcdStage, StoreStage } from "./store_stage.ts";
import { yieldEventLoop } from "./event_loop.ts";

export { yieldEventLoop as turnsPass };

/** Advances the clock while letting keep-alives run. */
export async function pass(stage: FakeEtcdStage, ms: number): Promise<void> {
  for (const endMs = stage.nowMs + ms; stage.nowMs < endMs;) {
    stage.nowMs = Math.min(endMs, stage.nowMs + 500);
    stage.tick();
    await runBackgroundTasks();
  }
}

/** Resumes a session on a store with the given secret. */
export function adopt(
  store: Store,
  digest: string,
  attempt = 1,
  session = "a",
): Promise<Adopted | undefined | Fault> {
  const asker = { attempt, isAuthentic: (known: string) => known === digest, isConnected: () => true };
  return new Promise((resolve) => store.adoptSession(session as SessionId, asker, resolve));
}

/** Yields to other tasks `count` times. */
export async function steps(count: number): Promise<void> {
  for (let step = 0; step < count; step++) await Promise.resolve();
}

/** Gives background etcd calls and 1 ms delays time to progress, when there is nothing to await. */
export async function runBackgroundTasks(): Promise<void> {
  for (let pause = 0; pause < 4; pause++) {
    await yieldEventLoop(5);
    await new Promise((resolve) => setTimeout(resolve, 1));
  }
}

/** Returns and clears the recorded effects, formatted and sorted. */
export function takeSortedEffects(stage: StoreStage): string[] {
  const words = stage.effects.map((effect) => {
    const what = effect.type === "refused" ? effect.code : effect.type === "lost" ? effect.reason : "";
    const request = "request" in effect ? effect.request : "lock" in effect ? effect.lock : "";
    return `${effect.type} ${effect.session}${request} ${what}`.trim();
  });
  stage.effects = [];
  return words.sort();
}

/** Counts calls to a method during `work`, as a deterministic measure of cost. */
export async function countCalls<T>(
  prototype: T,
  name: keyof T,
  work: () => Promise<unknown>,
): Promise<number> {
  const method = prototype[name] as (...values: unknown[]) => unknown;
  let count = 0;
  prototype[name] = function (this: T, ...values: unknown[]) {
    count++;
    return method.apply(this, values);
  } as T[keyof T];
  try {
    await work();
    return count;
  } finally {
    prototype[name] = method as T[keyof T];
  }
}
