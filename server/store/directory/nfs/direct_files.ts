/**
 * File calls for NFSv4: they bypass the page cache (`O_DIRECT`), so that every read is one READ to the server
 * under the lock of the descriptor. That makes a read the test of ownership. When the server has forgotten
 * the lock, the read fails with EIO, even after the lock was taken again, until the descriptor is unlocked or
 * closed. (Measured on Linux 6.1; the kernel marks the lock as lost, `NFS_LOCK_LOST` in
 * `fs/nfs/nfs4state.c`.) Neither a lock call nor a cached read shows that.
 *
 * A direct open also asks for no delegation (RFC 8881 section 10.4). While the server recalls one from a host
 * that is cut off, other hosts cannot open the file. So every file that hosts share is opened directly.
 *
 * Names are not coherent between hosts: an unlinked file may still be opened elsewhere. So no daemon unlinks
 * a lock file, and all are opened with the flag that creates a missing one.
 *
 * @module
 */
import { ERRNO } from "../../../../ffi/errno.ts";
import type {
  FileCalls,
  FileStatus,
  LOCK_READ,
  LOCK_WRITE,
  LockType,
  OpenMode,
} from "../../../../ffi/file_calls.ts";
import type { Libc } from "../../../../ffi/libc.ts";
import type { Proof } from "./worker_pool.ts";

/** The calls on which direct files are based. */
export type DirectCalls =
  & FileCalls
  & Pick<Libc, "openDirect" | "openForReading" | "linksAt" | "changedMs" | "bootMs">;

/** The errors with which a server reports a lost lock or a stale file. */
const LOSS_ERRNOS: readonly number[] = [ERRNO.EIO, ERRNO.ESTALE, ERRNO.EBADF];

/** File calls to an NFSv4 server. */
export class DirectFiles implements FileCalls {
  readonly #calls: DirectCalls;
  /** When the last successful read started, by descriptor. */
  readonly #proven = new Map<number, number>();
  readonly #broken = new Set<number>();
  readonly #paths = new Map<number, string>();

  constructor(calls: DirectCalls) {
    this.#calls = calls;
  }

  /** Returns when a descriptor's last successful read started, in milliseconds since boot, or -Infinity. */
  provenMs(fd: number): number {
    return this.#proven.get(fd) ?? -Infinity;
  }

  /** Whether a call has shown that the descriptor's locks are lost. */
  isBroken(fd: number): boolean {
    return this.#broken.has(fd);
  }

  /** Proves that the locks of a descriptor are held; another worker may have opened it. */
  prove(fd: number, into: Uint8Array<ArrayBuffer>): Proof {
    const startMs = this.#calls.bootMs();
    const count = this.#calls.read(fd, into, 0);
    if (count >= 0) return startMs;
    return -count === ERRNO.EBADF ? "closed" : "lost";
  }

  open(path: string, mode: OpenMode): number {
    if (mode !== "existing") return this.#open(path, "open-or-create");
    // The kernel caches negative lookups until the directory is reopened. Open it by its own name, because
    // opening "." skips the lookup.
    const directory = this.#calls.openForReading(path.slice(0, path.lastIndexOf("/")));
    if (directory < 0) return directory;
    this.#calls.close(directory);
    return this.#open(path, mode);
  }

  #open(path: string, mode: OpenMode): number {
    const fd = this.#calls.openDirect(path, mode);
    if (fd >= 0) this.#paths.set(fd, path);
    return fd;
  }

  close(fd: number): number {
    this.#paths.delete(fd);
    this.#proven.delete(fd);
    this.#broken.delete(fd);
    return this.#calls.close(fd);
  }

  tryLock(fd: number, type: LockType, start: number, length: number): number {
    return this.#trackLoss(fd, this.#calls.tryLock(fd, type, start, length));
  }

  conflicting(fd: number, type: typeof LOCK_READ | typeof LOCK_WRITE, start: number, length: number): number {
    return this.#calls.conflicting(fd, type, start, length);
  }

  read(fd: number, into: Uint8Array<ArrayBuffer>, offset: number): number {
    const startMs = this.#calls.bootMs();
    const count = this.#trackLoss(fd, this.#calls.read(fd, into, offset));
    if (count >= 0) this.#proven.set(fd, startMs);
    return count;
  }

  write(fd: number, from: Uint8Array<ArrayBuffer>, offset: number): number {
    return this.#trackLoss(fd, this.#calls.write(fd, from, offset));
  }

  sync(fd: number): number {
    return this.#trackLoss(fd, this.#calls.sync(fd));
  }

  statusAt(path: string, into: FileStatus): number {
    return this.#calls.statusAt(path, into);
  }

  status(fd: number, into: FileStatus): number {
    return this.#calls.status(fd, into);
  }

  /** See {@link Libc.changedMs}. */
  changedMs(fd: number): number {
    return this.#calls.changedMs(fd);
  }

  /**
   * Returns 1 if the file's original path still refers to it, otherwise 0. The real link count is useless
   * here: it is cached, and a file deleted while open is only renamed to `.nfs…`.
   */
  links(fd: number): number {
    const path = this.#paths.get(fd);
    return path === undefined ? -ERRNO.EBADF : this.#calls.linksAt(fd, path);
  }

  /** Use only for journals, because another host may still be able to open the unlinked file. */
  unlink(path: string): number {
    return this.#calls.unlink(path);
  }

  #trackLoss(fd: number, result: number): number {
    if (result < 0 && LOSS_ERRNOS.includes(-result)) this.#broken.add(fd);
    return result;
  }
}
