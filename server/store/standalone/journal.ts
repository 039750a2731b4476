/**
 * The session journal of a standalone directory. Each batch of changes is one line, written before the
 * batch's responses, so the journal survives `kill -9`.
 *
 * There are no grace marks to fall back on. If locks may be missing from the journal, the next daemon starts
 * with a _recovery pause_, in which it grants and resumes nothing until their grace periods have passed:
 *
 * - A power failure loses unsynced lines. Changes to locks with a grace period above
 *   {@link UNSYNCED_GRACE_MS_MAX} are synced, so the pause ends at most that long after the host has booted.
 * - After a failed write, the journal is void until it has been rewritten.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { graceMsOf } from "../../lock/request.ts";
import { type Clock, epochMsOf, zeroMsOf } from "../../runtime/clock.ts";
import type { Timers } from "../../runtime/deadlines.ts";
import {
  type Entry,
  type SavedSession,
  type SessionJournals,
  shiftTimes,
  type TakenSession,
  type Weights,
} from "../journal_records.ts";
import type { AbandonedNames } from "../store.ts";
import { AbandonedSessions } from "./abandoned.ts";
import { parseJson, readAt, type RecordFile, writeAt } from "./files.ts";

/** The longest grace period of a lock that is journaled without an fsync. */
export const UNSYNCED_GRACE_MS_MAX = 60_000;
/** Boot times this close belong to the same boot. Without libc, the uptime is in whole seconds. */
const BOOT_TOLERANCE_MS = 3_000;
const STATUS_BYTES = 128;

/** The current boot of the host. */
export interface Boot {
  /** The kernel's boot id, if it can be read. */
  readonly id: string | undefined;
  /** Returns the milliseconds since boot. */
  uptimeMs(): number;
}

/** The first line of a journal. `bootWallMs` is the boot time by the clock that the entries use. */
interface Header {
  readonly bootId: string | undefined;
  readonly bootWallMs: number;
}

/** A line of the journal. */
export type JournalRecord = Header | readonly Entry[];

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
  readonly file: RecordFile<JournalRecord>;
  readonly owner: Deno.FsFile;
  readonly boot: Boot;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Called if the status cannot be written. The daemon must then send no more responses. */
  readonly onBroken: (error: unknown) => void;
}

/** Recovers the journal, and then writes it. Nothing is written before the first {@link replace}. */
export class Journal implements SessionJournals {
  readonly abandoned: AbandonedSessions;
  onFailed?: NonNullable<SessionJournals["onFailed"]>;
  readonly #options: JournalOptions;
  /** Changes to abandoned sessions, which go into the next line. */
  readonly #pending: Entry[] = [];
  /** The status on disk, or undefined until this daemon has written it. */
  #written: Status | undefined;
  #pauseMs: number;
  #isVoid: boolean;
  /** An upper bound on the grace periods of all locks since the last {@link replace}. */
  #graceMs = 0;
  #needsSync = false;

