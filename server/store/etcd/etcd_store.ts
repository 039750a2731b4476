/**
 * The etcd store. Locks and waits are keys attached to their session's lease, so any daemon can serve any
 * session, all daemons share one queue, and every grant is decided by a quorum. An uncontended acquire takes
 * one transaction, and so does a release.
 *
 * This file only connects the parts and routes commands to them. In `docs/internals/design/`, note 17 has the
 * rationale, and note 41 lists which part owns which state.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile, Guarantee, HeldLock } from "../../../client/protocol/messages.ts";
import { runningOf } from "../../runtime/clock.ts";
import type {
  Acquire,
  Break,
  Convert,
  LockCommand,
  LockEvent,
  Release,
  ReleaseAllOptions,
  Renew,
  SessionId,
  SetValue,
} from "../../lock/commands.ts";
import { Expiry } from "../../lock/expiry.ts";
import { covers } from "../../lock/mode.ts";
import { Conversion, LockRequest, type RestoredRequest } from "../../lock/request.ts";
import { YieldNotices } from "../../lock/yield_notices.ts";
import type { Adopted, Cluster, Holdings, ListQuery, SessionTerms, Store, StoreEffect } from "../store.ts";
import { Acquires } from "./acquires.ts";
import { BackgroundWork } from "./background.ts";
import { Breaks } from "./breaks.ts";
import type { EtcdCalls } from "./calls.ts";
import { Cancellations } from "./cancellations.ts";
import { Cleanup } from "./cleanup.ts";
import { ClusterEvents } from "./cluster_events.ts";
import { ClusterTime, type HostClock } from "./cluster_time.ts";
import { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import { Deadlocks } from "./deadlocks.ts";
import { heldLock } from "./describe.ts";
import { Layout } from "./entries.ts";
import { checkInvariants } from "./invariants.ts";
import { JobKeys } from "./job_keys.ts";
import { Lifecycle } from "./lifecycle.ts";
import { LockUpdates } from "./lock_updates.ts";
import { Mirror, type MirrorUpdate } from "./mirror.ts";
import { MirrorSync } from "./mirror_sync.ts";
import { Promotions } from "./promotions.ts";
import { Reads } from "./reads.ts";
import { Releases } from "./releases.ts";
import { Replies } from "./replies.ts";
import { RequestTable } from "./request_table.ts";
import { LocalConversion, LocalRequest } from "./requests.ts";
import {
  EtcdSessions,
  type EtcdSessionsOptions,
  type ResumeRequest,
  type SessionsListener,
} from "./sessions.ts";
import { Timeouts } from "./timeouts.ts";
import { Transactions } from "./transactions.ts";

/** Options of an etcd store. */
export interface EtcdStoreOptions extends EtcdSessionsOptions {
  /** The prefix of all keys. */
  readonly prefix: string;
  readonly limits: Core["limits"];
  readonly host: HostClock;
  readonly emit: (effect: StoreEffect) => void;
  readonly onBroken: (error: unknown) => void;
}

/** Creates the parts of a store. Each calls only earlier parts, except through the callbacks given here. */
function assemble(options: EtcdStoreOptions, isCongested: (session: SessionId) => boolean) {
  const { clock, prefix, times, host, limits, run, log, wake, onBroken } = options;
  const emit = (effect: StoreEffect) => {
    options.emit(effect);
    wake();
  };
  const work = new BackgroundWork(runningOf(clock), times.backoffMs, onBroken);
  const layout = new Layout(prefix);
  const transactions = new Transactions(layout);
  const time = new ClusterTime(clock, host);
  const mirror = new Mirror(layout, run, (moment) => time.monotonic(moment));
  const listener: SessionsListener = {
    suspended: (session) => lifecycle.onSuspended(session),
    active: (session) => lifecycle.onActive(session),
    gone: (session, movedTo) => lifecycle.onGone(session, movedTo),
  };
  const sessions = new EtcdSessions(options, { layout, work, listener });
  const onUpdate = (update: MirrorUpdate): void => events.onUpdate(update);
  const sync = new MirrorSync({ ...options, mirror, sessions, time, work, onUpdate });
  const timeouts = new Timeouts(options, sessions, work);
  const services = { work, layout, transactions, sessions, mirror, sync, time, timeouts };
  const core: Core = { limits, run, log, emit, wake, ...services };
  const expiry = new Expiry<LocalRequest>({
    deadlines: timeouts,
    emit,
    release: (command): void => releases.release(command),
    lose: (lock, reason): void => releases.expire(lock, reason),
  });
  const yields = new YieldNotices(emit, () => time.epochMs, (lock): boolean => !!requests.localOf(lock));
  const replies = new Replies(core);
  const requests = new RequestTable(core, { expiry, yields, replies });
  const cleanup = new Cleanup(core, { requests });
  const promotions = new Promotions(core, { requests });
  const acquires = new Acquires(core, { replies, requests, cleanup });
  const conversions = new Conversions(core, { replies, requests });
  const updates = new LockUpdates(core, { expiry, replies, requests, cleanup, conversions });
  const releases = new Releases(core, { replies, requests, cleanup, promotions, updates });
  const cancellations = new Cancellations(core, { replies, acquires, conversions, releases });
  const breaks = new Breaks(core, { replies });
  const reads = new Reads(core, { isCongested, replies });
  const deadlocks = new Deadlocks(core, { requests, acquires, conversions });
  const lifecycle = new Lifecycle(core, {
    expiry,
    replies,
    requests,
    cleanup,
    promotions,
    acquires,
    conversions,
    deadlocks,
  });
  const events = new ClusterEvents(core, {
    yields,
    requests,
    cleanup,
    promotions,
    acquires,
    conversions,
    deadlocks,
  });
  const commands = { acquires, conversions, updates, releases, cancellations, breaks, reads };
  return { ...core, ...commands, expiry, yields, replies, requests, cleanup, lifecycle, events };
}

