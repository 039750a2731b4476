/**
 * The store of the active daemon: a lock table, one token counter and a map of values. A free name without a
 * value takes no space. The daemon's term adds {@link Persistence}, in a local directory or in etcd. This
 * module does no I/O, and also runs on Node.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Guarantee, ValueBlock } from "../../client/protocol/messages.ts";
import { CONFLICTS, type Mode } from "../../client/protocol/modes.ts";
import type { Admission, Candidate } from "../lock/admission.ts";
import type { Break, SessionId, SetValue } from "../lock/commands.ts";
import { isKeptSession } from "../lock/minimum_hold.ts";
import { union } from "../lock/mode.ts";
import type { LockRequest, QueueEntry } from "../lock/request.ts";
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import {
  type Arbiter,
  type ExternalLocks,
  type ExternalLookup,
  NO_EXTERNAL_LOCKS,
  type OnBroken,
  type Verdict,
} from "./arbiter.ts";
import { isPlainName } from "./file_names.ts";
import type { LockFiles, LockFilesHost } from "./lock_files/lock_files.ts";
import { Recorder } from "./journal/recorder.ts";
import { compareForRestore, type JournalSink, type SavedLock, VALUES_TABLE } from "./journal/records.ts";
import type { Replay } from "./journal/replay.ts";
import type { RestoredSession, SessionStatus } from "./store.ts";
import { TableStore, type TableStoreOptions } from "./table_store.ts";
import { type StoredValue, Values } from "./values.ts";

/** How many requests {@link MemoryStore.restoreAll} restores between two pauses. */
const RESTORES_PER_SLICE = 2_000;

/** The state that outlives a daemon. */
export interface Persistence {
  readonly guarantee: Guarantee;
  readonly log: Log;
  readonly journal: JournalSink;
  /** What earlier daemons have left in the journal. */
  readonly recovered: Replay;
  /** Returns the error for a fault in {@link recovered}. */
  damaged(fault: string): Error;
  /** The journal's time at monotonic zero. */
  readonly epochMs: number;
  /** In a cluster, how long the locks of a session without a grace period survive its daemon. */
  readonly validForMs?: number;
  /** Why no lock can be granted at the moment, if that is the case. */
  readonly outage: string | undefined;
  /** Returns a token above all earlier tokens. */
  nextToken(): number | Fault;
  /** Makes all later tokens exceed `floor`, and returns a number that no token has exceeded. May throw. */
  raiseTokens(floor: number): number;
  /** Announces that the next journal write changes a lock with this grace period. */
  protect?(graceMs: number): void;
  /** How long nothing may be granted, because locks may be missing. It is 0 after {@link endPause}. */
  readonly pauseMs?: number;
  endPause?(): void;
}

/** Options of {@link MemoryStore}. */
export interface MemoryStoreOptions
  extends Pick<TableStoreOptions, "effects" | "clock" | "timers" | "limits"> {
  /** Without it, nothing is saved and tokens start at 1. */
  readonly persistence?: Persistence;
  readonly openLockFiles?: ((host: LockFilesHost) => LockFiles) | undefined;
  readonly wake?: () => void;
}

/** A lock table that admits every grant itself, and optionally journals its state. */
export class MemoryStore extends TableStore {
  readonly values: Values;
  readonly #persistence: Persistence | undefined;
  readonly #files: LockFiles | undefined;
  readonly #clock: Clock;
  readonly #timers: Timers;
  /** The journal already has the request that is being restored, so its changes are not recorded. */
  #restoring: Pick<SavedLock, "id" | "lock"> | undefined;

