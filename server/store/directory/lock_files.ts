/**
 * A bounded cache of open lock files. A file stays open after its last lock is released, because most names
 * are reused. It is removed after a long idle time, or when its descriptor is needed.
 *
 * Deleting lock files has a classic race: a process that opened the file earlier locks the unlinked inode,
 * while another process creates and locks a new file. Three rules prevent this:
 *
 * - A file is removed only under an EX kernel lock.
 * - After acquiring a kernel lock, a daemon checks that the file is still linked, and starts over if not.
 * - A file is never removed if another program created it, or if it has a value block or a grace mark.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ValueBlock } from "../../../client/protocol/messages.ts";
import { covers, type Mode } from "../../../client/protocol/modes.ts";
import { ERRNO, errnoClass, errnoText, lockRefused } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_READ,
  LOCK_TO_END,
  LOCK_UNLOCK,
  LOCK_WRITE,
  sameFile,
} from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import type { Timed } from "../../runtime/deadlines.ts";
import { FileMarks, hasMarks } from "./grace_marks.ts";
import { hasValue, HEAD_BYTES, readNumber, readOrigin } from "../format/record.ts";
import { HASHED_NAME, lockFileName } from "../file_names.ts";

/** Options of {@link LockFiles}. */
export interface LockFilesOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  /**
   * Maximum open lock files: the descriptor limit minus other uses. Locks restored after a restart may exceed
   * it.
   */
  readonly lockFilesMax: number;
  /** Maximum open lock files that are idle. */
  readonly idleFilesMax: number;
  /** Close idle files without removing them, and treat all files as created by other programs. */
  readonly keepFiles: boolean;
  /** Called for each newly opened file. */
  readonly onOpen?: () => void;
  /** Called when the file system is full and there is no idle file left to remove. */
  readonly onFull?: () => void;
}

/** Files closed per eviction. Batching avoids scanning a full cache for every new file. */
const EVICTION_BATCH_SIZE = 32;
/** Maximum attempts to open a file that other processes keep creating and removing. */
const OPEN_TRIES = 100;
/** Maximum number of inaccessible paths to track. */
const FORBIDDEN_MAX = 100;

/** The open lock files, by lock name. */
export class LockFiles {
  readonly #options: LockFilesOptions;
  readonly #files = new Map<string, LockFile>();
  readonly #head = new Uint8Array(HEAD_BYTES);
  /** Files to be closed by {@link closeIdle}, the longest idle ones first. */
  #closeQueue: { readonly file: LockFile; readonly idleMs: number }[] = [];
  /** Why the last new file could not be created or written, if it failed. Never contains a lock name. */
  creationFailure: string | undefined;
  /** Called with each idle file that leaves the cache. */
  beforeClosing: (file: LockFile) => void = () => {};
  /** Paths of files that this user could not open. */
  readonly #forbidden = new Set<string>();
  /** Whether the last file had to be created, which predicts the same for the next. */
  #expectsNewFile = false;

  constructor(options: LockFilesOptions) {
    this.#options = options;
  }

  /** The number of open files. */
  get size(): number {
    return this.#files.size;
  }

  /** Returns the open file of a name, if there is one. */
  get(name: string): LockFile | undefined {
    return this.#files.get(name);
  }

