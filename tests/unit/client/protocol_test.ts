import { deepEqual, equal, match, ok } from "node:assert/strict";
import { readFileSync } from "node:fs";
import fc from "fast-check";
import { checkRequest, decodeServerMessage } from "../../../client/protocol/codec.ts";
import { escapeLockName, lockNameFault, unescapeLockName } from "../../../client/protocol/names.ts";
import { OPERATIONS, type OperationSchema } from "../../../client/protocol/operations.ts";

/**
 * Arbitrary strings, biased towards characters that affect escaping: dots, slashes, tildes and hex digits.
 */
const text = fc.array(
  fc.oneof(
    fc.constantFrom(".", "/", "~", "u", "2", "e", "-", " ", "a"),
    fc.integer({ min: 0, max: 0xffff }).map((unit) => String.fromCharCode(unit)),
  ),
  { maxLength: 30 },
).map((units) => units.join(""));

Deno.test("Escaping round-trips any string through a valid lock name", () => {
  fc.assert(fc.property(text, (name) => {
    equal(lockNameFault(escapeLockName(name)), undefined);
    equal(unescapeLockName(escapeLockName(name)), name);
  }));
});

Deno.test("Escaping leaves plain lock names unchanged", () => {
  fc.assert(fc.property(text, (name) => {
    if (lockNameFault(name) === undefined && !/~(u|..)|^~$/.test(name)) equal(escapeLockName(name), name);
  }));
});

Deno.test("Unescaping returns undefined for a non-canonical name", () => {
  for (const name of ["~", "~61", "~u0020", "~7eb", "~2e.a", "a~2e"]) {
    equal(unescapeLockName(name), name === "~" ? "" : undefined, name);
  }
  fc.assert(fc.property(text, (name) => {
    const web = unescapeLockName(name);
    if (web !== undefined) equal(escapeLockName(web), name);
  }));
});

Deno.test("A tilde is escaped only where it would start an escape sequence", () => {
  const named = {
    "a~1": "a~1",
    "~~": "~~",
    "~": "~7e",
    "a~20b": "a~7e20b",
    "~u2603": "~7eu2603",
    "~U2603": "~U2603",
  };
  for (const [name, lockName] of Object.entries(named)) equal(escapeLockName(name), lockName);
});

Deno.test("Dot segments and a leading slash are escaped", () => {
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
  for (const [name, lockName] of Object.entries(named)) equal(escapeLockName(name), lockName);
});

Deno.test("docs/internals/protocol.md lists every operation with its fields and permission", () => {
  const page = readFileSync(new URL("../../../docs/internals/protocol.md", import.meta.url), "utf8");
  for (const [op, { fields, defaults = {}, answer, right }] of Object.entries<OperationSchema>(OPERATIONS)) {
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

Deno.test("checkRequest validates every field in the schema", () => {
  for (const [op, { fields }] of Object.entries<OperationSchema>(OPERATIONS)) {
    for (const name of Object.keys(fields)) {
      // A nested array is invalid for every field type.
      const told = checkRequest({ id: 1, op, version: 1, [name]: [[]] });
      ok("fault" in told && !told.message.includes(`field "${name}": no such`), JSON.stringify(told));
    }
  }
});

Deno.test("[P-9] checkRequest rejects unknown fields in nested objects", () => {
  for (const field of ["id", "op", "toString", "colour"]) {
    const told = checkRequest({ id: 1, op: "hello", version: 1, client: { name: "a", [field]: 1 } });
    match(
      "fault" in told ? told.message : "",
      new RegExp(`^Invalid field "client.${field}": no such field\\.$`),
    );
  }
});

Deno.test("[P-15] [P-16] decodeServerMessage keeps valid resume error fields and drops malformed ones", () => {
  const response = (fields: object) => ({
    id: 1,
    ok: false,
    error: { code: "BAD_REQUEST", message: "", ...fields },
  });
  const decode = (fields: object) => decodeServerMessage(JSON.stringify(response(fields)));
  const valid = { sessionUnknown: true, lastResumeId: 9 };
  deepEqual(decode(valid), response(valid));
  deepEqual(decode({ sessionUnknown: "yes", lastResumeId: "9" }), response({}));
});
