/**
 * The CLI commands for coding agents and the people who run them.
 *
 * @module
 */
import { type Command, EXIT_CODES, type ParsedArgs, UsageError } from "../client/cli/command.ts";
import { age, OUTPUT_OPTION, printMessage, printResult, table } from "../client/cli/output.ts";
import { ClaimsError, send } from "./connect.ts";
import { entriesOf, git } from "./git.ts";
import { runHook, TOOLS } from "./hook.ts";
import type { ListedClaim, Request } from "./messages.ts";
import { locate, type LocatedTarget, withoutGlob } from "./repository.ts";
import { isSandboxed } from "./sandbox.ts";
import { SETTINGS_OPTIONS, usesServer } from "./settings.ts";
import { overlaps } from "./claims.ts";
import { agentName, asLine, claimsText, groupBy } from "./text.ts";

/** The exit code of `guard` for a conflict. */
const REFUSED = 2;

export const AGENT_COMMANDS: readonly Command[] = [
  {
    name: "agents",
    group: "agents",
    operands: "init|remove|hook [TOOL…]",
    summary: "Set up coding agents to claim the files that they edit",
    description:
      `"init" adds the MCP server and hooks to this repository's settings for each TOOL: claude, codex or gemini (default all). It prints its changes, preserves other settings, and is safe to repeat. "remove" undoes it.

"hook TOOL" is the command that the installed hooks run. It reads a hook payload from standard input.`,
    options: [
      { name: "pre-commit", help: "Install or remove git's pre-commit hook" },
      { name: "dry-run", help: "Print the changes without making them" },
      ...SETTINGS_OPTIONS,
    ],
    examples: [["distrilock agents init claude codex --pre-commit", "Set up two agents and git"]],
    run: reportingFailures(agents),
  },
  {
    name: "claims",
    group: "agents",
    operands: "[PATH…]",
    summary: "List or break the claims of coding agents",
    description:
      "Lists the holders and waiters in this repository, with their branches and worktrees. A PATH selects the claims on, above or below that path, and on the resource with that name.",
    options: [{ name: "break", help: "Release the selected claims and notify their agents" }, OUTPUT_OPTION],
    examples: [["distrilock claims --break src/db", "Take a directory away from a stuck agent"]],
    run: reportingFailures(claims),
  },
  {
    name: "mcp",
    group: "agents",
    operands: "",
    summary: "Run an MCP server that lets coding agents claim files",
    description:
      'Runs a Model Context Protocol server on standard input and output, with the tools claim, release and claims. "distrilock agents init" registers it with Claude Code, Codex and Gemini CLI.',
    options: [],
    examples: [["distrilock mcp", "The command to configure in other MCP clients"]],
    run: async () => await (await loadMcpServer()).serveAgent(),
  },
  {
    name: "guard",
    group: "agents",
    operands: "[PATH…]",
    summary: "Check files against claims before a commit",
    description:
      "Exits with 2 and names the holders if someone else has claimed a PATH. An agent may commit the files that its session has claimed. A person may commit the files claimed in the same worktree.",
    options: [{ name: "staged", help: "Check the files staged in git" }],
    examples: [["distrilock guard --staged", "In a pre-commit hook"]],
    run: reportingFailures(guard),
  },
];

/**
 * The specifier is computed because Deno prefetches the dependencies of literal imports, which would download
 * the MCP packages on the server's first start. `deno task compile` includes the module explicitly.
 */
async function loadMcpServer(): Promise<typeof import("./mcp.ts")> {
  return await import(new URL("./mcp.ts", import.meta.url).href);
}

/** Like {@link loadMcpServer}, for the module that needs the TOML parser. */
async function loadInit(): Promise<typeof import("./init.ts")> {
  return await import(new URL("./init.ts", import.meta.url).href);
}

/** Turns a failure of the claims daemon or the operating system into a message and an exit code. */
function reportingFailures(run: (args: ParsedArgs) => Promise<number | void>): Command["run"] {
  return (args) =>
    run(args).catch((error) => {
      if (!(error instanceof ClaimsError) && error.syscall === undefined) throw error;
      printMessage(error.message);
      return error.code === "EACCES" ? EXIT_CODES.denied : EXIT_CODES.unreachable;
    });
}

function locationOf(path: string): LocatedTarget {
  const location = locate(Deno.cwd(), withoutGlob(path));
  if (location) return location;
  throw new UsageError(`${path === "." ? "This directory" : `Path "${path}"`} is not in a git repository.`);
}

