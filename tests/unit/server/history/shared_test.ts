// The rows of the shared history: their stored format, and what a rebuild and an upload make of failures.
import { deepEqual, match } from "node:assert/strict";
import { Archive } from "../../../../server/history/archive.ts";
import { decode, encode, type Header, TABLE_FORMAT } from "../../../../server/history/parts.ts";
import { rebuild } from "../../../../server/history/rebuild.ts";
import { Upload } from "../../../../server/history/upload.ts";
import type { HeaderRow, PeriodWrite } from "../../../../server/store/history_table.ts";

const FIXTURE = new URL("../../../fixtures/history_table/format1.json", import.meta.url);
const persist = <T>(call: () => Promise<T>) => call();

/** Rebuilds a cache from the rows of a table, and returns all that it has. */
async function rebuiltFrom(rows: readonly HeaderRow[], onHeaders = () => {}) {
  const options = { stem: undefined, isCache: true, ageMsMax: Number.MAX_SAFE_INTEGER, bytesMax: 2 ** 20 };
  const archive = new Archive(options, (warning) => deepEqual(warning, undefined));
  await rebuild({
    table: {
      headers(from, until) {
        const found = rows.filter(({ period, number }) => number === 0 && period >= from && period < until);
        onHeaders();
        return Promise.resolve(found);
      },
      page: (period, after) =>
        Promise.resolve(
          rows.filter((row) => row.period === period && row.number > after && row.number !== 0),
        ),
    },
    persist,
    load: (earlier) => Promise.resolve(archive.load(earlier)),
    currentFrom: Infinity,
    signal: new AbortController().signal,
  });
  const now = Number.MAX_SAFE_INTEGER - 1;
  const result = archive.query({
    op: "history",
    name: "*",
    since: 0,
    until: now,
    now,
    limit: 10,
    rules: null,
  })!;
  archive.close();
  return result;
}

const storedRows = (): HeaderRow[] => JSON.parse(Deno.readTextFileSync(FIXTURE));

Deno.test("the history's table of format 1 opens, and an unfinished hold ends with its period", async () => {
  const { entries, periods, gaps } = await rebuiltFrom(storedRows());
  deepEqual(
    entries!.map((
      { name, outcome, reason, labels, client },
    ) => [name, outcome, reason, labels, client?.name]),
    [
      ["ledger/lease", "server-stopped", undefined, undefined, "billing"],
      ["ledger/eu", "released", "closing the month", { team: "é" }, "billing"],
    ],
  );
  deepEqual([periods.map(({ state }) => state), gaps], [["stopped"], []]);
  deepEqual(entries![0]!.ended, periods[0]!.to);
});

Deno.test("a rebuild waits for the batch that the previous daemon writes after the handover", async () => {
  const header = storedRows().find(({ number }) => number === 0)!;
  const stored = decode<Header>(header.data);
  const rows = [{ ...header, data: encode({ ...stored, period: { ...stored.period, state: "running" } }) }];
  let reads = 0;
  const { entries, periods } = await rebuiltFrom(
    rows,
    () => void (++reads === 2 && rows.splice(0, 1, ...storedRows())),
  );
  deepEqual([entries!.length, periods.map(({ state }) => state)], [2, ["stopped"]]);
});

Deno.test("a damaged row, a damaged header and a newer format are declared as gaps", async () => {
  const change = (isChosen: (number: number) => boolean, dataOf: (data: string) => string) =>
    rebuiltFrom(storedRows().map((row) => isChosen(row.number) ? { ...row, data: dataOf(row.data) } : row));
  const cut = (data: string) => data.slice(0, 40);
  const row = await change((number) => number > 0, cut);
  deepEqual(row.entries!.map(({ name }) => name), ["ledger/lease"]);
  match(row.gaps[0]!.message, /damaged/);
  match((await change((number) => number === 0, cut)).gaps[0]!.message, /damaged/);
  const newer = await change(
    (number) => number === 0,
    (data) => encode({ ...decode<Header>(data), format: TABLE_FORMAT + 1 }),
  );
  deepEqual(newer.entries, []);
  match(newer.gaps[0]!.message, /newer version/);
});

Deno.test("a batch that is no longer in memory is declared as a gap, and the rest is written", async () => {
  const writes: PeriodWrite[] = [];
  const outage = Promise.withResolvers<void>();
  const table = {
    async write(write: PeriodWrite) {
      await outage.promise;
      writes.push(write);
      return write.sequence;
    },
    trim: () => Promise.resolve(),
  };
  const upload = new Upload({ table, persist, ageMsMax: 1e9, bytesMax: 1e9 });
  for (let to = 1; to <= 300; to++) {
    const batch = { period: { server: "a", from: 1, to }, records: [], gaps: [] };
    await upload.add(batch, () => Promise.resolve({ put: [], deleted: [] }));
  }
  outage.resolve();
  await upload.end("stopped");
  deepEqual(writes.map(({ previous }) => previous), [
    0,
    ...writes.slice(0, -1).map(({ sequence }) => sequence),
  ]);
  deepEqual(writes.filter(({ deleted }) => deleted === "unfinished").map(({ sequence }) => sequence), [61]);
  const { period, gaps } = decode<Header>(writes.at(-1)!.header);
  deepEqual([period.state, gaps.map(({ from, to }) => [from, to])], ["stopped", [[1, 62]]]);
});
