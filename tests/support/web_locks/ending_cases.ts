/**
 * Cases of the Web Locks API: aborted waits and stolen locks.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import {
  entriesOf,
  errorOf,
  type Granted,
  hold,
  type LockCase,
  modesOf,
  never,
  rejectsDom,
  rejectsType,
} from "./lock_case.ts";

const SIGNAL_CASES: readonly LockCase[] = [
  {
    title: "signal: it must be an AbortSignal",
    async run(locks, name) {
      for (const signal of ["text", 12.34, false, null, {}, Symbol(), () => {}, globalThis]) {
        await rejectsType(locks.request(name, { signal }, never), String(signal));
      }
    },
  },
  {
    title: "signal: an already aborted signal rejects with its reason",
    async run(locks, name) {
      const signal = AbortSignal.abort();
      await rejectsDom("AbortError", locks.request(name, { signal }, never));
      equal(await errorOf(locks.request(name, { signal }, never)), signal.reason);
      equal(
        await errorOf(locks.request(name, { signal: AbortSignal.abort("my reason") }, never)),
        "my reason",
      );
      deepEqual(entriesOf((await locks.query()).pending, name), []);
    },
  },
  {
    title: "signal: an abort ends the wait with its reason",
    async run(locks, name) {
      const holder = await hold(locks, name);
      for (const reason of [undefined, "my reason"]) {
        const controller = new AbortController();
        const request = locks.request(name, { signal: controller.signal }, never);
        deepEqual(modesOf((await locks.query()).pending, name), ["exclusive"]);
        controller.abort(reason);
        equal(await errorOf(request), controller.signal.reason);
        deepEqual(entriesOf((await locks.query()).pending, name), []);
      }
      holder.release();
      await holder.result;
    },
  },
  {
    title: "signal: nothing happens when it is not aborted",
    async run(locks, name) {
      const { signal } = new AbortController();
      equal(await locks.request(name, { signal }, (lock: Granted) => lock.name), name);
    },
  },
  {
    title: "signal: an immediate abort skips the callback, and does not block later requests",
    async run(locks, name) {
      const controller = new AbortController();
      const request = locks.request(name, { signal: controller.signal }, never);
      const next = locks.request(name, () => "granted");
      controller.abort("my reason");
      equal(await errorOf(request), "my reason");
      equal(await next, "granted");
    },
  },
  {
    title: "signal: an abort while the lock is held, or later, changes nothing",
    async run(locks, name) {
      const whileHeld = new AbortController();
      const first = await hold(locks, name, { signal: whileHeld.signal });
      whileHeld.abort();
      deepEqual(modesOf((await locks.query()).held, name), ["exclusive"]);
      first.release("all is well");
      equal(await first.result, "all is well");
      const afterwards = new AbortController();
      const second = await hold(locks, name, { signal: afterwards.signal });
      second.release("all is well");
      afterwards.abort();
      equal(await second.result, "all is well");
    },
  },
];

const STEAL_CASES: readonly LockCase[] = [
  {
    title: "steal: a free lock is granted",
    async run(locks, name) {
      equal(await locks.request(name, { steal: true }, (lock: Granted) => lock.mode), "exclusive");
    },
  },
  {
    title: "steal: the holder's request rejects with AbortError while its callback continues",
    async run(locks, name) {
      const holder = await hold(locks, name);
      equal(await locks.request(name, { steal: true }, () => "mine"), "mine");
      await rejectsDom("AbortError", holder.result);
      holder.release("too late");
      equal(await locks.request(name, () => "free"), "free");
    },
  },
  {
    title: "steal: an error from the previous holder's callback is ignored",
    async run(locks, name) {
      const holder = await hold(locks, name);
      await locks.request(name, { steal: true }, () => {});
      await rejectsDom("AbortError", holder.result);
      holder.release(Promise.reject(new Error("too late")));
      await locks.query();
    },
  },
  {
    title: "steal: all holders of a shared lock lose it",
    async run(locks, name) {
      const holders = await Promise.all([1, 2, 3].map(() => hold(locks, name, { mode: "shared" })));
      await locks.request(name, { steal: true }, () => {});
      for (const holder of holders) {
        await rejectsDom("AbortError", holder.result);
        holder.release();
      }
    },
  },
  ...["exclusive", "shared"].map((mode): LockCase => ({
    title: `steal: overtakes ${mode} waiters, which are granted later`,
    async run(locks, name) {
      const order: string[] = [];
      const holder = await hold(locks, name, { mode });
      const waiting = [1, 2].map((which) => locks.request(name, () => order.push(`waiter ${which}`)));
      await locks.request(name, { steal: true }, async () => {
        order.push("thief");
        deepEqual(modesOf((await locks.query()).held, name), ["exclusive"]);
      });
      await Promise.all(waiting);
      deepEqual(order, ["thief", "waiter 1", "waiter 2"]);
      await rejectsDom("AbortError", holder.result);
      holder.release();
    },
  })),
  {
    title: "steal: later requests queue behind the steal",
    async run(locks, name) {
      const order: string[] = [];
      const { signal } = new AbortController();
      await Promise.all([
        locks.request(name, { steal: true }, () => order.push("thief")),
        locks.request(name, { ifAvailable: true }, (lock: Granted | null) => equal(lock, null)),
        locks.request(name, { signal }, () => order.push("first")),
        locks.request(name, () => order.push("second")),
      ]);
      deepEqual(order, ["thief", "first", "second"]);
    },
  },
  {
    title: "steal: the last one wins",
    async run(locks, name) {
      const holder = await hold(locks, name);
      const thief = await hold(locks, name, { steal: true });
      await rejectsDom("AbortError", holder.result);
      equal(await locks.request(name, { steal: true }, () => "mine"), "mine");
      await rejectsDom("AbortError", thief.result);
      holder.release();
      thief.release();
    },
  },
  {
    title: "steal: each concurrent steal is either granted or stolen from",
    async run(locks, name) {
      const results = await Promise.allSettled(
        [1, 2, 3, 4].map((which) => locks.request(name, { steal: true }, () => which)),
      );
      for (const result of results) {
        ok(result.status === "fulfilled" || (result.reason as Error).name === "AbortError", String(result));
      }
      equal(results.at(-1)!.status, "fulfilled");
      equal(await locks.request(name, () => "free"), "free");
    },
  },
];

export const ENDING_CASES: readonly LockCase[] = [...SIGNAL_CASES, ...STEAL_CASES];
