/**
 * Entry lists and wait queues (compared with plain arrays), long queues, and the mode matrix.
 *
 * @module
 */
import fc from "fast-check";
import { deepEqual, equal, ok } from "node:assert/strict";
import { compatible, covers, type Mode, MODE_BIT, MODES } from "../../../../client/protocol/modes.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { union } from "../../../../server/lock/mode.ts";
import { EntryList, WaitQueue } from "../../../../server/lock/queue.ts";
import {
  Conversion,
  LockRequest,
  QueueEntry,
  type RequestState,
  Resource,
  SessionLocks,
} from "../../../../server/lock/request.ts";
import { blockersOf } from "../../../../server/lock/wait_graph.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import { areCompatible } from "../../../support/model/lock_model_state.ts";

const SESSION = new SessionLocks("s" as SessionId, undefined);

function request(mode: Mode, arrival: number, waitMs = 7): LockRequest {
  const command = { session: SESSION.id, request: arrival, names: ["x"], mode, waitMs };
  return new LockRequest(SESSION, command, arrival, 100);
}

/** Creates a queue entry for a single-name request or, optionally, a two-name request. */
function entry(
  mode: Mode,
  arrival: number,
  { resource = new Resource("x"), several = false } = {},
): QueueEntry {
  const owner = request(mode, arrival);
  owner.entries = [new QueueEntry(owner, resource, mode)];
  if (several) owner.entries = [...owner.entries, new QueueEntry(owner, new Resource("y"), mode)];
  return owner.entry;
}

const ids = (entries: Iterable<QueueEntry>) => [...entries].map((one) => one.request.id);
const modes = fc.constantFrom(...MODES);

Deno.test("EntryList keeps arrival order across inserts and removals", () => {
  const steps = fc.array(fc.record({ arrival: fc.nat(40), remove: fc.boolean() }), { maxLength: 60 });
  fc.assert(fc.property(steps, (steps) => {
    const list = new EntryList<QueueEntry>();
    let model: QueueEntry[] = [];
    for (const { arrival, remove } of steps) {
      const known = model.find((one) => one.request.arrival === arrival);
      if (known && remove) {
        list.remove(known);
        model = model.filter((one) => one !== known);
        deepEqual([known.previous, known.next], [undefined, undefined]);
      } else if (!known) {
        const added = entry("EX", arrival);
        list.insert(added);
        model = [...model, added].sort((a, b) => a.request.arrival - b.request.arrival);
      }
      deepEqual(ids(list), ids(model));
      equal(list.size, model.length);
      equal(list.first, model[0]);
      equal(list.last, model.at(-1));
    }
  }));
});

Deno.test("[P-23] [P-32] WaitQueue.grantable skips multi-name waiters that are not ready, but they still block others", () => {
  const step = fc.record({ mode: modes, remove: fc.boolean(), at: fc.nat(20), several: fc.boolean() });
  const notReady = fc.uniqueArray(fc.nat(40));
  fc.assert(
    fc.property(fc.array(step, { maxLength: 40 }), fc.nat(63), notReady, (steps, heldModeBits, notReady) => {
      const queue = new WaitQueue<QueueEntry>();
      const model: QueueEntry[] = [];
      for (const change of steps) alter(queue, model, change);
      const ready = ({ request: { id, entries } }: QueueEntry) =>
        entries.length === 1 || !notReady.includes(id);
      const conflictsBefore = (mode: Mode, index: number) =>
        model.slice(0, index).some((earlier) => !areCompatible(earlier.mode, mode));
      // The model grants the first ready waiter that conflicts with no holder and no earlier waiter.
      const expected = model.find((one, index) =>
        MODES.every((mode) => !(heldModeBits & MODE_BIT[mode]) || areCompatible(mode, one.mode)) &&
        !conflictsBefore(one.mode, index) && ready(one)
      );
      equal(
        queue.grantable(() => heldModeBits, () => 0, ready).next().value?.request.id,
        expected?.request.id,
      );
      for (const mode of MODES) {
        model.forEach(({ request: { arrival } }, index) => {
          equal(
            queue.conflictsAhead(mode, { priority: 0, arrival }),
            conflictsBefore(mode, index),
            `${mode} before ${arrival}`,
          );
        });
      }
      deepEqual(ids(queue.inOrder()), ids(model));
    }),
    { numRuns: 1_000 },
  );
});

