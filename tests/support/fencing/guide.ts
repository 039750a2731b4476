/**
 * Runs the snippets of the fencing guide, so that the tests cover the code that readers copy.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { codeBlocks } from "../document_code.ts";

const GUIDE = Deno.readTextFileSync(new URL("../../../docs/guides/fencing.md", import.meta.url));
const AsyncFunction = (async () => {}).constructor as FunctionConstructor;

/** Returns the code blocks in `language` between a heading and the next one. */
export function guideSnippets(heading: string, language: string): string[] {
  const section = GUIDE.split(/^#+ /m).find((text) => text.startsWith(`${heading}\n`));
  ok(section !== undefined, `The fencing guide has no heading "${heading}".`);
  return codeBlocks(section, language).map(({ text }) => text);
}

/**
 * Runs a snippet that has no type annotations. `scope` supplies its free variables and replaces its imports,
 * which `document_code_test.ts` checks.
 */
export async function runSnippet(snippet: string, scope: Readonly<Record<string, unknown>>): Promise<void> {
  const body = snippet.replaceAll(/^import .*$/gm, "");
  await new AsyncFunction(...Object.keys(scope), body)(...Object.values(scope));
}
