import { deepEqual, equal, ok } from "node:assert/strict";
import type { EventName, NameState, Party } from "../../../../client/protocol/messages.ts";
import { compatible, type Mode, MODES } from "../../../../client/protocol/modes.ts";
import { modeAt, namesOfPaths } from "../../../../server/lock/paths.ts";
import { type Blocker, Board, findBlockers, type Queue, STUCK_MS } from "../../../../server/web/board.js";
import { slowTest } from "../../../support/short_run.ts";

const NOW = 1_000_000;

function party(request: number, more: Partial<Party> = {}): Party {
  return { session: "s", request, mode: "EX", since: NOW, ...more };
}

function state(name: string, held: readonly Party[], waiting: readonly Party[] = []): NameState {
  return { name, held, waiting, heldCount: held.length, waitingCount: waiting.length };
}

function boardWith(...states: readonly NameState[]): Board {
  const board = new Board();
  for (const each of states) board.put(each);
  return board;
}

function applyEvent(board: Board, event: EventName, name: string, who: Party): void {
  board.apply({ event, name, party: who });
}

Deno.test("Board.apply: a grant promotes the waiter, and a release removes the name", () => {
  const board = new Board();
  applyEvent(board, "granted", "a", party(1));
  applyEvent(board, "waiting", "a", party(2));
  deepEqual([board.heldCount, board.waitingCount, board.size], [1, 1, 1]);
  applyEvent(board, "released", "a", party(1));
  applyEvent(board, "granted", "a", party(2));
  deepEqual(board.get("a")?.held.map(({ request }) => request), [2]);
  equal(board.waitingCount, 0);
  applyEvent(board, "lost", "a", party(2));
  deepEqual([board.heldCount, board.size, board.names], [0, 0, []]);
});

Deno.test("Board.apply: every event is idempotent", () => {
  for (
    const event of ["waiting", "granted", "converted", "released", "lost", "broken", "abandoned"] as const
  ) {
    const boards = [1, 2].map((times) => {
      const board = boardWith(state("a", [party(1)], [party(2)]));
      for (let time = 0; time < times; time++) applyEvent(board, event, "a", party(2));
      return [board.get("a"), board.heldCount, board.waitingCount];
    });
    deepEqual(boards[0], boards[1], event);
  }
});

Deno.test("Board.apply: replaying events that a list already reflects gives the same state", () => {
  // The list was generated after all three events, but arrived before them.
  const board = boardWith(state("a", [party(2)]));
  applyEvent(board, "waiting", "a", party(2));
  applyEvent(board, "released", "a", party(1));
  applyEvent(board, "granted", "a", party(2));
  deepEqual(board.get("a")?.held.map(({ request }) => request), [2]);
  deepEqual(board.get("a")?.waiting, []);
});

Deno.test("Board.apply: pending and abandoned conversions leave the lock held", () => {
  const board = boardWith(state("a", [party(1, { mode: "PR" })]));
  applyEvent(board, "waiting", "a", party(1, { mode: "PR", convertingTo: "EX" }));
  equal(board.get("a")?.held[0]?.convertingTo, "EX");
  equal(board.waitingCount, 0);
  applyEvent(board, "abandoned", "a", party(1, { mode: "PR", convertingTo: "EX" }));
  equal(board.get("a")?.held[0]?.convertingTo, undefined);
  applyEvent(board, "converted", "a", party(1, { mode: "EX" }));
  equal(board.get("a")?.held[0]?.mode, "EX");
  equal(board.heldCount, 1);
});

Deno.test("Board.takeStale: truncated entries are refetched once", () => {
  const board = new Board();
  // Only one of 300 holders is listed, so an event for an unlisted holder needs a refetch.
  board.put({ ...state("a", [party(1)]), heldCount: 300 });
  equal(board.takeStale(), undefined);
  applyEvent(board, "released", "a", party(200));
  equal(board.takeStale(), "a");
  equal(board.takeStale(), undefined);
  board.markStale("a");
  equal(board.takeStale(), "a");
  board.markStale("gone");
  equal(board.takeStale(), undefined);
  // Fresh data cancels a pending refetch.
  applyEvent(board, "released", "a", party(201));
  board.put(state("a", [party(1)]));
  equal(board.takeStale(), undefined);
});

