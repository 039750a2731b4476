/**
 * Makes a server on a directory apply the recovery rule to an intact journal.
 *
 * @module
 */
import { runRepair } from "../../../server/cli/repair.ts";
import { readConfig } from "../../../server/config/config.ts";
import type { DaemonProcess } from "./daemon.ts";

/** Declares that a stopped server's directory was rolled back. Resolves to the output of `repair`. */
export function declareRollback(directory: string, flags: readonly string[] = []): Promise<string> {
  const config = readConfig([`--directory=${directory}`, ...flags], () => undefined, () => "");
  return runRepair(config, { cause: "rollback" });
}

/** Kills a server, and restarts it after {@link declareRollback}. Its grants are then paused. */
export async function restartWithRecovery(server: DaemonProcess): Promise<void> {
  server.kill("SIGKILL");
  await server.status;
  await declareRollback(server.directory);
  await server.restart();
}
