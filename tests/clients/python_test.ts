import { PYTHON } from "./drivers/python.ts";
import { registerScenarios } from "./scenarios.ts";

registerScenarios(PYTHON, "[smoke:python]");
