/**
 * The session journal of a standalone directory. Each batch of changes is one line, written before the
 * batch's responses, so the journal survives `kill -9`.
 *
 * There are no grace marks to fall back on. If locks may be missing from the journal, the next daemon starts
 * with a _recovery pause_, in which it grants nothing until their grace periods have passed:
 *
 * - A power failure loses unsynced lines. Changes to locks with a grace period above
 *   {@link UNSYNCED_GRACE_MS_MAX} are synced, so the pause is at most that long.
 * - After a failed write, the journal is void until it has been rewritten.
 *
 * The journal's time continues across restarts. Within one boot the uptime shows how long the daemon was
 * down. After a reboot no clock can be trusted, so the downtime does not count, and locks end late rather
 * than early.
 *
 * @module
 */
import { graceMsOf } from "../../lock/request.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { isEntry, type JournalRecord, type JournalSink, type SavedLock } from "../journal/records.ts";
import { Replay } from "../journal/replay.ts";
import { parseJson, readAt, type RecordFile, writeAt } from "./files.ts";

/** The longest grace period of a lock that is journaled without an fsync. */
export const UNSYNCED_GRACE_MS_MAX = 60_000;
/** Boot times this close belong to the same boot. Without libc, the uptime is in whole seconds. */
const BOOT_TOLERANCE_MS = 3_000;
const STATUS_BYTES = 128;
/** A line gets a new {@link Timestamp} when the last one is this old. */
export const TIMESTAMP_INTERVAL_MS = 1_000;

/** The current boot of the host. */
export interface Boot {
  /** The kernel's boot id, if it can be read. */
  readonly id: string | undefined;
  /** How far {@link uptimeMs} may lag. Default: 0. */
  readonly resolutionMs?: number;
  /** Returns the milliseconds since boot. */
  uptimeMs(): number;
}

/** The journal's time, and the host's clocks at the same instant. */
interface Timestamp {
  readonly atMs: number;
  readonly bootId: string | undefined;
  readonly uptimeMs: number;
  readonly wallMs: number;
}

/** A record in the `sessions` file. */
export type StandaloneRecord = JournalRecord | Timestamp;

/** Replays a journal file. Returns the state, and the last timestamp unless the file is empty. */
export function replayFile(
  records: Iterable<StandaloneRecord>,
): { replay: Replay; last: Timestamp | undefined } {
  const replay = new Replay();
  let last: Timestamp | undefined;
  for (const record of records) {
    if ("atMs" in record) last = record;
    else replay.apply(record);
  }
  return { replay, last };
}

/** What the journal may lack. It is overwritten in place in the owner file, which needs no free space. */
interface Status {
  /** An upper bound on the grace periods of locks whose changes were not synced. */
  readonly unsyncedMs: number;
  /** The recovery pause that the next daemon needs even without a power failure. */
  readonly pauseMs: number;
  readonly isVoid: boolean;
}

/** Options of {@link Journal}. */
export interface JournalOptions {
  readonly file: RecordFile<StandaloneRecord>;
  readonly owner: Deno.FsFile;
  readonly boot: Boot;
  readonly clock: Clock;
  /** Called if the status cannot be written. The daemon must then send no more responses. */
  readonly onBroken: (error: unknown) => void;
}

/** Recovers the journal, and then writes it. Nothing is written before the first {@link replace}. */
export class Journal implements JournalSink {
  readonly recovered: Replay;
  /** The journal's time at monotonic zero. */
  readonly epochMs: number;
  onFailed?: NonNullable<JournalSink["onFailed"]>;
  readonly #options: JournalOptions;
  /** The status on disk, or undefined until this daemon has written it. */
  #written: Status | undefined;
  #pauseMs: number;
  #isVoid: boolean;
  /** An upper bound on the grace periods of all locks since the last {@link replace}. */
  #graceMs = 0;
  #needsSync = false;
  #stampedWallMs = 0;

