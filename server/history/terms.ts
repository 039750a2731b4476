/**
 * The recent terms of a store. They are journaled, so the active daemon knows whose history is missing, and
 * why a term has ended.
 *
 * @module
 */
import type { ServerPeriod } from "../../client/protocol/messages.ts";

export const TERMS_MAX = 100;

/** The start of a period in which a daemon was active. Before journal format 6 it has no optional field. */
export interface TermStart extends Pick<ServerPeriod, "server" | "from"> {
  /** The id of the daemon's process. */
  readonly daemon?: string | undefined;
  /** PostgreSQL's timeline, which each promotion changes. */
  readonly timeline?: number | undefined;
}

/** Journals the start of a term, also if the daemon keeps no history. */
export function recordTerm(terms: Map<string, TermStart>, start: TermStart): void {
  terms.set(String(start.from), start);
  for (const key of [...terms.keys()].slice(0, -TERMS_MAX)) terms.delete(key);
}

/** Adds the cause to a period that has ended abruptly, if that was the store and not the server [P-215]. */
export function withCause(period: ServerPeriod, terms: readonly TermStart[]): ServerPeriod {
  const index = terms.findIndex(({ from }) => from === period.from);
  const [term, next] = [terms[index], terms[index + 1]];
  if (period.state !== "crashed" || !term || !next) return period;
  const isNewPrimary = term.timeline !== undefined && term.timeline !== (next.timeline ?? term.timeline);
  if (isNewPrimary) return { ...period, cause: "failover" };
  const hasKeptRunning = term.daemon !== undefined && term.daemon === next.daemon;
  return hasKeptRunning ? { ...period, cause: "outage" } : period;
}

/** Explains the gap after a period that has ended abruptly. */
export function interruptionText({ server, cause }: ServerPeriod): string {
  switch (cause) {
    case "failover":
      return `The database failed over, so the last entries of server ${server} may be missing.`;
    case "outage":
      return `Server ${server} lost contact with its store, so its last entries may be missing.`;
    case undefined:
      return `Server ${server} crashed or was replaced, so its last entries may be missing.`;
  }
}
