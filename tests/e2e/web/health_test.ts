// The health section of the web UI, and its entry in the summary.
import { equal } from "node:assert/strict";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { openBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { chromium, Visit } from "./visit.ts";

Deno.test({
  name: "web UI: names a dead server and a dead etcd member",
  ignore: chromium === undefined || NO_ETCD !== undefined,
  async fn() {
    await using etcd = await EtcdCluster.start();
    const flags = ["--etcd", etcd.members.map(({ url }) => url).join()];
    await using active = await startDaemon({ flags: [...flags, "--server-name=lock1"] });
    await using standby = await startDaemon({ flags: [...flags, "--server-name=lock2"] });
    await using browser = await openBrowser(chromium!);
    const tab = await Visit.open(browser, active.httpPort, { hash: "#view=server" });
    await tab.shows("#health", /Healthy: the cluster tolerates 1 more failure.*lock2 standby.*leader/);
    await tab.page.click("[data-link=locks]");
    await tab.page.waitForSelector("#well");
    equal(await tab.page.isVisible("#health-problems"), false);

    await standby.daemon.stop();
    await (await etcd.follower()).kill();
    await tab.shows("#health-problems", /Degraded.*Server lock2 is down.*etcd member \S+ is down/);
    equal(await tab.page.isVisible("#well"), false);
  },
});
