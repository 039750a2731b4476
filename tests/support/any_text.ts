/**
 * Random strings for property tests.
 *
 * @module
 */
import fc from "fast-check";

const SURROGATES = { first: 0xd800, count: 0x800 };

/** Like `fc.string({ unit: "binary" })`, without the seconds spent building a code point table. */
export const ANY_TEXT: fc.Arbitrary<string> = fc.string({
  unit: fc.nat(0x10ffff - SURROGATES.count).map((code) =>
    String.fromCodePoint(code < SURROGATES.first ? code : code + SURROGATES.count)
  ),
});
