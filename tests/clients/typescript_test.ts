import { TYPESCRIPT } from "./drivers/typescript.ts";
import { registerScenarios } from "./scenarios.ts";

registerScenarios(TYPESCRIPT, "[smoke:typescript]");
