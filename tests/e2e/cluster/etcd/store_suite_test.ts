import { EtcdDriver } from "../../../../server/store/etcd/etcd_driver.ts";
import { etcdKeys } from "../../../../server/store/etcd/traits.ts";
import { GrpcCalls } from "../../../../server/store/etcd/grpc_calls.ts";
import { STORE_SCENARIOS } from "../../../conformance/store_suite.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { runStoreScenario } from "../../../support/daemon/store_scenario.ts";
import { KvHarness } from "../../../support/daemon/store_harness.ts";

Deno.test({
  name: "the store suite passes on a real three-member etcd, with a failover after every step",
  ignore: NO_ETCD !== undefined,
  async fn(test) {
    await using cluster = await EtcdCluster.start();
    for (const [index, [name, scenario]] of Object.entries(STORE_SCENARIOS).entries()) {
      await test.step(name, async () => {
        const calls = new GrpcCalls({ endpoints: cluster.urls.split(","), callMs: 2_000 });
        const driver = new EtcdDriver(calls, etcdKeys(`t${index}/`));
        await using fixture = await KvHarness.open({ driver, failsOver: true });
        await runStoreScenario(fixture, scenario);
      });
    }
  },
});
