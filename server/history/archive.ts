/**
 * Keeps a daemon's database usable and within its limits. It replaces a damaged file, falls back to memory,
 * and gives way when the disk fills up. Like the database, it runs in the worker.
 *
 * @module
 */
import { rmSync, statfsSync } from "node:fs";
import { dirname } from "node:path";
import type { HistoryGap } from "../../client/protocol/messages.ts";
import { HistoryDatabase } from "./database.ts";
import type { Batch, Query, QueryResult } from "./entries.ts";

const MEMORY_BYTES_MAX = 16 * 2 ** 20;
/** The history does not shrink further on a full disk. */
const DISK_BYTES_MIN = 2 ** 20;

export interface ArchiveOptions {
  /** The file's path without its extension. Undefined to keep the history in memory. */
  readonly stem: string | undefined;
  readonly ageMsMax: number;
  readonly bytesMax: number;
}

export class Archive {
  readonly #options: ArchiveOptions;
  readonly #warn: (finding: string) => void;
  #database: HistoryDatabase;
  /** Undefined while the history is in memory. */
  #file: LockedFile | undefined;
  /** The entries that were lost, until that fact has been written. */
  #lost: HistoryGap | undefined;

  constructor(options: ArchiveOptions, warn: (finding: string) => void) {
    this.#options = options;
    this.#warn = warn;
    this.#database = this.#openOrFallBack(() => this.#open());
  }

  /** Writes a batch, or else reports a gap. */
  write(batch: Batch): void {
    const { to } = batch.period;
    try {
      this.#database.pruneByAge(to - this.#options.ageMsMax);
      this.#database.pruneBySize(this.#bytesMax());
      if (this.#lost) this.#database.deleteUnfinished();
      this.#database.write(this.#lost ? { ...batch, gaps: [...batch.gaps, this.#lost] } : batch);
      this.#lost = undefined;
    } catch (error) {
      const from = Math.min(
        this.#lost?.from ?? to,
        ...batch.records.map(({ entries }) => entries[0]?.requested ?? to),
      );
      if (!this.#lost || isDamage(error)) this.#onFailure("write", error);
      this.#lost = { message: "Entries could not be written. See the server log.", from, ...this.#lost, to };
    }
  }

  endPeriod(): void {
    try {
      this.#database.endPeriod("stopped");
    } catch (error) {
      this.#onFailure("write", error);
    }
  }

  /** Returns undefined on failure. */
  query(query: Query): QueryResult | undefined {
    try {
      const result = this.#database.query(query);
      return this.#lost ? { ...result, gaps: [...result.gaps, this.#lost] } : result;
    } catch (error) {
      this.#onFailure("read", error);
      return undefined;
    }
  }

  close(): void {
    this.#database.close();
    this.#file?.lock.close();
  }

  #open(): HistoryDatabase {
    const { stem } = this.#options;
    this.#file = stem === undefined ? undefined : lockFile(stem);
    try {
      return openDatabase(this.#file);
    } catch (error) {
      if (!isDamage(error)) throw error;
      return this.#replaceDamaged();
    }
  }

  #openOrFallBack(open: () => HistoryDatabase): HistoryDatabase {
    try {
      return open();
    } catch (error) {
      this.#warn(`Cannot open the history at ${this.#options.stem}.db, so it is kept in memory: ${error}`);
      this.#file?.lock.close();
      this.#file = undefined;
      return openDatabase(undefined);
    }
  }

  #onFailure(verb: string, error: unknown): void {
    if (!isDamage(error)) return this.#warn(`Cannot ${verb} the history: ${error}`);
    this.#database.close();
    this.#database = this.#openOrFallBack(() => this.#replaceDamaged());
  }

  #replaceDamaged(): HistoryDatabase {
    const { path } = this.#file!;
    Deno.renameSync(path, `${path}.damaged`);
    rmSync(`${path}-wal`, { force: true });
    this.#warn(`The history was damaged, and has been moved to ${path}.damaged. You can delete that file.`);
    this.#lost = {
      from: 0,
      to: Date.now(),
      message: "Earlier entries were lost, because the file was damaged.",
    };
    return openDatabase(this.#file);
  }

  /** The history takes at most half of the space that it could, so it never fills the journal's disk. */
  #bytesMax(): number {
    const { bytesMax } = this.#options;
    if (!this.#file) return Math.min(bytesMax, MEMORY_BYTES_MAX);
    if (Deno.permissions.querySync({ name: "sys", kind: "statfs" }).state !== "granted") return bytesMax;
    const { bavail, bsize } = statfsSync(dirname(this.#file.path));
    return Math.min(bytesMax, Math.max(DISK_BYTES_MIN, (this.#database.bytes + bavail * bsize) / 2));
  }
}

interface LockedFile {
  readonly path: string;
  readonly lock: Deno.FsFile;
}

/** Locks `STEM.db` or, while other daemons use that, `STEM.2.db` and so on. */
function lockFile(stem: string): LockedFile {
  for (let number = 1;; number++) {
    const path = number === 1 ? `${stem}.db` : `${stem}.${number}.db`;
    const lock = openPrivate(`${path}.lock`);
    if (lock.tryLockSync(true)) return { path, lock };
    lock.close();
  }
}

function openDatabase(file: LockedFile | undefined): HistoryDatabase {
  // SQLite would create the file readable by everyone.
  if (file) openPrivate(file.path).close();
  return new HistoryDatabase(file?.path ?? ":memory:");
}

function openPrivate(path: string): Deno.FsFile {
  return Deno.openSync(path, { read: true, write: true, create: true, mode: 0o600 });
}

/** Detects SQLITE_CORRUPT and SQLITE_NOTADB by their fixed texts, because Deno may omit `errcode`. */
function isDamage(error: unknown): boolean {
  return error instanceof Error && /malformed|not a database/.test(error.message);
}
