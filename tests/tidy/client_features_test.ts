import { deepEqual } from "node:assert/strict";
import { CLIENTS } from "../clients/clients.ts";
import { type Feature, FEATURES } from "../clients/driver.ts";

Deno.test("the documented table of client features matches the drivers' declarations", () => {
  const page = Deno.readTextFileSync(new URL("../../docs/reference/clients.md", import.meta.url));
  const table = page.split("\n\n").find((block) => block.startsWith("| Feature")) ?? "";
  const cellsOf = (line: string) => line.split("|").slice(1, -1).map((cell) => cell.trim());
  const [header, _separator, ...rows] = table.split("\n").map(cellsOf);
  deepEqual(header, ["Feature", ...CLIENTS.map(({ name }) => name)]);
  const declared = Object.entries(FEATURES).map(([feature, label]) => [
    label,
    ...CLIENTS.map(({ features }) => features.includes(feature as Feature) ? "yes" : "no"),
  ]);
  deepEqual(rows, declared);
});
