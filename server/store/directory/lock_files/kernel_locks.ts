/**
 * The `fcntl` locks on a directory's lock files, which exclude external programs. Every method makes system
 * calls, so on NFS this class runs in workers.
 *
 * A file stays open for a while after its release, because most names are reused. Deleting it has a classic
 * race: a process that opened the file earlier locks the unlinked inode, while another creates and locks a
 * new file. Three rules prevent this:
 *
 * - A file is deleted only under an exclusive lock.
 * - After taking a lock, we check that the file is still linked, and start again if it is not.
 * - Only our own files are deleted, because other programs may not make that check. They have the sticky bit,
 *   which Linux ignores on regular files.
 *
 * Sources: fcntl_locking(2), inode(7).
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import { ERRNO, errnoClass, errnoText, lockRefused } from "../../../../ffi/errno.ts";
import {
  emptyStatus,
  LOCK_READ,
  LOCK_TO_END,
  LOCK_UNLOCK,
  LOCK_WRITE,
  type LockFileCalls,
  type OpenMode,
  sameFile,
} from "../../../../ffi/file_calls.ts";
import { LOCK_FILES_ADVICE } from "../../../lock/admission.ts";
import { ChurnMap } from "../../../runtime/churn_map.ts";
import { take } from "../../../runtime/portable.ts";
import { SUFFIX } from "../file_names.ts";

/** The strengths of a kernel lock, in ascending order. */
export const [UNLOCKED, SHARED, EXCLUSIVE] = [0, 1, 2] as const;
export type Strength = typeof UNLOCKED | typeof SHARED | typeof EXCLUSIVE;

/**
 * Daemons lock this many bytes from offset 0. Programs lock the whole file, so the length identifies the lock
 * of a previous daemon, which the kernel or the NFS server has not released yet.
 */
export const DAEMON_LOCK_BYTES = 2 ** 52 + 13_123;

/** How many calls of {@link KernelLocks.tidy} an unused file stays open for. */
export const IDLE_TIDIES = 10;

/** Bounds the attempts to lock a file that other processes keep deleting. */
const TRIES = 100;
/** Closing files in batches avoids a search of the idle files for every new name. */
const EVICTION_BATCH_SIZE = 32;
/** How many directory entries one call of {@link KernelLocks.tidy} examines. */
const SWEEP_BATCH_SIZE = 500;

/** Who has a conflicting lock: an external program, or a previous daemon. */
export type Rival = "program" | "daemon";

/** "lost" means that the file was deleted or the NFS server has dropped its lock. It is now unlocked. */
export type LockResult = "locked" | "lost" | Rival | Fault;

/** The strongest lock that another process has on a file. */
export type RivalLock = { readonly rival: Rival; readonly isShared: boolean } | undefined;

/** Options of {@link KernelLocks}. */
export interface KernelLocksOptions {
  readonly calls: LockFileCalls;
  readonly directory: string;
  /** The maximum number of open files, and of unused ones among them. */
  readonly lockFilesMax: number;
  readonly idleFilesMax: number;
  /** Never delete a file. */
  readonly keepLockFiles: boolean;
  /** These replace the plain calls, which on NFS would use cached names. */
  readonly open?: LockFileCalls["open"];
  readonly isIntact?: (fd: number, path: string) => boolean;
  /** The directory's entries, from which the files that a crash has left behind are deleted. */
  readonly entries?: Iterator<string> | undefined;
}

interface OpenFile {
  readonly name: string;
  readonly fd: number;
  readonly isOurs: boolean;
  strength: Strength;
  /** The number of tidies at the last release. */
  releasedAt: number;
}

/** The open lock files of one term. Faults name no directory, because clients see them. */
export class KernelLocks {
  readonly #options: KernelLocksOptions;
  readonly #calls: LockFileCalls;
  readonly #files = new ChurnMap<string, OpenFile>();
  /** The unlocked files, least recently used first. */
  readonly #idle = new Set<OpenFile>();
  readonly #status = emptyStatus();
  readonly #namedStatus = emptyStatus();
  #entries: Iterator<string> | undefined;
  #tidies = 0;
  #isClosed = false;
  /** Whether the last file had to be created, which predicts the same for the next. */
  #expectsNewFile = false;

