/**
 * The system calls of an NFS worker. On a hard mount, any of them can block for as long as the server is
 * unreachable, so the main thread makes none.
 *
 * Files are opened for reading and writing with `O_DIRECT`. Every read then reaches the server, and fails if
 * the server has dropped the descriptor's locks (`NFS_LOCK_LOST` in Linux `fs/nfs/nfs4state.c`). Such an open
 * also gets no delegation (RFC 8881 section 10.4), whose recall from a dead host would block the other hosts.
 *
 * @module
 */
import { dirname } from "node:path";
import type { Fault } from "../../../../client/protocol/codes.ts";
import { ERRNO } from "../../../../ffi/errno.ts";
import type { FileCalls, OpenMode } from "../../../../ffi/file_calls.ts";
import type { Libc } from "../../../../ffi/libc.ts";
import { isSystemError } from "../../../runtime/system_error.ts";
import {
  KernelLocks,
  type KernelLocksOptions,
  type LockResult,
  type RivalLock,
  type Strength,
} from "../lock_files/kernel_locks.ts";

/** The part of libc that a worker uses. */
export type DirectCalls = FileCalls & Pick<Libc, "openDirect" | "openForReading" | "linksAt">;

/** The work on lock files that one worker does at a time. */
export interface LockBatch {
  /** Identifies the lock table. */
  readonly owner: number;
  readonly options: Pick<KernelLocksOptions, "directory" | "lockFilesMax" | "idleFilesMax">;
  readonly locks: readonly (readonly [name: string, strength: Strength])[];
  readonly inspected: readonly string[];
  readonly isTidy: boolean;
}

/** The results of a {@link LockBatch}, in its order. */
export interface LockBatchResults {
  readonly locks: readonly LockResult[];
  readonly inspected: readonly (RivalLock | Fault)[];
}

/** Opens a file without the page cache. Returns its descriptor, or a negative errno. */
export function openUncached(calls: DirectCalls, path: string, mode: OpenMode): number {
  // The kernel remembers that a name was missing, until its directory is opened again.
  const directory = mode === "existing" ? calls.openForReading(dirname(path)) : -1;
  if (directory >= 0) calls.close(directory);
  return calls.openDirect(path, mode);
}

/** The methods that the main thread can call. A negative number is an errno. */
export class NfsCalls {
  readonly #calls: DirectCalls;
  readonly #kernelLocks = new Map<number, KernelLocks>();

  constructor(calls: DirectCalls) {
    this.#calls = calls;
  }

  /** Returns once all earlier calls have. */
  ping(): void {}

  open(path: string, mode: OpenMode): number {
    return openUncached(this.#calls, path, mode);
  }

  /**
   * Returns fewer than `length` bytes only at the end of the file. The kernel also returns a short count when
   * a read fails partway, and a takeover would then drop the confirmed records behind it.
   */
  read(fd: number, offset: number, length: number): Uint8Array | number {
    const bytes = new Uint8Array(length);
    let done = 0;
    while (done < length) {
      const count = this.#calls.read(fd, bytes.subarray(done), offset + done);
      if (count < 0) return count;
      if (count === 0) break;
      done += count;
    }
    return bytes.subarray(0, done);
  }

  /** Writes all bytes, and syncs them. */
  write(fd: number, offset: number, bytes: Uint8Array<ArrayBuffer>): number {
    for (let done = 0; done < bytes.length;) {
      const count = this.#calls.write(fd, bytes.subarray(done), offset + done);
      if (count <= 0) return count || -ERRNO.EIO;
      done += count;
    }
    return this.#calls.sync(fd);
  }

  close(fd: number): number {
    return this.#calls.close(fd);
  }

  unlink(path: string): number {
    return this.#calls.unlink(path);
  }

  /** The listing may be stale. */
  list(directory: string): string[] | number {
    try {
      return [...Deno.readDirSync(directory)].map(({ name }) => name);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      return error instanceof Deno.errors.NotFound ? -ERRNO.ENOENT : -ERRNO.EIO;
    }
  }

  lockFiles({ owner, options, locks, inspected, isTidy }: LockBatch): LockBatchResults {
    const kernel = this.#kernelLocks.getOrInsertComputed(owner, () => this.#openKernelLocks(options));
    if (isTidy) kernel.tidy();
    return {
      locks: locks.map(([name, strength]) => kernel.lock(name, strength)),
      inspected: inspected.map((name) => kernel.inspect(name)),
    };
  }

  closeLockFiles(owner: number): void {
    this.#kernelLocks.get(owner)?.close();
    this.#kernelLocks.delete(owner);
  }

  #openKernelLocks(options: LockBatch["options"]): KernelLocks {
    const calls = this.#calls;
    return new KernelLocks({
      ...options,
      calls,
      // Names are not coherent between hosts, so another host could still open and lock a deleted file.
      keepLockFiles: true,
      open: (path, mode) => openUncached(calls, path, mode),
      isIntact: (fd, path) => calls.read(fd, new Uint8Array(1), 0) >= 0 && calls.linksAt(fd, path) > 0,
    });
  }
}
