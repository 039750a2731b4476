/**
 * Deadline heaps and timers, with a sorted list as the reference model.
 *
 * @module
 */
import { deepEqual, equal, throws } from "node:assert/strict";
import { AssertionError } from "../../../../server/runtime/assert.ts";
import { Deadlines, Heap, type Timed, Timers } from "../../../../server/runtime/deadlines.ts";
import fc from "fast-check";

interface Entry extends Timed {
  readonly id: number;
}

let ids = 0;
const entry = (dueMs: number): Entry => ({ dueMs, heapIndex: -1, id: ++ids });

/** Removes and returns all entries due at `now`, in the order that the heap returns them. */
function takeAll(deadlines: Heap<Entry>, now: number): Entry[] {
  const taken: Entry[] = [];
  for (let next = deadlines.takeDue(now); next; next = deadlines.takeDue(now)) taken.push(next);
  return taken;
}

Deno.test("Heap.remove removes only the given entry and is idempotent", () => {
  const deadlines = new Heap<Entry>();
  const [a, b, c] = [entry(1), entry(1), entry(2)];
  for (const each of [a, b, c]) deadlines.add(each);
  deadlines.remove(a);
  deadlines.remove(a);
  equal(a.heapIndex, -1);
  deepEqual(takeAll(deadlines, 10), [b, c]);
  deadlines.remove(b);
  equal(deadlines.size, 0);
  deadlines.add(a);
  equal(deadlines.takeDue(10), a, "a removed entry can be added again");
});

Deno.test("Heap.remove preserves the order of the remaining entries", () => {
  const planned = fc.record({ dueMs: fc.integer({ min: 0, max: 1_000 }), stays: fc.boolean() });
  fc.assert(fc.property(fc.array(planned, { minLength: 30, maxLength: 100 }), (plan) => {
    const deadlines = new Heap<Entry>();
    const entries = plan.map(({ dueMs }) => entry(dueMs));
    for (const each of entries) deadlines.add(each);
    plan.forEach(({ stays }, index) => stays || deadlines.remove(entries[index] as Entry));
    const expected = plan.filter(({ stays }) => stays).map(({ dueMs }) => dueMs).toSorted((a, b) => a - b);
    deepEqual(takeAll(deadlines, Infinity).map((taken) => taken.dueMs), expected);
  }));
});

Deno.test("Heap agrees with a sorted list under any mix of add, remove and takeDue", () => {
  const step = fc.oneof(
    fc.record({ kind: fc.constant("add" as const), value: fc.integer({ min: 0, max: 30 }) }),
    fc.record({ kind: fc.constant("remove" as const), value: fc.nat() }),
    fc.record({ kind: fc.constant("take" as const), value: fc.integer({ min: 0, max: 30 }) }),
  );
  fc.assert(fc.property(fc.array(step, { maxLength: 120 }), (steps) => {
    const deadlines = new Heap<Entry>();
    let model: Entry[] = [];
    for (const { kind, value } of steps) {
      if (kind === "add") {
        const added = entry(value);
        deadlines.add(added);
        model.push(added);
      } else if (kind === "remove" && model.length > 0) {
        const removed = model[value % model.length] as Entry;
        deadlines.remove(removed);
        equal(removed.heapIndex, -1);
        model = model.filter((each) => each !== removed);
      } else if (kind === "take") {
        const taken = deadlines.takeDue(value);
        const earliest = Math.min(...model.map((each) => each.dueMs));
        equal(taken?.dueMs, earliest <= value ? earliest : undefined);
        model = model.filter((each) => each !== taken);
      }
      equal(deadlines.size, model.length);
      equal(deadlines.nextMs(), Math.min(...model.map((each) => each.dueMs)));
    }
    const left = takeAll(deadlines, Infinity);
    deepEqual(left.map((each) => each.id).toSorted(), model.map((each) => each.id).toSorted());
  }));
});

Deno.test("Heap.add rejects an infinite deadline and an entry that is already in a heap", () => {
  const deadlines = new Heap<Entry>();
  for (const wrong of [NaN, Infinity, -Infinity]) throws(() => deadlines.add(entry(wrong)), AssertionError);
  const once = entry(1);
  deadlines.add(once);
  throws(() => deadlines.add(once), AssertionError);
  throws(() => new Heap<Entry>().add(once), AssertionError);
  equal(deadlines.size, 1);
});

Deno.test("Heap.remove asserts that the entry is in this heap", () => {
  const [here, there] = [new Heap<Entry>(), new Heap<Entry>()];
  const stray = entry(1);
  there.add(stray);
  throws(() => here.remove(stray), AssertionError);
  equal(there.takeDue(1), stray, "the entry stays in its own heap");
});

Deno.test("Deadlines schedules itself for its earliest entry and expires each due entry", () => {
  const timers = new Timers();
  const expired: number[] = [];
  const [some, others] = [1, 2].map((kind) =>
    new Deadlines<Entry>(timers, ({ dueMs }, now) => expired.push(kind, dueMs, now))
  ) as [Deadlines<Entry>, Deadlines<Entry>];
  const first = entry(5);
  for (const each of [entry(20), first, entry(10)]) some.add(each);
  others.add(entry(7));
  equal(timers.nextMs(), 5);
  some.remove(first);
  equal(timers.nextMs(), 7);
  timers.run(10);
  deepEqual(expired, [2, 7, 10, 1, 10, 10]);
  equal(timers.nextMs(), 20);
  timers.run(20);
  equal(timers.nextMs(), Infinity);
});

Deno.test("Deadlines.run defers the remaining entries when its budget is spent", () => {
  const expired: number[] = [];
  const timers = new Timers(() => 1_000 + expired.length);
  const deadlines = new Deadlines<Entry>(timers, ({ dueMs }) => expired.push(dueMs));
  for (let dueMs = 0; dueMs < 20; dueMs++) deadlines.add(entry(dueMs));
  timers.run(1_000);
  deepEqual([expired, timers.nextMs()], [[0, 1, 2], 3]);
});

Deno.test("Timers.run runs each task once, even if it is immediately due again", () => {
  const timers = new Timers();
  let runs = 0;
  const task = {
    dueMs: Infinity,
    heapIndex: -1,
    run(now: number) {
      runs++;
      timers.set(task, now);
    },
  };
  timers.set(task, 1);
  timers.run(1);
  deepEqual([runs, timers.nextMs()], [1, 1]);
  timers.set(task, Infinity);
  timers.run(Infinity);
  equal(runs, 1);
});