  constructor(options: KernelLocksOptions) {
    this.#options = options;
    this.#calls = options.calls;
    this.#entries = options.keepLockFiles ? undefined : options.entries;
  }

  /**
   * Changes the lock on a name's file without blocking. If there is a lock already, also checks that it is
   * intact. A refusal leaves the lock as it was.
   */
  lock(name: string, strength: Strength): LockResult {
    for (let tries = 0; tries < TRIES; tries++) {
      const cached = this.#files.get(name);
      if (strength === UNLOCKED) return this.#unlock(cached);
      const file = cached ?? this.#open(name);
      if ("code" in file) return file;
      const wasLocked = file.strength !== UNLOCKED;
      const result = strength === file.strength ? 0 : this.#tryLock(file.fd, strength);
      if (result < 0 && !lockRefused(-result)) {
        if (result !== -ERRNO.ESTALE && result !== -ERRNO.EIO) return failure("lock", name, result);
      } else if (this.#isIntact(file)) {
        // A rival that has just left counts as a daemon, for which no holder is revoked.
        if (result < 0) return this.#rivalOf(file.fd, strength) ?? "daemon";
        file.strength = strength;
        this.#idle.delete(file);
        return "locked";
      }
      this.#close(file);
      if (wasLocked) return "lost";
    }
    return unavailable(`Cannot lock ${name}${SUFFIX}: the file keeps being deleted, or cannot be read.`);
  }

  /** Asks the kernel for other processes' locks, without creating the file. */
  inspect(name: string): RivalLock | Fault {
    const file = this.#files.get(name);
    // An idle file may have been deleted, so only a locked one is used.
    const fd = file?.strength ? file.fd : this.#openPath(this.#pathOf(name), "existing");
    if (fd < 0) return fd === -ERRNO.ENOENT ? undefined : failure("open", name, fd);
    const rival = this.#rivalOf(fd, EXCLUSIVE);
    const isShared = rival !== undefined && this.#rivalOf(fd, SHARED) === undefined;
    if (!file?.strength) this.#calls.close(fd);
    return typeof rival === "string" ? { rival, isShared } : undefined;
  }

