/**
 * Describes claims for models and people. Output is bounded, so that it cannot flood a model's context.
 *
 * @module
 */
import type { ListedClaim, Target } from "./messages.ts";

const NAMES_MAX = 8;
const LINES_MAX = 30;

/** Abbreviates the hexadecimal ids in an agent id. Keeps their ends, since a UUIDv7 starts with the time. */
export function agentName(agent: string): string {
  return agent.replace(/(?<=[:/])[\da-f-]{8,}([\da-f]{8})/g, "$1");
}

/** Replaces line breaks and control characters, and truncates to `bytesMax` bytes of UTF-8. */
export function asLine(text: string, bytesMax = 256): string {
  const line = text.toWellFormed().replace(/[\p{Cc}\p{Bidi_Control}]+/gu, " ");
  return line.slice(0, new TextEncoder().encodeInto(line, new Uint8Array(bytesMax)).read);
}

export function namesText(targets: readonly Target[]): string {
  const names = [...new Set(targets.map(({ name }) => name === "." ? "the whole repository" : name))];
  const more = names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "";
  return names.slice(0, NAMES_MAX).map((name) => asLine(name)).join(", ") + more;
}

/** Returns one line for each agent and task. `reader` is the agent to address as "you". */
export function claimsText(claims: readonly ListedClaim[], reader?: string): string {
  const groups = groupBy(claims, (claim) => holderText(claim, reader));
  const lines = [...groups].map(([holder, group]) => {
    const seconds = Math.max(0, Math.round((Date.now() - group[0].since) / 1_000));
    const age = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
    return `${namesText(group)}: ${holder} for ${age}`;
  });
  if (lines.length > LINES_MAX) lines.splice(LINES_MAX, Infinity, `and ${lines.length - LINES_MAX} more`);
  return lines.join("\n");
}

function holderText(
  { state, access, agent, branch, worktree, reason }: ListedClaim,
  reader?: string,
): string {
  const parts = [state === "held" ? "claimed" : "awaited"];
  if (access === "read") parts.push("for reading");
  parts.push(`by ${agent === reader ? "you" : agentName(agent)}`);
  if (branch) parts.push(`on branch ${branch} in ${worktree}`);
  if (reason) parts.push(`(${reason})`);
  return parts.join(" ");
}

/** Like `Map.groupBy`, which Node 20 lacks. */
export function groupBy<T>(items: readonly T[], keyOf: (item: T) => string): Map<string, [T, ...T[]]> {
  const groups = new Map<string, [T, ...T[]]>();
  for (const item of items) {
    const key = keyOf(item);
    const group = groups.get(key);
    if (group) group.push(item);
    else groups.set(key, [item]);
  }
  return groups;
}