Deno.test("Board.markReleasedStale: only detached holders missing from a page are refetched", () => {
  const detached = (name: string) => state(name, [party(1, { detachedUntil: NOW })]);
  const board = boardWith(state("a", [party(2)]), ...["b", "c", "d", "e"].map(detached));
  deepEqual(["", "bb", "e"].map((after) => board.beforeDetached(after)), ["a", "bb", undefined]);
  // The page covers the names after "b" up to "d", and lacks "c".
  board.markReleasedStale({ names: [detached("d")], next: "d" }, "b");
  deepEqual([board.takeStale(), board.takeStale()], ["c", undefined]);
});

Deno.test("Board.contended: lists names with waiters, and every change bumps the version", () => {
  const board = boardWith(state("a", [party(1)], [party(2)]), state("b", [party(3)]));
  const names = () => board.contended(NOW).map(({ name }) => name);
  deepEqual(names(), ["a"]);
  const { version } = board;
  applyEvent(board, "waiting", "b", party(4));
  deepEqual(names(), ["a", "b"]);
  ok(board.version > version);
  applyEvent(board, "abandoned", "a", party(2));
  deepEqual(names(), ["b"]);
});

Deno.test("Board.names: sorted by code unit, as the daemon sorts", () => {
  deepEqual(boardWith(...["b", "a/c", "B", "a"].map((name) => state(name, [party(1)]))).names, [
    "B",
    "a",
    "a/c",
    "b",
  ]);
});

/**
 * A board from lines like `a: x < y 50 z 20`: x holds a, y has waited for it for 50 s and z for 20 s. A
 * session has the name of its client.
 */
function boardOf(...lines: readonly string[]): Board {
  const board = new Board();
  let request = 0;
  const party = (session: string, since: number): Party => ({
    session,
    request: ++request,
    mode: "EX",
    since,
  });
  for (const line of lines) {
    const [, name = "", holders = "", waiters = ""] = /^(\S+): ([^<]*)(?:< (.*))?$/.exec(line) ?? [];
    const held = holders.trim().split(" ").filter(Boolean).map((session) => party(session, 0));
    const waiting = [...waiters.matchAll(/(\S+) (\d+)/g)].map(([, session = "", seconds]) =>
      party(session, NOW - 1_000 * Number(seconds))
    );
    board.put({ name, held, waiting, heldCount: held.length, waitingCount: waiting.length });
  }
  return board;
}

/** Formats blockers as lines like `x 3 a(y(b(z)))`. */
function formatBlockers(blockers: readonly Blocker[]): string[] {
  const queue = ({ name, waits }: Queue): string =>
    `${name}(${waits.map(({ party, holds }) => party.session + holds.map(queue).join("")).join(" ")})`;
  return blockers.map(({ holder, cycle, count, queues }) => {
    const members = cycle.map(({ session }) => session).join("+");
    const root = members || (holder?.session ?? "external");
    return `${root} ${count}: ${queues.map(queue).join(" ")}`;
  });
}

Deno.test("findBlockers: reports the root of a chain with all its waiters", () => {
  const board = boardOf("a: x < y 50", "b: y < z 40 w 30", "c: z < v 20", "d: free");
  deepEqual(formatBlockers(findBlockers(board, NOW)), ["x 4: a(yb(zc(v) w))"]);
  equal(findBlockers(board, NOW)[0]?.oldestMs, NOW - 50_000);
});

Deno.test("findBlockers: a multi-name request is blocked on the names that are held", () => {
  const multiNameWaiter = party(2, { since: NOW - 50_000 });
  const board = boardWith(
    state("a", [party(1, { session: "x", since: 0 })], [multiNameWaiter]),
    state("b", [], [multiNameWaiter]),
  );
  deepEqual(formatBlockers(findBlockers(board, NOW)), ["x 1: a(s)"]);
  equal(
    findBlockers(boardWith(state("b", [], [multiNameWaiter])), NOW).length,
    1,
    "a waiter without a local holder is blocked externally",
  );
});

