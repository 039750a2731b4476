import { deepEqual, equal, match, ok } from "node:assert/strict";
import { readFileSync } from "node:fs";
import fc from "fast-check";
import { checkRequest, decodeServerMessage } from "../../../client/protocol/codec.ts";
import { lockNameFault } from "../../../client/protocol/names.ts";
import { OPERATIONS, type OperationSchema } from "../../../client/protocol/operations.ts";
import { escapeName, unescapeName } from "../../../client/typescript/web_locks.ts";

/**
 * Arbitrary strings, biased towards characters that affect escaping.
 */
const text = fc.array(
  fc.oneof(
    fc.constantFrom("\ufffd", "fffd", "000a", "\n", "\ud83d", "\udd12", "~", " ", "a"),
    fc.integer({ min: 0, max: 0xffff }).map((unit) => String.fromCharCode(unit)),
  ),
  { maxLength: 30 },
).map((units) => units.join(""));

Deno.test("Web Locks escaping round-trips any string through a valid lock name", () => {
  fc.assert(fc.property(text, (name) => {
    equal(lockNameFault(escapeName(name)), undefined);
    equal(unescapeName(escapeName(name)), name);
  }));
});

Deno.test("Web Locks escaping leaves plain lock names unchanged", () => {
  fc.assert(fc.property(text, (name) => {
    if (lockNameFault(name) === undefined && !name.includes("\ufffd")) equal(escapeName(name), name);
  }));
});

Deno.test("docs/internals/protocol.md lists every operation with its fields and permission", () => {
  const page = readFileSync(new URL("../../../docs/internals/protocol.md", import.meta.url), "utf8");
  for (
    const [op, { fields, defaults = {}, response, permission }] of Object.entries<OperationSchema>(OPERATIONS)
  ) {
    const requestFields = Object.entries(fields).map(([name, type]) => {
      return type.endsWith("?") || name in defaults ? ` ${name}?` : ` ${name}`;
    });
    const responseFields = Object.entries(response).map(([name, type]) =>
      type.endsWith("?") ? ` ${name}?` : ` ${name}`
    );
    const lines = `\n→ ${op}${requestFields.join("")}\n←${responseFields.join("")}\n`;
    ok(page.includes(lines), `docs/internals/protocol.md lacks${lines}`);
    const [, documented] = new RegExp(`^ *\\| (?:\\w+, )*${op}(?:, \\w+)* +\\| \`(\\w+)\``, "m").exec(page) ??
      [];
    equal(documented, permission, `the permission of ${op} in docs/internals/protocol.md`);
  }
});

Deno.test("checkRequest validates every field in the schema", () => {
  for (const [op, { fields }] of Object.entries<OperationSchema>(OPERATIONS)) {
    for (const name of Object.keys(fields)) {
      // A nested array is invalid for every field type.
      const result = checkRequest({ id: 1, op, version: 1, [name]: [[]] });
      ok("fault" in result && !result.message.includes(`field "${name}": no such`), JSON.stringify(result));
    }
  }
});

Deno.test("[P-9] checkRequest rejects unknown fields in nested objects", () => {
  for (const field of ["id", "op", "toString", "colour"]) {
    const result = checkRequest({ id: 1, op: "hello", version: 1, client: { name: "a", [field]: 1 } });
    match(
      "fault" in result ? result.message : "",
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
  const valid = { lastResumeId: 9 };
  deepEqual(decode(valid), response(valid));
  deepEqual(decode({ lastResumeId: "9" }), response({}));
});
