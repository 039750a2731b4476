/**
 * File access for a local directory, using only portable Deno APIs. Failures throw OS errors.
 *
 * @module
 */
import { dirname } from "node:path";
import { assert } from "../../../runtime/assert.ts";
import { isSystemError } from "../../../runtime/system_error.ts";
import { writeAllSync } from "../../../runtime/write_all.ts";
import { decodeLines, encodeLine, encodeLines } from "../../journal/codec.ts";
import { checkFormat, FORMAT, type Format, JournalDamagedError } from "../../journal/format.ts";

const CHUNK_BYTES = 2 ** 20;
/** A file is compacted once it exceeds this size and has doubled since the last compaction. */
const COMPACTION_BYTES_MIN = 16 * 2 ** 20;

/** Opens a private file for reading and writing, and creates it if it is missing. */
export function openFile(path: string): Deno.FsFile {
  const existing = ifExists(() => Deno.openSync(path, { read: true, write: true }));
  if (existing) return existing;
  const file = Deno.openSync(path, { read: true, write: true, create: true, mode: 0o600 });
  inheritOwner(path, 0o660);
  return file;
}

/** Creates a private directory if it is missing. Its parent must exist. */
export function makeSubdirectory(path: string): void {
  if (ifExists(() => Deno.statSync(path))) return;
  // `recursive` accepts a directory that another process has just created.
  Deno.mkdirSync(path, { recursive: true, mode: 0o700 });
  inheritOwner(path, 0o2770);
}

/**
 * Gives a new file its directory's owner and, if the group may write there, its group. The next daemon may
 * run as that owner or as another member of the group.
 */
export function inheritOwner(path: string, groupMode: number): void {
  const { uid, gid, mode } = Deno.statSync(dirname(path));
  if (Deno.build.os === "windows") return;
  const succeeds = (change: () => void) => {
    try {
      change();
      return true;
    } catch (error) {
      // Only root can give a file away, and not every file system has owners.
      if (!isSystemError(error)) throw error;
      return false;
    }
  };
  const isForGroup = (mode! & 0o020) !== 0;
  const hasGroup = succeeds(() => Deno.chownSync(path, uid, gid)) ||
    (isForGroup && succeeds(() => Deno.chownSync(path, null, gid)));
  if (hasGroup && isForGroup) succeeds(() => Deno.chmodSync(path, groupMode));
}

/**
 * Returns fewer than `length` bytes only at the end of the file. A single read is also short if it fails
 * partway, and the rest of a journal would then be cut off as an incomplete line.
 */
export function readAt(file: Deno.FsFile, offset: number, length: number): Uint8Array {
  const bytes = new Uint8Array(length);
  file.seekSync(offset, Deno.SeekMode.Start);
  let done = 0;
  while (done < length) {
    const count = file.readSync(bytes.subarray(done));
    if (!count) break;
    done += count;
  }
  return bytes.subarray(0, done);
}

/** Writes all of `bytes`, and returns their number. */
export function writeAt(file: Deno.FsFile, offset: number, bytes: Uint8Array): number {
  file.seekSync(offset, Deno.SeekMode.Start);
  writeAllSync(file, bytes);
  return bytes.length;
}

/** Runs `work`, and returns undefined if the file that it uses does not exist. */
export function ifExists<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return undefined;
    throw error;
  }
}

/** Makes created, renamed and deleted files durable. Windows has no such call. */
export function syncDirectory(path: string): void {
  if (Deno.build.os === "windows") return;
  using directory = Deno.openSync(path);
  directory.syncSync();
}

