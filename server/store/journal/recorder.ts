/**
 * Records a daemon's sessions, locks, waits and tables in its journal, and compacts the journal.
 *
 * @module
 */
import type { ClientProfile } from "../../../client/protocol/messages.ts";
import type { SessionId, SessionParams } from "../../lock/commands.ts";
import type { LockRequest } from "../../lock/request.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Task, Timers } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import { getOrCreate } from "../../runtime/portable.ts";
import type { SessionStatus } from "../store.ts";
import {
  type Entry,
  type JournalRecord,
  type JournalSink,
  type SavedRequest,
  type SavedSession,
  shiftTimes,
  VALUES_TABLE,
} from "./records.ts";

/** Options of {@link Recorder}. */
export interface RecorderOptions {
  readonly journal: JournalSink;
  readonly log: Log;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Returns the journal's time at monotonic zero. If it changes, the journal is rewritten. */
  readonly epochMs: () => number;
  /** Lists all locks and waits of the daemon. */
  readonly requests: () => Iterable<LockRequest>;
  /** The rows that the journal already contains. */
  readonly tables?: Map<string, Map<string, unknown>>;
  /** Whether the journal belongs to a term, whose successor restores all of it. */
  readonly isOfTerm?: boolean;
  /** See `Persistence.validForMs`. With it, locks without a grace period are recorded too. */
  readonly validForMs?: number;
}

/** Retry interval after a journal write has failed. */
const REPAIR_INTERVAL_MS = 1_000;
/** Records copied per batch during compaction, and the delay between batches. */
const COPY_BATCH_SIZE = 256;
const COPY_INTERVAL_MS = 8;

/** A session of this daemon. */
interface OwnSession {
  saved: SavedSession;
  /** Whether the session is in the journal. Usually it is added with its first lock or wait. */
  isSaved: boolean;
  /**
   * The highest id of a finished acquire, or 0. Journaled so that the next daemon also rejects a replay
   * [P-25].
   */
  endedId: number;
}

/** Returns the entries that open a session in a journal. */
function openingEntries(id: SessionId, { saved, endedId }: OwnSession): Entry[] {
  return endedId === 0 ? [[id, null, saved]] : [[id, null, saved], [id, endedId]];
}

/** A map whose changes are journaled. */
class JournaledMap<T> extends Map<string, T> {
  readonly #onChange: (key: string, value: T | undefined) => void;

  constructor(rows: Iterable<[string, T]>, onChange: (key: string, value: T | undefined) => void) {
    super();
    for (const [key, value] of rows) super.set(key, value);
    this.#onChange = onChange;
  }

  override set(key: string, value: T): this {
    this.#onChange(key, value);
    return super.set(key, value);
  }

  override delete(key: string): boolean {
    if (this.has(key)) this.#onChange(key, undefined);
    return super.delete(key);
  }
}

/** Tracks changes and writes them to the journal. */
export class Recorder {
  readonly #options: RecorderOptions;
  readonly #sessions = new Map<SessionId, OwnSession>();
  readonly #tables = new Map<string, JournaledMap<unknown>>();
  #changed: LockRequest[] = [];
  /** The changes to sessions and tables since the last commit. */
  #records: JournalRecord[] = [];
  /**
   * Requests temporarily omitted from the journal, with their number of pending {@link beforeResponding}
   * calls.
   */
  readonly #withheld = new Map<LockRequest, number>();
  /** Rewrites the journal after a failed write. Due at Infinity while the journal is healthy. */
  readonly #repair: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.commit() };
  /** The running compaction. Each step copies one request or row. */
  #copying: Iterator<void> | undefined;
  readonly #copy: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#copyBatch(now) };
  /** The value of `epochMs` that the journal's timestamps are based on. */
  #epochMs: number;

  constructor(options: RecorderOptions) {
    this.#options = options;
    this.#epochMs = options.epochMs();
    options.journal.onFailed = (error, { isFirst }) =>
      this.#failed(error, { isFirst, repairMs: this.#repair.dueMs });
    for (const name of options.tables?.keys() ?? []) this.table(name);
    options.tables?.clear();
  }

