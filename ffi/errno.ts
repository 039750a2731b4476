/**
 * The Linux errno values that our file calls can return, and their classification. The values are the same on
 * x86-64 and arm64.
 *
 * Sources: Linux `include/uapi/asm-generic/errno-base.h` and `errno.h`; errno(3), open(2), fcntl(2),
 * pread(2), fsync(2).
 *
 * @module
 */

/**
 * The errno categories that callers act on:
 *
 * - `descriptors`: the process or host has too many open files
 * - `space`: out of disk space, quota, file size, memory or kernel lock records
 * - `permission`: access denied, or a read-only file system
 * - `gone`: the file does not exist
 */
export type ErrnoClass = "descriptors" | "space" | "permission" | "gone";

const TABLE = {
  EPERM: [1, "permission"],
  ENOENT: [2, "gone"],
  EINTR: [4],
  EIO: [5],
  EBADF: [9],
  EAGAIN: [11],
  ENOMEM: [12, "space"],
  EACCES: [13, "permission"],
  EBUSY: [16],
  EEXIST: [17], // another process created the file first: open it with `existing`
  ENOTDIR: [20, "gone"],
  EISDIR: [21],
  EINVAL: [22],
  ENFILE: [23, "descriptors"],
  EMFILE: [24, "descriptors"],
  EFBIG: [27, "space"],
  ENOSPC: [28, "space"],
  EROFS: [30, "permission"],
  EDEADLK: [35], // only returned by blocking lock calls, which we never make
  ENAMETOOLONG: [36],
  ENOLCK: [37, "space"],
  ENOSYS: [38],
  ELOOP: [40], // a symbolic link in place of one of our files
  EOVERFLOW: [75],
  EOPNOTSUPP: [95],
  ETIMEDOUT: [110], // a soft NFS mount without its server
  ESTALE: [116, "gone"], // the NFS server no longer knows the file
  EDQUOT: [122, "space"],
} as const satisfies Record<string, readonly [number, ErrnoClass?]>;

/** The name of an error number of {@link ERRNO}. */
export type ErrnoName = keyof typeof TABLE;

const ROWS: [string, readonly [number, ErrnoClass?]][] = Object.entries(TABLE);

/** Error numbers by name. */
export const ERRNO = Object.fromEntries(ROWS.map(([name, [number]]) => [name, number])) as {
  readonly [Name in ErrnoName]: typeof TABLE[Name][0];
};

/** Classifies a positive errno. For a lock call check {@link lockRefused} first, where EACCES means busy. */
export function errnoClass(errno: number): ErrnoClass | undefined {
  return ROWS.find(([, [number]]) => number === errno)?.[1][1];
}

/**
 * Returns the symbolic name of a positive errno.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(errnoName(11), "EAGAIN");
 * equal(errnoName(999), "errno 999");
 * ```
 */
export function errnoName(errno: number): string {
  return ROWS.find(([, [number]]) => number === errno)?.[0] ?? `errno ${errno}`;
}

/** Descriptions of the errors that an operator can fix. */
const TEXTS: { readonly [Name in ErrnoName]?: string } = {
  ENOSPC: "the server's disk is full",
  EDQUOT: "the server's disk quota is exceeded",
  EROFS: "the server's file system is read-only",
  EACCES: "permission denied on the server",
};

/**
 * Describes a positive errno from the daemon's file I/O, for use in client-facing errors.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(errnoText(28), "the server's disk is full (ENOSPC)");
 * equal(errnoText(5), "EIO");
 * ```
 */
export function errnoText(errno: number): string {
  const name = errnoName(errno);
  const text = TEXTS[name as ErrnoName];
  return text === undefined ? name : `${text} (${name})`;
}

/**
 * Whether a lock call that failed with this (positive) error number found a conflicting lock of another
 * process. POSIX allows EAGAIN or EACCES for that, see fcntl(2).
 */
export function lockRefused(errno: number): boolean {
  return errno === ERRNO.EAGAIN || errno === ERRNO.EACCES;
}

/**
 * Whether to retry a call: after EINTR, or once after an errno that the call cannot produce (`stray`). The
 * runtime can overwrite errno before we read it. A memory allocation can leave ENOENT, because glibc reads
 * `/sys/devices/system/cpu/online` on a second thread's first allocation and some machines lack that file.
 * Waiting for another thread can leave EAGAIN from futex(2).
 */
export function shouldRetry(failure: number, isFirst: boolean, stray: number = ERRNO.ENOENT): boolean {
  return failure === -ERRNO.EINTR || (failure === -stray && isFirst);
}