/** The store on an etcd cluster. */
export class EtcdStore implements Store, Cluster {
  readonly guarantee: Guarantee = "quorum";
  readonly cluster: Cluster = this;
  readonly savesSessions = false;
  readonly jobRecords: JobKeys;
  isCongested?: (session: SessionId) => boolean;
  readonly #calls: EtcdCalls;
  readonly #parts: ReturnType<typeof assemble>;

  constructor(options: EtcdStoreOptions) {
    this.#calls = options.calls;
    this.jobRecords = new JobKeys(options);
    this.#parts = assemble(options, (session) => this.isCongested?.(session) ?? false);
    this.#parts.sync.follower.start();
  }

  // Commands

  acquire(wanted: Acquire, now: number): void {
    this.#parts.acquires.acquire(wanted, now);
  }

  release(command: Release): void {
    this.#parts.releases.release(command);
  }

  releaseAll(session: SessionId, request: number, _now?: number, options?: ReleaseAllOptions): void {
    this.#parts.releases.releaseAll(session, request, options);
  }

  convert(command: Convert): void {
    this.#parts.conversions.convert(command);
  }

  renew(command: Renew): void {
    this.#parts.updates.renew(command);
  }

  setValue(command: SetValue): void {
    this.#parts.updates.setValue(command);
  }

  verify(command: LockCommand): void {
    this.#parts.updates.verify(command);
  }

  cancel(session: SessionId, request: number, target: number): void {
    this.#parts.cancellations.cancel(session, request, target);
  }

  break(command: Break): void {
    this.#parts.breaks.break(command);
  }

  who(session: SessionId, request: number, name: string): void {
    this.#parts.reads.who(session, request, name);
  }

  explain(session: SessionId, request: number, name: string): void {
    this.#parts.reads.explain(session, request, name);
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    this.#parts.reads.list(session, request, query);
  }

  watch(watcher: ((happening: LockEvent) => void) | undefined, missed?: () => void): void {
    this.#parts.events.watch(watcher, missed);
  }

  resendYieldNotices(id: SessionId): void {
    const locks = this.#parts.mirror.sessions.get(id)?.locks.requests.values();
    this.#parts.yields.onHold(locks);
  }

  // Sessions

  openSession(
    session: SessionId,
    client: ClientProfile | undefined,
    _now: number,
    terms: SessionTerms = { graceMs: 0 },
  ): void {
    this.#parts.sessions.open(session, client, terms);
  }

  adoptSession(
    id: SessionId,
    client: ResumeRequest,
    done: (adopted: Adopted | undefined | Fault) => void,
  ): void {
    this.#parts.lifecycle.adoptSession(id, client, done);
  }

  resumed(id: SessionId, attempt: number, done: (fault: Fault | undefined) => void): void {
    this.#parts.lifecycle.resumed(id, attempt, done);
  }

  leaveSession(id: SessionId): boolean {
    return this.#parts.lifecycle.leaveSession(id);
  }

  endSession(id: SessionId): Promise<Fault | undefined> | void {
    return this.#parts.lifecycle.endSession(id);
  }

  revokeSecret(id: SessionId): Promise<Fault | undefined> | void {
    const session = this.#parts.sessions.all.get(id);
    if (session) return this.#parts.sessions.revokeSecret(session);
  }

  validForMs(id: SessionId, now: number): number {
    const session = this.#parts.sessions.all.get(id);
    return session ? this.#parts.sessions.validForMs(session, now) : 0;
  }

  checkSession(id: SessionId, now: number): void {
    const session = this.#parts.sessions.all.get(id);
    if (session) this.#parts.sessions.check(session, now);
  }

  deferEnd(id: SessionId, end: () => void): boolean {
    const session = this.#parts.sessions.all.get(id);
    return session !== undefined && this.#parts.replies.deferEnd(session, end);
  }

  backlogOf(id: SessionId): Promise<void> | undefined {
    const session = this.#parts.sessions.all.get(id);
    return session && this.#parts.replies.backlogOf(session);
  }

  // Queries

  locksOf(id: SessionId): number {
    const session = this.#parts.sessions.all.get(id);
    return session ? session.requests.size - session.refusedCount : 0;
  }

