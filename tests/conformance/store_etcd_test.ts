import { EtcdHarness } from "../support/store_harness.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("etcd", () => EtcdHarness.open());
storeSuite("etcd with a failover after every step", () => EtcdHarness.open({ failsOver: true }));
