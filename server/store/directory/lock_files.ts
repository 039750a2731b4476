/**
 * The lock files that this daemon has open: a bounded cache of descriptors. A file stays open after its last
 * lock, since most names are used again. It is removed when it was idle for long, or when its descriptor is
 * needed.
 *
 * Removing lock files is a classic error of lock managers. A process that opened the file before can lock a
 * file that has no name any more, while the next process creates and locks a new one. Three rules prevent it.
 * A file is removed only under an EX claim. After getting a claim, a daemon checks that the file still has
 * its name, and starts over if not. A file that other programs may know (they created it), or that has a
 * value block or a grace mark, is never removed.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { createHash } from "node:crypto";
import type { ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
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
import { covers } from "../../lock/mode.ts";
import { FileMarks, hasMarks } from "./grace_marks.ts";
import { type FileRecord, hasValue, HEAD_BYTES, readNumber, readOrigin } from "./record.ts";

/** Options of {@link LockFiles}. */
export interface LockFilesOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  /** Most open lock files, except after a restart: those of the process, less the ones for other purposes. */
  readonly lockFilesMax: number;
  /** Most idle ones among them. */
  readonly idleFilesMax: number;
  /** Idle files are closed but not removed; and all count as created by others. */
  readonly keepFiles: boolean;
  /** Called for each newly opened file. */
  readonly onOpen?: () => void;
  /** Called when the file system has no room, and no idle file is left to make some. */
  readonly onFull?: () => void;
}

/** Most files that one eviction closes, so that a full cache is not searched for each new file. */
const EVICTED_AT_ONCE = 32;
/** How often a file is opened again that was removed between finding and opening it. */
const OPEN_TRIES = 100;
/** Number of files that are remembered because they cannot be opened. */
const FORBIDDEN_MAX = 100;

/** The open lock files, by lock name. */
export class LockFiles {
  readonly #options: LockFilesOptions;
  readonly #files = new Map<string, LockFile>();
  readonly #head = new Uint8Array(HEAD_BYTES);
  /** Files to be closed by {@link tidy}, the longest idle ones first. */
  #unneeded: { readonly file: LockFile; readonly idleMs: number }[] = [];
  /** Why the last new file could not be created or written; undefined: it could. Has no lock's name. */
  cannotMake: string | undefined;
  /** Called with each idle file that leaves the cache. */
  beforeClosing: (file: LockFile) => void = () => {};
  /** Paths of files that this user could not open. */
  readonly #forbidden = new Set<string>();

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

