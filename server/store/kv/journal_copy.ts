/**
 * The active daemon's copy of its journal, which it puts back if the database loses commits.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { decodeChunk, type Head } from "./keys.ts";

/** One term's chunks, as they are stored, so that the large ones are compressed. */
export class JournalCopy {
  /** In the order of their positions. The last ones may not be committed. */
  #chunks: { readonly position: number; readonly value: Uint8Array }[] = [];

  add(position: number, value: Uint8Array): void {
    this.#chunks.push({ position, value });
  }

  /** Drops the chunks that a snapshot has replaced. */
  trim({ first }: Head): void {
    if ((this.#chunks[0]?.position ?? first) >= first) return;
    this.#chunks = this.#chunks.filter(({ position }) => position >= first);
  }

  /**
   * Yields the lines that `head` commits, in pieces of about `bytesMax`. Writing the small chunks back one by
   * one would take a commit for each.
   */
  *pieces({ first, end }: Head, bytesMax: number): Generator<Uint8Array> {
    let parts: Uint8Array[] = [];
    let length = 0;
    for (const { position, value } of this.#chunks) {
      if (position < first || position >= end) continue;
      const bytes = decodeChunk(value);
      if (length > 0 && length + bytes.length > bytesMax) {
        yield Buffer.concat(parts);
        [parts, length] = [[], 0];
      }
      parts.push(bytes);
      length += bytes.length;
    }
    if (length > 0) yield Buffer.concat(parts);
  }
}
