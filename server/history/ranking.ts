/**
 * Groups lock names and ranks them, by default by the time waited. Two rules find the groups without
 * configuration: parts of a name that look like ids become `*`, and so does everything below a prefix that
 * has very many different names.
 *
 * @module
 */
import type { RankingOrder } from "../../client/protocol/history.ts";
import type { NameRanking } from "../../client/protocol/messages.ts";
import { escapeName } from "../../client/protocol/pattern.js";

/**
 * Matches the parts of a name that look generated, so that `order/1` and `order/2` form one group: UUIDs,
 * numbers, dates and hashes. A hash is a word of eight or more characters with a digit before a letter.
 */
const GENERATED_ID =
  /(?<![a-z\d])(?:[a-f\d]{8}(?:-[a-f\d]{4}){3}-[a-f\d]{12}|\d+(?:[-.]\d+)*|(?=[a-z]*\d+[a-z])[a-z\d]{8,})(?![a-z\d])|\d{3,}/gi;
/** A prefix with more children than this is shown as one group. */
const CHILDREN_MAX = 50;
/** Bounds the memory of a query. */
const ROWS_MAX = 20_000;

/**
 * Returns the pattern of a name's group, in which its ids are replaced by `*`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(groupOf("order/123"), "order/*");
 * equal(groupOf("s3-sync"), "s3-sync");
 * ```
 */
export function groupOf(name: string): string {
  return escapeName(name).replace(GENERATED_ID, "*");
}

/** Adds up partial rankings, such as those of several daemons. The `name` of a row is a pattern. */
export class Ranking {
  /** Whether there were too many names to keep them all. */
  isTrimmed = false;
  readonly #isGrouped: boolean;
  readonly #order: RankingOrder;
  /** By group. A group's row has the name of its only member until there is a second one. */
  readonly #rows = new Map<string, NameRanking>();
  /** The prefixes that are shown as one group. */
  readonly #collapsed = new Set<string>();

  /** Names are grouped only if the query's `pattern` selects all of them. */
  constructor(pattern: string, order: RankingOrder = "waited") {
    this.#order = order;
    this.#isGrouped = pattern === "*";
  }

  add(row: NameRanking): void {
    this.#merge(row);
    if (this.#rows.size < ROWS_MAX) return;
    const rows = this.rows();
    this.isTrimmed ||= rows.length > ROWS_MAX / 2;
    this.#replaceAll(rows.slice(0, ROWS_MAX / 2));
  }

  /** Returns the rows, in descending order. */
  rows(): NameRanking[] {
    if (this.#isGrouped) this.#collapse();
    return [...this.#rows.values()].sort((a, b) =>
      b[this.#order] - a[this.#order] || b.waited - a.waited || b.losses - a.losses ||
      b.notGranted - a.notGranted || b.grants - a.grants
    );
  }

  #merge(row: NameRanking): void {
    const key = this.#isGrouped ? this.#groupOf(row.name) : row.name;
    const known = this.#rows.get(key);
    if (!known) return void this.#rows.set(key, row);
    this.#rows.set(key, {
      name: known.name === row.name ? row.name : key,
      kind: known.kind === row.kind ? row.kind : undefined,
      waited: known.waited + row.waited,
      longestWait: Math.max(known.longestWait, row.longestWait),
      grants: known.grants + row.grants,
      notGranted: known.notGranted + row.notGranted,
      losses: known.losses + row.losses,
      longestHold: Math.max(known.longestHold, row.longestHold),
    });
  }

  #groupOf(pattern: string): string {
    const group = pattern.replace(GENERATED_ID, "*");
    const prefix = prefixesOf(group).find((each) => this.#collapsed.has(each));
    return prefix === undefined ? group : `${prefix}*`;
  }

  #collapse(): void {
    const childrenByPrefix = new Map<string, Set<string>>();
    for (const group of this.#rows.keys()) {
      const prefixes = prefixesOf(group);
      for (const [depth, prefix] of prefixes.entries()) {
        const children = childrenByPrefix.get(prefix) ?? new Set();
        childrenByPrefix.set(prefix, children.add(prefixes[depth + 1] ?? group));
        if (children.size > CHILDREN_MAX) this.#collapsed.add(prefix);
      }
    }
    this.#replaceAll([...this.#rows.values()]);
  }

  #replaceAll(rows: readonly NameRanking[]): void {
    this.#rows.clear();
    for (const row of rows) this.#merge(row);
  }
}

/** Returns `a/` and `a/b:` for `a/b:c`. */
function prefixesOf(name: string): string[] {
  return [...name.matchAll(/(?<=[^/:_-])[/:_-]+/g)].map((match) =>
    name.slice(0, match.index + match[0].length)
  );
}
