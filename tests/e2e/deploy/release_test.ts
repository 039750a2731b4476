// Checks of the release that `deno task rehearse` does not cover.
import { deepEqual, doesNotMatch, match } from "node:assert/strict";
import { globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { hasTool, runTool } from "../../support/tools.ts";
import { PACKING_DENO } from "../../../tools/pack.ts";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";

const cwd = fileURLToPath(new URL("../../../", import.meta.url));

Deno.test("deno publish --dry-run accepts the client, and publishes nothing else", async () => {
  const args = ["-y", PACKING_DENO, "publish", "--dry-run", "--allow-dirty"];
  const { code, stderr } = await new Deno.Command("npx", { args, cwd, env: { NO_COLOR: "1" } }).output();
  const log = new TextDecoder().decode(stderr);
  deepEqual([code, log.match(/(?<=Simulating publish of )@[^@]+/g)], [0, ["@distrilock/client"]], log);
});

Deno.test("actionlint accepts the workflows", { ignore: !hasTool("actionlint") }, async () => {
  await runProgram("actionlint", globSync(".github/workflows/*.yml", { cwd }), { cwd });
});

Deno.test("the packages' copies of the licence match the original", () => {
  const read = (path: string) => Deno.readTextFileSync(`${cwd}${path}LICENSE`);
  const packages = ["client/go/", "client/go/gocronlock/", "client/python/", "tools/pypi/"];
  deepEqual(packages.filter((path) => read(path) !== read("")), []);
});

Deno.test("release.sh publishes only from the version's tag", { ignore: !hasTool("jq") }, async () => {
  // The package does not exist, so nothing is uploaded even if this check is broken.
  const run = await runTool("env", [
    "GITHUB_REF=refs/tags/v0.0.1",
    `${cwd}tools/release.sh`,
    "publish",
    "none",
  ]);
  match(run!.text, /^Only the release workflow publishes/);
});

Deno.test(
  "release.sh publishes nothing if npm does not trust the workflow",
  { ignore: !hasTool("jq") },
  async () => {
    const bin = Deno.makeTempDirSync();
    using cleanup = new DisposableStack();
    cleanup.defer(() => Deno.removeSync(bin, { recursive: true }));
    // These stand in for every program that could reach a registry.
    const curl = `case "$*" in *audience=*) echo '{"value":"identity"}';; *) exit 22;; esac`;
    for (const [name, script] of Object.entries({ curl, mvn: "exit 1", npm: "exit 1" })) {
      Deno.writeTextFileSync(`${bin}/${name}`, `#!/bin/sh\n${script}\n`, { mode: 0o755 });
    }
    const { version } = JSON.parse(Deno.readTextFileSync(`${cwd}deno.json`));
    const run = await runTool("env", [
      `PATH=${bin}:${Deno.env.get("PATH")}`,
      `GITHUB_REF=refs/tags/v${version}`,
      "ACTIONS_ID_TOKEN_REQUEST_URL=http://127.0.0.1/?",
      "ACTIONS_ID_TOKEN_REQUEST_TOKEN=none",
      ...[`${cwd}tools/release.sh`, "publish", "none", "npm"],
    ]);
    match(run!.text, /npm does not trust this workflow for @distrilock\/client/);
    doesNotMatch(run!.text, /== publish|Unknown package/);
  },
);

Deno.test("the rehearsal names the tools that are missing", async () => {
  using directory = temporaryDirectory();
  Deno.symlinkSync("/usr/bin/dirname", `${directory.path}/dirname`);
  const run = await runTool("env", [`PATH=${directory.path}`, "/bin/bash", `${cwd}tools/rehearse.sh`]);
  deepEqual(run!.code, 69);
  match(run!.text, /Install these tools first: .*helm .*mvn/);
});
