/**
 * The store of the active daemon: a lock table, one token counter and a map of values. A free name without a
 * value takes no space. The daemon's term adds {@link Persistence} and, on a directory, lock files. This
 * module does no I/O, and also runs on Node.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { EXPLAIN_NAMES_MAX, WHO_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { ClientProfile, Guarantee, HeldLock } from "../../client/protocol/messages.ts";
import { CONFLICTS, type Mode } from "../../client/protocol/modes.ts";
import type {
  Break,
  Effect,
  EffectSink,
  Ending,
  LockCommand,
  SessionId,
  SessionParams,
} from "../lock/commands.ts";
import { isKeptSession } from "../lock/minimum_hold.ts";
import { publicGrants } from "../lock/paths.ts";
import type { LockRequest, QueueEntry, RestoredRequest, SessionLocks } from "../lock/request.ts";
import {
  explain,
  keptUntilOf,
  type LockTableLimits,
  nameState,
  pathHolders,
  wallTime,
} from "../lock/responses.ts";
import { publicName } from "../lock/slots.ts";
import { LockTable } from "../lock/table.ts";
import { assert } from "../runtime/assert.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { Timers } from "../runtime/deadlines.ts";
import { type Deferred, deferred, getOrCreate } from "../runtime/portable.ts";
import { StoreAdmitter, type TokenSource } from "./admitter.ts";
import { Recorder, type SessionStatus } from "./journal/writer.ts";
import { compareForRestore, type JournalSink, type SavedLock, VALUES_TABLE } from "./journal/records.ts";
import type { Replay } from "./journal/replay.ts";
import type { ExternalMode, LockFiles, LockFilesHost } from "./directory/lock_files/lock_files.ts";
import {
  type Holdings,
  type LeaseVersioning,
  listNames,
  type ListQuery,
  type RestoredSession,
  type Store,
} from "./store.ts";
import { type StoredValue, Values } from "./values.ts";

/** How many requests {@link MemoryStore.restoreAll} restores between two pauses. */
const RESTORES_PER_SLICE = 2_000;
/** A session is paused while this many of its requests wait for an NFS worker. */
const QUERIES_MAX = 256;
/** How often a delayed response checks {@link Store.isCongested} again. */
const CONGESTION_POLL_MS = 10;

/** The state that outlives a daemon. */
export interface Persistence extends TokenSource {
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
  /** Sets {@link pauseMs} to 0. */
  endPause?(): void;
}

/** Options of {@link MemoryStore}. */
export interface MemoryStoreOptions {
  readonly effects: EffectSink;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly limits: LockTableLimits;
  /** Without it, nothing is saved and tokens start at 1. */
  readonly persistence?: Persistence;
  /** Absent if there are no lock files. */
  readonly openLockFiles?: ((host: LockFilesHost) => LockFiles) | undefined;
}

/** The requests of a session that wait for an NFS worker. */
interface Queries {
  count: number;
  /** Set while the session is paused. Resolves when no query is left. */
  backlog?: Deferred;
}

/** A lock table with its tokens, values, journal and lock files. */
export class MemoryStore extends LockTable implements Store {
  readonly guarantee: Guarantee;
  readonly values: Values;
  isCongested?: (session: SessionId) => boolean;
  readonly #options: MemoryStoreOptions;
  readonly #admitter: StoreAdmitter;
  readonly #recorder: Recorder | undefined;
  readonly #files: LockFiles | undefined;
  readonly #queries = new Map<SessionId, Queries>();
  /** The journal already has the request that is being restored, so its changes are not recorded. */
  #restoring: Pick<SavedLock, "id" | "lock"> | undefined;
  #isClosed = false;

