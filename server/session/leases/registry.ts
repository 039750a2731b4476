/**
 * Finds a daemon's leases, and connects them to the lock table.
 *
 * A key has no `Session`. It has only the table's record of a session, which exists for as long as the key
 * holds or awaits a lease. That record gives the key its quotas, its place in deadlock detection and in the
 * journal, and the id by which operators see and kick it. A lease is a lock in that record, so the
 * table's map of sessions finds it.
 *
 * @module
 */
import { LIFE_MS_MAX } from "../../../client/protocol/limits.ts";
import { isSameClient } from "../../../client/protocol/text.ts";
import { type Access, type Authenticator, KEY_REVOKED } from "../../auth/access.ts";
import { redact } from "../../auth/redaction.ts";
import {
  type Effect,
  type Ending,
  INTERNAL_REQUEST_ID,
  type LockCommand,
  type Refused,
  type SessionId,
} from "../../lock/commands.ts";
import { SERVER_STOPPED, type TableObserver } from "../../lock/observer.ts";
import {
  addTo,
  type Conversion,
  LockRequest,
  removeFrom,
  type SessionLocks,
  type Waiter,
} from "../../lock/request.ts";
import type { LockTable } from "../../lock/table.ts";
import { assert } from "../../runtime/assert.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Task, Timers } from "../../runtime/deadlines.ts";
import type { LogFields } from "../../runtime/log.ts";
import { deferred, getOrCreate } from "../../runtime/portable.ts";
import { Refusal, REQUEST_CANCELLED, sessionClosed, SHUTTING_DOWN } from "../../runtime/refusal.ts";
import { forEachInSlices } from "../../runtime/slices.ts";
import { SortedKeys } from "../../runtime/sorted_keys.ts";
import type { Store } from "../../store/store.ts";
import { type LockFields, toAcquire } from "../table_commands.ts";
import { type KeyHolder, Lease, type Pending, type PendingCommand, requestedNames } from "./lease.ts";

export interface LeaseRegistryOptions {
  readonly store: Store;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly authenticator: Authenticator;
  readonly audit: (event: string, fields: LogFields) => void;
  readonly counts: { opened: number };
}

/** What is known about the origin of a key. */
export interface KeyOrigin {
  /** Set if this daemon has just generated the key, which therefore has had no earlier lease. */
  readonly isKeyNew?: boolean | undefined;
  /**
   * Set if the user has not chosen the key, so that it is never reused and a release needs no token [P-148].
   */
  readonly isKeyGenerated?: boolean | undefined;
}

