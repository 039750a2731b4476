/**
 * Files on NFS, as the main thread uses them: through promises that can be abandoned.
 *
 * @module
 */
import { errnoName, errnoText } from "../../../../ffi/errno.ts";
import type { OpenMode } from "../../../../ffi/file_calls.ts";
import type { JournalThreads, NfsThread } from "./threads.ts";

/** A system call has failed. A write may have taken effect nevertheless. */
export class NfsError extends Error {
  override readonly name = "NfsError";
  /** The errno's name, as in the runtime's errors. */
  readonly code: string;

  constructor(action: string, readonly errno: number) {
    super(`Cannot ${action}: ${errnoText(errno)}.`);
    this.code = errnoName(errno);
  }
}

/** The files were closed before a call returned. */
export class ClosedError extends Error {
  override readonly name = "ClosedError";
}

export interface NfsFile {
  readonly path: string;
  readonly fd: number;
}

/** A set of open files. Methods reject with an {@link NfsError} or a {@link ClosedError}. */
export class NfsFiles implements Disposable {
  readonly #threads: JournalThreads;
  readonly #open = new Set<NfsFile>();
  /** Rejects each pending call. */
  readonly #pending = new Set<(error: ClosedError) => void>();
  #isClosed = false;

  constructor(threads: JournalThreads) {
    this.#threads = threads;
  }

  open(path: string, mode: OpenMode, { isBackground = false } = {}): Promise<NfsFile> {
    return this.#call(`open ${path}`, isBackground, async (thread) => {
      const fd = await thread.call("open", path, mode);
      if (fd < 0) return fd;
      const file = { path, fd };
      this.#open.add(file);
      if (this.#isClosed) void this.close(file);
      return file;
    });
  }

  /** Resolves to fewer than `length` bytes only at the end of the file. */
  read({ path, fd }: NfsFile, offset: number, length: number): Promise<Uint8Array> {
    return this.#call(`read ${path}`, false, (thread) => thread.call("read", fd, offset, length));
  }

  /** Resolves when the bytes are durable. */
  async write({ path, fd }: NfsFile, offset: number, bytes: Uint8Array): Promise<void> {
    // A message would carry the whole buffer behind a view.
    const copy = new Uint8Array(bytes);
    await this.#call(`write ${path}`, false, (thread) => thread.call("write", fd, offset, copy));
  }

  /** Closes a file after the calls that are pending on it. Idempotent, and never rejects. */
  async close(file: NfsFile): Promise<void> {
    if (this.#open.delete(file)) await this.#threads.journal.call("close", file.fd);
  }

  async unlink(path: string): Promise<void> {
    await this.#call(`delete ${path}`, true, (thread) => thread.call("unlink", path));
  }

  list(directory: string, { isBackground = false } = {}): Promise<string[]> {
    return this.#call(`list ${directory}`, isBackground, (thread) => thread.call("list", directory));
  }

  /** Closes all files, and rejects all pending and later calls, even if the NFS server hangs. */
  [Symbol.dispose](): void {
    this.#isClosed = true;
    for (const file of this.#open) void this.close(file);
    for (const reject of this.#pending) reject(new ClosedError());
  }

  async #call<T>(
    action: string,
    isBackground: boolean,
    start: (thread: NfsThread) => Promise<T | number>,
  ): Promise<T> {
    if (this.#isClosed) throw new ClosedError();
    const { promise, resolve, reject } = Promise.withResolvers<T | number>();
    this.#pending.add(reject);
    start(this.#threads[isBackground ? "background" : "journal"]).then(resolve, reject);
    const result = await promise.finally(() => this.#pending.delete(reject));
    if (this.#isClosed) throw new ClosedError();
    if (typeof result === "number" && result < 0) throw new NfsError(action, -result);
    return result as T;
  }
}
