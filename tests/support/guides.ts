/**
 * Reads commands from the documentation, so that tests run what users run.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { codeBlocks } from "./document_code.ts";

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