Deno.test("findBlockers: a queue that moves is not stuck, however long its waits are", () => {
  const waiting = [party(2, { session: "y", since: 0 })];
  const behindHolderOf = (heldMs: number, ...others: Party[]) => {
    const board = boardWith(
      state("a", [party(1, { session: "x", since: NOW - heldMs }), ...others], waiting),
    );
    return formatBlockers(findBlockers(board, NOW));
  };
  deepEqual(behindHolderOf(1_000), []);
  deepEqual(behindHolderOf(STUCK_MS), ["x 1: a(y)"]);
  deepEqual(behindHolderOf(STUCK_MS, party(3, { mode: "NL" })), ["x 1: a(y)"]);
});

Deno.test("findBlockers: a waiter on a free name is blocked by an earlier multi-name request", () => {
  const held = state("a", [party(1, { session: "x", since: 0 })], [party(2)]);
  const [y, z] = [party(3, { session: "y" }), party(4, { session: "z" })];
  // Only a is held. Session s waits for a and b, y for b and c, and z for c.
  const chain = boardWith(state("c", [], [y, z]), state("b", [], [party(2), y]), held);
  deepEqual(formatBlockers(findBlockers(chain, NOW + STUCK_MS)), ["x 3: a(sb(yc(z)))"]);
  const elsewhere = { ...state("a", [], [party(2)]), external: "EX" } as const;
  deepEqual(formatBlockers(findBlockers(boardWith(elsewhere, state("b", [], [party(2)])), NOW + STUCK_MS)), [
    "external 1: a(s)",
  ]);
  const sameClient = boardWith(held, state("b", [], [party(2), party(3)]));
  deepEqual(formatBlockers(findBlockers(sameClient, NOW + STUCK_MS)), ["x 2: a(sb(s))"]);
});

Deno.test("findBlockers: the holder that blocks most comes first, with all its contended names", () => {
  const board = boardOf("a: x < p 90", "b: y < q 20", "c: y < r 10");
  deepEqual(formatBlockers(findBlockers(board, NOW)), ["y 2: b(q) c(r)", "x 1: a(p)"]);
});

Deno.test("findBlockers: prefers the holder that is not waiting itself", () => {
  deepEqual(formatBlockers(findBlockers(boardOf("a: y x < z 30", "b: w < y 40"), NOW)), [
    "w 1: b(y)",
    "x 1: a(z)",
  ]);
});

Deno.test("findBlockers: a client with concurrent tasks is not blocked by one wait", () => {
  deepEqual(formatBlockers(findBlockers(boardOf("a: x < x 20"), NOW)), ["x 1: a(x)"]);
  deepEqual(formatBlockers(findBlockers(boardOf("a: x < y 50", "b: z < x 40 x 30"), NOW)), [
    "z 2: b(x x)",
    "x 1: a(y)",
  ]);
});

Deno.test("findBlockers: ignores short waits, and reports holders on other daemons", () => {
  deepEqual(findBlockers(boardOf("a: x < y 1"), NOW), []);
  deepEqual(formatBlockers(findBlockers(boardOf("a: x < y 1"), NOW + STUCK_MS)), ["x 1: a(y)"]);
  deepEqual(formatBlockers(findBlockers(boardOf("a: < y 10"), NOW)), ["external 1: a(y)"]);
});

Deno.test("findBlockers: reports a cycle once", () => {
  deepEqual(formatBlockers(findBlockers(boardOf("a: x < y 20 z 10", "b: y < x 30", "c: z < w 40"), NOW)), [
    "y+x 4: b(xa(y zc(w)))",
  ]);
});

Deno.test("findBlockers: sorts cycles before longer queues", () => {
  const board = boardOf("a: x < y 20", "b: y < x 30", "c: z < p 40 q 40 r 40 s 40");
  deepEqual(formatBlockers(findBlockers(board, NOW)), ["y+x 2: b(xa(y))", "z 4: c(p q r s)"]);
});

