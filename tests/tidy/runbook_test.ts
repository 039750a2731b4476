// Users search docs/runbook.md for the error they see, and paste its commands, so both must match the code.
import { deepEqual, ok } from "node:assert/strict";
import { runbookBlocks } from "../support/guides.ts";
import { readTree, ROOT } from "./tree.ts";

/** Returns a page's block quotes, one message per line. */
function quotedMessages(page: string): string[] {
  return [...page.matchAll(/^> (.+)$/gm)].map(([, message = ""]) => message.replaceAll("`", ""));
}

/** Checks that one source file has every fixed part of a message. An ellipsis stands for a variable part. */
function isInSource(message: string, sources: readonly string[]): boolean {
  const parts = message.split("…").map((part) => part.trim());
  return sources.some((source) => parts.every((part) => source.includes(part)));
}

/** Removes comment lines, and joins string literals that are concatenated across lines. */
function searchable(source: string): string {
  return source.replaceAll(/^\s*(?:\/\/|\/?\*).*$/gm, "").replaceAll(/["'`] \+\s+["'`]/g, "");
}

Deno.test("every message quoted in docs/runbook.md exists in the source", () => {
  const sources = readTree().filter(({ path }) => /^(?:server|agents|client|ffi)\/.*\.ts$/.test(path))
    .map(({ text }) => searchable(text));
  const messages = quotedMessages(Deno.readTextFileSync(new URL("docs/runbook.md", ROOT)));
  ok(messages.length >= 10, `found only ${messages.length} messages`);
  deepEqual(messages.filter((message) => !isInSource(message, sources)), []);
});

Deno.test("a quote does not match a reworded message or a comment", () => {
  const sources = [searchable("// Lock is gone.\nfail(`Lock ${name} was ` +\n  `lost.`);")];
  ok(isInSource("Lock … was lost.", sources));
  ok(!isInSource("Lock … has expired.", sources));
  ok(!isInSource("Lock is gone.", sources));
});

/** Returns the shell blocks of a page for which no source calls `runbookBlock`. */
function untestedBlocks(page: string, sources: readonly string[]): string[] {
  const calls = sources.flatMap((source) => [
    ...searchable(source).matchAll(/runbookBlock\(\s*"([^"]+)"(?:,\s*(\d+))?/g),
  ]);
  const tested = new Set(calls.map(([, heading, index = 0]) => `${heading}, block ${index}`));
  return runbookBlocks(page).map(({ heading, index }) => `${heading}, block ${index}`)
    .filter((block) => !tested.has(block));
}

Deno.test("every shell block of docs/runbook.md is run by a test", () => {
  const tests = readTree().filter(({ path }) => path.startsWith("tests/e2e/")).map(({ text }) => text);
  const untested = untestedBlocks(Deno.readTextFileSync(new URL("docs/runbook.md", ROOT)), tests);
  deepEqual(untested, [], `run these with runbookBlock(HEADING, INDEX): ${untested.join("; ")}`);
});

Deno.test("a second block, or a call in a comment, does not count as tested", () => {
  const block = "```sh\n# a comment\nls\n```\n";
  const page = `## A\n${block}${block}### B\n${block}`;
  deepEqual(untestedBlocks(page, ['runbookBlock("A");\n// runbookBlock("B")']), ["A, block 1", "B, block 0"]);
});
