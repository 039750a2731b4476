/**
 * The audit log: who did what to others, one record per line, separate from the log and its level.
 *
 * When the call returns, the kernel has the record (one write(2) with O_APPEND), so it survives any end of
 * the process. Right after, it is synced to disk (fdatasync(2)) in the background, together with later
 * records; {@link AuditFile.close} waits for the last sync. A record that cannot be written is logged, and
 * the daemon continues: a full disk must not end any lock.
 *
 * Sources: open(2), write(2), fdatasync(2).
 *
 * @module
 */
import { closeSync, constants, fdatasync, openSync, writeSync } from "node:fs";
import { promisify } from "node:util";
import type { Clock } from "../runtime/clock.ts";
import { createLog, type LineWriter, type Log, type LogFields } from "../runtime/log.ts";
import { orSay } from "../runtime/system_error.ts";

/** Takes the records to write. */
export interface Audit {
  /** Number of records that were written, and of failed ones. */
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
  /** Takes the records in place of the file: standard output. */
  readonly output?: LineWriter | undefined;
  /** Logs records that could not be written. */
  readonly log: Log;
  readonly clock: Pick<Clock, "wallMs">;
  /** Opens the path for appending. Replaced by tests that simulate failures. */
  readonly open?: (path: string) => AuditSink;
}

/** The part of a file that is needed. */
export type AuditSink = Pick<Deno.FsFile, "writeSync" | "syncData" | "close">;

/** The file after {@link AuditFile.close}. */
const NOWHERE: AuditSink = {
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
  /** Whether the last line was written only in part: the next one must begin a new line. */
  #isTorn = false;
  /** The files with records that are not on disk yet, and whether some came after the start of a sync. */
  readonly #unsynced = new Map<AuditSink, boolean>();
  #syncing: Promise<void> | undefined;

  /** Opens the file. Throws an error of the operating system. */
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
   * Opens the path again, after the file was moved away (logrotate(8)). Throws an error of the operating
   * system, and then keeps the old file. The old file is closed when it has been synced.
   */
  reopen(): void {
    const before = this.#sink;
    // It may be the same file, so a torn line is still ended: a new file then begins with an empty one.
    this.#sink = this.#open(this.#options.path);
    if (!this.#unsynced.has(before)) before.close();
  }

  /** Waits until all records are on disk, and closes the file. */
  async close(): Promise<void> {
    await this.#syncing;
    this.#sink.close();
    this.#sink = NOWHERE;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #write(line: string): void {
    const bytes = ENCODER.encode(this.#isTorn ? `\n${line}` : line);
    for (let sent = 0; sent < bytes.length;) {
      sent += this.#sink.writeSync(bytes.subarray(sent));
      this.#isTorn = sent < bytes.length;
    }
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
    // A pipe or a terminal has no disk.
    if ((error as { code?: unknown }).code !== "EINVAL") {
      this.#options.log.error("audit.sync_failed", { error });
    }
  }
}

/**
 * Opens a file, a pipe or a terminal. With `O_NONBLOCK`, a write fails when the reader of a pipe stands
 * still: the daemon must not stand still with it.
 */
function openSink(path: string): AuditSink {
  const { O_APPEND, O_CREAT, O_NOCTTY, O_NONBLOCK, O_RDWR, O_WRONLY } = constants;
  const open = (access: number) =>
    openSync(path, access | O_APPEND | O_CREAT | O_NOCTTY | O_NONBLOCK, FILE_MODE);
  const fd = orSay(`Cannot open the audit file ${JSON.stringify(path)}`, () => {
    try {
      return open(O_WRONLY);
    } catch (error) {
      if ((error as { code?: unknown }).code !== "ENXIO") throw error;
      // A pipe that has no reader yet opens only for both (fifo(7)).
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
      Object.assign(new Error("the reader of standard output stands still"), { code: "EAGAIN" });
  };
  return { ...NOWHERE, writeSync };
}

/**
 * Whether an error comes from the system: a full disk, a closed pipe, no file server. The runtime has classes
 * for some, and codes for the others.
 */
function isSystemError(error: unknown): error is Error {
  return error instanceof Error &&
    (typeof (error as { code?: unknown }).code === "string" ||
      Object.values(Deno.errors).some((kind) => error instanceof kind));
}
