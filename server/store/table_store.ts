/**
 * The common part of all stores. The lock table arbitrates between this daemon's sessions, and an
 * {@link Arbiter} accounts for the locks of other daemons.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { EXPLAIN_NAMES_MAX, WHO_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { ClientProfile, ExplainedName, Guarantee, HeldLock } from "../../client/protocol/messages.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import { type Deferred, deferred, getOrCreate } from "../runtime/portable.ts";
import {
  distinct,
  explain,
  keptUntilOf,
  type LockTableLimits,
  nameState,
  partyOf,
  pathHolders,
  wallTime,
} from "../lock/responses.ts";
import type {
  Break,
  EffectSink,
  Ending,
  LockCommand,
  Renew,
  SessionId,
  SessionParams,
} from "../lock/commands.ts";
import { TRY_ADMISSION_MS } from "../lock/admission.ts";
import { enclosingSubtrees, isRelated, publicGrants } from "../lock/paths.ts";
import { findBreakTargets, publicName, refuseBreak, slotsElsewhere } from "../lock/slots.ts";
import type { LockRequest, QueueEntry, RestoredRequest, SessionLocks } from "../lock/request.ts";
import { LockTable, type RestoredState } from "../lock/table.ts";
import {
  type AbandonedNames,
  type Adopted,
  type Adopter,
  CONGESTION_POLL_MS,
  type Holdings,
  type LeaseVersioning,
  listNames,
  type ListQuery,
  type SessionStatus,
  type Store,
} from "./store.ts";
import type { Recorder } from "./journal/recorder.ts";
import type { SavedRequest } from "./journal/records.ts";
import {
  type Arbiter,
  type ArbiterHost,
  type ExternalLocks,
  type ExternalLookup,
  type HolderNote,
  NO_EXTERNAL_LOCKS,
} from "./arbiter.ts";

/** Pending NFS reads at which a session is paused. Their responses may all be built in one go. */
const READS_MAX = 16;
/** The limit while the file server is unavailable. It is higher so that heartbeats still get through. */
const STALLED_READS_MAX = 1_024;

/** The pending `who`, `explain` and `list` requests of a session. */
interface Reads {
  count: number;
  /** Set while the session is paused; resolves when no read is pending. */
  backlog?: Deferred;
}

/** Options of {@link TableStore}. */
export interface TableStoreOptions {
  readonly effects: EffectSink;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly limits: LockTableLimits;
  /** This daemon's name in holder notes, e.g. `app3[4711]`. */
  readonly daemon: string;
  /** Creates the arbiter that decides admissions. */
  readonly arbiter: (host: ArbiterHost) => Arbiter;
}

/** A store that keeps its lock table in this process. */
export class TableStore extends LockTable implements Store {
  readonly guarantee: Guarantee;
  isCongested?: (session: SessionId) => boolean;
  readonly #emit: EffectSink;
  readonly #daemon: string;
  readonly #clock: Clock;
  readonly #timers: Timers;
  protected readonly arbiter: Arbiter;
  #closed: Promise<void> | undefined;
  /** Undefined if journaling is disabled. */
  protected recorder: Recorder | undefined;
  /** The timeout of each lock's latest renewal that had to wait for a journal write. */
  readonly #renewing = new WeakMap<LockRequest, Task>();
  readonly #reads = new WeakMap<SessionLocks, Reads>();

  /** Throws the errors of `arbiter`. */
  constructor(
    { effects, clock, timers, limits, daemon, arbiter: makeArbiter }: TableStoreOptions,
  ) {
    const arbiter = makeArbiter({
      retry: (name, now) => table.retry(name, now),
      lose: (name, now) => table.lose(name, "store", now),
      admitted: (candidate, result, now) => table.admitted(candidate, result, now),
      beforeResponding: (request, respond) =>
        table.recorder ? table.recorder.beforeResponding(request, respond) : respond(),
      valueSet: (command, refusal) => table.valueSet(command, refusal),
      holderOf: (name) => table.#holderOf(name),
      hasSession: (id) => table.sessions.has(id),
      awaited: (name, mode, now) => table.notifyExternalWait(name, mode, now),
    });
    super({ admitter: arbiter, effects, timers, limits, epochMs: () => epochMsOf(clock) });
    // deno-lint-ignore no-this-alias -- the arbiter's callbacks only run after construction
    const table = this;
    this.#emit = effects;
    this.#daemon = daemon;
    this.#clock = clock;
    this.#timers = timers;
    this.arbiter = arbiter;
    this.guarantee = arbiter.guarantee;
  }

