/**
 * The writer of a daemon's session journal. Each daemon records its sessions that have a grace period, with
 * their locks and waits, so that another daemon can restore them (`recovery.ts`).
 *
 * Besides entries (`../journal/records.ts`), a journal has a header, which identifies the run (one lifetime
 * of a daemon process). There is no fsync: a journal survives a process crash, but not a power failure.
 *
 * The file name contains the daemon's grace mark cell, which reserves the cell while the file exists.
 *
 * See `docs/internals/design/0027-session-journal.md` for the rationale.
 *
 * @module
 */
import { ERRNO, errnoName } from "../../../ffi/errno.ts";
import { type FileCalls, LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { encodeLine, encodeLines } from "../journal/codec.ts";
import type { JournalRecord } from "../journal/records.ts";

/** A journal is compacted when it exceeds this size. */
const BYTES_MAX = 4 * 2 ** 20;
/** How much of a journal is read at once, in bytes. */
export const CHUNK_BYTES = 2 ** 20;
/** The byte that a journal's writer locks for its lifetime. */
export const OWNER_BYTE = 0;
/** The tolerance for an NFS server's clock, which is read from coarse file timestamps. */
const SERVER_CLOCK_TOLERANCE_MS = 50;
/** File name suffix of a journal that is still being built. */
export const TEMP_SUFFIX = ".new";
export const JOURNAL_NAME = /^journal-(\d+)-(\d+)-[^.]+$/;
/**
 * A deleted journal leaves an empty tombstone file, which invalidates the grace marks of its run. Tombstones
 * have their own subdirectory because the journal directory is listed often.
 */
export const TOMBSTONE_DIRECTORY = "ended";

/** Returns the grace mark cells reserved by the journals in a directory, ignoring the run `ownRun`. */
export function cellsOfJournals(directory: string, ownRun?: number): ReadonlySet<number> {
  const names = [...Deno.readDirSync(`${directory}/${PRIVATE_DIRECTORY}`)].map(({ name }) =>
    JOURNAL_NAME.exec(name)
  );
  return new Set(names.flatMap((match) => match && Number(match[2]) !== ownRun ? Number(match[1]) : []));
}

/** The journal header. `run` and `cell` match the daemon's grace marks. */
export interface Run {
  readonly run: number;
  readonly cell: number;
  /** The daemon is on NFS, where the journal lags behind the responses and may lack the latest grants. */
  readonly isOnNfs?: boolean;
  /** On NFS, the daemon shut down cleanly, so the journal contains all renewals. */
  readonly isClosed?: boolean;
  /** The kernel's boot id. Absent on NFS, where hosts use the server's clock instead. */
  readonly boot?: string | undefined;
  /** The boot time, in Unix milliseconds, by the wall clock that the journal's timestamps use. */
  readonly epochMs?: number;
  /** The boot time by the NFS server's clock. Absent until that clock has been read. */
  readonly serverEpochMs?: number;
  /** When the daemon was first seen to be dead, in milliseconds since boot. */
  readonly deadMs?: number;
  /** One more than the highest generation among the daemons that were dead when this run started. */
  readonly generation?: number;
}

/** An open and locked journal file. */
interface JournalFile {
  readonly fd: number;
  header: Run;
  bytes: number;
}

type WriterState =
  | { readonly kind: "absent" }
  | { readonly kind: "current"; readonly file: JournalFile }
  /** The file lacks changes but could not be deleted, so the next daemon would trust stale data. */
  | { readonly kind: "outdated" };

/** Options of {@link JournalWriter}. */
export interface JournalWriterOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly clock: Pick<Clock, "now" | "wallMs">;
  readonly run: Run;
  /** Returns {@link Run.generation}. */
  readonly generation: () => number;
  /** Called when the journal becomes outdated. The daemon must then neither respond nor write any file. */
  readonly onOutdated?: ((error: Error) => void) | undefined;
}

/**
 * Writes this daemon's journal, which does not exist before the first {@link replace}.
 *
 * Any failed write deletes the journal and throws, because readers conclude that a lock missing from a
 * journal is free. Without a journal they honour all of the run's grace marks, which preserves exclusion.
 */
export class JournalWriter {
  readonly #options: JournalWriterOptions;
  readonly #calls: FileCalls;
  #run: Run;
  #path: string;
  #state: WriterState = { kind: "absent" };
  /** The file that a running compaction writes. */
  #next: JournalFile | undefined;
  #bytesMax = BYTES_MAX;

  constructor(options: JournalWriterOptions) {
    this.#options = options;
    this.#calls = options.calls;
    this.#run = options.run;
    this.#path = this.#newPath();
  }

  get run(): Run {
    return this.#run;
  }

  get isOutdated(): boolean {
    return this.#state.kind === "outdated";
  }

  get needsCompaction(): boolean {
    return this.#state.kind === "current" && this.#state.file.bytes > this.#bytesMax && !this.#next;
  }

  /** Deletes the journal if the NFS server has dropped our lock on it. */
  discardIfLost(): void {
    const state = this.#state;
    if (state.kind !== "current" || this.#calls.read(state.file.fd, new Uint8Array(1), 0) >= 0) return;
    this.#discard(new Error("The NFS server has lost the file or its lock."));
  }

  append(entries: readonly JournalRecord[]): void {
    const state = this.#state;
    if (state.kind !== "current") throw new Error("Cannot write the journal: it was lost or has failed.");
    this.#orDiscard(() => {
      this.#write(state.file, entries);
      if (this.#next) this.#write(this.#next, entries);
    });
  }

