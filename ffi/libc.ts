/**
 * Bindings to the C library that report failure as a negative errno. Besides this file, only the
 * workaround in `client/cli/debugger_signal.ts` calls `Deno.dlopen`.
 *
 * How the calls are declared, and why that is correct:
 *
 * - `open` and `fcntl` are variadic in C. On Linux x86-64 and arm64 variadic arguments use the same registers
 *   as fixed ones, so fixed parameters work (not so on Apple's arm64).
 * - Sizes and offsets are 64 bits wide and passed as bigint. A `u32` instead would leave the upper half of
 *   the register undefined, which the callee reads; a `number` prevents Deno's fast path. `BigInt(n)` in the
 *   call costs nothing once compiled.
 * - Byte counts are returned as `i32`: Linux transfers at most 0x7ffff000 bytes in a call.
 * - errno is copied by `memcpy` from the address that `__errno_location()` returns, because reading through a
 *   pointer (`Deno.UnsafePointerView`) needs `--allow-ffi` without a path. It belongs to the thread, and an
 *   isolate stays on its thread: open one {@link Libc} per isolate. It is valid because nothing runs between
 *   a synchronous call and the copy.
 *
 * Both architectures are little-endian, so a 64-bit number is two 32-bit words, lower half first. C structs
 * live in per-instance buffers that every call reuses.
 *
 * Sources: fcntl_locking(2), open(2), pread(2), statx(2), fstatfs(2), getrlimit(2), clock_gettime(2),
 * readdir(3), errno(3); Linux `include/uapi/asm-generic/fcntl.h` and `include/uapi/linux/stat.h`; System V
 * ABI for AMD64 § 3.2.3 and 3.5.7, Procedure Call Standard for AArch64 § 6.4.
 *
 * @module
 */
import { assert } from "../server/runtime/assert.ts";
import type { OutputCalls } from "../server/runtime/log.ts";
import { ERRNO, errnoClass, shouldRetry } from "./errno.ts";
import {
  type FileCalls,
  type FileStatus,
  type LOCK_READ,
  LOCK_TO_END,
  LOCK_UNLOCK,
  type LOCK_WRITE,
  type LockType,
  type OpenMode,
} from "./file_calls.ts";

/** The signatures of the C functions that we call. */
const SYMBOLS = {
  open: { parameters: ["buffer", "i32", "u32"], result: "i32" },
  close: { parameters: ["i32"], result: "i32" },
  fcntl: { parameters: ["i32", "i32", "buffer"], result: "i32" },
  pread: { parameters: ["i32", "buffer", "usize", "i64"], result: "i32" },
  write: { parameters: ["i32", "buffer", "usize"], result: "i32" },
  pwrite: { parameters: ["i32", "buffer", "usize", "i64"], result: "i32" },
  fchown: { parameters: ["i32", "u32", "u32"], result: "i32" },
  fchmod: { parameters: ["i32", "u32"], result: "i32" },
  mkdir: { parameters: ["buffer", "u32"], result: "i32" },
  fsync: { parameters: ["i32"], result: "i32" },
  statx: { parameters: ["i32", "buffer", "i32", "u32", "buffer"], result: "i32" },
  link: { parameters: ["buffer", "buffer"], result: "i32" },
  unlink: { parameters: ["buffer"], result: "i32" },
  opendir: { parameters: ["buffer"], result: "pointer" },
  readdir: { parameters: ["pointer"], result: "pointer" },
  closedir: { parameters: ["pointer"], result: "i32" },
  fstatfs: { parameters: ["i32", "buffer"], result: "i32" },
  getrlimit: { parameters: ["i32", "buffer"], result: "i32" },
  setrlimit: { parameters: ["i32", "buffer"], result: "i32" },
  clock_gettime: { parameters: ["i32", "buffer"], result: "i32" },
  socket: { parameters: ["i32", "i32", "i32"], result: "i32" },
  sendto: { parameters: ["i32", "buffer", "usize", "i32", "buffer", "u32"], result: "i32" },
  getsockname: { parameters: ["i32", "buffer", "buffer"], result: "i32" },
  setsockopt: { parameters: ["i32", "i32", "i32", "buffer", "u32"], result: "i32" },
  poll: { parameters: ["buffer", "usize", "i32"], result: "i32" },
  geteuid: { parameters: [], result: "u32" },
  kill: { parameters: ["i32", "i32"], result: "i32" },
  __errno_location: { parameters: [], result: "pointer" },
  memcpy: { parameters: ["buffer", "pointer", "usize"], result: "void" },
} as const;

