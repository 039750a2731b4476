/**
 * Journals this daemon's sessions that have a grace period. Also takes over a dead daemon's session when its
 * client resumes, preserving its locks, fencing tokens and waits.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ClientProfile } from "../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import type { SessionId, SessionParams } from "../lock/commands.ts";
import type { LockRequest } from "../lock/request.ts";
import type { AbandonedNames } from "./store.ts";
import type {
  Entry,
  ResumeCaller,
  SavedRequest,
  SavedSession,
  SessionJournals,
  TakenSession,
  Weights,
} from "./journal_records.ts";

/** Options of {@link SavedSessions}. */
export interface SavedSessionsOptions {
  readonly journals: SessionJournals;
  readonly log: Log;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Lists all locks and waits of the daemon. */
  readonly requests: () => Iterable<LockRequest>;
  /** Receives the quota used by dead daemons' journals, at startup and after each rescan. */
  readonly onWeighed: (weights: Weights) => void;
}

/** Retry interval after a journal write has failed. */
const REPAIR_INTERVAL_MS = 1_000;
/**
 * Interval for rescanning dead daemons' journals, while this daemon is active or any such sessions remain.
 */
const CLEANUP_INTERVAL_MS = 5_000;
/** Requests copied per batch during compaction, and the delay between batches. */
const COPY_BATCH_SIZE = 256;
const COPY_INTERVAL_MS = 8;

/** A session of this daemon. */
interface OwnSession {
  saved: SavedSession;
  /** Whether the session is in the journal. It is added with its first lock or wait. */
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

/** Tracks changes to this daemon's sessions and writes them to its journal. */
export class SavedSessions {
  readonly #options: SavedSessionsOptions;
  readonly #sessions = new Map<SessionId, OwnSession>();
  #changed: LockRequest[] = [];
  readonly #ended: SessionId[] = [];
  /**
   * Requests temporarily omitted from the journal, with their number of pending {@link beforeResponding}
   * calls.
   */
  readonly #withheld = new Map<LockRequest, number>();
  /** Rewrites the journal after a failed write. Due at Infinity while the journal is healthy. */
  readonly #repair: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.commit() };
  /** Requests that the running compaction has yet to copy, or undefined if none is running. */
  #uncopied: LockRequest[] | undefined;
  readonly #copy: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#copyBatch(now) };
  #tidyMs = 0;
  readonly #nextTidy: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#cleanUp() };
  #isClosed = false;
  /** The wall clock time at monotonic zero that the journal's timestamps are based on. */
  #epochMs: number;

  constructor(options: SavedSessionsOptions) {
    this.#options = options;
    this.#epochMs = epochMsOf(options.clock);
    options.journals.onFailed = (error, { isFirst }) =>
      this.#failed(error, { isFirst, repairMs: this.#repair.dueMs });
    this.#write(() => options.journals.replace([]));
    this.#cleanUp();
  }

