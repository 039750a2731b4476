/**
 * The lock file header format: 32-byte lines, each with a type letter, a number, a mode, an origin and a
 * checksum.
 *
 * ```text
 * T0000001805234567 PR d 9f3c12ab   token record: highest token, mode of its grants, creator of the file
 * W0001763724600123 EX d 1b2c3d4e   wait note of a daemon: wall clock in ms, mode for which it waits
 * G0021474945794465 EX d 5e6f7a8b   64 cells for grace marks: grace, run and count in one number, mode
 * ```
 *
 * See `tokens.ts`, `notes.ts` and `grace_marks.ts` in `directory/`. The ledger uses the same line format.
 *
 * The checksum is the FNV-1a hash of the preceding characters. It detects torn writes and content written by
 * other programs.
 *
 * @module
 */
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";

/** Length of a line, including the newline. */
export const LINE_BYTES = 32;
/** Number of daemons of a directory that can leave grace marks. */
export const MARK_CELLS = 64;
/** Number of bytes that every acquire reads: record, note and cells. */
export const HEAD_BYTES = (2 + MARK_CELLS) * LINE_BYTES;

/** Returns the offset of a cell for grace marks, in bytes. */
export function cellAt(cell: number): number {
  return (2 + cell) * LINE_BYTES;
}

/**
 * The creator of a lock file: a daemon of this project (`d`; it may be removed again) or another program
 * (`f`). The capital letter means that the file has a value block, and must be kept.
 */
export type Origin = "d" | "f" | "D" | "F";

const ORIGINS: Readonly<Record<number, Origin>> = { 0x64: "d", 0x66: "f", 0x44: "D", 0x46: "F" };
const DIGITS = 16;
const HALF = 10 ** (DIGITS / 2);
const MODE_AT = 18;
const ORIGIN_AT = 21;
const CHECK_AT = 23;
const SPACE = 0x20;
const NEWLINE = 0x0a;
const ZERO = 0x30;
const HEX = "0123456789abcdef";

/** Writes the line at `offset`. */
export function writeLine(
  into: Uint8Array,
  offset: number,
  line: { letter: string; number: number; mode: Mode; origin: Origin },
): void {
  assert(Number.isSafeInteger(line.number) && line.number >= 0, "a line holds a safe integer");
  into[offset] = line.letter.charCodeAt(0);
  // Each half fits in 32 bits, where division is much faster.
  const high = Math.floor(line.number / HALF);
  writeHalf(into, offset + 1, high);
  writeHalf(into, offset + 1 + DIGITS / 2, line.number - high * HALF);
  into[offset + MODE_AT - 1] = into[offset + ORIGIN_AT - 1] = into[offset + CHECK_AT - 1] = SPACE;
  into[offset + MODE_AT] = line.mode.charCodeAt(0);
  into[offset + MODE_AT + 1] = line.mode.charCodeAt(1);
  into[offset + ORIGIN_AT] = line.origin.charCodeAt(0);
  const check = fnv1a(into, offset, offset + CHECK_AT);
  for (let digit = 0; digit < 8; digit++) {
    into[offset + CHECK_AT + digit] = HEX.charCodeAt((check >>> (28 - 4 * digit)) & 15);
  }
  into[offset + LINE_BYTES - 1] = NEWLINE;
}

function writeHalf(into: Uint8Array, offset: number, half: number): void {
  for (let at = offset + DIGITS / 2 - 1, rest = half | 0; at >= offset; at--, rest = rest / 10 | 0) {
    into[at] = ZERO + rest % 10;
  }
}

/** Reads the number of the line at `offset`; returns -1 when there is no complete line with that letter. */
export function readNumber(from: Uint8Array, offset: number, letter: string): number {
  if (from[offset] !== letter.charCodeAt(0) || from[offset + LINE_BYTES - 1] !== NEWLINE) return -1;
  const check = fnv1a(from, offset, offset + CHECK_AT);
  for (let digit = 0; digit < 8; digit++) {
    if (from[offset + CHECK_AT + digit] !== HEX.charCodeAt((check >>> (28 - 4 * digit)) & 15)) return -1;
  }
  let number = 0;
  // Compute the digit before adding it: a sum that includes the character code would be rounded near 2^53.
  for (let at = offset + 1; at <= offset + DIGITS; at++) number = number * 10 + ((from[at] as number) - ZERO);
  return number;
}

/** Reads the mode of a line with a valid number. */
export function readMode(from: Uint8Array, offset: number): Mode {
  const [first, second] = [from[offset + MODE_AT], from[offset + MODE_AT + 1]];
  for (const mode of MODES) {
    if (mode.charCodeAt(0) === first && mode.charCodeAt(1) === second) return mode;
  }
  return "NL";
}

/** Reads the origin of a line with a valid number. */
export function readOrigin(from: Uint8Array, offset: number): Origin {
  return ORIGINS[from[offset + ORIGIN_AT] as number] ?? "f";
}

/** Whether a file with that origin has a value block. */
export function hasValue(origin: Origin): boolean {
  return origin === "D" || origin === "F";
}

/** Computes the 32-bit FNV-1a hash of a range of bytes. */
export function fnv1a(bytes: Uint8Array, start: number, end: number): number {
  let hash = 0x811c9dc5;
  for (let at = start; at < end; at++) hash = Math.imul(hash ^ (bytes[at] as number), 0x01000193);
  return hash >>> 0;
}

/** A lock file cannot be read or written; the message says which and why. */
export class LockFileError extends Error {
  override readonly name = "LockFileError";
}

/** The record of tokens in a lock file. */
export interface TokenRecord {
  /** The highest assigned token. */
  readonly number: number;
  /** The mode whose grants may share the token `number`, or NL if it cannot be shared. */
  readonly mode: Mode;
}

/** The token record of a lock file, and the creator of the file. */
export interface FileRecord extends TokenRecord {
  readonly origin: Origin;
}