  /** With `persistence`, call {@link restoreAll} before anything else. */
  constructor(options: MemoryStoreOptions) {
    const { effects, clock, timers, limits, persistence, openLockFiles } = options;
    const recorder = persistence && new Recorder({
      ...persistence,
      timers,
      clock,
      requests: () => this.allRequests(),
      tables: persistence.recovered.tables,
    });
    const rows = recorder?.table<StoredValue>(VALUES_TABLE) ?? new Map();
    const values = new Values(rows, limits.dataBytesMax, () => persistence?.journal.requestSync?.());
    const files = openLockFiles?.({
      clock,
      timers,
      isAwaited: (name) => this.resources.get(name)?.isAwaited ?? false,
      retry: (name, now) => this.retry(name, now),
      lose: (name, now) => this.lose(name, "store", now),
      conclude: (now) => this.conclude(now),
    });
    let token = 0;
    const tokens = persistence ?? { outage: undefined, nextToken: () => ++token };
    const admitter = new StoreAdmitter({ tokens, files, values, valuesMax: limits.locksMax ?? Infinity });
    super({ admitter, effects, timers, limits, epochMs: () => epochMsOf(clock) });
    this.guarantee = persistence?.guarantee ?? "local";
    this.values = values;
    this.#options = options;
    this.#admitter = admitter;
    this.#recorder = recorder;
    this.#files = files;
  }

  /**
   * Puts all recovered locks and waits back into the table, in their order, and returns their sessions. It
   * awaits `pause` after every `perSlice` requests, because a large table takes seconds. No waiter is granted
   * yet, and the caller must not use the store or run its timers until this has resolved. Rejects with a
   * JournalDamagedError if the journal contradicts itself.
   */
  async restoreAll(pause: () => Promise<void>, perSlice = RESTORES_PER_SLICE): Promise<RestoredSession[]> {
    const { persistence, clock, timers } = this.#options;
    const { recovered, epochMs, pauseMs = 0 } = persistence!;
    const sessions = this.#restoreSessions(recovered, epochMs);
    const requests = [...recovered.requests()].sort((one, other) =>
      compareForRestore(one.saved, other.saved)
    );
    recovered.sessions.clear();
    for (const [index, request] of requests.entries()) {
      if (index % perSlice === perSlice - 1) await pause();
      this.#restoring = request;
      this.#restoreRequest(request, epochMs);
    }
    this.#restoring = undefined;
    if (pauseMs > 0) {
      const task = { dueMs: Infinity, heapIndex: -1, run: (now: number) => this.#endPause(now) };
      timers.set(task, clock.now() + pauseMs);
    }
    return sessions;
  }

  #endPause(now: number): void {
    this.#options.persistence?.endPause?.();
    for (const name of [...this.resources.keys()]) this.retry(name, now);
  }

  /** Opens the saved sessions, and returns those that have a client. */
  #restoreSessions({ sessions }: Replay, epochMs: number): RestoredSession[] {
    const restored: RestoredSession[] = [];
    for (const [key, { saved, requests, highestId }] of sessions) {
      const id = key as SessionId;
      const { client, sinceMs, detachedUntilMs, ...params } = saved;
      this.openSession(id, client, sinceMs - epochMs, params);
      this.sessions.get(id)!.highestId = highestId;
      this.#recorder!.restore(id, saved, requests.has(highestId) ? 0 : highestId);
      const times = { sinceMs: sinceMs - epochMs, dueMs: (detachedUntilMs ?? Infinity) - epochMs };
      if (!isKeptSession(id)) restored.push({ id, client, ...params, ...times });
      else if (requests.size === 0) this.endSession(id, this.#options.clock.now());
    }
    return restored;
  }

  #restoreRequest({ id, lock, saved }: SavedLock, epochMs: number): void {
    const { persistence, clock } = this.#options;
    const { command, entries, sinceMs, endsMs, ttlMs } = saved;
    for (const { name, mode, token } of entries) {
      const heldModes = token > 0 ? this.resources.get(name)?.heldModes ?? 0 : 0;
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
    this.restore(this.sessions.get(session)!, acquire, { ...saved, ...times }, clock.now());
  }

  // The journal

  get restoresSessions(): boolean {
    return this.#recorder !== undefined;
  }

  override openSession(
    id: SessionId,
    client?: ClientProfile,
    now = 0,
    params: Partial<SessionParams> = {},
  ): void {
    super.openSession(id, client, now, params);
    this.#recorder?.open(id, client, params, now);
  }

