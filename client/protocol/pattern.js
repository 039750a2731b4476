/**
 * Name patterns (`docs/internals/protocol.md` [P-170]). This module is JavaScript and has no imports, because
 * the web UI loads it without a build step.
 *
 * @module
 */
// @ts-check

/**
 * Selects lock names. `*` matches any text, a backslash escapes `*`, `/` or itself, and a trailing `/`
 * is short for `/*`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(new NamePattern("invoice/").matches("invoice/eu/42"), true);
 * equal(new NamePattern("invoice").matches("invoice/42"), false);
 * equal(new NamePattern("a\\*").exactName, "a*");
 * ```
 */
export class NamePattern {
  /** The literal text before, between and after the wildcards. @type {readonly string[]} */
  literals;
  /** The text with which every matching name starts. @type {string} */
  prefix;
  /** The only matching name, if the pattern has no wildcard. @type {string | undefined} */
  exactName;

  /** @param {string} text */
  constructor(text) {
    const literals = [""];
    const tokens = text.match(/\\[*\\/]|./gs) ?? [];
    for (const token of tokens) {
      if (token === "*") literals.push("");
      else literals[literals.length - 1] += token.slice(-1);
    }
    if (tokens.at(-1) === "/") literals.push("");
    this.literals = literals;
    this.prefix = literals[0] ?? "";
    this.exactName = literals.length === 1 ? this.prefix : undefined;
  }

  /**
   * Takes the earliest occurrence of each literal, which never requires backtracking.
   *
   * @param {string} name
   * @returns {boolean}
   */
  matches(name) {
    if (this.exactName !== undefined) return name === this.exactName;
    if (!name.startsWith(this.prefix)) return false;
    let position = this.prefix.length;
    for (const literal of this.literals.slice(1, -1)) {
      const index = name.indexOf(literal, position);
      if (index === -1) return false;
      position = index + literal.length;
    }
    return name.slice(position).endsWith(this.literals.at(-1) ?? "");
  }
}

/**
 * Escapes text for use at the start of a pattern.
 *
 * @param {string} prefix
 * @returns {string}
 */
export function escapePrefix(prefix) {
  return prefix.replace(/[*\\]/g, "\\$&");
}

/**
 * Returns the pattern that matches exactly this name.
 *
 * @param {string} name
 * @returns {string}
 */
export function escapeName(name) {
  return escapePrefix(name).replace(/\/$/, "\\/");
}
