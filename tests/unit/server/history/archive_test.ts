// The history's limits, and its handling of damaged and unusable files.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Archive, type ArchiveOptions } from "../../../../server/history/archive.ts";
import { IMPORTANCE, type Importance, type Query } from "../../../../server/history/entries.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";

const MEGABYTE = 2 ** 20;
const ALL: Query = {
  op: "history",
  name: "*",
  since: 0,
  until: 2 ** 50,
  now: 2 ** 50,
  limit: 100_000,
  rules: null,
};

function open(options: Partial<ArchiveOptions> = {}) {
  const warnings: string[] = [];
  const defaults = { stem: undefined, ageMsMax: 2 ** 40, bytesMax: MEGABYTE };
  const archive = new Archive({ ...defaults, ...options }, (warning) => warnings.push(warning));
  return {
    warnings,
    write(name: string, time: number, count = 1, importance: Importance = IMPORTANCE.routine) {
      const times = { requested: time, granted: time, ended: time };
      const entry = { name, mode: "EX", session: "s", request: 1, outcome: "released", ...times } as const;
      const records = Array(count).fill({ entries: [entry], importance });
      archive.write({ period: { server: "a", from: 1, to: time }, records, gaps: [] });
    },
    /** Writes a lock that is still held. */
    hold(name: string, time: number) {
      const times = { requested: time, granted: time };
      const entry = { name, mode: "EX", session: "s", request: 2, outcome: "held", ...times } as const;
      const records = [{ entries: [entry], importance: IMPORTANCE.routine, key: time }];
      archive.write({ period: { server: "a", from: 1, to: time }, records, gaps: [] });
    },
    /** Writes a lock that was held from `granted` until `ended`. */
    release(name: string, granted: number, ended: number) {
      const times = { requested: granted, granted, ended };
      const entry = { name, mode: "EX", session: "s", request: 2, outcome: "released", ...times } as const;
      const records = [{ entries: [entry], importance: IMPORTANCE.routine, key: granted }];
      archive.write({ period: { server: "a", from: 1, to: ended }, records, gaps: [] });
    },
    writeGap(message: string, from: number, to: number) {
      archive.write({ period: { server: "a", from: 1, to }, records: [], gaps: [{ message, from, to }] });
    },
    names: () => [...new Set(archive.query(ALL)?.entries?.map(({ name }) => name))],
    gaps: () => archive.query(ALL)!.gaps.map(({ message }) => message).join(),
    [Symbol.dispose]: () => archive.close(),
  };
}

Deno.test("[P-134] a full history deletes losses last, and keeps recording when it is full of them", () => {
  using archive = open();
  archive.write("lost", 1, 1, IMPORTANCE.loss);
  for (let time = 2; time < 30; time++) archive.write("long", time, 500, IMPORTANCE.notable);
  ok(archive.names().includes("lost"));

  for (let time = 30; time < 60; time++) archive.write("many losses", time, 500, IMPORTANCE.loss);
  archive.write("recent", 60);
  for (let time = 61; time < 64; time++) archive.write("many losses", time, 50, IMPORTANCE.loss);
  deepEqual(archive.names(), ["many losses", "recent"]);
});

Deno.test("[P-134] a full history deletes short, uncontended holds first, and says so", () => {
  using directory = temporaryDirectory();
  {
    using archive = open({ stem: `${directory.path}/history` });
    archive.write("lost", 1, 1, IMPORTANCE.notable);
    archive.write("contended", 2, 1, IMPORTANCE.contended);
    archive.write("old", 3);
    for (let time = 4; time < 60; time++) archive.write("new", time, 500);
    deepEqual(archive.names(), ["new", "contended", "lost"]);
    match(archive.gaps(), /^Short, uncontended holds were deleted/);
  }
  const { size, mode } = Deno.statSync(`${directory.path}/history.db`);
  ok(size < 1.1 * MEGABYTE, `the file has ${size} bytes`);
  equal(mode! & 0o777, 0o600);
});

Deno.test("a history that is full of notable entries still keeps the latest routine ones", () => {
  using archive = open();
  for (let time = 1; time < 30; time++) archive.write("slow", time, 500, IMPORTANCE.notable);
  archive.write("routine", 30);
  archive.write("slow", 31, 300, IMPORTANCE.notable);
  archive.write("slow", 32, 1, IMPORTANCE.notable);
  deepEqual(archive.names(), ["slow", "routine"]);
});

Deno.test("entries are deleted at the age limit", () => {
  using archive = open({ ageMsMax: 100 });
  for (const time of [1, 60, 150]) archive.write(`at ${time}`, time);
  deepEqual(archive.names(), ["at 150", "at 60"]);
});

Deno.test("a lock that is still held outlasts the age limit, which counts from its release", () => {
  using archive = open({ ageMsMax: 100 });
  archive.hold("long", 1);
  archive.write("short", 500);
  deepEqual(archive.names(), ["short", "long"]);
  archive.release("long", 1, 550);
  archive.write("short", 640);
  deepEqual(archive.names(), ["short", "long"]);
  archive.write("short", 660);
  deepEqual(archive.names(), ["short"]);
});

Deno.test("[P-134] a full history keeps a lock that is still held", () => {
  using archive = open();
  archive.hold("held", 1);
  archive.write("released", 2);
  for (let time = 3; time < 30; time++) archive.write("new", time, 500);
  deepEqual(archive.names(), ["new", "held"]);
});

Deno.test("[P-134] a gap is reported until its end reaches the age limit", () => {
  using archive = open({ ageMsMax: 100 });
  archive.writeGap("The disk was full.", 1, 90);
  archive.write("later", 150);
  equal(archive.gaps(), "The disk was full.");
  archive.write("later", 200);
  equal(archive.gaps(), "");
});

for (const [part, offset] of [["header", 0], ["table", 20 * 4_096]] as const) {
  Deno.test(`[P-134] a history with a damaged ${part} is replaced, and the loss is reported`, () => {
    using directory = temporaryDirectory();
    const stem = `${directory.path}/history`;
    {
      using archive = open({ stem });
      archive.write("before", 1, 2_000);
    }
    Deno.writeFileSync(`${stem}.db`, Deno.readFileSync(`${stem}.db`).fill(7, offset));
    using archive = open({ stem });
    deepEqual(archive.names(), []);
    archive.write("after", 2);
    deepEqual(archive.names(), ["after"]);
    match(archive.gaps(), /the file was damaged/);
    match(archive.warnings.join(), /history\.db\.damaged/);
  });
}

Deno.test("a history whose file cannot be opened is kept in memory", () => {
  using archive = open({ stem: "/dev/null/history" });
  archive.write("a", 1);
  deepEqual(archive.names(), ["a"]);
  match(archive.warnings.join(), /kept in memory/);
});

Deno.test("two daemons with the same directory and port have separate history files", () => {
  using directory = temporaryDirectory();
  using first = open({ stem: `${directory.path}/history` });
  using second = open({ stem: `${directory.path}/history` });
  first.write("a", 1);
  second.write("b", 1);
  deepEqual([first.names(), second.names(), second.warnings], [["a"], ["b"], []]);
});
