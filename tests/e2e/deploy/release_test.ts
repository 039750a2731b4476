// What a release needs besides the npm tarballs, which runtimes/server_package_test.ts covers.
import { deepEqual } from "node:assert/strict";
import { globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { hasTool } from "../../support/tools.ts";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";

const cwd = fileURLToPath(new URL("../../../", import.meta.url));

Deno.test("deno publish --dry-run accepts the client, and publishes nothing else", async () => {
  const args = ["publish", "--dry-run", "--allow-dirty"];
  const { code, stderr } = await new Deno.Command(Deno.execPath(), { args, cwd, env: { NO_COLOR: "1" } })
    .output();
  const log = new TextDecoder().decode(stderr);
  deepEqual([code, log.match(/(?<=Simulating publish of )@[^@]+/g)], [0, ["@distrilock/client"]], log);
});

Deno.test("actionlint accepts the workflows", { ignore: !hasTool("actionlint") }, async () => {
  await runProgram("actionlint", globSync(".github/workflows/*.yml", { cwd }), { cwd });
});