  updateSession(id: SessionId, status: SessionStatus): void {
    if (!this.#recorder?.update(id, status)) return;
    this.#options.persistence?.protect?.(this.sessions.get(id)?.graceMs ?? 0);
  }

  override endSession(id: SessionId, now: number, how?: { ending?: Ending }): void {
    this.#recorder?.end(id);
    super.endSession(id, now, how);
  }

  protected override changed(request: LockRequest): void {
    if (this.#restoring) {
      const { id, lock } = this.#restoring;
      const isRestored = request.session.id === id && request.id === lock && request.state !== "ended";
      return assert(isRestored, "nothing else changes the table during a restore");
    }
    this.#options.persistence?.protect?.(request.graceMs);
    this.#recorder?.change(request);
  }

  table<T>(name: string): Map<string, T> {
    return this.#recorder?.table(name) ?? new Map();
  }

  /** Whether there are changes that have not been committed. */
  get hasChanges(): boolean {
    return this.#recorder?.hasChanges ?? false;
  }

  /** Hands all changes to the journal. */
  commit(): void {
    this.#recorder?.commit();
  }

  /** See {@link Persistence.raiseTokens}. */
  raiseTokens(floor: number): number {
    assert(this.#options.persistence, "the store is persistent");
    return this.#options.persistence.raiseTokens(floor);
  }

  /** Releases the kernel locks, because the term has ended. Idempotent. */
  close(): void {
    if (!this.#isClosed) this.#files?.close();
    this.#isClosed = true;
  }

  /** While nothing can be journaled, the holder could not be notified, but its lock file would be free. */
  override break(command: Break, now: number): void {
    const { outage, pauseMs } = this.#options.persistence ?? {};
    if (outage === undefined || pauseMs) return super.break(command, now);
    const { session, request, name } = command;
    const message = `Cannot break "${name}": ${outage}`;
    this.#options.effects({ type: "refused", session, request, code: "STORE_UNAVAILABLE", message });
  }

  // Queries of the table

  get available(): boolean {
    return this.#admitter.outage === undefined;
  }

  get problem(): string | undefined {
    return this.#admitter.outage ?? this.#files?.problem;
  }

  get waiterCount(): number {
    let count = 0;
    for (const { waiterCount } of this.sessions.values()) count += waiterCount;
    return count;
  }

  locksOf(session: SessionId): number {
    return this.sessions.get(session)?.requests.size ?? 0;
  }

  highestIdOf(session: SessionId): number {
    return this.sessions.get(session)?.highestId ?? 0;
  }

  hasRequest(session: SessionId, request: number): boolean {
    return this.sessions.get(session)?.requests.has(request) ?? false;
  }

  holdingsOf(session: SessionId): Holdings {
    const { requests, conversions } = this.sessions.get(session) ?? NO_LOCKS;
    const locks: HeldLock[] = [];
    const waiting: number[] = [...conversions.keys()];
    for (const request of requests.values()) {
      if (request.state === "held") locks.push(heldLock(request, this.#epochMs));
      else waiting.push(request.id);
    }
    return { locks, waiting: waiting.sort((a, b) => a - b) };
  }

  holdingOf(session: SessionId, lock: number): HeldLock | undefined {
    const held = this.lockOf({ session, lock });
    return held && heldLock(held, this.#epochMs);
  }

  versioningOf(session: SessionId, lock: number): LeaseVersioning | undefined {
    const held = this.lockOf({ session, lock });
    return held && { version: held.version, isKeyGenerated: held.command.isKeyGenerated === true };
  }

  restoredRequestsOf(session: SessionId): RestoredRequest[] {
    const valueOf = ({ valueOpen, resource, value }: QueueEntry) =>
      valueOpen ? this.#admitter.value(resource.name) : value;
    return this.sessions.get(session)?.restoredRequests(valueOf) ?? [];
  }

  conversionsOf(session: SessionId, lock: number): number[] {
    const conversion = this.lockOf({ session, lock })?.conversion;
    return conversion ? [conversion.id] : [];
  }

  countsOf(session: SessionId): { readonly locks: number; readonly waits: number } {
    const { requests, conversions } = this.sessions.get(session) ?? NO_LOCKS;
    let locks = 0;
    for (const { state } of requests.values()) if (state === "held") locks++;
    return { locks, waits: requests.size - locks + conversions.size };
  }

  validForMs(session: SessionId): number {
    // A takeover gives other sessions a full grace period, and leases their remaining TTL.
    const { graceMs, isConnectionless } = this.sessions.get(session) ?? {};
    if (graceMs !== 0 || isConnectionless) return Infinity;
    return this.#options.persistence?.validForMs ?? Infinity;
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    this.#options.effects({
      type: "listed",
      session,
      request,
      ...listNames(this.resources, query, this.#epochMs),
    });
  }

  drain(now: number, isExempt?: (session: SessionId) => boolean): void {
    const message = "The server is shutting down. Retry, or use another server.";
    this.refuseWaiters({ code: "DRAINING", message }, now, isExempt);
  }

  /** The wall clock time at monotonic zero, for converting timestamps. */
  get #epochMs(): number {
    return epochMsOf(this.#options.clock);
  }

  // Queries that also ask the kernel

  verify(command: LockCommand): void {
    const { session, request, lock } = command;
    const held = this.lockOf(command);
    const names = held?.entries.map(({ resource }) => resource.name) ?? [];
    this.#askKernel<Fault | undefined>(
      session,
      names,
      (name, done) => this.#files!.verify(name, done),
      (found) => {
        const lapsed = held?.entries.find(({ resource }) =>
          this.#files?.hasLapsedSince(resource.name, held.sinceMs)
        );
        if (lapsed && held?.state === "held") this.loseEntry(lapsed, this.#options.clock.now());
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
      const state = nameState(this.resources, name, WHO_PARTIES_MAX, this.#epochMs);
      const paths = pathHolders(this.resources, name, { limit: WHO_PARTIES_MAX, epochMs: this.#epochMs });
      const external = externalOf(name);
      return { type: "described", session, request, state, external, ...paths.length > 0 && { paths } };
    });
  }

  explain(session: SessionId, request: number, name: string): void {
    const explainWith = (external: (name: string) => Mode | null) =>
      explain(name, {
        resources: this.resources,
        epochMs: this.#epochMs,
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
    { session, request, name }: {
      readonly session: SessionId;
      readonly request: number;
      readonly name: string;
    },
    names: readonly string[],
    respond: (externalOf: (name: string) => Mode | null) => Effect,
  ): void {
    this.#askKernel<ExternalMode>(
      session,
      names,
      (name, done) => this.#files!.inspect(name, done),
      (found) => {
        const { pauseMs, outage: message = "" } = this.#options.persistence ?? {};
        const own: ExternalMode = pauseMs ? { code: "STORE_UNAVAILABLE", message } : found.get(name) ?? null;
        const isHeld = this.resources.withSlots(name).some(({ held }) => held.size > 0);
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
    const asked = names.filter((name) => this.#admitter.hasLockFile(name));
    const found = new Map<string, T>();
    let finish = () => {};
    for (const name of asked) {
      ask(name, (result) => found.set(name, result).size === asked.length && finish());
    }
    if (found.size === asked.length) return effects(respond(found));
    const queries = getOrCreate(this.#queries, session, () => ({ count: 0 }));
    queries.count++;
    finish = () => {
      if (this.isCongested?.(session)) {
        return timers.set({ dueMs: Infinity, heapIndex: -1, run: finish }, clock.now() + CONGESTION_POLL_MS);
      }
      if (this.sessions.has(session)) effects(respond(found));
      if (--queries.count > 0) return;
      this.#queries.delete(session);
      queries.backlog?.resolve();
    };
  }

  backlogOf(session: SessionId): Promise<void> | undefined {
    const queries = this.#queries.size > 0 ? this.#queries.get(session) : undefined;
    return queries && queries.count >= QUERIES_MAX ? (queries.backlog ??= deferred()).promise : undefined;
  }
}

const NO_LOCKS: Pick<SessionLocks, "requests" | "conversions"> = {
  requests: new ChurnMap(),
  conversions: new Map(),
};

function heldLock(lock: LockRequest, epochMs: number): HeldLock {
  const { id, entry, entries, endsMs, command } = lock;
  const keptUntil = keptUntilOf(lock, epochMs);
  const expires = wallTime(endsMs, epochMs);
  const all = publicGrants(
    entries.map(({ resource: { name }, token }) => ({ ...publicName(name, command), token })),
  );
  return {
    lock: id,
    ...publicName(entry.resource.name, command),
    mode: entry.mode,
    token: entry.token,
    ...(expires === undefined ? {} : { expires }),
    ...(all ? { all } : {}),
    ...(keptUntil === undefined ? {} : { keptUntil }),
  };
}
