// Metric counters, on a real store and real files.
import { deepEqual, equal, throws } from "node:assert/strict";
import fc from "fast-check";
import { MODES } from "../../../../client/protocol/modes.ts";
import {
  CountedCalls,
  Histogram,
  type LockCounters,
  type Result,
  RESULTS,
  StoreCounters,
} from "../../../../server/observe/counters.ts";
import { Observers, RELEASED } from "../../../../server/lock/observer.ts";
import type { LockRequest } from "../../../../server/lock/request.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";
import { AssertionError } from "../../../../server/runtime/assert.ts";
import { EventLoopLag, LAG_INTERVAL_MS } from "../../../../server/observe/statistics.ts";
import { Libc } from "../../../../ffi/libc.ts";
import { emptyStatus, LOCK_TO_END, LOCK_UNLOCK, LOCK_WRITE } from "../../../../ffi/file_calls.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { NAME_CLASSES_MAX, NameClasses, parseNameClasses } from "../../../../server/observe/name_classes.ts";
import { runsOf } from "../../../support/short_run.ts";

const JOB = "job/7";

/** The sum over modes and classes. */
function sum(counters: LockCounters, read: (cell: number) => number): number {
  return counters.cells.reduce((total, _, cell) => total + read(cell), 0);
}

function census({ counters, store }: SessionFixture) {
  return counters.census(store.table.allRequests());
}

function held(fixture: SessionFixture): number {
  return census(fixture).held.counts.reduce((total, count) => total + count);
}

function waiting(fixture: SessionFixture): number {
  return census(fixture).waiting.counts.reduce((total, count) => total + count);
}

/** All results that are not 0. */
function results(counters: LockCounters): Partial<Record<Result, number>> {
  const counts = RESULTS.map((result) =>
    [result, sum(counters, (cell) => counters.resultsIn(cell, result))] as const
  );
  return Object.fromEntries(counts.filter(([, count]) => count > 0));
}

/** The labels of the only cell with a held lock. */
function heldCell(fixture: SessionFixture): string[] {
  return fixture.counters.cells.filter((_, cell) => census(fixture).held.counts[cell]).map((
    { mode, className },
  ) => `${mode} ${className}`);
}

Deno.test("LockCounters counts a held lock by mode and class, and records its hold time", () => {
  using fixture = new SessionFixture();
  const session = fixture.open(new RecordingListener());
  fixture.acquire(session, 1, { name: JOB });
  deepEqual(heldCell(fixture), ["EX jobs"]);
  fixture.pass(2_000);
  session.execute({ id: 2, op: "release", lock: 1 });
  deepEqual([held(fixture), waiting(fixture)], [0, 0]);
  const [cell = -1] = fixture.counters.holds.cells();
  deepEqual([fixture.counters.cells[cell], fixture.counters.holds.of(cell)?.sum], [
    { mode: "EX", className: "jobs" },
    2,
  ]);
});

Deno.test("LockCounters counts waiters and wait times by class", () => {
  using fixture = new SessionFixture();
  const session = fixture.open(new RecordingListener());
  fixture.acquire(session, 1, { name: "x" });
  fixture.acquire(session, 2, { name: JOB });
  fixture.acquire(session, 3, { name: JOB });
  fixture.pass(1_500);
  fixture.acquire(session, 4);
  fixture.pass(500);
  deepEqual(fixture.counters.classNames, ["other", "jobs"]);
  deepEqual(census(fixture).waiting.oldestMs, [500, 2_000]);
  deepEqual(census(fixture).held.oldestMs, [2_000, 2_000]);
  equal(waiting(fixture), 2);
  session.execute({ id: 5, op: "release", lock: 2 });
  deepEqual(census(fixture).waiting.oldestMs, [500, 0]);
  deepEqual(census(fixture).held.oldestMs, [2_000, 0]);
  equal(sum(fixture.counters, (cell) => fixture.counters.waits.of(cell)?.sum ?? 0), 2);
});