  replace(entries: readonly JournalRecord[]): void {
    if (this.isOutdated) this.#discard(new Error("An earlier write failed."));
    if (this.isOutdated) throw new Error(`Cannot delete the outdated journal ${this.#path}.`);
    this.beginCompaction(entries);
    this.finishCompaction();
  }

  beginCompaction(entries: readonly JournalRecord[]): void {
    this.#abortCompaction();
    const header = { ...this.#run, generation: this.#options.generation(), epochMs: this.#epochMs };
    const path = this.#path + TEMP_SUFFIX;
    this.#orDiscard(() => {
      const fd = this.#calls.open(path, "open-or-create");
      if (fd < 0) throw new Error(`Cannot write ${path}: ${errnoName(-fd)}.`);
      this.#next = { fd, header, bytes: 0 };
      const locked = this.#calls.tryLock(fd, LOCK_WRITE, OWNER_BYTE, 1);
      if (locked < 0) throw new Error(`Cannot lock ${path}: ${errnoName(-locked)}.`);
      this.#write(this.#next, [header, ...entries]);
    });
  }

  finishCompaction(): void {
    const file = this.#next;
    assert(file, "a compaction is in progress");
    this.#orDiscard(() => Deno.renameSync(this.#path + TEMP_SUFFIX, this.#path));
    this.#next = undefined;
    this.#enter({ kind: "current", file });
    this.#bytesMax = Math.max(BYTES_MAX, 2 * file.bytes);
  }

  /**
   * Records that the NFS server's clock read `serverMs` at some point after the monotonic time `sinceMs`.
   * Call this regularly, because the server's clock may drift or step.
   */
  recordServerClock(serverMs: number, sinceMs: number): void {
    const previousMs = this.#run.serverEpochMs ?? this.#epochMs;
    // Clamp the previous estimate to the possible range, so that a slow response does not move it.
    const nearestMs = Math.min(
      Math.max(previousMs, serverMs - this.#options.clock.now()),
      serverMs - sinceMs,
    );
    const serverEpochMs = Math.abs(nearestMs - previousMs) < SERVER_CLOCK_TOLERANCE_MS
      ? previousMs
      : Math.round(nearestMs);
    this.#run = { ...this.#run, serverEpochMs };
    this.#amendHeader("serverEpochMs", serverEpochMs);
  }

  /** Closes the journal so that other daemons can take over, or deletes it if `isEmpty`. */
  close(isEmpty: boolean): void {
    this.#abortCompaction();
    if (isEmpty || this.isOutdated) this.#calls.unlink(this.#path);
    else if (this.#run.isOnNfs) this.#amendHeader("isClosed", true);
    this.#enter({ kind: "absent" });
  }

  /** Appends a new header if it fits. The journal stays valid without it, as readers skip a partial line. */
  #amendHeader<K extends keyof Run>(key: K, value: Run[K]): void {
    if (this.#state.kind !== "current" || this.#state.file.header[key] === value) return;
    const { file } = this.#state;
    const header = { ...file.header, [key]: value };
    const line = encodeLine([header]);
    if (this.#calls.write(file.fd, line, file.bytes) < line.length) return;
    file.header = header;
    file.bytes += line.length;
  }

  #write(file: JournalFile, records: readonly (JournalRecord | Run)[]): void {
    for (const bytes of encodeLines(records)) {
      const written = this.#calls.write(file.fd, bytes, file.bytes);
      if (written < bytes.length) {
        throw new Error(
          `Cannot write the journal: ${written < 0 ? errnoName(-written) : "the disk is full"}.`,
        );
      }
      file.bytes += written;
    }
  }

  #orDiscard(write: () => void): void {
    try {
      write();
    } catch (error) {
      this.#discard(error as Error);
      throw error;
    }
  }

  #discard(cause: Error): void {
    this.#abortCompaction();
    // Unlink before closing, because an unlocked journal looks like a dead daemon's.
    const result = this.#state.kind === "absent" ? 0 : this.#calls.unlink(this.#path);
    if (result >= 0 || result === -ERRNO.ENOENT) {
      this.#enter({ kind: "absent" });
      // On NFS, other daemons may have cached the old name as a dead daemon's journal.
      this.#path = this.#newPath();
      return;
    }
    this.#enter({ kind: "outdated" });
    const failure = `Journal ${this.#path} can be neither written nor deleted (${errnoName(-result)}).`;
    this.#options.onOutdated?.(new Error(`${failure} Repair the disk and restart. ${cause.message}`));
  }

  #enter(state: WriterState): void {
    if (this.#state.kind === "current") this.#calls.close(this.#state.file.fd);
    this.#state = state;
  }

  #abortCompaction(): void {
    if (!this.#next) return;
    this.#calls.close(this.#next.fd);
    this.#calls.unlink(this.#path + TEMP_SUFFIX);
    this.#next = undefined;
  }

  #newPath(): string {
    const { cell, run } = this.#run;
    return `${this.#options.directory}/${PRIVATE_DIRECTORY}/journal-${cell}-${run}-${crypto.randomUUID()}`;
  }

  get #epochMs(): number {
    return Math.round(epochMsOf(this.#options.clock));
  }
}
