import { ok } from "node:assert/strict";
import { randomString } from "../../../../server/runtime/random_string.ts";

Deno.test("randomString never starts with a hyphen", () => {
  for (let count = 0; count < 2_000; count++) ok(!randomString(3).startsWith("-"));
});
