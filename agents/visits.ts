/**
 * Remembers the repositories in which a session has claims. Hook payloads name only the working directory,
 * but an agent also edits submodules and neighbouring repositories, and must release those claims too.
 *
 * @module
 */
import { appendFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { sessionOf } from "./messages.ts";
import { hasHadDaemon, readOptional } from "./repository.ts";

function fileOf(agent: string): string {
  return join(tmpdir(), `distrilock-${encodeURIComponent(sessionOf(agent))}`);
}

export function visited(agent: string): string[] {
  return readOptional(fileOf(agent)).split("\0").filter((path) => path && hasHadDaemon(path));
}

export function recordVisit(agent: string, repository: string): void {
  if (!visited(agent).includes(repository)) appendFileSync(fileOf(agent), `${repository}\0`, { mode: 0o600 });
}

export function forgetVisits(agent: string): void {
  rmSync(fileOf(agent), { force: true });
}
