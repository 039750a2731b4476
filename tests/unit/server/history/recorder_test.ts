// What the history records under load, with a real lock table and a manual clock.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Batch } from "../../../../server/history/entries.ts";
import { HistoryRecorder } from "../../../../server/history/recorder.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import { DEFAULT_LIMITS as limits } from "../../../../server/runtime/limits.ts";
import { Store } from "../../../../server/store/store.ts";

function openFixture({ isStalled = false } = {}) {
  const session = "s" as SessionId;
  const batches: Batch[] = [];
  let nowMs = 0;
  let lastId = 0;
  const clock = { now: () => nowMs, wallMs: () => nowMs };
  const storage = {
    write(batch: Batch) {
      batches.push(batch);
      return isStalled ? new Promise<void>(() => {}) : Promise.resolve();
    },
    endPeriod() {},
  };
  const store = new Store({ clock, timers: new Timers(), limits, effects() {} });
  const options = { storage, clock, serverName: "a", restoresLazily: false };
  const recorder = new HistoryRecorder({ ...options, whenConfirmed: (write) => write() });
  store.table.observe(recorder);
  store.table.openSession(session);
  return {
    batches,
    /** Acquires a name `count` times at once, and then releases each lock in turn. */
    lock(name: string, count = 1) {
      const ids = Array.from({ length: count }, () => ++lastId);
      for (const request of ids) {
        store.table.acquire({ session, request, names: [name], mode: "EX", waitMs: 9 }, nowMs);
      }
      for (const lock of ids) store.table.release({ session, request: ++lastId, lock }, nowMs);
    },
    nextSecond() {
      nowMs += 1_000;
      return recorder.flush();
    },
    entries: () => batches.flatMap(({ records }) => records).flatMap(({ entries }) => entries),
    gaps: () => batches.flatMap(({ gaps }) => gaps),
    [Symbol.dispose]: () => recorder.close(),
  };
}

Deno.test("[P-134] the history is complete at 1,000 locks per second", async () => {
  using fixture = openFixture();
  for (let second = 0; second < 30; second++) {
    for (let count = 0; count < 1_000; count++) fixture.lock("a");
    await fixture.nextSecond();
  }
  equal(fixture.entries().length, 30_000);
  deepEqual(fixture.gaps(), []);
});

Deno.test("[P-134] under load, uncontended holds are dropped before contended ones", async () => {
  using fixture = openFixture();
  for (let count = 0; count < 20_000; count++) fixture.lock("routine");
  fixture.lock("hot", 101);
  await fixture.nextSecond();
  equal(fixture.entries().filter(({ behind }) => behind).length, 100);
  ok(fixture.entries().length < 4_000, "most routine holds are dropped");
  match(fixture.gaps()[0]!.message, /^Short, uncontended holds/);
});

Deno.test("[I-11] a stalled history is sent a bounded number of batches", () => {
  using fixture = openFixture({ isStalled: true });
  for (let second = 0; second < 100; second++) {
    fixture.lock("a");
    void fixture.nextSecond();
  }
  equal(fixture.batches.length, 8);
});