/** Every method that changes the table must be called in a batch. */
export class LeaseRegistry implements TableObserver {
  /** The number of keys that hold or await a lease. */
  keyCount = 0;
  /** Called for each lease that ends. It must not use the lock table. */
  onLeaseEnd: (lease: Lease) => void = () => {};
  readonly #options: LeaseRegistryOptions;
  readonly #table: LockTable;
  /** The locks of each key that has had several, by their requested names. */
  readonly #byName = new Map<SessionLocks, Map<string, Set<LockRequest>>>();
  readonly #ids: SortedKeys = new SortedKeys({
    count: () => this.keyCount,
    has: (id) => this.find(id) !== undefined,
    keys: () => this.#all().map(({ id }) => id),
  });
  readonly #pending = new Map<number, PendingCommand>();
  /** Commands other than acquires have negative ids, so that they never collide with the id of a lease. */
  #lastCommand = 0;
  /** The highest version of any lease that has ended. A reused key continues above it. */
  #endedVersion = 0;
  /** The command that the table is executing, and its refusal. */
  #executing: { readonly key: SessionLocks; readonly request: number; refused?: Refused } | undefined;
  /**
   * The keys that may have lost their last lease within a call of the table, which must not be re-entered.
   */
  #emptied: SessionLocks[] = [];
  readonly #closeEmptied: Task = {
    dueMs: Infinity,
    heapIndex: -1,
    run: () => this.#emptied.splice(0).forEach((key) => this.closeIfEmpty(key)),
  };

  constructor(options: LeaseRegistryOptions) {
    this.#options = options;
    this.#table = options.store.table;
    this.#table.observe(this);
  }

  /** Counts the keys that the store has restored. */
  restore(pause: () => Promise<void>): Promise<void> {
    return forEachInSlices(this.#all(), (key) => this.#count(key), pause);
  }

  /** Returns the keys that need attention after a restore, because no request is left to wait for them. */
  waitingOrEmptyKeys(): SessionLocks[] {
    return this.#all().filter((key) => key.waiterCount > 0 || key.isEmpty);
  }

  // Keys

  /** Returns the table's record of a key, by its session id. */
  find(id: string): SessionLocks | undefined {
    const session = this.#table.sessions.get(id as SessionId);
    return session?.isLeaseKey ? session : undefined;
  }

  /** Returns the first `count` keys whose session ids are greater than `after`, in that order. */
  firstAfter(after: string, count: number): SessionLocks[] {
    const accepts = (id: string) => this.find(id) !== undefined;
    return this.#ids.first(count, { after, accepts }).map((id) => this.find(id)!);
  }

  /** Ends a key's leases, and gives its pending requests the reason. */
  terminate(key: SessionLocks, why: string, by?: string): void {
    this.#end(key, { outcome: "kicked", by, why }, new Refusal(sessionClosed(why)));
  }

  /** Refuses all waits, because the daemon is shutting down. */
  refuseWaits(): void {
    this.#table.refuseWaits(this.#all(), SHUTTING_DOWN, this.#options.clock.now());
  }

  /** Ends all leases, because the daemon is shutting down and has no successor. */
  endAll(): void {
    const refusal = new Refusal(SHUTTING_DOWN);
    for (const key of this.#all()) this.#end(key, SERVER_STOPPED, refusal);
  }

  /**
   * Applies the revocation of access keys. Leases last while their subject has any valid access key, because
   * its client may merely have rotated that. A wait ends with the access key of its request.
   */
  terminateRevoked(): void {
    const { authenticator, audit, clock } = this.#options;
    for (const key of this.#all()) {
      const { id, subject, client } = key;
      const revoked = key.waiterCount > 0 ? key.waitIds().filter((wait) => this.#isRevoked(key, wait)) : [];
      const isOnlyRevokedWaits = revoked.length > 0 && key.lockCount === 0 &&
        revoked.length === key.waiterCount;
      if (authenticator.knows(subject) && !isOnlyRevokedWaits) {
        for (const wait of revoked) this.#table.cancel(id, INTERNAL_REQUEST_ID, wait, clock.now());
        continue;
      }
      audit("session.revoked", { session: id, subject, client, reason: KEY_REVOKED });
      this.terminate(key, KEY_REVOKED);
    }
  }

  #isRevoked(key: SessionLocks, wait: number): boolean {
    const access = this.#pending.get(wait)?.access ?? this.get(key, wait)?.access;
    return access?.ended !== undefined;
  }

  #all(): SessionLocks[] {
    const keys: SessionLocks[] = [];
    this.#table.sessions.forEach((session) => {
      if (session.isLeaseKey) keys.push(session);
    });
    return keys;
  }

  #open(id: SessionId, { access: { subject, account }, client }: KeyHolder): SessionLocks {
    const { store, clock, counts } = this.#options;
    // The grace period never starts. It makes the store protect each lease for its whole TTL.
    const graceMs = store.isJournaled ? LIFE_MS_MAX : 0;
    const params = { graceMs, subject, account, isConnectionless: true };
    const key = this.#table.openSession(id, client, clock.now(), params);
    counts.opened++;
    this.#count(key);
    return key;
  }

  #count({ id }: SessionLocks): void {
    this.keyCount++;
    this.#ids.added(id);
  }

  /** Removes the record of a key that has no lease. */
  closeIfEmpty(key: SessionLocks): void {
    // Compare objects, because the key may have a new record with the same id.
    if (key.isEmpty && this.#table.sessions.get(key.id) === key) this.#end(key);
  }

  #end(key: SessionLocks, ending?: Ending, refusal?: Refusal): void {
    for (const lock of refusal ? key.requests.values() : []) {
      const lease = knownLease(lock);
      if (lease) lease.refusal = refusal;
    }
    this.#table.endSession(key.id, this.#options.clock.now(), ending && { ending });
    this.#byName.delete(key);
    this.keyCount--;
    this.#ids.deleted();
  }

  // Leases

  /** Returns a key's held or awaited lease, by the id of its acquire. */
  get(key: SessionLocks, request: number): Lease | undefined {
    const lock = key.requests.get(request);
    return lock && this.leaseOf(lock);
  }

  /** Returns a held or awaited lease by its {@link Lease.id}. */
  getById(id: string): Lease | undefined {
    const [session = "", request] = id.split(".");
    const key = this.find(session);
    const lease = key && this.get(key, Number(request));
    // `Number` accepts several spellings.
    return lease?.id === id ? lease : undefined;
  }

  /** Returns the lease of a lock or wait that belongs to a key. */
  leaseOf(lock: LockRequest): Lease {
    const known = knownLease(lock);
    if (known) return known;
    // A restored lease gets its record only now, so that a takeover need not make it.
    const restored = lock.lease = new Lease(lock, lock.session.account);
    // The previous daemon may have sent the response.
    restored.responses = 1;
    const { valueOpen, resource } = lock.entry;
    if (valueOpen) restored.written = this.#options.store.values.get(resource.name);
    return restored;
  }

  /** Returns the leases of a key that may have one of `names`, the oldest first. */
  leasesOn(key: SessionLocks, names: readonly string[]): Lease[] {
    let locks = key.requests.values();
    if (key.requests.size > 1) {
      const byName = getOrCreate(this.#byName, key, () => indexByName(key));
      const found = new Set(names.flatMap((name) => [...byName.get(name) ?? []]));
      locks = [...found].sort((one, other) => one.id - other.id);
    }
    const leases: Lease[] = [];
    for (const lock of locks) leases.push(this.leaseOf(lock));
    return leases;
  }

  /** Requests a lock for a key. Returns its lease, which is held or awaited, or throws a {@link Refusal}. */
  begin(sessionId: SessionId, caller: KeyHolder & KeyOrigin, fields: LockFields): Lease {
    const { clock } = this.#options;
    const key = this.find(sessionId) ?? this.#open(sessionId, caller);
    // The key may have had earlier leases. A late request with one of their ids or versions must find
    // nothing.
    const usedMax = caller.isKeyNew ? 0 : Math.max(this.#endedVersion, Math.floor(clock.wallMs()));
    const request = Math.max(usedMax, key.highestId) + 1;
    const acquire = toAcquire(sessionId, request, fields, {
      isKeyGenerated: caller.isKeyGenerated || caller.isKeyNew || undefined,
      creator: isSameClient(caller.client, key.client) ? undefined : caller.client,
    });
    this.#execute(key, request, caller.access, () => this.#table.acquire(acquire, clock.now()));
    const lock = key.requests.get(request);
    assert(lock, "an acquire is granted, queued or refused");
    addNames(this.#byName.get(key), lock);
    return lock.lease = new Lease(lock, caller.access.account);
  }

  /** Ends a lease that no client knows about. No minimum hold applies to it. */
  abandon({ lock }: Lease): void {
    const { session: key, id, state } = lock;
    const now = this.#options.clock.now();
    const request = INTERNAL_REQUEST_ID;
    if (state === "held") this.#table.release({ session: key.id, request, lock: id, isWithdrawn: true }, now);
    else if (state === "waiting") this.#table.cancel(key.id, request, id, now);
    this.closeIfEmpty(key);
  }

  /** Runs a command that the table responds to immediately. Throws its {@link Refusal}. */
  execute({ lock }: Lease, access: Access, run: (command: LockCommand, now: number) => void): void {
    const command = { session: lock.session.id, request: --this.#lastCommand, lock: lock.id };
    this.#execute(lock.session, command.request, access, () => run(command, this.#options.clock.now()));
  }

  /**
   * Runs a command that the table may respond to later. `read` is called as the response is emitted, before
   * the lease can change again, and must not use the table.
   */
  submit<T>(
    { lease, op, access }: Pick<PendingCommand, "lease" | "op" | "access">,
    run: (command: LockCommand, now: number) => void,
    read: () => T,
  ): Pending<T> {
    const { clock } = this.#options;
    const { promise: result, resolve, reject } = deferred<T>();
    const id = --this.#lastCommand;
    const command: PendingCommand = { id, op, lease, access, resolve: () => resolve(read()), reject };
    this.#pending.set(id, command);
    (lease.commands ??= new Set()).add(command);
    const session = lease.lock.session.id;
    run({ session, request: id, lock: lease.lock.id }, clock.now());
    const cancel = (refusal = new Refusal(REQUEST_CANCELLED)) => {
      if (!this.#take(id)) return;
      reject(refusal);
      this.#table.cancel(session, INTERNAL_REQUEST_ID, id, clock.now());
    };
    return { result, cancel };
  }

  #execute(key: SessionLocks, request: number, access: Access, run: () => void): void {
    assert(!this.#executing, "the table is not re-entered");
    const executing: { key: SessionLocks; request: number; refused?: Refused } = { key, request };
    this.#executing = executing;
    run();
    this.#executing = undefined;
    this.closeIfEmpty(key);
    if (executing.refused) throw refusalOf(executing.refused, access);
  }

  #take(id: number): PendingCommand | undefined {
    const command = this.#pending.get(id);
    this.#pending.delete(id);
    command?.lease.commands!.delete(command);
    return command;
  }

  // Calls from the table

  /** Receives the effects that belong to no `Session`. Grants and losses arrive through the observer. */
  deliver(effect: Effect): void {
    if (effect.type === "converted" || effect.type === "verified") this.#take(effect.request)?.resolve();
    if (effect.type !== "refused") return;
    const { session, request } = effect;
    if (this.#executing?.request === request && this.#executing.key.id === session) {
      this.#executing.refused = effect;
      return;
    }
    const command = this.#take(request);
    if (command) return command.reject(refusalOf(effect, command.access));
    const lock = this.find(session)?.requests.get(request);
    const lease = lock && knownLease(lock);
    if (lease?.access) lease.refusal = refusalOf(effect, lease.access);
  }

  onGrant(lock: LockRequest): void {
    const lease = knownLease(lock);
    if (!lease) return;
    lease.access = undefined;
    lease.wakeWaiters();
  }

  onConvert(lock: LockRequest, _mode: unknown, upward?: Conversion): void {
    if (upward) this.#onValueRead(lock);
  }

  onAttempt(lock: LockRequest): void {
    this.#onValueRead(lock);
  }

  #onValueRead(lock: LockRequest): void {
    if (lock.session.isLeaseKey) this.leaseOf(lock).written = undefined;
  }

  onEnd(lock: Waiter): void {
    if (!(lock instanceof LockRequest) || !lock.session.isLeaseKey) return;
    const key = lock.session;
    this.#endedVersion = Math.max(this.#endedVersion, lock.version);
    const byName = this.#byName.get(key);
    for (const name of byName ? requestedNames(lock) : []) removeFrom(byName!, name, lock);
    if (key !== this.#executing?.key && key.requests.size <= 1) {
      this.#emptied.push(key);
      this.#options.timers.set(this.#closeEmptied, this.#options.clock.now());
    }
    const lease = knownLease(lock);
    if (!lease) return;
    for (const { id } of lease.commands ?? []) this.#take(id)!.reject(lease.refusal ?? notHeld(lease.id));
    lease.wakeWaiters();
    this.onLeaseEnd(lease);
    lease.onEnd?.();
  }

  /** Throws an AssertionError if the index disagrees with the table. */
  checkInvariants(): void {
    const keys = this.#all();
    assert(keys.length === this.keyCount, "keys are counted");
    assert(
      keys.every((key) => !key.isEmpty || this.#emptied.includes(key)),
      "a key without leases is closed",
    );
    for (const { lease } of this.#pending.values()) {
      assert(lease.state === "held", "commands end with their lease");
    }
    for (const key of this.#byName.keys()) assert(this.find(key.id) === key, "closed keys have no names");
  }
}

/** Returns undefined for a session's lock, and for a restored lease that has not been used yet. */
function knownLease({ lease }: LockRequest): Lease | undefined {
  return lease as Lease | undefined;
}

function indexByName(key: SessionLocks): Map<string, Set<LockRequest>> {
  const byName = new Map<string, Set<LockRequest>>();
  for (const lock of key.requests.values()) addNames(byName, lock);
  return byName;
}

function addNames(byName: Map<string, Set<LockRequest>> | undefined, lock: LockRequest): void {
  if (!byName) return;
  for (const name of requestedNames(lock)) addTo(byName, name, lock);
}

/** Hides the blockers that the caller may not read. */
function refusalOf(refused: Refused, access: Access): Refusal {
  return new Refusal(redact(refused, access) as Refused);
}

export function notHeld(id: string): Refusal {
  return new Refusal({ code: "NOT_HELD", message: `Lock ${JSON.stringify(id)} is no longer held.` });
}
