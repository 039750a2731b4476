/**
 * The input to the tidy checks: a file's path, content and parsed facts.
 *
 * @module
 */
import { type Facts, readFacts } from "./facts.ts";

export class SourceFile {
  /** Relative to the project root, with `/` separators. */
  readonly path: string;
  readonly text: string;
  #facts: Facts | undefined;

  constructor(path: string, text: string) {
    this.path = path;
    this.text = text;
  }

  /** True for TypeScript, and for the web UI's JavaScript, which is typed with JSDoc. */
  get isTypeScript(): boolean {
    return this.path.endsWith(".ts") || /^(?:server\/web|client\/protocol)\/[^/]+\.js$/.test(this.path);
  }

  /** Parsed on first use. */
  get facts(): Facts {
    return this.#facts ??= readFacts(this.path, this.text);
  }

  /** Formats a location as `path:line`. */
  at(line: number): string {
    return `${this.path}:${line}`;
  }
}

/** Splits text into lines, ignoring a trailing newline. */
export function linesOf(text: string): string[] {
  const lines = text.split("\n");
  return lines.at(-1) === "" ? lines.slice(0, -1) : lines;
}