async function agents(args: ParsedArgs): Promise<void> {
  const [action, ...names] = args.operands;
  const tools = [...new Set(names)].map((name) => {
    const tool = TOOLS.find((tool) => tool === name);
    if (!tool) throw new UsageError(`Unknown tool "${name}": expected one of ${TOOLS.join(", ")}.`);
    return tool;
  });
  if (action === "init" || action === "remove") {
    return await (await loadInit()).configure(action, tools, locationOf("."), args);
  }
  if (tools.length !== 1) throw new UsageError(`"agents hook" requires one of ${TOOLS.join(", ")}.`);
  await runHook(tools[0]!);
}

/** Sends one request to the repository of each group of targets, and collects the claims in the responses. */
async function collect(
  locations: readonly LocatedTarget[],
  request: (targets: LocatedTarget[]) => Request,
): Promise<ListedClaim[]> {
  const groups = [...groupBy(locations, ({ repository }) => repository)];
  const responses = await Promise.all(groups.map(([repository, group]) => send(repository, request(group))));
  return responses.flatMap(({ claims }) => claims);
}

async function claims(args: ParsedArgs): Promise<number> {
  // An operand can be a path or the name of a resource.
  const selected = args.operands.flatMap((name): LocatedTarget[] => {
    const path = locationOf(name);
    return [path, { ...path, kind: "name", name }];
  });
  if (args.has("break")) {
    if (selected.length === 0) throw new UsageError('--break requires a PATH. Use "." for this directory.');
    const broken = await collect(selected, (targets) => ({ op: "break", targets }));
    await printResult(
      args,
      broken,
      () => broken.length > 0 ? `Broke:\n${claimsText(broken)}\n` : "No such claims.\n",
    );
    return broken.length > 0 ? EXIT_CODES.ok : EXIT_CODES.nothing;
  }
  const found = (await collect(selected.length > 0 ? selected : [locationOf(".")], () => ({ op: "list" })))
    .filter((claim) => selected.length === 0 || selected.some((location) => overlaps(location, claim)));
  const rows = found.map((claim) => ({
    PATH: asLine(claim.name),
    STATE: claim.state + (claim.access === "read" ? " (read)" : ""),
    AGENT: asLine(agentName(claim.agent)),
    BRANCH: claim.branch,
    WORKTREE: claim.worktree,
    AGE: age(Date.now() - claim.since),
    REASON: claim.reason,
  }));
  await printResult(
    args,
    found,
    (options) => rows[0] ? table(Object.keys(rows[0]), rows, options) : "Nothing is claimed.\n",
  );
  return EXIT_CODES.ok;
}

async function guard(args: ParsedArgs): Promise<number> {
  if (args.operands.length === 0 && !args.has("staged")) {
    throw new UsageError("No files to check. Pass a PATH or --staged.");
  }
  const locations = args.operands.map(locationOf);
  if (args.has("staged")) {
    const root = locationOf(".");
    const staged = await git(root.worktree, "diff", "--cached", "--name-only", "--no-renames", "-z");
    if (staged === undefined) {
      throw new ClaimsError('Cannot list the staged files: "git diff --cached" failed.');
    }
    for (const name of entriesOf(staged)) locations.push({ ...root, name });
  }
  const repositories = new Set(locations.map(({ repository }) => repository));
  if ([...repositories].some(isSandboxed)) return await guardInSandbox(locations);
  const conflicts = await collect(locations, (targets) => ({ op: "commit", pid: Deno.pid, targets }));
  if (conflicts.length === 0) return EXIT_CODES.ok;
  printMessage(`Another agent is working on these files. Leave them out, or wait.\n${claimsText(conflicts)}`);
  return REFUSED;
}

/**
 * Warns instead of refusing, because the committer may be the holder. Reads the saved claims, because the
 * daemon is usually unreachable, and a daemon started in the sandbox would conclude that all agents have
 * exited.
 */
async function guardInSandbox(locations: readonly LocatedTarget[]): Promise<number> {
  const { savedClaims } = await import("./service.ts");
  const groups = [...groupBy(locations, ({ repository }) => repository)];
  const claims = groups.flatMap(([repository, targets]) =>
    savedClaims(repository).filter((claim) => targets.some((target) => overlaps(target, claim)))
  );
  if (claims.length > 0) {
    throw new ClaimsError(
      "Cannot tell which agent is committing, because this command runs in a sandbox with its own process ids. " +
        `If these claims are not yours, take their files out of the commit.\n${claimsText(claims)}`,
    );
  }
  if (groups.some(([repository]) => usesServer(repository))) {
    throw new ClaimsError(
      "Cannot check the claims of other clones from a sandbox. To check them, commit outside the sandbox.",
    );
  }
  return EXIT_CODES.ok;
}