  override openSession(
    id: SessionId,
    client?: ClientProfile,
    now = 0,
    params: Partial<SessionParams> = {},
  ): void {
    super.openSession(id, client, now, params);
    this.recorder?.open(id, client, params, now);
  }

  override endSession(id: SessionId, now: number, how?: { mayResume?: boolean; ending?: Ending }): void {
    this.recorder?.end(id);
    super.endSession(id, now, how);
  }

  /**
   * On NFS, a renewal that raises the TTL waits for the journal. After a crash, the next daemon would
   * otherwise apply the old TTL.
   */
  override renew(command: Renew, now: number): void {
    const { session, request, lock, ttlMs = 0 } = command;
    const held = this.guarantee === "nfs" ? this.lockOf(command) : undefined;
    if (!this.recorder || !held || held.graceMs === 0 || ttlMs === 0) return super.renew(command, now);
    const isBehind = (this.#renewing.get(held)?.heapIndex ?? -1) !== -1;
    if (ttlMs <= held.ttlMs && !isBehind) return super.renew(command, now);
    // Restart the current TTL so that the lock does not expire during the write.
    this.expiry.restart(held, now);
    const message = `Cannot change the TTL of lock ${lock}: the NFS server is not responding. Retry later.`;
    const run = () => this.#emit({ type: "refused", session, request, code: "STORE_UNAVAILABLE", message });
    const refusal: Task = { dueMs: Infinity, heapIndex: -1, run };
    this.#renewing.set(held, refusal);
    this.#timers.set(refusal, now + TRY_ADMISSION_MS);
    this.recorder.beforeResponding(held, () => {
      if (refusal.heapIndex === -1) return;
      this.#timers.set(refusal, Infinity);
      super.renew(command, this.#clock.now());
    });
  }

  override break(command: Break, now: number): void {
    const { targets } = findBreakTargets(this.resources, command);
    const refusal = refuseBreak(command, targets);
    if (refusal) return super.break(command, now, refusal);
    // Breaking a locally held lock must not wait for the NFS server or fail because of a journal.
    const isHeldLocally = targets.length > 0;
    if (isHeldLocally && this.guarantee === "nfs") return super.break(command, now);
    this.arbiter.break(command, now, (abandoned, then) => {
      super.break(command, then, isHeldLocally && "code" in abandoned ? [] : abandoned);
    });
  }

  protected override changed(request: LockRequest): void {
    this.recorder?.change(request);
  }

  override commit(): void {
    this.recorder?.commit();
  }

  adoptSession(_id: SessionId, _caller: Adopter, done: (adopted: Adopted | undefined | Fault) => void): void {
    done(undefined);
  }

  /** Puts a journaled lock or wait back into the table. See `LockTable.restore` for the result. */
  protected restoreSaved(
    session: SessionId,
    request: number,
    { command, entries, arrival, sinceMs, endsMs, ttlMs, version }: SavedRequest,
    { epochMs, run, generations }: { readonly epochMs: number } & Pick<RestoredState, "run" | "generations">,
    now: number,
  ): boolean | Fault {
    const times = {
      sinceMs: sinceMs - epochMs,
      endsMs: (endsMs ?? Infinity) - epochMs,
      ttlMs: ttlMs ?? Infinity,
    };
    // JSON has turned an unlimited wait into null.
    const acquire = { ...command, waitMs: command.waitMs ?? Infinity, session, request };
    return this.restore(
      this.sessions.get(session)!,
      acquire,
      { entries, arrival, ...times, version, run, generations },
      now,
    );
  }

  updateSession(_id: SessionId, _status: SessionStatus): void {}

  table<T>(_name: string): Map<string, T> {
    return new Map();
  }

  get restoresSessions(): boolean {
    return false;
  }

  /** Whether there are changes that have not been committed. */
  get hasChanges(): boolean {
    return this.recorder?.hasChanges ?? false;
  }

  get savesSessions(): boolean {
    return this.recorder !== undefined;
  }

  get available(): boolean {
    return this.arbiter.available;
  }

  get problem(): string | undefined {
    return this.arbiter.problem ?? this.recorder?.problem;
  }

  get nextDueMs(): number {
    return this.arbiter.nextDueMs ?? Infinity;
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
      valueOpen ? this.arbiter.value(resource.name) : value;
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

  validForMs(session: SessionId, now: number): number {
    if (this.guarantee !== "nfs") return Infinity;
    const names = new Set<string>();
    for (const { state, entries } of this.sessions.get(session)?.requests.values() ?? []) {
      if (state !== "held") continue;
      for (const { resource } of entries) names.add(resource.name);
    }
    return this.arbiter.validForMs(names, now);
  }

  leaveSession(session: SessionId): boolean {
    const { locks, waits } = this.countsOf(session);
    return (this.sessions.get(session)?.graceMs ?? 0) > 0 && (locks > 0 || (this.savesSessions && waits > 0));
  }

  verify(command: LockCommand, now: number): void {
    const held = this.lockOf(command);
    if (!held) return this.#notVerified(command, "this session does not hold it");
    let pendingCount = held.entries.length;
    let refusal: Fault | undefined;
    for (const entry of held.entries) {
      const { resource: { name } } = entry;
      this.arbiter.verify(name, entry, now, (verdict, then) => {
        if (verdict === false) this.lose(name, "store", then);
        else if (verdict !== true) refusal = verdict;
        if (--pendingCount > 0) return;
        if (held.state !== "held") {
          return this.#notVerified(command, "it was lost");
        }
        const { session, request, lock } = command;
        if (refusal) this.#emit({ type: "refused", session, request, ...refusal });
        else this.#emit({ type: "verified", session, request, lock, token: held.entry.token });
      });
    }
  }

  who(session: SessionId, request: number, name: string, now: number): void {
    const subtrees = enclosingSubtrees(name);
    const respond = this.#trackRead<ExternalLookup>(session, (externalOf) => {
      const state = nameState(this.resources, name, WHO_PARTIES_MAX, this.#epochMs);
      const [own, inSubtrees] = [externalOf(name), subtrees.map(externalOf)];
      const fault = state.heldCount === 0 ? lookupFault([own, ...inSubtrees]) : undefined;
      if (fault) return this.#emit({ type: "refused", session, request, ...fault });
      const { mode: external, holder } = own;
      const externalPaths = inSubtrees.flatMap(({ holder }) => holder ?? [])
        .filter(({ path }) => path !== undefined && isRelated(path, name));
      const paths = distinct([
        ...pathHolders(this.resources, name, { limit: WHO_PARTIES_MAX, epochMs: this.#epochMs }),
        ...externalPaths,
      ]);
      this.#emit({
        type: "described",
        session,
        request,
        state,
        external,
        ...(holder ? { externalHolder: holder } : {}),
        ...(paths.length > 0 ? { paths } : {}),
      });
    });
    this.#inspect(name, subtrees, { session, now }, respond);
  }

  explain(session: SessionId, request: number, name: string, now: number): void {
    const names = this.#explain(name, () => NO_EXTERNAL_LOCKS).map((explained) => explained.name);
    const own = [name, ...enclosingSubtrees(name)];
    const respond = this.#trackRead<ExternalLookup>(session, (externalOf) => {
      const explained = this.#explain(name, externalOf);
      const fault = explained[0]?.heldCount === 0 ? lookupFault(own.map(externalOf)) : undefined;
      if (fault) this.#emit({ type: "refused", session, request, ...fault });
      else this.#emit({ type: "explained", session, request, names: explained });
    });
    this.#inspect(name, [...own, ...names], { session, now }, respond);
  }

