/**
 * Groups lock names into a few classes for use as metric labels. The names themselves have unbounded
 * cardinality and may contain secrets. Pure.
 *
 * @module
 */
/** Limited because each class adds dozens of series to every metric with a `class` label. */
export const NAME_CLASSES_MAX = 50;

/** The class of all names that match no rule. */
const OTHER_CLASS = "other";

/** Assigns names that begin with `prefix` to a class. */
export interface NameClassRule {
  readonly prefix: string;
  readonly className: string;
}

/**
 * Classifies lock names by longest matching prefix.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const rules = [{ prefix: "job/", className: "jobs" }, { prefix: "job/x/", className: "x" }];
 * const classes = new NameClasses(rules);
 * equal(classes.names[classes.of("job/7")], "jobs");
 * equal(classes.names[classes.of("job/x/7")], "x");
 * equal(classes.names[classes.of("invoice/42")], "other");
 * ```
 */
export class NameClasses {
  /** All classes; {@link OTHER_CLASS} is the first. */
  readonly names: readonly string[];
  readonly #rules: readonly { readonly prefix: string; readonly index: number }[];

  constructor(rules: readonly NameClassRule[]) {
    this.names = [...new Set([OTHER_CLASS, ...rules.map(({ className }) => className)])];
    const longestFirst = [...rules].sort((a, b) => b.prefix.length - a.prefix.length);
    this.#rules = longestFirst.map(({ prefix, className }) => ({
      prefix,
      index: this.names.indexOf(className),
    }));
  }

  /** Returns the index, in {@link names}, of the class of a lock name. */
  of(name: string): number {
    for (const { prefix, index } of this.#rules) if (name.startsWith(prefix)) return index;
    return 0;
  }
}

/**
 * Parses `PREFIX=CLASS,…`, splitting each rule at its last `=` because lock names may contain one. Returns
 * undefined for invalid syntax, a duplicate prefix, or more than {@link NAME_CLASSES_MAX} classes.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(parseNameClasses("job/=jobs"), [{ prefix: "job/", className: "jobs" }]);
 * ```
 */
export function parseNameClasses(text: string): readonly NameClassRule[] | undefined {
  // A leading space or a trailing `*` is a typo that would silently match nothing.
  const rules = text.split(",").map((rule) => /^(?! )(\P{Cc}+)(?<!\*)=([a-z0-9_-]{1,32})$/u.exec(rule));
  const found = rules.flatMap((match) =>
    match ? [{ prefix: match[1] ?? "", className: match[2] ?? "" }] : []
  );
  const isValid = found.length === rules.length &&
    new Set(found.map(({ prefix }) => prefix)).size === found.length &&
    new Set(found.map(({ className }) => className)).size <= NAME_CLASSES_MAX;
  return isValid ? found : undefined;
}