const O_RDONLY = 0;
const O_RDWR = 0o2;
/** `O_CREAT` and `O_EXCL`: creates a file that does not exist yet. */
const CREATE_NEW = 0o100 | 0o200;
/**
 * `O_NOCTTY`, `O_CLOEXEC` and `O_NONBLOCK`. `O_NONBLOCK` keeps open(2) from blocking the daemon on a FIFO or
 * a leased file (fcntl(2)).
 */
const OPEN_ALWAYS = 0o400 | 0o2000000 | 0o4000;
/** New files are accessible only to their owner. */
const FILE_MODE = 0o600;
const DIRECTORY_MODE = 0o700;
/** Group-writable. */
const S_IWGRP = 0o020;
/** World-writable. */
const S_IWOTH = 0o002;
/** The sticky bit: only a file's owner may remove it from the directory. */
const S_ISVTX = 0o1000;
/** New files in the directory get its group. */
const S_ISGID = 0o2000;
const S_IFMT = 0o170000;
const S_IFREG = 0o100000;
/** For `fchown`: keeps the owner. */
const SAME_USER = 2 ** 32 - 1;
/** `PATH_MAX`, including the terminating NUL. */
const PATH_BYTES_MAX = 4096;

/** The offsets of `d_reclen` (16 bits) and `d_name` in `struct dirent`. */
const DIRENT_LENGTH_AT = 16;
const DIRENT_NAME_AT = 19;

const F_OFD_GETLK = 36;
const F_OFD_SETLK = 37;
const FLOCK_WORDS = 8;

const AT_FDCWD = -100;
const AT_SYMLINK_NOFOLLOW = 0x100;
/** The empty path means the open descriptor itself. */
const AT_EMPTY_PATH = 0x1000;
/** Bypasses the attribute cache and queries the NFS server. */
const AT_STATX_FORCE_SYNC = 0x2000;
const NO_PATH = new Uint8Array(1);
const STATX_WORDS = 64;
const STATX_LINKS = 0x4;
const STATX_INODE = 0x100;
/** `STATX_TYPE`, `STATX_MODE`, `STATX_INO` and `STATX_SIZE`. */
const STATX_STATUS = 0x1 | 0x2 | STATX_INODE | 0x200;
const STATX_CHANGED = 0x40;
/** `STATX_MODE`, `STATX_UID` and `STATX_GID`. */
const STATX_OWNER = 0x2 | 0x8 | 0x10;

/** The system-wide clock since boot, including suspend. */
const CLOCK_BOOTTIME = 7;
const POLLOUT = 4;
const TWO_32 = 2 ** 32;

/**
 * A handle to the system's C library.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 * import { LOCK_TO_END, LOCK_WRITE } from "./file_calls.ts";
 *
 * using libc = Libc.open();
 * const path = Deno.makeTempFileSync();
 * const fd = libc.open(path, "existing");
 * equal(libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
 * equal(libc.close(fd), 0);
 * Deno.removeSync(path);
 * ```
 */
export class Libc implements FileCalls, OutputCalls, Disposable {
  /** The path at which the library was found. */
  readonly path: string;
  readonly #library: Deno.DynamicLibrary<typeof SYMBOLS>;
  readonly #call: Deno.DynamicLibrary<typeof SYMBOLS>["symbols"];
  readonly #platform = platform();
  readonly #errnoAt: Deno.PointerValue;
  readonly #errno = new Int32Array(1);
  readonly #time = new Uint32Array(4);
  #bootOffsetMs: number | undefined;
  #user: number | undefined;
  readonly #flock = new Int32Array(FLOCK_WORDS);
  readonly #unlockAll = new Int32Array(FLOCK_WORDS);
  readonly #statx = new Uint32Array(STATX_WORDS);
  readonly #encoder = new TextEncoder();
  readonly #path = new Uint8Array(PATH_BYTES_MAX);
  readonly #newPath = new Uint8Array(PATH_BYTES_MAX);