  /** Reads other processes' locks on `name`, its semaphore slots, and `others`. */
  #inspect(
    name: string,
    others: readonly string[],
    { session, now }: { readonly session: SessionId; readonly now: number },
    done: (externalOf: ExternalLookup) => void,
  ): void {
    const slots = slotsElsewhere(this.resources, name);
    const withSlots = (externalOf: ExternalLookup) => (each: string) => {
      const external = externalOf(each);
      if (each !== name || external.mode || external.fault) return external;
      for (const slot of slots) {
        const found = externalOf(slot);
        if (found.mode || found.fault) return found;
      }
      return external;
    };
    const names = [...new Set([name, ...others, ...slots])];
    this.arbiter.inspect(names, now, (externalOf) => done(withSlots(externalOf)), session);
  }

  /** Counts a read towards the session's backlog until the returned callback has sent the response. */
  #trackRead<T>(id: SessionId, respond: (found: T) => void): (found: T) => void {
    const session = this.sessions.get(id);
    if (this.guarantee !== "nfs" || !session) return respond;
    const reads = getOrCreate(this.#reads, session, () => ({ count: 0 }));
    reads.count++;
    const finish = (found: T): void => {
      if (this.isCongested?.(id)) {
        const retry: Task = { dueMs: Infinity, heapIndex: -1, run: () => finish(found) };
        return this.#timers.set(retry, this.#clock.now() + CONGESTION_POLL_MS);
      }
      if (this.sessions.get(id) === session && !this.#closed) respond(found);
      if (--reads.count > 0) return;
      this.#reads.delete(session);
      reads.backlog?.resolve();
    };
    return finish;
  }

  backlogOf(id: SessionId): Promise<void> | undefined {
    const session = this.arbiter.backlogOf && this.sessions.get(id);
    if (!session) return undefined;
    const reads = this.#reads.get(session);
    if (reads && reads.count >= (this.available ? READS_MAX : STALLED_READS_MAX)) {
      return (reads.backlog ??= deferred()).promise;
    }
    return this.arbiter.backlogOf?.(id);
  }

  override resendYieldNotices(id: SessionId): void {
    super.resendYieldNotices(id);
    for (const { command, entries } of this.sessions.get(id)?.requests.values() ?? []) {
      if (command.yieldNotice) {
        for (const { resource: { name } } of entries) this.arbiter.resendYieldNotice?.(name);
      }
    }
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    const respond = this.#trackRead<AbandonedNames>(session, (abandoned) => {
      const page = listNames(this.resources, query, this.#epochMs, abandoned);
      this.#emit({ type: "listed", session, request, ...page });
    });
    this.listAbandoned(respond);
  }

  /** Lists the locks of dead daemons that are not in the table. */
  protected listAbandoned(done: (abandoned: AbandonedNames) => void): void {
    done(new Map());
  }

  drain(now: number, isExempt?: (session: SessionId) => boolean): void {
    const message = "The server is shutting down. Retry, or use another server.";
    this.refuseWaiters({ code: "DRAINING", message }, now, isExempt);
  }

  tick(now: number): void {
    this.arbiter.tick?.(now);
  }

  close(): Promise<void> {
    // Closing twice could close descriptors that have been reused.
    if (this.#closed) return this.#closed;
    // Release the kernel locks first: other daemons may start restoring the locks as soon as the journal is
    // closed.
    this.commit();
    this.arbiter.unlockAll?.();
    this.closeJournal();
    return this.#closed = this.arbiter.close();
  }

  protected closeJournal(): void {
    this.recorder?.close({ isTaking: false });
  }

  #notVerified({ session, request, lock }: LockCommand, reason: string): void {
    const message = `Cannot verify lock ${lock}: ${reason}.`;
    this.#emit({ type: "refused", session, request, code: "NOT_HELD", message });
  }

  /** The wall clock time at monotonic zero, for converting timestamps. */
  get #epochMs(): number {
    return epochMsOf(this.#clock);
  }

  #explain(name: string, external: (name: string) => ExternalLocks): ExplainedName[] {
    const { resources } = this;
    return explain(name, { resources, epochMs: this.#epochMs, namesMax: EXPLAIN_NAMES_MAX, external });
  }

  #holderOf(name: string): HolderNote | undefined {
    for (const entry of this.resources.get(name)?.held ?? []) {
      if (entry.request.state !== "held" || entry.mode === "NL") continue;
      const party = { ...partyOf(entry, this.#epochMs), daemon: this.#daemon };
      return party.token === entry.token ? party : { ...party, fileToken: entry.token };
    }
    return undefined;
  }
}

/**
 * Returns the fault, if any, that prevents us from reporting a name as free. The first element describes the
 * name itself, and the rest its related paths.
 */
function lookupFault(externals: readonly ExternalLocks[]): Fault | undefined {
  return externals[0]?.mode ? undefined : externals.find(({ fault }) => fault)?.fault;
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
