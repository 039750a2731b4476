/**
 * Keeps the sessions with a grace of one daemon in its journal, and continues those of dead daemons when
 * their clients resume them: with the same locks, under the same fencing tokens, and with their waits.
 *
 * @module
 */
import { errnoName } from "../../../ffi/errno.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile } from "../../../client/protocol/messages.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import type { Task, Timers } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import type { SessionId, SessionTerms } from "../../lock/commands.ts";
import { PRIVATE_DIRECTORY } from "./lock_files.ts";
import type { LockRequest } from "../../lock/request.ts";
import type { LeftNames } from "../store.ts";
import type {
  Asker,
  Entry,
  SavedRequest,
  SavedSession,
  SessionJournals,
  TakenSession,
  Weights,
} from "./journal.ts";

/** What saved sessions need. */
export interface SavedSessionsOptions {
  readonly journals: SessionJournals;
  readonly log: Log;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Lists all locks and waits of the daemon. */
  readonly requests: () => Iterable<LockRequest>;
  /** Called at the start, and whenever the journals of dead daemons were looked at again. */
  readonly onWeighed: (weights: Weights) => void;
}

/** Length of the secret of a directory, in bytes. */
const SECRET_BYTES = 32;
/** How often a journal that could not be written is tried again, in milliseconds. */
const REPAIR_INTERVAL_MS = 1_000;
/** How often journals of dead daemons are looked for, while this one works or knows of some, in ms. */
const TIDY_INTERVAL_MS = 5_000;
/** How many requests go into the next journal in one turn, and the delay until the next ones, in ms. */
const COPIED_AT_ONCE = 256;
const COPIED_EVERY_MS = 1;

/**
 * Returns the secret that the daemons of a directory share, one after the other: the keys of HTTP locks are
 * made with it. Creates it the first time. Throws an error of the operating system, as when there is no room.
 */
export function secretOf(calls: FileCalls, directory: string): Uint8Array {
  const path = `${directory}/${PRIVATE_DIRECTORY}/secret`;
  const known = readSecret(calls, path);
  if (known) return known;
  const scratch = `${path}-${crypto.randomUUID()}`;
  const secret = crypto.getRandomValues(new Uint8Array(SECRET_BYTES));
  const checked = (result: number) => orThrow(result, `write ${path}`);
  const fd = checked(calls.open(scratch, "open-or-create"));
  try {
    for (let at = 0; at < SECRET_BYTES;) at += checked(calls.write(fd, secret.subarray(at), at));
    checked(calls.sync(fd));
    // Whole or not at all, and only one of two daemons that start.
    Deno.linkSync(scratch, path);
  } catch (error) {
    // Some file systems have no hard links: then the secret is this daemon's alone.
    const isKnown = error instanceof Deno.errors.AlreadyExists ||
      error instanceof Deno.errors.PermissionDenied;
    if (!isKnown) throw error;
  } finally {
    calls.close(fd);
    calls.unlink(scratch);
  }
  return readSecret(calls, path) ?? secret;
}

function readSecret(calls: FileCalls, path: string): Uint8Array | undefined {
  try {
    const { isFile, size } = Deno.lstatSync(path);
    // With a part of it keys could be guessed. A link could lead root to any file.
    if (!isFile || size !== SECRET_BYTES) return void Deno.removeSync(path);
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    return undefined;
  }
  const fd = orThrow(calls.open(path, "existing"), `read ${path}`);
  const secret = new Uint8Array(SECRET_BYTES);
  const count = calls.read(fd, secret, 0);
  calls.close(fd);
  return orThrow(count, `read ${path}`) === SECRET_BYTES ? secret : undefined;
}

/** Returns the result of a file call, or throws its error. */
function orThrow(result: number, action: string): number {
  if (result >= 0) return result;
  const code = errnoName(-result);
  throw Object.assign(new Error(`Cannot ${action}: ${code}`), { code });
}

/** A session of this daemon. */
interface OwnSession {
  saved: SavedSession;
  /** Whether the journal has it: from its first lock or wait on. */
  isSaved: boolean;
  /** The highest id of its acquires that have ended; 0: none. The next daemon refuses it, too ([P-25]). */
  endedId: number;
}

/** Returns the entries with which a session begins in a journal. */
function beginningOf(id: SessionId, { saved, endedId }: OwnSession): Entry[] {
  return endedId === 0 ? [[id, null, saved]] : [[id, null, saved], [id, endedId]];
}

