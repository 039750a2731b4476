/**
 * Writes a daemon's sessions, locks, waits and maps to its journal, and compacts the journal.
 *
 * ```text
 *   RESTORING ──▶ WRITING ◀──▶ COMPACTING
 * ```
 *
 * - RESTORING: the lock table is being rebuilt from the journal, and must not change in any other way.
 * - COMPACTING: all state is written again, a few records at a time, along with the ongoing changes.
 *
 * @module
 */
import type { Acquire, SessionParams } from "../../lock/commands.ts";
import type { LockRequest, SessionLocks } from "../../lock/request.ts";
import type { TableJournal } from "../../lock/table.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Task, Timers } from "../../runtime/deadlines.ts";
import { getOrCreate } from "../../runtime/portable.ts";
import {
  type JournalRecord,
  type JournalSink,
  type MapName,
  type SavedRequest,
  type SavedSession,
} from "./records.ts";

/** What changes about a session during its life, besides its locks. */
export interface SessionStatus {
  /** When its grace period ends. Infinity unless it is detached. */
  readonly dueMs: number;
  /** The request id of the last resume, or 0. */
  readonly lastResumeId: number;
}

/** Options of {@link JournalWriter}. */
export interface JournalWriterOptions {
  readonly journal: JournalSink;
  readonly clock: Clock;
  readonly timers: Timers;
  /** The journal's time at monotonic zero. */
  readonly epochMs: number;
  /** Lists all sessions of the daemon. */
  readonly sessions: () => Iterable<SessionLocks>;
  /** Lists all locks and waits of the daemon. */
  readonly requests: () => Iterable<LockRequest>;
  /** The rows that the journal already contains. */
  readonly maps?: Map<MapName, Map<string, unknown>>;
  /** See `Persistence.validForMs`. With it, locks without a grace period are recorded too. */
  readonly validForMs?: number;
  /** See `Persistence.protect`. */
  readonly protect?: (graceMs: number) => void;
}

/** Records copied per batch during compaction, and the delay between batches. */
const COPY_BATCH_SIZE = 256;
const COPY_INTERVAL_MS = 8;

/** A session of this daemon, in {@link SessionLocks.journaled}. */
interface OwnSession {
  /** Undefined for a lease key, whose record never changes and follows from the table's. */
  saved: SavedSession | undefined;
  /** Whether the session is in the journal. Usually it is added with its first lock or wait. */
  isSaved: boolean;
  /**
   * The highest id of a finished acquire, or 0. Journaled so that the next daemon also rejects a replay
   * [P-25].
   */
  endedId: number;
}

