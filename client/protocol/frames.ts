/**
 * Splits a TCP byte stream into lines (`docs/internals/protocol.md` [P-1], [P-3], [P-4], [P-6], [P-7]).
 *
 * This is a synchronous push parser. It keeps no reference to its input, so callers can reuse one read
 * buffer.
 *
 * ```text
 * OPEN → OPEN    [push]  an incomplete line (shorter than frameBytesMax) is buffered in the tail
 * OPEN → FAULTY  [push]  a line is too long or not UTF-8; the tail is discarded and parsing stops
 * ```
 *
 * @module
 */
import type { Fault } from "./codes.ts";
import { FRAME_BYTES_MAX_DEFAULT } from "./limits.ts";

const LF = 0x0a;
const NO_BYTES = new Uint8Array(0);
const TAIL_BYTES_MIN = 256;
/**
 * A tail buffer larger than this is freed after use, so that idle connections do not retain memory for the
 * longest line they ever received.
 */
const TAIL_BYTES_KEPT = 1_024;

// The strict decoder is more than twice as slow, so it runs only if the lenient result contains U+FFFD. Both
// keep byte order marks, which would otherwise be stripped only when a line happens to start a packet.
const LENIENT = new TextDecoder("utf-8", { ignoreBOM: true });
const STRICT = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });

/** A fatal framing error: `LIMIT` for an oversized line [P-3], `BAD_REQUEST` for invalid UTF-8 [P-4]. */
export type FrameFault = Fault<"LIMIT" | "BAD_REQUEST">;

/**
 * Splits one stream into lines. After a fault it returns no more lines.
 *
 * ```ts
 * import { deepEqual, equal } from "node:assert/strict";
 *
 * const frames = new LineFrames();
 * const bytes = new TextEncoder().encode('{"id":1}\r\n\n{"id"');
 * deepEqual(frames.push(bytes), ['{"id":1}']);
 * deepEqual(frames.push(new TextEncoder().encode(":2}\n")), ['{"id":2}']);
 * equal(frames.fault, undefined);
 * ```
 */
export class LineFrames {
  readonly #frameBytesMax: number;
  readonly #lengthMin: 0 | 1;
  #fault: FrameFault | undefined;
  #tail: Uint8Array<ArrayBuffer> = NO_BYTES;
  #tailBytes = 0;

  /**
   * @param frameBytesMax Maximum line length in bytes, including the line terminator.
   * @param which Whether to return empty lines, which are significant in some protocols.
   */
  constructor(
    frameBytesMax: number = FRAME_BYTES_MAX_DEFAULT,
    which: "without empty lines" | "with empty lines" = "without empty lines",
  ) {
    this.#frameBytesMax = frameBytesMax;
    this.#lengthMin = which === "with empty lines" ? 0 : 1;
  }

  /**
   * The error that stopped parsing, if any. Process the lines from `push` first, since they precede the
   * error.
   */
  get fault(): FrameFault | undefined {
    return this.#fault;
  }

  /** Consumes a chunk and returns the lines that it completes, without terminators. */
  push(bytes: Uint8Array): readonly string[] {
    const lines: string[] = [];
    if (this.#fault !== undefined) return lines;
    // Most chunks are whole lines. Searching and slicing a Node `Buffer` costs more than decoding it.
    if (this.#tailBytes === 0 && bytes[bytes.length - 1] === LF) {
      this.#read(bytes, lines);
      return lines;
    }
    const last = bytes.lastIndexOf(LF);
    let start = 0;
    if (this.#tailBytes > 0 && last >= 0) {
      start = bytes.indexOf(LF) + 1;
      if (!this.#appendTail(bytes.subarray(0, start - 1))) return lines;
      this.#readEach(this.#tail.subarray(0, this.#tailBytes), lines);
      this.#tailBytes = 0;
      if (this.#tail.length > TAIL_BYTES_KEPT) this.#tail = NO_BYTES;
    }
    if (start <= last && this.#fault === undefined) this.#read(bytes.subarray(start, last + 1), lines);
    if (last + 1 < bytes.length && this.#fault === undefined) this.#appendTail(bytes.subarray(last + 1));
    return lines;
  }

  /**
   * Fast path: decodes a block that ends with LF in one call. This is safe because LF never occurs inside a
   * multi-byte UTF-8 sequence.
   */
  #read(block: Uint8Array, lines: string[]): void {
    const text = block.length > this.#frameBytesMax ? undefined : LENIENT.decode(block);
    if (text === undefined || text.includes("\uFFFD")) return this.#readEach(block.subarray(0, -1), lines);
    for (let start = 0; start < text.length;) {
      const end = text.indexOf("\n", start);
      this.#addLine(text.slice(start, end), lines);
      start = end + 1;
    }
  }

  /** Slow path: decodes lines one at a time and stops at the first invalid line. */
  #readEach(block: Uint8Array, lines: string[]): void {
    for (let start = 0; start <= block.length && this.#fault === undefined;) {
      const found = block.indexOf(LF, start);
      const end = found < 0 ? block.length : found;
      if (end - start >= this.#frameBytesMax) return this.#failTooLong();
      let text: string;
      try {
        text = STRICT.decode(block.subarray(start, end));
      } catch (error) {
        if (error instanceof TypeError) return this.#fail("BAD_REQUEST", "Invalid frame: not valid UTF-8.");
        throw error;
      }
      this.#addLine(text, lines);
      start = end + 1;
    }
  }

  /** Buffers part of a line. Returns false if the line exceeds the limit. */
  #appendTail(bytes: Uint8Array): boolean {
    const length = this.#tailBytes + bytes.length;
    if (length >= this.#frameBytesMax) {
      this.#failTooLong();
      return false;
    }
    if (length > this.#tail.length) {
      const capacity = Math.min(Math.max(length, this.#tail.length * 2, TAIL_BYTES_MIN), this.#frameBytesMax);
      const grown = new Uint8Array(capacity);
      grown.set(this.#tail.subarray(0, this.#tailBytes));
      this.#tail = grown;
    }
    this.#tail.set(bytes, this.#tailBytes);
    this.#tailBytes = length;
    return true;
  }

  #failTooLong(): void {
    this.#fail("LIMIT", `Frame too large: the limit is ${this.#frameBytesMax} bytes (frameBytesMax).`);
  }

  #fail(code: FrameFault["code"], message: string): void {
    this.#fault = { code, message };
    this.#tail = NO_BYTES;
    this.#tailBytes = 0;
  }

  #addLine(text: string, lines: string[]): void {
    const line = text.endsWith("\r") ? text.slice(0, -1) : text;
    if (line.length >= this.#lengthMin) lines.push(line);
  }
}
