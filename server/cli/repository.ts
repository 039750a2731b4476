/**
 * Claims on the files of a repository: which lock stands for which path, where the locks are, and who asks.
 * `mcp.ts` makes claims, `guard.ts` checks them.
 *
 * The locks are in the repository's own `.git/distrilock`, which all its working trees share and git does not
 * track. That of `src/db` is the path lock `repository/src/db`, that of the ticket 42 is `repository:42`: the
 * repository may be mounted under other names elsewhere. On a server, which several repositories may use,
 * they begin with its name: `shop/src/db`.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { hostname } from "node:os";
import { basename, dirname, isAbsolute, join, relative, resolve } from "node:path";
import type { Client } from "../../client/client.ts";
import { type ProcessRow, readProcess } from "../../client/cli/child.ts";
import { type OptionSpec, UsageError, type Words } from "../../client/cli/command.ts";
import { type ClientOptions, connectTo, readServers } from "../../client/cli/session.ts";
import { LOCK_NAME_BYTES_MAX } from "../../client/protocol/limits.ts";
import type { NameReport, Party } from "../../client/protocol/messages.ts";
import { lockNameOf, textOf } from "../../client/protocol/names.ts";
import { openDirectory } from "../embedded.ts";
import { isBelow, isRelated } from "../lock/paths.ts";
import { HASHED_NAME, lockNameOf as lockOfFile, PRIVATE_DIRECTORY } from "../store/directory/lock_files.ts";
import { parseHolderNote } from "../store/directory/notes.ts";

/** Options of the commands that work with claims. */
export const REPOSITORY_OPTIONS: readonly OptionSpec[] = [
  {
    name: "directory",
    value: "PATH",
    isPath: true,
    help: "where the locks are without a daemon (.git/distrilock)",
  },
  {
    name: "repository",
    value: "NAME",
    help: "begins the names of its locks (repository; with --server or --directory the name of its folder)",
  },
];

/** A repository, as far as claims need it. */
export interface Repository {
  /** The top of the working tree, an absolute path without links. */
  readonly root: string;
  /** Begins the names of its locks. */
  readonly name: string;
  /** Where its locks are when there is no server. */
  readonly directory: string;
}

/** Finds the repository of the working directory. Outside of one, the directory itself stands for it. */
export function findRepository(words: Words): Repository {
  const here = Deno.realPathSync(".");
  return repositoryAt(words, rootsAbove(here)[0] ?? here);
}

/** Finds the repositories that a path is in, the nearest first: it may have been claimed in any of them. */
export function repositoriesOf(words: Words, path: string): Repository[] {
  const here = findRepository(words);
  const absolute = absolutePath(Deno.cwd(), path);
  // A link that leads out of its repository stands for itself there.
  const roots = new Set([absolute, dirname(absolute)].flatMap((each) => rootsAbove(withoutLinks(each))));
  if (targetIn(here, absolute)) roots.add(here.root);
  return [...roots].map((root) => {
    const isInner = root.startsWith(`${here.root}/`) && isThere(join(here.root, ".git"));
    return repositoryAt(words, root, { isSubmodule: isInner && !isTreeOf(here, root) });
  });
}

/** Returns the nearest working tree of a repository that has a path: it may be beside this one, or in it. */
export function treeOf(repository: Repository, path: string): Repository {
  const absolute = absolutePath(repository.root, path);
  const trees = [absolute, dirname(absolute)].flatMap((each) => rootsAbove(withoutLinks(each)));
  return { ...repository, root: trees.find((tree) => isTreeOf(repository, tree)) ?? repository.root };
}

function isTreeOf({ root }: Repository, tree: string): boolean {
  const gitOf = (top: string) => withoutLinks(sharedGitDirectory(top));
  return isThere(join(root, ".git")) && gitOf(tree) === gitOf(root);
}

/** Returns the directories at and above a path that are working trees, the nearest first. */
function rootsAbove(path: string): string[] {
  const above = path === dirname(path) ? [] : rootsAbove(dirname(path));
  return isThere(join(path, ".git")) ? [path, ...above] : above;
}

/** `isSubmodule`: `--repository` names the repository around it. */
function repositoryAt(words: Words, root: string, { isSubmodule = false } = {}): Repository {
  const isRepository = isThere(join(root, ".git"));
  const git = isRepository ? sharedGitDirectory(root) : join(root, ".git");
  const isShared = words.text("server") !== undefined || words.text("directory") !== undefined;
  // Of `shop/.git`, `shop/.bare` and `shop.git` all working trees are those of `shop`.
  const own = basename(git).startsWith(".") ? basename(dirname(git)) : basename(git, ".git");
  const given = isSubmodule ? undefined : words.text("repository");
  const name = given ?? (isShared ? own || "root" : "repository");
  return {
    root,
    name,
    // Not before it is used: an agent may run `git init` meanwhile.
    get directory() {
      return resolve(words.text("directory") ?? directoryOf(git));
    },
  };
}

