import { GO } from "./drivers/go.ts";
import { registerScenarios } from "./scenarios.ts";

registerScenarios(GO, "[smoke:go]");
