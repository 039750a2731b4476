import { deepEqual } from "node:assert/strict";
import { checkLinks, checkVersions } from "./documents.ts";
import { plant } from "./planted.ts";

function links(text: string): string[] {
  const planted = plant({
    "docs/a.md": text,
    "docs/b.md": "# One `word`, two\n\n## One\n\n## One\n",
    "mod.ts": "",
  });
  return checkLinks(planted, (path) => planted.some((file) => file.path === path));
}

Deno.test("checkLinks accepts valid and external links, and ignores code", () => {
  deepEqual(links("[a](b.md) [b](./b.md#one-word-two) [c](../docs/b.md#one-1) [d](../mod.ts)"), []);
  deepEqual(
    links("# Here\n\n[a](#here) [b](https://x.org/y#z) `[c](gone.md)`\n\n```\n[d](gone.md)\n```\n"),
    [],
  );
  deepEqual(links('<img src="../mod.ts">'), []);
});

Deno.test("checkLinks finds links to files and headings that are not there", () => {
  for (const link of ["gone.md", "docs/b.md", "b.md#two", "b.md#one-2", "#here", "../gone.ts"]) {
    deepEqual(links(`# A\n\nSee [it](${link}).\n`), [
      `docs/a.md:3: broken link to ${link}`,
    ]);
  }
  deepEqual(links('<source srcset="gone.png">').length, 1);
  deepEqual(links("See [P-1].\n\n[P-1]: b.md#two\n").length, 1);
  deepEqual(links("Code:\n\n```\na\n```\n\n[a](gone.md)\n\n```\nb\n```\n").length, 1);
});

Deno.test("checkVersions finds a version that differs", () => {
  const files = plant({
    "deno.json": `{\n  "version": "1.2.3"\n}`,
    "client/deno.json": `{\n  "version": "1.2.4"\n}`,
  });
  deepEqual(checkVersions(files), ["client/deno.json: use version 1.2.3, as deno.json does"]);
});
