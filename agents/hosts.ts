/**
 * Tracks the process that hosts each session, so that a crashed agent's claims are released at once.
 *
 * Hook payloads have no pid, and hooks run under shells and package runners that exit with the hook. The host
 * is therefore the nearest common ancestor of two different processes that acted for the session. Where
 * ancestors are unknown (Windows), only the session's MCP server is watched.
 *
 * @module
 */
import process from "node:process";
import { readProcess } from "../client/cli/child.ts";
import { type Caller, sessionOf } from "./messages.ts";

interface Processes {
  /** The first caller and its ancestors. */
  readonly first: readonly number[];
  host?: number | undefined;
  mcp?: number;
}

export type SavedHosts = readonly (readonly [session: string, Processes])[];

export class Hosts {
  readonly #sessions: Map<string, Processes>;

  constructor(saved?: SavedHosts) {
    this.#sessions = new Map(saved);
  }

  toJSON(): SavedHosts {
    return [...this.#sessions];
  }

  /** Records a process that acts for a session. The second such process reveals the session's host. */
  observe({ agent, pid, via }: Caller): void {
    // A caller in a sandbox may have its own pid namespace.
    if (!isAlive(pid)) return;
    const known = this.#sessions.get(sessionOf(agent)) ?? { first: lineage(pid) };
    this.#sessions.set(sessionOf(agent), known);
    if (known.first[0] !== pid) known.host ??= lineage(pid).find((each) => known.first.includes(each));
    if (via === "mcp") known.mcp = pid;
  }

  /** Forgets and returns the sessions whose process has exited, or that are no longer in use. */
  reap(isInUse: (session: string) => boolean): string[] {
    const ended: string[] = [];
    for (const [session, { host, mcp }] of this.#sessions) {
      const isRunning = [host, mcp].every((pid) => pid === undefined || isAlive(pid));
      if (isRunning && isInUse(session)) continue;
      this.#sessions.delete(session);
      ended.push(session);
    }
    return ended;
  }

  /** Forgets a session's processes unless its host is still the caller's, since a session can be resumed. */
  beginTurn({ agent, pid }: Caller): void {
    const host = this.#sessions.get(agent)?.host;
    if (host === undefined || !lineage(pid).includes(host)) this.#sessions.delete(agent);
  }

  /** Returns the sessions whose host is an ancestor of a process. */
  above(pid: number): string[] {
    const ancestors = lineage(pid);
    return [...this.#sessions].filter(([, { host = 0 }]) => ancestors.includes(host)).map(([id]) => id);
  }
}

/** Lists a process and its ancestors, nearest first. */
function lineage(pid: number): number[] {
  const parent = process.platform === "win32" ? 0 : readProcess(String(pid))?.parent ?? 0;
  return [pid, ...(parent > 1 ? lineage(parent) : [])];
}

function isAlive(pid: number): boolean {
  try {
    return process.kill(pid, 0);
  } catch (error) {
    return (error as NodeJS.ErrnoException).code !== "ESRCH";
  }
}
