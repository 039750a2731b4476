/**
 * Session journals. Each daemon records its sessions that have a grace period, with their locks and waits.
 * After the daemon exits or crashes, another daemon restores a session from the journal when its client
 * resumes.
 *
 * The first line is a header that identifies the run (one lifetime of a daemon process). Every other line is
 * a JSON array of session id, lock id or null, and the new value. A line without a value is a tombstone.
 * Changes are written in batches before the responses are sent, so a truncated line was never acknowledged.
 * There is no fsync: a journal survives a process crash, but not a power failure.
 *
 * When the disk is full, existing lines are patched in place so that they stay accurate. If a new lock does
 * not fit, the header flags the journal as incomplete; readers would otherwise conclude that the lock was
 * never granted. A journal that cannot be patched is deleted, and if that fails too, a local daemon exits.
 * The file name contains the daemon's grace mark slot, which reserves the slot while the file exists.
 *
 * The owner locks byte 0 for its lifetime. A daemon locks byte 1 while it takes over a session.
 *
 * See `docs/internals/design/0027-session-journal.md` for the rationale.
 *
 * @module
 */
import { ERRNO, errnoName } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_UNLOCK,
  LOCK_WRITE,
  type OpenMode,
} from "../../../ffi/file_calls.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import { LIST_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { distinct } from "../../lock/responses.ts";
import { MODE_BIT, union } from "../../lock/mode.ts";
import { isInSlot, withoutSlot } from "../../lock/slots.ts";
import type { AbandonedName, AbandonedNames } from "../store.ts";
import { type AbandonedLocks, type BreakRequest, newRun, NOTHING_ABANDONED } from "./grace_marks.ts";
import { tryFor } from "./ledger.ts";
import { PRIVATE_DIRECTORY } from "./lock_files.ts";
import { MARK_SLOTS } from "./record.ts";
import {
  entriesOf,
  type Entry,
  holderAt,
  type SavedLock,
  type SavedPlace,
  type SavedRequest,
  type SavedSession,
  type SessionJournals,
  shiftTimes,
  type TakenSession,
  weightOf,
  type Weights,
} from "../journal_records.ts";

/** A journal is compacted when it exceeds this size. */
const BYTES_MAX = 4 * 2 ** 20;
/** How much of a journal is read or written at once, in bytes. */
const CHUNK_BYTES = 2 ** 20;
const OWNER_BYTE = 0;
const TAKEOVER_BYTE = 1;
/** Maximum wait for another daemon's takeover lock. Kept short because the wait blocks all clients. */
const TAKEOVER_WAIT_MS = 20;
/** Maximum wait for the takeover lock when deleting duplicates of a session that we have restored. */
const DUPLICATE_WAIT_MS = 2_000;
/** Backoff after a wait for the takeover lock has timed out. */
const BUSY_MS = 1_000;
/** Minimum time that a journal is retained after its daemon has exited. */
const RETENTION_MS_MIN = 60_000;
/**
 * Limits on the number and total size of journals that are retained past their grace periods because a lock's
 * TTL is still running. Each uses a slot, a descriptor, and memory in every daemon.
 */
const OVERDUE_MAX = MARK_SLOTS / 2;
const OVERDUE_BYTES_MAX = 32 * 2 ** 20;
/** Wall clock differences below this are measurement noise, not a clock step. */
const CLOCK_TOLERANCE_MS = 10;
/** The tolerance for an NFS server's clock, which is read from coarse file timestamps. */
const SERVER_CLOCK_TOLERANCE_MS = 50;
/** Padding after the header on NFS, so that `serverEpochMs` and `isClosed` can be added in place. */
const HEADER_PADDING = " ".repeat(48);
/** Maximum combined length of `endsMs`, `ttlMs`, `token` and `valueOpen`. See {@link lineOf}. */
const MUTABLE_LENGTH_MAX = 13 + 11 + 16 + 5;
/** File name suffix of a journal that is still being built. */
const TEMP_SUFFIX = ".new";
const NAME = /^journal-(\d+)-(\d+)-[^.]+$/;
/**
 * A deleted journal leaves an empty tombstone file, which invalidates the grace marks of its run. Tombstones
 * have their own subdirectory because the journal directory is listed often.
 */
export const TOMBSTONE_DIRECTORY = "ended";
const TOMBSTONE_RETENTION_MS = 7 * 86_400_000;
/** Maximum attempts to pick a run number that has no tombstone. */
const TRIES_MAX = 100;
/** Maximum number of tombstones checked for expiry at startup. */
const TOMBSTONE_CHECKS_MAX = 1_000;

/** Returns the grace mark slots reserved by the journals in a directory, ignoring the run `own`. */
export function slotsOfJournals(directory: string, own?: number): ReadonlySet<number> {
  const names = [...Deno.readDirSync(`${directory}/${PRIVATE_DIRECTORY}`)].map(({ name }) => NAME.exec(name));
  return new Set(names.flatMap((match) => match && Number(match[2]) !== own ? Number(match[1]) : []));
}

/** The journal header. `run` and `slot` match the daemon's grace marks. */
export interface Run {
  readonly run: number;
  readonly slot: number;
  /**
   * Granted locks may be missing, because the journal is written after the responses (NFS) or the disk was
   * full.
   */
  readonly isLate?: boolean;
  /** The daemon shut down cleanly, so the journal contains all renewals even if `isLate` is set. */
  readonly isClosed?: boolean;
  /** The kernel's boot id. Absent on NFS, where hosts use the server's clock instead. */
  readonly boot?: string | undefined;
  /** The boot time, in Unix milliseconds, by the wall clock that the journal's timestamps use. */
  readonly epochMs?: number;
  /** The boot time by the NFS server's clock. Absent until that clock has been read. */
  readonly serverEpochMs?: number;
  /** When the daemon was first seen to be dead, in milliseconds since boot. */
  readonly deadMs?: number;
  /** One more than the highest generation among the daemons that were dead when this run started. */
  readonly generation?: number;
}

