// How the histories of two servers are joined after the first has failed.
import { deepEqual } from "node:assert/strict";
import type { HistoryPage, TopPage } from "../../../../client/mod.ts";
import { HistoryDatabase } from "../../../../server/history/database.ts";
import { IMPORTANCE, type RecordedEntry } from "../../../../server/history/entries.ts";
import { HistoryQueries } from "../../../../server/history/queries.ts";
import { HistoryRecorder } from "../../../../server/history/recorder.ts";

const LAST_SEEN = 2_000;
const TAKEOVER = 20_000;
const HOLD = { name: "a", mode: "EX", session: "s", request: 1, token: 1, outcome: "held" } as const;
const GRANTED = { requested: 1_500, granted: 1_500 };

/** Server "old" has written `written` and failed. Server "new" has restored it with the given changes. */
function afterFailover(
  restored: Partial<RecordedEntry> | Partial<RecordedEntry>[],
  written: RecordedEntry = { ...HOLD, ...GRANTED },
) {
  const stack = new DisposableStack();
  const open = (server: string, from: number, to: number, entries: RecordedEntry[]) => {
    const database = stack.adopt(new HistoryDatabase(":memory:"), (database) => database.close());
    const records = [{ entries, importance: IMPORTANCE.notable, key: 1 }];
    database.write({ period: { server, from, to }, records, gaps: [] });
    return database;
  };
  const old = open("old", 1_000, LAST_SEEN, [written]);
  old.endPeriod("crashed");
  const parts = [restored].flat().map((changes) => ({ ...HOLD, ...GRANTED, restored: TAKEOVER, ...changes }));
  const own = open("new", TAKEOVER, TAKEOVER, parts);
  const clock = { now: () => TAKEOVER, wallMs: () => TAKEOVER };
  const storage = {
    write: () => Promise.resolve(),
    endPeriod() {},
    query: (query: Parameters<typeof own.query>[0]) => Promise.resolve(own.query(query)),
    close: () => Promise.resolve(),
  };
  const recorder = new HistoryRecorder({
    storage,
    clock,
    serverName: "new",
    whenConfirmed: (write) => write(),
  });
  stack.defer(() => recorder.close());
  const queries = new HistoryQueries({
    storage,
    recorder,
    clock,
    ageMsMax: Infinity,
    terms: new Map(),
    queryStandbys: (query) => Promise.resolve([old.query(query)]),
  });
  const request = { id: 1, name: "*", limit: 10 };
  return Object.assign(stack, {
    history: (notable = false, until?: number) =>
      queries.execute({ ...request, op: "history", notable, until }, null) as Promise<HistoryPage>,
    top: () => queries.execute({ ...request, op: "top" }, null) as Promise<TopPage>,
  });
}

Deno.test("[P-134] [P-135] a restored lock is one entry and one grant, and the gap lasts until the takeover", async () => {
  using servers = afterFailover({});
  const { entries, gaps } = await servers.history();

  deepEqual(entries.map(({ granted, outcome }) => [granted, outcome]), [[1_500, "held"]]);
  deepEqual(gaps.map(({ from, to }) => [from, to]), [[LAST_SEEN, TAKEOVER]]);
  deepEqual((await servers.top()).names.map(({ grants }) => grants), [1]);
});

Deno.test("[P-134] a range before the takeover shows every slot of a request that was still waiting", async () => {
  const { token: _token, ...waiting } = { ...HOLD, requested: 1_500, outcome: "waiting" } as const;
  const granted = { requested: 19_000, granted: TAKEOVER };
  using servers = afterFailover([0, 1].map((slot) => ({ ...granted, slot, token: 1 + slot })), waiting);
  const { entries } = await servers.history(false, LAST_SEEN);

  deepEqual(entries.map(({ slot, requested }) => [slot, requested]), [[0, 1_500], [1, 1_500]]);
});

Deno.test("[P-131] a restored hold is notable only if it is long", async () => {
  using servers = afterFailover({
    token: 1,
    request: 2,
    requested: 19_900,
    granted: 19_900,
    ended: 20_000,
    outcome: "released",
  });
  deepEqual((await servers.history(true)).entries.map(({ request }) => request), [1]);
});

Deno.test("[P-134] an attempt that began in a gap does not overlap the one that it has replaced", async () => {
  using servers = afterFailover({ token: 2 });
  const { entries } = await servers.history();

  deepEqual(entries.map(({ token, granted, ended, outcome }) => [token, granted, ended, outcome]), [
    [1, 1_500, LAST_SEEN, "unknown"],
    [2, LAST_SEEN, undefined, "held"],
  ]);
});
