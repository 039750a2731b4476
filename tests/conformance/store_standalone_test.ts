import { StandaloneHarness } from "../support/store_harness.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("standalone store", () => new StandaloneHarness());
