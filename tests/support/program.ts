/**
 * Runs a few lines of application code in a process of their own, which a test can pause or kill.
 *
 * @module
 */
import { type Command, startProcess } from "./daemon/command.ts";

const CLIENT = new URL("../../client/mod.ts", import.meta.url);
const PYTHON_CLIENT = new URL("../../client/python/", import.meta.url);

/** Starts a JavaScript module in which `createClient` is defined. */
export function startProgram(source: string): Command {
  return startProcess([Deno.execPath(), "eval", `import { createClient } from "${CLIENT}";${source}`]);
}

/** Starts a Python script that can import `distrilock`. */
export function startPython(source: string): Command {
  const environment = { PYTHONPATH: PYTHON_CLIENT.pathname, PYTHONDONTWRITEBYTECODE: "1" };
  return startProcess([Deno.env.get("TEST_PYTHON") ?? "python3", "-u", "-c", source], { environment });
}
