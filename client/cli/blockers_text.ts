/**
 * Formats the server's summary of who is in the way [P-209]. Pure.
 *
 * @module
 */
import type { Blocker, ServerStatus } from "../protocol/messages.ts";
import { clientText } from "../protocol/text.ts";
import { age, describeCycle, quoteNames } from "./output.ts";

/** Returns a line for each blocker, and then the cycles. */
export function blockersText({ blockers = [], blockerCount = 0 }: ServerStatus, nowMs: number): string {
  const lines = blockers.map((blocker) => {
    const { waitingCount, refusedCount, since } = blocker;
    const counts = `${waitingCount} waiting and ${refusedCount} turned away in ${age(nowMs - since)}`;
    return `Blocked: ${obstacleText(blocker)}. Requests: ${counts}.\n`;
  });
  if (blockerCount > blockers.length) lines.push(`And ${blockerCount - blockers.length} more blockers.\n`);
  const cycles = blockers.flatMap(({ cycle = [] }) =>
    cycle.length > 0 ? describeCycle(cycle.map((party) => ({ name: party.name, party }))) : []
  );
  return [...lines, ...cycles].join("");
}

function obstacleText({ cause, names, holder, slots, limit, limitedBy, requests }: Blocker): string {
  const what = quoteNames(names.length > 0 ? names : [...new Set(requests.map(({ name }) => name))]);
  const who = holder && clientText(holder.client, `session ${holder.session}`);
  if (limit === 0) return `${what} is paused by ${limitedBy}`;
  if (limit !== undefined) return `${what} is limited to ${limit} by ${limitedBy}`;
  switch (cause) {
    case "holder":
      return `${who} holds ${what}`;
    case "slots":
      return `${what} has too few free slots${slots === undefined ? "" : ` of ${slots}`}`;
    case "minimum-hold":
      return `${what} is in a minimum hold`;
    case "reservation":
      return `${what} is reserved for ${who}, after a recovery or restore`;
    case "pause":
      return "grants are paused";
    case "external":
      return `another process holds ${what}`;
    case "cycle":
      return `a cycle holds up ${what}`;
    default: // A newer server may have other causes.
      return `a lock that is not shown holds up ${what}`;
  }
}
