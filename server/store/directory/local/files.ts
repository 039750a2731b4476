/**
 * File access for a local directory, using only portable Deno APIs. Failures throw OS errors.
 *
 * @module
 */
import { dirname } from "node:path";
import { assert } from "../../../runtime/assert.ts";
import { isSystemError } from "../../../runtime/system_error.ts";
import { writeAllSync } from "../../../runtime/write_all.ts";
import { decodeLines, encodeLines, JournalDamagedError } from "../../journal/codec.ts";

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
function inheritOwner(path: string, groupMode: number): void {
  const { uid, gid, mode } = Deno.statSync(dirname(path));
  if (Deno.build.os === "windows") return;
  const attempt = (change: () => void) => {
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
  const hasGroup = attempt(() => Deno.chownSync(path, uid, gid)) ||
    (isForGroup && attempt(() => Deno.chownSync(path, null, gid)));
  if (hasGroup && isForGroup) attempt(() => Deno.chmodSync(path, groupMode));
}

/** Reads up to `length` bytes. */
export function readAt(file: Deno.FsFile, offset: number, length: number): Uint8Array {
  const bytes = new Uint8Array(length);
  file.seekSync(offset, Deno.SeekMode.Start);
  return bytes.subarray(0, file.readSync(bytes) ?? 0);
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

/** An append-only file of journal lines (`../journal/codec.ts`). */
export class RecordFile<T extends object> implements Disposable {
  readonly #path: string;
  readonly #open: typeof openFile;
  #file: Deno.FsFile | undefined;
  #bytes = 0;
  /** The file, if its position is known to be `#bytes`, which saves a seek per append. */
  #positioned: Deno.FsFile | undefined;
  #bytesMax = COMPACTION_BYTES_MIN;
  /** Whether the directory entry may not be on disk, because the file was created or replaced. */
  #isEntryNew = true;
  /** The file that a running compaction writes. */
  #next: { readonly file: Deno.FsFile; bytes: number } | undefined;

  constructor(path: string, open: typeof openFile = openFile) {
    this.#path = path;
    this.#open = open;
  }

  get #current(): Deno.FsFile {
    return this.#file ??= this.#open(this.#path);
  }

  /**
   * Yields the records, and cuts off an incomplete final line. Throws a {@link JournalDamagedError} for a
   * damaged line, or skips it if `onDamaged` is given.
   */
  *recover(onDamaged?: () => void): Generator<T> {
    assert(this.#bytes === 0 && !this.#next, "a file is recovered before it is written");
    for (let length = CHUNK_BYTES;;) {
      const start: number = this.#bytes;
      const chunk = readAt(this.#current, start, length);
      for (const { records, end } of decodeLines(chunk)) {
        if (records) yield* records as readonly T[];
        else if (onDamaged) onDamaged();
        else throw new JournalDamagedError(this.#path, `bad checksum at byte ${this.#bytes}`);
        this.#bytes = start + end;
      }
      if (chunk.length < length) break;
      // A single line may be longer than a chunk.
      if (this.#bytes === start) length *= 2;
    }
    this.#current.truncateSync(this.#bytes);
  }

  get needsCompaction(): boolean {
    return this.#bytes > this.#bytesMax && !this.#next;
  }

  get isCompacting(): boolean {
    return this.#next !== undefined;
  }

  /** Appends one line. The remains of a failed write lack a newline, and the next line overwrites them. */
  append(line: Uint8Array): void {
    const file = this.#current;
    if (file !== this.#positioned) file.seekSync(this.#bytes, Deno.SeekMode.Start);
    this.#positioned = undefined;
    writeAllSync(file, line);
    this.#bytes += line.length;
    this.#positioned = file;
  }

  /** Appends one line to the new file of the running compaction. */
  copy(line: Uint8Array): void {
    assert(this.#next, "a compaction is running");
    this.#next.bytes += writeAt(this.#next.file, this.#next.bytes, line);
  }

  /** Makes the appended lines durable. */
  sync(): void {
    this.#current.syncDataSync();
    if (this.#isEntryNew) syncDirectory(dirname(this.#path));
    this.#isEntryNew = false;
  }

  /** Starts a new file with these records. Later lines must be appended and also copied. */
  beginCompaction(records: readonly T[]): void {
    this.abortCompaction();
    // If this compaction fails, do not retry it at every append.
    this.#bytesMax = this.#bytes + COMPACTION_BYTES_MIN;
    const next = this.#next = { file: this.#open(`${this.#path}.new`), bytes: 0 };
    next.file.truncateSync();
    for (const line of encodeLines(records)) this.copy(line);
  }

  /** Replaces the file. Until the next {@link sync}, a power failure may bring back the old one. */
  finishCompaction(): void {
    if (!this.#next) return;
    const { file, bytes } = this.#next;
    file.syncDataSync();
    // Windows cannot rename over an open file.
    file.close();
    this.#file?.close();
    this.#next = this.#file = undefined;
    Deno.renameSync(`${this.#path}.new`, this.#path);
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