  /** Replaces the journal by a snapshot of the current state. */
  rewrite(): void {
    this.#records = [];
    this.#write(() => this.#options.journal.replace(this.#snapshot()));
  }

  /** Whether there is something to {@link commit}. */
  get hasChanges(): boolean {
    return this.#changed.length > 0 || this.#records.length > 0;
  }

  /** Returns a map that is saved in the journal. Its values must be immutable and serializable as JSON. */
  table<T>(table: string): Map<string, T> {
    const create = () => {
      const rows = this.#options.tables?.get(table) ?? [];
      return new JournaledMap(rows, (key, value) => {
        this.#records.push({ table, key, value });
        // `Values` requests its own syncs, because marking a value as released needs none.
        if (table !== VALUES_TABLE) this.#options.journal.requestSync?.();
      });
    };
    return getOrCreate(this.#tables, table, create) as Map<string, T>;
  }

  /** A health warning while the journal cannot be written. */
  get problem(): string | undefined {
    if (this.#repair.dueMs === Infinity) return undefined;
    return "The journal cannot be written, so locks would not survive a restart. See store.journal_write_failed in the log.";
  }

  /** Tracks a session that was opened at the monotonic time `now`, if it needs recording. */
  open(id: SessionId, client: ClientProfile | undefined, params: Partial<SessionParams>, now: number): void {
    const { isOfTerm, validForMs, epochMs } = this.#options;
    const { graceMs = 0, digest, subject, account, isConnectionless, proxy } = params;
    if (graceMs === 0 && !this.#recordsAll) return;
    const saved: SavedSession = {
      client,
      graceMs,
      digest,
      subject,
      account,
      isConnectionless,
      proxy,
      sinceMs: Math.round(epochMs() + now),
      validForMs: graceMs === 0 ? validForMs : undefined,
    };
    // Even an idle client resumes its session, so that a failover does not fail its requests.
    const isSaved = isOfTerm === true && graceMs > 0;
    this.#sessions.set(id, { saved, isSaved, endedId: 0 });
    if (isSaved) this.#records.push([id, null, saved]);
  }

  /** Tracks a session that is already in the journal. */
  restore(id: SessionId, saved: SavedSession, endedId: number): void {
    this.#sessions.set(id, { saved, isSaved: true, endedId });
  }

  /** Records a session's status. Returns whether that changes the journal. */
  update(id: SessionId, { dueMs, lastAttempt, lastReleaseAll }: SessionStatus): boolean {
    const session = this.#sessions.get(id);
    if (!session) return false;
    const detachedUntilMs = dueMs === Infinity ? undefined : Math.ceil(this.#epochMs + dueMs);
    session.saved = { ...session.saved, lastAttempt, lastReleaseAll, detachedUntilMs };
    if (session.isSaved) this.#records.push([id, null, session.saved]);
    return session.isSaved;
  }

  /** Records the highest acquire id that a restored session finished on an earlier daemon. */
  recordFinishedId(id: SessionId, request: number): void {
    const session = this.#sessions.get(id);
    if (session) session.endedId = request;
  }

  /** Removes a session and its locks. */
  end(id: SessionId): void {
    // Despite `isSaved`, the session may be in the file after a failed replace, or if an NFS worker put it
    // there.
    const mayBeThere = this.#sessions.get(id)?.isSaved || this.problem || this.#options.journal.afterWrites;
    if (this.#sessions.delete(id) && mayBeThere) this.#records.push([id, null]);
  }

  /** Marks a request for the next commit. */
  change(request: LockRequest): void {
    if (request.isDirty || !this.#isRecorded(request)) return;
    request.isDirty = true;
    this.#changed.push(request);
  }

  #isRecorded(request: LockRequest): boolean {
    // A renewal can remove the minimum hold for which a lock was saved.
    return request.graceMs > 0 || request.isSaved || this.#recordsAll;
  }

  get #recordsAll(): boolean {
    return this.#options.validForMs !== undefined;
  }

  /**
   * Calls back once it is safe to confirm a grant, upgrade or longer TTL. On NFS the journal lags behind
   * responses. A missing lock is safe, because its grace mark protects it. An outdated record of the lock or
   * its predecessor is not: the next daemon would restore that record and could grant the name to someone
   * else.
   */
  beforeResponding(request: LockRequest, respond: () => void): void {
    const { journal } = this.#options;
    if (!journal.afterWrites) return respond();
    const withhold = (change: 1 | -1) => {
      const count = (this.#withheld.get(request) ?? 0) + change;
      if (count > 0) this.#withheld.set(request, count);
      else this.#withheld.delete(request);
      this.change(request);
    };
    withhold(1);
    this.commit();
    journal.afterWrites(() => {
      withhold(-1);
      respond();
    });
  }

  /**
   * Writes all pending changes. A failure is logged, and means that locks will not survive this daemon.
   */
  commit(): void {
    const { clock, journal } = this.#options;
    const now = clock.now();
    const epochMs = this.#options.epochMs();
    // After a clock step, the old timestamps would make the next daemon expire locks too early or too late.
    const hasClockStepped = epochMs !== this.#epochMs;
    if (hasClockStepped) {
      for (const session of this.#sessions.values()) {
        session.saved = shiftTimes(session.saved, epochMs - this.#epochMs);
      }
    }
    const { dueMs } = this.#repair;
    const needsRewrite = dueMs !== Infinity || hasClockStepped;
    if (!this.hasChanges && !needsRewrite) return;
    this.#epochMs = epochMs;
    const entries = this.#records;
    this.#records = [];
    for (const request of this.#changed) {
      request.isDirty = false;
      this.#serialize(request, entries);
    }
    this.#changed = [];
    if (dueMs !== Infinity) {
      assert(!this.#options.isOfTerm, "a term's journal is never void");
      // A void journal still tracks the changes that it misses, until it can be replaced.
      this.#write(() => journal.append(entries), dueMs);
      if (now < dueMs && !hasClockStepped) return;
    }
    this.#write(() => {
      if (needsRewrite || (journal.needsCompaction && !journal.beginCompaction)) {
        this.#copying = undefined;
        return journal.replace(this.#snapshot());
      }
      journal.append(entries);
      if (journal.needsCompaction) this.#beginCompaction(now);
    });
  }

  /** Starts a compaction, which copies in batches, because copying all at once would block for seconds. */
  #beginCompaction(now: number): void {
    const { journal, timers } = this.#options;
    const sessions = [...this.#sessions].filter(([, { isSaved }]) => isSaved);
    journal.beginCompaction?.(sessions.flatMap(([id, session]) => openingEntries(id, session)));
    this.#copying = this.#copyAll();
    timers.set(this.#copy, now);
  }

  /** Copies by marking everything as changed. Whatever is created meanwhile is a change anyway. */
  *#copyAll(): Generator<void> {
    for (const request of [...this.#options.requests()]) {
      // A second tombstone could erase a later request with the same ids, such as a retry by Terraform.
      if (request.state === "ended") continue;
      this.change(request);
      yield;
    }
    for (const [table, rows] of this.#tables) {
      for (const key of [...rows.keys()]) {
        this.#records.push({ table, key, value: rows.get(key) });
        yield;
      }
    }
  }

  #copyBatch(now: number): void {
    const { journal, timers } = this.#options;
    const copying = this.#copying;
    if (!copying || journal.isCompacting === false) return;
    let count = 0;
    while (count < COPY_BATCH_SIZE && !copying.next().done) count++;
    this.commit();
    // The commit may have failed, or replaced the journal.
    if (this.#copying !== copying) return;
    if (count === COPY_BATCH_SIZE) return timers.set(this.#copy, now + COPY_INTERVAL_MS);
    this.#copying = undefined;
    assert(!this.hasChanges, "a snapshot replaces the journal only once all of it has been appended");
    this.#write(() => journal.finishCompaction?.());
  }

  /** `repairMs` is when the journal must be replaced even if this write succeeds. */
  #write(write: () => void, repairMs = Infinity): void {
    try {
      write();
      this.#options.timers.set(this.#repair, repairMs);
    } catch (error) {
      // A term's journal retries its writes itself, so it throws only if the daemon must exit.
      if (this.#options.isOfTerm) throw error;
      this.#failed(error, { isFirst: this.#repair.dueMs === Infinity, repairMs });
    }
  }

  #failed(
    error: unknown,
    { isFirst, repairMs }: { readonly isFirst: boolean; readonly repairMs: number },
  ): void {
    const { log, clock, timers } = this.#options;
    this.#copying = undefined;
    if (isFirst) log.warn("store.journal_write_failed", { error });
    timers.set(this.#repair, Math.min(repairMs, clock.now() + REPAIR_INTERVAL_MS));
  }

  /**
   * Hands the journal over to the next daemon. `isTaking` means that it may contain a session whose takeover
   * is unfinished.
   */
  close({ isTaking }: { readonly isTaking: boolean }): void {
    const { timers, journal } = this.#options;
    // No more responses will be sent, so withheld requests can be journaled as they are.
    for (const request of this.#withheld.keys()) this.change(request);
    this.#withheld.clear();
    if (this.#repair.dueMs !== Infinity) timers.set(this.#repair, 0);
    this.commit();
    journal.onFailed = () => {};
    for (const task of [this.#repair, this.#copy]) timers.set(task, Infinity);
    journal.close(!isTaking && this.#isEmpty());
  }

  #serialize(request: LockRequest, entries: JournalRecord[]): void {
    const { session: { id, client, account }, state } = request;
    let session = this.#sessions.get(id);
    if (state === "ended") {
      // If the session has ended, its tombstone already covers its locks.
      if (session) {
        const needsTombstone = request.isSaved || (session.isSaved && request.id > session.endedId);
        if (needsTombstone) entries.push([id, request.id]);
        session.endedId = Math.max(session.endedId, request.id);
      }
      request.isSaved = false;
      return;
    }
    if (this.#withheld.has(request)) {
      if (request.isSaved) entries.push([id, request.id]);
      request.isSaved = false;
      return;
    }
    if (!this.#isRecorded(request) || state === "admitting") return;
    if (!session) {
      assert(!this.#recordsAll, "a cluster journals a session before its locks");
      const saved = { client, account, graceMs: 0, sinceMs: 0 };
      session = { saved, isSaved: false, endedId: 0 };
      this.#sessions.set(id, session);
    }
    const isGranted = request.entries.every(({ token }) => token > 0);
    assert(
      state !== "held" || isGranted,
      "a held lock is journaled with its tokens, which tell it from a wait",
    );
    if (!session.isSaved) entries.push(...openingEntries(id, session));
    session.isSaved = request.isSaved = true;
    entries.push([id, request.id, savedRequest(request, this.#epochMs)]);
  }

  #isEmpty(): boolean {
    for (const { graceMs, state } of this.#options.requests()) {
      if (graceMs > 0 && state !== "admitting") return false;
    }
    return true;
  }

  /** Returns a snapshot of the current state. */
  #snapshot(): JournalRecord[] {
    const entries: JournalRecord[] = [];
    for (const session of this.#sessions.values()) session.isSaved = false;
    for (const request of this.#options.requests()) this.#serialize(request, entries);
    for (const [table, rows] of this.#tables) {
      for (const [key, value] of rows) entries.push({ table, key, value });
    }
    return entries;
  }
}

function savedRequest(request: LockRequest, epochMs: number): SavedRequest {
  const { state, entries } = request;
  // The entry has both ids already. Overwriting them is many times faster than a rest pattern.
  const command = { ...request.command, session: undefined, request: undefined };
  const journalMs = (ms: number) => ms === Infinity ? null : Math.round(epochMs + ms);
  const isHeld = state === "held";
  return {
    command,
    entries: entries.map(({ resource: { name }, mode, token, valueOpen }) => {
      return { name, mode, token: isHeld ? token : 0, valueOpen };
    }),
    arrival: request.arrival,
    sinceMs: Math.round(epochMs + request.sinceMs),
    endsMs: journalMs(isHeld ? request.endsMs : request.dueMs),
    ttlMs: request.ttlMs === Infinity ? null : request.ttlMs,
    version: request.session.isConnectionless && request.version > request.id ? request.version : undefined,
  };
}