Deno.test("LockCounters counts each request once, by result", () => {
  using fixture = new SessionFixture({});
  const [holder, other] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  fixture.acquire(holder, 1);
  fixture.acquire(holder, 1);
  fixture.acquire(other, 1, { waitMs: 0 });
  fixture.acquire(other, 2, { waitMs: 100 });
  fixture.acquire(other, 2, { waitMs: 100 });
  fixture.acquire(other, 3);
  fixture.pass(100);
  other.execute({ id: 4, op: "cancel", request: 3 });
  deepEqual(results(fixture.counters), { granted: 1, busy: 1, timeout: 1, cancelled: 1 });
  fixture.acquire(other, 5);
  fixture.sessions.drain.begin(1_000, { isFinal: false });
  fixture.acquire(other, 6);
  deepEqual(results(fixture.counters), { granted: 1, busy: 1, timeout: 1, cancelled: 1, draining: 2 });
  fixture.check();
});

Deno.test("LockCounters counts the waits and lost locks of a closed session", () => {
  using fixture = new SessionFixture();
  const [holder, other] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  fixture.acquire(holder, 1);
  fixture.acquire(other, 1);
  other.end();
  holder.end();
  deepEqual(results(fixture.counters), { granted: 1, session_ended: 1 });
  equal(fixture.counters.losses.session, 1);
  deepEqual([held(fixture), waiting(fixture)], [0, 0]);
});

Deno.test("LockCounters counts the pending conversions of a closed session", () => {
  using fixture = new SessionFixture();
  const [one, two] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  for (const session of [one, two]) {
    session.execute({ id: 1, op: "acquire", names: ["x"], mode: "PR", wait: 0 });
  }
  one.execute({ id: 2, op: "convert", lock: 1, mode: "EX" });
  one.end();
  deepEqual([
    fixture.counters.conversions.session_ended,
    fixture.counters.losses.session,
    waiting(fixture),
  ], [
    1,
    1,
    0,
  ]);
});

Deno.test("LockCounters counts breaks, and losses by cause", () => {
  using fixture = new SessionFixture();
  const [listener, admin] = [new RecordingListener(), fixture.open(new RecordingListener())];
  const session = fixture.open(listener);
  fixture.acquire(session, 1, { ttlMs: 1_000 });
  fixture.pass(1_000);
  fixture.acquire(session, 2);
  const [, granted] = listener.effects.filter((effect) => effect.type === "granted");
  admin.execute({ id: 1, op: "break", name: "x", token: granted?.fenced[0].token ?? 0, reason: "test" });
  admin.execute({ id: 2, op: "break", name: "x", token: 1, reason: "nobody holds it" });
  deepEqual(fixture.counters.losses, { "store": 0, "broken": 1, "expired": 1, "max-hold": 0, "session": 0 });
  equal(fixture.sessions.counts.breaks, 1);
  equal(held(fixture), 0);
});

Deno.test("LockCounters moves a converted lock to its new mode and counts the result", () => {
  using fixture = new SessionFixture();
  const [one, two] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  for (const session of [one, two]) {
    session.execute({ id: 1, op: "acquire", names: ["x"], mode: "PR", wait: 0 });
  }
  one.execute({ id: 2, op: "convert", lock: 1, mode: "EX", wait: 0 });
  one.execute({ id: 3, op: "convert", lock: 1, mode: "EX" });
  deepEqual([heldCell(fixture), waiting(fixture)], [["PR other"], 1]);
  two.execute({ id: 2, op: "release", lock: 1 });
  deepEqual([heldCell(fixture), waiting(fixture)], [["EX other"], 0]);
  one.execute({ id: 4, op: "convert", lock: 1, mode: "NL", wait: 0 });
  one.execute({ id: 5, op: "convert", lock: 9, mode: "NL", wait: 0 });
  deepEqual(heldCell(fixture), ["NL other"]);
  deepEqual([fixture.counters.conversions.granted, fixture.counters.conversions.busy], [2, 1]);
  fixture.check();
});

