import { deepEqual } from "node:assert/strict";
import { forEachInSlices } from "../../../../server/runtime/slices.ts";

Deno.test("forEachInSlices visits every item, and pauses once in every slice", async () => {
  const steps: string[] = [];
  const pause = () => Promise.resolve(void steps.push("|"));

  await forEachInSlices("abcdefgh", (item) => void steps.push(item), pause, 3);

  deepEqual(steps.join(""), "ab|cde|fgh");
});
