import { deepEqual, equal } from "node:assert/strict";
import { FileWatch } from "../../../server/config/file_watch.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";

Deno.test("FileWatch reports a change once, after all files have stopped changing", async () => {
  using directory = temporaryDirectory();
  const paths = [`${directory.path}/cert`, `${directory.path}/key`];
  for (const path of paths) Deno.writeTextFileSync(path, "old");
  const watch = await FileWatch.open(paths);
  equal(await watch.poll(), false);
  for (const path of paths) {
    Deno.removeSync(path);
    equal(await watch.poll(), false);
    Deno.writeTextFileSync(path, "renewed");
    equal(await watch.poll(), false);
  }
  deepEqual([await watch.poll(), await watch.poll()], [true, false]);
});
