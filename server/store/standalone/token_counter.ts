/**
 * One fencing token counter for all names. Tokens are reserved in blocks by raising the limit in the ledger,
 * which has the format of `directory/ledger.ts`, so both kinds of daemon continue above each other's tokens.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import { floorOf, LedgerError, LIMIT_STEP, LIMITS_AT, TOKEN_MAX } from "../format/ledger.ts";
import { LINE_BYTES, readNumber, writeLine } from "../format/record.ts";
import { readAt, writeAt } from "./files.ts";

/** Returns a number that no token of the directory has exceeded. Throws a LedgerError if that is unknown. */
export function readFloor(ledger: Deno.FsFile, path: string, wallMs: number): number {
  return floorOf(path, {
    highest: Math.max(...readLimits(ledger)),
    isEmpty: ledger.statSync().size === 0,
    wallMs,
  });
}

/** Syncs a new limit to disk in place of the lower copy, so that the higher copy survives a torn write. */
export function writeLimit(ledger: Deno.FsFile, number: number): void {
  const [first = -1, second = -1] = readLimits(ledger);
  const line = new Uint8Array(LINE_BYTES);
  writeLine(line, 0, { letter: "L", number, mode: "NL", origin: "d" });
  writeAt(ledger, LIMITS_AT[first <= second ? 0 : 1], line);
  ledger.syncDataSync();
}

function readLimits(ledger: Deno.FsFile): number[] {
  return LIMITS_AT.map((at) => readNumber(readAt(ledger, at, LINE_BYTES), 0, "L"));
}

/** Issues the tokens above `floor`. Throws if a block cannot be reserved. */
export class TokenCounter {
  readonly #ledger: Deno.FsFile;
  #token: number;
  /** The highest token that the ledger on disk allows. */
  #limit = 0;

  constructor(ledger: Deno.FsFile, floor: number) {
    assert(Number.isSafeInteger(floor) && floor >= 0, "the token floor is a non-negative integer");
    this.#ledger = ledger;
    this.#token = floor;
    this.#reserve();
  }

  /** Returns a token above all earlier ones. */
  next(): number {
    if (this.#token >= this.#limit) this.#reserve();
    return ++this.#token;
  }

  /** Makes all later tokens exceed `floor`, and returns a number that no token has exceeded. */
  raise(floor: number): number {
    this.#token = Math.max(this.#token, floor);
    if (this.#token > this.#limit) this.#reserve();
    return this.#token;
  }

  #reserve(): void {
    assert(this.#token >= this.#limit, "a block is reserved only when the previous one is used up");
    if (this.#token > TOKEN_MAX) throw new LedgerError(`Fencing tokens are exhausted at ${this.#token}.`);
    writeLimit(this.#ledger, this.#token + LIMIT_STEP);
    this.#limit = this.#token + LIMIT_STEP;
  }
}
