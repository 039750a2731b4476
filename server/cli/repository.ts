/**
 * Maps repository paths to lock names, locates the lock directory and identifies the calling agent. Shared by
 * `mcp.ts`, which creates claims, and `guard.ts`, which checks them.
 *
 * By default, locks live in `.git/distrilock`, which is untracked and shared by all worktrees. The path
 * `src/db` maps to the path lock `repository/src/db`, and the resource name `42` to `repository:42`. The
 * prefix is constant because a repository may be mounted under different names. A server may be shared by
 * several repositories, so there the prefix is the repository's name: `shop/src/db`.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { hostname } from "node:os";
import { basename, dirname, isAbsolute, join, relative, resolve } from "node:path";
import type { Client } from "../../client/client.ts";
import { commandLineOf, type ProcessInfo, readProcess } from "../../client/cli/child.ts";
import { type OptionSpec, type ParsedArgs, UsageError } from "../../client/cli/command.ts";
import { type ClientOptions, connectTo, readServers } from "../../client/cli/session.ts";
import type { NameReport, Party } from "../../client/protocol/messages.ts";
import { lockNameFault } from "../../client/protocol/names.ts";
import { replaceInvalidCharacters } from "../../client/protocol/text.ts";
import { openDirectory } from "../embedded.ts";
import { isRelated, isSubtreeName } from "../lock/paths.ts";
import { HASHED_NAME, lockNameOf as lockOfFile, PRIVATE_DIRECTORY } from "../store/directory/lock_files.ts";
import { parseHolderNote } from "../store/directory/notes.ts";

/** Options shared by `mcp` and `guard`. */
export const REPOSITORY_OPTIONS: readonly OptionSpec[] = [
  {
    name: "directory",
    value: "PATH",
    isPath: true,
    help: "Lock directory to use without a server (default .git/distrilock)",
  },
  {
    name: "repository",
    value: "NAME",
    help:
      `Prefix for lock names (default "repository", or the repository's directory name with --server or --directory)`,
  },
];

export interface Repository {
  /** The worktree root, as an absolute path with symlinks resolved. */
  readonly root: string;
  /** The prefix of the repository's lock names. */
  readonly name: string;
  /** The lock directory, used when there is no server. */
  readonly directory: string;
}

/** Finds the repository containing the working directory, or falls back to the directory itself. */
export function findRepository(args: ParsedArgs): Repository {
  if (Deno.build.os === "windows") {
    throw new UsageError('The "mcp" and "guard" commands are not supported on Windows. Run them in WSL.');
  }
  const here = Deno.realPathSync(".");
  return repositoryAt(args, rootsAbove(here)[0] ?? here);
}

/** Finds all repositories containing a path, innermost first. Any of them may have a claim on the path. */
export function repositoriesOf(args: ParsedArgs, path: string): Repository[] {
  const here = findRepository(args);
  const absolute = absolutePath(Deno.cwd(), path);
  // Also search from the parent: a symlink that points outside its repository is claimed by its own path.
  const roots = new Set([absolute, dirname(absolute)].flatMap((each) => rootsAbove(resolveSymlinks(each))));
  if (targetIn(here, absolute)) roots.add(here.root);
  return [...roots].map((root) => {
    const isInner = root.startsWith(`${here.root}/`) && exists(join(here.root, ".git"));
    return repositoryAt(args, root, { isSubmodule: isInner && !isTreeOf(here, root) });
  });
}

/** Returns the repository's innermost worktree containing `path`, which may be a sibling or nested one. */
export function treeOf(repository: Repository, path: string): Repository {
  const absolute = absolutePath(repository.root, path);
  const trees = [absolute, dirname(absolute)].flatMap((each) => rootsAbove(resolveSymlinks(each)));
  return { ...repository, root: trees.find((tree) => isTreeOf(repository, tree)) ?? repository.root };
}

function isTreeOf({ root }: Repository, tree: string): boolean {
  const gitOf = (top: string) => resolveSymlinks(sharedGitDirectory(top));
  return exists(join(root, ".git")) && gitOf(tree) === gitOf(root);
}

/** Returns the worktree roots among `path` and its ancestors, innermost first. */
function rootsAbove(path: string): string[] {
  const above = path === dirname(path) ? [] : rootsAbove(dirname(path));
  return exists(join(path, ".git")) ? [path, ...above] : above;
}

