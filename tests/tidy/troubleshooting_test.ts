// Users search docs/troubleshooting.md for the error they see, so its quotes must match the source.
import { deepEqual, ok } from "node:assert/strict";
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

Deno.test("every message quoted in docs/troubleshooting.md exists in the source", () => {
  const sources = readTree().filter(({ path }) => /^(?:server|client|ffi)\/.*\.ts$/.test(path))
    .map(({ text }) => searchable(text));
  const messages = quotedMessages(Deno.readTextFileSync(new URL("docs/troubleshooting.md", ROOT)));
  ok(messages.length >= 10, `found only ${messages.length} messages`);
  deepEqual(messages.filter((message) => !isInSource(message, sources)), []);
});

Deno.test("a quote does not match a reworded message or a comment", () => {
  const sources = [searchable("// Lock is gone.\nfail(`Lock ${name} was ` +\n  `lost.`);")];
  ok(isInSource("Lock … was lost.", sources));
  ok(!isInSource("Lock … has expired.", sources));
  ok(!isInSource("Lock is gone.", sources));
});
