import { KvHarness, STORE_HARNESSES } from "../support/daemon/store_harness.ts";
import { storeSuite } from "./store_suite.ts";

for (const [title, open] of Object.entries(STORE_HARNESSES)) storeSuite(title, open);
storeSuite("etcd", () => KvHarness.open());