Deno.test("findBlockers: counts a multi-name request once, and counts unlisted waiters", () => {
  const board = new Board();
  const [holder, waiter] = [1, 2].map((request) => ({
    session: `${request}`,
    request,
    mode: "EX" as const,
    since: 0,
  }));
  const [held, waiting] = [[holder!], [waiter!]];
  board.put({ name: "a", held, waiting, heldCount: 1, waitingCount: 1 });
  // The same request waits for both names, and b has seven more waiters that are not listed.
  board.put({ name: "b", held, waiting, heldCount: 1, waitingCount: 8 });
  deepEqual(findBlockers(board, NOW).map(({ count }) => count), [8]);
});

Deno.test("findBlockers: a conversion is blocked by the other holders from when it was first seen", () => {
  const held = [party(1, { session: "x", convertingTo: "EX" }), party(2, { session: "y" })];
  const board = boardWith(state("a", held, [party(3, { session: "z" })]));
  // The first call only records when the conversion was seen.
  deepEqual(findBlockers(board, NOW), []);
  deepEqual(formatBlockers(findBlockers(board, NOW + STUCK_MS)), ["y 2: a(x z)"]);
  board.apply({ event: "converted", name: "a", party: party(1, { session: "x" }) });
  deepEqual(formatBlockers(findBlockers(board, NOW + STUCK_MS)), ["x 1: a(z)"]);
  const alone = boardWith(state("a", held));
  findBlockers(alone, NOW);
  deepEqual(formatBlockers(findBlockers(alone, NOW + STUCK_MS)), ["y 1: a(x)"]);
});

Deno.test("findBlockers: agrees with the daemon's conflict rules", () => {
  // Every mode on related names, each as a plain lock and as a path lock.
  const locks = MODES.flatMap((mode) =>
    ["a", "a/b", "a/b/c", "a/bc"].flatMap((name) => [
      { name, names: [name], command: { mode }, reported: { mode } },
      { name, names: namesOfPaths([name]), command: { mode, paths: [name] }, reported: { mode, path: name } },
    ])
  );
  for (const held of locks) {
    for (const requested of locks) {
      const board = new Board();
      applyEvent(board, "granted", held.name, party(1, { session: "x", ...held.reported }));
      applyEvent(board, "waiting", requested.name, party(2, requested.reported));
      const blocks = held.names.some((name) =>
        requested.names.includes(name) &&
        !compatible(modeAt(held.command, name), modeAt(requested.command, name))
      );
      deepEqual(
        findBlockers(board, NOW + STUCK_MS).map(({ holder, names }) => [holder?.session, ...names]),
        [blocks ? ["x", held.name] : [undefined, requested.name]],
        JSON.stringify([held, requested]),
      );
    }
  }
});

/** Returns the blockers after steps like `x has a PR`, `y wants a,b`, or `z wants a EX tree`. */
function blockersAfter(...steps: readonly string[]): string[] {
  const board = new Board();
  for (const [index, step] of steps.entries()) {
    const [session = "", verb, names = "", mode = "EX", tree] = step.split(" ");
    for (const name of names.split(",")) {
      const who = party(index, { session, mode: mode as Mode, since: index, ...tree && { path: name } });
      applyEvent(board, verb === "has" ? "granted" : "waiting", name, who);
    }
  }
  return formatBlockers(findBlockers(board, NOW));
}

Deno.test("findBlockers: attributes each waiter to a blocker with a conflicting mode", () => {
  deepEqual(blockersAfter("x has a CR", "y has a PW", "r wants a PR", "w wants a"), ["y 2: a(r w)"]);
  deepEqual(blockersAfter("x has a PR", "w wants a", "r wants a PR"), ["x 2: a(wa(r))"]);
  deepEqual(blockersAfter("x has a PR", "y has b", "m wants a,b PR", "w wants a"), [
    "y 1: b(m)",
    "x 1: a(w)",
  ]);
  deepEqual(blockersAfter("x has p", "y has q", "m wants p,a CR", "n wants q,a PW", "w wants a PR"), [
    "y 2: q(na(w))",
    "x 1: p(m)",
  ]);
});

Deno.test("findBlockers: running holders do not hide a cycle", () => {
  for (const mode of ["NL", "PR"]) {
    const others = Array.from({ length: 50 }, (_, index) => `other${index} has a ${mode}`);
    deepEqual(blockersAfter(...others, "x has a PR", "y has b", "x wants b", "y wants a"), [
      "y+x 2: b(xa(y))",
    ]);
  }
});

