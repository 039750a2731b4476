/**
 * Finds the files that the git, `rm` and `mv` commands of a shell script would overwrite or delete. This
 * guards against accidents, so an argument that is known only when the script runs is ignored.
 *
 * @module
 */
import { spawnSync } from "node:child_process";
import { existsSync, lstatSync, statSync } from "node:fs";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import type { Change } from "./messages.ts";
import { absolute, locate, type LocatedTarget, resolveEntry } from "./repository.ts";
import { commandsOf, isKnown, type ShellCommand } from "./shell.ts";

export interface CommandChange extends Change {
  /** The command line, for messages. */
  readonly command: string;
}

/** Returns one change for each command that would overwrite or delete files. The script starts in `cwd`. */
export function changesOf(script: string, cwd: string): CommandChange[] {
  return commandsOf(script, cwd).flatMap((command) => {
    const change = changeOf(command);
    if (!change || change.paths.length === 0) return [];
    const argv = [command.program, ...command.args].map((word) => isKnown(word) ? word : "…");
    return { ...change, command: argv.join(" ") };
  });
}

function changeOf({ program, args, directory }: ShellCommand): Change | undefined {
  switch (program) {
    case "rm":
      return { paths: removedPaths(args, directory) };
    case "mv":
      return { paths: movedPaths(args, directory) };
    case "git":
      return gitChange(args, directory);
    default:
      return undefined;
  }
}

/** The options and operands of a command. Options keep their dashes, as in `-f` or `--force`. */
class Arguments {
  readonly operands: string[] = [];
  /** The operands after `--`. */
  readonly separated: string[] = [];
  readonly #options = new Map<string, string>();

  /** `withValue` lists the options that consume the next argument. */
  constructor(args: readonly string[], withValue: readonly string[] = []) {
    const options = Object.fromEntries(
      withValue.map((option) => [option.replace(/^-+/, ""), { type: "string" as const }]),
    );
    let isSeparated = false;
    for (const token of parseArgs({ args: [...args], options, strict: false, tokens: true }).tokens) {
      if (token.kind === "option") this.#options.set(token.rawName, token.value ?? "");
      else if (token.kind === "option-terminator") isSeparated = true;
      else {
        this.operands.push(token.value);
        if (isSeparated) this.separated.push(token.value);
      }
    }
  }

