/**
 * The store of the active daemon: its lock table, and everything around the table that a grant depends on.
 * That is one token counter, the names' values, the journal and, on a directory, the lock files. A free name
 * without a value takes no space.
 *
 * Most commands go straight to {@link Store.table}. Those here also depend on the kernel or the journal, and
 * respond with effects in the same way. On NFS, the response to a query of lock files comes later.
 *
 * This module does no I/O, and also runs on Node. Times are monotonic milliseconds.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { EXPLAIN_NAMES_MAX, SLOTS_MAX, WHO_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { ClientProfile, Guarantee, LockKind } from "../../client/protocol/messages.ts";
import { CONFLICTS, type Mode } from "../../client/protocol/modes.ts";
import type { Admission, Admitter, Candidate } from "../lock/admission.ts";
import type {
  Acquire,
  Break,
  Command,
  Effect,
  EffectSink,
  LockCommand,
  SessionId,
  SessionParams,
  SlotLimit,
} from "../lock/commands.ts";
import { union } from "../lock/mode.ts";
import type { QueueEntry, SessionLocks } from "../lock/request.ts";
import { explain, listNames, type ListQuery, nameState, pathHolders } from "../lock/queries.ts";
import type { LockTableLimits } from "../lock/refusals.ts";
import { withoutSlot } from "../lock/internal_names.ts";
import { LockTable } from "../lock/table.ts";
import { assert } from "../runtime/assert.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { Timers } from "../runtime/deadlines.ts";
import type { Limits } from "../runtime/limits.ts";
import { type Deferred, deferred, getOrCreate } from "../runtime/portable.ts";
import { forEachInSlices, ITEMS_PER_SLICE } from "../runtime/slices.ts";
import { isPlainName } from "./directory/file_names.ts";
import { JournalWriter, type SessionStatus } from "./journal/writer.ts";
import {
  compareForRestore,
  type JournalSink,
  type MapName,
  type SavedLock,
  VALUES_MAP,
} from "./journal/records.ts";
import type { Replay, ReplayedSession } from "./journal/replay.ts";
import type { ExternalMode, LockFiles, LockFilesHost } from "./directory/lock_files/lock_files.ts";
import { type Loss, Recovery } from "./recovery.ts";
import { Reservations } from "./reservations.ts";
import { revokedKey, type RevokedLock } from "./revoked_locks.ts";
import { Values } from "./values.ts";

/** A session is paused while this many of its requests wait for an NFS worker. */
const QUERIES_MAX = 256;
/** How often a delayed response checks {@link Store.isCongested} again. */
const CONGESTION_POLL_MS = 10;

/** The state that outlives a daemon, and the source of its term's fencing tokens. */
export interface Persistence {
  /** Why no lock can be granted at the moment, if that is the case. */
  readonly outage: string | undefined;
  /** Returns a token above all earlier tokens. */
  nextToken(): number | Fault;
  readonly guarantee: Guarantee;
  readonly journal: JournalSink;
  /** What earlier daemons have left in the journal. */
  readonly recovered: Replay;
  /** Returns the error for a fault in {@link recovered}. */
  damaged(fault: string): Error;
  /** The journal's time at monotonic zero. */
  readonly epochMs: number;
  /** With several hosts, how long the locks of a session without a grace period survive its daemon. */
  readonly validForMs?: number;
  /** Makes all later tokens exceed `floor`, and returns a number that no token has exceeded. May throw. */
  raiseTokens(floor: number): number;
  /** Announces that the next journal write changes a lock with this grace period. */
  protect?(graceMs: number): void;
}

/** Options of {@link Store}. */
export interface StoreOptions {
  readonly effects: EffectSink;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly limits: LockTableLimits & Partial<Pick<Limits, "defaultGraceMs" | "graceMsMax">>;
  /** Without it, nothing is saved and tokens start at 1. */
  readonly persistence?: Persistence;
  /** Set for a standby's store, which stays empty and only reports on the active daemon's. */
  readonly standby?: { readonly guarantee: Guarantee; outage(): string | undefined };
  /** Absent if there are no lock files. */
  readonly openLockFiles?: ((host: LockFilesHost) => LockFiles) | undefined;
}

