/**
 * The results of an unfinished long run, which let the next run continue after an interruption or a fix.
 * Each result is a line of JSON, appended as soon as it has passed.
 *
 * @module
 */
import { execFileSync } from "node:child_process";
import { appendFileSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname } from "node:path";
import { fileURLToPath } from "node:url";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));

interface Entry<T> {
  /** What has passed. Several keys can share a result. */
  readonly keys: readonly string[];
  /** The git tree of the working directory. */
  readonly tree: string;
  readonly result: T;
}

/** Returns the id that a commit of all files would give their tree. `git diff ID` shows what has changed. */
function currentTree(): string {
  const folder = mkdtempSync(`${tmpdir()}/distrilock-index-`);
  const options = { cwd: ROOT, env: { ...process.env, GIT_INDEX_FILE: `${folder}/index` } };
  try {
    execFileSync("git", ["add", "--all"], options);
    return execFileSync("git", ["write-tree"], options).toString().slice(0, 12);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

export class Results<T> {
  readonly #path: string;
  readonly #tree = currentTree();
  readonly #earlier: readonly Entry<T>[];
  /** The entries that this run relies on, by the key that was taken. */
  readonly #used = new Map<string, Entry<T>>();

  constructor(path: string) {
    this.#path = path;
    mkdirSync(dirname(path), { recursive: true });
    // An interruption can leave the last line incomplete.
    const lines = existsSync(path) ? readFileSync(path, "utf8").split("\n") : [];
    this.#earlier = lines.filter((line) => line.endsWith("}.")).map((line) => JSON.parse(line.slice(0, -1)));
  }

  /** Whether `key` has already passed. If so, its result counts towards {@link kept}. */
  take(key: string): T | undefined {
    const entry = this.#earlier.findLast(({ keys }) => keys.includes(key));
    if (entry) this.#used.set(key, entry);
    return entry?.result;
  }

  /** The earlier results that this run relies on. */
  get kept(): T[] {
    return [...new Set(this.#used.values())].map(({ result }) => result);
  }

  /** Whether a result that this run relies on comes from other code. */
  get hasEarlierTree(): boolean {
    return this.#used.values().some(({ tree }) => tree !== this.#tree);
  }

  add(keys: readonly string[], result: T): void {
    appendFileSync(this.#path, `\n${JSON.stringify({ keys, tree: this.#tree, result })}.`);
  }

  /** Returns lines that say what was not run again, and on which tree it has passed. */
  describeKept(nameOf: (key: string) => string = (key) => key): string[] {
    return [...Map.groupBy(this.#used, ([, { tree }]) => tree)].flatMap(([tree, entries]) => {
      const names = entries.map(([key]) => nameOf(key));
      if (tree === this.#tree) return `Not run again: ${names.length} that have passed on this tree.`;
      return [
        `Not run again: ${names.length} that have passed on the earlier tree ${tree}:`,
        ...names.map((name) => `  ${name}`),
      ];
    });
  }
}
