/**
 * The audit log: one line per administrative action, independent of the main log and its level.
 *
 * Records are written synchronously with O_APPEND, so they survive a process crash. They are then synced to
 * disk in the background, in batches, and {@link AuditFile.close} waits for the last sync. A record that
 * cannot be written goes to the main log instead: a full disk must not cost clients their locks.
 *
 * Sources: open(2), write(2), fdatasync(2).
 *
 * @module
 */
import { closeSync, constants, fdatasync, openSync, writeSync } from "node:fs";
import { promisify } from "node:util";
import type { Clock } from "../runtime/clock.ts";
import { createLog, type LineWriter, type Log, type LogFields } from "../runtime/log.ts";
import { withErrorContext } from "../runtime/system_error.ts";
import { writeAllSync } from "../runtime/write_all.ts";

/** A destination for audit records. */
export interface Audit {
  readonly counts: { readonly written: number; readonly failed: number };
  record(event: string, fields: LogFields): void;
}

/** Writes the audit records into the log, as `audit.…`. */
export function auditInLog(log: Log): Audit {
  const counts = { written: 0, failed: 0 };
  return {
    counts,
    record(event, fields) {
      counts.written++;
      log.info(`audit.${event}`, fields);
    },
  };
}

export interface AuditFileOptions {
  /** Path of the file, created if missing. */
  readonly path: string;
  /** If set, records go to this writer (standard output) instead of the file. */
  readonly output?: LineWriter | undefined;
  /** Logs records that could not be written. */
  readonly log: Log;
  readonly clock: Pick<Clock, "wallMs">;
  /** Opens the path for appending. Replaced by tests that simulate failures. */
  readonly open?: (path: string) => AuditSink;
}

/** The file operations that the audit log uses. */
export type AuditSink = Pick<Deno.FsFile, "writeSync" | "syncData" | "close">;

/** Discards writes after {@link AuditFile.close}. */
const NULL_SINK: AuditSink = {
  writeSync: (bytes) => bytes.length,
  syncData: () => Promise.resolve(),
  close() {},
};

const FILE_MODE = 0o640;
const ENCODER = new TextEncoder();

export class AuditFile implements Audit, AsyncDisposable {
  readonly counts = { written: 0, failed: 0 };
  readonly #options: AuditFileOptions;
  readonly #lines: Log;
  readonly #open: (path: string) => AuditSink;
  #sink: AuditSink;
  /** Whether the last write was partial, in which case the next record needs a leading newline. */
  #isTorn = false;
  /** Files with unsynced records. The value is true if a record arrived after the current sync started. */
  readonly #unsynced = new Map<AuditSink, boolean>();
  #syncing: Promise<void> | undefined;

  /** Opens the file, or throws a system error. */
  constructor(options: AuditFileOptions) {
    this.#options = options;
    const { output } = options;
    this.#open = options.open ?? (output ? () => outputSink(output) : openSink);
    this.#sink = this.#open(options.path);
    this.#lines = createLog({ level: "info", clock: options.clock, write: (line) => this.#write(line) });
  }

  record(event: string, fields: LogFields): void {
    try {
      this.#lines.info(event, fields);
      this.counts.written++;
    } catch (error) {
      if (!isSystemError(error)) throw error;
      this.counts.failed++;
      this.#options.log.error("audit.failed", { error, record: { event, ...fields } });
    }
  }

  /**
   * Reopens the path after log rotation. The old file is closed once it is synced. On failure, throws a
   * system error and keeps using the old file.
   */
  reopen(): void {
    const before = this.#sink;
    // Keep #isTorn, because this may be the same file. At worst a new file starts with an empty line.
    this.#sink = this.#open(this.#options.path);
    if (!this.#unsynced.has(before)) before.close();
  }

  /** Waits until all records are on disk, and closes the file. */
  async close(): Promise<void> {
    await this.#syncing;
    this.#sink.close();
    this.#sink = NULL_SINK;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #write(line: string): void {
    const bytes = ENCODER.encode(this.#isTorn ? `\n${line}` : line);
    const writePart = (rest: Uint8Array) => {
      const sent = this.#sink.writeSync(rest);
      this.#isTorn = sent < rest.length;
      return sent;
    };
    writeAllSync({ writeSync: writePart }, bytes);
    this.#unsynced.set(this.#sink, true);
    this.#syncing ??= this.#syncAll();
  }

  async #syncAll(): Promise<void> {
    for (const sink of this.#unsynced.keys()) {
      while (this.#unsynced.get(sink)) {
        this.#unsynced.set(sink, false);
        await sink.syncData().catch((error) => this.#syncFailed(error));
      }
      this.#unsynced.delete(sink);
      try {
        if (sink !== this.#sink) sink.close();
      } catch (error) {
        this.#syncFailed(error);
      }
    }
    this.#syncing = undefined;
  }

  #syncFailed(error: unknown): void {
    if (!isSystemError(error)) throw error;
    // EINVAL is expected for pipes and terminals, which cannot be synced.
    if ((error as { code?: unknown }).code !== "EINVAL") {
      this.#options.log.error("audit.sync_failed", { error });
    }
  }
}

/**
 * Opens a file, pipe or terminal. `O_NONBLOCK` makes writes to a stalled pipe fail instead of blocking the
 * daemon.
 */
function openSink(path: string): AuditSink {
  const { O_APPEND, O_CREAT, O_NOCTTY, O_NONBLOCK, O_RDWR, O_WRONLY } = constants;
  const open = (access: number) =>
    openSync(path, access | O_APPEND | O_CREAT | O_NOCTTY | O_NONBLOCK, FILE_MODE);
  const fd = withErrorContext(`Cannot open the audit file ${JSON.stringify(path)}`, () => {
    try {
      return open(O_WRONLY);
    } catch (error) {
      if ((error as { code?: unknown }).code !== "ENXIO") throw error;
      // A FIFO without a reader can only be opened read-write (fifo(7)).
      return open(O_RDWR);
    }
  });
  return {
    writeSync: (bytes) => writeSync(fd, bytes),
    syncData: () => promisify(fdatasync)(fd),
    close: () => closeSync(fd),
  };
}

function outputSink(output: LineWriter): AuditSink {
  const writeSync = (bytes: Uint8Array) => {
    if (output.write(new TextDecoder().decode(bytes))) return bytes.length;
    throw output.failure ??
      Object.assign(new Error("The reader of standard output has stalled."), { code: "EAGAIN" });
  };
  return { ...NULL_SINK, writeSync };
}

/** Whether an error comes from the operating system. Deno uses classes for some and `code` for the rest. */
function isSystemError(error: unknown): error is Error {
  return error instanceof Error &&
    (typeof (error as { code?: unknown }).code === "string" ||
      Object.values(Deno.errors).some((kind) => error instanceof kind));
}
