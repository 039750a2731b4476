/**
 * Path locks: a lock on `repo/src` covers everything below it. It takes several names at once, each in a mode
 * of its own:
 *
 * | name | mode |
 * |---|---|
 * | `repo/src` | the mode that was asked for |
 * | `repo/src/*`: everything below it | the mode that covers it, {@link BELOW} |
 * | `repo/*`: the same of each directory above it | an intention, {@link ABOVE} |
 *
 * Two path locks of which one is above the other meet at the `*` of the upper one. Two that are beside each
 * other meet only where both have intentions, which are compatible. No lock name has a `*`, so a path lock
 * and an ordinary lock meet only at the very same name.
 *
 * Source: J. Gray, R. Lorie, G. Putzolu, I. Traiger, *Granularity of Locks and Degrees of Consistency in a
 * Shared Data Base*, 1976. CR and CW are its intention locks IS and IX; PR is S; EX is X.
 *
 * @module
 */
import { NAMES_PER_REQUEST_MAX } from "../../client/protocol/limits.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Acquire } from "./commands.ts";

/** How a path lock covers what is below it. The protected modes cover it; CR and CW stay intentions. */
const BELOW: Readonly<Record<Mode, Mode>> = { NL: "NL", CR: "CR", CW: "CW", PR: "PR", PW: "EX", EX: "EX" };
/** What a path lock takes on the directories above it. */
const ABOVE: Readonly<Record<Mode, Mode>> = { NL: "NL", CR: "CR", CW: "CW", PR: "CR", PW: "CW", EX: "CW" };

const EVERYTHING = "/*";

/** Names everything below a path. */
export function below(path: string): string {
  return path + EVERYTHING;
}

/** Whether a name stands for everything below a path: it is no lock name of its own. */
export function isBelow(name: string): boolean {
  return name.endsWith(EVERYTHING);
}

/** Returns the path of a name that stands for everything below it; any other name as it is. */
export function withoutBelow(name: string): string {
  return isBelow(name) ? name.slice(0, -EVERYTHING.length) : name;
}

/** Lists the directories above a path, the nearest first. */
export function ancestors(path: string): string[] {
  const found: string[] = [];
  for (let end = path.lastIndexOf("/"); end > 0; end = path.lastIndexOf("/", end - 1)) {
    found.push(path.slice(0, end));
  }
  return found;
}

/** Whether a path is `other`, or above it. */
export function isAtOrAbove(path: string, other: string): boolean {
  return path === other || other.startsWith(`${path}/`);
}

/** Lists the names that locks on these paths take. */
export function namesOfPaths(paths: readonly string[]): string[] {
  const names = new Set(paths);
  for (const path of paths) for (const each of [path, ...ancestors(path)]) names.add(below(each));
  return [...names];
}

/** What is wrong with the paths of a lock, as the second half of a sentence; undefined when they are good. */
export function faultOfPaths(paths: readonly string[]): string | undefined {
  const path = paths.find((path) => path.endsWith("/") || path.includes("//"));
  if (path !== undefined) return `${path} is no path, it has an empty segment`;
  const count = namesOfPaths(paths).length;
  if (count <= NAMES_PER_REQUEST_MAX) return undefined;
  return `with the directories above them the paths are ${count} names, and ${NAMES_PER_REQUEST_MAX} are the most`;
}

/** What an acquire says of modes. */
type Wanted = Pick<Acquire, "mode" | "paths">;

/** The mode that a request takes a name in. */
export function modeAt({ mode, paths }: Wanted, name: string): Mode {
  if (paths === undefined || !isBelow(name)) return mode;
  return paths.includes(name.slice(0, -EVERYTHING.length)) ? BELOW[mode] : ABOVE[mode];
}

/** The path for which a request takes a name; undefined for an ordinary lock. */
export function pathAt({ paths }: Pick<Acquire, "paths">, name: string): string | undefined {
  const directory = withoutBelow(name);
  return paths?.find((path) => path === directory) ?? paths?.find((path) => isAtOrAbove(directory, path));
}

/**
 * Sorts the names of a request, lock names first: the first one names the lock. One that takes any of several
 * names prefers them in their order.
 */
export function sortNames({ names, take }: Pick<Acquire, "names" | "take">): readonly string[] {
  if (names.length < 2 || take !== undefined) return names;
  const sorted = [...names].sort();
  return [...sorted.filter((name) => !isBelow(name)), ...sorted.filter(isBelow)];
}

/** The names at which a lock on a path meets path locks above it and below it. */
export function meetingPoints(path: string): string[] {
  return [path, ...ancestors(path)].map(below);
}

/** Whether a path is above another one, or below it. */
export function isRelated(path: string, other: string): boolean {
  return path !== other && !isBelow(path) && (isAtOrAbove(path, other) || isAtOrAbove(other, path));
}