  /** Returns the open files. */
  all(): LockFile[] {
    return [...this.#files.values()];
  }

  /** Opens or creates the file for a name. */
  open(name: string, now: number): LockFile | Fault {
    const cached = this.#files.get(name);
    if (cached) return cached.fd >= 0 ? cached : this.reopen(cached) ?? cached;
    const { calls, lockFilesMax } = this.#options;
    // The lock table enforces the limit for new names, but restored locks may exceed it.
    if (this.#files.size >= lockFilesMax) this.#evict(EVICTION_BATCH_SIZE);
    const file = new LockFile(calls, name, this.#path(name), -1, false, now);
    const refusal = this.reopen(file);
    if (refusal) return refusal;
    this.#files.set(name, file);
    this.#options.onOpen?.();
    return file;
  }

  /**
   * Opens an existing file that is not in the cache. The file is marked as long idle, so that the next {@link
   * closeIdle} closes it and, if allowed, removes it.
   */
  find(name: string): LockFile | undefined {
    const { calls, lockFilesMax } = this.#options;
    if (this.#files.has(name) || this.#files.size >= lockFilesMax) return undefined;
    const file = new LockFile(calls, name, this.#path(name), -1, false, -Infinity);
    const fd = calls.open(file.path, "existing");
    if (fd < 0) this.#recordOpenError(file.path, -fd);
    if (fd < 0 || this.#adopt(file, fd)) return undefined;
    this.#files.set(name, file);
    this.#options.onOpen?.();
    return file;
  }

  /** Removes an unused file whose name is a hash. `isMarked` checks whether it has a valid grace mark. */
  removeHashed(fileName: string, isMarked: typeof hasMarks): void {
    if (!HASHED_NAME.test(fileName)) return;
    const { calls, directory } = this.#options;
    const path = `${directory}/${fileName}`;
    const fd = calls.open(path, "existing");
    const file = new LockFile(calls, fileName, path, fd, false, 0);
    if (fd < 0) this.#recordOpenError(path, -fd);
    if (fd < 0 || this.#adopt(file, fd)) return;
    this.#remove(file, isMarked);
    calls.close(fd);
  }

  /** Returns the number of files that this user could not open, and still cannot. Not for the hot path. */
  countForbidden(): number {
    const { calls } = this.#options;
    for (const path of this.#forbidden) {
      const fd = calls.open(path, "existing");
      if (fd >= 0) calls.close(fd);
      if (fd !== -ERRNO.EACCES && fd !== -ERRNO.EPERM) this.#forbidden.delete(path);
    }
    return this.#forbidden.size;
  }

  /**
   * Passes a descriptor of the name's file to the callback, without creating or caching the file. Returns
   * null if the file does not exist, or a negative errno if it cannot be opened.
   */
  inspect<T>(name: string, read: (fd: number) => T): T | null | number {
    const cached = this.#files.get(name);
    const { calls } = this.#options;
    // A cached idle file may have been deleted.
    if (cached && calls.links(cached.fd) > 0) return read(cached.fd);
    const fd = calls.open(this.#path(name), "existing");
    if (fd < 0) return fd === -ERRNO.ENOENT ? null : fd;
    const result = read(fd);
    calls.close(fd);
    return result;
  }

  /**
   * Releases the kernel locks on deleted files, and returns their names. A kernel lock on such a file
   * excludes no other daemon, so nothing more may be granted under it.
   */
  releaseDeleted(): string[] {
    return this.#releaseWhere((file) => this.#options.calls.links(file.fd) === 0);
  }

  /** Releases all kernel locks, and returns their names. */
  releaseAll(): string[] {
    return this.#releaseWhere(() => true);
  }

  /** Releases the kernel lock on a name, and closes its file, as if it had never been opened. */
  discard(name: string): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.convert("NL");
    this.#files.delete(name);
    if (file.fd >= 0) this.#options.calls.close(file.fd);
    file.fd = -1;
  }

  /** Reopens an unlocked file that has been unlinked, since a new file may now exist at its path. */
  reopenIfDeleted(file: LockFile): Fault | undefined {
    return file.lockedMode === "NL" && this.#options.calls.links(file.fd) < 1 ? this.reopen(file) : undefined;
  }

  /** Opens the file's path, replacing any previous descriptor. */
  reopen(file: LockFile): Fault | undefined {
    assert(file.lockedMode === "NL", "only a file without a kernel lock is opened again");
    const { calls, keepFiles } = this.#options;
    if (file.fd >= 0) calls.close(file.fd);
    file.fd = -1;
    if (this.#expectsNewFile && this.#create(file)) return undefined;
    for (let tries = 0; tries < OPEN_TRIES; tries++) {
      let fd = calls.open(file.path, keepFiles ? "open-or-create" : "existing");
      file.created = fd === -ERRNO.ENOENT;
      this.#expectsNewFile = file.created && !keepFiles;
      if (file.created) fd = calls.open(file.path, "create-new");
      if (fd >= 0) return this.#adopt(file, fd);
      if (this.#makeRoom(-fd, file)) continue;
      if (errnoClass(-fd) === "descriptors") {
        const message = `Cannot open ${file.path}: too many open files (${
          errnoText(-fd)
        }). Raise the server's file descriptor limit.`;
        return { code: "LIMIT", message };
      }
      if (fd === -ERRNO.EEXIST) continue;
      this.#recordOpenError(file.path, -fd);
      if (file.created || (keepFiles && !this.#forbidden.has(file.path))) {
        this.creationFailure = errnoText(-fd);
      }
      let hint = "";
      if (fd === -ERRNO.ENOENT) hint = " If the lock directory was removed, restart the server.";
      if (fd === -ERRNO.EACCES) {
        hint = ' Run "distrilock doctor" on the server to see what to chown or chmod.';
      }
      return unavailable(`Cannot open ${file.path}: ${errnoText(-fd)}.${hint}`);
    }
    return unavailable(`Cannot open ${file.path}: another process keeps creating and deleting the file.`);
  }

  /** Tries to create a file without looking for it first. A new file is known to be regular and empty. */
  #create(file: LockFile): boolean {
    const fd = this.#options.calls.open(file.path, "create-new");
    if (fd < 0) return false;
    file.fd = fd;
    file.created = file.isNew = true;
    return true;
  }

  /** Like {@link FileCalls.write}, but removes idle files and retries if the disk is full. */
  write(file: LockFile, from: Uint8Array<ArrayBuffer>, offset: number): number {
    for (;;) {
      const written = this.#options.calls.write(file.fd, from, offset);
      if (written === from.length) return written;
      if (!this.#makeRoom(written < 0 ? -written : ERRNO.ENOSPC, file)) return written;
    }
  }

  /**
   * Evicts idle files other than `needed` if a call failed for lack of descriptors, inodes or space. Returns
   * whether to retry.
   */
  #makeRoom(errno: number, needed: LockFile): boolean {
    const kind = errnoClass(errno);
    const canEvictionHelp = kind === "descriptors" || (kind === "space" && !this.#options.keepFiles);
    if (canEvictionHelp && this.#evict(EVICTION_BATCH_SIZE, needed) > 0) return true;
    if (kind === "space") this.#options.onFull?.();
    return false;
  }

  /**
   * Closes files that have been idle for more than `forMs`, and the least recently used files above the idle
   * limit. `take` selects the batch, by default everything. Returns whether more files remain.
   */
  closeIdle(now: number, forMs: number, take = <T>(queue: T[]): Iterable<T> => queue.splice(0)): boolean {
    if (this.#closeQueue.length === 0) {
      const { idleFilesMax } = this.#options;
      // Keep a file open while a grace period is running in it. Reopening would restart the period.
      const idle = [...this.#files.values()].filter((file) => file.idle && file.idleMs <= now).sort((a, b) =>
        b.idleMs - a.idleMs
      );
      this.#closeQueue = idle.filter((file, index) => file.idleMs < now - forMs || index >= idleFilesMax)
        .map((file) => ({ file, idleMs: file.idleMs })).reverse();
    }
    for (const { file, idleMs } of take(this.#closeQueue)) {
      // It may have been used, or closed, since it was listed.
      if (!file.idle || file.idleMs !== idleMs || this.#files.get(file.name) !== file) continue;
      this.beforeClosing(file);
      this.#close(file);
    }
    return this.#closeQueue.length > 0;
  }

  /** Closes all files; their locks end with the descriptors. */
  close(): void {
    // Release all kernel locks first, since other processes may be waiting for them.
    for (const file of this.#files.values()) if (file.lockedMode !== "NL") file.convert("NL");
    for (const file of [...this.#files.values()]) this.#close(file);
  }

  #releaseWhere(shouldRelease: (file: LockFile) => boolean): string[] {
    const names: string[] = [];
    for (const file of this.#files.values()) {
      if (file.lockedMode === "NL" || !shouldRelease(file)) continue;
      file.convert("NL");
      file.yieldsTo = "NL";
      file.marks = new FileMarks();
      names.push(file.name);
    }
    return names;
  }

  #recordOpenError(path: string, errno: number): void {
    const isForbidden = errno === ERRNO.EACCES || errno === ERRNO.EPERM;
    if (isForbidden && this.#forbidden.size < FORBIDDEN_MAX) this.#forbidden.add(path);
  }

  #path(name: string): string {
    return `${this.#options.directory}/${lockFileName(name)}`;
  }

  #adopt(file: LockFile, fd: number): Fault | undefined {
    const status = emptyStatus();
    const result = this.#options.calls.status(fd, status);
    if (result >= 0 && status.regular) {
      file.fd = fd;
      file.isNew = status.size === 0;
      return undefined;
    }
    this.#options.calls.close(fd);
    const fault = result < 0 ? errnoText(-result) : "it is not a regular file";
    return unavailable(`Cannot use ${file.path}: ${fault}.`);
  }

  /** Closes up to `limit` idle files other than `needed`, and returns how many. */
  #evict(limit: number, needed?: LockFile): number {
    let closed = 0;
    // Files that may be tracking a grace period are evicted only as a last resort.
    for (const withDeadMarks of [false, true]) {
      for (const file of this.#files.values()) {
        if (closed === limit) break;
        // A file without a descriptor frees nothing.
        if (!file.idle || file.fd < 0 || file === needed || file.marks.hasSeenDeadMarks !== withDeadMarks) {
          continue;
        }
        this.beforeClosing(file);
        this.#close(file);
        closed++;
      }
      if (closed > 0) break;
    }
    return closed;
  }

  #close(file: LockFile): void {
    this.#files.delete(file.name);
    if (file.fd < 0) return;
    if (!this.#options.keepFiles) this.#remove(file);
    this.#options.calls.close(file.fd);
    // The file may still be queued for a holder note, which must not go to a reused descriptor.
    file.fd = -1;
  }

  /** Unlinks a file if it is safe to remove and no other process has it locked. */
  #remove(file: LockFile, isMarked = hasMarks): void {
    const { calls } = this.#options;
    if (file.convert("EX") < 0) return;
    const [opened, named] = [emptyStatus(), emptyStatus()];
    if (!this.#isRemovable(file, isMarked) || calls.status(file.fd, opened) < 0 || opened.links !== 1) return;
    if (calls.statusAt(file.path, named) >= 0 && sameFile(opened, named)) calls.unlink(file.path);
  }

  #isRemovable(file: LockFile, isMarked: typeof hasMarks): boolean {
    const head = this.#head.fill(0);
    if (this.#options.calls.read(file.fd, head, 0) < 0 || isMarked(head)) return false;
    if (readNumber(head, 0, "T") >= 0) {
      const origin = readOrigin(head, 0);
      // If another daemon wrote the first record, its origin field does not show that we created the file.
      return !hasValue(origin) && (file.created || origin === "d");
    }
    return file.created && head.every((byte) => byte === 0);
  }
}

function unavailable(message: string): Fault {
  return { code: "STORE_UNAVAILABLE", message };
}

/** Two CW kernel locks rarely pick the same byte of 2^32: a second try is enough. */
const CW_TRIES = 2;

/**
 * One open lock file and this daemon's kernel lock on it.
 *
 * A kernel lock converts between any two modes without a gap in exclusion. The new mode's bytes are locked
 * first, in one atomic call. Then the bytes that only the old mode needed are unlocked.
 *
 * Sources: fcntl_locking(2), "Open file description locks".
 */
export class LockFile implements Timed {
  /** The mode of this daemon's kernel lock. */
  lockedMode: Mode = "NL";
  /** The monotonic time at which the kernel lock last rose above NL. */
  lockedMs = 0;
  /** On NFS, the monotonic time of the last check that the locked file is still linked. */
  checkedMs = 0;
  /**
   * The monotonic time at which the kernel lock became NL or a dead daemon's grace period expires, whichever
   * is later.
   */
  idleMs: number;
  /** Whether a local request is waiting for another process's lock. */
  awaiting = false;
  /** The set of modes that were refused since the last try was scheduled. */
  refusedModes = 0;
  /** Whether the file was empty when opened and has had no grant since. */
  isNew = false;
  /**
   * The mode that another daemon is waiting for after our time slice has expired, or NL. That daemon gets the
   * file once the current holders release it.
   */
  yieldsTo: Mode = "NL";
  /** The monotonic time at which `yieldsTo` expires unless the wait note is seen again. */
  yieldsUntilMs = 0;
  /** Until this monotonic time, we take no kernel lock that conflicts with `deferredTo`. */
  deferUntilMs = 0;
  deferredTo: Mode = "NL";
  /** The monotonic time of the last downgrade to a mode above NL. */
  weakenedMs = -Infinity;
  /** The union of the modes awaited on other daemons for which all holders have had a yield notice. */
  notifiedMode: Mode = "NL";
  /** The value block at the last grant. */
  value: ValueBlock | undefined = undefined;
  /** The monotonic time of the last grant or downgrade, and whether a holder note is pending. */
  grantedMs = 0;
  needsHolderNote = false;
  /** Whether the kernel lock is unused, and still has to be released. */
  isReleasePending = false;
  /** Delay until the next try, in milliseconds. */
  backoffMs = 0;
  /** The wall clock timestamp of our current wait note, or 0. */
  noteMs = 0;
  /** The timestamp in another daemon's latest wait note, and the monotonic time at which we first saw it. */
  seenNote = -1;
  seenNoteMs = 0;
  /** The known grace marks in the file. */
  marks = new FileMarks();
  /** The time of the next retry, if one is scheduled. */
  dueMs = 0;
  heapIndex = -1;
  readonly #calls: FileCalls;
  #ownByte = 0;

  constructor(
    calls: FileCalls,
    readonly name: string,
    readonly path: string,
    /** The descriptor; it changes when the file was deleted and opened again. */
    public fd: number,
    /** Whether this daemon created the file. */
    public created: boolean,
    now: number,
  ) {
    this.#calls = calls;
    this.idleMs = now;
  }

  /** The bytes that the kernel lock covers. Requires a mode above NL. */
  get range(): ByteRange {
    assert(this.lockedMode !== "NL", "only a mode above NL has a byte range");
    return lockRange(this.lockedMode, this.#ownByte);
  }

  /** Whether the file is unused and may be closed. */
  get idle(): boolean {
    return this.lockedMode === "NL" && !this.awaiting;
  }

  /** Converts the kernel lock to `mode`. Returns 0, or a negative errno with the kernel lock unchanged. */
  convert(mode: Mode): number {
    const from = this.lockedMode;
    if (mode === "NL") {
      this.#unlock(0, LOCK_TO_END);
      this.lockedMode = "NL";
      return 0;
    }
    let result = -1;
    for (let tries = mode === "CW" ? CW_TRIES : 1; tries > 0; tries--) {
      if (mode === "CW") this.#ownByte = FIELD + Math.floor(Math.random() * FIELD_LENGTH);
      const range = lockRange(mode, this.#ownByte);
      result = this.#calls.tryLock(this.fd, range.type, range.start, range.length);
      if (result >= 0 || !lockRefused(-result)) break;
    }
    if (result < 0) return result;
    assert(covers(mode, this.marks.mode), "a grace mark is not stronger than the kernel lock over it");
    this.lockedMode = mode;
    this.#trim(from, mode);
    return 0;
  }

  /**
   * Unlocks the bytes that `from` had and `to` does not need. A read lock that stays on the gate excludes
   * only EX, as `to` does anyway.
   */
  #trim(from: Mode, to: Mode): void {
    if (from === "NL" || to === "EX") return;
    if (to === "CR") this.#unlock(FIELD, LOCK_TO_END);
    else if (to === "CW" && from !== "CR") {
      if (this.#ownByte > FIELD) this.#unlock(FIELD, this.#ownByte - FIELD);
      this.#unlock(this.#ownByte + 1, LOCK_TO_END);
    } else if (from === "EX") this.#unlock(FIELD_END, LOCK_TO_END);
    if (from === "EX" && (to === "CW" || to === "PW")) this.#unlock(GATE, 1);
  }

  #unlock(start: number, length: number): void {
    // Unlocking can fail only for lack of kernel memory (ENOLCK). Then too many bytes stay locked, which is
    // safe, until the whole file is next unlocked or closed.
    this.#calls.tryLock(this.fd, LOCK_UNLOCK, start, length);
  }
}

/** The byte that CR and PR read-lock. */
const GATE = 0;
/** First byte of the field, the range that CW, PR and PW compete for. See {@link lockRange}. */
export const FIELD = 1;
/** Large enough that two randomly chosen bytes practically never collide. */
export const FIELD_LENGTH = 2 ** 32;
/** First byte after the field. */
export const FIELD_END = FIELD + FIELD_LENGTH;

/** The range of one lock call. A length of 0 reaches to infinity. */
export interface ByteRange {
  readonly type: typeof LOCK_READ | typeof LOCK_WRITE;
  readonly start: number;
  readonly length: number;
}

const RANGES: Readonly<Record<Exclude<Mode, "NL" | "CW">, ByteRange>> = {
  CR: { type: LOCK_READ, start: GATE, length: 1 },
  PR: { type: LOCK_READ, start: GATE, length: 1 + FIELD_LENGTH },
  PW: { type: LOCK_WRITE, start: FIELD, length: FIELD_LENGTH },
  EX: { type: LOCK_WRITE, start: 0, length: LOCK_TO_END },
};

/**
 * Returns the bytes that a kernel lock covers, and how, in a single lock call for each mode. `ownByte` is the
 * byte of the field that a CW kernel lock takes.
 *
 * | mode | gate: byte 0 | field: bytes 1 to 2^32 | beyond |
 * |---|---|---|---|
 * | NL | - | - | - |
 * | CR | read | - | - |
 * | CW | - | write, one random byte | - |
 * | PR | read | read | - |
 * | PW | - | write | - |
 * | EX | write | write | write, to infinity |
 *
 * CR locks only the gate, so only EX (and other programs that lock the whole file) excludes it. Two CW kernel
 * locks lock different bytes of the field; PR and PW lock the whole of it, PW exclusively. A program that
 * write-locks the whole file has EX; one that read-locks it has PR.
 * `docs/internals/design/0002-byte-range-locks.md` says why there is no third byte.
 */
export function lockRange(mode: Exclude<Mode, "NL">, ownByte: number): ByteRange {
  return mode === "CW" ? { type: LOCK_WRITE, start: ownByte, length: 1 } : RANGES[mode];
}

/**
 * Queries the kernel for the strongest mode that other processes hold on a file. Returns NL if there is none,
 * or a negative errno.
 */
export function lockedByOthers(calls: FileCalls, fd: number): Mode | number {
  const any = calls.conflicting(fd, LOCK_WRITE, 0, LOCK_TO_END);
  if (any < 0) return any;
  if (any === LOCK_UNLOCK) return "NL";
  for (const { mode, type, start, length, expected } of PROBES) {
    const conflict = calls.conflicting(fd, type, start, length);
    if (conflict < 0) return conflict;
    if (conflict === expected) return mode;
  }
  return "CR";
}

/** The queries that detect each mode above CR, strongest first, with the conflict that each expects. */
const PROBES = [
  { mode: "EX", type: LOCK_READ, start: GATE, length: 1, expected: LOCK_WRITE },
  // PW locks the whole field, including its first byte, which a CW kernel lock practically never picks.
  { mode: "PW", type: LOCK_READ, start: FIELD, length: 1, expected: LOCK_WRITE },
  { mode: "CW", type: LOCK_READ, start: FIELD, length: FIELD_LENGTH, expected: LOCK_WRITE },
  { mode: "PR", type: LOCK_WRITE, start: FIELD, length: FIELD_LENGTH, expected: LOCK_READ },
] as const;
