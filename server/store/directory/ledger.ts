/**
 * The ledger keeps fencing tokens increasing even if lock files are lost. It stores three numbers per
 * directory:
 *
 * - `top` is an upper bound on all tokens ever issued. A name whose lock file has no record (new, deleted or
 *   overwritten) starts above all of those tokens.
 * - `limit` is a durable upper bound on `top`. It is raised with fsync before `top` may pass it, so it
 *   survives the loss of the page cache.
 * - `floor` is where tokens begin after a cold start. Records below it are ignored. A daemon that starts
 *   while no other is running sets it to `limit` or to a number derived from the wall clock, whichever is
 *   greater.
 *
 * A directory that was wiped or restored from a backup therefore continues above its old tokens, unless they
 * had run ahead of the clock. Each cold start skips up to {@link LIMIT_STEP} tokens.
 *
 * Locks on `.distrilock/ledger`: byte 0 during a transaction, and byte 1 during startup. Every running daemon
 * read-locks byte 2. Each daemon also locks one byte from 16 upwards, which
 * assigns its grace mark cell (`grace_marks.ts`).
 *
 * Layout (see `format/record.ts`): `top` at offset 0, `floor` at 512, and `limit` at both 1024 and 1536. The
 * two copies are written alternately, so that one survives a torn write.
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
import { floorOf, LedgerError, LIMIT_STEP, LIMITS_AT, TOKEN_MAX } from "../format/ledger.ts";
import { LINE_BYTES, MARK_CELLS, readNumber, writeLine } from "../format/record.ts";
import { CLOCK_START_MS, TOKENS_PER_SECOND } from "../token_floor.ts";

/** Number of tokens that one transaction reserves. */
export const TOKENS_RESERVED = 64;
/** How far a file's first record can be above its base. See `nextToken` in `tokens.ts`. */
const FIRST_TOKENS = 3;
/** Maximum wait for another daemon's transaction. The wait blocks this daemon. */
const TRANSACTION_MS_MAX = 20;
/**
 * A daemon whose transaction lasts this long is considered stalled. We then wait for it only once per such
 * interval.
 */
const STALLED_MS = 1_000;
/** Maximum wait for other daemons that are starting, each of which may need an fsync. */
const STARTING_MS_MAX = 5_000;
/** Lock attempts before starting to sleep. The lock is usually held for only microseconds. */
const SPINS = 100;
const SLEEPER = new Int32Array(new SharedArrayBuffer(4));

const TRANSACTION_BYTE = 0;
const STARTING_BYTE = 1;
const ALIVE_BYTE = 2;
const FIRST_CELL_BYTE = 16;
const TOP_AT = 0;
const FLOOR_AT = 512;

/** Options of a ledger. */
export interface LedgerOptions {
  /** The wall clock, in milliseconds since 1970. */
  readonly wallMs: () => number;
  /** The NFS worker's index, by default 0. Each worker has its own lock files and grace mark cells. */
  readonly workerIndex?: number;
  /** The preferred grace mark cell. Absent or -1 means any. */
  readonly cell?: number;
  /** Returns a cell's penalty. The free cell with the lowest penalty is chosen. */
  readonly avoidance?: (cell: number) => number;
  /** Maximum wait for another daemon's transaction. Ignored if the previous wait timed out. */
  readonly timeoutMs?: number;
}

/** The ledger of an open directory. Failures throw a LedgerError, unless a method says otherwise. */
export class Ledger {
  /** This daemon's grace mark cell while the ledger is open, or -1 if none was free. */
  readonly cell: number;
  readonly #calls: FileCalls;
  readonly #path: string;
  readonly #wallMs: () => number;
  readonly #cellsAt: number;
  readonly #timeoutMs: number | undefined;
  readonly #line = new Uint8Array(LINE_BYTES);
  #fd: number;
  #floor: number;
  /** The `top` that this daemon last wrote, or the floor. We may issue tokens up to it. */
  #knownTop: number;
  /**
   * An upper bound on all daemons' tokens for as long as `top` equals {@link #knownTop}. Another daemon must
   * raise `top` before it issues a token from the range that we reserved.
   */
  #issued: number;
  /**
   * The greatest limit that this daemon itself has synced to disk. The value in the file is not enough: its
   * writer may have been killed, or have failed, between the write and the fsync.
   */
  #syncedLimit = -1;
  /** The transaction lock could not be released, which blocks all other daemons. */
  #isStuck = false;
  /** Set if the last wait for the transaction lock timed out. Its holder may be stalled. */
  #busy: { readonly sinceMs: number; readonly isStalled: boolean } | undefined;
  /** The file was moved or deleted, so other daemons may have created a new ledger. */
  #isGone = false;

