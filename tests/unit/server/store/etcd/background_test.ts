import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { CallLimiter, CALLS_MAX } from "../../../../../server/store/etcd/background.ts";
import { turnsPass } from "../../../../support/stage_steps.ts";

Deno.test("CallLimiter limits concurrency and runs queued calls in order, even after a failure", async () => {
  const turns = new CallLimiter(CALLS_MAX);
  const begun: number[] = [];
  const ends: PromiseWithResolvers<void>[] = [];
  const works = Array.from({ length: CALLS_MAX + 3 }, (_, index) =>
    turns.run(() => {
      begun.push(index);
      return (ends[index] = Promise.withResolvers<void>()).promise;
    }));
  await turnsPass(1);
  equal(begun.length, CALLS_MAX);
  const failed = rejects(works[5] as Promise<void>, /no/);
  ends[5]?.reject(new Error("no"));
  await failed;
  ends[0]?.resolve();
  await works[0];
  await turnsPass(1);
  deepEqual(begun.slice(CALLS_MAX), [CALLS_MAX, CALLS_MAX + 1]);
  for (const end of ends) end.resolve();
  await works[CALLS_MAX + 1];
  ends[CALLS_MAX + 2]?.resolve();
  await works[CALLS_MAX + 2];
  let most = 0;
  let now = 0;
  const order: number[] = [];
  await Promise.all(Array.from({ length: 20 * CALLS_MAX }, (_, index) =>
    turns.run(async () => {
      order.push(index);
      most = Math.max(most, ++now);
      await turnsPass(1);
      now--;
    })));
  equal(most, CALLS_MAX, "every turn was given back");
  deepEqual(order, [...order.keys()]);
});

/** Queues calls on a saturated limiter, and returns their names in execution order. */
async function executionOrder(
  calls: readonly { readonly name: string; readonly isNew?: boolean }[],
): Promise<string[]> {
  const limiter = new CallLimiter(CALLS_MAX);
  const end = Promise.withResolvers<void>();
  const running = Array.from({ length: CALLS_MAX }, () => limiter.run(() => end.promise));
  await turnsPass(1);
  const order: string[] = [];
  const waiting = calls.map(({ name, ...priority }) => {
    return limiter.run(() => Promise.resolve(order.push(name)).then(() => {}), priority);
  });
  end.resolve();
  await Promise.all([...running, ...waiting]);
  return order;
}

Deno.test("CallLimiter runs continuing calls before new ones", async () => {
  const order = await executionOrder([
    { name: "new 1", isNew: true },
    { name: "new 2", isNew: true },
    { name: "release 1" },
    { name: "release 2" },
  ]);
  deepEqual(order, ["release 1", "release 2", "new 1", "new 2"]);
});

Deno.test("[P-86] CallLimiter does not starve new calls", async () => {
  const renewals = Array.from({ length: 1_000 }, (_, index) => ({ name: `renewal ${index}` }));
  const order = await executionOrder([...renewals, { name: "new", isNew: true }]);
  ok(order.indexOf("new") < 10, `it was number ${order.indexOf("new")}`);
});