  private constructor(path: string, library: Deno.DynamicLibrary<typeof SYMBOLS>) {
    this.path = path;
    this.#library = library;
    this.#call = library.symbols;
    this.#errnoAt = library.symbols.__errno_location();
    encodeFlock(this.#unlockAll, LOCK_UNLOCK, 0, LOCK_TO_END);
  }

  /**
   * Loads the C library from `path`, or from the first standard location that `--allow-ffi` permits. Never
   * prompts for a permission. Throws a {@link LibcUnavailableError}.
   */
  static open(path?: string): Libc {
    const { arch } = platform();
    const candidates = path === undefined ? libcCandidates(arch) : [path];
    let cause: unknown;
    for (const candidate of candidates) {
      if (Deno.permissions.querySync({ name: "ffi", path: candidate }).state !== "granted") continue;
      try {
        return new Libc(candidate, Deno.dlopen(candidate, SYMBOLS));
      } catch (error) {
        // There is no such file, it is not a library, or it lacks one of the functions: Deno has no classes
        // for these errors.
        cause ??= error;
      }
    }
    throw new LibcUnavailableError(
      `Cannot open the C library: ${cause ? "tried" : "no permission for"} ${candidates.join(", ")}. ` +
        `Pass --allow-ffi with the path of this system's C library, such as --allow-ffi=${candidates[0]}.`,
      { cause },
    );
  }

  /** Like {@link open}, but returns undefined if FFI is unavailable and no `path` is given. */
  static openIfAvailable(path: string | null): Libc | undefined {
    try {
      return Libc.open(path ?? undefined);
    } catch (error) {
      if (error instanceof LibcUnavailableError && path === null) return undefined;
      throw error;
    }
  }

  [Symbol.dispose](): void {
    this.#library.close();
  }

  tryLock(fd: number, type: LockType, start: number, length: number): number {
    encodeFlock(this.#flock, type, start, length);
    return this.#retrying(() => this.#call.fcntl(fd, F_OFD_SETLK, this.#flock));
  }

  conflicting(
    fd: number,
    type: typeof LOCK_READ | typeof LOCK_WRITE,
    start: number,
    length: number,
    found?: { length: number },
  ): number {
    const failure = this.#retrying(() => {
      encodeFlock(this.#flock, type, start, length);
      return this.#call.fcntl(fd, F_OFD_GETLK, this.#flock);
    });
    if (failure < 0) return failure;
    const { 0: conflict = 0, 4: lengthLow = 0, 5: lengthHigh = 0 } = this.#flock;
    if (found) found.length = (lengthLow >>> 0) + lengthHigh * TWO_32;
    return conflict & 0xffff;
  }

  read(fd: number, into: Uint8Array<ArrayBuffer>, offset: number): number {
    assert(Number.isSafeInteger(offset) && offset >= 0, "an offset is a non-negative safe integer");
    return this.#retrying(() => this.#call.pread(fd, into, BigInt(into.length), BigInt(offset)));
  }

  write(fd: number, from: Uint8Array<ArrayBuffer>, offset: number): number {
    assert(Number.isSafeInteger(offset) && offset >= 0, "an offset is a non-negative safe integer");
    return this.#retrying(() => this.#call.pwrite(fd, from, BigInt(from.length), BigInt(offset)));
  }

  sync(fd: number): number {
    return this.#retrying(() => this.#call.fsync(fd));
  }

  status(fd: number, into: FileStatus): number {
    return this.#statFile(fd, STATX_STATUS) || this.#copyStatus(into);
  }

  statusAt(path: string, into: FileStatus): number {
    return this.#statPath(path, STATX_STATUS, AT_SYMLINK_NOFOLLOW) || this.#copyStatus(into);
  }

  #copyStatus(into: FileStatus): 0 {
    const words = this.#statx;
    into.regular = ((words[7] as number) & S_IFMT) === S_IFREG;
    into.isSticky = ((words[7] as number) & S_ISVTX) !== 0;
    into.inodeLow = words[8] as number;
    into.inodeHigh = words[9] as number;
    into.size = (words[10] as number) + (words[11] as number) * TWO_32;
    into.deviceMajor = words[34] as number;
    into.deviceMinor = words[35] as number;
    return 0;
  }

  /**
   * Returns 1 if `path` still refers to the open file, 0 if not, or a negative errno. On NFS this costs one
   * GETATTR, plus a LOOKUP if another host has changed the directory.
   */
  linksAt(fd: number, path: string): number {
    const identity = () => `${this.#statx.subarray(8, 10)} ${this.#statx.subarray(34, 36)}`;
    // Refresh the directory's attributes first. The kernel trusts cached entries until it sees them change.
    let failure =
      this.#statPath(path.slice(0, path.lastIndexOf("/") + 1), STATX_LINKS, AT_STATX_FORCE_SYNC) ||
      this.#statPath(path, STATX_INODE);
    const named = identity();
    failure ||= this.#statFile(fd, STATX_INODE);
    if (failure < 0) return errnoClass(-failure) === "gone" ? 0 : failure;
    return Number(identity() === named);
  }