/** Actions for the random walk below. Numbers select the session, name and mode. */
const STEP = fc.record({
  what: fc.constantFrom("acquire", "try", "release", "convert", "cancel", "end", "pass"),
  who: fc.nat(2),
  id: fc.nat(30),
  name: fc.constantFrom("x", "y", JOB),
  mode: fc.constantFrom(...MODES),
});

Deno.test("LockCounters agrees with the store after random operations", () => {
  fc.assert(
    fc.property(fc.array(STEP, { maxLength: 60 }), (steps) => {
      using fixture = new SessionFixture();
      const sessions = [0, 1, 2].map(() => fixture.open(new RecordingListener()));
      let lastId = 30;
      for (const { what, who, id, name, mode } of steps) {
        const session = sessions[who] ?? fixture.open(new RecordingListener());
        const params = { names: [name], mode, ttlMs: 40 * (id + 1) };
        if (what === "acquire") session.execute({ id: lastId++, op: "acquire", ...params, wait: 50 });
        else if (what === "try") session.execute({ id: lastId++, op: "acquire", ...params, wait: 0 });
        else if (what === "release") session.execute({ id: lastId++, op: "release", lock: 30 + id });
        else if (what === "convert") {
          session.execute({ id: lastId++, op: "convert", lock: 30 + id, mode, wait: 30 });
        } else if (what === "cancel") session.execute({ id: lastId++, op: "cancel", request: 30 + id });
        else if (what === "pass") fixture.pass(10 * id);
        else {
          session.end();
          sessions[who] = fixture.open(new RecordingListener());
        }
        equal(held(fixture), fixture.store.table.lockCount);
        equal(waiting(fixture), fixture.store.table.waiterCount);
        fixture.check();
      }
    }),
    { numRuns: runsOf(150) },
  );
});

Deno.test("observers are notified in the order in which they were added, until they are removed", () => {
  const calls: string[] = [];
  const observers = new Observers();
  const removeFirst = observers.add({ onEnd: () => calls.push("first") });
  observers.add({ onEnd: () => calls.push("second") });

  observers.onEnd({} as LockRequest, RELEASED);
  removeFirst();
  observers.onEnd({} as LockRequest, RELEASED);

  deepEqual(calls, ["first", "second", "second"]);
});

Deno.test("Histogram has inclusive bounds and an overflow bucket", () => {
  const distribution = new Histogram([1, 2]);
  for (const seconds of [1, 1.5, 2, 3]) distribution.record(4, seconds);
  deepEqual(distribution.of(4), { cumulated: [1, 3, 4], sum: 7.5, count: 4 });
  deepEqual([distribution.of(0), [...distribution.cells()]], [undefined, [4]]);
});

Deno.test("Histogram requires ascending bounds", () => {
  throws(() => new Histogram([1, 1]), AssertionError);
});

Deno.test("EventLoopLag records the timer's delay, which is never negative", () => {
  let nowMs = 0;
  using lag = new EventLoopLag({ now: () => nowMs, wallMs: () => 0 });
  for (const lateMs of [0, 200, -3]) {
    nowMs += LAG_INTERVAL_MS + lateMs;
    lag.sample();
  }
  equal(lag.lags.of(0)?.sum, 0.2);
  equal(lag.lags.of(0)?.count, 3);
});

function counts(counters: StoreCounters): Record<string, readonly number[]> {
  const all = [...counters.all].map(([kind, { ok, refused, failed }]) =>
    [kind, [ok, refused, failed]] as const
  );
  return Object.fromEntries(all.filter(([, numbers]) => numbers.some((number) => number > 0)));
}

