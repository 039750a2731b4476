/**
 * The system call interface of the directory store. `libc.ts` implements it, and tests substitute fakes.
 *
 * Every call returns zero or more on success, and a *negative* errno (`errno.ts`) on failure. System errors
 * never throw, so hot paths need no `try` and tests can inject any failure. All calls except {@link
 * FileCalls.close} are retried on EINTR.
 *
 * Locks are open file description (OFD) locks. They belong to the descriptor that {@link FileCalls.open}
 * returned, so two descriptors in one process conflict just as two processes do. Classic POSIX record locks,
 * by contrast, are released when the process closes *any* descriptor of the file. The kernel releases OFD
 * locks when the last duplicate of the descriptor is closed, including at process exit. A child process holds
 * a duplicate between fork and exec, so `close` unlocks explicitly first.
 *
 * Sources: fcntl_locking(2), fcntl(2), open(2), pread(2), fsync(2), statx(2), unlink(2).
 *
 * @module
 */

/** A shared lock (`F_RDLCK`). */
export const LOCK_READ = 0;
/** An exclusive lock (`F_WRLCK`). */
export const LOCK_WRITE = 1;
/** Unlocks a range. As a query result, means that no lock conflicts (`F_UNLCK`). */
export const LOCK_UNLOCK = 2;

/**
 * The new state of a range for {@link FileCalls.tryLock}. The numbers are the kernel's, on all supported
 * architectures.
 */
export type LockType = typeof LOCK_READ | typeof LOCK_WRITE | typeof LOCK_UNLOCK;

/** A length that extends a lock to infinity, regardless of the file's size. */
export const LOCK_TO_END = 0;

/**
 * How a file is opened, always for reading and writing:
 *
 * - `existing`: it must exist (else ENOENT)
 * - `create-new`: it must not exist (else EEXIST)
 * - `create-sticky`: likewise, and the new file has the sticky bit
 */
export type OpenMode = "existing" | "create-new" | "create-sticky";

/** The properties of a file, written by {@link FileCalls.status}. The caller owns and reuses the object. */
export interface FileStatus {
  /** True for a regular file, false for directories, pipes, devices and the like. */
  regular: boolean;
  /** Whether the file has the sticky bit. */
  isSticky: boolean;
  /** Size in bytes. */
  size: number;
  /** Upper 32 bits of the inode number: two halves, because one number would lose bits above 2^53. */
  inodeHigh: number;
  /** Lower 32 bits of the inode number. */
  inodeLow: number;
  /** Major number of the device that holds the file. */
  deviceMajor: number;
  /** Minor number of the device that holds the file. */
  deviceMinor: number;
}

/** Calls on files. Descriptors are the numbers that {@link FileCalls.open} returned. */
export interface FileCalls {
  /**
   * Opens a file for reading and writing, and returns a close-on-exec descriptor. Does not follow a symlink
   * in the last path component (ELOOP), and does not block on a FIFO. A new file gets mode 0600 and, if
   * permitted, its directory's owner. In a group-writable directory it also gets that group and mode 0660.
   * The result may not be a regular file, so check {@link FileCalls.status}.
   */
  open(path: string, mode: OpenMode): number;

  /**
   * Closes a descriptor and releases its locks, even if other processes have copies of it. The descriptor is
   * closed even after a failure, so the call must not be repeated: the number may belong to another file by
   * then.
   */
  close(fd: number): number;

  /**
   * Atomically locks, converts or unlocks the bytes `[start, start + length)` without blocking. Returns 0 or
   * a negative errno; `lockRefused` in `errno.ts` identifies a conflict. A refused conversion keeps the old
   * lock. A `length` of {@link LOCK_TO_END} extends to infinity.
   */
  tryLock(fd: number, type: LockType, start: number, length: number): number;

  /**
   * Tests a lock without taking it (`F_OFD_GETLK`). Returns the type of a conflicting lock ({@link LOCK_READ}
   * or {@link LOCK_WRITE}), {@link LOCK_UNLOCK} if there is none, or a negative errno. `found` receives the
   * length of that lock.
   */
  conflicting(
    fd: number,
    type: typeof LOCK_READ | typeof LOCK_WRITE,
    start: number,
    length: number,
    found?: { length: number },
  ): number;

  /**
   * Reads at `offset` into the buffer. Returns the number of bytes, which is smaller than the buffer at the
   * end of the file, and 0 past it.
   */
  read(fd: number, into: Uint8Array<ArrayBuffer>, offset: number): number;

  /**
   * Writes the buffer at `offset`. Returns the number of written bytes, which may be smaller than the buffer
   * (a full disk, a limit).
   */
  write(fd: number, from: Uint8Array<ArrayBuffer>, offset: number): number;

  /**
   * Waits until the file's data and size are on stable storage. After a failure the unsynced data may be
   * lost.
   */
  sync(fd: number): number;

  /** Reads the properties of an open file. */
  status(fd: number, into: FileStatus): number;

  /** Reads the properties of the file at a path, without following a symlink in its last component. */
  statusAt(path: string, into: FileStatus): number;

  /** Removes a directory entry. */
  unlink(path: string): number;
}

/** The calls on lock files, which have no content. */
export type LockFileCalls = Omit<FileCalls, "read" | "write" | "sync">;

/** Returns an object for {@link FileCalls.status}. */
export function emptyStatus(): FileStatus {
  return {
    regular: false,
    isSticky: false,
    size: 0,
    inodeHigh: 0,
    inodeLow: 0,
    deviceMajor: 0,
    deviceMinor: 0,
  };
}

/**
 * Whether two statuses describe the same inode. One file must still be open, because inode numbers are
 * reused.
 */
export function sameFile(a: FileStatus, b: FileStatus): boolean {
  return a.inodeLow === b.inodeLow && a.inodeHigh === b.inodeHigh &&
    a.deviceMinor === b.deviceMinor && a.deviceMajor === b.deviceMajor;
}