  constructor(options: JournalOptions) {
    const { file, owner, boot, clock, timers } = this.#options = options;
    const { unsyncedMs = 0, pauseMs = 0, isVoid = false } =
      parseJson<Status>(new TextDecoder().decode(readAt(owner, 0, STATUS_BYTES))) ?? {};
    const records = file.recover();
    const header: Header | undefined = records.next().value;
    const apartMs = this.#header.bootWallMs - (header?.bootWallMs ?? 0);
    const hasIds = boot.id !== undefined && header?.bootId !== undefined;
    const isSameBoot = hasIds ? boot.id === header.bootId : Math.abs(apartMs) < BOOT_TOLERANCE_MS;
    // Within one boot, a different boot time means that the wall clock was stepped.
    const shiftMs = (hasIds && isSameBoot ? apartMs : 0) - epochMsOf(clock);
    const entries = records.flatMap((record) => isVoid ? [] : record as readonly Entry[])
      .map(([id, lock, value]): Entry => value ? [id, lock, shiftTimes(value, shiftMs)] : [id, lock]);
    this.abandoned = new AbandonedSessions(entries, clock, timers);
    this.abandoned.onChanged = (entry) => {
      this.#pending.push(entry);
      // A broken lock must not reappear after a power failure.
      if (entry[2] && "brokenWhy" in entry[2]) this.#needsSync = true;
    };
    this.#pauseMs = Math.ceil(Math.max(pauseMs, isSameBoot ? 0 : unsyncedMs - boot.uptimeMs()));
    this.#isVoid = isVoid;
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

  append(entries: readonly Entry[]): void {
    const { file } = this.#options;
    const line = this.#pending.length > 0 ? [...this.#pending.splice(0), ...entries] : entries;
    this.#write(() => {
      if (this.#isVoid || line.length === 0) return;
      file.append(line);
      if (this.#needsSync) file.sync();
      this.#needsSync = false;
    });
  }

  /** Writes the changes to abandoned sessions, if no append has done so. */
  flush(): void {
    if (this.#pending.length === 0) return;
    try {
      this.append([]);
    } catch (error) {
      this.onFailed?.(error as Error, { isFirst: true });
    }
  }

  replace(entries: readonly Entry[]): void {
    this.#pending.length = 0;
    this.#protectOnly(entries);
    this.beginCompaction(entries);
    this.finishCompaction();
  }

  /** Forgets the grace periods of ended locks, so that they do not prolong the pause after a full disk. */
  #protectOnly(snapshot: readonly Entry[]): void {
    this.#graceMs = 0;
    for (const { graceMs } of this.abandoned.reservations()) this.protect(graceMs);
    const sessions = new Map<string, SavedSession>();
    for (const [id, , saved] of snapshot) {
      if (!saved) continue;
      if (!("wanted" in saved)) sessions.set(id, saved);
      else this.protect(graceMsOf(sessions.get(id)!, saved.ttlMs ?? Infinity, saved.wanted.atLeastMs));
    }
  }

  beginCompaction(entries: readonly Entry[]): void {
    this.#write(() => this.#options.file.beginCompaction(this.#snapshot(entries)));
  }

  finishCompaction(): void {
    this.#write(() => {
      this.#options.file.finishCompaction();
      this.#isVoid = false;
    });
  }

  *#snapshot(entries: readonly Entry[]): Generator<JournalRecord> {
    yield this.#header;
    for (const each of [this.abandoned.entries(), entries]) for (const entry of each) yield [entry];
  }

  get #header(): Header {
    const { boot, clock } = this.#options;
    return { bootId: boot.id, bootWallMs: epochMsOf(clock) - zeroMsOf(clock, () => boot.uptimeMs()) };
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
    const [old, isVoid] = [this.#written, this.#isVoid];
    const pauseMs = Math.max(this.#pauseMs, isVoid ? this.#graceMs : 0);
    if (old?.unsyncedMs === unsyncedMs && old.pauseMs === pauseMs && old.isVoid === isVoid) return;
    const { owner, onBroken } = this.#options;
    const status = { unsyncedMs, pauseMs, isVoid };
    try {
      writeAt(owner, 0, new TextEncoder().encode(JSON.stringify(status).padEnd(STATUS_BYTES)));
      owner.syncDataSync();
      this.#written = status;
    } catch (error) {
      onBroken(error);
    }
  }

  take(
    session: string,
    isAuthentic: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    // A journaled lock may have passed to another holder in the lines that were lost.
    const message = this.outage;
    if (message !== undefined) proceed({ code: "STORE_UNAVAILABLE", message });
    else this.abandoned.take(session, isAuthentic, proceed);
  }

  listAbandoned(done: (left: AbandonedNames) => void): void {
    done(this.abandoned);
  }

  tidy(done: (weights: Weights) => void): void {
    done(this.abandoned.weights());
  }

  /** Syncs the journal, so that a reboot after a clean stop needs no pause. */
  close(): void {
    try {
      this.#options.file.sync();
    } catch {
      this.#isVoid = true;
    }
    this.#writeStatus(0);
  }
}
