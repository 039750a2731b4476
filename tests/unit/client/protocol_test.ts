import { equal, match, ok } from "node:assert/strict";
import { readFileSync } from "node:fs";
import fc from "fast-check";
import { checkRequest } from "../../../client/protocol/codec.ts";
import { lockNameFault, lockNameOf, textOf } from "../../../client/protocol/names.ts";
import { OPERATIONS, type Row } from "../../../client/protocol/operations.ts";

/**
 * Texts that are likely to meet the rules: code units of all kinds, among them many dots, slashes, tildes and
 * hex digits.
 */
const text = fc.array(
  fc.oneof(
    fc.constantFrom(".", "/", "~", "u", "2", "e", "-", " ", "a"),
    fc.integer({ min: 0, max: 0xffff }).map((unit) => String.fromCharCode(unit)),
  ),
  { maxLength: 30 },
).map((units) => units.join(""));

Deno.test("lockNameOf gives a lock name for any text, and textOf gives the text back", () => {
  fc.assert(fc.property(text, (name) => {
    equal(lockNameFault(lockNameOf(name)), undefined);
    equal(textOf(lockNameOf(name)), name);
  }));
});

Deno.test("lockNameOf leaves lock names without an escape as they are", () => {
  fc.assert(fc.property(text, (name) => {
    if (lockNameFault(name) === undefined && !/~(u|..)|^~$/.test(name)) equal(lockNameOf(name), name);
  }));
});

Deno.test("textOf gives nothing for a lock name that is not of any text", () => {
  for (const name of ["~", "~61", "~u0020", "~7eb", "~2e.a", "a~2e"]) {
    equal(textOf(name), name === "~" ? "" : undefined, name);
  }
  fc.assert(fc.property(text, (name) => {
    const web = textOf(name);
    if (web !== undefined) equal(lockNameOf(web), name);
  }));
});

Deno.test("lockNameOf escapes a ~ only where it would be read as an escape", () => {
  const named = {
    "a~1": "a~1",
    "~~": "~~",
    "~": "~7e",
    "a~20b": "a~7e20b",
    "~u2603": "~7eu2603",
    "~U2603": "~U2603",
  };
  for (const [name, lockName] of Object.entries(named)) equal(lockNameOf(name), lockName);
});

Deno.test("lockNameOf writes segments of dots and a slash in front so that they are none", () => {
  const named = {
    "/a": "~2fa",
    "//": "~2f/",
    ".": "~2e",
    "..": "~2e.",
    "...": "...",
    "a/.": "a/~2e",
    "./.": "~2e/~2e",
    "../..": "~2e./~2e.",
    ".a/b.": ".a/b.",
  };
  for (const [name, lockName] of Object.entries(named)) equal(lockNameOf(name), lockName);
});

Deno.test("docs/internals/protocol.md has every operation of the table, with its fields and its right", () => {
  const page = readFileSync(new URL("../../../docs/internals/protocol.md", import.meta.url), "utf8");
  for (const [op, { fields, defaults = {}, answer, right }] of Object.entries<Row>(OPERATIONS)) {
    const asked = Object.entries(fields).map(([name, word]) => {
      return word.endsWith("?") || name in defaults ? ` ${name}?` : ` ${name}`;
    });
    const told = Object.entries(answer).map(([name, word]) => word.endsWith("?") ? ` ${name}?` : ` ${name}`);
    const lines = `\n→ ${op}${asked.join("")}\n←${told.join("")}\n`;
    ok(page.includes(lines), `docs/internals/protocol.md lacks${lines}`);
    const [, documented] = new RegExp(`^ *\\| (?:\\w+, )*${op}(?:, \\w+)* +\\| \`(\\w+)\``, "m").exec(page) ??
      [];
    equal(documented, right, `the right of ${op} in docs/internals/protocol.md`);
  }
});

Deno.test("checkRequest has a check for every field of the table", () => {
  for (const [op, { fields }] of Object.entries<Row>(OPERATIONS)) {
    for (const name of Object.keys(fields)) {
      // No field may be a list of lists.
      const told = checkRequest({ id: 1, op, version: 1, [name]: [[]] });
      ok("fault" in told && !told.message.includes(`field ${name}: no such`), JSON.stringify(told));
    }
  }
});

Deno.test("[P-9] checkRequest refuses unknown fields of objects within a request", () => {
  for (const field of ["id", "op", "toString", "colour"]) {
    const told = checkRequest({ id: 1, op: "hello", version: 1, client: { name: "a", [field]: 1 } });
    match(
      "fault" in told ? told.message : "",
      new RegExp(`^Cannot read field client.${field}: no such field$`),
    );
  }
});
