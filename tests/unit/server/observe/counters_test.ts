// Metric counters, on a real store and real files.
import { deepEqual, equal, ok, throws } from "node:assert/strict";
import fc from "fast-check";
import { MODES } from "../../../../client/protocol/modes.ts";
import {
  CountedCalls,
  Histogram,
  type Result,
  RESULTS,
  StoreCounters,
} from "../../../../server/observe/counters.ts";
import { Observers, RELEASED } from "../../../../server/lock/observer.ts";
import type { LockRequest } from "../../../../server/lock/request.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";
import { AssertionError } from "../../../../server/runtime/assert.ts";
import { EventLoopLag, LAG_INTERVAL_MS } from "../../../../server/observe/statistics.ts";
import { ERRNO } from "../../../../ffi/errno.ts";
import { Libc } from "../../../../ffi/libc.ts";
import { emptyStatus, LOCK_TO_END, LOCK_UNLOCK, LOCK_WRITE } from "../../../../ffi/file_calls.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { NAME_CLASSES_MAX, NameClasses, parseNameClasses } from "../../../../server/observe/name_classes.ts";
import { runsOf } from "../../../support/short_run.ts";

const JOB = "job/7";

function sum(counts: readonly number[]): number {
  return counts.reduce((total, count) => total + count, 0);
}

function withoutZeros(counts: readonly (readonly [label: string, count: number])[]): Record<string, number> {
  return Object.fromEntries(counts.filter(([, count]) => count > 0));
}

/** Reads the metrics of a fixture. Counts are labelled by mode and class, or by result. */
function metrics({ counters, table, administration }: SessionFixture) {
  const { held, waiting, blocking, count } = counters.census(administration.blockers.streaks());
  for (const request of table.allRequests()) count(request);
  const byCell = (read: (cell: number) => number | undefined) =>
    withoutZeros(
      counters.cells.map(({ mode, className }, cell) => [`${mode} ${className}`, read(cell) ?? 0]),
    );
  const byClass = (ages: number[]) =>
    withoutZeros(
      counters.cells.flatMap(({ className }, cell) => ages[cell] ? [[className, ages[cell]] as const] : []),
    );
  const countOf = (result: Result) => sum(counters.cells.map((_, cell) => counters.resultsIn(cell, result)));
  return {
    held: byCell((cell) => held.counts[cell]),
    waiting: byCell((cell) => waiting.counts[cell]),
    oldestHoldMs: byClass(held.oldestMs),
    blockingMs: byClass(blocking.oldestMs),
    oldestWaitMs: byClass(waiting.oldestMs),
    holdSeconds: byCell((cell) => counters.holds.of(cell)?.sum),
    waitSeconds: byCell((cell) => counters.waits.of(cell)?.sum),
    acquires: withoutZeros(RESULTS.map((result) => [result, countOf(result)])),
    conversions: withoutZeros(Object.entries(counters.conversions)),
    losses: withoutZeros(Object.entries(counters.losses[0]!)),
  };
}

Deno.test("a held lock is counted by mode and class, and its hold time is recorded", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const lock = client.acquire(JOB);
  deepEqual(metrics(fixture).held, { "EX jobs": 1 });

  fixture.pass(2_000);
  client.release(lock);

  deepEqual(metrics(fixture).held, {});
  deepEqual(metrics(fixture).waiting, {});
  deepEqual(metrics(fixture).holdSeconds, { "EX jobs": 2 });
});

Deno.test("waiters and wait times are counted by class", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  holder.acquire("x");
  const job = holder.acquire(JOB);
  waiter.acquire(JOB);
  fixture.pass(1_500);
  waiter.acquire("x");
  fixture.pass(500);
  deepEqual(metrics(fixture).oldestWaitMs, { other: 500, jobs: 2_000 });
  deepEqual(metrics(fixture).oldestHoldMs, { other: 2_000, jobs: 2_000 });
  deepEqual(metrics(fixture).waiting, { "EX other": 1, "EX jobs": 1 });

  holder.release(job);

  deepEqual(metrics(fixture).oldestWaitMs, { other: 500 });
  deepEqual(metrics(fixture).oldestHoldMs, { other: 2_000 });
  deepEqual(metrics(fixture).waitSeconds, { "EX jobs": 2 });
});