  hasRequest(session: SessionId, request: number): boolean {
    return this.#parts.sessions.all.get(session)?.requests.has(request) ?? false;
  }

  holdingsOf(id: SessionId): Holdings {
    this.checkSession(id, this.#parts.time.now);
    const session = this.#parts.sessions.all.get(id);
    if (!session) return { locks: [], waiting: [] };
    const requests = [...session.requests.values()];
    const held = requests.filter(({ state }) => state.is === "held")
      .sort((one, other) => one.id - other.id);
    const waiting = requests.filter(({ needsResponse }) => needsResponse).map((request) => request.id);
    const begun = session.converting.values().filter(({ reply }) => !reply.isSent);
    const converting = [...begun, ...this.#parts.replies.queuedConverts(session)].map(({ request }) =>
      request
    );
    return {
      locks: held.map((lock) => heldLock(lock, this.#parts.time.epochMs)),
      waiting: [...new Set([...waiting, ...converting])].sort((one, other) => one - other),
    };
  }

  holdingOf(id: SessionId, lock: number): HeldLock | undefined {
    const request = this.#parts.requests.find(id, lock);
    if (request?.state.is !== "held") return undefined;
    const held = heldLock(request, this.#parts.time.epochMs);
    // Report a pending downgrade as done, because others may be granted the name before etcd responds.
    const next = request.conversion?.mode;
    return next && covers(held.mode, next) ? { ...held, mode: next } : held;
  }

  restoredRequestsOf(id: SessionId): RestoredRequest[] {
    return this.#parts.mirror.sessions.get(id)?.locks.restoredRequests() ?? [];
  }

  conversionsOf(id: SessionId, lock: number): number[] {
    const session = this.#parts.sessions.all.get(id);
    if (!session) return [];
    const { reply } = session.requests.get(lock)?.conversion ?? {};
    const queued = this.#parts.replies.queuedConverts(session, { lock });
    return [...(reply?.isSent === false ? [reply] : []), ...queued].map(({ request }) => request);
  }

  daemonOf(session: SessionId): string | undefined {
    return this.#parts.mirror.sessions.get(session)?.locks.daemon;
  }

  countsOf(id: SessionId): { readonly locks: number; readonly waits: number } {
    let [locks, waits] = [0, 0];
    for (const request of this.#parts.sessions.all.get(id)?.requests.values() ?? []) {
      if (request.isHeld) locks++;
      if (request.isAwaited) waits++;
    }
    return { locks, waits };
  }

  get lockCount(): number {
    return this.#parts.requests.lockCount;
  }

  get waiterCount(): number {
    let count = 0;
    for (const id of this.#parts.sessions.all.keys()) count += this.countsOf(id).waits;
    return count;
  }

  get available(): boolean {
    return this.#parts.sync.available;
  }

  get trouble(): string | undefined {
    const { denied, noSpace } = this.#parts.sessions;
    return denied?.message ?? (noSpace && "etcd rejected the last write because its database is full");
  }

  // Timers and shutdown

  get nextDueMs(): number {
    return Math.min(this.#parts.sessions.nextDueMs, this.#parts.timeouts.nextDueMs);
  }

  tick(now: number): void {
    const { sessions, timeouts, cleanup, conversions, replies, acquires, expiry } = this.#parts;
    sessions.tick(now);
    timeouts.tick(now, (due) => {
      if (due instanceof LockRequest || due instanceof Conversion) cleanup.onDue(due);
      else if (due instanceof LocalConversion) conversions.onDue(due, now);
      else if (!(due instanceof LocalRequest)) replies.onDue(due, now);
      else if (!due.isHeld) acquires.onDue(due, now);
      else if (due.state.is !== "releasing") expiry.onDue(due, now);
    });
  }

  drain(_now?: number, isExempt?: (session: SessionId) => boolean): void {
    this.#parts.cancellations.drain(isExempt);
  }

  /** Does nothing, because etcd has persisted every change before its effect is emitted. */
  commit(): void {}

  settled(): Promise<void> {
    return this.#parts.work.settled();
  }

  close(): Promise<void> {
    if (this.#parts.work.isClosed) return Promise.resolve();
    this.#parts.work.close();
    this.#parts.sync.follower.close();
    this.#parts.sessions.close();
    this.#calls.close();
    return Promise.resolve();
  }

  // For tests and the simulator

  /** Throws an AssertionError if the store's state is inconsistent. Do not call it from the effect sink. */
  checkInvariants(): void {
    if (this.#parts.work.isClosed) return;
    checkInvariants(this.#parts, this.lockCount);
    this.#parts.replies.checkInvariants();
  }

  /** Whether no task is running. */
  get isIdle(): boolean {
    return this.#parts.work.isIdle;
  }

  /** The newest revision of this daemon's own writes. */
  get writtenRevision(): number {
    return this.#parts.sessions.writtenRevision;
  }

  /** Waits for the mirror to reach a revision. Resolves to false on timeout. */
  reached(revision: number, ms?: number): Promise<boolean> {
    return this.#parts.sync.reached(revision, ms);
  }
}