/** The sessions with a grace of one daemon. */
export class SavedSessions {
  readonly #options: SavedSessionsOptions;
  readonly #sessions = new Map<SessionId, OwnSession>();
  readonly #changed = new Set<LockRequest>();
  readonly #ended: SessionId[] = [];
  /** The requests that the journal must not have now, and for how many calls of {@link beforeTelling}. */
  readonly #withheld = new Map<LockRequest, number>();
  /** Tries a journal again that could not be written; due at Infinity while it is whole. */
  readonly #repair: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.commit() };
  /** The requests that the next journal still lacks; undefined while none is being written. */
  #uncopied: LockRequest[] | undefined;
  readonly #copy: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#copySome(now) };
  #tidyMs = 0;
  readonly #nextTidy: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#tidy() };
  #isClosed = false;
  /** The wall clock at monotonic zero by which the journal has its times, in milliseconds since 1970. */
  #epochMs: number;

  constructor(options: SavedSessionsOptions) {
    this.#options = options;
    this.#epochMs = epochMsOf(options.clock);
    options.journals.onFailed = (error, { isFirst }) =>
      this.#failed(error, { isFirst, repairMs: this.#repair.dueMs });
    this.#write(() => options.journals.replace([]));
    this.#tidy();
  }

  /** Says so while the journal cannot be written. */
  get trouble(): string | undefined {
    if (this.#repair.dueMs === Infinity) return undefined;
    return "the journal cannot be written, so a restart would end new locks: see store.sessions_unsaved in the log";
  }

  /** Adds a session, if it has a grace. */
  open(
    id: SessionId,
    client: ClientProfile | undefined,
    terms: Partial<SessionTerms>,
    sinceMs: number,
  ): void {
    const { graceMs = 0, digest, subject, account, countsTtl } = terms;
    if (graceMs === 0) return;
    const saved = { client, graceMs, digest, subject, account, countsTtl, sinceMs };
    this.#sessions.set(id, { saved, isSaved: false, endedId: 0 });
  }

  /** Notes that an acquire of a session that was just opened has ended at an earlier daemon. */
  noteEnded(id: SessionId, request: number): void {
    const session = this.#sessions.get(id);
    if (session) session.endedId = request;
  }

  /** Removes a session that ends, with its locks except kept ones. */
  end(id: SessionId): void {
    // A journal that could not be replaced may have it though it is not saved, and so may that of a worker.
    const mayBeThere = this.#sessions.get(id)?.isSaved || this.trouble || this.#options.journals.afterWrites;
    if (this.#sessions.delete(id) && mayBeThere) this.#ended.push(id);
  }

  /** Notes that a request has changed. */
  change(request: LockRequest): void {
    if (request.graceMs > 0) this.#changed.add(request);
  }

  /**
   * Calls `tell` when a client may be told that a request has more than before. A journal that is written
   * after the answers may lack a lock, whose grace mark then counts. But it must not have that lock as it
   * was, nor its predecessor: the next daemon would continue that, and give the name away.
   */
  beforeTelling(request: LockRequest, tell: () => void): void {
    const { journals } = this.#options;
    if (!journals.afterWrites) return tell();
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
      tell();
    });
  }

