/**
 * Declares the TypeScript client. `tests/clients/typescript/runtimes/` covers it on runtimes other than Deno.
 *
 * @module
 */
import type { ClientUnderTest } from "../driver.ts";

export const TYPESCRIPT: ClientUnderTest = {
  name: "TypeScript",
  features: [
    "modes",
    "semaphores",
    "names",
    "cancel",
    "jobs",
    "leases",
    "attempts",
    "nesting",
    "closing",
    "elections",
    "sessions",
  ],
  isInstalled: () => true,
  build: () => Promise.resolve([Deno.execPath(), "run", "-A", `${import.meta.dirname}/typescript_driver.ts`]),
};