/** Describes the repository at `root`. Submodules ignore `--repository`, which names the superproject. */
function repositoryAt(args: ParsedArgs, root: string, { isSubmodule = false } = {}): Repository {
  const isRepository = exists(join(root, ".git"));
  const git = isRepository ? sharedGitDirectory(root) : join(root, ".git");
  const isShared = args.text("server") !== undefined || args.text("directory") !== undefined;
  // The git directories `shop/.git`, `shop/.bare` and `shop.git` all yield the name `shop`.
  const own = basename(git).startsWith(".") ? basename(dirname(git)) : basename(git, ".git");
  const given = isSubmodule ? undefined : args.text("repository");
  const name = given ?? (isShared ? own || "root" : "repository");
  return {
    root,
    name,
    // Resolve lazily, because the agent may run `git init` before its first claim.
    get directory() {
      return resolve(args.text("directory") ?? directoryOf(git));
    },
  };
}

/** The lock directory of a project that is not a git repository yet. */
const FALLBACK_DIRECTORY = ".distrilock";

/** Returns the lock directory for a git directory. A `.distrilock` that predates `git init` stays in use. */
function directoryOf(git: string): string {
  const [inside, beside] = [join(git, "distrilock"), join(dirname(git), FALLBACK_DIRECTORY)];
  const isOlder = basename(git) === ".git" && !exists(inside) && existsSync(join(beside, PRIVATE_DIRECTORY));
  return isOlder || !exists(git) ? beside : inside;
}

/** Returns the git directory that all working trees of a repository share (gitrepository-layout(5)). */
function sharedGitDirectory(root: string): string {
  const git = join(root, ".git");
  if (Deno.statSync(git).isDirectory) return git;
  const own = resolve(root, Deno.readTextFileSync(git).replace(/^gitdir: /, "").trim());
  const common = join(own, "commondir");
  return exists(common) ? resolve(own, Deno.readTextFileSync(common).trim()) : own;
}

export function exists(path: string): boolean {
  try {
    Deno.statSync(path);
    return true;
  } catch (error) {
    if (isMissing(error)) return false;
    throw error;
  }
}

function isMissing(error: unknown): boolean {
  const { NotFound, NotADirectory, FilesystemLoop } = Deno.errors;
  return [NotFound, NotADirectory, FilesystemLoop].some((kind) => error instanceof kind) ||
    (error as { code?: string }).code === "ENAMETOOLONG";
}

/**
 * Returns the lock name for a path, resolved against `from`. If the name would be too long, uses the nearest
 * ancestor directory that fits.
 *
 * @throws {UsageError} for a path outside the repository.
 */
export function lockOfPath(repository: Repository, path: string, from: string = Deno.cwd()): string {
  const { root, name } = repository;
  const target = targetIn(repository, absolutePath(from, path));
  if (target === undefined) throw new UsageError(`Path "${path}" is outside the repository ${root}.`);
  for (let inside = relative(root, target) || "."; inside !== "."; inside = dirname(inside)) {
    const lock = printable(`${name}/${inside}`);
    if (lockNameFault(lock) === undefined) return lock;
  }
  return printable(name);
}

/** Replaces control characters. Files whose names differ only in those share a claim, which is safe. */
function printable(text: string): string {
  return replaceInvalidCharacters(text, () => "\ufffd");
}

/**
 * Resolves symlinks in an absolute path. A symlink that points outside the worktree resolves to itself.
 * Returns undefined for any other path outside the worktree.
 */
function targetIn({ root }: Repository, path: string): string | undefined {
  const itself = join(resolveSymlinks(dirname(path)), basename(path));
  return [resolveSymlinks(path), itself].find((target) => `${target}/`.startsWith(`${root}/`));
}

/** The kernel's limit on symlinks followed per path. See path_resolution(7). */
const LINKS_MAX = 40;

/**
 * Makes a path absolute, resolving `symlink/..` to the parent of the link's target as the kernel does.
 * Symlinks after the last `..` are left unresolved.
 */
