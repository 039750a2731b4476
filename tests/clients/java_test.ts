import { JAVA } from "./drivers/java.ts";
import { registerScenarios } from "./scenarios.ts";

registerScenarios(JAVA, "[smoke:java]");