  /** Writes down all changes. Failures are logged: then new locks end with this daemon. */
  commit(): void {
    const { clock, journals, timers } = this.#options;
    const now = clock.now();
    // Not within this call: a session may be on its way out of a journal.
    if (now >= this.#tidyMs && !this.#isClosed) timers.set(this.#nextTidy, this.#tidyMs);
    const epochMs = epochMsOf(clock);
    // The next daemon would end locks too early or too late by the times from before.
    const isClockSet = epochMs !== this.#epochMs;
    for (const session of isClockSet ? this.#sessions.values() : []) {
      const { saved } = session;
      session.saved = { ...saved, sinceMs: saved.sinceMs + epochMs - this.#epochMs };
    }
    const { dueMs } = this.#repair;
    const isWritten = dueMs === Infinity && !isClockSet;
    if (this.#changed.size === 0 && this.#ended.length === 0 && isWritten) return;
    const entries: Entry[] = this.#ended.splice(0).map((id) => [id, null]);
    for (const request of this.#changed) this.#note(request, entries);
    this.#changed.clear();
    this.#epochMs = epochMs;
    if (dueMs !== Infinity) {
      // What the old journal has must stay true until then.
      this.#write(() => journals.append(entries), dueMs);
      if (now < dueMs && !isClockSet) return;
    }
    this.#write(() => {
      if (!isWritten || (journals.isLong && !journals.beginNext)) {
        this.#uncopied = undefined;
        return journals.replace(this.#all());
      }
      journals.append(entries);
      if (journals.isLong) this.#beginNext(now);
    });
  }

  #tidy(): void {
    const { journals, timers, clock, onWeighed } = this.#options;
    // One at a time: a file server may hang.
    this.#tidyMs = Infinity;
    journals.tidy((weights) => {
      if (this.#isClosed) return;
      onWeighed(weights);
      this.#tidyMs = clock.now() + TIDY_INTERVAL_MS;
      if (weights.size > 0) timers.set(this.#nextTidy, this.#tidyMs);
    });
  }

  /**
   * Begins a journal with only what is still true. Its requests follow in steps, as if they had changed: all
   * at once would hold up the daemon for seconds.
   */
  #beginNext(now: number): void {
    const { journals, requests, timers } = this.#options;
    const sessions = [...this.#sessions].filter(([, { isSaved }]) => isSaved);
    journals.beginNext?.(sessions.flatMap(([id, session]) => beginningOf(id, session)));
    this.#uncopied = [...requests()];
    timers.set(this.#copy, now);
  }

  #copySome(now: number): void {
    const { journals, timers } = this.#options;
    for (const request of this.#uncopied?.splice(-COPIED_AT_ONCE) ?? []) this.change(request);
    this.commit();
    if (!this.#uncopied) return;
    if (this.#uncopied.length > 0) return timers.set(this.#copy, now + COPIED_EVERY_MS);
    this.#uncopied = undefined;
    this.#write(() => journals.finishNext?.());
  }

  /** `repairMs`: when the journal has to be replaced, even if this works. */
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
    if (isFirst) log.warn("store.sessions_unsaved", { error });
    timers.set(this.#repair, Math.min(repairMs, clock.now() + REPAIR_INTERVAL_MS));
  }

  /**
   * Finds a session of a dead daemon, for which `isProven` accepts the digest and subject, and calls
   * `proceed` with it, within the call or later; or with undefined, or a fault. If that returns false, the
   * session stays where it is.
   */
  take(
    asker: Asker,
    isProven: (digest: string, subject: string) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    // One without a grace is there for its minimum holds alone.
    const isIts = ({ graceMs, digest = "", subject = "" }: SavedSession) =>
      graceMs > 0 && isProven(digest, subject);
    const { journals } = this.#options;
    journals.take(asker.id, isIts, (taken) => {
      const goesOn = proceed(taken);
      // Written down here before it is deleted there.
      if (taken) this.commit();
      return goesOn;
    }, asker);
  }

  /** See {@link SessionJournals.left}. */
  left(done: (left: LeftNames) => void): void {
    this.#options.journals.left(done);
  }

  /** Leaves the journal to the next daemon. `isTaking`: it may have a session that is not open yet. */
  close({ isTaking }: { readonly isTaking: boolean }): void {
    const { timers, journals } = this.#options;
    this.#isClosed = true;
    // Nothing is told any more.
    for (const request of this.#withheld.keys()) this.change(request);
    this.#withheld.clear();
    if (this.#repair.dueMs !== Infinity) timers.set(this.#repair, 0);
    this.commit();
    journals.onFailed = () => {};
    for (const task of [this.#repair, this.#copy, this.#nextTidy]) timers.set(task, Infinity);
    journals.close(!isTaking && this.#all().length === 0);
  }

  #note(request: LockRequest, entries: Entry[]): void {
    const { session: { id, client, account }, state } = request;
    let session = this.#sessions.get(id);
    if (state === "ended" || request.isKept) {
      // The end of a session is that of its locks.
      if (session) {
        const isNews = request.isSaved || (session.isSaved && request.id > session.endedId);
        if (isNews) entries.push([id, request.id]);
        session.endedId = Math.max(session.endedId, request.id);
      }
      request.isSaved = false;
      return request.isKept ? this.#noteKept(request, entries) : undefined;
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
    if (!session.isSaved) entries.push(...beginningOf(id, session));
    session.isSaved = request.isSaved = true;
    entries.push([id, request.id, savedRequest(request, epochMsOf(this.#options.clock))]);
  }

  /** Notes a lock whose names alone stay taken under a session of its own, to which no client comes back. */
  #noteKept(request: LockRequest, entries: Entry[]): void {
    const id = `${request.session.id}.${request.id}`;
    if (request.state === "ended") return void entries.push([id, null]);
    const { client, account } = request.session;
    entries.push([id, null, { client, account, graceMs: 0, sinceMs: 0 }]);
    const { wanted: { owner: _former, ...wanted }, ...saved } = savedRequest(
      request,
      epochMsOf(this.#options.clock),
    );
    entries.push([id, request.id, { wanted, ...saved }]);
  }

  /** All that is true now. */
  #all(): Entry[] {
    const entries: Entry[] = [];
    for (const session of this.#sessions.values()) session.isSaved = false;
    for (const request of this.#options.requests()) this.#note(request, entries);
    return entries;
  }
}

function savedRequest(request: LockRequest, epochMs: number): SavedRequest {
  const { wanted: { session: _session, request: _request, ...wanted }, state, places } = request;
  // The journal leaves room for whole numbers: the line of a renewal fits over the old one.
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