export function absolutePath(from: string, path: string): string {
  const parts = (isAbsolute(path) ? path : `${from}/${path}`).split("/");
  const ups = parts.lastIndexOf("..") + 1;
  return resolve(ups > 0 ? resolveSymlinks(parts.splice(0, ups).join("/")) : "/", `./${parts.join("/")}`);
}

/** Like realpath(3), but allows missing targets, since writing through a dangling symlink creates one. */
function resolveSymlinks(path: string): string {
  const parts = path.split("/").reverse();
  let real = isAbsolute(path) ? "/" : Deno.cwd();
  for (let links = 0; parts.length > 0;) {
    const next = join(real, parts.pop()!);
    const target = links < LINKS_MAX ? targetOf(next) : undefined;
    if (target === undefined) real = next;
    else {
      links++;
      parts.push(...target.split("/").reverse());
      if (isAbsolute(target)) real = "/";
    }
  }
  return real;
}

/** Returns a symlink's target, or undefined if `path` is not a symlink. */
function targetOf(path: string): string | undefined {
  try {
    return Deno.lstatSync(path).isSymlink ? Deno.readLinkSync(path) : undefined;
  } catch (error) {
    if (isMissing(error)) return undefined;
    if (!(error instanceof Deno.errors.InvalidData)) throw error;
  }
  // The target is not valid UTF-8, so let the system resolve the link.
  try {
    return Deno.realPathSync(path);
  } catch (error) {
    if (isMissing(error) || error instanceof Deno.errors.InvalidData) return undefined;
    throw error;
  }
}

/** Returns the lock name for a resource other than a file, such as a ticket or a port. */
export function lockOfName({ name }: Repository, what: string): string {
  return printable(`${name}:${what}`);
}

/** Lists the locks that have a lock file. Without a server, this is the only way to find all claims. */
export async function locksWithFiles({ directory }: Repository): Promise<string[]> {
  const files = await Array.fromAsync(Deno.readDir(directory)).catch((error) => {
    // An unreadable directory is only possible here with --server, in which case the server lists the claims.
    if (isMissing(error) || error instanceof Deno.errors.PermissionDenied) return [];
    throw error;
  });
  const locks = await Promise.all(
    files.map(({ name }) => HASHED_NAME.test(name) ? lockInFile(join(directory, name)) : lockOfFile(name)),
  );
  return locks.filter((lock) => lock !== undefined).filter((lock) => !isSubtreeName(lock));
}