  private constructor(
    calls: FileCalls,
    path: string,
    options: LedgerOptions & { readonly fd: number },
  ) {
    const { fd, wallMs, workerIndex = 0, cell = -1, avoidance = () => 0, timeoutMs } = options;
    this.#calls = calls;
    this.#path = path;
    this.#fd = fd;
    this.#wallMs = wallMs;
    this.#cellsAt = FIRST_CELL_BYTE + workerIndex * MARK_CELLS;
    this.#timeoutMs = timeoutMs;
    // After an error nothing is unlocked here: the caller closes the file.
    if (!tryFor(STARTING_MS_MAX, () => this.#tryLock(LOCK_WRITE, STARTING_BYTE))) {
      throw new LedgerError(`Cannot lock ${path}: timed out waiting for another daemon to finish starting.`);
    }
    const isAlone = this.#tryLock(LOCK_WRITE, ALIVE_BYTE);
    this.#floor = this.#knownTop = this.#issued = isAlone ? this.#resetFloor() : this.#join();
    if (this.#floor < 0) {
      throw new LedgerError(
        `Cannot use ${path}: its token floor is corrupt. Stop all daemons that use the directory, then restart them.`,
      );
    }
    if (!this.#tryLock(LOCK_READ, ALIVE_BYTE)) {
      throw new LedgerError(`Cannot lock ${path}: another program has it locked.`);
    }
    // Vary the cell by the clock. A daemon that restarted into its previous cell would have to wait for its
    // own old marks to expire.
    const first = cell < 0 ? Math.abs(Math.floor(wallMs())) : cell;
    const cells = Array.from({ length: MARK_CELLS }, (_, tries) => (first + tries) % MARK_CELLS);
    cells.sort((one, other) => avoidance(one) - avoidance(other));
    this.cell = cells.find((candidate) => this.#tryLock(LOCK_WRITE, this.#cellsAt + candidate)) ?? -1;
    this.#unlock();
    if (this.#isStuck) throw new LedgerError(`Cannot unlock ${path}.`);
  }

  /** Opens the ledger at `path`, and creates it if it is missing. */
  static open(calls: FileCalls, path: string, options: LedgerOptions): Ledger {
    const fd = calls.open(path, "open-or-create");
    if (fd < 0) throw new LedgerError(`Cannot open ${path}: ${errnoName(-fd)}.`);
    try {
      return new Ledger(calls, path, { ...options, fd });
    } catch (error) {
      calls.close(fd);
      throw error;
    }
  }

  /** Token records below this number are ignored. */
  get floor(): number {
    return this.#floor;
  }

  /** Whether transactions are expected to work: the file is still linked and no transaction is stuck. */
  get usable(): boolean {
    return !this.#isStuck && !this.#isGone && this.#calls.links(this.#fd) > 0;
  }

  /** Closes the file, which releases this daemon's liveness lock and cell. */
  close(): void {
    assert(this.#fd >= 0, "a ledger is closed only once");
    this.#calls.close(this.#fd);
    this.#fd = -1;
  }

  /**
   * Passes a base that is not below any issued token to `initialise`, for a lock file without a record. The
   * callback may use the next {@link FIRST_TOKENS} numbers. It runs under the transaction lock, and must
   * check again that the file has no record.
   */
  reserve<T>(initialise: (base: number) => T): T {
    return this.#transaction((top) => {
      const base = this.#issued;
      if (base + FIRST_TOKENS > top) this.#raise(base + TOKENS_RESERVED);
      this.#issued = base + FIRST_TOKENS;
      return initialise(base);
    });
  }

  /** Ensures that `top` is not below a token that is about to be granted. */
  cover(token: number): void {
    if (token > this.#knownTop) {
      // Always change `top`, so that the daemon that reserved this range notices that we have used it.
      this.#transaction((top) => this.#raise(Math.max(top + 1, token + TOKENS_RESERVED)));
    }
    this.#issued = Math.max(this.#issued, token);
  }

  /**
   * Runs `work` with a grace mark cell locked, or does nothing if another daemon owns the cell. A shared lock
   * is enough to clear marks. Writing a mark needs an exclusive lock (`isAlone`).
   */
  whileFree(cell: number, work: () => void, { isAlone = false } = {}): void {
    const [isOwn, byte] = [cell === this.cell, this.#cellsAt + cell];
    if (!isOwn && this.#calls.tryLock(this.#fd, isAlone ? LOCK_WRITE : LOCK_READ, byte, 1) < 0) return;
    work();
    if (!isOwn) this.#calls.tryLock(this.#fd, LOCK_UNLOCK, byte, 1);
  }

  /** Reads the file; on NFS this fails if its locks were lost. */
  prove(): void {
    this.#read(TOP_AT);
  }

  /** Tries again to end a stuck transaction: unlocking can fail only for lack of kernel memory. */
  retryUnlock(): void {
    if (this.#isStuck) this.#unlock();
  }

  /** Checks whether the ledger file was moved or deleted, or has reappeared. */
  checkPath(): void {
    const isNamed = refersTo(this.#calls, this.#path, this.#fd);
    if (isNamed === false) this.#isGone = true;
    if (isNamed === true && this.#isGone) this.#recover();
  }

  /**
   * Recovers after the file or its file system has reappeared. Other daemons may have issued tokens from
   * another ledger in the meantime, so the floor is reset. On failure, the next {@link checkPath} retries.
   */
  #recover(): void {
    try {
      if (!this.#tryLock(LOCK_WRITE, STARTING_BYTE) || !this.#tryLock(LOCK_WRITE, TRANSACTION_BYTE)) return;
      // Add a margin, since the other ledger may have been created within the same second.
      this.#floor = this.#knownTop = this.#issued = this.#resetFloor(LIMIT_STEP);
      this.#isGone = false;
    } catch (error) {
      if (!(error instanceof LedgerError)) throw error;
    } finally {
      this.#unlock();
    }
  }

  /**
   * Sets and returns a new floor, above any token lost with the page cache or issued from another copy. It
   * exceeds the clock-derived number by at least `ahead`.
   */
  #resetFloor(ahead = 0): number {
    const highest = Math.max(this.#read(TOP_AT), ...LIMITS_AT.map((at) => this.#read(at)));
    const isEmpty = highest < 0 && this.#calls.read(this.#fd, this.#line, 0) <= 0;
    const floor = floorOf(this.#path, { highest, isEmpty, wallMs: this.#wallMs() }, ahead);
    this.#writeLimit(floor + LIMIT_STEP);
    this.#write(TOP_AT, floor);
    this.#write(FLOOR_AT, floor);
    return floor;
  }

  /**
   * Returns the floor of the daemons that are already running. Syncs the limit now, because an fsync in the
   * first transaction would block them.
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
          `Cannot use ${this.#path}: it was deleted or moved while in use. Restart all servers that use the directory.`,
        );
      }
      const top = this.#read(TOP_AT);
      if (top < this.#floor) {
        throw new LedgerError(
          `Cannot use ${this.#path}: its token counter is corrupt. Stop all servers that use the directory, then restart them.`,
        );
      }
      if (top !== this.#knownTop) this.#issued = Math.max(this.#issued, top);
      return change(top);
    } finally {
      this.#unlock();
    }
  }

  #lockTransaction(): void {
    const lock = () => this.#tryLock(LOCK_WRITE, TRANSACTION_BYTE);
    const busy = this.#busy;
    const now = this.#wallMs();
    const isNewInterval = !busy || Math.abs(now - busy.sinceMs) >= STALLED_MS;
    // Every waiting name retries through here. If each retry slept, the daemon would be blocked permanently.
    const waits = isNewInterval || !busy.isStalled;
    const waitMs = busy ? TRANSACTION_MS_MAX : this.#timeoutMs ?? TRANSACTION_MS_MAX;
    if (waits ? tryFor(waitMs, lock) : lock()) return this.#busy = undefined;
    this.#busy = isNewInterval ? { sinceMs: now, isStalled: busy !== undefined } : busy;
    throw new LedgerBusyError(this.#path, this.#busy.isStalled);
  }

  #raise(top: number): void {
    if (top > TOKEN_MAX + LIMIT_STEP) {
      throw new LedgerError(`Cannot use ${this.#path}: fencing tokens are exhausted at ${top}.`);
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
    if (result < 0) throw new LedgerError(`Cannot sync ${this.#path}: ${errnoName(-result)}.`);
    this.#syncedLimit = limit;
  }

  /** Reads the number of a line; returns -1 for an invalid one. */
  #read(offset: number): number {
    const bytes = this.#calls.read(this.#fd, this.#line, offset);
    if (bytes < 0) throw new LedgerError(`Cannot read ${this.#path}: ${errnoName(-bytes)}.`);
    return bytes === LINE_BYTES ? readNumber(this.#line, 0, "L") : -1;
  }

  #write(offset: number, number: number): void {
    writeLine(this.#line, 0, { letter: "L", number, mode: "NL", origin: "d" });
    const bytes = this.#calls.write(this.#fd, this.#line, offset);
    if (bytes === LINE_BYTES) return;
    const fault = bytes < 0 ? errnoName(-bytes) : "the disk is full";
    throw new LedgerError(`Cannot write ${this.#path}: ${fault}.`);
  }

  /** Locks a byte, unless another daemon has locked it. Returns whether it did. */
  #tryLock(type: LockType, byte: number): boolean {
    const result = this.#calls.tryLock(this.#fd, type, byte, 1);
    if (result >= 0) return true;
    if (lockRefused(-result)) return false;
    throw new LedgerError(`Cannot lock ${this.#path}: ${errnoName(-result)}.`);
  }

  /** Releases both the transaction lock and the startup lock, whose bytes are adjacent. */
  #unlock(): void {
    this.#isStuck = this.#calls.tryLock(this.#fd, LOCK_UNLOCK, TRANSACTION_BYTE, 2) < 0;
  }
}

/** Whether a daemon of the directory store has the ledger open. */
export function isLedgerInUse(calls: FileCalls, fd: number): boolean {
  return calls.conflicting(fd, LOCK_WRITE, ALIVE_BYTE, 1) !== LOCK_UNLOCK;
}

/** Retries `attempt` for up to `waitMs`, blocking the thread. Returns whether it succeeded. */
export function tryFor(waitMs: number, attempt: () => boolean): boolean {
  for (let tries = SPINS; tries > 0; tries--) if (attempt()) return true;
  for (let ms = 0; ms < waitMs; ms++) {
    // Sleep so that the daemon holding the lock can get the CPU.
    Atomics.wait(SLEEPER, 0, 0, 1);
    if (attempt()) return true;
  }
  return false;
}

/**
 * Estimates when the ledger's floor was last set, in Unix milliseconds. The estimate is late if tokens were
 * issued faster than the clock rate. A result far in the future means that the ledger was written under a
 * different clock. Returns undefined if the ledger is missing or unreadable; opening it reports the cause.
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
 * Whether a path still refers to an open file, or a negative errno. The link count is not enough: a moved
 * file keeps its link, while other processes create a new file at the path.
 */
function refersTo(calls: FileCalls, path: string, fd: number): boolean | number {
  const [opened, named] = [emptyStatus(), emptyStatus()];
  const result = calls.statusAt(path, named);
  if (result < 0) return errnoClass(-result) === "gone" ? false : result;
  return calls.status(fd, opened) || sameFile(opened, named);
}

/** Another daemon's transaction takes longer than usual: try again soon. */
export class LedgerBusyError extends Error {
  override readonly name = "LedgerBusyError";

  constructor(path: string, readonly isStalled: boolean) {
    super(
      `Cannot issue a fencing token: another server has ${path} locked. It may be paused or disconnected.`,
    );
  }
}