  /** With `persistence`, call {@link restoreAll} before anything else. */
  constructor({ persistence, openLockFiles, wake = () => {}, ...options }: MemoryStoreOptions) {
    const { clock, timers, limits } = options;
    const recorder = persistence && new Recorder({
      ...persistence,
      clock,
      timers,
      epochMs: () => persistence.epochMs,
      requests: () => this.allRequests(),
      tables: persistence.recovered.tables,
      isOfTerm: true,
    });
    const rows = recorder?.table<StoredValue>(VALUES_TABLE) ?? new Map();
    const values = new Values(rows, limits.dataBytesMax, () => persistence?.journal.requestSync?.());
    const files = openLockFiles?.({
      clock,
      timers,
      wake,
      isAwaited: (name) =>
        !!(this.resources.get(name)?.waiting || this.resources.get(name)?.conversions.size),
      retry: (name, now) => this.retry(name, now),
      lose: (name, now) => this.lose(name, "store", now),
      conclude() {},
    });
    const arbiter = () => new MemoryArbiter(persistence, files, values, limits.locksMax ?? Infinity);
    super({ ...options, daemon: "", arbiter });
    this.recorder = recorder;
    this.values = values;
    this.#persistence = persistence;
    this.#files = files;
    this.#clock = clock;
    this.#timers = timers;
  }

  /**
   * Puts all recovered locks and waits back into the table, in their order, and returns their sessions. It
   * awaits `pause` after every `perSlice` requests, because a large table takes seconds. No waiter is granted
   * yet, and the caller must not use the store or run its timers until this has resolved. Rejects with a
   * JournalDamagedError if the journal contradicts itself.
   */
  async restoreAll(pause: () => Promise<void>, perSlice = RESTORES_PER_SLICE): Promise<RestoredSession[]> {
    const { recovered, epochMs, pauseMs = 0 } = this.#persistence!;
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
      this.#timers.set(task, this.#clock.now() + pauseMs);
    }
    return sessions;
  }

  #endPause(now: number): void {
    this.#persistence?.endPause?.();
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
      this.recorder!.restore(id, saved, requests.has(highestId) ? 0 : highestId);
      const times = { sinceMs: sinceMs - epochMs, dueMs: (detachedUntilMs ?? Infinity) - epochMs };
      if (!isKeptSession(id)) restored.push({ id, client, ...params, ...times });
      else if (requests.size === 0) this.endSession(id, this.#clock.now());
    }
    return restored;
  }

  #restoreRequest({ id, lock, saved }: SavedLock, epochMs: number): void {
    for (const { name, mode, token } of saved.entries) {
      const heldModes = token > 0 ? this.resources.get(name)?.heldModes ?? 0 : 0;
      // The error omits the name, because a cluster shows it to clients that may not read that name.
      if (heldModes & CONFLICTS[mode]) throw this.#persistence!.damaged("two of its locks conflict");
    }
    const origin = { epochMs, run: 0, generations: 0 };
    const outcome = this.restoreSaved(id as SessionId, lock, saved, origin, this.#clock.now());
    assert(outcome === true, "every journaled request is restored");
  }

  /** Releases the kernel locks, because the term is ending. Idempotent. */
  closeLockFiles(): void {
    this.#files?.close();
  }

  /** See {@link Persistence.raiseTokens}. */
  raiseTokens(floor: number): number {
    assert(this.#persistence, "the store is persistent");
    return this.#persistence.raiseTokens(floor);
  }

  override get restoresSessions(): boolean {
    return this.#persistence !== undefined;
  }

  override updateSession(id: SessionId, status: SessionStatus): void {
    if (!this.recorder?.update(id, status)) return;
    const { graceMs = 0 } = this.sessions.get(id) ?? {};
    this.#persistence?.protect?.(graceMs);
  }

  override table<T>(name: string): Map<string, T> {
    return this.recorder?.table(name) ?? new Map();
  }

  override validForMs(session: SessionId): number {
    // A takeover gives other sessions a full grace period, and leases their remaining TTL.
    const { graceMs, isConnectionless } = this.sessions.get(session) ?? {};
    if (graceMs !== 0 || isConnectionless) return Infinity;
    return this.#persistence?.validForMs ?? Infinity;
  }

  protected override changed(request: LockRequest): void {
    if (this.#restoring) {
      const { id, lock } = this.#restoring;
      const isRestored = request.session.id === id && request.id === lock && request.state !== "ended";
      return assert(isRestored, "nothing else changes the table during a restore");
    }
    this.#persistence?.protect?.(request.graceMs);
    super.changed(request);
  }
}

