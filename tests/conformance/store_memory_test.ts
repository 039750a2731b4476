import { MemoryHarness } from "../support/store_harness.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("in-memory store", () => new MemoryHarness());
