/**
 * Small steps on a stage whose etcd does not do what it should.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Adopted, SessionId, Store } from "../../server/store/store.ts";
import type { FakeEtcdStage, StoreStage } from "./store_stage.ts";
import { turnsPass } from "./event_loop.ts";

export { turnsPass };

/** Lets seconds pass, with keep-alives on the way. */
export async function pass(stage: FakeEtcdStage, ms: number): Promise<void> {
  for (const endMs = stage.nowMs + ms; stage.nowMs < endMs;) {
    stage.nowMs = Math.min(endMs, stage.nowMs + 500);
    stage.tick();
    await breathe();
  }
}

/** Has a store take over a session, with that secret. */
export function adopt(
  store: Store,
  digest: string,
  attempt = 1,
  session = "a",
): Promise<Adopted | undefined | Fault> {
  const asker = { attempt, isProven: (known: string) => known === digest, isWanted: () => true };
  return new Promise((resolve) => store.adoptSession?.(session as SessionId, asker, resolve));
}

/** Lets other tasks go on for some steps. */
export async function steps(count: number): Promise<void> {
  for (let step = 0; step < count; step++) await Promise.resolve();
}

/** Lets what is under way go on a little, when it cannot be waited for: calls to etcd, and pauses of 1 ms. */
export async function breathe(): Promise<void> {
  for (let pause = 0; pause < 4; pause++) {
    await turnsPass(5);
    await new Promise((resolve) => setTimeout(resolve, 1));
  }
}

/** What was said since it was asked last, in words, sorted. */
export function said(stage: StoreStage): string[] {
  const words = stage.effects.map((effect) => {
    const what = effect.type === "refused" ? effect.code : effect.type === "lost" ? effect.reason : "";
    const request = "request" in effect ? effect.request : "lock" in effect ? effect.lock : "";
    return `${effect.type} ${effect.session}${request} ${what}`.trim();
  });
  stage.effects = [];
  return words.sort();
}

/** Returns how often a method is called during `work`: a measure of time that no machine changes. */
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