/**
 * Issues tokens and keeps values. There are no other daemons to exclude, so most other operations are
 * trivial.
 */
class MemoryArbiter implements Arbiter {
  readonly guarantee: Guarantee;
  readonly #persistence: Persistence | undefined;
  readonly #values: Values;
  readonly #valuesMax: number;
  /** The names whose value was set by a lock that is still held. */
  readonly #writing = new Set<string>();
  #token = 0;

  constructor(
    persistence: Persistence | undefined,
    readonly files: LockFiles | undefined,
    values: Values,
    valuesMax: number,
  ) {
    this.guarantee = persistence?.guarantee ?? "local";
    this.#persistence = persistence;
    this.#values = values;
    this.#valuesMax = valuesMax;
  }

  get available(): boolean {
    return this.outage === undefined;
  }

  get problem(): string | undefined {
    return this.outage ?? this.files?.problem;
  }

  get outage(): string | undefined {
    return this.#persistence?.outage;
  }

  admit(candidate: Candidate, modes: Mode): Admission {
    if (this.#persistence?.pauseMs) return "external";
    const admission = this.files?.admit(candidate, modes) ?? true;
    if (admission !== true) return admission === "pending" ? "external" : admission;
    const token = this.#persistence?.nextToken() ?? ++this.#token;
    if (typeof token !== "number") this.settle(candidate.resource.name, union(candidate.resource.heldModes));
    return token;
  }

  readmit({ resource, valueOpen }: QueueEntry, _run: number, modes: Mode): boolean {
    if (valueOpen) this.#writing.add(resource.name);
    this.files?.restore(resource.name, modes);
    return true;
  }

  settle(name: string, modes: Mode): void {
    this.files?.settle(name, modes);
  }

  hasLockFile(name: string): boolean {
    return this.files !== undefined && isPlainName(name);
  }

  /** Needs no polling, because all waiters are retried at the end of a recovery pause. */
  awaitExternal(): void {}

  isBlockedExternally(): boolean {
    return false;
  }

  value(name: string): ValueBlock | undefined {
    const value = this.#values.get(name);
    return value && { text: value.text, valid: value.isReleased || this.#writing.has(name) };
  }

  setValue({ value: text }: SetValue, name: string, account: string): Fault | undefined {
    if (this.#values.size >= this.#valuesMax && !this.#values.get(name)) {
      const message =
        `Cannot set the value of "${name}": the server has memory for ${this.#valuesMax} values. ` +
        'Delete unused values by setting them to "".';
      return { code: "LIMIT", message };
    }
    const fault = this.#values.set(name, text, account);
    if (!fault) this.#writing.add(name);
    return fault;
  }

  closeValue(name: string, how: "released" | "died"): void {
    this.#writing.delete(name);
    if (how === "released") this.#values.release(name);
  }

  externalHolder(): undefined {}

  inspect(names: readonly string[], _now: number, done: (external: ExternalLookup) => void): void {
    const message = this.#persistence?.pauseMs ? this.outage : undefined;
    if (message) return done(() => ({ ...NO_EXTERNAL_LOCKS, fault: { code: "STORE_UNAVAILABLE", message } }));
    const found = new Map<string, ExternalLocks>();
    for (const name of names.filter((name) => this.hasLockFile(name))) {
      this.files!.inspect(
        name,
        (mode) =>
          found.set(
            name,
            mode && typeof mode === "object"
              ? { ...NO_EXTERNAL_LOCKS, fault: mode }
              : { mode, holder: undefined },
          ),
      );
    }
    done((name) => found.get(name) ?? NO_EXTERNAL_LOCKS);
  }

  verify(name: string, _lock: QueueEntry, now: number, done: (verdict: Verdict, now: number) => void): void {
    if (this.files) this.files.verify(name, (fault) => done(fault ?? true, now));
    else done(true, now);
  }

  break(_command: Break, now: number, done: OnBroken): void {
    done([], now);
  }

  validForMs(): number {
    return Infinity;
  }

  close(): Promise<void> {
    this.files?.close();
    return Promise.resolve();
  }
}