/** Adds or removes a waiter in both the queue and the reference array. */
function alter(
  queue: WaitQueue<QueueEntry>,
  model: QueueEntry[],
  { mode, remove, at, several = false }: { mode: Mode; remove: boolean; at: number; several?: boolean },
): void {
  const known = model[at];
  if (remove && known) {
    model.splice(at, 1);
    queue.remove(known);
  } else {
    const added = entry(mode, (model.at(-1)?.request.arrival ?? 0) + 1, { several });
    model.push(added);
    queue.add(added);
  }
}

Deno.test("[P-26] blockersOf names holders first, then earlier waiters", () => {
  const resource = new Resource("x");
  const addRequest = (mode: Mode, arrival: number, state: RequestState) => {
    const added = entry(mode, arrival, { resource });
    added.request.state = state;
    if (state === "waiting") resource.enqueue(added);
    else resource.hold(added);
    return added.request;
  };
  const holder = addRequest("CW", 1, "held");
  addRequest("CR", 2, "held");
  addRequest("CW", 3, "held");
  addRequest("PR", 5, "waiting");
  const waiter = addRequest("PR", 6, "waiting");
  addRequest("EX", 7, "waiting");
  deepEqual(ids(blockersOf(waiter)), [1, 3], "compatible modes do not block");
  // This request arrives between waiters 6 and 7.
  const late = entry("EX", 6.5, { resource }).request;
  deepEqual(ids(blockersOf(late)), [1, 2, 3, 5, 6]);
  deepEqual(ids(blockersOf(holder)), [], "a request does not block itself");
});

const WAITERS = 10_000;

// The tests below check that long queues are served in linear time by counting calls, not by measuring time.

function queued(mode: "EX" | "PR"): LockFixture {
  const fixture = new LockFixture();
  fixture.open("holder", "s");
  fixture.acquire("holder", 1, "EX");
  for (let id = 1; id <= WAITERS; id++) {
    fixture.acquire("s", id, mode, { waitMs: id % 2 ? Infinity : 1_000_000 });
  }
  return fixture;
}

Deno.test(`[P-23] LockTable grants ${WAITERS} waiters of one name one after the other`, () => {
  const fixture = queued("EX");
  fixture.release("holder", 1);
  for (let id = 1; id <= WAITERS; id++) fixture.release("s", id);
  const granted = fixture.effects.filter((effect) => effect.type === "granted").map((effect) =>
    effect.request
  );
  deepEqual(granted, [1, ...Array.from({ length: WAITERS }, (_, index) => index + 1)]);
  ok(fixture.admitter.count.admit <= WAITERS + 1, `${fixture.admitter.count.admit} admissions`);
  ok(fixture.admitter.count.settle <= 2 * WAITERS + 2, `${fixture.admitter.count.settle} settlements`);
  equal(fixture.table.resources.size, 0);
  equal(fixture.table.deadlineCount, 0);
});

Deno.test(`[P-23] LockTable grants ${WAITERS} readers of one name at once`, () => {
  const fixture = queued("PR");
  fixture.effects = [];
  fixture.release("holder", 1);
  const granted = fixture.effects.filter((effect) => effect.type === "granted").map((effect) =>
    effect.request
  );
  deepEqual(granted, Array.from({ length: WAITERS }, (_, index) => index + 1));
  ok(fixture.admitter.count.settle <= 2);
  fixture.table.endSession("s" as SessionId, 0);
  equal(fixture.table.lockCount, 0);
  // The admission is settled once for the name, not once per lock.
  ok(fixture.admitter.count.settle <= 3);
});

Deno.test(`[P-31] cancelling one of ${WAITERS} waiters requests no admission for the others`, () => {
  const fixture = queued("EX");
  // Cancel from the middle of the queue outwards, alternating sides.
  const middleOut = Array.from({ length: WAITERS }, (_, index) => {
    return WAITERS / 2 + (index % 2 ? (index + 1) / 2 : -index / 2);
  });
  for (const id of middleOut) equal(fixture.cancel("s", id), "waiting");
  equal(fixture.admitter.count.admit, 1);
  ok(fixture.admitter.count.settle <= WAITERS + 1);
  equal(fixture.table.deadlineCount, 0);
  fixture.check();
});

