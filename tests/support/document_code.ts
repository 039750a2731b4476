/**
 * Extracts code blocks from Markdown, so that examples can be tested.
 *
 * @module
 */

/** A fenced code block. */
export interface CodeBlock {
  /** The starting line. */
  readonly line: number;
  readonly text: string;
}

/** Returns the blocks whose info string equals `mark`. */
export function codeBlocks(document: string, mark: string): CodeBlock[] {
  const lines = document.split("\n");
  return lines.flatMap((line, index) => {
    if (line !== "```" + mark) return [];
    const end = lines.indexOf("```", index + 1);
    return [{ line: index + 1, text: lines.slice(index + 1, end).join("\n") }];
  });
}
