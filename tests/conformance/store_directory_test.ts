import { DirectoryHarness } from "../support/store_harness.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("DirectoryStore", () => new DirectoryHarness());
storeSuite("DirectoryStore on NFS", () => new DirectoryHarness({ over: "nfs" }));
