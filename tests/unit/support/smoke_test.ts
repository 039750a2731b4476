import { deepEqual } from "node:assert/strict";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { SMOKE_AREAS, SMOKE_TAG, uncoveredAreas } from "../../support/smoke.ts";
import { runTool } from "../../support/tools.ts";

Deno.test("uncoveredAreas reports smoke tests that were skipped, failed or do not exist", async () => {
  using directory = temporaryDirectory();
  const [module, report] = [`${directory.path}/a.js`, `${directory.path}/report.xml`];
  Deno.writeTextFileSync(
    module,
    `Deno.test("${SMOKE_TAG}cli] passes", () => {});
     Deno.test.ignore("${SMOKE_TAG}tls] is skipped", () => {});
     Deno.test("${SMOKE_TAG}nfs] fails", () => Promise.reject(new Error()));`,
  );
  await runTool(Deno.execPath(), ["test", "--no-config", "--no-check", `--junit-path=${report}`, module]);
  deepEqual(uncoveredAreas(Deno.readTextFileSync(report)), SMOKE_AREAS.filter((area) => area !== "cli"));
});