function ownSessionOf({ journaled }: SessionLocks): OwnSession | undefined {
  return journaled as OwnSession | undefined;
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

/** See the diagram above. Each step of `copies` marks one session, request or row as changed. */
type State =
  | { readonly name: "restoring" }
  | { readonly name: "writing" }
  | { readonly name: "compacting"; readonly copies: Iterator<void> };

/** Tracks changes and writes them to the journal. */
export class JournalWriter implements TableJournal {
  readonly #options: JournalWriterOptions;
  readonly #maps = new Map<MapName, JournaledMap<unknown>>();
  #changed: LockRequest[] = [];
  /** The changes to sessions and maps since the last commit. */
  #records: JournalRecord[] = [];
  #state: State = { name: "restoring" };
  readonly #copy: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#copyBatch(now) };

  constructor(options: JournalWriterOptions) {
    this.#options = options;
    for (const name of options.maps?.keys() ?? []) this.map(name);
    options.maps?.clear();
  }

  /** Whether there is something to {@link commit}. */
  get hasChanges(): boolean {
    return this.#changed.length > 0 || this.#records.length > 0;
  }

  /** Returns a map that is saved in the journal. Its values must be immutable and serializable as JSON. */
  map<T>(map: MapName): Map<string, T> {
    const create = () => {
      const rows = this.#options.maps?.get(map) ?? [];
      return new JournaledMap(rows, (key, value) => {
        this.#records.push({ map, key, value });
        // No pause covers a lost row. A power failure could bring back an old value, or invalidate one. An
        // idempotency key is written along with its lease, and needs to be only as durable as that.
        if (map !== "idempotency") this.#options.journal.requestSync?.();
      });
    };
    return getOrCreate(this.#maps, map, create) as Map<string, T>;
  }

  /** Tracks a new session, if it needs recording. */
  openSession(session: SessionLocks, params: Partial<SessionParams>): void {
    assert(this.#state.name !== "restoring", "no session opens during a restore");
    const { validForMs, epochMs } = this.#options;
    const { id, client, graceMs, sinceMs } = session;
    if (graceMs === 0 && !this.#recordsAll) return;
    // A lease key is saved only with its first lock, so that a refused request writes nothing.
    if (session.isLeaseKey) {
      this.#track(session, undefined, false);
      return;
    }
    const { digest, subject, account, isConnectionless, proxy, isJobsOnly } = params;
    const saved: SavedSession = {
      client,
      graceMs,
      digest,
      subject,
      account,
      isConnectionless,
      proxy,
      isJobsOnly,
      sinceMs: Math.round(epochMs + sinceMs),
      validForMs: graceMs === 0 ? validForMs : undefined,
    };
    // Even an idle client resumes its session, so that a failover does not fail its requests.
    const { isSaved } = this.#track(session, saved, graceMs > 0);
    if (isSaved) this.#records.push([id, null, saved]);
  }

  /** Tracks a session that is already in the journal. */
  restoreSession(session: SessionLocks, saved: SavedSession, endedId: number): void {
    assert(this.#state.name === "restoring", "sessions are restored first");
    this.#track(session, session.isLeaseKey ? undefined : saved, true).endedId = endedId;
  }

  #track(session: SessionLocks, saved: SavedSession | undefined, isSaved: boolean): OwnSession {
    return session.journaled = { saved, isSaved, endedId: 0 };
  }

  /** Adds the entries that open a session in a journal. */
  #writeOpening(session: SessionLocks, own: OwnSession, entries: JournalRecord[]): void {
    const { id, client, graceMs, subject, account } = session;
    const sinceMs = Math.round(this.#options.epochMs + session.sinceMs);
    entries.push([
      id,
      null,
      own.saved ?? { client, graceMs, subject, account, isConnectionless: true, sinceMs },
    ]);
    if (own.endedId > 0) entries.push([id, own.endedId]);
  }

  /** RESTORING → WRITING */
  finishRestore(): void {
    assert(this.#state.name === "restoring", "a journal is restored once");
    this.#state = { name: "writing" };
  }

  /** Records a session's status. */
  updateSession(session: SessionLocks, { dueMs, lastResumeId }: SessionStatus): void {
    const own = ownSessionOf(session);
    if (!own) return;
    assert(own.saved, "a lease key is never detached or resumed");
    const detachedUntilMs = dueMs === Infinity ? undefined : Math.ceil(this.#options.epochMs + dueMs);
    own.saved = { ...own.saved, lastResumeId, detachedUntilMs };
    if (!own.isSaved) return;
    this.#options.protect?.(own.saved.graceMs);
    this.#records.push([session.id, null, own.saved]);
  }

  /** Records whether a session's waits have been passed. */
  changePresence(session: SessionLocks): void {
    const own = ownSessionOf(session);
    if (!own?.saved) return;
    own.saved = { ...own.saved, areWaitsPassed: session.presence === "passed" || undefined };
    if (own.isSaved) this.#records.push([session.id, null, own.saved]);
  }

  /** Removes a session and its locks. */
  endSession(session: SessionLocks): void {
    if (ownSessionOf(session)?.isSaved) this.#records.push([session.id, null]);
    session.journaled = undefined;
  }

  /** Marks a request for the next commit. */
  change(request: LockRequest): void {
    assert(this.#state.name !== "restoring", "nothing else changes the table during a restore");
    this.#options.protect?.(request.graceMs);
    this.#mark(request);
  }

  #mark(request: LockRequest): void {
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

  /** Hands all pending changes to the journal, which throws only if the daemon must exit. */
  commit(): void {
    this.#commit({ areCopies: false });
  }

  #commit({ areCopies }: { readonly areCopies: boolean }): void {
    if (!this.hasChanges) return;
    assert(this.#state.name !== "restoring", "a partly restored table is never written");
    const { clock, journal } = this.#options;
    const entries = this.#records;
    this.#records = [];
    for (const request of this.#changed) {
      request.isDirty = false;
      this.#serialize(request, entries);
    }
    this.#changed = [];
    if (areCopies && journal.appendCopies) journal.appendCopies(entries);
    else journal.append(entries);
    if (journal.needsCompaction) this.#beginCompaction(clock.now());
  }

  /** Starts a compaction, which copies in batches, because copying all at once would block for seconds. */
  #beginCompaction(now: number): void {
    const { journal, timers } = this.#options;
    journal.beginCompaction();
    this.#state = { name: "compacting", copies: this.#copyAll() };
    timers.set(this.#copy, now);
  }

  /** Copies by marking everything as changed. Whatever is created meanwhile is a change anyway. */
  *#copyAll(): Generator<void> {
    // A replay ignores a request that precedes its session, so the requests are listed only after this loop.
    for (const session of [...this.#options.sessions()]) {
      const own = ownSessionOf(session);
      if (!own?.isSaved) continue;
      this.#writeOpening(session, own, this.#records);
      yield;
    }
    for (const request of [...this.#options.requests()]) {
      // A second tombstone could erase a later request with the same ids, such as a retry by Terraform.
      if (request.state === "ended") continue;
      this.#mark(request);
      yield;
    }
    for (const [map, rows] of this.#maps) {
      for (const key of [...rows.keys()]) {
        this.#records.push({ map, key, value: rows.get(key) });
        yield;
      }
    }
  }

  #copyBatch(now: number): void {
    const { journal, timers } = this.#options;
    const state = this.#state;
    assert(state.name === "compacting", "only a compaction copies records");
    // The old journal needs the real changes, so they must not be mixed with the copies.
    this.commit();
    if (this.#state !== state) return;
    // The journal has given up the compaction, for example on a full disk, and keeps its old file.
    if (journal.isCompacting === false) {
      this.#state = { name: "writing" };
      return;
    }
    let count = 0;
    for (; count < COPY_BATCH_SIZE; count++) {
      const { done } = state.copies.next();
      if (done) break;
    }
    this.#commit({ areCopies: true });
    // The journal may have given up this compaction, and started another.
    if (this.#state !== state) return;
    if (count === COPY_BATCH_SIZE) return timers.set(this.#copy, now + COPY_INTERVAL_MS);
    this.#state = { name: "writing" };
    assert(!this.hasChanges, "a snapshot replaces the journal only once all of it has been appended");
    journal.finishCompaction();
  }

  #serialize(request: LockRequest, entries: JournalRecord[]): void {
    const { session: { id, client, account }, state } = request;
    let session = ownSessionOf(request.session);
    if (state === "ended") {
      // If the session has ended, its tombstone already covers its locks.
      if (session) {
        // A request that began and ended within one batch was never saved. Its id is recorded anyway, or the
        // next daemon would grant it again if the client resent it.
        const needsTombstone = request.isSaved || (session.isSaved && request.id > session.endedId);
        if (needsTombstone) entries.push([id, request.id]);
        session.endedId = Math.max(session.endedId, request.id);
      }
      request.isSaved = false;
      return;
    }
    if (!this.#isRecorded(request)) return;
    // A session without a grace period is not tracked, but its minimum hold must survive a restart.
    if (!session) {
      assert(!this.#recordsAll, "a cluster journals a session before its locks");
      session = this.#track(request.session, { client, account, graceMs: 0, sinceMs: 0 }, false);
    }
    const isGranted = request.entries.every(({ token }) => token > 0);
    assert(
      state !== "held" || isGranted,
      "a held lock is journaled with its tokens, which tell it from a wait",
    );
    if (!session.isSaved) this.#writeOpening(request.session, session, entries);
    session.isSaved = request.isSaved = true;
    entries.push([id, request.id, savedRequest(request, this.#options.epochMs)]);
  }
}

function savedRequest(request: LockRequest, epochMs: number): SavedRequest {
  const { state, entries } = request;
  const journalMs = (ms: number) => ms === Infinity ? null : Math.round(epochMs + ms);
  const isHeld = state === "held";
  return {
    command: savedCommand(request.command),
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

/** Omits the ids, which the entry has, and the undefined fields, which slow down `JSON.stringify`. */
function savedCommand(command: Acquire): SavedRequest["command"] {
  const saved: Record<string, unknown> = {};
  for (const field in command) {
    const value = command[field as keyof Acquire];
    if (value !== undefined && field !== "session" && field !== "request") saved[field] = value;
  }
  return saved as SavedRequest["command"];
}