/** The part of a dead daemon's journal that has been read so far. */
interface DeadJournal {
  readonly path: string;
  readonly fd: number;
  /** The offset of the next read. */
  bytes: number;
  run: Run | undefined;
  /** How far our wall clock is ahead of the writer's. Already applied to the timestamps in memory. */
  clockShiftMs: number;
  /** See {@link Run.deadMs}. */
  deadMs: number;
  /** The longest grace period of any session or lock that the journal ever contained. */
  graceMs: number;
  /** Locks by name, without the semaphore slot suffix. Built on demand by {@link indexOf}. */
  index: Map<string, IndexedName> | undefined;
  /** The takeover lock is assumed to be busy until this time. */
  busyUntilMs: number;
  readonly sessions: Map<string, DeadSession>;
}

/** A session in a dead daemon's journal. See {@link TakenSession}. */
interface DeadSession {
  saved: SavedSession;
  readonly requests: Map<number, SavedRequest>;
  highestId: number;
  weight?: number;
}

type IsAuthentic = (saved: SavedSession, id: string) => boolean;
type Proceed = (taken: ReadonlyMap<string, TakenSession>) => boolean;

/**
 * Picks the journal with the most complete copy of a session. There are two copies if a daemon died during a
 * takeover, in which case its own copy may be partial, or if a Terraform job sent its LOCK to two daemons and
 * is waiting for itself on the second.
 */
function bestCopy(journals: readonly DeadJournal[], id: string): DeadJournal | undefined {
  const all = ({ sessions }: DeadJournal) => [...sessions.get(id)?.requests.values() ?? []];
  const held = (journal: DeadJournal) => all(journal).filter(({ places }) => places[0]?.token !== 0);
  return journals.filter(({ sessions }) => sessions.has(id))
    .sort((one, other) => all(other).length - all(one).length || held(other).length - held(one).length)[0];
}

/** The locks on a name and its slots. */
interface IndexedName {
  readonly locks: Map<SavedPlace, SavedLock>;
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

/** Writes this daemon's journal and reads the journals of dead daemons. */
export class Journals implements SessionJournals {
  readonly #calls: FileCalls;
  readonly #directory: string;
  readonly #clock: Pick<Clock, "now" | "wallMs">;
  #run: Run;
  #generation = 0;
  /** The first line of the journal. */
  #header: Run | undefined;
  #path: string;
  /**
   * Whether the journal could be neither updated nor deleted, so that the next daemon would trust stale data.
   */
  isOutdated = false;
  /**
   * Called when the journal becomes outdated. The daemon must then send no more responses and write no other
   * file.
   */
  onOutdated: ((error: Error) => void) | undefined;
  #fd = -1;
  #bytes = 0;
  #bytesMax = BYTES_MAX;
  /** The journal that is being written to replace this one. */
  #compaction: { readonly fd: number; readonly head: Run; bytes: number } | undefined;
  /** Line positions for patching in place. Set once an append has failed. */
  #lines: Lines | undefined;
  readonly #dead = new Map<string, DeadJournal>();
  /**
   * Takeovers in progress. No journal is closed during a takeover, because its descriptor could be reused.
   */
  #takeovers = 0;
  readonly #status = emptyStatus();
  /**
   * Whether a name's file may still contain a run's grace mark. Always true on NFS, where checking is slow.
   */
  mayHaveMark: (name: string, run: number) => boolean = () => true;
  /** Called with the number of unexpired locks in a journal that had to be deleted. */
  onDropped: ((locks: number) => void) | undefined;

  /**
   * Returns a penalty for each grace mark slot, where 0 is best. A new daemon avoids slots that have a
   * journal. If every slot has one, it avoids only those of dead daemons with remaining sessions, since the
   * other marks are obsolete. The most recent death has the highest penalty, because its clients are the most
   * likely to resume.
   */
  static slotsToAvoid(
    calls: FileCalls,
    directory: string,
    { clock, onDropped }: Partial<Pick<Journals, "onDropped">> & { readonly clock: Clock },
  ): (slot: number) => number {
    if (slotsOfJournals(directory).size < MARK_SLOTS) {
      // List again under the ledger's startup lock: another daemon may have started and exited by then.
      let slots: ReadonlySet<number> | undefined;
      return (slot) => Number((slots ??= slotsOfJournals(directory)).has(slot));
    }
    const journals = new Journals(calls, directory, clock, { run: -1, slot: -1 });
    journals.onDropped = onDropped;
    const all = journals.#loadDeadJournals() ?? [];
    journals.close(false);
    // A death that has not been recorded yet is the most recent, even after a reboot.
    const noted = ({ run }: DeadJournal) => run?.deadMs ?? Number.MAX_VALUE;
    const byDeath = all.filter(({ sessions }) => sessions.size > 0)
      .sort((one, other) => noted(one) - noted(other)).map(({ run }) => run?.slot);
    return (slot) => 1 + byDeath.lastIndexOf(slot);
  }

  /**
   * Picks a run number for a daemon in the given slot. Numbers with a tombstone are skipped, because reusing
   * one would revive the obsolete marks of the earlier run.
   */
  static newRun(calls: FileCalls, directory: string, slot: number): number {
    for (let tries = 1;; tries++) {
      const run = newRun();
      const fd = calls.open(
        `${directory}/${PRIVATE_DIRECTORY}/${TOMBSTONE_DIRECTORY}/${slot}-${run}`,
        "existing",
      );
      if (fd >= 0) calls.close(fd);
      if (fd < 0 || tries === TRIES_MAX) return run;
    }
  }

  /** This daemon has no journal before the first {@link replace}. */
  constructor(calls: FileCalls, directory: string, clock: Pick<Clock, "now" | "wallMs">, run: Run) {
    this.#calls = calls;
    this.#clock = clock;
    this.#run = run;
    this.#directory = `${directory}/${PRIVATE_DIRECTORY}`;
    this.#path = this.#newPath();
  }

  #newPath(): string {
    return `${this.#directory}/journal-${this.#run.slot}-${this.#run.run}-${crypto.randomUUID()}`;
  }

  /** Whether this daemon has no journal, or the NFS server has dropped our lock on it. */
  isLost(): boolean {
    return this.#fd < 0 || this.#calls.read(this.#fd, new Uint8Array(1), 0) < 0;
  }

  get needsCompaction(): boolean {
    return this.#bytes > this.#bytesMax && !this.#compaction;
  }