  /**
   * Returns the file's mtime in Unix milliseconds, or a negative errno. On NFS it comes from the server's
   * clock.
   */
  changedMs(fd: number): number {
    const failure = this.#statFile(fd, STATX_CHANGED);
    return failure < 0 ? failure : milliseconds(this.#statx.subarray(28, 31));
  }

  open(path: string, mode: OpenMode): number {
    return this.#openOrCreate(path, mode, O_RDWR);
  }

  /**
   * Opens a file like {@link open}, without the page cache (`O_DIRECT`): every read and write is a call to
   * the device, or to the file server.
   */
  openDirect(path: string, mode: OpenMode): number {
    return this.#openOrCreate(path, mode, O_RDWR | this.#platform.openDirect);
  }

  /** Opens a file for reading only, and returns its descriptor; otherwise like {@link open}. */
  openForReading(path: string): number {
    return this.#open(path, O_RDONLY);
  }

  close(fd: number): number {
    // Fails for files that cannot have locks, which is harmless.
    this.#call.fcntl(fd, F_OFD_SETLK, this.#unlockAll);
    return this.#resultOrErrno(this.#call.close(fd));
  }

  unlink(path: string): number {
    return this.#setPath(path) ? this.#resultOrErrno(this.#call.unlink(this.#path)) : -ERRNO.ENAMETOOLONG;
  }

  /** Creates a directory, with the owner and group of its parent. Returns 0, or a negative error number. */
  makeDirectory(path: string): number {
    if (!this.#setPath(path)) return -ERRNO.ENAMETOOLONG;
    if (this.#call.mkdir(this.#path, DIRECTORY_MODE) === -1) return this.#failure();
    const fd = this.openForReading(path);
    if (fd < 0) return fd;
    const owner = this.#ownerOf(`${path}/..`);
    if (owner) this.#setOwner(fd, owner, DIRECTORY_MODE);
    return this.close(fd);
  }

  /**
   * Lazily yields a directory's entries, including `.` and `..`, and stops on an error. Holds a descriptor
   * until exhausted or closed with `return`. Deno's own API reads all entries at once, which takes seconds
   * for a million files.
   */
  *list(directory: string): Generator<string, void> {
    const stream = this.#setPath(directory) ? this.#call.opendir(this.#path) : null;
    if (stream === null) return;
    const [bytes, decoder] = [new Uint8Array(PATH_BYTES_MAX), new TextDecoder()];
    try {
      for (let entry; (entry = this.#call.readdir(stream)) !== null;) {
        this.#call.memcpy(bytes, entry, BigInt(DIRENT_NAME_AT));
        const length = new DataView(bytes.buffer).getUint16(DIRENT_LENGTH_AT, true);
        this.#call.memcpy(bytes, entry, BigInt(Math.min(length, bytes.length)));
        yield decoder.decode(bytes.subarray(DIRENT_NAME_AT, bytes.indexOf(0, DIRENT_NAME_AT)));
      }
    } finally {
      this.#call.closedir(stream);
    }
  }

  /** Returns the properties of the file system of an open file or directory, or a negative error number. */
  fileSystem(fd: number): FileSystem | number {
    const words = new BigUint64Array(STATFS_WORDS);
    const failure = this.#retrying(() => this.#call.fstatfs(fd, words));
    return failure < 0 ? failure : readStatfs(words);
  }

  /** Reads a soft and hard resource limit with getrlimit(2). */
  readLimit(resource: number, into: BigUint64Array<ArrayBuffer>): number {
    assert(into.length === 2, "a limit is a soft and a hard number");
    return this.#resultOrErrno(this.#call.getrlimit(resource, into));
  }

  /** Sets a soft and hard resource limit with setrlimit(2). */
  writeLimit(resource: number, from: BigUint64Array<ArrayBuffer>): number {
    assert(from.length === 2, "a limit is a soft and a hard number");
    return this.#resultOrErrno(this.#call.setrlimit(resource, from));
  }

  /**
   * Returns the milliseconds since boot, including suspend. All processes agree on it, even across
   * containers.
   */
  bootMs(): number {
    assert(this.#call.clock_gettime(CLOCK_BOOTTIME, this.#time) === 0, "the kernel has that clock");
    return milliseconds(this.#time) - (this.#bootOffsetMs ??= readBootOffsetMs(this));
  }

  isWritable(fd: number, waitMs: number): boolean {
    // A `struct pollfd`. A failure counts as writable, like a closed pipe: the write reports it.
    return this.#retrying(() => this.#call.poll(Int32Array.of(fd, POLLOUT), 1n, Math.ceil(waitMs))) !== 0;
  }

  /**
   * Writes to a terminal without blocking, and returns the byte count or a negative errno. The terminal is
   * reopened because setting `O_NONBLOCK` on `fd` would also affect the shell.
   */
  writeToTerminal(fd: number, from: Uint8Array<ArrayBuffer>): number {
    this.#setPath(`/proc/self/fd/${fd}`);
    const terminalFd = this.#resultOrErrno(this.#call.open(this.#path, OPEN_ALWAYS | O_RDWR, 0));
    if (terminalFd < 0) return terminalFd;
    const written = this.#resultOrErrno(this.#call.write(terminalFd, from, BigInt(from.length)));
    this.close(terminalFd);
    return written === -ERRNO.EAGAIN ? 0 : written;
  }

  /** Sends a signal to a process. `Deno.kill` would require unrestricted `--allow-run`. */
  kill(pid: number, signal: number): number {
    assert(pid > 0, "the pid is positive, so it is not a process group");
    return this.#resultOrErrno(this.#call.kill(pid, signal));
  }

  /**
   * Sends a datagram to an address from {@link unixAddress} without blocking. Returns 0 or a negative errno.
   */
  sendDatagram(address: Uint8Array<ArrayBuffer>, message: Uint8Array<ArrayBuffer>): number {
    const fd = this.#call.socket(AF_UNIX, SOCK_DGRAM_CLOEXEC, 0);
    if (fd === -1) return this.#failure();
    const length = BigInt(message.length);
    const sent = this.#call.sendto(fd, message, length, DONT_WAIT_NO_SIGNAL, address, address.length);
    const result = sent === -1 ? this.#failure() : 0;
    this.close(fd);
    return result;
  }

  /**
   * Enables `TCP_NODELAY` and keepalive probes that detect a dead host within a minute. Connections inherit
   * these options from their listener. A peer that stops reading is disconnected after `userTimeoutMs` (0 for
   * the kernel's default). `bufferBytes` roughly caps the kernel buffer in each direction. Deno does not
   * expose descriptors, so this uses the first socket bound to `port`. Returns whether it succeeded.
   */
  tuneSocket(port: number, userTimeoutMs: number, bufferBytes?: number): boolean {
    const address = new Uint8Array(ADDRESS_BYTES);
    const view = new DataView(address.buffer);
    for (let fd = 0; fd < SOCKET_FD_MAX; fd++) {
      const result = this.#call.getsockname(fd, address, Uint32Array.of(ADDRESS_BYTES));
      if (result === -1 || view.getUint16(2) !== port) continue;
      if (![AF_INET, AF_INET6].includes(view.getUint16(0, true))) continue;
      const options = [
        [IPPROTO_TCP, TCP_NODELAY, 1],
        [IPPROTO_TCP, TCP_USER_TIMEOUT, userTimeoutMs],
        // The kernel doubles these (socket(7)).
        ...bufferBytes
          ? [SO_SNDBUF, SO_RCVBUF].map((name) => [SOL_SOCKET, name, bufferBytes / 2] as const)
          : [],
      ] as const;
      return [...KEEP_ALIVE, ...options].every(([level, option, value]) =>
        this.#call.setsockopt(fd, level, option, Int32Array.of(value), 4) === 0
      );
    }
    return false;
  }

  /** Makes a call, retrying on EINTR. Returns its result or a negative errno. */
  #retrying(call: () => number): number {
    for (let isFirst = true;; isFirst = false) {
      const result = call();
      if (result !== -1) return result;
      const failure = this.#failure();
      if (!shouldRetry(failure, isFirst)) return failure;
    }
  }

  #resultOrErrno(result: number): number {
    return result === -1 ? this.#failure() : result;
  }

  /** Returns the negative error number of the call that has just failed. */
  #failure(): number {
    this.#call.memcpy(this.#errno, this.#errnoAt, 4n);
    const errno = this.#errno[0] as number;
    assert(errno > 0, "a failed call leaves an error number");
    return -errno;
  }

  /**
   * Calls statx(2) on a descriptor. Fails unless the file system provides all requested fields, because a
   * missing inode number would make different files look the same.
   */
  #statFile(fd: number, mask: number): number {
    if (this.#call.statx(fd, NO_PATH, AT_EMPTY_PATH, mask, this.#statx) === -1) return this.#failure();
    return ((this.#statx[0] as number) & mask) === mask ? 0 : -ERRNO.EOPNOTSUPP;
  }

  /**
   * Writes a path into a buffer. Returns false when it is too long: a truncated path would name another file.
   */
  #setPath(path: string, into = this.#path): boolean {
    assert(!path.includes("\0"), "a path has no zero character");
    const { read, written } = this.#encoder.encodeInto(path, into);
    if (read < path.length || written === PATH_BYTES_MAX) return false;
    into[written] = 0;
    return true;
  }

  #open(path: string, flags: number, fileMode = FILE_MODE): number {
    if (!this.#setPath(path)) return -ERRNO.ENAMETOOLONG;
    const allFlags = OPEN_ALWAYS | this.#platform.openNoFollow | flags;
    for (let isFirst = true;; isFirst = false) {
      const fd = this.#resultOrErrno(this.#call.open(this.#path, allFlags, fileMode));
      if (!shouldRetry(fd, isFirst, ERRNO.EAGAIN)) return fd;
    }
  }

  #openOrCreate(path: string, mode: OpenMode, flags: number): number {
    if (mode === "existing") return this.#open(path, flags);
    return this.#create(path, flags | CREATE_NEW, mode === "create-sticky" ? FILE_MODE | S_ISVTX : FILE_MODE);
  }

  /**
   * Creates a file with its directory's owner and group. If that needs a chown, the file is prepared under a
   * temporary name, so that other users never get EACCES in between.
   */
  #create(path: string, flags: number, fileMode: number): number {
    const directory = path.slice(0, path.lastIndexOf("/") + 1);
    const owner = this.#ownerOf(directory);
    const changesOwner = owner && (owner.isForGroup || owner.user !== (this.#user ??= this.#call.geteuid()));
    if (!changesOwner) return this.#open(path, flags, fileMode);
    const tempPath = `${directory}.new-${Math.random().toString(36).slice(2)}`;
    const fd = this.#open(tempPath, flags, fileMode);
    if (fd < 0) return fd;
    this.#setOwner(fd, owner, fileMode);
    this.#setPath(tempPath);
    const failure = this.#setPath(path, this.#newPath)
      ? this.#resultOrErrno(this.#call.link(this.#path, this.#newPath))
      : -ERRNO.ENAMETOOLONG;
    this.unlink(tempPath);
    if (failure === 0) return fd;
    this.close(fd);
    // The file system has no hard links.
    return failure === -ERRNO.EPERM || failure === -ERRNO.EOPNOTSUPP
      ? this.#open(path, flags, fileMode)
      : failure;
  }

  #statPath(path: string, mask: number, flags = 0): number {
    if (!this.#setPath(path || ".")) return -ERRNO.ENAMETOOLONG;
    return this.#resultOrErrno(this.#call.statx(AT_FDCWD, this.#path, flags, mask, this.#statx));
  }

  #ownerOf(directory: string): Owner | undefined {
    if (this.#statPath(directory, STATX_OWNER) < 0) return undefined;
    const { 5: user = 0, 6: group = 0, 7: mode = 0 } = this.#statx;
    // A public directory such as /tmp is group-writable, but not meant to be shared with its group.
    const isPublic = (mode & (S_ISGID | S_ISVTX | S_IWOTH)) === (S_ISVTX | S_IWOTH);
    return { user, group, isForGroup: (mode & S_IWGRP) !== 0 && !isPublic, setgidBit: mode & S_ISGID };
  }

  /** Changes the owner and group of a new file, if this user may: only root can change the owner. */
  #setOwner(fd: number, { user, group, isForGroup, setgidBit }: Owner, ownerMode: number): void {
    const changesOwner = this.#call.fchown(fd, user, group) !== -1 ||
      (isForGroup && this.#call.fchown(fd, SAME_USER, group) !== -1);
    if (!changesOwner || !isForGroup) return;
    const isDirectory = ownerMode === DIRECTORY_MODE;
    this.#call.fchmod(fd, ownerMode | (ownerMode & 0o700) >> 3 | (isDirectory ? setgidBit : 0));
  }
}

/** The owner and group of a directory. */
interface Owner {
  readonly user: number;
  readonly group: number;
  /** Whether the group may create files there. */
  readonly isForGroup: boolean;
  /** The setgid bit, which new subdirectories inherit. */
  readonly setgidBit: number;
}

/**
 * Writes a `struct flock` for the bytes `[start, start + length)`; length 0 = to infinity. Its 32-bit words:
 * type and whence (16 bits each), padding, start (2), length (2), process id, padding.
 */
function encodeFlock(words: Int32Array, type: LockType, start: number, length: number): void {
  assert(Number.isSafeInteger(start) && start >= 0, "a lock starts at a non-negative safe integer");
  assert(Number.isSafeInteger(length) && length >= 0, "the length of a lock is a non-negative safe integer");
  words[0] = type;
  // Storing into the array keeps the lower 32 bits of the integer part, which is exactly the needed half.
  words[2] = start;
  words[3] = start / TWO_32;
  words[4] = length;
  words[5] = length / TWO_32;
  // `l_pid` must be 0 for OFD locks, and a previous query may have set it to -1.
  words[6] = 0;
}

/** Converts a `struct timespec`: seconds (2 words), nanoseconds. */
function milliseconds([seconds = 0, secondsHigh = 0, nanoseconds = 0]: Uint32Array): number {
  return (seconds + secondsHigh * TWO_32) * 1_000 + nanoseconds / 1e6;
}

/** The C library cannot be opened, or our bindings do not match this platform's ABI. */
export class LibcUnavailableError extends Error {
  override readonly name = "LibcUnavailableError";
}

/** The flags of open(2) that have other values on arm64. */
const PLATFORMS = [
  { arch: "x86_64", openDirect: 0o40000, openNoFollow: 0o400000 },
  { arch: "aarch64", openDirect: 0o200000, openNoFollow: 0o100000 },
] as const;

/**
 * Returns the constants for an operating system and architecture, by default the present one. Throws a
 * {@link LibcUnavailableError} when there are none.
 *
 * ```ts
 * import { equal, throws } from "node:assert/strict";
 *
 * equal(platform("linux", "aarch64").openNoFollow, 0o100000);
 * throws(() => platform("darwin", "aarch64"), LibcUnavailableError);
 * ```
 */
export function platform(
  os: string = Deno.build.os,
  arch: string = Deno.build.arch,
): typeof PLATFORMS[number] {
  const constants = PLATFORMS.find((platform) => platform.arch === arch);
  if (os === "linux" && constants) return constants;
  throw new LibcUnavailableError(
    `Cannot use --libc on ${os} ${arch}: it requires Linux on x86_64 or aarch64.`,
  );
}

/**
 * Returns the full paths at which distributions keep the C library, the most common first: Debian and Ubuntu,
 * Fedora and openSUSE, Arch and NixOS containers, then musl (Alpine). Deno grants `--allow-ffi` by the path
 * as it is written: a link to a granted file is not granted.
 */
export function libcCandidates(arch: string): readonly string[] {
  return [
    `/lib/${arch}-linux-gnu/libc.so.6`,
    `/usr/lib/${arch}-linux-gnu/libc.so.6`,
    "/lib64/libc.so.6",
    "/usr/lib64/libc.so.6",
    "/usr/lib/libc.so.6",
    "/lib/libc.so.6",
    `/lib/ld-musl-${arch}.so.1`,
    `/lib/libc.musl-${arch}.so.1`,
    `/usr/lib/ld-musl-${arch}.so.1`,
  ];
}

/** The calls needed to read files in `/proc` and `/sys`. */
export type KernelTextCalls = Pick<Libc, "openForReading" | "read" | "close">;

/** Returns how far this process's boot clock is ahead of the host's. See time_namespaces(7). */
function readBootOffsetMs(libc: KernelTextCalls): number {
  const text = readKernelText(libc, "/proc/self/timens_offsets") ?? "";
  const [, seconds = 0, nanoseconds = 0] = /^boottime +(-?\d+) +(\d+)$/m.exec(text) ?? [];
  return Number(seconds) * 1_000 + Number(nanoseconds) / 1_000_000;
}

const CHUNK_BYTES = 16_384;
/** Far above the mount table of a busy container host; an endless file must not fill the memory. */
const TEXT_BYTES_MAX = 16 * 1024 * 1024;

/**
 * Reads a small text file of the kernel (proc(5)) through the C library: Deno gives access to `/proc` only
 * with all permissions. Returns undefined when it does not exist, may not be read or is longer than 16 MiB.
 *
 * ```ts
 * import { match } from "node:assert/strict";
 *
 * using libc = Libc.open();
 * match(readKernelText(libc, "/proc/sys/kernel/random/boot_id") ?? "", /^[0-9a-f-]{36}\n$/);
 * ```
 */
export function readKernelText(libc: KernelTextCalls, path: string): string | undefined {
  const fd = libc.openForReading(path);
  if (fd < 0) return undefined;
  try {
    const decoder = new TextDecoder();
    const chunk = new Uint8Array(CHUNK_BYTES);
    let text = "";
    for (let offset = 0; offset < TEXT_BYTES_MAX;) {
      const count = libc.read(fd, chunk, offset);
      if (count < 0) return undefined;
      if (count === 0) return text + decoder.decode();
      text += decoder.decode(chunk.subarray(0, count), { stream: true });
      offset += count;
    }
    return undefined;
  } finally {
    libc.close(fd);
  }
}

/** The properties of a file system. */
export interface FileSystem {
  /** The magic number of its type. */
  readonly type: number;
  /** Number of bytes that this process can still write. */
  readonly freeBytes: number;
  /** Number of files that can still be created; Infinity if the file system does not count them. */
  readonly freeInodes: number;
  readonly readOnly: boolean;
}

/** More than the 15 defined words, in case a later kernel writes more. */
const STATFS_WORDS = 32;

/**
 * Parses a `struct statfs`. Its 64-bit words: 0 type, 4 free blocks, 5 all inodes, 6 free inodes, 9 bytes of
 * a block, 10 flags of the mount.
 */
export function readStatfs(words: BigUint64Array): FileSystem {
  const word = (index: number) => words[index] as bigint;
  return {
    // The value has 32 bits, though the field is wider.
    type: Number(word(0) & 0xffff_ffffn),
    freeBytes: Number(word(4) * word(9)),
    freeInodes: word(5) === 0n ? Infinity : Number(word(6)),
    readOnly: (word(10) & 1n) !== 0n,
  };
}

/** The calls that read and set the limits of this process. */
export type LimitCalls = Pick<Libc, "readLimit" | "writeLimit">;

/** `RLIMIT_NOFILE`, the same number on x86-64 and arm64. */
const RESOURCE_DESCRIPTORS = 7;

/** Returns the soft and hard limits on open descriptors. Infinity means unlimited. */
export function descriptorLimit(libc: LimitCalls): { readonly soft: number; readonly hard: number } {
  const limit = new BigUint64Array(2);
  assert(libc.readLimit(RESOURCE_DESCRIPTORS, limit) === 0, "the limit on descriptors can always be read");
  const [soft = 0, hard = 0] = [...limit].map((value) => value === 2n ** 64n - 1n ? Infinity : Number(value));
  return { soft, hard };
}

/**
 * Raises the soft limit on descriptors to the hard one, and returns the resulting soft limit. Every open lock
 * file and every connection takes a descriptor, and distributions start services with 1,024. If the kernel
 * refuses, the old limit stays: that is no reason not to start.
 */
export function raiseDescriptorLimit(libc: LimitCalls): number {
  const { soft, hard } = descriptorLimit(libc);
  if (soft === hard) return soft;
  const target = hard === Infinity ? 2n ** 64n - 1n : BigInt(hard);
  return libc.writeLimit(RESOURCE_DESCRIPTORS, BigUint64Array.of(target, target)) < 0 ? soft : hard;
}

const SOL_SOCKET = 1;
const IPPROTO_TCP = 6;
/**
 * After 30 seconds of silence the kernel sends a probe to the peer, and closes the connection after three
 * without a response, 10 seconds apart (tcp(7)). By default it would begin after two hours.
 */
const KEEP_ALIVE = [
  [SOL_SOCKET, 9, 1], // SO_KEEPALIVE
  [IPPROTO_TCP, 4, 30], // TCP_KEEPIDLE
  [IPPROTO_TCP, 5, 10], // TCP_KEEPINTVL
  [IPPROTO_TCP, 6, 3], // TCP_KEEPCNT
] as const;
const TCP_NODELAY = 1;
/** How long data may stay unacknowledged, in milliseconds. Keepalive probes are not sent during that time. */
const TCP_USER_TIMEOUT = 18;
const SO_SNDBUF = 7;
const SO_RCVBUF = 8;
const AF_INET = 2;
const AF_INET6 = 10;
/** Length of a `sockaddr_in6`. */
const ADDRESS_BYTES = 28;
/** Number of descriptors that are searched for a socket: the default of `fs.nr_open`. */
const SOCKET_FD_MAX = 1_048_576;

const AF_UNIX = 1;
const SOCK_DGRAM_CLOEXEC = 2 | 0o2000000;
const DONT_WAIT_NO_SIGNAL = 0x40 | 0x4000;
/** Length of `sun_path`. */
const SOCKET_PATH_BYTES_MAX = 108;

/**
 * Makes the `sockaddr_un` of a socket (unix(7)): an absolute path, or an abstract name that begins with `@`.
 * Returns undefined when it is neither, or too long.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual([...unixAddress("@ab") ?? []], [1, 0, 0, 97, 98]);
 * deepEqual([...unixAddress("/ab") ?? []], [1, 0, 47, 97, 98, 0]);
 * ```
 */
export function unixAddress(name: string): Uint8Array<ArrayBuffer> | undefined {
  const path = new TextEncoder().encode(name);
  const isAbstract = name.startsWith("@");
  if ((!isAbstract && !name.startsWith("/")) || path.length >= SOCKET_PATH_BYTES_MAX || path.includes(0)) {
    return undefined;
  }
  // A path ends with a zero; an abstract name begins with one, and its whole length counts.
  const address = new Uint8Array(2 + path.length + (isAbstract ? 0 : 1));
  address.set([AF_UNIX, 0, ...path]);
  if (isAbstract) address[2] = 0;
  return address;
}