Deno.test("findBlockers: finds a cycle through a queue", () => {
  deepEqual(blockersAfter("x has a/1 EX tree", "y wants a PR tree", "x wants a/2 EX tree"), [
    "x+y 2: a(ya/2(x))",
  ]);
});

Deno.test("findBlockers: a semaphore or `any` request deadlocks only without enough alternatives", () => {
  const [x, z] = ["x", "z"].map((session) => party(7, { session, since: 0 })) as [Party, Party];
  for (const take of [1, 2]) {
    // Client y needs `take` of the locks of x and z, while x waits for y. Only needing both deadlocks.
    const y = party(8, { session: "y", since: 1, take });
    const semaphore = [{ ...state("a", [x, z], [y]), slots: 2 }];
    const anyOfTwo = [state("a", [x], [y]), state("c", [z], [y])];
    for (const states of [semaphore, anyOfTwo]) {
      const board = boardOf("b: y < x 10");
      for (const each of states) board.put(each);
      deepEqual(formatBlockers(findBlockers(board, NOW)).map((line) => line.split(":")[0]), [
        take === 1 ? "z 2" : "x+y 2",
      ]);
    }
  }
});

slowTest("findBlockers: counts every waiter of a long chain or cycle, but lists only the first few", () => {
  // Client o0 holds n0, for which o1 waits, and so on. The last wait is 50 s old, and the others 10 s.
  const links = Array.from(
    { length: 10_000 },
    (_, at) => `n${at}: o${at} < o${at + 1} ${at < 9_999 ? 10 : 50}`,
  );
  const chain = findBlockers(boardOf(...links), NOW);
  deepEqual(formatBlockers(chain), ["o0 10000: n0(o1n1(o2n2(o3n3(o4n4(o5n5(o6n6(o7n7(o8))))))))"]);
  equal(chain[0]?.oldestMs, NOW - 50_000);
  // The first client now waits for the last, which closes the chain into a cycle.
  const closed = findBlockers(boardOf(...links, "last: o10000 < o0 10"), NOW);
  deepEqual(closed.map(({ count, cycle }) => [count, cycle.length]), [[10_001, 10_001]]);
});

/** A semaphore named `a` with five slots, whose holders and waiters have been there since time 0. */
function semaphoreOf(holders: readonly string[], takes: readonly number[], limit?: number): NameState {
  const held = holders.map((session, slot) => party(7, { session, slot, since: 0 }));
  const waiting = takes.map((take, at) => party(8, { session: `w${at}`, take, since: 0 }));
  return { ...state("a", held, waiting), slots: 5, ...limit !== undefined && { limit } };
}

function blamed(board: Board): unknown[] {
  return findBlockers(board, NOW).map(({ holder, limit, count }) => [holder?.session, limit?.slots, count]);
}

Deno.test("findBlockers: a limit alone blocks the requests above it, unless they take all slots", () => {
  deepEqual(blamed(boardWith(semaphoreOf(["x"], [1, 1], 0))), [[undefined, 0, 2]]);
  deepEqual(blamed(boardWith(semaphoreOf(["x"], [2, 1, 1], 1))), [["x", 1, 2], [undefined, 1, 1]]);
  deepEqual(blamed(boardWith(semaphoreOf(["x"], [5], 0))), [["x", undefined, 1]]);
});

Deno.test("findBlockers: a disconnected waiter of a free name blames nobody", () => {
  deepEqual(blamed(boardWith(state("a", [], [party(1, { since: 0, detachedUntil: NOW + 1 })]))), []);
});

Deno.test("findBlockers: the few listed holders of a large semaphore prove no deadlock or standstill", () => {
  const board = boardOf("b: w0 < x 10");
  const large = { ...semaphoreOf(["x"], [1]), slots: 5_000, heldCount: 5_000 };
  board.put(large);
  deepEqual(findBlockers(board, NOW).flatMap(({ cycle }) => cycle), []);
  board.drop("b");
  applyEvent(board, "granted", "a", party(9, { slot: 4_000 }));
  deepEqual([board.heldCount, board.takeStale()], [5_000, "a"]);
  board.put(large);
  deepEqual(blamed(board), []);
});