/** Reads the locked path from a lock file's holder note, polling briefly if the note is not written yet. */
async function lockInFile(file: string): Promise<string | undefined> {
  for (let remainingMs = HOLDER_NOTE_TIMEOUT_MS;; remainingMs -= POLL_MS) {
    try {
      const path = parseHolderNote(Deno.readFileSync(file))?.path;
      const ageMs = Date.now() - Number(Deno.statSync(file).mtime);
      if (path !== undefined || remainingMs <= 0 || ageMs > HOLDER_NOTE_TIMEOUT_MS) return path;
    } catch (error) {
      if (isMissing(error) || error instanceof Deno.errors.PermissionDenied) return undefined;
      throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** Converts a lock name back to a path or resource name for display, replacing control characters. */
export function describeLock({ name }: Repository, lock: string): string {
  if (lock === printable(name)) return "the whole repository";
  const isOwn = lock.startsWith(printable(`${name}/`)) || lock.startsWith(printable(`${name}:`));
  return printable(isOwn ? lock.slice(name.length + 1) : lock);
}

/**
 * Connects to `--server`, or else opens the repository's lock directory in embedded mode.
 *
 * @throws {UsageError} if the directory is unusable, for example because another user owns it.
 */
export async function openClaims(
  args: ParsedArgs,
  { directory }: Repository,
  options: ClientOptions & { readonly name: string },
): Promise<Client> {
  // Ignore DISTRILOCK_SERVER: all agents must use the same store, and `distrilock lock` sets the variable for
  // its children.
  if (args.text("server") !== undefined) return await connectTo(readServers(args), options);
  // Other systems have only the standalone store, where the first agent would shut out all others.
  if (Deno.build.os !== "linux") {
    throw new UsageError(
      'Claims without a server require Linux. Run "distrilock serve", and pass --server distrilock://127.0.0.1.',
    );
  }
  try {
    if (
      args.text("directory") === undefined && basename(directory) === FALLBACK_DIRECTORY && !exists(directory)
    ) {
      // The .gitignore keeps `git stash -u` and `git clean` from deleting lock files after a later `git
      // init`.
      Deno.mkdirSync(directory, { recursive: true, mode: 0o700 });
      Deno.writeTextFileSync(join(directory, ".gitignore"), "*\n");
    }
    return await openDirectory(directory, { name: options.name, host: hostname() });
  } catch (cause) {
    throw new UsageError((cause as Error).message, { cause });
  }
}

/** How long after a grant the holder note may take to become visible to other processes. */
const HOLDER_NOTE_TIMEOUT_MS = 400;
const POLL_MS = 50;

/** Who holds a lock. */
export interface Holders {
  readonly report: NameReport;
  readonly holders: readonly Party[];
  /** Whether an unidentified process holds the lock. */
  readonly isUnknown: boolean;
}

/** Returns a lock's holders, polling briefly if another process has not written its holder note yet. */
export async function holdersOf(client: Client, lock: string): Promise<Holders> {
  for (let remainingMs = HOLDER_NOTE_TIMEOUT_MS;; remainingMs -= POLL_MS) {
    const report = await client.who(lock);
    const { held, outside, outsideHolder } = report;
    const holders = [...held, ...(outsideHolder ? [outsideHolder] : [])];
    const isUnknown = outside !== null && outsideHolder === undefined;
    if (!isUnknown || remainingMs <= 0) return { report, holders, isUnknown };
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/**
 * Like {@link holdersOf}, but includes the holders of ancestor and descendant paths.
 *
 * For other processes, `who` reports only one holder per directory, which may be stale or hide others. Each
 * related path is therefore queried separately.
 */
export async function holdersAround(client: Client, repository: Repository, lock: string): Promise<Holders> {
  const own = await holdersOf(client, lock);
  const { paths = [] } = own.report;
  const here = paths.filter(({ daemon }) => daemon === undefined);
  const names = new Set((await locksWithFiles(repository)).filter((name) => isRelated(name, lock)));
  for (const { daemon, path } of paths) if (daemon !== undefined && path !== undefined) names.add(path);
  const found = await Promise.all([...names].sort().map((name) => holdersOf(client, name)));
  const elsewhere = found.flatMap(({ holders }) => holders).filter(({ path }) => path !== undefined);
  return { ...own, holders: [...own.holders, ...here, ...elsewhere] };
}

/** Shells, package runners and init processes, which are skipped when looking for the agent. */
const LAUNCHER = /^(?:sh|bash|dash|zsh|env|npm .*|npx.*|systemd|init|tini|dumb-init|docker-init|catatonit)$/;

/**
 * Returns the lock owner id of the agent, which is the nearest ancestor process that is not a launcher. The
 * id is stored as the owner because labels are dropped from oversized holder notes.
 */
export function agentOwner(): string {
  const above = ancestors();
  const agent = above.find((row) => !LAUNCHER.test(row.program) && !startsDeno(row)) ?? above[0];
  return agent ? idOf(agent) : `agent ${Deno.ppid}`;
}

/** Whether a process is the Node launcher of the npm package `distrilock` or `deno`. */
function startsDeno({ pid }: ProcessInfo): boolean {
  const [program = "", script = ""] = commandLineOf(pid);
  return basename(program) === "node" && /\/(?:deno|distrilock(?:\.js)?)$|\bdeno\/bin\.cjs$/.test(script);
}

/** Whether a claim belongs to an agent that is an ancestor of this process. */
export function isOwn({ client, owner }: Party): boolean {
  if (client?.host !== undefined && client.host !== hostname()) return false;
  return ancestors().some((process) => owner === idOf(process));
}

/** Includes the start time because pids are not unique across containers on one host. */
function idOf({ pid, startedAt }: ProcessInfo): string {
  return `agent ${pid}.${startedAt}`;
}

/** Lists this process's ancestors, starting with its parent. */
function ancestors(): readonly ProcessInfo[] {
  const found = [];
  for (let row = readProcess("self"); row && row.parent > 0;) {
    row = readProcess(String(row.parent));
    if (row) found.push(row);
  }
  return found;
}
