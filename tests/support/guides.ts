/**
 * Reads commands from the documentation, so that tests run what users run.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { codeBlocks } from "./document_code.ts";

const RUNBOOK = new URL("../../docs/runbook.md", import.meta.url);

/** Returns the text below a heading of a page such as `deployment/tls`. */
export function sectionOf(page: string, heading: string): string {
  const text = Deno.readTextFileSync(new URL(`../../docs/${page}.md`, import.meta.url));
  const [, section = ""] = text.split(new RegExp(`^#+ ${heading}$`, "m"));
  return section.split(/^#+ /m)[0] ?? "";
}

/** Returns the shell blocks of {@link sectionOf}. */
export function commandsOf(page: string, heading: string): string[] {
  const blocks = codeBlocks(sectionOf(page, heading), "sh").map(({ text }) => text);
  ok(blocks.length > 0, `${page} has commands under "${heading}"`);
  return blocks;
}

/** A shell block of the runbook. `index` counts the blocks below the same heading. */
export interface RunbookBlock {
  readonly heading: string;
  readonly index: number;
  readonly text: string;
}

/** Returns the shell blocks of a page, by default `docs/runbook.md`. */
export function runbookBlocks(page = Deno.readTextFileSync(RUNBOOK)): RunbookBlock[] {
  const blocks: RunbookBlock[] = [];
  let heading = "";
  for (
    const [, title, language = "", text = ""] of page.matchAll(/^#+ ([^\n]+)|^ *```(\w*)\n(.*?)\n *```/gms)
  ) {
    heading = title ?? heading;
    if (!["sh", "bash", "shell", "console"].includes(language)) continue;
    blocks.push({ heading, index: blocks.filter((block) => block.heading === heading).length, text });
  }
  return blocks;
}

/**
 * Returns a shell block of the runbook, for a test to run. Pass literal arguments, because
 * `tests/tidy/runbook_test.ts` searches the tests for a call for each block.
 */
export function runbookBlock(heading: string, index = 0): string {
  const block = runbookBlocks().find((block) => block.heading === heading && block.index === index);
  ok(block, `the runbook has block ${index} under "${heading}"`);
  return block.text;
}