/** A connection's session that a store has restored at startup or takeover. */
export interface RestoredSession extends SessionParams, Partial<SessionStatus> {
  readonly id: SessionId;
  readonly client: ClientProfile | undefined;
  readonly validForMs?: number | undefined;
}

/** The requests of a session that wait for an NFS worker. */
interface Queries {
  count: number;
  /** Set while the session is paused. Resolves when no query is left. */
  backlog?: Deferred;
}

export class Store implements Admitter {
  readonly table: LockTable;
  /** The mechanism that enforces mutual exclusion. */
  readonly guarantee: Guarantee;
  readonly values: Values;
  /** The owner of the sessions starts it, in a batch. */
  readonly recovery: Recovery;
  readonly reservations: Reservations = new Reservations();
  /**
   * Set by the owner of the sessions. Responses that come later are delayed while this is true. Otherwise a
   * batch of large responses would overflow the output buffer, and disconnect a healthy client.
   */
  isCongested?: (session: SessionId) => boolean;
  /** Set by `Backups`. Nothing is granted meanwhile. */
  isRestoringBackup = false;
  readonly #options: StoreOptions;
  readonly #persistence: Persistence | undefined;
  readonly #writer: JournalWriter | undefined;
  readonly #files: LockFiles | undefined;
  /** The jobs' records, by name. */
  readonly #jobs: ReadonlyMap<string, unknown>;
  readonly #revoked: Map<string, RevokedLock>;
  readonly #queries = new Map<SessionId, Queries>();
  /** The last token of a store without persistence. */
  #token = 0;
  #isClosed = false;

