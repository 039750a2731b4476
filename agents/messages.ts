/**
 * The private protocol of a repository's claims daemon: one JSON request and one response per connection.
 *
 * @module
 */

/** A file or directory to claim, or a named resource such as `ticket/42`. */
export interface Target {
  readonly kind: "path" | "name";
  /** The resource name, or a path with `/` separators relative to the worktree. The root is `.`. */
  readonly name: string;
  /** The symlink through which the path was reached, if any. */
  readonly link?: string;
  readonly worktree: string;
  readonly branch: string;
}

/** A claim that is held or waited for. */
export interface Claim extends Target {
  /** See {@link agentId}. */
  readonly agent: string;
  readonly access: "write" | "read";
  readonly reason: string;
  /** Made with the `claim` tool. Unlike the claim that an edit makes, it outlasts the agent's turn. */
  readonly isExplicit?: boolean;
  /** Unix milliseconds. */
  readonly since: number;
}

export interface ListedClaim extends Claim {
  readonly state: "held" | "waiting";
}

/** The agent on whose behalf a request is sent. */
export interface Caller {
  readonly agent: string;
  /** The sending process: a short-lived hook, or an MCP server that lives as long as the agent. */
  readonly pid: number;
  readonly via: "hook" | "mcp";
  /** Set if the sender cannot show notices to the model, so that they are kept for a later request. */
  readonly keepsNotices?: boolean;
}

export interface ClaimRequest {
  readonly op: "claim";
  readonly caller: Caller;
  readonly targets: readonly Target[];
  readonly access: Claim["access"];
  readonly reason: string;
  readonly isExplicit: boolean;
  /** Identifies a wait. Repeating the request keeps its place in the queue. */
  readonly ticket?: string | undefined;
}

/** What a shell command would overwrite or delete. */
export interface Change {
  /** Absolute paths of files and directories. */
  readonly paths: readonly string[];
  /** Set for git commands that stay within one worktree, and skip other worktrees nested in it. */
  readonly worktree?: string;
}

/** The points in an agent's session that its hooks report. `touch` only shows that the agent is active. */
export type SessionEvent = "begin" | "touch" | "stop" | "interrupt" | "end";

export type Request =
  | ClaimRequest
  | { readonly op: "withdraw"; readonly caller: Caller; readonly ticket: string }
  /** Without targets, releases all of the caller's claims. */
  | { readonly op: "release"; readonly caller: Caller; readonly targets?: readonly Target[] | undefined }
  | { readonly op: SessionEvent; readonly caller: Caller }
  | { readonly op: "change"; readonly caller: Caller; readonly change: Change }
  | { readonly op: "list"; readonly caller?: Caller }
  | { readonly op: "break"; readonly targets: readonly Target[] }
  | { readonly op: "commit"; readonly pid: number; readonly targets: readonly Target[] };

export interface Response {
  readonly refusal?: "busy" | "deadlock";
  /** The conflicting claims after a refusal. Otherwise the claims that were added, removed or listed. */
  readonly claims: readonly ListedClaim[];
  readonly notices: readonly string[];
}

/** Returns `TOOL:SESSION`, or `TOOL:SESSION/SUBAGENT`. */
export function agentId(tool: string, session: string, subagent = ""): string {
  const safe = (part: string) => part.replace(/[^\w.-]/g, "_").slice(-80);
  return `${safe(tool)}:${safe(session)}${subagent && `/${safe(subagent)}`}`;
}

/** Returns the id of the main agent of a subagent's session. A main agent's id is returned unchanged. */
export function sessionOf(agent: string): string {
  return agent.split("/")[0]!;
}
