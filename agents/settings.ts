/**
 * A repository's settings. `agents init` saves them beside the claims, so that all agents use the same ones.
 *
 * @module
 */
import { type OptionSpec, ParsedArgs, UsageError } from "../client/cli/command.ts";
import { readServers, resolveSetting, type Servers } from "../client/cli/session.ts";
import { lockNameFault } from "../client/protocol/names.ts";
import { git } from "./git.ts";
import { readOptional, stateFile } from "./repository.ts";

const IDLE_TIMEOUT_MS = 600_000;

export const SETTINGS_OPTIONS: readonly OptionSpec[] = [
  {
    name: "idle-timeout",
    value: "TIME",
    help: "Let others take over the claims of an agent that has been idle for this long (default 10m)",
  },
  { name: "server", value: "URL,…", help: "Share claims with other clones through these servers" },
  {
    name: "repository",
    value: "NAME",
    help: "Lock name prefix on the server (default: from the first commit)",
  },
  {
    name: "client-config",
    value: "PATH",
    isPath: true,
    help: "File with the access key and CA for --server",
  },
  { name: "access-key-file", value: "PATH", isPath: true, help: "File with the server's access key" },
  { name: "ca-file", value: "PATH", isPath: true, help: "CA certificates (PEM) to trust for the server" },
];

export interface Settings {
  readonly idleMs: number;
  readonly servers: Servers | undefined;
  readonly prefix: string;
}

/** Returns the settings given on a command line, as they are saved. */
export function settingsOf(args: ParsedArgs): Record<string, string> {
  return Object.fromEntries(
    SETTINGS_OPTIONS.flatMap(({ name, isPath }) =>
      args.texts(name).map((text) => [name, isPath ? resolveSetting(`--${name}`, text) : text])
    ),
  );
}

/**
 * Returns the default for `--repository`, which all clones agree on. Unlike a folder name or a remote's URL,
 * the first commit is the same everywhere. Returns undefined if this clone lacks that commit.
 */
export async function repositoryName(worktree: string): Promise<string | undefined> {
  const isShallow = await git(worktree, "rev-parse", "--is-shallow-repository");
  if (isShallow?.trim() !== "false") return undefined;
  const commit = await git(worktree, "rev-list", "--first-parent", "--max-parents=0", "HEAD");
  return commit && `git-${commit.slice(0, 12)}`;
}

export function usesServer(repository: string): boolean {
  return "server" in JSON.parse(readOptional(stateFile(repository, "settings.json")) || "{}");
}

/** @throws {UsageError} for an invalid setting. */
export function parseSettings(json: string): Settings {
  const flags = Object.entries(JSON.parse(json || "{}")).map(([name, value]) => `--${name}=${value}`);
  const args = new ParsedArgs(flags, { name: "agents", operands: "", options: SETTINGS_OPTIONS });
  const idleMs = args.duration("idle-timeout") ?? IDLE_TIMEOUT_MS;
  if (idleMs === 0) throw new UsageError("Invalid --idle-timeout 0: expected a positive duration.");
  const prefix = args.text("repository") ?? "";
  if (args.text("server") === undefined) return { idleMs, prefix, servers: undefined };
  if (prefix === "") {
    throw new UsageError(
      "Cannot identify the repository: this clone is shallow or has no commits. " +
        'Run "distrilock agents init" with the same --repository NAME in every clone.',
    );
  }
  if (lockNameFault(prefix)) {
    throw new UsageError(`Invalid --repository "${prefix}": ${lockNameFault(prefix)}.`);
  }
  return { idleMs, prefix, servers: readServers(args) };
}
