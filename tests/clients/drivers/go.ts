/**
 * Declares the Go client. With `GOFLAGS=-race GORACE=halt_on_error=1`, the scenarios also detect data races.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { hasGo } from "../../support/go.ts";
import { runProgram } from "../typescript/runtimes/toolbox.ts";
import type { ClientUnderTest } from "../driver.ts";

const BINARY = fileURLToPath(new URL("../../../dist/go-driver", import.meta.url));

export const GO: ClientUnderTest = {
  name: "Go",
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
    "closing",
    "elections",
    "sessions",
  ],
  isInstalled: () => hasGo(),
  async build() {
    await runProgram("go", ["build", "-buildvcs=false", "-o", BINARY], { cwd: `${import.meta.dirname}/go` });
    return [BINARY];
  },
};