Deno.test("a hold counts as blocking only for requests that it has turned away", () => {
  using fixture = new SessionFixture();
  const [holder, other] = [fixture.connect(), fixture.connect()];
  holder.acquire("x", { mode: "NL" });
  fixture.pass(5_000);
  const lock = holder.acquire("x");
  fixture.pass(10_000);
  other.acquire("x", { wait: 100 });
  fixture.pass(100);
  fixture.pass(2_000);
  deepEqual(metrics(fixture).blockingMs, { other: 10_100 });

  holder.release(lock);
  holder.acquire("x");
  fixture.pass(1_000);
  deepEqual(metrics(fixture).blockingMs, {});
});

Deno.test("each acquire is counted once by its result, even if it is retried", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const other = fixture.connect();
  const granted = holder.acquire("x");
  holder.acquire("x", { id: granted });
  other.acquire("x", { wait: 0 });
  const timingOut = other.acquire("x", { wait: 100 });
  other.acquire("x", { wait: 100, id: timingOut });
  const cancelled = other.acquire("x");
  fixture.pass(100);
  other.cancel(cancelled);
  deepEqual(metrics(fixture).acquires, { granted: 1, busy: 1, timeout: 1, cancelled: 1 });

  other.acquire("x");
  fixture.beginDrain();
  other.acquire("x");
  deepEqual(metrics(fixture).acquires, { granted: 1, busy: 1, timeout: 1, cancelled: 1, draining: 2 });
  fixture.check();
});

Deno.test("the waits and lost locks of a disconnected session are counted", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  holder.acquire("x");
  waiter.acquire("x");

  waiter.session.end();
  fixture.sessions.end(holder.session, { outcome: "disconnected" });

  deepEqual(metrics(fixture).acquires, { granted: 1, session_ended: 1 });
  deepEqual(metrics(fixture).losses, { session: 1 });
  deepEqual(metrics(fixture).held, {});
  deepEqual(metrics(fixture).waiting, {});
});

Deno.test("the pending conversion of a closed session is counted", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const lock = client.acquire("x", { mode: "PR" });
  fixture.connect().acquire("x", { mode: "PR" });
  client.convert(lock, "EX");

  client.session.end();

  deepEqual(metrics(fixture).conversions, { session_ended: 1 });
  deepEqual(metrics(fixture).losses, {}, "a client that closes its session loses nothing");
  deepEqual(metrics(fixture).waiting, {});
});

Deno.test("losses are counted by reason, and only successful breaks are counted", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const operator = fixture.connect();
  holder.acquire("x", { ttl: 1_000 });
  fixture.pass(1_000);
  const { token } = holder.grantOf(holder.acquire("x"));

  operator.break("x", token);
  operator.break("x", token);

  deepEqual(metrics(fixture).losses, { broken: 1, expired: 1 });
  equal(fixture.sessions.counts.breaks, 1);
  deepEqual(metrics(fixture).held, {});
});

Deno.test("a converted lock moves to its new mode, and conversions are counted by result", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const other = fixture.connect();
  const lock = client.acquire("x", { mode: "PR" });
  const blocking = other.acquire("x", { mode: "PR" });

  client.convert(lock, "EX", { wait: 0 });
  client.convert(lock, "EX");
  deepEqual(metrics(fixture).held, { "PR other": 2 });
  deepEqual(metrics(fixture).waiting, { "EX other": 1 });
  other.release(blocking);
  deepEqual(metrics(fixture).held, { "EX other": 1 });
  deepEqual(metrics(fixture).waiting, {});
  client.convert(lock, "NL");
  deepEqual(metrics(fixture).held, { "NL other": 1 });

  // Neither a conversion to the same mode nor one of a released lock counts.
  client.convert(lock, "NL");
  other.convert(blocking, "NL");
  deepEqual(metrics(fixture).conversions, { granted: 2, busy: 1 });
  fixture.check();
});

