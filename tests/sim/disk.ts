/**
 * An in-memory file system with open file description locks, unsynced data and injected errors.
 *
 * @module
 */
import { dirname } from "node:path";
import { ERRNO } from "../../ffi/errno.ts";
import {
  type FileCalls,
  type FileStatus,
  LOCK_UNLOCK,
  LOCK_WRITE,
  type LockType,
  type OpenMode,
} from "../../ffi/file_calls.ts";
import type { Host, Process, World } from "./world.ts";

const BLOCK_BYTES = 4_096;
const SECTOR_BYTES = 512;

interface RangeLock {
  readonly fd: number;
  readonly type: LockType;
  readonly start: number;
  readonly end: number;
}

export class Inode {
  bytes = new Uint8Array();
  /** The content that is certain to survive a power failure. */
  synced = new Uint8Array();
  locks: RangeLock[] = [];
  isSticky = false;

  constructor(readonly ino: number, readonly isDirectory = false) {}

  resize(size: number): void {
    const { buffer } = this.bytes.fill(0, size);
    this.bytes = new Uint8Array(size > buffer.byteLength ? buffer.transfer(2 * size) : buffer, 0, size);
  }
}

interface Descriptor {
  readonly path: string;
  readonly inode: Inode;
  readonly process: Process;
  /** Whether the NFS server has dropped this descriptor's locks, after which reads and writes fail. */
  isLost?: boolean;
}

export class Disk implements FileCalls {
  readonly paths = new Map([["/", new Inode(1, true)]]);
  readonly descriptors = new Map<number, Descriptor>();
  nfsLeaseMs = 30_000;
  fullUntilMs = 0;
  /** Until then, some calls fail with EIO or EMFILE. */
  flakyUntilMs = 0;
  #lastIno = 1;

  constructor(readonly world: World) {}

  /** Whether the disk has ever been full or flaky. */
  get hasFailed(): boolean {
    return this.fullUntilMs + this.flakyUntilMs > 0;
  }

