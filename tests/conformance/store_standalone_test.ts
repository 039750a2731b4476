import { StandaloneStage } from "../support/store_stage.ts";
import { storeSuite } from "./store_suite.ts";

storeSuite("standalone store", () => new StandaloneStage());
