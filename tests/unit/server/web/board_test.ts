import { deepEqual, equal, ok } from "node:assert/strict";
import type { EventName, NameState, Party } from "../../../../client/protocol/messages.ts";
import { Board } from "../../../../server/web/board.js";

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

Deno.test("Board.version: every change bumps it", () => {
  const board = boardWith(state("b", [party(3)]));
  const { version } = board;
  applyEvent(board, "waiting", "b", party(4));
  ok(board.version > version);
});

Deno.test("Board.names: sorted by code unit, as the daemon sorts", () => {
  deepEqual(boardWith(...["b", "a/c", "B", "a"].map((name) => state(name, [party(1)]))).names, [
    "B",
    "a",
    "a/c",
    "b",
  ]);
});
