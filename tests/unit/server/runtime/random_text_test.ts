import { ok } from "node:assert/strict";
import { randomText } from "../../../../server/runtime/random_text.ts";

Deno.test("randomText never looks like an option of a command", () => {
  for (let count = 0; count < 2_000; count++) ok(!randomText(3).startsWith("-"));
});
