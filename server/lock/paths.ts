/**
 * Path locks: a lock on `repo/src` covers its whole subtree. It is implemented as a multi-name lock with a
 * separate mode for each name:
 *
 * | name | mode |
 * |---|---|
 * | `repo/src` | the requested mode |
 * | `repo/src/*`, its subtree | see {@link SUBTREE_MODE} |
 * | `repo/*`, the subtree of each ancestor | an intention mode, see {@link ANCESTOR_MODE} |
 *
 * Locks on an ancestor and a descendant contend for the ancestor's subtree name. Siblings only share names in
 * intention modes, which are compatible. The `*` stands for a control character, which clients cannot put in
 * a name, so a path lock conflicts with an ordinary lock only on the exact same name.
 *
 * Source: J. Gray, R. Lorie, G. Putzolu, I. Traiger, *Granularity of Locks and Degrees of Consistency in a
 * Shared Data Base*, 1976. CR and CW are its intention locks IS and IX; PR is S; EX is X.
 *
 * @module
 */
import { NAMES_PER_REQUEST_MAX } from "../../client/protocol/limits.ts";
import type { ExplainedName, Fenced } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Acquire } from "./commands.ts";
import { isSubtreeName, subtreeName, withoutSubtreeSuffix } from "./internal_names.ts";

/** The mode that a path lock takes on its own subtree. CR and CW remain intention modes. */
const SUBTREE_MODE: Readonly<Record<Mode, Mode>> = {
  NL: "NL",
  CR: "CR",
  CW: "CW",
  PR: "PR",
  PW: "EX",
  EX: "EX",
};
/** The intention mode that a path lock takes on the subtree of each ancestor. */
const ANCESTOR_MODE: Readonly<Record<Mode, Mode>> = {
  NL: "NL",
  CR: "CR",
  CW: "CW",
  PR: "CR",
  PW: "CW",
  EX: "CW",
};

/** Returns the `all` field of a grant: the names that the client requested, if there are several. */
export function publicGrants(fenced: readonly Fenced[]): readonly Fenced[] | undefined {
  if (fenced.length < 2) return undefined;
  const all = fenced.filter(({ name }) => !isSubtreeName(name));
  return all.length > 1 ? all : undefined;
}

/** Converts an `explain` entry to what clients see, where a subtree is its path and a flag. */
export function publicExplanation(state: ExplainedName): ExplainedName {
  return isSubtreeName(state.name)
    ? { ...state, name: withoutSubtreeSuffix(state.name), subtree: true }
    : state;
}

/** Lists a path's ancestors, nearest first. */
export function ancestors(path: string): string[] {
  const found: string[] = [];
  for (let end = path.lastIndexOf("/"); end > 0; end = path.lastIndexOf("/", end - 1)) {
    found.push(path.slice(0, end));
  }
  return found;
}

/** Whether `path` equals `other` or is one of its ancestors. */
export function isAtOrAbove(path: string, other: string): boolean {
  return path === other || other.startsWith(`${path}/`);
}

/** Expands paths into all the names that a path lock must acquire. */
export function namesOfPaths(paths: readonly string[]): string[] {
  const names = new Set(paths);
  for (const path of paths) for (const each of [path, ...ancestors(path)]) names.add(subtreeName(each));
  return [...names];
}

/** Validates the paths of a lock. Returns a clause for an error message, or undefined if they are valid. */
export function validatePaths(paths: readonly string[]): string | undefined {
  const path = paths.find((path) => path.endsWith("/") || path.includes("//"));
  if (path !== undefined) return `path "${path}" has an empty segment`;
  // Paths are not normalized, so a lock on `./src` would silently fail to exclude a lock on `src`.
  const dotted = paths.find((path) => /(^|\/)\.\.?(\/|$)/.test(path));
  if (dotted !== undefined) return `path "${dotted}" has a . or .. segment`;
  const count = namesOfPaths(paths).length;
  if (count <= NAMES_PER_REQUEST_MAX) return undefined;
  return `the paths and their ancestors expand to ${count} names, but the limit is ${NAMES_PER_REQUEST_MAX}`;
}

/** The fields of an acquire that determine its mode on each name. */
type ModeRequest = Pick<Acquire, "mode" | "paths">;

/** Returns the mode in which a request acquires `name`. */
export function modeAt({ mode, paths }: ModeRequest, name: string): Mode {
  if (paths === undefined || !isSubtreeName(name)) return mode;
  return paths.includes(withoutSubtreeSuffix(name)) ? SUBTREE_MODE[mode] : ANCESTOR_MODE[mode];
}

/** Returns the requested path that `name` was derived from, or undefined for an ordinary lock. */
export function pathAt({ paths }: Pick<Acquire, "paths">, name: string): string | undefined {
  const directory = withoutSubtreeSuffix(name);
  return paths?.find((path) => path === directory) ?? paths?.find((path) => isAtOrAbove(directory, path));
}

/**
 * Sorts a request's names, with subtree names last because the first name identifies the lock. An any-of
 * request keeps its order, which is the client's order of preference.
 */
export function sortNames({ names, take }: Pick<Acquire, "names" | "take">): readonly string[] {
  if (names.length < 2 || take !== undefined) return names;
  const sorted = [...names].sort();
  return [...sorted.filter((name) => !isSubtreeName(name)), ...sorted.filter(isSubtreeName)];
}

/** Returns the subtree names that a lock on `path` shares with locks on its ancestors and descendants. */
export function enclosingSubtrees(path: string): string[] {
  return [path, ...ancestors(path)].map(subtreeName);
}

/** Whether `path` is a proper ancestor or descendant of `other`. */
export function isRelated(path: string, other: string): boolean {
  return path !== other && !isSubtreeName(path) && (isAtOrAbove(path, other) || isAtOrAbove(other, path));
}