/** Kinds of waits that can all be granted at once. Session `h` holds the lock that blocks them. */
const WAIT_KINDS: Readonly<Record<string, (fixture: LockFixture, id: number) => void>> = {
  "one name": (fixture, id) => fixture.acquire("s", id, "PR"),
  "several names": (fixture, id) => fixture.acquire("s", id, "PR", { names: ["x", `y${id}`] }),
  "a name each": (fixture, id) => {
    fixture.acquire("h", id + 1, "EX", { name: `y${id}` });
    fixture.acquire("s", id, "EX", { name: `y${id}` });
  },
  "conversions": (fixture, id) => {
    fixture.acquire("s", 1_000 + id, "NL");
    fixture.convert("s", 1_000 + id, "PR", { request: id });
  },
};

for (const [what, wait] of Object.entries(WAIT_KINDS)) {
  Deno.test(`[P-23] LockTable grants a hundred waits in order (${what})`, () => {
    const fixture = new LockFixture();
    fixture.open("h", "s");
    fixture.acquire("h", 1, "EX");
    const ids = Array.from({ length: 100 }, (_, index) => index + 1);
    for (const id of ids) wait(fixture, id);
    const takeGranted = () => {
      return fixture.effects.splice(0).flatMap((effect) => {
        return effect.type === "granted" || effect.type === "converted" ? effect.request : [];
      });
    };
    takeGranted();
    fixture.table.endSession("h" as SessionId, 0);
    deepEqual(takeGranted(), ids);
    fixture.check();
  });
}

Deno.test("a release grants the next waiter synchronously, even if the batch is over budget", () => {
  const fixture = new LockFixture();
  fixture.open("s");
  for (let id = 1; id <= 20; id++) fixture.acquire("s", id, "EX", { owner: `o${id}` });
  // Every batch appears to have run for 50 ms already.
  fixture.runningMs = () => fixture.now + 50;
  for (let id = 1; id < 20; id++) {
    fixture.now++;
    fixture.effects = [];
    fixture.release("s", id);
    deepEqual(fixture.effects.map(({ type }) => type), ["released", "granted"]);
  }
});

Deno.test("[P-32] blocked multi-name waiters are skipped once, not once per grant behind them", () => {
  const fixture = new LockFixture();
  fixture.open("holder", "s");
  fixture.acquire("holder", 1, "EX", { name: "y" });
  fixture.acquire("holder", 2, "EX");
  // On x, 100 waiters that also need y are ahead of 100 that do not. Only x is released.
  for (let id = 1; id <= 100; id++) fixture.acquire("s", id, "CR", { names: ["x", "y"] });
  for (let id = 101; id <= 200; id++) fixture.acquire("s", id, "CR");
  let visits = 0;
  const y = fixture.table.resources.get("y") as Resource;
  const canGrant = y.canGrant.bind(y);
  y.canGrant = (entry) => (visits++, canGrant(entry));
  fixture.release("holder", 2);
  equal(fixture.table.lockCount, 101);
  ok(visits <= 200, `y was checked ${visits} times`);
});

Deno.test("[P-26] a BUSY error lists up to 8 blockers, holders first, and summarizes them", () => {
  const fixture = new LockFixture();
  fixture.open(..."abcdefghij", "late");
  for (const session of "abcde") fixture.acquire(session, 1, "CR");
  for (const session of "fghij") fixture.acquire(session, 1, "EX");
  fixture.acquire("late", 1, "PR", { waitMs: 0 });
  const busy = fixture.effects.at(-1);
  ok(busy?.type === "refused" && busy.code === "BUSY");
  deepEqual(
    busy.blockedBy?.map((party) => party.client?.name),
    ["f", "g", "h", "i", "j"],
    "CR is no blocker of PR",
  );
  equal(busy.message, 'Cannot lock "x" in PR mode: requested earlier in EX by f and 4 more.');
  // EX conflicts with all five holders and all five waiters, so the list is truncated.
  fixture.acquire("late", 2, "EX", { waitMs: 5 });
  fixture.timers.run(fixture.now = 5);
  const timeout = fixture.effects.at(-1);
  ok(timeout?.type === "refused" && timeout.code === "TIMEOUT");
  deepEqual(timeout.blockedBy?.map((party) => party.client?.name), [..."abcdefgh"]);
  equal(timeout.message, 'Cannot lock "x" in EX mode: held in CR by a and 4 more, with at least 3 waiting.');
  deepEqual(
    timeout.blockedBy?.map((party) => party.token !== undefined),
    [true, true, true, true, true, false, false, false],
  );
});

