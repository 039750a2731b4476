// Runs the commands of docs/runbook.md verbatim, on a cluster from `distrilock init`.
import { equal, match } from "node:assert/strict";
import { once } from "node:events";
import { deployManagedEtcd } from "../../support/deployment/namespaces/etcd.ts";
import { NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { NO_ETCDCTL } from "../../support/etcd/etcd_operator.ts";
import { eventually, within } from "../../support/eventually.ts";
import { runbookBlock } from "../../support/guides.ts";
import { NO_MACHINES } from "../../support/machines.ts";
import { hasTool } from "../../support/tools.ts";

Deno.test({
  name: "the runbook's commands work on three servers",
  ignore: !hasTool("haproxy") || (NO_ETCD ?? NO_ETCDCTL ?? NO_MACHINES) !== undefined,
  async fn(test) {
    await using deployment = await deployManagedEtcd();
    const [{ lab }, server, host] = [deployment, deployment.servers[0]!, deployment.hosts[0]!];
    const run = (script: string) =>
      within(script, lab.administer(`server=${host.space.host}\n${script}`), 90_000);
    const untilStatus = (pattern: RegExp) =>
      eventually(
        `status matches ${pattern}`,
        async () => pattern.test(await run("distrilock status")),
        30_000,
      );
    const lock = await lab.use(await lab.connect("app1")).acquire("deploy");

    await test.step("diagnosis", async () => {
      match(await run(runbookBlock("Start here")), /^health +healthy$[^]*\[\+\]member ok[^]*server\.ready/m);
      match(await run(runbookBlock("The store is unavailable")), /3 members respond/);
    });

    await test.step("a stopped server starts again", async () => {
      await server.stop();
      await run(runbookBlock("A server is down or keeps restarting"));
      await untilStatus(/^health +healthy$/m);
    });

    await test.step("[P-163] a member with damaged data rejoins, and its server is not ready until then", async () => {
      await host.run(`for file in $(find /var/lib/distrilock/etcd -name '*.wal'); do echo damaged >$file; done
        pkill -KILL -x etcd`);
      const readiness = () => lab.request(server.origin, "GET /readyz");
      await eventually("the server is not ready", async () => /\[-\]member/.test((await readiness()).text));
      await run(runbookBlock("An etcd member is down"));
      await deployment.untilReady();
    });

    await test.step("[P-164] a key that was added on only one server is added everywhere", async () => {
      await run(`distrilock init secrets --clients extra
        ssh root@$server sh <secrets/servers/$server/install.sh`);
      await untilStatus(/^Warning: The access keys of server/m);
      await run(runbookBlock("Access keys differ between servers"));
      await untilStatus(/^(?![^]*The access keys of server)[^]*\nhealth +healthy\n/);
    });

    await test.step("etcd's space is reclaimed", async () => {
      await run('scp "$(command -v etcdctl)" root@$server:/usr/local/bin/');
      equal((await run(runbookBlock("etcd is full"))).match(/^Finished defragmenting/gm)?.length, 3);
    });

    await test.step("a lock that has survived all this is broken", async () => {
      equal(lock.signal.aborted, false);
      const lost = once(lock.signal, "abort");
      await run(runbookBlock("A lock is stuck").replace("1805", String(lock.token)));
      await within("the holder is notified", lost);
    });
  },
});