  /** Closes the files that have been unused for a while, and continues the sweep. */
  tidy(): void {
    this.#tidies++;
    for (const file of this.#idle) {
      if (file.releasedAt > this.#tidies - IDLE_TIDIES) break;
      this.#discard(file);
    }
    for (let count = 0; this.#entries && count < SWEEP_BATCH_SIZE; count++) {
      const { done, value } = this.#entries.next();
      if (done) this.#entries = undefined;
      else this.#sweep(value);
    }
  }

  /** Releases all locks. The files of held names remain, because the next daemon locks them again. */
  close(): void {
    this.#isClosed = true;
    this.#entries?.return?.();
    for (const file of [...this.#files.values()]) if (file.strength !== UNLOCKED) this.#close(file);
    for (const file of this.#idle) this.#discard(file);
  }

  #tryLock(fd: number, strength: Strength): number {
    return this.#calls.tryLock(fd, strength === SHARED ? LOCK_READ : LOCK_WRITE, 0, DAEMON_LOCK_BYTES);
  }

  /** Whether the file's path still leads to it, and the server has not dropped its locks. */
  #isIntact({ name, fd }: OpenFile): boolean {
    const [opened, named, path] = [this.#status, this.#namedStatus, this.#pathOf(name)];
    return this.#options.isIntact?.(fd, path) ??
      (this.#calls.status(fd, opened) >= 0 && this.#calls.statusAt(path, named) >= 0 &&
        sameFile(opened, named));
  }

  #rivalOf(fd: number, strength: Strength): Rival | undefined {
    const found = { length: 0 };
    const type = strength === SHARED ? LOCK_READ : LOCK_WRITE;
    const conflict = this.#calls.conflicting(fd, type, 0, DAEMON_LOCK_BYTES, found);
    if (conflict < 0 || conflict === LOCK_UNLOCK) return undefined;
    return found.length === DAEMON_LOCK_BYTES ? "daemon" : "program";
  }

  #unlock(file: OpenFile | undefined): "locked" {
    if (!file || file.strength === UNLOCKED) return "locked";
    if (this.#calls.tryLock(file.fd, LOCK_UNLOCK, 0, LOCK_TO_END) < 0) this.#close(file);
    else this.#markIdle(file);
    return "locked";
  }

  #markIdle(file: OpenFile): void {
    if (this.#idle.size >= this.#options.idleFilesMax) this.#evict();
    file.strength = UNLOCKED;
    file.releasedAt = this.#tidies;
    this.#idle.add(file);
  }

  /** Opens or creates a name's file, which is idle at first. */
  #open(name: string): OpenFile | Fault {
    if (this.#isClosed) return unavailable("This server is no longer active.");
    if (this.#files.size >= this.#options.lockFilesMax && !this.#evict()) {
      return failure("open", name, -ERRNO.EMFILE);
    }
    let isNew = this.#expectsNewFile;
    let fd = 0;
    for (let tries = 0; tries < TRIES; tries++) {
      const createMode = this.#options.keepLockFiles ? "create-new" : "create-sticky";
      fd = this.#openPath(this.#pathOf(name), isNew ? createMode : "existing");
      if (fd >= 0) return this.#adopt(name, fd, isNew);
      const kind = errnoClass(-fd);
      // In a directory that is shared with a group, creating can fail in other ways although the file exists.
      const isWrongGuess = isNew ? fd === -ERRNO.EEXIST || tries === 0 : fd === -ERRNO.ENOENT;
      if (isWrongGuess) isNew = !isNew;
      else if (!((kind === "space" || kind === "descriptors") && this.#evict())) break;
    }
    return failure("open", name, fd);
  }

  #adopt(name: string, fd: number, isNew: boolean): OpenFile | Fault {
    this.#expectsNewFile = isNew;
    const status = this.#status;
    const result = isNew ? 0 : this.#calls.status(fd, status);
    if (result < 0 || !(isNew || status.regular)) {
      this.#calls.close(fd);
      return result < 0
        ? failure("open", name, result)
        : unavailable(`${name}${SUFFIX} is not a regular file.`);
    }
    const isOurs = !this.#options.keepLockFiles && (isNew || (status.isSticky && status.size === 0));
    const file: OpenFile = { name, fd, isOurs, strength: UNLOCKED, releasedAt: 0 };
    this.#markIdle(file);
    this.#files.set(name, file);
    return file;
  }

  /** Deletes a directory entry if it is an unused lock file of an earlier daemon. */
  #sweep(entry: string): void {
    const name = entry.slice(0, -SUFFIX.length);
    if (!entry.endsWith(SUFFIX) || this.#files.has(name)) return;
    const [status, path] = [this.#status, this.#pathOf(name)];
    if (this.#calls.statusAt(path, status) < 0 || !status.isSticky) return;
    const fd = this.#openPath(path, "existing");
    const file = fd < 0 ? undefined : this.#adopt(name, fd, false);
    if (file && "fd" in file) this.#discard(file);
  }

  /** Closes the least recently used idle files. Returns false if there are none. */
  #evict(): boolean {
    const files = take(this.#idle, EVICTION_BATCH_SIZE);
    for (const file of files) this.#discard(file);
    return files.length > 0;
  }

  /** Closes an idle file, and deletes it if that is safe. */
  #discard(file: OpenFile): void {
    if (file.isOurs && this.#tryLock(file.fd, EXCLUSIVE) >= 0 && this.#isIntact(file)) {
      this.#calls.unlink(this.#pathOf(file.name));
    }
    this.#close(file);
  }

  #close(file: OpenFile): void {
    this.#files.delete(file.name);
    this.#idle.delete(file);
    this.#calls.close(file.fd);
  }

  #openPath(path: string, mode: OpenMode): number {
    return this.#options.open?.(path, mode) ?? this.#calls.open(path, mode);
  }

  #pathOf(name: string): string {
    return `${this.#options.directory}/${name}${SUFFIX}`;
  }
}

function failure(verb: string, name: string, result: number): Fault {
  const text = `Cannot ${verb} ${name}${SUFFIX}: ${errnoText(-result)}.`;
  const kind = errnoClass(-result);
  if (kind === "descriptors") return { code: "LIMIT", message: `${text} ${LOCK_FILES_ADVICE}` };
  return unavailable(kind === "permission" ? `${text} Run "distrilock doctor" on the server.` : text);
}

function unavailable(message: string): Fault {
  return { code: "STORE_UNAVAILABLE", message };
}