/** The folder of claims where there is no repository yet. */
const BESIDE_GIT = ".distrilock";

/** Returns where the locks of a git directory are. Those that were there before it stay where they are. */
function directoryOf(git: string): string {
  const [inside, beside] = [join(git, "distrilock"), join(dirname(git), BESIDE_GIT)];
  const isOlder = basename(git) === ".git" && !isThere(inside) && existsSync(join(beside, PRIVATE_DIRECTORY));
  return isOlder || !isThere(git) ? beside : inside;
}

/** Returns the git directory that all working trees of a repository share (gitrepository-layout(5)). */
function sharedGitDirectory(root: string): string {
  const git = join(root, ".git");
  if (Deno.statSync(git).isDirectory) return git;
  const own = resolve(root, Deno.readTextFileSync(git).replace(/^gitdir: /, "").trim());
  const common = join(own, "commondir");
  return isThere(common) ? resolve(own, Deno.readTextFileSync(common).trim()) : own;
}

export function isThere(path: string): boolean {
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
 * Returns the lock of a path, which is relative to `from` unless it is absolute.
 *
 * That of a path that is too long for a lock is the lock of the directory above it.
 *
 * @throws {UsageError} for a path outside the repository.
 */
export function lockOfPath(repository: Repository, path: string, from: string = Deno.cwd()): string {
  const { root, name } = repository;
  const target = targetIn(repository, absolutePath(from, path));
  if (target === undefined) throw new UsageError(`Cannot use ${path}: it is outside of ${root}`);
  for (let inside = relative(root, target) || "."; inside !== "."; inside = dirname(inside)) {
    const lock = lockNameOf(`${name}/${inside}`);
    if (lock.length <= LOCK_NAME_BYTES_MAX) return lock;
  }
  return lockNameOf(name);
}

/** Returns what an absolute path stands for in the working tree. A link to the outside stands for itself. */
function targetIn({ root }: Repository, path: string): string | undefined {
  const itself = join(withoutLinks(dirname(path)), basename(path));
  return [withoutLinks(path), itself].find((target) => `${target}/`.startsWith(`${root}/`));
}

/** Most links that are followed in one path, as in path_resolution(7). */
const LINKS_MAX = 40;

/** Makes a path absolute as the kernel does: `..` after a link leads above its target. Its end stays. */
export function absolutePath(from: string, path: string): string {
  const parts = (isAbsolute(path) ? path : `${from}/${path}`).split("/");
  const ups = parts.lastIndexOf("..") + 1;
  return resolve(ups > 0 ? withoutLinks(parts.splice(0, ups).join("/")) : "/", `./${parts.join("/")}`);
}

/** Resolves the links in a path whose end may not exist yet: a write through a link creates its target. */
function withoutLinks(path: string): string {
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

/** Returns where a link leads; undefined for anything else. */
function targetOf(path: string): string | undefined {
  try {
    return Deno.lstatSync(path).isSymlink ? Deno.readLinkSync(path) : undefined;
  } catch (error) {
    if (isMissing(error)) return undefined;
    if (!(error instanceof Deno.errors.InvalidData)) throw error;
  }
  // Its target is not UTF-8, so only the kernel can follow it.
  try {
    return Deno.realPathSync(path);
  } catch (error) {
    if (isMissing(error) || error instanceof Deno.errors.InvalidData) return undefined;
    throw error;
  }
}

/** Returns the lock of something that is no file: a ticket, a port, a build output. */
export function lockOfName({ name }: Repository, what: string): string {
  return lockNameOf(`${name}:${what}`);
}

/** Lists the locks that may be held without a server, where no daemon knows them all: those with a file. */
export async function locksWithFiles({ directory }: Repository): Promise<string[]> {
  const files = await Array.fromAsync(Deno.readDir(directory)).catch((error) => {
    // That of another user comes this far only with a server, which then knows them all.
    if (isMissing(error) || error instanceof Deno.errors.PermissionDenied) return [];
    throw error;
  });
  const locks = await Promise.all(
    files.map(({ name }) => HASHED_NAME.test(name) ? lockInFile(join(directory, name)) : lockOfFile(name)),
  );
  return locks.filter((lock) => lock !== undefined).filter((lock) => !isBelow(lock));
}

/** Returns the path lock in the holder note of a file. If it was just granted, that takes a moment. */
async function lockInFile(file: string): Promise<string | undefined> {
  for (let restMs = UNKNOWN_MS;; restMs -= LOOK_MS) {
    try {
      const path = parseHolderNote(Deno.readFileSync(file))?.path;
      const ageMs = Date.now() - Number(Deno.statSync(file).mtime);
      if (path !== undefined || restMs <= 0 || ageMs > UNKNOWN_MS) return path;
    } catch (error) {
      if (isMissing(error) || error instanceof Deno.errors.PermissionDenied) return undefined;
      throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
}

/** Returns the path or name that a lock stands for, for people: without line breaks and the like. */
export function describeLock({ name }: Repository, lock: string): string {
  const text = (textOf(lock) ?? lock).replace(/\p{C}/gu, "\u{fffd}");
  if (text === name) return "the whole repository";
  return text.startsWith(`${name}/`) || text.startsWith(`${name}:`) ? text.slice(name.length + 1) : text;
}

/**
 * Connects to the server of the options, or opens the directory of the repository.
 *
 * @throws {UsageError} when the directory cannot be used, such as one of another user.
 */
export async function openClaims(
  words: Words,
  { directory }: Repository,
  options: ClientOptions & { readonly name: string },
): Promise<Client> {
  // All agents have to look at one place, so the environment does not count: `distrilock lock` sets it.
  if (words.text("server") !== undefined) return await connectTo(readServers(words), options);
  try {
    if (words.text("directory") === undefined && basename(directory) === BESIDE_GIT && !isThere(directory)) {
      // After `git init`, `git stash -u` and `git clean` would remove the files of claims.
      Deno.mkdirSync(directory, { recursive: true, mode: 0o700 });
      Deno.writeTextFileSync(join(directory, ".gitignore"), "*\n");
    }
    return await openDirectory(directory, { name: options.name, host: hostname() });
  } catch (cause) {
    throw new UsageError((cause as Error).message, { cause });
  }
}

/** How long a new lock may take until other processes see whose it is, in milliseconds. */
const UNKNOWN_MS = 400;
const LOOK_MS = 50;

/** Who holds a lock. */
export interface Holders {
  readonly report: NameReport;
  readonly holders: readonly Party[];
  /** Whether another program holds it that does not say who it is. */
  readonly isUnknown: boolean;
}

/** Finds out who has a lock. If it was just granted elsewhere, that takes a moment. */
export async function holdersOf(client: Client, lock: string): Promise<Holders> {
  for (let restMs = UNKNOWN_MS;; restMs -= LOOK_MS) {
    const report = await client.who(lock);
    const { held, outside, outsideHolder } = report;
    const holders = [...held, ...(outsideHolder ? [outsideHolder] : [])];
    const isUnknown = outside !== null && outsideHolder === undefined;
    if (!isUnknown || restMs <= 0) return { report, holders, isUnknown };
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
}

/**
 * Does the same, and adds the holders of the paths above the lock and below it.
 *
 * Of those in other processes `who` tells one for each directory, which may have left or hide another one. So
 * each of these paths is asked for by its own name.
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

/** Programs that only start others. */
const LAUNCHER = /^(?:sh|bash|dash|zsh|env|npm .*|npx.*|systemd|init|tini|dumb-init|docker-init|catatonit)$/;

/**
 * Returns the owner of claims: the agent, which is the process that has started this one, past shells and the
 * like. A label would not do, since a long holder note leaves labels out.
 */
export function agentOwner(): string {
  const above = ancestors();
  const agent = above.find((row) => !LAUNCHER.test(row.program) && !startsDeno(row)) ?? above[0];
  return agent ? idOf(agent) : `agent ${Deno.ppid}`;
}

/** Whether a process runs the script that stands for Deno where npm has run no install scripts. */
function startsDeno({ pid }: ProcessRow): boolean {
  try {
    const [program = "", script = ""] = Deno.readTextFileSync(`/proc/${pid}/cmdline`).split("\0");
    return basename(program) === "node" && /\/deno$|\bdeno\/bin\.cjs$/.test(script);
  } catch {
    // It has ended, or is hidden from this user.
    return false;
  }
}

/** Whether a claim was made for an agent that this process works for. */
export function isOwn({ client, owner }: Party): boolean {
  if (client?.host !== undefined && client.host !== hostname()) return false;
  return ancestors().some((process) => owner === idOf(process));
}

/** Containers on one host have processes of the same number, but not of the same time. */
function idOf({ pid, startedAt }: ProcessRow): string {
  return `agent ${pid}.${startedAt}`;
}

/** Lists the processes above this one, the nearest first. */
function ancestors(): readonly ProcessRow[] {
  const found = [];
  for (let row = readProcess("self"); row && row.parent > 0;) {
    row = readProcess(String(row.parent));
    if (row) found.push(row);
  }
  return found;
}