  /** A health warning while the journal cannot be written. */
  get trouble(): string | undefined {
    if (this.#repair.dueMs === Infinity) return undefined;
    return "The journal cannot be written, so locks would not survive a restart. See store.journal_write_failed in the log.";
  }

  /** Tracks a session if it has a grace period. */
  open(
    id: SessionId,
    client: ClientProfile | undefined,
    terms: Partial<SessionParams>,
    sinceMs: number,
  ): void {
    const { graceMs = 0, digest, subject, account, countsTtl } = terms;
    if (graceMs === 0) return;
    const saved = { client, graceMs, digest, subject, account, countsTtl, sinceMs };
    this.#sessions.set(id, { saved, isSaved: false, endedId: 0 });
  }

  /** Records the highest acquire id that a restored session finished on an earlier daemon. */
  recordFinishedId(id: SessionId, request: number): void {
    const session = this.#sessions.get(id);
    if (session) session.endedId = request;
  }

  /** Removes a session and its locks, except those retained for a minimum hold. */
  end(id: SessionId): void {
    // Despite `isSaved`, the session may be in the file after a failed replace, or if an NFS worker put it
    // there.
    const mayBeThere = this.#sessions.get(id)?.isSaved || this.trouble || this.#options.journals.afterWrites;
    if (this.#sessions.delete(id) && mayBeThere) this.#ended.push(id);
  }

  /** Marks a request for the next commit. */
  change(request: LockRequest): void {
    if (request.isDirty || request.graceMs === 0) return;
    request.isDirty = true;
    this.#changed.push(request);
  }

  /**
   * Calls back once it is safe to confirm a grant, upgrade or longer TTL. On NFS the journal lags behind
   * responses. A missing lock is safe, because its grace mark protects it. An outdated record of the lock or
   * its predecessor is not: the next daemon would restore that record and could grant the name to someone
   * else.
   */
  beforeResponding(request: LockRequest, respond: () => void): void {
    const { journals } = this.#options;
    if (!journals.afterWrites) return respond();
    const withhold = (change: 1 | -1) => {
      const count = (this.#withheld.get(request) ?? 0) + change;
      if (count > 0) this.#withheld.set(request, count);
      else this.#withheld.delete(request);
      this.change(request);
    };
    withhold(1);
    this.commit();
    journals.afterWrites(() => {
      withhold(-1);
      respond();
    });
  }

  /**
   * Writes all pending changes. A failure is logged, and means that locks will not survive this daemon.
   */
  commit(): void {
    const { clock, journals, timers } = this.#options;
    const now = clock.now();
    // Defer the cleanup, because this commit may be part of a takeover from one of those journals.
    if (now >= this.#tidyMs && !this.#isClosed) timers.set(this.#nextTidy, this.#tidyMs);
    const epochMs = epochMsOf(clock);
    // After a clock step, the old timestamps would make the next daemon expire locks too early or too late.
    const hasClockStepped = epochMs !== this.#epochMs;
    for (const session of hasClockStepped ? this.#sessions.values() : []) {
      const { saved } = session;
      session.saved = { ...saved, sinceMs: saved.sinceMs + epochMs - this.#epochMs };
    }
    const { dueMs } = this.#repair;
    const isWritten = dueMs === Infinity && !hasClockStepped;
    if (this.#changed.length === 0 && this.#ended.length === 0 && isWritten) return;
    this.#epochMs = epochMs;
    const entries: Entry[] = this.#ended.splice(0).map((id) => [id, null]);
    for (const request of this.#changed) {
      request.isDirty = false;
      this.#serialize(request, entries);
    }
    this.#changed = [];
    if (dueMs !== Infinity) {
      // A void journal still tracks the changes that it misses, until it can be replaced.
      this.#write(() => journals.append(entries), dueMs);
      if (now < dueMs && !hasClockStepped) return;
    }
    this.#write(() => {
      if (!isWritten || (journals.needsCompaction && !journals.beginCompaction)) {
        this.#uncopied = undefined;
        return journals.replace(this.#snapshot());
      }
      journals.append(entries);
      if (journals.needsCompaction) this.#beginCompaction(now);
    });
  }

  #cleanUp(): void {
    const { journals, timers, clock, onWeighed } = this.#options;
    // Run one cleanup at a time, since the NFS server may hang.
    this.#tidyMs = Infinity;
    journals.tidy((weights) => {
      if (this.#isClosed) return;
      onWeighed(weights);
      this.#tidyMs = clock.now() + CLEANUP_INTERVAL_MS;
      if (weights.size > 0) timers.set(this.#nextTidy, this.#tidyMs);
    });
  }

  /**
   * Starts a compaction. Requests are copied in batches by marking them as changed, because copying all at
   * once would block the daemon for seconds.
   */
  #beginCompaction(now: number): void {
    const { journals, requests, timers } = this.#options;
    const sessions = [...this.#sessions].filter(([, { isSaved }]) => isSaved);
    journals.beginCompaction?.(sessions.flatMap(([id, session]) => openingEntries(id, session)));
    this.#uncopied = [...requests()];
    timers.set(this.#copy, now);
  }

  #copyBatch(now: number): void {
    const { journals, timers } = this.#options;
    for (const request of this.#uncopied?.splice(-COPY_BATCH_SIZE) ?? []) this.change(request);
    this.commit();
    if (!this.#uncopied) return;
    if (this.#uncopied.length > 0) return timers.set(this.#copy, now + COPY_INTERVAL_MS);
    this.#uncopied = undefined;
    this.#write(() => journals.finishCompaction?.());
  }

  /** `repairMs` is when the journal must be replaced even if this write succeeds. */
  #write(write: () => void, repairMs = Infinity): void {
    try {
      write();
      this.#options.timers.set(this.#repair, repairMs);
    } catch (error) {
      this.#failed(error, { isFirst: this.#repair.dueMs === Infinity, repairMs });
    }
  }

  #failed(
    error: unknown,
    { isFirst, repairMs }: { readonly isFirst: boolean; readonly repairMs: number },
  ): void {
    const { log, clock, timers } = this.#options;
    this.#uncopied = undefined;
    if (isFirst) log.warn("store.journal_write_failed", { error });
    timers.set(this.#repair, Math.min(repairMs, clock.now() + REPAIR_INTERVAL_MS));
  }

  /**
   * Takes over a dead daemon's session after authenticating its digest and subject. See {@link
   * SessionJournals.take}.
   */
  take(
    caller: ResumeCaller,
    isAuthentic: (digest: string, subject: string) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    // A session without a grace period is journaled only for its minimum holds, and cannot be resumed.
    const matches = ({ graceMs, digest = "", subject = "" }: SavedSession) =>
      graceMs > 0 && isAuthentic(digest, subject);
    const { journals } = this.#options;
    journals.take(caller.id, matches, (taken) => {
      const isAccepted = proceed(taken);
      // Write the session to our journal before it is deleted from the old one.
      if (taken) this.commit();
      return isAccepted;
    }, caller);
  }

  /** See {@link SessionJournals.listAbandoned}. */
  abandoned(done: (abandoned: AbandonedNames) => void): void {
    this.#options.journals.listAbandoned(done);
  }

  /**
   * Hands the journal over to the next daemon. `isTaking` means that it may contain a session whose takeover
   * is unfinished.
   */
  close({ isTaking }: { readonly isTaking: boolean }): void {
    const { timers, journals } = this.#options;
    this.#isClosed = true;
    // No more responses will be sent, so withheld requests can be journaled as they are.
    for (const request of this.#withheld.keys()) this.change(request);
    this.#withheld.clear();
    if (this.#repair.dueMs !== Infinity) timers.set(this.#repair, 0);
    this.commit();
    journals.onFailed = () => {};
    for (const task of [this.#repair, this.#copy, this.#nextTidy]) timers.set(task, Infinity);
    journals.close(!isTaking && this.#isEmpty());
  }

  #serialize(request: LockRequest, entries: Entry[]): void {
    const { session: { id, client, account }, state } = request;
    let session = this.#sessions.get(id);
    if (state === "ended" || request.isKept) {
      // If the session has ended, its tombstone already covers its locks.
      if (session) {
        const needsTombstone = request.isSaved || (session.isSaved && request.id > session.endedId);
        if (needsTombstone) entries.push([id, request.id]);
        session.endedId = Math.max(session.endedId, request.id);
      }
      request.isSaved = false;
      return request.isKept ? this.#serializeMinHold(request, entries) : undefined;
    }
    if (this.#withheld.has(request)) {
      if (request.isSaved) entries.push([id, request.id]);
      request.isSaved = false;
      return;
    }
    if (request.graceMs === 0 || state === "admitting") return;
    if (!session) {
      const saved = { client, account, graceMs: 0, sinceMs: 0 };
      this.#sessions.set(id, session = { saved, isSaved: false, endedId: 0 });
    }
    if (!session.isSaved) entries.push(...openingEntries(id, session));
    session.isSaved = request.isSaved = true;
    entries.push([id, request.id, savedRequest(request, this.#epochMs)]);
  }

  /** Journals a lock retained for its minimum hold, under a synthetic session that cannot be resumed. */
  #serializeMinHold(request: LockRequest, entries: Entry[]): void {
    const id = `${request.session.id}.${request.id}`;
    if (request.state === "ended") return void entries.push([id, null]);
    const { client, account } = request.session;
    entries.push([id, null, { client, account, graceMs: 0, sinceMs: 0 }]);
    const { wanted: { owner: _former, ...wanted }, ...saved } = savedRequest(
      request,
      this.#epochMs,
    );
    entries.push([id, request.id, { wanted, ...saved }]);
  }

  #isEmpty(): boolean {
    for (const { graceMs, state } of this.#options.requests()) {
      if (graceMs > 0 && state !== "admitting") return false;
    }
    return true;
  }

  /** Returns a snapshot of the current state. */
  #snapshot(): Entry[] {
    const entries: Entry[] = [];
    for (const session of this.#sessions.values()) session.isSaved = false;
    for (const request of this.#options.requests()) this.#serialize(request, entries);
    return entries;
  }
}

function savedRequest(request: LockRequest, epochMs: number): SavedRequest {
  const { state, places } = request;
  // The entry has both ids already. Overwriting them is many times faster than a rest pattern.
  const wanted = { ...request.wanted, session: undefined, request: undefined };
  const wallMs = (ms: number) => ms === Infinity ? null : Math.round(epochMs + ms);
  const isHeld = state === "held";
  return {
    wanted,
    places: places.map(({ resource: { name }, mode, token, valueOpen }) => {
      return { name, mode, token: isHeld ? token : 0, valueOpen };
    }),
    arrival: request.arrival,
    sinceMs: Math.round(epochMs + request.sinceMs),
    endsMs: wallMs(isHeld ? request.endsMs : request.dueMs),
    ttlMs: request.ttlMs === Infinity ? null : request.ttlMs,
  };
}
