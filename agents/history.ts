/**
 * Remembers where files were claimed for writing, in order to warn about changes that are not merged yet. Git
 * runs only for a file that was claimed in another worktree, so most grants do not wait for it.
 *
 * @module
 */
import { entriesOf, git } from "./git.ts";
import type { Claim, Target } from "./messages.ts";
import { covers, overlaps } from "./claims.ts";
import { groupBy, namesText } from "./text.ts";

const ENTRIES_MAX = 2_000;
/** How many of the most recent branches are compared for one grant. */
const BRANCHES_MAX = 5;
/** With more paths than this, git examines the whole tree, because command lines are limited. */
const PATHSPECS_MAX = 20;

export class History {
  #entries: readonly Target[];

  constructor(saved: readonly Target[] = []) {
    this.#entries = saved;
  }

  toJSON(): readonly Target[] {
    return this.#entries;
  }

  /** Remembers the write claims on paths. Each replaces the older entries of its branch that it covers. */
  record(claims: readonly Claim[]): void {
    const added = claims.filter(({ kind, access }) => kind === "path" && access === "write")
      .map(({ kind, name, worktree, branch }) => ({ kind, name, worktree, branch }));
    const kept = this.#entries.filter((old) =>
      !added.some((entry) =>
        entry.branch === old.branch && entry.worktree === old.worktree && covers(entry, old)
      )
    );
    this.#entries = [...kept, ...added].slice(-ENTRIES_MAX);
  }

  /** Returns a warning for each other branch that has unmerged changes to the granted paths. */
  async warnings(granted: readonly Target[]): Promise<string[]> {
    const paths = granted.filter(({ kind }) => kind === "path");
    const others = this.#entries.filter((old) =>
      paths.some((path) => path.worktree !== old.worktree && overlaps(path, old))
    );
    const branches = [...groupBy(others, ({ branch, worktree }) => `${branch} in ${worktree}`)];
    const warnings = await Promise.all(
      branches.slice(-BRANCHES_MAX).map(async ([where, [other]]) => {
        const changed = await unmerged(other, paths);
        if (changed.length === 0) return [];
        const files = namesText(changed);
        return [`Branch ${where} has unmerged changes to ${files}. Editing may cause a merge conflict.`];
      }),
    );
    return warnings.flat();
  }
}

/** Lists the files in `paths` that `other` has changed. A deleted branch or worktree has no changes. */
async function unmerged(other: Target, paths: readonly Target[]): Promise<Target[]> {
  const { worktree } = paths[0]!;
  const pathspecs = paths.length > PATHSPECS_MAX ? [] : paths.map(({ name }) => name);
  const tail = ["-z", "--no-renames", "--", ...pathspecs];
  const [uncommitted, committed, different] = await Promise.all([
    git(other.worktree, "status", "--porcelain", "--untracked-files=all", ...tail),
    git(worktree, "diff", "--name-only", `HEAD...${other.branch}`, ...tail),
    // After a squash merge, the commits still look unmerged, but the files are equal.
    git(worktree, "diff", "--name-only", `HEAD..${other.branch}`, ...tail),
  ]);
  return [
    ...entriesOf(uncommitted).map((entry) => entry.slice("XY ".length)),
    ...new Set(entriesOf(committed)).intersection(new Set(entriesOf(different))),
  ].map((name) => ({ ...other, name })).filter((file) => paths.some((path) => covers(path, file)));
}
