/**
 * Fencing tokens in lock files: reads the record of a file whose claim was just given, and writes what
 * {@link nextToken} says. A record that is missing, damaged or below the floor of the ledger is made anew
 * inside a transaction of the ledger.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { type Ledger, LedgerBusyError, LedgerError, TOKEN_MAX } from "./ledger.ts";
import type { LockFile, LockFiles } from "./lock_files.ts";
import {
  type FileRecord,
  hasValue,
  LINE_BYTES,
  LockFileError,
  type Origin,
  readMode,
  readNumber,
  readOrigin,
  type TokenRecord,
  writeLine,
} from "./record.ts";

/** The part of the ledger that provides numbers above all tokens. */
export type TokenSource = Pick<Ledger, "floor" | "reserve" | "cover">;

/** How often a damaged record is read again: it may just be being written. */
const READ_TRIES = 3;

/** Most tokens of a name that are written ahead. */
const WRITE_AHEAD_MAX = 1024;

/** Assigns the tokens of a directory. */
export class Tokens {
  readonly #calls: FileCalls;
  readonly #files: LockFiles;
  readonly #ledger: TokenSource;
  readonly #line = new Uint8Array(LINE_BYTES);

  readonly #isAlone: boolean;

  /** `isAlone`: no other daemon uses the directory. */
  constructor(
    calls: FileCalls,
    files: LockFiles,
    { ledger, isAlone }: { readonly ledger: TokenSource; readonly isAlone: boolean },
  ) {
    this.#calls = calls;
    this.#files = files;
    this.#ledger = ledger;
    this.#isAlone = isAlone;
  }

  /**
   * Returns the token for a grant in `mode` under a claim that was just granted. `lines` is the content of
   * the file, read under that claim. Throws a LockFileError, LedgerError or LedgerBusyError, and then no
   * token is used.
   *
   * A daemon that has the directory to itself remembers the record, and writes ahead of it, so that most
   * grants of a busy name write nothing. After a restart the unused numbers are skipped.
   */
  next(file: LockFile, mode: Mode, lines: Uint8Array): number {
    const record = file.record ?? this.#recordIn(file, lines);
    const { token, write } = nextToken(mode, record);
    if (!write) {
      if (token > file.writtenNumber) this.#ledger.cover(token);
      if (this.#isAlone) file.record = record;
      return token;
    }
    // Another daemon that wrote the first record could not know that this one created the file.
    const ours: Origin = hasValue(record.origin) ? "D" : "d";
    const next = { ...write, origin: file.created ? ours : record.origin };
    if (!this.#isAlone || write.number > file.writtenNumber) {
      const number = write.number + (this.#isAlone ? file.writeAhead : 0);
      this.#ledger.cover(number);
      this.#write(file, { ...next, number });
      file.writtenNumber = number;
      file.writeAhead = Math.min(2 * file.writeAhead, WRITE_AHEAD_MAX);
    }
    if (this.#isAlone) file.record = next;
    return token;
  }

  #recordIn(file: LockFile, lines: Uint8Array): FileRecord {
    const number = readNumber(lines, 0, "T");
    if (!this.#usable(number)) return this.#ledger.reserve((base) => this.#initialise(file, base));
    return { number, mode: readMode(lines, 0), origin: readOrigin(lines, 0) };
  }

  /**
   * Whether tokens may continue from that number: not if it is from before the floor, or was never assigned.
   */
  #usable(number: number): boolean {
    return number >= this.#ledger.floor && number <= TOKEN_MAX;
  }

  /** Returns the record of a file in which a lock is held. Throws a LockFileError. */
  recordOf(file: LockFile): FileRecord {
    const record = file.record ?? this.#read(file);
    if (!record) throw new LockFileError(`Cannot read ${file.path}: its token record is gone`);
    return record;
  }

  /**
   * Records that the file has a value block, or none any more, under a claim that excludes other writers.
   * Throws a LockFileError.
   */
  markValue(file: LockFile, how: "set" | "removed", record = this.recordOf(file)): void {
    const { origin: before } = record;
    const origin = (how === "set" ? before.toUpperCase() : before.toLowerCase()) as Origin;
    if (origin === before) return;
    const mark = (present: FileRecord) => {
      const marked = { ...present, origin };
      this.#write(file, marked);
      file.writtenNumber = present.number;
      if (file.record) file.record = marked;
    };
    try {
      if (this.#isAlone || this.#usable(record.number)) return mark(record);
      // It is from before a restart: a grant in CR or NL at another daemon may be making it anew.
      this.#ledger.reserve(() => mark(this.recordOf(file)));
    } catch (error) {
      const isOfLedger = error instanceof LedgerError || error instanceof LedgerBusyError;
      throw isOfLedger ? new LockFileError(error.message) : error;
    }
  }

  /** Creates the record of a file without one, after checking again that no other daemon has done so. */
  #initialise(file: LockFile, base: number): FileRecord {
    const found = this.#read(file);
    if (found && this.#usable(found.number)) return found;
    const origin = found?.origin ?? (file.created ? "d" : "f");
    const record: FileRecord = { number: base + 1, mode: "NL", origin };
    this.#write(file, record);
    return record;
  }

  #read(file: LockFile): FileRecord | undefined {
    for (let tries = READ_TRIES; tries > 0; tries--) {
      const bytes = this.#calls.read(file.fd, this.#line, 0);
      if (bytes < 0) throw new LockFileError(`Cannot read ${file.path}: ${errnoText(-bytes)}`);
      if (bytes === 0) return undefined;
      const number = readNumber(this.#line, 0, "T");
      if (bytes === LINE_BYTES && number >= 0) {
        return { number, mode: readMode(this.#line, 0), origin: readOrigin(this.#line, 0) };
      }
    }
    return undefined;
  }

  #write(file: LockFile, record: FileRecord): void {
    writeLine(this.#line, 0, { letter: "T", ...record });
    const bytes = this.#files.write(file, this.#line, 0);
    if (bytes === LINE_BYTES) return;
    const fault = bytes < 0 ? errnoText(-bytes) : "the disk is full";
    throw new LockFileError(`Cannot write ${file.path}: ${fault}`);
  }
}

/**
 * Returns the token of a grant in `mode`, and the record to write before it; no record when it stays as it
 * is.
 *
 * Every daemon computes the token alone, without a further lock around reading and writing. The claim that it
 * has just got already excludes every daemon that could write another record:
 *
 * - EX: there are no other holders.
 * - PW: others hold CR at most, and CR never writes.
 * - PR, CW: others may hold the same mode, and read the same record. The first of them begins a *class*: it
 *   writes one more, and its mode. All that find their own mode as the class share that token; two that begin
 *   it at the same moment write the same bytes.
 * - CR, NL: they may run beside the others, so they write nothing and use the present number. For them EX
 *   leaves the record one above its own token, so that a later CR is above it without writing.
 *
 * So tokens never decrease, and each grant has a greater one than every earlier grant that conflicts with it.
 */
export function nextToken(mode: Mode, record: TokenRecord): { token: number; write?: TokenRecord } {
  const { number } = record;
  switch (mode) {
    case "NL":
    case "CR":
      return { token: number };
    case "CW":
    case "PR":
      return record.mode === mode
        ? { token: number }
        : { token: number + 1, write: { number: number + 1, mode } };
    case "PW":
      return { token: number + 1, write: { number: number + 1, mode } };
    case "EX":
      return { token: number + 1, write: { number: number + 2, mode } };
  }
}