/** A step of the random walk below. `target` selects one of the client's earlier acquires. */
const STEP = fc.record({
  action: fc.constantFrom("acquire", "try", "release", "convert", "cancel", "end", "pass"),
  clientIndex: fc.nat(2),
  target: fc.nat(),
  name: fc.constantFrom("x", "y", JOB),
  mode: fc.constantFrom(...MODES),
  ms: fc.integer({ min: 1, max: 300 }),
});

Deno.test("the numbers of locks and waiters agree with the table after random operations", () => {
  const property = fc.property(fc.array(STEP, { maxLength: 60 }), (steps) => {
    using fixture = new SessionFixture();
    const connect = () => ({ client: fixture.connect(), acquires: [] as number[] });
    const clients = Array.from({ length: 3 }, connect);
    for (const { action, clientIndex, target, name, mode, ms } of steps) {
      const { client, acquires } = clients[clientIndex]!;
      const lock = acquires[target % acquires.length] ?? 0;
      if (action === "acquire") acquires.push(client.acquire(name, { mode, ttl: 4 * ms, wait: 50 }));
      else if (action === "try") acquires.push(client.acquire(name, { mode, ttl: 4 * ms, wait: 0 }));
      else if (action === "release") client.release(lock);
      else if (action === "convert") client.convert(lock, mode, { wait: 30 });
      else if (action === "cancel") client.cancel(lock);
      else if (action === "pass") fixture.pass(ms);
      else {
        client.session.end();
        clients[clientIndex] = connect();
      }
      const { held, waiting } = metrics(fixture);
      equal(sum(Object.values(held)), fixture.table.lockCount);
      equal(sum(Object.values(waiting)), fixture.table.waiterCount);
      fixture.check();
    }
  });
  fc.assert(property, { numRuns: runsOf(150) });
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

Deno.test("a histogram has inclusive bounds and an overflow bucket", () => {
  const distribution = new Histogram([1, 2]);
  for (const seconds of [1, 1.5, 2, 3]) distribution.record(4, seconds);
  deepEqual(distribution.of(4), { cumulated: [1, 3, 4], sum: 7.5, count: 4 });
  equal(distribution.of(0), undefined);
  deepEqual([...distribution.cells()], [4]);
});

Deno.test("a histogram requires ascending bounds", () => {
  throws(() => new Histogram([1, 1]), AssertionError);
});

Deno.test("the event loop's lag is the delay of a timer, and is never negative", () => {
  let nowMs = 0;
  using lag = new EventLoopLag({ now: () => nowMs, wallMs: () => 0 });
  for (const lateMs of [0, 200, -3]) {
    nowMs += LAG_INTERVAL_MS + lateMs;
    lag.sample();
  }
  equal(lag.lags.of(0)?.sum, 0.2);
  equal(lag.lags.of(0)?.count, 3);
});

/** Returns the outcomes that each kind of operation has had. */
function counts(counters: StoreCounters): Record<string, Record<string, number>> {
  const all = [...counters.all].map(([kind, { ok, refused, failed }]) =>
    [kind, withoutZeros(Object.entries({ ok, refused, failed }))] as const
  );
  return Object.fromEntries(all.filter(([, outcomes]) => Object.keys(outcomes).length > 0));
}

Deno.test("system calls are counted by outcome, and return their results", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const counters = new StoreCounters();
  let nowMs = 0;
  const calls = new CountedCalls(libc, counters, { now: () => nowMs += 2, wallMs: () => 0 });
  const path = `${directory.path}/a`;
  equal(calls.open(path, "existing"), -ERRNO.ENOENT);
  const one = calls.open(path, "create-new");
  const two = calls.open(path, "existing");
  equal(calls.tryLock(one, LOCK_WRITE, 0, LOCK_TO_END), 0);
  ok(calls.tryLock(two, LOCK_WRITE, 0, LOCK_TO_END) < 0);
  equal(calls.tryLock(two, LOCK_UNLOCK, 0, LOCK_TO_END), 0);
  equal(calls.conflicting(two, LOCK_WRITE, 0, 1), LOCK_WRITE);
  equal(calls.status(one, emptyStatus()), 0);
  equal(calls.statusAt(path, emptyStatus()), 0);
  equal(calls.unlink(path), 0);
  equal(calls.unlink(path), -ERRNO.ENOENT);
  equal(calls.close(one), 0);
  equal(calls.close(two), 0);
  deepEqual(counts(counters), {
    open: { ok: 3 },
    close: { ok: 2 },
    lock: { ok: 2, refused: 1 },
    query: { ok: 1 },
    status: { ok: 2 },
    unlink: { ok: 2 },
  });
  deepEqual(counters.operation("unlink").durations.of(0)?.sum, 0.004);
  equal(counters.operation("lock").durations.of(0), undefined);
});

Deno.test("store operations that their caller has timed are counted", () => {
  const counters = new StoreCounters();
  counters.record({ operation: "lock", outcome: "refused", seconds: 0.25 });
  counters.record({ operation: "lock", outcome: "ok", seconds: 0.5 });
  deepEqual(counts(counters), { lock: { ok: 1, refused: 1 } });
  deepEqual(counters.operation("lock").durations.of(0)?.sum, 0.75);
});

Deno.test("a system call that fails unexpectedly is counted as failed", () => {
  using libc = Libc.open();
  const counters = new StoreCounters();
  const calls = new CountedCalls(libc, counters, { now: () => 0, wallMs: () => 0 });
  calls.tryLock(-1, LOCK_WRITE, 0, 1);
  calls.open("/proc/1/nothing/that/is/there", "create-new");
  calls.open("/dev/null/x", "create-new");
  calls.unlink("/proc/version");
  deepEqual(counts(counters), {
    open: { ok: 1, failed: 1 },
    lock: { failed: 1 },
    unlink: { failed: 1 },
  });
});

Deno.test("the longest matching prefix decides a name's class, regardless of rule order", () => {
  const rules = parseNameClasses("a/=short,a/b/=long,x=short") ?? [];
  for (const given of [rules, [...rules].reverse()]) {
    const classes = new NameClasses(given);
    const classOf = (name: string) => classes.names[classes.of(name)];
    equal(classOf("a/c"), "short");
    equal(classOf("a/b/c"), "long");
    equal(classOf("xyz"), "short");
    equal(classOf("b"), "other");
  }
});

Deno.test("a class rule can map to the default class", () => {
  const classes = new NameClasses([{ prefix: "a/b/", className: "other" }, { prefix: "a/", className: "a" }]);
  deepEqual(classes.names, ["other", "a"]);
  equal(classes.of("a/b/c"), 0);
});

Deno.test("a class prefix may contain =, and invalid rules are rejected", () => {
  deepEqual(parseNameClasses("ü k=v/=kv"), [{ prefix: "ü k=v/", className: "kv" }]);
  const invalid = ["", "a", "=x", "a=", "a=B", "a=x,", "a=x,a=y", "a\tb=x", "a*=x", `a=${"x".repeat(33)}`];
  for (const text of invalid) equal(parseNameClasses(text), undefined, text);
});

Deno.test("the number of classes is limited", () => {
  const rules = (count: number) => Array.from({ length: count }, (_, index) => `p${index}/=c${index}`).join();
  equal(parseNameClasses(rules(NAME_CLASSES_MAX))?.length, NAME_CLASSES_MAX);
  equal(parseNameClasses(rules(NAME_CLASSES_MAX + 1)), undefined);
});