Deno.test("CountedCalls counts calls by outcome and returns their results", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const counters = new StoreCounters();
  let nowMs = 0;
  const calls = new CountedCalls(libc, counters, { now: () => nowMs += 2, wallMs: () => 0 });
  const path = `${directory.path}/a`;
  equal(calls.open(path, "existing"), -2);
  const [one, two] = [calls.open(path, "create-new"), calls.open(path, "existing")];
  equal(calls.tryLock(one, LOCK_WRITE, 0, LOCK_TO_END), 0);
  equal(calls.tryLock(two, LOCK_WRITE, 0, LOCK_TO_END) < 0, true);
  equal(calls.tryLock(two, LOCK_UNLOCK, 0, LOCK_TO_END), 0);
  equal(calls.conflicting(two, LOCK_WRITE, 0, 1), LOCK_WRITE);
  equal(calls.write(one, new Uint8Array(3), 0), 3);
  equal(calls.read(one, new Uint8Array(9), 0), 3);
  equal(calls.sync(one), 0);
  equal(calls.status(one, emptyStatus()), 0);
  equal(calls.links(one), 1);
  equal(calls.unlink(path), 0);
  equal(calls.unlink(path), -2);
  deepEqual([calls.close(one), calls.close(two)], [0, 0]);
  equal(calls.read(-1, new Uint8Array(9), 0) < 0, true);
  deepEqual(counts(counters), {
    open: [3, 0, 0],
    close: [2, 0, 0],
    lock: [2, 1, 0],
    query: [1, 0, 0],
    read: [1, 0, 1],
    write: [1, 0, 0],
    sync: [1, 0, 0],
    status: [2, 0, 0],
    unlink: [2, 0, 0],
  });
  deepEqual(counters.operation("sync").durations.of(0)?.sum, 0.002);
  equal(counters.operation("lock").durations.of(0), undefined);
});

Deno.test("StoreCounters records externally timed operations", () => {
  const counters = new StoreCounters();
  counters.record({ operation: "lock", outcome: "refused", seconds: 0.25 });
  counters.record({ operation: "lock", outcome: "ok", seconds: 0.5 });
  deepEqual(counts(counters), { lock: [1, 1, 0] });
  deepEqual(counters.operation("lock").durations.of(0)?.sum, 0.75);
});

Deno.test("CountedCalls counts a call on an invalid descriptor as failed", () => {
  using libc = Libc.open();
  const counters = new StoreCounters();
  const calls = new CountedCalls(libc, counters, { now: () => 0, wallMs: () => 0 });
  calls.tryLock(-1, LOCK_WRITE, 0, 1);
  calls.open("/proc/1/nothing/that/is/there", "create-new");
  calls.open("/dev/null/x", "create-new");
  calls.sync(-1);
  calls.unlink("/proc/version");
  deepEqual(counts(counters), { open: [1, 0, 1], lock: [0, 0, 1], sync: [0, 0, 1], unlink: [0, 0, 1] });
});

Deno.test("NameClasses uses the longest matching prefix, regardless of rule order", () => {
  const rules = parseNameClasses("a/=short,a/b/=long,x=short") ?? [];
  for (const given of [rules, [...rules].reverse()]) {
    const classes = new NameClasses(given);
    const classOf = (name: string) => classes.names[classes.of(name)];
    deepEqual(["a/c", "a/b/c", "xyz", "b"].map(classOf), ["short", "long", "short", "other"]);
  }
});

Deno.test("NameClasses lets a rule map to the default class", () => {
  const classes = new NameClasses([{ prefix: "a/b/", className: "other" }, { prefix: "a/", className: "a" }]);
  deepEqual(classes.names, ["other", "a"]);
  equal(classes.of("a/b/c"), 0);
});

Deno.test("parseNameClasses allows = in a prefix and rejects invalid rules", () => {
  deepEqual(parseNameClasses("ü k=v/=kv"), [{ prefix: "ü k=v/", className: "kv" }]);
  for (
    const text of ["", "a", "=x", "a=", "a=B", "a=x,", "a=x,a=y", "a\tb=x", "a*=x", `a=${"x".repeat(33)}`]
  ) {
    equal(parseNameClasses(text), undefined, text);
  }
});

Deno.test("parseNameClasses limits the number of classes", () => {
  const rules = (count: number) => Array.from({ length: count }, (_, index) => `p${index}/=c${index}`).join();
  equal(parseNameClasses(rules(NAME_CLASSES_MAX))?.length, NAME_CLASSES_MAX);
  equal(parseNameClasses(rules(NAME_CLASSES_MAX + 1)), undefined);
});
