/**
 * Random strings for property tests.
 *
 * @module
 */
import fc from "fast-check";
import { lockNameFault } from "../../client/protocol/names.ts";

const SURROGATES = { first: 0xd800, count: 0x800 };

/** Like `fc.string({ unit: "binary" })`, without the seconds spent building a code point table. */
export const ANY_TEXT: fc.Arbitrary<string> = fc.string({
  unit: fc.nat(0x10ffff - SURROGATES.count).map((code) =>
    String.fromCodePoint(code < SURROGATES.first ? code : code + SURROGATES.count)
  ),
});

/** Valid lock names that are special to file systems, URLs, JSON or shells, or resemble each other. */
export const AWKWARD_NAMES: string[] = [
  ...["city/München", "city/Mu\u0308nchen", "city/münchen", "file/Q3 report.pdf", "{user:1}:cart", "pr#12"],
  ...[
    "/srv/data",
    "%2Fsrv%2Fdata",
    "/srv/*",
    "api*1",
    "api*+",
    "50%",
    ".",
    "..",
    "../x",
    "/",
    " ",
    "a+b?c&d",
  ],
  ...[
    ".distrilock/owner",
    "__proto__",
    '"\\',
    "$(id) `id` 'x'",
    "-42",
    "\ufeffa",
    "a\u2028b",
    "\uffff",
    "🔒",
  ],
  ...["x".repeat(300), "x".repeat(1_024), "é".repeat(512), '"'.repeat(1_024)],
];

const PIECES = fc.constantFrom(...'a./*%=1 "\\#éǩ🔒', "..", "%2F", "%C3%A9", ".lck", "語".repeat(28));

/** Valid lock names, many of them similar to each other. */
export const ANY_NAME: fc.Arbitrary<string> = fc.oneof(
  fc.constantFrom(...AWKWARD_NAMES),
  fc.string({ unit: PIECES, maxLength: 4 }),
  ANY_TEXT,
).filter((name) => lockNameFault(name) === undefined);