  has(...options: readonly string[]): boolean {
    return options.some((option) => this.#options.has(option));
  }

  value(option: string): string | undefined {
    return this.#options.get(option);
  }
}

/** Converts the known operands to absolute paths. */
function pathsOf(operands: readonly string[], directory: string): string[] {
  return operands.filter((operand) => operand !== "")
    .map((operand) => absolute(directory, operand))
    .filter(isKnown)
    .map(resolveEntry);
}

function removedPaths(argv: readonly string[], directory: string): string[] {
  const args = new Arguments(argv);
  const paths = pathsOf(args.operands, directory);
  if (args.has("-r", "-R", "--recursive")) return paths;
  return paths.filter((path) => !existsSync(path) || !lstatSync(path).isDirectory());
}

/** Returns the sources, and the destinations that they would replace. */
function movedPaths(argv: readonly string[], directory: string): string[] {
  const args = new Arguments(argv, ["-t", "--target-directory"]);
  const sources = [...args.operands];
  const target = args.value("-t") ?? args.value("--target-directory") ?? sources.pop() ?? "";
  const path = absolute(directory, target);
  const isDirectory = existsSync(path) && statSync(path).isDirectory();
  const destinations = isDirectory ? sources.map((source) => `${target}/${basename(source)}`) : [target];
  return pathsOf([...sources, ...destinations], directory);
}

/** The options of git's subcommands that consume the next argument. */
const GIT_OPTIONS_WITH_VALUE: ReadonlyMap<string, readonly string[]> = new Map([
  ["checkout", ["-b", "-B", "--orphan"]],
  ["clean", ["-e", "--exclude"]],
  ["restore", ["-s", "--source"]],
  ["stash", ["-m", "--message"]],
  ["switch", ["-c", "-C", "--create", "--force-create"]],
]);

/** The pathspec for the whole worktree. See gitglossary(7). */
const EVERYTHING = ":/";

function gitChange(argv: readonly string[], cwd: string): Change | undefined {
  const rest = [...argv];
  let directory = cwd;
  while (rest[0]?.startsWith("-")) {
    const option = rest.shift();
    if (option === "-C") directory = absolute(directory, rest.shift() ?? ".");
    if (option === "-c") rest.shift();
  }
  // A missing directory is typically a clone or worktree that the script itself creates.
  const location = isKnown(directory) && existsSync(directory) ? locate(directory, ".") : undefined;
  if (!location) return undefined;
  const subcommand = rest.shift() ?? "";
  const args = new Arguments(rest, GIT_OPTIONS_WITH_VALUE.get(subcommand));
  if (args.has("-h", "--help", "--dry-run")) return undefined;
  if (subcommand === "worktree") return { paths: removedWorktrees(args, directory) };
  if (subcommand === "mv") return args.has("-n") ? undefined : { paths: movedPaths(rest, directory) };
  const pathspecs = changedPathspecs(subcommand, args, directory, location).filter(isKnown);
  return { paths: matchingPaths(pathspecs, directory, location), worktree: location.worktree };
}

function changedPathspecs(
  subcommand: string,
  args: Arguments,
  directory: string,
  location: LocatedTarget,
): string[] {
  switch (subcommand) {
    case "checkout":
      return namesPaths(args, directory)
        ? pathsOfCheckout(args)
        : everythingIf(switchesBranch(args, location));
    case "switch":
      return everythingIf(switchesBranch(args, location));
    case "restore":
      return args.has("-S", "--staged") && !args.has("-W", "--worktree") ? [] : args.operands;
    case "rm":
      return args.has("-n", "--cached") ? [] : args.operands;
    case "clean":
      if (args.has("-n")) return [];
      return args.operands.length > 0 ? args.operands : ["."];
    case "stash":
      return stashedPathspecs(args, directory);
    case "reset":
      return everythingIf(args.has("--hard", "--merge", "--keep"));
    case "rebase":
      return [EVERYTHING];
    case "pull":
      return everythingIf(args.has("-r", "--rebase", "--autostash") && args.value("--rebase") !== "false");
    case "merge":
    case "cherry-pick":
    case "revert":
      return everythingIf(args.has("--abort", "--autostash"));
    default:
      return [];
  }
}

function everythingIf(condition: boolean): string[] {
  return condition ? [EVERYTHING] : [];
}

/** Whether `git checkout` restores files. A single operand is a branch if there is one, or else a path. */
function namesPaths({ operands, separated }: Arguments, directory: string): boolean {
  if (separated.length > 0 || operands.length > 1) return true;
  const [operand] = operands;
  if (operand === undefined || !isKnown(operand)) return false;
  const isCommit = gitOutput(directory, "rev-parse", "--verify", "--quiet", `${operand}^{commit}`) !== "";
  return !isCommit && gitOutput(directory, "ls-files", "--", operand) !== "";
}

function pathsOfCheckout({ operands, separated }: Arguments): string[] {
  return separated.length > 0 ? separated : operands;
}

/** Staying on the current commit, with or without creating a branch, changes no files unless it is forced. */
function switchesBranch(args: Arguments, { branch }: LocatedTarget): boolean {
  const [target = "HEAD"] = args.operands;
  return (target !== "HEAD" && target !== branch) || args.has("-f", "--force", "--discard-changes");
}

function stashedPathspecs({ operands, separated }: Arguments, directory: string): string[] {
  if (separated.length > 0) return separated;
  const [action = "push", ...pathspecs] = operands;
  if (action === "push" && pathspecs.length > 0) return pathspecs;
  if (action !== "pop" && action !== "apply") {
    return everythingIf(["push", "save", "branch"].includes(action));
  }
  if (!pathspecs.every(isKnown)) return [EVERYTHING];
  const options = ["-z", "--name-only", "--no-renames", "--include-untracked"];
  const names = gitOutput(directory, "stash", "show", ...options, ...pathspecs).split("\0").slice(0, -1);
  return names.map((name) => `:(top,literal)${name}`);
}

function removedWorktrees({ operands }: Arguments, directory: string): string[] {
  const [action, name] = operands;
  if ((action !== "remove" && action !== "move") || name === undefined) return [];
  // Git also accepts the last components of a worktree's path.
  const named = gitOutput(directory, "worktree", "list", "--porcelain").split("\n")
    .filter((line) => line.startsWith("worktree ") && line.endsWith(`/${name}`))
    .map((line) => line.slice("worktree ".length));
  return pathsOf(named.length === 1 ? named : [name], directory);
}

/** Converts pathspecs to absolute paths. Git itself evaluates wildcards and magic such as `:!path`. */
function matchingPaths(
  pathspecs: readonly string[],
  directory: string,
  { worktree }: LocatedTarget,
): string[] {
  if (pathspecs.length === 1 && pathspecs[0] === EVERYTHING) return [worktree];
  if (!pathspecs.some((pathspec) => /^:|[*?]/.test(pathspec))) return pathsOf(pathspecs, directory);
  const options = ["-z", "--full-name", "--cached", "--others", "--exclude-standard"];
  const names = gitOutput(directory, "ls-files", ...options, "--", ...pathspecs).split("\0").slice(0, -1);
  return names.map((name) => join(worktree, name));
}

/** Returns "" if git fails, in which case the agent's command will fail too. */
function gitOutput(directory: string, ...args: readonly string[]): string {
  // The script is not approved yet, so do not run a file system monitor that its repository configures.
  const argv = ["-C", directory, "-c", "core.fsmonitor=false", ...args];
  return spawnSync("git", argv, { encoding: "utf8", maxBuffer: Infinity }).stdout ?? "";
}