  open = (path: string, mode: OpenMode | "open-or-create"): number =>
    this.#call(`open ${path} ${mode}`, ERRNO.EMFILE, () => {
      const isNew = mode === "open-or-create" ? !this.paths.has(path) : mode !== "existing";
      const isSticky = mode === "create-sticky";
      const failure = isNew ? this.link(path, Object.assign(new Inode(++this.#lastIno), { isSticky })) : 0;
      const inode = this.paths.get(path);
      return failure || (inode ? this.openInode(path, inode) : -ERRNO.ENOENT);
    });

  /** Like the kernel, reuses the lowest free number, which exposes any use after close. */
  openInode(path: string, inode: Inode): number {
    let fd = 3;
    while (this.descriptors.has(fd)) fd++;
    this.descriptors.set(fd, { path, inode, process: this.world.current });
    return fd;
  }

  close = (fd: number): number => this.#use(fd, "close", 0, () => this.#close(fd));

  tryLock = (fd: number, type: LockType, start: number, length: number): number =>
    this.#use(fd, `${["read-lock", "write-lock", "unlock"][type]} ${start}+${length}`, 0, (descriptor) => {
      const [{ inode }, end] = [descriptor, start + (length || Infinity)];
      if (type !== LOCK_UNLOCK && conflictOf(inode, { fd, type, start, end })) return -ERRNO.EAGAIN;
      inode.locks = inode.locks.flatMap((lock) => {
        if (lock.fd !== fd || lock.end <= start || lock.start >= end) return [lock];
        return [{ ...lock, end: start }, { ...lock, start: end }].filter((rest) => rest.start < rest.end);
      });
      if (type !== LOCK_UNLOCK) inode.locks.push({ fd, type, start, end });
      else if (start === 0 && end === Infinity) descriptor.isLost = false;
      return 0;
    });

  conflicting = (fd: number, type: LockType, start: number, length: number, found = { length: 0 }): number =>
    this.#use(fd, "", 0, ({ inode }) => {
      const lock = conflictOf(inode, { fd, type, start, end: start + (length || Infinity) });
      if (lock) found.length = lock.end === Infinity ? 0 : lock.end - lock.start;
      return lock?.type ?? LOCK_UNLOCK;
    });

  read = (fd: number, into: Uint8Array, offset: number): number =>
    this.#use(fd, "", this.descriptors.get(fd)?.inode.ino ? ERRNO.EIO : 0, ({ inode, isLost }) => {
      if (isLost) return -ERRNO.EIO;
      const bytes = inode.bytes.subarray(offset, offset + into.length);
      into.set(bytes);
      return bytes.length;
    });

  write = (fd: number, from: Uint8Array, offset: number): number =>
    this.#use(fd, `write ${offset} ${preview(from)}`, ERRNO.EIO, ({ inode, isLost }) => {
      if (isLost) return -ERRNO.EIO;
      const room = this.#isFull
        ? Math.ceil(inode.bytes.length / BLOCK_BYTES) * BLOCK_BYTES - offset
        : Infinity;
      if (room <= 0) return -ERRNO.ENOSPC;
      const bytes = from.subarray(0, room);
      if (offset + bytes.length > inode.bytes.length) inode.resize(offset + bytes.length);
      inode.bytes.set(bytes, offset);
      return bytes.length;
    });

  truncate = (fd: number, size: number): number =>
    this.#use(fd, `truncate ${size}`, ERRNO.EIO, ({ inode }) => (inode.resize(size), 0));

  sync = (fd: number): number =>
    this.#use(fd, "sync", ERRNO.EIO, ({ inode }) => (inode.synced = inode.bytes.slice(), 0));

  status = (fd: number, into: FileStatus): number =>
    this.#use(fd, "", 0, ({ inode }) => copyStatus(inode, into));

  statusAt = (path: string, into: FileStatus): number =>
    this.#call("", 0, () => this.paths.has(path) ? copyStatus(this.paths.get(path)!, into) : -ERRNO.ENOENT);

  linksAt = (fd: number, path: string): number =>
    this.#use(fd, "", 0, ({ inode }) => Number(this.paths.get(path) === inode));

  unlink = (path: string): number => this.#call(`unlink ${path}`, 0, () => this.#unlink(path));

  rename = (from: string, to: string): number =>
    this.#call(`rename ${from} ${to}`, ERRNO.EIO, () => {
      const inode = this.paths.get(from);
      if (!inode) return -ERRNO.ENOENT;
      this.#unlink(to);
      this.paths.set(to, inode).delete(from);
      return 0;
    });

  makeDirectory = (path: string): number => this.link(path, new Inode(++this.#lastIno, true));

  list = (directory: string): IteratorObject<string> =>
    [...this.paths.keys()].filter((path) => dirname(path) === directory)
      .map((path) => path.slice(directory.length + 1)).values();

  link(path: string, inode: Inode): number {
    if (this.paths.has(path)) return -ERRNO.EEXIST;
    if (!this.paths.has(dirname(path))) return -ERRNO.ENOENT;
    this.paths.set(path, inode);
    return 0;
  }

  closeAll(process: Process): void {
    for (const [fd, descriptor] of this.descriptors) if (descriptor.process === process) this.#close(fd);
  }

  /** Drops the locks of a host whose NFS lease has expired. */
  expireNfsLease(host: Host): void {
    this.world.log(`the NFS lease of ${host.name} expires`);
    for (const [fd, descriptor] of this.descriptors) {
      const { process, inode } = descriptor;
      if (process.host !== host || !inode.locks.some((lock) => lock.fd === fd)) continue;
      descriptor.isLost = true;
      inode.locks = inode.locks.filter((lock) => lock.fd !== fd);
    }
  }

  /** Each file keeps all of its unsynced data, none of it, or a torn tail. */
  losePower(): void {
    for (const inode of this.paths.values()) {
      const outcome = this.world.random.pick(["kept", "reverted", "torn"]);
      if (outcome === "reverted") inode.bytes = inode.synced.slice();
      if (outcome === "torn") this.#tear(inode);
      inode.synced = inode.bytes.slice();
    }
  }

  /** Zeroes some sectors of the appended data, as if the file's size had reached the disk before them. */
  #tear({ bytes, synced }: Inode): void {
    for (let start = synced.length; start < bytes.length;) {
      const end = start - start % SECTOR_BYTES + SECTOR_BYTES;
      if (this.world.random.oneIn(3)) bytes.fill(0, start, end);
      start = end;
    }
  }

  get #isFull(): boolean {
    return this.world.nowMs < this.fullUntilMs;
  }

  #close(fd: number): number {
    const { inode } = this.descriptors.get(fd)!;
    inode.locks = inode.locks.filter((lock) => lock.fd !== fd);
    this.descriptors.delete(fd);
    return 0;
  }

  #unlink(path: string): number {
    return this.paths.delete(path) ? 0 : -ERRNO.ENOENT;
  }

  #use(fd: number, label: string, errno: number, work: (descriptor: Descriptor) => number): number {
    const descriptor = this.descriptors.get(fd);
    const isOpen = descriptor?.process === this.world.current;
    return this.#call(
      label && `${descriptor?.path} ${label}`,
      errno,
      () => isOpen ? work(descriptor) : -ERRNO.EBADF,
    );
  }

  /** Makes a system call, which a flaky disk may fail with `errno`. Queries have no label in the trace. */
  #call(label: string, errno: number, work: () => number): number {
    const { current, nowMs } = this.world;
    current.systemCall();
    const result = errno && nowMs < this.flakyUntilMs && current.random.oneIn(8) ? -errno : work();
    if (label || result < 0) this.world.log(`disk: ${label || "query"} = ${result}`);
    return result;
  }
}

function copyStatus({ isDirectory, isSticky, bytes, ino }: Inode, into: FileStatus): number {
  Object.assign(into, { regular: !isDirectory, isSticky, size: bytes.length, inodeLow: ino });
  return 0;
}

function conflictOf({ locks }: Inode, { fd, type, start, end }: RangeLock): RangeLock | undefined {
  return locks.find((lock) =>
    lock.fd !== fd && lock.start < end && start < lock.end &&
    (type === LOCK_WRITE || lock.type === LOCK_WRITE)
  );
}

const DECODER = new TextDecoder();

function preview(bytes: Uint8Array): string {
  return DECODER.decode(bytes.subarray(0, 400)).replace(/[^!-~]+/g, " ");
}
