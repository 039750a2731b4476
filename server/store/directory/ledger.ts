/**
 * The ledger of a directory: one number, `top`, that no fencing token of any name has ever exceeded. A name
 * whose lock file has no record (new, deleted, overwritten) starts above it, so tokens survive the loss of
 * lock files.
 *
 * Two more numbers keep `top` safe when the page cache is lost. `limit` is written with fsync before `top`
 * may exceed it. The `floor` is where tokens begin after each start of the directory. A daemon that starts
 * while no other one is alive sets it to the limit, or to a number from the wall clock if greater. So a
 * directory that was wiped, or restored from an old copy, continues above its old tokens, unless these were
 * ahead of the clock: each such start skips up to {@link LIMIT_STEP}. A record below the floor is ignored.
 *
 * Bytes locked in `.distrilock/ledger`: 0 during each transaction, 1 while starting, 2 read-locked by every
 * living daemon, write-locked by one that has the directory to itself (`--sole`). From 16 on each daemon
 * locks one byte while it lives, which assigns its slot for grace marks (`grace_marks.ts`). Lines in it
 * (`record.ts`): `top` at 0, `floor` at 512, `limit` twice, at 1024 and 1536, written in turn so that a torn
 * write leaves the other.
 *
 * @module
 */
import { errnoClass, errnoName, lockRefused } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_READ,
  LOCK_UNLOCK,
  LOCK_WRITE,
  type LockType,
  sameFile,
} from "../../../ffi/file_calls.ts";
import { assert } from "../../runtime/assert.ts";
import { LINE_BYTES, MARK_SLOTS, readNumber, writeLine } from "./record.ts";

/** Number of tokens that a name gets at once when it has none left. */
export const TOKENS_RESERVED = 64;
/** How far the limit is raised above the top, each time with an fsync. */
export const LIMIT_STEP = 2 ** 24;
/** Number of tokens for each second of the wall clock since {@link CLOCK_START_MS}. */
export const TOKENS_PER_SECOND = 2 ** 16;
/** 2026-01-01T00:00:00Z. */
export const CLOCK_START_MS = 1_767_225_600_000;
/**
 * Greatest number from which a token record may continue; far above all real tokens, and far enough below
 * 2^53 for further counting.
 */
export const TOKEN_MAX = Number.MAX_SAFE_INTEGER - 4 * LIMIT_STEP;
/**
 * Longest wait of a transaction for that of another daemon, in milliseconds: this daemon is blocked
 * meanwhile.
 */
const TRANSACTION_MS_MAX = 20;
/** After so many milliseconds that daemon counts as stopped, and is waited for only once in that time. */
const LASTING_MS = 1_000;
/**
 * Longest wait of a starting daemon for others that start, in milliseconds: each of them may need an fsync.
 */
const STARTING_MS_MAX = 5_000;
/** How often a lock is tried without a pause: most other daemons have it for some microseconds. */
const SPINS = 100;
const SLEEPER = new Int32Array(new SharedArrayBuffer(4));

const TRANSACTION_BYTE = 0;
const STARTING_BYTE = 1;
const ALIVE_BYTE = 2;
const SLOT_BYTES = 16;
const TOP_AT = 0;
const FLOOR_AT = 512;
/** Offsets of the two limit lines. */
export const LIMITS_AT = [1024, 1536] as const;

/** Options of a ledger. */
export interface LedgerOptions {
  /** The wall clock, in milliseconds since 1970. */
  readonly wallMs: () => number;
  /** True: no other daemon may use the directory while this one does. */
  readonly sole?: boolean | undefined;
  /** The set of lock files, disjoint from those of other lanes, that the ledger is for; default 0. */
  readonly lane?: number;
  /** The preferred slot for grace marks; absent or -1: any. */
  readonly slot?: number;
  /** Returns how much a slot is avoided: of the free ones, one with the least number is taken. */
  readonly avoidance?: (slot: number) => number;
  /** Longest wait for the transaction of another, in milliseconds, unless the last one was in vain. */
  readonly patienceMs?: number;
}

/** The ledger of an open directory. Failures throw a LedgerError, unless a method says otherwise. */
export class Ledger {
  /** The slot for grace marks of this daemon while the ledger is open; -1 when others have them all. */
  readonly slot: number;
  readonly #calls: FileCalls;
  readonly #path: string;
  readonly #wallMs: () => number;
  readonly #sole: boolean;
  readonly #slotsAt: number;
  readonly #patienceMs: number | undefined;
  readonly #line = new Uint8Array(LINE_BYTES);
  #fd: number;
  #floor: number;
  /** A value that `top` has reached: it may be greater by now. */
  #knownTop: number;
  /**
   * The greatest limit that this daemon itself has synced to disk. The value in the file is not enough: its
   * writer may have been killed, or have failed, between the write and the fsync.
   */
  #syncedLimit = -1;
  /** A transaction could not be unlocked: all daemons of the directory wait for this one. */
  #isStuck = false;
  /** The last transaction has waited in vain: another daemon may have stopped within its own. */
  #busy: { readonly sinceMs: number; readonly isLasting: boolean } | undefined;
  /** The path does not lead to this file any more, so others may have created another one. */
  #isGone = false;

