// Runs the Go modules' own tests, their linters, and the guide. clients/go_test.ts runs the shared scenarios.
import { equal, match } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { hasGo } from "../support/go.ts";
import { runProgram } from "./typescript/runtimes/toolbox.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const STATICCHECK = "honnef.co/go/tools/cmd/staticcheck@v0.7.0";
const STATICCHECK_GO_MINOR = 25;
/** The race detector needs cgo, which the Go from conda-forge disables by default. */
const WITH_CGO = { CGO_ENABLED: "1", CC: "gcc" };
const ignore = !hasGo();

for (const module of ["client/go", "client/go/gocronlock"]) {
  const cwd = ROOT + module;

  Deno.test(`${module} passes its tests under the race detector`, { ignore }, async () => {
    await using daemon = await startDaemonProcess();
    const env = { DISTRILOCK_TEST_SERVER: `distrilock://127.0.0.1:${daemon.tcpPort}`, ...WITH_CGO };
    await runProgram("go", ["test", "-race", "-count=1", "-parallel=8"], { cwd, env });
  });

  Deno.test(
    `${module} passes gofmt, vet and staticcheck`,
    { ignore: !hasGo(STATICCHECK_GO_MINOR) },
    async () => {
      equal(await runProgram("gofmt", ["-l", "."], { cwd }), "");
      await runProgram("go", ["vet"], { cwd });
      await runProgram("go", ["run", STATICCHECK, "."], { cwd });
    },
  );
}

Deno.test("the Go guide's installation and first program work", { ignore }, async () => {
  using project = temporaryDirectory();
  await using daemon = await startDaemonProcess();
  const guide = await Deno.readTextFile(`${ROOT}docs/guides/go.md`);
  await Deno.writeTextFile(`${project.path}/main.go`, codeBlocks(guide, "go")[0]!.text);
  const install = codeBlocks(guide, "sh")[0]!.text.replace("/path/to/distrilock/", ROOT);
  const output = await runProgram("sh", ["-ec", `go mod init example\n${install}\ngo run .`], {
    cwd: project.path,
    env: { DISTRILOCK_SERVER: `distrilock://127.0.0.1:${daemon.tcpPort}` },
  });
  match(output, /^working with token \d+\n$/);
});
