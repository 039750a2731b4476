/**
 * Random text for properties.
 *
 * @module
 */
import fc from "fast-check";

const SURROGATES = { first: 0xd800, count: 0x800 };

/** Any code points, as `fc.string({ unit: "binary" })`, which takes seconds to build a table of them all. */
export const ANY_TEXT: fc.Arbitrary<string> = fc.string({
  unit: fc.nat(0x10ffff - SURROGATES.count).map((code) =>
    String.fromCodePoint(code < SURROGATES.first ? code : code + SURROGATES.count)
  ),
});
