/**
 * Measures queries in a full history.
 *
 * @module
 */
import { HistoryDatabase } from "../../server/history/database.ts";
import { IMPORTANCE, type Query, type RequestRecord } from "../../server/history/entries.ts";
import { format, markdownTable } from "./report.ts";

const FULL_BYTES = 256 * 2 ** 20;
const START_MS = Date.UTC(2027, 0, 1);
const ROUNDS = 3;
const QUERIES: Readonly<Record<string, Partial<Query>>> = {
  "A rare name": { name: "order/1001" },
  "A name with half of all entries": { name: "hot" },
  "That name, at a time": { name: "hot", since: START_MS + 600_000, until: START_MS + 600_000 },
  "That name, by token": { name: "hot", token: START_MS + 1_000 },
  "A group with half of all entries": { name: "order/*" },
  "`top` of all entries": { op: "top" },
  "`top` of that group": { op: "top", name: "order/*" },
  "An overview of all entries": { op: "overview", since: START_MS, stepMs: 10_000 },
};

/** Fills a database in `directory`, and returns a table of median query times. */
export function measureHistoryQueries(directory: string): string {
  const database = new HistoryDatabase(`${directory}/history.db`);
  let count = 0;
  while (database.bytes < FULL_BYTES) {
    const records = Array.from({ length: 10_000 }, () => recordOf(count++));
    database.write({ period: { server: "a", from: START_MS, to: START_MS + count }, records, gaps: [] });
  }
  const all: Query = {
    op: "history",
    name: "*",
    since: 0,
    until: START_MS + count,
    now: START_MS + count,
    limit: 100,
    rules: null,
  };
  const rows = Object.entries(QUERIES).map(([title, query]) => {
    const times = Array.from({ length: ROUNDS }, () => {
      const startMs = performance.now();
      database.query({ ...all, ...query });
      return performance.now() - startMs;
    });
    return [title, `${Math.ceil(times.sort((a, b) => a - b)[Math.floor(ROUNDS / 2)]!)} ms`];
  });
  database.close();
  return markdownTable([`Query in ${format(count)} entries (256 MB)`, "Time"], rows);
}

function recordOf(serial: number): RequestRecord {
  const time = START_MS + serial;
  const entry = {
    name: serial % 2 === 0 ? "hot" : `order/${serial}`,
    mode: "EX",
    token: time,
    session: "hq2v7m1xhq2v7m1x",
    request: serial,
    client: { name: "billing", host: "app3", pid: 4711 },
    requested: time,
    granted: time,
    ended: time + 1,
    outcome: "released",
  } as const;
  return { entries: [entry], importance: IMPORTANCE.routine, key: undefined };
}
