/**
 * One fencing token counter for all names. Tokens are allocated in blocks, by raising the limit in the
 * `tokens` file. That file has two copies of the limit in separate disk blocks, so one of them survives a
 * torn write. It is kept outside the journal, so that tokens keep rising after a repair.
 *
 * The next daemon skips the unused part of a block. With large blocks, a few restarts would move the tokens
 * further ahead of the clock than a restore expects (`token_floor.ts`), and tokens would fall. So the first
 * block is small, and each later one doubles, so that a daemon skips no more tokens than it has issued.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { assert } from "../../../runtime/assert.ts";
import { tokenFloorAt } from "../../token_floor.ts";
import { DirectoryError } from "../errors.ts";
import { decodeLines, encodeLine } from "../../journal/codec.ts";
import { readAt, writeAt } from "./files.ts";

/** The clock's floor rises by this much in 4 ms, which is less than any restart takes. */
const BLOCK_TOKENS_MIN = 2 ** 8;
export const BLOCK_TOKENS_MAX = 2 ** 20;
/** Far above any real token, with headroom below 2^53. */
export const TOKEN_MAX = Number.MAX_SAFE_INTEGER - 64 * BLOCK_TOKENS_MAX;
const COPY_BYTES = 4_096;
const COPY_OFFSETS = [0, COPY_BYTES];

/**
 * Returns a number that no token of the directory has exceeded. Throws a DirectoryError if that is unknown.
 */
export function readFloor(file: Deno.FsFile, path: string, wallMs: number): number {
  const highest = Math.max(...readLimits(file));
  if (highest < 0 && file.statSync().size > 0) {
    throw new DirectoryError(
      `Cannot use ${path}: the file is corrupt. Delete it. The journal has a copy of the token limit.`,
    );
  }
  const floor = Math.max(highest, tokenFloorAt(wallMs), 0);
  if (floor > TOKEN_MAX) {
    throw new DirectoryError(`Cannot use ${path}: fencing tokens are exhausted at ${floor}.`);
  }
  return floor;
}

/**
 * Syncs a new limit to both copies, the lower one first. A torn write then leaves the previous limit, and
 * later damage to either copy leaves the new one.
 */
export function writeLimit(file: Deno.FsFile, limit: number): void {
  const [first = -1, second = -1] = readLimits(file);
  const copy = Buffer.concat([encodeLine([{ limit }])], COPY_BYTES);
  for (const offset of first <= second ? COPY_OFFSETS : COPY_OFFSETS.toReversed()) {
    writeAt(file, offset, copy);
    file.syncDataSync();
  }
}

/** Returns the limit in each copy, or -1 if the copy is damaged or missing. */
function readLimits(file: Deno.FsFile): number[] {
  return COPY_OFFSETS.map((offset) => {
    const [line] = decodeLines(readAt(file, offset, COPY_BYTES));
    return (line?.records?.[0] as { limit: number } | undefined)?.limit ?? -1;
  });
}

/** Issues the tokens above `floor`. Throws if a block cannot be allocated. */
export class TokenCounter {
  readonly #file: Deno.FsFile;
  #token: number;
  /** The highest token that the file on disk allows. */
  #limit = 0;
  #blockTokens = BLOCK_TOKENS_MIN;

  constructor(file: Deno.FsFile, floor: number) {
    assert(Number.isSafeInteger(floor) && floor >= 0, "the token floor is a non-negative integer");
    this.#file = file;
    this.#token = floor;
    this.#allocateBlock();
  }

  get limit(): number {
    return this.#limit;
  }

  /** Returns a token above all earlier ones. */
  next(): number {
    if (this.#token >= this.#limit) this.#allocateBlock();
    return ++this.#token;
  }

  /** Makes all later tokens exceed `floor`, and returns a number that no token has exceeded. */
  raise(floor: number): number {
    this.#token = Math.max(this.#token, floor);
    if (this.#token > this.#limit) {
      this.#blockTokens = BLOCK_TOKENS_MIN;
      this.#allocateBlock();
    }
    return this.#token;
  }

  #allocateBlock(): void {
    assert(this.#token >= this.#limit, "a block is allocated only when the previous one is used up");
    if (this.#token > TOKEN_MAX) throw new DirectoryError(`Fencing tokens are exhausted at ${this.#token}.`);
    const limit = this.#token + this.#blockTokens;
    writeLimit(this.#file, limit);
    this.#limit = limit;
    this.#blockTokens = Math.min(2 * this.#blockTokens, BLOCK_TOKENS_MAX);
  }
}
