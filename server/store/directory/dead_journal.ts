/**
 * One dead daemon's journal, replayed into memory. Other daemons append to the file when they take over a
 * session or break a lock, so readers keep following it.
 *
 * @module
 */
import { errnoName } from "../../../ffi/errno.ts";
import { emptyStatus, type FileCalls, LOCK_UNLOCK, LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { type Mode, MODE_BIT } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { union } from "../../lock/mode.ts";
import { minimumHoldEndMs } from "../../lock/minimum_hold.ts";
import { withoutSlot } from "../../lock/slot_names.ts";
import { type AbandonedLocks, NOTHING_ABANDONED } from "./grace_marks.ts";
import { tryFor } from "./ledger.ts";
import {
  type Entry,
  isEntry,
  type SavedEntry,
  type SavedLock,
  type SavedRequest,
  shiftTimes,
} from "../journal/records.ts";
import { decodeLines, encodeLine, JournalDamagedError } from "../journal/codec.ts";
import { Replay, type ReplayedSession } from "../journal/replay.ts";
import { CHUNK_BYTES, OWNER_BYTE, type Run } from "./journal.ts";

/** The byte that a daemon locks while it takes over a session or appends to the journal. */
const TAKEOVER_BYTE = 1;
/** Maximum wait for another daemon's takeover lock. Kept short because the wait blocks all clients. */
const TAKEOVER_WAIT_MS = 20;
/** Backoff after a wait for the takeover lock has timed out. */
const BUSY_MS = 1_000;
/** Minimum time that a journal is retained after its daemon has exited. */
const RETENTION_MS_MIN = 60_000;
/** Wall clock differences below this are measurement noise, not a clock step. */
const CLOCK_TOLERANCE_MS = 10;

/** A session in a dead daemon's journal. See `TakenSession`. */
export interface DeadSession extends ReplayedSession {
  weight?: number;
}

/** The locks on a name and its slots. */
interface IndexedName {
  readonly locks: Map<SavedEntry, SavedLock>;
  /** A cached summary per semaphore slot. Undefined when stale. */
  held: Map<string, HeldName> | undefined;
}

/** When the locks on a name expire, per mode and for minimum holds alone, in Unix milliseconds. */
interface HeldName {
  /** Infinity means for as long as the client may resume. */
  readonly modes: Map<Mode, number>;
  minHoldUntilMs: number;
  /** How long after their daemon's death the holders may resume. */
  resumableMs: number;
}

/** The daemon that reads a journal. */
export interface JournalReader {
  readonly calls: FileCalls;
  readonly clock: Pick<Clock, "now" | "wallMs">;
  /** Returns the reader's own run, whose clocks the journal's timestamps are converted to. */
  readonly ownRun: () => Run;
}

/** The part of a dead daemon's journal that has been read so far. */
export class DeadJournal {
  readonly #replay = new Replay();
  readonly sessions: ReadonlyMap<string, DeadSession> = this.#replay.sessions;
  /** The offset of the next read. */
  bytes = 0;
  run: Run | undefined;
  /** How far our wall clock is ahead of the writer's. Already applied to the timestamps in memory. */
  clockShiftMs = 0;
  /** See {@link Run.deadMs}. */
  deadMs: number;
  /** The longest grace period of any session or lock that the journal ever contained. */
  graceMs = 0;
  readonly #calls: FileCalls;
  readonly #clock: JournalReader["clock"];
  readonly #ownRun: () => Run;
  readonly #fd: number;
  readonly #status = emptyStatus();
  /** Locks by name, without the semaphore slot suffix. Built on demand. */
  #index: Map<string, IndexedName> | undefined;
  /** The takeover lock is assumed to be busy until this time. */
  #busyUntilMs = 0;
  /** The offset of the next append while we hold the takeover lock, otherwise undefined. */
  #appendAt: number | undefined;

  private constructor({ calls, clock, ownRun }: JournalReader, readonly path: string, fd: number) {
    this.#calls = calls;
    this.#clock = clock;
    this.#ownRun = ownRun;
    this.#fd = fd;
    this.deadMs = clock.now();
  }

  /** Opens a journal if its daemon is dead. */
  static open(reader: JournalReader, path: string): DeadJournal | "unreadable" | undefined {
    const { calls } = reader;
    const fd = calls.open(path, "existing");
    // Skip journals that have been deleted or belong to another user.
    if (fd < 0) return ["ENOENT", "EACCES"].includes(errnoName(-fd)) ? undefined : "unreadable";
    const owner = calls.conflicting(fd, LOCK_WRITE, OWNER_BYTE, 1);
    // A live daemon may just have replaced the file, which also leaves it unlocked.
    const links = owner === LOCK_UNLOCK ? calls.links(fd) : Math.min(owner, 0);
    if (links < 1) {
      calls.close(fd);
      return links < 0 ? "unreadable" : undefined;
    }
    return new DeadJournal(reader, path, fd);
  }

  close(): void {
    this.#calls.close(this.#fd);
  }

  /**
   * Whether all clients must have stopped trying to resume, and all of the daemon's grace marks have expired.
   */
  get isOverdue(): boolean {
    return this.#clock.now() >= this.deadMs + Math.max(2 * this.graceMs, RETENTION_MS_MIN);
  }

  /** Yields the sessions' locks that have an unexpired TTL. */
  unexpiredLocks(sessions: Iterable<DeadSession> = this.sessions.values()): IteratorObject<SavedRequest> {
    const wallMs = this.#clock.wallMs();
    const isUnexpired = ({ endsMs, entries }: SavedRequest) =>
      entries[0]?.token !== 0 && endsMs !== null && endsMs > wallMs;
    return Iterator.from(sessions).flatMap(({ requests }) => requests.values()).filter(isUnexpired);
  }

  /** Returns what the journal's clients still hold on a name. */
  abandonedOn(name: string): AbandonedLocks {
    const now = this.#clock.now();
    const wallMs = epochMsOf(this.#clock) + now;
    let [modes, forMs] = [0, 0];
    const indexed = this.#indexed().get(withoutSlot(name));
    const held = indexed && (indexed.held ??= summarizeLocks(indexed)).get(name);
    const resumableMs = Math.max(
      this.deadMs + (held?.resumableMs ?? 0) - now,
      (held?.minHoldUntilMs ?? 0) - wallMs,
    );
    for (const [mode, untilMs] of held?.modes ?? []) {
      // No holder is expected after the longest grace period. The whole mark must then be cleared at once,
      // because a late client can resume for as long as the mark exists.
      if (untilMs === Infinity && resumableMs < 0) return NOTHING_ABANDONED;
      if (untilMs <= wallMs) continue;
      modes |= MODE_BIT[mode];
      forMs = Math.max(forMs, untilMs === Infinity ? resumableMs : untilMs - wallMs);
    }
    return { mode: union(modes), forMs, deadForMs: now - this.deadMs };
  }

  /** Returns the names that have locks, without semaphore slot suffixes. */
  names(): Iterable<string> {
    return this.#indexed().keys();
  }

  /** Returns the locks on a name or its slots. */
  locksOn(name: string): IteratorObject<[SavedEntry, SavedLock]> {
    return this.#indexed().get(name)?.locks.entries() ?? [].values();
  }

  /** Removes one name of a lock from the index. */
  forgetEntry(entry: SavedEntry): void {
    removeFromIndex(this.#indexed(), { entries: [entry] });
  }

  /** Removes sessions from memory, without changing the file. */
  forgetSessions(ids: Iterable<string>): void {
    for (const id of ids) this.#apply([id, null]);
  }

  /** Runs `work` under the takeover lock. Returns false if the lock times out or the file is unreadable. */
  withTakeoverLock(work: () => void, waitMs = TAKEOVER_WAIT_MS): boolean {
    // A takeover that reads a grace mark may record this daemon's death, and must keep its lock.
    if (this.#appendAt !== undefined) return false;
    const fd = this.#fd;
    if (this.#clock.now() < this.#busyUntilMs && waitMs === TAKEOVER_WAIT_MS) return false;
    if (!tryFor(waitMs, () => this.#calls.tryLock(fd, LOCK_WRITE, TAKEOVER_BYTE, 1) >= 0)) {
      this.#busyUntilMs = this.#clock.now() + BUSY_MS;
      return false;
    }
    try {
      if (!this.read()) return false;
      // Overwrite any incomplete final line. What remains of it still has no newline.
      this.#appendAt = this.bytes;
      work();
      return true;
    } finally {
      this.#appendAt = undefined;
      this.#calls.tryLock(fd, LOCK_UNLOCK, TAKEOVER_BYTE, 1);
    }
  }

  /** Allocates the disk space for an {@link append} of these entries. Returns whether that succeeded. */
  reserve(entries: readonly Entry[]): boolean {
    assert(this.#appendAt !== undefined, "the takeover lock is held");
    // Readers stop at the blanks, because they contain no newline.
    const blanks = encodeLine(entries).fill(0x20);
    return this.#calls.write(this.#fd, blanks, this.#appendAt) === blanks.length;
  }

  /** Appends records, and returns whether they fit. */
  append(records: readonly (Entry | Run)[]): boolean {
    assert(this.#appendAt !== undefined, "the takeover lock is held");
    const lines = encodeLine(records);
    const written = this.#calls.write(this.#fd, lines, this.#appendAt);
    if (written < lines.length) return false;
    this.#appendAt += written;
    return true;
  }

  /**
   * Reads newly appended lines. Returns false on error, in which case unread lines may supersede the state in
   * memory. Throws a {@link JournalDamagedError}.
   */
  read(): boolean {
    this.#adjustForClockStep();
    if (this.#calls.status(this.#fd, this.#status) < 0) return false;
    const { size } = this.#status;
    // Read in chunks, since a journal may exceed the maximum string length.
    for (let length = CHUNK_BYTES, suspectAt = -1; this.bytes < size;) {
      const start = this.bytes;
      const bytes = new Uint8Array(Math.min(length, size - start));
      if (this.#calls.read(this.#fd, bytes, start) < bytes.length) return false;
      if (!this.#applyLines(bytes)) {
        // Read the line twice, because another daemon may have been overwriting its reserved space.
        if (suspectAt === this.bytes) {
          throw new JournalDamagedError(this.path, `bad checksum at byte ${this.bytes}`);
        }
        suspectAt = this.bytes;
      } else if (this.bytes === start) {
        if (bytes.length < length) break;
        // A single line may be longer than a chunk.
        length *= 2;
      }
    }
    return true;
  }

  /** Applies the complete lines that were read at {@link bytes}. Returns false at a damaged line. */
  #applyLines(bytes: Uint8Array): boolean {
    const start = this.bytes;
    for (const { records, end } of decodeLines(bytes)) {
      if (!records) return false;
      this.bytes = start + end;
      for (const record of records) {
        if (isEntry(record)) this.#apply(record);
        else this.#applyHeader(record as Run);
      }
    }
    return true;
  }

  /**
   * Shifts a journal's timestamps to compensate for wall clock steps since it was written. The reference is
   * the boot clock, or the server's clock on NFS. Without a shared reference, timestamps are used unchanged.
   */
  #adjustForClockStep(): void {
    const { run, clockShiftMs, sessions } = this;
    const apartMs = run && msBetweenBoots(run, this.#ownRun());
    if (run?.epochMs === undefined || apartMs === undefined) return;
    const ms = epochMsOf(this.#clock) - apartMs - run.epochMs - clockShiftMs;
    if (Math.abs(ms) < CLOCK_TOLERANCE_MS) return;
    this.clockShiftMs += ms;
    this.#index = undefined;
    for (const session of sessions.values()) {
      session.saved = shiftTimes(session.saved, ms);
      for (const [lock, request] of session.requests) session.requests.set(lock, shiftTimes(request, ms));
    }
  }

  #applyHeader(header: Run): void {
    this.run = header;
    this.#adjustForClockStep();
    // After a reboot this underestimates the time since the death, which is safe.
    this.deadMs = Math.min(this.deadMs, header.deadMs ?? Infinity);
  }

  #apply([id, lock, value]: Entry): void {
    const { saved, requests } = this.sessions.get(id) ?? {};
    const replaced = lock === null ? requests?.values() ?? [] : [requests?.get(lock)];
    for (const request of replaced) if (request && this.#index) removeFromIndex(this.#index, request);
    // A session record starts the session again. On NFS it supersedes the copy that a takeover has made.
    if (lock === null) this.#replay.apply([id, null]);
    if (!value) return this.#replay.apply([id, lock]);
    const shifted = shiftTimes(value, this.clockShiftMs);
    this.#replay.apply([id, lock, shifted]);
    if (!("command" in shifted)) {
      if (!shifted.isConnectionless) this.graceMs = Math.max(this.graceMs, shifted.graceMs);
      return;
    }
    if (saved && this.#index) addToIndex(this.#index, { id, lock: lock!, saved: shifted, session: saved });
    const ttlMs = saved?.isConnectionless ? Math.min(shifted.ttlMs ?? 0, saved.graceMs) : 0;
    this.graceMs = Math.max(this.graceMs, ttlMs, shifted.command.atLeastMs ?? 0);
  }

  /** Returns the index. It is updated incrementally, since rebuilding it for each line would be too slow. */
  #indexed(): Map<string, IndexedName> {
    if (this.#index) return this.#index;
    const index = new Map<string, IndexedName>();
    for (const request of this.#replay.requests()) addToIndex(index, request);
    return this.#index = index;
  }
}

/** Returns how much later the host of `other` booted than the host of `one`, or undefined if unknown. */
function msBetweenBoots(one: Run, other: Run): number | undefined {
  if (one.boot !== undefined && one.boot === other.boot) return 0;
  if (one.serverEpochMs === undefined || other.serverEpochMs === undefined) return undefined;
  return other.serverEpochMs - one.serverEpochMs;
}

/** Adds a request to an index, unless it waits or is broken. */
function addToIndex(index: Map<string, IndexedName>, lock: SavedLock): void {
  if (lock.saved.brokenWhy !== undefined) return;
  for (const entry of lock.saved.entries) {
    if (entry.token === 0) continue;
    const name = withoutSlot(entry.name);
    const indexed = index.getOrInsertComputed(name, () => ({ locks: new Map(), held: undefined }));
    indexed.locks.set(entry, lock);
    indexed.held = undefined;
  }
}

function removeFromIndex(index: Map<string, IndexedName>, { entries }: Pick<SavedRequest, "entries">): void {
  for (const entry of entries) {
    const name = withoutSlot(entry.name);
    const indexed = index.get(name);
    if (!indexed?.locks.delete(entry)) continue;
    indexed.held = undefined;
    if (indexed.locks.size === 0) index.delete(name);
  }
}

function summarizeLocks({ locks }: IndexedName): Map<string, HeldName> {
  const held = new Map<string, HeldName>();
  for (const [{ name, mode }, { saved, session: { graceMs, isConnectionless } }] of locks) {
    const { endsMs, ttlMs } = saved;
    // A session without a grace period cannot be resumed. It is journaled only for its minimum holds.
    let lifeMs = Infinity;
    if (graceMs === 0) lifeMs = 0;
    else if (isConnectionless) lifeMs = endsMs ?? Infinity;
    const summary = held.getOrInsertComputed(
      name,
      () => ({ modes: new Map(), minHoldUntilMs: 0, resumableMs: 0 }),
    );
    summary.resumableMs = Math.max(
      summary.resumableMs,
      isConnectionless ? Math.min(ttlMs ?? graceMs, graceMs) : graceMs,
    );
    summary.modes.set(mode, Math.max(minimumHoldEndMs(saved), lifeMs, summary.modes.get(mode) ?? 0));
    summary.minHoldUntilMs = Math.max(summary.minHoldUntilMs, minimumHoldEndMs(saved));
  }
  return held;
}
