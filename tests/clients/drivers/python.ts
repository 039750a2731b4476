/**
 * Declares the Python client. The driver uses `distrilock.aio`, the only interface that can cancel a call.
 * The synchronous interface wraps the same operations, and `client/python/tests` covers the wrappers.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { hasPython } from "../../support/faults/foreign_locker.ts";
import type { ClientUnderTest } from "../driver.ts";

const PACKAGE = fileURLToPath(new URL("../../../client/python/", import.meta.url));
const DRIVER = `${import.meta.dirname}/python_driver.py`;
const INTERPRETER = Deno.env.get("TEST_PYTHON") ?? "python3";

export const PYTHON: ClientUnderTest = {
  name: "Python",
  features: [
    "modes",
    "semaphores",
    "names",
    "cancel",
    "jobs",
    "leases",
    "attempts",
    "nesting",
    "deadlocks",
    "cycles",
    "closing",
    "elections",
    "sessions",
  ],
  isInstalled: hasPython,
  build: () => Promise.resolve(["env", `PYTHONPATH=${PACKAGE}`, INTERPRETER, "-B", DRIVER]),
};