/** The compatibility matrix, copied from [P-22]. */
const MATRIX = `
       NL CR CW PR PW EX
    NL y  y  y  y  y  y
    CR y  y  y  y  y  n
    CW y  y  y  n  n  n
    PR y  y  n  y  n  n
    PW y  y  n  n  n  n
    EX y  n  n  n  n  n`;

/** Lists every set of modes that can be held together. Each mode may have several holders. */
function* possibleSets(): Generator<Mode[]> {
  for (let bits = 0; bits < 64; bits++) {
    const set = MODES.filter((mode) => bits & MODE_BIT[mode]);
    if (set.every((one) => set.every((other) => one === other || areCompatible(one, other)))) yield set;
  }
}

const bitsOf = (set: readonly Mode[]) => set.reduce((bits, mode) => bits | MODE_BIT[mode], 0);
const excludedBy = (set: readonly Mode[]) =>
  MODES.filter((mode) => set.some((held) => !areCompatible(held, mode)));

Deno.test("[P-22] compatible matches the matrix for all 36 pairs", () => {
  const [columns = [], ...rows] = MATRIX.trim().split("\n").map((row) => row.trim().split(/\s+/));
  deepEqual(columns, MODES);
  equal(rows.length, MODES.length);
  let pairs = 0;
  for (const [row, ...cells] of rows) {
    cells.forEach((cell, index) => {
      const column = columns[index] as Mode;
      equal(compatible(row as Mode, column), cell === "y", `${row} beside ${column}`);
      equal(areCompatible(row as Mode, column), cell === "y", `the model: ${row} beside ${column}`);
      pairs++;
    });
  }
  equal(pairs, 36);
});

Deno.test("the union of compatible modes excludes exactly what those modes exclude", () => {
  let sets = 0;
  for (const set of possibleSets()) {
    const mode = union(bitsOf(set));
    deepEqual(excludedBy([mode]), excludedBy(set), `{${set}} as ${mode}`);
    if (set.length > 0) ok(set.includes(mode), `the union of {${set}} is one of them`);
    sets++;
  }
  equal(union(0), "NL");
  // Each mode can be held alone or with NL. CW, PR and PW can also be held with CR.
  equal(sets, 6 + 6 + 6);
});

Deno.test("a mode covers another if it excludes everything that the other excludes", () => {
  for (const held of MODES) {
    for (const requested of MODES) {
      const excluded = excludedBy([held]);
      equal(
        covers(held, requested),
        excludedBy([requested]).every((mode) => excluded.includes(mode)),
        `${held}, ${requested}`,
      );
    }
  }
});

Deno.test("[P-86] blockersOf does not visit compatible holders and conversions", () => {
  const resource = new Resource("x");
  let visits = 0;
  const counted = <T extends { mode: Mode }>(one: T, { mode } = one) =>
    Object.defineProperty(one, "mode", { get: () => (visits++, mode) });
  const convert = (lock: QueueEntry, mode: Mode) => new Conversion(lock, 0, mode, 7, lock.request.arrival, 0);
  // A thousand locks and conversions that are compatible with PR count every read of their mode.
  for (let arrival = 1; arrival <= 1_000; arrival++) {
    const lock = counted(entry("NL", arrival, { resource }));
    resource.hold(lock);
    resource.addConversion(counted(convert(lock, "CR")));
  }
  const [writer, next] = [entry("EX", 1_001, { resource }), entry("NL", 1_002, { resource })];
  for (const lock of [writer, next]) resource.hold(lock);
  resource.addConversion(convert(next, "PW"));
  const blockers = () => [...blockersOf(entry("PR", 2_000, { resource }).request)];
  deepEqual(blockers().map(({ request }) => request.id), [1_001, 1_002]);
  // Only the second search is counted, after the set of blockers has changed.
  visits = 0;
  resource.change(writer, "CR");
  resource.hold(entry("CW", 1_003, { resource }));
  deepEqual(blockers().map(({ request }) => request.id), [1_003, 1_002]);
  equal(visits, 0);
});
