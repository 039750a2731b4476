import { rejects } from "node:assert/strict";
import { GO } from "./drivers/go.ts";
import { registerScenarios } from "./scenarios.ts";
import { Stage } from "./stage.ts";

registerScenarios(GO, "[smoke:go]");

Deno.test("Go only: [P-148] only a generated key releases its lease without the token", {
  ignore: !GO.isInstalled(),
}, async () => {
  await using stage = new Stage(GO);
  const { driver, rival } = await stage.start();
  const request = { name: "a", ttlMs: 60_000, waitMs: 0 };
  const generated = await driver.send("lease", request).succeeds();
  await rival.releaseLease("a", generated.key, undefined);
  await driver.send("lease", { ...request, key: "job-7" }).succeeds();
  await rejects(rival.releaseLease("a", "job-7", undefined), { code: "BAD_REQUEST" });
});
