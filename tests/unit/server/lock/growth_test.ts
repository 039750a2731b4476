/**
 * The cost of a request must not grow with the number of other locks and waiters. The tests count steps.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { listNames, pathHolders } from "../../../../server/lock/queries.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";

function refusals({ effects }: LockFixture) {
  return effects.filter(({ type }) => type === "refused");
}

/** Counts how often `work` looks at the requests that are in the table already. */
function countVisits(fixture: LockFixture, work: () => void): number {
  let visits = 0;
  for (const request of fixture.table.allRequests()) {
    for (const entry of request.entries) {
      Object.defineProperty(entry, "request", { get: () => (visits++, request) });
    }
  }
  work();
  return visits;
}

/** Asserts that the same work takes about as many steps in a table that is ten times as large. */
function assertConstant(stepsAt: (size: number) => number) {
  const [small, large] = [stepsAt(1_000), stepsAt(10_000)];
  ok(small > 0 && large <= 1.5 * small, `${small} steps, and ${large} at ten times the size`);
}

for (const hasOwners of [false, true]) {
  Deno.test(`priorities pass a long queue in constant time, ${hasOwners ? "with" : "without"} owners`, () => {
    assertConstant((size) => {
      const fixture = new LockFixture();
      fixture.open("s");
      const enqueue = (id: number) =>
        fixture.acquire("s", id, id % 3 === 0 ? "PR" : "EX", {
          priority: id * 7 % 10,
          ...hasOwners && { owner: `o${id}` },
        });
      for (let id = 1; id <= size; id++) enqueue(id);
      const visits = countVisits(fixture, () => {
        for (let id = size + 1; id <= size + 100; id++) enqueue(id);
      });
      deepEqual(refusals(fixture), []);
      fixture.check();
      return visits;
    });
  });
}

for (const kind of ["owners", "nested requests"]) {
  Deno.test(`${kind} whose own locks are awaited join a long queue in constant time`, () => {
    assertConstant((size) => {
      const fixture = new LockFixture();
      fixture.open("s");
      let id = 0;
      fixture.acquire("s", ++id, "EX", { name: "hot" });
      const join = (index: number) => {
        const owner = kind === "owners" ? { owner: `o${index}` } : undefined;
        fixture.acquire("s", ++id, "EX", { name: `own${index}`, ...owner });
        const enclosing = [{ session: "s", lock: id, proven: true }];
        fixture.acquire("s", ++id, "EX", { name: `own${index}` });
        fixture.acquire("s", ++id, "EX", { name: "hot", ...owner ?? { enclosing } });
      };
      for (let index = 0; index < size; index++) join(index);
      const visits = countVisits(fixture, () => join(size));
      deepEqual(refusals(fixture), []);
      return visits;
    });
  });
}

Deno.test("[P-33] a deadlock through the second wait of an owner in a long queue is found", () => {
  const fixture = new LockFixture();
  fixture.open("s");
  fixture.acquire("s", 1, "EX", { name: "hot" });
  fixture.acquire("s", 2, "EX", { name: "mine", owner: "me" });
  for (let id = 3; id < 100; id++) fixture.acquire("s", id, "EX", { name: "hot", owner: `o${id}` });
  fixture.acquire("s", 100, "EX", { name: "mine", owner: "o50" });
  fixture.acquire("s", 101, "EX", { name: "hot", owner: "me" });
  deepEqual(refusals(fixture).map((effect) => "code" in effect && effect.code), ["DEADLOCK"]);
});

Deno.test("[P-104] a semaphore's requests do not visit its holders or its backlog (S7)", () => {
  assertConstant((size) => {
    const fixture = new LockFixture();
    fixture.open("s");
    let id = 0;
    const rate = { slots: size, atLeastMs: 60_000 };
    const setLimit = (slots: number) =>
      fixture.table.changeLimit({ name: "x", slots, by: "ana", session: "", request: 1 }, 0);
    while (id < size / 2) fixture.acquire("s", ++id, "EX", rate);
    setLimit(1);
    while (id < size) fixture.acquire("s", ++id, "EX", { ...rate, take: 2 });
    return countVisits(fixture, () => {
      fixture.acquire("s", ++id, "EX", { ...rate, waitMs: 0 });
      fixture.acquire("s", ++id, "EX", rate);
      setLimit(size / 2 + 1);
      fixture.release("s", size / 2);
      fixture.timers.run(60_000);
    });
  });
});

Deno.test("who does not visit the path locks beside a path", () => {
  assertConstant((size) => {
    const fixture = new LockFixture();
    fixture.open("s");
    for (let id = 1; id <= size; id++) {
      const paths = [`repo/${id}/file`];
      fixture.acquire("s", id, "EX", { paths, names: namesOfPaths(paths) });
    }
    return countVisits(fixture, () => {
      const holders = pathHolders(fixture.table.resources, "repo/7", { limit: 10, epochMs: 0 });
      deepEqual(holders.map(({ path }) => path), ["repo/7/file"]);
    });
  });
});

Deno.test("a listing checks each name a few times, however many pages it has", () => {
  const fixture = new LockFixture();
  fixture.open("s");
  const size = 50_000;
  for (let id = 1; id <= size; id++) fixture.acquire("s", id, "EX", { name: `n${id * 7_919 % size}` });
  let [checks, listed] = [0, 0];
  const isVisible = () => ++checks > 0;
  for (let after: string | null = ""; after !== null;) {
    const page = listNames(fixture.table.resources, { prefix: "", after, limit: 1_000, isVisible }, 0);
    listed += page.names.length;
    after = page.next;
  }
  equal(listed, size);
  ok(checks < 5 * size, `${checks} checks`);
});

Deno.test("who reports the path locks on an ancestor, but not its ordinary locks", () => {
  const fixture = new LockFixture();
  fixture.open("s");
  fixture.acquire("s", 1, "PR", { name: "repo" });
  fixture.acquire("s", 2, "PR", { paths: ["repo"], names: namesOfPaths(["repo"]) });
  const holders = pathHolders(fixture.table.resources, "repo/src", { limit: 10, epochMs: 0 });
  deepEqual(holders.map(({ request }) => request), [2]);
});
