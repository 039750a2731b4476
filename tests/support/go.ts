/**
 * Finds the Go toolchain.
 *
 * @module
 */
import { spawnSync } from "node:child_process";

/** The minor version in `client/go/go.mod`. Debian 12's Go is older. */
const CLIENT_MINOR = 23;

/** Whether Go 1.`minor` or later is installed. */
export function hasGo(minor = CLIENT_MINOR): boolean {
  const { stdout } = spawnSync("go", ["version"], { encoding: "utf8" });
  return Number(/go1\.(\d+)/.exec(stdout ?? "")?.[1]) >= minor;
}
