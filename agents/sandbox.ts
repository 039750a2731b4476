/**
 * Detects a command that runs in a sandbox with its own pid namespace (pid_namespaces(7)), as the shell
 * commands of Claude Code and Codex can. Such a command cannot be traced to an agent, because the claims
 * daemon sees different pids.
 *
 * @module
 */
import { spawnSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { readOptional, stateFile } from "./repository.ts";

/** Called by the claims daemon. The file outlives the daemon, like the pids that the daemon saves. */
export function recordNamespace(repository: string): void {
  writeFileSync(stateFile(repository, "namespace"), ownNamespace());
}

export function isSandboxed(repository: string): boolean {
  const recorded = readOptional(stateFile(repository, "namespace"));
  return recorded !== "" && recorded !== ownNamespace();
}

/** Returns "" if the namespace is unknown. Runs readlink(1), because Deno denies /proc under `--deny-ffi`. */
function ownNamespace(): string {
  if (Deno.build.os !== "linux") return "";
  return spawnSync("readlink", ["/proc/self/ns/pid"], { encoding: "utf8" }).stdout ?? "";
}
