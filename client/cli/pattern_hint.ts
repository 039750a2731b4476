/**
 * Suggests a pattern to users whose own selects only one name.
 *
 * @module
 */
import { escapePrefix, NamePattern } from "../protocol/pattern.js";

/** Returns a sentence for users who may have expected an exact name to select a prefix. */
export function patternHint(pattern: string = "*"): string {
  const { exactName } = new NamePattern(pattern);
  if (exactName === undefined) return "";
  // In `App\Jobs\*`, the backslash was meant as part of the prefix, but it has escaped the wildcard.
  const prefix = exactName.replace(/\*$/, "\\");
  return ` For a prefix, use ${shellWord(`${escapePrefix(prefix)}*`)}.`;
}

/** Quotes text for a POSIX shell, unless it needs no quotes. */
export function shellWord(text: string): string {
  return /^[\w./:-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
