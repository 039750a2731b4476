import { ok } from "node:assert/strict";
import { randomText } from "../../../../server/runtime/random_text.ts";

Deno.test("randomString never starts with a hyphen", () => {
  for (let count = 0; count < 2_000; count++) ok(!randomText(3).startsWith("-"));
});