  /**
   * Records that the NFS server's clock read `serverMs` at some point after the monotonic time `sinceMs`.
   * Call this regularly, because the server's clock may drift or step.
   */
  recordServerClock(serverMs: number, sinceMs: number): void {
    const knownMs = this.#run.serverEpochMs ?? this.#epochMs;
    // Clamp the previous estimate to the possible range, so that a slow response does not move it.
    const nearestMs = Math.min(Math.max(knownMs, serverMs - this.#clock.now()), serverMs - sinceMs);
    const serverEpochMs = Math.abs(nearestMs - knownMs) < SERVER_CLOCK_TOLERANCE_MS
      ? knownMs
      : Math.round(nearestMs);
    this.#run = { ...this.#run, serverEpochMs };
    if (this.#header?.serverEpochMs !== serverEpochMs) this.#updateHeader({ serverEpochMs });
  }

  /** Overwrites the header, on a best-effort basis. */
  #updateHeader(change: Partial<Run>): void {
    if (this.#fd < 0 || !this.#header) return;
    const head = { ...this.#header, ...change };
    const line = new TextEncoder().encode(`${JSON.stringify(head)}\n`);
    if (this.#calls.write(this.#fd, line, 0) === line.length) this.#header = head;
  }

  append(entries: readonly Entry[]): void {
    try {
      if (this.#lines) {
        throw new Error("Cannot write the journal: it must be rewritten after an earlier failure.");
      }
      this.#bytes += write(this.#calls, this.#fd, this.#bytes, entries);
      const next = this.#compaction;
      if (next) next.bytes += write(this.#calls, next.fd, next.bytes, entries);
    } catch (error) {
      this.#abortCompaction();
      this.#patch(entries);
      throw error;
    }
  }

  replace(entries: readonly Entry[]): void {
    // NFS has no tombstones, because grace marks are always honoured there.
    if (this.#generation === 0 && !this.#run.isLate) this.#pruneTombstones();
    this.#generation ||= 1 +
      Math.max(0, ...this.#loadDeadJournals()?.map(({ run }) => run?.generation ?? 0) ?? []);
    if (this.#run.isLate && this.#header && this.isLost()) {
      // Other daemons may have cached this file name as a dead daemon's journal, so switch to a new name.
      this.#discard();
      if (this.isOutdated) throw new Error(`Cannot delete the outdated journal ${this.#path}.`);
      this.#path = this.#newPath();
    }
    try {
      this.beginCompaction(entries);
      this.finishCompaction();
    } catch (error) {
      // After the first failure, appends keep the file patched. A full pass is still needed on NFS, where
      // some changes reach the worker only through this list, and after a clock step, which moves all
      // timestamps.
      const needsFullPatch = this.#run.isLate || this.#header?.epochMs !== this.#epochMs;
      if (!this.#lines || needsFullPatch) this.#patch(entries, { isAll: true });
      throw error;
    }
  }

  /**
   * Applies changes on a full disk, by overwriting the lines that they supersede or using space left at the
   * end. With `isAll`, records missing from `entries` are tombstoned.
   */
  #patch(entries: readonly Entry[], { isAll = false } = {}): void {
    if (this.#fd < 0) return;
    try {
      const lines = this.#lines ??= this.#findLines();
      for (const end of isAll ? tombstonesFor(lines, entries) : []) this.#patchEntry(end, lines);
      const unwritten = entries.filter((entry) => !this.#patchEntry(entry, lines));
      if (isAll && this.#header) this.#header = { ...this.#header, epochMs: this.#epochMs };
      if (unwritten.length > 0 && this.#header) this.#header = { ...this.#header, isLate: true };
      this.#overwrite(0, `${JSON.stringify(this.#header)}\n`);
      // Tombstone the records whose update did not fit.
      for (const [id, lock] of unwritten) this.#patchEntry([id, lock], lines);
    } catch (error) {
      const result = this.#discard();
      if (!this.isOutdated) return;
      const state = `can be neither written nor deleted (${errnoName(-result)})`;
      const reason = (error as Error).message;
      this.onOutdated?.(new Error(`Journal ${this.#path} ${state}. Repair the disk and restart. ${reason}`));
    }
  }

  /** Deletes a journal that cannot be kept accurate. Returns the result of unlink(2). */
  #discard(): number {
    const result = this.#calls.unlink(this.#path);
    this.isOutdated = result < 0 && result !== -ERRNO.ENOENT;
    this.#closeOwn();
    return result;
  }

  /** Applies one change, in place if possible. Returns whether it fit. */
  #patchEntry(entry: Entry, lines: Lines): boolean {
    const [id, lock, value] = entry;
    const line = lines.get(id)?.get(lock);
    const text = JSON.stringify(entry);
    const length = new TextEncoder().encode(text).length;
    if (line && length <= line.length) {
      this.#overwrite(line.at, text + " ".repeat(line.length - length));
      if (!value) indexLine(lines, entry, line);
      return true;
    }
    if (!value) return true;
    if (lock !== null && !lines.has(id)) return false;
    // Bound the growth when there are free blocks but no inode for a replacement journal.
    if (this.#bytes > 2 * this.#bytesMax) return false;
    const bytes = new TextEncoder().encode(lineOf(entry));
    const written = this.#calls.write(this.#fd, bytes, this.#bytes);
    if (written < bytes.length) {
      this.#overwrite(this.#bytes, " ".repeat(Math.max(0, written)));
      return false;
    }
    indexLine(lines, entry, { at: this.#bytes, length: written - 1 });
    this.#bytes += written;
    return true;
  }

  /** Overwrites part of the journal, which needs no new disk space. */
  #overwrite(at: number, text: string): void {
    writeChunk(this.#calls, this.#fd, at, text);
  }

  /** Indexes the lines of our journal, and blanks out a partially written tail. */
  #findLines(): Lines {
    const lines: Lines = new Map();
    if (this.#calls.status(this.#fd, this.#status) < 0) throw new Error("Cannot read the journal.");
    this.#overwrite(this.#bytes, " ".repeat(Math.max(0, this.#status.size - this.#bytes)));
    const encoder = new TextEncoder();
    let at = 0;
    const isRead = this.#readChunks(this.#fd, 0, (text) => {
      for (const line of text.split("\n").slice(0, -1)) {
        const [entry, length] = [parse(line), encoder.encode(line).length];
        if (entry && !("run" in entry)) indexLine(lines, entry, { at, length });
        at += length + 1;
      }
    });
    if (!isRead) throw new Error("Cannot read the journal.");
    return lines;
  }

  close(isEmpty: boolean): void {
    this.#abortCompaction();
    if (isEmpty || this.isOutdated) this.#calls.unlink(this.#path);
    else if (this.#run.isLate) this.#updateHeader({ isClosed: true });
    this.#closeOwn();
    for (const { fd } of this.#dead.values()) this.#calls.close(fd);
    this.#dead.clear();
  }

  #closeOwn(): void {
    if (this.#fd >= 0) this.#calls.close(this.#fd);
    this.#fd = -1;
    this.#lines = undefined;
  }

  get #epochMs(): number {
    return Math.round(epochMsOf(this.#clock));
  }

  beginCompaction(entries: readonly Entry[]): void {
    this.#abortCompaction();
    const scratch = this.#path + TEMP_SUFFIX;
    const fd = this.#calls.open(scratch, "open-or-create" satisfies OpenMode);
    if (fd < 0) throw new Error(`Cannot write ${scratch}: ${errnoName(-fd)}.`);
    // Write every field, so that a later header with `isLate: true` or a new epoch fits in the same space.
    const [epochMs, generation] = [this.#epochMs, this.#generation];
    const head: Run = { ...this.#run, epochMs, generation, isLate: this.#run.isLate ?? false };
    const next = this.#compaction = { fd, head, bytes: 0 };
    try {
      const locked = this.#calls.tryLock(fd, LOCK_WRITE, OWNER_BYTE, 1);
      if (locked < 0) throw new Error(`Cannot lock ${scratch}: ${errnoName(-locked)}.`);
      next.bytes = write(
        this.#calls,
        fd,
        0,
        entries,
        `${JSON.stringify(head)}${head.isLate ? HEADER_PADDING : ""}\n`,
      );
    } catch (error) {
      this.#abortCompaction();
      throw error;
    }
  }

  finishCompaction(): void {
    const next = this.#compaction;
    assert(next, "a compaction is in progress");
    try {
      Deno.renameSync(this.#path + TEMP_SUFFIX, this.#path);
    } catch (error) {
      this.#abortCompaction();
      throw error;
    }
    this.#closeOwn();
    this.#compaction = undefined;
    this.isOutdated = false;
    this.#fd = next.fd;
    this.#header = next.head;
    this.#bytes = next.bytes;
    this.#bytesMax = Math.max(BYTES_MAX, 2 * next.bytes);
  }

  #abortCompaction(): void {
    if (!this.#compaction) return;
    this.#calls.close(this.#compaction.fd);
    this.#calls.unlink(this.#path + TEMP_SUFFIX);
    this.#compaction = undefined;
  }

  /**
   * Reads all dead daemons' journals to the end. Returns undefined if some may be missing, for example after
   * EMFILE.
   */
  #loadDeadJournals(): DeadJournal[] | undefined {
    let names: ReadonlySet<string>;
    try {
      names = new Set([...Deno.readDirSync(this.#directory)].map(({ name }) => name));
    } catch {
      return undefined;
    }
    for (const [name, { fd }] of this.#dead) {
      if (names.has(name) || this.#takeovers > 0) continue;
      this.#calls.close(fd);
      this.#dead.delete(name);
    }
    const [awaited, overdue]: [DeadJournal[], DeadJournal[]] = [[], []];
    for (const name of names) {
      const journal = NAME.test(name) ? this.#dead.get(name) ?? this.#open(name) : undefined;
      if (journal === "unreadable") return undefined;
      if (!journal) continue;
      if (!this.#read(journal) && !this.#isOverdue(journal)) return undefined;
      if (!this.#isOverdue(journal)) awaited.push(journal);
      else if (this.#unexpiredLocks(journal.sessions.values()).next().done) this.#remove(journal);
      else {
        overdue.push(journal);
        // Enforce the limits before reading the next journal, since all of them may not fit in memory.
        this.#dropExcess(overdue);
      }
    }
    const journals = [...awaited, ...overdue];
    for (const journal of journals) this.#recordDeath(journal);
    return journals;
  }

  /** Enforces the limits on overdue journals: deletes the largest for size, and the oldest for count. */
  #dropExcess(overdue: DeadJournal[]): void {
    const isLarge = () => overdue.reduce((sum, { bytes }) => sum + bytes, 0) > OVERDUE_BYTES_MAX;
    while (isLarge() || overdue.length > OVERDUE_MAX) {
      overdue.sort(isLarge() ? (a, b) => a.bytes - b.bytes : (a, b) => b.deadMs - a.deadMs);
      const journal = overdue.pop() as DeadJournal;
      const locks = [...this.#unexpiredLocks(journal.sessions.values())].length;
      if (this.#remove(journal)) this.onDropped?.(locks);
    }
  }

  /**
   * Deletes a journal, leaving a tombstone so that its run's grace marks stay invalid. Returns false if the
   * tombstone cannot be created.
   */
  #remove(journal: DeadJournal): boolean {
    const { run, path, graceMs } = journal;
    // An incomplete journal cannot prove that all marks have expired. Without a grace period there are no
    // marks.
    if (run && !run.isLate && graceMs > 0) {
      const fd = this.#calls.open(this.#tombstonePath(run), "open-or-create");
      if (fd < 0) return false;
      this.#calls.close(fd);
    }
    // The daemon may have died during a compaction.
    for (const each of [path + TEMP_SUFFIX, path]) this.#calls.unlink(each);
    journal.sessions.clear();
    journal.index = undefined;
    return true;
  }

  #tombstonePath({ run, slot }: Run): string {
    return `${this.#directory}/${TOMBSTONE_DIRECTORY}/${slot}-${run}`;
  }

  /** Deletes old tombstones and temporary journals, and any tombstone with this run's number. */
  #pruneTombstones(): void {
    this.#calls.unlink(this.#tombstonePath(this.#run));
    const directory = `${this.#directory}/${TOMBSTONE_DIRECTORY}`;
    try {
      Deno.mkdirSync(directory, { recursive: true });
      // Match only our own file names. If we run as root, the directory's owner could have replaced the
      // subdirectory with a symlink to any other.
      const filesIn = (folder: string, ours: RegExp) =>
        [...Deno.readDirSync(folder)].flatMap(({ name }) => ours.test(name) ? [`${folder}/${name}`] : []);
      const left = [...filesIn(this.#directory, /^journal-.+\.new$/), ...filesIn(directory, /^\d+-\d+$/)];
      for (const path of left.slice(0, TOMBSTONE_CHECKS_MAX)) {
        const { mtime } = Deno.statSync(path);
        const isOld = mtime !== null && this.#clock.wallMs() - mtime.getTime() > TOMBSTONE_RETENTION_MS;
        if (isOld) this.#calls.unlink(path);
      }
    } catch {
      // Another daemon is cleaning up concurrently, or the next daemon will.
    }
  }

  /**
   * Records when a journal's daemon was first seen dead, so that later daemons do not restart the grace
   * period. Skipped on NFS, where hosts share no boot clock.
   */
  #recordDeath(journal: DeadJournal): void {
    const { run, deadMs } = journal;
    if (!run || run.deadMs !== undefined || this.#run.isLate || this.#run.slot < 0) return;
    this.#withTakeoverLock(journal, (write) => write([{ ...run, deadMs }]));
  }

  /** Opens a journal if its daemon is dead. */
  #open(name: string): DeadJournal | "unreadable" | undefined {
    const path = `${this.#directory}/${name}`;
    const fd = this.#calls.open(path, "existing");
    // Skip journals that have been deleted or belong to another user.
    if (fd < 0) return ["ENOENT", "EACCES"].includes(errnoName(-fd)) ? undefined : "unreadable";
    const owner = this.#calls.conflicting(fd, LOCK_WRITE, OWNER_BYTE, 1);
    // A live daemon may just have replaced the file, which also leaves it unlocked.
    const links = owner === LOCK_UNLOCK ? this.#calls.links(fd) : Math.min(owner, 0);
    if (links < 1) {
      this.#calls.close(fd);
      return links < 0 ? "unreadable" : undefined;
    }
    const deadMs = this.#clock.now();
    const unread = {
      bytes: 0,
      run: undefined,
      clockShiftMs: 0,
      graceMs: 0,
      index: undefined,
      busyUntilMs: 0,
      sessions: new Map(),
    };
    const dead = { path, fd, deadMs, ...unread };
    this.#dead.set(name, dead);
    return dead;
  }

  /**
   * Whether all clients must have stopped trying to resume, and all of the daemon's grace marks have expired.
   */
  #isOverdue({ deadMs, graceMs }: DeadJournal): boolean {
    return this.#clock.now() >= deadMs + Math.max(2 * graceMs, RETENTION_MS_MIN);
  }

  /** Yields the sessions' locks that have an unexpired TTL. */
  #unexpiredLocks(sessions: Iterable<DeadSession>): IteratorObject<SavedRequest> {
    const wallMs = this.#clock.wallMs();
    const lives = ({ endsMs, places }: SavedRequest) =>
      places[0]?.token !== 0 && endsMs !== null && endsMs > wallMs;
    return Iterator.from(sessions).flatMap(({ requests }) => requests.values()).filter(lives);
  }

  /**
   * Returns what a dead run's clients still hold on `name`, or undefined if no complete journal is available.
   */
  abandonedOn({ run, slot }: Run, name: string): AbandonedLocks | undefined {
    const matchesRun = (journal: DeadJournal) => journal.run?.run === run && journal.run.slot === slot;
    const known = [...this.#dead.values()].find(matchesRun);
    if (known && !this.#read(known)) return undefined;
    const journal = known ?? this.#loadDeadJournals()?.find(matchesRun);
    if (journal) return journal.run?.isLate ? undefined : this.#abandonedIn(journal, name);
    return this.isFinished({ run, slot }) ? NOTHING_ABANDONED : undefined;
  }

  /** Whether a run has a tombstone, which invalidates all its grace marks. */
  isFinished(run: Run): boolean {
    const fd = this.#calls.open(this.#tombstonePath(run), "existing");
    if (fd >= 0) this.#calls.close(fd);
    return fd >= 0;
  }

  #abandonedIn(journal: DeadJournal, name: string): AbandonedLocks {
    const now = this.#clock.now();
    const wallMs = epochMsOf(this.#clock) + now;
    let [modes, forMs] = [0, 0];
    const indexed = indexOf(journal).get(withoutSlot(name));
    const held = indexed && (indexed.held ??= heldIn(indexed)).get(name);
    const resumableMs = Math.max(
      journal.deadMs + (held?.resumableMs ?? 0) - now,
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
    return { mode: union(modes), forMs, deadForMs: now - journal.deadMs };
  }

  /**
   * Returns a holder of `name` in a dead run. Checking the run's grace mark must already have loaded its
   * journal.
   */
  holderOf(name: string, run: number): Party | undefined {
    const matchesRun = (journal: DeadJournal) =>
      journal.run?.run === run && this.#abandonedIn(journal, name).mode !== "NL";
    const journal = this.#dead.values().find(matchesRun);
    const found = journal &&
      locksOn(journal, withoutSlot(name)).find(([place]) => place.name === name && place.mode !== "NL");
    return found && holderAt(...found);
  }

  /**
   * Breaks dead daemons' locks with this token on a name or its semaphore slots, so that they cannot be
   * restored. Returns their holders.
   *
   * @param free Frees a lock's files before the break is journaled. If it returns false, the files did not
   * protect the lock, and the lock is skipped.
   */
  break(
    { name, token, slot, why }: BreakRequest,
    free: (place: SavedPlace, lock: SavedRequest, run: number | undefined) => boolean | Fault,
  ): Party[] | Fault {
    const refusal = (state: string): Fault => {
      return { code: "STORE_UNAVAILABLE", message: `Cannot break lock "${name}": ${state}. Retry later.` };
    };
    const journals = this.#loadDeadJournals();
    if (!journals) return refusal("the session journals cannot be read");
    const broken: Party[] = [];
    let fault: Fault | undefined;
    for (const journal of journals) {
      const isRead = this.#withTakeoverLock(journal, (write) => {
        for (const [place, found] of locksOn(journal, name)) {
          if (fault || place.token !== token || place.mode === "NL" || !isInSlot(place.name, slot)) continue;
          const freed = free(place, found.saved, journal.run?.run);
          if (typeof freed === "object") fault = freed;
          if (freed !== true) continue;
          const entry = shiftTimes({ ...found.saved, brokenWhy: why }, -journal.clockShiftMs);
          if (!write([[found.id, found.lock, entry]])) {
            fault = refusal("there is no disk space for the session journal");
          }
          broken.push(holderAt(place, found));
        }
      });
      if (!isRead) fault ??= refusal("a session journal is unreadable or locked by another server");
    }
    return fault ?? distinct(broken);
  }

  take(
    session: string,
    isAuthentic: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    let isFound = false;
    const faults = this.takeAll([session], isAuthentic, (taken) => {
      isFound = true;
      return proceed(taken.get(session));
    });
    if (!isFound) proceed(faults.get(session));
  }

  /**
   * Batch version of {@link take} that needs no more system calls than a single session. Calls `proceed` once
   * per journal with matches. Returns a fault for each session that cannot be taken now.
   */
  takeAll(ids: readonly string[], isAuthentic: IsAuthentic, proceed: Proceed): Map<string, Fault> {
    const journals = this.#loadDeadJournals();
    const faults = new Map<string, Fault>();
    const refuse = (refused: readonly string[], why: string) => {
      const fault: Fault = {
        code: "STORE_UNAVAILABLE",
        message: `Cannot resume the session: ${why}. Retry later.`,
      };
      for (const id of refused) faults.set(id, fault);
      return faults;
    };
    if (!journals) return refuse(ids, "the session journals cannot be read");
    for (const [journal, sessionIds] of Map.groupBy(ids, (id) => bestCopy(journals, id))) {
      const taken = journal ? this.#takeFrom(journal, sessionIds, isAuthentic, proceed) : [];
      if (typeof taken === "string") {
        refuse(sessionIds, taken);
        continue;
      }
      const copies = journals.filter((other) =>
        other !== journal && taken.some((id) => other.sessions.has(id))
      );
      for (const copy of copies) this.#takeFrom(copy, taken, () => true, () => true, DUPLICATE_WAIT_MS);
    }
    return faults;
  }

  listAbandoned(done: (left: AbandonedNames) => void): void {
    const journals = this.#loadDeadJournals() ?? [];
    // Evaluate lazily: a page shows only a few of possibly hundreds of thousands of names.
    done({
      keys: () => journals.values().flatMap((journal) => indexOf(journal).keys()),
      has: (name) => !this.#resumableOn(journals, name).next().done,
      get: (name) => describeAbandoned(this.#withMarks(this.#resumableOn(journals, name))),
    });
  }

  /**
   * Drops locks whose files were deleted from the result and the index. They are lost, and their names may
   * have new holders. Only the files of holders that a list displays are read.
   */
  #withMarks(locks: Iterable<ResumableLock>): ResumableLock[] {
    const marked = [];
    for (const awaited of locks) {
      const { journal, place } = awaited;
      const isShown = marked.length < LIST_PARTIES_MAX;
      if (!isShown || this.mayHaveMark(place.name, journal.run?.run ?? -1)) marked.push(awaited);
      else removeFromIndex(indexOf(journal), { places: [place] });
    }
    return marked;
  }

  /** Yields the unexpired locks on a name or its semaphore slots. */
  *#resumableOn(journals: readonly DeadJournal[], name: string): Generator<ResumableLock> {
    const [epochMs, wallMs] = [epochMsOf(this.#clock), this.#clock.wallMs()];
    for (const journal of journals) {
      const left = new Map<string, boolean>();
      const isLeft = (slot: string) => this.#abandonedIn(journal, slot).mode !== "NL";
      for (const [place, found] of locksOn(journal, name)) {
        if (!left.getOrInsertComputed(place.name, isLeft)) continue;
        const { saved: { wanted, sinceMs, endsMs }, session: { graceMs, countsTtl } } = found;
        const graceEndsMs = Math.min(epochMs + journal.deadMs + graceMs, countsTtl && endsMs || Infinity);
        const detachedUntil = graceMs > 0 ? Math.round(graceEndsMs) : undefined;
        const untilMs = Math.max(detachedUntil ?? 0, sinceMs + (wanted.atLeastMs ?? 0));
        if (untilMs >= wallMs) yield { journal, place, found, detachedUntil };
      }
    }
  }

  tidy(done: (weights: Weights) => void): void {
    this.#loadDeadJournals();
    const weights = new Map<string, number>();
    for (const journal of this.#dead.values()) {
      const isOverdue = this.#isOverdue(journal);
      for (const [id, session] of journal.sessions) {
        const { account = "" } = session.saved;
        // Free expired sessions now, since another session's TTL may keep the journal for a year.
        if (isOverdue && this.#unexpiredLocks([session]).next().done) {
          this.#replay(journal, lineOf([id, null]));
        } else weights.set(account, (weights.get(account) ?? 0) + (session.weight ??= weightOf(session)));
      }
    }
    done(weights);
  }

  /** Returns the ids of the sessions taken over, or the reason for failure. */
  #takeFrom(
    journal: DeadJournal,
    ids: readonly string[],
    isAuthentic: IsAuthentic,
    proceed: Proceed,
    waitMs?: number,
  ): string[] | string {
    let result: string[] | string = [];
    const isRead = this.#withTakeoverLock(journal, (write, size) => {
      const { run = -1, generation = 0 } = journal.run ?? {};
      const mayLackRenewals = this.#run.isLate && !journal.run?.isClosed;
      const deadWallMs = this.#epochMs + Math.ceil(journal.deadMs);
      const taken = new Map<string, TakenSession>();
      for (const id of ids) {
        const session = journal.sessions.get(id);
        if (!session || !isAuthentic(session.saved, id)) continue;
        const requests = mayLackRenewals ? renewedAt(session.requests, deadWallMs) : session.requests;
        taken.set(id, { ...session, requests, run, generations: Math.max(1, this.#generation - generation) });
      }
      if (taken.size === 0) return;
      const entries = [...taken].flatMap(([id, session]) => entriesOf(id, session));
      const ends = [...taken.keys()].map((id): Entry => [id, null]);
      // Preallocate in both files. A failed write could otherwise leave a session in neither journal, or in
      // both.
      if (!this.#reserve(this.#fd, this.#bytes, entries) || !this.#reserve(journal.fd, size, ends)) {
        result = "there is no disk space for the session journal";
      } else if (proceed(taken)) {
        // If the tombstones cannot be written, apply them in memory so that a release still clears the old
        // marks.
        if (!write(ends)) this.#replay(journal, ends.map(lineOf).join(""));
        result = [...taken.keys()];
      }
    }, waitMs);
    return isRead ? result : "its journal is unreadable or locked by another server";
  }

  /** Preallocates space for entries at the end of a journal. Returns whether that succeeded. */
  #reserve(fd: number, end: number, entries: readonly Entry[]): boolean {
    // Double the size, since numbers may gain digits. Readers stop at the padding because it has no newline.
    const blanks = new Uint8Array(2 * new TextEncoder().encode(JSON.stringify(entries)).length).fill(0x20);
    return this.#calls.write(fd, blanks, end) === blanks.length;
  }

  /**
   * Runs `work` under the journal's takeover lock. `write` appends entries and returns whether they fit.
   * Returns false if the lock times out or the journal is unreadable.
   */
  #withTakeoverLock(
    journal: DeadJournal,
    work: (write: (entries: readonly (Entry | Run)[]) => boolean, size: number) => void,
    waitMs = TAKEOVER_WAIT_MS,
  ): boolean {
    const { fd } = journal;
    if (this.#clock.now() < journal.busyUntilMs && waitMs === TAKEOVER_WAIT_MS) return false;
    if (!tryFor(waitMs, () => this.#calls.tryLock(fd, LOCK_WRITE, TAKEOVER_BYTE, 1) >= 0)) {
      journal.busyUntilMs = this.#clock.now() + BUSY_MS;
      return false;
    }
    this.#takeovers++;
    try {
      if (!this.#read(journal)) return false;
      let { size } = this.#status;
      work((entries) => {
        // Start with a newline, in case the last line was truncated.
        const lines = new TextEncoder().encode(`\n${entries.map((one) => JSON.stringify(one)).join("\n")}\n`);
        const written = this.#calls.write(fd, lines, size);
        size += Math.max(0, written);
        return written === lines.length;
      }, size);
      return true;
    } finally {
      this.#takeovers--;
      this.#calls.tryLock(fd, LOCK_UNLOCK, TAKEOVER_BYTE, 1);
    }
  }

  /**
   * Reads newly appended lines. Returns false on error, in which case unread lines may supersede the state in
   * memory.
   */
  #read(journal: DeadJournal): boolean {
    this.#adjustForClockStep(journal);
    return this.#readChunks(journal.fd, journal.bytes, (text, end) => {
      this.#replay(journal, text);
      journal.bytes = end;
    });
  }

  /**
   * Reads complete lines in chunks, since a journal may exceed the maximum string length. Returns false on
   * error.
   */
  #readChunks(fd: number, from: number, use: (text: string, end: number) => void): boolean {
    if (this.#calls.status(fd, this.#status) < 0) return false;
    const { size } = this.#status;
    for (let length = CHUNK_BYTES; from < size;) {
      const bytes = new Uint8Array(Math.min(length, size - from));
      if (this.#calls.read(fd, bytes, from) < bytes.length) return false;
      const end = bytes.lastIndexOf(0x0a) + 1;
      if (end === 0 && bytes.length < length) break;
      // A single line may be longer than a chunk.
      if (end === 0) length *= 2;
      from += end;
      use(new TextDecoder().decode(bytes.subarray(0, end)), from);
    }
    return true;
  }

  /**
   * Shifts a journal's timestamps to compensate for wall clock steps since it was written. The reference is
   * the boot clock, or the server's clock on NFS. Without a shared reference, timestamps are used unchanged.
   */
  #adjustForClockStep(journal: DeadJournal): void {
    const { run, clockShiftMs, sessions } = journal;
    const apartMs = run && msBetweenBoots(run, this.#run);
    if (run?.epochMs === undefined || apartMs === undefined) return;
    const ms = epochMsOf(this.#clock) - apartMs - run.epochMs - clockShiftMs;
    if (Math.abs(ms) < CLOCK_TOLERANCE_MS) return;
    journal.clockShiftMs += ms;
    journal.index = undefined;
    for (const session of sessions.values()) {
      session.saved = shiftTimes(session.saved, ms);
      for (const [lock, request] of session.requests) session.requests.set(lock, shiftTimes(request, ms));
    }
  }

  /** Replays journal lines into the state in memory. */
  #replay(journal: DeadJournal, lines: string): void {
    for (const line of lines.split("\n")) {
      const entry = parse(line);
      if (entry && "run" in entry) {
        journal.run = entry;
        this.#adjustForClockStep(journal);
        // After a reboot this underestimates the time since the death, which is safe.
        journal.deadMs = Math.min(journal.deadMs, entry.deadMs ?? Infinity);
      }
      if (!entry || "run" in entry) continue;
      const [id, lock, value] = entry;
      const session = journal.sessions.get(id);
      const { saved, requests } = session ?? {};
      const replaced = typeof lock === "number" ? [requests?.get(lock)] : requests?.values() ?? [];
      for (const request of replaced) if (request && journal.index) removeFromIndex(journal.index, request);
      if (typeof lock === "number") {
        if (session) session.highestId = Math.max(session.highestId, lock);
        const request = value && shiftTimes(value as SavedRequest, journal.clockShiftMs);
        if (request) requests?.set(lock, request);
        else requests?.delete(lock);
        if (request && saved && journal.index) {
          addToIndex(journal.index, { id, lock, saved: request, session: saved });
        }
        const ttlMs = saved?.countsTtl ? Math.min(request?.ttlMs ?? 0, saved.graceMs) : 0;
        journal.graceMs = Math.max(journal.graceMs, ttlMs, request?.wanted.atLeastMs ?? 0);
      } else if (value) {
        const saved = shiftTimes(value as SavedSession, journal.clockShiftMs);
        if (!saved.countsTtl) journal.graceMs = Math.max(journal.graceMs, saved.graceMs);
        journal.sessions.set(id, { saved, requests: new Map(), highestId: 0 });
      } else journal.sessions.delete(id);
    }
  }
}

/** Returns requests as if each lock with a `ttl` had been renewed at `wallMs`. */
function renewedAt(requests: TakenSession["requests"], wallMs: number): TakenSession["requests"] {
  return new Map(
    requests.entries().map(([lock, saved]) => {
      const { ttlMs, sinceMs, places, wanted: { maxHoldMs } } = saved;
      if (ttlMs === null || places[0]?.token === 0) return [lock, saved];
      return [lock, { ...saved, endsMs: Math.min(wallMs + ttlMs, sinceMs + (maxHoldMs ?? Infinity)) }];
    }),
  );
}

/** Returns how much later the host of `other` booted than the host of `one`, or undefined if unknown. */
function msBetweenBoots(one: Run, other: Run): number | undefined {
  if (one.boot !== undefined && one.boot === other.boot) return 0;
  if (one.serverEpochMs === undefined || other.serverEpochMs === undefined) return undefined;
  return other.serverEpochMs - one.serverEpochMs;
}

/**
 * The position of each record's latest line, by session id and then lock id (null for the session itself).
 */
type Lines = Map<string, Map<number | null, Line>>;

/** A line's offset and length in bytes. */
interface Line {
  readonly at: number;
  readonly length: number;
}

/**
 * Records an entry's position. A session record or session tombstone discards that session's earlier locks.
 */
function indexLine(lines: Lines, [id, lock, value]: Entry, line: Line): void {
  if (lock !== null) lines.get(id)?.set(lock, line);
  else if (value) lines.set(id, new Map([[lock, line]]));
  else lines.delete(id);
}

/** Returns tombstones for all sessions and locks that are missing from `entries`. */
function tombstonesFor(lines: Lines, entries: readonly Entry[]): Entry[] {
  const known = new Set(entries.map(([id, lock]) => `${id} ${lock}`));
  const all = [...lines].flatMap(([id, locks]) => [...locks.keys()].map((lock): Entry => [id, lock]));
  return all.filter(([id, lock]) => !known.has(`${id} ${lock}`));
}

/**
 * Returns a journal's index. It is updated incrementally, because rebuilding it for each line would stall the
 * daemon.
 */
function indexOf(journal: DeadJournal): Map<string, IndexedName> {
  if (journal.index) return journal.index;
  const index = new Map<string, IndexedName>();
  for (const [id, { saved: session, requests }] of journal.sessions) {
    for (const [lock, saved] of requests) addToIndex(index, { id, lock, saved, session });
  }
  return journal.index = index;
}

/** Adds a request to an index, unless it waits or is broken. */
function addToIndex(index: Map<string, IndexedName>, found: SavedLock): void {
  if (found.saved.brokenWhy !== undefined) return;
  for (const place of found.saved.places) {
    if (place.token === 0) continue;
    const name = withoutSlot(place.name);
    const indexed = index.getOrInsertComputed(name, () => ({ locks: new Map(), held: undefined }));
    indexed.locks.set(place, found);
    indexed.held = undefined;
  }
}

function removeFromIndex(index: Map<string, IndexedName>, { places }: Pick<SavedRequest, "places">): void {
  for (const place of places) {
    const name = withoutSlot(place.name);
    const indexed = index.get(name);
    if (!indexed?.locks.delete(place)) continue;
    indexed.held = undefined;
    if (indexed.locks.size === 0) index.delete(name);
  }
}

/** Returns the locks in a journal on a name or its slots. */
function locksOn(journal: DeadJournal, name: string): IteratorObject<[SavedPlace, SavedLock]> {
  return indexOf(journal).get(name)?.locks.entries() ?? [].values();
}

/** One name of an abandoned lock, and the deadline for its client to resume, if any. */
interface ResumableLock {
  readonly journal: DeadJournal;
  readonly place: SavedPlace;
  readonly found: SavedLock;
  readonly detachedUntil: number | undefined;
}

function describeAbandoned(locks: readonly ResumableLock[]): AbandonedName | undefined {
  const held = locks.slice(0, LIST_PARTIES_MAX).map(({ place, found, detachedUntil }) => {
    return { ...holderAt(place, found), ...detachedUntil === undefined ? {} : { detachedUntil } };
  });
  return locks[0] && { held, heldCount: locks.length, slots: locks[0].found.saved.wanted.slots };
}

function heldIn({ locks }: IndexedName): Map<string, HeldName> {
  const held = new Map<string, HeldName>();
  for (const [{ name, mode }, { saved, session: { graceMs, countsTtl } }] of locks) {
    const { sinceMs, endsMs, ttlMs, wanted: { atLeastMs = 0 } } = saved;
    // A session without a grace period cannot be resumed. It is journaled only for its minimum holds.
    const lifeMs = graceMs === 0 ? 0 : countsTtl ? endsMs ?? Infinity : Infinity;
    const known = held.getOrInsertComputed(
      name,
      () => ({ modes: new Map(), minHoldUntilMs: 0, resumableMs: 0 }),
    );
    known.resumableMs = Math.max(
      known.resumableMs,
      countsTtl ? Math.min(ttlMs ?? graceMs, graceMs) : graceMs,
    );
    known.modes.set(mode, Math.max(sinceMs + atLeastMs, lifeMs, known.modes.get(mode) ?? 0));
    if (atLeastMs > 0) known.minHoldUntilMs = Math.max(known.minHoldUntilMs, sinceMs + atLeastMs);
  }
  return held;
}

/** Formats an entry, padded so that any later update of a held lock fits in place on a full disk. */
function lineOf(entry: Entry): string {
  const [text, [, , value]] = [JSON.stringify(entry), entry];
  if (!value || !("places" in value)) return `${text}\n`;
  const { endsMs, ttlMs, places: [first] } = value;
  const { length } = `${endsMs}${ttlMs}${first?.token}${first?.valueOpen}`;
  return `${text}${" ".repeat(Math.max(0, MUTABLE_LENGTH_MAX - length))}\n`;
}

function write(
  calls: FileCalls,
  fd: number,
  offset: number,
  entries: readonly Entry[],
  start = "",
): number {
  let [text, size] = [start, 0];
  for (const entry of entries) {
    text += lineOf(entry);
    if (text.length < CHUNK_BYTES) continue;
    size += writeChunk(calls, fd, offset + size, text);
    text = "";
  }
  return size + writeChunk(calls, fd, offset + size, text);
}

function writeChunk(calls: FileCalls, fd: number, offset: number, text: string): number {
  const bytes = new TextEncoder().encode(text);
  const written = bytes.length === 0 ? 0 : calls.write(fd, bytes, offset);
  if (written === bytes.length) return written;
  throw new Error(`Cannot write the journal: ${written < 0 ? errnoName(-written) : "the disk is full"}.`);
}

/** Parses a line. Returns undefined if it is truncated or not in our format. */
function parse(line: string): Entry | Run | undefined {
  try {
    const entry = JSON.parse(line);
    const isValid = Array.isArray(entry) ? typeof entry[0] === "string" : typeof entry?.run === "number";
    return isValid ? entry : undefined;
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}
