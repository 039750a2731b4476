/**
 * Issues fencing tokens. After a kernel lock is granted, the file's token record is read and updated
 * according to {@link nextToken}. A record that is missing, corrupt or below the ledger's floor is
 * reinitialized in a ledger transaction.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { LedgerError, TOKEN_MAX } from "../format/ledger.ts";
import { type Ledger, LedgerBusyError } from "./ledger.ts";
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
} from "../format/record.ts";

/** The ledger operations that keep new tokens above all earlier ones. */
export type TokenSource = Pick<Ledger, "floor" | "reserve" | "cover">;

/** Read attempts for a record that looks corrupt, since a concurrent write may be in progress. */
const READ_TRIES = 3;

/** Assigns the tokens of a directory. */
export class Tokens {
  readonly #calls: FileCalls;
  readonly #files: LockFiles;
  readonly #ledger: TokenSource;
  readonly #line = new Uint8Array(LINE_BYTES);

  constructor(calls: FileCalls, files: LockFiles, ledger: TokenSource) {
    this.#calls = calls;
    this.#files = files;
    this.#ledger = ledger;
  }

  /**
   * Returns the token for a grant in `mode` under a kernel lock that was just granted. `lines` is the content
   * of the file, read under that kernel lock. Throws a LockFileError, LedgerError or LedgerBusyError, and
   * then no token is used.
   *
   * @param staged The new start of the file, to be written together with the record. Only for EX.
   */
  next(file: LockFile, mode: Mode, lines: Uint8Array, staged = this.#line): number {
    const number = readNumber(lines, 0, "T");
    const record = this.#usable(number)
      ? { number, mode: readMode(lines, 0), origin: readOrigin(lines, 0) }
      : this.#ledger.reserve((base) => this.#initialise(file, mode, base, staged));
    if (typeof record === "number") return record;
    const { token, write } = nextToken(mode, record);
    this.#ledger.cover(write?.number ?? token);
    if (write) this.#write(file, write, originOf(file, record.origin), staged);
    return token;
  }

  /**
   * Whether tokens may continue from a number. It is stale if below the floor, and bogus if above the
   * maximum.
   */
  #usable(number: number): boolean {
    return number >= this.#ledger.floor && number <= TOKEN_MAX;
  }

  /** Returns the record of a file in which a lock is held. Throws a LockFileError. */
  recordOf(file: LockFile): FileRecord {
    const record = this.#read(file);
    if (!record) throw new LockFileError(`Cannot read ${file.path}: its token record is missing or corrupt.`);
    return record;
  }

  /**
   * Records whether the file has a value block. Requires a kernel lock that excludes other writers. Throws a
   * LockFileError.
   */
  markValue(file: LockFile, how: "set" | "removed", record = this.recordOf(file)): void {
    const { origin: before } = record;
    const origin = (how === "set" ? before.toUpperCase() : before.toLowerCase()) as Origin;
    if (origin === before) return;
    const mark = (present: FileRecord) => this.#write(file, present, origin);
    try {
      if (this.#usable(record.number)) return mark(record);
      // The record predates a restart, so a CR or NL grant on another daemon may be reinitializing it.
      this.#ledger.reserve(() => mark(this.recordOf(file)));
    } catch (error) {
      const isLedgerError = error instanceof LedgerError || error instanceof LedgerBusyError;
      throw isLedgerError ? new LockFileError(error.message) : error;
    }
  }

  /**
   * Writes a file's first record, for a grant in `mode`, and returns the grant's token. If another daemon has
   * written a record in the meantime, returns that record instead.
   */
  #initialise(
    file: LockFile,
    mode: Mode,
    base: number,
    staged: Uint8Array<ArrayBuffer>,
  ): number | FileRecord {
    const existing = this.#read(file);
    if (existing && this.#usable(existing.number)) return existing;
    const first: TokenRecord = { number: base + 1, mode: "NL" };
    const { token, write = first } = nextToken(mode, first);
    this.#write(file, write, originOf(file, existing?.origin ?? "f"), staged);
    return token;
  }

  #read(file: LockFile): FileRecord | undefined {
    for (let tries = READ_TRIES; tries > 0; tries--) {
      const bytes = this.#calls.read(file.fd, this.#line, 0);
      if (bytes < 0) throw new LockFileError(`Cannot read ${file.path}: ${errnoText(-bytes)}.`);
      if (bytes === 0) return undefined;
      const number = readNumber(this.#line, 0, "T");
      if (bytes === LINE_BYTES && number >= 0) {
        return { number, mode: readMode(this.#line, 0), origin: readOrigin(this.#line, 0) };
      }
    }
    return undefined;
  }

  #write(file: LockFile, { number, mode }: TokenRecord, origin: Origin, lines = this.#line): void {
    writeLine(lines, 0, { letter: "T", number, mode, origin });
    const bytes = this.#files.write(file, lines, 0);
    if (bytes === lines.length) return;
    const fault = bytes < 0 ? errnoText(-bytes) : "the disk is full";
    throw new LockFileError(`Cannot write ${file.path}: ${fault}.`);
  }
}

/** Corrects a record's origin, which does not show that we created the file if another daemon wrote it. */
function originOf(file: LockFile, recorded: Origin): Origin {
  if (!file.created) return recorded;
  return hasValue(recorded) ? "D" : "d";
}

/**
 * Returns the token for a grant in `mode` and, if the record changes, the record to write before granting.
 *
 * The read-modify-write needs no extra lock, because the kernel lock already excludes every daemon that could
 * write a different record:
 *
 * - EX: there are no other holders.
 * - PW: others hold CR at most, and CR never writes.
 * - PR, CW: other daemons may hold the same mode and read the same record. The first increments the number
 *   and stores its mode. Later grants that find their own mode share that token. Two daemons that race to be
 *   first write identical bytes.
 * - CR, NL: these can coexist with writers, so they use the current number without writing. EX stores its
 *   token plus one, so that a later CR grant still gets a higher token.
 *
 * Tokens therefore never decrease, and each grant's token exceeds that of every earlier conflicting grant.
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