  private constructor(
    calls: FileCalls,
    path: string,
    options: LedgerOptions & { readonly fd: number },
  ) {
    const { fd, wallMs, sole = false, lane = 0, slot = -1, avoidance = () => 0, patienceMs } = options;
    this.#calls = calls;
    this.#path = path;
    this.#fd = fd;
    this.#wallMs = wallMs;
    this.#sole = sole;
    this.#slotsAt = SLOT_BYTES + lane * MARK_SLOTS;
    this.#patienceMs = patienceMs;
    // After an error nothing is unlocked here: the caller closes the file.
    if (!tryFor(STARTING_MS_MAX, () => this.#tryLock(LOCK_WRITE, STARTING_BYTE))) {
      throw new LedgerError(`Cannot lock ${path}: another daemon has been starting for too long`);
    }
    const isAlone = this.#tryLock(LOCK_WRITE, ALIVE_BYTE);
    if (sole && !isAlone) {
      throw new SharingError(
        `Cannot have ${path} alone (--sole): other daemons use the directory; stop them`,
      );
    }
    this.#floor = this.#knownTop = isAlone ? this.#begin() : this.#join();
    if (this.#floor < 0) {
      throw new LedgerError(`Cannot use ${path}: its floor line is damaged and other daemons use it`);
    }
    // A sole daemon keeps a write lock on this byte while it lives; others only while they start.
    if (!sole && !this.#tryLock(LOCK_READ, ALIVE_BYTE)) {
      throw new SharingError(
        `Cannot use ${path}: a daemon has the directory alone (--sole); stop it, or take another`,
      );
    }
    // Chosen by the clock: a daemon that restarts soon would find its own old marks in its former slot, and
    // would have to wait before it can write there.
    const first = slot < 0 ? Math.abs(Math.floor(wallMs())) : slot;
    const slots = Array.from({ length: MARK_SLOTS }, (_, tries) => (first + tries) % MARK_SLOTS);
    slots.sort((one, other) => avoidance(one) - avoidance(other));
    this.slot = slots.find((one) => this.#tryLock(LOCK_WRITE, this.#slotsAt + one)) ?? -1;
    this.#unlock();
    if (this.#isStuck) throw new LedgerError(`Cannot unlock ${path}`);
  }

  /** Opens the ledger at `path`, and creates it if it is missing. */
  static open(calls: FileCalls, path: string, options: LedgerOptions): Ledger {
    const fd = calls.open(path, "open-or-create");
    if (fd < 0) throw new LedgerError(`Cannot open ${path}: ${errnoName(-fd)}`);
    try {
      return new Ledger(calls, path, { ...options, fd });
    } catch (error) {
      calls.close(fd);
      throw error;
    }
  }

  /** Records below it are ignored. */
  get floor(): number {
    return this.#floor;
  }

  /**
   * Whether transactions are possible as far as known: the file still has its name, and no earlier
   * transaction is stuck.
   */
  get usable(): boolean {
    return !this.#isStuck && !this.#isGone && this.#calls.links(this.#fd) > 0;
  }

  /** Closes the file, and with it the lock that shows that this daemon lives. */
  close(): void {
    assert(this.#fd >= 0, "a ledger is closed once: its descriptor is somebody else's after that");
    this.#calls.close(this.#fd);
    this.#fd = -1;
  }

  /**
   * Calls `initialise` with a number that no token has reached, for a lock file without a record. Only one
   * daemon at a time does this, so `initialise` checks again that the file still has none. At most {@link
   * TOKENS_RESERVED} tokens may be taken from the number on.
   */
  reserve<T>(initialise: (base: number) => T): T {
    return this.#transaction((top) => {
      this.#raise(top + TOKENS_RESERVED);
      return initialise(top);
    });
  }

  /** Ensures that `top` is not below a token that is about to be granted. */
  cover(token: number): void {
    if (token <= this.#knownTop) return;
    this.#transaction((top) => this.#raise(Math.max(top, token + TOKENS_RESERVED)));
  }

  /**
   * Calls `work` if no other daemon has a slot for grace marks; none gets it meanwhile. Several daemons may
   * wipe marks there at once. One that writes a mark has to be alone: `isAlone`.
   */
  whileFree(slot: number, work: () => void, { isAlone = false } = {}): void {
    const [isOwn, byte] = [slot === this.slot, this.#slotsAt + slot];
    if (!isOwn && this.#calls.tryLock(this.#fd, isAlone ? LOCK_WRITE : LOCK_READ, byte, 1) < 0) return;
    work();
    if (!isOwn) this.#calls.tryLock(this.#fd, LOCK_UNLOCK, byte, 1);
  }

  /** Reads the file; on NFS this fails if its locks were lost. */
  prove(): void {
    this.#read(TOP_AT);
  }

  /** Tries again to end a stuck transaction: unlocking can fail only for lack of kernel memory. */
  tidy(): void {
    if (this.#isStuck) this.#unlock();
  }

  /**
   * Checks whether the file still has its name, or others may have created another one. Returns whether other
   * daemons are possible although this one should be the only one.
   */
  look(): boolean {
    const isNamed = leadsTo(this.#calls, this.#path, this.#fd);
    if (isNamed === false) this.#isGone = true;
    if (isNamed === true && this.#isGone) this.#return();
    // The next token then needs a transaction, which reports the problem.
    if (this.#isGone && this.#sole) this.#knownTop = -1;
    return this.#isGone && this.#sole;
  }

  /**
   * Continues with a file that was moved away, or whose file system was, and is back. Others may have granted
   * tokens from another one meanwhile, so `floor` is set anew. Tried again at the next {@link look}.
   */
  #return(): void {
    try {
      if (!this.#tryLock(LOCK_WRITE, STARTING_BYTE) || !this.#tryLock(LOCK_WRITE, TRANSACTION_BYTE)) return;
      // The other ledger may have begun in the same second.
      this.#floor = this.#knownTop = this.#begin(LIMIT_STEP);
      this.#isGone = false;
    } catch (error) {
      if (!(error instanceof LedgerError)) throw error;
    } finally {
      this.#unlock();
    }
  }

  /**
   * Sets a new floor, above all tokens that a page cache lost, or that another copy granted. Returns it; it
   * is at least `ahead` above the number from the clock.
   */
  #begin(ahead = 0): number {
    const old = Math.max(this.#read(TOP_AT), ...LIMITS_AT.map((at) => this.#read(at)));
    if (old < 0 && this.#calls.read(this.#fd, this.#line, 0) > 0) {
      throw new LedgerError(
        `Cannot use ${this.#path}: no number in it can be read; delete it if that is meant`,
      );
    }
    const byClock = Math.floor((this.#wallMs() - CLOCK_START_MS) / 1000) * TOKENS_PER_SECOND;
    const floor = Math.max(old, byClock + ahead, 0);
    if (floor > TOKEN_MAX) {
      throw new LedgerError(`Cannot use ${this.#path}: its tokens have run out at ${floor}`);
    }
    this.#writeLimit(floor + LIMIT_STEP);
    this.#write(TOP_AT, floor);
    this.#write(FLOOR_AT, floor);
    return floor;
  }

  /**
   * Joins the other daemons, and returns their floor. Syncs the limit to disk now: within the first
   * transaction, others would have to wait for that.
   */
  #join(): number {
    this.#sync(Math.max(...LIMITS_AT.map((at) => this.#read(at))));
    return this.#read(FLOOR_AT);
  }

  #transaction<T>(change: (top: number) => T): T {
    try {
      this.#lockTransaction();
      if (this.#isGone || this.#calls.links(this.#fd) < 1) {
        throw new LedgerError(
          `Cannot use ${this.#path}: it was deleted or moved while the daemon ran; restart all daemons of the directory`,
        );
      }
      const top = this.#read(TOP_AT);
      if (top < this.#floor) throw new LedgerError(`Cannot use ${this.#path}: its top line is damaged`);
      return change(top);
    } finally {
      this.#unlock();
    }
  }

  #lockTransaction(): void {
    const lock = () => this.#tryLock(LOCK_WRITE, TRANSACTION_BYTE);
    const busy = this.#busy;
    const now = this.#wallMs();
    const isNewSecond = !busy || Math.abs(now - busy.sinceMs) >= LASTING_MS;
    // Each waiting name comes here again and again: together they would block this daemon all the time.
    const waits = isNewSecond || !busy.isLasting;
    const waitMs = busy ? TRANSACTION_MS_MAX : this.#patienceMs ?? TRANSACTION_MS_MAX;
    if (waits ? tryFor(waitMs, lock) : lock()) return this.#busy = undefined;
    this.#busy = isNewSecond ? { sinceMs: now, isLasting: busy !== undefined } : busy;
    throw new LedgerBusyError(this.#path, this.#busy.isLasting);
  }

  #raise(top: number): void {
    if (top > TOKEN_MAX + LIMIT_STEP) {
      throw new LedgerError(`Cannot use ${this.#path}: its tokens have run out at ${top}`);
    }
    if (top > this.#syncedLimit) {
      this.#writeLimit(Math.max(top + LIMIT_STEP, ...LIMITS_AT.map((at) => this.#read(at))));
    }
    this.#write(TOP_AT, top);
    this.#knownTop = top;
  }

  /** Syncs a new limit to disk, in place of the lower one. */
  #writeLimit(limit: number): void {
    const [first, second] = LIMITS_AT;
    this.#write(this.#read(first) <= this.#read(second) ? first : second, limit);
    this.#sync(limit);
  }

  #sync(limit: number): void {
    const result = this.#calls.sync(this.#fd);
    if (result < 0) throw new LedgerError(`Cannot sync ${this.#path}: ${errnoName(-result)}`);
    this.#syncedLimit = limit;
  }

  /** Reads the number of a line; returns -1 for an invalid one. */
  #read(offset: number): number {
    const bytes = this.#calls.read(this.#fd, this.#line, offset);
    if (bytes < 0) throw new LedgerError(`Cannot read ${this.#path}: ${errnoName(-bytes)}`);
    return bytes === LINE_BYTES ? readNumber(this.#line, 0, "L") : -1;
  }

  #write(offset: number, number: number): void {
    writeLine(this.#line, 0, { letter: "L", number, mode: "NL", origin: "d" });
    const bytes = this.#calls.write(this.#fd, this.#line, offset);
    if (bytes === LINE_BYTES) return;
    const fault = bytes < 0 ? errnoName(-bytes) : "the disk is full";
    throw new LedgerError(`Cannot write ${this.#path}: ${fault}`);
  }

  /** Locks a byte, unless another daemon has locked it. Returns whether it did. */
  #tryLock(type: LockType, byte: number): boolean {
    const result = this.#calls.tryLock(this.#fd, type, byte, 1);
    if (result >= 0) return true;
    if (lockRefused(-result)) return false;
    throw new LedgerError(`Cannot lock ${this.#path}: ${errnoName(-result)}`);
  }

  /** Ends a transaction, or a start: their bytes are adjacent. */
  #unlock(): void {
    this.#isStuck = this.#calls.tryLock(this.#fd, LOCK_UNLOCK, TRANSACTION_BYTE, 2) < 0;
  }
}

/**
 * Calls `attempt` until it returns true, for `waitMs` milliseconds at most, and returns whether it did. This
 * daemon is blocked meanwhile.
 */
export function tryFor(waitMs: number, attempt: () => boolean): boolean {
  for (let tries = SPINS; tries > 0; tries--) if (attempt()) return true;
  for (let ms = 0; ms < waitMs; ms++) {
    // Sleeps, so that the other daemon gets the processor if it needs that.
    Atomics.wait(SLEEPER, 0, 0, 1);
    if (attempt()) return true;
  }
  return false;
}

/**
 * Returns when the floor of the ledger at `path` was last set, by the clock of that time: milliseconds since
 * 1970, or later if more tokens were granted than time passed. A ledger far ahead of the wall clock was made
 * with another clock. Undefined when there is none, or none that can be read: opening it reports why.
 */
export function ledgerClockMs(calls: FileCalls, path: string): number | undefined {
  const fd = calls.open(path, "existing");
  if (fd < 0) return undefined;
  const line = new Uint8Array(LINE_BYTES);
  const limits = LIMITS_AT.map((at) =>
    calls.read(fd, line, at) === LINE_BYTES ? readNumber(line, 0, "L") : -1
  );
  // Locks belong to open file descriptions: closing this one does not release those of a daemon on the same
  // file.
  calls.close(fd);
  const limit = Math.max(...limits);
  return limit < 0 ? undefined : CLOCK_START_MS + (limit - LIMIT_STEP) / TOKENS_PER_SECOND * 1_000;
}

/**
 * Whether a path still leads to an open file; a negative error number when that cannot be found out. A
 * deleted file has no link left. A moved one looks unchanged to those that have it open, while others create
 * a new one.
 */
function leadsTo(calls: FileCalls, path: string, fd: number): boolean | number {
  const other = calls.open(path, "existing");
  if (other < 0) return errnoClass(-other) === "gone" ? false : other;
  const [opened, named] = [emptyStatus(), emptyStatus()];
  const failed = Math.min(calls.status(fd, opened), calls.status(other, named));
  calls.close(other);
  return failed < 0 ? failed : sameFile(opened, named);
}

/** The ledger is unusable; the message says why. */
export class LedgerError extends Error {
  override readonly name: string = "LedgerError";
}

/** Another daemon's transaction takes longer than usual: try again soon. */
export class LedgerBusyError extends Error {
  override readonly name = "LedgerBusyError";

  constructor(path: string, readonly isLasting: boolean) {
    super(`Cannot get a token: another daemon keeps ${path} locked; it may be paused or cut off`);
  }
}

/** The directory cannot be shared in the configured way; the message says why, and what to change. */
export class SharingError extends LedgerError {
  override readonly name = "SharingError";
}
