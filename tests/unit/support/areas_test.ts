import { deepEqual, ok } from "node:assert/strict";
import { globSync } from "node:fs";
import { AREAS, selectForChange } from "../../runner/areas.ts";
import { ALL_FILES, isEndToEnd, ROOT } from "../../runner/files.ts";

Deno.test("every path and suite of an area exists", () => {
  for (const { paths, suites } of Object.values(AREAS)) {
    for (const path of paths) ok(globSync(`${path}*`, { cwd: ROOT }).length > 0, path);
    for (const suite of suites) ok(ALL_FILES.some((file) => file.startsWith(suite)), suite);
  }
});

Deno.test("every end-to-end file belongs to an area", () => {
  const suites = Object.values(AREAS).flatMap(({ suites }) => suites);
  deepEqual(
    ALL_FILES.filter((file) => isEndToEnd(file) && !suites.some((suite) => file.startsWith(suite))),
    [],
  );
});

Deno.test("a change runs the tests that import the file, also outside its area", () => {
  const { files } = selectForChange(["server/cluster/host_monitor.ts"]);
  ok(files.includes("tests/e2e/cluster/etcd/host_monitor_test.ts"));
});

Deno.test("a change runs the suites of its area, a test file itself, and any other path everything", () => {
  const filesFor = (...paths: string[]) => selectForChange(paths).files;
  const nfs = filesFor("server/store/directory/nfs/new.ts");
  ok(nfs.length > 0 && nfs.every((file) => file.startsWith("tests/e2e/nfs/")));
  const own = "tests/e2e/cli/once_test.ts";
  deepEqual(filesFor("CHANGELOG.md", own, "tests/e2e/deleted_test.ts"), [own]);
  for (
    const path of ["client/protocol/codec.ts", "server/service.ts", "tests/support/ports.ts", "new/file"]
  ) {
    deepEqual(filesFor("agents/hook.ts", path), ALL_FILES, path);
  }
});