  /** Opens the file of a name, and creates it if it is missing; or returns why that failed. */
  open(name: string, now: number): LockFile | Fault {
    const known = this.#files.get(name);
    if (known) return known.fd >= 0 ? known : this.reopen(known) ?? known;
    const { calls, lockFilesMax } = this.#options;
    // The lock table refuses new names above the limit. Those from before a restart may exceed it.
    if (this.#files.size >= lockFilesMax) this.#evict(EVICTED_AT_ONCE);
    const file = new LockFile(calls, name, this.#path(name), -1, false, now);
    const refusal = this.reopen(file);
    if (refusal) return refusal;
    this.#files.set(name, file);
    this.#options.onOpen?.();
    return file;
  }

  /**
   * Opens an existing file without a lock here. It counts as idle since long ago, so that {@link tidy} closes
   * it next, and removes it if allowed.
   */
  find(name: string): LockFile | undefined {
    const { calls, lockFilesMax } = this.#options;
    if (this.#files.has(name) || this.#files.size >= lockFilesMax) return undefined;
    const file = new LockFile(calls, name, this.#path(name), -1, false, -Infinity);
    const fd = calls.open(file.path, "existing");
    if (fd < 0) this.#note(file.path, -fd);
    if (fd < 0 || this.#adopt(file, fd)) return undefined;
    this.#files.set(name, file);
    this.#options.onOpen?.();
    return file;
  }

  /**
   * Removes the file of a name that is stored only as a hash, if it is unused. `isMarked` says whether a
   * grace mark in it still counts.
   */
  removeHashed(fileName: string, isMarked: typeof hasMarks): void {
    if (!HASHED_NAME.test(fileName)) return;
    const { calls, directory } = this.#options;
    const path = `${directory}/${fileName}`;
    // A daemon that has the directory to itself takes no kernel locks, which would show its own use.
    if (this.#files.values().some((file) => file.path === path)) return;
    const fd = calls.open(path, "existing");
    const file = new LockFile(calls, fileName, path, fd, false, 0);
    if (fd < 0) this.#note(path, -fd);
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
   * Calls `look` with the file of a name, without creating or keeping it. Returns null when there is none,
   * and a negative error number when it cannot be opened.
   */
  look<T>(name: string, look: (fd: number) => T): T | null | number {
    const known = this.#files.get(name);
    const { calls } = this.#options;
    // An idle one may have been deleted.
    if (known && calls.links(known.fd) > 0) return look(known.fd);
    const fd = calls.open(this.#path(name), "existing");
    if (fd < 0) return fd === -ERRNO.ENOENT ? null : fd;
    const seen = look(fd);
    calls.close(fd);
    return seen;
  }

  /**
   * Releases the claims on deleted files, and returns their names. A claim on such a file excludes no other
   * daemon, so nothing more may be granted under it.
   */
  giveUpDeleted(): string[] {
    return this.#giveUp((file) => this.#options.calls.links(file.fd) === 0);
  }

  /** Releases all claims, and returns their names. */
  giveUpAll(): string[] {
    // With the remembered records of idle files, grants would continue without a check of the ledger.
    for (const file of this.#files.values()) file.record = undefined;
    return this.#giveUp(() => true);
  }

  /** Releases the claim on a name, and closes its file, as if it had never been opened. */
  discard(name: string): void {
    const file = this.#files.get(name);
    if (!file) return;
    file.move("NL");
    this.#files.delete(name);
    if (file.fd >= 0) this.#options.calls.close(file.fd);
    file.fd = -1;
  }

  /** Opens a file without a claim again if it has lost its name: another one may have been made since. */
  reopenIfDeleted(file: LockFile): Fault | undefined {
    return file.claim === "NL" && this.#options.calls.links(file.fd) < 1 ? this.reopen(file) : undefined;
  }

  /** Opens the file at the path of `file` again: it is not open, or the open one has lost its name. */
  reopen(file: LockFile): Fault | undefined {
    assert(file.claim === "NL", "only a file without a claim is opened again");
    const { calls, keepFiles } = this.#options;
    if (file.fd >= 0) calls.close(file.fd);
    file.fd = -1;
    file.record = undefined;
    for (let tries = 0; tries < OPEN_TRIES; tries++) {
      let fd = calls.open(file.path, keepFiles ? "open-or-create" : "existing");
      file.created = fd === -ERRNO.ENOENT;
      if (file.created) fd = calls.open(file.path, "create-new");
      if (fd >= 0) return this.#adopt(file, fd);
      if (this.#makeRoom(-fd, file)) continue;
      if (errnoClass(-fd) === "descriptors") {
        const message = `Cannot open ${file.path}: no file descriptor is left (${errnoText(-fd)})`;
        return { code: "LIMIT", message };
      }
      if (fd === -ERRNO.EEXIST) continue;
      this.#note(file.path, -fd);
      if (file.created || (keepFiles && !this.#forbidden.has(file.path))) this.cannotMake = errnoText(-fd);
      const hint = fd === -ERRNO.ENOENT
        ? "; if its directory was removed, restart the daemon"
        : fd === -ERRNO.EACCES
        ? "; distrilock doctor says what to chown or chmod"
        : "";
      return unavailable(`Cannot open ${file.path}: ${errnoText(-fd)}${hint}`);
    }
    return unavailable(`Cannot open ${file.path}: it is made and removed all the time`);
  }

  /** Writes to a file, as {@link FileCalls.write}; if there is no space, the idle files make room. */
  write(file: LockFile, from: Uint8Array<ArrayBuffer>, offset: number): number {
    for (;;) {
      const written = this.#options.calls.write(file.fd, from, offset);
      if (written === from.length) return written;
      if (!this.#makeRoom(written < 0 ? -written : ERRNO.ENOSPC, file)) return written;
    }
  }

  /**
   * Closes idle files, but not `needed`, if that frees what a failed call lacked: a descriptor, an inode or
   * space. Returns whether to try again.
   */
  #makeRoom(errno: number, needed: LockFile): boolean {
    const kind = errnoClass(errno);
    const isFreed = kind === "descriptors" || (kind === "space" && !this.#options.keepFiles);
    if (isFreed && this.#evict(EVICTED_AT_ONCE, needed) > 0) return true;
    if (kind === "space") this.#options.onFull?.();
    return false;
  }

  /**
   * Closes files that have been idle for more than `forMs`, and the longest idle ones above the limit: those
   * that `take` takes from their queue, by default all. Returns whether more are to be closed.
   */
  tidy(now: number, forMs: number, take = <T>(queue: T[]): Iterable<T> => queue.splice(0)): boolean {
    if (this.#unneeded.length === 0) {
      const { idleFilesMax } = this.#options;
      // One in which a grace is being counted stays open: the count would begin anew.
      const idle = [...this.#files.values()].filter((file) => file.idle && file.idleMs <= now).sort((a, b) =>
        b.idleMs - a.idleMs
      );
      this.#unneeded = idle.filter((file, index) => file.idleMs < now - forMs || index >= idleFilesMax)
        .map((file) => ({ file, idleMs: file.idleMs })).reverse();
    }
    for (const { file, idleMs } of take(this.#unneeded)) {
      // It may have been used, or closed, since it was listed.
      if (!file.idle || file.idleMs !== idleMs || this.#files.get(file.name) !== file) continue;
      this.beforeClosing(file);
      this.#close(file);
    }
    return this.#unneeded.length > 0;
  }

  /** Closes all files; their locks end with the descriptors. */
  close(): void {
    // First what others wait for.
    for (const file of this.#files.values()) if (file.claim !== "NL") file.move("NL");
    for (const file of [...this.#files.values()]) this.#close(file);
  }

  #giveUp(isWorthless: (file: LockFile) => boolean): string[] {
    const names: string[] = [];
    for (const file of this.#files.values()) {
      if (file.claim === "NL" || !isWorthless(file)) continue;
      file.move("NL");
      file.yieldsTo = "NL";
      file.record = undefined;
      file.marks = new FileMarks();
      names.push(file.name);
    }
    return names;
  }

  #note(path: string, errno: number): void {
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
    const fault = result < 0 ? errnoText(-result) : "it is no regular file";
    return unavailable(`Cannot use ${file.path}: ${fault}`);
  }

  /** Closes the first idle files that it finds, at most `most`, but not `needed`. Returns their number. */
  #evict(most: number, needed?: LockFile): number {
    let closed = 0;
    // Those in which a grace may be counted go only if there is no other.
    for (const knowsDead of [false, true]) {
      for (const file of this.#files.values()) {
        if (closed === most) break;
        // A file without a descriptor frees nothing.
        if (!file.idle || file.fd < 0 || file === needed || file.marks.knowsDead !== knowsDead) continue;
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
    // The file may still be listed for a holder note, and its descriptor may soon be another file.
    file.fd = -1;
  }

  /** Removes a file if this daemon may, and no other one uses it. */
  #remove(file: LockFile, isMarked = hasMarks): void {
    const { calls } = this.#options;
    if (file.move("EX") < 0) return;
    const [opened, named] = [emptyStatus(), emptyStatus()];
    if (!this.#ours(file, isMarked) || calls.status(file.fd, opened) < 0 || opened.links !== 1) return;
    const other = calls.open(file.path, "existing");
    if (other < 0) return;
    const same = calls.status(other, named) >= 0 && sameFile(opened, named);
    calls.close(other);
    if (same) calls.unlink(file.path);
  }

  #ours(file: LockFile, isMarked: typeof hasMarks): boolean {
    const head = this.#head.fill(0);
    if (this.#options.calls.read(file.fd, head, 0) < 0 || isMarked(head)) return false;
    if (readNumber(head, 0, "T") >= 0) {
      const origin = readOrigin(head, 0);
      // Another daemon that wrote the first record could not know that this one created the file.
      return !hasValue(origin) && (file.created || origin === "d");
    }
    return file.created && head.every((byte) => byte === 0);
  }
}

function unavailable(message: string): Fault {
  return { code: "STORE_UNAVAILABLE", message };
}

/** Two CW claims rarely pick the same byte of 2^32: a second try is enough. */
const CW_TRIES = 2;

/**
 * One open lock file and this daemon's claim on it.
 *
 * A claim changes from any mode to any other without releasing what both exclude. First the bytes of the new
 * mode are locked (in one call, which succeeds or changes nothing). Then those that only the old mode needed
 * are unlocked.
 *
 * Sources: fcntl_locking(2), "Open file description locks".
 */
export class LockFile implements Timed {
  /** The mode of this daemon's claim. */
  claim: Mode = "NL";
  /** Since when it has been more than NL: monotonic milliseconds. */
  claimedMs = 0;
  /** On NFS, when its name was last checked under a standing claim: monotonic milliseconds. */
  checkedMs = 0;
  /**
   * When the claim last became NL or, if that is later, when the grace of a dead daemon ends: monotonic
   * milliseconds.
   */
  idleMs: number;
  /** Whether a request waits for a lock of other processes. */
  awaiting = false;
  /** The set of modes that were refused since the last try was scheduled. */
  refusedModes = 0;
  /** Whether it was empty when it was opened, and no lock was granted since. */
  isNew = false;
  /**
   * The mode for which another daemon waits, after this daemon's turn is over: the other gets the file when
   * the present holders have released it. NL: none.
   */
  yieldsTo: Mode = "NL";
  /** Until when that holds without another sight of its note: monotonic milliseconds. */
  yieldsUntilMs = 0;
  /**
   * Until when this daemon leaves the file to one that waits for the mode `leftTo`: monotonic milliseconds.
   */
  leaveUntilMs = 0;
  leftTo: Mode = "NL";
  /** When the claim last became weaker without ending: monotonic milliseconds. */
  weakenedMs = -Infinity;
  /** The union of the waits at other daemons of which all holders were told. */
  toldOf: Mode = "NL";
  /** The value block at the last grant. */
  value: ValueBlock | undefined = undefined;
  /** When a lock was last granted or weakened (monotonic ms), and whether its holder must still be noted. */
  grantedMs = 0;
  unnoted = false;
  /** Whether the claim is unused, and still has to be released. */
  isUnsettled = false;
  /** Whether the claim was released, and its grace mark still has to be wiped. */
  isMarked = false;
  /**
   * The record as it would be if each grant were written. Only for a daemon that has the directory to itself,
   * and a file without marks of others.
   */
  record: FileRecord | undefined = undefined;
  /** The number in the file, which is ahead of `record`, and how far ahead the next one will be. */
  writtenNumber = 0;
  writeAhead = 1;
  /** Delay until the next try, in milliseconds. */
  backoffMs = 0;
  /** The wall clock in this daemon's present wait note here, or 0. */
  noteMs = 0;
  /** The last wait note of another daemon, and since when it was seen: monotonic milliseconds. */
  seenNote = -1;
  seenNoteMs = 0;
  /** The known grace marks in the file. */
  marks = new FileMarks();
  /** When to try again, if it is in the deadlines of the claims. */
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

  /** The bytes that the claim locks. Only for a claim above NL. */
  get range(): ByteRange {
    assert(this.claim !== "NL", "an NL claim locks nothing");
    return claimRange(this.claim, this.#ownByte);
  }

  /** Whether no session here needs it: it may be closed. */
  get idle(): boolean {
    return this.claim === "NL" && !this.awaiting && !this.isMarked;
  }

  /** Changes the claim to `mode`. Returns 0, or a negative error number, and then the claim is unchanged. */
  move(mode: Mode): number {
    const from = this.claim;
    if (mode === "NL") {
      this.#unlock(0, LOCK_TO_END);
      this.claim = "NL";
      return 0;
    }
    let result = -1;
    for (let tries = mode === "CW" ? CW_TRIES : 1; tries > 0; tries--) {
      if (mode === "CW") this.#ownByte = FIELD + Math.floor(Math.random() * FIELD_LENGTH);
      const range = claimRange(mode, this.#ownByte);
      result = this.#calls.tryLock(this.fd, range.type, range.start, range.length);
      if (result >= 0 || !lockRefused(-result)) break;
    }
    if (result < 0) return result;
    assert(covers(mode, this.marks.mode), "a grace mark is not stronger than the claim over it");
    this.claim = mode;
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
export const GATE = 0;
/** First byte of the field. */
export const FIELD = 1;
/** Bytes in the field: enough that two random ones differ in practice. */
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
 * Returns the bytes that a claim locks, and how, in a single lock call for each mode. `ownByte` is the byte
 * of the field that a CW claim takes.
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
 * CR locks only the gate, so only EX (and other programs that lock the whole file) excludes it. Two CW claims
 * lock different bytes of the field; PR and PW lock the whole of it, PW exclusively. A program that
 * write-locks the whole file has EX; one that read-locks it has PR. `docs/internals/design/0002-claims.md` says why
 * there is no third byte.
 */
export function claimRange(mode: Exclude<Mode, "NL">, ownByte: number): ByteRange {
  return mode === "CW" ? { type: LOCK_WRITE, start: ownByte, length: 1 } : RANGES[mode];
}

/**
 * Returns the strongest mode that others hold on a file, according to the kernel; NL: none. A negative error
 * number when the kernel cannot tell.
 */
export function lockedByOthers(calls: FileCalls, fd: number): Mode | number {
  const any = calls.conflicting(fd, LOCK_WRITE, 0, LOCK_TO_END);
  if (any < 0) return any;
  if (any === LOCK_UNLOCK) return "NL";
  for (const { mode, type, start, length, finds } of PROBES) {
    const found = calls.conflicting(fd, type, start, length);
    if (found < 0) return found;
    if (found === finds) return mode;
  }
  return "CR";
}

/** The queries that show a mode above CR, strongest first, and the type of lock that they then find. */
const PROBES = [
  { mode: "EX", type: LOCK_READ, start: GATE, length: 1, finds: LOCK_WRITE },
  // PW locks the first byte of the field with all others. That a CW claim takes this very byte never happens
  // in practice.
  { mode: "PW", type: LOCK_READ, start: FIELD, length: 1, finds: LOCK_WRITE },
  { mode: "CW", type: LOCK_READ, start: FIELD, length: FIELD_LENGTH, finds: LOCK_WRITE },
  { mode: "PR", type: LOCK_WRITE, start: FIELD, length: FIELD_LENGTH, finds: LOCK_READ },
] as const;

/** Longest file name that Linux file systems take, in bytes (`NAME_MAX`, limits.h). */
export const FILE_NAME_BYTES_MAX = 255;

/** The directory for all files that are no lock files. */
export const PRIVATE_DIRECTORY = ".distrilock";

export const SUFFIX = ".lck";
const PLAIN_NAME = /^[A-Za-z0-9._-]+$/;
/** Matches the file of a name that is stored only as a hash. */
export const HASHED_NAME = /^=[0-9a-f]{64}\.lck$/;

/**
 * Returns the file name of a valid lock name: `<name>.lck`, with every character outside `A-Z a-z 0-9 . _ -`
 * percent-encoded, so that a name can never leave the directory. If that exceeds the limit for file names, it
 * is `=` and the SHA-256 of the name instead. No encoded name begins with `=`, since `=` itself is encoded.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(lockFileName("nightly"), "nightly.lck");
 * equal(lockFileName("invoice/42"), "invoice%2F42.lck");
 * ```
 */
export function lockFileName(name: string): string {
  if (PLAIN_NAME.test(name) && name.length + SUFFIX.length <= FILE_NAME_BYTES_MAX) return name + SUFFIX;
  const encoded = name.replace(/[^A-Za-z0-9._-]/g, (character) => {
    return "%" + character.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0");
  });
  if (encoded.length + SUFFIX.length <= FILE_NAME_BYTES_MAX) return encoded + SUFFIX;
  return "=" + createHash("sha256").update(name).digest("hex") + SUFFIX;
}

/**
 * Returns the lock name of a file in the directory; undefined for other files, and for a name that is stored
 * only as a hash.
 */
export function lockNameOf(fileName: string): string | undefined {
  const name = fileName.slice(0, -SUFFIX.length)
    .replace(/%([0-9A-F]{2})/g, (_, code: string) => String.fromCharCode(parseInt(code, 16)));
  return name !== "" && lockFileName(name) === fileName ? name : undefined;
}