  /** With `persistence`, call {@link restoreAll} before anything else. */
  constructor(options: StoreOptions) {
    const { effects, clock, timers, limits, persistence, standby, openLockFiles } = this.#options = options;
    this.#persistence = persistence;
    this.guarantee = (persistence ?? standby)?.guarantee ?? "local";
    const journal = this.#writer = persistence && new JournalWriter({
      ...persistence,
      timers,
      clock,
      sessions: () => this.table.sessions.values(),
      requests: () => this.table.allRequests(),
      maps: persistence.recovered.maps,
    });
    this.values = new Values(this.map(VALUES_MAP), limits);
    const epochMs = () => this.epochMs;
    const slotLimits = this.map<SlotLimit>("limits");
    const table = this.table = new LockTable({
      admitter: this,
      journal,
      effects,
      timers,
      limits,
      slotLimits,
      epochMs,
    });
    this.#jobs = this.map("jobs");
    this.#revoked = this.map("revoked");
    this.recovery = new Recovery({
      saved: this.map("recovery"),
      clock,
      timers,
      defaultGraceMs: Math.min(limits.defaultGraceMs ?? 0, limits.graceMsMax ?? Infinity),
      apply: (loss) => this.#applyRecovery(loss),
      onResume: (now) => table.retryAll(now),
    });
    this.#files = openLockFiles?.({
      clock,
      timers,
      isAwaited: (name) => table.resources.get(name)?.isAwaited ?? false,
      retry: (name, now) => table.retry(name, now),
      lose: (name, now) => table.lose(name, now),
      conclude: (now) => table.conclude(now),
    });
  }

  /** The wall clock time at monotonic zero, for converting timestamps. */
  get epochMs(): number {
    return epochMsOf(this.#options.clock);
  }

  get outage(): string | undefined {
    return this.#persistence?.outage ?? this.#options.standby?.outage();
  }

  pauseTextFor(name: string, kind?: LockKind): string | undefined {
    if (this.isRestoringBackup) return "Grants are paused while a backup is being restored.";
    const isResumed = this.recovery.isOnlyForJobs && kind !== "job" && !this.#jobs.has(withoutSlot(name));
    return isResumed ? undefined : this.recovery.pauseText;
  }

  /** Whether the store can currently process requests. */
  get available(): boolean {
    return this.outage === undefined;
  }

  /** A current problem, which may be set even while the store is available. Never contains lock names. */
  get problem(): string | undefined {
    return this.outage ?? this.recovery.pauseText ?? this.#files?.problem;
  }

  /** Whether the term has ended, so that nothing may change any more. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Releases the kernel locks, because the term has ended. Idempotent. */
  close(): void {
    if (!this.#isClosed) this.#files?.close();
    this.#isClosed = true;
  }

  // Admissions, for the table

  admit(candidate: Candidate, modes: Mode): Admission {
    if (this.pauseTextFor(candidate.resource.name, candidate.request.kind) !== undefined) return "external";
    const admission = this.#files?.admit(candidate, modes) ?? true;
    if (admission !== true) return admission;
    const token = this.nextToken();
    // Without a token there is no grant, so give back the kernel lock, which nothing else would release.
    if (typeof token !== "number") this.settle(candidate.resource.name, union(candidate.resource.heldModes));
    return token;
  }

  nextToken(): number | Fault {
    return this.#persistence ? this.#persistence.nextToken() : ++this.#token;
  }

  readmit({ resource, valueOpen }: QueueEntry, modes: Mode): void {
    if (valueOpen) this.values.reopen(resource.name);
    this.#files?.restore(resource.name, modes);
  }

  settle(name: string, modes: Mode): void {
    this.#files?.settle(name, modes);
  }

  hasLockFile(name: string): boolean {
    return this.#files !== undefined && isPlainName(name);
  }

  isPending(name: string): boolean {
    return this.#files?.isPending(name) ?? false;
  }

  // The journal

  /** Whether the next active daemon restores the sessions. */
  get isJournaled(): boolean {
    return this.#writer !== undefined;
  }

  /** Returns a map that is saved with the locks. Its values must be immutable and serializable as JSON. */
  map<T>(name: MapName): Map<string, T> {
    return this.#writer?.map(name) ?? new Map();
  }

  updateSession(session: SessionLocks, status: SessionStatus): void {
    this.#writer?.updateSession(session, status);
  }

  /** Whether there are changes that have not been committed. */
  get hasChanges(): boolean {
    return this.#writer?.hasChanges ?? false;
  }

  /** Hands all changes to the journal. */
  commit(): void {
    this.#writer?.commit();
  }

  /** See {@link Persistence.raiseTokens}. */
  raiseTokens(floor: number): number {
    assert(this.#persistence, "the store is persistent");
    return this.#persistence.raiseTokens(floor);
  }

  /**
   * Returns how long a session's current and future locks stay safe if the store's server never responds
   * again. Infinity if they are safe for as long as the session lasts.
   */
  validForMs({ graceMs }: SessionLocks): number {
    // A takeover gives such a session a full grace period.
    if (graceMs > 0) return Infinity;
    return this.#persistence?.validForMs ?? Infinity;
  }

  /**
   * Puts all recovered locks and waits back into the table, in their order, and returns their sessions. It
   * awaits `pause` after every `perSlice` requests, because a large table takes seconds. No waiter is granted
   * yet, and the caller must not use the store or run its timers until this has resolved. Rejects with a
   * JournalDamagedError if the journal contradicts itself.
   */
  async restoreAll(pause: () => Promise<void>, perSlice = ITEMS_PER_SLICE): Promise<RestoredSession[]> {
    assert(this.#persistence && this.#writer, "only a persistent store is restored");
    const { recovered, epochMs } = this.#persistence;
    const sessions: RestoredSession[] = [];
    await forEachInSlices(recovered.sessions, ([id, replayed]) => {
      const session = this.#restoreSession(id as SessionId, replayed, epochMs);
      if (session) sessions.push(session);
    }, pause);
    const requests = [...recovered.requests()].sort((one, other) =>
      compareForRestore(one.saved, other.saved)
    );
    recovered.sessions.clear();
    await forEachInSlices(requests, (request) => this.#restoreRequest(request, epochMs), pause, perSlice);
    this.#writer.finishRestore();
    return sessions;
  }

  /** Reserves the names of a lock in a backup for `ttlMs`. They show the token `formerToken`. */
  reserve(
    command: Acquire & { readonly ttlMs: number; readonly formerToken: number },
    client: ClientProfile | undefined,
    modes: readonly (readonly [name: string, mode: Mode])[],
  ): void {
    const { ttlMs, formerToken: token } = command;
    const entries = modes.map(([name, mode]) => ({ name, mode, token, valueOpen: false }));
    this.reservations.restore(
      this.table.reserve(command, client, { entries, ttlMs }, this.#options.clock.now()),
    );
  }

  /** Removes and returns the locks that a recovery has ended. Their `sinceMs` is monotonic. */
  takeRevoked(): RevokedLock[] {
    const epochMs = this.#persistence?.epochMs ?? 0;
    const locks = [...this.#revoked.values()].map((lock) => ({ ...lock, sinceMs: lock.sinceMs - epochMs }));
    for (const key of [...this.#revoked.keys()]) this.#revoked.delete(key);
    return locks;
  }

  /** Keeps a lock from counting as revoked, because its holder had released it. */
  forgetRevoked(session: SessionId, lock: number): void {
    this.#revoked.delete(revokedKey(session, lock));
  }

  #applyRecovery({ tokenFloor, isDoubtful }: Loss & { readonly isDoubtful: boolean }): void {
    this.raiseTokens(tokenFloor);
    if (!isDoubtful) return;
    this.values.invalidateAll();
    // Saves the expiry of the reserved leases, or the next restore would start their TTL again.
    for (const request of this.table.allRequests()) this.#writer!.change(request);
  }

  /** Opens a saved session, and returns it if a client can resume it or relies on its grace period. */
  #restoreSession(
    id: SessionId,
    { saved, requests, highestId }: ReplayedSession,
    epochMs: number,
  ): RestoredSession | undefined {
    const session = this.table.restoreSession(id, saved.client, saved.sinceMs - epochMs, saved);
    session.highestId = highestId;
    if (saved.areWaitsPassed) session.presence = "passed";
    this.#writer!.restoreSession(session, saved, requests.has(highestId) ? 0 : highestId);
    const { isKept } = session;
    if (isKept && requests.size === 0) this.table.endSession(id, this.#options.clock.now());
    if (isKept || saved.isConnectionless) return undefined;
    const { client, sinceMs: _, areWaitsPassed: _passed, detachedUntilMs, ...params } = saved;
    return { id, client, ...params, dueMs: (detachedUntilMs ?? Infinity) - epochMs };
  }

  #restoreRequest({ id, lock, saved }: SavedLock, epochMs: number): void {
    const { persistence, clock } = this.#options;
    const { command, entries, sinceMs, endsMs, ttlMs } = saved;
    for (const { name, mode, token } of entries) {
      const heldModes = token > 0 ? this.table.resources.get(name)?.heldModes ?? 0 : 0;
      // The error omits the name, because a cluster shows it to clients that may not read that name.
      if (heldModes & CONFLICTS[mode]) throw persistence!.damaged("two of its locks conflict");
    }
    const session = id as SessionId;
    // JSON has turned an unlimited wait into null.
    const acquire = { ...command, waitMs: command.waitMs ?? Infinity, session, request: lock };
    const times = {
      sinceMs: sinceMs - epochMs,
      endsMs: (endsMs ?? Infinity) - epochMs,
      ttlMs: ttlMs ?? Infinity,
    };
    this.table.restore(this.table.sessions.get(session)!, acquire, { ...saved, ...times }, clock.now());
    this.reservations.restore(this.table.sessions.get(session)!.requests.get(lock)!);
  }

  // Commands

  /**
   * Refuses a break while nothing can be journaled. The notice to the holder would wait for the journal, but
   * the lock file would be free at once, and an external program could take it beside an unaware holder.
   */
  break(command: Break, now: number): void {
    const outage = this.#persistence?.outage;
    if (outage === undefined) return this.table.break(command, now);
    const { session, request, name } = command;
    const message = `Cannot break "${name}": ${outage}`;
    this.#options.effects({ type: "refused", session, request, code: "STORE_UNAVAILABLE", message });
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    const page = listNames(this.table.resources, query, this.epochMs);
    this.#options.effects({ type: "listed", session, request, ...page });
  }

  /** Checks a lock against the kernel. Never reacquires it. */
  verify(command: LockCommand): void {
    const { session, request, lock } = command;
    const held = this.table.lockOf(command);
    const names = held?.entries.map(({ resource }) => resource.name) ?? [];
    this.#askKernel<Fault | undefined>(
      session,
      names,
      (name, done) => this.#files!.verify(name, done),
      (found) => {
        // If the kernel lock was interrupted, an external program may have held the name in between.
        const lapsed = held?.entries.find(({ resource }) =>
          this.#files?.hasLapsedSince(resource.name, held.sinceMs)
        );
        if (lapsed && held?.state === "held") this.table.loseEntry(lapsed, this.#options.clock.now());
        if (held?.state !== "held") {
          const message = `Cannot verify lock ${lock}: ${
            held ? "it was lost" : "this session does not hold it"
          }.`;
          return { type: "refused", session, request, code: "NOT_HELD", message };
        }
        const fault = [...found.values()].find((fault) => fault !== undefined);
        if (fault) return { type: "refused", session, request, ...fault };
        return { type: "verified", session, request, lock, token: held.entry.token };
      },
    );
  }

  who(session: SessionId, request: number, name: string): void {
    this.#inspect({ session, request, name }, [name], (externalOf) => {
      const { resources } = this.table;
      // `verify` and `break` must be able to find the holder of every slot.
      const holdersMax = resources.heldSlots(name) ? SLOTS_MAX : WHO_PARTIES_MAX;
      const state = nameState(resources, name, { holdersMax, waitersMax: WHO_PARTIES_MAX }, this.epochMs);
      const paths = pathHolders(resources, name, {
        limit: WHO_PARTIES_MAX,
        epochMs: this.epochMs,
      });
      const external = externalOf(name);
      return { type: "described", session, request, state, external, ...paths.length > 0 && { paths } };
    });
  }

  explain(session: SessionId, request: number, name: string): void {
    const explainWith = (external: (name: string) => Mode | null) =>
      explain(name, {
        resources: this.table.resources,
        nestedWaits: this.table.nestedWaits,
        epochMs: this.epochMs,
        namesMax: EXPLAIN_NAMES_MAX,
        external,
      });
    const names = this.#files ? explainWith(() => null).map((explained) => explained.name) : [];
    this.#inspect({ session, request, name }, names, (externalOf) => {
      return { type: "explained", session, request, names: explainWith(externalOf) };
    });
  }

  /** Looks for external programs on `names`, and responds. An unknown `name` is never reported as free. */
  #inspect(
    { session, request, name }: Command & { readonly name: string },
    names: readonly string[],
    respond: (externalOf: (name: string) => Mode | null) => Effect,
  ): void {
    this.#askKernel<ExternalMode>(
      session,
      names,
      (name, done) => this.#files!.inspect(name, done),
      (found) => {
        const message = this.pauseTextFor(name);
        const own: ExternalMode = message ? { code: "STORE_UNAVAILABLE", message } : found.get(name) ?? null;
        const isHeld = this.table.resources.holderCountOf(name) > 0;
        if (own && typeof own === "object" && !isHeld) return { type: "refused", session, request, ...own };
        return respond((each) => typeof found.get(each) === "string" ? found.get(each) as Mode : null);
      },
    );
  }

  /** Calls `ask` for those `names` that have lock files, and then emits a response. On NFS that is later. */
  #askKernel<T>(
    session: SessionId,
    names: readonly string[],
    ask: (name: string, done: (result: T) => void) => void,
    respond: (found: ReadonlyMap<string, T>) => Effect,
  ): void {
    const { effects, timers, clock } = this.#options;
    const asked = names.filter((name) => this.hasLockFile(name));
    const found = new Map<string, T>();
    let finish = () => {};
    for (const name of asked) {
      ask(name, (result) => {
        found.set(name, result);
        if (found.size === asked.length) finish();
      });
    }
    // On a local directory, every result is in already, and `finish` has done nothing.
    if (found.size === asked.length) return effects(respond(found));
    const queries = getOrCreate(this.#queries, session, () => ({ count: 0 }));
    queries.count++;
    finish = () => {
      if (this.isCongested?.(session)) {
        return timers.set({ dueMs: Infinity, heapIndex: -1, run: finish }, clock.now() + CONGESTION_POLL_MS);
      }
      if (this.table.sessions.has(session)) effects(respond(found));
      queries.count--;
      if (queries.count > 0) return;
      this.#queries.delete(session);
      queries.backlog?.resolve();
    };
  }

  /** Applies backpressure: a promise to await before reading more commands, if too many are pending. */
  backlogOf(session: SessionId): Promise<void> | undefined {
    const queries = this.#queries.size > 0 ? this.#queries.get(session) : undefined;
    return queries && queries.count >= QUERIES_MAX ? (queries.backlog ??= deferred()).promise : undefined;
  }
}
