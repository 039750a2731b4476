// What the history records under load, with a real lock table and a manual clock.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Batch } from "../../../../server/history/entries.ts";
import { HistoryRecorder } from "../../../../server/history/recorder.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import { DEFAULT_LIMITS as limits } from "../../../../server/runtime/limits.ts";
import { Store } from "../../../../server/store/store.ts";

function openFixture({ isStalled = false, isDeposed = false } = {}) {
  const session = "s" as SessionId;
  const batches: Batch[] = [];
  const periodEnds: string[] = [];
  const unconfirmed: (() => void)[] = [];
  let nowMs = 0;
  let lastId = 0;
  const clock = { now: () => nowMs, wallMs: () => nowMs };
  const storage = {
    write(batch: Batch) {
      batches.push(batch);
      return isStalled ? new Promise<void>(() => {}) : Promise.resolve();
    },
    endPeriod: (state: string) => void periodEnds.push(state),
  };
  const store = new Store({ clock, timers: new Timers(), limits, effects() {} });
  const options = { storage, clock, serverName: "a", restoresLazily: false };
  const recorder = new HistoryRecorder({
    ...options,
    whenConfirmed: (write) => isDeposed ? unconfirmed.push(write) : write(),
  });
  store.table.observe(recorder);
  store.table.openSession(session);
  return {
    batches,
    recorder,
    periodEnds,
    /** Acquires a name, and leaves it held. */
    hold(name: string) {
      store.table.acquire({ session, request: ++lastId, names: [name], mode: "EX", waitMs: 0 }, nowMs);
    },
    /** Records an entry that is notable, but no loss. */
    replace(name: string) {
      store.table.acquire({ session, request: ++lastId, names: [name], mode: "EX", waitMs: 0 }, nowMs);
      recorder.onEnd(store.table.lockOf({ session, lock: lastId })!, { outcome: "replaced" });
      store.table.release({ session, request: lastId + 1, lock: lastId++ }, nowMs);
    },
    disconnect: () => store.table.endSession(session, nowMs, { ending: { outcome: "disconnected" } }),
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
  equal(fixture.entries().filter(({ blocker }) => blocker).length, 100);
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

Deno.test("[P-134] under load, a loss is recorded after notable entries have been dropped", async () => {
  using fixture = openFixture();
  fixture.lock("hot", 7_000);
  for (let count = 0; count < 7_000; count++) fixture.replace("notable");
  fixture.hold("lost");
  fixture.disconnect();
  for (let flushes = 0; flushes < 4; flushes++) await fixture.nextSecond();
  ok(fixture.entries().some(({ name }) => name === "lost"));
  match(fixture.gaps()[0]!.message, /^Entries other than losses/);
});

Deno.test("[P-134] a period does not claim the time of entries that are still unwritten", async () => {
  using fixture = openFixture();
  for (let count = 0; count < 1_500; count++) fixture.hold(`n${count}`);
  await fixture.nextSecond();
  await fixture.nextSecond();
  deepEqual(fixture.batches.map(({ period }) => period.to), [0, 2_000]);
});

for (const [isDeposed, state] of [[false, "stopped"], [true, "crashed"]] as const) {
  Deno.test(`[P-134] a period whose last entries are ${isDeposed ? "never " : ""}confirmed is ${state}`, () => {
    using fixture = openFixture({ isDeposed });
    for (let count = 0; count < 2_500; count++) fixture.hold(`n${count}`);
    fixture.recorder.finish();
    fixture.recorder.close();
    deepEqual([fixture.periodEnds, fixture.entries().length], [[state], isDeposed ? 0 : 2_500]);
  });
}

Deno.test("[P-134] a period is crashed if the storage stalls while the daemon is stopping", () => {
  using fixture = openFixture({ isStalled: true });
  fixture.recorder.finish();
  for (let batches = 0; batches < 10; batches++) {
    fixture.lock("a");
    fixture.recorder.catchUp();
  }
  fixture.recorder.close();
  deepEqual(fixture.periodEnds, ["crashed"]);
});
