import { EtcdStage } from "../support/store_stage.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("etcd", () => EtcdStage.open());
storeSuite("etcd with a failover after every step", () => EtcdStage.open({ failsOver: true }));