  /** Throws a JournalDamagedError or an OS error. */
  constructor(options: JournalOptions) {
    const { file, owner, boot, clock } = this.#options = options;
    const { unsyncedMs = 0, pauseMs = 0, isVoid = false } =
      parseJson<Status>(new TextDecoder().decode(readAt(owner, 0, STATUS_BYTES))) ?? {};
    const { replay, last } = replayFile(isVoid ? [] : file.recover());
    const downMs = last && downtimeSince(last, boot, clock);
    this.recovered = replay;
    this.epochMs = last ? last.atMs + (downMs ?? 0) - clock.now() : epochMsOf(clock);
    // The uptime does not shorten the pause, because the disk may have moved to another host.
    this.#pauseMs = Math.max(pauseMs, downMs === undefined ? unsyncedMs : 0);
    this.#isVoid = isVoid;
    // The journal can become void before the first snapshot, if the startup fails.
    for (const lock of replay.requests()) this.protect(graceMsOfSaved(lock));
    if (this.#pauseMs === 0) return;
    // A lock whose changes were not synced may have passed to another holder in the lines that were lost.
    for (const lock of [...replay.requests()]) {
      if (graceMsOfSaved(lock) <= UNSYNCED_GRACE_MS_MAX) replay.apply([lock.id, lock.lock]);
    }
  }

  /** The length of the recovery pause, or 0 if there is none or it has ended. */
  get pauseMs(): number {
    return this.#pauseMs;
  }

  /** Describes the recovery pause while it lasts. */
  get outage(): string | undefined {
    if (this.#pauseMs === 0) return undefined;
    return `The server grants no locks for ${Math.ceil(this.#pauseMs / 1_000)} s after starting, ` +
      "because a power failure or disk error may have left locks unrecorded.";
  }

  /** Ends the recovery pause, and records that the next daemon need not repeat it. */
  endPause(): void {
    this.#pauseMs = 0;
    this.#writeStatus();
  }

  /** Announces that the next write changes a lock with this grace period. */
  protect(graceMs: number): void {
    // Whole seconds keep slowly growing TTLs from rewriting the status at every grant.
    if (graceMs > this.#graceMs) this.#graceMs = Math.ceil(graceMs / 1_000) * 1_000;
    if (graceMs > UNSYNCED_GRACE_MS_MAX) this.#needsSync = true;
  }

  get needsCompaction(): boolean {
    return this.#options.file.needsCompaction;
  }

  append(records: readonly JournalRecord[]): void {
    const { file, clock } = this.#options;
    // Use the wall clock, which also advances while the host is suspended, as the uptime does.
    const isStale = Math.abs(clock.wallMs() - this.#stampedWallMs) >= TIMESTAMP_INTERVAL_MS;
    this.#write(() => {
      if (this.#isVoid || (records.length === 0 && !isStale)) return;
      file.append(isStale ? [this.#stamp(), ...records] : records);
      if (this.#needsSync) file.sync();
      this.#needsSync = false;
    });
  }

  /**
   * Records the time. Otherwise a power failure would extend the locks of an idle daemon by its idle time.
   */
  recordTime(): void {
    this.#stampedWallMs = 0;
    try {
      this.append([]);
    } catch (error) {
      this.onFailed?.(error as Error, { isFirst: true });
    }
  }

  replace(records: readonly JournalRecord[]): void {
    // Forget the grace periods of ended locks, so that they do not prolong the pause after a full disk.
    this.#graceMs = 0;
    for (const lock of replayFile(records.filter(isEntry)).replay.requests()) {
      this.protect(graceMsOfSaved(lock));
    }
    this.beginCompaction(records);
    this.finishCompaction();
  }

  beginCompaction(records: readonly JournalRecord[]): void {
    this.#write(() => this.#options.file.beginCompaction([this.#stamp(), ...records]));
  }

  finishCompaction(): void {
    this.#write(() => {
      this.#options.file.finishCompaction();
      this.#isVoid = false;
    });
  }

  #stamp(): Timestamp {
    const { boot, clock } = this.#options;
    const wallMs = this.#stampedWallMs = clock.wallMs();
    return { atMs: this.epochMs + clock.now(), bootId: boot.id, uptimeMs: boot.uptimeMs(), wallMs };
  }

  #write(write: () => void): void {
    try {
      write();
    } catch (error) {
      this.#isVoid = true;
      this.#options.file.abortCompaction();
      throw error;
    } finally {
      this.#writeStatus();
    }
  }

  #writeStatus(unsyncedMs = Math.min(this.#graceMs, UNSYNCED_GRACE_MS_MAX)): void {
    const old = this.#written;
    const isVoid = this.#isVoid;
    const pauseMs = Math.max(this.#pauseMs, isVoid ? this.#graceMs : 0);
    if (old?.unsyncedMs === unsyncedMs && old.pauseMs === pauseMs && old.isVoid === isVoid) return;
    const { owner, onBroken } = this.#options;
    const status = { unsyncedMs, pauseMs, isVoid };
    const bytes = new TextEncoder().encode(JSON.stringify(status).padEnd(STATUS_BYTES));
    assert(bytes.length === STATUS_BYTES, "a status overwrites exactly the previous one");
    try {
      writeAt(owner, 0, bytes);
      owner.syncDataSync();
      this.#written = status;
    } catch (error) {
      onBroken(error);
    }
  }

  /** Syncs the journal, so that a reboot after a clean stop needs no pause. */
  close(): void {
    this.recordTime();
    try {
      this.#options.file.sync();
    } catch {
      this.#isVoid = true;
    }
    this.#writeStatus(0);
  }
}

/** Returns a lower bound on the time since a timestamp, or undefined if it is from another boot. */
function downtimeSince(last: Timestamp, boot: Boot, clock: Clock): number | undefined {
  const elapsedMs = boot.uptimeMs() - last.uptimeMs;
  const isSameBoot = boot.id !== undefined && last.bootId !== undefined
    ? boot.id === last.bootId
    : Math.abs(clock.wallMs() - last.wallMs - elapsedMs) < BOOT_TOLERANCE_MS;
  return isSameBoot ? Math.max(0, elapsedMs - (boot.resolutionMs ?? 0)) : undefined;
}

/** Returns how long a lock's holder may rely on it without a server. */
export function graceMsOfSaved({ session, saved }: SavedLock): number {
  return graceMsOf(session, saved.ttlMs ?? Infinity, saved.command.atLeastMs);
}
