import { deepEqual } from "node:assert/strict";
import type { Party } from "../../../../client/protocol/messages.ts";
import { Board, STUCK_MS } from "../../../../server/web/board.js";
import { Retries, RETRY_PAUSE_MS_MAX } from "../../../../server/web/retries.js";

/** A name that `holder` has held since time 0. */
function heldName(mode: Party["mode"] = "EX") {
  const [board, retries] = [new Board(), new Retries()];
  const emit = (event: "granted" | "abandoned", atMs: number, party: Partial<Party>) => {
    const message = {
      event,
      name: "a",
      party: { session: "w", request: 1, mode: "EX", since: atMs, ...party },
    } as const;
    board.apply(message);
    retries.record(message, atMs);
  };
  emit("granted", 0, { session: "holder", mode });
  return {
    board,
    retries,
    emit,
    giveUp: (since: number, atMs: number, more: Partial<Party> = {}) =>
      emit("abandoned", atMs, { since, ...more }),
    blamed: (now: number) => retries.blockers(board, now).map(({ holder }) => holder?.session),
  };
}

Deno.test("a holder is blamed once retries span ten seconds, and until they stop", () => {
  const { giveUp, blamed } = heldName();
  giveUp(0, 4_000);
  giveUp(4_000, 8_000);
  deepEqual(blamed(11_000), []);
  giveUp(8_000, 12_000);
  deepEqual(blamed(12_000 + RETRY_PAUSE_MS_MAX), ["holder"]);
  deepEqual(blamed(12_001 + RETRY_PAUSE_MS_MAX), []);
});

Deno.test("a single request that gives up, and standbys that leave, blame nobody", () => {
  const { giveUp, blamed } = heldName();
  giveUp(0, 2 * STUCK_MS);
  giveUp(1, 2 * STUCK_MS, { kind: "leader" });
  deepEqual(blamed(2 * STUCK_MS), []);
});

Deno.test("retries blame nobody while some of them are granted, but other readers do not count", () => {
  for (const [mode, expected] of [["EX", []], ["PR", ["holder"]]] as const) {
    const { emit, giveUp, blamed } = heldName(mode);
    giveUp(0, 6_000);
    emit("granted", 7_000, { session: "other", mode, slot: 1 });
    giveUp(6_000, 12_000);
    deepEqual(blamed(12_000), expected);
  }
});

Deno.test("retries behind a pause blame the pause, and not a holder", () => {
  const { board, retries, giveUp } = heldName();
  const held = [{ session: "holder", request: 1, mode: "EX", since: 0, slot: 0 }] as const;
  board.put({ name: "a", held, waiting: [], heldCount: 1, waitingCount: 0, slots: 5, limit: 0 });
  giveUp(0, 6_000, { take: 1 });
  giveUp(6_000, 12_000, { take: 1 });
  deepEqual(retries.blockers(board, 12_000).map(({ holder, limit }) => [holder, limit?.slots]), [[
    undefined,
    0,
  ]]);
});
