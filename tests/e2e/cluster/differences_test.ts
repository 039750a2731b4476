// What must be the same on all servers: access keys and the time.
import { deepEqual, equal, match } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { SYSTEM_CLOCK } from "../../../server/runtime/clock.ts";
import { testAccessKey, writeAccessKeys } from "../../support/daemon/access_keys.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { TestCluster } from "../../support/etcd/test_cluster.ts";

Deno.test("[P-164] health warns, and stays healthy, until a key is revoked on every server", async () => {
  using directory = temporaryDirectory();
  await using cluster = new TestCluster();
  const fileOf = (name: string) => `${directory.path}/${name}`;
  const start = (name: string) =>
    cluster.start({ flags: ["--server-name", name, "--access-keys", fileOf(name)] });
  writeAccessKeys(fileOf("a"), { ops: "admin:*", eve: "acquire:*" });
  writeAccessKeys(fileOf("b"), { eve: "acquire:*", ops: "admin:*" });
  const [active, standby] = [await start("a"), await start("b")];
  await using client = await connect(active.url, { accessKey: testAccessKey("ops") });
  const warnings = async () => {
    const { problems, warnings } = await client.administrator.health();
    deepEqual(problems, []);
    return warnings;
  };
  const differing = ["The access keys of server b differ from those of the active server, a."];
  deepEqual(await warnings(), []);

  writeAccessKeys(fileOf("a"), { ops: "admin:*" });
  await active.daemon.reload();
  deepEqual(await warnings(), differing);

  writeAccessKeys(fileOf("b"), { ops: "admin,break:*" });
  await standby.daemon.reload();
  deepEqual(await warnings(), differing);

  writeAccessKeys(fileOf("b"), { ops: "admin:*" });
  await standby.daemon.reload();
  deepEqual(await warnings(), []);
});

Deno.test("[P-164] status and once name an active server whose clock is ten minutes ahead", async () => {
  await using cluster = new TestCluster();
  const clock = { ...SYSTEM_CLOCK, wallMs: () => SYSTEM_CLOCK.wallMs() + 600_000 };
  await cluster.start({ clock, flags: ["--server-name=a"] });
  await cluster.start({ flags: ["--server-name=b"] });
  const { url } = await cluster.start({ flags: ["--server-name=c"] });

  const status = await runCommand(url, ["status", "--check"]);
  equal(status.code, 1);
  deepEqual(status.output.match(/^Degraded: .*/gm), [
    "Degraded: The clock of server a differs from the others by over 10 s.",
  ]);

  const once = await runCommand(url, ["once", "job", "--every=1d", "--", "echo", "ran"]);
  match(once.errors, /the clock of server a differs/);
  equal(once.code, 69);
  equal(once.output, "");
});