/** Parses JSON, and returns undefined if the text is incomplete or damaged. */
export function parseJson<T>(text: string): T | undefined {
  try {
    return JSON.parse(text);
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}

/** How far a journal has got: the number of its file, which each compaction raises, and its length. */
export type Extent = readonly [generation: number, bytes: number];

/** The first line of a journal file. */
interface Header extends Format {
  readonly generation: number;
}

/** An append-only file of journal lines (`../journal/codec.ts`). */
export class RecordFile<T extends object> implements Disposable {
  readonly #path: string;
  readonly #open: typeof openFile;
  #file: Deno.FsFile | undefined;
  #generation = 0;
  #format = FORMAT.format;
  #bytes = 0;
  /** The file, if its position is known to be `#bytes`, which saves a seek per append. */
  #positioned: Deno.FsFile | undefined;
  #bytesMax = COMPACTION_BYTES_MIN;
  /** Whether the directory entry may not be on disk, because the file was created or replaced. */
  #isEntryNew = true;
  /** The file that a running compaction writes. */
  #next: { readonly file: Deno.FsFile; readonly generation: number; bytes: number } | undefined;

  constructor(path: string, open: typeof openFile = openFile) {
    this.#path = path;
    this.#open = open;
  }

  get #current(): Deno.FsFile {
    return this.#file ??= this.#open(this.#path);
  }

  get extent(): Extent {
    return [this.#generation, this.#bytes];
  }

  /**
   * Yields the records of the complete lines, and changes nothing. Throws a {@link JournalDamagedError} for a
   * damaged or missing line, and the errors of {@link checkFormat}. A salvage skips such a line instead. If
   * `mayBeTorn` is true of the extent before the line, the file ends there.
   */
  *read({ isSalvage = false, mayBeTorn = (_extent: Extent): boolean => false } = {}): Generator<T> {
    assert(this.#bytes === 0 && !this.#next, "a file is read before it is written");
    for (let length = CHUNK_BYTES;;) {
      const start: number = this.#bytes;
      const chunk = readAt(this.#current, start, length);
      for (const { records, offset = this.#bytes, end } of decodeLines(chunk)) {
        if (!isSalvage && (!records || offset !== this.#bytes)) {
          if (mayBeTorn(this.extent)) return;
          const fault = records ? "a line is missing" : "bad checksum";
          throw new JournalDamagedError(this.#path, `${fault} at byte ${this.#bytes}`);
        }
        if (records && offset === 0) this.#readHeader((records[0] ?? {}) as Header);
        else yield* (records ?? []) as readonly T[];
        this.#bytes = start + end;
      }
      if (chunk.length < length) break;
      // A single line may be longer than a chunk.
      if (this.#bytes === start) length *= 2;
    }
  }

  #readHeader(header: Header): void {
    checkFormat(header, this.#path);
    this.#generation = header.generation;
    this.#format = header.format;
  }

  /** Whether an earlier release has written the file. It must be replaced before anything is appended. */
  get hasEarlierFormat(): boolean {
    return this.#format < FORMAT.format;
  }

  /** Durably replaces the file by one with these records. */
  replace(records: readonly T[], generation?: number): void {
    this.beginCompaction(records, generation);
    this.finishCompaction();
    this.sync();
  }

  /** Prepares a file that has been read for appends: cuts off a torn end, or writes the first line. */
  prepare(): void {
    this.#current.truncateSync(this.#bytes);
    if (this.#bytes === 0) this.append([{ ...FORMAT, generation: this.#generation } as T]);
    // The previous daemon may have died before a sync, and clients are about to learn of its last changes.
    this.sync();
  }

  get needsCompaction(): boolean {
    return this.#bytes > this.#bytesMax && !this.#next;
  }

  get isCompacting(): boolean {
    return this.#next !== undefined;
  }

  /** Appends one line. The remains of a failed write lack a newline, and the next line overwrites them. */
  append(records: readonly T[]): void {
    const line = encodeLine(records, this.#bytes);
    const file = this.#current;
    if (file !== this.#positioned) file.seekSync(this.#bytes, Deno.SeekMode.Start);
    this.#positioned = undefined;
    writeAllSync(file, line);
    this.#bytes += line.length;
    this.#positioned = file;
  }

  /** Appends one line to the new file of the running compaction. */
  copy(records: readonly T[]): void {
    const next = this.#next;
    assert(next, "a compaction is running");
    next.bytes += writeAt(next.file, next.bytes, encodeLine(records, next.bytes));
  }

  /** Makes the appended lines durable. */
  sync(): void {
    this.#current.syncDataSync();
    if (this.#isEntryNew) syncDirectory(dirname(this.#path));
    this.#isEntryNew = false;
  }

  /** Starts a new file with these records. Later lines must be appended and also copied. */
  beginCompaction(records: readonly T[], generation = this.#generation + 1): void {
    this.abortCompaction();
    // If this compaction fails, do not retry it at every append.
    this.#bytesMax = this.#bytes + COMPACTION_BYTES_MIN;
    const next = this.#next = { file: this.#open(`${this.#path}.new`), generation, bytes: 0 };
    next.file.truncateSync();
    this.copy([{ ...FORMAT, generation } as T]);
    for (const line of encodeLines(records, next.bytes)) next.bytes += writeAt(next.file, next.bytes, line);
  }

  /** Replaces the file. Until the next {@link sync}, a power failure may bring back the old one. */
  finishCompaction(): void {
    if (!this.#next) return;
    const { file, generation, bytes } = this.#next;
    file.syncDataSync();
    // Windows cannot rename over an open file.
    file.close();
    this.#file?.close();
    this.#next = this.#file = undefined;
    Deno.renameSync(`${this.#path}.new`, this.#path);
    this.#generation = generation;
    this.#format = FORMAT.format;
    this.#bytes = bytes;
    this.#bytesMax = Math.max(COMPACTION_BYTES_MIN, 2 * bytes);
    this.#isEntryNew = true;
  }

  /** Deletes the new file of the running compaction, if there is one. */
  abortCompaction(): void {
    if (!this.#next) return;
    this.#next.file.close();
    this.#next = undefined;
    ifExists(() => Deno.removeSync(`${this.#path}.new`));
  }

  [Symbol.dispose](): void {
    this.abortCompaction();
    this.#file?.close();
    this.#file = undefined;
  }
}
