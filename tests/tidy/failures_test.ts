// The guarantees' table of failures must be the one that `deno task failures` tests.
import { deepEqual, ok } from "node:assert/strict";
import { cellsOf } from "../failures/report.ts";
import { ROWS } from "../failures/table.ts";
import { sectionOf } from "../support/guides.ts";

const FIGURES = /\d+\.\d s(?: \([^)]+\))?(?:, \d+\.\d s \([^)]+\))*/g;

Deno.test("the guarantees have the rows of tests/failures/table.ts", () => {
  const lines = sectionOf("guarantees", "Failures").split("\n").filter((line) => line.startsWith("|"));
  const cellsIn = (line: string) => line.replaceAll(FIGURES, "TIME").split("|").slice(1, -1);
  deepEqual(
    lines.slice(2).map((line) => cellsIn(line).map((cell) => cell.trim())),
    ROWS.map((row) => cellsOf(row, () => "TIME")),
  );
});

Deno.test("a row of the table of failures has trials, or links to the test that covers it", () => {
  for (const { failure, trials } of ROWS) ok(trials.length > 0 || failure.includes("](../tests/"), failure);
});
